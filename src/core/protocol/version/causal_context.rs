//! The decoded form of a causal context. `context_token` creates contexts and encodes them for clients.

use xxhash_rust::xxh3::Xxh3Default;

use super::{Dot, VersionVector};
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
}

impl CausalContext {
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
