//! The event loop of a run, and its phases.
//!
//! ```text
//!   Load       client sessions send requests while the nemesis injects faults
//!   Heal       all faults end, in-flight requests finish and the replicas converge; watchers then catch up
//!   Cooldown   exchanges and handoffs that are still in progress finish
//!   Quiet      the cluster must stay idle
//!   PowerLoss  all nodes lose power and restart (only some seeds, with `sync` durability)
//!   Check      every item is read through several nodes, then the disks are inspected
//!   Probe      a minority is impaired, and the majority must serve every kind of request (only some seeds)
//!   Death      instead of that, a node dies for good and must be healed and excused (only seeds that heal)
//! ```

use std::sync::Arc;

use quorate_model::objects::VersionBug;
use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::version::JoinBug;

use crate::bugs::SimBug;
use crate::checkers::convergence::CONVERGENCE_NS_MAX;
use crate::checkers::{black_box, convergence, disk_state, feed};
use crate::cluster::{RunPhase, SimCluster};
use crate::control::{self, ControlInput, MetadataKind, ticks};
use crate::event::{MS, SimEvent};
use crate::options::{Fault, SimOptions};
use crate::report::SimStats;
use crate::sites::client::FIRST_ID as FIRST_SITE_ID;
use crate::sites::script::SiteScript;
use crate::workload::backups::BackupWorkload;
use crate::workload::dynamodb::DynamoDbWorkload;
use crate::workload::feed::requests::FIRST_ID as FIRST_FEED_ID;
use crate::workload::feed::{AUDIT_INTERVAL_NS, FeedWorkload};
use crate::workload::item_store::ItemResponse;
use crate::workload::layout_changes::{AdminWorkload, PROPAGATION_MS_MAX};
use crate::workload::liveness::{self, LivenessProbes};
use crate::workload::models::ModelWorkload;
use crate::workload::objects::ObjectWorkload;
use crate::workload::ordered::OrderedScanner;
use crate::workload::registers::RegisterWorkload;
use crate::workload::registers::attempts::{self, Sender};
use crate::workload::sessions::SessionKind;
use crate::workload::versions::VersionWorkload;
use crate::workload::{objects, requests, responses};
use crate::{addresses, crash_points, gossip, healing, links, nemesis, process, upgrades, write_offs};

/// The maximum duration of the simulated client workload. A run with a slow network or long process pauses can reach
/// this limit.
const LOAD_NS_MAX: u64 = 300_000 * MS;
/// The time for in-flight requests to finish. It covers the longest time budget, forwarding and the slowest frame.
const DRAIN_NS: u64 = 10_000 * MS;
/// The time that the simulation waits after replicas converge, so that anti-entropy and hinted handoff still in
/// progress can finish. Seed 5800000233 showed the need for this wait.
const COOLDOWN_NS: u64 = 2_000 * MS;
/// The time for which a converged cluster must stay idle.
const QUIET_NS: u64 = 1_000 * MS;
/// The number of nodes through which the final check reads each item.
const AUDITS_PER_ITEM: usize = 2;

/// The top-level driver of one simulation run, which feeds scheduled events to the simulated cluster and its workloads.
pub(crate) struct Simulation {
    pub(crate) sim: SimCluster,
    pub(crate) admins: AdminWorkload,
    object_workload: ObjectWorkload,
    register_workload: RegisterWorkload,
    model_workload: ModelWorkload,
    dynamodb_workload: DynamoDbWorkload,
    version_workload: VersionWorkload,
    feed_workload: FeedWorkload,
    ordered_scanner: OrderedScanner,
    backup_workload: BackupWorkload,
    site_script: SiteScript,
    probes: LivenessProbes,
    /// The hash of all simulation events so far in order, used to check that a seed replays identically.
    pub(crate) hash: u64,
    /// The stats at the start of the quiet phase, after the replicas have converged.
    stats_at_convergence: SimStats,
    /// The number of copies with a TTL at the same time.
    expiring_copies: usize,
    heal_deadline: u64,
}

