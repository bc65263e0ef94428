//! Tests of a rolling upgrade to the next release, which this build plays with a format level that only tests have.

use std::fs;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::thread;

use bytes::Bytes;
use quorate_client::Client;
use quorate_protocol::formats::{FormatLevel, FormatPhase};
use quorate_protocol::wire::{Hello, Kind};
use serde_json::{Value as Json, json};
use tokio::runtime::Runtime;

use crate::formats::{NEXT_LEVEL_VARIABLE, TOO_OLD, assert_prints, call, roster, spec, storage_format};
use crate::readiness::wait_for_readyz;
use crate::rebalance::change;
use crate::support::backup::random_bytes;
use crate::support::s3::S3Client;
use crate::support::{
    CliCommand, ClusterOptions, HttpClient, RawConnection, Signal, TestCluster, address, frame, hello_for, runtime,
    shell,
};
use crate::{poll, wait_for};

const OLD: FormatLevel = FormatLevel::LATEST;
const NEW: FormatLevel = FormatLevel::NEXT;
pub(crate) const PREPARE: FormatPhase = FormatPhase::Prepare(NEW);
/// The end of the error of a handshake between an older node and a prepared one.
const NO_COMMON_VERSION: &str = "upgrade the older one";
/// The sizes of objects, which take turns. The first is stored in its manifest, and the second in a chunk.
const OBJECT_BYTES: [usize; 2] = [8 << 10, 16 << 10];

/// Starts a node of the release whose highest format level is `release`.
fn start(cluster: &mut TestCluster, node: usize, release: FormatLevel) {
    cluster.nodes[node].set_env(NEXT_LEVEL_VARIABLE, if release == NEW { "1" } else { "0" });
    cluster.start_node(node);
}

/// Starts the first `members` of three nodes as a cluster that is upgraded, but has not enabled the new level.
pub(crate) fn start_upgraded(members: usize) -> TestCluster {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    let spec = spec(&cluster, members);
    for node in 0..members {
        start(&mut cluster, node, NEW);
        call(&cluster, node, async |admin| admin.create(&spec, OLD).await).expect("failed to create the cluster");
    }
    cluster.wait_ready(&(0..members).collect::<Vec<_>>());
    cluster
}

/// Returns `quorate cluster enable-formats` of the new release.
fn enable_formats(cluster: &TestCluster) -> CliCommand {
    cluster.admin("cluster enable-formats").env(NEXT_LEVEL_VARIABLE, "1")
}

/// Sends one phase to one node, like a command that is killed afterward.
pub(crate) fn send_phase(cluster: &TestCluster, node: usize, phase: FormatPhase) {
    call(cluster, node, async |admin| admin.enable_formats(phase).await).expect("failed to apply the phase");
}

/// The way in which one worker reaches the cluster.
#[derive(Debug, Clone, Copy)]
enum Api {
    /// The Rust client, which stays at the old release.
    Quic,
    Http,
    S3,
}

const APIS: [Api; 3] = [Api::Quic, Api::Http, Api::S3];

/// One worker per API. In each round, a worker writes a new key, increments its counter and reads the previous key.
///
/// HTTP and S3 requests are never retried. They go to the nodes in turn, as through a load balancer.
struct Load {
    client: Client,
    runtime: Runtime,
    access_key: Json,
    backends: [RwLock<Option<(HttpClient, S3Client)>>; 3],
    /// The number of rounds that each worker has completed.
    rounds: [AtomicU64; APIS.len()],
    /// Each worker holds its lock during a round, so a failed request poisons it.
    in_round: [Mutex<()>; APIS.len()],
}

