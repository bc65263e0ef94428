//! The coordinator's and the replica's side of a range read.
//!
//! A range read returns one page of the items that share a key, ordered by sort key. Those items are all in one
//! partition. Each item in the page has the same guarantees as if it had been read with a get.
//!
//! 1. The coordinator, which must be an owner, reads a page from its local storage.
//! 2. It sends R - 1 other owners a `RangeDigestRequest`, which contains the key range that the page covers and one
//!    hash over all of its rows. It contacts another owner whenever one fails, is slow or is unverified.
//! 3. Each of those owners hashes the same key range. It replies `PageStatus::Same` if the hashes match, and otherwise
//!    lists its keys with a hash for each.
//! 4. When R owners have been counted, the coordinator replies to the client. It includes the values of the items on
//!    which those owners agree. For every other item it sends only the sort key, and the client reads that item with a
//!    `Get` (a *point read*).
//!
//! ```text
//!   local page        a  b  c  d
//!   other owner       a  b' d  e       b differs, c is missing, e is extra
//!   reply to client   a and d with their values; b, c and e marked for point reads
//! ```
//!
//! Usually the owners agree, and each peer then costs one storage scan and about 60 bytes of traffic. An item also
//! needs a point read if the local copy is corrupt, is too large for a page, is still waiting for its fsync, or has an
//! expiry time while this node's clock is wrong. Leaving these cases to gets keeps merging, repair and the other
//! consistency rules in one place (see `read`).
//!
//! A linearizable item that is not final also needs one unless its proposer is counted, so that owner is asked too.
//!
//! Deleted items are compared like any others but are not returned. A page may therefore be empty without being the
//! last one. The read pool classifies them, and a page of nothing else is cached (see `local::tombstone_runs`). Owners
//! purge at different times, so each leaves its purgeable tombstones out of the comparison.
//!
//! Fallbacks take no part in a range read, because they know only the writes that were sent to them.
//!
//! # Stripe ranges
//!
//! All keys of a stripe of an ordered table have the same key hash, so one range can span them. It works in the same
//! way, but names its items by their positions in the stripe, and can group them by key.
//!
//! # Grouped ranges
//!
//! With a `Grouping`, each owner reads a group only up to its own first value, and then seeks to the next group. All
//! owners have thus read the group up to the earliest of those values, and the comparison is valid that far. The
//! coordinator returns the first item that is live or needs a point read, which is no later, and drops the rest of the
//! group. If the point read finds nothing, the client must search the rest of the group itself.

use core::time::Duration;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::latency::WaitingRequest;
use quorate_protocol::register::{ProposalSummary, Revision};
use quorate_protocol::replica::{
    ITEM_KEY_BYTES_MAX, ItemKey, KeyRange, RANGE_ROWS_MAX, RangeContents, RangePage, RangeRow, ReadError, ReadId,
    decode_verified_row, sort_key_suffix,
};
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{
    ActorId, Address, Grouping, Hlc, Instant, PartitionId, QuorumSize, SortKey, TableName, WallTime, end_of_prefix,
    plural,
};
use quorate_protocol::version::{
    ItemHeader, Siblings, SingleValue, TokenSigner, Tombstone, TombstoneSummary, Version, checksum,
};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{
    EncodedItems, EncodedPage, Failure, FailureCode, Frame, GetReply, Header, KeysReply, Kind, PageStatus,
    RANGE_BYTES_MAX, RANGE_ITEMS_MAX, RangeDigestReply, RangeDigestRequest, RangeRequest, RequestBody, Step,
};

use super::fanout::FSYNC_WAIT;
use super::forward_after;
use crate::env::{
    Correlation, Destination, InjectedBug, Output, Owners, RETRY_AFTER, Source, deadline_of, decode_failure,
    remaining_ms,
};
use crate::local::{RunKind, RunScope, ShardContext, ShardEvent, TombstoneRun, WatchedRead};
use crate::quorum::{Slot, SlotSet};
use crate::registers::confirms_read;

/// Limit on a shard's range queries plus its pending range reads from storage, including reads for peers. A query
/// counts twice until it has read its page.
const RANGES_MAX: usize = 512;
/// Maximum number of items in one page of range results that the client must fetch with individual gets. The page ends
/// early at this limit.
const POINT_READS_MAX: usize = 256;

/// Returns whether to forward a range read to another replica because this node may have lost writes. The local results
/// could lack most items, and the client would have to get each missing item separately.
///
/// Returns `false` if the request was already forwarded or no other replica is up.
fn prefers_verified_owner(cx: &ShardContext<'_>, partition: PartitionId, header: &Header) -> bool {
    let is_other_owner_up = || cx.env().coordinators(partition).any(|peer| cx.env().peers.is_up(peer));
    cx.is_unverified(partition) && !header.forwarded() && is_other_owner_up()
}

