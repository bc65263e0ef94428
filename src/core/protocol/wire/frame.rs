//! The frame header, and the decoder that splits a byte stream into frames.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::body::Body;
use super::codec::{HEADER_VERSION, Reader};
use super::kind::Kind;
use super::{WireError, WritePurpose};
use crate::purge::PurgeEpoch;
use crate::register::ReceiptKey;
use crate::ring::LayoutId;
use crate::types::Address;

/// The size of a frame header in bytes, including the length field.
pub const HEADER_BYTES: usize = 36;
/// The size of a frame's length field, whose value excludes the field itself.
const LENGTH_BYTES: usize = 4;

/// The mask of the flags that a receiver must understand. Other unknown flags may be ignored.
const FLAGS_CRITICAL: u16 = 0xc000;
/// The client request was forwarded by a node that does not own its key, and must not be forwarded again.
const FLAG_FORWARDED: u16 = 1;
/// The receiver must fsync before it acknowledges, regardless of its durability setting.
const FLAG_FSYNC: u16 = 2;
/// The frame flag for retried writes. On a write request, it means that an earlier attempt may have been sent. On the
/// reply, it confirms that the write's ID was stored with the item, so that duplicate attempts take no effect.
const FLAG_REPEAT: u16 = 4;
/// The frame flag that lets a replica return only the causal metadata of a large item, because the coordinator gets the
/// values elsewhere.
const FLAG_HEADER_ONLY: u16 = 8;
/// On an `Update`: [`ReceiptKey::Caller`].
const FLAG_MATCH_CALLER: u16 = 16;
/// The request comes from the HTTP or S3 API of the receiving node, so no client has chosen a coordinator for it.
const FLAG_UNROUTED: u16 = 32;
/// The frame flag that allows a replica to acknowledge several replicated writes with one reply.
const FLAG_BATCHED_ACKS: u16 = 64;
/// On a client's `Hello`: the session carries data requests, even if it was opened to the control port.
const FLAG_DATA_SESSION: u16 = 128;
/// On an `Accept`: [`WritePurpose::FreeSpace`].
const FLAG_FREES_SPACE: u16 = 256;
/// On a `Scan` of a quorum: the reply may omit agreed tombstones.
const FLAG_OMIT_TOMBSTONES: u16 = 512;
/// On a `Scan` between owners and on its reply: the reply is a [`ShortScanReply`](super::ShortScanReply).
const FLAG_SHORT_SCAN: u16 = 1024;
/// On a `Pong`: the large requests of the replying shard wait for its links.
const FLAG_BACKLOG: u16 = 2048;
/// The flags that a client must not set.
const FLAGS_NODES_ONLY: u16 = FLAG_FORWARDED
    | FLAG_FSYNC
    | FLAG_HEADER_ONLY
    | FLAG_BATCHED_ACKS
    | FLAG_FREES_SPACE
    | FLAG_SHORT_SCAN
    | FLAG_BACKLOG;

/// The fixed-size header of a wire frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The raw [`Kind`] of the frame, which may be unknown to this build.
    pub kind: u8,
    /// Flag bits such as [`Header::forwarded`]. A receiver ignores unknown ones, except the top two.
    pub flags: u16,
    /// The sender's ID for the request, which the reply echoes.
    pub correlation: u64,
    /// The time that the sender will wait for the reply, in milliseconds from sending. It is zero in a reply.
    pub budget_ms: u32,
    /// The version number of the sender's partition layout, or 0 for none. Requests between replicas carry the ID of
    /// the partition's replica configuration instead.
    pub layout_number: u32,
    /// The first 64 bits of the hash of the sender's layout.
    pub layout_hash: u64,
    /// The purge epoch from which the data in the frame originates. Only nodes set it, in frames to other nodes. It is
    /// zero in client traffic.
    pub purge_epoch: PurgeEpoch,
}

/// One message of the wire protocol, with its header decoded. By default, its body is still encoded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame<B = Bytes> {
    /// The decoded frame header.
    pub header: Header,
    /// The body. If it is encoded, it is a slice of the receive buffer.
    pub body: B,
}

impl Header {
    /// Creates a frame header with no flags and no purge epoch set.
    #[must_use]
    pub const fn new(kind: Kind, correlation: u64, budget_ms: u32, layout: LayoutId) -> Self {
        Self {
            kind: kind.as_u8(),
            flags: 0,
            correlation,
            budget_ms,
            layout_number: layout.number(),
            layout_hash: layout.hash_prefix(),
            purge_epoch: PurgeEpoch::NONE,
        }
    }

