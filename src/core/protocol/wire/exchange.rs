//! Messages for anti-entropy exchanges and partition transfers.
//!
//! ```text
//!   Compare       partition u16 | root u64 | count u8 | inner node u8*
//!   CompareReply  flags u8 (1 ready, 2 unverified, 4 in bulk repair) | incarnation u64 | count u16 | sum u64*
//!   Diff          partition u16 | leaves u64*64 | after len u16 | after | until len u16 | until | count u16 | sum u64*
//!   DiffReply     more u8 | count u16 | group u8* | count u16 | (key len u16 | key | hash u64)*
//!   KeysReply     status u8 (0 all, 1 more, 2 same) | count u16 | (key len u16 | key | hash u64)*
//!   BulkRepair    partition u16
//!   Page          partition u16 | after len u16 | after
//!   PageReply     more u8 | count u16 | (key len u16 | key | record len u32 | record)*
//! ```
//!
//! A `Compare` that lists no inner nodes requests the sums of all inner nodes, which are omitted if the roots are
//! equal. A `KeysReply` is part of a `RangeDigestReply`.

use bytes::Bytes;

use super::WireError;
use super::body::{Body, Sink, put_bytes_u16, put_bytes_u32};
use super::codec::Reader;
use crate::merkle::LeafSet;
use crate::types::PartitionId;

/// An anti-entropy request for a replica's Merkle tree hashes, with which the sender finds where their copies of a
/// partition differ.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CompareRequest {
    /// The partition to compare.
    pub partition: PartitionId,
    /// The root of the sender's Merkle tree.
    pub root: u64,
    /// The inner Merkle tree nodes whose leaf hashes are requested, or empty to request the hashes of all inner nodes.
    pub inner: Vec<u8>,
}

/// A replica's anti-entropy reply with the Merkle tree hashes that a [`CompareRequest`] asked for, in request order.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct CompareReply {
    /// Whether the replica's Merkle tree is fully built. If not, the reply contains no hashes.
    pub ready: bool,
    /// Whether the replica may lack acknowledged writes.
    pub unverified: bool,
    /// Whether the replica is taking part in a bulk repair, whose work an exchange would repeat.
    pub in_bulk_repair: bool,
    /// The state of the replica's votes on linearizable items.
    pub votes: ReplicaVotes,
    /// Whether the replica is known to store no linearizable item.
    pub has_no_registers: bool,
    /// Whether the replica knows of unreadable key ranges in its copy.
    pub has_damage: bool,
    /// Identifies the replica's copy of the partition. It changes whenever the replica may have lost data.
    pub incarnation: u64,
    /// The requested Merkle tree hashes, or empty if both replicas have the same root hash.
    pub sums: Vec<u64>,
}

/// A replica's knowledge of whether it still has all of its votes, from best to worst. It uses two flags of a
/// [`CompareReply`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReplicaVotes {
    /// The replica knows of no loss of fsynced data.
    Kept = 0,
    /// The peers have yet to confirm that the replica's disk was not replaced or rolled back.
    Unconfirmed = 1,
    /// The replica may have lost votes, and they have not been restored.
    Lost = 2,
}

/// An anti-entropy request for the keys and hashes of the items in a range that may differ from the sender's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiffRequest {
    /// The partition to compare.
    pub partition: PartitionId,
    /// The Merkle leaves to compare.
    pub leaves: LeafSet,
    /// The exclusive lower bound of the item keys in the order of the digest index, or empty for no bound.
    pub after: Bytes,
    /// The inclusive upper bound, or empty for no bound.
    pub until: Bytes,
    /// The sum of the sender's item hashes in each group. An item's group is its hash modulo the number of sums.
    pub sums: Vec<u64>,
}

/// The reply to a [`DiffRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiffReply {
    /// Whether the reply covers the range only up to its last item.
    pub more: bool,
    /// The groups that may differ.
    pub groups: Vec<u8>,
    /// The key and hash of each item in those groups, in the order of the digest index.
    pub items: Vec<(Bytes, u64)>,
}

/// A page of item keys and hashes, with which two replicas find the items that differ.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeysReply {
    /// Whether the key listing is complete, partial, or omitted because both replicas' hashes match.
    pub status: PageStatus,
    /// The key and hash of each item, in key order.
    pub items: Vec<(Bytes, u64)>,
}

/// An announcement that the sender is sending a replica many missed writes, so that exchanges can wait for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BulkRepair {
    /// The partition that is being repaired.
    pub partition: PartitionId,
}

/// A request for a page of full item records, sent by a node that is copying a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageRequest {
    /// The partition to copy.
    pub partition: PartitionId,
    /// The item key after which to resume, or empty for the first page.
    pub after: Bytes,
}

/// A reply that carries the next batch of complete items, in key order, to a node that is copying a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageReply {
    /// Whether more items may follow this page.
    pub more: bool,
    /// The key and encoded contents of each item.
    pub items: Vec<(Bytes, Bytes)>,
}

/// The status of a page of keys: complete, partial, or omitted because the hashes match.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum PageStatus {
    /// The reply lists all items in the range.
    All = 0,
    /// More items may follow this page.
    More = 1,
    /// Both replicas have the same hash for the key range, so the reply lists no items.
    Same = 2,
}

impl Body for CompareRequest {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u16(self.partition.as_u16());
        out.put_u64(self.root);
        out.put_u8(u8::try_from(self.inner.len()).expect("a tree has 64 inner nodes"));
        out.put_slice(&self.inner);
    }
}