impl Simulation {
    pub(crate) fn new(options: SimOptions) -> Self {
        JoinBug::inject(options.bug.and_then(SimBug::join_bug));
        VersionBug::inject(options.bug.and_then(SimBug::version_bug));
        Self {
            admins: AdminWorkload::new(&options),
            object_workload: ObjectWorkload::new(options.seed),
            register_workload: RegisterWorkload::new(&options),
            model_workload: ModelWorkload::new(options.seed),
            dynamodb_workload: DynamoDbWorkload::new(options.seed, &options.load.dynamodb),
            version_workload: VersionWorkload::new(options.seed),
            feed_workload: FeedWorkload::default(),
            ordered_scanner: OrderedScanner::new(options.seed),
            backup_workload: BackupWorkload::default(),
            site_script: SiteScript::default(),
            probes: LivenessProbes::default(),
            hash: options.seed,
            stats_at_convergence: SimStats::default(),
            expiring_copies: 0,
            heal_deadline: 0,
            sim: SimCluster::new(options),
        }
    }

    /// Runs until all phases are complete or a checker reports a violation.
    pub(crate) fn run(&mut self) {
        disk_state::check_owners(&mut self.sim);
        if self.sim.violation.is_some() {
            return;
        }
        // The creation of the cluster has writes too.
        if self.sim.options.nemesis.kinds.contains(&Fault::CrashAtWrite) {
            crash_points::add(&mut self.sim);
        }
        if self.sim.options.has_upgrade() {
            upgrades::start(&mut self.sim);
        }
        (0..self.sim.options.nodes).for_each(|node_idx| process::start(&mut self.sim, node_idx));
        for session in 0..self.sim.workload.sessions.len() {
            self.sim.events.push(50 * MS, SimEvent::SessionStep { session });
        }
        self.register_workload.start(&mut self.sim);
        self.model_workload.start(&mut self.sim);
        self.dynamodb_workload.start(&mut self.sim);
        self.version_workload.start(&mut self.sim);
        self.feed_workload.start(&mut self.sim);
        self.backup_workload.start(&mut self.sim);
        self.site_script.start(&mut self.sim);
        if self.sim.options.load.ordered_tables {
            self.sim.events.push(50 * MS, SimEvent::OrderedScanStep);
        }
        self.sim.events.push(100 * MS, SimEvent::InjectFault);
        self.sim.events.push(100 * MS, SimEvent::NextPhase);
        self.sim.events.push(100 * MS, SimEvent::PurgeTick);
        if self.sim.options.has_address_changes() {
            self.sim.events.push(100 * MS, SimEvent::AddressTick);
        }
        if self.sim.options.has_healing() {
            self.sim.events.push(100 * MS, SimEvent::HealingTick);
        }
        while self.sim.violation.is_none() && self.sim.phase != RunPhase::Done && self.step() {}
        if self.sim.violation.is_none() {
            self.register_workload.check_histories(&mut self.sim);
            self.model_workload.check_histories(&mut self.sim);
            self.dynamodb_workload.check_histories(&mut self.sim);
            self.version_workload.check_histories(&mut self.sim);
        }
        self.sim.stats.black_box_runs = u64::from(black_box::is_within_tolerance(&self.sim));
        self.sim.stats.virtual_ms = self.sim.now / MS;
        self.sim.stats.items = self.sim.oracle.items.len() as u64;
        self.sim.stats.versions_max = self.sim.oracle.versions_max as u64;
    }

    /// Processes the next event. Returns `false` if the queue is empty.
    pub(crate) fn step(&mut self) -> bool {
        let Some((at, event)) = self.sim.events.pop() else { return false };
        assert!(at >= self.sim.now, "virtual time must not go backward");
        self.sim.now = at;
        self.sim.stats.events += 1;
        self.hash = event.mix_into_hash(at, self.hash);
        self.handle_event(event);
        if self.feed_workload.has_watchers() {
            feed::observe_nodes(&mut self.sim);
        }
        true
    }

