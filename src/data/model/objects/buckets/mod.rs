//! Creating, listing and deleting buckets.
//!
//! Every put reads its bucket's record, so the records have their own keys, and are spread over the stripes of an
//! ordered table. A listing needs all stripes. Nothing is deleted because a listing lacks a bucket.
//!
//! Object GC must still visit a deleted bucket, so the bucket's record is first copied to the GC table. Nodes accept
//! that write and the delete even on a full disk.
//!
//! A put and a delete of its bucket must not both succeed, so each writes before it checks for the other:
//!
//! - The delete *marks* the record, checks that the bucket is empty, and deletes the record if it is unchanged.
//! - The put writes its head, and then reads the record. It clears a mark, which makes the delete start over. If the
//!   record is gone, the put removes its version and fails.
//!
//! A put under a [shared upload](super::shared_uploads) reads the record while it writes its chunks. It skips the later
//! read if the record was unmarked, and the head is written within [`UNMARKED_PERIOD`]. A delete that finds a shared
//! upload waits out that period before it checks for objects.
//!
//! The mark is a distant expiry, because clients decode the value, and those of 0.5.0 must keep doing so. Object GC
//! clears the mark of a delete that has stopped, and restores the bucket of a put that has left its head behind.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt as _, stream};
use quorate_protocol::register::{Change, Condition, Revision};
use quorate_protocol::replica::stripe_position;
use quorate_protocol::types::limits::TTL_MAX;
use quorate_protocol::types::{
    Address, BUCKET_CONFIGS_TABLE, BUCKETS_TABLE, Expiry, Hlc, OBJECT_GC_TABLE, TableName, WallTime,
};
use quorate_protocol::version::Version;
use quorate_protocol::wire::{GetReply, RANGE_ITEMS_MAX, RangeRequest, WriteMode, WritePurpose};
use serde::{Deserialize, Serialize};

use self::config::BucketGeneration;
use super::commit::{CommitOutcome, Committed};
use super::error::ObjectError;
use super::gc::RECORD_CONCURRENCY;
use super::gc_record::gc_record_address;
use super::invocation::{Target, TargetWrite};
use super::listing::{decode_name, has_listed_start};
use super::names::{BUCKET_BYTES, BucketName, ObjectPath};
use super::read::manifest_address;
use super::record::{self, FormatError};
use super::store::{
    CAS_ATTEMPTS_MAX, ObjectStore, SEARCH_PAGE_ITEMS_MAX, SkippedItems, StoreError, if_unchanged, revision_of,
    store_error, with_sort_key, write_error,
};
use super::upload::{Upload, first_manifest_address, is_shared_upload_key};
use super::versions::head::Head;
use super::versions::injected_bug::{VersionBug, has_bug};
use super::versions::rows::{first_row_address, parse_row_key};
use super::versions::{VersionId, Versioning};
use crate::registers::{self, RegisterStore};

pub(super) mod config;
pub(super) mod lifecycle;
pub(super) mod public_access;

/// The key of all configurations. Nodes cache them, so it gets few reads.
const CONFIGS_KEY: &str = "all";
/// The key of the deleted buckets in the GC table. It is not a valid bucket name.
const DELETED_KEY: &str = "_deleted";
const BUCKET_RECORD: &str = "bucket record";
/// The number of uploads or malformed heads that the delete of a bucket removes concurrently. Each takes at most two
/// small writes.
const CLEANUP_CONCURRENCY: usize = 64;
/// The time for which a put under a shared upload may rely on a read of an unmarked record. It covers three round
/// trips of 100 ms with their fsyncs.
pub(super) const UNMARKED_PERIOD: Duration = Duration::from_millis(400);
/// The wait of a delete for those puts. It allows for monotonic clocks at different rates.
const UNMARKED_WAIT: Duration = Duration::from_millis(500);

/// A bucket in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedBucket {
    /// The bucket's name.
    pub name: BucketName,
    /// The time at which the bucket was created.
    pub created: WallTime,
    /// Whether the bucket keeps versions.
    pub versioning: Versioning,
}

