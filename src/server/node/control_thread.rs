//! What the control thread holds: how it is opened, becomes a member, and ends.

use std::sync::Arc;
use std::time::Duration;

use quorate_config::{ByteSize, ServerConfig};
use quorate_pki::tls::{quic_client_config, quic_server_config};
use quorate_pki::verifier::Expected;
use quorate_pki::{CurrentCredentials, Moment, Role};
use quorate_protocol::epoch::{Lives, Record, Verification};
use quorate_protocol::replica::LOG_BYTES_MAX;
use quorate_protocol::ring::Roster;
use quorate_protocol::types::Instant;
use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::view::View;
use quorate_protocol::wire::{Creation, Failure, FailureCode, NodeState, decode_control};
use quorate_shard::{ABSENT_AFTER, SETTLING, ShardConfig};
use quorate_storage::{Rebuilt, ShardCallbacks, Store, StoreOptions};
use quorate_transport::{NodeSecret, Offload, Purpose, Tally, bind, server_config};
use tokio::sync::{mpsc, oneshot, watch};

use super::access_keys;
use crate::api::backend;
use crate::api::thread::DoorThread;
use crate::clock::Clock;
use crate::cluster::authorize::RosterPolicy;
use crate::cluster::membership::Gossip;
use crate::cluster::rpc::{ControlKit, Order, link_members};
use crate::cluster::{clock_skew, epoch, gossip, key_sync};
use crate::error::NodeError;
use crate::limits::accept::{Entrance, HouseRules};
use crate::limits::control_rate::Pace;
use crate::limits::rejection_log::Refusals;
use crate::node::bootstrap::Founding;
use crate::node::cert_reload::Renewer;
use crate::node::disk_space::watch_disk;
use crate::node::fd_limits::Descriptors;
use crate::node::startup_phase::{Phase, Phases};
use crate::shard::driver::{Ending, STOP_WITHIN};
use crate::shard::inbox::Input;
use crate::shard::thread::{Membership, ShardThread, ShardThreadOptions, renew};
use crate::state::NodeShared;
use crate::{entropy, s3};

/// How a node is to run.
#[derive(Debug)]
pub struct NodeOptions {
    /// The node's configuration.
    pub config: ServerConfig,
    /// Data over HTTP is open to everybody on this machine, whatever the configuration says. For `quorate dev` only.
    pub open_http: bool,
    /// The operator accepts that acknowledged writes may be lost on this disk: its answers count at once.
    pub accept_loss: bool,
    /// Who is told what the node is busy with.
    pub phases: Phases,
    /// Nodes that this process runs: they share what it may open.
    pub nodes: u16,
    /// The commit that the binary was built from, for the metric `quorate_build_info`.
    pub commit: &'static str,
}

/// The record of the secret that stateless resets are made with.
const RESET_SECRET: &str = "reset-secret";

/// The control thread's state.
pub(super) struct Control {
    pub(super) shared: Arc<NodeShared>,
    pub(super) kit: ControlKit,
    pub(super) store: Option<Store>,
    pub(super) shards: Vec<ShardThread>,
    pub(super) lives: Lives,
    pub(super) creation: Option<Creation>,
    open_http: bool,
    accept_loss: bool,
    http: Option<DoorThread>,
    /// Connections of the HTTP door.
    connections_max: usize,
    pub(super) phases: Phases,
    /// When it was seen last whether this node, which is to leave, has anything left.
    pub(super) looked_at: Instant,
    /// Another member knows that this node has left.
    pub(super) is_known_to_have_left: bool,
}

