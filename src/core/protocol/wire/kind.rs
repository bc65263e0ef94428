//! Frame kinds, and the access rule of each kind.

use self::AccessRule::{Authenticated, Filtered, ReadEverything, Table};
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

const ADMINS: AccessRule = AccessRule::Roles(&[SenderRole::Admin]);
const NODES_AND_ADMINS: AccessRule = AccessRule::Roles(&[SenderRole::Node, SenderRole::Admin]);

/// The rule for requests between replicas. A client that sent their writes or hints could choose its own version IDs,
/// and overwrite versions that it has not seen.
const NODES: AccessRule = AccessRule::Roles(&[SenderRole::Node]);

/// The rule for replies, which are exactly the kinds that no role may send as a request.
const REPLY: AccessRule = AccessRule::Roles(&[]);

/// Defines [`Kind`] from the name, the wire value and the access rule of each kind.
macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $value:literal => $rule:expr,)*) => {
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

            /// Returns the requirement for sending this kind of frame as a request.
            #[must_use]
            pub const fn access_rule(self) -> AccessRule {
                match self {
                    $(Self::$name => $rule,)*
                }
            }
        }
    };
}

kinds! {
    /// The first frame of each direction of a connection.
    Hello = 1 => Authenticated,
    /// The reply to a failed request: a [`super::Failure`].
    Error = 2 => REPLY,
    /// Checks whether the remote end is alive.
    Ping = 3 => Authenticated,
    /// The reply to a `Ping`.
    Pong = 4 => REPLY,
    /// Asks a peer to compare the write progress of the sender's data directory with what the peer saw earlier, to
    /// detect lost data.
    EpochCheck = 5 => NODES,
    /// The reply to a disk rollback check, listing the write progress that the peer remembers and the requester's disk
    /// lacks.
    EpochCheckReply = 6 => REPLY,
    /// Announces the sender's current purge epoch and its progress in that epoch: a [`crate::purge::PurgeGossip`].
    /// There is no reply.
    PurgeGossip = 7 => NODES,
    /// Requests a member's failure detector state for all members.
    Members = 8 => NODES,
    /// The failure detector state of all members.
    MembersReply = 9 => REPLY,
    /// Requests a node's rebalancing status.
    Moves = 10 => Authenticated,
    /// The status of each partition that the node stores: a [`super::NodeMoves`].
    MovesReply = 11 => REPLY,
    /// Requests the settings of all configured tables.
    Tables = 12 => Filtered,
    /// The settings of all configured tables.
    TablesReply = 13 => REPLY,
    /// Changes or removes a table's settings. The reply is a [`Kind::TablesReply`].
    ChangeTable = 14 => Table(TableOperation::Administer),
    /// Makes an uninitialized node a member of a new cluster.
    Create = 16 => ADMINS,
    /// Confirms that the node has become a member.
    Created = 17 => REPLY,
    /// Requests the definition of the node's cluster, including its secret keys.
    State = 18 => ADMINS,
    /// The node's identity and cluster spec: a [`super::NodeState`].
    StateReply = 19 => REPLY,
    /// Requests the status of a node and its peers.
    Status = 20 => Authenticated,
    /// The status of a node and its peers: a [`super::NodeStatus`].
    StatusReply = 21 => REPLY,
    /// Requests the cluster's member list, partition layout and default quorums.
    View = 22 => Authenticated,
    /// The cluster's member list, partition layout and default quorums: a [`super::ViewReply`].
    ViewReply = 23 => REPLY,
    /// Requests a node's request counters and latency histograms.
    Stats = 24 => Authenticated,
    /// The node's counters and histograms: a [`super::NodeStatsReply`].
    StatsReply = 25 => REPLY,
    /// Replaces the keys with which a member authenticates causal context tokens. The reply is a [`Kind::StateReply`].
    Rekey = 26 => ADMINS,
    /// Changes the cluster's members or layout. The reply contains the cluster metadata.
    Change = 27 => ADMINS,
    /// Makes a node a member of an existing cluster. The node confirms its membership with a [`Kind::Created`] reply.
    Join = 28 => ADMINS,
    /// Requests the cluster metadata.
    Metadata = 29 => NODES_AND_ADMINS,
    /// The cluster metadata: member registry, layout, table settings and access policy.
    MetadataReply = 30 => REPLY,
    /// Reads an item.
    Get = 32 => Table(TableOperation::Read),
    /// The live versions and context of the item that was read.
    GetReply = 33 => REPLY,
    /// Writes or deletes an item.
    Put = 34 => Table(TableOperation::Put),
    /// The acknowledgment of a write, with the nodes that store it.
    PutReply = 35 => REPLY,
    /// Lists the keys of the items in a partition.
    Scan = 36 => Table(TableOperation::Scan),
    /// A page of a partition's item keys.
    ScanReply = 37 => REPLY,
    /// Requests the metadata of one node's copy of an item, without values.
    Inspect = 38 => Table(TableOperation::Read),
    /// The metadata of the node's copy of an item.
    InspectReply = 39 => REPLY,
    /// Reads the items that share a partition key, in sort key order.
    Range = 40 => Table(TableOperation::Read),
    /// One page of the result of a range read over the items that share a partition key.
    RangeReply = 41 => REPLY,
    /// Requests the number and size of the items in one node's copy of a partition.
    Usage = 42 => Filtered,
    /// The usage of a partition by table: a [`crate::merkle::PartitionUsage`].
    UsageReply = 43 => REPLY,
    /// Merges an [`AccessPolicy`](crate::access::AccessPolicy) into a member's. The reply has the cluster metadata.
    ChangeAccess = 44 => ADMINS,
    /// Checks that the sender has `admin` access to a table: a [`super::TableAdminCheck`]. The reply is a `Pong`.
    CheckTableAdmin = 45 => Table(TableOperation::Administer),
    /// Changes a linearizable item if a condition holds: a [`super::UpdateRequest`].
    Update = 46 => Table(TableOperation::Update),
    /// The outcome of a write to a linearizable item: a [`super::UpdateReply`].
    UpdateReply = 47 => REPLY,
    /// Requests a replica's copy of an item.
    Read = 48 => NODES,
    /// The replica's copy of an item.
    ReadReply = 49 => REPLY,
    /// Sends a replica an item to merge into its copy.
    Merge = 50 => NODES,
    /// Acknowledges that a replica has merged one or more replicated items into its own copies.
    MergeReply = 51 => REPLY,
    /// Sends a fallback an item to store for an unreachable owner.
    Hint = 52 => NODES,
    /// Acknowledges that a hint was stored.
    HintReply = 53 => REPLY,
    /// Checks whether a replica has the same items in a sort key range.
    RangeDigest = 54 => NODES,
    /// Confirms that the range matches, or lists the replica's item keys and hashes.
    RangeDigestReply = 55 => REPLY,
    /// Requests hashes from a replica's Merkle tree, so that anti-entropy can find where two copies of a partition
    /// differ.
    Compare = 56 => NODES,
    /// The Merkle tree hashes that another replica requested for anti-entropy.
    CompareReply = 57 => REPLY,
    /// Requests the keys and hashes of a replica's items that may differ from the sender's.
    Diff = 58 => NODES,
    /// A page of the item keys and hashes that may differ between two replicas.
    DiffReply = 59 => REPLY,
    /// Requests a replica's copy of an item before a write. It also asks for earlier attempts of that write, so that a
    /// retry is not executed twice.
    PreRead = 62 => NODES,
    /// The reply to the read that precedes a write: the replica's copy of the item and any earlier writes with the same
    /// write ID.
    PreReadReply = 63 => REPLY,
    /// Announces a partition's current and pending replica sets, as the sender knows them.
    ReplicaConfig = 68 => NODES,
    /// A partition's current and pending replica sets, as the replying node knows them. This reply also rejects any
    /// request that assumed different replica sets, in which case nothing was applied.
    ReplicaConfigReply = 69 => REPLY,
    /// Requests a page of full item records for a partition transfer.
    Page = 70 => NODES,
    /// The next batch of complete items for a node that is copying a partition.
    PageReply = 71 => REPLY,
    /// Asks an owner to confirm the coordinator's copy of a linearizable item.
    Peek = 72 => NODES,
    /// Asks an owner to promise a ballot for a linearizable item (Paxos phase 1).
    Prepare = 73 => NODES,
    /// Asks an owner to accept a proposal for a linearizable item (Paxos phase 2).
    Accept = 74 => NODES,
    /// The reply to a `Peek`, a `Prepare` or an `Accept`: a [`super::Vote`].
    Vote = 75 => REPLY,
    /// Waits for a linearizable item to change: a [`super::WaitRequest`]. The reply is a [`Kind::Pong`].
    Wait = 76 => NODES,
    /// Starts a compaction of all of a node's data, or requests its progress: a [`super::CompactRequest`].
    Compact = 80 => ADMINS,
    /// The progress of the latest requested compaction, if any: a [`super::CompactionProgress`].
    CompactReply = 81 => REPLY,
    /// Asks a node to test whether it can reach other nodes: a [`super::ReachRequest`].
    Reach = 82 => ADMINS,
    /// The ID of each node that could not be reached, with the reason.
    ReachReply = 83 => REPLY,
    /// Records a verified backup: a [`super::RecordBackupRequest`]. The reply is a [`Kind::Pong`].
    RecordBackup = 87 => ReadEverything,
    /// Announces that the sender is sending a replica many missed writes. The reply is a [`Kind::Pong`].
    BulkRepair = 88 => NODES,
    /// Requests the state that a member with an empty data directory needs to rejoin the cluster.
    Rejoin = 96 => NODES,
    /// A [`super::RejoinReply`], followed by the cluster metadata.
    RejoinReply = 97 => REPLY,
    /// Requests a member's settings and round-trip times for the web console.
    Details = 98 => NODES_AND_ADMINS,
    /// A [`super::NodeDetails`].
    DetailsReply = 99 => REPLY,
    /// Applies a [`crate::formats::FormatPhase`]. The reply has the cluster metadata.
    EnableFormats = 100 => ADMINS,
    /// Accepts the majority losses and lost items that a member has detected. The reply is a [`Kind::Pong`].
    AcceptLoss = 101 => ADMINS,
    /// Merges [`crate::access::Quotas`] into a member's. The reply has the cluster metadata.
    ChangeQuotas = 106 => ADMINS,
    /// Requests the usage of all quotas.
    QuotaUsage = 107 => NODES_AND_ADMINS,
    /// A list of [`crate::access::QuotaStatus`].
    QuotaUsageReply = 108 => REPLY,
    /// Applies a [`crate::settings::SettingsChange`]. The reply has the cluster metadata.
    ChangeSettings = 109 => ADMINS,
    /// Requests the cluster's findings, as the member last derived or fetched them.
    Findings = 112 => NODES,
    /// The first finding and the number of findings of each kind and severity.
    FindingsReply = 113 => REPLY,
    /// Requests a member's recent request counts for the web console.
    Activity = 114 => NODES,
    /// A [`super::NodeActivity`].
    ActivityReply = 115 => REPLY,
    /// Long-polls the feed log of one shard: a [`super::ChangesRequest`].
    Changes = 116 => Table(TableOperation::Read),
    /// A page of a feed log: a [`super::ChangesReply`].
    ChangesReply = 117 => REPLY,
    /// Requests the item keys of a member's lost items that sort after the bytes of the body.
    LostItems = 118 => ADMINS,
    /// A list of up to [`super::LOST_ITEMS_PAGE_MAX`] item keys in order. A shorter one is the last.
    LostItemsReply = 119 => REPLY,
    /// Requests the records of recent requests: the node's for a member, and the cluster's for an administrator.
    Traces = 120 => NODES_AND_ADMINS,
    /// The reply to `Traces`.
    TracesReply = 121 => REPLY,
    /// Requests the busiest keys, with the same scope as `Traces`, and keeps the nodes sampling for a minute.
    HotKeys = 122 => NODES_AND_ADMINS,
    /// The reply to `HotKeys`.
    HotKeysReply = 123 => REPLY,
    /// Requests the tables of all APIs that the sender may read, with their sizes.
    TableList = 124 => Filtered,
    /// The reply to `TableList`.
    TableListReply = 125 => REPLY,
    /// The steps of a forwarded request, which precede its reply if it took long.
    Timings = 126 => REPLY,
    /// Takes a snapshot of the cluster, or uses one of its pins: a [`super::SnapshotRequest`].
    Snapshot = 127 => ReadEverything,
    /// The reply to a `Snapshot`, unless that is a scan.
    SnapshotReply = 128 => REPLY,
    /// A step of the coordinator of a snapshot: a [`super::HoldRequest`].
    Hold = 129 => NODES,
    /// A [`super::HoldReply`].
    HoldReply = 130 => REPLY,
    /// Requests a node's cached copy of an item: a [`super::GetRequest`]. The reply is a [`Kind::GetReply`] that no
    /// quorum has confirmed, or a [`Kind::Pong`] if there is no such copy.
    Guess = 131 => NODES,
    /// Requests the partitions that have no item of a table: a [`super::ScanRequest`].
    EmptyPartitions = 132 => Table(TableOperation::Scan),
    /// A list of partitions in ascending order, or [`super::EmptyCopies`] if the request was forwarded.
    EmptyPartitionsReply = 133 => REPLY,
    /// Asks a node whether it can use the owners that a sloppy quorum lacks: a [`super::WitnessRequest`].
    Witness = 134 => NODES,
    /// A [`super::WitnessReply`].
    WitnessReply = 135 => REPLY,
    /// Checks whether an owner can acknowledge writes. The reply is a [`Kind::Pong`], which waits as a write would.
    Probe = 136 => NODES,
    /// Sends a replica an item to store unless its copy has more than the sender's: a [`super::OfferRequest`]. The
    /// reply is a [`Kind::MergeReply`], or a [`Kind::PreReadReply`] if the replica refuses.
    Offer = 137 => NODES,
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
            Authenticated | Filtered | Table(_) | ReadEverything => true,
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
        matches!(self.access_rule(), AccessRule::Roles([]))
    }
}
