//! The `quorate-sim` binary: runs the simulator on one seed, a range of seeds, or fresh seeds.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the command line uses real clocks and threads to drive runs; each run stays deterministic"
)]

use std::io;
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::bail;
use clap::Parser;
use quorate_protocol::types::plural;
use quorate_sim::{DynamoDbScenario, FaultSet, Overrides, SimBug, SiteScenario, run as run_seed};

mod detector;
mod output;
mod swarm;

use swarm::{SwarmPlan, SwarmSummary};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The commit that this binary was built from. A seed replays only on the commit that ran it.
const COMMIT: &str = env!("QUORATE_COMMIT");

/// Simulates clusters under injected faults and checks Quorate's guarantees.
///
/// The seed determines the numbers of nodes and shards, N, R and W, the client workload, and the kinds and rates of
/// faults. These include network partitions, connection resets, crashes, power loss, clock skew, and lost, cloned,
/// corrupt or full disks. The nodes run the server's replication code; the network, disks, processes and clocks are
/// models.
///
/// A seed and a commit reproduce a run exactly on any machine. If a run violates a guarantee, the simulator prints the
/// seed, the commit, the options, the recent events and the violation, and exits with code 1.
#[derive(Debug, Parser)]
#[command(name = "quorate-sim", version)]
#[expect(clippy::struct_excessive_bools, reason = "command-line flags")]
struct SimArgs {
    /// Run one seed and print the options derived from it.
    #[arg(long, value_name = "N", required_unless_present_any = ["seeds", "soak", "detector"])]
    seed: Option<u64>,
    /// Run a range of seeds, such as 0..200 (end excluded), and stop at the first failure.
    #[arg(long, value_name = "A..B", value_parser = parse_range, conflicts_with = "seed")]
    seeds: Option<(u64, u64)>,
    /// Run fresh seeds until Ctrl-C or the --minutes limit. Failures are printed immediately and do not stop the run.
    #[arg(long, conflicts_with_all = ["seed", "seeds"])]
    soak: bool,
    /// Measure the failure detector instead: false positives, detection and dissemination times, traffic, and 5,000
    /// nodes on one core. Takes minutes; --seed defaults to 1. Exits with code 1 if a target is missed.
    #[arg(
        long,
        conflicts_with_all = ["seeds", "soak", "nodes", "operations", "minutes", "threads"],
        conflicts_with_all = ["no_faults", "faults", "bug"]
    )]
    detector: bool,
    /// Number of nodes in each cluster [default: derived from the seed].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=50))]
    nodes: Option<u16>,
    /// Number of client operations in each run [default: derived from the seed].
    #[arg(long, value_name = "N")]
    operations: Option<u64>,
    /// Stop starting new seeds after this many minutes.
    #[arg(long, value_name = "M")]
    minutes: Option<u64>,
    /// Number of seeds to run in parallel [default: one per core].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    threads: Option<u16>,
    /// Disable faults, to measure the simulator's performance.
    #[arg(long)]
    no_faults: bool,
    /// Inject only these kinds of faults, such as crash,partition, to narrow down a failure. The names are listed in
    /// tests/sim/options.rs.
    #[arg(long, value_name = "KINDS", conflicts_with = "no_faults")]
    faults: Option<FaultSet>,
    /// Make all clients use a linearizable (.cas) table [default: in some seeds].
    #[arg(long, conflicts_with = "detector")]
    registers: bool,
    /// Add clients of records, sets, rows, updates and locks [default: in some seeds].
    #[arg(long, conflicts_with_all = ["detector", "registers"])]
    models: bool,
    /// Make all clients use the DynamoDB API [default: in some seeds].
    #[arg(long, conflicts_with_all = ["detector", "registers", "models", "retries"])]
    dynamodb: bool,
    /// The load of --dynamodb: items, transactions, indexes, streams or transfers [default: derived from the seed].
    #[arg(long = "scenario", value_name = "NAME", requires = "dynamodb", value_parser = parse_scenario)]
    dynamodb_scenario: Option<DynamoDbScenario>,
    /// Make all clients use versioned buckets [default: in some seeds].
    #[arg(long, conflicts_with_all = ["detector", "registers", "models", "dynamodb", "retries", "watchers", "sites"])]
    versions: bool,
    /// Make the clients use HTTP and retry whole calls, and add faults that delay attempts [default: in some seeds].
    #[arg(long, conflicts_with_all = ["detector", "registers"])]
    retries: bool,
    /// Number of clients that watch a table through the change feed [default: up to 4 in some seeds].
    #[arg(long, value_name = "N", conflicts_with_all = ["detector", "dynamodb"])]
    #[arg(value_parser = clap::value_parser!(u16).range(..=64))]
    watchers: Option<u16>,
    /// Spread the nodes over sites: mixed keeps the load of the seed; uploads, small-writes, overload, round-trips,
    /// outage, new-node and rebuild replace it with a script [default: mixed in some seeds].
    #[arg(long, value_name = "SCENARIO", conflicts_with = "detector", value_parser = parse_site_scenario)]
    sites: Option<SiteScenario>,
    /// Store the values of ordinary tables in chunk files.
    #[arg(long, conflicts_with = "detector")]
    chunk_files: bool,
    /// Add clients that touch and restore items, and keep the rest of the seed's load.
    #[arg(long, conflicts_with = "detector")]
    touches: bool,
    /// Add clients that take snapshots and read them like a backup [default: in some seeds].
    #[arg(long, conflicts_with = "detector")]
    snapshots: bool,
    /// Heal, change the replication factor, or both [default: in some seeds].
    #[arg(long, conflicts_with = "detector")]
    healing: bool,
    /// Let all faults strike one node, and check default requests as strict ones [default: in some seeds].
    #[arg(long, conflicts_with_all = ["detector", "healing", "snapshots", "sites"])]
    one_impaired_node: bool,
    /// Also fail on results that a documented limit explains. They are otherwise only counted.
    #[arg(long, conflicts_with = "detector")]
    no_excuses: bool,
    /// Inject a deliberate bug that the checkers should detect. The names are listed in `tests/sim/bug_seeds.rs`.
    #[arg(long = "inject-bug", value_name = "NAME", value_parser = parse_bug)]
    bug: Option<SimBug>,
    /// Run the scenario of --inject-bug without the bug. This control run must pass.
    #[arg(long, requires = "bug")]
    control: bool,
    /// If the seed fails, print its full log with every frame and write. The output can be many megabytes.
    #[arg(long, conflicts_with_all = ["seeds", "soak", "detector"])]
    trace: bool,
}

