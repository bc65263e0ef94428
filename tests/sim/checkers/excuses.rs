//! The limits of the guarantees (`src/docs/guide/consistency.md`) for which the checks of client histories allow.
//!
//! A history is first checked as if there were no limits. If it fails, the checker grants one [`Excuse`] after another,
//! each only to the writes that meet its conditions, and counts the one that makes the history pass. Only this step
//! inspects the cluster, and `--no-excuses` skips it.
//!
//! Times are virtual microseconds.

use quorate_history::Exception;
use quorate_protocol::types::limits::RECEIPTS_MAX;
use quorate_protocol::types::{Strictness, WallTime, WriteId};

use super::history::ObservedVersion;
use crate::cluster::SimCluster;
use crate::node::WALL_START_MS;

/// A documented limit that can explain a result that the guarantees would otherwise rule out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Excuse {
    /// A write took effect twice before it was acknowledged.
    RepeatedEffect,
    /// A sloppy write reached a majority of the owners, although its read had not.
    UncheckedWrite,
    /// A late attempt outranked a later write by no more than the nodes' clocks differ.
    NodeClock,
    /// The time in a write ID ordered an unchecked attempt or the repeat of a cell, and some clock was wrong.
    ClientClock,
    /// A duplicate stayed as a sibling, because it had itself closed a receipt and its timestamp was ahead.
    ClosingDuplicate,
    /// A cell was deleted before its retry left a receipt. Later deletes of the row do not list it, or close it.
    UnlistedCell,
    /// The item has had more repeats than it keeps receipts.
    EvictedReceipt,
    /// A client used one write ID for different writes.
    ReusedId,
}

/// A write as its client knows it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientWrite {
    pub(crate) write_id: WriteId,
    pub(crate) strictness: Strictness,
    pub(crate) kind: WriteKind,
    pub(crate) began: u64,
    /// The time of the reply, if it listed a majority of the owners.
    pub(crate) acked: Option<u64>,
    /// Whether the client has sent an attempt as a repeat.
    pub(crate) is_repeated: bool,
    /// Whether the client has used the ID for another write too.
    pub(crate) is_reused: bool,
}

/// The way in which a write is ordered among the others of its item or column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteKind {
    /// It replaces the versions that it or its client has read.
    Replacement,
    /// It is a put or delete in a table that may use last-writer-wins, so timestamps order it.
    LastWriterWins,
    /// It is an update of a record, so timestamps order it among the other updates.
    RecordUpdate,
    /// It is a delete of a record, so the timestamps that it has seen order it among the updates.
    RecordDelete,
    /// It is a touch of a record, which creates no version.
    Touch,
    /// It replaces the cell of a column with one version.
    OnlyCell,
    /// It adds a cell to a column with several versions, at the time in its ID.
    Cell,
}

impl Excuse {
    /// All excuses, in the order of their discriminants. They are tried in this order.
    pub const ALL: [Self; 8] = [
        Self::RepeatedEffect,
        Self::UncheckedWrite,
        Self::NodeClock,
        Self::ClientClock,
        Self::ClosingDuplicate,
        Self::UnlistedCell,
        Self::EvictedReceipt,
        Self::ReusedId,
    ];

