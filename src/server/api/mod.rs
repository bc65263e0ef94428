//! The node as the backend of its front ends, and the thread that runs them.
//!
//! | Module | Contents |
//! |---|---|
//! | `backend` | The node's implementation of `quorate_frontend::Backend` |
//! | `monitor` | Cached status and metrics for the HTTP API |
//! | `thread` | The HTTP thread and its workers, which keep API load off the control thread |

pub(crate) mod backend;
mod monitor;
mod tables;
pub(crate) mod thread;
