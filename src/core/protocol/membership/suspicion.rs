//! Suspicion timeouts: the time that a suspect has to refute (Lifeguard, section IV.B, and memberlist's
//! `suspicion.go`).
//!
//! ```text
//!   min = multiplier * max(1, log10 members) * probe interval        max = multiplier_max * min
//!   timeout(c) = max - (max - min) * log(c + 1) / log(k + 1)         with c of k confirmations
//! ```
//!
//! An unconfirmed suspicion has a long timeout, because the accuser may be the faulty node. Independent accusers
//! shorten it. The computation uses only integers, so that a simulation replays identically on every machine.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::MembershipConfig;
use super::table::MemberIndex;
use crate::types::Instant;

/// The minimum and maximum time that a suspected member has to refute, for a given cluster size.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SuspicionTimeout {
    min: Duration,
    max: Duration,
    confirmations: usize,
}

impl SuspicionTimeout {
    pub(super) fn new(config: &MembershipConfig, members: usize) -> Self {
        // Do not wait for confirmations if the cluster has too few other members to provide them.
        let confirmations = if members.saturating_sub(2) < config.confirmations { 0 } else { config.confirmations };
        let log10 = (log2(members) * 30_103 / 100_000).max(ONE);
        let nanos = config.probe_interval.as_nanos() * u128::from(config.suspicion_multiplier) * log10 / ONE;
        let min = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        Self { min, max: min.saturating_mul(config.suspicion_multiplier_max), confirmations }
    }

    /// Returns the timeout of a suspicion that `confirmed` other members have confirmed.
    pub(super) fn with_confirmations(&self, confirmed: usize) -> Duration {
        if confirmed >= self.confirmations {
            return self.min;
        }
        let spread = (self.max.saturating_sub(self.min)).as_nanos();
        let less = spread * log2(confirmed + 1) / log2(self.confirmations + 1);
        self.max.saturating_sub(Duration::from_nanos(u64::try_from(less).unwrap_or(u64::MAX)))
    }
}

/// The value 1.0 in the fixed-point format of [`log2`].
const ONE: u128 = 1 << 10;

/// Returns the binary logarithm of `n` in units of 1/1024, rounded down, or 0 if `n` is 0.
fn log2(n: usize) -> u128 {
    let n = n as u64;
    let Some(integer) = n.checked_ilog2() else { return 0 };
    // `x` is in [1, 2), with 63 fractional bits. Each squaring yields the next bit of the logarithm.
    let mut x = u128::from(n) << (63 - integer);
    let mut fraction = 0;
    for _ in 0..10 {
        x = (x * x) >> 63;
        fraction <<= 1;
        if x >> 64 > 0 {
            fraction |= 1;
            x >>= 1;
        }
    }
    u128::from(integer) * ONE + fraction
}

/// The timer of one suspected member, which becomes unreachable unless it refutes in time.
#[derive(Debug, Clone)]
struct Suspicion {
    started_at: Instant,
    due: Instant,
    /// The members that independently suspect the node, starting with the one that raised the suspicion.
    accusers: Vec<MemberIndex>,
}

/// The timers of all members that this node currently suspects, ordered by deadline.
#[derive(Debug, Clone, Default)]
pub(super) struct Suspicions {
    active: BTreeMap<MemberIndex, Suspicion>,
    due: BTreeSet<(Instant, MemberIndex)>,
}

impl Suspicions {
    /// Starts or restarts the suspicion timer of `member`.
    pub(super) fn start(
        &mut self,
        member: MemberIndex,
        accuser: MemberIndex,
        timeout: &SuspicionTimeout,
        now: Instant,
    ) {
        self.cancel(member);
        let due = now.after(timeout.with_confirmations(0));
        self.active.insert(member, Suspicion { started_at: now, due, accusers: vec![accuser] });
        self.due.insert((due, member));
    }

    /// Records that one more member independently suspects a node, and shortens the suspicion timeout. Returns `false`
    /// if nothing changed, in which case the report need not be gossiped.
    pub(super) fn confirm(&mut self, member: MemberIndex, accuser: MemberIndex, timeout: &SuspicionTimeout) -> bool {
        let Some(suspicion) = self.active.get_mut(&member) else { return false };
        if suspicion.accusers.len() > timeout.confirmations || suspicion.accusers.contains(&accuser) {
            return false;
        }
        suspicion.accusers.push(accuser);
        let due = suspicion.started_at.after(timeout.with_confirmations(suspicion.accusers.len() - 1));
        self.due.remove(&(suspicion.due, member));
        suspicion.due = suspicion.due.min(due);
        self.due.insert((suspicion.due, member));
        true
    }

