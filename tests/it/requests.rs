//! Tests of the tools that find trouble: `quorate trace`, `top --keys`, the logs and the metrics by table.
//!
//! Each drill injects one cause under DynamoDB load. The command that the runbook names must then show the cause, and
//! the node or key.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, SystemTime};

use quorate_report::findings::FindingKind::{self, ClockSkew, LossyLink, NodeDown, SlowDisk};
use serde_json::{Value as Json, json};

use crate::access_web::{access, s3_client};
use crate::clock_skew::set_clock;
use crate::resource_faults::{load_shim, set_rule};
use crate::support::dynamodb::DynamoDbClient;
use crate::support::flood::StopOnDrop;
use crate::support::{
    ClusterOptions, HttpClient, LinkFault, ProxyPeer, Signal, TOKEN, TestCluster, item_path, path_string,
};
use crate::{wait_for, wait_for_slowly};

/// The findings that only the drills provoke.
pub(crate) const DRILLS: &[FindingKind] = &[SlowDisk, LossyLink];
const SMALL: ClusterOptions = ClusterOptions { partitions: 4, ..ClusterOptions::SMALL };

/// Starts a prepared cluster with the DynamoDB table `orders`. Returns one client per node.
fn launch(cluster: &mut TestCluster) -> Vec<DynamoDbClient> {
    cluster.enable_dynamodb();
    cluster.launch();
    let clients = cluster.dynamodb_clients("shop", "admin dynamodb:*");
    access(cluster, "grant app read metrics");
    clients[0].create_table("orders");
    clients
}

fn put(id: &str, value: &str) -> Json {
    json!({"TableName": "orders", "Item": {"id": {"S": id}, "value": {"S": value}}})
}

/// Runs `diagnose` while each client writes the items that `id` names, about 30 times per second.
fn under_load(clients: &[DynamoDbClient], id: impl Fn(u64) -> String + Sync, diagnose: impl FnOnce()) {
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&is_done);
        for client in clients {
            scope.spawn(|| {
                for number in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                    drop(client.call("PutItem", put(&id(number), &number.to_string())));
                    thread::sleep(Duration::from_millis(30));
                }
            });
        }
        diagnose();
    });
}

fn distinct(number: u64) -> String {
    format!("order-{number}")
}

/// Waits until `status` has findings of this kind, all with the `expected` texts, and blames no other cause.
fn wait_for_finding(cluster: &TestCluster, kind: FindingKind, expected: &[&str]) {
    wait_for_slowly(kind.as_str(), || {
        let status = cluster.as_admin("status --json --timeout 1s").json();
        let summaries = |kind: FindingKind| -> Vec<String> {
            let findings = status["findings"].as_array().expect("status lists findings").iter();
            findings
                .filter(|finding| finding["kind"] == kind.as_str())
                .map(|finding| finding["summary"].to_string())
                .collect()
        };
        let blamed = [SlowDisk, NodeDown, LossyLink, ClockSkew].into_iter().filter(|kind| !summaries(*kind).is_empty());
        let is_named = summaries(kind).iter().all(|summary| expected.iter().all(|text| summary.contains(text)));
        if blamed.eq([kind]) && is_named { Ok(()) } else { Err(status["findings"].to_string()) }
    });
}

/// Waits until `quorate trace` with these arguments lists a request that `is_wanted`, and returns it.
fn wait_for_trace(cluster: &TestCluster, arguments: &str, is_wanted: impl Fn(&Json) -> bool) -> Json {
    wait_for_slowly("the request is on record", || {
        let output = cluster.as_admin(&format!("trace {arguments} --json")).expect_code(0).json();
        let mut traces = output["requests"].as_array().expect("trace lists requests").iter();
        traces.find(|trace| is_wanted(trace)).cloned().ok_or_else(|| output.to_string())
    })
}

fn waited_for(trace: &Json, step: &str) -> bool {
    trace["waited_for"][0]["step"] == step
}

