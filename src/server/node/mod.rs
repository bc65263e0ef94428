//! The lifecycle of a node, which consists of a control thread, an HTTP thread, one thread per shard and a store.
//!
//! 1. Start: load the credentials, open the store, record the boot and bind the ports. On error, nothing keeps running.
//! 2. Waiting: the control port accepts only administrators, until one sends `Create` or `Join`, or until the node
//!    rejoins through a seed.
//! 3. Member: the shards serve requests, and the node keeps links to the other members.
//! 4. Stop: reject new requests, finish those in flight, fsync and close the store.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use access_policy::PolicyFetch;
use control_thread::ControlPlane;
use quorate_config::ServerConfig;
use quorate_config::server::SHARDS_MAX;
use quorate_protocol::purge::DiskOrigin;
use quorate_protocol::ring::{ClusterMetadata, Layout};
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{
    ClusterSpec, CreateRequest, Failure, FailureCode, NodeState, RekeyRequest, encode_control,
};
use quorate_storage::{MetaError, Store};
use tokio::sync::{mpsc, oneshot, watch};

use crate::cluster::epoch::persist_records;
use crate::cluster::reach::check_advertised;
use crate::cluster::rpc::{COMMAND_QUEUE_MAX, ControlCommand};
use crate::health::HealthCheck;
use crate::node::bootstrap::{Bootstrap, SPEC_RECORD};
use crate::node::disk_space::map_disk_full;
use crate::node::fd_limits::{FdLimits, map_fd_exhaustion};
use crate::node::startup_phase::NodePhase;
use crate::shard::thread::ShardThread;
use crate::state::NodeShared;

pub use control_thread::{NodeMode, NodeOptions};

pub use crate::error::{NodeError, StaleRemedy};

mod access_policy;
pub(crate) mod bootstrap;
pub(crate) mod cert_reload;
mod control_thread;
pub mod dev;
pub(crate) mod disk_space;
pub(crate) mod fd_limits;
mod metadata;
mod purge;
mod rejoin;
pub mod reload;
pub(crate) mod reserved_names;
pub(crate) mod revocation;
pub mod run;
mod settings;
pub mod startup_phase;

/// A handle to a running node.
#[derive(Debug)]
pub struct Node {
    shared: Arc<NodeShared>,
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
            Ok(shared) => Ok(Self { shared, commands, stop, thread }),
            Err(_) => Err(thread.join().unwrap_or(Err(NodeError::Panicked)).err().unwrap_or(NodeError::Panicked)),
        }
    }

    /// Returns the node's ID.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.shared.node
    }

    /// Returns the number of the node's shards.
    #[must_use]
    pub fn shards(&self) -> u16 {
        self.shared.config.shard_count()
    }

    /// Returns whether the node belongs to a cluster.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.shared.view().is_some()
    }

    /// Returns `member`, or what the node is waiting for.
    #[must_use]
    pub fn membership(&self) -> String {
        if self.is_member() { "member".to_owned() } else { NodePhase::without_cluster(&self.shared.config).to_string() }
    }

    /// Returns whether the node has learned the cluster's current purge epoch. Until then, it rejects requests.
    #[must_use]
    pub fn is_admitted(&self) -> bool {
        self.shared.is_admitted()
    }

    /// Returns whether this node's connections to all other members are up.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.shared.status().peers.iter().all(|peer| peer.connected)
    }

    /// Makes the node an initial member of a new cluster, like an administrator's `Create` request.
    pub fn create(&self, spec: ClusterSpec) -> Result<NodeState, Failure> {
        let layout = Layout::initial(&spec.roster, spec.parameters);
        let bootstrap = layout.map_err(Into::into).and_then(|layout| {
            Bootstrap::new(CreateRequest { spec, level: self.shared.build.format_level, layout: layout.to_record() })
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
        self.shared.metadata().map(|metadata| ClusterMetadata::clone(&metadata))
    }

    /// Merges another node's metadata into this node's. Returns whether this node is a member and has stored the
    /// result.
    fn merge_metadata(&self, metadata: ClusterMetadata) -> bool {
        let (reply_tx, reply_rx) = oneshot::channel();
        self.commands.blocking_send(ControlCommand::Metadata(Box::new(metadata), Some(reply_tx))).is_ok()
            && reply_rx.blocking_recv().is_ok()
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
        self.shared.requests.flush();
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
    started: &std::sync::mpsc::SyncSender<Arc<NodeShared>>,
) -> Result<(), NodeError> {
    // Without the setting, the shard count is known only once the store is open, which needs its limit first.
    let fd_limits = FdLimits::allocate(options.nodes, options.config.shards.unwrap_or(SHARDS_MAX))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        let data_dir = options.config.data_dir.clone();
        let map_error = |error| map_disk_full(map_fd_exhaustion(error), &data_dir);
        let mut control = ControlPlane::open(options, fd_limits, commands).map_err(map_error)?;
        if let Err(error) = control.start().await {
            control.shutdown().await.map_err(map_error)?;
            return Err(map_error(error));
        }
        if started.send(control.shared.clone()).is_err() {
            tracing::debug!("the caller stopped waiting for the node to start");
        }
        let result = control.run(command_rx, stopped.clone()).await;
        // The health check has ended, so systemd's stop timeout must also limit a shutdown that the node began itself.
        // A node that is about to start again must not start that timeout.
        if !*stopped.borrow() && !matches!(result, Err(NodeError::WrittenOff)) {
            control.phase_reporter.enter(NodePhase::Stopping);
        }
        let closed = control.shutdown().await;
        result.and(closed).map_err(map_error)
    });
    // Dropping the runtime would wait for any thread that hangs in a certificate file.
    runtime.shutdown_background();
    result
}

