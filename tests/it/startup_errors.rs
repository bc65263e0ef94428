//! Tests that a failed start and a conflicting `cluster create` report the cause and the remedy.

use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

use quorate_client::{AdminClient, ClientError};
use quorate_pki::{Authority, CertTime, Role};
use quorate_protocol::formats::FormatLevel;
use quorate_protocol::ring::{Layout, RingParameters};
use quorate_protocol::wire::{ClusterSpec, FailureCode};

use crate::formats::call;
use crate::support::cluster::{NAMES, change_mode, make_certificates};
use crate::support::{
    CliCommand, ClusterOptions, CommandOutput, Process, TestCluster, item_path, path_string, runtime,
};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Runs a server with `config`, and asserts that it exits with code 1 and an error that has all `needles`.
fn assert_fails(cluster: &TestCluster, config: &str, needles: &[&str]) -> CommandOutput {
    cluster.write("bad.toml", config);
    cluster.without_profile().args(["server", "--config", "bad.toml"]).run().expect_code(1).expect_stderr(needles)
}

/// Returns the first node's configuration with the first occurrence of `text` replaced.
fn config_with(cluster: &TestCluster, text: &str, replacement: &str) -> String {
    let config = cluster.config(0);
    assert!(config.contains(text), "no {text:?} in\n{config}");
    config.replacen(text, replacement, 1)
}

#[test]
fn configuration_errors_name_the_field_and_the_remedy() {
    let cluster = TestCluster::prepare(ClusterOptions::SMALL);
    assert_fails(
        &cluster,
        &config_with(&cluster, "durability", "durabilty"),
        &["bad.toml:5", "durabilty", "durability"],
    );
    assert_fails(&cluster, "name = ", &["bad.toml:1"]);
    let none = cluster.without_profile().args(["server", "--config", "none.toml"]).run();
    none.expect_code(1).expect_stderr(&["none.toml", "does not exist"]);
    CliCommand::new().args(["server"]).run().expect_code(1).expect_stderr(&["QUORATE_LISTEN", "configuration file"]);
    // None of the failed starts created the data directory.
    assert!(!cluster.path("n1").exists());
}

#[test]
fn key_readable_by_others_prevents_startup() {
    let cluster = TestCluster::prepare(ClusterOptions::SMALL);
    let key = cluster.path("certs/n1.key");
    change_mode(&key, 0o644);
    assert_fails(&cluster, &cluster.config(0), &["n1.key", "0644", "chmod 600"]);
}

#[test]
fn invalid_certificates_prevent_startup() {
    let cluster = TestCluster::prepare(ClusterOptions::SMALL);
    let certs = cluster.path("certs");
    let authority = Authority::load(&certs).expect("the CA was just created");
    // An expired certificate: issued ten days ago and valid for one day.
    let node = Role::Node(quorate_pki::authority::random_node().expect("failed to generate a node ID"));
    let old = authority.issue("old", node, DAY, CertTime::now().before(DAY * 10)).expect("failed to issue");
    old.write(&certs, "old").expect("failed to write the certificate and key");
    let expired_config = cluster.config(0).replace("certs/n1.", "certs/old.");
    assert_fails(&cluster, &expired_config, &["old.crt", "expired at", "quorate cert"]);

    // Client and administrator certificates do not identify a node.
    for (identity, role) in [("app", "client app"), ("ops", "admin")] {
        let config = cluster.config(0).replace("certs/n1.", &format!("certs/{identity}."));
        assert_fails(
            &cluster,
            &config,
            &[&format!("{identity}.crt"), role, "not a node certificate", "quorate cert node"],
        );
    }

    // A certificate from another cluster's CA.
    let other = tempfile::tempdir().expect("failed to create a temporary directory");
    make_certificates(other.path());
    let foreign = path_string(&other.path().join("certs/n1."));
    let config = cluster.config(0).replace("certs/n1.", &foreign);
    assert_fails(&cluster, &config, &["n1.crt", "belongs to cluster", "one cluster"]);
    // A certificate from a CA with the same cluster ID but a different key.
    let (id, forged) = (authority.cluster().to_string(), path_string(&other.path().join("forged")));
    let cert = |arguments: &[&str]| CliCommand::new().args(["cert", "--dir", &forged]).args(arguments).run();
    cert(&["ca", "--cluster", &id]).expect_code(0);
    cert(&["node", "n1"]).expect_code(0);
    let config = cluster.config(0).replace("certs/n1.", &format!("{forged}/n1."));
    assert_fails(&cluster, &config, &["n1.crt", "cannot verify the certificate", "ca.crt"]);
    // A key that does not match the certificate.
    assert_fails(
        &cluster,
        &config_with(&cluster, "certs/n1.key", "certs/n2.key"),
        &["n2.key", "does not match", "pair"],
    );
}

