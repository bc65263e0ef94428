//! The items that have open entries, and the states that a watch has recently delivered.
//!
//! An item has one read in flight at most, and strict reads are monotonic (I9), so its state never goes back. The other
//! owners' entries for a write join the same read or match the delivered state, so a write costs about one read.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_protocol::register::Revision;
use quorate_protocol::types::{Address, Instant, backoff};
use quorate_protocol::version::CausalContext;
use quorate_protocol::wire::{GetReply, LoggedState};
use xxhash_rust::xxh3::Xxh3Default;

use super::progress::{Failures, PageId};
use super::{Bugs, FeedBug, ItemChange};

/// Maximum number of reads in flight, including replies that wait for the caller.
const READS_MAX: usize = 32;
/// Maximum number of those that repeat a failed read. They may take until their timeout, and must not delay the others.
const RETRIES_MAX: usize = 8;
/// The first and the longest delay before an item is read again, because the last read came too early.
const REREAD_DELAY: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(30));
/// The memory for delivered states, about 20,000 of them. An entry that comes later causes a duplicate change.
const DELIVERED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The memory that an entry or a delivered state takes in addition to its keys and dots.
const OVERHEAD_BYTES: usize = 160;

/// A reason to read an item.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) page: PageId,
    pub(super) state: LoggedState,
    /// The time by which the write has been acknowledged or has failed.
    pub(super) decided_at: Instant,
}

impl Entry {
    /// Returns the memory that the entry takes.
    pub(super) fn bytes(&self, address: &Address) -> usize {
        let dots = if let LoggedState::Dots(dots) = &self.state { size_of_val(dots.as_slice()) } else { 0 };
        address_bytes(address) + dots
    }

    /// Returns the time from which one read is enough, whatever it shows.
    ///
    /// A read of a linearizable item includes a proposal or excludes it for good: I24 (reads settle writes). A repair
    /// or an expiry is logged again by each owner that it reaches.
    fn final_read_at(&self, bugs: Bugs) -> Instant {
        match self.state {
            LoggedState::Dots(_) if !bugs.has(FeedBug::OneReadPerEntry) => self.decided_at,
            _ => Instant::default(),
        }
    }
}

fn address_bytes(address: &Address) -> usize {
    OVERHEAD_BYTES + address.key().len() + address.sort().len()
}

/// The writes that a read has shown, and a hash of its values.
#[derive(Debug)]
struct ItemState {
    context: CausalContext,
    revision: Option<Revision>,
    hash: u64,
}

impl ItemState {
    fn of(item: &GetReply) -> Self {
        let revision = item.revision();
        let mut hash = Xxh3Default::new();
        for version in &item.versions {
            // A register's dot changes whenever the same revision is proposed again.
            let id = revision.map_or(version.dot.to_bits(), |revision| revision.as_u64().into());
            hash.update(&id.to_be_bytes());
            hash.update(&version.lifetime.expires_at.as_millis().to_be_bytes());
        }
        let context = CausalContext::from_unverified_token(&item.token).unwrap_or_default();
        // A concurrent delete changes a record, but none of its values.
        if let Some(until) = context.times.deleted_until.filter(|_| !item.versions.is_empty()) {
            hash.update(&until.to_bits().to_be_bytes());
        }
        Self { context, revision, hash: hash.digest() }
    }

    /// Returns whether this is the logged state or a later one.
    fn covers(&self, logged: &LoggedState) -> bool {
        match logged {
            LoggedState::Unknown => false,
            LoggedState::Dots(dots) => dots.iter().all(|dot| self.context.covers(*dot)),
            LoggedState::Revision(revision) => self.revision >= Some(*revision),
        }
    }

    fn bytes(&self, address: &Address) -> usize {
        address_bytes(address) + self.context.vector.len() * 3 * size_of::<u64>()
    }
}

