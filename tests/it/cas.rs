//! Tests of linearizable tables through every API, on a cluster of three processes.

use quorate_protocol::ring::TableSettings;
use serde_json::json;

use crate::support::s3::S3Client;
use crate::support::{ClusterOptions, CommandOutput, TestCluster, address, path_string, runtime};
use crate::{poll, wait_for};

const ITEM: &str = "/v1/kv/t.cas/k";

fn run(cluster: &TestCluster, line: &str) -> CommandOutput {
    cluster.quorate().args(line.split(' ')).args(["--table", "t.cas"]).run()
}

#[test]
#[ignore = "system"]
fn all_apis_agree_on_revisions_and_outcomes() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    let http = cluster.http(0);
    let created = run(&cluster, "put k 1 --if-absent --json").expect_code(0).json();
    let revision = created["revision"].as_str().expect("a revision is a string");
    let etag = format!("\"{revision}\"");
    assert_eq!(run(&cluster, "get k").expect_stderr(&[revision]).text(), "1");
    assert_eq!(run(&cluster, "range k").text(), format!("\t{revision}\t1\n"));
    assert_eq!(run(&cluster, "range k --json").json()["revision"], revision);
    assert_eq!(http.get("/v1/range/t.cas/k").json()["items"][0]["revision"], revision);
    let copies = run(&cluster, "key inspect k").text();
    assert!([revision, "at rest", "may not be chosen"].iter().all(|text| copies.contains(text)), "{copies}");

    let replaced = http.request("PUT", ITEM, &[("If-Match", &etag)], b"2").expect(200).json();
    cluster.http(1).request("DELETE", ITEM, &[("If-Match", &etag)], b"").expect(412);
    let failed = run(&cluster, &format!("delete k --if-revision {revision} --json")).expect_code(6).json();
    assert_eq!(failed["error"]["current"]["revision"], replaced["revision"]);

    let runtime = runtime();
    let client = cluster.client(&runtime);
    let id = runtime.block_on(client.add(address("t.cas", "k"), 5).send()).expect("the request failed").write_id;
    assert_eq!(run(&cluster, &format!("add k 5 --write-id {id}")).text(), "7\n");
    assert_eq!(run(&cluster, &format!("resolve k {id} --json")).expect_code(0).json()["sum"], 7);
    run(&cluster, &format!("resolve k {}", client.next_write_id())).expect_code(6);

    // Without a majority, a new item cannot get past its prepare phase, so the write is never proposed.
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let (target, id) = ("/v1/kv/t.cas/new?add=1&timeout_ms=500", client.next_write_id().to_string());
    poll("the node to stop forwarding", || http.request("POST", target, &[], b"").json())
        .until(|body| body["error"]["code"] == "not_applied");
    run(&cluster, &format!("resolve new {id} --timeout 500ms")).expect_code(5).expect_stderr(&[&id]);
    let repeat = http.request("POST", target, &[("Quorate-Write-Id", &id)], b"");
    repeat.expect_error(504, "outcome_unknown", &[&id]);
    cluster.nodes[0].kill();
    run(&cluster, &format!("add new 1 --write-id {id} --timeout 500ms")).expect_code(5).expect_stderr(&[&id]);
}

#[test]
#[ignore = "system"]
fn table_is_listed_exported_dropped_and_restored() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let admin = |line: &str| cluster.as_admin(line).expect_code(0);
    assert_eq!(admin("table create t.cas --ttl 1h").text(), "t.cas: linearizable, ttl 1h\n");
    for line in ["add k 3", "put k v --sort s", "put gone v --sort s", "delete gone --all"] {
        run(&cluster, line).expect_code(0);
    }
    assert_eq!(run(&cluster, "keys").text(), "k\n");
    assert_eq!(cluster.http(2).get("/v1/keys/t.cas?timeout_ms=60000").json()["keys"], json!([{"key": "k"}]));
    assert_eq!(admin("table list --json").json()["tables"]["t.cas"]["conflicts"], "linearizable");

    let (exported, file) = (run(&cluster, "export").expect_code(0), cluster.path("t.jsonl"));
    std::fs::write(&file, &exported.stdout).expect("failed to write the file");
    admin("table drop t.cas --yes");
    run(&cluster, "get k").expect_code(4);
    admin(&format!("import {}", path_string(&file))).expect_stderr(&["ttl 1h", "2 stored"]);
    assert_eq!(run(&cluster, "export").item_lines(), exported.item_lines());

    let refused = runtime().block_on(async {
        let options = quorate_client::ClientOptions::new(cluster.addresses(), cluster.credentials("ops"));
        let settings = TableSettings { versions: Some(2), ..TableSettings::default() };
        let client = quorate_client::Client::connect(options).await?;
        client.tables().change(address("u.cas", "k").table(), None, Some(settings)).await
    });
    assert!(refused.is_err_and(|error| error.to_string().contains("linearizable")));
}

/// Regression test: each of these reads ran a `Prepare` and an `Accept` for every item, also for the deleted ones.
#[test]
#[ignore = "system"]
fn scans_and_listings_rewrite_no_item_after_all_nodes_were_killed() {
    const ITEMS: u32 = 100;
    let mut cluster = TestCluster::prepare(ClusterOptions::DURABLE);
    cluster.enable_all_apis();
    cluster.launch();
    let dynamodb = cluster.dynamodb_clients("app", "admin dynamodb:*").remove(0);
    let s3 = S3Client::new(cluster.s3_address(0), &cluster.access("key add app --json").expect_code(0).json());
    let http = cluster.http(0);
    dynamodb.create_table("things");
    s3.request("PUT", "/things", None, &[]).expect(200);
    for id in 0..ITEMS {
        dynamodb.call("PutItem", json!({"TableName": "things", "Item": {"id": {"S": id.to_string()}}})).unwrap();
        s3.request("PUT", &format!("/things/{id}"), None, b"value").expect(200);
        http.put(&format!("{ITEM}/{id}"), None, b"value").expect(200);
        http.request("DELETE", &format!("{ITEM}/{id}"), &[], &[]).expect(200);
    }
    (0..3).for_each(|node| cluster.nodes[node].kill());
    (0..3).for_each(|node| cluster.start_node(node));
    cluster.wait_all_ready();
    cluster.wait_all_writable();
    cluster.nodes[2].kill();

    assert_eq!(dynamodb.call("Scan", json!({"TableName": "things"})).unwrap()["Count"], ITEMS);
    let listing = s3.request("GET", "/things", None, &[]).expect(200).body;
    assert_eq!(String::from_utf8_lossy(&listing).matches("<Key>").count(), ITEMS as usize);
    assert_eq!(cluster.http(0).get("/v1/range/t.cas/k").expect(200).json()["items"], json!([]));
    let rounds = |path: &str| -> f64 {
        (0..2).map(|node| cluster.http(node).metric(&format!("quorate_cas_rounds_total{{path=\"{path}\"}}"))).sum()
    };
    // The metrics lag, so wait until they include these reads.
    let before = rounds("peek");
    (0..2 * ITEMS).for_each(|id| drop(cluster.http(0).get(&format!("/v1/kv/t.cas/{id}")).expect(404)));
    wait_for("the reads are counted", || {
        (rounds("peek") >= before + f64::from(2 * ITEMS)).then_some(()).ok_or_else(String::new)
    });
    // The sweeper writes its own state.
    assert!(rounds("prepare") + rounds("accept") < f64::from(ITEMS / 4));
}
