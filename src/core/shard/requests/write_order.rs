//! The timestamp of an attempt and the versions that it replaces, which keep a late attempt from undoing later writes.
//!
//! A client that gets no reply sends its write again, and the abandoned attempt can run at any later time. It must not
//! replace or outrank a write that began after the acknowledgment: I3 (retries are idempotent). Every attempt is
//! therefore placed at a time at which its write was still unacknowledged, and follows only what existed by then.
//!
//! An attempt is *checked* if its pre-read found no receipt on a quorum of owners. An acknowledged retry has left one,
//! so the write was unacknowledged when the attempt arrived. Any other attempt knows only that the write was
//! unacknowledged when its ID was generated.
//!
//! | Attempt                   | Time                     | Follows                                              |
//! |---------------------------|--------------------------|------------------------------------------------------|
//! | Checked                   | Its arrival              | What the pre-read found, and replaceable versions    |
//! | Unchecked                 | That of its ID           | The versions stamped up to that millisecond          |
//! | Unchecked, ID has no time | The cut                  | Nothing                                              |
//!
//! Every put replaces its context. An overwrite also replaces the versions that it follows, and a last-writer-wins put
//! outranks them. The timestamp is raised above these versions, but not above the rest of the item.
//!
//! # Hot keys
//!
//! The pre-reads of concurrent overwrites miss each other's versions. If each added a sibling, an item would hold one
//! value per writer. A checked attempt therefore also follows the *replaceable* versions, those of other checked
//! overwrites. If such a write began after the acknowledgment of this one, its own pre-read found the receipt. Items
//! are replicated whole, so the coordinator would have that receipt too, and would have recognized a retry.
//!
//! # Restoring puts
//!
//! A restore or import that does not replace marks its puts with [`WriteId::for_restore`]. Such a put must lose to the
//! writes of applications, whichever comes first:
//!
//! - The coordinator refuses it if the pre-read or the local copy has a version that the client has not seen, or a
//!   delete from after the start of the restore ([`WriteOrder::check_restore`]).
//! - It gets the lowest timestamp that is allowed, just above the cut and the item, and is replaceable. A write that
//!   the coordinator has missed therefore wins the join of a last-writer-wins table, and keeps its place in any other.
//!
//! # Limitations
//!
//! A restoring put outranks a write from before the cut that is still in a hint or on fewer than W owners.
//!
//! The client's clock orders an unchecked attempt, and the clock of most members a checked one. In a last-writer-wins
//! table or a record, a late attempt can win by as much as that clock is ahead.

use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::types::{ConflictPolicy, Hlc, WallTime, WriteId};
use quorate_protocol::version::{Receipt, Siblings, Version, VersionVector};
use quorate_protocol::wire::{Failure, FailureCode, WriteMode};

use super::lww::next_timestamp;
use super::operation::PutState;
use super::write::above_cut;
use crate::env::{InjectedBug, ShardEnv};
use crate::local::ShardContext;

/// The position of one attempt among the other writes of its item.
pub(super) struct WriteOrder<'a> {
    env: &'a ShardEnv,
    put: &'a PutState,
    policy: ConflictPolicy,
    time: WallTime,
    predecessors: Predecessors<'a>,
}

/// The versions that an attempt follows, apart from its context.
enum Predecessors<'a> {
    /// The attempt is checked. It follows the versions that the vector covers, and replaceable ones.
    Read(&'a VersionVector),
    /// The versions whose timestamps are not in a later millisecond than the attempt's.
    Older,
    None,
}

