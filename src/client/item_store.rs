//! The client's implementation of `ItemStore`, on which the data models are built.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use quorate_model::feed::{FeedCluster, FeedStore};
use quorate_model::item_store::{Attempt, ItemStore, ScanStore, TimedItemStore, drop_corrupt_items};
use quorate_model::objects::require_known;
use quorate_model::registers::{RegisterSession, RegisterStore, SpawningStore, WriteError};
use quorate_model::snapshot::{PinStore, SnapshotReader};
use quorate_protocol::formats::GatedFix;
use quorate_protocol::register::Change;
use quorate_protocol::replica::ScanOrder;
use quorate_protocol::types::{self, Address, NodeId, PartitionId, WallTime};
use quorate_protocol::wire::{
    ChangesReply, ChangesRequest, Failure, FailureCode, GetReply, GetRequest, Kind, PinAction, PinAddress, PutReply,
    PutRequest, RangeReply, RangeRequest, ScanReply, ScanRequest, SnapshotRequest, UpdateReply, UpdateRequest,
    WritePurpose, decode_control,
};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use crate::connection::RequestKind;
use crate::error::ClientError;
use crate::request::{check_size, read, write};
use crate::retry::{RetryingRequest, retry_delay};
use crate::shared::ClientInner;
use crate::snapshot;
use crate::watch::poll_log;

/// Timeout for each request of an object operation, including retries.
///
/// One failed request wastes all earlier work on the object, so the timeout is long enough for a node to restart.
const OBJECTS_TIMEOUT: Duration = Duration::from_secs(30);

/// An `ItemStore` that reads and writes items through a client's connections.
#[derive(Clone)]
pub struct ClientItemStore {
    shared: Arc<ClientInner>,
    /// Whether writes may modify the tables of the object store and of the DynamoDB API.
    by_model: bool,
    /// Timeout for each request, including retries.
    request_timeout: Duration,
    /// Overall deadline for all requests.
    deadline: Option<Instant>,
    purpose: WritePurpose,
    /// The snapshot that all reads see.
    snapshot: Option<Arc<SnapshotReader>>,
}

impl ClientItemStore {
    /// Creates a handle for reading and writing items through the client, with a separate timeout for each request.
    pub(crate) fn new(shared: &Arc<ClientInner>, request_timeout: Duration) -> Self {
        let shared = shared.clone();
        Self { shared, by_model: false, request_timeout, deadline: None, purpose: WritePurpose::Store, snapshot: None }
    }

    /// Creates a handle for reading and writing items. All of its requests must finish within `timeout` from now.
    pub(crate) fn with_total_timeout(shared: &Arc<ClientInner>, timeout: Duration) -> Self {
        Self { deadline: Some(Instant::now() + timeout), ..Self::new(shared, timeout) }
    }

    /// Creates a handle for reading and writing items that may also modify the tables of data models.
    pub(crate) fn for_objects(shared: &Arc<ClientInner>) -> Self {
        Self { by_model: true, ..Self::new(shared, OBJECTS_TIMEOUT) }
    }

    /// Sets whether writes may modify the tables of data models.
    pub(crate) fn by_model(self, by_model: bool) -> Self {
        Self { by_model, ..self }
    }

    /// Returns a store that reads a snapshot, and refuses writes.
    pub(crate) fn at(self, snapshot: Arc<SnapshotReader>) -> Self {
        Self { snapshot: Some(snapshot), ..self }
    }

    /// Reads a page of a scan that also lists the deleted items.
    pub(crate) async fn scan_with_tombstones(&self, request: ScanRequest) -> Result<ScanReply, ClientError> {
        self.send_scan(request, RequestKind { needs_tombstones: true, ..Kind::Scan.into() }).await
    }

    async fn send_scan(&self, request: ScanRequest, kind: RequestKind) -> Result<ScanReply, ClientError> {
        if let Some(snapshot) = &self.snapshot {
            return snapshot.scan(self, request).boxed().await;
        }
        let mut retrying = RetryingRequest::for_partition(&self.shared, request.partition, kind, self.next_timeout());
        let decode = |body: Bytes| Ok(ScanReply::decode_for(&request, body)?);
        retrying.run(&request, Kind::ScanReply, decode).await
    }

