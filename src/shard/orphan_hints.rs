//! Strays: hints that cannot go home as they are, because their record is damaged, or their home owns nothing there.
//!
//! ```text
//!   damaged            kept aside (key kind 8) and out of the account, in one batch
//!   home is no owner   joined into this node's own copy and into a hint for each other owner, and then removed
//! ```
//!
//! Each owner gets it, for it counted as a copy beside those that owners had: given to one who has the item already, it
//! would be one copy less.
//!
//! Either kind would otherwise stop the purge epoch from advancing. A redirected hint keeps its epoch.
//!
//! # Limitations
//!
//! A corrupt disk *block* hides all hints in it. They are counted, and hold back the purge horizon, until the node is
//! restarted and rebuilds the column family (`storage/rebuild.rs`). The metric `quorate_damaged_families` and an alert
//! ask for that restart.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::replica::{HintId, HintPage, HintRange, ItemKey, ReadError, ReadId, decode_verified};
use quorate_protocol::types::{Address, Instant, NodeId, PartitionId};

use crate::env::{Ticket, TicketTable};
use crate::local::{
    LocalCopy, LocalRead, LocalState, OrphanHints, OrphanReason, PAGE_BYTES, PAGE_HINTS, ShardContext, StoredItem,
    latch_full_error,
};

/// Between two pages of hints that have no home.
const PAGE_INTERVAL: Duration = Duration::from_millis(500);

/// A hint whose home owns its partition no more, on its way to those who do.
#[derive(Debug)]
struct HintRedirect {
    address: Address,
    stored: StoredItem,
    /// Owners for whom it is not kept yet.
    remaining: usize,
    /// For one of them it could not be: it stays, and is found again.
    failed: bool,
}

/// Where the search for hints without a home is.
#[derive(Debug, Default)]
struct OrphanScan {
    cursor: Option<(NodeId, PartitionId, Option<ItemKey>)>,
    /// The page that is being read.
    page: Option<ReadId>,
    /// Removed since it was asked for.
    removed: BTreeSet<ItemKey>,
    not_before: Instant,
}

impl OrphanScan {
    /// When to look for more of them.
    fn next_wake(&self, orphans: &OrphanHints) -> Option<Instant> {
        (!orphans.is_empty() && self.page.is_none()).then_some(self.not_before)
    }

    /// The stock that the search is at, or the next one; after the last comes the first.
    fn next_position(&mut self, orphans: &OrphanHints) -> Option<(NodeId, PartitionId, Option<ItemKey>)> {
        let (target, partition, after) = self.cursor.take().unwrap_or((NodeId::new(0), PartitionId::new(0), None));
        let found = orphans.next_from(target, partition)?;
        let after = after.filter(|_| found == (target, partition));
        Some((found.0, found.1, after))
    }
}

/// Finds new homes for hints whose home is no member.
#[derive(Debug, Default)]
pub(crate) struct OrphanHintRecovery {
    /// By their keys.
    redirects: BTreeMap<ItemKey, HintRedirect>,
    /// Whose heir's copy is being read.
    reads: TicketTable<ItemKey>,
    scan: OrphanScan,
}

impl OrphanHintRecovery {
    /// When to look for more of them.
    pub(crate) fn next_wake(&self, local: &LocalState) -> Option<Instant> {
        self.scan.next_wake(&local.hints.orphans)
    }

    /// Whether this is the page that is being read.
    pub(crate) fn awaits_page(&self, id: ReadId) -> bool {
        self.scan.page == Some(id)
    }

