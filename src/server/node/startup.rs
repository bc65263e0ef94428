//! The startup and the shutdown of a node, both of which run on its control thread.

use std::io::ErrorKind;
use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::{ByteSize, ServerConfig, StorageConfig};
use quorate_frontend::{spawn_permanent, spawn_transient};
use quorate_pki::tls::{quic_client_config, quic_server_config};
use quorate_pki::verifier::ExpectedNode;
use quorate_pki::{CertTime, ReloadableCredentials, Role};
use quorate_protocol::control::{Control, ControlConfig, Hooks};
use quorate_protocol::epoch::DiskStatus;
use quorate_storage::{BootInfo, Store, StoreOptions};
use quorate_transport::{BindError, ConnectionPurpose, NodeSecret, TransportStats, bind, server_config};
use tokio::sync::mpsc;

use super::background::Background;
use crate::api::thread::HttpThread;
use crate::audit::{self, Action, AuditOutcome};
use crate::certificates::reload::CertReloader;
use crate::clock::Clock;
use crate::cluster::command::ControlCommand;
use crate::cluster::context::ControlContext;
use crate::cluster::revocation;
use crate::cluster::rpc::ControlPort;
use crate::control::ControlDriver;
use crate::control::outputs::load_records;
use crate::control::revocation::load_serials;
use crate::control::shards::Shards;
use crate::error::NodeError;
use crate::limits::control_rate::RateLimiter;
use crate::limits::rejection_log::RejectionLog;
use crate::limits::sessions::NodeSessions;
use crate::node::fd_limits::FdLimits;
use crate::peers::accept::{AcceptPolicy, Acceptor};
use crate::peers::authorize::RosterAuthorizer;
use crate::shard::context::ShardHandles;
use crate::shard::driver::{STOP_TIMEOUT, ShardExit};
use crate::shard::thread::{ShardThread, ShardThreadOptions, reload_server_config};
use crate::startup_phase::{NodePhase, PhaseReporter};
use crate::state::inbox::ShardInput;
use crate::state::local::{LocalNode, NodeMode};
use crate::status::handles::NodeHandles;
use crate::{BuildInfo, entropy};

/// Options for starting a node.
#[derive(Debug)]
pub struct NodeOptions {
    /// The node's configuration.
    pub config: ServerConfig,
    /// The purpose of the node.
    pub mode: NodeMode,
    /// Whether the data directory is trusted although it may lack acknowledged writes or hold deleted values.
    pub accept_loss: bool,
    /// The callback that is notified of the node's startup phases.
    pub phase_reporter: PhaseReporter,
    /// The number of nodes in this process, which share its file descriptor limit.
    pub nodes: u16,
    /// The version and commit of the binary.
    pub build: BuildInfo,
}

/// The name of the record that stores the secret for QUIC stateless resets.
const RESET_SECRET: &str = "reset-secret";

/// Creates the rules for incoming connections.
fn accept_policy(handles: &NodeHandles, stats: Arc<TransportStats>) -> AcceptPolicy {
    AcceptPolicy {
        authorizer: RosterAuthorizer::new(
            handles.local.id,
            handles.peers.hello().process_id(),
            handles.peers.rejected.clone(),
        ),
        stats,
        budgets: handles.limits.budgets.clone(),
        sessions: NodeSessions::new(handles.limits.memory.plan()),
        handshakes_max: handles.limits.memory.plan().handshakes,
        rejections: RejectionLog::default(),
        reachability: handles.peers.reachability.clone(),
        client_certificates: handles.certificates.clients.clone(),
    }
}

/// A node whose store is open, with the threads and listeners that its shutdown must stop.
pub(super) struct OpenNode {
    pub(super) handles: Arc<NodeHandles>,
    pub(super) driver: ControlDriver,
    http: Option<HttpThread>,
    /// The task that accepts connections on the control port.
    accepting: Option<tokio::task::JoinHandle<()>>,
    fd_limits: FdLimits,
}