    /// Reduces the timeout of `member` to the minimum, for a suspicion that has already expired on another node.
    pub(super) fn shorten(&mut self, member: MemberIndex, timeout: &SuspicionTimeout) {
        let Some(suspicion) = self.active.get_mut(&member) else { return };
        self.due.remove(&(suspicion.due, member));
        suspicion.due = suspicion.due.min(suspicion.started_at.after(timeout.min));
        self.due.insert((suspicion.due, member));
    }

    /// Cancels the timer of a member that refuted or became unreachable.
    pub(super) fn cancel(&mut self, member: MemberIndex) {
        if let Some(suspicion) = self.active.remove(&member) {
            self.due.remove(&(suspicion.due, member));
        }
    }

    /// Removes and returns a member whose suspicion has expired.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<MemberIndex> {
        let (due, member) = self.due.first().copied()?;
        if now < due {
            return None;
        }
        self.cancel(member);
        Some(member)
    }

    /// Returns the time at which the next suspicion expires.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.due.first().map(|(due, _)| *due)
    }

    /// Extends every suspicion by the time for which this node was stalled.
    pub(super) fn postpone(&mut self, by: Duration) {
        self.due.clear();
        for (member, suspicion) in &mut self.active {
            suspicion.started_at = suspicion.started_at.after(by);
            suspicion.due = suspicion.due.after(by);
            self.due.insert((suspicion.due, *member));
        }
    }

    /// Renumbers the members in all suspicion timers after the member list has changed, dropping removed suspects and
    /// accusers.
    pub(super) fn remap(&mut self, to: impl Fn(MemberIndex) -> Option<MemberIndex>) {
        let active = std::mem::take(&mut self.active);
        self.due.clear();
        for (member, mut suspicion) in active {
            let Some(member) = to(member) else { continue };
            suspicion.accusers = suspicion.accusers.iter().filter_map(|accuser| to(*accuser)).collect();
            self.due.insert((suspicion.due, member));
            self.active.insert(member, suspicion);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suspicion_timeout_matches_memberlist() {
        let config = MembershipConfig::default();
        for (members, min) in [(3, 4_000), (10, 4_000), (100, 8_000), (1_000, 12_000), (10_000, 16_000)] {
            let timeout = SuspicionTimeout::new(&config, members);
            let near = |a: Duration, b: u64| a.as_millis().abs_diff(u128::from(b)) <= u128::from(b / 100);
            assert!(near(timeout.min, min), "{members}: {:?}", timeout.min);
            assert_eq!(timeout.max, timeout.min * 6);
        }
        let timeout = SuspicionTimeout::new(&config, 100);
        // memberlist: 48 s, then 48 - 40 * ln 2 / ln 3 = 22.8 s, then 8 s.
        let seconds: Vec<_> = (0..4).map(|c| timeout.with_confirmations(c).as_secs_f64().round()).collect();
        assert_eq!(seconds, [48.0, 23.0, 8.0, 8.0]);
    }

    #[test]
    fn repeated_accuser_counts_as_one_confirmation() {
        let timeout = SuspicionTimeout::new(&MembershipConfig::default(), 100);
        let mut suspicions = Suspicions::default();
        let now = Instant::from_nanos(0);
        suspicions.start(MemberIndex::new(1), MemberIndex::new(2), &timeout, now);
        assert!(!suspicions.confirm(MemberIndex::new(1), MemberIndex::new(2), &timeout));
        assert_eq!(suspicions.deadline(), Some(now.after(timeout.max)));
        assert!(suspicions.confirm(MemberIndex::new(1), MemberIndex::new(3), &timeout));
        assert!(suspicions.confirm(MemberIndex::new(1), MemberIndex::new(4), &timeout));
        assert!(!suspicions.confirm(MemberIndex::new(1), MemberIndex::new(5), &timeout));
        assert_eq!(suspicions.deadline(), Some(now.after(timeout.min)));
    }
}
