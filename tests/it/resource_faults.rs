//! Every resource of a node fails, hangs or vanishes, on one node and on all, and then returns.
//!
//! Each row of the table at the end is a test. Clients write items and objects through all nodes meanwhile. The cause
//! must be named, no node may ask for a restart, the cluster must recover without a command, and nothing that was
//! acknowledged may be lost. The test restarts processes as the systemd unit does.

use std::fs;
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use self::Fault::{DirectoryVanishes, FileVanishes, Io, NoDescriptors, PowerCut};
use self::Reaction::{Exits, Ignores, Reports, Unready};
use crate::access_web::s3_client;
use crate::chunk_files::LoopDisk;
use crate::readiness::wait_for_readyz;
use crate::support::cluster::NAMES;
use crate::support::s3::S3Client;
use crate::support::{ClusterOptions, HttpClient, HttpResponse, Signal, TestCluster, path_string, shell};
use crate::{wait_for, wait_for_slowly};

const ONE: &[usize] = &[0];
const ALL: &[usize] = &[0, 1, 2];
/// Minimum duration of a fault.
const FAULT_TIME: Duration = Duration::from_secs(5);
/// Minimum duration of a hang on all nodes. It exceeds the time after which a stalled node would ask for a restart.
const SHARED_HANG_TIME: Duration = Duration::from_secs(25);
/// The pause between the writes of a client, which keeps the test cheap.
const WRITE_PAUSE: Duration = Duration::from_secs(1);

