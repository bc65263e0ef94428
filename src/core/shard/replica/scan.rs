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
//! are skipped). It keeps its last key if more follow, because that is the cursor.
//!
//! Each owner first sends a *summarized* page, with one digest in place of its tombstones. The scan counts the owners
//! whose digest is that of the coordinator. They have omitted the same records, so the coordinator's own summary shows
//! whether a proposer is needed. If they are no quorum or lack that proposer, the scan starts again with *detailed*
//! pages, and decides for each tombstone.
//!
//! # Limitations
//!
//! An item that exists only in hints is not listed until they have been delivered.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::merkle::{ListedItem, index_order};
use quorate_protocol::register::ProposalSummary;
use quorate_protocol::replica::{ItemKey, KeyKind, RANGE_ROWS_MAX, ReadError, ReadId, ScanMode, ScanPage, ScanRange};
use quorate_protocol::ring::{KeyHash, partition_of};
use quorate_protocol::types::{ActorId, Hlc, Instant, PartitionId, QuorumSize, TableName};
use quorate_protocol::version::{Tombstone, TombstoneSummary};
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
    range: ScanRange,
    /// The incarnation of the local copy when the read began.
    incarnation: u64,
    watched: Option<WatchedRead>,
}

/// The recipient of a page of local keys: a scan that this shard coordinates, or a remote sender.
#[derive(Debug)]
enum ScanRequester {
    Local(u64),
    Remote { source: Source, correlation: u64, was_unchecked: bool },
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
    mode: ScanMode,
    failed: SlotSet,
    /// The owners whose copies are unchecked. They count only together with all other owners.
    unchecked: SlotSet,
    /// The pages that have arrived, including the local one.
    replies: Vec<(Slot, ShortScanReply)>,
    /// The tombstones that the local page lists, by the hashes of their records.
    listed: BTreeMap<u64, Tombstone>,
    /// The tombstones that the local page omits.
    omitted: TombstoneSummary,
    /// The purge horizon at the start. A later one says nothing about copies that were read before it.
    horizon: Hlc,
    /// The end of the wait for a better quorum, while it runs.
    wait_until: Option<Instant>,
    has_waited: bool,
}

/// One owner's page, with what only that owner knows about it.
#[derive(Debug)]
struct LocalPage {
    page: ScanReply,
    listed: Vec<(u64, Tombstone)>,
    omitted: TombstoneSummary,
}

