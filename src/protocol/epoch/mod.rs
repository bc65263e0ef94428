//! Lives of data directories: whether what a node finds on its disk is all that it has acknowledged (I4).
//!
//! A directory that comes back as it once was looks whole: it has forgotten writes, and nothing in it says so. Two
//! things can tell. The process itself sees whether the directory still lies where the last one left it, and how that
//! one ended ([`DiskStatus`]). And the other members remember: each process on a directory is a *life* of it, with a
//! number drawn at random and a count that goes up while it writes.
//!
//! ```text
//!   X --Vouch {now: c:0, past: a:7 b:3}--> Y, who remembers of X   b:3   known: Y vouches, and remembers c:0
//!                                                                  b:9   a later state: "unknown: b:9"
//!                                                                  d:1   another disk:  "unknown: d:1"
//!   X is *lost*, notes that it lacks b and d, and asks again: now they are in its past, and may be forgotten
//! ```
//!
//! | the directory | its answers count toward R |
//! |---|---|
//! | lies where it was ([`Verification::Resumed`]) | once those who answer have vouched: nobody waits for who is gone |
//! | is new ([`Verification::Fresh`]) | once all other members have vouched |
//! | was moved, or its machine lost its power without `sync` | once it was compared with all other owners |
//! | is unknown to somebody, at any time | the same |
//!
//! Members tell each other what they remember of those that are away, so that any one that is up can contradict.
//!
//! Invariants: a life is on the disk before anybody hears of it, so a start that reaches nobody leaves no trace, and no
//! number of them makes a directory look newer than it is. A member forgets a life only for a directory that knows it.
//! So neither an answer that gets lost nor a sudden end in between makes an old directory pass for a whole one.
//!
//! *Caveats.* The count is renewed every few seconds (`RENEW_INTERVAL`). That a directory was moved is seen by files
//! that a copy has anew; a *snapshot of the volume* that is put back has them all. Then only the members can tell, and
//! when the one that remembers more is away they cannot either: a power cut after which one machine stays dark looks
//! the same to those that come back, and they must serve. Whoever puts such a snapshot back removes the file `lock` in
//! it.

mod history;
mod verification;

use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

pub use self::history::EPOCH_HISTORY_MAX;
use self::history::{EpochHistory, covers_epoch};
pub use self::verification::{DiskStatus, UnverifiedReason, Verification};
use crate::types::{Instant, NodeId};
use crate::wire::{AbsentMember, DiskEpoch, EpochCheck, EpochCheckReply, WireError, decode_control, encode_control};

/// How often a life is renewed while the node writes: one fsync and a small frame to each member.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// A question is asked again after so long: its answer is an fsync away.
const CHECK_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Who has no connection for so long is gone, or comes later: nobody waits for its word. Longer makes a cluster that
/// starts without one of its nodes serve later; shorter may miss one that is only slow to start.
const DOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// Lives remembered of one member: one, and what others say of it while it is away.
const PEER_EPOCHS_MAX: usize = 16;

/// What is kept on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum EpochRecordKind {
    /// How the node stands toward its disk.
    Verification,
    /// The directory's own lives.
    History,
    /// Those that are remembered of the other members.
    Members,
}

/// What a process finds of these records.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EpochRecords {
    /// [`EpochRecordKind::Verification`].
    pub verification: Option<Bytes>,
    /// [`EpochRecordKind::History`].
    pub history: Option<Bytes>,
    /// [`EpochRecordKind::Members`].
    pub members: Option<Bytes>,
}

impl EpochRecords {
    /// A record was kept.
    pub fn put(&mut self, record: EpochRecordKind, bytes: Bytes) {
        let field = match record {
            EpochRecordKind::Verification => &mut self.verification,
            EpochRecordKind::History => &mut self.history,
            EpochRecordKind::Members => &mut self.members,
        };
        *field = Some(bytes);
    }
}

/// Something to do, in this order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EpochOutput {
    /// Put a record on the disk, and go on once it is safe there.
    Persist(EpochRecordKind, Bytes),
    /// Ask a member to vouch.
    SendCheck(NodeId, EpochCheck),
    /// The node stands otherwise toward its disk; why, when it has to be doubted.
    SetVerification(Verification, Option<UnverifiedReason>),
}

/// Another member.
#[derive(Debug, Clone, Copy)]
struct PeerEpochState {
    up: bool,
    /// Since when it is up, or away.
    since: Instant,
    /// It owes an answer since.
    check_sent_at: Option<Instant>,
    /// It has vouched to this process.
    confirmed: bool,
    /// A member that answers says that it is gone.
    reported_down: bool,
}

/// The lives of a node's own directory and of all other members', as one process sees them.
#[derive(Debug)]
pub struct EpochTracker {
    verification: Verification,
    history: EpochHistory,
    /// The present life is on the disk, and somebody may have heard of it.
    announced: bool,
    peers: BTreeMap<NodeId, PeerEpochState>,
    peer_epochs: BTreeMap<NodeId, Vec<DiskEpoch>>,
    renewed_at: Instant,
    /// What had been written when the life was renewed, its own records included.
    written: u64,
    outputs: VecDeque<EpochOutput>,
}

