//! Object GC: deletes chunks once it is certain that no manifest references them ([`gc_record`](super::gc_record)).
//!
//! Every step is idempotent, so any number of collectors may run concurrently.

use bytes::Bytes;
use quorate_protocol::types::{Address, WallTime};
use quorate_protocol::version::{CausalContext, Version};
use quorate_protocol::wire::RangeRequest;

use super::error::ObjectError;
use super::gc_record::{GcAction, GcCause, GcGracePeriods, GcRecord, UploadState, gc_record_address};
use super::names::{BucketName, ObjectName};
use super::read::{manifest_address, references_upload};
use super::store::{ObjectStore, StoreError, malformed, newest};
use super::upload::{FIRST_PART, Upload, part_address, parts_table_address, upload_address};
use crate::item_store::ItemStore;

/// The work done by one object garbage collection pass over a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GcStats {
    /// The number of chunks deleted.
    pub chunks: u64,
    /// The number of idle uploads that were marked as abandoned.
    pub abandoned: u64,
    /// The number of uploads whose check for unreferenced chunks was postponed to a later garbage collection pass.
    pub deferred: u64,
}

/// The position at which the object garbage collector resumes scanning a bucket's queue of scheduled checks.
///
/// Each finished upload and each processed queue entry leaves a tombstone for `purge_after`, and a range read has to
/// skip those tombstones. With a cursor, only one pass per [`GcGracePeriods::recheck_ms_min`] does so. That full pass
/// finds idle uploads, and entries that were written behind the cursor by a late write or a slow clock.
#[derive(Debug, Clone, Copy, Default)]
pub struct GcCursor {
    /// The point at which object garbage collection resumes in its time-ordered queue: the start time of the latest
    /// successful pass.
    position: WallTime,
    /// The start time of the latest successful garbage collection pass that scanned the bucket from the beginning.
    full_pass_at: Option<WallTime>,
}

impl<I: ItemStore> ObjectStore<I> {
    /// Returns the buckets that garbage collection must visit, including deleted ones that are not yet cleaned up.
    pub async fn gc_buckets(&self) -> Result<Vec<BucketName>, StoreError<I>> {
        Ok(self.all_buckets().await?.into_iter().map(|(bucket, _)| bucket.name).collect())
    }

    /// Runs a full garbage collection pass over a bucket, to delete the chunks of replaced objects and abandoned
    /// uploads.
    ///
    /// Uploads and scheduled checks that cannot be processed are left for the next pass. The first such error is
    /// returned at the end.
    pub async fn collect_garbage(&self, bucket: &BucketName) -> Result<GcStats, StoreError<I>> {
        self.collect_garbage_from(bucket, &mut GcCursor::default()).await
    }

    /// Deletes a bucket's unreferenced object chunks like [`Self::collect_garbage`], but resumes at `cursor`. Advances
    /// the cursor unless there is an error.
    pub async fn collect_garbage_from(
        &self,
        bucket: &BucketName,
        cursor: &mut GcCursor,
    ) -> Result<GcStats, StoreError<I>> {
        let now = self.items.now();
        let is_recent = |at: &WallTime| now.as_millis().abs_diff(at.as_millis()) < self.grace.recheck_ms_min;
        let recent_full_pass = cursor.full_pass_at.filter(is_recent);
        let (uploads, start) = match recent_full_pass {
            Some(_) => (Vec::new(), gc_record_address(bucket, cursor.position.min(now), 0).sort().clone()),
            None => (self.all_uploads(bucket).await?, Bytes::new()),
        };
        let (mut stats, mut error) = (GcStats::default(), None);
        for (address, token, upload) in uploads {
            let abandoned = match upload {
                Ok(upload) => self.abandon_if_idle(bucket, (address, token), &upload).await,
                Err(failed) => Err(failed.into()),
            };
            match abandoned {
                Ok(abandoned) => stats.abandoned += u64::from(abandoned),
                Err(failed) => error = error.or(Some(failed)),
            }
        }
        let mut next = Some(start);
        while let Some(from) = next {
            let until = gc_record_address(bucket, WallTime::from_millis(now.as_millis() + 1), 0);
            let first = Address::new(until.table().as_bytes().clone(), until.key().clone(), from);
            let first = first.map_err(|_| malformed("GC record"))?;
            let range = RangeRequest { until: until.sort().clone(), ..RangeRequest::from(first) };
            let (records, rest) = self.read_page(range).await?;
            for (sort, found) in records {
                let address = Address::new(until.table().as_bytes().clone(), until.key().clone(), sort);
                let (Ok(address), Some(version)) = (address, newest(&found.versions)) else { continue };
                match self.process_gc_record(bucket, address, found.token, version).await {
                    Ok(Some(chunks)) => stats.chunks += chunks,
                    Ok(None) => stats.deferred += 1,
                    Err(failed) => error = error.or(Some(failed)),
                }
            }
            next = rest;
        }
        if error.is_none() {
            *cursor = GcCursor { position: now, full_pass_at: recent_full_pass.or(Some(now)) };
        }
        error.map_or(Ok(stats), Err)
    }

