//! The interface to the node's status, and the state that the handlers of a listener share.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_dynamodb::{Call, DecodedRequest, Session};
use quorate_frontend::body::{self, BufferedBody};
use quorate_frontend::{
    Backend, BodyBudget, ClientIdentity, HttpMemoryBudget, NodeItemStore, RequestQueue, ShardClient,
};
use quorate_pki::Role;
use quorate_protocol::access::QuotaStatus;
use quorate_protocol::ring::{ClusterMetadata, Member, Tables};
use quorate_protocol::types::{HostPort, NodeId};
use quorate_protocol::wire::{
    Failure, FailureCode, Frame, Gathered, HotKeys, InspectRequest, NodeStatus, RequestTrace, TableChange, TraceQuery,
};

use crate::access::ListenerKind;
use crate::console::ConsoleState;
use crate::error::{ApiError, ErrorCode};
use crate::origin::OriginCheck;
use crate::reply::{ReplyCharges, response_bytes, value_bytes};
use crate::routes::watch::WatchLimits;
use crate::table_list::TableLister;

/// The status, metrics and member queries of a node, which the monitoring routes and the web console show, and the
/// changes of table settings.
pub trait Monitor: Debug + Send + Sync {
    /// Returns the node's current status.
    fn status(&self) -> NodeStatus;

    /// Returns the control address that the node advertises.
    fn address(&self) -> HostPort;

    /// Returns the URL of the TLS listener of each of `members`, as far as it has one and has been reachable.
    fn member_urls<'a>(&'a self, members: &'a [Member]) -> BoxFuture<'a, Vec<Option<String>>>;

    /// Returns the cluster metadata, including the secrets of the access policy, or `None` if there is no cluster yet.
    fn metadata(&self) -> Option<Arc<ClusterMetadata>>;

    /// Returns every quota with its usage.
    fn quotas(&self) -> Vec<QuotaStatus>;

    /// Returns the reply of a member, which may be this node. The caller must have checked the client's access.
    ///
    /// # Errors
    /// Returns a human-readable reason if the member refuses the query or does not reply within a second.
    fn query_member(&self, node: NodeId, query: MemberQuery) -> BoxFuture<'_, Result<Frame, String>>;

    /// Returns the matching records of all members. The caller must have checked that the client is an administrator.
    fn traces(&self, query: TraceQuery) -> BoxFuture<'_, Result<Gathered<Vec<RequestTrace>>, Failure>>;

    /// Returns the busiest keys of the cluster, likewise.
    fn hot_keys(&self) -> BoxFuture<'_, Result<Gathered<HotKeys>, Failure>>;

    /// Changes the settings of a table, and records that in the audit log with the client's address, `source`. Returns
    /// the settings of all tables. The caller must have checked the access of `principal`.
    fn change_table<'a>(
        &'a self,
        principal: &'a Role,
        source: String,
        change: TableChange,
    ) -> BoxFuture<'a, Result<Tables, Failure>>;

    /// Calls [`Session::start`] for the console. A direct call would compile every operation into this crate too.
    fn start_dynamodb<'a>(&self, session: &'a Session<'_, NodeItemStore>, request: DecodedRequest) -> Call<'a>;

    /// Returns the reason why the process needs a restart, if it does.
    fn liveness(&self) -> Result<(), String>;

    /// Checks whether the node is ready to serve requests.
    ///
    /// # Errors
    /// Returns a human-readable reason if it is not.
    fn readiness(&self) -> Result<(), String>;

    /// Returns the node's metrics in Prometheus text format. This must be cheap, because unauthenticated clients can
    /// request them.
    fn metrics(&self) -> Bytes;
}

/// A read-only request to one member.
#[derive(Debug, Clone)]
pub enum MemberQuery {
    /// The member's health.
    Status,
    /// Its recent request counts and its used disk space.
    Activity,
    /// The state and size of its partitions.
    Moves,
    /// Its settings and round-trip times.
    Details,
    /// The cluster's findings, as it last derived or fetched them.
    Findings,
    /// Its quotas and their usage.
    Quotas,
    /// The settings of all tables, as it knows them.
    Tables,
    /// The metadata of its copy of an item.
    Inspect(InspectRequest),
    /// Its records of recent requests.
    Traces(TraceQuery),
    /// Its samples of keys, and the sizes of its partitions.
    HotKeys,
}

/// The node interface, access checks and limits that all request handlers of one HTTP listener share.
#[derive(Debug)]
pub(crate) struct AppState {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) monitor: Arc<dyn Monitor>,
    pub(crate) shards: Arc<ShardClient>,
    /// The queue of the requests for single linearizable items, which all listeners share.
    pub(crate) register_queue: Arc<RequestQueue>,
    pub(crate) origin: OriginCheck,
    pub(crate) kind: ListenerKind,
    pub(crate) request_timeout: Duration,
    pub(crate) body_budget: BodyBudget,
    pub(crate) reply_memory: HttpMemoryBudget,
    pub(crate) watches: Arc<WatchLimits>,
    pub(crate) console: ConsoleState,
}

impl AppState {
    /// Prepares a list of tables, whose requests may each take `timeout` and together `total_timeout`.
    pub(crate) fn table_lister<'a>(
        &'a self,
        principal: &'a Role,
        timeout: Duration,
        total_timeout: Duration,
    ) -> TableLister<'a> {
        let deadline = tokio::time::Instant::now() + total_timeout;
        TableLister { backend: &*self.backend, shards: &self.shards, principal, timeout, deadline }
    }

    /// Returns an item store whose requests count against the quota of `client`, and may each take `timeout`.
    pub(crate) fn store(&self, client: &ClientIdentity, timeout: Duration) -> NodeItemStore {
        NodeItemStore::new(self.shards.clone(), client.clone(), timeout)
    }

    /// Starts the memory accounting for a response that is built from several reads.
    pub(crate) fn reply_charges(&self) -> Arc<ReplyCharges> {
        Arc::new(ReplyCharges::new(self.reply_memory.clone(), self.backend.memory().plan().overdraft_bytes, |reply| {
            response_bytes(reply, true)
        }))
    }

    /// Like [`Self::store`], for one page of a table. What it reads is charged to `client` until it is dropped.
    /// Much of that may be discarded, so the caller charges the encoded page separately.
    pub(crate) fn scan_store(&self, client: &ClientIdentity, timeout: Duration) -> NodeItemStore {
        let charges =
            ReplyCharges::new(self.reply_memory.clone(), self.backend.memory().plan().overdraft_bytes, value_bytes);
        self.store(client, timeout).with_accounting(Arc::new(charges))
    }

    /// Reads a request body of at most `limit` bytes within the memory quota of `client`.
    pub(crate) async fn read_body(
        &self,
        body: Body,
        limit: usize,
        client: &ClientIdentity,
    ) -> Result<BufferedBody, ApiError> {
        body::read(body, limit, &self.body_budget, client).await.map_err(|failure| match failure.code {
            FailureCode::TimedOut => ApiError::new(ErrorCode::BodyTimedOut, failure.message),
            _ => failure.into(),
        })
    }
}
