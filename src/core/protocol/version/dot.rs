//! Dots, the unique identifiers of writes.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::types::ActorId;

/// The unique identifier of a write: the actor that coordinated it and a counter, which starts at 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Dot {
    actor: ActorId,
    counter: u64,
}

impl Dot {
    /// Creates a dot from an actor and a counter.
    #[must_use]
    pub const fn new(actor: ActorId, counter: u64) -> Self {
        Self { actor, counter }
    }

    /// Returns the dot's wire and disk encoding, with the actor in the upper 64 bits.
    #[must_use]
    pub const fn to_bits(self) -> u128 {
        (self.actor.as_u64() as u128) << 64 | self.counter as u128
    }

    /// Decodes the result of [`Dot::to_bits`].
    #[must_use]
    #[expect(clippy::cast_possible_truncation, reason = "the casts extract the two 64-bit halves")]
    pub const fn from_bits(bits: u128) -> Self {
        Self::new(ActorId::new((bits >> 64) as u64), bits as u64)
    }

    /// Returns the actor that coordinated the write.
    #[must_use]
    pub const fn actor(self) -> ActorId {
        self.actor
    }

    /// Returns the counter, which orders the writes of one actor.
    #[must_use]
    pub const fn counter(self) -> u64 {
        self.counter
    }
}

impl fmt::Debug for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.actor, self.counter)
    }
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.actor, self.counter)
    }
}
