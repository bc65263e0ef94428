//! What a seed decides before anything happens: the cluster, the faults and how hard, the workload (swarm testing).
//!
//! Each seed turns each fault on or off. A mix of everything at once hides defects: a cluster that loses half of its
//! frames never gets far enough to lose a write.

use core::fmt;
use std::str::FromStr;

use quorate_protocol::membership::MembershipConfig;
use quorate_protocol::replica::{LOG_BYTES_MAX, RETRY_WINDOW_MS};
use quorate_protocol::types::Durability;

use crate::delayed_attempts;
use crate::mutation::SimBug;
use crate::rng::{MILLION, SimRng};

/// What a person may fix; the rest is drawn.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Overrides {
    /// Nodes of the cluster.
    pub nodes: Option<u16>,
    /// Client operations.
    pub operations: Option<u64>,
    /// Without faults: for measuring.
    pub calm: bool,
    /// These kinds of faults, and no others.
    pub faults: Option<FaultSet>,
    /// The rule that the world breaks.
    pub bug: Option<SimBug>,
    /// The world is the one made for that rule, and the rule is kept: what is found there is not the rule's doing.
    pub control: bool,
    /// The report has all that happened, with every frame and every write. The run is the same.
    pub trace: bool,
}

/// Everything that a seed draws.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SimOptions {
    /// The seed.
    pub seed: u64,
    /// Nodes of the cluster, 3 to 50.
    pub nodes: u16,
    /// Those of them that own something at first: all, but where a cluster is to grow.
    pub initial_nodes: u16,
    /// Shards of each node.
    pub shards: Vec<u16>,
    /// Partitions of the key space.
    pub partitions: u32,
    /// Copies of each item.
    pub n: u8,
    /// Answers that a read needs.
    pub r: u8,
    /// Copies that a write needs.
    pub w: u8,
    /// When a write counts as safe.
    pub durability: Durability,
    /// Bytes of hints that a shard keeps for one node.
    pub hint_bytes_max: u64,
    /// Bytes of the change log that a partition keeps.
    pub log_bytes_max: usize,
    /// The interval at which nodes try to report their purge epoch, in milliseconds. It is the shortest epoch.
    pub purge_tick_ms: u64,
    /// How long a move waits for an owner that is away. No fault here lasts for the server's minute.
    pub absent_ms: u64,
    /// The work.
    pub load: LoadOptions,
    /// The faults of the network.
    pub network: NetworkOptions,
    /// The detectors' pace, and the faults of their datagrams.
    pub gossip: GossipOptions,
    /// The faults of the disks.
    pub disk: DiskOptions,
    /// What breaks from time to time, and how often.
    pub nemesis: NemesisOptions,
    /// The rule that the world breaks, to see that a checker finds it.
    pub bug: Option<SimBug>,
}

/// The work.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadOptions {
    /// Operations of all sessions together.
    pub operations: u64,
    /// Sessions that only read.
    pub readers: u16,
    /// Sessions that write without reading.
    pub blind_writers: u16,
    /// Chance that such a write replaces what a quorum shows, in a million; otherwise it stands beside that.
    pub overwrite: u32,
    /// Sessions that write with the context of their own last write.
    pub chain_writers: u16,
    /// Sessions that read, then write with what they read.
    pub rmw_writers: u16,
    /// Sessions that delete.
    pub deleters: u16,
    /// Sessions that list keys.
    pub scanners: u16,
    /// Sessions that read ranges. With them many items have one key, and differ in their sort keys.
    pub range_readers: u16,
    /// Sessions that put, read and delete objects, while others collect what these leave.
    pub object_clients: u16,
    /// Keys per table.
    pub keys: u64,
    /// Chance that an operation goes to the hot key, in a million.
    pub hot: u32,
    /// Longest pause between two operations of a session, microseconds.
    pub think_us_max: u64,
    /// Shortest time that a client gives a request, milliseconds.
    pub budget_ms_min: u64,
    /// Longest time that a client gives a request, milliseconds.
    pub budget_ms_max: u64,
    /// Attempts of a write with one write id.
    pub attempts_max: u32,
    /// Chance that an answer to a client is lost, in a million: its write is then retried.
    pub answer_loss: u32,
    /// Largest ordinary value, bytes.
    pub value_bytes_max: u64,
    /// Chance of a value that travels on the bulk lane, in a million.
    pub bulk: u32,
    /// Chance of a value of which replicas send the head, in a million.
    pub large: u32,
    /// Chance that a request allows a sloppy quorum, in a million.
    pub sloppy: u32,
    /// Chance that a write has a caller's ID and is sent once more long after its reply, in a million.
    pub late_retries: u32,
    /// Whether the first attempt of such a write leaves no receipt, so that only the change logs remember it.
    pub retries_need_log: bool,
    /// Chance that a session uses a write id again for another value, in a million. No client should.
    pub reused_ids: u32,
    /// Chance that a value is over some time, in a million.
    pub expiring: u32,
    /// Longest time that such a value lives, milliseconds.
    pub ttl_ms_max: u64,
    /// Most requests that a session sends as one batch, side by side, where none of them needs another's answer.
    pub batch_max: u64,
}