impl CompareRequest {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        Reader::read_all(body, |reader| {
            let partition = reader.partition()?;
            let root = reader.u64("root")?;
            let count = reader.u8("nodes")?;
            Ok(Self { partition, root, inner: reader.bytes(count.into(), "node")?.to_vec() })
        })
    }
}

impl Body for CompareReply {
    fn encode(&self, out: &mut impl Sink) {
        let flags = 1 + 2 * u8::from(self.unverified) + 4 * u8::from(self.in_bulk_repair) + 8 * self.votes as u8;
        out.put_u8(
            u8::from(self.ready) * (flags + 32 * u8::from(self.has_no_registers) + 64 * u8::from(self.has_damage)),
        );
        out.put_u64(self.incarnation);
        out.put_u16(u16::try_from(self.sums.len()).expect("a tree has 4,096 leaves"));
        for sum in &self.sums {
            out.put_u64(*sum);
        }
    }
}

impl CompareReply {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let ready = reader.u8("ready")?;
        let incarnation = reader.u64("incarnation")?;
        let sums = reader.list(8, "sums", |reader| reader.u64("sum"))?;
        reader.finish()?;
        let votes = match (ready >> 3) & 3 {
            0 => ReplicaVotes::Kept,
            1 => ReplicaVotes::Unconfirmed,
            _ => ReplicaVotes::Lost,
        };
        Ok(Self {
            ready: ready != 0,
            unverified: ready & 2 != 0,
            in_bulk_repair: ready & 4 != 0,
            votes,
            has_no_registers: ready & 32 != 0,
            has_damage: ready & 64 != 0,
            incarnation,
            sums,
        })
    }
}

impl Body for DiffRequest {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u16(self.partition.as_u16());
        self.leaves.0.iter().for_each(|word| out.put_u64(*word));
        put_bytes_u16(out, &self.after);
        put_bytes_u16(out, &self.until);
        out.put_u16(u16::try_from(self.sums.len()).expect("a request has at most 256 groups"));
        self.sums.iter().for_each(|sum| out.put_u64(*sum));
    }
}

impl DiffRequest {
    /// The maximum number of groups, which a reply identifies by one byte.
    pub const GROUPS_MAX: usize = 256;

    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let partition = reader.partition()?;
        let mut leaves = LeafSet::default();
        for word in &mut leaves.0 {
            *word = reader.u64("leaves")?;
        }
        let after = reader.bytes_u16("cursor")?;
        let until = reader.bytes_u16("end")?;
        let count = reader.count(8, "groups")?;
        if !(1..=Self::GROUPS_MAX).contains(&count) {
            return Err(WireError::Field { what: "group count", found: count as u64 });
        }
        let sums = (0..count).map(|_| reader.u64("sum")).collect::<Result<_, _>>()?;
        reader.finish()?;
        Ok(Self { partition, leaves, after, until, sums })
    }
}

impl Body for DiffReply {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u8(u8::from(self.more));
        put_bytes_u16(out, &self.groups);
        put_items(out, &self.items);
    }
}

impl DiffReply {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        Reader::read_all(body, |reader| {
            let more = reader.u8("more")? != 0;
            Ok(Self { more, groups: reader.bytes_u16("groups")?.to_vec(), items: read_items(reader)? })
        })
    }
}

fn put_items(out: &mut impl Sink, items: &[(Bytes, u64)]) {
    out.put_u16(u16::try_from(items.len()).expect("the page limits keep the count within a u16"));
    for (key, hash) in items {
        put_bytes_u16(out, key);
        out.put_u64(*hash);
    }
}

fn read_items(reader: &mut Reader) -> Result<Vec<(Bytes, u64)>, WireError> {
    reader.list(10, "items", |reader| Ok((reader.bytes_u16("key")?, reader.u64("hash")?)))
}

impl Body for KeysReply {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u8(self.status as u8);
        put_items(out, &self.items);
    }
}

impl KeysReply {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let status = match reader.u8("page status")? {
            0 => PageStatus::All,
            1 => PageStatus::More,
            2 => PageStatus::Same,
            other => return Err(WireError::Field { what: "page status", found: u64::from(other) }),
        };
        let items = read_items(&mut reader)?;
        reader.finish()?;
        Ok(Self { status, items })
    }
}

impl Body for BulkRepair {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u16(self.partition.as_u16());
    }
}

impl BulkRepair {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        Reader::read_all(body, |reader| Ok(Self { partition: reader.partition()? }))
    }
}

impl Body for PageRequest {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u16(self.partition.as_u16());
        put_bytes_u16(out, &self.after);
    }
}

impl PageRequest {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        Reader::read_all(body, |reader| Ok(Self { partition: reader.partition()?, after: reader.bytes_u16("cursor")? }))
    }
}

impl Body for PageReply {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u8(u8::from(self.more));
        out.put_u16(u16::try_from(self.items.len()).expect("a page is bounded by 1,024 items"));
        for (key, record) in &self.items {
            put_bytes_u16(out, key);
            put_bytes_u32(out, record);
        }
    }
}

impl PageReply {
    /// Decodes the message from a frame body, without decoding or verifying the item records.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let more = reader.u8("more")? != 0;
        let items = reader.list(6, "items", |reader| Ok((reader.bytes_u16("key")?, reader.bytes_u32("record")?)))?;
        reader.finish()?;
        Ok(Self { more, items })
    }
}