impl ControlPlane {
    /// Handles commands and periodic work until the node is stopped, leaves the cluster or loses a shard thread.
    async fn run(
        &mut self,
        mut command_rx: mpsc::Receiver<ControlCommand>,
        mut stopped: watch::Receiver<bool>,
    ) -> Result<(), NodeError> {
        let mut ticker = tokio::time::interval(Duration::from_millis(100));
        let _health_check = HealthCheck::start(self.shared.clone())?;
        loop {
            self.shared.health.control_turns.fetch_add(1, Ordering::Relaxed);
            tokio::select! {
                command = command_rx.recv() => match command {
                    Some(command) => self.handle_command(command).await?,
                    None => return Ok(()),
                },
                // An error means that the `Node` handle was dropped. Stop now, because no stop signal can arrive later.
                changed = stopped.changed() => {
                    if changed.is_err() || *stopped.borrow() {
                        return Ok(());
                    }
                }
                _ = ticker.tick() => {
                    if self.shards.iter().any(ShardThread::is_finished) {
                        return Ok(());
                    }
                    // A node that is not a member has no shard that would notice.
                    if let Some(reason) = self.store.as_ref().and_then(Store::failure) {
                        return Err(NodeError::Disk(reason));
                    }
                    self.persist_serials().await?;
                    self.announce_address().await?;
                    // A node without partitions is verified at once, and purging must learn of its loss first.
                    self.tick_purge().await?;
                    self.poll_verification().await?;
                    if self.poll_leave().await? {
                        return Ok(());
                    }
                    self.poll_links();
                    self.tick_disk_epoch().await?;
                }
            }
        }
    }

    async fn handle_command(&mut self, command: ControlCommand) -> Result<(), NodeError> {
        match command {
            ControlCommand::State(reply_tx) => drop(reply_tx.send(self.state())),
            ControlCommand::Create(bootstrap, reply_tx) => {
                let created = self.create(*bootstrap).await;
                let fatal = self.store.is_none();
                let reason = created.as_ref().err().map(ToString::to_string);
                drop(reply_tx.send(created));
                if fatal {
                    return Err(NodeError::Disk(reason.unwrap_or_default()));
                }
            }
            ControlCommand::Rejoin(member, reply_tx) => drop(reply_tx.send(self.rejoin_reply(member))),
            ControlCommand::ConfirmSources(confirmation) => self.confirm_sources(*confirmation).await?,
            ControlCommand::EndQuarantine => self.set_sources([].into()).await?,
            ControlCommand::Rekey(rekey, reply_tx) => drop(reply_tx.send(self.rekey(&rekey).await)),
            ControlCommand::EpochCheck(node, check, reply_tx) => {
                let check_reply = self.epochs.handle_check(self.shared.clock.instant(), node, &check);
                if !check_reply.unknown.is_empty() {
                    tracing::error!(member = %node, "a member returned with a replaced or rolled-back data directory");
                }
                // Persist the peer's epoch before confirming it.
                self.flush_epoch_outputs().await?;
                if reply_tx.send(check_reply).is_err() {
                    tracing::debug!(member = %node, "the requester of an epoch check has disconnected");
                }
            }
            ControlCommand::EpochCheckReply(peer, check_reply) => {
                self.epochs.handle_check_reply(self.shared.clock.instant(), peer, &check_reply);
                self.flush_epoch_outputs().await?;
            }
            ControlCommand::ChangeLayout(expected, metadata, reply_tx) => {
                drop(reply_tx.send(self.change_layout(expected, *metadata).await));
            }
            ControlCommand::ChangeTable(author, change, reply_tx) => match self.change_table(&author, change).await {
                Ok(()) => {
                    let finish = reserved_names::finish_change(self.shared.clone(), self.cx.commands.clone(), reply_tx);
                    quorate_frontend::spawn(finish);
                }
                Err(failure) => drop(reply_tx.send(Err(failure))),
            },
            ControlCommand::Metadata(metadata, reply_tx) => self.handle_peer_metadata(*metadata, reply_tx).await?,
            ControlCommand::MetadataReply(member, metadata) => {
                self.handle_peer_metadata(*metadata, None).await?;
                self.policy_fetches.insert(member, PolicyFetch::Merged);
                self.poll_policy_sync();
            }
            ControlCommand::ChangeAccess(change, reply_tx) => drop(reply_tx.send(self.change_access(change).await)),
            ControlCommand::ChangeSettings(change, reply_tx) => drop(reply_tx.send(self.change_settings(change).await)),
            ControlCommand::EnableFormats(phase, reply_tx) => drop(reply_tx.send(self.enable_formats(phase).await)),
            ControlCommand::PurgeGossip(from, gossip) => {
                self.update_purge(|tracker, now| tracker.handle_gossip(now, from, gossip)).await?;
            }
            ControlCommand::LinkUp(member) => self.update_purge(|tracker, _| tracker.handle_link_up(member)).await?,
            ControlCommand::LinksChanged => {
                self.poll_links();
                self.flush_epoch_outputs().await?;
            }
        }
        Ok(())
    }

