//! Rot: a copy whose checksums do not match is restored from the other owners, and kept aside.
//!
//! ```text
//!   any look at the item  -> damaged: the others are asked (`copies::damaged`)
//!   all of them answered  -> looked at once more -> damaged still: replaced by what they have
//! ```
//!
//! Only when *all* other owners gave a readable answer that counts: then what this node knew of the item and nobody
//! else does was confirmed by no other owner, which is the loss of one disk, and W > 1 is made for that. The
//! partition's actor is rotated first (rule 1), and its clock forgotten: what they say of the item may be gone with the
//! record.
//!
//! Two damaged copies must not wait for each other. So owners may be unreadable too, as long as they and this one are
//! fewer than W: a write that was confirmed is with one of the others then.
//!
//! *Caveats.* An item with W damaged copies, two of the usual three, stays unreadable on their owners: any of them may
//! have been the only ones to have a write.

use quorate_protocol::merkle::leaf_of;
use quorate_protocol::replica::{ItemKey, Mutation, open_copy};
use quorate_protocol::version::Siblings;
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, Kind, ReadReply, ReadResult};

use crate::env::Ticket;
use crate::local::{Copies, Held, LocalCopy, Looked};

/// An owner said what it has of a damaged item.
pub(crate) fn handle_answer(copies: &mut Copies<'_>, peer: PeerIndex, question: u64, frame: Option<&Frame>) {
    let Some(key) = copies.held.damages.take_asked(question) else { return };
    let reply = frame.filter(|frame| frame.kind() == Some(Kind::ReadReply));
    let reply = reply.and_then(|frame| ReadReply::decode(frame.body.clone()).ok());
    let peer = u16::try_from(peer.as_index()).unwrap_or(u16::MAX);
    let items = &mut copies.held.damages.items;
    let Some(damaged) = items.get_mut(&key) else { return };
    let first = copies.ground.first_policy(damaged.address.table());
    let item = match reply {
        Some(ReadReply { result: ReadResult::Absent, unverified: false }) => Some(Siblings::default()),
        Some(ReadReply { result: ReadResult::Found(record), unverified: false }) => {
            open_copy(&damaged.address, &record).ok()
        }
        Some(ReadReply { result: ReadResult::Unreadable, .. }) => {
            damaged.unreadable += 1;
            // It is given up when its time is over: until then nobody is asked again, who would ask back.
            if damaged.unreadable + 1 >= copies.ground.view.write_quorum {
                return;
            }
            Some(Siblings::default())
        }
        _ => None,
    };
    // Unknown is not absent: the item stays as it is, and is found again.
    let Some(item) = item else { return drop(items.remove(&key)) };
    damaged.merged.join(&item, first);
    damaged.waiting.remove(&peer);
    if !damaged.waiting.is_empty() {
        return;
    }
    let (partition, address) = (damaged.partition, damaged.address.clone());
    match copies.look((partition, &key, &address), Ticket::Restoring) {
        Looked::Now(copy) => handle_copy(copies, &key, &copy),
        Looked::Later => {}
        Looked::Full => drop(copies.held.damages.items.remove(&key)),
    }
}

/// All owners have answered, and this node's own copy was looked at once more.
pub(crate) fn handle_copy(copies: &mut Copies<'_>, key: &ItemKey, copy: &LocalCopy) {
    let Some(damaged) = copies.held.damages.items.remove(key) else { return };
    // It is readable after all, or the disk cannot say now.
    if copy.is_ok() || !damaged.confirmed {
        return;
    }
    let partition = damaged.partition;
    let leaf = leaf_of(key.as_bytes(), copies.ground.view.layout.partition_bits());
    copies.forget_past(partition, Some(&[leaf]));
    copies.ground.counters.restored += 1;
    let aside = Mutation { partition, key: key.quarantined(), value: Some(damaged.record) };
    copies.held.batch.mutations.push(aside);
    if damaged.merged.is_empty() {
        copies.held.batch.mutations.push(Mutation { partition, key: key.as_bytes().clone(), value: None });
        copies.held.items.note_removed(key);
    } else {
        let record = damaged.merged.to_record();
        copies.store(partition, key, None, Held::new(damaged.merged, record));
    }
    // What the sums have of the damaged record is not known.
    copies.held.trees.rebuild_for(partition, leaf);
}
