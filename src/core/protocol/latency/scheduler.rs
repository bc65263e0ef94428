//! The order in which small frames leave when they exceed the rate of their link.
//!
//! Frames are grouped by size, and each group that has frames gets an equal share of the bytes (start-time fair
//! queueing, by Goyal et al.). A flood of writes therefore delays neither reads and pings, nor writes of much smaller
//! values. Frames of one group keep their order.

use std::collections::VecDeque;

/// Size up to which a frame is taken to carry no value, like a read, a ping or an acknowledgment.
pub const SHORT_FRAME_BYTES: usize = 256;
/// The largest frame of each group but the last, in bytes.
const GROUP_BYTES_MAX: [usize; 4] = [SHORT_FRAME_BYTES, 1024, 4096, 16_384];
const GROUPS: usize = GROUP_BYTES_MAX.len() + 1;

/// A queue of frames that shares a link fairly between their sizes. Its owner limits its length.
#[derive(Debug)]
pub struct FrameScheduler<T> {
    groups: [VecDeque<T>; GROUPS],
    /// The virtual time, in bytes, at which each group may send its next frame.
    start_times: [u64; GROUPS],
    /// The group and the start time of the frame that was removed last.
    last_group: usize,
    virtual_now: u64,
}

impl<T> Default for FrameScheduler<T> {
    fn default() -> Self {
        Self { groups: Default::default(), start_times: [0; GROUPS], last_group: 0, virtual_now: 0 }
    }
}

impl<T> FrameScheduler<T> {
    /// Adds a frame whose size is `bytes`.
    pub fn push(&mut self, bytes: usize, frame: T) {
        let group = GROUP_BYTES_MAX.partition_point(|max| *max < bytes);
        // An idle group saves up no credit.
        self.start_times[group] = self.start_times[group].max(self.virtual_now);
        self.groups[group].push_back(frame);
    }

    /// Returns the frame that should be sent next.
    #[must_use]
    pub fn peek(&self) -> Option<&T> {
        self.groups[self.next_group()?].front()
    }

    /// Removes the frame that should be sent next. Unless the caller drops it, it must call [`Self::record_sent`].
    pub fn pop(&mut self) -> Option<T> {
        self.last_group = self.next_group()?;
        self.virtual_now = self.start_times[self.last_group];
        self.groups[self.last_group].pop_front()
    }

    /// Counts `bytes` toward the share of the group whose frame was removed last.
    pub const fn record_sent(&mut self, bytes: usize) {
        self.start_times[self.last_group] += bytes as u64;
    }

    fn next_group(&self) -> Option<usize> {
        (0..GROUPS).filter(|group| !self.groups[*group].is_empty()).min_by_key(|group| self.start_times[*group])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Removes up to `count` frames, each of which is its own size.
    fn send(scheduler: &mut FrameScheduler<usize>, count: usize) -> Vec<usize> {
        std::iter::from_fn(|| scheduler.pop().inspect(|bytes| scheduler.record_sent(*bytes))).take(count).collect()
    }

    #[test]
    fn sizes_share_the_sent_bytes_and_keep_their_order() {
        let mut scheduler = FrameScheduler::default();
        (500..506).for_each(|bytes| scheduler.push(bytes, bytes));
        assert_eq!(send(&mut scheduler, 3), [500, 501, 502]);
        assert_eq!(scheduler.pop(), Some(503));
        (240..246).for_each(|bytes| scheduler.push(bytes, bytes));
        assert_eq!(send(&mut scheduler, 10), [240, 504, 241, 242, 505, 243, 244, 245]);
    }
}
