//! Messages for range reads over the sort keys of one key, and for comparing such a range between replicas.
//!
//! ```text
//!   Range             first address | until len u16 | until | flags u8 (1 exclude first, 2 reverse, 4 no values,
//!                     8 stripe, 16 value prefix) | limit u16 | bytes u32 | r u8 | strictness u8 | grouping
//!                     | [from len u16 | from] | [value prefix u16]
//!   RangeReply        end u8 | last sort key len u16 | last sort key | count u16
//!                     | (sort len u16 | sort | state u8 (0 included, 1 needs get) | [len u32 | GetReply body])*
//!   RangeDigest       partition u16 | from len u16 | from | until len u16 | until | flags u8 (1 reverse, 2 use index)
//!                     | hash u64 | grouping
//!   RangeDigestReply  flags u8 (1 unverified, 2 has proposer) | [proposer u64] | KeysReply body
//!   grouping          offset u16 | delimiter len u16 | delimiter      (0 and 0 for none, 65,535 and 0 for by key)
//! ```
//!
//! An *included* item has the same guarantees as the result of a `Get`. An item that *needs a get* may differ between
//! replicas or is not yet safe to return. The requester reads it with a separate `Get`, which may find it absent.
//!
//! The only pagination state is `last_sort_key`, the last sort key examined. Any node can serve the next page at any
//! later time.
//!
//! A *stripe range* spans the keys of one stripe of an ordered table. Its bounds, and the names of the items in its
//! reply, are [positions](crate::replica::stripe_position) instead of sort keys.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;

use super::WireError;
use super::body::{Body, Sink, put_bytes_u16};
use super::codec::Reader;
use super::exchange::KeysReply;
use super::request::{GetReply, consistency, put_consistency};
use crate::replica::address_at_position;
use crate::types::limits::SORT_KEY_BYTES_MAX;
use crate::types::{ActorId, Address, Consistency, Grouping, PartitionId, end_of_prefix};
use crate::version::{SingleValue, TokenSigner};

/// The maximum number of items in a page of a range read.
pub const RANGE_ITEMS_MAX: u16 = 1_000;
/// The maximum total size in bytes of the encoded items in one page of a range read. The first item is returned
/// regardless of its size.
pub const RANGE_BYTES_MAX: u32 = 4 * 1024 * 1024;
/// The default number of items per range page.
const ITEMS_DEFAULT: u16 = 100;
/// The default size limit of a range page in bytes.
const BYTES_DEFAULT: u32 = 1024 * 1024;

const FLAG_AFTER: u8 = 1;
const FLAG_REVERSE: u8 = 2;
const FLAG_NO_VALUES: u8 = 4;
const FLAG_STRIPE: u8 = 8;
const FLAG_VALUE_PREFIX: u8 = 16;

/// A request for the items under one key whose sort keys are between two bounds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeRequest {
    /// The start of the range read. This address names the table and partition key to read, and its sort key is the
    /// lower bound.
    pub first: Address,
    /// Whether the lower bound is exclusive.
    pub after_first: bool,
    /// The exclusive upper bound of the sort keys, or empty for no bound.
    pub until: Bytes,
    /// Whether to read in descending order.
    pub reverse: bool,
    /// Whether to omit the values and return only version IDs, timestamps and causal contexts.
    pub without_values: bool,
    /// The length to which longer values may be cut. The checksum of a cut value is that of the bytes returned.
    pub value_prefix: Option<u16>,
    /// The maximum number of items in the page.
    pub limit: u16,
    /// The approximate size limit of the page in bytes.
    pub bytes: u32,
    /// The read quorum. Its strictness applies only to items that have to be fetched individually.
    pub consistency: Consistency,
    /// The groups of which only the first item is returned. Requires ascending order.
    ///
    /// If that item needs a get, and the get finds it absent, the page says nothing about the rest of its group.
    pub grouping: Option<Grouping>,
    /// The inclusive lower bound of a stripe range. `first` then only selects the stripe, and an item that is larger
    /// than `bytes` needs a get.
    pub stripe_from: Option<Bytes>,
}

/// One page of the result of a range read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeReply {
    /// Whether this is the last page of the range.
    pub end: bool,
    /// The last sort key examined. After many deleted items, a page can be empty without being the last.
    pub last_sort_key: Bytes,
    /// The sort keys in order, each with its item, or with `None` if the item needs a separate get.
    pub items: Vec<(Bytes, Option<GetReply>)>,
}

