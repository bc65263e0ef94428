//! Keeps the faults that destroy data within the documented tolerance.
//!
//! A node is *degraded* from the moment that it may have lost data until the loss has been repaired. Fewer than W
//! owners of a partition are degraded at a time, but any number may be degraded in turn.

use quorate_protocol::merkle::ListedItem;
use quorate_protocol::replica::{DigestCodec, decode_verified};
use quorate_protocol::version::{Dot, Siblings};

use crate::checkers::convergence::{pending_rebalance, tree_matches_disk};
use crate::checkers::history::ItemHistory;
use crate::cluster::SimCluster;
use crate::node::{SimNode, owners_of};

/// Returns whether a node can lose its data without any partition losing more replicas than the durability guarantee
/// allows.
fn is_tolerable(sim: &SimCluster, node_idx: u16) -> bool {
    let node = &sim.nodes[usize::from(node_idx)];
    let limit = usize::from(sim.options.data_loss_owners_max());
    if crate::bad_blocks::has_damage(sim) {
        return false;
    }
    if node.is_degraded() {
        return true;
    }
    // Any nodes may come to own a partition together.
    if sim.options.has_rebalancing() {
        return sim.nodes.iter().filter(|node| node.is_degraded()).count() < limit;
    }
    let layout = &node.view.layout;
    layout.owned_by(node.view.me).all(|partition| {
        let owners = layout.owner_indices(partition).iter();
        owners.filter(|owner| sim.nodes[usize::from(**owner)].is_degraded()).count() < limit
    })
}

/// Marks a node as possibly having lost data, if the durability guarantee tolerates that loss. Returns whether the node
/// was marked.
pub(crate) fn try_degrade(sim: &mut SimCluster, node_idx: u16) -> bool {
    let is_tolerable = is_tolerable(sim, node_idx);
    if is_tolerable {
        sim.nodes[usize::from(node_idx)].degraded_at = Some(sim.now);
    }
    is_tolerable
}

/// Removes one item's record, its digest index row or both without any error, as a bug in the storage engine would.
///
/// The replica does not notice the loss and still counts toward R. An item is therefore removed only if W other owners
/// have it, so that every read quorum still finds it. Linearizable items do not tolerate such a loss.
pub(crate) fn lose_record(sim: &mut SimCluster, node_idx: u16) {
    let at = usize::from(node_idx);
    let Some((partition, key)) = sim.nodes[at].disk.random_item(&mut sim.disk_rng) else { return };
    let Some(item_idx) = sim.oracle.index_of(&key).filter(|at| !sim.oracle.items[*at].is_register()) else { return };
    let (item, record) = (&sim.oracle.items[item_idx], sim.nodes[at].disk.stored(partition, &key));
    let has_same = |node: &&SimNode| !node.is_degraded() && node.disk.stored_durably(partition, &key) == record;
    let others = owners(sim, item).filter(|node| node.view.me != sim.nodes[at].view.me).filter(has_same).count();
    if others >= sim.current_write_quorum() && pending_rebalance(sim).is_none() && try_degrade(sim, node_idx) {
        let row = DigestCodec::default().encode(partition, &ListedItem::absent(key.clone())).key;
        let rows = [key, row];
        for key in sim.disk_rng.pick(&[&rows[..1], &rows[1..], &rows[..]]) {
            sim.trace(|| Some(format!("n{} loses {}", node_idx + 1, key.escape_ascii())));
            sim.nodes[at].disk.lose_record(partition, key);
        }
        sim.nodes[at].corrupt = true;
        sim.oracle.items[item_idx].vanished_on.push(node_idx);
    }
}

/// Marks the nodes whose data loss has been repaired as intact again, so that the simulator can destroy data on others.
pub(crate) fn clear_repaired(sim: &mut SimCluster) {
    let starts = sim.workload.operations.values().map(|operation| operation.started_at);
    let oldest_request = starts
        .chain(sim.register_requests.oldest_start())
        .chain(sim.feed_requests.oldest_read_start())
        .min()
        .unwrap_or(sim.now);
    for at in 0..sim.nodes.len() {
        let node = &sim.nodes[at];
        // A request from before the loss may still count the lost copy.
        if node.degraded_at.is_some_and(|degraded_at| degraded_at < oldest_request)
            && sim.cloned_node.is_none()
            && (node.removed && !sim.layout().nodes().contains(&node.view.me) || has_recovered(sim, at))
            && pending_rebalance(sim).is_none()
            && sim.oracle.items.iter().all(|item| is_replicated(sim, item))
        {
            sim.log(|| format!("the losses of n{} are repaired", at + 1));
            (sim.nodes[at].degraded_at, sim.nodes[at].cloned) = (None, false);
            sim.stats.repaired_nodes += 1;
        }
    }
}

/// Returns whether a node counts toward R again and has no undetected corruption.
fn has_recovered(sim: &SimCluster, at: usize) -> bool {
    let node = &sim.nodes[at];
    let is_readable =
        |item: &ItemHistory| item.vector_of(node.disk.stored(item.partition, item.key.as_bytes())).is_some();
    let is_intact =
        || {
            node.disk.stored_hints().next().is_none()
                && sim.oracle.items.iter().all(is_readable)
                && node.view.layout.owned_by(node.view.me).all(|partition| {
                    node.disk.index_matches_records(partition) && tree_matches_disk(sim, at, partition)
                })
        };
    let will_lose_more = node.disk.fail_sync || node.disk.boot_record.recent_writes_lost || node.restore_loop.is_some();
    // A node that was declared dead may still be running, but its copies are about to be lost.
    let will_lose_more = will_lose_more || sim.declared_dead.map(usize::from) == Some(at);
    !node.is_unverified()
        // The operator empties the disk of a quarantined node if one of its sources leaves.
        && node.snapshot().is_some_and(|snapshot| !snapshot.quarantine.is_active())
        && node.disk.bad_blocks.is_empty()
        && node.has_all_votes()
        && node.purge_epoch == sim.purge.epoch
        && !will_lose_more
        && (!node.corrupt && !node.disk.files.has_damage() || is_intact())
}

/// Returns whether W owners have each write of an item that was acknowledged or read, and each touch.
fn is_replicated(sim: &SimCluster, item: &ItemHistory) -> bool {
    let records = owners(sim, item).filter_map(|node| node.disk.stored(item.partition, item.key.as_bytes()));
    let copies: Vec<Siblings> = records.filter_map(|record| decode_verified(&item.address, record).ok()).collect();
    let has_quorum = |dot: Dot| copies.iter().filter(|copy| copy.knows(dot)).count() >= sim.current_write_quorum();
    let mut touched = copies.iter().flat_map(Siblings::versions).filter(|version| version.lifetime.is_touched());
    let has_touches = touched.all(|version| {
        let has_touch = |copy: &&Siblings| {
            copy.has_replaced(version.dot)
                || copy.version(version.dot).is_some_and(|stored| stored.touch_rank() >= version.touch_rank())
        };
        copies.iter().filter(has_touch).count() >= sim.current_write_quorum()
    });
    has_touches && item.acked.iter().chain(item.required.iter()).all(|dot| has_quorum(dot) || item.is_forgotten(dot))
}

/// Returns the owners of an item in the layout of the first remaining member.
fn owners<'a>(sim: &'a SimCluster, item: &ItemHistory) -> impl Iterator<Item = &'a SimNode> {
    owners_of(sim.layout(), item.partition).into_iter().map(|owner| &sim.nodes[usize::from(owner)])
}
