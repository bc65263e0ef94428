//! The read-modify-write loop that applies a record update.
//!
//! On an owner of the record, the first attempt starts from a guess instead of a quorum read, and so takes one round.
//! If it is not acknowledged, for whatever reason, the update reads a quorum and builds its value again.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::types::{Address, Consistency, Expiry, ExpiryError, Strictness, WriteId, backoff};
use quorate_protocol::wire::{FailureCode, GetReply, PutReply, PutRequest, WriteMode};
use xxhash_rust::xxh3::Xxh3Default;

use super::{AttributeValue, Attributes, DeletedAttributes, RecordError, RecordUpdate};
use crate::expiry::{Ttl, kept_expiry, request_expiry};
use crate::item_store::{Attempt, QuorumOptions, TimedItemStore};

/// The longest time that an attribute update with a sloppy quorum waits to read the current attributes before it writes
/// its changes as a sibling instead.
const SLOPPY_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The upper bound of the random delay before the first retry of a contended attribute update: about the duration of
/// one write.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);
/// The cap on the delay between retries of a contended attribute update. It allows several retries within the default
/// timeout.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(320);

/// Returns the part of an attribute update's timeout that may be spent reading the current attributes. An update with a
/// strict quorum waits longer, because it cannot proceed without them.
fn read_timeout(timeout: Duration, strictness: Strictness) -> Duration {
    match strictness {
        Strictness::Strict => timeout / 2,
        Strictness::Sloppy => (timeout / 2).min(SLOPPY_READ_TIMEOUT),
    }
}

/// The put that applies an update.
#[derive(Clone)]
struct PreparedUpdate {
    value: Bytes,
    expires_at: Expiry,
    keeps_expiry: bool,
    mode: WriteMode,
    token: Bytes,
}

impl PreparedUpdate {
    fn into_request(self, quorum: QuorumOptions, target: (Address, WriteId), changes_hash: Option<u64>) -> PutRequest {
        let request = quorum.put(target, self.mode, (self.value, self.expires_at), self.token);
        PutRequest { keeps_expiry: self.keeps_expiry, changes_hash, ..request }
    }
}

