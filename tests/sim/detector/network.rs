//! The simulated network that connects failure detectors, injects faults and collects stats.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::membership::{GossipOutput, MemberIds, MemberState, Membership, MembershipConfig, SyncTopic};
use quorate_protocol::types::{BootGeneration, Instant, NodeId};

use crate::event::MS;
use crate::event_queue::EventQueue;
use crate::rng::SimRng;

/// The maximum number of datagrams queued at an overloaded node. It models a socket buffer: further datagrams are
/// dropped.
const INBOX_MAX: usize = 1_024;
/// The time that a restarted node takes to reconnect to its peers. It models a handshake under load.
const HANDSHAKE_NS: u64 = 200 * MS;
/// The datagram loss rate, in parts per million.
const LOSS: u32 = 10_000;
/// The one-way latency. One datagram in a hundred takes up to 50 times as long.
const LATENCY_NS: RangeInclusive<u64> = 200_000..=2 * MS;
/// The duration of an overloaded node's stall.
const ASLEEP_NS: RangeInclusive<u64> = 500 * MS..=12_000 * MS;
/// The time that an overloaded node runs between stalls.
const AWAKE_NS: RangeInclusive<u64> = 5 * MS..=500 * MS;
/// The time that an overloaded node takes to process one datagram.
const HANDLING_NS: RangeInclusive<u64> = 0..=5 * MS;

/// Traffic and false-positive counters of a failure detector simulation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct DetectorStats {
    /// The number of simulation events processed.
    pub(super) events: u64,
    /// The total size of the datagrams sent, in bytes.
    pub(super) bytes: u64,
    /// The total size of the fetched membership tables, in bytes.
    pub(super) fetched_bytes: u64,
    /// The number of times that a healthy node declared a healthy, running node unreachable.
    pub(super) false_positives: u64,
    /// The number of times that an overloaded node declared a healthy, running node unreachable.
    pub(super) false_positives_by_overloaded: u64,
    /// The number of times that a healthy node declared an overloaded node unreachable. This is not a false positive.
    pub(super) overloaded_unreachable: u64,
}

/// A scheduled event in the failure detector simulation.
enum DetectorEvent {
    Tick { node: u32 },
    Deliver { from: u32, to: u32, bytes: Bytes },
    Table { from: u32, to: u32, incarnation: u32, bytes: Bytes },
    ProcessInbox { node: u32 },
    Sleep { node: u32 },
    LinksUp { node: u32, incarnation: u32 },
}

/// A member in the failure detector simulation: its detector, timer and datagram inbox.
struct DetectorNode {
    detector: Option<Membership>,
    /// A counter incremented on every start and stop, so that events for an earlier process are ignored.
    incarnation: u32,
    generation: u64,
    /// The time of the currently scheduled tick. Tick events for other times are stale and are ignored.
    next_tick: u64,
    /// Whether the node is connected to its peers. Datagrams to or from a disconnected node are dropped.
    linked: bool,
    /// The time until which an overloaded node is stalled or busy with a datagram.
    busy_until: u64,
    inbox: VecDeque<(u32, Bytes)>,
}

/// A simulated cluster of failure detectors that exchange datagrams in virtual time.
pub(super) struct DetectorNetwork {
    /// The number of members. They are numbered from 0.
    size: u32,
    /// The number of overloaded members. They are the ones with the lowest numbers.
    overloaded: u32,
    roster: MemberIds,
    events: EventQueue<DetectorEvent>,
    now: u64,
    network_rng: SimRng,
    load_rng: SimRng,
    seed_rng: SimRng,
    nodes: Vec<DetectorNode>,
    tracker: Option<PropagationTracker>,
    stats: DetectorStats,
}

/// A record of which members have learned of one member's failure or restart, and when.
struct PropagationTracker {
    subject: u32,
    /// The boot counter of the restarted member, when measuring how fast news of a restart spreads. `None` when
    /// measuring how fast a failure is detected.
    generation: Option<u64>,
    since: u64,
    informed: Vec<bool>,
    /// The times at which members learned of the tracked failure or restart, in ascending order.
    times: Vec<u64>,
}

