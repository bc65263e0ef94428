//! The simulator's changes to [`Control`](super::Control). Without the feature `fault-injection`, there are none.

use core::time::Duration;

#[cfg(feature = "fault-injection")]
use crate::purge::PurgeBug;
use crate::purge::PurgeTracker;
use crate::types::NodeId;

/// A deliberate violation of one rule of [`Control`](super::Control), to show that the simulator detects it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ControlBug {
    /// A member reports complete data during a majority loss. Violates I45 (write-offs are safe).
    CompleteDespiteMajorityLoss,
    /// One source ends a quarantine if it claims that there are two members. Violates I52 (removed seeds reach no
    /// member).
    OneSourceEndsQuarantine,
    /// The confirmation of a quarantined member ends a quarantine. Violates I52 (removed seeds reach no member).
    QuarantinedMemberEndsQuarantine,
    /// A process announces its address only once, even if the members know a higher generation that its disk lacks.
    AnnounceAddressOnce,
}

/// The simulator's shorter waits and injected bugs.
#[derive(Debug, Clone, Default)]
pub struct Hooks {
    /// The injected bug.
    #[cfg(feature = "fault-injection")]
    pub bug: Option<ControlBug>,
    /// The bug that is injected into the purge tracker.
    #[cfg(feature = "fault-injection")]
    pub purge_bug: Option<PurgeBug>,
    /// The members without which a purge epoch may end although healing has not marked them.
    #[cfg(feature = "fault-injection")]
    pub wrong_marks: Vec<NodeId>,
    /// A replacement for the setting `purge_after`, which cannot be as short as a run needs.
    #[cfg(feature = "fault-injection")]
    pub purge_after: Option<Duration>,
    /// A replacement for the time for which a leaving node serves its closed feed logs.
    #[cfg(feature = "fault-injection")]
    pub feed_drain_time: Option<Duration>,
}

#[cfg(feature = "fault-injection")]
impl Hooks {
    pub(super) fn has_bug(&self, bug: ControlBug) -> bool {
        self.bug == Some(bug)
    }

    pub(super) fn inject_into(&self, tracker: &mut PurgeTracker) {
        if let Some(bug) = self.purge_bug {
            tracker.inject_bug(bug);
        }
    }

    pub(super) fn wrong_marks(&self) -> &[NodeId] {
        &self.wrong_marks
    }

    pub(super) fn purge_after(&self, configured: Duration) -> Duration {
        self.purge_after.unwrap_or(configured)
    }

    pub(super) fn feed_drain_time(&self, usual: Duration) -> Duration {
        self.feed_drain_time.unwrap_or(usual)
    }
}

#[cfg(feature = "fault-injection")]
impl super::Control {
    /// Returns the hooks, so that the simulator can change them during a run.
    pub const fn hooks_mut(&mut self) -> &mut Hooks {
        &mut self.config.hooks
    }
}

#[cfg(not(feature = "fault-injection"))]
#[expect(clippy::unused_self, reason = "the methods replace those of the simulator's build")]
impl Hooks {
    pub(super) const fn has_bug(&self, _: ControlBug) -> bool {
        false
    }

    pub(super) const fn inject_into(&self, _: &mut PurgeTracker) {}

    pub(super) const fn wrong_marks(&self) -> &[NodeId] {
        &[]
    }

    pub(super) const fn purge_after(&self, configured: Duration) -> Duration {
        configured
    }

    pub(super) const fn feed_drain_time(&self, usual: Duration) -> Duration {
        usual
    }
}
