//! The cursor from which a watch resumes.
//!
//! ```text
//!   base64url(format u8 = 1 | postcard(CursorState) | XXH3-64 of the preceding bytes)
//!   base64url(format u8 = 2 | postcard(CursorState) | postcard(write-offs) | XXH3-64 of the preceding bytes)
//! ```
//!
//! A cursor without write-offs has format 1, which release 0.5 reads.
//!
//! A cursor is not signed. It grants no access, and a forged one misleads only its own watch.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_protocol::types::{ClusterId, NodeId};
use quorate_protocol::wire::{LogStart, LogTime};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::LOGS_MAX;

const FORMAT: u8 = 1;
const FORMAT_WITH_WRITE_OFFS: u8 = 2;
/// Maximum length of a cursor as text. It fits [`LOGS_MAX`] members and 4,096 removed ones.
const TEXT_BYTES_MAX: usize = 256 * 1024;

/// A cursor that cannot be used for a watch.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WatchCursorError {
    /// The text is not a cursor, or was changed.
    #[error("invalid cursor; pass the cursor of a checkpoint exactly as it was received")]
    Malformed,
    /// A newer release has written the cursor.
    #[error("cursor format {0} is not supported; upgrade quorate")]
    Format(u8),
    /// The cursor was taken in the cluster with this ID.
    #[error("the cursor belongs to another cluster, {0}; start with a snapshot")]
    OtherCluster(ClusterId),
    /// The cursor was taken in another cluster with the same CA, for example before a restore.
    #[error("the cursor belongs to another cluster that was created with the same CA; start with a snapshot")]
    RecreatedCluster,
    /// The cursor was taken for the table with this name.
    #[error("the cursor belongs to table {0:?}; watch that table, or start without the cursor")]
    OtherTable(String),
    /// The cursor was taken with another prefix, so it may have passed changes of this one.
    #[error("the cursor belongs to a watch with another prefix; use that prefix, or start without the cursor")]
    OtherPrefix,
}

/// A point in the change feed of one table and prefix. It is displayed as base64url and parsed with [`str::parse`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchCursor(pub(super) Box<CursorState>);

/// The contents of a [`WatchCursor`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CursorState {
    pub(super) cluster: ClusterId,
    /// A short hash of the hash seed. It distinguishes the clusters of one CA, which share their ID.
    pub(super) seed_hash: u64,
    pub(super) table: String,
    pub(super) prefix_hash: u64,
    pub(super) logs: LogsCursor,
    pub(super) snapshot: SnapshotCursor,
}

/// The progress of a watch in all feed logs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct LogsCursor {
    /// The logs of each member, by shard. Until a member has replied, only its first log is known.
    pub(super) members: BTreeMap<NodeId, Vec<LogCursor>>,
    pub(super) removed: BTreeSet<NodeId>,
    /// The node whose logs were lost, until that is forgotten.
    pub(super) lost: Option<NodeId>,
    /// The latest write-off of each member that needs no further loss to be recorded, by the time at which the member
    /// went out.
    #[serde(skip)]
    pub(super) write_offs: BTreeMap<NodeId, u64>,
}

/// The progress of a watch in one feed log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogCursor {
    pub(super) start: LogStart,
    pub(super) is_closed: bool,
    /// The time up to which the log must be read before the loss of another one is forgotten.
    pub(super) covers_loss_at: Option<LogTime>,
    /// The time up to which the log may have entries that no other log has, until those are done.
    pub(super) sole_until: Option<LogTime>,
}

/// The progress of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum SnapshotCursor {
    Beginning,
    After { key: Vec<u8>, sort: Vec<u8> },
    Finished,
}

impl WatchCursor {
    /// Returns whether the watch began with a snapshot that has not delivered all items yet.
    #[must_use]
    pub fn is_in_snapshot(&self) -> bool {
        self.0.snapshot != SnapshotCursor::Finished
    }

    /// Returns the members and the removed nodes that the cursor names.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.0.logs.members.keys().chain(&self.0.logs.removed).copied()
    }
}

impl fmt::Display for WatchCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let write_offs = &self.0.logs.write_offs;
        let encoded = match write_offs.is_empty() {
            true => postcard::to_vec(&(FORMAT, &self.0)),
            false => postcard::to_vec(&(FORMAT_WITH_WRITE_OFFS, &self.0, write_offs)),
        };
        let mut bytes = encoded.expect("a cursor is always serializable");
        bytes.extend(xxh3_64(&bytes).to_be_bytes());
        f.write_str(&URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for WatchCursor {
    type Err = WatchCursorError;

    fn from_str(text: &str) -> Result<Self, WatchCursorError> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(WatchCursorError::Malformed);
        }
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| WatchCursorError::Malformed)?;
        let intact = bytes.split_last_chunk().filter(|(body, sum)| xxh3_64(body) == u64::from_be_bytes(**sum));
        let (format, body) = intact.and_then(|(body, _)| body.split_first()).ok_or(WatchCursorError::Malformed)?;
        let state = match *format {
            FORMAT => postcard::from_bytes_exact::<CursorState>(body),
            FORMAT_WITH_WRITE_OFFS => {
                postcard::from_bytes_exact(body).map(|(mut state, write_offs): (CursorState, _)| {
                    state.logs.write_offs = write_offs;
                    state
                })
            }
            other => return Err(WatchCursorError::Format(other)),
        };
        match state {
            Ok(state) if state.logs.is_valid() => Ok(Self(Box::new(state))),
            _ => Err(WatchCursorError::Malformed),
        }
    }
}

impl LogsCursor {
    fn is_valid(&self) -> bool {
        self.members.iter().all(|(node, logs)| !logs.is_empty() && !self.removed.contains(node))
            && self.members.values().map(Vec::len).sum::<usize>() <= LOGS_MAX
    }
}
