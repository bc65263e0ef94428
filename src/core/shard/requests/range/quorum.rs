//! Collects the quorum of a range read whose local page has been read.
//!
//! The coordinator sends digest requests to as few owners as R needs, and to the proposers of linearizable rows that
//! are not final. It asks another owner in place of one that fails, is slow or is unverified.

use core::time::Duration;

use quorate_protocol::latency::WaitingRequest;
use quorate_protocol::replica::RangeRow;
use quorate_protocol::types::{Instant, QuorumSize};
use quorate_protocol::version::Siblings;
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, Kind, PageStatus, RangeDigestReply, Step};

use super::{RangeCoordinator, RangeQuery};
use crate::env::{Correlation, InjectedBug, Output, remaining_ms};
use crate::local::ShardContext;
use crate::quorum::{Slot, SlotSet};
use crate::requests::fanout::FSYNC_WAIT;

impl RangeCoordinator {
    /// Continues a query that has its local page.
    pub(super) fn compare_page(&mut self, cx: &mut ShardContext<'_>, query_id: u64, was_unverified: bool) {
        let Some(query) = self.queries.get_mut(&query_id) else { return };
        // An unverified owner still coordinates if the request was forwarded to it or no other owner is up. The peers
        // are compared with its page, but the page itself does not count toward R.
        let is_unverified = was_unverified || cx.is_unverified(query.range.partition);
        query.replied = query.contacted;
        query.counted = if is_unverified { SlotSet::default() } else { query.contacted };
        query.read_time = cx.now().instant.since(query.started_at);
        query.require_proposers(cx);
        self.request_digests(cx, query_id);
    }

    /// Asks more replicas to compare their rows with the local result of a range read. Contacts only as many as the
    /// quorum needs, most responsive first.
    ///
    /// Finishes the query if the quorum is met, and fails it if the quorum is not met and no reply is outstanding.
    fn request_digests(&mut self, cx: &mut ShardContext<'_>, query_id: u64) {
        let now = cx.now();
        let Some(query) = self.queries.get_mut(&query_id) else { return };
        if cx.env().has_bug(InjectedBug::RangeWithoutQuorum) {
            query.r = QuorumSize::Count(1);
        }
        let owners = query.owners;
        let quorums = owners.quorums(query.r);
        let mut request = None;
        loop {
            let pending = query.contacted.difference(query.replied).difference(query.timed_out);
            let (_, needed) = quorums.missing(query.trusted().union(pending));
            let proposers = query.awaited_proposers().difference(query.contacted);
            let candidates = if proposers.count() > 0 { proposers } else { needed.difference(query.contacted) }.iter();
            let rank = |slot: &_| (cx.env().peers.preference(owners.peer(*slot), now.instant), *slot);
            let Some(slot) = candidates.min_by_key(rank) else { break };
            let peer = owners.peer(slot);
            query.contacted.insert(slot);
            if !cx.env().peers.is_up(peer) {
                query.replied.insert(slot);
                continue;
            }
            let header = cx.env().request_header(
                Kind::RangeDigest,
                Correlation::range(query_id),
                remaining_ms(now, query.deadline),
                query.range.partition,
            );
            let request = request.get_or_insert_with(|| query.digest_request());
            let bytes = Frame::encode(header, request);
            let partition = query.range.partition;
            let peers = &cx.env().peers;
            let timeout_min = peers.latency.timeout_min().min(query.deadline.since(now.instant) / 2);
            query.timeout_at = now.instant.after(peers.fallback_delay(peer, 1, now.instant).max(timeout_min));
            query.hedge_at = now.instant.after(peers.latency.hedge_check_delay(Duration::ZERO));
            cx.env_mut().peers.record_request(peer, now.instant);
            cx.env_mut().sent.insert(Correlation::range(query_id), peer, now.instant);
            cx.env_mut().outbox.push(Output::Send {
                peer,
                partition,
                correlation: Correlation::range(query_id),
                bytes,
            });
            cx.env_mut().ping(peer, partition, now.instant);
        }
        let pending = query.contacted.difference(query.replied);
        cx.env_mut().record_waits(query.source, &owners, pending, Step::DiskRead, now.instant);
        if quorums.missing(query.trusted()).0 == 0 && query.awaited_proposers().count() == 0 {
            if query.missing_proposers.is_empty() || !self.abandon_run(cx, query_id) {
                self.finish_range(cx, query_id);
            }
        } else if pending.count() == 0 {
            self.fail_range(cx, query_id);
        }
    }

    /// Handles an owner's reply to a digest request. `frame` is `None` if the owner could not be reached.
    pub(crate) fn handle_digest_reply(
        &mut self,
        cx: &mut ShardContext<'_>,
        peer: PeerIndex,
        query_id: u64,
        frame: Option<&Frame>,
    ) {
        let Some(query) = self.queries.get_mut(&query_id) else { return };
        let Some(slot) = query.owners.slot_of(peer) else { return };
        if query.replied.contains(slot) {
            return;
        }
        // The peer has a different replica configuration. The query restarts once both nodes have the same one.
        if frame.and_then(Frame::kind) == Some(Kind::ReplicaConfigReply) {
            return;
        }
        query.replied.insert(slot);
        let reply = frame.filter(|frame| frame.kind() == Some(Kind::RangeDigestReply));
        let reply = reply.and_then(|frame| RangeDigestReply::decode(frame.body.clone()).ok());
        let reply = reply.filter(|reply| !reply.unverified);
        let differs = reply.as_ref().is_some_and(|reply| reply.keys.status != PageStatus::Same);
        if differs && self.abandon_run(cx, query_id) {
            return;
        }
        let Some(query) = self.queries.get_mut(&query_id) else { return };
        if let Some(RangeDigestReply { keys, proposer, .. }) = reply
            && query.record_differences(keys)
        {
            query.counted.insert(slot);
            if frame.is_some_and(|frame| frame.header.is_from_unchecked_copy()) {
                query.unchecked.insert(slot);
            }
            if let Some(proposer) = proposer {
                cx.record_peer_proposer(query.range.partition, peer, proposer);
                query.missing_proposers.remove(&proposer);
            }
        }
        self.request_digests(cx, query_id);
    }

