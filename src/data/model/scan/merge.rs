//! Range reads for a page, and the merge of their results.
//!
//! Keys fall into stripes at random, so each stripe is asked only for its likely share of the page. A stripe that runs
//! out is asked again, for twice as much.

use std::collections::VecDeque;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_protocol::replica::{RANGE_ROWS_MAX, stripe_position};
use quorate_protocol::types::{Address, Grouping, Instant, end_of_prefix};
use quorate_protocol::wire::{GetReply, GetRequest, RANGE_BYTES_MAX, RANGE_ITEMS_MAX, RangeReply, RangeRequest};

use super::collect::{Collector, Content, value_bytes};
use super::{After, Position, ScanError, TableScan};
use crate::item_store::ScanStore;

/// Maximum number of concurrent ranges for a page. More would take much of a client's quota if the values are large.
pub(super) const CONCURRENCY_MAX: usize = 16;
/// Maximum number of concurrent gets for a page. Their items are of unknown size, and may have 16 MiB each.
const GETS_MAX: usize = 4;
/// The size of the values after which a page ends, whether or not it has kept them. A cell keeps the entire reply that
/// it came from in memory, so the size of the page alone would not bound that.
pub(super) const READ_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The number of stored rows after which a page ends, whether or not they had values. Reading them takes about 100 ms.
const WORK_MAX: usize = 32 * RANGE_ROWS_MAX;
/// The work of a request without its rows.
const REQUEST_WORK: usize = 32;
/// The assumed number of items in a row.
const ROW_ITEMS: usize = 8;
/// The least size of a range. A stripe leaves larger items to gets, so this times 256 stripes must fit into memory.
const RANGE_BYTES_MIN: u32 = 16 * 1024;

/// The state of reading one page.
pub(super) struct PageReader<'a, S> {
    pub(super) store: &'a S,
    pub(super) scan: &'a TableScan,
    pub(super) page: Collector,
    pub(super) work_left: usize,
    /// The total size of the values in all replies so far.
    read_bytes: usize,
    /// The number of gets in the next round. It is one unless the previous round has found only small items, because a
    /// node drops replies while 4 MiB are queued on a stream.
    next_gets: usize,
    deadline: Option<Instant>,
}

/// The items of one stripe or one key, which are read with ranges.
#[derive(Debug)]
pub(super) struct Source {
    /// The request for all of the items.
    range: RangeRequest,
    /// The items that were read and not yet passed on. Those on which the replicas differ still need a get.
    buffer: VecDeque<(Position, Address, Option<GetReply>)>,
    /// The position up to which the items have been read or are not needed.
    read_until: Option<Position>,
    has_ended: bool,
}

impl<'a, S: ScanStore<Error: From<ScanError>>> PageReader<'a, S> {
    pub(super) fn new(store: &'a S, scan: &'a TableScan, page: Collector) -> Self {
        let deadline = scan.time_limit.map(|limit| store.instant().after(limit));
        Self { store, scan, page, work_left: WORK_MAX, read_bytes: 0, next_gets: 1, deadline }
    }

    /// Returns whether the page has used up its work, its memory or its time.
    pub(super) fn is_exhausted(&self) -> bool {
        self.work_left == 0 || self.read_bytes >= READ_BYTES_MAX || self.is_late()
    }

    pub(super) fn is_late(&self) -> bool {
        self.deadline.is_some_and(|deadline| self.store.instant() >= deadline)
    }

    /// Reads the page from an ordered table. Returns whether it is the last.
    pub(super) async fn read_stripes(&mut self, stripes: u16) -> Result<bool, S::Error> {
        let scan = self.scan;
        let from = stripe_position(scan.first_key(), &[]);
        let until = scan.end_key().map_or_default(|key| stripe_position(&key, &[]));
        // Three standard deviations above the mean, which about one stripe in a thousand exceeds.
        let mean = usize::from(scan.limit.div_ceil(stripes));
        let share = (mean + (9 * mean).isqrt() + 1).min(usize::from(scan.limit) + 1);
        let source = |first| {
            let range = self.range(first, share, stripes.into());
            let grouping = range.without_values.then_some(Grouping::BY_KEY);
            Source::new(RangeRequest { stripe_from: Some(from.clone()), until: until.clone(), grouping, ..range })
        };
        let mut sources: Vec<Source> = scan.table.stripe_addresses().map(source).collect();
        self.work_left += sources.len() * RANGE_ROWS_MAX;
        self.merge(&mut sources).await
    }

    /// Returns the source of the wanted items under the key of `address`.
    pub(super) fn key_source(&self, mut address: Address) -> Source {
        let prefix = self.page.sort_prefix();
        address.set_sort(Bytes::copy_from_slice(prefix)).expect("a selection of cells fits into a sort key");
        let entries = match self.page.content {
            Content::Keys => 1,
            Content::Items | Content::Rows { .. } => self.page.room(),
        };
        let range = self.range(address, entries, CONCURRENCY_MAX);
        Source::new(RangeRequest { until: end_of_prefix(prefix), ..range })
    }

