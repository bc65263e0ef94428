//! Workload arguments shared by `bench run`, `bench search` and `bench timeline`.

use std::time::Duration;

use clap::Args;
use quorate_bench::keys::ZIPF_EXPONENT;
use quorate_bench::settings::{KeyDistribution, OpMix, Pacing, RunSettings, ValueSize};
use quorate_bench::store::Api;
use quorate_bench::ycsb::YcsbWorkload;
use quorate_client::REQUEST_TIMEOUT;

use super::super::exit_code::UsageError;
use super::super::request::parse_timeout;

/// Default number of concurrent requests in a closed loop.
const IN_FLIGHT_CLOSED: usize = 64;
/// Default concurrency limit of an open loop, enough for a one-second stall at 1,000 requests per second.
const IN_FLIGHT_OPEN: usize = 1024;

/// Command-line arguments that define a benchmark workload.
#[derive(Debug, Clone, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each bool is a command-line flag")]
pub(super) struct LoadArgs {
    /// API that receives the requests: native (QUIC), http, dynamodb or s3.
    #[arg(long, value_name = "API", default_value = "native", value_parser = parse_api)]
    api: Api,
    /// Relative weights of the operations get, put, delete, scan, range, rmw (read-modify-write), insert and add, such
    /// as get=95,put=5. A range reads 1 to 100 consecutive items of one key, and a scan lists 1 to 100 item addresses.
    /// An add increments one shared counter, and needs a .cas table or --api dynamodb.
    #[arg(long, value_name = "WEIGHTS", default_value = "get=50,put=50", conflicts_with = "workload")]
    mix: OpMix,
    /// YCSB workload, which sets the operations and key distribution: a (50% updates), b (5% updates), c (reads only),
    /// d (reads of recent keys), e (short ranges, 100 items per key) or f (read-modify-write).
    #[arg(long, value_name = "A..F", value_parser = parse_workload)]
    workload: Option<YcsbWorkload>,
    /// Key distribution: uniform, zipfian, zipfian:EXPONENT, latest, or hotspot:KEYS:OPERATIONS (fractions from 0 to 1)
    /// [default: uniform, or set by --workload].
    #[arg(long, value_name = "DISTRIBUTION", value_parser = parse_distribution)]
    distribution: Option<KeyDistribution>,
    /// Number of distinct items. Each has its own key unless --items-per-key is set.
    #[arg(long, value_name = "N", default_value_t = 20_000)]
    keys: u64,
    /// Number of items that share a key and differ in their sort keys [default: 1, or set by --workload].
    #[arg(long, value_name = "N")]
    items_per_key: Option<u16>,
    /// Value size in bytes, or a range such as 100-2000.
    #[arg(long, value_name = "BYTES|MIN-MAX", default_value = "1024", value_parser = parse_value_size)]
    value_size: ValueSize,
    /// Number of concurrent requests, or their upper limit with --rate [default: 64, or 1024 with --rate, but at most
    /// half of --keys].
    #[arg(long, value_name = "N")]
    in_flight: Option<usize>,
    /// Send this many requests per second regardless of replies (open loop), and measure latency from each request's
    /// intended send time. Without a rate, each reply triggers the next request (closed loop). The rate does not
    /// limit the first write of each key, which precedes the run.
    #[arg(long, value_name = "PER_SECOND")]
    pub(super) rate: Option<f64>,
    /// Send requests at random times that average --rate, like independent users, instead of at even intervals.
    #[arg(long, requires = "rate")]
    pub(super) poisson: bool,
    /// Duration of the measurement, in whole seconds.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    duration: Duration,
    /// Time for which the workload runs before the measurement starts.
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = parse_duration)]
    warmup: Duration,
    /// Write each value as a new sibling instead of replacing the existing versions.
    #[arg(long)]
    blind: bool,
    /// Put without a context, so that the coordinator first reads a quorum to find the versions to replace.
    #[arg(long, conflicts_with = "blind")]
    replace: bool,
    /// Verify that every value read was written to its key and is not older than the last acknowledged write, and read
    /// all keys after the run. Exits with code 1 if any value is wrong, stale or lost.
    #[arg(long)]
    verify: bool,
    /// Timeout of each request including retries, such as 500ms or 2s, up to 60s [default: from the client profile].
    #[arg(long, value_name = "TIME", value_parser = parse_timeout)]
    pub(super) timeout: Option<Duration>,
    /// Random seed. The same seed generates the same workload.
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Number of single-threaded client processes that share the load.
    #[arg(long, value_name = "N", default_value_t = 1)]
    processes: u16,
    /// Table or bucket to read and write. The data is not deleted after the run. If the name ends in .cas, puts and
    /// deletes are conditional on the last revision unless --replace is set, and inserts on the absence of the item.
    #[arg(long, value_name = "TABLE", default_value = "bench")]
    table: String,
}

impl LoadArgs {
    /// Converts the arguments to validated run settings. The caller applies the client profile's timeout.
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
        // Concurrent writes need distinct keys.
        let half = usize::try_from(self.keys / 2).unwrap_or(usize::MAX);
        let in_flight = in_flight.min(half).max(usize::from(self.processes).max(1));
        let settings = RunSettings {
            api: self.api,
            mix: self.workload.map_or(self.mix, |ycsb| ycsb.mix),
            keys: self.distribution.or(self.workload.map(|ycsb| ycsb.keys)).unwrap_or(KeyDistribution::Uniform),
            key_count: self.keys,
            items_per_key: self.items_per_key.or(self.workload.map(|ycsb| ycsb.items_per_key)).unwrap_or(1),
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
        // A settings error starts with the name of the flag.
        settings.check().map_err(|error| UsageError(format!("--{error}")))?;
        Ok(settings)
    }
}

/// Parses the name of an API.
fn parse_api(text: &str) -> Result<Api, String> {
    let found = [Api::Native, Api::Http, Api::DynamoDb, Api::S3].into_iter().find(|api| api.to_string() == text);
    found.ok_or_else(|| "unknown API; use native, http, dynamodb or s3".to_owned())
}

/// Parses the letter of a YCSB workload.
fn parse_workload(text: &str) -> Result<YcsbWorkload, String> {
    YcsbWorkload::named(text).ok_or_else(|| "unknown YCSB workload; use a, b, c, d, e or f".to_owned())
}

/// Parses a key distribution such as `zipfian:0.99`.
fn parse_distribution(text: &str) -> Result<KeyDistribution, String> {
    let share = |text: &str| text.parse::<f64>().map_err(|_| format!("{text:?} is not a number"));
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
        _ => Err("unknown key distribution; use uniform, zipfian, zipfian:0.99, latest or hotspot:0.2:0.8".to_owned()),
    }
}

/// Parses a value size such as `1024`, or a range such as `100-2000`.
fn parse_value_size(text: &str) -> Result<ValueSize, String> {
    let bytes = |text: &str| {
        let number = text.trim().parse::<usize>();
        number.map_err(|_| {
            format!("{text:?} is not a number of bytes; use a size such as 1024, or a range such as 100-2000")
        })
    };
    match text.split_once('-') {
        Some((min, max)) => Ok(ValueSize::Uniform { min: bytes(min)?, max: bytes(max)? }),
        None => Ok(ValueSize::Fixed(bytes(text)?)),
    }
}

/// Parses a duration such as `10s`.
pub(super) fn parse_duration(text: &str) -> Result<Duration, String> {
    quorate_config::parse_duration(text).map_err(|error| format!("{error}; use a duration such as 10s or 5m"))
}
