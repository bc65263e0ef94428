//! Deletes and retries: late attempts, lost records, the purge horizon and stale data directories.

use std::fs;

use quorate_protocol::replica::KeyKind;
use serde_json::{Value as Json, json};

use crate::clock_skew::set_clock;
use crate::corruption::open_database;
use crate::disk_restore::copy;
use crate::support::{ClusterOptions, HttpResponse, ProxiedCluster, Signal, TestCluster};
use crate::{poll, wait_for};

const ITEM: &str = "/v1/kv/default/k";
const STRICT_ITEM: &str = "/v1/kv/default/k?quorum=strict";
/// Another item of the same key, and therefore of the same partition.
const NEIGHBOR: &str = "/v1/kv/default/k/neighbor";

/// Starts a cluster with few partitions, so that starts and purge epochs are cheap.
pub(crate) fn start(nodes: usize, purge_after: &str) -> TestCluster {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes, ..ClusterOptions::SMALL });
    cluster.set_purge_after(purge_after);
    (0..nodes).for_each(|node| set_clock(&mut cluster, node, 0));
    cluster.launch_with(&["--partitions", "4"]);
    cluster
}

/// Returns each owner's copy of [`ITEM`], in preference order.
fn copies(cluster: &TestCluster) -> Vec<Json> {
    let report = cluster.as_app("key inspect k --json").json();
    let replicas = report["replicas"].as_array().expect("replicas is an array");
    replicas.iter().filter(|replica| replica["role"] == "owner").cloned().collect()
}

/// Returns the indexes of the three owners of [`ITEM`], and that of another node.
fn owners_and_fallback(cluster: &TestCluster) -> ([usize; 3], usize) {
    let index = |copy: &Json| {
        (0..cluster.nodes.len()).find(|node| copy["name"] == format!("n{}", node + 1)).expect("the owner is a member")
    };
    let owners: Vec<usize> = copies(cluster).iter().map(index).collect();
    let fallback = (0..4).find(|node| !owners.contains(node)).expect("one of four nodes is not an owner");
    (owners.try_into().expect("an item has three owners"), fallback)
}

fn wait_for_copies(cluster: &TestCluster, what: &str, condition: impl Fn(&Json) -> bool) {
    wait_for(what, || {
        let copies = copies(cluster);
        let holds = copies.iter().all(|copy| copy["error"].is_null() && condition(copy));
        if holds { Ok(()) } else { Err(json!(copies).to_string()) }
    });
}

pub(crate) fn wait_until_purged(cluster: &TestCluster) {
    wait_for_copies(cluster, "no owner has a record", |copy| copy["versions"].is_null());
}

fn wait_until_zero(cluster: &TestCluster, node: usize, metric: &str) {
    cluster.http(node).wait_for_metric(metric, |value| value == 0.0);
}

/// Repeats a strict read of [`ITEM`] from `r` owners until the status is not 5xx, and returns that response.
fn read(cluster: &TestCluster, node: usize, r: usize) -> HttpResponse {
    poll("the owners reply", || cluster.http(node).get(&format!("{STRICT_ITEM}&r={r}")))
        .until(|response| response.status < 500)
}

/// Makes owners of [`ITEM`] forget its write IDs. Their clocks jump by 20 minutes, which is more than the recent-writes
/// log keeps, and then each write to the partition trims a few entries.
fn expire_recent_writes(cluster: &mut TestCluster, owners: &[usize]) {
    for node in owners {
        cluster.nodes[*node].signal(Signal::USR1);
    }
    for _ in 0..8 {
        cluster.http(owners[0]).put(&format!("{NEIGHBOR}?quorum=strict"), None, b"").expect(200);
    }
}

