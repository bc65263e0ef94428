//! Tests with the binary of the previous release, whose absolute path must be in `OLD_QUORATE`.

use std::fs;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::thread;

use quorate_client::{Client, wall_clock_now};
use quorate_pki::secrets::hash_token;
use quorate_protocol::access::AccessPolicy;
use quorate_protocol::formats::FormatLevel::{V1, V3};
use quorate_protocol::formats::FormatPhase;
use serde_json::Value as Json;
use tokio::runtime::Runtime;

use crate::corruption::{flip_bit, stop, wait_for_rows, wait_until_salvaged, write_rows};
use crate::formats::{TOO_OLD, admin, assert_prints, launch_at, send_phase, storage_format};
use crate::readiness::wait_for_readyz;
use crate::rebalance::{change, progress};
use crate::release_data::{Dataset, assert_writable};
use crate::resource_faults::{load_shim, set_rule};
use crate::support::backup::{Repository, Site, assert_same, id, random_bytes};
use crate::support::cluster::{ClusterOptions, TOKEN, TestCluster, runtime};
use crate::support::command::{CliCommand, shell};
use crate::support::http::HttpClient;
use crate::support::process::{PROGRAM, Signal};
use crate::support::s3::S3Client;
use crate::support::workload::address;
use crate::{wait_for, wait_for_slowly};

/// The sizes of objects, which take turns. Only the new release stores the first in its manifest, and none the second.
const OBJECT_BYTES: [usize; 2] = [8 << 10, 16 << 10];

fn old_program() -> String {
    std::env::var("OLD_QUORATE").expect("set OLD_QUORATE to the previous release's binary, or run `make soak`")
}

/// The way in which one worker reaches the cluster.
#[derive(Debug, Clone, Copy)]
enum Api {
    Quic,
    /// QUIC, from the command line of the previous release.
    OldQuic,
    Http,
    S3,
}

const APIS: [Api; 4] = [Api::Quic, Api::OldQuic, Api::Http, Api::S3];

/// One worker per API. In each round, a worker writes a new key, increments its counter and reads the previous key.
///
/// HTTP and S3 requests are never retried. They go to the nodes in turn, as through a load balancer.
struct Load {
    client: Client,
    runtime: Runtime,
    old_command: CliCommand,
    access_key: Json,
    backends: [RwLock<Option<(HttpClient, S3Client)>>; 3],
    /// The number of rounds that each worker has completed.
    rounds: [AtomicU64; APIS.len()],
    /// Each worker holds its lock during a round, so a failed request poisons it.
    in_round: [Mutex<()>; APIS.len()],
    /// Whether the cluster is still at format level 1, which has no touches.
    is_level_1: AtomicBool,
}

impl Load {
    fn new(cluster: &TestCluster) -> Self {
        let runtime = runtime();
        let load = Self {
            client: cluster.client(&runtime),
            runtime,
            old_command: cluster.quorate().program(&old_program()),
            access_key: cluster.access("key add app --json").expect_code(0).json(),
            backends: Default::default(),
            rounds: Default::default(),
            in_round: Default::default(),
            is_level_1: AtomicBool::new(false),
        };
        (0..3).for_each(|node| load.add_backend(cluster, node));
        load.with_backend(0, |_, s3| s3.request("PUT", "/load", None, &[]).expect(200));
        load
    }

    fn add_backend(&self, cluster: &TestCluster, node: usize) {
        let clients = (cluster.http(node), S3Client::new(cluster.s3_address(node), &self.access_key));
        *self.backends[node].write().expect("no writer panics") = Some(clients);
    }

    fn with_backend<T>(&self, round: u64, request: impl Fn(&HttpClient, &S3Client) -> T) -> T {
        wait_for("a node is in the load balancer", || {
            let mut backends = self.backends.iter().cycle().skip((round % 3) as usize).take(3);
            let result = backends.find_map(|it| it.try_read().ok()?.as_ref().map(|(http, s3)| request(http, s3)));
            result.ok_or_else(String::new)
        })
    }

