//! Runs each node's `EpochTracker`, which decides whether the node counts toward R. The counterpart of
//! `server::cluster::epoch`.
//!
//! ```text
//!   process start: boot record and kernel boot ID ----------+
//!   `EpochCheck` frames, handled in the detector's turns ---+--> EpochTracker --> verified or unverified
//!   all shards have completed exchanges with all owners ----+
//! ```
//!
//! No other part of the simulator marks a node as unverified. A lost disk, a power loss or a restored backup changes
//! only the evidence that the tracker sees.
//!
//! # Limitations
//!
//! Backups are restored as file copies. Restoring a volume snapshot leaves no local evidence, so it is allowed to hide
//! writes while the only member that remembers a newer epoch is down. The tracker's unit tests cover that case. The
//! disk of a cloned node is such a snapshot, and `lost_votes` has rollbacks that are shorter than an epoch's renewal.

use bytes::Bytes;
use quorate_protocol::epoch::{DiskStatus, EpochOutput, EpochRecordKind, EpochTracker, Verification};
use quorate_protocol::purge::DiskOrigin;
use quorate_protocol::types::{Durability, Instant};
use quorate_protocol::wire::{Frame, Header, Kind, decode_control, encode_control};
use quorate_shard::Shard;

use crate::boot_record::BootState;
use crate::bugs::SimBug;
use crate::checkers::disk_state;
use crate::cluster::SimCluster;
use crate::input::ShardInput;
use crate::network::ControlMessage;
use crate::node::{SimNode, node_id};

/// An event on a control connection that is passed to a node's disk rollback detector (`EpochTracker`).
#[derive(Debug)]
pub(crate) enum EpochInput {
    /// The connection to a peer came up or went down.
    Link { peer: u16, up: bool },
    /// A member's request to check whether its disk was rolled back, or the reply to such a request.
    Frame(ControlMessage, Frame),
}

/// Creates the disk rollback detector of a simulated process that is starting, and returns what the process knows about
/// its disk.
pub(crate) fn start(sim: &mut SimCluster, node_idx: u16) -> DiskOrigin {
    let now = Instant::from_nanos(sim.now);
    let (me, bug, durability) = (sim.identity(node_idx), sim.options.bug, sim.options.durability);
    let node = &mut sim.nodes[usize::from(node_idx)];
    let members = node.metadata.registry().clone();
    let others = members.members().map(|member| member.id).filter(|other| *other != node_id(me));
    let (kernel_boot, boot_record) = (node.kernel_boot, &mut node.disk.boot_record);
    let before = boot_record.boot_state;
    let wal_corrupt = std::mem::take(&mut boot_record.wal_corrupt) && bug != Some(SimBug::IgnoreWalCorruption);
    if std::mem::take(&mut boot_record.recent_writes_lost) || wal_corrupt {
        let lost = Bytes::from_static(Verification::Lost.as_str().as_bytes());
        boot_record.records.put(EpochRecordKind::Verification, lost);
    }
    let status = DiskStatus {
        // Unique among all processes of a run.
        process: u64::from(node_idx) << 32 | u64::from(node.incarnation),
        clean_shutdown: std::mem::take(&mut boot_record.clean) || !boot_record.created,
        same_kernel_boot: before.is_some_and(|before| before.kernel_boot == kernel_boot),
        fsync_failed: std::mem::take(&mut boot_record.fsync_failed),
        moved: before.is_some_and(|before| before.dir_identity != boot_record.dir_identity)
            && bug != Some(SimBug::IgnoreCopiedDisk),
        durability: match before {
            Some(before) if bug != Some(SimBug::AssumeSyncDurability) => before.durability,
            _ => Durability::Sync,
        },
        accept_loss: false,
    };
    let created = !std::mem::replace(&mut boot_record.created, true);
    let mut epoch_tracker =
        EpochTracker::new(now, &status, &boot_record.records).expect("the epoch records were written by this build");
    epoch_tracker.join(now, others, created);
    node.epoch_tracker = Some(epoch_tracker);
    drain_outputs(sim, node_idx);
    let boot_record = &mut sim.nodes[usize::from(node_idx)].disk.boot_record;
    boot_record.boot_state = Some(BootState { kernel_boot, durability, dir_identity: boot_record.dir_identity });
    match sim.now {
        0 => DiskOrigin::Bootstrap,
        _ if created || status.moved || wal_corrupt => DiskOrigin::Replaced,
        _ => DiskOrigin::Resumed,
    }
}