/// The faults of the network. Chances are in a million.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkOptions {
    /// Shortest one-way latency of a pair, microseconds.
    pub latency_us_min: u64,
    /// Longest one-way latency of a pair, microseconds.
    pub latency_us_max: u64,
    /// Chance that a frame takes many times as long: a retransmission.
    pub tail: u32,
    /// Chance that a frame vanishes though its link stays up. Harsher than QUIC, which delivers or resets.
    pub loss: u32,
    /// Chance that a frame comes twice. Harsher than QUIC.
    pub duplicate: u32,
    /// Chance that a frame overtakes others of its lane. Harsher than QUIC.
    pub reorder: u32,
    /// Chance that a lane refuses a frame because its queue is full.
    pub stream_full: u32,
    /// Chance that a frame that makes no sense follows one that does.
    pub garbage: u32,
    /// Chance that a request which was lost with its connection comes over the next one, perhaps to another process.
    /// Harsher than QUIC.
    pub resent: u32,
    /// Chance that a frame is overtaken for seconds: items are deleted and purged, and partitions move, meanwhile.
    /// Harsher than QUIC.
    pub straggle: u32,
}

/// The detectors' pace, and the faults of their datagrams. Chances are in a million.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GossipOptions {
    /// All times of a detector are divided by this: a run is short, and verdicts must fall in it.
    pub speed: u32,
    /// Chance that a datagram is lost.
    pub loss: u32,
    /// Chance that one takes up to fifty times as long, and is overtaken by others.
    pub late: u32,
    /// Chance that one comes twice. Harsher than QUIC.
    pub duplicate: u32,
}

impl GossipOptions {
    /// No faults from here on.
    pub(crate) fn disable_faults(&mut self) {
        (self.loss, self.late, self.duplicate) = (0, 0, 0);
    }

    /// The server's configuration, faster.
    pub(crate) fn config(&self) -> MembershipConfig {
        let mut config = MembershipConfig::default();
        let times = [
            &mut config.probe_interval,
            &mut config.probe_timeout,
            &mut config.gossip_interval,
            &mut config.link_timeout,
            &mut config.retry_min,
            &mut config.retry_max,
            &mut config.compare_interval,
            &mut config.fetch_interval,
            &mut config.quiet_period,
            &mut config.divergence_timeout,
        ];
        for time in times {
            *time /= self.speed;
        }
        config
    }
}

/// The faults of the disks. Chances are in a million.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskOptions {
    /// Chance that a lookup misses the cache and is answered later.
    pub async_read: u32,
    /// Longest lookup, microseconds.
    pub read_us_max: u64,
    /// Longest fsync, microseconds.
    pub sync_us_max: u64,
    /// Milliseconds between two fsyncs with durability `interval`.
    pub interval_ms: u64,
}

