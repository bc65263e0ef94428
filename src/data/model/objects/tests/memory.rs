//! An in-memory item store without replication, but with real contexts and registers, and with delayed writes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use quorate_protocol::formats::GatedFix;
use quorate_protocol::register::{Ballot, CallerReceipt, Evaluation, ProposalId, RegisterClock, RegisterState};
use quorate_protocol::replica::stripe_position;
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::limits::VERSIONS_MAX;
use quorate_protocol::types::{ActorId, Address, Hlc, Instant, OBJECT_GC_TABLE, WallTime};
use quorate_protocol::version::{
    CausalContext, ConflictPolicy, Dot, Lifetime, Siblings, TokenKey, TokenKeys, Version, WriteOrigin,
};
use quorate_protocol::wire::{
    Decision, Failure, FailureCode, GetReply, GetRequest, PutReply, PutRequest, RangeReply, RangeRequest, StoredCopies,
    UpdateReply, UpdateRequest, WriteMode, WritePurpose,
};
use tokio::sync::oneshot;

use crate::item_store::{Attempt, ItemStore};
use crate::objects::CHUNK_BYTES;
use crate::registers::{RegisterSession, RegisterStore, WriteError, share_get};

/// The time for which a caller waits for a shared get.
pub(super) const PATIENCE: Duration = Duration::from_secs(1);
const KEYS: TokenKeys = TokenKeys { current: TokenKey::new(1, [5; 16]), previous: None };

/// An error from the in-memory item store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum MemoryError {
    /// A failure that the test injected.
    #[error("no replica is reachable")]
    Unavailable,
    /// The item has reached the sibling limit, as it would on a node.
    #[error("the item has too many versions")]
    TooManySiblings,
}

#[derive(Clone, Default)]
pub(super) struct MemoryStore {
    state: Arc<Mutex<MemoryState>>,
    session: Arc<RegisterSession>,
    purpose: WritePurpose,
}

#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "each is an independent fault")]
struct MemoryState {
    items: BTreeMap<Address, Siblings>,
    /// A write that stays in flight until `deliver_delayed`.
    delayed: Option<UpdateRequest>,
    /// Whether the next manifest write is delayed, and its outcome reported as unknown.
    delays_manifest: bool,
    /// Whether the next update is sent twice, as after a lost reply.
    repeats_update: bool,
    /// The number of requests that may still execute before the others stall.
    requests_left: Option<usize>,
    /// Whether the cluster has not enabled the latest formats yet.
    has_old_formats: bool,
    stalled: Vec<Waker>,
    /// The link between sites. Without one, requests take no time, and sleeping advances the clock.
    link: Option<Link>,
    /// Whether new values are rejected outside the GC table.
    is_disk_full: bool,
    /// The maximum number of times that a request yields before it executes.
    yields_max: u32,
    /// The RNG state that determines the number of yields.
    rng: u32,
    now: u64,
    /// The time by which the wall clock of the store's node is behind `now`.
    clock_lag_ms: u64,
    next_id: u64,
    /// The number of tombstones that range reads have passed over.
    tombstones_scanned: usize,
    /// The maximum number of items, including tombstones, that one range read passes over.
    page_items_max: Option<usize>,
    range_reads: usize,
    /// The number of items that range reads have returned.
    range_rows: usize,
    /// The size of the values that range reads have passed.
    range_bytes: usize,
    /// The number of writes that have reached the store.
    write_count: usize,
    /// The items that were reported as undecodable.
    undecodable: Vec<Address>,
    /// The item whose gets fail, and which ranges leave to a get.
    unreadable: Option<Address>,
    /// Whether a replica has missed all deletes, so that ranges leave each deleted item to a get.
    has_missed_deletes: bool,
    /// The key or stripe whose ranges fail.
    unavailable: Option<KeyHash>,
    /// The gets that have read their items and wait to reply, if replies are held. Dropping one fails it.
    held_replies: Option<Vec<oneshot::Sender<()>>>,
}