    fn handle_event(&mut self, event: SimEvent) {
        let sim = &mut self.sim;
        let is_current = |sim: &SimCluster, node: u16, incarnation: u32| {
            sim.nodes.get(usize::from(node)).is_some_and(|node| node.incarnation == incarnation)
        };
        match event {
            SimEvent::Turn { shard_id, incarnation } if is_current(sim, shard_id.node, incarnation) => {
                process::take_turn(sim, shard_id);
            }
            SimEvent::ReadDone { shard_id, incarnation, read } if is_current(sim, shard_id.node, incarnation) => {
                process::handle_read_done(sim, shard_id, *read);
            }
            SimEvent::Synced { node, incarnation, to, fails } if is_current(sim, node, incarnation) => {
                process::handle_synced(sim, node, to, fails);
            }
            SimEvent::SyncTick { node, incarnation } if is_current(sim, node, incarnation) => {
                let disk = &mut sim.nodes[usize::from(node)].disk;
                disk.sync_requested = disk.sequence;
                process::start_sync(sim, node);
                let after = sim.options.disk.interval_ms * MS;
                sim.events.push(sim.now + after, SimEvent::SyncTick { node, incarnation });
            }
            SimEvent::Gossip { node, incarnation } if is_current(sim, node, incarnation) => {
                gossip::take_turn(sim, node);
            }
            SimEvent::ControlTick { node, incarnation } if is_current(sim, node, incarnation) => ticks::tick(sim, node),
            SimEvent::ControlInput { node, incarnation, input } if is_current(sim, node, incarnation) => {
                control::submit(sim, node, *input);
            }
            // Discard events for a process that has stopped.
            SimEvent::Turn { .. }
            | SimEvent::ReadDone { .. }
            | SimEvent::Synced { .. }
            | SimEvent::SyncTick { .. }
            | SimEvent::Gossip { .. }
            | SimEvent::ControlTick { .. }
            | SimEvent::ControlInput { .. } => {}
            SimEvent::EndDeparture { route } => links::break_link(sim, route, MS),
            SimEvent::Deliver(in_flight) => links::deliver(sim, &in_flight),
            SimEvent::BurstSent { pipe } => links::handle_burst_sent(sim, pipe),
            SimEvent::LinkDown { route, epoch } => links::handle_link_down(sim, route, epoch),
            SimEvent::Dial { route } => links::dial(sim, route),
            SimEvent::LinkIdle { route, epoch } => links::handle_idle_timeout(sim, route, epoch),
            SimEvent::Control(control_msg) => gossip::receive(sim, control_msg),
            SimEvent::SessionStep { session } if sim.workload.sessions[session].kind == SessionKind::VersionClient => {
                self.version_workload.step(sim);
            }
            SimEvent::SessionStep { session } if sim.workload.sessions[session].kind.uses_objects() => {
                self.object_workload.poll_session(sim, session);
            }
            SimEvent::SessionStep { session } if sim.workload.sessions[session].kind.uses_models() => {
                self.model_workload.step(sim, session);
            }
            SimEvent::SessionStep { session } => requests::step_session(sim, session),
            SimEvent::Request { node, operation, attempt, bytes } => {
                requests::deliver_request(sim, node, operation, attempt, &bytes);
            }
            SimEvent::DynamoDbStep => self.dynamodb_workload.step(sim),
            SimEvent::WatcherStep { watcher } => self.feed_workload.step_watcher(sim, watcher),
            SimEvent::FeedScriptStep => self.feed_workload.step_script(sim, &mut self.admins),
            SimEvent::OrderedScanStep => self.ordered_scanner.step(sim),
            SimEvent::BackupStep => self.backup_workload.step(sim),
            SimEvent::RegisterStep { client } => self.register_workload.step(sim, client),
            SimEvent::Response { operation, attempt, bytes } => self.finish_attempt(operation, attempt, Some(&bytes)),
            SimEvent::Timeout { operation, attempt } => self.finish_attempt(operation, attempt, None),
            SimEvent::InjectFault => nemesis::inject_random_fault(sim, &mut self.admins),
            SimEvent::Stutter { node, period, until } => nemesis::stutter(sim, node, period, until),
            SimEvent::RevertFault(revert) => nemesis::revert_fault(sim, revert),
            SimEvent::Start { node } => {
                if usize::from(node) < sim.nodes.len() {
                    process::start(sim, node);
                }
            }
            SimEvent::Metadata { from, node, kind, metadata } => deliver_metadata(sim, from, node, kind, metadata),
            SimEvent::AddressTick => addresses::tick(sim),
            SimEvent::HealingTick => healing::tick(sim),
            SimEvent::UpgradeTick => upgrades::tick(sim),
            // A new epoch repeats the pre-reads in flight. Real epochs are too long for that to affect a percentile.
            SimEvent::PurgeTick if self.site_script.is_timing_requests(sim) => {
                sim.events.push(sim.now + 1_000 * MS, SimEvent::PurgeTick);
            }
            SimEvent::PurgeTick => ticks::purge_tick(sim),
            SimEvent::NextPhase => self.next_phase(),
        }
    }

