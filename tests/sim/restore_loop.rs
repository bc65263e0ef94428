//! A fault that restores a node from the same backup in every purge epoch.

use quorate_protocol::purge::{PurgeEpoch, QUIET_EPOCHS};

use crate::cluster::{RunPhase, SimCluster};
use crate::disk::DiskImage;
use crate::{degraded, process};

/// The state of `Fault::RestoreLoop`, which repeatedly restores a node from a backup to test that purging waits for
/// enough epochs without data loss.
///
/// The node is restored in every purge epoch, and the next backup is taken as soon as it may replicate again, before it
/// is repaired. Old data thus survives any number of epochs without the disk being rejected as too old.
#[derive(Debug)]
pub(crate) struct RestoreLoop {
    backup: DiskImage,
    /// The cluster's purge epoch when the node was last restored from a backup.
    restored_in: PurgeEpoch,
    restores_left: u32,
}

/// Starts a fault that restores a node from the same backup in every purge epoch. Does nothing if the node is already
/// in such a [`RestoreLoop`], or if the cluster cannot tolerate losing the node's data.
pub(crate) fn start(sim: &mut SimCluster, node_idx: u16) {
    if sim.nodes[usize::from(node_idx)].restore_loop.is_none() && degraded::try_degrade(sim, node_idx) {
        let node = &mut sim.nodes[usize::from(node_idx)];
        let backup = node.disk.image();
        let restores_left = 2 * QUIET_EPOCHS;
        node.restore_loop = Some(RestoreLoop { backup, restored_in: sim.purge.epoch, restores_left });
    }
}

/// Restores a node again if the cluster has entered another epoch.
pub(crate) fn poll(sim: &mut SimCluster, node_idx: u16) {
    let at = usize::from(node_idx);
    let Some(mut state) = sim.nodes[at].restore_loop.take_if(|state| state.restored_in < sim.purge.epoch) else {
        return;
    };
    if state.restores_left == 0 || sim.phase != RunPhase::Load {
        return;
    }
    let purge_record = sim.nodes[at].disk.boot_record.purge_record().cloned();
    process::replace_disk(sim, node_idx, state.backup.clone(), "it is restored from the previous epoch's backup");
    // A node is in the current epoch by now, and is admitted in the same one.
    state.backup.boot_record.set_purge_record(purge_record);
    state.restored_in = sim.purge.epoch;
    state.restores_left -= 1;
    sim.nodes[at].restore_loop = Some(state);
}
