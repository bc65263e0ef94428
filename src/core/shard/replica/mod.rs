//! The replica side of the protocol: serves peers' reads, merges, hints, comparisons and scans, and operators'
//! inspections.
//!
//! An *inspection* returns the header of this node's own copy of an item, or of its hints for the item. It involves no
//! quorum or other node and returns no values. It uses the normal local read path, so it sees this turn's writes,
//! queues behind an outstanding read and detects corruption.

mod compare;
mod empty_partitions;
mod merge;
mod scan;
mod usage;
mod witness;
pub(super) use compare::AntiEntropyServer;
pub(super) use empty_partitions::EmptyPartitions;
pub(super) use merge::ReplicaWriter;
pub(super) use scan::{Scans, range_of};
pub(super) use usage::accept_usage;
pub(super) use witness::{Witness, accept_probe};

use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::replica::{HEADER_THRESHOLD_BYTES, ItemKey, UnreadableCopy};
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{Address, PartitionId};
use quorate_protocol::version::ItemHeader;
use quorate_protocol::wire::{
    Failure, Frame, Header, InspectReply, InspectRequest, InspectResult, Kind, PreReadReply, PreReadRequest, ReadReply,
    ReadRequest, ReadResult,
};

use crate::env::{Destination, InjectedBug, Source, Ticket, TicketTable, decode_failure};
use crate::local::{
    HintRead, HintReads, ItemRef, LocalCopy, LocalRead, ReadDetail, ReadNeed, ShardContext, latch_full_failure,
};

/// A read or inspect request that is waiting for the local copy of an item to be read from disk.
#[derive(Debug)]
enum PendingRead {
    /// A read from a peer that is coordinating a get or preparing a put.
    Read { source: Source, header: Header, detail: ReadDetail },
    /// An inspection by an operator.
    Inspect { source: Source, header: Header },
}

impl PendingRead {
    fn origin(&self) -> (Source, Header) {
        match self {
            Self::Read { source, header, .. } | Self::Inspect { source, header } => (*source, *header),
        }
    }
}

/// Maximum number of concurrent hint reads on behalf of peers and operators.
const HINT_READS_MAX: usize = 1_024;

/// The kind of sender that requested a read of this node's hints for an item.
#[derive(Debug, Clone, Copy)]
enum Requester {
    /// A coordinator on another node.
    Peer,
    /// An operator who is inspecting the item.
    Operator,
}

/// The state machine that serves reads of local copies and hints to peers and operators.
#[derive(Debug, Default)]
pub(crate) struct ReplicaReader {
    pending: TicketTable<PendingRead>,
    hint_reads: HintReads<(Requester, Source, u64)>,
}

impl ReplicaReader {
    /// Converts the local copy into the result of a peer's read. Checksums were verified when the copy was decoded.
    fn read_result(cx: &mut ShardContext<'_>, key: &ItemKey, copy: LocalCopy, detail: &ReadDetail) -> ReadResult {
        let stored = match copy {
            Ok(Some(stored)) => stored,
            Ok(None) => return ReadResult::Absent,
            Err(UnreadableCopy::Corrupt(_)) => return cx.corrupt_result(key),
            Err(UnreadableCopy::Unavailable(_)) => return ReadResult::Unreadable,
        };
        match detail {
            _ if stored.is_header_only()
                || detail.allows_header() && stored.item.value_bytes() > HEADER_THRESHOLD_BYTES =>
            {
                match ItemHeader::extract(&stored.record) {
                    Ok(item_header) => {
                        cx.env_mut().counters.header_replies += 1;
                        ReadResult::Header(item_header)
                    }
                    Err(_) => ReadResult::Unreadable,
                }
            }
            ReadDetail::Versions(wanted) => {
                let subset = stored.item.select(wanted);
                // If a requested value is missing, send the complete item, which shows that it was replaced or expired.
                let has_all = wanted.iter().all(|dot| subset.version(*dot).is_some_and(|version| !version.tombstone));
                match has_all && subset.versions().len() < stored.item.versions().len() {
                    true => ReadResult::Partial(subset.to_record()),
                    false => ReadResult::Found(stored.record),
                }
            }
            ReadDetail::Full | ReadDetail::HeaderIfLarge | ReadDetail::PreRead { .. } => {
                ReadResult::Found(stored.record)
            }
        }
    }