/// The first put is forwarded to an owner that does not reply, and then to another one. The first owner receives its
/// copy of the request after the second put, when the recent-writes logs no longer contain the write. A pause of that
/// owner has the same effect, but only if it reads its connections in a certain order.
#[test]
#[ignore = "system"]
fn forwarded_put_that_arrives_late_does_not_undo_a_newer_put() {
    let mut cluster = ProxiedCluster::start_with(|cluster| (0..5).for_each(|node| set_clock(cluster, node, 0)));
    let (owners @ [first, second, _], forwarder) = owners_and_fallback(&cluster);
    let http = cluster.http(forwarder);
    // The coordinator of an offer stores it only after a peer, and no put with W = 3 is offered.
    let probe = format!("{NEIGHBOR}?w=3");
    let wait_for_forwarding = || {
        poll("the first owner coordinates a forwarded put", || http.put(&probe, None, b"").json())
            .until(|reply| reply["stored"]["nodes"][0] == format!("n{}", first + 1));
    };
    wait_for_forwarding();

    cluster.proxy.cut_one_way(&ProxiedCluster::peers(&[forwarder]), &ProxiedCluster::peers(&[first]));
    http.put(&format!("{STRICT_ITEM}&w=3&timeout_ms=10000"), None, b"v1").expect(200);
    cluster.http(second).put(&format!("{STRICT_ITEM}&w=3"), None, b"v2").expect(200);
    expire_recent_writes(&mut cluster, &owners);
    cluster.proxy.heal();

    // The stream is ordered, so the late request arrives before this one.
    wait_for_forwarding();
    wait_until_zero(&cluster, first, "quorate_requests_in_flight");
    assert_eq!(read(&cluster, first, 3).expect(200).body, b"v2");
}

#[test]
#[ignore = "system"]
fn attempts_older_than_the_recent_writes_log_undo_no_delete_or_put() {
    let mut cluster = start(3, "1h");
    let write_id = [("quorate-write-id", "000000000000000000000000000000a1")];
    // The first attempt is stranded on n1.
    cluster.nodes[1].stop_cleanly();
    cluster.nodes[2].stop_cleanly();
    cluster.http(0).request("PUT", &format!("{ITEM}?w=1"), &write_id, b"old").expect(200);
    cluster.nodes[0].stop_cleanly();
    cluster.start_node(1);
    cluster.start_node(2);
    cluster.wait_ready(&[1, 2]);
    cluster.http(1).request("PUT", STRICT_ITEM, &write_id, b"old").expect(200);
    cluster.http(1).request("DELETE", STRICT_ITEM, &[], &[]).expect(200);

    expire_recent_writes(&mut cluster, &[1, 2]);
    set_clock(&mut cluster, 0, 20 * 60);
    cluster.start_node(0);
    cluster.wait_all_ready();
    read(&cluster, 0, 3).expect(404);

    cluster.http(1).put(&format!("{STRICT_ITEM}&w=3"), None, b"new").expect(200);
    cluster.http(1).request("PUT", STRICT_ITEM, &write_id, b"old").expect(200);
    assert_eq!(read(&cluster, 0, 3).expect(200).body, b"new");
}

#[test]
fn record_that_one_of_two_replicas_loses_is_restored() {
    let mut cluster = start(2, "1h");
    cluster.http(0).put(STRICT_ITEM, None, b"value").expect(200);
    cluster.nodes[0].kill();
    let (db, families) = open_database(&cluster.path("n1/rocksdb"));
    for name in families.iter().filter(|name| name.starts_with('p')) {
        let family = db.cf_handle(name).unwrap();
        db.delete_range_cf(&family, [KeyKind::Item as u8], [KeyKind::Item as u8 + 1]).unwrap();
    }
    drop(db);
    cluster.start_node(0);
    cluster.wait_all_ready();

    for node in 0..2 {
        assert_eq!(read(&cluster, node, 2).expect(200).body, b"value");
    }
    wait_for_copies(&cluster, "both owners have the value", |copy| copy["versions"][0]["tombstone"] == false);
}

#[test]
#[ignore = "system"]
fn i47_put_counts_a_hint_only_if_a_second_node_misses_the_owners_too() {
    let cluster = ProxiedCluster::start();
    let ([first, second, third], _) = owners_and_fallback(&cluster);
    let http = cluster.http(first);
    let majority = ProxiedCluster::peers(&[second, third]);
    cluster.proxy.cut(&ProxiedCluster::peers(&[first]), &majority);
    http.put(ITEM, None, b"refused").expect(503);

    let others: Vec<usize> = (0..5).filter(|node| ![second, third].contains(node)).collect();
    cluster.proxy.cut(&ProxiedCluster::peers(&others), &majority);
    let reply = poll("a put is acknowledged without a majority", || http.put(ITEM, None, b"hinted"))
        .until(|reply| reply.status == 200);
    assert_eq!(reply.json()["stored"]["primaries"], 1, "{reply}");
}

