//! Object GC: deletes chunks once it is certain that no manifest references them ([`gc_record`](super::gc_record)).
//!
//! Every step is idempotent, so any number of collectors may run concurrently.

use std::collections::BTreeSet;
use std::pin::pin;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use quorate_protocol::types::{Address, WallTime};
use quorate_protocol::version::Version;
use quorate_protocol::wire::{GetReply, RangeRequest, WriteMode, WritePurpose};

use super::error::ObjectError;
use super::gc_record::{GcCause, GcGracePeriods, GcRecord, VersionSearch, gc_record_address};
use super::manifest::{Manifest, ManifestContent, PartList};
use super::multipart::upload_range;
use super::names::{BucketName, ObjectName, ObjectPath};
use super::read::manifest_address;
use super::store::{CasResult, ObjectStore, StoreError, if_unchanged, with_sort_key};
use super::upload::{FIRST_PART, Upload, part_address, part_list_address, parts_table_address, upload_address};
use super::versions::head::Head;
use super::versions::injected_bug::{VersionBug, has_bug};
use crate::registers::RegisterStore;

/// The number of GC records that a pass processes concurrently. Each takes several round trips, so a bucket of small
/// objects would otherwise free its space much more slowly than clients delete it.
pub(super) const RECORD_CONCURRENCY: usize = 8;
/// The number of parts of one upload that are deleted concurrently. Each has several deletes of chunks in flight.
const PART_CONCURRENCY: usize = 8;
/// Limits how long every pass repeats a failing check. The limit is [`GcGracePeriods::full_pass_ms`] divided by this
/// number: five minutes by default, which outlasts the restart of a node.
const RETRY_DIVISOR: u64 = 12;

/// The work done by one object garbage collection pass over a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GcStats {
    /// The number of chunks deleted.
    pub chunks: u64,
    /// The number of idle uploads that were marked as abandoned.
    pub abandoned: u64,
}

/// The position at which the object garbage collector resumes scanning a bucket's queue of scheduled checks.
///
/// Each finished upload and each processed queue entry leaves a tombstone for `purge_after`, and a range read has to
/// skip those tombstones. With a cursor, only one pass per [`GcGracePeriods::full_pass_ms`] does so. That full pass
/// finds idle uploads, and entries that were written behind the cursor by a late write or a slow clock. It also repeats
/// the checks that keep failing, such as one that needs a lost chunk.
#[derive(Debug, Clone, Copy, Default)]
pub struct GcCursor {
    /// The point at which object garbage collection resumes in its time-ordered queue: the start time of the latest
    /// pass that has advanced the cursor.
    position: WallTime,
    /// The start time of the latest such pass that scanned the bucket from the beginning.
    full_pass_at: Option<WallTime>,
    /// The start time of the first pass with a failed check since the cursor has advanced.
    failing_since: Option<WallTime>,
}

impl GcCursor {
    /// Records a failed check of the pass that began at `now`. Returns whether the next pass should repeat it.
    fn should_retry(&mut self, now: WallTime, grace: &GcGracePeriods) -> bool {
        let since = *self.failing_since.get_or_insert(now);
        now.as_millis().abs_diff(since.as_millis()) < grace.full_pass_ms / RETRY_DIVISOR
    }
}

/// The collector's decision about a GC record that is due.
pub(super) enum GcAction {
    /// Delete the upload's chunks and the GC record.
    Collect,
    /// Keep the chunks, and delete the GC record.
    Keep,
    /// Delete the chunks of the parts that the object omits, and the GC record.
    Trim(Box<Manifest>),
    /// Check again at the given time.
    Wait(WallTime),
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Runs a full garbage collection pass over a bucket, to delete the chunks of replaced objects and abandoned
    /// uploads.
    ///
    /// Uploads and scheduled checks that cannot be processed are left for the next pass. The first such error is
    /// returned at the end. Those that depend on an undecodable record are reported and left for the next full pass.
    pub async fn collect_garbage(&self, bucket: &BucketName) -> Result<GcStats, StoreError<I>> {
        self.collect_garbage_from(bucket, &mut GcCursor::default()).await
    }

