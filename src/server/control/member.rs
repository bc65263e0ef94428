//! The steps by which a node becomes a member and starts its shards.

use std::sync::Arc;

use quorate_protocol::purge::DiskOrigin;
use quorate_protocol::ring::MemberRegistry;
use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::view::View;
use quorate_protocol::wire::{Failure, FailureCode, NodeState};
use quorate_shard::{ABSENT_AFTER, FeedConfig, ShardConfig};
use quorate_storage::{MetaError, ShardCallbacks, Store};
use tokio::sync::oneshot;

use super::ControlPlane;
use crate::cluster::bootstrap::Bootstrap;
use crate::cluster::links::sync_member_links;
use crate::cluster::reach::check_advertised;
use crate::cluster::revocation;
use crate::error::NodeError;
use crate::peers::membership::Gossip;
use crate::shard::thread::ShardStartup;
use crate::startup_phase::NodePhase;
use crate::state::inbox::ShardInput;

impl ControlPlane {
    /// Makes this node a cluster member and persists the result. Repeating the request succeeds, but a request for a
    /// different cluster spec fails with `Conflict`.
    pub(super) async fn create(&mut self, bootstrap: Bootstrap) -> Result<NodeState, Failure> {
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
        bootstrap.persist(store, self.local.id).map_err(disk_failed)?;
        let started = self.start_purge(bootstrap.disk_origin(), &bootstrap.metadata).await;
        started.map_err(|error| Failure::new(FailureCode::Unreadable, error.to_string()))?;
        let result = self.become_member(bootstrap).await;
        result.inspect_err(|_| self.phase_reporter.enter(NodePhase::without_cluster(&self.local.config)))?;
        self.spec = Some(spec);
        Ok(self.state())
    }

    fn validate_spec(&self, bootstrap: &Bootstrap) -> Result<(), Failure> {
        let spec = &bootstrap.spec;
        let conflict = |text: String| Failure::new(FailureCode::Conflict, text);
        if spec.cluster != self.local.cluster {
            let ours = self.local.cluster;
            return Err(conflict(format!("this node's certificate belongs to cluster {ours}, not {}", spec.cluster)));
        }
        let Some(member) = spec.roster.member(self.local.id) else {
            return Err(conflict(format!("this node ({}) is not in the cluster's member list", self.local.id)));
        };
        // A node that joins an existing cluster may have moved, and announces its address afterward.
        if bootstrap.disk_origin() == DiskOrigin::Bootstrap {
            check_advertised(&self.local, &member.address).map_err(conflict)?;
        }
        self.check_supported(bootstrap.metadata.formats())
    }

    /// Tells the disk rollback detector who the cluster's members are. `created` means that this data directory has
    /// just joined the cluster.
    pub(crate) async fn join(&mut self, registry: &MemberRegistry, created: bool) -> Result<(), NodeError> {
        let others = registry.members().map(|member| member.id).filter(|id| *id != self.local.id);
        self.epochs.join(self.local.clock.instant(), others, created);
        super::publish::set_verification(&self.cx, self.epochs.verification());
        self.flush_epoch_outputs().await
    }

    /// Creates any missing partitions, starts the shards and connects to the other members.
    pub(crate) async fn become_member(&mut self, bootstrap: Bootstrap) -> Result<(), Failure> {
        let Bootstrap { spec, metadata, sources, .. } = bootstrap;
        self.cluster.quarantine().set_sources(sources);
        let bad_input = |text: String| Failure::new(FailureCode::BadInput, text);
        if let Some(removal) = metadata.registry().removal(self.local.id) {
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
        let view = View::from_layout(self.local.id, &spec, metadata.layout().clone(), quorums);
        let view = Arc::new(view.with_metadata(&metadata).with_settings(&settings));
        let owned: Vec<_> = view.layout.owned_by(self.local.id).collect();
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
        self.cluster.set_view(view.clone());
        self.set_metadata(metadata.clone());
        self.disks.poll_disk_space();
        self.disks.poll_chunk_space();
        self.cx.accept_policy.authorizer.set_members(view.registry.clone());
        self.phase_reporter.enter(NodePhase::StartingShards);
        let started = self.start_shards(&store, &view).await;
        self.store = Some(store);
        started?;
        let gossip = Gossip::new((view.me, &metadata), self.local.generation, self.local.clock);
        self.peers.set_gossip(gossip);
        self.readiness.start_connecting(self.local.clock.instant());
        sync_member_links(&self.cx, &view);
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
        let verification = self.cluster.verification();
        let feed = FeedConfig {
            retention: self.local.config.feed.retention,
            bytes_max: self.local.config.feed.bytes_max.as_bytes() / u64::from(self.local.config.shard_count()),
            is_new_disk: self.spec.is_none(),
        };
        let mut waiting = Vec::new();
        for (number, thread) in (0_u16..).zip(&mut self.shards) {
            let inbox = self.inboxes.get(usize::from(number)).cloned();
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
                    request_bytes_max: self.limits.memory.plan().shard_request_bytes,
                    shards: self.local.config.shard_count(),
                    durability: self.local.config.durability,
                    verification,
                    hint_bytes_max: self.local.config.storage.hint_bytes_max.as_bytes()
                        / u64::from(self.local.config.shard_count()),
                    log_bytes_max: self.limits.memory.plan().recent_writes_bytes,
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
}
