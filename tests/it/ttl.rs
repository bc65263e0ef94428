//! Tests of value expiry through every API, on a cluster of three processes.

use std::time::Duration;

use quorate_client::{Edit, Ttl};
use quorate_protocol::types::WallTime;
use serde_json::{Value as Json, json};

use crate::clock_skew::start_later;
use crate::support::{ClusterOptions, Process, TestCluster, address, item_path, path_string, runtime};
use crate::wait_for_slowly;

/// The number of seconds by which the test advances the wall clocks of all nodes.
const CLOCK_ADVANCE_SECS: i64 = 2 * 3_600;
/// The number of values that expire when the clocks advance.
const EXPIRING_VALUES: usize = 5;

/// An expired value disappears from gets, ranges, key listings and exports, and eventually from every disk. A value
/// without a TTL remains.
#[test]
#[ignore = "system"]
fn expired_value_is_hidden_and_then_purged_from_every_replica() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    let run = |arguments: &[&str]| cluster.quorate().args(arguments).run();
    run(&["put", "by cli", "a", "--ttl", "1h", "-w", "3"]).expect_code(0);
    run(&["put", "stays", "b", "-w", "3"]).expect_code(0);
    let output = run(&["get", "by cli"]).expect_code(0);
    assert!(output.text() == "a" && output.stderr.is_empty(), "{output}");
    let json: Json =
        serde_json::from_str(&run(&["get", "by cli", "--json"]).expect_code(0).text()).expect("invalid JSON");
    let expiry = json["versions"][0]["expires_at"].as_str().expect("expected a timestamp").to_owned();
    run(&["key", "inspect", "by cli"]).expect_code(0).expect_stdout(&["value, expires in 59m"]);

    // Set a TTL through an HTTP put, an HTTP batch and the Rust client.
    let http = cluster.http(1);
    http.put(&format!("{}?ttl_ms=3600000&w=3", item_path("default", "by http")), None, b"c").expect(200);
    assert!(http.get(&item_path("default", "by http")).expect(200).header("quorate-expires").is_some());
    let put = json!([{"put": {"table": "default", "key": "by batch", "value": "eA==", "ttl_ms": 3_600_000, "w": 3}}]);
    http.request("POST", "/v1/batch", &[], put.to_string().as_bytes()).expect(200);
    let runtime = runtime();
    let client = cluster.client(&runtime);
    let put = client.put(address("default", "in rust"), "e").ttl(Duration::from_secs(3_600)).w(3).send();
    runtime.block_on(put).expect("the request failed");
    let read = runtime.block_on(client.get(address("default", "in rust")).send()).expect("the request failed");
    assert!(read.single().and_then(|value| value.expires_at) > Some(WallTime::from_millis(0)));

    // An export includes the expiry time, and an import preserves it.
    let lines = run(&["export"]).expect_code(0).text();
    let line_of = |key: &str| lines.lines().find(|line| line.contains(key)).expect("the item was exported").to_owned();
    assert!(line_of("by cli").contains(&expiry) && line_of("stays").contains(r#""expires_at":null"#), "{lines}");
    let (file, old) = (cluster.path("ends.jsonl"), r#"{"key":"old","value":"x","expires_at":"2020-01-01T00:00:00Z"}"#);
    std::fs::write(&file, format!("{}\n{old}\n", line_of("by cli").replace("by cli", "imported")))
        .expect("failed to write the file");
    let imported = run(&["import", &path_string(&file)]).expect_code(0);
    assert!(imported.stderr.contains("1 stored") && imported.to_string().contains("1 expired"));
    let json: Json =
        serde_json::from_str(&run(&["get", "imported", "--json"]).expect_code(0).text()).expect("invalid JSON");
    assert_eq!(json["versions"][0]["expires_at"], expiry.as_str());

    cluster.as_admin("cluster set purge_after=3s --allow-repeated-writes").expect_code(0);
    cluster.nodes.iter_mut().for_each(Process::kill);
    start_later(&mut cluster, CLOCK_ADVANCE_SECS);
    let run = |arguments: &[&str]| cluster.quorate().args(arguments).run();
    for key in ["by cli", "by http", "by batch", "in rust", "imported"] {
        run(&["get", key]).expect_code(4);
        cluster.http(0).get(&item_path("default", key)).expect_error(404, "not_found", &[]);
        run(&["range", key]).expect_code(4);
    }
    assert_eq!(run(&["keys"]).expect_code(0).text().trim(), "stays");
    assert_eq!(run(&["export"]).expect_code(0).item_lines().len(), 1);
    // The client's clock is two hours behind the cluster's, which must not shorten the TTL.
    run(&["put", "late", "x", "--ttl", "1h"]).expect_code(0);
    assert_eq!(run(&["get", "late"]).expect_code(0).text(), "x");

    wait_for_slowly("all three owners have purged the expired values", || {
        let expired = cluster.total("quorate_values_expired_total");
        let purged = cluster.total("quorate_tombstones_purged_total");
        let done = expired >= EXPIRING_VALUES as f64 && purged >= 3.0 * EXPIRING_VALUES as f64;
        if done { Ok(()) } else { Err(format!("{expired} expired, {purged} purged")) }
    });
    assert_eq!(run(&["get", "stays"]).expect_code(0).text(), "b");
}

/// The table `sessions` has a default TTL, which must neither replace a kept expiry nor end a permanent item.
#[test]
#[ignore = "system"]
fn updates_keep_the_expiry_and_a_touch_changes_only_that() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let http = cluster.http(1);
    let send = |method: &str, target: &str, body: &str| http.request(method, target, &[], body.as_bytes());
    let versions = |table: &str, key: &str, field: &str| -> Vec<Json> {
        let read = cluster.as_app(&format!("get {key} --table {table} --strict --json")).json();
        read["versions"].as_array().expect("expected a list").iter().map(|version| version[field].clone()).collect()
    };
    let expiry = |table: &str, key: &str| versions(table, key, "expires_at");
    let runtime = runtime();
    let client = cluster.client(&runtime);
    send("PUT", "/v1/tables/sessions", r#"{"ttl_ms": 3600000}"#).expect(200);

    for ttl in ["10d", "never"] {
        cluster.as_app(&format!("record put ann user=ann --table sessions --ttl {ttl}")).expect_code(0);
        cluster.as_app(&format!("put ann a --table tokens.cas --ttl {ttl}")).expect_code(0);
        let before = [expiry("sessions", "ann"), expiry("tokens.cas", "ann")];
        assert_eq!(before[0][0].is_null(), ttl == "never");
        cluster.as_app("record set ann seen:=1 --table sessions").expect_code(0);
        send("PATCH", "/v1/record/sessions/ann", r#"{"remove": ["seen"]}"#).expect(200);
        let batch = json!([{"update_record": {"table": "sessions", "key": "ann", "set": {"seen": 2}}}]);
        assert!(send("POST", "/v1/batch", &batch.to_string()).json()[0]["stored"].is_object());
        let update = client.update(address("tokens.cas", "ann"), |_| Edit::Put("b".into()));
        runtime.block_on(update).expect("the request failed");
        assert_eq!([expiry("sessions", "ann"), expiry("tokens.cas", "ann")], before);
    }

    cluster.as_app("put bob a --table sessions").expect_code(0);
    cluster.as_app("put bob b --table sessions --sibling --ttl 10d").expect_code(0);
    let end = expiry("sessions", "bob").into_iter().max_by_key(Json::to_string).expect("the item exists");
    let end_text = end.as_str().expect("expected a timestamp");
    for (table, key, count) in [("sessions", "ann", 1), ("sessions", "bob", 2), ("tokens.cas", "ann", 1)] {
        let values = versions(table, key, "value");
        let touched = send("PATCH", &format!("/v1/kv/{table}/{key}?expires_at={end_text}"), "").expect(200);
        assert_eq!(touched.json(), json!({"touched": count}));
        assert_eq!(expiry(table, key), vec![end.clone(); count]);
        cluster.as_app(&format!("touch {key} --table {table} --ttl never")).expect_code(0);
        assert_eq!(expiry(table, key), vec![Json::Null; count]);
        let batch = json!([{"touch": {"table": table, "key": key, "ttl_ms": 3_600_000}}]);
        assert_eq!(send("POST", "/v1/batch", &batch.to_string()).json(), json!([{"touched": count}]));
        assert!(expiry(table, key).iter().all(Json::is_string));
        assert_eq!(versions(table, key, "value"), values);

        cluster.as_app(&format!("delete {key} --table {table}")).expect_code(0);
        let touch = client.touch(address(table, key), Ttl::Forever).send();
        assert_eq!(runtime.block_on(touch).expect("the request failed"), 0);
        send("PATCH", &format!("/v1/kv/{table}/{key}?ttl_ms=1000"), "").expect_error(404, "not_found", &[]);
        cluster.as_app(&format!("touch {key} --table {table} --ttl 1h")).expect_code(4);
    }
}
