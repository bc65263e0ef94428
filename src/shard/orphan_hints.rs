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
//! Either kind would block the reaping of its partition for ever: a tombstone goes only when every member has said that
//! it keeps no hint for it (rule 8).
//!
//! *Why deletes stay deleted without a damaged hint.* It blocked reaping because it might be delivered one day. What is
//! kept aside never is. What it held was either replaced by the delete, and is gone for good; or it was not, and then
//! it is an acknowledged write whose other copies are with owners, who do not confirm a tombstone that lacks it, or in
//! other hints, which go on blocking. From there it gets home: owners are compared with each other every 10 to 30
//! seconds (`anti_entropy::Schedule`). The names that this node minted over the hint are gone with it, so its actor
//! ends (rule 1); an owner that misses one of them has a gap in its clock, and keeps the tombstone.
//!
//! *Caveats.* This is about records. A damaged *block* of the disk hides all hints in it: they are counted until the
//! node is started again, which rebuilds the column family from the rest (`storage/rebuild.rs`), and until then their
//! partitions are not reaped. The metric `quorate_damaged_families`, and an alert, ask for that start.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::replica::{HintPage, HintRange, ItemKey, ReadError, ReadId, open_copy};
use quorate_protocol::types::{Address, Instant, NodeId, PartitionId};

use crate::env::{Questions, Ticket};
use crate::local::{Copies, Held, Holdings, LocalCopy, Looked, PAGE_BYTES, PAGE_HINTS, Strays, Why, too_many};

/// Between two pages of hints that have no home.
const PAUSE: Duration = Duration::from_millis(500);

/// A hint whose home owns its partition no more, on its way to those who do.
#[derive(Debug)]
struct Orphan {
    address: Address,
    held: Held,
    /// Owners for whom it is not kept yet.
    heirs: usize,
    /// For one of them it could not be: it stays, and is found again.
    is_kept: bool,
}

/// Where the search for hints without a home is.
#[derive(Debug, Default)]
struct Search {
    cursor: Option<(NodeId, PartitionId, Option<ItemKey>)>,
    /// The page that is being read.
    page: Option<ReadId>,
    /// Removed since it was asked for.
    removed: BTreeSet<ItemKey>,
    not_before: Instant,
}

impl Search {
    /// When to look for more of them.
    fn next_look(&self, strays: &Strays) -> Option<Instant> {
        (!strays.is_empty() && self.page.is_none()).then_some(self.not_before)
    }

    /// The stock that the search is at, or the next one; after the last comes the first.
    fn next_stock(&mut self, strays: &Strays) -> Option<(NodeId, PartitionId, Option<ItemKey>)> {
        let (home, partition, after) = self.cursor.take().unwrap_or((NodeId::new(0), PartitionId::new(0), None));
        let found = strays.next_from(home, partition)?;
        let after = after.filter(|_| found == (home, partition));
        Some((found.0, found.1, after))
    }
}

/// Finds new homes for hints whose home is no member.
#[derive(Debug, Default)]
pub(crate) struct Adoption {
    /// By their keys.
    orphans: BTreeMap<ItemKey, Orphan>,
    /// Whose heir's copy is being read.
    looks: Questions<ItemKey>,
    search: Search,
}

impl Adoption {
    /// When to look for more of them.
    pub(crate) fn next_wake(&self, held: &Holdings) -> Option<Instant> {
        self.search.next_look(&held.hints.strays)
    }

    /// Whether this is the page that is being read.
    pub(crate) fn awaits_page(&self, id: ReadId) -> bool {
        self.search.page == Some(id)
    }

    /// Has the next hints read whose home is no member.
    pub(crate) fn handle_tick(&mut self, copies: &mut Copies<'_>) {
        if self.search.next_look(&copies.held.hints.strays).is_none_or(|at| at > copies.now.instant) {
            return;
        }
        let Some((home, partition, after)) = self.search.next_stock(&copies.held.hints.strays) else { return };
        let id = copies.held.items.next_read();
        // What this turn removes may be read as it was before.
        self.search.removed = copies.held.items.unsettled_hints();
        if self.orphans.is_empty() {
            copies.held.hints.strays.forget_changes();
        }
        self.search.page = Some(id);
        self.search.cursor = Some((home, partition, after.clone()));
        copies.storage.hints(id, HintRange { home, partition, after, limit: PAGE_HINTS, bytes: PAGE_BYTES });
    }