#[test]
fn port_in_use_error_suggests_a_remedy() {
    let cluster = TestCluster::prepare(ClusterOptions::MULTI_SHARD);
    let control = cluster.ports.control(0);
    for offset in [0, 3] {
        let taken = (control.ip(), control.port() + offset);
        let guard = UdpSocket::bind(taken).expect("the port is reserved");
        let port = taken.1.to_string();
        assert_fails(&cluster, &cluster.config(0), &["UDP port", &port, "in use", "configure another port"]);
        drop(guard);
    }
    let guard = TcpListener::bind(cluster.ports.http(0)).expect("the port is reserved");
    assert_fails(&cluster, &cluster.config(0), &[&cluster.ports.http(0).port().to_string(), "in use"]);
    drop(guard);
}

#[test]
fn data_directory_rejects_another_process_node_or_cluster() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    cluster.http(0).put(&item_path("kept", "key"), None, b"value").expect(200);

    // A second process is rejected even though its ports are free.
    let other_ports =
        config_with(&cluster, &cluster.ports.control(0).to_string(), &cluster.ports.control(5).to_string());
    let other_ports = other_ports.replace(&cluster.ports.http(0).to_string(), &cluster.ports.http(5).to_string());
    let locked = assert_fails(&cluster, &other_ports, &["data directory", "n1", "in use", "a different directory"]);
    assert!(!locked.stderr.contains("panicked"), "{locked}");
    cluster.assert_running(&[0, 1, 2]);

    cluster.nodes[0].kill();
    // Another node of the same cluster is rejected.
    let config = cluster.config(0).replace("certs/n1.", "certs/n2.");
    assert_fails(&cluster, &config, &["n1", "belongs to node", "a different directory"]);
    // The same node ID in another cluster is rejected.
    let output =
        CliCommand::new().args(["cert", "--dir", &path_string(&cluster.path("other")), "ca"]).run().expect_code(0);
    assert!(output.text().contains("created the CA"), "{output}");
    let id = cluster.credentials("n1").identity().role.to_string().trim_start_matches("node ").to_owned();
    let node = ["cert", "--dir", &path_string(&cluster.path("other")), "node", "n1", "--id", &id];
    CliCommand::new().args(node).run().expect_code(0);
    let config = cluster.config(0).replace("certs/", "other/");
    assert_fails(&cluster, &config, &["n1", "belongs to cluster", "certificates"]);

    // The failed starts left the data intact.
    cluster.start_node(0);
    cluster.wait_all_ready();
    for http in cluster.http_clients() {
        assert_eq!(http.get(&item_path("kept", "key")).expect(200).body, b"value");
    }
}

