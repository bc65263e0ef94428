//! A way through the items of a table, partition by partition; and where a list of keys goes on.
//!
//! The order of item keys is the same for everybody: by the hash of the key, and within one key by sort key. Whoever
//! lists is told here what to ask, and says here what it was told: the client over its lines, the HTTP door through its
//! node. Which owners have to tell is known where their holding is, in `shard/replica/scan.rs`.

use core::fmt;
use std::collections::VecDeque;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;

use super::ItemKey;
use crate::ring::{KeyHash, Layout, partition_of};
use crate::types::limits::SORT_KEY_BYTES_MAX;
use crate::types::{Address, PartitionId, TableName};
use crate::wire::{CursorError, ScanReply, ScanRequest};

/// Keys that one request asks for: about 30 KiB of short keys, and never a frame beyond 5 MiB of the longest.
const PAGE_KEYS: u16 = 1_024;

/// The items of a table, or of all, in order.
#[derive(Debug)]
pub struct Listing {
    table: Bytes,
    hash_seed: u64,
    partition_bits: u32,
    /// Those that are not listed to their end.
    partitions: VecDeque<PartitionId>,
    /// What was told of the first of them and not taken yet, and whether there is more.
    keys: VecDeque<Bytes>,
    more: bool,
    /// The item key behind which it goes on.
    cursor: Bytes,
}

/// How a listing goes on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListingStep {
    /// An item that some owner has; it may be deleted.
    Item(Address),
    /// Only with the answer to this: [`Listing::add_page`].
    Fetch(ScanRequest),
    /// Not at all.
    End,
}

impl Listing {
    /// Before the first item.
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

    /// Partitions that are not listed to their end.
    #[must_use]
    pub fn partitions_left(&self) -> usize {
        self.partitions.len()
    }

    /// Leaves out what is left of the present partition.
    pub fn skip_partition(&mut self) {
        self.partitions.pop_front();
        (self.keys, self.more, self.cursor) = (VecDeque::new(), true, Bytes::new());
    }

    /// Goes on behind all items of a key: the last one that was taken, or a later one.
    pub fn skip_key(&mut self, address: &Address) {
        let partition = partition_of(KeyHash::of(address, self.hash_seed), self.partition_bits);
        while self.partitions.front().is_some_and(|first| *first < partition) {
            self.skip_partition();
        }
        self.cursor = last_item_key(address, self.hash_seed);
        self.keys.drain(..self.keys.partition_point(|key| *key <= self.cursor));
    }

    /// The next item, once; or what is to be asked for it, until that is answered.
    pub fn take_next(&mut self) -> ListingStep {
        while let Some(partition) = self.partitions.front().copied() {
            if let Some(key) = self.keys.pop_front() {
                self.cursor = key;
                // No request could name what has no address.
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

    /// Notes the page that was asked for.
    pub fn add_page(&mut self, page: ScanReply) {
        // An empty page that promises more would be asked for without end.
        self.more = page.more && !page.keys.is_empty();
        self.keys = page.keys.into();
    }
}

/// The greatest item key that an item of this one's key can have.
fn last_item_key(address: &Address, hash_seed: u64) -> Bytes {
    let sort = Bytes::from_static(&[u8::MAX; SORT_KEY_BYTES_MAX]);
    let last = Address::new(address.table().as_bytes().clone(), address.key().clone(), sort);
    let last = last.expect("a table and a key of an address, and the longest sort key");
    ItemKey::new(&last, KeyHash::of(&last, hash_seed)).as_bytes().clone()
}

/// Where a page of keys ended. No node keeps anything for it. As text it is base64url, and comes back with
/// [`str::parse`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct KeysCursor(Address);

/// Before the table and the key in a cursor's text.
const CURSOR_FORMAT: u8 = 2;

impl KeysCursor {
    /// The cursor behind all items of this one's key.
    #[must_use]
    pub const fn after(last: Address) -> Self {
        Self(last)
    }

    /// An item of the last key.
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
    fn cursor_comes_back_from_its_text_and_from_no_other() {
        let of = |key: &'static [u8]| KeysCursor(Address::new("t".into(), key.into(), Bytes::new()).unwrap());
        for cursor in [of(b"key"), of(b"\x00\xff"), of(&[7; 1_024])] {
            assert_eq!(cursor.to_string().parse::<KeysCursor>().unwrap(), cursor);
        }
        for text in ["", "x", "AWE", "AnQ", "AnQA", "Av8A_w"] {
            assert!(text.parse::<KeysCursor>().is_err(), "{text:?}");
        }
    }
}
