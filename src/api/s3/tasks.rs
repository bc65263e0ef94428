//! The task that runs the node's [`ObjectJobs`], and logs and counts their work.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::MutexGuard;
use quorate_frontend::NodeItemStore;
use quorate_model::jobs::JobOwners;
use quorate_model::objects::{
    BucketName, BucketUsage, GcStats, ObjectJobEvent, ObjectJobHost, ObjectJobs, ObjectStore,
};
use quorate_protocol::access::QuotaSubject;

use crate::state::S3Shared;

impl S3Shared {
    /// Runs object GC, lifecycle rules and the measurement of buckets until the node stops.
    ///
    /// A node without an S3 listener needs them too, because it also owns the manifests of buckets.
    pub async fn run_jobs(self: Arc<Self>) {
        let jobs = ObjectJobs::new(ObjectStore::new(self.node_store()), self.clone(), 1);
        let mut changed = self.lifecycle_changed.subscribe();
        loop {
            tokio::select! {
                () = tokio::time::sleep(ObjectJobs::<NodeItemStore>::INTERVAL) => {}
                Ok(()) = changed.changed() => {
                    changed.borrow_and_update().iter().for_each(|bucket| jobs.apply_new_rules(bucket));
                }
            }
            self.backend.record_job_ages(jobs.run_round());
        }
    }
}

impl ObjectJobHost for S3Shared {
    fn rank(&self, owners: JobOwners) -> Option<usize> {
        self.backend.job_rank(owners)
    }

    fn can_collect(&self) -> bool {
        self.backend.view().is_some_and(|view| view.others().next().is_none() || self.backend.is_clock_confirmed())
    }

    fn quotas(&self) -> Vec<QuotaSubject> {
        self.backend.bucket_quotas()
    }

    fn quota_of(&self, bucket: &BucketName) -> Option<QuotaSubject> {
        self.backend.bucket_meter(bucket.as_str()).map(|meter| meter.subject().clone())
    }

    fn is_quota_overdue(&self, subject: &QuotaSubject) -> Option<bool> {
        self.backend.storage_meter(subject).map(|meter| meter.is_overdue(Instant::now()))
    }

    fn usage(&self) -> MutexGuard<'_, BTreeMap<BucketName, BucketUsage>> {
        self.backend.bucket_usage()
    }

    fn record(&self, bucket: &str, event: ObjectJobEvent<'_>) {
        match event {
            ObjectJobEvent::Collected(GcStats { chunks: 0, abandoned: 0 }) => {}
            ObjectJobEvent::Collected(GcStats { chunks, abandoned }) => {
                self.lock_stats().gc_chunks += chunks;
                self.lock_stats().abandoned_uploads += abandoned;
                tracing::info!(%bucket, chunks, abandoned, "object GC cleaned up a bucket");
            }
            ObjectJobEvent::Expired(stats) => {
                self.lock_stats().expired += stats.expired;
                self.lock_stats().abandoned_uploads += stats.aborted;
            }
            ObjectJobEvent::Measured { subject, started, bytes, overhead } => {
                // In this order of the two clocks, a delay between them can only make the measurement look older.
                let started = Instant::now().checked_sub(self.backend.instant().since(started));
                if let Some((meter, started)) = self.backend.storage_meter(subject).zip(started) {
                    meter.record(bytes, overhead, started);
                }
            }
            ObjectJobEvent::CollectionFailed(error) => {
                self.lock_stats().gc_failures += 1;
                tracing::debug!(%bucket, %error, "object GC or a lifecycle pass failed on a bucket; will retry");
            }
            ObjectJobEvent::MeasurementFailed(error) => {
                tracing::debug!(%bucket, %error, "failed to measure a bucket; will retry");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrected_clock_alone_does_not_permit_deletion() {
        let (node, s3) = crate::tests::open();
        assert!(s3.can_collect());
        node.set_time(s3.backend.now());
        assert!(!s3.can_collect());
    }
}
