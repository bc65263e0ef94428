//! Checker 4: deletes stay deleted, and what may be forgotten is forgotten no earlier (I8 and I13).
//!
//! An item that an owner removes was deleted in every version that it held there, or is one that is gone already; at
//! the first removal every other owner knows all that the removed copy knew, and no hint for the item has been lying
//! about. From then on no owner stores a value of it again, and no strict read that begins shows one. The first owner
//! that strips an entry of a past does so when every other owner knows that entry.
//!
//! *Caveats.* What a damaged node knows, holds or takes in proves nothing: it may have lost its clock.

use bytes::Bytes;
use quorate_protocol::merkle::item_hash;
use quorate_protocol::replica::{ItemKey, KeyKind, Mutation, decode_verified};
use quorate_protocol::ring::ReplicaConfig;
use quorate_protocol::types::PartitionId;
use quorate_protocol::version::{Dot, Siblings, VersionVector};
use quorate_protocol::wire::{ConfirmRequest, Frame, Kind, Reapable};

use super::oracle::CopyKind;
use super::violation::{Checker, Violation};
use crate::cluster::SimCluster;
use crate::node::{SimNode, shard_of};

/// A round of reaping may go by what a member said so long ago.
const HINT_AGE_NS: u64 = 6_000_000_000;

/// A node changed a record of an item, or of a hint for one.
pub(crate) fn committed(
    sim: &mut SimCluster,
    node_idx: u16,
    mutation: &Mutation,
    before: Option<Bytes>,
) -> Result<(), Violation> {
    let hint = ItemKey::from_hint_bytes(mutation.key.clone()).and_then(|key| key.hint_parts());
    let key = hint.map_or(mutation.key.clone(), |(_, _, item)| item.as_bytes().clone());
    let hint = mutation.key.first() == Some(&(KeyKind::Hint as u8));
    if hint {
        let at = (node_idx, mutation.key.clone());
        match &mutation.value {
            Some(_) => drop(sim.hint_times.insert(at, sim.now)),
            None => drop(sim.hint_times.remove(&at)),
        }
    }
    sim.oracle.clock_range = sim.clock_range();
    let stored = mutation.value.as_ref();
    let at = sim.oracle.index_of(&key).filter(|_| !hint);
    // A damaged record that is replaced by what others have proves nothing.
    let before = before.zip(at).and_then(|(record, at)| decode_verified(&sim.oracle.items[at].address, &record).ok());
    // First, for it says which entries of a past are missing with good reason.
    if let (Some(at), Some(before), Some(after)) = (at, &before, stored.and_then(|it| Siblings::decode(it).ok())) {
        stripped(sim, node_idx, at, before, &after)?;
    }
    if let Some(record) = stored {
        // So is the copy of who does not own the item any more.
        let has_left = |node: &SimNode| {
            let item = sim.oracle.index_of(&key).map(|at| &sim.oracle.items[at]);
            sim.options.has_rebalancing() && item.is_some_and(|item| !node.is_current_owner(item.partition))
        };
        let node = sim.nodes.get(usize::from(node_idx));
        let stale_disk = node.is_some_and(|node| node.lost_data || has_left(node));
        // Who lost its disk does not know what it owns before somebody tells it, and stands in like anybody else.
        let shard = node.and_then(|node| shard_of(node, mutation.partition));
        let knows_config = shard.is_none_or(|shard| shard.replica_config(mutation.partition).is_known());
        let copy_kind = if hint { CopyKind::Hint { knows_config } } else { CopyKind::Owner };
        sim.oracle.check_commit((node_idx, copy_kind, stale_disk), mutation.partition, &key, record)?;
        if let (Some(at), Some(before), Ok(after)) = (at, &before, Siblings::decode(record)) {
            sim.oracle.check_duplicates_replaced(at, before, &after)?;
            let known = |dot| before.versions().iter().any(|version| version.dot == dot);
            let swept = after.versions().iter().filter(|version| version.ends().is_some() && !known(version.dot));
            sim.stats.expired += swept.count() as u64;
            if after.is_deleted() {
                let deletes = after.versions().iter().map(|version| version.dot).collect();
                sim.oracle.items[at].graves.entry(deletes).or_default().join(after.vector());
            }
        }
    }
    match (at, before, stored) {
        (Some(at), Some(before), None) => reaped(sim, node_idx, at, &before),
        (Some(at), _, Some(record)) => stays_gone(sim, node_idx, at, record),
        _ => Ok(()),
    }
}

