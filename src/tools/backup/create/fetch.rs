//! Reads new and changed items and objects from the cluster.

use std::hash::Hash as _;
use std::pin::pin;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::{Address, ClientItemStore, Value, Versions};
use quorate_dynamodb::CommittedTransactions;
use quorate_model::objects::{BucketName, Object, ObjectError, ObjectName, object_at};
use quorate_protocol::types::TableOwner;
use quorate_protocol::version::Version;
use quorate_protocol::wire::{GetReply, PIN_READ_KEYS_MAX};
use xxhash_rust::xxh3::Xxh3Default;

use super::base::BaseEntry;
use super::source::Source;
use super::writer::Uploader;
use crate::cluster::REQUEST_CONCURRENCY;
use crate::error::{BackupError, Result};
use crate::repository::{FileKind, FileRef};
use crate::segment::{BLOB_BYTES, Blobs, EntryData, INLINE_OBJECT_BYTES_MAX, IndexEntry, StoredValue};

/// The maximum number of items per range read.
const RANGE_ITEMS_MAX: usize = 250;
/// The number of concurrent reads of the items that a batch has not returned.
const SINGLE_READS_MAX: usize = 8;
/// The number of versions of an object that a backup tries to copy. An attempt fails only if the object is replaced
/// and the copy stalls for so long that its chunks are collected.
const OBJECT_ATTEMPTS_MAX: usize = 10;
/// The approximate memory that an entry needs in addition to its keys and values.
const ENTRY_OVERHEAD_BYTES: u64 = 512;

/// A listed item or object that has to be read.
pub(super) struct PendingEntry {
    pub(super) address: Address,
    /// The hash that the scan has listed. A snapshot returns the record with this hash.
    pub(super) listed_hash: Option<u64>,
    /// The hash under which the entry is saved.
    pub(super) hash: Option<[u8; 8]>,
    /// Whether the table shows only the latest of several values.
    pub(super) is_lww: bool,
    pub(super) record_bytes: u64,
    /// The entry that the base had for this address.
    pub(super) previous: Option<BaseEntry>,
    /// Whether no unchanged item lies between the previous pending entry and this one.
    pub(super) is_adjacent: bool,
}

/// The new entry of an item or object, or `None` if it was deleted after the scan.
type FetchedEntry = Option<(IndexEntry, EntryData)>;

impl PendingEntry {
    fn is_object(&self) -> bool {
        TableOwner::of(self.address.table().as_bytes()) == TableOwner::ObjectStore
    }

    /// Estimates the memory that the entry needs once it has been read.
    pub(super) fn memory_bytes(&self) -> u64 {
        let keys = (self.address.key().len() + self.address.sort().len()) as u64;
        ENTRY_OVERHEAD_BYTES + keys + if self.is_object() { INLINE_OBJECT_BYTES_MAX } else { self.record_bytes }
    }

    fn shares_range_with(&self, next: &Self) -> bool {
        let ours = &self.address;
        let theirs = &next.address;
        next.is_adjacent && ours.key() == theirs.key() && ours.table() == theirs.table() && !self.is_object()
    }

    fn with_reply(&self, mut reply: GetReply, transactions: &CommittedTransactions) -> FetchedEntry {
        if self.is_lww {
            reply.versions = reply.versions.into_iter().max_by_key(Version::precedence).into_iter().collect();
        }
        let mut versions = Versions::from(reply);
        if self.address.table().dynamodb_id().is_some() {
            versions.values.retain_mut(|value| transactions.keep_image(&mut value.bytes));
        }
        let revision = versions.revision();
        let count = versions.values.len() as u64;
        let size = versions.values.iter().map(|value| value.bytes.len() as u64).sum();
        versions.values.sort_by_key(|value| (value.hlc, value.dot));
        // A sibling that was added after the scan can be deleted and purged, which brings back the listed hash.
        let hash = if count > 1 { Some(hash_of_siblings(&versions.values)) } else { self.hash };
        let store = |Value { bytes, hlc, expires_at, .. }| StoredValue { bytes, write_time: hlc, expires_at };
        let mut values = versions.values.into_iter().map(store);
        let data = match revision {
            // A DynamoDB table is restored under a new ID, so the revisions of its deleted items do not matter.
            Some(_) if count == 0 && self.address.table().dynamodb_id().is_some() => return None,
            Some(revision) => EntryData::Register { revision: revision.as_u64(), value: values.next() },
            None if count == 0 => return None,
            None => EntryData::Siblings(values.collect()),
        };
        Some((IndexEntry { address: self.address.clone(), hash, values: count, size, blobs: None }, data))
    }
}

/// Returns a hash that no scan reports, so that each backup reads the item, but uploads it only if it has changed.
fn hash_of_siblings(values: &[Value]) -> [u8; 8] {
    let mut hasher = Xxh3Default::new();
    for value in values {
        (&value.bytes, value.hlc, value.expires_at).hash(&mut hasher);
    }
    hasher.digest().to_be_bytes()
}

/// The reader of one partition's pending entries. It uploads the blobs of large objects as it goes.
pub(super) struct Fetcher<'a> {
    pub(super) source: &'a Source<'a>,
    pub(super) uploader: &'a Uploader<'a>,
}

