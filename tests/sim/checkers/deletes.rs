//! Checker 4: I8 (deletes are permanent) and I13 (pruning needs proof).
//!
//! Once the purge horizon has passed a vector entry, any replica may remove it. The versions that it replaced must then
//! be *extinct*: no admitted disk or hint holds one, no node stores one again, and no read returns one. Old frames are
//! covered by `Fault::Replay`, which delivers them after the purge. Conversely, a replica may forget a write only after
//! the horizon has passed it.
//!
//! Degraded nodes are checked like all others. The only exception is a process whose frames are rejected because its
//! purge epoch is too old.

use bytes::Bytes;
use quorate_protocol::purge::{PurgeEpoch, PurgeState};
use quorate_protocol::replica::{ItemKey, Mutation, decode_verified};
use quorate_protocol::types::Hlc;
use quorate_protocol::version::{Lifetime, Siblings, Version};

use super::attempts;
use super::history::{ItemHistory, oldest_stamp};
use super::oracle::CopyKind;
use super::violation::{Checker, Violation};
use crate::cluster::{RunPhase, SimCluster};
use crate::node::{SimNode, shard_of};

/// Checks that a committed change to a stored item or hint respects causality and does not resurrect deleted data.
/// `before` is the encoded item that it replaces.
pub(crate) fn check_commit(
    sim: &mut SimCluster,
    node_idx: u16,
    mutation: &Mutation,
    before: Option<Bytes>,
) -> Result<(), Violation> {
    let hint = ItemKey::from_hint_bytes(mutation.key.clone()).and_then(|key| key.hint_parts());
    let key = hint.as_ref().map_or(&mutation.key, |(_, key)| key.as_bytes());
    if let Some(at) = sim.oracle.index_of(key).filter(|at| sim.oracle.items[*at].is_register()) {
        super::registers::check_commit(sim, node_idx, at, mutation, before);
        return Ok(());
    }
    let (identity, node) = (sim.identity(node_idx), &sim.nodes[usize::from(node_idx)]);
    let is_fenced = is_fenced(sim, node);
    sim.oracle.clock_range = sim.clock_range();
    let known_dots = sim.oracle.newest.len();
    if let Some(record) = &mutation.value {
        // A node that lost its disk acts as a fallback until it has learned which partitions it owns.
        let shard = shard_of(node, mutation.partition);
        let knows_config =
            !node.is_degraded() && shard.is_none_or(|shard| shard.replica_config(mutation.partition).is_known());
        let copy_kind = if hint.is_some() { CopyKind::Hint { knows_config } } else { CopyKind::Owner };
        sim.oracle.check_commit((identity, copy_kind), mutation.partition, key, record, sim.purge.horizon)?;
    }
    let Some(at) = sim.oracle.index_of(key) else { return Ok(()) };
    let after = mutation.value.as_ref().and_then(|record| Siblings::decode(record).ok()).unwrap_or_default();
    let before = before.and_then(|record| decode_verified(&sim.oracle.items[at].address, &record).ok());
    for version in sim.oracle.newest[known_dots..].iter().filter_map(|dot| after.version(*dot)) {
        let known = before.clone().unwrap_or_default();
        attempts::check_new_version(sim, node_idx, at, version, [&known, &after])?;
    }
    let item = &mut sim.oracle.items[at];
    attempts::check_no_duplicate(item, node_idx, &after)?;
    let cuts = if is_fenced { Hlc::ZERO } else { sim.purge.horizon }..=sim.purge.cut;
    for version in after.versions().iter().filter(|version| version.lifetime.is_touched()) {
        let previous = before.as_ref().and_then(|before| before.version(version.dot));
        item.record_touch(version, &after, previous, &cuts).map_err(|reason| {
            let Version { dot, lifetime: Lifetime { expires_at, .. }, .. } = version;
            let message = format!("n{} gave {dot} of {:?} {expires_at:?}, but {reason}", node_idx + 1, item.address);
            Violation::new(Checker::Deletes, message)
        })?;
    }
    item.oldest_stamp = item.oldest_stamp.min(oldest_stamp(&after, sim.purge.horizon));
    if !is_fenced {
        check_extinct(item, node_idx, &after)?;
        if sim.purge.horizon > Hlc::ZERO && item.apply_horizon(&after, sim.purge.horizon, sim.now) {
            check_all_copies(sim, at)?;
        }
    }
    check_hint_age(sim, at, hint.as_ref().map(|(hint, _)| hint.epoch), &after)?;
    let item = &mut sim.oracle.items[at];
    // A hint is removed when it has been delivered, and a corrupt record when it is repaired.
    let Some(before) = before.filter(|_| hint.is_none()) else { return Ok(()) };
    if before.dots().any(|dot| !after.knows(dot)) {
        item.apply_horizon(&before, sim.purge.horizon, sim.now);
        // One commit can replace a version and prune the resulting vector entry, so that neither record shows it.
        let mut unpruned = before.clone();
        unpruned.join(&after, item.initial_policy);
        item.apply_horizon(&unpruned, sim.purge.horizon, sim.now);
        if let Some(dot) = before.dots().find(|dot| !after.knows(*dot) && !item.is_forgotten(*dot)) {
            let (node, address) = (node_idx + 1, &item.address);
            let message = format!("n{node} dropped {dot} of {address:?}, which the purge horizon has not passed");
            return Err(Violation::new(Checker::Deletes, message));
        }
    }
    let is_set_back = |old: &&Version| after.version(old.dot).is_some_and(|new| new.touch_rank() < old.touch_rank());
    if let Some(Version { dot, .. }) = before.versions().iter().find(is_set_back) {
        let message = format!("n{} undid a touch of {dot} in its copy of {:?}", node_idx + 1, item.address);
        return Err(Violation::new(Checker::Durability, message));
    }
    let has_expired = |dot| after.version(dot).is_some_and(|version| version.tombstone);
    sim.stats.expired +=
        before.versions().iter().filter(|version| !version.tombstone && has_expired(version.dot)).count() as u64;
    sim.stats.purged += u64::from(after.is_empty());
    sim.stats.purged_under_load += u64::from(after.is_empty() && sim.phase == RunPhase::Load);
    sim.stats.pruned += u64::from(!after.is_empty() && after.vector().len() < before.vector().len());
    Ok(())
}