impl DetectorNetwork {
    /// Creates a simulated cluster in which all members start simultaneously, already connected to each other.
    #[must_use]
    pub(super) fn new(seed: u64, size: u32, overloaded: u32) -> Self {
        assert!(overloaded < size, "at least one node must not be overloaded");
        let sim_node = |_| DetectorNode {
            detector: None,
            incarnation: 0,
            generation: 0,
            next_tick: u64::MAX,
            linked: false,
            busy_until: 0,
            inbox: VecDeque::new(),
        };
        let mut network = Self {
            nodes: (0..size).map(sim_node).collect(),
            roster: MemberIds::new((0..size).map(node_id)),
            events: EventQueue::new(),
            now: 0,
            network_rng: SimRng::new(seed, "network"),
            load_rng: SimRng::new(seed, "load"),
            seed_rng: SimRng::new(seed, "seeds"),
            tracker: None,
            stats: DetectorStats::default(),
            size,
            overloaded,
        };
        for node in 0..size {
            network.start(node);
            let sim_node = network.node_mut(node);
            sim_node.linked = true;
            // Bring up all links of one detector before the next, for CPU cache locality.
            if let Some(detector) = &mut sim_node.detector {
                for other in (0..size).filter(|other| *other != node) {
                    detector.handle_link(Instant::from_nanos(0), node_id(other), true);
                }
            }
            if node < overloaded {
                let at = network.random_nanos(AWAKE_NS);
                network.events.push(at, DetectorEvent::Sleep { node });
            }
        }
        for node in 0..size {
            network.drain_outputs(node);
        }
        network
    }

    /// Returns the counters accumulated since the simulation started.
    #[must_use]
    pub(super) fn stats(&self) -> DetectorStats {
        self.stats
    }

    /// Stops a member without notifying its peers. Its connections still appear open, as they do when a machine dies.
    pub(super) fn kill(&mut self, node: u32) {
        let sim_node = self.node_mut(node);
        sim_node.detector = None;
        sim_node.incarnation += 1;
        sim_node.next_tick = u64::MAX;
        sim_node.inbox.clear();
    }

    /// Restarts a member and increments its boot counter. Its connections close and are reestablished after a handshake
    /// delay.
    pub(super) fn restart(&mut self, node: u32) {
        self.kill(node);
        self.start(node);
        self.node_mut(node).linked = false;
        self.drain_outputs(node);
        let now = self.instant();
        for other in (0..self.size).filter(|other| *other != node) {
            if let Some(detector) = &mut self.nodes[other as usize].detector {
                detector.handle_link(now, node_id(node), false);
            }
            self.drain_outputs(other);
        }
        let incarnation = self.node(node).incarnation;
        self.events.push(self.now + HANDSHAKE_NS, DetectorEvent::LinksUp { node, incarnation });
    }

    /// Starts measuring how long the other members take to declare `subject` unreachable.
    pub(super) fn track_death(&mut self, subject: u32) {
        self.track(subject, None);
    }

    /// Starts measuring how long the other members take to learn the current boot generation of `subject`.
    pub(super) fn track_generation(&mut self, subject: u32) {
        let generation = self.node(subject).generation;
        self.track(subject, Some(generation));
    }

    /// Returns the time until `percent` percent of the other running members learned of the tracked failure or restart,
    /// or `None` if too few have so far.
    #[must_use]
    pub(super) fn propagation_time(&self, percent: usize) -> Option<Duration> {
        let tracker = self.tracker.as_ref()?;
        let running =
            (0..).zip(&self.nodes).filter(|(node, sim_node)| *node != tracker.subject && sim_node.detector.is_some());
        let needed = (running.count() * percent).div_ceil(100).max(1);
        tracker.times.get(needed - 1).map(|at| Duration::from_nanos(at - tracker.since))
    }

    /// Runs the simulation for the given amount of virtual time.
    pub(super) fn run(&mut self, time: Duration) {
        let end = self.now + u64::try_from(time.as_nanos()).expect("a scenario lasts minutes");
        while let Some((at, event)) = self.events.pop() {
            if at > end {
                self.events.push(at, event);
                break;
            }
            self.now = at;
            self.stats.events += 1;
            self.handle_event(event);
        }
        self.now = end;
    }

