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
//!
//! # Submodules
//!
//! This file holds the state of a range read. It starts, restarts and ends queries, and reads pages from storage.
//!
//! | Module        | Contents                                                               |
//! |---------------|------------------------------------------------------------------------|
//! | `bounds`      | Validating a request and translating it to storage keys (step 1)       |
//! | `quorum`      | Choosing the owners to ask, counting their replies, hedging (step 2)   |
//! | `replica`     | Answering the digest request of another coordinator (step 3)           |
//! | `digest`      | The hash that owners compare, and the keys at which their pages differ |
//! | `client_page` | The page that the client receives (step 4)                             |

mod bounds;
mod client_page;
mod digest;
mod quorum;
mod replica;

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::replica::{ItemKey, KeyRange, RangePage, ReadError, ReadId};
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{ActorId, Hlc, Instant, PartitionId, QuorumSize, plural};
use quorate_protocol::version::TombstoneSummary;
use quorate_protocol::wire::{EncodedPage, Failure, FailureCode, Frame, Header, Kind, RangeRequest, RequestBody, Step};

use self::bounds::{key_range, validate_range};
use self::client_page::ClientPage;
use self::replica::PeerRead;
use super::forward_after;
use crate::env::{Destination, Owners, RETRY_AFTER, Source, deadline_of};
use crate::local::{RunKind, RunScope, ShardContext, ShardEvent, TombstoneRun, WatchedRead};
use crate::quorum::{Slot, SlotSet};

/// Limit on a shard's range queries plus its pending range reads from storage, including reads for peers. A query
/// counts twice until it has read its page.
const RANGES_MAX: usize = 512;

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
    /// A peer that coordinates a range read and wants to compare results.
    Peer(PeerRead),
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
            (RangeReader::Peer(read), page) => read.reply(cx, page, horizon, was_unchecked),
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
        let ClientPage { items, point_reads, last_sort_key, is_last } = query.encode_page(cx);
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
}

impl RangeQuery {
    fn fail(&self, cx: &mut ShardContext<'_>, failure: Failure) {
        let frame = Frame { header: self.header, body: RequestBody::Range(self.request.clone()) };
        if let Err(failure) = forward_after(cx, self.source, frame, self.range.partition, failure) {
            cx.observe_latency(self.source);
            cx.env_mut().reply_failure(self.source, self.header.correlation, &failure);
        }
    }

    /// Returns whether `key` comes before `other` in the direction of the range.
    fn is_before(&self, key: &[u8], other: &[u8]) -> bool {
        if self.request.reverse { key > other } else { key < other }
    }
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
