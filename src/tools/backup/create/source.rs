//! The data that a backup reads: a snapshot or the live cluster. Tells unreadable items from outages.

use std::cell::OnceCell;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::{Address, ClientError, ClientItemStore, Scan, Snapshot};
use quorate_dynamodb::{CommittedTransactions, ErrorKind};
use quorate_model::item_store::{ItemStore as _, ScanStore as _};
use quorate_model::objects::{ObjectError, ObjectStore};
use quorate_protocol::types::{Consistency, OBJECTS_TABLE, PartitionId};
use quorate_protocol::wire::{FailureCode, GetReply, GetRequest, RangeRequest, ScanRequest};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::Instant;

use super::fetch::PendingEntry;
use crate::PARTITION_CONCURRENCY;
use crate::cluster::{Cluster, is_transient};
use crate::error::{BackupError, Result};

/// The time for which a read fails before the backup asks whether its item is unreadable, or its snapshot lost.
const PATIENCE: Duration = Duration::from_secs(3);
/// The number of concurrent reads of batches. Each reply can have a megabyte.
const BATCHES_MAX: usize = 16;

/// The reader of a backup's items.
pub(super) struct Source<'a> {
    pub(super) cluster: &'a Cluster<'a>,
    pub(super) snapshot: Option<&'a Snapshot>,
    pub(super) store: ClientItemStore,
    pub(super) objects: ObjectStore<ClientItemStore>,
    /// Empty for live data, in which no intent counts.
    pub(super) transactions: CommittedTransactions,
    /// The live cluster, if this is a snapshot.
    live: Option<Box<Self>>,
    /// The time for which the backup waits for unreadable items, from the first one on.
    grace: Duration,
    first_unreadable: OnceCell<Instant>,
    batches: Semaphore,
    /// The start of the last probe that succeeded.
    probed_at: Mutex<Option<Instant>>,
}

impl<'a> Source<'a> {
    pub(super) fn new(cluster: &'a Cluster<'a>, snapshot: Option<&'a Snapshot>, grace: Duration) -> Self {
        let store = snapshot.map_or_else(|| cluster.client.model_store(), Snapshot::store);
        Self {
            cluster,
            snapshot,
            objects: ObjectStore::new(store.clone()),
            store,
            transactions: CommittedTransactions::default(),
            live: snapshot.map(|_| Box::new(Self::new(cluster, None, grace))),
            grace,
            first_unreadable: OnceCell::new(),
            batches: Semaphore::new(BATCHES_MAX),
            probed_at: Mutex::new(None),
        }
    }

    pub(super) fn scan(&self, partition: PartitionId) -> Scan {
        match self.snapshot {
            Some(snapshot) => snapshot.scan_partition(partition),
            None => self.cluster.client.scan_partition(partition, None),
        }
    }

    /// Like [`Cluster::retry`], but gives up a snapshot that stays unreadable. Another one may have other holders.
    pub(super) async fn retry<T>(&self, attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
        if self.snapshot.is_none() {
            return self.cluster.retry(attempt).await;
        }
        self.retry_briefly(attempt).await?.map_err(|error| BackupError::SnapshotLost(Box::new(error)))
    }

    /// Runs `read`, whose requests use [`Self::retry_item`], until its item is readable or the grace has ended. Disks
    /// have errors that pass, and the nodes repair a corrupt copy once a live read has found it.
    pub(super) async fn read_patiently<T>(&self, read: impl AsyncFn(&Self) -> Result<T>) -> Result<T> {
        loop {
            let error = match read(self).await {
                Err(BackupError::Unreadable(error)) => error,
                result => return result,
            };
            let since = self.first_unreadable.get_or_init(Instant::now);
            if let Some(live) = &self.live {
                match Box::pin(read(live)).await {
                    // An owner that is no holder has an intact copy, or the item has been replaced.
                    Ok(_) => return Err(BackupError::SnapshotLost(error)),
                    Err(BackupError::Unreadable(_)) => {}
                    Err(other) => return Err(other),
                }
            }
            if !is_transient(&error) || since.elapsed() >= self.grace {
                return Err(BackupError::Unreadable(error));
            }
        }
    }

    /// Like [`Self::read_patiently`], for an item that one call reads.
    pub(super) async fn read_item<T>(&self, attempt: impl AsyncFn(&Self) -> Result<T>) -> Result<T> {
        self.read_patiently(async |source| source.retry_item(async || attempt(source).await).await).await
    }

    /// Like [`Self::retry`], for the read of one item. Fails with [`BackupError::Unreadable`] if the item cannot be
    /// decoded, or if it stays unreadable both before and after all partitions have answered.
    pub(super) async fn retry_item<T>(&self, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
        let mut has_probed = false;
        loop {
            let error = match self.retry_briefly(&mut attempt).await {
                Ok(Ok(item)) => return Ok(item),
                Ok(Err(error)) => error,
                Err(error) if is_malformed(&error) => return Err(BackupError::Unreadable(Box::new(error))),
                Err(error) => return Err(error),
            };
            Box::pin(self.probe()).await?;
            if std::mem::replace(&mut has_probed, true) {
                return Err(BackupError::Unreadable(Box::new(error)));
            }
        }
    }

