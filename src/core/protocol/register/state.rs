//! The sequential semantics of a linearizable item, which a coordinator applies to a batch of requests.

use std::time::Duration;

use bytes::Bytes;

use super::{CallerReceipt, CallerReceipts, Change, Condition, Outcome, ProposalId, ReceiptKey, Revision};
use crate::types::limits::HLC_AHEAD_MAX;
use crate::types::{Address, Expiry, Hlc, TtlClock, WallTime, WriteId};
use crate::version::{Lifetime, Siblings, Version, WriteOrigin, checksum};
use crate::wire::{GetReply, UpdateRequest};

/// The times that a coordinator needs to evaluate a batch. They never decide the order of writes.
#[derive(Debug, Clone, Copy)]
pub struct RegisterClock {
    /// The wall-clock time of most members, which revisions follow.
    pub now: WallTime,
    /// The times at which TTLs start and end.
    pub ttl: TtlClock,
    /// The cut of the purge epoch, which is a lower bound for new revisions.
    pub cut: Hlc,
    /// The time for which a receipt is kept, and by which a write ID may be ahead.
    pub receipt_window: Duration,
    /// The expiry of a value that is written now without a TTL.
    pub default_expiry: Expiry,
}

impl RegisterClock {
    /// Returns the times of a node whose clock is right, before the first purge epoch and without a default TTL.
    #[must_use]
    pub const fn at(now: WallTime, receipt_window: Duration) -> Self {
        let ttl = TtlClock::at(now);
        Self { now, ttl, cut: Hlc::ZERO, receipt_window, default_expiry: Expiry::NEVER }
    }

    fn timestamp(&self) -> Hlc {
        Hlc::at(self.now).max(self.cut)
    }

    /// Returns the time with which sequence numbers are compared.
    fn receipt_time(&self) -> WallTime {
        self.now.max(self.cut.wall_time())
    }

    /// Returns the write time of a value whose revision is too far in the future to serve as one. An import or a
    /// restore would reject such a time. The revision's counter distinguishes the writes of one millisecond.
    fn write_time(&self, revision: Hlc) -> Option<Hlc> {
        let now = self.timestamp().wall_time();
        let counter = revision.to_bits() - Hlc::at(revision.wall_time()).to_bits();
        (revision.ahead_of(now) > HLC_AHEAD_MAX).then(|| Hlc::from_bits(Hlc::at(now).to_bits() + counter))
    }

    fn expiry(&self, requested: Expiry) -> Expiry {
        match requested {
            Expiry::EXPLICIT_NEVER => Expiry::NEVER,
            Expiry::NEVER => self.default_expiry,
            explicit => explicit.resolve(self.ttl.start),
        }
    }
}

/// The result of evaluating one attempt of a write. It is valid only once the round has its quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Evaluation {
    /// The write was evaluated by this attempt.
    Executed(CallerReceipt),
    /// The write was evaluated by an earlier attempt.
    Replayed(CallerReceipt),
    /// The write ID was used for a different request.
    Conflict,
    /// The sequence number is too low or too high, so this attempt was not executed. Holds a number that is in range.
    OutOfRange(Hlc),
    /// The sequence number is ahead of the clock, and the item has no room for another such receipt. This attempt was
    /// not executed, but a later one may be. A first attempt gets [`Self::OutOfRange`] instead.
    Deferred,
}

/// The state of a linearizable item on which the owners agree: value, revision and receipts.
#[derive(Debug, Clone)]
pub struct RegisterState {
    value: Option<Version>,
    revision: Hlc,
    /// The receipts of recent writes.
    pub receipts: CallerReceipts,
    is_changed: bool,
}

impl RegisterState {
    /// Returns the state of a replica's copy.
    ///
    /// An item without a version may have been purged. A tombstone is purged only when its revision and all of its
    /// sequence numbers are below the purge horizon, so `purge_horizon` takes the place of both.
    #[must_use]
    pub fn of(item: &Siblings, purge_horizon: Hlc) -> Self {
        let (value, revision, receipts) = match item.versions().first().zip(item.register()) {
            Some((version, header)) => {
                ((!version.tombstone).then(|| version.clone()), version.hlc, header.receipts().clone())
            }
            None => (None, purge_horizon, CallerReceipts::empty(purge_horizon)),
        };
        Self { value, revision, receipts, is_changed: false }
    }

