//! Checkers 3 and 8: once everything is mended, all owners become equal, and then it is quiet.
//!
//! Equal means: the same record of every item with every owner, byte for byte; hash trees that say so, and that are
//! what a rescan of the disk would make them; partition clocks that cover the same dots; no hint that has not gone
//! home; nobody who does not count toward R; nothing deleted that could be reaped. And no clock covers a write that its
//! replica neither holds nor knows replaced.
//!
//! *Caveats.* An item that rotted with two of its owners, or that has one owner only, cannot be restored by anybody: it
//! is left out, with its hints, the trees that have it, and the tombstones of its partition.

use std::cell::OnceCell;

use quorate_protocol::merkle::Tree;
use quorate_protocol::replica::{ItemKey, ItemRange, KeyKind, open_copy};
use quorate_protocol::types::{PartitionId, WallTime};
use quorate_protocol::version::{ConflictPolicy, Siblings, Version};
use quorate_shard::Shard;

use super::disk_state;
use super::history::Item;
use super::violation::Checker;
use crate::cluster::World;
use crate::event::MS;
use crate::node::{Node, owners_of, shard_of};
use crate::report::Tally;

/// Within so long of calm all owners are equal: a few rounds of the longest back-off, and the throttled search for
/// rot.
pub(crate) const CONVERGENCE_NS_MAX: u64 = 90_000 * MS;
/// Bytes between nodes for each request and each copy, on average: an item with five values of the bulk lane. Generous,
/// for what it must find is a loop between two nodes, and that passes any bound.
const BYTES_PER_REQUEST_MAX: u64 = 400_000;
/// Comparisons of one pair of owners in a quiet second at most: they are due every ten seconds, from either side.
const COMPARISONS_MAX: u64 = 1;
/// Frames of one comparison of what is equal: a question and an answer.
const FRAMES_PER_COMPARISON: u64 = 2;
/// Bytes of one: headers, a root, and the hash of a clock.
const BYTES_PER_COMPARISON: u64 = 120;
/// Bytes of a question what may be reaped, which names the writes, and of its answer (seed 5810000162).
const BYTES_PER_QUESTION: u64 = 1_000;
/// What else may be sent in a quiet second: the last of something that went on until then.
const FRAMES_FREE: u64 = 20;

/// Checker 3: what is not equal yet, in words.
pub(crate) fn difference(world: &World) -> Option<String> {
    moving(world)
        .or_else(|| kept_hints(world))
        .or_else(|| differing_item(world))
        .or_else(|| doubted(world))
        .or_else(|| differing_tree(world))
        .or_else(|| differing_clock(world))
        .or_else(|| unswept(world))
        .or_else(|| unreaped(world))
        .or_else(|| reaping(world))
}

/// Every partition is owned as the newest layout wants it, all owners know that, and nobody else has any of it.
/// Whoever was to leave has left.
pub(crate) fn moving(world: &World) -> Option<String> {
    let layout = &world.nodes.first()?.view.layout;
    // Who has not heard that a member has left asks it in vain, and says so to everybody.
    let mut here = world.nodes.iter().filter(|node| !node.gone);
    if here.next().is_some_and(|first| here.any(|node| node.charter.digests() != first.charter.digests())) {
        return Some("somebody has not heard of the last change yet".to_owned());
    }
    if let Some(number) = world.nodes.iter().position(|node| node.view.is_leaving() && !node.gone) {
        let shards = world.nodes[number].seats.iter().filter_map(|seat| seat.shard.as_ref());
        let left: Vec<_> = shards.map(|shard| (shard.held_partitions(), shard.hint_stock(), shard.moves())).collect();
        return Some(format!("n{} is to leave, and still has {left:?}", number + 1));
    }
    for partition in layout.partitions() {
        let owners = owners_of(layout, partition);
        for (node, number) in world.nodes.iter().zip(0_u16..).filter(|(node, _)| !node.gone) {
            let has_place = node.disk.has_place(partition);
            if has_place != owners.contains(&number) {
                let what = if has_place { "still has" } else { "has no" };
                return Some(format!("n{} {what} place for {partition}, which {owners:?} own", number + 1));
            }
            let Some(shard) = shard_of(node, partition).filter(|_| has_place) else { continue };
            let holding = shard.holding(partition);
            if !holding.open().is_empty() || !holding.settled().owners().iter().copied().eq(layout.owners(partition)) {
                let moves = world.nodes.iter().map(|node| {
                    let moves = shard_of(node, partition).map(Shard::moves).unwrap_or_default();
                    moves.into_iter().find(|found| found.partition == partition)
                });
                let moves: Vec<_> = moves.collect();
                return Some(format!(
                    "n{} goes by {holding:?} in {partition}, which {owners:?} own; by node: {moves:?}",
                    number + 1
                ));
            }
        }
    }
    None
}

