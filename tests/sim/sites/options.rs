//! The options of runs with several sites.

use quorate_protocol::types::Durability;

use crate::options::{DiskOptions, Fault, Overrides, SimOptions};
use crate::rng::SimRng;
use crate::workload::dynamodb::options::DynamoDbOptions;
use crate::workload::feed::options::FeedOptions;
use crate::workload::models::options::ModelOptions;
use crate::workload::registers::options::RegisterOptions;

/// The number of bytes per second in one Mbit/s.
pub(crate) const MBIT: u64 = 125_000;
/// The round-trip times between the sites a and b, a and c, and b and c in the scripted scenarios, in milliseconds.
pub(crate) const RTT_MS: [u64; 3] = [30, 80, 60];
/// The round-trip times from which the other runs choose, in milliseconds.
pub(crate) const RTT_MS_CHOICES: [u64; 6] = [1, 4, 12, 30, 80, 160];
/// The link rates from which the other runs choose, in Mbit/s.
pub(crate) const MBIT_CHOICES: [u64; 5] = [2, 5, 20, 100, 1_000];
/// The capacity of a stream's send queue in the transport, when its peer has stalled.
const QUEUE_BYTES: usize = 12 * 1024 * 1024;

/// The load of a run with several sites.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SiteScenario {
    /// The clients and faults of the seed, with more large values and with faults of sites and their links.
    #[default]
    Mixed,
    /// Large puts saturate the links while small requests run.
    Uploads,
    /// Like `Uploads`, with values that are too small for the bulk stream.
    SmallWrites,
    /// Like `SmallWrites`, with more of them in flight than the links can deliver within their timeout.
    Overload,
    /// A client in each site times every kind of request.
    RoundTrips,
    /// A site is cut off while the others take writes, and returns.
    Outage,
    /// A node joins a site that has a copy of all data.
    NewNode,
    /// The only node of a site loses its disk, and gets all data over a long link.
    Rebuild,
}

impl SiteScenario {
    /// All scenarios.
    pub const ALL: [Self; 8] = [
        Self::Mixed,
        Self::Uploads,
        Self::SmallWrites,
        Self::Overload,
        Self::RoundTrips,
        Self::Outage,
        Self::NewNode,
        Self::Rebuild,
    ];

    /// Returns whether the scenario fills the links with puts.
    pub(crate) const fn saturates_links(self) -> bool {
        matches!(self, Self::Uploads | Self::SmallWrites | Self::Overload)
    }

    /// Returns the name of the scenario on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Mixed => "mixed",
            Self::Uploads => "uploads",
            Self::SmallWrites => "small-writes",
            Self::Overload => "overload",
            Self::RoundTrips => "round-trips",
            Self::Outage => "outage",
            Self::NewNode => "new-node",
            Self::Rebuild => "rebuild",
        }
    }
}

/// The sites of a run, and the links between them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SiteOptions {
    /// The number of sites: 2 or 3, or 0 in a run without sites. The nodes are dealt out to them in turn.
    pub count: u16,
    /// The load of the run.
    pub scenario: SiteScenario,
    /// The round-trip times between the sites a and b, a and c, and b and c, in milliseconds.
    pub rtt_ms: [u64; 3],
    /// The rates of the same links in each direction, in Mbit/s.
    pub mbit: [u64; 3],
    /// The capacity of a stream's send queue, in bytes.
    pub queue_bytes: usize,
}

impl SiteOptions {
    /// Returns the site of a node. A run without sites has all nodes in site 0.
    pub(crate) fn site_of(&self, node: u16) -> u16 {
        node % self.count.max(1)
    }

    /// Returns the zone that a node is configured with.
    pub(crate) fn zone_of(&self, node: u16) -> String {
        if self.count == 0 { String::new() } else { format!("site-{}", self.site_of(node)) }
    }

    /// Returns whether a script replaces the clients and the nemesis.
    pub(crate) fn is_scripted(&self) -> bool {
        self.scenario != SiteScenario::Mixed
    }
}

/// Gives some seeds several sites.
pub(crate) fn adjust_options(options: &mut SimOptions, overrides: &Overrides) {
    let has_no_overrides = *overrides == Overrides { trace: overrides.trace, ..Overrides::default() };
    // These residues include no older regression seed, so those runs are unchanged.
    let is_selected = matches!(options.seed % 31, 3 | 4 | 12 | 26 | 27) && has_no_overrides;
    match overrides.sites.or(is_selected.then_some(SiteScenario::Mixed)) {
        Some(SiteScenario::Mixed) => add_sites(options, overrides),
        Some(scenario) => use_script(options, scenario),
        None => {}
    }
}