    fn require_writable(&self, address: &Address) -> Result<(), ClientError> {
        if self.snapshot.is_some() {
            return Err(ClientError::Local(Failure::new(FailureCode::BadInput, "cannot write to a snapshot")));
        }
        if self.by_model { Ok(()) } else { Ok(address.table().require_directly_writable()?) }
    }

    fn next_timeout(&self) -> Duration {
        let until = self.deadline.map(|until| until.saturating_duration_since(Instant::now()));
        until.map_or(self.request_timeout, |remaining| remaining.min(self.request_timeout))
    }
}

impl ItemStore for ClientItemStore {
    type Error = ClientError;

    async fn get(&self, request: GetRequest) -> Result<GetReply, ClientError> {
        if let Some(snapshot) = &self.snapshot {
            return snapshot.get(self, request).boxed().await;
        }
        read(&self.shared, &request, self.next_timeout()).await
    }

    async fn put(&self, request: PutRequest) -> Result<PutReply, ClientError> {
        self.put_attempt(request, Attempt::First).await
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeReply, ClientError> {
        if let Some(snapshot) = &self.snapshot {
            return snapshot.range(self, request).boxed().await;
        }
        let mut retrying = RetryingRequest::new(&self.shared, &request.first, Kind::Range, None, self.next_timeout());
        let mut reply = retrying.run(&request, Kind::RangeReply, |body| Ok(RangeReply::decode(body)?)).await?;
        drop_corrupt_items(&request, &mut reply);
        Ok(reply)
    }

    fn now(&self) -> WallTime {
        self.shared.clock.now()
    }

    fn instant(&self) -> types::Instant {
        types::Instant::default().after(self.shared.created_at.elapsed())
    }

    async fn sleep(&self, duration: Duration) {
        sleep(duration).await;
    }

    fn random_id(&self) -> u128 {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).expect("the OS random number generator is available after boot");
        u128::from_be_bytes(bytes)
    }
}

impl ScanStore for ClientItemStore {
    fn scan_order(&self) -> Result<ScanOrder, ClientError> {
        Ok(ScanOrder::of(self.shared.map().ring()))
    }

    async fn scan(&self, request: ScanRequest) -> Result<ScanReply, ClientError> {
        self.send_scan(request, Kind::Scan.into()).await
    }

    async fn empty_partitions(&self, request: ScanRequest) -> BTreeSet<PartitionId> {
        if self.snapshot.is_some() {
            return BTreeSet::new();
        }
        let kind = Kind::EmptyPartitions.into();
        let mut retrying =
            RetryingRequest::for_partition(&self.shared, request.partition, kind, self.next_timeout() / 2);
        let decode = |body: Bytes| Ok(decode_control(&body, "empty partitions")?);
        retrying.run(&request, Kind::EmptyPartitionsReply, decode).await.unwrap_or_default()
    }
}

impl PinStore for ClientItemStore {
    async fn use_pin(&self, pin: PinAddress, action: PinAction) -> Result<Bytes, ClientError> {
        snapshot::call(&self.shared, pin.node, pin.partition, &SnapshotRequest::Pin { pin, action }).await
    }
}

impl FeedStore for ClientItemStore {
    fn feed_cluster(&self) -> Result<FeedCluster, ClientError> {
        let map = self.shared.map();
        let view = &map.view;
        // A cursor with write-offs has a new format, which the previous release cannot resume.
        let is_enabled = map.formats.enables(GatedFix::WrittenOffLogs);
        Ok(FeedCluster {
            id: view.cluster,
            written_off: map.ring().written_off().filter(|_| is_enabled).collect(),
            members: view.roster.members().iter().map(|member| member.id).collect(),
            replicas: view.parameters.replicas,
        })
    }

