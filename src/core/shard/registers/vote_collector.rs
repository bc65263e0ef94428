//! The collection of votes for one `Peek`, `Prepare` or `Accept`.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::latency::Congestion;
use quorate_protocol::types::{ActorId, Instant, NodeId, PartitionId, QuorumSize};
use quorate_protocol::view::PeerIndex;

use crate::env::{Correlation, InjectedBug, Output, Owners, ShardEnv};
use crate::local::ShardContext;
use crate::quorum::{JointQuorum, QuorumStatus, Slot, SlotSet};

/// Minimum time after which a request is sent again to the owners that have not voted. It doubles with each resend.
const RESEND_AFTER: Duration = Duration::from_millis(500);
/// Time for which a `Peek` that has its quorum waits for the item's proposer, unless that is silent. The alternative
/// costs two fsyncs.
const PROPOSER_WAIT: Duration = Duration::from_millis(50);

/// The votes that a coordinator has requested and received for one message.
#[derive(Debug)]
pub(super) struct VoteCollector {
    partition: PartitionId,
    correlation: u64,
    frame: Bytes,
    pub(super) owners: Owners,
    quorum: JointQuorum,
    contacted: SlotSet,
    granted: SlotSet,
    refused: SlotSet,
    /// The owners that are down or replied with an error.
    unavailable: SlotSet,
    /// The proposer that has yet to grant a `Peek`, and the owners that may be it.
    missing_proposer: Option<(ActorId, SlotSet)>,
    pub(super) started_at: Instant,
    /// The time at which [`Self::handle_timeout`] is due.
    pub(super) timeout_at: Instant,
    resend_after: Duration,
}

impl VoteCollector {
    /// Creates a collector for which only this node has been asked. `id` is the ID of the round's step.
    pub(super) fn new(cx: &ShardContext<'_>, partition: PartitionId, id: u64) -> Self {
        let env = cx.env();
        let now = cx.now().instant;
        let owners = *env.owners(partition);
        let me = env.view.my_index();
        let is_down = |slot: &Slot| owners.peer(*slot) != me && !env.peers.is_up(owners.peer(*slot));
        let mut quorum = owners.quorums(QuorumSize::MAJORITY);
        if env.has_bug(InjectedBug::VoteCurrentSetOnly) {
            quorum.ignore_pending_sets();
        }
        Self {
            partition,
            correlation: Correlation::round(id),
            frame: Bytes::new(),
            owners,
            quorum,
            contacted: owners.slot_of(me).into_iter().collect(),
            granted: SlotSet::default(),
            refused: SlotSet::default(),
            unavailable: owners.slots().filter(is_down).collect(),
            missing_proposer: None,
            started_at: now,
            timeout_at: now.after(env.peers.latency.hedge_check_delay(Duration::ZERO)),
            resend_after: RESEND_AFTER,
        }
    }

    pub(super) fn set_frame(&mut self, frame: Bytes) {
        self.frame = frame;
    }

    /// Requires a `Peek` to be granted by the owner that has the ID `proposer`. Returns `false` if none can be asked.
    pub(super) fn require_proposer(&mut self, cx: &ShardContext<'_>, proposer: ActorId) -> bool {
        let candidates = cx.proposer_candidates(self.partition, proposer);
        self.missing_proposer = (candidates.count() > 0).then_some((proposer, candidates));
        self.missing_proposer.is_some()
    }

    /// Records the proposer ID that `peer` has reported with its grant.
    pub(super) fn record_proposer(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, proposer: ActorId) {
        cx.record_peer_proposer(self.partition, peer, proposer);
        self.missing_proposer.take_if(|(missing, _)| *missing == proposer);
    }

    /// Sends the request to as many more owners as a quorum needs, most responsive and nearest first.
    pub(super) fn ask_enough(&mut self, cx: &mut ShardContext<'_>) {
        let now = cx.now().instant;
        let failed = self.refused.union(self.unavailable);
        let candidates = self.missing_proposer.map_or(SlotSet::default(), |(_, candidates)| candidates);
        for slot in candidates.difference(self.contacted.union(failed)).iter() {
            self.ask(cx, slot);
        }
        loop {
            let (missing, needed) = self.quorum.missing(self.contacted.difference(failed));
            if missing == 0 {
                return;
            }
            let rank = |slot: &Slot| cx.env().peers.preference(self.owners.peer(*slot), now);
            let Some(slot) = needed.difference(self.contacted.union(failed)).iter().min_by_key(rank) else { return };
            self.ask(cx, slot);
            cx.env_mut().ping(self.owners.peer(slot), self.partition, now);
        }
    }

    /// Sends the request to every owner that is up and has not been asked.
    pub(super) fn ask_all(&mut self, cx: &mut ShardContext<'_>) {
        for slot in self.owners.slots() {
            if !self.contacted.contains(slot) && cx.env().peers.is_up(self.owners.peer(slot)) {
                self.ask(cx, slot);
            }
        }
    }

