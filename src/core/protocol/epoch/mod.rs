//! Detects a data directory that was rolled back, cloned or replaced, for I4 (unknown is not absent).
//!
//! A directory that was restored to an earlier state looks intact, although it has lost acknowledged writes. Two checks
//! detect this. At startup, the process checks whether the directory was moved and how the previous process ended
//! ([`DiskStatus`]). In addition, each process opens a new *disk epoch*: a random ID with a counter that rises while
//! the process writes. Peers remember the latest epoch that they saw, and compare it with the node's history.
//!
//! ```text
//!   X --EpochCheck {current: c:0, previous: a:7 b:3}--> Y
//!
//!   Y remembers b:3    in X's history    Y confirms, and remembers c:0 from now on
//!   Y remembers b:9    a later state     Y replies "unknown: b:9"
//!   Y remembers d:1    another disk      Y replies "unknown: d:1"
//! ```
//!
//! After an "unknown" reply, X becomes [`Verification::Lost`], adds the missing epochs to its history and repeats the
//! check. Y can then forget those epochs.
//!
//! | The directory | Its replies count toward R |
//! |---|---|
//! | is unchanged ([`Verification::Resumed`]) | once all reachable members have confirmed it |
//! | is new ([`Verification::Fresh`]) | once all other members have confirmed it |
//! | lost unsynced writes ([`Verification::Unsynced`]) | after that and an exchange with every other owner |
//! | was moved or lacks a reported epoch ([`Verification::Lost`]) | after an exchange with every other owner |
//!
//! Members share the epochs that they remember for disconnected nodes, so that any running member can detect a
//! rollback.
//!
//! # Inherited epochs
//!
//! A member that was down, or was restored from a copy, remembers an older epoch than the others. A replaced disk must
//! not take that for another loss. Members therefore also keep the end of each peer's history, and return the epochs
//! that a check lacks. These are no evidence: they precede an epoch that the directory has reached or recorded as lost.
//! The directory adds them to its history.
//!
//! # Invariants
//!
//! An epoch is persisted just before it is first sent to a peer. A start that reaches no peer therefore leaves no
//! trace, and repeated starts cannot make a directory appear newer than it is. A member forgets an epoch only when the
//! directory's history covers it. Neither a lost reply nor a crash can thus make an old directory appear complete.
//!
//! # Limitations
//!
//! The counter advances only every few seconds (`RENEW_INTERVAL`). A copied directory is recognized by the changed
//! identity of its files, but a restored *volume snapshot* preserves that identity. Only peers can detect such a
//! restore, and they cannot while the member that remembers a later epoch is down. To the other nodes, that case looks
//! like a power failure after which one machine stays down, and they must serve requests. An operator who restores a
//! volume snapshot must therefore remove its `lock` file.

mod history;
mod verification;

use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

pub use self::history::EPOCH_HISTORY_MAX;
use self::history::{EpochHistory, covers_epoch, inherit};
pub use self::verification::{DiskStatus, UnverifiedReason, Verification};
use crate::types::{Instant, NodeId};
use crate::wire::{AbsentMember, DiskEpoch, EpochCheck, EpochCheckReply, WireError, decode_control, encode_control};

/// Interval at which a node that is writing advances the progress marker by which peers detect a rollback of its disk.
/// Each advance is fsynced and sends a small frame to every member.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// Time after which an unanswered request to check this node's disk for a rollback is resent. The reply needs only one
/// fsync on the peer.
const CHECK_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a restarted node waits for a disconnected peer before it skips that peer's disk rollback check. A
/// longer timeout delays a cluster that starts without one of its nodes. A shorter one may skip a peer that is only
/// slow to start.
const DOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of write progress markers remembered per peer to detect a rollback of the peer's disk. The peer
/// itself supplies one marker. Other members can report more while the peer is disconnected.
const PEER_EPOCHS_MAX: usize = 16;
/// Maximum number of earlier epochs kept per peer, in under 1 KiB. A member that has missed more starts of a node, and
/// the replacement of its disk, causes a needless verification.
const PEER_HISTORY_MAX: usize = 64;

/// The kinds of record that an [`EpochTracker`] persists to detect a rolled-back or replaced data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum EpochRecordKind {
    /// The [`Verification`] state, which records whether this node's disk is known to hold all acknowledged writes.
    Verification,
    /// The write progress markers of this node's data directory, which peers check for a rollback.
    History,
    /// The write progress markers remembered for the other members, to detect a rollback of their disks.
    Members,
    /// The earlier epochs of the other members, which their next disks inherit.
    MemberHistories,
}

