//! Tests of the output for operators: `status`, `top`, `key inspect`, the log formats and the slow-request log.

use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, thread};

use quorate_protocol::wire::{FailureCode, InspectReply, InspectResult, Kind};
use serde_json::Value as Json;

use crate::support::cluster::NAMES;
use crate::support::flood::StopOnDrop;
use crate::support::pty::{TerminalAction, TerminalOutput, TerminalSize, run_on_terminal};
use crate::support::{
    ClusterOptions, HttpClient, ProxiedCluster, RawConnection, Signal, TestCluster, frame, item_path, path_string,
    runtime,
};
use crate::{assert_contains, poll, wait_for, wait_for_slowly};

const WIDE: TerminalSize = TerminalSize { columns: 150, rows: 24 };

/// Starts a cluster, writes some items and waits until anti-entropy has covered every partition.
fn synced_cluster() -> TestCluster {
    let cluster = TestCluster::start(ClusterOptions::DEFAULT_RING);
    for key in 0..20 {
        cluster.http(key % 3).put(&item_path("seen", &format!("key {key}")), None, &[7; 500]).expect(200);
    }
    wait_for_slowly("all partitions are repaired", || {
        let json = status(&cluster);
        let nodes = json["nodes"].as_array().cloned().unwrap_or_default();
        let repaired = nodes.iter().filter(|node| node["repair_age_ms"].is_u64() && node["unrepaired_partitions"] == 0);
        if repaired.count() == 3 { Ok(()) } else { Err(json.to_string()) }
    });
    cluster
}

fn status(cluster: &TestCluster) -> Json {
    cluster.as_app("status --json --timeout 1s").expect_code(0).json()
}

/// Returns the entry with the given name in the array `json[list]`.
fn node<'a>(json: &'a Json, list: &str, name: &str) -> &'a Json {
    let nodes = json[list].as_array().unwrap_or_else(|| panic!("no array {list} in {json}"));
    nodes.iter().find(|node| node["name"] == name).unwrap_or_else(|| panic!("no {name} in {json}"))
}

#[test]
#[ignore = "system"]
fn status_shows_node_state_storage_and_unreachable_nodes() {
    let mut cluster = synced_cluster();
    let json = status(&cluster);
    for name in NAMES {
        let node = node(&json, "nodes", name);
        assert_eq!((&node["state"], &node["reachable"]), (&"alive".into(), &true.into()), "{json}");
        assert!(node["stored_bytes"].as_u64() > Some(5_000), "{json}");
        assert_eq!((&node["hints"], &node["hint_bytes"], &node["partitions"]), (&0.into(), &0.into(), &64.into()));
    }

    cluster.nodes[2].kill();
    let json = poll("the other nodes report n3 as unreachable", || status(&cluster))
        .until(|json| node(json, "nodes", "n3")["state"] == "unreachable");
    let down = node(&json, "nodes", "n3");
    assert_eq!((&down["reachable"], &down["liveness"]), (&false.into(), &"unreachable".into()), "{json}");
    assert!(down["error"].as_str().is_some_and(|error| !error.is_empty()), "{json}");
    assert_eq!(node(&json, "nodes", "n1")["state"], "alive", "{json}");

    let text = cluster.as_app("status --verbose --timeout 1s").expect_code(0).text();
    println!("{text}");
    let line = |name: &str| {
        let found = text.lines().find(|line| line.starts_with(name));
        found.unwrap_or_else(|| panic!("no line for {name} in\n{text}")).split_whitespace().collect::<Vec<_>>()
    };
    assert_eq!(line("NODE")[..7], ["NODE", "STATE", "PARTITIONS", "STORED", "LIVE", "OBSOLETE", "HINTS"], "{text}");
    assert_eq!(line("n1")[..3], ["n1", "alive", "64/64"], "{text}");
    assert_eq!(line("n3")[..3], ["n3", "unreachable", "for"], "{text}");
    assert!(text.contains("2 of 3 nodes responding"), "{text}");
    assert!(text.contains("critical (node_down): n3 (") && text.contains(") is not responding"), "{text}");
    assert!(!text.contains('\u{1b}'), "piped output contains escape sequences: {text:?}");

    let profile = path_string(&cluster.path("client.toml"));
    let narrow = TerminalSize { columns: 60, rows: 24 };
    let arguments = ["--profile", &profile, "status", "--timeout", "1s"];
    let output = run_on_terminal(narrow, cluster.path("").as_path(), &arguments, &[], TerminalAction::Wait);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_contains(&output.output, &["\u{1b}[32malive", "\u{1b}[31munreachable", "\u{1b}[33m2 of 3"]);
    let lines = output.lines();
    let table: Vec<_> = lines.iter().skip_while(|line| !line.starts_with("NODE")).take(4).collect();
    assert!(table.len() == 4 && table.iter().all(|line| line.chars().count() <= 60), "{lines:#?}");
    assert!(lines.iter().any(|line| line.starts_with("hidden columns: ")), "{lines:#?}");
}