/// What is deleted with all owners, and covered by their clocks without a gap, is reaped before long.
fn unreaped(world: &World) -> Option<String> {
    let dead = |item: &&Item| {
        let held = |owner: &u16| {
            let node = &world.nodes[usize::from(*owner)];
            let record = node.disk.held(item.partition, item.key.as_bytes())?;
            let held = open_copy(&item.address, record).ok()?;
            let clock = shard_of(node, item.partition)?.clock(item.partition)?;
            // One that is the only owner, and lost something, counts never again.
            Some(
                held.is_dead()
                    && !is_stamp_near(world, node, item)
                    && clock.covers_past(&held.context())
                    && !node.is_unverified(),
            )
        };
        item.owners.iter().all(|owner| held(owner) == Some(true))
    };
    // A round with a record of objects waits for all hints of its partition, also for one that can never get home.
    let waits = |item: &Item| world.options.load.keepers > 0 && hopeless_partitions(world).contains(&item.partition);
    let item = world.oracle.items.iter().filter(dead).find(|item| !waits(item))?;
    Some(format!("{:?} in {} is deleted with all its owners and not reaped", item.address, item.partition))
}

/// Whether a node's clock is not past the stamp of an item yet that a last write has deleted, by as much as clocks
/// jump and half of that: a request may have waited for so long. So with any delete in a table that may have had
/// last writes: reaped earlier, what it replaced could win against a later write (seed 9310035968).
fn is_stamp_near(world: &World, node: &Node, item: &Item) -> bool {
    let skew = world.options.nemesis.wall_ms_max;
    let wall = node.clocks(world.now).wall.as_millis().saturating_sub(skew + skew / 2);
    let record = node.disk.held(item.partition, item.key.as_bytes());
    let held = record.and_then(|record| open_copy(&item.address, record).ok());
    let near = |held: &Siblings| held.is_dead() && !held.hlc().ahead_of(WallTime::from_millis(wall)).is_zero();
    let is_last = |version: &Version| item.policy_of(version) == ConflictPolicy::LastWriterWins;
    let may_have_turned = node.view.may_have_last_writes(item.address.table());
    held.is_some_and(|held| near(&held) && (may_have_turned || held.versions().iter().any(is_last)))
}

/// Deleted items that some owner leaves alone until its clock has passed their stamps.
fn stamped_ahead(world: &World) -> impl Iterator<Item = &Item> {
    let near =
        |item: &&Item| item.owners.iter().any(|owner| is_stamp_near(world, &world.nodes[usize::from(*owner)], item));
    world.oracle.items.iter().filter(near)
}

/// Whether some owners have reaped a deleted item, and others wait for their clocks to pass its stamp: its table, or a
/// clock, has changed in between (seed 9420004767). That wait is a rule (`shard::reaping`), takes as long as clocks
/// may be apart, which is longer than a run, and shows nothing to anybody: all say that there is no value.
fn is_half_reaped(world: &World, item: &Item) -> bool {
    let owners = || item.owners.iter().map(|owner| &world.nodes[usize::from(*owner)]);
    !item.gone.is_empty()
        && owners().any(|node| node.disk.held(item.partition, item.key.as_bytes()).is_none())
        && owners().any(|node| is_stamp_near(world, node, item))
}

pub(crate) fn count_stamped_ahead(world: &World) -> u64 {
    stamped_ahead(world).count() as u64
}

/// Nobody is still asking others what may be reaped, unless their clocks have to get there first.
pub(crate) fn reaping(world: &World) -> Option<String> {
    let excused = OnceCell::new();
    let find_excused = || {
        let mut partitions = hopeless_partitions(world);
        partitions.extend(stamped_ahead(world).map(|item| item.partition));
        partitions
    };
    world.nodes.iter().zip(1..).filter(|(node, _)| !node.is_unverified()).find_map(|(node, number)| {
        let busy = |partition: &PartitionId| {
            let shard = shard_of(node, *partition);
            shard.is_some_and(|shard| shard.is_reaping(*partition))
                && !excused.get_or_init(find_excused).contains(partition)
        };
        let partition = node.view.layout.owned_by(node.view.me).find(busy)?;
        Some(format!("n{number} still has something to reap or to strip in {partition}"))
    })
}