/// Runs a node's disk rollback detector, `EpochTracker`: handles its inputs and timers, then executes its outputs.
pub(crate) fn take_turn(sim: &mut SimCluster, node_idx: u16, inputs: Vec<EpochInput>) {
    let now = Instant::from_nanos(sim.now);
    let mut responses = Vec::new();
    for input in inputs {
        let from = match &input {
            EpochInput::Link { peer, .. } => node_id(*peer),
            EpochInput::Frame(control_msg, _) => node_id(sim.identity(control_msg.from)),
        };
        let Some(epoch_tracker) = &mut sim.nodes[usize::from(node_idx)].epoch_tracker else { return };
        match input {
            EpochInput::Link { up, .. } => epoch_tracker.handle_link(now, from, up),
            EpochInput::Frame(control_msg, frame) if frame.kind() == Some(Kind::EpochCheck) => {
                let Ok(check) = decode_control(&frame.body, "epoch check") else { continue };
                let mut reply = epoch_tracker.handle_check(now, from, &check);
                if sim.options.bug == Some(SimBug::AcceptUnknownEpochs) {
                    reply.unknown.clear();
                }
                let header = Header { kind: Kind::EpochCheckReply.as_u8(), ..frame.header };
                let bytes = Frame::new(header, encode_control(&reply)).to_bytes();
                responses.push(ControlMessage {
                    from: control_msg.to,
                    to: control_msg.from,
                    is_response: true,
                    bytes,
                    ..control_msg
                });
            }
            EpochInput::Frame(_, frame) => {
                if let Ok(reply) = decode_control(&frame.body, "epoch check reply") {
                    epoch_tracker.handle_check_reply(now, from, &reply);
                }
            }
        }
    }
    let SimNode { epoch_tracker, disk, .. } = &mut sim.nodes[usize::from(node_idx)];
    if let Some(epoch_tracker) = epoch_tracker {
        epoch_tracker.handle_tick(now, disk.sequence + disk.boot_record.records_written);
    }
    // Persist the tracker's records before sending any reply.
    drain_outputs(sim, node_idx);
    for control_msg in &responses {
        sim.send_control(control_msg);
    }
}

/// Lets a node that may have lost data count toward read quorums again, once all its shards have completed anti-entropy
/// with all other owners. Called after each event-loop iteration of a shard.
pub(crate) fn poll_verification(sim: &mut SimCluster, node_idx: u16) {
    let node = &mut sim.nodes[usize::from(node_idx)];
    let Some(epoch_tracker) =
        node.epoch_tracker.as_mut().filter(|epoch_tracker| epoch_tracker.verification() != Verification::Verified)
    else {
        return;
    };
    let is_status_change = |input: &ShardInput| matches!(input, ShardInput::Verification(_));
    let is_unverified = node.shards.iter().any(|sim_shard| {
        // A shard's status is stale while a status change is still in its inbox.
        sim_shard.shard.as_ref().is_none_or(Shard::is_unverified) || sim_shard.inbox.iter().any(is_status_change)
    });
    if !is_unverified {
        epoch_tracker.handle_verified();
        disk_state::check_verified_node(sim, node_idx);
        drain_outputs(sim, node_idx);
    }
}

pub(crate) fn drain_outputs(sim: &mut SimCluster, node_idx: u16) {
    let Some(epoch_tracker) = &mut sim.nodes[usize::from(node_idx)].epoch_tracker else { return };
    let outputs: Vec<EpochOutput> = epoch_tracker.drain().collect();
    for output in outputs {
        match output {
            EpochOutput::Persist(record, bytes) => {
                let boot_record = &mut sim.nodes[usize::from(node_idx)].disk.boot_record;
                boot_record.records.put(record, bytes);
                boot_record.records_written += 1;
            }
            EpochOutput::SendCheck(to, check) => {
                sim.send_control_request(node_idx, to, Kind::EpochCheck, encode_control(&check));
            }
            EpochOutput::SetVerification(verification, reason) => {
                sim.log(|| format!("n{} is {} {reason:?}", node_idx + 1, verification.as_str()));
                crate::write_offs::report_lost_disk(sim, node_idx);
                if sim.options.bug != Some(SimBug::TrustLostDisk) {
                    sim.push_input_all(node_idx, || ShardInput::Verification(verification));
                }
            }
        }
    }
}
