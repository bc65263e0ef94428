//! What a client has seen of an item, as a plain value. How it comes about and travels is in `context_token`.

use xxhash_rust::xxh3::Xxh3Default;

use super::{Dot, VersionVector};
use crate::types::Hlc;

/// What a client has seen of one item.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CausalContext {
    /// Its causal past.
    pub vector: VersionVector,
    /// Its own last write, seen without the siblings beside it.
    pub own: Option<Dot>,
    /// The highest stamp it has seen.
    pub hlc: Hlc,
    /// Whether it covers a retried write whose receipt is open. A put with this context reads a quorum first, because
    /// it has to find that receipt to replace all attempts of the write.
    pub has_open_receipt: bool,
}

impl CausalContext {
    /// Whether the client has seen this write, or one that replaced it.
    #[must_use]
    pub fn covers(&self, dot: Dot) -> bool {
        self.own == Some(dot) || self.vector.covers(dot)
    }

    /// Whether the client has seen nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.vector.is_empty() && self.own.is_none()
    }

    /// A short name for what the client has seen, the same in every retry of its request; 0 when it has seen nothing.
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