/// Sends gets and puts until `stop` is set.
fn load(http_clients: &[HttpClient], stop: &AtomicBool) {
    for round in (0..usize::MAX).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let (http, path) =
            (&http_clients[round % http_clients.len()], item_path("busy", &format!("key {}", round % 50)));
        let read = http.get(&path);
        let context = read.header("quorate-context").map(str::to_owned);
        http.put(&path, context.as_deref(), b"value").expect(200);
    }
}

/// Runs `work` while a background thread sends requests to the cluster.
fn under_load(cluster: &TestCluster, work: impl FnOnce()) {
    let (http_clients, stop) = (cluster.http_clients(), AtomicBool::new(false));
    thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| load(&http_clients, &stop));
        work();
    });
}

#[test]
#[ignore = "system"]
fn top_once_reports_the_rates_of_every_node_under_load() {
    let cluster = TestCluster::start(ClusterOptions::MULTI_SHARD);
    let top = |arguments: &[&str]| cluster.quorate().args(["top", "--once", "--interval", "500ms"]).args(arguments);
    under_load(&cluster, || {
        wait_for("every node reports nonzero get and put rates", || {
            let json = top(&["--json"]).run().expect_code(0).json();
            let nodes = json["nodes"].as_array().cloned().unwrap_or_default();
            let busy = |node: &Json| {
                let verb = |name: &str| {
                    node[name]["per_s"].as_f64() > Some(0.0)
                        && node[name]["p50_ms"].as_f64() > Some(0.0)
                        && node[name]["p99_ms"].as_f64() >= node[name]["p50_ms"].as_f64()
                };
                node["state"] == "alive" && verb("gets") && verb("puts")
            };
            if nodes.len() == 3 && nodes.iter().all(busy) { Ok(()) } else { Err(json.to_string()) }
        });
        let text = top(&[]).run().expect_code(0).text();
        println!("{text}");
        assert!(text.starts_with("3 of 3 nodes responding  ") && !text.contains('\u{1b}'), "{text:?}");
        assert!(NAMES.iter().all(|name| text.lines().any(|line| line.starts_with(name))), "{text}");
        // The latency unit depends on the speed and load of the machine.
        let times = [" us ", " ms ", " s "].iter().any(|unit| text.contains(unit));
        assert!(text.contains("GET P99") && times, "{text}");
    });
    // An idle cluster reports rates of zero.
    wait_for("the rates drop to zero", || {
        let json = top(&["--json"]).run().expect_code(0).json();
        let rate = |name: &str| node(&json, "nodes", name)["gets"]["per_s"].as_f64();
        if NAMES.iter().all(|name| rate(name) == Some(0.0)) { Ok(()) } else { Err(json.to_string()) }
    });
    let invalid = cluster.as_app("top --interval 1ms").expect_code(2);
    invalid.expect_stderr(&["250ms to 60s"]);
}

#[test]
#[ignore = "system"]
fn top_draws_on_a_terminal_and_restores_it_on_exit() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let profile = path_string(&cluster.path("client.toml"));
    let directory = cluster.path("");
    under_load(&cluster, || {
        for (action, interval) in [
            (TerminalAction::Type("q"), "500ms"),
            (TerminalAction::Type("\u{3}"), "250ms"),
            (TerminalAction::Terminate, "250ms"),
        ] {
            let arguments = ["--profile", &profile, "top", "--interval", interval];
            // The last needle is the full block that marks the maximum of a sparkline.
            let needles = ["REQUESTS/S, last", "P99, last", "n3", "alive", "q to quit", "\u{2588}"];
            let output: TerminalOutput = run_on_terminal(WIDE, &directory, &arguments, &needles, action);
            assert_eq!(output.code, Some(0), "{action:?}: {output:?}");
            assert!(output.raw && output.restored, "{action:?}: {output:?}");
            let position =
                |escape: &str| output.output.rfind(escape).unwrap_or_else(|| panic!("no {escape:?} in {output:?}"));
            let (enter, leave) = (position("\u{1b}[?1049h"), position("\u{1b}[?1049l"));
            assert!(enter < leave && position("\u{1b}[?25l") < position("\u{1b}[?25h"), "{action:?}: {output:?}");
        }
    });
}

