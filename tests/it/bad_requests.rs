//! Tests of invalid HTTP requests. Each error names the limit and the remedy, and the stored data is unchanged.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::support::cluster::{ClusterOptions, TestCluster};
use crate::support::http::{HttpClient, item_path};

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
#[ignore = "system"]
fn cross_origin_requests_and_unknown_hosts_return_403() {
    let (cluster, http, _) = cluster_with_an_item();
    let target = item_path("t", "key");
    let with = |name: &str, value: &str| http.request("GET", &target, &[(name, value)], &[]);
    with("origin", "https://evil.example").expect_error(403, "not_allowed", &["evil.example", "Origin"]);
    with("origin", "null").expect_error(403, "not_allowed", &["Origin"]);
    with("sec-fetch-site", "cross-site").expect_error(403, "not_allowed", &["Sec-Fetch-Site"]);
    with("host", "evil.example").expect_error(403, "not_allowed", &["evil.example", "http.hosts"]);
    with("host", "127.0.0.1.evil.example:80").expect_error(403, "not_allowed", &["hosts"]);
    let write = [("origin", "https://evil.example")];
    http.request("PUT", &target, &write, b"evil").expect_error(403, "not_allowed", &["evil.example"]);
    http.request("DELETE", &target, &write, &[]).expect_error(403, "not_allowed", &["evil.example"]);
    // The status endpoint has the same protection as the data.
    http.request("GET", "/v1/cluster/status", &write, &[]).expect_error(403, "not_allowed", &["evil.example"]);
    assert_unchanged(&cluster);
}

#[test]
#[ignore = "system"]
fn requests_without_a_valid_token_are_rejected() {
    let (cluster, http, _) = cluster_with_an_item();
    // A wrong token in addition to the correct one, which `HttpClient` sends with every request.
    let doubled = [("authorization", "Bearer 00000000000000000000000000000000")];
    let response = http.request("GET", &item_path("t", "key"), &doubled, &[]);
    assert!([400, 401].contains(&response.status), "{response}");
    for token in ["", "Authorization: Bearer 00000000000000000000000000000000\r\n", "Authorization: Basic AAAA\r\n"] {
        let response = send_raw(
            &http,
            &format!("GET /v1/kv/t/key HTTP/1.1\r\nHost: localhost\r\n{token}Connection: close\r\n\r\n"),
        );
        assert!(response.starts_with("HTTP/1.1 401 ") && response.contains("not_authenticated"), "{response}");
        assert!(!response.contains("stored"), "{response}");
    }
    assert_unchanged(&cluster);
}

#[test]
fn malformed_paths_and_parameters_are_rejected() {
    let (cluster, http, _) = cluster_with_an_item();
    let bad = |target: &str, needles: &[&str]| drop(http.get(target).expect_error(400, "bad_input", needles));
    bad("/v1/kv/t/%zz", &["percent-encoding", "%zz", "%25"]);
    bad("/v1/kv/t/key%4", &["percent-encoding", "%4"]);
    bad("/v1/kv/t/", &["empty"]);
    bad("/v1/kv/t", &["no key", "/v1/kv/{table}/{key}"]);
    bad("/v1/kv/t/a/b/c", &["too many", "%2F"]);
    bad("/v1/kv/Capital/key", &["a-z"]);
    bad(&format!("{}?r=0", item_path("t", "key")), &["r = 0", "at least 1"]);
    bad(&format!("{}?r=8", item_path("t", "key")), &["1 to N", "7"]);
    bad(&format!("{}?r=4", item_path("t", "key")), &["4", "3"]);
    bad(&format!("{}?quorum=lax", item_path("t", "key")), &["lax", "strict or sloppy"]);
    bad(&format!("{}?timeout=5", item_path("t", "key")), &["timeout", "timeout_ms"]);
    bad(&format!("{}?timeout_ms=60001", item_path("t", "key")), &["60001", "60000"]);
    let put = |query: &str, needles: &[&str]| {
        http.put(&format!("{}?{query}", item_path("t", "key")), None, b"bad").expect_error(400, "bad_input", needles)
    };
    put("w=4", &["4", "3"]);
    put("w=0", &["w = 0", "at least 1"]);
    put("w=99", &["1 to N"]);
    put("r=2", &["unknown query parameter", "w, quorum and timeout_ms"]);
    for id in ["", "12", "xyz", &"0".repeat(33), "0x00000000000000000000000000000001"] {
        let response = http.request("PUT", &item_path("t", "key"), &[("quorate-write-id", id)], b"bad");
        response.expect_error(400, "bad_input", &["Quorate-Write-Id", "32"]);
    }
    http.request("OPTIONS", &item_path("t", "key"), &[], &[]).expect_error(405, "no_such_method", &[]);
    http.get("/v2/kv/t/key").expect_error(404, "no_such_path", &["/v1/kv/{table}/{key}"]);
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
    let (key, sort) = ("k".repeat(1025), "s".repeat(1025));
    http.put(&item_path("t", &key), None, b"1").expect_error(413, "too_large", &["1025", "1024"]);
    http.put(&format!("{}/{sort}", item_path("t", "key")), None, b"1").expect_error(
        413,
        "too_large",
        &["1025", "1024"],
    );
    http.put(&item_path(&"t".repeat(65), "key"), None, b"1").expect_error(413, "too_large", &["65", "64"]);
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

/// Sends `bytes` on a new TCP connection and reads the response until the server closes the connection.
fn send_raw(http: &HttpClient, bytes: &str) -> String {
    use std::io::{Read as _, Write as _};
    let mut stream = std::net::TcpStream::connect(http.address).expect("failed to connect to the node");
    stream.set_read_timeout(Some(crate::DEADLINE)).expect("failed to set the read timeout");
    stream.write_all(bytes.as_bytes()).expect("failed to send the request");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("failed to read the response as UTF-8");
    response
}

#[test]
#[ignore = "system"]
fn malformed_http_closes_only_its_connection() {
    let (mut cluster, http, _) = cluster_with_an_item();
    for bytes in [
        "\0\x01\x02\r\n\r\n".to_owned(),
        "GET / HTTP/9.9\r\n\r\n".to_owned(),
        "GET /v1/kv/t/key HTTP/1.1\r\nConnection: close\r\n\r\n".to_owned(),
        format!("GET /{} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n", "a".repeat(150_000)),
    ] {
        let response = send_raw(&http, &bytes);
        assert!(response.starts_with("HTTP/1.1 4"), "{response:?}");
    }
    cluster.assert_running(&[0]);
    assert_unchanged(&cluster);
}