    /// Returns the time at which [`Self::handle_tick`] must next be called.
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.queries.values().map(RangeQuery::wake_at).min()
    }

    /// Fails the queries whose deadline has passed, and contacts other owners in place of those that are slow.
    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        let due = |query: &RangeQuery| query.wake_at() <= cx.now().instant;
        let due: Vec<u64> =
            self.queries.iter().filter(|(_, query)| due(query)).map(|(query_id, _)| *query_id).collect();
        for query_id in due {
            let Some(query) = self.queries.get_mut(&query_id) else { continue };
            if query.deadline <= cx.now().instant {
                self.fail_range(cx, query_id);
                continue;
            }
            if query.timeout_at <= cx.now().instant {
                query.unresponsive = query.contacted.difference(query.replied);
                query.timed_out = query.timed_out.union(query.unresponsive);
                (query.timeout_at, query.hedge_at) = (query.deadline, query.deadline);
            } else {
                query.hedge(cx);
            }
            self.request_digests(cx, query_id);
        }
    }
}

impl RangeQuery {
    /// Returns the counted owners. Those with unchecked copies are included only once all owners count or, in a sloppy
    /// read, have replied, failed or are unresponsive.
    pub(super) fn trusted(&self) -> SlotSet {
        let is_sloppy = self.request.consistency.is_sloppy();
        let finished = if is_sloppy { self.replied.union(self.unresponsive) } else { self.counted };
        if finished.count() == self.owners.count() { self.counted } else { self.counted.difference(self.unchecked) }
    }

    /// Finds the other owners that have proposed the local rows: I24 (reads settle writes).
    fn require_proposers(&mut self, cx: &ShardContext<'_>) {
        if !self.request.first.table().is_linearizable() {
            return;
        }
        let partition = self.range.partition;
        let of_row = |row: RangeRow<'_>| match row.tombstone {
            Some(tombstone) => tombstone.proposal,
            None => Siblings::proposal_summary_of(row.record),
        };
        let proposals = match &self.run {
            Some(run) => run.summary.proposals.clone(),
            None => self.page.rows().filter_map(of_row).collect(),
        };
        for proposal in proposals {
            let proposer = proposal.proposer;
            if cx.needs_proposer(partition, proposal, self.horizon) && self.missing_proposers.insert(proposer) {
                self.proposer_candidates = self.proposer_candidates.union(cx.proposer_candidates(partition, proposer));
            }
        }
    }

    /// Returns the owners whose reply is worth waiting for, because it may spare the client some point reads.
    fn awaited_proposers(&self) -> SlotSet {
        match self.missing_proposers.is_empty() {
            true => SlotSet::default(),
            false => self.proposer_candidates.difference(self.replied).difference(self.timed_out),
        }
    }

    fn wake_at(&self) -> Instant {
        self.hedge_at.min(self.timeout_at).min(self.deadline)
    }

    /// Marks an outstanding digest request as timed out if an owner with a better rank can take it, or if it seems to
    /// wait for an fsync. Schedules the next check.
    fn hedge(&mut self, cx: &mut ShardContext<'_>) {
        let now = cx.now().instant;
        let env = cx.env_mut();
        let owners = self.owners;
        self.hedge_at = now.after(env.peers.latency.hedge_check_delay(now.since(self.started_at)));
        let waited = now.since(self.started_at);
        let pending = self.contacted.difference(self.replied).difference(self.timed_out);
        // A counted owner replaces a proposer, at the price of point reads.
        let is_usable = |slot: &Slot| {
            !self.contacted.contains(*slot) || self.counted.contains(*slot) && !self.missing_proposers.is_empty()
        };
        let others = || owners.slots().filter(is_usable).map(|slot| owners.peer(slot));
        let partition = self.range.partition;
        // A vote waits for its fsync, but a peer with a slow disk answers pings and keeps its rank. The local time
        // allows for large pages and for load.
        let is_vote = self.request.first.table().is_linearizable();
        let fsync_wait = FSYNC_WAIT + self.read_time * 4;
        let hedged = pending.iter().find(|slot| {
            if is_vote && waited >= env.peers.latency.hedge_delay([owners.peer(*slot)]) + fsync_wait {
                return true;
            }
            let request = WaitingRequest { peer: owners.peer(*slot), waited, kind: Kind::Range, bytes: 0, partition };
            env.choose_hedge(request, others(), now).is_some()
        });
        if let Some(slot) = hedged {
            env.counters.hedges += 1;
            self.timed_out.insert(slot);
        }
    }
}