/// Runs `key inspect --json` and returns the parsed output.
fn inspect(cluster: &ProxiedCluster, arguments: &[&str]) -> Json {
    let command = ["key", "inspect", "--table", "seen", "--timeout", "1s", "--json"];
    cluster.quorate().args(command).args(arguments).run().expect_code(0).json()
}

fn dots(versions: &Json) -> Vec<String> {
    let dot = |version: &Json| version["dot"].as_str().unwrap_or_default().to_owned();
    versions.as_array().into_iter().flatten().map(dot).collect()
}

/// Returns a key whose last owner is n5, so that n5 does not coordinate its requests.
fn key_of_n5(cluster: &ProxiedCluster) -> String {
    let owner = |key: &String| {
        let output = inspect(cluster, &[key]);
        let replicas = output["replicas"].as_array().cloned().unwrap_or_default();
        let last = replicas.iter().rfind(|replica| replica["role"] == "owner");
        last.is_some_and(|replica| replica["name"] == "n5")
    };
    (0..200).map(|number| format!("key-{number}")).find(owner).expect("n5 is the last owner of some key")
}

#[test]
#[ignore = "system"]
fn key_inspect_shows_siblings_stale_replicas_hints_and_unreachable_nodes() {
    let mut cluster = ProxiedCluster::start();
    let command = cluster.quorate();
    let run = |arguments: &[&str]| command.clone().args(arguments).run();
    let key = key_of_n5(&cluster);
    let replica = |output: &Json, name: &str| node(output, "replicas", name).clone();

    assert!(dots(&replica(&inspect(&cluster, &[&key]), "n5")["versions"]).is_empty());
    for value in ["first", "second"] {
        run(&["put", &key, value, "--table", "seen", "--sibling"]).expect_code(0);
    }
    let both = wait_for("all owners have both siblings", || {
        let output = inspect(&cluster, &[&key]);
        let owners = output["replicas"].as_array().cloned().unwrap_or_default();
        let is_up_to_date = |replica: &&Json| replica["state"] == "up_to_date" && dots(&replica["versions"]).len() == 2;
        if owners.iter().filter(is_up_to_date).count() == 3 { Ok(output) } else { Err(output.to_string()) }
    });
    let on_n5 = replica(&both, "n5");
    let sizes: Vec<_> = on_n5["versions"].as_array().into_iter().flatten().map(|version| &version["bytes"]).collect();
    assert!(sizes == [5, 6] || sizes == [6, 5], "{both}");
    let siblings = dots(&on_n5["versions"]);

    // Isolate n5 from its peers so that it misses the delete. Clients can still reach it.
    cluster.proxy.cut(&ProxiedCluster::peers(&[4]), &ProxiedCluster::peers(&[0, 1, 2, 3]));
    run(&["delete", &key, "--table", "seen"]).expect_code(0);
    let output = wait_for("a fallback stores the delete as a hint for n5", || {
        let output = inspect(&cluster, &[&key]);
        let has_hints =
            output["replicas"].as_array().into_iter().flatten().any(|replica| replica["state"] == "has_hints");
        let has_replied = replica(&output, "n5")["state"] != "no_response";
        if has_hints && has_replied { Ok(output) } else { Err(output.to_string()) }
    });
    let stale = replica(&output, "n5");
    assert_eq!((&stale["state"], &stale["replaced"]), (&"behind".into(), &siblings.clone().into()), "{output}");
    let missing = stale["missing"].as_array().cloned().unwrap_or_default();
    let first = output["replicas"].as_array().and_then(|replicas| replicas.first()).cloned().unwrap_or_default();
    assert_eq!(first["versions"][0]["tombstone"], true, "{output}");
    assert_eq!(missing, [first["versions"][0]["dot"].clone()], "{output}");
    let text = run(&["key", "inspect", &key, "--table", "seen", "--timeout", "1s"]).expect_code(0).text();
    println!("{text}");
    for needles in ["n5 is behind: it is missing ", "still has ", "tombstone", "has hints", "owners  "] {
        assert!(text.contains(needles), "no {needles:?} in\n{text}");
    }

    cluster.nodes[4].kill();
    cluster.proxy.heal();
    let output = inspect(&cluster, &[&key]);
    assert_eq!(replica(&output, "n5")["state"], "no_response", "{output}");
    assert!(replica(&output, "n5")["error"].is_string(), "{output}");

    run(&["key", "inspect", &key, "--node", "n9"]).expect_code(2).expect_stderr(&["n9", "n1, n2, n3, n4, n5"]);
    run(&["key", "inspect", ""]).expect_code(2).expect_stderr(&["KEY is empty", "give it a value"]);
    run(&["key", "inspect", &"k".repeat(1025)]).expect_code(2).expect_stderr(&["1025 bytes", "1024"]);
    run(&["key", "inspect", &key, "--table", "No"]).expect_code(2).expect_stderr(&["a-z 0-9"]);
    let one = inspect(&cluster, &[&key, "--node", "n1"]);
    assert_eq!(one["replicas"].as_array().map(Vec::len), Some(1), "{one}");
}

