//! Frames: the header, and cutting a stream of bytes into them.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::WireError;
use super::body::Body;
use super::codec::PROTOCOL_VERSION;
use super::kind::Kind;
use crate::purge::PurgeEpoch;
use crate::ring::LayoutId;

/// Bytes of a header, its length field included.
pub const HEADER_BYTES: usize = 36;
/// Bytes of the length field, which counts what follows it.
const LENGTH_BYTES: usize = 4;

/// Flags from here up must be understood; an unknown one below may be ignored.
const FLAGS_CRITICAL: u16 = 0xff00;
/// A client's request passed on by a node that is no replica of its key; it is not passed on again.
const FLAG_FORWARDED: u16 = 1;
/// The answer is wanted only once what it confirms is fsynced, whatever the durability.
const FLAG_FSYNC: u16 = 2;
/// On a `Put`: an earlier attempt of the write may have been sent. On a `PutReply`: the write has left a receipt.
const FLAG_REPEAT: u16 = 4;
/// The head of a large item will do: its asker has, or asks somebody else for, the values.
const FLAG_HEADER_ONLY: u16 = 8;
/// The write is a data model's own, and may go to its tables.
const FLAG_MODEL: u16 = 16;
/// The asker of a `Merge` reads an answer that is to several.
const FLAG_BATCHED_ACKS: u16 = 64;

/// What is known of a frame before its body is decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The kind's number; it may be one that this program does not know.
    pub kind: u8,
    /// See [`Header::forwarded`]; bits of the upper half are critical.
    pub flags: u16,
    /// The asker's name for the request; the answer carries it back.
    pub correlation: u64,
    /// How long the asker will wait, milliseconds from sending.
    pub budget_ms: u32,
    /// The number of the newest layout that the sender knows; 0 for none.
    pub layout_number: u32,
    /// The first 64 bits of that layout's hash.
    pub layout_hash: u64,
    /// Between nodes, the purge epoch that the frame's data comes from. Zero in the frames of clients.
    pub purge_epoch: PurgeEpoch,
}

/// A frame with its body still encoded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// The header.
    pub header: Header,
    /// The body, a slice of the receive buffer.
    pub body: Bytes,
}

impl Header {
    /// Creates a header without flags or a purge epoch.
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

    /// Whether a node passed this client's request on; of an answer, that the one that was asked did.
    #[must_use]
    pub const fn forwarded(&self) -> bool {
        self.flags & FLAG_FORWARDED != 0
    }

    /// The same header, marked as passed on.
    #[must_use]
    pub const fn as_forwarded(mut self) -> Self {
        self.flags |= FLAG_FORWARDED;
        self
    }

    /// Whether the asker wants to hear only of what is fsynced.
    #[must_use]
    pub const fn wants_fsync(&self) -> bool {
        self.flags & FLAG_FSYNC != 0
    }

    /// The same header, for an answer that waits for an fsync.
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

    /// Marks a `Put` as a repeat. Every attempt but the first must be marked, and once one has been sent, a `PutReply`
    /// without the mark must not be taken as an acknowledgment.
    #[must_use]
    pub const fn as_repeat(mut self) -> Self {
        self.flags |= FLAG_REPEAT;
        self
    }

    /// Whether the head of a large item is answer enough.
    #[must_use]
    pub const fn wants_header_only(&self) -> bool {
        self.flags & FLAG_HEADER_ONLY != 0
    }

    /// The same header, for a read to which a head is answer enough.
    #[must_use]
    pub const fn with_header_only(mut self) -> Self {
        self.flags |= FLAG_HEADER_ONLY;
        self
    }

    /// Whether a data model writes.
    #[must_use]
    pub const fn is_model_write(&self) -> bool {
        self.flags & FLAG_MODEL != 0
    }

    /// The same header, for a write of a data model.
    #[must_use]
    pub const fn as_model_write(mut self) -> Self {
        self.flags |= FLAG_MODEL;
        self
    }

