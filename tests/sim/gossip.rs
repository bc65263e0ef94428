//! Runs each node's failure detector. The counterpart of `server::cluster::gossip`.
//!
//! ```text
//!   Membership --Send-----> a datagram on the control connection to the member; dropped while that is down
//!              --Fetch----> a `Members` frame; the `MembersReply` arrives unless the connection breaks
//!              --Changed--> a reachability update for every shard of the node
//! ```
//!
//! The boot generation is stored on the simulated disk and incremented before the process sends anything. It rolls back
//! when the disk is lost, restored or cloned. A paused process handles its queued datagrams and expired timers together
//! when it resumes, in either order.
//!
//! This module also implements `Checker::Detector`. After healing, no member may remain suspect or unreachable, all
//! member tables must be equal, and gossip must stay within its idle rate. No datagram may exceed the size limit, and
//! no detector may busy-loop.
//!
//! # Limitations
//!
//! Runs are short, so the detectors are faster than the server's by a random factor. `sim::detector` measures detection
//! time and false positives.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use quorate_protocol::membership::{DATAGRAM_BYTES_MAX, GossipOutput, MemberIds, MemberState, Membership, SyncTopic};
use quorate_protocol::types::{BootGeneration, Instant, NodeId};
use quorate_protocol::wire::{Frame, Header, Kind};

use crate::bugs::SimBug;
use crate::checkers::violation::Checker;
use crate::cluster::SimCluster;
use crate::control::{self, ControlInput};
use crate::event::{FaultRevert, SimEvent};
use crate::event_queue::TurnTimer;
use crate::input::ShardInput;
use crate::network::{ControlMessage, LinkId, parse_frame};
use crate::node::{GossipInput, GossipState, node_id};
use crate::report::SimStats;

/// The time limit for failure detectors to converge with the server's settings. It is the sum of the longest interval
/// between pings to an unreachable member (30 s), the suspicion timeout for ten members (24 s), and the delay before
/// differing member tables are fetched (30 s).
const DETECTOR_CONVERGENCE_NS_MAX: u64 = 84_000_000_000;
/// The number of consecutive times that a failure detector may ask to run again immediately before the simulator
/// reports a busy loop. A few are legitimate, because the detector's own probe may have ended its suspicion of a
/// member.
const IMMEDIATE_TURNS_MAX: u32 = 3;
/// The limit on the average datagrams per node and second in an idle cluster. It allows for a probe, an ack, indirect
/// probes after a loss, and an occasional comparison of member tables.
const IDLE_DATAGRAMS_MAX: u64 = 6;
/// The limit on the average datagrams per node and second over an entire run, meant to catch self-sustaining floods.
///
/// It allows for five gossip rounds to three peers while updates are pending, direct and indirect probes, and retries.
/// Each process start adds one second's worth, because the node announces itself to all members.
const DATAGRAMS_MAX: u64 = 20;

/// Applies a node's new cluster metadata to its failure detector.
pub(crate) fn set_members(sim: &mut SimCluster, node_idx: u16) {
    let node = &mut sim.nodes[usize::from(node_idx)];
    if let Some(gossip) = &mut node.gossip {
        gossip.membership.set_metadata(Instant::from_nanos(sim.now), &node.metadata);
    }
}

/// Creates the failure detector of a process that is starting.
pub(crate) fn start(sim: &mut SimCluster, node_idx: u16, generation: BootGeneration) {
    let seed = sim.gossip_rng.seed();
    let node = &mut sim.nodes[usize::from(node_idx)];
    let config = sim.options.gossip.config();
    let now = Instant::from_nanos(sim.now);
    let mut membership = Membership::new(config, node.view.me, generation, MemberIds::of(&node.metadata), seed, now);
    membership.set_metadata(now, &node.metadata);
    node.gossip = Some(GossipState {
        membership,
        down_since: BTreeMap::new(),
        inbox: VecDeque::new(),
        timer: TurnTimer::default(),
        immediate_turns: 0,
    });
    sim.schedule_gossip(node_idx, sim.now + 1);
    sim.stats.starts += 1;
}

/// Delivers a control message to the receiver's failure detector, unless the connection has broken since it was sent.
pub(crate) fn receive(sim: &mut SimCluster, control_msg: ControlMessage) {
    let (requester, responder) =
        if control_msg.is_response { (control_msg.to, control_msg.from) } else { (control_msg.from, control_msg.to) };
    let link = *sim.network.link(LinkId::control(requester, responder));
    if !link.alive || link.epoch != control_msg.epoch {
        return;
    }
    let from = NodeId::new(u128::from(sim.identity(control_msg.from)) + 1);
    let to = control_msg.to;
    let input = match control_msg.is_datagram {
        true => GossipInput::Datagram { from, bytes: control_msg.bytes },
        false => GossipInput::Frame { control_msg },
    };
    sim.push_gossip_input(to, input);
}