#[test]
fn inspect_rejects_malformed_requests() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    cluster.http(0).put(&item_path("seen", "key"), None, b"value").expect(200);
    let shard = cluster.shard_address(0);
    let runtime = runtime();
    let [client, administrator] = ["app", "ops"].map(|identity| cluster.credentials(identity));
    let wellformed = b"\x04seen\0\x03key\0\0";
    runtime.block_on(async {
        for credentials in [&client, &administrator] {
            let mut conn = RawConnection::connect(credentials, shard).await.expect("the certificate is valid");
            let response = conn.call(&frame(Kind::Inspect, 1, &wellformed[..])).await.expect("the node replies");
            assert_eq!(response.kind(), Some(Kind::InspectReply), "{response:?}");
            let reply = InspectReply::decode(response.body).expect("the reply is well-formed");
            assert!(matches!(reply.result, InspectResult::Header(_)) && !reply.hinted, "{reply:?}");
            let long = [&b"\x01t\x04\x01"[..], &[b'k'; 1025], &[0, 0]].concat();
            for (body, code, needles) in [
                (&b""[..], FailureCode::BadInput, "truncated"),
                (&b"\x04seen\0\0\0\0"[..], FailureCode::BadInput, "key is empty"),
                (&b"\x04seen\0\x03key\0\0!"[..], FailureCode::BadInput, "trailing data of length 1"),
                (&long, FailureCode::TooLarge, "1025 bytes; the limit is 1024"),
            ] {
                let failure = conn.expect_failure(&frame(Kind::Inspect, 2, body.to_vec())).await;
                assert!(failure.code == code && failure.message.contains(needles), "{needles:?}: {failure:?}");
            }
        }
    });
    cluster.assert_running(&[0, 1]);
}

/// Returns the slow-request entries of a JSON log, except those caused by the probes of `wait_all_writable`.
fn slow_lines(log: &str) -> Vec<Json> {
    let lines = log.lines().filter_map(|line| serde_json::from_str::<Json>(line).ok());
    lines.filter(|line| line["message"] == "slow request" && line["table"] != "probe").collect()
}

