//! Reads new and changed items and objects from the cluster.

use std::collections::VecDeque;
use std::hash::Hash as _;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::{Address, Value, Versions};
use quorate_dynamodb::CommittedTransactions;
use quorate_model::objects::{ObjectPath, object_at};
use quorate_protocol::types::TableOwner;
use quorate_protocol::version::Version;
use quorate_protocol::wire::{GetReply, PIN_READ_KEYS_MAX};
use xxhash_rust::xxh3::Xxh3Default;

use super::base::BaseEntry;
use super::object::{History, ObjectFetcher};
use super::source::Source;
use super::writer::Uploader;
use crate::cluster::REQUEST_CONCURRENCY;
use crate::error::{BackupError, Result};
use crate::segment::{EntryData, EntryRole, INLINE_OBJECT_BYTES_MAX, IndexEntry, StoredValue};

/// The maximum number of items per range read.
const RANGE_ITEMS_MAX: usize = 250;
/// The number of concurrent reads of the items that a batch has not returned.
pub(super) const SINGLE_READS_MAX: usize = 8;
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
    /// The entry that the base had for the item, the object or its current version.
    pub(super) previous: Option<BaseEntry>,
    /// The next entries that the base had for this address, up to a limit.
    pub(super) older: VecDeque<BaseEntry>,
    /// Whether no unchanged item lies between the previous pending entry and this one.
    pub(super) is_adjacent: bool,
}

/// The new entry of an item or object, or `None` if it was deleted after the scan.
pub(super) type FetchedEntry = Option<(IndexEntry, EntryData)>;

/// The result of reading a pending entry.
pub(super) struct FetchedItem {
    /// The entry of the item, the object or its current version. The error is that of an unreadable one.
    pub(super) entry: Result<FetchedEntry>,
    /// The other versions, if this is a versioned object.
    pub(super) history: Option<Box<History>>,
}

impl From<Result<FetchedEntry>> for FetchedItem {
    fn from(entry: Result<FetchedEntry>) -> Self {
        Self { entry, history: None }
    }
}

/// Separates the error of an unreadable item, which becomes the inner one, from those that end the backup.
pub(super) fn split_unreadable<T>(result: Result<T>) -> Result<Result<T>> {
    match result {
        Err(BackupError::Unreadable(error)) => Ok(Err(*error)),
        result => result.map(Ok),
    }
}

impl PendingEntry {
    fn is_object(&self) -> bool {
        TableOwner::of(self.address.table().as_bytes()) == TableOwner::ObjectStore
    }

    /// Estimates the memory that the entry needs once it has been read.
    pub(super) fn memory_bytes(&self) -> u64 {
        let keys = (self.address.key().len() + self.address.sort().len()) as u64;
        let entries = (ENTRY_OVERHEAD_BYTES + keys) * (1 + self.older.len() as u64);
        entries + if self.is_object() { INLINE_OBJECT_BYTES_MAX } else { self.record_bytes }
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
        let mut versions = Versions::from(reply).without_deleted_attributes();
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
        let address = self.address.clone();
        Some((IndexEntry { address, role: EntryRole::Whole, hash, values: count, size, blobs: None }, data))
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
    /// Returns one result for each of `pending`, in the same order.
    pub(super) async fn fetch(&self, pending: &[PendingEntry]) -> Result<Vec<FetchedItem>> {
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

    async fn fetch_batch(&self, batch: &[PendingEntry]) -> Result<Vec<FetchedItem>> {
        let bytes = |group: &[PendingEntry]| group.iter().map(|pending| pending.record_bytes).sum();
        for group in batch.chunk_by(PendingEntry::shares_range_with) {
            self.source.cluster.throttle(bytes(group)).await;
        }
        // The rare paths are boxed, so that the future of a single item stays small.
        let replies = Box::pin(self.source.read_batch(batch)).await?;
        let fetch = async |(pending, reply): (&PendingEntry, Option<GetReply>)| {
            let Self { source, uploader } = *self;
            let fetched = if let Some(reply) = reply {
                Ok(Ok(pending.with_reply(reply, &source.transactions)).into())
            } else if let Some((bucket, name)) = object_at(&pending.address) {
                Box::pin(ObjectFetcher { source, uploader, pending, object: ObjectPath::new(&bucket, &name) }.fetch())
                    .await
            } else {
                let read = async |source: &Source<'_>| {
                    Ok(pending.with_reply(source.read(pending).await?, &source.transactions))
                };
                split_unreadable(Box::pin(source.read_patiently(read)).await).map(FetchedItem::from)
            };
            fetched.map_err(|error| error.for_item(&pending.address))
        };
        let fetched =
            stream::iter(batch.iter().zip(replies)).map(fetch).buffered(SINGLE_READS_MAX).try_collect().await?;
        self.source.cluster.progress.advance(bytes(batch));
        Ok(fetched)
    }
}
