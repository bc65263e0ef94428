//! What exchanges and trees stand on: sums told to peers, and lists of items read from the disk.

use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use quorate_protocol::merkle::{FANOUT, LEAVES, Listed, Tree, running_hash};
use quorate_protocol::replica::{ItemPage, ItemRange, KeyKind, PartitionClock, ReadError, ReadId};
use quorate_protocol::types::Instant;
use quorate_protocol::wire::{
    CompareReply, CompareRequest, Failure, FailureCode, Frame, Header, KeysReply, KeysRequest, Kind, PageReply,
    PageRequest, Reach, SettleRequest,
};

use crate::env::{Broken, RETRY_AFTER, Source, refusal};
use crate::local::{Copies, PAGE_ITEMS};

/// Pages that peers wait for at once.
const SERVED_MAX: usize = 64;

/// Bytes of records in a page of whole items, about: a shard joins them in a few milliseconds.
const RECORD_BYTES: usize = 256 * 1024;
/// The pause after such a page is at most this, divided by those who wait: the last of 64 is served after 2.4 s, before
/// it gives up.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// A peer that waits for a page of items.
#[derive(Debug)]
struct Listing {
    source: Source,
    correlation: u64,
    wants: Wants,
}

#[derive(Debug)]
enum Wants {
    /// Their keys and hashes, unless this is the running hash of what is here.
    Keys(u64),
    /// All of them, whole.
    Records,
}

/// Those whose exchanges this node answers.
#[derive(Debug, Default)]
pub(crate) struct Comparing {
    lists: BTreeMap<ReadId, Listing>,
    /// Pages of whole items that are not being read yet, and from when on the next one may be.
    paced: VecDeque<(ReadId, ItemRange)>,
    not_before: Instant,
    /// The one whose size will say when that is, and when it was begun.
    pacing: Option<(ReadId, Instant)>,
}

impl Comparing {
    /// Whether a peer waits for this page.
    pub(crate) fn awaits_page(&self, id: ReadId) -> bool {
        self.lists.contains_key(&id)
    }

    /// Tells a peer the sums that it asks for.
    fn serve_compare(
        copies: &mut Copies<'_>,
        source: Source,
        header: &Header,
        request: &CompareRequest,
    ) -> Result<(), Failure> {
        if let Some(node) = request.inner.iter().find(|node| usize::from(**node) >= FANOUT) {
            let text = format!("there is no inner node {node}; a hash tree has {FANOUT}");
            return Err(Failure::new(FailureCode::BadInput, text));
        }
        let unverified = copies.doubts(request.partition);
        // What is coming in pages is not to be given item by item as well, at many times the price.
        let is_filling = copies.held.unfilled.contains_key(&request.partition);
        let is_ready = |tree: &&Tree| tree.is_ready() && (!is_filling || tree.root() == request.root);
        let reply = match copies.held.trees.get(request.partition).filter(is_ready) {
            None => {
                copies.held.trees.want(request.partition);
                CompareReply { ready: false, unverified, life: 0, clock: Bytes::new(), sums: Vec::new() }
            }
            // The clock is as old as the sums: both are of this very moment.
            Some(tree) if request.inner.is_empty() => {
                let (life, clock) = copies.clock_for(request.partition, request.clock);
                let sums = if tree.root() == request.root { Vec::new() } else { tree.inner() };
                CompareReply { ready: true, unverified, life, clock, sums }
            }
            Some(tree) => {
                let (life, clock) = (copies.held.lives.of(request.partition), Bytes::new());
                let leaves = |node: &u8| tree.leaves(usize::from(*node)).iter().copied();
                CompareReply {
                    ready: true,
                    unverified,
                    life,
                    clock,
                    sums: request.inner.iter().flat_map(leaves).collect(),
                }
            }
        };
        let header = copies.ground.answer(Kind::CompareReply, header.correlation);
        let bytes = Frame::of(header, &reply);
        copies.ground.reply(source, bytes);
        Ok(())
    }

    fn admit(&self) -> Result<(), Failure> {
        if self.lists.len() < SERVED_MAX {
            return Ok(());
        }
        let text = format!("{SERVED_MAX} lists of items are being read in this shard; ask again, slower");
        Err(Failure::overloaded(text, RETRY_AFTER))
    }

    /// Begins to read items for a peer that has nothing of the partition.
    fn serve_page(
        &mut self,
        copies: &mut Copies<'_>,
        source: Source,
        header: &Header,
        request: PageRequest,
    ) -> Result<(), Failure> {
        self.admit()?;
        let (partition, from) = (request.partition, Bytes::from_static(&[KeyKind::Item as u8]));
        let (until, limit, record_bytes) = (None, PAGE_ITEMS, RECORD_BYTES);
        let id = copies.held.items.next_read();
        self.lists.insert(id, Listing { source, correlation: header.correlation, wants: Wants::Records });
        self.paced.push_back((id, ItemRange { partition, from, after: request.after, until, limit, record_bytes }));
        self.handle_tick(copies);
        Ok(())
    }

