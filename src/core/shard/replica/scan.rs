//! Scans, which list the item keys of a partition page by page from a quorum of its owners.
//!
//! An acknowledged write is on W of N owners, so any N - W + 1 owners include one that has it. The coordinator queries
//! all owners under its replica configuration (H1) and replies once that many in each replica set have responded (H2).
//! The merged page ends at the smallest last key among the pages that have more keys:
//!
//! ```text
//!   owner 0:  a   c   | more        merged page:  a b c | more
//!   owner 1:  a b   e | end
//! ```
//!
//! An item has a hash only if all of those owners report the same one: I20 (scans hide no writes).
//!
//! # Tombstones
//!
//! If the request allows it, the merged page omits the tombstones that those owners agree on: I41 (only agreed deletes
//! are skipped). It keeps its last key if more follow, because that is the cursor. Only the coordinator reads the
//! records of linearizable items, to see whether they are at rest and need their proposer. Equal hashes prove the same
//! of the other copies.
//!
//! The other owners send one digest in place of their deleted items. If it is that of the coordinator's own, the
//! coordinator knows the owner's full page. Otherwise it asks that owner for a full page.
//!
//! # Limitations
//!
//! An item that exists only in hints is not listed until they have been delivered.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::merkle::{ListedItem, index_order};
use quorate_protocol::register::ProposalSummary;
use quorate_protocol::replica::{ItemKey, RANGE_ROWS_MAX, ReadError, ReadId, ScanPage, ScanRange};
use quorate_protocol::types::{ActorId, Hlc, Instant, PartitionId, QuorumSize, TableName};
use quorate_protocol::version::Tombstone;
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{
    Failure, FailureCode, Frame, Kind, ScanReply, ScanRequest, ScannedItem, ShortScanReply, Step,
};

use crate::env::{
    Correlation, InjectedBug, Output, Owners, RETRY_AFTER, ShardEnv, Source, deadline_of, decode_failure, remaining_ms,
};
use crate::local::{RunKind, RunScope, ShardContext, ShardEvent, TombstoneRun, WatchedRead};
use crate::quorum::{JointQuorum, QuorumStatus, Slot, SlotSet};
use crate::requests::forward_after;

/// Maximum number of keys in a scan page. That is about 64 KiB of typical keys, and bounds the work of the read pool.
const SCAN_KEYS_MAX: usize = 1_024;
/// Maximum number of concurrent scans per shard, counting both coordinated scans and local reads.
const SCANS_MAX: usize = 512;
/// The time that a scan waits for its own page or for a proposer, without which the client must get each tombstone.
const TOMBSTONE_WAIT: Duration = Duration::from_millis(100);

/// The state machine that coordinates and serves listings of a partition's keys.
#[derive(Debug, Default)]
pub(crate) struct Scans {
    coordinated: BTreeMap<u64, CoordinatedScan>,
    reads: BTreeMap<ReadId, PageRead>,
    last_id: u64,
}

/// A read of a page from the local digest index.
#[derive(Debug)]
struct PageRead {
    requester: ScanRequester,
    partition: PartitionId,
    table: Bytes,
    /// The incarnation of the local copy when the read began.
    incarnation: u64,
    watched: Option<WatchedRead>,
}

/// The recipient of a page of local keys: a scan that this shard coordinates, or a remote sender.
#[derive(Debug)]
enum ScanRequester {
    Local(u64),
    Remote { source: Source, correlation: u64, is_short: bool },
}

/// A listing of a partition's keys for which this shard is collecting pages from a quorum of owners.
#[derive(Debug)]
struct CoordinatedScan {
    source: Source,
    /// The original request frame, kept to restart the scan if the owners change.
    frame: Frame,
    request: ScanRequest,
    owners: Owners,
    quorums: JointQuorum,
    started_at: Instant,
    counted: SlotSet,
    failed: SlotSet,
    pages: Vec<ScanReply>,
    /// The replies that are not counted yet, because their digests await the local page.
    replies: Vec<(Slot, ShortScanReply)>,
    local: LocalTombstones,
    /// The purge horizon at the start. A later one says nothing about copies that were read before it.
    horizon: Hlc,
    /// The proposer IDs of the counted owners.
    proposers: BTreeSet<ActorId>,
    /// The end of the [`TOMBSTONE_WAIT`], while it runs.
    wait_until: Option<Instant>,
    has_waited: bool,
}

