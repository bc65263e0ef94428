//! Two of five nodes die without a word: writes go on with stand-ins, and what they keep gets home.

use std::collections::BTreeMap;

use crate::support::cluster::{ClusterOptions, TestCluster};
use crate::support::http::{HttpClient, item_path};
use crate::wait_for;

const TABLE: &str = "stood-for";

/// A number of a node, without labels.
fn metric_value(http: &HttpClient, name: &str) -> Option<f64> {
    let page = http.get("/metrics").expect(200);
    let page = String::from_utf8_lossy(&page.body).into_owned();
    page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

fn sum(cluster: &TestCluster, nodes: &[usize], name: &str) -> f64 {
    nodes.iter().map(|node| metric_value(&cluster.http(*node), name).expect("a number that each node has")).sum()
}

/// What n1 believes of n2 to n5.
fn member_states(cluster: &TestCluster) -> [String; 4] {
    let status = cluster.status(0);
    let members = status["nodes"].as_array().cloned().unwrap_or_default();
    ["n2", "n3", "n4", "n5"].map(|name| {
        let member = members.iter().find(|member| member["name"] == name);
        member.and_then(|member| member["standing"].as_str()).unwrap_or("unknown").to_owned()
    })
}

fn write(http: &HttpClient, keys: std::ops::Range<usize>, acked: &mut BTreeMap<String, String>) {
    for key in keys {
        let (key, value) = (format!("key {key}"), format!("value {key} by {}", http.address));
        http.put(&item_path(TABLE, &key), None, value.as_bytes()).expect(200);
        acked.insert(key, value);
    }
}

#[test]
fn writes_go_on_without_two_of_five_and_every_copy_gets_home() {
    let mut cluster = TestCluster::start(ClusterOptions::FIVE_NODES);
    let mut acked = BTreeMap::new();
    write(&cluster.http(0), 0..50, &mut acked);
    assert!(metric_value(&cluster.http(0), "quorate_hints_pending").is_some_and(|pending| pending == 0.0));

    // Both owners of W = 2 may be gone: every one of these needs at most a stand-in, and none may fail.
    cluster.nodes[3].kill();
    cluster.nodes[4].kill();
    for node in [0, 1, 2] {
        write(&cluster.http(node), 100 + node * 100..160 + node * 100, &mut acked);
    }
    let stored = sum(&cluster, &[0, 1, 2], "quorate_hints_stored_total");
    assert!(stored > 0.0, "partitions with two owners among the dead need hints");
    wait_for("the members agree that two of them do not answer", || {
        let found = member_states(&cluster);
        if found == ["alive", "alive", "unreachable", "unreachable"] { Ok(()) } else { Err(format!("{found:?}")) }
    });
    // A strict write to such a partition fails, and says what it left behind. An overwrite, or an attempt that
    // was first forwarded to a dead owner, would fail at its pre-read and leave nothing.
    let strict = (0..40).map(|key| {
        let target = format!("{}?quorum=strict&beside=true&timeout_ms=700", item_path(TABLE, &format!("strict {key}")));
        cluster.http(0).put(&target, None, b"strict")
    });
    let rejected: Vec<_> = strict.filter(|response| response.status != 200).collect();
    // 504: the owner that was asked first is one of the dead, and the time was over before another could say more.
    assert!(rejected.iter().all(|response| matches!(response.status, 503 | 504)), "{rejected:?}");
    let honest = rejected
        .iter()
        .filter(|response| response.status == 503)
        .map(|response| response.json()["error"]["stored"].clone());
    let hinted = honest.filter(|stored| stored["fallbacks"].as_u64() >= Some(1) && stored["primaries"] == 1);
    assert!(hinted.count() > 0, "hints do not count for a strict write, and are there: {rejected:?}");

    wait_for("the other two agree", || {
        let member_count = sum(&cluster, &[0, 1, 2], "quorate_members{state=\"unreachable\"}");
        if member_count > 5.0 { Ok(()) } else { Err(format!("{member_count} of 6")) }
    });

    cluster.start_node(3);
    cluster.start_node(4);
    cluster.wait_all_ready();
    wait_for("a restart is newer than all that was said before", || {
        let found = member_states(&cluster);
        if found == ["alive"; 4] { Ok(()) } else { Err(format!("{found:?}")) }
    });
    wait_for("all hints are at home", || {
        let pending = sum(&cluster, &[0, 1, 2, 3, 4], "quorate_hints_pending");
        if pending == 0.0 { Ok(()) } else { Err(format!("{pending} hints")) }
    });
    let delivered = sum(&cluster, &[0, 1, 2], "quorate_hints_delivered_total");
    assert!(delivered > 0.0, "they went home");
    // Those that nobody stood in for, because the owner was only silent, come by exchanges: all three copies of every
    // item answer, and agree.
    wait_for("all copies agree", || {
        for (key, value) in &acked {
            let target = format!("{}?quorum=strict&r=3&timeout_ms=1000", item_path(TABLE, key));
            let response = cluster.http(4).get(&target);
            let right = response.status == 200 && response.body == value.as_bytes();
            if !right {
                return Err(format!("{key}: {response}"));
            }
        }
        Ok(())
    });
    let restarted = [3, 4].map(|node| cluster.http(node));
    wait_for("the restarted nodes know that they agree with all others", || {
        let ages: Vec<_> = restarted.iter().map(|http| metric_value(http, "quorate_in_sync_age_seconds")).collect();
        if ages.iter().all(Option::is_some) { Ok(()) } else { Err(format!("{ages:?}")) }
    });
}

/// A backup that may lack acknowledged writes must not pass for a whole one.
#[test]
fn export_goes_on_without_a_node_and_warns_of_what_stand_ins_keep() {
    let mut cluster = TestCluster::start(ClusterOptions::FIVE_NODES);
    cluster.nodes[4].kill();
    wait_for("somebody has stood in", || {
        write(&cluster.http(0), 0..50, &mut BTreeMap::new());
        let output = cluster.quorate().args(["export"]).run().expect_code(0);
        let is_complete = output.item_lines().len() == 50;
        if is_complete && output.stderr.contains("warning: stand-ins kept") { Ok(()) } else { Err(output.stderr) }
    });
}