/// Coordinates a shard's range reads and answers the digest requests of its peers.
#[derive(Debug, Default)]
pub(crate) struct RangeCoordinator {
    /// The range reads that this shard is coordinating, by query ID.
    queries: BTreeMap<u64, RangeQuery>,
    /// The local query or peer that is waiting for each unfinished range read from storage.
    pending_reads: BTreeMap<ReadId, PendingRead>,
    /// The most recently assigned query ID.
    last_id: u64,
}

/// A range read from storage that has not finished.
#[derive(Debug)]
struct PendingRead {
    reader: RangeReader,
    watched: WatchedRead,
    /// The purge horizon at the start.
    horizon: Hlc,
    /// Whether the copy was unchecked at the start.
    was_unchecked: bool,
}

/// The recipient of the rows that a range read is fetching from storage: a query that this shard coordinates, or a
/// peer.
///
/// The rows may reflect the state at the time when the read was issued. `was_unverified` records whether the partition
/// may have lacked acknowledged writes at that time, in which case the rows do not count toward the quorum even if the
/// partition has since recovered.
#[derive(Debug)]
enum RangeReader {
    /// A query that this shard coordinates.
    Local { query_id: u64, was_unverified: bool },
    /// The rows are read for a peer that coordinates a range read and wants to compare results. `hash` is the hash of
    /// the peer's own rows.
    Peer { partition: PartitionId, source: Source, correlation: u64, hash: u64, was_unverified: bool },
}

/// The state of a range read that this shard coordinates.
#[derive(Debug)]
struct RangeQuery {
    source: Source,
    header: Header,
    request: RangeRequest,
    owners: Owners,
    local_slot: Slot,
    r: QuorumSize,
    started_at: Instant,
    deadline: Instant,
    /// The storage keys and limits that the request translates to.
    range: KeyRange,
    /// The rows of the range in this node's own copy, up to one page. Empty until storage delivers them.
    page: RangePage,
    /// The summary that stands for `page` while the owners agree on it. If it is from the cache, `page` has no rows.
    run: Option<TombstoneRun>,
    /// Owners that were asked or were skipped because they are down, including this node.
    contacted: SlotSet,
    /// The replicas from which the range read expects no further reply, because they have answered, failed or are down.
    replied: SlotSet,
    /// Contacted owners that took much longer than usual. Others are asked in their place, but a late reply still
    /// counts.
    timed_out: SlotSet,
    /// Those of `timed_out` that are presumed unresponsive, and were not only hedged.
    unresponsive: SlotSet,
    /// The owners that count toward R: this node and each peer that matched the local rows or listed its own keys,
    /// excluding any that may have lost acknowledged writes.
    counted: SlotSet,
    /// The owners whose copies are unchecked (see [`RangeQuery::trusted`]).
    unchecked: SlotSet,
    /// The purge horizon at the start. A later one says nothing about copies that were read before it.
    horizon: Hlc,
    /// The proposers of linearizable rows that are not final, unless they are among the counted owners.
    missing_proposers: BTreeSet<ActorId>,
    /// The owners that may be one of those proposers.
    proposer_candidates: SlotSet,
    /// The item keys at which a peer in the read quorum differs from this node's rows.
    mismatched_keys: BTreeSet<Bytes>,
    /// The last key up to which the local rows were compared with every peer in the read quorum, or `None` if no peer
    /// truncated its key list. The results for the client must not extend beyond this key.
    compared_until: Option<Bytes>,
    /// The time at which the outstanding digest requests time out.
    timeout_at: Instant,
    /// The time at which the outstanding digest requests are next considered for a hedge.
    hedge_at: Instant,
    /// The time that this node took to read its page, including the wait for a thread.
    read_time: Duration,
}

impl RangeCoordinator {
    /// Returns the number of range reads that this shard is coordinating.
    pub(crate) fn len(&self) -> usize {
        self.queries.len()
    }

    fn check_capacity(&self) -> Result<(), Failure> {
        if self.queries.len() + self.pending_reads.len() < RANGES_MAX {
            return Ok(());
        }
        let message =
            format!("too many concurrent range reads in this shard (limit: {RANGES_MAX}); retry at a lower rate");
        Err(Failure::overloaded(message, RETRY_AFTER))
    }

    /// Handles a client's range request, by coordinating it here or passing it to the right shard or to an owner.
    pub(crate) fn handle_range(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: Frame<RangeRequest>,
    ) -> Result<(), Failure> {
        validate_range(&frame.body)?;
        let consistency = cx.env().admit_consistency(frame.body.first.table(), frame.body.consistency)?;
        match cx.env_mut().route(source, &frame.body.first, &frame)? {
            Destination::Handled => Ok(()),
            // An owner that is still joining or is unverified prefers another one that is up.
            Destination::Local(partition, hash)
                if !cx.env().should_forward(partition) && !prefers_verified_owner(cx, partition, &frame.header) =>
            {
                self.check_capacity()?;
                cx.env().check_owner_limit(partition)?;
                self.start_range(
                    cx,
                    source,
                    frame.header,
                    RangeRequest { consistency, ..frame.body },
                    (partition, hash),
                )
            }
            // `ForwardToOwner` forwards the request as strict, so this node never coordinates it as a fallback.
            Destination::Local(partition, _) | Destination::Remote(partition) => {
                cx.notify(ShardEvent::ForwardToOwner { source, frame: frame.map(RequestBody::Range), partition });
                Ok(())
            }
        }
    }

