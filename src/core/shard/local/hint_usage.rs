//! Accounting of the number and size of stored hints.

/// Bytes counted for each hint in addition to its record, to cover the key and RocksDB's overhead.
pub(super) const HINT_OVERHEAD_BYTES: u64 = 128;

/// The number and total size of the hints for one target node and partition.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct HintUsage {
    pub(super) count: u64,
    pub(super) bytes: u64,
}

impl HintUsage {
    /// Returns the amount of hint storage charged for one hint whose encoded size is `record_bytes`.
    pub(super) fn of_record(record_bytes: usize) -> Self {
        Self { count: 1, bytes: record_bytes as u64 + HINT_OVERHEAD_BYTES }
    }

    pub(super) fn add(&mut self, other: Self) {
        self.count += other.count;
        self.bytes += other.bytes;
    }

    pub(super) fn subtract(&mut self, other: Self) {
        self.count = self.count.saturating_sub(other.count);
        self.bytes = self.bytes.saturating_sub(other.bytes);
    }
}