    fn completed(&self, api: Api) -> u64 {
        self.rounds[api as usize].load(Ordering::Relaxed)
    }

    /// Runs the workers during `action`, and then checks that each of their writes took effect once.
    fn during(&self, action: impl FnOnce()) {
        thread::scope(|scope| {
            // The workers stop when this is dropped, even by a panic.
            let running = Arc::new(());
            for api in APIS {
                let running = Arc::downgrade(&running);
                scope.spawn(move || {
                    while running.strong_count() > 0 {
                        self.run_round(api);
                    }
                });
            }
            action();
        });
        for api in APIS {
            (0..self.completed(api)).for_each(|round| self.assert_stored(api, round));
        }
        for api in [Api::Quic, Api::OldQuic, Api::Http] {
            let counter = self.with_backend(0, |http, _| http.get(&format!("/v1/kv/load.cas/{api:?}")).json());
            assert_eq!(counter, self.completed(api));
        }
        eprintln!("rounds: {:?}", APIS.map(|api| (api, self.completed(api))));
    }

    fn run_round(&self, api: Api) {
        let _in_round = self.in_round[api as usize].lock();
        let round = self.completed(api);
        let counter = format!("{api:?}");
        let key = format!("{api:?}-{round}");
        let can_touch = !self.is_level_1.load(Ordering::Relaxed);
        match api {
            Api::Quic => self.runtime.block_on(async {
                self.client.put(address("load", &key), key.clone()).strict().send().await.expect("a put failed");
                self.client.add(address("load.cas", &counter), 1).send().await.expect("an addition failed");
            }),
            Api::OldQuic => {
                self.old_command.clone().args(["put", &key, &key, "--table", "load"]).run().expect_code(0);
                if can_touch {
                    self.old_command
                        .clone()
                        .args(["touch", &key, "--ttl", "1d", "--table", "load"])
                        .run()
                        .expect_code(0);
                }
                self.old_command.clone().args(["add", &counter, "1", "--table", "load.cas"]).run().expect_code(0);
            }
            Api::Http => self.with_backend(round, |http, _| {
                http.put(&format!("/v1/kv/load/{key}?quorum=strict"), None, key.as_bytes()).expect(200);
                http.request("POST", &format!("/v1/kv/load.cas/{counter}?add=1"), &[], b"").expect(200);
                if can_touch {
                    http.request("PATCH", &format!("/v1/kv/load/{key}?ttl_ms=86400000"), &[], b"").expect(200);
                }
                // Each release must continue from the other's values and tombstones, as for a lock.
                http.request("PUT", "/v1/kv/load.cas/lock", &[("if-none-match", "*")], b"held").expect(200);
                http.request("DELETE", "/v1/kv/load.cas/lock", &[], b"").expect(200);
            }),
            Api::S3 => self.with_backend(round, |_, s3| {
                s3.request(
                    "PUT",
                    &format!("/load/{key}"),
                    None,
                    &random_bytes(round, OBJECT_BYTES[usize::from(round % 2 == 1)]),
                )
                .expect(200);
            }),
        }
        self.assert_stored(api, round.saturating_sub(1));
        self.rounds[api as usize].fetch_add(1, Ordering::Relaxed);
    }

    fn assert_stored(&self, api: Api, round: u64) {
        let key = format!("{api:?}-{round}");
        match api {
            Api::Quic | Api::OldQuic => {
                let found = self.runtime.block_on(self.client.get(address("load", &key)).strict().send());
                assert_eq!(found.expect("a get failed").single().expect("a write was lost").bytes, key);
            }
            Api::Http => self.with_backend(round + 1, |http, _| {
                assert_eq!(http.get(&format!("/v1/kv/load/{key}?quorum=strict")).expect(200).body, key.as_bytes());
            }),
            Api::S3 => self.with_backend(round + 1, |_, s3| {
                let found = s3.request("GET", &format!("/load/{key}"), None, &[]).expect(200);
                assert!(found.body == random_bytes(round, OBJECT_BYTES[usize::from(round % 2 == 1)]), "{key} differs");
            }),
        }
    }

