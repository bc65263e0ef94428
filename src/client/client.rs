//! [`Client`], the entry point for all requests.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_model::expiry::Ttl;
use quorate_model::objects::ObjectStore;
use quorate_model::registers::{Edit, Lock, UpdateResult, update, write_with_id};
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::replica::{Listing, ScanOrder};
use quorate_protocol::types::{Address, AddressError, HostPort, NodeId, PartitionId, TableName, WriteId};
use quorate_protocol::wire::{
    BackupQuality, BackupStatus, Decision, FailureCode, NodeStatus, RecordBackupRequest, UpdateRequest, ViewReply,
    WriteMode,
};

use crate::admin::AdminClient;
use crate::batch::Batch;
use crate::cert_reload;
use crate::error::ClientError;
use crate::item_store::ClientItemStore;
use crate::options::{ClientOptions, Quorums};
use crate::range::Range;
use crate::record::Record;
use crate::register::Add;
use crate::request::{Get, Put};
use crate::scan::Scan;
use crate::set::ValueSet;
use crate::shared::{ClientInner, poll_revocations, refresh_periodically};
use crate::touch::Touch;

/// The time to wait for a member's hint count, so that an unreachable member does not delay the caller.
const HINT_COUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// A client for one cluster. Clones are cheap and share connections, which close when the last clone is dropped.
#[derive(Clone)]
pub struct Client(pub(crate) Arc<ClientInner>);

impl Client {
    /// Connects to the cluster and fetches its member list and partition layout from the first seed node that responds.
    ///
    /// Must be called on a tokio runtime with the time and I/O drivers enabled. That runtime drives the connections and
    /// must keep running while the client is in use. Requests can be sent from other runtimes.
    pub async fn connect(options: ClientOptions) -> Result<Self, ClientError> {
        let credentials = options.credentials.clone();
        let inner = Arc::new(ClientInner::connect(options).await?);
        tokio::spawn(cert_reload::run(Arc::downgrade(&inner.dialer), credentials));
        tokio::spawn(refresh_periodically(Arc::downgrade(&inner)));
        tokio::spawn(poll_revocations(Arc::downgrade(&inner)));
        Ok(Self(inner))
    }

