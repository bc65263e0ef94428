//! Rot: a copy whose checksums do not match is restored from the other owners, and kept aside.
//!
//! ```text
//!   any look at the item  -> damaged: the others are asked (`shard::local::corrupt`)
//!   all of them answered  -> looked at once more -> damaged still: replaced by what they have
//! ```
//!
//! Only when *all* other owners gave a readable answer that counts: then what this node knew of the item and nobody
//! else does was confirmed by no other owner, which is the loss of one disk, and W > 1 is made for that. The
//! partition's actor is rotated first (I1), and its clock forgotten: what they say of the item may be gone with the
//! record.
//!
//! Two damaged copies must not wait for each other. So owners may be unreadable too, as long as they and this one are
//! fewer than W: a write that was confirmed is with one of the others then.
//!
//! *Caveats.* An item with W damaged copies, two of the usual three, stays unreadable on their owners: any of them may
//! have been the only ones to have a write.

use quorate_protocol::merkle::leaf_of;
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
            corrupt.unreadable += 1;
            // It is given up when its time is over: until then nobody is asked again, who would ask back.
            if corrupt.unreadable + 1 >= cx.env.view.write_quorum {
                return;
            }
            Some(Siblings::default())
        }
        _ => None,
    };
    // Unknown is not absent: the item stays as it is, and is found again.
    let Some(item) = item else { return drop(items.remove(&key)) };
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
    let leaf = leaf_of(key.as_bytes(), cx.env.view.layout.partition_bits());
    cx.handle_lost_records(partition, Some(&[leaf]));
    cx.env.counters.corrupt_items_repaired += 1;
    let quarantined = Mutation { partition, key: key.quarantine_key(), value: Some(corrupt.record) };
    cx.local.batch.mutations.push(quarantined);
    if corrupt.merged.is_empty() {
        cx.local.batch.mutations.push(Mutation { partition, key: key.as_bytes().clone(), value: None });
        cx.local.items.record_removal(key);
    } else {
        let record = corrupt.merged.to_record();
        cx.store(partition, key, None, StoredItem::new(corrupt.merged, record));
    }
    // What the sums have of the damaged record is not known.
    cx.local.trees.rebuild_for(partition, leaf);
}