    /// Labels the frame with the purge epoch that its data comes from.
    #[must_use]
    pub const fn with_purge_epoch(mut self, epoch: PurgeEpoch) -> Self {
        self.purge_epoch = epoch;
        self
    }

    /// Returns whether this client request, or the request that this frame replies to, was forwarded to another node.
    #[must_use]
    pub const fn forwarded(&self) -> bool {
        self.flags & FLAG_FORWARDED != 0
    }

    /// Marks the frame as forwarded.
    #[must_use]
    pub const fn as_forwarded(mut self) -> Self {
        self.flags |= FLAG_FORWARDED;
        self
    }

    /// Returns whether the receiver must fsync before it acknowledges the request.
    #[must_use]
    pub const fn wants_fsync(&self) -> bool {
        self.flags & FLAG_FSYNC != 0
    }

    /// Requires the receiver to fsync before it acknowledges the request.
    #[must_use]
    pub const fn with_fsync(mut self) -> Self {
        self.flags |= FLAG_FSYNC;
        self
    }

    /// Returns whether this is a repeated attempt of a write, or the reply to one (see `version::Receipts`).
    #[must_use]
    pub const fn is_repeat(&self) -> bool {
        self.flags & FLAG_REPEAT != 0
    }

    /// Marks a write request as a possible retry. Every attempt but the first must be marked. After sending a marked
    /// attempt, the sender must accept only a marked reply as the write's acknowledgment.
    #[must_use]
    pub const fn as_repeat(mut self) -> Self {
        self.flags |= FLAG_REPEAT;
        self
    }

    /// Returns the [`receipt_key`](super::UpdateRequest::receipt_key) of an `Update`.
    #[must_use]
    pub const fn receipt_key(&self) -> ReceiptKey {
        if self.flags & FLAG_MATCH_CALLER == 0 { ReceiptKey::WriteId } else { ReceiptKey::Caller }
    }

    /// Sets the [`receipt_key`](super::UpdateRequest::receipt_key) of an `Update`.
    #[must_use]
    pub const fn with_receipt_key(mut self, key: ReceiptKey) -> Self {
        match key {
            ReceiptKey::WriteId => self.flags &= !FLAG_MATCH_CALLER,
            ReceiptKey::Caller => self.flags |= FLAG_MATCH_CALLER,
        }
        self
    }

    /// Returns whether a replica may answer this read with only the causal metadata of a large item, omitting the
    /// values.
    #[must_use]
    pub const fn wants_header_only(&self) -> bool {
        self.flags & FLAG_HEADER_ONLY != 0
    }

    /// Allows a replica to answer this read with only the causal metadata of a large item, omitting the values.
    #[must_use]
    pub const fn with_header_only(mut self) -> Self {
        self.flags |= FLAG_HEADER_ONLY;
        self
    }

    /// Returns whether the frame has a flag that only requests between nodes may have.
    #[must_use]
    pub const fn has_node_flags(&self) -> bool {
        self.flags & FLAGS_NODES_ONLY != 0
    }

    /// Returns whether this is a scan whose sender needs no tombstones, unlike a backup or a restore.
    #[must_use]
    pub const fn omits_tombstones(&self) -> bool {
        self.flags & FLAG_OMIT_TOMBSTONES != 0
    }

    /// Lets the reply to a scan omit the tombstones on which its quorum agrees. Other requests ignore the flag.
    #[must_use]
    pub const fn without_tombstones(mut self) -> Self {
        self.flags |= FLAG_OMIT_TOMBSTONES;
        self
    }

    /// Returns whether this is a request for a [`ShortScanReply`](super::ShortScanReply), or such a reply.
    #[must_use]
    pub const fn is_short_scan(&self) -> bool {
        self.flags & FLAG_SHORT_SCAN != 0
    }

    /// Sets the result of [`Header::is_short_scan`].
    #[must_use]
    pub const fn as_short_scan(mut self) -> Self {
        self.flags |= FLAG_SHORT_SCAN;
        self
    }

    /// Returns whether this `Hello` opens a session for a client's data requests.
    #[must_use]
    pub const fn is_data_session(&self) -> bool {
        self.flags & FLAG_DATA_SESSION != 0
    }

    /// Marks a `Hello` as opening a session for a client's data requests.
    #[must_use]
    pub const fn as_data_session(mut self) -> Self {
        self.flags |= FLAG_DATA_SESSION;
        self
    }

