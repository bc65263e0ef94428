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

use quorate_protocol::merkle::MerkleTree;
use quorate_protocol::replica::{ItemKey, ItemRange, KeyKind, decode_verified};
use quorate_protocol::types::{PartitionId, WallTime};
use quorate_protocol::version::{ConflictPolicy, Siblings, Version};
use quorate_shard::Shard;

use super::disk_state;
use super::history::ItemHistory;
use super::violation::Checker;
use crate::cluster::SimCluster;
use crate::event::MS;
use crate::node::{SimNode, owners_of, shard_of};
use crate::report::SimStats;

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
const BYTES_PER_CONFIRM: u64 = 1_000;
/// What else may be sent in a quiet second: the last of something that went on until then.
const FRAMES_SLACK: u64 = 20;

/// Checker 3: what is not equal yet, in words.
pub(crate) fn find_divergence(sim: &SimCluster) -> Option<String> {
    pending_rebalance(sim)
        .or_else(|| undelivered_hints(sim))
        .or_else(|| differing_item(sim))
        .or_else(|| unverified_node(sim))
        .or_else(|| differing_tree(sim))
        .or_else(|| differing_clock(sim))
        .or_else(|| unexpired_value(sim))
        .or_else(|| unreaped_item(sim))
        .or_else(|| pending_reap(sim))
}

/// Every partition is owned as the newest layout wants it, all owners know that, and nobody else has any of it.
/// Whoever was to leave has left.
pub(crate) fn pending_rebalance(sim: &SimCluster) -> Option<String> {
    let layout = &sim.nodes.first()?.view.layout;
    // Who has not heard that a member has left asks it in vain, and says so to everybody.
    let mut members = sim.nodes.iter().filter(|node| !node.removed);
    if members.next().is_some_and(|first| members.any(|node| node.metadata.digests() != first.metadata.digests())) {
        return Some("somebody has not heard of the last change yet".to_owned());
    }
    if let Some(node_idx) = sim.nodes.iter().position(|node| node.view.is_leaving() && !node.removed) {
        let shards = sim.nodes[node_idx].shards.iter().filter_map(|sim_shard| sim_shard.shard.as_ref());
        let left: Vec<_> =
            shards.map(|shard| (shard.local_partition_count(), shard.hint_usage(), shard.moves())).collect();
        return Some(format!("n{} is to leave, and still has {left:?}", node_idx + 1));
    }
    for partition in layout.partitions() {
        let owners = owners_of(layout, partition);
        for (node, node_idx) in sim.nodes.iter().zip(0_u16..).filter(|(node, _)| !node.removed) {
            let has_partition = node.disk.has_partition(partition);
            if has_partition != owners.contains(&node_idx) {
                let description = if has_partition { "still has" } else { "has no" };
                return Some(format!("n{} {description} place for {partition}, which {owners:?} own", node_idx + 1));
            }
            let Some(shard) = shard_of(node, partition).filter(|_| has_partition) else { continue };
            let replica_config = shard.replica_config(partition);
            if !replica_config.pending().is_empty()
                || !replica_config.current().owners().iter().copied().eq(layout.owners(partition))
            {
                let rebalancing = sim.nodes.iter().map(|node| {
                    let rebalancing = shard_of(node, partition).map(Shard::moves).unwrap_or_default();
                    rebalancing.into_iter().find(|found| found.partition == partition)
                });
                let rebalancing: Vec<_> = rebalancing.collect();
                return Some(format!(
                    "n{} goes by {replica_config:?} in {partition}, which {owners:?} own; by node: {rebalancing:?}",
                    node_idx + 1
                ));
            }
        }
    }
    None
}

/// What is deleted with all owners, and covered by their clocks without a gap, is reaped before long.
fn unreaped_item(sim: &SimCluster) -> Option<String> {
    let dead = |item: &&ItemHistory| {
        let stored = |owner: &u16| {
            let node = &sim.nodes[usize::from(*owner)];
            let record = node.disk.stored(item.partition, item.key.as_bytes())?;
            let stored = decode_verified(&item.address, record).ok()?;
            let clock = shard_of(node, item.partition)?.clock(item.partition)?;
            // One that is the only owner, and lost something, counts never again.
            Some(
                stored.is_deleted()
                    && !is_stamp_near(sim, node, item)
                    && clock.covers_past(&stored.context())
                    && !node.is_unverified(),
            )
        };
        item.owners.iter().all(|owner| stored(owner) == Some(true))
    };
    // A round with a record of objects waits for all hints of its partition, also for one that can never get home.
    let waits =
        |item: &ItemHistory| sim.options.load.object_clients > 0 && hopeless_partitions(sim).contains(&item.partition);
    let item = sim.oracle.items.iter().filter(dead).find(|item| !waits(item))?;
    Some(format!("{:?} in {} is deleted with all its owners and not reaped", item.address, item.partition))
}

