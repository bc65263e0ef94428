//! Checkers that look into disks and clocks, and ask no node: what is said to be there, or to be known, is.

use std::collections::BTreeMap;

use quorate_protocol::replica::{ItemKey, KeyKind, Mutation, open_copy};
use quorate_protocol::ring::Holding;
use quorate_protocol::types::{NodeId, PartitionId, WriteId};
use quorate_protocol::version::{Dot, VersionVector};
use quorate_protocol::wire::{Frame, Kind, PutReply};

use super::history::Item;
use super::violation::{Checker, Finding};
use crate::cluster::World;
use crate::event::MS;
use crate::network::NOTICE_NS_MAX;
use crate::node::{Node, shard_of};
use crate::options::Fault;
use crate::workload::sessions::Wish;

/// After so long a shard has had its turn with the news that a peer's process has ended, however slow it is.
const NOTICED_NS: u64 = NOTICE_NS_MAX + 100 * MS;

/// Checker 7: N distinct owners, and all nodes have one layout.
pub(crate) fn check_owners(world: &mut World) {
    let first = &world.nodes[0].view.layout;
    let differs = world.nodes.iter().any(|node| node.view.layout != *first);
    let short = first.partitions().find(|partition| {
        let mut owners = first.owner_indices(*partition).to_vec();
        owners.sort_unstable();
        owners.dedup();
        owners.len() != usize::from(world.options.n)
    });
    if differs || short.is_some() {
        let text = format!("the nodes' layouts differ ({differs}) or {short:?} has fewer than N distinct owners");
        world.finding = Some(Finding::new(Checker::Owners, text));
    }
}

/// A node writes down who owns a partition: perhaps that a crew has settled without owners that were away.
///
/// H5 leaves fewer than half of a crew behind, who make no majority. But R or W may be as few: those answer alone,
/// under the old name, and nothing that they know could tell them not to. What such requests promise ends there
/// (`deploy/README.md`, seed 9310036233). That no write is lost is checked all the same.
pub(crate) fn note_outrun(world: &mut World, number: u16, Mutation { partition, key, value }: &Mutation) {
    let few = usize::from(world.options.r.min(world.options.w));
    if 2 * few >= usize::from(world.options.n) || key.first() != Some(&(KeyKind::Holding as u8)) {
        return;
    }
    let holding = |node: &Node| Holding::from_record(node.disk.held_durably(*partition, key)?).ok();
    let after = value.as_ref().and_then(|record| Holding::from_record(record).ok());
    let (Some(before), Some(after)) = (holding(&world.nodes[usize::from(number)]), after) else { return };
    let is_behind = |node: &&Node| {
        let is_old = |its: Holding| its.owners().contains(&node.view.me) && its.clone().join(before.clone()) != its;
        !node.gone && holding(node).is_some_and(is_old)
    };
    if before.settled() != after.settled() && world.nodes.iter().filter(is_behind).count() >= few {
        world.oracle.outrun.insert(*partition);
    }
}

/// Checkers 1 and 10, without asking the nodes: what was acknowledged is known to the owners together, and each
/// owner that was named and lost nothing still has it.
pub(crate) fn look_into_stores(world: &mut World) {
    for (at, item) in world.oracle.items.iter().enumerate() {
        let mut together = VersionVector::new();
        for owner in &item.owners {
            let node = &world.nodes[usize::from(*owner)];
            together.join(&item.past_of(node.disk.held(item.partition, item.key.as_bytes())).unwrap_or_default());
        }
        let damaged = |node: u16| world.nodes[usize::from(node)].damaged;
        if let Some((write, dot)) = world.oracle.lost(at, &together, usize::from(world.options.w), &damaged) {
            let text = format!(
                "acknowledged write {write} (dot {dot}) of {:?} is on no owner any more, and nothing replaced it; \
                 owners (counted from 0) {:?}, confirmed by {:?}, lost something {:?}",
                item.address,
                item.owners,
                world.oracle.writes.get(&write).map(|write| &write.acked),
                world.nodes.iter().enumerate().filter(|(_, node)| node.damaged).map(|(at, _)| at).collect::<Vec<_>>()
            );
            world.find(Checker::AckedWrites, text);
            return;
        }
    }
    for (write_id, item, dot, copies) in world.oracle.acknowledged() {
        for (number, fsynced) in copies {
            // What a stand-in kept went home.
            if !item.owners.contains(number) {
                continue;
            }
            let node = &world.nodes[usize::from(*number)];
            let record = node.disk.held(item.partition, item.key.as_bytes());
            let knows = record.and_then(|record| open_copy(&item.address, record).ok());
            if node.damaged || item.is_over(dot) || knows.is_some_and(|held| held.context().covers(dot)) {
                continue;
            }
            let text = format!(
                "n{} confirmed write {write_id} (dot {dot}, fsynced: {fsynced}) of {:?}, lost nothing since, and \
                 does not know it",
                number + 1,
                item.address
            );
            world.finding.get_or_insert(Finding::new(Checker::Durability, text));
            return;
        }
    }
}

