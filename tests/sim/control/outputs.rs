//! The execution of the outputs of a simulated control thread.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_protocol::control::{
    ControlEvent, ControlMessage, ControlOutput, ControlRecord, ControlSnapshot, ShardUpdate,
};
use quorate_protocol::epoch::Verification;
use quorate_protocol::purge::PurgeBug;
use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{Kind, encode_control};

use super::{MetadataKind, Reply, operator, process_of};
use crate::bugs::SimBug;
use crate::checkers::violation::Checker;
use crate::checkers::{deletes, disk_state};
use crate::cluster::SimCluster;
use crate::crash_points::{self, Moment};
use crate::event::{MS, SimEvent};
use crate::input::ShardInput;
use crate::network::LinkId;
use crate::process::{self, ShardStartup};
use crate::{addresses, gossip, healing, links, long_outages, removed_seed, upgrades, write_offs};

/// The maximum time that a message with cluster metadata takes.
const METADATA_DELAY_NS_MAX: u64 = 50 * MS;

/// Executes one output. A crash point can stop the process before or after a write.
pub(super) fn execute(sim: &mut SimCluster, node_idx: u16, output: &ControlOutput) {
    let crash = crash_points::take(sim, output);
    if crash == Some(Moment::Before) {
        return crash_points::crash(sim, node_idx, output);
    }
    let disk = &mut sim.nodes[usize::from(node_idx)].disk;
    match output {
        ControlOutput::Persist(records) => persist(sim, node_idx, records),
        ControlOutput::RaiseFormat(level) => disk.boot_record.format_level = disk.boot_record.format_level.max(*level),
        ControlOutput::StoreReplicaConfigs(configs) => {
            for (partition, config) in configs {
                disk.put_replica_config(*partition, config);
            }
        }
        ControlOutput::CreatePartitions(partitions) => disk.create_partitions(partitions.iter().copied()),
        ControlOutput::DropItems => disk.drop_items(),
        ControlOutput::Publish(snapshot) => publish(sim, node_idx, snapshot),
        ControlOutput::StartShards { is_new_disk } => start_shards(sim, node_idx, *is_new_disk),
        ControlOutput::TellShards(update) => tell_shards(sim, node_idx, update),
        ControlOutput::RequestReports(round) => {
            process_of(sim, node_idx).reports = Some((*round, BTreeMap::new()));
            sim.push_input_all(node_idx, || ShardInput::Report(*round));
        }
        ControlOutput::Send(to, message) => send(sim, node_idx, *to, message),
        ControlOutput::Log(event) => log(sim, node_idx, event),
        ControlOutput::Stop(reason) => operator::handle_stop(sim, node_idx, reason),
    }
    if crash == Some(Moment::After) {
        crash_points::crash(sim, node_idx, output);
    }
}

fn persist(sim: &mut SimCluster, node_idx: u16, records: &[(ControlRecord, bytes::Bytes)]) {
    let node = &mut sim.nodes[usize::from(node_idx)];
    let boot_record = &mut node.disk.boot_record;
    boot_record.records.extend(records.iter().cloned());
    boot_record.records_written += records.len() as u64;
    if records.iter().all(|(record, _)| *record != ControlRecord::Metadata) {
        return;
    }
    node.has_joined = true;
    let level = boot_record.format_level;
    let metadata = process_of(sim, node_idx).control.metadata().expect("only a member stores metadata");
    if level < metadata.formats().prepared() {
        let message = format!("n{} stores metadata before its disk is marked with that format level", node_idx + 1);
        sim.report_violation(Checker::Formats, message);
    }
    record_metadata(sim, node_idx, metadata);
}

/// Records the metadata that a node has on its disk, for the administrators and the checkers.
fn record_metadata(sim: &mut SimCluster, node_idx: u16, metadata: Arc<ClusterMetadata>) {
    if *metadata == *sim.nodes[usize::from(node_idx)].metadata {
        return;
    }
    sim.metadata_changed_at = sim.now;
    if !removed_seed::is_misled(sim, node_idx) {
        sim.record_metadata(&metadata);
        healing::check_out_nodes(sim, metadata.layout());
    }
    sim.nodes[usize::from(node_idx)].metadata = metadata;
}

fn publish(sim: &mut SimCluster, node_idx: u16, snapshot: &Arc<ControlSnapshot>) {
    let process = process_of(sim, node_idx);
    let before = std::mem::replace(&mut process.snapshot, snapshot.clone());
    let is_verified = |snapshot: &ControlSnapshot| snapshot.verification == Verification::Verified;
    if process.is_handling_reports && is_verified(snapshot) && !is_verified(&before) {
        disk_state::check_verified_node(sim, node_idx);
    }
    let (Some(view), Some(metadata)) = (&snapshot.view, &snapshot.metadata) else { return };
    removed_seed::check_quarantine(sim, node_idx, &snapshot.quarantine);
    sim.nodes[usize::from(node_idx)].view = view.clone();
    let Some(earlier) = &before.metadata else { return record_metadata(sim, node_idx, metadata.clone()) };
    if snapshot.quarantine != before.quarantine {
        sim.stats.confirmations += 1;
        links::dial_all_peers(sim, node_idx);
    }
    if !Arc::ptr_eq(earlier, metadata) {
        gossip::set_members(sim, node_idx);
        addresses::dial_moved(sim, node_idx, earlier);
        links::disconnect_removed(sim, node_idx, earlier);
        if metadata.formats() != earlier.formats() {
            upgrades::handle_raised(sim, node_idx, earlier.formats());
        }
    }
}

