//! Writing objects.
//!
//! 1. Write an upload record.
//! 2. Write the chunks, four at a time.
//! 3. Read the current manifest and write a GC record for its chunks.
//! 4. Replace the manifest.
//! 5. Check that the upload record still exists, and delete it.
//!
//! A small object is stored inline and needs only steps 3 and 4.
//!
//! A reader sees either the old or the new object, because the manifest is a single item and chunks are never
//! overwritten.

use std::io;

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_protocol::types::{Address, WriteId};
use quorate_protocol::wire::GetReply;

use super::chunking::{ByteSource, Chunker};
use super::error::ObjectError;
use super::extent::{CHUNK_BYTES, Extent, OBJECT_BYTES_MAX, chunk_address};
use super::gc_record::{GcCause, GcRecord, gc_record_address};
use super::manifest::{DIGEST_BYTES_MAX, MANIFEST_BYTES_MAX, Manifest, ManifestContent, ObjectDigest, ObjectLabels};
use super::names::{BucketName, ObjectName};
use super::read::{ObjectInfo, manifest_address, references_upload};
use super::store::{ObjectStore, StoreError};
use super::upload::{Upload, upload_address};
use crate::item_store::ItemStore;

/// The number of concurrent chunk writes per upload. It keeps all owners busy and uses at most 8 MiB, including frames.
const WRITE_CONCURRENCY: usize = 4;
/// The initial upper bound on the chunk count of an object upload. The bound is stored before the chunks, so that
/// garbage collection can find them. It doubles whenever the upload reaches it.
const RESERVED_INITIAL: u32 = 16;
/// The largest single increase of the stored upper bound on an object upload's chunk count (1 GiB of data).
const RESERVED_STEP_MAX: u32 = 1024;
/// The interval in milliseconds at which an object upload records that it is still active. It is well below the garbage
/// collector's grace periods for idle writers and for requests in flight.
const LEASE_RENEWAL_MS: u64 = 600_000;

/// The maximum number of attempts to write an object's metadata when concurrent writers keep hitting the sibling limit.
/// An item holds 64 siblings, so 64 writers succeed per attempt. Sixteen attempts are thus enough for all 1,024
/// connections of an HTTP listener.
const COMMIT_ATTEMPTS_MAX: usize = 16;

/// The number of chunks that are deleted concurrently.
const DELETE_CONCURRENCY: usize = 8;

/// A renewable lease that lets an object upload store up to `reserved` chunks without being collected as abandoned. It
/// is persisted in the item that tracks the upload or part.
pub(super) struct UploadLease {
    pub(super) address: Address,
    pub(super) reserved: u32,
    pub(super) touched: u64,
}

impl<I: ItemStore> ObjectStore<I> {
    /// Stores an object, replacing any object with the same name.
    ///
    /// `digest` is called after all bytes have been read. It returns the ETag and checksums, or an error if the data
    /// does not match what the sender declared, in which case the existing object is unchanged.
    pub async fn put<S: Into<ObjectDigest>>(
        &self,
        (bucket, name): (&BucketName, &ObjectName),
        mut labels: ObjectLabels,
        source: impl ByteSource,
        digest: impl FnOnce() -> io::Result<S> + Send,
    ) -> Result<ObjectInfo, StoreError<I>> {
        labels.validate()?;
        self.find_bucket(bucket).await?;
        let mut chunks = Chunker::new(source);
        let first = chunks.next().await.map_err(ObjectError::Source)?.unwrap_or_default();
        if first.len() < MANIFEST_BYTES_MAX {
            let (size, content) = (first.len() as u64, ManifestContent::Inline(first.to_vec()));
            let manifest = Manifest { size, etag: String::new(), labels: labels.clone(), content };
            if manifest.encode().len() + DIGEST_BYTES_MAX <= MANIFEST_BYTES_MAX {
                let ObjectDigest { etag, headers } = digest().map_err(ObjectError::Source)?.into();
                labels.headers.extend(headers);
                let manifest = Manifest { etag, labels, ..manifest };
                self.commit_manifest(bucket, name, &manifest).await?;
                return Ok(ObjectInfo::new(name, manifest, self.items.now()));
            }
        }
        let (id, now) = (self.items.random_id(), self.items.now().as_millis());
        let reserved = if first.len() < CHUNK_BYTES { 1 } else { RESERVED_INITIAL };
        let upload = Upload {
            name: name.to_string(),
            id,
            created: now,
            touched: now,
            reserved,
            multipart: None,
            resume_key: String::new(),
        };
        let address = upload_address(bucket, name, id);
        self.write(address.clone(), upload.encode(), Bytes::new()).await?;
        let mut lease = UploadLease { address, reserved, touched: now };
        let record = |reserved, touched| Upload { touched, reserved, ..upload.clone() }.encode();
        let size = self.write_extent(id, first, chunks, &mut lease, &record).await?;
        let ObjectDigest { etag, headers } = digest().map_err(ObjectError::Source)?.into();
        labels.headers.extend(headers);
        self.renew_lease_if_due(&mut lease, &record).await?;
        let manifest = Manifest { size, etag, labels, content: ManifestContent::Extent(id) };
        self.commit_manifest(bucket, name, &manifest).await?;
        self.finish_upload(lease.address).await?;
        Ok(ObjectInfo::new(name, manifest, self.items.now()))
    }

