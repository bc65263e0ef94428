//! Reading the items of one key, and the comparing of a stretch of them between replicas.
//!
//! ```text
//!   Range          address of the first | until len u16 | until | flags u8: 1 after the first, 2 reverse, 4 no values
//!                  | limit u16 | bytes u32 | r u8 | strictness u8
//!   RangeReply     end u8 | reach len u16 | reach | count u16
//!                  | (sort len u16 | sort | state u8: 0 settled, 1 ask | len u32 | body of a GetReply)*
//!   Stretch        partition u16 | from len u16 | from | until len u16 | until | reverse u8 | running hash u64
//!   StretchReply   unverified u8 | body of a KeysReply
//! ```
//!
//! An item that is *settled* is as good as one that was read by itself. One to *ask* for may differ between replicas,
//! or is not safe yet: whoever asked for the range reads it with a `Get`, which knows how to do all that. It may turn
//! out to be nothing.
//!
//! The state of a range is its `last_sort_key`, the sort key that was looked at last, and nowhere else: the next page
//! begins behind it, at any node, whatever happened since.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;

use super::WireError;
use super::body::{Body, Sink, put_bytes_u16};
use super::codec::Reader;
use super::exchange::KeysReply;
use super::request::{GetReply, strictness, strictness_u8};
use crate::types::limits::SORT_KEY_BYTES_MAX;
use crate::types::{Address, PartitionId, Strictness};
use crate::version::{SingleValue, TokenSigner};

/// Items of a page at most.
pub const RANGE_ITEMS_MAX: u16 = 1_000;
/// Bytes of a page's records at most; the first item always fits.
pub const RANGE_BYTES_MAX: u32 = 4 * 1024 * 1024;
/// Items of a page when nothing is said.
const ITEMS_DEFAULT: u16 = 100;
/// Bytes of a page for a request that names no number.
const BYTES_DEFAULT: u32 = 1024 * 1024;

const FLAG_AFTER: u8 = 1;
const FLAG_REVERSE: u8 = 2;
const FLAG_NO_VALUES: u8 = 4;

/// Reads the items of a key whose sort keys lie between two bounds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeRequest {
    /// The key, and the lower bound of sort keys.
    pub first: Address,
    /// The lower bound itself is left out.
    pub after_first: bool,
    /// The upper bound, exclusive; empty for none.
    pub until: Bytes,
    /// From the upper bound down.
    pub reverse: bool,
    /// Dots, times and contexts only.
    pub without_values: bool,
    /// At most so many items.
    pub limit: u16,
    /// At most about so many bytes.
    pub bytes: u32,
    /// How many replicas must agree, or be asked for an item; 0 for the node's default.
    pub r: u8,
    /// What the reads of single items ask for.
    pub strictness: Strictness,
}

/// A page of items.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeReply {
    /// There is nothing behind the page.
    pub end: bool,
    /// The sort key that was looked at last. A page may be empty and not the end: behind many deleted items.
    pub last_sort_key: Bytes,
    /// Sort keys in order, with what there is; none where the item has to be read by itself.
    pub items: Vec<(Bytes, Option<GetReply>)>,
}

/// The items of a page while it is put together: as they go over the wire.
#[derive(Debug, Default)]
pub struct EncodedItems {
    bytes: Vec<u8>,
    count: u16,
}

/// A [`RangeReply`] as its sender has it.
#[derive(Debug)]
pub struct EncodedPage {
    /// There is nothing behind the page.
    pub end: bool,
    /// The sort key that was looked at last.
    pub last_sort_key: Bytes,
    /// What it shows.
    pub items: EncodedItems,
}

/// Asks a replica whether it has the same items in a stretch of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeDigestRequest {
    /// Of which partition.
    pub partition: PartitionId,
    /// From this item key on, inclusive.
    pub from: Bytes,
    /// Up to this one, exclusive.
    pub until: Bytes,
    /// In falling order.
    pub reverse: bool,
    /// The running hash of what the asker has there, in that order.
    pub hash: u64,
}