impl Fetcher<'_> {
    /// Returns one result for each of `pending`, in the same order. The inner error is that of an unreadable item.
    pub(super) async fn fetch(&self, pending: &[PendingEntry]) -> Result<Vec<Result<FetchedEntry>>> {
        let batches: Vec<_> = match self.source.snapshot {
            // Objects stay apart, so that several are copied at a time.
            Some(_) => pending
                .chunk_by(|a, b| !a.is_object() && !b.is_object())
                .flat_map(|run| run.chunks(PIN_READ_KEYS_MAX))
                .collect(),
            None => {
                pending.chunk_by(PendingEntry::shares_range_with).flat_map(|run| run.chunks(RANGE_ITEMS_MAX)).collect()
            }
        };
        stream::iter(batches).map(|batch| self.fetch_batch(batch)).buffered(REQUEST_CONCURRENCY).try_concat().await
    }

    async fn fetch_batch(&self, batch: &[PendingEntry]) -> Result<Vec<Result<FetchedEntry>>> {
        let bytes = |group: &[PendingEntry]| group.iter().map(|pending| pending.record_bytes).sum();
        for group in batch.chunk_by(PendingEntry::shares_range_with) {
            self.source.cluster.throttle(bytes(group)).await;
        }
        // The rare paths are boxed, so that the future of a single item stays small.
        let replies = Box::pin(self.source.read_batch(batch)).await?;
        let fetch = async |(pending, reply): (&PendingEntry, Option<GetReply>)| {
            let read = async |source: &Source<'_>| match object_at(&pending.address) {
                Some((bucket, name)) => {
                    Fetcher { source, uploader: self.uploader }.fetch_object(pending, &bucket, &name).await
                }
                None => Ok(pending.with_reply(source.read(pending).await?, &source.transactions)),
            };
            let entry = match reply {
                Some(reply) => Ok(pending.with_reply(reply, &self.source.transactions)),
                None => Box::pin(self.source.read_patiently(read)).await,
            };
            match entry {
                Err(BackupError::Unreadable(error)) => Ok(Err(*error)),
                entry => entry.map(Ok).map_err(|error| error.for_item(&pending.address)),
            }
        };
        let fetched =
            stream::iter(batch.iter().zip(replies)).map(fetch).buffered(SINGLE_READS_MAX).try_collect().await?;
        self.source.cluster.progress.advance(bytes(batch));
        Ok(fetched)
    }

    async fn fetch_object(
        &self,
        pending: &PendingEntry,
        bucket: &BucketName,
        name: &ObjectName,
    ) -> Result<FetchedEntry> {
        let source = self.source;
        for _ in 0..OBJECT_ATTEMPTS_MAX {
            let Some(version) = source.read(pending).await?.versions.pop() else { return Ok(None) };
            let mut versions = source.objects.versions_of((bucket, name), &version).map_err(ObjectError::from)?;
            let Some(current) = versions.next().await? else { return Ok(None) };
            let open =
                source.retry_item(async || Ok(source.objects.open_found((bucket, name), current.clone()).await?));
            match async { self.copy_object(pending, open.await?).await }.await {
                Err(BackupError::Object(ObjectError::Replaced)) => {}
                copied => return copied,
            }
        }
        Err(BackupError::Unreadable(Box::new(ObjectError::Replaced.into())))
    }

    async fn copy_object(&self, pending: &PendingEntry, object: Object<ClientItemStore>) -> Result<FetchedEntry> {
        let size = object.info().size;
        let properties = object.snapshot().into();
        let previous = pending.previous.as_ref().and_then(|old| old.entry.blobs.as_ref());
        let (inline, blobs) = match object.content_id().filter(|_| size > INLINE_OBJECT_BYTES_MAX) {
            Some(id) if previous.is_some_and(|blobs| blobs.content_id == id) => {
                self.source.cluster.progress.advance(size);
                (Bytes::new(), previous.cloned())
            }
            Some(content_id) => (Bytes::new(), Some(Blobs { content_id, files: self.copy_blobs(object).await? })),
            None => (self.read_blob(&object, 0).await?.into(), None),
        };
        let entry = IndexEntry { address: pending.address.clone(), hash: pending.hash, values: 1, size, blobs };
        Ok(Some((entry, EntryData::Object { properties, inline })))
    }

    async fn copy_blobs(&self, object: Object<ClientItemStore>) -> Result<Vec<FileRef>> {
        let _slot = self.source.cluster.reserve_object().await;
        let mut files = Vec::new();
        for start in (0..object.info().size).step_by(BLOB_BYTES) {
            files.push(self.uploader.upload(FileKind::Blob, self.read_blob(&object, start).await?).await?);
        }
        Ok(files)
    }

    /// Reads up to [`BLOB_BYTES`] of an object.
    async fn read_blob(&self, object: &Object<ClientItemStore>, start: u64) -> Result<Vec<u8>> {
        let end = object.info().size.min(start + BLOB_BYTES as u64);
        let mut blob = Vec::with_capacity(usize::try_from(end - start).unwrap_or(BLOB_BYTES));
        let read_rest = async || {
            let mut chunks = pin!(object.clone().read(start + blob.len() as u64..end));
            while let Some(chunk) = chunks.try_next().await? {
                blob.extend_from_slice(&chunk);
                self.source.cluster.progress.advance(chunk.len() as u64);
                self.source.cluster.throttle(chunk.len() as u64).await;
            }
            Ok(())
        };
        self.source.retry_item(read_rest).await.map(|()| blob)
    }
}
