//! Opens files that an earlier build wrote. See `src/docs/internals/releasing.md#fixtures`.
//!
//! ```text
//!   tests/data/releases/NAME/
//!     data/n1, n2, n3    the data directories of a killed cluster with two replicas, and hints for n3
//!     backup/            a repository with a full and an incremental backup, and its key
//!     export/            one export per table
//!     expected.json      the contents as that build read them, and the fields of `Dataset`
//! ```
//!
//! The fixtures of 0.2.0 and 0.3.0 have only a backup and exports. That of 0.4.0 has a backup, and one data directory
//! that must be refused. Certificates would expire, so each run issues new ones for the same IDs.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use quorate_protocol::types::Durability;
use serde_json::{Value as Json, json};

use crate::dev_command::DevProcess;
use crate::disk_restore::open_store;
use crate::release_data::{Dataset, assert_writable};
use crate::support::backup::{Repository, Site, assert_same, files_below};
use crate::support::cluster::{ClusterOptions, NAMES, TestCluster};
use crate::support::command::shell;
use crate::support::process::Process;
use crate::wait_for;

/// The directory of the fixtures, relative to the package root, in which Cargo runs tests.
const RELEASES: &str = "tests/data/releases";
/// The first release whose data directories must stay readable.
const FIRST_STABLE: &str = "0.5.0";
/// The releases with a fixture, in the order of their format levels, which start at 1.
const RELEASE_NAMES: [&str; 4] = ["0.2.0", "0.3.0", "0.4.0", FIRST_STABLE];

/// The files that one build wrote.
struct Fixture {
    path: PathBuf,
    level: u8,
    expected: Json,
}

impl Fixture {
    fn load(name: &str) -> Self {
        let path = Path::new(RELEASES).join(name).canonicalize().expect("the fixture is missing");
        let expected = fs::read(path.join("expected.json")).expect("failed to read expected.json");
        let (level, _) = (1..).zip(RELEASE_NAMES).find(|(_, release)| *release == name).expect("unknown release");
        Self { path, level, expected: serde_json::from_slice(&expected).expect("expected.json is invalid") }
    }

    /// Copies a subdirectory's files into `target`, with the private modes that git does not keep.
    fn copy(&self, name: &str, target: &Path) {
        shell(&format!("umask 077 && cp -r '{}'/{name}/* .", self.path.display()), target).expect_code(0);
    }

    /// Returns a stored result of [`Site::contents`], without the values that have expired since.
    fn contents(&self, name: &str) -> Vec<String> {
        let mut lines: Vec<String> = serde_json::from_value(self.expected[name].clone()).expect("expected lines");
        let now = humantime::format_rfc3339(SystemTime::now()).to_string();
        lines.retain(|line| line.split_once("\"expires_at\":\"").is_none_or(|(_, time)| *time > *now));
        // The lines that are not JSON come from S3 listings, which had milliseconds up to 0.4.0.
        for line in lines.iter_mut().filter(|line| !line.starts_with('{')) {
            if let Some(end) = line.find("Z ").or(line.find("Z<")) {
                line.replace_range(end - 3..end, "000");
            }
        }
        lines
    }

    fn dataset(&self) -> Dataset {
        Dataset(self.expected.clone())
    }
}

/// Makes a copied data directory count as the original, as it does in an upgrade. A node resets the feed
/// logs of a copy, and copies on all nodes are a majority loss.
fn adopt_copy(path: PathBuf) {
    let mut store = open_store(path, Durability::Sync);
    let identity = store.meta().identity().expect("failed to read the identity").expect("the node has started before");
    store.start_boot(identity.node, identity.cluster, identity.disk).expect("failed to claim the directory");
    store.finish_boot().expect("failed to record the directory");
}

/// Prepares three nodes with the IDs of the fixtures. They find each other on new addresses through their seeds.
fn prepare_cluster() -> TestCluster {
    let mut cluster = TestCluster::prepare(ClusterOptions::DURABLE);
    fs::remove_dir_all(cluster.path("certs")).expect("failed to remove the certificates");
    let cert = |line: &str| drop(cluster.quorate().arg("cert").args(line.split(' ')).run().expect_code(0));
    cert(&format!("ca --cluster {}", "c".repeat(32)));
    cert("client app");
    cert("admin ops");
    for (node, name) in NAMES.iter().enumerate() {
        cert(&format!("node {name} --id {}", name[1..].repeat(32)));
        let config = format!("seeds = [\"{}\"]\n{}", cluster.address(0), cluster.config(node));
        fs::write(cluster.path(&format!("{name}.toml")), config).expect("failed to write the config");
    }
    cluster.write_profile("admin.toml", "ops");
    cluster.enable_s3(0);
    cluster
}

