//! Shard iterators, shard IDs and sequence numbers.
//!
//! ```text
//! iterator = table_name "|" base64url(format stream_id shard slot place issued_at tag)
//! ```
//!
//! The tag is an HMAC under the stream's random key, so an iterator is valid on every node and for no other stream. It
//! protects the position and the expiry. Access depends only on the grant for the table.

use std::time::Duration;

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use quorate_protocol::types::WallTime;
use serde::{Deserialize, Deserializer, de};

use super::StreamDefinition;
use crate::tables::TableName;
use crate::value::stored::{Reader, write_integer};
use crate::{Error, ErrorKind};

const FORMAT: u8 = 1;
const TAG_BYTES: usize = 32;
/// Maximum length of an iterator, as at AWS.
const ITERATOR_BYTES_MAX: usize = 2048;
/// The time for which an iterator is valid, as at AWS.
const ITERATOR_LIFETIME: Duration = Duration::from_mins(15);
/// The lowest sequence number. It has 21 digits, so that none loses a leading zero as an integer.
const SEQUENCE_BASE: u128 = 10_u128.pow(20);
/// The place of the last record of every slot. Its sequence number thus shows that the slot has no further record, even
/// after the slot has been trimmed.
pub(super) const LAST_PLACE: usize = 999;

/// A position in a log, between two records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Position {
    pub(super) slot: u64,
    /// The place up to which the records of that slot precede the position. No record has the place 0.
    pub(super) place: usize,
}

impl Position {
    pub(super) const fn start_of(slot: u64) -> Self {
        Self { slot, place: 0 }
    }

    /// Returns the sequence number of the record before this position. No record has that of the start of a slot.
    pub(super) fn sequence_number(self, shard: u8) -> String {
        (SEQUENCE_BASE + (u128::from(self.slot) * 1_000 + self.place as u128) * 100 + u128::from(shard)).to_string()
    }

    /// Parses the result of [`Self::sequence_number`] for the same shard.
    pub(super) fn from_sequence_number(text: &str, shard: u8) -> Option<Self> {
        let number = text.parse::<u128>().ok().filter(|_| !text.starts_with('+'))?.checked_sub(SEQUENCE_BASE)?;
        let position = Self { slot: (number / 100_000).try_into().ok()?, place: (number / 100 % 1_000) as usize };
        (number % 100 == u128::from(shard)).then_some(position)
    }
}

impl StreamDefinition {
    /// Returns the ID of a shard. It differs between the streams of a table, because consumers store checkpoints by it.
    pub(super) fn shard_id(&self, shard: u8) -> String {
        format!("shardId-{:020}-{shard:08x}", self.created_at.as_millis())
    }

    fn key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.iterator_key)
    }

    /// Returns an iterator that is issued at `now`.
    pub(super) fn iterator(&self, table: &TableName, shard: u8, position: Position, now: WallTime) -> String {
        let mut bytes = vec![FORMAT];
        bytes.extend(self.id.as_u128().to_be_bytes());
        bytes.push(shard);
        for integer in [position.slot, position.place as u64, now.as_millis()] {
            write_integer(integer, &mut bytes);
        }
        let tag = hmac::sign(&self.key(), &bytes);
        bytes.extend(tag.as_ref());
        format!("{table}|{}", URL_SAFE_NO_PAD.encode(bytes))
    }
}

/// An iterator in a request, which is not authenticated yet.
#[derive(Debug)]
pub(super) struct ShardIterator {
    pub(super) table: TableName,
    pub(super) stream: u128,
    shard: u8,
    position: Position,
    issued_at: WallTime,
    signed: Bytes,
    tag: [u8; TAG_BYTES],
}

fn invalid() -> Error {
    Error::validation("Invalid ShardIterator")
}

impl ShardIterator {
    fn parse(text: &str) -> Option<Self> {
        let (table, encoded) = text.split_once('|').filter(|_| text.len() <= ITERATOR_BYTES_MAX)?;
        let bytes = Bytes::from(URL_SAFE_NO_PAD.decode(encoded).ok()?);
        let mut reader = Reader::new(&bytes);
        reader.byte().filter(|format| *format == FORMAT)?;
        let iterator = Self {
            table: table.parse().ok()?,
            stream: u128::from_be_bytes(reader.array()?),
            shard: reader.byte()?,
            position: Position { slot: reader.integer()?, place: reader.integer()?.try_into().ok()? },
            issued_at: WallTime::from_millis(reader.integer()?),
            tag: reader.array()?,
            signed: bytes.slice(..bytes.len() - TAG_BYTES),
        };
        reader.is_at_end().then_some(iterator)
    }

    /// Returns the shard and the position, if `stream` has issued the iterator and it has not expired.
    pub(super) fn verify(&self, stream: &StreamDefinition, now: WallTime) -> Result<(u8, Position), Error> {
        hmac::verify(&stream.key(), &self.signed, &self.tag).map_err(|_| invalid())?;
        if Duration::from_millis(now.as_millis().saturating_sub(self.issued_at.as_millis())) > ITERATOR_LIFETIME {
            let message = "Iterator expired. The provided iterator exceeds the maximum age allowed.";
            return Err(Error::new(ErrorKind::ExpiredIterator, message));
        }
        Ok((self.shard, self.position))
    }
}

impl<'de> Deserialize<'de> for ShardIterator {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::parse(&String::deserialize(deserializer)?).ok_or_else(|| de::Error::custom(invalid()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn sequence_numbers_have_21_digits_and_sort_like_positions(
            [a, b] in prop::array::uniform2((0..10_u64.pow(15), 0..1_000_usize)),
            shard in 0..100_u8,
        ) {
            let positions = [a, b].map(|(slot, place)| Position { slot, place });
            let [first, second] = positions.map(|position| position.sequence_number(shard));
            prop_assert_eq!(first.len(), 21);
            prop_assert_eq!(first.cmp(&second), a.cmp(&b));
            prop_assert_eq!(Position::from_sequence_number(&first, shard), Some(positions[0]));
            prop_assert_eq!(Position::from_sequence_number(&first, shard ^ 1), None);
        }

        #[test]
        fn hostile_tokens_cause_no_panic(bytes in prop::collection::vec(any::<u8>(), 0..80), digits in "[0-9]{0,45}") {
            ShardIterator::parse(&format!("table|{}", URL_SAFE_NO_PAD.encode([&[FORMAT], &bytes[..]].concat())));
            Position::from_sequence_number(&digits, 0);
        }
    }
}
