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
//! # Limitations
//!
//! An item that exists only in hints is not listed until they have been delivered.

use std::collections::BTreeMap;

use quorate_protocol::merkle::{ListedItem, index_order};
use quorate_protocol::replica::{self, ItemKey, ReadError, ReadId, ScanPage, ScanRange};
use quorate_protocol::types::{Instant, PartitionId, TableName};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Failure, FailureCode, Frame, Kind, ScanReply, ScanRequest, ScannedItem};

use crate::env::{
    Correlation, InjectedBug, Output, Owners, RETRY_AFTER, ShardEnv, Source, deadline_of, decode_failure, remaining_ms,
};
use crate::local::{ShardContext, ShardEvent};
use crate::quorum::{JointQuorum, QuorumStatus, SlotSet};
use crate::requests::forward_after;

/// Maximum number of keys in a scan page. That is about 64 KiB of typical keys, and bounds the work of the read pool.
const SCAN_KEYS_MAX: usize = 1_024;
/// Maximum number of concurrent scans per shard, counting both coordinated scans and local reads.
const SCANS_MAX: usize = 512;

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
    /// The incarnation of the local copy when the read began.
    incarnation: u64,
}

/// The recipient of a page of local keys: a scan that this shard coordinates, or a remote sender.
#[derive(Debug)]
enum ScanRequester {
    Local(u64),
    Remote { source: Source, correlation: u64 },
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
    counted: SlotSet,
    failed: SlotSet,
    pages: Vec<ScanReply>,
}

impl Scans {
    /// Returns the number of coordinated scans plus the number of local scan reads in progress.
    pub(crate) fn len(&self) -> usize {
        self.coordinated.len() + self.reads.len()
    }

    pub(crate) fn accept(&mut self, cx: &mut ShardContext<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        let request = ScanRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        let (partition, range) = (request.partition, range_of(&request)?);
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
        self.coordinate(cx, source, frame, request, &range);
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
        self.read(cx, partition, range, ScanRequester::Remote { source, correlation: header.correlation });
        Ok(())
    }

    fn read(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId, range: ScanRange, requester: ScanRequester) {
        let id = cx.next_read_id();
        self.reads.insert(id, PageRead { requester, partition, incarnation: cx.local().incarnation(partition) });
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
        range: &ScanRange,
    ) {
        self.last_id += 1;
        let (scan_id, partition) = (self.last_id, request.partition);
        let (owners, correlation) = (*cx.env().owners(partition), Correlation::scan(scan_id));
        let budget = remaining_ms(cx.now(), deadline_of(source, &frame.header));
        let request = ScanRequest { use_quorum: false, ..request };
        let header = cx.env().request_header(Kind::Scan, correlation, budget, partition).as_forwarded();
        let bytes = Frame::encode(header, &request);
        let mut failed = SlotSet::default();
        for (slot, peer) in owners.slots().zip(owners.peers()) {
            match peer == cx.env().view.my_index() {
                true if !cx.is_table_unverified(partition, &range.table) => {
                    self.read(cx, partition, range.clone(), ScanRequester::Local(scan_id));
                }
                false if cx.env().peers.is_up(peer) => {
                    cx.env_mut().outbox.push(Output::Send { peer, partition, correlation, bytes: bytes.clone() });
                }
                _ => failed.insert(slot),
            }
        }
        let quorums = owners.quorums(scan_quorum(cx.env(), &request));
        let counted = SlotSet::default();
        let scan = CoordinatedScan { source, frame, request, owners, quorums, counted, failed, pages: Vec::new() };
        self.advance(cx, scan_id, scan);
    }

    /// Handles a page of keys that the storage has read for a scan.
    pub(crate) fn handle_page(&mut self, cx: &mut ShardContext<'_>, id: ReadId, page: Result<ScanPage, ReadError>) {
        let Some(PageRead { requester, partition, incarnation }) = self.reads.remove(&id) else { return };
        // The partition may have been dropped, created again or found to be corrupt before it was read.
        let is_intact = cx.env().owns(partition)
            && !cx.is_unverified(partition)
            && cx.local().incarnation(partition) == incarnation;
        let list = match page {
            Ok(ScanPage { items, more }) if is_intact => {
                Ok(ScanReply { more, items: items.into_iter().map(|row| describe(cx, row)).collect() })
            }
            Ok(_) => Err(unverified_failure(partition)),
            Err(error) => Err(Failure::new(FailureCode::Unreadable, error.to_string())),
        };
        let me = cx.env().view.my_index();
        match requester {
            ScanRequester::Local(scan_id) => self.record_page(cx, me, scan_id, list.ok()),
            ScanRequester::Remote { source, correlation } => match list {
                Ok(list) => {
                    let header = cx.env().response_header(Kind::ScanReply, correlation);
                    cx.env_mut().reply(source, Frame::encode(header, &list));
                }
                Err(failure) => cx.env_mut().reply_failure(source, correlation, &failure),
            },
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
        let Some(scan) = self.coordinated.get(&scan_id) else { return };
        // After a configuration mismatch, the scan is restarted once both nodes have the same configuration.
        if frame.and_then(Frame::kind) != Some(Kind::ReplicaConfigReply) {
            let reply = frame.filter(|frame| frame.kind() == Some(Kind::ScanReply));
            let list = reply.and_then(|frame| ScanReply::decode_for(&scan.request, frame.body.clone()).ok());
            self.record_page(cx, peer, scan_id, list);
        }
    }

    fn record_page(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, scan_id: u64, list: Option<ScanReply>) {
        let Some(mut scan) = self.coordinated.remove(&scan_id) else { return };
        let slot = scan.owners.slot_of(peer).filter(|slot| !scan.counted.union(scan.failed).contains(*slot));
        match (slot, list) {
            (None, _) => {}
            (Some(slot), None) => scan.failed.insert(slot),
            (Some(slot), Some(list)) => {
                scan.counted.insert(slot);
                scan.pages.push(list);
            }
        }
        self.advance(cx, scan_id, scan);
    }

    fn advance(&mut self, cx: &mut ShardContext<'_>, scan_id: u64, scan: CoordinatedScan) {
        match scan.quorums.status(scan.counted, scan.failed) {
            QuorumStatus::Pending => drop(self.coordinated.insert(scan_id, scan)),
            QuorumStatus::Failed => scan.fail(cx),
            QuorumStatus::Met => {
                let env = cx.env_mut();
                let header = env.response_header(Kind::ScanReply, scan.frame.header.correlation);
                let page = merge(env, scan.pages, limit_of(&scan.request));
                env.reply(scan.source, Frame::encode(header, &page));
            }
        }
    }

    /// Restarts the scans of `partition` after this node or a peer adopted a new replica configuration.
    pub(crate) fn restart(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        let affected: Vec<_> = self.coordinated.extract_if(.., |_, scan| scan.request.partition == partition).collect();
        for (_, CoordinatedScan { source, frame, .. }) in affected {
            let correlation = frame.header.correlation;
            if let Err(failure) = self.accept(cx, source, frame) {
                cx.env_mut().reply_failure(source, correlation, &failure);
            }
        }
    }

    /// Returns the earliest deadline of any coordinated scan.
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.coordinated.values().map(CoordinatedScan::deadline).min()
    }

