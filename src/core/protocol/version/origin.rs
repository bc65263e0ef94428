//! The client's write behind a version: its write ID, checksum and fingerprint, for I3 (retries are idempotent).

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3Default;

use super::Version;
use crate::types::{Address, Expiry, Hlc, WriteId};

/// The client's write that created a version. A retry gets a dot of its own, but has the same write ID and fingerprint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteOrigin {
    /// The client's ID for the write, shared by all retries.
    pub write_id: WriteId,
    /// The end-to-end [`checksum`] of the write, computed where the value entered the system.
    pub checksum: u64,
    /// The [hash](super::CausalContext::fingerprint) of the causal context that the client sent with the write.
    pub context_hash: u16,
    /// The time of the original write, if this version was imported or restored, or if its revision is far in the
    /// future. See [`Version::write_time`].
    pub preserved_time: Option<Hlc>,
}

impl WriteOrigin {
    /// Creates the origin of a write that has no context and no preserved time.
    #[must_use]
    pub const fn new(write_id: WriteId, checksum: u64) -> Self {
        Self { write_id, checksum, context_hash: 0, preserved_time: None }
    }

    /// Returns whether two writes have the same write ID and checksum, in which case a read shows only one of them.
    #[must_use]
    pub fn is_same_value(&self, other: &Self) -> bool {
        self.write_id == other.write_id && self.checksum == other.checksum
    }
}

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

    raw_conversions!(from_bits, to_bits, u64);

    /// Returns whether the value checksums in two fingerprints match, ignoring the contexts.
    #[must_use]
    pub fn is_same_value(self, other: Self) -> bool {
        self.0 >> 16 == other.0 >> 16
    }
}

impl Version {
    /// Returns the fingerprint that distinguishes a retry of this write from another request with the same write ID.
    #[must_use]
    pub const fn fingerprint(&self) -> RequestFingerprint {
        RequestFingerprint::new(self.origin.checksum, self.origin.context_hash)
    }

    /// Returns whether two versions come from the same write, which happens if several owners coordinated it.
    #[must_use]
    pub fn is_duplicate_of(&self, other: &Self) -> bool {
        self.origin.write_id == other.origin.write_id && self.fingerprint() == other.fingerprint()
    }

    /// Returns the write time that users and data models see.
    ///
    /// A client can supply this time, so replication must never depend on it and uses [`Version::hlc`] instead.
    #[must_use]
    pub fn write_time(&self) -> Hlc {
        self.origin.preserved_time.unwrap_or(self.hlc)
    }

    /// Returns whether the version matches its end-to-end checksum for `address`.
    #[must_use]
    pub fn has_valid_checksum(&self, address: &Address) -> bool {
        // An expired value keeps its checksum, which identifies retries of its write.
        let has_lost_value = self.tombstone && self.lifetime.expires_at != Expiry::NEVER;
        has_lost_value || self.origin.checksum == checksum(address, self.origin.write_id, self.tombstone, &self.value)
    }
}

/// Computes a write's end-to-end checksum: XXH3-64 of the length-prefixed address parts, write ID, tombstone flag and
/// value.
///
/// It detects corruption in transit and on disk. Protection against tampering is left to mutual TLS.
#[must_use]
pub fn checksum(address: &Address, write_id: WriteId, tombstone: bool, value: &[u8]) -> u64 {
    let part = |bytes: &Bytes| u16::try_from(bytes.len()).unwrap_or(u16::MAX).to_be_bytes();
    let mut hash = Xxh3Default::new();
    for bytes in [address.table().as_bytes(), address.key(), address.sort()] {
        hash.update(&part(bytes));
        hash.update(bytes);
    }
    hash.update(&write_id.as_u128().to_be_bytes());
    hash.update(&[u8::from(tombstone)]);
    hash.update(value);
    hash.digest()
}
