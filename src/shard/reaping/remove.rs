//! The end of an item, or of a part of its past, that all owners confirmed.

use bytes::Bytes;
use quorate_protocol::merkle::item_hash;
use quorate_protocol::replica::{ItemKey, Mutation};
use quorate_protocol::types::{Address, PartitionId, WallTime};
use quorate_protocol::version::{ConflictPolicy, VersionVector};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, Kind, MergeRequest};

use crate::env::{Correlation, InjectedBug, Output};
use crate::local::{LocalCopy, ShardContext, StoredItem};

/// How long an owner has to take back what it called obsolete, milliseconds.
const CONTESTED_BUDGET_MS: u32 = 5_000;

/// Whether somebody's clock may still give a stamp that is not above that of a last write, which deleted the item.
///
/// Or of a delete that was written as a sibling, in a table that may have been another kind and may be so again: it is
/// above the last writes that it replaced (`stamping`), which a guest or an old disk may still have.
pub(super) fn is_stamp_near(cx: &ShardContext<'_>, key: &ItemKey, stored: Option<&StoredItem>) -> bool {
    let Some(StoredItem { item, .. }) = stored else { return false };
    let skew = cx.env.config.skew_max + cx.env.config.stamp_lag_max();
    let skew = u64::try_from(skew.as_millis()).unwrap_or(u64::MAX);
    let sure = WallTime::from_millis(cx.now.wall_time.as_millis().saturating_sub(skew));
    let counts = |(_, address): (_, Address)| {
        let first = cx.env.initial_policy(address.table());
        cx.env.view.may_have_lww_versions(address.table())
            || item.versions().iter().any(|version| version.policy(first) == ConflictPolicy::LastWriterWins)
    };
    item.is_deleted() && !item.hlc().ahead_of(sure).is_zero() && key.parts().is_some_and(counts)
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
        cx: &mut ShardContext<'_>,
        (partition, key): (PartitionId, &ItemKey),
        hash: u64,
        copy: LocalCopy,
    ) {
        let stored = match copy {
            Ok(Some(stored)) => stored,
            Ok(None) => return,
            // Nothing else would bring it back into the queue.
            Err(_) => return cx.schedule_reap(partition, key),
        };
        let unproven = cx.env.has_bug(InjectedBug::StripUnproven);
        let Some(state) = cx.local.partitions.get_mut(&partition) else { return };
        let vector = stored.item.context();
        let covered = state.clock().covers_past(&vector) || unproven;
        if item_hash(key.as_bytes(), &stored.record) != hash {
            return;
        }
        match self {
            End::Reap if covered && stored.item.is_deleted() => {}
            End::Drop => {}
            End::Contest(peers) => {
                for peer in peers {
                    send_contested(cx, partition, *peer, key, &stored.record);
                }
                return;
            }
            End::Strip(entries) if covered => {
                state.bury(entries);
                let dots: Vec<_> =
                    entries.iter().filter(|dot| stored.item.vector().counter(dot.actor()) == dot.counter()).collect();
                let item = stored.item.without_entries(&dots);
                if item != stored.item {
                    cx.env.counters.vector_entries_pruned += dots.len() as u64;
                    let record = item.to_record();
                    cx.store(partition, key, Some(&stored), StoredItem::new(item, record));
                }
                return;
            }
            End::Reap | End::Strip(_) => return,
        }
        state.bury(&vector);
        cx.local.items.dirty_partitions.insert(partition);
        cx.env.counters.reaped += u64::from(*self == End::Reap);
        cx.env.counters.dropped_obsolete += u64::from(*self == End::Drop);
        let bits = cx.env.view.layout.partition_bits();
        cx.local.trees.update(partition, key.as_bytes(), bits, Some(hash), 0);
        cx.local.batch.mutations.push(Mutation { partition, key: key.as_bytes().clone(), value: None });
        cx.local.items.record_removal(key);
    }
}

fn send_contested(cx: &mut ShardContext<'_>, partition: PartitionId, peer: u16, key: &ItemKey, record: &Bytes) {
    let Some((_, address)) = key.parts() else { return };
    cx.env.counters.reap_repairs_sent += 1;
    let request = MergeRequest { address, record: record.clone() };
    let correlation = Correlation::handoff(0);
    let header = cx.env.request_header(Kind::Merge, correlation, CONTESTED_BUDGET_MS, partition).as_contested();
    let bytes = Frame::encode(header, &request);
    let peer = PeerIndex::new(peer);
    cx.env.peers.record_request(peer, cx.now.instant);
    cx.env.outbox.push(Output::Send { peer, partition, correlation, bytes });
}