    /// Serves a read of an item that this node does not own from the hints stored for it.
    fn serve_hinted_read(
        &mut self,
        cx: &mut ShardContext<'_>,
        (requester, source, correlation): (Requester, Source, u64),
        address: &Address,
        partition: PartitionId,
    ) {
        cx.env_mut().counters.replica_reads += u64::from(matches!(requester, Requester::Peer));
        if cx.local().hints().count_of(partition) == 0 {
            return match requester {
                Requester::Peer => {
                    Self::send_read_reply(cx, (source, correlation), (&[], cx.env().purge.epoch), ReadResult::Absent);
                }
                Requester::Operator => Self::send_inspected_hints(cx, source, correlation, &[], InspectResult::Absent),
            };
        }
        if self.hint_reads.len() >= HINT_READS_MAX {
            return cx.env_mut().reply_failure(source, correlation, &latch_full_failure());
        }
        let hash = KeyHash::of(address, cx.env().view.layout.parameters().hash_seed);
        let item = (partition, hash, address);
        if let Some(hint_read) = self.hint_reads.start(cx, (requester, source, correlation), item, Ticket::ReplicaHint)
        {
            Self::reply_with_hints(cx, &hint_read);
        }
    }

    /// Handles one hint that was read from disk, and replies once all of the item's hints have been read.
    pub(crate) fn handle_hint_read(&mut self, cx: &mut ShardContext<'_>, id: u64, key: &ItemKey, copy: LocalCopy) {
        if let Some(hint_read) = self.hint_reads.handle_read(cx, id, key, copy) {
            Self::reply_with_hints(cx, &hint_read);
        }
    }

    fn reply_with_hints(cx: &mut ShardContext<'_>, hint_read: &HintRead<(Requester, Source, u64)>) {
        let (requester, source, correlation) = hint_read.requester;
        let result = match (requester, hint_read.unreadable, hint_read.item.is_empty()) {
            (Requester::Operator, _, _) => {
                return Self::send_inspected_hints(cx, source, correlation, &hint_read.keys, inspect_hints(hint_read));
            }
            (Requester::Peer, true, _) => ReadResult::Unreadable,
            (Requester::Peer, false, true) => ReadResult::Absent,
            (Requester::Peer, false, false) => ReadResult::Found(hint_read.item.to_record()),
        };
        Self::send_read_reply(cx, (source, correlation), (&hint_read.keys, hint_read.epoch), result);
    }

    /// Answers a peer's read with the merged hints stored under `keys`. The reply carries the purge epoch of the oldest
    /// hint, so that the peer does not treat the data as newer than it is.
    fn send_read_reply(
        cx: &mut ShardContext<'_>,
        (source, correlation): (Source, u64),
        (keys, mut epoch): (&[ItemKey], PurgeEpoch),
        result: ReadResult,
    ) {
        let reply = ReadReply { result, unverified: false };
        if cx.env().has_bug(InjectedBug::ResetHintEpoch) {
            epoch = cx.env().purge.epoch;
        }
        let header = cx.env().response_header(Kind::ReadReply, correlation).with_purge_epoch(epoch);
        let bytes = Frame::encode(header, &reply);
        match cx.newest_unsynced(keys) {
            Some(key) => cx.reply_when_durable(source, &key, bytes),
            None => cx.env_mut().reply(source, bytes),
        }
    }

