//! Changing a record: read it, and write the whole of it over what was read.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::types::{Address, Expiry, ExpiryError, Strictness, WriteId};
use quorate_protocol::wire::{PutReply, Want};

use super::{Attributes, Changes, RecordError};
use crate::item_store::{Terms, TimedItems};

/// How long a change waits at most to be shown what it changes, before it is written beside that.
const PATIENCE: Duration = Duration::from_secs(1);

/// Of the time that a change has, the part for reading the record. A strict one cannot do without.
fn time_to_read(time: Duration, strictness: Strictness) -> Duration {
    match strictness {
        Strictness::Strict => time / 2,
        Strictness::Sloppy => (time / 2).min(PATIENCE),
    }
}

impl Changes {
    /// Carries the changes out, within `time`. The record lives for `ttl` from its writing on, or as its table says. A
    /// change that was not acknowledged may still surface; to make it anew does no harm.
    pub async fn write<I: TimedItems<Error: From<RecordError> + From<ExpiryError>>>(
        &self,
        items: &I,
        (record, write_id): (Address, WriteId),
        terms: Terms,
        ttl: Option<Duration>,
        time: Duration,
    ) -> Result<PutReply, I::Error> {
        let (value, want, token) = if self.whole {
            (self.over(&Attributes::default())?, Want::Replace, Bytes::new())
        } else {
            match items.within(time_to_read(time, terms.strictness)).get(terms.get(record.clone())).await {
                Ok(read) => (self.over(&Attributes::read(&read.versions)?)?, Want::Value, read.token),
                // Its owners are away: stand-ins take the change, and it is merged with the rest when all are back.
                Err(error) if I::is_out_of_reach(&error) && terms.strictness == Strictness::Sloppy => {
                    (self.beside_all()?, Want::Value, Bytes::new())
                }
                Err(error) => return Err(error),
            }
        };
        let expires_at = ttl.map_or(Ok(Expiry::NEVER), |ttl| Expiry::after(ttl, items.now()))?;
        items.put(terms.put((record, write_id), want, (value, expires_at), token)).await
    }
}
