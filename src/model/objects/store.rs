//! The object store's access to items, and its bucket operations.
//!
//! All records are read from and written to a strict majority of their owners. A read therefore sees every write that
//! was acknowledged before it, regardless of the cluster's default quorums.

use bytes::Bytes;
use quorate_protocol::types::limits::SORT_KEY_BYTES_MAX;
use quorate_protocol::types::{Address, Expiry, Strictness, WallTime};
use quorate_protocol::version::Version;
use quorate_protocol::wire::{GetReply, PutReply, RANGE_ITEMS_MAX, RangeRequest, WriteMode};
use serde::{Deserialize, Serialize};

use super::error::ObjectError;
use super::gc_record::GcGracePeriods;
use super::names::BucketName;
use super::record;
use super::upload::{FIRST_NAME, OBJECTS_TABLE};
use crate::item_store::{ItemStore, QuorumOptions, read_page};

/// An S3-style store of buckets and objects, built on an [`ItemStore`]. Clones access the same data.
#[derive(Debug, Clone)]
pub struct ObjectStore<I> {
    pub(super) items: I,
    pub(super) grace: GcGracePeriods,
}

/// The name and creation time of a bucket in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedBucket {
    /// The bucket's name.
    pub name: BucketName,
    /// The time at which the bucket was created.
    pub created: WallTime,
}

/// The stored state of a bucket: its creation time and whether it was deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct BucketRecord {
    /// The creation time in milliseconds since the Unix epoch.
    created: u64,
    /// Whether the bucket was deleted. Its metadata remains until garbage collection has removed its data.
    deleted: bool,
}

/// The table that stores the metadata of all object storage buckets, under a single key.
const BUCKETS_TABLE: &str = "quorate.buckets";
const BUCKETS_KEY: &str = "all";
const BUCKET_RECORD: &str = "bucket record";

/// The error type of an object store that is built on the item store `I`.
pub(super) type StoreError<I> = ObjectError<<I as ItemStore>::Error>;

/// Returns the sibling with the latest write time, which is the one that readers of the object store see.
pub(super) fn newest(versions: &[Version]) -> Option<&Version> {
    versions.iter().max_by_key(|version| (version.write_time(), version.dot))
}

fn bucket_address(name: &str) -> Address {
    let sort = Bytes::copy_from_slice(name.as_bytes());
    Address::new(BUCKETS_TABLE.into(), BUCKETS_KEY.into(), sort).expect("a bucket name fits in a sort key")
}

impl<I: ItemStore> ObjectStore<I> {
    /// Creates an object store on top of `items`, with the default GC grace periods.
    #[must_use]
    pub const fn new(items: I) -> Self {
        Self::with_grace_periods(items, GcGracePeriods::DEFAULT)
    }

    /// Creates an object store with custom GC grace periods, such as the short ones of the simulator.
    #[must_use]
    pub const fn with_grace_periods(items: I, grace: GcGracePeriods) -> Self {
        Self { items, grace }
    }

    /// Returns strict majority quorums, so that any two quorums overlap.
    pub(super) fn quorum(&self) -> QuorumOptions {
        let majority = self.items.replicas() / 2 + 1;
        QuorumOptions { r: majority, w: majority, strictness: Strictness::Strict }
    }

    /// Reads an item from a majority of its owners.
    pub(super) async fn read(&self, address: Address) -> Result<GetReply, StoreError<I>> {
        self.read_with_quorum(address, self.quorum().r).await
    }

    /// Reads an item from `r` of its owners.
    pub(super) async fn read_with_quorum(&self, address: Address, r: u8) -> Result<GetReply, StoreError<I>> {
        self.items.get(QuorumOptions { r, ..self.quorum() }.get(address)).await.map_err(store_error)
    }

    /// Writes a value that replaces the versions covered by the causal context `token`. With an empty token, adds a
    /// sibling.
    pub(super) async fn write(&self, address: Address, value: Bytes, token: Bytes) -> Result<PutReply, StoreError<I>> {
        self.put_item(address, WriteMode::Put, value, token).await
    }

    /// Deletes the versions of an item that the causal context `token` covers. With an empty token, deletes those that
    /// a majority read finds.
    pub(super) async fn remove(&self, address: Address, token: Bytes) -> Result<(), StoreError<I>> {
        let mode = if token.is_empty() { WriteMode::DeleteCurrent } else { WriteMode::Delete };
        self.put_item(address, mode, Bytes::new(), token).await.map(drop)
    }

    async fn put_item(
        &self,
        address: Address,
        mode: WriteMode,
        value: Bytes,
        token: Bytes,
    ) -> Result<PutReply, StoreError<I>> {
        let write_id = self.items.new_write_id();
        // Objects never expire, because a manifest must be deleted before its chunks. Their tables have no default TTL.
        let request = self.quorum().put((address, write_id), mode, (value, Expiry::NEVER), token);
        self.items.put(request).await.map_err(store_error)
    }

    /// Reads a page of a key's items from a majority. Also returns the first sort key of the next page, if any.
    pub(super) async fn read_page(
        &self,
        request: RangeRequest,
    ) -> Result<(Vec<(Bytes, GetReply)>, Option<Bytes>), StoreError<I>> {
        let QuorumOptions { r, strictness, .. } = self.quorum();
        let page = read_page(&self.items, RangeRequest { r, strictness, ..request }).await.map_err(store_error)?;
        Ok((page.items, page.last_key.and_then(|last_key| successor(&last_key))))
    }

