//! Ownership on the move: this shard's part in who owns its partitions (`ring::Ownership`), carried out.
//!
//! ```text
//!   learn   Hold, Held, a new layout      joined, written down, fsynced, gone by; then all owners are told
//!   catch up                              exchanges with the owners that have what is missing here
//!   give    a partition that is not owned any more: exchanges with all owners, and its place is given back
//! ```
//!
//! A frame about a partition names the holding of its sender. Who goes by another one applies nothing and answers
//! `ReplicaConfigReply`, so that both sides get to know what the other does. The request that met it waits: it begins
//! again when this node goes by another holding, or when the other one has caught up. Both happen once for each new
//! holding, not at the speed of the network.
//!
//! At rest, which is nearly always, nothing is kept here and nothing is looked at.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::anti_entropy::ExchangePair;
use quorate_protocol::replica::{Mutation, TRANSFER_UNVERIFIED, replica_config_key};
use quorate_protocol::ring::{
    Action, CatchUpStatus, LayoutId, Ownership, PeerView, ReplicaConfig, ReplicaRole, ReplicaSet,
};
use quorate_protocol::types::{Instant, NodeId, PartitionId};
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::{Failure, Frame, Kind, ReplicaConfigReply, ReplicaConfigRequest};

use crate::env::{Correlation, InjectedBug, Source, Ticket, TicketTable, decode_failure};
use crate::local::{ShardContext, ShardEvent, transfer_cursor_mutation};

/// What was said is said again after so long, until it has had its effect: a frame may be lost.
const RESEND_INTERVAL: Duration = Duration::from_secs(1);
/// A member that was told so often and still goes by an older holding cannot follow now; it asks when it can.
const RESENDS_MAX: u8 = 10;
/// An owner that has not answered for so long is not waited for, where others are enough.
pub const ABSENT_AFTER: Duration = Duration::from_secs(60);

/// A member that goes by an older holding, and was told.
#[derive(Debug)]
struct StalePeer {
    /// What it was told.
    config_id: LayoutId,
    resend_at: Instant,
    attempts: u8,
    /// It refused a request, which waits until it has caught up.
    rejected_request: bool,
}

/// A partition on the move.
#[derive(Debug)]
struct MoveState {
    ownership: Ownership,
    /// Being written down.
    next_config: Option<ReplicaConfig>,
    /// What this node has said of itself, under which name, and when it says so again.
    last_claim: Option<(LayoutId, CatchUpStatus, Instant)>,
    /// Those who told something, and are told what came of it.
    requesters: Vec<(Source, u64)>,
    /// This process has caught up with the copy that is here.
    was_ready: bool,
    /// A place on the disk was asked for.
    creating: bool,
    /// How many were asked who owns it.
    queries_sent: usize,
    /// Who has told by which holding it goes since this node goes by its own.
    responded: BTreeSet<PeerIndex>,
}

/// A replica configuration that is being fsynced.
#[derive(Debug)]
struct PendingConfig {
    partition: PartitionId,
    config: ReplicaConfig,
    /// Whether it makes this node an owner that has not caught up.
    is_unverified: bool,
}

/// A partition on the move, for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveStatus {
    /// The partition that moves.
    pub partition: PartitionId,
    /// What this node is to it.
    pub role: ReplicaRole,
    /// Whom it waits for, as far as this node sees.
    pub waits_for: Vec<NodeId>,
}

/// The partitions on the move.
#[derive(Debug, Default)]
pub(crate) struct Rebalancer {
    moves: BTreeMap<PartitionId, MoveState>,
    pending_writes: TicketTable<PendingConfig>,
    stale_peers: BTreeMap<(PartitionId, PeerIndex), StalePeer>,
    /// Who cannot be reached, since when.
    down_since: BTreeMap<NodeId, Instant>,
    absent: BTreeSet<NodeId>,
    wake_at: Option<Instant>,
    /// All partitions were looked at once.
    started: bool,
}