#[test]
#[ignore = "system"]
fn drill_slow_disk() {
    let mut cluster = TestCluster::prepare(ClusterOptions { durability: "sync", ..SMALL });
    load_shim(&mut cluster);
    let clients = launch(&mut cluster);
    set_rule(&cluster, 1, Some("slow fsync /n2/"));
    under_load(&clients, distinct, || {
        wait_for_finding(&cluster, SlowDisk, &[" on n2,"]);
    });
    // Only n2 knows why it is slow.
    for (node, name) in [(0, "n1"), (1, "n2"), (2, "n3")] {
        cluster.http(node).put("/v1/kv/carts/ann?w=3", None, b"bread").expect(200);
        wait_for_trace(&cluster, "--slow --limit 100", |trace| {
            trace["node"] == name
                && trace["resource"] == "carts"
                && (waited_for(trace, "disk write on n2") || node != 1 && waited_for(trace, "replica n2"))
        });
    }
}

#[test]
#[ignore = "system"]
fn drill_paused_peer() {
    let mut cluster = TestCluster::prepare(SMALL);
    let clients = launch(&mut cluster);
    under_load(&clients[..2], distinct, || {
        cluster.nodes[2].signal(Signal::STOP);
        // A quorum does not need n3, so only a request for all replicas is sure to wait for it.
        cluster.http(0).put("/v1/kv/carts/ann?w=3&quorum=strict&timeout_ms=500", None, b"bread").expect(503);
        wait_for_finding(&cluster, NodeDown, &["n3"]);
        wait_for_trace(&cluster, "--slow --limit 100", |trace| {
            trace["resource"] == "carts" && waited_for(trace, "replica n3")
        });
    });
}

#[test]
#[ignore = "system"]
fn drill_lossy_link() {
    let mut cluster = TestCluster::prepare(ClusterOptions { proxy_port_offset: 5, ..SMALL });
    let network = cluster.start_proxy();
    let clients = launch(&mut cluster);
    network.set_fault(
        ProxyPeer::Node(0),
        ProxyPeer::Node(2),
        LinkFault { loss_per_mille: 200, ..LinkFault::default() },
    );
    under_load(&clients, distinct, || {
        wait_for_finding(&cluster, LossyLink, &["n1", "n3"]);
    });
}

#[test]
#[ignore = "system"]
fn drill_hot_key() {
    let mut cluster = TestCluster::prepare(SMALL);
    let clients = launch(&mut cluster);
    let id = |number| if number % 3 == 0 { distinct(number) } else { "best\u{1b}seller".to_owned() };
    under_load(&clients, id, || {
        wait_for_slowly("the key is the busiest", || {
            let text = cluster.as_admin("top --keys").expect_code(0).text();
            let first = text.lines().skip_while(|line| !line.starts_with("TABLE")).nth(1).unwrap_or_default();
            let is_named = first.starts_with("dynamodb:orders") && first.contains(r"best\x1bseller");
            if is_named { Ok(()) } else { Err(text) }
        });
    });
    cluster.as_app("top --keys").expect_stderr(&["administrator"]);
}

#[test]
#[ignore = "system"]
fn drill_exhausted_quota() {
    let mut cluster = TestCluster::prepare(SMALL);
    let clients = launch(&mut cluster);
    cluster.as_admin("quota set principal:shop 5").expect_code(0);
    under_load(&clients, distinct, || {
        let trace = wait_for_trace(&cluster, "--failed", |trace| trace["principal"] == "client shop");
        assert!(trace["reason"].to_string().contains("quota") && trace["operation"] == "PutItem", "{trace}");
        cluster.nodes[0].wait_for_log("has used up its rate quota");
    });
}

#[test]
#[ignore = "system"]
fn drill_wrong_clock() {
    let mut cluster = TestCluster::prepare(SMALL);
    let clients = launch(&mut cluster);
    cluster.nodes[1].kill();
    set_clock(&mut cluster, 1, 3_600);
    cluster.start_node(1);
    under_load(&clients, distinct, || {
        wait_for_finding(&cluster, ClockSkew, &["n2"]);
    });
}

/// Starts one node with all APIs, an access log, and a slow log that has every request.
fn start_logging_node() -> (TestCluster, DynamoDbClient) {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 1, partitions: 2, ..SMALL });
    let access_log = path_string(&cluster.path("access.log"));
    let log = format!("[log]\nslow_requests = \"1ms\"\naccess_file = \"{access_log}\"\n");
    cluster.write_config(0, cluster.config(0) + &cluster.s3_section(0) + &log);
    let client = launch(&mut cluster).remove(0);
    (cluster, client)
}