impl OpenNode {
    /// Loads the credentials, opens the store, binds the UDP ports and spawns the shard threads. Serves nothing yet.
    pub(super) fn open(
        options: NodeOptions,
        fd_limits: FdLimits,
        commands: mpsc::Sender<ControlCommand>,
    ) -> Result<(Self, CertReloader), NodeError> {
        let NodeOptions { mut config, mode, accept_loss, phase_reporter, nodes: _, build } = options;
        phase_reporter.enter(NodePhase::ReadingCertificates);
        let files = config.tls.clone();
        let (reloader, credentials) = CertReloader::load(files.clone(), CertTime::now())?;
        let current = ReloadableCredentials::new(credentials.clone());
        let Role::Node(node) = credentials.identity().role.clone() else {
            let path = files.certificate.display().to_string();
            let role = credentials.identity().role.clone();
            return Err(NodeError::NotANode { path, role });
        };
        // Build both TLS configurations once here, so that rebuilding them for each connection cannot fail.
        quic_server_config(&credentials)?;
        quic_client_config(&credentials, ExpectedNode::AnyNode)?;
        check_addresses(&config)?;
        phase_reporter.enter(NodePhase::RecoveringStorage);
        let derived_shards = super::shard_count::derive_shards(&config);
        let mut store = open_store(&mut config, fd_limits, derived_shards, accept_loss, build)?;
        let cluster = credentials.cluster();
        let boot = store.start_boot(node, cluster, entropy::disk_id())?;
        let local = LocalNode {
            id: node,
            cluster,
            generation: boot.generation,
            disk: boot.disk,
            disk_epoch: entropy::seed_u64(),
            build,
            config,
            mode,
            derived_shards,
            clock: Clock::start(),
        };
        let parts = NodeParts { local, credentials: current, boot, accept_loss, phase_reporter, commands };
        match assemble(&store, parts) {
            Ok((handles, driver)) => {
                let driver = ControlDriver { store: Some(store), ..driver };
                Ok((Self { handles, driver, http: None, accepting: None, fd_limits }, reloader))
            }
            Err(error) => {
                // The next process would otherwise mistake a busy port after a reboot for a power loss.
                if let Err(error) = store.close() {
                    tracing::warn!(%error, "failed to close the store");
                }
                Err(error)
            }
        }
    }

    /// Starts the listeners and the background tasks and, if the node is already a member, activates its shards.
    pub(super) async fn start(&mut self, reloader: CertReloader) -> Result<(), NodeError> {
        if self.driver.shards.accept_loss {
            self.handles
                .auditor
                .record_local(Action::new("node.accept_loss", &self.handles.local.config.name), AuditOutcome::Ok);
        }
        self.driver.execute_outputs().await?;
        // This erases the evidence that the directory was restored, which the outputs have just recorded.
        let store = self.driver.store.as_mut().expect("the store is open before the shards start");
        store.finish_boot()?;
        store.watch_files(self.fd_limits.held_files())?;
        let default_principal =
            self.handles.local.mode.is_development().then(|| Role::Client(super::dev::PRINCIPAL.into()));
        let (http, front_ends) =
            HttpThread::start(&self.handles, &self.driver.cx, default_principal, self.fd_limits.connections)?;
        self.http = Some(http);
        let background = Background::new(self.handles.clone(), self.driver.cx.clone(), front_ends);
        background.start(reloader);
        if self.driver.control.spec().is_none() {
            self.driver.phase_reporter.enter(NodePhase::without_cluster(&self.handles.local.config));
        }
        self.driver.control.start(self.handles.local.clock.now());
        self.driver.execute_outputs().await?;
        let cx = self.driver.cx.clone();
        let acceptor = Acceptor::new(cx.endpoint.clone(), ConnectionPurpose::Control, cx.accept_policy.clone());
        let port = ControlPort { cx, handles: self.handles.clone(), rate_limiter: RateLimiter::default() };
        self.accepting = Some(spawn_permanent(acceptor.run(port)));
        background.start_after_resume();
        Ok(())
    }

