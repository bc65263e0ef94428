//! A key with many values: a sorted set.
//!
//! Each value is an item of its own, whose sort key is the value. So the key's items come in the order of its values,
//! adding one that is there changes nothing that can be seen, and two that are added at once are both there.
//!
//! ```text
//!   sort key          stored      value
//!   v | value         nothing     up to 1,023 bytes, in their order
//!   w | hash, 16 B    the value   longer ones, behind all others, in the order of their hashes
//! ```
//!
//! *Caveats.* A value that is removed while somebody adds it stays: what was added was not seen by who removed it.

use bytes::Bytes;
use quorate_protocol::types::Address;
use quorate_protocol::types::limits::SORT_KEY_BYTES_MAX;
use quorate_protocol::wire::{Cursor, CursorError, RangeRequest};
use xxhash_rust::xxh3::xxh3_128;

use crate::item_store::{ItemStore, ItemsPage, QuorumOptions, read_page};

/// Before a value in its sort key.
const INLINE_TAG: u8 = b'v';
/// Before the hash of a value that is too long for one.
const HASHED_TAG: u8 = b'w';

/// Where the values of a key begin among its sort keys.
pub const RANGE_START: &[u8] = &[INLINE_TAG];
/// And where they have ended.
pub const RANGE_END: &[u8] = &[HASHED_TAG + 1];

/// The sort key and the content of the item that says that a key has this value.
#[must_use]
pub fn encode_value(value: Bytes) -> (Bytes, Bytes) {
    if value.len() < SORT_KEY_BYTES_MAX {
        return ([RANGE_START, &value].concat().into(), Bytes::new());
    }
    ([&[HASHED_TAG], xxh3_128(&value).to_be_bytes().as_slice()].concat().into(), value)
}

/// The value that an item stands for. None when it is no value's: something else may lie beside them under one key.
#[must_use]
pub fn decode_value(sort: &Bytes, content: &Bytes) -> Option<Bytes> {
    match sort.first() {
        Some(&INLINE_TAG) if content.is_empty() => Some(sort.slice(1..)),
        Some(&HASHED_TAG) if encode_value(content.clone()).0 == *sort => Some(content.clone()),
        _ => None,
    }
}

/// The address and the content of the item that says that a key has this value.
#[must_use]
pub fn item(key: &Address, value: Bytes) -> (Address, Bytes) {
    let (sort, content) = encode_value(value);
    let address = Address::new(key.table().as_bytes().clone(), key.key().clone(), sort);
    (address.expect("table and key are an address's, and no sort key of a value is too long"), content)
}

/// Up to `limit` values of a key, each with the place behind it, and where the next page begins. A page may be empty
/// and not the end: many that were removed may lie there.
pub async fn read<I: ItemStore<Error: From<CursorError>>>(
    items: &I,
    key: &Address,
    QuorumOptions { r, strictness, .. }: QuorumOptions,
    limit: u16,
    after: Option<&Cursor>,
) -> Result<(Vec<(Bytes, Cursor)>, Option<Cursor>), I::Error> {
    let (first, _) = item(key, Bytes::new());
    let range = RangeRequest { until: RANGE_END.into(), limit, r, strictness, ..RangeRequest::from(first) };
    let range = if let Some(after) = after { range.after(after)? } else { range };
    let ItemsPage { items, last_key } = read_page(items, range).await?;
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
        /// Against a set of the values themselves.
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
    fn what_is_no_value_is_not_taken_for_one() {
        let bytes = Bytes::from_static;
        for (sort, content) in [(b"".as_slice(), b"x".as_slice()), (b"vx", b"x"), (b"w", b"x"), (b"x", b"")] {
            assert_eq!(decode_value(&bytes(sort), &bytes(content)), None, "{sort:?}");
        }
    }
}
