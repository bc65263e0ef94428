//! The [`ItemStore`] on which the data models run inside a node.

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt::Debug;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_model::feed::{FeedCluster, FeedStore};
use quorate_model::item_store::{Attempt, ItemStore, ScanStore, TimedItemStore};
use quorate_model::registers::{RegisterSession, RegisterStore, SpawningStore, WriteError, share_get};
use quorate_pki::Role;
use quorate_protocol::access::{AccessLevel, Overhead, Resource};
use quorate_protocol::formats::GatedFix;
use quorate_protocol::replica::ScanOrder;
use quorate_protocol::types::{
    Address, Instant, OBJECTS_TABLE, PartitionId, TableClass, TableName, VERSIONS_TABLE, WallTime,
};
use quorate_protocol::wire::{
    ChangesReply, ChangesRequest, Failure, FailureCause, FailureCode, GetReply, GetRequest, LogStart, PutReply,
    PutRequest, RangeReply, RangeRequest, ScanReply, ScanRequest, UpdateReply, UpdateRequest, WaitRequest,
    WritePurpose,
};

use crate::request_record::RequestRecorder;
use crate::system::random;
use crate::{ClientIdentity, MemoryCharge, ShardClient, StorageMeter};

/// The size of a receipt in a linearizable item.
const RECEIPT_BYTES: u64 = 37;

/// The memory budgets and counters of a front end, as far as a [`NodeItemStore`] updates them.
pub trait StoreAccounting: Debug + Send + Sync {
    /// Returns a future that ends when `client` may make another read, if reads are limited. An error fails the read.
    fn admit_read<'a>(&'a self, _client: &'a ClientIdentity) -> Option<BoxFuture<'a, Result<(), Failure>>> {
        None
    }

    /// Charges an item that was read to the memory quota of `client`. An error fails the read.
    fn charge_reply(&self, _client: &ClientIdentity, _reply: &GetReply) -> Result<(), Failure> {
        Ok(())
    }

    /// Charges an item or a page of a feed log to `client` for as long as it exists. An error fails the request.
    fn charge_until_dropped(&self, _client: &ClientIdentity, _bytes: usize) -> Result<Option<MemoryCharge>, Failure> {
        Ok(None)
    }

    /// Implements [`RegisterStore::try_reserve_write`]. By default, there is no memory for concurrent writes.
    fn try_reserve_write(&self, _client: &ClientIdentity, _bytes: usize) -> Option<MemoryCharge> {
        None
    }

    /// Implements [`ItemStore::report_undecodable`].
    fn report_undecodable(&self, _address: &Address, _error: &dyn Error) {}
}

/// An [`ItemStore`] that sends requests through a [`ShardClient`] on behalf of one client.
#[derive(Debug, Clone)]
pub struct NodeItemStore {
    shards: Arc<ShardClient>,
    client: ClientIdentity,
    /// The time limit of each request, including its retries.
    timeout: Duration,
    /// The deadline of all requests together.
    deadline: Option<Instant>,
    /// The start of the operation, if its age limits the time of its linearizable requests.
    started: Option<Instant>,
    accounting: Option<Arc<dyn StoreAccounting>>,
    /// The meter of the bucket for which the store writes, if that has a storage quota.
    bucket_meter: Option<Arc<StorageMeter>>,
    purpose: WritePurpose,
    /// The record of the request that created the store, which another task may use.
    recorder: Option<RequestRecorder>,
}

impl NodeItemStore {
    /// The time limit of a request whose client cannot choose one. It is generous because one object takes many
    /// requests, as in the Rust client.
    pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

    /// The least time limit under [`Self::with_growing_timeout`]. It leaves room for one retry after the time that the
    /// HTTP API allows by default.
    pub const INITIAL_TIMEOUT: Duration = Duration::from_secs(3);

    /// Creates a store whose requests count against the quota of `client`, and may each take `timeout`.
    pub fn new(shards: Arc<ShardClient>, client: ClientIdentity, timeout: Duration) -> Self {
        Self {
            shards,
            client,
            timeout,
            deadline: None,
            started: None,
            accounting: None,
            bucket_meter: None,
            purpose: WritePurpose::Store,
            recorder: RequestRecorder::current(),
        }
    }

