//! Tests of the reports of `quorate bench`: search, timeline, HTML pages and comparisons.

use std::fs;
use std::path::Path;
use std::time::Duration;

use quorate_bench::report::{ALL_OPERATIONS, Report, RunReport};
use serde_json::Value as Json;

use crate::support::{CliCommand, ClusterOptions, CommandOutput, Process, Signal, TestCluster, path_string};
use crate::wait_for;

/// The timeout of one command, long enough for the slowest one on two shared cores.
const DEADLINE: Duration = Duration::from_secs(120);
/// The arguments for a small workload.
const SMALL: [&str; 6] = ["--keys", "200", "--value-size", "100", "--warmup", "0s"];

/// A temporary working directory for `quorate bench`, with a `clusters` subdirectory for local clusters.
struct BenchDir(tempfile::TempDir);

impl BenchDir {
    fn new() -> Self {
        let dir = Self(
            tempfile::Builder::new().prefix("quorate-it-").tempdir().expect("failed to create a temporary directory"),
        );
        fs::create_dir(dir.path().join("clusters")).expect("failed to create the clusters directory");
        dir
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn bench<'a>(&self, arguments: impl IntoIterator<Item = &'a str>) -> CommandOutput {
        let bench = CliCommand::new().current_dir(self.path()).arg("bench").args(arguments);
        bench.run_with_timeout(DEADLINE)
    }

    fn report(&self, name: &str) -> Report {
        Report::read(&self.path().join(name)).expect("failed to read the report")
    }

    fn text(&self, name: &str) -> String {
        fs::read_to_string(self.path().join(name)).expect("failed to read the output file")
    }

    /// Asserts that the `clusters` directory is empty and that no process has it in its command line.
    fn assert_clean(&self) {
        let clusters = self.path().join("clusters");
        let left: Vec<_> = fs::read_dir(&clusters).expect("failed to list the directory").flatten().collect();
        assert!(left.is_empty(), "left behind: {left:?}");
        let needles = path_string(&clusters);
        let processes = fs::read_dir("/proc").expect("failed to list /proc").flatten();
        for process in processes.filter(|process| process.file_name() != std::process::id().to_string().as_str()) {
            let line = fs::read(process.path().join("cmdline")).unwrap_or_default();
            let line = String::from_utf8_lossy(&line).into_owned();
            assert!(!line.contains(&needles), "left running: {line}");
        }
    }
}

fn is_html_report(page: &str) -> bool {
    page.starts_with("<!DOCTYPE html>") && page.ends_with("</html>\n") && !page.contains("NaN")
}

fn only_run(report: &Report) -> &RunReport {
    let [run] = &report.runs[..] else { panic!("expected exactly one run: {report:?}") };
    run
}

#[test]
#[ignore = "soak"]
fn local_run_starts_its_cluster_and_removes_it() {
    let dir = BenchDir::new();
    let local = ["run", "--local", "--durability", "interval", "--dir", "clusters", "--duration", "1s"];
    let files = ["--out", "run.json", "--html", "run.html", "--in-flight", "8", "--repeat", "2"];
    let output = dir.bench(local.into_iter().chain(files).chain(SMALL)).expect_code(0);
    println!("{}", output.text());
    let report = dir.report("run.json");
    assert_eq!(report.runs.len(), 2, "{output}");
    assert_eq!(report.cluster.durability, ["interval"]);
    let measured: Vec<&str> = report.runs[1].processes.iter().map(|process| &*process.name).collect();
    assert_eq!(measured, ["n1", "n2", "n3", "client"]);
    assert!(is_html_report(&dir.text("run.html")));
    dir.assert_clean();
    let json: Json = serde_json::from_str(&dir.text("run.json")).expect("invalid JSON");
    assert_eq!(json["format"], 1);
    for run in &report.runs {
        assert!(run.operations[ALL_OPERATIONS].count > 0 && run.invalid.is_empty(), "{run:?}");
        assert!(output.text().contains(&run.name), "no {:?} in {output}", run.name);
    }
    // A report does not differ from itself.
    dir.bench(["compare", "run.json", "run.json"]).expect_code(0).expect_stdout(&["\n0 better, 0 worse, "]);
    for (line, needles) in [
        ("run --durability sync", ["--durability", "--local"]),
        ("search --rate 5", ["--rate", "--start-rate"]),
        ("timeline --kill n9@1s", ["n9", "n1, n2, n3"]),
        ("timeline --kill n1@90s", ["n1", "--duration"]),
        ("run --local --server /nonexistent/quorate --dir clusters", ["/nonexistent/quorate", "cannot start"]),
    ] {
        let code = if line.contains("--server") { 1 } else { 2 };
        dir.bench(line.split(' ')).expect_code(code).expect_stderr(&needles);
    }
    dir.assert_clean();
}

