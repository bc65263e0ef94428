//! The rules for the entries of the feed log, for I33 (the feed skips nothing).
//!
//! An owner logs every write that it acknowledges, even if its copy already has the write: that copy may have come by a
//! partition transfer, which logs nothing. The functions that acknowledge a write take a [`Logged`] as proof. Any other
//! change that a read could show is logged by `store`, according to its [`StoreCause`].

mod log;

pub use log::FeedConfig;
pub(crate) use log::FeedLog;
use quorate_protocol::register::Revision;
use quorate_protocol::replica::{FeedState, ItemKey};
use quorate_protocol::types::TableClass;
use quorate_protocol::version::{Siblings, Version};

use super::{ShardContext, StoredItem};
use crate::env::InjectedBug;

/// The proof that [`ShardContext::log_acknowledged`] has been called for a write.
#[derive(Debug, Clone, Copy)]
#[must_use]
pub(crate) struct Logged {
    /// Whether the current turn has an entry for the write, for which the acknowledgment must wait.
    pub(super) has_entry: bool,
}

/// The reason why an item is stored, which decides the entry that it gets.
#[derive(Debug, Clone, Copy)]
pub(crate) enum StoreCause {
    /// This node acknowledges the new versions, and has logged them.
    Acknowledged(Logged),
    /// No write depends on this copy: it is repaired, expires, is purged or takes a promise.
    Maintenance,
    /// The item is part of a partition transfer, and has not changed.
    Transfer,
}

impl ShardContext<'_> {
    /// Logs the versions in `item`, which this node is about to acknowledge. `ours` is the local copy so far.
    pub(crate) fn log_acknowledged(&mut self, key: &ItemKey, ours: Option<&StoredItem>, item: &Siblings) -> Logged {
        if self.env.has_bug(InjectedBug::OnlyChangesLogged) {
            return Logged { has_entry: false };
        }
        let state = if self.is_logged(key) { state_of(ours.map(|ours| &ours.item), item) } else { None };
        if let Some(state) = state {
            self.append_entry(key, state);
            self.log_touches(key, None, item);
        }
        Logged { has_entry: state.is_some() }
    }

    /// Logs the replacement of the local copy `before` by `after`, if a read could tell them apart.
    pub(super) fn log_change(&mut self, key: &ItemKey, before: Option<&Siblings>, after: &Siblings, cause: StoreCause) {
        let has_entry = match cause {
            StoreCause::Acknowledged(logged) => logged.has_entry,
            StoreCause::Maintenance => false,
            StoreCause::Transfer => return,
        };
        if !has_entry && !self.is_logged(key) {
            return;
        }
        let old = before.map_or(&[][..], Siblings::versions);
        let is_new = if after.register().is_some() {
            after.versions().first().is_some_and(|new| old.iter().all(|old| old.hlc != new.hlc))
        } else {
            let is_new =
                after.versions().iter().any(|new| before.is_none_or(|before| before.version(new.dot).is_none()));
            // No dot stands for such a change: an expired value keeps its own, and a closed receipt needs none.
            let is_gone = |old: &Version| !old.tombstone && after.version(old.dot).map_or(!is_new, |new| new.tombstone);
            if old.iter().any(is_gone) {
                self.append_entry(key, FeedState::Unknown);
            } else if !has_entry {
                self.log_touches(key, before, after);
            }
            is_new
        };
        if is_new
            && !has_entry
            && let Some(state) = state_of(before, after)
        {
            self.append_entry(key, state);
        }
    }

    /// Logs the key alone if `item` has a touch that `known` lacks. A watch skips the dots that it has delivered.
    fn log_touches(&mut self, key: &ItemKey, known: Option<&Siblings>, item: &Siblings) {
        if self.env.has_bug(InjectedBug::TouchLoggedByDots) {
            return;
        }
        let known_rank = |dot| known?.version(dot).map(Version::touch_rank);
        if item
            .versions()
            .iter()
            .any(|version| version.lifetime.is_touched() && known_rank(version.dot) != Some(version.touch_rank()))
        {
            self.append_entry(key, FeedState::Unknown);
        }
    }

    /// Logs that the local copy is corrupt and is being replaced.
    pub(super) fn log_quarantine(&mut self, key: &ItemKey) {
        if self.is_logged(key) {
            self.append_entry(key, FeedState::Unknown);
        }
    }

    fn is_logged(&self, key: &ItemKey) -> bool {
        FeedLog::is_on(self.env) && Self::may_be_watched(key)
    }

    /// Returns whether the item at `key` belongs in the feed logs of the owners that keep one.
    pub(crate) fn may_be_watched(key: &ItemKey) -> bool {
        !key.is_hint() && TableClass::of(ItemKey::table_of(key.as_bytes())).is_watchable()
    }

    fn append_entry(&mut self, key: &ItemKey, state: FeedState<'_>) {
        self.env.counters.feed_entries_logged += 1;
        self.local.feed.append(key, state);
    }
}

impl Logged {
    /// Returns whether the acknowledgment has to wait for the fsync of the current turn.
    pub(crate) fn needs_fsync(self, cx: &ShardContext<'_>) -> bool {
        self.has_entry && cx.local.durability.is_sync()
    }
}

/// Returns the state to log for `item`, or `None` if it holds no write. `before` is the local copy.
fn state_of<'a>(before: Option<&Siblings>, item: &'a Siblings) -> Option<FeedState<'a>> {
    let first = item.versions().first()?;
    let Some(register) = item.register() else { return Some(FeedState::Versions(item.versions())) };
    // A read or a failed condition proposes a tombstone for an item that was never written. Its revision is the purge
    // horizon, at which its receipts begin too.
    let receipts = register.receipts();
    let is_unwritten = first.tombstone
        && first.hlc <= receipts.horizon()
        && !receipts.entries().iter().any(|receipt| receipt.outcome.is_applied())
        && before.is_none_or(|before| before.versions().iter().all(|version| version.tombstone));
    (!is_unwritten).then(|| FeedState::Revision(Revision::new(first.hlc.to_bits())))
}
