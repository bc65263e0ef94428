//! The Paxos acceptor state in the record of a linearizable item.
//!
//! Such a record has at most one version, no version vector, and this in place of the receipts of an ordinary record:
//!
//! ```text
//!   promised ballot u128 | ballot number of the version u64 | purge-at u64 | receipt horizon u64
//!   | count u16 | (write id u128 | fingerprint u32 | outcome u8 | sum i64 | revision u64) per receipt
//! ```
//!
//! The join keeps the highest proposal and the highest promise. Anti-entropy, partition transfers and repairs
//! therefore carry votes along with values, and need no knowledge of Paxos.

use bytes::{Buf, BufMut};

use super::purge::purge_stamp;
use super::record::{count_u16, decode_count, decode_version, header_of, versions_of};
use super::{Dot, FORMAT, RecordError, Siblings, Version, has_no_live_value, verify_header};
use crate::register::{
    Ballot, CALLERS_MAX, CallerReceipt, CallerReceipts, Outcome, ProposalId, ProposalKind, ProposalSummary, Revision,
};
use crate::types::{Expiry, Hlc, WallTime, WriteId};

const FIXED_BYTES: usize = 42;
/// The offset of `purge_at` in the acceptor state.
const PURGE_AT_OFFSET: usize = 24;
const RECEIPT_BYTES: usize = 37;

/// The part of a linearizable item's record that is not in its [`Version`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegisterHeader {
    /// The highest ballot that the replica has promised. It is never below the ballot of the version.
    promised: Ballot,
    /// The number of the version's ballot. The proposer is the actor of the version's dot.
    ballot_number: Hlc,
    /// The timestamp that the purge horizon must pass before the version is final, or purged if it is a tombstone.
    purge_at: Hlc,
    receipts: CallerReceipts,
}

impl RegisterHeader {
    const fn promise_only(promised: Ballot) -> Self {
        Self { promised, ballot_number: Hlc::ZERO, purge_at: Hlc::ZERO, receipts: CallerReceipts::empty(Hlc::ZERO) }
    }

    /// Returns the receipts that were proposed with the version.
    #[must_use]
    pub const fn receipts(&self) -> &CallerReceipts {
        &self.receipts
    }

    pub(super) fn encoded_bytes(&self) -> usize {
        FIXED_BYTES + self.receipts.entries().len() * RECEIPT_BYTES
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u128(self.promised.to_bits());
        out.put_u64(self.ballot_number.to_bits());
        out.put_u64(self.purge_at.to_bits());
        out.put_u64(self.receipts.horizon().to_bits());
        out.put_u16(count_u16(self.receipts.entries().len()));
        for receipt in self.receipts.entries() {
            let (tag, sum) = receipt.outcome.to_parts();
            out.put_u128(receipt.write_id.as_u128());
            out.put_u32(receipt.fingerprint);
            out.put_u8(tag);
            out.put_i64(sum);
            out.put_u64(receipt.revision.as_u64());
        }
    }

    fn decode(mut rest: &[u8]) -> Result<Self, RecordError> {
        if rest.len() < FIXED_BYTES {
            return Err(RecordError::Truncated);
        }
        let promised = Ballot::from_bits(rest.get_u128());
        let [ballot_number, purge_at, horizon] = [(); 3].map(|()| Hlc::from_bits(rest.get_u64()));
        let count = decode_count(&mut rest, "receipts", CALLERS_MAX, RECEIPT_BYTES)?;
        let mut entries = Vec::with_capacity(count);
        for _ in 0..count {
            entries.push(CallerReceipt {
                write_id: WriteId::new(rest.get_u128()),
                fingerprint: rest.get_u32(),
                outcome: Outcome::from_parts(rest.get_u8(), rest.get_i64())
                    .ok_or(RecordError::Canonical("unknown outcome in a receipt"))?,
                revision: Revision::new(rest.get_u64()),
            });
        }
        if !rest.is_empty() {
            return Err(RecordError::Trailing(rest.len()));
        }
        let receipts = CallerReceipts::from_sorted(entries, horizon);
        let receipts = receipts.ok_or(RecordError::Canonical("receipts are not sorted by caller"))?;
        Ok(Self { promised, ballot_number, purge_at, receipts })
    }
}