/// The deleted items in the coordinator's own page.
#[derive(Debug, Default)]
struct LocalTombstones {
    /// The items that an owner with the same page omits from a [`ShortScanReply`].
    items: Vec<ScannedItem>,
    /// The tombstones among them, by the hashes of their records.
    by_hash: BTreeMap<u64, Tombstone>,
    /// The proposals of those tombstones that need another owner.
    proposals: Vec<ProposalSummary>,
    /// The run that stands for the items, if the page is from the cache.
    cached: Option<(RunScope, TombstoneRun)>,
}

impl LocalTombstones {
    /// Returns the full page of an owner, or `None` if the items that it has omitted are not the local ones. The items
    /// of a cached run stay omitted.
    fn restore(&self, reply: ShortScanReply) -> Option<ScanReply> {
        let ShortScanReply { digest, mut page, .. } = reply;
        if let Some((_, run)) = &self.cached {
            return (digest == run.digest).then_some(page);
        }
        if digest == 0 {
            return Some(page);
        }
        let listed: BTreeSet<&Bytes> = page.items.iter().map(|item| &item.key).collect();
        let end = if page.more { page.items.last().map(|last| index_order(&last.key)) } else { None };
        let covered = self.items.partition_point(|item| end.is_none_or(|end| index_order(&item.key) < end));
        let omitted: Vec<_> =
            self.items.iter().take(covered).filter(|item| !listed.contains(&item.key)).cloned().collect();
        if digest != digest_of(&omitted) {
            return None;
        }
        page.items.extend(omitted);
        page.items.sort_by(|a, b| index_order(&a.key).cmp(&index_order(&b.key)));
        Some(page)
    }
}

impl Scans {
    /// Returns the number of coordinated scans plus the number of local scan reads in progress.
    pub(crate) fn len(&self) -> usize {
        self.coordinated.len() + self.reads.len()
    }

    pub(crate) fn accept(&mut self, cx: &mut ShardContext<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        let request = ScanRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        let partition = request.partition;
        let range = range_of(&request)?;
        let Some(frame) = cx.env_mut().route_to_shard(source, partition, frame)? else { return Ok(()) };
        if self.len() >= SCANS_MAX {
            let message =
                format!("too many concurrent scans in this shard (limit: {SCANS_MAX}); retry at a lower rate");
            return Err(Failure::overloaded(message, RETRY_AFTER));
        }
        if !request.use_quorum {
            return self.serve(cx, source, frame, partition, range);
        }
        if !cx.env().owns(partition) {
            cx.notify(ShardEvent::ForwardToOwner { source, frame, partition });
            return Ok(());
        }
        cx.env().check_owner_limit(partition)?;
        self.coordinate(cx, source, frame, request, range);
        Ok(())
    }

    /// Lists the keys in this node's own copy of a partition, without a quorum.
    fn serve(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: Frame,
        partition: PartitionId,
        range: ScanRange,
    ) -> Result<(), Failure> {
        let from_peer = frame.header.forwarded();
        if from_peer && cx.env_mut().reject_if_stale(source, &frame.header, partition) {
            return Ok(());
        }
        let Some(header) = cx.env_mut().route_partition(source, partition, frame)? else { return Ok(()) };
        // The sender relies on this list (I4). A peer counts a joining owner only toward its pending set, but a client
        // cannot make that distinction.
        if cx.is_table_unverified(partition, &range.table) || !from_peer && cx.env().is_catching_up(partition) {
            return Err(unverified_failure(partition));
        }
        let correlation = header.correlation;
        let is_short = header.is_short_scan();
        let range = ScanRange { rows_max: if is_short { RANGE_ROWS_MAX } else { 0 }, ..range };
        let scope = scope_of(RunKind::PeerScan, partition, &range);
        match scope.as_ref().and_then(|scope| Some((scope, cx.find_run(scope)?))) {
            Some((scope, run)) => reply_short(cx, source, correlation, partition, run.digest, page_of(scope, &run)),
            None => self.read(cx, partition, range, scope, ScanRequester::Remote { source, correlation, is_short }),
        }
        Ok(())
    }

