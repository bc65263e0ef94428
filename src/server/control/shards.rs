//! The start of the shards, with which a node begins to serve as a member.

use std::sync::Arc;

use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::view::View;
use quorate_shard::{ABSENT_AFTER, FeedConfig, ShardConfig};
use quorate_storage::{ShardCallbacks, Store};
use tokio::sync::oneshot;

use super::ControlDriver;
use crate::cluster::context::ControlContext;
use crate::cluster::links::sync_member_links;
use crate::error::NodeError;
use crate::limits::NodeLimits;
use crate::peers::membership::Gossip;
use crate::shard::thread::{ShardStartup, ShardThread};
use crate::startup_phase::NodePhase;
use crate::state::disks::Disks;
use crate::state::inbox::ShardInput;
use crate::status::readiness::Readiness;

/// The shard threads of a node, and the rest of what their start needs.
pub(crate) struct Shards {
    pub(crate) threads: Vec<ShardThread>,
    pub(crate) limits: Arc<NodeLimits>,
    pub(crate) disks: Arc<Disks>,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) accept_loss: bool,
    pub(crate) unclean_start: bool,
}

impl ControlDriver {
    /// Starts the shards and the failure detector, and connects to the other members.
    pub(super) async fn start_serving(&mut self, is_new_disk: bool) -> Result<(), NodeError> {
        let cx = &self.cx;
        let (view, metadata) = cx.cluster.view().zip(cx.cluster.metadata()).expect("the view is published first");
        if self.shards.accept_loss {
            tracing::warn!(
                "--accept-loss: this data directory is admitted however old it is, which can undo deletes; remove the \
                 flag before the next start"
            );
        }
        self.shards.disks.poll_disk_space();
        self.shards.disks.poll_chunk_space();
        self.phase_reporter.enter(NodePhase::StartingShards);
        let store = self.store.as_ref().expect("the node stops when its store is gone");
        self.shards.start(cx, store, &view, is_new_disk).await?;
        cx.peers.set_gossip(Gossip::new((view.me, &metadata), cx.local.generation, cx.local.clock));
        self.shards.readiness.start_connecting(cx.local.clock.instant());
        sync_member_links(cx, &view);
        let partitions = view.layout.owned_by(view.me).count();
        self.phase_reporter.enter(NodePhase::Member { partitions });
        tracing::info!(cluster = %view.cluster, layout = %view.layout.id(), partitions, "serving as a cluster member");
        Ok(())
    }
}

impl Shards {
    /// Activates the shard threads, and waits until each has loaded its partitions.
    async fn start(
        &mut self,
        cx: &ControlContext,
        store: &Store,
        view: &Arc<View>,
        is_new_disk: bool,
    ) -> Result<(), NodeError> {
        let config = &cx.local.config;
        let verification = cx.cluster.verification();
        let feed = FeedConfig {
            retention: config.feed.retention,
            bytes_max: config.feed.bytes_max.as_bytes() / u64::from(config.shard_count()),
            is_new_disk,
        };
        let mut waiting = Vec::new();
        for (number, thread) in (0_u16..).zip(&mut self.threads) {
            let inbox = cx.inboxes.get(usize::from(number)).cloned();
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
                    shards: config.shard_count(),
                    durability: config.durability,
                    verification,
                    hint_bytes_max: config.storage.hint_bytes_max.as_bytes() / u64::from(config.shard_count()),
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
                accept_policy: cx.accept_policy.clone(),
                ready,
            });
            waiting.push(ready_rx);
        }
        for ready_rx in waiting {
            match ready_rx.await {
                Ok(Ok(handler)) => drop(cx.data_handler.set(handler)),
                Ok(Err(error)) => return Err(NodeError::JoinFailed(error.to_string())),
                Err(_) => return Err(NodeError::JoinFailed("a shard thread exited during startup".to_owned())),
            }
        }
        Ok(())
    }
}