/// The persisted state of disk rollback detection ([`EpochTracker`]), as read from disk at startup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EpochRecords {
    /// The encoded [`Verification`] state, if it was ever stored.
    pub verification: Option<Bytes>,
    /// The encoded write progress markers of this data directory, if they were ever stored.
    pub history: Option<Bytes>,
    /// The encoded write progress markers of the other members' data directories, if they were ever stored.
    pub members: Option<Bytes>,
    /// The encoded earlier epochs of the other members, if they were ever stored.
    pub member_histories: Option<Bytes>,
}

impl EpochRecords {
    /// Replaces one kind of stored rollback detection state with `bytes`.
    pub fn put(&mut self, record: EpochRecordKind, bytes: Bytes) {
        let field = match record {
            EpochRecordKind::Verification => &mut self.verification,
            EpochRecordKind::History => &mut self.history,
            EpochRecordKind::Members => &mut self.members,
            EpochRecordKind::MemberHistories => &mut self.member_histories,
        };
        *field = Some(bytes);
    }
}

/// An action that the caller of the disk rollback detector ([`EpochTracker`]) must perform, in the order of output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EpochOutput {
    /// Write the given rollback detection state to disk, and wait until it is durable before handling the next output.
    Persist(EpochRecordKind, Bytes),
    /// Ask the member to check this node's data directory history for signs of a rollback.
    SendCheck(NodeId, EpochCheck),
    /// Apply the new verdict on whether this node's disk holds all acknowledged writes. The reason is present if the
    /// node may have lost writes.
    SetVerification(Verification, Option<UnverifiedReason>),
}

/// The per-peer state of disk rollback detection: whether the peer is connected, and whether it has checked whether
/// this node's disk has lost writes.
#[derive(Debug, Clone, Copy)]
struct PeerEpochState {
    up: bool,
    /// The time at which the peer last connected or disconnected.
    since: Instant,
    /// The time at which the peer was asked to check this node's disk for a rollback, if its reply is outstanding.
    check_sent_at: Option<Instant>,
    /// Whether the peer has checked this node's disk since this process started and found no sign of a rollback.
    confirmed: bool,
    /// Whether another member reports that the peer has been disconnected for `DOWN_TIMEOUT`.
    reported_down: bool,
}

/// A state machine that compares disk epochs (write progress markers) with peers to detect a rolled-back or replaced
/// data directory.
#[derive(Debug, Clone)]
pub struct EpochTracker {
    verification: Verification,
    /// The state that follows [`Verification::Resumed`] if no peer reports a rollback.
    after_confirmation: Verification,
    history: EpochHistory,
    /// Whether the data directory's current write progress marker has been persisted, and may have been sent to a peer.
    announced: bool,
    peers: BTreeMap<NodeId, PeerEpochState>,
    peer_epochs: BTreeMap<NodeId, Vec<DiskEpoch>>,
    /// The epochs that preceded each peer's last confirmed epoch, oldest first.
    peer_histories: BTreeMap<NodeId, Vec<DiskEpoch>>,
    /// Whether the next tick must persist `peer_histories`. One write then covers many peers that start together.
    has_new_histories: bool,
    renewed_at: Instant,
    /// The baseline for detecting new disk writes: the write count at the time that this node last advanced its write
    /// progress marker. The rollback detector adds its own writes, so that they do not count as progress.
    written: u64,
    outputs: VecDeque<EpochOutput>,
}

