//! The records that [`Control`](super::Control) keeps in the data directory.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::epoch::{EpochRecordKind, EpochRecords};
use crate::formats::FormatMismatch;
use crate::wire::WireError;

named_enum! {
    /// The key of a record. The names are part of the disk format.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
    pub enum ControlRecord {
        /// The cluster's definition, with the current members and layout. A node is a member once it has this.
        Spec = "cluster-spec",
        /// The cluster metadata.
        Metadata = "cluster-metadata",
        /// The sources of the quarantine.
        Sources = "rejoin-sources",
        /// An empty record that commits a leaving node to its removal.
        FeedClosed = "feed-closed",
        /// The state of the purge tracker.
        Purge = "purge-epoch",
        /// Whether the disk is known to hold all acknowledged writes.
        Verification = "verification",
        /// The epochs of this disk.
        DiskEpochs = "disk-epochs",
        /// The latest disk epochs of the other members.
        PeerDiskEpochs = "peer-disk-epochs",
        /// The earlier disk epochs of the other members.
        PeerDiskHistories = "peer-disk-histories",
    }
}

/// Records by their keys.
pub type ControlRecords = BTreeMap<ControlRecord, Bytes>;

/// The reason why a process cannot start from its records. Nothing has changed, and a retry fails too.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// A record is missing or cannot be decoded.
    #[error("{0}")]
    Malformed(String),
    /// The cluster has a format level that this release does not support.
    #[error(transparent)]
    Unsupported(#[from] FormatMismatch),
}

impl From<WireError> for RecordError {
    fn from(error: WireError) -> Self {
        Self::Malformed(error.to_string())
    }
}

impl From<EpochRecordKind> for ControlRecord {
    fn from(kind: EpochRecordKind) -> Self {
        match kind {
            EpochRecordKind::Verification => Self::Verification,
            EpochRecordKind::History => Self::DiskEpochs,
            EpochRecordKind::Members => Self::PeerDiskEpochs,
            EpochRecordKind::MemberHistories => Self::PeerDiskHistories,
        }
    }
}

pub(super) fn epoch_records(records: &ControlRecords) -> EpochRecords {
    let record = |kind: EpochRecordKind| records.get(&kind.into()).cloned();
    EpochRecords {
        verification: record(EpochRecordKind::Verification),
        history: record(EpochRecordKind::History),
        members: record(EpochRecordKind::Members),
        member_histories: record(EpochRecordKind::MemberHistories),
    }
}
