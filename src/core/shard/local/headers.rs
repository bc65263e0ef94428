//! Header-only reads: a replica sends just the header of a large item, and the coordinator fetches any values that it
//! lacks.
//!
//! If R replicas agree, the values are read only once, from the coordinator's own disk. A replica that sends a header
//! verified the values when it last stored or read them (I4). Once it has detected corruption, it replies to header
//! reads with "unreadable" too. If the values turn out to be corrupt when they are fetched, its header no longer
//! counts.
//!
//! A local read can also use a header that the storage has cached (`Storage::cached_header`). That suffices for a write
//! that replaces every value and for a peer that requested a header. Any operation that keeps or returns a value reads
//! the full record.
//!
//! Merkle trees hash the full record, so that hash is cached with the header. A hash of the header alone would not
//! detect a corrupt value.

use quorate_protocol::types::{Address, WriteId};
use quorate_protocol::version::{ConflictPolicy, Dot, ItemHeader, Siblings, Version};
use quorate_protocol::wire::Header;

use crate::quorum::ReplicaRead;

/// The part of an item that a replica returns for a read: everything, only the header, or selected versions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ReadDetail {
    /// The complete item.
    Full,
    /// Requests the complete item if it is small, and only its version metadata if it is large.
    HeaderIfLarge,
    /// Requests only the versions of the item that the listed dots identify.
    Versions(Vec<Dot>),
    /// Requests what a coordinator needs before a write: the item or just its version metadata, and any earlier
    /// attempts of that write that the replica has logged.
    PreRead {
        /// The ID of the write whose earlier attempts are requested.
        write_id: WriteId,
        /// Whether the replica may omit the values of a large item and return only the version metadata.
        allows_header: bool,
    },
}

impl ReadDetail {
    /// Returns whether the replica may reply with only the header of a large item.
    pub(crate) const fn allows_header(&self) -> bool {
        matches!(self, Self::HeaderIfLarge | Self::PreRead { allows_header: true, .. })
    }

    /// Determines which parts of an item to return, from a read request's header flags and the dots that it lists.
    pub(crate) fn from_request(header: &Header, wanted: Vec<Dot>) -> Self {
        match (wanted.is_empty(), header.wants_header_only()) {
            (false, _) => Self::Versions(wanted),
            (true, true) => Self::HeaderIfLarge,
            (true, false) => Self::Full,
        }
    }
}

/// Decodes a replica's read reply that carries an item's version metadata in place of the full item. The replica's copy
/// counts as unknown if the metadata is malformed, or if a version with an empty value fails its checksum (I5).
pub(crate) fn decode_header_reply(address: &Address, item_header: &bytes::Bytes, unverified: bool) -> ReplicaRead {
    let Ok(item_header) = ItemHeader::decode(item_header) else { return ReplicaRead::Unknown };
    let (item, missing) = item_header.into_parts();
    let intact =
        item.versions().iter().all(|version| missing.contains(&version.dot) || version.has_valid_checksum(address));
    if intact { ReplicaRead::Header { item, missing_values: missing, unverified } } else { ReplicaRead::Unknown }
}

/// Returns whether merging `theirs` into `ours` replaces every value of `ours`.
pub(crate) fn replaces_values(theirs: &Siblings, ours: &Siblings, initial_policy: ConflictPolicy) -> bool {
    // Between last-writer-wins versions, timestamps decide regardless of the version vectors.
    let is_lww = |version: &Version| version.policy(initial_policy) == ConflictPolicy::LastWriterWins;
    let is_new = |version: &Version| !ours.knows(version.dot);
    let new_versions = || theirs.versions().iter().filter(|version| is_lww(version) && is_new(version));
    let loses =
        |version: &Version| !is_lww(version) || new_versions().any(|new| new.precedence() > version.precedence());
    ours.versions().iter().all(|version| version.tombstone || theirs.has_replaced(version.dot) && loses(version))
}
