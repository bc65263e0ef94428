//! The start of a simulated process: the evidence about its disk, from which [`Control`] detects a loss.
//!
//! No other part of the simulator marks a node as unverified. A lost disk, a power loss or a restored backup changes
//! only that evidence.
//!
//! # Limitations
//!
//! Backups are restored as file copies. Restoring a volume snapshot leaves no local evidence, so it is allowed to hide
//! writes while the only member that remembers a newer epoch is down. The tracker's unit tests cover that case. The
//! disk of a cloned node is such a snapshot, and `lost_votes` has rollbacks that are shorter than an epoch's renewal.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::control::{Control, ControlConfig, ControlRecord, Hooks, Poller};
use quorate_protocol::epoch::{DiskStatus, Verification};
use quorate_protocol::purge::QUIET_EPOCHS;
use quorate_protocol::types::{BootGeneration, Durability};

use super::{ControlInput, ControlProcess, ticks};
use crate::boot_record::BootState;
use crate::bugs::SimBug;
use crate::cluster::SimCluster;
use crate::node::node_id;
use crate::upgrades;

/// The longest time for which a leaving node serves its closed feed logs. The server waits for a minute.
const FEED_DRAIN_TIME: Duration = Duration::from_secs(3);

/// Creates the control thread of a process that has opened its disk, and runs it.
pub(crate) fn start(sim: &mut SimCluster, node_idx: u16, generation: BootGeneration) {
    upgrades::keep_formats(sim, node_idx);
    let identity = sim.identity(node_idx);
    let disk = disk_status(sim, node_idx);
    let node = &mut sim.nodes[usize::from(node_idx)];
    let config = ControlConfig {
        me: node_id(identity),
        cluster: sim.spec.cluster,
        advertise: sim.addresses[usize::from(identity)].current.clone(),
        supported_level: node.supported_level,
        disk,
        hooks: hooks(sim.options.bug),
    };
    let control = Control::new(node.clocks(sim.now), config, &node.disk.boot_record.records);
    node.process = Some(ControlProcess {
        control: control.expect("the records were written by a release that this one supports"),
        snapshot: Arc::default(),
        started_at: sim.now,
        generation,
        unclean_start: !disk.clean_shutdown,
        inbox: VecDeque::new(),
        stalled_write: None,
        reply: None,
        early_updates: Vec::new(),
        links: BTreeSet::new(),
        reports: None,
        is_handling_reports: false,
        poller: Poller::default(),
        ticks: 0,
    });
    ticks::schedule(sim, node_idx);
    super::submit(sim, node_idx, ControlInput::Start);
}

fn hooks(bug: Option<SimBug>) -> Hooks {
    Hooks {
        bug: if let Some(SimBug::Control(bug)) = bug { Some(bug) } else { None },
        purge_bug: if let Some(SimBug::Purge(bug)) = bug { Some(bug) } else { None },
        wrong_marks: Vec::new(),
        // The purge ticks set the pace, so the tracker's own minimum only has to be shorter than a tick.
        purge_after: Some(Duration::from_millis(1) * QUIET_EPOCHS),
        feed_drain_time: Some(FEED_DRAIN_TIME),
    }
}

/// Returns what a starting process finds out about its disk, as the storage would.
fn disk_status(sim: &mut SimCluster, node_idx: u16) -> DiskStatus {
    let bug = sim.options.bug;
    let node = &mut sim.nodes[usize::from(node_idx)];
    let boot_record = &mut node.disk.boot_record;
    let before = boot_record.boot_state;
    if std::mem::take(&mut boot_record.recent_writes_lost) {
        let lost = Bytes::from_static(Verification::Lost.as_str().as_bytes());
        boot_record.records.insert(ControlRecord::Verification, lost);
    }
    let is_copy = before.is_some_and(|before| before.dir_identity != boot_record.dir_identity);
    DiskStatus {
        // Unique among all processes of a run.
        process: u64::from(node_idx) << 32 | u64::from(node.incarnation),
        clean_shutdown: std::mem::take(&mut boot_record.clean) || before.is_none(),
        same_kernel_boot: before.is_some_and(|before| before.kernel_boot == node.kernel_boot),
        fsync_failed: boot_record.fsync_failed,
        moved: is_copy && bug != Some(SimBug::IgnoreCopiedDisk)
            || boot_record.wal_corrupt && bug != Some(SimBug::IgnoreWalCorruption),
        durability: match before {
            Some(before) if bug != Some(SimBug::AssumeSyncDurability) => before.durability,
            _ => Durability::Sync,
        },
        accept_loss: false,
    }
}

/// Replaces the evidence about the previous process with that about the present one.
pub(super) fn finish_boot(sim: &mut SimCluster, node_idx: u16) {
    let node = &mut sim.nodes[usize::from(node_idx)];
    let boot_record = &mut node.disk.boot_record;
    boot_record.wal_corrupt = false;
    boot_record.fsync_failed = false;
    boot_record.boot_state = Some(BootState {
        kernel_boot: node.kernel_boot,
        durability: sim.options.durability,
        dir_identity: boot_record.dir_identity,
    });
}