    /// Stops the HTTP thread, the shards and the gossip connections, and then closes the database.
    pub(super) async fn shutdown(&mut self) -> Result<(), NodeError> {
        if let Some(http) = self.http.take() {
            http.shutdown().await;
        }
        audit::writer::flush(&self.handles.auditor).await;
        let persisted = self.driver.persist_serials().await;
        self.handles.inboxes.notify(|| ShardInput::Stop(STOP_TIMEOUT));
        let shards = std::mem::take(&mut self.driver.shards.threads);
        let exits = tokio::task::spawn_blocking(|| shards.into_iter().map(ShardThread::join).collect::<Vec<_>>());
        let exits = exits.await.map_err(|_| NodeError::Panicked)?;
        self.handles.peers.take_links().values().for_each(quorate_transport::Link::stop);
        if let Some(accepting) = self.accepting.take() {
            accepting.abort();
        }
        self.driver.cx.endpoint.close(0_u32.into(), b"node shutting down");
        let drained = tokio::time::timeout(Duration::from_millis(200), self.driver.cx.endpoint.wait_idle()).await;
        tracing::trace!(complete = drained.is_ok(), "control endpoint closed");
        for exit in exits {
            match exit {
                ShardExit::Stopped => {}
                ShardExit::DiskFailed(reason) => return Err(NodeError::Disk(reason)),
                ShardExit::Panicked => return Err(NodeError::ShardPanicked),
            }
        }
        if let Some(store) = self.driver.store.take() {
            if self.driver.has_left {
                store.drop_feed()?;
            }
            store.close()?;
        }
        Ok(persisted?)
    }
}

/// The results of a node's start up to the boot of its store.
struct NodeParts {
    local: LocalNode,
    credentials: ReloadableCredentials,
    boot: BootInfo,
    accept_loss: bool,
    phase_reporter: PhaseReporter,
    commands: mpsc::Sender<ControlCommand>,
}

/// Creates the state machine and the handles, binds the UDP ports and spawns the shard threads. The driver lacks the
/// store.
fn assemble(store: &Store, parts: NodeParts) -> Result<(Arc<NodeHandles>, ControlDriver), NodeError> {
    let NodeParts { local, credentials: current, boot, accept_loss, phase_reporter, commands } = parts;
    let secret = reset_secret(store)?;
    let control = Control::new(local.clock.now(), control_config(&local, boot, accept_loss), &load_records(store)?)?;
    // No listener may start with credentials that lack a stored revocation.
    let stored_serials = load_serials(store, &current)?;
    if let Some(metadata) = control.metadata() {
        revocation::enforce(metadata.access(), &current);
    }
    let handles = Arc::new(NodeHandles::new(local, current.clone(), store.stats(), store.compaction()));
    handles.disks.poll_disk_space();
    handles.disks.poll_chunk_space();
    let stats = Arc::new(TransportStats::default());
    phase_reporter.enter(NodePhase::OpeningPorts);
    let accepting = quic_server_config(&current.current())?;
    let accepting = server_config(accepting, ConnectionPurpose::Control);
    let endpoint = bind(handles.local.config.listen, Some(accepting), Some(&secret))?;
    let threads = start_shard_threads(&handles, &secret, &stats)?;
    let accept_policy = accept_policy(&handles, stats);
    spawn_transient(reload_server_config(endpoint.clone(), current.subscribe(), ConnectionPurpose::Control));
    let cx = ControlContext {
        local: handles.local.clone(),
        cluster: handles.cluster.clone(),
        inboxes: handles.inboxes.clone(),
        peers: handles.peers.clone(),
        access: handles.access.clone(),
        endpoint,
        credentials: current,
        accept_policy,
        data_handler: Arc::default(),
        commands,
    };
    let shards = Shards {
        threads,
        limits: handles.limits.clone(),
        disks: handles.disks.clone(),
        readiness: handles.readiness.clone(),
        accept_loss,
        unclean_start: !boot.clean,
    };
    let driver = ControlDriver {
        control,
        cx,
        store: None,
        shards,
        quotas: handles.quotas.clone(),
        auditor: handles.auditor.clone(),
        backend: handles.backend.clone(),
        phase_reporter,
        stored_serials,
        has_left: false,
    };
    Ok((handles, driver))
}

/// Spawns the shard threads, and waits until each has bound its port.
fn start_shard_threads(
    handles: &NodeHandles,
    secret: &NodeSecret,
    stats: &Arc<TransportStats>,
) -> Result<Vec<ShardThread>, NodeError> {
    let mut shards = Vec::new();
    for number in 0..handles.local.config.shard_count() {
        let started = ShardThread::start(ShardThreadOptions {
            number,
            credentials: handles.certificates.credentials.clone(),
            secret: secret.clone(),
            stats: stats.clone(),
            handles: shard_handles(handles),
        });
        shards.push(started.map_err(|cause| match handles.local.config.shard_count() {
            1 => NodeError::Bind(cause),
            shards => NodeError::ShardPort { shards, cause },
        })?);
    }
    Ok(shards)
}

