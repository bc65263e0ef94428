//! Provokes the findings, and checks that `quorate status`, the console and the metric `quorate_findings` agree.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use quorate_report::findings::FindingKind::{self, *};
use serde_json::Value as Json;

use crate::backup_status::{CORRUPT, INCOMPLETE, record, record_with};
use crate::clock_skew::set_clock;
use crate::readiness::wait_for_readyz;
use crate::support::cluster::NAMES;
use crate::support::{ClusterOptions, HttpClient, ProxyPeer, TestCluster, shell};
use crate::{poll_slowly, wait_for_slowly};

const TWO_ZONES: &[FindingKind] = &[FailureTolerance, ZoneFailureNotSurvived, TooFewPartitions, NoBackup];
const LOST_ZONE: &[FindingKind] = &[NodeDown, NoQuorum, HealingBlocked, PurgeStalled];
const NEGLECT: &[FindingKind] = &[
    CaExpiring,
    NodeCertificateExpiring,
    S3CertificateExpiring,
    DynamoDbCertificateExpiring,
    ClientCertificateExpiring,
    OwnCertificateExpiring,
    CertificateReloadFailing,
    CredentialsExpiring,
    BackupStale,
    BackupCorrupt,
    BackupDegraded,
    RebalancePaused,
    S3WithoutTls,
    DynamoDbWithoutTls,
    ResolveFailure,
    ClockSkew,
    DiskFull,
    SettingsDiffer,
    QuorumsDoNotOverlap,
    StaleProfile,
];
const RESTORED_DISK: &[FindingKind] = &[NodeNotAdmitted, NodeUnverified];
const EMPTY_DISK: &[FindingKind] = &[NodeWaiting];
const TWO_EMPTY_DISKS: &[FindingKind] = &[MajorityLoss];
const BROKEN_LINK: &[FindingKind] = &[LinkDown];
const BLOCKED_SHARD_PORTS: &[FindingKind] = &[NoQuorum, NodeIsolated, LinkDown];
const HALF_UPGRADED_NODE: &[FindingKind] = &[UpgradeIncomplete, TooFewNodes, NodeFailureNotSurvived];
/// A member that cannot merge another's metadata exits, so a mismatch lasts only a moment. Skew and a long
/// rebuild need gigabytes. Unit tests have these kinds.
const NOT_PROVOKED: &[FindingKind] = &[MetadataMismatch, PartitionSkew, StaleSeeds, Healing];
/// `resource_faults.rs` provokes these kinds.
const RESOURCE_FAULTS: &[FindingKind] = &[NodeUnhealthy, WriteStall, DatabaseReadErrors];
/// `losses.rs` provokes these kinds.
pub(crate) const LOST_CHUNK: &[FindingKind] = &[DataLoss, DatabaseCorrupt];
/// `settings.rs` provokes this kind, which needs several cores.
const FEWER_SHARDS: &[FindingKind] = &[ShardCountNotSet];
/// `chunk_files.rs` provokes this kind, which needs a small file system.
pub(crate) const FULL_CHUNK_DIR: &[FindingKind] = &[ChunkDirFull];
/// `chunk_files.rs` provokes this kind, which needs a file system of its own.
pub(crate) const FAILING_CHUNK_DIR: &[FindingKind] = &[ChunkDirFailing];
/// `corruption.rs` provokes this kind.
pub(crate) const CORRUPT_DATABASE: &[FindingKind] = &[DatabaseCorrupt];
/// `bad_peers.rs` provokes this kind.
pub(crate) const REJECTED_PEER: &[FindingKind] = &[PeerRejected];
/// The kinds that concern the profile of a command, which no node knows.
const ONLY_IN_STATUS: [FindingKind; 2] = [OwnCertificateExpiring, StaleProfile];

/// The number of findings by kind and severity.
type Counts = BTreeMap<(String, String), usize>;

fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    let found = text.split_once(start).and_then(|(_, rest)| rest.split_once(end));
    found.unwrap_or_else(|| panic!("no {start}...{end} in {text}")).0
}

fn console_counts(html: &str) -> Counts {
    let mut counts = Counts::new();
    for group in html.split("data-kind").skip(1) {
        let key = (between(group, "=\"", "\"").to_owned(), between(group, "data-severity=\"", "\"").to_owned());
        *counts.entry(key).or_default() += between(group, ">", "</div>").matches("class=\"summary\"").count();
    }
    counts
}

fn metric_counts(page: &str) -> Counts {
    let sample = |line: &str| {
        let key = (between(line, "kind=\"", "\"").to_owned(), between(line, "severity=\"", "\"").to_owned());
        (key, line.rsplit(' ').next().and_then(|count| count.parse().ok()).expect("a sample ends with its value"))
    };
    page.lines().filter(|line| line.starts_with("quorate_findings{")).map(sample).collect()
}