    /// Deletes an object. Returns `false` if it did not exist.
    pub async fn delete(&self, bucket: &BucketName, name: &ObjectName) -> Result<bool, StoreError<I>> {
        let address = manifest_address(bucket, name);
        let found = self.read(address.clone()).await?;
        if found.versions.is_empty() {
            self.find_bucket(bucket).await?;
            return Ok(false);
        }
        self.schedule_replaced_gc(bucket, name, &found, None).await?;
        self.remove(address, found.token).await?;
        Ok(true)
    }

    /// Stores the bytes of an object or uploaded part as consecutive chunks, renewing `lease` as needed. Returns the
    /// number of bytes written.
    pub(super) async fn write_extent<S: ByteSource>(
        &self,
        extent: u128,
        first: Bytes,
        mut chunks: Chunker<S>,
        lease: &mut UploadLease,
        record: &(impl Fn(u32, u64) -> Bytes + Sync),
    ) -> Result<u64, StoreError<I>> {
        let mut in_flight = FuturesUnordered::new();
        let (mut next, mut number, mut size) = (Some(first).filter(|first| !first.is_empty()), 0, 0_u64);
        while let Some(chunk) = next {
            size += chunk.len() as u64;
            if size > OBJECT_BYTES_MAX {
                return Err(ObjectError::TooLarge);
            }
            if number == lease.reserved {
                lease.reserved += lease.reserved.clamp(RESERVED_INITIAL, RESERVED_STEP_MAX);
                self.renew_lease(lease, record).await?;
            }
            self.renew_lease_if_due(lease, record).await?;
            while in_flight.len() >= WRITE_CONCURRENCY {
                in_flight.next().await.transpose()?;
            }
            in_flight.push(self.write(chunk_address(extent, number), chunk, Bytes::new()));
            number += 1;
            // Keep polling the writes in flight while waiting for the next chunk.
            next = loop {
                tokio::select! {
                    // A fixed polling order keeps the simulator deterministic.
                    biased;
                    Some(written) = in_flight.next() => drop(written?),
                    chunk = chunks.next() => break chunk.map_err(ObjectError::Source)?,
                }
            };
        }
        while let Some(written) = in_flight.next().await {
            written?;
        }
        Ok(size)
    }

    /// Records that an object upload is still active, unless that was done within the last `LEASE_RENEWAL_MS`.
    pub(super) async fn renew_lease_if_due(
        &self,
        lease: &mut UploadLease,
        record: &(impl Fn(u32, u64) -> Bytes + Sync),
    ) -> Result<(), StoreError<I>> {
        match self.items.now().as_millis().abs_diff(lease.touched) {
            0..LEASE_RENEWAL_MS => Ok(()),
            _ => self.renew_lease(lease, record).await,
        }
    }