    /// Waits until every worker has started and completed a round.
    fn wait_for_progress(&self) {
        for (api, before) in APIS.map(|api| (api, self.completed(api))) {
            wait_for("the load advances", || {
                assert!(!self.in_round[api as usize].is_poisoned(), "a request over {api:?} failed");
                (self.completed(api) > before + 1).then_some(()).ok_or(format!("{api:?}"))
            });
        }
    }

    /// Stops a node. It leaves the load balancer first, because an HTTP request cannot outlive its server.
    fn stop(&self, cluster: &mut TestCluster, node: usize, signal: Signal) {
        *self.backends[node].write().expect("no writer panics") = None;
        cluster.nodes[node].signal(signal);
        let status = cluster.nodes[node].wait();
        assert!(status.success() || signal == Signal::KILL, "n{} has failed to shut down: {status}", node + 1);
        self.wait_for_progress();
    }

    fn start(&self, cluster: &mut TestCluster, node: usize, program: &str) {
        start(cluster, node, program);
        wait_for_readyz(&cluster.http(node), "ready\n").expect(200);
        self.add_backend(cluster, node);
        self.wait_for_progress();
    }
}

fn start(cluster: &mut TestCluster, node: usize, program: &str) {
    cluster.nodes[node].set_program(program);
    cluster.start_node(node);
}

fn assert_old_program_refuses_the_directory(cluster: &mut TestCluster, node: usize) {
    let node = &mut cluster.nodes[node];
    node.set_program(&old_program());
    node.start();
    assert!(!node.wait().success());
    assert!(node.log().contains("a newer quorate wrote it, so use that version or a later one"));
}

/// Returns whether a table or bucket is not one of those that [`Load`] keeps changing.
fn is_not_load(name: &str) -> bool {
    !name.starts_with("load")
}

pub(crate) fn enable_all_apis(cluster: &mut TestCluster) {
    cluster.enable_dynamodb();
    for node in 0..3 {
        let s3 = cluster.s3_address(node).to_string();
        cluster.nodes[node].set_env("QUORATE_S3_LISTEN", s3);
        cluster.nodes[node].set_env("QUORATE_S3_TLS", "off");
    }
}

/// Starts three nodes of the previous release, whose command line issues the certificates and creates the cluster.
fn launch_old_cluster() -> Site {
    let old = old_program();
    let mut cluster = TestCluster::prepare(ClusterOptions { shards: 2, ..ClusterOptions::DURABLE });
    let command = CliCommand::new().program(&old).current_dir(&cluster.path(""));
    let run = |line: &str| command.clone().args(line.split(' ')).run().expect_code(0);
    fs::remove_dir_all(cluster.path("certs")).expect("failed to remove the certificates");
    for identity in ["ca", "node n1", "node n2", "node n3", "client app", "admin ops"] {
        run(&format!("cert {identity}"));
    }
    enable_all_apis(&mut cluster);
    (0..3).for_each(|node| start(&mut cluster, node, &old));
    let members = [0, 1, 2].map(|node| format!("n{}={}", node + 1, cluster.address(node))).join(" ");
    run(&format!("cluster create {members} --partitions 4 --admin ops --timeout 30s"));
    cluster.write_profile("admin.toml", "ops");
    run("--profile admin.toml access grant app admin table:* bucket:*");
    // The command line cannot add a token with a given secret.
    let app = "app".parse().expect("the name is valid");
    let token = AccessPolicy::new_token(app, hash_token(TOKEN), wall_clock_now(), None);
    (0..3).for_each(|node| cluster.change_access(node, &token));
    cluster.wait_all_ready();
    let key = run("--profile admin.toml access key add app --json").json();
    Site { program: old, ..Site::new(cluster, &key) }
}

