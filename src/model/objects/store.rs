//! Objects over items: how every record is read and written, and the buckets.
//!
//! All records are read by a majority of their owners and written to one, and stand-ins do not count: whoever reads
//! sees what was acknowledged before, whatever the cluster's usual quorums are.

use bytes::Bytes;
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

/// Buckets of objects, on top of items. Clones are the same.
#[derive(Debug, Clone)]
pub struct ObjectStore<I> {
    pub(super) items: I,
    pub(super) grace: GcGracePeriods,
}

/// A bucket as it is listed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedBucket {
    /// Its name.
    pub name: BucketName,
    /// When it was made.
    pub created: WallTime,
}

/// A bucket's record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct BucketRecord {
    /// Milliseconds since 1970.
    created: u64,
    /// What its objects have left is still being cleaned up.
    deleted: bool,
}

/// The table of the buckets; they all lie under one key.
const BUCKETS_TABLE: &str = "quorate.buckets";
const BUCKETS_KEY: &str = "all";
const BUCKET_RECORD: &str = "record of a bucket";

pub(super) type StoreError<I> = ObjectError<<I as ItemStore>::Error>;

/// The version that is shown of several: the last one written.
pub(super) fn newest(versions: &[Version]) -> Option<&Version> {
    versions.iter().max_by_key(|version| (version.write_time(), version.dot))
}

fn bucket_address(name: &str) -> Address {
    let sort = Bytes::copy_from_slice(name.as_bytes());
    Address::new(BUCKETS_TABLE.into(), BUCKETS_KEY.into(), sort).expect("no bucket's name is too long")
}

impl<I: ItemStore> ObjectStore<I> {
    /// The objects of the cluster that these items are of.
    #[must_use]
    pub const fn new(items: I) -> Self {
        Self::with_grace_periods(items, GcGracePeriods::DEFAULT)
    }

    /// The same where time is short: in a simulated world.
    #[must_use]
    pub const fn with_grace_periods(items: I, grace: GcGracePeriods) -> Self {
        Self { items, grace }
    }

    /// So many of an item's owners that any two such groups have one in common.
    fn quorum(&self) -> QuorumOptions {
        let majority = self.items.replicas() / 2 + 1;
        QuorumOptions { r: majority, w: majority, strictness: Strictness::Strict }
    }

    /// What a majority shows.
    pub(super) async fn read(&self, address: Address) -> Result<GetReply, StoreError<I>> {
        self.read_with_quorum(address, self.quorum().r).await
    }

    /// What so many owners show.
    pub(super) async fn read_with_quorum(&self, address: Address, r: u8) -> Result<GetReply, StoreError<I>> {
        self.items.get(QuorumOptions { r, ..self.quorum() }.get(address)).await.map_err(store_error)
    }

    /// Writes over what the token has seen; beside everything without one.
    pub(super) async fn write(&self, address: Address, value: Bytes, token: Bytes) -> Result<PutReply, StoreError<I>> {
        self.put_item(address, WriteMode::Put, value, token).await
    }

    /// Deletes what the token has seen, or what a majority shows without one.
    pub(super) async fn remove(&self, address: Address, token: Bytes) -> Result<(), StoreError<I>> {
        let want = if token.is_empty() { WriteMode::DeleteCurrent } else { WriteMode::Delete };
        self.put_item(address, want, Bytes::new(), token).await.map(drop)
    }

    async fn put_item(
        &self,
        address: Address,
        want: WriteMode,
        value: Bytes,
        token: Bytes,
    ) -> Result<PutReply, StoreError<I>> {
        let write_id = self.items.new_write_id();
        // An object ends when somebody deletes it, manifest and chunks in their order. Its tables give nothing a time.
        let request = self.quorum().put((address, write_id), want, (value, Expiry::NEVER), token);
        self.items.put(request).await.map_err(store_error)
    }

