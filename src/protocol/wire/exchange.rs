//! What two replicas say to each other while they compare a partition.
//!
//! ```text
//!   Compare       partition u16 | root u64 | count u8 | inner node u8*
//!   CompareReply  ready u8 (1, and 2 in doubt) | incarnation u64 | count u16 | sum u64*
//!   Keys          partition u16 | leaf u16 | after len u16 | after | until len u16 | until | running hash u64
//!   KeysReply     0 all, 1 more, 2 same u8 | count u16 | (key len u16 | key | hash u64)*
//!   Page          partition u16 | after len u16 | after
//!   PageReply     more u8 | count u16 | (key len u16 | key | record len u32 | record)*
//! ```
//!
//! A `Compare` without a node asks for the sums of the inner nodes themselves, which are left out when the roots are
//! equal.

use bytes::Bytes;

use super::WireError;
use super::body::{Body, Sink, put_bytes_u16, put_bytes_u32};
use super::codec::Reader;
use crate::types::PartitionId;

/// Asks a replica for sums of its hash tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CompareRequest {
    /// Of which partition.
    pub partition: PartitionId,
    /// The root of the asker's tree.
    pub root: u64,
    /// The leaves of these inner nodes; none for the inner nodes themselves.
    pub inner: Vec<u8>,
}

/// Sums of a hash tree, node by node in the order in which they were asked for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CompareReply {
    /// The tree speaks for all of the partition; otherwise it is being built, and there are no sums.
    pub ready: bool,
    /// The answerer may lack acknowledged writes.
    pub unverified: bool,
    /// Identifies the replica's copy of the partition. It changes whenever the replica may have lost data.
    pub incarnation: u64,
    /// The sums; none when the root is that of the question.
    pub sums: Vec<u64>,
}

/// Asks a replica which items of a leaf it has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeysRequest {
    /// Of which partition.
    pub partition: PartitionId,
    /// Which leaf.
    pub leaf: u16,
    /// After this item key; empty for the beginning.
    pub after: Bytes,
    /// Up to this item key, inclusive; empty for the end.
    pub until: Bytes,
    /// The running hash of what the asker has there: the items are left out when the answerer has the same.
    pub hash: u64,
}

/// A page of a leaf's items.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeysReply {
    /// How far it goes.
    pub status: PageStatus,
    /// Item keys and the hashes of what is stored there, rising by key.
    pub items: Vec<(Bytes, u64)>,
}

/// Asks a replica for its items, whole: by one that has nothing of the partition yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageRequest {
    /// Of which partition.
    pub partition: PartitionId,
    /// After this item key; empty for the beginning.
    pub after: Bytes,
}

/// A page of items in key order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageReply {
    /// There may be more after the last of them.
    pub more: bool,
    /// Item keys, and what is stored there.
    pub items: Vec<(Bytes, Bytes)>,
}

/// How far a page goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum PageStatus {
    /// These are all.
    All = 0,
    /// There may be more after the last.
    More = 1,
    /// The items are those that the question's hash is of, and left out.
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
    /// Reads the body.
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
    /// Reads the body.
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
    /// Reads the body.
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
    /// Reads the body.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let status = match reader.u8("reach")? {
            0 => PageStatus::All,
            1 => PageStatus::More,
            2 => PageStatus::Same,
            other => return Err(WireError::Field { what: "reach", found: u64::from(other) }),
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
    /// Reads the body.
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
    /// Reads the body; the records are still to be opened.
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
