//! What others bring: datagrams, and the news in them; whole tables.

use bytes::Bytes;

use super::message::{self, GossipDigests, GossipMessage, MemberUpdate, MessageKind};
use super::probe::{ProbeStage, RelayedProbe};
use super::table::{MemberIndex, MemberState, MemberVersion};
use super::{GossipOutput, Membership, MetadataDigests, SyncTopic};
use crate::types::{Instant, NodeId};

/// A helper says no at this share of the timeout, in hundredths, so that its nack is there before the asker's time is
/// over (Lifeguard, section IV.A).
const NACK_PERCENT: u32 = 80;

impl Membership {
    /// A datagram from a member, as its connection's certificate names it. Nothing in it can stop the machine.
    pub fn handle_datagram(&mut self, now: Instant, from: NodeId, bytes: &Bytes) {
        let Some(sender) =
            self.table.find(from).filter(|member| self.local_index.is_some_and(|local_index| local_index != *member))
        else {
            self.counters.unknown += 1;
            return;
        };
        let Some(message) = GossipMessage::decode(bytes) else {
            self.counters.malformed += 1;
            return;
        };
        self.counters.received += 1;
        // Before the answer, which then carries what was refuted here.
        for update in &message.updates {
            self.apply_update(now, update);
        }
        self.observe_sender(now, sender, message.version, message.kind);
        self.handle_message(now, sender, &message);
        self.compare_digests(now, sender, message.digests);
    }

    fn handle_message(&mut self, now: Instant, sender: MemberIndex, message: &GossipMessage) {
        let sequence = message.sequence;
        match message.kind {
            MessageKind::Ping => self.send(sender, MessageKind::Ack, sequence),
            MessageKind::Ack => {
                if let Some(relay) = self.relays.complete(sequence, sender) {
                    self.send(relay.requester, MessageKind::IndirectAck, relay.requester_sequence);
                } else if self.probe.as_ref().is_some_and(|p| p.sequence == sequence && p.target == sender) {
                    self.complete_probe(now);
                }
            }
            MessageKind::PingReq(subject) => self.relay_probe(now, sender, sequence, subject),
            MessageKind::IndirectAck => {
                if self.probe.as_ref().is_some_and(|p| p.sequence == sequence && p.target != sender) {
                    self.counters.probes_relayed += 1;
                    self.complete_probe(now);
                }
            }
            MessageKind::Nack => {
                if let Some(probe) = self.probe.as_mut().filter(|probe| probe.sequence == sequence)
                    && let ProbeStage::Indirect { requested: asked, nacks } = &mut probe.stage
                {
                    *nacks = nacks.saturating_add(1).min(*asked);
                }
            }
            MessageKind::Compare if message.digests != self.digests() => self.send(sender, MessageKind::Gossip, 0),
            MessageKind::Compare | MessageKind::Gossip => {}
        }
    }

    /// Pings somebody for somebody else.
    fn relay_probe(&mut self, now: Instant, requester: MemberIndex, requester_sequence: u32, subject: NodeId) {
        let Some(target) = self.table.find(subject).filter(|member| self.local_index != Some(*member)) else {
            self.counters.unknown += 1;
            return;
        };
        if self.relays.is_full() {
            self.counters.relays_rejected += 1;
            return;
        }
        let sequence = self.next_sequence();
        let nack_at = now.after(self.config.probe_timeout * NACK_PERCENT / 100);
        self.relays.insert(sequence, RelayedProbe { requester, requester_sequence, target }, nack_at);
        self.send(target, MessageKind::Ping, sequence);
    }

    /// Every message is news of its sender: it lives, in this edition.
    fn observe_sender(&mut self, now: Instant, sender: MemberIndex, version: MemberVersion, kind: MessageKind) {
        if version > self.table.version(sender) {
            // A first word spreads by itself; that somebody accused is back is worth telling.
            let recovered = self.table.state(sender) != MemberState::Alive;
            self.mark_alive(sender, version);
            if recovered {
                self.broadcast(now, sender, sender);
            }
        } else if self.table.state(sender) != MemberState::Alive
            && kind != MessageKind::Ping
            && self.reminder_budget > 0
        {
            // It speaks in an edition that was accused, so it has not heard (memberlist#311). A ping's answer tells it
            // anyway.
            self.reminder_budget -= 1;
            self.send(sender, MessageKind::Gossip, 0);
        }
    }

    fn apply_update(&mut self, now: Instant, update: &MemberUpdate) {
        let subject = self.table.find(update.node);
        let accuser = if update.accuser == update.node { subject } else { self.table.find(update.accuser) };
        let (Some(subject), Some(accuser)) = (subject, accuser) else {
            self.counters.unknown += 1;
            return;
        };
        if self.local_index == Some(subject) {
            self.apply_self_update(now, subject, update);
            return;
        }
        match update.state {
            MemberState::Alive if update.version > self.table.version(subject) => {
                self.mark_alive(subject, update.version);
                self.broadcast(now, subject, subject);
            }
            MemberState::Alive => {}
            MemberState::Suspect => self.mark_suspect(now, subject, update.version, accuser),
            MemberState::Unreachable => {
                let known_version = self.table.version(subject);
                let already_unreachable = self.table.state(subject) == MemberState::Unreachable;
                if update.version > known_version || (update.version == known_version && !already_unreachable) {
                    self.mark_unreachable(now, subject, update.version);
                    self.broadcast(now, subject, accuser);
                }
            }
        }
    }