/// Whether a node's clock is not past the stamp of an item yet that a last write has deleted, by as much as clocks
/// jump and half of that: a request may have waited for so long. So with any delete in a table that may have had
/// last writes: reaped earlier, what it replaced could win against a later write (seed 9310035968).
fn is_stamp_near(sim: &SimCluster, node: &SimNode, item: &ItemHistory) -> bool {
    let skew = sim.options.nemesis.clock_skew_ms_max;
    let wall_time = node.clocks(sim.now).wall_time.as_millis().saturating_sub(skew + skew / 2);
    let record = node.disk.stored(item.partition, item.key.as_bytes());
    let stored = record.and_then(|record| decode_verified(&item.address, record).ok());
    let near =
        |stored: &Siblings| stored.is_deleted() && !stored.hlc().ahead_of(WallTime::from_millis(wall_time)).is_zero();
    let is_last = |version: &Version| item.policy_of(version) == ConflictPolicy::LastWriterWins;
    let may_have_turned = node.view.may_have_lww_versions(item.address.table());
    stored.is_some_and(|stored| near(&stored) && (may_have_turned || stored.versions().iter().any(is_last)))
}

/// Deleted items that some owner leaves alone until its clock has passed their stamps.
fn stamped_ahead(sim: &SimCluster) -> impl Iterator<Item = &ItemHistory> {
    let near =
        |item: &&ItemHistory| item.owners.iter().any(|owner| is_stamp_near(sim, &sim.nodes[usize::from(*owner)], item));
    sim.oracle.items.iter().filter(near)
}

/// Whether some owners have reaped a deleted item, and others wait for their clocks to pass its stamp: its table, or a
/// clock, has changed in between (seed 9420004767). That wait is a rule (`shard::reaping`), takes as long as clocks
/// may be apart, which is longer than a run, and shows nothing to anybody: all say that there is no value.
fn is_half_reaped(sim: &SimCluster, item: &ItemHistory) -> bool {
    let owners = || item.owners.iter().map(|owner| &sim.nodes[usize::from(*owner)]);
    !item.reaped.is_empty()
        && owners().any(|node| node.disk.stored(item.partition, item.key.as_bytes()).is_none())
        && owners().any(|node| is_stamp_near(sim, node, item))
}

pub(crate) fn count_stamped_ahead(sim: &SimCluster) -> u64 {
    stamped_ahead(sim).count() as u64
}

/// Nobody is still asking others what may be reaped, unless their clocks have to get there first.
pub(crate) fn pending_reap(sim: &SimCluster) -> Option<String> {
    let excused = OnceCell::new();
    let find_excused = || {
        let mut partitions = hopeless_partitions(sim);
        partitions.extend(stamped_ahead(sim).map(|item| item.partition));
        partitions
    };
    sim.nodes.iter().zip(1..).filter(|(node, _)| !node.is_unverified()).find_map(|(node, node_idx)| {
        let busy = |partition: &PartitionId| {
            let shard = shard_of(node, *partition);
            shard.is_some_and(|shard| shard.is_reaping(*partition))
                && !excused.get_or_init(find_excused).contains(partition)
        };
        let partition = node.view.layout.owned_by(node.view.me).find(busy)?;
        Some(format!("n{node_idx} still has something to reap or to strip in {partition}"))
    })
}

/// Checker 3: once everything is mended, all owners become equal.
pub(crate) fn check_convergence(sim: &mut SimCluster) {
    disk_state::check_clocks(sim);
    let Some(description) = find_divergence(sim) else { return };
    let message = format!("{} s after everything was mended {description}", CONVERGENCE_NS_MAX / 1_000_000_000);
    sim.report_violation(Checker::Convergence, message);
}