impl Control {
    /// Everything that can fail before somebody relies on the node.
    pub(super) fn open(
        options: NodeOptions,
        descriptors: Descriptors,
        orders: mpsc::Sender<Order>,
    ) -> Result<Self, NodeError> {
        let NodeOptions { config, open_http, accept_loss, phases, nodes: _, commit } = options;
        phases.enter(Phase::ReadingCertificates);
        let files = config.tls.clone();
        let (renewer, credentials) = Renewer::load(files.clone(), Moment::now())?;
        let current = CurrentCredentials::new(credentials.clone());
        let Role::Node(node) = credentials.identity().role.clone() else {
            let (path, role) = (files.certificate.display().to_string(), credentials.identity().role.clone());
            return Err(NodeError::NotANode { path, role });
        };
        // Both forms are made once here, so that making them again for each connection cannot fail.
        let accepting = quic_server_config(&credentials)?;
        quic_client_config(&credentials, Expected::AnyNode)?;
        phases.enter(Phase::RecoveringStorage);
        let mut store = Store::open(StoreOptions {
            path: config.data_dir.clone(),
            block_cache_bytes: memory(config.storage.block_cache),
            item_cache_bytes: memory(config.storage.item_cache) / usize::from(config.shards).max(1),
            write_buffer_bytes: memory(config.storage.write_buffers),
            durability: config.durability,
            interval: config.interval,
            read_threads: config.storage.read_threads,
            table_files_max: descriptors.table_files,
        })?;
        let cluster = credentials.cluster();
        let boot = store.begin_boot(node, cluster, entropy::disk())?;
        note_rebuilt(&store)?;
        let (clock, life) = (Clock::start(), entropy::seed_u64());
        let lives = epoch::begin((&mut store, boot), (clock.instant(), life), accept_loss)?;
        let secret = reset_secret(&store)?;
        let creation = match store.meta().creation()? {
            None => None,
            Some(record) => {
                Some(decode_control(&record, "creation").map_err(|error| NodeError::Creation(error.to_string()))?)
            }
        };
        let process = (boot.generation, boot.disk, life);
        let mut shared = NodeShared::new(config, (node, cluster), process, clock, commit);
        shared.disk_numbers = store.published();
        shared.set_access_keys(access_keys::kept(&store)?);
        let shared = Arc::new(shared);
        shared.look_at_disk();
        let tally = Arc::new(Tally::default());
        phases.enter(Phase::OpeningPorts);
        let accepting = server_config(accepting, Purpose::Control, Offload::On);
        let endpoint = bind(shared.config.listen, Some(accepting), Some(&secret))?;
        let mut shards = Vec::new();
        for number in 0..shared.config.shards {
            shards.push(ShardThread::start(ShardThreadOptions {
                number,
                address: shared.shard_address(number),
                credentials: current.clone(),
                secret: secret.clone(),
                tally: tally.clone(),
                inboxes: shared.inboxes.clone(),
                reach: shared.reach.clone(),
                clock: shared.clock,
                admission: shared.admission.clone(),
            })?);
        }
        let (policy, purses, refusals) = (RosterPolicy::new(node), shared.purses.clone(), Refusals::default());
        tokio::spawn(refusals.clone().tell());
        let rules = HouseRules { policy, tally, purses, refusals };
        tokio::spawn(renew(endpoint.clone(), current.renewals(), Purpose::Control));
        tokio::spawn(renewer.run(current.clone(), shared.renewal.clone()));
        let questions = Pace::default();
        let kit = ControlKit { shared: shared.clone(), endpoint, credentials: current, rules, questions, orders };
        Ok(Self {
            shared,
            kit,
            store: Some(store),
            shards,
            lives,
            accept_loss,
            creation,
            open_http,
            http: None,
            connections_max: descriptors.connections,
            phases,
            looked_at: Instant::default(),
            is_known_to_have_left: false,
        })
    }

    /// Opens the HTTP door, and serves if the node is a member already.
    pub(super) async fn begin(&mut self) -> Result<(), NodeError> {
        let (shared, tally) = (self.shared.clone(), self.kit.rules.tally.clone());
        let door = backend::NodeDoor::new(shared, tally, self.kit.credentials.clone());
        let config = &self.shared.config;
        let (renewed, tls) = watch::channel(quorate_http::tls_config(&self.kit.credentials.now())?);
        let mut renewals = self.kit.credentials.renewals();
        tokio::spawn(async move {
            while renewals.changed().await.is_ok() {
                let credentials = renewals.borrow_and_update().clone();
                let config = quorate_http::tls_config(&credentials);
                renewed.send_replace(config.expect("the credentials made this configuration when they were loaded"));
            }
        });
        let config = match self.open_http {
            true => quorate_http::DoorConfig::open_loopback(config.http.listen, config.request_timeout),
            false => quorate_http::DoorConfig::of(&config.http, config.request_timeout, &tls),
        };
        let objects = s3::listener(self.shared.config.s3.as_ref(), &self.kit.credentials)?;
        let config = quorate_http::DoorConfig { connections_max: self.connections_max, objects, ..config };
        self.http = Some(DoorThread::start(quorate_http::bind(&config)?.with_objects(s3::router(&self.shared)), door)?);
        match self.creation.clone() {
            None => self.phases.enter(Phase::Waiting),
            Some(creation) => {
                self.join(&creation.roster, false).await?;
                let store = self.store.as_ref().expect("the store is open until a shard takes it");
                let founding = Founding::kept(store, self.shared.node, creation)?;
                self.become_member(founding).await.map_err(|failure| NodeError::NoMember(failure.message))?;
            }
        }
        let kit = self.kit.clone();
        let entrance = Entrance::new(kit.endpoint.clone(), Purpose::Control, kit.rules.clone());
        tokio::spawn(entrance.receive(kit));
        let shared = self.shared.clone();
        tokio::spawn(watch_disk(move || shared.look_at_disk()));
        Ok(())
    }

