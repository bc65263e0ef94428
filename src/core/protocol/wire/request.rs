//! Client requests and their replies.
//!
//! ```text
//!   address    table len u8 | table | key len u16 | key | sort len u16 | sort
//!   Get        address | r u8 | strictness u8
//!   GetReply   token len u32 | token | horizon u64
//!              | count u16 | (dot u128 | hlc u64 | write id u128 | checksum u64 | len u32 | value)*
//!              | (expiry u64)*, only if a version has one
//!              | (preserved time u64, 0 for none)*, only if a version has one; the expiries are then always present
//!   Put        address | write id u128 | mode u8 | changes hash u64, only in mode 6 | w u8 | strictness u8
//!              | token len u32 | token | checksum u64 | len u32 | value | optional expiry u64
//!              | optional preserved time u64; the expiry is then always present
//!   PutReply   dot u128 | write id u128 | versions u16 | token len u32 | token | count u16 | (node u128 | flags u8)*
//!   Scan       partition u16 | limit u16 | table len u16 | table | after len u16 | after | quorum u8
//!   ScanReply  more u8 | count u16 | (key len u16 | key | hash u64, 0 for none | record len u32 | live u8)*
//!   ShortScanReply  digest u64 | has proposer u8 | [proposer u64] | ScanReply body
//! ```
//!
//! An expiry is in Unix milliseconds. In a put, an expiry with the highest bit set is a TTL in milliseconds.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::WireError;
use super::body::{Body, Sink, put_bytes_u16, put_bytes_u32};
use super::codec::Reader;
use crate::merkle::{ListedItem, index_order};
use crate::register::Revision;
use crate::types::{ActorId, Address, Consistency, Expiry, Hlc, NodeId, PartitionId, Strictness, WriteId};
use crate::version::{Dot, SingleValue, TokenSigner, Version, WriteOrigin};

/// A client's request to read an item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GetRequest {
    /// The address of the item to read.
    pub address: Address,
    /// The read quorum.
    pub consistency: Consistency,
}

/// The reply to a client's read: the item's live versions and a context token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GetReply {
    /// The causal context token to send with a subsequent write. For an absent item the context is empty, so a write
    /// that uses it does not replace anything written since the read. A linearizable item has its revision here.
    pub token: Bytes,
    /// The concurrent live versions in dot order.
    pub versions: Vec<Version>,
    /// The purge horizon, if the read is known to reflect every write older than that horizon. Otherwise zero. Always
    /// zero in range reads.
    pub horizon: Hlc,
}

/// The kind of a client write: a put or a delete, which replaces either the versions that the client has read or those
/// that a preceding quorum read finds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteMode {
    /// Store the value, replacing the versions that the client's causal context covers.
    Put,
    /// Store a tombstone, replacing the versions that the client's causal context covers.
    Delete,
    /// Read a quorum first, and replace the versions found with a tombstone.
    DeleteCurrent,
    /// Read a quorum first, and replace the versions found with the value. Concurrent writes become siblings, unless
    /// they have no context either and reach the coordinator first.
    Replace,
    /// Like `Put`, for a value that each attempt derives anew from a read. Attempts then differ in value and context,
    /// so [`PutRequest::changes_hash`] identifies a retry, or else the write ID alone.
    Patch,
    /// Read a quorum first, and give the live versions found the request's expiry. The request is strict, and has no
    /// value, context or preserved time.
    Touch,
}

impl WriteMode {
    /// Returns whether the write stores a tombstone.
    #[must_use]
    pub const fn is_delete(self) -> bool {
        matches!(self, Self::Delete | Self::DeleteCurrent)
    }

    /// Returns whether the coordinator must read a quorum to find the versions to replace.
    #[must_use]
    pub const fn reads_first(self) -> bool {
        matches!(self, Self::DeleteCurrent | Self::Replace)
    }
}