    /// Returns a request for about `entries` of the page, as one of `sources` that share its memory.
    fn range(&self, first: Address, entries: usize, sources: usize) -> RangeRequest {
        let share = u32::try_from(2 * self.scan.bytes as usize / sources).unwrap_or(RANGE_BYTES_MAX);
        let range = RangeRequest { consistency: self.scan.consistency, ..RangeRequest::from(first) };
        let bytes = share.clamp(RANGE_BYTES_MIN, RANGE_BYTES_MAX);
        let limit = |items: usize| u16::try_from(items).unwrap_or(u16::MAX).min(RANGE_ITEMS_MAX);
        match self.page.content {
            // The size limit of a range counts the values even if it omits them.
            Content::Keys => RangeRequest { limit: limit(entries), without_values: true, ..range },
            Content::Items => RangeRequest { limit: limit(entries), bytes, ..range },
            Content::Rows { .. } => RangeRequest { limit: limit(entries * ROW_ITEMS), bytes, ..range },
        }
    }

    /// Passes the items of `sources` to the page in order. Returns whether it has passed all of them.
    pub(super) async fn merge(&mut self, sources: &mut [Source]) -> Result<bool, S::Error> {
        loop {
            for source in sources.iter_mut() {
                source.skip_to(self.page.position.as_ref());
            }
            let open = sources.iter_mut().filter(|source| !source.has_ended || !source.buffer.is_empty());
            let Some(source) = open.min_by(|a, b| a.head().cmp(&b.head())) else { return Ok(true) };
            if self.page.is_full() {
                return Ok(false);
            }
            let prefix = self.page.sort_prefix();
            let is_wanted = |address: &Address| address.sort().starts_with(prefix);
            let is_ready = source.buffer.front().map(|(_, address, item)| item.is_some() || !is_wanted(address));
            match is_ready {
                Some(true) => {
                    let (_, address, item) = source.buffer.pop_front().expect("the buffer has a first item");
                    let item = item.filter(|item| is_wanted(&address) && !item.versions.is_empty());
                    if !self.page.push(address, item) {
                        return Ok(false);
                    }
                    continue;
                }
                // No source has anything before this position.
                None if source.read_until.is_some() => self.page.position.clone_from(&source.read_until),
                Some(false) | None => {}
            }
            if self.page.is_full() || self.page.has_advanced() && self.is_exhausted() {
                return Ok(false);
            }
            match is_ready {
                Some(_) => self.get_disputed(sources).await?,
                None => self.fill(sources).await?,
            }
        }
    }

    /// Reads the next range of every source that has run out.
    pub(super) async fn fill(&mut self, sources: &mut [Source]) -> Result<(), S::Error> {
        let mut waiting = Vec::new();
        let mut requests = Vec::new();
        for (index, source) in sources.iter_mut().enumerate() {
            source.skip_to(self.page.position.as_ref());
            if let Some(request) = source.next_request() {
                waiting.push(index);
                requests.push(request);
            }
        }
        let store = self.store;
        let replies = stream::iter(requests).map(|request| store.range(request)).buffered(CONCURRENCY_MAX);
        let replies: Vec<RangeReply> = replies.try_collect().await?;
        for (index, reply) in waiting.into_iter().zip(replies) {
            let source = &mut sources[index];
            // A reply that is short but not the last has met the node's limit on rows or bytes.
            let is_short = !reply.end && reply.items.len() < usize::from(source.range.limit);
            let rows = if is_short { RANGE_ROWS_MAX } else { reply.items.len() };
            self.work_left = self.work_left.saturating_sub(REQUEST_WORK + rows);
            self.read_bytes += reply.items.iter().filter_map(|(_, item)| item.as_ref()).map(value_bytes).sum::<usize>();
            source.add_reply(reply, self.scan).ok_or(ScanError::InvalidReply)?;
        }
        Ok(())
    }

