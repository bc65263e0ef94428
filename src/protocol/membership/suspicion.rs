//! Suspicions: how long a member has to refute (Lifeguard, section IV.B, as memberlist's `suspicion.go` has it).
//!
//! ```text
//!   least = multiplier * max(1, log10 members) * probe interval         most = multiplier_max * least
//!   time(c) = most - (most - least) * log(c + 1) / log(k + 1)           c confirmations of k
//! ```
//!
//! A suspicion that nobody else shares runs long: the accuser may be the sick one. Accusers that came to it on their
//! own shorten it. Integers only, so that a run replays the same on every machine.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::MembershipConfig;
use super::table::MemberIndex;
use crate::types::Instant;

/// How long a suspicion lasts in a cluster of one size.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SuspicionTimeout {
    min: Duration,
    max: Duration,
    confirmations: usize,
}

impl SuspicionTimeout {
    pub(super) fn new(config: &MembershipConfig, members: usize) -> Self {
        // Fewer than k others: nobody could confirm, so there is nothing to wait for.
        let confirmations = if members.saturating_sub(2) < config.confirmations { 0 } else { config.confirmations };
        let log10 = (log2(members) * 30_103 / 100_000).max(ONE);
        let nanos = config.probe_interval.as_nanos() * u128::from(config.suspicion_multiplier) * log10 / ONE;
        let min = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        Self { min, max: min.saturating_mul(config.suspicion_multiplier_max), confirmations }
    }

    /// How long a suspicion lasts that so many others confirmed.
    pub(super) fn with_confirmations(&self, confirmed: usize) -> Duration {
        if confirmed >= self.confirmations {
            return self.min;
        }
        let spread = (self.max.saturating_sub(self.min)).as_nanos();
        let less = spread * log2(confirmed + 1) / log2(self.confirmations + 1);
        self.max.saturating_sub(Duration::from_nanos(u64::try_from(less).unwrap_or(u64::MAX)))
    }
}

/// What [`log2`] counts in.
const ONE: u128 = 1 << 10;

/// The binary logarithm in 1024ths, rounded down; 0 of 0.
fn log2(n: usize) -> u128 {
    let n = n as u64;
    let Some(integer) = n.checked_ilog2() else { return 0 };
    // A number from 1 to 2 with 63 binary places; each squaring yields the next place of the logarithm.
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

/// One member's time to refute.
#[derive(Debug, Clone)]
struct Suspicion {
    started_at: Instant,
    due: Instant,
    /// The first, and up to k that confirmed.
    accusers: Vec<MemberIndex>,
}

/// All suspicions that run here.
#[derive(Debug, Clone, Default)]
pub(super) struct Suspicions {
    active: BTreeMap<MemberIndex, Suspicion>,
    due: BTreeSet<(Instant, MemberIndex)>,
}

impl Suspicions {
    /// Begins a member's time to refute, anew if it was running.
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

    /// Somebody else came to the same; false when that changes nothing and is not worth telling.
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

    /// The member had its time elsewhere: the least is enough here.
    pub(super) fn shorten(&mut self, member: MemberIndex, timeout: &SuspicionTimeout) {
        let Some(suspicion) = self.active.get_mut(&member) else { return };
        self.due.remove(&(suspicion.due, member));
        suspicion.due = suspicion.due.min(suspicion.started_at.after(timeout.min));
        self.due.insert((suspicion.due, member));
    }

    /// The member refuted, or was found unreachable.
    pub(super) fn cancel(&mut self, member: MemberIndex) {
        if let Some(suspicion) = self.active.remove(&member) {
            self.due.remove(&(suspicion.due, member));
        }
    }

    /// Takes one whose time is over.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<MemberIndex> {
        let (due, member) = self.due.first().copied()?;
        (due <= now).then(|| self.cancel(member))?;
        Some(member)
    }

    /// When the next one is over.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.due.first().map(|(due, _)| *due)
    }

    /// Gives everybody the time back that this node slept.
    pub(super) fn postpone(&mut self, by: Duration) {
        self.due.clear();
        for (member, suspicion) in &mut self.active {
            suspicion.started_at = suspicion.started_at.after(by);
            suspicion.due = suspicion.due.after(by);
            self.due.insert((suspicion.due, *member));
        }
    }

    /// Moves everything to the places of another roster.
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
    fn suspicion_lasts_as_memberlist_computes_it() {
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
    fn accuser_counts_once() {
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
