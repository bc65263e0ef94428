//! Tests of credentials that stop working: expired access keys and revoked certificates.

use std::fs;

use crate::support::cluster::{ClusterOptions, TestCluster};
use crate::support::s3::S3Client;
use crate::wait_for;

/// Starts a cluster of one node, with `settings` appended to its configuration.
fn start(settings: impl FnOnce(&TestCluster) -> String) -> TestCluster {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 1, partitions: 4, ..ClusterOptions::SMALL });
    fs::write(cluster.path("n1.toml"), cluster.config(0) + &settings(&cluster)).unwrap();
    cluster.start_node(0);
    cluster.create().expect_code(0);
    cluster.wait_all_ready();
    cluster
}

#[test]
fn access_key_is_refused_once_it_has_expired() {
    let cluster = start(|it| format!("[s3]\nlisten = \"{}\"\ntls = \"off\"\n", it.s3_address(0)));
    let list_buckets = |key| S3Client::new(cluster.s3_address(0), key).request("GET", "/", None, b"");
    let [valid, expiring] = ["1h", "1ms"]
        .map(|lifetime| cluster.access(&format!("key add app --json --expires {lifetime}")).expect_code(0).json());
    list_buckets(&valid).expect(200);
    wait_for("the key has expired", || match list_buckets(&expiring) {
        response if response.status == 403 && response.to_string().contains("has expired") => Ok(()),
        response => Err(response.to_string()),
    });
    assert!(cluster.access("key list --json").text().contains(valid["expires"].as_str().unwrap()));

    fs::write(cluster.path("secret"), "a-long-secret").unwrap();
    let add = |flags: &str| cluster.access(&format!("key add app --access-key app-1 --secret-file secret {flags}"));
    let first = add("--json --expires 1h").expect_code(0).json();
    assert_eq!(add("--json --expires 1h").expect_code(0).json()["expires"], first["expires"]);
    add("--json").expect_code(1).expect_stderr(&["expiry cannot be changed"]);
}