/// Returns a page as an anonymous client gets it.
fn page(cluster: &TestCluster, node: usize, path: &str) -> String {
    HttpClient::new(cluster.ports.http(node)).get(path).expect(200).to_string()
}

/// Waits until `status` has the `expected` kinds, and the console and the metric of each of the `nodes` have the same
/// findings as `status`. Returns the text of `status`.
pub(crate) fn wait_for_agreement(
    cluster: &TestCluster,
    profile: &str,
    nodes: &[usize],
    expected: &[FindingKind],
) -> String {
    let status =
        |format: &[&str]| cluster.command(profile).args(["status", "--check", "--timeout", "1s"]).args(format).run();
    wait_for_slowly(&format!("all agree on {expected:?}"), || {
        let output = status(&["--json"]);
        let json = output.json();
        let findings = json["findings"].as_array().expect("status lists findings");
        let mut counts = Counts::new();
        for finding in
            findings.iter().filter(|finding| ONLY_IN_STATUS.iter().all(|kind| finding["kind"] != kind.as_str()))
        {
            let field = |name: &str| finding[name].as_str().expect("the field is a string").to_owned();
            *counts.entry((field("kind"), field("severity"))).or_default() += 1;
        }
        if let Some(kind) = expected.iter().find(|kind| findings.iter().all(|finding| finding["kind"] != kind.as_str()))
        {
            return Err(format!("no {kind:?} in {findings:#?}"));
        }
        for node in nodes {
            let console = console_counts(&page(cluster, *node, "/console"));
            let metric = metric_counts(&page(cluster, *node, "/metrics"));
            if console != counts || metric != counts {
                return Err(format!("node {node}:\nstatus {counts:?}\nconsole {console:?}\nmetric {metric:?}"));
            }
        }
        let is_critical = |finding: &Json| finding["severity"] == "critical";
        assert_eq!(output.code, Some(findings.iter().any(is_critical).into()), "{output}");
        let text = status(&[]).text();
        let is_shown = expected.iter().all(|kind| text.contains(&format!(" ({}): ", kind.as_str())));
        if is_shown { Ok(text) } else { Err(text) }
    })
}

fn remove_data(cluster: &TestCluster, node: usize) {
    fs::remove_dir_all(cluster.path(NAMES[node])).expect("failed to remove the data directory");
}

fn restart_with_shards(cluster: &mut TestCluster, node: usize, shards: &str) {
    cluster.nodes[node].terminate();
    cluster.nodes[node].set_env("QUORATE_SHARDS", shards);
    cluster.start_node(node);
}

#[test]
fn every_kind_is_provoked_and_has_a_runbook_entry() {
    let provoked = [
        TWO_ZONES,
        LOST_ZONE,
        NEGLECT,
        RESTORED_DISK,
        EMPTY_DISK,
        TWO_EMPTY_DISKS,
        LOST_CHUNK,
        BROKEN_LINK,
        RESOURCE_FAULTS,
        BLOCKED_SHARD_PORTS,
        HALF_UPGRADED_NODE,
        FULL_CHUNK_DIR,
        FAILING_CHUNK_DIR,
        CORRUPT_DATABASE,
        REJECTED_PEER,
        crate::requests::DRILLS,
        &crate::healing::STAGES,
    ];
    let covered: BTreeSet<_> = provoked.into_iter().flatten().chain(FEWER_SHARDS).chain(NOT_PROVOKED).collect();
    assert_eq!(covered, FindingKind::ALL.iter().collect());
}

