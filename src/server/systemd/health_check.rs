//! Non-blocking liveness probes of a node's threads and disk.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;

use quorate_protocol::wire::NodeState;
use tokio::sync::{mpsc, oneshot};

use super::watchdog::Component;
use crate::cluster::rpc::ControlCommand;
use crate::shard::inbox::ShardInput;
use crate::shard::status::ShardReport;
use crate::state::NodeShared;

/// The file that a disk probe writes in its directory.
const PROBE_FILE: &str = "disk-probe";

/// The liveness probes of a node's control thread, shards and disk, for the systemd watchdog.
#[derive(Debug)]
pub(crate) struct HealthCheck {
    shared: Arc<NodeShared>,
    commands: mpsc::Sender<ControlCommand>,
    disk: DiskProbe,
    chunk_disk: Option<DiskProbe>,
    control: Option<oneshot::Receiver<NodeState>>,
    shards: Vec<Option<oneshot::Receiver<ShardReport>>>,
}

impl HealthCheck {
    /// Creates the health check and spawns the threads that probe the disks.
    pub(crate) fn new(shared: Arc<NodeShared>, commands: mpsc::Sender<ControlCommand>) -> io::Result<Self> {
        let shards = shared.inboxes.iter().map(|_| None).collect();
        let disk = DiskProbe::start(shared.config.data_dir.join(PROBE_FILE))?;
        let chunk_disk = shared.config.storage.chunk_dir.as_ref().map(|dir| DiskProbe::start(dir.join(PROBE_FILE)));
        Ok(Self { shared, commands, disk, chunk_disk: chunk_disk.transpose()?, control: None, shards })
    }

    /// Returns the components to probe. Shards are included only once the node is a member.
    pub(crate) fn components(&self) -> Vec<Component> {
        let shards = if self.shared.view().is_some() { self.shards.len() } else { 0 };
        let chunk_disk = self.chunk_disk.as_ref().map(|_| Component::ChunkDisk);
        [Component::Control, Component::Disk]
            .into_iter()
            .chain(chunk_disk)
            .chain((0..shards).map(Component::Shard))
            .collect()
    }

    /// Sends a probe to a component, which must not have one outstanding.
    pub(crate) fn probe(&mut self, component: Component) {
        match component {
            Component::Control => {
                let (reply_tx, reply_rx) = oneshot::channel();
                // If the queue is full, `has_responded` retries. If it is closed, the node rightly appears
                // unresponsive.
                self.control = self.commands.try_send(ControlCommand::State(reply_tx)).is_ok().then_some(reply_rx);
            }
            Component::Shard(number) => {
                let (reply_tx, reply_rx) = oneshot::channel();
                self.shared.inboxes[number].push(ShardInput::Report(reply_tx));
                self.shards[number] = Some(reply_rx);
            }
            Component::Disk => self.disk.probe(),
            Component::ChunkDisk => self.chunk_disk.iter().for_each(DiskProbe::probe),
        }
    }

    /// Returns whether a component has replied to its outstanding probe. A dropped probe does not count.
    pub(crate) fn has_responded(&mut self, component: Component) -> bool {
        if component == Component::Control && self.control.is_none() {
            self.probe(component);
        }
        match component {
            Component::Control => self.control.as_mut().is_some_and(|reply_rx| reply_rx.try_recv().is_ok()),
            Component::Shard(number) => {
                self.shards[number].as_mut().is_some_and(|reply_rx| reply_rx.try_recv().is_ok())
            }
            Component::Disk => self.disk.has_responded(),
            Component::ChunkDisk => self.chunk_disk.as_ref().is_none_or(DiskProbe::has_responded),
        }
    }
}

/// A thread that tests whether the disk responds, so that no other thread has to block on it.
///
/// Each probe overwrites a few bytes and fsyncs them. An error counts as a response: a full disk can still serve reads,
/// and the storage layer handles real failures according to I6 (fsync errors are fatal).
#[derive(Debug)]
struct DiskProbe {
    requests: SyncSender<()>,
    replies: Receiver<()>,
}

impl DiskProbe {
    fn start(path: PathBuf) -> io::Result<Self> {
        let (requests, request_rx) = sync_channel::<()>(1);
        let (reply_tx, replies) = sync_channel(1);
        // The thread is never joined, because it may be stuck on the disk when the process exits.
        thread::Builder::new().name("disk-probe".to_owned()).spawn(move || {
            while request_rx.recv().is_ok() {
                if let Err(error) = write_probe_file(&path) {
                    tracing::warn!(%error, path = %path.display(), "the disk health probe failed");
                }
                if reply_tx.send(()).is_err() {
                    return;
                }
            }
        })?;
        Ok(Self { requests, replies })
    }

    fn probe(&self) {
        if self.requests.try_send(()).is_err() {
            tracing::debug!("a disk health probe is already pending");
        }
    }

    fn has_responded(&self) -> bool {
        self.replies.try_recv().is_ok()
    }
}

/// Overwrites the disk probe file in place and fsyncs it.
fn write_probe_file(path: &Path) -> io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all(b"alive\n")?;
    file.sync_data()
}