    fn ask(&mut self, cx: &mut ShardContext<'_>, slot: Slot) {
        self.contacted.insert(slot);
        self.unavailable.remove(slot);
        let now = cx.now().instant;
        let env = cx.env_mut();
        let peer = self.owners.peer(slot);
        env.peers.latency.record_transfer(peer, self.frame.len(), now);
        let Self { partition, correlation, .. } = *self;
        env.sent.insert(correlation, peer, now);
        env.outbox.push(Output::Send { peer, partition, correlation, bytes: self.frame.clone() });
    }

    /// Asks the remaining owners because the vote is taking longer than usual.
    pub(super) fn handle_timeout(&mut self, cx: &mut ShardContext<'_>) {
        let now = cx.now().instant;
        let latency = &cx.env().peers.latency;
        // The wait begins when the reply of the farthest owner that was asked could have arrived.
        let pending = self.pending();
        let due = self.started_at.after(latency.round_trip(pending.iter().map(|slot| self.owners.peer(slot))));
        let late_at = due.after(latency.hedge_check_delay(Duration::ZERO));
        if now < late_at {
            self.timeout_at = late_at;
            return;
        }
        let waited = now.since(due);
        let has_quorum = self.lacks_only_proposer();
        if let Some((_, candidates)) = &mut self.missing_proposer {
            for slot in candidates.intersection(pending).iter() {
                let peer = self.owners.peer(slot);
                if waited >= PROPOSER_WAIT || has_quorum && cx.env().peers.latency.silence(peer, now).is_some() {
                    candidates.remove(slot);
                } else {
                    cx.env_mut().ping(peer, self.partition, now);
                }
            }
        }
        if waited >= self.resend_after {
            // I36 (congestion is not failure): the request or a large vote may be waiting for the link.
            let waits_for_link = |slot: &Slot| {
                let peer = self.owners.peer(*slot);
                cx.env().is_in_transit(peer, self.correlation, RESEND_AFTER, now)
                    || cx.env().is_saturated(peer)
                    || cx.env().peers.latency.is_congested(peer, Congestion::Inbound, now)
            };
            let delayed: SlotSet = pending.iter().filter(waits_for_link).collect();
            self.resend_after = waited * 2;
            self.contacted = self.granted.union(self.refused).union(delayed);
            self.owners.slot_of(cx.env().view.my_index()).into_iter().for_each(|me| self.contacted.insert(me));
        }
        self.ask_all(cx);
        self.timeout_at = now.after(cx.env().peers.latency.hedge_check_delay(waited));
    }

    /// Returns the owners that were asked and have not replied.
    pub(super) fn pending(&self) -> SlotSet {
        self.contacted.difference(self.granted.union(self.refused).union(self.unavailable))
    }

    /// Records the first reply of `peer`: whether it granted its vote, or `None` if it cannot vote.
    pub(super) fn record(&mut self, peer: PeerIndex, granted: Option<bool>) {
        let replied = self.granted.union(self.refused).union(self.unavailable);
        let Some(slot) = self.owners.slot_of(peer).filter(|slot| !replied.contains(*slot)) else { return };
        match granted {
            Some(true) => self.granted.insert(slot),
            Some(false) => self.refused.insert(slot),
            None => self.unavailable.insert(slot),
        }
    }

    pub(super) fn status(&self) -> QuorumStatus {
        let failed = self.refused.union(self.unavailable);
        match (self.quorum.status(self.granted, failed), self.missing_proposer) {
            (QuorumStatus::Met, Some((_, candidates))) => {
                match candidates.difference(self.granted.union(failed)).count() {
                    0 => QuorumStatus::Failed,
                    _ => QuorumStatus::Pending,
                }
            }
            (status, _) => status,
        }
    }

    /// Returns whether this node's vote is still waiting for its fsync.
    pub(super) fn lacks_own_vote(&self, env: &ShardEnv) -> bool {
        self.owners.slot_of(env.view.my_index()).is_some_and(|slot| !self.granted.contains(slot))
    }

    pub(super) fn was_refused(&self) -> bool {
        self.refused.count() > 0
    }

    /// Returns whether a `Peek` has its quorum, but not the grant of the item's proposer.
    pub(super) fn lacks_only_proposer(&self) -> bool {
        self.missing_proposer.is_some() && self.quorum.missing(self.granted).0 == 0
    }

    pub(super) fn voters(&self, env: &ShardEnv) -> Vec<NodeId> {
        let slots = self.owners.slots().filter(|slot| self.granted.contains(*slot));
        slots.filter_map(|slot| env.view.node_of(self.owners.peer(slot))).collect()
    }

    pub(super) fn unavailable_peers(&self) -> impl Iterator<Item = PeerIndex> {
        self.owners.slots().filter(|slot| self.unavailable.contains(*slot)).map(|slot| self.owners.peer(slot))
    }

    /// Describes the missing votes for an error message.
    pub(super) fn describe_missing(&self, env: &ShardEnv) -> String {
        let (missing, reason) = match self.status() {
            QuorumStatus::Failed => {
                (self.unavailable, ": unreachable, unreadable, unverified or out of disk space; see `quorate status`")
            }
            _ => (self.quorum.slots().difference(self.granted), " did not vote in time"),
        };
        let names: Vec<String> = missing.iter().map(|slot| env.view.name_of(self.owners.peer(slot))).collect();
        format!("no majority among the owners of partition {} ({}{reason})", self.partition, names.join(", "))
    }
}