/// What a replica has in a stretch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeDigestReply {
    /// It may have lost acknowledged writes: it does not count toward R.
    pub unverified: bool,
    /// "The same", or its items in the order that was asked for.
    pub keys: KeysReply,
}

/// Whose fault: the caller's. Nothing was read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CursorError {
    /// Not the text of one.
    #[error("the cursor is none; send it back exactly as it was received")]
    Text,
    /// Of another range.
    #[error("the cursor lies outside of the range; use one that the same range has handed out")]
    Outside,
}

/// Where a page ended: the next one begins behind it. No node keeps anything for it, so it outlives restarts.
///
/// As text it is base64url, and comes back with [`str::parse`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Cursor(Bytes);

/// Before the sort key in a cursor's text, so that the empty one has a text as well.
const CURSOR_FORMAT: u8 = 1;

impl Cursor {
    /// The cursor behind this sort key.
    #[must_use]
    pub const fn after(last_sort_key: Bytes) -> Self {
        Self(last_sort_key)
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&URL_SAFE_NO_PAD.encode([&[CURSOR_FORMAT], self.0.as_ref()].concat()))
    }
}

impl FromStr for Cursor {
    type Err = CursorError;

    fn from_str(text: &str) -> Result<Self, CursorError> {
        let bytes = URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).map_err(|_| CursorError::Text)?;
        match bytes.split_first() {
            Some((&CURSOR_FORMAT, last_sort_key)) if last_sort_key.len() <= SORT_KEY_BYTES_MAX => {
                Ok(Self(Bytes::copy_from_slice(last_sort_key)))
            }
            _ => Err(CursorError::Text),
        }
    }
}

impl Body for RangeRequest {
    fn encode(&self, out: &mut impl Sink) {
        self.first.encode(out);
        put_bytes_u16(out, &self.until);
        let flags =
            [(self.after_first, FLAG_AFTER), (self.reverse, FLAG_REVERSE), (self.without_values, FLAG_NO_VALUES)];
        out.put_u8(flags.iter().map(|(set, flag)| u8::from(*set) * flag).sum());
        out.put_u16(self.limit);
        out.put_u32(self.bytes);
        out.put_u8(self.r);
        out.put_u8(strictness_u8(self.strictness));
    }
}

impl RangeRequest {
    /// The items of a key from this one on.
    #[must_use]
    pub fn from(first: Address) -> Self {
        Self {
            first,
            after_first: false,
            until: Bytes::new(),
            reverse: false,
            without_values: false,
            limit: ITEMS_DEFAULT,
            bytes: BYTES_DEFAULT,
            r: 0,
            strictness: Strictness::Sloppy,
        }
    }

    /// Only those whose sort key begins with that of the first.
    #[must_use]
    pub fn within_prefix(mut self) -> Self {
        self.until = end_of_prefix(self.first.sort());
        self
    }

    /// What is behind an earlier page of the same range.
    pub fn after(mut self, Cursor(last_sort_key): &Cursor) -> Result<Self, CursorError> {
        if last_sort_key < self.first.sort() || !self.until.is_empty() && *last_sort_key >= self.until {
            return Err(CursorError::Outside);
        }
        if self.reverse {
            // Below the least sort key there is nothing, and its page was the end.
            if last_sort_key.is_empty() {
                return Err(CursorError::Outside);
            }
            self.until = last_sort_key.clone();
            return Ok(self);
        }
        let (table, key) = (self.first.table().as_bytes().clone(), self.first.key().clone());
        self.first = Address::new(table, key, last_sort_key.clone()).map_err(|_| CursorError::Outside)?;
        self.after_first = true;
        Ok(self)
    }

    /// Reads the body.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let (first, until, flags) = (reader.address()?, reader.bytes_u16("upper bound")?, reader.u8("flags")?);
        if flags & !(FLAG_AFTER | FLAG_REVERSE | FLAG_NO_VALUES) != 0 {
            return Err(WireError::Field { what: "flags of a range", found: u64::from(flags) });
        }
        let has = |flag: u8| flags & flag != 0;
        let out = Self {
            first,
            after_first: has(FLAG_AFTER),
            until,
            reverse: has(FLAG_REVERSE),
            without_values: has(FLAG_NO_VALUES),
            limit: reader.u16("limit")?,
            bytes: reader.u32("bytes")?,
            r: reader.u8("r")?,
            strictness: strictness(&mut reader)?,
        };
        reader.finish()?;
        Ok(out)
    }
}

