//! The history of an item: its writes, what each had seen, and whether a state can follow from them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::replica::{ItemKey, decode_verified};
use quorate_protocol::types::{Address, Expiry, Hlc, PartitionId, WallTime, WriteId};
use quorate_protocol::version::{
    CausalContext, ConflictPolicy, Dot, Precedence, RequestFingerprint, Siblings, Version, VersionVector,
};

/// What the nodes' clocks say.
///
/// A client names a value's end by the right time. A node shows it until its own clock is there, so within the time by
/// which clocks may be off it may be shown or not. Before that it must be, and after that it must not; and nobody makes
/// a tombstone of it while some clock still shows it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ClockRange {
    /// None says less.
    pub(crate) earliest: WallTime,
    /// None says more.
    pub(crate) latest: WallTime,
    /// By what a node knows of how far they are apart, none says less: it knows of no drift.
    pub(crate) known_earliest: WallTime,
}

/// What a dot's client, or its coordinator, is known to have seen.
#[derive(Debug)]
pub(crate) struct WriteContext {
    pub(crate) context: CausalContext,
    /// Held beside the dot when it was first seen, so not replaced by it, whatever the vector's entries cover.
    pub(crate) concurrent: Vec<Dot>,
}

impl WriteContext {
    pub(crate) fn covers(&self, dot: Dot) -> bool {
        self.context.covers(dot) && !self.concurrent.contains(&dot)
    }
}

#[derive(Debug)]
/// A dot, and what is known of its write.
pub(crate) struct ObservedVersion {
    pub(crate) dot: Dot,
    pub(crate) write_id: WriteId,
    pub(crate) hlc: Hlc,
    pub(crate) precedence: Precedence,
    pub(crate) tombstone: bool,
    /// It was written where the last write wins.
    pub(crate) is_lww: bool,
    pub(crate) expires_at: Expiry,
    pub(crate) fingerprint: RequestFingerprint,
    pub(crate) checksum: u64,
    pub(crate) context: WriteContext,
    /// Dots that replace this one. One whose past has another of them is left out: it proves nothing more.
    pub(crate) replaced_by: Vec<usize>,
}

/// An item and all that happened to it.
#[derive(Debug)]
pub(crate) struct ItemHistory {
    pub(crate) address: Address,
    pub(crate) key: ItemKey,
    pub(crate) partition: PartitionId,
    pub(crate) owners: Vec<u16>,
    /// What its table did with concurrent versions at first.
    pub(crate) initial_policy: ConflictPolicy,
    /// The table may do something else by now.
    pub(crate) policy_changes: bool,
    pub(crate) versions: Vec<ObservedVersion>,
    pub(crate) index_by_dot: BTreeMap<Dot, usize>,
    /// What a strict read that begins now must know.
    pub(crate) required: VersionVector,
    /// What some owner has reaped: deleted, and forgotten since (I8).
    pub(crate) reaped: VersionVector,
    /// The pasts of copies that had nothing but tombstones, by the dots of those.
    pub(crate) graves: BTreeMap<Vec<Dot>, VersionVector>,
    /// What some owner has stripped from the item's past (I13).
    pub(crate) pruned: VersionVector,
    /// Some owner has stripped an entry, also one that a newer version of its actor stands in for.
    pub(crate) shortened: bool,
    /// Versions that lived on when an entry was stripped that covers them: an entry of an actor goes up to a write that
    /// was replaced, and an earlier sibling of the same actor may stand beside it. They are not over before an entry
    /// that covers them is stripped where they are not held.
    pub(crate) spared: BTreeSet<Dot>,
    /// What each node last wanted confirmed of it while partitions move: a record's hash, and who owned it then.
    pub(crate) rounds: BTreeMap<u16, (u64, Vec<u16>)>,
    /// Sessions that write it, when all of them read first.
    pub(crate) rmw_sessions: Option<usize>,
    /// Attempts of writes whose outcome no client knows.
    pub(crate) indeterminate: usize,
}

