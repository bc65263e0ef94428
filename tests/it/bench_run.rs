//! Tests of `quorate bench run` against a real cluster. It must detect stalls and wrong values, and report no false
//! positives.

use std::time::Duration;
use std::{fs, thread};

use bytes::Bytes;
use quorate_bench::report::{LatencyDistribution, Report, RunReport};
use quorate_client::Client;
use quorate_protocol::types::Address;

use crate::support::{CliCommand, ClusterOptions, Process, Signal, TOKEN, TestCluster, path_string, runtime};
use crate::wait_for;

/// The time for which [`stall`] pauses all nodes.
const STALL: Duration = Duration::from_secs(1);
/// The log line that marks the start of a run's measurement phase.
const MEASUREMENT_START_LOG: &str = "measurement started";

/// A background `quorate bench run` process and the path of its report.
struct Bench {
    process: Process,
    report: std::path::PathBuf,
}

impl Bench {
    /// Starts `quorate bench run` and waits until it starts measuring.
    fn start(cluster: &TestCluster, name: &str, arguments: &[&str]) -> Self {
        let report = cluster.path(&format!("{name}.json"));
        let (profile, out) = (path_string(&cluster.path("client.toml")), path_string(&report));
        let full_args =
            ["--profile", &profile, "bench", "run", "--out", &out].into_iter().chain(arguments.iter().copied());
        let mut process = Process::new(full_args, &cluster.path("."), &cluster.path(&format!("{name}.log")));
        process.start();
        process.wait_for_log(MEASUREMENT_START_LOG);
        Self { process, report }
    }

    /// Waits for the process to exit. Returns the exit code and the only run in the report.
    fn wait(&mut self) -> (Option<i32>, RunReport) {
        let code = self.process.wait().code();
        (code, parse_run(&fs::read(&self.report).expect("failed to read the report")))
    }
}

fn parse_run(json: &[u8]) -> RunReport {
    let report: Report = serde_json::from_slice(json).expect("invalid report");
    let [run] = &report.runs[..] else { panic!("expected exactly one run: {report:?}") };
    run.clone()
}

fn quantile(latency: &LatencyDistribution, fraction: f64) -> Duration {
    Duration::from_micros(latency.quantile(fraction))
}

/// Pauses all nodes for [`STALL`].
fn stall(cluster: &mut TestCluster) {
    cluster.nodes.iter_mut().for_each(|node| node.signal(Signal::STOP));
    // This sleep is not for synchronization: it is the stall that the test measures.
    thread::sleep(STALL);
    cluster.nodes.iter_mut().for_each(|node| node.signal(Signal::CONT));
}

#[test]
#[ignore = "soak"]
fn stall_raises_open_loop_p99_but_not_closed_loop_median() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    let common = ["--keys", "500", "--value-size", "100", "--warmup", "0s", "--duration", "4s", "--timeout", "20s"];
    let mut bench = Bench::start(&cluster, "open", &[&common[..], &["--rate", "200"]].concat());
    stall(&mut cluster);
    let (_, open) = bench.wait();
    let all = open.all().expect("the run has totals");
    assert!(all.count + open.schedule.expect("the run is open-loop").unsent >= 800, "expected 200/s for 4 s: {all:?}");
    // A quarter of the requests were scheduled during the stall, and the first of them waited for all of it.
    let (p90, p99) = (quantile(&all.latency, 0.9), quantile(&all.latency, 0.99));
    assert!(p99 > STALL / 2 && p90 > STALL / 4, "p90 {p90:?}, p99 {p99:?}");

    cluster.wait_all_ready();
    let mut bench = Bench::start(&cluster, "closed", &[&common[..], &["--keep", "--in-flight", "4"]].concat());
    stall(&mut cluster);
    let (_, closed) = bench.wait();
    let all = closed.all().expect("the run has totals");
    let (p50, max) = (quantile(&all.latency, 0.5), quantile(&all.latency, 1.0));
    assert!(p50 < STALL / 4, "p50 {p50:?}");
    assert!(max > STALL / 2, "the stall must delay one request of each worker: {max:?}");
    // The per-second timeline shows the stall.
    let slow = closed.timeline.iter().map(|second| second.operations).min().expect("the timeline is not empty");
    let fast = closed.timeline.iter().map(|second| second.operations).max().expect("the timeline is not empty");
    assert_eq!(closed.timeline.len(), 4);
    assert!(slow < fast, "{:?}", closed.timeline);
}