/// What breaks from time to time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NemesisOptions {
    /// Mean time between two faults, milliseconds.
    pub interval_ms: u64,
    /// Longest duration of one, milliseconds.
    pub duration_ms_max: u64,
    /// The length of the lull that follows one fault in five, in milliseconds.
    pub lull_ms: u64,
    /// Whether the faults follow `recheck_script` instead of being drawn.
    pub scripted: bool,
    /// Which kinds are on.
    pub kinds: Vec<Fault>,
    /// Whether requests wait in the socket buffers of a paused process, so that their time budget starts only when it
    /// resumes. Otherwise a pause stalls only the shards.
    pub pause_delays_arrival: bool,
    /// All nodes lose their power at once when the load ends.
    pub power_loss_at_end: bool,
    /// Farthest that a wall clock is off, milliseconds.
    pub clock_skew_ms_max: u64,
}

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// Two sets of nodes cannot reach each other.
    Partition,
    /// Frames in one direction vanish.
    OneWayCut,
    /// Frames in one direction take much longer.
    Clog,
    /// A connection is reset; what was on its way is lost.
    Reset,
    /// A process is killed, and started again later.
    Crash,
    /// A machine loses its power: what was not synced is dropped, from some batch on.
    PowerLoss,
    /// All machines do.
    PowerLossOfAll,
    /// A process stops for a while.
    Pause,
    /// A process runs slower by a factor.
    Slow,
    /// A disk comes back empty.
    LoseDisk,
    /// A disk comes back as it was some time ago.
    RestoreBackup,
    /// A process runs on a copy of its disk for a while, then on the original: two lines from one past.
    CloneDisk,
    /// A stored value changes, or a record is cut short.
    BitRot,
    /// Lookups fail.
    ReadErrors,
    /// An fsync fails: the node must end.
    SyncError,
    /// Commits fail: the node must end. Or the disk is nearly full, and that is noticed in time.
    DiskFull,
    /// Lookups and fsyncs take much longer.
    SlowDisk,
    /// A wall clock jumps.
    WallJump,
    /// A disk is cloned, and two processes of one node run at once.
    Twin,
    /// A bit flips in the causal header of a stored record.
    HeaderRot,
    /// What a partition has besides items rots, its clock, change log or hash tree, or a hint does.
    StateRot,
    /// An administrator wants other owners.
    Change,
    /// An administrator has a table do something else with concurrent versions.
    Table,
    /// A record vanishes without any error.
    LoseRecord,
    /// A process is killed, and its write-ahead log is damaged before its last fsynced batch.
    DamageLog,
    /// Old merges and hints are delivered again. Harsher than QUIC.
    Replay,
    /// An administrator commits a layout with fewer than N nodes, which lowers the replication factor.
    Shrink,
    /// N nodes are destroyed at once, or as many as leave N, and an administrator accepts the loss.
    AcceptLoss,
    /// Purge gossip to a node is lost, so it falls behind or waits to be admitted.
    LosePurgeGossip,
    /// A node is restored from a backup in every purge epoch, each time with the same old data.
    RestoreLoop,
}

impl Fault {
    /// Every kind there is.
    pub const ALL: [Self; 30] = [
        Self::Partition,
        Self::OneWayCut,
        Self::Clog,
        Self::Reset,
        Self::Crash,
        Self::PowerLoss,
        Self::PowerLossOfAll,
        Self::Pause,
        Self::Slow,
        Self::LoseDisk,
        Self::RestoreBackup,
        Self::CloneDisk,
        Self::BitRot,
        Self::ReadErrors,
        Self::SyncError,
        Self::DiskFull,
        Self::SlowDisk,
        Self::WallJump,
        Self::Twin,
        Self::HeaderRot,
        Self::StateRot,
        Self::Change,
        Self::Table,
        Self::LoseRecord,
        Self::DamageLog,
        Self::Replay,
        Self::Shrink,
        Self::AcceptLoss,
        Self::LosePurgeGossip,
        Self::RestoreLoop,
    ];
}

/// Some kinds of faults.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FaultSet(u32);

impl FaultSet {
    /// The set of these kinds.
    #[must_use]
    pub fn of(kinds: &[Fault]) -> Self {
        Self(kinds.iter().fold(0, |all, kind| all | 1 << *kind as u32))
    }

    /// All of them, in the order of [`Fault::ALL`].
    pub fn iter(self) -> impl Iterator<Item = Fault> {
        Fault::ALL.into_iter().filter(move |kind| self.0 & 1 << *kind as u32 != 0)
    }
}

impl fmt::Display for FaultSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.iter().map(|kind| format!("{kind:?}")).collect();
        f.write_str(&names.join(","))
    }
}

