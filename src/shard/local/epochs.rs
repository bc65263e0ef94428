//! Clocks and lives: what two owners know of each other's past, once an exchange has made them equal.
//!
//! ```text
//!   our clock is read -> Compare -> their clock and sums are read, as one
//!     -> everything made equal, every item confirmed or refused as obsolete
//!     -> Settle (our clock) -> they join it -> Settled -> we join theirs
//! ```
//!
//! Each clock was read before anything was compared, so what it covers was stored, or known to be replaced, on the side
//! that it came from, and is so on both sides now. That stands only while neither side lost a record in between: a
//! process has a number for each partition, its *life*, that changes when it starts and when a damaged record is
//! replaced, and a `Settle` for another life is refused.

use std::collections::BTreeMap;

use quorate_protocol::replica::{ItemKey, PartitionClock};
use quorate_protocol::types::PartitionId;
use quorate_protocol::version::{ConflictPolicy, Siblings, Version};
use quorate_protocol::wire::CompareReply;

use crate::env::{InjectedBug, ShardEnv};

/// The lives of this process, by partition.
#[derive(Debug, Default)]
pub(crate) struct PartitionEpochs {
    initial: u64,
    renewed: BTreeMap<PartitionId, u64>,
}

/// What both sides of an exchange covered before it.
#[derive(Debug)]
pub(crate) struct Clocks {
    pub(crate) our_epoch: u64,
    pub(crate) ours: PartitionClock,
    pub(crate) fingerprint: u64,
    pub(crate) theirs: Option<(u64, PartitionClock)>,
}

impl PartitionEpochs {
    /// A process begins, with a number that no other has.
    pub(crate) fn init(&mut self, epoch: u64) {
        self.initial = epoch;
    }

    /// A record of the partition was lost.
    pub(crate) fn renew(&mut self, partition: PartitionId) {
        let next = self.get(partition).wrapping_add(1);
        self.renewed.insert(partition, next);
    }

    pub(crate) fn get(&self, partition: PartitionId) -> u64 {
        self.renewed.get(&partition).copied().unwrap_or(self.initial)
    }
}

impl Clocks {
    pub(crate) fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    /// Whether the other side, which has that copy, is going to call a version of ours obsolete.
    pub(crate) fn is_refused(&self, ours: &Siblings, theirs: &Siblings) -> bool {
        let Some((_, clock)) = &self.theirs else { return false };
        ours.versions().iter().any(|stored| clock.covers_up_to(stored.dot) && !theirs.knows(stored.dot))
    }

    /// Takes what the answer to the first question says of the other side's clock. False when it makes no sense, or is
    /// of another life than an earlier answer.
    pub(crate) fn handle_reply(&mut self, reply: &CompareReply) -> bool {
        if let Some((epoch, _)) = &self.theirs {
            return *epoch == reply.epoch;
        }
        let clock = match reply.clock.is_empty() {
            true => Some(self.ours.clone()),
            false => PartitionClock::from_record(&reply.clock).ok().map(|(clock, _)| clock),
        };
        self.theirs = clock.map(|clock| (reply.epoch, clock));
        self.theirs.is_some()
    }
}

/// Whether this replica's copy of an item is older than its clock: another one has replaced a version that lies here,
/// by a value that is not known here, and by nothing that the clock does not cover. Had that been reaped, this copy
/// would have gone with it; so the disk has lost a write, and what the clock covers proves nothing.
///
/// To believe so wrongly brings back what was reaped, and not all that is in a past was replaced by a write: twins
/// enter it, and a tombstone that one owner reaped while the next write reached the others (seed 9760049452). So the
/// value has to be stamped later, as a write is than what it replaces, and a reaped one is not where clocks agree. A
/// delete that is lost needs none of this: the past that it left is joined, and deletes.
pub(crate) fn has_lost_a_write(clock: &PartitionClock, ours: &Siblings, theirs: &Siblings) -> bool {
    let missed = || theirs.versions().iter().filter(|version| !ours.knows(version.dot));
    let may_be_reaped = |stored: &Version| stored.tombstone && missed().count() < theirs.versions().len();
    let is_replaced = |stored: &Version| {
        theirs.has_replaced(stored.dot)
            && !may_be_reaped(stored)
            && missed().any(|by| !by.tombstone && by.hlc >= stored.hlc)
    };
    ours.versions().iter().any(is_replaced) && missed().all(|version| clock.covers_up_to(version.dot))
}

/// Whether their tombstone deletes a last write that is still here, as on an old disk. It is let in then, obsolete or
/// not: such a value gives way to a version only. A past alone would leave it standing, and it would then take the
/// tombstone's place at an owner that has not reaped that yet.
pub(super) fn deletes_last_write(env: &ShardEnv, key: &ItemKey, ours: &Siblings, theirs: &Siblings) -> bool {
    let Some((_, address)) = key.parts().filter(|_| !env.has_bug(InjectedBug::KeepLastWrite)) else { return false };
    let initial_policy = env.initial_policy(address.table());
    let is_lww = |version: &Version| version.policy(initial_policy) == ConflictPolicy::LastWriterWins;
    theirs.is_deleted()
        && !ours.is_deleted()
        && ours.versions().iter().all(|it| is_lww(it) && theirs.has_replaced(it.dot))
}