    /// Gets the next few items on which the replicas differ. Only those that precede the next range are read, so that
    /// their values do not pile up.
    async fn get_disputed(&mut self, sources: &mut [Source]) -> Result<(), S::Error> {
        let next_range =
            sources.iter().filter(|source| !source.has_ended).filter_map(|source| source.read_until.as_ref()).min();
        let mut disputed = Vec::new();
        for (source_index, source) in sources.iter().enumerate() {
            for (index, (position, address, item)) in source.buffer.iter().enumerate() {
                let is_next = next_range.is_none_or(|end| position <= end);
                if item.is_none() && is_next && address.sort().starts_with(self.page.sort_prefix()) {
                    disputed.push((address.clone(), source_index, index));
                }
            }
        }
        disputed.sort_unstable();
        disputed.truncate(self.next_gets);
        let consistency = self.scan.consistency;
        let requests: Vec<_> =
            disputed.iter().map(|(address, ..)| GetRequest { address: address.clone(), consistency }).collect();
        let store = self.store;
        let replies = stream::iter(requests).map(|request| store.get(request)).buffered(GETS_MAX);
        let replies: Vec<GetReply> = replies.try_collect().await?;
        self.work_left = self.work_left.saturating_sub(REQUEST_WORK * replies.len());
        let are_small = replies.iter().all(|reply| value_bytes(reply) <= self.scan.bytes as usize / GETS_MAX);
        self.next_gets = if are_small { GETS_MAX } else { 1 };
        for ((_, source_index, index), reply) in disputed.into_iter().zip(replies) {
            self.read_bytes += value_bytes(&reply);
            sources[source_index].set_item(index, reply);
        }
        Ok(())
    }
}

impl Source {
    const fn new(range: RangeRequest) -> Self {
        Self { range, buffer: VecDeque::new(), read_until: None, has_ended: false }
    }

    /// Returns the key of a source that is not a stripe.
    pub(super) fn key(&self) -> &Bytes {
        self.range.first.key()
    }

    /// Returns the position of the next item, or a position before it if it has not been read.
    fn head(&self) -> Option<&Position> {
        self.buffer.front().map(|(position, ..)| position).or(self.read_until.as_ref())
    }

    /// Discards the items up to `position`.
    fn skip_to(&mut self, position: Option<&Position>) {
        // In hash order, positions under different keys cannot be compared.
        let Some(position) = position.filter(|position| self.range.stripe_from.is_some() || position.key == self.key())
        else {
            return;
        };
        while self.buffer.front().is_some_and(|(first, ..)| first <= position) {
            self.buffer.pop_front();
        }
        if self.read_until.as_ref() < Some(position) {
            self.read_until = Some(position.clone());
        }
        self.has_ended |= self.range.stripe_from.is_none() && position.after == After::Key;
    }

    /// Returns the request for the next items if the source has run out, or ends it if there can be none.
    fn next_request(&mut self) -> Option<RangeRequest> {
        if self.has_ended || !self.buffer.is_empty() {
            return None;
        }
        let mut request = self.range.clone();
        let successor = |bytes: &Bytes| [bytes.as_ref(), &[0]].concat();
        match (&mut request.stripe_from, &self.read_until) {
            (Some(from), Some(Position { key, after: After::Item(sort) })) => {
                *from = stripe_position(key, &successor(sort));
            }
            (Some(from), Some(Position { key, after: After::Key })) => *from = stripe_position(&successor(key), &[]),
            (None, Some(Position { after: After::Item(sort), .. })) if sort >= request.first.sort() => {
                request.first.set_sort(sort.clone()).expect("a position has a valid sort key");
                request.after_first = true;
            }
            _ => {}
        }
        self.has_ended = !request.until.is_empty() && *request.lower_bound() >= request.until;
        (!self.has_ended).then_some(request)
    }

    /// Buffers the items of `reply`. Returns `None` if they are out of order or bounds, or the reply makes no progress.
    fn add_reply(&mut self, reply: RangeReply, scan: &TableScan) -> Option<()> {
        let locate = |name| {
            let address = self.range.address_of(name).filter(|address| scan.contains(address.key()))?;
            Some((Position::after_item(&address), address))
        };
        for (name, item) in reply.items {
            let (position, address) = locate(name)?;
            let previous = self.buffer.back().map(|(last, ..)| last).or(self.read_until.as_ref());
            (previous < Some(&position)).then_some(())?;
            self.buffer.push_back((position, address, item));
        }
        self.has_ended = reply.end;
        if !reply.end {
            let end = Some(locate(reply.last_sort_key)?.0);
            (self.read_until < end && self.buffer.back().map(|(last, ..)| last) <= end.as_ref()).then_some(())?;
            self.read_until = end;
            self.range.limit = (2 * self.range.limit).min(RANGE_ITEMS_MAX);
        }
        Some(())
    }

    /// Stores the result of a get for the buffered item at `index`, unless that has been discarded.
    fn set_item(&mut self, index: usize, mut reply: GetReply) {
        let Some((position, _, item)) = self.buffer.get_mut(index) else { return };
        if self.range.without_values {
            reply.versions.iter_mut().for_each(|version| version.value = Bytes::new());
        }
        let is_absent = reply.versions.is_empty();
        *item = Some(reply);
        // A grouped range has skipped the other items of this key.
        if is_absent && self.range.grouping.is_some() {
            self.read_until = Some(position.clone());
            self.has_ended = false;
            self.buffer.truncate(index + 1);
        }
    }
}
