//! The interface to the node, and the state that the handlers of a listener share.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_model::item_store::Attempt;
use quorate_model::registers::RegisterSession;
use quorate_protocol::view::View;
use quorate_protocol::wire::{Failure, Frame, Kind, NodeStatus};

use crate::auth::Authorizer;
use crate::identity::ClientIdentity;
use crate::listener::body_budget::BodyBudget;
use crate::listener::memory_budget::HttpMemoryBudget;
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

    /// Returns the node's current status.
    fn status(&self) -> NodeStatus;

    /// Returns the node's snapshot of the cluster's members, partition layout and settings, or `None` if it does not
    /// belong to a cluster yet.
    fn view(&self) -> Option<Arc<View>>;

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

/// The node interface, access checks and limits that all request handlers of one HTTP listener share.
#[derive(Debug)]
pub(crate) struct AppState<D> {
    pub(crate) backend: D,
    pub(crate) auth: Authorizer,
    pub(crate) request_timeout: Duration,
    pub(crate) body_budget: BodyBudget,
    pub(crate) reply_memory: HttpMemoryBudget,
    pub(crate) register_session: RegisterSession,
}