/// A client's request to write or delete an item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PutRequest {
    /// The address of the item to write.
    pub address: Address,
    /// The client's ID for the write, which is the same in every retry.
    pub write_id: WriteId,
    /// Whether to write a value or a tombstone, and which versions to replace.
    pub mode: WriteMode,
    /// The write quorum.
    pub consistency: Consistency,
    /// The context token from an earlier reply, or empty for no context.
    pub token: Bytes,
    /// The end-to-end checksum of the address, write ID, tombstone flag and value.
    pub checksum: u64,
    /// The value; empty for a delete.
    pub value: Bytes,
    /// The value's expiry, which may be [`Expiry::relative`]. [`Expiry::NEVER`] selects the table's default TTL, if it
    /// has one.
    pub expires_at: Expiry,
    /// The time of the original write, for an import or a restore. Never [`Hlc::ZERO`]. See [`Version::write_time`].
    pub preserved_time: Option<Hlc>,
    /// Whether `expires_at` is the expiry that the read behind `token` has returned, so that a concurrent touch
    /// changes it. It is sent as the flag [`Header::keeps_expiry`](super::Header::keeps_expiry), which 0.5.0 ignores.
    pub keeps_expiry: bool,
    /// The hash of the changes and the TTL of a [`WriteMode::Patch`]. A node of 0.5.0 cannot decode it.
    pub changes_hash: Option<u64>,
}

/// A node's acknowledged copy of a write, as reported to the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredCopy {
    /// The node that stores the copy.
    pub node: NodeId,
    /// Whether the node counted as an owner rather than a fallback. While a partition moves, an owner may act as a
    /// fallback for another replica set.
    pub primary: bool,
    /// Whether the copy has been fsynced and survives a power loss.
    pub fsynced: bool,
}

/// The list of nodes that acknowledged a write, which tells the client where and how durably the write is stored.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StoredCopies {
    /// The copies, in order of acknowledgment.
    pub copies: Vec<StoredCopy>,
}

impl StoredCopies {
    /// Returns the number of copies on owners.
    #[must_use]
    pub fn primaries(&self) -> usize {
        self.copies.iter().filter(|copy| copy.primary).count()
    }

    /// Returns the number of copies on fallbacks.
    #[must_use]
    pub fn fallbacks(&self) -> usize {
        self.copies.iter().filter(|copy| !copy.primary).count()
    }

    /// Returns the number of copies that have been fsynced.
    #[must_use]
    pub fn fsynced(&self) -> usize {
        self.copies.iter().filter(|copy| copy.fsynced).count()
    }
}

/// The acknowledgment of a client's write, including the nodes that store it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PutReply {
    /// The dot assigned to the write.
    pub dot: Dot,
    /// The client's ID for the write.
    pub write_id: WriteId,
    /// The number of live versions in the coordinator's copy after the write.
    pub versions: u16,
    /// A context token that covers this write but no sibling that the client has not seen.
    pub token: Bytes,
    /// The nodes that acknowledged the write.
    pub stored: StoredCopies,
}

/// A request for a page of a partition's item keys, sorted by [`index_order`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanRequest {
    /// The partition to list.
    pub partition: PartitionId,
    /// The maximum number of keys.
    pub limit: u16,
    /// The table to list, or empty for all tables.
    pub table: Bytes,
    /// The item key after which to resume, or empty for the first page.
    pub after: Bytes,
    /// Whether to list the keys held by a quorum of the partition's owners. If `false`, the node lists only the keys
    /// that it stores locally, which is how the coordinator of a scan queries the other owners.
    pub use_quorum: bool,
}

/// The reply to a partition scan, with one page of the partition's item keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanReply {
    /// Whether more keys may follow this page.
    pub more: bool,
    /// The items, sorted by [`index_order`].
    pub items: Vec<ScannedItem>,
}

/// An owner's reply to the coordinator of a scan, with a digest in place of the tombstones that it omits.
/// It has the flag [`Header::is_short_scan`](super::Header::is_short_scan). A request with that flag asks to omit all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShortScanReply {
    /// The wrapping sum of the hashes of the omitted tombstones, except for the purgeable ones.
    pub digest: u64,
    /// The owner's proposer ID for the partition, from after it has read the page.
    pub proposer: Option<ActorId>,
    /// The other items. If more keys follow, it ends with the last key that was read, even if that is deleted.
    pub page: ScanReply,
}

