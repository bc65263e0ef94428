//! Decides whether the process is healthy enough to ping the systemd watchdog.
//!
//! A hung process that still accepts connections is harder for peers to detect than a dead one. Each round therefore
//! probes every component: the control thread must handle a command, each shard must process its inbox, and each disk
//! must complete a write and an fsync. The watchdog is pinged only if all of them respond.
//!
//! ```text
//!   start_round -> components to probe      record_response ..      finish_round -> Healthy or Unresponsive
//! ```
//!
//! A component has at most one outstanding probe, so probes do not pile up behind a stall. A late response counts for
//! the round in which it arrives. This module has no clock or I/O. `health_check` sends the probes.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// A part of the node that the watchdog probes for liveness.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Component {
    /// The control thread.
    Control,
    /// The thread of the shard with this index.
    Shard(usize),
    /// The disk that holds the data directory.
    Disk,
    /// The disk that holds `storage.chunk_dir`.
    ChunkDisk,
}

impl fmt::Display for Component {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Control => f.write_str("the control thread"),
            Self::Shard(number) => write!(f, "shard {number}"),
            Self::Disk => f.write_str("the disk"),
            Self::ChunkDisk => f.write_str("the disk of the chunk directory"),
        }
    }
}

/// The result of one round of health checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum WatchdogVerdict {
    /// All components responded.
    Healthy,
    /// The listed components have not responded, each for the given time.
    Unresponsive(Vec<(Component, Duration)>),
}

impl fmt::Display for WatchdogVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Unresponsive(components) = self else { return f.write_str("all components are responsive") };
        f.write_str("no response from ")?;
        for (at, (component, time)) in components.iter().enumerate() {
            let comma = if at == 0 { "" } else { ", " };
            write!(f, "{comma}{component} for {:.1} s", time.as_secs_f64())?;
        }
        Ok(())
    }
}

/// A tracker of outstanding health probes, which decides whether the node is healthy.
#[derive(Debug, Default)]
pub(crate) struct Watchdog {
    /// The components with an outstanding probe, and the time at which each probe was sent.
    pending: BTreeMap<Component, Duration>,
}

impl Watchdog {
    /// Starts a health check round. Returns the components to probe, which excludes any with an outstanding probe.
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

    /// Records that a component responded to its probe.
    pub(crate) fn record_response(&mut self, component: Component) {
        self.pending.remove(&component);
    }

    /// Returns the components that have not responded to their probes yet.
    pub(crate) fn pending(&self) -> Vec<Component> {
        self.pending.keys().copied().collect()
    }

    /// Returns the verdict of the current health check round, which is healthy if no probe is outstanding.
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
    fn round_is_healthy_if_all_components_respond() {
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
    fn any_stalled_component_makes_the_round_unhealthy() {
        for stalled in COMPONENTS {
            let mut watchdog = Watchdog::default();
            assert_eq!(watchdog.start_round(at(0), COMPONENTS), COMPONENTS);
            COMPONENTS
                .iter()
                .filter(|component| **component != stalled)
                .for_each(|component| watchdog.record_response(*component));
            assert_eq!(watchdog.finish_round(at(5)), WatchdogVerdict::Unresponsive(vec![(stalled, at(5))]));
            // The next round probes only the other components, and still fails although they respond.
            let probed = watchdog.start_round(at(5), COMPONENTS);
            assert!(probed.len() == 3 && !probed.contains(&stalled), "{probed:?}");
            for component in probed {
                watchdog.record_response(component);
            }
            assert_eq!(watchdog.finish_round(at(10)), WatchdogVerdict::Unresponsive(vec![(stalled, at(10))]));
            assert_eq!(watchdog.pending(), [stalled]);
            // A late response makes the node healthy again.
            watchdog.start_round(at(10), COMPONENTS);
            for component in COMPONENTS {
                watchdog.record_response(component);
            }
            assert_eq!(watchdog.finish_round(at(11)), WatchdogVerdict::Healthy);
        }
    }

    #[test]
    fn verdict_names_unresponsive_components_and_durations() {
        let mut watchdog = Watchdog::default();
        watchdog.start_round(at(0), [Component::Shard(3)]);
        watchdog.start_round(at(2), [Component::Shard(3), Component::Disk]);
        let text = watchdog.finish_round(at(4)).to_string();
        assert_eq!(text, "no response from shard 3 for 4.0 s, the disk for 2.0 s");
    }
}
