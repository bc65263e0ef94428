//! The state of the control thread, with node startup, cluster join and shutdown.

use std::io::ErrorKind;
use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::StorageConfig;
use quorate_config::{ByteSize, ServerConfig};
use quorate_frontend::{spawn_permanent, spawn_restarting, spawn_transient};
use quorate_pki::tls::{quic_client_config, quic_server_config};
use quorate_pki::verifier::ExpectedNode;
use quorate_pki::{CertTime, ReloadableCredentials, Role};
use quorate_protocol::epoch::{EpochTracker, Verification};
use quorate_protocol::purge::{DiskOrigin, PurgeTracker};
use quorate_protocol::ring::{AddressAnnouncer, MemberRegistry};
use quorate_protocol::types::Instant;
use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::view::View;
use quorate_protocol::wire::{ClusterSpec, Failure, FailureCode, NodeState, decode_control};
use quorate_shard::{ABSENT_AFTER, FeedConfig, ShardConfig};
use quorate_storage::{ShardCallbacks, Store, StoreOptions};
use quorate_transport::{BindError, ConnectionPurpose, NodeSecret, TransportStats, bind, server_config};
use tokio::sync::{mpsc, oneshot};

use super::access_policy::PolicyFetches;
use super::revocation;
use crate::BuildInfo;
use crate::api::thread::HttpThread;
use crate::audit::{self, Action, AuditOutcome};
use crate::clock::Clock;
use crate::cluster::authorize::RosterAuthorizer;
use crate::cluster::membership::Gossip;
use crate::cluster::rpc::{ControlCommand, ControlContext, sync_member_links};
use crate::cluster::{clock_skew, epoch, gossip, seeds};
use crate::error::NodeError;
use crate::limits::accept::{AcceptPolicy, Acceptor};
use crate::limits::control_rate::RateLimiter;
use crate::limits::rejection_log::RejectionLog;
use crate::limits::sessions::NodeSessions;
use crate::node::bootstrap::{self, Bootstrap};
use crate::node::cert_reload::CertReloader;
use crate::node::disk_space::watch_disk;
use crate::node::fd_limits::FdLimits;
use crate::node::startup_phase::{NodePhase, PhaseReporter};
use crate::shard::driver::{STOP_TIMEOUT, ShardExit};
use crate::shard::inbox::ShardInput;
use crate::shard::thread::{ShardStartup, ShardThread, ShardThreadOptions, reload_server_config};
use crate::state::NodeShared;
use crate::{backups, entropy};

/// The purpose for which a node runs. No setting selects it, so a node of `quorate server` is always in production.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeMode {
    /// A node of `quorate server`.
    Production,
    /// A node of `quorate dev`. It serves `http.listen` without a bearer token, accepts weak access keys, ignores
    /// session tokens and answers `MinIO`'s health checks.
    Development {
        /// A second port of the S3 API. The DynamoDB API then also listens on the next one.
        second_s3_port: Option<u16>,
    },
}

impl NodeMode {
    pub(crate) const fn is_development(self) -> bool {
        matches!(self, Self::Development { .. })
    }
}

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

/// The state of a node's control thread, which handles administration and gossip, owns the database and manages the
/// node's other threads.
pub(super) struct ControlPlane {
    pub(super) shared: Arc<NodeShared>,
    pub(super) cx: ControlContext,
    pub(super) store: Option<Store>,
    pub(super) shards: Vec<ShardThread>,
    pub(super) epochs: EpochTracker,
    pub(super) announcer: AddressAnnouncer,
    /// The tracker of purge epochs, or `None` until the node is a member.
    pub(super) purge: Option<PurgeTracker>,
    /// Whether this process found the data directory as the previous process left it, or replaced by a copy. It is used
    /// to start the `PurgeTracker` on a node that is already a cluster member.
    disk_origin: DiskOrigin,
    pub(super) spec: Option<ClusterSpec>,
    pub(super) policy_fetches: PolicyFetches,
    /// The number of CRL entries in the store.
    pub(super) stored_serials: usize,
    pub(super) accept_loss: bool,
    unclean_start: bool,
    http: Option<HttpThread>,
    /// The task that accepts connections on the control port.
    accepting: Option<tokio::task::JoinHandle<()>>,
    fd_limits: FdLimits,
    pub(super) phase_reporter: PhaseReporter,
    /// The last time that this node, while leaving the cluster, checked whether it still holds data.
    pub(super) leave_checked_at: Instant,
    /// The time at which this node closed its feed logs. It can then no longer stay in the cluster.
    pub(super) feed_closed_at: Option<Instant>,
    /// Whether another member has confirmed this node's departure.
    pub(super) leave_acknowledged: bool,
}

