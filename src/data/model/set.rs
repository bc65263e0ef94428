//! Sorted sets of values under one key.
//!
//! Each value is a separate item whose sort key is the value. A range read therefore returns the values in order,
//! adding an existing value has no visible effect, and concurrent additions are all kept.
//!
//! ```text
//!   sort key          item value   used for
//!   v | value         empty        values of up to 1,023 bytes, in byte order
//!   w | hash, 16 B    the value    longer values, after all others and in hash order
//! ```
//!
//! If a value is added and removed concurrently, the addition wins, because the removal has not seen it.

use bytes::Bytes;
use quorate_protocol::types::limits::SORT_KEY_BYTES_MAX;
use quorate_protocol::types::{Address, Expiry, WriteId};
use quorate_protocol::wire::{Cursor, CursorError, PutRequest, RangeRequest, WriteMode};
use xxhash_rust::xxh3::xxh3_128;

use crate::item_store::{ItemStore, ItemsPage, QuorumOptions, read_page};

/// The first byte of a sort key that contains the set value itself.
const INLINE_TAG: u8 = b'v';
/// The first byte of a sort key that contains the hash of a long set value.
const HASHED_TAG: u8 = b'w';

/// The inclusive lower bound of the sort keys that hold set values.
pub const RANGE_START: &[u8] = &[INLINE_TAG];
/// The exclusive upper bound of the sort keys that hold set values.
pub const RANGE_END: &[u8] = &[HASHED_TAG + 1];

/// Returns the sort key and content of the item that represents `value` in a set.
#[must_use]
pub fn encode_value(value: Bytes) -> (Bytes, Bytes) {
    if value.len() < SORT_KEY_BYTES_MAX {
        return ([RANGE_START, &value].concat().into(), Bytes::new());
    }
    ([&[HASHED_TAG], xxh3_128(&value).to_be_bytes().as_slice()].concat().into(), value)
}

/// Decodes a member of a sorted set from the item that stores it. Returns `None` if the item is not in the set
/// encoding.
#[must_use]
pub fn decode_value(sort: &Bytes, content: &Bytes) -> Option<Bytes> {
    match sort.first() {
        Some(&INLINE_TAG) if content.is_empty() => Some(sort.slice(1..)),
        Some(&HASHED_TAG) if encode_value(content.clone()).0 == *sort => Some(content.clone()),
        _ => None,
    }
}

/// Returns the address and content of the item that represents `value` in the set at `key`.
#[must_use]
pub fn item(key: &Address, value: Bytes) -> (Address, Bytes) {
    let (sort, content) = encode_value(value);
    let address = Address::new(key.table().as_bytes().clone(), key.key().clone(), sort);
    (address.expect("table and key are already valid, and a set's sort keys fit the limit"), content)
}

/// The write of one item that adds a value to a set or removes it.
#[derive(Debug, Clone)]
pub struct SetWrite {
    /// The item that represents the value.
    pub address: Address,
    /// The write mode, which needs no context.
    pub mode: WriteMode,
    /// The item's new content.
    pub content: Bytes,
}

impl SetWrite {
    /// Returns the write that adds `value` to the set at `key`.
    #[must_use]
    pub fn add(key: &Address, value: Bytes) -> Self {
        let (address, content) = item(key, value);
        Self { address, mode: WriteMode::Replace, content }
    }

    /// Returns the write that removes `value` from the set at `key`.
    #[must_use]
    pub fn remove(key: &Address, value: Bytes) -> Self {
        Self { address: item(key, value).0, mode: WriteMode::DeleteCurrent, content: Bytes::new() }
    }

    /// Builds the request. An added value has the table's default TTL.
    #[must_use]
    pub fn into_request(self, quorum: QuorumOptions, write_id: WriteId) -> PutRequest {
        quorum.put((self.address, write_id), self.mode, (self.content, Expiry::NEVER), Bytes::new())
    }
}

/// Reads up to `limit` values of a set. Returns each value with the cursor that follows it, and the cursor of the next
/// page.
///
/// A page that covers only removed values is empty even though more values may follow.
pub async fn read<I: ItemStore<Error: From<CursorError>>>(
    items: &I,
    key: &Address,
    quorum: QuorumOptions,
    limit: u16,
    after: Option<&Cursor>,
) -> Result<(Vec<(Bytes, Cursor)>, Option<Cursor>), I::Error> {
    let (first, _) = item(key, Bytes::new());
    let range =
        RangeRequest { until: RANGE_END.into(), limit, consistency: quorum.read(), ..RangeRequest::from(first) };
    let range = if let Some(after) = after { range.after(after)? } else { range };
    let ItemsPage { items, last_key, .. } = read_page(items, range).await?;
    let found = items
        .into_iter()
        .filter_map(|(sort, reply)| Some((decode_value(&sort, &reply.versions.first()?.value)?, Cursor::after(sort))));
    Ok((found.collect(), last_key.map(Cursor::after)))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn any_value() -> impl Strategy<Value = Bytes> {
        let short = prop::collection::vec(any::<u8>(), 0..6);
        let long =
            (SORT_KEY_BYTES_MAX - 3..SORT_KEY_BYTES_MAX + 3, any::<u8>()).prop_map(|(len, byte)| vec![byte; len]);
        prop_oneof![short, long].prop_map(Bytes::from)
    }

    proptest! {
        /// Compares the encoded items with a `BTreeSet` of the values.
        #[test]
        fn items_are_a_sorted_set(values in prop::collection::vec(any_value(), 0..20)) {
            let items: BTreeSet<(Bytes, Bytes)> = values.iter().cloned().map(encode_value).collect();
            let set: BTreeSet<Bytes> = values.into_iter().collect();
            let decoded: Vec<Bytes> =
                items.iter().map(|(sort, content)| decode_value(sort, content).unwrap()).collect();
            prop_assert_eq!(items.iter().map(|(sort, _)| sort).collect::<BTreeSet<_>>().len(), set.len());
            let fits =
                |sort: &Bytes| sort.len() <= SORT_KEY_BYTES_MAX && (RANGE_START..RANGE_END).contains(&sort.as_ref());
            prop_assert!(items.iter().all(|(sort, _)| fits(sort)));
            let (short, long): (Vec<Bytes>, Vec<Bytes>) =
                decoded.into_iter().partition(|v| v.len() < SORT_KEY_BYTES_MAX);
            prop_assert!(short.is_sorted());
            prop_assert_eq!(short.into_iter().chain(long).collect::<BTreeSet<_>>(), set);
        }
    }

    #[test]
    fn unrelated_items_do_not_decode_as_set_values() {
        let bytes = Bytes::from_static;
        for (sort, content) in [(b"".as_slice(), b"x".as_slice()), (b"vx", b"x"), (b"w", b"x"), (b"x", b"")] {
            assert_eq!(decode_value(&bytes(sort), &bytes(content)), None, "{sort:?}");
        }
    }
}
