//! The responding side of anti-entropy and partition transfers: serves Merkle tree hashes, key listings and pages of
//! items.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::merkle::{FANOUT, MerkleTree, index_order};
use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::replica::{FileRow, FileTask, ItemPage, ItemRange, KeyKind, ReadError, ReadId};
use quorate_protocol::types::PartitionId;
use quorate_protocol::wire::{
    BulkRepair, CompareReply, CompareRequest, DiffRequest, Failure, FailureCode, Frame, Header, Kind, PageReply,
    PageRequest,
};

use crate::anti_entropy::{diff_range, diff_reply};
use crate::env::{RETRY_AFTER, Source, decode_failure};
use crate::local::{PAGE_ITEMS, PAGE_RECORD_BYTES, ShardContext};

/// Maximum number of concurrent item listings for peers.
const LISTINGS_MAX: usize = 64;

/// A peer's anti-entropy or partition transfer request that is waiting for keys or items to be read from disk.
#[derive(Debug)]
struct PendingListing {
    source: Source,
    correlation: u64,
    kind: ListingKind,
}

/// The content that a peer requested in a listing of items: keys with hashes, or full records.
#[derive(Debug)]
enum ListingKind {
    /// The peer wants the keys and hashes of the items that may differ from its own.
    Diff(DiffRequest),
    /// The peer wants complete items for a partition transfer. The reply is labeled with the purge epoch in which
    /// they were requested.
    Records(PartitionId, PurgeEpoch),
}

/// The state machine that responds to peers' anti-entropy and partition transfer requests.
#[derive(Debug, Default)]
pub(crate) struct AntiEntropyServer {
    listings: BTreeMap<ReadId, PendingListing>,
}

impl AntiEntropyServer {
    /// Returns whether `id` identifies a disk read of keys or items that a peer has requested.
    pub(crate) fn awaits_page(&self, id: ReadId) -> bool {
        self.listings.contains_key(&id)
    }

    /// Replies to a peer with the requested Merkle tree hashes.
    fn serve_compare(
        cx: &mut ShardContext<'_>,
        source: Source,
        header: &Header,
        request: &CompareRequest,
    ) -> Result<(), Failure> {
        if let Some(node) = request.inner.iter().find(|node| usize::from(**node) >= FANOUT) {
            let message = format!("invalid Merkle tree inner node {node}; it must be less than {FANOUT}");
            return Err(Failure::new(FailureCode::BadInput, message));
        }
        let unverified = cx.is_unverified_source(request.partition);
        // Decline during a transfer, or the peer would also push the same items one by one at a much higher cost.
        let is_transferring = cx.local().readiness().is_transferring(request.partition);
        let is_busy = is_transferring
            || request.inner.is_empty() && cx.local().due_rows().is_purging(cx.now().instant, request.partition);
        let is_ready = |tree: &&MerkleTree| tree.is_ready() && (!is_busy || tree.root() == request.root);
        let sums = cx.local().trees().get(request.partition).filter(is_ready).map(|tree| match &request.inner[..] {
            [] if tree.root() == request.root => Vec::new(),
            [] => tree.inner(),
            inner => inner.iter().flat_map(|node| tree.leaves(usize::from(*node))).copied().collect(),
        });
        if sums.is_none() {
            cx.local_mut().trees_mut().schedule_build(request.partition);
        }
        let incarnation = cx.local().incarnation(request.partition);
        let in_bulk_repair = cx.env().bulk_repairs.is_active(cx.now().instant, request.partition);
        let differing_tree =
            cx.local().trees().get(request.partition).filter(|tree| tree.is_ready() && tree.root() != request.root);
        let reply = CompareReply {
            has_no_registers: differing_tree.is_some_and(|tree| tree.usage().has_no_registers()),
            ready: sums.is_some(),
            unverified,
            in_bulk_repair,
            has_damage: cx.local().repairs().has_damage(request.partition),
            votes: cx.replica_votes(request.partition),
            incarnation,
            sums: sums.unwrap_or_default(),
        };
        let header = cx.env().response_header(Kind::CompareReply, header.correlation);
        let bytes = Frame::encode(header, &reply);
        cx.env_mut().reply(source, bytes);
        Ok(())
    }

    fn admit(&self) -> Result<(), Failure> {
        if self.listings.len() < LISTINGS_MAX {
            return Ok(());
        }
        let message =
            format!("too many concurrent item listings in this shard (limit: {LISTINGS_MAX}); retry at a lower rate");
        Err(Failure::overloaded(message, RETRY_AFTER))
    }