/// The first sort key behind all that begin with a prefix; empty when there is none.
fn end_of_prefix(prefix: &[u8]) -> Bytes {
    let Some(last) = prefix.iter().rposition(|byte| *byte < u8::MAX) else { return Bytes::new() };
    let mut end = prefix.get(..=last).unwrap_or_default().to_vec();
    if let Some(byte) = end.last_mut() {
        *byte += 1;
    }
    end.into()
}

impl RangeReply {
    /// Reads the body.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let (end, last_sort_key) = (reader.u8("end")? != 0, reader.bytes_u16("reach")?);
        let count = reader.count(3, "items")?;
        let mut items = Vec::with_capacity(count);
        for _ in 0..count {
            let sort = reader.bytes_u16("sort key")?;
            let reply = match reader.u8("state")? {
                0 => Some(GetReply::decode(reader.bytes_u32("item")?)?),
                1 => None,
                other => return Err(WireError::Field { what: "state of an item", found: u64::from(other) }),
            };
            items.push((sort, reply));
        }
        reader.finish()?;
        Ok(Self { end, last_sort_key, items })
    }
}

impl EncodedItems {
    /// None yet, with room for so many bytes.
    #[must_use]
    pub fn with_capacity(bytes: usize) -> Self {
        Self { bytes: Vec::with_capacity(bytes), count: 0 }
    }

    /// How many there are.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.count as usize
    }

    /// Whether there are none.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// An item as a get of it would show it; none for one that has to be read by itself.
    pub fn push(&mut self, sort: &[u8], reply: Option<&GetReply>) {
        self.start_item(sort, reply.is_none());
        if let Some(reply) = reply {
            self.bytes.put_u32(u32::try_from(reply.body_bytes()).expect("a page is bounded by 4 MiB and one item"));
            reply.encode(&mut self.bytes);
        }
    }

    /// The same of an item with one value, by whose record it is shown.
    pub fn push_single(&mut self, sort: &[u8], single: &SingleValue<'_>, signer: &TokenSigner) {
        self.start_item(sort, false);
        let length_at = self.bytes.len();
        self.bytes.put_u32(0);
        GetReply::encode_single(&mut self.bytes, sort, single, signer);
        let length = u32::try_from(self.bytes.len() - length_at - 4).expect("a page is bounded by 4 MiB and one item");
        self.bytes[length_at..length_at + 4].copy_from_slice(&length.to_be_bytes());
    }

    fn start_item(&mut self, sort: &[u8], needs_get: bool) {
        self.count = self.count.checked_add(1).expect("a page has 1,000 items at most");
        put_bytes_u16(&mut self.bytes, sort);
        self.bytes.put_u8(u8::from(needs_get));
    }
}

impl Body for EncodedPage {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u8(u8::from(self.end));
        put_bytes_u16(out, &self.last_sort_key);
        out.put_u16(self.items.count);
        out.put_slice(&self.items.bytes);
    }
}

impl Body for RangeDigestRequest {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u16(self.partition.as_u16());
        put_bytes_u16(out, &self.from);
        put_bytes_u16(out, &self.until);
        out.put_u8(u8::from(self.reverse));
        out.put_u64(self.hash);
    }
}

impl RangeDigestRequest {
    /// Reads the body.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let out = Self {
            partition: PartitionId::new(reader.u16("partition")?),
            from: reader.bytes_u16("lower bound")?,
            until: reader.bytes_u16("upper bound")?,
            reverse: reader.u8("order")? != 0,
            hash: reader.u64("running hash")?,
        };
        reader.finish()?;
        Ok(out)
    }
}

impl Body for RangeDigestReply {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u8(u8::from(self.unverified));
        self.keys.encode(out);
    }
}

