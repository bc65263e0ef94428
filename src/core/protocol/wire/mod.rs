//! The wire protocol: frames and the messages that they carry. See `src/docs/internals/formats.md` for an overview.
//!
//! A long-lived QUIC stream carries a sequence of frames:
//!
//! ```text
//!   len u32 | version u8 | kind u8 | flags u16 | correlation u64 | budget_ms u32
//!           | layout number u32 | layout hash u64 | purge epoch u32 | body
//! ```
//!
//! `len` counts the bytes that follow it. Client requests and replication messages are on the hot path and encoded by
//! hand; control messages use serde and postcard. Every decoder checks lengths against the remaining input before
//! allocating, rejects trailing bytes and never panics. `tests/fuzz.rs` fuzzes each message family.

mod activity;
mod backup;
mod body;
mod changes;
mod codec;
mod control;
mod exchange;
mod failure;
mod fault;
mod frame;
mod inspection;
mod kind;
mod message;
mod pre_read;
mod range;
mod replica_config;
mod replica_health;
mod replication;
mod request;
pub(crate) mod sections;
mod snapshot;
mod stats;
mod status;
mod trace;
mod update;
mod usage;
mod vote;
mod witness;

pub use activity::{
    ClientInterface, DynamoDbCounts, NodeActivity, RequestCounts, RequestOutcome, RequestSample, SAMPLE_INTERVAL,
    SAMPLES_MAX,
};
pub use backup::{BackupQuality, BackupStatus, RecordBackupRequest};
pub use body::{Body, Sink};
pub use changes::{
    CHANGES_WAIT_MAX, ChangesReply, ChangesRequest, FeedMembers, LogEntry, LogPosition, LogStart, LogStatus, LogTime,
    LoggedState,
};
pub use codec::{PROTOCOL_VERSION, PROTOCOL_VERSION_MIN, WireError};
pub use control::{
    AbsentMember, ClusterSpec, CompactRequest, CompactionProgress, CopyRole, CreateRequest, DiskEpoch, EpochCheck,
    EpochCheckReply, Hello, JoinRequest, LayoutChange, NodeDetails, NodeMoves, NodeState, PartitionCopy, ProcessId,
    ReachRequest, ReachTarget, RejoinReply, RekeyRequest, RevokedNodes, TableAdminCheck, TableChange, TableRecord,
    ViewReply, ViewWithLayout, decode_control, encode_control,
};
pub use exchange::{
    BulkRepair, CompareReply, CompareRequest, DiffReply, DiffRequest, KeysReply, PageReply, PageRequest, PageStatus,
    ReplicaVotes,
};
pub use failure::{Failure, FailureCause, FailureCode};
pub use fault::{NodeComponent, NodeFault};
pub use frame::{Frame, FrameDecoder, HEADER_BYTES, Header};
pub use inspection::{InspectReply, InspectRequest, InspectResult};
pub use kind::{AccessRule, Kind, SenderRole};
pub use message::{Reply, Request, RequestBody};
pub use pre_read::{OfferBasis, OfferRequest, PreReadReply, PreReadRequest, USES_MAX};
pub use range::{
    Cursor, CursorError, EncodedItems, EncodedPage, RANGE_BYTES_MAX, RANGE_ITEMS_MAX, RangeDigestReply,
    RangeDigestRequest, RangeReply, RangeRequest,
};
pub use replica_config::{ReplicaConfigReply, ReplicaConfigRequest};
pub use replica_health::{LOST_ITEMS_PAGE_MAX, ReplicaHealth};
pub use replication::{HintRequest, MergeReplies, MergeReply, MergeRequest, ReadReply, ReadRequest, ReadResult};
pub use request::{
    GetReply, GetRequest, PutReply, PutRequest, ScanReply, ScanRequest, ScannedItem, ShortScanReply, StoredCopies,
    StoredCopy, WriteMode,
};
pub use snapshot::{
    ClusterSnapshot, HeldCopy, HoldOutcome, HoldReply, HoldRequest, HoldStep, HolderSet, PIN_LEASE, PIN_READ_KEYS_MAX,
    PinAction, PinAddress, PinToken, PinnedRecord, SnapshotClass, SnapshotRequest,
};
pub use stats::{HistogramBucket, NodeStatsReply, OperationCounts, ShardStatsReply, buckets_of};
pub use status::{
    ChunkUsage, ClientCertificate, ExpiringCredentials, FeedUsage, InodeUsage, NodeFormats, NodeHealth,
    NodePerformance, NodeStatus, PeerStatus, PurgeSummary, REJECTION_EXPIRY, RejectedPeer, RejectionReason,
};
pub use trace::{
    Gathered, HotKeys, KeyLoad, Load, PartitionLoad, RemoteSpan, RequestId, RequestTrace, Step, TRACES_MAX,
    TraceFilter, TraceQuery, TraceSpan,
};
pub use update::{Decision, ITEM_WAIT_MAX, UpdateReply, UpdateRequest, WaitRequest, WritePurpose};
pub use usage::{
    EmptyCopies, LISTED_BUCKETS_MAX, ListedTable, ScanQuorum, TABLE_LIST_TIMEOUT, TableListing, UsageRequest,
    decode_usage_reply,
};
pub use vote::{PeekRequest, PrepareRequest, Vote};
pub use witness::{WitnessReply, WitnessRequest};