    /// A page of a key's items, and where the next one begins.
    pub(super) async fn read_page(
        &self,
        request: RangeRequest,
    ) -> Result<(Vec<(Bytes, GetReply)>, Option<Bytes>), StoreError<I>> {
        let QuorumOptions { r, strictness, .. } = self.quorum();
        let page = read_page(&self.items, RangeRequest { r, strictness, ..request }).await.map_err(store_error)?;
        Ok((page.items, page.last_key.map(|last_key| successor(&last_key))))
    }

    /// Makes a bucket.
    pub async fn create_bucket(&self, name: &BucketName) -> Result<(), StoreError<I>> {
        let address = bucket_address(name.as_str());
        let found = self.read(address.clone()).await?;
        if Self::decode_bucket(&found)?.is_some_and(|bucket| !bucket.deleted) {
            return Err(ObjectError::BucketExists(name.clone()));
        }
        let bucket = BucketRecord { created: self.items.now().as_millis(), deleted: false };
        self.write(address, record::encode(&bucket), found.token).await.map(drop)
    }

    /// When a bucket was made.
    pub async fn find_bucket(&self, name: &BucketName) -> Result<WallTime, StoreError<I>> {
        let found = self.read(bucket_address(name.as_str())).await?;
        match Self::decode_bucket(&found)? {
            Some(BucketRecord { created, deleted: false }) => Ok(WallTime::from_millis(created)),
            _ => Err(ObjectError::NoSuchBucket(name.clone())),
        }
    }

    /// Deletes an empty bucket. An object that somebody puts into it at this moment brings it back.
    pub async fn delete_bucket(&self, name: &BucketName) -> Result<(), StoreError<I>> {
        self.find_bucket(name).await?;
        if self.has_objects(name).await? {
            return Err(ObjectError::BucketNotEmpty(name.clone()));
        }
        self.set_deleted(name, true).await
    }

    /// All buckets, by name.
    pub async fn buckets(&self) -> Result<Vec<ListedBucket>, StoreError<I>> {
        let all = self.all_buckets().await?;
        Ok(all.into_iter().filter_map(|(bucket, deleted)| (!deleted).then_some(bucket)).collect())
    }

    /// All buckets, and whether they are deleted.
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

    /// Whether a bucket has an object.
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

    /// Says that a bucket is deleted, or that it is not after all.
    pub(super) async fn set_deleted(&self, name: &BucketName, deleted: bool) -> Result<(), StoreError<I>> {
        let address = bucket_address(name.as_str());
        let found = self.read(address.clone()).await?;
        let Some(bucket) = Self::decode_bucket(&found)? else { return Ok(()) };
        self.write(address, record::encode(&BucketRecord { deleted, ..bucket }), found.token).await.map(drop)
    }

    /// Forgets a bucket that was deleted and has left nothing.
    pub(super) async fn purge_bucket(&self, name: &BucketName) -> Result<(), StoreError<I>> {
        let address = bucket_address(name.as_str());
        let found = self.read(address.clone()).await?;
        // Somebody may have made it again.
        match Self::decode_bucket(&found)? {
            Some(BucketRecord { deleted: true, .. }) => self.remove(address, found.token).await,
            _ => Ok(()),
        }
    }

    /// Of two that were written at once, the one that is not deleted.
    fn decode_bucket(found: &GetReply) -> Result<Option<BucketRecord>, StoreError<I>> {
        let buckets =
            found.versions.iter().map(|version| record::decode::<BucketRecord>(BUCKET_RECORD, &version.value));
        let buckets = buckets.collect::<Result<Vec<_>, _>>()?;
        Ok(buckets.into_iter().min_by_key(|bucket| (bucket.deleted, bucket.created)))
    }
}

fn store_error<E: std::error::Error + 'static>(error: E) -> ObjectError<E> {
    ObjectError::Store(Box::new(error))
}

/// An item lies where this program puts none.
pub(super) const fn malformed<E: std::error::Error + 'static>(what: &'static str) -> ObjectError<E> {
    ObjectError::Record(record::FormatError::Malformed { what })
}

/// The first sort key behind this one.
pub(super) fn successor(sort: &[u8]) -> Bytes {
    [sort, &[0]].concat().into()
}