impl ItemHistory {
    pub(crate) fn record(&mut self, version: &Version, context: WriteContext) {
        let index = self.versions.len();
        let is_lww = version.policy(self.initial_policy) == ConflictPolicy::LastWriterWins;
        for at in 0..index {
            let dots = &self.versions;
            if !context.covers(dots[at].dot) || dots[at].dot == version.dot {
                continue;
            }
            // A last write does not take its client's own last one into its past, where its coordinator does not know
            // it.
            let covers = |dot: Dot| match is_lww {
                true => context.context.vector.covers(dot),
                false => context.covers(dot),
            };
            let proven = dots[at].replaced_by.iter().any(|by| covers(dots[*by].dot));
            if !proven {
                self.versions[at].replaced_by.push(index);
            }
        }
        // A request that two owners coordinated, because the first was silent: either dot may be seen alone.
        self.indeterminate += usize::from(self.versions.iter().any(|observed| observed.write_id == version.write_id));
        self.index_by_dot.insert(version.dot, index);
        self.versions.push(ObservedVersion {
            dot: version.dot,
            write_id: version.write_id,
            hlc: version.hlc,
            precedence: version.precedence(),
            tombstone: version.tombstone,
            is_lww,
            expires_at: version.expires_at,
            fingerprint: version.fingerprint(),
            checksum: version.checksum,
            context,
            replaced_by: Vec::new(),
        });
    }

    /// A value that every read must show which begins when so much is known: nobody has replaced it, and it is no
    /// second name of a write that somebody may have replaced.
    pub(crate) fn required_dot(&self, required: &VersionVector, clock_range: ClockRange) -> Option<Dot> {
        let has_one_dot = |of: &ObservedVersion| {
            self.versions.iter().filter(|observed| observed.write_id == of.write_id).count() == 1
        };
        let is_live =
            |observed: &ObservedVersion| !observed.tombstone && !observed.expires_at.is_expired(clock_range.latest);
        let is_current = |observed: &ObservedVersion| {
            is_live(observed) && observed.replaced_by.is_empty() && !self.is_forgotten(observed.dot)
        };
        let known = required.iter().filter_map(|dot| self.version(dot));
        let is_always_siblings = self.initial_policy == ConflictPolicy::Siblings && !self.policy_changes;
        let is_required =
            |observed: &&ObservedVersion| is_always_siblings && is_current(observed) && has_one_dot(observed);
        known.filter(is_required).map(|observed| observed.dot).next()
    }

    /// A delete among what is known that replaced a dot, and was reaped with it.
    pub(crate) fn reaped_delete_of(&self, dot: Dot, known: &VersionVector) -> Option<Dot> {
        let of = self.version(dot).filter(|_| self.reaped.covers(dot))?;
        let deletes =
            |by: &&ObservedVersion| by.tombstone && by.context.context.vector.covers(dot) && known.covers(by.dot);
        of.replaced_by.iter().map(|by| &self.versions[*by]).find(deletes).map(|by| by.dot)
    }

    /// Whether an owner may know nothing of a dot any more: it was deleted and reaped, or replaced and stripped.
    pub(crate) fn is_forgotten(&self, dot: Dot) -> bool {
        self.reaped.covers(dot) || self.is_pruned(dot)
    }

    /// Whether a dot gave way to tombstones that are all reaped, perhaps from copies that had not met it: a twin that
    /// came late (seed 772945588565414).
    ///
    /// A clock may cover it without a copy. It was replaced, as `check_dominance` has checked of the copy that said so:
    /// to refuse it is right. And who has reaped those tombstones refuses them as well (I8), so that nothing is left
    /// there in whose past it could stand. It is not `reaped`: an owner that has not heard of it may still take it.
    pub(crate) fn is_buried(&self, dot: Dot) -> bool {
        let are_reaped = |deletes: &[Dot]| !deletes.is_empty() && deletes.iter().all(|it| self.reaped.covers(*it));
        self.graves.iter().any(|(deletes, vector)| vector.covers(dot) && are_reaped(deletes))
    }