/// Creates the rules for incoming connections, and starts the task that logs their rejections.
fn start_accept_policy(shared: &NodeShared, stats: Arc<TransportStats>) -> AcceptPolicy {
    let rejections = RejectionLog::default();
    spawn_permanent(rejections.clone().run());
    AcceptPolicy {
        authorizer: RosterAuthorizer::new(shared.node, shared.hello().process_id(), shared.rejected_peers.clone()),
        stats,
        budgets: shared.budgets.clone(),
        sessions: NodeSessions::new(shared.memory.plan()),
        handshakes_max: shared.memory.plan().handshakes,
        rejections,
        reachability: shared.reachability.clone(),
        client_certificates: shared.client_certificates.clone(),
    }
}

impl ControlPlane {
    /// Loads the credentials, opens the store, binds the UDP ports and spawns the shard threads. Serves nothing yet.
    pub(super) fn open(
        options: NodeOptions,
        fd_limits: FdLimits,
        commands: mpsc::Sender<ControlCommand>,
    ) -> Result<Self, NodeError> {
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
        let derived_shards = super::settings::derive_shards(&config);
        let mut store = open_store(&mut config, fd_limits, derived_shards, accept_loss, build)?;
        let cluster = credentials.cluster();
        let boot = store.start_boot(node, cluster, entropy::disk_id())?;
        let clock = Clock::start();
        let disk_epoch = entropy::seed_u64();
        let epochs = epoch::open((&store, boot), (clock.instant(), disk_epoch), accept_loss)?;
        let secret = reset_secret(&store)?;
        let spec = load_spec(&store)?;
        let feed_closed_at = store.meta().record(super::metadata::FEED_CLOSED_RECORD)?.map(|_| clock.instant());
        // No listener may start with credentials that lack a stored revocation.
        let stored_serials = revocation::load_serials(&store, &current)?;
        if let Some(spec) = &spec {
            let metadata = Bootstrap::load(&store, spec, build.format_level)?.metadata;
            revocation::enforce(metadata.access(), &current);
        }
        let process = (boot.generation, boot.disk, disk_epoch);
        let mut shared = NodeShared::new(config, (node, cluster), process, clock, build);
        shared.mode = mode;
        shared.derived_shards = derived_shards;
        shared.storage_stats = store.stats();
        shared.compaction = store.compaction();
        shared.credentials = Some(current.clone());
        let shared = Arc::new(shared);
        shared.poll_disk_space();
        shared.poll_chunk_space();
        let stats = Arc::new(TransportStats::default());
        phase_reporter.enter(NodePhase::OpeningPorts);
        let accepting = quic_server_config(&current.current())?;
        let accepting = server_config(accepting, ConnectionPurpose::Control);
        let endpoint = bind(shared.config.listen, Some(accepting), Some(&secret))?;
        let mut shards = Vec::new();
        for number in 0..shared.config.shard_count() {
            let started = ShardThread::start(ShardThreadOptions {
                number,
                credentials: current.clone(),
                secret: secret.clone(),
                stats: stats.clone(),
                shared: shared.clone(),
            });
            shards.push(started.map_err(|cause| match shared.config.shard_count() {
                1 => NodeError::Bind(cause),
                shards => NodeError::ShardPort { shards, cause },
            })?);
        }
        let accept_policy = start_accept_policy(&shared, stats);
        spawn_transient(reload_server_config(endpoint.clone(), current.subscribe(), ConnectionPurpose::Control));
        spawn_permanent(reloader.run(current.clone(), shared.clone()));
        let cx = ControlContext {
            shared: shared.clone(),
            endpoint,
            credentials: current,
            accept_policy,
            rate_limiter: RateLimiter::default(),
            data_handler: Arc::default(),
            commands,
        };
        Ok(Self {
            announcer: AddressAnnouncer::new(node, shared.config.advertise.clone()),
            shared,
            cx,
            store: Some(store),
            shards,
            epochs,
            purge: None,
            disk_origin: if boot.moved { DiskOrigin::Replaced } else { DiskOrigin::Resumed },
            accept_loss,
            unclean_start: !boot.clean,
            spec,
            http: None,
            accepting: None,
            policy_fetches: PolicyFetches::new(),
            stored_serials,
            fd_limits,
            phase_reporter,
            leave_checked_at: Instant::default(),
            feed_closed_at,
            leave_acknowledged: false,
        })
    }