    async fn changes(&self, request: ChangesRequest) -> Result<ChangesReply, ClientError> {
        poll_log(&self.shared, &request, self.next_timeout()).await
    }

    fn owners(&self, partition: PartitionId) -> Vec<NodeId> {
        self.shared.map().owners(partition).map(|(_, node)| node.id).collect()
    }
}

impl RegisterStore for ClientItemStore {
    fn enables(&self, fix: GatedFix) -> bool {
        self.shared.map().formats.enables(fix)
    }

    async fn send_update(
        &self,
        request: &UpdateRequest,
        attempt: Attempt,
    ) -> Result<UpdateReply, WriteError<ClientError>> {
        check_size(request).map_err(WriteError::NotApplied)?;
        // An unknown item belongs to no object, and fails backups until it is deleted.
        if self.snapshot.is_some()
            || !matches!(request.change, Change::Delete)
            || require_known(&request.address).is_ok()
        {
            self.require_writable(&request.address).map_err(WriteError::NotApplied)?;
        }
        let kind = RequestKind { attempt, receipt_key: request.receipt_key, ..Kind::Update.into() };
        let remaining = request.deadline.map_or(Duration::MAX, |deadline| deadline.since(self.instant()));
        let timeout = self.next_timeout().min(remaining);
        RetryingRequest::new(&self.shared, &request.address, kind, None, timeout).run_update(request).await
    }

    fn session(&self) -> &RegisterSession {
        &self.shared.register_session
    }

    fn with_purpose(&self, purpose: WritePurpose) -> Self {
        Self { purpose, ..self.clone() }
    }

    fn purpose(&self) -> WritePurpose {
        self.purpose
    }

    fn local_error(failure: Failure) -> ClientError {
        ClientError::Local(failure)
    }
}

impl TimedItemStore for ClientItemStore {
    fn with_timeout(&self, timeout: Duration) -> Self {
        Self { request_timeout: timeout.min(self.request_timeout), ..self.clone() }
    }

    /// Writes an item, and retries after transient rejections until the timeout. Giving up earlier would waste the
    /// reads and other work that the caller did to prepare the write.
    async fn put_attempt(&self, request: PutRequest, attempt: Attempt) -> Result<PutReply, ClientError> {
        self.require_writable(&request.address)?;
        // A node of 0.5.0 could not decode the hash. Each update of this client has a new ID, so it needs none.
        let request = PutRequest { changes_hash: None, ..request };
        let deadline = Instant::now() + self.next_timeout();
        let mut rounds = 0;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let attempt = if rounds == 0 { attempt } else { Attempt::Repeat };
            let error = match write(&self.shared, &request, attempt, remaining).await {
                Ok(written) => return Ok(written),
                Err(error) => error,
            };
            rounds += 1;
            let retry_after_ms = match &error {
                // A full disk stays full for longer than any timeout.
                ClientError::Rejected { failure, .. } if failure.code == FailureCode::DiskFull => return Err(error),
                ClientError::Rejected { failure, .. } if failure.code.is_retryable() => failure.retry_after_ms,
                _ => return Err(error),
            };
            let wait = retry_delay(rounds, Duration::from_millis(retry_after_ms.into()));
            if Instant::now() + wait >= deadline {
                return Err(error);
            }
            sleep(wait).await;
        }
    }

    fn failure_code(error: &ClientError) -> Option<FailureCode> {
        error.code()
    }

    fn is_unavailable(error: &ClientError) -> bool {
        match error {
            ClientError::Rejected { failure, .. } => failure.code.is_retryable(),
            ClientError::NoResponse { .. } => true,
            _ => false,
        }
    }
}

impl SpawningStore for ClientItemStore {
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Boxed tasks share one instance of Tokio's task harness.
        tokio::spawn(task.boxed());
    }

    fn executor_id(&self) -> u64 {
        // Tokio does not expose the number in a runtime's ID.
        BuildHasherDefault::<DefaultHasher>::default().hash_one(Handle::current().id())
    }
}