fn reaped(sim: &mut SimCluster, node_idx: u16, at: usize, before: &Siblings) -> Result<(), Violation> {
    let item = &sim.oracle.items[at];
    let node = format!("n{}", node_idx + 1);
    let address = &item.address;
    // Who has not owned the item for a while may keep a value whose entry the owners have stripped since.
    if let Some(live) = before.versions().iter().find(|stored| !stored.tombstone && !item.is_forgotten(stored.dot)) {
        let message = format!("{node} removed {address:?} with {}, a value that nobody has deleted", live.dot);
        return Err(Violation::new(Checker::Deletes, message));
    }
    let vector = before.context();
    if !item.reaped.descends(&vector) {
        let unknown = ignorant(sim, node_idx, (at, before), &vector.iter().collect::<Vec<_>>());
        let dots: Vec<Dot> = before.versions().iter().map(|version| version.dot).collect();
        // It was reaped before, and this copy has met a late write since, behind a gap: that is buried, and not gone.
        let remover = sim.nodes.get(usize::from(node_idx));
        let clock = remover.and_then(|node| shard_of(node, item.partition)?.clock(item.partition));
        let is_left_over = !dots.is_empty()
            && dots.iter().all(|dot| item.reaped.covers(*dot))
            && clock.is_none_or(|clock| !clock.covers_past(&vector));
        if unknown.is_some() && is_left_over {
            sim.oracle.items[at].graves.entry(dots).or_default().join(before.vector());
            return Ok(());
        }
        if let Some((other, reason)) = unknown {
            let message =
                format!("{node} reaped {address:?} with the past {vector:?} too early: n{} {reason}", other + 1);
            return Err(Violation::new(Checker::Deletes, message));
        }
        let old = sim.hint_times.iter().filter(|((_, hint), since)| {
            let of = ItemKey::from_hint_bytes(hint.clone()).and_then(|key| key.hint_parts());
            of.is_some_and(|(_, _, key)| key == item.key) && **since + HINT_AGE_NS < sim.now
        });
        // A hint that knows all that is forgotten has nothing that the delete replaced, and so brings nothing back. It
        // may have come after its keeper was asked, and the removal may be late by any pause (seed 9650008497).
        let is_later = |record: &Bytes| Siblings::decode(record).is_ok_and(|hint| hint.context().descends(&vector));
        // With its disk a node loses its hints too; and nobody asks, or ever takes one from, who was given up.
        let old = old.filter(|((hint_holder, _), _)| sim.declared_dead != Some(*hint_holder)).find(
            |((hint_holder, hint), _)| {
                let disk = sim.nodes.get(usize::from(*hint_holder)).map(|node| &node.disk);
                disk.is_some_and(|disk| disk.stored_hints().any(|(key, record)| key == hint && !is_later(record)))
            },
        );
        if let Some(((hint_holder, _), since)) = old {
            let message = format!(
                "{node} reaped {address:?} while n{} has kept a hint for it since {} ms",
                hint_holder + 1,
                since / 1_000_000
            );
            return Err(Violation::new(Checker::Deletes, message));
        }
        sim.stats.reaped += 1;
    }
    sim.oracle.items[at].reaped.join(&vector);
    Ok(())
}

fn stripped(
    sim: &mut SimCluster,
    node_idx: u16,
    at: usize,
    before: &Siblings,
    after: &Siblings,
) -> Result<(), Violation> {
    let (was, is) = (before.context(), after.context());
    let mut entries = VersionVector::new();
    was.iter().filter(|dot| !is.covers(*dot)).for_each(|dot| entries.add(dot));
    let item = &mut sim.oracle.items[at];
    item.shortened |= !after.vector().descends(before.vector());
    let item = &sim.oracle.items[at];
    if entries.is_empty() {
        return Ok(());
    }
    if let Some(stored) = before.versions().iter().find(|stored| !after.knows(stored.dot)) {
        let message = format!("n{} lost {} of {:?} with its past", node_idx + 1, stored.dot, item.address);
        return Err(Violation::new(Checker::AckedWrites, message));
    }
    // An entry may go up past a sibling of its actor that still stands: that one stays, and is not over yet.
    let ended: Vec<Dot> =
        item.spared.iter().filter(|dot| entries.covers(**dot) && !is.covers(**dot)).copied().collect();
    if ended.is_empty() && item.pruned.descends(&entries) {
        return Ok(());
    }
    let proven: Vec<Dot> = entries.iter().chain(ended.iter().copied()).collect();
    if let Some((other, reason)) = ignorant(sim, node_idx, (at, before), &proven) {
        let message = format!(
            "n{} stripped {entries:?} from {:?} without proof: n{} {reason}",
            node_idx + 1,
            item.address,
            other + 1
        );
        return Err(Violation::new(Checker::Deletes, message));
    }
    sim.stats.pruned += 1;
    let item = &mut sim.oracle.items[at];
    item.spared.retain(|dot| !ended.contains(dot));
    let kept = after.versions().iter().map(|stored| stored.dot);
    item.spared.extend(kept.filter(|dot| entries.covers(*dot) && !item.pruned.covers(*dot)));
    item.pruned.join(&entries);
    Ok(())
}

/// A node asks a peer something: perhaps what may be forgotten.
pub(crate) fn asked(sim: &mut SimCluster, node_idx: u16, frame: &Frame) {
    if frame.kind() != Some(Kind::Confirm) {
        return;
    }
    for Reapable { key, hash, .. } in
        ConfirmRequest::decode(frame.body.clone()).expect("a node's question decodes").items
    {
        let Some(at) = sim.oracle.index_of(&key) else { continue };
        let owners = sim.owners_known_to(node_idx, &sim.oracle.items[at]);
        sim.oracle.items[at].rounds.insert(node_idx, (hash, owners));
    }
}

