//! Recognizes the attempts of one S3 request, so that a late attempt cannot undo a later write.
//!
//! An SDK that gets no response sends its request again, often to another node. The first attempt may wait in a TCP
//! buffer, and execute long after the second was acknowledged. All attempts carry the same *invocation ID*.
//!
//! Every change of an object or bucket takes effect in one write to a linearizable item, its [`Target`]. That write has
//! a hash of the invocation ID as its caller, and the node's time as its sequence number. With [`ReceiptKey::Caller`],
//! the item applies at most one such write, and gives the others its receipt.
//!
//! A first attempt takes its sequence number from its signature instead. Every repeat is numbered later, so if the item
//! has evicted a repeat's receipt, it refuses that number. A client that still waits then sends a repeat.
//!
//! An attempt can also end without a write, for example if the object to delete is absent. Unless it is the first, it
//! then sends a `Resolve`. That finds the receipt of an earlier attempt, or cancels all later ones.
//! A canceled receipt has no reason, so each operation resolves only the results that it can infer from its arguments.
//!
//! # Limitations
//!
//! - An attempt is recognized for 30 minutes, among the item's 1,024 newest callers, and until a tombstone is purged.
//!   Beyond that, a repeat is applied again, and so is a first attempt that has run for [`SIGNATURE_AGE_MAX_MS`].
//! - A request that fails for any other reason than its condition cancels nothing.

use quorate_protocol::register::{Change, Condition, Outcome, ReceiptKey, Revision};
use quorate_protocol::types::{Address, Hlc, Instant, WallTime, WriteId};
use quorate_protocol::wire::{Decision, GetReply, UpdateRequest};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::names::ObjectPath;
use super::read::{ObjectInfo, manifest_address};
use super::store::{ObjectStore, StoreError, write_error};
use crate::item_store::Attempt;
use crate::registers::{self, RegisterStore, WriteError};

/// The age up to which a signature numbers a first attempt. A node accepts no older one, so such an attempt is a slow
/// upload, whose receipt would expire before a retry has ended.
const SIGNATURE_AGE_MAX_MS: u64 = 15 * 60_000;
/// The age of the oldest sequence number that an attempt uses. A coordinator refuses one of 15 minutes.
const SEQUENCE_AGE_MAX_MS: u64 = 14 * 60_000;

/// The identity that all attempts of a request share, and the position of one attempt among them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Invocation {
    caller: u64,
    attempt: Attempt,
    /// The time of the attempt's signature, in whole seconds by the client's clock.
    signed_at: Option<WallTime>,
}

impl Invocation {
    /// Identifies a request by the ID that its SDK chose. The access key keeps clients from canceling the requests of
    /// others.
    #[must_use]
    pub fn new(access_key: &str, invocation_id: &[u8], attempt: Attempt) -> Self {
        Self { caller: 0, attempt, signed_at: None }.scoped(access_key.as_bytes()).scoped(invocation_id)
    }

    /// Sets the time at which the attempt was signed. A first attempt then fails if a repeat may have been forgotten.
    #[must_use]
    pub const fn with_signature_time(self, signed_at: Option<WallTime>) -> Self {
        Self { signed_at, ..self }
    }

    /// Returns the time by which a first attempt is numbered, unless `now` is earlier.
    fn numbered_at(self, now: WallTime) -> Option<WallTime> {
        let signed_by = self.signed_at?.as_millis() + 999;
        if self.attempt == Attempt::Repeat || now.as_millis() > signed_by + SIGNATURE_AGE_MAX_MS {
            return None;
        }
        Some(WallTime::from_millis(signed_by.max(now.as_millis().saturating_sub(SEQUENCE_AGE_MAX_MS))))
    }

    /// Returns the identity of one part of the request. Parts that may write the same item need different scopes.
    #[must_use]
    pub fn scoped(self, scope: &[u8]) -> Self {
        Self { caller: xxh3_64_with_seed(scope, self.caller), ..self }
    }
}

/// The effect of the other attempts of a put, copy or completion that was [canceled](ObjectStore::cancel).
#[derive(Debug)]
pub enum EarlierAttempt {
    /// No attempt has stored the object, and none will.
    None,
    /// An attempt has stored this object.
    Stored(Box<ObjectInfo>),
    /// An attempt has stored an object that has since been replaced or deleted.
    Replaced,
}

/// The result of a write to a [`Target`].
#[derive(Debug)]
pub(super) enum TargetWrite {
    /// This write was applied, with this revision.
    Applied(Revision),
    /// An attempt of the request was applied before, with this revision. It may have been this one.
    AppliedEarlier(Revision),
    /// Another attempt has ended the request without a write.
    Canceled,
    /// The condition did not hold for this state of the item.
    ConditionFailed(GetReply),
}

impl TargetWrite {
    fn earlier_revision(self) -> Option<Revision> {
        if let Self::AppliedEarlier(revision) = self { Some(revision) } else { None }
    }

    /// Converts the decision on a write that has the caller of an [`Invocation`].
    fn of_attempt(decision: Decision) -> Self {
        match decision.current {
            None if decision.replayed => Self::AppliedEarlier(decision.revision),
            None => Self::Applied(decision.revision),
            Some(_) if decision.outcome == Outcome::Canceled => Self::Canceled,
            Some(current) => Self::ConditionFailed(current),
        }
    }
}

