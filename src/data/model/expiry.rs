//! Setting, keeping and changing the expiry of an item.
//!
//! A put inherits no expiry. An update that is derived from a read keeps the one that it has read ([`kept_expiry`]).
//! That is a point in time from a coordinator, so neither the client's clock nor a retry can move it. If it passes
//! before the write, the new value is expired too. [`touch`] changes only the expiry.

use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use quorate_protocol::register::{Change, Condition, Outcome, ReceiptKey};
use quorate_protocol::types::{Address, Expiry, ExpiryError, Hlc, Strictness, WallTime, WriteId};
use quorate_protocol::wire::{Decision, Failure, FailureCode, UpdateRequest, WriteMode};
use xxhash_rust::xxh3::xxh3_64;

use crate::item_store::{Attempt, QuorumOptions, TimedItemStore};
use crate::registers::{self, RegisterStore, Snapshot, WriteError};

/// The number of times that a touch starts over because the item has changed. It bounds the load of a touch that keeps
/// losing against other writers.
const TOUCH_ROUNDS_MAX: usize = 32;
/// The age up to which the ID of a touch may get a later sequence number. An item keeps its receipts for this long.
const TOUCH_ID_AGE_MAX_MS: u64 = 5 * 60_000;

/// The expiry that a caller requests for a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ttl {
    /// The value expires this long after the request reaches its coordinator: from 1 ms to ten years.
    For(Duration),
    /// The value expires at this time.
    Until(WallTime),
    /// The value never expires, even if the table has a default TTL.
    Forever,
}

impl From<Duration> for Ttl {
    fn from(ttl: Duration) -> Self {
        Self::For(ttl)
    }
}

/// The error for text that is not an expiry time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid expiry time; use RFC 3339 in UTC, such as 2030-01-31T12:00:00Z, or never")]
pub struct InvalidExpiryTime;

/// Parses an RFC 3339 time in UTC, or `never`.
impl FromStr for Ttl {
    type Err = InvalidExpiryTime;

    fn from_str(text: &str) -> Result<Self, InvalidExpiryTime> {
        if text == "never" {
            return Ok(Self::Forever);
        }
        let since = humantime::parse_rfc3339(text).ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let millis = since.and_then(|since| u64::try_from(since.as_millis()).ok()).ok_or(InvalidExpiryTime)?;
        Ok(Self::Until(WallTime::from_millis(millis)))
    }
}

/// Returns the expiry field of a request. Without `ttl`, it selects the table's default.
pub fn request_expiry(ttl: Option<Ttl>, now: impl FnOnce() -> WallTime) -> Result<Expiry, ExpiryError> {
    match ttl {
        None => Ok(Expiry::NEVER),
        Some(Ttl::For(ttl)) => Expiry::relative(ttl),
        Some(Ttl::Until(end)) => Expiry::until(end, now()),
        Some(Ttl::Forever) => Ok(Expiry::EXPLICIT_NEVER),
    }
}

/// Returns the expiry field of a write that replaces values with these expiry times, and keeps their expiry.
///
/// The item lives as long as it would have: until its last sibling expires. A permanent item stays permanent even if
/// its table has a default TTL. Only a new item gets that default.
pub fn kept_expiry(ends: impl IntoIterator<Item = Option<WallTime>>) -> Expiry {
    // `EXPLICIT_NEVER` is greater than every time.
    let expiry = |end: Option<WallTime>| end.and_then(|end| Expiry::from_millis(end.as_millis()));
    ends.into_iter().map(|end| expiry(end).unwrap_or(Expiry::EXPLICIT_NEVER)).max().unwrap_or(Expiry::NEVER)
}

/// Changes the expiry of all values of an item, and returns their number. An absent item has none, and stays absent.
///
/// `w` is the write quorum in an ordinary table, or 0 for the default. A touch is always strict. `supplied` is the ID
/// of a client that repeats the whole call. The receipt of its repeat keeps an abandoned attempt from changing
/// the expiry of a later write.
///
/// # Errors
/// A touch that fails may still take effect, and is safe to repeat.
pub async fn touch<S>(
    store: &S,
    address: &Address,
    ttl: Ttl,
    w: u8,
    supplied: Option<(WriteId, Attempt)>,
) -> Result<u16, S::Error>
where
    S: RegisterStore + TimedItemStore<Error: From<ExpiryError>>,
{
    let expires_at = request_expiry(Some(ttl), || store.now())?;
    if address.table().is_linearizable() {
        return touch_register(store, address, expires_at, supplied).await;
    }
    let quorum = QuorumOptions { r: 0, w, strictness: Strictness::Strict };
    let mut rounds = 0;
    loop {
        let (write_id, attempt) = supplied.unwrap_or_else(|| (store.new_write_id(), Attempt::First));
        let at = (address.clone(), write_id);
        let request = quorum.put(at, WriteMode::Touch, (Bytes::new(), expires_at), Bytes::new());
        let error = match store.put_attempt(request, attempt).await {
            Err(error) if S::failure_code(&error) == Some(FailureCode::Conflict) => error,
            // The reply counts no value if the new expiry time has already passed.
            result => return result.map(|reply| reply.versions.max(1)),
        };
        // A conflict means an absent item, unless the client has reused its ID. Only the former stores a receipt.
        if supplied.is_none()
            || S::lists_copies(&error)
            || store.get(quorum.get(address.clone())).await?.versions.is_empty()
        {
            return Ok(0);
        }
        rounds += 1;
        if rounds == TOUCH_ROUNDS_MAX {
            return Err(error);
        }
    }
}

