//! The arguments that say which load: the same for every command that makes runs.

use std::time::Duration;

use clap::Args;
use quorate_bench::keys::ZIPF_EXPONENT;
use quorate_bench::settings::{KeyDistribution, OpMix, Pacing, RunSettings, ValueSize};
use quorate_bench::ycsb::YcsbWorkload;
use quorate_client::REQUEST_TIMEOUT;

use super::super::exit_code::UsageError;
use super::super::request::parse_timeout;

/// Requests in flight of a closed loop, unless it is said.
const IN_FLIGHT_CLOSED: usize = 64;
/// The bound of an open loop: a second of 1,000 requests may be under way.
const IN_FLIGHT_OPEN: usize = 1024;

/// Which load.
#[derive(Debug, Clone, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of the command line")]
pub(super) struct LoadArgs {
    /// Shares of the operations get, put, delete, scan, range, rmw (read, modify, write) and insert, in any unit, such
    /// as get=95,put=5. A range reads 1 to 100 neighbours of one key, a scan lists as many addresses of the table.
    #[arg(long, value_name = "SHARES", default_value = "get=50,put=50", conflicts_with = "workload")]
    mix: OpMix,
    /// One of YCSB's workloads, with its operations and its choice of keys: a (half updates), b (5 % updates), c
    /// (reads), d (reads of the latest), e (short ranges, 100 items a key), f (read, modify, write).
    #[arg(long, value_name = "A..F", value_parser = parse_workload)]
    workload: Option<YcsbWorkload>,
    /// Which keys: uniform, zipfian or zipfian:EXPONENT, latest, or hotspot:KEYS:OPERATIONS (shares from 0 to 1)
    /// [default: uniform, or the workload's].
    #[arg(long, value_name = "LAW", value_parser = parse_distribution)]
    distribution: Option<KeyDistribution>,
    /// How many different items, each with a key of its own unless --items-per-key says otherwise.
    #[arg(long, value_name = "N", default_value_t = 20_000)]
    keys: u64,
    /// Items that have a key in common and differ in their sort keys [default: 1, or the workload's].
    #[arg(long, value_name = "N")]
    items_per_key: Option<u16>,
    /// Bytes of a value: a size, or a range such as 100-2000.
    #[arg(long, value_name = "BYTES|MIN-MAX", default_value = "1024", value_parser = parse_value_size)]
    value_size: ValueSize,
    /// Requests under way: of a closed loop always so many, with --rate at most [default: 64, with --rate
    /// 1024, and at most half of --keys].
    #[arg(long, value_name = "N")]
    in_flight: Option<usize>,
    /// Open loop: so many requests a second, whatever the answers do; latencies count from the time at which each was
    /// to be sent. Without it the next request is sent when one is answered (closed loop).
    #[arg(long, value_name = "PER_SECOND")]
    pub(super) rate: Option<f64>,
    /// The rate on average, at random times, as independent users send; else at even intervals.
    #[arg(long, requires = "rate")]
    pub(super) poisson: bool,
    /// Measured time, whole seconds.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    duration: Duration,
    /// Time before that, in which the same is done and nothing counted.
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = parse_duration)]
    warmup: Duration,
    /// Put beside what is there: each put leaves a sibling beside the others.
    #[arg(long)]
    blind: bool,
    /// Put without the item's context: each put reads a quorum first, to learn what it replaces.
    #[arg(long, conflicts_with = "blind")]
    replace: bool,
    /// Check every value that is read: that it was written under this key, and is not older than what was acknowledged
    /// before; and read all keys at the end. Exit code 1 when anything is wrong, stale or lost.
    #[arg(long)]
    verify: bool,
    /// Time for one request with its retries, such as 500ms or 2s; at most 60s. Default: the profile's.
    #[arg(long, value_name = "TIME", value_parser = parse_timeout)]
    pub(super) timeout: Option<Duration>,
    /// What the random choices come from: the same seed asks for the same.
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Client processes that share the load; each is one thread.
    #[arg(long, value_name = "N", default_value_t = 1)]
    processes: u16,
    /// The table that is written and read. What is in it stays there.
    #[arg(long, value_name = "TABLE", default_value = "bench")]
    table: String,
}