    /// Returns whether the receiver should choose the coordinator of the request, even if it is an owner.
    #[must_use]
    pub const fn is_unrouted(&self) -> bool {
        self.flags & FLAG_UNROUTED != 0
    }

    /// Leaves the choice of the coordinator to the receiver.
    #[must_use]
    pub const fn as_unrouted(mut self) -> Self {
        self.flags |= FLAG_UNROUTED;
        self
    }

    /// Returns whether the sender of this replicated write accepts one acknowledgment for several writes.
    #[must_use]
    pub const fn accepts_batched_acks(&self) -> bool {
        self.flags & FLAG_BATCHED_ACKS != 0
    }

    /// Allows the receiving replica to acknowledge this replicated write together with others in one reply.
    #[must_use]
    pub const fn with_batched_acks(mut self) -> Self {
        self.flags |= FLAG_BATCHED_ACKS;
        self
    }

    /// Returns the purpose of the proposal in an `Accept`.
    #[must_use]
    pub const fn purpose(&self) -> WritePurpose {
        if self.flags & FLAG_FREES_SPACE == 0 { WritePurpose::Store } else { WritePurpose::FreeSpace }
    }

    /// Sets the purpose of the proposal in an `Accept`.
    #[must_use]
    pub const fn with_purpose(mut self, purpose: WritePurpose) -> Self {
        match purpose {
            WritePurpose::Store => self.flags &= !FLAG_FREES_SPACE,
            WritePurpose::FreeSpace => self.flags |= FLAG_FREES_SPACE,
        }
        self
    }

    /// Returns whether this is a `Pong` of a shard whose large requests wait for its links.
    #[must_use]
    pub const fn reports_backlog(&self) -> bool {
        self.flags & FLAG_BACKLOG != 0
    }

    /// Sets the result of [`Header::reports_backlog`] for a `Pong`.
    #[must_use]
    pub const fn with_backlog(mut self) -> Self {
        self.flags |= FLAG_BACKLOG;
        self
    }

    /// Returns the frame's critical flags that this build does not support.
    #[must_use]
    pub const fn unknown_critical_flags(&self) -> u16 {
        self.flags & FLAGS_CRITICAL
    }

    /// Returns whether the frame's sender was using the given partition layout.
    #[must_use]
    pub const fn has_layout(&self, layout: LayoutId) -> bool {
        self.layout_number == layout.number() && self.layout_hash == layout.hash_prefix()
    }

    /// Appends the encoded header for a body of `body_bytes` bytes.
    pub fn encode(&self, body_bytes: usize, out: &mut impl BufMut) {
        let length = HEADER_BYTES - LENGTH_BYTES + body_bytes;
        out.put_u32(u32::try_from(length).expect("the limits of items keep a frame below 4 GiB"));
        out.put_u8(HEADER_VERSION);
        out.put_u8(self.kind);
        out.put_u16(self.flags);
        out.put_u64(self.correlation);
        out.put_u32(self.budget_ms);
        out.put_u32(self.layout_number);
        out.put_u64(self.layout_hash);
        out.put_u32(self.purge_epoch.as_u32());
    }
}

impl Header {
    /// Decodes a header from the front of `bytes`, which must hold at least [`HEADER_BYTES`].
    pub(super) fn decode(bytes: &mut impl Buf) -> Result<Self, WireError> {
        bytes.advance(LENGTH_BYTES);
        let version = bytes.get_u8();
        if version != HEADER_VERSION {
            return Err(WireError::Version(version));
        }
        Ok(Self {
            kind: bytes.get_u8(),
            flags: bytes.get_u16(),
            correlation: bytes.get_u64(),
            budget_ms: bytes.get_u32(),
            layout_number: bytes.get_u32(),
            layout_hash: bytes.get_u64(),
            purge_epoch: PurgeEpoch::new(bytes.get_u32()),
        })
    }
}

impl<B: Body> Frame<B> {
    /// Converts the body.
    pub fn map<T>(self, convert: impl FnOnce(B) -> T) -> Frame<T> {
        Frame { header: self.header, body: convert(self.body) }
    }

    /// Returns the frame's kind, or `None` if this build does not know it.
    #[must_use]
    pub const fn kind(&self) -> Option<Kind> {
        Kind::from_u8(self.header.kind)
    }

    /// Encodes the header and body into one buffer.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        Frame::encode(self.header, &self.body)
    }
}

