//! Changing a record: read it, and write the whole of it over what was read.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::types::{Address, Expiry, ExpiryError, Strictness, WriteId};
use quorate_protocol::wire::{PutReply, WriteMode};

use super::{Attributes, RecordError, RecordUpdate};
use crate::item_store::{QuorumOptions, TimedItemStore};

/// How long a change waits at most to be shown what it changes, before it is written beside that.
const SLOPPY_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Of the time that a change has, the part for reading the record. A strict one cannot do without.
fn read_timeout(timeout: Duration, strictness: Strictness) -> Duration {
    match strictness {
        Strictness::Strict => timeout / 2,
        Strictness::Sloppy => (timeout / 2).min(SLOPPY_READ_TIMEOUT),
    }
}

impl RecordUpdate {
    /// Carries the changes out, within `timeout`. The record lives for `ttl` from its writing on, or as its table says.
    /// A change that was not acknowledged may still surface; to make it anew does no harm.
    pub async fn write<I: TimedItemStore<Error: From<RecordError> + From<ExpiryError>>>(
        &self,
        items: &I,
        (record, write_id): (Address, WriteId),
        quorum: QuorumOptions,
        ttl: Option<Duration>,
        timeout: Duration,
    ) -> Result<PutReply, I::Error> {
        let (value, want, token) = if self.replace {
            (self.apply_to(&Attributes::default())?, WriteMode::Replace, Bytes::new())
        } else {
            match items.with_timeout(read_timeout(timeout, quorum.strictness)).get(quorum.get(record.clone())).await {
                Ok(read) => (self.apply_to(&Attributes::read(&read.versions)?)?, WriteMode::Put, read.token),
                // Its owners are away: stand-ins take the change, and it is merged with the rest when all are back.
                Err(error) if I::is_unavailable(&error) && quorum.strictness == Strictness::Sloppy => {
                    (self.encode_blind()?, WriteMode::Put, Bytes::new())
                }
                Err(error) => return Err(error),
            }
        };
        let expires_at = ttl.map_or(Ok(Expiry::NEVER), |ttl| Expiry::after(ttl, items.now()))?;
        items.put(quorum.put((record, write_id), want, (value, expires_at), token)).await
    }
}
