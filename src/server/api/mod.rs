//! The node as the backend of the HTTP and S3 APIs, and the thread that runs them.
//!
//! | Module | Contents |
//! |---|---|
//! | `backend` | The node's implementation of `quorate_http::Backend` |
//! | `bucket_usage` | Background measurement of the objects and bytes in each bucket |
//! | `item_store` | The node's implementation of `ItemStore`, for its APIs and background tasks |
//! | `lifecycle` | The background task that applies the lifecycle rules of buckets |
//! | `object_gc` | Periodic garbage collection of unreferenced object chunks |
//! | `thread` | The HTTP thread, which keeps API load off the control thread |

pub(crate) mod backend;
pub(crate) mod bucket_usage;
pub(crate) mod item_store;
mod lifecycle;
pub(crate) mod object_gc;
pub(crate) mod thread;
