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
//! owners are consulted once more ([`is_overtaken`]). A last write goes above what has come meanwhile, too. It asks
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
use quorate_protocol::wire::{ConsultRequest, Frame, Header, Kind, ReadRequest, Want};

use super::operation::{Operation, Purpose, PutWork, Reading, Request};
use super::replicate::Ledger;
use super::timers::Timer;
use crate::env::remaining_ms;
use crate::local::Copies;

/// An owner that is consulted looks at its disk: it is silent after so many times as long as one that is given a copy.
const PATIENCE: u32 = 2;
/// But after no more than this part of the time that is left. There are two such waits, and half is for the copies.
const SHARE: u32 = 4;
/// And for no less than this.
const WAIT_MIN: Duration = Duration::from_millis(1);

/// Bounds how long a sloppy write waits for a quorum to show what it replaces.
pub(super) fn bound_consultation(ledger: &mut Ledger, copies: &Copies<'_>, id: u64) {
    let waits_not =
        |operation: &&mut Operation| goes_without_quorum(operation) && operation.strictness == Strictness::Sloppy;
    let Some(operation) = ledger.operation(id).filter(waits_not) else { return };
    let (owners, others) = (operation.owners, operation.others());
    let left = Duration::from_millis(u64::from(remaining_ms(copies.now, operation.deadline)));
    let Some(reading) = &mut operation.reading else { return };
    let asked = others.filter(|slot| reading.asked.has(*slot));
    let silent =
        asked.map(|slot| copies.ground.peers.silent_after(owners.peer(slot), PATIENCE, copies.now.instant)).max();
    // Never at once: while this node's own disk is asked that would be for ever.
    let at = copies.now.instant.after(silent.unwrap_or_default().min(left / SHARE).max(WAIT_MIN));
    reading.gives_up_at = Some(at);
    ledger.operations.arm(at, id, Timer::Hedge);
}

/// The question to an owner: for its copy, and for what it knows of the write that is to replace it.
pub(super) fn question(purpose: Purpose, request: &Request, header: Header, read: ReadRequest) -> Bytes {
    match (purpose, request) {
        (Purpose::Replace, Request::Put(work)) => {
            let header = Header { kind: Kind::Consult.as_u8(), ..header };
            let consult = ConsultRequest { write_id: work.request.write_id, read };
            Frame::of(header, &consult)
        }
        _ => Frame::of(header, &read),
    }
}

/// Whether a write is not refused where no quorum can say what it replaces.
pub(super) fn goes_without_quorum(operation: &Operation) -> bool {
    matches!(&operation.request, Request::Put(work) if work.request.want != Want::DeleteSeen)
}

/// Whether a write is about to replace something that one of those who were consulted did not know. That may have been
/// written after another attempt of this one was confirmed, and both after the answer was given. `item` is all that is
/// known here by now: a last write goes above that, any other replaces what was read.
pub(super) fn is_overtaken(work: &PutWork, item: &Siblings, policy: ConflictPolicy) -> bool {
    work.consulted.iter().any(|known| match policy {
        ConflictPolicy::LastWriterWins => !known.descends(&item.context()),
        ConflictPolicy::Siblings => !known.descends(&work.context.vector),
    })
}

/// What was read with all its values. Where a head is all that came of some version, this node's own copy is the rest.
pub(super) fn readable(reading: &Reading, me: Slot) -> Siblings {
    match reading.get.is_complete() {
        true => reading.get.merged().clone(),
        false => reading.get.copy_of(me).cloned().unwrap_or_default(),
    }
}
