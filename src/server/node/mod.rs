//! A node: one control thread, one of the HTTP door, one per shard, one store; from the first port to the last flush.
//!
//! ```text
//!   start: credentials, store, boot, ports           an error names what and the way out; nothing runs
//!   waiting: the control port talks to administrators    -- Create --> member
//!   member: shards serve, links to the other members
//!   stop: no new requests, finish, fsync, close      exit 0
//! ```

use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use control_thread::ControlPlane;
use quorate_protocol::ring::{ClusterMetadata, Layout};
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{AccessKeys, ClusterSpec, Failure, FailureCode, NodeState, RekeyRequest, encode_control};
use quorate_storage::MetaError;
use tokio::sync::{mpsc, oneshot, watch};

use crate::cluster::rpc::{COMMAND_QUEUE_MAX, ControlCommand};
use crate::node::bootstrap::Bootstrap;
use crate::node::cert_reload::CertReloadHandle;
use crate::node::disk_space::map_disk_full;
use crate::node::fd_limits::{FdLimits, map_fd_exhaustion};
use crate::node::startup_phase::NodePhase;
use crate::shard::thread::ShardThread;
use crate::state::NodeShared;
use crate::systemd::health_check::HealthCheck;

pub use control_thread::NodeOptions;

pub use crate::error::{NodeError, StaleRemedy};

mod access_keys;
pub(crate) mod bootstrap;
pub(crate) mod cert_reload;
mod control_thread;
pub mod dev;
pub(crate) mod disk_space;
pub(crate) mod fd_limits;
mod metadata;
mod purge;
pub mod reload;
pub mod run;
pub mod startup_phase;

/// A running node.
#[derive(Debug)]
pub struct Node {
    shared: Arc<NodeShared>,
    commands: mpsc::Sender<ControlCommand>,
    stop: watch::Sender<bool>,
    thread: JoinHandle<Result<(), NodeError>>,
}

impl Node {
    /// Starts a node. Returns once its ports are open and, if it belongs to a cluster, its shards serve.
    pub fn start(options: NodeOptions) -> Result<Self, NodeError> {
        let (stop, stopped) = watch::channel(false);
        let (commands, command_rx) = mpsc::channel(COMMAND_QUEUE_MAX);
        let (started, started_rx) = std::sync::mpsc::sync_channel(1);
        let command_tx = commands.clone();
        let thread = std::thread::Builder::new()
            .name("control".to_owned())
            .spawn(move || control_thread(options, command_tx, command_rx, stopped, &started))?;
        match started_rx.recv() {
            Ok(shared) => Ok(Self { shared, commands, stop, thread }),
            Err(_) => Err(thread.join().unwrap_or(Err(NodeError::Panicked)).err().unwrap_or(NodeError::Panicked)),
        }
    }

    /// Who the node is.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.shared.node
    }

    /// Whether it belongs to a cluster.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.shared.view().is_some()
    }

    /// Returns whether the node has learned the purge epoch. Until then, it rejects requests.
    #[must_use]
    pub fn is_admitted(&self) -> bool {
        self.shared.is_admitted()
    }

    /// Whether links to all other members are up.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.shared.status().peers.iter().all(|peer| peer.connected)
    }

    /// Makes it a member, as an administrator's `Create` does.
    pub fn create(&self, spec: ClusterSpec) -> Result<NodeState, Failure> {
        let layout = Layout::initial(&spec.roster, spec.parameters);
        let bootstrap = layout.and_then(|layout| Bootstrap::new(spec, &layout.to_record()));
        self.bootstrap(bootstrap.map_err(|error| Failure::new(FailureCode::BadInput, error.to_string()))?)
    }

    /// Makes it a member of a cluster that there is, as an administrator's `Join` does.
    pub fn join_cluster(&self, spec: &ClusterSpec, metadata: ClusterMetadata) -> Result<NodeState, Failure> {
        self.bootstrap(Bootstrap::joining(spec, metadata))
    }

    /// Who is a member of its cluster, and who is to own what.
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

    /// Gives it more access keys of the S3 door, as an administrator does. All that there are then.
    pub fn merge_access_keys(&self, new_keys: AccessKeys) -> Result<AccessKeys, Failure> {
        let (reply_tx, reply_rx) = oneshot::channel();
        let stopping = || Failure::new(FailureCode::Stopping, "this node is stopping");
        self.commands.blocking_send(ControlCommand::AccessKeys(new_keys, Some(reply_tx))).map_err(|_| stopping())?;
        reply_rx.blocking_recv().unwrap_or_else(|_| Err(stopping()))
    }

    fn bootstrap(&self, bootstrap: Bootstrap) -> Result<NodeState, Failure> {
        let (reply_tx, reply_rx) = oneshot::channel();
        let stopping = || Failure::new(FailureCode::Stopping, "this node is stopping");
        self.commands.blocking_send(ControlCommand::Create(Box::new(bootstrap), reply_tx)).map_err(|_| stopping())?;
        reply_rx.blocking_recv().unwrap_or_else(|_| Err(stopping()))
    }

    /// What created it, if anything did.
    #[must_use]
    pub fn state(&self) -> Option<NodeState> {
        let (reply_tx, reply_rx) = oneshot::channel();
        self.commands.blocking_send(ControlCommand::State(reply_tx)).ok()?;
        reply_rx.blocking_recv().ok()
    }

    /// Feels whether its threads and its disk answer.
    pub(crate) fn health_check(&self, data_dir: &Path) -> std::io::Result<HealthCheck> {
        HealthCheck::new(self.shared.clone(), self.commands.clone(), data_dir)
    }

    /// Tells it to stop: no new requests, finish what is under way.
    pub fn stop(&self) {
        if self.stop.send(true).is_err() {
            tracing::debug!("the node has ended already");
        }
    }

    /// Where one asks it to look at its certificate files now.
    pub(crate) fn cert_reload(&self) -> Arc<CertReloadHandle> {
        self.shared.cert_reload.clone()
    }

    /// Has requests that take this long noted in the log, from now on.
    pub(crate) fn slow_log_setter(&self) -> impl Fn(Option<Duration>) + 'static {
        let shared = self.shared.clone();
        move |threshold| shared.set_slow_log_threshold(threshold)
    }

    /// Whether it has ended, by itself or because it was told to.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.thread.is_finished()
    }

    /// Waits for its end, and says how it was.
    pub fn join(self) -> Result<(), NodeError> {
        self.thread.join().unwrap_or(Err(NodeError::Panicked))
    }
}