impl Rebalancer {
    /// What moves here, and what holds it up.
    pub(crate) fn moves(&self, view: &View) -> Vec<MoveStatus> {
        let others = PeerView { registry: &view.registry, absent: &self.absent, all_reported: false };
        let status = |(partition, state): (&PartitionId, &MoveState)| {
            let awaited = self.awaited_members(view, state);
            let waits_for = match awaited.is_empty() {
                true => state.ownership.waits_for(others),
                false => awaited.into_iter().filter_map(|peer| view.node_of(peer)).collect(),
            };
            MoveStatus { partition: *partition, role: state.ownership.role(), waits_for }
        };
        self.moves.iter().map(status).collect()
    }

    /// Returns a partition that is moving, or that may be because the rebalancer has not started yet.
    pub(crate) fn first_move(&self) -> Option<PartitionId> {
        self.moves.keys().next().copied().or((!self.started).then_some(PartitionId::new(0)))
    }

    /// Where a move needs the word of every member, those who have not given it.
    fn awaited_members(&self, view: &View, state: &MoveState) -> Vec<PeerIndex> {
        let others = PeerView { registry: &view.registry, absent: &self.absent, all_reported: false };
        if !state.ownership.needs_all_members(others) {
            return Vec::new();
        }
        view.others().filter(|peer| !state.responded.contains(peer)).collect()
    }

