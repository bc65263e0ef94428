//! The pre-read: a quorum read that finds the versions that a put replaces, and any earlier attempt of its write.
//!
//! The coordinator asks R owners, itself included, for their copy of the item and for earlier uses of the write ID.
//! [`needs_pre_read`] lists the puts that do this, unless an offer takes its place (see `offer`).
//!
//! | Result of the pre-read        | Outcome                                                                        |
//! |-------------------------------|--------------------------------------------------------------------------------|
//! | An owner knows the write      | The put is a retry and gets the result of its first attempt (`idempotency`).   |
//! | A quorum does not know it     | The attempt is *checked*, and may replace what was read (`write_order`).       |
//! | No quorum, but enough answers | A sloppy put continues *unchecked*, unless it deletes the current value.       |
//! | Anything else                 | The attempt fails, and stores nothing.                                         |
//!
//! Unreachable owners therefore do not block a sloppy put. If they are unresponsive but not known to be down, it
//! continues after a short wait ([`set_pre_read_deadline`]), once a witness agrees (see `witness`). A coordinator that
//! is cut off stores nothing, because its copy would appear long after the client has retried elsewhere
//! ([`has_enough_answers`]).
//!
//! # Concurrent attempts
//!
//! An owner may answer this attempt's pre-read before it receives another attempt of the same write, while a later
//! reply or the local copy already has a write that followed that other attempt. Such a version must not be replaced.
//! The coordinator therefore reads once more if it has found a version that one of the replies did not know
//! ([`is_pre_read_stale`]). The second pre-read begins after that version was written, so it finds the receipt.

use core::time::Duration;

use bytes::Bytes;
use quorate_protocol::formats::GatedFix;
use quorate_protocol::version::{ConflictPolicy, Siblings};
use quorate_protocol::wire::{Failure, FailureCode, Frame, Header, Kind, PreReadRequest, ReadRequest, WriteMode};

use super::operation::{ClientRequest, Operation, PutState, ReadPurpose, ReadState};
use super::replicate::Replicator;
use super::timers::TimerKind;
use super::write_order::id_time;
use crate::env::{InjectedBug, remaining_ms};
use crate::local::{ReadNeed, ShardContext};
use crate::quorum::{Slot, SlotSet};

/// The timeout of the pre-read, as a multiple of the timeout for a replica write. The read may have to wait for the
/// disk.
const PRE_READ_TIMEOUT_FACTOR: u32 = 2;
/// Caps the timeout of the pre-read at a quarter of the remaining time. The read can wait twice, and half of the time
/// is reserved for replication.
const PRE_READ_BUDGET_DIVISOR: u32 = 4;
/// Minimum timeout of the pre-read.
const PRE_READ_TIMEOUT_MIN: Duration = Duration::from_millis(1);

/// Returns whether a put needs a pre-read. The first attempt of a put with a context or of a sibling usually does not.
pub(super) fn needs_pre_read(cx: &ShardContext<'_>, put: &PutState, policy: ConflictPolicy) -> bool {
    let request = &put.request;
    if cx.env().has_bug(InjectedBug::TouchWithoutPreRead) && request.mode == WriteMode::Touch {
        return false;
    }
    let needs_receipts = match request.mode {
        // An update closes no receipt. It has no token if it failed to read the record, and must then not write alone.
        WriteMode::Patch => request.token.is_empty(),
        _ => put.context.has_open_receipt,
    };
    put.is_overwrite(policy)
        || put.restore_start().is_some()
        || request.mode == WriteMode::Touch
        || put.is_repeat
        || needs_receipts
        || id_time(cx, request.write_id).is_none()
}

/// Sets the time at which a sloppy-quorum put stops waiting for replies to its pre-read.
///
/// When the timer fires, `ReadCoordinator::on_pre_read_timeout` contacts all remaining replicas and waits once more.
/// After that, the put continues as soon as it has enough answers. Does nothing for a strict put or a delete of the
/// current value, because both require a read quorum.
pub(super) fn set_pre_read_deadline(replicator: &mut Replicator, cx: &ShardContext<'_>, id: u64) {
    let Some(operation) = replicator.operation(id).filter(|operation| can_skip_read_quorum(operation)) else { return };
    let Some(contacted) = operation.read.as_ref().map(|read| read.contacted) else { return };
    let deadline = cx.now().instant.after(pre_read_timeout(cx, operation, contacted));
    if let Some(read) = &mut operation.read {
        read.pre_read_deadline = Some(deadline);
    }
    replicator.in_flight.set_timer(deadline, id, TimerKind::Hedge);
}