/// The previous release writes data of every model and a backup. The cluster is upgraded, rolled back, upgraded and
/// enabled under load. The data must stay the same, and the backups of both releases must restore.
#[test]
#[ignore = "soak"]
fn upgrade_rollback_and_enabling_under_load_fail_no_request() {
    let old = old_program();
    let mut site = launch_old_cluster();
    let data = Dataset::write(&site);
    let contents = site.contents();
    let repository = Repository::at("repository");
    site.backup(&repository, "init --key-file backup.key").run().expect_code(0);
    let repository = repository.with_env("QUORATE_BACKUP_KEY_FILE", "backup.key");
    let old_backup = id(&site.create(&repository));
    let assert_unchanged = |site: &Site| {
        assert_same(&site.contents_of(is_not_load), &contents);
        data.assert_readable(site);
    };

    let load = &Load::new(&site.cluster);
    load.during(|| {
        for (pass, program) in [PROGRAM, &old, PROGRAM].into_iter().enumerate() {
            for node in 0..3 {
                load.stop(&mut site.cluster, node, Signal::TERM);
                load.start(&mut site.cluster, node, program);
                // Every node rewrites its metadata, which the other release must read.
                admin(&site.cluster, &format!("access grant shop read table:t{pass}{node}")).run().expect_code(0);
            }
            program.clone_into(&mut site.program);
            assert_unchanged(&site);
        }
        enable_with_a_kill_at_each_stage(&mut site.cluster, load);
        assert_unchanged(&site);
    });
    let grants = site.run("access list shop").text();
    for pass in 0..3 {
        assert!((0..3).all(|node| grants.contains(&format!("table:t{pass}{node}"))), "a grant was lost:\n{grants}");
    }

    site.create(&repository);
    repository.run("verify --read-data");
    for backup in [&old_backup, "latest"] {
        let restored = Site::small_with_dynamodb();
        restored.restore(&repository, &format!("{backup} --exact-bucket-config"));
        assert_unchanged(&restored);
    }

    data.assert_original(&site);
    assert_writable(&site);
    assert_new_features_work(&site, &repository);
}

/// Healing and changes of the replication factor need other clusters, so the tests below cover them.
fn assert_new_features_work(site: &Site, repository: &Repository) {
    assert_eq!(site.create(repository)["snapshot"], true);
    let restored = Site::small_with_dynamodb();
    restored.restore(repository, "--before 1ms");

    let refused = site.cluster.http(0).put("/v1/kv/full/k", None, b"v").expect(413);
    let id = refused.header("quorate-request-id").expect("the response has no ID");
    assert_prints(site.command(&format!("trace {id}")), "full");
    assert_prints(site.command("top --keys"), "PARTITION");
    site.command("cluster can-stop n1 n2").run().expect_code(1);
}

#[test]
#[ignore = "soak"]
fn old_client_reads_its_writes_while_the_replication_factor_changes() {
    let mut site = launch_old_cluster();
    for node in 0..3 {
        site.cluster.nodes[node].kill();
        start(&mut site.cluster, node, PROGRAM);
        site.cluster.wait_all_ready();
    }
    admin(&site.cluster, "cluster enable-formats").run().expect_code(0);
    let mut round = 0;
    for replicas in ["1", "3"] {
        change(&site.cluster, &["--replicas", replicas, "--allow-fewer-copies"]);
        wait_for("the change is done", || {
            let progress = progress(&site.cluster);
            round += 1;
            for table in ["plain", "counts.cas"] {
                site.run(&format!("put k {round} --table {table} --strict"));
                assert_eq!(site.run(&format!("get k --table {table} --strict")).text().trim(), round.to_string());
            }
            if progress["done"] == true { Ok(()) } else { Err(progress.to_string()) }
        });
    }
}

