//! Objects over items: how every record is read and written, and the buckets.
//!
//! All records are read by a majority of their owners and written to one, and stand-ins do not count: whoever reads
//! sees what was acknowledged before, whatever the cluster's usual quorums are.

use bytes::Bytes;
use quorate_protocol::types::{Address, Expiry, Strictness, WallTime, WriteId};
use quorate_protocol::version::Version;
use quorate_protocol::wire::{GetReply, PutReply, RANGE_ITEMS_MAX, RangeRequest, Want};
use serde::{Deserialize, Serialize};

use super::error::ObjectError;
use super::gc_record::Patience;
use super::names::BucketName;
use super::record;
use super::upload::{FIRST_NAME, OBJECTS};
use crate::item_store::{Items, Terms, read_page};

/// Buckets of objects, on top of items. Clones are the same.
#[derive(Debug, Clone)]
pub struct Objects<I> {
    pub(super) items: I,
    pub(super) patience: Patience,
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
struct Bucket {
    /// Milliseconds since 1970.
    created: u64,
    /// What its objects have left is still being cleaned up.
    deleted: bool,
}

/// The table of the buckets; they all lie under one key.
const BUCKETS: &str = "quorate.buckets";
const ALL: &str = "all";
const BUCKET: &str = "record of a bucket";

pub(super) type Failed<I> = ObjectError<<I as Items>::Error>;

/// The version that is shown of several: the last one written.
pub(super) fn newest(versions: &[Version]) -> Option<&Version> {
    versions.iter().max_by_key(|version| (version.hlc, version.dot))
}

fn bucket_at(name: &str) -> Address {
    let sort = Bytes::copy_from_slice(name.as_bytes());
    Address::new(BUCKETS.into(), ALL.into(), sort).expect("no bucket's name is too long")
}

impl<I: Items> Objects<I> {
    /// The objects of the cluster that these items are of.
    #[must_use]
    pub const fn new(items: I) -> Self {
        Self::with_patience(items, Patience::USUAL)
    }

    /// The same where time is short: in a simulated world.
    #[must_use]
    pub const fn with_patience(items: I, patience: Patience) -> Self {
        Self { items, patience }
    }

    /// So many of an item's owners that any two such groups have one in common.
    fn terms(&self) -> Terms {
        let majority = self.items.replicas() / 2 + 1;
        Terms { r: majority, w: majority, strictness: Strictness::Strict }
    }

    /// What a majority shows.
    pub(super) async fn read(&self, address: Address) -> Result<GetReply, Failed<I>> {
        self.read_from(address, self.terms().r).await
    }

    /// What so many owners show.
    pub(super) async fn read_from(&self, address: Address, r: u8) -> Result<GetReply, Failed<I>> {
        self.items.get(Terms { r, ..self.terms() }.get(address)).await.map_err(unanswered)
    }

    /// Writes over what the token has seen; beside everything without one.
    pub(super) async fn write(&self, address: Address, value: Bytes, token: Bytes) -> Result<PutReply, Failed<I>> {
        self.put_item(address, Want::Value, value, token).await
    }

    /// Deletes what the token has seen, or what a majority shows without one.
    pub(super) async fn remove(&self, address: Address, token: Bytes) -> Result<(), Failed<I>> {
        let want = if token.is_empty() { Want::DeleteSeen } else { Want::Delete };
        self.put_item(address, want, Bytes::new(), token).await.map(drop)
    }

    async fn put_item(&self, address: Address, want: Want, value: Bytes, token: Bytes) -> Result<PutReply, Failed<I>> {
        let write_id = WriteId::new(self.items.draw());
        // An object ends when somebody deletes it, manifest and chunks in their order. Its tables give nothing a time.
        let request = self.terms().put((address, write_id), want, (value, Expiry::NEVER), token);
        self.items.put(request).await.map_err(unanswered)
    }

    /// A page of a key's items, and where the next one begins.
    pub(super) async fn page(
        &self,
        request: RangeRequest,
    ) -> Result<(Vec<(Bytes, GetReply)>, Option<Bytes>), Failed<I>> {
        let Terms { r, strictness, .. } = self.terms();
        let page = read_page(&self.items, RangeRequest { r, strictness, ..request }).await.map_err(unanswered)?;
        Ok((page.items, page.reach.map(|reach| behind(&reach))))
    }

    /// Makes a bucket.
    pub async fn create_bucket(&self, name: &BucketName) -> Result<(), Failed<I>> {
        let at = bucket_at(name.as_str());
        let found = self.read(at.clone()).await?;
        if Self::bucket_of(&found)?.is_some_and(|bucket| !bucket.deleted) {
            return Err(ObjectError::BucketExists(name.clone()));
        }
        let bucket = Bucket { created: self.items.now().as_millis(), deleted: false };
        self.write(at, record::encode(&bucket), found.token).await.map(drop)
    }

