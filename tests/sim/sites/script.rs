//! The scripted scenarios of runs with sites, and their checkers: I36 (congestion is not failure), and the cost of
//! distance.
//!
//! A scenario runs its clients, waits until all owners have all data, and may then change the cluster and wait again.
//! The checkers see only what an operator could: replies, their latency, and the bytes that cross between sites.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::wire::{Failure, Kind, PutReply, decode_control};

use super::client::{CHUNK_BYTES, FIRST_ID, SiteClient, Step};
use super::options::{MBIT, RTT_MS, SiteScenario};
use crate::checkers::convergence::pending_rebalance;
use crate::checkers::violation::Checker;
use crate::cluster::SimCluster;
use crate::counters::counters;
use crate::disk::DiskImage;
use crate::event::{MS, SimEvent};
use crate::network::parse_frame;
use crate::node::owners_of;
use crate::process;
use crate::workload::layout_changes::AdminWorkload;

/// The time at which the clients start. All nodes have connected and been admitted by then.
const START_NS: u64 = 3_000 * MS;
/// The time after which a scenario is considered stuck.
const SCRIPT_NS_MAX: u64 = 280_000 * MS;
/// The number of attempts to write a chunk. Other requests have one.
const CHUNK_ATTEMPTS_MAX: u32 = 3;
/// The pause of a client between two requests other than inserts.
const PAUSE_NS: u64 = 20 * MS;
/// The duration of an outage. The failure detectors and the connections notice it long before its end.
const OUTAGE_NS: u64 = 15_000 * MS;
/// The time after an outage within which its site must have all writes. The failure detectors and the exchanges take up
/// to three seconds each to start.
const CATCH_UP_MS_MAX: u64 = 8_000;
/// The size of the values that a new or rebuilt node receives.
const VALUE_BYTES: usize = 16 * 1024;
/// The number of round trips within which a node must be rebuilt. Two pages at a time would take 64.
const REBUILD_ROUND_TRIPS_MAX: u64 = 50;

/// The requests of a client that runs next to uploads or during an outage.
const SMALL_STEPS: &[Step] = &[Step::PutWithoutContext, Step::Get, Step::PutWithContext, Step::CasCreate];
/// The requests that are timed, each with the number of round trips to the nearest other site that it may take.
const ROUND_TRIPS: [(Step, u64); 9] = [
    (Step::PutWithoutContext, 1),
    (Step::Get, 1),
    (Step::PutWithContext, 1),
    (Step::GetR1, 0),
    (Step::CasCreate, 2),
    (Step::CasRead, 1),
    (Step::CasSecondWrite, 2),
    (Step::CasWrite, 1),
    (Step::PutWithoutContextW1, 1),
];
const TIMED_STEPS: [Step; ROUND_TRIPS.len()] = {
    let mut steps = [Step::Get; ROUND_TRIPS.len()];
    let mut at = 0;
    while at < steps.len() {
        steps[at] = ROUND_TRIPS[at].0;
        at += 1;
    }
    steps
};

counters! {
    /// The counters of the links between sites, and of the scripted scenarios.
    pub struct SiteStats {
        /// The number of bytes sent between sites.
        pub bytes: u64,
        /// The number of frames that found their send queue full.
        pub refused_frames: u64,
        /// The number of requests of a script.
        pub requests: u64,
        /// The number of small requests among them that failed.
        pub failed_requests: u64,
        /// The number of attempts to write a chunk that failed.
        pub failed_chunk_attempts: u64,
        /// The number of puts with a majority quorum whose copies were all in one site.
        pub puts_in_one_site: u64,
        /// The number of bytes that a script has uploaded, or that its new or rebuilt node has received.
        pub payload_bytes: u64,
        /// The number of bytes in the puts that failed in an overload. Their coordinators still replicate them later.
        pub excess_bytes: u64,
        /// The number of bytes sent between sites for that, until all owners had all data.
        pub cost_bytes: u64,
        /// The duration of the uploads, or the time that a node or a site needed to catch up, in milliseconds.
        pub duration_ms: u64,
        /// The highest median latency of the writes to an item that all sites share, in milliseconds.
        pub shared_write_ms: u64 => max,
    }
}

/// The progress of a script.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    /// The first clients are running, or their writes are still being replicated.
    Load,
    /// The script has started its second group of clients, or has changed the cluster.
    Change,
    #[default]
    Done,
}

/// The state of a scripted scenario.
#[derive(Debug, Default)]
pub(crate) struct SiteScript {
    stage: Stage,
    clients: Vec<SiteClient>,
    /// The latencies of the successful requests, by the site of the client and the kind of request.
    latencies: BTreeMap<(u16, Step), Vec<u64>>,
    last_error: String,
    /// The time from which `SiteStats::duration_ms` counts.
    since: u64,
    /// The number of bytes that had been sent between sites when the measurement began.
    bytes_before: u64,
}

