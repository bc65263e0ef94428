//! Messages for anti-entropy exchanges and partition transfers.
//!
//! ```text
//!   Compare       partition u16 | root u64 | count u8 | inner node u8*
//!   CompareReply  flags u8 (1 ready, 2 unverified) | incarnation u64 | count u16 | sum u64*
//!   Keys          partition u16 | leaf u16 | after len u16 | after | until len u16 | until | running hash u64
//!   KeysReply     status u8 (0 all, 1 more, 2 same) | count u16 | (key len u16 | key | hash u64)*
//!   Page          partition u16 | after len u16 | after
//!   PageReply     more u8 | count u16 | (key len u16 | key | record len u32 | record)*
//! ```
//!
//! A `Compare` that lists no inner nodes requests the sums of all inner nodes, which are omitted if the roots are
//! equal.

use bytes::Bytes;

use super::WireError;
use super::body::{Body, Sink, put_bytes_u16, put_bytes_u32};
use super::codec::Reader;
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
pub struct CompareReply {
    /// Whether the replica's Merkle tree is fully built. If not, the reply contains no hashes.
    pub ready: bool,
    /// Whether the replica may lack acknowledged writes.
    pub unverified: bool,
    /// Identifies the replica's copy of the partition. It changes whenever the replica may have lost data.
    pub incarnation: u64,
    /// The requested Merkle tree hashes, or empty if both replicas have the same root hash.
    pub sums: Vec<u64>,
}

/// An anti-entropy request for the keys and hashes of a replica's items in one Merkle leaf.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeysRequest {
    /// The partition to compare.
    pub partition: PartitionId,
    /// The index of the Merkle leaf.
    pub leaf: u16,
    /// The exclusive lower bound of the item keys to list, or empty for the start of the Merkle leaf.
    pub after: Bytes,
    /// The inclusive upper bound of the item keys to list, or empty for the end of the Merkle leaf.
    pub until: Bytes,
    /// The combined hash of the sender's items in the key range. If the receiver's items have the same hash, the reply
    /// does not list them.
    pub hash: u64,
}

/// A page of item keys and hashes, with which two replicas find the items that differ.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeysReply {
    /// Whether the key listing is complete, partial, or omitted because both replicas' hashes match.
    pub status: PageStatus,
    /// The key and hash of each item, in key order.
    pub items: Vec<(Bytes, u64)>,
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

/// The status of a page of keys in an anti-entropy reply: complete, partial, or omitted because the hashes match.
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
        let mut reader = Reader::new(body);
        let partition = PartitionId::new(reader.u16("partition")?);
        let root = reader.u64("root")?;
        let count = reader.u8("nodes")?;
        let mut inner = Vec::with_capacity(usize::from(count));
        for _ in 0..count {
            inner.push(reader.u8("node")?);
        }
        reader.finish()?;
        Ok(Self { partition, root, inner })
    }
}

impl Body for CompareReply {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u8(u8::from(self.ready) * (1 + 2 * u8::from(self.unverified)));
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
        let count = reader.count(8, "sums")?;
        let mut sums = Vec::with_capacity(count);
        for _ in 0..count {
            sums.push(reader.u64("sum")?);
        }
        reader.finish()?;
        Ok(Self { ready: ready != 0, unverified: ready & 2 != 0, incarnation, sums })
    }
}

impl Body for KeysRequest {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u16(self.partition.as_u16());
        out.put_u16(self.leaf);
        put_bytes_u16(out, &self.after);
        put_bytes_u16(out, &self.until);
        out.put_u64(self.hash);
    }
}

impl KeysRequest {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let partition = PartitionId::new(reader.u16("partition")?);
        let (leaf, after) = (reader.u16("leaf")?, reader.bytes_u16("cursor")?);
        let out = Self { partition, leaf, after, until: reader.bytes_u16("end")?, hash: reader.u64("hash")? };
        reader.finish()?;
        Ok(out)
    }
}

impl Body for KeysReply {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u8(self.status as u8);
        out.put_u16(u16::try_from(self.items.len()).expect("a page is bounded by 1,024 items"));
        for (key, hash) in &self.items {
            put_bytes_u16(out, key);
            out.put_u64(*hash);
        }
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
        let count = reader.count(10, "items")?;
        let mut items = Vec::with_capacity(count);
        for _ in 0..count {
            items.push((reader.bytes_u16("key")?, reader.u64("hash")?));
        }
        reader.finish()?;
        Ok(Self { status, items })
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
        let mut reader = Reader::new(body);
        let out = Self { partition: PartitionId::new(reader.u16("partition")?), after: reader.bytes_u16("cursor")? };
        reader.finish()?;
        Ok(out)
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
        let count = reader.count(6, "items")?;
        let mut items = Vec::with_capacity(count);
        for _ in 0..count {
            items.push((reader.bytes_u16("key")?, reader.bytes_u32("record")?));
        }
        reader.finish()?;
        Ok(Self { more, items })
    }
}