/// A node drops its copies of a partition, perhaps between its answer to a round and that round's end (seed
/// 9780014530). What it knew is not at hand any more, and need not be: it has no copy left that anything forgotten
/// stood against, and owns the partition again only as a newcomer, with the clock of a settled owner (H5).
pub(crate) fn given_back(sim: &mut SimCluster, node_idx: u16, partition: PartitionId) {
    let items = sim.oracle.items.iter_mut().filter(|item| item.partition == partition);
    for (_, owners) in items.flat_map(|item| item.rounds.values_mut()) {
        owners.retain(|owner| *owner != node_idx);
    }
}

/// Another owner, undamaged, that does not know all that is forgotten of a copy.
///
/// A round asks the owners of one name (H12), and its end waits for the disk: meanwhile another one may have become an
/// owner (seed 569593763303445). To that one it is as if the item had ended a moment before it came: it is not ready
/// before it has the clock of a settled owner, which covers what is forgotten (H5), and has dropped what that refuses
/// (H8). `stays_gone` and every read hold it to that. So it is enough that all know who owned the item when this very
/// record was asked about, whether they were asked or not.
fn ignorant(sim: &SimCluster, node_idx: u16, (at, copy): (usize, &Siblings), vector: &[Dot]) -> Option<(u16, String)> {
    let item = &sim.oracle.items[at];
    let lacks = |owner: u16| {
        let node = &sim.nodes[usize::from(owner)];
        let stored = item.vector_of(node.disk.stored(item.partition, item.key.as_bytes()))?;
        // The clock of one whose process has ended since it was asked is not at hand.
        let clock = shard_of(node, item.partition).and_then(|shard| shard.clock(item.partition));
        let refuses = |dot: Dot| item.is_buried(dot) && clock.is_none_or(|clock| clock.covers(dot));
        let missing =
            vector.iter().find(|dot| !stored.covers(**dot) && !item.is_forgotten(**dot) && !refuses(**dot))?;
        (!node.lost_data).then(|| (owner, format!("does not know {missing}; it has {stored:?}")))
    };
    let among = |owners: &[u16]| owners.iter().copied().filter(|owner| *owner != node_idx).find_map(lacks);
    let is_proof = |(hash, owners): &(u64, Vec<u16>)| {
        owners.contains(&node_idx)
            && *hash == item_hash(item.key.as_bytes(), &copy.to_record())
            && among(owners).is_none()
    };
    among(&sim.owners_known_to(node_idx, item)).filter(|_| !item.rounds.values().any(is_proof))
}

/// A node writes down who owns a partition. If it is one of the settled owners from now on, it has dropped what was
/// reaped since it began to copy (H8): its answers count, and no other clock judges what it shows.
pub(crate) fn check_heir(sim: &mut SimCluster, node_idx: u16, Mutation { partition, key, value }: &Mutation) {
    let node = &sim.nodes[usize::from(node_idx)];
    let record = value.as_ref().filter(|_| key.first() == Some(&(KeyKind::ReplicaConfig as u8)));
    let replica_config = record.and_then(|record| ReplicaConfig::from_record(record).ok());
    let settles =
        replica_config.is_some_and(|replica_config| replica_config.current().owners().contains(&node.view.me));
    if !settles || node.lost_data || node.is_current_owner(*partition) {
        return;
    }
    let kept = sim.oracle.items.iter().filter(|item| item.partition == *partition).find_map(|item| {
        let stored = Siblings::decode(node.disk.stored(*partition, item.key.as_bytes())?).ok()?;
        let back = stored.versions().iter().find(|stored| !stored.tombstone && item.reaped.covers(stored.dot))?;
        Some(format!(
            "n{} takes {partition} over with {} of {:?}, which was deleted and reaped",
            node_idx + 1,
            back.dot,
            item.address
        ))
    });
    if let Some(message) = kept {
        sim.report_violation(Checker::Deletes, message);
    }
}

/// No owner stores a value again that is gone.
fn stays_gone(sim: &SimCluster, node_idx: u16, at: usize, record: &Bytes) -> Result<(), Violation> {
    let Ok(state) = Siblings::decode(record) else { return Ok(()) };
    let item = &sim.oracle.items[at];
    let back = state.versions().iter().find(|stored| !stored.tombstone && item.reaped.covers(stored.dot));
    // Who is to own it, or owned it, may have missed that it was reaped, and learns of it before it counts.
    let counts =
        |node: &SimNode| !node.lost_data && (!sim.options.has_rebalancing() || node.is_current_owner(item.partition));
    match back.filter(|_| sim.nodes.get(usize::from(node_idx)).is_some_and(counts)) {
        None => Ok(()),
        Some(back) => {
            let message = format!(
                "n{} stored {} (write {}) of {:?} again, which was deleted and reaped",
                node_idx + 1,
                back.dot,
                back.write_id,
                item.address
            );
            Err(Violation::new(Checker::Deletes, message))
        }
    }
}