    /// Registers a range read and starts reading a page of local rows. Peers are contacted once those rows have been
    /// read.
    fn start_range(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        header: Header,
        request: RangeRequest,
        (partition, hash): (PartitionId, KeyHash),
    ) -> Result<(), Failure> {
        let r = match request.first.table().is_linearizable() {
            true => QuorumSize::MAJORITY,
            false => cx.env().read_quorum(request.first.table(), request.consistency)?.required,
        };
        let owners = *cx.env().owners(partition);
        let local_slot = owners.slot_of(cx.env().view.my_index());
        let local_slot = local_slot.expect("a range is routed here only if this node owns its partition");
        let range = key_range(&request, partition, hash, cx.expiry_time())?;
        let deadline = deadline_of(source, &header);
        self.last_id += 1;
        let query_id = self.last_id;
        let scope = scope_of(&range);
        let run = cx.find_run(&scope);
        let mut page = RangePage::default();
        if let Some(run) = &run {
            page.more = !run.covers(&scope);
        } else {
            let was_unverified = cx.is_key_unverified(partition, &range.from);
            self.read(cx, range.clone(), RangeReader::Local { query_id, was_unverified });
        }
        let is_cached = run.is_some();
        let query = RangeQuery {
            source,
            header,
            request,
            owners,
            local_slot,
            r,
            started_at: cx.now().instant,
            deadline,
            range,
            page,
            run,
            contacted: [local_slot].into_iter().collect(),
            replied: SlotSet::default(),
            timed_out: SlotSet::default(),
            unresponsive: SlotSet::default(),
            counted: SlotSet::default(),
            unchecked: cx.is_unchecked(partition).then_some(local_slot).into_iter().collect(),
            horizon: cx.env().purge.horizon,
            missing_proposers: BTreeSet::new(),
            proposer_candidates: SlotSet::default(),
            mismatched_keys: BTreeSet::new(),
            compared_until: None,
            timeout_at: deadline,
            hedge_at: deadline,
            read_time: Duration::ZERO,
        };
        cx.env_mut().track_request(partition, query.started_at);
        cx.env_mut().record_waits(source, &owners, query.contacted, Step::DiskRead, query.started_at);
        self.queries.insert(query_id, query);
        if is_cached {
            self.compare_page(cx, query_id, false);
        }
        Ok(())
    }

    fn read(&mut self, cx: &mut ShardContext<'_>, range: KeyRange, reader: RangeReader) {
        let read_id = cx.next_read_id();
        let watched = cx.watch_read(scope_of(&range));
        let horizon = cx.env().purge.horizon;
        let was_unchecked = cx.is_unchecked(range.partition);
        self.pending_reads.insert(read_id, PendingRead { reader, watched, horizon, was_unchecked });
        cx.read_range(read_id, range);
    }

    /// Handles the rows that storage has read for a range, by answering the peer or continuing the query that was
    /// waiting for them.
    pub(crate) fn handle_page(
        &mut self,
        cx: &mut ShardContext<'_>,
        read_id: ReadId,
        page: Result<RangePage, ReadError>,
    ) {
        let Some(PendingRead { reader, watched, horizon, was_unchecked }) = self.pending_reads.remove(&read_id) else {
            return;
        };
        let run = page.as_ref().ok().and_then(|page| {
            let mut summary = TombstoneSummary::default();
            for row in page.rows() {
                summary.add(row.hash, row.tombstone?, horizon);
                if cx.is_unsynced(row.key) {
                    return None;
                }
            }
            cx.cache_run(watched, summary, page.rows().next_back()?.key, page.more)
        });
        match (reader, page) {
            (RangeReader::Peer { source, correlation, .. }, Err(error)) => {
                let failure = Failure::new(FailureCode::Unreadable, error.to_string());
                cx.env_mut().reply_failure(source, correlation, &failure);
            }
            (RangeReader::Peer { partition, source, correlation, hash, was_unverified }, Ok(page)) => {
                let unverified = was_unverified || cx.is_unverified(partition) || !cx.env().owns(partition);
                let is_linearizable =
                    |key| ItemKey::parse(key).is_some_and(|(_, address)| address.table().is_linearizable());
                let keys = || page.rows().map(|row| row.key);
                let is_vote = keys().next().is_some_and(is_linearizable);
                let proposer = if is_vote { cx.reported_proposer(partition) } else { None };
                let reply = RangeDigestReply { unverified, keys: digest_reply(&page, hash, horizon), proposer };
                let header = cx.copy_header(Kind::RangeDigestReply, correlation, was_unchecked);
                let bytes = Frame::encode(header, &reply);
                // A matching row of a linearizable item counts as a vote: I17 (votes are durable).
                match is_vote && keys().any(|key| cx.is_unsynced(key)) {
                    true => cx.reply_after_next_fsync(source, bytes),
                    false => cx.env_mut().reply(source, bytes),
                }
            }
            (RangeReader::Local { query_id, .. }, Err(error)) => {
                let Some(query) = self.queries.remove(&query_id) else { return };
                query.fail(cx, Failure::new(FailureCode::Unreadable, error.to_string()));
            }
            (RangeReader::Local { query_id, was_unverified }, Ok(page)) => {
                cx.env_mut().counters.range_rows += page.len() as u64;
                let Some(query) = self.queries.get_mut(&query_id) else { return };
                query.page = page;
                query.run = run;
                self.compare_page(cx, query_id, was_unverified);
            }
        }
    }

