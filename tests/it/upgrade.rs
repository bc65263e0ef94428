//! Tests of a rolling upgrade from the previous release.
//!
//! This build plays that release, limited to its format level. `make soak SUITE=upgrade` uses the real binary.

mod load;
mod shared_cluster;

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use bytes::Bytes;
use quorate_protocol::formats::{FormatLevel, FormatPhase};
use quorate_protocol::wire::{FailureCode, Hello, Kind, SnapshotClass, SnapshotRequest, encode_control};
use serde_json::json;

use self::load::Load;
use crate::formats::{OLDEST_LEVEL_VARIABLE, assert_prints, call, roster, spec, storage_format};
use crate::poll;
use crate::rebalance::change;
use crate::support::backup::Repository;
use crate::support::{
    CliCommand, ClusterOptions, RawConnection, Signal, TestCluster, frame, hello_for, runtime, shell, tested_program,
};

const OLD: FormatLevel = FormatLevel::OLDEST;
const NEW: FormatLevel = FormatLevel::LATEST;
pub(crate) const PREPARE: FormatPhase = FormatPhase::Prepare(NEW);
/// The reason that a node of the previous release is given for the new level.
const TOO_OLD: &str = "the node is too old for format level 5; upgrade it";
/// The end of the error of a handshake between an older node and a prepared one.
const NO_COMMON_VERSION: &str = "upgrade the older one";
/// The end of the error that a command of the previous release is given instead of item records.
const CANNOT_DECODE: &str = "at format level 5, which this version cannot decode; upgrade this command";
/// The start of the line of `quorate status` that lists the fixes of the new level.
const WAITING_FIXES: &str = "fixes that wait for format level 5: one node that is cut off";

/// The binary of a node or a command, and the highest format level that it supports.
#[derive(Debug, Clone)]
struct Release {
    program: PathBuf,
    level: FormatLevel,
}

impl Release {
    /// Returns this build, limited to `level`.
    fn played(level: FormatLevel) -> Self {
        Self { program: tested_program(), level }
    }

    fn start(&self, cluster: &mut TestCluster, node: usize) {
        self.install(cluster, node);
        cluster.start_node(node);
    }

    /// Makes a node run this release from its next start.
    fn install(&self, cluster: &mut TestCluster, node: usize) {
        cluster.nodes[node].set_program(&self.program);
        cluster.nodes[node].set_env(OLDEST_LEVEL_VARIABLE, if self.level == OLD { "1" } else { "0" });
    }

    /// Makes `command` run this release.
    fn command(&self, command: CliCommand) -> CliCommand {
        command.program(&self.program).env(OLDEST_LEVEL_VARIABLE, if self.level == OLD { "1" } else { "0" })
    }
}