fn add_sites(options: &mut SimOptions, overrides: &Overrides) {
    let mut rng = SimRng::new(options.seed, "sites");
    options.sites = SiteOptions {
        count: rng.pick(&[2, 3, 3, 3]),
        scenario: SiteScenario::Mixed,
        rtt_ms: [(); 3].map(|()| rng.pick(&RTT_MS_CHOICES)),
        mbit: [(); 3].map(|()| rng.pick(&MBIT_CHOICES)),
        // The values of these runs are too small to fill a queue of the real size.
        queue_bytes: rng.pick(&[QUEUE_BYTES / 48, QUEUE_BYTES]),
    };
    options.network.latency_us_min = options.network.latency_us_min.min(100);
    options.network.latency_us_max = options.network.latency_us_max.min(2_000);
    // A faster failure detector would time out on the longest link.
    options.gossip.speed = 1;
    let load = &mut options.load;
    load.bulk = rng.pick(&[load.bulk, 20_000, 100_000]);
    load.budget_ms_min = load.budget_ms_min.max(300);
    load.budget_ms_max = load.budget_ms_max.max(load.budget_ms_min);
    let kinds = &mut options.nemesis.kinds;
    if overrides.faults.is_none() && !overrides.no_faults && !kinds.contains(&Fault::ShortRollback) {
        kinds.extend([Fault::LoseSite, Fault::ChangeSiteLink].into_iter().filter(|_| rng.chance(500_000)));
    }
}

/// Configures three sites with N = 3, fast disks, and neither faults nor the clients of the seed.
pub(crate) fn use_script(options: &mut SimOptions, scenario: SiteScenario) {
    options.disable_faults();
    let mut rng = SimRng::new(options.seed, "sites");
    options.sites = SiteOptions { count: 3, scenario, rtt_ms: RTT_MS, mbit: [100; 3], queue_bytes: QUEUE_BYTES };
    options.initial_nodes = if scenario == SiteScenario::Rebuild { 3 } else { 6 };
    options.nodes = options.initial_nodes;
    match scenario {
        SiteScenario::Uploads => {
            options.sites.mbit = [if options.seed.is_multiple_of(2) { 100 } else { 20 }; 3];
            options.sites.rtt_ms = if options.seed % 4 < 2 { RTT_MS } else { [1; 3] };
        }
        SiteScenario::SmallWrites | SiteScenario::Overload => {
            options.sites.mbit = [if options.seed.is_multiple_of(2) { 20 } else { 5 }; 3];
        }
        SiteScenario::NewNode => {
            options.nodes += 1;
            // The checkers allow for moves if this fault is enabled. It is never injected during a script.
            options.nemesis.kinds.push(Fault::ChangeLayout);
        }
        SiteScenario::Rebuild => {
            options.sites.rtt_ms = [160, 320, 320];
            options.sites.mbit = [1_000; 3];
        }
        SiteScenario::Mixed | SiteScenario::RoundTrips | SiteScenario::Outage => {}
    }
    let shards = if scenario == SiteScenario::Rebuild { 1 } else { rng.pick(&[1, 2]) };
    options.shards = vec![shards; options.nodes.into()];
    options.partitions = 16;
    options.n = 3;
    options.r = 2;
    options.w = 2;
    options.durability = rng.pick(&[Durability::Sync, Durability::Os]);
    options.hint_bytes_max = 1_000_000_000;
    options.purge_tick_ms = 5_000;
    options.absent_ms = 60_000;
    options.disk = DiskOptions { async_read: 10_000, read_us_max: 200, sync_us_max: 300, interval_ms: 200 };
    options.network.latency_us_min = 20;
    options.network.latency_us_max = 200;
    options.gossip.speed = 1;
    options.nemesis.clock_skew_ms_max = 0;
    options.feed = FeedOptions::default();
    let load = &mut options.load;
    load.operations = 0;
    load.object_clients = 0;
    load.ordered_tables = false;
    load.registers = RegisterOptions::default();
    load.models = ModelOptions::default();
    load.dynamodb = DynamoDbOptions::default();
}
