//! Wrong clocks, in a table that keeps the last write.

use std::process::Command;
use std::time::SystemTime;

use crate::support::cluster::{Cluster, Shape, text_of};
use crate::support::http::item;
use crate::until;

const TABLE: &str = "latest";
/// Seconds; far beyond the five minutes that a clock may be off.
const AHEAD: i64 = 3_600;

/// From its next start on a node's wall clock is so many seconds ahead.
pub(crate) fn set_clock(cluster: &mut Cluster, node: usize, ahead: i64) {
    let shim = cluster.path("wall_clock.so");
    if !shim.exists() {
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/wall_clock.c");
        let built = Command::new("cc").args(["-shared", "-fPIC", "-o", &text_of(&shim), source, "-ldl"]).output();
        let built = built.unwrap_or_else(|error| panic!("cc is needed for a wrong clock: {error}"));
        assert!(built.status.success(), "{built:?}");
    }
    cluster.nodes[node].set_variable("LD_PRELOAD", text_of(&shim));
    cluster.nodes[node].set_variable("WALL_CLOCK_AHEAD", ahead.to_string());
}

/// A cluster with a table that keeps the last write, and these clocks.
fn with_clocks(ahead: [i64; 3]) -> Cluster {
    let mut cluster = Cluster::prepare(Shape::SMALL);
    for (node, ahead) in ahead.into_iter().enumerate() {
        set_clock(&mut cluster, node, ahead);
        cluster.start_node(node);
    }
    cluster.create_with(&["--table", &format!("{TABLE}=lww")]).expect_code(0);
    cluster.all_connected();
    cluster
}

/// What nodes say of their own clocks, in seconds.
fn errors(cluster: &Cluster) -> [i64; 3] {
    [0, 1, 2].map(|node| {
        let status = cluster.status(node);
        let error = status["node"]["clock_error_ms"].as_i64();
        error.unwrap_or_else(|| panic!("no clock_error_ms in {status}")) / 1_000
    })
}

/// Waits until each node finds its own clock so far off, give or take a few seconds.
fn until_off(cluster: &Cluster, expected: [i64; 3]) {
    until("each node knows whether its clock is right", || {
        let found = errors(cluster);
        let near = found.iter().zip(expected).all(|(found, expected)| (found - expected).abs() < 30);
        if near { Ok(()) } else { Err(format!("{found:?}, not {expected:?}")) }
    });
}

/// Stops all nodes, and starts them with right clocks.
fn correct_clocks(cluster: &mut Cluster) {
    for node in 0..3 {
        cluster.nodes[node].kill();
        set_clock(cluster, node, 0);
        cluster.start_node(node);
    }
    cluster.all_connected();
}

/// Two of three clocks were an hour ahead, so nobody could know. Then they are corrected, and for an hour nobody could
/// write over what had been written, nor delete it: 409, "correct the clocks", which were right.
#[test]
fn what_a_wrong_clock_has_stamped_stays_writable_and_deletable() {
    let mut cluster = with_clocks([AHEAD, AHEAD, 0]);
    let keys: Vec<String> = (0..12).map(|key| format!("key {key}")).collect();
    for key in &keys {
        cluster.door(0).put(&format!("{}?w=3", item(TABLE, key)), None, b"of the future").expect(200);
    }
    correct_clocks(&mut cluster);
    until_off(&cluster, [0, 0, 0]);
    let shows = |key: &str, value: &[u8]| {
        for door in cluster.doors() {
            let answer = door.get(&item(TABLE, key)).expect(200);
            assert_eq!(String::from_utf8_lossy(&answer.body), String::from_utf8_lossy(value), "{key}: {answer}");
        }
    };
    for (at, key) in keys.iter().enumerate() {
        // All three have each write before the next one comes.
        let target = format!("{}?w=3", item(TABLE, key));
        let read = item(TABLE, key);
        shows(key, b"of the future");
        // With a context and without, at every node: the later write is the one that stays.
        let seen = cluster.door(at % 3).get(&read).context();
        cluster.door((at + 1) % 3).put(&target, Some(&seen), b"seen").expect(200);
        shows(key, b"seen");
        cluster.door((at + 2) % 3).put(&target, None, b"unseen").expect(200);
        shows(key, b"unseen");
        let row = [key.as_str(), "--table", TABLE];
        cluster.quorate().args(["put", key, "by hand", "--table", TABLE, "-w", "3"]).run().expect_code(0);
        shows(key, b"by hand");
        cluster.quorate().args(["delete"]).args(row).run().expect_code(0);
        cluster.quorate().args(["get"]).args(row).run().expect_code(4);
        cluster.door(at % 3).put(&target, None, b"again").expect(200);
        shows(key, b"again");
        cluster.door(at % 3).ask("DELETE", &target, &[], &[]).expect(200);
        cluster.door((at + 1) % 3).get(&read).expect(404);
    }
}

/// One of three clocks is an hour ahead: everybody's writes go on, none of them is stamped by it, and whoever looks is
/// told which clock it is.
#[test]
fn node_with_a_wrong_clock_stamps_no_write_and_is_named() {
    let mut cluster = with_clocks([0, AHEAD, 0]);
    until_off(&cluster, [0, AHEAD, 0]);
    cluster.nodes[1].says("the clock of this node is not that of most members");
    for key in 0..12 {
        let target = item(TABLE, &format!("key {key}"));
        // Through the door of the wrong node, whoever owns the item first.
        cluster.door(1).put(&target, None, b"1").expect(200);
        let json = cluster.door(0).ask("GET", &target, &[("accept", "application/json")], &[]).expect(200).json();
        let written = json["versions"][0]["written_at"].as_str().expect("a time");
        let stamp = humantime::parse_rfc3339(written).expect("a time as RFC 3339 writes it");
        let ahead = stamp.duration_since(SystemTime::now()).unwrap_or_default();
        assert!(ahead.as_secs() < 60, "key {key} was written at {written}, {ahead:?} from now");
    }
    let status = cluster.quorate().args(["status"]).run().expect_code(0);
    // An hour, less half of a round trip perhaps.
    let named = |ahead: &str| format!("the clock of n2 is {ahead} ahead of those of most members");
    assert!(["59m", "1h"].iter().any(|ahead| status.text().contains(&named(ahead))), "{status}");
    assert!((cluster.door(1).metric("quorate_clock_error_seconds") - AHEAD as f64).abs() < 30.0);
    assert!(cluster.door(0).metric("quorate_clock_error_seconds").abs() < 30.0);

    // Where it is the only one left to ask, it says what is wrong with it. W = 1, so that only the stamp is missing.
    cluster.nodes[0].kill();
    cluster.nodes[2].kill();
    let target = format!("{}?w=1&timeout_ms=2000", item(TABLE, "alone"));
    until("it says what is wrong with it", || {
        let answer = cluster.door(1).put(&target, None, b"1");
        let told = answer.status == 503 && answer.json()["error"]["code"] == "unreadable";
        if told { Ok(answer.refuses(503, "unreadable", &["clock of n2", "correct"])) } else { Err(answer.to_string()) }
    });
    // Other tables order nothing by it.
    cluster.door(1).put(&format!("{}?w=1", item("t", "alone")), None, b"1").expect(200);
}
