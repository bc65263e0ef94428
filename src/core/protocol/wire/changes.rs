//! The messages with which a watch long-polls the feed log of one shard.
//!
//! ```text
//!   position      boot ID u64 | sequence u64
//!   Changes       table len u8 | table | prefix len u16 | prefix | node u128 | shard u16
//!                 | start u8 (0 beginning, 1 end, 2 after) | position, only for "after" | wait ms u32
//!                 | digest of the members u64
//!   ChangesReply  status u8 (0 open, 1 closed, 2 lost, 3 off; plus 128 from a sole owner) | shards u16 | position
//!                 | complete until u64 | now u64 | count u32 | entry*
//!                 | optional: count u16 | (node u128 | is removed u8)*
//!   entry         key len u16 | key | sort len u16 | sort | time u64
//!                 | state u8 (0 unknown, 1 dots, 2 revision) | count u16 and dot u128*, or revision u64
//! ```

use core::time::Duration;
use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3Default;

use super::body::{Body, Sink, put_bytes_u16};
use super::codec::{Reader, WireError};
use crate::register::Revision;
use crate::ring::MemberRegistry;
use crate::types::limits::KEY_BYTES_MAX;
use crate::types::{NodeId, TableName};
use crate::version::Dot;

/// The longest time for which a shard holds a [`ChangesRequest`].
pub const CHANGES_WAIT_MAX: Duration = Duration::from_secs(10);
/// The bit of the status byte that encodes [`ChangesReply::is_sole_owner`].
const SOLE_OWNER_BIT: u8 = 0x80;

/// A row of a feed log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LogPosition {
    /// The random ID of the process that wrote the row. A disk that was rolled back reuses sequence numbers, but not
    /// this ID.
    pub boot: u64,
    /// The number of the row, which rises by one with each row.
    pub sequence: u64,
}

/// A reading of a feed log's own clock, in milliseconds.
///
/// The clock is monotonic within a process, and the next process continues it from the newest row. The difference of
/// two readings therefore never exceeds the time that has really passed, whatever the wall clock does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct LogTime(u64);

impl LogTime {
    raw_conversions!(from_millis, as_millis, u64);

    /// Returns the reading `duration` later, saturating on overflow.
    #[must_use]
    pub fn after(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)))
    }

    /// Returns the time elapsed since `earlier`, saturating at zero.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

/// The point from which a feed log is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogStart {
    /// Everything that the node has acknowledged since it joined the cluster.
    Beginning,
    /// No entries. The reply comes at once, with the newest position.
    End,
    /// The rows that follow this one.
    After(LogPosition),
}

/// A request for the entries of one table in one shard's feed log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangesRequest {
    /// The table, which must belong to an application.
    pub table: TableName,
    /// The bytes with which the keys start.
    pub prefix: Bytes,
    /// The member that has the log. Any other node forwards the request.
    pub node: NodeId,
    /// The shard of `node` that has the log.
    pub shard: u16,
    /// The first rows to read.
    pub start: LogStart,
    /// The time to wait for a matching entry, in milliseconds. At most [`CHANGES_WAIT_MAX`].
    pub wait_ms: u32,
    /// The [`FeedMembers::digest`] of the members that the sender knows.
    pub members_digest: u64,
}

/// The state of an item that an owner has logged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LoggedState {
    /// The copy has changed by a repair or an expiry.
    Unknown,
    /// The owner has acknowledged these versions of an ordinary item.
    Dots(Vec<Dot>),
    /// The owner has accepted a proposal with this revision of a linearizable item.
    Revision(Revision),
}

/// An item that may have changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    /// The key of the item.
    pub key: Bytes,
    /// The sort key of the item.
    pub sort: Bytes,
    /// The time at which the entry was logged.
    pub time: LogTime,
    /// The state that was logged.
    pub state: LoggedState,
}