impl FromStr for FaultSet {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let known = || Fault::ALL.map(|kind| format!("{kind:?}"));
        let find = |name: &str| Fault::ALL.into_iter().zip(known()).find(|(_, known)| known.eq_ignore_ascii_case(name));
        let kinds = text.split(',').map(|name| find(name.trim()).map(|(kind, _)| kind).ok_or(name));
        match kinds.collect::<Result<Vec<Fault>, &str>>() {
            Ok(kinds) => Ok(Self::of(&kinds)),
            Err(name) => Err(format!("{name:?} is no kind of fault; there is {}", known().join(", "))),
        }
    }
}

/// How far wall clocks may be apart in most runs: about what is allowed ..
const CLOCK_SKEW_MS_MAX: u64 = 6 * 60 * 1000;
/// .. and in some: a clock that somebody set to another day.
const CLOCK_SKEW_DAYS_MS: u64 = 3 * 24 * 3_600 * 1000;

/// How far they may be apart where values end.
const CLOCK_SKEW_MS_MAX_WITH_TTL: u64 = 5_000;

/// Most nodes of a world whose rule is broken.
const BUG_NODES_MAX: u16 = 6;
/// Largest cluster with objects: their runs are long.
const OBJECT_NODES_MAX: u16 = 7;

/// A detector waits for an answer for at least so many of the longest ways.
const PINGS_PER_TIMEOUT: u64 = 4;
/// Nodes times the detectors' speed, at most.
const DATAGRAM_RATE_MAX: u64 = 100;

impl SimOptions {
    /// What the seed says, with what a person fixed in its place.
    ///
    /// # Panics
    /// Never: what is drawn fits where it goes.
    #[must_use]
    pub fn generate(seed: u64, overrides: &Overrides) -> Self {
        let mut rng = SimRng::new(seed, "options");
        // Small clusters find most; large ones make sure that nothing depends on smallness.
        let span = rng.pick(&[(3, 3), (3, 5), (3, 5), (4, 7), (4, 7), (8, 12), (8, 50)]);
        let random_nodes = u16::try_from(rng.between(span.0, span.1)).expect("at most 50");
        let limit = if overrides.bug.is_some() { BUG_NODES_MAX } else { u16::MAX };
        let nodes = overrides.nodes.unwrap_or(random_nodes.min(limit)).max(1);
        let (n, r, w) = random_quorum(&mut rng, nodes);
        let shards_max = rng.pick(&[1, 1, 2, 4]);
        let shards = (0..nodes).map(|_| u16::try_from(rng.between(1, shards_max)).expect("at most 4")).collect();
        let durability = rng.pick(&[Durability::Sync, Durability::Sync, Durability::Interval, Durability::Os]);
        let mut options = Self {
            seed,
            nodes,
            initial_nodes: nodes,
            shards,
            partitions: rng.pick(&[8, 16, 64]),
            n,
            r,
            w,
            durability,
            hint_bytes_max: rng.pick(&[3_000, 1_000_000, 1_000_000_000]),
            // These came later: a stream of their own leaves the draws of all else what they were.
            log_bytes_max: SimRng::new(seed, "change logs").pick(&[2_000, 20_000, LOG_BYTES_MAX, LOG_BYTES_MAX]),
            purge_tick_ms: SimRng::new(seed, "purge epochs").pick(&[200, 1_000, 5_000]),
            absent_ms: SimRng::new(seed, "absence").pick(&[0, 500, 60_000]),
            load: random_load(&mut rng, seed),
            network: random_network(&mut rng, seed),
            gossip: GossipOptions { speed: 1, loss: 0, late: 0, duplicate: 0 },
            disk: DiskOptions {
                async_read: rng.pick(&[0, 10_000, 200_000, 600_000]),
                read_us_max: rng.pick(&[200, 2_000, 20_000]),
                sync_us_max: rng.pick(&[300, 3_000, 30_000]),
                interval_ms: rng.pick(&[20, 200]),
            },
            nemesis: random_nemesis(&mut rng, seed, durability),
            bug: overrides.bug,
        };
        delayed_attempts::adjust_options(&mut options);
        if nodes <= OBJECT_NODES_MAX && options.bug.is_none() && SimRng::new(seed, "purging").chance(300_000) {
            options.purge_under_load();
        }
        options.gossip = random_gossip(&options);
        // Where clocks are farther apart a run is over before anything is swept.
        if options.nemesis.clock_skew_ms_max > CLOCK_SKEW_MS_MAX_WITH_TTL {
            options.load.expiring = 0;
        }
        // A rule that is broken elsewhere is found without them.
        let supports_objects = options.has_majorities() && nodes <= OBJECT_NODES_MAX && options.bug.is_none();
        if !supports_objects || options.nemesis.clock_skew_ms_max > CLOCK_SKEW_MS_MAX_WITH_TTL {
            options.load.object_clients = 0;
        }
        if let Some(operations) = overrides.operations {
            options.load.operations = operations;
        }
        if let Some(faults) = overrides.faults {
            options.nemesis.kinds = faults.iter().collect();
            // Only then nothing that was acknowledged is lost with the power of all.
            if options.nemesis.kinds.contains(&Fault::PowerLossOfAll) {
                options.durability = Durability::Sync;
            }
        }
        if overrides.calm {
            options.disable_faults();
        }
        // Where the ring changes, some may begin with nothing.
        let mut joiner_rng = SimRng::new(seed, "newcomers");
        if options.has_rebalancing() && joiner_rng.chance(500_000) {
            options.initial_nodes =
                u16::try_from(joiner_rng.between(n.into(), nodes.into())).expect("some of the nodes");
        }
        options
    }

