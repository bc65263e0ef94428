//! The history of one item: its writes, their causal contexts, and checks that a state is consistent with them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;
use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::replica::{ItemKey, decode_verified};
use quorate_protocol::types::{Address, Expiry, Hlc, PartitionId, WallTime, WriteId};
use quorate_protocol::version::{
    CausalContext, ConflictPolicy, Dot, Receipt, RequestFingerprint, Siblings, Version, VersionVector,
};

/// The write ID of a version whose write is not known yet. No client uses it.
const UNKNOWN_WRITE: WriteId = WriteId::new(0);

/// The earliest and latest wall-clock time among all simulated nodes, used to check TTL expiry under clock skew.
///
/// A client computes an expiry time from the true time, but a node returns the value until its median clock reaches
/// it. Reads must return the value while no clock has reached the expiry, and must not once all clocks have. In
/// between, either result is valid. No node may turn the value into a tombstone while it is live by any clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ClockRange {
    /// A lower bound on every node's wall clock.
    pub(crate) earliest: WallTime,
    /// An upper bound on every node's wall clock.
    pub(crate) latest: WallTime,
    /// The latest expiry time that a node may take as reached. If only one clock is wrong, that is the true time: I50
    /// (one wrong clock shortens no lifetime).
    pub(crate) latest_expiry: WallTime,
    /// The lower bound on all wall clocks that a node can derive from the known skew, which excludes drift.
    pub(crate) known_earliest: WallTime,
}

/// The versions that a write's client or coordinator had seen, and that the write therefore replaces.
#[derive(Debug)]
pub(crate) struct WriteContext {
    pub(crate) context: CausalContext,
    /// The dots of the versions that were stored alongside this write when the checker first saw it. The write did not
    /// replace those versions, even if `context` covers them.
    pub(crate) concurrent: Vec<Dot>,
}

impl WriteContext {
    /// Returns the context of a write that has replaced everything that `state`, its first record, has replaced.
    pub(crate) fn infer(state: &Siblings) -> Self {
        Self {
            context: CausalContext { vector: state.vector().clone(), ..CausalContext::default() },
            concurrent: state.versions().iter().map(|version| version.dot).collect(),
        }
    }

    pub(crate) fn covers(&self, dot: Dot) -> bool {
        self.context.covers(dot) && !self.concurrent.contains(&dot)
    }
}

#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts about a version")]
/// A version of an item that a simulated node has committed, with its causal relations to other versions, against which
/// later commits and reads are checked.
pub(crate) struct ObservedVersion {
    pub(crate) dot: Dot,
    pub(crate) write_id: WriteId,
    pub(crate) hlc: Hlc,
    pub(crate) precedence: (Hlc, Dot),
    pub(crate) tombstone: bool,
    /// Whether the version was written under the last-writer-wins policy.
    pub(crate) is_lww: bool,
    pub(crate) replaceable: bool,
    /// The expiry with which the version was written.
    pub(crate) expires_at: Expiry,
    /// Whether the write has kept an earlier expiry, so that touches can change it without having read it.
    keeps_expiry: bool,
    /// The timestamps and expiries that touches have given it in any copy.
    pub(crate) touches: BTreeSet<(Hlc, Expiry)>,
    pub(crate) fingerprint: RequestFingerprint,
    pub(crate) checksum: u64,
    pub(crate) context: WriteContext,
    /// The versions that replace this one, as indices into the item's history. A version is omitted as redundant if its
    /// context's version vector covers another version in this list.
    pub(crate) replaced_by: Vec<usize>,
    /// Whether the purge horizon has advanced far enough that a replica may keep no trace of this version.
    forgotten: bool,
    /// The timestamp from which some copy of this version counts as deleted or expired, or `Hlc::MAX` if none does.
    end: Hlc,
    /// The time from which no node may hold this version, because purging may erase the evidence that it was replaced.
    extinct_at: Option<u64>,
}

impl ObservedVersion {
    /// Returns every expiry that the version has had in any copy, with the timestamp of its touch.
    pub(crate) fn expiries(&self) -> impl Iterator<Item = (Hlc, Expiry)> {
        self.touches.iter().copied().chain([(Hlc::ZERO, self.expires_at)])
    }

