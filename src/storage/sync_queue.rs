//! The board: where shards leave what they want synced, and whoever meets a failure of the disk reports it.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use quorate_protocol::types::Durability;

use crate::callbacks::ShardCallbacks;

/// Where shards leave what they want, and failures are reported.
#[derive(Debug, Default)]
pub(crate) struct SyncQueue {
    state: Mutex<SyncState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct SyncState {
    /// The highest sequence that a shard asked for.
    requested: u64,
    /// Everything up to here is durable.
    synced: u64,
    /// The syncer waits, so a request has to wake it.
    waiting: bool,
    failed: bool,
    stopping: bool,
    shards: Vec<Weak<ShardCallbacks>>,
}

/// What the syncer does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyncAction {
    Sync,
    Fail,
    Stop,
}

impl SyncQueue {
    /// A shard that is told what becomes durable, for as long as it lives.
    pub(crate) fn register(&self, callbacks: &Arc<ShardCallbacks>) {
        let mut state = self.lock();
        state.shards.retain(|shard| shard.strong_count() > 0);
        state.shards.push(Arc::downgrade(callbacks));
    }

    /// Asks for everything up to `sequence` to become durable.
    pub(crate) fn request(&self, sequence: u64) {
        let mut state = self.lock();
        if sequence <= state.requested {
            return;
        }
        state.requested = sequence;
        // Waking is a system call; a syncer at work looks again before it waits.
        if state.waiting {
            self.changed.notify_one();
        }
    }

    /// The disk failed: every shard has to know.
    pub(crate) fn report_failure(&self) {
        self.lock().failed = true;
        self.changed.notify_one();
    }

    /// Everything up to `sequence` is on the disk.
    pub(crate) fn set_synced(&self, sequence: u64) {
        self.lock().synced = sequence;
    }

    /// Has the syncer end.
    pub(crate) fn stop(&self) {
        self.lock().stopping = true;
        self.changed.notify_one();
    }

    fn lock(&self) -> MutexGuard<'_, SyncState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until something is to be done. `committed` tells the number of the last commit.
    pub(crate) fn wait_for_action(
        &self,
        committed: impl Fn() -> u64,
        durability: Durability,
        interval: Duration,
    ) -> SyncAction {
        let mut state = self.lock();
        let deadline = Instant::now() + interval;
        loop {
            if state.failed {
                return SyncAction::Fail;
            }
            if state.stopping {
                return SyncAction::Stop;
            }
            let now = Instant::now();
            let wait = match durability {
                Durability::Sync | Durability::Os if state.requested > state.synced => return SyncAction::Sync,
                Durability::Interval if now >= deadline && committed() > state.synced => return SyncAction::Sync,
                Durability::Interval if now >= deadline => interval,
                Durability::Interval => deadline - now,
                // Woken when there is something; the bound is for nothing in particular.
                Durability::Sync | Durability::Os => Duration::from_secs(60),
            };
            state.waiting = true;
            let woken = self.changed.wait_timeout(state, wait).unwrap_or_else(PoisonError::into_inner);
            state = woken.0;
            state.waiting = false;
        }
    }

    /// The shards that still run. Called without the lock held, because a callback may ask for the next sequence.
    pub(crate) fn shards(&self) -> Vec<Arc<ShardCallbacks>> {
        self.lock().shards.iter().filter_map(Weak::upgrade).collect()
    }
}
