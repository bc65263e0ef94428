//! The sweeper. SKELETON: the owner `sweeper` fills this folder.
#![allow(dead_code, unused_variables)]

use quorate_protocol::types::WallTime;

use crate::tables::TableDefinition;
use crate::value::Item;

/// Returns whether the table has a TTL, and that of `item` has passed at `now`.
pub(crate) fn is_expired(table: &TableDefinition, item: &Item, now: WallTime) -> bool {
    todo!()
}
