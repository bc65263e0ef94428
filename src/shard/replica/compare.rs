//! What exchanges and trees stand on: sums told to peers, and lists of items read from the disk.

use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use quorate_protocol::merkle::{FANOUT, LEAVES, ListedItem, MerkleTree, running_hash};
use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::replica::{ItemPage, ItemRange, KeyKind, ReadError, ReadId};
use quorate_protocol::types::Instant;
use quorate_protocol::wire::{
    CompareReply, CompareRequest, Failure, FailureCode, Frame, Header, KeysReply, KeysRequest, Kind, PageReply,
    PageRequest, PageStatus,
};

use crate::env::{RETRY_AFTER, Source, decode_failure};
use crate::local::{PAGE_ITEMS, ShardContext};

/// Pages that peers wait for at once.
const LISTINGS_MAX: usize = 64;

/// Bytes of records in a page of whole items, about: a shard joins them in a few milliseconds.
const PAGE_RECORD_BYTES: usize = 256 * 1024;
/// The pause after such a page is at most this, divided by those who wait: the last of 64 is served after 2.4 s, before
/// it gives up.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// A peer that waits for a page of items.
#[derive(Debug)]
struct PendingListing {
    source: Source,
    correlation: u64,
    kind: ListingKind,
}

#[derive(Debug)]
enum ListingKind {
    /// Their keys and hashes, unless this is the running hash of what is here.
    Keys(u64),
    /// Their records, which are labeled with the purge epoch in which they were requested.
    Records(PurgeEpoch),
}

/// Those whose exchanges this node answers.
#[derive(Debug, Default)]
pub(crate) struct AntiEntropyServer {
    listings: BTreeMap<ReadId, PendingListing>,
    /// Pages of whole items that are not being read yet, and from when on the next one may be.
    queued_pages: VecDeque<(ReadId, ItemRange)>,
    not_before: Instant,
    /// The one whose size will say when that is, and when it was begun.
    metered_page: Option<(ReadId, Instant)>,
}

impl AntiEntropyServer {
    /// Whether a peer waits for this page.
    pub(crate) fn awaits_page(&self, id: ReadId) -> bool {
        self.listings.contains_key(&id)
    }

    /// Tells a peer the sums that it asks for.
    fn serve_compare(
        cx: &mut ShardContext<'_>,
        source: Source,
        header: &Header,
        request: &CompareRequest,
    ) -> Result<(), Failure> {
        if let Some(node) = request.inner.iter().find(|node| usize::from(**node) >= FANOUT) {
            let message = format!("there is no inner node {node}; a hash tree has {FANOUT}");
            return Err(Failure::new(FailureCode::BadInput, message));
        }
        let unverified = cx.is_unverified(request.partition);
        // What is coming in pages is not to be given item by item as well, at many times the price.
        let is_transferring = cx.local.transfer_cursors.contains_key(&request.partition);
        let is_busy = is_transferring
            || request.inner.is_empty() && cx.local.due_rows.is_purging(cx.now.instant, request.partition);
        let is_ready = |tree: &&MerkleTree| tree.is_ready() && (!is_busy || tree.root() == request.root);
        let sums = cx.local.trees.get(request.partition).filter(is_ready).map(|tree| match &request.inner[..] {
            [] if tree.root() == request.root => Vec::new(),
            [] => tree.inner(),
            inner => inner.iter().flat_map(|node| tree.leaves(usize::from(*node))).copied().collect(),
        });
        if sums.is_none() {
            cx.local.trees.schedule_build(request.partition);
        }
        let incarnation = cx.local.incarnations.get(request.partition);
        let reply = CompareReply { ready: sums.is_some(), unverified, incarnation, sums: sums.unwrap_or_default() };
        let header = cx.env.response_header(Kind::CompareReply, header.correlation);
        let bytes = Frame::encode(header, &reply);
        cx.env.reply(source, bytes);
        Ok(())
    }

    fn admit(&self) -> Result<(), Failure> {
        if self.listings.len() < LISTINGS_MAX {
            return Ok(());
        }
        let message = format!("{LISTINGS_MAX} lists of items are being read in this shard; ask again, slower");
        Err(Failure::overloaded(message, RETRY_AFTER))
    }

    /// Begins to read items for a peer that has nothing of the partition.
    fn serve_page(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        header: &Header,
        request: PageRequest,
    ) -> Result<(), Failure> {
        self.admit()?;
        let (partition, from) = (request.partition, Bytes::from_static(&[KeyKind::Item as u8]));
        let (until, limit, record_bytes) = (None, PAGE_ITEMS, PAGE_RECORD_BYTES);
        let id = cx.local.items.next_read_id();
        self.listings.insert(
            id,
            PendingListing { source, correlation: header.correlation, kind: ListingKind::Records(cx.env.purge.epoch) },
        );
        self.queued_pages
            .push_back((id, ItemRange { partition, from, after: request.after, until, limit, record_bytes }));
        self.handle_tick(cx);
        Ok(())
    }