/// Returns the address that the benchmark uses for key number `key`.
fn address(key: u64) -> Address {
    Address::new(Bytes::from_static(b"bench"), format!("key-{key:012}").into(), Bytes::new())
        .expect("the address is valid")
}

/// Replaces all versions of benchmark key `key` with `bytes`.
async fn overwrite(client: &Client, key: u64, bytes: Bytes) {
    let read = client.get(address(key)).send().await.expect("the request failed");
    client.put(address(key), bytes).context(&read.context).send().await.expect("the request failed");
}

#[test]
#[ignore = "system"]
fn verify_detects_planted_wrong_and_stale_values() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let arguments = ["--mix", "get=90,put=10", "--keys", "40", "--value-size", "100", "--in-flight", "4", "--verify"];
    let times = ["--rate", "2000", "--warmup", "0s", "--duration", "5s"];
    let mut bench = Bench::start(&cluster, "planted", &[&arguments[..], &times].concat());
    let runtime = runtime();
    let client = cluster.client(&runtime);
    let value = || {
        let read = runtime.block_on(client.get(address(7)).send()).expect("the request failed");
        read.values.first().map(|value| value.bytes.clone()).ok_or_else(|| "the key has no value".to_owned())
    };
    let old = value().expect("every key was loaded");
    wait_for("the benchmark overwrites the key", || {
        if value()? == old { Err("the value is unchanged".to_owned()) } else { Ok(()) }
    });
    // The benchmark overwrites these keys too, so keep planting the values until it exits.
    while bench.process.is_running() {
        runtime.block_on(async {
            overwrite(&client, 7, old.clone()).await;
            overwrite(&client, 8, Bytes::from_static(b"this value was not written by a run")).await;
        });
    }
    let (code, run) = bench.wait();
    let found = run.verification.expect("the run used --verify");
    assert_eq!(code, Some(1), "{found:?}");
    assert!(found.stale > 0 && found.wrong > 0, "{found:?}");
    let reasons = run.invalid.join("\n");
    assert!(reasons.contains("reads did not match the acknowledged writes"), "{reasons}");
}

