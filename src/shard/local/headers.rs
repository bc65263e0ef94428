//! Heads in place of large copies: what replicas send when the coordinator has the values already, and the fetching of
//! values that it turns out to lack.
//!
//! A read of a large item that R replicas hold then moves the item once, from the coordinator's own disk. A replica
//! that sends a head has verified the values behind it when it stored or read them last (I4). Once it has met
//! damage it says "unreadable" here too; and asked for values that have rotted since, it takes its head back.
//!
//! A node's own copy may be a head as well, which the storage has in memory (`Storage::cached_header`). That is all
//! that a write needs which replaces every value, and all that a peer needs who asked for a head. Whatever keeps or
//! shows a value reads the copy.
//!
//! The hash of the trees stays one of the whole record, and is kept beside the head. A hash of the header alone
//! would not detect a corrupt value.

use quorate_protocol::coordinator::ReplicaRead;
use quorate_protocol::types::{Address, WriteId};
use quorate_protocol::version::{ConflictPolicy, Dot, ItemHeader, Siblings, Version};
use quorate_protocol::wire::Header;

/// How much of its copy a replica is to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ReadDetail {
    /// All of it.
    Full,
    /// All of it, or the head when it is large.
    HeaderIfLarge,
    /// These versions.
    Versions(Vec<Dot>),
    /// All of it or the head, with what is known of a write that is to replace it.
    PreRead {
        /// That write.
        write_id: WriteId,
        /// The head will do where it is large.
        allows_header: bool,
    },
}

impl ReadDetail {
    /// Whether the head of a large item is answer enough.
    pub(crate) const fn allows_header(&self) -> bool {
        matches!(self, Self::HeaderIfLarge | Self::PreRead { allows_header: true, .. })
    }

    /// What a request asks for.
    pub(crate) fn from_request(header: &Header, wanted: Vec<Dot>) -> Self {
        match (wanted.is_empty(), header.wants_header_only()) {
            (false, _) => Self::Versions(wanted),
            (true, true) => Self::HeaderIfLarge,
            (true, false) => Self::Full,
        }
    }
}

/// Takes a head. One that does not decode, or whose empty values do not match their checksums, is no answer (I5).
pub(crate) fn decode_header_reply(
    address: &Address,
    item_header: &bytes::Bytes,
    unverified: bool,
    trusted: bool,
) -> ReplicaRead {
    let Ok(item_header) = ItemHeader::decode(item_header) else { return ReplicaRead::Unknown };
    let (item, missing) = item_header.into_parts();
    if trusted {
        return ReplicaRead::Full { item, unverified };
    }
    let intact =
        item.versions().iter().all(|version| missing.contains(&version.dot) || version.has_valid_checksum(address));
    if intact { ReplicaRead::Header { item, missing_values: missing, unverified } } else { ReplicaRead::Unknown }
}

/// Whether no value of `ours` is left when `theirs` is joined to it.
pub(crate) fn replaces_values(theirs: &Siblings, ours: &Siblings, initial_policy: ConflictPolicy) -> bool {
    // Between last writes the stamps decide, whatever the past says.
    let is_lww = |version: &Version| version.policy(initial_policy) == ConflictPolicy::LastWriterWins;
    let is_new = |version: &Version| !ours.knows(version.dot);
    let new_versions = || theirs.versions().iter().filter(|version| is_lww(version) && is_new(version));
    let loses =
        |version: &Version| !is_lww(version) || new_versions().any(|new| new.precedence() > version.precedence());
    ours.versions().iter().all(|version| version.tombstone || theirs.has_replaced(version.dot) && loses(version))
}