    /// Creates a store for the node's own background tasks.
    pub fn for_node(shards: Arc<ShardClient>) -> Self {
        let client = ClientIdentity::Principal(Role::Node(shards.backend.node()));
        Self::new(shards, client, Self::DEFAULT_TIMEOUT)
    }

    /// Makes the timeout apply to all requests together, starting now.
    #[must_use]
    pub fn with_shared_timeout(self) -> Self {
        Self { deadline: Some(self.instant().after(self.timeout)), ..self }
    }

    /// Lets a linearizable request take only as long as the operation has taken so far, starting now.
    ///
    /// A short operation then fails quickly without a majority, whatever the reason, and its client can try another
    /// node. A long one, which is costly to start again, outlasts an outage.
    #[must_use]
    pub fn with_growing_timeout(self) -> Self {
        Self { started: Some(self.instant()), ..self }
    }

    /// Reports the store's use of memory to `accounting`.
    #[must_use]
    pub fn with_accounting(self, accounting: Arc<dyn StoreAccounting>) -> Self {
        Self { accounting: Some(accounting), ..self }
    }

    /// Counts the overhead of all writes in the meter of a bucket.
    #[must_use]
    pub fn with_bucket_meter(self, bucket_meter: Option<Arc<StorageMeter>>) -> Self {
        Self { bucket_meter, ..self }
    }

    /// Counts the overhead of a write of the object store, with the `value` that it stores, if any.
    ///
    /// Every record that is not a version or an upload counts as a tombstone from the start, because object GC
    /// deletes it without a meter.
    fn add_overhead(&self, address: &Address, value: Option<&Bytes>) {
        let is_measured = [OBJECTS_TABLE, VERSIONS_TABLE].contains(&address.table().as_str());
        // A background job serves all buckets. The key of a version or an upload is the name of its bucket.
        let find_meter = || {
            let bucket = str::from_utf8(address.key()).ok().filter(|_| is_measured)?;
            self.shards.backend.bucket_meter(bucket)
        };
        let Some(meter) = self.bucket_meter.clone().or_else(find_meter) else { return };
        let record = Overhead::record_bytes(address) as u64;
        let value_bytes = value.map_or(0, Bytes::len) as u64;
        if value.is_some() && is_measured {
            meter.add_overhead(Overhead::Unmeasured, record + value_bytes);
            meter.add_overhead(Overhead::Receipts, RECEIPT_BYTES);
        } else if TableClass::of(address.table().as_bytes()).holds_chunks() {
            meter.add_overhead(Overhead::Garbage, value_bytes);
            meter.add_overhead(Overhead::Tombstones, record);
        } else {
            meter.add_overhead(Overhead::Tombstones, record + value_bytes);
        }
    }

    /// Returns the time limit of the next request for `table`.
    fn next_timeout(&self, table: &[u8]) -> Duration {
        let remaining = self.deadline.map(|deadline| deadline.since(self.instant()));
        let started = self.started.filter(|_| TableName::is_linearizable_name(table));
        let earned = started.map(|started| self.instant().since(started).max(Self::INITIAL_TIMEOUT));
        remaining.into_iter().chain(earned).fold(self.timeout, Duration::min)
    }

    /// Runs a request to a shard as a part of the store's user request.
    fn recorded<F: Future>(&self, request: F) -> impl Future<Output = F::Output> + use<F> {
        RequestRecorder::scope_of(self.recorder.clone(), request)
    }

    async fn admit_read(&self) -> Result<(), Failure> {
        match self.accounting.as_ref().and_then(|accounting| accounting.admit_read(&self.client)) {
            Some(admission) => admission.await,
            None => Ok(()),
        }
    }

    fn charge_reply(&self, reply: &GetReply) -> Result<(), Failure> {
        self.accounting.as_ref().map_or(Ok(()), |accounting| accounting.charge_reply(&self.client, reply))
    }

    fn charge_item(&self, mut reply: GetReply) -> Result<GetReply, Failure> {
        self.charge_reply(&reply)?;
        let bytes = reply.token.len() + reply.versions.iter().map(|version| version.value.len()).sum::<usize>();
        self.attach_charge(&mut reply.token, bytes)?;
        Ok(reply)
    }