impl Load {
    fn new(cluster: &TestCluster) -> Self {
        let runtime = runtime();
        let load = Self {
            client: cluster.client(&runtime),
            runtime,
            access_key: cluster.access("key add app --json").expect_code(0).json(),
            backends: Default::default(),
            rounds: Default::default(),
            in_round: Default::default(),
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
            let result =
                backends.find_map(|backend| backend.try_read().ok()?.as_ref().map(|(http, s3)| request(http, s3)));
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
        for api in [Api::Quic, Api::Http] {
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
        match api {
            Api::Quic => self.runtime.block_on(async {
                self.client.put(address("load", &key), key.clone()).strict().send().await.expect("a put failed");
                self.client.add(address("load.cas", &counter), 1).send().await.expect("an addition failed");
            }),
            Api::Http => self.with_backend(round, |http, _| {
                http.put(&format!("/v1/kv/load/{key}?quorum=strict"), None, key.as_bytes()).expect(200);
                http.request("POST", &format!("/v1/kv/load.cas/{counter}?add=1"), &[], b"").expect(200);
                http.request("PATCH", &format!("/v1/kv/load/{key}?ttl_ms=86400000"), &[], b"").expect(200);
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
            Api::Quic => {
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

    fn start(&self, cluster: &mut TestCluster, node: usize, release: FormatLevel) {
        start(cluster, node, release);
        wait_for_readyz(&cluster.http(node), "ready\n").expect(200);
        self.add_backend(cluster, node);
        self.wait_for_progress();
    }
}

fn assert_old_release_refuses_the_directory(cluster: &mut TestCluster, node: usize) {
    let node = &mut cluster.nodes[node];
    node.set_env(NEXT_LEVEL_VARIABLE, "0");
    node.start();
    assert!(!node.wait().success());
    assert!(node.log().contains("a newer quorate wrote it, so use that version or a later one"), "{}", node.log());
}

#[test]
#[ignore = "system"]
fn upgrade_rollback_and_enabling_under_load_fail_no_request() {
    let mut cluster = TestCluster::prepare(ClusterOptions { shards: 2, partitions: 4, ..ClusterOptions::DURABLE });
    cluster.enable_all_apis();
    cluster.launch();
    let load = &Load::new(&cluster);
    load.during(|| {
        for (pass, release) in [NEW, OLD, NEW].into_iter().enumerate() {
            for node in 0..3 {
                load.stop(&mut cluster, node, Signal::TERM);
                load.start(&mut cluster, node, release);
                // Every node rewrites its metadata, which the other release must read.
                cluster.as_admin(&format!("access grant shop read table:t{pass}{node}")).expect_code(0);
            }
        }
        enable_with_a_kill_at_each_stage(&mut cluster, load);
    });
    assert_eq!([0, 1, 2].map(|node| storage_format(&cluster, node)), [13; 3]);
    let grants = cluster.as_admin("access list shop").expect_code(0).text();
    for pass in 0..3 {
        assert!((0..3).all(|node| grants.contains(&format!("table:t{pass}{node}"))), "a grant was lost:\n{grants}");
    }
}

/// Sends the phases of the command one by one, so that each kill comes at a known stage.
fn enable_with_a_kill_at_each_stage(cluster: &mut TestCluster, load: &Load) {
    // Before the check.
    load.stop(cluster, 2, Signal::KILL);
    let output = enable_formats(cluster).args(["--timeout", "2s"]).run();
    output.expect_code(1).expect_stderr(&["nothing was changed", "\n  n3: "]);
    assert_eq!([0, 1, 2].map(|node| storage_format(cluster, node)), [12; 3]);
    load.start(cluster, 2, NEW);

    // Between raising its FORMAT file and storing the metadata.
    load.stop(cluster, 0, Signal::KILL);
    cluster.write("n1/rocksdb/FORMAT", "13\n");
    load.start(cluster, 0, NEW);

    // After the check, while the others are prepared. It is even rolled back, which its disk still allows.
    load.stop(cluster, 1, Signal::KILL);
    send_phase(cluster, 0, PREPARE);
    send_phase(cluster, 2, PREPARE);
    start(cluster, 1, OLD);
    cluster.nodes[1].wait_for_log(NO_COMMON_VERSION);
    load.wait_for_progress();
    load.stop(cluster, 1, Signal::KILL);
    load.start(cluster, 1, NEW);

    // After all are prepared, while another member is enabled.
    load.stop(cluster, 2, Signal::KILL);
    assert_old_release_refuses_the_directory(cluster, 2);
    send_phase(cluster, 0, FormatPhase::Enable(NEW));
    load.start(cluster, 2, NEW);

    // After it was enabled itself.
    load.stop(cluster, 0, Signal::KILL);
    load.start(cluster, 0, NEW);
    assert_prints(enable_formats(cluster), "enabled on 3 members");
    load.wait_for_progress();
}

#[test]
#[ignore = "system"]
fn old_node_is_a_member_until_enabling_and_is_then_refused_with_the_remedy() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 4, partitions: 2, ..ClusterOptions::SMALL });
    for (node, release) in [NEW, OLD, OLD, OLD].into_iter().enumerate() {
        start(&mut cluster, node, release);
    }
    let members = [0, 1, 2].map(|node| format!("n{}={}", node + 1, cluster.address(node)));
    let create = cluster.without_profile().env(NEXT_LEVEL_VARIABLE, "1");
    let create = create.args("cluster create --admin ops --partitions 2 --timeout 60s".split(' ')).args(members);
    assert_prints(create, "format level 4, because some nodes are older");
    cluster.grant_app(3);
    cluster.wait_ready(&[0, 1, 2]);
    assert_prints(cluster.admin("status"), "format level: 4; upgrade n2, n3");
    let output = enable_formats(&cluster).run().expect_code(1);
    output.expect_stderr(&["nothing was changed", &format!("n2: {TOO_OLD}"), &format!("n3: {TOO_OLD}")]);
    assert_eq!(storage_format(&cluster, 0), 12);

    (1..3).for_each(|node| cluster.nodes[node].kill());
    shell("cp -a n3 copy", &cluster.path("")).expect_code(0);
    (1..3).for_each(|node| start(&mut cluster, node, NEW));
    cluster.wait_ready(&[0, 1, 2]);
    assert_prints(enable_formats(&cluster), "format level 5 is now enabled on 3 members");
    let add = cluster.admin(&format!("cluster change --add n4={}", cluster.address(3)));
    add.run().expect_code(1).expect_stderr(&["cannot add n4; nothing was changed", TOO_OLD]);

    cluster.nodes[2].kill();
    assert_old_release_refuses_the_directory(&mut cluster, 2);
    let seed = cluster.address(0).to_string();
    cluster.nodes[2].set_env("QUORATE_SEEDS", seed);
    for replace_disk in ["rm -r n3 && mv copy n3", "rm -r n3"] {
        shell(replace_disk, &cluster.path("")).expect_code(0);
        start(&mut cluster, 2, OLD);
        cluster.nodes[2].wait_for_log(NO_COMMON_VERSION);
        cluster.http(2).get("/readyz").expect(503);
        cluster.nodes[2].kill();
    }
    start(&mut cluster, 2, NEW);
    cluster.wait_ready(&[0, 1, 2]);
    assert_eq!(storage_format(&cluster, 2), 13);
}

/// Connects as the node n2 of `release`, which has not prepared the new level.
async fn connect_as_n2(cluster: &TestCluster, to: SocketAddr, release: FormatLevel) -> Result<RawConnection, String> {
    let credentials = cluster.credentials("n2");
    let hello = Hello { version_max: release.protocol_version(), ..hello_for(&credentials) };
    RawConnection::connect_with_hello(&credentials, to, &hello).await
}

#[test]
fn command_names_each_member_that_is_down_and_changes_nothing() {
    let mut cluster = start_upgraded(3);
    enable_formats(&cluster).args(["--admin", "app"]).run().expect_code(8);
    (1..3).for_each(|node| cluster.nodes[node].stop_cleanly());
    let output = enable_formats(&cluster).args(["--timeout", "2s"]).run();
    output.expect_code(1).expect_stderr(&["nothing was changed", "\n  n2: ", "\n  n3: "]);
    assert_eq!(storage_format(&cluster, 0), 12);
}

#[test]
fn interrupted_command_is_reported_completed_and_audited() {
    let cluster = start_upgraded(3);
    assert_prints(cluster.admin("status"), "format level: 4; once no rollback is needed, run");
    send_phase(&cluster, 1, PREPARE);
    assert_prints(cluster.admin("status"), "format level: 4; level 5 is only prepared");
    cluster.as_admin("cluster enable-formats").expect_code(1).expect_stderr(&["upgrade this command"]);
    for changed in [true, false] {
        let summary = enable_formats(&cluster).args(["--json"]).run().expect_code(0).json();
        let members = ["n1", "n2", "n3"];
        assert_eq!(summary, json!({ "format_level": 5, "changed": changed, "members": members }));
    }
    assert_eq!(cluster.as_admin("status --json").json()["format_level"], 5);
    for node in 0..3 {
        assert_eq!(storage_format(&cluster, node), 13);
        assert!(!cluster.nodes[node].log().contains("link down"));
    }
    poll("the audit log has the command", || cluster.as_admin("audit").text())
        .until(|text| text.contains("n1,n2,n3  cluster.enable_formats  enable level 5  ok"));
}

#[test]
fn i22_failure_to_raise_the_format_file_enables_no_member() {
    let cluster = start_upgraded(2);
    fs::create_dir(cluster.path("n2/rocksdb/FORMAT.new")).unwrap();
    enable_formats(&cluster).run().expect_code(1).expect_stderr(&["was interrupted", "\n  n2: "]);
    assert!(!cluster.nodes[1].log().contains("format level raised"));
    assert_eq!(call(&cluster, 0, async |admin| admin.metadata().await).unwrap().formats().enabled(), OLD);
}

#[test]
fn i22_older_node_is_disconnected_and_unprepared_node_gets_no_data_session() {
    let mut cluster = start_upgraded(2);
    cluster.nodes[1].stop_cleanly();
    let runtime = runtime();
    let open = cluster.quic_ports(0).map(|port| runtime.block_on(connect_as_n2(&cluster, port, OLD)).unwrap());
    send_phase(&cluster, 0, PREPARE);
    for connection in open {
        assert!(runtime.block_on(connection.closed()).contains(TOO_OLD));
    }
    let ping = |port, release| {
        runtime.block_on(async {
            let mut connection = connect_as_n2(&cluster, port, release).await?;
            connection.call(&frame(Kind::Ping, 1, Bytes::new())).await
        })
    };
    let [control, shard] = cluster.quic_ports(0);
    for port in [control, shard] {
        assert!(ping(port, OLD).unwrap_err().contains(NO_COMMON_VERSION));
    }
    assert_eq!(ping(control, NEW).unwrap().kind(), Some(Kind::Pong));
    assert!(ping(shard, NEW).unwrap_err().contains("may not know the cluster's format level"));
}

#[test]
fn member_with_a_disk_from_before_enabling_adopts_the_level() {
    let mut cluster = start_upgraded(2);
    cluster.nodes[1].stop_cleanly();
    shell("cp -a n2 copy", &cluster.path("")).expect_code(0);
    cluster.start_node(1);
    enable_formats(&cluster).run().expect_code(0);
    cluster.nodes[1].stop_cleanly();
    shell("rm -r n2 && mv copy n2", &cluster.path("")).expect_code(0);
    cluster.start_node(1);
    cluster.wait_connected(&[0, 1]);
    assert_eq!(storage_format(&cluster, 1), 13);
}

#[test]
fn added_node_takes_the_level_of_the_cluster_and_an_older_plan_is_refused() {
    let mut cluster = start_upgraded(1);
    (1..3).for_each(|node| start(&mut cluster, node, NEW));
    change(&cluster, &["--add", &format!("n2={}", cluster.address(1))]);
    assert_eq!(storage_format(&cluster, 1), 12);

    let before = call(&cluster, 0, async |admin| admin.metadata().await).unwrap();
    let layout = before.layout();
    let plan = before.next(before.registry().clone().with_roster(layout.id(), &roster(&cluster, 3)), layout.clone());
    enable_formats(&cluster).run().expect_code(0);
    let refused = call(&cluster, 0, async |admin| admin.change_metadata(layout.id(), &plan.unwrap()).await);
    assert!(refused.unwrap_err().contains("predates format level 5"));

    change(&cluster, &["--add", &format!("n3={}", cluster.address(2))]);
    assert_eq!(storage_format(&cluster, 2), 13);
}
