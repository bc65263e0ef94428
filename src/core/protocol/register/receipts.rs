//! The receipts that make writes to a linearizable item exactly-once.
//!
//! A write ID consists of a *sequence number* and a *caller*. A caller has at most one write in flight per item, and
//! its sequence numbers rise, so the item needs only the latest receipt of each caller. Receipts are part of the
//! proposed state: a coordinator that completes another one's proposal carries them along.
//!
//! Evicting a receipt rejects every write at or below its sequence number, which comes from a client's clock. A receipt
//! that is ahead of most members' clocks must therefore never be evicted, or it would lock out the clients whose
//! clocks are right. Such receipts get only a part of the list, and a write that needs more room has to wait.

use std::time::Duration;

use super::{Outcome, Revision};
use crate::types::{Hlc, WallTime, WriteId};

/// The maximum number of callers whose receipts an item keeps. That many add 37 KiB to its record.
pub const CALLERS_MAX: usize = 1_024;
/// The lead over the coordinator's clock that a synchronized clock can have.
const SMALL_LEAD: Duration = Duration::from_millis(500);
/// The number of receipts ahead of the clock at which an item refuses a write with a larger lead.
const AHEAD_MAX: usize = CALLERS_MAX / 2;
/// The same limit for a write with a small lead. It is higher so that wrong clocks cannot exhaust it.
const AHEAD_MAX_SMALL_LEAD: usize = CALLERS_MAX * 3 / 4;

/// The part of a write ID by which an item recognizes the other attempts of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReceiptKey {
    /// The whole ID.
    #[default]
    WriteId,
    /// The caller, which writes to the item only once. Its attempts may differ in their sequence numbers, conditions
    /// and changes. After one of them is applied or canceled, all others get that outcome.
    Caller,
}

/// The recorded outcome of one caller's latest write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallerReceipt {
    /// The ID that all attempts of the write share.
    pub write_id: WriteId,
    /// A hash that distinguishes a retry from another request with the same ID.
    pub fingerprint: u32,
    /// The outcome of the write.
    pub outcome: Outcome,
    /// The item's revision immediately after the write was evaluated.
    pub revision: Revision,
}

/// The receipts of a linearizable item, sorted by caller.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CallerReceipts {
    entries: Vec<CallerReceipt>,
    horizon: Hlc,
}

impl CallerReceipts {
    /// Creates an empty list that rejects the sequence numbers up to `horizon`.
    #[must_use]
    pub const fn empty(horizon: Hlc) -> Self {
        Self { entries: Vec::new(), horizon }
    }

    /// Creates a list from decoded parts. Returns `None` unless the callers are strictly ascending.
    #[must_use]
    pub fn from_sorted(entries: Vec<CallerReceipt>, horizon: Hlc) -> Option<Self> {
        entries.is_sorted_by(|a, b| a.write_id.caller() < b.write_id.caller()).then_some(Self { entries, horizon })
    }

    /// Returns all receipts.
    #[must_use]
    pub fn entries(&self) -> &[CallerReceipt] {
        &self.entries
    }

    /// Returns the *receipt horizon*: the highest sequence number whose receipt may have been evicted. A write at or
    /// below it is rejected, because it may already have been applied.
    #[must_use]
    pub const fn horizon(&self) -> Hlc {
        self.horizon
    }

    /// Returns the highest sequence number that this list protects from being applied again.
    pub(super) fn highest(&self) -> Hlc {
        self.entries.iter().map(|receipt| receipt.write_id.sequence()).fold(self.horizon, Hlc::max)
    }

    pub(super) fn latest_of(&self, caller: u64) -> Option<&CallerReceipt> {
        self.entries.get(self.position(caller).ok()?)
    }

    /// Returns whether the receipt of `write_id` can be stored without ever raising the horizon above the clock.
    pub(super) fn has_room_for(&self, write_id: WriteId, now: WallTime) -> bool {
        let limit = match write_id.sequence().ahead_of(now) {
            Duration::ZERO => return true,
            lead if lead <= SMALL_LEAD => AHEAD_MAX_SMALL_LEAD,
            _ => AHEAD_MAX,
        };
        let others = self.entries.iter().filter(|receipt| receipt.write_id.caller() != write_id.caller());
        self.entries.len() < limit || others.filter(|receipt| receipt.write_id.time() > now).count() < limit
    }

    pub(super) fn insert(&mut self, receipt: CallerReceipt) {
        match self.position(receipt.write_id.caller()) {
            Ok(at) => self.entries[at] = receipt,
            Err(at) => self.entries.insert(at, receipt),
        }
    }

    pub(super) fn evict_up_to(&mut self, sequence: Hlc) {
        let evicted = self.entries.extract_if(.., |receipt| receipt.write_id.sequence() <= sequence);
        self.horizon = evicted.map(|receipt| receipt.write_id.sequence()).fold(self.horizon, Hlc::max);
    }

    /// Evicts the receipts with the lowest write IDs until [`CALLERS_MAX`] remain.
    pub(super) fn evict_excess(&mut self) {
        let Some(last) = self.entries.len().checked_sub(CALLERS_MAX + 1) else { return };
        let mut ids: Vec<WriteId> = self.entries.iter().map(|receipt| receipt.write_id).collect();
        let last = *ids.select_nth_unstable(last).1;
        self.entries.retain(|receipt| receipt.write_id > last);
        self.horizon = self.horizon.max(last.sequence());
    }

    fn position(&self, caller: u64) -> Result<usize, usize> {
        self.entries.binary_search_by_key(&caller, |receipt| receipt.write_id.caller())
    }
}
