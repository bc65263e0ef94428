//! Writing objects.
//!
//! 1. Find the bucket. Object GC visits only buckets that exist or have existed.
//! 2. Write an upload record. If the body has already ended, meanwhile read the manifest for step 4.
//! 3. Write the chunks, as many at a time as the shared [window](crate::chunk_window) allows.
//! 4. [Commit](super::commit) the manifest. This starts when the body has ended, while the last chunks are in flight.
//!    If another writer wins, write a GC record for the chunks instead.
//! 5. Keep the bucket from being deleted, unless the commit has, and meanwhile delete the upload record. A node replies
//!    without waiting for that delete. If it is lost, object GC finds the record, and keeps the referenced chunks.
//!
//! `put_body` chooses one of four cases by the declared size and the size of the first chunk:
//!
//! - `put_inline` stores a small object in its manifest, so it needs neither chunks nor an upload record.
//! - `put_shared` has read the manifest in step 1, and takes an extent of a [shared upload](super::shared_uploads)
//!   instead of step 2.
//! - `put_one_chunk` and `put_streamed` differ only in step 2. All three share the later steps in `put_upload`.
//!
//! A restore starts in `put_restored`, and then takes the same steps. A put that fails abandons its upload, so that its
//! chunks do not stay until object GC finds the upload idle.
//!
//! A reader sees either the old or the new object, because the manifest is a single item and chunks are never
//! overwritten.

use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, OptionFuture, join};
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_protocol::register::{Change, Condition, Revision};
use quorate_protocol::types::Address;
use quorate_protocol::wire::{GetReply, WriteMode};

use super::buckets::BucketRecord;
use super::buckets::config::BucketGeneration;
use super::chunking::{ByteSource, Chunker};
use super::commit::{Commit, CommitOutcome, Committed, ObjectCondition, Original, SharedBasis};
use super::error::ObjectError;
use super::extent::{CHUNK_BYTES, OBJECT_BYTES_MAX, chunk_address};
use super::manifest::{DIGEST_BYTES_MAX, INLINE_BYTES_MAX, Manifest, ManifestContent, ObjectDigest, ObjectLabels};
use super::names::{BucketName, ObjectPath};
use super::read::{ObjectInfo, manifest_address};
use super::restore::ObjectSnapshot;
use super::shared_uploads::{SharedExtent, trailer};
use super::store::{ObjectStore, StoreError, revision_of};
use super::upload::{Upload, upload_address};
use super::versions::head::Head;
use super::versions::reservation::Reservation;
use super::versions::{VersionId, Versioning};
use crate::registers::RegisterStore;

/// The time that a failed put or part spends on its cleanup. During an outage, the error must not wait for that.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The initial upper bound on the chunk count of an object upload. The bound is stored before the chunks, so that
/// garbage collection can find them. It doubles whenever the upload reaches it.
const RESERVED_INITIAL: u32 = 16;
/// The largest single increase of the stored upper bound on an object upload's chunk count (1 GiB of data).
const RESERVED_STEP_MAX: u32 = 1024;
/// The highest bound on the chunk count that an upload stores. The collector sends a delete for each reserved chunk.
#[expect(clippy::cast_possible_truncation, reason = "`extent` asserts that every chunk index fits")]
pub(super) const RESERVED_MAX: u32 = (OBJECT_BYTES_MAX / CHUNK_BYTES as u64) as u32 + RESERVED_STEP_MAX;
/// The interval in milliseconds at which an object upload records that it is still active. It is well below the garbage
/// collector's grace periods for idle writers and for requests in flight.
const LEASE_RENEWAL_MS: u64 = 600_000;

/// The number of chunks that are deleted concurrently.
const DELETE_CONCURRENCY: usize = 8;

/// A renewable lease that lets an object upload store up to `reserved` chunks without being collected as abandoned. It
/// is persisted in the item that tracks the upload or part.
pub(super) struct UploadLease {
    pub(super) address: Address,
    pub(super) extent: u128,
    pub(super) reserved: u32,
    pub(super) touched: u64,
    /// The trailer of the first chunk, if the item is a shared upload. `reserved` then cannot grow.
    pub(super) trailer: Option<Bytes>,
}

/// The record through which object GC finds the chunks of a put.
enum PutRecord {
    /// The put's own upload record, at this address.
    Own(Address),
    /// A shared upload, with the revision that the head had before the first chunk.
    Shared(SharedExtent, Revision),
}