    /// Spreads requests and faults out, so that the horizon advances between them. Otherwise it needs longer than the
    /// load lasts, and no request or fault would meet a purged record.
    pub(crate) fn purge_under_load(&mut self) {
        (self.partitions, self.purge_tick_ms, self.nemesis.lull_ms) = (8, 80, 4_000);
        (self.network.latency_us_min, self.network.latency_us_max) = (100, 2_000);
        self.nemesis.clock_skew_ms_max = self.nemesis.clock_skew_ms_max.min(CLOCK_SKEW_MS_MAX_WITH_TTL);
        let load = &mut self.load;
        (load.operations, load.keys, load.deleters) = (load.operations / 2, load.keys.min(10), load.deleters + 2);
        (load.think_us_max, load.batch_max) = (2_000_000, 1);
    }

    /// Whether reads and writes need as many owners as those of objects do, who ask for a majority.
    const fn has_majorities(&self) -> bool {
        let majority = self.n / 2 + 1;
        self.n > 1 && self.r == majority && self.w == majority
    }

    /// Whether a strict read must see every write that was acknowledged before it began.
    #[must_use]
    pub fn reads_see_writes(&self) -> bool {
        self.r + self.w > self.n
    }

    /// Whether a strict read must see everything that an earlier one showed. Answers that agree are not written back,
    /// so what R owners had must meet the next read's R owners.
    #[must_use]
    pub fn reads_are_monotonic(&self) -> bool {
        self.reads_see_writes() && 2 * self.r > self.n
    }

    /// Whether R owners always answer a strict read that is not over, and together remember every write that was
    /// confirmed: nothing breaks, and no log is trimmed within the run. Frames may still be late, or lost.
    #[must_use]
    pub(crate) fn quorums_remember_writes(&self) -> bool {
        let trimmed = self.log_bytes_max < LOG_BYTES_MAX || 2 * self.nemesis.clock_skew_ms_max >= RETRY_WINDOW_MS;
        let fails = self.network.stream_full > 0 || self.network.garbage > 0 || !self.nemesis.kinds.is_empty();
        let false_positives = self.gossip.loss > 0 || self.gossip.late > 0;
        self.reads_see_writes() && !trimmed && !fails && !false_positives
    }

    /// Whether partitions move from owner to owner.
    #[must_use]
    pub fn has_rebalancing(&self) -> bool {
        self.nemesis.kinds.iter().any(|kind| matches!(kind, Fault::Change | Fault::Shrink | Fault::AcceptLoss))
    }

    /// Whether tables do now this and now that with concurrent versions.
    #[must_use]
    pub fn has_table_changes(&self) -> bool {
        self.nemesis.kinds.contains(&Fault::Table)
    }

