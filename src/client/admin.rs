//! A session with one node's control endpoint, for administration and for the first contact.
//!
//! Unlike a [`Client`](crate::Client) it needs no cluster: a node that waits to be created answers too. Everyone may
//! ask for view, status and counts; `state` and `create` need the certificate of an administrator.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_pki::Credentials;
use quorate_protocol::ring::{Charter, Layout, LayoutId, Tables};
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{
    AccessKeys, AccessKeysRequest, Creation, Hello, Kind, NodeCounts, NodeMoves, NodeState, NodeStatus, Rekey,
    TableChange, ViewReply, WireError, decode_control, decode_with_layout, encode_control, encode_with_layout,
};
use quorate_transport::{CallError, Caller};
use serde::de::DeserializeOwned;

use crate::dialer::Dialer;
use crate::error::ClientError;

/// A session with one node's control endpoint. Ends when dropped.
pub struct Control {
    caller: Caller,
    address: SocketAddr,
    timeout: Duration,
    /// Keeps the UDP port open.
    dialer: Arc<Dialer>,
}

impl Control {
    /// Connects to whichever node of the credentials' cluster listens there. `timeout` is for the connection, and then
    /// for each request.
    pub async fn dial(credentials: &Credentials, address: SocketAddr, timeout: Duration) -> Result<Self, ClientError> {
        Self::dial_with(Arc::new(Dialer::new(credentials.clone())), address, timeout).await
    }

    pub(crate) async fn dial_with(
        dialer: Arc<Dialer>,
        address: SocketAddr,
        timeout: Duration,
    ) -> Result<Self, ClientError> {
        let session = dialer.dial(address, timeout).await?;
        let opened = Caller::open(session, dialer.tally.clone()).await;
        let (caller, running) = opened.map_err(|source| ClientError::Session { address, source })?;
        dialer.runtime().spawn(running);
        Ok(Self { caller, address, timeout, dialer })
    }

    /// Where it is.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Its first frame.
    #[must_use]
    pub fn hello(&self) -> &Hello {
        self.caller.peer().hello()
    }

