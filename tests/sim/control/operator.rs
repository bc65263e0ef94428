//! The operator, who joins nodes, submits changes, and follows the advice of a node that has stopped.

use std::sync::Arc;

use quorate_protocol::control::{Bootstrap, StopReason};
use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::wire::Failure;

use super::{ControlInput, MetadataKind, process_of, seeds, submit};
use crate::checkers::violation::Checker;
use crate::cluster::{RunPhase, SimCluster};
use crate::disk::DiskImage;
use crate::event::{MS, SimEvent};
use crate::network::LinkId;
use crate::node::node_id;
use crate::{process, removed_seed, write_offs};

/// The time after which the operator joins a node that cannot rejoin, once all faults have ended.
const REJOIN_WAIT_NS: u64 = 2_000 * MS;

/// Submits a change of the cluster metadata at a node. The administrator repeats it until the node is running.
pub(crate) fn submit_change(sim: &mut SimCluster, node_idx: u16, change: &Arc<ClusterMetadata>) {
    sim.record_metadata(change);
    let pending = &mut sim.nodes[usize::from(node_idx)].pending_change;
    *pending = Some(match pending.take() {
        Some(earlier) => Arc::new(Arc::unwrap_or_clone(earlier).join(ClusterMetadata::clone(change))),
        None => change.clone(),
    });
    super::run(sim, node_idx);
}

/// Sends `Create` or `Join` to a process that has started without a cluster, unless it rejoins by itself.
pub(super) fn handle_start(sim: &mut SimCluster, node_idx: u16) {
    let rejoins = sim.nodes[usize::from(node_idx)].has_joined && seeds::are_configured(&sim.options);
    if process_of(sim, node_idx).control.spec().is_none() && !rejoins {
        let input = join_request(sim, node_idx);
        process_of(sim, node_idx).inbox.push_back(input);
    }
}

fn join_request(sim: &SimCluster, node_idx: u16) -> ControlInput {
    let node = &sim.nodes[usize::from(node_idx)];
    let metadata = ClusterMetadata::clone(&node.metadata);
    ControlInput::Join(Box::new(match node.has_joined {
        true => Bootstrap::joining(&sim.spec, metadata),
        false => Bootstrap::creating(sim.spec.clone(), metadata),
    }))
}

/// Retires a node that cannot join because it was removed. Any other refusal is a fault.
pub(super) fn handle_refused_join(sim: &mut SimCluster, node_idx: u16, failure: &Failure) {
    let node = &sim.nodes[usize::from(node_idx)];
    match node.metadata.registry().removal(node.view.me) {
        Some(_) => process::retire(sim, node_idx, "it was removed before it lost its disk"),
        None => sim.report_violation(Checker::Bounds, format!("n{} refuses to join: {failure}", node_idx + 1)),
    }
}

/// Helps a process that waits for something that cannot happen.
pub(super) fn poll(sim: &mut SimCluster, node_idx: u16) {
    let node = &sim.nodes[usize::from(node_idx)];
    let Some(process) = &node.process else { return };
    let me = node.view.me;
    if process.control.spec().is_none() {
        // No member may remember its earlier disk, or its seeds may have left.
        if sim.phase != RunPhase::Load && sim.now > process.started_at.max(sim.healed_at) + REJOIN_WAIT_NS {
            sim.log(|| format!("the operator joins n{}", node_idx + 1));
            submit(sim, node_idx, join_request(sim, node_idx));
        }
    } else if node.metadata.registry().removal(me).is_some() {
        // The confirmation of its removal was lost, and the members no longer accept its connections.
        let is_known = sim.nodes.iter().any(|other| other.view.me != me && !other.metadata.registry().is_member(me));
        if is_known && (0..sim.options.nodes).all(|other| !sim.network.link(LinkId::control(node_idx, other)).alive) {
            process::retire(sim, node_idx, "the operator stops it after its removal");
        }
    }
}

/// Stops a process that has asked for that, and does what its error advises.
pub(super) fn handle_stop(sim: &mut SimCluster, node_idx: u16, reason: &StopReason) {
    match reason {
        StopReason::Left => {
            sim.stats.departures += 1;
            process::retire(sim, node_idx, "drained and left the cluster");
        }
        StopReason::Removed { metadata, recipients, .. } => {
            process::retire(sim, node_idx, "it was removed");
            for node in (0..sim.options.nodes).filter(|other| recipients.contains(&node_id(*other))) {
                let metadata = metadata.clone();
                sim.events.push(
                    sim.now + MS,
                    SimEvent::Metadata { from: node_idx, node, kind: MetadataKind::Notice, metadata },
                );
            }
        }
        StopReason::WrittenOff => write_offs::restart(sim, node_idx),
        StopReason::StaleDisk(stale, _) => {
            if !sim.nodes[usize::from(node_idx)].is_degraded() {
                let message = format!("n{} is fenced with an intact disk: {stale:?}", node_idx + 1);
                sim.report_violation(Checker::Durability, message);
            }
            sim.stats.fenced_disks += 1;
            sim.nodes[usize::from(node_idx)].restore_loop = None;
            process::replace_disk(sim, node_idx, DiskImage::default(), "its data directory is too old, and is emptied");
        }
        StopReason::RemovedSource { .. } => {
            sim.stats.rejected_seeds += 1;
            removed_seed::correct_seeds(sim, node_idx);
            process::replace_disk(sim, node_idx, DiskImage::default(), "it has rejoined through a removed seed");
        }
    }
}
