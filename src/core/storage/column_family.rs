//! Names, flush state and format versions of column families.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use quorate_protocol::replica::is_in_hints_family;
use quorate_protocol::types::PartitionId;

use crate::salvage::SalvageState;
use crate::space::SpaceTracker;
use crate::written_rows::WrittenRows;

/// The name of a RocksDB column family: `meta`, `hints`, `feed` or a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CfName {
    /// The node's identity, boot generation and cluster metadata.
    Meta,
    /// The column family for hinted handoff writes and for each partition's replica sets.
    Hints,
    /// The feed logs of the shards. Only a member has it.
    Feed,
    /// The data of one local partition.
    Partition(PartitionId),
}

impl CfName {
    /// Parses a column family name. Returns `None` for a name that this version never creates.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        match name {
            "meta" => Some(Self::Meta),
            "hints" => Some(Self::Hints),
            "feed" => Some(Self::Feed),
            _ => {
                let partition = PartitionId::new(name.strip_prefix('p')?.parse().ok()?);
                // Accept only the canonical form: p0012, but not p12 or p00012.
                (partition.to_string() == name).then_some(Self::Partition(partition))
            }
        }
    }
}

impl fmt::Display for CfName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Meta => f.write_str("meta"),
            Self::Hints => f.write_str("hints"),
            Self::Feed => f.write_str("feed"),
            Self::Partition(partition) => partition.fmt(f),
        }
    }
}

/// Returns the number of partitions among `names`.
pub(crate) fn count_partitions(names: &[CfName]) -> usize {
    names.iter().filter(|name| matches!(name, CfName::Partition(_))).count()
}

/// Returns the column family that stores the row `key` of `partition`.
pub(crate) fn family_of(partition: PartitionId, key: &[u8]) -> CfName {
    if is_in_hints_family(key) { CfName::Hints } else { CfName::Partition(partition) }
}

/// The name and flush state of one RocksDB column family, shared by all threads that write to it.
#[derive(Debug)]
pub(crate) struct ColumnFamily {
    name: CfName,
    text: String,
    /// The time of the first write since the last memtable flush, in ticks of the flusher thread, or 0 if there was
    /// none.
    first_unflushed: AtomicU32,
    /// The number of memtable entries that scans have sorted recently, and since the last flush was requested.
    sorted_entries: AtomicU64,
    base_level: AtomicU64,
    pub(crate) written_rows: WrittenRows,
    pub(crate) space: SpaceTracker,
    pub(crate) salvage: SalvageState,
    is_replaced: AtomicBool,
    compactions_disabled: AtomicBool,
}

impl ColumnFamily {
    pub(crate) fn new(name: CfName, base_level: u64) -> Self {
        Self {
            name,
            text: name.to_string(),
            first_unflushed: AtomicU32::new(0),
            sorted_entries: AtomicU64::new(0),
            base_level: AtomicU64::new(base_level),
            written_rows: WrittenRows::default(),
            space: SpaceTracker::default(),
            salvage: SalvageState::default(),
            is_replaced: AtomicBool::new(false),
            compactions_disabled: AtomicBool::new(false),
        }
    }

    pub(crate) fn name(&self) -> CfName {
        self.name
    }

    /// Returns whether another column family has taken this one's name, so that its handle must be looked up again.
    pub(crate) fn is_replaced(&self) -> bool {
        self.is_replaced.load(Ordering::Acquire)
    }

    pub(crate) fn mark_replaced(&self) {
        self.is_replaced.store(true, Ordering::Release);
    }

    /// Returns whether RocksDB delays writes and flushes while level 0 has too many files.
    pub(crate) fn limits_level_0(&self) -> bool {
        self.name != CfName::Feed && !self.compactions_disabled.load(Ordering::Relaxed)
    }

    /// Records the value of RocksDB's option `disable_auto_compactions`.
    pub(crate) fn set_compactions_disabled(&self, disabled: bool) {
        self.compactions_disabled.store(disabled, Ordering::Relaxed);
    }

    /// Returns the size limit of a partition's base level in bytes.
    pub(crate) fn base_level(&self) -> u64 {
        self.base_level.load(Ordering::Relaxed)
    }

    /// Records the value of RocksDB's option `max_bytes_for_level_base`.
    pub(crate) fn set_base_level(&self, bytes: u64) {
        self.base_level.store(bytes, Ordering::Relaxed);
    }

    /// Returns the column family's name in RocksDB.
    pub(crate) fn as_str(&self) -> &str {
        &self.text
    }

    /// Records an unflushed write at `tick`.
    ///
    /// Call this *after* the write. Otherwise a flush that does not contain the write could clear the mark, and the
    /// write would pin the write-ahead log forever.
    pub(crate) fn mark_dirty(&self, tick: u32) {
        assert!(tick > 0, "tick 0 is reserved for a clean column family");
        if self.first_unflushed.load(Ordering::Relaxed) == 0 {
            self.first_unflushed.store(tick, Ordering::Release);
        }
    }

    /// Returns the flusher tick of the oldest unflushed write, if there is one.
    pub(crate) fn unflushed_since(&self) -> Option<u32> {
        let tick = self.first_unflushed.load(Ordering::Acquire);
        (tick > 0).then_some(tick)
    }

    /// Adds `entries` to the number of memtable entries that scans have sorted, and returns the new total.
    pub(crate) fn add_sorted_entries(&self, entries: u64) -> u64 {
        self.sorted_entries.fetch_add(entries, Ordering::Relaxed) + entries
    }

    /// Subtracts `entries` from the number of memtable entries that scans have sorted.
    pub(crate) fn forget_sorted_entries(&self, entries: u64) {
        self.sorted_entries.update(Ordering::Relaxed, Ordering::Relaxed, |sorted| sorted.saturating_sub(entries));
    }

    /// Marks the column family as flushed. Call this *before* the flush starts, so that a concurrent write marks it
    /// dirty again.
    pub(crate) fn clear_dirty(&self) {
        self.sorted_entries.store(0, Ordering::Relaxed);
        self.first_unflushed.store(0, Ordering::Release);
    }
}

/// The key of a column family's format version record. It sorts before all other keys.
pub(crate) const FORMAT_KEY: &[u8] = &[0];
/// The version in the format records, which is the only one that this build reads.
pub(crate) const FORMAT: u16 = 12;

/// Decodes a format version record, or returns `None` if it is malformed.
pub(crate) fn parse_format(record: &[u8]) -> Option<u16> {
    record.try_into().ok().map(u16::from_be_bytes)
}
