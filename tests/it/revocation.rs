//! Tests of credentials that stop working: expired access keys and revoked certificates.

use std::fs;

use quorate_client::AdminClient;
use quorate_protocol::access::AccessPolicy;

use crate::rebalance::change;
use crate::support::s3::S3Client;
use crate::support::{ClusterOptions, RawConnection, Signal, TestCluster, runtime, shell};
use crate::{DEADLINE, poll, wait_for};

/// Starts a cluster of one node, with `settings` appended to its configuration.
fn start(settings: impl FnOnce(&TestCluster) -> String) -> TestCluster {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 1, partitions: 4, ..ClusterOptions::SMALL });
    cluster.write_config(0, cluster.config(0) + &settings(&cluster));
    cluster.launch_with(&[]);
    cluster
}

#[test]
#[ignore = "system"]
fn access_key_is_refused_once_it_has_expired() {
    let cluster = start(|cluster| cluster.s3_section(0));
    let list_buckets = |key| S3Client::new(cluster.s3_address(0), key).request("GET", "/", None, b"");
    let [valid, expiring] = ["1h", "1ms"]
        .map(|lifetime| cluster.access(&format!("key add app --json --expires {lifetime}")).expect_code(0).json());
    list_buckets(&valid).expect(200);
    poll("the key has expired", || list_buckets(&expiring))
        .until(|response| response.status == 403 && response.to_string().contains("has expired"));
    assert!(cluster.access("key list --json").text().contains(valid["expires"].as_str().unwrap()));

    cluster.write("secret", "a-long-secret");
    let add = |flags: &str| cluster.access(&format!("key add app --access-key app-1 --secret-file secret {flags}"));
    let first = add("--json --expires 1h").expect_code(0).json();
    assert_eq!(add("--json --expires 1h").expect_code(0).json()["expires"], first["expires"]);
    add("--json").expect_code(1).expect_stderr(&["expiry cannot be changed"]);
    add("--json --expires 1m").expect_code(1).expect_stderr(&["expiry cannot be changed"]);
}

/// Copies the certificate and key `name` to `old`, and renews them.
fn keep_copy_and_renew(cluster: &TestCluster, name: &str) {
    for extension in ["crt", "key"] {
        let path = |name| cluster.path(&format!("certs/{name}.{extension}"));
        fs::copy(path(name), path("old")).expect("failed to copy the file");
    }
    cluster.as_app(&format!("cert renew {name}")).expect_code(0);
}

fn restart(cluster: &mut TestCluster) {
    cluster.nodes[0].terminate();
    cluster.start_node(0);
    cluster.wait_all_ready();
}

#[test]
#[ignore = "system"]
fn revoked_administrator_loses_every_listener_but_not_the_renewed_certificate() {
    let mut cluster = start(|ports| format!("[http.data]\nlisten = \"{}\"\n", ports.s3_address(0)));
    keep_copy_and_renew(&cluster, "ops");
    let https = |cluster: &TestCluster, name: &str| {
        let url = format!("https://{}/healthz", cluster.s3_address(0));
        shell(&format!("curl -sSfk --cert certs/{name}.crt --key certs/{name}.key {url}"), &cluster.path("")).code
    };
    assert_eq!(https(&cluster, "old"), Some(0));
    let runtime = runtime();
    let old = cluster.credentials("old");
    let control = runtime.block_on(RawConnection::connect(&old, cluster.address(0))).unwrap();
    let shard = cluster.shard_address(0);
    let data = runtime.block_on(RawConnection::connect(&old, shard)).unwrap();

    cluster.access("cert revoke admin/ops").expect_code(1).expect_stderr(&["the certificate that sends this request"]);
    cluster.access("cert revoke admin/ops --keep certs/app.crt").expect_code(1).expect_stderr(&["client/app"]);
    let forever =
        AccessPolicy::certificate_revocation(cluster.credentials("app").identity().to_string(), u64::MAX.into());
    let refused = runtime.block_on(async {
        AdminClient::connect(&old, cluster.address(0), DEADLINE).await?.change_access(&forever).await
    });
    assert!(refused.unwrap_err().to_string().contains("in the future"));

    cluster.access("cert revoke admin/ops --keep certs/ops.crt").expect_code(0);
    for connection in [control, data] {
        let reason = runtime.block_on(connection.closed());
        assert!(reason.contains("was revoked"), "{reason}");
    }
    wait_for("the audit log has the revocation", || {
        let log = cluster.as_app("audit --admin ops").text();
        let is_entry = |line: &str| line.contains("access.cert.revoke") && line.ends_with("ok");
        if log.lines().any(is_entry) { Ok(()) } else { Err(log) }
    });
    assert_ne!(https(&cluster, "old"), Some(0));
    restart(&mut cluster);
    assert_ne!(https(&cluster, "old"), Some(0));
    assert_eq!(https(&cluster, "ops"), Some(0));
    cluster.as_app("access list --admin old").expect_stderr(&["was revoked"]);
    assert_eq!(cluster.access("cert list --json").expect_code(0).json()["identity"], old.identity().to_string());
}