impl RangeDigestReply {
    /// Reads the body.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let unverified = reader.u8("unverified")? != 0;
        Ok(Self { unverified, keys: KeysReply::decode(reader.rest())? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_ends_before_the_first_key_that_does_not_begin_with_it() {
        let ends = [(&b""[..], &b""[..]), (b"a", b"b"), (b"a\xff\xff", b"b"), (b"\xff", b""), (b"2026-", b"2026.")];
        for (prefix, end) in ends {
            assert_eq!(end_of_prefix(prefix), end, "{}", prefix.escape_ascii());
        }
    }

    #[test]
    fn cursor_outside_of_its_range_is_refused() {
        let first = Address::new("t".into(), "k".into(), "b".into()).unwrap();
        let range = RangeRequest { until: "d".into(), ..RangeRequest::from(first) };
        for outside in ["a", "d", "e"] {
            let cursor = Cursor::after(outside.into());
            assert_eq!(range.clone().after(&cursor), Err(CursorError::Outside), "{outside}");
        }
        let cursor: Cursor = Cursor::after("c".into()).to_string().parse().unwrap();
        let next = range.clone().after(&cursor).unwrap();
        assert_eq!((next.first.sort().as_ref(), next.after_first), (&b"c"[..], true));
        let next = RangeRequest { reverse: true, ..range }.after(&cursor).unwrap();
        assert_eq!((next.first.sort().as_ref(), next.until.as_ref()), (&b"b"[..], &b"c"[..]));
    }

    #[test]
    fn item_with_one_value_is_shown_from_its_record_as_any_other() {
        use crate::types::{ActorId, Expiry, Hlc, WallTime, WriteId};
        use crate::version::{Dot, Siblings, TokenKey, TokenKeys, VectorEntry, Version, VersionVector};
        let first = Address::new("t".into(), "k".into(), "b".into()).unwrap();
        let signer = TokenSigner::new(&first, &TokenKeys { current: TokenKey::new(3, [7; 16]), previous: None });
        let single = |vector: &[(u64, u64)], change: &dyn Fn(&mut Version)| {
            let mut version = Version {
                dot: Dot::new(ActorId::new(5), 9),
                hlc: Hlc::from_bits(1 << 40),
                write_id: WriteId::new(77),
                tombstone: false,
                expires_at: Expiry::NEVER,
                context_hash: 4,
                policy_flipped: true,
                preserved_time: None,
                checksum: 11,
                value: "value".into(),
            };
            change(&mut version);
            let vector = vector
                .iter()
                .map(|(actor, counter)| VectorEntry {
                    dot: Dot::new(ActorId::new(*actor), *counter),
                    stamp: Hlc::from_bits(*counter),
                })
                .collect();
            Siblings::from_parts(VersionVector::from_sorted(vector).unwrap(), vec![version]).unwrap()
        };
        for vector in [&[][..], &[(4, 1)], &[(5, 3)], &[(5, 12)], &[(6, 1)], &[(1, 1), (4, 2), (5, 8), (6, 7), (9, 9)]]
        {
            for value in [Bytes::new(), vec![7; 3_000].into()] {
                let item = single(vector, &|version| version.value = value.clone());
                let (mut encoded, mut shown) = (EncodedItems::default(), EncodedItems::default());
                encoded.push_single(b"sort", &SingleValue::parse(&item.to_record()).unwrap(), &signer);
                let seen = item.visible(WallTime::from_millis(5));
                let reply =
                    GetReply { token: signer.token(&seen.context, b"sort"), versions: seen.live, horizon: Hlc::ZERO };
                shown.push(b"sort", Some(&reply));
                assert_eq!((encoded.count, encoded.bytes), (shown.count, shown.bytes), "{vector:?}");
            }
        }
        let ends = single(&[], &|version| version.expires_at = Expiry::from_millis(9).unwrap());
        let deleted = single(&[], &|version| (version.tombstone, version.value) = (true, Bytes::new()));
        let mut corrupt = single(&[(4, 1)], &|_| {}).to_record().to_vec();
        corrupt[20] ^= 1;
        for other in [ends.to_record(), deleted.to_record(), Siblings::default().to_record(), corrupt.into()] {
            assert!(SingleValue::parse(&other).is_none(), "{other:?}");
        }
    }
}