    fn read(
        &mut self,
        cx: &mut ShardContext<'_>,
        partition: PartitionId,
        range: ScanRange,
        scope: Option<RunScope>,
        requester: ScanRequester,
    ) {
        let id = cx.next_read_id();
        let watched = scope.map(|scope| cx.watch_read(scope));
        let incarnation = cx.local().incarnation(partition);
        self.reads.insert(id, PageRead { requester, partition, table: range.table.clone(), incarnation, watched });
        cx.start_scan(id, partition, &range);
        cx.scan(id, partition, range);
    }

    /// Starts a quorum scan by querying all owners concurrently. Listing keys is cheap compared with reading the items,
    /// and an unresponsive owner then causes no delay.
    fn coordinate(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: Frame,
        request: ScanRequest,
        range: ScanRange,
    ) {
        self.last_id += 1;
        let scan_id = self.last_id;
        let partition = request.partition;
        let owners = *cx.env().owners(partition);
        let is_verified = !cx.is_table_unverified(partition, &range.table);
        let with_tombstones = frame.header.omits_tombstones();
        let is_short = with_tombstones && is_verified;
        let range = ScanRange { rows_max: if is_short { RANGE_ROWS_MAX } else { 0 }, with_tombstones, ..range };
        let mut scan = CoordinatedScan {
            source,
            frame,
            quorums: owners.quorums(scan_quorum(cx.env(), &request)),
            request: ScanRequest { use_quorum: false, ..request },
            owners,
            started_at: cx.now().instant,
            counted: SlotSet::default(),
            failed: SlotSet::default(),
            pages: Vec::new(),
            replies: Vec::new(),
            local: LocalTombstones::default(),
            horizon: cx.env().purge.horizon,
            proposers: BTreeSet::new(),
            wait_until: None,
            has_waited: false,
        };
        for (slot, peer) in owners.slots().zip(owners.peers()) {
            match peer == cx.env().view.my_index() {
                true if is_verified => {
                    let scope = scope_of(RunKind::CoordinatedScan, partition, &range);
                    if let Some((scope, run)) =
                        scope.as_ref().and_then(|scope| Some((scope.clone(), cx.find_run(scope)?)))
                    {
                        scan.count(slot, page_of(&scope, &run));
                        scan.local.proposals.clone_from(&run.proposals);
                        scan.local.cached = Some((scope, run));
                    } else {
                        self.read(cx, partition, range.clone(), scope, ScanRequester::Local(scan_id));
                    }
                }
                false if cx.env().peers.is_up(peer) => scan.request_page(cx, scan_id, slot, is_short),
                _ => scan.failed.insert(slot),
            }
        }
        self.advance(cx, scan_id, scan);
    }