/// The next action of a [`CoordinatedScan`].
enum ScanStep {
    /// Wait until a quorum has replied.
    Collect,
    /// Wait at most this long for another owner, which may make the result cheaper.
    Wait(Duration),
    RequestDetails,
    Reply,
    Fail,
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
            cx.notify(ShardEvent::ForwardToOwner { source, frame: frame.into(), partition });
            return Ok(());
        }
        cx.env().check_owner_limit(partition)?;
        let horizon = cx.env().purge.horizon;
        let mode = match frame.header.omits_tombstones() {
            true if cx.is_table_unverified(partition, &range.table) => ScanMode::Detailed { horizon },
            true => ScanMode::Summarized { horizon },
            false => ScanMode::AllKeys,
        };
        self.coordinate(cx, source, frame, request, ScanRange { mode, ..range });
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
        let horizon = cx.env().purge.horizon;
        let mode = if header.is_short_scan() {
            ScanMode::Summarized { horizon }
        } else if from_peer && header.omits_tombstones() {
            ScanMode::Detailed { horizon }
        } else {
            ScanMode::AllKeys
        };
        let was_unchecked = from_peer && cx.is_unchecked(partition);
        let requester = ScanRequester::Remote { source, correlation: header.correlation, was_unchecked };
        self.read(cx, partition, ScanRange { mode, ..range }, requester);
        Ok(())
    }

    /// Reads a local page for `requester`, or passes it on at once if it is cached.
    fn read(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId, range: ScanRange, requester: ScanRequester) {
        let scope = scope_of(partition, &range);
        if let Some(page) = scope.as_ref().and_then(|scope| Some(LocalPage::of_run(scope, cx.find_run(scope)?))) {
            return self.deliver(cx, requester, partition, range.mode, Ok(page));
        }
        let id = cx.next_read_id();
        let watched = scope.map(|scope| cx.watch_read(scope));
        let incarnation = cx.local().incarnation(partition);
        self.reads.insert(id, PageRead { requester, partition, range: range.clone(), incarnation, watched });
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
        let local_slot = owners.slot_of(cx.env().view.my_index());
        let mut scan = CoordinatedScan {
            source,
            frame,
            quorums: owners.quorums(scan_quorum(cx.env(), &request)),
            request: ScanRequest { use_quorum: false, ..request },
            owners,
            started_at: cx.now().instant,
            mode: range.mode,
            failed: SlotSet::default(),
            unchecked: if cx.is_unchecked(partition) { local_slot.into_iter().collect() } else { SlotSet::default() },
            replies: Vec::new(),
            listed: BTreeMap::new(),
            omitted: TombstoneSummary::default(),
            horizon: cx.env().purge.horizon,
            wait_until: None,
            has_waited: false,
        };
        let mut reads_local = false;
        for (slot, peer) in owners.slots().zip(owners.peers()) {
            match peer == cx.env().view.my_index() {
                true if !cx.is_table_unverified(partition, &range.table) => reads_local = true,
                false if cx.env().peers.is_up(peer) => scan.request_page(cx, scan_id, slot),
                _ => scan.failed.insert(slot),
            }
        }
        self.advance(cx, scan_id, scan);
        if reads_local && self.coordinated.contains_key(&scan_id) {
            self.read(cx, partition, range, ScanRequester::Local(scan_id));
        }
    }

    /// Handles a page of keys that the storage has read for a scan.
    pub(crate) fn handle_page(&mut self, cx: &mut ShardContext<'_>, id: ReadId, page: Result<ScanPage, ReadError>) {
        let Some(PageRead { requester, partition, range, incarnation, watched }) = self.reads.remove(&id) else {
            return;
        };
        // The partition may have been dropped, created again or found to be corrupt before it was read.
        let is_intact = cx.env().owns(partition)
            && !cx.is_unverified(partition)
            && cx.local().incarnation(partition) == incarnation;
        let page = match page {
            Ok(page) if is_intact => {
                if page == ScanPage::default() {
                    cx.finish_empty_scan(id, partition, &range.table);
                }
                Ok(LocalPage::new(cx, partition, &range, page))
            }
            Ok(_) => Err(unverified_failure(partition)),
            Err(error) => Err(Failure::new(FailureCode::Unreadable, error.to_string())),
        };
        if let (Some(read), Ok(LocalPage { page, omitted, .. })) = (watched, &page) {
            match (page.items.as_slice(), page.more) {
                ([], false) => cx.cache_run(read, omitted.clone(), &[], false),
                ([cursor], true) if is_deleted(cursor) => cx.cache_run(read, omitted.clone(), &cursor.key, true),
                _ => None,
            };
        }
        self.deliver(cx, requester, partition, range.mode, page);
    }

    fn deliver(
        &mut self,
        cx: &mut ShardContext<'_>,
        requester: ScanRequester,
        partition: PartitionId,
        mode: ScanMode,
        page: Result<LocalPage, Failure>,
    ) {
        match (requester, page) {
            (ScanRequester::Local(scan_id), page) => {
                let Some(mut scan) = self.coordinated.remove(&scan_id) else { return };
                match (scan.owners.slot_of(cx.env().view.my_index()), page) {
                    (Some(slot), Ok(page)) => scan.add_local(slot, page),
                    (Some(slot), Err(_)) => scan.failed.insert(slot),
                    (None, _) => {}
                }
                self.advance(cx, scan_id, scan);
            }
            (ScanRequester::Remote { source, correlation, was_unchecked }, Ok(LocalPage { page, omitted, .. })) => {
                let header = cx.copy_header(Kind::ScanReply, correlation, was_unchecked);
                let bytes = if mode == ScanMode::AllKeys {
                    Frame::encode(header, &page)
                } else {
                    let proposer = cx.reported_proposer(partition);
                    Frame::encode(header.as_short_scan(), &ShortScanReply { digest: omitted.digest, proposer, page })
                };
                cx.env_mut().reply(source, bytes);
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
        match (scan.owners.slot_of(peer).filter(|slot| scan.pending().contains(*slot)), reply) {
            (None, _) => {}
            (Some(slot), None) => scan.failed.insert(slot),
            (Some(slot), Some(reply)) => {
                if let Some(proposer) = reply.proposer {
                    cx.record_peer_proposer(scan.request.partition, peer, proposer);
                }
                if frame.is_some_and(|frame| frame.header.is_from_unchecked_copy()) {
                    scan.unchecked.insert(slot);
                }
                scan.replies.push((slot, reply));
            }
        }
        self.advance(cx, scan_id, scan);
    }

    fn advance(&mut self, cx: &mut ShardContext<'_>, scan_id: u64, mut scan: CoordinatedScan) {
        if cx.env().has_bug(InjectedBug::CountUnequalSummary) {
            scan.replace_unequal_replies();
        }
        let now = cx.now().instant;
        cx.env_mut().record_waits(scan.source, &scan.owners, scan.pending(), Step::DiskRead, now);
        match scan.next_step(cx) {
            ScanStep::Collect => {}
            ScanStep::Wait(time) => {
                scan.wait_until = Some(scan.wake_at().min(now.after(time.min(scan.deadline().since(now) / 2))));
            }
            ScanStep::RequestDetails => {
                let mode = ScanMode::Detailed { horizon: cx.env().purge.horizon };
                let range = ScanRange { mode, ..range_of(&scan.request).expect("the request was accepted") };
                return self.coordinate(cx, scan.source, scan.frame, scan.request, range);
            }
            ScanStep::Reply => {
                cx.env_mut().stats.page_quorum_latency.record_time(now.since(scan.started_at));
                let page = scan.take_page(cx);
                let header = cx.env().response_header(Kind::ScanReply, scan.frame.header.correlation);
                return cx.env_mut().reply(scan.source, Frame::encode(header, &page));
            }
            ScanStep::Fail => return scan.fail(cx),
        }
        self.coordinated.insert(scan_id, scan);
    }

    /// Restarts the scans of `partition` after this node or a peer adopted a new replica configuration.
    pub(crate) fn restart(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        let affected: Vec<_> = self.coordinated.extract_if(.., |_, scan| scan.request.partition == partition).collect();
        for (_, scan) in affected {
            let correlation = scan.frame.header.correlation;
            if let Err(failure) = self.accept(cx, scan.source, scan.frame) {
                cx.env_mut().reply_failure(scan.source, correlation, &failure);
            }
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
    fn request_page(&self, cx: &mut ShardContext<'_>, scan_id: u64, slot: Slot) {
        let partition = self.request.partition;
        let correlation = Correlation::scan(scan_id);
        let budget = remaining_ms(cx.now(), self.deadline());
        let header = cx.env().request_header(Kind::Scan, correlation, budget, partition).as_forwarded();
        let header = match self.mode {
            ScanMode::AllKeys => header,
            ScanMode::Detailed { .. } => header.without_tombstones(),
            ScanMode::Summarized { .. } => header.as_short_scan(),
        };
        let bytes = Frame::encode(header, &self.request);
        let peer = self.owners.peer(slot);
        let now = cx.now().instant;
        cx.env_mut().sent.insert(correlation, peer, now);
        cx.env_mut().outbox.push(Output::Send { peer, partition, correlation, bytes });
    }

    fn add_local(&mut self, slot: Slot, LocalPage { page, listed, omitted }: LocalPage) {
        self.replies.push((slot, ShortScanReply { digest: omitted.digest, proposer: None, page }));
        self.omitted = omitted;
        if self.mode != ScanMode::AllKeys {
            self.listed = listed.into_iter().collect();
        }
    }

    /// Lets the local page stand for those with another digest. Only an injected bug does this.
    fn replace_unequal_replies(&mut self) {
        let Some((_, local)) = self.agreeing().next().cloned() else { return };
        for (_, reply) in self.replies.iter_mut().filter(|(_, reply)| reply.digest != local.digest) {
            reply.clone_from(&local);
        }
    }

    /// Removes the items that the local page lists as deleted from the last pages. Only an injected bug does this.
    fn omit_local_tombstones(&mut self) {
        let items = self.replies.iter().flat_map(|(_, reply)| &reply.page.items);
        let deleted = items.filter(|item| item.hash.is_some_and(|hash| self.listed.contains_key(&hash)));
        let deleted: BTreeSet<Bytes> = deleted.map(|item| item.key.clone()).collect();
        for (_, ShortScanReply { page, .. }) in self.replies.iter_mut().filter(|(_, reply)| !reply.page.more) {
            page.items.retain(|item| !deleted.contains(&item.key));
        }
    }

    fn replied(&self) -> SlotSet {
        self.replies.iter().map(|(slot, _)| *slot).collect()
    }

    fn pending(&self) -> SlotSet {
        self.owners.slots().collect::<SlotSet>().difference(self.replied()).difference(self.failed)
    }

    /// Returns the replies that omit the same tombstones as the local page, or that omit none until it arrives.
    fn agreeing(&self) -> impl Iterator<Item = &(Slot, ShortScanReply)> {
        self.replies.iter().filter(|(_, reply)| reply.digest == self.omitted.digest)
    }

    fn counted(&self) -> SlotSet {
        self.trusted(self.agreeing().map(|(slot, _)| *slot).collect())
    }

    /// Returns `slots` without the owners whose copies are unchecked, unless it has all owners.
    fn trusted(&self, slots: SlotSet) -> SlotSet {
        if slots.count() == self.owners.count() { slots } else { slots.difference(self.unchecked) }
    }

    /// Returns the owners that can no longer count.
    fn excluded(&self) -> SlotSet {
        if self.failed.count() == 0 { self.failed } else { self.failed.union(self.unchecked) }
    }

    fn status(&self) -> QuorumStatus {
        self.quorums.status(self.trusted(self.replied()), self.excluded())
    }

    fn next_step(&self, cx: &ShardContext<'_>) -> ScanStep {
        match self.status() {
            QuorumStatus::Failed => return ScanStep::Fail,
            QuorumStatus::Pending => return ScanStep::Collect,
            QuorumStatus::Met => {}
        }
        let is_agreed = self.quorums.missing(self.counted()).0 == 0;
        let may_wait = self.mode != ScanMode::AllKeys && !self.has_waited;
        let pending = if may_wait { self.pending() } else { SlotSet::default() };
        let awaits_local = self.owners.slot_of(cx.env().view.my_index()).is_some_and(|slot| pending.contains(slot));
        let has_tombstones = || !is_agreed || self.agreeing().any(|(_, reply)| reply.page.items.iter().any(is_deleted));
        if awaits_local && has_tombstones() || is_agreed && self.awaits_proposer(cx, pending) {
            return ScanStep::Wait(TOMBSTONE_WAIT);
        }
        if !is_agreed && pending.count() > 0 {
            // Another owner may agree, but waiting for it must not take much longer than details would.
            return ScanStep::Wait(TOMBSTONE_WAIT.min(cx.now().instant.since(self.started_at) * 2));
        }
        let may_be_unchosen = self.omitted.digest != 0 && self.request.table.is_empty() && !self.has_majority();
        let lacks_proposer = self.omitted.proposals.iter().any(|proposal| self.lacks_proposer(cx, *proposal));
        match self.mode {
            _ if is_agreed && !may_be_unchosen && !lacks_proposer => ScanStep::Reply,
            ScanMode::Summarized { .. } => ScanStep::RequestDetails,
            // Only a faulty owner sends a digest with a detailed page.
            ScanMode::Detailed { .. } | ScanMode::AllKeys => ScanStep::Fail,
        }
    }

    /// Returns whether the counted owners suffice for a linearizable item. A scan of all tables may need fewer.
    fn has_majority(&self) -> bool {
        self.owners.quorums(QuorumSize::MAJORITY).missing(self.counted()).0 == 0
    }

    /// Returns whether `proposal` may have a successor that only an uncounted owner has: I24 (reads settle writes).
    fn lacks_proposer(&self, cx: &ShardContext<'_>, proposal: ProposalSummary) -> bool {
        cx.needs_proposer(self.request.partition, proposal, self.horizon)
            && self.agreeing().all(|(_, reply)| reply.proposer != Some(proposal.proposer))
    }

    /// Returns whether one of the `pending` owners may be a proposer that the scan lacks.
    fn awaits_proposer(&self, cx: &ShardContext<'_>, pending: SlotSet) -> bool {
        let listed = self.listed.values().filter_map(|tombstone| tombstone.proposal);
        let proposals = listed.chain(self.omitted.proposals.iter().copied());
        let missing = proposals.filter(|proposal| self.lacks_proposer(cx, *proposal));
        let missing: BTreeSet<ActorId> = missing.map(|proposal| proposal.proposer).collect();
        missing.into_iter().any(|proposer| {
            cx.proposer_candidates(self.request.partition, proposer).iter().any(|slot| pending.contains(slot))
        })
    }

    /// Merges the counted pages, and omits the agreed tombstones. If some owners have more items to send, the result
    /// stops at the earliest point where one of their pages ends.
    fn take_page(&mut self, cx: &ShardContext<'_>) -> ScanReply {
        self.replies.retain(|(_, reply)| reply.digest == self.omitted.digest);
        if cx.env().has_bug(InjectedBug::OmitDisputedTombstone) {
            self.omit_local_tombstones();
        }
        let take = |page: &mut ScanReply| ScanReply { more: page.more, items: std::mem::take(&mut page.items) };
        let pages = self.replies.iter_mut().map(|(_, reply)| take(&mut reply.page));
        let mut page = pages.reduce(|a, b| merge_pair(cx.env(), a, b)).expect("a quorum has at least one owner");
        let has_majority = self.has_majority();
        let cursor = if page.more { page.items.pop() } else { None };
        page.items.retain(|item| {
            let tombstone = item.hash.and_then(|hash| self.listed.get(&hash));
            tombstone.is_none_or(|tombstone| {
                tombstone.proposal.is_some_and(|proposal| !has_majority || self.lacks_proposer(cx, proposal))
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
        let has_failed = self.status() == QuorumStatus::Failed;
        let missing = if has_failed { self.excluded() } else { self.quorums.slots().difference(self.counted()) };
        let names: Vec<String> = missing.iter().map(|slot| env.view.name_of(self.owners.peer(slot))).collect();
        let message = format!(
            "read quorum not met: a complete scan needs {} of the owners of partition {} ({} did not reply or may \
             lack acknowledged writes); retry when more nodes are up",
            self.owners.required(scan_quorum(env, &self.request)),
            self.request.partition,
            names.join(", ")
        );
        let failure = Failure::new(FailureCode::QuorumNotMet, message);
        if let Err(failure) = forward_after(cx, self.source, self.frame.clone().into(), self.request.partition, failure)
        {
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

/// Returns the item keys that `range` reads, unless they span tables or its page is not summarized.
fn scope_of(partition: PartitionId, range: &ScanRange) -> Option<RunScope> {
    let after = range.after.as_ref().map(|key| key.as_bytes().as_ref());
    let is_one_table =
        !range.table.is_empty() && after.is_none_or(|key| ItemKey::table_of(key) == range.table.as_ref());
    (is_one_table && matches!(range.mode, ScanMode::Summarized { .. })).then(|| RunScope {
        kind: RunKind::Scan,
        partition,
        table: range.table.clone(),
        from: [after.unwrap_or_default(), &[0]].concat().into(),
        until: Bytes::from_static(&[u8::MAX]),
    })
}

impl LocalPage {
    /// Converts a page of the digest index. An omitted tombstone may still await its fsync, so the page lists every
    /// such key that it covers.
    fn new(cx: &ShardContext<'_>, partition: PartitionId, range: &ScanRange, page: ScanPage) -> Self {
        let ScanPage { items, tombstones, omitted, more } = page;
        let mut items: Vec<_> = items.into_iter().map(|row| describe(cx, row)).collect();
        if omitted.digest != 0 {
            let after = range.after.as_ref().map_or(&[][..], |key| key.as_bytes());
            let bits = cx.env().view.layout.partition_bits();
            let is_selected = |key: &&Bytes| {
                let hash = key.get(1..).and_then(<[u8]>::first_chunk).map_or(0, |hash| u64::from_be_bytes(*hash));
                key.first() == Some(&(KeyKind::Item as u8))
                    && partition_of(KeyHash::from_bits(hash), bits) == partition
                    && range.selects_table(ItemKey::table_of(key))
                    && index_order(key) > index_order(after)
            };
            for key in cx.unsynced_keys().map(ItemKey::as_bytes).filter(is_selected) {
                if let Err(place) = items.binary_search_by(|item| index_order(&item.key).cmp(&index_order(key)))
                    && (!more || place < items.len())
                {
                    items.insert(place, unconfirmed(key.clone()));
                }
            }
        }
        let more = more || items.len() > RANGE_ROWS_MAX;
        items.truncate(RANGE_ROWS_MAX);
        Self { page: ScanReply { more, items }, listed: tombstones, omitted }
    }

    /// Returns the page that a cached run stands for.
    fn of_run(scope: &RunScope, run: TombstoneRun) -> Self {
        let more = !run.covers(scope);
        let items = more.then(|| unconfirmed(run.last)).into_iter().collect();
        Self { page: ScanReply { more, items }, listed: Vec::new(), omitted: run.summary }
    }
}

/// Describes an item that had no value when it was read, but that the client must check.
const fn unconfirmed(key: Bytes) -> ScannedItem {
    ScannedItem { key, hash: None, bytes: 0, live: false }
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