/// A buffer that accumulates the items for one reply to a range read, already in their wire encoding.
#[derive(Debug, Default)]
pub struct EncodedItems {
    bytes: Vec<u8>,
    count: u16,
}

/// One page of a range read as the sender builds it: a [`RangeReply`] with the items already encoded.
#[derive(Debug)]
pub struct EncodedPage {
    /// Whether this is the last page of the range.
    pub end: bool,
    /// The last sort key examined.
    pub last_sort_key: Bytes,
    /// The encoded items of the page.
    pub items: EncodedItems,
}

/// A request to check by hash whether a replica has the same items as the coordinator in a sort key range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeDigestRequest {
    /// The partition that contains the key.
    pub partition: PartitionId,
    /// The inclusive lower bound of the item keys.
    pub from: Bytes,
    /// The exclusive upper bound of the item keys.
    pub until: Bytes,
    /// Whether the items are in descending order.
    pub reverse: bool,
    /// Whether the sender advises reading the hashes from the digest index.
    pub uses_index: bool,
    /// The wrapping sum of the hashes of the sender's items in the range, except for purgeable tombstones.
    pub hash: u64,
    /// The grouping with which the sender has read its items.
    pub grouping: Option<Grouping>,
}

/// A replica's reply to the digest check of a range read: either that its items match the coordinator's hash, or its
/// own item keys and hashes in that range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeDigestReply {
    /// Whether the replica may have lost acknowledged writes, so that its reply does not count toward R.
    pub unverified: bool,
    /// The replica's item keys and hashes in the requested order, or only a status if they match the coordinator's
    /// hash.
    pub keys: KeysReply,
    /// The replica's current proposer ID for the partition, if the items are linearizable.
    pub proposer: Option<ActorId>,
}

/// An invalid pagination cursor. Nothing was read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CursorError {
    /// The text is not an encoded cursor.
    #[error("invalid cursor; send it back exactly as it was received")]
    Text,
    /// The cursor belongs to a different range.
    #[error("the cursor is outside the requested range; use a cursor that was returned for the same range")]
    Outside,
}

/// A pagination cursor for range reads. Nodes keep no state for it, so it stays valid across restarts.
///
/// It is displayed as base64url and parsed with [`str::parse`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Cursor(Bytes);

/// The format byte that starts an encoded range read cursor. It keeps the encoded cursor nonempty even if the sort key
/// is empty.
const CURSOR_FORMAT: u8 = 1;

impl Cursor {
    /// Creates a cursor that resumes after `last_sort_key`.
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
        let flags = [
            (self.after_first, FLAG_AFTER),
            (self.reverse, FLAG_REVERSE),
            (self.without_values, FLAG_NO_VALUES),
            (self.stripe_from.is_some(), FLAG_STRIPE),
            (self.value_prefix.is_some(), FLAG_VALUE_PREFIX),
        ];
        out.put_u8(flags.iter().map(|(set, flag)| u8::from(*set) * flag).sum());
        out.put_u16(self.limit);
        out.put_u32(self.bytes);
        put_consistency(out, self.consistency);
        encode_grouping(out, self.grouping.as_ref());
        if let Some(from) = &self.stripe_from {
            put_bytes_u16(out, from);
        }
        if let Some(bytes) = self.value_prefix {
            out.put_u16(bytes);
        }
    }
}

impl RangeRequest {
    /// Creates a request for the items from `first` to the last sort key, with default limits.
    #[must_use]
    pub fn from(first: Address) -> Self {
        Self {
            first,
            after_first: false,
            until: Bytes::new(),
            reverse: false,
            without_values: false,
            value_prefix: None,
            limit: ITEMS_DEFAULT,
            bytes: BYTES_DEFAULT,
            consistency: Consistency::sloppy(0),
            grouping: None,
            stripe_from: None,
        }
    }

    /// Returns the lower bound, which is comparable with `until`.
    #[must_use]
    pub fn lower_bound(&self) -> &Bytes {
        self.stripe_from.as_ref().unwrap_or(self.first.sort())
    }

    /// Returns the address of the item that has this sort key or position in a reply, or `None` if it is malformed.
    #[must_use]
    pub fn address_of(&self, name: Bytes) -> Option<Address> {
        if self.stripe_from.is_some() {
            return address_at_position(self.first.table(), &name);
        }
        let mut address = self.first.clone();
        address.set_sort(name).ok().map(|()| address)
    }

