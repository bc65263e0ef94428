//! Writes without a context: they replace what a quorum shows.
//!
//! ```text
//!   put b, no context  ->  consult R owners: their copies, and whether they know this very write
//!      one knows it        it is a retry, and answered with its first attempt (`retrying`)
//!      nobody does         b over all that was read; what raced with it was not read, and stands beside it
//!      no quorum can       b over what could be read, beside the rest
//! ```
//!
//! So owners that are gone do not stop anybody from writing, and nothing that they have is lost. A sloppy write does
//! not wait long for owners that are silent; a strict one does, to its deadline. A delete without a context goes the
//! same way, but for the last line: it is refused, for nobody could say what it deleted.
//!
//! The second half of a consultation is what makes retries safe. An owner that has not seen the first attempt would
//! read what came after it and write over that: acknowledged, wanted by nobody, gone. The first attempt had W copies
//! when its client was told, and R + W > N, so one of those who are asked has it in its log.
//!
//! That is why in a last-writer-wins table all writes are asked for, whatever context they have: there a first attempt
//! that is found late would be the last write.
//!
//! Two attempts may also be under way at once, for whoever waits too long asks another owner. Then an answer may be
//! older than the other attempt, and what is about to be replaced younger: so where an answer knew nothing of that, the
//! owners are consulted once more ([`is_pre_read_stale`]). A last write goes above what has come meanwhile, too. It asks
//! again and again only while answers are slow: on a key that is written all the time there would be no end.
//!
//! *Caveats.* A first attempt that failed may be known to nobody who is asked: its retry then is a new write, and
//! replaces what came between, as a write that takes long would. The same holds for what is trimmed from the logs (15
//! minutes, 1 MiB a partition), and where no quorum can answer. And for a last write if another attempt is confirmed,
//! and written over, within a second consultation that is no slower than reads are.

use core::time::Duration;

use bytes::Bytes;
use quorate_protocol::coordinator::Slot;
use quorate_protocol::types::Strictness;
use quorate_protocol::version::{ConflictPolicy, Siblings};
use quorate_protocol::wire::{Frame, Header, Kind, PreReadRequest, ReadRequest, WriteMode};

use super::operation::{ClientRequest, Operation, PutState, ReadPurpose, ReadState};
use super::replicate::Replicator;
use super::timers::TimerKind;
use crate::env::remaining_ms;
use crate::local::ShardContext;

/// An owner that is consulted looks at its disk: it is silent after so many times as long as one that is given a copy.
const PRE_READ_TIMEOUT_FACTOR: u32 = 2;
/// But after no more than this part of the time that is left. There are two such waits, and half is for the copies.
const PRE_READ_BUDGET_DIVISOR: u32 = 4;
/// And for no less than this.
const PRE_READ_TIMEOUT_MIN: Duration = Duration::from_millis(1);

/// Bounds how long a sloppy write waits for a quorum to show what it replaces.
pub(super) fn set_pre_read_deadline(replicator: &mut Replicator, cx: &ShardContext<'_>, id: u64) {
    let is_bounded =
        |operation: &&mut Operation| can_skip_read_quorum(operation) && operation.strictness == Strictness::Sloppy;
    let Some(operation) = replicator.operation(id).filter(is_bounded) else { return };
    let (owners, remote_slots) = (operation.owners, operation.remote_slots());
    let remaining = Duration::from_millis(u64::from(remaining_ms(cx.now, operation.deadline)));
    let Some(read) = &mut operation.read else { return };
    let contacted = remote_slots.filter(|slot| read.contacted.contains(*slot));
    let timeout = contacted
        .map(|slot| cx.env.peers.fallback_delay(owners.peer(slot), PRE_READ_TIMEOUT_FACTOR, cx.now.instant))
        .max();
    // Never at once: while this node's own disk is asked that would be for ever.
    let deadline = cx
        .now
        .instant
        .after(timeout.unwrap_or_default().min(remaining / PRE_READ_BUDGET_DIVISOR).max(PRE_READ_TIMEOUT_MIN));
    read.pre_read_deadline = Some(deadline);
    replicator.in_flight.set_timer(deadline, id, TimerKind::Hedge);
}

/// The question to an owner: for its copy, and for what it knows of the write that is to replace it.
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

/// Whether a write is not refused where no quorum can say what it replaces.
pub(super) fn can_skip_read_quorum(operation: &Operation) -> bool {
    matches!(&operation.request, ClientRequest::Put(put) if put.request.mode != WriteMode::DeleteCurrent)
}

/// Whether a write is about to replace something that one of those who were consulted did not know. That may have been
/// written after another attempt of this one was confirmed, and both after the answer was given. `item` is all that is
/// known here by now: a last write goes above that, any other replaces what was read.
pub(super) fn is_pre_read_stale(put: &PutState, item: &Siblings, policy: ConflictPolicy) -> bool {
    put.pre_read_vectors.iter().any(|vector| match policy {
        ConflictPolicy::LastWriterWins => !vector.descends(&item.context()),
        ConflictPolicy::Siblings => !vector.descends(&put.context.vector),
    })
}

/// What was read with all its values. Where a head is all that came of some version, this node's own copy is the rest.
pub(super) fn complete_item(read: &ReadState, local_slot: Slot) -> Siblings {
    match read.quorum.is_complete() {
        true => read.quorum.merged().clone(),
        false => read.quorum.copy_of(local_slot).cloned().unwrap_or_default(),
    }
}
