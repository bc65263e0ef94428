//! The local health score of Lifeguard (section IV.A), which estimates whether this node itself is slow.
//!
//! A slow node would suspect healthy members. Signs of a local problem therefore raise the score: a failed probe with
//! no member available to probe indirectly, a missing nack, an accusation against this node, or a late tick. The probe
//! interval and timeout are multiplied by `score + 1`.

use std::time::Duration;

/// Lifeguard's local health score, which lengthens probe timeouts while this node appears slow; 0 is healthy.
#[derive(Debug, Clone)]
pub(super) struct LocalHealth {
    score: u32,
    max: u32,
}

impl LocalHealth {
    pub(super) fn new(max: u32) -> Self {
        Self { score: 0, max }
    }

    pub(super) fn score(&self) -> u32 {
        self.score
    }

    pub(super) fn degrade(&mut self, by: u32) {
        self.score = self.score.saturating_add(by).min(self.max);
    }

    pub(super) fn improve(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    /// Lengthens a failure detector timeout while this node appears slow, by multiplying it by the local health score
    /// plus one.
    pub(super) fn scale(&self, duration: Duration) -> Duration {
        duration.saturating_mul(self.score + 1)
    }
}