    /// A node that may lack acknowledged writes is believed again once all its partitions were compared with all their
    /// other owners (rule 4).
    pub(super) async fn recover_standing(&mut self) -> Result<(), NodeError> {
        if self.shared.verification() == Verification::Verified || self.shared.view().is_none() {
            return Ok(());
        }
        let reports = self.shared.reports().await;
        let all = reports.len() == self.shared.inboxes.len();
        if all && reports.iter().all(|report| !report.unverified) {
            self.lives.handle_compared();
        }
        self.carry_out_lives().await
    }

    /// The members of the cluster are known. `created`: since now.
    pub(super) async fn join(&mut self, roster: &Roster, created: bool) -> Result<(), NodeError> {
        let others = roster.members().iter().map(|member| member.id).filter(|id| *id != self.shared.node);
        self.lives.join(self.shared.clock.instant(), others, created);
        self.shared.set_verification(self.lives.verification());
        self.carry_out_lives().await
    }

    pub(super) fn look_at_links(&mut self) {
        let links: Vec<_> = self.shared.links().iter().map(|(node, link)| (*node, link.is_up())).collect();
        let now = self.shared.clock.instant();
        for (node, up) in links {
            self.lives.handle_link(now, node, up);
        }
    }

    pub(super) async fn carry_out_lives(&mut self) -> Result<(), NodeError> {
        let Some(store) = &self.store else { return Ok(()) };
        Ok(epoch::carry_out(&mut self.lives, store, &self.shared).await?)
    }

    pub(super) fn state(&self) -> NodeState {
        NodeState { node: self.shared.node, name: self.shared.config.name.clone(), creation: self.creation.clone() }
    }

    /// Creates what is missing of the node's partitions, starts its shards, and reaches out to the other members.
    pub(super) async fn become_member(&mut self, founding: Founding) -> Result<(), Failure> {
        let Founding { creation, charter, .. } = founding;
        let bad = |text: String| Failure::new(FailureCode::BadInput, text);
        if let Some(gone) = charter.register().gone(self.shared.node) {
            let text = format!(
                "it is no member any more: {}; what is on its disk is of the past: to use this machine again, give it \
                 a new certificate and an empty data directory",
                gone.word
            );
            return Err(Failure::new(FailureCode::Conflict, text));
        }
        let (r, w) = (self.shared.config.read_quorum, self.shared.config.write_quorum);
        let view = View::with_layout(self.shared.node, &creation, charter.layout().clone(), (r, w));
        let view = view.following(&charter);
        if (r, w) != (view.read_quorum, view.write_quorum) {
            let (r, w, n) = (view.read_quorum, view.write_quorum, creation.parameters.replicas);
            tracing::warn!(r, w, n, "the configured default quorums are above n; these are used");
        }
        let view = Arc::new(view);
        let owned: Vec<_> = view.layout.owned_by(self.shared.node).collect();
        let Some(store) = self.store.take() else { return Err(bad("the node is stopping".to_owned())) };
        self.phases.enter(Phase::CreatingPartitions);
        let store = store.create_partitions(&owned).map_err(|error| {
            Failure::new(FailureCode::Unreadable, format!("the partitions could not be created: {error}"))
        })?;
        self.shared.adopt(view.clone());
        self.shared.set_charter(charter.clone());
        self.shared.look_at_disk();
        self.kit.rules.policy.adopt(view.roster.clone(), view.register.clone());
        self.phases.enter(Phase::StartingShards);
        let begun = self.begin_shards(&store, &view).await;
        self.shared.account_for_slow(self.shared.config.log.slow_requests);
        self.store = Some(store);
        begun?;
        let gossip = Gossip::new((view.me, &charter), self.shared.generation, self.shared.clock);
        self.shared.begin_gossip(gossip.clone());
        link_members(&self.kit, &view);
        tokio::spawn(gossip::run(gossip, self.shared.clone()));
        tokio::spawn(clock_skew::keep(self.shared.clone()));
        tokio::spawn(key_sync::tell(self.shared.clone()));
        self.phases.enter(Phase::Member { partitions: owned.len() });
        tracing::info!(cluster = %view.cluster, layout = %view.layout.id(), partitions = owned.len(), "member");
        Ok(())
    }

