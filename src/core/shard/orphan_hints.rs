//! Recovery of orphaned hints, which cannot be delivered because they are corrupt or their target is not an owner.
//!
//! - A corrupt hint is quarantined (key kind 8) and subtracted from the hint usage in the same batch.
//! - A hint whose target does not own the partition is redirected. It is merged into a hint for each current owner, or
//!   into the local copy if that owner is this node, and then removed.
//!
//! Every owner receives the item because the hint counted toward W in addition to the owners' copies. Giving it only to
//! an owner that already has the item would reduce the number of copies.
//!
//! Either kind would otherwise stop the purge epoch from advancing. A redirected hint keeps its epoch.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::replica::{HintId, HintKind, HintPage, HintRange, ItemKey, ReadError, ReadId, decode_verified};
use quorate_protocol::types::{Address, Instant, NodeId, PartitionId};

use crate::env::{Ticket, TicketTable};
use crate::local::{
    ItemRef, LocalCopy, LocalRead, LocalState, OrphanHints, OrphanReason, PAGE_BYTES, PAGE_HINTS, ShardContext,
    StoreCause, StoredItem, latch_full_error,
};

/// Pause after a page of which a hint was redirected. The background throttle lengthens it.
const PAGE_INTERVAL: Duration = Duration::from_millis(2);
/// Pause after a page without progress, so that hints that cannot be redirected do not keep the disk busy.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A hint that is being redirected to the current owners because its target no longer owns the partition.
#[derive(Debug)]
struct HintRedirect {
    address: Address,
    stored: StoredItem,
    /// The number of owners for which the hint has not been copied yet.
    remaining: usize,
    /// Whether copying failed for any owner. The hint is then kept, and a later scan retries it.
    failed: bool,
}

/// The progress of the scan for hints whose target does not own the partition.
#[derive(Debug, Default)]
struct OrphanScan {
    cursor: Option<(NodeId, PartitionId, Option<ItemKey>)>,
    /// The ID of the outstanding disk read that lists the next undeliverable hints.
    page: Option<ReadId>,
    /// The hints that the scan must skip, because they were removed or rewritten too recently for its latest disk read
    /// to reflect that.
    removed: BTreeSet<ItemKey>,
    not_before: Instant,
}

impl OrphanScan {
    /// Returns the target node, partition and key at which the scan for undeliverable hints continues, wrapping around
    /// at the end.
    fn next_position(&mut self, orphans: &OrphanHints) -> Option<(NodeId, PartitionId, Option<ItemKey>)> {
        let (target, partition, after) = self.cursor.take().unwrap_or((NodeId::new(0), PartitionId::new(0), None));
        let found = orphans.next_from(target, partition)?;
        let after = if found == (target, partition) { after } else { None };
        Some((found.0, found.1, after))
    }
}

/// The state machine that redirects hints to the current owners when their target no longer owns the partition.
#[derive(Debug, Default)]
pub(crate) struct OrphanHintRecovery {
    /// The hints that are being redirected from a former owner of their partition to the current owners, by hint key.
    redirects: BTreeMap<ItemKey, HintRedirect>,
    /// The keys of undeliverable hints that are being reassigned to the partition's current owners. Each is waiting for
    /// a disk read of the record into which it will be merged.
    reads: TicketTable<ItemKey>,
    scan: OrphanScan,
}

impl OrphanHintRecovery {
    /// Returns the time at which to resume scanning for hints whose target node no longer owns their partition.
    pub(crate) fn next_wake(&self, local: &LocalState) -> Option<Instant> {
        // One page at a time bounds the memory and the disk reads of the redirects.
        let is_page_done = self.scan.page.is_none() && self.redirects.is_empty();
        (is_page_done && !local.hints().orphans().is_empty()).then_some(self.scan.not_before)
    }

    /// Returns whether `id` identifies the disk read that the scan for undeliverable hints is waiting for.
    pub(crate) fn awaits_page(&self, id: ReadId) -> bool {
        self.scan.page == Some(id)
    }