/// The filter and pagination options for listing buckets.
#[derive(Debug, Clone, Copy)]
pub struct BucketListOptions<'a> {
    /// The prefix that listed names must have.
    pub prefix: &'a str,
    /// The name after which the page starts.
    pub after: &'a str,
    /// The maximum number of buckets.
    pub limit: usize,
}

/// The value of a bucket's record. The flag is not in the configuration, because no write may use a cached one.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct BucketRecord {
    created: WallTime,
    pub(super) versioning: Versioning,
    /// Whether a delete has marked the record.
    #[serde(skip)]
    pub(super) is_marked: bool,
}

impl BucketRecord {
    const fn new(created: WallTime) -> Self {
        Self { created, versioning: Versioning::Disabled, is_marked: false }
    }
}

/// Returns whether a delete has marked the bucket record `version`.
fn is_marked(version: &Version) -> bool {
    version.lifetime.expires_at != Expiry::NEVER
}

pub(super) fn bucket_address(name: Bytes) -> Address {
    Address::new(BUCKETS_TABLE.into(), name, Bytes::new()).expect("a bucket name fits in a key")
}

/// Returns the ranges that together have all bucket records.
pub(super) fn bucket_ranges() -> Vec<RangeRequest> {
    let table = TableName::new(BUCKETS_TABLE.into()).expect("the table name is valid");
    let lowest = stripe_position(&[0], &[]);
    let range = |stripe| RangeRequest { stripe_from: Some(lowest.clone()), ..RangeRequest::from(stripe) };
    table.stripe_addresses().map(range).collect()
}

/// Returns the bucket whose record, configuration or copy in the GC table is at `address`.
pub(super) fn bucket_at(address: &Address) -> Option<BucketName> {
    let name = match address.table().as_str() {
        BUCKETS_TABLE if address.sort().is_empty() => address.key(),
        BUCKET_CONFIGS_TABLE if address.key() == CONFIGS_KEY => address.sort(),
        OBJECT_GC_TABLE if address.key() == DELETED_KEY => address.sort(),
        _ => return None,
    };
    BucketName::new(str::from_utf8(name).ok()?).ok()
}

fn deleted_bucket_address(name: Bytes) -> Address {
    Address::new(OBJECT_GC_TABLE.into(), DELETED_KEY.into(), name).expect("a bucket name fits in a sort key")
}