    /// Returns the excuses that a run may grant.
    pub(super) fn allowed(sim: &SimCluster) -> &'static [Self] {
        if sim.options.no_excuses { &[] } else { &Self::ALL }
    }

    /// Returns the exceptions that this excuse grants to `write`. `all` are the writes of the same history.
    pub(super) fn exceptions(self, sim: &SimCluster, write: &ClientWrite, all: &[ClientWrite]) -> Vec<Exception> {
        let Some(item) = sim.oracle.writes.get(&write.write_id).map(|written| &sim.oracle.items[written.item]) else {
            return Vec::new();
        };
        let versions = || item.versions.iter().filter(|version| version.write_id == write.write_id);
        let has_duplicates = versions().count() > 1;
        let is_sloppy = write.strictness == Strictness::Sloppy;
        // Only the version of an overwrite shows that its attempt was checked.
        let may_be_unchecked = (is_sloppy || write.kind == WriteKind::RecordUpdate)
            && (versions().next().is_none() || versions().any(|version| !version.replaceable));
        // Timestamps within one millisecond need not be in the order of real time.
        let node_error = (timestamp_error_ms(sim) + 1) * 1_000;
        let id_time = write.write_id.created_at().map(WallTime::as_millis);
        let id_time = id_time.map(|time| time.saturating_sub(WALL_START_MS.cast_unsigned()) * 1_000);
        // The time in an ID is capped by the arrival, which the slowest clock may have measured.
        let earliest = id_time.map(|time| time.min(write.began.saturating_sub(node_error)));
        let ordered_from = earliest.map(|time| Exception::OrderedFrom(time.saturating_sub(node_error)));
        let grants = match self {
            Self::RepeatedEffect if write.kind == WriteKind::Touch => {
                vec![(write.is_repeated || was_forwarded(sim, write.write_id)).then_some(Exception::Repeated)]
            }
            Self::RepeatedEffect => vec![has_duplicates.then_some(Exception::Repeated)],
            Self::UncheckedWrite => vec![(is_sloppy && may_be_unchecked).then_some(Exception::Unchecked)],
            Self::NodeClock => {
                let is_stamped =
                    matches!(write.kind, WriteKind::LastWriterWins | WriteKind::RecordUpdate | WriteKind::RecordDelete);
                let acked = write.acked.filter(|_| has_duplicates && is_stamped);
                vec![acked.map(|acked| Exception::OrderedUntil(acked + 2 * node_error))]
            }
            // A repeat keeps the time of its ID, even if the column has a later cell.
            Self::ClientClock if write.kind == WriteKind::Cell => {
                let later = all.iter().filter(|other| other.write_id.time() >= write.write_id.time());
                let first_later = later.filter_map(|other| other.acked).min();
                vec![first_later.filter(|_| write.is_repeated).map(Exception::OrderedFrom)]
            }
            Self::ClientClock if may_be_unchecked => vec![
                id_time.filter(|_| has_duplicates).map(|time| Exception::OrderedUntil(time + node_error)),
                ordered_from.filter(|_| write.kind == WriteKind::LastWriterWins),
            ],
            Self::ClientClock => Vec::new(),
            Self::ClosingDuplicate => {
                // The write that closes the duplicate's receipt may be stamped by the slowest clock of any node.
                let lag = node_error - 1_000;
                let stays = |version: &ObservedVersion| {
                    write.acked.is_some_and(|acked| is_stamped_after(version, acked, lag))
                        && item.closing_stamps.contains(&version.hlc)
                };
                vec![(has_duplicates && versions().any(stays)).then_some(Exception::Unacknowledged)]
            }
            Self::UnlistedCell => {
                let was_deleted =
                    |version: &ObservedVersion| version.replaced_by.iter().any(|by| item.versions[*by].tombstone);
                let is_cell = matches!(write.kind, WriteKind::Cell | WriteKind::OnlyCell);
                let is_open = !item.closed_writes.contains(&write.write_id);
                vec![
                    (is_cell && has_duplicates && is_open && versions().any(was_deleted))
                        .then_some(Exception::Unacknowledged),
                ]
            }
            Self::EvictedReceipt => {
                let is_repeated = |write: &&ClientWrite| write.is_repeated || was_forwarded(sim, write.write_id);
                let may_be_evicted = has_duplicates && all.iter().filter(is_repeated).count() > RECEIPTS_MAX;
                vec![may_be_evicted.then_some(Exception::Unacknowledged)]
            }
            Self::ReusedId => vec![write.is_reused.then_some(Exception::Unacknowledged)],
        };
        grants.into_iter().flatten().collect()
    }
}

/// Returns the most by which the clock of a node's timestamps is off. Two right clocks correct a single wrong one.
fn timestamp_error_ms(sim: &SimCluster) -> u64 {
    let nemesis = &sim.options.nemesis;
    // With fewer than three members, a node may be alone in setting the cut.
    let is_outvoted = nemesis.only_wrong_clock.is_some() && sim.options.nodes >= 3 && !sim.options.has_rebalancing();
    let error = sim.clock_range().latest.as_millis() - sim.wall_clock();
    if is_outvoted { error - nemesis.clock_skew_ms_max / 2 } else { error }
}

/// Returns whether a version's timestamp is no earlier than the millisecond of `time` on a clock that is `lag` behind.
fn is_stamped_after(version: &ObservedVersion, time: u64, lag: u64) -> bool {
    version.hlc.wall_time().as_millis() + lag / 1_000 >= WALL_START_MS.cast_unsigned() + time / 1_000
}

/// Returns whether a write has reached several nodes, so that a forwarding node may have sent a repeat.
pub(super) fn was_forwarded(sim: &SimCluster, write_id: WriteId) -> bool {
    sim.oracle.writes.get(&write_id).is_some_and(|write| write.coordinators.len() > 1)
}
