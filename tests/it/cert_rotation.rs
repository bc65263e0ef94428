//! Tests of certificate expiry, renewal, revocation, CA rotation and invalid certificate files in a running cluster.

use std::fs;
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use quorate_client::{Client, ClientOptions};
use serde_json::Value as Json;

use crate::support::cluster::NAMES;
use crate::support::flood::Flood;
use crate::support::{
    CliCommand, ClusterOptions, CommandOutput, Process, Signal, TestCluster, address, path_string, runtime,
};
use crate::wait_for;

/// The lifetime of the certificates that expire during the renewal test.
const SHORT_LIFETIME: Duration = Duration::from_secs(60);

/// Runs `quorate cert` on the cluster's certificate directory and asserts that it succeeds.
fn cert(cluster: &TestCluster, line: &str) -> CommandOutput {
    let certs = path_string(&cluster.path("certs"));
    let output = CliCommand::new().args(["cert", "--dir", &certs]).args(line.split_whitespace()).run();
    output.expect_code(0)
}

/// A background client that writes continuously and records every failure.
struct Writer {
    writes: Flood,
    failures: Receiver<String>,
}

impl Writer {
    fn start(cluster: &TestCluster) -> Self {
        let runtime = runtime();
        let client = cluster.client(&runtime);
        let (sender, failures) = mpsc::channel();
        let mut number = 0_u64;
        let writes = Flood::start(Duration::from_millis(25), move || {
            // Use a new key for each write to stay clear of the limit of 64 siblings.
            number += 1;
            let put = client.put(address("renewed", &format!("key {number}")), "value");
            let Err(error) = runtime.block_on(put.send()) else { return 1 };
            drop(sender.send(error.to_string()));
            0
        });
        Self { writes, failures }
    }

    /// Waits for more than 20 further writes to succeed, so that writes have run after the test's previous step.
    fn wait_for_progress(&self) {
        self.writes.wait_for_count(self.writes.count() + 21);
    }

    fn assert_no_failures(self) {
        self.writes.stop();
        assert_eq!(Vec::from_iter(self.failures), [""; 0]);
    }
}

/// Waits until every node has logged `needles` since its last start.
fn wait_for_log_on_all(cluster: &mut TestCluster, needles: &str) {
    for node in &mut cluster.nodes {
        node.wait_for_log(needles);
    }
}

/// Node certificates with a lifetime of 60 seconds are renewed while the cluster runs. No write fails, even when the
/// original certificates expire. A client whose certificate was not renewed gets an error that names the expiry.
#[test]
#[ignore = "system"]
fn short_lived_certificates_are_renewed_under_load() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    for name in NAMES {
        cert(&cluster, &format!("renew {name} --lifetime 60s"));
    }
    cert(&cluster, "client forgotten --lifetime 60s");
    let issued_at = Instant::now();
    cluster.launch_with(&[]);
    let runtime = runtime();
    cluster.access("grant forgotten write table:*").expect_code(0);
    let forgotten = ClientOptions::new(cluster.addresses(), cluster.credentials("forgotten"));
    let forgotten = runtime.block_on(Client::connect(forgotten)).expect("the certificate is still valid");
    let address = address("renewed", "x");
    runtime.block_on(forgotten.put(address.clone(), "1").send()).expect("the certificate is still valid");

    let writer = Writer::start(&cluster);
    writer.wait_for_progress();
    for name in NAMES {
        cert(&cluster, &format!("renew {name} --lifetime 1h"));
    }
    // The nodes detect the new files without a signal.
    wait_for_log_on_all(&mut cluster, "reloaded the certificate");
    // Wait until the original certificates have expired. A session that still used one would close and fail a write.
    let left = (SHORT_LIFETIME + Duration::from_secs(5)).saturating_sub(issued_at.elapsed());
    thread::sleep(left);
    writer.wait_for_progress();
    writer.assert_no_failures();
    let error =
        runtime.block_on(forgotten.put(address, "2").send()).expect_err("the certificate has expired").to_string();
    assert!(error.contains("expired"), "{error}");
    cluster.assert_running(&[0, 1, 2]);
}

