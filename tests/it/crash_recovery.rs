//! Tests of crashes and restarts. Acknowledged writes survive, and requests that miss their quorum report a failure.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::Client;
use quorate_protocol::types::Address;
use quorate_transport::settings::IDLE_TIMEOUT;
use tokio::task::JoinSet;

use crate::support::acknowledged::{Acknowledged, TABLE, assert_all_readable, write};
use crate::support::cluster::NAMES;
use crate::support::{ClusterOptions, HttpClient, Signal, TOKEN, TestCluster, item_path, runtime};
use crate::{poll, wait_for};

#[test]
#[ignore = "system"]
fn quorums_succeed_with_one_node_down_and_fail_with_two() {
    let mut cluster = TestCluster::start(ClusterOptions::DURABLE);
    let mut acked = Acknowledged::new();
    write(&cluster.http(0), 0..20, &mut acked);

    cluster.nodes[2].kill();
    // Requests with R = W = 2 succeed immediately, through both remaining nodes and through the CLI.
    for node in [0, 1] {
        write(&cluster.http(node), node * 100 + 100..node * 100 + 120, &mut acked);
        assert_all_readable(&cluster.http(node), &acked);
    }
    cluster.quorate().args(["put", "by hand", "1"]).run().expect_code(0);
    assert_eq!(cluster.quorate().args(["get", "by hand"]).run().expect_code(0).text(), "1");

    // A write with W = 3 fails, and the error lists the copies that were stored.
    let target = format!("{}?quorum=strict&w=3&timeout_ms=700", item_path(TABLE, "wide"));
    let rejected = cluster.http(0).put(&target, None, b"wide").expect_error(503, "quorum_not_met", &["2 of 3", "n3"]);
    let error = &rejected.json()["error"];
    let mut nodes: Vec<_> =
        error["stored"]["nodes"].as_array().expect("nodes is an array").iter().map(ToString::to_string).collect();
    nodes.sort();
    assert_eq!(nodes, ["\"n1\"", "\"n2\""], "{rejected}");
    assert_eq!(error["stored"]["primaries"], 2, "{rejected}");
    assert_eq!(error["stored"]["fallbacks"], 0, "{rejected}");
    assert_eq!(error["retryable"], true, "{rejected}");
    assert!(error["write_id"].is_string(), "{rejected}");
    // A command must also connect within its timeout, and then receive the refusal.
    let put = ["put", "wide by hand", "1", "--strict", "-w", "3", "--timeout", "5s"];
    cluster.quorate().args(put).run().expect_code(5).expect_stderr(&["2 of 3"]);
    cluster.quorate().args(["get", "by hand", "--strict", "-r", "3", "--timeout", "5s"]).run().expect_code(5);
    // The failed write was stored on two replicas, as the error reported, so it takes effect.
    assert_eq!(cluster.http(1).get(&item_path(TABLE, "wide")).expect(200).body, b"wide");

    // While all owners seem to be up, a put is offered to them, and its outcome would be unknown.
    poll("n1 has noticed that n3 is down", || cluster.http(0).metric("quorate_members{state=\"unreachable\"}"))
        .until(|members| *members > 0.0);
    cluster.nodes[1].kill();
    let target = format!("{}?timeout_ms=500", item_path(TABLE, "alone"));
    cluster.http(0).put(&target, None, b"alone").expect_error(
        503,
        "quorum_not_met",
        &["1 of 2", "nothing was written"],
    );
    let target = format!("{}?timeout_ms=500", item_path(TABLE, "key 0"));
    cluster.http(0).get(&target).expect_error(503, "quorum_not_met", &["1 of 2"]);
    cluster.quorate().args(["put", "alone by hand", "1", "--timeout", "5s"]).run().expect_code(5);
    // n1 detects the loss of the other two nodes when their connections time out.
    let ready = poll("n1 is not ready", || cluster.http(0).get("/readyz")).until(|ready| ready.status == 503);
    ready.expect_error(503, "not_ready", &["no partition has a quorum of 2", "n2", "n3"]);
    assert_eq!(cluster.http(0).get("/healthz").expect(200).body, b"ok\n");

    // Both nodes restart and reconnect automatically, and no acknowledged write is lost.
    cluster.start_node(1);
    cluster.start_node(2);
    cluster.wait_all_ready();
    for http in cluster.http_clients() {
        assert_all_readable(&http, &acked);
    }
}