/// Records a node's new purge state, and checks the disks for deleted versions that could reappear. An item is checked
/// when the purge horizon passes one of its writes. All items are checked when the node is allowed to start
/// replicating.
pub(crate) fn handle_purge_state(sim: &mut SimCluster, node_idx: u16, state: PurgeState) {
    let node = &mut sim.nodes[usize::from(node_idx)];
    let previous = std::mem::replace(&mut node.purge_epoch, state.epoch);
    sim.purge.epoch = sim.purge.epoch.max(state.epoch);
    sim.purge.cut = sim.purge.cut.max(state.cut);
    let mut due = Vec::new();
    if state.horizon > sim.purge.horizon {
        sim.purge.horizon = state.horizon;
        due.extend((0..sim.oracle.items.len()).filter(|at| sim.oracle.items[*at].oldest_stamp < state.horizon));
    }
    if !state.epoch.accepts(previous) && sim.purge.horizon > Hlc::ZERO {
        due = (0..sim.oracle.items.len()).collect();
    }
    for at in &due {
        apply_horizon(sim, *at);
    }
    if let Err(violation) = due.iter().try_for_each(|at| check_all_copies(sim, *at)) {
        sim.violation.get_or_insert(violation);
    }
}

/// Records which versions of an item its replicas may forget under the current purge horizon.
fn apply_horizon(sim: &mut SimCluster, at: usize) {
    let (copies, horizon) = (copies_of(sim, &sim.oracle.items[at]), sim.purge.horizon);
    let item = &mut sim.oracle.items[at];
    item.oldest_stamp = copies.iter().map(|(_, copy)| oldest_stamp(copy, horizon)).min().unwrap_or(Hlc::MAX);
    for (_, copy) in &copies {
        item.apply_horizon(copy, horizon, sim.now);
    }
}

/// Returns the readable copies of an item, including hints, each with its node. Skips nodes that are too many purge
/// epochs behind to replicate.
fn copies_of(sim: &SimCluster, item: &ItemHistory) -> Vec<(u16, Siblings)> {
    let nodes = (0..).zip(&sim.nodes).filter(|(_, node)| !is_fenced(sim, node));
    let copies = nodes.flat_map(|(node_idx, node)| {
        let keys = node.disk.hint_keys(item.partition, &item.key).chain([item.key.as_bytes()]);
        let records = keys.filter_map(|key| node.disk.stored(item.partition, key));
        records.filter_map(move |record| Some((node_idx, decode_verified(&item.address, record).ok()?)))
    });
    copies.collect()
}

/// Returns whether a node is too many purge epochs behind to pass data on. Its disk is checked again if it is later
/// allowed to replicate.
pub(super) fn is_fenced(sim: &SimCluster, node: &SimNode) -> bool {
    !sim.purge.epoch.accepts(node.purge_epoch)
}

fn check_all_copies(sim: &SimCluster, at: usize) -> Result<(), Violation> {
    let item = &sim.oracle.items[at];
    copies_of(sim, item).iter().try_for_each(|(holder, copy)| check_extinct(item, *holder, copy))
}

/// Checks that a version stored only in hints is never labeled with a later purge epoch than the one in which it was
/// written. `hint_epoch` is the label of `copy`, or `None` if `copy` is a regular replica.
fn check_hint_age(
    sim: &mut SimCluster,
    at: usize,
    hint_epoch: Option<PurgeEpoch>,
    copy: &Siblings,
) -> Result<(), Violation> {
    let item = &mut sim.oracle.items[at];
    for dot in copy.versions().iter().map(|version| version.dot) {
        let Some(epoch) = hint_epoch else {
            item.hinted_only.remove(&dot);
            continue;
        };
        if sim.oracle.newest.contains(&dot) {
            item.hinted_only.insert(dot, sim.purge.epoch);
        }
        if let Some(written_in) = item.hinted_only.get(&dot).filter(|written_in| **written_in < epoch) {
            let message =
                format!("{dot} of {:?} has moved from a hint of epoch {written_in} to one of {epoch}", item.address);
            return Err(Violation::new(Checker::Deletes, message));
        }
    }
    Ok(())
}

fn check_extinct(item: &ItemHistory, node_idx: u16, copy: &Siblings) -> Result<(), Violation> {
    let Some(version) = copy.versions().iter().find(|version| item.was_extinct_at(version.dot, u64::MAX)) else {
        return Ok(());
    };
    let message = format!(
        "n{} holds {} (write {}) of {:?}, although the write that replaced it is below the purge horizon",
        node_idx + 1,
        version.dot,
        version.origin.write_id,
        item.address
    );
    Err(Violation::new(Checker::Deletes, message))
}