impl SiteScript {
    /// Starts the first clients, if the run has a script.
    pub(crate) fn start(&mut self, sim: &mut SimCluster) {
        self.since = START_NS;
        match sim.options.sites.scenario {
            SiteScenario::Mixed => return,
            SiteScenario::Uploads => {
                // The chunks in flight take under 4 s to send.
                let chunks = if sim.options.sites.mbit[0] < 100 { 8 } else { 32 };
                (0..chunks).for_each(|_| self.add_client(sim, 0, &[Step::Insert(CHUNK_BYTES)], 2));
                (0..4).for_each(|node| self.add_client(sim, node, SMALL_STEPS, 1_000));
            }
            scenario @ (SiteScenario::SmallWrites | SiteScenario::Overload) => {
                // The values in flight take 0.8 s to send, or 4 s in an overload.
                let (steps, writers) = match sim.options.sites.mbit[0] {
                    20 => (&[Step::Insert(48_000)], 42),
                    _ => (&[Step::Insert(6_000)], 84),
                };
                let (writers, rounds) =
                    if scenario == SiteScenario::Overload { (5 * writers, 4) } else { (writers, 10) };
                (0..writers).for_each(|_| self.add_client(sim, 0, steps, rounds));
                (0..4).for_each(|node| self.add_client(sim, node, SMALL_STEPS, 1_000));
            }
            SiteScenario::RoundTrips => (0..3).for_each(|node| self.add_client(sim, node, &TIMED_STEPS, 30)),
            SiteScenario::Outage => {
                for node in (0..6).filter(|node| node % 3 != lost_site(sim)).collect::<Vec<_>>() {
                    self.add_client(sim, node, SMALL_STEPS, 1_000);
                }
            }
            SiteScenario::NewNode | SiteScenario::Rebuild => {
                let rounds = if sim.options.sites.scenario == SiteScenario::Rebuild { 64 } else { 16 };
                (0..32).for_each(|node| self.add_client(sim, node % 3, &[Step::Insert(VALUE_BYTES)], rounds));
            }
        }
        self.stage = Stage::Load;
    }

    /// Returns whether the round trips of requests are being measured.
    pub(crate) fn is_timing_requests(&self, sim: &SimCluster) -> bool {
        sim.options.sites.scenario == SiteScenario::RoundTrips && sim.now > START_NS && self.stage != Stage::Done
    }

    fn add_client(&mut self, sim: &mut SimCluster, node: u16, steps: &'static [Step], rounds: usize) {
        let operation = FIRST_ID + self.clients.len() as u64;
        self.clients.push(SiteClient::new(node, steps, rounds));
        sim.events.push(sim.now.max(START_NS), SimEvent::Timeout { operation, attempt: 0 });
    }

    /// Returns the index of the client that waits for the given attempt or pause.
    fn waiting_client(&self, id: u64, attempt: u32) -> Option<usize> {
        usize::try_from(id - FIRST_ID).ok().filter(|at| self.clients[*at].sent == attempt)
    }

    /// Handles the end of a client's pause, or the timeout of its attempt.
    pub(crate) fn handle_timeout(&mut self, sim: &mut SimCluster, id: u64, attempt: u32) {
        match self.waiting_client(id, attempt) {
            Some(at) if self.clients[at].attempts == 0 => self.clients[at].send(sim, id),
            Some(at) => self.handle_failure(sim, at, "no reply"),
            None => {}
        }
    }

    pub(crate) fn handle_response(&mut self, sim: &mut SimCluster, id: u64, attempt: u32, bytes: &Bytes) {
        let Some(at) = self.waiting_client(id, attempt) else { return };
        let frame = parse_frame(bytes);
        if frame.kind() == Some(Kind::Error) {
            let failure = decode_control::<Failure>(&frame.body, "error").expect("nodes send well-formed errors");
            return self.handle_failure(sim, at, &failure.message);
        }
        let client = &self.clients[at];
        let site = sim.options.sites.site_of(client.node);
        self.latencies.entry((site, client.step())).or_default().push(sim.now - client.started_at);
        let is_put = frame.kind() == Some(Kind::PutReply);
        let reply = is_put.then(|| PutReply::decode(frame.body).expect("nodes send well-formed replies"));
        if let Some(reply) = reply.as_ref().filter(|_| client.step() != Step::PutWithoutContextW1) {
            let mut sites = reply.stored.copies.iter().map(|copy| sim.options.sites.site_of(sim.index_of(copy.node)));
            let first = sites.next();
            let is_in_one_site = sites.all(|site| Some(site) == first);
            sim.stats.sites.puts_in_one_site += u64::from(is_in_one_site);
        }
        if let Step::Insert(bytes) = client.step() {
            sim.stats.sites.payload_bytes += bytes as u64;
            sim.stats.sites.duration_ms = (sim.now - self.since) / MS;
        }
        self.finish_request(sim, at, reply);
    }

