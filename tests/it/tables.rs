//! Tests of creating, changing and dropping tables in a running cluster. A node that was down during a change must not
//! bring back old settings or items.

use std::thread;
use std::time::{Duration, SystemTime};

use quorate_client::AdminClient;
use quorate_protocol::ring::{TableSettings, Tables};
use quorate_protocol::types::ConflictPolicy;
use serde_json::{Value as Json, json};

use crate::support::{ClusterOptions, CommandOutput, TestCluster, address, item_path, runtime};
use crate::{DEADLINE, wait_for};

const TABLE: &str = "carts";

/// Runs `quorate table` as the administrator against the given node.
fn table(cluster: &TestCluster, node: usize, arguments: &[&str]) -> CommandOutput {
    let member = cluster.address(node).to_string();
    let admin = ["--member", &member, "--admin-dir", "certs", "--admin", "ops", "--timeout", "10s"];
    cluster.without_profile().arg("table").args(arguments).args(admin).run()
}

/// Returns one node's view of the table settings.
fn tables_on(cluster: &TestCluster, node: usize) -> Result<Tables, String> {
    let (credentials, address) = (cluster.credentials("app"), cluster.address(node));
    runtime().block_on(async {
        let control = AdminClient::connect(&credentials, address, DEADLINE).await.map_err(|error| error.to_string())?;
        control.tables().await.map_err(|error| error.to_string())
    })
}

/// Waits until all nodes have the same table settings, and returns them.
fn wait_for_agreement(cluster: &TestCluster) -> Tables {
    wait_for("all nodes have the same table settings", || {
        let views: Vec<Tables> = (0..3).map(|node| tables_on(cluster, node)).collect::<Result<_, _>>()?;
        if views.windows(2).all(|pair| pair[0] == pair[1]) { Ok(views[0].clone()) } else { Err(format!("{views:?}")) }
    })
}

/// Reads a key with a strict quorum of all three replicas.
fn read(cluster: &TestCluster, key: &str) -> CommandOutput {
    cluster.quorate().args(["get", key, "--table", TABLE, "--strict", "-r", "3", "--timeout", "30s"]).run()
}

fn put(cluster: &TestCluster, key: &str, value: &str, more: &[&str]) {
    cluster.quorate().args(["put", key, value, "--table", TABLE]).args(more).run().expect_code(0);
}

#[test]
#[ignore = "system"]
fn list_counts_each_item_once_despite_crashes() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    cluster.wait_all_writable();
    table(&cluster, 0, &["create", "empty"]).expect_code(0);
    for (name, key) in (0..40).map(|key| (TABLE, key)).chain([("deleted", 0)]) {
        cluster.http(0).put(&format!("{}?w=3", item_path(name, &key.to_string())), None, &[7; 1_000]).expect(200);
    }
    for name in [TABLE, "deleted"] {
        cluster.quorate().args(["delete", "0", "--table", name, "-w", "3"]).run().expect_code(0);
    }
    let listed = table(&cluster, 0, &["list", "--json"]).expect_code(0).json();
    let (tables, carts) = (listed["tables"].as_object().unwrap(), &listed["tables"][TABLE]);
    assert_eq!(tables.keys().collect::<Vec<_>>(), [TABLE, "empty", "probe"]);
    assert_eq!([&carts["items"], &carts["deleted_items"], &listed["missing_partitions"]], [39, 1, 0]);
    assert!((39_000..50_000).contains(&carts["bytes"].as_u64().unwrap()), "{carts}");

    // Only the counters that n1 recovers are left.
    cluster.kill_and_restart(0);
    cluster.wait_all_ready();
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    assert_eq!(table(&cluster, 0, &["list", "--json"]).expect_code(0).json()["tables"][TABLE], *carts);
    let text = table(&cluster, 0, &["list"]).expect_code(0).text();
    assert!(
        text.lines().any(|line| line.starts_with(TABLE) && line.contains(" 39 ") && line.contains("KiB")),
        "{text}"
    );
}