    /// Handles a page of keys that the storage has read for a scan.
    pub(crate) fn handle_page(&mut self, cx: &mut ShardContext<'_>, id: ReadId, page: Result<ScanPage, ReadError>) {
        let Some(PageRead { requester, partition, table, incarnation, watched }) = self.reads.remove(&id) else {
            return;
        };
        // The partition may have been dropped, created again or found to be corrupt before it was read.
        let is_intact = cx.env().owns(partition)
            && !cx.is_unverified(partition)
            && cx.local().incarnation(partition) == incarnation;
        let page = match page {
            Ok(ScanPage { items, tombstones, more }) if is_intact => {
                if items.is_empty() && !more {
                    cx.finish_empty_scan(id, partition, &table);
                }
                Ok((ScanReply { more, items: items.into_iter().map(|row| describe(cx, row)).collect() }, tombstones))
            }
            Ok(_) => Err(unverified_failure(partition)),
            Err(error) => Err(Failure::new(FailureCode::Unreadable, error.to_string())),
        };
        if let (Some(read), Ok((page, tombstones))) = (watched, &page) {
            let rows = page.items.iter().enumerate().map(|(index, item)| {
                let listed = is_deleted(item).then(Tombstone::default);
                (item.key.as_ref(), tombstones.get(index).copied().unwrap_or(listed))
            });
            cx.cache_run(read, rows, page.more, || shorten(page.clone()).0);
        }
        match (requester, page) {
            (ScanRequester::Local(scan_id), page) => {
                let Some(mut scan) = self.coordinated.remove(&scan_id) else { return };
                match (scan.owners.slot_of(cx.env().view.my_index()), page) {
                    (Some(slot), Ok((page, _))) if !scan.frame.header.omits_tombstones() => scan.count(slot, page),
                    (Some(slot), Ok((page, tombstones))) => scan.count_local(cx, slot, page, tombstones),
                    (Some(slot), Err(_)) => scan.failed.insert(slot),
                    (None, _) => {}
                }
                self.advance(cx, scan_id, scan);
            }
            (ScanRequester::Remote { source, correlation, is_short: true }, Ok((page, _))) => {
                let (digest, page) = shorten(page);
                reply_short(cx, source, correlation, partition, digest, page);
            }
            (ScanRequester::Remote { source, correlation, .. }, Ok((page, _))) => {
                let header = cx.env().response_header(Kind::ScanReply, correlation);
                cx.env_mut().reply(source, Frame::encode(header, &page));
            }
            (ScanRequester::Remote { source, correlation, .. }, Err(failure)) => {
                cx.env_mut().reply_failure(source, correlation, &failure);
            }
        }
    }

    /// Handles another owner's response to a scan. `frame` is `None` if the request failed.
    pub(crate) fn handle_response(
        &mut self,
        cx: &mut ShardContext<'_>,
        peer: PeerIndex,
        scan_id: u64,
        frame: Option<&Frame>,
    ) {
        // After a configuration mismatch, the scan is restarted once both nodes have the same configuration.
        if frame.and_then(Frame::kind) == Some(Kind::ReplicaConfigReply) {
            return;
        }
        let Some(mut scan) = self.coordinated.remove(&scan_id) else { return };
        let decode = |frame: &Frame| {
            if frame.header.is_short_scan() {
                return ShortScanReply::decode_for(&scan.request, frame.body.clone()).ok();
            }
            let page = ScanReply::decode_for(&scan.request, frame.body.clone()).ok()?;
            Some(ShortScanReply { digest: 0, proposer: None, page })
        };
        let reply = frame.filter(|frame| frame.kind() == Some(Kind::ScanReply)).and_then(decode);
        match (scan.owners.slot_of(peer).filter(|slot| scan.is_pending(*slot)), reply) {
            (None, _) => {}
            (Some(slot), None) => scan.failed.insert(slot),
            (Some(slot), Some(reply)) => scan.replies.push((slot, reply)),
        }
        self.advance(cx, scan_id, scan);
    }

    fn advance(&mut self, cx: &mut ShardContext<'_>, scan_id: u64, mut scan: CoordinatedScan) {
        let local_slot = scan.owners.slot_of(cx.env().view.my_index());
        let may_wait = scan.frame.header.omits_tombstones() && !scan.has_waited;
        let awaits_local = may_wait && local_slot.is_some_and(|slot| scan.is_pending(slot));
        for (slot, reply) in std::mem::take(&mut scan.replies) {
            let proposer = reply.proposer;
            if !scan.is_pending(slot) {
                continue;
            }
            if reply.digest != 0 && awaits_local {
                scan.replies.push((slot, reply));
            } else if let Some(page) = scan.local.restore(reply) {
                scan.count(slot, page);
                if let Some(proposer) = proposer {
                    cx.record_peer_proposer(scan.request.partition, scan.owners.peer(slot), proposer);
                    scan.proposers.insert(proposer);
                }
            } else if scan.local.cached.is_some() {
                return self.start_again(cx, scan);
            } else {
                scan.request_page(cx, scan_id, slot, false);
            }
        }
        let now = cx.now().instant;
        let pending = scan.owners.slots().filter(|slot| scan.is_pending(*slot)).collect();
        cx.env_mut().record_waits(scan.source, &scan.owners, pending, Step::DiskRead, now);
        let status = scan.quorums.status(scan.counted, scan.failed);
        let must_wait = match status {
            QuorumStatus::Failed => return scan.fail(cx),
            QuorumStatus::Pending => !scan.replies.is_empty(),
            QuorumStatus::Met if awaits_local => scan.pages.iter().flat_map(|page| &page.items).any(is_deleted),
            QuorumStatus::Met => may_wait && scan.awaits_proposer(cx),
        };
        if must_wait && scan.wait_until.is_none() {
            scan.wait_until = Some(now.after(TOMBSTONE_WAIT.min(scan.deadline().since(now) / 2)));
        }
        if must_wait || status == QuorumStatus::Pending {
            self.coordinated.insert(scan_id, scan);
        } else if scan.local.cached.is_some()
            && scan.local.proposals.iter().any(|proposal| scan.lacks_proposer(cx, *proposal))
        {
            self.start_again(cx, scan);
        } else {
            cx.env_mut().stats.page_quorum_latency.record_time(now.since(scan.started_at));
            let page = scan.take_page(cx);
            let header = cx.env().response_header(Kind::ScanReply, scan.frame.header.correlation);
            cx.env_mut().reply(scan.source, Frame::encode(header, &page));
        }
    }