#[test]
#[ignore = "soak"]
fn upgraded_node_repairs_itself_from_old_owners_and_rolls_back() {
    let mut cluster = launch_old_cluster().cluster;
    write_rows(&cluster);
    stop(&mut cluster, 0);
    flip_bit(&cluster, "n1", 40);
    start(&mut cluster, 0, PROGRAM);
    wait_for_rows(&cluster.http(0), 3);
    wait_until_salvaged(&cluster, 0);
    stop(&mut cluster, 0);
    start(&mut cluster, 0, &old_program());
    cluster.wait_all_ready();
    wait_for_rows(&cluster.http(0), 3);
}

/// Regression test: the nodes adopted the findings of the member with the lowest ID, whose release knows no such fault.
#[test]
#[ignore = "soak"]
fn hung_disk_is_logged_although_the_first_member_runs_the_old_release() {
    let mut cluster = launch_old_cluster().cluster;
    let mut nodes = [0, 1, 2];
    nodes.sort_by_key(|node| cluster.status(*node)["node"]["id"].as_str().expect("an ID is a string").to_owned());
    let [_, observer, faulty] = nodes;
    load_shim(&mut cluster);
    for node in [observer, faulty] {
        stop(&mut cluster, node);
        start(&mut cluster, node, PROGRAM);
        cluster.wait_all_ready();
    }
    set_rule(&cluster, faulty, Some(&format!("hang write /n{}/", faulty + 1)));
    cluster.nodes[observer].wait_for_log("node_unhealthy");
}

#[test]
#[ignore = "soak"]
fn cluster_from_level_1_upgrades_without_failing_a_request() {
    let old = old_program();
    let mut cluster = TestCluster::prepare(ClusterOptions::DURABLE);
    enable_all_apis(&mut cluster);
    cluster.nodes.iter_mut().for_each(|node| node.set_program(&old));
    let mut cluster = launch_at(V1, cluster, 3);
    cluster.grant_app(3);
    let load = Load::new(&cluster);
    load.is_level_1.store(true, Ordering::Relaxed);
    load.during(|| {
        load.wait_for_progress();
        assert_prints(admin(&cluster, "cluster enable-formats").program(&old), "format level 2 is now enabled");
        load.wait_for_progress();
        load.is_level_1.store(false, Ordering::Relaxed);
        for node in 0..3 {
            load.stop(&mut cluster, node, Signal::TERM);
            load.start(&mut cluster, node, PROGRAM);
        }
        assert_prints(admin(&cluster, "cluster enable-formats"), "format level 3 is now enabled");
        load.wait_for_progress();
    });
}

/// Sends the phases of the command one by one, so that each kill comes at a known stage.
fn enable_with_a_kill_at_each_stage(cluster: &mut TestCluster, load: &Load) {
    // Before the check.
    load.stop(cluster, 2, Signal::KILL);
    let output = admin(cluster, "cluster enable-formats --timeout 2s").run();
    output.expect_code(1).expect_stderr(&["nothing was changed", "\n  n3: "]);
    assert_eq!([0, 1, 2].map(|node| storage_format(cluster, node)), [10; 3]);
    load.start(cluster, 2, PROGRAM);

    // Between raising its FORMAT file and storing the metadata.
    load.stop(cluster, 0, Signal::KILL);
    fs::write(cluster.path("n1/rocksdb/FORMAT"), "11\n").expect("failed to write the file");
    load.start(cluster, 0, PROGRAM);

    // After the check, while the others are prepared. It is even rolled back, which its disk still allows.
    load.stop(cluster, 1, Signal::KILL);
    send_phase(cluster, 0, FormatPhase::Prepare(V3));
    send_phase(cluster, 2, FormatPhase::Prepare(V3));
    start(cluster, 1, &old_program());
    cluster.nodes[1].wait_for_log("upgrade the older one");
    load.wait_for_progress();
    load.stop(cluster, 1, Signal::KILL);
    load.start(cluster, 1, PROGRAM);

    // After all are prepared, while another member is enabled.
    load.stop(cluster, 2, Signal::KILL);
    assert_old_program_refuses_the_directory(cluster, 2);
    send_phase(cluster, 0, FormatPhase::Enable(V3));
    load.start(cluster, 2, PROGRAM);

    // After it was enabled itself.
    load.stop(cluster, 0, Signal::KILL);
    load.start(cluster, 0, PROGRAM);
    assert_prints(admin(cluster, "cluster enable-formats"), "enabled on 3 members");
    load.wait_for_progress();
}