/// A link that all requests cross, except for reads of one copy.
#[derive(Clone, Copy)]
pub(super) struct Link {
    pub(super) round_trip_ms: u64,
    /// The time for which a full chunk occupies the link.
    pub(super) chunk_ms: u64,
    /// The time at which the queue of chunks is empty.
    pub(super) free_at: u64,
    /// The longest time that a chunk has spent in the queue.
    pub(super) queued_ms_max: u64,
}

impl MemoryStore {
    pub(super) fn repeat_next_update(&self) {
        self.state().repeats_update = true;
    }

    /// Returns the view that another process has of the same items.
    pub(super) fn with_new_session(&self) -> Self {
        Self { session: Arc::default(), ..self.clone() }
    }

    /// Makes requests take time, and returns the previous link.
    pub(super) fn set_link(&self, link: Option<Link>) -> Option<Link> {
        std::mem::replace(&mut self.state().link, link)
    }

    /// Runs `work` while advancing the clock. Returns the milliseconds that it took.
    pub(super) fn time(&self, work: impl Future<Output = ()>) -> u64 {
        let mut work = std::pin::pin!(work);
        let start = self.state().now;
        while work.as_mut().now_or_never().is_none() {
            self.advance(10);
            self.stall_after(None);
        }
        self.state().now - start
    }

    /// Waits for the link to send `bytes` of chunks, and then for `round_trips`.
    async fn cross_link(&self, bytes: usize, round_trips: u64) {
        let now = self.state().now;
        let end = self.state().link.as_mut().map(|link| {
            let transfer_ms = link.chunk_ms * (bytes / CHUNK_BYTES) as u64;
            if transfer_ms == 0 {
                return now + round_trips * link.round_trip_ms;
            }
            link.free_at = link.free_at.max(now) + transfer_ms;
            link.queued_ms_max = link.queued_ms_max.max(link.free_at - now);
            link.free_at + round_trips * link.round_trip_ms
        });
        self.wait_until(|state| state.now >= end.unwrap_or(0)).await;
    }