    /// Handles an `Inspect` request. It concerns this node's own data, so it is never forwarded to another node.
    pub(crate) fn accept_inspect(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: &Frame,
    ) -> Result<(), Failure> {
        let InspectRequest { address } =
            InspectRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        let header = frame.header;
        match cx.env_mut().route(source, &address, frame)? {
            Destination::Local(partition, hash) => {
                let key = ItemKey::new(&address, hash);
                let ticket = Ticket::ReplicaRead(self.pending.next_id());
                match cx.read_local(ItemRef::new(partition, &key), &address, ticket) {
                    LocalRead::Ready(copy) => {
                        Self::send_inspected_copy(cx, (source, header.correlation), partition, &key, copy);
                    }
                    LocalRead::Pending => self.pending.insert(PendingRead::Inspect { source, header }),
                    LocalRead::QueueFull => return Err(latch_full_failure()),
                }
                Ok(())
            }
            Destination::Remote(partition) => {
                let requester = (Requester::Operator, source, header.correlation);
                self.serve_hinted_read(cx, requester, &address, partition);
                Ok(())
            }
            Destination::Handled => Ok(()),
        }
    }

    /// Replies to an operator's inspection of an item with the version metadata of this node's copy.
    fn send_inspected_copy(
        cx: &mut ShardContext<'_>,
        (source, correlation): (Source, u64),
        partition: PartitionId,
        key: &ItemKey,
        copy: LocalCopy,
    ) {
        let found = match copy {
            Ok(Some(stored)) => match ItemHeader::extract(&stored.record) {
                Ok(item_header) => InspectResult::Header(item_header),
                Err(error) => InspectResult::Unreadable(error.to_string()),
            },
            Ok(None) => InspectResult::Absent,
            Err(unreadable) => InspectResult::Unreadable(unreadable.to_string()),
        };
        let reply = InspectReply { result: found, unverified: cx.is_unverified(partition), hinted: false };
        let bytes = Self::encode_inspect_reply(cx, correlation, &reply);
        cx.reply_when_durable(source, key, bytes);
    }

    /// Replies to an inspection with the merged hints that this node stores for the item.
    fn send_inspected_hints(
        cx: &mut ShardContext<'_>,
        source: Source,
        correlation: u64,
        keys: &[ItemKey],
        found: InspectResult,
    ) {
        let bytes = Self::encode_inspect_reply(
            cx,
            correlation,
            &InspectReply { result: found, unverified: false, hinted: true },
        );
        match cx.newest_unsynced(keys) {
            Some(key) => cx.reply_when_durable(source, &key, bytes),
            None => cx.env_mut().reply(source, bytes),
        }
    }

    fn encode_inspect_reply(cx: &ShardContext<'_>, correlation: u64, reply: &InspectReply) -> bytes::Bytes {
        let header = cx.env().response_header(Kind::InspectReply, correlation);
        Frame::encode(header, reply)
    }

    pub(crate) fn accept_read(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: &Frame,
    ) -> Result<(), Failure> {
        let request = ReadRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        let header = frame.header;
        match cx.env_mut().route_peer_request(source, &request.address, frame)? {
            Destination::Local(partition, hash) => {
                let detail = ReadDetail::from_request(&header, request.dots);
                self.serve_read(cx, (source, header), &request.address, detail, (partition, hash));
                Ok(())
            }
            // A node that does not own the item can only have hints for it.
            Destination::Remote(partition) => {
                let requester = (Requester::Peer, source, header.correlation);
                self.serve_hinted_read(cx, requester, &request.address, partition);
                Ok(())
            }
            Destination::Handled => Ok(()),
        }
    }

    /// Handles the read that a peer sends before it coordinates a write, to find the versions to replace and any
    /// earlier attempt of that write.
    pub(crate) fn accept_pre_read(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: &Frame,
    ) -> Result<(), Failure> {
        let PreReadRequest { write_id, read } =
            PreReadRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        let header = frame.header;
        match cx.env_mut().route_peer_request(source, &read.address, frame)? {
            Destination::Local(partition, hash) => {
                let detail = ReadDetail::PreRead { write_id, allows_header: header.wants_header_only() };
                self.serve_read(cx, (source, header), &read.address, detail, (partition, hash));
                Ok(())
            }
            // Senders with an outdated configuration were already rejected. Hints have no recent-writes log to search.
            Destination::Remote(partition) => {
                let requester = (Requester::Peer, source, header.correlation);
                self.serve_hinted_read(cx, requester, &read.address, partition);
                Ok(())
            }
            Destination::Handled => Ok(()),
        }
    }