/// Waits until the number of hints on n1 and n2 satisfies `accept`.
fn wait_for_hints(cluster: &TestCluster, accept: fn(u64) -> bool) {
    wait_for("the expected number of hints", || {
        let hints = (0..2).map(|node| cluster.status(node)["node"]["hints"].as_u64().expect("expected a count")).sum();
        if accept(hints) { Ok(()) } else { Err(format!("{hints} hints")) }
    });
}

/// Asserts that `process` fails to start on `directory/n1`, names the remedy, and changes no file or mode there.
fn assert_refused_unchanged(process: &mut Process, directory: &Path) {
    let describe = || {
        let script = "find n1 -printf '%p %m %T@\\n' | sort && find n1 -type f -exec sha256sum {} + | sort";
        shell(script, directory).expect_code(0).text()
    };
    let before = describe();
    process.start();
    assert_eq!(process.wait().code(), Some(1));
    let log = process.log();
    assert!(log.contains("back up the cluster with quorate 0.4.0, and restore the backup"), "{log}");
    assert_eq!(describe(), before);
}

/// An accepted directory would have its mode restricted and its missing `FORMAT.copy` written.
#[test]
fn data_directory_of_0_4_0_is_refused_unchanged() {
    let fixture = Fixture::load("0.4.0");
    for change in ["true", "echo 10 > FORMAT && rm FORMAT.copy", "echo 9 | tee FORMAT FORMAT.copy && chmod 750 .."] {
        let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
        let directory = cluster.path("");
        fixture.copy("data", &directory);
        shell(change, &directory.join("n1/rocksdb")).expect_code(0);
        assert_refused_unchanged(&mut cluster.nodes[0], &directory);
    }

    let mut dev = DevProcess::new(&["--dir", "."]);
    fixture.copy("data", dev.dir.path());
    assert_refused_unchanged(&mut dev.process, dev.dir.path());
}

#[test]
fn released_data_directories_open_and_accept_writes() {
    let fixture = Fixture::load(FIRST_STABLE);
    let mut cluster = prepare_cluster();
    fixture.copy("data", &cluster.path(""));
    cluster.enable_dynamodb();
    for node in NAMES {
        adopt_copy(cluster.path(node));
    }
    let unset = fs::read_to_string(cluster.path("n1.toml")).unwrap().replace("shards = 1\n", "");
    fs::write(cluster.path("n1.toml"), unset).unwrap();
    (0..2).for_each(|node| cluster.start_node(node));
    assert_eq!(cluster.status(0)["node"]["shards"], 1, "an existing node keeps its shard count");
    wait_for_hints(&cluster, |hints| hints > 0);
    cluster.start_node(2);
    cluster.wait_all_ready();
    wait_for_hints(&cluster, |hints| hints == 0);
    let site = Site::new(cluster, &fixture.expected["app_key"]);
    assert_same(&site.contents(), &fixture.contents("data"));
    fixture.dataset().assert_readable(&site, fixture.level);
    assert_eq!(site.run("get unflushed").text(), "logged");
    fixture.dataset().assert_original(&site);
    assert_writable(&site, fixture.level);
    // Repair from another replica must not hide an unreadable file. Only the copied directory is a known error.
    let logs: String = site.cluster.nodes.iter().map(Process::log).collect();
    assert_eq!(logs.lines().find(|line| line.contains("ERROR") && !line.contains("may be an older copy")), None);
}

/// Restores the fixture's backup into a new cluster, checks and updates all data, and adds a backup to the repository.
fn assert_backup_restores(fixture: &Fixture) {
    let repository = Repository::at("repository").with_env("QUORATE_BACKUP_KEY_FILE", "backup.key");
    fixture.copy("backup", repository.dir.path());
    let site = Site::small_with_dynamodb();
    site.restore(&repository, "latest --exact-bucket-config");
    assert_same(&site.contents(), &fixture.contents("backup"));
    fixture.dataset().assert_readable(&site, fixture.level);
    assert_writable(&site, fixture.level);
    site.create(&repository);
    repository.run("verify --read-data");
}

#[test]
fn backup_of_0_2_0_restores_completely() {
    assert_backup_restores(&Fixture::load("0.2.0"));
}

#[test]
fn backup_of_0_3_0_restores_completely() {
    assert_backup_restores(&Fixture::load("0.3.0"));
}

#[test]
fn backup_of_0_4_0_restores_completely() {
    assert_backup_restores(&Fixture::load("0.4.0"));
}

#[test]
fn released_backups_restore_and_accept_another_backup() {
    assert_backup_restores(&Fixture::load(FIRST_STABLE));
}