#[test]
fn cluster_create_is_idempotent_and_rejects_a_different_spec() {
    let mut cluster = TestCluster::prepare(ClusterOptions::DEFAULT_RING);
    (0..NAMES.len()).for_each(|node| cluster.start_node(node));
    let runtime = runtime();
    let dial = |identity: &str, node: usize| {
        let (credentials, address) = (cluster.credentials(identity), cluster.ports.control(node));
        runtime
            .block_on(AdminClient::connect(&credentials, address, Duration::from_secs(5)))
            .map_err(|error| error.to_string())
    };
    // Before bootstrap, a node accepts only administrators.
    let error = dial("app", 0).err().unwrap_or_default();
    assert!(error.contains("accepts only administrators") && error.contains("/readyz"), "{error}");
    // An administrator of another cluster is rejected.
    make_certificates(&cluster.path("other"));
    let admin = ["cluster", "create", "--admin-dir", "other/certs", "--admin", "ops", "--replicas", "1"];
    let node = format!("n1={}", cluster.ports.control(0));
    let output = cluster.without_profile().args(admin).arg(&node).run();
    output.expect_code(1).expect_stderr(&["nothing was changed"]);
    assert_eq!(cluster.status(0)["node"]["role"], "waiting");

    cluster.create().expect_code(0);
    cluster.wait_all_ready();
    let client = dial("app", 0).expect("a member accepts clients");
    let administrator = dial("ops", 0).expect("a member accepts administrators");
    let state = runtime.block_on(administrator.state()).expect("an administrator may read the state");
    let spec = state.spec.expect("the cluster was just created");
    // Repeating the same spec succeeds, through both the CLI and the client library.
    cluster.create().expect_code(0).expect_stdout(&["already a member"]);
    let same =
        runtime.block_on(administrator.create(&spec, FormatLevel::LATEST)).expect("repeating the same spec succeeds");
    assert_eq!(same.spec.as_ref(), Some(&spec));
    // A different spec is rejected through both interfaces, and the node's error names both layout IDs.
    let parameters = RingParameters { hash_seed: spec.parameters.hash_seed ^ 1, ..spec.parameters };
    let layout = Layout::initial(&spec.roster, parameters).expect("the parameters are valid").id();
    let other = ClusterSpec { parameters, layout, ..spec.clone() };
    let rejected = runtime.block_on(administrator.create(&other, FormatLevel::LATEST));
    let Err(ClientError::Rejected { failure, .. }) = rejected else { panic!("{rejected:?}") };
    assert_eq!(failure.code, FailureCode::Conflict, "{failure}");
    for id in [spec.layout.to_string(), layout.to_string()] {
        assert!(failure.message.contains(&id), "no {id} in {failure}");
    }
    let nodes = (0..NAMES.len()).map(|node| format!("{}={}", NAMES[node], cluster.ports.control(node)));
    let admin = ["cluster", "create", "--admin-dir", "certs", "--admin", "ops", "--partitions", "128"];
    let output = cluster.without_profile().args(admin).args(nodes).run().expect_code(1);
    output.expect_stderr(&["nothing was changed", "partitions (currently 64)", &spec.layout.to_string()]);
    // A client may neither create the cluster nor read the state, which contains secrets.
    for rejected in
        [runtime.block_on(client.create(&spec, FormatLevel::LATEST)).err(), runtime.block_on(client.state()).err()]
    {
        let Some(ClientError::Rejected { failure, .. }) = rejected else { panic!("{rejected:?}") };
        assert_eq!(failure.code, FailureCode::NotAllowed, "{failure}");
    }
    let after = runtime.block_on(administrator.state()).expect("an administrator may read the state");
    assert_eq!(after.spec, Some(spec), "a rejected request changed the spec");
    cluster.assert_running(&[0, 1, 2]);
}

#[test]
fn create_waits_for_a_late_node_but_not_for_wrong_arguments() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 1, ..ClusterOptions::DEFAULT_RING });
    let node = format!("n1={}", cluster.address(0));
    let create = |wait| ["cluster", "create", &node, "--admin", "ops", "--timeout", "500ms", "--wait", wait];
    let expired = cluster.without_profile().args(create("1s")).run();
    expired.expect_code(1).expect_stderr(&["error: cannot reach all nodes"]);
    let mut waiting = Process::new(create("1h"), &cluster.path(""), &cluster.path("create.log"));
    waiting.start();
    waiting.wait_for_log("waiting: cannot reach all nodes");
    cluster.start_node(0);
    assert!(waiting.wait().success());
    cluster.create_with(&["--wait", "1h"]).expect_code(0);
    cluster.create_with(&["--wait", "1h", "--replicas", "5"]).expect_code(1).expect_stderr(&["replicas (currently 3)"]);
}

/// Regression test: `cluster create` returned before the nodes had confirmed each other's disks. If one failed then,
/// the others counted toward no read quorum until it returned.
#[test]
fn node_killed_right_after_create_leaves_the_others_verified() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    (0..3).for_each(|node| cluster.start_node(node));
    cluster.create_without_grants(3, &[]).expect_code(0);
    cluster.nodes[2].kill();
    for node in 0..2 {
        let status = call(&cluster, node, async |admin| admin.status().await).unwrap();
        assert!(!status.unverified, "{} is unverified", status.name);
    }
}
