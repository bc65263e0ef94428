//! The deadline that keeps an unversioned write from destroying an object after versioning was enabled.
//!
//! A writer that has read a bucket as unversioned may replace or delete a head for [`UNVERSIONED_WRITE_TIMEOUT`] from
//! the start of that read. Enabling versioning waits this out: I51 (late writes are not proposed).
//!
//! The writer reads the head before the bucket, and its write has the condition of that head's revision. A bucket that
//! is empty after the change therefore needs no wait, and a write that creates an object needs no deadline.
//!
//! The deletes of lifecycle rules have the same deadline, which the removal of a rule waits out.

use std::time::Duration;

use quorate_protocol::register::Change;
use quorate_protocol::types::Instant;
use quorate_protocol::wire::{GetReply, RangeRequest};

use super::Versioning;
use super::injected_bug::{VersionBug, has_bug};
use crate::objects::error::ObjectError;
use crate::objects::invocation::{Target, TargetWrite};
use crate::objects::names::BucketName;
use crate::objects::store::{ObjectStore, StoreError, if_unchanged, store_error, write_error};
use crate::objects::upload::first_manifest_address;
use crate::registers::{RegisterStore, WriteError};

/// The time for which a writer may act on a read of the bucket or of its lifecycle rules.
pub(in crate::objects) const UNVERSIONED_WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// The wait for those writes. It adds the error of a forwarded deadline, and allows for clocks at different rates.
const UNVERSIONED_WRITE_WAIT: Duration = Duration::from_secs(7);
/// The time before its deadline from which a write counts as timed out, because a store starts no hopeless attempt.
const TIMEOUT_SLACK: Duration = Duration::from_millis(1_250);
/// Maximum number of deadlines that one write may miss. Together, they last as long as a request of another kind.
const TIMEOUTS_MAX: usize = 6;

impl<I: RegisterStore> ObjectStore<I> {
    /// Makes all writes keep the version that they replace. This cannot be undone.
    ///
    /// Unless the bucket is empty, the call takes seven seconds. That includes a bucket that has versioning already,
    /// because the call may be a retry.
    pub async fn enable_versioning(&self, bucket: &BucketName) -> Result<(), StoreError<I>> {
        self.start_versioning(bucket).await?;
        if has_bug(VersionBug::EnableWithoutWait) {
            return Ok(());
        }
        self.wait_for_late_writes(bucket).await;
        Ok(())
    }

    /// Waits out the deadlines of the writes that rely on a setting which the caller has just changed.
    pub(in crate::objects) async fn wait_for_late_writes(&self, bucket: &BucketName) {
        let end = self.items.instant().after(UNVERSIONED_WRITE_WAIT);
        let heads =
            RangeRequest { limit: 1, without_values: true, ..RangeRequest::from(first_manifest_address(bucket)) };
        // The change is made, so a failure of this read must not fail the call. Waiting is always safe.
        let is_empty = self.read_page(heads).await.is_ok_and(|(items, rest)| items.is_empty() && rest.is_none());
        if !is_empty {
            self.items.sleep_until(end).await;
        }
    }

    /// Changes the unversioned head that was read as `found`. A later read, which began at `checked_at`, has found the
    /// bucket unversioned. Returns `None` without any effect if it has since become versioned.
    pub(in crate::objects) async fn write_unversioned(
        &self,
        target: &mut Target<'_, I>,
        bucket: &BucketName,
        mut checked_at: Instant,
        found: &GetReply,
        change: Change,
    ) -> Result<Option<TargetWrite>, StoreError<I>> {
        let unchanged = if_unchanged(found)?;
        if found.versions.is_empty() || has_bug(VersionBug::ReplaceWithoutDeadline) {
            return target.write_if(unchanged, change).await.map(Some);
        }
        let mut timeouts = 0;
        loop {
            let now = self.items.instant();
            if now.since(checked_at) > UNVERSIONED_WRITE_TIMEOUT / 2 {
                checked_at = now;
                let record = Box::pin(self.bucket_record(bucket)).await?;
                if record.is_some_and(|(record, _)| record.versioning == Versioning::Enabled) {
                    return Ok(None);
                }
            }
            let deadline = checked_at.after(UNVERSIONED_WRITE_TIMEOUT);
            let cause = match target.write_by(Some(deadline), unchanged, change.clone()).await {
                Ok(write) => return Ok(Some(write)),
                Err(error) if deadline.since(self.items.instant()) > TIMEOUT_SLACK => return Err(write_error(error)),
                Err(WriteError::NotApplied(cause)) => cause,
                Err(WriteError::OutcomeUnknown { write_id, cause, .. }) => {
                    match Box::pin(target.settle(write_id)).await {
                        Ok(Some(write)) => return Ok(Some(write)),
                        Ok(None) => cause,
                        Err(_) => return Err(ObjectError::OutcomeUnknown(Box::new(cause))),
                    }
                }
            };
            timeouts += 1;
            if timeouts == TIMEOUTS_MAX {
                return Err(store_error(cause));
            }
        }
    }
}
