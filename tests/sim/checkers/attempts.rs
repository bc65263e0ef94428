//! Checks each new version against the rules that keep late attempts harmless: checker 2, I3 (retries are idempotent).
//!
//! The black-box checker notices a broken rule only if a later write is undone. These checks need no such race.

use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::types::{Hlc, WallTime};
use quorate_protocol::version::{ConflictPolicy, Receipt, Siblings, Version};
use quorate_protocol::wire::WriteMode;

use super::history::ItemHistory;
use super::oracle::SentWrite;
use super::violation::{Checker, Violation};
use crate::cluster::SimCluster;

/// Checks the version that a process has just added to item `at`. `before` and `after` are its copies of the item.
pub(super) fn check_new_version(
    sim: &SimCluster,
    node_idx: u16,
    at: usize,
    version: &Version,
    [before, after]: [&Siblings; 2],
) -> Result<(), Violation> {
    let item = &sim.oracle.items[at];
    let write = &sim.oracle.writes[&version.origin.write_id];
    let Some(sent) = write.find_unique(version) else { return Ok(()) };
    let is_overwrite = sent.mode.reads_first() || version.policy(item.initial_policy) == ConflictPolicy::LastWriterWins;
    let needs_answers = sim.write_quorum().min(sim.options.r.into()) > 1;
    // A peer that stores an offer is the second node itself.
    let is_answered = sim.oracle.offerers.get(&version.dot).is_some_and(|offerer| *offerer != sim.identity(node_idx))
        || sim.nodes[usize::from(node_idx)].last_response_at >= sent.sent_at;
    let result = if is_overwrite && needs_answers && !is_answered {
        Err("no other node has answered its pre-read".to_owned())
    } else if version.origin.write_id.restore_start().is_some() {
        check_restore(sim, item, version, after)
    } else if is_overwrite {
        check_timestamp(sim, version, sent)
    } else {
        Ok(())
    };
    let before = sim.oracle.offer_bases.get(&version.dot).unwrap_or(before);
    result.and_then(|()| check_closing(item, sent, before, after)).map_err(|reason| {
        let node = node_idx + 1;
        let address = &item.address;
        let message =
            format!("n{node} added {} (write {}) to {address:?}, but {reason}", version.dot, version.origin.write_id);
        Violation::new(Checker::Siblings, message)
    })
}

/// Checks that a restoring put has no sibling from an application, and is stamped just above the cut or the item.
fn check_restore(sim: &SimCluster, item: &ItemHistory, version: &Version, after: &Siblings) -> Result<(), String> {
    if let Some(other) = after.versions().iter().find(|other| other.origin.write_id.restore_start().is_none()) {
        return Err(format!("it is a restoring put, and its coordinator had {}", other.dot));
    }
    let others = item.versions.iter().filter(|other| other.dot != version.dot);
    let limit = others.map(|other| other.hlc).fold(sim.purge.cut, Hlc::max).wall_time();
    match version.hlc.wall_time() > limit {
        true => Err(format!("it is a restoring put, and stamped after {limit:?}")),
        false => Ok(()),
    }
}

/// Checks that an overwrite has at least its arrival time if it is checked, and otherwise at most the time in its ID.
fn check_timestamp(sim: &SimCluster, version: &Version, sent: &SentWrite) -> Result<(), String> {
    let time = version.hlc.wall_time();
    if version.conflicts.replaceable {
        // An arrival time is derived from the monotonic clock, and can be rounded down.
        return match time.as_millis() + 1 < sent.clock_range.earliest.as_millis() {
            true => Err(format!("it is checked and stamped at {time:?}, before it was sent")),
            false => Ok(()),
        };
    }
    let id_time = version.origin.write_id.time();
    let is_plausible = Hlc::at(id_time).ahead_of(sim.clock_range().latest) <= HLC_AHEAD_MAX;
    let id_time = if is_plausible { id_time } else { WallTime::default() };
    let limit = id_time.max(sim.purge.cut.wall_time()).max(sent.context.hlc.wall_time());
    match time > limit {
        true => Err(format!("it is unchecked and stamped at {time:?}; its ID, context and the cut allow {limit:?}")),
        false => Ok(()),
    }
}

/// Checks that a put or delete has closed the receipts that its coordinator had for the versions that it replaces.
fn check_closing(item: &ItemHistory, sent: &SentWrite, before: &Siblings, after: &Siblings) -> Result<(), String> {
    let must_close = |receipt: &&Receipt| match sent.mode {
        WriteMode::Patch | WriteMode::Touch => false,
        WriteMode::Replace | WriteMode::DeleteCurrent => after.has_replaced(receipt.dot),
        WriteMode::Put | WriteMode::Delete => after.has_replaced(receipt.dot) && sent.context.covers(receipt.dot),
    };
    // One closed receipt drops all duplicates of a write, including those with receipts of their own or of a touch.
    let is_open = |receipt: &&Receipt| {
        let writes = item.version(receipt.dot).map(|version| version.write_id).into_iter().chain([receipt.write_id]);
        writes.flat_map(|write_id| after.receipts().of(write_id)).all(|receipt| receipt.covered_at.is_none())
    };
    let was_known = |receipt: &&Receipt| before.receipts().entries().contains(receipt);
    match after.receipts().entries().iter().filter(is_open).filter(must_close).find(was_known) {
        Some(receipt) => Err(format!("it left the receipt of the replaced version {} open", receipt.dot)),
        None => Ok(()),
    }
}

/// Checks that a stored record has no sibling whose receipt is closed, unless that sibling has closed another one.
pub(super) fn check_no_duplicate(item: &ItemHistory, node_idx: u16, stored: &Siblings) -> Result<(), Violation> {
    let receipts = stored.receipts();
    let is_duplicate = |version: &&Version| {
        version.policy(item.initial_policy) == ConflictPolicy::Siblings
            && receipts.of(version.origin.write_id).any(|receipt| receipt.covered_at.is_some())
            && receipts.entries().iter().all(|receipt| receipt.covered_at != Some(version.hlc))
    };
    let Some(Version { dot, origin, .. }) = stored.versions().iter().find(is_duplicate) else { return Ok(()) };
    let write_id = origin.write_id;
    let message =
        format!("n{} keeps {dot} in {:?}, but the receipt of {write_id} is closed", node_idx + 1, item.address);
    Err(Violation::new(Checker::Siblings, message))
}