/// Starts a node from this build, limited to `level`.
fn start(cluster: &mut TestCluster, node: usize, level: FormatLevel) {
    Release::played(level).start(cluster, node);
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

/// Returns `quorate cluster enable-formats`.
fn enable_formats(cluster: &TestCluster) -> CliCommand {
    cluster.admin("cluster enable-formats")
}

/// Sends one phase to one node, like a command that is killed afterward.
pub(crate) fn send_phase(cluster: &TestCluster, node: usize, phase: FormatPhase) {
    call(cluster, node, async |admin| admin.enable_formats(phase).await).expect("failed to apply the phase");
}

fn assert_refuses_the_directory(cluster: &mut TestCluster, node: usize, old: &Release) {
    old.install(cluster, node);
    let node = &mut cluster.nodes[node];
    node.start();
    assert!(!node.wait().success());
    assert!(node.log().contains("a newer quorate wrote it, so use that version or a later one"), "{}", node.log());
}

#[test]
#[ignore = "system"]
fn upgrade_rollback_and_enabling_under_load_fail_no_request() {
    upgrade_under_load(&Release::played(OLD));
}

#[test]
#[ignore = "soak-upgrade"]
fn upgrade_from_the_released_binary_fails_no_request() {
    let program = std::env::var_os("PREVIOUS_QUORATE").expect("`make soak SUITE=upgrade` sets PREVIOUS_QUORATE");
    upgrade_under_load(&Release { program: program.into(), level: OLD });
}

/// Upgrades a cluster of the release `old`, rolls it back, upgrades it again and enables the new formats.
fn upgrade_under_load(old: &Release) {
    let new = &Release::played(NEW);
    let mut cluster = TestCluster::prepare(ClusterOptions { shards: 2, partitions: 4, ..ClusterOptions::DURABLE });
    cluster.enable_all_apis();
    (0..3).for_each(|node| old.install(&mut cluster, node));
    cluster.launch();
    let load = &Load::new(&cluster, old);
    let repository = Repository::at("repository").with_env("QUORATE_BACKUP_KEY_FILE", "backup.key");
    old.command(repository.command("init")).run().expect_code(0);
    let profile = cluster.path("admin.toml");
    let back_up =
        |release: &Release| release.command(repository.command("create").env("QUORATE_PROFILE", &profile)).run();
    load.during(|| {
        for (pass, release) in [new, old, new].into_iter().enumerate() {
            for node in 0..3 {
                load.stop(&mut cluster, node, Signal::TERM);
                load.start(&mut cluster, node, release);
                // Every node rewrites its metadata, which the other release must read.
                let grant = cluster.admin(&format!("access grant shop read table:t{pass}{node}"));
                release.command(grant).run().expect_code(0);
            }
            assert_prints(cluster.admin("status"), WAITING_FIXES);
        }
        back_up(old).expect_code(0);
        enable_with_a_kill_at_each_stage(&mut cluster, load, old);
    });
    // A command that only plays the previous release still announces the latest protocol version.
    if old.program != new.program {
        back_up(old).expect_code(8).expect_stderr(&[CANNOT_DECODE]);
    }
    assert_eq!(repository.ids().len(), 1);
    back_up(new).expect_code(0);
    repository.run("verify latest --read-data");
    assert_eq!([0, 1, 2].map(|node| storage_format(&cluster, node)), [13; 3]);
    assert_eq!(cluster.as_admin("status --json").json()["waiting_fixes"], json!([]));
    let grants = old.command(cluster.admin("access list shop")).run().expect_code(0).text();
    for pass in 0..3 {
        assert!((0..3).all(|node| grants.contains(&format!("table:t{pass}{node}"))), "a grant was lost:\n{grants}");
    }
    if old.program != new.program {
        old.command(repository.command("verify latest")).run().expect_code(0);
        cluster.as_admin("access grant shop read bucket:load/raw/*").expect_code(0);
        old.command(cluster.admin("access list shop")).run().expect_code(1).expect_stderr(&["upgrade this command"]);
        back_up(new).expect_code(0);
        let restore = repository.command("restore latest --dry-run").env("QUORATE_PROFILE", &profile);
        old.command(restore).run().expect_code(1).expect_stderr(&["has format 6", "upgrade Quorate"]);
    }
}

/// Sends the phases of the command one by one, so that each kill comes at a known stage.
fn enable_with_a_kill_at_each_stage(cluster: &mut TestCluster, load: &Load, old: &Release) {
    let new = &Release::played(NEW);
    // Before the check.
    load.stop(cluster, 2, Signal::KILL);
    let output = enable_formats(cluster).args(["--timeout", "2s"]).run();
    output.expect_code(1).expect_stderr(&["nothing was changed", "\n  n3: "]);
    assert_eq!([0, 1, 2].map(|node| storage_format(cluster, node)), [12; 3]);
    load.start(cluster, 2, new);

    // Between raising its FORMAT file and storing the metadata.
    load.stop(cluster, 0, Signal::KILL);
    for file in ["FORMAT.copy", "FORMAT"] {
        cluster.write(&format!("n1/rocksdb/{file}"), "13\n");
    }
    load.start(cluster, 0, new);

    // After the check, while the others are prepared. It is even rolled back, which its disk still allows.
    load.stop(cluster, 1, Signal::KILL);
    send_phase(cluster, 0, PREPARE);
    send_phase(cluster, 2, PREPARE);
    load.without_commands(|| {
        old.start(cluster, 1);
        cluster.nodes[1].wait_for_log(NO_COMMON_VERSION);
        load.wait_for_progress();
        load.stop(cluster, 1, Signal::KILL);
    });
    load.start(cluster, 1, new);

    // After all are prepared, while another member is enabled.
    load.stop(cluster, 2, Signal::KILL);
    assert_refuses_the_directory(cluster, 2, old);
    send_phase(cluster, 0, FormatPhase::Enable(NEW));
    load.start(cluster, 2, new);

    // After it was enabled itself.
    load.stop(cluster, 0, Signal::KILL);
    load.start(cluster, 0, new);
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
    let create = cluster.without_profile();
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
    assert_refuses_the_directory(&mut cluster, 2, &Release::played(OLD));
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
    let hello = Hello {
        version_min: OLD.protocol_version(),
        version_max: release.protocol_version(),
        ..hello_for(&credentials)
    };
    RawConnection::connect_with_hello(&credentials, to, &hello).await
}

#[test]
fn older_client_is_refused_a_snapshot_with_the_remedy() {
    let cluster = start_upgraded(1);
    send_phase(&cluster, 0, PREPARE);
    let credentials = cluster.credentials("ops");
    let version = OLD.protocol_version();
    let hello = Hello { version_min: version, version_max: version, ..hello_for(&credentials) };
    let take = frame(Kind::Snapshot, 1, encode_control(&SnapshotRequest::Take(SnapshotClass::Admin)));
    let failure = runtime().block_on(async {
        let connection = RawConnection::connect_with_hello(&credentials, cluster.shard_address(0), &hello).await;
        connection.unwrap().expect_failure(&take).await
    });
    assert!(failure.code == FailureCode::NotAllowed && failure.message.contains(CANNOT_DECODE), "{failure}");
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
    assert_prints(cluster.admin("status"), WAITING_FIXES);
    assert!(cluster.http(0).get("/console").expect(200).to_string().contains(WAITING_FIXES));
    send_phase(&cluster, 1, PREPARE);
    assert_prints(cluster.admin("status"), "format level: 4; level 5 is only prepared");
    Release::played(OLD)
        .command(enable_formats(&cluster))
        .run()
        .expect_code(1)
        .expect_stderr(&["upgrade this command"]);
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