    /// Retries for [`PATIENCE`], and then returns the failure as the inner error. Overload does not count.
    async fn retry_briefly<T>(&self, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<Result<T>> {
        let patience = PATIENCE.min(self.cluster.retry_for);
        let mut first_failure = None;
        self.cluster
            .retry(async || match attempt().await {
                Err(error) if self.snapshot.is_some_and(|snapshot| snapshot.reader().is_lost()) => {
                    Err(BackupError::SnapshotLost(Box::new(error)))
                }
                Err(error) if is_transient(&error) && !is_overload(&error) => {
                    let is_over = first_failure.get_or_insert_with(Instant::now).elapsed() >= patience;
                    if is_over { Ok(Err(error)) } else { Err(error) }
                }
                result => result.map(Ok),
            })
            .await
    }

    /// Waits until every partition can be listed. The chunks of an object can be in any of them.
    async fn probe(&self) -> Result<()> {
        let called = Instant::now();
        let mut probed_at = self.probed_at.lock().await;
        if probed_at.is_some_and(|time| time >= called) {
            return Ok(());
        }
        let started = Instant::now();
        let list = async |partition| {
            let table = Bytes::from(OBJECTS_TABLE);
            let request = ScanRequest { partition, limit: 1, table, after: Bytes::new(), use_quorum: true };
            self.retry(async || Ok(self.store.scan(request.clone()).await.map(drop)?)).await
        };
        stream::iter(self.cluster.partitions()).map(Ok).try_for_each_concurrent(PARTITION_CONCURRENCY, list).await?;
        *probed_at = Some(started);
        Ok(())
    }

    /// Reads one item.
    pub(super) async fn read(&self, pending: &PendingEntry) -> Result<GetReply> {
        let PendingEntry { address, listed_hash, .. } = pending;
        self.retry_item(async || {
            if let Some(snapshot) = self.snapshot {
                return Ok(Box::pin(snapshot.read(&[(address, *listed_hash)])).await?.remove(0).reply);
            }
            self.get(address).await
        })
        .await
    }

    /// Reads one item from a quorum, without a retry.
    pub(super) async fn get(&self, address: &Address) -> Result<GetReply> {
        Ok(self.store.get(GetRequest { address: address.clone(), consistency: Self::consistency(address) }).await?)
    }

    /// Reads several items with one request: any of a partition from a snapshot, or else neighbors under one key.
    /// Returns `None` for each that must be read by itself, as all must if one is unreadable.
    pub(super) async fn read_batch(&self, batch: &[PendingEntry]) -> Result<Vec<Option<GetReply>>> {
        let [first, _, ..] = batch else { return Ok(vec![None; batch.len()]) };
        let _permit = self.batches.acquire().await.expect("the semaphore is never closed");
        let read = async || -> Result<_> {
            if let Some(snapshot) = self.snapshot {
                let items: Vec<_> = batch.iter().map(|pending| (&pending.address, pending.listed_hash)).collect();
                return Ok(snapshot.read(&items).await?.into_iter().map(|item| Some(item.reply)).collect());
            }
            let limit = batch.len().try_into().unwrap_or(u16::MAX);
            let consistency = Self::consistency(&first.address);
            let range = RangeRequest { limit, consistency, ..RangeRequest::from(first.address.clone()) };
            let mut page = self.store.range(range).await?.items;
            let mut take =
                |sort| page.binary_search_by_key(&sort, |item| item.0.clone()).ok().and_then(|at| page[at].1.take());
            Ok(batch.iter().map(|pending| take(pending.address.sort().clone())).collect())
        };
        self.cluster
            .retry(async || match read().await {
                Err(error) if !is_overload(&error) => Ok(vec![None; batch.len()]),
                result => result,
            })
            .await
    }

    /// Returns the quorum at which a live read sees every write that a write quorum of owners has.
    fn consistency(address: &Address) -> Consistency {
        Consistency::strict(if address.table().is_linearizable() { 0 } else { Consistency::OVERLAPPING })
    }
}

fn is_overload(error: &BackupError) -> bool {
    match error {
        BackupError::Client(error) => error.code() == Some(FailureCode::Overloaded),
        BackupError::DynamoDb(error) => error.kind == ErrorKind::Throttling,
        _ => false,
    }
}

/// Returns whether the cluster has answered, but with data that cannot be used.
fn is_malformed(error: &BackupError) -> bool {
    match error {
        BackupError::Client(error) => matches!(**error, ClientError::Corrupt { .. }),
        BackupError::DynamoDb(error) => error.kind == ErrorKind::InternalServerError,
        BackupError::Object(error) => matches!(
            error,
            ObjectError::Incomplete { .. }
                | ObjectError::Record(_)
                | ObjectError::UndecodableHead(_)
                | ObjectError::UndecodableVersion(..)
        ),
        _ => false,
    }
}
