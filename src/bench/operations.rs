//! The kinds of operations, and the share that each has of a run.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::error::SettingsError;
use crate::rng::WorkloadRng;

/// What an operation is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum OpKind {
    /// Reads an item.
    Get,
    /// Writes an item.
    Put,
    /// Deletes an item.
    Delete,
    /// Lists a few addresses.
    Scan,
    /// Reads neighbours of one key.
    Range,
    /// Reads an item and writes it with the context of that.
    ReadModifyWrite,
    /// Writes an item that was never there.
    Insert,
}

impl OpKind {
    /// All of them, in the order of reports.
    pub const ALL: [Self; 7] =
        [Self::Get, Self::Put, Self::Delete, Self::Scan, Self::Range, Self::ReadModifyWrite, Self::Insert];

    /// As reports and the command line have it.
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
        }
    }

    /// Its place in [`ALL`](Self::ALL).
    pub(crate) const fn index(self) -> usize {
        match self {
            Self::Get => 0,
            Self::Put => 1,
            Self::Delete => 2,
            Self::Scan => 3,
            Self::Range => 4,
            Self::ReadModifyWrite => 5,
            Self::Insert => 6,
        }
    }
}

/// Shares of the operations, in any unit: 95 and 5 are the same as 19 and 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct OpMix {
    /// Reads of one item.
    pub get: u32,
    /// Writes of one item, with the context of its last read or write unless blind or replacing.
    pub put: u32,
    /// Deletes of one item.
    pub delete: u32,
    /// Short scans.
    pub scan: u32,
    /// Short ranges of the items of one key (YCSB E).
    pub range: u32,
    /// A get, and a put with its context.
    pub read_modify_write: u32,
    /// Puts of keys that were never there (YCSB D and E).
    pub insert: u32,
}

impl OpMix {
    /// The share of a kind.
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
        }
    }

    /// The sum of the shares.
    #[must_use]
    pub fn total_weight(&self) -> u64 {
        OpKind::ALL.into_iter().map(|kind| u64::from(self.weight(kind))).sum()
    }

    /// The kinds that occur, in the order of reports.
    pub fn kinds(&self) -> impl Iterator<Item = OpKind> + use<'_> {
        OpKind::ALL.into_iter().filter(|kind| self.weight(*kind) > 0)
    }

    /// Whether items are written that a later operation reads.
    #[must_use]
    pub const fn has_writes(&self) -> bool {
        self.put > 0 || self.delete > 0 || self.read_modify_write > 0 || self.insert > 0
    }

    /// A kind, each as often as its share says.
    pub(crate) fn sample(&self, rng: &mut WorkloadRng) -> OpKind {
        let mut left = rng.below(self.total_weight());
        for kind in self.kinds() {
            let weight = u64::from(self.weight(kind));
            if left < weight {
                return kind;
            }
            left -= weight;
        }
        // Settings without any share are refused before.
        OpKind::Get
    }
}

/// `get=95,put=5`.
impl FromStr for OpMix {
    type Err = SettingsError;

    fn from_str(text: &str) -> Result<Self, SettingsError> {
        let names = || OpKind::ALL.map(OpKind::name).join(", ");
        let invalid = |reason: String| SettingsError::field("mix", reason);
        let mut mix = Self::default();
        for part in text.split(',') {
            let (name, weight) = part.split_once('=').unwrap_or((part, "1"));
            let kind = OpKind::ALL.into_iter().find(|kind| kind.name() == name.trim());
            let kind = kind.ok_or_else(|| invalid(format!("{name:?} is no operation; there is {}", names())))?;
            let weight: u32 = weight.trim().parse().map_err(|_| {
                invalid(format!("{weight:?} is no share of {name}; use whole numbers, such as get=95,put=5"))
            })?;
            let slot = mix.weight_mut(kind);
            if *slot > 0 {
                return Err(invalid(format!("{name} is there twice; give each operation one share")));
            }
            *slot = weight;
        }
        Ok(mix)
    }
}

impl fmt::Display for OpMix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut kinds = self.kinds();
        // One kind alone needs no share.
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
