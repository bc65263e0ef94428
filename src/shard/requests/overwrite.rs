//! The pre-read: a quorum read that runs before a put that would otherwise overwrite data blindly.
//!
//! A put in mode `Replace` or `DeleteCurrent` replaces "the current value" instead of the versions in a context. The
//! coordinator finds that value by asking R owners, itself included, for two things: their copy of the item, and any
//! earlier use of the put's write ID.
//!
//! | Result of the pre-read      | Outcome                                                                          |
//! |-----------------------------|----------------------------------------------------------------------------------|
//! | An owner knows the write    | The put is a retry and gets the result of its first attempt (see `idempotency`). |
//! | No owner knows the write    | The put replaces all that was read, and concurrent overwrites (see "Hot keys").  |
//! | No quorum, sloppy put       | The put replaces what could be read. Other versions become siblings.             |
//! | No quorum otherwise         | The request fails, because it would be unclear which versions it had replaced.   |
//!
//! Unreachable owners therefore do not block a sloppy put, and versions that only they hold are not lost. If owners are
//! unresponsive but not known to be down, it continues after a short wait ([`set_pre_read_deadline`]).
//!
//! # Why the write ID is checked
//!
//! Suppose that a client writes A and then B, and a delayed attempt of A reaches an owner that missed the other one.
//! That owner would read B and replace it with A, losing an acknowledged write. However, A was attempted twice, so it
//! was acknowledged with a receipt on W owners. Given R + W > N, the pre-read finds that receipt, which upholds I3
//! (retries are idempotent).
//!
//! In a last-writer-wins table, a delayed attempt would get the newest timestamp and win regardless of its context.
//! Every put to such a table therefore runs a pre-read. So does every repeat, to find a first attempt whose reply was
//! lost. If these puts have a context of their own, they keep it.
//!
//! # Concurrent attempts
//!
//! Two attempts of one write can run at the same time, because a client or a forwarding node that waits too long tries
//! another owner. An owner may then answer this attempt's pre-read before it receives the other attempt, while a later
//! reply or the local copy already contains a write that followed the other attempt. This attempt would replace that
//! newer write without noticing that it is a retry.
//!
//! The coordinator therefore repeats the pre-read if the put would replace a version that one of the replies did not
//! know ([`is_pre_read_stale`]). The repeated pre-read only checks the write ID and does not extend the context. A
//! last-writer-wins put, however, also wins over versions that arrived in the meantime, so the repeated pre-read can be
//! stale as well. It is repeated again only if it was slow. Otherwise a put to a frequently written key would never
//! finish.
//!
//! # Hot keys
//!
//! The pre-reads of concurrent overwrites miss each other's versions. If each added a sibling, an item would hold one
//! value per writer, and every put would store and replicate them all. An overwrite therefore also replaces the
//! *replaceable* versions that are in the coordinator's copy when it is applied (`PutState::replaces_concurrent`). That
//! leaves one value per coordinator, and each put keeps its own dot, quorum and deadline.
//!
//! A version is replaceable if its write had no context or was last-writer-wins, and its pre-read reached a quorum of
//! owners ([`is_replaceable`]). Replacing it needs no repeated pre-read. If it followed another attempt of this put,
//! its own pre-read found that attempt's receipt. Items are replicated whole, so the receipt is in every copy that has
//! the version, and the coordinator recognizes this put as a retry.
//!
//! The argument fails for the repeat of a write with a generated ID, whose first attempt left no receipt. Such a put
//! replaces only what its pre-read found.
//!
//! A version also lacks the receipt if it was concurrent with the other attempt, or if that attempt was acknowledged by
//! too few owners. A put that is old enough to have been retried therefore repeats its pre-read once anyway
//! ([`recheck_if_delayed`]).
//!
//! # Limitations
//!
//! In these cases a retry is applied as a new write and replaces the writes made since its first attempt:
//!
//! - The first attempt missed its quorum and none of the queried owners has it. The effect is that of one slow write.
//! - The write ID is no longer known (see `idempotency`).
//! - The put is sloppy, and its pre-read does not reach a quorum.
//! - In a last-writer-wins table, another attempt is acknowledged and then overwritten during a repeated pre-read that
//!   completes within the normal read latency, and the receipt does not arrive with the overwrite.

use core::time::Duration;

use bytes::Bytes;
use quorate_protocol::version::{CausalContext, ConflictPolicy, Siblings};
use quorate_protocol::wire::{Frame, Header, Kind, PreReadRequest, ReadRequest, WriteMode};

use super::forward::FORWARD_TIMEOUT_MIN;
use super::operation::{ClientRequest, Operation, PutStage, PutState, ReadPurpose, ReadState};
use super::replicate::Replicator;
use super::timers::TimerKind;
use super::validate::validate_item_limits;
use crate::env::{InjectedBug, remaining_ms};
use crate::local::ShardContext;
use crate::quorum::Slot;

/// The timeout of the pre-read, as a multiple of the timeout for a replica write. The read may have to wait for the
/// disk.
const PRE_READ_TIMEOUT_FACTOR: u32 = 2;
/// Caps the timeout of the pre-read at a quarter of the remaining time. The read can wait twice, and half of the time
/// is reserved for replication.
const PRE_READ_BUDGET_DIVISOR: u32 = 4;
/// Minimum timeout of the pre-read.
const PRE_READ_TIMEOUT_MIN: Duration = Duration::from_millis(1);

