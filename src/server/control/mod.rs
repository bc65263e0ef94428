//! The driver of [`Control`], the state machine that makes the decisions of a node as a whole.
//!
//! The driver decides nothing about membership, healing or purging. [`ControlDriver::run`] passes one command or tick
//! at a time to the state machine, and executes all of its outputs before it replies or takes the next one.
//!
//! | Module | Contents |
//! |---|---|
//! | `outputs` | The execution of the outputs, and the writes to the store |
//! | `publish`, `events` | Publication of a snapshot to the other threads, and the log |
//! | `shards` | The start of the shards |
//! | `rejoin` | The requests of a node that has an empty data directory, is quarantined or was removed |
//! | `findings` | The poll of all members, for the findings and for healing |
//! | `tables`, `reserved_names` | The checks of a change of table settings, and the reservation of similar names |
//! | `revocation` | The persistence of CRL entries |

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_protocol::control::{Control, HealingJob};
use quorate_protocol::wire::{Failure, FailureCode, NodeState};
use quorate_storage::Store;
use tokio::sync::{mpsc, oneshot, watch};

use self::shards::Shards;
use crate::audit::Auditor;
use crate::backend::NodeBackend;
use crate::cluster::command::ControlCommand;
use crate::cluster::context::ControlContext;
use crate::error::NodeError;
use crate::quota::QuotaControl;
use crate::shard::thread::ShardThread;
use crate::startup_phase::PhaseReporter;

mod events;
pub(crate) mod findings;
pub(crate) mod outputs;
mod publish;
pub(crate) mod rejoin;
pub(crate) mod reserved_names;
pub(crate) mod revocation;
pub(crate) mod shards;
mod tables;

/// The interval between two runs of the state machine's timers.
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// The state of a node's control thread, which owns the store and the shard threads.
pub(crate) struct ControlDriver {
    pub(crate) control: Control,
    pub(crate) cx: ControlContext,
    /// The store, which is gone if the creation of a partition has failed.
    pub(crate) store: Option<Store>,
    pub(crate) shards: Shards,
    pub(crate) quotas: Arc<QuotaControl>,
    pub(crate) auditor: Arc<Auditor>,
    pub(crate) backend: Arc<NodeBackend>,
    pub(crate) phase_reporter: PhaseReporter,
    /// The number of CRL entries in the store.
    pub(crate) stored_serials: usize,
    /// Whether the node has left the cluster, and another member has confirmed that.
    pub(crate) has_left: bool,
}

impl ControlDriver {
    /// Handles commands and ticks until the node is stopped, leaves the cluster or loses a shard thread. Counts the
    /// iterations in `turns`, for the health check.
    pub(crate) async fn run(
        &mut self,
        mut command_rx: mpsc::Receiver<ControlCommand>,
        mut stopped: watch::Receiver<bool>,
        turns: &AtomicU64,
    ) -> Result<(), NodeError> {
        let mut ticker = tokio::time::interval(TICK_INTERVAL);
        while !self.has_left {
            turns.fetch_add(1, Ordering::Relaxed);
            tokio::select! {
                command = command_rx.recv() => match command {
                    Some(command) => self.handle_command(command).await?,
                    None => break,
                },
                // An error means that the `Node` handle was dropped. Stop now, because no stop signal can arrive later.
                changed = stopped.changed() => {
                    if changed.is_err() || *stopped.borrow() {
                        break;
                    }
                }
                _ = ticker.tick() => {
                    if self.shards.threads.iter().any(ShardThread::is_finished) {
                        break;
                    }
                    self.tick().await?;
                }
            }
        }
        Ok(())
    }

    async fn tick(&mut self) -> Result<(), NodeError> {
        // A node that is not a member has no shard that would notice.
        if let Some(reason) = self.store().failure() {
            return Err(NodeError::Disk(reason));
        }
        self.persist_serials().await?;
        let progress = self.cx.inboxes.iter().map(|inbox| inbox.status_cache().purge_progress());
        if let Some(progress) = progress.collect::<Option<Vec<_>>>() {
            let reports: Vec<_> = self.cx.inboxes.cached_reports().map(|(_, report)| report.control).collect();
            self.control.handle_purge_progress(self.cx.local.clock.now(), &progress, &reports);
            self.execute_outputs().await?;
        }
        self.poll_links();
        self.execute_outputs().await?;
        let written = self.store().latest_sequence();
        self.control.handle_tick(self.cx.local.clock.now(), written);
        self.execute_outputs().await
    }