fn main() -> ExitCode {
    match run(&SimArgs::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if is_broken_pipe(&error) => ExitCode::SUCCESS,
        Err(error) => {
            output::note(&format!("error: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
}

/// Runs the requested seeds. Fails if a checker reports a violation.
fn run(args: &SimArgs) -> anyhow::Result<()> {
    if args.detector {
        return detector::run(args.seed.unwrap_or(1));
    }
    let overrides = Overrides {
        nodes: args.nodes,
        operations: args.operations,
        no_faults: args.no_faults,
        faults: args.faults,
        registers: args.registers,
        models: args.models,
        dynamodb: args.dynamodb,
        dynamodb_scenario: args.dynamodb_scenario,
        versions: args.versions,
        retries: args.retries,
        watchers: args.watchers,
        sites: args.sites,
        chunk_files: args.chunk_files,
        touches: args.touches,
        snapshots: args.snapshots,
        healing: args.healing,
        one_impaired_node: args.one_impaired_node,
        no_excuses: args.no_excuses,
        bug: args.bug,
        control: args.control,
        trace: args.trace,
    };
    if let Some(seed) = args.seed {
        return run_one(seed, &overrides);
    }
    let (seeds, length) = match args.seeds {
        Some((first, end)) => (first..end, Some(end - first)),
        None => (fresh_seed()..u64::MAX, None),
    };
    let threads = args.threads.map(usize::from);
    let threads = threads.or_else(|| std::thread::available_parallelism().ok().map(usize::from)).unwrap_or(1);
    let limit = args.minutes.map(|minutes| Duration::from_secs(minutes.saturating_mul(60)));
    let summary = swarm::run(&SwarmPlan { seeds, length, threads, limit, overrides })?;
    output::print(summary.to_string().as_bytes())?;
    match summary.failed.len() {
        0 => Ok(()),
        count => bail!("{count} of {} violated a guarantee", plural(summary.seeds, "seed")),
    }
}

fn run_one(seed: u64, overrides: &Overrides) -> anyhow::Result<()> {
    let mut summary = SwarmSummary::new();
    let report = run_seed(seed, overrides);
    summary.add(&report);
    match report.violation {
        Some(_) => output::print(report.format_failure(COMMIT).as_bytes())?,
        None => output::print(format!("{}\nhash {:016x}\n", report.format_options(), report.hash).as_bytes())?,
    }
    output::print(summary.to_string().as_bytes())?;
    match summary.failed.is_empty() {
        true => Ok(()),
        false => bail!("seed {seed} violated a guarantee"),
    }
}

/// Returns an unused seed: the Unix time in milliseconds, which increases faster than seeds are run.
fn fresh_seed() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or_default()
}

fn parse_range(text: &str) -> Result<(u64, u64), String> {
    let invalid = || format!("invalid seed range {text:?}; expected a range such as 0..200");
    let (first, end) = text.split_once("..").ok_or_else(invalid)?;
    let first: u64 = first.trim().parse().map_err(|_| invalid())?;
    let end: u64 = end.trim().parse().map_err(|_| invalid())?;
    if first < end { Ok((first, end)) } else { Err(format!("seed range {text:?} is empty; the end is excluded")) }
}

fn parse_scenario(name: &str) -> Result<DynamoDbScenario, String> {
    let names = || DynamoDbScenario::ALL.iter().map(|scenario| scenario.name()).collect::<Vec<_>>().join(", ");
    let found = DynamoDbScenario::ALL.iter().find(|scenario| scenario.name() == name);
    found.copied().ok_or_else(|| format!("unknown scenario; use one of {}", names()))
}

fn parse_site_scenario(name: &str) -> Result<SiteScenario, String> {
    let found = SiteScenario::ALL.into_iter().find(|scenario| scenario.name() == name);
    found
        .ok_or_else(|| format!("unknown scenario; use one of {}", SiteScenario::ALL.map(SiteScenario::name).join(", ")))
}

fn parse_bug(text: &str) -> Result<SimBug, String> {
    let names: Vec<String> = SimBug::all().map(|bug| bug.to_string()).collect();
    let found = SimBug::all().zip(&names).find(|(_, name)| name.eq_ignore_ascii_case(text));
    found.map(|(bug, _)| bug).ok_or_else(|| format!("unknown bug; valid bugs are {}", names.join(", ")))
}
