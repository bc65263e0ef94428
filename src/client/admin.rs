//! A session with one node's control endpoint, for administration and for the first contact.
//!
//! Unlike a [`Client`](crate::Client) it needs no cluster: a node that waits to be created answers too. Everyone may
//! ask for view, status and counts; `state` and `create` need the certificate of an administrator.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_pki::Credentials;
use quorate_protocol::ring::{ClusterMetadata, Layout, LayoutId, Tables};
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{
    AccessKeys, AccessKeysRequest, ClusterSpec, Hello, Kind, NodeMoves, NodeState, NodeStatsReply, NodeStatus,
    RekeyRequest, TableChange, ViewReply, WireError, decode_control, decode_with_layout, encode_control,
    encode_with_layout,
};
use quorate_transport::{CallError, RpcClient};
use serde::de::DeserializeOwned;

use crate::dialer::Dialer;
use crate::error::ClientError;

/// A session with one node's control endpoint. Ends when dropped.
pub struct AdminClient {
    rpc: RpcClient,
    address: SocketAddr,
    timeout: Duration,
    /// Keeps the UDP port open.
    dialer: Arc<Dialer>,
}

impl AdminClient {
    /// Connects to whichever node of the credentials' cluster listens there. `timeout` is for the connection, and then
    /// for each request.
    pub async fn connect(
        credentials: &Credentials,
        address: SocketAddr,
        timeout: Duration,
    ) -> Result<Self, ClientError> {
        Self::connect_with(Arc::new(Dialer::new(credentials.clone())), address, timeout).await
    }

    pub(crate) async fn connect_with(
        dialer: Arc<Dialer>,
        address: SocketAddr,
        timeout: Duration,
    ) -> Result<Self, ClientError> {
        let session = dialer.dial(address, timeout).await?;
        let opened = RpcClient::open(session, dialer.stats.clone()).await;
        let (rpc, driver) = opened.map_err(|source| ClientError::Session { address, source })?;
        dialer.runtime().spawn(driver);
        Ok(Self { rpc, address, timeout, dialer })
    }

    /// Where it is.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Its first frame.
    #[must_use]
    pub fn hello(&self) -> &Hello {
        self.rpc.peer().hello()
    }

