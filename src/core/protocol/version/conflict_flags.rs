//! Last-writer-wins (LWW), and changes of a table's conflict policy.
//!
//! Among LWW versions, the join keeps the greatest (HLC, dot) and ignores causality. A coordinator timestamps each
//! write above everything that it replaces, so a replaced version never wins, and a maximum does not depend on the
//! order of joins. The join laws also hold for states that no correct coordinator produces.
//!
//! A table may change from siblings to LWW and back, and nodes learn of that at different times. A join therefore uses
//! the policy under which each version was written. It never drops a sibling for an LWW write that had not seen it.

use super::{Dot, Siblings, Version};
use crate::types::{ConflictPolicy, Hlc};

/// The flags of a version that decide whether a concurrent write replaces it or becomes its sibling.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ConflictFlags {
    /// Whether the table's conflict policy (siblings or last-writer-wins) at the time of this write differed from the
    /// one that the table started with. See [`Version::policy`].
    pub policy_flipped: bool,
    /// Whether a concurrent write without a context may replace this version without having read it from a quorum.
    ///
    /// The coordinator sets this for a write that has no context itself or is last-writer-wins, if it read a quorum of
    /// owners first. Every copy with this version therefore has the receipts that those owners had.
    pub replaceable: bool,
}

impl Version {
    /// Returns the conflict policy under which the version was written, given its table's initial policy. The result is
    /// the same on all nodes, even if they disagree on the current policy.
    #[must_use]
    pub const fn policy(&self, initial_policy: ConflictPolicy) -> ConflictPolicy {
        if self.conflicts.policy_flipped { initial_policy.other() } else { initial_policy }
    }

    /// Returns the version's rank among the versions of a last-writer-wins item. The highest rank wins.
    #[must_use]
    pub const fn precedence(&self) -> (Hlc, Dot) {
        (self.hlc, self.dot)
    }
}

impl Siblings {
    /// Returns whether the item's versions indicate that it has only received last-writer-wins writes.
    pub(super) fn has_only_lww(&self, initial_policy: ConflictPolicy) -> bool {
        let is_lww = |version: &Version| version.policy(initial_policy) == ConflictPolicy::LastWriterWins;
        self.versions.iter().all(is_lww)
            && (initial_policy == ConflictPolicy::LastWriterWins || !self.versions.is_empty())
    }

    /// Keeps only the latest of the item's last-writer-wins versions. Siblings are not affected.
    ///
    /// Each discarded version's dot enters the version vector with its own timestamp, or with `stamp` if that is
    /// higher. Using the winner's timestamp would make a merge depend on the order of its inputs.
    pub(super) fn resolve_lww(&mut self, initial_policy: ConflictPolicy, stamp: Hlc) {
        if self.versions.len() < 2 {
            return;
        }
        let is_lww = |version: &Version| version.policy(initial_policy) == ConflictPolicy::LastWriterWins;
        let latest = self.versions.iter().filter(|version| is_lww(version)).max_by_key(|version| version.precedence());
        let Some(latest) = latest.map(|version| version.dot) else { return };
        let vector = &mut self.vector;
        self.versions.retain(|version| {
            let stays = version.dot == latest || !is_lww(version);
            if !stays {
                vector.add(version.dot, version.hlc.max(stamp));
            }
            stays
        });
    }
}
