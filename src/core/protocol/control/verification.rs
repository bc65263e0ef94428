//! The verification of the data directory, for I4 (unknown is not absent). [`EpochTracker`] has the rules.
//!
//! A node that may have lost writes does not count toward read quorums. It counts again once all of its shards report
//! that anti-entropy has compared their partitions with all other owners.

use super::{Control, ControlEvent, ControlMessage, ControlOutput, ControlRecord, ControlRecords, ShardUpdate};
use crate::epoch::{EpochOutput, Verification};
use crate::types::{NodeId, Now};
use crate::wire::{EpochCheck, EpochCheckReply};

impl Control {
    /// Compares a member's disk epochs with those that this node remembers, and returns the reply.
    pub fn handle_epoch_check(&mut self, now: Now, from: NodeId, check: &EpochCheck) -> EpochCheckReply {
        let reply = self.epochs.handle_check(now.instant, from, check);
        if !reply.unknown.is_empty() {
            self.emit(ControlOutput::Log(ControlEvent::MemberLostDisk(from)));
        }
        self.flush_epochs(now);
        reply
    }

    /// Handles a member's reply to this node's disk epochs.
    pub fn handle_epoch_check_reply(&mut self, now: Now, from: NodeId, reply: &EpochCheckReply) {
        self.epochs.handle_check_reply(now.instant, from, reply);
        self.flush_epochs(now);
    }

    /// Stores and publishes the verification with which this process starts.
    pub(super) fn resume_verification(&mut self, now: Now, records: &ControlRecords) {
        let stored = Verification::from_record(records.get(&ControlRecord::Verification).map(AsRef::as_ref));
        let verification = self.epochs.verification();
        if verification == Verification::Verified {
            self.emit(ControlOutput::Log(ControlEvent::LossAccepted));
        } else if stored.has_lost_writes() {
            self.emit(ControlOutput::Log(ControlEvent::StillUnverified));
        }
        self.flush_epochs(now);
        // A node without a cluster has acknowledged nothing, and `join` sets its verification.
        if records.contains_key(&ControlRecord::Spec) {
            self.publish(|snapshot| snapshot.verification = verification);
        }
    }

    /// Passes on the outputs that the epoch tracker has.
    pub(super) fn flush_epochs(&mut self, now: Now) {
        for output in self.epochs.drain().collect::<Vec<_>>() {
            match output {
                EpochOutput::Persist(kind, bytes) => self.persist(kind.into(), bytes),
                EpochOutput::SendCheck(to, check) => {
                    self.emit(ControlOutput::Send(to, ControlMessage::EpochCheck(check)));
                }
                EpochOutput::SetVerification(verification, reason) => {
                    self.emit(ControlOutput::Log(ControlEvent::Verification(verification, reason)));
                    if self.member.is_some() {
                        self.publish(|snapshot| snapshot.verification = verification);
                    }
                    // A node without partitions is verified at once, and purging must learn of its loss first.
                    self.report_lost_disk(now);
                    self.tell_shards(ShardUpdate::Verification(verification));
                }
            }
        }
        let updates = self.epochs.renewals();
        if self.snapshot.disk_epoch_updates != updates {
            self.publish(|snapshot| snapshot.disk_epoch_updates = updates);
        }
    }
}