    /// Deletes a bucket's unreferenced object chunks like [`Self::collect_garbage`], but resumes at `cursor`. Advances
    /// the cursor unless there is an error. Checks that have failed for minutes are left for the next full pass.
    pub async fn collect_garbage_from(
        &self,
        bucket: &BucketName,
        cursor: &mut GcCursor,
    ) -> Result<GcStats, StoreError<I>> {
        let now = self.items.expiry_time();
        let is_recent = |at: &WallTime| now.as_millis().abs_diff(at.as_millis()) < self.grace.full_pass_ms;
        let recent_full_pass = cursor.full_pass_at.filter(is_recent);
        let mut skipped = Vec::new();
        let (uploads, start) = match recent_full_pass {
            Some(_) => (Vec::new(), gc_record_address(bucket, cursor.position.min(now), 0).sort().clone()),
            None => (self.read_all_skipping(upload_range(bucket)?, Some(&mut skipped)).await?, Bytes::new()),
        };
        let mut stats = GcStats::default();
        let mut error = None;
        for batch in uploads.chunks(RECORD_CONCURRENCY) {
            let mut checks = Vec::new();
            for (address, found) in batch {
                checks.push(self.abandon_if_idle(bucket, address.clone(), found));
            }
            for result in join_all(checks).await {
                match result {
                    Ok(abandoned) => stats.abandoned += u64::from(abandoned),
                    Err(failed) => error = error.or(Some(failed)),
                }
            }
        }
        let mut next = Some(start);
        while let Some(from) = next {
            let until = gc_record_address(bucket, WallTime::from_millis(now.as_millis() + 1), 0);
            let first = with_sort_key(&until, from)?;
            let range = RangeRequest { until: until.sort().clone(), ..RangeRequest::from(first) };
            let (records, rest) = self.read_page_skipping(range, Some(&mut skipped)).await?;
            for batch in records.chunks(RECORD_CONCURRENCY) {
                let mut checks = Vec::new();
                for (sort, found) in batch {
                    let Some(version) = found.versions.first() else { continue };
                    let address = with_sort_key(&until, sort.clone())?;
                    checks.push(async move {
                        (self.process_gc_record(bucket, address.clone(), found.token.clone(), version).await, address)
                    });
                }
                for (result, address) in join_all(checks).await {
                    match result {
                        Ok(chunks) => stats.chunks += chunks,
                        Err(
                            failed @ (ObjectError::Record(_)
                            | ObjectError::UndecodableVersion(..)
                            | ObjectError::Name(_)),
                        ) => {
                            self.items.report_undecodable(&address, &failed);
                        }
                        Err(failed) => error = error.or(Some(failed)),
                    }
                }
            }
            next = rest;
        }
        let error = error.or(skipped.pop().map(|(_, error)| error));
        if error.is_none() || !cursor.should_retry(now, &self.grace) {
            *cursor = GcCursor { position: now, full_pass_at: recent_full_pass.or(Some(now)), failing_since: None };
        }
        error.map_or(Ok(stats), Err)
    }

    /// Adds a record to the bucket's garbage collection queue.
    pub(super) async fn schedule_gc(
        &self,
        bucket: &BucketName,
        gc_record: &GcRecord,
        due: WallTime,
    ) -> Result<(), StoreError<I>> {
        // The grace period counts from the record's timestamp. A sibling put takes that from the writer's clock, and
        // a strict overwrite from the coordinator's, at the cost of a round trip.
        let mode = if I::HAS_NODE_CLOCK { WriteMode::Put } else { WriteMode::Replace };
        let address = gc_record_address(bucket, due, self.items.random_id());
        self.put_item(address, mode, gc_record.encode(), Bytes::new()).await
    }

    /// Writes the GC record that abandons an upload.
    pub(super) async fn schedule_abandoned(&self, bucket: &BucketName, upload: &Upload) -> Result<(), StoreError<I>> {
        let gc_record = GcRecord {
            name: upload.name.clone(),
            upload: upload.id,
            versions: VersionSearch::Since(upload.version_floor),
            cause: GcCause::Abandoned,
            chunks: upload.reserved,
            multipart: upload.multipart.is_some(),
            created: self.items.start_time().as_millis(),
        };
        self.schedule_gc(bucket, &gc_record, gc_record.first_due(&self.grace)).await
    }

    /// Abandons an upload that has been idle for its grace period. Returns whether that has aborted a client's upload.
    async fn abandon_if_idle(
        &self,
        bucket: &BucketName,
        address: Address,
        found: &GetReply,
    ) -> Result<bool, StoreError<I>> {
        let Some(upload) = self.skip_undecodable(&address, Upload::of(found)).flatten() else { return Ok(false) };
        let idle = self.items.expiry_time().as_millis().saturating_sub(upload.touched);
        let GcGracePeriods { idle_multipart_ms, idle_writer_ms, .. } = self.grace;
        let grace = if upload.multipart.is_some() { idle_multipart_ms } else { idle_writer_ms };
        if idle < grace {
            return Ok(false);
        }
        if upload.is_shared() {
            // Every restart of a node leaves some, usually without an unfinished put.
            return self.abandon_shared(bucket, &upload, address, found).await.map(|()| false);
        }
        self.abandon(bucket, &upload, address, found).await?;
        Ok(true)
    }

