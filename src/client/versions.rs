//! What is read and what a write became.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use quorate_model::{StampedValue, WriteStamp};
use quorate_protocol::types::{Hlc, WallTime, WriteId};
use quorate_protocol::version;
use quorate_protocol::version::{ContextError, Dot};
use quorate_protocol::wire::{PutReply, StoredCopies};

/// What a client has seen of one item: hand it back with the next write. Opaque, and bound to the item's address.
///
/// As text it is base64url, and comes back with [`str::parse`].
#[derive(Clone, PartialEq, Eq, Hash, Default)]
pub struct Context(Bytes);

impl Context {
    /// No context: of a client that does not say what it has seen.
    #[must_use]
    pub const fn none() -> Self {
        Self(Bytes::new())
    }

    /// A token as it came over the wire.
    #[must_use]
    pub const fn from_token(token: Bytes) -> Self {
        Self(token)
    }

    /// The token as it goes over the wire.
    #[must_use]
    pub const fn as_token(&self) -> &Bytes {
        &self.0
    }

    /// Whether it is no context at all: a write with it is one without.
    #[must_use]
    pub fn is_none(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether it comes from a read that found no trace of the item: never written, or deleted long ago. A write with
    /// it is a first write, beside whatever came meanwhile.
    #[must_use]
    pub fn has_seen_nothing(&self) -> bool {
        self.is_none() || version::CausalContext::is_empty_token(&self.0)
    }
}

impl fmt::Display for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&version::CausalContext::token_to_text(&self.0))
    }
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Context({self})")
    }
}

impl FromStr for Context {
    type Err = ContextError;

    fn from_str(text: &str) -> Result<Self, ContextError> {
        version::CausalContext::token_from_text(text).map(Self)
    }
}

/// One of an item's concurrent versions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Value {
    /// What was written. A slice of the receive buffer: copy it if you keep a small one for long.
    pub bytes: Bytes,
    /// The write's name in the cluster.
    pub dot: Dot,
    /// The write's name with its writer.
    pub write_id: WriteId,
    /// The write time, which an import preserves. Causality never depends on it.
    pub written_at: WallTime,
    /// The same to the last bit, by which data models tell the later of two writes.
    pub hlc: Hlc,
    /// Whether an import restored this value, with its original write time.
    pub is_imported: bool,
    /// When it is over, and not shown any more, if ever.
    pub expires_at: Option<WallTime>,
}

impl<'a> From<&'a Value> for StampedValue<'a> {
    fn from(Value { bytes, dot, hlc, expires_at, is_imported, .. }: &'a Value) -> Self {
        Self {
            stamp: WriteStamp { hlc: *hlc, dot: *dot },
            expires_at: *expires_at,
            value: bytes,
            is_imported: *is_imported,
        }
    }
}

/// An item as it was read. No value: it is absent, or deleted ([`Context::has_seen_nothing`] tells).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Versions {
    /// Hand it back with a write that replaces exactly these values.
    pub context: Context,
    /// The concurrent versions, by rising dot; more than one are siblings.
    pub values: Vec<Value>,
}

impl Versions {
    /// The value, when there is exactly one.
    #[must_use]
    pub fn single(&self) -> Option<&Value> {
        match self.values.as_slice() {
            [only] => Some(only),
            _ => None,
        }
    }

    /// Whether there is no value.
    #[must_use]
    pub const fn is_absent(&self) -> bool {
        self.values.is_empty()
    }
}

/// What became of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteResult {
    /// Its name in the cluster.
    pub dot: Dot,
    /// Its name with its writer.
    pub write_id: WriteId,
    /// Live versions of the item now, as its coordinator has it.
    pub versions: u16,
    /// What the writer has seen now: what it handed in, and its own write.
    pub context: Context,
    /// The nodes that hold it, as far as they had answered.
    pub stored: StoredCopies,
}

impl WriteResult {
    /// What a node said of it.
    pub(crate) fn from_reply(reply: PutReply) -> Self {
        let PutReply { dot, write_id, versions, token, stored } = reply;
        Self { dot, write_id, versions, context: Context::from_token(token), stored }
    }
}
