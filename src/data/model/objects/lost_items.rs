//! Finds the objects and uploads to which lost items belong.
//!
//! The key of a chunk or a part has only a random ID, so the search reads all heads, rows and upload records, and
//! the parts that they refer to. It reads around the lost items, because a range read that includes one fails.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_protocol::types::{Address, BUCKETS_TABLE, CHUNKS_TABLE, OBJECTS_TABLE, PARTS_TABLE, VERSIONS_TABLE};
use quorate_protocol::wire::{GetReply, RANGE_ITEMS_MAX, RangeRequest};

use super::buckets::{bucket_at, bucket_ranges};
use super::manifest::{Manifest, ManifestContent, PartList};
use super::names::BucketName;
use super::store::{ObjectStore, StoreError, successor, with_sort_key};
use super::upload::{
    Upload, first_manifest_address, is_shared_upload_key, is_upload_key, parse_part_key, part_list_address,
    parts_table_address,
};
use super::versions::VersionId;
use super::versions::head::Head;
use super::versions::rows::{decode_row, first_row_address, parse_row_key};
use crate::registers::RegisterStore;

/// The number of errors after which a search ends. Each may have taken a whole timeout.
const ERRORS_MAX: usize = 16;
/// The number of records that are searched concurrently. Each can refer to 10,000 parts.
const SEARCH_CONCURRENCY: usize = 8;

/// An object, or an unfinished upload of one, that needs a lost item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AffectedObject {
    /// The name of the bucket.
    pub bucket: String,
    /// The name of the object.
    pub name: String,
    /// The ID of the upload, if it is unfinished.
    pub upload: Option<u128>,
    /// The ID of the version, if the object is versioned and its head is not the lost item.
    pub version: Option<VersionId>,
}

impl AffectedObject {
    /// Returns the object of the head, row or upload record at `address`.
    fn at(address: &Address) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let bucket = text(address.key());
        if let Some((name, id)) = parse_row_key(address.sort()).filter(|_| address.table().as_str() == VERSIONS_TABLE) {
            return Self { bucket, name, upload: None, version: Some(id) };
        }
        match address.sort().split_last_chunk() {
            Some(([_, name @ .., _], id)) if is_upload_key(address.sort()) => {
                Self { bucket, name: text(name), upload: Some(u128::from_be_bytes(*id)), version: None }
            }
            _ => Self { bucket, name: text(address.sort()), upload: None, version: None },
        }
    }
}

/// The IDs of uploads or extents that one object refers to.
struct References {
    object: AffectedObject,
    ids: Vec<u128>,
}

/// The result of [`ObjectStore::affected_objects`].
#[derive(Debug, Default)]
pub struct AffectedObjects {
    /// The IDs of the extents and uploads that have lost items, each with its object once that is found.
    by_id: BTreeMap<u128, Option<AffectedObject>>,
    /// The failed reads, each of which may have hidden an object.
    pub errors: Vec<String>,
}

impl AffectedObjects {
    /// Returns the object that needs the lost item at `address`, if one was found.
    #[must_use]
    pub fn get(&self, address: &Address) -> Option<AffectedObject> {
        match address.table().as_str() {
            OBJECTS_TABLE if is_shared_upload_key(address.sort()) => None,
            OBJECTS_TABLE | VERSIONS_TABLE => Some(AffectedObject::at(address)),
            _ => self.by_id.get(&id_of(address)?)?.clone(),
        }
    }

    fn record(&mut self, references: Vec<References>) {
        for References { object, ids } in references {
            for id in ids {
                self.by_id.entry(id).and_modify(|known| *known = Some(object.clone()));
            }
        }
    }

    /// An upload record does not end the search, because it outlives the commit of its manifest, which sorts later.
    fn is_finished(&self) -> bool {
        self.errors.len() >= ERRORS_MAX
            || self.by_id.values().all(|object| object.as_ref().is_some_and(|object| object.upload.is_none()))
    }
}

