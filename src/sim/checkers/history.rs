//! The history of an item: its writes, what each had seen, and whether a state can follow from them.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::replica::{ItemKey, decode_verified};
use quorate_protocol::types::{Address, Expiry, Hlc, PartitionId, WallTime, WriteId};
use quorate_protocol::version::{
    CausalContext, ConflictPolicy, Dot, RequestFingerprint, Siblings, Version, VersionVector,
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
    pub(crate) precedence: (Hlc, Dot),
    pub(crate) tombstone: bool,
    /// It was written where the last write wins.
    pub(crate) is_lww: bool,
    pub(crate) expires_at: Expiry,
    pub(crate) fingerprint: RequestFingerprint,
    pub(crate) checksum: u64,
    pub(crate) context: WriteContext,
    /// Dots that replace this one. One whose past has another of them is left out: it proves nothing more.
    pub(crate) replaced_by: Vec<usize>,
    /// Whether the purge horizon allows a replica to keep no trace of this version.
    forgotten: bool,
    /// The timestamp from which this version has no value.
    end: Hlc,
    /// The time from which no node may hold this version, because the record of its replacement can be purged.
    extinct_at: Option<u64>,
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
    /// The writes that were acknowledged, including sloppy ones.
    pub(crate) acked: VersionVector,
    /// The nodes that have lost this item's record without any error, and so could not take themselves out of quorums.
    pub(crate) vanished_on: Vec<u16>,
    /// The lowest timestamp in any copy that the purge horizon has yet to pass.
    pub(crate) oldest_stamp: Hlc,
    /// For each version that has so far been stored only in hints, the purge epoch in which it was written.
    pub(crate) hinted_only: BTreeMap<Dot, PurgeEpoch>,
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
            tombstone: is_delete(version),
            is_lww,
            expires_at: version.expires_at,
            fingerprint: version.fingerprint(),
            checksum: version.checksum,
            context,
            replaced_by: Vec::new(),
            forgotten: false,
            end: end_of(version),
            extinct_at: None,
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

    /// Returns whether a replica may have purged every trace of a write.
    pub(crate) fn is_forgotten(&self, dot: Dot) -> bool {
        self.version(dot).is_some_and(|observed| observed.forgotten)
    }

    /// Returns whether a version had to be gone from all nodes before `time`.
    pub(crate) fn was_extinct_at(&self, dot: Dot, time: u64) -> bool {
        self.version(dot).and_then(|observed| observed.extinct_at).is_some_and(|since| since < time)
    }

    /// Marks the versions that a replica with this `copy` may forget under `horizon`, and those that must be extinct.
    /// Returns whether any has become extinct.
    pub(crate) fn apply_horizon(&mut self, copy: &Siblings, horizon: Hlc, now: u64) -> bool {
        let mut has_changed = false;
        // A last-writer-wins version keeps replacing earlier ones by its timestamp, without a vector entry.
        let is_lww = |version: &&Version| version.policy(self.initial_policy) == ConflictPolicy::LastWriterWins;
        let has_recent_winner = copy.versions().iter().filter(is_lww).any(|version| version.hlc >= horizon);
        for observed in &mut self.versions {
            let entry = copy.vector().entry(observed.dot.actor()).filter(|_| copy.has_replaced(observed.dot));
            let is_settled = entry.is_some_and(|entry| entry.stamp < horizon);
            observed.forgotten |= is_settled || observed.end < horizon;
            // A tombstone that this copy has purged can look replaced, while other nodes have yet to purge it.
            if is_settled && observed.end >= horizon && !(observed.is_lww && has_recent_winner) {
                has_changed |= *observed.extinct_at.get_or_insert(now) == now;
            }
        }
        has_changed
    }

    /// Whether a write replaces all that its coordinator sees, whatever its client has seen.
    pub(crate) fn is_always_lww(&self) -> bool {
        self.initial_policy == ConflictPolicy::LastWriterWins && !self.policy_changes
    }

    /// What a stored copy knows; where there is none, nothing. Of a damaged one nobody can tell.
    pub(crate) fn vector_of(&self, record: Option<&Bytes>) -> Option<VersionVector> {
        record.map_or(Some(VersionVector::new()), |record| Some(decode_verified(&self.address, record).ok()?.context()))
    }

    /// How many writes the item has seen.
    pub(crate) fn write_count(&self) -> usize {
        self.versions.len()
    }

    pub(crate) fn version(&self, dot: Dot) -> Option<&ObservedVersion> {
        self.index_by_dot.get(&dot).and_then(|index| self.versions.get(*index))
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
                return Err(format!(
                    "{:?} with {} (write {}) beside {} (write {}), whose client had seen the former and \
                     replaced it",
                    self.address, of.dot, of.write_id, by.dot, by.write_id
                ));
            }
        }
        Ok(())
    }

    /// No false dominance.
    pub(crate) fn check_dominance(&self, vector: &VersionVector, stored_dots: &[Dot]) -> Result<(), String> {
        // The winner may have been purged since, or replaced by a sibling after a change of the table's policy.
        let was_there = |dot: Dot| {
            stored_dots.contains(&dot) || self.is_forgotten(dot) || self.policy_changes && vector.covers(dot)
        };
        let known = |observed: &&ObservedVersion| observed.is_lww && was_there(observed.dot);
        let winner = self.versions.iter().filter(known).map(|observed| observed.precedence).max();
        let lost_to_lww = |of: &ObservedVersion| of.is_lww && winner.is_some_and(|winner| winner > of.precedence);
        let dropped = |observed: &&ObservedVersion| {
            vector.covers(observed.dot) && !stored_dots.contains(&observed.dot) && !observed.forgotten
        };
        for observed in self.versions.iter().filter(dropped) {
            let known = |by: &usize| vector.covers(self.versions[*by].dot) || self.is_forgotten(self.versions[*by].dot);
            let is_replaced = |of: &ObservedVersion| of.replaced_by.iter().any(known);
            let is_replaced_duplicate = |of: &ObservedVersion| {
                let ended = is_replaced(of) || lost_to_lww(of);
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

/// Returns whether a version was written as a delete, as opposed to a value that may have expired since.
pub(crate) fn is_delete(version: &Version) -> bool {
    version.tombstone && version.expires_at == Expiry::NEVER
}

/// Returns the lowest timestamp in `copy` that the horizon has yet to pass.
pub(crate) fn oldest_stamp(copy: &Siblings, horizon: Hlc) -> Hlc {
    let entries = copy.vector().entries().iter().map(|entry| entry.stamp);
    let versions = copy.versions().iter().flat_map(|version| [version.hlc, end_of(version)]);
    entries.chain(versions).filter(|stamp| *stamp >= horizon).min().unwrap_or(Hlc::MAX)
}

/// Returns the timestamp from which a version has no value.
fn end_of(version: &Version) -> Hlc {
    if is_delete(version) { version.hlc } else { version.expires_at.time().map_or(Hlc::MAX, Hlc::at).max(version.hlc) }
}