impl<'a> WriteOrder<'a> {
    /// Places an attempt that has finished its reads.
    ///
    /// Fails if the attempt has no time although its timestamp would decide whether it takes effect.
    pub(super) fn new(
        cx: &'a ShardContext<'_>,
        put: &'a PutState,
        mut arrival: WallTime,
        policy: ConflictPolicy,
    ) -> Result<Self, Failure> {
        let env = cx.env();
        let write_id = put.request.write_id;
        let pre_read = put.stage.checked_pre_read();
        let mut id_time = id_time(cx, write_id).map(|time| time.min(arrival));
        let mut is_restore = put.restore_start().is_some();
        if env.has_bug(InjectedBug::StampRestoreAtArrival) {
            is_restore = false;
        }
        if env.has_bug(InjectedBug::StampCheckedWithIdTime) {
            arrival = id_time.unwrap_or(arrival);
        }
        if env.has_bug(InjectedBug::StampUncheckedAtArrival) {
            id_time = Some(arrival);
        }
        let (time, predecessors) = match (pre_read, id_time) {
            _ if is_restore => (env.purge.cut.wall_time(), Predecessors::None),
            (Some(pre_read), _) => (arrival, Predecessors::Read(&pre_read.found)),
            (None, Some(time)) => (time, Predecessors::Older),
            (None, None) if needs_time(cx, put, policy) => {
                let message = format!(
                    "cannot order the write: too few owners replied, and write ID {write_id} does not begin with the \
                     current time; this attempt wrote nothing; retry later, or use a UUIDv7 and check the client's \
                     clock"
                );
                return Err(Failure::new(FailureCode::QuorumNotMet, message));
            }
            (None, None) => (env.purge.cut.wall_time(), Predecessors::None),
        };
        Ok(Self { env, put, policy, time: above_cut(cx, time), predecessors })
    }

    fn follows(&self, version: &Version) -> bool {
        if self.env.has_bug(InjectedBug::UncheckedFollowsAll) && !matches!(self.predecessors, Predecessors::Read(_)) {
            return true;
        }
        match self.predecessors {
            Predecessors::Read(found) => {
                // A value survives a concurrent delete. Sets rely on this to let an addition win over a removal.
                let is_spared =
                    self.put.request.mode.is_delete() && !version.tombstone && self.policy == ConflictPolicy::Siblings;
                found.covers(version.dot) || version.conflicts.replaceable && !is_spared
            }
            Predecessors::Older => version.hlc.wall_time() <= self.time,
            Predecessors::None => false,
        }
    }

    /// Returns whether the attempt removes `version` from the item, whatever the timestamps.
    pub(super) fn replaces(&self, version: &Version) -> bool {
        if self.env.has_bug(InjectedBug::DeleteSkipsExpired) && version.lifetime.expires_at.is_expired(self.time) {
            return self.put.context.covers(version.dot);
        }
        self.put.context.covers(version.dot) || self.put.request.mode.reads_first() && self.follows(version)
    }

    /// Returns whether the attempt replaces a version of `item` that neither its client nor its pre-read has seen.
    pub(super) fn replaces_concurrent(&self, item: &Siblings) -> bool {
        let Predecessors::Read(found) = self.predecessors else { return false };
        let is_unseen = |version: &Version| !found.covers(version.dot) && !self.put.context.covers(version.dot);
        item.versions().iter().any(|version| is_unseen(version) && self.replaces(version))
    }

    /// Fails if this is a restoring put and `item` has a version to which it must lose.
    pub(super) fn check_restore(&self, item: &Siblings, now: WallTime) -> Result<(), Failure> {
        if self.env.has_bug(InjectedBug::RestoreOverLiveVersions) {
            return Ok(());
        }
        let Some(start) = self.put.restore_start() else { return Ok(()) };
        // An earlier run may have written some siblings of the item.
        let is_restored = |version: &Version| match self.policy {
            ConflictPolicy::Siblings => version.origin.preserved_time.is_some(),
            ConflictPolicy::LastWriterWins => version.origin.write_id.restore_start() == Some(start),
        };
        // A timestamp from a wrong clock does not tell when the item was deleted.
        let is_new_delete = |version: &Version| {
            version.tombstone && version.hlc >= Hlc::at(start) && version.hlc.ahead_of(now) <= HLC_AHEAD_MAX
        };
        let wins = |version: &Version| {
            !is_restored(version) && (!self.put.context.covers(version.dot) || is_new_delete(version))
        };
        if item.versions().iter().any(wins) {
            let message = "the item was written or deleted during the restore or import; nothing was written";
            return Err(Failure::new(FailureCode::Conflict, message));
        }
        Ok(())
    }

