//! The background tasks of the object store.

mod bucket_usage;
mod lifecycle;
mod object_gc;

use std::sync::Arc;

use quorate_frontend::spawn;

use crate::state::S3Shared;

impl S3Shared {
    /// Runs object GC, lifecycle rules and the measurement of buckets on the current runtime, until it stops.
    ///
    /// A node without an S3 listener needs them too, because the Rust client also stores objects.
    pub fn spawn_tasks(self: &Arc<Self>) {
        spawn(object_gc::run_object_gc(self.clone()));
        spawn(lifecycle::run_lifecycle(self.clone()));
        spawn(bucket_usage::run_bucket_usage(self.clone()));
    }
}