    async fn wait_until(&self, is_ready: impl Fn(&MemoryState) -> bool) {
        std::future::poll_fn(|cx| {
            let mut state = self.state();
            if is_ready(&state) {
                return Poll::Ready(());
            }
            state.stalled.push(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    fn state(&self) -> MutexGuard<'_, MemoryState> {
        self.state.lock().unwrap()
    }

    pub(super) fn advance(&self, millis: u64) {
        self.state().now += millis;
    }

    pub(super) fn set_clock_lag(&self, millis: u64) {
        self.state().clock_lag_ms = millis;
    }

    /// Makes each later request yield 1 to `yields_max` times, so that concurrent requests interleave.
    pub(super) fn interleave(&self, yields_max: u32) {
        self.state().yields_max = yields_max;
    }

    /// Stalls all requests after the given number, or resumes them.
    pub(super) fn stall_after(&self, requests: Option<usize>) {
        let mut state = self.state();
        state.requests_left = requests;
        state.stalled.drain(..).for_each(Waker::wake);
    }

    async fn wait(&self) {
        self.wait_until(|state| state.requests_left != Some(0)).await;
        let yields = {
            let mut state = self.state();
            state.requests_left = state.requests_left.map(|left| left - 1);
            state.rng = state.rng.wrapping_mul(1_103_515_245).wrapping_add(12_345);
            if state.yields_max == 0 { 0 } else { 1 + (state.rng >> 16) % state.yields_max }
        };
        for _ in 0..yields {
            tokio::task::yield_now().await;
        }
    }

    pub(super) fn limit_pages(&self, items: usize) {
        self.state().page_items_max = Some(items);
    }

    pub(super) fn set_unreadable(&self, address: Option<Address>) {
        self.state().unreadable = address;
    }

    pub(super) fn miss_deletes(&self) {
        self.state().has_missed_deletes = true;
    }

    pub(super) fn set_unavailable(&self, hash: KeyHash) {
        self.state().unavailable = Some(hash);
    }

    /// Holds the replies of later gets, and returns those that were held since the previous call.
    pub(super) fn hold_replies(&self) -> Vec<oneshot::Sender<()>> {
        self.state().held_replies.replace(Vec::new()).unwrap_or_default()
    }

    pub(super) fn live_addresses(&self) -> Vec<Address> {
        self.state().items.iter().filter(|(_, item)| !item.is_deleted()).map(|(address, _)| address.clone()).collect()
    }

    pub(super) fn set_old_formats(&self, has_old_formats: bool) {
        self.state().has_old_formats = has_old_formats;
    }

    pub(super) fn fill_disk(&self) {
        self.state().is_disk_full = true;
    }

    pub(super) fn delay_next_manifest(&self) {
        self.state().delays_manifest = true;
    }

    pub(super) fn deliver_delayed(&self) {
        let mut state = self.state();
        let request = state.delayed.take().unwrap();
        state.update(&request);
    }

    pub(super) fn take_write_count(&self) -> usize {
        std::mem::take(&mut self.state().write_count)
    }

    pub(super) fn tombstones_scanned(&self) -> usize {
        self.state().tombstones_scanned
    }

    pub(super) fn range_bytes(&self) -> usize {
        self.state().range_bytes
    }

    pub(super) fn take_range_reads(&self) -> usize {
        std::mem::take(&mut self.state().range_reads)
    }

    pub(super) fn take_range_rows(&self) -> usize {
        std::mem::take(&mut self.state().range_rows)
    }

    /// Makes the replicas agree in the next range reads, or disagree on every item.
    pub(super) fn set_disputed(&self, is_disputed: bool) {
        let mut state = self.state();
        state.next_id = state.next_id.next_multiple_of(3) + u64::from(!is_disputed);
    }

    pub(super) fn take_undecodable(&self) -> Vec<Address> {
        std::mem::take(&mut self.state().undecodable)
    }

    /// Returns the number of live items in a table, except for GC tombstone records. Only their TTL removes those.
    pub(super) fn count(&self, table: &str) -> usize {
        let is_tombstone_record = |address: &Address| table == OBJECT_GC_TABLE && address.key().starts_with(&[1]);
        self.live_addresses()
            .iter()
            .filter(|address| address.table().as_str() == table && !is_tombstone_record(address))
            .count()
    }
}

impl MemoryState {
    fn update(&mut self, request: &UpdateRequest) -> UpdateReply {
        self.next_id += 1;
        self.write_count += 1;
        // Write IDs never get too old, so only its condition can stop a delayed write.
        let (now, receipt_window) = (WallTime::from_millis(self.now), Duration::MAX);
        let clock = RegisterClock::at(now, receipt_window);
        let mut state = RegisterState::of(&self.items.get(&request.address).cloned().unwrap_or_default(), Hlc::ZERO);
        let evaluation = state.apply(request, false, &clock);
        if let Evaluation::OutOfRange(sequence) = evaluation {
            return UpdateReply::Renumber(sequence);
        }
        let (Evaluation::Executed(receipt) | Evaluation::Replayed(receipt)) = evaluation else { panic!("{request:?}") };
        let replayed = matches!(evaluation, Evaluation::Replayed(_));
        let current = (!receipt.outcome.is_applied()).then(|| state.read());
        let id = ProposalId { ballot: Ballot::from_bits(1), counter: self.next_id };
        if state.is_changed() {
            self.items.insert(request.address.clone(), state.into_proposal(&request.address, id, &clock));
        }
        let CallerReceipt { outcome, revision, write_id, .. } = receipt;
        let voters = Vec::new();
        UpdateReply::Decided(Decision {
            outcome,
            revision,
            write_id,
            dot: id.dot(),
            replayed,
            contended: false,
            voters,
            current,
        })
    }
}

impl RegisterStore for MemoryStore {
    fn enables(&self, _fix: GatedFix) -> bool {
        !self.state().has_old_formats
    }

    async fn send_update(&self, request: &UpdateRequest, _: Attempt) -> Result<UpdateReply, WriteError<MemoryError>> {
        // A coordinator holds the ballot of an item that it has written before.
        let is_new = !self.state().items.contains_key(&request.address);
        self.cross_link(0, 1 + u64::from(is_new)).await;
        self.wait().await;
        if request.deadline.is_some_and(|deadline| deadline <= self.instant()) {
            let cause = MemoryError::Unavailable;
            return Err(WriteError::OutcomeUnknown { write_id: request.write_id, cause, no_effect: false });
        }
        let mut state = self.state();
        if state.is_disk_full && request.change.value().is_some() && request.purpose == WritePurpose::Store {
            return Err(WriteError::NotApplied(MemoryError::Unavailable));
        }
        let is_manifest = request.address.table().as_str() == "quorate.objects.cas" && request.address.sort()[0] != 0;
        if is_manifest && std::mem::take(&mut state.delays_manifest) {
            state.delayed = Some(request.clone());
            return Err(WriteError::OutcomeUnknown {
                write_id: request.write_id,
                cause: MemoryError::Unavailable,
                no_effect: false,
            });
        }
        if std::mem::take(&mut state.repeats_update) {
            state.update(request);
        }
        Ok(state.update(request))
    }

    async fn get_shared(&self, address: Address) -> Result<GetReply, MemoryError> {
        share_get(self, address, PATIENCE).await
    }

    fn session(&self) -> &RegisterSession {
        &self.session
    }

    fn with_purpose(&self, purpose: WritePurpose) -> Self {
        Self { purpose, ..self.clone() }
    }

    fn purpose(&self) -> WritePurpose {
        self.purpose
    }

    fn local_error(failure: Failure) -> MemoryError {
        assert!(matches!(failure.code, FailureCode::TimedOut | FailureCode::NotApplied), "{failure}");
        MemoryError::Unavailable
    }
}

pub(super) fn key_hash(address: &Address) -> KeyHash {
    KeyHash::of(address, 0)
}

fn get_reply(address: &Address, item: &Siblings) -> GetReply {
    if address.table().is_linearizable() {
        return RegisterState::of(item, Hlc::ZERO).read();
    }
    let visible = item.visible(quorate_protocol::types::WallTime::default());
    GetReply { token: visible.context.to_token(address, &KEYS), versions: visible.live, horizon: Hlc::ZERO }
}

impl ItemStore for MemoryStore {
    type Error = MemoryError;

    async fn get(&self, request: GetRequest) -> Result<GetReply, MemoryError> {
        self.cross_link(0, (request.consistency.required > 1).into()).await;
        self.wait().await;
        if self.state().unreadable.as_ref() == Some(&request.address) {
            return Err(MemoryError::Unavailable);
        }
        let nothing = Siblings::default();
        let reply = get_reply(&request.address, self.state().items.get(&request.address).unwrap_or(&nothing));
        let (release, released) = oneshot::channel();
        let is_held = self.state().held_replies.as_mut().map(|held| held.push(release)).is_some();
        if is_held && released.await.is_err() { Err(MemoryError::Unavailable) } else { Ok(reply) }
    }

    async fn put(&self, request: PutRequest) -> Result<PutReply, MemoryError> {
        self.cross_link(request.value.len(), 1).await;
        self.wait().await;
        let mut state = self.state();
        assert!(!request.address.table().is_linearizable());
        if state.is_disk_full && !request.mode.is_delete() && request.address.table().as_str() != OBJECT_GC_TABLE {
            return Err(MemoryError::Unavailable);
        }
        state.next_id += 1;
        state.write_count += 1;
        let dot = Dot::new(ActorId::new(1), state.next_id);
        let mut item = state.items.get(&request.address).cloned().unwrap_or_default();
        let context = match request.mode {
            WriteMode::DeleteCurrent | WriteMode::Replace => CausalContext::of(&item),
            WriteMode::Touch => unreachable!("objects have no expiry"),
            WriteMode::Put | WriteMode::Patch | WriteMode::Delete if request.token.is_empty() => {
                CausalContext::default()
            }
            WriteMode::Put | WriteMode::Patch | WriteMode::Delete => {
                CausalContext::from_token(&request.token, &request.address, &KEYS).unwrap()
            }
        };
        if item.versions().iter().filter(|version| !context.covers(version.dot)).count() >= VERSIONS_MAX {
            return Err(MemoryError::TooManySiblings);
        }
        let now = WallTime::from_millis(state.now - state.clock_lag_ms);
        let origin =
            WriteOrigin { context_hash: context.fingerprint(), ..WriteOrigin::new(request.write_id, request.checksum) };
        let version = Version {
            tombstone: request.mode.is_delete(),
            lifetime: Lifetime::until(request.expires_at.resolve(now)),
            ..Version::new(dot, item.hlc().max(context.hlc).tick(now), origin, request.value)
        };
        assert!(request.mode.is_delete() || version.has_valid_checksum(&request.address));
        item.put(&context, version, ConflictPolicy::Siblings);
        let token = context.after_write(dot, &item).to_token(&request.address, &KEYS);
        let versions = u16::try_from(item.visible(quorate_protocol::types::WallTime::default()).live.len()).unwrap();
        state.items.insert(request.address, item);
        Ok(PutReply { dot, write_id: request.write_id, versions, token, stored: StoredCopies::default() })
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeReply, MemoryError> {
        self.cross_link(0, 1).await;
        self.wait().await;
        let state = &mut *self.state();
        let (first, mut items, mut last_key) = (&request.first, Vec::new(), Bytes::new());
        if state.unavailable == Some(key_hash(first)) {
            return Err(MemoryError::Unavailable);
        }
        let name_of = |address: &Address| match request.stripe_from {
            Some(_) => stripe_position(address.key(), address.sort()),
            None => address.sort().clone(),
        };
        let within = |address: &Address| {
            let name = name_of(address);
            let same = key_hash(address) == key_hash(first) && address.table() == first.table();
            same && name >= request.lower_bound() && (request.until.is_empty() || name < request.until)
        };
        state.range_reads += 1;
        let (mut scanned, mut returned_group) = (0, None);
        for (address, item) in state.items.iter().filter(|(address, _)| within(address)) {
            if returned_group.is_some_and(|prefix| address.sort().starts_with(prefix)) {
                continue;
            }
            if items.len() == usize::from(request.limit) || state.page_items_max == Some(scanned) {
                return Ok(RangeReply { end: false, last_sort_key: last_key, items });
            }
            scanned += 1;
            last_key = name_of(address);
            state.tombstones_scanned += usize::from(item.is_deleted());
            let mut reply = get_reply(address, item);
            for version in &mut reply.versions {
                version.value.truncate(request.value_prefix.map_or(usize::MAX, usize::from));
                state.range_bytes += version.value.len();
            }
            // Simulate disagreeing replicas in about a third of the range reads.
            let is_missed = state.has_missed_deletes && item.is_deleted();
            let replicas_agree =
                !state.next_id.is_multiple_of(3) && state.unreadable.as_ref() != Some(address) && !is_missed;
            if !reply.versions.is_empty() || is_missed || !replicas_agree && request.grouping.is_some() {
                returned_group = request.grouping.as_ref().and_then(|grouping| grouping.prefix_of(address.sort()));
                items.push((last_key.clone(), replicas_agree.then_some(reply)));
                state.range_rows += 1;
            }
        }
        Ok(RangeReply { end: true, last_sort_key: last_key, items })
    }

    fn report_undecodable(&self, address: &Address, _: &dyn std::error::Error) {
        self.state().undecodable.push(address.clone());
    }

    fn now(&self) -> WallTime {
        let state = self.state();
        WallTime::from_millis(state.now - state.clock_lag_ms)
    }

    fn expiry_time(&self) -> WallTime {
        WallTime::from_millis(self.state().now)
    }

    fn start_time(&self) -> WallTime {
        self.expiry_time()
    }

    fn instant(&self) -> Instant {
        Instant::default().after(Duration::from_millis(self.state().now))
    }

    async fn sleep(&self, duration: Duration) {
        let end = self.state().now + u64::try_from(duration.as_millis()).unwrap();
        self.wait_until(|state| state.link.is_none() || state.now >= end).await;
        let mut state = self.state();
        state.now = state.now.max(end);
    }

    fn random_id(&self) -> u128 {
        let mut state = self.state();
        state.next_id += 1;
        u128::from(state.next_id)
    }
}