impl Frame {
    /// Returns the address of the item that a request asks its receiver to write. Returns `None` for any other frame.
    #[must_use]
    pub fn written_address(&self) -> Option<Address> {
        let mut reader = Reader::new(self.body.clone());
        match self.kind()? {
            Kind::Put | Kind::Update | Kind::Merge | Kind::Prepare | Kind::Accept => reader.address().ok(),
            Kind::Hint => {
                reader.u128("target").ok()?;
                reader.address().ok()
            }
            _ => None,
        }
    }

    /// Creates a frame from a header and an encoded body.
    #[must_use]
    pub const fn new(header: Header, body: Bytes) -> Self {
        Self { header, body }
    }

    /// Splits a frame that this process encoded into header and body, without copying.
    ///
    /// # Panics
    /// Panics if the header is invalid. Use a [`FrameDecoder`] for untrusted input.
    #[must_use]
    pub fn from_trusted(mut bytes: Bytes) -> Self {
        let header = Header::decode(&mut bytes).expect("a locally encoded frame has a valid header");
        Self { header, body: bytes }
    }

    /// Encodes a header and a message directly into one buffer.
    pub fn encode(header: Header, body: &impl Body) -> Bytes {
        Self::build(header, body.body_bytes(), |out| body.encode(out))
    }

    /// Encodes a frame whose body is written by `write_body` and is exactly `body_bytes` long.
    pub(super) fn build(header: Header, body_bytes: usize, write_body: impl FnOnce(&mut Vec<u8>)) -> Bytes {
        let mut out = Vec::with_capacity(HEADER_BYTES + body_bytes);
        header.encode(body_bytes, &mut out);
        write_body(&mut out);
        assert_eq!(out.len(), HEADER_BYTES + body_bytes, "the body must have its precomputed length");
        out.into()
    }
}

/// Limits the memory that a small frame can keep allocated. If the receive buffer is more than this many times the
/// frame's size, the frame is copied out instead of referencing the buffer, unless the buffer itself is small.
const PINNED_RATIO_MAX: usize = 8;
/// The size in bytes up to which a receive buffer is always shared with the frames decoded from it. Copying a frame to
/// free such a small buffer would cost more than it saves.
const PINNED_BYTES_MAX: usize = 8 * 1024;
/// The size in bytes above which a decoded frame takes ownership of the whole receive buffer. Any bytes that follow the
/// frame, at most one read's worth, are copied to a new buffer.
const LARGE_FRAME_BYTES: usize = 64 * 1024;

/// An incremental decoder that splits a byte stream into frames. It buffers at most one partial frame.
#[derive(Debug)]
pub struct FrameDecoder {
    /// A complete large frame that precedes the bytes in `buffer`.
    finished: Option<Bytes>,
    buffer: BytesMut,
    /// The size in bytes of the allocation that backs `buffer`.
    allocated: usize,
    limit: usize,
    /// The number of bytes of a discarded frame that have yet to arrive.
    to_discard: usize,
}

