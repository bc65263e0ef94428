//! The decoded form of a causal context. `context_token` creates contexts and encodes them for clients.

use xxhash_rust::xxh3::Xxh3Default;

use super::{Dot, VersionVector};
use crate::formats::{ClusterFormats, GatedFix};
use crate::types::Hlc;

/// The versions of an item that a client has seen. A write with this context replaces them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CausalContext {
    /// The version vector of the writes that the client has seen.
    pub vector: VersionVector,
    /// The dot of the client's own last write, if that write has siblings that the client has not seen.
    pub own: Option<Dot>,
    /// The highest timestamp that the client has seen.
    pub hlc: Hlc,
    /// Whether the client has seen a retried write that is not yet marked as overwritten in the item's receipts. If so,
    /// a put with this causal context reads a quorum first. The put needs the receipt to replace all attempts of the
    /// retried write.
    pub has_open_receipt: bool,
    /// Whether this is the context of a guess, which no quorum has confirmed. A put with it is applied only as an
    /// offer. Such a context stays within the nodes, and needs format level 5.
    pub is_guess: bool,
    /// The times that order the client's write among touches and deletes.
    pub times: ContextTimes,
}

/// The times in a [`CausalContext`] that need format level 5. Most contexts have none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ContextTimes {
    /// The value of [`CausalContext::lifetime_start`], if it is not the context's `hlc`.
    pub lifetime_start: Option<Hlc>,
    /// The value of [`CausalContext::latest_write`], if it is not the context's `hlc`.
    pub latest_write: Option<Hlc>,
    /// The write time up to which the attributes of a record were deleted, if the read has found such a tombstone.
    pub deleted_until: Option<Hlc>,
}

impl CausalContext {
    /// Returns the lowest timestamp of a touch that may change the expiry that the client has read.
    #[must_use]
    pub fn lifetime_start(&self) -> Hlc {
        self.times.lifetime_start.unwrap_or(self.hlc)
    }

    /// Returns the latest write time that a delete with this context has seen.
    #[must_use]
    pub fn latest_write(&self) -> Hlc {
        self.times.latest_write.unwrap_or(self.hlc)
    }

    /// Removes the times that a member with these `formats` must not put into a token.
    ///
    /// `deleted_until` stays, because an item has it only if another member is enabled, and so all are prepared.
    #[must_use]
    pub fn for_formats(mut self, formats: ClusterFormats) -> Self {
        if !formats.enables(GatedFix::LastTouch) {
            self.times.lifetime_start = None;
        }
        if !formats.enables(GatedFix::DeleteTimestamp) {
            self.times.latest_write = None;
        }
        self
    }

    /// Returns whether the client has seen the write `dot`, or a write that replaced it.
    #[must_use]
    pub fn covers(&self, dot: Dot) -> bool {
        self.own == Some(dot) || self.vector.covers(dot)
    }

    /// Returns whether the context covers no writes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.vector.is_empty() && self.own.is_none()
    }

    /// Returns a 16-bit hash of the context, which is the same in every retry of a request. Only the empty context
    /// hashes to 0.
    #[must_use]
    pub fn fingerprint(&self) -> u16 {
        if self.is_empty() {
            return 0;
        }
        let mut hash = Xxh3Default::new();
        for dot in self.vector.iter().chain(self.own) {
            hash.update(&dot.actor().as_u64().to_be_bytes());
            hash.update(&dot.counter().to_be_bytes());
        }
        let [.., high, low] = hash.digest().to_be_bytes();
        u16::from_be_bytes([high, low]).max(1)
    }
}