    /// How many owners of one partition may lose what they had: W - 1 by the promise of durability, and so few that
    /// reads and write-backs still find a quorum of whole ones.
    #[must_use]
    pub fn data_loss_owners_max(&self) -> u8 {
        // A partition may be down to a single copy.
        if self.nemesis.kinds.contains(&Fault::Shrink) {
            return 0;
        }
        (self.w - 1).min(self.n - self.r).min(self.n - self.w)
    }

    /// Without faults.
    pub(crate) fn disable_faults(&mut self) {
        self.nemesis.kinds.clear();
        self.nemesis.power_loss_at_end = false;
        self.load.answer_loss = 0;
        let network = &mut self.network;
        (network.loss, network.duplicate, network.reorder) = (0, 0, 0);
        (network.stream_full, network.garbage, network.tail, network.straggle) = (0, 0, 0, 0);
        self.gossip.disable_faults();
    }
}

fn random_quorum(rng: &mut SimRng, nodes: u16) -> (u8, u8, u8) {
    let limit = u64::from(nodes.min(5));
    let n = rng.pick(&[3, 3, 3, 3, 5, 2, 4, 1]).min(limit);
    // Mostly a majority each, sometimes anything.
    let majority = n / 2 + 1;
    let (r, w) = match rng.below(4) {
        0 => (rng.between(1, n), rng.between(1, n)),
        1 => {
            let r = rng.between(1, n);
            (r, rng.between(n + 1 - r, n))
        }
        _ => (majority, majority),
    };
    let small = |count: u64| u8::try_from(count).expect("at most 5 replicas are drawn");
    (small(n), small(r), small(w))
}

/// A run with objects takes a minute of virtual time, ten times as long as others: one in twenty draws them.
fn random_object_clients(rng: &mut SimRng) -> u16 {
    if rng.chance(50_000) { rng.pick(&[1, 3]) } else { 0 }
}

fn random_load(rng: &mut SimRng, seed: u64) -> LoadOptions {
    // This came later: a stream of its own leaves the draws of all else what they were.
    let large = SimRng::new(seed, "large values").pick(&[0, 0, 0, 100_000, 500_000]);
    let mut retry_rng = SimRng::new(seed, "repeated writes");
    let (late_retries, reused_ids) = (retry_rng.pick(&[0, 0, 20_000, 200_000]), retry_rng.pick(&[0, 0, 0, 50_000]));
    let overwrite = SimRng::new(seed, "replacing writes").pick(&[0, 300_000, 1_000_000]);
    let mut up_to = |limit: u64| u16::try_from(rng.between(0, limit)).expect("a few sessions");
    let (readers, blind_writers, chain_writers, rmw_writers) = (up_to(4), up_to(3), up_to(3), up_to(5));
    let (deleters, scanners) = (up_to(2), up_to(1));
    let budget_ms_min = rng.pick(&[50, 300, 1_000]);
    LoadOptions {
        operations: rng.between(300, 1_200),
        readers: readers + 1,
        blind_writers,
        overwrite,
        chain_writers,
        rmw_writers: rmw_writers + 1,
        deleters,
        scanners,
        range_readers: SimRng::new(seed, "ranges").pick(&[0, 0, 1, 3]),
        object_clients: random_object_clients(&mut SimRng::new(seed, "objects")),
        keys: rng.pick(&[3, 10, 40, 200]),
        hot: rng.pick(&[0, 100_000, 500_000]),
        think_us_max: rng.pick(&[500, 10_000, 100_000]),
        budget_ms_min,
        budget_ms_max: budget_ms_min * rng.between(1, 4),
        attempts_max: u32::try_from(rng.between(1, 4)).expect("at most 4"),
        answer_loss: rng.pick(&[0, 0, 5_000, 50_000]),
        value_bytes_max: rng.pick(&[16, 100, 1_000]),
        bulk: rng.pick(&[0, 0, 2_000]),
        large,
        sloppy: rng.pick(&[0, 300_000, 1_000_000]),
        late_retries,
        retries_need_log: false,
        reused_ids,
        // These came later: a stream of their own leaves the draws of all else what they were.
        expiring: SimRng::new(seed, "expiring").pick(&[0, 0, 0, 100_000, 500_000]),
        ttl_ms_max: SimRng::new(seed, "ttl").pick(&[50, 1_000, 10_000]),
        batch_max: SimRng::new(seed, "batches").pick(&[1, 1, 1, 1, 1, 1, 8, 100]),
    }
}