    /// Starts a scan again, without the cached run that it may have used.
    fn start_again(&mut self, cx: &mut ShardContext<'_>, scan: CoordinatedScan) {
        if let Some((scope, run)) = &scan.local.cached {
            cx.local_mut().runs_mut().remove(scope, run);
        }
        let correlation = scan.frame.header.correlation;
        if let Err(failure) = self.accept(cx, scan.source, scan.frame) {
            cx.env_mut().reply_failure(scan.source, correlation, &failure);
        }
    }

    /// Restarts the scans of `partition` after this node or a peer adopted a new replica configuration.
    pub(crate) fn restart(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        let affected: Vec<_> = self.coordinated.extract_if(.., |_, scan| scan.request.partition == partition).collect();
        for (_, scan) in affected {
            self.start_again(cx, scan);
        }
    }

    /// Returns the time at which [`Self::handle_tick`] must next be called.
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.coordinated.values().map(CoordinatedScan::wake_at).min()
    }

    /// Fails the scans whose deadline has passed, and continues those that have waited long enough.
    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        let now = cx.now().instant;
        let due: Vec<_> = self.coordinated.extract_if(.., |_, scan| scan.wake_at() <= now).collect();
        for (scan_id, mut scan) in due {
            if scan.deadline() <= now {
                scan.fail(cx);
            } else {
                scan.wait_until = None;
                scan.has_waited = true;
                self.advance(cx, scan_id, scan);
            }
        }
    }
}

impl CoordinatedScan {
    /// Asks another owner for its page. A full page that tombstones may fill has as many keys as possible.
    fn request_page(&self, cx: &mut ShardContext<'_>, scan_id: u64, slot: Slot, is_short: bool) {
        let partition = self.request.partition;
        let correlation = Correlation::scan(scan_id);
        let budget = remaining_ms(cx.now(), self.deadline());
        let mut header = cx.env().request_header(Kind::Scan, correlation, budget, partition).as_forwarded();
        let mut request = self.request.clone();
        if is_short {
            header = header.as_short_scan();
        } else if !self.local.items.is_empty() {
            request.limit = u16::MAX;
        }
        let bytes = Frame::encode(header, &request);
        let peer = self.owners.peer(slot);
        let now = cx.now().instant;
        cx.env_mut().sent.insert(correlation, peer, now);
        cx.env_mut().outbox.push(Output::Send { peer, partition, correlation, bytes });
    }

    fn is_pending(&self, slot: Slot) -> bool {
        !self.counted.union(self.failed).contains(slot)
    }

    fn count(&mut self, slot: Slot, page: ScanReply) {
        self.counted.insert(slot);
        self.pages.push(page);
    }

