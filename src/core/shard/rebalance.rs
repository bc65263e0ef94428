//! Rebalancing: executes the steps that `ring::Ownership` decides for each moving partition.
//!
//! 1. Learn. A replica configuration from a peer or a new layout is merged with the local one, fsynced and adopted. The
//!    result is then sent to all owners.
//! 2. Catch up. A new owner runs exchanges with the owners that have the data.
//! 3. Hand over. A former owner runs exchanges with all owners and then drops its copy.
//!
//! Every request between replicas carries the ID of the sender's replica configuration. A receiver with a different
//! configuration applies nothing and responds with `ReplicaConfigReply`, so that each side learns the other's
//! configuration. The rejected request restarts when this node adopts a new configuration or the peer catches up. Both
//! happen once per configuration, so retries cannot loop at network speed.
//!
//! A partition that is not moving has no state here and costs no work. See `src/docs/internals/rebalancing.md`.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::replica::{Mutation, TRANSFER_UNVERIFIED, replica_config_key};
use quorate_protocol::ring::{
    Action, CatchUpStatus, LayoutId, Ownership, PeerView, ReplicaConfig, ReplicaRole, ReplicaSet,
};
use quorate_protocol::types::{Instant, NodeId, PartitionId};
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::{Failure, Frame, Kind, ReplicaConfigReply, ReplicaConfigRequest};

use crate::anti_entropy::ExchangePair;
use crate::env::{Correlation, InjectedBug, Source, Ticket, TicketTable, decode_failure};
use crate::local::{ShardContext, ShardEvent, ready_marker, transfer_cursor_mutation};

/// Interval at which rebalancing messages are resent until they take effect, because frames can be lost.
const RESEND_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of times that a replica configuration is sent to a stale peer. A peer that cannot adopt it by then
/// requests it later.
const RESENDS_MAX: u8 = 10;
/// The time for which pins keep a partition that has moved away, as a multiple of their lease: ten minutes. The move
/// stays unfinished until then, which stops the purging of tombstones everywhere.
pub const PINNED_LEASES_MAX: u32 = 10;

/// Tracks a peer that has an outdated list of a partition's owners, so that the current list can be resent if the peer
/// does not adopt it.
#[derive(Debug)]
struct StalePeer {
    /// The ID of the configuration that was sent to the peer.
    config_id: LayoutId,
    resend_at: Instant,
    attempts: u8,
    /// Whether the peer rejected a request because its replica configuration was outdated. The request must be
    /// restarted once the peer has the current one.
    rejected_request: bool,
}

/// This node's state for a partition that is moving to new owners.
#[derive(Debug)]
struct MoveState {
    ownership: Ownership,
    /// The replica configuration that is being persisted.
    next_config: Option<ReplicaConfig>,
    /// This node's latest announcement of its progress in taking over the partition, with the replica configuration ID
    /// that it applies to and the time to resend it.
    last_announcement: Option<(LayoutId, CatchUpStatus, Instant)>,
    /// The source and correlation ID of each configuration request that still needs a reply.
    requesters: Vec<(Source, u64)>,
    /// Whether the local copy has caught up with the owners during this move.
    was_ready: bool,
    /// The configuration for which `was_ready` has been stored.
    stored_ready: Option<LayoutId>,
    /// Whether storage for the partition has been requested with `Output::Create`.
    creating: bool,
    /// The number of queries sent to learn the partition's owners.
    queries_sent: usize,
    /// The peers that have reported their replica configuration since this node adopted its current one.
    responded: BTreeSet<PeerIndex>,
    /// The time since which only pins have kept the local copy from being dropped.
    pinned_since: Option<Instant>,
}

/// A new list of a partition's current and pending owners, which this node adopts once it is fsynced.
#[derive(Debug)]
struct PendingConfig {
    partition: PartitionId,
    config: ReplicaConfig,
    /// Whether the configuration makes this node an owner before it has caught up.
    is_unverified: bool,
}