    /// Removes the records of deleted buckets that have no data left. Restores a deleted bucket if a concurrent put has
    /// added an object to it.
    pub async fn collect_deleted_buckets(&self) -> Result<(), StoreError<I>> {
        for (bucket, deleted) in self.all_buckets().await? {
            if deleted && self.has_objects(&bucket.name).await? {
                self.set_deleted(&bucket.name, false).await?;
            } else if deleted
                && self.all_uploads(&bucket.name).await?.is_empty()
                && !self.has_gc_records(&bucket.name).await?
            {
                self.purge_bucket(&bucket.name).await?;
            }
        }
        Ok(())
    }

    async fn has_gc_records(&self, bucket: &BucketName) -> Result<bool, StoreError<I>> {
        let (first, mut next) = (gc_record_address(bucket, WallTime::from_millis(0), 0), Some(Bytes::new()));
        while let Some(from) = next {
            let first = Address::new(first.table().as_bytes().clone(), first.key().clone(), from);
            let first = first.map_err(|_| malformed("GC record"))?;
            let (records, rest) = self.read_page(RangeRequest { limit: 1, ..RangeRequest::from(first) }).await?;
            if !records.is_empty() {
                return Ok(true);
            }
            next = rest;
        }
        Ok(false)
    }

    /// Abandons an upload that has been idle for its grace period. Returns whether the upload was abandoned.
    async fn abandon_if_idle(
        &self,
        bucket: &BucketName,
        record: (Address, Bytes),
        upload: &Upload,
    ) -> Result<bool, StoreError<I>> {
        let idle = self.items.now().as_millis().saturating_sub(upload.touched);
        let GcGracePeriods { idle_multipart_ms, idle_writer_ms, .. } = self.grace;
        let grace = if upload.multipart.is_some() { idle_multipart_ms } else { idle_writer_ms };
        if idle < grace {
            return Ok(false);
        }
        self.abandon(bucket, upload, record).await?;
        Ok(true)
    }