    /// Continues the scan for hints whose target node no longer owns their partition, if its next disk read is due.
    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        if self.next_wake(cx.local()).is_none_or(|at| at > cx.now().instant) {
            return;
        }
        let Some((target, partition, after)) = self.scan.next_position(cx.local().hints().orphans()) else { return };
        let id = cx.next_read_id();
        // The listing may still return hints that this turn removes.
        self.scan.removed = cx.local().items().uncommitted_hints();
        cx.local_mut().hints_mut().orphans_mut().clear_changes();
        self.scan.page = Some(id);
        self.scan.cursor = Some((target, partition, after.clone()));
        cx.list_hints(
            id,
            HintRange { kind: HintKind::Record, target, partition, after, limit: PAGE_HINTS, bytes: PAGE_BYTES },
        );
    }

    /// Handles a page of undeliverable hints read from disk. Each hint is redirected to the current owners of its
    /// partition, or quarantined if it is corrupt.
    pub(crate) fn handle_page(&mut self, cx: &mut ShardContext<'_>, page: Result<HintPage, ReadError>) {
        let scan = &mut self.scan;
        scan.page = None;
        scan.not_before = cx.now().instant.after(RETRY_INTERVAL);
        cx.env_mut().counters.unreadable += u64::from(page.is_err());
        let page = page.unwrap_or_default();
        if let Some((_, partition, after)) = &mut scan.cursor {
            if page.more
                && let Some((last, _)) = page.hints.last()
            {
                *after = Some(last.clone());
            } else {
                (*partition, *after) = (PartitionId::new(partition.as_u16().saturating_add(1)), None);
            }
        }
        for (key, record) in page.hints {
            let Some((hint, item_key)) = key.hint_parts() else { continue };
            let partition = hint.partition;
            let Some((_, address)) = item_key.parts() else { continue };
            if self.scan.removed.contains(&key) || cx.local().hints().orphans().has_changed(&key) {
                continue;
            }
            let Ok(item) = decode_verified(&address, &record) else {
                cx.quarantine_hint(&key, &record);
                continue;
            };
            // Skip the hint if its target has become an owner again.
            if !is_orphaned(cx, &key) {
                continue;
            }
            let destinations = Self::destination_keys(cx, hint, &item_key);
            if destinations.is_empty() {
                continue;
            }
            let stored = StoredItem::new(item.clone(), record);
            let redirect =
                HintRedirect { address: address.clone(), stored, remaining: destinations.len(), failed: false };
            self.redirects.insert(key.clone(), redirect);
            for destination in destinations {
                let destination = ItemRef::new(partition, &destination);
                match cx.read_for_merge(destination, &address, Ticket::OrphanHint(self.reads.next_id()), &item) {
                    LocalRead::Ready(copy) => self.redirect(cx, destination, &key, copy),
                    LocalRead::Pending => self.reads.insert(key.clone()),
                    LocalRead::QueueFull => self.redirect(cx, destination, &key, Err(latch_full_error())),
                }
            }
        }
    }

    /// Resumes redirecting an undeliverable hint, once the item or hint that will receive its data has been read from
    /// disk.
    pub(crate) fn handle_local_read(
        &mut self,
        cx: &mut ShardContext<'_>,
        destination: ItemRef<'_>,
        id: u64,
        copy: LocalCopy,
    ) {
        if let Some(orphan_key) = self.reads.remove(id) {
            self.redirect(cx, destination, &orphan_key, copy);
        }
    }

    /// Returns the local keys into which an undeliverable hint must be merged to reach all current owners. There is one
    /// hint key for each other owner, plus the item's own key if this node is an owner.
    fn destination_keys(cx: &ShardContext<'_>, hint: HintId, item: &ItemKey) -> Vec<ItemKey> {
        let me = cx.env().view.me;
        let destination = |target| if target == me { item.clone() } else { item.hint_key(HintId { target, ..hint }) };
        cx.env().owner_nodes(hint.partition).map(destination).collect()
    }

    /// Merges an undeliverable hint into the local item or into a hint for one of the current owners. Removes the
    /// original hint once that has been done for every owner.
    ///
    /// The removal is committed no earlier than the last merge. The hint storage limit does not apply, because the data
    /// is already on this node.
    fn redirect(&mut self, cx: &mut ShardContext<'_>, destination: ItemRef<'_>, orphan_key: &ItemKey, copy: LocalCopy) {
        let Some(redirect) = self.redirects.get_mut(orphan_key) else { return };
        let merged = merge_into(cx, destination, &redirect.address, redirect.stored.clone(), copy);
        redirect.remaining -= 1;
        redirect.failed |= !merged;
        if redirect.remaining > 0 {
            return;
        }
        let Some(HintRedirect { stored, failed, .. }) = self.redirects.remove(orphan_key) else { return };
        // A write that began before the ownership change may have updated the hint. A later scan then rereads it.
        let has_changed = cx.local().hints().orphans().has_changed(orphan_key);
        let is_done = !failed && !has_changed && is_orphaned(cx, orphan_key);
        if is_done && self.scan.removed.insert(orphan_key.clone()) {
            self.scan.not_before = cx.now().instant.after(cx.env().throttle.pause(PAGE_INTERVAL));
            cx.env_mut().counters.hints_redirected += 1;
            cx.local_mut().hints_mut().orphans_mut().report(orphan_key, OrphanReason::TargetNotOwner);
            cx.remove_hint(orphan_key, stored.record.len());
        }
    }
}

/// Returns whether the target of `hint` does not own the hint's partition.
fn is_orphaned(cx: &ShardContext<'_>, hint: &ItemKey) -> bool {
    hint.hint_id().is_some_and(|id| cx.env().hint_target(id.target, id.partition).is_none())
}

/// Merges `theirs` into the local item or hint at `key`.
///
/// Returns `false` if the disk is full, the local copy is unreadable or this node no longer stores the partition.
fn merge_into(
    cx: &mut ShardContext<'_>,
    ItemRef { partition, key }: ItemRef<'_>,
    address: &Address,
    theirs: StoredItem,
    copy: LocalCopy,
) -> bool {
    let is_local = key.is_hint() || cx.local().has_partition(partition);
    if !is_local {
        return false;
    }
    let Ok(ours) = copy else { return false };
    let Some(joined) = cx.joined(address, ours.as_ref(), theirs) else { return true };
    let before = ours.as_ref().map_or(0, |stored| stored.record.len());
    let has_space = joined.item.fits_record() && cx.check_space_for_item(key, before, joined.record.len()).is_ok();
    if has_space {
        cx.store(partition, key, ours.as_ref(), joined, StoreCause::Maintenance);
    }
    has_space
}
