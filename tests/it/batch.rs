//! Tests of batch requests against real nodes, including while a node is down.

use serde_json::{Value, json};

use crate::support::{ClusterOptions, HttpClient, HttpResponse, TestCluster};

fn batch(http: &HttpClient, operations: &Value) -> HttpResponse {
    http.request("POST", "/v1/batch", &[], operations.to_string().as_bytes())
}

/// An operation that misses its quorum does not affect the others, and a retry with its write ID creates no sibling.
#[test]
fn each_batch_operation_has_its_own_quorum_and_result() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    let put = |n: usize, w: usize| json!({"put": {"table": "t", "key": format!("k{n}"), "value": "eA==", "w": w}});
    let all: Vec<Value> = (0..100).map(|n| put(n, 3)).collect();
    let results = batch(&cluster.http(0), &all.into()).expect(200).json();
    let stored = |results: &Value| results["stored"]["primaries"].as_u64();
    assert!(
        results.as_array().expect("the response is an array").iter().all(|results| stored(results) == Some(3)),
        "{results}"
    );

    cluster.nodes[2].kill();
    let mut strict = put(7, 3);
    strict["put"]["quorum"] = "strict".into();
    let get = json!({"get": {"table": "t", "key": "k99", "r": 2}});
    let results = batch(&cluster.http(0), &json!([put(1, 2), strict, get])).expect(200).json();
    assert_eq!(
        (stored(&results[0]), results[2]["versions"][0]["value"].as_str()),
        (Some(2), Some("eA==")),
        "{results}"
    );
    assert_eq!(
        (&results[1]["error"]["code"], &results[1]["error"]["retryable"]),
        (&json!("quorum_not_met"), &json!(true))
    );

    cluster.start_node(2);
    cluster.wait_all_ready();
    cluster.wait_all_writable();
    strict["put"]["write_id"] = results[1]["error"]["write_id"].clone();
    let again = batch(&cluster.http(1), &json!([strict])).expect(200).json();
    assert_eq!((stored(&again[0]), again[0]["versions"].as_u64()), (Some(3), Some(1)), "{again}");
}