    /// Which node it is, by certificate.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        self.caller.peer().node()
    }

    /// Whether it answers.
    pub async fn ping(&self) -> Result<(), ClientError> {
        self.ask(Kind::Ping, Bytes::new(), Kind::Pong).await.map(drop)
    }

    /// Roster, quorums, and the name of the layout.
    pub async fn view(&self) -> Result<ViewReply, ClientError> {
        self.view_and_record().await.map(|(view, _)| view)
    }

    /// The view, and the layout that it names.
    pub async fn ring(&self) -> Result<(ViewReply, Layout), ClientError> {
        let (view, record) = self.view_and_record().await?;
        let layout = Layout::named(view.layout, &record, &view.roster, view.parameters);
        let layout = layout.map_err(|source| ClientError::Layout { address: self.address, source })?;
        Ok((view, layout))
    }

    async fn view_and_record(&self) -> Result<(ViewReply, Bytes), ClientError> {
        let body = self.ask(Kind::View, Bytes::new(), Kind::ViewReply).await?;
        let (view, record) = decode_with_layout(&body, "view").map_err(|source| self.malformed(source))?;
        let record = body.slice_ref(record);
        Ok((view, record))
    }

    /// How the node sees itself and its peers.
    pub async fn status(&self) -> Result<NodeStatus, ClientError> {
        self.read(Kind::Status, Bytes::new(), Kind::StatusReply, "status").await
    }

    /// What the node's shards have counted since they were started.
    pub async fn counts(&self) -> Result<NodeCounts, ClientError> {
        self.read(Kind::Counts, Bytes::new(), Kind::CountsReply, "counts").await
    }

    /// What created the node, secrets included. Administrators only.
    pub async fn state(&self) -> Result<NodeState, ClientError> {
        self.read(Kind::State, Bytes::new(), Kind::StateReply, "state").await
    }

    /// Makes the node a member of a new cluster. The same creation again succeeds, another one is refused.
    /// Administrators only.
    ///
    /// # Errors
    /// Those of every request, and [`ClientError::Layout`] when the creation's layout is not the one that it names.
    pub async fn create(&self, creation: &Creation) -> Result<NodeState, ClientError> {
        let layout = Layout::verified(&creation.roster, creation.parameters, creation.layout);
        let layout = layout.map_err(|source| ClientError::Layout { address: self.address, source })?;
        let body = encode_with_layout(creation, &layout, self.hello());
        self.read(Kind::Create, body, Kind::Created, "created").await
    }

    /// Makes the node a member of a cluster that there is: it is given its part by those who have it. One that belongs
    /// to it already keeps what it has. Administrators only.
    pub async fn join(&self, creation: &Creation, charter: &Charter) -> Result<NodeState, ClientError> {
        let body = [encode_control(creation), charter.to_record().into()].concat();
        self.read(Kind::Join, body.into(), Kind::Created, "created").await
    }

    /// Who is a member, and who is to own what. Administrators only.
    pub async fn charter(&self) -> Result<Charter, ClientError> {
        self.charter_of(Kind::Charter, Bytes::new()).await
    }

    /// Wants another charter, in place of one with the layout that is expected. What the cluster has then. One that it
    /// has already is success. Administrators only.
    pub async fn change(&self, expected: LayoutId, charter: &Charter) -> Result<Charter, ClientError> {
        let body = [encode_control(&expected), charter.to_record().into()].concat();
        self.charter_of(Kind::Change, body.into()).await
    }

    async fn charter_of(&self, kind: Kind, body: Bytes) -> Result<Charter, ClientError> {
        let body = self.ask(kind, body, Kind::CharterReply).await?;
        Charter::from_record(&body).map_err(|source| ClientError::Charter { address: self.address, source })
    }

    /// What the node has of the partitions, and what moves there.
    pub async fn moves(&self) -> Result<NodeMoves, ClientError> {
        self.read(Kind::Moves, Bytes::new(), Kind::MovesReply, "moves").await
    }

    /// The settings of all tables that somebody gave some, as this node has heard of them.
    pub async fn tables(&self) -> Result<Tables, ClientError> {
        self.tables_of(Kind::Tables, Bytes::new()).await
    }

    /// Gives a table other settings, or none, in place of those that are expected. Those of all tables then.
    /// Administrators only.
    pub async fn change_table(&self, change: &TableChange) -> Result<Tables, ClientError> {
        self.tables_of(Kind::ChangeTable, encode_control(change)).await
    }

    async fn tables_of(&self, kind: Kind, body: Bytes) -> Result<Tables, ClientError> {
        let body = self.ask(kind, body, Kind::TablesReply).await?;
        Tables::from_record(&body).map_err(|_| self.malformed(WireError::Control("tables")))
    }

    /// Has a member go by other keys of context tokens. Administrators only.
    pub async fn rekey(&self, rekey: &Rekey) -> Result<NodeState, ClientError> {
        self.read(Kind::Rekey, encode_control(rekey), Kind::StateReply, "state").await
    }

    /// The access keys of the S3 door, once the node has these as well. Administrators only.
    pub async fn access_keys(&self, news: AccessKeys) -> Result<AccessKeys, ClientError> {
        // Nothing has this digest, so they are always told.
        let asked = encode_control(&AccessKeysRequest { seen: 0, news });
        self.read(Kind::AccessKeys, asked, Kind::AccessKeysReply, "access keys").await
    }

    /// Ends the session and gives the news a moment to leave. Only for a session that has its port to itself.
    pub async fn close(self) {
        self.dialer.close().await;
    }

    async fn read<T: DeserializeOwned>(
        &self,
        kind: Kind,
        body: Bytes,
        expected: Kind,
        what: &'static str,
    ) -> Result<T, ClientError> {
        let body = self.ask(kind, body, expected).await?;
        decode_control(&body, what).map_err(|source| self.malformed(source))
    }

    async fn ask(&self, kind: Kind, body: Bytes, expected: Kind) -> Result<Bytes, ClientError> {
        let node = || self.address.to_string();
        let frame = self.caller.call(kind, body, self.timeout).await.map_err(|error| match error {
            CallError::Refused(failure) => ClientError::Refused { node: node(), failure },
            CallError::Malformed(source) => ClientError::Malformed { node: node(), source },
            error => ClientError::Unanswered {
                what: name_of(kind),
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
pub(crate) const fn name_of(kind: Kind) -> &'static str {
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
        Kind::Charter => "the charter",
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