/// Regression test: nothing warned of the layout, and `status` did not mention the unavailable partitions.
#[test]
#[ignore = "system"]
fn loss_of_one_of_two_zones_is_predicted_and_reported() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 4, partitions: 4, ..ClusterOptions::SMALL });
    cluster.set_purge_after("1s");
    (0..4).for_each(|node| cluster.start_node(node));
    let zones = ["--zone=n1=a", "--zone=n2=a", "--zone=n3=b", "--zone=n4=b"];
    let dry_run = cluster.create_without_grants(4, &[&zones[..], &["--dry-run"]].concat()).expect_code(0).text();
    assert!(dry_run.contains("the loss of zone a would leave"), "{dry_run}");
    cluster.http(0).get("/readyz").expect(503);
    let created = cluster.create_with(&zones).expect_code(0).text();
    let predicted = between(&created, "the loss of zone a would leave ", " without a quorum");
    cluster.wait_all_ready();
    wait_for_agreement(&cluster, "client.toml", &[0, 1, 2, 3], TWO_ZONES);
    cluster.as_app("status --check").expect_code(0);
    let zone = &cluster.as_app("status --json").json()["zones"][0];
    assert!(zone["name"] == "a" && zone["can_be_lost"] == false, "{zone}");
    assert_eq!(format!("{} of 4 partitions", zone["partitions_without_quorum"]), predicted);
    let plan = cluster.as_admin("cluster change --zone n1=c").expect_code(0).text();
    assert!(plan.contains("any 1 node or any 1 zone (a, b, c)") && !plan.contains("the loss of zone"), "{plan}");

    (0..2).for_each(|node| cluster.nodes[node].kill());
    let status = wait_for_agreement(&cluster, "client.toml", &[2, 3], LOST_ZONE);
    assert!(status.contains(&format!("data is unavailable in {predicted}: no read quorum, no write")), "{status}");
    assert!(status.contains("(down for "), "{status}");
    let console = poll_slowly("the suspicion is confirmed", || page(&cluster, 2, "/console"))
        .until(|console| console.contains(">unreachable for "));
    for advice in [status, console, cluster.as_admin("cluster progress --timeout 1s").text()] {
        assert!(advice.contains("is not responding") && !advice.contains("--dead"), "{advice}");
    }
    cluster.as_app("status --timeout 1s").expect_code(0);
    (2..4).for_each(|node| drop(cluster.nodes[node].wait_for_log("data is unavailable in")));
}

/// Regression test: an outage with a known date, such as the expiry of all certificates, showed only in Prometheus.
#[test]
#[ignore = "system"]
fn expiring_certificates_and_other_neglect_are_reported() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    for line in ["ca --days 20", "node n1 --days 2", "node n2", "node n3", "client app", "admin ops"] {
        cluster.quorate().arg("cert").args(line.split(' ')).arg("--force").run().expect_code(0);
    }
    cluster.nodes[0].set_env("QUORATE_DURABILITY", "sync");
    let [certificate, key] = ["certs/n2.crt", "certs/n2.key"].map(|file| cluster.path(file).display().to_string());
    for (api, [first, second]) in [
        ("S3", [0, 1].map(|node| cluster.s3_address(node))),
        ("DYNAMODB", [0, 1].map(|node| cluster.dynamodb_address(node))),
    ] {
        let exposed = format!("0.0.0.0:{}", first.port());
        for (name, value) in [("LISTEN", &*exposed), ("TLS", "off")] {
            cluster.nodes[0].set_env(format!("QUORATE_{api}_{name}"), value);
        }
        let listen = second.to_string();
        for (name, value) in [("LISTEN", &*listen), ("TLS", "files"), ("CERTIFICATE", &*certificate), ("KEY", &*key)] {
            cluster.nodes[1].set_env(format!("QUORATE_{api}_{name}"), value);
        }
    }
    cluster.launch();
    record(&cluster, "ops", "/stale", "first", 30).unwrap();
    record_with(&cluster, "ops", "/degraded", "third", INCOMPLETE, 0).unwrap();
    record_with(&cluster, "ops", "/broken", "second", CORRUPT, 0).unwrap();
    let settings = "cluster set read_quorum=1 backup_interval=1d --allow-stale-reads";
    for line in ["access token add billing --expires 1d", "cluster pause", settings] {
        cluster.as_admin(line).expect_code(0);
    }
    cluster.nodes[1].set_env("QUORATE_STORAGE_DISK_RESERVE", "1024 GiB");
    cluster.nodes[1].set_env("QUORATE_SEEDS", "absent.invalid:7400");
    set_clock(&mut cluster, 2, 3_600);
    for node in 1..3 {
        cluster.nodes[node].terminate();
        cluster.start_node(node);
    }
    cluster.write("certs/n1.crt", "not a certificate");
    let profile = fs::read_to_string(cluster.path("client.toml")).unwrap();
    let stale = format!("nodes = [\"{}\", ", cluster.ports.control(3));
    cluster.write("client.toml", profile.replace("nodes = [", &stale));

    // The largest reserve cannot fill a larger disk.
    let has_large_disk = cluster.status(0)["node"]["disk_free_bytes"].as_u64().unwrap() >= 1 << 40;
    let expected: Vec<_> = NEGLECT.iter().copied().filter(|kind| *kind != DiskFull || !has_large_disk).collect();
    let status = wait_for_agreement(&cluster, "client.toml", &[0, 1, 2], &expected);
    for line in ["critical (node_certificate_expiring): the certificate of n1", "warning (ca_expiring)"] {
        assert!(status.contains(line), "{status}");
    }
    for node in &mut cluster.nodes[..3] {
        node.wait_for_log("the certificate of n1 expires in 1d");
        let log = node.wait_for_log("the CA certificate expires in 19d");
        assert_eq!(log.matches("the CA certificate expires").count(), 1, "{log}");
    }
    // Only an administrator learns whose credentials expire.
    cluster.as_admin("status").expect_stdout(&[" of billing", "client app"]);
    for public in [status, page(&cluster, 0, "/console"), page(&cluster, 0, "/metrics")] {
        assert!(!public.contains("billing") && !public.contains("client app"), "{public}");
    }
}

