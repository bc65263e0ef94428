//! The six core workloads of YCSB (Cooper et al., "Benchmarking Cloud Serving Systems with YCSB", `SoCC` 2010).
//!
//! | Workload | Operations | Keys | Example |
//! |---|---|---|---|
//! | a | get 50, put 50 | zipfian 0.99 | Session store |
//! | b | get 95, put 5 | zipfian 0.99 | Photo tags |
//! | c | get 100 | zipfian 0.99 | User profiles |
//! | d | get 95, insert 5 | latest | Status updates |
//! | e | range 95, insert 5 | zipfian 0.99, 100 items per key | Threaded conversations |
//! | f | get 50, read-modify-write 50 | zipfian 0.99 | User records |
//!
//! Keys are hash-partitioned, so workload E reads 1 to 100 consecutive items of a single key, like the posts of a
//! thread, starting at a random item. The `scan` operation is different: it lists addresses without values, starting at
//! a random partition.

use crate::keys::ZIPF_EXPONENT;
use crate::operations::OpMix;
use crate::settings::KeyDistribution;

pub use crate::operations::OpKind;

/// One of the six core workloads of the YCSB benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum YcsbWorkload {
    /// YCSB A: 50% reads and 50% updates.
    A,
    /// YCSB B: 95% reads and 5% updates.
    B,
    /// YCSB C: reads only.
    C,
    /// YCSB D: 95% reads that favor recent keys, and 5% inserts.
    D,
    /// YCSB E: 95% short range reads and 5% inserts.
    E,
    /// YCSB F: 50% reads and 50% read-modify-writes.
    F,
}

impl YcsbWorkload {
    /// All YCSB workloads, from A to F.
    pub const ALL: [Self; 6] = [Self::A, Self::B, Self::C, Self::D, Self::E, Self::F];

    /// Returns the workload's name on the command line.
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

    /// Returns the relative weights of the workload's operations.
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

    /// Returns the number of items (sort keys) per key in the workload.
    #[must_use]
    pub const fn items_per_key(self) -> u16 {
        match self {
            Self::E => 100,
            Self::A | Self::B | Self::C | Self::D | Self::F => 1,
        }
    }

    /// Returns the distribution from which the workload picks keys.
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