    /// Has the next hints read whose home is no member.
    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        if self.scan.next_wake(&cx.local.hints.orphans).is_none_or(|at| at > cx.now.instant) {
            return;
        }
        let Some((target, partition, after)) = self.scan.next_position(&cx.local.hints.orphans) else { return };
        let id = cx.local.items.next_read_id();
        // What this turn removes may be read as it was before.
        self.scan.removed = cx.local.items.uncommitted_hints();
        if self.redirects.is_empty() {
            cx.local.hints.orphans.clear_changes();
        }
        self.scan.page = Some(id);
        self.scan.cursor = Some((target, partition, after.clone()));
        cx.storage.list_hints(id, HintRange { target, partition, after, limit: PAGE_HINTS, bytes: PAGE_BYTES });
    }

    /// A page of them was read.
    pub(crate) fn handle_page(&mut self, cx: &mut ShardContext<'_>, page: Result<HintPage, ReadError>) {
        let scan = &mut self.scan;
        scan.page = None;
        scan.not_before = cx.now.instant.after(PAGE_INTERVAL);
        cx.env.counters.unreadable += u64::from(page.is_err());
        let page = page.unwrap_or_default();
        if let Some((_, partition, after)) = &mut scan.cursor {
            if let Some((last, _)) = page.hints.last().filter(|_| page.more) {
                *after = Some(last.clone());
            } else {
                (*partition, *after) = (PartitionId::new(partition.as_u16().saturating_add(1)), None);
            }
        }
        for (key, record) in page.hints {
            let Some((hint, item_key)) = key.hint_parts() else { continue };
            let partition = hint.partition;
            let Some((_, address)) = item_key.parts() else { continue };
            if self.scan.removed.contains(&key) || cx.local.hints.orphans.has_changed(&key) {
                continue;
            }
            let Ok(item) = decode_verified(&address, &record) else {
                cx.quarantine_hint(&key, &record);
                continue;
            };
            // One that is on its way is seen to; and since the page was asked for its home may own the partition again.
            if self.redirects.contains_key(&key) || !is_orphaned(cx, &key) {
                continue;
            }
            let destinations = Self::destination_keys(cx, hint, &item_key);
            if destinations.is_empty() {
                continue;
            }
            let stored = StoredItem::new(item, record);
            let redirect =
                HintRedirect { address: address.clone(), stored, remaining: destinations.len(), failed: false };
            self.redirects.insert(key.clone(), redirect);
            for destination in destinations {
                match cx.read_local((partition, &destination, &address), Ticket::OrphanHint(self.reads.next_id())) {
                    LocalRead::Ready(copy) => self.redirect(cx, (partition, &destination), &key, copy),
                    LocalRead::Pending => self.reads.insert(key.clone()),
                    LocalRead::QueueFull => self.redirect(cx, (partition, &destination), &key, Err(latch_full_error())),
                }
            }
        }
    }

    /// The copy was read that a hint without a home waits for.
    pub(crate) fn handle_local_read(
        &mut self,
        cx: &mut ShardContext<'_>,
        (partition, key): (PartitionId, &ItemKey),
        id: u64,
        copy: LocalCopy,
    ) {
        if let Some(orphan_key) = self.reads.remove(id) {
            self.redirect(cx, (partition, key), &orphan_key, copy);
        }
    }

    /// Where a hint without a home goes: into this node's own copy, and to every other owner.
    fn destination_keys(cx: &ShardContext<'_>, hint: HintId, item: &ItemKey) -> Vec<ItemKey> {
        let me = cx.env.view.me;
        let destination = |target| if target == me { item.clone() } else { item.hint_key(HintId { target, ..hint }) };
        cx.env.owner_nodes(hint.partition).map(destination).collect()
    }

    /// What an heir has is at hand: the hint is joined into that. Kept for all of them it goes, in the same batch as
    /// the last of these or a later one. The bound of hints is not asked: they are here already.
    fn redirect(
        &mut self,
        cx: &mut ShardContext<'_>,
        (partition, destination): (PartitionId, &ItemKey),
        orphan_key: &ItemKey,
        copy: LocalCopy,
    ) {
        let Some(redirect) = self.redirects.get_mut(orphan_key) else { return };
        let merged = merge_into(cx, (partition, destination, &redirect.address), redirect.stored.clone(), copy);
        redirect.remaining -= 1;
        redirect.failed |= !merged;
        if redirect.remaining > 0 {
            return;
        }
        let Some(HintRedirect { stored, failed, .. }) = self.redirects.remove(orphan_key) else { return };
        // A write that began before others owned the partition may have been joined to it since: it is read again.
        let has_changed = cx.local.hints.orphans.has_changed(orphan_key);
        let is_done = !failed && !has_changed && is_orphaned(cx, orphan_key);
        if is_done && self.scan.removed.insert(orphan_key.clone()) {
            cx.env.counters.hints_redirected += 1;
            cx.local.hints.orphans.report(orphan_key, OrphanReason::TargetNotOwner);
            cx.remove_hint(orphan_key, stored.record.len());
        }
    }
}

/// Whether a hint's home does not own its partition.
fn is_orphaned(cx: &ShardContext<'_>, hint: &ItemKey) -> bool {
    hint.hint_id().is_some_and(|id| cx.env.hint_target(id.target, id.partition).is_none())
}

/// Joins an item into what is here of it. False when there is no room, or that cannot be read, or the partition is
/// not here any more.
fn merge_into(
    cx: &mut ShardContext<'_>,
    (partition, key, address): (PartitionId, &ItemKey, &Address),
    theirs: StoredItem,
    copy: LocalCopy,
) -> bool {
    let is_here = key.is_hint() || cx.local.partitions.contains_key(&partition);
    let Some(ours) = copy.ok().filter(|_| is_here) else { return false };
    let Some(joined) = cx.joined(address, ours.as_ref(), theirs) else { return true };
    let before = ours.as_ref().map_or(0, |stored| stored.record.len());
    let has_space = cx.check_space_for_merge(before, joined.record.len()).is_ok();
    if has_space {
        cx.store(partition, key, ours.as_ref(), joined);
    }
    has_space
}
