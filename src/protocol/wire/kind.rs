//! The kinds of frames, and who may send which.

/// Who is at the other end of a connection, by certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SenderRole {
    /// A member of the roster.
    Node,
    /// A client.
    Client,
    /// An administrator.
    Admin,
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $value:literal,)*) => {
        /// What a frame is.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[repr(u8)]
        pub enum Kind {
            $($(#[$doc])* $name = $value,)*
        }

        impl Kind {
            /// The kind with this number.
            #[must_use]
            pub const fn from_u8(value: u8) -> Option<Self> {
                match value {
                    $($value => Some(Self::$name),)*
                    _ => None,
                }
            }

            /// Every kind there is.
            pub const ALL: &[Self] = &[$(Self::$name,)*];
        }
    };
}

kinds! {
    /// The first frame of each direction of a connection.
    Hello = 1,
    /// The answer to a frame that could not be carried out: a [`super::Failure`].
    Error = 2,
    /// Asks whether the other end is alive.
    Ping = 3,
    /// Answers a `Ping`.
    Pong = 4,
    /// Asks a peer which disk of the asker's it remembers: a fresh one may be a lost one.
    EpochCheck = 5,
    /// The disk, or none.
    EpochCheckReply = 6,
    /// Tells a member the sender's purge epoch and report: a [`crate::purge::PurgeGossip`]. There is no reply.
    PurgeGossip = 7,
    /// Asks a member what it believes of all members.
    Members = 8,
    /// What it does.
    MembersReply = 9,
    /// What does a node have of the partitions, and what moves there?
    Moves = 10,
    /// The copies of a node, and their moves.
    MovesReply = 11,
    /// What do tables do that somebody gave settings?
    Tables = 12,
    /// The entries of all of them.
    TablesReply = 13,
    /// Gives a table other settings, or none. Answered as [`Kind::Tables`] is.
    ChangeTable = 14,
    /// Makes an uninitialised node a member of a new cluster.
    Create = 16,
    /// It is one now.
    Created = 17,
    /// Asks for the creation record, secrets included.
    State = 18,
    /// The record, or none.
    StateReply = 19,
    /// Asks how a node sees itself and its peers.
    Status = 20,
    /// How it does.
    StatusReply = 21,
    /// Asks for roster, layout and ports.
    View = 22,
    /// Roster, layout and ports.
    ViewReply = 23,
    /// Asks what a node has counted.
    Counts = 24,
    /// What it has.
    CountsReply = 25,
    /// Gives a member other keys of context tokens. Answered as [`Kind::State`] is.
    Rekey = 26,
    /// Wants other nodes to own the partitions, or others to be members. Answered with the charter.
    Change = 27,
    /// Makes a node a member of a cluster that there is. Answered like `Create`.
    Join = 28,
    /// Who is a member, and who is to own what?
    Metadata = 29,
    /// The cluster's charter.
    MetadataReply = 30,
    /// Reads an item.
    Get = 32,
    /// Its versions and context.
    GetReply = 33,
    /// Writes or deletes an item.
    Put = 34,
    /// Where it is stored.
    PutReply = 35,
    /// Lists the addresses of a partition.
    Scan = 36,
    /// A page of them.
    ScanReply = 37,
    /// Asks a node what it holds of an item: heads, never values.
    Inspect = 38,
    /// What it holds.
    InspectReply = 39,
    /// Reads the items of one key in order.
    Range = 40,
    /// A page of them.
    RangeReply = 41,
    /// Tells a member which access keys the S3 door has, and asks for more of them.
    AccessKeys = 44,
    /// The access keys that the member knows.
    AccessKeysReply = 45,
    /// Asks a replica for its copy of an item.
    Read = 48,
    /// The copy.
    ReadReply = 49,
    /// Gives a replica an item to join.
    Merge = 50,
    /// It is joined.
    MergeReply = 51,
    /// Gives a stand-in an item to keep for an owner that cannot be reached.
    Hint = 52,
    /// It is kept.
    HintReply = 53,
    /// Asks a replica whether it has the same items in a stretch of one key.
    RangeDigest = 54,
    /// It has, or what it has.
    RangeDigestReply = 55,
    /// Asks a replica for sums of its hash tree.
    Compare = 56,
    /// The sums.
    CompareReply = 57,
    /// Asks a replica which items of a leaf it has.
    Keys = 58,
    /// A page of them.
    KeysReply = 59,
    /// Asks a replica for its copy of an item, and what it knows of a write that is to replace it.
    PreRead = 62,
    /// The copy, and what it knows.
    PreReadReply = 63,
    /// Tells a member who owns a partition, as far as the sender knows.
    ReplicaConfig = 68,
    /// Who owns it as far as the answerer knows. The answer, too, to whatever names another holding: then nothing was
    /// applied.
    ReplicaConfigReply = 69,
    /// Asks for a page of a partition's items, whole.
    Page = 70,
    /// A page of whole items.
    PageReply = 71,
}

impl Kind {
    /// The kind as its number.
    #[must_use]
    pub const fn as_u8(self) -> u8 {
        self as u8
    }

    /// Whether a sender may ask this of a node. Clients never send dots, merges or hints: a client that could would be
    /// able to overwrite what it has not seen.
    #[must_use]
    pub const fn is_allowed_from(self, sender: SenderRole) -> bool {
        match self {
            Self::Hello
            | Self::Ping
            | Self::View
            | Self::Status
            | Self::Counts
            | Self::Moves
            | Self::Tables
            | Self::Get
            | Self::Put
            | Self::Scan
            | Self::Range => true,
            Self::Inspect => matches!(sender, SenderRole::Client | SenderRole::Admin),
            Self::Create | Self::State | Self::Rekey | Self::Change | Self::ChangeTable | Self::Join => {
                matches!(sender, SenderRole::Admin)
            }
            Self::Metadata | Self::AccessKeys => matches!(sender, SenderRole::Node | SenderRole::Admin),
            Self::Read
            | Self::PreRead
            | Self::RangeDigest
            | Self::Merge
            | Self::Hint
            | Self::Compare
            | Self::Keys
            | Self::ReplicaConfig
            | Self::Page
            | Self::EpochCheck
            | Self::PurgeGossip
            | Self::Members => {
                matches!(sender, SenderRole::Node)
            }
            Self::Error
            | Self::Pong
            | Self::EpochCheckReply
            | Self::MembersReply
            | Self::Created
            | Self::StateReply
            | Self::StatusReply
            | Self::ViewReply
            | Self::CountsReply
            | Self::MovesReply
            | Self::TablesReply
            | Self::AccessKeysReply
            | Self::MetadataReply
            | Self::GetReply
            | Self::PutReply
            | Self::ScanReply
            | Self::InspectReply
            | Self::ReadReply
            | Self::PreReadReply
            | Self::RangeReply
            | Self::RangeDigestReply
            | Self::MergeReply
            | Self::HintReply
            | Self::CompareReply
            | Self::KeysReply
            | Self::ReplicaConfigReply
            | Self::PageReply => false,
        }
    }

    /// Whether this is an answer.
    #[must_use]
    pub const fn is_reply(self) -> bool {
        matches!(
            self,
            Self::Error
                | Self::Pong
                | Self::EpochCheckReply
                | Self::MembersReply
                | Self::Created
                | Self::StateReply
                | Self::StatusReply
                | Self::ViewReply
                | Self::CountsReply
                | Self::MovesReply
                | Self::TablesReply
                | Self::AccessKeysReply
                | Self::MetadataReply
                | Self::GetReply
                | Self::PutReply
                | Self::ScanReply
                | Self::InspectReply
                | Self::ReadReply
                | Self::PreReadReply
                | Self::RangeReply
                | Self::RangeDigestReply
                | Self::MergeReply
                | Self::HintReply
                | Self::CompareReply
                | Self::KeysReply
                | Self::ReplicaConfigReply
                | Self::PageReply
        )
    }
}
