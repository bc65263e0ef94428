//! The touch of format level 2, whose records have no touch count. This module goes with the support for that level.
//!
//! The coordinator replaces each live version with a copy that has a new dot. The pre-read is strict, and the copies
//! are made from its result and the local item in one step. A touch therefore cannot undo a write that was acknowledged
//! before it began, or that its coordinator has stored since.
//!
//! A copy keeps the write ID, the checksum and the write time of its original. To the rest of the system it is a
//! duplicate from a retry of that write, which has three effects:
//!
//! - Reads show the copies from concurrent touches as one value.
//! - The touch leaves a receipt for the original. A write whose context covers the original closes that receipt, which
//!   drops the copies. A context thus stays valid across touches.
//! - Records and cells keep their order.
//!
//! As in a restoring put, the timestamp is the lowest that is allowed, so that a concurrent write wins in a
//! last-writer-wins table.
//!
//! A record update closes no other open receipts, because the duplicates of a retried update can differ. Copies cannot,
//! so a touch *marks* its receipt: the logical part of the stamp is 1, which it never is for a retry.
//!
//! # Preparation
//!
//! In a table that keeps siblings, a concurrent write or delete through another coordinator drops the copy only if that
//! coordinator has the receipt. A client therefore first sends a touch without an expiry, which only stores missing
//! receipts on W owners. A concurrent write then either finds the receipt, or is found by the second pre-read.
//!
//! # Limitations
//!
//! Neither happens if the messages to and from the other coordinator are delayed for the whole touch. The value then
//! stays as a sibling of the write or delete.
//!
//! The pre-read can miss a write or delete that is sloppy or has a smaller quorum, which then counts as concurrent.

use quorate_protocol::types::{ConflictPolicy, Expiry, Hlc, WallTime, WriteId};
use quorate_protocol::version::{CausalContext, ConflictFlags, Dot, Lifetime, Receipt, Siblings, Version, WriteOrigin};
use quorate_protocol::wire::{Failure, FailureCode};

use super::lww::next_timestamp;
use super::operation::Operation;
use super::validate::validate_vector_size;
use super::write::{above_cut, add_receipt, resolve_expiry};
use crate::local::{ShardContext, StoredItem};

/// Replaces the live versions of `item` with copies, and returns the last new dot. A preparation only adds receipts.
///
/// Fails with `Conflict` if there is nothing to do. After an error, `item` is unchanged.
pub(super) fn touch_by_copying(
    cx: &mut ShardContext<'_>,
    operation: &Operation,
    arrival: WallTime,
    existing: Option<&StoredItem>,
    item: &mut Siblings,
) -> Result<Dot, Failure> {
    let put = operation.request.put();
    let table = operation.address.table();
    let initial_policy = cx.env().initial_policy(table);
    let policy = cx.env().view.policy(table);
    let now = cx.env().corrected_wall_time(cx.now());
    let mut originals = item.visible(now).with_policy(policy).live;
    originals.sort_by_key(Version::precedence);
    // The next join would drop the copy of such a version.
    if originals.iter().any(|original| item.receipts().of(original.origin.write_id).any(|it| it.covered_at.is_some())) {
        let message = "cannot change the expiry: the item has a value from a retried write that another write has \
            replaced; nothing was written; read the item and write it with the context of that read";
        return Err(Failure::new(FailureCode::Conflict, message));
    }
    let Some(mut dot) = originals.last().map(|original| original.dot) else {
        return Err(Failure::new(FailureCode::Conflict, "cannot change the expiry: the item has no value"));
    };
    let is_preparation = put.request.expires_at == Expiry::NEVER;
    let has_receipt = |original: &Version| item.receipts().of(original.origin.write_id).any(is_marked);
    if is_preparation && (policy == ConflictPolicy::LastWriterWins || originals.iter().all(has_receipt)) {
        return Err(Failure::new(FailureCode::Conflict, "the item needs no preparation for a touch"));
    }
    validate_vector_size(item)?;
    let cut = cx.env().purge.cut.wall_time();
    let mut hlc = next_timestamp(cut, item.hlc(), policy)?;
    let stamp = Hlc::at(above_cut(cx, now));
    for original in &originals {
        let Version { dot, origin: WriteOrigin { write_id, .. }, .. } = *original;
        let fingerprint = original.fingerprint();
        // One receipt serves all touches of a value, because a context that covers a copy also covers the original.
        let first = item.receipts().of(write_id).next().copied();
        let receipt = first.unwrap_or(Receipt { write_id, fingerprint, dot, stamp, covered_at: None });
        let marked = Hlc::at(stamp.max(receipt.stamp).wall_time()).tick(WallTime::default());
        item.add_receipt(Receipt { stamp: marked, ..receipt });
    }
    if is_preparation {
        return Ok(dot);
    }
    let expires_at = resolve_expiry(cx, &put.request, arrival);
    for original in originals {
        // Reads hide the duplicates of a value, and under last-writer-wins all other versions.
        let is_shown_as_original = |version: &Version| {
            policy == ConflictPolicy::LastWriterWins || version.origin.is_same_value(&original.origin)
        };
        item.replace(hlc, |version| version.is_live(now) && is_shown_as_original(version));
        dot = cx.mint(operation.partition, &operation.key, existing);
        let preserved_time = Some(original.write_time());
        let policy_flipped = policy != initial_policy;
        let origin = WriteOrigin { preserved_time, ..original.origin };
        let conflicts = ConflictFlags { policy_flipped, ..original.conflicts };
        let copy = Version { dot, hlc, origin, lifetime: Lifetime::until(expires_at), conflicts, ..original };
        item.put(&CausalContext::default(), copy, initial_policy);
        hlc = hlc.tick(cut);
    }
    item.drop_duplicates(initial_policy);
    add_receipt(cx, put, dot, put.fingerprint(), item);
    Ok(dot)
}

/// Returns whether a touch was the last to stamp the receipt.
fn is_marked(receipt: &Receipt) -> bool {
    receipt.stamp != Hlc::at(receipt.stamp.wall_time())
}

/// Returns the IDs of the touched writes whose duplicates in `item` all have the value of the original.
pub(super) fn touched_writes(item: &Siblings) -> Vec<WriteId> {
    let has_only_copies = |receipt: &&Receipt| {
        item.versions_of(receipt.write_id).all(|version| version.fingerprint().is_same_value(receipt.fingerprint))
    };
    let marked = item.receipts().entries().iter().filter(|receipt| is_marked(receipt));
    marked.filter(has_only_copies).map(|receipt| receipt.write_id).collect()
}