fn control_thread(
    options: NodeOptions,
    commands: mpsc::Sender<ControlCommand>,
    command_rx: mpsc::Receiver<ControlCommand>,
    stopped: watch::Receiver<bool>,
    started: &std::sync::mpsc::SyncSender<Arc<NodeShared>>,
) -> Result<(), NodeError> {
    let fd_limits = FdLimits::allocate(options.nodes, options.config.shards)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let data_dir = options.config.data_dir.clone();
        let map_error = |error| map_disk_full(map_fd_exhaustion(error), &data_dir);
        let mut control = ControlPlane::open(options, fd_limits, commands).map_err(map_error)?;
        match control.start().await {
            Ok(()) => {}
            Err(error) => {
                control.shutdown().await.map_err(map_error)?;
                return Err(map_error(error));
            }
        }
        if started.send(control.shared.clone()).is_err() {
            tracing::debug!("nobody waits for the start any more");
        }
        let result = control.run(command_rx, stopped).await;
        let closed = control.shutdown().await;
        result.and(closed).map_err(map_error)
    })
}

impl ControlPlane {
    /// Carries out orders until the node is told to stop or a shard ends by itself.
    async fn run(
        &mut self,
        mut command_rx: mpsc::Receiver<ControlCommand>,
        mut stopped: watch::Receiver<bool>,
    ) -> Result<(), NodeError> {
        let mut ticker = tokio::time::interval(Duration::from_millis(100));
        loop {
            tokio::select! {
                command = command_rx.recv() => match command {
                    Some(command) => self.handle_command(command).await?,
                    None => return Ok(()),
                },
                // An error means that the node was dropped: nobody can stop it any more, so it stops.
                changed = stopped.changed() => {
                    if changed.is_err() || *stopped.borrow() {
                        return Ok(());
                    }
                }
                _ = ticker.tick() => {
                    if self.shards.iter().any(ShardThread::is_finished) {
                        return Ok(());
                    }
                    self.poll_verification().await?;
                    if self.poll_leave().await? {
                        return Ok(());
                    }
                    self.poll_links();
                    self.tick_disk_epoch().await?;
                    self.tick_purge().await?;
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
            ControlCommand::Rekey(rekey, reply_tx) => drop(reply_tx.send(self.rekey(&rekey))),
            ControlCommand::EpochCheck(node, check, reply_tx) => {
                let check_reply = self.epochs.handle_check(self.shared.clock.instant(), node, &check);
                if !check_reply.unknown.is_empty() {
                    tracing::error!(member = %node, "a member came back with another disk, or an older copy of it");
                }
                // What is remembered is on the disk before it is told.
                self.flush_epoch_outputs().await?;
                if reply_tx.send(check_reply).is_err() {
                    tracing::debug!(member = %node, "the asker is gone");
                }
            }
            ControlCommand::EpochCheckReply(peer, check_reply) => {
                self.epochs.handle_check_reply(self.shared.clock.instant(), peer, &check_reply);
                self.flush_epoch_outputs().await?;
            }
            ControlCommand::ChangeLayout(expected, metadata, reply_tx) => {
                drop(reply_tx.send(self.change_layout(expected, *metadata).await));
            }
            ControlCommand::ChangeTable(author, change, reply_tx) => {
                drop(reply_tx.send(self.change_table(&author, &change).await));
            }
            ControlCommand::Metadata(metadata, reply_tx) => self.handle_peer_metadata(*metadata, reply_tx).await?,
            ControlCommand::AccessKeys(new_keys, reply_tx) => {
                access_keys::handle_keys(&self.shared, self.store.as_ref(), new_keys, reply_tx);
            }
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

    /// Once, fsynced; the same content again is success, other content is refused with both ids.
    async fn create(&mut self, bootstrap: Bootstrap) -> Result<NodeState, Failure> {
        let spec = bootstrap.spec.clone();
        if let Some(current) = &self.spec {
            if *current == spec {
                return Ok(self.state());
            }
            if bootstrap.is_rejoin(current) {
                let unreadable = |error: MetaError| Failure::new(FailureCode::Unreadable, error.to_string());
                self.merge_metadata(bootstrap.metadata).await.map_err(unreadable)?;
                return Ok(self.state());
            }
            let text = format!(
                "this node belongs to cluster {} with layout {} already; cluster {} with layout {} is refused",
                current.cluster, current.layout, spec.cluster, spec.layout
            );
            return Err(Failure::new(FailureCode::Conflict, text));
        }
        self.validate_spec(&spec)?;
        let disk_failed = |error: MetaError| Failure::new(FailureCode::Unreadable, error.to_string());
        // Before it is a member: a node that had another disk must not count because it ends here.
        let joined = self.join(&spec.roster, true).await;
        joined.map_err(|error| Failure::new(FailureCode::Unreadable, error.to_string()))?;
        let store = self.store.as_ref().ok_or_else(|| Failure::new(FailureCode::Stopping, "the node is stopping"))?;
        bootstrap.persist(store, self.shared.node).map_err(disk_failed)?;
        let started = self.start_purge(bootstrap.disk_origin(), &spec.roster).await;
        started.map_err(|error| Failure::new(FailureCode::Unreadable, error.to_string()))?;
        let result = self.become_member(bootstrap).await;
        result.inspect_err(|_| self.phase_reporter.enter(NodePhase::Waiting))?;
        self.spec = Some(spec);
        Ok(self.state())
    }

    /// Takes other keys of context tokens: on the disk first, for whoever is given a context may bring it back after a
    /// restart.
    fn rekey(&mut self, rekey: &RekeyRequest) -> Result<NodeState, Failure> {
        let Some(spec) = &mut self.spec else {
            let text = "this node does not belong to a cluster yet, so it has no keys; run `quorate cluster create`";
            return Err(Failure::new(FailureCode::Uninitialised, text));
        };
        if spec.token_keys != rekey.keys {
            if spec.token_keys != rekey.expected {
                let text = "this node's token keys were changed meanwhile; run the command again, alone";
                return Err(Failure::new(FailureCode::Conflict, text));
            }
            let store = self.store.as_ref();
            let store = store.ok_or_else(|| Failure::new(FailureCode::Stopping, "the node is stopping"))?;
            let renewed = ClusterSpec { token_keys: rekey.keys, ..spec.clone() };
            let disk_failed = |error: MetaError| Failure::new(FailureCode::Unreadable, error.to_string());
            store.meta().put_cluster_spec(&encode_control(&renewed)).map_err(disk_failed)?;
            *spec = renewed;
            self.shared.update_view(|view| view.with_token_keys(rekey.keys));
            tracing::info!(key = rekey.keys.current.id(), "context tokens are made with this key");
        }
        Ok(self.state())
    }

    fn validate_spec(&self, spec: &ClusterSpec) -> Result<(), Failure> {
        let conflict = |text: String| Failure::new(FailureCode::Conflict, text);
        if spec.cluster != self.shared.cluster {
            let ours = self.shared.cluster;
            return Err(conflict(format!("this node's certificate is of cluster {ours}, not {}", spec.cluster)));
        }
        let Some(member) = spec.roster.member(self.shared.node) else {
            return Err(conflict(format!("the roster has no node {}, which this one is", self.shared.node)));
        };
        let advertised = self.shared.config.advertise;
        if member.address != advertised {
            return Err(conflict(format!(
                "the roster has {} at {}, but its configuration says {advertised} (advertise, or else listen); peers \
                 would look for it in the wrong place",
                member.name, member.address
            )));
        }
        Ok(())
    }
}