    /// Starts the HTTP and control listeners and, if the node is already a member, activates its shards.
    pub(super) async fn start(&mut self) -> Result<(), NodeError> {
        spawn_permanent(audit::writer::run(self.shared.clone()));
        let shared = self.shared.clone();
        spawn_restarting(move || backups::run(shared.clone()));
        spawn_permanent(crate::quota::run(self.shared.clone()));
        spawn_permanent(crate::metrics::activity::run(self.shared.clone()));
        spawn_permanent(crate::metrics::performance::run(self.shared.clone(), self.cx.accept_policy.stats.clone()));
        if self.accept_loss {
            audit::record_local(
                &self.shared,
                Action::new("node.accept_loss", &self.shared.config.name),
                AuditOutcome::Ok,
            );
        }
        if let (Some(spec), Some(store)) = (&self.spec, &self.store) {
            self.shared.access.suspend();
            let metadata = Bootstrap::load(store, spec, self.shared.build.format_level)?.metadata;
            self.start_purge(self.disk_origin, &metadata).await?;
        }
        // This erases the evidence that the directory was restored, so both trackers must have stored their records.
        let store = self.store.as_mut().expect("the store is open before the shards start");
        store.finish_boot()?;
        store.watch_files(self.fd_limits.held_files())?;
        let default_principal = self.shared.mode.is_development().then(|| Role::Client(super::dev::PRINCIPAL.into()));
        self.http = Some(HttpThread::start(&self.cx, default_principal, self.fd_limits.connections)?);
        match self.spec.clone() {
            None => self.phase_reporter.enter(NodePhase::without_cluster(&self.shared.config)),
            Some(spec) => {
                let store = self.store.as_ref().expect("the store is open before the shards start");
                let mut bootstrap = Bootstrap::load(store, &spec, self.shared.build.format_level)?;
                self.join(bootstrap.metadata.registry(), false).await?;
                if self.accept_loss && !bootstrap.sources.is_empty() {
                    bootstrap.sources.clear();
                    self.set_sources(bootstrap.sources.clone()).await?;
                }
                if let Some(removal) = bootstrap.metadata.registry().removal(self.shared.node) {
                    return Err(NodeError::Removed { by: removal.by.clone(), metadata: Box::new(bootstrap.metadata) });
                }
                self.become_member(bootstrap).await.map_err(|failure| NodeError::JoinFailed(failure.message))?;
            }
        }
        let cx = self.cx.clone();
        let acceptor = Acceptor::new(cx.endpoint.clone(), ConnectionPurpose::Control, cx.accept_policy.clone());
        self.accepting = Some(spawn_permanent(acceptor.run(cx)));
        spawn_transient(super::rejoin::run(self.cx.clone()));
        seeds::spawn(&self.cx);
        let shared = self.shared.clone();
        spawn_permanent(watch_disk(move || shared.poll_disk_space()));
        let shared = self.shared.clone();
        spawn_permanent(watch_disk(move || shared.poll_chunk_space()));
        Ok(())
    }

    /// Checks whether a node that may have lost writes can count toward read quorums again, and allows it if so.
    /// Anti-entropy must first have compared each of the node's partitions with all other owners. See invariant I4
    /// (unknown is not absent).
    pub(super) async fn poll_verification(&mut self) -> Result<(), NodeError> {
        if self.shared.verification() == Verification::Verified || self.shared.view().is_none() {
            return Ok(());
        }
        let reports = self.shared.reports().await;
        let all_reported = reports.len() == self.shared.inboxes.len();
        if all_reported && reports.iter().all(|report| !report.unverified) {
            self.epochs.handle_verified();
        }
        self.flush_epoch_outputs().await
    }

    /// Tells the disk rollback detector who the cluster's members are. `created` means that this data directory has
    /// just joined the cluster.
    pub(super) async fn join(&mut self, registry: &MemberRegistry, created: bool) -> Result<(), NodeError> {
        let others = registry.members().map(|member| member.id).filter(|id| *id != self.shared.node);
        self.epochs.join(self.shared.clock.instant(), others, created);
        self.shared.set_verification(self.epochs.verification());
        self.flush_epoch_outputs().await
    }