    /// Runs a scheduled garbage collection check of an upload's chunks. Returns the number of deleted chunks.
    async fn process_gc_record(
        &self,
        bucket: &BucketName,
        address: Address,
        token: Bytes,
        version: &Version,
    ) -> Result<u64, StoreError<I>> {
        let gc_record = &GcRecord::decode(&version.value)?;
        // A client with a slow clock schedules the first check too early, so also apply the coordinator's time.
        let is_first = address.sort().starts_with(&gc_record.first_due(&self.grace).as_millis().to_be_bytes());
        let created = version.write_time().wall_time().as_millis();
        let grace_end = is_first.then(|| GcRecord { created, ..gc_record.clone() }.first_due(&self.grace));
        let action = match (grace_end.max(self.read_lease_end(gc_record.upload).await?), gc_record.cause) {
            (Some(until), _) if until > self.items.expiry_time() => GcAction::Wait(until),
            (_, GcCause::Replaced) => self.decide_replaced(bucket, gc_record).await?,
            (_, GcCause::Abandoned) if gc_record.name.is_empty() => self.decide_shared(bucket, gc_record).await?,
            (_, GcCause::Abandoned) => self.decide_abandoned(bucket, gc_record).await?,
        };
        let collected = match action {
            GcAction::Collect => self.delete_upload_data(bucket, gc_record).await?,
            GcAction::Keep => 0,
            GcAction::Trim(manifest) => self.delete_omitted_parts(&manifest).await?,
            GcAction::Wait(until) => {
                // Write the postponed record before deleting this one, so that one of them always exists.
                self.schedule_gc(bucket, gc_record, until).await?;
                0
            }
        };
        self.remove(address, token).await?;
        Ok(collected)
    }

    async fn decide_replaced(&self, bucket: &BucketName, gc_record: &GcRecord) -> Result<GcAction, StoreError<I>> {
        let name = ObjectName::new(&gc_record.name)?;
        let path = ObjectPath::new(bucket, &name);
        let address = manifest_address(path);
        let found = self.read(address.clone()).await?;
        let head = Head::of(&found)?;
        if has_bug(VersionBug::CollectByHeadOnly) && !head.versions().any(|kept| kept.references(gc_record.upload)) {
            return Ok(GcAction::Collect);
        }
        if self.find_reference(path, head, gc_record.upload, gc_record.versions).await?.is_none() {
            return Ok(GcAction::Collect);
        }
        if has_bug(VersionBug::CollectWithoutFence) {
            return Ok(GcAction::Keep);
        }
        // The replacing write must not apply after its GC record is gone.
        Ok(match self.bump_head(address, &found).await? {
            Ok(()) => GcAction::Keep,
            Err(_) => {
                GcAction::Wait(WallTime::from_millis(self.items.start_time().as_millis() + self.grace.readers_ms))
            }
        })
    }

    async fn decide_abandoned(&self, bucket: &BucketName, gc_record: &GcRecord) -> Result<GcAction, StoreError<I>> {
        let name = ObjectName::new(&gc_record.name)?;
        let path = ObjectPath::new(bucket, &name);
        let address = upload_address(path, gc_record.upload);
        let found = self.read(address.clone()).await?;
        if let Some(upload) = Upload::of(&found)? {
            // A new GC record takes the place of this one.
            self.abandon(bucket, &upload, address, &found).await?;
            return Ok(GcAction::Keep);
        }
        if has_bug(VersionBug::CollectCompletedUpload)
            && let head = Head::of(&self.read(manifest_address(path)).await?)?
            && head.is_versioned
            && head.manifest().and_then(Manifest::upload) != Some(gc_record.upload)
        {
            return Ok(GcAction::Collect);
        }
        if let Some(manifest) = self.fence_manifest(path, gc_record.upload, gc_record.versions).await? {
            return Ok(GcAction::Trim(manifest.into()));
        }
        if gc_record.multipart && !self.part_lists(gc_record.upload).await?.is_empty() {
            // The upload may have been an object until a moment ago, so its downloads get a full grace period.
            let created = self.items.start_time().as_millis();
            let replaced = GcRecord { cause: GcCause::Replaced, created, ..gc_record.clone() };
            self.schedule_gc(bucket, &replaced, replaced.first_due(&self.grace)).await?;
            return Ok(GcAction::Keep);
        }
        Ok(GcAction::Collect)
    }

