//! The pool from which writes to linearizable items take their write IDs.
//!
//! An item keeps one receipt per caller, so reusing callers keeps its record small. The pool is striped by address: a
//! process then needs about as many callers for an item as it has concurrent writes to that item, and not as many as it
//! has to all items.

use std::sync::atomic::{AtomicI64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use quorate_protocol::types::{Address, Hlc, WallTime, WriteId};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Number of stripes. With a hundred writes in flight, most have a stripe to themselves.
const STRIPES: u16 = 1_024;
/// Maximum number of idle callers per stripe. An item has no room for the receipts of more.
const IDLE_MAX: usize = quorate_protocol::register::CALLERS_MAX;

/// The callers that have no write in flight, each represented by the ID of its last write.
#[derive(Debug)]
pub(super) struct CallerPool {
    stripes: Box<[Mutex<Vec<WriteId>>]>,
    /// The milliseconds by which the cluster's clock is ahead of the local one, if a node has reported a difference.
    clock_offset: AtomicI64,
}

impl Default for CallerPool {
    fn default() -> Self {
        Self { stripes: (0..STRIPES).map(|_| Mutex::default()).collect(), clock_offset: AtomicI64::new(0) }
    }
}

impl CallerPool {
    /// Returns the next write ID of an idle caller, or the first one of a new caller.
    pub(super) fn take(&self, address: &Address, now: WallTime, new_caller: impl FnOnce() -> u64) -> WriteId {
        let now = now.as_millis().saturating_add_signed(self.clock_offset.load(Ordering::Relaxed));
        let idle = self.stripe(address).pop();
        let last = idle.unwrap_or_else(|| WriteId::of_caller(new_caller(), Hlc::ZERO));
        WriteId::of_caller(last.caller(), last.sequence().tick(WallTime::from_millis(now)))
    }

    /// Makes the caller of a decided write available again.
    pub(super) fn put_back(&self, address: &Address, decided: WriteId) {
        let mut idle = self.stripe(address);
        if idle.len() < IDLE_MAX {
            idle.push(decided);
        }
    }

    /// Continues from the sequence number that a node has suggested at the local time `now`.
    pub(super) fn adjust_clock(&self, now: WallTime, sequence: Hlc) {
        let offset = sequence.wall_time().as_millis().wrapping_sub(now.as_millis());
        self.clock_offset.store(offset.cast_signed(), Ordering::Relaxed);
    }

    #[expect(clippy::cast_possible_truncation, reason = "any 16 bits of the hash will do")]
    fn stripe(&self, address: &Address) -> MutexGuard<'_, Vec<WriteId>> {
        let hash = xxh3_64_with_seed(address.sort(), xxh3_64(address.key())) as u16;
        self.stripes[usize::from(hash % STRIPES)].lock()
    }
}
