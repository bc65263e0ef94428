//! The result of a client's read.

#[cfg(feature = "fault-injection")]
use super::join_bug::{JoinBug, has_bug};
use super::{CausalContext, ContextTimes, Siblings, Version};
use crate::types::{ConflictPolicy, Hlc, WallTime};

/// The result of reading an item as a client sees it: the values that are neither deleted nor expired, and the causal
/// context for the next write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VisibleItem {
    /// The concurrent live versions, one per write, in dot order. Empty if the item is absent or deleted.
    pub live: Vec<Version>,
    /// The causal context to return to the client.
    pub context: CausalContext,
}

impl VisibleItem {
    /// Applies the table's current conflict policy to a read result, keeping only the latest version under
    /// last-writer-wins.
    ///
    /// Siblings from before a policy change remain stored until the next write, and the result's causal context still
    /// covers them.
    #[must_use]
    pub fn with_policy(mut self, policy: ConflictPolicy) -> Self {
        if policy == ConflictPolicy::LastWriterWins && self.live.len() > 1 {
            let latest = self.live.iter().map(|version| (version.hlc, version.dot)).max();
            self.live.retain(|version| Some((version.hlc, version.dot)) == latest);
        }
        self
    }
}

impl Siblings {
    /// Returns the item as a client sees it at `now`, without tombstones and expired values.
    ///
    /// If retries stored a write as several versions, only the version with the lowest dot appears. Different values
    /// with the same write ID count as different writes. The returned causal context also covers the hidden versions,
    /// so a write with that context replaces them.
    ///
    /// Duplicates can differ in their expiry. The value then has the latest one.
    #[must_use]
    pub fn visible(&self, now: WallTime) -> VisibleItem {
        let mut live: Vec<Version> = Vec::with_capacity(self.versions.len());
        for version in self.versions.iter().filter(|version| version.is_live(now)) {
            match live.iter_mut().find(|kept| kept.origin.is_same_value(&version.origin)) {
                None => live.push(version.clone()),
                Some(kept) if version.lifetime.expires_at.rank() > kept.lifetime.expires_at.rank() => {
                    kept.lifetime.expires_at = version.lifetime.expires_at;
                }
                Some(_) => {}
            }
        }
        VisibleItem { live, context: self.causal_context() }
    }

    /// Like [`Self::visible`], but consumes the item to avoid cloning a single version.
    #[must_use]
    pub fn into_visible(mut self, now: WallTime) -> VisibleItem {
        if self.versions.len() > 1 {
            return self.visible(now);
        }
        let context = self.causal_context();
        self.versions.retain(|version| version.is_live(now));
        VisibleItem { live: self.versions.into_vec(), context }
    }

    /// Returns the causal context that a client receives when it reads this item.
    pub(super) fn causal_context(&self) -> CausalContext {
        let hlc = self.hlc();
        let times = ContextTimes {
            lifetime_start: self.lifetime_start().filter(|start| *start != hlc),
            latest_write: Some(self.latest_write()).filter(|latest| *latest != hlc),
            deleted_until: self.deleted_until(),
        };
        let context = CausalContext { vector: self.context(), hlc, times, ..CausalContext::default() };
        CausalContext { has_open_receipt: self.receipts.has_open(&context), ..context }
    }

    /// Returns the write time up to which the item's tombstones delete the attributes of a record.
    ///
    /// A deleted item has it too, because the update that replaces its tombstone must pass it on.
    fn deleted_until(&self) -> Option<Hlc> {
        #[cfg(feature = "fault-injection")]
        if has_bug(JoinBug::HideLoneDelete) && self.is_deleted() {
            return None;
        }
        self.versions.iter().filter_map(Version::deleted_until).max()
    }
}