/// A fault of a node. In paths, `NODE` stands for the node's name.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    /// A rule of `tests/data/io_faults.c`.
    Io(&'static str),
    FileVanishes(&'static str),
    DirectoryVanishes(&'static str),
    NoDescriptors,
    /// The loss of all that an ext4 file system has not written yet.
    PowerCut,
}

/// The expected behavior of a node with a fault.
#[derive(Debug, Clone, Copy)]
enum Reaction {
    /// The node fails the probes of all listeners, and `node_unhealthy` has this text.
    Unready(&'static str),
    /// The node stays ready, and has a finding of this kind.
    Reports(&'static str),
    /// The node exits, is reported as down, and has this text in its log.
    Exits(&'static str),
    /// The node stays ready.
    Ignores,
}

/// Loads `tests/data/io_faults.c` into all nodes, effective from their next start.
pub(crate) fn load_shim(cluster: &mut TestCluster) {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/io_faults.c");
    let dir = cluster.path("");
    shell(&format!("cc -shared -fPIC -o io_faults.so '{source}' -ldl"), &dir).expect_code(0);
    for (node, process) in cluster.nodes.iter_mut().enumerate() {
        process.set_env("LD_PRELOAD", dir.join("io_faults.so"));
        process.set_env("IO_FAULT", dir.join(format!("fault-{node}")));
    }
}

/// Sets or removes the rule of a node's shim.
pub(crate) fn set_rule(cluster: &TestCluster, node: usize, rule: Option<&str>) {
    let link = cluster.path(&format!("fault-{node}"));
    let changed = rule.map_or_else(|| fs::remove_file(&link), |rule| std::os::unix::fs::symlink(rule, &link));
    changed.expect("failed to change the rule");
}

fn check(holds: bool, otherwise: impl std::fmt::Display) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise.to_string()) }
}

fn ok(response: Result<HttpResponse, String>) -> Result<Vec<u8>, String> {
    response.and_then(|response| if response.status == 200 { Ok(response.body) } else { Err(response.to_string()) })
}

/// A client of one node. A target is the path of an item or an object, and determines its contents.
struct NodeClient {
    http: HttpClient,
    s3: S3Client,
}

impl NodeClient {
    fn targets(key: &str) -> [String; 2] {
        [format!("/v1/kv/carts/{key}?quorum=strict"), format!("/files/{key}")]
    }

    /// Writes a target, or reads and compares it.
    fn send(&self, method: &str, target: &str) -> Result<(), String> {
        let (http, url, value) = match target.starts_with("/files") {
            true => (&self.s3.http, self.s3.presign(method, target, None), target.repeat(15_000)),
            false => (&self.http, target.to_owned(), target.repeat(if target.contains("cold") { 5_000 } else { 1 })),
        };
        let body = ok(http.try_request(method, &url, &[], value.as_bytes()))?;
        check(method == "PUT" || body == value.as_bytes(), format!("{target} has other contents"))
    }

    /// Reads the old targets and writes new ones until `stop` closes. Returns those that were acknowledged.
    fn run(&self, name: &str, stop: &Receiver<()>) -> Vec<String> {
        let mut acknowledged = Vec::new();
        let mut round = 0;
        while stop.recv_timeout(WRITE_PAUSE) == Err(mpsc::RecvTimeoutError::Timeout) {
            round += 1;
            for (old, new) in Self::targets("old").into_iter().zip(Self::targets(&format!("{name}-{round}"))) {
                drop(self.send("GET", &old));
                acknowledged.extend(self.send("PUT", &new).is_ok().then_some(new));
            }
        }
        acknowledged
    }
}

/// A running row of the table.
struct Scenario {
    cluster: TestCluster,
    disk: Option<LoopDisk>,
    fault: Fault,
    nodes: &'static [usize],
}

impl Scenario {
    fn start(fault: Fault, nodes: &'static [usize]) -> Self {
        let mut cluster = TestCluster::prepare(ClusterOptions { partitions: 4, ..ClusterOptions::DURABLE });
        let disk = (fault == PowerCut).then(LoopDisk::mount);
        load_shim(&mut cluster);
        for (node, name) in NAMES.iter().enumerate() {
            let root = match &disk {
                Some(disk) if nodes.contains(&node) => disk.0.path().join("mount"),
                _ => cluster.path(""),
            };
            let chunks = root.join(format!("{name}-chunks"));
            fs::create_dir(&chunks).expect("failed to create the chunk directory");
            for (setting, value) in [
                ("DATA_DIR", path_string(&root.join(format!("{name}-data")))),
                ("STORAGE_CHUNK_DIR", path_string(&chunks)),
                ("S3_LISTEN", cluster.s3_address(node).to_string()),
                ("S3_TLS", "off".to_owned()),
                ("DYNAMODB_LISTEN", cluster.dynamodb_address(node).to_string()),
            ] {
                cluster.nodes[node].set_env(format!("QUORATE_{setting}"), value);
            }
            cluster.nodes[node].add_argument("--detailed-exit-codes");
            if matches!(fault, Io(path) | FileVanishes(path) if path.contains("certs/")) {
                cluster.nodes[node].set_env("QUORATE_DYNAMODB_TLS", "files");
                for (setting, extension) in [("CERTIFICATE", "crt"), ("KEY", "key")] {
                    let path = cluster.path(&format!("certs/{name}.{extension}"));
                    cluster.nodes[node].set_env(format!("QUORATE_DYNAMODB_{setting}"), path);
                }
            } else {
                cluster.nodes[node].set_env("QUORATE_DYNAMODB_TLS", "off");
            }
        }
        cluster.launch();
        // A repeated write must not add a sibling.
        cluster.as_app("table create carts --conflicts lww").expect_code(0);
        Self { cluster, disk, fault, nodes }
    }

    /// Restarts the nodes under host names. The items are then in table files, and in no cache.
    fn restart_with_host_names(&mut self) {
        for &node in self.nodes {
            let address = format!("localhost:{}", self.cluster.address(node).port());
            self.cluster.nodes[node].stop_cleanly();
            self.cluster.nodes[node].set_env("QUORATE_ADVERTISE", address);
            self.cluster.start_node(node);
        }
        self.cluster.wait_all_ready();
    }

    fn run_shell(&self, node: usize, line: &str) {
        shell(&line.replace("NODE", NAMES[node]), &self.cluster.path("")).expect_code(0);
    }

    fn inject(&mut self) {
        if let Some(disk) = &self.disk {
            disk.cut_power();
        }
        for &node in self.nodes {
            match self.fault {
                Io(rule) => set_rule(&self.cluster, node, Some(&rule.replace("NODE", NAMES[node]))),
                FileVanishes(path) | DirectoryVanishes(path) => self.run_shell(node, &format!("mv {path} NODE-gone")),
                NoDescriptors => self.cluster.nodes[node].set_soft_file_limit(Some(3)),
                // Without its file system, the process can save nothing before it exits.
                PowerCut => {}
            }
        }
    }

    fn repair(&mut self) {
        if let Some(disk) = &self.disk {
            disk.remount();
        }
        for &node in self.nodes {
            match self.fault {
                Io(_) => set_rule(&self.cluster, node, None),
                FileVanishes(path) => self.run_shell(node, &format!("mv NODE-gone {path}")),
                // A mount likewise hides what a restarted node has put into the mount point.
                DirectoryVanishes(path) => self.run_shell(node, &format!("rm -rf {path} && mv NODE-gone {path}")),
                NoDescriptors => self.cluster.nodes[node].set_soft_file_limit(None),
                PowerCut => {}
            }
        }
    }

    /// Waits for the affected nodes to exit, and asserts that systemd would restart them.
    fn wait_for_exits(&mut self) {
        let unit = include_str!("../../deploy/systemd/quorate.service");
        let codes = unit.lines().find_map(|line| line.strip_prefix("RestartPreventExitStatus=")).unwrap_or_default();
        for &node in self.nodes {
            // The last node has no quorum, so it may never write. It must then report the fault.
            wait_for_slowly(&format!("{} exits", NAMES[node]), || {
                if !self.cluster.nodes[node].is_running() {
                    return Ok(());
                }
                let running = ALL.iter().filter(|other| self.cluster.nodes[**other].is_running()).count();
                let process = &mut self.cluster.nodes[node];
                if running == 1 && process.log().contains("the health check failed") && process.is_running() {
                    process.signal(Signal::KILL);
                }
                Err("it is running".to_owned())
            });
            let status = self.cluster.nodes[node].wait();
            let is_final =
                status.code().is_some_and(|code| codes.split(' ').any(|expected| expected == code.to_string()));
            assert!(!status.success() && !is_final, "{} would stay down after {status}", NAMES[node]);
        }
    }

    fn start_processes(&mut self) {
        self.nodes.iter().for_each(|node| self.cluster.nodes[*node].start());
    }

    /// Checks the findings and the probes of the affected nodes.
    fn check_reaction(&self, reaction: Reaction) -> Result<(), String> {
        let status = self.cluster.as_app("status --check --json");
        let findings = status.json()["findings"].as_array().cloned().unwrap_or_default();
        let count = |kind: &str, text: &str| {
            findings
                .iter()
                .filter(|finding| finding["kind"] == kind && finding["summary"].to_string().contains(text))
                .count()
        };
        let is_named = match reaction {
            Unready(text) => count("node_unhealthy", text) == self.nodes.len() && status.code == Some(1),
            Reports(kind) => count(kind, "") == self.nodes.len(),
            Exits(_) => return check(count("node_down", "") == self.nodes.len(), status),
            Ignores => status.code == Some(0),
        };
        check(is_named && ["link_down", "node_isolated", "node_down"].iter().all(|kind| count(kind, "") == 0), status)?;
        if self.fault == NoDescriptors {
            // The nodes cannot accept a connection.
            return Ok(());
        }
        for &node in self.nodes {
            let http = self.cluster.http(node);
            http.get("/healthz").expect(200);
            if let Unready(_) = reaction {
                let s3 = HttpClient::new(self.cluster.s3_address(node)).get("/_health");
                let dynamodb = HttpClient::new(self.cluster.dynamodb_address(node)).get("/");
                [http.get("/readyz"), s3, dynamodb]
                    .iter()
                    .try_for_each(|response| check(response.status == 503, response))?;
                check(http.metric("quorate_component_failing") > 0.0, "the metric shows no fault")?;
            } else {
                ok(Ok(http.get("/readyz")))?;
            }
        }
        Ok(())
    }
}

fn run(fault: Fault, nodes: &'static [usize], reaction: Reaction) {
    let mut scenario = Scenario::start(fault, nodes);
    let key = s3_client(&scenario.cluster, "app");
    let client = |cluster: &TestCluster, node| {
        let http = HttpClient::new(cluster.s3_address(node));
        NodeClient {
            http: cluster.http(node),
            s3: S3Client { http, key_id: key.key_id.clone(), secret: key.secret.clone() },
        }
    };
    let last = client(&scenario.cluster, 2);
    let mut acknowledged = Vec::new();
    let mut write = |client: &NodeClient, name: &str| {
        for target in NodeClient::targets(name) {
            wait_for_slowly(&format!("{target} is written"), || client.send("PUT", &target));
            acknowledged.push(target);
        }
    };
    wait_for("the bucket exists", || ok(Ok(last.s3.request("PUT", "/files", None, &[]))));
    write(&last, "old");
    if matches!(fault, Io(rule) if rule.contains("read -data") || rule.contains("lookup")) {
        // This item is too large to share a cached block with another.
        write(&last, "cold");
        scenario.restart_with_host_names();
    }
    let writers = [0, 1, 2].map(|node| {
        let client = client(&scenario.cluster, node);
        let (stop, stopped) = mpsc::channel();
        (stop, thread::spawn(move || client.run(NAMES[node], &stopped)))
    });
    write(&last, "before");

    scenario.inject();
    let injected_at = Instant::now();
    if let Exits(cause) = reaction {
        scenario.wait_for_exits();
        assert!(nodes.iter().all(|node| scenario.cluster.nodes[*node].log().contains(cause)), "a log lacks {cause:?}");
        scenario.start_processes();
        scenario.wait_for_exits();
    } else {
        // A reload reads files and writes to the log.
        for node in nodes {
            scenario.cluster.nodes[*node].signal(Signal::HUP);
        }
    }
    wait_for_slowly(&format!("{reaction:?}"), || {
        if fault == Io("fail read -data/rocksdb/") {
            drop(last.send("GET", "/v1/kv/carts/cold?r=3"));
        }
        scenario.check_reaction(reaction)
    });
    eprintln!("the fault was named after {:.1?}", injected_at.elapsed());
    if nodes == ONE || matches!(reaction, Ignores | Reports("certificate_reload_failing" | "resolve_failure")) {
        write(&last, "during");
    }
    let is_shared_hang = nodes == ALL && matches!(fault, Io(rule) if rule.starts_with("hang"));
    thread::sleep(if is_shared_hang { SHARED_HANG_TIME } else { FAULT_TIME }.saturating_sub(injected_at.elapsed()));
    wait_for_slowly(&format!("still {reaction:?}"), || scenario.check_reaction(reaction));

    scenario.repair();
    let repaired_at = Instant::now();
    if let Exits(_) = reaction {
        scenario.start_processes();
    }
    scenario.cluster.wait_all_ready();
    eprintln!("all nodes were ready after {:.1?}", repaired_at.elapsed());
    write(&client(&scenario.cluster, 0), "after");
    for writer in writers.map(|(_, writer)| writer) {
        acknowledged.extend(writer.join().expect("a writer panicked"));
    }
    wait_for_slowly("the status passes", || scenario.check_reaction(Ignores));
    for target in acknowledged {
        wait_for_slowly(&format!("{target} is intact"), || last.send("GET", &target));
    }
}

/// Regression test: the runtime waited for the thread that polls the files, and the main thread for the reload.
#[test]
#[ignore = "soak"]
fn node_stops_while_its_configuration_and_certificates_hang() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 1, partitions: 4, ..ClusterOptions::SMALL });
    load_shim(&mut cluster);
    cluster.launch();
    set_rule(&cluster, 0, Some("hang read /n1."));
    cluster.nodes[0].signal(Signal::HUP);
    cluster.nodes[0].wait_for_log("reload failed");
    cluster.nodes[0].wait_for_log("the certificate files do not respond");
    cluster.nodes[0].stop_cleanly();
}