#[test]
#[ignore = "system"]
fn restarted_node_does_not_resurrect_settings_or_items() {
    let mut cluster = TestCluster::start(ClusterOptions::DURABLE);

    // Create the table while n3 is down.
    cluster.nodes[2].kill();
    let created = table(&cluster, 0, &["create", TABLE, "--ttl", "30d", "--versions", "3"]).expect_code(0).text();
    assert!(created.contains("conflicts siblings, ttl 30days, versions 3"), "{created}");
    assert!(created.contains("n3 did not respond and will receive the change"), "{created}");
    table(&cluster, 1, &["create", TABLE, "--conflicts", "lww"])
        .expect_code(1)
        .expect_stderr(&["already exists", "table set"]);
    cluster.start_node(2);
    cluster.wait_all_ready();
    let settings = TableSettings { ttl_ms: Some(30 * 86_400_000), versions: Some(3), ..TableSettings::default() };
    assert_eq!(wait_for_agreement(&cluster).settings(TABLE), settings);

    // Change the policy while n2, which has both siblings, is down.
    cluster.wait_all_writable();
    put(&cluster, "ann", "bread", &["-w", "3", "--strict"]);
    put(&cluster, "ann", "milk", &["-w", "3", "--strict", "--sibling"]);
    put(&cluster, "bob", "salt", &["-w", "3", "--strict"]);
    read(&cluster, "ann").expect_code(3);
    cluster.nodes[1].kill();
    let change = ["set", TABLE, "--conflicts", "lww"];
    let rejected = table(&cluster, 0, &change).expect_code(1);
    rejected.expect_stderr(&["2 items with 3 values", "discards 1 older value", "nothing was changed", "--yes"]);
    read_by_two(&cluster, "ann").expect_code(3);
    table(&cluster, 0, &[&change[..], &["--yes"]].concat())
        .expect_code(0)
        .expect_stderr(&["discarded the older siblings of 1 item\n"]);
    assert_eq!(read_by_two(&cluster, "ann").expect_code(0).text(), "milk");
    cluster.start_node(1);
    cluster.wait_all_ready();
    let settings = TableSettings { conflicts: ConflictPolicy::LastWriterWins, ..settings };
    assert_eq!(wait_for_agreement(&cluster).settings(TABLE), settings);
    cluster.wait_all_writable();
    assert_eq!(read(&cluster, "ann").expect_code(0).text(), "milk");
    let listed = table(&cluster, 1, &["list", "--json"]).expect_code(0).json();
    assert_eq!(
        (&listed["tables"][TABLE]["conflicts"], &listed["tables"][TABLE]["changed_by"]),
        (&"lww".into(), &"ops".into())
    );

    // Drop the table while n1, which has all its items, is down.
    cluster.nodes[0].kill();
    table(&cluster, 1, &["drop", TABLE]).expect_code(1).expect_stderr(&["deletes 2 items", "--yes"]);
    let dropped = table(&cluster, 1, &["drop", TABLE, "--yes"]).expect_code(0).text();
    assert!(dropped.starts_with("dropped table carts (2 items deleted)"), "{dropped}");
    cluster.start_node(0);
    cluster.wait_all_ready();
    assert_eq!(wait_for_agreement(&cluster).iter().count(), 0);
    cluster.wait_all_writable();
    for key in ["ann", "bob"] {
        read(&cluster, key).expect_code(4);
    }
    cluster.quorate().args(["keys", "--table", TABLE]).run().expect_code(4);
    let again = table(&cluster, 2, &["drop", TABLE, "--yes"]).expect_code(0);
    again.expect_stdout(&["table carts has no items or settings"]);

    // Reuse the name, and check that the result survives a restart of all nodes.
    table(&cluster, 2, &["create", TABLE, "--versions", "9"]).expect_code(0);
    put(&cluster, "ann", "tea", &[]);
    (0..3).for_each(|node| cluster.nodes[node].kill());
    (0..3).for_each(|node| cluster.start_node(node));
    cluster.wait_all_ready();
    let settings = TableSettings { versions: Some(9), ..TableSettings::default() };
    assert_eq!(wait_for_agreement(&cluster).settings(TABLE), settings);
    cluster.wait_all_writable();
    assert_eq!(read(&cluster, "ann").expect_code(0).text(), "tea");
    read(&cluster, "bob").expect_code(4);
}

/// Reads a key with a strict quorum of two replicas, for use while the third is down.
fn read_by_two(cluster: &TestCluster, key: &str) -> CommandOutput {
    cluster.quorate().args(["get", key, "--table", TABLE, "--strict", "--timeout", "30s"]).run()
}