#[test]
fn every_api_has_records_without_values_or_secrets() {
    const CANARY: &str = "canary7f3a";
    const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
    let (cluster, dynamodb) = start_logging_node();
    let http = cluster.http(0);
    let s3 = s3_client(&cluster, "app");
    let traceparent = format!("00-{TRACE_ID}-00f067aa0ba902b7-01");
    let response =
        http.request("PUT", &item_path("carts", CANARY), &[("traceparent", &traceparent)], CANARY.as_bytes());
    let id = response.expect(200).header("quorate-request-id").unwrap().to_owned();
    let trace = wait_for_trace(&cluster, &id, |_| true);
    assert!(
        trace["resource"] == "carts" && trace["principal"] == "client app" && trace["bytes_in"] == CANARY.len(),
        "{trace}"
    );
    assert_eq!(wait_for_trace(&cluster, TRACE_ID, |_| true)["request"], id.as_str());
    cluster.quorate().args(["trace", &id]).run().expect_stderr(&["administrator"]);

    cluster.quorate().args(["put", CANARY, CANARY]).run().expect_code(0);
    http.put(&item_path("carts", "ann"), Some(CANARY), b"").expect(400);
    http.get(&format!("/v1/kv/carts/ann?r={CANARY}&{CANARY}=1")).expect(400);
    http.request("POST", "/v1/batch", &[], format!(r#"[{{"put": {{"value": "{CANARY}!"}}}}]"#).as_bytes()).expect(400);
    http.clone().with_token(Some(CANARY)).get("/v1/kv/carts/ann").expect(401);
    dynamodb.call("PutItem", put(CANARY, CANARY)).unwrap();
    let invalid = json!({"TableName": "orders", "Item": {"id": {"S": "a"}, "value": {"N": CANARY}}});
    dynamodb.call("PutItem", invalid).unwrap_err();
    dynamodb
        .call("Scan", json!({"TableName": "orders", "FilterExpression": format!("{CANARY} {CANARY}")}))
        .unwrap_err();
    DynamoDbClient { secret: "wrong".to_owned(), ..dynamodb.clone() }.call("PutItem", put("a", CANARY)).unwrap_err();
    wait_for("the bucket exists", || {
        Some(s3.request("PUT", "/photos", None, b"").status).filter(|status| *status == 200).ok_or_else(String::new)
    });
    s3.request("PUT", &format!("/photos/{CANARY}"), None, CANARY.as_bytes()).expect(200);
    let expired = s3.presign_at(SystemTime::now() - Duration::from_hours(1), "GET", &format!("/photos/{CANARY}"), None);
    HttpClient::new(cluster.s3_address(0)).with_token(None).get(&expired).expect(403);
    let signature = expired.split_once("X-Amz-Signature=").unwrap().1;

    let access_log = wait_for("the last request is logged", || {
        let text = fs::read_to_string(cluster.path("access.log")).map_err(|error| error.to_string())?;
        if text.contains(r#""operation":"GetObject""#) && text.ends_with('\n') { Ok(text) } else { Err(text) }
    });
    let lines: Vec<Json> = access_log.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    for (api, resource) in [("quic", "default"), ("http", "carts"), ("dynamodb", "orders"), ("s3", "photos")] {
        assert!(lines.iter().any(|line| line["api"] == api && line["resource"] == resource), "{api}: {access_log}");
    }
    let traces = cluster.as_admin("trace --limit 100 --json").expect_code(0).text();
    assert!(traces.contains("InvalidSignatureException"), "{traces}");
    for text in [access_log, traces, cluster.nodes[0].log()] {
        for secret in [CANARY, TOKEN, &dynamodb.secret, signature] {
            assert!(text.lines().all(|line| !line.contains(secret)), "{secret} is in {text}");
        }
    }
}

/// Regression test: text that was echoed in an error made a request count as authorized and over its quota.
#[test]
#[ignore = "system"]
fn only_authorized_requests_report_on_a_table_in_any_api() {
    let (cluster, _) = start_logging_node();
    let http = cluster.http(0);
    let send = |principal: &str, name: &str, copy_source| {
        let token = access(&cluster, &format!("token add {principal} --json")).json();
        let http = http.clone().with_token(token["token"].as_str());
        drop(http.put(&item_path(name, "k"), None, &[0; 2_000]));
        let s3 = s3_client(&cluster, principal);
        drop(s3.request("PUT", &format!("/{name}/k"), copy_source, &[0; 2_000]));
        let client = cluster.dynamodb_clients(principal, "write dynamodb:own").remove(0);
        let item = json!({"id": {"S": "k"}, "value": {"S": "a".repeat(2_000)}});
        client.call("PutItem", json!({"TableName": name, "Item": item})).unwrap_err();
    };
    s3_client(&cluster, "app").request("PUT", "/orders", None, b"").expect(200);
    access(&cluster, "grant owner write table:orders bucket:orders dynamodb:orders");
    for kind in ["table", "bucket", "dynamodb"] {
        cluster.as_admin(&format!("quota set {kind}:orders 1KiB")).expect_code(0);
    }
    send("owner", "orders", None);
    cluster.quorate().args(["put", "k", &"a".repeat(2_000), "--table", "orders"]).run().expect_code(1);
    let is_over_quota = |trace: &Json| trace["reason"].to_string().contains("quota is exhausted");
    for api in ["quic", "http", "s3", "dynamodb"] {
        wait_for_trace(&cluster, "--failed --limit 100", |trace| trace["api"] == api && is_over_quota(trace));
    }
    let errors = |name: &str| {
        let metrics = http.get("/metrics").to_string();
        let lines = metrics.lines().filter(|line| line.starts_with("quorate_table_errors") && line.contains(name));
        lines.map(str::to_owned).collect::<Vec<_>>()
    };
    let before = errors("orders");
    for name in ["orders", "made-up"] {
        send("eve", name, Some("/of%20its%20storage%20quota%20of/k"));
    }
    wait_for_trace(&cluster, "--limit 100", |trace| trace["api"] == "dynamodb" && trace["resource"] == "made-up");
    assert!(!before.is_empty() && errors("orders") == before && errors("made-up").is_empty(), "{:#?}", errors(""));
    let traces = cluster.as_admin("trace --failed --limit 100 --json").json();
    let mut requests = traces["requests"].as_array().unwrap().iter();
    assert!(!requests.any(|trace| trace["principal"] == "client eve" && is_over_quota(trace)), "{traces}");
}

#[test]
#[ignore = "system"]
fn tenant_with_thousands_of_tables_hides_no_other() {
    let (cluster, dynamodb) = start_logging_node();
    let http = cluster.http(0);
    for batch in 0..25 {
        let put = |number| json!({"put": {"table": format!("a{batch}-{number}"), "key": "k", "value": ""}});
        http.request("POST", "/v1/batch", &[], (0..100).map(put).collect::<Json>().to_string().as_bytes()).expect(200);
    }
    for number in 0..200 {
        http.put(&item_path(&format!("a{number}"), "k"), None, b"").expect(200);
    }
    for number in 0..20 {
        http.put(&item_path("zebras", &number.to_string()), None, b"").expect(200);
        dynamodb.call("PutItem", put(&number.to_string(), "")).unwrap();
    }
    wait_for_slowly("the list is exact", || {
        let list = cluster.as_admin("table list --json").expect_code(0).json();
        let is_exact = list["tables"]["zebras"]["items"] == 20 && list["dynamodb"].get("orders").is_some();
        let tables = list["tables"].as_object().unwrap();
        assert!(tables.keys().all(|name| !name.starts_with("quorate.")), "internal tables are listed");
        let flood = tables.keys().filter(|name| name.starts_with('a')).count();
        if is_exact && flood == 2_700 {
            Ok(())
        } else {
            Err(format!("{flood}, {}, {}", tables["zebras"], list["dynamodb"]))
        }
    });
    let metrics = http.get("/metrics").to_string();
    let series: Vec<_> = metrics.lines().filter(|line| line.starts_with("quorate_table_requests_total{")).collect();
    assert!(series.len() <= 2 * 65, "{series:#?}");
    for table in ["zebras", "orders"] {
        assert!(series.iter().any(|line| line.contains(&format!("table=\"{table}\""))), "{series:#?}");
    }
}
