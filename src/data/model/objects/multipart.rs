//! Multipart uploads, whose parts are sent in any order and then combined atomically.
//!
//! Each attempt to upload a part has its own chunks, so concurrent attempts cannot mix. Completion writes a part list,
//! and then the manifest that references it. At most one completion of an upload ever writes a manifest.
//!
//! Every completion ends its upload with a GC record, for which object GC deletes the chunks of the attempts that the
//! committed list omits. An attempt that is still receiving bytes by then deletes its own chunks when it ends.
//!
//! # Limitations
//!
//! If such a late attempt outlasts object GC's check and its writer is then killed, the chunks that it has written
//! since that check stay as long as the object.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use futures_util::future::{OptionFuture, join, join3};
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::Address;
use quorate_protocol::wire::{GetReply, RANGE_ITEMS_MAX, RangeRequest};
use xxhash_rust::xxh3::xxh3_128;

use super::chunking::{ByteSource, Chunker};
use super::commit::{Commit, Committed, ObjectCondition, Original};
use super::error::ObjectError;
use super::extent::{Extent, OBJECT_BYTES_MAX};
use super::gc_record::VersionSearch;
use super::manifest::{Manifest, ManifestContent, ObjectDigest, ObjectLabels, PARTS_MAX, PartList};
use super::names::{BucketName, ObjectPath};
use super::read::{ObjectInfo, manifest_address};
use super::record::FormatError;
use super::store::{ObjectStore, StoreError, if_unchanged, with_sort_key};
use super::upload::{
    ChecksumMode, FIRST_NAME, FIRST_PART, ListedPart, PartRecord, Upload, UploadedPart, first_manifest_address,
    parse_part_key, part_address, part_list_address, parts_table_address, upload_address,
};
use super::versions::VersionId;
use super::versions::head::Head;
use super::write::{ChunkWrites, UploadLease};
use crate::registers::RegisterStore;

/// The minimum size in bytes of every part except the last, as in Amazon S3.
pub const PART_BYTES_MIN: u64 = 5 << 20;
/// The initial upper bound on the chunk count of one part of a multipart upload. The bound is stored before the chunks,
/// so that garbage collection can find them. Most parts are 5 to 64 MiB.
const PART_RESERVED_CHUNKS: u32 = 64;
/// Limits how often a multipart upload's last-activity time is rewritten. The minimum interval is the upload's idle
/// timeout divided by this number: ten minutes by default.
const REFRESH_DIVISOR: u64 = 1000;

/// A part to include when completing a multipart upload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartSelection {
    /// The number of the part in its upload.
    pub number: u16,
    /// The ETag returned when the part was uploaded, or `None` to select the most recently uploaded part with this
    /// number.
    pub etag: Option<String>,
}

/// One page of the parts of a multipart upload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartListing {
    /// The parts, by number.
    pub parts: Vec<ListedPart>,
    /// Whether more parts follow.
    pub is_truncated: bool,
}

/// An attempt to upload a part, whose record is stored.
pub(super) struct PartAttempt {
    upload: u128,
    number: u16,
    lease: UploadLease,
}

/// The size of a part whose source has ended, and the writes of its chunks that are still in flight.
type SentPart<'a, I> = (u64, ChunkWrites<'a, StoreError<I>>);

impl<I: RegisterStore> ObjectStore<I> {
    /// Starts a multipart upload with the given [`Upload::checksum`], and returns its ID.
    pub async fn create_upload(
        &self,
        path: ObjectPath<'_>,
        labels: ObjectLabels,
        checksum: Option<ChecksumMode>,
    ) -> Result<u128, StoreError<I>> {
        labels.validate()?;
        self.start_upload(path, labels, checksum, None).await
    }

