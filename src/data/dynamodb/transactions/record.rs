//! The record of a transaction, which decides the outcome of all its intents.
//!
//! ```text
//! record = format attempt_id digest phase items?
//! items  = count (table_name table_id key sort_key)* padding
//! ```
//!
//! `format` is the byte 1. Only a committed record has items. Counts and lengths are LEB128, and IDs are big-endian.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::register::{Change, Condition, Revision};
use quorate_protocol::types::{self, Address, DYNAMODB_TRANSACTIONS_TABLE, Expiry, Instant};

use super::ACTIONS_MAX;
use crate::envelope::Attempt;
use crate::tables::{LeasedTable, TableName};
use crate::value::stored::{Reader, write_integer, write_with_length};
use crate::{Database, Error, ErrorKind, Store, store};

const FORMAT: u8 = 1;
/// The time after which a pending attempt is aborted. It bounds the time for which a crashed node blocks an item.
pub(super) const PENDING_TTL: Duration = Duration::from_secs(5);
/// The time for which a token is recognized after its transaction has ended, as at AWS.
const DONE_TTL: Duration = Duration::from_mins(10);
/// The length to which a committed record is padded with zeros. Other records are shorter even with their receipts, so
/// a listing of sizes finds the committed ones.
pub(super) const COMMITTED_BYTES_MIN: usize = 512;
/// The number of attempts in each generation of [`PendingAttempts`].
const GENERATION_MAX: usize = 4_096;

/// The SHA-256 of a request that has a token.
pub(super) type RequestDigest = [u8; 32];

/// The state of an [`Attempt`], by its record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttemptState {
    /// The attempt may still commit.
    Pending,
    /// The attempt has committed, and may have intents that are not installed yet.
    Committed,
    /// The attempt was aborted, or has installed all of its intents.
    Ended,
}

/// The value of a register in the table of transactions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TransactionRecord {
    pub(super) attempt: Attempt,
    /// The digest of the request, or `None` if it has no token.
    pub(super) digest: Option<RequestDigest>,
    pub(super) phase: Phase,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Phase {
    Pending,
    /// The attempt has committed. These items may still have its intents.
    Committed(Vec<(TableName, Address)>),
    Done,
}

impl TransactionRecord {
    pub(super) fn address(&self) -> Address {
        record_address(&self.attempt.record).expect("the key was generated, or is that of a stored record")
    }

    /// Returns the write that stores the record in `phase`.
    pub(super) fn change_to(&self, phase: &Phase) -> Change {
        match phase {
            Phase::Pending => self.put(phase, Some(PENDING_TTL)),
            Phase::Committed(_) => self.put(phase, None),
            // No request can repeat one that has no token.
            Phase::Done if self.digest.is_none() => Change::Delete,
            Phase::Done => self.put(phase, Some(DONE_TTL)),
        }
    }

    pub(super) fn put(&self, phase: &Phase, ttl: Option<Duration>) -> Change {
        let expires_at = ttl.map_or(Expiry::EXPLICIT_NEVER, |ttl| Expiry::relative(ttl).expect("the TTL is valid"));
        Change::Put { value: self.encode(phase), expires_at, preserved_time: None }
    }

    fn encode(&self, phase: &Phase) -> Bytes {
        let mut output = vec![FORMAT];
        output.extend(self.attempt.id.to_be_bytes());
        write_with_length(self.digest.as_ref().map_or(&[], |digest| &digest[..]), &mut output);
        match phase {
            Phase::Pending => output.push(0),
            Phase::Committed(items) => {
                output.push(1);
                write_integer(items.len() as u64, &mut output);
                for (name, address) in items {
                    write_with_length(name.as_str().as_bytes(), &mut output);
                    output.extend(address.table().dynamodb_id().expect("an item is in a table").to_be_bytes());
                    write_with_length(address.key(), &mut output);
                    write_with_length(address.sort(), &mut output);
                }
                output.resize(output.len().max(COMMITTED_BYTES_MIN), 0);
            }
            Phase::Done => output.push(2),
        }
        output.into()
    }

    /// Decodes and validates the untrusted value at `address`. Fails with `InternalServerError`.
    pub(super) fn decode(address: &Address, value: &Bytes) -> Result<Self, Error> {
        Self::read(address, &mut Reader::new(value)).ok_or_else(|| {
            let message = "cannot decode the record of a transaction: it is corrupt, or was written by a newer release";
            Error::new(ErrorKind::InternalServerError, message)
        })
    }

    fn read(address: &Address, reader: &mut Reader<'_>) -> Option<Self> {
        if reader.byte()? != FORMAT {
            return None;
        }
        let attempt = Attempt { record: address.key().clone(), id: u128::from_be_bytes(reader.array()?) };
        let digest = Some(reader.sized_bytes()?).filter(|digest| !digest.is_empty());
        let digest = digest.map(|digest| RequestDigest::try_from(&digest[..])).transpose().ok()?;
        let phase = match reader.byte()? {
            0 => Phase::Pending,
            1 => {
                let count = reader.integer().filter(|count| *count <= ACTIONS_MAX as u64)?;
                Phase::Committed((0..count).map(|_| read_item(reader)).collect::<Option<_>>()?)
            }
            2 => Phase::Done,
            _ => return None,
        };
        std::iter::from_fn(|| reader.byte()).all(|byte| byte == 0).then_some(Self { attempt, digest, phase })
    }
}

fn read_item(reader: &mut Reader<'_>) -> Option<(TableName, Address)> {
    let name = str::from_utf8(&reader.sized_bytes()?).ok()?.parse().ok()?;
    let storage = types::TableName::of_dynamodb(u128::from_be_bytes(reader.array()?));
    let address = Address::new(storage.as_bytes().clone(), reader.sized_bytes()?, reader.sized_bytes()?);
    Some((name, address.ok()?))
}

