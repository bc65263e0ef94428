//! The interface to the node, and the state that the handlers of a listener share.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_model::item_store::Attempt;
use quorate_model::registers::RegisterSession;
use quorate_pki::Role;
use quorate_protocol::access::{AccessLevel, Resource};
use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::types::NodeId;
use quorate_protocol::view::View;
use quorate_protocol::wire::{Failure, Frame, InspectRequest, Kind, NodeStatus};

use crate::access::ListenerKind;
use crate::console::ConsoleState;
use crate::identity::ClientIdentity;
use crate::listener::body_budget::BodyBudget;
use crate::listener::memory_budget::HttpMemoryBudget;
use crate::origin::OriginCheck;
use crate::stats::HttpCounters;

/// The interface through which HTTP handlers send requests to the node and read its status.
pub trait Backend: Clone + Send + Sync + 'static {
    /// Sends a client's request to the responsible shard and returns the reply within `timeout`.
    ///
    /// A reply of kind [`Kind::Error`] carries a [`Failure`] from the shard. An `Err` is a failure on the way to the
    /// shard.
    fn request(
        &self,
        client: &ClientIdentity,
        message: (Kind, Bytes),
        attempt: Attempt,
        timeout: Duration,
    ) -> impl Future<Output = Result<Frame, Failure>> + Send;

    /// Returns the principal of a bearer token.
    ///
    /// # Errors
    /// Fails with `NotAllowed` if the token is unknown, expired or revoked, and with a retryable code if the node does
    /// not know the access policy yet.
    fn authenticate(&self, token: &str) -> Result<Role, Failure>;

    /// Checks that the access policy is in effect, as [`Self::authenticate`] does for a token.
    ///
    /// # Errors
    /// Fails with a retryable code while a restarted node waits for the policies of the other members.
    fn require_policy(&self) -> Result<(), Failure>;

    /// Checks that `principal` has at least `level` on `resource`.
    ///
    /// # Errors
    /// Counts the denial, and returns a failure that names the principal, the resource and the missing grant.
    fn authorize(&self, principal: &Role, resource: Resource<'_>, level: AccessLevel) -> Result<(), Failure>;

    /// Returns whether `principal` may read `resource`, without counting a denial.
    fn may_read(&self, principal: &Role, resource: Resource<'_>) -> bool;

    /// Returns the node's current status.
    fn status(&self) -> NodeStatus;

    /// Returns the node's snapshot of the cluster's members, partition layout and settings, or `None` if it does not
    /// belong to a cluster yet.
    fn view(&self) -> Option<Arc<View>>;

    /// Returns the cluster metadata, including the secrets of the access policy, or `None` if there is no cluster yet.
    fn metadata(&self) -> Option<Arc<ClusterMetadata>>;

    /// Returns the reply of a member, which may be this node. The caller must have checked the client's access.
    ///
    /// # Errors
    /// Returns a human-readable reason if the member refuses the query or does not reply within a second.
    fn query_member(&self, node: NodeId, query: MemberQuery) -> impl Future<Output = Result<Frame, String>> + Send;

    /// Checks whether the node is ready to serve requests.
    ///
    /// # Errors
    /// Returns a human-readable reason if it is not.
    fn readiness(&self) -> Result<(), String>;

    /// Returns the node's metrics in Prometheus text format. This must be cheap, because unauthenticated clients can
    /// request them.
    fn metrics(&self) -> Bytes;

    /// Returns the counters in which HTTP requests are recorded.
    fn counters(&self) -> &HttpCounters;

    /// Returns the maximum value size that the node accepts, in bytes.
    fn value_bytes_max(&self) -> usize;
}

/// A read-only request from the web console to one member.
#[derive(Debug, Clone)]
pub enum MemberQuery {
    /// The member's health.
    Status,
    /// The state and size of its partitions.
    Moves,
    /// Its settings and round-trip times.
    Details,
    /// The metadata of its copy of an item.
    Inspect(InspectRequest),
}

/// The node interface, access checks and limits that all request handlers of one HTTP listener share.
#[derive(Debug)]
pub(crate) struct AppState<D> {
    pub(crate) backend: D,
    pub(crate) origin: OriginCheck,
    pub(crate) kind: ListenerKind,
    pub(crate) request_timeout: Duration,
    pub(crate) body_budget: BodyBudget,
    pub(crate) reply_memory: HttpMemoryBudget,
    pub(crate) console: ConsoleState,
    pub(crate) register_session: RegisterSession,
}