/// Checker 9: what a node counts of its hints is what lies on its disk: reaping goes by that. And it keeps no more
/// bytes of them for one node than it was told to.
pub(crate) fn check_hint_stocks(world: &mut World) {
    for (node, number) in world.nodes.iter().zip(1..) {
        let sizes = node.disk.stored_hints().map(|(_, record)| record.len() as u64);
        let (stored, bytes) = sizes.fold((0, 0), |(count, bytes), size| (count + 1, bytes + size));
        let counted: u64 = node.seats.iter().filter_map(|seat| Some(seat.shard.as_ref()?.hint_stock().0)).sum();
        if node.running && counted != stored {
            let text = format!("n{number} counts {counted} hints, and has {stored}");
            world.find(Checker::Bounds, text);
            return;
        }
        let most = world.options.hint_bytes_max * node.seats.len() as u64;
        // What was kept for nodes that own a partition no more is kept for those who do, and never refused.
        let most = if world.options.moves() { most * u64::from(world.options.nodes) } else { most };
        // Mostly all of them together are within it, and no key has to be taken apart.
        if bytes <= most {
            continue;
        }
        let mut homes: BTreeMap<NodeId, u64> = BTreeMap::new();
        for (key, record) in node.disk.stored_hints() {
            let parts = ItemKey::from_hint_bytes(key.clone()).and_then(|key| key.hint_parts());
            let Some((home, _, _)) = parts else { continue };
            *homes.entry(home).or_default() += record.len() as u64;
        }
        if let Some((home, bytes)) = homes.into_iter().find(|(_, bytes)| *bytes > most) {
            let text = format!("n{number} keeps {bytes} bytes of hints for {home}; {most} are the limit");
            world.find(Checker::Bounds, text);
            return;
        }
    }
}

/// Checker 3, the other way round: what a clock covers is held here or was replaced. Rule 8 will refuse it
/// otherwise.
pub(crate) fn check_clocks(world: &mut World) {
    let of_owners = |item: &Item| item.owners.iter().find_map(|owner| unfounded(world, *owner, item));
    if let Some(text) = world.oracle.items.iter().find_map(of_owners) {
        world.find(Checker::Convergence, text);
    }
}

/// The same of clocks that a node has just joined with another's. By the end of a run an exchange has mostly brought
/// what such a clock lacks, or every owner has dropped it.
pub(crate) fn check_joined_clocks(world: &mut World, number: u16, partitions: &[PartitionId]) {
    let mut items = world.oracle.items.iter().filter(|item| partitions.contains(&item.partition));
    if let Some(text) = items.find_map(|item| unfounded(world, number, item)) {
        world.find(Checker::Convergence, text);
    }
}

/// A write that a node's clock covers, and its copy does not know.
fn unfounded(world: &World, number: u16, item: &Item) -> Option<String> {
    let node = &world.nodes[usize::from(number)];
    let clock = shard_of(node, item.partition)?.clock(item.partition)?;
    let held = item.past_of(node.disk.held(item.partition, item.key.as_bytes()))?;
    let is_obsolete = |dot: Dot| item.is_over(dot) || item.is_buried(dot);
    let dot = item.all_dots().find(|dot| !held.covers(*dot) && clock.covers(*dot) && !is_obsolete(*dot))?;
    Some(format!("the clock of n{} covers {dot} of {:?}, which its copy does not know", number + 1, item.address))
}