/// Returns the extent of a chunk, or the upload of a part record or part list.
fn id_of(address: &Address) -> Option<u128> {
    let id = u128::from_be_bytes(*address.key().first_chunk()?);
    matches!(address.table().as_str(), CHUNKS_TABLE | PARTS_TABLE).then_some(id)
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Searches all buckets for the objects and uploads that need any of the `lost` items.
    pub async fn affected_objects(&self, lost: &BTreeSet<Address>) -> AffectedObjects {
        let by_id = lost.iter().filter_map(id_of).map(|id| (id, None)).collect();
        let mut affected = AffectedObjects { by_id, errors: Vec::new() };
        if affected.is_finished() {
            return affected;
        }
        let (mut buckets, listed) = self.possible_buckets(bucket_ranges()).await;
        buckets.extend(lost.iter().filter(|address| address.table().as_str() == BUCKETS_TABLE).filter_map(bucket_at));
        affected.errors.extend(listed.err().map(|error| format!("cannot list all buckets: {error}")));
        for bucket in buckets {
            for table in [first_manifest_address(&bucket), first_row_address(&bucket)] {
                if let Err(error) = self.search_bucket(&bucket, table, lost, &mut affected).await {
                    affected.errors.push(format!("cannot list bucket {bucket}: {error}"));
                }
            }
        }
        affected
    }

    /// Searches the bucket's items in the table of `first`.
    async fn search_bucket(
        &self,
        bucket: &BucketName,
        first: Address,
        lost: &BTreeSet<Address>,
        affected: &mut AffectedObjects,
    ) -> Result<(), StoreError<I>> {
        let mut next = Some(Bytes::new());
        while let Some(from) = next
            && !affected.is_finished()
        {
            let (items, rest) = self.read_around(with_sort_key(&first, from)?, lost).await?;
            for batch in items.chunks(SEARCH_CONCURRENCY) {
                if affected.errors.len() >= ERRORS_MAX {
                    break;
                }
                let mut searches = Vec::new();
                for (sort, found) in batch {
                    let Some(found) = found else { continue };
                    let address = with_sort_key(&first, sort.clone())?;
                    searches.push(async move {
                        let mut references = Vec::new();
                        let result = self.search_record(&address, found, lost, &mut references).await;
                        (address, references, result)
                    });
                }
                for (address, references, result) in join_all(searches).await {
                    affected.record(references);
                    if let Err(error) = result {
                        let name = AffectedObject::at(&address).name;
                        affected.errors.push(format!("cannot read {bucket}/{name}: {error}"));
                    }
                }
            }
            next = rest;
        }
        Ok(())
    }

    /// Adds the upload and the extents of one head, row or upload record to `references`.
    async fn search_record(
        &self,
        address: &Address,
        found: &GetReply,
        lost: &BTreeSet<Address>,
        references: &mut Vec<References>,
    ) -> Result<(), StoreError<I>> {
        let object = AffectedObject::at(address);
        let Some(item) = found.versions.first() else { return Ok(()) };
        if object.upload.is_some() {
            let Some(upload) = Upload::of(found)? else { return Ok(()) };
            references.push(References { object: object.clone(), ids: vec![upload.id] });
            let parts = self.sort_keys(parts_table_address(upload.id, Bytes::new()), lost).await?;
            let ids = parts.iter().filter_map(|sort| parse_part_key(sort)).map(|(_, extent)| extent).collect();
            references.push(References { object, ids });
            return Ok(());
        }
        let head = match object.version {
            Some(id) => Head { is_versioned: true, current: Some(decode_row(id, &item.value)?), ..Head::default() },
            None => Head::decode(item)?,
        };
        for version in head.versions() {
            let Some(manifest) = &version.manifest else { continue };
            let object = AffectedObject { version: head.is_versioned.then_some(version.id), ..object.clone() };
            self.search_manifest(manifest, object, lost, references).await?;
        }
        Ok(())
    }

    async fn search_manifest(
        &self,
        manifest: &Manifest,
        object: AffectedObject,
        lost: &BTreeSet<Address>,
        references: &mut Vec<References>,
    ) -> Result<(), StoreError<I>> {
        let Some(upload) = manifest.upload() else { return Ok(()) };
        references.push(References { object: object.clone(), ids: vec![upload] });
        if let ManifestContent::Multipart { list_hash, .. } = manifest.content
            && !lost.contains(&part_list_address(upload, list_hash))
            && let Some(list) = self.read(part_list_address(upload, list_hash)).await?.versions.first()
        {
            let ids = PartList::decode(&list.value, manifest.size)?.extents.iter().map(|extent| extent.id).collect();
            references.push(References { object, ids });
        }
        Ok(())
    }

    /// Returns the sort keys from `first` on, including those of lost items.
    async fn sort_keys(&self, mut first: Address, lost: &BTreeSet<Address>) -> Result<Vec<Bytes>, StoreError<I>> {
        let mut keys = Vec::new();
        loop {
            let (items, rest) = self.read_around(first.clone(), lost).await?;
            keys.extend(items.into_iter().map(|(sort, _)| sort));
            let Some(next) = rest else { return Ok(keys) };
            first = with_sort_key(&first, next)?;
        }
    }

    /// Like [`Self::read_page`], but returns a lost item as a page of its own, without reading it.
    async fn read_around(
        &self,
        first: Address,
        lost: &BTreeSet<Address>,
    ) -> Result<(Vec<(Bytes, Option<GetReply>)>, Option<Bytes>), StoreError<I>> {
        if lost.contains(&first) {
            return Ok((vec![(first.sort().clone(), None)], successor(first.sort())));
        }
        let next_lost = lost
            .range(&first..)
            .next()
            .filter(|address| address.table() == first.table() && address.key() == first.key());
        let end = next_lost.map(|address| address.sort().clone());
        let until = end.clone().unwrap_or_default();
        let (items, rest) =
            self.read_page(RangeRequest { until, limit: RANGE_ITEMS_MAX, ..RangeRequest::from(first) }).await?;
        Ok((items.into_iter().map(|(sort, found)| (sort, Some(found))).collect(), rest.or(end)))
    }
}