impl Siblings {
    /// Creates the record of a proposal, which is at rest.
    pub(crate) fn proposal(id: ProposalId, version: Version, receipts: CallerReceipts, purge_at: Hlc) -> Self {
        let header = RegisterHeader { promised: id.ballot, ballot_number: id.ballot.number, purge_at, receipts };
        let versions = [Version { dot: id.dot(), ..version }].into();
        Self { versions, register: Some(Box::new(header)), ..Self::default() }
    }

    /// Returns the acceptor state of a linearizable item, or `None` if the item is ordinary or empty.
    #[must_use]
    pub fn register(&self) -> Option<&RegisterHeader> {
        self.register.as_deref()
    }

    /// Returns the highest ballot that this copy has promised, or [`Ballot::NONE`].
    #[must_use]
    pub fn promised(&self) -> Ballot {
        self.register().map_or(Ballot::NONE, |header| header.promised)
    }

    /// Returns the ID of the proposal that this copy holds, or [`ProposalId::NONE`]. It may not have been chosen.
    #[must_use]
    pub fn proposal_id(&self) -> ProposalId {
        self.register().zip(self.versions.first()).map_or(ProposalId::NONE, |(header, Version { dot, .. })| {
            ProposalId {
                ballot: Ballot { number: header.ballot_number, proposer: dot.actor() },
                counter: dot.counter(),
            }
        })
    }

    /// Returns the summary of the proposal that this copy holds, if any.
    #[must_use]
    pub fn proposal_summary(&self) -> Option<ProposalSummary> {
        Some(summarize(self.versions.first()?.dot, self.register()?.purge_at))
    }

    /// Like [`Self::proposal_summary`] for a linearizable item's record, without decoding or verifying the rest.
    #[must_use]
    pub fn proposal_summary_of(record: &[u8]) -> Option<ProposalSummary> {
        // The header starts with the counts of no vector entries and one version.
        let mut header = header_of(record).ok()?.strip_prefix(&[0, 0, 0, 1])?;
        let (version, _) = decode_version(&mut header).ok()?;
        Some(summarize(version.dot, Hlc::from_bits(header.get(PURGE_AT_OFFSET..)?.try_get_u64().ok()?)))
    }

    /// Returns whether this copy has promised no ballot above that of its proposal.
    ///
    /// Only such a copy counts as a vote for its proposal. Any other may have received the proposal from anti-entropy
    /// after it had promised to reject it.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        self.promised() == self.proposal_id().ballot
    }

    /// Raises the promise to `ballot`, and returns whether it was lower.
    pub fn promise(&mut self, ballot: Ballot) -> bool {
        let is_higher = ballot > self.promised();
        if is_higher {
            self.register.get_or_insert_with(|| Box::new(RegisterHeader::promise_only(ballot))).promised = ballot;
        }
        is_higher
    }

    /// Discards a promise that is above the ballot of the proposal. Only injected bugs do this.
    #[doc(hidden)]
    pub fn forget_promise(&mut self) {
        let ballot = self.proposal_id().ballot;
        if ballot == Ballot::NONE {
            self.register = None;
        } else if let Some(header) = &mut self.register {
            header.promised = ballot;
        }
    }

    /// Merges another copy of a linearizable item into this one, and returns whether this one changed.
    pub fn join_register(&mut self, other: &Self) -> bool {
        let promised = self.promised();
        let is_newer = other.proposal_id() > self.proposal_id();
        if is_newer {
            self.clone_from(other);
        }
        self.promise(promised.max(other.promised())) || is_newer
    }

    /// Returns the timestamp that the purge horizon must pass before [`Self::purge_register`] changes the item.
    pub(super) fn register_purge_at(&self) -> Option<Hlc> {
        let header = self.register()?;
        self.versions
            .first()
            .map_or(Some(header.promised.number), |version| version.tombstone.then_some(header.purge_at))
    }

    /// Removes a tombstone and then a promise that are below `horizon`. A recent promise outlives an old tombstone,
    /// because its round may still be running.
    pub(super) fn purge_register(&mut self, horizon: Hlc) {
        if self.register_purge_at().is_some_and(|at| at < horizon) {
            let promised = std::mem::take(self).promised();
            if promised.number >= horizon {
                self.promise(promised);
            }
        }
    }

    /// Completes a decoded item with the acceptor state at the end of its header.
    pub(super) fn with_register(self, encoded: &[u8]) -> Result<Self, RecordError> {
        let header = RegisterHeader::decode(encoded)?;
        let is_valid = match self.versions.len() {
            0 => header.promised != Ballot::NONE && header == RegisterHeader::promise_only(header.promised),
            count => count == 1,
        };
        let item = Self { register: Some(Box::new(header)), ..self };
        match is_valid && item.vector.is_empty() && item.promised() >= item.proposal_id().ballot {
            true => Ok(item),
            false => Err(RecordError::Canonical("the acceptor state does not match the versions")),
        }
    }
}