#[test]
#[ignore = "system"]
fn slow_request_logs_one_line_with_a_latency_breakdown() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    let http = cluster.http(0);
    let slow = |key: &str| {
        let target = format!("{}?quorum=strict&w=3&timeout_ms=700", item_path("carts", key));
        http.put(&target, None, b"bread").expect(503);
    };
    // Once n3 is declared unreachable, coordinators no longer wait for it, so each slow request needs a new stall.
    let stall = |cluster: &mut TestCluster| {
        cluster.nodes[2].signal(Signal::CONT);
        cluster.wait_all_writable();
        cluster.nodes[2].signal(Signal::STOP);
    };
    // The CLI sends a request to the key's first owner.
    let is_led_by_n1 = |key: &String| {
        let output = cluster.quorate().args(["key", "inspect", key, "--json"]).run().expect_code(0).json();
        output["replicas"][0]["name"] == "n1"
    };
    let key_of_n1 =
        (0..200).map(|number| format!("key-{number}")).find(is_led_by_n1).expect("n1 is the first owner of some key");
    stall(&mut cluster);
    slow("secret");
    let line = wait_for("the slow request is logged", || {
        let log = cluster.nodes[0].log();
        slow_lines(&log).pop().ok_or(log)
    });
    println!("{line}");
    let text = |field: &str| line[field].as_str().unwrap_or_default().to_owned();
    let known = [text("level"), text("node"), text("operation"), text("outcome"), text("table")];
    assert_eq!(known, ["WARN", "n1", "PUT /v1/kv", "quorum_not_met", "carts"], "{line}");
    assert!(line["elapsed_ms"].as_f64().is_some_and(|took| (650.0..5_000.0).contains(&took)), "{line}");
    assert!(text("waited_for").starts_with("replica n3") && !text("waited_for").contains("n2"), "{line}");
    assert!(text("principal") == "client app" && !text("request").is_empty(), "{line}");
    let output = cluster.quorate().args(["key", "inspect", "secret", "--table", "carts", "--json", "--timeout", "1s"]);
    let output = output.run().expect_code(0).json();
    assert_eq!(text("hash"), output["hash"].as_str().unwrap_or_default(), "{line} {output}");
    let partition = output["partition"].as_u64().unwrap_or_default();
    assert_eq!(line["partition"], partition, "{line}");
    assert!(!line.to_string().contains("secret"), "the log must not contain the key: {line}");

    // A reload can disable and reenable the slow-request log.
    let good = cluster.config(0);
    let reload = |cluster: &mut TestCluster, threshold: &str, expected_log: &str| {
        let text = format!("{good}[log]\nslow_requests = \"{threshold}\"\n");
        cluster.write_config(0, text);
        cluster.nodes[0].signal(Signal::HUP);
        cluster.nodes[0].wait_for_log(expected_log);
    };
    reload(&mut cluster, "off", "slow requests: logging disabled");
    stall(&mut cluster);
    slow("unnoticed");
    reload(&mut cluster, "300ms", "slow requests: threshold set to 300ms");
    let put = ["put", &key_of_n1, "bread", "--strict", "-w", "3", "--timeout", "2s"];
    // The command uses another coordinator if its connection to n1 is slow to open.
    let lines = wait_for("the next slow request is logged", || {
        stall(&mut cluster);
        assert_ne!(cluster.quorate().args(put).run().code, Some(0), "W = 3 cannot be met while n3 is stopped");
        let log = cluster.nodes[0].log();
        let lines = slow_lines(&log);
        if lines.len() > 1 { Ok(lines) } else { Err(log) }
    });
    assert!(lines[1..].iter().all(|line| line["table"] == "default"), "logged while disabled: {lines:#?}");
    assert_eq!(lines[1]["api"], "quic", "{lines:#?}");
    cluster.nodes[2].signal(Signal::CONT);
}

#[test]
#[ignore = "system"]
fn log_format_adapts_to_terminal_journal_or_file() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    // The default for a file is JSON, with the node name in every line.
    cluster.nodes[0].set_env("RUST_LOG", "quorate=debug");
    cluster.start_node(0);
    let log = poll("the node writes a log line", || cluster.nodes[0].log()).until(|log| log.contains("\"level\":"));
    let lines: Vec<Json> = log.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    assert!(lines.iter().any(|line| line["level"] == "DEBUG"), "RUST_LOG had no effect:\n{log}");
    for line in &lines {
        assert!(line["node"] == "n1" && line["timestamp"].is_string() && line["message"].is_string(), "{line}");
    }

    // If `JOURNAL_STREAM` identifies standard error, each line starts with a syslog priority.
    let file = cluster.path("n2.log");
    let meta = fs::File::create(&file).and_then(|file| file.metadata()).expect("failed to open the log");
    cluster.nodes[1].set_env("JOURNAL_STREAM", format!("{}:{}", meta.dev(), meta.ino()));
    cluster.nodes[1].set_env("RUST_LOG", "no=such=filter");
    cluster.start_node(1);
    let log = cluster.nodes[1].wait_for_log("ignoring invalid RUST_LOG; use a filter");
    let line = log.lines().find(|line| line.contains("ignoring invalid")).unwrap_or_default();
    assert!(line.starts_with("<4>n2 ignoring invalid RUST_LOG"), "{log}");

    // On a terminal, the log is colored text.
    let config = path_string(&cluster.path("n3.toml"));
    fs::write(&config, format!("{}[log]\nlevel = \"debug\"\n", cluster.config(2))).expect("failed to write the config");
    let arguments = ["server", "--config", &config];
    let output =
        run_on_terminal(WIDE, &cluster.path(""), &arguments, &["DEBUG", "listening on"], TerminalAction::Terminate);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert!(output.output.contains("\u{1b}[34mDEBUG\u{1b}[0m n3 "), "{output:?}");
    assert!(!output.output.contains("\"level\""), "{output:?}");
}