    /// Creates a bucket, or fails with [`ObjectError::BucketExists`].
    pub async fn create_bucket(&self, name: &BucketName) -> Result<(), StoreError<I>> {
        let address = bucket_address(name.as_str());
        let found = self.read(address.clone()).await?;
        if Self::decode_bucket(&found)?.is_some_and(|bucket| !bucket.deleted) {
            return Err(ObjectError::BucketExists(name.clone()));
        }
        let bucket = BucketRecord { created: self.items.now().as_millis(), deleted: false };
        self.write(address, record::encode(&bucket), found.token).await.map(drop)
    }

    /// Returns the creation time of a bucket, or fails with [`ObjectError::NoSuchBucket`].
    pub async fn find_bucket(&self, name: &BucketName) -> Result<WallTime, StoreError<I>> {
        let found = self.read(bucket_address(name.as_str())).await?;
        match Self::decode_bucket(&found)? {
            Some(BucketRecord { created, deleted: false }) => Ok(WallTime::from_millis(created)),
            _ => Err(ObjectError::NoSuchBucket(name.clone())),
        }
    }

    /// Deletes an empty bucket. If an object is put into it concurrently, object GC later restores the bucket.
    pub async fn delete_bucket(&self, name: &BucketName) -> Result<(), StoreError<I>> {
        self.find_bucket(name).await?;
        if self.has_objects(name).await? {
            return Err(ObjectError::BucketNotEmpty(name.clone()));
        }
        self.set_deleted(name, true).await
    }

    /// Lists all buckets in name order.
    pub async fn buckets(&self) -> Result<Vec<ListedBucket>, StoreError<I>> {
        let all = self.all_buckets().await?;
        Ok(all.into_iter().filter_map(|(bucket, deleted)| (!deleted).then_some(bucket)).collect())
    }

    /// Lists all buckets, including deleted ones, each with a flag that is true if it was deleted.
    pub(super) async fn all_buckets(&self) -> Result<Vec<(ListedBucket, bool)>, StoreError<I>> {
        let (mut all, mut next) = (Vec::new(), Some(Bytes::new()));
        while let Some(from) = next {
            let first =
                Address::new(BUCKETS_TABLE.into(), BUCKETS_KEY.into(), from).map_err(|_| malformed(BUCKET_RECORD))?;
            let range = RangeRequest { limit: RANGE_ITEMS_MAX, ..RangeRequest::from(first) };
            let (items, rest) = self.read_page(range).await?;
            for (sort, found) in items {
                let name = std::str::from_utf8(&sort).ok().and_then(|name| BucketName::new(name).ok());
                if let (Some(name), Some(bucket)) = (name, Self::decode_bucket(&found)?) {
                    let listed = ListedBucket { name, created: WallTime::from_millis(bucket.created) };
                    all.push((listed, bucket.deleted));
                }
            }
            next = rest;
        }
        Ok(all)
    }

    /// Returns whether a bucket contains at least one object.
    pub(super) async fn has_objects(&self, bucket: &BucketName) -> Result<bool, StoreError<I>> {
        let mut next = Some(Bytes::from_static(FIRST_NAME));
        while let Some(from) = next {
            let first =
                Address::new(OBJECTS_TABLE.into(), bucket.to_key(), from).map_err(|_| malformed(BUCKET_RECORD))?;
            let range = RangeRequest { limit: 1, without_values: true, ..RangeRequest::from(first) };
            let (items, rest) = self.read_page(range).await?;
            if !items.is_empty() {
                return Ok(true);
            }
            next = rest;
        }
        Ok(false)
    }

    /// Sets or clears the deleted flag of a bucket.
    pub(super) async fn set_deleted(&self, name: &BucketName, deleted: bool) -> Result<(), StoreError<I>> {
        let address = bucket_address(name.as_str());
        let found = self.read(address.clone()).await?;
        let Some(bucket) = Self::decode_bucket(&found)? else { return Ok(()) };
        self.write(address, record::encode(&BucketRecord { deleted, ..bucket }), found.token).await.map(drop)
    }

    /// Removes the record of a deleted bucket that has no data left.
    pub(super) async fn purge_bucket(&self, name: &BucketName) -> Result<(), StoreError<I>> {
        let address = bucket_address(name.as_str());
        let found = self.read(address.clone()).await?;
        // The bucket may have been created again in the meantime.
        match Self::decode_bucket(&found)? {
            Some(BucketRecord { deleted: true, .. }) => self.remove(address, found.token).await,
            _ => Ok(()),
        }
    }

    /// Decodes a bucket's stored metadata. Among siblings, one that is not marked as deleted wins, and then the oldest.
    fn decode_bucket(found: &GetReply) -> Result<Option<BucketRecord>, StoreError<I>> {
        let buckets =
            found.versions.iter().map(|version| record::decode::<BucketRecord>(BUCKET_RECORD, &version.value));
        let buckets = buckets.collect::<Result<Vec<_>, _>>()?;
        Ok(buckets.into_iter().min_by_key(|bucket| (bucket.deleted, bucket.created)))
    }
}

pub(super) fn store_error<E: std::error::Error + 'static>(error: E) -> ObjectError<E> {
    ObjectError::Store(Box::new(error))
}

/// Returns the error for an item that the object store could not have written. `what` names the kind of record.
pub(super) const fn malformed<E: std::error::Error + 'static>(what: &'static str) -> ObjectError<E> {
    ObjectError::Record(record::FormatError::Malformed { what })
}

/// Returns the smallest valid sort key that is greater than `sort`, if there is one. `sort` may have any length.
pub(super) fn successor(sort: &[u8]) -> Option<Bytes> {
    let Some(longest) = sort.get(..SORT_KEY_BYTES_MAX) else { return Some([sort, &[0]].concat().into()) };
    // The key cannot be extended, so increment its last byte that is below 0xFF.
    let end = longest.iter().rposition(|byte| *byte < u8::MAX)?;
    let (last, prefix) = longest.get(..=end)?.split_last()?;
    Some([prefix, &[last + 1]].concat().into())
}