impl LoadArgs {
    /// Whether a rate was said.
    pub(super) const fn is_paced(&self) -> bool {
        self.rate.is_some()
    }

    /// The settings, checked. The profile's timeout is not known yet.
    pub(super) fn to_settings(&self) -> anyhow::Result<RunSettings> {
        let pace = match (self.rate, self.poisson) {
            (None, _) => Pacing::Closed,
            (Some(rate), false) => Pacing::Constant(rate),
            (Some(rate), true) => Pacing::Poisson(rate),
        };
        let in_flight = match pace {
            Pacing::Closed => IN_FLIGHT_CLOSED,
            Pacing::Constant(_) | Pacing::Poisson(_) => IN_FLIGHT_OPEN,
        };
        // Each write in flight is of another key.
        let half = usize::try_from(self.keys / 2).unwrap_or(usize::MAX);
        let in_flight = in_flight.min(half).max(usize::from(self.processes).max(1));
        let settings = RunSettings {
            mix: self.workload.map_or(self.mix, YcsbWorkload::mix),
            keys: self.distribution.or(self.workload.map(YcsbWorkload::keys)).unwrap_or(KeyDistribution::Uniform),
            key_count: self.keys,
            items_per_key: self.items_per_key.or(self.workload.map(YcsbWorkload::items_per_key)).unwrap_or(1),
            value: self.value_size,
            pace,
            in_flight: self.in_flight.unwrap_or(in_flight),
            duration: self.duration,
            warmup: self.warmup,
            blind: self.blind,
            replace: self.replace,
            verify: self.verify,
            timeout: self.timeout.unwrap_or(REQUEST_TIMEOUT),
            seed: self.seed,
            processes: self.processes,
            table: self.table.clone(),
        };
        // Fields of settings have the names of their arguments.
        settings.check().map_err(|error| UsageError(format!("--{error}")))?;
        Ok(settings)
    }
}

/// For clap: one of YCSB's workloads.
fn parse_workload(text: &str) -> Result<YcsbWorkload, String> {
    let found = YcsbWorkload::ALL.into_iter().find(|workload| workload.name().eq_ignore_ascii_case(text));
    found.ok_or_else(|| "there is a, b, c, d, e and f".to_owned())
}

/// For clap: a choice of keys.
fn parse_distribution(text: &str) -> Result<KeyDistribution, String> {
    let share = |text: &str| text.parse::<f64>().map_err(|_| format!("{text:?} is no number"));
    let parts: Vec<&str> = text.split(':').collect();
    match parts.as_slice() {
        ["uniform"] => Ok(KeyDistribution::Uniform),
        ["latest"] => Ok(KeyDistribution::Latest),
        ["zipfian"] => Ok(KeyDistribution::Zipfian(ZIPF_EXPONENT)),
        ["zipfian", exponent] => Ok(KeyDistribution::Zipfian(share(exponent)?)),
        ["hotspot"] => Ok(KeyDistribution::Hotspot { keys: 0.2, operations: 0.8 }),
        ["hotspot", keys, operations] => {
            Ok(KeyDistribution::Hotspot { keys: share(keys)?, operations: share(operations)? })
        }
        _ => Err("there is uniform, zipfian, zipfian:0.99, latest, and hotspot:0.2:0.8".to_owned()),
    }
}

/// For clap: a size, or a range of sizes.
fn parse_value_size(text: &str) -> Result<ValueSize, String> {
    let bytes = |text: &str| {
        let number = text.trim().parse::<usize>();
        number.map_err(|_| {
            format!("{text:?} is no number of bytes; write a size such as 1024, or a range such as 100-2000")
        })
    };
    match text.split_once('-') {
        Some((min, max)) => Ok(ValueSize::Uniform { min: bytes(min)?, max: bytes(max)? }),
        None => Ok(ValueSize::Fixed(bytes(text)?)),
    }
}

/// For clap: a time.
pub(super) fn parse_duration(text: &str) -> Result<Duration, String> {
    humantime::parse_duration(text).map_err(|error| format!("{error}; write a time such as 10s or 5m"))
}
