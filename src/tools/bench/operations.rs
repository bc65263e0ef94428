//! Benchmark operation types and their relative weights in a workload.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::error::SettingsError;
use crate::rng::WorkloadRng;

/// A type of benchmark operation, such as get, put or scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum OpKind {
    /// Reads an item.
    Get,
    /// Writes an item.
    Put,
    /// Deletes an item.
    Delete,
    /// Lists the addresses of up to 100 items of the table.
    Scan,
    /// Reads up to 100 consecutive items of one key, in sort-key order.
    Range,
    /// Reads an item and then writes it with the causal context returned by that read.
    ReadModifyWrite,
    /// Writes a new item. In a `.cas` table, it does so only if the item is absent.
    Insert,
    /// Adds 1 to a counter that all workers share. Needs a `.cas` table.
    Add,
}

impl OpKind {
    /// All operation types, in report order.
    pub const ALL: [Self; 8] =
        [Self::Get, Self::Put, Self::Delete, Self::Scan, Self::Range, Self::ReadModifyWrite, Self::Insert, Self::Add];

    /// Returns the operation's name in reports and on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
            Self::Delete => "delete",
            Self::Scan => "scan",
            Self::Range => "range",
            Self::ReadModifyWrite => "rmw",
            Self::Insert => "insert",
            Self::Add => "add",
        }
    }

    /// Returns the operation's position in [`ALL`](Self::ALL).
    pub(crate) const fn index(self) -> usize {
        self as usize
    }
}

/// Relative weights of the operation types in a workload. Only ratios matter: 95:5 equals 19:1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct OpMix {
    /// Relative weight of single-item reads.
    pub get: u32,
    /// Relative weight of single-item writes. They carry the item's latest context unless `blind` or `replace` is set.
    pub put: u32,
    /// Relative weight of single-item deletes.
    pub delete: u32,
    /// Relative weight of short table scans.
    pub scan: u32,
    /// Relative weight of short range reads within one key (YCSB E).
    pub range: u32,
    /// Relative weight of read-modify-writes: a get followed by a put with its context.
    pub read_modify_write: u32,
    /// Relative weight of puts of new keys (YCSB D and E).
    pub insert: u32,
    /// Relative weight of additions to one shared counter.
    pub add: u32,
}

impl OpMix {
    /// Returns the relative weight of an operation type.
    #[must_use]
    pub const fn weight(&self, kind: OpKind) -> u32 {
        match kind {
            OpKind::Get => self.get,
            OpKind::Put => self.put,
            OpKind::Delete => self.delete,
            OpKind::Scan => self.scan,
            OpKind::Range => self.range,
            OpKind::ReadModifyWrite => self.read_modify_write,
            OpKind::Insert => self.insert,
            OpKind::Add => self.add,
        }
    }

    const fn weight_mut(&mut self, kind: OpKind) -> &mut u32 {
        match kind {
            OpKind::Get => &mut self.get,
            OpKind::Put => &mut self.put,
            OpKind::Delete => &mut self.delete,
            OpKind::Scan => &mut self.scan,
            OpKind::Range => &mut self.range,
            OpKind::ReadModifyWrite => &mut self.read_modify_write,
            OpKind::Insert => &mut self.insert,
            OpKind::Add => &mut self.add,
        }
    }

    /// Returns the sum of the weights of all operation types.
    #[must_use]
    pub fn total_weight(&self) -> u64 {
        OpKind::ALL.into_iter().map(|kind| u64::from(self.weight(kind))).sum()
    }

    /// Returns the operation types with a nonzero weight, in report order.
    pub fn kinds(&self) -> impl Iterator<Item = OpKind> + use<'_> {
        OpKind::ALL.into_iter().filter(|kind| self.weight(*kind) > 0)
    }

    /// Returns whether the workload includes any operation that modifies items other than the shared counter.
    #[must_use]
    pub const fn has_writes(&self) -> bool {
        self.put > 0 || self.delete > 0 || self.read_modify_write > 0 || self.insert > 0
    }

    /// Picks a random operation type, with a probability proportional to its weight.
    pub(crate) fn sample(&self, rng: &mut WorkloadRng) -> OpKind {
        let mut left = rng.below(self.total_weight());
        for kind in self.kinds() {
            let weight = u64::from(self.weight(kind));
            if left < weight {
                return kind;
            }
            left -= weight;
        }
        // Not reached: settings with a total weight of zero are rejected.
        OpKind::Get
    }
}

/// Parses a list of operation weights such as `get=95,put=5`.
impl FromStr for OpMix {
    type Err = SettingsError;

    fn from_str(text: &str) -> Result<Self, SettingsError> {
        let names = || OpKind::ALL.map(OpKind::name).join(", ");
        let invalid = |reason: String| SettingsError::field("mix", reason);
        let mut mix = Self::default();
        for part in text.split(',') {
            let (name, weight) = part.split_once('=').unwrap_or((part, "1"));
            let kind = OpKind::ALL.into_iter().find(|kind| kind.name() == name.trim());
            let kind = kind.ok_or_else(|| invalid(format!("unknown operation {name:?}; use one of {}", names())))?;
            let weight: u32 = weight.trim().parse().map_err(|_| {
                invalid(format!("invalid weight {weight:?} for {name}; use whole numbers, such as get=95,put=5"))
            })?;
            let slot = mix.weight_mut(kind);
            if *slot > 0 {
                return Err(invalid(format!("operation {name} is listed twice; give each operation one weight")));
            }
            *slot = weight;
        }
        Ok(mix)
    }
}

impl fmt::Display for OpMix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut kinds = self.kinds();
        // Omit the weight if there is only one operation type.
        if let (Some(only), None) = (kinds.next(), kinds.next()) {
            return f.write_str(only.name());
        }
        for (at, kind) in self.kinds().enumerate() {
            let comma = if at > 0 { "," } else { "" };
            write!(f, "{comma}{}={}", kind.name(), self.weight(kind))?;
        }
        Ok(())
    }
}
