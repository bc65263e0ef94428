//! Request fingerprints, which distinguish the retry of a write from another request that reuses its write ID.

/// A hash that distinguishes a retry of a write from a different request that reuses its write ID. It has 48 bits of
/// the value's checksum and 16 bits of a hash of the client's causal context.
///
/// It is only compared between writes of one item that have the same write ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestFingerprint(u64);

impl RequestFingerprint {
    /// Creates the fingerprint of a write from its value checksum and its
    /// [`CausalContext::fingerprint`](super::CausalContext::fingerprint).
    #[must_use]
    pub const fn new(checksum: u64, context_hash: u16) -> Self {
        Self(checksum & !0xffff | context_hash as u64)
    }

    /// Wraps a raw fingerprint.
    #[must_use]
    pub const fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    /// Returns the raw fingerprint.
    #[must_use]
    pub const fn to_bits(self) -> u64 {
        self.0
    }

    /// Returns whether the value checksums in two fingerprints match, ignoring the contexts.
    #[must_use]
    pub fn is_same_value(self, other: Self) -> bool {
        self.0 >> 16 == other.0 >> 16
    }
}