    /// Returns whether some copy has expired by `now`. The black-box checker decides which copies a read may use.
    pub(crate) fn may_have_expired(&self, now: WallTime) -> bool {
        self.expiries().any(|(_, expiry)| expiry.is_expired(now))
    }
}

/// The history of one item, against which the simulator checks replicas and replies: its owners, all of its versions,
/// and the writes that reads must reflect.
#[derive(Debug)]
pub(crate) struct ItemHistory {
    pub(crate) address: Address,
    pub(crate) key: ItemKey,
    pub(crate) partition: PartitionId,
    pub(crate) owners: Vec<u16>,
    /// The conflict policy of the item's table when the cluster was created.
    pub(crate) initial_policy: ConflictPolicy,
    /// Whether the table's conflict policy can change during the run.
    pub(crate) policy_changes: bool,
    pub(crate) versions: Vec<ObservedVersion>,
    pub(crate) index_by_dot: BTreeMap<Dot, usize>,
    /// The timestamps at which any copy has had a receipt closed.
    pub(crate) closing_stamps: BTreeSet<Hlc>,
    /// The receipts that have been open in any copy.
    pub(crate) open_receipts: BTreeMap<(Dot, WriteId), Receipt>,
    /// The expiries of the touches that clients have sent.
    pub(crate) requested_expiries: BTreeSet<Expiry>,
    /// The writes whose receipt is or was closed in any copy.
    pub(crate) closed_writes: BTreeSet<WriteId>,
    /// The writes that a strict read starting now must reflect.
    pub(crate) required: VersionVector,
    /// The writes that were acknowledged, including sloppy ones.
    pub(crate) acked: VersionVector,
    /// For each record hash that a scan has reported, the number of versions that existed when it first did.
    pub(crate) scanned_hashes: BTreeMap<u64, usize>,
    /// The nodes that have lost this item's record without any error, and so could not take themselves out of quorums.
    pub(crate) vanished_on: Vec<u16>,
    /// Whether all durable copies of the item were on nodes that were destroyed and removed with `--accept-loss`.
    pub(crate) destroyed: bool,
    /// The lowest timestamp in any copy of the item that the purge horizon has not passed yet.
    pub(crate) oldest_stamp: Hlc,
    /// For each version that has so far been stored only in hints, the purge epoch in which it was written.
    pub(crate) hinted_only: BTreeMap<Dot, PurgeEpoch>,
    /// The number of sessions that write the item, if all of them use read-modify-write. It bounds the sibling count.
    pub(crate) rmw_sessions: Option<usize>,
    /// The number of write attempts whose outcome no client knows. Each can add a sibling.
    pub(crate) indeterminate: usize,
}

impl ItemHistory {
    /// Returns whether the item is linearizable. Its versions are then tracked by `registers` instead.
    pub(crate) fn is_register(&self) -> bool {
        self.address.table().is_linearizable()
    }

    pub(crate) fn record(&mut self, version: &Version, context: WriteContext) {
        let index = self.versions.len();
        let is_lww = version.policy(self.initial_policy) == ConflictPolicy::LastWriterWins;
        for at in 0..index {
            let dots = &self.versions;
            if !context.covers(dots[at].dot) || dots[at].dot == version.dot {
                continue;
            }
            // Only the context's vector is certain to be stored with the write. A coordinator omits the client's
            // previous dot if it does not know that dot.
            let proven = dots[at].replaced_by.iter().any(|by| context.context.vector.covers(dots[*by].dot));
            if !proven {
                self.versions[at].replaced_by.push(index);
            }
        }
        // Two owners coordinated this write because the first did not reply. A read may see either dot alone.
        self.indeterminate +=
            usize::from(self.versions.iter().any(|observed| observed.write_id == version.origin.write_id));
        self.index_by_dot.insert(version.dot, index);
        self.versions.push(ObservedVersion {
            dot: version.dot,
            write_id: version.origin.write_id,
            hlc: version.hlc,
            precedence: version.precedence(),
            tombstone: is_delete(version),
            is_lww,
            replaceable: version.conflicts.replaceable,
            expires_at: version.lifetime.expires_at,
            keeps_expiry: version.lifetime.kept_since.is_some(),
            touches: BTreeSet::new(),
            fingerprint: version.fingerprint(),
            checksum: version.origin.checksum,
            context,
            replaced_by: Vec::new(),
            forgotten: false,
            end: end_of(version),
            extinct_at: None,
        });
    }