    pub(super) fn poll_links(&mut self) {
        let links: Vec<_> = self.shared.links().iter().map(|(node, link)| (*node, link.is_up())).collect();
        let now = self.shared.clock.instant();
        for (node, up) in links {
            self.epochs.handle_link(now, node, up);
        }
        self.poll_policy_sync();
    }

    pub(super) async fn flush_epoch_outputs(&mut self) -> Result<(), NodeError> {
        let Some(store) = &self.store else { return Ok(()) };
        Ok(epoch::handle_outputs(&mut self.epochs, store, &self.shared).await?)
    }

    pub(super) fn state(&self) -> NodeState {
        NodeState { node: self.shared.node, name: self.shared.config.name.clone(), spec: self.spec.clone() }
    }

    /// Creates any missing partitions, starts the shards and connects to the other members.
    pub(super) async fn become_member(&mut self, bootstrap: Bootstrap) -> Result<(), Failure> {
        let Bootstrap { spec, metadata, sources, .. } = bootstrap;
        self.shared.quarantine.set_sources(sources);
        let bad_input = |text: String| Failure::new(FailureCode::BadInput, text);
        if let Some(removal) = metadata.registry().removal(self.shared.node) {
            let text = format!(
                "this node is no longer a member: {}; its data is obsolete; to use this machine again, give it a \
                 new certificate and an empty data directory",
                removal.by
            );
            return Err(Failure::new(FailureCode::Conflict, text));
        }
        let settings = metadata.effective_settings();
        self.adopt_settings(&settings);
        let quorums = (settings.read_quorum(), settings.write_quorum());
        let view = View::from_layout(self.shared.node, &spec, metadata.layout().clone(), quorums);
        let view = Arc::new(view.with_metadata(&metadata).with_settings(&settings));
        let owned: Vec<_> = view.layout.owned_by(self.shared.node).collect();
        let Some(store) = self.store.take() else { return Err(bad_input("this node is shutting down".to_owned())) };
        self.phase_reporter.enter(NodePhase::CreatingPartitions);
        // This can outlast the idle timeout of the connections that this thread serves.
        let partitions = owned.clone();
        let created = tokio::task::spawn_blocking(move || store.create_partitions(&partitions)).await;
        let created = created.unwrap_or_else(|panicked| std::panic::resume_unwind(panicked.into_panic()));
        let store = created.map_err(|error| {
            Failure::new(FailureCode::Unreadable, format!("failed to create the partitions: {error}"))
        })?;
        revocation::enforce(metadata.access(), &self.cx.credentials);
        self.shared.set_view(view.clone());
        self.shared.set_metadata(metadata.clone());
        self.shared.poll_disk_space();
        self.shared.poll_chunk_space();
        self.cx.accept_policy.authorizer.set_members(view.registry.clone());
        self.phase_reporter.enter(NodePhase::StartingShards);
        let started = self.start_shards(&store, &view).await;
        self.store = Some(store);
        started?;
        let gossip = Gossip::new((view.me, &metadata), self.shared.generation, self.shared.clock);
        self.shared.set_gossip(gossip.clone());
        self.shared.readiness.start_connecting(self.shared.clock.instant());
        sync_member_links(&self.cx, &view);
        spawn_permanent(gossip::run(gossip, self.shared.clone()));
        spawn_permanent(clock_skew::run(self.shared.clone()));
        self.poll_policy_sync();
        self.phase_reporter.enter(NodePhase::Member { partitions: owned.len() });
        tracing::info!(
            cluster = %view.cluster,
            layout = %view.layout.id(),
            partitions = owned.len(),
            "serving as a cluster member"
        );
        Ok(())
    }

