//! A fault in which a node's disk is cloned and a process runs on each copy.
//!
//! Both processes have the same certificate, node ID and disk ID; only the boot generation differs. The clone has its
//! own network address. Peers dial only the address in the roster, so they never dial the clone, but the clone dials
//! them and clients can reach it. A peer admits only the first process of a node that connects
//! (`server::cluster::authorize`):
//!
//! ```text
//!   n2  ----- connected ----->  n1        n2' --x rejected-> n1
//!   n2  --x (disconnected) --x  n3        n2' -- admitted -> n3      n3 rejects n2 when it reconnects
//! ```
//!
//! A copy acknowledged under the node's name can thus be on either disk. When one process stops, data that only its
//! disk held is lost. The node therefore counts as degraded, and the fault is injected only if the cluster tolerates
//! another degraded node.
//!
//! These guarantees hold regardless of which process each peer admitted: no dot has two values, siblings are exact,
//! writes acknowledged by W *other* owners are kept and visible, and replicas converge once one process has stopped.
//!
//! # Limitations
//!
//! An acknowledgment from one process implies nothing about the replies of the other. For items owned by a cloned node,
//! the checkers count only the other owners' copies, and require neither monotonic reads nor a bounded sibling count.

use crate::cluster::SimCluster;
use crate::event::{FaultRevert, MS, SimEvent};
use crate::node::SimNode;
use crate::{degraded, process};

/// Clones a node's disk, and starts a second process on the copy.
pub(crate) fn start(sim: &mut SimCluster, original_idx: u16, duration_ns: u64) {
    if sim.cloned_node.is_some() || sim.options.has_upgrade() || !degraded::try_degrade(sim, original_idx) {
        return;
    }
    let clone_idx = sim.clone_index();
    let keep_clone = sim.nemesis_rng.chance(500_000);
    sim.log(|| format!("n{} is a clone of n{}, running on a copy of its disk", clone_idx + 1, original_idx + 1));
    let original = &mut sim.nodes[usize::from(original_idx)];
    original.cloned = true;
    let (cluster_state, image, kernel_boot) =
        ((original.view.clone(), original.metadata.clone()), original.disk.committed_image(), original.kernel_boot);
    let shards = u16::try_from(original.shards.len()).expect("at most 4 shards");
    let skew_ms = sim.options.nemesis.clock_skew_ms_of(original_idx);
    let mut clone = SimNode::new(cluster_state, shards, &mut sim.nemesis_rng, skew_ms);
    // Model a clone of the entire machine: nothing on the disk distinguishes it from the original, and evidence that
    // the original was itself a copy applies to both.
    let boot_record = original.disk.boot_record.clone();
    drop(clone.disk.replace(image));
    clone.disk.boot_record = boot_record;
    clone.has_joined = original.has_joined;
    clone.kernel_boot = kernel_boot;
    clone.degraded_at = Some(sim.now);
    clone.cloned = true;
    clone.corrupt = original.corrupt;
    clone.incarnation = sim.clone_incarnation;
    sim.nodes.push(clone);
    sim.cloned_node = Some(original_idx);
    sim.stats.clones += 1;
    sim.oracle
        .items
        .iter_mut()
        .filter(|item| item.owners.contains(&original_idx))
        .for_each(|item| item.rmw_sessions = None);
    process::start(sim, clone_idx);
    sim.events.push(sim.now + duration_ns, SimEvent::RevertFault(FaultRevert::ClonedNode { keep_clone }));
}

/// Returns whether a read at a simulated node is allowed to return deleted data.
///
/// This is true for a cloned or removed node when R = 1. Such a node can answer from its own disk alone, and purging
/// does not wait for that disk. The node has to serve the read, because to it the other members merely appear to be
/// down. See `src/docs/internals/deletes.md`.
pub(crate) fn may_read_purged(sim: &SimCluster, node_idx: u16) -> bool {
    // A clone that has stopped is no longer in `nodes`.
    let is_cloned = sim.nodes.get(usize::from(node_idx)).is_none_or(|node| node.cloned);
    sim.options.r == 1 && (is_cloned || sim.declared_dead == Some(node_idx))
}

/// Permanently stops the second process that runs on a copy of a node's disk. With `keep_clone`, the node restarts on
/// that copy and its original disk is discarded.
pub(crate) fn stop(sim: &mut SimCluster, keep_clone: bool) {
    let Some(original_idx) = sim.cloned_node else { return };
    let clone_idx = sim.clone_index();
    process::stop(sim, clone_idx, "the clone is shut down");
    let clone = sim.nodes.pop().expect("the clone is the last entry of `nodes`");
    sim.clone_incarnation = clone.incarnation + 1;
    sim.cloned_node = None;
    sim.nodes[usize::from(original_idx)].degraded_at = Some(sim.now);
    if !keep_clone {
        return;
    }
    process::stop(sim, original_idx, "its disk is replaced by the clone's");
    let original = &mut sim.nodes[usize::from(original_idx)];
    drop(original.disk.replace(clone.disk.committed_image()));
    original.corrupt |= clone.corrupt;
    sim.events.push(sim.now + MS, SimEvent::Start { node: original_idx });
}