/// The last delivered state of recently changed items. The oldest item is evicted first.
#[derive(Debug, Default)]
struct DeliveredStates {
    states: BTreeMap<Address, ItemState>,
    order: VecDeque<Address>,
    bytes: usize,
}

impl DeliveredStates {
    fn has_values_of(&self, address: &Address, state: &ItemState) -> bool {
        self.states.get(address).is_some_and(|delivered| delivered.hash == state.hash)
    }

    fn replace(&mut self, address: &Address, state: ItemState) {
        self.bytes += state.bytes(address);
        let previous = self.states.insert(address.clone(), state);
        match &previous {
            Some(previous) => self.bytes -= previous.bytes(address),
            None => self.order.push_back(address.clone()),
        }
        while self.bytes > DELIVERED_BYTES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.bytes -= self.states.remove(&oldest).map_or(0, |state| state.bytes(&oldest));
        }
    }
}

/// The next or current read of an item.
#[derive(Debug, Clone, Copy)]
enum ItemRead {
    /// The read has this key in a [`ReadQueue`].
    Queued(Instant, u64),
    /// The read started at this time, when the item had this many entries.
    InFlight(Instant, usize),
}

#[derive(Debug)]
struct PendingItem {
    entries: Vec<Entry>,
    read: ItemRead,
    /// The number of reads since the last new entry that have left an entry open.
    early_reads: u32,
    failures: Failures,
}

/// Items to read, by time and then in the order of arrival, and the number of their reads in flight.
#[derive(Debug, Default)]
struct ReadQueue {
    items: BTreeMap<(Instant, u64), Address>,
    in_flight: usize,
}

impl ReadQueue {
    fn first_at(&self) -> Option<Instant> {
        self.items.keys().next().map(|(at, _)| *at)
    }
}

/// The items that have open entries.
#[derive(Debug, Default)]
pub(super) struct PendingItems {
    items: BTreeMap<Address, PendingItem>,
    /// The items whose last read has failed, and all others.
    retries: ReadQueue,
    reads: ReadQueue,
    queued: u64,
    /// The size of all open entries.
    open_bytes: usize,
    delivered: DeliveredStates,
}

impl PendingItems {
    /// Adds an entry, unless a delivered state covers it. Returns its size in bytes, or 0 if it is done.
    pub(super) fn add(&mut self, now: Instant, address: Address, entry: Entry) -> usize {
        if self.delivered.states.get(&address).is_some_and(|state| state.covers(&entry.state)) {
            return 0;
        }
        let bytes = entry.bytes(&address);
        self.open_bytes += bytes;
        let Some(item) = self.items.get_mut(&address) else {
            let read = ItemRead::Queued(now, 0);
            let item = PendingItem { entries: vec![entry], read, early_reads: 0, failures: Failures::default() };
            self.enqueue(now, address, item);
            return bytes;
        };
        item.entries.push(entry);
        item.early_reads = 0;
        if let ItemRead::Queued(at, number) = item.read
            && at > now
            && !item.failures.any()
        {
            self.reads.items.remove(&(at, number));
            self.reads.items.insert((now, number), address);
            item.read = ItemRead::Queued(now, number);
        }
        bytes
    }

    pub(super) const fn memory_bytes(&self) -> usize {
        self.open_bytes + self.delivered.bytes
    }

    pub(super) fn forget_delivered(&mut self) {
        self.delivered = DeliveredStates::default();
    }

    /// Returns the size of the open entries if all of them are being read or wait for a later read.
    pub(super) fn waiting_bytes(&self, now: Instant) -> Option<usize> {
        self.reads.first_at().is_none_or(|at| at > now).then_some(self.open_bytes)
    }

    const fn queue_of(&mut self, item: &PendingItem) -> &mut ReadQueue {
        if item.failures.any() { &mut self.retries } else { &mut self.reads }
    }

    fn enqueue(&mut self, at: Instant, address: Address, item: PendingItem) {
        self.queued += 1;
        let key = (at, self.queued);
        self.queue_of(&item).items.insert(key, address.clone());
        self.items.insert(address, PendingItem { read: ItemRead::Queued(at, self.queued), ..item });
    }

