//! The repair of a corrupt record from the other owners: I5 (checksums are end to end).
//!
//! Any read that finds a corrupt record requests the item from all other owners (see `local::corrupt`). When they have
//! replied and the record is still corrupt, it is quarantined and replaced by the join of their copies. Versions that
//! only this node had are lost, as they would be if its disk failed.
//!
//! An owner whose copy is corrupt too counts as having nothing, because waiting cannot bring its data back. If W or
//! more copies are missing from the join, an acknowledged write may be lost, which `quorate_lossy_repairs_total`
//! counts. If one of those copies is only unavailable, the repair waits for it instead.

use quorate_protocol::replica::{ItemKey, UnreadableCopy};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, Kind, ReadReply};

use crate::env::Ticket;
use crate::local::{ItemRef, LocalCopy, LocalRead, ShardContext, StoreCause, StoredItem};

/// Handles another owner's reply with its copy of an item that is corrupt on this node.
pub(crate) fn handle_response(cx: &mut ShardContext<'_>, peer: PeerIndex, rpc_id: u64, frame: Option<&Frame>) {
    let Some(key) = cx.local_mut().corrupt_mut().take_rpc(rpc_id) else { return };
    let reply = frame.filter(|frame| frame.kind() == Some(Kind::ReadReply));
    let reply = reply.and_then(|frame| ReadReply::decode(frame.body.clone()).ok());
    let peer = u16::try_from(peer.as_index()).unwrap_or(u16::MAX);
    let Some((partition, address, merged)) = cx.merge_repair_reply(&key, peer, reply) else { return };
    match cx.read_for_merge(ItemRef::new(partition, &key), &address, Ticket::Repair, &merged) {
        LocalRead::Ready(copy) => handle_local_read(cx, &key, &copy),
        LocalRead::Pending => {}
        LocalRead::QueueFull => drop(cx.local_mut().corrupt_mut().end_repair(&key)),
    }
}

/// Finishes a repair after the local copy has been reread. If it is still corrupt, it is quarantined and replaced.
pub(crate) fn handle_local_read(cx: &mut ShardContext<'_>, key: &ItemKey, copy: &LocalCopy) {
    let Some(corrupt) = cx.local_mut().corrupt_mut().end_repair(key) else { return };
    // The copy is readable after all, or the reread failed without confirming the corruption.
    if !matches!(copy, Err(UnreadableCopy::Corrupt(_))) || !corrupt.confirmed {
        return;
    }
    let partition = corrupt.partition;
    let repaired = StoredItem::encode(corrupt.merged.clone());
    // A row whose record is restored exactly has lost no dot. Files are lost by the thousand, and a new actor for each
    // would fill the version vectors of the partition's other items.
    if !corrupt.is_restored_by(key, &repaired.record) {
        cx.handle_lost_records(partition);
        cx.env_mut().counters.lossy_repairs += u64::from(corrupt.missing_copies() >= cx.env().lowest_write_quorum());
    }
    if corrupt.loses_votes(cx.env()) {
        cx.handle_lost_votes(partition);
    }
    cx.env_mut().counters.corrupt_items_repaired += 1;
    cx.quarantine_item(partition, key, corrupt.record);
    if !repaired.item.is_empty() {
        cx.store(partition, key, None, repaired, StoreCause::Maintenance);
    }
}
