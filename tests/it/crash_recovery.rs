//! Processes die and come back: what was acknowledged is there, and what cannot be promised is not.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use bytes::Bytes;
use quorate_client::Client;
use quorate_protocol::types::Address;
use quorate_transport::settings::IDLE_TIMEOUT;
use tokio::task::JoinSet;

use crate::support::cluster::{ClusterOptions, NAMES, TestCluster, runtime};
use crate::support::http::{HttpClient, item_path};
use crate::support::process::Signal;
use crate::wait_for;

/// The table of all these tests.
const TABLE: &str = "kept";

/// What was acknowledged: key to value.
type Acknowledged = BTreeMap<String, String>;

/// Writes items through one node; all must be acknowledged.
fn write(http: &HttpClient, keys: impl Iterator<Item = usize>, acked: &mut Acknowledged) {
    for key in keys {
        let (key, value) = (format!("key {key}"), format!("value {key} by {}", http.address));
        http.put(&item_path(TABLE, &key), None, value.as_bytes()).expect(200);
        acked.insert(key, value);
    }
}

/// Reads all of it through one node: each item has its one value.
fn assert_all_readable(http: &HttpClient, acked: &Acknowledged) {
    for (key, value) in acked {
        let response = http.get(&item_path(TABLE, key)).expect(200);
        assert_eq!(String::from_utf8_lossy(&response.body), *value, "{key} of {} at {}", acked.len(), http.address);
        assert_eq!(response.header("quorate-versions"), Some("1"), "{key} at {}", http.address);
    }
}

#[test]
fn quorums_go_on_without_one_node_and_fail_honestly_without_two() {
    let mut cluster = TestCluster::start(ClusterOptions::DURABLE);
    let mut acked = Acknowledged::new();
    write(&cluster.http(0), 0..20, &mut acked);

    cluster.nodes[2].kill();
    // R = W = 2 goes on, at once and by every way.
    for node in [0, 1] {
        write(&cluster.http(node), node * 100 + 100..node * 100 + 120, &mut acked);
        assert_all_readable(&cluster.http(node), &acked);
    }
    cluster.quorate().args(["put", "by hand", "1"]).run().expect_code(0);
    assert_eq!(cluster.quorate().args(["get", "by hand"]).run().expect_code(0).text(), "1");

    // W = 3 does not, and says what there is.
    let target = format!("{}?quorum=strict&w=3&timeout_ms=700", item_path(TABLE, "wide"));
    let rejected = cluster.http(0).put(&target, None, b"wide").expect_error(503, "quorum_not_met", &["2 of 3", "n3"]);
    let error = &rejected.json()["error"];
    let mut nodes: Vec<_> =
        error["stored"]["nodes"].as_array().expect("nodes").iter().map(ToString::to_string).collect();
    nodes.sort();
    assert_eq!(nodes, ["\"n1\"", "\"n2\""], "{rejected}");
    assert_eq!(error["stored"]["primaries"], 2, "{rejected}");
    assert_eq!(error["stored"]["fallbacks"], 0, "{rejected}");
    assert_eq!(error["retryable"], true, "{rejected}");
    assert!(error["write_id"].is_string(), "{rejected}");
    let put = ["put", "wide by hand", "1", "--strict", "-w", "3", "--timeout", "700ms"];
    cluster.quorate().args(put).run().expect_code(5).expect_stderr(&["2 of 3"]);
    cluster.quorate().args(["get", "by hand", "--strict", "-r", "3", "--timeout", "700ms"]).run().expect_code(5);
    // The write that was refused had two copies, as the answer said, and surfaces.
    assert_eq!(cluster.http(1).get(&item_path(TABLE, "wide")).expect(200).body, b"wide");

    cluster.nodes[1].kill();
    let target = format!("{}?timeout_ms=500", item_path(TABLE, "alone"));
    let rejected = cluster.http(0).put(&target, None, b"alone").expect_error(503, "quorum_not_met", &["1 of 2"]);
    assert_eq!(rejected.json()["error"]["stored"]["nodes"], serde_json::json!(["n1"]), "{rejected}");
    let target = format!("{}?timeout_ms=500", item_path(TABLE, "key 0"));
    cluster.http(0).get(&target).expect_error(503, "quorum_not_met", &["1 of 2"]);
    cluster.quorate().args(["put", "alone by hand", "1", "--timeout", "700ms"]).run().expect_code(5);
    // Two that are gone are missed once their connections have been silent for long enough.
    wait_for("n1 is not ready", || {
        let ready = cluster.http(0).get("/readyz");
        if ready.status == 503 { Ok(ready) } else { Err(ready.to_string()) }
    })
    .expect_error(503, "not_ready", &["1 members", "quorum is 2"]);
    assert_eq!(cluster.http(0).get("/healthz").expect(200).body, b"ok\n");

    // Both come back, find the others by themselves, and nothing that was acknowledged is lost.
    cluster.start_node(1);
    cluster.start_node(2);
    cluster.wait_all_ready();
    for http in cluster.http_clients() {
        assert_all_readable(&http, &acked);
    }
}