fn start_shards(sim: &mut SimCluster, node_idx: u16, is_new_disk: bool) {
    let trusts_disk = sim.options.bug == Some(SimBug::TrustLostDisk);
    let process = process_of(sim, node_idx);
    let verification = process.snapshot.verification;
    let startup = ShardStartup {
        generation: process.generation,
        verification: if trusts_disk { Verification::Verified } else { verification },
        unclean_start: process.unclean_start,
        is_new_disk,
    };
    // With this bug, an empty disk does not wait for its replica configurations either.
    if sim.options.bug == Some(SimBug::Purge(PurgeBug::SkipAdmission)) {
        let node = &mut sim.nodes[usize::from(node_idx)];
        node.disk.bootstrap(&node.view.layout, node.view.me);
    }
    write_offs::record_verification(sim, node_idx, verification);
    let updates = std::mem::take(&mut process_of(sim, node_idx).early_updates);
    process::start_shards(sim, node_idx, startup);
    for update in &updates {
        tell_shards(sim, node_idx, update);
    }
}

fn tell_shards(sim: &mut SimCluster, node_idx: u16, update: &ShardUpdate) {
    if !sim.nodes[usize::from(node_idx)].running {
        return process_of(sim, node_idx).early_updates.push(update.clone());
    }
    match *update {
        ShardUpdate::Verification(verification) => {
            write_offs::record_verification(sim, node_idx, verification);
            if sim.options.bug == Some(SimBug::TrustLostDisk) {
                return;
            }
        }
        ShardUpdate::Purge(state) => {
            sim.trace(|| Some(format!("n{} applies {state:?}", node_idx + 1)));
            match state {
                Some(state) => write_offs::check_purge_state(sim, node_idx, state),
                None => sim.stats.withdrawals += 1,
            }
            sim.proposals.reads.horizons.insert(node_idx, state.unwrap_or_default().horizon);
            deletes::handle_purge_state(sim, node_idx, state.unwrap_or_default());
        }
        ShardUpdate::View(_) | ShardUpdate::AcceptLoss | ShardUpdate::CloseFeed => {}
    }
    sim.push_input_all(node_idx, || ShardInput::Update(update.clone()));
}

fn send(sim: &mut SimCluster, node_idx: u16, to: NodeId, message: &ControlMessage) {
    match message {
        ControlMessage::EpochCheck(check) => {
            sim.send_control_request(node_idx, to, Kind::EpochCheck, encode_control(check));
        }
        ControlMessage::PurgeGossip(_) if long_outages::loses_reports(sim, node_idx) => {}
        ControlMessage::PurgeGossip(gossip) => {
            sim.send_control_request(node_idx, to, Kind::PurgeGossip, encode_control(gossip));
        }
        ControlMessage::Metadata(metadata) => send_metadata(sim, node_idx, to, metadata.clone()),
    }
}

/// Sends a node's metadata to a member, which replies with its own, unless their control link is down.
pub(crate) fn send_metadata(sim: &mut SimCluster, from: u16, to: NodeId, metadata: Arc<ClusterMetadata>) {
    let node = sim.index_of(to);
    if sim.network.link(LinkId::control(from, node)).alive {
        let at = sim.now + sim.address_rng.between(MS, METADATA_DELAY_NS_MAX);
        sim.events.push(at, SimEvent::Metadata { from, node, kind: MetadataKind::Request, metadata });
    }
}

pub(super) fn send_reply(sim: &mut SimCluster, from: u16, reply: Reply) {
    match reply {
        Reply::Frame(message) => sim.send_control(&message),
        Reply::Metadata(node) if sim.network.link(LinkId::control(node, from)).alive => {
            let metadata = sim.nodes[usize::from(from)].metadata.clone();
            let at = sim.now + sim.address_rng.between(MS, METADATA_DELAY_NS_MAX);
            sim.events.push(at, SimEvent::Metadata { from, node, kind: MetadataKind::Reply, metadata });
        }
        Reply::Metadata(_) => {}
    }
}

fn log(sim: &mut SimCluster, node_idx: u16, event: &ControlEvent) {
    match event {
        // Most changes of the verification are part of every start.
        ControlEvent::Verification(Verification::Fresh, _) => return,
        ControlEvent::Healed(_) => healing::record_commit(sim, node_idx),
        _ => {}
    }
    sim.log(|| format!("n{}: {event:?}", node_idx + 1));
}
