//! The driver of the control plane: the decisions about membership, metadata, disk epochs, purging and healing.
//!
//! [`ControlPlane::run`] handles one command or tick at a time. It persists a change before it publishes the result.
//!
//! | Module | Contents |
//! |---|---|
//! | `member`, `rejoin` | Creating or joining a cluster, and rejoining it with an empty data directory |
//! | `metadata`, `settings`, `access_policy` | Changes of the cluster metadata, and leaving the cluster |
//! | `reserved_names` | Reservation of the names that resemble those of configured tables |
//! | `revocation` | The persistence of CRL entries |
//! | `epoch` | Persistence and exchange of disk epochs, which detect a replaced, rolled-back or cloned disk |
//! | `purge` | Purge epochs, and the discarding of a written-off disk |
//! | `findings`, `healer` | The poll of all members, and the layouts that replace a failed one |
//! | `publish` | Publication of the results to the other threads |

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_protocol::epoch::{EpochTracker, Verification};
use quorate_protocol::purge::PurgeTracker;
use quorate_protocol::ring::AddressAnnouncer;
use quorate_protocol::types::Instant;
use quorate_protocol::wire::{ClusterSpec, Failure, FailureCode, NodeState, RekeyRequest, encode_control};
use quorate_storage::{MetaError, Store};
use tokio::sync::{mpsc, watch};

use self::access_policy::{PolicyFetch, PolicyFetches};
use self::epoch::persist_records;
use crate::access::AccessControl;
use crate::audit::Auditor;
use crate::backend::NodeBackend;
use crate::cluster::bootstrap::SPEC_RECORD;
use crate::cluster::command::ControlCommand;
use crate::cluster::context::ControlContext;
use crate::error::NodeError;
use crate::limits::NodeLimits;
use crate::peers::Peers;
use crate::quota::QuotaControl;
use crate::shard::thread::ShardThread;
use crate::startup_phase::PhaseReporter;
use crate::state::cluster::ClusterState;
use crate::state::disks::Disks;
use crate::state::inboxes::ShardInboxes;
use crate::state::local::LocalNode;
use crate::status::readiness::Readiness;

pub(crate) mod access_policy;
pub(crate) mod epoch;
pub(crate) mod findings;
mod healer;
mod member;
pub(crate) mod metadata;
mod publish;
mod purge;
pub(crate) mod rejoin;
pub(crate) mod reserved_names;
pub(crate) mod revocation;
mod settings;

/// The state of a node's control thread, which owns the store and the shard threads.
pub(crate) struct ControlPlane {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) cluster: Arc<ClusterState>,
    pub(crate) inboxes: ShardInboxes,
    pub(crate) peers: Arc<Peers>,
    pub(crate) disks: Arc<Disks>,
    pub(crate) limits: Arc<NodeLimits>,
    pub(crate) access: Arc<AccessControl>,
    pub(crate) quotas: Arc<QuotaControl>,
    pub(crate) auditor: Arc<Auditor>,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) backend: Arc<NodeBackend>,
    pub(crate) cx: ControlContext,
    pub(crate) store: Option<Store>,
    pub(crate) shards: Vec<ShardThread>,
    pub(crate) epochs: EpochTracker,
    pub(crate) announcer: AddressAnnouncer,
    /// The tracker of purge epochs, or `None` until the node is a member.
    pub(crate) purge: Option<PurgeTracker>,
    pub(crate) spec: Option<ClusterSpec>,
    pub(crate) policy_fetches: PolicyFetches,
    /// The number of CRL entries in the store.
    pub(crate) stored_serials: usize,
    pub(crate) accept_loss: bool,
    pub(crate) unclean_start: bool,
    pub(crate) phase_reporter: PhaseReporter,
    /// The last time that this node, while leaving the cluster, checked whether it still holds data.
    pub(crate) leave_checked_at: Instant,
    /// The time at which this node closed its feed logs. It can then no longer stay in the cluster.
    pub(crate) feed_closed_at: Option<Instant>,
    /// Whether another member has confirmed this node's departure.
    pub(crate) leave_acknowledged: bool,
}

impl ControlPlane {
    /// Handles commands and periodic work until the node is stopped, leaves the cluster or loses a shard thread.
    /// Counts the iterations in `turns`, for the health check.
    pub(crate) async fn run(
        &mut self,
        mut command_rx: mpsc::Receiver<ControlCommand>,
        mut stopped: watch::Receiver<bool>,
        turns: &AtomicU64,
    ) -> Result<(), NodeError> {
        let mut ticker = tokio::time::interval(Duration::from_millis(100));
        loop {
            turns.fetch_add(1, Ordering::Relaxed);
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
                let check_reply = self.epochs.handle_check(self.local.clock.instant(), node, &check);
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
                self.epochs.handle_check_reply(self.local.clock.instant(), peer, &check_reply);
                self.flush_epoch_outputs().await?;
            }
            ControlCommand::ChangeLayout(expected, metadata, reply_tx) => {
                drop(reply_tx.send(self.change_layout(expected, *metadata).await));
            }
            ControlCommand::ChangeTable(author, change, reply_tx) => match self.change_table(&author, change).await {
                Ok(()) => {
                    let finish = reserved_names::finish_change(self.cx.clone(), self.backend.clone(), reply_tx);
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
            self.update_view(|view| view.with_token_keys(rekey.keys));
            tracing::info!(key = rekey.keys.current.id(), "updated the context token keys");
        }
        Ok(self.state())
    }

    /// Checks whether a node that may have lost writes can count toward read quorums again, and allows it if so.
    /// Anti-entropy must first have compared each of the node's partitions with all other owners. See invariant I4
    /// (unknown is not absent).
    async fn poll_verification(&mut self) -> Result<(), NodeError> {
        if self.cluster.verification() == Verification::Verified || self.cluster.view().is_none() {
            return Ok(());
        }
        let reports = self.inboxes.reports().await;
        let all_reported = reports.len() == self.inboxes.len();
        if all_reported && reports.iter().all(|report| !report.unverified) {
            self.epochs.handle_verified();
        }
        self.flush_epoch_outputs().await
    }

    fn poll_links(&mut self) {
        let links: Vec<_> = self.peers.links().iter().map(|(node, link)| (*node, link.is_up())).collect();
        let now = self.local.clock.instant();
        for (node, up) in links {
            self.epochs.handle_link(now, node, up);
        }
        self.poll_policy_sync();
    }

    async fn flush_epoch_outputs(&mut self) -> Result<(), NodeError> {
        let Some(store) = &self.store else { return Ok(()) };
        Ok(epoch::handle_outputs(&mut self.epochs, store, &self.cx).await?)
    }

    fn state(&self) -> NodeState {
        NodeState { node: self.local.id, name: self.local.config.name.clone(), spec: self.spec.clone() }
    }

    /// Passes the time and the latest write sequence number to the disk rollback detector, and executes the actions
    /// that it requests.
    async fn tick_disk_epoch(&mut self) -> Result<(), NodeError> {
        let Some(store) = self.store.as_ref().filter(|_| self.cluster.view().is_some()) else { return Ok(()) };
        self.epochs.handle_tick(self.local.clock.instant(), store.latest_sequence());
        self.flush_epoch_outputs().await
    }
}