/// An item in a [`ScanReply`], as the digest indexes of the owners that replied describe it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScannedItem {
    /// The encoded storage key, which `replica::ItemKey` decodes.
    pub key: Bytes,
    /// The hash of the record, or `None` if the owners disagree, one lacks the item, or a copy is waiting for an fsync.
    pub hash: Option<u64>,
    /// The length of the largest record in bytes.
    pub bytes: u32,
    /// Whether any owner has a version that is not a tombstone, or cannot rule that out.
    pub live: bool,
}

impl From<ListedItem> for ScannedItem {
    /// Converts a row of the digest index. A malformed row has no hash, and may stand for a value.
    fn from(row: ListedItem) -> Self {
        let is_malformed = row.is_absent();
        Self {
            key: row.key,
            hash: (!is_malformed).then_some(row.hash),
            bytes: row.bytes,
            live: row.live || is_malformed,
        }
    }
}

/// Decodes a [`Consistency`], whose count is called `name` in errors.
pub(super) fn consistency(reader: &mut Reader, name: &'static str) -> Result<Consistency, WireError> {
    let required = reader.u8(name)?;
    match reader.u8("strictness")? {
        0 => Ok(Consistency::sloppy(required)),
        1 => Ok(Consistency::strict(required)),
        other => Err(WireError::Field { what: "strictness", found: u64::from(other) }),
    }
}

pub(super) fn put_consistency(out: &mut impl Sink, consistency: Consistency) {
    out.put_u8(consistency.required);
    out.put_u8(match consistency.strictness {
        Strictness::Sloppy => 0,
        Strictness::Strict => 1,
    });
}

fn expiry(reader: &mut Reader) -> Result<Expiry, WireError> {
    let found = reader.u64("expiry")?;
    Expiry::from_millis(found).ok_or(WireError::Field { what: "expiry", found })
}

/// Decodes the optional expiry field of a put request. Zero means that no expiry was given, and is accepted only if
/// another field follows. Otherwise the field must be omitted, so that each request has exactly one encoding.
fn explicit_expiry(reader: &mut Reader) -> Result<Expiry, WireError> {
    let found = reader.u64("expiry")?;
    match Expiry::from_request(found).ok_or(WireError::Field { what: "expiry", found })? {
        Expiry::NEVER if reader.is_at_end() => Err(WireError::Field { what: "expiry", found: 0 }),
        end => Ok(end),
    }
}

pub(super) fn preserved_time(reader: &mut Reader) -> Result<Option<Hlc>, WireError> {
    Ok(Some(Hlc::from_bits(reader.u64("preserved time")?)).filter(|time| *time != Hlc::ZERO))
}

impl Body for GetRequest {
    fn encode(&self, out: &mut impl Sink) {
        self.address.encode(out);
        put_consistency(out, self.consistency);
    }
}

impl GetRequest {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        Reader::read_all(body, |reader| Ok(Self { address: reader.address()?, consistency: consistency(reader, "r")? }))
    }
}

/// The size of a version's fixed fields in a `GetReply`: dot, timestamp, write ID, checksum and value length.
const VERSION_FIXED_BYTES: usize = 16 + 8 + 16 + 8 + 4;

fn put_version(out: &mut impl Sink, version: &Version, value: &[u8]) {
    out.put_u128(version.dot.to_bits());
    out.put_u64(version.hlc.to_bits());
    out.put_u128(version.origin.write_id.as_u128());
    out.put_u64(version.origin.checksum);
    put_bytes_u32(out, value);
}

