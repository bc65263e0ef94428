//! The free space of the node's disks, and the interfaces of its storage engine.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use quorate_config::ServerConfig;
use quorate_shard::{DiskLevel, DiskSpace};
use quorate_storage::{CompactionControl, SharedStats, chunk_dir_path};

use super::cluster::ClusterState;
use super::disk_space::{DiskMeasurement, DiskSpaceMonitor};
use super::inbox::ShardInput;
use super::inboxes::ShardInboxes;

/// The data disk and the chunk disk.
#[derive(Debug)]
pub(crate) struct Disks {
    /// The monitor of free space on the data directory's file system.
    pub(crate) data: DiskSpaceMonitor,
    /// The monitor of free space and inodes on the chunk directory's file system.
    pub(crate) chunks: DiskSpaceMonitor,
    /// The ID of the chunk directory's file system, if it is not that of the data directory.
    pub(crate) chunk_file_system: Option<String>,
    /// Storage engine statistics for status and metrics.
    pub(crate) storage_stats: Arc<SharedStats>,
    /// The interface to the storage engine's compactor thread.
    pub(crate) compaction: Arc<CompactionControl>,
    cluster: Arc<ClusterState>,
    inboxes: ShardInboxes,
}

impl Disks {
    pub(crate) fn new(
        config: &ServerConfig,
        storage_stats: Arc<SharedStats>,
        compaction: Arc<CompactionControl>,
        cluster: Arc<ClusterState>,
        inboxes: ShardInboxes,
    ) -> Self {
        let chunk_dir = chunk_dir_path(&config.data_dir, config.storage.chunk_dir.as_deref());
        Self {
            data: DiskSpaceMonitor::new(&config.data_dir, config.storage.disk_reserve),
            chunks: DiskSpaceMonitor::with_inodes(&chunk_dir, config.storage.disk_reserve),
            chunk_file_system: file_system_id(&chunk_dir)
                .filter(|id| file_system_id(&config.data_dir).as_ref() != Some(id)),
            storage_stats,
            compaction,
            cluster,
            inboxes,
        }
    }

    /// Measures free disk space and sends the result to the shards. Sends nothing while space remains plentiful, or
    /// before the node joins a cluster and starts its shards.
    pub(crate) fn poll_disk_space(&self) {
        let space = self.poll_space(&self.data, ShardInput::DiskLevel);
        self.compaction.set_disk_reserve(space.reserve);
    }

    /// Like [`Self::poll_disk_space`], for the chunk directory.
    pub(crate) fn poll_chunk_space(&self) {
        self.poll_space(&self.chunks, ShardInput::ChunkDiskLevel);
    }

    fn poll_space(&self, monitor: &DiskSpaceMonitor, input: fn(DiskLevel, DiskSpace) -> ShardInput) -> DiskSpace {
        let before = monitor.last();
        let DiskMeasurement { level, space, .. } = monitor.measure();
        let is_plentiful = level.max(before.level) == DiskLevel::Normal && space.is_ample() && before.space.is_ample();
        if self.cluster.view().is_some() && !is_plentiful {
            self.inboxes.notify(|| input(level, space));
        }
        space
    }
}

/// Identifies a file system by the running kernel and the device. Its own UUID is equal on cloned machines.
pub(crate) fn file_system_id(path: &Path) -> Option<String> {
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!("{}/{}", boot_id.trim(), path.metadata().ok()?.dev()))
}
