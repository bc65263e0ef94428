//! The inputs of a simulated control thread.

use std::sync::Arc;

use quorate_protocol::control::{Bootstrap, ControlReport, HealingDecision, PollRound, ReportRound, SeedState};
use quorate_protocol::formats::FormatPhase;
use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::wire::{Frame, Header, Kind, ReplicaHealth, decode_control, encode_control};

use super::{Reply, operator, process_of, startup};
use crate::bugs::SimBug;
use crate::cluster::SimCluster;
use crate::network::{ControlMessage, parse_frame};
use crate::node::node_id;
use crate::{healing, long_outages, removed_seed, write_offs};

/// An entry in the inbox of a simulated control thread.
#[derive(Debug)]
pub(crate) enum ControlInput {
    /// The process has stored what it found out about its disk.
    Start,
    Tick,
    /// The shards' purge progress is due.
    PurgeTick,
    Link {
        peer: u16,
        up: bool,
    },
    /// An epoch check, the reply to one, or purge gossip.
    Frame(ControlMessage),
    Metadata {
        from: u16,
        kind: MetadataKind,
        metadata: Arc<ClusterMetadata>,
    },
    Reports(ReportRound, Vec<ControlReport>),
    Poll(PollRound),
    CommitHealing(Box<HealingDecision>),
    Rejoin(Vec<SeedState>),
    Confirmation(Box<SeedState>),
    /// An administrator's request to create or join the cluster.
    Join(Box<Bootstrap>),
    /// An administrator's change of the members, the layout or a table.
    Change(Arc<ClusterMetadata>),
    EnableFormats(FormatPhase),
    AcceptLoss,
}

/// The role of a message with cluster metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MetadataKind {
    Request,
    Reply,
    /// A message whose sender ignores the reply.
    Notice,
}

/// Passes one input to a node's state machine.
pub(super) fn apply(sim: &mut SimCluster, node_idx: u16, input: ControlInput) {
    let wrong_marks = long_outages::wrongly_marked(sim).map(node_id).collect();
    let node = &mut sim.nodes[usize::from(node_idx)];
    let now = node.clocks(sim.now);
    let shards = || node.shards.iter().flat_map(|state| &state.shard);
    let process = node.process.as_mut().expect("the node has a process");
    process.is_handling_reports = matches!(input, ControlInput::Reports(..));
    let control = &mut process.control;
    control.hooks_mut().wrong_marks = wrong_marks;
    match input {
        ControlInput::Start => {
            control.start(now);
            startup::finish_boot(sim, node_idx);
            operator::handle_start(sim, node_idx);
        }
        ControlInput::Tick => control.handle_tick(now, node.disk.sequence + node.disk.boot_record.records_written),
        ControlInput::PurgeTick if node.running => {
            let progress: Vec<_> = shards().map(quorate_shard::Shard::purge_progress).collect();
            let reports: Vec<_> = shards().map(|shard| shard.control_report(now)).collect();
            control.handle_purge_progress(now, &progress, &reports);
            write_offs::record_majority_loss(sim, node_idx);
        }
        ControlInput::PurgeTick => {}
        ControlInput::Link { peer, up } => {
            if up {
                process.links.insert(node_id(peer));
                control.handle_link_up(now, node_id(peer));
            } else {
                process.links.remove(&node_id(peer));
            }
            control.set_links(now, process.links.clone());
        }
        ControlInput::Frame(message) => handle_frame(sim, node_idx, &message),
        ControlInput::Metadata { from, kind, metadata } => handle_metadata(sim, node_idx, from, kind, &metadata),
        ControlInput::Reports(round, reports) => control.handle_reports(now, round, &reports),
        ControlInput::Poll(round) => {
            if let Some(job) = control.handle_poll(now, round) {
                let decision = job.run();
                let delay = healing::record_decision(sim, node_idx, decision.layout());
                super::submit_later(sim, node_idx, delay, ControlInput::CommitHealing(Box::new(decision)));
            }
        }
        ControlInput::CommitHealing(decision) => control.commit_healing(now, *decision),
        ControlInput::Rejoin(states) => {
            if control.spec().is_none() && control.rejoin(now, &states).is_ok() {
                sim.stats.rejoins += 1;
                removed_seed::record_rejoin(sim, node_idx);
            }
        }
        ControlInput::Confirmation(state) => control.handle_confirmation(now, &state),
        ControlInput::Join(bootstrap) => {
            if let Err(failure) = control.join(now, *bootstrap) {
                operator::handle_refused_join(sim, node_idx, &failure);
            }
        }
        ControlInput::Change(change) => handle_change(sim, node_idx, &change),
        ControlInput::EnableFormats(phase) => {
            control.enable_formats(now, phase).expect("a process is prepared before it is enabled");
        }
        ControlInput::AcceptLoss => {
            let health = shards().fold(ReplicaHealth::default(), |all, shard| all.with_shard(&shard.replica_health()));
            control.accept_loss(&health).expect("only a member reports a loss");
        }
    }
}