    /// Returns the manifest of the version that references an upload whose record was deleted. If there is none, there
    /// never will be.
    pub(super) async fn fence_manifest(
        &self,
        path: ObjectPath<'_>,
        upload: u128,
        search: VersionSearch,
    ) -> Result<Option<Manifest>, StoreError<I>> {
        let address = manifest_address(path);
        let found = self.read(address.clone()).await?;
        let mut head = Head::of(&found)?;
        if !head.versions().any(|version| version.references(upload))
            && let Err(current) = self.bump_head(address, &found).await?
        {
            head = Head::of(&current)?;
        }
        Ok(self.find_reference(path, head, upload, search).await?.and_then(|version| version.manifest))
    }

    /// Like [`Self::bump_revision`], for a head. Its current version keeps its ID.
    async fn bump_head(&self, address: Address, found: &GetReply) -> Result<CasResult, StoreError<I>> {
        let head = Head::of(found)?;
        if has_bug(VersionBug::BumpChangesId) {
            return self.bump_revision(address, found).await;
        }
        if !head.is_versioned {
            return self.bump_revision(address, found).await;
        }
        self.with_purpose(WritePurpose::FreeSpace).write_if(address, if_unchanged(found)?, head.rewrite()).await
    }

    /// Deletes the chunks of the attempts that a multipart object does not use. Returns the number of deleted chunks.
    ///
    /// The part records stay, because a repeated completion and the final collection need them.
    async fn delete_omitted_parts(&self, manifest: &Manifest) -> Result<u64, StoreError<I>> {
        let &Manifest { size, content: ManifestContent::Multipart { upload, list_hash }, .. } = manifest else {
            return Ok(0);
        };
        let list = self.read(part_list_address(upload, list_hash)).await?;
        let Some(list) = list.versions.first() else { return Ok(0) };
        let used: BTreeSet<u128> =
            PartList::decode(&list.value, size)?.extents.iter().map(|extent| extent.id).collect();
        let mut omitted = self.part_attempts(upload).await?;
        omitted.retain(|((_, extent), _)| !used.contains(extent));
        delete_parts(stream::iter(omitted).map(|((_, extent), part)| self.delete_extent(extent, part.reserved))).await
    }

    /// Reads the part lists that completions of an upload have written, whether or not they succeeded.
    pub(super) async fn part_lists(&self, upload: u128) -> Result<Vec<(Address, GetReply)>, StoreError<I>> {
        let lists = RangeRequest::from(parts_table_address(upload, Bytes::new()));
        self.read_all(RangeRequest { until: FIRST_PART.into(), ..lists }).await
    }

    /// Deletes the chunks of an object upload and the metadata of its parts. Returns the number of deleted chunks.
    ///
    /// If more chunks can still arrive, keeps the metadata and schedules another check.
    async fn delete_upload_data(&self, bucket: &BucketName, gc_record: &GcRecord) -> Result<u64, StoreError<I>> {
        let upload = gc_record.upload;
        let settled_at = gc_record.last_due(&self.grace);
        let is_settled = gc_record.cause == GcCause::Replaced || settled_at <= self.items.expiry_time();
        let mut chunks = self.delete_extent(upload, gc_record.chunks).await?;
        let parts = if gc_record.multipart { self.part_attempts(upload).await? } else { Vec::new() };
        let deletes = stream::iter(parts).map(|((number, extent), part)| async move {
            let deleted = self.delete_extent(extent, part.reserved).await?;
            if is_settled {
                self.delete_register(part_address(upload, number, extent)).await?;
            }
            Ok::<_, StoreError<I>>(deleted)
        });
        chunks += delete_parts(deletes).await?;
        if !is_settled {
            self.schedule_gc(bucket, gc_record, settled_at).await?;
        } else if gc_record.multipart {
            let lists = self.part_lists(upload).await?;
            let deletes = stream::iter(lists).map(|(address, _)| self.delete_register(address));
            deletes.buffer_unordered(PART_CONCURRENCY).try_collect::<()>().await?;
        }
        Ok(chunks)
    }
}

/// Runs the `deletes` of parts concurrently, and returns the total of their chunks.
async fn delete_parts<E>(deletes: impl Stream<Item: Future<Output = Result<u64, E>>>) -> Result<u64, E> {
    let mut deletes = pin!(deletes.buffer_unordered(PART_CONCURRENCY));
    let mut total = 0;
    while let Some(chunks) = deletes.next().await {
        total += chunks?;
    }
    Ok(total)
}