#[test]
#[ignore = "system"]
fn healthy_cluster_passes_verification_and_resource_usage_is_reported() {
    let cluster = TestCluster::start(ClusterOptions::MULTI_SHARD);
    let out = path_string(&cluster.path("clean.json"));
    let mix =
        ["--mix", "get=40,range=10,put=30,delete=10,rmw=5,insert=5", "--distribution", "zipfian", "--keys", "300"];
    let rest = [
        "--items-per-key",
        "100",
        "--value-size",
        "32-3000",
        "--verify",
        "--in-flight",
        "32",
        "--duration",
        "3s",
        "--warmup",
        "1s",
    ];
    let command = || cluster.quorate().args(["bench", "run"]).args(mix).args(rest);
    let output = command().args(["--out", &out]).run().expect_code(0);
    println!("{}", output.text());
    let run = parse_run(&fs::read(&out).expect("failed to read the report"));
    let found = run.verification.expect("the run used --verify");
    assert!(found.is_clean() && found.checked > 300, "{found:?}");
    assert!(run.invalid.is_empty(), "{:?}", run.invalid);
    let all = run.all().expect("the run has totals");
    assert!(all.errors.is_empty(), "{all:?}");
    for kind in ["get", "range", "put", "delete", "rmw", "insert"] {
        assert!(run.operations[kind].count > 0, "{kind}");
    }
    let counted: u64 = run.timeline.iter().map(|second| second.operations).sum();
    assert_eq!((counted, run.timeline.len()), (all.count, 3));
    let measured: Vec<(&str, bool)> = run.processes.iter().map(|process| (&*process.name, process.is_server)).collect();
    assert_eq!(measured, [("n1", true), ("n2", true), ("n3", true), ("client", false)]);
    for process in &run.processes {
        assert!(process.cpu_us > 0 && process.memory_bytes > 1 << 20, "{process:?}");
        assert!(process.memory_peak_bytes >= process.memory_bytes, "{process:?}");
    }
    // The number is 0 on a tmpfs.
    assert!(run.written_bytes().is_some(), "{:?}", run.processes);
    assert!(output.text().contains("durability os"), "{output}");

    // With `--keep`, a run adopts the existing values, sequence numbers and inserted keys, and inserts after them.
    command().arg("--keep").run().expect_code(0).expect_stderr(&["reading 300 keys"]);
    // A run without `--verify` writes untagged values. A later `--keep --verify` fails with an error instead of
    // counting them as wrong.
    let plain = ["bench", "run", "--workload", "e", "--keys", "300", "--duration", "1s", "--warmup", "0s", "--json"];
    let ranges = parse_run(&cluster.quorate().args(plain).run().expect_code(0).stdout);
    assert!(ranges.operations["range"].count > 0 && ranges.operations["insert"].count > 0, "{ranges:?}");
    assert!(ranges.versions.max == 1, "loading must replace the existing values: {:?}", ranges.versions);
    command().arg("--keep").run().expect_code(1).expect_stderr(&["not written with --verify", "omit --keep"]);
}

#[test]
#[ignore = "system"]
fn cas_table_is_verified_and_failed_conditions_are_not_errors() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let common = ["--table", "bench.cas", "--keys", "20", "--warmup", "0s", "--duration", "1s", "--timeout", "20s"];
    let start = |name, more: &[&str]| Bench::start(&cluster, name, &[&common, more].concat());
    let finish = |mut bench: Bench| {
        let (code, run) = bench.wait();
        assert!(code == Some(0) && run.operations["all"].errors.is_empty(), "{run:?}");
        run.operations
    };
    let alone = finish(start("alone", &["--mix", "get,put,rmw,insert", "--verify"]));
    assert_eq!(alone["all"].failed_conditions, 0);

    // Another client keeps overwriting an item whose revision the run has cached.
    let runtime = runtime();
    let client = cluster.client(&runtime);
    let item = |key: &'static str| Address::new("bench.cas".into(), key.into(), Bytes::new()).expect("a valid address");
    let contended = thread::scope(|scope| {
        let run = scope.spawn(|| finish(start("contended", &["--mix", "put,add", "--distribution", "zipfian"])));
        while !run.is_finished() {
            runtime.block_on(client.put(item("key-000000000000"), "other").send()).expect("the request failed");
        }
        run.join().expect("the run failed")
    });
    assert!(contended["put"].failed_conditions > 0, "{contended:?}");
    let sum = runtime.block_on(client.add(item("counter"), 0).send()).expect("the request failed").sum;
    assert_eq!(u64::try_from(sum), Ok(contended["add"].count));
}