/// Sets the time at which a sloppy-quorum put stops waiting for replies to its pre-read.
///
/// When the timer fires, `ReadCoordinator::on_pre_read_timeout` contacts all remaining replicas and waits once more.
/// After that, the put continues with the replies it has. Does nothing for a strict put or a delete of the current
/// value, because both require a read quorum.
pub(super) fn set_pre_read_deadline(replicator: &mut Replicator, cx: &ShardContext<'_>, id: u64) {
    let Some(operation) = replicator.operation(id).filter(|operation| can_skip_read_quorum(operation)) else { return };
    let (owners, remote_slots) = (operation.owners, operation.remote_slots());
    let remaining = Duration::from_millis(u64::from(remaining_ms(cx.now(), operation.deadline)));
    let Some(read) = &mut operation.read else { return };
    let contacted = remote_slots.filter(|slot| read.contacted.contains(*slot));
    let timeout = contacted
        .map(|slot| cx.env().peers.fallback_delay(owners.peer(slot), PRE_READ_TIMEOUT_FACTOR, cx.now().instant))
        .max()
        .map(|timeout| timeout.max(cx.env().peers.latency.timeout_min()));
    // The timeout must not be zero. The timer is set again for as long as the local read is pending, so a timer that
    // is due immediately would loop forever.
    let deadline = cx
        .now()
        .instant
        .after(timeout.unwrap_or_default().min(remaining / PRE_READ_BUDGET_DIVISOR).max(PRE_READ_TIMEOUT_MIN));
    read.pre_read_deadline = Some(deadline);
    replicator.in_flight.set_timer(deadline, id, TimerKind::Hedge);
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

/// Returns whether the pre-read is too old to prove that the put is not a retry. This is the case if the put would
/// replace a version that a replica did not know when it replied.
///
/// After that reply, another attempt of the put may have been acknowledged and then overwritten by the unknown version.
/// Applying the put again would lose that version.
///
/// `item` is everything that the coordinator now knows about the item. A last-writer-wins put replaces all of it,
/// whereas any other put replaces only what its causal context covers.
pub(super) fn is_pre_read_stale(put: &PutState, item: &Siblings, policy: ConflictPolicy) -> bool {
    let Some(reads) = put.stage.reads() else { return false };
    // A replaceable version that followed another attempt would have brought that attempt's receipt.
    if put.other_attempts_leave_receipts() && item.versions().iter().all(|version| version.replaceable) {
        return false;
    }
    reads.peer_vectors.iter().any(|vector| match policy {
        ConflictPolicy::LastWriterWins => !vector.descends(&item.context()),
        ConflictPolicy::Siblings => put.request.mode.reads_first() && !vector.descends(&put.context.vector),
    })
}

/// Returns `true`, at most once per put, if the put must repeat its pre-read because its sender may have timed out and
/// retried it, and `item` has changed since a replica replied. `age` is the time since the put arrived.
pub(super) fn recheck_if_delayed(put: &mut PutState, item: &Siblings, age: Duration) -> bool {
    let PutStage::Read(reads) = &mut put.stage else { return false };
    age >= FORWARD_TIMEOUT_MIN
        && item.versions().iter().any(|version| version.replaceable)
        && reads.peer_vectors.iter().any(|vector| !vector.descends(&item.context()))
        && !std::mem::replace(&mut reads.rechecked_after_delay, true)
}

/// Returns whether concurrent overwrites may replace the version that `put` creates.
pub(super) fn is_replaceable(cx: &ShardContext<'_>, put: &PutState, policy: ConflictPolicy) -> bool {
    let is_overwrite = put.request.mode.reads_first() || policy == ConflictPolicy::LastWriterWins;
    (is_overwrite || cx.env().has_bug(InjectedBug::ReplaceableWithContext))
        && (put.stage.reads().is_some_and(|reads| reads.has_read_owners)
            || cx.env().has_bug(InjectedBug::ReplaceableWithoutQuorum))
}

/// Extends an unconditional overwrite to replace every version in `item`, if concurrent writes would otherwise make it
/// exceed the sibling limits. The put then behaves as if it had arrived after those writes.
///
/// If this returns `true`, the caller must repeat the quorum read that detects retries. The additional versions may
/// have been written after another attempt of the same put.
pub(super) fn extend_context_if_full(put: &mut PutState, item: &Siblings, policy: ConflictPolicy) -> bool {
    let is_full = put.request.mode.reads_first()
        && validate_item_limits(item, |it| put.replaces(it), &put.request, policy).is_err();
    if is_full {
        put.context = CausalContext::of(item);
    }
    is_full
}

/// Returns the result of a read as an item that has all of its values.
///
/// This is normally the merge of all replies. If some version arrived only as a header and its value was not fetched,
/// the merge cannot be stored, so this function returns the local copy alone.
pub(super) fn complete_item(read: &ReadState, local_slot: Slot) -> Siblings {
    match read.quorum.is_complete() {
        true => read.quorum.merged().clone(),
        false => read.quorum.copy_of(local_slot).cloned().unwrap_or_default(),
    }
}