    fn handle_event(&mut self, event: DetectorEvent) {
        let now = self.instant();
        match event {
            DetectorEvent::Tick { node } => {
                let at = self.now;
                let sim_node = self.node_mut(node);
                if sim_node.next_tick != at {
                    return;
                }
                // On odd-numbered nodes only the inbox stalls: their timers fire on time and find no replies.
                if sim_node.busy_until > at && node % 2 == 0 {
                    sim_node.next_tick = sim_node.busy_until;
                    let at = sim_node.busy_until;
                    self.events.push(at, DetectorEvent::Tick { node });
                    return;
                }
                sim_node.next_tick = u64::MAX;
                if let Some(detector) = &mut sim_node.detector {
                    detector.handle_tick(now);
                }
                self.drain_outputs(node);
            }
            DetectorEvent::Deliver { from, to, bytes } if to < self.overloaded => {
                let at = self.now;
                let sim_node = self.node_mut(to);
                if sim_node.inbox.len() < INBOX_MAX && sim_node.detector.is_some() {
                    sim_node.inbox.push_back((from, bytes));
                    let first = (sim_node.inbox.len() == 1).then_some(sim_node.busy_until.max(at));
                    if let Some(first) = first {
                        self.events.push(first, DetectorEvent::ProcessInbox { node: to });
                    }
                }
            }
            DetectorEvent::Deliver { from, to, bytes } => {
                if let Some(detector) = &mut self.node_mut(to).detector {
                    detector.handle_datagram(now, node_id(from), &bytes);
                }
                self.drain_outputs(to);
            }
            DetectorEvent::Table { from, to, incarnation, bytes } => {
                if self.node(to).incarnation == incarnation
                    && let Some(detector) = &mut self.node_mut(to).detector
                {
                    detector.handle_table(now, node_id(from), &bytes);
                }
                self.drain_outputs(to);
            }
            DetectorEvent::ProcessInbox { node } => self.process_inbox(node),
            DetectorEvent::Sleep { node } => {
                let wakes = self.now + self.random_nanos(ASLEEP_NS);
                let sleeps = wakes + self.random_nanos(AWAKE_NS);
                self.node_mut(node).busy_until = wakes;
                self.events.push(sleeps, DetectorEvent::Sleep { node });
            }
            DetectorEvent::LinksUp { node, incarnation } => {
                if self.node(node).incarnation == incarnation {
                    self.link_to_all(node);
                }
            }
        }
    }

    /// Processes one datagram from an overloaded node's inbox, or reschedules if the node is still busy.
    fn process_inbox(&mut self, node: u32) {
        let now = self.now;
        let handling = self.random_nanos(HANDLING_NS);
        let sim_node = self.node_mut(node);
        if sim_node.busy_until > now {
            let at = sim_node.busy_until;
            self.events.push(at, DetectorEvent::ProcessInbox { node });
            return;
        }
        let Some((from, bytes)) = sim_node.inbox.pop_front() else { return };
        sim_node.busy_until = now + handling;
        let next = (!sim_node.inbox.is_empty()).then_some(sim_node.busy_until);
        if let Some(detector) = &mut sim_node.detector {
            detector.handle_datagram(Instant::from_nanos(now), node_id(from), &bytes);
        }
        if let Some(next) = next {
            self.events.push(next, DetectorEvent::ProcessInbox { node });
        }
        self.drain_outputs(node);
    }

    /// Executes a detector's I/O requests, records its state changes and schedules its next tick.
    fn drain_outputs(&mut self, node: u32) {
        let outputs: Vec<_> = self.node_mut(node).detector.iter_mut().flat_map(Membership::drain).collect();
        for output in outputs {
            match output {
                GossipOutput::Send { to, bytes } => self.send(node, node_index(to), bytes),
                GossipOutput::Changed { node: subject, state } => {
                    self.record_state_change(node, node_index(subject), state);
                }
                GossipOutput::Fetch { from, topic: SyncTopic::Table } => self.fetch(node, node_index(from)),
                GossipOutput::Fetch { topic: SyncTopic::Roster | SyncTopic::Layout, .. } => {}
            }
        }
        self.poll_generation(node);
        let sim_node = self.node_mut(node);
        let Some(detector) = &sim_node.detector else { return };
        let due = detector.next_deadline().as_nanos();
        if due < sim_node.next_tick {
            sim_node.next_tick = due;
            self.events.push(due, DetectorEvent::Tick { node });
        }
    }

    fn send(&mut self, from: u32, to: u32, bytes: Bytes) {
        self.stats.bytes += bytes.len() as u64;
        let lost = self.network_rng.chance(LOSS);
        if lost || to >= self.size {
            return;
        }
        if !self.node(from).linked || !self.node(to).linked {
            return;
        }
        let delay = self.delay();
        self.events.push(self.now + delay, DetectorEvent::Deliver { from, to, bytes });
    }

    fn delay(&mut self) -> u64 {
        let delay = self.network_rng.between(*LATENCY_NS.start(), *LATENCY_NS.end());
        if self.network_rng.chance(10_000) { delay * self.network_rng.between(1, 50) } else { delay }
    }

