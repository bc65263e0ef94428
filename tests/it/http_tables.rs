//! Table administration, deletes of whole keys and batches of records and cells over HTTP.

use serde_json::{Value as Json, json};

use crate::access_web::{access, add_token, http_client};
use crate::support::{ClusterOptions, HttpClient, HttpResponse, TestCluster};
use crate::wait_for;

/// More cells than one request with a short timeout deletes.
const CELLS: usize = 400;

fn send(http: &HttpClient, method: &str, target: &str, body: &Json) -> HttpResponse {
    http.request(method, target, &[], body.to_string().as_bytes())
}

fn batch(http: &HttpClient, operations: &[Json]) {
    for chunk in operations.chunks(100) {
        let results = send(http, "POST", "/v1/batch?timeout_ms=30000", &json!(chunk)).expect(200).json();
        assert!(
            results.as_array().expect("expected a list").iter().all(|result| result["stored"].is_object()),
            "{results}"
        );
    }
}

/// Runs a long operation in the smallest steps, on one node after the other. Returns the sum of the field `count`.
fn run_in_steps(nodes: &[HttpClient], method: &str, target: &str, body: &Json, count: &str) -> u64 {
    let mut after = String::new();
    let mut total = 0;
    for (step, http) in nodes.iter().cycle().enumerate() {
        let response = send(http, method, &format!("{target}timeout_ms=1{after}"), body);
        total += response.json()[count].as_u64().unwrap_or_else(|| panic!("{response}"));
        let Some(next) = response.json()["next"].as_str().map(str::to_owned) else {
            assert!(response.status == 200 && step > 0, "{response}");
            break;
        };
        response.expect(202);
        after = format!("&after={next}");
    }
    total
}

#[test]
#[ignore = "system"]
fn http_administers_tables_like_the_command_line() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    access(&cluster, "grant owner admin table:carts");
    access(&cluster, "grant writer write table:carts");
    let writer = http_client(&cluster, "writer");
    let token = add_token(&cluster, "owner")[1].clone();
    let nodes: Vec<_> = cluster.http_clients().into_iter().map(|http| http.with_token(Some(&token))).collect();
    for http in &nodes {
        wait_for("the token is known", || http.get("/v1/tables/carts").check_status(200));
    }
    let owner = &nodes[0];
    let table = "/v1/tables/carts";

    cluster.http(0).put("/v1/kv/private/k", None, b"x").expect(200);
    let cell = |key: &str, column: usize| {
        let column = column.to_string();
        json!({"put_cell": {"table": "carts", "key": key, "family": "f", "column": column, "value": "eA=="}})
    };
    let record =
        |key: usize| json!({"put_record": {"table": "carts", "key": key.to_string(), "attributes": {"n": key}}});
    batch(owner, &(0..CELLS).flat_map(|column| [cell("row", column), cell("other", column)]).collect::<Vec<_>>());
    batch(owner, &(0..50).map(record).collect::<Vec<_>>());
    assert_eq!(owner.get("/v1/record/carts/7").json()["attributes"], json!({"n": 7}));
    assert_eq!(owner.get("/v1/cell/carts/row/f/7").json()["cells"][0]["value"], "x");
    let version =
        json!({"put_cell": {"table": "log", "key": "k", "family": "f", "column": "c", "value": "", "versions": 100}});
    batch(&cluster.http(0), &vec![version; 100]);
    let cells = cluster.http(0).get("/v1/cell/log/k/f/c?versions=100").expect(200).json()["cells"].clone();
    assert_eq!(cells.as_array().map(Vec::len), Some(100), "the cells of a batch have distinct times");
    for value in [b"a", b"b"] {
        owner.put("/v1/kv/carts/ann?sibling=true&w=3", None, value).expect(200);
    }

    let lww = json!({"conflicts": "lww"});
    send(&writer, "PUT", table, &json!({})).expect_error(403, "not_allowed", &["admin table:carts"]);
    send(owner, "PATCH", table, &lww).expect_error(409, "conflict", &["use PUT"]);
    send(owner, "PUT", &format!("{table}?timeout_ms=60000"), &lww).expect_error(409, "conflict", &["carts/ann"]);
    for _ in 0..2 {
        send(owner, "PUT", table, &json!({"ttl_ms": 3_600_000, "versions": 2})).expect(200);
    }
    send(&nodes[1], "PUT", table, &json!({})).expect_error(409, "conflict", &["use PATCH"]);
    let discard = format!("{table}?discard_siblings=true&");
    send(owner, "PATCH", &discard, &json!({"conflicts": "lww", "versions": 0})).expect_error(400, "bad_input", &[]);
    owner.get("/v1/kv/carts/ann").expect(300);
    assert_eq!(run_in_steps(&nodes, "PATCH", &discard, &json!({"conflicts": "lww", "ttl_ms": null}), "discarded"), 1);
    assert_eq!(owner.get("/v1/kv/carts/ann").expect(200).body, b"b");

    let listed = nodes[2].get("/v1/tables").expect(200).json()["tables"].clone();
    let by_cli = cluster.as_admin("table list --json").expect_code(0).json();
    assert_eq!(listed.as_object().expect("expected an object").len(), 1, "only readable tables are listed: {listed}");
    for (field, value) in
        [("conflicts", json!("lww")), ("ttl_ms", Json::Null), ("versions", json!(2)), ("changed_by", json!("owner"))]
    {
        assert_eq!([&listed["carts"][field], &by_cli["tables"]["carts"][field]], [&value; 2], "{field}");
    }

    assert_eq!(run_in_steps(&nodes, "DELETE", "/v1/range/carts/row?", &Json::Null, "deleted"), CELLS as u64);
    assert_eq!(run_in_steps(&nodes, "DELETE", &format!("{table}?"), &Json::Null, "deleted"), CELLS as u64 + 51);
    assert_eq!(owner.get("/v1/keys/carts?timeout_ms=60000").expect(200).json()["keys"], json!([]));
    assert_eq!(owner.get(table).json()["changed_by"], Json::Null);
    cluster.http(0).get("/v1/kv/private/k").expect(200);

    wait_for("the audit log has the actions", || {
        let log = cluster.as_admin("audit").expect_code(0).text();
        let entries = [
            "table.change  carts  denied",
            "table.set  carts conflicts=lww versions=2  ok",
            "table.discard_siblings  carts  ok",
            "table.drop.start  carts  ok",
            "table.drop.continue  carts  ok",
            "table.drop  carts  ok",
        ];
        if entries.iter().all(|entry| log.contains(entry)) { Ok(()) } else { Err(log) }
    });
}
