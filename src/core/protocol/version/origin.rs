//! The client's write behind a version: its write ID, checksum and fingerprint, for I3 (retries are idempotent).

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3Default;

use super::Version;
use crate::types::{Address, Expiry, Hlc, WriteId};

/// The bits of a [`RequestFingerprint`] that hold its mark.
const MARK_BITS: u64 = 0xffff << 48;
const MARK_PUT: u64 = 0xf9a1 << 48;
const MARK_UPDATE: u64 = 0xf9a2 << 48;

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
    /// The kind of the write. Always [`OriginKind::Unknown`] in the reply to a client's read.
    pub kind: OriginKind,
}

/// The kind of the write that created a version, as coordinators record it from format level 5 on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OriginKind {
    /// A write from before that level, a write to a linearizable item, or an update without a hash.
    Unknown,
    /// A put, whose attempts all have the same value.
    Put,
    /// An update of a record, whose attempts each derive their value from a new read.
    Update {
        /// The hash of the changes, which is the same in all attempts.
        changes_hash: u64,
    },
    /// A delete.
    Delete {
        /// The latest write time that the delete has seen. It removes the attributes of a record up to that time, even
        /// if a concurrent update has copied them: I49 (updates keep deletes).
        seen_until: Hlc,
    },
}

impl WriteOrigin {
    /// Creates the origin of a write that has no context and no preserved time.
    #[must_use]
    pub const fn new(write_id: WriteId, checksum: u64) -> Self {
        Self { write_id, checksum, context_hash: 0, preserved_time: None, kind: OriginKind::Unknown }
    }

    /// Returns the fingerprint that distinguishes a retry of this write from another request with the same write ID.
    #[must_use]
    pub const fn fingerprint(&self) -> RequestFingerprint {
        let unmarked = RequestFingerprint::new(self.checksum, self.context_hash);
        match self.kind {
            OriginKind::Unknown => unmarked,
            OriginKind::Put | OriginKind::Delete { .. } => RequestFingerprint(MARK_PUT | unmarked.0 & !MARK_BITS),
            OriginKind::Update { changes_hash } => RequestFingerprint(MARK_UPDATE | changes_hash & !MARK_BITS),
        }
    }

    /// Returns whether two writes have the same write ID and checksum, in which case a read shows only one of them.
    #[must_use]
    pub fn is_same_value(&self, other: &Self) -> bool {
        self.write_id == other.write_id && self.checksum == other.checksum
    }
}

/// A hash that distinguishes a retry of a write from a different request that reuses its write ID.
///
/// ```text
///   put or delete   mark u16 | 32 bits of the value's checksum | hash of the client's causal context u16
///   update          mark u16 | 48 bits of the hash of its changes
///   unknown kind    48 bits of the value's checksum | hash of the client's causal context u16
/// ```
///
/// It is only compared between writes of one item that have the same write ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestFingerprint(u64);

impl RequestFingerprint {
    /// Creates the fingerprint of a write of unknown kind from its value checksum and its
    /// [`CausalContext::fingerprint`](super::CausalContext::fingerprint).
    #[must_use]
    pub const fn new(checksum: u64, context_hash: u16) -> Self {
        Self(checksum & !0xffff | context_hash as u64)
    }

    raw_conversions!(from_bits, to_bits, u64);

    /// Returns whether the value checksums in two fingerprints match, ignoring the contexts.
    #[must_use]
    pub fn is_same_value(self, other: Self) -> bool {
        ((self.0 ^ other.0) & !MARK_BITS) >> 16 == 0
    }

    /// Returns whether two fingerprints can be of the same put, whose first attempt may have had no mark.
    #[must_use]
    pub fn is_same_put(self, other: Self) -> bool {
        (self.0 ^ other.0) & !MARK_BITS == 0
    }

    /// Returns whether `earlier` can be an attempt of the update with this fingerprint. One without a mark always can.
    #[must_use]
    pub fn may_be_same_update(self, earlier: Self) -> bool {
        self == earlier || !matches!(earlier.0 & MARK_BITS, MARK_PUT | MARK_UPDATE)
    }
}

impl Version {
    /// Returns the fingerprint that distinguishes a retry of this write from another request with the same write ID.
    #[must_use]
    pub const fn fingerprint(&self) -> RequestFingerprint {
        self.origin.fingerprint()
    }

    /// Returns whether two versions come from the same write, which happens if several owners coordinated it.
    #[must_use]
    pub fn is_duplicate_of(&self, other: &Self) -> bool {
        self.origin.write_id == other.origin.write_id && self.fingerprint().is_same_put(other.fingerprint())
    }

    /// Returns the write time that users and data models see.
    ///
    /// A client can supply this time, so replication must never depend on it and uses [`Version::hlc`] instead.
    #[must_use]
    pub fn write_time(&self) -> Hlc {
        self.origin.preserved_time.unwrap_or(self.hlc)
    }

    /// Returns the latest write time that a delete sees by replacing this version. For a tombstone, that is the time
    /// that its own delete has seen.
    #[must_use]
    pub fn latest_write(&self) -> Hlc {
        if let OriginKind::Delete { seen_until } = self.origin.kind { seen_until } else { self.write_time() }
    }

    /// Returns the write time up to which this version deletes the attributes of its siblings, if it deletes any.
    pub(super) fn deleted_until(&self) -> Option<Hlc> {
        let OriginKind::Delete { seen_until } = self.origin.kind else { return None };
        (seen_until > Hlc::ZERO).then_some(seen_until)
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