    fn fetch(&mut self, node: u32, from: u32) {
        if !self.node(from).linked || !self.node(node).linked {
            return;
        }
        let Some(bytes) = self.node(from).detector.as_ref().map(Membership::table_record) else { return };
        self.stats.fetched_bytes += bytes.len() as u64;
        // A fetch takes one round trip, after any stall on either side has ended.
        let free = self.node(from).busy_until.max(self.node(node).busy_until).max(self.now);
        let at = free + self.delay() + self.delay();
        let incarnation = self.node(node).incarnation;
        self.events.push(at, DetectorEvent::Table { from, to: node, incarnation, bytes });
    }

    fn record_state_change(&mut self, observer: u32, subject: u32, state: MemberState) {
        let overloaded = self.overloaded;
        // A restarted member really is unreachable until its links are up.
        let is_responsive = self.node(subject).detector.is_some() && self.node(subject).linked;
        let is_false_positive = subject >= overloaded && is_responsive;
        match state {
            MemberState::Unreachable if is_false_positive && observer >= overloaded => self.stats.false_positives += 1,
            MemberState::Unreachable if is_false_positive => self.stats.false_positives_by_overloaded += 1,
            MemberState::Unreachable if subject < overloaded && observer >= overloaded => {
                self.stats.overloaded_unreachable += 1;
            }
            MemberState::Alive | MemberState::Suspect | MemberState::Unreachable => {}
        }
        let now = self.now;
        if let Some(tracker) =
            self.tracker.as_mut().filter(|tracker| tracker.subject == subject && tracker.generation.is_none())
        {
            let informed = &mut tracker.informed[observer as usize];
            if state == MemberState::Unreachable && !*informed {
                *informed = true;
                tracker.times.push(now);
            }
        }
    }

    fn track(&mut self, subject: u32, generation: Option<u64>) {
        let informed = vec![false; self.nodes.len()];
        self.tracker = Some(PropagationTracker { subject, generation, since: self.now, informed, times: Vec::new() });
    }

    /// Records the current time if `node` has just learned of the member restart whose propagation is being measured.
    fn poll_generation(&mut self, node: u32) {
        let Some(tracker) = &mut self.tracker else { return };
        let Some(generation) = tracker.generation else { return };
        let informed = &mut tracker.informed[node as usize];
        let detector = self.nodes[node as usize].detector.as_ref();
        let version = detector.and_then(|detector| detector.version(node_id(tracker.subject)));
        let is_known = version.is_some_and(|version| version.generation().as_u64() >= generation);
        if node != tracker.subject && !*informed && is_known {
            *informed = true;
            tracker.times.push(self.now);
        }
    }

    fn start(&mut self, node: u32) {
        let seed = self.seed_rng.seed();
        let generation = self.node(node).generation + 1;
        let config = MembershipConfig::default();
        let boot = BootGeneration::new(generation);
        let detector = Membership::new(config, node_id(node), boot, self.roster.clone(), seed, self.instant());
        let sim_node = self.node_mut(node);
        sim_node.generation = generation;
        sim_node.incarnation += 1;
        sim_node.detector = Some(detector);
    }

    /// Connects `node` to all other running members, and notifies the failure detectors at both ends.
    fn link_to_all(&mut self, node: u32) {
        let now = self.instant();
        self.node_mut(node).linked = true;
        for other in (0..self.size).filter(|other| *other != node) {
            for (here, there) in [(node, other), (other, node)] {
                let both = self.node(here).detector.is_some() && self.node(there).detector.is_some();
                if let Some(detector) = self.node_mut(here).detector.as_mut().filter(|_| both) {
                    detector.handle_link(now, node_id(there), true);
                }
            }
            self.drain_outputs(other);
        }
        self.drain_outputs(node);
    }

    fn random_nanos(&mut self, range: RangeInclusive<u64>) -> u64 {
        self.load_rng.between(*range.start(), *range.end())
    }

    fn instant(&self) -> Instant {
        Instant::from_nanos(self.now)
    }

    fn node(&self, node: u32) -> &DetectorNode {
        &self.nodes[node as usize]
    }

    fn node_mut(&mut self, node: u32) -> &mut DetectorNode {
        &mut self.nodes[node as usize]
    }
}

fn node_id(number: u32) -> NodeId {
    NodeId::new(u128::from(number) << 96)
}

fn node_index(id: NodeId) -> u32 {
    u32::try_from(id.as_u128() >> 96).expect("the upper 32 bits of a node ID fit in a u32")
}