impl Body for GetReply {
    fn encode(&self, out: &mut impl Sink) {
        put_bytes_u32(out, &self.token);
        out.put_u64(self.horizon.to_bits());
        out.put_u16(u16::try_from(self.versions.len()).expect("an item's versions are bounded by 4,096"));
        for version in &self.versions {
            put_version(out, version, &version.value);
        }
        let has_preserved_times = self.versions.iter().any(|version| version.origin.preserved_time.is_some());
        if self.has_expiries() || has_preserved_times {
            self.versions.iter().for_each(|version| out.put_u64(version.lifetime.expires_at.as_millis()));
        }
        if has_preserved_times {
            self.versions.iter().for_each(|version| out.put_u64(version.origin.preserved_time.map_or(0, Hlc::to_bits)));
        }
    }
}

impl GetReply {
    /// Returns the revision of a linearizable item, whether present or absent, or `None` for an ordinary item.
    pub fn revision(&self) -> Option<Revision> {
        Revision::from_token(&self.token)
    }

    fn has_expiries(&self) -> bool {
        self.versions.iter().any(|version| version.lifetime.expires_at != Expiry::NEVER)
    }

    /// Appends the encoded reply, including the context token, for an item with a single value.
    pub(super) fn encode_single(out: &mut Vec<u8>, sort: &[u8], single: &SingleValue<'_>, signer: &TokenSigner) {
        let length_at = out.len();
        out.put_u32(0);
        let length =
            u32::try_from(signer.encode_single(out, single, sort)).expect("a token is bounded by an item's vector");
        out[length_at..length_at + 4].copy_from_slice(&length.to_be_bytes());
        out.put_u64(Hlc::ZERO.to_bits());
        out.put_u16(1);
        put_version(out, &single.version, single.value);
    }

    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let token = reader.bytes_u32("context")?;
        let horizon = Hlc::from_bits(reader.u64("horizon")?);
        let mut versions = reader.list(VERSION_FIXED_BYTES, "versions", |reader| {
            let dot = reader.dot()?;
            let hlc = Hlc::from_bits(reader.u64("hlc")?);
            let origin = WriteOrigin::new(WriteId::new(reader.u128("write ID")?), reader.u64("checksum")?);
            Ok(Version::new(dot, hlc, origin, reader.bytes_u32("value")?))
        })?;
        if !reader.is_at_end() {
            for version in &mut versions {
                version.lifetime.expires_at = expiry(&mut reader)?;
            }
        }
        if !reader.is_at_end() {
            for version in &mut versions {
                version.origin.preserved_time = preserved_time(&mut reader)?;
            }
        }
        reader.finish()?;
        Ok(Self { token, versions, horizon })
    }
}

const MODE_PATCH_WITH_HASH: u8 = 6;

impl Body for PutRequest {
    fn encode(&self, out: &mut impl Sink) {
        self.address.encode(out);
        out.put_u128(self.write_id.as_u128());
        out.put_u8(match self.mode {
            WriteMode::Put => 0,
            WriteMode::Delete => 1,
            WriteMode::DeleteCurrent => 2,
            WriteMode::Replace => 3,
            WriteMode::Patch if self.changes_hash.is_some() => MODE_PATCH_WITH_HASH,
            WriteMode::Patch => 4,
            WriteMode::Touch => 5,
        });
        if let (WriteMode::Patch, Some(hash)) = (self.mode, self.changes_hash) {
            out.put_u64(hash);
        }
        put_consistency(out, self.consistency);
        put_bytes_u32(out, &self.token);
        out.put_u64(self.checksum);
        put_bytes_u32(out, &self.value);
        if self.expires_at != Expiry::NEVER || self.preserved_time.is_some() {
            out.put_u64(self.expires_at.as_millis());
        }
        if let Some(time) = self.preserved_time {
            out.put_u64(time.to_bits());
        }
    }
}

