//! Transactions. SKELETON: the owner `txn` fills this folder.
#![allow(dead_code, unused_variables, clippy::unused_async)]

use std::sync::Arc;

use quorate_protocol::types::PartitionId;

use crate::envelope::Attempt;
use crate::tables::LeasedTable;
use crate::{Database, Error, Store};

/// The state of an [`Attempt`], by its record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttemptState {
    /// The attempt may still commit.
    Pending,
    /// The attempt has committed, and may have intents that are not installed yet.
    Committed,
    /// The attempt was aborted, or has installed all of its intents.
    Ended,
}

/// Reads the record of `attempt`.
pub(crate) async fn read_state<S: Store>(table: &LeasedTable<S>, attempt: &Attempt) -> Result<AttemptState, Error> {
    todo!()
}

/// The part of a node's sweeper that finishes the committed transactions of crashed nodes.
#[derive(Debug, Default)]
pub(crate) struct Recovery {}

impl Recovery {
    /// Does a bounded amount of work on the records in `partitions`. Returns the number of finished transactions.
    pub(crate) async fn run_round<S: Store>(
        &mut self,
        database: &Arc<Database>,
        store: &S,
        partitions: &[PartitionId],
    ) -> Result<u64, Error> {
        Ok(0)
    }
}