    /// Runs a scheduled garbage collection check of an upload's chunks. Returns the number of deleted chunks, or `None`
    /// if the check was postponed.
    async fn process_gc_record(
        &self,
        bucket: &BucketName,
        address: Address,
        token: Bytes,
        version: &Version,
    ) -> Result<Option<u64>, StoreError<I>> {
        let gc_record = &GcRecord::decode(&version.value)?;
        let state = self.upload_state(bucket, gc_record).await?;
        let mut action = gc_record.decide(state, self.items.now(), &self.grace);
        if action == GcAction::Collect && gc_record.cause == GcCause::Replaced {
            // A client with a slow clock schedules the first check too early, so also apply the coordinator's time.
            let is_first = address == gc_record_address(bucket, gc_record.first_due(&self.grace), gc_record.upload);
            let created = version.write_time().wall_time().as_millis();
            let grace_end = is_first.then(|| GcRecord { created, ..gc_record.clone() }.first_due(&self.grace));
            let needed_until = grace_end.max(self.read_lease_end(gc_record.upload).await?);
            action = needed_until.filter(|until| *until > self.items.now()).map_or(action, GcAction::Wait);
        }
        let collected = match action {
            GcAction::Collect if abort_stale_upload(self, bucket, gc_record).await? => Some(0),
            GcAction::Collect => Some(self.delete_upload_data(gc_record).await?),
            GcAction::Keep => Some(0),
            GcAction::Wait(until) => {
                // Write the postponed record before deleting this one, so that one of them always exists.
                self.write(gc_record_address(bucket, until, gc_record.upload), gc_record.encode(), Bytes::new())
                    .await?;
                None
            }
        };
        self.remove(address, token).await?;
        Ok(collected)
    }

    /// Determines whether an upload that is a candidate for garbage collection is still in progress or referenced by an
    /// object.
    async fn upload_state(&self, bucket: &BucketName, gc_record: &GcRecord) -> Result<UploadState, StoreError<I>> {
        let name = ObjectName::new(&gc_record.name)?;
        let state_of = |versions: &[_]| match references_upload(versions, gc_record.upload)? {
            true => Ok(UploadState::Referenced),
            false => Ok(UploadState::Gone),
        };
        if gc_record.cause == GcCause::Replaced {
            return state_of(&self.read(manifest_address(bucket, &name)).await?.versions);
        }
        let record = self.read(upload_address(bucket, &name, gc_record.upload)).await?;
        if !record.versions.is_empty() {
            return Ok(UploadState::InProgress);
        }
        // Wait until the upload record's tombstone is purged, which proves that no older hint can still deliver the
        // manifest. Then read from all owners, because a single one could have it.
        if !CausalContext::is_empty_token(&record.token) {
            return Ok(UploadState::Tombstoned);
        }
        state_of(&self.read_with_quorum(manifest_address(bucket, &name), self.items.replicas()).await?.versions)
    }

    /// Deletes the chunks of an object upload and the metadata of its parts. Returns the number of deleted chunks.
    async fn delete_upload_data(&self, gc_record: &GcRecord) -> Result<u64, StoreError<I>> {
        let upload = gc_record.upload;
        let mut chunks = self.delete_extent(upload, gc_record.chunks).await?;
        if gc_record.multipart {
            for ((number, extent), part) in self.part_attempts(upload).await? {
                chunks += self.delete_extent(extent, part.reserved).await?;
                self.remove(part_address(upload, number, extent), Bytes::new()).await?;
            }
            let mut next = Some(Bytes::new());
            while let Some(from) = next {
                let range = RangeRequest::from(parts_table_address(upload, from));
                let (lists, rest) = self.read_page(RangeRequest { until: FIRST_PART.into(), ..range }).await?;
                for (sort, found) in lists {
                    self.remove(parts_table_address(upload, sort), found.token).await?;
                }
                next = rest;
            }
        }
        Ok(chunks)
    }
}

/// Aborts a stale multipart upload, and returns whether it did so. An upload is stale if the object that it created has
/// been replaced, but the upload is still listed as in progress.
///
/// Such an upload could otherwise be completed again while its chunks are being deleted. It is collected later as an
/// abandoned upload.
async fn abort_stale_upload<I: ItemStore>(
    objects: &ObjectStore<I>,
    bucket: &BucketName,
    gc_record: &GcRecord,
) -> Result<bool, StoreError<I>> {
    if gc_record.cause != GcCause::Replaced || !gc_record.multipart {
        return Ok(false);
    }
    match objects.abort(bucket, &ObjectName::new(&gc_record.name)?, gc_record.upload).await {
        Err(ObjectError::NoSuchUpload) => Ok(false),
        aborted => aborted.map(|()| true),
    }
}