#[test]
#[ignore = "system"]
fn revoked_member_is_cut_off_until_its_certificate_is_renewed() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    cluster.access("cert revoke node/n3").expect_code(0);
    cluster.nodes[0].wait_for_log("was revoked");
    let refused = runtime().block_on(RawConnection::connect(&cluster.credentials("n3"), cluster.address(1)));
    assert!(refused.is_err_and(|error| error.contains("was revoked")));
    let rotate = format!("cluster rotate-tokens {} --admin-dir certs --admin ops", cluster.address(0));
    cluster.as_app(&rotate).expect_code(1).expect_stderr(&["nothing was changed", "n3", "was revoked"]);
    cluster.as_app("cert renew n3").expect_code(0);
    cluster.nodes[2].signal(Signal::HUP);
    cluster.wait_connected(&[0, 1, 2]);
}

/// The node n4 is among the client's seeds, and is the only one that answers in the end.
#[test]
#[ignore = "system"]
fn client_refuses_a_seed_once_it_has_learned_of_its_removal_or_revocation() {
    let removal = |cluster: &TestCluster| change(cluster, &["--remove", "n4", "--dead", "--timeout", "2s"]);
    let revocation = |cluster: &TestCluster| drop(cluster.access("cert revoke node/n4 --timeout 2s"));
    for end_trust in [&removal as &dyn Fn(&TestCluster), &revocation] {
        let mut cluster = TestCluster::start(ClusterOptions { nodes: 4, ..ClusterOptions::SMALL });
        let runtime = runtime();
        let client = cluster.client(&runtime);
        cluster.nodes[3].kill();
        end_trust(&cluster);
        // A refresh that began earlier may supply the first result.
        (0..2).for_each(|_| runtime.block_on(client.refresh()).unwrap());
        (0..3).for_each(|node| cluster.nodes[node].kill());
        cluster.start_node(3);
        let error = runtime.block_on(client.refresh()).unwrap_err().to_string();
        assert!(error.contains("was revoked"), "{error}");
    }
}

#[test]
#[ignore = "system"]
fn crl_entry_covers_earlier_certificates_and_outlives_its_file() {
    let mut cluster = start(|_| String::new());
    keep_copy_and_renew(&cluster, "ops");
    cluster.as_app("cert revoke certs/ops.crt").expect_code(0);
    cluster.as_app("cert renew ops").expect_code(0);
    let config = cluster.config(0);
    for config in [config.replace("[http]", "crl = \"certs/ca.crl\"\n[http]"), config] {
        cluster.write_config(0, config);
        restart(&mut cluster);
        cluster.as_app("access list --admin old").expect_stderr(&["was revoked"]);
        cluster.access("list").expect_code(0);
    }
}