/// Writes the value of a linearizable item again if its revision is unchanged.
async fn touch_register<S: RegisterStore>(
    store: &S,
    address: &Address,
    expires_at: Expiry,
    supplied: Option<(WriteId, Attempt)>,
) -> Result<u16, S::Error> {
    let mut item = Snapshot::read(store, address).await?;
    let mut last_sequence = Hlc::ZERO;
    for _ in 0..TOUCH_ROUNDS_MAX {
        let (condition, change) = match (item.value, supplied) {
            (Some(value), _) => {
                (Condition::Revision(item.revision), Change::Put { value, expires_at, preserved_time: None })
            }
            // This cancels the other attempts, which could find a later value.
            (None, Some((_, Attempt::Repeat))) => (Condition::None, Change::Resolve),
            (None, _) => return Ok(0),
        };
        let written = match supplied {
            Some((write_id, _)) => write_once(store, address, write_id, &mut last_sequence, condition, change).await,
            None => registers::write(store, address.clone(), condition, change).await,
        };
        let decision = written.map_err(WriteError::into_cause)?;
        match decision.current {
            None => return Ok(1),
            Some(_) if decision.outcome == Outcome::Canceled => return Ok(0),
            Some(current) => item = Snapshot::from_reply::<S>(current)?,
        }
    }
    let message = format!("the item changed {TOUCH_ROUNDS_MAX} times during the touch; nothing was written; retry");
    Err(S::local_error(Failure::new(FailureCode::NotApplied, message)))
}

/// Sends a write of the touch `supplied`, whose attempts each read another revision. The item applies at most one.
///
/// The writes are numbered from the time in the ID, so the item refuses them once it may have dropped their receipt.
async fn write_once<S: RegisterStore>(
    store: &S,
    address: &Address,
    supplied: WriteId,
    last_sequence: &mut Hlc,
    condition: Condition,
    change: Change,
) -> Result<Decision, WriteError<S::Error>> {
    let now = store.now();
    let id_time = supplied.recent_time(now);
    let start = registers::spread(store, Hlc::at(id_time.map_or(now, |time| time.min(now))));
    let caller = xxh3_64(&supplied.as_u128().to_be_bytes());
    let write_id = WriteId::of_caller(caller, start.max(last_sequence.tick(start.wall_time())));
    let mut request = UpdateRequest::new(address.clone(), write_id, condition, change);
    request.receipt_key = ReceiptKey::Caller;
    let renumber_until = id_time.map(|time| WallTime::from_millis(time.as_millis() + TOUCH_ID_AGE_MAX_MS));
    let decision = registers::write_in_range(store, &mut request, renumber_until).await;
    *last_sequence = request.write_id.sequence();
    decision
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kept_expiry_is_that_of_the_longest_lived_value() {
        let kept = |ends: &[Option<u64>]| kept_expiry(ends.iter().map(|end| end.map(WallTime::from_millis)));
        assert_eq!(kept(&[Some(9), Some(7)]).as_millis(), 9);
        assert_eq!(kept(&[None, Some(7)]), Expiry::EXPLICIT_NEVER);
        assert_eq!(kept(&[]), Expiry::NEVER);
    }

    #[test]
    fn expiry_time_is_rfc_3339_or_never() {
        assert_eq!("1970-01-01T00:00:01.5Z".parse(), Ok(Ttl::Until(WallTime::from_millis(1_500))));
        assert_eq!("never".parse(), Ok(Ttl::Forever));
        for text in ["", "1h", "1500", "2030-01-31T12:00:00", "2030-01-31T12:00:00+02:00"] {
            assert_eq!(text.parse::<Ttl>(), Err(InvalidExpiryTime), "{text}");
        }
    }
}