impl PutRecord {
    fn lease(&self, upload: &Upload) -> UploadLease {
        let (address, trailer) = match self {
            Self::Own(address) => (address, None),
            Self::Shared(extent, _) => (extent.record_address(), Some(trailer::encode(upload))),
        };
        let &Upload { id: extent, reserved, touched, .. } = upload;
        UploadLease { address: address.clone(), extent, reserved, touched, trailer }
    }

    /// Returns the value with which the put renews its lease.
    fn renewal(&self, upload: &Upload, reserved: u32, touched: u64) -> Bytes {
        match self {
            Self::Own(_) => Upload { touched, reserved, ..upload.clone() }.encode(),
            Self::Shared(extent, _) => Upload { touched, ..extent.record().clone() }.encode(),
        }
    }

    fn shared_basis(&self) -> Option<SharedBasis<'_>> {
        match self {
            Self::Own(_) => None,
            Self::Shared(extent, revision) => {
                Some(SharedBasis { record: extent.record_address(), revision: *revision })
            }
        }
    }
}

/// The state of a put that may use a shared upload.
struct EarlyRead {
    /// The head, as it was read before the body.
    head: GetReply,
    /// The number of chunks of the declared size.
    chunks: u32,
}

/// The chunk writes that an upload has in flight.
pub(super) struct ChunkWrites<'a, E>(FuturesUnordered<BoxFuture<'a, Result<(), E>>>);

impl<E> ChunkWrites<'_, E> {
    /// Runs `work`, and keeps polling the writes so that they leave the window as soon as they complete.
    async fn during<T>(&mut self, work: impl Future<Output = T>) -> Result<T, E> {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                Some(written) = self.0.next() => written?,
                output = &mut work => return Ok(output),
            }
        }
    }

    /// Waits until all chunks are stored.
    pub(super) async fn finish(&mut self) -> Result<(), E> {
        while let Some(written) = self.0.next().await {
            written?;
        }
        Ok(())
    }
}

/// A put whose bucket has been found.
struct Put<'a> {
    path: ObjectPath<'a>,
    condition: &'a ObjectCondition,
    bucket_record: BucketRecord,
    generation: BucketGeneration,
    /// The identity to keep, if the put is a restore.
    original: Option<Original>,
    early_read: Option<EarlyRead>,
}

impl Put<'_> {
    /// Returns the manifest of the new object, which still lacks its digest.
    fn manifest(&self, size: u64, labels: ObjectLabels, content: ManifestContent) -> Manifest {
        let is_unconditional = *self.condition == ObjectCondition::None;
        Manifest { size, etag: String::new(), labels, content, is_unconditional, generation: Some(self.generation) }
    }

    /// Returns a manifest that holds `data`, unless that would leave no room for the digest.
    fn inline_manifest(&self, labels: &ObjectLabels, data: &Bytes) -> Option<Manifest> {
        if data.len() >= INLINE_BYTES_MAX {
            return None;
        }
        let manifest = self.manifest(data.len() as u64, labels.clone(), ManifestContent::Inline(data.clone()));
        (manifest.encode().len() + DIGEST_BYTES_MAX <= INLINE_BYTES_MAX).then_some(manifest)
    }

    fn commit<'a>(&'a self, manifest: &'a Manifest) -> Commit<'a> {
        Commit::new(self.path, self.condition, Some(manifest), self.original).with_record(self.bucket_record)
    }
}

/// The labels and bytes of an object that is stored in chunks.
struct PutBody<S, D> {
    labels: ObjectLabels,
    /// The first chunk, which has already been read.
    first: Bytes,
    rest: Chunker<S>,
    digest: D,
}

/// The `digest` argument of [`ObjectStore::put`].
trait DigestFn: FnOnce() -> io::Result<ObjectDigest> + Send {}

impl<F: FnOnce() -> io::Result<ObjectDigest> + Send> DigestFn for F {}

