//! Encoding of message bodies. A message's length is computed by encoding it into a counting sink, so its layout is
//! defined only once.

use bytes::Bytes;

use crate::types::Address;

/// A wire message with a hand-written binary encoding.
pub trait Body {
    /// Appends the encoded message to `out`.
    fn encode(&self, out: &mut impl Sink);

    /// Returns the encoded length in bytes, without copying any data.
    fn body_bytes(&self) -> usize {
        let mut length = ByteCounter(0);
        self.encode(&mut length);
        length.0
    }

    /// Encodes the message into a new buffer of exactly the right size.
    fn to_body(&self) -> Bytes {
        let mut out = Vec::with_capacity(self.body_bytes());
        self.encode(&mut out);
        out.into()
    }
}

/// A destination for encoded message bytes. It replaces `bytes::BufMut`, which cannot be implemented without `unsafe`.
pub trait Sink {
    /// Appends raw bytes.
    fn put_slice(&mut self, bytes: &[u8]);

    /// Appends one byte.
    fn put_u8(&mut self, number: u8) {
        self.put_slice(&number.to_be_bytes());
    }

    /// Appends a big-endian `u16`.
    fn put_u16(&mut self, number: u16) {
        self.put_slice(&number.to_be_bytes());
    }

    /// Appends a big-endian `u32`.
    fn put_u32(&mut self, number: u32) {
        self.put_slice(&number.to_be_bytes());
    }

    /// Appends a big-endian `u64`.
    fn put_u64(&mut self, number: u64) {
        self.put_slice(&number.to_be_bytes());
    }

    /// Appends a big-endian `u128`.
    fn put_u128(&mut self, number: u128) {
        self.put_slice(&number.to_be_bytes());
    }
}

impl Sink for Vec<u8> {
    #[inline]
    fn put_slice(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

/// A [`Sink`] that only counts the bytes written to it.
struct ByteCounter(usize);

impl Sink for ByteCounter {
    #[inline]
    fn put_slice(&mut self, bytes: &[u8]) {
        self.0 += bytes.len();
    }
}

/// A body that is already encoded.
impl Body for Bytes {
    fn encode(&self, out: &mut impl Sink) {
        out.put_slice(self);
    }

    fn to_body(&self) -> Bytes {
        self.clone()
    }
}

impl Body for Address {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u8(u8::try_from(self.table().as_bytes().len()).unwrap_or(u8::MAX));
        out.put_slice(self.table().as_bytes());
        put_bytes_u16(out, self.key());
        put_bytes_u16(out, self.sort());
    }
}

pub(super) fn put_bytes_u16(out: &mut impl Sink, bytes: &[u8]) {
    out.put_u16(u16::try_from(bytes.len()).expect("key limits keep the length within a u16"));
    out.put_slice(bytes);
}

pub(super) fn put_bytes_u32(out: &mut impl Sink, bytes: &[u8]) {
    out.put_u32(u32::try_from(bytes.len()).expect("the frame limit keeps the length within a u32"));
    out.put_slice(bytes);
}
