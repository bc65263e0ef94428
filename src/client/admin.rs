//! A session with one node's control port, used for administration and for the initial connection.
//!
//! Unlike [`Client`](crate::Client), it also works with a node that is not yet part of a cluster. Any client may
//! request the view, status and stats. Requests that change the cluster or return secrets require an admin certificate.
//!
//! A node applies a change whether or not the sender still waits. A change therefore gets more time than other
//! requests, is sent again over a new connection if that is safe, and ends as [`ClientError::Unconfirmed`] otherwise.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_pki::{Credentials, RevocationSet};
use quorate_protocol::access::{AccessPolicy, QuotaStatus};
use quorate_protocol::formats::{FormatLevel, FormatPhase};
use quorate_protocol::replica::ItemKey;
use quorate_protocol::ring::{ClusterMetadata, Layout, LayoutId, Member, Tables};
use quorate_protocol::settings::{ClusterSettings, SettingsChange};
use quorate_protocol::types::{Address, HostPort, NodeId, WallTime};
use quorate_protocol::wire::{
    ClusterSpec, CompactRequest, CompactionProgress, CreateRequest, Failure, FailureCode, Frame, Hello, JoinRequest,
    Kind, LOST_ITEMS_PAGE_MAX, LayoutChange, NodeDetails, NodeMoves, NodeState, NodeStatsReply, NodeStatus,
    ReachRequest, ReachTarget, RecordBackupRequest, RekeyRequest, TABLE_LIST_TIMEOUT, TableAdminCheck, TableChange,
    ViewReply, ViewWithLayout, WireError, decode_control, encode_control,
};
use quorate_transport::{CallError, RpcClient};
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::connection::reply_body;
use crate::dialer::Dialer;
use crate::error::ClientError;
use crate::seeds::fetch_first_view;

/// The time that a change may take, as a multiple of the timeout. It waits for fsyncs, and a join also creates a column
/// family for each partition.
const CHANGE_TIMEOUT_FACTOR: u32 = 6;
/// Maximum number of new connections for one change. It ends the wait early if the node refuses them.
const RECONNECTS_MAX: u32 = 10;
/// The pause before a new connection. A node restarts in a few times as much.
const RECONNECT_PAUSE: Duration = Duration::from_millis(500);
/// The pause between the pages of a list, which keeps a session within the rate limit of the control port.
const PAGE_PAUSE: Duration = Duration::from_millis(25);

/// A client that sends administrative requests to one node. Dropping it closes the connection.
pub struct AdminClient {
    rpc: RpcClient,
    address: HostPort,
    timeout: Duration,
    /// Keeps the UDP socket open.
    dialer: Arc<Dialer>,
}

impl AdminClient {
    /// Connects to the node at `address`, which can be any node of the cluster that the credentials belong to.
    ///
    /// `timeout` applies to the connection attempt and then to each request. A change may take six times as long.
    pub async fn connect(
        credentials: &Credentials,
        address: impl Into<HostPort>,
        timeout: Duration,
    ) -> Result<Self, ClientError> {
        Self::connect_with(Arc::new(Dialer::new(credentials.clone())), address.into(), None, timeout).await
    }

    /// Connects to the first of `nodes` that responds and belongs to a cluster. A healthy one is preferred.
    pub async fn connect_any(
        credentials: &Credentials,
        nodes: &[HostPort],
        timeout: Duration,
    ) -> Result<Self, ClientError> {
        let dialer = Arc::new(Dialer::new(credentials.clone()));
        Ok(fetch_first_view(&dialer, nodes.to_vec(), timeout).await?.admin)
    }

    /// Connects to `member`, and fails if another node has taken its address.
    pub async fn connect_member(
        credentials: &Credentials,
        member: &Member,
        timeout: Duration,
    ) -> Result<Self, ClientError> {
        let dialer = Arc::new(Dialer::new(credentials.clone()));
        Self::connect_with(dialer, member.address.clone(), Some(member.id), timeout).await
    }

