//! Restoring objects from a backup.
//!
//! A restore is an ordinary single-part or multipart upload whose manifest keeps the original write time. It has new
//! upload and extent IDs, so no GC record of the original object applies to its chunks.
//!
//! A restore must not undo the deletes that clients make meanwhile, and recognizes them by the revision of the
//! tombstone. Object GC writes tombstones too, for example to fence the manifest of an abandoned upload. For each, it
//! stores a *GC tombstone record* with the previous revision, and the restore uses that revision instead.
//!
//! # Limitations
//!
//! A tombstone has no record if GC fails between its two writes. A restore that is running at that time leaves the
//! object out, and counts it as a concurrent change.

use std::io;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, stream};
use quorate_protocol::register::{Change, Condition, Revision};
use quorate_protocol::types::{Address, Hlc, OBJECT_GC_TABLE};
use quorate_protocol::wire::GetReply;
use xxhash_rust::xxh3::xxh3_128;

use super::chunking::ByteSource;
use super::commit::{Commit, ObjectCondition, Original};
use super::error::ObjectError;
use super::extent::Extent;
use super::manifest::{MANIFEST_BYTES_MAX, Manifest, ManifestContent, ObjectDigest, ObjectLabels, PARTS_MAX};
use super::multipart::{PART_BYTES_MIN, PartSelection};
use super::names::ObjectPath;
use super::store::{ObjectStore, StoreError, if_unchanged, write_error};
use super::tags::{TAG_BYTES_MAX, validate_tags};
use super::upload::{ListedPart, upload_address};
use super::versions::VersionId;
use crate::registers::{self, RecentDeletes, RegisterStore};

/// The ETag of the parts of a restore. No part that another client adds to the upload has this ETag.
const PART_ETAG: &str = "restore";
/// The number of parts whose records are written together, and which may be finishing at the same time.
const BATCH_PARTS_MAX: usize = 64;
/// The time that object GC gets to write the record of a tombstone. It takes one request.
const TOMBSTONE_RECORD_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of GC tombstone records that are read for one item. Each aborted upload adds two.
const TOMBSTONE_RECORDS_MAX: usize = 4096;

/// Returns the address of the record that object GC has if it wrote the tombstone of `item` with this revision.
fn tombstone_record_address(item: &Address, revision: Revision) -> Address {
    let name = [item.table().as_bytes().as_ref(), item.key().as_ref(), item.sort().as_ref()].join(&0);
    let key = [[1].as_slice(), &xxh3_128(&name).to_be_bytes()].concat();
    Address::new(OBJECT_GC_TABLE.into(), key.into(), revision.to_token()).expect("a 17-byte key is within the limit")
}

/// Everything that a reader can observe of an object, except for its name and its bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectSnapshot {
    /// The size of the object in bytes.
    pub size: u64,
    /// The entity tag.
    pub etag: String,
    /// The time at which the object was written.
    pub write_time: Hlc,
    /// The HTTP headers, including checksums, the user metadata and the tags.
    pub labels: ObjectLabels,
    /// The size of each part in bytes. Empty unless the object is from a multipart upload.
    pub part_sizes: Vec<u64>,
    /// The checksum of each part. Empty unless the object has a composite checksum.
    pub part_checksums: Vec<String>,
}

