//! Counts of blocking operations, from which the server's health check tells a hung disk from a busy one.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

/// The progress of the database's blocking operations. Each kind can hang while the others work.
#[derive(Debug, Default)]
pub struct IoProgress {
    /// The appends to the write-ahead log.
    pub writes: OperationProgress,
    /// The fsyncs of the write-ahead log.
    pub fsyncs: OperationProgress,
    /// The jobs of the read pool.
    pub reads: OperationProgress,
    /// The size of the largest recent result of the read pool. It falls with every smaller one.
    pub(crate) result_bytes: AtomicUsize,
    /// The number of reads that have failed with an I/O error.
    pub read_errors: AtomicU64,
    /// Whether such a read still fails, and most other table files cannot be read either.
    pub are_tables_unreadable: AtomicBool,
    /// Whether RocksDB has stopped all writes, or is about to.
    pub(crate) are_writes_stopped: AtomicBool,
    /// Whether RocksDB stops or delays writes, and a running job or the retry of a flush can end this.
    pub is_catching_up: AtomicBool,
    /// Whether the latest check has found memtables whose flush had failed.
    pub(crate) is_retrying_flushes: AtomicBool,
    /// The value of [`Self::write_limit`] while RocksDB is catching up.
    pub(crate) write_rate: AtomicU64,
}

impl IoProgress {
    /// Returns the bytes per second above which RocksDB would block commits, or `None` if it keeps up.
    #[must_use]
    pub fn write_limit(&self) -> Option<u64> {
        self.is_catching_up.load(Ordering::Relaxed).then(|| self.write_rate.load(Ordering::Relaxed))
    }
}

/// The numbers of started and finished operations of one kind. Counting needs no lock and no clock.
#[derive(Debug, Default)]
pub struct OperationProgress {
    started: AtomicU64,
    finished: AtomicU64,
}

impl OperationProgress {
    /// Counts an operation as running until the guard is dropped.
    pub(crate) fn start(&self) -> RunningOperation<'_> {
        self.started.fetch_add(1, Ordering::Relaxed);
        RunningOperation(self)
    }

    /// Returns the number of finished operations, or `None` if none is running.
    #[must_use]
    pub fn finished_if_busy(&self) -> Option<u64> {
        let finished = self.finished.load(Ordering::Relaxed);
        (self.started.load(Ordering::Relaxed) > finished).then_some(finished)
    }
}

/// The guard of [`OperationProgress::start`].
pub(crate) struct RunningOperation<'a>(&'a OperationProgress);

impl Drop for RunningOperation<'_> {
    fn drop(&mut self) {
        self.0.finished.fetch_add(1, Ordering::Relaxed);
    }
}