/// The linearizable item in which a request takes effect.
pub(super) struct Target<'a, I> {
    store: &'a ObjectStore<I>,
    address: Address,
    last_sequence: Hlc,
    /// The revision that the item must exceed after a write.
    pub(super) revision_floor: Option<Revision>,
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Returns a store for one attempt of a request. Of all attempts, at most one changes a given object or bucket.
    #[must_use]
    pub fn with_invocation(self, invocation: Option<Invocation>) -> Self {
        Self { invocation, ..self }
    }

    /// Ends a request that has failed before it could store an object, so that no late attempt stores it.
    pub async fn cancel(&self, path: ObjectPath<'_>) -> Result<EarlierAttempt, StoreError<I>> {
        let resolved = self.target(manifest_address(path)).resolve().await?;
        let Some(revision) = resolved else { return Ok(EarlierAttempt::None) };
        let stored = self.find_committed(path, revision).await?;
        Ok(stored.map_or(EarlierAttempt::Replaced, |info| EarlierAttempt::Stored(Box::new(info))))
    }

    pub(super) const fn target(&self, address: Address) -> Target<'_, I> {
        Target { store: self, address, last_sequence: Hlc::ZERO, revision_floor: None }
    }
}

impl<I: RegisterStore> Target<'_, I> {
    /// Changes the item if `condition` holds and no attempt has decided the request.
    pub(super) async fn write_if(
        &mut self,
        condition: Condition,
        change: Change,
    ) -> Result<TargetWrite, StoreError<I>> {
        self.write_by(None, condition, change).await.map_err(write_error)
    }

    /// Like [`Self::write_if`], but the write is not proposed after `deadline`.
    pub(super) async fn write_by(
        &mut self,
        deadline: Option<Instant>,
        condition: Condition,
        change: Change,
    ) -> Result<TargetWrite, WriteError<I::Error>> {
        let floor = self.revision_floor.filter(|_| change != Change::Resolve);
        let adjust = |request: &mut UpdateRequest| {
            request.revision_floor = floor;
            request.deadline = deadline;
        };
        let items = &self.store.items;
        let Some(Invocation { caller, .. }) = self.store.invocation else {
            let decision = registers::write_adjusted(items, self.address.clone(), condition, change, adjust).await?;
            return Ok(decision.current.map_or(TargetWrite::Applied(decision.revision), TargetWrite::ConditionFailed));
        };
        let mut request = self.next_request(caller, condition, change);
        adjust(&mut request);
        let decision = registers::write_in_range(items, &mut request, self.numbered_at()).await;
        self.last_sequence = request.write_id.sequence();
        decision.map(TargetWrite::of_attempt)
    }

    /// Learns the outcome of the write `write_id`, and keeps it from applying later. Returns `None` if it had no
    /// effect. Unlike [`Self::resolve`], this lets the request go on.
    pub(super) async fn settle(&mut self, write_id: WriteId) -> Result<Option<TargetWrite>, WriteError<I::Error>> {
        let items = &self.store.items;
        let Some(Invocation { caller, .. }) = self.store.invocation else {
            let request = UpdateRequest::new(self.address.clone(), write_id, Condition::None, Change::Resolve);
            let decision = registers::write_with_id(items, &request).await?;
            return Ok(decision.current.is_none().then_some(TargetWrite::Applied(decision.revision)));
        };
        // This write cannot apply. As a repeat, it leaves a receipt, below which the caller's attempts are refused.
        let request = self.next_request(caller, Condition::Revision(Revision::new(u64::MAX)), Change::Delete);
        self.last_sequence = request.write_id.sequence();
        let write = TargetWrite::of_attempt(registers::write_with_id(items, &request).await?);
        Ok(Some(write).filter(|write| !matches!(write, TargetWrite::ConditionFailed(_))))
    }

    fn numbered_at(&self) -> Option<WallTime> {
        self.store.invocation?.numbered_at(self.store.items.now())
    }

    /// Creates a write of the request's `caller` that follows those of this attempt.
    fn next_request(&self, caller: u64, condition: Condition, change: Change) -> UpdateRequest {
        let items = &self.store.items;
        // The random counter separates the attempts that different nodes execute in the same millisecond.
        let now = registers::spread(items, Hlc::at(self.numbered_at().into_iter().fold(items.now(), WallTime::min)));
        let write_id = WriteId::of_caller(caller, now.max(self.last_sequence.tick(now.wall_time())));
        let request = UpdateRequest::new(self.address.clone(), write_id, condition, change);
        UpdateRequest { receipt_key: ReceiptKey::Caller, purpose: items.purpose(), ..request }
    }

    /// Ends the request without a write. Returns the revision of an earlier attempt that was applied, if any.
    pub(super) async fn resolve(&mut self) -> Result<Option<Revision>, StoreError<I>> {
        if self.is_first_attempt() {
            return Ok(None);
        }
        Ok(self.write_if(Condition::None, Change::Resolve).await?.earlier_revision())
    }

    /// Returns whether no attempt has decided the request yet.
    pub(super) async fn is_undecided(&mut self) -> Result<bool, StoreError<I>> {
        if self.store.invocation.is_none() {
            return Ok(true);
        }
        Ok(matches!(self.probe().await?, TargetWrite::ConditionFailed(_)))
    }

    /// Like [`Self::resolve`], but does not end the request.
    pub(super) async fn find_earlier(&mut self) -> Result<Option<Revision>, StoreError<I>> {
        if self.is_first_attempt() {
            return Ok(None);
        }
        Ok(self.probe().await?.earlier_revision())
    }

    /// Returns whether the client has sent no other attempt, provided that it accepts the response to this one.
    fn is_first_attempt(&self) -> bool {
        self.store.invocation.is_none_or(|invocation| invocation.attempt == Attempt::First)
    }

    async fn probe(&mut self) -> Result<TargetWrite, StoreError<I>> {
        // Only a write is compared with the receipts. This one cannot apply, and unlike a `Resolve` cancels nothing.
        self.write_if(Condition::Revision(Revision::new(u64::MAX)), Change::Delete).await
    }
}