#[test]
#[ignore = "soak"]
fn interrupted_run_leaves_nothing_behind() {
    let dir = BenchDir::new();
    for signal in [Signal::INT, Signal::TERM] {
        let log = dir.path().join(format!("{signal:?}.log"));
        let line = ["bench", "run", "--local", "--dir", "clusters", "--duration", "100s"].into_iter().chain(SMALL);
        let mut process = Process::new(line, dir.path(), &log);
        process.start();
        process.wait_for_log("measurement started");
        process.signal(signal);
        assert_eq!(process.wait().code(), Some(1), "{}", process.log());
        process.wait_for_log("temporary processes and files are removed");
        dir.assert_clean();
    }
}

#[test]
#[ignore = "soak"]
fn timeline_shows_faults_and_recovery() {
    let dir = BenchDir::new();
    let script = ["timeline", "--kill", "n2@3s", "--restart", "n2@6s", "--stop", "n3@9s", "--cont", "n3@10s"];
    let load = ["--duration", "16s", "--rate", "100", "--dir", "clusters", "--timeout", "4s"];
    let files = ["--out", "timeline.json", "--html", "timeline.html"];
    let output = dir.bench(script.into_iter().chain(load).chain(files).chain(SMALL));
    println!("{}", output.text());
    let report = dir.report("timeline.json");
    let run = only_run(&report);
    let done: Vec<&str> = run.events.iter().map(|event| &*event.description).collect();
    assert_eq!(done, ["kill n2", "restart n2", "stop n3", "cont n3"], "{output}");
    for (event, planned) in run.events.iter().zip([3.0, 6.0, 9.0, 10.0]) {
        assert!(event.at >= planned, "the fault was injected too early: {event:?}");
    }
    assert_eq!(run.timeline.len(), 16);
    // A restarted node has one entry, which covers both of its processes.
    let measured: Vec<&str> = run.processes.iter().map(|process| &*process.name).collect();
    assert_eq!(measured, ["n1", "n2", "n3", "client"]);
    // All three nodes are back in the last second, so no request fails.
    let last = run.timeline.last().expect("the timeline is not empty");
    assert!(last.operations > 0 && last.errors == 0, "{output}");
    let page = dir.text("timeline.html");
    assert!(is_html_report(&page) && page.contains("kill n2 at ") && page.contains("Second by second"));
    assert!(output.text().contains("  restart n2 at 6."), "{output}");
    dir.assert_clean();
}

#[test]
#[ignore = "soak"]
fn search_reports_a_rate_and_its_steps() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let out = path_string(&cluster.path("search.json"));
    let search_args = ["bench", "search", "--p99", "2s", "--start-rate", "200", "--precision", "1", "--duration", "1s"];
    let output = cluster.quorate().args(search_args).args(SMALL).args(["--out", &out]).run_with_timeout(DEADLINE);
    println!("{}\n{}", output.stderr, output.text());
    let report = Report::read(Path::new(&out)).expect("failed to read the report");
    assert!(report.runs.len() >= 2, "expected a passing and a failing run, or two failing runs: {output}");
    let found = report.runs.iter().filter(|run| run.schedule.is_some()).count();
    assert_eq!(found, report.runs.len(), "all runs must be open-loop");
    // On a machine that is too busy for the load generator, the search reports that it found no rate.
    match output.code {
        Some(0) => assert!(output.text().contains("operations/s with a p99 of at most 2s"), "{output}"),
        Some(1) => assert!(output.text().contains("no rate with a p99 of at most 2s"), "{output}"),
        _ => panic!("{output}"),
    }
}