    /// Fails the scans whose deadline has passed.
    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        let now = cx.now().instant;
        self.coordinated.extract_if(.., |_, scan| scan.deadline() <= now).for_each(|(_, scan)| scan.fail(cx));
    }
}

impl CoordinatedScan {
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
            usize::from(scan_quorum(env, &self.request)).min(self.owners.count()),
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
fn scan_quorum(env: &ShardEnv, request: &ScanRequest) -> u8 {
    if env.has_bug(InjectedBug::ScanWithoutQuorum) {
        return 1;
    }
    let view = &env.view;
    // Linearizable items are written to a majority, whatever W is.
    match TableName::new(request.table.clone()) {
        Ok(table) if table.is_linearizable() => env.majority(),
        _ => replica::scan_quorum(view.layout.parameters().replicas, view.read_quorum, view.write_quorum),
    }
}

/// Converts a row of the local digest index for a reply.
fn describe(cx: &ShardContext<'_>, row: ListedItem) -> ScannedItem {
    let is_malformed = row.is_absent();
    // A power loss can undo a write that awaits its fsync, and the client would then read an older record.
    let hash = (!is_malformed && !cx.is_unsynced(&row.key)).then_some(row.hash);
    ScannedItem { key: row.key, hash, bytes: row.bytes, live: row.live || is_malformed }
}

/// Merges the pages that the owners returned for a scan into one page of at most `limit` items. If some owners have
/// more items to send, the result stops at the earliest point where one of their pages ends.
fn merge(env: &ShardEnv, pages: Vec<ScanReply>, limit: usize) -> ScanReply {
    let mut page = pages.into_iter().reduce(|a, b| merge_pair(env, a, b)).expect("a quorum has at least one owner");
    page.more |= page.items.len() > limit;
    page.items.truncate(limit);
    page
}

fn merge_pair(env: &ShardEnv, first: ScanReply, second: ScanReply) -> ScanReply {
    let mut items = Vec::with_capacity(first.items.len().max(second.items.len()));
    let (mut left, mut right) = (first.items.into_iter(), second.items.into_iter());
    loop {
        let unmatched = match (left.as_slice().first(), right.as_slice().first()) {
            (Some(a), Some(b)) if a.key == b.key => {
                let mut hash = if a.hash == b.hash { a.hash } else { None };
                if env.has_bug(InjectedBug::ScanKeepsFirstHash) {
                    hash = a.hash;
                }
                let bytes = a.bytes.max(b.bytes);
                let live = a.live || b.live;
                items.extend(left.next().map(|item| ScannedItem { hash, bytes, live, ..item }));
                right.next();
                continue;
            }
            (Some(a), Some(b)) if index_order(&a.key) < index_order(&b.key) => left.next(),
            (Some(_), Some(_)) => right.next(),
            (Some(_), None) if !second.more => left.next(),
            (None, Some(_)) if !first.more => right.next(),
            _ => return ScanReply { more: first.more || second.more, items },
        };
        items.extend(unmatched.map(|item| ScannedItem { hash: None, ..item }));
    }
}

fn limit_of(request: &ScanRequest) -> usize {
    usize::from(request.limit).clamp(1, SCAN_KEYS_MAX)
}

fn range_of(request: &ScanRequest) -> Result<ScanRange, Failure> {
    let after = match request.after.is_empty() {
        true => None,
        false => Some(ItemKey::from_bytes(request.after.clone()).ok_or_else(|| {
            Failure::new(FailureCode::BadInput, "invalid scan cursor; use the last key of the previous page")
        })?),
    };
    Ok(ScanRange { table: request.table.clone(), after, limit: limit_of(request) })
}

fn unverified_failure(partition: PartitionId) -> Failure {
    let message = format!("this node may lack acknowledged writes of partition {partition}; retry on another owner");
    Failure::new(FailureCode::Unreadable, message)
}
