//! Frame kinds, and the access rule of each kind.

use crate::access::TableOperation;

/// The role of the remote end of a connection, as given by its certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SenderRole {
    /// A server node that is a member of the cluster.
    Node,
    /// An application that connects with a client certificate.
    Client,
    /// An operator or tool that connects with an administrator certificate.
    Admin,
}

/// The requirement that the sender of a request frame must meet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessRule {
    /// Any valid certificate suffices. The reply describes the cluster, and names no table, bucket or key.
    Authenticated,
    /// Any valid certificate suffices. The reply lists only the tables that the sender may read.
    Filtered,
    /// A client needs a grant on the table that the body names.
    Table(TableOperation),
    /// A client needs `read` access to all tables and buckets.
    ReadEverything,
    /// The sender's certificate must have one of these roles.
    Roles(&'static [SenderRole]),
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $value:literal,)*) => {
        /// The type of message in a frame.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[repr(u8)]
        pub enum Kind {
            $($(#[$doc])* $name = $value,)*
        }

        impl Kind {
            /// Returns the frame kind with this wire value, or `None` if it is unknown.
            #[must_use]
            pub const fn from_u8(value: u8) -> Option<Self> {
                match value {
                    $($value => Some(Self::$name),)*
                    _ => None,
                }
            }

            /// All frame kinds.
            pub const ALL: &[Self] = &[$(Self::$name,)*];
        }
    };
}

kinds! {
    /// The first frame of each direction of a connection.
    Hello = 1,
    /// The reply to a failed request: a [`super::Failure`].
    Error = 2,
    /// Checks whether the remote end is alive.
    Ping = 3,
    /// The reply to a `Ping`.
    Pong = 4,
    /// Asks a peer to compare the write progress of the sender's data directory with what the peer saw earlier, to
    /// detect lost data.
    EpochCheck = 5,
    /// The reply to a disk rollback check, listing the write progress that the peer remembers and the requester's disk
    /// lacks.
    EpochCheckReply = 6,
    /// Announces the sender's current purge epoch and its progress in that epoch: a [`crate::purge::PurgeGossip`].
    /// There is no reply.
    PurgeGossip = 7,
    /// Requests a member's failure detector state for all members.
    Members = 8,
    /// The failure detector state of all members.
    MembersReply = 9,
    /// Requests a node's rebalancing status.
    Moves = 10,
    /// The status of each partition that the node stores: a [`super::NodeMoves`].
    MovesReply = 11,
    /// Requests the settings of all configured tables.
    Tables = 12,
    /// The settings of all configured tables.
    TablesReply = 13,
    /// Changes or removes a table's settings. The reply is a [`Kind::TablesReply`].
    ChangeTable = 14,
    /// Makes an uninitialized node a member of a new cluster.
    Create = 16,
    /// Confirms that the node has become a member.
    Created = 17,
    /// Requests the definition of the node's cluster, including its secret keys.
    State = 18,
    /// The node's identity and cluster spec: a [`super::NodeState`].
    StateReply = 19,
    /// Requests the status of a node and its peers.
    Status = 20,
    /// The status of a node and its peers: a [`super::NodeStatus`].
    StatusReply = 21,
    /// Requests the cluster's member list, partition layout and default quorums.
    View = 22,
    /// The cluster's member list, partition layout and default quorums: a [`super::ViewReply`].
    ViewReply = 23,
    /// Requests a node's request counters and latency histograms.
    Stats = 24,
    /// The node's counters and histograms: a [`super::NodeStatsReply`].
    StatsReply = 25,
    /// Replaces the keys with which a member authenticates causal context tokens. The reply is a [`Kind::StateReply`].
    Rekey = 26,
    /// Changes the cluster's members or layout. The reply contains the cluster metadata.
    Change = 27,
    /// Makes a node a member of an existing cluster. The node confirms its membership with a [`Kind::Created`] reply.
    Join = 28,
    /// Requests the cluster metadata.
    Metadata = 29,
    /// The cluster metadata: member registry, layout, table settings and access policy.
    MetadataReply = 30,
    /// Reads an item.
    Get = 32,
    /// The live versions and context of the item that was read.
    GetReply = 33,
    /// Writes or deletes an item.
    Put = 34,
    /// The acknowledgment of a write, with the nodes that store it.
    PutReply = 35,
    /// Lists the keys of the items in a partition.
    Scan = 36,
    /// A page of a partition's item keys.
    ScanReply = 37,
    /// Requests the metadata of one node's copy of an item, without values.
    Inspect = 38,
    /// The metadata of the node's copy of an item.
    InspectReply = 39,
    /// Reads the items that share a partition key, in sort key order.
    Range = 40,
    /// One page of the result of a range read over the items that share a partition key.
    RangeReply = 41,
    /// Requests the number and size of the items in one node's copy of a partition.
    Usage = 42,
    /// The usage of a partition by table: a [`crate::merkle::PartitionUsage`].
    UsageReply = 43,
    /// Merges an [`AccessPolicy`](crate::access::AccessPolicy) into a member's. The reply has the cluster metadata.
    ChangeAccess = 44,
    /// Checks that the sender has `admin` access to a table: a [`super::TableAdminCheck`]. The reply is a `Pong`.
    CheckTableAdmin = 45,
    /// Changes a linearizable item if a condition holds: a [`super::UpdateRequest`].
    Update = 46,
    /// The outcome of a write to a linearizable item: a [`super::UpdateReply`].
    UpdateReply = 47,
    /// Requests a replica's copy of an item.
    Read = 48,
    /// The replica's copy of an item.
    ReadReply = 49,
    /// Sends a replica an item to merge into its copy.
    Merge = 50,
    /// Acknowledges that a replica has merged one or more replicated items into its own copies.
    MergeReply = 51,
    /// Sends a fallback an item to store for an unreachable owner.
    Hint = 52,
    /// Acknowledges that a hint was stored.
    HintReply = 53,
    /// Checks whether a replica has the same items in a sort key range.
    RangeDigest = 54,
    /// Confirms that the range matches, or lists the replica's item keys and hashes.
    RangeDigestReply = 55,
    /// Requests hashes from a replica's Merkle tree, so that anti-entropy can find where two copies of a partition
    /// differ.
    Compare = 56,
    /// The Merkle tree hashes that another replica requested for anti-entropy.
    CompareReply = 57,
    /// Requests the keys and hashes of a replica's items that may differ from the sender's.
    Diff = 58,
    /// A page of the item keys and hashes that may differ between two replicas.
    DiffReply = 59,
    /// Requests a replica's copy of an item before a write. It also asks for earlier attempts of that write, so that a
    /// retry is not executed twice.
    PreRead = 62,
    /// The reply to the read that precedes a write: the replica's copy of the item and any earlier writes with the same
    /// write ID.
    PreReadReply = 63,
    /// Announces a partition's current and pending replica sets, as the sender knows them.
    ReplicaConfig = 68,
    /// A partition's current and pending replica sets, as the replying node knows them. This reply also rejects any
    /// request that assumed different replica sets, in which case nothing was applied.
    ReplicaConfigReply = 69,
    /// Requests a page of full item records for a partition transfer.
    Page = 70,
    /// The next batch of complete items for a node that is copying a partition.
    PageReply = 71,
    /// Asks an owner to confirm the coordinator's copy of a linearizable item.
    Peek = 72,
    /// Asks an owner to promise a ballot for a linearizable item (Paxos phase 1).
    Prepare = 73,
    /// Asks an owner to accept a proposal for a linearizable item (Paxos phase 2).
    Accept = 74,
    /// The reply to a `Peek`, a `Prepare` or an `Accept`: a [`super::Vote`].
    Vote = 75,
    /// Waits for a linearizable item to change: a [`super::WaitRequest`]. The reply is a [`Kind::Pong`].
    Wait = 76,
    /// Starts a compaction of all of a node's data, or requests its progress: a [`super::CompactRequest`].
    Compact = 80,
    /// The progress of the latest requested compaction, if any: a [`super::CompactionProgress`].
    CompactReply = 81,
    /// Asks a node to test whether it can reach other nodes: a [`super::ReachRequest`].
    Reach = 82,
    /// The ID of each node that could not be reached, with the reason.
    ReachReply = 83,
    /// Records a verified backup: a [`super::RecordBackupRequest`]. The reply is a [`Kind::Pong`].
    RecordBackup = 87,
    /// Announces that the sender is sending a replica many missed writes. The reply is a [`Kind::Pong`].
    BulkRepair = 88,
    /// Requests the state that a member with an empty data directory needs to rejoin the cluster.
    Rejoin = 96,
    /// A [`super::RejoinReply`], followed by the cluster metadata.
    RejoinReply = 97,
    /// Requests a member's settings and round-trip times for the web console.
    Details = 98,
    /// A [`super::NodeDetails`].
    DetailsReply = 99,
    /// Applies a [`crate::formats::FormatPhase`]. The reply has the cluster metadata.
    EnableFormats = 100,
    /// Accepts the majority losses and lost items that a member has detected. The reply is a [`Kind::Pong`].
    AcceptLoss = 101,
    /// Merges [`crate::access::Quotas`] into a member's. The reply has the cluster metadata.
    ChangeQuotas = 106,
    /// Requests the usage of all quotas.
    QuotaUsage = 107,
    /// A list of [`crate::access::QuotaStatus`].
    QuotaUsageReply = 108,
    /// Applies a [`crate::settings::SettingsChange`]. The reply has the cluster metadata.
    ChangeSettings = 109,
    /// Requests the cluster's findings, as the member last derived or fetched them.
    Findings = 112,
    /// The first finding and the number of findings of each kind and severity.
    FindingsReply = 113,
    /// Requests a member's recent request counts for the web console.
    Activity = 114,
    /// A [`super::NodeActivity`].
    ActivityReply = 115,
    /// Long-polls the feed log of one shard: a [`super::ChangesRequest`].
    Changes = 116,
    /// A page of a feed log: a [`super::ChangesReply`].
    ChangesReply = 117,
    /// Requests the item keys of a member's lost items that sort after the bytes of the body.
    LostItems = 118,
    /// A list of up to [`super::LOST_ITEMS_PAGE_MAX`] item keys in order. A shorter one is the last.
    LostItemsReply = 119,
    /// Requests the records of recent requests: the node's for a member, and the cluster's for an administrator.
    Traces = 120,
    /// The reply to `Traces`.
    TracesReply = 121,
    /// Requests the busiest keys, with the same scope as `Traces`, and keeps the nodes sampling for a minute.
    HotKeys = 122,
    /// The reply to `HotKeys`.
    HotKeysReply = 123,
    /// Requests the tables of all APIs that the sender may read, with their sizes.
    TableList = 124,
    /// The reply to `TableList`.
    TableListReply = 125,
    /// The steps of a forwarded request, which precede its reply if it took long.
    Timings = 126,
    /// Takes a snapshot of the cluster, or uses one of its pins: a [`super::SnapshotRequest`].
    Snapshot = 127,
    /// The reply to a `Snapshot`, unless that is a scan.
    SnapshotReply = 128,
    /// A step of the coordinator of a snapshot: a [`super::HoldRequest`].
    Hold = 129,
    /// A [`super::HoldReply`].
    HoldReply = 130,
    /// Requests a node's cached copy of a linearizable item: a [`super::GetRequest`]. The reply is a
    /// [`Kind::GetReply`] that no quorum has confirmed, or a [`Kind::Pong`] if there is no such copy.
    Guess = 131,
    /// Requests the partitions that have no item of a table: a [`super::ScanRequest`].
    EmptyPartitions = 132,
    /// A list of partitions in ascending order, or [`super::EmptyCopies`] if the request was forwarded.
    EmptyPartitionsReply = 133,
}

impl Kind {
    /// Returns the frame kind's wire value.
    #[must_use]
    pub const fn as_u8(self) -> u8 {
        self as u8
    }

    /// Returns whether `sender` may send this kind of request to a node, given sufficient grants.
    #[must_use]
    pub fn is_allowed_from(self, sender: SenderRole) -> bool {
        match self.access_rule() {
            AccessRule::Roles(roles) => roles.contains(&sender),
            // Nodes relay the other requests of clients, but never these.
            _ if matches!(self, Self::ChangeTable | Self::CheckTableAdmin | Self::RecordBackup) => {
                sender != SenderRole::Node
            }
            AccessRule::Authenticated | AccessRule::Filtered | AccessRule::Table(_) | AccessRule::ReadEverything => {
                true
            }
        }
    }

    /// Returns the requirement for sending this kind of frame as a request.
    ///
    /// Clients may not send replica-to-replica writes or hints. They could otherwise choose their own version IDs and
    /// overwrite versions that they have not seen.
    #[must_use]
    pub const fn access_rule(self) -> AccessRule {
        match self {
            Self::Hello | Self::Ping | Self::View | Self::Status | Self::Stats | Self::Moves => {
                AccessRule::Authenticated
            }
            Self::Tables | Self::TableList | Self::Usage => AccessRule::Filtered,
            Self::Get | Self::Range | Self::Inspect | Self::Changes => AccessRule::Table(TableOperation::Read),
            Self::Put => AccessRule::Table(TableOperation::Put),
            Self::Update => AccessRule::Table(TableOperation::Update),
            Self::Scan | Self::EmptyPartitions => AccessRule::Table(TableOperation::Scan),
            Self::ChangeTable | Self::CheckTableAdmin => AccessRule::Table(TableOperation::Administer),
            Self::RecordBackup | Self::Snapshot => AccessRule::ReadEverything,
            Self::Create
            | Self::State
            | Self::Rekey
            | Self::Change
            | Self::ChangeAccess
            | Self::EnableFormats
            | Self::AcceptLoss
            | Self::LostItems
            | Self::Join
            | Self::Reach
            | Self::ChangeQuotas
            | Self::ChangeSettings
            | Self::Compact => AccessRule::Roles(&[SenderRole::Admin]),
            Self::Metadata | Self::QuotaUsage | Self::Traces | Self::HotKeys | Self::Details => {
                AccessRule::Roles(&[SenderRole::Node, SenderRole::Admin])
            }
            Self::Read
            | Self::PreRead
            | Self::RangeDigest
            | Self::Merge
            | Self::Hint
            | Self::Peek
            | Self::Prepare
            | Self::Accept
            | Self::Wait
            | Self::Guess
            | Self::Hold
            | Self::Compare
            | Self::Diff
            | Self::ReplicaConfig
            | Self::Page
            | Self::BulkRepair
            | Self::EpochCheck
            | Self::Findings
            | Self::Rejoin
            | Self::Activity
            | Self::PurgeGossip
            | Self::Members => AccessRule::Roles(&[SenderRole::Node]),
            Self::Error
            | Self::Pong
            | Self::EpochCheckReply
            | Self::FindingsReply
            | Self::RejoinReply
            | Self::DetailsReply
            | Self::ActivityReply
            | Self::MembersReply
            | Self::Created
            | Self::CompactReply
            | Self::ReachReply
            | Self::StateReply
            | Self::StatusReply
            | Self::ViewReply
            | Self::StatsReply
            | Self::MovesReply
            | Self::TablesReply
            | Self::MetadataReply
            | Self::GetReply
            | Self::PutReply
            | Self::UpdateReply
            | Self::Vote
            | Self::ScanReply
            | Self::ChangesReply
            | Self::LostItemsReply
            | Self::TracesReply
            | Self::HotKeysReply
            | Self::TableListReply
            | Self::Timings
            | Self::SnapshotReply
            | Self::HoldReply
            | Self::EmptyPartitionsReply
            | Self::UsageReply
            | Self::QuotaUsageReply
            | Self::InspectReply
            | Self::ReadReply
            | Self::PreReadReply
            | Self::RangeReply
            | Self::RangeDigestReply
            | Self::MergeReply
            | Self::HintReply
            | Self::CompareReply
            | Self::DiffReply
            | Self::ReplicaConfigReply
            | Self::PageReply => AccessRule::Roles(&[]),
        }
    }

    /// Returns whether this is a client's write, whose retries must be marked as repeats.
    #[must_use]
    pub const fn is_write(self) -> bool {
        matches!(self, Self::Put | Self::Update)
    }

    /// Returns whether this is a request with which a client reads or writes items.
    #[must_use]
    pub const fn is_item_request(self) -> bool {
        matches!(self, Self::Get | Self::Put | Self::Update | Self::Range | Self::Scan)
    }

    /// Returns whether this is the reply to a client's write, other than an error.
    #[must_use]
    pub const fn is_write_reply(self) -> bool {
        matches!(self, Self::PutReply | Self::UpdateReply)
    }

    /// Returns whether this frame kind is a reply.
    #[must_use]
    pub const fn is_reply(self) -> bool {
        // Replies are exactly the kinds that no role may send as a request.
        matches!(self.access_rule(), AccessRule::Roles([]))
    }
}