    fn serve_read(
        &mut self,
        cx: &mut ShardContext<'_>,
        (source, header): (Source, Header),
        address: &Address,
        detail: ReadDetail,
        (partition, hash): (PartitionId, KeyHash),
    ) {
        cx.env_mut().counters.replica_reads += 1;
        let key = ItemKey::new(address, hash);
        let item_header =
            if detail.allows_header() { cx.read_cached_header(ItemRef::new(partition, &key), |_| true) } else { None };
        // A header implies intact values, except in a pre-read: a delete must succeed even if they are lost.
        let is_corrupt = detail == ReadDetail::HeaderIfLarge && cx.local().repairs().is_unreadable(&key);
        let need = if detail.allows_header() && !is_corrupt { ReadNeed::Header } else { ReadNeed::Record };
        let ticket = Ticket::ReplicaRead(self.pending.next_id());
        let local_read = match item_header {
            Some(item_header) => LocalRead::Ready(Ok(Some(item_header))),
            None => cx.read_part(ItemRef::new(partition, &key), address, ticket, need),
        };
        match local_read {
            LocalRead::Ready(copy) => Self::send_copy(cx, (source, header.correlation), partition, &key, copy, &detail),
            LocalRead::Pending => self.pending.insert(PendingRead::Read { source, header, detail }),
            LocalRead::QueueFull => cx.env_mut().reply_failure(source, header.correlation, &latch_full_failure()),
        }
    }

    /// Replies to a read or inspection whose disk read has finished, or fails it if its deadline has passed.
    pub(crate) fn handle_local_read(
        &mut self,
        cx: &mut ShardContext<'_>,
        ItemRef { partition, key }: ItemRef<'_>,
        id: u64,
        copy: LocalCopy,
    ) {
        let Some(pending) = self.pending.remove(id) else { return };
        let (source, header) = pending.origin();
        if let Err(failure) = cx.check_deadline(source, &header) {
            return cx.env_mut().reply_failure(source, header.correlation, &failure);
        }
        match pending {
            PendingRead::Read { detail, .. } => {
                Self::send_copy(cx, (source, header.correlation), partition, key, copy, &detail);
            }
            PendingRead::Inspect { .. } => {
                Self::send_inspected_copy(cx, (source, header.correlation), partition, key, copy);
            }
        }
    }

    /// Replies to a peer's read. The record is sent as stored, because its checksums were verified when it was decoded.
    fn send_copy(
        cx: &mut ShardContext<'_>,
        (source, correlation): (Source, u64),
        partition: PartitionId,
        key: &ItemKey,
        copy: LocalCopy,
        detail: &ReadDetail,
    ) {
        let mut uses: Option<Vec<_>> = match detail {
            ReadDetail::PreRead { write_id, .. } => {
                Some(cx.logged_writes(ItemRef::new(partition, key), *write_id).collect())
            }
            _ => None,
        };
        if cx.env().has_bug(InjectedBug::OmitEarlierAttempts)
            && let Some(uses) = &mut uses
        {
            uses.clear();
        }
        let result = Self::read_result(cx, key, copy, detail);
        let reply = ReadReply { result, unverified: cx.is_key_unverified(partition, key.as_bytes()) };
        let header = |kind| cx.copy_header(kind, correlation, cx.is_unchecked(partition));
        let bytes = match uses {
            Some(uses) => PreReadReply::encode_frame(header(Kind::PreReadReply), &uses, &reply),
            None => Frame::encode(header(Kind::ReadReply), &reply),
        };
        cx.reply_when_durable(source, key, bytes);
    }
}

/// Converts a completed hint read into the result of an inspection.
fn inspect_hints<A>(hint_read: &HintRead<A>) -> InspectResult {
    if hint_read.unreadable {
        return InspectResult::Unreadable("cannot read a hint for this item".to_owned());
    }
    match ItemHeader::extract(&hint_read.item.to_record()) {
        _ if hint_read.item.is_empty() => InspectResult::Absent,
        Ok(item_header) => InspectResult::Header(item_header),
        Err(error) => InspectResult::Unreadable(error.to_string()),
    }
}