#[cfg(test)]
mod tests;

/// Runs the message decoders on `body` and returns how many accepted it. Tests use this to check that no input causes a
/// panic.
pub fn decode_any(body: &bytes::Bytes) -> usize {
    use crate::version::{ItemHeader, Siblings};
    [
        GetRequest::decode(body.clone()).is_ok(),
        GetReply::decode(body.clone()).is_ok(),
        PutRequest::decode(body.clone()).is_ok(),
        PutReply::decode(body.clone()).is_ok(),
        UpdateRequest::decode(body.clone()).is_ok(),
        UpdateReply::decode(body.clone()).is_ok(),
        PeekRequest::decode(body.clone()).is_ok(),
        PrepareRequest::decode(body.clone()).is_ok(),
        Vote::decode(body.clone()).is_ok(),
        ScanRequest::decode(body.clone()).is_ok(),
        ScanReply::decode(body.clone()).is_ok(),
        ChangesRequest::decode(body.clone()).is_ok(),
        ChangesReply::decode(body.clone()).is_ok(),
        UsageRequest::decode(body.clone()).is_ok(),
        decode_usage_reply(body).is_ok(),
        InspectRequest::decode(body.clone()).is_ok(),
        InspectReply::decode(body.clone()).is_ok(),
        ReadRequest::decode(body.clone()).is_ok(),
        ReadReply::decode(body.clone()).is_ok(),
        PreReadRequest::decode(body.clone()).is_ok(),
        PreReadReply::decode(body.clone()).is_ok_and(|reply| ReadReply::decode(reply.read).is_ok()),
        OfferRequest::decode(body.clone()).is_ok(),
        ItemHeader::decode(body).is_ok(),
        MergeRequest::decode(body.clone()).is_ok_and(|merge| Siblings::decode(&merge.record).is_ok()),
        MergeReplies::decode(body.clone()).is_ok(),
        HintRequest::decode(body.clone()).is_ok_and(|hint| Siblings::decode(&hint.record).is_ok()),
        WitnessRequest::decode(body.clone()).is_ok(),
        WitnessReply::decode(body.clone()).is_ok(),
        CompareRequest::decode(body.clone()).is_ok(),
        CompareReply::decode(body.clone()).is_ok(),
        DiffRequest::decode(body.clone()).is_ok(),
        DiffReply::decode(body.clone()).is_ok(),
        BulkRepair::decode(body.clone()).is_ok(),
        PageRequest::decode(body.clone()).is_ok(),
        PageReply::decode(body.clone()).is_ok(),
        ReplicaConfigRequest::decode(body.clone()).is_ok(),
        ReplicaConfigReply::decode(body.clone()).is_ok(),
        RangeRequest::decode(body.clone()).is_ok(),
        RangeReply::decode(body.clone()).is_ok(),
        RangeDigestRequest::decode(body.clone()).is_ok(),
        RangeDigestReply::decode(body.clone()).is_ok(),
        Hello::decode(body).is_ok(),
        decode_control::<NodeState>(body, "state").is_ok(),
        decode_control::<RekeyRequest>(body, "rekey").is_ok(),
        decode_control::<RecordBackupRequest>(body, "backup").is_ok(),
        decode_control::<ViewWithLayout>(body, "view").is_ok(),
        decode_control::<crate::access::AccessPolicy>(body, "access policy").is_ok(),
        NodeStatus::decode(body).is_ok(),
        decode_control::<CreateRequest>(body, "create").is_ok(),
        decode_control::<JoinRequest>(body, "join").is_ok(),
        decode_control::<LayoutChange>(body, "change").is_ok(),
        decode_control::<NodeActivity>(body, "activity").is_ok(),
        decode_control::<NodeStatsReply>(body, "stats").is_ok(),
        decode_control::<NodeMoves>(body, "moves").is_ok(),
        decode_control::<crate::settings::SettingsChange>(body, "settings").is_ok(),
        decode_control::<crate::access::Quotas>(body, "quotas").is_ok(),
        decode_control::<Vec<crate::access::QuotaStatus>>(body, "quota usage").is_ok(),
        decode_control::<crate::purge::PurgeGossip>(body, "purge gossip").is_ok(),
        decode_control::<Vec<RemoteSpan>>(body, "timings").is_ok(),
        decode_control::<TraceQuery>(body, "trace query").is_ok(),
        decode_control::<SnapshotRequest>(body, "snapshot request").is_ok(),
        decode_control::<ClusterSnapshot>(body, "snapshot").is_ok(),
        decode_control::<HoldReply>(body, "hold").is_ok(),
        decode_control::<Failure>(body, "error").is_ok(),
    ]
    .into_iter()
    .filter(|understood| *understood)
    .count()
}