    /// When to say again what had no effect yet.
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        if self.started { self.wake_at } else { Some(Instant::from_nanos(0)) }
    }

    /// A process began, another layout is wanted, or members are known that were not: whatever does not rest moves on.
    pub(crate) fn handle_view(&mut self, cx: &mut ShardContext<'_>) {
        // Of one that was never reached nobody says that it is not any more.
        for peer in cx.env.view.others().filter(|peer| !cx.env.peers.is_up(*peer)) {
            if let Some(node) = cx.env.view.node_of(peer) {
                self.down_since.entry(node).or_insert(cx.now.instant);
            }
        }
        let is_leaving = cx.env.view.is_leaving();
        for partition in cx.env.partitions() {
            let desired = ReplicaSet::of(&cx.env.view.layout, partition);
            let config = cx.env.replica_config(partition);
            let is_stored = cx.local.partitions.contains_key(&partition);
            // Whoever is to leave, and was never told what it owns, may own it: its disk may be a new one.
            if matches_layout(config, &desired)
                && (config.is_known() || !is_leaving)
                && is_stored == cx.env.owns(partition)
                && !self.moves.contains_key(&partition)
            {
                continue;
            }
            let ownership = &mut self.move_state(cx, partition).ownership;
            let before = ownership.role();
            ownership.handle_layout(desired);
            // The name of the holding stays, so it does not tell the exchanges of a guest from those of who leaves.
            if is_stored && ownership.role() != before {
                cx.local.awaited_exchanges.retain(|pair| pair.partition != partition);
                cx.local.durability.cancel_exchanges(partition);
                cx.local.events.push(ShardEvent::OwnershipChanged(partition));
            }
            self.step(cx, partition);
        }
    }

    /// The part of this node in a partition, taken up when it was at rest.
    fn move_state(&mut self, cx: &ShardContext<'_>, partition: PartitionId) -> &mut MoveState {
        self.moves.entry(partition).or_insert_with(|| {
            let (env, view) = (&cx.env, &cx.env.view);
            let has_copy = cx.local.partitions.contains_key(&partition);
            let quorum = view.layout.parameters().replicas / 2 + 1;
            let mut ownership = Ownership::new(view.me, quorum, env.replica_config(partition).clone(), has_copy);
            ownership.handle_layout(ReplicaSet::of(&view.layout, partition));
            let (requesters, responded) = (Vec::new(), BTreeSet::new());
            MoveState {
                ownership,
                next_config: None,
                last_claim: None,
                requesters,
                was_ready: false,
                creating: false,
                queries_sent: 0,
                responded,
            }
        })
    }

    /// A member tells who owns a partition as far as it knows, and perhaps something of itself.
    pub(crate) fn accept_config(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: Frame,
    ) -> Result<(), Failure> {
        let request = ReplicaConfigRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        let partition = request.partition;
        let Some(frame) = cx.env.route_to_shard(source, partition, frame)? else { return Ok(()) };
        let is_ours = request.config == *cx.env.replica_config(partition);
        // Who was never told asks in this way, too.
        if is_ours && request.catch_up.is_none() || !request.config.is_known() {
            cx.env.reply_with_config(source, frame.header.correlation, partition);
            return Ok(());
        }
        let state = self.move_state(cx, partition);
        state.ownership.handle_config(&request.config);
        if let Some(claim) = request.catch_up.filter(|_| is_ours) {
            state.ownership.handle_catch_up(request.from, claim);
        }
        state.requesters.push((source, frame.header.correlation));
        self.step(cx, partition);
        Ok(())
    }

    /// A member answered with who owns a partition as far as it knows: because it was told, or because it was asked
    /// something under another name.
    pub(crate) fn handle_config_reply(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, frame: &Frame) {
        let Ok(ReplicaConfigReply { partition, config }) = ReplicaConfigReply::decode(frame.body.clone()) else {
            return;
        };
        let count = cx.env.view.layout.parameters().partitions as usize;
        if partition.as_index() >= count || cx.env.other_shard(partition).is_some() {
            return;
        }
        let ours = cx.env.replica_config(partition);
        if let Some(state) = self.moves.get_mut(&partition).filter(|_| ours.pending().is_empty() || config == *ours) {
            state.responded.insert(peer);
        }
        if config == *ours {
            let Some(stale) = self.stale_peers.remove(&(partition, peer)) else { return };
            cx.local.events.push(ShardEvent::ExchangeNeeded(ExchangePair { partition, peer: peer.as_u16() }));
            if stale.rejected_request {
                cx.local.events.push(ShardEvent::PeerConfigUpdated(partition));
            }
            return;
        }
        // Two who were never told have nothing to tell each other.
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

    /// Tells a member that goes by an older holding.
    fn update_stale_peer(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId, peer: PeerIndex) {
        let config_id = cx.env.config_id(partition);
        let before = self.stale_peers.get(&(partition, peer));
        if before.is_some_and(|stale| stale.config_id == config_id) {
            return;
        }
        let (resend_at, rejected_request) =
            (cx.now.instant.after(RESEND_INTERVAL), before.is_some_and(|stale| stale.rejected_request));
        self.stale_peers.insert((partition, peer), StalePeer { config_id, resend_at, attempts: 1, rejected_request });
        self.wake_by(resend_at);
        Self::send_config(cx, partition, peer, None);
    }

    fn send_config(cx: &mut ShardContext<'_>, partition: PartitionId, peer: PeerIndex, claim: Option<CatchUpStatus>) {
        if !cx.env.peers.is_up(peer) {
            return;
        }
        let config = cx.env.replica_config(partition).clone();
        let request = ReplicaConfigRequest { partition, from: cx.env.view.me, catch_up: claim, config };
        let pair = ExchangePair { partition, peer: peer.as_u16() };
        cx.env.send_rpc(cx.now, pair, Kind::ReplicaConfig, &request);
    }

    fn wake_by(&mut self, at: Instant) {
        self.wake_at = Some(self.wake_at.map_or(at, |wake_at| wake_at.min(at)));
    }

    /// A member can be reached again, or not any more.
    pub(crate) fn handle_peer(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, up: bool) {
        let Some(node) = cx.env.view.node_of(peer) else { return };
        if up {
            self.down_since.remove(&node);
            self.absent.remove(&node);
        } else {
            self.down_since.entry(node).or_insert(cx.now.instant);
            self.stale_peers.retain(|(_, stale), _| *stale != peer);
        }
        if !self.moves.is_empty() {
            self.wake_by(cx.now.instant);
        }
    }

    /// Says again what had no effect, and goes on without those who are away for too long.
    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        if !std::mem::replace(&mut self.started, true) {
            return self.handle_view(cx);
        }
        if self.wake_at.is_none_or(|at| at > cx.now.instant) {
            return;
        }
        self.wake_at = None;
        let now = cx.now.instant;
        let gone = self.down_since.iter().filter(|(_, since)| now.since(**since) >= cx.env.config.absent_after);
        self.absent = gone.map(|(node, _)| *node).collect();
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
            let awaited = self.moves.get(&partition).map(|state| self.awaited_members(&cx.env.view, state));
            for peer in awaited.unwrap_or_default() {
                Self::send_config(cx, partition, peer, None);
            }
            self.step(cx, partition);
        }
        if !self.moves.is_empty() || !self.stale_peers.is_empty() {
            self.wake_by(now.after(RESEND_INTERVAL));
        }
    }

    /// Whether this node has to ask who owns a partition: it was never told; or one of those who did is gone, and may
    /// have been the only one to tell it that others do.
    fn needs_config(cx: &ShardContext<'_>, partition: PartitionId) -> bool {
        let (config, view) = (cx.env.replica_config(partition), &cx.env.view);
        let is_gone = |node: &NodeId| view.registry.removal(*node).is_some();
        let may_have_moved = || {
            config.replica_sets().flat_map(ReplicaSet::owners).any(is_gone)
                && !matches_layout(config, &ReplicaSet::of(&view.layout, partition))
        };
        !config.is_known() || may_have_moved()
    }

    /// Asks the next member who owns a partition: first those who are to, then any, for these may not know either.
    fn query_next_member(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        let Some(state) = self.moves.get_mut(&partition) else { return };
        let view = cx.env.view.clone();
        let desired: Vec<PeerIndex> = view.layout.owners(partition).filter_map(|node| view.peer_of(node)).collect();
        let others = view.others().filter(|peer| !desired.contains(peer));
        let all = desired.iter().copied().chain(others).filter(|peer| *peer != view.my_index());
        let reachable: Vec<PeerIndex> = all.filter(|peer| cx.env.peers.is_up(*peer)).collect();
        if let Some(peer) = reachable.get(state.queries_sent % reachable.len().max(1)) {
            state.queries_sent += 1;
            Self::send_config(cx, partition, *peer, None);
        }
    }

    /// Does what there is to do for a partition as things stand.
    fn step(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        let view = cx.env.view.clone();
        let Some(state) = self.moves.get_mut(&partition) else { return };
        let all_responded = view.others().all(|peer| state.responded.contains(&peer));
        let others = PeerView { registry: &view.registry, absent: &self.absent, all_reported: all_responded };
        inject_skipped_exchanges(cx, state);
        // If all other owners are dead, no exchange will come to end the verification.
        cx.local.verify_if_complete(cx.env, partition);
        state.ownership.set_unverified(cx.is_unverified(partition));
        state.ownership.set_paused(view.layout.is_paused());
        let actions = state.ownership.actions(others);
        let is_idle = state.ownership.is_stable() && state.next_config.is_none() && !Self::needs_config(cx, partition);
        let role = state.ownership.role();
        state.was_ready = role == ReplicaRole::Owner || state.was_ready && role == ReplicaRole::Joining;
        cx.env.set_role(partition, role);
        if role == ReplicaRole::Learner && !cx.local.partitions.contains_key(&partition) {
            self.create(cx, partition);
        }
        for action in actions {
            match action {
                Action::Adopt(config) => self.persist_config(cx, partition, config),
                Action::Compare(node) => Self::request_exchange(cx, partition, node),
                Action::Announce(claim, nodes) => self.send_claim(cx, partition, claim, &nodes),
                Action::DropReplica => self.drop_partition(cx, partition),
            }
        }
        self.reply_to_requesters(cx, partition);
        if is_idle {
            self.moves.remove(&partition);
            return;
        }
        self.wake_by(cx.now.instant.after(RESEND_INTERVAL));
    }

    /// Has a place on the disk made for a partition that this node is going to own.
    fn create(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        let Some(state) = self.moves.get_mut(&partition) else { return };
        if !std::mem::replace(&mut state.creating, true) {
            cx.env.outbox.push(crate::Output::Create(partition));
        }
    }

    /// There is a place for a partition, and it is empty.
    pub(crate) fn handle_created(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        let state = self.move_state(cx, partition);
        state.creating = false;
        state.ownership.handle_created();
        cx.local.events.push(ShardEvent::OwnershipChanged(partition));
        self.step(cx, partition);
    }

    /// Joins what is to be gone by into what is being written down already.
    fn persist_config(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId, config: ReplicaConfig) {
        let view = &cx.env.view;
        // Whose number nobody knows cannot be asked: the roster comes first.
        if config.owners().iter().any(|node| view.peer_of(*node).is_none()) {
            return;
        }
        // An owner is given copies at once.
        if config.owners().contains(&view.me) && !cx.local.partitions.contains_key(&partition) {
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
        let value = Some(config.to_record().into());
        if !cx.env.has_bug(InjectedBug::ForgetHolding) {
            cx.local.batch.mutations.push(Mutation { partition, key: replica_config_key(partition), value });
        }
        // Whoever owns a partition has caught up as one that was to own it. This node has not, as far as its disk
        // knows: that has forgotten it, and what was acknowledged with it (I4). The doubt is as lasting as the word
        // that brings it: the next process may be believed at once, by its disk.
        let (me, current) = (cx.env.view.me, config.current().owners());
        let is_new_owner = !cx.env.replica_config(partition).owners().contains(&me);
        // The same, heard step by step from one who missed the end. It may only have been started again: so not where
        // nobody could end the doubt.
        let is_remaining_owner = |node: &NodeId| *node != me && cx.env.view.registry.removal(*node).is_none();
        let is_unverified =
            current.contains(&me) && (is_new_owner || !state.was_ready && current.iter().any(is_remaining_owner));
        if is_unverified {
            cx.local.pending_lost.insert(partition);
            let is_transferred = !is_new_owner && !cx.local.transfer_cursors.contains_key(&partition);
            cx.local.batch.mutations.push(transfer_cursor_mutation(
                partition,
                if is_transferred { TRANSFER_UNVERIFIED.into() } else { Bytes::new() },
            ));
        }
        cx.notify_when_fsynced(Ticket::Rebalance(self.pending_writes.next_id()));
        self.pending_writes.insert(PendingConfig { partition, config, is_unverified });
    }

    /// It is written down who owns a partition: from here on this node goes by that.
    pub(crate) fn handle_durable(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let Some(PendingConfig { partition, config, is_unverified }) = self.pending_writes.remove(id) else { return };
        let (me, before) = (cx.env.view.me, cx.env.replica_config(partition).owners());
        let state = self.move_state(cx, partition);
        if state.next_config.as_ref() == Some(&config) {
            state.next_config = None;
        }
        state.responded.clear();
        state.ownership.adopt(config.clone());
        cx.env.set_replica_config(partition, config.clone());
        cx.local.handle_config_change(cx.now, cx.env, partition);
        if is_unverified {
            cx.local.mark_lost(cx.env, partition);
        }
        if is_unverified && !before.contains(&me) {
            cx.local.transfer_cursors.insert(partition, Bytes::new());
        }
        cx.local.events.push(ShardEvent::OwnershipChanged(partition));
        let mut recipients = config.owners();
        recipients.extend(before.into_iter().filter(|node| !config.owners().contains(node)));
        for peer in peer_indexes(cx, &recipients) {
            self.update_stale_peer(cx, partition, peer);
        }
        self.step(cx, partition);
    }

    /// Has the partition compared with an owner, from now on.
    fn request_exchange(cx: &mut ShardContext<'_>, partition: PartitionId, node: NodeId) {
        let Some(peer) = cx.env.view.peer_of(node) else { return };
        let pair = ExchangePair { partition, peer: peer.as_u16() };
        if cx.local.awaited_exchanges.insert(pair) {
            cx.local.events.push(ShardEvent::ExchangeNeeded(pair));
        }
    }

    /// An exchange was completed under this name, and all that it brought is fsynced.
    pub(crate) fn handle_compared(&mut self, cx: &mut ShardContext<'_>, pair: ExchangePair, config_id: LayoutId) {
        let Some(node) = cx.env.view.node_of(PeerIndex::new(pair.peer)) else { return };
        if config_id != cx.env.config_id(pair.partition) || !cx.local.awaited_exchanges.remove(&pair) {
            return;
        }
        if let Some(state) = self.moves.get_mut(&pair.partition) {
            state.ownership.handle_compared(node);
            self.step(cx, pair.partition);
        }
    }

    /// Stops counting the exchange with a partner that failed its recheck, and requests another one.
    pub(crate) fn handle_voided(&mut self, cx: &mut ShardContext<'_>, pair: ExchangePair) {
        if let Some(node) = cx.env.view.node_of(PeerIndex::new(pair.peer))
            && let Some(state) = self.moves.get_mut(&pair.partition)
        {
            state.ownership.handle_loss(node);
            self.step(cx, pair.partition);
        }
    }

    /// Tells others what this node says of itself, at once and then every second.
    fn send_claim(
        &mut self,
        cx: &mut ShardContext<'_>,
        partition: PartitionId,
        claim: CatchUpStatus,
        nodes: &[NodeId],
    ) {
        let Some(state) = self.moves.get_mut(&partition) else { return };
        let (config_id, now) = (cx.env.config_id(partition), cx.now.instant);
        if state.last_claim.is_some_and(|(claimed_config_id, last_claim, resend_at)| {
            (claimed_config_id, last_claim) == (config_id, claim) && resend_at > now
        }) {
            return;
        }
        state.last_claim = Some((config_id, claim, now.after(RESEND_INTERVAL)));
        for peer in peer_indexes(cx, nodes) {
            Self::send_config(cx, partition, peer, Some(claim));
        }
    }

    /// All owners have what this node has of a partition that it does not own.
    fn drop_partition(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        // Somebody may still wait for one of its items, and write it then; or this node is about to own it again.
        let is_wanted = self.moves.get(&partition).is_some_and(|state| state.next_config.is_some());
        if is_wanted || cx.local.items.has_pending_reads(partition) {
            return;
        }
        cx.local.drop_partition(partition);
        cx.env.outbox.push(crate::Output::Drop(partition));
        cx.local.events.push(ShardEvent::OwnershipChanged(partition));
        if let Some(state) = self.moves.get_mut(&partition) {
            state.ownership.handle_dropped();
        }
    }

    /// Answers those who told something, unless what came of it is still being written down.
    fn reply_to_requesters(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        let Some(state) = self.moves.get_mut(&partition).filter(|state| state.next_config.is_none()) else { return };
        for (source, correlation) in std::mem::take(&mut state.requesters) {
            cx.env.reply_with_config(source, correlation, partition);
        }
    }

    /// This node may have lost what it had: what was compared with it proves nothing.
    pub(crate) fn handle_data_loss(&mut self, me: NodeId) {
        self.moves.values_mut().for_each(|state| state.ownership.handle_loss(me));
    }
}

