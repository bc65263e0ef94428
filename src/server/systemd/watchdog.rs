//! The watchdog's decision: is everything in this process alive, or is systemd to end it?
//!
//! A process that accepts connections and answers nobody is worse than a dead one, which others notice. So each round
//! asks every part of the node, and the round is good only if all have answered: the control thread has carried out an
//! order, every shard has run a turn, the disk has taken a write and an fsync. Only a good round pings.
//!
//! ```text
//!   begin_round -> who to ask      answered(part) ..      end_round -> Ping, or who is silent and for how long
//! ```
//!
//! A part that has not answered is not asked again, so a stalled one does not gather questions; its late answer makes
//! the round good in which it comes. No clock, no thread: `health_check` has those.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// What has to answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Component {
    /// The control thread.
    Control,
    /// A shard's thread.
    Shard(usize),
    /// The data directory.
    Disk,
}

impl fmt::Display for Component {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Control => f.write_str("the control thread"),
            Self::Shard(number) => write!(f, "shard {number}"),
            Self::Disk => f.write_str("the disk"),
        }
    }
}

/// What a round has shown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum WatchdogVerdict {
    /// All parts have answered.
    Healthy,
    /// These have not, for this long.
    Unresponsive(Vec<(Component, Duration)>),
}

impl fmt::Display for WatchdogVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Unresponsive(components) = self else { return f.write_str("everything answers") };
        f.write_str("no answer from ")?;
        for (at, (component, time)) in components.iter().enumerate() {
            let comma = if at == 0 { "" } else { ", " };
            write!(f, "{comma}{component} for {:.1} s", time.as_secs_f64())?;
        }
        Ok(())
    }
}

/// Who has been asked, and when.
#[derive(Debug, Default)]
pub(crate) struct Watchdog {
    /// Parts with an open question, and the time at which it was asked.
    pending: BTreeMap<Component, Duration>,
}

impl Watchdog {
    /// A round begins. `components` is what the node consists of now; the answer is whom to ask.
    pub(crate) fn start_round(
        &mut self,
        now: Duration,
        components: impl IntoIterator<Item = Component>,
    ) -> Vec<Component> {
        let to_probe: Vec<Component> =
            components.into_iter().filter(|component| !self.pending.contains_key(component)).collect();
        self.pending.extend(to_probe.iter().map(|component| (*component, now)));
        to_probe
    }

    /// A part has answered.
    pub(crate) fn record_response(&mut self, component: Component) {
        self.pending.remove(&component);
    }

    /// Whom nobody has heard of yet.
    pub(crate) fn pending(&self) -> Vec<Component> {
        self.pending.keys().copied().collect()
    }

    /// A round ends.
    pub(crate) fn finish_round(&self, now: Duration) -> WatchdogVerdict {
        if self.pending.is_empty() {
            return WatchdogVerdict::Healthy;
        }
        WatchdogVerdict::Unresponsive(
            self.pending.iter().map(|(component, probed)| (*component, now.saturating_sub(*probed))).collect(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMPONENTS: [Component; 4] = [Component::Control, Component::Shard(0), Component::Shard(1), Component::Disk];

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn round_in_which_all_answer_pings() {
        let mut watchdog = Watchdog::default();
        for round in 0..3 {
            assert_eq!(watchdog.start_round(at(round), COMPONENTS), COMPONENTS);
            for component in COMPONENTS {
                watchdog.record_response(component);
            }
            assert_eq!(watchdog.finish_round(at(round)), WatchdogVerdict::Healthy);
        }
    }

    #[test]
    fn one_stalled_part_stops_the_pings_whichever_it_is() {
        for stalled in COMPONENTS {
            let mut watchdog = Watchdog::default();
            assert_eq!(watchdog.start_round(at(0), COMPONENTS), COMPONENTS);
            COMPONENTS
                .iter()
                .filter(|component| **component != stalled)
                .for_each(|component| watchdog.record_response(*component));
            assert_eq!(watchdog.finish_round(at(5)), WatchdogVerdict::Unresponsive(vec![(stalled, at(5))]));
            // The others are asked again and answer, which helps nothing; the stalled one gathers no questions.
            let probed = watchdog.start_round(at(5), COMPONENTS);
            assert!(probed.len() == 3 && !probed.contains(&stalled), "{probed:?}");
            for component in probed {
                watchdog.record_response(component);
            }
            assert_eq!(watchdog.finish_round(at(10)), WatchdogVerdict::Unresponsive(vec![(stalled, at(10))]));
            assert_eq!(watchdog.pending(), [stalled]);
            // It answers late: alive again.
            watchdog.start_round(at(10), COMPONENTS);
            for component in COMPONENTS {
                watchdog.record_response(component);
            }
            assert_eq!(watchdog.finish_round(at(11)), WatchdogVerdict::Healthy);
        }
    }

    #[test]
    fn silence_is_told_with_names_and_times() {
        let mut watchdog = Watchdog::default();
        watchdog.start_round(at(0), [Component::Shard(3)]);
        watchdog.start_round(at(2), [Component::Shard(3), Component::Disk]);
        let text = watchdog.finish_round(at(4)).to_string();
        assert_eq!(text, "no answer from shard 3 for 4.0 s, the disk for 2.0 s");
    }
}