    /// When a bucket was made.
    pub async fn find_bucket(&self, name: &BucketName) -> Result<WallTime, Failed<I>> {
        let found = self.read(bucket_at(name.as_str())).await?;
        match Self::bucket_of(&found)? {
            Some(Bucket { created, deleted: false }) => Ok(WallTime::from_millis(created)),
            _ => Err(ObjectError::NoSuchBucket(name.clone())),
        }
    }

    /// Deletes an empty bucket. An object that somebody puts into it at this moment brings it back.
    pub async fn delete_bucket(&self, name: &BucketName) -> Result<(), Failed<I>> {
        self.find_bucket(name).await?;
        if self.has_objects(name).await? {
            return Err(ObjectError::BucketNotEmpty(name.clone()));
        }
        self.set_deleted(name, true).await
    }

    /// All buckets, by name.
    pub async fn buckets(&self) -> Result<Vec<ListedBucket>, Failed<I>> {
        let all = self.all_buckets().await?;
        Ok(all.into_iter().filter_map(|(bucket, deleted)| (!deleted).then_some(bucket)).collect())
    }

    /// All buckets, and whether they are deleted.
    pub(super) async fn all_buckets(&self) -> Result<Vec<(ListedBucket, bool)>, Failed<I>> {
        let (mut all, mut next) = (Vec::new(), Some(Bytes::new()));
        while let Some(from) = next {
            let first = Address::new(BUCKETS.into(), ALL.into(), from).map_err(|_| misplaced(BUCKET))?;
            let range = RangeRequest { limit: RANGE_ITEMS_MAX, ..RangeRequest::from(first) };
            let (items, rest) = self.page(range).await?;
            for (sort, found) in items {
                let name = std::str::from_utf8(&sort).ok().and_then(|name| BucketName::new(name).ok());
                if let (Some(name), Some(bucket)) = (name, Self::bucket_of(&found)?) {
                    let listed = ListedBucket { name, created: WallTime::from_millis(bucket.created) };
                    all.push((listed, bucket.deleted));
                }
            }
            next = rest;
        }
        Ok(all)
    }

    /// Whether a bucket has an object.
    pub(super) async fn has_objects(&self, bucket: &BucketName) -> Result<bool, Failed<I>> {
        let mut next = Some(Bytes::from_static(FIRST_NAME));
        while let Some(from) = next {
            let first = Address::new(OBJECTS.into(), bucket.to_key(), from).map_err(|_| misplaced(BUCKET))?;
            let range = RangeRequest { limit: 1, without_values: true, ..RangeRequest::from(first) };
            let (items, rest) = self.page(range).await?;
            if !items.is_empty() {
                return Ok(true);
            }
            next = rest;
        }
        Ok(false)
    }

    /// Says that a bucket is deleted, or that it is not after all.
    pub(super) async fn set_deleted(&self, name: &BucketName, deleted: bool) -> Result<(), Failed<I>> {
        let at = bucket_at(name.as_str());
        let found = self.read(at.clone()).await?;
        let Some(bucket) = Self::bucket_of(&found)? else { return Ok(()) };
        self.write(at, record::encode(&Bucket { deleted, ..bucket }), found.token).await.map(drop)
    }

    /// Forgets a bucket that was deleted and has left nothing.
    pub(super) async fn forget_bucket(&self, name: &BucketName) -> Result<(), Failed<I>> {
        let at = bucket_at(name.as_str());
        let found = self.read(at.clone()).await?;
        // Somebody may have made it again.
        match Self::bucket_of(&found)? {
            Some(Bucket { deleted: true, .. }) => self.remove(at, found.token).await,
            _ => Ok(()),
        }
    }

    /// Of two that were written at once, the one that is not deleted.
    fn bucket_of(found: &GetReply) -> Result<Option<Bucket>, Failed<I>> {
        let buckets = found.versions.iter().map(|version| record::decode::<Bucket>(BUCKET, &version.value));
        let buckets = buckets.collect::<Result<Vec<_>, _>>()?;
        Ok(buckets.into_iter().min_by_key(|bucket| (bucket.deleted, bucket.created)))
    }
}

fn unanswered<E: std::error::Error + 'static>(error: E) -> ObjectError<E> {
    ObjectError::Items(Box::new(error))
}

/// An item lies where this program puts none.
pub(super) const fn misplaced<E: std::error::Error + 'static>(what: &'static str) -> ObjectError<E> {
    ObjectError::Record(record::FormatError::Senseless { what })
}

/// The first sort key behind this one.
pub(super) fn behind(sort: &[u8]) -> Bytes {
    [sort, &[0]].concat().into()
}