    /// A page of them was read.
    pub(crate) fn handle_page(&mut self, copies: &mut Copies<'_>, page: Result<HintPage, ReadError>) {
        let search = &mut self.search;
        search.page = None;
        search.not_before = copies.now.instant.after(PAUSE);
        copies.ground.counters.unreadable += u64::from(page.is_err());
        let page = page.unwrap_or_default();
        if let Some((_, partition, after)) = &mut search.cursor {
            if let Some((last, _)) = page.hints.last().filter(|_| page.more) {
                *after = Some(last.clone());
            } else {
                (*partition, *after) = (PartitionId::new(partition.as_u16().saturating_add(1)), None);
            }
        }
        for (key, record) in page.hints {
            let Some((_, partition, item_key)) = key.hint_parts() else { continue };
            let Some((_, address)) = item_key.parts() else { continue };
            if self.search.removed.contains(&key) || copies.held.hints.strays.has_changed(&key) {
                continue;
            }
            let Ok(item) = open_copy(&address, &record) else {
                copies.set_hint_aside(&key, &record);
                continue;
            };
            // One that is on its way is seen to; and since the page was asked for its home may own the partition again.
            if self.orphans.contains_key(&key) || !is_homeless(copies, &key) {
                continue;
            }
            let heirs = Self::heirs_of(copies, partition, &item_key);
            if heirs.is_empty() {
                continue;
            }
            let held = Held::new(item, record);
            let orphan = Orphan { address: address.clone(), held, heirs: heirs.len(), is_kept: false };
            self.orphans.insert(key.clone(), orphan);
            for heir in heirs {
                match copies.look((partition, &heir, &address), Ticket::Adoption(self.looks.next())) {
                    Looked::Now(copy) => self.adopt(copies, (partition, &heir), &key, copy),
                    Looked::Later => self.looks.keep(key.clone()),
                    Looked::Full => self.adopt(copies, (partition, &heir), &key, Err(too_many())),
                }
            }
        }
    }

    /// The copy was read that a hint without a home waits for.
    pub(crate) fn handle_copy(
        &mut self,
        copies: &mut Copies<'_>,
        (partition, key): (PartitionId, &ItemKey),
        number: u64,
        copy: LocalCopy,
    ) {
        if let Some(stray) = self.looks.take(number) {
            self.adopt(copies, (partition, key), &stray, copy);
        }
    }

    /// Where a hint without a home goes: into this node's own copy, and to every other owner.
    fn heirs_of(copies: &Copies<'_>, partition: PartitionId, item: &ItemKey) -> Vec<ItemKey> {
        let me = copies.ground.view.me;
        let heir = |owner: NodeId| if owner == me { item.clone() } else { item.hinted(owner, partition) };
        copies.ground.owning_nodes(partition).map(heir).collect()
    }

    /// What an heir has is at hand: the hint is joined into that. Kept for all of them it goes, in the same batch as
    /// the last of these or a later one. The bound of hints is not asked: they are here already.
    fn adopt(
        &mut self,
        copies: &mut Copies<'_>,
        (partition, heir): (PartitionId, &ItemKey),
        stray: &ItemKey,
        copy: LocalCopy,
    ) {
        let Some(orphan) = self.orphans.get_mut(stray) else { return };
        let is_given = give(copies, (partition, heir, &orphan.address), orphan.held.clone(), copy);
        orphan.heirs -= 1;
        orphan.is_kept |= !is_given;
        if orphan.heirs > 0 {
            return;
        }
        let Some(Orphan { held, is_kept, .. }) = self.orphans.remove(stray) else { return };
        // A write that began before others owned the partition may have been joined to it since: it is read again.
        let has_changed = copies.held.hints.strays.has_changed(stray);
        let is_over = !is_kept && !has_changed && is_homeless(copies, stray);
        if is_over && self.search.removed.insert(stray.clone()) {
            copies.ground.counters.hints_adopted += 1;
            copies.held.hints.strays.tell(stray, Why::Homeless);
            copies.remove_hint(stray, held.record.len());
        }
    }
}

/// Whether a hint's home does not own its partition.
fn is_homeless(copies: &Copies<'_>, hint: &ItemKey) -> bool {
    hint.hint_parts().is_some_and(|(home, partition, _)| copies.ground.home_of(home, partition).is_none())
}

/// Joins an item into what is here of it. False when there is no room, or that cannot be read, or the partition is
/// not here any more.
fn give(
    copies: &mut Copies<'_>,
    (partition, key, address): (PartitionId, &ItemKey, &Address),
    theirs: Held,
    copy: LocalCopy,
) -> bool {
    let is_here = key.is_hint() || copies.held.partitions.contains_key(&partition);
    let Some(ours) = copy.ok().filter(|_| is_here) else { return false };
    let (theirs, _) = copies.without_obsolete((partition, key), ours.as_ref(), theirs);
    let Some(joined) = copies.joined((partition, key, address), ours.as_ref(), theirs) else { return true };
    let before = ours.as_ref().map_or(0, |held| held.record.len());
    let has_room = copies.check_room_for_merge(before, joined.record.len()).is_ok();
    if has_room {
        copies.store(partition, key, ours.as_ref(), joined);
    }
    has_room
}