#[test]
fn invalid_certificate_files_are_logged_and_ignored() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    let writer = Writer::start(&cluster);
    let path = cluster.path("certs/n1.crt");
    let good = fs::read(&path).expect("failed to read the certificate");
    fs::write(&path, "rubbish").expect("failed to write the file");
    cluster.nodes[0].signal(Signal::HUP);
    cluster.nodes[0].wait_for_log("failed to reload the certificate files");
    let other = fs::read(cluster.path("certs/n2.crt")).expect("failed to read the certificate");
    fs::write(&path, other).expect("failed to write the file");
    cluster.nodes[0].signal(Signal::HUP);
    cluster.nodes[0].wait_for_log("does not match the certificate");
    writer.wait_for_progress();
    fs::write(&path, good).expect("failed to write the file");
    cluster.nodes[0].signal(Signal::HUP);
    cluster.nodes[0].wait_for_log("the certificate files are unchanged");
    writer.assert_no_failures();
}

/// Starts a cluster that uses the revocation list `certs/{list}`, and issues the client certificate `stolen`, which is
/// not revoked yet.
fn cluster_with_crl(list: &str) -> TestCluster {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    // The list must exist when a node starts, so revoke an unrelated certificate first.
    cert(&cluster, "client gone");
    cert(&cluster, &format!("revoke {}", path_string(&cluster.path("certs/gone.crt"))));
    if list != "ca.crl" {
        fs::copy(cluster.path("certs/ca.crl"), cluster.path("certs").join(list)).expect("failed to write the file");
    }
    for node in 0..NAMES.len() {
        let config = cluster.config(node).replace("[http]\n", &format!("crl = \"certs/{list}\"\n[http]\n"));
        cluster.write_config(node, config);
    }
    cluster.launch_with(&[]);
    cert(&cluster, "client stolen");
    cluster.access("grant stolen write table:renewed").expect_code(0);
    cluster
}

/// Connects with the `stolen` certificate, checks that a write succeeds and returns the client.
fn client_to_revoke(cluster: &TestCluster, runtime: &tokio::runtime::Runtime) -> Client {
    let options = ClientOptions::new(cluster.addresses(), cluster.credentials("stolen"));
    let revoked_client = runtime.block_on(Client::connect(options)).expect("not revoked yet");
    runtime.block_on(revoked_client.put(address("renewed", "x"), "1").send()).expect("not revoked yet");
    revoked_client
}

/// Asserts that the revoked client loses its open sessions and cannot open new ones.
fn assert_disconnected(revoked_client: &Client, cluster: &TestCluster, runtime: &tokio::runtime::Runtime) {
    let mut number = 0;
    wait_for("the revoked client is rejected", || {
        number += 1;
        let address = address("renewed", &format!("x {number}"));
        match runtime.block_on(revoked_client.put(address, "2").send()) {
            Ok(_) => Err("the write succeeded".to_owned()),
            // Between the close of a session and the rejection of the next, the error is only a missing connection.
            Err(error) if !error.to_string().contains("revoked") => Err(error.to_string()),
            Err(_) => Ok(()),
        }
    });
    let options = ClientOptions::new(cluster.addresses(), cluster.credentials("stolen"));
    let rejected = runtime.block_on(Client::connect(options)).err().expect("the certificate is revoked").to_string();
    assert!(rejected.contains("revoked"), "{rejected}");
}

#[test]
#[ignore = "system"]
fn revocation_disconnects_only_the_revoked_client() {
    let cluster = cluster_with_crl("ca.crl");
    let runtime = runtime();
    let revoked_client = client_to_revoke(&cluster, &runtime);
    let writer = Writer::start(&cluster);
    writer.wait_for_progress();
    cert(&cluster, &format!("revoke {}", path_string(&cluster.path("certs/stolen.crt"))));
    assert_disconnected(&revoked_client, &cluster, &runtime);
    writer.wait_for_progress();
    writer.assert_no_failures();
}

#[test]
#[ignore = "system"]
fn revocation_list_appended_to_the_old_one_takes_effect() {
    let cluster = cluster_with_crl("all.crl");
    let runtime = runtime();
    let revoked_client = client_to_revoke(&cluster, &runtime);
    cert(&cluster, &format!("revoke {}", path_string(&cluster.path("certs/stolen.crt"))));
    let read = |name: &str| fs::read(cluster.path("certs").join(name)).expect("failed to read the revocation list");
    cluster.write("certs/all.crl", [read("all.crl"), read("ca.crl")].concat());
    assert_disconnected(&revoked_client, &cluster, &runtime);
}