impl ObjectSnapshot {
    fn validate(&self) -> Result<(), &'static str> {
        if self.write_time == Hlc::ZERO {
            return Err("its write time is zero");
        }
        // `ObjectLabels::validate` is too strict here, because a put adds the checksums after that check.
        let content = ManifestContent::Multipart { upload: u128::MAX, list_hash: u128::MAX };
        let etag = self.etag.clone();
        let mut labels = self.labels.clone();
        validate_tags(&std::mem::take(&mut labels.tags)).map_err(|_| "its tags are invalid")?;
        let largest = Manifest { size: self.size, etag, labels, content, is_unconditional: true, generation: None };
        if largest.encode().len() + TAG_BYTES_MAX > MANIFEST_BYTES_MAX || !largest.is_valid() {
            return Err("its size, ETag or metadata exceeds the limit");
        }
        if ![0, self.part_sizes.len()].contains(&self.part_checksums.len()) {
            return Err("its part checksums do not match its parts");
        }
        let Some((last, others)) = self.part_sizes.split_last() else { return Ok(()) };
        if self.part_sizes.len() > usize::from(PARTS_MAX) || others.iter().any(|size| *size < PART_BYTES_MIN) {
            return Err("its parts are too many or too small");
        }
        if others.iter().try_fold(*last, |sum, size| sum.checked_add(*size)) != Some(self.size) {
            return Err("its parts do not add up to its size");
        }
        Ok(())
    }
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Stores an object as `snapshot` describes it, if `condition` holds.
    ///
    /// The source is read to its end first. If it fails or has the wrong length, the existing object is unchanged. The
    /// bytes are not compared with the ETag or the checksums.
    ///
    /// Without `id`, a versioned object gains a current version, which has the present time unless it is the first.
    /// With `id`, the object becomes versioned, and the version takes its place among the others, so versions can be
    /// restored in any order. An existing version with that ID is replaced if `condition` is `None`, and otherwise
    /// fails the condition. With `Present`, the version cannot become the current one. With `AbsentSince`, it can only
    /// if that condition holds for the object.
    pub async fn restore_object(
        &self,
        path: ObjectPath<'_>,
        id: Option<VersionId>,
        condition: &ObjectCondition,
        snapshot: &ObjectSnapshot,
        source: impl ByteSource,
    ) -> Result<(), StoreError<I>> {
        snapshot.validate().map_err(ObjectError::InvalidSnapshot)?;
        let mut source = SizedSource::new(source, snapshot.size);
        let original = Original { write_time: snapshot.write_time, id };
        if snapshot.part_sizes.is_empty() {
            return self.put_restored(path, condition, snapshot, source.take(snapshot.size), original).await;
        }
        let upload = self.start_upload(path, snapshot.labels.clone(), None, Some(original)).await?;
        let restored = self.restore_parts(path, upload, condition, snapshot, source, original).await;
        // An abort would fence the manifest while the cluster is failing, and might not get to record that tombstone.
        // If this fails too, object GC abandons the idle upload.
        if restored.is_err()
            && let Ok(record) = self.find_upload(path, upload).await
        {
            drop(self.abandon_if(path.bucket, &record, upload_address(path, upload), Condition::Present).await);
        }
        restored
    }

    /// Like [`Self::restore_object`] with an ID, for a delete marker.
    pub async fn restore_marker(
        &self,
        path: ObjectPath<'_>,
        id: VersionId,
        condition: &ObjectCondition,
        write_time: Hlc,
    ) -> Result<(), StoreError<I>> {
        if write_time == Hlc::ZERO {
            return Err(ObjectError::InvalidSnapshot("its write time is zero"));
        }
        let (record, _) = self.find_record(path.bucket).await?;
        let commit = Commit::new(path, condition, None, Some(Original { write_time, id: Some(id) }));
        let committed = self.commit(commit.with_record(record)).await?;
        self.keep_bucket(path, committed).await
    }

    /// Returns the revision of the delete if a manifest, a bucket record or a bucket configuration is absent, and has
    /// had one of `deletes` from a client.
    pub async fn recent_delete(
        &self,
        address: &Address,
        deletes: RecentDeletes,
    ) -> Result<Option<Revision>, StoreError<I>> {
        let found = self.read(address.clone()).await?;
        self.recent_delete_of(address, &found, deletes).await
    }

    /// Like [`Self::recent_delete`], for an item that was read as `found`.
    pub(super) async fn recent_delete_of(
        &self,
        address: &Address,
        found: &GetReply,
        deletes: RecentDeletes,
    ) -> Result<Option<Revision>, StoreError<I>> {
        let Some(mut revision) = found.revision() else { return Ok(None) };
        for _ in 0..TOMBSTONE_RECORDS_MAX {
            let now = self.items.now();
            if !found.versions.is_empty() || !deletes.contains(revision, now) {
                return Ok(None);
            }
            let age = Hlc::at(now).ahead_of(Hlc::from_bits(revision.as_u64()).wall_time());
            self.items.sleep(TOMBSTONE_RECORD_DELAY.saturating_sub(age)).await;
            let record = self.read(tombstone_record_address(address, revision)).await?;
            let Some(previous) = record.versions.first().and_then(|version| Revision::from_token(&version.value))
            else {
                break;
            };
            revision = previous;
        }
        Ok(Some(revision))
    }

    /// Writes a tombstone and its GC tombstone record, unless the item has changed since `found`. Returns the
    /// revision of the tombstone, or else the item's current state.
    pub(super) async fn delete_for_gc(
        &self,
        address: Address,
        found: &GetReply,
    ) -> Result<Result<Revision, GetReply>, StoreError<I>> {
        let write = registers::write(&self.items, address.clone(), if_unchanged(found)?, Change::Delete);
        let decision = write.await.map_err(write_error)?;
        if let Some(current) = decision.current {
            return Ok(Err(current));
        }
        // The record must last as long as a restore recognizes the tombstone, so it gets the longest grace period.
        let record = tombstone_record_address(&address, decision.revision);
        self.put_expiring(record, found.token.clone(), self.grace.idle_multipart_ms)
            .await
            .map(|()| Ok(decision.revision))
    }

    async fn restore_parts(
        &self,
        path: ObjectPath<'_>,
        upload: u128,
        condition: &ObjectCondition,
        snapshot: &ObjectSnapshot,
        mut source: SizedSource<impl ByteSource>,
        original: Original,
    ) -> Result<(), StoreError<I>> {
        let parts: Vec<(u16, u64)> = (1..).zip(snapshot.part_sizes.iter().copied()).collect();
        for batch in parts.chunks(BATCH_PARTS_MAX) {
            self.restore_batch(path, upload, batch, &mut source).await?;
        }
        let selected: Vec<_> =
            parts.iter().map(|&(number, _)| PartSelection { number, etag: Some(PART_ETAG.to_owned()) }).collect();
        let digest = ObjectDigest { part_checksums: snapshot.part_checksums.clone(), ..snapshot.etag.clone().into() };
        self.complete_as(path, upload, condition, &selected, |_| Ok(digest), Some(original)).await.map(drop)
    }

    /// Stores the next parts of `source`, given their numbers and sizes. Each finishes while the later ones are sent.
    async fn restore_batch(
        &self,
        path: ObjectPath<'_>,
        upload: u128,
        parts: &[(u16, u64)],
        source: &mut SizedSource<impl ByteSource>,
    ) -> Result<(), StoreError<I>> {
        self.find_upload(path, upload).await?;
        let mut starts = Vec::new();
        for &(number, size) in parts {
            starts.push(self.start_part(upload, number, Extent { id: 0, size }.chunks()));
        }
        let attempts = try_join_all(starts).await?;
        let mut finishing = FuturesUnordered::<BoxFuture<'_, Result<ListedPart, StoreError<I>>>>::new();
        let mut result = Ok(());
        for (mut attempt, &(_, size)) in attempts.into_iter().zip(parts) {
            let sent = {
                let mut sending = Box::pin(self.send_part_bytes(&mut attempt, source.take(size)));
                loop {
                    tokio::select! {
                        biased;
                        Some(finished) = finishing.next() => result = result.and(finished.map(drop)),
                        sent = &mut sending => break sent,
                    }
                }
            };
            let has_failed = sent.is_err() || result.is_err();
            finishing.push(Box::pin(self.finish_part(path, attempt, sent, || Ok(PART_ETAG.to_owned()))));
            if has_failed {
                break;
            }
        }
        // No attempt is dropped after a failure, because it may have to delete its own chunks.
        while let Some(finished) = finishing.next().await {
            result = result.and(finished.map(drop));
        }
        result
    }
}

