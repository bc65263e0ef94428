//! Handling of received gossip datagrams and fetched member tables.

use bytes::Bytes;

use super::message::{self, GossipDigests, GossipMessage, MemberUpdate, MessageKind};
use super::probe::{ProbeStage, RelayedProbe};
use super::table::{MemberIndex, MemberState, MemberVersion};
use super::{GossipOutput, Membership, MetadataDigests, SyncTopic};
use crate::types::{Instant, NodeId};

/// Percentage of the probe timeout after which a relaying member sends a nack, so that the nack arrives before the
/// requester's deadline (Lifeguard, section IV.A).
const NACK_PERCENT: u32 = 80;

impl Membership {
    /// Handles a gossip datagram. `from` is the node in the connection's certificate. Malformed input is counted and
    /// ignored.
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
        // Apply the updates first, so that the reply carries any refutation.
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
                    self.complete_probe();
                }
            }
            MessageKind::PingReq(subject) => self.relay_probe(now, sender, sequence, subject),
            MessageKind::IndirectAck => {
                if self.probe.as_ref().is_some_and(|p| p.sequence == sequence && p.target != sender) {
                    self.counters.probes_relayed += 1;
                    self.complete_probe();
                }
            }
            MessageKind::Nack => {
                if let Some(probe) = self.probe.as_mut().filter(|probe| probe.sequence == sequence)
                    && let ProbeStage::Indirect { requested, nacks } = &mut probe.stage
                {
                    *nacks = nacks.saturating_add(1).min(*requested);
                }
            }
            MessageKind::Compare if message.digests != self.digests() => self.send(sender, MessageKind::Gossip, 0),
            MessageKind::Compare | MessageKind::Gossip => {}
        }
    }

    /// Pings `subject` on behalf of `requester`, as an indirect probe.
    fn relay_probe(&mut self, now: Instant, requester: MemberIndex, requester_sequence: u32, subject: NodeId) {
        let Some(target) = self.table.find(subject).filter(|member| self.local_index != Some(*member)) else {
            self.counters.unknown += 1;
            return;
        };
        if self.relays.is_full() {
            return;
        }
        let sequence = self.next_sequence();
        let nack_at = now.after(self.config.probe_timeout * NACK_PERCENT / 100);
        self.relays.insert(sequence, RelayedProbe { requester, requester_sequence, target }, nack_at);
        self.send(target, MessageKind::Ping, sequence);
    }

    /// Treats a received message as an update that its sender is alive at `version`.
    fn observe_sender(&mut self, now: Instant, sender: MemberIndex, version: MemberVersion, kind: MessageKind) {
        if version > self.table.version(sender) {
            // The sender broadcasts its own new version. Rebroadcast it only if it clears an accusation.
            let recovered = self.table.state(sender) != MemberState::Alive;
            self.mark_alive(sender, version);
            if recovered {
                self.broadcast(now, sender, sender);
            }
        } else if self.table.state(sender) != MemberState::Alive
            && kind != MessageKind::Ping
            && self.reminder_budget > 0
        {
            // The sender still uses the accused version, so it has missed the accusation (memberlist#311). The ack to a
            // ping carries the accusation anyway.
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

    /// Handles gossip about this node's own liveness, and refutes the claim unless it is outdated. Only a node itself
    /// may increment its SWIM incarnation.
    fn apply_self_update(&mut self, now: Instant, local_index: MemberIndex, update: &MemberUpdate) {
        match update.state {
            MemberState::Alive if update.version <= self.version => {}
            MemberState::Suspect | MemberState::Unreachable if update.version < self.version => {
                self.counters.stale_accusations += 1;
            }
            MemberState::Alive | MemberState::Suspect | MemberState::Unreachable => {
                // `Alive` with a newer version means that this node has lost its boot generation, so it must supersede
                // that version too.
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
        self.suspicions.cancel(member);
        self.retries.start(member, &self.config, &mut self.rng, now);
        self.set_state(member, version, MemberState::Unreachable);
    }

    /// Starts or confirms a suspicion of `subject` at `version`, after a failed probe by `accuser`, which may be this
    /// node.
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

    /// Merges a member table fetched from a peer.
    ///
    /// Members that the peer considers unreachable only become suspect, so that they can refute. If the table marks
    /// most members unreachable, the peer was probably cut off itself, and its accusations are ignored.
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
        let unreachable = entries.iter().filter(|(_, _, state)| *state == MemberState::Unreachable).count();
        let cut_off = unreachable * 2 > entries.len();
        for (node, version, state) in entries {
            let accuser = self.table.id(sender);
            match state {
                MemberState::Alive => self.apply_update(now, &MemberUpdate { node, version, state, accuser }),
                MemberState::Suspect | MemberState::Unreachable if cut_off => {}
                MemberState::Suspect | MemberState::Unreachable => {
                    self.apply_update(now, &MemberUpdate { node, version, state: MemberState::Suspect, accuser });
                    // The suspicion has already expired on another node, so use the minimum timeout.
                    if state == MemberState::Unreachable
                        && let Some(subject) = self.table.find(node)
                    {
                        self.suspicions.shorten(subject, &self.suspicion_timeout);
                    }
                }
            }
        }
    }

    /// Compares a gossip sender's cluster state digests with this node's, and requests a fetch of each kind of state
    /// that differs. Each kind is fetched at most once per `fetch_interval`.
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
        // Tables for different rosters always differ, and fetching the table would not fix that.
        if theirs.roster != ours.roster || theirs.table == ours.table {
            return;
        }
        // An active suspicion will end in another update, so the table is not quiet yet.
        let is_quiet = now.since(self.changed_at) >= self.config.quiet_period && self.table.suspect() == 0;
        let limit = if is_quiet { self.config.fetch_interval } else { self.config.divergence_timeout };
        // The first difference is fetched immediately, because a node that has just started knows nothing.
        if since(self, SyncTopic::Table).is_none_or(|since| since >= limit) {
            self.fetch(now, sender, SyncTopic::Table);
        }
    }

    fn fetch(&mut self, now: Instant, from: MemberIndex, topic: SyncTopic) {
        self.fetched_at.insert(topic, now);
        self.outputs.push(GossipOutput::Fetch { from: self.table.id(from), topic });
    }
}