/// Returns the time for which a pre-read or an offer waits for the `contacted` owners.
pub(super) fn pre_read_timeout(cx: &ShardContext<'_>, operation: &Operation, contacted: SlotSet) -> Duration {
    let timeout = operation
        .remote_slots()
        .filter(|slot| contacted.contains(*slot))
        .map(|slot| cx.env().fallback_delay(operation.owners.peer(slot), PRE_READ_TIMEOUT_FACTOR, cx.now().instant))
        .max()
        .map(|timeout| timeout.max(cx.env().peers.latency.timeout_min()));
    // The timeout must not be zero. The timer is set again for as long as the local read is pending, so a timer that
    // is due immediately would loop forever.
    timeout.unwrap_or_default().min(pre_read_time_max(cx, operation)).max(PRE_READ_TIMEOUT_MIN)
}

/// Returns the part of the remaining time that one wait of a pre-read may take.
pub(super) fn pre_read_time_max(cx: &ShardContext<'_>, operation: &Operation) -> Duration {
    Duration::from_millis(u64::from(remaining_ms(cx.now(), operation.deadline))) / PRE_READ_BUDGET_DIVISOR
}

/// Encodes a read request for a replica. A read that checks whether a put is a retry also carries the put's write ID.
pub(super) fn encode_read_request(
    purpose: ReadPurpose,
    request: &ClientRequest,
    header: Header,
    read: ReadRequest,
) -> Bytes {
    match (purpose, request) {
        (ReadPurpose::PreRead, ClientRequest::Put(put)) => {
            let header = Header { kind: Kind::PreRead.as_u8(), ..header };
            let pre_read = PreReadRequest { write_id: put.request.write_id, read };
            Frame::encode(header, &pre_read)
        }
        _ => Frame::encode(header, &read),
    }
}

/// Returns whether the operation is a put that may continue if its preceding read of the versions to replace does not
/// reach a quorum.
pub(super) fn can_skip_read_quorum(operation: &Operation) -> bool {
    operation.consistency.is_sloppy()
        && matches!(&operation.request, ClientRequest::Put(put) if put.request.mode != WriteMode::DeleteCurrent)
}

/// Returns whether W nodes have answered a pre-read, so that the put is likely to reach its quorum.
pub(super) fn has_enough_answers(cx: &ShardContext<'_>, operation: &Operation) -> bool {
    if cx.env().has_bug(InjectedBug::WriteAlone) {
        return true;
    }
    operation.read.as_ref().is_some_and(|read| read.answers() >= operation.required())
}

/// Rejects an update that could not read its record, if a quorum of owners has answered its pre-read.
///
/// Such an update does not know the record's expiry. As in a strict table, its client reads again after the conflict.
pub(super) fn validate_blind_update(cx: &ShardContext<'_>, put: &PutState) -> Result<(), Failure> {
    if cx.env().has_bug(InjectedBug::BlindUpdateWithQuorum) {
        return Ok(());
    }
    let request = &put.request;
    let is_blind = request.mode == WriteMode::Patch && request.token.is_empty() && request.consistency.is_sloppy();
    if is_blind && put.stage.checked_pre_read().is_some() && cx.env().view.formats.enables(GatedFix::Witness) {
        let message = "cannot update a record without reading it while a quorum of its owners is reachable; retry";
        return Err(Failure::new(FailureCode::Conflict, message));
    }
    Ok(())
}

/// Returns whether a put must run its pre-read, or run it again, before it is applied.
pub(super) fn is_pre_read_stale(cx: &ShardContext<'_>, put: &PutState, policy: ConflictPolicy) -> bool {
    // The table's policy or the cut may have changed since the put arrived.
    let Some(pre_read) = put.stage.pre_read() else { return needs_pre_read(cx, put, policy) };
    if cx.env().has_bug(InjectedBug::UseStalePreRead) {
        return false;
    }
    if !pre_read.is_checked {
        return false;
    }
    // A new cut can raise the timestamp above those of writes that began after the replies.
    let is_cut_raised = put.pre_read_epoch != cx.env().purge.epoch;
    is_cut_raised || put.is_overwrite(policy) && pre_read.has_unconfirmed
}

/// Returns the result of a read as an item that has all of its values, unless the put needs none.
///
/// This is normally the merge of all replies. If some version arrived only as a header and its value was not fetched,
/// the merge cannot be stored, so this function returns the local copy alone.
pub(super) fn complete_item(read: &ReadState, local_slot: Slot, need: ReadNeed) -> Siblings {
    match read.has_values(need) {
        true => read.quorum.merged().clone(),
        false => read.quorum.copy_of(local_slot).cloned().unwrap_or_default(),
    }
}