    /// Restricts the range to sort keys that have the lower bound as a prefix.
    #[must_use]
    pub fn within_prefix(mut self) -> Self {
        self.until = end_of_prefix(self.first.sort());
        self
    }

    /// Advances the request past a cursor from an earlier page. Fails if the cursor is outside the range.
    pub fn after(mut self, Cursor(last_sort_key): &Cursor) -> Result<Self, CursorError> {
        if last_sort_key < self.first.sort() || !self.until.is_empty() && *last_sort_key >= self.until {
            return Err(CursorError::Outside);
        }
        if self.reverse {
            // Nothing sorts below the empty sort key, so its page was the last one.
            if last_sort_key.is_empty() {
                return Err(CursorError::Outside);
            }
            self.until = last_sort_key.clone();
            return Ok(self);
        }
        self.first.set_sort(last_sort_key.clone()).map_err(|_| CursorError::Outside)?;
        self.after_first = true;
        Ok(self)
    }

    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let first = reader.address()?;
        let until = reader.bytes_u16("upper bound")?;
        let flags = reader.u8("flags")?;
        if flags & !(FLAG_AFTER | FLAG_REVERSE | FLAG_NO_VALUES | FLAG_STRIPE | FLAG_VALUE_PREFIX) != 0 {
            return Err(WireError::Field { what: "set of range flags", found: u64::from(flags) });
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
            consistency: consistency(&mut reader, "r")?,
            grouping: decode_grouping(&mut reader)?,
            stripe_from: has(FLAG_STRIPE).then(|| reader.bytes_u16("lower bound")).transpose()?,
            value_prefix: has(FLAG_VALUE_PREFIX).then(|| reader.u16("value prefix")).transpose()?,
        };
        reader.finish()?;
        Ok(out)
    }
}

fn encode_grouping(out: &mut impl Sink, grouping: Option<&Grouping>) {
    let (offset, delimiter) = grouping.map_or_default(Grouping::parts);
    out.put_u16(offset);
    put_bytes_u16(out, delimiter);
}

fn decode_grouping(reader: &mut Reader) -> Result<Option<Grouping>, WireError> {
    let offset = reader.u16("delimiter offset")?;
    let delimiter = reader.bytes_u16("delimiter")?;
    match u64::from(offset) + delimiter.len() as u64 {
        0 => Ok(None),
        _ if (offset, delimiter.as_ref()) == Grouping::BY_KEY.parts() => Ok(Some(Grouping::BY_KEY)),
        found => Grouping::new(offset.into(), delimiter)
            .map(Some)
            .ok_or(WireError::Field { what: "end of the delimiter", found }),
    }
}

impl RangeReply {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let end = reader.u8("end")? != 0;
        let last_sort_key = reader.bytes_u16("last sort key")?;
        let items = reader.list(3, "items", |reader| {
            let sort = reader.bytes_u16("sort key")?;
            match reader.u8("state")? {
                0 => Ok((sort, Some(GetReply::decode(reader.bytes_u32("item")?)?))),
                1 => Ok((sort, None)),
                other => Err(WireError::Field { what: "item state", found: u64::from(other) }),
            }
        })?;
        reader.finish()?;
        Ok(Self { end, last_sort_key, items })
    }
}

impl EncodedItems {
    /// Creates an empty item buffer with a capacity of `bytes`.
    #[must_use]
    pub fn with_capacity(bytes: usize) -> Self {
        Self { bytes: Vec::with_capacity(bytes), count: 0 }
    }

    /// Returns the number of encoded items.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.count as usize
    }

    /// Returns whether no item has been encoded.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Appends an item with its get reply, or with `None` if the requester must read it separately.
    pub fn push(&mut self, sort: &[u8], reply: Option<&GetReply>) {
        self.start_item(sort, reply.is_none());
        if let Some(reply) = reply {
            self.bytes.put_u32(u32::try_from(reply.body_bytes()).expect("a page is bounded by 4 MiB and one item"));
            reply.encode(&mut self.bytes);
        }
    }

    /// Appends a single-valued item to a range read reply directly from its stored bytes, without decoding it fully.
    /// `name` is its sort key or its position.
    pub fn push_single(&mut self, name: &[u8], sort: &[u8], single: &SingleValue<'_>, signer: &TokenSigner) {
        self.start_item(name, false);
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
        out.put_u8(u8::from(self.reverse) | u8::from(self.uses_index) << 1);
        out.put_u64(self.hash);
        encode_grouping(out, self.grouping.as_ref());
    }
}