/// The condition of a feed log, as seen from the start of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogStatus {
    /// The reply has all matching entries between the start and its position.
    Open,
    /// Like `Open`, and no row will ever follow, because the node is leaving the cluster.
    Closed,
    /// The log lacks rows that follow the start. The reply has no entries, and the newest position.
    Lost,
    /// The node keeps no log. The reply has no entries, and its position and times mean nothing.
    Off,
}

/// The nodes that have ever been members of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FeedMembers {
    /// The members that have not been removed.
    pub active: BTreeSet<NodeId>,
    /// The removed members.
    pub removed: BTreeSet<NodeId>,
}

impl FeedMembers {
    /// Returns the members in `registry`.
    #[must_use]
    pub fn of(registry: &MemberRegistry) -> Self {
        let nodes = registry.all_members().map(|member| member.id);
        let (active, removed) = nodes.partition(|node| registry.removal(*node).is_none());
        Self { active, removed }
    }

    /// Returns a hash of both sets.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let mut hash = Xxh3Default::new();
        for (node, is_removed) in self.iter() {
            hash.update(&node.as_u128().to_be_bytes());
            hash.update(&[is_removed.into()]);
        }
        hash.digest()
    }

    fn iter(&self) -> impl Iterator<Item = (NodeId, bool)> {
        self.active.iter().map(|node| (*node, false)).chain(self.removed.iter().map(|node| (*node, true)))
    }
}

/// The reply to a [`ChangesRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangesReply {
    /// The condition of the log.
    pub status: LogStatus,
    /// Whether a partition of the shard has no other owner, so that no other log gets its writes.
    pub is_sole_owner: bool,
    /// The node's number of shards, at least 1. All of its logs are lost when that changes.
    pub shards: u16,
    /// The last row that the reply covers, whether or not it matched.
    pub position: LogPosition,
    /// A time before which no row after `position` was logged.
    pub complete_until: LogTime,
    /// The time of the reply.
    pub now: LogTime,
    /// The matching entries, in the order of the log.
    pub entries: Vec<LogEntry>,
    /// The members that the node knows, unless the request had their digest.
    pub members: Option<FeedMembers>,
}

fn put_position(out: &mut impl Sink, position: LogPosition) {
    out.put_u64(position.boot);
    out.put_u64(position.sequence);
}

fn position(reader: &mut Reader) -> Result<LogPosition, WireError> {
    Ok(LogPosition { boot: reader.u64("boot ID")?, sequence: reader.u64("sequence")? })
}

impl Body for ChangesRequest {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u8(u8::try_from(self.table.as_bytes().len()).expect("a table name has at most 64 bytes"));
        out.put_slice(self.table.as_bytes());
        put_bytes_u16(out, &self.prefix);
        out.put_u128(self.node.as_u128());
        out.put_u16(self.shard);
        match self.start {
            LogStart::Beginning => out.put_u8(0),
            LogStart::End => out.put_u8(1),
            LogStart::After(position) => {
                out.put_u8(2);
                put_position(out, position);
            }
        }
        out.put_u32(self.wait_ms);
        out.put_u64(self.members_digest);
    }
}

impl ChangesRequest {
    /// Returns the time to wait for a matching entry.
    #[must_use]
    pub fn wait(&self) -> Duration {
        Duration::from_millis(self.wait_ms.into())
    }

    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let length = usize::from(reader.u8("table")?);
        let out = Self {
            table: TableName::new(reader.bytes(length, "table")?)?,
            prefix: reader.bytes_u16("prefix")?,
            node: NodeId::new(reader.u128("node")?),
            shard: reader.u16("shard")?,
            start: match reader.u8("start")? {
                0 => LogStart::Beginning,
                1 => LogStart::End,
                2 => LogStart::After(position(&mut reader)?),
                other => return Err(WireError::Field { what: "start", found: other.into() }),
            },
            wait_ms: reader.u32("wait")?,
            members_digest: reader.u64("digest of the members")?,
        };
        reader.finish()?;
        if out.prefix.len() > KEY_BYTES_MAX {
            return Err(WireError::Field { what: "prefix length", found: out.prefix.len() as u64 });
        }
        if out.wait() > CHANGES_WAIT_MAX {
            return Err(WireError::Field { what: "wait in milliseconds", found: out.wait_ms.into() });
        }
        Ok(out)
    }
}