    async fn start_shards(&mut self, store: &Store, view: &Arc<View>) -> Result<(), Failure> {
        let verification = self.shared.verification();
        let feed = FeedConfig {
            retention: self.shared.config.feed.retention,
            bytes_max: self.shared.config.feed.bytes_max.as_bytes() / u64::from(self.shared.config.shard_count()),
            is_new_disk: self.spec.is_none(),
        };
        let mut waiting = Vec::new();
        for (number, thread) in (0_u16..).zip(&mut self.shards) {
            let inbox = self.shared.inboxes.get(usize::from(number)).cloned();
            let inbox = inbox.expect("a node has an inbox per shard");
            let [completed, cached, durable, failed] = std::array::from_fn(|_| Arc::clone(&inbox));
            let callbacks = ShardCallbacks {
                completed: Arc::new(move |completion| completed.push_completion(completion)),
                try_complete: Arc::new(move |completion| cached.try_push_completion(completion)),
                durable: Arc::new(move |sequence| durable.push(ShardInput::Durable(sequence))),
                failed: Arc::new(move |reason: &str| failed.push(ShardInput::Failed(reason.to_owned()))),
            };
            let (ready, ready_rx) = oneshot::channel();
            thread.activate(ShardStartup {
                view: view.clone(),
                handle: store.shard_handle(callbacks),
                config: ShardConfig {
                    shard: number,
                    request_bytes_max: self.shared.memory.plan().shard_request_bytes,
                    shards: self.shared.config.shard_count(),
                    durability: self.shared.config.durability,
                    verification,
                    hint_bytes_max: self.shared.config.storage.hint_bytes_max.as_bytes()
                        / u64::from(self.shared.config.shard_count()),
                    log_bytes_max: self.shared.memory.plan().recent_writes_bytes,
                    absent_after: ABSENT_AFTER,
                    accept_loss: self.accept_loss,
                    unclean_start: self.unclean_start,
                    skew_max: HLC_AHEAD_MAX,
                    receipt_window: HLC_AHEAD_MAX,
                    pin_lease: quorate_protocol::wire::PIN_LEASE,
                    feed,
                    chunk_files: quorate_shard::ChunkFileConfig::default(),
                },
                accept_policy: self.cx.accept_policy.clone(),
                ready,
            });
            waiting.push(ready_rx);
        }
        for ready_rx in waiting {
            let unreadable = |text: String| Failure::new(FailureCode::Unreadable, text);
            match ready_rx.await {
                Ok(Ok(handler)) => drop(self.cx.data_handler.set(handler)),
                Ok(Err(error)) => return Err(unreadable(error.to_string())),
                Err(_) => return Err(unreadable("a shard thread exited during startup".to_owned())),
            }
        }
        Ok(())
    }

    /// Passes the time and the latest write sequence number to the disk rollback detector, and executes the actions
    /// that it requests.
    pub(super) async fn tick_disk_epoch(&mut self) -> Result<(), NodeError> {
        let Some(store) = self.store.as_ref().filter(|_| self.shared.view().is_some()) else { return Ok(()) };
        self.epochs.handle_tick(self.shared.clock.instant(), store.latest_sequence());
        self.flush_epoch_outputs().await
    }

    /// Stops the HTTP thread, the shards and the gossip connections, and then closes the database.
    pub(super) async fn shutdown(&mut self) -> Result<(), NodeError> {
        if let Some(http) = self.http.take() {
            http.shutdown().await;
        }
        audit::writer::flush(&self.shared).await;
        let persisted = self.persist_serials().await;
        self.shared.notify_shards(|| ShardInput::Stop(STOP_TIMEOUT));
        let shards = std::mem::take(&mut self.shards);
        let exits = tokio::task::spawn_blocking(|| shards.into_iter().map(ShardThread::join).collect::<Vec<_>>());
        let exits = exits.await.map_err(|_| NodeError::Panicked)?;
        self.shared.take_links().values().for_each(quorate_transport::Link::stop);
        if let Some(accepting) = self.accepting.take() {
            accepting.abort();
        }
        self.cx.endpoint.close(0_u32.into(), b"node shutting down");
        let drained = tokio::time::timeout(Duration::from_millis(200), self.cx.endpoint.wait_idle()).await;
        tracing::trace!(complete = drained.is_ok(), "control endpoint closed");
        for exit in exits {
            match exit {
                ShardExit::Stopped => {}
                ShardExit::DiskFailed(reason) => return Err(NodeError::Disk(reason)),
                ShardExit::Panicked => return Err(NodeError::ShardPanicked),
            }
        }
        if let Some(store) = self.store.take() {
            if self.leave_acknowledged {
                store.drop_feed()?;
            }
            store.close()?;
        }
        Ok(persisted?)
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
    let shard_count = super::settings::resolve_shards(&store, config, derived_shards)?;
    config.shards = Some(shard_count);
    store.divide_item_cache(shard_count);
    Ok(store)
}

fn load_spec(store: &Store) -> Result<Option<ClusterSpec>, NodeError> {
    let spec = store.meta().record(bootstrap::SPEC_RECORD)?.map(|record| decode_control(&record, "cluster spec"));
    spec.transpose().map_err(|error| NodeError::InvalidMetadata(error.to_string()))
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