#[test]
fn restarted_node_reconnects_and_serves_by_itself() {
    let mut cluster = TestCluster::start(ClusterOptions::MULTI_SHARD);
    let mut acked = Acknowledged::new();
    write(&cluster.http(0), 0..20, &mut acked);
    // Once at once, before anybody has missed it, and once after that.
    for (round, is_missed) in [false, true].into_iter().enumerate() {
        let before = cluster.status(1)["node"]["generation"].as_u64().expect("a generation");
        cluster.nodes[1].kill();
        if is_missed {
            wait_for("n1 misses n2", || {
                let status = cluster.status(0);
                let missed = |member: &serde_json::Value| member["name"] == "n2" && member["connected"] == false;
                let missed = status["nodes"].as_array().is_some_and(|members| members.iter().any(missed));
                if missed { Ok(()) } else { Err(status.to_string()) }
            });
        }
        write(&cluster.http(2), 100 + round * 10..110 + round * 10, &mut acked);
        cluster.start_node(1);
        cluster.wait_all_ready();
        let after = cluster.status(1)["node"]["generation"].as_u64().expect("a generation");
        assert_eq!(after, before + 1, "every start counts");
        assert_all_readable(&cluster.http(1), &acked);
        // It is a full member again: all three copies are made.
        cluster.wait_all_writable();
    }
}

/// Writers at once: enough that every group commit has several.
const WRITERS: usize = 32;
/// Writes that are acknowledged before the load is broken off.
const WRITES_BEFORE_KILL: usize = 600;

/// One writer: unique items, one after the other, until it is told to stop. What it was told is kept, is.
async fn write_until(client: Client, writer: usize, stop: &AtomicBool, count: &AtomicUsize) -> Acknowledged {
    let mut acked = Acknowledged::new();
    for turn in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let (key, value) = (format!("writer {writer} turn {turn}"), format!("{writer} {turn} {}", "x".repeat(300)));
        let address = Address::new(TABLE.into(), Bytes::from(key.clone()), "".into()).expect("a short key");
        let put = client.put(address, value.clone()).timeout(Duration::from_secs(1)).send();
        if put.await.is_ok() {
            acked.insert(key, value);
            count.fetch_add(1, Ordering::Relaxed);
        }
    }
    acked
}