/// Every hint gets home.
fn undelivered_hints(sim: &SimCluster) -> Option<String> {
    let undelivered = |node_idx: usize| {
        let is_deliverable = |key: &bytes::Bytes| {
            let parts = ItemKey::from_hint_bytes(key.clone()).and_then(|key| key.hint_parts());
            let item = parts.and_then(|(_, _, key)| sim.oracle.item_by_key(key.as_bytes()));
            item.is_none_or(|item| !is_unrecoverable(sim, item))
        };
        sim.nodes[node_idx].disk.stored_hints().filter(|(key, _)| is_deliverable(key)).count()
    };
    let node_idx = (0..sim.nodes.len()).find(|node_idx| !sim.nodes[*node_idx].removed && undelivered(*node_idx) > 0)?;
    Some(format!("n{} still keeps {} hints", node_idx + 1, undelivered(node_idx)))
}

/// All owners of an item hold the same.
fn differing_item(sim: &SimCluster) -> Option<String> {
    let unrecoverable = hopeless_partitions(sim);
    let copy = |item: &ItemHistory, owner: u16| {
        let record = sim.nodes[usize::from(owner)].disk.stored(item.partition, item.key.as_bytes());
        record.map(|record| (record.clone(), decode_verified(&item.address, record)))
    };
    let differs = |item: &&ItemHistory| {
        let copies: Vec<_> = item.owners.iter().map(|owner| copy(item, *owner)).collect();
        let equal = copies.windows(2).all(|pair| matches!(pair, [a, b] if a == b));
        let readable = copies.iter().flatten().all(|(_, copy)| copy.is_ok());
        let converged = equal && readable;
        // Clocks are not joined over what cannot be read, and without its clock an owner can end no tombstone.
        let stored: Vec<_> = copies.iter().flatten().map(|(_, copy)| copy.as_ref().ok()).collect();
        let all_deleted = stored.iter().all(|copy| copy.is_some_and(Siblings::is_deleted))
            && stored.windows(2).all(|pair| pair[0] == pair[1]);
        let waits = all_deleted && (unrecoverable.contains(&item.partition) || is_half_reaped(sim, item));
        !converged && !waits && !is_unrecoverable(sim, item)
    };
    let item = sim.oracle.items.iter().find(differs)?;
    let describe = |owner: &u16| {
        let description = copy(item, *owner).map(|(_, copy)| match copy {
            Ok(copy) => format!("{:?}", copy.context()),
            Err(error) => error.to_string(),
        });
        format!("n{}: {}", owner + 1, description.unwrap_or_else(|| "nothing".to_owned()))
    };
    let copies: Vec<String> = item.owners.iter().map(describe).collect();
    Some(format!("{:?} in {} differs between its owners: {}", item.address, item.partition, copies.join("; ")))
}

/// Whoever may have lost something has been compared with all others by now.
fn unverified_node(sim: &SimCluster) -> Option<String> {
    let single_replica = sim.options.n == 1;
    let node_idx = sim.nodes.iter().position(|node| node.is_unverified() && !single_replica && !node.removed)?;
    Some(format!("n{} still does not count toward R", node_idx + 1))
}

/// The trees of all owners are equal, and what a rescan would make them.
fn differing_tree(sim: &SimCluster) -> Option<String> {
    let unrecoverable = hopeless_partitions(sim);
    for (node, node_idx) in sim.nodes.iter().zip(1..).filter(|(node, _)| !node.removed) {
        for partition in node.view.layout.owned_by(node.view.me) {
            let Some(tree) = shard_of(node, partition).and_then(|shard| shard.tree(partition)) else {
                return Some(format!("n{node_idx} has no hash tree of {partition}"));
            };
            if *tree != rescan(sim, node_idx - 1, partition) && !unrecoverable.contains(&partition) {
                return Some(format!("the hash tree of {partition} on n{node_idx} is not that of what is stored"));
            }
        }
    }
    None
}

/// The clocks of all owners cover the same.
fn differing_clock(sim: &SimCluster) -> Option<String> {
    let layout = &sim.nodes.first()?.view.layout;
    let unrecoverable = hopeless_partitions(sim);
    let differs = |partition: &PartitionId| {
        let clock = |owner: &u16| shard_of(&sim.nodes[usize::from(*owner)], *partition)?.clock(*partition);
        let clocks: Vec<_> = owners_of(layout, *partition).iter().map(clock).collect();
        !unrecoverable.contains(partition) && clocks.windows(2).any(|pair| matches!(pair, [a, b] if a != b))
    };
    let partition = layout.partitions().find(differs)?;
    Some(format!("the clocks of {partition} differ between its owners"))
}