    async fn handle_command(&mut self, command: ControlCommand) -> Result<(), NodeError> {
        let now = self.cx.local.clock.now();
        let control = &mut self.control;
        match command {
            ControlCommand::State(reply_tx) => drop(reply_tx.send(self.state())),
            ControlCommand::Create(bootstrap, reply_tx) => {
                let result = control.join(now, *bootstrap).map(|()| self.state());
                return self.reply(result, reply_tx).await;
            }
            ControlCommand::Rejoin(states, reply_tx) => {
                let result = control.rejoin(now, &states).map_err(|text| Failure::new(FailureCode::Conflict, text));
                return self.reply(result, reply_tx).await;
            }
            ControlCommand::AnswerRejoin(member, sources, reply_tx) => {
                drop(reply_tx.send(control.handle_rejoin_request(member, sources)));
            }
            ControlCommand::ConfirmSources(answer) => control.handle_confirmation(now, &answer),
            ControlCommand::AcceptLoss(health, reply_tx) => {
                let result = control.accept_loss(&health);
                return self.reply(result, reply_tx).await;
            }
            ControlCommand::Rekey(rekey, reply_tx) => {
                let result = control.rekey(&rekey).map(|()| self.state());
                return self.reply(result, reply_tx).await;
            }
            ControlCommand::EpochCheck(node, check, reply_tx) => {
                let check_reply = control.handle_epoch_check(now, node, &check);
                return self.reply(Ok(check_reply), reply_tx).await;
            }
            ControlCommand::EpochCheckReply(node, reply) => control.handle_epoch_check_reply(now, node, &reply),
            ControlCommand::Change(change, reply_tx) => {
                let result = change.apply(control, now);
                return self.reply(result, reply_tx).await;
            }
            ControlCommand::ChangeTable(author, change, reply_tx) => {
                let checked = tables::check_change(&self.cx, &author, &change);
                let result = checked.and_then(|change| control.change_tables(now, change));
                let (applied_tx, applied_rx) = oneshot::channel();
                let finish = reserved_names::finish_change(self.cx.clone(), self.backend.clone(), applied_rx, reply_tx);
                quorate_frontend::spawn(finish);
                return self.reply(result, applied_tx).await;
            }
            ControlCommand::Metadata(metadata, reply_tx) => {
                control.handle_metadata(now, &metadata);
                if let Some(reply_tx) = reply_tx {
                    let merged = control.metadata().ok_or_else(Failure::uninitialized);
                    return self.reply(merged, reply_tx).await;
                }
            }
            ControlCommand::MetadataReply(member, metadata) => control.handle_metadata_reply(now, member, &metadata),
            ControlCommand::PurgeGossip(from, gossip) => control.handle_purge_gossip(now, from, gossip),
            ControlCommand::LinkUp(member) => control.handle_link_up(now, member),
            ControlCommand::LinksChanged => self.poll_links(),
            ControlCommand::Poll(round) => {
                if let Some(job) = control.handle_poll(now, round) {
                    quorate_frontend::spawn(plan_healing(job, self.cx.commands.clone()));
                }
            }
            ControlCommand::CommitHealing(decision) => control.commit_healing(now, *decision),
            ControlCommand::AbandonHealing => control.abandon_healing(now),
        }
        self.execute_outputs().await
    }

    /// Executes the outputs of a command, and then sends its result, or the error that stops the node.
    async fn reply<T>(
        &mut self,
        result: Result<T, Failure>,
        reply_tx: oneshot::Sender<Result<T, Failure>>,
    ) -> Result<(), NodeError> {
        let executed = self.execute_outputs().await;
        let failure = executed.as_ref().err().map(|error| Failure::new(FailureCode::Unreadable, error.to_string()));
        // The requester may have disconnected.
        drop(reply_tx.send(failure.map_or(result, Err)));
        executed
    }

    fn poll_links(&mut self) {
        self.control.set_links(self.cx.local.clock.now(), self.cx.peers.connected());
    }

    fn state(&self) -> NodeState {
        let local = &self.cx.local;
        NodeState { node: local.id, name: local.config.name.clone(), spec: self.control.spec().cloned() }
    }

    const fn store(&self) -> &Store {
        self.store.as_ref().expect("the node stops when its store is gone")
    }
}

/// Runs a job on a blocking thread, so that it delays no gossip, and passes its decision to the control thread.
async fn plan_healing(job: HealingJob, commands: mpsc::Sender<ControlCommand>) {
    // A panic has been logged. If it stopped this node, it would stop each member that takes over too.
    let command = match tokio::task::spawn_blocking(|| job.run()).await {
        Ok(decision) => ControlCommand::CommitHealing(Box::new(decision)),
        Err(_) => ControlCommand::AbandonHealing,
    };
    // The queue closes only when the node stops.
    drop(commands.send(command).await);
}