#[test]
fn concurrent_settings_changes_converge_on_one_winner() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    table(&cluster, 0, &["create", TABLE]).expect_code(0);
    for round in 2..6 {
        let (few, many) = (round.to_string(), (round * 100).to_string());
        let commands = [(0, ["set", TABLE, "--versions", &few]), (1, ["set", TABLE, "--versions", &many])];
        let output = thread::scope(|scope| {
            let changes = commands.each_ref().map(|(node, command)| scope.spawn(|| table(&cluster, *node, command)));
            changes.map(|change| change.join().expect("a command thread panicked"))
        });
        // A member that has already received one change may reject the other as a conflict.
        for (output, (_, command)) in output.iter().zip(&commands) {
            assert!(
                output.code == Some(0) || output.stderr.contains("were changed concurrently by ops"),
                "{command:?}: {output}"
            );
        }
        assert!(output.iter().any(|output| output.code == Some(0)), "{output:?}");
        let winner = wait_for_agreement(&cluster).settings(TABLE).versions;
        assert!(winner == Some(round) || winner == Some(round * 100), "{winner:?}");
    }
    // A client may read the settings of its tables. Explicit credentials override those of its profile.
    let settings = tables_on(&cluster, 2).expect("a client may read the settings").settings(TABLE);
    assert!(settings.versions.is_some());
    let denied = cluster.quorate().args(["table", "drop", TABLE, "--yes", "--admin-dir", "nowhere"]).run();
    denied.expect_code(1).expect_stderr(&["cannot load an administrator certificate"]);
}

/// A TTL that differs from the table's default, as a CLI duration and in milliseconds.
const EXPLICIT_TTL: [&str; 2] = ["10d", "864000000"];

