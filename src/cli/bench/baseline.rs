//! `quorate bench baseline`: the CPU cost of QUIC and RocksDB alone on this machine.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use quorate_bench::baseline::{BaselineError, BaselinePlan, measure};
use quorate_bench::report::{Baseline, BaselineStep, Report};

use super::super::connection::block_on;
use super::super::exit_code::{CommandOutcome, UsageError};
use super::super::output;
use super::load::parse_duration;
use super::table::grid;
use super::target::until_interrupted;

/// Default duration of each measurement when benchmarking QUIC and RocksDB alone.
pub(super) const DEFAULT_STEP_TIME: Duration = Duration::from_secs(1);

/// Measure the CPU cost of QUIC and RocksDB alone on this machine.
///
/// With N = 3, a put needs three round trips (one from the client and one to each of two other replicas) and three
/// read-modify-writes. With R = 2, a get needs two round trips and two reads.
///
/// Round trips send real frames over one QUIC connection with a node's settings, at the concurrency that one stream
/// would see. Reads and writes use a node's store with matching batch sizes, but without the item cache. A real cluster
/// spends additional CPU on replication, checksums and clients, and saves some through the item cache.
///
/// Results are microseconds of CPU time, summed over both ends and all threads. Use an otherwise idle machine.
#[derive(Debug, Args)]
pub(super) struct BaselineArgs {
    /// Value sizes in bytes, separated by commas.
    #[arg(long, value_name = "BYTES", value_delimiter = ',', default_value = "128,1024")]
    value_size: Vec<usize>,
    /// Numbers of concurrent requests across all clients, separated by commas.
    #[arg(long, value_name = "N", value_delimiter = ',', default_value = "256,64,1")]
    in_flight: Vec<usize>,
    /// Duration of each measurement. A warmup of half this time precedes it.
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_duration)]
    time: Duration,
    /// Directory for temporary data, which selects the disk under test [default: the system's temporary directory].
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Print JSON instead of a table.
    #[arg(long)]
    json: bool,
}

/// Runs `quorate bench baseline`.
///
/// # Errors
/// Fails if the arguments are out of range, or if a socket, thread or directory cannot be created.
pub(super) fn run(args: &BaselineArgs) -> anyhow::Result<CommandOutcome> {
    let plan = BaselinePlan {
        value_bytes: args.value_size.clone(),
        in_flight: args.in_flight.clone(),
        time: args.time,
        dir: args.dir.clone(),
        ..BaselinePlan::default()
    };
    let quorums = (plan.replicas, plan.read_quorum);
    let baseline = measure_on_thread(plan)?;
    match args.json {
        true => output::print_json(&serde_json::to_value(&baseline)?)?,
        false => output::print(render(&baseline, quorums).as_bytes())?,
    }
    Ok(CommandOutcome::Success)
}

/// Measures the CPU cost of QUIC and RocksDB alone for the workloads in `report`. Returns `None` if none of the
/// workloads can be measured this way.
pub(super) fn measure_for_report(
    report: &Report,
    dir: Option<&Path>,
    time: Duration,
) -> anyhow::Result<Option<Baseline>> {
    let Some(plan) = BaselinePlan::for_report(report) else { return Ok(None) };
    output::print_stderr("measuring the baseline (QUIC and RocksDB alone)");
    measure_on_thread(BaselinePlan { dir: dir.map(Path::to_owned), time, ..plan }).map(Some)
}

/// Benchmarks QUIC and RocksDB alone on a separate thread, so that the calling thread can handle Ctrl-C.
fn measure_on_thread(plan: BaselinePlan) -> anyhow::Result<Baseline> {
    let stop = Arc::new(AtomicBool::new(false));
    let (tx, mut rx) = tokio::sync::mpsc::unbounded_channel();
    let stop_flag = Arc::clone(&stop);
    let thread = std::thread::Builder::new().name("baseline".to_owned()).spawn(move || {
        measure(&plan, &stop_flag, |step| {
            // Progress is no longer read after an interrupt.
            tx.send(step.clone()).unwrap_or_default();
        })
    })?;
    let result = block_on(until_interrupted(async {
        while let Some(step) = rx.recv().await {
            output::print_stderr(&format!("  {}", format_step(&step)));
        }
        Ok(())
    }));
    stop.store(result.is_err(), Ordering::Relaxed);
    let baseline = thread.join().map_err(|_| anyhow!("the baseline measurement thread panicked"))?;
    result?;
    baseline.map_err(|error| match error {
        BaselineError::Plan(reason) => UsageError(reason).into(),
        error => error.into(),
    })
}

fn format_step(step: &BaselineStep) -> String {
    let BaselineStep { operation, value_bytes, in_flight, operation_us, .. } = step;
    format!("{operation} {value_bytes} B, {in_flight} in flight: {operation_us:.1} us")
}

/// Formats the CPU costs of QUIC and RocksDB alone, and their totals, as a table.
fn render(baseline: &Baseline, (replicas, reads): (u8, u8)) -> String {
    let header = [
        "operation",
        "",
        "value",
        "in flight",
        "frames/stream",
        "round trip",
        "round trips/s",
        "batch",
        "storage",
        "total",
        "max per core",
    ];
    let rows = baseline.steps.iter().map(|step| {
        vec![
            step.operation.clone(),
            String::new(),
            format!("{} B", step.value_bytes),
            step.in_flight.to_string(),
            step.stream_frames.to_string(),
            format!("{:.2} us", step.echo_us),
            format!("{:.0}", step.echo_rate),
            step.batch.to_string(),
            format!("{:.2} us", step.storage_us),
            format!("{:.1} us", step.operation_us),
            format!("{:.0}/s", 1e6 / step.operation_us.max(0.001)),
        ]
    });
    let rows: Vec<Vec<String>> = std::iter::once(header.map(str::to_owned).to_vec()).chain(rows).collect();
    let mut out = String::new();
    let mut line = |text: &str| writeln!(out, "{}", text.trim_end()).expect("writing to a String cannot fail");
    for row in grid(&rows) {
        line(&row);
    }
    line("");
    line(&format!(
        "  put = {replicas} round trips + {replicas} read-modify-writes; get = {reads} round trips + {reads} reads; \
         CPU of both ends and all threads"
    ));
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_shows_component_costs_and_their_total() {
        let step = BaselineStep {
            operation: "put".to_owned(),
            value_bytes: 128,
            in_flight: 256,
            stream_frames: 86,
            echo_us: 3.0,
            echo_rate: 250_000.0,
            storage_us: 2.0,
            batch: 86,
            operation_us: 15.0,
        };
        let text = render(&Baseline { steps: vec![step] }, (3, 2));
        for expected_text in ["3.00 us", "2.00 us", "15.0 us", "66667/s", "put = 3 round trips + 3 read-modify-writes"]
        {
            assert!(text.contains(expected_text), "no {expected_text:?} in\n{text}");
        }
    }
}