/// A [`ByteSource`] that must have exactly `size` bytes, and is read in consecutive parts.
struct SizedSource<S> {
    source: stream::Fuse<S>,
    /// The bytes from `position` on that were already received.
    pending: Bytes,
    position: u64,
    size: u64,
}

impl<S: ByteSource> SizedSource<S> {
    fn new(source: S, size: u64) -> Self {
        Self { source: source.fuse(), pending: Bytes::new(), position: 0, size }
    }

    /// Streams the next `count` bytes. If they are the last, the stream ends only when the source has ended.
    fn take(&mut self, count: u64) -> impl ByteSource {
        let end = self.position + count;
        let size = self.size;
        let wrong_length = move |relation: &str| {
            let message = format!("the data is {relation} than the object's size of {size} bytes");
            Poll::Ready(Some(Err(io::Error::new(io::ErrorKind::InvalidData, message))))
        };
        stream::poll_fn(move |cx| {
            if self.position == end && end < size {
                return Poll::Ready(None);
            }
            while self.pending.is_empty() {
                match ready!(self.source.poll_next_unpin(cx)) {
                    Some(received) => self.pending = received?,
                    None if self.position == size => return Poll::Ready(None),
                    None => return wrong_length("shorter"),
                }
            }
            if self.position == size {
                return wrong_length("longer");
            }
            let length = usize::try_from(end - self.position).unwrap_or(usize::MAX).min(self.pending.len());
            self.position += length as u64;
            Poll::Ready(Some(Ok(self.pending.split_to(length))))
        })
    }
}