/// Follows the CA rotation procedure in src/docs/operate/certificates.md while a client writes.
#[test]
#[ignore = "system"]
fn ca_is_rotated_in_three_steps_under_load() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    let writer = Writer::start(&cluster);
    writer.wait_for_progress();
    let (old, new) = (cluster.path("certs"), cluster.path("certs-new"));
    let id = cluster.credentials("app").cluster();
    let make = |line: &str| {
        CliCommand::new().args(["cert", "--dir", &path_string(&new)]).args(line.split_whitespace()).run().expect_code(0)
    };
    let read = |path: &std::path::Path| fs::read(path).expect("failed to read the file");
    let put =
        |from: &std::path::Path, to: &str| fs::copy(from, old.join(to)).map(drop).expect("failed to copy the file");

    // 1. Trust both CAs.
    make(&format!("ca --cluster {id}"));
    let both = [read(&new.join("ca.crt")), read(&old.join("ca.crt"))].concat();
    fs::write(old.join("ca.crt"), both).expect("failed to write the file");
    wait_for_log_on_all(&mut cluster, "reloaded the certificate");
    // 2. Reissue all certificates under the new CA.
    for name in NAMES.into_iter().chain(["app", "ops"]) {
        make(&format!("renew {name} --from {}", path_string(&old.join(format!("{name}.crt")))));
    }
    let install = |name: &str| {
        put(&new.join(format!("{name}.key")), &format!("{name}.key"));
        put(&new.join(format!("{name}.crt")), &format!("{name}.crt"));
    };
    // The first node renews its links while its peers still have their old certificates, so it has to renew them again.
    install(NAMES[0]);
    wait_for_reloads(&cluster.nodes[0], 2);
    wait_for_renewed_links(&cluster.nodes[0], |_| true);
    NAMES[1..].iter().copied().for_each(install);
    let expiries: Vec<Json> = cluster.nodes.iter().map(|node| wait_for_reloads(node, 2)["not_after"].take()).collect();
    for node in &cluster.nodes {
        wait_for_renewed_links(node, |renewal| expiries.contains(&renewal["peer_not_after"]));
    }
    // Install the new client certificate. The running writer keeps the old one, and the next writer uses the new one.
    install("app");
    writer.wait_for_progress();
    writer.assert_no_failures();
    let writer = Writer::start(&cluster);
    writer.wait_for_progress();
    // 3. Stop trusting the old CA.
    put(&new.join("ca.crt"), "ca.crt");
    for node in &cluster.nodes {
        wait_for_reloads(node, 3);
    }
    writer.wait_for_progress();
    writer.assert_no_failures();
    for node in &cluster.nodes {
        assert_eq!(log_events(&node.log(), "link down"), [] as [Json; 0]);
    }
}

/// Returns the lines of a JSON log whose message starts with `message`.
fn log_events(log: &str, message: &str) -> Vec<Json> {
    let events = log.lines().filter_map(|line| serde_json::from_str::<Json>(line).ok());
    events.filter(|event| event["message"].as_str().is_some_and(|text| text.starts_with(message))).collect()
}

/// Waits until a node has reloaded its credentials `count` times, and returns the log line of the last of them.
fn wait_for_reloads(node: &Process, count: usize) -> Json {
    wait_for("the node has reloaded its credentials", || {
        let reloads = log_events(&node.log(), "reloaded the certificate");
        reloads.get(count - 1).cloned().ok_or(format!("{} of {count} times", reloads.len()))
    })
}

/// Waits until each of a node's links has logged a renewal that matches `is_wanted` since the node's last reload.
fn wait_for_renewed_links(node: &Process, is_wanted: impl Fn(&Json) -> bool) {
    wait_for("the node has renewed all its links", || {
        let log = node.log();
        let (_, since_reload) = log.rsplit_once("reloaded the certificate").expect("the node has reloaded");
        let renewals: Vec<Json> = log_events(since_reload, "link renewed").into_iter().filter(&is_wanted).collect();
        let is_pending = |link: &Json| renewals.iter().all(|renewal| renewal["address"] != link["address"]);
        log_events(&log, "link up").into_iter().find(is_pending).map_or(Ok(()), |link| Err(link.to_string()))
    });
}