    /// Continues a query that has its local page.
    fn compare_page(&mut self, cx: &mut ShardContext<'_>, query_id: u64, was_unverified: bool) {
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

    /// Makes a query treat its tombstones one by one. If they are from the cache, it starts again to read them, and the
    /// result is `true`.
    fn abandon_run(&mut self, cx: &mut ShardContext<'_>, query_id: u64) -> bool {
        let Some(query) = self.queries.get_mut(&query_id) else { return false };
        let Some(run) = query.run.take() else { return false };
        if !query.page.is_empty() {
            return false;
        }
        cx.local_mut().runs_mut().remove(&scope_of(&query.range), &run);
        self.restart(cx, query_id);
        true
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

    /// Handles a coordinator's digest request by starting to read the keys and hashes in its range. The reply is sent
    /// by [`Self::handle_page`].
    pub(crate) fn handle_digest_request(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: Frame,
    ) -> Result<(), Failure> {
        let RangeDigestRequest { partition, from, until, reverse, uses_index, hash, grouping } =
            RangeDigestRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        let header = cx.env_mut().route_peer_partition(source, partition, frame)?;
        let Some(header) = header else { return Ok(()) };
        self.check_capacity()?;
        let correlation = header.correlation;
        let was_unverified = cx.is_key_unverified(partition, &from);
        let limit = usize::MAX;
        let bytes = usize::MAX;
        let now = cx.expiry_time();
        let contents = RangeContents::Hashes;
        let range = KeyRange { partition, from, until, reverse, limit, bytes, contents, uses_index, grouping, now };
        let scope = scope_of(&range);
        if cx.find_run(&scope).is_some_and(|run| run.covers(&scope) && run.summary.digest == hash) {
            let is_vote = TableName::is_linearizable_name(&scope.table);
            let proposer = if is_vote { cx.reported_proposer(partition) } else { None };
            let keys = KeysReply { status: PageStatus::Same, items: Vec::new() };
            let reply = RangeDigestReply { unverified: !cx.env().owns(partition), keys, proposer };
            let header = cx.copy_header(Kind::RangeDigestReply, correlation, cx.is_unchecked(partition));
            cx.env_mut().reply(source, Frame::encode(header, &reply));
        } else {
            self.read(cx, range, RangeReader::Peer { partition, source, correlation, hash, was_unverified });
        }
        Ok(())
    }

    /// Restarts the range reads of `partition` after its replica configuration has changed, or after a lagging peer has
    /// adopted that configuration. See H1 (configurations must match).
    pub(crate) fn restart_partition(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        let query_ids = self.queries.iter().filter(|(_, query)| query.range.partition == partition);
        let query_ids: Vec<u64> = query_ids.map(|(query_id, _)| *query_id).collect();
        for query_id in query_ids {
            self.restart(cx, query_id);
        }
    }

    fn restart(&mut self, cx: &mut ShardContext<'_>, query_id: u64) {
        let Some(RangeQuery { source, header, request, .. }) = self.queries.remove(&query_id) else { return };
        if let Err(failure) = self.handle_range(cx, source, Frame { header, body: request }) {
            cx.env_mut().reply_failure(source, header.correlation, &failure);
        }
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

    /// Fails a range read with `QuorumNotMet`.
    fn fail_range(&mut self, cx: &mut ShardContext<'_>, query_id: u64) {
        let Some(query) = self.queries.remove(&query_id) else { return };
        let elapsed_ms = cx.now().instant.since(query.started_at).as_millis();
        let peers = query.contacted.iter().filter(|slot| *slot != query.local_slot);
        let names: Vec<String> = peers.map(|slot| cx.env().view.name_of(query.owners.peer(slot))).collect();
        let message = format!(
            "read quorum not met: {} of {} to the range read in {elapsed_ms} ms ({} did not reply or may \
             lack acknowledged writes); retry with the same cursor",
            query.trusted().count(),
            plural(query.owners.required(query.r), "reply"),
            names.join(", ")
        );
        cx.env_mut().counters.ranges_failed += 1;
        query.fail(cx, Failure::new(FailureCode::QuorumNotMet, message));
    }

    /// Ends a range read whose quorum is met, and sends the page of results to the client.
    fn finish_range(&mut self, cx: &mut ShardContext<'_>, query_id: u64) {
        let Some(query) = self.queries.remove(&query_id) else { return };
        let ClientPage { items, point_reads, last_sort_key, is_last } = Self::encode_page(cx, &query);
        let latency = cx.now().instant.since(query.started_at);
        cx.env_mut().stats.page_quorum_latency.record_time(latency);
        let counters = &mut cx.env_mut().counters;
        counters.range_items += items.len() as u64;
        counters.range_point_reads += point_reads as u64;
        *(if point_reads == 0 { &mut counters.ranges_matching } else { &mut counters.ranges_differing }) += 1;
        let header = cx.env().response_header(Kind::RangeReply, query.header.correlation);
        let bytes = Frame::encode(header, &EncodedPage { end: is_last, last_sort_key, items });
        cx.observe_latency(query.source);
        cx.env_mut().reply(query.source, bytes);
    }

    /// Builds one page of range results for the client, from the local rows and the differences that other replicas
    /// reported.
    ///
    /// Each item is included, marked for the client to fetch with a get, or skipped because it has no live version. The
    /// page ends early at the last key that all peers in the quorum have compared, after [`POINT_READS_MAX`] marked
    /// items, or at the request's item limit.
    fn encode_page(cx: &ShardContext<'_>, query: &RangeQuery) -> ClientPage {
        // An item takes about as many bytes in the reply as it does in storage.
        let items = EncodedItems::with_capacity(query.page.bytes() + query.page.bytes() / 4);
        let mut page = ClientPage { items, point_reads: 0, last_sort_key: SortKey::new(), is_last: !query.page.more };
        let mut last_sort_key = Cow::default();
        let first = &query.request.first;
        let stripe_from = query.request.stripe_from.as_ref();
        let prefix_len =
            stripe_from.map_or_else(|| ItemKey::prefix_len(first), |from| query.range.from.len() - from.len());
        let policy = cx.env().view.policy(first.table());
        let mut signer = TokenSigner::new(first, &cx.env().view.token_keys);
        let mut returned_group: Option<Vec<u8>> = None;
        for (key, row) in query.merged_keys() {
            let past_compared = query.compared_until.as_ref().is_some_and(|last| query.is_before(last, key));
            if past_compared
                || page.point_reads == POINT_READS_MAX
                || page.items.len() == usize::from(query.request.limit)
            {
                page.is_last = false;
                break;
            }
            // In a stripe range, the position of an item takes the place of its sort key.
            let stripe_item =
                if stripe_from.is_some() { ItemKey::parse(key).map(|(_, address)| address) } else { None };
            let sort_key = match stripe_from {
                Some(_) => stripe_item.as_ref().and(key.get(prefix_len..)).map(Cow::Borrowed),
                None => sort_key_suffix(prefix_len, key),
            };
            let Some(sort_key) = sort_key else { continue };
            if returned_group.as_ref().is_some_and(|prefix| sort_key.starts_with(prefix)) {
                continue;
            }
            last_sort_key = sort_key;
            let mut item_sort: &[u8] = &last_sort_key;
            if let Some(address) = &stripe_item {
                signer = TokenSigner::new(address, &cx.env().view.token_keys);
                item_sort = address.sort();
            }
            let group = || query.request.grouping.as_ref()?.prefix_of(&last_sort_key).map(<[u8]>::to_vec);
            if cx.env().has_bug(InjectedBug::GroupEndsAtTombstone) {
                returned_group = group();
            }
            if cx.env().has_bug(InjectedBug::GroupIgnoresPeerRows) && row.is_none() && group().is_some() {
                continue;
            }
            let needs_point_read = query.mismatched_keys.contains(key) || cx.is_unsynced(key);
            let row = row.filter(|row| !needs_point_read && row.record.len() <= query.record_bytes_max());
            if row.and_then(|row| row.tombstone).is_some_and(|tombstone| !query.lacks_proposer(cx, tombstone.proposal))
            {
                continue;
            }
            let row = row.filter(|row| row.tombstone.is_none());
            if let Some(mut single) = row.and_then(|row| query.decode_single_value(row)) {
                if query.request.without_values {
                    single.value = &[];
                }
                page.items.push_single(&last_sort_key, item_sort, &single, &signer);
                returned_group = group();
                continue;
            }
            // `None` marks the item for a point read.
            let item = row.and_then(|row| query.decode_item(&last_sort_key, row));
            let mut reply =
                item.filter(|item| cx.can_evaluate_expiry(item) && !query.needs_round(cx, item)).map(|item| {
                    let revision = item.register().is_some().then(|| Revision::new(item.hlc().to_bits()).to_token());
                    let mut visible = item.into_visible(cx.expiry_time()).with_policy(policy);
                    visible.live.iter_mut().for_each(|version| query.trim_value(&last_sort_key, version));
                    let context = visible.context.for_formats(cx.env().view.formats);
                    GetReply {
                        token: revision.unwrap_or_else(|| signer.token(&context, item_sort)),
                        versions: visible.live,
                        horizon: Hlc::ZERO,
                    }
                });
            // Owners also seek after a value that has expired or lost to a delete. Omitting it would hide its group.
            let is_absent = reply.take_if(|reply| reply.versions.is_empty()).is_some();
            if is_absent && row.is_none_or(|row| query.range.seek_target(key, row.record).is_none()) {
                continue;
            }
            returned_group = group();
            page.point_reads += usize::from(reply.is_none());
            page.items.push(&last_sort_key, reply.as_ref());
        }
        page.last_sort_key = last_sort_key.into_owned().into();
        // A peer that truncated its list may have more items, so this is not the last page.
        page.is_last &= query.compared_until.is_none();
        // The empty sort key is the smallest, so a reverse range that has reached it is complete.
        page.is_last |= query.request.reverse && page.last_sort_key.is_empty();
        page
    }
}

/// One page of the results of a range read, encoded for the reply to the client.
struct ClientPage {
    items: EncodedItems,
    /// Number of entries in `items` that the client must read with a get.
    point_reads: usize,
    /// The last sort key that was examined, even if its item was skipped. The next page starts after it.
    last_sort_key: SortKey,
    /// Whether the range has no more items after this page.
    is_last: bool,
}

impl RangeQuery {
    /// Returns the counted owners. Those with unchecked copies are included only once all owners count or, in a sloppy
    /// read, have replied, failed or are unresponsive.
    fn trusted(&self) -> SlotSet {
        let is_sloppy = self.request.consistency.is_sloppy();
        let finished = if is_sloppy { self.replied.union(self.unresponsive) } else { self.counted };
        if finished.count() == self.owners.count() { self.counted } else { self.counted.difference(self.unchecked) }
    }

    fn fail(&self, cx: &mut ShardContext<'_>, failure: Failure) {
        let frame = Frame { header: self.header, body: RequestBody::Range(self.request.clone()) };
        if let Err(failure) = forward_after(cx, self.source, frame, self.range.partition, failure) {
            cx.observe_latency(self.source);
            cx.env_mut().reply_failure(self.source, self.header.correlation, &failure);
        }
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

    /// Returns whether `item` is linearizable and the equal copies of the counted owners do not prove its state. Its
    /// proposal may never be chosen or may have a successor, or the owners may have yet to agree on its expiry.
    fn needs_round(&self, cx: &ShardContext<'_>, item: &Siblings) -> bool {
        if item.register().is_none() {
            return false;
        }
        let mut is_confirmed = confirms_read(cx.env(), item);
        if cx.env().has_bug(InjectedBug::RangeIgnoresPromise) {
            is_confirmed = true;
        }
        !is_confirmed
            || self.lacks_proposer(cx, item.proposal_summary())
            || item.versions().iter().any(|version| version.lifetime.expires_at.is_expired(cx.expiry_time()))
    }

    /// Returns whether `proposal` may have a successor that only an uncounted owner has.
    fn lacks_proposer(&self, cx: &ShardContext<'_>, proposal: Option<ProposalSummary>) -> bool {
        let mut horizon = self.horizon;
        if cx.env().has_bug(InjectedBug::TakeHorizonLast) {
            horizon = cx.env().purge.horizon;
        }
        proposal.is_some_and(|proposal| {
            self.missing_proposers.contains(&proposal.proposer)
                && cx.needs_proposer(self.range.partition, proposal, horizon)
        })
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

    /// Returns the item keys that this node or a peer in the read quorum has, in the order of the range. Each key comes
    /// with its local row, if there is one. Only the last key of an agreed run matters.
    fn merged_keys(&self) -> Vec<(&[u8], Option<RangeRow<'_>>)> {
        if let Some(run) = &self.run {
            let tombstone = Some(Tombstone::default());
            let row = RangeRow { key: &run.last, hash: 0, record: &[], is_header: false, tombstone };
            return vec![(row.key, Some(row))];
        }
        let mut keys: Vec<_> = self.page.rows().map(|row| (row.key, Some(row))).collect();
        if self.mismatched_keys.is_empty() {
            return keys;
        }
        let local_keys: BTreeSet<&[u8]> = self.page.rows().map(|row| row.key).collect();
        keys.extend(
            self.mismatched_keys
                .iter()
                .filter(|key| !local_keys.contains(key.as_ref()))
                .map(|key| (key.as_ref(), None)),
        );
        keys.sort_unstable_by(|(a, _), (b, _)| if self.request.reverse { b.cmp(a) } else { a.cmp(b) });
        keys
    }

    /// Returns the size above which an item is left to a point read. A scan holds a page of every stripe at once, so
    /// those pages must not exceed their size by much.
    const fn record_bytes_max(&self) -> usize {
        let is_stripe_with_values = self.request.stripe_from.is_some() && !self.request.without_values;
        (if is_stripe_with_values { self.request.bytes } else { RANGE_BYTES_MAX }) as usize
    }

    /// Decodes a stored item on which the owners in a range read's quorum agree. Returns `None` if it is corrupt.
    fn decode_item(&self, sort_key: &[u8], row: RangeRow<'_>) -> Option<Siblings> {
        if row.is_header {
            return ItemHeader::decode(&Bytes::copy_from_slice(row.record)).ok().map(|header| header.into_parts().0);
        }
        if self.is_confirmed_by_peer() {
            return Siblings::decode_copied(row.record).ok();
        }
        let address = self.request.address_of(SortKey::copy_from_slice(sort_key))?;
        decode_verified_row(&address, row.record).ok()
    }

    /// Fast path of [`Self::decode_item`] for the common case of an item with a single value. Returns `None` if the
    /// caller must use the general path.
    fn decode_single_value<'a>(&self, row: RangeRow<'a>) -> Option<SingleValue<'a>> {
        let is_usable = self.is_confirmed_by_peer() && !row.is_header && self.request.value_prefix.is_none();
        if is_usable { SingleValue::parse(row.record) } else { None }
    }

    /// Removes the part of a verified value that the request does not want.
    fn trim_value(&self, sort_key: &[u8], version: &mut Version) {
        if self.request.without_values {
            version.value = Bytes::new();
        } else if let Some(bytes) = self.request.value_prefix.map(usize::from).filter(|end| *end < version.value.len())
            && let Some(address) = self.request.address_of(SortKey::copy_from_slice(sort_key))
        {
            version.value.truncate(bytes);
            version.origin.checksum = checksum(&address, version.origin.write_id, false, &version.value);
        }
    }

    /// Returns whether the range read's quorum includes a peer, in which case local rows that match the peer's need no
    /// checksum verification.
    ///
    /// Every replica verifies a value's checksum before storing it. If a peer has stored a record with the same hash,
    /// the local one cannot have been corrupted since.
    fn is_confirmed_by_peer(&self) -> bool {
        self.counted.iter().any(|slot| slot != self.local_slot)
    }

    /// Returns whether `key` comes before `other` in the direction of the range.
    fn is_before(&self, key: &[u8], other: &[u8]) -> bool {
        if self.request.reverse { key > other } else { key < other }
    }

    /// Compares a peer's keys and hashes with the local rows of a range read, and adds the keys that differ to
    /// `mismatched_keys`.
    ///
    /// Returns `false` if the reply must not count toward the quorum, because it is truncated and lists no keys.
    fn record_differences(&mut self, remote: KeysReply) -> bool {
        let until = match remote.status {
            PageStatus::Same => return true,
            PageStatus::All => None,
            PageStatus::More => match remote.items.last() {
                Some((last, _)) => Some(last.clone()),
                None => return false,
            },
        };
        let remote: BTreeMap<Bytes, u64> = remote.items.into_iter().collect();
        let is_compared = |key: &[u8]| until.as_ref().is_none_or(|last| !self.is_before(last, key));
        // Find the local rows that the peer lacks or has with another hash, and then the keys that only the peer has.
        let differs = |row: &RangeRow<'_>| match remote.get(row.key) {
            Some(hash) => *hash != row.hash,
            None => !is_purgeable(row, self.horizon),
        };
        let local_rows = self.page.rows().filter(|row| is_compared(row.key) && differs(row));
        let mut mismatched: Vec<Bytes> = local_rows.map(|row| Bytes::copy_from_slice(row.key)).collect();
        let local_keys: BTreeSet<&[u8]> = self.page.rows().map(|row| row.key).collect();
        let in_range = |key: &&Bytes| **key >= self.range.from && **key < self.range.until;
        mismatched.extend(remote.keys().filter(in_range).filter(|key| !local_keys.contains(key.as_ref())).cloned());
        self.mismatched_keys.extend(mismatched);
        if let Some(last) = until
            && self.compared_until.as_ref().is_none_or(|current| self.is_before(&last, current))
        {
            self.compared_until = Some(last);
        }
        true
    }

    /// Builds the request that asks another replica to compare its rows with the local page.
    ///
    /// If the page ends before the range does, the request covers only the keys up to the last local row, so that both
    /// nodes hash the same interval.
    fn digest_request(&self) -> RangeDigestRequest {
        let KeyRange { partition, mut from, mut until, reverse, grouping, .. } = self.range.clone();
        if let Some(run) = &self.run {
            from = run.from.clone();
            until = run.until.clone();
        } else if self.page.more
            && let Some(last) = self.page.rows().next_back()
        {
            match reverse {
                true => from = Bytes::copy_from_slice(last.key),
                false => until = [last.key, &[0]].concat().into(),
            }
        }
        let hash = self.run.as_ref().map_or_else(|| hash_of(&self.page, self.horizon), |run| run.summary.digest);
        RangeDigestRequest { partition, from, until, reverse, uses_index: self.page.suits_index, hash, grouping }
    }
}

/// Validates the limits and bounds of a range request.
fn validate_range(request: &RangeRequest) -> Result<(), Failure> {
    let invalid = |message: String| Err(Failure::new(FailureCode::BadInput, message));
    if request.limit == 0 || request.limit > RANGE_ITEMS_MAX {
        return invalid(format!("invalid page limit {}; use 1 to {RANGE_ITEMS_MAX} items", request.limit));
    }
    if request.bytes > RANGE_BYTES_MAX {
        return invalid(format!("page size of {} bytes is too large; the limit is {RANGE_BYTES_MAX}", request.bytes));
    }
    if request.reverse && request.grouping.is_some() {
        return invalid("a reverse range with a delimiter is not supported; read in ascending order".to_owned());
    }
    let is_by_key = request.grouping.as_ref().map(|grouping| *grouping == Grouping::BY_KEY);
    if is_by_key.is_some_and(|is_by_key| is_by_key != request.stripe_from.is_some()) {
        return invalid("invalid grouping; group a stripe by key, and the items of a key by a delimiter".to_owned());
    }
    if let Some(from) = &request.stripe_from {
        if request.first.table().stripes().is_none() || request.reverse || request.after_first {
            return invalid("invalid stripe range; read an ordered table in ascending order".to_owned());
        }
        if from.len().max(request.until.len()) > ITEM_KEY_BYTES_MAX {
            return invalid(format!(
                "a bound of the stripe range is too long; the limit is {ITEM_KEY_BYTES_MAX} bytes"
            ));
        }
    }
    if !request.until.is_empty() && *request.lower_bound() > request.until {
        return invalid("invalid range: the lower bound is greater than the upper bound".to_owned());
    }
    Ok(())
}

/// Converts a request into a read of a half-open range of storage keys.
fn key_range(
    request: &RangeRequest,
    partition: PartitionId,
    hash: KeyHash,
    now: WallTime,
) -> Result<KeyRange, Failure> {
    let (from, until) = storage_bounds(request, hash)?;
    Ok(KeyRange {
        partition,
        from,
        until,
        reverse: request.reverse,
        limit: usize::from(request.limit),
        bytes: request.bytes as usize,
        contents: if request.without_values { RangeContents::Headers } else { RangeContents::Records },
        uses_index: false,
        grouping: request.grouping.clone(),
        now,
    })
}

fn storage_bounds(request: &RangeRequest, hash: KeyHash) -> Result<(Bytes, Bytes), Failure> {
    let first = &request.first;
    if let Some(from) = &request.stripe_from {
        let prefix = ItemKey::stripe_prefix(first.table(), hash);
        let at = |position: &[u8]| Bytes::from([prefix.as_slice(), position].concat());
        return Ok((at(from), if request.until.is_empty() { end_of_prefix(&prefix) } else { at(&request.until) }));
    }
    let from = ItemKey::new(first, hash);
    // Appending a zero byte gives the next possible key, which makes the lower bound exclusive.
    let from =
        if request.after_first { [from.as_bytes().as_ref(), &[0]].concat().into() } else { from.as_bytes().clone() };
    let until = if request.until.is_empty() {
        ItemKey::upper_bound(first, hash)
    } else {
        let last = Address::new(first.table().as_bytes().clone(), first.key().clone(), request.until.clone());
        let last = last.map_err(|error| Failure::new(FailureCode::TooLarge, error.to_string()))?;
        ItemKey::new(&last, hash).as_bytes().clone()
    };
    Ok((from, until))
}

/// Builds a replica's reply to the coordinator of a range read. The reply reports a match if `page` holds all local
/// rows in the range and they hash to the coordinator's `hash`. Otherwise it lists the key and hash of every row in
/// `page`, except for the purgeable tombstones that do not mark its end.
fn digest_reply(page: &RangePage, hash: u64, horizon: Hlc) -> KeysReply {
    if !page.more && hash_of(page, horizon) == hash {
        return KeysReply { status: PageStatus::Same, items: Vec::new() };
    }
    let status = if page.more { PageStatus::More } else { PageStatus::All };
    let mut rows = page.rows();
    let last = if page.more { rows.next_back() } else { None };
    let listed = rows.filter(|row| !is_purgeable(row, horizon)).chain(last);
    KeysReply { status, items: listed.map(|row| (Bytes::copy_from_slice(row.key), row.hash)).collect() }
}

/// Returns the hash that owners compare. For a page of tombstones, it is the digest of their [`TombstoneSummary`].
fn hash_of(page: &RangePage, horizon: Hlc) -> u64 {
    page.rows().filter(|row| !is_purgeable(row, horizon)).map(|row| row.hash).fold(0, u64::wrapping_add)
}

fn is_purgeable(row: &RangeRow<'_>, horizon: Hlc) -> bool {
    row.tombstone.is_some_and(|tombstone| tombstone.is_purgeable(horizon))
}

fn scope_of(range: &KeyRange) -> RunScope {
    RunScope {
        kind: if range.reverse { RunKind::ReverseRange } else { RunKind::Range },
        partition: range.partition,
        table: range.from.slice_ref(ItemKey::table_of(&range.from)),
        from: range.from.clone(),
        until: range.until.clone(),
    }
}

const _: () = assert!(RANGE_ROWS_MAX >= RANGE_ITEMS_MAX as usize, "a storage page must fit the largest client page");