impl FrameDecoder {
    /// Creates a decoder that rejects a frame larger than `limit` bytes as soon as its length is known.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self { finished: None, buffer: BytesMut::new(), allocated: 0, limit, to_discard: 0 }
    }

    /// Appends received bytes to the decoder's buffer.
    pub fn extend(&mut self, chunk: &[u8]) {
        self.extend_chunks(&[chunk]);
    }

    /// Appends several received chunks, whose frames then share one allocation. A large frame keeps its own, because
    /// making room for the bytes that follow it would copy it again.
    pub fn extend_chunks(&mut self, chunks: &[impl AsRef<[u8]>]) {
        let total = chunks.iter().map(|chunk| chunk.as_ref().len()).sum();
        let large = self.partial_frame_bytes().filter(|frame_bytes| *frame_bytes > LARGE_FRAME_BYTES);
        let missing = large.map(|frame_bytes| frame_bytes - self.buffer.len()).filter(|missing| *missing < total);
        let mut frame_end = large.zip(missing);
        self.reserve(missing.unwrap_or(total));
        for mut chunk in chunks.iter().map(AsRef::as_ref) {
            if let Some((frame_bytes, missing)) = frame_end
                && let Some(end) = chunk.split_off(..frame_bytes - self.buffer.len())
            {
                self.append(end);
                self.finished = Some(std::mem::take(&mut self.buffer).freeze());
                self.reserve(total - missing);
                frame_end = None;
            }
            self.append(chunk);
        }
    }

    fn append(&mut self, chunk: &[u8]) {
        let discarded = self.to_discard.min(chunk.len());
        self.to_discard -= discarded;
        self.buffer.extend_from_slice(&chunk[discarded..]);
    }

    /// Reserves space for `bytes` more bytes, and for the rest of a partial frame so that it is not copied as it grows.
    fn reserve(&mut self, bytes: usize) {
        let bytes = bytes.saturating_sub(self.to_discard);
        if self.buffer.capacity() - self.buffer.len() >= bytes {
            return;
        }
        let rest = self.partial_frame_bytes().map_or(0, |frame_bytes| frame_bytes - self.buffer.len());
        // `BytesMut::reserve` would double the buffer, and never allocates less than its original capacity.
        let mut buffer = BytesMut::with_capacity(self.buffer.len() + bytes.max(rest));
        buffer.extend_from_slice(&self.buffer);
        self.allocated = buffer.capacity();
        self.buffer = buffer;
    }

    /// Returns the next complete frame, or `None` if more input is needed.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, WireError> {
        if let Some(mut body) = self.finished.take() {
            return Header::decode(&mut body).map(|header| Some(Frame { header, body }));
        }
        let Some(mut front) = self.buffer.get(..LENGTH_BYTES) else { return Ok(None) };
        let length = usize::try_from(front.get_u32()).unwrap_or(usize::MAX);
        if length > self.limit {
            return Err(WireError::Oversized { found: length, limit: self.limit });
        }
        if length < HEADER_BYTES - LENGTH_BYTES {
            return Err(WireError::Field { what: "length", found: length as u64 });
        }
        let frame_bytes = LENGTH_BYTES + length;
        if self.buffer.len() < frame_bytes {
            return Ok(None);
        }
        let mut body = self.split_frame(frame_bytes);
        let header = Header::decode(&mut body)?;
        Ok(Some(Frame { header, body }))
    }

    /// Splits the first frame off the buffer.
    ///
    /// A small frame is copied out of a large buffer. Otherwise a request that waits for an unresponsive peer could pin
    /// megabytes that no memory budget accounts for.
    fn split_frame(&mut self, frame_bytes: usize) -> Bytes {
        if self.allocated > PINNED_BYTES_MAX.max(frame_bytes * PINNED_RATIO_MAX) {
            let frame = Bytes::copy_from_slice(&self.buffer[..frame_bytes]);
            self.buffer.advance(frame_bytes);
            if self.buffer.is_empty() {
                self.buffer = BytesMut::new();
            }
            return frame;
        }
        if self.buffer.len() == frame_bytes || frame_bytes > LARGE_FRAME_BYTES {
            // Move the remaining bytes to a new buffer. Even an empty remainder would pin the frame's allocation.
            let rest = BytesMut::from(&self.buffer[frame_bytes..]);
            self.allocated = rest.capacity();
            let mut frame = std::mem::replace(&mut self.buffer, rest);
            frame.truncate(frame_bytes);
            return frame.freeze();
        }
        self.buffer.split_to(frame_bytes).freeze()
    }

    /// Returns the total size of the partially received frame, once its length field has arrived.
    #[must_use]
    pub fn partial_frame_bytes(&self) -> Option<usize> {
        if self.finished.is_some() {
            return None;
        }
        let length = self.buffer.get(..LENGTH_BYTES)?.get_u32();
        // Reserve nothing for an oversized frame, which `next_frame` rejects.
        let frame_bytes = LENGTH_BYTES + usize::try_from(length).ok().filter(|length| *length <= self.limit)?;
        (self.buffer.len() < frame_bytes).then_some(frame_bytes)
    }

    /// Discards the partially received frame and returns its header. The rest of the frame is skipped as it arrives.
    ///
    /// Returns `None` and discards nothing unless a partial frame's header has arrived.
    pub fn discard_partial(&mut self) -> Result<Option<Header>, WireError> {
        let (Some(frame_bytes), Some(front)) = (self.partial_frame_bytes(), self.buffer.get(..HEADER_BYTES)) else {
            return Ok(None);
        };
        let header = Header::decode(&mut &front[..])?;
        self.to_discard = frame_bytes - self.buffer.len();
        self.buffer = BytesMut::new();
        Ok(Some(header))
    }

    /// Returns the address of the receive buffer.
    #[cfg(test)]
    pub(super) fn buffer_address(&self) -> usize {
        self.buffer.as_ptr().addr()
    }

    /// Returns the capacity of the receive buffer in bytes.
    #[cfg(test)]
    pub(super) fn buffer_bytes(&self) -> usize {
        self.buffer.capacity()
    }

    /// Returns whether the input so far ends in the middle of a frame.
    #[must_use]
    pub fn is_mid_frame(&self) -> bool {
        !self.buffer.is_empty() || self.to_discard > 0
    }
}