impl LogEntry {
    fn encode(&self, out: &mut impl Sink) {
        put_bytes_u16(out, &self.key);
        put_bytes_u16(out, &self.sort);
        out.put_u64(self.time.0);
        match &self.state {
            LoggedState::Unknown => out.put_u8(0),
            LoggedState::Dots(dots) => {
                out.put_u8(1);
                out.put_u16(u16::try_from(dots.len()).expect("an item has at most 4,096 versions"));
                for dot in dots {
                    out.put_u128(dot.to_bits());
                }
            }
            LoggedState::Revision(revision) => {
                out.put_u8(2);
                out.put_u64(revision.as_u64());
            }
        }
    }

    fn decode(reader: &mut Reader) -> Result<Self, WireError> {
        Ok(Self {
            key: reader.bytes_u16("key")?,
            sort: reader.bytes_u16("sort key")?,
            time: LogTime(reader.u64("time")?),
            state: match reader.u8("state")? {
                0 => LoggedState::Unknown,
                1 => LoggedState::Dots(reader.list(size_of::<u128>(), "dots", Reader::dot)?),
                2 => LoggedState::Revision(Revision::new(reader.u64("revision")?)),
                other => return Err(WireError::Field { what: "state", found: other.into() }),
            },
        })
    }
}

impl Body for ChangesReply {
    fn encode(&self, out: &mut impl Sink) {
        let status = match self.status {
            LogStatus::Open => 0,
            LogStatus::Closed => 1,
            LogStatus::Lost => 2,
            LogStatus::Off => 3,
        };
        out.put_u8(if self.is_sole_owner { status | SOLE_OWNER_BIT } else { status });
        out.put_u16(self.shards);
        put_position(out, self.position);
        out.put_u64(self.complete_until.0);
        out.put_u64(self.now.0);
        out.put_u32(u32::try_from(self.entries.len()).expect("a page is bounded"));
        for entry in &self.entries {
            entry.encode(out);
        }
        if let Some(members) = &self.members {
            out.put_u16(u16::try_from(members.iter().count()).expect("a view has at most 65,535 nodes"));
            for (node, is_removed) in members.iter() {
                out.put_u128(node.as_u128());
                out.put_u8(is_removed.into());
            }
        }
    }
}

impl ChangesReply {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let status = reader.u8("status")?;
        let mut out = Self {
            is_sole_owner: status & SOLE_OWNER_BIT != 0,
            status: match status & !SOLE_OWNER_BIT {
                0 => LogStatus::Open,
                1 => LogStatus::Closed,
                2 => LogStatus::Lost,
                3 => LogStatus::Off,
                other => return Err(WireError::Field { what: "status", found: other.into() }),
            },
            shards: match reader.u16("shards")? {
                0 => return Err(WireError::Field { what: "number of shards", found: 0 }),
                shards => shards,
            },
            position: position(&mut reader)?,
            complete_until: LogTime(reader.u64("time")?),
            now: LogTime(reader.u64("time")?),
            entries: (0..reader.u32("entries")?).map(|_| LogEntry::decode(&mut reader)).collect::<Result<_, _>>()?,
            members: None,
        };
        if !reader.is_at_end() {
            let members = out.members.insert(FeedMembers::default());
            for _ in 0..reader.u16("members")? {
                let node = NodeId::new(reader.u128("member")?);
                match reader.u8("member")? {
                    0 => members.active.insert(node),
                    1 => members.removed.insert(node),
                    other => return Err(WireError::Field { what: "member flag", found: other.into() }),
                };
            }
        }
        reader.finish()?;
        Ok(out)
    }
}
