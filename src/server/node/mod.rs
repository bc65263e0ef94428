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

use control_thread::Control;
use quorate_protocol::ring::Charter;
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{AccessKeys, Creation, Failure, FailureCode, NodeState, Rekey, encode_control};
use quorate_storage::MetaError;
use tokio::sync::{mpsc, oneshot, watch};

use crate::cluster::rpc::{ORDERS_MAX, Order};
use crate::node::bootstrap::Founding;
use crate::node::cert_reload::Renewal;
use crate::node::disk_space::explain_full;
use crate::node::fd_limits::{Descriptors, explain_exhausted};
use crate::node::startup_phase::Phase;
use crate::shard::thread::ShardThread;
use crate::state::NodeShared;
use crate::systemd::health_check::Pulse;

pub use control_thread::NodeOptions;

pub use crate::error::NodeError;

mod access_keys;
pub(crate) mod bootstrap;
pub(crate) mod cert_reload;
mod control_thread;
pub mod dev;
pub(crate) mod disk_space;
pub(crate) mod fd_limits;
mod metadata;
pub mod reload;
pub mod run;
pub mod startup_phase;

/// A running node.
#[derive(Debug)]
pub struct Node {
    shared: Arc<NodeShared>,
    orders: mpsc::Sender<Order>,
    stop: watch::Sender<bool>,
    join: JoinHandle<Result<(), NodeError>>,
}

impl Node {
    /// Starts a node. Returns once its ports are open and, if it belongs to a cluster, its shards serve.
    pub fn start(options: NodeOptions) -> Result<Self, NodeError> {
        let (stop, stopped) = watch::channel(false);
        let (orders, ordered) = mpsc::channel(ORDERS_MAX);
        let (started, is_started) = std::sync::mpsc::sync_channel(1);
        let to_self = orders.clone();
        let join = std::thread::Builder::new()
            .name("control".to_owned())
            .spawn(move || control_thread(options, to_self, ordered, stopped, &started))?;
        match is_started.recv() {
            Ok(shared) => Ok(Self { shared, orders, stop, join }),
            Err(_) => Err(join.join().unwrap_or(Err(NodeError::Panicked)).err().unwrap_or(NodeError::Panicked)),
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

    /// Whether links to all other members are up.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.shared.status().peers.iter().all(|peer| peer.connected)
    }

    /// Makes it a member, as an administrator's `Create` does.
    pub fn create(&self, creation: Creation) -> Result<NodeState, Failure> {
        let founding = Founding::new(creation, &[]);
        self.found(founding.map_err(|error| Failure::new(FailureCode::BadInput, error.to_string()))?)
    }

    /// Makes it a member of a cluster that there is, as an administrator's `Join` does.
    pub fn join_cluster(&self, creation: &Creation, charter: Charter) -> Result<NodeState, Failure> {
        self.found(Founding::joining(creation, charter))
    }

    /// Who is a member of its cluster, and who is to own what.
    #[must_use]
    pub fn charter(&self) -> Option<Charter> {
        self.shared.charter().map(|charter| Charter::clone(&charter))
    }

    /// Gives it more access keys of the S3 door, as an administrator does. All that there are then.
    pub fn access_keys(&self, news: AccessKeys) -> Result<AccessKeys, Failure> {
        let (tell, told) = oneshot::channel();
        let stopping = || Failure::new(FailureCode::Stopping, "this node is stopping");
        self.orders.blocking_send(Order::AccessKeys(news, Some(tell))).map_err(|_| stopping())?;
        told.blocking_recv().unwrap_or_else(|_| Err(stopping()))
    }

    fn found(&self, founding: Founding) -> Result<NodeState, Failure> {
        let (tell, told) = oneshot::channel();
        let stopping = || Failure::new(FailureCode::Stopping, "this node is stopping");
        self.orders.blocking_send(Order::Create(Box::new(founding), tell)).map_err(|_| stopping())?;
        told.blocking_recv().unwrap_or_else(|_| Err(stopping()))
    }

    /// What created it, if anything did.
    #[must_use]
    pub fn state(&self) -> Option<NodeState> {
        let (tell, told) = oneshot::channel();
        self.orders.blocking_send(Order::State(tell)).ok()?;
        told.blocking_recv().ok()
    }

    /// Feels whether its threads and its disk answer.
    pub(crate) fn pulse(&self, data_dir: &Path) -> std::io::Result<Pulse> {
        Pulse::new(self.shared.clone(), self.orders.clone(), data_dir)
    }

    /// Tells it to stop: no new requests, finish what is under way.
    pub fn stop(&self) {
        if self.stop.send(true).is_err() {
            tracing::debug!("the node has ended already");
        }
    }

    /// Where one asks it to look at its certificate files now.
    pub(crate) fn renewal(&self) -> Arc<Renewal> {
        self.shared.renewal.clone()
    }

    /// Has requests that take this long noted in the log, from now on.
    pub(crate) fn slow_requests(&self) -> impl Fn(Option<Duration>) + 'static {
        let shared = self.shared.clone();
        move |threshold| shared.account_for_slow(threshold)
    }