impl RecordUpdate {
    /// Applies this update to the named attributes of a stored item within `timeout`.
    ///
    /// Without `ttl`, the record keeps its expiry. It gets the table's default if the update creates it or replaces all
    /// attributes. An update that was not acknowledged may still take effect, and repeating it is harmless.
    ///
    /// If concurrent updates have filled the item with siblings, the update starts over and merges them. If the user
    /// supplied `write_id`, `supplied` is the kind of this attempt. Otherwise the update may change its ID.
    pub async fn write<I: TimedItemStore<Error: From<RecordError> + From<ExpiryError>>>(
        &self,
        items: &I,
        (record, mut write_id): (Address, WriteId),
        supplied: Option<Attempt>,
        quorum: QuorumOptions,
        ttl: Option<Ttl>,
        timeout: Duration,
    ) -> Result<PutReply, I::Error> {
        let deadline = items.instant().after(timeout);
        let quorum = if self.replace { quorum.for_timestamped(write_id, items.now()) } else { quorum };
        let requested = ttl.is_some().then(|| request_expiry(ttl, || items.now())).transpose()?;
        let changes_hash = (!self.replace).then(|| self.changes_hash(requested));
        let mut attempt = supplied.unwrap_or(Attempt::First);
        // Many updates of one large record can fill the queues between its owners, so that quorums fail immediately.
        let may_be_congested = |error: &I::Error, delay: Duration| {
            I::failure_code(error) == Some(FailureCode::QuorumNotMet)
                && items.instant().after(delay + timeout / 2) < deadline
        };
        let mut rounds = 0;
        let mut read_quorum = quorum;
        let mut unconfirmed = None;
        // The error of an attempt that may have been stored. A later rejection must not claim that nothing was written.
        let mut indeterminate = None;
        if attempt == Attempt::First
            && let Some(guessed) = self.prepare_from_guess(items, &record, quorum, requested).await
        {
            let request = guessed.into_request(quorum, (record.clone(), write_id), changes_hash);
            let error = match items.put_attempt(request, attempt).await {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            let code = I::failure_code(&error);
            if code != Some(FailureCode::NotApplied) {
                attempt = Attempt::Repeat;
                indeterminate = code.is_none_or(FailureCode::may_have_applied).then_some(error);
            }
        }
        loop {
            let remaining = deadline.since(items.instant());
            let [jitter, ..] = items.random_id().to_le_bytes();
            let delay = backoff(RETRY_DELAY_MIN, rounds, RETRY_DELAY_MAX) * u32::from(jitter) / 256;
            rounds += 1;
            let prepared = match unconfirmed.take() {
                Some(prepared) => Ok(prepared),
                None => self.prepare(items, &record, read_quorum, requested, remaining).await,
            };
            let prepared = match prepared {
                Err(error) if may_be_congested(&error, delay) => {
                    items.sleep(delay).await;
                    continue;
                }
                Err(error) => return Err(indeterminate.unwrap_or(error)),
                Ok(prepared) => prepared,
            };
            let request = prepared.clone().into_request(quorum, (record.clone(), write_id), changes_hash);
            let is_blind = request.mode == WriteMode::Patch
                && request.token.is_empty()
                && read_quorum.strictness == Strictness::Sloppy;
            let error = match items.put_attempt(request, attempt).await {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            let needs_new_id = match I::failure_code(&error) {
                // Another attempt may still be in flight, and only a receipt for the same ID stops it.
                Some(FailureCode::TooManySiblings) => false,
                // The nodes refuse an update that has not read the record, if the table is strict or a quorum is up.
                Some(FailureCode::Conflict) if is_blind => {
                    read_quorum.strictness = Strictness::Strict;
                    false
                }
                // The item now rejects delayed attempts with this ID. If one was applied, the new write supersedes it.
                Some(FailureCode::OutcomeUnknown) if supplied.is_none() => {
                    indeterminate = Some(error);
                    true
                }
                _ if may_be_congested(&error, delay) => {
                    unconfirmed = Some(prepared);
                    indeterminate = Some(error);
                    false
                }
                _ => return Err(indeterminate.unwrap_or(error)),
            };
            if items.instant().after(delay) >= deadline {
                return Err(RecordError::Contended(timeout.as_millis()).into());
            }
            items.sleep(delay).await;
            (write_id, attempt) =
                if needs_new_id { (items.new_write_id(), Attempt::First) } else { (write_id, Attempt::Repeat) };
        }
    }

    /// Returns the hash that distinguishes a retry of this update from another update with the same write ID.
    ///
    /// Nodes store it, so it must not change between releases.
    pub(super) fn changes_hash(&self, requested: Option<Expiry>) -> u64 {
        let mut hash = Xxh3Default::new();
        hash.update(&requested.unwrap_or(Expiry::NEVER).as_millis().to_be_bytes());
        for (name, value) in &self.by_name {
            // JSON is never empty.
            for text in [name.as_str(), value.as_ref().map_or("", AttributeValue::as_json)] {
                hash.update(&(text.len() as u64).to_be_bytes());
                hash.update(text.as_bytes());
            }
        }
        hash.digest()
    }

    /// Returns the put that applies this update to a guess of the record, if there is one.
    ///
    /// An error is dropped, because it may be true only for the guess.
    async fn prepare_from_guess<I: TimedItemStore>(
        &self,
        items: &I,
        record: &Address,
        quorum: QuorumOptions,
        requested: Option<Expiry>,
    ) -> Option<PreparedUpdate> {
        // One peer confirms the guess and stores the write, so it stands for quorums of two.
        let may_be_two = |count| matches!(count, 0 | 2 | Consistency::MAJORITY);
        if self.replace || !may_be_two(quorum.r) || !may_be_two(quorum.w) {
            return None;
        }
        self.prepare_from(items.guess_ordinary(record).await?, requested).ok()
    }

    /// Returns the put that applies this update to the result of a read.
    fn prepare_from(&self, read: GetReply, requested: Option<Expiry>) -> Result<PreparedUpdate, RecordError> {
        let found = Attributes::read_item(&read.versions, &read.token)?;
        let keeps_expiry = requested.is_none() && found.is_some();
        let expires_at = requested.unwrap_or_else(|| kept_expiry(found.as_ref().map(Attributes::expires_at)));
        // This write replaces the tombstones, so it must pass their deletes on.
        let mut current = found.unwrap_or_else(|| DeletedAttributes::of(&read.token).to_record());
        current.purge(read.horizon);
        let value = self.apply_to(&current)?;
        Ok(PreparedUpdate { value, expires_at, keeps_expiry, mode: WriteMode::Patch, token: read.token })
    }

    /// Returns the put that applies this update, reading the current attributes first if necessary.
    async fn prepare<I: TimedItemStore<Error: From<RecordError>>>(
        &self,
        items: &I,
        record: &Address,
        quorum: QuorumOptions,
        requested: Option<Expiry>,
        timeout: Duration,
    ) -> Result<PreparedUpdate, I::Error> {
        let without_read = |value, mode| {
            let expires_at = requested.unwrap_or(Expiry::NEVER);
            PreparedUpdate { value, expires_at, keeps_expiry: false, mode, token: Bytes::new() }
        };
        if self.replace {
            return Ok(without_read(self.apply_to(&Attributes::default())?, WriteMode::Replace));
        }
        match items.with_timeout(read_timeout(timeout, quorum.strictness)).get(quorum.get(record.clone())).await {
            Ok(read) => Ok(self.prepare_from(read, requested)?),
            // The owners are unreachable. Fallback nodes store the change as a sibling, which a later read merges.
            Err(error) if I::is_unavailable(&error) && quorum.strictness == Strictness::Sloppy => {
                let value = if requested.is_some() { self.encode_blind() } else { self.encode_blind_without_expiry() };
                Ok(without_read(value?, WriteMode::Patch))
            }
            Err(error) => Err(error),
        }
    }
}