/// Checker 3: once everything is mended, all owners become equal.
pub(crate) fn check(world: &mut World) {
    disk_state::check_clocks(world);
    let Some(what) = difference(world) else { return };
    let text = format!("{} s after everything was mended {what}", CONVERGENCE_NS_MAX / 1_000_000_000);
    world.find(Checker::Convergence, text);
}

/// Every hint gets home.
fn kept_hints(world: &World) -> Option<String> {
    let homeless = |number: usize| {
        let welcome = |key: &bytes::Bytes| {
            let parts = ItemKey::from_hint_bytes(key.clone()).and_then(|key| key.hint_parts());
            let item = parts.and_then(|(_, _, key)| world.oracle.item_at(key.as_bytes()));
            item.is_none_or(|item| !is_hopeless(world, item))
        };
        world.nodes[number].disk.stored_hints().filter(|(key, _)| welcome(key)).count()
    };
    let number = (0..world.nodes.len()).find(|number| !world.nodes[*number].gone && homeless(*number) > 0)?;
    Some(format!("n{} still keeps {} hints", number + 1, homeless(number)))
}

/// All owners of an item hold the same.
fn differing_item(world: &World) -> Option<String> {
    let hopeless = hopeless_partitions(world);
    let copy = |item: &Item, owner: u16| {
        let record = world.nodes[usize::from(owner)].disk.held(item.partition, item.key.as_bytes());
        record.map(|record| (record.clone(), open_copy(&item.address, record)))
    };
    let differs = |item: &&Item| {
        let copies: Vec<_> = item.owners.iter().map(|owner| copy(item, *owner)).collect();
        let equal = copies.windows(2).all(|pair| matches!(pair, [a, b] if a == b));
        let readable = copies.iter().flatten().all(|(_, copy)| copy.is_ok());
        let settled = equal && readable;
        // Clocks are not joined over what cannot be read, and without its clock an owner can end no tombstone.
        let held: Vec<_> = copies.iter().flatten().map(|(_, copy)| copy.as_ref().ok()).collect();
        let over = held.iter().all(|copy| copy.is_some_and(Siblings::is_dead))
            && held.windows(2).all(|pair| pair[0] == pair[1]);
        let waits = over && (hopeless.contains(&item.partition) || is_half_reaped(world, item));
        !settled && !waits && !is_hopeless(world, item)
    };
    let item = world.oracle.items.iter().find(differs)?;
    let says = |owner: &u16| {
        let what = copy(item, *owner).map(|(_, copy)| match copy {
            Ok(copy) => format!("{:?}", copy.context()),
            Err(error) => error.to_string(),
        });
        format!("n{}: {}", owner + 1, what.unwrap_or_else(|| "nothing".to_owned()))
    };
    let copies: Vec<String> = item.owners.iter().map(says).collect();
    Some(format!("{:?} in {} differs between its owners: {}", item.address, item.partition, copies.join("; ")))
}

/// Whoever may have lost something has been compared with all others by now.
fn doubted(world: &World) -> Option<String> {
    let alone = world.options.n == 1;
    let number = world.nodes.iter().position(|node| node.is_unverified() && !alone && !node.gone)?;
    Some(format!("n{} still does not count toward R", number + 1))
}

/// The trees of all owners are equal, and what a rescan would make them.
fn differing_tree(world: &World) -> Option<String> {
    let hopeless = hopeless_partitions(world);
    for (node, number) in world.nodes.iter().zip(1..).filter(|(node, _)| !node.gone) {
        for partition in node.view.layout.owned_by(node.view.me) {
            let Some(kept) = shard_of(node, partition).and_then(|shard| shard.tree(partition)) else {
                return Some(format!("n{number} has no hash tree of {partition}"));
            };
            if *kept != rescan(world, number - 1, partition) && !hopeless.contains(&partition) {
                return Some(format!("the hash tree of {partition} on n{number} is not that of what is stored"));
            }
        }
    }
    None
}

/// The clocks of all owners cover the same.
fn differing_clock(world: &World) -> Option<String> {
    let layout = &world.nodes.first()?.view.layout;
    let hopeless = hopeless_partitions(world);
    let differs = |partition: &PartitionId| {
        let clock = |owner: &u16| shard_of(&world.nodes[usize::from(*owner)], *partition)?.clock(*partition);
        let clocks: Vec<_> = owners_of(layout, *partition).iter().map(clock).collect();
        !hopeless.contains(partition) && clocks.windows(2).any(|pair| matches!(pair, [a, b] if a != b))
    };
    let partition = layout.partitions().find(differs)?;
    Some(format!("the clocks of {partition} differ between its owners"))
}

