//! Integration with systemd: `sd_notify` messages and the watchdog.
//!
//! | Module | Contents |
//! |---|---|
//! | `supervisor` | Reporting of the node's state to a `Type=notify` service manager |
//! | `notify` | The `sd_notify(3)` datagram protocol |
//! | `cpu_progress` | Detection of progress by CPU usage during long steps, such as log replay |

pub(crate) mod cpu_progress;
pub(crate) mod notify;
pub(crate) mod supervisor;