    fn next_retry_at(&self) -> Option<Instant> {
        self.retries.first_at().filter(|_| self.retries.in_flight < RETRIES_MAX)
    }

    /// Returns the time of the next read, unless that has to wait for a reply.
    pub(super) fn next_read_at(&self) -> Option<Instant> {
        let at = self.reads.first_at().into_iter().chain(self.next_retry_at()).min();
        at.filter(|_| self.reads.in_flight + self.retries.in_flight < READS_MAX)
    }

    /// Returns an item that is to be read now.
    pub(super) fn poll_read(&mut self, now: Instant) -> Option<Address> {
        self.next_read_at().filter(|at| *at <= now)?;
        let queue = if self.next_retry_at().is_some_and(|at| at <= now) { &mut self.retries } else { &mut self.reads };
        let (_, address) = queue.items.pop_first()?;
        queue.in_flight += 1;
        let item = self.items.get_mut(&address).expect("a queued item is pending");
        item.read = ItemRead::InFlight(now, item.entries.len());
        Some(address)
    }

    fn finish_read(&mut self, address: &Address) -> (PendingItem, Instant, usize) {
        let item = self.items.remove(address).expect("an item is pending during its read");
        let ItemRead::InFlight(started_at, entries) = item.read else { unreachable!("a read ends only once") };
        self.queue_of(&item).in_flight -= 1;
        (item, started_at, entries)
    }

    /// Schedules the retry of a failed read. Returns the time for which the item's reads have been failing.
    pub(super) fn handle_failure(&mut self, now: Instant, address: Address) -> Duration {
        let (mut item, ..) = self.finish_read(&address);
        let retry_at = item.failures.record(now);
        let duration = item.failures.duration(now);
        self.enqueue(retry_at, address, item);
        duration
    }

    /// Handles the result of a read. Passes the page and size of each entry that is now done to `finish`, and returns
    /// the change that the caller must deliver before the next checkpoint.
    pub(super) fn handle_reply(
        &mut self,
        now: Instant,
        change: ItemChange,
        bugs: Bugs,
        mut finish: impl FnMut(PageId, usize),
    ) -> Option<ItemChange> {
        let address = &change.address;
        let (mut item, started_at, older_entries) = self.finish_read(address);
        let state = ItemState::of(&change.item);
        // A state that ends no entry is older than all of them. A snapshot does not report absent items.
        let mut is_wanted = false;
        // A write that was undone leaves the values unchanged, but a cache may have read it in between.
        let mut has_write = false;
        let mut has_new_entry = false;
        let mut index = 0;
        item.entries.retain(|entry| {
            let is_older = index < older_entries;
            index += 1;
            let is_done = state.covers(&entry.state) || is_older && entry.final_read_at(bugs) <= started_at;
            if is_done {
                is_wanted |= matches!(entry.page, PageId::Log(..)) || !change.item.versions.is_empty();
                self.open_bytes -= entry.bytes(address);
                has_write |= entry.state != LoggedState::Unknown;
                finish(entry.page, entry.bytes(address));
            }
            has_new_entry |= !is_done && !is_older;
            !is_done
        });
        if let Some(final_read_at) = item.entries.iter().map(|entry| entry.final_read_at(bugs)).min() {
            let delay = backoff(REREAD_DELAY.0, item.early_reads, REREAD_DELAY.1);
            let at = if has_new_entry { now } else { now.after(delay).min(final_read_at.max(now)) };
            item.early_reads += 1;
            item.failures = Failures::default();
            self.enqueue(at, address.clone(), item);
        }
        // A state that is not delivered must not be stored, or it would hide a write whose entry is still to come.
        if !is_wanted || !has_write && self.delivered.has_values_of(address, &state) {
            return None;
        }
        self.delivered.replace(address, state);
        Some(change)
    }
}