    /// Whether some owner has stripped a dot's entry from the item's past.
    fn is_pruned(&self, dot: Dot) -> bool {
        self.pruned.covers(dot) && !self.spared.contains(&dot)
    }

    /// Whether a write replaces all that its coordinator sees, whatever its client has seen.
    pub(crate) fn is_always_lww(&self) -> bool {
        self.initial_policy == ConflictPolicy::LastWriterWins && !self.policy_changes
    }

    /// The policy under which a version was written.
    pub(crate) fn policy_of(&self, version: &Version) -> ConflictPolicy {
        version.policy(self.initial_policy)
    }

    /// What a stored copy knows; where there is none, nothing. Of a damaged one nobody can tell.
    pub(crate) fn vector_of(&self, record: Option<&Bytes>) -> Option<VersionVector> {
        record.map_or(Some(VersionVector::new()), |record| Some(decode_verified(&self.address, record).ok()?.context()))
    }

    /// Every dot that a commit ever showed.
    pub(crate) fn all_dots(&self) -> impl Iterator<Item = Dot> {
        self.versions.iter().map(|observed| observed.dot)
    }

    /// How many writes the item has seen.
    pub(crate) fn write_count(&self) -> usize {
        self.versions.len()
    }

    pub(crate) fn version(&self, dot: Dot) -> Option<&ObservedVersion> {
        self.index_by_dot.get(&dot).and_then(|index| self.versions.get(*index))
    }

    /// A tombstone in the place of a value must be that of one whose time is over, whoever is asked.
    pub(crate) fn check_expiry(&self, version: &Version, of: Dot, clock_range: ClockRange) -> Result<(), String> {
        let expired =
            self.version(of).filter(|observed| !observed.tombstone && observed.expires_at == version.expires_at);
        let Some(expired) =
            expired.filter(|observed| observed.hlc == version.hlc && version.has_valid_checksum(&self.address))
        else {
            return Err(format!("{:?} with {} for the end of {of}, which has no such end", self.address, version.dot));
        };
        if expired.expires_at.is_expired(clock_range.known_earliest) {
            return Ok(());
        }
        let (end, known_earliest) = (expired.expires_at.as_millis(), clock_range.known_earliest.as_millis());
        Err(format!(
            "{:?} with {} in place of {of}, which lives until {end} ms: some clock may say {known_earliest} ms",
            self.address, version.dot
        ))
    }

    /// A write that replaces what a quorum shows has seen what was known before it was sent.
    pub(crate) fn check_overwrite(
        &self,
        version: &Version,
        state: &Siblings,
        required: &VersionVector,
    ) -> Result<(), String> {
        let missed = |dot: &Dot| !state.has_replaced(*dot) && !self.is_forgotten(*dot);
        match required.iter().find(missed) {
            None => Ok(()),
            Some(missed) => Err(format!(
                "{:?} with {} (write {}), which replaces what a strict quorum shows, and not {missed}, which was known \
                 before it was sent",
                self.address, version.dot, version.write_id
            )),
        }
    }

    /// A late retry must not replace what came since its first attempt was confirmed. What another write has replaced,
    /// under any of its dots, is in the past of the copy without the retry's doing; and that other write came
    /// since as well, and is asked for. It may replace the first `raced` writes of the item.
    pub(crate) fn check_late_retry(
        &self,
        version: &Version,
        state: &Siblings,
        first: Dot,
        raced: usize,
    ) -> Result<(), String> {
        let is_later_write = |observed: &&ObservedVersion| {
            observed.write_id != version.write_id && observed.context.covers(first) && state.has_replaced(observed.dot)
        };
        let is_current = |of: &&ObservedVersion| {
            self.versions.iter().all(|it| it.write_id != of.write_id || it.replaced_by.is_empty())
        };
        match self.versions.iter().skip(raced).filter(is_later_write).find(is_current) {
            None => Ok(()),
            Some(lost) => Err(format!(
                "{:?} with {} in place of {} (write {}): that replaced {first}, the confirmed first attempt of the \
                 same write {}, and nobody wanted to replace it",
                self.address, version.dot, lost.dot, lost.write_id, version.write_id
            )),
        }
    }