    /// Returns whether the state differs from the copy that it was created from, and must therefore be proposed.
    pub const fn is_changed(&self) -> bool {
        self.is_changed
    }

    /// Returns the current revision.
    pub const fn revision(&self) -> Revision {
        Revision::new(self.revision.to_bits())
    }

    /// Returns the expiry of the value, or [`Expiry::NEVER`] if there is no value.
    pub fn expires_at(&self) -> Expiry {
        self.value.as_ref().map_or(Expiry::NEVER, |value| value.lifetime.expires_at)
    }

    /// Returns the reply to a read of the current state.
    pub fn read(&self) -> GetReply {
        let versions = self.value.iter().cloned().collect();
        GetReply { token: self.revision().to_token(), versions, horizon: Hlc::ZERO }
    }

    /// Deletes the value if it has expired, and returns whether it had.
    pub fn expire(&mut self, clock: &RegisterClock) -> bool {
        let is_expired = self.value.as_ref().is_some_and(|value| !value.is_live(clock.ttl.end));
        if is_expired {
            self.replace(None, clock);
            self.mark_changed(clock);
        }
        is_expired
    }

    /// Evaluates an attempt of a write. `is_repeat` says whether another attempt may exist.
    ///
    /// A repeat leaves a receipt even if it is not applied. Otherwise a delayed attempt could apply after the client
    /// has been told that the condition failed.
    pub fn apply(&mut self, request: &UpdateRequest, is_repeat: bool, clock: &RegisterClock) -> Evaluation {
        let write_id = request.write_id;
        let fingerprint = request.fingerprint();
        let is_resolve = request.change == Change::Resolve;
        let latest = self.receipts.latest_of(write_id.caller());
        let shared = if request.receipt_key == ReceiptKey::Caller { latest } else { None };
        if let Some(&receipt) =
            shared.filter(|receipt| receipt.outcome.is_applied() || receipt.outcome == Outcome::Canceled)
        {
            return Evaluation::Replayed(receipt);
        }
        if let Some(&receipt) = latest.filter(|receipt| receipt.write_id == write_id) {
            let is_same = is_resolve || receipt.outcome == Outcome::Canceled || receipt.fingerprint == fingerprint;
            return if is_same { Evaluation::Replayed(receipt) } else { Evaluation::Conflict };
        }
        let sequence = write_id.sequence();
        let needs_receipt = is_repeat || is_resolve;
        // A write that is recognized by its caller cannot take another one, so it must exceed that caller's receipt.
        let floor = shared.map_or(Hlc::ZERO, |receipt| receipt.write_id.sequence()).max(self.receipts.horizon());
        let now = clock.receipt_time();
        let in_range = floor.tick(now);
        let is_forgotten =
            sequence <= self.receipts.horizon() || latest.is_some_and(|latest| latest.write_id > write_id);
        // A first attempt can still get a new ID. Its receipt would be evicted too early for its retries.
        let is_behind = !needs_receipt && Hlc::at(now).ahead_of(sequence.wall_time()) > clock.receipt_window / 2;
        // The limit does not follow the receipt horizon, or evictions could push both ever further into the future.
        let is_ahead = sequence > in_range && sequence.ahead_of(now) > clock.receipt_window;
        if is_forgotten || is_behind || is_ahead {
            return Evaluation::OutOfRange(in_range);
        }
        if !self.receipts.has_room_for(write_id, in_range.wall_time()) {
            return if needs_receipt { Evaluation::Deferred } else { Evaluation::OutOfRange(in_range) };
        }
        let outcome = self.execute(request, clock);
        let receipt = CallerReceipt { write_id, fingerprint, outcome, revision: self.revision() };
        if outcome.is_applied() || needs_receipt {
            self.mark_changed(clock);
            self.receipts.insert(receipt);
        }
        Evaluation::Executed(receipt)
    }

