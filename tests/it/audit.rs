//! Tests of the audit log and `quorate audit`.

use std::fs;

use quorate_client::{AdminClient, Client, ClientOptions};
use quorate_model::objects::BucketName;
use quorate_protocol::access::AccessPolicy;
use quorate_protocol::types::WallTime;
use quorate_protocol::wire::{CompactRequest, TableChange};
use quorate_report::audit::first_address;
use rustix::process::Signal;
use serde_json::Value as Json;

use crate::access_web::{s3_client, start_cluster};
use crate::rebalance::change;
use crate::support::{ClusterOptions, TestCluster, runtime};
use crate::{DEADLINE, poll, wait_for};

const ONE_NODE: ClusterOptions = ClusterOptions { nodes: 1, ..ClusterOptions::SMALL };

/// Returns whether `line` has the parts of `pattern`, which are separated by `..`.
fn has_parts(line: &str, pattern: &str) -> bool {
    pattern.split("..").all(|part| line.contains(part))
}

/// Waits until the output of `quorate audit` ends with one line per pattern, and returns all of it.
pub(crate) fn wait_for_last_lines(cluster: &TestCluster, patterns: &[&str]) -> String {
    wait_for(&format!("the audit log ends with {patterns:#?}"), || {
        let output = cluster.as_admin("audit");
        let text = output.text();
        let found = text.lines().rev().zip(patterns.iter().rev()).filter(|(line, pattern)| has_parts(line, pattern));
        if found.count() == patterns.len() { Ok(text) } else { Err(output.to_string()) }
    })
}

/// Returns the audit lines in a node's own log.
fn logged(cluster: &TestCluster, node: usize) -> Vec<Json> {
    let log = cluster.nodes[node].log();
    let lines = log.lines().filter(|line| line.contains("\"audit\":true"));
    lines.map(|line| serde_json::from_str(line).expect("an audit line is JSON")).collect()
}

#[test]
fn each_command_is_listed_once_in_order_and_without_secrets() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let run = |line: &str| cluster.as_admin(line).expect_code(0);
    let (token, key) = (run("access token add shop --json").json(), run("access key add shop --json").json());
    let [token_id, token, key_id, secret] =
        [&token["id"], &token["token"], &key["access_key"], &key["secret_key"]].map(|text| text.as_str().unwrap());
    run(&format!("access token revoke {token_id}"));
    run(&format!("access key revoke {key_id}"));
    run("access grant shop write table:carts");
    run("access revoke shop table:carts");
    run("table create carts --ttl 1h");
    run("compact");
    run(&format!("cluster rotate-tokens {} --admin ops", cluster.address(0)));
    run("cluster pause");
    for line in ["put k v --table t", "table drop t --yes"] {
        cluster.as_app(line).expect_code(0);
    }
    for content in [b"old", b"new"] {
        cluster.put_object("photos/a", content).unwrap();
    }
    cluster.delete_object("photos/a");
    let bucket = BucketName::new("photos").unwrap();
    cluster.with_client(async |client| client.objects().delete_bucket(&bucket).await).unwrap();
    let text = wait_for_last_lines(
        &cluster,
        &[
            &format!("  ops  127..  access.token.add  shop {token_id}..  ok"),
            &format!("access.key.add  shop {key_id}  ok"),
            &format!("access.token.revoke  {token_id}  ok"),
            &format!("access.key.revoke  {key_id}  ok"),
            "access.grant  shop write table:carts  ok",
            "access.revoke  shop table:carts  ok",
            "table.set  carts conflicts=siblings ttl=1h  ok",
            "n1,n2,n3  node.compact",
            "n1,n2,n3  cluster.rotate_tokens  sign with key 1, accept key 2  ok",
            "n1,n2,n3  cluster.rotate_tokens  sign with key 2, accept key 1  ok",
            "cluster.change..pause  ok",
            "  app  ..table.drop.start  t  ok",
            "  app  ..table.drop  t  ok",
            "  app  ..bucket.create  photos  ok",
            "  app  ..bucket.delete.start  photos  ok",
            "  app  ..bucket.delete  photos  ok",
        ],
    );
    assert!(text.lines().next().unwrap().contains("n1,n2,n3  cluster.create"), "{text}");
    for output in (0..3).map(|node| cluster.nodes[node].log()).chain([text.clone()]) {
        assert!(!output.contains(token) && !output.contains(secret), "{output}");
    }

    let json = run("audit --principal app --json").text();
    let lines: Vec<Json> = json.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(lines.len() == 5 && lines[0]["role"] == "client", "{json}");
    assert_eq!(run(&format!("audit --since {}", lines[2]["timestamp"].as_str().unwrap())).text().lines().count(), 3);
    assert_eq!([run("audit --since 7d").text(), run("audit --since 0s").text()], [text, String::new()]);
    cluster.as_admin("audit --since yesterday").expect_code(2);
}