/// Starts a cluster whose memtables fill quickly.
fn start_with_small_write_buffers() -> TestCluster {
    let mut cluster = TestCluster::prepare(ClusterOptions { partitions: 4, ..ClusterOptions::SMALL });
    load_shim(&mut cluster);
    cluster.nodes.iter_mut().for_each(|node| node.set_env("QUORATE_STORAGE_WRITE_BUFFERS", "16 MiB"));
    cluster.launch();
    cluster.as_app("table create t --conflicts lww").expect_code(0);
    cluster
}

/// Breaks the flushes of a node with `rule`, and writes through it until RocksDB has no memtable left.
fn stall_writes(cluster: &TestCluster, node: usize, rule: &str) {
    set_rule(cluster, node, Some(rule));
    let http = cluster.http(node);
    wait_for("RocksDB stops writes", || {
        drop(http.try_request("PUT", "/v1/kv/t/k?w=3&timeout_ms=500", &[], &vec![0; 500_000]));
        check(http.metric("quorate_writes_stopped") > 0.0, "it accepts writes")
    });
}

/// Regression test: a write stall was reported as a hung disk, and made all nodes unready that shared it.
#[test]
#[ignore = "system"]
fn write_stall_is_named_and_takes_out_only_a_minority() {
    let cluster = start_with_small_write_buffers();
    cluster.http(0).request("PUT", "/v1/kv/t/old?w=3", &[], b"v").expect(200);
    stall_writes(&cluster, 0, "hang write .sst");
    wait_for_readyz(&cluster.http(0), " for ").expect_error(503, "not_ready", &["RocksDB has stalled writes"]);

    stall_writes(&cluster, 1, "hang write .sst");
    wait_for_slowly("both stalls are named", || {
        let status = cluster.as_app("status").text();
        check(status.matches("RocksDB has stalled writes").count() == 2 && !status.contains("not responded"), status)
    });
    for node in 0..2 {
        wait_for("the node is ready", || ok(Ok(cluster.http(node).get("/readyz"))));
        cluster.http(node).get("/healthz").expect(200);
    }

    // Regression test: the stall blocked the shards in their commits, and thus stopped reads too.
    for _ in 0..20 {
        let put = cluster.http(0).request("PUT", "/v1/kv/t/k?timeout_ms=100", &[], &vec![0; 500_000]);
        assert_ne!(put.status, 200);
    }
    // The stalled node passes a write on to the healthy owner.
    cluster.http(0).request("PUT", "/v1/kv/t/new?w=1&timeout_ms=10000", &[], b"v").expect(200);
    cluster.http(0).get("/v1/kv/t/old?r=3").expect(200);

    (0..2).for_each(|node| set_rule(&cluster, node, None));
    wait_for_slowly("the stalls end", || {
        let status = cluster.as_app("status --check");
        check(status.code == Some(0), status)
    });
}