    /// Connects to another member with the same UDP socket and timeout.
    pub(crate) async fn connect_other(&self, member: &Member) -> Result<Self, ClientError> {
        Self::connect_with(self.dialer.clone(), member.address.clone(), Some(member.id), self.timeout).await
    }

    /// Opens a session. The future is boxed, so that the handshake is not compiled again in each calling crate.
    pub(crate) fn connect_with(
        dialer: Arc<Dialer>,
        address: HostPort,
        expected: Option<NodeId>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Self, ClientError>> {
        Box::pin(async move {
            let session = dialer.dial(&address, expected, timeout).await?;
            let opened = RpcClient::open(session, dialer.stats.clone()).await;
            let (rpc, driver) = opened.map_err(|source| ClientError::Session { address: address.clone(), source })?;
            dialer.runtime().spawn(driver);
            Ok(Self { rpc, address, timeout, dialer })
        })
    }

    /// Returns the credentials of this connection, with the revocations that it has learned from [`Self::view`].
    #[must_use]
    pub fn credentials(&self) -> Arc<Credentials> {
        self.dialer.credentials.current()
    }

    /// Returns the address at which the node accepts administrative requests.
    #[must_use]
    pub const fn address(&self) -> &HostPort {
        &self.address
    }

    pub(crate) fn remote_address(&self) -> std::net::SocketAddr {
        self.rpc.peer().address()
    }

    /// Returns the handshake message in which the node announced its identity, protocol versions and shard ports.
    #[must_use]
    pub fn hello(&self) -> &Hello {
        self.rpc.peer().hello()
    }

    /// Returns the node ID in the node's certificate.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        self.rpc.peer().node()
    }

    /// Returns the time on the node's clock.
    pub(crate) async fn system_time(&self) -> Result<SystemTime, ClientError> {
        let elapsed = Duration::from_millis(self.wall_time().await?.as_millis());
        UNIX_EPOCH.checked_add(elapsed).ok_or_else(|| self.malformed(WireError::Control("pong")))
    }

    /// Sends a ping to the node and waits for the reply.
    pub async fn ping(&self) -> Result<(), ClientError> {
        self.call(Kind::Ping, Bytes::new(), Kind::Pong).await.map(drop)
    }

    /// Returns the time of the node's own wall clock.
    pub(crate) async fn wall_time(&self) -> Result<WallTime, ClientError> {
        let body = self.call(Kind::Ping, Bytes::new(), Kind::Pong).await?;
        let millis = body.first_chunk().ok_or_else(|| self.malformed(WireError::Control("pong")))?;
        Ok(WallTime::from_millis(u64::from_be_bytes(*millis)))
    }

    /// Fetches the cluster's member list, quorum settings and partition layout ID, as known to the node.
    pub async fn view(&self) -> Result<ViewReply, ClientError> {
        Ok(self.view_with_layout().await?.view)
    }

    /// Fetches the node's snapshot of the cluster's members and settings, with the matching assignment of partitions to
    /// nodes.
    pub async fn ring(&self) -> Result<(ViewReply, Layout), ClientError> {
        let ViewWithLayout { view, layout, .. } = self.view_with_layout().await?;
        let layout = Layout::resolve(view.layout, &layout, &view.roster, view.parameters);
        let layout = layout.map_err(|source| ClientError::Layout { address: self.address.clone(), source })?;
        Ok((view, layout))
    }

    /// Fetches the view. All connections of this client then refuse the nodes that it lists as revoked.
    async fn view_with_layout(&self) -> Result<ViewWithLayout, ClientError> {
        let reply: ViewWithLayout = self.call_decoded(Kind::View, Bytes::new(), Kind::ViewReply, "view").await?;
        self.dialer.credentials.revoke(&RevocationSet::from_policy(&reply.revoked.identities));
        self.dialer.credentials.revoke(&RevocationSet::from_serials(reply.revoked.serials.iter().cloned()));
        Ok(reply)
    }

