//! Division of a benchmark's keys and concurrent requests among client processes.

/// One client process's share of a benchmark's keys and concurrent requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct WorkerShare {
    /// Index of the client process, starting at 0.
    pub(crate) index: u16,
    /// Total number of client processes.
    pub(crate) count: u16,
}

impl WorkerShare {
    /// All keys and requests of a benchmark, for a process that generates the entire load alone.
    pub(crate) const ALL: Self = Self { index: 0, count: 1 };

    /// Divides `total` concurrent requests evenly among the load generator processes, and returns the number for this
    /// process.
    pub(crate) fn portion_of(self, total: usize) -> usize {
        let index = usize::from(self.index);
        let count = usize::from(self.count.max(1));
        total / count + usize::from(index < total % count)
    }

    pub(crate) fn count(self) -> u64 {
        u64::from(self.count.max(1))
    }

    pub(crate) fn owns(self, key: u64) -> bool {
        key % self.count() == u64::from(self.index)
    }

    /// Converts an index among the keys assigned to this load generator process into a benchmark-wide key number.
    pub(crate) fn key(self, local_index: u64) -> u64 {
        local_index * self.count() + u64::from(self.index)
    }

    /// Converts a benchmark-wide key number into an index among the keys assigned to this load generator process.
    pub(crate) fn local_index(self, key: u64) -> u64 {
        key / self.count()
    }

    /// Returns the benchmark key numbers below `bound` that are assigned to this load generator process.
    pub(crate) fn keys(self, bound: u64) -> impl Iterator<Item = u64> + Clone {
        (0..).map(move |local_index| self.key(local_index)).take_while(move |key| *key < bound)
    }
}