    /// Makes `part` hold the charge for the reply of `bytes` to which it belongs.
    fn attach_charge(&self, part: &mut Bytes, bytes: usize) -> Result<(), Failure> {
        if let Some(accounting) = &self.accounting
            && let Some(charge) = accounting.charge_until_dropped(&self.client, bytes)?
        {
            *part = charge.attach(std::mem::take(part));
        }
        Ok(())
    }
}

impl ItemStore for NodeItemStore {
    type Error = Failure;

    const HAS_NODE_CLOCK: bool = true;

    async fn get(&self, request: GetRequest) -> Result<GetReply, Failure> {
        self.admit_read().await?;
        let reply = self
            .recorded(self.shards.get(&self.client, &request, self.next_timeout(request.address.table().as_bytes())))
            .await?;
        self.charge_item(reply)
    }

    async fn put(&self, request: PutRequest) -> Result<PutReply, Failure> {
        self.put_attempt(request, Attempt::First).await
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeReply, Failure> {
        let reply = self
            .recorded(self.shards.range(&self.client, &request, self.next_timeout(request.first.table().as_bytes())))
            .await?;
        reply.items.iter().filter_map(|(_, item)| item.as_ref()).try_for_each(|item| self.charge_reply(item))?;
        Ok(reply)
    }

    fn report_undecodable(&self, address: &Address, error: &dyn Error) {
        if let Some(accounting) = &self.accounting {
            accounting.report_undecodable(address, error);
        }
    }

    fn now(&self) -> WallTime {
        self.shards.backend.now()
    }

    /// Nothing is old enough until another member's clock is known.
    fn expiry_time(&self) -> WallTime {
        self.shards.backend.agreed_time().unwrap_or_default()
    }

    fn start_time(&self) -> WallTime {
        self.shards.backend.start_time()
    }

    fn earliest_time(&self) -> WallTime {
        self.shards.backend.earliest_time()
    }

    fn instant(&self) -> Instant {
        self.shards.backend.instant()
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    fn random_id(&self) -> u128 {
        u128::from_be_bytes(random())
    }
}

impl ScanStore for NodeItemStore {
    fn scan_order(&self) -> Result<ScanOrder, Failure> {
        Ok(ScanOrder::of(&self.shards.backend.view().ok_or_else(Failure::uninitialized)?.layout))
    }

    async fn scan(&self, request: ScanRequest) -> Result<ScanReply, Failure> {
        self.admit_read().await?;
        self.recorded(self.shards.scan(&self.client, &request, self.next_timeout(&request.table))).await
    }

    async fn empty_partitions(&self, request: ScanRequest) -> BTreeSet<PartitionId> {
        let timeout = self.next_timeout(&request.table);
        self.recorded(self.shards.empty_partitions(&self.client, &request, timeout)).await.unwrap_or_default()
    }
}

impl FeedStore for NodeItemStore {
    fn feed_cluster(&self) -> Result<FeedCluster, Failure> {
        let view = self.shards.backend.view().ok_or_else(Failure::uninitialized)?;
        // A cursor with write-offs has a new format, and its client may present it to any node.
        let is_enabled = view.formats.enables(GatedFix::WrittenOffLogs);
        Ok(FeedCluster {
            id: view.cluster,
            written_off: view.layout.written_off().filter(|_| is_enabled).collect(),
            members: view.roster.members().iter().map(|member| member.id).collect(),
            replicas: view.replicas(),
        })
    }

    async fn changes(&self, request: ChangesRequest) -> Result<ChangesReply, Failure> {
        let idle_at = self.instant().after(request.wait() / 2);
        let mut reply = self.shards.changes(&self.client, &request, self.timeout).await?;
        // Count a poll that ended early without entries. An idle poll is free, and entries are counted by their reads.
        if request.start != LogStart::End && reply.entries.is_empty() && self.instant() < idle_at {
            self.admit_read().await?;
        }
        let bytes = reply.entries.iter().map(|entry| size_of_val(entry) + entry.key.len() + entry.sort.len()).sum();
        if let Some(entry) = reply.entries.last_mut() {
            self.attach_charge(&mut entry.key, bytes)?;
        }
        // The grant may have been revoked during the wait.
        if let ClientIdentity::Principal(principal) = &self.client {
            self.shards.backend.authorize(principal, Resource::table(&request.table), AccessLevel::Read)?;
        }
        Ok(reply)
    }
}

impl RegisterStore for NodeItemStore {
    async fn send_update(&self, request: &UpdateRequest, attempt: Attempt) -> Result<UpdateReply, WriteError<Failure>> {
        self.add_overhead(&request.address, request.change.value());
        self.recorded(self.shards.update(
            &self.client,
            request,
            attempt,
            self.next_timeout(request.address.table().as_bytes()),
        ))
        .await
    }

    async fn get_shared(&self, address: Address) -> Result<GetReply, Failure> {
        let timeout = self.next_timeout(address.table().as_bytes());
        share_get(&self.with_timeout(timeout).with_shared_timeout(), address, timeout / 2).await
    }

    fn enables(&self, fix: GatedFix) -> bool {
        self.shards.backend.view().is_some_and(|view| view.formats.enables(fix))
    }

    async fn guess(&self, address: &Address) -> Option<GetReply> {
        let reply = self
            .recorded(self.shards.guess(&self.client, address, self.next_timeout(address.table().as_bytes())))
            .await?;
        self.charge_item(reply).ok()
    }

    async fn wait_for_change(&self, request: &WaitRequest) -> bool {
        self.recorded(self.shards.wait(&self.client, request)).await.is_ok()
    }

    async fn run_cleanup(&self, cleanup: impl Future<Output = ()> + Send + 'static) {
        let Ok(permit) = self.shards.cleanup_slots.clone().try_acquire_owned() else { return cleanup.await };
        self.spawn(async move {
            cleanup.await;
            drop(permit);
        });
    }

    fn session(&self) -> &RegisterSession {
        &self.shards.session
    }

    fn with_purpose(&self, purpose: WritePurpose) -> Self {
        Self { purpose, ..self.clone() }
    }

    fn purpose(&self) -> WritePurpose {
        self.purpose
    }

    fn try_reserve_write(&self, bytes: usize) -> Option<impl Send> {
        self.accounting.as_ref()?.try_reserve_write(&self.client, bytes)
    }

    fn client_id(&self) -> u64 {
        BuildHasherDefault::<DefaultHasher>::default().hash_one(&self.client)
    }

    fn local_error(failure: Failure) -> Failure {
        failure
    }
}

impl SpawningStore for NodeItemStore {
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        crate::spawn(task);
    }

    /// The worker threads of a node run until it stops, so they count as one executor. They then share the queue of an
    /// item instead of competing for it.
    fn executor_id(&self) -> u64 {
        0
    }

    fn report_queue_wait(&self, address: &Address, ahead: usize, since: Instant) {
        self.shards.backend.record_write_queue(address, ahead);
        if let Some(recorder) = &self.recorder {
            recorder.update(|record| record.add_queue_wait(since, self.instant()));
        }
    }
}

impl TimedItemStore for NodeItemStore {
    fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout: timeout.min(self.timeout), ..self.clone() }
    }

    async fn put_attempt(&self, request: PutRequest, attempt: Attempt) -> Result<PutReply, Failure> {
        let timeout = self.next_timeout(request.address.table().as_bytes());
        self.add_overhead(&request.address, Some(&request.value));
        self.recorded(self.shards.put(&self.client, request, attempt, timeout)).await
    }

    async fn guess_ordinary(&self, address: &Address) -> Option<GetReply> {
        self.guess(address).await
    }

    fn failure_code(failure: &Failure) -> Option<FailureCode> {
        (failure.cause != FailureCause::MalformedReply).then_some(failure.code)
    }

    fn lists_copies(failure: &Failure) -> bool {
        !failure.stored.is_empty()
    }

    fn is_unavailable(failure: &Failure) -> bool {
        Self::failure_code(failure).is_some_and(FailureCode::is_retryable)
    }
}
