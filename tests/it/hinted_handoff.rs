//! Hinted handoff: writes succeed on fallback nodes while two of five nodes are down, and the hints are delivered when
//! those nodes return. A cluster without fallback nodes uses key hints.

use std::collections::BTreeMap;

use crate::support::acknowledged::{TABLE, write};
use crate::support::{ClusterOptions, HttpClient, TestCluster, item_path};
use crate::{poll, wait_for, wait_for_slowly};

/// Returns the value of the metric series `name`, which must include any labels.
fn metric_value(http: &HttpClient, name: &str) -> Option<f64> {
    let page = http.get("/metrics").expect(200).text();
    page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

fn sum(cluster: &TestCluster, nodes: &[usize], name: &str) -> f64 {
    nodes.iter().map(|node| metric_value(&cluster.http(*node), name).expect("every node exports the metric")).sum()
}

/// Returns the member states of n2 to n5 as seen by n1.
fn member_states(cluster: &TestCluster) -> [String; 4] {
    let status = cluster.status(0);
    let members = status["nodes"].as_array().cloned().unwrap_or_default();
    ["n2", "n3", "n4", "n5"].map(|name| {
        let member = members.iter().find(|member| member["name"] == name);
        member.and_then(|member| member["liveness"].as_str()).unwrap_or("unknown").to_owned()
    })
}

#[test]
#[ignore = "system"]
fn writes_survive_two_crashes_and_all_hints_are_delivered() {
    let mut cluster = TestCluster::start(ClusterOptions::FIVE_NODES);
    let mut acked = BTreeMap::new();
    write(&cluster.http(0), 0..50, &mut acked);
    assert!(cluster.http(0).metric("quorate_hints_pending") == 0.0);

    // Some partitions lose two of three owners. One fallback then completes W = 2, so no write may fail.
    cluster.nodes[3].kill();
    cluster.nodes[4].kill();
    for node in [0, 1, 2] {
        write(&cluster.http(node), 100 + node * 100..160 + node * 100, &mut acked);
    }
    let stored = sum(&cluster, &[0, 1, 2], "quorate_hints_stored_total");
    assert!(stored > 0.0, "partitions with two crashed owners need hints");
    wait_for("n1 reports n4 and n5 as unreachable", || {
        let found = member_states(&cluster);
        if found == ["alive", "alive", "unreachable", "unreachable"] { Ok(()) } else { Err(format!("{found:?}")) }
    });
    // A strict write to such a partition fails and reports the copies that it stored. An overwrite, or an attempt that
    // was first forwarded to a crashed owner, would fail at its pre-read and store nothing.
    let strict = (0..40).map(|key| {
        let target =
            format!("{}?quorum=strict&sibling=true&timeout_ms=700", item_path(TABLE, &format!("strict {key}")));
        cluster.http(0).put(&target, None, b"strict")
    });
    let rejected: Vec<_> = strict.filter(|response| response.status != 200).collect();
    // 504 means that the request was forwarded to a crashed owner and timed out before another owner could reply.
    assert!(rejected.iter().all(|response| matches!(response.status, 503 | 504)), "{rejected:?}");
    let stored_copies = rejected
        .iter()
        .filter(|response| response.status == 503)
        .map(|response| response.json()["error"]["stored"].clone());
    let hinted = stored_copies.filter(|stored| stored["fallbacks"].as_u64() >= Some(1) && stored["primaries"] == 1);
    assert!(hinted.count() > 0, "a strict write must store hints without counting them: {rejected:?}");

    wait_for("n2 and n3 also report two unreachable members", || {
        let member_count = sum(&cluster, &[0, 1, 2], "quorate_members{state=\"unreachable\"}");
        if member_count > 5.0 { Ok(()) } else { Err(format!("{member_count} of 6")) }
    });

    cluster.start_node(3);
    cluster.start_node(4);
    cluster.wait_all_ready();
    wait_for("n1 reports the restarted nodes as alive", || {
        let found = member_states(&cluster);
        if found == ["alive"; 4] { Ok(()) } else { Err(format!("{found:?}")) }
    });
    poll("all hints are delivered", || cluster.total("quorate_hints_pending")).until(|pending| *pending == 0.0);
    let delivered = sum(&cluster, &[0, 1, 2], "quorate_hints_delivered_total");
    assert!(delivered > 0.0, "no hint was counted as delivered");
    // A write has no hint if it reached its quorum before the crash was detected, so anti-entropy delivers it.
    // Eventually a read of all three replicas returns every item.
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
    wait_for_slowly("the restarted nodes have repaired all their partitions", || {
        let ages: Vec<_> = restarted.iter().map(|http| metric_value(http, "quorate_repair_age_seconds")).collect();
        if ages.iter().all(Option::is_some) { Ok(()) } else { Err(format!("{ages:?}")) }
    });
}

#[test]
#[ignore = "system"]
fn key_hints_survive_a_crash_and_repair_a_restarted_node_without_anti_entropy() {
    let mut cluster = TestCluster::start(ClusterOptions::MULTI_SHARD);
    let wait_for_pending = |cluster: &TestCluster, expected: f64| {
        cluster
            .http(0)
            .wait_for_metric("quorate_hints_pending{kind=\"key\"}", |pending| pending.total_cmp(&expected).is_eq());
    };
    cluster.nodes[2].terminate();
    write(&cluster.http(0), 0..100, &mut BTreeMap::new());
    wait_for_pending(&cluster, 100.0);
    let export = cluster.as_app("export").expect_code(0);
    assert!(!export.stderr.contains("hint"), "{}", export.stderr);

    cluster.kill_and_restart(0);
    cluster.wait_ready(&[0, 1]);
    write(&cluster.http(0), 50..150, &mut BTreeMap::new());
    wait_for_pending(&cluster, 150.0);
    cluster.wait_for_status(0, "the status shows the key hints", |status| status["node"]["key_hints"] == 150);

    cluster.start_node(2);
    cluster.wait_all_ready();
    wait_for_pending(&cluster, 0.0);
    wait_for_slowly("n3 has compared all its partitions", || {
        metric_value(&cluster.http(2), "quorate_repair_age_seconds").ok_or_else(|| "no repair age".to_owned())
    });
    assert!(cluster.http(0).metric("quorate_key_hints_delivered_total") >= 150.0);
    let differences = sum(&cluster, &[0, 1, 2], "quorate_exchange_differences_total");
    assert!(differences == 0.0, "anti-entropy found {differences} differences");
}

/// An export that may be missing acknowledged writes must not look complete.
#[test]
fn export_with_a_node_down_warns_about_pending_hints() {
    let mut cluster = TestCluster::start(ClusterOptions::FIVE_NODES);
    cluster.nodes[4].kill();
    wait_for("the export warns about hints", || {
        write(&cluster.http(0), 0..50, &mut BTreeMap::new());
        let output = cluster.as_app("export").expect_code(0);
        let is_complete = output.item_lines().len() == 50;
        if is_complete && output.stderr.contains("warning: fallback nodes held") { Ok(()) } else { Err(output.stderr) }
    });
}
