//! The rewrites of the object store that a full disk recognizes by their shape, because their senders cannot state a
//! purpose: nodes at format level 2, and clients of release 0.3. This module goes with the support for those.

use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::{BUCKETS_TABLE, OBJECTS_TABLE};
use quorate_protocol::version::Siblings;
use quorate_protocol::wire::UpdateRequest;

/// Returns whether `update` rewrites a manifest or a bucket record that its sender has read, and is thus accepted at
/// every disk level. Object GC cannot drop a GC record or restore a bucket otherwise. A new object has no write time to
/// preserve, and a new bucket has another condition. The proposer still rejects a rewrite that enlarges a manifest.
pub(super) fn is_object_store_rewrite(update: &UpdateRequest) -> bool {
    let table = update.address.table().as_str();
    let keeps_time = matches!(update.change, Change::Put { preserved_time: Some(_), .. });
    matches!(update.condition, Condition::Revision(_))
        && (table == BUCKETS_TABLE || table == OBJECTS_TABLE && keeps_time)
}

/// Returns whether `update` would make the manifest in `item` larger, as new tags do.
pub(super) fn enlarges_manifest(update: &UpdateRequest, item: Option<&Siblings>) -> bool {
    update.address.table().as_str() == OBJECTS_TABLE
        && update.change.value().is_some_and(|value| value.len() > item.map_or(0, Siblings::value_bytes))
}