/// Runs one event-loop turn of a node's failure detector: handles its inbox and timers, then executes its outputs.
pub(crate) fn take_turn(sim: &mut SimCluster, node_idx: u16) {
    let node = &mut sim.nodes[usize::from(node_idx)];
    let until = node.paused_until;
    let now = Instant::from_nanos(sim.now);
    let Some(gossip) = &mut node.gossip else { return };
    if !gossip.timer.fire(sim.now) {
        return;
    }
    if until > sim.now {
        return sim.schedule_gossip(node_idx, until);
    }
    // On a real control thread, either a timer or a datagram may be handled first.
    if sim.gossip_rng.chance(500_000) {
        gossip.membership.handle_tick(now);
    }
    let mut table_requests = Vec::new();
    let mut control_inputs = Vec::new();
    for input in std::mem::take(&mut gossip.inbox) {
        match input {
            GossipInput::Link { peer, up } => {
                gossip.membership.handle_link(now, NodeId::new(u128::from(peer) + 1), up);
                control_inputs.push(ControlInput::Link { peer, up });
            }
            GossipInput::Datagram { from, bytes } => gossip.membership.handle_datagram(now, from, &bytes),
            GossipInput::Frame { control_msg } => {
                let frame = parse_frame(&control_msg.bytes);
                match frame.kind() {
                    Some(Kind::Members) => table_requests.push((control_msg, frame, gossip.membership.table_record())),
                    Some(Kind::MembersReply) => {
                        let from = NodeId::new(u128::from(control_msg.from) + 1);
                        gossip.membership.handle_table(now, from, &frame.body);
                    }
                    _ => control_inputs.push(ControlInput::Frame(control_msg)),
                }
            }
        }
    }
    gossip.membership.handle_tick(now);
    let outputs: Vec<GossipOutput> = gossip.membership.drain().collect();
    let next = gossip.membership.next_deadline().as_nanos();
    gossip.immediate_turns = if next <= sim.now { gossip.immediate_turns + 1 } else { 0 };
    if gossip.immediate_turns > IMMEDIATE_TURNS_MAX {
        let message = format!("the failure detector of n{} busy-loops on a deadline at {next} ns", node_idx + 1);
        sim.report_violation(Checker::Detector, message);
    }
    sim.schedule_gossip(node_idx, next.max(sim.now + 1));
    for (control_msg, frame, record) in table_requests {
        let header = Header { kind: Kind::MembersReply.as_u8(), ..frame.header };
        let bytes = Frame::new(header, record).to_bytes();
        sim.send_control(&ControlMessage {
            from: control_msg.to,
            to: control_msg.from,
            is_response: true,
            bytes,
            ..control_msg
        });
    }
    for output in outputs {
        handle_output(sim, node_idx, output);
    }
    for input in control_inputs {
        control::submit(sim, node_idx, input);
    }
}

fn handle_output(sim: &mut SimCluster, node_idx: u16, output: GossipOutput) {
    match output {
        GossipOutput::Send { to, bytes } => {
            if bytes.len() > DATAGRAM_BYTES_MAX {
                let message = format!("n{} sent an oversized datagram of {} bytes", node_idx + 1, bytes.len());
                sim.report_violation(Checker::Bounds, message);
            }
            let is_bug_injected = sim.options.bug == Some(SimBug::NeverProbeUnreachable);
            if is_bug_injected && member_state(sim, node_idx, to) == Some(MemberState::Unreachable) {
                return;
            }
            let to = sim.index_of(to);
            let epoch = sim.network.link(LinkId::control(node_idx, to)).epoch;
            let control_msg =
                ControlMessage { from: node_idx, to, is_response: false, is_datagram: true, epoch, bytes };
            let times = if sim.options.bug == Some(SimBug::RepeatGossip) { 10 } else { 1 };
            for _ in 0..times {
                sim.stats.datagrams += 1;
                sim.stats.datagram_bytes += control_msg.bytes.len() as u64;
                sim.send_control(&control_msg);
            }
            if let Some(bytes) = sim.network.garbage_datagram(&control_msg.bytes) {
                sim.send_control(&ControlMessage { bytes, ..control_msg });
            }
        }
        GossipOutput::Changed { node, state } => handle_state_change(sim, node_idx, node, state),
        GossipOutput::Fetch { from, topic: SyncTopic::Table } => {
            sim.send_control_request(node_idx, from, Kind::Members, Bytes::new());
        }
        GossipOutput::Fetch { from, topic: SyncTopic::Roster | SyncTopic::Layout }
            if sim.options.has_rebalancing()
                || sim.options.has_table_changes()
                || sim.options.has_upgrade()
                || sim.options.has_address_changes() =>
        {
            control::send_metadata(sim, node_idx, from, sim.nodes[usize::from(node_idx)].metadata.clone());
        }
        GossipOutput::Fetch { from, topic: SyncTopic::Roster | SyncTopic::Layout } => {
            let message =
                format!("n{} requested the roster or layout from {from}, although neither has changed", node_idx + 1);
            sim.report_violation(Checker::Detector, message);
        }
    }
}