impl EpochTracker {
    /// Creates the disk rollback detector for a process that has just opened its data directory.
    ///
    /// # Errors
    /// Returns an error if the stored state cannot be decoded.
    pub fn new(now: Instant, disk_status: &DiskStatus, records: &EpochRecords) -> Result<Self, WireError> {
        let previous = records.history.as_ref().map(|record| decode_control(record, "disk epochs")).transpose()?;
        let members = records.members.as_ref().map(|record| decode_control(record, "peer disk epochs")).transpose()?;
        let histories = records.member_histories.as_ref().map(|record| decode_control(record, "peer disk histories"));
        let mut tracker = Self {
            verification: Verification::from_record(records.verification.as_deref()),
            after_confirmation: Verification::Verified,
            history: EpochHistory::new(previous.unwrap_or_default(), disk_status.process),
            announced: false,
            peers: BTreeMap::new(),
            peer_epochs: members.unwrap_or_default(),
            peer_histories: histories.transpose()?.unwrap_or_default(),
            has_new_histories: false,
            renewed_at: now,
            written: 0,
            outputs: VecDeque::new(),
        };
        match (tracker.verification, disk_status.unverified_reason()) {
            (Verification::Verified, None) => tracker.verification = Verification::Resumed,
            (_, _) if disk_status.accept_loss => tracker.set_verification(Verification::Verified, None),
            (Verification::Lost, reason @ Some(_)) | (_, reason @ Some(UnverifiedReason::Moved)) => {
                tracker.set_verification(Verification::Lost, reason);
            }
            // A restored volume snapshot looks like a power loss, so the peers must rule out a rollback first.
            (Verification::Unsynced, reason) | (_, reason @ Some(_)) => {
                tracker.after_confirmation = Verification::Unsynced;
                tracker.set_verification(Verification::Resumed, reason);
            }
            (_, None) => {}
        }
        Ok(tracker)
    }

    /// Starts disk rollback detection with `peers`, the other members of this node's cluster.
    ///
    /// `created` means that the data directory belonged to no cluster until now. The directory is then empty, but the
    /// node may have had another disk before.
    pub fn join(&mut self, now: Instant, peers: impl IntoIterator<Item = NodeId>, created: bool) {
        self.peers.clear();
        if created {
            self.set_verification(Verification::Fresh, None);
        }
        self.set_peers(now, peers);
    }

    /// Replaces the set of peers, keeping the state of those that remain.
    pub fn set_peers(&mut self, now: Instant, peers: impl IntoIterator<Item = NodeId>) {
        let new = PeerEpochState { up: false, since: now, check_sent_at: None, confirmed: false, reported_down: false };
        let before = std::mem::take(&mut self.peers);
        self.peers = peers.into_iter().map(|node| (node, before.get(&node).copied().unwrap_or(new))).collect();
        self.try_verify(now);
    }

    /// Returns whether this node's disk is known to hold all acknowledged writes.
    #[must_use]
    pub const fn verification(&self) -> Verification {
        self.verification
    }

    /// Returns whether this node has learned of any disk epoch of `member`, directly or from another member.
    #[must_use]
    pub fn remembers_disk_of(&self, member: NodeId) -> bool {
        self.peer_epochs.get(&member).is_some_and(|epochs| !epochs.is_empty())
    }

    /// Returns the number of times that this process has advanced the write progress marker used for disk rollback
    /// detection.
    #[must_use]
    pub const fn renewals(&self) -> u32 {
        self.history.current.counter
    }

    /// Records that the connection to `node` is up or down. When it comes up, asks `node` to check this node's disk for
    /// a rollback. Idempotent.
    pub fn handle_link(&mut self, now: Instant, node: NodeId, up: bool) {
        let Some(peer) = self.peers.get_mut(&node).filter(|peer| peer.up != up) else { return };
        (peer.up, peer.since, peer.check_sent_at) = (up, now, None);
        if up {
            peer.reported_down = false;
            self.send_check(now, node);
        }
    }

