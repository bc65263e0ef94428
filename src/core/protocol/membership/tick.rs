//! Timer-driven work of the failure detector: probes, gossip rounds, suspicion timeouts, nacks, retries and digest
//! comparisons.

use super::Membership;
use super::message::MessageKind;
use super::probe::{Probe, ProbeStage, random_below};
use super::retry::jittered;
use super::table::{MemberIndex, MemberState};
use crate::types::Instant;

/// Maximum number of members skipped in one search for a probe target. The search resumes in the next interval.
const SKIPS_MAX: usize = 32;

/// Maximum number of random draws to find one member that matches a filter. With only one match among three members,
/// all draws miss in about 0.15% of the searches.
const DRAWS_MAX: usize = 16;

/// Maximum number of pings to unreachable members per gossip interval. It bounds the traffic when half of a large
/// cluster is down, together with `REMINDERS_MAX`, which limits the messages that tell members that they are suspected.
const RETRIES_MAX: usize = 2;
const REMINDERS_MAX: u32 = 8;

impl Membership {
    /// Returns the time at which [`Self::handle_tick`] must be called next. Any input can make it earlier.
    #[must_use]
    pub fn next_deadline(&self) -> Instant {
        let probe = self.probe.as_ref().map(|probe| match probe.stage {
            ProbeStage::Direct { deadline } => deadline,
            ProbeStage::Indirect { .. } => probe.deadline,
        });
        let gossip = (!self.broadcasts.is_empty()).then_some(self.gossip_at);
        let retry = self.retries.deadline().map(|due| due.max(self.retry_at));
        let others = [gossip, self.suspicions.deadline(), self.relays.deadline(), retry];
        let first = probe.unwrap_or(self.probe_at).min(self.compare_at);
        others.into_iter().flatten().fold(first, Instant::min)
    }

    /// Runs the timers that are due. An early call does nothing, and a late call counts as a stall of this node instead
    /// of a failure of other members.
    pub fn handle_tick(&mut self, now: Instant) {
        self.compensate_stall(now);
        while let Some(member) = self.suspicions.take_due(now) {
            self.expire_suspicion(now, member);
        }
        self.step_probe(now);
        while let Some(relay) = self.relays.take_due(now) {
            self.send(relay.requester, MessageKind::Nack, relay.requester_sequence);
        }
        self.ping_unreachable(now);
        if self.compare_at <= now {
            self.compare_at = now.after(jittered(self.config.compare_interval, &mut self.rng));
            if let Some(to) = self.pick_member(Self::is_connected) {
                self.send(to, MessageKind::Compare, 0);
            }
        }
        if self.gossip_at <= now {
            self.reminder_budget = REMINDERS_MAX;
            if !self.broadcasts.is_empty() {
                self.gossip_at = now.after(self.config.gossip_interval);
                self.gossip();
            }
        }
    }

    fn ping_unreachable(&mut self, now: Instant) {
        if self.retry_at > now {
            return;
        }
        for _ in 0..RETRIES_MAX {
            let Some(member) = self.retries.next_due(&self.config, &mut self.rng, now) else { break };
            self.retry_at = now.after(self.config.gossip_interval);
            let sequence = self.next_sequence();
            self.send(member, MessageKind::Ping, sequence);
        }
    }

    /// Extends all suspicions by the delay if this tick is at least `probe_timeout` late. This node was then stalled,
    /// so acks and refutations may be waiting unread.
    fn compensate_stall(&mut self, now: Instant) {
        let late = now.since(self.next_deadline());
        if late >= self.config.probe_timeout {
            self.counters.stalls += 1;
            self.health.degrade(1);
            self.suspicions.postpone(late);
            self.probe = None;
            self.probe_at = now;
        }
    }

    /// Marks a suspect that did not refute in time as unreachable, and broadcasts the update.
    fn expire_suspicion(&mut self, now: Instant, member: MemberIndex) {
        let version = self.table.version(member);
        let accuser = self.local_index.unwrap_or(member);
        self.mark_unreachable(now, member, version);
        self.broadcast(now, member, accuser);
    }

    fn step_probe(&mut self, now: Instant) {
        match self.probe.as_ref().map(|probe| (probe.stage, probe.deadline)) {
            None if self.probe_at <= now => self.start_probe(now),
            Some((ProbeStage::Direct { deadline }, _)) if deadline <= now => self.send_ping_reqs(),
            Some((ProbeStage::Indirect { requested, nacks }, deadline)) if deadline <= now => {
                self.fail_probe(now, requested, nacks);
                self.start_probe(now);
            }
            None | Some(_) => {}
        }
    }

