//! The rounds of polling, and the status reports from which healing decides. The counterpart of `server::findings`.

use core::time::Duration;

use quorate_protocol::control::{PollOutcome, PollPlan, PollRound};
use quorate_protocol::membership::MemberState;
use quorate_protocol::ring::HealingInput;
use quorate_protocol::settings::NodeSettings;
use quorate_protocol::wire::{
    ChunkUsage, NodeComponent, NodeFault, NodeHealth, NodeMoves, NodeStatus, PartitionCopy, ReplicaHealth,
};
use quorate_shard::{DiskLevel, Shard};

use super::{ControlInput, process_of, submit};
use crate::cluster::SimCluster;
use crate::event::MS;
use crate::healing;
use crate::network::LinkId;
use crate::node::node_id;

/// The setting `heal_after`, which is so short that many faults exceed it.
const HEAL_AFTER: Duration = Duration::from_millis(500);
/// The time for which a node waits for its links before it polls. The server waits for ten seconds.
const CONNECT_GRACE_NS: u64 = 100 * MS;

/// Runs one round of a node, unless it is stopped or paused.
pub(crate) fn run_round(sim: &mut SimCluster, node_idx: u16) {
    let node = &sim.nodes[usize::from(node_idx)];
    let (Some(process), Some(gossip)) = (&node.process, &node.gossip) else { return };
    if node.paused_until > sim.now {
        return;
    }
    let me = node.view.me;
    let is_alive = |member| gossip.membership.state(member) == Some(MemberState::Alive);
    let is_starting = sim.now < process.started_at + CONNECT_GRACE_NS;
    let plan = PollPlan::new(&node.view, &process.links, is_starting, is_alive);
    let ended_at = node.clocks(sim.now).instant;
    let has_result = |source: u16| {
        let node = &sim.nodes[usize::from(source)];
        let has_failed_disk = node.disk.failed_for(sim.now).is_some();
        answers(sim, node_idx, source)
            && node.process.iter().any(|process| process.poller.offers_result(has_failed_disk))
    };
    let outcome = if plan.sources.iter().any(|source| has_result(sim.index_of(*source))) {
        PollOutcome::Delegated
    } else if plan.may_poll {
        PollOutcome::Polled(Box::new(observe(sim, node_idx)))
    } else {
        PollOutcome::Failed
    };
    let down = gossip.down_since.keys().copied().collect();
    process_of(sim, node_idx).poller.record(me, &outcome);
    submit(sim, node_idx, ControlInput::Poll(PollRound { ended_at, down, outcome }));
}

/// Returns whether a node answers the requests of `poller`.
fn answers(sim: &SimCluster, poller: u16, other: u16) -> bool {
    let node = &sim.nodes[usize::from(other)];
    let has_link = sim.nodes[usize::from(poller)].process.iter().any(|process| process.links.contains(&node_id(other)));
    let is_connected = sim.network.is_connected(poller, other) && sim.network.is_connected(other, poller);
    node.running && node.paused_until <= sim.now && (other == poller || has_link && is_connected)
}

/// Returns the input of healing, as it follows from the reports that a running node can get now.
pub(crate) fn observe(sim: &SimCluster, poller: u16) -> HealingInput {
    let view = &sim.nodes[usize::from(poller)].view;
    let answering = (0..sim.options.nodes).filter(|other| answers(sim, poller, *other));
    let replies: Vec<_> = answering.map(|other| (status(sim, other), moves(sim, other))).collect();
    let replies: Vec<_> = replies.iter().map(|(status, moves)| (status, moves)).collect();
    let input = HealingInput::from_statuses(&view.roster, &view.layout, view.write_quorum, &replies);
    HealingInput { heal_after: Some(HEAL_AFTER), ..input.expect("a node answers its own poll") }
}

/// Returns the parts of a running node's status that the simulator models.
fn status(sim: &SimCluster, node_idx: u16) -> NodeStatus {
    let node = &sim.nodes[usize::from(node_idx)];
    let process = node.process.as_ref().expect("the node is running");
    let shards = || node.shards.iter().flat_map(|state| &state.shard);
    let down_since = node.gossip.iter().flat_map(|gossip| &gossip.down_since);
    let is_blocked = |peer: &u16| *peer != node_idx && healing::is_blocked(sim, LinkId::data(node_idx, *peer));
    let is_full = node.disk.full || shards().any(|shard| shard.disk_level() != DiskLevel::Normal);
    let free = if is_full { 0 } else { 1 << 30 };
    let uptime = Duration::from_nanos(sim.now - process.started_at);
    let disk_failed_for = node.disk.failed_for(sim.now);
    let fault = |duration| NodeFault { component: NodeComponent::DataDisk, description: String::new(), duration };
    let health = NodeHealth {
        down_for: down_since.map(|(peer, since)| (*peer, Duration::from_nanos(sim.now - since))).collect(),
        failed_shard_links: (0..sim.options.nodes).filter(is_blocked).map(node_id).collect(),
        disk_failed_for,
        faults: disk_failed_for.map(fault).into_iter().collect(),
        member_for: Some(uptime),
        replicas: shards().fold(ReplicaHealth::default(), |all, shard| all.with_shard(&shard.replica_health())),
        disk_used: Some(0),
        chunks: Some(ChunkUsage { free, is_full, ..ChunkUsage::default() }),
        reported_at_ms: node.clocks(sim.now).wall_time.as_millis(),
        ..NodeHealth::default()
    };
    NodeStatus {
        node: node.view.me,
        cluster: Some(node.view.cluster),
        unverified: node.is_unverified(),
        disk_free: free,
        disk_reserve: 0,
        uptime_s: uptime.as_secs(),
        generation: process.generation,
        purge: process.snapshot.purge.clone(),
        settings: NodeSettings { effective: Some(node.metadata.effective_settings()), ..NodeSettings::default() },
        health,
        ..NodeStatus::sample()
    }
}

fn moves(sim: &SimCluster, node_idx: u16) -> NodeMoves {
    let node = &sim.nodes[usize::from(node_idx)];
    let copies = node.shards.iter().flat_map(|state| &state.shard).flat_map(Shard::copies);
    NodeMoves { layout: node.view.layout.id(), copies: copies.map(|copy| PartitionCopy { bytes: 1, ..copy }).collect() }
}
