//! The end of an item, or of a part of its past, that all owners confirmed.

use bytes::Bytes;
use quorate_protocol::merkle::item_hash;
use quorate_protocol::replica::{ItemKey, Mutation};
use quorate_protocol::types::{Address, PartitionId, WallTime};
use quorate_protocol::version::{ConflictPolicy, VersionVector};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, Kind, MergeRequest};

use crate::env::{Broken, Correlation, Output};
use crate::local::{Copies, Held, LocalCopy};

/// How long an owner has to take back what it called obsolete, milliseconds.
const CONTESTED_BUDGET_MS: u32 = 5_000;

/// Whether somebody's clock may still give a stamp that is not above that of a last write, which deleted the item.
///
/// Or of a delete that was written as a sibling, in a table that may have been another kind and may be so again: it is
/// above the last writes that it replaced (`stamping`), which a guest or an old disk may still have.
pub(super) fn is_stamp_near(copies: &Copies<'_>, key: &ItemKey, held: Option<&Held>) -> bool {
    let Some(Held { item, .. }) = held else { return false };
    let skew = copies.ground.config.skew_max + copies.ground.config.waited_max();
    let skew = u64::try_from(skew.as_millis()).unwrap_or(u64::MAX);
    let sure = WallTime::from_millis(copies.now.wall.as_millis().saturating_sub(skew));
    let counts = |(_, address): (_, Address)| {
        let first = copies.ground.first_policy(address.table());
        copies.ground.view.may_have_last_writes(address.table())
            || item.versions().iter().any(|version| version.policy(first) == ConflictPolicy::LastWriterWins)
    };
    item.is_dead() && !item.hlc().ahead_of(sure).is_zero() && key.parts().is_some_and(counts)
}

/// What becomes of an item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum End {
    /// All owners confirmed it without a value: it is removed.
    Reap,
    /// All other owners call what this node has obsolete, or have it left over too: it is removed, whatever it is.
    Drop,
    /// All owners confirmed it, and that these entries of its past are of ended actors: they are removed from it.
    Strip(VersionVector),
    /// These owners call it obsolete, and one that counts has it: they have lost it, and are given it back. The answers
    /// may be far apart in time, but nothing is reaped that this replica has not seen deleted.
    Contest(Vec<u16>),
}

impl End {
    /// Ends an item if it is still what was confirmed. Whoever asks, nothing with a value is removed that not all
    /// others call obsolete, and nothing that this replica's clock would not keep out afterwards.
    pub(crate) fn carry_out(
        &self,
        copies: &mut Copies<'_>,
        (partition, key): (PartitionId, &ItemKey),
        hash: u64,
        copy: LocalCopy,
    ) {
        let held = match copy {
            Ok(Some(held)) => held,
            Ok(None) => return,
            // Nothing else would bring it back into the queue.
            Err(_) => return copies.note_reapable(partition, key),
        };
        let unproven = copies.ground.breaks(Broken::StripUnproven);
        let Some(state) = copies.held.partitions.get_mut(&partition) else { return };
        let past = held.item.context();
        let covered = state.clock().covers_past(&past) || unproven;
        if item_hash(key.as_bytes(), &held.record) != hash {
            return;
        }
        match self {
            End::Reap if covered && held.item.is_dead() => {}
            End::Drop => {}
            End::Contest(peers) => {
                for peer in peers {
                    send_contested(copies, partition, *peer, key, &held.record);
                }
                return;
            }
            End::Strip(entries) if covered => {
                state.bury(entries);
                let dots: Vec<_> =
                    entries.iter().filter(|dot| held.item.vector().counter(dot.actor()) == dot.counter()).collect();
                let item = held.item.without_entries(&dots);
                if item != held.item {
                    copies.ground.counters.stripped += dots.len() as u64;
                    let record = item.to_record();
                    copies.store(partition, key, Some(&held), Held::new(item, record));
                }
                return;
            }
            End::Reap | End::Strip(_) => return,
        }
        state.bury(&past);
        copies.held.items.touched.insert(partition);
        copies.ground.counters.reaped += u64::from(*self == End::Reap);
        copies.ground.counters.dropped_obsolete += u64::from(*self == End::Drop);
        let bits = copies.ground.view.layout.partition_bits();
        copies.held.trees.update(partition, key.as_bytes(), bits, Some(hash), 0);
        copies.held.batch.mutations.push(Mutation { partition, key: key.as_bytes().clone(), value: None });
        copies.held.items.note_removed(key);
    }
}

fn send_contested(copies: &mut Copies<'_>, partition: PartitionId, peer: u16, key: &ItemKey, record: &Bytes) {
    let Some((_, address)) = key.parts() else { return };
    copies.ground.counters.contested += 1;
    let request = MergeRequest { address, record: record.clone() };
    let correlation = Correlation::errand(0);
    let header = copies.ground.question(Kind::Merge, correlation, CONTESTED_BUDGET_MS, partition).as_contested();
    let bytes = Frame::of(header, &request);
    let peer = PeerIndex::new(peer);
    copies.ground.peers.asked(peer, copies.now.instant);
    copies.ground.said.push(Output::Send { peer, partition, correlation, bytes });
}