/// The status of a partition move, as reported to operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveStatus {
    /// The partition that is moving.
    pub partition: PartitionId,
    /// This node's role in the partition.
    pub role: ReplicaRole,
    /// The nodes that the move is waiting for, as known to this node. A node that is down is listed only if the move
    /// cannot continue without it.
    pub waits_for: Vec<NodeId>,
    /// Whether this node keeps its copy only for a backup.
    pub is_pinned: bool,
}

/// The state machine that moves a shard's partitions to their new owners after a layout change.
#[derive(Debug, Default)]
pub(crate) struct Rebalancer {
    moves: BTreeMap<PartitionId, MoveState>,
    pending_writes: TicketTable<PendingConfig>,
    stale_peers: BTreeMap<(PartitionId, PeerIndex), StalePeer>,
    /// The time since which each unreachable node has been down.
    down_since: BTreeMap<NodeId, Instant>,
    absent: BTreeSet<NodeId>,
    wake_at: Option<Instant>,
    /// Whether the initial check of all partitions against the layout has run.
    started: bool,
}

impl MoveState {
    /// Tracks whether the local copy has caught up, and stores that for the next process. A restart just before the
    /// promotion would otherwise look like a lost disk, and next to a dead owner would need `--accept-loss`.
    fn update_ready(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId, role: ReplicaRole) {
        self.was_ready |= cx.local_mut().readiness_mut().take_restored_ready(partition);
        self.was_ready = role == ReplicaRole::Owner || self.was_ready && role == ReplicaRole::Joining;
        let env = cx.env();
        let config_id = cx.env().config_id(partition);
        let is_joining = !env.replica_config(partition).current().owners().contains(&env.view.me);
        // The marker must not replace that of a loss or of an unfinished transfer.
        let is_complete = self.next_config.is_none()
            && cx.local().has_partition(partition)
            && !cx.is_unverified(partition)
            && !cx.local().readiness().is_transferring(partition);
        if self.was_ready && is_joining && is_complete && self.stored_ready.replace(config_id) != Some(config_id) {
            cx.write_metadata(transfer_cursor_mutation(partition, ready_marker(env, partition)));
        }
    }
}

impl Rebalancer {
    /// Returns the partitions that are moving, with the nodes that each move is waiting for.
    pub(crate) fn moves(&self, view: &View) -> Vec<MoveStatus> {
        // Every node that is down counts as absent, so that it is listed only if the wait for it has no time limit.
        let down = self.down_since.keys().chain(view.layout.healing().out.keys()).copied().collect();
        let others = PeerView { registry: &view.registry, absent: &down, all_reported: false };
        let status = |(partition, state): (&PartitionId, &MoveState)| {
            let awaited = self.awaited_members(view, state);
            let waits_for = match awaited.is_empty() {
                true => state.ownership.waits_for(others),
                false => awaited.into_iter().filter_map(|peer| view.node_of(peer)).collect(),
            };
            let role = state.ownership.role();
            let is_pinned = state.pinned_since.is_some() && role == ReplicaRole::Leaving;
            MoveStatus { partition: *partition, role, waits_for, is_pinned }
        };
        self.moves.iter().map(status).collect()
    }

    /// Returns the first partition that is moving to new owners, if any. Until the rebalancer has started, any
    /// partition could be moving, so the result defaults to partition 0.
    pub(crate) fn first_move(&self) -> Option<PartitionId> {
        self.moves.keys().next().copied().or((!self.started).then_some(PartitionId::new(0)))
    }

    /// Returns the members that have yet to tell this node who they believe owns a partition. The list is empty unless
    /// the partition's move needs an answer from every member.
    fn awaited_members(&self, view: &View, state: &MoveState) -> Vec<PeerIndex> {
        let others = PeerView { registry: &view.registry, absent: &self.absent, all_reported: false };
        if !state.ownership.needs_all_members(others) {
            return Vec::new();
        }
        view.counted_others().filter(|peer| !state.responded.contains(peer)).collect()
    }

