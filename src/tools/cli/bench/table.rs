//! Plain-text rendering of benchmark reports, with the most important results first.
//!
//! ```text
//!   get=50,put=50 1024 B, 64 in flight: 10 s after 2 s of warmup
//!
//!     41234 operations/s, no errors; CPU per operation 31.2 us: servers 23.9 us, client 7.3 us
//!     the servers wrote 2160 B to disk per operation
//!
//!                     per s   errors       p50       p90       p99     p99.9    p99.99       max
//!     get           20617.3        0    712 us   1.31 ms   3.12 ms   5.20 ms   8.01 ms   9.33 ms
//!     ..
//! ```

use std::fmt::Write as _;

use quorate_bench::compare::BACKGROUND_LOAD_MAX;
use quorate_bench::recovery::{Recovery, recoveries};
use quorate_bench::report::{ALL_OPERATIONS, LatencyDistribution, MachineInfo, OpStats, Report, RunReport};
use quorate_bench::settings::Pacing;
use quorate_bench::ycsb::OpKind;
use quorate_protocol::types::plural;

use super::super::output::{TextStyle, paint};

/// The latency quantiles to display, with their column headings.
const PERCENTILES: [(f64, &str); 5] = [(0.5, "p50"), (0.9, "p90"), (0.99, "p99"), (0.999, "p99.9"), (0.9999, "p99.99")];

/// Formats every run of a benchmark report in detail, followed by the cluster, machine and build that produced it.
pub(super) fn render(report: &Report) -> String {
    report.runs.iter().map(render_run).chain([render_environment(report)]).collect::<Vec<_>>().join("\n")
}

/// Formats each run second by second, with the injected faults and their recovery times.
pub(super) fn render_timeline(report: &Report) -> String {
    let mut out = String::new();
    for run in &report.runs {
        let mut line = |text: &str| writeln!(out, "{}", text.trim_end()).expect("writing to a String cannot fail");
        for text in grid(&timeline_rows(run)) {
            line(&text);
        }
        line("");
        for Recovery { event, at, seconds, errors, max_us } in recoveries(run) {
            let recovered = seconds.map_or_else(
                || "not recovered before the next event or the end of the run".to_owned(),
                |seconds| format!("recovered within {:.0} s", (seconds + 1.0).floor()),
            );
            let errors = plural(errors, "error");
            let longest = format_micros(max_us);
            line(&format!("  {event} at {at:.1} s: {recovered}; {errors}, max latency {longest}"));
        }
        line("");
        out.push_str(&render_run(run));
        out.push('\n');
    }
    out.push_str(&render_environment(report));
    out
}

/// Returns a header and one table row per second of the run, including the faults injected in that second.
fn timeline_rows(run: &RunReport) -> Vec<Vec<String>> {
    let header = ["second", "", "per s", "errors", "p50", "p99", "max"].map(str::to_owned).to_vec();
    let rows = run.timeline.iter().map(|second| {
        let is_in = |at: f64| (second.at as f64..(second.at + 1) as f64).contains(&at);
        let events = run.events.iter().filter(|event| is_in(event.at)).map(|event| event.description.as_str());
        vec![
            second.at.to_string(),
            events.collect::<Vec<_>>().join(", "),
            second.operations.saturating_sub(second.errors).to_string(),
            second.errors.to_string(),
            format_micros(second.p50_us),
            format_micros(second.p99_us),
            format_micros(second.max_us),
        ]
    });
    std::iter::once(header).chain(rows).collect()
}