#[test]
#[ignore = "system"]
fn several_processes_share_a_run_and_their_counts_add_up() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let arguments = ["bench", "run", "--processes", "2", "--keys", "301", "--in-flight", "9", "--verify", "--json"];
    let mix = ["--mix", "get=5,put=5,insert=1", "--distribution", "latest", "--duration", "2s", "--warmup", "1s"];
    let output = cluster.quorate().args(arguments).args(mix).run().expect_code(0);
    let run = parse_run(&output.stdout);
    let found = run.verification.expect("the run used --verify");
    assert!(found.is_clean() && found.checked > 301, "{found:?}");
    let names: Vec<&str> = run.processes.iter().map(|process| &*process.name).collect();
    assert_eq!(names, ["n1", "n2", "n3", "client 0", "client 1"]);
    assert!(run.processes.iter().all(|process| process.cpu_us > 0), "{:?}", run.processes);
    let all = run.all().expect("the run has totals");
    let counted: u64 = run.timeline.iter().map(|second| second.operations).sum();
    assert_eq!((counted, all.latency.count()), (all.count, all.count));
    assert!(all.errors.is_empty(), "{all:?}");
    assert!(run.versions.mean() < 1.01, "{:?}", run.versions);
}

#[test]
#[ignore = "soak"]
fn open_loop_keeps_its_rate_and_several_processes_share_it() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let common =
        ["bench", "run", "--keys", "500", "--value-size", "10", "--duration", "3s", "--warmup", "0s", "--json"];
    for more in [&["--rate", "300"][..], &["--rate", "300", "--poisson", "--processes", "3", "--keep"]] {
        let run = parse_run(&cluster.quorate().args(common).args(more).run().expect_code(0).stdout);
        let (all, schedule) = (run.all().expect("the run has totals"), run.schedule.expect("the run is open-loop"));
        assert!((schedule.offered - 300.0).abs() < 1e-6, "{schedule:?}");
        let intended = all.count + schedule.unsent;
        // A constant rate is exact to one request per process. A Poisson count with mean 900 has a standard deviation
        // of 30, and six deviations are allowed.
        let off = if more.len() > 2 { 180 } else { 3 };
        assert!(intended.abs_diff(900) <= off, "{intended} of 900, {more:?}");
        assert!(all.latency.max() >= all.service.max() / 2, "{all:?}");
    }
}

#[test]
#[ignore = "soak"]
fn two_builds_are_compared_in_alternating_rounds() {
    let empty_dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let report = empty_dir.path().join("report.json");
    std::fs::write(&report, "{}").expect("failed to write the report");
    let (program, report) = (env!("CARGO_BIN_EXE_quorate"), report.to_str().expect("the path is UTF-8"));
    let compare = |arguments: &[&str]| {
        CliCommand::new().current_dir(empty_dir.path()).args(["bench", "compare"]).args(arguments.iter().copied()).run()
    };
    // Two rounds are too few for a significant difference, so identical executables are never reported as worse.
    let output = compare(&[program, program, "--rounds", "2", "--value-size", "100", "--keys", "2000"]).expect_code(0);
    let stdout = String::from_utf8(output.stdout).expect("the output is UTF-8");
    for needles in ["put 100 B, 64 in flight (2 runs and 2 runs)", "get 100 B", "server CPU/op, us", "0 worse"] {
        assert!(stdout.contains(needles), "no {needles:?} in\n{stdout}");
    }
    compare(&[program, report]).expect_code(2).expect_stderr(&["is an executable but", "two reports"]);
    compare(&[report, report, "--rounds", "2"])
        .expect_code(2)
        .expect_stderr(&["--rounds: this flag applies only to executables"]);
    compare(&[report, report, "--in-flight", "1"])
        .expect_code(2)
        .expect_stderr(&["--in-flight: this flag applies only to executables"]);
    compare(&[program, program, "--value-size", "9000000"])
        .expect_code(2)
        .expect_stderr(&["--value-size: ", "8388608"]);
}