#[test]
#[ignore = "system"]
fn restarted_node_reconnects_automatically_and_serves_requests() {
    let mut cluster = TestCluster::start(ClusterOptions::MULTI_SHARD);
    let mut acked = Acknowledged::new();
    write(&cluster.http(0), 0..20, &mut acked);
    // Restart n2 once before its peers have detected the crash, and once after.
    for (round, is_detected) in [false, true].into_iter().enumerate() {
        let before = cluster.status(1)["node"]["generation"].as_u64().expect("the status has a boot generation");
        cluster.nodes[1].kill();
        if is_detected {
            wait_for("n1 reports n2 as disconnected", || {
                let status = cluster.status(0);
                let missed = |member: &serde_json::Value| member["name"] == "n2" && member["connected"] == false;
                let missed = status["nodes"].as_array().is_some_and(|members| members.iter().any(missed));
                if missed { Ok(()) } else { Err(status.to_string()) }
            });
        }
        write(&cluster.http(2), 100 + round * 10..110 + round * 10, &mut acked);
        cluster.start_node(1);
        cluster.wait_all_ready();
        let after = cluster.status(1)["node"]["generation"].as_u64().expect("the status has a boot generation");
        assert_eq!(after, before + 1, "every start increments the boot generation");
        assert_all_readable(&cluster.http(1), &acked);
        // n2 takes part in replication again, so writes reach all three replicas.
        cluster.wait_all_writable();
    }
}

/// The number of concurrent writers, enough for every group commit to contain several writes.
const WRITERS: usize = 32;
/// The number of acknowledged writes after which the nodes are killed.
const WRITES_BEFORE_KILL: usize = 600;

/// Writes distinct items sequentially until `stop` is set, and returns the acknowledged writes.
async fn write_until(client: Client, writer: usize, stop: &AtomicBool, count: &AtomicUsize) -> Acknowledged {
    let mut acked = Acknowledged::new();
    for turn in (0..u64::MAX).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let (key, value) = (format!("writer {writer} turn {turn}"), format!("{writer} {turn} {}", "x".repeat(300)));
        let address = Address::new(TABLE.into(), Bytes::from(key.clone()), "".into()).expect("the address is valid");
        let put = client.put(address, value.clone()).timeout(Duration::from_secs(1)).send();
        if put.await.is_ok() {
            acked.insert(key, value);
            count.fetch_add(1, Ordering::Relaxed);
        }
    }
    acked
}

#[test]
#[ignore = "system"]
fn acknowledged_writes_survive_a_crash_of_all_nodes() {
    let mut cluster = TestCluster::start(ClusterOptions::DURABLE);
    let runtime = runtime();
    let client = cluster.client(&runtime);
    let (stop, count): (&AtomicBool, &AtomicUsize) = (Box::leak(Box::default()), Box::leak(Box::default()));
    let mut acked = Acknowledged::new();
    // The second round crashes nodes whose data has already been recovered once.
    for round in 0..2 {
        stop.store(false, Ordering::Relaxed);
        count.store(0, Ordering::Relaxed);
        let mut writers = JoinSet::new();
        for writer in 0..WRITERS {
            let client = client.clone();
            writers.spawn_on(write_until(client, round * WRITERS + writer, stop, count), runtime.handle());
        }
        poll("writes are acknowledged", || count.load(Ordering::Relaxed)).until(|count| *count >= WRITES_BEFORE_KILL);
        cluster.crash_all();
        stop.store(true, Ordering::Relaxed);
        let before = acked.len();
        acked.extend(runtime.block_on(writers.join_all()).into_iter().flatten());
        let new = acked.len() - before;
        assert!(new > 200, "too few writes were acknowledged before the kill: {new}");
        println!("round {round}: {new} acknowledged before kill -9 of all three nodes");
        (0..NAMES.len()).for_each(|node| cluster.start_node(node));
        cluster.wait_all_ready();
        for http in cluster.http_clients() {
            assert_all_readable(&http, &acked);
        }
    }
}

/// The acknowledgments and errors that an HTTP writer received while its node shut down.
#[derive(Debug, Default)]
struct WriterOutcome {
    acked: Acknowledged,
    rejected: Vec<String>,
    disconnected: Vec<String>,
}