    /// Returns the record that proposes this state. A value that is proposed again keeps its revision.
    pub fn into_proposal(mut self, address: &Address, id: ProposalId, clock: &RegisterClock) -> Siblings {
        self.receipts.evict_excess();
        let purge_at = clock.timestamp().max(id.ballot.number).max(self.revision).max(self.receipts.highest());
        let version = self.value.unwrap_or_else(|| {
            let write_id = WriteId::new(0);
            let origin = WriteOrigin::new(write_id, checksum(address, write_id, true, &[]));
            Version { tombstone: true, ..new_version(origin, Bytes::new(), Expiry::NEVER) }
        });
        Siblings::proposal(id, Version { hlc: self.revision, ..version }, self.receipts, purge_at)
    }

    /// Returns whether the item has no value.
    #[must_use]
    pub const fn is_absent(&self) -> bool {
        self.value.is_none()
    }

    fn execute(&mut self, request: &UpdateRequest, clock: &RegisterClock) -> Outcome {
        let holds = match request.condition {
            Condition::None => true,
            Condition::Absent => self.value.is_none(),
            Condition::Present => self.value.is_some(),
            Condition::Revision(revision) => {
                let checksum = self.value.as_ref().map_or(0, |value| value.origin.checksum);
                revision == self.revision() && request.guessed_checksum.is_none_or(|guessed| guessed == checksum)
            }
        };
        let (value, outcome) = match &request.change {
            Change::Resolve => return Outcome::Canceled,
            _ if !holds => return Outcome::ConditionFailed,
            Change::Delete => (None, Outcome::Applied),
            &Change::Put { ref value, expires_at, preserved_time } => {
                let origin = WriteOrigin { preserved_time, ..WriteOrigin::new(request.write_id, request.checksum) };
                (Some(new_version(origin, value.clone(), clock.expiry(expires_at))), Outcome::Applied)
            }
            Change::Add { delta, bounds, expires_at } => {
                let parse = |version: &Version| str::from_utf8(&version.value).ok()?.parse::<i64>().ok();
                let Some(old) = self.value.as_ref().map_or(Some(0), parse) else { return Outcome::NotANumber };
                let Some(sum) = old.checked_add(*delta).filter(|sum| bounds.contains(sum)) else {
                    return Outcome::OutOfBounds;
                };
                let expires_at =
                    self.value.as_ref().map_or_else(|| clock.expiry(*expires_at), |old| old.lifetime.expires_at);
                let value = Bytes::from(sum.to_string());
                let checksum = checksum(&request.address, request.write_id, false, &value);
                let origin = WriteOrigin::new(request.write_id, checksum);
                (Some(new_version(origin, value, expires_at)), Outcome::Added(sum))
            }
        };
        self.revision = self.revision.max(Hlc::from_bits(request.revision_floor.unwrap_or_default().as_u64()));
        self.replace(value, clock);
        outcome
    }

    fn replace(&mut self, value: Option<Version>, clock: &RegisterClock) {
        self.revision = self.revision.tick(clock.timestamp().wall_time());
        let write_time = clock.write_time(self.revision);
        self.value = value;
        if let Some(version) = &mut self.value {
            version.hlc = self.revision;
            version.origin.preserved_time = version.origin.preserved_time.or(write_time);
        }
    }

    /// Records that the state must be proposed. The first change of a batch also evicts the old receipts.
    fn mark_changed(&mut self, clock: &RegisterClock) {
        if !std::mem::replace(&mut self.is_changed, true) {
            let window = u64::try_from(clock.receipt_window.as_millis()).unwrap_or(u64::MAX);
            let oldest = clock.receipt_time().as_millis().saturating_sub(window);
            self.receipts.evict_up_to(Hlc::at(WallTime::from_millis(oldest)));
        }
    }
}

/// Returns a version whose dot and revision are yet to be assigned.
fn new_version(origin: WriteOrigin, value: Bytes, expires_at: Expiry) -> Version {
    Version { lifetime: Lifetime::until(expires_at), ..Version::new(ProposalId::NONE.dot(), Hlc::ZERO, origin, value) }
}
