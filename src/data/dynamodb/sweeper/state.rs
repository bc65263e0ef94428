//! The saved state of the passes over one table.
//!
//! It is an item of the catalog table whose key is the table's name, and whose sort key is the table's ID. Only items
//! without a sort key count as tables. The state is a hint: without it, passes start again. Each cursor is saved with
//! everything that it depends on, so a sweeper may continue whichever pass was saved last.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::register::{Change, Condition, Revision};
use quorate_protocol::types::{Address, DYNAMODB_CATALOG_TABLE, Instant, WallTime};
use serde::{Deserialize, Serialize};

use super::backfill::{BackfillPass, unfilled_indexes};
use super::check::{CheckPass, CheckResult};
use super::sweep::SweepPass;
use crate::tables::{LeasedTable, TableDefinition, TableId, TableName};
use crate::{Error, ErrorKind, Store, store};

/// The first byte of a stored state. The rest is postcard, so the order of all fields in it is part of the format.
const FORMAT: u8 = 1;
/// Maximum number of compare-and-sets for one save. Each of two sweepers has three jobs that save.
const WRITES_MAX: usize = 8;

/// The contents of a table or an index at the latest pass that counted them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// The number of items.
    pub items: u64,
    /// The sum of their sizes, by AWS's formula.
    pub bytes: u64,
}

/// The progress of a backfill.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BackfillProgress {
    /// The number of items that have their entries.
    pub items: u64,
    /// The share of the table that is done, from 0 to 100.
    pub percent: u8,
}

/// The results of the sweeper's work on one table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SweepStatus {
    /// The counts of the table and of each index, by ID.
    counts: BTreeMap<TableId, Counts>,
    /// The end of the latest pass whose state was saved. Repeated passes save it about once a minute.
    pub last_pass: Option<WallTime>,
    /// The progress of the backfill, if one is running and has saved any.
    pub backfill: Option<BackfillProgress>,
}

impl SweepStatus {
    /// Returns the counts of the table or the index with this ID. They are zero until a pass has counted them.
    #[must_use]
    pub fn counts(&self, id: &TableId) -> Counts {
        self.counts.get(id).copied().unwrap_or_default()
    }

    /// Returns whether a pass has counted the table or the index with this ID.
    #[must_use]
    pub fn is_counted(&self, id: &TableId) -> bool {
        self.counts.contains_key(id)
    }
}

/// The value of the item.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct SavedState {
    pub(super) backfill: Option<BackfillPass>,
    pub(super) sweep: Option<SweepPass>,
    /// The end of the latest complete [`SweepPass`].
    pub(super) swept_at: Option<WallTime>,
    pub(super) check: Option<CheckPass>,
    pub(super) checked: Option<CheckResult>,
}

impl SavedState {
    fn encode(&self) -> Vec<u8> {
        postcard::to_vec(&(FORMAT, self)).expect("all lengths in a state are known")
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes_exact(bytes.strip_prefix(&[FORMAT])?).ok()
    }
}

/// Returns the address of the state of the table with this name and ID.
pub(crate) fn state_address(name: &TableName, id: &TableId) -> Address {
    let key = Bytes::copy_from_slice(name.as_str().as_bytes());
    let sort = Bytes::copy_from_slice(&id.as_u128().to_be_bytes());
    Address::new(DYNAMODB_CATALOG_TABLE.into(), key, sort).expect("a table name is a valid key")
}

/// Reads a state. One that cannot be decoded is reported and counts as empty, so the next save replaces it.
async fn read<S: Store>(store: &S, address: &Address) -> Result<(SavedState, Revision), Error> {
    let stored = store::read(store, address).await?;
    let state = stored.value.map_or_else(|| Some(SavedState::default()), |value| SavedState::decode(&value));
    if state.is_none() {
        let error = Error::new(ErrorKind::InternalServerError, "cannot decode the saved state of the sweeper");
        store.report_undecodable(address, &error);
    }
    Ok((state.unwrap_or_default(), stored.revision))
}

