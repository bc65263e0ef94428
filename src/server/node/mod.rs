//! The lifecycle of a node, which consists of a control thread, the HTTP threads, one thread per shard and a store.
//!
//! 1. Start: load the credentials, open the store, record the boot and bind the ports. On error, nothing keeps running.
//! 2. Waiting: the control port accepts only administrators, until one sends `Create` or `Join`, or until the node
//!    rejoins through a seed.
//! 3. Member: the shards serve requests, and the node keeps links to the other members.
//! 4. Stop: reject new requests, finish those in flight, fsync and close the store.
//!
//! `startup` has the first and the last step, and `background` lists the tasks that run in between.

use std::sync::Arc;
use std::thread::JoinHandle;

use quorate_config::ServerConfig;
use quorate_config::server::SHARDS_MAX;
use quorate_protocol::control::Bootstrap;
use quorate_protocol::ring::{ClusterMetadata, Layout};
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{ClusterSpec, CreateRequest, Failure, FailureCode, NodeState};
use tokio::sync::{mpsc, oneshot, watch};

use self::fd_limits::{FdLimits, map_fd_exhaustion};
use self::startup::OpenNode;
use crate::cluster::command::{COMMAND_QUEUE_MAX, ControlCommand};
use crate::startup_phase::NodePhase;
use crate::state::disk_space::map_disk_full;
use crate::status::handles::NodeHandles;

pub use self::startup::NodeOptions;
pub use crate::error::NodeError;
pub use crate::state::local::NodeMode;

mod background;
pub mod dev;
mod fd_limits;
pub mod reload;
pub mod run;
mod shard_count;
mod startup;

/// A handle to a running node.
#[derive(Debug)]
pub struct Node {
    handles: Arc<NodeHandles>,
    commands: mpsc::Sender<ControlCommand>,
    stop: watch::Sender<bool>,
    thread: JoinHandle<Result<(), NodeError>>,
}

impl Node {
    /// Starts a node. Returns once its ports are open and, if it belongs to a cluster, its shards are running.
    pub fn start(options: NodeOptions) -> Result<Self, NodeError> {
        let (stop, stopped) = watch::channel(false);
        let (commands, command_rx) = mpsc::channel(COMMAND_QUEUE_MAX);
        let (started, started_rx) = std::sync::mpsc::sync_channel(1);
        let command_tx = commands.clone();
        let thread = std::thread::Builder::new()
            .name("control".to_owned())
            .spawn(move || control_thread(options, command_tx, command_rx, &stopped, &started))?;
        match started_rx.recv() {
            Ok(handles) => Ok(Self { handles, commands, stop, thread }),
            Err(_) => Err(thread.join().unwrap_or(Err(NodeError::Panicked)).err().unwrap_or(NodeError::Panicked)),
        }
    }

