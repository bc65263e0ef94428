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
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct YcsbWorkload {
    /// The relative weights of the workload's operations.
    pub mix: OpMix,
    /// The distribution from which the workload picks keys.
    pub keys: KeyDistribution,
    /// The number of items (sort keys) per key.
    pub items_per_key: u16,
}

impl YcsbWorkload {
    /// Returns the workload with this letter, in either case.
    #[must_use]
    pub fn named(letter: &str) -> Option<Self> {
        let none = OpMix::default();
        let zipfian = |mix| Self { mix, keys: KeyDistribution::Zipfian(ZIPF_EXPONENT), items_per_key: 1 };
        Some(match letter.to_ascii_lowercase().as_str() {
            "a" => zipfian(OpMix { get: 50, put: 50, ..none }),
            "b" => zipfian(OpMix { get: 95, put: 5, ..none }),
            "c" => zipfian(OpMix { get: 100, ..none }),
            "d" => Self { mix: OpMix { get: 95, insert: 5, ..none }, keys: KeyDistribution::Latest, items_per_key: 1 },
            "e" => Self { items_per_key: 100, ..zipfian(OpMix { range: 95, insert: 5, ..none }) },
            "f" => zipfian(OpMix { get: 50, read_modify_write: 50, ..none }),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests;
