//! Performance targets for a failure detector, and the scenarios that measure them.

use std::time::Duration;

use super::network::DetectorNetwork;

/// A full-size benchmark scenario for a failure detector.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DetectorScenario {
    /// A test that overloaded members do not get healthy ones declared unreachable: 100 nodes, 4 of them overloaded,
    /// for ten minutes.
    FalsePositives,
    /// A test of failure detection time and update propagation time with 1,000 nodes. It also compares the traffic per
    /// node with that of smaller clusters.
    Dissemination,
    /// A scalability test: 5,000 nodes for five virtual minutes, simulated on one core.
    LargeCluster,
}

/// The result of measuring a failure detector against one performance target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TargetResult {
    /// A description of the performance target.
    pub target: String,
    /// A description of the measured values.
    pub measured: String,
    /// Whether the target was met. Any limit on real running time must be checked by the caller.
    pub met: bool,
    /// The measured detection or propagation times, if any. Events that never reached enough members are omitted.
    pub times: Vec<Duration>,
}

const SECOND: Duration = Duration::from_secs(1);

/// The time allowed for the initial burst of gossip to subside after all members start simultaneously.
const WARMUP: Duration = Duration::from_secs(60);

/// The target time for all members to detect a failed member.
const DEATH_LIMIT: Duration = Duration::from_secs(20);
/// The target time for a member update to reach 99% of the members.
const UPDATE_LIMIT: Duration = Duration::from_secs(2);

impl DetectorScenario {
    /// All failure detector scenarios.
    pub const ALL: [Self; 3] = [Self::FalsePositives, Self::Dissemination, Self::LargeCluster];

    /// Runs the scenario and returns one result per target.
    #[must_use]
    pub fn measure(self, seed: u64) -> Vec<TargetResult> {
        match self {
            Self::FalsePositives => vec![measure_false_positives(seed, 100, 4, 600 * SECOND)],
            Self::Dissemination => measure_dissemination(seed, &[10, 30, 100, 300], 1_000),
            Self::LargeCluster => vec![measure_large_cluster(seed, 5_000, 300 * SECOND)],
        }
    }
}

/// Measures how often healthy members declare healthy members unreachable while some others are overloaded.
#[must_use]
pub fn measure_false_positives(seed: u64, nodes: u32, overloaded: u32, time: Duration) -> TargetResult {
    let mut network = DetectorNetwork::new(seed, nodes, overloaded);
    network.run(time);
    let stats = network.stats();
    TargetResult {
        target: format!(
            "{nodes} nodes, {overloaded} overloaded, {} s: no false positives among healthy members",
            time.as_secs()
        ),
        measured: format!(
            "false positives: {} by healthy members, {} by overloaded members; overloaded members declared \
             unreachable: {}",
            stats.false_positives, stats.false_positives_by_overloaded, stats.overloaded_unreachable
        ),
        met: stats.false_positives == 0,
        times: Vec::new(),
    }
}

/// Kills `deaths` members, one at a time, and measures how long the cluster takes to detect each failure.
#[must_use]
pub fn measure_detection(seed: u64, nodes: u32, deaths: u32) -> TargetResult {
    let mut network = DetectorNetwork::new(seed, nodes, 0);
    network.run(WARMUP);
    run_deaths(&mut network, nodes, deaths)
}

fn run_deaths(network: &mut DetectorNetwork, nodes: u32, deaths: u32) -> TargetResult {
    let before = network.stats().false_positives;
    let mut half_times = Vec::new();
    let mut times = Vec::new();
    for node in (0..deaths).map(|death| death * (nodes / deaths)) {
        network.kill(node);
        network.track_death(node);
        network.run(DEATH_LIMIT * 3);
        half_times.extend(network.propagation_time(50));
        times.extend(network.propagation_time(100));
        network.restart(node);
        network.run(WARMUP);
    }
    let false_positives = network.stats().false_positives - before;
    let in_time = times.iter().filter(|time| **time <= DEATH_LIMIT).count();
    TargetResult {
        target: format!("all {nodes} nodes detect a dead member within {} s", DEATH_LIMIT.as_secs()),
        measured: format!(
            "{} of {deaths} detected; by all nodes: {}; by half: {}; false positives: {false_positives}",
            times.len(),
            format_seconds(&times),
            format_seconds(&half_times),
        ),
        met: in_time == deaths as usize && false_positives == 0,
        times,
    }
}