    /// Passes the response to an attempt, or `None` after its timeout, to the workload that owns the operation's ID.
    fn finish_attempt(&mut self, id: u64, attempt: u32, response: Option<&bytes::Bytes>) {
        let sim = &mut self.sim;
        match (id, response) {
            (FIRST_SITE_ID.., Some(bytes)) => self.site_script.handle_response(sim, id, attempt, bytes),
            (FIRST_SITE_ID.., None) => self.site_script.handle_timeout(sim, id, attempt),
            (liveness::FIRST_ID.., Some(bytes)) => self.probes.handle_response(sim, id, attempt, bytes),
            (liveness::FIRST_ID.., None) => self.probes.handle_timeout(sim, id, attempt),
            (FIRST_FEED_ID.., response) => self.feed_workload.handle_response(sim, id, response),
            (attempts::FIRST_ID.., Some(bytes)) => {
                let result = attempts::handle_response(sim, id, attempt, bytes);
                self.deliver(result);
            }
            (attempts::FIRST_ID.., None) => {
                let result = attempts::handle_timeout(sim, id, attempt);
                self.deliver(result);
            }
            (_, Some(bytes)) => responses::handle_response(sim, id, attempt, bytes),
            (_, None) => responses::handle_timeout(sim, id, attempt),
        }
    }

    /// Passes the result of a request for a linearizable table to its sender.
    fn deliver(&mut self, result: Option<(Sender, ItemResponse)>) {
        match result {
            Some((Sender::Client(client), response)) => {
                self.register_workload.handle_response(&mut self.sim, client, response);
            }
            Some((Sender::Session(session), response)) => {
                self.sim.workload.deliver_response(session, response);
                requests::schedule_next_step(&mut self.sim, session);
            }
            Some((Sender::DynamoDb(request), response)) => {
                self.dynamodb_workload.handle_response(&mut self.sim, request, response);
            }
            None => {}
        }
    }

    fn start_audits(&mut self) {
        let sim = &mut self.sim;
        schedule_audits(sim);
        self.object_workload.start_audit(sim);
        self.register_workload.start_audit(sim);
        self.model_workload.start_audit(sim);
        self.dynamodb_workload.start_audit(sim);
        self.version_workload.start_audit(sim);
        self.backup_workload.start_audit(sim);
    }

    fn next_phase(&mut self) {
        let sim = &mut self.sim;
        gossip::check_total_rate(sim);
        if sim.phase == RunPhase::Heal {
            crate::lost_votes::accept_majority_losses(sim);
        }
        let is_busy = self.register_workload.is_busy(sim)
            || self.model_workload.is_busy(sim)
            || self.dynamodb_workload.is_busy(sim)
            || self.version_workload.is_busy(sim);
        let after = match sim.phase {
            RunPhase::Load => {
                let done = sim.workload.has_started(sim.options.load.operations) && sim.workload.operations.is_empty();
                let done = done && !objects::is_object_load_active(sim) && !is_busy;
                let done = done && self.feed_workload.finish_load(sim) && self.site_script.poll(sim, &mut self.admins);
                if (!done || sim.long_outage.is_some()) && sim.now < LOAD_NS_MAX {
                    50 * MS
                } else {
                    sim.phase = RunPhase::Heal;
                    nemesis::heal(sim);
                    let budget = sim.options.load.budget_ms_max * u64::from(sim.options.load.attempts_max);
                    self.heal_deadline = sim.now + DRAIN_NS + budget * MS + CONVERGENCE_NS_MAX;
                    DRAIN_NS + budget * MS
                }
            }
            // The pins of a stalled backup keep files and partitions, and a suspension holds back transfers.
            RunPhase::Heal if self.backup_workload.is_running() || sim.now < sim.moves_resume_at => {
                self.heal_deadline += 100 * MS;
                100 * MS
            }
            RunPhase::Heal if self.heal_deadline > sim.now && is_converging(sim) => {
                let waited = sim.now + CONVERGENCE_NS_MAX - self.heal_deadline;
                gossip::check_detectors(sim, waited);
                // Back off, because the convergence check costs more than simulating the events in between.
                (waited / 16).max(100 * MS)
            }
            RunPhase::Heal if self.heal_deadline > sim.now && self.feed_workload.is_running(sim) => {
                self.feed_workload.finish(sim);
                self.heal_deadline += AUDIT_INTERVAL_NS;
                AUDIT_INTERVAL_NS
            }
            RunPhase::Heal => {
                // Check the detectors first, because a member that is considered unreachable gets neither exchanges nor
                // hints.
                gossip::check_detectors(sim, CONVERGENCE_NS_MAX);
                convergence::check_convergence(sim);
                sim.phase = RunPhase::Cooldown;
                COOLDOWN_NS
            }
            RunPhase::Cooldown => {
                sim.phase = RunPhase::Quiet;
                self.stats_at_convergence = sim.stats;
                self.expiring_copies = convergence::expiring_copies(sim);
                QUIET_NS
            }
            // A cluster that has deleted expired values was not idle, so measure again (seed 1798875535201).
            RunPhase::Quiet if self.expiring_copies > 0 && convergence::expiring_copies(sim) < self.expiring_copies => {
                sim.phase = RunPhase::Cooldown;
                COOLDOWN_NS
            }
            RunPhase::Quiet => {
                convergence::check_quiet(sim, &self.stats_at_convergence);
                gossip::check_idle_rate(sim, &self.stats_at_convergence);
                sim.phase = RunPhase::PowerLoss;
                if sim.options.nemesis.power_loss_at_end {
                    nemesis::lose_all_power(sim);
                    DRAIN_NS
                } else {
                    MS
                }
            }
            RunPhase::PowerLoss => {
                sim.phase = RunPhase::Check;
                self.start_audits();
                50 * MS
            }
            RunPhase::Check if self.backup_workload.is_running() => 50 * MS,
            RunPhase::Check if is_audited(sim) && !self.object_workload.is_auditing() && !is_busy => {
                sim.phase = RunPhase::Probe;
                disk_state::check_acked_writes(sim);
                if sim.options.has_healing() {
                    healing::kill_owner(sim);
                } else {
                    self.probes.start(sim);
                }
                0
            }
            RunPhase::Death => {
                if write_offs::has_purged_without_dead(sim) {
                    disk_state::check_acked_writes(sim);
                    sim.phase = RunPhase::Done;
                }
                200 * MS
            }
            RunPhase::Probe if self.probes.is_done() => {
                sim.phase = RunPhase::Done;
                return;
            }
            RunPhase::Check | RunPhase::Probe => 50 * MS,
            RunPhase::Done => return,
        };
        self.sim.events.push(self.sim.now + after, SimEvent::NextPhase);
    }
}

