//! How many hints there are of something, and their bytes.

/// What is charged for a hint beside its record: its key and RocksDB's own bytes.
pub(super) const HINT_OVERHEAD_BYTES: u64 = 128;

/// The hints for one partition of one home node.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct HintUsage {
    pub(super) count: u64,
    pub(super) bytes: u64,
}

impl HintUsage {
    /// One hint.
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