#[test]
fn every_acknowledged_write_survives_the_sudden_end_of_all_nodes() {
    let mut cluster = TestCluster::start(ClusterOptions::DURABLE);
    let runtime = runtime();
    let client = cluster.client(&runtime);
    let (stop, count): (&AtomicBool, &AtomicUsize) = (Box::leak(Box::default()), Box::leak(Box::default()));
    let mut acked = Acknowledged::new();
    // Twice: the second time it happens to data that has survived once.
    for round in 0..2 {
        stop.store(false, Ordering::Relaxed);
        count.store(0, Ordering::Relaxed);
        let mut writers = JoinSet::new();
        for writer in 0..WRITERS {
            let client = client.clone();
            writers.spawn_on(write_until(client, round * WRITERS + writer, stop, count), runtime.handle());
        }
        wait_for("writes are acknowledged", || {
            let count = count.load(Ordering::Relaxed);
            if count >= WRITES_BEFORE_KILL { Ok(()) } else { Err(format!("{count} of {WRITES_BEFORE_KILL}")) }
        });
        for node in &mut cluster.nodes {
            node.signal(Signal::KILL);
        }
        for node in &mut cluster.nodes {
            node.wait();
        }
        stop.store(true, Ordering::Relaxed);
        let before = acked.len();
        acked.extend(runtime.block_on(writers.join_all()).into_iter().flatten());
        let new = acked.len() - before;
        assert!(new > 200, "{new} writes were acknowledged before the kill, too few to show anything");
        println!("round {round}: {new} acknowledged before kill -9 of all three nodes");
        (0..NAMES.len()).for_each(|node| cluster.start_node(node));
        cluster.wait_all_ready();
        for http in cluster.http_clients() {
            assert_all_readable(&http, &acked);
        }
    }
}

/// What a writer over HTTP was told while its node stopped.
#[derive(Debug, Default)]
struct WriterOutcome {
    acked: Acknowledged,
    rejected: Vec<String>,
    disconnected: Vec<String>,
}

/// Puts to one node until its door is closed.
fn put_until_closed(http: &HttpClient, writer: usize) -> WriterOutcome {
    let mut outcome = WriterOutcome::default();
    for turn in 0.. {
        let (key, value) = (format!("writer {writer} turn {turn}"), format!("value {writer} {turn}"));
        match http.try_request("PUT", &item_path(TABLE, &key), &[], value.as_bytes()) {
            Ok(response) if response.status == 200 => drop(outcome.acked.insert(key, value)),
            Ok(response) => {
                let error = &response.json()["error"];
                assert!(error["code"].is_string() && error["retryable"] == true, "not honest: {response}");
                outcome.rejected.push(response.to_string());
            }
            Err(error) => {
                outcome.disconnected.push(error);
                return outcome;
            }
        }
    }
    outcome
}

#[test]
fn terminated_node_answers_what_is_in_flight_and_exits_cleanly() {
    let mut cluster = TestCluster::start(ClusterOptions::DURABLE);
    let http = cluster.http(0);
    let outcome: Vec<WriterOutcome> = thread::scope(|scope| {
        let writers: Vec<_> = (0..4)
            .map(|writer| {
                scope.spawn({
                    let http = &http;
                    move || put_until_closed(&HttpClient::new(http.address), writer)
                })
            })
            .collect();
        wait_for("writes are acknowledged", || {
            let puts = http.metric("quorate_requests_total");
            if puts >= 200.0 { Ok(()) } else { Err(format!("{puts} requests")) }
        });
        cluster.nodes[0].signal(Signal::TERM);
        writers.into_iter().map(|writer| writer.join().expect("a writer saw something dishonest")).collect()
    });
    let status = cluster.nodes[0].wait();
    assert_eq!(status.code(), Some(0), "SIGTERM is no failure: {status}; {outcome:?}");
    let log = cluster.nodes[0].log();
    assert!(log.contains("stopped"), "{log}");
    assert!(!log.contains("panicked"), "{log}");
    let acked: Acknowledged = outcome.iter().flat_map(|outcome| outcome.acked.clone()).collect();
    println!(
        "{} acknowledged; refused {:?}",
        acked.len(),
        outcome.iter().map(|outcome| &outcome.rejected).collect::<Vec<_>>()
    );
    // After the order a connection is closed between two requests or refused; none is cut off within one.
    for error in outcome.iter().flat_map(|outcome| &outcome.disconnected) {
        let is_between =
            ["refused", "closed", "reset", "disconnected"].iter().any(|needle| error.to_lowercase().contains(needle));
        assert!(is_between, "{error}");
    }
    // The others have every write that was acknowledged, and the node has too once it is back.
    assert_all_readable(&cluster.http(1), &acked);
    cluster.start_node(0);
    cluster.wait_all_ready();
    assert_all_readable(&cluster.http(0), &acked);
    for node in &mut cluster.nodes {
        node.signal(Signal::TERM);
    }
    for node in &mut cluster.nodes {
        assert_eq!(node.wait().code(), Some(0), "{}", node.log());
    }
}

