//! The results of reads and writes.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use quorate_model::expiry::kept_expiry;
use quorate_model::records::DeletedAttributes;
use quorate_model::{StampedValue, WriteStamp};
use quorate_protocol::register::Revision;
use quorate_protocol::types::{Expiry, Hlc, WallTime, WriteId};
use quorate_protocol::version;
use quorate_protocol::version::{ContextError, Dot, Version};
use quorate_protocol::wire::{GetReply, PutReply, StoredCopies};

/// An opaque causal context that identifies the versions of one item that a client has seen.
///
/// Pass it to the next write of that item; it is not valid for any other. It is displayed as base64url and can be
/// restored with [`str::parse`].
#[derive(Clone, PartialEq, Eq, Hash, Default)]
pub struct Context(Bytes);

impl Context {
    /// Returns the empty context, which is equivalent to passing no context.
    #[must_use]
    pub const fn none() -> Self {
        Self(Bytes::new())
    }

    /// Creates a causal context from the opaque bytes that represent it on the wire.
    #[must_use]
    pub const fn from_token(token: Bytes) -> Self {
        Self(token)
    }

    /// Returns the opaque bytes that represent this causal context on the wire.
    #[must_use]
    pub const fn as_token(&self) -> &Bytes {
        &self.0
    }

    /// Returns whether this is [`Context::none`], which is equivalent to passing no context.
    #[must_use]
    pub fn is_none(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the context covers no versions, because the item was never written or its tombstone was purged.
    ///
    /// A write with the context of such a read becomes a sibling of any concurrent writes. Also returns `true` for
    /// [`Context::none`].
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

/// Parses the text of a context. Empty text is invalid, because a write without a context replaces all versions.
impl FromStr for Context {
    type Err = ContextError;

    fn from_str(text: &str) -> Result<Self, ContextError> {
        let context = Self(version::CausalContext::token_from_text(text)?);
        if context.is_none() { Err(ContextError::Length(0)) } else { Ok(context) }
    }
}

/// A value returned by a read, with the identity, time and expiry of its write. An item has several after concurrent
/// writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Value {
    /// The value's bytes. This is a slice of the receive buffer, so copy small values that you keep for a long time.
    pub bytes: Bytes,
    /// The unique identifier that the cluster assigned to the write.
    pub dot: Dot,
    /// The identifier that the writing client chose.
    pub write_id: WriteId,
    /// The write time, which an import preserves. Causality never depends on it.
    pub written_at: WallTime,
    /// The write time at full precision, which the data models use to order writes.
    pub hlc: Hlc,
    /// The time at which the value expires, if it has a TTL.
    pub expires_at: Option<WallTime>,
    /// Whether a restore or an import has stored the value, with its original write time.
    pub is_restored: bool,
}

impl<'a> From<&'a Value> for StampedValue<'a> {
    fn from(Value { bytes, dot, hlc, expires_at, is_restored, .. }: &'a Value) -> Self {
        Self {
            stamp: WriteStamp::new(*hlc, *dot, bytes),
            expires_at: *expires_at,
            is_restored: *is_restored,
            value: bytes,
        }
    }
}

/// The result of reading an item: its live values and its causal context.
///
/// An item without values is absent or deleted; [`Context::has_seen_nothing`] distinguishes the two, except in
/// a `.cas` table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Versions {
    /// The context to pass to a write that should replace exactly these values.
    pub context: Context,
    /// The live values in ascending dot order. Multiple values are siblings.
    pub values: Vec<Value>,
}

impl From<GetReply> for Versions {
    /// Converts the item of an [`ItemChange`](crate::ItemChange) or a store, whose checksums the client has verified.
    fn from(reply: GetReply) -> Self {
        let value = |version: Version| Value {
            dot: version.dot,
            write_id: version.origin.write_id,
            written_at: version.write_time().wall_time(),
            hlc: version.write_time(),
            expires_at: version.lifetime.expires_at.time(),
            is_restored: version.origin.preserved_time.is_some(),
            bytes: version.value,
        };
        Self { context: Context::from_token(reply.token), values: reply.versions.into_iter().map(value).collect() }
    }
}

impl Versions {
    /// Returns the revision of the present or absent item, or `None` unless the table's name ends in `.cas`.
    pub fn revision(&self) -> Option<Revision> {
        Revision::from_token(self.context.as_token())
    }

    /// Returns the item's value if it has exactly one.
    #[must_use]
    pub fn single(&self) -> Option<&Value> {
        match self.values.as_slice() {
            [only] => Some(only),
            _ => None,
        }
    }

    /// Returns the time at which the item's last value expires, or `None` if one is permanent or there are none.
    #[must_use]
    pub fn expires_at(&self) -> Option<WallTime> {
        let kept = kept_expiry(self.values.iter().map(|value| value.expires_at));
        kept.time().filter(|_| kept != Expiry::EXPLICIT_NEVER)
    }

    /// Removes the attributes of a record that a concurrent delete has removed. Other values are unchanged.
    ///
    /// Only the context knows of such a delete, so call this before you copy or decode the values of a record.
    #[must_use]
    pub fn without_deleted_attributes(mut self) -> Self {
        let deleted = DeletedAttributes::of(self.context.as_token());
        if !deleted.is_empty() {
            let remaining = |value: Value| Some(Value { bytes: deleted.remove_from((&value).into())?, ..value });
            self.values = self.values.into_iter().filter_map(remaining).collect();
        }
        self
    }

    /// Returns whether the item has no live value.
    #[must_use]
    pub const fn is_absent(&self) -> bool {
        self.values.is_empty()
    }
}

/// The result of an acknowledged write or delete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteResult {
    /// The unique identifier that the cluster assigned to the write.
    pub dot: Dot,
    /// The identifier that the client chose for the write.
    pub write_id: WriteId,
    /// The number of live versions in the coordinator's copy of the item after the write.
    pub versions: u16,
    /// The causal context for the next write of the item. It covers this write and the context that was sent with it.
    pub context: Context,
    /// The nodes that had acknowledged the write when the coordinator replied.
    pub stored: StoredCopies,
}

impl WriteResult {
    /// Returns the revision of the write, or `None` unless the table's name ends in `.cas`.
    pub fn revision(&self) -> Option<Revision> {
        Revision::from_token(self.context.as_token())
    }

    /// Builds the result of an acknowledged write from the coordinator's reply.
    pub(crate) fn from_reply(reply: PutReply) -> Self {
        let PutReply { dot, write_id, versions, token, stored } = reply;
        Self { dot, write_id, versions, context: Context::from_token(token), stored }
    }
}
