//! Detects a chunk disk that is much slower than those of the other owners.
//!
//! A coordinator stages a chunk before it replicates it, so it would wait for its own disk even if the others form a
//! quorum. While its disk is slow, it forwards the put instead. It still receives a copy as a replica, and these writes
//! show when the disk has recovered.
//!
//! The local time excludes all queues, and the remote time includes them and the network. Neither load nor a slowness
//! that all disks share therefore makes a disk slow.

use core::time::Duration;

use quorate_protocol::types::PartitionId;

use crate::local::ShardContext;

/// The write time below which no disk is slow, because forwarding would save too little.
const SLOW_WRITE_MIN: Duration = Duration::from_millis(20);
/// The factor by which a single write must exceed the limit to make the disk slow. Healthy disks have outliers too.
const OUTLIER_FACTOR: u32 = 4;

/// Estimates of the time to store a chunk. Each falls to a lower sample at once, and rises gradually.
#[derive(Debug, Default)]
pub(crate) struct WriteTimes {
    local: Duration,
    /// The time in which a quorum of other owners acknowledges a copy.
    remote: Duration,
}

impl WriteTimes {
    pub(crate) fn record_local(&mut self, time: Duration) {
        self.local = time.min(self.local + time.saturating_sub(self.local) / OUTLIER_FACTOR);
    }

    pub(crate) fn record_remote(&mut self, time: Duration) {
        self.remote = time.min((self.remote + time) / 2);
    }

    /// Records the duration of a forwarded put, in which first its coordinator and then a replica has stored the chunk.
    pub(crate) fn record_forwarded(&mut self, time: Duration) {
        self.record_remote(time / 2);
    }

    /// Returns whether a local write takes longer than a whole forwarded put. The disk has been writing for `busy_for`
    /// without finishing a write.
    fn is_slow(&self, busy_for: Duration) -> bool {
        self.local.max(busy_for / OUTLIER_FACTOR) > SLOW_WRITE_MIN.max(self.remote * 2)
    }
}

impl ShardContext<'_> {
    pub(crate) fn write_times_mut(&mut self) -> &mut WriteTimes {
        &mut self.local.files.write_times
    }

    /// Returns whether the chunk disk is slow, and `required` other owners of `partition` are up to take its place.
    pub(crate) fn should_avoid_chunk_disk(&self, partition: PartitionId, required: usize) -> bool {
        let files = &self.local.files;
        let others = self.env.coordinators(partition).filter(|peer| self.env.peers.is_up(*peer));
        files.write_times.is_slow(files.busy_for(self.now.instant)) && others.count() >= required
    }
}