    /// Returns the node's ID.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.handles.local.id
    }

    /// Returns the number of the node's shards.
    #[must_use]
    pub fn shards(&self) -> u16 {
        self.handles.local.config.shard_count()
    }

    /// Returns whether the node belongs to a cluster.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.handles.cluster.view().is_some()
    }

    /// Returns `member`, or what the node is waiting for.
    #[must_use]
    pub fn membership(&self) -> String {
        if self.is_member() {
            "member".to_owned()
        } else {
            NodePhase::without_cluster(&self.handles.local.config).to_string()
        }
    }

    /// Returns whether the members have admitted the node to the current purge epoch. Until then, it rejects requests.
    #[must_use]
    pub fn is_admitted(&self) -> bool {
        self.handles.cluster.is_admitted()
    }

    /// Returns whether this node's connections to all other members are up.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.handles.peers.is_fully_connected()
    }

    /// Makes the node an initial member of a new cluster, like an administrator's `Create` request.
    pub fn create(&self, spec: ClusterSpec) -> Result<NodeState, Failure> {
        let layout = Layout::initial(&spec.roster, spec.parameters);
        let bootstrap = layout.and_then(|layout| {
            Bootstrap::new(CreateRequest {
                spec,
                level: self.handles.local.build.format_level,
                layout: layout.to_record(),
            })
        });
        self.bootstrap(bootstrap.map_err(|error| Failure::new(FailureCode::BadInput, error.to_string()))?)
    }

    /// Makes the node a member of an existing cluster, like an administrator's `Join` request.
    pub fn join_cluster(&self, spec: &ClusterSpec, metadata: ClusterMetadata) -> Result<NodeState, Failure> {
        self.bootstrap(Bootstrap::joining(spec, metadata))
    }

    /// Returns the cluster metadata, or `None` if the node has not joined a cluster.
    #[must_use]
    pub fn metadata(&self) -> Option<ClusterMetadata> {
        self.handles.cluster.metadata().map(|metadata| ClusterMetadata::clone(&metadata))
    }

    /// Merges another node's metadata into this node's. Returns whether this node is a member and has stored the
    /// result.
    fn merge_metadata(&self, metadata: ClusterMetadata) -> bool {
        let (reply_tx, reply_rx) = oneshot::channel();
        self.commands.blocking_send(ControlCommand::Metadata(Box::new(metadata), Some(reply_tx))).is_ok()
            && reply_rx.blocking_recv().is_ok_and(|merged| merged.is_ok())
    }

    fn bootstrap(&self, bootstrap: Bootstrap) -> Result<NodeState, Failure> {
        let (reply_tx, reply_rx) = oneshot::channel();
        let stopping = || Failure::new(FailureCode::Stopping, "this node is shutting down");
        self.commands.blocking_send(ControlCommand::Create(Box::new(bootstrap), reply_tx)).map_err(|_| stopping())?;
        reply_rx.blocking_recv().unwrap_or_else(|_| Err(stopping()))
    }

    /// Returns the node's identity and cluster spec, or `None` if the node has stopped.
    #[must_use]
    pub fn state(&self) -> Option<NodeState> {
        let (reply_tx, reply_rx) = oneshot::channel();
        self.commands.blocking_send(ControlCommand::State(reply_tx)).ok()?;
        reply_rx.blocking_recv().ok()
    }

    /// Starts a graceful shutdown without waiting for it. Requests in flight are allowed to finish.
    pub fn stop(&self) {
        if self.stop.send(true).is_err() {
            tracing::debug!("the node has already stopped");
        }
    }

    /// Returns whether the node has stopped, for any reason.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.thread.is_finished()
    }

    /// Waits for the node to stop, and returns the error that stopped it, if any.
    pub fn join(self) -> Result<(), NodeError> {
        let result = self.thread.join().unwrap_or(Err(NodeError::Panicked));
        self.handles.requests.flush();
        result
    }
}

/// Returns `config` with the numbers of threads that a node would use under this process's open file limit.
///
/// # Errors
/// Returns [`NodeError::FdLimitTooLow`] if the node could not start.
pub fn with_thread_caps(config: &ServerConfig) -> Result<ServerConfig, NodeError> {
    let mut capped = config.clone();
    capped.storage = FdLimits::allocate(1, config.shards.unwrap_or(SHARDS_MAX))?.cap_threads(config);
    Ok(capped)
}

fn control_thread(
    options: NodeOptions,
    commands: mpsc::Sender<ControlCommand>,
    command_rx: mpsc::Receiver<ControlCommand>,
    stopped: &watch::Receiver<bool>,
    started: &std::sync::mpsc::SyncSender<Arc<NodeHandles>>,
) -> Result<(), NodeError> {
    // Without the setting, the shard count is known only once the store is open, which needs its limit first.
    let fd_limits = FdLimits::allocate(options.nodes, options.config.shards.unwrap_or(SHARDS_MAX))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        let data_dir = options.config.data_dir.clone();
        let map_error = |error| map_disk_full(map_fd_exhaustion(error), &data_dir);
        let (mut node, reloader) = OpenNode::open(options, fd_limits, commands).map_err(map_error)?;
        if let Err(error) = node.start(reloader).await {
            node.shutdown().await.map_err(map_error)?;
            return Err(map_error(error));
        }
        if started.send(node.handles.clone()).is_err() {
            tracing::debug!("the caller stopped waiting for the node to start");
        }
        let result = async {
            let _health_check = background::start_health_check(&node.handles)?;
            node.driver.run(command_rx, stopped.clone(), &node.handles.health.control_turns).await
        }
        .await;
        // The health check has ended, so systemd's stop timeout must also limit a shutdown that the node began itself.
        // A node that is about to start again must not start that timeout.
        if !*stopped.borrow() && !matches!(result, Err(NodeError::WrittenOff)) {
            node.driver.phase_reporter.enter(NodePhase::Stopping);
        }
        let closed = node.shutdown().await;
        result.and(closed).map_err(map_error)
    });
    // Dropping the runtime would wait for any thread that hangs in a certificate file.
    runtime.shutdown_background();
    result
}