fn too_many_changes() -> Error {
    Error::new(ErrorKind::Throttling, "the saved state of the sweeper is being changed by other nodes")
}

/// Reads the status of a table, with one get.
pub async fn read_status<S: Store>(store: &S, table: &TableDefinition) -> Result<SweepStatus, Error> {
    let (state, _) = read(store, &state_address(&table.name, &table.id)).await?;
    let backfill = state.backfill.filter(|pass| pass.fills_any(&unfilled_indexes(table)));
    Ok(SweepStatus {
        last_pass: state.swept_at.max(state.checked.as_ref().map(|result| result.ended_at)),
        counts: state.checked.map_or_default(|result| result.counts),
        backfill: backfill.map(|pass| pass.progress()),
    })
}

/// Returns the revision of a table's state, if it has been saved. That of an absent item changes without any write.
pub(super) async fn revision<S: Store>(store: &S, table: &TableDefinition) -> Result<Option<Revision>, Error> {
    let stored = store::read(store, &state_address(&table.name, &table.id)).await?;
    Ok(stored.value.is_some().then_some(stored.revision))
}

/// Deletes the state of a table that was dropped so long ago that no sweeper saves it any more.
pub(super) async fn delete<S: Store>(store: &S, name: &TableName, id: &TableId) -> Result<(), Error> {
    let address = state_address(name, id);
    let stored = store::read(store, &address).await?;
    let is_gone = stored.value.is_none()
        || store::write(store, &address, Condition::Revision(stored.revision), Change::Delete).await?;
    is_gone.then_some(()).ok_or_else(too_many_changes)
}

/// The access of one job to its part of a [`SavedState`].
#[derive(Debug, Default)]
pub(super) struct StateAccess {
    /// The time of the job's latest load or save.
    synced_at: Option<Instant>,
}

impl StateAccess {
    /// Returns the state, unless the job has already loaded it.
    pub(super) async fn load_once<S: Store>(&mut self, table: &LeasedTable<S>) -> Result<Option<SavedState>, Error> {
        if self.synced_at.is_some() {
            return Ok(None);
        }
        let (state, _) = read(&table.store, &state_address(&table.definition().name, &table.definition().id)).await?;
        self.synced_at = Some(table.store.instant());
        Ok(Some(state))
    }

    /// Returns whether the latest load or save is at least `age` old.
    pub(super) fn is_older(&self, age: Duration, now: Instant) -> bool {
        self.synced_at.is_none_or(|synced_at| now.since(synced_at) >= age)
    }

    /// Applies `edit` to the stored state.
    pub(super) async fn save<S: Store>(
        &mut self,
        table: &mut LeasedTable<S>,
        edit: &(dyn Fn(&mut SavedState) + Sync),
    ) -> Result<(), Error> {
        let address = state_address(&table.definition().name, &table.definition().id);
        for _ in 0..WRITES_MAX {
            let (mut state, basis) = read(&table.store, &address).await?;
            edit(&mut state);
            // The state of a deleted table must not be written after its purge.
            table.renew(0).await?;
            if store::write(&table.store, &address, Condition::Revision(basis), Change::put(state.encode())).await? {
                self.synced_at = Some(table.store.instant());
                return Ok(());
            }
        }
        Err(too_many_changes())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Small bytes are mostly valid tags and lengths, so the decoder gets beyond the first field.
        #[test]
        fn hostile_state_is_refused_or_survives_a_round_trip(
            body in prop::collection::vec(prop_oneof![4 => 0..2_u8, 1 => any::<u8>()], 0..80),
        ) {
            for end in 0..=body.len() {
                if let Some(state) = SavedState::decode(&[&[FORMAT], &body[..end]].concat()) {
                    let bytes = state.encode();
                    prop_assert_eq!(SavedState::decode(&bytes).map(|state| state.encode()), Some(bytes));
                }
            }
        }
    }
}