fn record_address(key: &Bytes) -> Option<Address> {
    Address::new(DYNAMODB_TRANSACTIONS_TABLE.into(), key.clone(), Bytes::new()).ok()
}

/// Returns whether there is a record with this key.
pub(super) async fn exists<S: Store>(store: &S, key: &Bytes) -> Result<bool, Error> {
    let Some(address) = record_address(key) else { return Ok(false) };
    Ok(store::read(store, &address).await?.value.is_some())
}

/// The times at which this node first saw attempts pending.
///
/// It forgets the attempts that it has not seen for a whole generation, which only delays their abort.
#[derive(Debug, Default)]
pub(super) struct PendingAttempts {
    current: BTreeMap<u128, Instant>,
    previous: BTreeMap<u128, Instant>,
}

impl PendingAttempts {
    fn first_seen(&mut self, attempt: u128, now: Instant) -> Instant {
        if self.current.len() >= GENERATION_MAX {
            self.previous = std::mem::take(&mut self.current);
        }
        *self.current.entry(attempt).or_insert_with(|| self.previous.remove(&attempt).unwrap_or(now))
    }
}

/// Aborts an attempt that was pending at `revision`, if this node has seen it pending for [`PENDING_TTL`]. Returns
/// whether it did. The record's own TTL depends on wall clocks, and so may end much later.
pub(super) async fn abort_if_overdue<S: Store>(
    database: &Database,
    store: &S,
    record: &TransactionRecord,
    revision: Revision,
) -> bool {
    let now = store.instant();
    let first_seen = database.transactions.pending.lock().first_seen(record.attempt.id, now);
    now.since(first_seen) >= PENDING_TTL && Box::pin(abort(store, record, revision)).await
}

/// Deletes a record that was pending at `revision`, and returns whether that is known to have applied.
pub(super) async fn abort<S: Store>(store: &S, record: &TransactionRecord, revision: Revision) -> bool {
    store::write(store, &record.address(), Condition::Revision(revision), Change::Delete).await.unwrap_or(false)
}

/// Returns a state that `attempt` had at some time during this call.
pub(crate) async fn read_state<S: Store>(table: &LeasedTable<S>, attempt: &Attempt) -> Result<AttemptState, Error> {
    let Some(address) = record_address(&attempt.record) else { return Ok(AttemptState::Ended) };
    let stored = store::read(&table.store, &address).await?;
    let record = stored.value.map(|value| TransactionRecord::decode(&address, &value)).transpose()?;
    let Some(record) = record.filter(|record| record.attempt == *attempt) else { return Ok(AttemptState::Ended) };
    Ok(match record.phase {
        Phase::Pending if abort_if_overdue(&table.database, &table.store, &record, stored.revision).await => {
            AttemptState::Ended
        }
        Phase::Pending => AttemptState::Pending,
        Phase::Committed(_) => AttemptState::Committed,
        Phase::Done => AttemptState::Ended,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn examples() -> [TransactionRecord; 3] {
        let item = Address::new(types::TableName::of_dynamodb(7).as_bytes().clone(), "k".into(), "s".into()).unwrap();
        let committed = Phase::Committed(vec![("abc".parse().unwrap(), item)]);
        [(None, committed), (None, Phase::Pending), (Some([9; 32]), Phase::Done)].map(|(digest, phase)| {
            TransactionRecord { attempt: Attempt { record: "key".into(), id: 5 }, digest, phase }
        })
    }

    #[test]
    fn stored_record_keeps_its_format() {
        let [committed, pending, done] = examples().map(|record| {
            let value = record.encode(&record.phase);
            assert_eq!(TransactionRecord::decode(&record.address(), &value), Ok(record));
            value
        });
        let start = [&[1][..], &5_u128.to_be_bytes()].concat();
        assert_eq!(pending, [&start[..], &[0, 0]].concat());
        assert_eq!(done, [&start[..], &[32], &[9; 32], &[2]].concat());
        let items = [&start[..], b"\0\x01\x01\x03abc", &7_u128.to_be_bytes(), b"\x01k\x01s"].concat();
        assert_eq!(committed, [&items[..], &vec![0; COMMITTED_BYTES_MIN - items.len()]].concat());
    }

    #[test]
    fn attempt_that_is_still_seen_outlasts_any_number_of_others() {
        let mut pending = PendingAttempts::default();
        for id in 0..3 * GENERATION_MAX as u64 {
            let now = Instant::from_nanos(id);
            pending.first_seen(id.into(), now);
            if id % 1_000 == 0 {
                assert_eq!(pending.first_seen(0, now), Instant::default());
            }
        }
        assert!(pending.current.len() + pending.previous.len() <= 2 * GENERATION_MAX);
    }

    proptest! {
        #[test]
        fn corrupt_record_is_refused_or_can_be_stored_again(
            record in prop::sample::select(examples().to_vec()),
            changes in prop::collection::vec((0_usize..52, any::<u8>()), 0..4),
            length in 0_usize..80,
        ) {
            let mut value = record.encode(&record.phase).to_vec();
            value.resize(52, 0);
            for (position, byte) in changes {
                value[position] = byte;
            }
            value.truncate(length);
            if let Ok(decoded) = TransactionRecord::decode(&record.address(), &value.into()) {
                let value = decoded.encode(&decoded.phase);
                prop_assert_eq!(TransactionRecord::decode(&record.address(), &value), Ok(decoded));
            }
        }
    }
}