/// The tree of what is on a disk.
fn rescan(world: &World, number: usize, partition: PartitionId) -> Tree {
    let node = &world.nodes[number];
    let mut tree = Tree::new();
    let first = bytes::Bytes::from_static(&[KeyKind::Item as u8]);
    let after = bytes::Bytes::new();
    let range = ItemRange { partition, from: first, after, until: None, limit: usize::MAX, record_bytes: 0 };
    let page = node.disk.items(None, &range);
    tree.begin_page([]);
    tree.finish_page(page.items, false, node.view.layout.partition_bits());
    tree
}

fn hopeless_partitions(world: &World) -> Vec<PartitionId> {
    world.oracle.items.iter().filter(|item| is_hopeless(world, item)).map(|item| item.partition).collect()
}

/// Nobody can restore it.
fn is_hopeless(world: &World, item: &Item) -> bool {
    let rotten = |owner: &&u16| {
        let node = &world.nodes[usize::from(**owner)];
        let record = || node.disk.held(item.partition, item.key.as_bytes());
        node.rotten && record().is_some_and(|record| open_copy(&item.address, record).is_err())
    };
    let rotten = item.owners.iter().filter(rotten).count();
    rotten > 1 || (rotten == 1 && item.owners.len() == 1)
}

/// Checker 8: when nobody asks and all are equal, nothing is under way, and owners say little more than that.
pub(crate) fn check_quiet(world: &mut World, before: &Tally, stamped_ahead: u64) {
    let (frames, bytes) = (world.tally.frames - before.frames, world.tally.bytes - before.bytes);
    let busy = world.nodes.iter().zip(1..).find_map(|(node, number)| {
        let under_way: usize = node.seats.iter().filter_map(|seat| seat.shard.as_ref()).map(Shard::in_flight).sum();
        (under_way > 0).then_some((number, under_way))
    });
    let n = u64::from(world.options.n);
    let comparisons = u64::from(world.options.partitions) * n * (n - 1) * COMPARISONS_MAX;
    // Whoever reaps an item asks every member, and may begin with it in this very second. Each of its N owners
    // does so by its own timer, and knows nothing of the rounds of the others (seed 9310095550).
    let asked = stamped_ahead * n * u64::from(world.options.nodes);
    // And members hear who owns a partition when one of them has reason to ask.
    let told = u64::from(world.options.partitions) * u64::from(world.options.nodes) * u64::from(world.options.moves());
    let frames_max = FRAMES_FREE + (comparisons + asked + told) * FRAMES_PER_COMPARISON;
    let bytes_max = (FRAMES_FREE + comparisons + told) * BYTES_PER_COMPARISON + asked * BYTES_PER_QUESTION;
    // What nobody can restore, or not everybody reap yet, is found again by every comparison.
    let settled = !world.oracle.items.iter().any(|item| is_hopeless(world, item) || is_half_reaped(world, item));
    let requests = world.crowd.begun.max(1);
    let text = match busy {
        Some((number, count)) => format!("n{number} still has {count} requests under way long after the last one"),
        None if settled && (frames > frames_max || bytes > bytes_max) => {
            format!(
                "{frames} frames of {bytes} bytes were sent in a second though nobody asked for anything; the \
                 exchanges of what is equal need {frames_max} of {bytes_max} at most"
            )
        }
        None if world.tally.bytes / requests > BYTES_PER_REQUEST_MAX * n => {
            format!("{} bytes were sent between nodes for {requests} requests", world.tally.bytes)
        }
        None => return,
    };
    world.find(Checker::Termination, text);
}

/// Checker 3: what is over is a tombstone before long, if some owner can tell.
fn unswept(world: &World) -> Option<String> {
    world.oracle.items.iter().filter(|item| !is_hopeless(world, item)).find_map(|item| {
        item.owners.iter().find_map(|owner| {
            let node = &world.nodes[usize::from(*owner)];
            let record = node.disk.held(item.partition, item.key.as_bytes())?;
            let end = open_copy(&item.address, record).ok()?.first_expiry().moment()?;
            let counts = !node.is_unverified() && shard_of(node, item.partition).is_some();
            let left = i128::from(end.as_millis()) - i128::from(world.wall());
            counts.then(|| format!("{:?} has a value on n{} that ends in {left} ms", item.address, owner + 1))
        })
    })
}