#[test]
fn bucket_changes_over_s3_are_recorded_with_their_outcome() {
    let cluster = start_cluster();
    let (app, eve) = (s3_client(&cluster, "app"), s3_client(&cluster, "eve"));
    for target in ["/photos", "/photos", "/photos/a"] {
        app.request("PUT", target, None, b"").expect(200);
    }
    eve.request("DELETE", "/photos", None, b"").expect(403);
    for (target, status) in [("/photos", 409), ("/photos/a", 204), ("/photos", 204)] {
        app.request("DELETE", target, None, b"").expect(status);
    }
    wait_for_last_lines(
        &cluster,
        &[
            "access.key.add  eve",
            "app  127..bucket.create  photos  ok",
            "eve..bucket.delete  photos  denied",
            "app..bucket.delete  photos  failed (not_empty)",
            "app..bucket.delete  photos  ok",
        ],
    );
}

#[test]
fn entries_expire_stay_out_of_listings_and_cannot_be_changed() {
    let cluster = TestCluster::start(ONE_NODE);
    let before = wait_for_last_lines(&cluster, &["access.token.add"]);
    assert_eq!(cluster.as_admin("export").expect_code(0).item_lines(), [""; 0]);
    assert_eq!(cluster.as_admin("table list").expect_code(0).text(), "");
    let exported = cluster.as_admin("export --table quorate.audit").expect_code(0).item_lines();
    let item: Json = serde_json::from_str(&exported[0]).unwrap();
    let time = |field: &str| humantime::parse_rfc3339(item[field].as_str().unwrap()).unwrap();
    assert_eq!((time("expires_at").duration_since(time("written_at")).unwrap().as_secs() + 60) / 86_400, 400);

    runtime().block_on(async {
        for name in ["app", "ops"] {
            let (credentials, address) = (cluster.credentials(name), first_address(WallTime::default()));
            let client = Client::connect(ClientOptions::new(cluster.addresses(), credentials)).await.unwrap();
            assert_eq!(client.range(address.clone()).send().await.is_ok(), name == "ops");
            client.put(address.clone(), "forged").send().await.unwrap_err();
            client.delete(address.clone()).send().await.unwrap_err();
            client.tables().change(address.table(), None, None).await.unwrap_err();
        }
    });
    assert_eq!(cluster.http(0).put("/v1/kv/quorate.audit/log", None, b"forged").status, 403);
    let attempts = ["audit.write..denied", "audit.write..denied", "table.drop  quorate.audit  denied"];
    assert!(wait_for_last_lines(&cluster, &attempts.repeat(2)).starts_with(&before));
}