/// Writes through one node until the connection to its HTTP listener fails.
fn put_until_closed(http: &HttpClient, writer: usize) -> WriterOutcome {
    let mut outcome = WriterOutcome::default();
    for turn in 0.. {
        let (key, value) = (format!("writer {writer} turn {turn}"), format!("value {writer} {turn}"));
        match http.try_request("PUT", &item_path(TABLE, &key), &[], value.as_bytes()) {
            Ok(response) if response.status == 200 => drop(outcome.acked.insert(key, value)),
            Ok(response) => {
                let error = &response.json()["error"];
                assert!(error["code"].is_string() && error["retryable"] == true, "not a retryable error: {response}");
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
#[ignore = "system"]
fn sigterm_completes_in_flight_requests_and_exits_cleanly() {
    let mut cluster = TestCluster::start(ClusterOptions::DURABLE);
    let http = cluster.http(0);
    let outcome: Vec<WriterOutcome> = thread::scope(|scope| {
        let writers: Vec<_> = (0..4)
            .map(|writer| {
                scope.spawn({
                    let http = &http;
                    move || put_until_closed(&HttpClient::new(http.address).with_token(Some(TOKEN)), writer)
                })
            })
            .collect();
        http.wait_for_metric("quorate_requests_total", |puts| puts >= 200.0);
        cluster.nodes[0].signal(Signal::TERM);
        writers.into_iter().map(|writer| writer.join().expect("a writer thread panicked")).collect()
    });
    let status = cluster.nodes[0].wait();
    assert_eq!(status.code(), Some(0), "expected a clean exit after SIGTERM: {status}; {outcome:?}");
    let log = cluster.nodes[0].log();
    assert!(log.contains("stopped"), "{log}");
    assert!(!log.contains("panicked"), "{log}");
    let acked: Acknowledged = outcome.iter().flat_map(|outcome| outcome.acked.clone()).collect();
    println!(
        "{} acknowledged; rejected {:?}",
        acked.len(),
        outcome.iter().map(|outcome| &outcome.rejected).collect::<Vec<_>>()
    );
    // After SIGTERM, a connection is refused or closed between requests, never in the middle of one.
    for error in outcome.iter().flat_map(|outcome| &outcome.disconnected) {
        let is_between = ["refused", "closed", "reset", "broken pipe", "disconnected"]
            .iter()
            .any(|needle| error.to_lowercase().contains(needle));
        assert!(is_between, "{error}");
    }
    // Every acknowledged write is readable through the other nodes, and through n1 after its restart.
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
fn node_with_a_lost_disk_is_restored_without_hiding_writes() {
    let mut cluster = TestCluster::start(ClusterOptions::DURABLE);
    let mut acked = Acknowledged::new();
    write(&cluster.http(0), 0..20, &mut acked);
    // These writes reach only n1 and n3. After n3 loses its disk, a read that counted its "not found" would be wrong.
    cluster.nodes[1].kill();
    write(&cluster.http(0), 20..60, &mut acked);
    cluster.start_node(1);
    cluster.wait_all_ready();

    cluster.kill_and_wipe(2);
    cluster.start_node(2);
    assert_eq!(cluster.status(2)["node"]["role"], "waiting");
    cluster.http(2).get("/readyz").expect_error(503, "not_ready", &["quorate cluster create"]);
    cluster.http(2).get(&item_path(TABLE, "key 0")).expect_error(503, "uninitialized", &["/readyz"]);

    // Repeating `cluster create` makes n3 a member again, with the same layout.
    let layout = cluster.status(0)["layout"].clone();
    cluster.create().expect_code(0).expect_stdout(&["joined"]);
    assert_eq!(cluster.status(2)["layout"], layout);
    cluster.wait_connected(&[0, 1, 2]);
    // n3 counts toward read quorums only after anti-entropy has restored its data from the other owners.
    cluster.wait_for_status(2, "n3 is restored", |status| status["node"]["unverified"] == false);
    for http in cluster.http_clients() {
        assert_all_readable(&http, &acked);
    }
    // The writes that reached only n1 and n3 are now on n2 and n3, so they are readable without n1.
    cluster.nodes[0].kill();
    for node in [1, 2] {
        assert_all_readable(&cluster.http(node), &acked);
    }
    // n3 remains verified after a restart.
    cluster.start_node(0);
    cluster.kill_and_restart(2);
    cluster.wait_all_ready();
    cluster.wait_all_writable();
    let log = cluster.nodes[2].log();
    assert!(!log.contains("older copy") && !log.contains("may have lost acknowledged writes"), "{log}");
    for http in cluster.http_clients() {
        assert_all_readable(&http, &acked);
    }
}

/// A process with a new disk cannot reset the connections of its killed predecessor. Regression test: the other members
/// rejected the new process as a duplicate and kept using the old connections until the 12 s idle timeout.
#[test]
#[ignore = "system"]
fn node_with_a_new_disk_connects_before_old_connections_time_out() {
    let mut cluster = TestCluster::start(ClusterOptions::MULTI_SHARD);
    let killed = Instant::now();
    cluster.kill_and_wipe(2);
    cluster.start_node(2);
    cluster.create().expect_code(0);
    let started = killed.elapsed();
    cluster.wait_all_ready();
    cluster.wait_all_writable();
    println!("rejoined after {started:?}, fully connected after {:?}", killed.elapsed());
    for node in [0, 1] {
        let log = cluster.nodes[node].log();
        let timed_out = log.contains("no packets from the peer");
        // If the restart alone took much of the idle timeout, a timeout proves nothing.
        assert!(
            !timed_out || started > IDLE_TIMEOUT / 2,
            "rejoined after {started:?}, but a connection timed out:\n{log}"
        );
    }
}