    fn count_local(&mut self, cx: &ShardContext<'_>, slot: Slot, page: ScanReply, tombstones: Vec<Option<Tombstone>>) {
        self.local.items = page.items.iter().filter(|item| is_deleted(item)).cloned().collect();
        self.local.by_hash =
            page.items.iter().zip(tombstones).filter_map(|(item, tombstone)| item.hash.zip(tombstone)).collect();
        let proposals = self.local.by_hash.values().filter_map(|tombstone| tombstone.proposal);
        self.local.proposals = proposals.filter(|proposal| self.lacks_proposer(cx, *proposal)).collect();
        self.count(slot, page);
    }

    /// Returns whether `proposal` may have a successor that only an uncounted owner has: I24 (reads settle writes).
    fn lacks_proposer(&self, cx: &ShardContext<'_>, proposal: ProposalSummary) -> bool {
        cx.needs_proposer(self.request.partition, proposal, self.horizon)
            && !self.proposers.contains(&proposal.proposer)
    }

    /// Returns whether an owner that has yet to reply may be a proposer that the scan lacks.
    fn awaits_proposer(&self, cx: &ShardContext<'_>) -> bool {
        let missing = self.local.proposals.iter().filter(|proposal| self.lacks_proposer(cx, **proposal));
        let missing: BTreeSet<ActorId> = missing.map(|proposal| proposal.proposer).collect();
        missing.into_iter().any(|proposer| {
            cx.proposer_candidates(self.request.partition, proposer).iter().any(|slot| self.is_pending(slot))
        })
    }

    /// Merges the counted pages, and omits the agreed tombstones. If some owners have more items to send, the result
    /// stops at the earliest point where one of their pages ends.
    fn take_page(&mut self, cx: &ShardContext<'_>) -> ScanReply {
        let pages = std::mem::take(&mut self.pages).into_iter();
        let mut page = pages.reduce(|a, b| merge_pair(cx.env(), a, b)).expect("a quorum has at least one owner");
        // The quorum of a scan of all tables can be smaller.
        let is_majority = self.owners.quorums(QuorumSize::MAJORITY).missing(self.counted).0 == 0;
        let cursor = if page.more { page.items.pop() } else { None };
        if cx.env().has_bug(InjectedBug::OmitDisputedTombstone) {
            page.items.retain(|item| self.local.items.iter().all(|deleted| deleted.key != item.key));
        }
        page.items.retain(|item| {
            let tombstone = item.hash.and_then(|hash| self.local.by_hash.get(&hash));
            tombstone.is_none_or(|tombstone| {
                tombstone.proposal.is_some_and(|proposal| !is_majority || self.lacks_proposer(cx, proposal))
            })
        });
        page.items.extend(cursor);
        page.more |= page.items.len() > limit_of(&self.request);
        page.items.truncate(limit_of(&self.request));
        page
    }

    fn wake_at(&self) -> Instant {
        self.wait_until.unwrap_or_else(|| self.deadline())
    }

    fn deadline(&self) -> Instant {
        deadline_of(self.source, &self.frame.header)
    }

    fn fail(&self, cx: &mut ShardContext<'_>) {
        let env = cx.env();
        let has_failed = self.quorums.status(self.counted, self.failed) == QuorumStatus::Failed;
        let missing = if has_failed { self.failed } else { self.quorums.slots().difference(self.counted) };
        let names: Vec<String> = missing.iter().map(|slot| env.view.name_of(self.owners.peer(slot))).collect();
        let message = format!(
            "read quorum not met: a complete scan needs {} of the owners of partition {} ({} did not reply or may \
             lack acknowledged writes); retry when more nodes are up",
            self.owners.required(scan_quorum(env, &self.request)),
            self.request.partition,
            names.join(", ")
        );
        let failure = Failure::new(FailureCode::QuorumNotMet, message);
        if let Err(failure) = forward_after(cx, self.source, &self.frame, self.request.partition, failure) {
            cx.env_mut().reply_failure(self.source, self.frame.header.correlation, &failure);
        }
    }
}

