//! What every route is served from: the node behind the door, and what its listener has.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::guard::Guard;
use super::memory::Memory;
use super::tally::HttpTally;
use super::uploads::Uploads;
use super::visitor::Visitor;
use crate::protocol::shard::View;
use crate::protocol::wire::{Failure, Frame, Kind, NodeStatus};

/// What the door stands on: a node that answers messages and knows how it is.
pub trait Door: Clone + Send + Sync + 'static {
    /// Carries a visitor's request to the shard that it belongs to and brings its answer, within `budget`. An answer of
    /// kind [`Kind::Error`] is a [`Failure`] from the shard; an `Err` is one from the way there.
    fn ask(
        &self,
        who: &Visitor,
        question: (Kind, Bytes),
        budget: Duration,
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
    fn tally(&self) -> &HttpTally;

    /// The largest value that the node takes, bytes.
    fn value_bytes_max(&self) -> usize;
}

/// What stands behind every route of one listener.
#[derive(Debug)]
pub(super) struct Desk<D> {
    pub(super) door: D,
    pub(super) guard: Guard,
    pub(super) request_timeout: Duration,
    pub(super) uploads: Uploads,
    pub(super) reply_memory: Memory,
}