    /// Starts a multipart upload whose labels are already validated.
    pub(super) async fn start_upload(
        &self,
        path: ObjectPath<'_>,
        labels: ObjectLabels,
        checksum: Option<ChecksumMode>,
        original: Option<Original>,
    ) -> Result<u128, StoreError<I>> {
        let (bucket_record, _) = self.find_record(path.bucket).await?;
        let id = self.items.random_id();
        let now = self.items.now().as_millis();
        let upload = Upload {
            name: path.name.to_string(),
            id,
            created: now,
            touched: now,
            reserved: 0,
            multipart: Some(labels),
            checksum,
            version_floor: self.read_version_floor(path, bucket_record, original).await?,
        };
        self.create_register(upload_address(path, id), upload.encode()).await?;
        Ok(id)
    }

    /// Returns a multipart upload that is in progress, or fails with [`ObjectError::NoSuchUpload`].
    pub async fn find_upload(&self, path: ObjectPath<'_>, id: u128) -> Result<Upload, StoreError<I>> {
        let found = self.read(upload_address(path, id)).await?;
        Upload::of(&found)?.filter(|upload| upload.is_multipart_of(path)).ok_or(ObjectError::NoSuchUpload)
    }

    /// Stores one part of a multipart upload. `etag` is called after all bytes have been read, like `digest` in
    /// [`put`](ObjectStore::put).
    pub async fn put_part<S: Into<ObjectDigest>>(
        &self,
        path: ObjectPath<'_>,
        upload: u128,
        number: u16,
        source: impl ByteSource,
        etag: impl FnOnce() -> io::Result<S> + Send,
    ) -> Result<ListedPart, StoreError<I>> {
        let upload = self.find_upload(path, upload).await?;
        self.add_part(path, &upload, number, source, etag).await
    }

    /// Like [`Self::put_part`], for an upload that [`Self::find_upload`] has just returned.
    pub async fn add_part<S: Into<ObjectDigest>>(
        &self,
        path: ObjectPath<'_>,
        upload: &Upload,
        number: u16,
        source: impl ByteSource,
        etag: impl FnOnce() -> io::Result<S> + Send,
    ) -> Result<ListedPart, StoreError<I>> {
        if !(1..=PARTS_MAX).contains(&number) {
            return Err(ObjectError::InvalidPartOrder);
        }
        let mut chunks = Chunker::new(source);
        let first = chunks.next().await.map_err(ObjectError::Source)?.unwrap_or_default();
        let mut attempt = self.start_part(upload.id, number, PART_RESERVED_CHUNKS).await?;
        let sent = Box::pin(self.write_extent(first, chunks, &mut attempt.lease, &unfinished_part)).await;
        self.finish_part(path, attempt, sent, etag).await
    }

    /// Stores the record of a new attempt, with room for `reserved` chunks.
    pub(super) async fn start_part(
        &self,
        upload: u128,
        number: u16,
        reserved: u32,
    ) -> Result<PartAttempt, StoreError<I>> {
        let extent = self.items.random_id();
        let touched = self.items.now().as_millis();
        let address = part_address(upload, number, extent);
        self.create_register(address.clone(), unfinished_part(reserved, touched)).await?;
        Ok(PartAttempt { upload, number, lease: UploadLease { address, extent, reserved, touched, trailer: None } })
    }