    /// When the next page of whole items is due.
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.paced.front().filter(|_| self.pacing.is_none()).map(|_| self.not_before)
    }

    /// Has those read that are due.
    pub(crate) fn handle_tick(&mut self, copies: &mut Copies<'_>) {
        while self.pacing.is_none()
            && self.not_before <= copies.now.instant
            && let Some((id, range)) = self.paced.pop_front()
        {
            self.pacing = copies.ground.throttle.flow.is_limited().then_some((id, copies.now.instant));
            copies.storage.items(id, range);
        }
    }

    /// Begins to list a leaf for a peer.
    fn serve_keys(
        &mut self,
        copies: &mut Copies<'_>,
        source: Source,
        header: &Header,
        request: KeysRequest,
    ) -> Result<(), Failure> {
        self.admit()?;
        if usize::from(request.leaf) >= LEAVES {
            let text = format!("there is no leaf {}; a hash tree has {}", request.leaf, LEAVES);
            return Err(Failure::new(FailureCode::BadInput, text));
        }
        let mut range = copies.leaf(request.partition, request.leaf, request.after);
        if !request.until.is_empty() {
            if request.until <= range.after || request.until < range.from {
                let text = "the stretch of items ends before it begins";
                return Err(Failure::new(FailureCode::BadInput, text));
            }
            // The first key after it.
            let until: Bytes = [request.until.as_ref(), &[0]].concat().into();
            range.until = Some(range.until.map_or_else(|| until.clone(), |end| end.min(until.clone())));
        }
        let id = copies.held.items.next_read();
        self.lists.insert(id, Listing { source, correlation: header.correlation, wants: Wants::Keys(request.hash) });
        copies.storage.items(id, range);
        Ok(())
    }

    /// A leaf was listed for a peer.
    pub(crate) fn handle_page(&mut self, copies: &mut Copies<'_>, id: ReadId, page: Result<ItemPage, ReadError>) {
        let Some(Listing { source, correlation, wants }) = self.lists.remove(&id) else { return };
        let began = self.pacing.take_if(|(pacing, _)| *pacing == id);
        match (page, wants) {
            (Err(error), _) => {
                let failure = Failure::new(FailureCode::Unreadable, error.to_string());
                copies.ground.reply_failure(source, correlation, &failure);
            }
            (Ok(page), Wants::Records) => {
                let keys = page.items.into_iter().map(|listed| listed.key);
                let reply = PageReply { more: page.more, items: keys.zip(page.records).collect() };
                let header = copies.ground.answer(Kind::PageReply, correlation);
                let bytes = Frame::of(header, &reply);
                let takes = copies.ground.throttle.flow.give(bytes.len());
                if let Some((_, began)) = began {
                    let waiting = u32::try_from(self.paced.len()).unwrap_or(u32::MAX).max(1);
                    self.not_before = began.after(takes.min(PAUSE_MAX / waiting));
                }
                copies.ground.reply(source, bytes);
            }
            (Ok(page), Wants::Keys(hash)) => {
                let reply = keys_reply(page, hash);
                copies.ground.counters.pages_matched += u64::from(reply.reach == Reach::Same);
                let header = copies.ground.answer(Kind::KeysReply, correlation);
                let bytes = Frame::of(header, &reply);
                copies.ground.reply(source, bytes);
            }
        }
    }

    pub(crate) fn accept_compare(copies: &mut Copies<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        let request = CompareRequest::decode(frame.body.clone()).map_err(|error| refusal(&error))?;
        match copies.ground.place_partition_question(source, request.partition, frame)? {
            Some(header) => Self::serve_compare(copies, source, &header, &request),
            None => Ok(()),
        }
    }

    pub(crate) fn accept_keys(&mut self, copies: &mut Copies<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        let request = KeysRequest::decode(frame.body.clone()).map_err(|error| refusal(&error))?;
        match copies.ground.place_partition_question(source, request.partition, frame)? {
            Some(header) => self.serve_keys(copies, source, &header, request),
            None => Ok(()),
        }
    }

    pub(crate) fn accept_page(&mut self, copies: &mut Copies<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        let request = PageRequest::decode(frame.body.clone()).map_err(|error| refusal(&error))?;
        match copies.ground.place_partition_question(source, request.partition, frame)? {
            Some(header) => self.serve_page(copies, source, &header, request),
            None => Ok(()),
        }
    }

    pub(crate) fn accept_settle(copies: &mut Copies<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        let request = SettleRequest::decode(frame.body.clone()).map_err(|error| refusal(&error))?;
        match copies.ground.place_partition_question(source, request.partition, frame)? {
            Some(header) => Self::serve_settle(copies, source, &header, &request),
            None => Ok(()),
        }
    }

    /// A peer compared everything with this replica, and all of it is equal.
    fn serve_settle(
        copies: &mut Copies<'_>,
        source: Source,
        header: &Header,
        request: &SettleRequest,
    ) -> Result<(), Failure> {
        if request.life != copies.held.lives.of(request.partition) && !copies.ground.breaks(Broken::SettleOtherLife) {
            let text = "this replica was started again, or lost a record, since it was compared; compare again";
            return Err(Failure::new(FailureCode::Stale, text));
        }
        let (clock, _) = PartitionClock::from_record(&request.clock)
            .map_err(|error| Failure::new(FailureCode::BadInput, error.to_string()))?;
        copies.join_clock(request.partition, &clock);
        let header = copies.ground.answer(Kind::Settled, header.correlation);
        copies.ground.reply(source, Frame::new(header, Bytes::new()).to_bytes());
        Ok(())
    }
}

/// What a peer is told of a stretch of which it has this running hash.
fn keys_reply(page: ItemPage, hash: u64) -> KeysReply {
    if !page.more && running_hash(page.items.iter().map(|listed| (&listed.key, listed.hash))) == hash {
        return KeysReply { reach: Reach::Same, items: Vec::new() };
    }
    let reach = if page.more { Reach::More } else { Reach::All };
    KeysReply { reach, items: page.items.into_iter().map(|Listed { key, hash, .. }| (key, hash)).collect() }
}