    /// Starts reading a page of items for a peer's partition transfer.
    fn serve_page(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        header: &Header,
        request: PageRequest,
    ) -> Result<(), Failure> {
        self.admit()?;
        let partition = request.partition;
        let from = Bytes::from_static(&[KeyKind::Item as u8]);
        let until = None;
        let limit = PAGE_ITEMS;
        let record_bytes = PAGE_RECORD_BYTES;
        let id = cx.next_read_id();
        self.listings.insert(
            id,
            PendingListing {
                source,
                correlation: header.correlation,
                kind: ListingKind::Records(partition, cx.env().purge.epoch),
            },
        );
        cx.list_items(id, ItemRange { partition, from, after: request.after, until, limit, record_bytes });
        Ok(())
    }

    /// Starts reading the range of the digest index that a peer wants to compare.
    fn serve_diff(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        header: &Header,
        request: DiffRequest,
    ) -> Result<(), Failure> {
        self.admit()?;
        if !request.until.is_empty() && index_order(&request.until) <= index_order(&request.after) {
            return Err(Failure::new(FailureCode::BadInput, "invalid key range: the end is not after the start"));
        }
        let range = diff_range(&request, cx.env().view.layout.partition_bits());
        let id = cx.next_read_id();
        self.listings
            .insert(id, PendingListing { source, correlation: header.correlation, kind: ListingKind::Diff(request) });
        cx.list_digests(id, range);
        Ok(())
    }

    /// Sends a page of keys or records to the peer that requested it.
    pub(crate) fn handle_page(&mut self, cx: &mut ShardContext<'_>, id: ReadId, page: Result<ItemPage, ReadError>) {
        let page = match (page, self.listings.get(&id).map(|listing| &listing.kind)) {
            (Ok(page), Some(ListingKind::Records(partition, _)))
                if page.records.iter().any(|record| FileRow::is_row(record)) =>
            {
                return cx.start_file_job(id, *partition, FileTask::ReadPage(page));
            }
            (page, _) => page,
        };
        let Some(PendingListing { source, correlation, kind }) = self.listings.remove(&id) else { return };
        match (page, kind) {
            (Err(error), _) => {
                let failure = Failure::new(FailureCode::Unreadable, error.to_string());
                cx.env_mut().reply_failure(source, correlation, &failure);
            }
            (Ok(page), ListingKind::Records(_, epoch)) => {
                let keys = page.items.into_iter().map(|listed| listed.key);
                let reply = PageReply { more: page.more, items: keys.zip(page.records).collect() };
                let header = cx.env().response_header(Kind::PageReply, correlation).with_purge_epoch(epoch);
                let bytes = Frame::encode(header, &reply);
                cx.env_mut().reply(source, bytes);
            }
            (Ok(page), ListingKind::Diff(request)) => {
                let reply = diff_reply(&request, page);
                let header = cx.env().response_header(Kind::DiffReply, correlation);
                let bytes = Frame::encode(header, &reply);
                cx.env_mut().reply(source, bytes);
            }
        }
    }

    pub(crate) fn accept_bulk_repair(cx: &mut ShardContext<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        let BulkRepair { partition } =
            BulkRepair::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        let now = cx.now().instant;
        let env = cx.env_mut();
        if let Some(header) = env.route_partition(source, partition, frame)? {
            env.bulk_repairs.mark_active(now, partition);
            let pong = env.response_header(Kind::Pong, header.correlation);
            env.reply(source, Frame::new(pong, Bytes::new()).to_bytes());
        }
        Ok(())
    }

    pub(crate) fn accept_compare(cx: &mut ShardContext<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        let request = CompareRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        match cx.env_mut().route_peer_partition(source, request.partition, frame)? {
            Some(header) => Self::serve_compare(cx, source, &header, &request),
            None => Ok(()),
        }
    }

    pub(crate) fn accept_diff(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: Frame,
    ) -> Result<(), Failure> {
        let request = DiffRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        match cx.env_mut().route_peer_partition(source, request.partition, frame)? {
            Some(header) => self.serve_diff(cx, source, &header, request),
            None => Ok(()),
        }
    }

    pub(crate) fn accept_page(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: Frame,
    ) -> Result<(), Failure> {
        let request = PageRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        match cx.env_mut().route_peer_partition(source, request.partition, frame)? {
            Some(header) => self.serve_page(cx, source, &header, request),
            None => Ok(()),
        }
    }
}