    /// Which node it is, by certificate.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        self.rpc.peer().node()
    }

    /// Whether it answers.
    pub async fn ping(&self) -> Result<(), ClientError> {
        self.call(Kind::Ping, Bytes::new(), Kind::Pong).await.map(drop)
    }

    /// Roster, quorums, and the name of the layout.
    pub async fn view(&self) -> Result<ViewReply, ClientError> {
        self.view_and_record().await.map(|(view, _)| view)
    }

    /// The view, and the layout that it names.
    pub async fn ring(&self) -> Result<(ViewReply, Layout), ClientError> {
        let (view, record) = self.view_and_record().await?;
        let layout = Layout::resolve(view.layout, &record, &view.roster, view.parameters);
        let layout = layout.map_err(|source| ClientError::Layout { address: self.address, source })?;
        Ok((view, layout))
    }

    async fn view_and_record(&self) -> Result<(ViewReply, Bytes), ClientError> {
        let body = self.call(Kind::View, Bytes::new(), Kind::ViewReply).await?;
        let (view, record) = decode_with_layout(&body, "view").map_err(|source| self.malformed(source))?;
        let record = body.slice_ref(record);
        Ok((view, record))
    }

    /// How the node sees itself and its peers.
    pub async fn status(&self) -> Result<NodeStatus, ClientError> {
        self.call_decoded(Kind::Status, Bytes::new(), Kind::StatusReply, "status").await
    }

    /// What the node's shards have counted since they were started.
    pub async fn stats(&self) -> Result<NodeStatsReply, ClientError> {
        self.call_decoded(Kind::Counts, Bytes::new(), Kind::CountsReply, "counts").await
    }

    /// What created the node, secrets included. Administrators only.
    pub async fn state(&self) -> Result<NodeState, ClientError> {
        self.call_decoded(Kind::State, Bytes::new(), Kind::StateReply, "state").await
    }

    /// Makes the node a member of a new cluster. The same creation again succeeds, another one is refused.
    /// Administrators only.
    ///
    /// # Errors
    /// Those of every request, and [`ClientError::Layout`] when the creation's layout is not the one that it names.
    pub async fn create(&self, spec: &ClusterSpec) -> Result<NodeState, ClientError> {
        let layout = Layout::verified(&spec.roster, spec.parameters, spec.layout);
        let layout = layout.map_err(|source| ClientError::Layout { address: self.address, source })?;
        let body = encode_with_layout(spec, &layout);
        self.call_decoded(Kind::Create, body, Kind::Created, "created").await
    }

    /// Makes the node a member of a cluster that there is: it is given its part by those who have it. One that belongs
    /// to it already keeps what it has. Administrators only.
    pub async fn join(&self, spec: &ClusterSpec, metadata: &ClusterMetadata) -> Result<NodeState, ClientError> {
        let body = [encode_control(spec), metadata.to_record().into()].concat();
        self.call_decoded(Kind::Join, body.into(), Kind::Created, "created").await
    }

    /// Who is a member, and who is to own what. Administrators only.
    pub async fn metadata(&self) -> Result<ClusterMetadata, ClientError> {
        self.call_metadata(Kind::Metadata, Bytes::new()).await
    }

    /// Wants another charter, in place of one with the layout that is expected. What the cluster has then. One that it
    /// has already is success. Administrators only.
    pub async fn change_metadata(
        &self,
        expected: LayoutId,
        metadata: &ClusterMetadata,
    ) -> Result<ClusterMetadata, ClientError> {
        let body = [encode_control(&expected), metadata.to_record().into()].concat();
        self.call_metadata(Kind::Change, body.into()).await
    }

    async fn call_metadata(&self, kind: Kind, body: Bytes) -> Result<ClusterMetadata, ClientError> {
        let body = self.call(kind, body, Kind::MetadataReply).await?;
        ClusterMetadata::from_record(&body).map_err(|source| ClientError::Metadata { address: self.address, source })
    }

    /// What the node has of the partitions, and what moves there.
    pub async fn moves(&self) -> Result<NodeMoves, ClientError> {
        self.call_decoded(Kind::Moves, Bytes::new(), Kind::MovesReply, "moves").await
    }

    /// The settings of all tables that somebody gave some, as this node has heard of them.
    pub async fn tables(&self) -> Result<Tables, ClientError> {
        self.call_tables(Kind::Tables, Bytes::new()).await
    }

    /// Gives a table other settings, or none, in place of those that are expected. Those of all tables then.
    /// Administrators only.
    pub async fn change_table(&self, change: &TableChange) -> Result<Tables, ClientError> {
        self.call_tables(Kind::ChangeTable, encode_control(change)).await
    }

    async fn call_tables(&self, kind: Kind, body: Bytes) -> Result<Tables, ClientError> {
        let body = self.call(kind, body, Kind::TablesReply).await?;
        Tables::from_record(&body).map_err(|_| self.malformed(WireError::Control("tables")))
    }

    /// Has a member go by other keys of context tokens. Administrators only.
    pub async fn rekey(&self, rekey: &RekeyRequest) -> Result<NodeState, ClientError> {
        self.call_decoded(Kind::Rekey, encode_control(rekey), Kind::StateReply, "state").await
    }

    /// The access keys of the S3 door, once the node has these as well. Administrators only.
    pub async fn access_keys(&self, updates: AccessKeys) -> Result<AccessKeys, ClientError> {
        // Nothing has this digest, so they are always told.
        let body = encode_control(&AccessKeysRequest { digest: 0, updates });
        self.call_decoded(Kind::AccessKeys, body, Kind::AccessKeysReply, "access keys").await
    }

    /// Ends the session and gives the news a moment to leave. Only for a session that has its port to itself.
    pub async fn close(self) {
        self.dialer.close().await;
    }

    async fn call_decoded<T: DeserializeOwned>(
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
        let node = || self.address.to_string();
        let frame = self.rpc.call(kind, body, self.timeout).await.map_err(|error| match error {
            CallError::Rejected(failure) => ClientError::Rejected { node: node(), failure },
            CallError::Malformed(source) => ClientError::Malformed { node: node(), source },
            error => ClientError::NoResponse {
                what: request_name(kind),
                timeout: self.timeout,
                attempts: 1,
                last: format!("{}: {error}", self.address),
                write_id: None,
            },
        })?;
        if frame.kind() == Some(expected) {
            return Ok(frame.body);
        }
        Err(self.malformed(WireError::Field { what: "kind of an answer", found: u64::from(frame.header.kind) }))
    }

    fn malformed(&self, source: WireError) -> ClientError {
        ClientError::Malformed { node: self.address.to_string(), source }
    }
}

/// A request's name in errors.
pub(crate) const fn request_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Get => "the get",
        Kind::Put => "the put",
        Kind::Scan => "the scan",
        Kind::View => "the view",
        Kind::Status => "the status",
        Kind::Counts => "the counts",
        Kind::State => "the state",
        Kind::Create => "the create",
        Kind::Rekey => "the rekey",
        Kind::Metadata => "the charter",
        Kind::Change => "the change",
        Kind::Join => "the join",
        Kind::Moves => "the moves",
        Kind::Tables => "the tables",
        Kind::ChangeTable => "the change of a table",
        Kind::Ping => "the ping",
        Kind::AccessKeys => "the access keys",
        _ => "the request",
    }
}