#[test]
fn hostile_requests_cannot_flood_inject_or_hide_entries() {
    let mut cluster = TestCluster::prepare(ONE_NODE);
    cluster.nodes[0].set_env("RUST_LOG", "off");
    cluster.nodes[0].set_env("QUORATE_LOG_FORMAT", "text");
    cluster.launch();
    runtime().block_on(async {
        let connect = async |name| AdminClient::connect(&cluster.credentials(name), cluster.address(0), DEADLINE).await;
        let (app, ops) = (connect("app").await.unwrap(), connect("ops").await.unwrap());
        let metadata = ops.metadata().await.unwrap();
        app.change_metadata(metadata.layout().id(), &metadata).await.unwrap_err();
        for _ in 1..50 {
            app.compact(CompactRequest::Start).await.unwrap_err();
        }
        let name = "t\n{\"audit\":true\x1b".to_owned();
        ops.change_table(&TableChange { name, expected: None, settings: None }).await.unwrap_err();
        // More grants than fit on one page of a range read.
        let grants = (0..40).map(|number| AccessPolicy::full_access(&format!("eve{number:02}").parse().unwrap()));
        ops.change_access(&grants.reduce(AccessPolicy::join).unwrap()).await.unwrap();
    });
    let injected = r#"table.drop  t\n{\"audit\":true\u{1b}  failed (bad_input)"#;
    let expected = [
        &["app..cluster.change  -  denied"][..],
        &["app..node.compact  -  denied"; 19],
        &[injected],
        &["access.grant  eve"; 120],
    ]
    .concat();
    let stored = wait_for_last_lines(&cluster, &expected).lines().count();
    wait_for("each entry is logged", || match logged(&cluster, 0).len() {
        count if count == stored => Ok(()),
        count => Err(format!("{count} of {stored}")),
    });
    assert_eq!(cluster.http(0).metric("quorate_audit_refusals_suppressed_total").to_string(), "30");
}

#[test]
fn policy_session_applies_and_audits_thousands_of_grants() {
    let (cluster, runtime) = (TestCluster::start(ClusterOptions::SMALL), runtime());
    assert!(runtime.block_on(cluster.client(&runtime).policy_session()).is_err_and(|error| error.is_access_denied()));
    let options = ClientOptions::new(cluster.addresses(), cluster.credentials("ops"));
    let task = runtime.spawn(async {
        let grants = (0..3_333).map(|number| AccessPolicy::full_access(&format!("eve{number:04}").parse().unwrap()));
        let change = grants.reduce(AccessPolicy::join).unwrap();
        let client = Client::connect(options).await.unwrap();
        let mut session = client.policy_session().await.unwrap();
        session.apply(&change).await.unwrap();
        assert!(session.failed().is_empty() && session.policy().includes(&change), "{:?}", session.failed());
        drop(session);
        client.status("n1").await.unwrap();
    });
    runtime.block_on(task).unwrap();
    poll("the audit table lists every grant", || cluster.as_admin("audit").text().matches(" eve").count())
        .until(|count| *count == 9_999);
    assert!((0..3).flat_map(|node| logged(&cluster, node)).all(|entry| entry["outcome"] != "denied"));
}

#[test]
#[ignore = "system"]
fn actions_without_a_quorum_are_recorded_and_survive_a_restart() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    (1..3).for_each(|node| cluster.nodes[node].kill());
    cluster.as_admin("compact n1").expect_code(0);
    cluster.nodes[0].wait_for_log("node.compact");
    assert_eq!(logged(&cluster, 0).pop().unwrap()["action"], "node.compact");
    cluster.write_config(0, cluster.config(0) + "[log]\nlevel = \"error\"\n");
    cluster.nodes[0].signal(Signal::HUP);
    cluster.nodes[0].wait_for_log("config.reload");
    // The first signal may still be reloading the certificate, so the file must be valid at all times.
    cluster.write("renewed.crt", fs::read_to_string(cluster.path("certs/n1.crt")).unwrap() + "\n");
    fs::rename(cluster.path("renewed.crt"), cluster.path("certs/n1.crt")).unwrap();
    cluster.nodes[0].signal(Signal::HUP);
    cluster.nodes[0].wait_for_log("certificates.reload");
    cluster.nodes[0].terminate();

    cluster.nodes[0].add_argument("--accept-loss");
    (0..2).for_each(|node| cluster.start_node(node));
    cluster.wait_connected(&[0, 1]);
    change(&cluster, &["--remove", "n3", "--dead", "--accept-loss", "--timeout", "2s"]);
    wait_for_last_lines(
        &cluster,
        &[
            "n1  node.compact  -  ok",
            "(local)..config.reload  log level: error instead of info  ok",
            "(local)..certificates.reload  n1  ok",
            "(local)..node.accept_loss  n1  ok",
            "cluster.change..remove n3=..  ok",
            "cluster.accept_loss  n3  ok",
        ],
    );
}
