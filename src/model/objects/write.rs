//! Writing objects.
//!
//! ```text
//!   small      read the manifest that is there -> note what it leaves -> put the new one in its place
//!   larger     a record of the upload -> chunks, four at a time -> the same -> the record is still there? it goes
//! ```
//!
//! A reader sees the old object or the new one: the manifest is one item, and no chunk is ever written over.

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

/// Chunks of one upload on their way at once: enough to keep all owners busy, and 8 MiB at most with their frames.
const WRITE_CONCURRENCY: usize = 4;
/// Chunks that a new record allows. Then as many again, ..
const RESERVED_INITIAL: u32 = 16;
/// .. up to so many at a time: 1 GiB.
const RESERVED_STEP_MAX: u32 = 1024;
/// A writer says that it is there at least this often, milliseconds: long before it is taken for one that is gone, and
/// before a request of it could have been forgotten on its way.
const LEASE_RENEWAL_MS: u64 = 600_000;

/// Times that a manifest is written at most when too many write its name at once. An item takes 64 versions, so as many
/// come through each time; a door has 1,024 connections.
const COMMIT_ATTEMPTS_MAX: usize = 16;

/// Chunks that are deleted at once.
const DELETE_CONCURRENCY: usize = 8;

/// The right to write chunks: a record that says how many there may be.
pub(super) struct UploadLease {
    pub(super) address: Address,
    pub(super) reserved: u32,
    pub(super) touched: u64,
}

impl<I: ItemStore> ObjectStore<I> {
    /// Stores an object, in the place of one that has the name. `digest` is asked once all bytes have come: it names
    /// them, or says that they are not what was announced; then nothing changes.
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

    /// Deletes an object. False when there was none.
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

    /// Writes a piece, chunk by chunk. Returns its size.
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
            // Those that are under way go on while the next one comes.
            next = loop {
                tokio::select! {
                    // In one order, so that the simulated world sees the same each time.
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

    /// Says that the writer is there, when that was long ago.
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

    /// Writes the claim's record anew, unless somebody has taken the writer for gone.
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

    /// Puts a manifest in the place of what has its name. Returns by which write, unless the same upload had been named
    /// before.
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
            match self.write(address.clone(), value.clone(), found.token).await {
                Err(ObjectError::Store(error)) if attempt < COMMIT_ATTEMPTS_MAX && I::is_too_many_siblings(&error) => {}
                written => return Ok(Some(written?.write_id).filter(|_| !was_committed)),
            }
        }
    }

    /// The manifest of an upload is written. Had its record gone before that, its chunks might go, too.
    pub(super) async fn finish_upload(&self, upload: Address) -> Result<(), StoreError<I>> {
        let found = self.read(upload.clone()).await?;
        if found.versions.is_empty() {
            return Err(ObjectError::UploadAbandoned);
        }
        // The object is there. A record that stays is looked at by the sweeper, which finds that, too.
        self.remove(upload, found.token).await.or(Ok(()))
    }

    /// Notes what is left of the objects that are about to be replaced.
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

    /// Notes that chunks may be garbage.
    pub(super) async fn schedule_gc(&self, bucket: &BucketName, gc_record: &GcRecord) -> Result<(), StoreError<I>> {
        let address = gc_record_address(bucket, gc_record.first_due(&self.grace), gc_record.upload);
        self.write(address, gc_record.encode(), Bytes::new()).await.map(drop)
    }
}