/// Passes cluster metadata to a running node. If the path is cut, gossip spreads the metadata later.
fn deliver_metadata(sim: &mut SimCluster, from: u16, to: u16, kind: MetadataKind, mut metadata: Arc<ClusterMetadata>) {
    // A clone that has stopped is no longer in `nodes`.
    let is_running = sim.nodes.get(usize::from(to)).is_some_and(|node| node.running);
    if usize::from(from) >= sim.nodes.len() || !is_running || !sim.network.is_connected(from, to) {
        return;
    }
    if sim.options.has_upgrade() {
        let Some(decoded) = upgrades::transfer(sim, from, to, &metadata) else { return };
        metadata = Arc::new(decoded);
    }
    control::submit(sim, to, ControlInput::Metadata { from, kind, metadata });
}

/// Returns whether replicas or failure detectors still disagree, or a cluster metadata change may still be spreading.
///
/// Recent metadata changes count for two reasons. A member may have left without any other node knowing yet (simulation
/// seed 1797740956968). Also, the last nodes to learn of the departure keep probing that member for a while (seed 144).
fn is_converging(sim: &SimCluster) -> bool {
    sim.now - sim.metadata_changed_at <= PROPAGATION_MS_MAX * MS
        || gossip::detector_divergence(sim).is_some()
        || convergence::find_divergence(sim).is_some()
}

/// Returns whether all reads of the final check have completed.
fn is_audited(sim: &SimCluster) -> bool {
    sim.workload.audits.is_empty() && sim.workload.operations.is_empty()
}

fn schedule_audits(sim: &mut SimCluster) {
    let members: Vec<u16> = (0..sim.options.nodes).filter(|at| !sim.nodes[usize::from(*at)].removed).collect();
    for item in (0..sim.oracle.items.len()).filter(|item| !sim.oracle.items[*item].is_register()) {
        let mut at = sim.workload.rng.index(members.len());
        for _ in 0..AUDITS_PER_ITEM {
            sim.workload.audits.push_back((item, members[at], 0));
            at = (at + 1 + sim.workload.rng.index(members.len())) % members.len();
        }
    }
    for session in sim.workload.add_auditors() {
        sim.events.push(sim.now + MS, SimEvent::SessionStep { session });
    }
}