    async fn begin_shards(&mut self, store: &Store, view: &Arc<View>) -> Result<(), Failure> {
        let unverified = self.shared.verification() != Verification::Verified;
        let mut waiting = Vec::new();
        for (number, thread) in (0_u16..).zip(&mut self.shards) {
            let inbox = self.shared.inboxes.get(usize::from(number)).cloned();
            let inbox = inbox.expect("a node has an inbox per shard");
            let (completed, durable, failed) = (inbox.clone(), inbox.clone(), inbox);
            let callbacks = ShardCallbacks {
                completed: Arc::new(move |completion| completed.push(Input::Completed(completion))),
                durable: Arc::new(move |sequence| durable.push(Input::Durable(sequence))),
                failed: Arc::new(move |reason: &str| failed.push(Input::Failed(reason.to_owned()))),
            };
            let (ready, is_ready) = oneshot::channel();
            thread.begin(Membership {
                view: view.clone(),
                seat: store.shard_seat(callbacks),
                config: ShardConfig {
                    shard: number,
                    shards: self.shared.config.shards,
                    durability: self.shared.config.durability,
                    value_bytes_max: self.shared.config.value_bytes_max,
                    unverified,
                    hint_bytes_max: self.shared.config.storage.hint_bytes_max.as_bytes()
                        / u64::from(self.shared.config.shards),
                    log_bytes_max: LOG_BYTES_MAX,
                    settling: SETTLING,
                    absent_after: ABSENT_AFTER,
                    accept_loss: self.accept_loss,
                    skew_max: HLC_AHEAD_MAX,
                },
                hello: self.shared.hello(),
                rules: self.kit.rules.clone(),
                ready,
            });
            waiting.push(is_ready);
        }
        for is_ready in waiting {
            let unreadable = |text: String| Failure::new(FailureCode::Unreadable, text);
            match is_ready.await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => return Err(unreadable(error.to_string())),
                Err(_) => return Err(unreadable("a shard's thread has ended".to_owned())),
            }
        }
        Ok(())
    }

    /// The life of the disk goes on.
    pub(super) async fn renew_life(&mut self) -> Result<(), NodeError> {
        let Some(store) = self.store.as_ref().filter(|_| self.shared.view().is_some()) else { return Ok(()) };
        self.lives.handle_tick(self.shared.clock.instant(), store.written());
        self.carry_out_lives().await
    }

    /// Stops in order: HTTP, shards, links, store.
    pub(super) async fn end(&mut self) -> Result<(), NodeError> {
        if let Some(http) = self.http.take() {
            http.end().await;
        }
        for inbox in &self.shared.inboxes {
            inbox.push(Input::Stop(STOP_WITHIN));
        }
        let shards = std::mem::take(&mut self.shards);
        let endings = tokio::task::spawn_blocking(|| shards.into_iter().map(ShardThread::join).collect::<Vec<_>>());
        let endings = endings.await.map_err(|_| NodeError::Panicked)?;
        self.shared.take_links().values().for_each(quorate_transport::Link::stop);
        self.kit.endpoint.close(0_u32.into(), b"the node stops");
        let goodbye = tokio::time::timeout(Duration::from_millis(200), self.kit.endpoint.wait_idle()).await;
        tracing::trace!(complete = goodbye.is_ok(), "control endpoint closed");
        if let Some(Ending::DiskFailed(reason)) = endings.into_iter().find(|ending| *ending != Ending::Stopped) {
            return Err(NodeError::Disk(reason));
        }
        if let Some(store) = self.store.take() {
            store.close()?;
        }
        Ok(())
    }
}

/// Takes note of column families that were damaged and rebuilt with gaps: acknowledged writes are missing.
fn note_rebuilt(store: &Store) -> Result<(), NodeError> {
    let rebuilt = store.rebuilt()?;
    if rebuilt.is_empty() {
        return Ok(());
    }
    for Rebuilt { partition, kept, gaps } in &rebuilt {
        let what = partition.map_or_else(|| "the hints".to_owned(), |partition| format!("partition {partition}"));
        tracing::error!(
            kept,
            gaps,
            "{what}: a table file was damaged; what could be read was kept, the file is under quarantine/"
        );
    }
    if rebuilt.iter().any(|rebuilt| rebuilt.partition.is_some() && rebuilt.gaps > 0) {
        store.meta().put_record(epoch::name_of(Record::Verification), Verification::Lost.as_str().as_bytes())?;
    }
    // After the standing is on the disk: a crash in between does both again.
    store.forget_rebuilt()?;
    Ok(())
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

fn memory(size: ByteSize) -> usize {
    usize::try_from(size.as_bytes()).unwrap_or(usize::MAX)
}