fn shard_handles(handles: &NodeHandles) -> ShardHandles {
    ShardHandles {
        local: handles.local.clone(),
        cluster: handles.cluster.clone(),
        inboxes: handles.inboxes.clone(),
        peers: handles.peers.clone(),
        limits: handles.limits.clone(),
        access: handles.access.clone(),
        quotas: handles.quotas.clone(),
        auditor: handles.auditor.clone(),
        requests: handles.requests.clone(),
        measurements: handles.measurements.clone(),
        storage_stats: handles.disks.storage_stats.clone(),
    }
}

/// Fails if this machine lacks an address to listen on. A supervisor may retry for hours until it appears, and those
/// attempts should leave the store alone.
fn check_addresses(config: &ServerConfig) -> Result<(), BindError> {
    let apis = [config.s3.as_ref().map(|s3| s3.listen), config.dynamodb.as_ref().map(|dynamodb| dynamodb.listen)];
    for address in [config.listen, config.http.listen].into_iter().chain(apis.into_iter().flatten()) {
        let mut any_port = address;
        any_port.set_port(0);
        if UdpSocket::bind(any_port).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable) {
            return Err(BindError::NotLocal(address));
        }
    }
    Ok(())
}

/// Opens the store, and sets `config.shards` to the count that this data directory uses.
fn open_store(
    config: &mut ServerConfig,
    fd_limits: FdLimits,
    derived_shards: Option<u16>,
    accept_loss: bool,
    build: BuildInfo,
) -> Result<Store, NodeError> {
    // A reload compares `config` with the file, so it must keep the configured numbers.
    let storage = fd_limits.cap_threads(config);
    let StorageConfig { memory, block_cache, item_cache, write_buffers, read_threads, compaction_threads, .. } =
        storage;
    tracing::info!(
        %memory, %block_cache, %item_cache, %write_buffers, read_threads, compaction_threads, "opening the store"
    );
    let options = StoreOptions {
        path: config.data_dir.clone(),
        chunk_dir: config.storage.chunk_dir.clone(),
        accept_lost_chunks: accept_loss,
        supported_level: build.format_level,
        block_cache_bytes: to_usize(block_cache),
        item_cache_bytes: to_usize(item_cache),
        write_buffer_bytes: to_usize(write_buffers),
        durability: config.durability,
        interval: config.interval,
        read_threads,
        compaction_threads,
        // The threads for chunk files grow with the read pool, and each has a file open.
        table_files_max: Some(fd_limits.table_files - fd_limits.held_files() - read_threads),
    };
    for directory in std::iter::once(&options.path).chain(&options.chunk_dir) {
        quorate_pki::files::require_not_planted(directory).map_err(NodeError::PlantedDirectory)?;
    }
    let mut store = Store::open(options)?;
    let shard_count = super::shard_count::resolve_shards(&store, config, derived_shards)?;
    config.shards = Some(shard_count);
    store.divide_item_cache(shard_count);
    Ok(store)
}

fn control_config(local: &LocalNode, boot: BootInfo, accept_loss: bool) -> ControlConfig {
    let disk = DiskStatus {
        process: local.disk_epoch,
        clean_shutdown: boot.clean,
        same_kernel_boot: boot.same_kernel_boot,
        fsync_failed: boot.unsynced,
        moved: boot.moved,
        durability: boot.previous_durability,
        accept_loss,
    };
    ControlConfig {
        me: local.id,
        cluster: local.cluster,
        advertise: local.config.advertise.clone(),
        supported_level: local.build.format_level,
        disk,
        hooks: Hooks::default(),
    }
}

fn reset_secret(store: &Store) -> Result<NodeSecret, NodeError> {
    let recorded = store.meta().record(RESET_SECRET)?;
    if let Some(secret) = recorded.and_then(|record| <[u8; 32]>::try_from(record.as_ref()).ok()) {
        return Ok(NodeSecret::new(secret));
    }
    let secret: [u8; 32] = entropy::random();
    store.meta().put_record(RESET_SECRET, &secret)?;
    Ok(NodeSecret::new(secret))
}

fn to_usize(size: ByteSize) -> usize {
    usize::try_from(size.as_bytes()).unwrap_or(usize::MAX)
}
