//! Streams. SKELETON: the owner `streams` fills this folder.
#![allow(dead_code, unused_variables, clippy::unused_async)]

use std::sync::Arc;

use quorate_protocol::types::Address;
use serde::{Deserialize, Serialize};

use crate::envelope::{Cause, Event};
use crate::tables::{LeasedTable, TableDefinition, TableId};
use crate::value::Item;
use crate::{Error, Store};

/// A stream of a table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamDefinition {
    /// The random ID of the internal table that holds the logs.
    pub id: TableId,
}

impl TableDefinition {
    /// Returns the stream to which changes are published.
    #[must_use]
    pub fn open_stream(&self) -> Option<&StreamDefinition> {
        self.streams.last()
    }
}

/// Creates the event for a change of the item at `address`.
pub(crate) async fn new_event<S: Store>(
    table: &LeasedTable<S>,
    stream: &StreamDefinition,
    address: &Address,
    old_image: Option<Arc<Item>>,
    cause: Cause,
) -> Result<Event, Error> {
    todo!()
}

/// Returns once `event` is in its log, or its stream has ended. Any number of nodes may do this at the same time.
pub(crate) async fn publish<S: Store>(
    table: &LeasedTable<S>,
    address: &Address,
    event: &Event,
    new_image: Option<&Arc<Item>>,
) -> Result<(), Error> {
    todo!()
}

/// Settles the item in the background if a reader has found an event that its writer seems to have abandoned.
pub(crate) fn notice<S: Store>(table: &LeasedTable<S>, address: &Address, event: &Event) {}

/// The state of a table's streams at the start of a pass of the sweeper.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PassStart {}

/// Returns whether the streams of `table` need repeated passes.
pub(crate) fn needs_passes(table: &TableDefinition) -> bool {
    !table.streams.is_empty()
}

/// Runs before a pass of the sweeper lists its first item.
pub(crate) async fn begin_pass<S: Store>(table: &LeasedTable<S>) -> Result<PassStart, Error> {
    Ok(PassStart {})
}

/// Runs after a pass has settled every item: trims the logs, and finishes changes of the streams' states.
pub(crate) async fn end_pass<S: Store>(table: &LeasedTable<S>, start: PassStart) -> Result<(), Error> {
    Ok(())
}