    /// Sends the bytes of an attempt that was started before any of them were read.
    pub(super) async fn send_part_bytes(
        &self,
        attempt: &mut PartAttempt,
        source: impl ByteSource,
    ) -> Result<SentPart<'_, I>, StoreError<I>> {
        let mut chunks = Chunker::new(source);
        let first = chunks.next().await.map_err(ObjectError::Source)?.unwrap_or_default();
        self.write_extent(first, chunks, &mut attempt.lease, &unfinished_part).await
    }

    /// Completes an attempt once its chunks are stored, or else deletes them. `sent` is the result of sending them.
    pub(super) async fn finish_part<S: Into<ObjectDigest>>(
        &self,
        path: ObjectPath<'_>,
        attempt: PartAttempt,
        sent: Result<SentPart<'_, I>, StoreError<I>>,
        etag: impl FnOnce() -> io::Result<S> + Send,
    ) -> Result<ListedPart, StoreError<I>> {
        let PartAttempt { upload, number, lease } = attempt;
        let extent = lease.extent;
        let upload_record = upload_address(path, upload);
        let stored = async {
            let (size, mut writes) = sent?;
            // If the upload still exists now, the GC record that ends it finds this attempt with all of its chunks.
            let (written, refreshed, previous) =
                join3(writes.finish(), self.refresh(&upload_record), self.last_modified(upload, number)).await;
            written.and(refreshed)?;
            Ok((size, previous?, etag().map_err(ObjectError::Source)?.into()))
        };
        let (size, previous, ObjectDigest { etag, headers: checksums, .. }) = match Box::pin(stored).await {
            Ok(stored) => stored,
            // Object GC may never visit this upload again. No completion can have selected an unfinished attempt.
            Err(ObjectError::NoSuchUpload) => {
                self.delete_extent(extent, lease.reserved).await?;
                self.delete_register(lease.address).await?;
                return Err(ObjectError::NoSuchUpload);
            }
            // Nothing can complete this attempt. Its record stays, so that object GC finds the chunks that remain.
            Err(error) => {
                self.clean_up(self.delete_extent(extent, lease.reserved)).await;
                return Err(error);
            }
        };
        // The newest attempt is the one with the latest time, even if this node's clock is slow.
        let modified = self.items.now().as_millis().max(previous.saturating_add(1));
        let listed = ListedPart { number, extent: Extent { id: extent, size }, etag, modified, checksums };
        let reserved = listed.extent.chunks();
        let completed = Some(UploadedPart { size, etag: listed.etag.clone() });
        let part = PartRecord { reserved, touched: modified, completed, checksums: listed.checksums.clone() };
        if self.write_if(lease.address, Condition::Present, Change::put(part.encode())).await?.is_err() {
            // Object GC has collected this attempt, except for the chunks that were written since.
            self.delete_extent(extent, reserved).await?;
            return Err(ObjectError::NoSuchUpload);
        }
        Ok(listed)
    }

    /// Returns the latest [`ListedPart::modified`] of the completed attempts of one part, or zero.
    async fn last_modified(&self, upload: u128, number: u16) -> Result<u64, StoreError<I>> {
        let until = part_address(upload, number + 1, 0).sort().clone();
        let attempts =
            self.attempts_in(RangeRequest { until, ..RangeRequest::from(part_address(upload, number, 0)) }).await?;
        Ok(attempts.into_iter().filter_map(completed_part).map(|part| part.modified).max().unwrap_or(0))
    }

    /// Lists up to `limit` completed parts whose numbers exceed `after`, of an upload that [`Self::find_upload`] has
    /// just returned. If a part was uploaded several times, only the newest copy is listed.
    pub async fn list_parts(&self, upload: &Upload, after: u16, limit: usize) -> Result<PartListing, StoreError<I>> {
        let first = part_address(upload.id, after.saturating_add(1), 0);
        let mut next = Some(first.sort().clone());
        let mut newest = BTreeMap::new();
        // Repeated and unfinished attempts take up rows, so every further read asks for more.
        let mut spare_rows = 1;
        // The part behind the page shows that all attempts of the earlier ones have been read.
        while let Some(from) = next.filter(|_| newest.len() <= limit) {
            let wanted = u16::try_from(limit - newest.len()).unwrap_or(u16::MAX);
            let rows = wanted.saturating_add(spare_rows).min(RANGE_ITEMS_MAX);
            spare_rows = spare_rows.saturating_mul(4);
            let range = RangeRequest { limit: rows, ..RangeRequest::from(with_sort_key(&first, from)?) };
            let (items, rest) = self.read_page(range).await?;
            next = rest;
            for (sort, found) in items {
                let attempt = self.decode_attempt(&with_sort_key(&first, sort)?, &found);
                let Some(part) = attempt.and_then(completed_part) else { continue };
                let other = newest.get(&part.number).map(|other: &ListedPart| (other.modified, other.extent.id));
                if other.is_none_or(|other| other < (part.modified, part.extent.id)) {
                    newest.insert(part.number, part);
                }
            }
        }
        Ok(PartListing { is_truncated: newest.len() > limit, parts: newest.into_values().take(limit).collect() })
    }

    /// Completes a multipart upload by creating the object from the `selected` parts, if `condition` holds.
    ///
    /// `digest` computes the object's ETag and checksums from those parts, or rejects them. The call can be retried
    /// safely if its outcome is unknown. If the condition fails, the upload stays in progress.
    pub async fn complete<S: Into<ObjectDigest>>(
        &self,
        path: ObjectPath<'_>,
        upload: u128,
        condition: &ObjectCondition,
        selected: &[PartSelection],
        digest: impl FnOnce(&[ListedPart]) -> io::Result<S> + Send,
    ) -> Result<ObjectInfo, StoreError<I>> {
        self.complete_as(path, upload, condition, selected, digest, None).await
    }

    /// Completes a multipart upload. A restore passes the `original`.
    pub(super) async fn complete_as<S: Into<ObjectDigest>>(
        &self,
        path: ObjectPath<'_>,
        upload: u128,
        condition: &ObjectCondition,
        selected: &[PartSelection],
        digest: impl FnOnce(&[ListedPart]) -> io::Result<S> + Send,
        original: Option<Original>,
    ) -> Result<ObjectInfo, StoreError<I>> {
        let record = match self.find_upload(path, upload).await {
            Err(ObjectError::NoSuchUpload) => {
                // Parts are stored under the upload ID alone. Without this check, the errors below would reveal the
                // size and checksums of an upload to another bucket.
                self.find_completed(path, upload, None).await?;
                None
            }
            found => Some(found?),
        };
        let attempts: Vec<ListedPart> =
            self.part_attempts(upload).await?.into_iter().filter_map(completed_part).collect();
        let parts = select_parts(&attempts, selected)
            .map_err(|error| if record.is_some() { error } else { ObjectError::NoSuchUpload })?;
        let extents: Vec<Extent> = parts.iter().map(|part| part.extent).collect();
        let size: u64 = extents.iter().map(|extent| extent.size).sum();
        if size > OBJECT_BYTES_MAX {
            return Err(ObjectError::TooLarge);
        }
        let ObjectDigest { etag, headers, part_checksums } = digest(&parts).map_err(ObjectError::Source)?.into();
        let listed = PartList { extents, checksums: part_checksums }.encode();
        let list_hash = xxh3_128(&listed);
        let content = ManifestContent::Multipart { upload, list_hash };
        let Some(record) = record else { return self.find_completed(path, upload, Some(&etag)).await };
        let list = self.create_register(part_list_address(upload, list_hash), listed);
        let mut labels = record.multipart.clone().unwrap_or_default();
        labels.headers.extend(headers);
        let is_unconditional = *condition == ObjectCondition::None;
        let manifest = Manifest { size, etag, labels, content, is_unconditional, generation: None };
        let commit = Commit::new(path, condition, Some(&manifest), original);
        let result = self.commit_after(list, None, commit).await;
        let keep = result.as_ref().ok().map(|committed| self.keep_bucket(path, *committed));
        let info = match result {
            Ok(Committed { outcome, version, .. }) => {
                ObjectInfo::new(path.name, version, manifest, outcome.modified(self.items.now()))
            }
            Err(ObjectError::NoSuchUpload) => self.find_completed(path, upload, Some(&manifest.etag)).await?,
            Err(error) => return Err(error),
        };
        // Even if `attempts` are all selected, another may have begun since they were listed. The object is stored, so
        // ignore a failure: object GC abandons a leftover upload record in the same way.
        let abandon = self.abandon_if(path.bucket, &record, upload_address(path, upload), Condition::Present);
        let (_, kept) = join(abandon, OptionFuture::from(keep)).await;
        kept.transpose().map(|_| info)
    }

    /// Returns the object if this upload was already completed, and has `etag` if one is given.
    async fn find_completed(
        &self,
        path: ObjectPath<'_>,
        upload: u128,
        etag: Option<&str>,
    ) -> Result<ObjectInfo, StoreError<I>> {
        let head = Head::of(&self.read(manifest_address(path)).await?)?;
        let is_versioned = head.is_versioned;
        let in_head = head.versions().find(|version| version.references(upload)).cloned();
        let version = match in_head {
            // An upload without a part list was never completed, so an invented ID causes no search of the rows.
            None if is_versioned && !self.part_lists(upload).await?.is_empty() => {
                self.find_reference(path, head, upload, VersionSearch::Since(VersionId::NULL)).await?
            }
            version => version,
        };
        let info = version.and_then(|version| ObjectInfo::of(path.name, version, is_versioned));
        info.filter(|info| etag.is_none_or(|etag| info.etag == etag)).ok_or(ObjectError::NoSuchUpload)
    }

    /// Aborts a multipart upload. Fails with `NoSuchUpload` if a concurrent completion came first.
    pub async fn abort(&self, path: ObjectPath<'_>, upload: u128) -> Result<(), StoreError<I>> {
        let address = upload_address(path, upload);
        let found = self.read(address.clone()).await?;
        let upload = Upload::of(&found)?.filter(|upload| upload.is_multipart_of(path));
        let upload = upload.ok_or(ObjectError::NoSuchUpload)?;
        self.abandon(path.bucket, &upload, address, &found).await?;
        // The upload is aborted even if the fence fails. Object GC repeats it.
        match self.fence_manifest(path, upload.id, VersionSearch::Since(upload.version_floor)).await {
            Ok(Some(_)) => Err(ObjectError::NoSuchUpload),
            Ok(None) | Err(_) => Ok(()),
        }
    }

    /// Schedules an upload's chunks for garbage collection, then deletes its record, which was read as `found`. If the
    /// delete does not apply, object GC abandons the upload again.
    pub(super) async fn abandon(
        &self,
        bucket: &BucketName,
        upload: &Upload,
        address: Address,
        found: &GetReply,
    ) -> Result<(), StoreError<I>> {
        // A single-part upload may have reserved more chunks in the meantime, which the GC record would miss.
        let condition = if upload.multipart.is_some() { Condition::Present } else { if_unchanged(found)? };
        self.abandon_if(bucket, upload, address, condition).await
    }

    /// Schedules an upload's chunks for garbage collection, then deletes its record if `condition` holds.
    pub(super) async fn abandon_if(
        &self,
        bucket: &BucketName,
        upload: &Upload,
        address: Address,
        condition: Condition,
    ) -> Result<(), StoreError<I>> {
        self.schedule_abandoned(bucket, upload).await?;
        self.write_if(address, condition, Change::Delete).await.map(drop)
    }

    /// Deletes the record of a multipart upload that has become a version, if its completion has left one.
    pub(super) async fn end_upload(&self, path: ObjectPath<'_>, upload: u128) -> Result<(), StoreError<I>> {
        let address = upload_address(path, upload);
        match Upload::of(&self.read(address.clone()).await?) {
            Ok(None) => Ok(()),
            Ok(Some(upload)) => self.abandon_if(path.bucket, &upload, address, Condition::Present).await,
            Err(_) => self.delete_register(address).await,
        }
    }

    /// Lists the multipart uploads in progress in a bucket, ordered by object name.
    pub async fn uploads(&self, bucket: &BucketName) -> Result<Vec<Upload>, StoreError<I>> {
        self.find_bucket(bucket).await?;
        let all = self.all_uploads(bucket).await?;
        let all = all.iter().filter_map(|(address, found)| self.skip_undecodable(address, Upload::of(found))?);
        Ok(all.filter(|upload| upload.multipart.is_some()).collect())
    }

    /// Updates a multipart upload's stored last-activity time, so that it is not collected as abandoned. Skips the
    /// write if that time is recent, because many parts can finish concurrently. Fails with `NoSuchUpload` if the
    /// upload has ended.
    async fn refresh(&self, address: &Address) -> Result<(), StoreError<I>> {
        let found = self.read(address.clone()).await?;
        let upload = Upload::of(&found)?.ok_or(ObjectError::NoSuchUpload)?;
        let touched = self.items.now().as_millis();
        if touched.abs_diff(upload.touched) < self.grace.idle_multipart_ms / REFRESH_DIVISOR {
            return Ok(());
        }
        let change = Change::put(Upload { touched, ..upload }.encode());
        self.write_if(address.clone(), Condition::Present, change).await?.map_err(|_| ObjectError::NoSuchUpload)
    }

    /// Reads the record of every upload in progress in a bucket.
    pub(super) async fn all_uploads(&self, bucket: &BucketName) -> Result<Vec<(Address, GetReply)>, StoreError<I>> {
        self.read_all(upload_range(bucket)?).await
    }

    /// Lists the stored metadata of all parts of a multipart upload, with one entry for each attempt to send a part.
    /// Each entry is keyed by the part number and the ID under which that attempt stores its chunks.
    pub(super) async fn part_attempts(&self, upload: u128) -> Result<Vec<((u16, u128), PartRecord)>, StoreError<I>> {
        self.attempts_in(RangeRequest::from(parts_table_address(upload, FIRST_PART.into()))).await
    }

    async fn attempts_in(&self, range: RangeRequest) -> Result<Vec<((u16, u128), PartRecord)>, StoreError<I>> {
        let items = self.read_all(range).await?;
        Ok(items.iter().filter_map(|(address, found)| self.decode_attempt(address, found)).collect())
    }

    /// Decodes the record of an attempt, or reports it if that fails.
    fn decode_attempt(&self, address: &Address, found: &GetReply) -> Option<((u16, u128), PartRecord)> {
        let version = found.versions.first()?;
        let key = parse_part_key(address.sort()).ok_or(FormatError::Malformed { what: PART_RECORD });
        self.skip_undecodable(address, key.and_then(|key| Ok((key, PartRecord::decode(&version.value)?))))
    }
}