#[test]
fn node_that_lost_its_disk_hides_nothing_and_is_restored_by_the_others() {
    let mut cluster = TestCluster::start(ClusterOptions::DURABLE);
    let mut acked = Acknowledged::new();
    write(&cluster.http(0), 0..20, &mut acked);
    // These are on n1 and n3 only: with n3's disk gone, every answer that counts n3's "not found" would be wrong.
    cluster.nodes[1].kill();
    write(&cluster.http(0), 20..60, &mut acked);
    cluster.start_node(1);
    cluster.wait_all_ready();

    cluster.nodes[2].kill();
    fs::remove_dir_all(cluster.path("n3")).expect("the data directory of a dead node");
    cluster.start_node(2);
    assert_eq!(cluster.status(2)["node"]["role"], "waiting");
    cluster.http(2).get("/readyz").expect_error(503, "not_ready", &["quorate cluster create"]);
    cluster.http(2).get(&item_path(TABLE, "key 0")).expect_error(503, "uninitialised", &["quorate cluster create"]);

    // The same command completes the cluster again, with the same record.
    let layout = cluster.status(0)["layout"].clone();
    let output = cluster.create().expect_code(0);
    assert!(output.text().contains("is a member now"), "{output}");
    assert_eq!(cluster.status(2)["layout"], layout);
    cluster.wait_connected(&[0, 1, 2]);
    // Its answers do not count until it was compared with the others; then it has everything, and they do.
    wait_for("n3 is restored", || {
        let status = cluster.status(2);
        if status["node"]["unverified"] == false { Ok(()) } else { Err(status.to_string()) }
    });
    for http in cluster.http_clients() {
        assert_all_readable(&http, &acked);
    }
    // What was on n1 and n3 only is on n2 and n3 now: n1 may go.
    cluster.nodes[0].kill();
    for node in [1, 2] {
        assert_all_readable(&cluster.http(node), &acked);
    }
    // Its standing outlives a restart.
    cluster.start_node(0);
    cluster.nodes[2].kill();
    cluster.start_node(2);
    cluster.wait_connected(&[0, 1, 2]);
    cluster.wait_all_writable();
    assert_eq!(cluster.status(2)["node"]["unverified"], false, "{}", cluster.status(2));
    for http in cluster.http_clients() {
        assert_all_readable(&http, &acked);
    }
}

/// A process on a new disk cannot disown the connections of the one that was killed. Its members refused it as a
/// double, and went on asking the old one, until those had been silent for 12 s.
#[test]
fn node_with_a_new_disk_is_reached_before_the_connections_to_the_old_one_time_out() {
    let mut cluster = TestCluster::start(ClusterOptions::MULTI_SHARD);
    let killed = Instant::now();
    cluster.nodes[2].kill();
    fs::remove_dir_all(cluster.path("n3")).expect("the data directory of a dead node");
    cluster.start_node(2);
    cluster.create().expect_code(0);
    let started = killed.elapsed();
    cluster.wait_all_ready();
    cluster.wait_all_writable();
    println!("a member again after {started:?}, and all reach all after {:?}", killed.elapsed());
    for node in [0, 1] {
        let log = cluster.nodes[node].log();
        let timed_out = log.contains("nothing was heard from the peer");
        // Where the commands alone take as long as a timeout there is nothing left to see.
        assert!(!timed_out || started > IDLE_TIMEOUT / 2, "a member again after {started:?}, but\n{log}");
    }
}