fn run_updates(network: &mut DetectorNetwork, nodes: u32, updates: u32) -> TargetResult {
    let mut most = Vec::new();
    let mut all = Vec::new();
    for node in (0..updates).map(|update| update * (nodes / updates) + 1) {
        network.restart(node);
        network.track_generation(node);
        network.run(WARMUP / 2);
        most.extend(network.propagation_time(99));
        all.extend(network.propagation_time(100));
    }
    let in_time = most.iter().filter(|time| **time < UPDATE_LIMIT).count();
    TargetResult {
        target: format!("an update reaches 99% of {nodes} nodes in under {} s", UPDATE_LIMIT.as_secs()),
        measured: format!("reached 99%: {}; reached all: {}", format_seconds(&most), format_seconds(&all)),
        met: in_time == updates as usize,
        times: most,
    }
}

/// Measures the steady-state traffic per member in bytes per second, as `(datagrams, fetched tables)`.
fn traffic_rates(network: &mut DetectorNetwork, nodes: u32) -> (u64, u64) {
    let before = network.stats();
    network.run(WARMUP);
    let after = network.stats();
    let share = |bytes: u64| bytes / u64::from(nodes) / WARMUP.as_secs();
    (share(after.bytes - before.bytes), share(after.fetched_bytes - before.fetched_bytes))
}

/// Measures the gossip traffic at each cluster size, then update propagation and failure detection with `large` nodes.
#[must_use]
pub fn measure_dissemination(seed: u64, smaller: &[u32], large: u32) -> Vec<TargetResult> {
    let mut sizes = smaller.to_vec();
    let mut rates = Vec::new();
    for nodes in smaller {
        let mut network = DetectorNetwork::new(seed, *nodes, 0);
        network.run(WARMUP);
        rates.push(traffic_rates(&mut network, *nodes));
    }
    let mut network = DetectorNetwork::new(seed, large, 0);
    network.run(WARMUP);
    sizes.push(large);
    rates.push(traffic_rates(&mut network, large));
    let (sent, fetched): (Vec<u64>, Vec<u64>) = rates.into_iter().unzip();
    let least = sent.iter().min().copied().unwrap_or_default();
    let most = sent.iter().max().copied().unwrap_or_default();
    let list = |of: &[u64]| of.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
    let traffic = TargetResult {
        target: "traffic per node does not grow with the cluster size (within 25%)".to_owned(),
        measured: format!(
            "{} nodes: {} B/s in datagrams, {} B/s fetched",
            list(&sizes.iter().copied().map(u64::from).collect::<Vec<_>>()),
            list(&sent),
            list(&fetched)
        ),
        met: most <= least * 5 / 4 && fetched.iter().all(|rate| *rate <= least),
        times: Vec::new(),
    };
    vec![run_updates(&mut network, large, 3), run_deaths(&mut network, large, 3), traffic]
}

/// Simulates a cluster of thousands of nodes and checks that all of them detect a failure, without false positives.
#[must_use]
pub fn measure_large_cluster(seed: u64, nodes: u32, time: Duration) -> TargetResult {
    let mut network = DetectorNetwork::new(seed, nodes, 0);
    network.run(time.saturating_sub(3 * DEATH_LIMIT));
    network.kill(nodes / 2);
    network.track_death(nodes / 2);
    network.run(3 * DEATH_LIMIT);
    let stats = network.stats();
    let detection_times: Vec<Duration> = network.propagation_time(100).into_iter().collect();
    TargetResult {
        target: format!("{nodes} nodes for {} s, simulated on one core in under 10 minutes", time.as_secs()),
        measured: format!(
            "{} events; failure detected by all nodes: {}; false positives: {}",
            stats.events,
            format_seconds(&detection_times),
            stats.false_positives
        ),
        met: !detection_times.is_empty() && stats.false_positives == 0,
        times: detection_times,
    }
}

fn format_seconds(times: &[Duration]) -> String {
    if times.is_empty() {
        return "never".to_owned();
    }
    let tenths = |time: &Duration| time.as_millis() / 100;
    let formatted: Vec<_> = times.iter().map(|time| format!("{}.{}", tenths(time) / 10, tenths(time) % 10)).collect();
    format!("{} s", formatted.join(", "))
}