    /// Checks and records the expiry of a known version that has been touched. `cuts` contains the cut of the node that
    /// stores it in `state`, and `before` is that node's previous copy of the version.
    pub(crate) fn record_touch(
        &mut self,
        version: &Version,
        state: &Siblings,
        before: Option<&Version>,
        cuts: &RangeInclusive<Hlc>,
    ) -> Result<(), &'static str> {
        let observed = &mut self.versions[self.index_by_dot[&version.dot]];
        // A touch that finds a kept expiry passed leaves it as it is, and ranks it above itself.
        let is_confirmed = observed.keeps_expiry
            && version
                .lifetime
                .expires_at
                .time()
                .is_some_and(|end| Hlc::at(end) < version.lifetime.touched_at.max(*cuts.end()))
            && state.last_touch().is_some_and(|last| version.lifetime.touched_at > last.stamp)
            && observed.expiries().any(|(_, expiry)| expiry == version.lifetime.expires_at);
        if !observed.touches.insert((version.lifetime.touched_at, version.lifetime.expires_at)) || is_confirmed {
            return Ok(());
        }
        observed.end = observed.end.min(end_of(version));
        let stamp = |expiry: Expiry| expiry.time().map_or(Hlc::MAX, Hlc::at);
        let new = stamp(version.lifetime.expires_at);
        let predecessors = before.map_or(Hlc::ZERO, |before| before.lifetime.touched_at)..version.lifetime.touched_at;
        let was_live =
            |(touched_at, old): (Hlc, Expiry)| predecessors.contains(&touched_at) && stamp(old) >= *cuts.start();
        // The last touch applies unread until the node has purged `kept_since`, which follows the horizon.
        let may_be_unread = observed.keeps_expiry
            && (observed.hlc >= *cuts.start() || before.is_some_and(|before| before.lifetime.kept_since.is_some()));
        let may_be_raised = new <= *cuts.end() && self.requested_expiries.iter().any(|expiry| stamp(*expiry) < new);
        if !may_be_raised && !self.requested_expiries.contains(&version.lifetime.expires_at) {
            Err("no client has asked for that expiry")
        } else if new < *cuts.start() {
            Err("that is below the purge horizon")
        } else if may_be_unread || observed.expiries().any(was_live) {
            Ok(())
        } else {
            Err("no copy that the touch can have read was live at the purge horizon")
        }
    }

    /// Records the receipts of a copy.
    pub(crate) fn record_receipts(&mut self, state: &Siblings, horizon: Hlc) {
        for receipt in state.receipts().entries() {
            if let Some(stamp) = receipt.covered_at {
                self.closing_stamps.insert(stamp);
                self.closed_writes.insert(receipt.write_id);
            } else {
                self.open_receipts.entry((receipt.dot, receipt.write_id)).or_insert(*receipt);
            }
        }
        // One commit can close an old receipt and purge it, so that no record shows it closed.
        let may_be_closed = |(dot, _): &(Dot, WriteId), receipt: &mut Receipt| {
            receipt.stamp < horizon && state.has_replaced(*dot) && state.receipts().of(receipt.write_id).count() == 0
        };
        self.closed_writes
            .extend(self.open_receipts.extract_if(.., may_be_closed).map(|(_, receipt)| receipt.write_id));
    }

    /// Records a last-writer-wins version that lost to one in its coordinator's copy, `state`, and left only its dot.
    pub(crate) fn record_outranked(&mut self, state: &Siblings) {
        let is_lww = |version: &&Version| version.policy(self.initial_policy) == ConflictPolicy::LastWriterWins;
        let Some(winner) = state.versions().iter().find(is_lww) else { return };
        let Some(dot) = state.vector().iter().find(|dot| !self.index_by_dot.contains_key(dot)) else { return };
        let mut version = Version { dot, hlc: Hlc::ZERO, tombstone: false, ..winner.clone() };
        version.origin.write_id = UNKNOWN_WRITE;
        version.lifetime.expires_at = Expiry::NEVER;
        version.conflicts.replaceable = false;
        self.record(&version, WriteContext::infer(state));
    }

    /// Names the write of a dot from [`Self::record_outranked`]. Does nothing for any other dot.
    pub(crate) fn identify_outranked(&mut self, dot: Dot, write_id: WriteId, checksum: u64) {
        let observed = self.index_by_dot.get(&dot).map(|index| &mut self.versions[*index]);
        if let Some(observed) = observed.filter(|observed| observed.write_id == UNKNOWN_WRITE) {
            observed.write_id = write_id;
            observed.checksum = checksum;
        }
    }

    /// Returns the dot of a write in `required` whose value every read must return, if there is one. The value must not
    /// be deleted, expired or replaced. A write that got a second dot from a retry is skipped, because it may have been
    /// replaced under that dot.
    pub(crate) fn required_dot(&self, required: &VersionVector, clock_range: ClockRange) -> Option<Dot> {
        let has_one_dot = |of: &ObservedVersion| {
            self.versions.iter().filter(|observed| observed.write_id == of.write_id).count() == 1
        };
        let is_live =
            |observed: &ObservedVersion| !observed.tombstone && !observed.may_have_expired(clock_range.latest_expiry);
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

    /// Returns whether purging required a replaced version to be gone from all nodes before `time`.
    pub(crate) fn was_extinct_at(&self, dot: Dot, time: u64) -> bool {
        self.version(dot).and_then(|observed| observed.extinct_at).is_some_and(|since| since < time)
    }

    /// Updates an item's history for `horizon`, given one replica's `copy` of the item. Marks which versions a replica
    /// may now forget, and which must be gone from all nodes. Returns whether any version has just been marked as
    /// required to be gone.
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

    /// Returns whether the item's table is last-writer-wins for the entire run. A write then replaces every version
    /// that its coordinator sees, regardless of the client's context.
    pub(crate) fn is_always_lww(&self) -> bool {
        self.initial_policy == ConflictPolicy::LastWriterWins && !self.policy_changes
    }

    /// Returns the version vector of a stored record: an empty vector if there is no record, or `None` if it is
    /// corrupt.
    pub(crate) fn vector_of(&self, record: Option<&Bytes>) -> Option<VersionVector> {
        record.map_or(Some(VersionVector::new()), |record| Some(decode_verified(&self.address, record).ok()?.context()))
    }

    /// Returns the number of versions of the item observed so far.
    pub(crate) fn write_count(&self) -> usize {
        self.versions.len()
    }

    pub(crate) fn version(&self, dot: Dot) -> Option<&ObservedVersion> {
        self.index_by_dot.get(&dot).and_then(|index| self.versions.get(*index))
    }

    /// Checks that a strict overwrite replaced every write in `required`, the writes that were visible before it was
    /// sent.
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
                "{:?} with {} (write {}), a strict overwrite that did not replace {missed}, which was visible \
                 before the overwrite was sent",
                self.address, version.dot, version.origin.write_id
            )),
        }
    }

    /// Checks that a delayed retry of a write does not overwrite newer writes, meaning those that superseded the
    /// acknowledged first attempt, `first`.
    ///
    /// Two kinds of write are exempt:
    ///
    /// - The first `raced` writes in the item's history, which may have raced with the retry.
    /// - A write that some other write has already replaced, under any of its dots. The replacing write is checked
    ///   instead.
    pub(crate) fn check_late_retry(
        &self,
        version: &Version,
        state: &Siblings,
        first: Dot,
        raced: usize,
    ) -> Result<(), String> {
        let is_later_write = |observed: &&ObservedVersion| {
            observed.write_id != version.origin.write_id
                && observed.context.covers(first)
                && state.has_replaced(observed.dot)
        };
        let is_current = |of: &&ObservedVersion| {
            self.versions.iter().all(|version| version.write_id != of.write_id || version.replaced_by.is_empty())
        };
        match self.versions.iter().skip(raced).filter(is_later_write).find(is_current) {
            None => Ok(()),
            Some(lost) => Err(format!(
                "{:?} with the late retry {} in place of {} (write {}), which no client replaced and which \
                 superseded {first}, the acknowledged first attempt of write {}",
                self.address, version.dot, lost.dot, lost.write_id, version.origin.write_id
            )),
        }
    }

    /// Checks for false concurrency: no version in `stored_dots` may have replaced another, and at most one may be
    /// last-writer-wins.
    pub(crate) fn check_concurrency(&self, stored_dots: &[Dot]) -> Result<(), String> {
        let observed: Vec<&ObservedVersion> = stored_dots.iter().filter_map(|dot| self.version(*dot)).collect();
        let lww_versions = observed.iter().filter(|observed| observed.is_lww).count();
        if lww_versions > 1 {
            return Err(format!(
                "{:?} with {lww_versions} last-writer-wins versions; at most one is allowed",
                self.address
            ));
        }
        for by in &observed {
            // If the coordinator of an LWW write cannot find the client's previous write, it does not record that write
            // as replaced. Reads still return the newer one.
            let is_unknown_own_dot = |of: &ObservedVersion| by.is_lww && by.context.context.own == Some(of.dot);
            let replaced =
                |of: &&&ObservedVersion| of.dot != by.dot && by.context.covers(of.dot) && !is_unknown_own_dot(of);
            if let Some(of) = observed.iter().find(replaced) {
                return Err(format!(
                    "{:?} with {} (write {}) as a sibling of {} (write {}), whose client had seen and replaced it",
                    self.address, of.dot, of.write_id, by.dot, by.write_id
                ));
            }
        }
        Ok(())
    }

    /// Checks that duplicates have not dropped each other in a cycle: only purging can leave a copy without a version.
    pub(crate) fn check_survivor(&self, state: &Siblings, horizon: Hlc) -> Result<(), String> {
        let may_be_empty = self.policy_changes || self.versions.iter().any(|observed| observed.end < horizon);
        match state.versions().is_empty() && !state.vector().is_empty() && !may_be_empty {
            true => Err(format!("{:?} without any version, although nothing can have been purged", self.address)),
            false => Ok(()),
        }
    }

    /// Checks for false dominance: every dot that `vector` covers must be in `stored_dots`, replaced or purged.
    pub(crate) fn check_dominance(&self, vector: &VersionVector, stored_dots: &[Dot]) -> Result<(), String> {
        // The winner may have been purged since, or replaced by a sibling after a change of the table's policy.
        let was_present = |dot: Dot| {
            stored_dots.contains(&dot) || self.is_forgotten(dot) || self.policy_changes && vector.covers(dot)
        };
        let known = |observed: &&ObservedVersion| observed.is_lww && was_present(observed.dot);
        let winner = self.versions.iter().filter(known).map(|observed| observed.precedence).max();
        let lost_to_lww = |of: &ObservedVersion| of.is_lww && winner.is_some_and(|winner| winner > of.precedence);
        let dropped = |observed: &&ObservedVersion| {
            vector.covers(observed.dot) && !stored_dots.contains(&observed.dot) && !observed.forgotten
        };
        for observed in self.versions.iter().filter(dropped) {
            let known = |by: &usize| vector.covers(self.versions[*by].dot) || self.is_forgotten(self.versions[*by].dot);
            let replaced = observed.replaced_by.iter().any(known) || self.closed_writes.contains(&observed.write_id);
            if !replaced && !lost_to_lww(observed) {
                return Err(format!(
                    "{:?} without {} (write {}{}); the write was dropped: the version vector {vector:?} covers it, \
                     but covers no write that replaced it",
                    self.address,
                    observed.dot,
                    observed.write_id,
                    match (observed.tombstone, observed.is_lww) {
                        (true, _) => ", a delete",
                        (false, true) => ", last-writer-wins",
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
    version.tombstone && version.lifetime.expires_at == Expiry::NEVER
}

/// Returns the lowest timestamp in a replica's `copy` of an item that is not below `horizon`.
pub(crate) fn oldest_stamp(copy: &Siblings, horizon: Hlc) -> Hlc {
    let entries = copy.vector().entries().iter().map(|entry| entry.stamp);
    let versions = copy.versions().iter().flat_map(|version| [version.hlc, end_of(version)]);
    entries.chain(versions).filter(|stamp| *stamp >= horizon).min().unwrap_or(Hlc::MAX)
}

/// Returns the timestamp from which a version counts as deleted or expired, or `Hlc::MAX` if it never does.
fn end_of(version: &Version) -> Hlc {
    let expiry = version.lifetime.expires_at.time().map_or(Hlc::MAX, Hlc::at);
    if is_delete(version) { version.hlc } else { expiry.max(version.hlc) }
}
