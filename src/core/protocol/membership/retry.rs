//! Pings to unreachable members, repeated indefinitely with exponential backoff and jitter.
//!
//! If nodes stopped retrying, a network partition would become permanent once both sides had given up (antrea#4491).
//! The backoff doubles up to a cap. Each delay is drawn from the upper half of the backoff, so that members that failed
//! together are not retried together.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand_core::Rng;

use super::MembershipConfig;
use super::table::MemberIndex;
use crate::types::Instant;

/// The schedule for pinging unreachable members to detect their recovery, with a due time and a backoff for each.
#[derive(Debug, Clone, Default)]
pub(super) struct RetrySchedule {
    waits: BTreeMap<MemberIndex, (Instant, Duration)>,
    due: BTreeSet<(Instant, MemberIndex)>,
}

impl RetrySchedule {
    /// Starts retrying a member that became unreachable, with the initial backoff.
    pub(super) fn start(&mut self, member: MemberIndex, config: &MembershipConfig, rng: &mut impl Rng, now: Instant) {
        self.cancel(member);
        self.schedule(member, config.retry_min, rng, now);
    }

    pub(super) fn cancel(&mut self, member: MemberIndex) {
        if let Some((due, _)) = self.waits.remove(&member) {
            self.due.remove(&(due, member));
        }
    }

    /// Returns a member whose ping is due, and schedules its next ping with a doubled backoff.
    pub(super) fn next_due(
        &mut self,
        config: &MembershipConfig,
        rng: &mut impl Rng,
        now: Instant,
    ) -> Option<MemberIndex> {
        let (due, member) = self.due.first().copied().filter(|(due, _)| *due <= now)?;
        self.due.remove(&(due, member));
        let wait = self.waits.get(&member).map_or(config.retry_min, |(_, wait)| *wait);
        self.schedule(member, wait.saturating_mul(2).min(config.retry_max), rng, now);
        Some(member)
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.due.first().map(|(due, _)| *due)
    }

    fn schedule(&mut self, member: MemberIndex, wait: Duration, rng: &mut impl Rng, now: Instant) {
        let due = now.after(jittered(wait, rng));
        self.waits.insert(member, (due, wait));
        self.due.insert((due, member));
    }

    /// Renumbers the members in the ping schedule after the member list has changed, dropping the retries of removed
    /// members.
    pub(super) fn remap(&mut self, to: impl Fn(MemberIndex) -> Option<MemberIndex>) {
        let waits = std::mem::take(&mut self.waits);
        self.due.clear();
        for (member, (due, wait)) in waits {
            let Some(member) = to(member) else { continue };
            self.waits.insert(member, (due, wait));
            self.due.insert((due, member));
        }
    }
}

/// Returns a random duration between `wait / 2` and `wait`.
pub(super) fn jittered(wait: Duration, rng: &mut impl Rng) -> Duration {
    let nanos = u64::try_from(wait.as_nanos()).unwrap_or(u64::MAX);
    let half = nanos / 2;
    let drawn = (u128::from(rng.next_u64()) * u128::from(nanos - half + 1)) >> 64;
    Duration::from_nanos(half + u64::try_from(drawn).expect("jitter is at most half of a u64"))
}