/// A fallback node overwrites its own writes, so the owners never see some of its dots.
#[test]
#[ignore = "system"]
fn purging_resumes_after_an_outage_of_all_owners() {
    let mut cluster = start(4, "1s");
    let (owners, fallback) = owners_and_fallback(&cluster);
    for node in owners {
        cluster.nodes[node].stop_cleanly();
    }
    let (http, mut context) = (cluster.http(fallback), None);
    for _ in 0..3 {
        context = Some(http.put(&format!("{NEIGHBOR}?w=1"), context.as_deref(), b"").expect(200).context());
    }
    http.put(&format!("{ITEM}?w=1"), None, b"value").expect(200);
    for node in owners {
        cluster.start_node(node);
    }
    cluster.wait_all_ready();
    wait_until_zero(&cluster, fallback, "quorate_hints_pending");
    read(&cluster, owners[0], 3).expect(200);
    cluster.http(owners[0]).request("DELETE", STRICT_ITEM, &[], &[]).expect(200);
    wait_until_purged(&cluster);
}

#[test]
#[ignore = "system"]
fn context_of_a_busy_key_shrinks_after_restarts() {
    let mut cluster = start(2, "1s");
    let write = |cluster: &TestCluster| {
        cluster.http(0).put(ITEM, None, b"value").expect(200);
        read(cluster, 0, 1).expect(200).context().len()
    };
    // Each process adds an entry. Up to six are kept without pruning, and the newest version may add a seventh.
    let mut lengths = vec![write(&cluster)];
    for _ in 0..8 {
        cluster.nodes[0].stop_cleanly();
        cluster.start_node(0);
        cluster.wait_all_ready();
        lengths.push(write(&cluster));
    }
    wait_for("the context shrinks while the key is written", || {
        let length = write(&cluster);
        if length <= lengths[6] { Ok(()) } else { Err(format!("{length} characters after {lengths:?}")) }
    });
}

#[test]
#[ignore = "system"]
fn stale_directory_stops_its_node_until_the_loss_is_accepted() {
    let mut cluster = start(3, "1s");
    cluster.http(0).put(&format!("{STRICT_ITEM}&w=3"), None, b"deleted").expect(200);
    cluster.nodes[2].stop_cleanly();
    copy(&cluster.path("n3"), &cluster.path("backup"));
    cluster.http(0).request("DELETE", STRICT_ITEM, &[], &[]).expect(200);
    cluster.start_node(2);
    wait_until_purged(&cluster);
    let status = cluster.as_app("status --verbose").expect_code(0).text();
    assert!(status.contains("s old (purge_after 1s)"), "{status}");

    cluster.nodes[2].stop_cleanly();
    fs::remove_dir_all(cluster.path("n3")).unwrap();
    copy(&cluster.path("backup"), &cluster.path("n3"));
    let assert_refused = |cluster: &mut TestCluster, advice: &str| {
        cluster.nodes[2].start();
        assert_eq!(cluster.nodes[2].wait().code(), Some(6));
        assert!(cluster.nodes[2].log().contains(advice), "no {advice:?} in the log of n3");
    };
    assert_refused(&mut cluster, "empty the directory");
    read(&cluster, 0, 2).expect(404);
    cluster.wait_for_status(0, "n3 holds the horizon back", |status| {
        status["node"]["purge"]["blocked_by"].to_string().contains("n3")
    });
    cluster.nodes[1].stop_cleanly();
    assert_refused(&mut cluster, "last copy of some items (unreachable or unverified: n2)");

    cluster.start_node(1);
    cluster.nodes[2].add_argument("--accept-loss");
    cluster.start_node(2);
    cluster.wait_all_ready();
    assert_eq!(read(&cluster, 2, 3).expect(200).body, b"deleted");
}

#[test]
#[ignore = "system"]
fn record_update_drops_removal_markers_below_the_horizon() {
    let cluster = start(3, "1s");
    let http = cluster.http(0);
    let update = |body: &str| http.request("PATCH", "/v1/record/default/k", &[], body.as_bytes()).expect(200);
    let has_marker = || String::from_utf8_lossy(&http.get(STRICT_ITEM).expect(200).body).contains("coupon");
    update(r#"{"set": {"bread": "1", "coupon": "1"}}"#);
    update(r#"{"remove": ["coupon"]}"#);
    assert!(has_marker());
    wait_for("an update drops the marker", || {
        update(r#"{"set": {"milk": "1"}}"#);
        if has_marker() { Err("the record still has the marker".to_owned()) } else { Ok(()) }
    });
    assert_eq!(http.get("/v1/record/default/k").expect(200).json()["attributes"], json!({"bread": "1", "milk": "1"}));
}