#[test]
#[ignore = "soak"]
fn old_node_is_a_member_until_enabling_and_is_then_refused_with_the_remedy() {
    let old = old_program();
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 4, partitions: 2, ..ClusterOptions::SMALL });
    for (node, program) in [PROGRAM, &old, PROGRAM, &old].into_iter().enumerate() {
        start(&mut cluster, node, program);
    }
    assert!(cluster.create_with_nodes(2, &[]).expect_code(0).text().contains("format level 2, because some nodes"));
    change(&cluster, &["--add", &format!("n3={}", cluster.address(2))]);
    wait_for("n3 has its partitions", || {
        let progress = progress(&cluster);
        if progress["done"] == true { Ok(()) } else { Err(progress.to_string()) }
    });
    // The new binary has created this directory.
    cluster.nodes[2].kill();
    start(&mut cluster, 2, &old);
    cluster.wait_ready(&[0, 1, 2]);
    for node in 0..2 {
        assert!(!cluster.http(node).get("/console").expect(200).to_string().contains("not responding"));
    }
    assert_prints(admin(&cluster, "status"), "upgrade n2, n3");
    let output = admin(&cluster, "cluster enable-formats").run().expect_code(1);
    output.expect_stderr(&["nothing was changed", &format!("n2: {TOO_OLD}"), &format!("n3: {TOO_OLD}")]);
    assert_eq!(storage_format(&cluster, 0), 10);
    assert_prints(admin(&cluster, "status").program(&old), "format level: 2");

    (1..3).for_each(|node| cluster.nodes[node].kill());
    shell("cp -a n3 copy", &cluster.path("")).expect_code(0);
    (1..3).for_each(|node| start(&mut cluster, node, PROGRAM));
    cluster.wait_ready(&[0, 1, 2]);
    assert_prints(admin(&cluster, "cluster enable-formats"), "format level 3 is now enabled on 3 members");
    cluster.quorate().args(["watch", "--exit-after", "0", "--cursor-file", "cursor"]).run().expect_code(0);
    cluster.quorate().args(["put", "upgraded", "v"]).run().expect_code(0);
    assert_prints(cluster.quorate().args(["watch", "--exit-after", "1", "--cursor-file", "cursor"]), "upgraded");

    let add = admin(&cluster, &format!("cluster change --add n4={}", cluster.address(3)));
    add.clone().run().expect_code(1).expect_stderr(&["cannot add n4; nothing was changed", TOO_OLD]);
    let plan = add.clone().program(&old).run().expect_code(0).text();
    let committed = add.program(&old).args(["--commit", plan.split_whitespace().last().unwrap()]).run();
    committed.expect_stderr(&["nothing was changed; repeat the command with quorate 0.4"]);

    cluster.nodes[2].kill();
    assert_old_program_refuses_the_directory(&mut cluster, 2);
    let seed = cluster.address(0).to_string();
    cluster.nodes[2].set_env("QUORATE_SEEDS", seed);
    for (replace_disk, remedy) in [("rm -r n3 && mv copy n3", "upgrade the older one"), ("rm -r n3", TOO_OLD)] {
        shell(replace_disk, &cluster.path("")).expect_code(0);
        cluster.start_node(2);
        cluster.nodes[2].wait_for_log(remedy);
        cluster.http(2).get("/readyz").expect(503);
        cluster.nodes[2].kill();
    }
    start(&mut cluster, 2, PROGRAM);
    cluster.wait_ready(&[0, 1, 2]);
    assert_eq!(storage_format(&cluster, 2), 11);
    assert_heals_with_a_fourth_node(&mut cluster);
}

