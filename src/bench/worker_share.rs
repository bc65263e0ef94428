//! A process's part of a run: of its keys, and of its requests in flight.

/// A process's part of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct WorkerShare {
    /// Which process, from 0.
    pub(crate) index: u16,
    /// Of so many.
    pub(crate) count: u16,
}

impl WorkerShare {
    /// All of it.
    pub(crate) const ALL: Self = Self { index: 0, count: 1 };

    /// Its part of a number of requests in flight.
    pub(crate) fn portion_of(self, total: usize) -> usize {
        let (index, count) = (usize::from(self.index), usize::from(self.count.max(1)));
        total / count + usize::from(index < total % count)
    }

    pub(crate) fn count(self) -> u64 {
        u64::from(self.count.max(1))
    }

    pub(crate) fn owns(self, key: u64) -> bool {
        key % self.count() == u64::from(self.index)
    }

    /// The owned key with this place among all owned ones.
    pub(crate) fn key(self, local_index: u64) -> u64 {
        local_index * self.count() + u64::from(self.index)
    }

    /// An owned key's place among all owned ones.
    pub(crate) fn local_index(self, key: u64) -> u64 {
        key / self.count()
    }

    /// The owned keys below a bound.
    pub(crate) fn keys(self, bound: u64) -> impl Iterator<Item = u64> + Clone {
        (0..).map(move |local_index| self.key(local_index)).take_while(move |key| *key < bound)
    }
}