impl EpochTracker {
    /// A process takes over a directory.
    ///
    /// # Errors
    /// A record is not what this version writes.
    pub fn new(now: Instant, disk_status: &DiskStatus, records: &EpochRecords) -> Result<Self, WireError> {
        let previous = records.history.as_ref().map(|record| decode_control(record, "lives")).transpose()?;
        let members = records.members.as_ref().map(|record| decode_control(record, "members' lives")).transpose()?;
        let mut tracker = Self {
            verification: Verification::from_record(records.verification.as_deref()),
            history: EpochHistory::new(previous.unwrap_or_default(), disk_status.process),
            announced: false,
            peers: BTreeMap::new(),
            peer_epochs: members.unwrap_or_default(),
            renewed_at: now,
            written: 0,
            outputs: VecDeque::new(),
        };
        match (tracker.verification, disk_status.unverified_reason()) {
            (Verification::Verified, None) => tracker.verification = Verification::Resumed,
            (_, _) if disk_status.accept_loss => tracker.set_verification(Verification::Verified, None),
            (_, Some(reason)) => tracker.set_verification(Verification::Lost, Some(reason)),
            (_, None) => {}
        }
        Ok(tracker)
    }

    /// The node belongs to a cluster with these other members. `created` says that it did not before this moment: there
    /// is nothing on its disk, though it may have had another one.
    pub fn join(&mut self, now: Instant, peers: impl IntoIterator<Item = NodeId>, created: bool) {
        self.peers.clear();
        if created {
            self.set_verification(Verification::Fresh, None);
        }
        self.set_peers(now, peers);
    }

    /// The other members are these from now on. What is known of those that stay, stays.
    pub fn set_peers(&mut self, now: Instant, peers: impl IntoIterator<Item = NodeId>) {
        let new = PeerEpochState { up: false, since: now, check_sent_at: None, confirmed: false, reported_down: false };
        let before = std::mem::take(&mut self.peers);
        self.peers = peers.into_iter().map(|node| (node, before.get(&node).copied().unwrap_or(new))).collect();
        self.try_verify(now);
    }

    /// How the node stands toward its disk.
    #[must_use]
    pub const fn verification(&self) -> Verification {
        self.verification
    }

    /// How often the present life was renewed.
    #[must_use]
    pub const fn renewals(&self) -> u32 {
        self.history.current.counter
    }

    /// The connection to a member is up, or is not. Saying it again changes nothing.
    pub fn handle_link(&mut self, now: Instant, node: NodeId, up: bool) {
        let Some(peer) = self.peers.get_mut(&node).filter(|peer| peer.up != up) else { return };
        (peer.up, peer.since, peer.check_sent_at) = (up, now, None);
        if up {
            peer.reported_down = false;
            self.send_check(now, node);
        }
    }

    /// A member comes with a directory. What it is told, once all that is to be kept is kept.
    pub fn handle_check(&mut self, now: Instant, from: NodeId, check: &EpochCheck) -> EpochCheckReply {
        let peer_epochs = self.peer_epochs.get(&from).map(Vec::as_slice).unwrap_or_default();
        let unknown: Vec<DiskEpoch> =
            peer_epochs.iter().copied().filter(|epoch| !covers_epoch(check.current, &check.previous, *epoch)).collect();
        if unknown.is_empty() {
            // A renewal is kept with the next own one: should it be forgotten, the directory still knows what is left.
            let known = matches!(peer_epochs, [epoch] if epoch.process == check.current.process);
            self.peer_epochs.insert(from, vec![check.current]);
            if !known {
                self.persist_peer_epochs();
            }
        }
        EpochCheckReply { unknown, absent: self.absent_members(now, from) }
    }

    fn absent_members(&self, now: Instant, requester: NodeId) -> Vec<AbsentMember> {
        let disconnected = self.peers.iter().filter(|(node, peer)| !peer.up && **node != requester);
        let absent = |(node, peer): (&NodeId, &PeerEpochState)| AbsentMember {
            node: *node,
            timed_out: now.since(peer.since) >= DOWN_TIMEOUT,
            epochs: self.peer_epochs.get(node).cloned().unwrap_or_default(),
        };
        disconnected.map(absent).collect()
    }

