//! The thread that retries failed memtable flushes.
//!
//! RocksDB keeps the memtable of a failed flush, but tries again only when the column family's next memtable is full.
//! Until then, the memtable pins the write-ahead log and a part of the write buffers. Once a column family has too many
//! of them, writes stall, so no further memtable ever becomes full.
//!
//! RocksDB also blocks a requested flush that would come near its limit on memtables, and the `rocksdb` crate cannot
//! turn that off. A retry therefore raises the limit for a moment. The shards admit no writes while a column family has
//! [`MEMTABLES_MAX`] memtables or more (`sampling`), so a node that cannot flush does not fill its memory.
//!
//! The flusher thread cannot do this, because a write stall can block it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use rocksdb::properties::{BACKGROUND_ERRORS, NUM_IMMUTABLE_MEM_TABLE, NUM_RUNNING_FLUSHES};

use crate::column_family::CfName;
use crate::database::Database;
use crate::flusher::request_flush;
use crate::threads::StorageThread;
use crate::tuning::MEMTABLES_MAX;

/// Interval between checks for failed flushes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after a retry. Each retry ends the active memtable, so frequent ones would stall writes during a short fault.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// The number of further memtables that RocksDB allows during a retry. It is far more than can fill meanwhile, because
/// a request that met the limit would wait for a flush that only this thread can start.
const RETRY_HEADROOM: u64 = 64;

/// Starts the thread that runs a [`FlushRetrier`].
pub(crate) fn spawn(database: Arc<Database>) -> std::io::Result<StorageThread> {
    StorageThread::with_channel("flush-retry", move |stopped| {
        let mut retrier = FlushRetrier::default();
        let mut pause = POLL_INTERVAL;
        while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
            pause = if retrier.run_round(&database) { RETRY_PAUSE } else { POLL_INTERVAL };
        }
    })
}

/// The state of the retries between two rounds.
#[derive(Debug, Default)]
pub(crate) struct FlushRetrier {
    /// The number of RocksDB's background errors at the last round that found no failed flush.
    handled_errors: u64,
    /// The column families whose limit on memtables is above [`MEMTABLES_MAX`].
    raised: BTreeSet<CfName>,
}

impl FlushRetrier {
    /// Requests another flush of each column family whose last one has failed. Returns whether there was any.
    pub(crate) fn run_round(&mut self, database: &Database) -> bool {
        let property = |name| database.db().property_int_value(name).ok().flatten().unwrap_or_default();
        let errors = property(BACKGROUND_ERRORS);
        // While a flush runs, other memtables may merely be queued behind it.
        if errors == self.handled_errors || property(NUM_RUNNING_FLUSHES) > 0 || database.check_failure().is_err() {
            return false;
        }
        let waiting = |name| database.int_property(name, NUM_IMMUTABLE_MEM_TABLE);
        let mut failed = database.families();
        failed.retain(|family| waiting(family.name()) > 0);
        database.stats.io.is_retrying_flushes.store(!failed.is_empty(), Ordering::Relaxed);
        // RocksDB refuses every flush while any column family is at its limit, so all limits are raised first.
        for family in &failed {
            set_memtable_limit(database, family.name(), waiting(family.name()) + RETRY_HEADROOM);
            self.raised.insert(family.name());
        }
        for family in &failed {
            tracing::warn!(family = family.as_str(), "retrying a failed flush");
            request_flush(database, family, false);
        }
        self.raised.retain(|name| {
            let limit = (waiting(*name) + 1).max(MEMTABLES_MAX.into());
            set_memtable_limit(database, *name, limit);
            limit > MEMTABLES_MAX.into()
        });
        if failed.is_empty() && self.raised.is_empty() {
            self.handled_errors = errors;
        }
        !failed.is_empty()
    }
}

fn set_memtable_limit(database: &Database, name: CfName, limit: u64) {
    let Some(handle) = database.cf_handle(name) else { return };
    // The option applies even if the disk fails to store it.
    if let Err(error) = database.db().set_options_cf(&handle, &[("max_write_buffer_number", &limit.to_string())]) {
        tracing::debug!(family = %name, error = error.into_string(), "failed to store the limit on memtables");
    }
}
