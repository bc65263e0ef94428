//! The threads that run the front ends, and the administrative part of the HTTP API.
//!
//! | Module | Contents |
//! |---|---|
//! | `tables` | Changes of table settings that arrive over HTTP |
//! | `monitor` | Cached status and metrics for the HTTP API |
//! | `thread` | The HTTP thread and its workers, which keep API load off the control thread |

mod monitor;
mod tables;
pub(crate) mod thread;