    /// Returns the node's status, including the state of its peers.
    pub async fn status(&self) -> Result<NodeStatus, ClientError> {
        let body = self.call(Kind::Status, Bytes::new(), Kind::StatusReply).await?;
        NodeStatus::decode(&body).map_err(|source| self.malformed(source))
    }

    /// Returns the counters that the node's shards have accumulated since they started.
    pub async fn stats(&self) -> Result<NodeStatsReply, ClientError> {
        self.call_decoded(Kind::Stats, Bytes::new(), Kind::StatsReply, "stats").await
    }

    /// Returns the node's bootstrap state, including cluster secrets. Requires an admin certificate.
    pub async fn state(&self) -> Result<NodeState, ClientError> {
        self.call_decoded(Kind::State, Bytes::new(), Kind::StateReply, "state").await
    }

    /// Initializes the node as a member of the new cluster that `spec` defines. Requires an admin certificate.
    ///
    /// All initial members must get the same format `level`.
    /// Repeating the request with the same `spec` succeeds. A different one is rejected.
    ///
    /// # Errors
    /// Returns [`ClientError::Layout`] if the partition layout ID in `spec` does not match its member list and
    /// parameters, and other errors if the request fails.
    pub async fn create(&self, spec: &ClusterSpec, level: FormatLevel) -> Result<NodeState, ClientError> {
        let layout = Layout::verified(&spec.roster, spec.parameters, spec.layout);
        let layout = layout.map_err(|source| ClientError::Layout { address: self.address.clone(), source })?;
        let body = encode_control(&CreateRequest { spec: spec.clone(), level, layout: layout.to_record() });
        self.call_decoded(Kind::Create, body, Kind::Created, "created").await
    }

    /// Joins the node to an existing cluster. Requires an admin certificate.
    ///
    /// The node receives its partitions from their current owners. A node that is already a member keeps its data.
    /// The access policy in `metadata` is not sent, because the node fetches it from the members.
    pub async fn join(&self, spec: &ClusterSpec, metadata: &ClusterMetadata) -> Result<NodeState, ClientError> {
        let body = encode_control(&JoinRequest { spec: spec.clone(), metadata: metadata.without_access().to_record() });
        self.call_decoded(Kind::Join, body, Kind::Created, "created").await
    }

    /// Fetches the cluster metadata, which holds the member list and the desired assignment of partitions to nodes.
    /// Requires an admin certificate.
    pub async fn metadata(&self) -> Result<ClusterMetadata, ClientError> {
        self.call_metadata(Kind::Metadata, Bytes::new()).await
    }

    /// Replaces the cluster metadata by compare-and-swap: the node's current partition assignment must have the ID
    /// `expected`. Returns the resulting metadata.
    ///
    /// Also succeeds if the change was already applied. Requires an admin certificate.
    /// The access policy in `metadata` is not sent; use [`Self::change_access`].
    pub async fn change_metadata(
        &self,
        expected: LayoutId,
        metadata: &ClusterMetadata,
    ) -> Result<ClusterMetadata, ClientError> {
        let body = encode_control(&LayoutChange { expected, metadata: metadata.without_access().to_record() });
        self.call_metadata(Kind::Change, body).await
    }

    /// Applies one phase of raising the format level to this node, and returns the resulting metadata. Requires an
    /// admin certificate. See [`quorate_protocol::formats`] for the order that the caller must keep.
    pub async fn enable_formats(&self, phase: FormatPhase) -> Result<ClusterMetadata, ClientError> {
        self.call_metadata(Kind::EnableFormats, encode_control(&phase)).await
    }

    /// Accepts the majority losses and lost items that this node has detected so far. Requires an admin certificate.
    pub async fn accept_loss(&self) -> Result<(), ClientError> {
        self.call(Kind::AcceptLoss, Bytes::new(), Kind::Pong).await.map(drop)
    }