    /// Compares a peer's disk epochs (write progress markers) with those remembered for that peer, to detect a
    /// rollback.
    ///
    /// The caller must complete all [`EpochOutput::Persist`] outputs before it sends the returned reply.
    pub fn handle_check(&mut self, now: Instant, from: NodeId, check: &EpochCheck) -> EpochCheckReply {
        let peer_epochs = self.peer_epochs.get(&from).map_or_default(Vec::as_slice);
        let is_missing = |epoch: &DiskEpoch| !covers_epoch(check.current, &check.previous, *epoch);
        let unknown: Vec<DiskEpoch> = peer_epochs.iter().copied().filter(is_missing).collect();
        let history = self.peer_histories.entry(from).or_default();
        let inherited: Vec<DiskEpoch> = history.iter().copied().filter(is_missing).collect();
        if unknown.is_empty() {
            // The reply can be lost, so the inherited epochs are kept too.
            let merged = inherit(&check.previous, &inherited, PEER_HISTORY_MAX);
            self.has_new_histories |= *history != merged;
            *history = merged;
            // A higher counter is persisted only with this node's next renewal. If it is lost, the peer's history still
            // covers the older value.
            let known = matches!(peer_epochs, [epoch] if epoch.process == check.current.process);
            self.peer_epochs.insert(from, vec![check.current]);
            if !known {
                self.persist_peer_epochs();
            }
        }
        EpochCheckReply { unknown, absent: self.absent_members(now, from), inherited }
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

    /// Handles a peer's reply to a disk rollback check. If the peer remembers write progress that this data directory
    /// lacks, this node is marked as possibly missing acknowledged writes.
    pub fn handle_check_reply(&mut self, now: Instant, from: NodeId, reply: &EpochCheckReply) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        peer.check_sent_at = None;
        peer.confirmed |= reply.unknown.is_empty();
        let confirmed = peer.confirmed;
        self.merge_absent(&reply.absent);
        let unknown: Vec<DiskEpoch> =
            reply.unknown.iter().copied().filter(|epoch| !self.history.covers(*epoch)).collect();
        let has_inherited = self.history.inherit(&reply.inherited);
        if unknown.is_empty() {
            if has_inherited {
                self.persist_history();
            }
            // A reply to an earlier check can list epochs that the history covers by now. Check again, because no
            // further reply may be on its way.
            if !confirmed {
                self.send_check(now, from);
            }
            return self.try_verify(now);
        }
        // Persist the loss before the peers are allowed to forget the missing epochs.
        if self.verification != Verification::Lost {
            self.set_verification(Verification::Lost, Some(UnverifiedReason::RolledBack));
        }
        // A correct peer remembers at most `PEER_EPOCHS_MAX` epochs per member.
        for epoch in unknown.into_iter().take(PEER_EPOCHS_MAX) {
            self.history.record_missing(epoch);
        }
        self.persist_history();
        self.send_checks(now);
    }

    /// Merges what a peer remembers about the write progress of disconnected members, so that this node can also detect
    /// a rollback of their disks. Skips members that are connected to this node, because they report their progress
    /// directly.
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

    /// Records that this node holds all acknowledged writes, once each of its partitions has completed anti-entropy
    /// with every other owner. That does not replace the peers' confirmation of a resumed disk.
    pub fn handle_verified(&mut self) {
        if !matches!(self.verification, Verification::Verified | Verification::Resumed) {
            self.set_verification(Verification::Verified, None);
        }
    }

    /// Runs the timers of disk rollback detection: resends unanswered check requests, and periodically advances this
    /// node's write progress marker. Call this a few times per second.
    ///
    /// `written` must rise with every record written to disk, including the rollback detector's own records.
    pub fn handle_tick(&mut self, now: Instant, written: u64) {
        let late = |peer: &PeerEpochState| {
            peer.check_sent_at.is_some_and(|sent_at| now.since(sent_at) >= CHECK_RETRY_INTERVAL)
        };
        let late: Vec<NodeId> = self.peers.iter().filter(|(_, peer)| late(peer)).map(|(node, _)| *node).collect();
        for node in late {
            self.send_check(now, node);
        }
        self.try_verify(now);
        if std::mem::take(&mut self.has_new_histories) {
            // A history is valid only with the counter of the check that listed it.
            self.persist_peer_epochs();
            self.persist(EpochRecordKind::MemberHistories, encode_control(&self.peer_histories));
        }
        // An epoch that no peer has seen needs no renewal.
        if self.announced && written > self.written && now.since(self.renewed_at) >= RENEW_INTERVAL {
            (self.renewed_at, self.written) = (now, written);
            self.history.current.counter = self.history.current.counter.saturating_add(1);
            self.persist_peer_epochs();
            self.persist_history();
            self.send_checks(now);
        }
    }

    /// Removes and returns the pending outputs, in order.
    pub fn drain(&mut self) -> impl Iterator<Item = EpochOutput> {
        self.outputs.drain(..)
    }

    /// Marks this node's disk as holding all acknowledged writes if all required peers have checked its history and
    /// found no sign of a rollback.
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
                    self.set_verification(self.after_confirmation, None);
                }
            }
            Verification::Verified | Verification::Fresh | Verification::Unsynced | Verification::Lost => {}
        }
    }

    fn set_verification(&mut self, verification: Verification, reason: Option<UnverifiedReason>) {
        // `Resumed` is derived at each start and is stored as its successor, so that transition needs no write.
        if self.verification != Verification::Resumed || verification != self.after_confirmation {
            let stored = if verification == Verification::Resumed { self.after_confirmation } else { verification };
            self.persist(EpochRecordKind::Verification, Bytes::from_static(stored.as_str().as_bytes()));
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