/// Returns the number of owners that a scan needs. It uses the cluster's default W, because the scanning client's own W
/// does not apply to other clients' writes.
pub(super) fn scan_quorum(env: &ShardEnv, request: &ScanRequest) -> QuorumSize {
    if env.has_bug(InjectedBug::ScanWithoutQuorum) {
        return QuorumSize::Count(1);
    }
    // Linearizable items are written to a majority, whatever W is.
    match TableName::new(request.table.clone()) {
        Ok(table) if table.is_linearizable() => QuorumSize::MAJORITY,
        _ => env.view.scan_quorum(),
    }
}

/// Converts a row of the local digest index for a reply.
fn describe(cx: &ShardContext<'_>, row: ListedItem) -> ScannedItem {
    let item = ScannedItem::from(row);
    // A power loss can undo a write that awaits its fsync, and the client would then read an older record.
    if cx.is_unsynced(&item.key) { ScannedItem { hash: None, ..item } } else { item }
}

/// Returns whether one owner's item is deleted, intact and fsynced.
fn is_deleted(item: &ScannedItem) -> bool {
    !item.live && item.hash.is_some()
}

fn digest_of(items: &[ScannedItem]) -> u64 {
    items.iter().filter_map(|item| item.hash).fold(0, u64::wrapping_add)
}

/// Returns the digest and the page of a [`ShortScanReply`].
fn shorten(mut page: ScanReply) -> (u64, ScanReply) {
    let cursor = if page.more { page.items.pop() } else { None };
    let (omitted, mut items): (Vec<_>, Vec<_>) = page.items.into_iter().partition(is_deleted);
    items.extend(cursor);
    (digest_of(&omitted), ScanReply { more: page.more, items })
}

fn reply_short(
    cx: &mut ShardContext<'_>,
    source: Source,
    correlation: u64,
    partition: PartitionId,
    digest: u64,
    page: ScanReply,
) {
    let header = cx.env().response_header(Kind::ScanReply, correlation).as_short_scan();
    let reply = ShortScanReply { digest, proposer: cx.reported_proposer(partition), page };
    cx.env_mut().reply(source, Frame::encode(header, &reply));
}

/// Returns the item keys that `range` reads, unless they span tables or its page is not to be shortened.
fn scope_of(kind: RunKind, partition: PartitionId, range: &ScanRange) -> Option<RunScope> {
    let after = range.after.as_ref().map(|key| key.as_bytes().as_ref());
    let is_one_table =
        !range.table.is_empty() && after.is_none_or(|key| ItemKey::table_of(key) == range.table.as_ref());
    (is_one_table && range.rows_max > 0).then(|| RunScope {
        kind,
        partition,
        table: range.table.clone(),
        from: [after.unwrap_or_default(), &[0]].concat().into(),
        until: Bytes::from_static(&[u8::MAX]),
    })
}

/// Returns the shortened page that a cached run stands for.
fn page_of(scope: &RunScope, run: &TombstoneRun) -> ScanReply {
    let cursor = (!run.covers(scope)).then(|| ScannedItem { key: run.last.clone(), hash: None, bytes: 0, live: false });
    ScanReply { more: cursor.is_some(), items: cursor.into_iter().collect() }
}

fn merge_pair(env: &ShardEnv, first: ScanReply, mut second: ScanReply) -> ScanReply {
    if env.has_bug(InjectedBug::ScanKeepsFirstHash) {
        for item in &mut second.items {
            item.hash =
                first.items.iter().find(|listed| listed.key == item.key).map_or(item.hash, |listed| listed.hash);
        }
    }
    first.merge(second)
}

fn limit_of(request: &ScanRequest) -> usize {
    usize::from(request.limit).clamp(1, SCAN_KEYS_MAX)
}

pub(crate) fn range_of(request: &ScanRequest) -> Result<ScanRange, Failure> {
    let after = match request.after.is_empty() {
        true => None,
        false => Some(ItemKey::from_bytes(request.after.clone()).ok_or_else(|| {
            Failure::new(FailureCode::BadInput, "invalid scan cursor; use the last key of the previous page")
        })?),
    };
    Ok(ScanRange::new(request.table.clone(), after, limit_of(request)))
}

fn unverified_failure(partition: PartitionId) -> Failure {
    let message = format!("this node may lack acknowledged writes of partition {partition}; retry on another owner");
    Failure::new(FailureCode::Unreadable, message)
}
