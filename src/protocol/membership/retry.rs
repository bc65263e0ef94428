//! Retries: unreachable members are pinged for ever, ever more rarely, never all at once.
//!
//! A cluster that stops asking is split for ever once both sides have forgotten each other (antrea#4491). The waits
//! double up to a cap and each is drawn from its upper half, so that members that vanished together are not retried
//! together.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand_core::Rng;

use super::MembershipConfig;
use super::table::MemberIndex;
use crate::types::Instant;

/// When to ping which unreachable member.
#[derive(Debug, Clone, Default)]
pub(super) struct RetrySchedule {
    waits: BTreeMap<MemberIndex, (Instant, Duration)>,
    due: BTreeSet<(Instant, MemberIndex)>,
}

impl RetrySchedule {
    /// The member became unreachable.
    pub(super) fn start(&mut self, member: MemberIndex, config: &MembershipConfig, rng: &mut impl Rng, now: Instant) {
        self.cancel(member);
        self.schedule(member, config.retry_min, rng, now);
    }

    /// There is reason to ping it now; the wait after that is as it was.
    pub(super) fn expedite(&mut self, member: MemberIndex, now: Instant) {
        if let Some((due, _)) = self.waits.get_mut(&member) {
            self.due.remove(&(*due, member));
            *due = now;
            self.due.insert((now, member));
        }
    }

    pub(super) fn cancel(&mut self, member: MemberIndex) {
        if let Some((due, _)) = self.waits.remove(&member) {
            self.due.remove(&(due, member));
        }
    }

    /// One that is due, its next wait begun.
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

    /// Moves everything to the places of another roster.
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

/// From half of the wait to all of it.
pub(super) fn jittered(wait: Duration, rng: &mut impl Rng) -> Duration {
    let nanos = u64::try_from(wait.as_nanos()).unwrap_or(u64::MAX);
    let half = nanos / 2;
    let drawn = (u128::from(rng.next_u64()) * u128::from(nanos - half + 1)) >> 64;
    Duration::from_nanos(half + u64::try_from(drawn).expect("at most half of a u64"))
}