fn random_network(rng: &mut SimRng, seed: u64) -> NetworkOptions {
    let (latency_us_min, latency_us_max) = rng.pick(&[(20, 200), (100, 2_000), (1_000, 40_000)]);
    let mut rarely = |rates: [u32; 2]| if rng.chance(300_000) { rng.pick(&rates) } else { 0 };
    NetworkOptions {
        latency_us_min,
        latency_us_max,
        tail: rarely([1_000, 20_000]),
        loss: rarely([500, 10_000]),
        duplicate: rarely([1_000, 50_000]),
        reorder: rarely([1_000, 100_000]),
        stream_full: rarely([500, 10_000]),
        garbage: rarely([500, 5_000]),
        // This came later: a stream of its own leaves the draws of all else what they were.
        resent: SimRng::new(seed, "resent").pick(&[0, 0, 0, 500_000]),
        straggle: SimRng::new(seed, "stragglers").pick(&[0, 0, 0, 0, 0, 0, 2_000, 30_000]),
    }
}

fn random_gossip(options: &SimOptions) -> GossipOptions {
    // It came later: a stream of its own leaves the draws of all else what they were.
    let mut rng = SimRng::new(options.seed, "gossip options");
    let speed: u64 = rng.pick(&[1, 5, 20]);
    // An answer must have time to come, or everybody accuses everybody for ever.
    let timeout_us = 500_000;
    let by_latency = timeout_us / (options.network.latency_us_max * PINGS_PER_TIMEOUT);
    // And few datagrams must stay few: a large cluster's would be most of the events.
    let by_size = DATAGRAM_RATE_MAX / u64::from(options.nodes);
    GossipOptions {
        speed: u32::try_from(speed.min(by_latency).min(by_size).max(1)).expect("at most 20"),
        loss: rng.pick(&[0, 10_000, 100_000, 300_000]),
        late: rng.pick(&[0, 10_000, 200_000]),
        duplicate: rng.pick(&[0, 0, 20_000]),
    }
}

fn random_nemesis(rng: &mut SimRng, seed: u64, durability: Durability) -> NemesisOptions {
    let chance = rng.pick(&[100_000, 250_000, 500_000]);
    // These came later: a stream of their own leaves the draws of all else what they were.
    let mut later_rng = SimRng::new(seed, "later faults");
    let changes = SimRng::new(seed, "changes").chance(250_000);
    let tables = SimRng::new(seed, "changes of tables").chance(200_000);
    let is_enabled = |kind: &Fault| match kind {
        Fault::Twin
        | Fault::HeaderRot
        | Fault::StateRot
        | Fault::LoseRecord
        | Fault::DamageLog
        | Fault::Replay
        | Fault::LosePurgeGossip => later_rng.chance(chance),
        Fault::Shrink | Fault::AcceptLoss => changes && later_rng.chance(150_000),
        Fault::RestoreLoop => later_rng.chance(30_000),
        Fault::Change => changes,
        Fault::Table => tables,
        _ => rng.chance(chance),
    };
    let kinds: Vec<Fault> = Fault::ALL.into_iter().filter(is_enabled).collect();
    let kinds = kinds.into_iter().filter(|kind| *kind != Fault::PowerLossOfAll || durability == Durability::Sync);
    let days = SimRng::new(seed, "days").chance(100_000);
    let mut options = NemesisOptions {
        interval_ms: rng.pick(&[20, 100, 500]),
        duration_ms_max: rng.pick(&[50, 500, 3_000]),
        lull_ms: 0,
        scripted: false,
        kinds: kinds.collect(),
        pause_delays_arrival: SimRng::new(seed, "pauses").chance(500_000),
        power_loss_at_end: durability == Durability::Sync && rng.chance(MILLION / 2),
        clock_skew_ms_max: rng.pick(&[0, 50, 5_000, CLOCK_SKEW_MS_MAX]),
    };
    if days {
        options.clock_skew_ms_max = CLOCK_SKEW_DAYS_MS;
    }
    options
}