    fn start_probe(&mut self, now: Instant) {
        let deadline = now.after(self.health.scale(self.config.probe_interval));
        self.probe_at = deadline;
        if self.local_index.is_none() {
            return;
        }
        let Some(target) = self.next_target(now) else { return };
        self.counters.probes += 1;
        let sequence = self.next_sequence();
        let direct = now.after(self.health.scale(self.config.probe_timeout));
        self.probe = Some(Probe { target, sequence, stage: ProbeStage::Direct { deadline: direct }, deadline });
        if self.down_since.contains_key(&target) {
            // The link has been down for `link_timeout`, so skip the direct ping. Other members may still have a link.
            self.send_ping_reqs();
        } else {
            self.send(target, MessageKind::Ping, sequence);
        }
    }

    /// Returns the next member to probe, if a probe is needed. Unreachable members have their own retry schedule.
    fn next_target(&mut self, now: Instant) -> Option<MemberIndex> {
        for _ in 0..SKIPS_MAX.min(self.table.len()) {
            let member = self.probe_order.next(&mut self.rng)?;
            let state = self.table.state(member);
            if self.local_index == Some(member) || state == MemberState::Unreachable {
                continue;
            }
            let waiting =
                self.down_since.get(&member).is_some_and(|since| now.since(*since) < self.config.link_timeout);
            if waiting {
                self.counters.probes_deferred += 1;
                continue;
            }
            return Some(member);
        }
        None
    }

    fn send_ping_reqs(&mut self) {
        let Some((target, sequence)) = self.probe.as_ref().map(|probe| (probe.target, probe.sequence)) else { return };
        let subject = self.table.id(target);
        let helpers = self.pick_members(self.config.indirect_probes, |membership, member| {
            member != target && membership.table.state(member) == MemberState::Alive && membership.is_connected(member)
        });
        for helper in &helpers {
            self.send(*helper, MessageKind::PingReq(subject), sequence);
        }
        let requested = u32::try_from(helpers.len()).unwrap_or(u32::MAX);
        // Wait for the rest of the interval even if no member can relay, because the direct ack may still arrive.
        if let Some(probe) = &mut self.probe {
            probe.stage = ProbeStage::Indirect { requested, nacks: 0 };
        }
    }

    fn fail_probe(&mut self, now: Instant, requested: u32, nacks: u32) {
        let (Some(probe), Some(local_index)) = (self.probe.take(), self.local_index) else { return };
        self.counters.probes_failed += 1;
        // As in memberlist, a nack proves that this node can receive, so only missing nacks degrade its health.
        let missing = if requested == 0 { 1 } else { requested.saturating_sub(nacks) };
        self.health.degrade(missing);
        let version = self.table.version(probe.target);
        self.mark_suspect(now, probe.target, version, local_index);
    }

    fn gossip(&mut self) {
        let connected = self.pick_members(self.config.gossip_targets, |membership, member| {
            membership.table.state(member) != MemberState::Unreachable && membership.is_connected(member)
        });
        // Use up the transmit counts even with no member connected. Updates that stayed queued until a network
        // partition healed would be stale accusations.
        let targets = if connected.is_empty() { self.pick_members(1, |_, _| true) } else { connected };
        if self.table.len() <= 1 {
            self.broadcasts.transmit(self.transmit_limit, |_, _| true);
        }
        for to in targets {
            if self.broadcasts.is_empty() {
                break;
            }
            if self.table.state(to) == MemberState::Unreachable {
                self.broadcasts.transmit(self.transmit_limit, |_, _| true);
            }
            self.send(to, MessageKind::Gossip, 0);
        }
    }

    /// Returns whether this node's outgoing connection to `member` is up.
    fn is_connected(&self, member: MemberIndex) -> bool {
        !self.down_since.contains_key(&member)
    }

    /// Returns a random peer that matches `filter`, or `None` if `DRAWS_MAX` draws find none.
    fn pick_member(&mut self, filter: impl Fn(&Self, MemberIndex) -> bool) -> Option<MemberIndex> {
        for _ in 0..DRAWS_MAX {
            if self.table.len() == 0 {
                break;
            }
            let member = MemberIndex::new(random_below(&mut self.rng, self.table.len()));
            if self.local_index != Some(member) && filter(self, member) {
                return Some(member);
            }
        }
        None
    }

    /// Returns up to `count` distinct random peers that match `filter`.
    fn pick_members(&mut self, count: usize, filter: impl Fn(&Self, MemberIndex) -> bool) -> Vec<MemberIndex> {
        let mut found = Vec::with_capacity(count);
        for _ in 0..count {
            let Some(member) =
                self.pick_member(|membership, member| !found.contains(&member) && filter(membership, member))
            else {
                break;
            };
            found.push(member);
        }
        found
    }
}
