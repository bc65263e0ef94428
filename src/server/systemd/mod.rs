//! Integration with systemd: `sd_notify` messages and the watchdog.
//!
//! | Module | Contents |
//! |---|---|
//! | `supervisor` | Reporting of the node's state to a `Type=notify` service manager |
//! | `notify` | The `sd_notify(3)` datagram protocol |
//! | `watchdog` | The decision whether the process is healthy or systemd should stop it |
//! | `health_check` | Non-blocking probes of the node's threads and disk |
//! | `cpu_progress` | Detection of progress by CPU usage during long steps, such as log replay |

pub(crate) mod cpu_progress;
pub(crate) mod health_check;
pub(crate) mod notify;
pub(crate) mod supervisor;
pub(crate) mod watchdog;
