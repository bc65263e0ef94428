//! Iteration over the items of a table, one partition at a time, and the cursor for paginated key listings.
//!
//! All nodes list a partition in the same order: by table, key hash, key and sort key. [`Listing`] does no I/O. It
//! returns scan requests, which the Rust client or the HTTP API executes. The shard decides which owners must reply
//! (`shard/replica/scan.rs`).

use core::fmt;
use std::collections::VecDeque;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;

use super::ItemKey;
use crate::merkle::index_order;
use crate::ring::{KeyHash, Layout, partition_of};
use crate::types::limits::SORT_KEY_BYTES_MAX;
use crate::types::{Address, PartitionId, TableName};
use crate::wire::{CursorError, ScanReply, ScanRequest};

/// The number of keys per scan request. A reply takes about 30 KiB with short keys and never more than 5 MiB.
const PAGE_KEYS: u16 = 1_024;

/// A state machine that lists the items of one table, or of all tables, in the order of the digest index.
#[derive(Debug)]
pub struct Listing {
    table: Bytes,
    hash_seed: u64,
    partition_bits: u32,
    /// The partitions that have not been fully listed.
    partitions: VecDeque<PartitionId>,
    /// The keys of the current partition that have been received but not yet returned.
    keys: VecDeque<Bytes>,
    more: bool,
    /// The item key after which the listing continues.
    cursor: Bytes,
}

/// The next step in listing a table: an item, a page to fetch, or the end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListingStep {
    /// An item that at least one owner stores. It may be a tombstone.
    Item(Address),
    /// The caller must send this request and pass the reply to [`Listing::add_page`].
    Fetch(ScanRequest),
    /// The listing is complete.
    End,
}

impl Listing {
    /// Starts a listing of `table`, or of all tables if it is `None`.
    #[must_use]
    pub fn new(layout: &Layout, table: Option<&TableName>) -> Self {
        Self {
            table: table.map_or_else(Bytes::new, |table| table.as_bytes().clone()),
            hash_seed: layout.parameters().hash_seed,
            partition_bits: layout.partition_bits(),
            partitions: layout.partitions().collect(),
            keys: VecDeque::new(),
            more: true,
            cursor: Bytes::new(),
        }
    }

    /// Returns the number of partitions that have not been fully listed.
    #[must_use]
    pub fn partitions_left(&self) -> usize {
        self.partitions.len()
    }

    /// Skips the rest of the current partition.
    pub fn skip_partition(&mut self) {
        self.partitions.pop_front();
        (self.keys, self.more, self.cursor) = (VecDeque::new(), true, Bytes::new());
    }

    /// Advances the listing past all items with the key of `address`, which must not precede the last returned item.
    pub fn skip_key(&mut self, address: &Address) {
        let partition = partition_of(KeyHash::of(address, self.hash_seed), self.partition_bits);
        while self.partitions.front().is_some_and(|first| *first < partition) {
            self.skip_partition();
        }
        self.cursor = last_item_key(address, self.hash_seed);
        self.keys.drain(..self.keys.partition_point(|key| index_order(key) <= index_order(&self.cursor)));
    }

    /// Returns the next item. If a page is needed first, keeps returning the same request until [`Self::add_page`] is
    /// called.
    pub fn take_next(&mut self) -> ListingStep {
        while let Some(partition) = self.partitions.front().copied() {
            if let Some(key) = self.keys.pop_front() {
                self.cursor = key;
                // Skip malformed keys, which no request could address.
                if let Some((_, address)) = ItemKey::parse(&self.cursor) {
                    return ListingStep::Item(address);
                }
            } else if self.more {
                let (table, after) = (self.table.clone(), self.cursor.clone());
                return ListingStep::Fetch(ScanRequest { partition, limit: PAGE_KEYS, table, after, use_quorum: true });
            } else {
                self.skip_partition();
            }
        }
        ListingStep::End
    }

    /// Adds a page of item keys to the listing, received in reply to a [`ListingStep::Fetch`].
    pub fn add_page(&mut self, page: ScanReply) {
        // An empty page with `more` set would be requested forever.
        self.more = page.more && !page.keys.is_empty();
        self.keys = page.keys.into();
    }
}

/// Returns the greatest possible item key with the table and key of `address`.
fn last_item_key(address: &Address, hash_seed: u64) -> Bytes {
    let sort = Bytes::from_static(&[u8::MAX; SORT_KEY_BYTES_MAX]);
    let last = Address::new(address.table().as_bytes().clone(), address.key().clone(), sort);
    let last = last.expect("a valid address stays valid with the longest sort key");
    ItemKey::new(&last, KeyHash::of(&last, hash_seed)).as_bytes().clone()
}

/// A stateless pagination cursor for listing keys. It is displayed as base64url and parsed with [`str::parse`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct KeysCursor(Address);

/// The format byte at the start of an encoded `KeysCursor`.
const CURSOR_FORMAT: u8 = 2;

impl KeysCursor {
    /// Creates a cursor that resumes after all items with the key of `last`.
    #[must_use]
    pub const fn after(last: Address) -> Self {
        Self(last)
    }

    /// Returns an item address that holds the last key listed, after which the listing resumes.
    #[must_use]
    pub const fn last(&self) -> &Address {
        &self.0
    }
}

impl fmt::Display for KeysCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(last) = self;
        let table = last.table().as_bytes();
        f.write_str(&URL_SAFE_NO_PAD.encode([&[CURSOR_FORMAT], table.as_ref(), &[0], last.key().as_ref()].concat()))
    }
}

impl FromStr for KeysCursor {
    type Err = CursorError;

    fn from_str(text: &str) -> Result<Self, CursorError> {
        let bytes = URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).map_err(|_| CursorError::Text)?;
        let Some((&CURSOR_FORMAT, rest)) = bytes.split_first() else { return Err(CursorError::Text) };
        let end = rest.iter().position(|byte| *byte == 0).ok_or(CursorError::Text)?;
        let part = |range: core::ops::Range<usize>| Bytes::copy_from_slice(rest.get(range).unwrap_or_default());
        let address = Address::new(part(0..end), part(end + 1..rest.len()), Bytes::new());
        address.map(Self).map_err(|_| CursorError::Text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_cursor_round_trips_and_rejects_invalid_text() {
        let of = |key: &'static [u8]| KeysCursor(Address::new("t".into(), key.into(), Bytes::new()).unwrap());
        for cursor in [of(b"key"), of(b"\x00\xff"), of(&[7; 1_024])] {
            assert_eq!(cursor.to_string().parse::<KeysCursor>().unwrap(), cursor);
        }
        for text in ["", "x", "AWE", "AnQ", "AnQA", "Av8A_w"] {
            assert!(text.parse::<KeysCursor>().is_err(), "{text:?}");
        }
    }
}