    /// No false concurrency.
    pub(crate) fn check_concurrency(&self, stored_dots: &[Dot]) -> Result<(), String> {
        let observed: Vec<&ObservedVersion> = stored_dots.iter().filter_map(|dot| self.version(*dot)).collect();
        let lww_versions = observed.iter().filter(|observed| observed.is_lww).count();
        if lww_versions > 1 {
            return Err(format!("{:?} with {lww_versions} versions of which the last wins", self.address));
        }
        for by in &observed {
            // A last write does not say that it replaces what its client wrote before, where its coordinator finds that
            // nowhere. It is shown in its place.
            let is_unknown_own_dot = |of: &ObservedVersion| by.is_lww && by.context.context.own == Some(of.dot);
            let replaced =
                |of: &&&ObservedVersion| of.dot != by.dot && by.context.covers(of.dot) && !is_unknown_own_dot(of);
            if let Some(of) = observed.iter().find(replaced) {
                let pruned_note = if self.pruned.covers(of.dot) { ", and whose entry was stripped since" } else { "" };
                return Err(format!(
                    "{:?} with {} (write {}{pruned_note}) beside {} (write {}), whose client had seen the former and \
                     replaced it",
                    self.address, of.dot, of.write_id, by.dot, by.write_id
                ));
            }
        }
        Ok(())
    }

    /// No false dominance.
    pub(crate) fn check_dominance(&self, vector: &VersionVector, stored_dots: &[Dot]) -> Result<(), String> {
        // A later last write that was replaced since is in the past, or stripped from it: that happens only where all
        // owners hold the same, whose past had it (I13).
        let was_there =
            |dot: Dot| stored_dots.contains(&dot) || self.policy_changes && (vector.covers(dot) || self.is_pruned(dot));
        let known = |observed: &&ObservedVersion| observed.is_lww && was_there(observed.dot);
        let winner = self.versions.iter().filter(known).map(|observed| observed.precedence).max();
        let lost_to_lww = |of: &ObservedVersion| of.is_lww && winner.is_some_and(|winner| winner > of.precedence);
        let dropped = |observed: &&ObservedVersion| {
            vector.covers(observed.dot) && !stored_dots.contains(&observed.dot) && !self.reaped.covers(observed.dot)
        };
        for observed in self.versions.iter().filter(dropped) {
            let known = |by: &usize| vector.covers(self.versions[*by].dot) || self.is_forgotten(self.versions[*by].dot);
            let is_replaced = |of: &ObservedVersion| of.replaced_by.iter().any(known);
            // A delete that was reaped under one of its dots has nothing left to delete under the other.
            let reaped = |of: &ObservedVersion| observed.tombstone && self.reaped.covers(of.dot);
            let is_replaced_duplicate = |of: &ObservedVersion| {
                let ended = is_replaced(of) || reaped(of) || lost_to_lww(of);
                of.write_id == observed.write_id && of.fingerprint == observed.fingerprint && ended
            };
            // Where nothing but last writes ever was, the stamps alone decide.
            let allows_duplicates = !observed.is_lww || self.policy_changes;
            let replaced =
                is_replaced(observed) || allows_duplicates && self.versions.iter().any(is_replaced_duplicate);
            if !replaced && !lost_to_lww(observed) {
                return Err(format!(
                    "{:?} without {} (write {}{}), though its past {vector:?} claims to know that write and nothing in \
                     that past replaced it: the write is dropped, and no client wanted that",
                    self.address,
                    observed.dot,
                    observed.write_id,
                    match (observed.tombstone, observed.is_lww) {
                        (true, _) => ", a delete",
                        (false, true) => ", a last write",
                        (false, false) => "",
                    }
                ));
            }
        }
        Ok(())
    }
}