    /// Makes this node a cluster member and persists the result. Repeating the request succeeds, but a request for a
    /// different cluster spec fails with `Conflict`.
    async fn create(&mut self, bootstrap: Bootstrap) -> Result<NodeState, Failure> {
        let spec = bootstrap.spec.clone();
        if let Some(current) = &self.spec {
            // An administrator's request may have overtaken a rejoin, whose unconfirmed metadata must not be merged.
            if *current == spec || !bootstrap.sources.is_empty() {
                return Ok(self.state());
            }
            if bootstrap.is_rejoin(current) {
                let unreadable = |error: MetaError| Failure::new(FailureCode::Unreadable, error.to_string());
                self.merge_metadata(bootstrap.metadata).await.map_err(unreadable)?;
                return Ok(self.state());
            }
            let text = format!(
                "this node already belongs to cluster {} with layout {}; it cannot join cluster {} with layout {}",
                current.cluster, current.layout, spec.cluster, spec.layout
            );
            return Err(Failure::new(FailureCode::Conflict, text));
        }
        self.validate_spec(&bootstrap)?;
        let disk_failed = |error: MetaError| Failure::new(FailureCode::Unreadable, error.to_string());
        // Persist the verification state before the membership. Otherwise, a crash in between could let a node with a
        // replaced disk count toward read quorums.
        let joined = self.join(bootstrap.metadata.registry(), true).await;
        joined.map_err(|error| Failure::new(FailureCode::Unreadable, error.to_string()))?;
        let store =
            self.store.as_ref().ok_or_else(|| Failure::new(FailureCode::Stopping, "this node is shutting down"))?;
        bootstrap.persist(store, self.shared.node).map_err(disk_failed)?;
        let started = self.start_purge(bootstrap.disk_origin(), &bootstrap.metadata).await;
        started.map_err(|error| Failure::new(FailureCode::Unreadable, error.to_string()))?;
        let result = self.become_member(bootstrap).await;
        result.inspect_err(|_| self.phase_reporter.enter(NodePhase::without_cluster(&self.shared.config)))?;
        self.spec = Some(spec);
        Ok(self.state())
    }

    /// Replaces the keys that authenticate context tokens. The keys are persisted before use, because clients may
    /// present a token after the node restarts.
    async fn rekey(&mut self, rekey: &RekeyRequest) -> Result<NodeState, Failure> {
        let Some(spec) = &mut self.spec else {
            return Err(Failure::uninitialized());
        };
        if spec.token_keys != rekey.keys {
            if spec.token_keys != rekey.expected {
                let text = "this node's token keys were changed concurrently; retry when no other rotation is running";
                return Err(Failure::new(FailureCode::Conflict, text));
            }
            let store = self.store.as_ref();
            let store = store.ok_or_else(|| Failure::new(FailureCode::Stopping, "this node is shutting down"))?;
            let renewed = ClusterSpec { token_keys: rekey.keys, ..spec.clone() };
            let disk_failed = |error: MetaError| Failure::new(FailureCode::Unreadable, error.to_string());
            persist_records(store, vec![(SPEC_RECORD, encode_control(&renewed))]).await.map_err(disk_failed)?;
            *spec = renewed;
            self.shared.update_view(|view| view.with_token_keys(rekey.keys));
            tracing::info!(key = rekey.keys.current.id(), "updated the context token keys");
        }
        Ok(self.state())
    }

    fn validate_spec(&self, bootstrap: &Bootstrap) -> Result<(), Failure> {
        let spec = &bootstrap.spec;
        let conflict = |text: String| Failure::new(FailureCode::Conflict, text);
        if spec.cluster != self.shared.cluster {
            let ours = self.shared.cluster;
            return Err(conflict(format!("this node's certificate belongs to cluster {ours}, not {}", spec.cluster)));
        }
        let Some(member) = spec.roster.member(self.shared.node) else {
            return Err(conflict(format!("this node ({}) is not in the cluster's member list", self.shared.node)));
        };
        // A node that joins an existing cluster may have moved, and announces its address afterward.
        if bootstrap.disk_origin() == DiskOrigin::Bootstrap {
            check_advertised(&self.shared, &member.address).map_err(conflict)?;
        }
        self.check_supported(bootstrap.metadata.formats())
    }
}