    /// Returns the time at which rebalancing messages are next resent. The first tick is due immediately.
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        if self.started { self.wake_at } else { Some(Instant::from_nanos(0)) }
    }

    /// Starts or advances the move of every partition that does not match the layout. Runs at startup and whenever the
    /// layout or the members change.
    pub(crate) fn handle_view(&mut self, cx: &mut ShardContext<'_>) {
        // A peer that was never up produces no down event.
        for peer in cx.env().view.others().filter(|peer| !cx.env().peers.is_up(*peer)) {
            if let Some(node) = cx.env().view.node_of(peer) {
                self.down_since.entry(node).or_insert(cx.now().instant);
            }
        }
        let is_leaving = cx.env().view.is_leaving();
        for partition in cx.env().partitions() {
            let desired = ReplicaSet::of(&cx.env().view.layout, partition);
            let config = cx.env().replica_config(partition);
            let is_stored = cx.local().has_partition(partition);
            // A leaving node with an unknown configuration may still be an owner, because its disk may be new.
            if matches_layout(config, &desired)
                && (config.is_known() || !is_leaving)
                && is_stored == cx.env().owns(partition)
                && !self.moves.contains_key(&partition)
            {
                continue;
            }
            let ownership = &mut self.move_state(cx, partition).ownership;
            let before = ownership.role();
            ownership.handle_layout(desired);
            // The configuration ID is unchanged, so it cannot distinguish a learner's exchanges from a leaving node's.
            if is_stored && ownership.role() != before {
                cx.local_mut().cancel_exchanges(partition);
                cx.notify(ShardEvent::OwnershipChanged(partition));
            }
            self.step(cx, partition);
        }
    }

    /// Returns the move state of `partition`, creating it if the partition was not moving.
    fn move_state(&mut self, cx: &ShardContext<'_>, partition: PartitionId) -> &mut MoveState {
        self.moves.entry(partition).or_insert_with(|| {
            let env = cx.env();
            let view = &cx.env().view;
            let has_copy = cx.local().has_partition(partition);
            let mut ownership = Ownership::new(view.me, env.replica_config(partition).clone(), has_copy);
            ownership.handle_layout(ReplicaSet::of(&view.layout, partition));
            let requesters = Vec::new();
            let responded = BTreeSet::new();
            MoveState {
                ownership,
                next_config: None,
                last_announcement: None,
                requesters,
                was_ready: false,
                stored_ready: None,
                creating: false,
                queries_sent: 0,
                responded,
                pinned_since: None,
            }
        })
    }

    /// Handles a request in which a peer reports its replica configuration for a partition, and optionally its progress
    /// in taking over that partition.
    pub(crate) fn accept_config(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: Frame,
    ) -> Result<(), Failure> {
        let request = ReplicaConfigRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        let partition = request.partition;
        let Some(frame) = cx.env_mut().route_to_shard(source, partition, frame)? else { return Ok(()) };
        let is_ours = request.config == *cx.env().replica_config(partition);
        // A request with an unknown configuration is a query for the owners.
        if is_ours && request.catch_up.is_none() || !request.config.is_known() {
            cx.env_mut().reply_with_config(source, frame.header.correlation, partition);
            return Ok(());
        }
        let state = self.move_state(cx, partition);
        state.ownership.handle_config(&request.config);
        if is_ours && let Some(status) = request.catch_up {
            state.ownership.handle_catch_up(request.from, status);
        }
        state.requesters.push((source, frame.header.correlation));
        self.step(cx, partition);
        Ok(())
    }

    /// Handles a reply that carries a peer's replica configuration for a partition. A peer sends one after receiving
    /// this node's configuration, or to reject a request made under a different configuration.
    pub(crate) fn handle_config_reply(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, frame: &Frame) {
        let Ok(ReplicaConfigReply { partition, config }) = ReplicaConfigReply::decode(frame.body.clone()) else {
            return;
        };
        let count = cx.env().view.layout.parameters().partitions as usize;
        if partition.as_index() >= count || cx.env().other_shard(partition).is_some() {
            return;
        }
        let ours = cx.env().replica_config(partition);
        if let Some(state) = self.moves.get_mut(&partition)
            && (ours.pending().is_empty() || config == *ours)
        {
            state.responded.insert(peer);
        }
        if config == *ours {
            let Some(stale) = self.stale_peers.remove(&(partition, peer)) else { return };
            cx.notify(ShardEvent::ExchangeNeeded(ExchangePair { partition, peer: peer.as_u16() }));
            if stale.rejected_request {
                cx.notify(ShardEvent::PeerConfigUpdated(partition));
            }
            return;
        }
        // Neither node knows the owners, so neither can update the other.
        if !config.is_known() && !ours.is_known() {
            return;
        }
        let is_stale = !config.is_known() || self.move_state(cx, partition).ownership.handle_config(&config);
        if is_stale {
            self.update_stale_peer(cx, partition, peer);
            let waits = !matches!(Correlation::decode(frame.header.correlation), Correlation::Rpc(_));
            if let Some(stale) = self.stale_peers.get_mut(&(partition, peer)) {
                stale.rejected_request |= waits;
            }
        }
        self.step(cx, partition);
    }

    /// Sends the current replica configuration to a peer that has an older one, and schedules resends.
    fn update_stale_peer(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId, peer: PeerIndex) {
        let config_id = cx.env().config_id(partition);
        let before = self.stale_peers.get(&(partition, peer));
        if before.is_some_and(|stale| stale.config_id == config_id) {
            return;
        }
        let resend_at = cx.now().instant.after(RESEND_INTERVAL);
        let rejected_request = before.is_some_and(|stale| stale.rejected_request);
        self.stale_peers.insert((partition, peer), StalePeer { config_id, resend_at, attempts: 1, rejected_request });
        self.wake_by(resend_at);
        Self::send_config(cx, partition, peer, None);
    }

    fn send_config(cx: &mut ShardContext<'_>, partition: PartitionId, peer: PeerIndex, status: Option<CatchUpStatus>) {
        if !cx.env().peers.is_up(peer) {
            return;
        }
        let config = cx.env().replica_config(partition).clone();
        let request = ReplicaConfigRequest { partition, from: cx.env().view.me, catch_up: status, config };
        let pair = ExchangePair { partition, peer: peer.as_u16() };
        cx.send_rpc(pair, Kind::ReplicaConfig, &request);
    }

    fn wake_by(&mut self, at: Instant) {
        self.wake_at = Some(self.wake_at.map_or(at, |wake_at| wake_at.min(at)));
    }

    /// Records that `peer` went up or down, and schedules a tick for the moves in progress.
    pub(crate) fn handle_peer(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, up: bool) {
        let Some(node) = cx.env().view.node_of(peer) else { return };
        if up {
            self.down_since.remove(&node);
            self.absent.remove(&node);
        } else {
            self.down_since.entry(node).or_insert(cx.now().instant);
            self.stale_peers.retain(|(_, stale), _| *stale != peer);
        }
        if !self.moves.is_empty() {
            self.wake_by(cx.now().instant);
        }
    }

    /// Resends unanswered messages and advances all moves, no longer waiting for nodes that have been down too long.
    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        if !std::mem::replace(&mut self.started, true) {
            return self.handle_view(cx);
        }
        if self.wake_at.is_none_or(|at| at > cx.now().instant) {
            return;
        }
        self.wake_at = None;
        let now = cx.now().instant;
        let absent = self.down_since.iter().filter(|(_, since)| now.since(**since) >= cx.env().config.absent_after);
        // An out node can have working links and a hung disk.
        self.absent = absent.map(|(node, _)| node).chain(cx.env().view.layout.healing().out.keys()).copied().collect();
        self.stale_peers.retain(|_, stale| stale.attempts < RESENDS_MAX);
        let mut recipients = Vec::new();
        for ((partition, peer), stale) in &mut self.stale_peers {
            if stale.resend_at <= now {
                (stale.resend_at, stale.attempts) = (now.after(RESEND_INTERVAL), stale.attempts + 1);
                recipients.push((*partition, *peer));
            }
        }
        for (partition, peer) in recipients {
            Self::send_config(cx, partition, peer, None);
        }
        let partitions: Vec<PartitionId> = self.moves.keys().copied().collect();
        for partition in partitions {
            if Self::needs_config(cx, partition) {
                self.query_next_member(cx, partition);
            }
            let awaited = self.moves.get(&partition).map(|state| self.awaited_members(&cx.env().view, state));
            for peer in awaited.unwrap_or_default() {
                Self::send_config(cx, partition, peer, None);
            }
            self.step(cx, partition);
        }
        if !self.moves.is_empty() || !self.stale_peers.is_empty() {
            self.wake_by(now.after(RESEND_INTERVAL));
        }
    }

    /// Returns whether this node must query other members for the owners of `partition`.
    ///
    /// That is the case if its configuration is unknown, or if the partition may have moved and a former owner was
    /// removed or is out. That owner may have been the only node that would have announced the move, and a fallback
    /// would keep its hints for it.
    fn needs_config(cx: &ShardContext<'_>, partition: PartitionId) -> bool {
        let config = cx.env().replica_config(partition);
        let view = &cx.env().view;
        let is_gone = |node: &NodeId| view.registry.removal(*node).is_some() || view.layout.is_out(*node);
        let may_have_moved = || {
            config.replica_sets().flat_map(ReplicaSet::owners).any(is_gone)
                && !matches_layout(config, &ReplicaSet::of(&view.layout, partition))
        };
        !config.is_known() || may_have_moved()
    }

    /// Queries the next reachable member for the owners of `partition`. The owners in the layout come first, followed
    /// by all other members, because those owners may not know either.
    fn query_next_member(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        let Some(state) = self.moves.get_mut(&partition) else { return };
        let view = cx.env().view.clone();
        let desired: Vec<PeerIndex> = view.layout.owners(partition).filter_map(|node| view.peer_of(node)).collect();
        let others = view.others().filter(|peer| !desired.contains(peer));
        let all = desired.iter().copied().chain(others).filter(|peer| *peer != view.my_index());
        let reachable: Vec<PeerIndex> = all.filter(|peer| cx.env().peers.is_up(*peer)).collect();
        if let Some(peer) = reachable.get(state.queries_sent % reachable.len().max(1)) {
            state.queries_sent += 1;
            Self::send_config(cx, partition, *peer, None);
        }
    }

    /// Executes the actions that the move of `partition` needs next, and discards the move state once it is complete.
    fn step(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        let view = cx.env().view.clone();
        let Some(state) = self.moves.get_mut(&partition) else { return };
        let all_responded = view.counted_others().all(|peer| state.responded.contains(&peer));
        let others = PeerView { registry: &view.registry, absent: &self.absent, all_reported: all_responded };
        inject_skipped_exchanges(cx, state);
        // If all other owners are dead, no exchange will come to end the verification.
        cx.verify_if_complete(partition);
        state.ownership.set_unverified(cx.is_unverified_source(partition));
        state.ownership.set_paused(view.layout.is_paused());
        state.ownership.set_down(|node| self.down_since.contains_key(&node));
        let actions = state.ownership.actions(others);
        let is_idle = state.ownership.is_stable() && state.next_config.is_none() && !Self::needs_config(cx, partition);
        let role = state.ownership.role();
        state.update_ready(cx, partition, role);
        cx.env_mut().set_role(partition, role);
        if role == ReplicaRole::Learner && !cx.local().has_partition(partition) {
            self.create(cx, partition);
        }
        for action in actions {
            match action {
                Action::Adopt(config) => self.persist_config(cx, partition, config),
                Action::Compare(node) => Self::request_exchange(cx, partition, node),
                Action::Announce(status, nodes) => self.announce_catch_up(cx, partition, status, &nodes),
                Action::DropReplica => self.drop_partition(cx, partition),
            }
        }
        self.reply_to_requesters(cx, partition);
        if is_idle {
            self.moves.remove(&partition);
            return;
        }
        self.wake_by(cx.now().instant.after(RESEND_INTERVAL));
    }

    /// Requests storage for a partition that this node is going to own, unless a request is outstanding.
    fn create(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        let Some(state) = self.moves.get_mut(&partition) else { return };
        if !std::mem::replace(&mut state.creating, true) {
            cx.env_mut().outbox.push(crate::Output::Create(partition));
        }
    }

    /// Continues the move of `partition` after its empty storage has been created.
    pub(crate) fn handle_created(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        let state = self.move_state(cx, partition);
        state.creating = false;
        state.ownership.handle_created();
        cx.notify(ShardEvent::OwnershipChanged(partition));
        self.step(cx, partition);
    }

    /// Starts persisting `config`, merged with any configuration that is already being persisted.
    fn persist_config(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId, config: ReplicaConfig) {
        let view = &cx.env().view;
        // An owner without a peer index cannot be contacted, so wait for the roster to list it.
        if config.owners().iter().any(|node| view.peer_of(*node).is_none()) {
            return;
        }
        // An owner receives writes immediately, so its storage must exist first.
        if config.owners().contains(&view.me) && !cx.local().has_partition(partition) {
            return self.create(cx, partition);
        }
        let Some(state) = self.moves.get_mut(&partition) else { return };
        if state.next_config.as_ref() == Some(&config) {
            return;
        }
        let config = match state.next_config.take() {
            Some(next) => next.join(config),
            None => config,
        };
        state.ownership.handle_config(&config);
        state.next_config = Some(config.clone());
        write_config(cx, partition, &config);
        // A node only becomes a current owner after catching up as a joining owner. If the disk has no record of that,
        // it has lost data, possibly including acknowledged writes (I4). The unverified marker is persisted with the
        // configuration, because the next process would otherwise trust the disk.
        let me = cx.env().view.me;
        let current = config.current().owners();
        let is_new_owner = !cx.env().replica_config(partition).owners().contains(&me);
        // The node can also relearn the move in stages from a peer that missed its end. A crash before the ready
        // marker is stored looks the same, so mark the copy unverified only if another owner can verify it.
        let is_remaining_owner = |node: &NodeId| *node != me && cx.env().view.registry.removal(*node).is_none();
        let is_unverified =
            current.contains(&me) && (is_new_owner || !state.was_ready && current.iter().any(is_remaining_owner));
        if is_unverified {
            cx.local_mut().readiness_mut().begin_loss(partition);
            // A power loss can remove the ready marker, but not the fsynced configuration that made this node an owner.
            if is_new_owner {
                cx.mark_votes_lost(partition);
            }
            let is_transferred = !is_new_owner && !cx.local().readiness().is_transferring(partition);
            cx.write_metadata(transfer_cursor_mutation(
                partition,
                if is_transferred { TRANSFER_UNVERIFIED.into() } else { Bytes::new() },
            ));
        }
        cx.notify_when_fsynced(Ticket::Rebalance(self.pending_writes.next_id()));
        self.pending_writes.insert(PendingConfig { partition, config, is_unverified });
    }

    /// Adopts a replica configuration that has been fsynced, and sends it to the old and new owners.
    pub(crate) fn handle_durable(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let Some(PendingConfig { partition, config, is_unverified }) = self.pending_writes.remove(id) else { return };
        let me = cx.env().view.me;
        let before = cx.env().replica_config(partition).owners();
        let state = self.move_state(cx, partition);
        if state.next_config.as_ref() == Some(&config) {
            state.next_config = None;
        }
        state.responded.clear();
        // An owner can be pinned anew, and that pin gets the full time.
        if config.owners().contains(&me) {
            state.pinned_since = None;
        }
        state.ownership.adopt(config.clone());
        cx.env_mut().set_replica_config(partition, config.clone());
        cx.handle_config_change(partition);
        if is_unverified {
            cx.mark_lost(partition);
        }
        if is_unverified && !before.contains(&me) {
            cx.local_mut().readiness_mut().start_transfer(partition);
        }
        cx.notify(ShardEvent::OwnershipChanged(partition));
        let mut recipients = config.owners();
        recipients.extend(before.into_iter().filter(|node| !config.owners().contains(node)));
        for peer in peer_indexes(cx, &recipients) {
            self.update_stale_peer(cx, partition, peer);
        }
        self.step(cx, partition);
    }

    /// Requests anti-entropy for `partition` with `node` and records that the partition's move is waiting for it.
    fn request_exchange(cx: &mut ShardContext<'_>, partition: PartitionId, node: NodeId) {
        let Some(peer) = cx.env().view.peer_of(node) else { return };
        let pair = ExchangePair { partition, peer: peer.as_u16() };
        if cx.local_mut().readiness_mut().await_exchange(pair) {
            cx.notify(ShardEvent::ExchangeNeeded(pair));
        }
    }

    /// Counts an anti-entropy exchange toward a partition move. The exchange completed under the replica configuration
    /// `config_id`, and its results are fsynced.
    pub(crate) fn handle_compared(&mut self, cx: &mut ShardContext<'_>, pair: ExchangePair, config_id: LayoutId) {
        let Some(node) = cx.env().view.node_of(PeerIndex::new(pair.peer)) else { return };
        if config_id != cx.env().config_id(pair.partition) || !cx.local_mut().readiness_mut().finish_awaited(pair) {
            return;
        }
        if let Some(state) = self.moves.get_mut(&pair.partition) {
            state.ownership.handle_compared(node);
            self.step(cx, pair.partition);
        }
    }

    /// Stops counting the anti-entropy exchange with a replica that failed to confirm that it still has its data, and
    /// requests another one.
    pub(crate) fn handle_voided(&mut self, cx: &mut ShardContext<'_>, pair: ExchangePair) {
        if let Some(node) = cx.env().view.node_of(PeerIndex::new(pair.peer))
            && let Some(state) = self.moves.get_mut(&pair.partition)
        {
            state.ownership.handle_loss(node);
            self.step(cx, pair.partition);
        }
    }

    /// Tells `nodes` how far this node has progressed in taking over `partition`. A new status is sent immediately, and
    /// an unchanged one at most every `RESEND_INTERVAL`.
    fn announce_catch_up(
        &mut self,
        cx: &mut ShardContext<'_>,
        partition: PartitionId,
        status: CatchUpStatus,
        nodes: &[NodeId],
    ) {
        let Some(state) = self.moves.get_mut(&partition) else { return };
        let config_id = cx.env().config_id(partition);
        let now = cx.now().instant;
        if state.last_announcement.is_some_and(|(announced_config_id, last_announcement, resend_at)| {
            (announced_config_id, last_announcement) == (config_id, status) && resend_at > now
        }) {
            return;
        }
        state.last_announcement = Some((config_id, status, now.after(RESEND_INTERVAL)));
        for peer in peer_indexes(cx, nodes) {
            Self::send_config(cx, partition, peer, Some(status));
        }
    }

    /// Drops the local copy of a partition that this node no longer owns, after all owners have received its data.
    fn drop_partition(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        // A pending read or staging may still lead to a write, or this node may be about to own the partition again.
        let is_wanted = self.moves.get(&partition).is_some_and(|state| state.next_config.is_some());
        if is_wanted || cx.local().items().has_pending_reads(partition) || cx.local().files().is_staging(partition) {
            return;
        }
        if self.postpone_drop(cx, partition) {
            return;
        }
        cx.local_mut().drop_partition(partition);
        cx.env_mut().outbox.push(crate::Output::Drop(partition));
        cx.notify(ShardEvent::OwnershipChanged(partition));
        if let Some(state) = self.moves.get_mut(&partition) {
            state.pinned_since = None;
            state.ownership.handle_dropped();
        }
    }

    /// Returns whether the drop of `partition` must wait for a pin: I44 (pins keep their data).
    fn postpone_drop(&mut self, cx: &ShardContext<'_>, partition: PartitionId) -> bool {
        let Some(state) = self.moves.get_mut(&partition) else { return false };
        if cx.env().has_bug(InjectedBug::DropPinnedPartition) {
            return false;
        }
        let now = cx.now().instant;
        cx.env().pinned.contains(&partition)
            && now.since(*state.pinned_since.get_or_insert(now)) < cx.env().config.pin_lease * PINNED_LEASES_MAX
    }

    /// Sends the replica configuration of `partition` to the peers that are waiting for it. Does nothing while a new
    /// configuration is still being persisted.
    fn reply_to_requesters(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        let Some(state) = self.moves.get_mut(&partition).filter(|state| state.next_config.is_none()) else { return };
        for (source, correlation) in std::mem::take(&mut state.requesters) {
            cx.env_mut().reply_with_config(source, correlation, partition);
        }
    }

    /// Discards the completed anti-entropy exchanges of all partition moves, because this node may have lost the data
    /// that they covered.
    pub(crate) fn handle_data_loss(&mut self, me: NodeId) {
        self.moves.values_mut().for_each(|state| state.ownership.handle_loss(me));
    }
}

