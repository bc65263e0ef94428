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
use crate::types::alignment::{DIRECT_BYTES_MIN, aligned_buffer};

/// The size of a frame header in bytes, including the length field.
pub const HEADER_BYTES: usize = 36;
/// The size of a frame's length field, whose value excludes the field itself.
const LENGTH_BYTES: usize = 4;

/// The mask of the flags that a receiver must understand. Other unknown flags may be ignored.
const FLAGS_CRITICAL: u16 = 0xc000;
/// On an `Update`: [`ReceiptKey::Caller`].
const FLAG_MATCH_CALLER: u16 = 16;

/// On an `Accept`: [`WritePurpose::FreeSpace`].
const FLAG_FREES_SPACE: u16 = 256;

/// Defines each flag's bit, the method of [`Header`] that tests it, and the method that sets it.
macro_rules! flags {
    ($($(#[$doc:meta])* $flag:ident = $bit:literal: $test:ident, $set:ident;)*) => {
        $(const $flag: u16 = $bit;)*

        impl Header {$(
            $(#[$doc])*
            #[must_use]
            pub const fn $test(&self) -> bool {
                self.flags & $flag != 0
            }

            #[doc = concat!("Sets the flag that [`Self::", stringify!($test), "`] tests.")]
            #[must_use]
            pub const fn $set(mut self) -> Self {
                self.flags |= $flag;
                self
            }
        )*}
    };
}

flags! {
    /// Returns whether a node has forwarded this client request, which must not be forwarded again. On a reply, the
    /// flag means that the request was forwarded.
    FLAG_FORWARDED = 1: forwarded, as_forwarded;

    /// Returns whether the receiver must fsync before it acknowledges, regardless of its durability setting.
    FLAG_FSYNC = 2: wants_fsync, with_fsync;

    /// Returns whether an earlier attempt of this write may have been sent. Every attempt but the first must have the
    /// flag, and its sender must then accept only a reply that has it too. On the reply, the flag confirms that the
    /// write's ID was stored with the item, so that duplicate attempts take no effect (see `version::Receipts`).
    FLAG_REPEAT = 4: is_repeat, as_repeat;

    /// Returns whether a replica may answer this read with only the causal metadata of a large item, because the
    /// coordinator gets the values elsewhere.
    FLAG_HEADER_ONLY = 8: wants_header_only, with_header_only;

    /// Returns whether the request comes from an API of the receiving node, so that no client has chosen a coordinator
    /// for it. The receiver chooses one, even if it is an owner.
    FLAG_UNROUTED = 32: is_unrouted, as_unrouted;

    /// Returns whether a replica may acknowledge this replicated write together with others in one reply.
    FLAG_BATCHED_ACKS = 64: accepts_batched_acks, with_batched_acks;

    /// Returns whether a client's `Hello` opens a session for data requests, even if that is on the control port.
    FLAG_DATA_SESSION = 128: is_data_session, as_data_session;

    /// Returns whether the reply to this scan may omit the tombstones on which its quorum agrees. A backup or a restore
    /// needs them. Other requests ignore the flag.
    FLAG_OMIT_TOMBSTONES = 512: omits_tombstones, without_tombstones;

    /// Returns whether this is an owner's request for a [`ShortScanReply`](super::ShortScanReply), or such a reply.
    FLAG_SHORT_SCAN = 1024: is_short_scan, as_short_scan;

    /// Returns whether this is a `Pong` of a shard whose large requests wait for its links.
    FLAG_BACKLOG = 2048: reports_backlog, with_backlog;

    /// Returns whether this reply to a `Read`, `PreRead`, `RangeDigest` or `Scan` is from an unchecked copy. The flag
    /// has the bit of one that only a `Hello` can have.
    FLAG_UNCHECKED_COPY = 128: is_from_unchecked_copy, as_from_unchecked_copy;

    /// Returns whether this is the `Error` for an `Update` that arrived after its
    /// [`receiver_deadline`](super::UpdateRequest::receiver_deadline). Its sender may have an outdated clock sample.
    FLAG_LATE = 4096: reports_late_arrival, with_late_arrival;

    /// Returns whether this `Get`, `Range` or `Scan` is part of a bulk read, which yields to other requests. The flag
    /// has the bit of one that only an `Error` can have.
    FLAG_BACKGROUND = 4096: is_background, as_background;

    /// Returns the value of [`keeps_expiry`](super::PutRequest::keeps_expiry) for a `Put`.
    FLAG_KEEPS_EXPIRY = 0x2000: keeps_expiry, with_kept_expiry;
}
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

    /// Returns whether the frame has a flag that only requests between nodes may have.
    #[must_use]
    pub const fn has_node_flags(&self) -> bool {
        self.flags & FLAGS_NODES_ONLY != 0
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
            Kind::Put | Kind::Update | Kind::Merge | Kind::Offer | Kind::Prepare | Kind::Accept => {
                reader.address().ok()
            }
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
        self.reserve(missing.unwrap_or(total), chunks.first().map_or(&[], AsRef::as_ref));
        for mut chunk in chunks.iter().map(AsRef::as_ref) {
            if let Some((frame_bytes, missing)) = frame_end
                && let Some(end) = chunk.split_off(..frame_bytes - self.buffer.len())
            {
                self.append(end);
                self.finished = Some(std::mem::take(&mut self.buffer).freeze());
                self.reserve(total - missing, chunk);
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
    /// `next` is the start of those bytes.
    ///
    /// A frame that is large enough for direct I/O ends on a page boundary. A full chunk of an object is the end of its
    /// frame and a whole number of pages, so it also starts on one.
    fn reserve(&mut self, bytes: usize, next: &[u8]) {
        let bytes = bytes.saturating_sub(self.to_discard);
        if self.buffer.capacity() - self.buffer.len() >= bytes {
            return;
        }
        let front = if self.buffer.is_empty() { next.get(self.to_discard..).unwrap_or_default() } else { &self.buffer };
        let frame_bytes = self.declared_bytes(front).unwrap_or(0);
        // `BytesMut::reserve` would double the buffer, and never allocates less than its original capacity.
        let capacity = frame_bytes.max(self.buffer.len() + bytes);
        let mut buffer = match frame_bytes {
            DIRECT_BYTES_MIN.. => aligned_buffer(capacity, frame_bytes),
            _ => BytesMut::with_capacity(capacity),
        };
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
        self.declared_bytes(&self.buffer).filter(|frame_bytes| self.buffer.len() < *frame_bytes)
    }

    /// Returns the total size of the frame that starts with `front`, if that includes the length field.
    fn declared_bytes(&self, front: &[u8]) -> Option<usize> {
        let length = front.get(..LENGTH_BYTES)?.get_u32();
        // Reserve nothing for an oversized frame, which `next_frame` rejects.
        Some(LENGTH_BYTES + usize::try_from(length).ok().filter(|length| *length <= self.limit)?)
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