/// Formats a table with the throughput, latency, CPU cost and disk writes of each benchmark run.
pub(super) fn render_run_table(report: &Report) -> String {
    let header =
        ["run", "", "per s", "errors", "p50", "p99", "p99.9", "servers", "client", "written"].map(str::to_owned);
    let rows = report.runs.iter().map(|run| {
        let all = run.all().cloned().unwrap_or_default();
        let errors: u64 = all.errors.values().sum();
        let at = |quantile: f64| format_micros(all.latency.quantile(quantile));
        vec![
            run.name.clone(),
            if run.invalid.is_empty() { String::new() } else { "invalid".to_owned() },
            format!("{:.0}", run.rate()),
            errors.to_string(),
            at(0.5),
            at(0.99),
            at(0.999),
            format!("{:.1} us", run.cpu_us(true)),
            format!("{:.1} us", run.cpu_us(false)),
            run.written_bytes().map_or_else(|| "-".to_owned(), |bytes| format!("{bytes:.0} B")),
        ]
    });
    let rows: Vec<Vec<String>> = std::iter::once(header.to_vec()).chain(rows).collect();
    let mut out = String::new();
    for line in grid(&rows) {
        writeln!(out, "{}", line.trim_end()).expect("writing to a String cannot fail");
    }
    let busiest = report.runs.iter().filter_map(|run| run.background_load).fold(0.0, f64::max);
    if busiest > BACKGROUND_LOAD_MAX {
        let percent = busiest * 100.0;
        writeln!(out, "\n  note: other processes used up to {percent:.0} % of the machine; repeat when it is idle")
            .expect("writing to a String cannot fail");
    }
    out
}

/// Formats the summary, latencies, resource usage and warnings of one run.
fn render_run(run: &RunReport) -> String {
    let mut out = String::new();
    let mut line = |text: String| {
        out.push_str(text.trim_end());
        out.push('\n');
    };
    let warmup = match run.settings.warmup.as_secs_f64() {
        0.0 => String::new(),
        seconds => format!(" after {seconds} s of warmup"),
    };
    let header = format!("{}: {} s{warmup}", run.name, run.seconds);
    line(paint(TextStyle::Bold, &header));
    for reason in &run.invalid {
        line(paint(TextStyle::Bad, &format!("  invalid: {reason}")));
    }
    line(String::new());
    line(format!("  {}", summary(run)));
    if let Some(bytes) = run.written_bytes() {
        line(format!("  the servers wrote {bytes:.0} B to disk per operation"));
    }
    line(String::new());
    grid(&latency_rows(run)).into_iter().for_each(&mut line);
    if run.settings.pace != Pacing::Closed {
        line("  latency is measured from the intended send time, service time from the actual one".to_owned());
    }
    line(String::new());
    if !run.processes.is_empty() {
        grid(&process_rows(run)).into_iter().for_each(&mut line);
        line(String::new());
    }
    for text in details(run) {
        line(format!("  {text}"));
    }
    for event in &run.events {
        line(format!("  at {:.1} s: {}", event.at, event.description));
    }
    for warning in &run.warnings {
        line(format!("  note: {warning}"));
    }
    out
}

/// Returns a one-line summary of a run's throughput, errors and CPU time per operation.
fn summary(run: &RunReport) -> String {
    let errors: u64 = run.all().map_or(0, |all| all.errors.values().sum());
    let errors = if errors == 0 { "no errors".to_owned() } else { plural(errors, "error") };
    let servers = run.cpu_us(true);
    let client = run.cpu_us(false);
    let cost = match run.processes.iter().any(|process| process.is_server) {
        true => format!("{:.1} us: servers {servers:.1} us, client {client:.1} us", servers + client),
        false => format!("client {client:.1} us"),
    };
    format!("{:.0} operations/s, {errors}; CPU per operation {cost}", run.rate())
}

fn latency_rows(run: &RunReport) -> Vec<Vec<String>> {
    let mut header = vec![String::new(), String::new(), "per s".to_owned(), "errors".to_owned()];
    header.extend(PERCENTILES.iter().map(|(_, name)| (*name).to_owned()));
    header.push("max".to_owned());
    let mut rows = vec![header];
    let kinds = OpKind::ALL.iter().map(|kind| kind.name()).chain([ALL_OPERATIONS]);
    let found: Vec<_> = kinds.filter_map(|name| Some((name, run.operations.get(name)?))).collect();
    let is_open = run.settings.pace != Pacing::Closed;
    // Omit the total if there is only one operation type.
    let selected = if found.len() == 2 { found.get(..1).unwrap_or_default() } else { &found };
    for (name, operations) in selected {
        let OpStats { count, errors, latency, service, .. } = operations;
        let rate = format!("{:.1}", *count as f64 / run.seconds.max(0.001));
        let errors: u64 = errors.values().sum();
        let label = if is_open { "latency" } else { "" };
        let mut row = vec![(*name).to_owned(), label.to_owned(), rate, errors.to_string()];
        row.extend(percentiles(latency));
        rows.push(row);
        if is_open {
            let mut row = vec![String::new(), "service".to_owned(), String::new(), String::new()];
            row.extend(percentiles(service));
            rows.push(row);
        }
    }
    rows
}