impl PutRequest {
    /// Creates a request with its checksum, and without a context, an expiry or a preserved time.
    #[must_use]
    pub fn new(address: Address, write_id: WriteId, mode: WriteMode, consistency: Consistency, value: Bytes) -> Self {
        Self {
            checksum: crate::version::checksum(&address, write_id, mode.is_delete(), &value),
            address,
            write_id,
            mode,
            consistency,
            token: Bytes::new(),
            value,
            expires_at: Expiry::NEVER,
            preserved_time: None,
            keeps_expiry: false,
            changes_hash: None,
        }
    }

    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let address = reader.address()?;
        let write_id = WriteId::new(reader.u128("write ID")?);
        let mode = reader.u8("write mode")?;
        let out = Self {
            address,
            write_id,
            keeps_expiry: false,
            changes_hash: (mode == MODE_PATCH_WITH_HASH).then(|| reader.u64("changes hash")).transpose()?,
            mode: match mode {
                0 => WriteMode::Put,
                1 => WriteMode::Delete,
                2 => WriteMode::DeleteCurrent,
                3 => WriteMode::Replace,
                4 | MODE_PATCH_WITH_HASH => WriteMode::Patch,
                5 => WriteMode::Touch,
                other => return Err(WireError::Field { what: "write mode", found: u64::from(other) }),
            },
            consistency: consistency(&mut reader, "w")?,
            token: reader.bytes_u32("context")?,
            checksum: reader.u64("checksum")?,
            value: reader.bytes_u32("value")?,
            expires_at: if reader.is_at_end() { Expiry::NEVER } else { explicit_expiry(&mut reader)? },
            preserved_time: match reader.is_at_end() {
                true => None,
                false => {
                    Some(preserved_time(&mut reader)?.ok_or(WireError::Field { what: "preserved time", found: 0 })?)
                }
            },
        };
        reader.finish()?;
        out.validate().map(|()| out)
    }

    /// Fails if a delete has a value or an expiry.
    pub(super) fn validate(&self) -> Result<(), WireError> {
        if self.mode.is_delete() && !self.value.is_empty() {
            return Err(WireError::Field { what: "value length for a delete", found: self.value.len() as u64 });
        }
        if self.mode.is_delete() && self.expires_at != Expiry::NEVER {
            return Err(WireError::Field { what: "expiry for a delete", found: self.expires_at.as_millis() });
        }
        Ok(())
    }
}

const COPY_BYTES: usize = 17;
const COPY_PRIMARY: u8 = 1;
const COPY_FSYNCED: u8 = 2;

impl Body for PutReply {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u128(self.dot.to_bits());
        out.put_u128(self.write_id.as_u128());
        out.put_u16(self.versions);
        put_bytes_u32(out, &self.token);
        out.put_u16(u16::try_from(self.stored.copies.len()).expect("copies are bounded by the roster"));
        for copy in &self.stored.copies {
            out.put_u128(copy.node.as_u128());
            out.put_u8((u8::from(copy.primary) * COPY_PRIMARY) | (u8::from(copy.fsynced) * COPY_FSYNCED));
        }
    }
}

impl PutReply {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let dot = reader.dot()?;
        let write_id = WriteId::new(reader.u128("write ID")?);
        let versions = reader.u16("versions")?;
        let token = reader.bytes_u32("context")?;
        let copies = reader.list(COPY_BYTES, "copies", |reader| {
            let node = NodeId::new(reader.u128("node")?);
            let flags = reader.u8("copy flags")?;
            Ok(StoredCopy { node, primary: flags & COPY_PRIMARY != 0, fsynced: flags & COPY_FSYNCED != 0 })
        })?;
        reader.finish()?;
        Ok(Self { dot, write_id, versions, token, stored: StoredCopies { copies } })
    }
}

impl Body for ScanRequest {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u16(self.partition.as_u16());
        out.put_u16(self.limit);
        put_bytes_u16(out, &self.table);
        put_bytes_u16(out, &self.after);
        out.put_u8(self.use_quorum.into());
    }
}