#[test]
fn invalid_arguments_are_rejected_before_connecting() {
    let empty_dir = tempfile::tempdir().expect("failed to create a temporary directory");
    for (line, needles) in [
        ("--keys 10 --in-flight 10", ["--keys: too few keys (10)", "--blind"]),
        ("--keys 0", ["--keys: ", "at least 1"]),
        ("--items-per-key 0", ["--items-per-key: ", "1 to 1000"]),
        ("--value-size 9000000", ["--value-size: ", "8388608"]),
        ("--value-size 16 --verify", ["--value-size: ", "at least 32"]),
        ("--verify --blind", ["--verify: ", "omit --blind"]),
        ("--duration 1500ms", ["--duration: ", "whole seconds"]),
        ("--rate=-5", ["--rate: ", "0.001"]),
        ("--rate 0", ["--rate: ", "0.001"]),
        ("--table Up", ["--table: ", "a-z 0-9"]),
        ("--processes 65", ["--processes: ", "1 to 64"]),
        ("--in-flight 0", ["--in-flight: ", "16384"]),
        ("--mix get=0", ["--mix: ", "get=95,put=5"]),
    ] {
        let command = CliCommand::new().current_dir(empty_dir.path()).args(["bench", "run"]).args(line.split(' '));
        command.run().expect_code(2).expect_stderr(&needles);
    }
    let unwritable = ["bench", "run", "--out", "no/such/directory/r.json"];
    CliCommand::new()
        .current_dir(empty_dir.path())
        .args(unwritable)
        .run()
        .expect_code(1)
        .expect_stderr(&["no/such/directory"]);
    // A worker process that receives no assignment from a parent exits.
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    cluster.as_app("bench worker").expect_code(1).expect_stderr(&["the assignment"]);
}

/// Returns `quorate bench run` with these arguments, and the first node's endpoint and credentials for their `--api`.
pub(crate) fn bench_command(cluster: &TestCluster, arguments: &str) -> CliCommand {
    cluster.access("grant app admin dynamodb:* bucket:*").expect_code(0);
    let key = cluster.access("key add app --json").expect_code(0).json();
    let endpoint = match arguments.split(' ').nth(1) {
        Some("http") => Some(cluster.ports.http(0)),
        Some("dynamodb") => Some(cluster.dynamodb_address(0)),
        Some("s3") => Some(cluster.s3_address(0)),
        _ => None,
    };
    let command = cluster.quorate().args(["bench", "run"]).args(arguments.split(' '));
    let command = command.args(endpoint.map(|address| format!("--endpoint=http://{address}")));
    let command = command.env("AWS_ACCESS_KEY_ID", key["access_key"].as_str().expect("a string"));
    command.env("AWS_SECRET_ACCESS_KEY", key["secret_key"].as_str().expect("a string")).env("QUORATE_TOKEN", TOKEN)
}

#[test]
#[ignore = "system"]
fn every_api_runs_every_operation_and_spares_foreign_tables() {
    let cluster = crate::prometheus::start_with_all_apis();
    cluster.dynamodb_clients("shop", "admin dynamodb:*")[0].create_table("orders");
    cluster.http(0).put("/v1/kv/orders/1", None, b"bread").expect(200);
    crate::access_web::s3_client(&cluster, "app").request("PUT", "/orders", None, b"").expect(200);
    let short = "--keys 100 --items-per-key 10 --in-flight 8 --warmup 0s --duration 1s";
    for api in ["http", "dynamodb", "s3"] {
        let mix = "--mix get=2,put=2,delete=1,rmw=1,insert=1,range=1,scan=1";
        // The second run finds its own table.
        for flags in ["--processes 2", "--processes 2 --keep"] {
            let arguments = format!("--api {api} {mix} {short} {flags} --timeout 20s --verify --json");
            let run = parse_run(bench_command(&cluster, &arguments).run().expect_code(0).text().as_bytes());
            assert!(run.operations.values().all(|stats| stats.errors.is_empty()), "{api}: {:?}", run.operations);
            assert!(run.verification.is_some_and(|stats| stats.is_clean() && stats.checked > 100), "{api}: {run:?}");
        }
        let foreign = bench_command(&cluster, &format!("--api {api} --table orders {short}")).run();
        assert_ne!(foreign.expect_stderr(&["orders", "--use-existing"]).code, Some(0));
    }
    bench_command(&cluster, &format!("--api s3 --table orders --use-existing {short}")).run().expect_code(0);
}
