//! Feels the pulse of a running node: asks its threads and its disk, without waiting for any of them.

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

/// The file in the data directory that the disk is felt by.
const PROBE_FILE: &str = "pulse";

/// A node and its disk, to be asked.
#[derive(Debug)]
pub(crate) struct HealthCheck {
    shared: Arc<NodeShared>,
    commands: mpsc::Sender<ControlCommand>,
    disk: DiskProbe,
    control: Option<oneshot::Receiver<NodeState>>,
    shards: Vec<Option<oneshot::Receiver<ShardReport>>>,
}

impl HealthCheck {
    /// Of this node; `data_dir` is where its disk is felt.
    pub(crate) fn new(
        shared: Arc<NodeShared>,
        commands: mpsc::Sender<ControlCommand>,
        data_dir: &Path,
    ) -> io::Result<Self> {
        let shards = shared.inboxes.iter().map(|_| None).collect();
        Ok(Self { shared, commands, disk: DiskProbe::start(data_dir.join(PROBE_FILE))?, control: None, shards })
    }

    /// What the node consists of now. Shards turn once it is a member.
    pub(crate) fn components(&self) -> Vec<Component> {
        let shards = if self.shared.view().is_some() { self.shards.len() } else { 0 };
        [Component::Control, Component::Disk].into_iter().chain((0..shards).map(Component::Shard)).collect()
    }

    /// Asks a part that has no open question.
    pub(crate) fn probe(&mut self, component: Component) {
        match component {
            Component::Control => {
                let (reply_tx, reply_rx) = oneshot::channel();
                // A node that has ended does not answer, which is the truth. Where many orders wait it is asked again.
                self.control = self.commands.try_send(ControlCommand::State(reply_tx)).is_ok().then_some(reply_rx);
            }
            Component::Shard(number) => {
                let (reply_tx, reply_rx) = oneshot::channel();
                self.shared.inboxes[number].push(ShardInput::Report(reply_tx));
                self.shards[number] = Some(reply_rx);
            }
            Component::Disk => self.disk.probe(),
        }
    }

    /// Whether it has answered. One that dropped the question has not.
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
        }
    }
}

/// A thread that may wait for the disk, in everybody's place.
///
/// It writes a few bytes over themselves and has them fsynced. What the disk says is another matter: an error is an
/// answer, and the storage meets the same one and knows what follows from it (I6); a full disk still serves reads.
#[derive(Debug)]
struct DiskProbe {
    requests: SyncSender<()>,
    replies: Receiver<()>,
}

impl DiskProbe {
    fn start(path: PathBuf) -> io::Result<Self> {
        let (requests, request_rx) = sync_channel::<()>(1);
        let (reply_tx, replies) = sync_channel(1);
        // Not joined: at the end of the process it may be the one thread that still waits for the disk.
        thread::Builder::new().name("disk-pulse".to_owned()).spawn(move || {
            while request_rx.recv().is_ok() {
                if let Err(error) = write_probe_file(&path) {
                    tracing::warn!(%error, path = %path.display(), "the disk answers with an error");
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
            tracing::debug!("the disk has been asked already");
        }
    }

    fn has_responded(&self) -> bool {
        self.replies.try_recv().is_ok()
    }
}

/// One write, in place, and its fsync.
fn write_probe_file(path: &Path) -> io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all(b"alive\n")?;
    file.sync_data()
}