fn assert_heals_with_a_fourth_node(cluster: &mut TestCluster) {
    cluster.nodes[3].kill();
    start(cluster, 3, PROGRAM);
    change(cluster, &["--add", &format!("n4={}", cluster.address(3))]);
    let copies = |cluster: &TestCluster, node| cluster.http(node).metric("quorate_partitions");
    let wait_for_copies = |cluster: &TestCluster, nodes: &[usize]| {
        wait_for_slowly("these nodes have all six copies", || {
            let count: f64 = nodes.iter().map(|node| copies(cluster, *node)).sum();
            let progress = progress(cluster);
            if (count - 6.0).abs() < 0.5 && progress["done"] == true { Ok(()) } else { Err(progress.to_string()) }
        });
    };
    wait_for_copies(cluster, &[0, 1, 2, 3]);
    assert!(copies(cluster, 1) > 0.0);
    admin(cluster, "cluster set heal_after=5s").run().expect_code(0);
    cluster.nodes[1].kill();
    wait_for_copies(cluster, &[0, 2, 3]);
    assert_prints(cluster.quorate().args(["get", "upgraded", "--strict", "-r", "3"]), "v");
}

#[test]
#[ignore = "soak"]
fn old_release_restores_a_backup_from_before_enabling_and_cannot_create_one_afterward() {
    let old = old_program();
    let [mut source, target] = [(); 2].map(|()| {
        let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 1, ..ClusterOptions::SMALL });
        cluster.nodes[0].set_program(&old);
        Site::launch(cluster, 2)
    });
    let restart = |site: &mut Site, program: &str| {
        site.cluster.nodes[0].kill();
        start(&mut site.cluster, 0, program);
        site.cluster.wait_all_ready();
    };
    restart(&mut source, PROGRAM);
    source.fill_with_every_kind();
    source.run("compact");
    let contents = source.contents();
    let repository = Repository::local();
    source.backup(&repository, "create").run().expect_code(0).expect_stderr(&["not a snapshot", "enable-formats"]);
    target.backup(&repository, "restore latest --yes").program(&old).run().expect_code(0);
    assert_same(&target.contents(), &contents);
    // A single node has no replica whose repair could hide an unreadable record.
    restart(&mut source, &old);
    assert_same(&source.contents(), &contents);

    restart(&mut source, PROGRAM);
    let old_backup = source.backup(&repository, "create").program(&old);
    old_backup.clone().run().expect_code(0);
    repository.run("verify --read-data");
    source.run("cluster enable-formats");
    old_backup.run().expect_code(1).expect_stderr(&["too old to scan all tables", "upgrade it to quorate 0.4"]);
    for line in ["status", "export --table default", "table create t", "access grant shop read table:t"] {
        source.command(line).program(&old).run().expect_code(0);
    }
    source.command("cluster pause").program(&old).run().expect_code(1).expect_stderr(&["with quorate 0.4"]);
    for line in ["put session ann", "touch session --ttl 1h", "get session", "key inspect session"] {
        source.command(line).program(&old).run().expect_code(0);
    }
    assert_eq!(source.run("status --json").json()["format_level"], 3);
    source.create(&repository);
}

/// `quorate bench compare` needs this to compare a build with the previous release.
#[test]
#[ignore = "soak"]
fn benchmark_starts_a_local_cluster_of_the_previous_release() {
    let arguments = "bench run --local --keys 10 --warmup 0s --duration 1s --server".split(' ');
    CliCommand::new().args(arguments).arg(old_program()).run().expect_code(0);
}