    /// When the next page of whole items is due.
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.queued_pages.front().filter(|_| self.metered_page.is_none()).map(|_| self.not_before)
    }

    /// Has those read that are due.
    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        while self.metered_page.is_none()
            && self.not_before <= cx.now.instant
            && let Some((id, range)) = self.queued_pages.pop_front()
        {
            self.metered_page = cx.env.throttle.transfer_rate.is_limited().then_some((id, cx.now.instant));
            cx.storage.list_items(id, range);
        }
    }

    /// Begins to list a leaf for a peer.
    fn serve_keys(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        header: &Header,
        request: KeysRequest,
    ) -> Result<(), Failure> {
        self.admit()?;
        if usize::from(request.leaf) >= LEAVES {
            let message = format!("there is no leaf {}; a hash tree has {}", request.leaf, LEAVES);
            return Err(Failure::new(FailureCode::BadInput, message));
        }
        let mut range = cx.leaf_item_range(request.partition, request.leaf, request.after);
        if !request.until.is_empty() {
            if request.until <= range.after || request.until < range.from {
                let message = "the stretch of items ends before it begins";
                return Err(Failure::new(FailureCode::BadInput, message));
            }
            // The first key after it.
            let until: Bytes = [request.until.as_ref(), &[0]].concat().into();
            range.until = Some(range.until.map_or_else(|| until.clone(), |end| end.min(until.clone())));
        }
        let id = cx.local.items.next_read_id();
        self.listings.insert(
            id,
            PendingListing { source, correlation: header.correlation, kind: ListingKind::Keys(request.hash) },
        );
        cx.storage.list_items(id, range);
        Ok(())
    }

    /// A leaf was listed for a peer.
    pub(crate) fn handle_page(&mut self, cx: &mut ShardContext<'_>, id: ReadId, page: Result<ItemPage, ReadError>) {
        let Some(PendingListing { source, correlation, kind }) = self.listings.remove(&id) else { return };
        let started_at = self.metered_page.take_if(|(metered_id, _)| *metered_id == id);
        match (page, kind) {
            (Err(error), _) => {
                let failure = Failure::new(FailureCode::Unreadable, error.to_string());
                cx.env.reply_failure(source, correlation, &failure);
            }
            (Ok(page), ListingKind::Records(epoch)) => {
                let keys = page.items.into_iter().map(|listed| listed.key);
                let reply = PageReply { more: page.more, items: keys.zip(page.records).collect() };
                let header = cx.env.response_header(Kind::PageReply, correlation).with_purge_epoch(epoch);
                let bytes = Frame::encode(header, &reply);
                let delay = cx.env.throttle.transfer_rate.record_sent(bytes.len());
                if let Some((_, started_at)) = started_at {
                    let waiting = u32::try_from(self.queued_pages.len()).unwrap_or(u32::MAX).max(1);
                    self.not_before = started_at.after(delay.min(PAUSE_MAX / waiting));
                }
                cx.env.reply(source, bytes);
            }
            (Ok(page), ListingKind::Keys(hash)) => {
                let reply = keys_reply(page, hash);
                cx.env.counters.pages_matched += u64::from(reply.status == PageStatus::Same);
                let header = cx.env.response_header(Kind::KeysReply, correlation);
                let bytes = Frame::encode(header, &reply);
                cx.env.reply(source, bytes);
            }
        }
    }

    pub(crate) fn accept_compare(cx: &mut ShardContext<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        let request = CompareRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        match cx.env.route_peer_partition(source, request.partition, frame)? {
            Some(header) => Self::serve_compare(cx, source, &header, &request),
            None => Ok(()),
        }
    }

    pub(crate) fn accept_keys(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: Frame,
    ) -> Result<(), Failure> {
        let request = KeysRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        match cx.env.route_peer_partition(source, request.partition, frame)? {
            Some(header) => self.serve_keys(cx, source, &header, request),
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
        match cx.env.route_peer_partition(source, request.partition, frame)? {
            Some(header) => self.serve_page(cx, source, &header, request),
            None => Ok(()),
        }
    }
}

/// What a peer is told of a stretch of which it has this running hash.
fn keys_reply(page: ItemPage, hash: u64) -> KeysReply {
    if !page.more && running_hash(page.items.iter().map(|listed| (&listed.key, listed.hash))) == hash {
        return KeysReply { status: PageStatus::Same, items: Vec::new() };
    }
    let reach = if page.more { PageStatus::More } else { PageStatus::All };
    KeysReply { status: reach, items: page.items.into_iter().map(|ListedItem { key, hash, .. }| (key, hash)).collect() }
}