    /// Returns a builder for a read of one item.
    pub fn get(&self, address: Address) -> Get<'_> {
        Get::new(&self.0, address)
    }

    /// Returns a builder for a write of one item.
    ///
    /// Without a context, the value replaces the versions that a quorum has. With the context of a read, it replaces
    /// the versions that the read returned. With [`Put::sibling`], it replaces nothing. Concurrent writes are kept as
    /// siblings unless the table is last-writer-wins, but two writes without a context may replace each other.
    ///
    /// A `.cas` table applies writes in order, and accepts conditions such as [`Put::if_absent`].
    pub fn put(&self, address: Address, value: impl Into<Bytes>) -> Put<'_> {
        Put::new(&self.0, address, WriteMode::Replace, value.into())
    }

    /// Returns a builder for a delete of one item.
    ///
    /// The delete removes the versions that its context covers or, without a context, those that a quorum has when the
    /// delete arrives.
    pub fn delete(&self, address: Address) -> Put<'_> {
        Put::new(&self.0, address, WriteMode::DeleteCurrent, Bytes::new())
    }

    /// Returns a builder that changes only the expiry of an item or a record, to a [`Duration`] or a [`Ttl`].
    ///
    /// Siblings stay siblings, and an absent item stays absent. The quorums are always strict.
    pub fn touch(&self, address: Address, ttl: impl Into<Ttl>) -> Touch<'_> {
        Touch::new(&self.0, address, ttl.into())
    }

    /// Returns a builder that atomically adds `delta` to a counter in a `.cas` table.
    ///
    /// A counter is a value that holds a signed 64-bit integer in decimal. An absent item counts as 0.
    pub fn add(&self, address: Address, delta: i64) -> Add<'_> {
        Add::new(&self.0, address, delta)
    }

    /// Atomically changes an item of a `.cas` table as `function` decides from its value. The item keeps its expiry
    /// unless the function returns [`Edit::PutWithTtl`].
    ///
    /// The function runs again whenever another writer came first, and only its last run counts. It must not block.
    /// Concurrent calls for one item through this client and its clones run in order and share one write. If the future
    /// is dropped, the update may still be applied.
    ///
    /// # Errors
    /// Fails if a request fails, or if other writers came first for as long as the request timeout. The update may have
    /// been applied only if the error is [`ClientError::OutcomeUnknown`]; use [`Client::resolve`] to find out.
    pub async fn update(
        &self,
        address: Address,
        function: impl FnMut(Option<&Bytes>) -> Edit + Send + 'static,
    ) -> Result<UpdateResult, ClientError> {
        address.table().require_linearizable()?;
        let timeout = self.0.timeouts.request;
        Ok(update(&ClientItemStore::new(&self.0, timeout), address, timeout, function).await?)
    }

    /// Returns a builder that acquires the lock stored in an item of a `.cas` table.
    pub fn lock(&self, address: Address) -> Lock<ClientItemStore> {
        Lock::with_feed(ClientItemStore::new(&self.0, self.0.timeouts.request), address)
    }

    /// Settles a write to a `.cas` table whose outcome is unknown.
    ///
    /// Returns the outcome of the write if it has one. Otherwise ensures that it never applies, and returns
    /// [`Outcome::Canceled`](crate::Outcome::Canceled).
    ///
    /// # Errors
    /// The outcome stays unknown if no majority is reachable, or if the item has dropped the write's receipt. It keeps
    /// a receipt for five minutes, unless more than 1,024 callers write to it. No error settles the write.
    pub async fn resolve(&self, address: Address, write_id: WriteId) -> Result<Decision, ClientError> {
        address.table().require_linearizable()?;
        let request = UpdateRequest::new(address, write_id, Condition::None, Change::Resolve);
        Ok(write_with_id(&ClientItemStore::new(&self.0, self.0.timeouts.request), &request).await?)
    }

    /// Returns a builder for a batch of concurrent reads and writes.
    pub fn batch(&self) -> Batch<'_> {
        Batch::default()
    }

    /// Returns a builder that reads the items of one key in sort-key order, starting at the sort key of `first`.
    ///
    /// Each item has the consistency of a get, but the range is not a snapshot. To read the newest items first, start
    /// the sort keys with a timestamp and read in reverse.
    pub fn range(&self, first: Address) -> Range<'_> {
        Range::new(&self.0, first)
    }

    /// Returns a handle to the sorted set of values stored under one key.
    ///
    /// # Errors
    /// Fails if the table name or the key is invalid.
    pub fn values(&self, table: Bytes, key: Bytes) -> Result<ValueSet, AddressError> {
        ValueSet::new(&self.0, table, key)
    }

    /// Returns a builder that reads or updates a record, an item whose named attributes can be updated independently.
    pub fn record(&self, address: Address) -> Record<'_> {
        Record::new(&self.0, address)
    }

    /// Returns the object store, which runs in this process for backups and restores. Applications use the S3 API.
    ///
    /// Reading needs `read` on `bucket:*`, and writing needs `admin`.
    #[must_use]
    pub fn objects(&self) -> ObjectStore<ClientItemStore> {
        ObjectStore::new(ClientItemStore::for_objects(&self.0))
    }

    /// Returns the store on which data models run. Unlike [`Self::put`], it can write their internal tables.
    #[must_use]
    pub fn model_store(&self) -> ClientItemStore {
        ClientItemStore::new(&self.0, self.0.timeouts.request).by_model(true)
    }

    /// Returns a cursor over the item addresses of `table`, or of all tables if it is `None`.
    #[must_use]
    pub fn scan(&self, table: Option<&TableName>) -> Scan {
        Scan::new(&self.0, Listing::new(self.0.map().ring(), table))
    }

    /// Returns a cursor like [`Client::scan`] that covers only one partition.
    #[must_use]
    pub fn scan_partition(&self, partition: PartitionId, table: Option<&TableName>) -> Scan {
        Scan::new(&self.0, Listing::of_partition(self.0.map().ring(), partition, table))
    }

    /// Returns the order in which scans list the items of this cluster. It never changes.
    #[must_use]
    pub fn scan_order(&self) -> ScanOrder {
        ScanOrder::of(self.0.map().ring())
    }

    /// Generates a unique write ID. Keep it until the write is acknowledged: a retry with the same ID counts as the
    /// same write.
    #[must_use]
    pub fn next_write_id(&self) -> WriteId {
        self.0.next_write_id()
    }

    /// Returns the client's cached copy of the cluster's member list, partition layout ID and quorum settings.
    #[must_use]
    pub fn view(&self) -> ViewReply {
        self.0.map().view.clone()
    }

    /// Returns the default quorum settings for this client's requests.
    #[must_use]
    pub fn quorums(&self) -> Quorums {
        self.0.quorums
    }

    /// Returns the status of the node with the given name or ID, including the state of its peers.
    pub async fn status(&self, node: &str) -> Result<NodeStatus, ClientError> {
        let view = self.view();
        let member = view.roster.members().iter().find(|member| member.name == node || member.id.to_string() == node);
        let member = member.ok_or_else(|| ClientError::NoSuchNode(node.to_owned()))?;
        self.admin(member.id).await?.status().await
    }

    /// Returns the number of writes that await hinted handoff on the members that respond. A scan can miss such writes,
    /// because it queries only the owners of each partition.
    pub async fn pending_hints(&self) -> u64 {
        let map = self.0.map();
        let members = map.counted_nodes();
        let requests = members.map(|member| tokio::time::timeout(HINT_COUNT_TIMEOUT, self.status(&member.name)));
        join_all(requests).await.into_iter().flatten().flatten().map(|status| status.hints).sum()
    }

    /// Records `id` as the last verified backup in `repository`, for `quorate status` and the metrics. `age` is the
    /// time since the backup began. Requires `read` access to all tables and buckets.
    ///
    /// Every principal can see `repository`, so it must not contain a secret. A long name is shortened.
    ///
    /// # Errors
    /// Fails if a name contains a control character, or if no member can store the record. A retry is safe.
    pub async fn record_backup(
        &self,
        repository: &str,
        id: &str,
        quality: BackupQuality,
        age: Duration,
    ) -> Result<(), ClientError> {
        let called = Instant::now();
        let mut result = Err(ClientError::NoNodes);
        for member in self.0.map().nodes_by_preference() {
            let request = || RecordBackupRequest::new(repository, id, quality, age.saturating_add(called.elapsed()));
            match async { self.admin(member.id).await?.record_backup(&request()).await }.await {
                // A node's reason is more useful than a later failure to connect.
                Err(error) if error.code().is_none() && matches!(result, Err(ClientError::Rejected { .. })) => {}
                Err(error) if error.code().is_none_or(FailureCode::is_retryable) => result = Err(error),
                outcome => return outcome,
            }
        }
        result
    }

    /// Withdraws the record of each verified backup for whose ID `is_corrupt` holds, so that `quorate status` and the
    /// metrics ask for a new one. Requires the same access as [`Self::record_backup`], and fails like it.
    pub async fn record_corrupt_backups(&self, is_corrupt: impl Fn(&str) -> bool) -> Result<(), ClientError> {
        let (backups, _) = self.last_backups().await?;
        for backup in backups.iter().filter(|backup| !backup.quality.is_corrupt && is_corrupt(&backup.id)) {
            let quality = BackupQuality { is_corrupt: true, ..BackupQuality::default() };
            self.record_backup(&backup.repository, &backup.id, quality, Duration::ZERO).await?;
        }
        Ok(())
    }

    /// Returns the last verified backup in `repository`, and the time between two scheduled backups.
    pub async fn backup_schedule(&self, repository: &str) -> Result<(Option<BackupStatus>, Duration), ClientError> {
        let name = RecordBackupRequest::new(repository, "", BackupQuality::default(), Duration::ZERO).repository;
        let (backups, interval) = self.last_backups().await?;
        Ok((backups.into_iter().find(|backup| backup.repository == name), interval.ok_or(ClientError::NoNodes)?))
    }

    /// Returns the last verified backup of each repository, and the shortest backup interval that a member reports.
    async fn last_backups(&self) -> Result<(Vec<BackupStatus>, Option<Duration>), ClientError> {
        let readings = self.read_member_clocks().await?;
        let interval = readings.iter().filter_map(|reading| reading.status.backup_interval()).min();
        let mut backups: Vec<_> = readings.into_iter().filter_map(|reading| reading.status.backups).flatten().collect();
        // A member can be a minute behind.
        backups.sort_by(|a, b| a.repository.cmp(&b.repository).then(b.started.cmp(&a.started)));
        backups.dedup_by(|a, b| a.repository == b.repository);
        Ok((backups, interval))
    }

    /// Opens a connection for administrative requests to a member, sharing this client's UDP socket.
    ///
    /// A member that the client knows as a seed with another address is also tried there. An out node that is
    /// down fails early, with [`ClientError::Out`].
    pub async fn admin(&self, node: NodeId) -> Result<AdminClient, ClientError> {
        let map = self.0.map();
        let member = map.node(node).ok_or_else(|| ClientError::NoSuchNode(node.to_string()))?;
        let connect =
            |address| AdminClient::connect_with(self.0.dialer.clone(), address, Some(node), self.0.timeouts.connect);
        if member.is_up() {
            return connect(member.address.clone()).await;
        }
        if let Some(seed) = member.seed_address().map(HostPort::from).filter(|seed| *seed != member.address)
            && let Ok(admin) = map.out.dial(node, connect(seed)).await
        {
            return Ok(admin);
        }
        // The failure of the control connection makes the client ask for the member's new address.
        member.open();
        map.out.dial(node, connect(member.address.clone())).await
    }

    /// Fetches the cluster's member list and partition layout again. This happens automatically when a node reports
    /// that the client's copy is stale, and while a node is unreachable.
    pub async fn refresh(&self) -> Result<(), ClientError> {
        self.0.refresh().await
    }

    /// Closes the connections of this client and its clones, and briefly waits for the nodes to be notified.
    ///
    /// Requests in flight fail. Calling this is optional, because nodes eventually time out abandoned connections.
    pub async fn close(self) {
        self.0.dialer.close().await;
    }
}