/// The tree of what is on a disk.
fn rescan(sim: &SimCluster, node_idx: usize, partition: PartitionId) -> MerkleTree {
    let node = &sim.nodes[node_idx];
    let mut tree = MerkleTree::new();
    let first = bytes::Bytes::from_static(&[KeyKind::Item as u8]);
    let after = bytes::Bytes::new();
    let range = ItemRange { partition, from: first, after, until: None, limit: usize::MAX, record_bytes: 0 };
    let page = node.disk.items(None, &range);
    tree.start_page([]);
    tree.finish_page(page.items, false, node.view.layout.partition_bits());
    tree
}

fn hopeless_partitions(sim: &SimCluster) -> Vec<PartitionId> {
    sim.oracle.items.iter().filter(|item| is_unrecoverable(sim, item)).map(|item| item.partition).collect()
}

/// Nobody can restore it.
fn is_unrecoverable(sim: &SimCluster, item: &ItemHistory) -> bool {
    let corrupt = |owner: &&u16| {
        let node = &sim.nodes[usize::from(**owner)];
        let record = || node.disk.stored(item.partition, item.key.as_bytes());
        node.corrupt && record().is_some_and(|record| decode_verified(&item.address, record).is_err())
    };
    let corrupt = item.owners.iter().filter(corrupt).count();
    corrupt > 1 || (corrupt == 1 && item.owners.len() == 1)
}

/// Checker 8: when nobody asks and all are equal, nothing is under way, and owners say little more than that.
pub(crate) fn check_quiet(sim: &mut SimCluster, before: &SimStats, stamped_ahead: u64) {
    let (frames, bytes) = (sim.stats.frames - before.frames, sim.stats.bytes - before.bytes);
    let busy = sim.nodes.iter().zip(1..).find_map(|(node, node_idx)| {
        let in_flight: usize =
            node.shards.iter().filter_map(|sim_shard| sim_shard.shard.as_ref()).map(Shard::in_flight).sum();
        (in_flight > 0).then_some((node_idx, in_flight))
    });
    let n = u64::from(sim.options.n);
    let comparisons = u64::from(sim.options.partitions) * n * (n - 1) * COMPARISONS_MAX;
    // Whoever reaps an item asks every member, and may begin with it in this very second. Each of its N owners
    // does so by its own timer, and knows nothing of the rounds of the others (seed 9310095550).
    let confirms = stamped_ahead * n * u64::from(sim.options.nodes);
    // And members hear who owns a partition when one of them has reason to ask.
    let config_updates =
        u64::from(sim.options.partitions) * u64::from(sim.options.nodes) * u64::from(sim.options.has_rebalancing());
    let frames_max = FRAMES_SLACK + (comparisons + confirms + config_updates) * FRAMES_PER_COMPARISON;
    let bytes_max = (FRAMES_SLACK + comparisons + config_updates) * BYTES_PER_COMPARISON + confirms * BYTES_PER_CONFIRM;
    // What nobody can restore, or not everybody reap yet, is found again by every comparison.
    let converged = !sim.oracle.items.iter().any(|item| is_unrecoverable(sim, item) || is_half_reaped(sim, item));
    let requests = sim.workload.started.max(1);
    let message = match busy {
        Some((node_idx, count)) => format!("n{node_idx} still has {count} requests under way long after the last one"),
        None if converged && (frames > frames_max || bytes > bytes_max) => {
            format!(
                "{frames} frames of {bytes} bytes were sent in a second though nobody asked for anything; the \
                 exchanges of what is equal need {frames_max} of {bytes_max} at most"
            )
        }
        None if sim.stats.bytes / requests > BYTES_PER_REQUEST_MAX * n => {
            format!("{} bytes were sent between nodes for {requests} requests", sim.stats.bytes)
        }
        None => return,
    };
    sim.report_violation(Checker::Termination, message);
}

/// Checker 3: what is over is a tombstone before long, if some owner can tell.
fn unexpired_value(sim: &SimCluster) -> Option<String> {
    sim.oracle.items.iter().filter(|item| !is_unrecoverable(sim, item)).find_map(|item| {
        item.owners.iter().find_map(|owner| {
            let node = &sim.nodes[usize::from(*owner)];
            let record = node.disk.stored(item.partition, item.key.as_bytes())?;
            let end = decode_verified(&item.address, record).ok()?.first_expiry().time()?;
            let is_verified = !node.is_unverified() && shard_of(node, item.partition).is_some();
            let remaining_ms = i128::from(end.as_millis()) - i128::from(sim.wall_clock());
            is_verified
                .then(|| format!("{:?} has a value on n{} that ends in {remaining_ms} ms", item.address, owner + 1))
        })
    })
}
