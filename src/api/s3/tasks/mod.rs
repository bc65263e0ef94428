//! The background tasks of the object store.

mod bucket_usage;
mod lifecycle;
mod object_gc;

use std::sync::Arc;

use quorate_frontend::spawn_restarting;

use crate::state::S3Shared;

impl S3Shared {
    /// Runs object GC, lifecycle rules and the measurement of buckets on the current runtime, until it stops.
    ///
    /// A node without an S3 listener needs them too, because the Rust client also stores objects.
    pub fn spawn_tasks(self: &Arc<Self>) {
        let shared = self.clone();
        spawn_restarting(move || object_gc::run_object_gc(shared.clone()));
        let shared = self.clone();
        spawn_restarting(move || lifecycle::run_lifecycle(shared.clone()));
        let shared = self.clone();
        spawn_restarting(move || bucket_usage::run_bucket_usage(shared.clone()));
    }
}