/// Checker 10: a node that counts again because it was compared has on its platter all that it once called fsynced. A
/// power loss in this moment would not be held against it.
pub(crate) fn check_restored(world: &mut World, number: u16) {
    let node = &world.nodes[usize::from(number)];
    // Whoever is compared gives what it can read of a partition that it owns.
    if world.options.moves() || world.options.nemesis.kinds.contains(&Fault::ReadErrors) || node.split {
        return;
    }
    let is_missing = |(_, item, dot, copies): &(WriteId, &Item, Dot, &Vec<(u16, bool)>)| {
        let gives = |(other, _): &(u16, bool)| item.owners.contains(other) && !world.nodes[usize::from(*other)].damaged;
        let is_owed = item.owners.contains(&number) && copies.contains(&(number, true)) && copies.iter().any(gives);
        let held = || item.past_of(node.disk.held_durably(item.partition, item.key.as_bytes()));
        is_owed && !item.is_over(*dot) && held().is_some_and(|held| !held.covers(*dot))
    };
    let Some((_, item, dot, _)) = world.oracle.acknowledged().find(is_missing) else { return };
    let text =
        format!("n{} counts again, and {dot} of {:?}, which it called fsynced, is not", number + 1, item.address);
    world.find(Checker::Durability, text);
}

/// Checker 10: a coordinator names no copy that went with a disk so long ago that it must have noticed
/// the end of that process (rule 7). When the answer arrives nothing is asked of damaged nodes any more.
pub(crate) fn check_named_disks(world: &mut World, number: u16, operation: u64, answer: &Frame) {
    // Who has given a partition away has no copy either.
    if answer.kind() != Some(Kind::PutReply) || world.options.moves() {
        return;
    }
    let wish = world.crowd.operations.get(&operation).map(|operation| &operation.wish);
    let Some(Wish::Put { item, write_id, .. }) = wish else { return };
    let (item, coordinator) = (&world.oracle.items[*item], &world.nodes[usize::from(number)]);
    let Ok(PutReply { dot, stored, .. }) = PutReply::decode(answer.body.clone()) else { return };
    // Where another node was asked too, this one may pass on what that has said long before.
    let is_coordinator = world.oracle.writes.get(write_id).is_some_and(|write| write.asked == [number]);
    if !is_coordinator || item.is_over(dot) || item.is_buried(dot) {
        return;
    }
    let is_named = |node: &&Node| stored.copies.iter().any(|copy| copy.primary && copy.node == node.view.me);
    let is_known_to_have_ended = |node: &&Node| node.ended_at.max(coordinator.paused_until) + NOTICED_NS < world.now;
    let lacks = |node: &&Node| {
        let held = || item.past_of(node.disk.held(item.partition, item.key.as_bytes()));
        node.damaged && !node.rotten && !node.split && held().is_some_and(|held| !held.covers(dot))
    };
    let Some(node) = world.nodes.iter().filter(is_named).filter(is_known_to_have_ended).find(lacks) else { return };
    let text = format!(
        "n{} tells operation {operation} that {dot} of {:?} is on n{}, which lost it at {} ms",
        number + 1,
        item.address,
        world.number_of(node.view.me) + 1,
        node.ended_at / MS
    );
    world.find(Checker::Durability, text);
}

/// Checker 3: what a process loads of its clock covers all that it holds, for both were written as one.
pub(crate) fn check_loaded_clock(world: &mut World, number: u16) {
    let node = &world.nodes[usize::from(number)];
    // To cover less is always safe. A clock is forgotten where a record was damaged, and on an old disk as well:
    // that may hold what was replaced and stripped since, and whoever tells it so seems to have what it has lost.
    if node.rotten || node.forgetful {
        return;
    }
    let unfounded = |item: &Item| {
        let clock = shard_of(node, item.partition)?.clock(item.partition)?;
        let held = open_copy(&item.address, node.disk.held(item.partition, item.key.as_bytes())?).ok()?;
        let known = held.versions().iter().map(|version| version.dot).chain(held.vector().iter());
        let missing = known.into_iter().find(|dot| !clock.covers(*dot))?;
        Some(format!("n{} starts with a clock without {missing} of {:?}, which it holds", number + 1, item.address))
    };
    if let Some(text) = world.oracle.items.iter().find_map(unfounded) {
        world.find(Checker::Convergence, text);
    }
}