fn handle_frame(sim: &mut SimCluster, node_idx: u16, message: &ControlMessage) {
    let from = node_id(sim.identity(message.from));
    let accepts_unknown = sim.options.bug == Some(SimBug::AcceptUnknownEpochs);
    let node = &mut sim.nodes[usize::from(node_idx)];
    let now = node.clocks(sim.now);
    let process = node.process.as_mut().expect("the node has a process");
    let frame = parse_frame(&message.bytes);
    match frame.kind() {
        Some(Kind::PurgeGossip) if node.purge_gossip_lost_until <= sim.now => {
            let gossip = decode_control(&frame.body, "purge gossip").expect("purge gossip from a node is valid");
            process.control.handle_purge_gossip(now, from, gossip);
        }
        Some(Kind::EpochCheck) => {
            let check = decode_control(&frame.body, "epoch check").expect("an epoch check from a node is valid");
            let mut reply = process.control.handle_epoch_check(now, from, &check);
            if accepts_unknown {
                reply.unknown.clear();
            }
            let header = Header { kind: Kind::EpochCheckReply.as_u8(), ..frame.header };
            let bytes = Frame::new(header, encode_control(&reply)).to_bytes();
            let reply = ControlMessage { from: message.to, to: message.from, is_response: true, bytes, ..*message };
            process.reply = Some(Reply::Frame(reply));
        }
        Some(Kind::EpochCheckReply) => {
            let reply = decode_control(&frame.body, "epoch check reply").expect("a reply from a node is valid");
            process.control.handle_epoch_check_reply(now, from, &reply);
        }
        _ => {}
    }
}

fn handle_metadata(sim: &mut SimCluster, node_idx: u16, from: u16, kind: MetadataKind, theirs: &Arc<ClusterMetadata>) {
    let sender = node_id(sim.identity(from));
    let now = sim.nodes[usize::from(node_idx)].clocks(sim.now);
    let process = process_of(sim, node_idx);
    let Some(ours) = process.control.metadata() else { return };
    if process.snapshot.quarantine.check(Some(sender)).is_err() {
        return;
    }
    let injected = healing::inject_merge_bug(sim, &ours, theirs);
    let process = process_of(sim, node_idx);
    match kind {
        MetadataKind::Reply => process.control.handle_metadata_reply(now, sender, &injected),
        MetadataKind::Request | MetadataKind::Notice => process.control.handle_metadata(now, &injected),
    }
    process.reply = (kind == MetadataKind::Request).then_some(Reply::Metadata(from));
    let merged = process.control.metadata().expect("a member stays one");
    healing::check_merge(sim, [&ours, theirs], &merged);
}

fn handle_change(sim: &mut SimCluster, node_idx: u16, change: &ClusterMetadata) {
    let now = sim.nodes[usize::from(node_idx)].clocks(sim.now);
    let control = &mut process_of(sim, node_idx).control;
    let ours = control.metadata().expect("a change waits for a member");
    // An outdated plan is refused. Another member would have accepted it, and would then pass it on.
    if control.change_layout(now, ours.layout().id(), change).is_err() {
        control.handle_metadata(now, change);
    }
    let merged = control.metadata().expect("a member stays one");
    healing::check_merge(sim, [&ours, change], &merged);
}
