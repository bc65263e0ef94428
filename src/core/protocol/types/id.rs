//! Identifiers of nodes, clusters, disks, actors, partitions and writes.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::limits::HLC_AHEAD_MAX;

/// A failure to parse a 128-bit ID from 32 hexadecimal digits.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what} must be 32 hexadecimal digits, not {found:?}")]
pub struct IdError {
    what: &'static str,
    found: String,
}

macro_rules! id128 {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(u128);

        impl $name {
            raw_conversions!(new, as_u128, u128);
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({:032x})"), self.0)
            }
        }

        impl FromStr for $name {
            type Err = IdError;

            fn from_str(text: &str) -> Result<Self, IdError> {
                let wrong = || IdError { what: $what, found: text.chars().take(64).collect() };
                if text.len() != 32 || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
                    return Err(wrong());
                }
                u128::from_str_radix(text, 16).map(Self).map_err(|_| wrong())
            }
        }
    };
}

id128!(
    /// The random 128-bit ID of a node, bound to its certificate and displayed as 32 hexadecimal digits.
    NodeId,
    "a node ID"
);
id128!(
    /// The ID of a cluster, which is also the trust domain of its certificates. It is displayed as 32 hexadecimal
    /// digits.
    ClusterId,
    "a cluster ID"
);
id128!(
    /// The ID of a data directory, generated on first use. A copy of the directory has the same ID.
    DiskId,
    "a disk ID"
);
id128!(
    /// A client-chosen ID that is the same in every retry of a write. It is displayed as 32 hexadecimal digits.
    WriteId,
    "a write ID"
);

impl WriteId {
    /// The bit pattern that identifies a write ID as a time-ordered one from [`WriteId::generate`]. An arbitrary ID has
    /// these bits with a probability of 1 in 65,536.
    const TIME_ORDERED_MARKER: u128 = 0x7a3c;
    /// The bit pattern of [`WriteId::for_restore`]. No UUID has it, and one random ID in 10^12 does.
    const RESTORE_MARKER: u128 = 0x0e_5719_c4b6;
    const LOW_40_BITS: u128 = (1 << 40) - 1;

    /// Creates a time-ordered ID: 48 bits of milliseconds since 1970, a 16-bit marker and `unique`, which must be
    /// random or count up from a random number.
    #[must_use]
    pub const fn generate(now: super::WallTime, unique: u64) -> Self {
        Self::new((now.as_millis() as u128) << 80 | Self::TIME_ORDERED_MARKER << 64 | unique as u128)
    }

    /// Creates the ID of a *restoring put*, which loses to the live versions of its item: 48 bits of the time at which
    /// the restore or import started, a 40-bit marker and the lower 40 bits of `unique`.
    #[must_use]
    pub const fn for_restore(start: super::WallTime, unique: u64) -> Self {
        Self::new((start.as_millis() as u128) << 80 | Self::RESTORE_MARKER << 40 | unique as u128 & Self::LOW_40_BITS)
    }

    /// Returns the start of the restore or import, or `None` if the ID is not from [`WriteId::for_restore`].
    #[must_use]
    pub fn restore_start(self) -> Option<super::WallTime> {
        (self.as_u128() >> 40 & Self::LOW_40_BITS == Self::RESTORE_MARKER).then_some(self.time())
    }

    /// Creates the ID of a write to a linearizable item.
    ///
    /// A caller is a random number. It may have only one write in flight per item, and its sequence numbers must rise
    /// and stay near the current time. A `UUIDv7` or the result of [`WriteId::generate`] is such an ID, with a caller
    /// of its own.
    #[must_use]
    pub const fn of_caller(caller: u64, sequence: super::Hlc) -> Self {
        Self::new((sequence.to_bits() as u128) << 64 | caller as u128)
    }

    /// Returns the lower half of the ID. See [`WriteId::of_caller`].
    #[expect(clippy::cast_possible_truncation, reason = "the cast extracts the lower half")]
    #[must_use]
    pub const fn caller(self) -> u64 {
        self.0 as u64
    }

    /// Returns the microsecond, below 1,000, that a cell with this ID has within the millisecond of [`WriteId::time`].
    #[must_use]
    pub const fn microsecond(self) -> u64 {
        self.caller() % 1_000
    }

    /// Returns a nearby ID whose [`WriteId::microsecond`] is `micros % 1_000`.
    #[must_use]
    pub fn with_microsecond(self, micros: u64) -> Self {
        let thousands = (self.caller() / 1_000).min(u64::MAX / 1_000 - 1);
        Self::of_caller(thousands * 1_000 + micros % 1_000, self.sequence())
    }

    /// Returns the upper half of the ID. See [`WriteId::of_caller`].
    #[must_use]
    pub const fn sequence(self) -> super::Hlc {
        super::Hlc::from_bits((self.0 >> 64) as u64)
    }

    /// Returns the first 48 bits as a time, as in a `UUIDv7`. For a random ID the result is arbitrary, so it means
    /// something only if it is close to the current time.
    #[must_use]
    pub const fn time(self) -> super::WallTime {
        self.sequence().wall_time()
    }

    /// Returns [`WriteId::time`] if it is at most a day before `now`, and no further ahead than a clock may be. One
    /// random ID in three million passes this test.
    #[must_use]
    pub fn recent_time(self, now: super::WallTime) -> Option<super::WallTime> {
        let time = self.time();
        let limit = if time > now { HLC_AHEAD_MAX } else { Duration::from_hours(24) };
        (Duration::from_millis(time.as_millis().abs_diff(now.as_millis())) <= limit).then_some(time)
    }

    /// Returns whether the ID has the version and the variant of a `UUIDv7`, and is not from [`WriteId::generate`].
    #[must_use]
    pub fn is_uuid_v7(self) -> bool {
        self.as_u128() >> 76 & 0xf == 7 && self.caller() >> 62 == 0b10 && self.created_at().is_none()
    }

    /// Returns the time at which the ID was generated, or `None` if it is not from [`WriteId::generate`].
    #[must_use]
    pub fn created_at(self) -> Option<super::WallTime> {
        (self.as_u128() >> 64 & 0xffff == Self::TIME_ORDERED_MARKER).then_some(self.time())
    }
}

/// The number of times that a server has opened a data directory. It strictly increases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BootGeneration(u64);

impl BootGeneration {
    raw_conversions!(new, as_u64, u64);
}

/// The writer ID in a version vector entry or dot: a pseudorandom number that one process uses for one item (see
/// `replica::DotIssuer`).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ActorId(u64);

impl ActorId {
    raw_conversions!(new, as_u64, u64);
}

impl fmt::Debug for ActorId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for ActorId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The zero-based number of a partition, one of the equal ranges of the key hash space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PartitionId(u16);

impl PartitionId {
    raw_conversions!(new, as_u16, u16);

    /// Returns the partition number as a `usize`, for indexing.
    #[must_use]
    pub fn as_index(self) -> usize {
        usize::from(self.0)
    }
}

impl fmt::Display for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "p{:04}", self.0)
    }
}
