//! Invalid HTTP requests whose errors depend on a real cluster. Each error names the limit and the remedy, and the
//! stored data is unchanged. The tests of `quorate-http` cover the requests that never reach a node.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::support::{ClusterOptions, HttpClient, TestCluster, item_path};

/// Starts a cluster and writes one item. Returns the cluster, a client of the first node and the item's context.
fn cluster_with_an_item() -> (TestCluster, HttpClient, String) {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let http = cluster.http(0);
    let context = http.put(&item_path("t", "key"), None, b"stored").expect(200).context();
    (cluster, http, context)
}

/// Asserts that every node returns only the value that [`cluster_with_an_item`] wrote.
fn assert_unchanged(cluster: &TestCluster) {
    for http in cluster.http_clients() {
        let response = http.get(&item_path("t", "key")).expect(200);
        assert_eq!(
            (response.body.as_slice(), response.header("quorate-versions")),
            (&b"stored"[..], Some("1")),
            "{response}"
        );
    }
}

#[test]
fn quorums_above_the_replication_factor_are_rejected() {
    let (cluster, http, _) = cluster_with_an_item();
    http.get("/v1/kv/t/key?r=4").expect_error(400, "bad_input", &["4", "3"]);
    http.put("/v1/kv/t/key?w=4", None, b"bad").expect_error(400, "bad_input", &["4", "3"]);
    assert_unchanged(&cluster);
}

#[test]
#[ignore = "system"]
fn requests_over_size_or_sibling_limits_return_413() {
    let (cluster, http, _) = cluster_with_an_item();
    let limit = 1024 * 1024;
    let target = item_path("t", "key");
    let response = http.put(&target, None, &vec![1; limit + 1]);
    response.expect_error(413, "too_large", &["1048576"]);
    // A key and a value of exactly the maximum size are accepted.
    let (key, value) = ("k".repeat(1024), vec![7; limit]);
    http.put(&item_path("t", &key), None, &value).expect(200);
    assert!(cluster.http(1).get(&item_path("t", &key)).expect(200).body == value, "the maximum-size value changed");
    // The 65th sibling of an item is rejected.
    let sibling_path = format!("{}?sibling=true", item_path("t", "many"));
    for version in 0..64 {
        http.put(&sibling_path, None, version.to_string().as_bytes()).expect(200);
    }
    let response = http.put(&sibling_path, None, b"64").expect_error(413, "too_many_siblings", &["64", "context"]);
    assert_eq!(response.json()["error"]["retryable"], false, "{response}");
    let all = http.get(&item_path("t", "many")).expect(300);
    assert_eq!(all.header("quorate-versions"), Some("64"));
    http.put(&item_path("t", "many"), Some(&all.context()), b"merged").expect(200);
    assert_eq!(cluster.http(2).get(&item_path("t", "many")).expect(200).body, b"merged");
    assert_unchanged(&cluster);
}

#[test]
#[ignore = "system"]
fn malformed_forged_and_foreign_contexts_are_rejected() {
    let (cluster, http, context) = cluster_with_an_item();
    let token = URL_SAFE_NO_PAD.decode(&context).expect("a context is base64url");
    let changed = |at: usize, bits: u8| {
        let mut token = token.clone();
        token[at] ^= bits;
        URL_SAFE_NO_PAD.encode(token)
    };
    let other = http.put(&item_path("t", "other"), None, b"other").expect(200).context();
    for (context, needles) in [
        ("not base64!".to_owned(), &["base64url"][..]),
        ("AAAA".to_owned(), &["invalid length"]),
        (URL_SAFE_NO_PAD.encode(&token[..token.len() - 1]), &["exactly as it was received"]),
        (URL_SAFE_NO_PAD.encode([&token[..], &[0]].concat()), &["exactly as it was received"]),
        (changed(0, 0x7f), &["format", "read the item again"]),
        (changed(1, 0x7f), &["key", "read the item again"]),
        (changed(token.len() - 1, 1), &["forged or corrupt"]),
        (changed(20, 1), &["forged or corrupt"]),
        (other, &["another table, key or sort key"]),
    ] {
        for http in cluster.http_clients() {
            http.put(&item_path("t", "key"), Some(&context), b"bad").expect_error(400, "bad_input", needles);
            let delete = http.request("DELETE", &item_path("t", "key"), &[("quorate-context", context.as_str())], &[]);
            delete.expect_error(400, "bad_input", needles);
        }
    }
    assert_unchanged(&cluster);
    // A context from another cluster, for example from a copied script.
    let elsewhere = TestCluster::start(ClusterOptions::SMALL);
    let context = elsewhere.http(0).put(&item_path("t", "key"), None, b"1").expect(200).context();
    http.put(&item_path("t", "key"), Some(&context), b"bad").expect_error(400, "bad_input", &["forged or corrupt"]);
    assert_unchanged(&cluster);
}
