//! The kinds of operations, and the share that each has of a run.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::error::SettingsError;
use crate::rng::Chance;

/// What an operation is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Kind {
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

impl Kind {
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
pub struct Mix {
    /// Reads of one item.
    pub get: u32,
    /// Writes of one item, with the context of its last read or write unless blind or replacing.
    pub put: u32,
    /// Deletes of one item.
    pub delete: u32,
    /// Short scans.
    pub scan: u32,
    /// Short ranges of the items of one key (YCSB E).
    #[serde(default)]
    pub range: u32,
    /// A get, and a put with its context.
    pub read_modify_write: u32,
    /// Puts of keys that were never there (YCSB D and E).
    pub insert: u32,
}

impl Mix {
    /// The share of a kind.
    #[must_use]
    pub const fn share(&self, kind: Kind) -> u32 {
        match kind {
            Kind::Get => self.get,
            Kind::Put => self.put,
            Kind::Delete => self.delete,
            Kind::Scan => self.scan,
            Kind::Range => self.range,
            Kind::ReadModifyWrite => self.read_modify_write,
            Kind::Insert => self.insert,
        }
    }

    const fn share_mut(&mut self, kind: Kind) -> &mut u32 {
        match kind {
            Kind::Get => &mut self.get,
            Kind::Put => &mut self.put,
            Kind::Delete => &mut self.delete,
            Kind::Scan => &mut self.scan,
            Kind::Range => &mut self.range,
            Kind::ReadModifyWrite => &mut self.read_modify_write,
            Kind::Insert => &mut self.insert,
        }
    }

    /// The sum of the shares.
    #[must_use]
    pub fn sum(&self) -> u64 {
        Kind::ALL.into_iter().map(|kind| u64::from(self.share(kind))).sum()
    }

    /// The kinds that occur, in the order of reports.
    pub fn kinds(&self) -> impl Iterator<Item = Kind> + use<'_> {
        Kind::ALL.into_iter().filter(|kind| self.share(*kind) > 0)
    }

    /// Whether items are written that a later operation reads.
    #[must_use]
    pub const fn writes(&self) -> bool {
        self.put > 0 || self.delete > 0 || self.read_modify_write > 0 || self.insert > 0
    }

    /// A kind, each as often as its share says.
    pub(crate) fn draw(&self, chance: &mut Chance) -> Kind {
        let mut left = chance.below(self.sum());
        for kind in self.kinds() {
            let share = u64::from(self.share(kind));
            if left < share {
                return kind;
            }
            left -= share;
        }
        // Settings without any share are refused before.
        Kind::Get
    }
}

/// `get=95,put=5`.
impl FromStr for Mix {
    type Err = SettingsError;

    fn from_str(text: &str) -> Result<Self, SettingsError> {
        let names = || Kind::ALL.map(Kind::name).join(", ");
        let wrong = |reason: String| SettingsError::of("mix", reason);
        let mut mix = Self::default();
        for part in text.split(',') {
            let (name, share) = part.split_once('=').unwrap_or((part, "1"));
            let kind = Kind::ALL.into_iter().find(|kind| kind.name() == name.trim());
            let kind = kind.ok_or_else(|| wrong(format!("{name:?} is no operation; there is {}", names())))?;
            let share: u32 = share.trim().parse().map_err(|_| {
                wrong(format!("{share:?} is no share of {name}; use whole numbers, such as get=95,put=5"))
            })?;
            let place = mix.share_mut(kind);
            if *place > 0 {
                return Err(wrong(format!("{name} is there twice; give each operation one share")));
            }
            *place = share;
        }
        Ok(mix)
    }
}

impl fmt::Display for Mix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut kinds = self.kinds();
        // One kind alone needs no share.
        if let (Some(only), None) = (kinds.next(), kinds.next()) {
            return f.write_str(only.name());
        }
        for (at, kind) in self.kinds().enumerate() {
            let comma = if at > 0 { "," } else { "" };
            write!(f, "{comma}{}={}", kind.name(), self.share(kind))?;
        }
        Ok(())
    }
}
