//! Marks: what tells the retry of a write from its write id used again.

use super::Dot;
use crate::types::WriteId;

/// A short fingerprint of the request that a write came from: 48 bits of its value's checksum, 16 of the context that
/// its client sent.
///
/// A retry repeats its request, so it has the same mark. An id that names another value, or the same value over a newer
/// state of the item, has another one, and is another write: two of them are no twins, whatever their ids say. The
/// mark decides nothing on its own, only between writes of one item that have one 128-bit id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestFingerprint(u64);

impl RequestFingerprint {
    /// Of a write that was logged before there were marks: it may be any request with its id.
    pub const UNKNOWN: Self = Self(0);

    /// Of a write with this checksum, whose client sent a context with this fingerprint
    /// ([`CausalContext::fingerprint`](super::CausalContext::fingerprint)).
    #[must_use]
    pub const fn new(checksum: u64, context_hash: u16) -> Self {
        Self(checksum & !0xffff | context_hash as u64)
    }

    /// The mark with these bits.
    #[must_use]
    pub const fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    /// Its bits.
    #[must_use]
    pub const fn to_bits(self) -> u64 {
        self.0
    }

    /// Whether both may come from one request.
    #[must_use]
    pub fn is_same_request(self, other: Self) -> bool {
        self == other || self == Self::UNKNOWN || other == Self::UNKNOWN
    }

    /// Whether both may have one value.
    #[must_use]
    pub fn is_same_value(self, other: Self) -> bool {
        self.0 >> 16 == other.0 >> 16 || self == Self::UNKNOWN || other == Self::UNKNOWN
    }
}

/// What a write id was used for, as replicas tell it each other: a retry of the write is known by it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteIdUse {
    /// The client's name for the write.
    pub write_id: WriteId,
    /// The dot that it got.
    pub dot: Dot,
    /// Of its request.
    pub fingerprint: RequestFingerprint,
    /// Hash of the item's key.
    pub key_hash: u64,
}