    fn handle_failure(&mut self, sim: &mut SimCluster, at: usize, error: &str) {
        let client = &mut self.clients[at];
        if let (SiteScenario::Overload, Step::Insert(bytes)) = (sim.options.sites.scenario, client.step()) {
            sim.stats.sites.excess_bytes += bytes as u64;
            return self.finish_request(sim, at, None);
        }
        self.last_error = format!("{:?} through n{}: {error}", client.step(), client.node + 1);
        sim.log(|| self.last_error.clone());
        if !client.step().is_chunk() {
            sim.stats.sites.failed_requests += 1;
            return self.finish_request(sim, at, None);
        }
        sim.stats.sites.failed_chunk_attempts += 1;
        match client.attempts < CHUNK_ATTEMPTS_MAX {
            true => client.send(sim, FIRST_ID + at as u64),
            false => self.finish_request(sim, at, None),
        }
    }

    fn finish_request(&mut self, sim: &mut SimCluster, at: usize, reply: Option<PutReply>) {
        let client = &mut self.clients[at];
        client.finish(reply);
        if !client.is_done() {
            let pause = if matches!(client.step(), Step::Insert(_)) { 0 } else { PAUSE_NS };
            sim.events
                .push(sim.now + pause, SimEvent::Timeout { operation: FIRST_ID + at as u64, attempt: client.sent });
        }
    }

    /// Advances the script, and returns whether it has ended. The run calls this periodically during the load.
    pub(crate) fn poll(&mut self, sim: &mut SimCluster, admins: &mut AdminWorkload) -> bool {
        if self.stage == Stage::Done {
            return true;
        }
        let scenario = sim.options.sites.scenario;
        if sim.now > SCRIPT_NS_MAX {
            sim.report_violation(Checker::Convergence, format!("the scenario {} does not end", scenario.name()));
        }
        let has_load_ended = match (scenario, self.stage) {
            _ if scenario.saturates_links() => {
                self.clients.iter().all(|client| client.is_done() || !matches!(client.step(), Step::Insert(_)))
            }
            (SiteScenario::Outage, Stage::Load) if sim.now > 2 * START_NS => {
                super::cut_off(sim, lost_site(sim), OUTAGE_NS);
                self.since = sim.now + OUTAGE_NS;
                self.stage = Stage::Change;
                false
            }
            (SiteScenario::Outage, Stage::Change) => sim.now > self.since,
            _ => false,
        };
        if has_load_ended {
            self.clients.iter_mut().for_each(SiteClient::stop);
        }
        if self.clients.iter().all(SiteClient::is_done) && is_settled(sim) {
            self.next_stage(sim, admins);
        }
        self.stage == Stage::Done
    }

    fn next_stage(&mut self, sim: &mut SimCluster, admins: &mut AdminWorkload) {
        match (sim.options.sites.scenario, self.stage) {
            (SiteScenario::RoundTrips, Stage::Load) => {
                (0..3).for_each(|node| self.add_client(sim, node, &[Step::SharedCasWrite], 60));
            }
            (SiteScenario::NewNode, Stage::Load) => admins.assign_to(sim, &(0..sim.options.nodes).collect::<Vec<_>>()),
            (SiteScenario::Rebuild, Stage::Load) => {
                process::stop(sim, 0, "its disk is replaced");
                drop(sim.nodes[0].disk.replace(DiskImage::default()));
                sim.nodes[0].degraded_at = Some(sim.now);
                sim.events.push(sim.now + MS, SimEvent::Start { node: 0 });
            }
            _ => {
                self.stage = Stage::Done;
                return self.check(sim);
            }
        }
        self.stage = Stage::Change;
        self.since = sim.now;
        self.bytes_before = sim.stats.sites.bytes;
    }

