//! The sync queue, which carries fsync requests and disk failure reports to the fsync thread.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use quorate_protocol::types::Durability;

use crate::callbacks::ShardCallbacks;

/// The shared state through which shards request an fsync and any thread reports a disk failure.
#[derive(Debug, Default)]
pub(crate) struct SyncQueue {
    state: Mutex<SyncState>,
    changed: Condvar,
}

/// The requested and completed fsync positions and the shards to notify, protected by the sync queue's mutex.
#[derive(Debug, Default)]
struct SyncState {
    /// The highest sequence number for which a shard requested an fsync.
    requested: u64,
    /// The sequence number up to which all commits are durable.
    synced: u64,
    /// Whether the fsync thread is waiting on the condition variable and needs a notification.
    waiting: bool,
    failed: bool,
    stopping: bool,
    shards: Vec<Weak<ShardCallbacks>>,
}

/// The next action of the fsync thread: sync the log, report a disk failure, or stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyncAction {
    Sync,
    Fail,
    Stop,
}

impl SyncQueue {
    /// Registers a shard for durability and failure notifications until its callbacks are dropped.
    pub(crate) fn register(&self, callbacks: &Arc<ShardCallbacks>) {
        let mut state = self.state.lock();
        state.shards.retain(|shard| shard.strong_count() > 0);
        state.shards.push(Arc::downgrade(callbacks));
    }

    /// Requests an fsync of all commits up to `sequence`.
    pub(crate) fn request(&self, sequence: u64) {
        let mut state = self.state.lock();
        if sequence <= state.requested {
            return;
        }
        state.requested = sequence;
        // A notification costs a system call, and a busy fsync thread checks again before it waits.
        if state.waiting {
            self.changed.notify_one();
        }
    }

    /// Wakes the fsync thread to notify every shard of a disk failure.
    pub(crate) fn report_failure(&self) {
        self.state.lock().failed = true;
        self.changed.notify_one();
    }

    /// Records that all commits up to `sequence` are durable.
    pub(crate) fn set_synced(&self, sequence: u64) {
        self.state.lock().synced = sequence;
    }

    /// Signals the fsync thread to stop.
    pub(crate) fn stop(&self) {
        self.state.lock().stopping = true;
        self.changed.notify_one();
    }

    /// Blocks until the fsync thread has work. `committed` returns the sequence number of the latest commit.
    pub(crate) fn wait_for_action(
        &self,
        committed: impl Fn() -> u64,
        durability: Durability,
        interval: Duration,
    ) -> SyncAction {
        let mut state = self.state.lock();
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
                _ if state.requested > state.synced => return SyncAction::Sync,
                Durability::Interval if now >= deadline && committed() > state.synced => return SyncAction::Sync,
                Durability::Interval if now >= deadline => interval,
                Durability::Interval => deadline - now,
                // Any work comes with a notification, so this timeout is arbitrary.
                Durability::Sync | Durability::Os => Duration::from_secs(60),
            };
            state.waiting = true;
            self.changed.wait_for(&mut state, wait);
            state.waiting = false;
        }
    }

    /// Returns the callbacks of all running shards. They must be invoked without the lock, because a callback may
    /// request the next fsync.
    pub(crate) fn shards(&self) -> Vec<Arc<ShardCallbacks>> {
        self.state.lock().shards.iter().filter_map(Weak::upgrade).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A Paxos vote requests an fsync, and must not wait for the periodic one.
    #[test]
    fn requested_fsync_does_not_wait_for_the_interval() {
        let queue = SyncQueue::default();
        queue.request(1);
        let committed = || panic!("the interval has passed");
        assert_eq!(queue.wait_for_action(committed, Durability::Interval, Duration::from_secs(1)), SyncAction::Sync);
    }
}
