//! Tests of linearizable tables through every API, on a cluster of three processes.

use quorate_protocol::ring::TableSettings;
use serde_json::json;

use crate::support::cluster::{ClusterOptions, TestCluster, path_string, runtime};
use crate::support::command::CommandOutput;
use crate::support::workload::address;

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
    crate::wait_for("the node to stop forwarding", || match http.request("POST", target, &[], b"").json() {
        body if body["error"]["code"] == "not_applied" => Ok(()),
        body => Err(body.to_string()),
    });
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
    cluster.write_profile("admin.toml", "ops");
    let admin = |line: &str| cluster.command("admin.toml").args(line.split(' ')).run().expect_code(0);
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