    /// Whether the asker of a `Merge` reads an answer that is to several.
    #[must_use]
    pub const fn accepts_batched_acks(&self) -> bool {
        self.flags & FLAG_BATCHED_ACKS != 0
    }

    /// The same header, for a `Merge` whose asker does.
    #[must_use]
    pub const fn with_batched_acks(mut self) -> Self {
        self.flags |= FLAG_BATCHED_ACKS;
        self
    }

    /// What the frame demands that this program does not know of.
    #[must_use]
    pub const fn unknown_critical_flags(&self) -> u16 {
        self.flags & FLAGS_CRITICAL
    }

    /// Whether the sender's newest layout is this one.
    #[must_use]
    pub const fn has_layout(&self, layout: LayoutId) -> bool {
        self.layout_number == layout.number() && self.layout_hash == layout.hash_prefix()
    }

    /// Appends the header for a body of this many bytes.
    pub fn encode(&self, body_bytes: usize, out: &mut impl BufMut) {
        let length = HEADER_BYTES - LENGTH_BYTES + body_bytes;
        out.put_u32(u32::try_from(length).expect("a frame is bounded by 64 MiB"));
        out.put_u8(PROTOCOL_VERSION);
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
    /// Takes a header off the front of at least [`HEADER_BYTES`].
    fn decode(bytes: &mut impl Buf) -> Result<Self, WireError> {
        bytes.advance(LENGTH_BYTES);
        let version = bytes.get_u8();
        if version != PROTOCOL_VERSION {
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

impl Frame {
    /// A frame from a header and an encoded body.
    #[must_use]
    pub const fn new(header: Header, body: Bytes) -> Self {
        Self { header, body }
    }

    /// A frame that was made in this process, taken apart without a copy.
    ///
    /// # Panics
    /// When the bytes are no frame. What comes from outside goes through a [`FrameDecoder`].
    #[must_use]
    pub fn from_trusted(mut bytes: Bytes) -> Self {
        let header = Header::decode(&mut bytes).expect("this program speaks its own protocol");
        Self { header, body: bytes }
    }

    /// The kind, when this program knows it.
    #[must_use]
    pub const fn kind(&self) -> Option<Kind> {
        Kind::from_u8(self.header.kind)
    }

    /// Header and body in one buffer.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(HEADER_BYTES + self.body.len());
        self.header.encode(self.body.len(), &mut out);
        out.extend_from_slice(&self.body);
        out.freeze()
    }

    /// A message straight behind its header.
    pub fn encode(header: Header, body: &impl Body) -> Bytes {
        Self::build(header, body.body_bytes(), |out| body.encode(out))
    }

    /// The same of a body that is laid from parts.
    pub(super) fn build(header: Header, body_bytes: usize, write_body: impl FnOnce(&mut Vec<u8>)) -> Bytes {
        let mut out = Vec::with_capacity(HEADER_BYTES + body_bytes);
        header.encode(body_bytes, &mut out);
        write_body(&mut out);
        assert_eq!(out.len(), HEADER_BYTES + body_bytes, "a message's length is computed before it is laid");
        out.into()
    }
}

/// Bytes that came beside a frame and that it may keep from being freed: as many to each of its own ..
const PINNED_RATIO_MAX: usize = 8;
/// .. or so many in all. Below that a copy costs more than it saves.
const PINNED_BYTES_MAX: usize = 8 * 1024;
/// What comes behind a frame above this is moved away from it: a copy of one read's bytes at most.
const LARGE_FRAME_BYTES: usize = 64 * 1024;

/// Cuts what a lane delivers into frames. Holds at most one incomplete frame, and of that only what has arrived.
#[derive(Debug)]
pub struct FrameDecoder {
    buffer: BytesMut,
    /// Bytes of the allocation that the buffer is a part of.
    allocated: usize,
    limit: usize,
    /// Bytes still to come of a frame that was given up.
    to_discard: usize,
}

impl FrameDecoder {
    /// A decoder that refuses frames above `limit` bytes as soon as their length is known.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self { buffer: BytesMut::new(), allocated: 0, limit, to_discard: 0 }
    }

    /// Takes what arrived.
    pub fn extend(&mut self, chunk: &[u8]) {
        self.reserve(chunk.len());
        self.append(chunk);
    }

    /// Takes what arrived together in several pieces. The frames in them share one allocation, no larger than it has to
    /// be.
    pub fn extend_chunks(&mut self, chunks: &[Bytes]) {
        self.reserve(chunks.iter().map(Bytes::len).sum());
        for chunk in chunks {
            self.append(chunk);
        }
    }

    fn append(&mut self, chunk: &[u8]) {
        let discarded = self.to_discard.min(chunk.len());
        self.to_discard -= discarded;
        self.buffer.extend_from_slice(&chunk[discarded..]);
    }

    /// Room for so many bytes more, and at once for all of a frame that has begun, so that it is not moved as it grows.
    fn reserve(&mut self, bytes: usize) {
        let bytes = bytes.saturating_sub(self.to_discard);
        if self.buffer.capacity() - self.buffer.len() >= bytes {
            return;
        }
        let rest = self.partial_frame_bytes().map_or(0, |frame_bytes| frame_bytes - self.buffer.len());
        // Not `reserve`: it makes a buffer twice as large as it was, and never smaller than its first.
        let mut buffer = BytesMut::with_capacity(self.buffer.len() + bytes.max(rest));
        buffer.extend_from_slice(&self.buffer);
        self.allocated = buffer.capacity();
        self.buffer = buffer;
    }

    /// The next whole frame, when there is one.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, WireError> {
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

    /// Cuts the first frame off. A request of a hundred bytes that waits for a silent peer must not keep the megabytes
    /// that came beside it, for nobody has counted those.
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
            // What comes behind it moves, or would keep it; and an emptied buffer would for as long as nothing comes.
            let rest = BytesMut::from(&self.buffer[frame_bytes..]);
            self.allocated = rest.capacity();
            let mut frame = std::mem::replace(&mut self.buffer, rest);
            frame.truncate(frame_bytes);
            return frame.freeze();
        }
        self.buffer.split_to(frame_bytes).freeze()
    }