fn deleted_bucket_range() -> RangeRequest {
    RangeRequest::from(deleted_bucket_address(Bytes::new()))
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Creates a bucket, or fails with [`ObjectError::BucketExists`]. Only one of several concurrent calls succeeds.
    pub async fn create_bucket(&self, name: &BucketName) -> Result<(), StoreError<I>> {
        let change = Change::put(record::encode(&BucketRecord::new(self.items.now())));
        let mut target = self.target(bucket_address(name.to_key()));
        let is_created = match target.write_if(Condition::Absent, change).await? {
            TargetWrite::Applied(_) | TargetWrite::AppliedEarlier(_) => true,
            TargetWrite::Canceled => false,
            TargetWrite::ConditionFailed(_) => target.resolve().await?.is_some(),
        };
        if is_created { Ok(()) } else { Err(ObjectError::BucketExists(name.clone())) }
    }

    /// Creates a bucket with its original creation time. An existing bucket is left unchanged.
    pub async fn restore_bucket(&self, name: &BucketName, created: WallTime) -> Result<(), StoreError<I>> {
        self.create_register(bucket_address(name.to_key()), record::encode(&BucketRecord::new(created))).await
    }

    /// Returns the creation time of a bucket, or fails with [`ObjectError::NoSuchBucket`].
    pub async fn find_bucket(&self, name: &BucketName) -> Result<WallTime, StoreError<I>> {
        Ok(self.find_record(name).await?.0.created)
    }

    /// Returns whether a bucket keeps versions, or fails with [`ObjectError::NoSuchBucket`].
    pub async fn versioning(&self, name: &BucketName) -> Result<Versioning, StoreError<I>> {
        Ok(self.find_record(name).await?.0.versioning)
    }

    /// Makes every write that begins afterward keep the version that it replaces. This is the first step of
    /// [`Self::enable_versioning`], which also waits for the earlier writes.
    pub async fn start_versioning(&self, name: &BucketName) -> Result<(), StoreError<I>> {
        let address = name.record_address();
        let mut target = self.target(address.clone());
        let mut found = self.read(address.clone()).await?;
        for _ in 0..CAS_ATTEMPTS_MAX {
            let record = self.decode_record(&address, &found).ok_or_else(|| ObjectError::NoSuchBucket(name.clone()))?;
            let value = record::encode(&BucketRecord { versioning: Versioning::Enabled, ..record });
            // The write time is the bucket's generation, to which its configuration refers.
            let mut preserved_time = found.versions.first().map(Version::write_time);
            if has_bug(VersionBug::EnableChangesGeneration) {
                preserved_time = None;
            }
            let change = Change::Put { value, expires_at: Expiry::NEVER, preserved_time };
            match target.write_if(if_unchanged(&found)?, change).await? {
                TargetWrite::ConditionFailed(current) => found = current,
                TargetWrite::Applied(_) | TargetWrite::AppliedEarlier(_) => return Ok(()),
                TargetWrite::Canceled => break,
            }
        }
        Err(ObjectError::Contended)
    }

    /// Like [`Self::bucket_record`], but fails with [`ObjectError::NoSuchBucket`].
    pub(super) async fn find_record(
        &self,
        name: &BucketName,
    ) -> Result<(BucketRecord, BucketGeneration), StoreError<I>> {
        self.bucket_record(name).await?.ok_or_else(|| ObjectError::NoSuchBucket(name.clone()))
    }

    /// Returns the record and the generation of a bucket, if it exists.
    pub(super) async fn bucket_record(
        &self,
        name: &BucketName,
    ) -> Result<Option<(BucketRecord, BucketGeneration)>, StoreError<I>> {
        let found = self.read_record(name).await?;
        Ok(self.decode_record(&name.record_address(), &found).zip(BucketGeneration::of(&found)))
    }

    /// Reads a bucket's record, together with the concurrent requests for it.
    async fn read_record(&self, name: &BucketName) -> Result<GetReply, StoreError<I>> {
        self.items.get_shared(name.record_address()).await.map_err(store_error)
    }

    /// Deletes an empty bucket and aborts its uploads. If an object is put into it concurrently, one of the two fails.
    pub async fn delete_bucket(&self, name: &BucketName) -> Result<(), StoreError<I>> {
        let mut target = self.target(bucket_address(name.to_key()));
        let result = self.try_delete_bucket(&mut target, name).await;
        let is_refused = matches!(result, Err(ObjectError::NoSuchBucket(_) | ObjectError::BucketNotEmpty(_)));
        if is_refused && target.resolve().await?.is_some() { Ok(()) } else { result }
    }

    async fn try_delete_bucket(&self, target: &mut Target<'_, I>, name: &BucketName) -> Result<(), StoreError<I>> {
        let address = bucket_address(name.to_key());
        for _ in 0..CAS_ATTEMPTS_MAX {
            let found = self.read(address.clone()).await?;
            let version = found.versions.first().ok_or_else(|| ObjectError::NoSuchBucket(name.clone()))?;
            let mut revision = revision_of(&found)?;
            if !is_marked(version) {
                self.ensure_empty(name).await?;
                let Some(marked) = self.mark_record(name, version, revision).await? else { continue };
                revision = marked;
            }
            // Shared uploads stay, because their nodes would go on using them for a new bucket of this name.
            let (shared, mut uploads): (Vec<_>, Vec<_>) = self
                .all_uploads(name)
                .await?
                .into_iter()
                .partition(|(address, _)| is_shared_upload_key(address.sort()));
            if !shared.is_empty() {
                self.items.sleep(UNMARKED_WAIT).await;
            }
            // A shared upload is released after its commits, so this must follow the listing.
            self.ensure_empty(name).await?;
            // A late attempt must not abort the uploads to a newer bucket of the same name.
            if !uploads.is_empty() && !target.is_undecided().await? {
                uploads.clear();
            }
            for batch in uploads.chunks(CLEANUP_CONCURRENCY) {
                let mut aborts = Vec::new();
                for (address, found) in batch {
                    if let Some(upload) = self.skip_undecodable(address, Upload::of(found)).flatten() {
                        aborts.push(async move { self.abandon(name, &upload, address.clone(), found).await });
                    }
                }
                try_join_all(aborts).await?;
            }
            match target.write_if(Condition::Revision(revision), Change::Delete).await? {
                TargetWrite::Applied(_) | TargetWrite::AppliedEarlier(_) => return Ok(()),
                TargetWrite::Canceled => return Err(ObjectError::BucketNotEmpty(name.clone())),
                TargetWrite::ConditionFailed(_) => {}
            }
        }
        Err(ObjectError::Contended)
    }

    /// Copies the bucket record `version` to the GC table, and marks it if it still has `revision`. Returns the
    /// revision of the mark. Object GC clears the mark before it removes the copy.
    async fn mark_record(
        &self,
        name: &BucketName,
        version: &Version,
        revision: Revision,
    ) -> Result<Option<Revision>, StoreError<I>> {
        let value = version.value.clone();
        self.put_item(deleted_bucket_address(name.to_key()), WriteMode::Replace, value.clone(), Bytes::new()).await?;
        let expires_at = Expiry::relative(TTL_MAX).expect("the TTL is valid");
        let mark = Change::Put { value, expires_at, preserved_time: Some(version.write_time()) };
        let items = self.items.with_purpose(WritePurpose::FreeSpace);
        let write = registers::write(&items, name.record_address(), Condition::Revision(revision), mark);
        let decision = write.await.map_err(write_error)?;
        Ok(decision.current.is_none().then_some(decision.revision))
    }

    /// Fails if the bucket has a version or a marker. Otherwise deletes its empty and malformed heads, which no listing
    /// shows.
    async fn ensure_empty(&self, bucket: &BucketName) -> Result<(), StoreError<I>> {
        let first = first_manifest_address(bucket);
        let mut malformed = Vec::new();
        let mut next = Some(first.sort().clone());
        let mut limit = 1_u16;
        while let Some(from) = next {
            let range = RangeRequest { limit, ..RangeRequest::from(with_sort_key(&first, from)?) };
            limit = (4 * limit).min(SEARCH_PAGE_ITEMS_MAX);
            let (items, rest) = self.read_page(range).await?;
            let mut removals = Vec::new();
            for (sort, found) in items {
                let Some(version) = found.versions.first() else { continue };
                match decode_name(&sort).and_then(|name| Ok((name, Head::decode(version)?))) {
                    Ok((name, head)) if head.current.is_none() => {
                        let revision = revision_of(&found)?;
                        removals.push(async move {
                            self.finish_removal(ObjectPath::new(bucket, &name), &head, revision).await
                        });
                    }
                    Ok(_) => return Err(ObjectError::BucketNotEmpty(bucket.clone())),
                    Err(FormatError::UnsupportedFormat { .. }) => {
                        return Err(ObjectError::BucketHasNewerObject(String::from_utf8_lossy(&sort).into_owned()));
                    }
                    Err(_) if has_listed_start(version) => return Err(ObjectError::BucketNotEmpty(bucket.clone())),
                    Err(FormatError::Malformed { .. }) => malformed.push((sort, if_unchanged(&found)?)),
                }
            }
            try_join_all(removals).await?;
            next = rest;
        }
        // The next bucket of this name would show them as versions of its own objects.
        if let Some(sort) = self.first_sort_key(first_row_address(bucket)).await? {
            let name = parse_row_key(&sort).map_or_else(|| sort.escape_ascii().to_string(), |(name, _)| name);
            return Err(ObjectError::BucketHasUnlistedVersions(name));
        }
        for batch in malformed.chunks(CLEANUP_CONCURRENCY) {
            let mut deletes = Vec::new();
            for (sort, unchanged) in batch {
                deletes.push(self.write_if(with_sort_key(&first, sort.clone())?, *unchanged, Change::Delete));
            }
            let results = try_join_all(deletes).await?;
            if results.into_iter().filter_map(Result::err).any(|current| !current.versions.is_empty()) {
                return Err(ObjectError::BucketNotEmpty(bucket.clone()));
            }
        }
        Ok(())
    }

    /// Decodes a bucket record, if it exists. A bucket with an undecodable record stays usable: it was created when the
    /// record was written, and keeps versions in case it did before.
    fn decode_record(&self, address: &Address, found: &GetReply) -> Option<BucketRecord> {
        let version = found.versions.first()?;
        let decoded = record::decode(BUCKET_RECORD, &version.value, record::SMALL_RECORD_BYTES_MAX);
        let created = version.write_time().wall_time();
        let assumed = BucketRecord { versioning: Versioning::Enabled, ..BucketRecord::new(created) };
        Some(BucketRecord {
            is_marked: is_marked(version),
            ..self.skip_undecodable(address, decoded).unwrap_or(assumed)
        })
    }

    /// Keeps a concurrent delete from removing the bucket of a new version. If the bucket is already gone, removes that
    /// version and fails with [`ObjectError::NoSuchBucket`].
    ///
    /// Succeeds if the record is unavailable. The object is stored, so an error would misreport the outcome of a
    /// conditional put.
    pub(super) async fn keep_bucket(&self, path: ObjectPath<'_>, committed: Committed) -> Result<(), StoreError<I>> {
        let Some(record) = committed.unconfirmed_bucket else { return Ok(()) };
        let Ok(mut found) = self.read_record(path.bucket).await else { return Ok(()) };
        // After any change of the record, a delete checks for objects again.
        if found.versions.first().is_some_and(is_marked)
            && let Ok(Err(current)) = Box::pin(self.bump_revision(path.bucket.record_address(), &found)).await
        {
            found = current;
        }
        if !found.versions.is_empty() {
            return Ok(());
        }
        let removed = Box::pin(self.remove_committed(path, committed)).await;
        // Object GC must collect the chunks, or else restore the bucket.
        drop(self.revisit_bucket(path.bucket, record).await);
        match removed {
            Ok(()) => Err(ObjectError::NoSuchBucket(path.bucket.clone())),
            Err(ObjectError::Store(cause)) => Err(ObjectError::OutcomeUnknown(cause)),
            Err(error) => Err(error),
        }
    }

    /// Makes object GC visit a deleted bucket, although it may have dropped the delete's copy of `record`.
    pub(super) async fn revisit_bucket(&self, name: &BucketName, record: BucketRecord) -> Result<(), StoreError<I>> {
        let copy = record::encode(&record);
        self.put_item(deleted_bucket_address(name.to_key()), WriteMode::Replace, copy, Bytes::new()).await
    }

    /// Removes the version or marker that a commit has added, unless another write has replaced it.
    async fn remove_committed(&self, path: ObjectPath<'_>, committed: Committed) -> Result<(), StoreError<I>> {
        let (CommitOutcome::Written(revision) | CommitOutcome::WrittenEarlier(revision)) = committed.outcome else {
            return Ok(());
        };
        if let Some(id) = committed.version {
            // The head has the receipt of the request, which would answer this write too.
            let store = self.clone().with_invocation(None);
            return store.delete_version_if(path, id, None, |_| Ok(())).await.map(drop);
        }
        let address = manifest_address(path);
        let found = self.read(address.clone()).await?;
        if revision_of(&found)? != revision {
            return Ok(());
        }
        if let Some(manifest) = Head::of(&found)?.manifest() {
            self.release_chunks(path, manifest, VersionId::NULL).await?;
        }
        self.write_if(address, Condition::Revision(revision), Change::Delete).await.map(drop)
    }

    /// Lists all buckets in name order. Fails unless every stripe and every record can be read.
    pub async fn buckets(&self) -> Result<Vec<ListedBucket>, StoreError<I>> {
        self.list_buckets(BucketListOptions { prefix: "", after: "", limit: usize::MAX }, |_| true).await
    }

    /// Like [`Self::buckets`], for one page of those for which `is_visible` holds. Any stripe may have the whole page.
    pub async fn list_buckets(
        &self,
        options: BucketListOptions<'_>,
        is_visible: impl Fn(&BucketName) -> bool + Send + Sync,
    ) -> Result<Vec<ListedBucket>, StoreError<I>> {
        let stripes = bucket_ranges().into_iter().map(|range| self.list_stripe(range, options, &is_visible));
        let mut buckets = try_join_all(stripes).await?.concat();
        buckets.sort_by(|left, right| left.name.cmp(&right.name));
        buckets.truncate(options.limit);
        Ok(buckets)
    }

    /// Reads a stripe until it has supplied a page of buckets.
    async fn list_stripe(
        &self,
        mut range: RangeRequest,
        options: BucketListOptions<'_>,
        is_visible: &(impl Fn(&BucketName) -> bool + Sync),
    ) -> Result<Vec<ListedBucket>, StoreError<I>> {
        let BucketListOptions { prefix, after, limit } = options;
        let lowest: Vec<u8> = prefix.max(after).bytes().take(*BUCKET_BYTES.end()).collect();
        range.stripe_from = range.stripe_from.max(Some(stripe_position(&lowest, &[])));
        // The record of `after` may be among them.
        range.limit = u16::try_from(limit).unwrap_or(u16::MAX).saturating_add(1).min(RANGE_ITEMS_MAX);
        let mut buckets = Vec::new();
        while range.stripe_from.is_some() && buckets.len() < limit {
            let (items, rest) = self.read_page(range.clone()).await?;
            for (position, found) in items {
                let address = range.address_of(position).ok_or(FormatError::Malformed { what: "sort key" })?;
                let Some(bucket) = self.decode_listed(&address, &found) else { continue };
                let name = bucket.name.as_str();
                if name > prefix && !name.starts_with(prefix) {
                    return Ok(buckets);
                }
                if name >= prefix && name > after && is_visible(&bucket.name) {
                    buckets.push(bucket);
                }
            }
            range.stripe_from = rest;
            range.limit = (4 * range.limit).min(RANGE_ITEMS_MAX);
        }
        Ok(buckets)
    }

    /// Returns the buckets whose records can be read, and the error of each other bucket. Fails unless every stripe can
    /// be read.
    pub async fn readable_buckets(
        &self,
    ) -> Result<(Vec<ListedBucket>, BTreeMap<BucketName, StoreError<I>>), StoreError<I>> {
        let mut buckets = Vec::new();
        let mut skipped = Vec::new();
        for range in bucket_ranges() {
            buckets.extend(self.read_buckets(range, Some(&mut skipped)).await?.into_iter().map(|(bucket, _)| bucket));
        }
        buckets.sort_by(|left, right| left.name.cmp(&right.name));
        Ok((buckets, skipped.into_iter().filter_map(|(address, error)| Some((bucket_at(&address)?, error))).collect()))
    }

    /// Returns the buckets that garbage collection must visit, including deleted ones that are not yet cleaned up.
    /// If the second value is an error, there may be more.
    pub async fn gc_buckets(&self) -> (BTreeSet<BucketName>, Result<(), StoreError<I>>) {
        let (live, live_result) = self.possible_buckets(bucket_ranges()).await;
        let (deleted, deleted_result) = self.possible_buckets(vec![deleted_bucket_range()]).await;
        (&live | &deleted, live_result.and(deleted_result))
    }

    /// Returns the buckets that may have an item in `ranges`, and the error of a range that cannot be read. An item
    /// that cannot be read may exist.
    pub(super) async fn possible_buckets(
        &self,
        ranges: Vec<RangeRequest>,
    ) -> (BTreeSet<BucketName>, Result<(), StoreError<I>>) {
        let read = |range| async move {
            let mut skipped = Vec::new();
            let items = self.read_all_skipping(range, Some(&mut skipped)).await?;
            let addresses = items.iter().map(|(address, _)| address).chain(skipped.iter().map(|(address, _)| address));
            Ok::<Vec<_>, StoreError<I>>(addresses.filter_map(bucket_at).collect())
        };
        let mut buckets = BTreeSet::new();
        let mut result = Ok(());
        for found in join_all(ranges.into_iter().map(read)).await {
            result = result.and(found.map(|names| buckets.extend(names)));
        }
        (buckets, result)
    }

    /// Removes the records of deleted buckets that have no data left. Restores a deleted bucket if a concurrent put has
    /// added an object to it. The failure of one bucket is returned after the others have been handled.
    pub async fn collect_deleted_buckets(&self) -> Result<(), StoreError<I>> {
        let mut skipped = Vec::new();
        let buckets = self.read_buckets(deleted_bucket_range(), Some(&mut skipped)).await?;
        let mut result = skipped.pop().map_or(Ok(()), |(_, error)| Err(error));
        let checks = stream::iter(buckets).map(|(bucket, token)| self.collect_deleted_bucket(bucket, token));
        let mut checks = checks.buffered(RECORD_CONCURRENCY);
        while let Some(checked) = checks.next().await {
            result = result.and(checked);
        }
        result
    }

    async fn collect_deleted_bucket(&self, bucket: ListedBucket, token: Bytes) -> Result<(), StoreError<I>> {
        let ListedBucket { name, created, versioning } = bucket;
        let address = bucket_address(name.to_key());
        let found = self.read(address.clone()).await?;
        let age = Hlc::at(self.items.now()).ahead_of(Hlc::from_bits(revision_of(&found)?.as_u64()).wall_time());
        if found.versions.first().is_some_and(is_marked) && age.as_millis() < self.grace.readers_ms.into() {
            // The delete may need a while to pass the bucket's tombstones, and would have to start over.
            return Ok(());
        }
        // Chunks pass from an upload to an object to a GC record, so checking in that order misses none.
        let has_uploads = !self.all_uploads(&name).await?.is_empty();
        let is_finished = if !found.versions.is_empty() {
            // The bucket was created again, or its delete has stopped or is still in flight.
            self.bump_revision(address, &found).await?.is_ok()
        } else if self.has_objects(&name).await? {
            let restore = Change::put(record::encode(&BucketRecord { versioning, ..BucketRecord::new(created) }));
            self.with_purpose(WritePurpose::FreeSpace).write_if(address, if_unchanged(&found)?, restore).await?.is_ok()
        } else {
            !has_uploads && !self.has_items(gc_record_address(&name, WallTime::from_millis(0), 0)).await?
        };
        if is_finished {
            self.remove(deleted_bucket_address(name.to_key()), token).await?;
        }
        Ok(())
    }

    /// Returns whether a bucket contains at least one object.
    pub(super) async fn has_objects(&self, bucket: &BucketName) -> Result<bool, StoreError<I>> {
        self.has_items(first_manifest_address(bucket)).await
    }

    /// Reads the bucket records in `range`, each with its context token.
    async fn read_buckets(
        &self,
        range: RangeRequest,
        skipped: Option<&mut SkippedItems<I>>,
    ) -> Result<Vec<(ListedBucket, Bytes)>, StoreError<I>> {
        let decode = |(address, found): (Address, GetReply)| Some((self.decode_listed(&address, &found)?, found.token));
        Ok(self.read_all_skipping(range, skipped).await?.into_iter().filter_map(decode).collect())
    }

    fn decode_listed(&self, address: &Address, found: &GetReply) -> Option<ListedBucket> {
        let name = bucket_at(address).ok_or(FormatError::Malformed { what: "bucket name" });
        let name = self.skip_undecodable(address, name)?;
        let BucketRecord { created, versioning, .. } = self.decode_record(address, found)?;
        Some(ListedBucket { name, created, versioning })
    }
}