    /// Returns the addresses of the node's lost items. Requires an admin certificate.
    pub async fn lost_items(&self) -> Result<Vec<Address>, ClientError> {
        let invalid = || self.malformed(WireError::Control("lost items"));
        let mut items = Vec::new();
        let mut after = Bytes::new();
        loop {
            let page: Vec<Vec<u8>> =
                self.call_decoded(Kind::LostItems, after.clone(), Kind::LostItemsReply, "lost items").await?;
            let is_last = page.len() < LOST_ITEMS_PAGE_MAX;
            for key in page {
                if key <= after {
                    return Err(invalid());
                }
                items.push(ItemKey::parse(&key).ok_or_else(invalid)?.1);
                after = key.into();
            }
            if is_last {
                return Ok(items);
            }
            tokio::time::sleep(PAGE_PAUSE).await;
        }
    }

    /// Fails if the node is too old to be a member of a cluster at this format level.
    pub fn check_supported(&self, level: FormatLevel) -> Result<(), ClientError> {
        let supported = level.check_supported(self.hello().supported_level());
        supported.map_err(|mismatch| ClientError::Local(Failure::new(FailureCode::Unsupported, mismatch.to_string())))
    }

    async fn call_metadata(&self, kind: Kind, body: Bytes) -> Result<ClusterMetadata, ClientError> {
        let body = self.call(kind, body, Kind::MetadataReply).await?;
        ClusterMetadata::from_record(&body)
            .map_err(|source| ClientError::Metadata { address: self.address.clone(), source })
    }

    /// Returns the state of the node's partitions and the progress of its partition moves.
    pub async fn moves(&self) -> Result<NodeMoves, ClientError> {
        self.call_decoded(Kind::Moves, Bytes::new(), Kind::MovesReply, "moves").await
    }

    /// Returns the node's public settings. Requires an admin certificate.
    pub async fn details(&self) -> Result<NodeDetails, ClientError> {
        self.call_decoded(Kind::Details, Bytes::new(), Kind::DetailsReply, "details").await
    }

    /// Returns the settings of the configured tables that this client may read, as known to the node.
    pub async fn tables(&self) -> Result<Tables, ClientError> {
        self.call_tables(Kind::Tables, Bytes::new()).await
    }

    /// Sets or clears a table's settings by compare-and-swap: the current settings must equal the expected settings in
    /// `change`.
    ///
    /// Returns the resulting settings of all readable tables. Requires `admin` access to the table.
    pub async fn change_table(&self, change: &TableChange) -> Result<Tables, ClientError> {
        self.call_tables(Kind::ChangeTable, encode_control(change)).await
    }

    async fn call_tables(&self, kind: Kind, body: Bytes) -> Result<Tables, ClientError> {
        let body = self.call(kind, body, Kind::TablesReply).await?;
        Tables::from_record(&body).map_err(|_| self.malformed(WireError::Control("tables")))
    }

    /// Replaces the secret keys with which the node authenticates the causal contexts that clients send. Requires an
    /// admin certificate.
    pub async fn rekey(&self, rekey: &RekeyRequest) -> Result<NodeState, ClientError> {
        self.call_decoded(Kind::Rekey, encode_control(rekey), Kind::StateReply, "state").await
    }

    /// Returns the node's grants, tokens and S3 access keys. Requires an admin certificate.
    pub async fn access_policy(&self) -> Result<AccessPolicy, ClientError> {
        Ok(self.metadata().await?.access().clone())
    }

    /// Merges `change` into the node's access policy, and returns the result once it is durable and in effect on that
    /// node. The node passes the change on to the other members. Requires an admin certificate.
    pub async fn change_access(&self, change: &AccessPolicy) -> Result<AccessPolicy, ClientError> {
        let mut metadata = self.call_metadata(Kind::ChangeAccess, change.to_record()).await?;
        if !change.quotas().is_empty() {
            metadata = self.call_metadata(Kind::ChangeQuotas, encode_control(change.quotas())).await?;
        }
        Ok(metadata.access().clone())
    }

