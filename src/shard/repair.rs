//! The repair of a corrupt record from the other owners: I5 (checksums are end to end).
//!
//! Any read that finds a corrupt record asks all other owners for the item (see `local::corrupt`). When they have
//! answered and the record is still corrupt, it is quarantined and replaced by the join of their copies. Whatever only
//! this node had is lost, as it would be with its disk.
//!
//! An owner whose copy is corrupt too counts as having nothing, because waiting cannot bring its data back. If W or
//! more copies are missing from the join, an acknowledged write may be lost, and `quorate_lossy_repairs_total` says so.
//! An owner whose copy is only unavailable is waited for in that case.

use quorate_protocol::replica::{ItemKey, Mutation, decode_verified};
use quorate_protocol::version::Siblings;
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, Kind, ReadReply, ReadResult};

use crate::env::Ticket;
use crate::local::{LocalCopy, LocalRead, ShardContext, StoredItem};

/// An owner said what it has of a damaged item.
pub(crate) fn handle_response(cx: &mut ShardContext<'_>, peer: PeerIndex, rpc_id: u64, frame: Option<&Frame>) {
    let Some(key) = cx.local.corrupt.take_rpc(rpc_id) else { return };
    let reply = frame.filter(|frame| frame.kind() == Some(Kind::ReadReply));
    let reply = reply.and_then(|frame| ReadReply::decode(frame.body.clone()).ok());
    let peer = u16::try_from(peer.as_index()).unwrap_or(u16::MAX);
    let items = &mut cx.local.corrupt.items;
    let Some(corrupt) = items.get_mut(&key) else { return };
    let initial_policy = cx.env.initial_policy(corrupt.address.table());
    let item = match reply {
        Some(ReadReply { result: ReadResult::Absent, unverified: false }) => Some(Siblings::default()),
        Some(ReadReply { result: ReadResult::Found(record), unverified: false }) => {
            decode_verified(&corrupt.address, &record).ok()
        }
        Some(ReadReply { result: ReadResult::Unreadable, .. }) => {
            corrupt.unavailable += 1;
            Some(Siblings::default())
        }
        Some(ReadReply { result: ReadResult::Corrupt, .. }) => {
            corrupt.also_corrupt += 1;
            Some(Siblings::default())
        }
        _ => None,
    };
    // Unknown is not absent: the item stays as it is, and is found again.
    let Some(item) = item else { return drop(items.remove(&key)) };
    // The repair is abandoned at its deadline. Until then, no new one starts.
    if corrupt.unavailable > 0 && corrupt.missing_copies() >= cx.env.view.write_quorum {
        return;
    }
    corrupt.merged.join(&item, initial_policy);
    corrupt.waiting.remove(&peer);
    if !corrupt.waiting.is_empty() {
        return;
    }
    let (partition, address) = (corrupt.partition, corrupt.address.clone());
    match cx.read_local((partition, &key, &address), Ticket::Repair) {
        LocalRead::Ready(copy) => handle_local_read(cx, &key, &copy),
        LocalRead::Pending => {}
        LocalRead::QueueFull => drop(cx.local.corrupt.items.remove(&key)),
    }
}

/// All owners have answered, and this node's own copy was looked at once more.
pub(crate) fn handle_local_read(cx: &mut ShardContext<'_>, key: &ItemKey, copy: &LocalCopy) {
    let Some(corrupt) = cx.local.corrupt.items.remove(key) else { return };
    // It is readable after all, or the disk cannot say now.
    if copy.is_ok() || !corrupt.confirmed {
        return;
    }
    let partition = corrupt.partition;
    cx.handle_lost_records(partition);
    cx.env.counters.lossy_repairs += u64::from(corrupt.missing_copies() >= cx.env.view.write_quorum);
    cx.env.counters.corrupt_items_repaired += 1;
    let quarantined = Mutation { partition, key: key.quarantine_key(), value: Some(corrupt.record) };
    cx.local.batch.mutations.push(quarantined);
    cx.local.batch.mutations.push(Mutation { partition, key: key.as_bytes().clone(), value: None });
    cx.local.items.record_removal(key);
    if !corrupt.merged.is_empty() {
        let record = corrupt.merged.to_record();
        cx.store(partition, key, None, StoredItem::new(corrupt.merged, record));
    }
    // What the sums have of the damaged record is not known.
    cx.local.trees.rebuild(partition);
}
