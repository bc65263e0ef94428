//! `quorate bench versus`: the CPU cost per request of Quorate and of another store on the same machine.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_bench::cluster::LocalClusterOptions;
use quorate_bench::redis::{RedisCluster, RedisOptions};
use quorate_bench::versus::{ComparisonConfig, StoreRequest, VersusResults, compare};
use quorate_client::REQUEST_TIMEOUT;
use serde_json::json;

use super::super::connection::block_on;
use super::super::exit_code::{CommandOutcome, UsageError};
use super::super::output;
use super::load::parse_duration;
use super::table::{format_micros as latency, grid};
use super::target::{connect, start, until_interrupted};

/// Benchmark Quorate against another store on this machine.
#[derive(Debug, Args)]
pub(super) struct VersusArgs {
    #[command(subcommand)]
    command: VersusCommand,
}

/// The store against which `quorate bench versus` compares Quorate.
#[derive(Debug, Subcommand)]
enum VersusCommand {
    Redis(RedisArgs),
}

/// Compare with Redis: a primary and two replicas with TLS, an append-only file, and WAIT 1 after each SET.
///
/// Both stores run three server processes with mutual TLS and get the same keys, values and concurrency. Each round
/// measures every request type in a short run (a slice), in random order. Server CPU time per request is compared
/// within each round, because the speed of a shared machine varies.
///
/// Durability os is compared with appendfsync everysec, and sync with always. Use an otherwise idle machine.
#[derive(Debug, Args)]
struct RedisArgs {
    /// Redis executable, version 6.0 or later with TLS support (`apt install redis-server`).
    #[arg(long, value_name = "PATH", default_value = "redis-server")]
    redis: PathBuf,
    /// Durability modes to measure, separated by commas.
    #[arg(long, value_name = "MODE", value_delimiter = ',', default_value = "os,sync", value_parser = ["os", "sync"])]
    durability: Vec<String>,
    /// Value sizes in bytes, separated by commas.
    #[arg(long, value_name = "BYTES", value_delimiter = ',', default_value = "128,1024")]
    value_size: Vec<usize>,
    /// Number of concurrent requests.
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1024))]
    in_flight: u16,
    /// Number of distinct keys.
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(2000..))]
    keys: u64,
    /// Number of rounds. Each round measures every request type once.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Duration of each measurement within a round, in whole seconds.
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = parse_duration)]
    duration: Duration,
    /// Directory for the temporary data of Quorate and Redis, which selects the disk under test [default: the system's
    /// temporary directory].
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Print the results of every round as JSON instead of a table.
    #[arg(long)]
    json: bool,
}

/// A durability mode and value size, with the corresponding results of the benchmark against Redis.
type VersusCase = (String, usize, VersusResults);

/// Runs `quorate bench versus`.
///
/// # Errors
/// Fails if Redis or the local cluster cannot be started, or if a request to either fails.
pub(super) fn run(args: &VersusArgs) -> anyhow::Result<CommandOutcome> {
    let VersusCommand::Redis(args) = &args.command;
    for config in args.comparison_configs() {
        // A settings error starts with the name of the flag.
        config.check().map_err(|error| UsageError(format!("--{error}")))?;
    }
    let mut results = Vec::new();
    for durability in &args.durability {
        let fsync = if durability == "sync" { "always" } else { "everysec" };
        results.extend(block_on(until_interrupted(args.run_with_durability(durability, fsync)))?);
    }
    if args.json {
        output::print_json(&json!(results.iter().map(case_to_json).collect::<Vec<_>>()))?;
    } else {
        output::print(render(&results, args.in_flight).as_bytes())?;
    }
    Ok(CommandOutcome::Success)
}

impl RedisArgs {
    /// Returns the workload settings for each value size.
    fn comparison_configs(&self) -> impl Iterator<Item = ComparisonConfig> {
        self.value_size.iter().map(|value_bytes| ComparisonConfig {
            value_bytes: *value_bytes,
            in_flight: self.in_flight.into(),
            keys: self.keys,
            rounds: self.rounds,
            duration: self.duration,
            seed: 1,
        })
    }