    /// Merges a change into the node's cluster settings, and returns the result once it is durable. The node passes the
    /// change on to the other members. Requires an admin certificate.
    pub async fn change_settings(&self, change: &SettingsChange) -> Result<ClusterSettings, ClientError> {
        Ok(self.call_metadata(Kind::ChangeSettings, encode_control(change)).await?.settings().clone())
    }

    /// Returns the node's quotas with their usage. Requires an admin certificate.
    pub async fn quota_usage(&self) -> Result<Vec<QuotaStatus>, ClientError> {
        self.call_decoded(Kind::QuotaUsage, Bytes::new(), Kind::QuotaUsageReply, "quota usage").await
    }

    /// Checks that this client has `admin` access to a table, without changing anything.
    pub async fn check_table_admin(&self, check: &TableAdminCheck) -> Result<(), ClientError> {
        self.call(Kind::CheckTableAdmin, encode_control(check), Kind::Pong).await.map(drop)
    }

    /// Starts or polls a compaction of all of the node's data. Returns its progress, or `None` if none was requested
    /// since the node started. Requires an admin certificate.
    pub async fn compact(&self, request: CompactRequest) -> Result<Option<CompactionProgress>, ClientError> {
        self.call_decoded(Kind::Compact, encode_control(&request), Kind::CompactReply, "compaction progress").await
    }

    /// Asks the node to test its connectivity to `targets`. Returns the nodes that it cannot reach, with the reasons.
    /// Requires an admin certificate.
    pub async fn reach(&self, targets: Vec<ReachTarget>) -> Result<Vec<(NodeId, String)>, ClientError> {
        let body = encode_control(&ReachRequest { targets, timeout: self.timeout / 2 });
        self.call_decoded(Kind::Reach, body, Kind::ReachReply, "unreachable nodes").await
    }

    pub(crate) async fn record_backup(&self, request: &RecordBackupRequest) -> Result<(), ClientError> {
        self.call(Kind::RecordBackup, encode_control(request), Kind::Pong).await.map(drop)
    }

    /// Closes the UDP socket and briefly waits for the node to be notified.
    ///
    /// Do not call this on an `AdminClient` from [`Client::admin`](crate::Client::admin), because it shares the socket
    /// of that `Client`.
    pub async fn close(self) {
        self.dialer.close().await;
    }

    pub(crate) async fn call_decoded<T: DeserializeOwned>(
        &self,
        kind: Kind,
        body: Bytes,
        expected: Kind,
        what: &'static str,
    ) -> Result<T, ClientError> {
        let body = self.call(kind, body, expected).await?;
        decode_control(&body, what).map_err(|source| self.malformed(source))
    }

    async fn call(&self, kind: Kind, body: Bytes, expected: Kind) -> Result<Bytes, ClientError> {
        let reply = match outcome_check(kind) {
            Some(check) => self.call_change(kind, body, check).await?,
            // The node waits for the other members.
            None if matches!(kind, Kind::Traces | Kind::HotKeys | Kind::TableList) => {
                self.rpc.call(kind, body, self.timeout + TABLE_LIST_TIMEOUT).await
            }
            None => self.rpc.call(kind, body, self.timeout).await,
        };
        let frame = reply.map_err(|error| ClientError::of_call(kind, self.address.to_string(), self.timeout, error))?;
        reply_body(frame, expected).map_err(|source| self.malformed(source))
    }