/// Returns whether `config` has exactly the owners that the layout assigns, and no pending replica set.
fn matches_layout(config: &ReplicaConfig, desired: &ReplicaSet) -> bool {
    config.pending().is_empty() && config.current().owners() == desired.owners()
}

fn write_config(cx: &mut ShardContext<'_>, partition: PartitionId, config: &ReplicaConfig) {
    if cx.env().has_bug(InjectedBug::SkipConfigPersist) {
        return;
    }
    let value = Some(config.to_record().into());
    cx.write_metadata(Mutation { partition, key: replica_config_key(partition), value });
}

/// Pretends that anti-entropy with a partition's owners has completed, if a bug injected by a test calls for that.
fn inject_skipped_exchanges(cx: &ShardContext<'_>, state: &mut MoveState) {
    let role = || state.ownership.role();
    let config = state.ownership.config();
    let mut skipped = Vec::new();
    if cx.env().has_bug(InjectedBug::ReadyWithoutExchange)
        && matches!(role(), ReplicaRole::Joining | ReplicaRole::Owner)
    {
        skipped.extend(config.owners());
    }
    if cx.env().has_bug(InjectedBug::DropBeforeLastExchange) && role() == ReplicaRole::Leaving {
        skipped.extend(config.owners());
    }
    if cx.env().has_bug(InjectedBug::SyncCurrentSetOnly) && role() == ReplicaRole::Joining {
        skipped.extend(config.owners().into_iter().filter(|node| !config.current().owners().contains(node)));
    }
    if cx.env().has_bug(InjectedBug::OutMeansDead) {
        skipped.extend(config.owners().into_iter().filter(|node| cx.env().view.layout.is_out(*node)));
    }
    if cx.env().has_bug(InjectedBug::ShrinkWithoutCatchUp) {
        let current = config.current().owners();
        let smaller = config.pending().iter().filter(|set| set.owners().len() < current.len());
        let kept: Vec<_> =
            smaller.flat_map(ReplicaSet::owners).copied().filter(|owner| current.contains(owner)).collect();
        for node in kept {
            state.ownership.handle_catch_up(node, CatchUpStatus::Ready);
        }
    }
    for node in skipped {
        state.ownership.handle_compared(node);
    }
}

/// Returns the peer indexes of `nodes`, excluding this node.
fn peer_indexes(cx: &ShardContext<'_>, nodes: &[NodeId]) -> Vec<PeerIndex> {
    let view = &cx.env().view;
    nodes.iter().filter(|node| **node != view.me).filter_map(|node| view.peer_of(*node)).collect()
}