/// An intact record of a deleted item, which a listing may omit if a quorum has it: I41 (only agreed deletes are
/// skipped). A linearizable item must be at rest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Tombstone {
    /// The proposal of a linearizable item. Unless it is final, the quorum must include its proposer.
    pub proposal: Option<ProposalSummary>,
    /// The timestamp that the purge horizon must pass before the tombstone is purged.
    pub purge_at: Hlc,
}

impl Tombstone {
    /// Returns the tombstone in `record`, or `None` if it is anything else. Does not allocate.
    #[must_use]
    pub fn of(record: &[u8]) -> Option<Self> {
        if !has_no_live_value(record, WallTime::from_millis(0)) || verify_header(record).is_err() {
            return None;
        }
        if record.first() == Some(&FORMAT) {
            let mut versions = versions_of(record)?;
            let mut purge_at = Hlc::ZERO;
            for _ in 0..versions.try_get_u16().ok()? {
                purge_at = purge_at.max(purge_stamp(&decode_version(&mut versions).ok()?.0)?);
            }
            return Some(Self { proposal: None, purge_at });
        }
        let mut header = header_of(record).ok()?.strip_prefix(&[0, 0, 0, 1])?;
        let (Version { dot, lifetime, .. }, _) = decode_version(&mut header).ok()?;
        let promised = Ballot::from_bits(header.try_get_u128().ok()?);
        let ballot = Ballot { number: Hlc::from_bits(header.try_get_u64().ok()?), proposer: dot.actor() };
        let purge_at = Hlc::from_bits(header.try_get_u64().ok()?);
        let tombstone = Self { proposal: Some(summarize(dot, purge_at)), purge_at };
        (promised == ballot && lifetime.expires_at == Expiry::NEVER).then_some(tombstone)
    }

    /// Returns whether the owner may purge the tombstone. A listing then treats it as gone, like the owners that have
    /// already done so.
    #[must_use]
    pub fn is_purgeable(&self, horizon: Hlc) -> bool {
        self.purge_at < horizon
    }
}

/// A set of tombstones that a page has passed, in a form that owners can compare without listing them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TombstoneSummary {
    /// The number of tombstones, including the purgeable ones.
    pub count: usize,
    /// The wrapping sum of the item hashes of those that are not purgeable.
    pub digest: u64,
    /// The newest proposal of each proposer and kind among those, unless it is sealed.
    pub proposals: Vec<ProposalSummary>,
}

impl TombstoneSummary {
    /// Adds the tombstone whose item hash is `hash`. `horizon` is the purge horizon from before it was read.
    pub fn add(&mut self, hash: u64, tombstone: Tombstone, horizon: Hlc) {
        self.count += 1;
        if tombstone.is_purgeable(horizon) {
            return;
        }
        self.digest = self.digest.wrapping_add(hash);
        let Some(new) = tombstone.proposal.filter(|proposal| proposal.kind != ProposalKind::Sealed) else { return };
        match self.proposals.iter_mut().find(|known| known.proposer == new.proposer && known.kind == new.kind) {
            Some(known) => known.purge_at = known.purge_at.max(new.purge_at),
            None => self.proposals.push(new),
        }
    }
}

const fn summarize(dot: Dot, purge_at: Hlc) -> ProposalSummary {
    ProposalSummary { proposer: dot.actor(), kind: ProposalKind::of(dot), purge_at }
}