    /// Starts Quorate and Redis with one durability mode and benchmarks all value sizes on them.
    async fn run_with_durability(&self, durability: &str, fsync: &'static str) -> anyhow::Result<Vec<VersusCase>> {
        let options = RedisOptions { program: self.redis.clone(), dir: self.dir.clone(), fsync };
        let mut redis = RedisCluster::start(&options).await?;
        let options = LocalClusterOptions {
            durability: durability.to_owned(),
            dir: self.dir.clone(),
            ..LocalClusterOptions::default()
        };
        let mut local = start(&options).await?;
        let client = connect(&local, REQUEST_TIMEOUT).await?;
        let mut results = Vec::new();
        for config in self.comparison_configs() {
            let value_bytes = config.value_bytes;
            output::print_stderr(&format!(
                "{value_bytes} B, {durability} vs. appendfsync {fsync}: loading both stores"
            ));
            let slices = StoreRequest::ALL.len() * usize::try_from(self.rounds).unwrap_or(1);
            let on_progress = |done: usize| {
                if done.is_multiple_of(StoreRequest::ALL.len()) {
                    output::print_stderr(&format!("  {done} of {slices} slices"));
                }
            };
            let outcome = compare(&config, (&client, &local.monitored_processes()), &redis, on_progress).await;
            // Report a crashed server first, since it explains any other error.
            redis.check_alive()?;
            local.check_alive()?;
            results.push((durability.to_owned(), value_bytes, outcome?));
        }
        client.close().await;
        Ok(results)
    }
}

fn case_to_json((durability, value_bytes, results): &VersusCase) -> serde_json::Value {
    json!({"durability": durability, "value_bytes": value_bytes, "slices": results})
}

fn render(results: &[VersusCase], in_flight: u16) -> String {
    let mut out = String::new();
    let mut line = |text: &str| writeln!(out, "{}", text.trim_end()).expect("writing to a String cannot fail");
    for (durability, value_bytes, results) in results {
        let fsync = if durability == "sync" { "always" } else { "everysec" };
        line(&format!("{value_bytes} B, {in_flight} in flight, durability {durability} vs. appendfsync {fsync}"));
        let header = ["", "", "server CPU", "x Redis", "quartiles", "rate", "p50", "p99"].map(str::to_owned).to_vec();
        let rows = StoreRequest::ALL.iter().map(|of| row(results, *of));
        for row in grid(&std::iter::once(header).chain(rows).collect::<Vec<_>>()) {
            line(&row);
        }
        line("");
    }
    line("  server CPU is per request, summed over three servers; all values and ratios are medians of the rounds");
    out
}

fn row(results: &VersusResults, store_request: StoreRequest) -> Vec<String> {
    let (store, request) = match store_request {
        StoreRequest::RedisPut => ("redis", "SET, WAIT 1"),
        StoreRequest::Put => ("quorate", "put with context"),
        StoreRequest::PutWithoutContext => ("quorate", "put without context"),
        StoreRequest::RedisGet => ("redis", "GET"),
        StoreRequest::Get => ("quorate", "get"),
    };
    let (ratio, spread) = match results.ratio(store_request) {
        Some([low, median, high]) => (format!("{median:.2}"), format!("{low:.2}-{high:.2}")),
        None => (String::new(), String::new()),
    };
    let format_latency = |value: f64| latency(format!("{value:.0}").parse().unwrap_or_default());
    vec![
        store.to_owned(),
        request.to_owned(),
        format!("{:.1} us", results.median(store_request, |slice| slice.cpu_us)),
        ratio,
        spread,
        format!("{:.0}/s", results.median(store_request, |slice| slice.rate)),
        format_latency(results.median(store_request, |slice| slice.p50_us as f64)),
        format_latency(results.median(store_request, |slice| slice.p99_us as f64)),
    ]
}

#[cfg(test)]
mod tests {
    use quorate_bench::versus::SliceStats;

    use super::*;

    #[test]
    fn table_shows_cpu_time_and_ratio_to_redis() {
        let slice = |cpu_us: f64| vec![SliceStats { cpu_us, rate: 20_000.0, p50_us: 900, p99_us: 3000 }];
        let results = VersusResults([(StoreRequest::RedisGet, slice(10.0)), (StoreRequest::Get, slice(12.5))].into());
        let text = render(&[("os".to_owned(), 128, results)], 64);
        for expected_text in ["128 B, 64 in flight", "everysec", "12.5 us", "1.25", "1.25-1.25", "20000/s"] {
            assert!(text.contains(expected_text), "no {expected_text:?} in\n{text}");
        }
    }
}