impl ScanRequest {
    /// Creates the body of a [`Kind::EmptyPartitions`](super::Kind::EmptyPartitions) request.
    #[must_use]
    pub const fn for_empty_partitions(table: Bytes) -> Self {
        Self { partition: PartitionId::new(0), limit: 0, table, after: Bytes::new(), use_quorum: true }
    }

    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let out = Self {
            partition: reader.partition()?,
            limit: reader.u16("limit")?,
            table: reader.bytes_u16("table")?,
            after: reader.bytes_u16("cursor")?,
            use_quorum: match reader.u8("quorum")? {
                0 => false,
                1 => true,
                other => return Err(WireError::Field { what: "quorum", found: u64::from(other) }),
            },
        };
        reader.finish()?;
        Ok(out)
    }
}

impl Body for ScanReply {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u8(u8::from(self.more));
        out.put_u16(u16::try_from(self.items.len()).expect("a page is bounded by its request's u16 limit"));
        for item in &self.items {
            put_bytes_u16(out, &item.key);
            out.put_u64(item.hash.unwrap_or(0));
            out.put_u32(item.bytes);
            out.put_u8(item.live.into());
        }
    }
}

impl Body for ShortScanReply {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u64(self.digest);
        out.put_u8(self.proposer.is_some().into());
        if let Some(proposer) = self.proposer {
            out.put_u64(proposer.as_u64());
        }
        self.page.encode(out);
    }
}

impl ShortScanReply {
    /// Decodes and checks the reply to `request`, like [`ScanReply::decode_for`].
    pub fn decode_for(request: &ScanRequest, body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let digest = reader.u64("digest")?;
        let proposer = match reader.u8("has proposer")? {
            0 => None,
            1 => Some(ActorId::new(reader.u64("proposer")?)),
            other => return Err(WireError::Field { what: "has proposer", found: other.into() }),
        };
        Ok(Self { digest, proposer, page: ScanReply::decode_for(request, reader.rest())? })
    }
}

impl ScanReply {
    /// Merges the pages of two owners. The result ends at the smallest last key of a page that has more keys, and has a
    /// hash only where both have the same: I20 (scans hide no writes).
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        let mut items = Vec::with_capacity(self.items.len().max(other.items.len()));
        let mut left = self.items.into_iter();
        let mut right = other.items.into_iter();
        loop {
            let unmatched = match (left.as_slice().first(), right.as_slice().first()) {
                (Some(a), Some(b)) if a.key == b.key => {
                    let hash = if a.hash == b.hash { a.hash } else { None };
                    let bytes = a.bytes.max(b.bytes);
                    let live = a.live || b.live;
                    items.extend(left.next().map(|item| ScannedItem { hash, bytes, live, ..item }));
                    right.next();
                    continue;
                }
                (Some(a), Some(b)) if index_order(&a.key) < index_order(&b.key) => left.next(),
                (Some(_), Some(_)) => right.next(),
                (Some(_), None) if !other.more => left.next(),
                (None, Some(_)) if !self.more => right.next(),
                _ => return Self { more: self.more || other.more, items },
            };
            items.extend(unmatched.map(|item| ScannedItem { hash: None, ..item }));
        }
    }

    /// Decodes the reply to `request` and checks that its keys ascend from the request's cursor. Otherwise a faulty
    /// owner could make the caller request the same page forever.
    pub fn decode_for(request: &ScanRequest, body: Bytes) -> Result<Self, WireError> {
        let page = Self::decode(body)?;
        let advances =
            page.items.first().map_or(!page.more, |first| index_order(&first.key) > index_order(&request.after));
        match advances && page.items.is_sorted_by(|a, b| index_order(&a.key) < index_order(&b.key)) {
            true => Ok(page),
            false => Err(WireError::Field { what: "key order", found: 0 }),
        }
    }

    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let more = reader.u8("more")? != 0;
        let items = reader.list(2 + 8 + 4 + 1, "items", |reader| {
            Ok(ScannedItem {
                key: reader.bytes_u16("key")?,
                hash: Some(reader.u64("record hash")?).filter(|hash| *hash != 0),
                bytes: reader.u32("record length")?,
                live: reader.u8("live")? != 0,
            })
        })?;
        reader.finish()?;
        Ok(Self { more, items })
    }
}
