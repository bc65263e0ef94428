//! How many hints there are of something, and their bytes.

/// What is charged for a hint beside its record: its key and RocksDB's own bytes.
pub(super) const HINT_OVERHEAD_BYTES: u64 = 128;

/// The hints for one partition of one home node.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Stock {
    pub(super) count: u64,
    pub(super) bytes: u64,
}

impl Stock {
    /// One hint.
    pub(super) fn of(record_bytes: usize) -> Self {
        Self { count: 1, bytes: record_bytes as u64 + HINT_OVERHEAD_BYTES }
    }

    pub(super) fn add(&mut self, more: Self) {
        self.count += more.count;
        self.bytes += more.bytes;
    }

    pub(super) fn remove(&mut self, less: Self) {
        self.count = self.count.saturating_sub(less.count);
        self.bytes = self.bytes.saturating_sub(less.bytes);
    }
}