    /// Completes the counters, and reports the first target that the scenario has missed.
    fn check(&mut self, sim: &mut SimCluster) {
        let scenario = sim.options.sites.scenario;
        sim.stats.sites.cost_bytes = sim.stats.sites.bytes - self.bytes_before;
        if !scenario.saturates_links() {
            sim.stats.sites.duration_ms = (sim.now - self.since) / MS;
        }
        if matches!(scenario, SiteScenario::NewNode | SiteScenario::Rebuild) {
            let node = if scenario == SiteScenario::NewNode { sim.nodes.last() } else { sim.nodes.first() };
            let disk = &node.expect("the cluster has nodes").disk;
            let records = sim.oracle.items.iter().filter_map(|item| disk.stored(item.partition, item.key.as_bytes()));
            sim.stats.sites.payload_bytes = records.map(|record| record.len() as u64).sum();
        }
        let stats = sim.stats.sites;
        let costs_over = |percent: u64| stats.cost_bytes * 100 > (stats.payload_bytes + stats.excess_bytes) * percent;
        let capacity = sim.options.sites.mbit[0] * MBIT * stats.duration_ms / 1_000;
        // Two copies leave the site. Among nearby sites, a put may also be forwarded to another one.
        let upload_percent_max = match scenario {
            // A put that times out may have been repeated at another owner, or have arrived just too late.
            SiteScenario::Overload => 300,
            _ if sim.options.sites.rtt_ms == RTT_MS => 220,
            _ => 310,
        };
        let problem = match scenario {
            _ if stats.failed_requests + stats.failed_chunk_attempts > 0 => {
                format!("requests failed, lastly {}", self.last_error)
            }
            _ if stats.puts_in_one_site > 0 => "puts were acknowledged by one site alone".to_owned(),
            _ if scenario.saturates_links() && costs_over(upload_percent_max) => {
                format!("the bytes between sites exceeded {upload_percent_max}% of the uploads")
            }
            _ if scenario.saturates_links() && stats.payload_bytes * 100 < capacity * 65 => {
                "the uploads reached less than 65% of the rate of a link".to_owned()
            }
            SiteScenario::RoundTrips => match self.find_slow_request(sim) {
                Some(problem) => problem,
                None => return,
            },
            SiteScenario::Outage if stats.duration_ms > CATCH_UP_MS_MAX => "the site caught up too slowly".to_owned(),
            SiteScenario::NewNode if costs_over(5) => "over 0.05 bytes crossed between sites per byte".to_owned(),
            SiteScenario::Rebuild if costs_over(110) => "over 1.1 bytes crossed between sites per byte".to_owned(),
            SiteScenario::Rebuild if stats.duration_ms > REBUILD_ROUND_TRIPS_MAX * sim.options.sites.rtt_ms[0] => {
                "the node was rebuilt too slowly".to_owned()
            }
            _ => return,
        };
        let checker = if scenario.saturates_links() { Checker::Congestion } else { Checker::Distance };
        sim.report_violation(checker, format!("{problem}; {:?}", sim.stats.sites));
    }

    /// Describes the kinds of request that need too many round trips, if there are any.
    fn find_slow_request(&mut self, sim: &mut SimCluster) -> Option<String> {
        let [ab, ac, bc] = sim.options.sites.rtt_ms.map(|ms| ms * MS);
        let nearest = [ab.min(ac), ab.min(bc), ac.min(bc)];
        let mut problems = Vec::new();
        for ((site, step), latencies) in &mut self.latencies {
            latencies.sort_unstable();
            let nearest = nearest[usize::from(*site)];
            let (percentile, limit) = match ROUND_TRIPS.iter().find(|(timed, _)| timed == step) {
                Some((_, round_trips)) => (90, round_trips * nearest),
                // One round trip to the first owner, where the write may wait for one round before it has its own.
                None => (50, 3 * ab.max(ac).max(bc)),
            };
            let latency = latencies[latencies.len() * percentile / 100];
            if *step == Step::SharedCasWrite {
                sim.stats.sites.shared_write_ms = sim.stats.sites.shared_write_ms.max(latency / MS);
            }
            // The allowance covers the disks and the hops within a site.
            if latency > limit + nearest / 4 {
                let [latency, limit] = [latency, limit].map(|nanos| nanos / MS);
                problems.push(format!("{step:?} in site {site} takes {latency} ms at p{percentile}, not {limit} ms"));
            }
        }
        (!problems.is_empty()).then(|| problems.join(", "))
    }
}

/// Returns the site that the outage cuts off.
fn lost_site(sim: &SimCluster) -> u16 {
    u16::try_from(sim.options.seed % 3).expect("a site index is below 3")
}

/// Returns whether all owners have the same copy of each item and count toward quorums, and no frame is queued.
fn is_settled(sim: &SimCluster) -> bool {
    let has_no_hints = |node: &crate::node::SimNode| node.disk.stored_hints().next().is_none();
    sim.network.wan.is_idle()
        && sim.nodes.iter().all(|node| !node.is_unverified() && has_no_hints(node))
        && pending_rebalance(sim).is_none()
        && sim.oracle.items.iter().rev().all(|item| {
            let owners = owners_of(sim.layout(), item.partition);
            let copy = |owner: u16| sim.nodes[usize::from(owner)].disk.stored(item.partition, item.key.as_bytes());
            owners.windows(2).all(|pair| copy(pair[0]) == copy(pair[1]))
        })
}