impl RangeDigestRequest {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let partition = reader.partition()?;
        let from = reader.bytes_u16("lower bound")?;
        let until = reader.bytes_u16("upper bound")?;
        let flags = reader.u8("flags")?;
        if flags > 3 {
            return Err(WireError::Field { what: "flags", found: flags.into() });
        }
        let hash = reader.u64("hash")?;
        let grouping = decode_grouping(&mut reader)?;
        reader.finish()?;
        Ok(Self { partition, from, until, reverse: flags & 1 != 0, uses_index: flags & 2 != 0, hash, grouping })
    }
}

impl Body for RangeDigestReply {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u8(u8::from(self.unverified) | u8::from(self.proposer.is_some()) << 1);
        if let Some(proposer) = self.proposer {
            out.put_u64(proposer.as_u64());
        }
        self.keys.encode(out);
    }
}

impl RangeDigestReply {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let flags = reader.u8("flags")?;
        if flags > 3 {
            return Err(WireError::Field { what: "flags", found: flags.into() });
        }
        let proposer = (flags & 2 != 0).then(|| reader.u64("proposer").map(ActorId::new)).transpose()?;
        Ok(Self { unverified: flags & 1 != 0, keys: KeysReply::decode(reader.rest())?, proposer })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_outside_its_range_is_rejected() {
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
    fn single_value_fast_path_matches_the_general_encoding() {
        use crate::types::{ActorId, Expiry, Hlc, WallTime, WriteId};
        use crate::version::{
            ConflictFlags, Dot, Siblings, TokenKey, TokenKeys, VectorEntry, Version, VersionVector, WriteOrigin,
        };
        let first = Address::new("t".into(), "k".into(), "b".into()).unwrap();
        let signer = TokenSigner::new(&first, &TokenKeys { current: TokenKey::new(3, [7; 16]), previous: None });
        let single = |vector: &[(u64, u64)], change: &dyn Fn(&mut Version)| {
            let origin = WriteOrigin { context_hash: 4, ..WriteOrigin::new(WriteId::new(77), 11) };
            let mut version = Version {
                conflicts: ConflictFlags { policy_flipped: true, replaceable: true },
                ..Version::new(Dot::new(ActorId::new(5), 9), Hlc::from_bits(1 << 40), origin, "value".into())
            };
            change(&mut version);
            let vector = vector.iter().map(|(actor, counter)| VectorEntry {
                dot: Dot::new(ActorId::new(*actor), *counter),
                stamp: Hlc::from_bits(*counter),
            });
            Siblings::from_parts(VersionVector::from_sorted(vector).unwrap(), vec![version]).unwrap()
        };
        for vector in [&[][..], &[(4, 1)], &[(5, 3)], &[(5, 12)], &[(6, 1)], &[(1, 1), (4, 2), (5, 8), (6, 7), (9, 9)]]
        {
            for value in [Bytes::new(), vec![7; 3_000].into()] {
                let item = single(vector, &|version| version.value = value.clone());
                let mut encoded = EncodedItems::default();
                let mut shown = EncodedItems::default();
                encoded.push_single(b"sort", b"sort", &SingleValue::parse(&item.to_record()).unwrap(), &signer);
                let seen = item.visible(WallTime::from_millis(5));
                let reply =
                    GetReply { token: signer.token(&seen.context, b"sort"), versions: seen.live, horizon: Hlc::ZERO };
                shown.push(b"sort", Some(&reply));
                assert_eq!((encoded.count, encoded.bytes), (shown.count, shown.bytes), "{vector:?}");
            }
        }
        let ends = single(&[], &|version| version.lifetime.expires_at = Expiry::from_millis(9).unwrap());
        let deleted = single(&[], &|version| (version.tombstone, version.value) = (true, Bytes::new()));
        let mut corrupt = single(&[(4, 1)], &|_| {}).to_record().to_vec();
        corrupt[20] ^= 1;
        for other in [ends.to_record(), deleted.to_record(), Siblings::default().to_record(), corrupt.into()] {
            assert!(SingleValue::parse(&other).is_none(), "{other:?}");
        }
    }
}