    /// Rewrites an upload's in-progress marker to show that the writer is active, or fails with `UploadAbandoned` if
    /// garbage collection has deleted the marker.
    async fn renew_lease(
        &self,
        lease: &mut UploadLease,
        record: &(impl Fn(u32, u64) -> Bytes + Sync),
    ) -> Result<(), StoreError<I>> {
        let found = self.read(lease.address.clone()).await?;
        if found.versions.is_empty() {
            return Err(ObjectError::UploadAbandoned);
        }
        lease.touched = self.items.now().as_millis();
        self.write(lease.address.clone(), record(lease.reserved, lease.touched), found.token).await.map(drop)
    }

    /// Makes an uploaded object visible by writing its manifest, which replaces the object's current versions. Returns
    /// the ID of that write, or `None` if a manifest for the same upload already existed.
    pub(super) async fn commit_manifest(
        &self,
        bucket: &BucketName,
        name: &ObjectName,
        manifest: &Manifest,
    ) -> Result<Option<WriteId>, StoreError<I>> {
        let (address, value) = (manifest_address(bucket, name), manifest.encode());
        let mut attempt = 0;
        loop {
            attempt += 1;
            let found = self.read(address.clone()).await?;
            self.schedule_replaced_gc(bucket, name, &found, manifest.upload()).await?;
            let was_committed =
                manifest.upload().map_or(Ok(false), |upload| references_upload(&found.versions, upload))?;
            // If this request stalled, another one may have completed the upload, and its chunks may be gone by now.
            if let ManifestContent::Multipart { upload, .. } = manifest.content
                && self.read(upload_address(bucket, name, upload)).await?.versions.is_empty()
            {
                return Err(ObjectError::NoSuchUpload);
            }
            match self.write(address.clone(), value.clone(), found.token).await {
                Err(ObjectError::Store(error)) if attempt < COMMIT_ATTEMPTS_MAX && I::is_too_many_siblings(&error) => {}
                written => return Ok(Some(written?.write_id).filter(|_| !was_committed)),
            }
        }
    }

    /// Deletes an upload's in-progress marker after the object has been made visible. Fails with `UploadAbandoned` if
    /// the marker is already missing, because garbage collection might then delete the chunks.
    pub(super) async fn finish_upload(&self, upload: Address) -> Result<(), StoreError<I>> {
        let found = self.read(upload.clone()).await?;
        if found.versions.is_empty() {
            return Err(ObjectError::UploadAbandoned);
        }
        // The object is stored, so ignore a failure. Object GC removes a leftover record and keeps the chunks.
        self.remove(upload, found.token).await.or(Ok(()))
    }

    /// Schedules garbage collection for the chunks of the object versions in `found`, which are about to be replaced or
    /// deleted.
    async fn schedule_replaced_gc(
        &self,
        bucket: &BucketName,
        name: &ObjectName,
        found: &GetReply,
        replaced_by: Option<u128>,
    ) -> Result<(), StoreError<I>> {
        for version in &found.versions {
            let manifest = Manifest::decode(&version.value)?;
            let Some(upload) = manifest.upload().filter(|upload| Some(*upload) != replaced_by) else { continue };
            let multipart = matches!(manifest.content, ManifestContent::Multipart { .. });
            let chunks = if multipart { 0 } else { Extent { id: upload, size: manifest.size }.chunks() };
            let created = self.items.now().as_millis();
            let cause = GcCause::Replaced;
            self.schedule_gc(bucket, &GcRecord { name: name.to_string(), upload, cause, chunks, multipart, created })
                .await?;
        }
        Ok(())
    }

    pub(super) async fn delete_extent(&self, extent: u128, chunks: u32) -> Result<u64, StoreError<I>> {
        let deleted = stream::iter(0..chunks).map(|number| self.remove(chunk_address(extent, number), Bytes::new()));
        deleted.buffer_unordered(DELETE_CONCURRENCY).try_fold(0, async |count, ()| Ok(count + 1)).await
    }

    /// Adds an object upload to the stored garbage collection queue, under the time at which it should first be
    /// checked.
    pub(super) async fn schedule_gc(&self, bucket: &BucketName, gc_record: &GcRecord) -> Result<(), StoreError<I>> {
        let address = gc_record_address(bucket, gc_record.first_due(&self.grace), gc_record.upload);
        self.write(address, gc_record.encode(), Bytes::new()).await.map(drop)
    }
}