#[test]
fn released_exports_import() {
    for release in ["0.2.0", "0.3.0", FIRST_STABLE] {
        assert_exports_import(&Fixture::load(release));
    }
}

fn assert_exports_import(fixture: &Fixture) {
    let site = Site::small();
    fixture.copy("export", &site.cluster.path(""));
    let files = files_below(&fixture.path.join("export"));
    let tables: Vec<_> = files.iter().map(|file| file.trim_end_matches(".jsonl")).collect();
    for file in &files {
        site.run(&format!("import {file}"));
    }
    let [found, expected] = [site.contents(), fixture.contents("data")].map(|mut lines| {
        lines.retain(|line| tables.iter().any(|table| line.contains(&format!("\"table\":\"{table}\""))));
        lines
    });
    assert!(!expected.is_empty());
    assert_same(&found, &expected);
}

/// Writes the fixture of this release.
#[test]
#[ignore = "manual: writes to the source tree"]
fn write_release_fixture() {
    let target = std::path::absolute(RELEASES).unwrap().join(env!("CARGO_PKG_VERSION"));
    assert!(!target.exists(), "{} exists, and the fixture of a published release must not change", target.display());
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    assert_eq!(host.trim(), "localhost", "SST files record the host name; see releasing.md#fixtures");

    let (mut site, mut expected) = start_filled_cluster();
    let directory = site.cluster.path("");
    let run = |line: &str| drop(shell(line, &directory).expect_code(0));
    crash_with_hints(&mut site);
    // The info log and the options contain paths, and are never read.
    run("mkdir -p out/data out/export && cp -r n1 n2 n3 out/data && rm out/data/*/rocksdb/LOG* out/data/*/*/OPTIONS*");

    (0..3).for_each(|node| site.cluster.start_node(node));
    site.cluster.wait_all_ready();
    wait_for_hints(&site.cluster, |hints| hints == 0);
    expected["data"] = json!(site.contents());
    for table in ["default", "exact", "names.cas", "pages~4", "sessions"] {
        site.run(&format!("export --table {table} --output out/export/{table}.jsonl"));
    }
    let repository = Repository::local();
    site.create(&repository);
    site.fill("t", 2..4, 1);
    site.run("delete k1 --table t");
    site.create(&repository);
    expected["backup"] = json!(site.contents());

    fs::write(directory.join("out/expected.json"), format!("{expected:#}\n")).unwrap();
    let files = files_below(&directory.join("out/data"));
    assert!([".sst", ".blob", ".log"].iter().all(|suffix| files.iter().any(|file| file.ends_with(suffix))));
    run(&format!("cp -r '{}' out/backup && find out -type d -empty -delete", repository.dir.path().display()));
    run(&format!("cp -r out '{}'", target.display()));
}

/// Starts a cluster with every kind of data. Also returns the first fields of `expected.json`.
fn start_filled_cluster() -> (Site, Json) {
    let mut cluster = prepare_cluster();
    cluster.enable_dynamodb();
    (0..3).for_each(|node| cluster.start_node(node));
    cluster.create_with(&["--partitions", "2", "--replicas", "2"]).expect_code(0);
    cluster.wait_all_ready();
    let app_key = cluster.access("key add app --json").expect_code(0).json();
    let site = Site::new(cluster, &app_key);
    let mut expected = Dataset::write(&site).0;
    site.fill("t", 0..3, 0);
    expected["app_key"] = app_key;
    (site, expected)
}

/// Flushes all data, and then kills the nodes with further writes and hints in their write-ahead logs.
fn crash_with_hints(site: &mut Site) {
    // A node first dials the stored addresses of its peers, so those must not belong to the nodes of another test.
    for file in ["n1.toml", "n2.toml", "n3.toml", "admin.toml"].map(|name| site.cluster.path(name)) {
        let mut text = fs::read_to_string(&file).expect("failed to read the config");
        for (node, address) in site.cluster.addresses().iter().enumerate() {
            text = text.replace(&address.to_string(), &format!("127.0.2.{}:17400", node + 1));
        }
        fs::write(file, text).expect("failed to write the config");
    }
    for node in &mut site.cluster.nodes {
        node.stop_cleanly();
    }
    (0..3).for_each(|node| site.cluster.start_node(node));
    site.cluster.wait_all_ready();
    for line in ["put unflushed logged", "delete k0 --table t", "add unflushed 2 --table names.cas"] {
        site.run(line);
    }
    site.cluster.nodes[2].kill();
    for key in 0..12 {
        site.run(&format!("put k{key} v --table hinted --sibling --timeout 30s"));
    }
    wait_for_hints(&site.cluster, |hints| hints > 0);
    (0..2).for_each(|node| site.cluster.nodes[node].kill());
}
