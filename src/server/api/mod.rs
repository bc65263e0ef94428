//! The node as the backend of the HTTP and S3 APIs, and the thread that runs them.

pub(crate) mod backend;
pub(crate) mod item_store;
pub(crate) mod object_gc;
pub(crate) mod thread;