    /// The bytes of the frame that has begun and is not whole, once its length is known: what it will take.
    #[must_use]
    pub fn partial_frame_bytes(&self) -> Option<usize> {
        let length = self.buffer.get(..LENGTH_BYTES)?.get_u32();
        // One above the limit is an error of `next_frame`, and gets no room.
        let frame_bytes = LENGTH_BYTES + usize::try_from(length).ok().filter(|length| *length <= self.limit)?;
        (self.buffer.len() < frame_bytes).then_some(frame_bytes)
    }

    /// Gives up the frame that has begun, and holds nothing of it any more: the rest is passed over as it comes. None,
    /// and nothing is given up, while its header has not arrived.
    pub fn discard_partial(&mut self) -> Result<Option<Header>, WireError> {
        let (Some(frame_bytes), Some(front)) = (self.partial_frame_bytes(), self.buffer.get(..HEADER_BYTES)) else {
            return Ok(None);
        };
        let header = Header::decode(&mut &front[..])?;
        self.to_discard = frame_bytes - self.buffer.len();
        self.buffer = BytesMut::new();
        Ok(Some(header))
    }

    /// Bytes that it keeps from others.
    #[cfg(test)]
    pub(super) fn buffer_bytes(&self) -> usize {
        self.buffer.capacity()
    }

    /// Whether the stream stopped inside a frame.
    #[must_use]
    pub fn is_mid_frame(&self) -> bool {
        !self.buffer.is_empty() || self.to_discard > 0
    }
}
