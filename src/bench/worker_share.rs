//! A process's part of a run: of its keys, and of its requests in flight.

/// A process's part of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Share {
    /// Which process, from 0.
    pub(crate) index: u16,
    /// Of so many.
    pub(crate) count: u16,
}

impl Share {
    /// All of it.
    pub(crate) const WHOLE: Self = Self { index: 0, count: 1 };

    /// Its part of a number of requests in flight.
    pub(crate) fn of(self, whole: usize) -> usize {
        let (index, count) = (usize::from(self.index), usize::from(self.count.max(1)));
        whole / count + usize::from(index < whole % count)
    }

    pub(crate) fn count(self) -> u64 {
        u64::from(self.count.max(1))
    }

    pub(crate) fn owns(self, key: u64) -> bool {
        key % self.count() == u64::from(self.index)
    }

    /// The owned key with this place among all owned ones.
    pub(crate) fn key(self, place: u64) -> u64 {
        place * self.count() + u64::from(self.index)
    }

    /// An owned key's place among all owned ones.
    pub(crate) fn place(self, key: u64) -> u64 {
        key / self.count()
    }

    /// The owned keys below a bound.
    pub(crate) fn keys(self, bound: u64) -> impl Iterator<Item = u64> + Clone {
        (0..).map(move |place| self.key(place)).take_while(move |key| *key < bound)
    }
}