    /// Returns the timestamp of the attempt's version.
    pub(super) fn timestamp(&self, item: &Siblings) -> Result<Hlc, Failure> {
        let is_outranked = |version: &&Version| {
            if self.env.has_bug(InjectedBug::StampAboveItem) {
                return true;
            }
            self.replaces(version)
                || self.put.restore_start().is_some()
                || self.policy == ConflictPolicy::LastWriterWins && self.follows(version)
        };
        let outranked = item.versions().iter().filter(is_outranked).map(|version| version.hlc);
        // A concurrent record update may have replaced a version that was found, and still carry its attributes.
        let mut found = match self.put.stage.checked_pre_read() {
            Some(pre_read) if self.put.is_overwrite(self.policy) => Some(pre_read.latest),
            _ => None,
        };
        if self.env.has_bug(InjectedBug::StampBelowPreRead) {
            found = None;
        }
        let latest = outranked.chain(found).fold(self.put.context.hlc, Hlc::max);
        next_timestamp(self.time, latest, self.policy)
    }

    /// Returns the latest write time that a delete with the timestamp `hlc` has seen, in its context, its pre-read or
    /// `item`.
    ///
    /// `hlc` itself would also remove the acknowledged changes that a delete with an old context has never seen.
    pub(super) fn seen_until(&self, item: &Siblings, hlc: Hlc) -> Hlc {
        if self.env.has_bug(InjectedBug::DeleteUntilOwnTime) {
            return hlc;
        }
        let replaced = item.versions().iter().filter(|version| self.replaces(version)).map(Version::latest_write);
        if self.env.has_bug(InjectedBug::DeleteForgetsReplaced) {
            return replaced.max().unwrap_or_default();
        }
        let pre_read = if self.put.request.mode.reads_first() { self.put.stage.checked_pre_read() } else { None };
        replaced.chain(pre_read.map(|pre_read| pre_read.latest_write)).fold(self.put.context.latest_write(), Hlc::max)
    }

    /// Returns whether concurrent overwrites may replace the attempt's version.
    pub(super) fn is_replaceable(&self) -> bool {
        let is_checked = self.put.stage.checked_pre_read().is_some();
        let is_overwrite_or_restore = self.put.is_overwrite(self.policy) || self.put.restore_start().is_some();
        if self.env.has_bug(InjectedBug::ReplaceableWithContext) {
            return is_checked;
        }
        if self.env.has_bug(InjectedBug::ReplaceableWithoutQuorum) {
            return is_overwrite_or_restore;
        }
        is_overwrite_or_restore && is_checked
    }
}

/// Returns whether a put closes a receipt whose version has been replaced, or raises the time of a closed one.
pub(super) fn closes_receipt(env: &ShardEnv, put: &PutState, receipt: &Receipt) -> bool {
    if env.has_bug(InjectedBug::KeepReceiptsOpen) {
        return false;
    }
    if env.has_bug(InjectedBug::PatchClosesReceipts) && put.request.mode == WriteMode::Patch {
        return put.context.covers(receipt.dot);
    }
    match put.request.mode {
        WriteMode::Replace | WriteMode::DeleteCurrent => true,
        WriteMode::Touch => false,
        // The duplicate of an update can hold the only copy of a change that it has read and replaced.
        WriteMode::Patch if receipt.covered_at.is_none() => false,
        WriteMode::Put | WriteMode::Delete | WriteMode::Patch => put.context.covers(receipt.dot),
    }
}

/// Returns whether the timestamp of a put may decide whether it takes effect, so that the cut cannot serve as one.
///
/// An overwrite may be of a record or a cell. The data models make those strict if their ID has no time at all.
fn needs_time(cx: &ShardContext<'_>, put: &PutState, policy: ConflictPolicy) -> bool {
    let write_id = put.request.write_id;
    let had_time = write_id.created_at().or_else(|| write_id.recent_time(present(cx))).is_some();
    policy == ConflictPolicy::LastWriterWins
        || put.request.mode == WriteMode::Patch
        || put.request.mode == WriteMode::Replace && had_time
}

/// Returns the time in a write ID, unless it is before the cut or too far from the present.
pub(super) fn id_time(cx: &ShardContext<'_>, write_id: WriteId) -> Option<WallTime> {
    write_id.recent_time(present(cx)).filter(|time| *time >= cx.env().purge.cut.wall_time())
}

fn present(cx: &ShardContext<'_>) -> WallTime {
    above_cut(cx, cx.env().corrected_wall_time(cx.now()))
}