fn percentiles(latency: &LatencyDistribution) -> Vec<String> {
    let cells = PERCENTILES.iter().map(|(quantile, _)| format_micros(latency.quantile(*quantile)));
    cells.chain([format_micros(latency.max())]).collect()
}

fn process_rows(run: &RunReport) -> Vec<Vec<String>> {
    let header = ["process", "", "CPU", "per operation", "memory", "peak"];
    let count = run.all().map_or(0, |all| all.count);
    let mut rows = vec![header.map(str::to_owned).to_vec()];
    for process in &run.processes {
        let share = process.cpu_us as f64 / 1e4 / run.seconds.max(0.001);
        let each = process.cpu_us as f64 / (count as f64).max(1.0);
        rows.push(vec![
            process.name.clone(),
            String::new(),
            format!("{share:.0} %"),
            format!("{each:.1} us"),
            mebibytes(process.memory_bytes),
            mebibytes(process.memory_peak_bytes),
        ]);
    }
    rows
}

/// Returns lines that describe a benchmark run's errors, sibling counts, late requests and read verification results.
fn details(run: &RunReport) -> Vec<String> {
    let mut lines = Vec::new();
    for (kind, operations) in run.operations.iter().filter(|(kind, _)| *kind != ALL_OPERATIONS) {
        for (name, count) in &operations.errors {
            lines.push(format!("{kind} errors: {count} {name}"));
        }
        if operations.failed_conditions > 0 {
            lines.push(format!("{kind}: {}", plural(operations.failed_conditions, "failed condition")));
        }
    }
    if run.versions.samples > 0 {
        lines.push(format!("versions per item: {:.3} on average, {} at most", run.versions.mean(), run.versions.max));
    }
    if let Some(schedule) = &run.schedule {
        lines.push(format!(
            "schedule: {:.0}/s offered; {} sent more than 1 ms late, by up to {}; {} never sent",
            schedule.offered,
            plural(schedule.late, "request"),
            format_micros(schedule.late_max_us),
            schedule.unsent
        ));
    }
    lines.extend(run.verification.map(|verification| verification.to_string()));
    lines
}

/// Formats the cluster, machine and build that produced a report.
pub(super) fn render_environment(report: &Report) -> String {
    let Report { cluster, program, created_at, .. } = report;
    let MachineInfo { cpu, cores, memory_bytes, kernel } = &report.machine;
    let machine = format!("{cpu}, {}, {}, {kernel}", plural(cores, "core"), mebibytes(*memory_bytes));
    format!("cluster: {cluster}\nmachine: {machine}\n{program}, {created_at}\n")
}

/// Formats microseconds with three significant digits, in `us`, `ms` or `s`.
fn format_micros(us: u64) -> String {
    let (value, unit) = match us {
        0..1_000 => return format!("{us} us"),
        1_000..1_000_000 => (us as f64 / 1e3, "ms"),
        _ => (us as f64 / 1e6, "s"),
    };
    let digits = match value {
        ..10.0 => 2,
        10.0..100.0 => 1,
        _ => 0,
    };
    format!("{value:.digits$} {unit}")
}

fn mebibytes(bytes: u64) -> String {
    format!("{:.0} MiB", bytes as f64 / f64::from(1 << 20))
}

/// Pads rows into columns. The first two columns are left-aligned and the others right-aligned.
pub(super) fn grid(rows: &[Vec<String>]) -> Vec<String> {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| rows.iter().filter_map(|row| row.get(column)).map(String::len).max().unwrap_or(0);
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let padded = |row: &Vec<String>| {
        let cells = row.iter().zip(&widths).enumerate().map(|(at, (cell, width))| match at {
            0 | 1 => format!("{cell:<width$}"),
            _ => format!("{cell:>width$}"),
        });
        format!("  {}", cells.collect::<Vec<_>>().join("  "))
    };
    rows.iter().map(padded).collect()
}

#[cfg(test)]
mod tests;