    /// Whether it has ended, by itself or because it was told to.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.join.is_finished()
    }

    /// Waits for its end, and says how it was.
    pub fn join(self) -> Result<(), NodeError> {
        self.join.join().unwrap_or(Err(NodeError::Panicked))
    }
}

fn control_thread(
    options: NodeOptions,
    orders: mpsc::Sender<Order>,
    ordered: mpsc::Receiver<Order>,
    stopped: watch::Receiver<bool>,
    started: &std::sync::mpsc::SyncSender<Arc<NodeShared>>,
) -> Result<(), NodeError> {
    let descriptors = Descriptors::claim(options.nodes, options.config.shards)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let data = options.config.data_dir.clone();
        let full = |error| explain_full(explain_exhausted(error), &data);
        let mut control = Control::open(options, descriptors, orders).map_err(full)?;
        match control.begin().await {
            Ok(()) => {}
            Err(error) => {
                control.end().await.map_err(full)?;
                return Err(full(error));
            }
        }
        if started.send(control.shared.clone()).is_err() {
            tracing::debug!("nobody waits for the start any more");
        }
        let disk = control.take_orders(ordered, stopped).await;
        let closed = control.end().await;
        disk.and(closed).map_err(full)
    })
}

impl Control {
    /// Carries out orders until the node is told to stop or a shard ends by itself.
    async fn take_orders(
        &mut self,
        mut ordered: mpsc::Receiver<Order>,
        mut stopped: watch::Receiver<bool>,
    ) -> Result<(), NodeError> {
        let mut pulse = tokio::time::interval(Duration::from_millis(100));
        loop {
            tokio::select! {
                order = ordered.recv() => match order {
                    Some(order) => self.carry_out(order).await?,
                    None => return Ok(()),
                },
                // An error means that the node was dropped: nobody can stop it any more, so it stops.
                changed = stopped.changed() => {
                    if changed.is_err() || *stopped.borrow() {
                        return Ok(());
                    }
                }
                _ = pulse.tick() => {
                    if self.shards.iter().any(ShardThread::is_finished) {
                        return Ok(());
                    }
                    self.recover_standing().await?;
                    if self.has_left().await? {
                        return Ok(());
                    }
                    self.look_at_links();
                    self.renew_life().await?;
                }
            }
        }
    }