/// Writes items without a TTL through every API and returns their number. Most of them overwrite an item that was first
/// written with an explicit TTL. A record update would keep that TTL, so it creates its record.
fn write_via_every_api(cluster: &TestCluster, table: &str) -> usize {
    let run = |arguments: &[&str]| {
        let common_args = ["--table", table, "--timeout", "20s"];
        cluster.quorate().args(arguments).args(common_args).run().expect_code(0)
    };
    let [duration, millis] = EXPLICIT_TTL;
    for ttl in [&["--ttl", duration][..], &[]] {
        run(&[&["put", "by cli", "x"], ttl].concat());
        run(&[&["record", "put", "whole record", "x=1"], ttl].concat());
        run(&[&["row", "put", "row", "heat:celsius=20", "--versions", "1"], ttl].concat());
    }
    for (node, ttl) in [format!("?ttl_ms={millis}&"), "?".to_owned()].iter().enumerate() {
        let request = |method: &str, target: &str, body: &[u8]| {
            cluster.http(node).request(method, target, &[], body).expect(200);
        };
        request("PUT", &format!("/v1/kv/{table}/http{ttl}"), b"x");
        request("PUT", &format!("/v1/record/{table}/http%20whole{ttl}"), br#"{"x": "1"}"#);
        request("PUT", &format!("/v1/cell/{table}/http%20row/heat/celsius{ttl}versions=1"), b"20");
    }
    run(&["record", "set", "record", "x=1"]);
    let target = format!("/v1/record/{table}/http%20record");
    cluster.http(0).request("PATCH", &target, &[], br#"{"set": {"x": "1"}}"#).expect(200);
    let put = |ttl: Json| json!([{"put": {"table": table, "key": "batch", "value": "eA==", "ttl_ms": ttl}}]);
    for ttl in [json!(864_000_000), Json::Null] {
        let results =
            cluster.http(2).request("POST", "/v1/batch", &[], put(ttl).to_string().as_bytes()).expect(200).json();
        assert!(results[0]["stored"].is_object(), "{results}");
    }
    let runtime = runtime();
    let client = cluster.client(&runtime);
    runtime.block_on(async {
        let at = address(table, "rust");
        client.put(at.clone(), "x").ttl(Duration::from_secs(864_000)).send().await.expect("the request failed");
        client.put(at, "x").send().await.expect("the request failed");
    });
    run(&["set", "add", "set", "x"]);
    cluster.write("lines.jsonl", r#"{"key": "imported", "value": "x"}"#);
    cluster.quorate().args(["import", "lines.jsonl", "--table", table]).run().expect_code(0);
    12
}

/// Returns the key and the remaining TTL in seconds of each item in a table.
fn remaining_ttls(cluster: &TestCluster, table: &str) -> Vec<(String, Option<u64>)> {
    let lines = cluster.quorate().args(["export", "--table", table]).run().expect_code(0).item_lines();
    let parse = |line: &String| {
        let line: Json = serde_json::from_str(line).expect("invalid JSON");
        let expiry =
            line["expires_at"].as_str().map(|expiry| humantime::parse_rfc3339(expiry).expect("expected a timestamp"));
        let left = expiry
            .map(|expiry| expiry.duration_since(SystemTime::now()).expect("the expiry is in the future").as_secs());
        (line["key"].as_str().expect("the key is a string").to_owned(), left)
    };
    lines.iter().map(parse).collect()
}

#[test]
fn write_without_ttl_uses_the_table_default_in_every_api() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let (with_ttl, without_ttl) = ("sessions", "notes");
    let put = |more: &[&str]| {
        cluster.quorate().args(["put", "--table", with_ttl, "--timeout", "20s"]).args(more).run().expect_code(0);
    };
    // Write items before the table has a default TTL.
    put(&["old", "a"]);
    put(&["old", "b", "--sibling"]);
    put(&["old with ttl", "a"]);
    put(&["old with ttl", "b", "--sibling", "--ttl", EXPLICIT_TTL[0]]);
    table(&cluster, 0, &["create", with_ttl, "--ttl", "1h", "--versions", "3"]).expect_code(0);
    wait_for_agreement(&cluster);
    // Switching to LWW discards the older siblings and preserves the expiry of the remaining value.
    table(&cluster, 0, &["set", with_ttl, "--conflicts", "lww", "--yes"]).expect_code(0);
    let kept = remaining_ttls(&cluster, with_ttl);
    let ttl_of = |key: &str| kept.iter().find(|(found, _)| found == key).expect("the item exists").1;
    assert!(kept.len() == 2 && ttl_of("old").is_none(), "{kept:?}");
    assert!(ttl_of("old with ttl").is_some_and(|left| left > 863_000), "{kept:?}");
    table(&cluster, 0, &["drop", with_ttl, "--yes"]).expect_code(0);
    table(&cluster, 0, &["create", with_ttl, "--ttl", "1h", "--versions", "3"]).expect_code(0);
    wait_for_agreement(&cluster);

    let written = [with_ttl, without_ttl].map(|table| write_via_every_api(&cluster, table));
    let [expiring, permanent] = [with_ttl, without_ttl].map(|table| remaining_ttls(&cluster, table));
    assert_eq!([expiring.len(), permanent.len()], written, "{expiring:?} {permanent:?}");
    assert!(expiring.iter().all(|(_, left)| left.is_some_and(|left| (3_000..=3_600).contains(&left))), "{expiring:?}");
    assert!(permanent.iter().all(|(_, left)| left.is_none()), "{permanent:?}");

    // An item that was exported without an expiry does not get the default TTL on import.
    cluster.write("exported.jsonl", r#"{"key": "permanent", "value": "x", "expires_at": null}"#);
    cluster.quorate().args(["import", "exported.jsonl", "--table", with_ttl]).run().expect_code(0);
    let imported = remaining_ttls(&cluster, with_ttl);
    assert!(imported.contains(&("permanent".to_owned(), None)), "{imported:?}");

    // The table's settings limit the number of versions per cell.
    for celsius in 0..5 {
        cluster.http(celsius % 3).put("/v1/cell/sessions/roof/heat/celsius", None, b"20").expect(200);
    }
    let cells = cluster.http(0).get("/v1/cell/sessions/roof/heat/celsius?versions=9").expect(200).json();
    assert_eq!(cells["cells"].as_array().map(Vec::len), Some(3), "{cells}");
}

/// An object would be lost if its chunks expired or were overwritten directly.
#[test]
#[ignore = "system"]
fn object_tables_reject_settings_and_direct_writes() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let (objects, reason) = ("quorate.object-chunks", "is reserved for object storage");
    table(&cluster, 0, &["create", objects, "--ttl", "1h"])
        .expect_code(1)
        .expect_stderr(&[reason, "nothing was changed"]);
    for command in [&["put", "k", "v"][..], &["record", "set", "k", "a=1"], &["row", "put", "k", "a:b=1"]] {
        cluster.quorate().args(command).args(["--table", objects]).run().expect_code(2).expect_stderr(&[reason]);
    }
    let http = cluster.http(1);
    for (method, target, body) in [
        ("PUT", "/v1/kv/quorate.object-chunks/k", "v"),
        ("DELETE", "/v1/kv/quorate.object-chunks/k", ""),
        ("PATCH", "/v1/record/quorate.object-chunks/k", r#"{"set": {"a": "1"}}"#),
        ("PUT", "/v1/cell/quorate.object-chunks/k/a/b", "1"),
    ] {
        http.request(method, target, &[], body.as_bytes()).expect_error(400, "bad_input", &[reason]);
    }
    let put = json!([{"put": {"table": objects, "key": "k", "value": ""}}]).to_string();
    let results = http.request("POST", "/v1/batch", &[], put.as_bytes()).expect(200).json();
    assert!(results[0]["error"]["message"].as_str().is_some_and(|reported| reported.contains(reason)), "{results}");
}