    /// A member said what it remembers of this node's directory.
    pub fn handle_check_reply(&mut self, now: Instant, from: NodeId, reply: &EpochCheckReply) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        peer.check_sent_at = None;
        peer.confirmed |= reply.unknown.is_empty();
        let confirmed = peer.confirmed;
        self.merge_absent(&reply.absent);
        let unknown: Vec<DiskEpoch> =
            reply.unknown.iter().copied().filter(|epoch| !self.history.covers(*epoch)).collect();
        if unknown.is_empty() {
            // An answer to an earlier question names what is known by now; there may be no other.
            if !confirmed {
                self.send_check(now, from);
            }
            return self.try_verify(now);
        }
        // On the disk before the members may forget what this directory does not have.
        if self.verification != Verification::Lost {
            self.set_verification(Verification::Lost, Some(UnverifiedReason::RolledBack));
        }
        // Nobody remembers more of a member.
        for epoch in unknown.into_iter().take(PEER_EPOCHS_MAX) {
            self.history.record_missing(epoch);
        }
        self.persist_history();
        self.send_checks(now);
    }

    /// Those who are up speak for themselves.
    fn merge_absent(&mut self, absent: &[AbsentMember]) {
        let mut changed = false;
        for AbsentMember { node, timed_out: down, epochs } in absent {
            let Some(peer) = self.peers.get_mut(node).filter(|peer| !peer.up) else { continue };
            peer.reported_down |= down;
            let peer_epochs = self.peer_epochs.entry(*node).or_default();
            for epoch in epochs {
                if let Some(known) = peer_epochs.iter_mut().find(|known| known.process == epoch.process) {
                    known.counter = known.counter.max(epoch.counter);
                } else if peer_epochs.len() < PEER_EPOCHS_MAX {
                    peer_epochs.push(*epoch);
                    changed = true;
                }
            }
        }
        if changed {
            self.persist_peer_epochs();
        }
    }

    /// All copies of this node were compared with all their other owners', and lack nothing that those have.
    pub fn handle_verified(&mut self) {
        if self.verification != Verification::Verified {
            self.set_verification(Verification::Verified, None);
        }
    }

    /// Time passes: a few times a second. `written` is a number that goes up with every record that is written, those
    /// of this machine included.
    pub fn handle_tick(&mut self, now: Instant, written: u64) {
        let late = |peer: &PeerEpochState| {
            peer.check_sent_at.is_some_and(|sent_at| now.since(sent_at) >= CHECK_RETRY_INTERVAL)
        };
        let late: Vec<NodeId> = self.peers.iter().filter(|(_, peer)| late(peer)).map(|(node, _)| *node).collect();
        for node in late {
            self.send_check(now, node);
        }
        self.try_verify(now);
        // Before anybody has heard of the life there is nothing to renew.
        if self.announced && written > self.written && now.since(self.renewed_at) >= RENEW_INTERVAL {
            (self.renewed_at, self.written) = (now, written);
            self.history.current.counter = self.history.current.counter.saturating_add(1);
            self.persist_peer_epochs();
            self.persist_history();
            self.send_checks(now);
        }
    }

    /// What is to be done.
    pub fn drain(&mut self) -> impl Iterator<Item = EpochOutput> {
        self.outputs.drain(..)
    }

    /// Whether those have vouched whose word this directory needs.
    fn try_verify(&mut self, now: Instant) {
        let mut peers = self.peers.values();
        match self.verification {
            Verification::Fresh if peers.all(|peer| peer.confirmed) => {
                self.set_verification(Verification::Verified, None);
            }
            Verification::Resumed => {
                let down =
                    |peer: &PeerEpochState| !peer.up && (peer.reported_down || now.since(peer.since) >= DOWN_TIMEOUT);
                if peers.all(|peer| peer.confirmed || down(peer)) {
                    self.set_verification(Verification::Verified, None);
                }
            }
            Verification::Verified | Verification::Fresh | Verification::Lost => {}
        }
    }

    fn set_verification(&mut self, verification: Verification, reason: Option<UnverifiedReason>) {
        // Each start finds out anew that it goes on where the last one ended.
        if self.verification != Verification::Resumed || verification != Verification::Verified {
            self.persist(EpochRecordKind::Verification, Bytes::from_static(verification.as_str().as_bytes()));
        }
        self.verification = verification;
        self.outputs.push_back(EpochOutput::SetVerification(verification, reason));
    }

    fn send_checks(&mut self, now: Instant) {
        let up: Vec<NodeId> = self.peers.iter().filter(|(_, peer)| peer.up).map(|(node, _)| *node).collect();
        for node in up {
            self.send_check(now, node);
        }
    }

    fn send_check(&mut self, now: Instant, node: NodeId) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        peer.check_sent_at = Some(now);
        if !self.announced {
            self.announced = true;
            self.persist_history();
        }
        self.outputs.push_back(EpochOutput::SendCheck(node, self.history.to_check()));
    }

    fn persist_history(&mut self) {
        self.persist(EpochRecordKind::History, encode_control(&self.history.all_epochs()));
    }

    fn persist_peer_epochs(&mut self) {
        self.persist(EpochRecordKind::Members, encode_control(&self.peer_epochs));
    }

    fn persist(&mut self, record: EpochRecordKind, bytes: Bytes) {
        self.written = self.written.saturating_add(1);
        self.outputs.push_back(EpochOutput::Persist(record, bytes));
    }
}

#[cfg(test)]
mod tests;