/// Regression test: nothing retried the failed flushes, so the stall lasted until a restart.
#[test]
#[ignore = "system"]
fn write_stall_from_failed_flushes_ends_with_the_fault() {
    let cluster = start_with_small_write_buffers();
    let http = cluster.http(0);
    stall_writes(&cluster, 0, "fail write .sst");
    // The retries must not let writes into memory, and reads go on.
    let errors = http.metric("quorate_background_errors_total");
    wait_for_slowly("a further flush fails", || check(http.metric("quorate_background_errors_total") > errors, errors));
    for _ in 0..20 {
        assert_ne!(http.request("PUT", "/v1/kv/t/k?w=3&timeout_ms=100", &[], &vec![0; 500_000]).status, 200);
    }
    http.get("/v1/kv/t/k?r=3").expect(200);
    set_rule(&cluster, 0, None);
    wait_for_slowly("the stall ends", || check(http.metric("quorate_writes_stopped") < 1.0, "writes are stopped"));
    http.request("PUT", "/v1/kv/t/k?w=3&timeout_ms=10000", &[], b"v").expect(200);
}

/// Defines the tests of each row. `make` finds a test's tier on the line before its `fn`.
macro_rules! table {
    ($($fault:expr => $reaction:expr, { $(#[$tier:meta] fn $name:ident($nodes:expr);)* })*) => {
        $($(#[test] #[$tier] fn $name() { run($fault, $nodes, $reaction); })*)*
    };
}

table! {
    Io("hang write -data/") => Unready("the data disk has not responded"), {
        #[ignore = "system"]
        fn data_writes_hang_on_one_node(ONE);
        #[ignore = "soak"]
        fn data_writes_hang_on_all_nodes(ALL);
    }
    Io("fail write -data/") => Exits("Input/output error"), {
        #[ignore = "soak"]
        fn data_writes_fail_on_one_node(ONE);
        #[ignore = "soak"]
        fn data_writes_fail_on_all_nodes(ALL);
    }
    Io("hang fsync -data/") => Unready("the data disk has not responded"), {
        #[ignore = "soak"]
        fn data_fsyncs_hang_on_one_node(ONE);
        #[ignore = "soak"]
        fn data_fsyncs_hang_on_all_nodes(ALL);
    }
    Io("fail fsync -data/") => Exits("Input/output error"), {
        #[ignore = "soak"]
        fn data_fsyncs_fail_on_one_node(ONE);
        #[ignore = "soak"]
        fn data_fsyncs_fail_on_all_nodes(ALL);
    }
    Io("hang read -data/") => Unready("the data disk has not responded"), {
        #[ignore = "soak"]
        fn data_reads_hang_on_one_node(ONE);
        #[ignore = "soak"]
        fn data_reads_hang_on_all_nodes(ALL);
    }
    Io("fail read -data/") => Unready("the data disk has failed"), {
        #[ignore = "soak"]
        fn data_reads_fail_on_one_node(ONE);
        #[ignore = "soak"]
        fn data_reads_fail_on_all_nodes(ALL);
    }
    Io("fail read -data/rocksdb/") => Unready("the data disk has failed to read most table files"), {
        #[ignore = "soak"]
        fn table_file_reads_fail_on_one_node(ONE);
        #[ignore = "soak"]
        fn table_file_reads_fail_on_all_nodes(ALL);
    }
    DirectoryVanishes("NODE-data") => Exits("-data"), {
        #[ignore = "soak"]
        fn data_disk_vanishes_on_one_node(ONE);
        #[ignore = "soak"]
        fn data_disk_vanishes_on_all_nodes(ALL);
    }
    PowerCut => Exits("Input/output error"), {
        #[ignore = "soak"]
        fn power_is_cut_on_one_node(ONE);
        #[ignore = "soak"]
        fn power_is_cut_on_all_nodes(ALL);
    }
    Io("hang write -chunks/") => Reports("chunk_dir_failing"), {
        #[ignore = "soak"]
        fn chunk_writes_hang_on_one_node(ONE);
        #[ignore = "soak"]
        fn chunk_writes_hang_on_all_nodes(ALL);
    }
    Io("fail write -chunks/") => Reports("chunk_dir_failing"), {
        #[ignore = "soak"]
        fn chunk_writes_fail_on_one_node(ONE);
        #[ignore = "soak"]
        fn chunk_writes_fail_on_all_nodes(ALL);
    }
    Io("hang read -chunks/") => Reports("chunk_dir_failing"), {
        #[ignore = "soak"]
        fn chunk_reads_hang_on_one_node(ONE);
        #[ignore = "soak"]
        fn chunk_reads_hang_on_all_nodes(ALL);
    }
    Io("fail read -chunks/") => Reports("chunk_dir_failing"), {
        #[ignore = "soak"]
        fn chunk_reads_fail_on_one_node(ONE);
        #[ignore = "system"]
        fn chunk_reads_fail_on_all_nodes(ALL);
    }
    Io("fail fsync -chunks/") => Exits("Input/output error"), {
        #[ignore = "soak"]
        fn chunk_fsyncs_fail_on_one_node(ONE);
        #[ignore = "soak"]
        fn chunk_fsyncs_fail_on_all_nodes(ALL);
    }
    DirectoryVanishes("NODE-chunks") => Exits("has disappeared"), {
        #[ignore = "soak"]
        fn chunk_disk_vanishes_on_one_node(ONE);
        #[ignore = "soak"]
        fn chunk_disk_vanishes_on_all_nodes(ALL);
    }
    Io("hang write /NODE.log") => Ignores, {
        #[ignore = "soak"]
        fn log_hangs_on_one_node(ONE);
        #[ignore = "soak"]
        fn log_hangs_on_all_nodes(ALL);
    }
    Io("fail write /NODE.log") => Ignores, {
        #[ignore = "soak"]
        fn log_fails_on_one_node(ONE);
        #[ignore = "soak"]
        fn log_fails_on_all_nodes(ALL);
    }
    FileVanishes("NODE.log") => Ignores, {
        #[ignore = "soak"]
        fn log_vanishes_on_one_node(ONE);
        #[ignore = "soak"]
        fn log_vanishes_on_all_nodes(ALL);
    }
    Io("hang read /certs/") => Reports("certificate_reload_failing"), {
        #[ignore = "soak"]
        fn certificates_hang_on_one_node(ONE);
        #[ignore = "soak"]
        fn certificates_hang_on_all_nodes(ALL);
    }
    Io("fail read /certs/") => Reports("certificate_reload_failing"), {
        #[ignore = "soak"]
        fn certificates_fail_on_one_node(ONE);
        #[ignore = "soak"]
        fn certificates_fail_on_all_nodes(ALL);
    }
    FileVanishes("certs/NODE.crt") => Reports("certificate_reload_failing"), {
        #[ignore = "soak"]
        fn certificates_vanish_on_one_node(ONE);
        #[ignore = "soak"]
        fn certificates_vanish_on_all_nodes(ALL);
    }
    Io("hang lookup localhost") => Reports("resolve_failure"), {
        #[ignore = "soak"]
        fn lookups_hang_on_one_node(ONE);
        #[ignore = "soak"]
        fn lookups_hang_on_all_nodes(ALL);
    }
    Io("fail lookup localhost") => Reports("resolve_failure"), {
        #[ignore = "soak"]
        fn lookups_fail_on_one_node(ONE);
        #[ignore = "soak"]
        fn lookups_fail_on_all_nodes(ALL);
    }
    NoDescriptors => Unready("no file descriptor"), {
        #[ignore = "system"]
        fn descriptors_run_out_on_one_node(ONE);
        #[ignore = "soak"]
        fn descriptors_run_out_on_all_nodes(ALL);
    }
}