/// Notifies a node's shards whether a member is reachable after its state changed, as the server does.
fn handle_state_change(sim: &mut SimCluster, node_idx: u16, node: NodeId, state: MemberState) {
    let peer = sim.index_of(node);
    if let Some(gossip) = &mut sim.nodes[usize::from(node_idx)].gossip {
        gossip.down_since.entry(node).or_insert(sim.now);
        if state == MemberState::Alive {
            gossip.down_since.remove(&node);
        }
    }
    let reachable = state != MemberState::Unreachable;
    if !reachable {
        sim.stats.unreachable_verdicts += 1;
        sim.log(|| format!("n{} marks n{} unreachable", node_idx + 1, peer + 1));
    }
    if reachable && sim.options.bug == Some(SimBug::HideRecoveredPeers) {
        return;
    }
    sim.push_input_all(node_idx, || ShardInput::Reachability { peer, reachable });
}

/// Injects `Fault::WrongVerdicts`. Only the shards get the verdicts, because the detectors would refute them at once.
pub(crate) fn start_wrong_verdicts(sim: &mut SimCluster, duration_ns: u64) {
    let nodes: Vec<u16> = (0..sim.options.nodes).collect();
    let suspects = [sim.nemesis_rng.pick(&nodes), sim.nemesis_rng.pick(&nodes)];
    for peer in suspects {
        for node_idx in (0..sim.options.nodes).filter(|node_idx| *node_idx != peer) {
            sim.push_input_all(node_idx, || ShardInput::Reachability { peer, reachable: false });
        }
    }
    sim.events.push(sim.now + duration_ns, SimEvent::RevertFault(FaultRevert::WrongVerdicts(suspects)));
}

/// Gives all shards the verdicts of their own failure detectors about `suspects` again.
pub(crate) fn end_wrong_verdicts(sim: &mut SimCluster, suspects: [u16; 2]) {
    for peer in suspects {
        for node_idx in (0..sim.options.nodes).filter(|node_idx| *node_idx != peer) {
            let reachable = member_state(sim, node_idx, node_id(peer)) != Some(MemberState::Unreachable);
            sim.push_input_all(node_idx, || ShardInput::Reachability { peer, reachable });
        }
    }
}

fn member_state(sim: &SimCluster, node_idx: u16, member: NodeId) -> Option<MemberState> {
    sim.nodes[usize::from(node_idx)].gossip.as_ref()?.membership.state(member)
}

/// Describes why the failure detectors have not converged, or returns `None` if they have. Assumes that all members are
/// running and reachable.
pub(crate) fn detector_divergence(sim: &SimCluster) -> Option<String> {
    let memberships = || (1..).zip(&sim.nodes).filter_map(|(at, node)| Some((at, &node.gossip.as_ref()?.membership)));
    for (at, membership) in memberships() {
        if let Some((member, state)) = membership.members().find(|(_, state)| *state != MemberState::Alive) {
            return Some(format!("n{at} considers n{} {state:?}", sim.index_of(member) + 1));
        }
        // In a large cluster, the last broadcasts of a single update use half of the idle rate limit (seed 50007717).
        if membership.counters().broadcasts_now > 0 {
            return Some(format!("n{at} is still broadcasting member updates"));
        }
    }
    let first = memberships().next()?.1;
    let (at, _) = memberships().find(|(_, membership)| membership.table_digest() != first.table_digest())?;
    Some(format!("n{at} and n1 disagree on the version of a member"))
}

/// Reports a violation if the failure detectors have not converged in time. `quiet_ns` is the time since all faults
/// were healed and the nodes could reconnect.
pub(crate) fn check_detectors(sim: &mut SimCluster, quiet_ns: u64) {
    let limit = DETECTOR_CONVERGENCE_NS_MAX / u64::from(sim.options.gossip.speed);
    // A member that leaves stops replying, so nodes consider it unreachable until they learn of its removal.
    if quiet_ns.min(sim.now - sim.metadata_changed_at) < limit {
        return;
    }
    let Some(description) = detector_divergence(sim) else { return };
    let message = format!("{} ms after all faults were healed and all links were up, {description}", limit / 1_000_000);
    sim.report_violation(Checker::Detector, message);
}

/// Checks the number of gossip datagrams sent in the idle second since the stats `before` were taken.
pub(crate) fn check_idle_rate(sim: &mut SimCluster, before: &SimStats) {
    let sent = sim.stats.datagrams - before.datagrams;
    let limit = rate_factor(sim) * IDLE_DATAGRAMS_MAX;
    if sent > limit {
        let message = format!("an idle cluster sent {sent} datagrams in one second; the limit is {limit}");
        sim.report_violation(Checker::Detector, message);
    }
}

/// Checks the average gossip rate since the start of the run, including lost datagrams.
pub(crate) fn check_total_rate(sim: &mut SimCluster) {
    let (sent, ms) = (sim.stats.datagrams, sim.now / 1_000_000);
    let limit = rate_factor(sim) * DATAGRAMS_MAX * (ms / 1_000 + 1) + sim.stats.starts * DATAGRAMS_MAX;
    if sent > limit {
        let message = format!("the cluster sent {sent} datagrams in the first {ms} ms; the limit is {limit}");
        sim.report_violation(Checker::Detector, message);
    }
}

fn rate_factor(sim: &SimCluster) -> u64 {
    u64::from(sim.options.nodes) * u64::from(sim.options.gossip.speed)
}
