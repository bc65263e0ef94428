//! What every route is served from: the node behind the door, and what its listener has.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_model::item_store::Attempt;
use quorate_protocol::view::View;
use quorate_protocol::wire::{Failure, Frame, Kind, NodeStatus};

use crate::auth::Authorizer;
use crate::identity::ClientIdentity;
use crate::listener::body_budget::BodyBudget;
use crate::listener::memory_budget::HttpMemoryBudget;
use crate::stats::HttpCounters;

/// What the door stands on: a node that answers messages and knows how it is.
pub trait Backend: Clone + Send + Sync + 'static {
    /// Carries a visitor's request to the shard that it belongs to and brings its answer, within `timeout`. An answer
    /// of kind [`Kind::Error`] is a [`Failure`] from the shard; an `Err` is one from the way there.
    fn request(
        &self,
        client: &ClientIdentity,
        message: (Kind, Bytes),
        attempt: Attempt,
        timeout: Duration,
    ) -> impl Future<Output = Result<Frame, Failure>> + Send;

    /// How the node sees itself.
    fn status(&self) -> NodeStatus;

    /// The cluster as the node knows it; `None` while it is uninitialised.
    fn view(&self) -> Option<Arc<View>>;

    /// Whether the node should be sent requests.
    ///
    /// # Errors
    /// Why not, for a person.
    fn readiness(&self) -> Result<(), String>;

    /// The node's numbers in Prometheus' text format. Whoever comes may ask for them, so asking costs nothing.
    fn metrics(&self) -> Bytes;

    /// Where requests are counted.
    fn counters(&self) -> &HttpCounters;

    /// The largest value that the node takes, bytes.
    fn value_bytes_max(&self) -> usize;
}

/// What stands behind every route of one listener.
#[derive(Debug)]
pub(crate) struct AppState<D> {
    pub(crate) backend: D,
    pub(crate) auth: Authorizer,
    pub(crate) request_timeout: Duration,
    pub(crate) body_budget: BodyBudget,
    pub(crate) reply_memory: HttpMemoryBudget,
}