    async fn carry_out(&mut self, order: Order) -> Result<(), NodeError> {
        match order {
            Order::State(tell) => drop(tell.send(self.state())),
            Order::Create(founding, tell) => {
                let created = self.create(*founding).await;
                let fatal = self.store.is_none();
                let reason = created.as_ref().err().map(ToString::to_string);
                drop(tell.send(created));
                if fatal {
                    return Err(NodeError::Disk(reason.unwrap_or_default()));
                }
            }
            Order::Rekey(rekey, tell) => drop(tell.send(self.rekey(&rekey))),
            Order::Vouch(node, vouch, tell) => {
                let vouched = self.lives.handle_vouch(self.shared.clock.instant(), node, &vouch);
                if !vouched.unknown.is_empty() {
                    tracing::error!(member = %node, "a member came back with another disk, or an older copy of it");
                }
                // What is remembered is on the disk before it is told.
                self.carry_out_lives().await?;
                if tell.send(vouched).is_err() {
                    tracing::debug!(member = %node, "the asker is gone");
                }
            }
            Order::Vouched(by, vouched) => {
                self.lives.handle_vouched(self.shared.clock.instant(), by, &vouched);
                self.carry_out_lives().await?;
            }
            Order::Change(expected, charter, tell) => drop(tell.send(self.change(expected, *charter).await)),
            Order::ChangeTable(author, change, tell) => drop(tell.send(self.change_table(&author, &change).await)),
            Order::Charter(charter, tell) => self.hear_member(*charter, tell).await?,
            Order::AccessKeys(news, tell) => access_keys::hear(&self.shared, self.store.as_ref(), news, tell),
            Order::Links => {
                self.look_at_links();
                self.carry_out_lives().await?;
            }
        }
        Ok(())
    }

    /// Once, fsynced; the same content again is success, other content is refused with both ids.
    async fn create(&mut self, founding: Founding) -> Result<NodeState, Failure> {
        let creation = founding.creation.clone();
        if let Some(present) = &self.creation {
            if *present == creation {
                return Ok(self.state());
            }
            if founding.is_joining(present) {
                let unreadable = |error: MetaError| Failure::new(FailureCode::Unreadable, error.to_string());
                self.hear(founding.charter).await.map_err(unreadable)?;
                return Ok(self.state());
            }
            let text = format!(
                "this node belongs to cluster {} with layout {} already; cluster {} with layout {} is refused",
                present.cluster, present.layout, creation.cluster, creation.layout
            );
            return Err(Failure::new(FailureCode::Conflict, text));
        }
        self.check(&creation)?;
        let disk_failed = |error: MetaError| Failure::new(FailureCode::Unreadable, error.to_string());
        // Before it is a member: a node that had another disk must not count because it ends here.
        let joined = self.join(&creation.roster, true).await;
        joined.map_err(|error| Failure::new(FailureCode::Unreadable, error.to_string()))?;
        let store = self.store.as_ref().ok_or_else(|| Failure::new(FailureCode::Stopping, "the node is stopping"))?;
        founding.keep(store, self.shared.node).map_err(disk_failed)?;
        let became = self.become_member(founding).await;
        became.inspect_err(|_| self.phases.enter(Phase::Waiting))?;
        self.creation = Some(creation);
        Ok(self.state())
    }

    /// Takes other keys of context tokens: on the disk first, for whoever is given a context may bring it back after a
    /// restart.
    fn rekey(&mut self, rekey: &Rekey) -> Result<NodeState, Failure> {
        let Some(creation) = &mut self.creation else {
            let text = "this node does not belong to a cluster yet, so it has no keys; run `quorate cluster create`";
            return Err(Failure::new(FailureCode::Uninitialised, text));
        };
        if creation.token_keys != rekey.keys {
            if creation.token_keys != rekey.expected {
                let text = "this node's token keys were changed meanwhile; run the command again, alone";
                return Err(Failure::new(FailureCode::Conflict, text));
            }
            let store = self.store.as_ref();
            let store = store.ok_or_else(|| Failure::new(FailureCode::Stopping, "the node is stopping"))?;
            let renewed = Creation { token_keys: rekey.keys, ..creation.clone() };
            let disk_failed = |error: MetaError| Failure::new(FailureCode::Unreadable, error.to_string());
            store.meta().put_creation(&encode_control(&renewed)).map_err(disk_failed)?;
            *creation = renewed;
            self.shared.change_view(|view| view.with_token_keys(rekey.keys));
            tracing::info!(key = rekey.keys.current.id(), "context tokens are made with this key");
        }
        Ok(self.state())
    }

    fn check(&self, creation: &Creation) -> Result<(), Failure> {
        let conflict = |text: String| Failure::new(FailureCode::Conflict, text);
        if creation.cluster != self.shared.cluster {
            let ours = self.shared.cluster;
            return Err(conflict(format!("this node's certificate is of cluster {ours}, not {}", creation.cluster)));
        }
        let Some(member) = creation.roster.member(self.shared.node) else {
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