/// Returns the range of the upload records of a bucket.
pub(super) fn upload_range(bucket: &BucketName) -> Result<RangeRequest, FormatError> {
    let first = with_sort_key(&first_manifest_address(bucket), Bytes::new())?;
    Ok(RangeRequest { until: FIRST_NAME.into(), ..RangeRequest::from(first) })
}

/// Encodes the record of an attempt that is still receiving bytes.
fn unfinished_part(reserved: u32, touched: u64) -> Bytes {
    PartRecord { reserved, touched, completed: None, checksums: BTreeMap::new() }.encode()
}

fn completed_part(((number, extent), part): ((u16, u128), PartRecord)) -> Option<ListedPart> {
    let UploadedPart { size, etag } = part.completed?;
    Some(ListedPart {
        number,
        extent: Extent { id: extent, size },
        etag,
        modified: part.touched,
        checksums: part.checksums,
    })
}

/// Finds the stored data of each part that was selected to complete a multipart upload, and validates the order and
/// sizes of the parts. `attempts` must be sorted by number.
fn select_parts<E: std::error::Error + 'static>(
    attempts: &[ListedPart],
    selected: &[PartSelection],
) -> Result<Vec<ListedPart>, ObjectError<E>> {
    if selected.is_empty() || !selected.is_sorted_by(|one, next| one.number < next.number) {
        return Err(ObjectError::InvalidPartOrder);
    }
    let find = |wanted: &PartSelection| {
        let from_number = &attempts[attempts.partition_point(|part| part.number < wanted.number)..];
        let of_number = from_number.iter().take_while(|part| part.number == wanted.number);
        let is_match = |part: &&ListedPart| wanted.etag.as_ref().is_none_or(|etag| *etag == part.etag);
        let found = of_number.filter(is_match).max_by_key(|part| (part.modified, part.extent.id));
        found.cloned().ok_or(ObjectError::NoSuchPart(wanted.number))
    };
    let parts = selected.iter().map(find).collect::<Result<Vec<_>, _>>()?;
    let but_last = parts.split_last().map_or(&[][..], |(_, rest)| rest);
    match but_last.iter().find(|part| part.extent.size < PART_BYTES_MIN) {
        Some(ListedPart { number, extent, .. }) => {
            Err(ObjectError::PartTooSmall { number: *number, found: extent.size, min: PART_BYTES_MIN })
        }
        None => Ok(parts),
    }
}

const PART_RECORD: &str = "upload part record";
