//! Which operations, in which shares: YCSB's six workloads.
//!
//! | workload | operations | keys | like |
//! |---|---|---|---|
//! | a | get 50, put 50 | zipfian 0.99 | a session store |
//! | b | get 95, put 5 | zipfian 0.99 | tags of photographs |
//! | c | get 100 | zipfian 0.99 | profiles of users |
//! | d | get 95, insert 5 | latest | what is new |
//! | e | range 95, insert 5 | zipfian 0.99, 100 items a key | threads of a conversation |
//! | f | get 50, read-modify-write 50 | zipfian 0.99 | records of users |
//!
//! (Cooper et al., "Benchmarking Cloud Serving Systems with YCSB", `SoCC` 2010.) *Caveat.* Keys are hashed over the
//! ring, so a range is one of the items of a key, as a thread's posts are: from an item that is drawn on, 1 to 100 of
//! them. A scan lists addresses of the table from a random partition on, without their values.

use crate::keys::ZIPF_EXPONENT;
use crate::operations::OpMix;
use crate::settings::KeyDistribution;

pub use crate::operations::OpKind;

/// One of YCSB's workloads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum YcsbWorkload {
    /// Half updates.
    A,
    /// Mostly reads.
    B,
    /// Reads only.
    C,
    /// Reads of the latest.
    D,
    /// Short ranges.
    E,
    /// Read, modify, write.
    F,
}

impl YcsbWorkload {
    /// All of them.
    pub const ALL: [Self; 6] = [Self::A, Self::B, Self::C, Self::D, Self::E, Self::F];

    /// As the command line has it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::A => "a",
            Self::B => "b",
            Self::C => "c",
            Self::D => "d",
            Self::E => "e",
            Self::F => "f",
        }
    }

    /// Which operations it has, and how often each.
    #[must_use]
    pub fn mix(self) -> OpMix {
        let mix = OpMix::default();
        match self {
            Self::A => OpMix { get: 50, put: 50, ..mix },
            Self::B => OpMix { get: 95, put: 5, ..mix },
            Self::C => OpMix { get: 100, ..mix },
            Self::D => OpMix { get: 95, insert: 5, ..mix },
            Self::E => OpMix { range: 95, insert: 5, ..mix },
            Self::F => OpMix { get: 50, read_modify_write: 50, ..mix },
        }
    }

    /// How many items a key has.
    #[must_use]
    pub const fn items_per_key(self) -> u16 {
        match self {
            Self::E => 100,
            Self::A | Self::B | Self::C | Self::D | Self::F => 1,
        }
    }

    /// Its choice of keys.
    #[must_use]
    pub const fn keys(self) -> KeyDistribution {
        match self {
            Self::D => KeyDistribution::Latest,
            Self::A | Self::B | Self::C | Self::E | Self::F => KeyDistribution::Zipfian(ZIPF_EXPONENT),
        }
    }
}

#[cfg(test)]
mod tests;