    /// Sends a change, and returns its definite result. Fails with `Unconfirmed` if it has none.
    async fn call_change(
        &self,
        kind: Kind,
        body: Bytes,
        check: &'static str,
    ) -> Result<Result<Frame, CallError>, ClientError> {
        // A live connection delivers the request eventually, so a second copy would only be audited twice.
        let patience = self.timeout.saturating_mul(CHANGE_TIMEOUT_FACTOR);
        let started = Instant::now();
        let left = || patience.saturating_sub(started.elapsed());
        let mut reply = self.rpc.call(kind, body.clone(), patience).await;
        let mut unanswered = None;
        let mut reconnects = if is_repeatable(kind) { RECONNECTS_MAX } else { 0 };
        loop {
            match &reply {
                Ok(_) => return Ok(reply),
                Err(error @ (CallError::TimedOut(_) | CallError::ConnectionLost(_))) => {
                    unanswered = Some(error.to_string());
                }
                Err(
                    CallError::NotConnected(_)
                    | CallError::Rejected(Failure { code: FailureCode::Overloaded | FailureCode::Stopping, .. }),
                ) => {}
                Err(_) => break,
            }
            if reconnects == 0 || left() <= RECONNECT_PAUSE {
                break;
            }
            reconnects -= 1;
            tokio::time::sleep(RECONNECT_PAUSE).await;
            let timeout = self.timeout.min(left());
            if let Ok(other) = Self::connect_with(self.dialer.clone(), self.address.clone(), self.node(), timeout).await
            {
                reply = other.rpc.call(kind, body.clone(), left()).await;
            }
        }
        // Even the rejection of a repetition says nothing about the attempt before it.
        let Some(cause) = unanswered else { return Ok(reply) };
        Err(ClientError::Unconfirmed { what: request_name(kind), address: self.address.clone(), cause, check })
    }

    fn malformed(&self, source: WireError) -> ClientError {
        ClientError::Malformed { node: self.address.to_string(), source }
    }
}

/// Returns how to find out whether a change has taken effect, or `None` if the request is not a change.
const fn outcome_check(kind: Kind) -> Option<&'static str> {
    Some(match kind {
        Kind::Create | Kind::Join | Kind::EnableFormats | Kind::AcceptLoss => {
            "`quorate status` shows the result, and the command is safe to repeat"
        }
        Kind::Change => "`quorate cluster progress` shows the current layout and its author",
        Kind::ChangeTable => "`quorate table list` shows the current settings",
        Kind::ChangeAccess => "`quorate access list` shows the current policy",
        Kind::ChangeQuotas => "`quorate quota list` shows the current quotas",
        Kind::ChangeSettings => "`quorate cluster settings` shows the current settings",
        Kind::Rekey => "clients are not affected, and repeating the command completes the rotation",
        _ => return None,
    })
}

/// Returns whether a change may be sent again over a new connection. A table change would conflict with itself, a loss
/// could be a new one, and the phases of `EnableFormats` must reach one process.
const fn is_repeatable(kind: Kind) -> bool {
    !matches!(kind, Kind::ChangeTable | Kind::AcceptLoss | Kind::EnableFormats)
}

/// Returns the name of a request kind for use in error messages.
pub(crate) const fn request_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Get => "the get request",
        Kind::Update => "the write request",
        Kind::Put => "the put request",
        Kind::Scan => "the scan request",
        Kind::Changes => "the poll of a feed log",
        Kind::Snapshot => "the snapshot request",
        Kind::Usage => "the usage request",
        Kind::View => "the cluster view request",
        Kind::Status => "the status request",
        Kind::Stats => "the stats request",
        Kind::State => "the node state request",
        Kind::Create => "the cluster creation request",
        Kind::Rekey => "the rekey request",
        Kind::Metadata => "the cluster metadata request",
        Kind::Change => "the cluster metadata change",
        Kind::Join => "the join request",
        Kind::Moves => "the rebalance progress request",
        Kind::Tables => "the table settings request",
        Kind::ChangeTable => "the table settings change",
        Kind::Reach => "the reachability check",
        Kind::RecordBackup => "the request to record the backup",
        Kind::EnableFormats => "the request to enable formats",
        Kind::AcceptLoss => "the request to accept the loss",
        Kind::ChangeQuotas => "the quota change",
        Kind::ChangeSettings => "the cluster settings change",
        Kind::Ping => "the ping",
        Kind::Compact => "the compaction request",
        Kind::ChangeAccess => "the access policy change",
        _ => "the request",
    }
}