/// Whether those who are to own a partition do, and nobody else.
fn matches_layout(config: &ReplicaConfig, desired: &ReplicaSet) -> bool {
    config.pending().is_empty() && config.current().owners() == desired.owners()
}

/// Takes owners for compared that were not, where that rule is broken.
fn inject_skipped_exchanges(cx: &ShardContext<'_>, state: &mut MoveState) {
    let Some(bug) = cx.env.injected_bug() else { return };
    let (role, config) = (state.ownership.role(), state.ownership.config());
    let skipped = match (bug, role) {
        (InjectedBug::SettleUncompared, ReplicaRole::Joining | ReplicaRole::Owner)
        | (InjectedBug::DropBeforeLastExchange, ReplicaRole::Leaving) => config.owners(),
        (InjectedBug::CompareSettledCrewOnly, ReplicaRole::Joining) => {
            let is_new = |node: &NodeId| !config.current().owners().contains(node);
            config.owners().into_iter().filter(is_new).collect()
        }
        _ => return,
    };
    for node in skipped {
        state.ownership.handle_compared(node);
    }
}

/// The numbers of nodes, without this one.
fn peer_indexes(cx: &ShardContext<'_>, nodes: &[NodeId]) -> Vec<PeerIndex> {
    let view = &cx.env.view;
    nodes.iter().filter(|node| **node != view.me).filter_map(|node| view.peer_of(*node)).collect()
}