/// Adds the ETag and the checksums to `manifest`.
fn with_digest(mut manifest: Manifest, digest: ObjectDigest) -> Manifest {
    manifest.etag = digest.etag;
    manifest.labels.headers.extend(digest.headers);
    manifest
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Stores an object if `condition` holds, replacing any object with the same name.
    ///
    /// `digest` is called after all bytes have been read. It returns the ETag and checksums, or an error if the data
    /// does not match what the sender declared, in which case the existing object is unchanged.
    pub async fn put<S: Into<ObjectDigest>>(
        &self,
        path: ObjectPath<'_>,
        condition: &ObjectCondition,
        labels: ObjectLabels,
        source: impl ByteSource,
        digest: impl FnOnce() -> io::Result<S> + Send,
    ) -> Result<ObjectInfo, StoreError<I>> {
        labels.validate()?;
        let early_read = self.shared_chunks().map(|chunks| async move {
            self.read(manifest_address(path)).await.map(|head| EarlyRead { head, chunks })
        });
        let (put, early_read) = join(self.start_put(path, condition), OptionFuture::from(early_read)).await;
        let mut put = put?;
        put.early_read = early_read.transpose()?;
        self.put_body(&put, labels, source, digest).await
    }

    /// Stores an object of a backup, whose labels are already validated, with the identity that it had.
    pub(super) async fn put_restored(
        &self,
        path: ObjectPath<'_>,
        condition: &ObjectCondition,
        snapshot: &ObjectSnapshot,
        source: impl ByteSource,
        original: Original,
    ) -> Result<(), StoreError<I>> {
        let put = Put { original: Some(original), ..self.start_put(path, condition).await? };
        self.put_body(&put, snapshot.labels.clone(), source, || Ok(snapshot.etag.clone())).await.map(drop)
    }

    /// Finds the bucket of a put.
    async fn start_put<'a>(
        &self,
        path: ObjectPath<'a>,
        condition: &'a ObjectCondition,
    ) -> Result<Put<'a>, StoreError<I>> {
        let (bucket_record, generation) = self.find_record(path.bucket).await?;
        Ok(Put { path, condition, bucket_record, generation, original: None, early_read: None })
    }

    /// Reads the first chunk of the body, whose size decides how the object is stored.
    async fn put_body<S: Into<ObjectDigest>>(
        &self,
        put: &Put<'_>,
        labels: ObjectLabels,
        source: impl ByteSource,
        digest: impl FnOnce() -> io::Result<S> + Send,
    ) -> Result<ObjectInfo, StoreError<I>> {
        let mut rest = Chunker::new(source);
        let first = rest.next().await.map_err(ObjectError::Source)?.unwrap_or_default();
        let digest = || digest().map(Into::into);
        if let Some(manifest) = put.inline_manifest(&labels, &first) {
            self.put_inline(put, manifest, digest).await
        } else if let Some(early_read) = &put.early_read
            && let Some(extent) = self.take_shared_extent(put.path.bucket).await?
        {
            self.put_shared(put, PutBody { labels, first, rest, digest }, early_read, extent).await
        } else if first.len() < CHUNK_BYTES {
            self.put_one_chunk(put, PutBody { labels, first, rest, digest }).await
        } else {
            self.put_streamed(put, PutBody { labels, first, rest, digest }).await
        }
    }

    /// Stores an object whose bytes are in `manifest`.
    async fn put_inline(
        &self,
        put: &Put<'_>,
        manifest: Manifest,
        digest: impl DigestFn,
    ) -> Result<ObjectInfo, StoreError<I>> {
        let manifest = with_digest(manifest, digest().map_err(ObjectError::Source)?);
        let committed = self.commit(put.commit(&manifest)).await?;
        self.keep_bucket(put.path, committed).await?;
        self.committed_info(put.path, manifest, committed).await
    }

    /// Stores an object in an extent of a shared upload.
    async fn put_shared(
        &self,
        put: &Put<'_>,
        body: PutBody<impl ByteSource, impl DigestFn>,
        EarlyRead { head, chunks }: &EarlyRead,
        extent: SharedExtent,
    ) -> Result<ObjectInfo, StoreError<I>> {
        let version_floor = self.version_floor_of(head, put.original);
        let upload = Upload { version_floor, ..self.new_upload(put.path.name.as_str(), extent.id(), *chunks) };
        let record = PutRecord::Shared(extent, revision_of(head)?);
        // The object may have changed during the body, so the early read must not fail the put.
        let is_usable =
            Head::of(head).is_ok_and(|head| put.condition.check::<I::Error>(put.path, head.manifest()).is_ok());
        self.put_upload(put, body, &upload, record, is_usable.then(|| Ok(head.clone()))).await
    }

    /// Stores an object whose body has ended within its first chunk. The head is read while the upload is recorded.
    async fn put_one_chunk(
        &self,
        put: &Put<'_>,
        body: PutBody<impl ByteSource, impl DigestFn>,
    ) -> Result<ObjectInfo, StoreError<I>> {
        let mut upload = self.new_upload(put.path.name.as_str(), self.items.random_id(), 1);
        let address = upload_address(put.path, upload.id);
        let record = self.create_register(address.clone(), upload.encode());
        let (recorded, head) = join(record, self.read(manifest_address(put.path))).await;
        recorded?;
        // A small put learns the floor from its early read, and is not delayed to get it into its record.
        if let Ok(found) = &head {
            upload.version_floor = self.version_floor_of(found, put.original);
        }
        self.put_upload(put, body, &upload, PutRecord::Own(address), Some(head)).await
    }

    /// Stores an object whose body may still be arriving. The commit reads the head once the body has ended.
    async fn put_streamed(
        &self,
        put: &Put<'_>,
        body: PutBody<impl ByteSource, impl DigestFn>,
    ) -> Result<ObjectInfo, StoreError<I>> {
        let mut upload = self.new_upload(put.path.name.as_str(), self.items.random_id(), RESERVED_INITIAL);
        upload.version_floor = self.read_version_floor(put.path, put.bucket_record, put.original).await?;
        let address = upload_address(put.path, upload.id);
        self.create_register(address.clone(), upload.encode()).await?;
        self.put_upload(put, body, &upload, PutRecord::Own(address), None).await
    }

    /// Returns a new upload with room for `reserved` chunks, and without a version floor.
    pub(super) fn new_upload(&self, name: &str, id: u128, reserved: u32) -> Upload {
        let now = self.items.now().as_millis();
        Upload {
            name: name.to_owned(),
            id,
            created: now,
            touched: now,
            reserved,
            multipart: None,
            checksum: None,
            version_floor: VersionId::NULL,
        }
    }

    /// Writes the chunks of an upload that `record` covers, and commits them or else abandons the upload.
    ///
    /// `head` is the result of reading the head, if the caller has done that.
    async fn put_upload(
        &self,
        put: &Put<'_>,
        body: PutBody<impl ByteSource, impl DigestFn>,
        upload: &Upload,
        record: PutRecord,
        head: Option<Result<GetReply, StoreError<I>>>,
    ) -> Result<ObjectInfo, StoreError<I>> {
        let mut lease = record.lease(upload);
        let renewal = |reserved, touched| record.renewal(upload, reserved, touched);
        let committed = async {
            let head = head.transpose()?;
            let (size, mut writes) = self.write_extent(body.first, body.rest, &mut lease, &renewal).await?;
            let digest = (body.digest)().map_err(ObjectError::Source)?;
            let manifest = with_digest(put.manifest(size, body.labels, ManifestContent::Extent(upload.id)), digest);
            let shared = record.shared_basis();
            match self.commit_after(writes.finish(), head, put.commit(&manifest).with_shared(shared)).await {
                // Object GC may have searched the shared upload before the first chunk arrived.
                Err(ObjectError::NoSuchUpload) if shared.is_some() => Err(ObjectError::UploadAbandoned),
                Err(error @ (ObjectError::Store(_) | ObjectError::UndecodableHead(_))) => Err(error),
                outcome => Ok((manifest, outcome)),
            }
        };
        match Box::pin(committed).await {
            Ok((manifest, outcome)) => self.finish_upload(put.path, record, manifest, outcome).await,
            Err(error) => {
                if let (PutRecord::Shared(extent, _), ObjectError::UploadAbandoned) = (&record, &error) {
                    extent.close_upload();
                    // The shared upload may be younger than the delete of the bucket.
                    self.clean_up(self.revisit_bucket(put.path.bucket, put.bucket_record)).await;
                }
                let upload = Upload { reserved: lease.reserved, ..upload.clone() };
                self.clean_up(self.abandon_put(put.path.bucket, &upload, record)).await;
                Err(error)
            }
        }
    }

    /// Schedules the chunks of a put that has failed for garbage collection, and ends its record.
    async fn abandon_put(&self, bucket: &BucketName, upload: &Upload, record: PutRecord) -> Result<(), StoreError<I>> {
        match record {
            PutRecord::Own(address) => self.abandon_if(bucket, upload, address, Condition::Present).await,
            // The put reads no further revision, so the fence of this GC record is final.
            PutRecord::Shared(extent, _) => self.schedule_abandoned(bucket, upload).await.map(|()| extent.finish()),
        }
    }

    /// Ends the record of a put whose chunks are referenced or have a GC record.
    async fn end_record(&self, record: PutRecord) {
        match record {
            PutRecord::Own(address) => {
                let store = self.clone();
                self.items.run_cleanup(async move { drop(store.delete_register(address).await) }).await;
            }
            PutRecord::Shared(extent, _) => extent.finish(),
        }
    }

    /// Ends a put after the commit of `manifest`. Releases chunks that may be unreferenced, ends `record`, and keeps
    /// the bucket.
    async fn finish_upload(
        &self,
        path: ObjectPath<'_>,
        record: PutRecord,
        manifest: Manifest,
        outcome: Result<Committed, StoreError<I>>,
    ) -> Result<ObjectInfo, StoreError<I>> {
        // A failed cleanup does not change the outcome. It leaves the upload record, which object GC will find.
        let is_finished = match outcome {
            Ok(Committed { outcome: CommitOutcome::Written(_), .. }) => true,
            // This attempt may be the one that was applied.
            Ok(Committed { outcome: CommitOutcome::WrittenEarlier(_), version: Some(id), .. }) => {
                self.release_chunks(path, &manifest, id).await.is_ok()
            }
            // No version other than `null` can reference the upload.
            Ok(_) | Err(ObjectError::ConditionFailed(_) | ObjectError::NoSuchObject(..) | ObjectError::Contended) => {
                self.release_chunks(path, &manifest, VersionId::NULL).await.is_ok()
            }
            Err(ObjectError::NoSuchUpload) => return Err(ObjectError::UploadAbandoned),
            Err(_) => false,
        };
        let end_record = OptionFuture::from(is_finished.then(|| self.end_record(record)));
        let keep = outcome.as_ref().ok().map(|committed| self.keep_bucket(path, *committed));
        let (_, kept) = join(end_record, OptionFuture::from(keep)).await;
        kept.transpose()?;
        self.committed_info(path, manifest, outcome?).await
    }

    /// Returns the [`Upload::version_floor`] of a new upload.
    pub(super) async fn read_version_floor(
        &self,
        path: ObjectPath<'_>,
        bucket_record: BucketRecord,
        original: Option<Original>,
    ) -> Result<VersionId, StoreError<I>> {
        if bucket_record.versioning == Versioning::Disabled {
            return Ok(VersionId::NULL);
        }
        let found = self.read(manifest_address(path)).await?;
        Ok(self.version_floor_of(&found, original))
    }

    /// Returns the [`Upload::version_floor`] for a head that was read as `found`. A restore may keep a lower ID, and a
    /// slow put may have reserved one.
    fn version_floor_of(&self, found: &GetReply, original: Option<Original>) -> VersionId {
        if self.reservation.as_deref().is_some_and(Reservation::has_started) {
            return VersionId::NULL;
        }
        let current = Head::of(found).unwrap_or_default().current_id().unwrap_or(VersionId::NULL);
        original.and_then(|original| original.id).map_or(current, |kept| kept.min(current))
    }

    /// Runs the `cleanup` of a failed write for at most [`CLEANUP_TIMEOUT`]. Object GC does the rest.
    pub(super) async fn clean_up(&self, cleanup: impl Future) {
        tokio::select! {
            biased;
            _ = cleanup => {}
            () = self.items.sleep(CLEANUP_TIMEOUT) => {}
        }
    }

    /// Describes the object that a put has stored. An earlier attempt of a copy may have read another source, so its
    /// manifest takes precedence for as long as it exists.
    async fn committed_info(
        &self,
        path: ObjectPath<'_>,
        manifest: Manifest,
        Committed { outcome, mut version, .. }: Committed,
    ) -> Result<ObjectInfo, StoreError<I>> {
        // Only this attempt knows its reserved ID, and the time of the version depends on its position.
        if let Some(id) = self.reservation.as_deref().and_then(Reservation::finish)
            && let Some(found) = self.read_version(path, Some(id)).await?
            && let Some(info) = ObjectInfo::of(path.name, found, true)
        {
            return Ok(info);
        }
        if let CommitOutcome::WrittenEarlier(revision) = outcome {
            if let Some(info) = self.find_committed(path, revision).await? {
                return Ok(info);
            }
            // The attempt that was applied may have reserved an ID.
            version = version.filter(|_| self.reservation.is_none());
        }
        Ok(ObjectInfo::new(path.name, version, manifest, outcome.modified(self.items.now())))
    }

    /// Sends the bytes of an object or uploaded part as consecutive chunks, renewing `lease` as needed. Returns their
    /// number, and the writes that are still in flight when the source has ended.
    pub(super) async fn write_extent<'a, S: ByteSource>(
        &'a self,
        first: Bytes,
        mut chunks: Chunker<S>,
        lease: &mut UploadLease,
        record: &(impl Fn(u32, u64) -> Bytes + Sync),
    ) -> Result<(u64, ChunkWrites<'a, StoreError<I>>), StoreError<I>> {
        let mut writes = ChunkWrites::<StoreError<I>>(FuturesUnordered::new());
        let mut next = Some(first).filter(|first| !first.is_empty());
        let mut number = 0;
        let mut size = 0_u64;
        while let Some(chunk) = next {
            size += chunk.len() as u64;
            if size > OBJECT_BYTES_MAX {
                return Err(ObjectError::TooLarge);
            }
            let is_exhausted = number == lease.reserved;
            if is_exhausted && lease.trailer.is_some() {
                let message = "the body is longer than its declared size";
                return Err(ObjectError::Source(io::Error::new(io::ErrorKind::InvalidData, message)));
            }
            if number == 1 && lease.trailer.is_some() {
                // Object GC finds the other chunks only through the trailer of the first.
                writes.finish().await?;
            }
            if is_exhausted {
                lease.reserved += lease.reserved.clamp(RESERVED_INITIAL, RESERVED_STEP_MAX);
            }
            if is_exhausted || self.items.now().as_millis().abs_diff(lease.touched) >= LEASE_RENEWAL_MS {
                writes.during(self.renew_lease(lease, record)).await??;
            }
            let window = self.items.session().chunk_windows.for_write(chunk.len());
            let permit = writes.during(window.acquire(&self.items, chunk.len())).await?;
            let reservation = self.items.try_reserve_write(chunk.len());
            let must_wait = reservation.is_none();
            let address = chunk_address(lease.extent, number);
            let chunk = match &lease.trailer {
                Some(encoded) if number == 0 => trailer::append(chunk, encoded),
                _ => chunk,
            };
            writes.0.push(Box::pin(async move {
                self.put_item(address, WriteMode::Put, chunk, Bytes::new()).await?;
                drop(reservation);
                permit.complete(self.items.instant());
                Ok(())
            }));
            if must_wait {
                writes.finish().await?;
            }
            number += 1;
            next = writes.during(chunks.next()).await?.map_err(ObjectError::Source)?;
        }
        Ok((size, writes))
    }

    /// Rewrites an upload's in-progress marker to show that the writer is active, or fails with `UploadAbandoned` if
    /// garbage collection has deleted the marker.
    async fn renew_lease(
        &self,
        lease: &mut UploadLease,
        record: &(impl Fn(u32, u64) -> Bytes + Sync),
    ) -> Result<(), StoreError<I>> {
        lease.touched = self.items.now().as_millis();
        let change = Change::put(record(lease.reserved, lease.touched));
        let renewed = self.write_if(lease.address.clone(), Condition::Present, change).await?;
        // A put under a shared upload writes a GC record instead. Until then, only its first chunk leads to the others.
        if renewed.is_err() && lease.trailer.is_none() {
            // Object GC may already have run, and would then never see the chunks that were written since.
            self.delete_extent(lease.extent, lease.reserved).await?;
        }
        renewed.map_err(|_| ObjectError::UploadAbandoned)
    }

    pub(super) async fn delete_extent(&self, extent: u128, chunks: u32) -> Result<u64, StoreError<I>> {
        let deleted = stream::iter(0..chunks).map(|number| self.remove(chunk_address(extent, number), Bytes::new()));
        deleted.buffer_unordered(DELETE_CONCURRENCY).try_fold(0, async |count, ()| Ok(count + 1)).await
    }
}