    /// Only the node itself raises its edition, and only above what was really said of its present one.
    fn apply_self_update(&mut self, now: Instant, local_index: MemberIndex, update: &MemberUpdate) {
        match update.state {
            MemberState::Alive if update.version <= self.version => {}
            MemberState::Suspect | MemberState::Unreachable if update.version < self.version => {
                self.counters.stale_accusations += 1;
            }
            MemberState::Alive | MemberState::Suspect | MemberState::Unreachable => {
                // Alive in an edition that this node has not reached: it forgot a boot generation, and outbids it.
                self.counters.refutations += 1;
                if update.state != MemberState::Alive {
                    self.health.degrade(1);
                }
                self.version = update.version.next();
                self.announce(now, local_index);
            }
        }
    }

    fn mark_alive(&mut self, member: MemberIndex, version: MemberVersion) {
        self.suspicions.cancel(member);
        self.retries.cancel(member);
        self.broadcasts.remove(member);
        self.set_state(member, version, MemberState::Alive);
    }

    pub(super) fn mark_unreachable(&mut self, now: Instant, member: MemberIndex, version: MemberVersion) {
        self.counters.unreachable += 1;
        self.suspicions.cancel(member);
        self.retries.start(member, &self.config, &mut self.rng, now);
        self.set_state(member, version, MemberState::Unreachable);
    }

    /// Somebody, perhaps this node, got no answer from a member in this edition.
    pub(super) fn mark_suspect(
        &mut self,
        now: Instant,
        subject: MemberIndex,
        version: MemberVersion,
        accuser: MemberIndex,
    ) {
        let known_version = self.table.version(subject);
        let fresh =
            version > known_version || (version == known_version && self.table.state(subject) == MemberState::Alive);
        if fresh {
            self.counters.suspicions += 1;
            self.suspicions.start(subject, accuser, &self.suspicion_timeout, now);
            self.retries.cancel(subject);
            self.set_state(subject, version, MemberState::Suspect);
            self.broadcast(now, subject, accuser);
        } else if version == known_version && self.suspicions.confirm(subject, accuser, &self.suspicion_timeout) {
            self.broadcast(now, subject, accuser);
        }
    }

    /// A member's whole table. Its accusations begin as suspicions here, so that the accused is heard, and none is
    /// taken from one that was itself cut off.
    pub fn handle_table(&mut self, now: Instant, from: NodeId, record: &Bytes) {
        let Some(sender) =
            self.table.find(from).filter(|member| self.local_index.is_some_and(|local_index| local_index != *member))
        else {
            self.counters.unknown += 1;
            return;
        };
        let Some(entries) = message::from_record(record) else {
            self.counters.malformed += 1;
            return;
        };
        self.counters.tables_merged += 1;
        let unreachable = entries.iter().filter(|(_, _, state)| *state == MemberState::Unreachable).count();
        let cut_off = unreachable * 2 > entries.len();
        for (node, version, state) in entries {
            let accuser = self.table.id(sender);
            match state {
                MemberState::Alive => self.apply_update(now, &MemberUpdate { node, version, state, accuser }),
                MemberState::Suspect | MemberState::Unreachable if cut_off => {}
                MemberState::Suspect | MemberState::Unreachable => {
                    self.apply_update(now, &MemberUpdate { node, version, state: MemberState::Suspect, accuser });
                    // The verdict had its confirmations elsewhere; here the accused gets the least time.
                    let subject = self.table.find(node).filter(|_| state == MemberState::Unreachable);
                    if let Some(subject) = subject {
                        self.suspicions.shorten(subject, &self.suspicion_timeout);
                    }
                }
            }
        }
    }

    /// Asks for what differs, not for the same matter again before the last answer can be there.
    fn compare_digests(&mut self, now: Instant, sender: MemberIndex, theirs: GossipDigests) {
        let ours = self.digests();
        if (theirs.roster, theirs.layout) != (ours.roster, ours.layout) {
            self.differing.insert(sender, MetadataDigests { roster: theirs.roster, layout: theirs.layout });
        } else if !self.differing.is_empty() {
            self.differing.remove(&sender);
        }
        if theirs == ours {
            return;
        }
        let since = |membership: &Self, topic| membership.fetched_at.get(&topic).map(|at| now.since(*at));
        for (topic, differs) in
            [(SyncTopic::Roster, theirs.roster != ours.roster), (SyncTopic::Layout, theirs.layout != ours.layout)]
        {
            if differs && since(self, topic).is_none_or(|since| since >= self.config.fetch_interval) {
                self.fetch(now, sender, topic);
            }
        }
        // Tables of different rosters differ, and no fetch of the table would mend that.
        if theirs.roster != ours.roster || theirs.table == ours.table {
            return;
        }
        // A suspicion ends in news of its own.
        let is_quiet = now.since(self.changed_at) >= self.config.quiet_period && self.table.suspect() == 0;
        let limit = if is_quiet { self.config.fetch_interval } else { self.config.divergence_timeout };
        // The first difference is that of a node that just began and knows nothing.
        if since(self, SyncTopic::Table).is_none_or(|since| since >= limit) {
            self.fetch(now, sender, SyncTopic::Table);
        }
    }

    fn fetch(&mut self, now: Instant, from: MemberIndex, topic: SyncTopic) {
        self.fetched_at.insert(topic, now);
        self.counters.fetches += 1;
        self.outputs.push(GossipOutput::Fetch { from: self.table.id(from), topic });
    }
}