/// Regression test: a node that was waiting for its seeds told operators and clients to run `cluster create`.
#[test]
#[ignore = "system"]
fn lost_disks_are_reported_without_advice_to_create_a_cluster() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    cluster.set_seeds(3);
    cluster.launch();
    cluster.http(0).put("/v1/kv/t.cas/k", None, b"v").expect(200);
    (0..3).for_each(|node| cluster.nodes[node].kill());

    shell("mv n1 original && cp -a original n1", &cluster.path("")).expect_code(0);
    cluster.start_node(0);
    wait_for_agreement(&cluster, "client.toml", &[0], RESTORED_DISK);

    cluster.nodes[0].kill();
    remove_data(&cluster, 0);
    cluster.start_node(0);
    let tls = "certificate = \"certs/ops.crt\"\nkey = \"certs/ops.key\"\nca = \"certs/ca.crt\"\n";
    cluster.write("n1-only.toml", format!("nodes = [\"{}\"]\n{tls}", cluster.address(0)));
    for advice in [
        wait_for_agreement(&cluster, "n1-only.toml", &[0], EMPTY_DISK),
        wait_for_readyz(&cluster.http(0), "cannot rejoin through the seeds").to_string(),
        cluster.http(0).get("/v1/kv/t/k").expect(503).to_string(),
        cluster.as_app("status --timeout 1s").text(),
        page(&cluster, 0, "/console"),
        cluster.nodes[0].log(),
    ] {
        assert!(advice.contains("join") && !advice.contains("cluster create"), "{advice}");
    }

    remove_data(&cluster, 1);
    (1..3).for_each(|node| cluster.start_node(node));
    cluster.wait_all_ready();
    wait_for_agreement(&cluster, "client.toml", &[2], TWO_EMPTY_DISKS);
}

/// The two ends cannot query each other, and must not take that for the failure of a node.
#[test]
#[ignore = "system"]
fn broken_link_is_one_finding_on_every_node() {
    let mut cluster = TestCluster::prepare(ClusterOptions { proxy_port_offset: 5, ..ClusterOptions::SMALL });
    let network = cluster.start_proxy();
    cluster.launch();
    network.cut(&[ProxyPeer::Node(0)], &[ProxyPeer::Node(1)]);
    let status = wait_for_agreement(&cluster, "client.toml", &[0, 1, 2], BROKEN_LINK);
    assert!(status.matches("(link_down)").count() == 1 && !status.contains("critical"), "{status}");
}

/// Regression test: every request failed, but `status --check` succeeded, because every node responded.
#[test]
#[ignore = "system"]
fn blocked_shard_ports_are_an_outage() {
    let mut cluster = TestCluster::prepare(ClusterOptions { proxy_port_offset: 5, ..ClusterOptions::SMALL });
    let _network = cluster.start_proxy();
    cluster.launch();
    // The proxy does not forward the port of a second shard.
    for node in 0..3 {
        restart_with_shards(&mut cluster, node, "2");
    }
    let status = wait_for_agreement(&cluster, "client.toml", &[0, 1, 2], BLOCKED_SHARD_PORTS);
    assert!(status.contains("no write quorum") && !status.contains("(node_down)"), "{status}");
    let closed = format!(" to 127.0.0.1:{} is down: ", cluster.address(1).port() + 2);
    assert!(status.contains(&closed) && !status.contains("restart it"), "{status}");

    for node in 0..3 {
        restart_with_shards(&mut cluster, node, "1");
    }
    cluster.wait_connected(&[0, 1, 2]);
}

#[cfg(debug_assertions)]
#[test]
#[ignore = "system"]
fn single_node_with_an_interrupted_upgrade_is_reported() {
    let cluster = crate::upgrade::start_upgraded(1);
    crate::upgrade::send_phase(&cluster, 0, crate::upgrade::PREPARE);
    let profile = fs::read_to_string(cluster.path("client.toml")).unwrap();
    let nodes = between(&profile, "nodes = [", "]");
    cluster.write("client.toml", profile.replace(nodes, &format!("\"{}\"", cluster.address(0))));
    wait_for_agreement(&cluster, "client.toml", &[0], HALF_UPGRADED_NODE);
}