#[test]
#[ignore = "soak"]
fn equivalent_runs_show_no_difference_in_twenty_comparisons() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let path = |name: &str| path_string(&cluster.path(name));
    let (all, before, after) = (path("all.json"), path("before.json"), path("after.json"));
    let runs = ["bench", "run", "--repeat", "24", "--duration", "1s", "--in-flight", "8", "--out", &all];
    cluster.quorate().args(runs).args(SMALL).run_with_timeout(DEADLINE).expect_code(0);
    let report = Report::read(Path::new(&all)).expect("failed to read the report");
    // The sides take alternate runs so that both see the same background load. That load is removed from the reports,
    // because otherwise every verdict on a busy machine would be inconclusive.
    let side = |first: usize| {
        let runs = [0, 2, 4].map(|step| report.runs[(first + step) % report.runs.len()].clone());
        Report { runs: runs.map(|run| RunReport { background_load: None, ..run }).to_vec(), ..report.clone() }
    };
    let mut verdicts = 0;
    for attempt in 0..20 {
        side(attempt).write(Path::new(&before)).expect("failed to write the file");
        side(attempt + 1).write(Path::new(&after)).expect("failed to write the file");
        let output = CliCommand::new().args(["bench", "compare", &before, &after]).run().expect_code(0);
        let text = output.text();
        assert!(text.contains("\n0 better, 0 worse, "), "attempt {attempt}: {output}");
        verdicts += text.matches("no difference").count();
        if attempt == 0 {
            println!("{text}");
        }
    }
    println!("20 comparisons, {verdicts} verdicts, no difference in any");
    assert!(verdicts >= 20 * 5, "too few verdicts for rate, latencies, CPU and errors: {verdicts}");
}

#[test]
#[ignore = "soak"]
fn invalid_report_error_names_the_file_and_a_remedy() {
    let dir = BenchDir::new();
    let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).expect("failed to write the file");
    write("newer.json", "{\"format\": 99, \"runs\": {}}");
    write("cut.json", "{\"format\": 1, \"created_at\": \"2026-1");
    write("other.json", "[1, 2, 3]");
    for (file, needles) in [
        ("newer.json", ["newer.json has report format 99", "upgrade quorate"]),
        ("cut.json", ["cut.json is not a `quorate bench` report", "--out"]),
        ("other.json", ["other.json is not a `quorate bench` report", "--out"]),
        ("missing.json", ["missing.json", "No such file"]),
    ] {
        dir.bench(["compare", file, file]).expect_code(1).expect_stderr(&needles);
    }
}

#[test]
#[ignore = "soak"]
fn unexpected_node_exit_fails_the_run_and_is_reported() {
    let dir = BenchDir::new();
    let log = dir.path().join("run.log");
    let line = ["bench", "run", "--local", "--dir", "clusters", "--duration", "4s"].into_iter().chain(SMALL);
    let mut process = Process::new(line, dir.path(), &log);
    process.start();
    process.wait_for_log("measurement started");
    let needles = path_string(&dir.path().join("clusters"));
    let pid = wait_for("n3 is running", || {
        let pids = fs::read_dir("/proc").map_err(|error| error.to_string())?.flatten();
        let server = pids.into_iter().find(|process| {
            let line = fs::read(process.path().join("cmdline")).unwrap_or_default();
            let line = String::from_utf8_lossy(&line).into_owned();
            line.contains("\0server\0") && line.contains(&needles) && line.contains("n3.toml")
        });
        server.map(|server| server.file_name().to_string_lossy().into_owned()).ok_or_else(|| "not found".to_owned())
    });
    let killed = std::process::Command::new("sh").args(["-c", &format!("kill -9 {pid}")]).status();
    assert!(killed.is_ok_and(|status| status.success()));
    assert_eq!(process.wait().code(), Some(1), "{}", process.log());
    process.wait_for_log("n3 exited unexpectedly (signal 9)");
    dir.assert_clean();
}
