//! Tests of format levels that need no older binary. A raw connection with protocol version 8 plays release 0.3.

use std::fs;
use std::net::SocketAddr;

use bytes::Bytes;
use quorate_client::{AdminClient, ClientError};
use quorate_pki::Role;
use quorate_protocol::formats::FormatLevel::{V1, V2, V3};
use quorate_protocol::formats::{FormatLevel, FormatPhase};
use quorate_protocol::ring::{ClusterMetadata, Layout, Member, RingParameters, Roster, TableSettings, Tables};
use quorate_protocol::types::PartitionId;
use quorate_protocol::wire::{
    Body as _, ClusterSpec, Frame, Hello, Kind, NodeStatus, ScanRequest, TableChange, decode_control, encode_control,
};
use serde_json::json;

use crate::rebalance::change;
use crate::support::cluster::{ClusterOptions, TestCluster, runtime};
use crate::support::command::{CliCommand, shell};
use crate::support::process::Signal;
use crate::support::raw_frames::{RawConnection, frame, hello_for};
use crate::{DEADLINE, wait_for};

/// The reason that a node of release 0.3 is given.
pub(crate) const TOO_OLD: &str = "the node is too old for format level 3; upgrade it to quorate 0.4 or later";

/// Returns a command of the administrator. The arguments in `line` are separated by spaces.
pub(crate) fn admin(cluster: &TestCluster, line: &str) -> CliCommand {
    cluster.write_profile("admin.toml", "ops");
    cluster.command("admin.toml").args(line.split(' '))
}

fn call<T>(
    cluster: &TestCluster,
    node: usize,
    request: impl AsyncFnOnce(&AdminClient) -> Result<T, ClientError>,
) -> Result<T, String> {
    let credentials = cluster.credentials("ops");
    runtime()
        .block_on(async { request(&AdminClient::connect(&credentials, cluster.address(node), DEADLINE).await?).await })
        .map_err(|error| error.to_string())
}

/// Sends one phase to one node, like a command that is killed afterward.
pub(crate) fn send_phase(cluster: &TestCluster, node: usize, phase: FormatPhase) {
    call(cluster, node, async |admin| admin.enable_formats(phase).await).expect("failed to apply the phase");
}

/// Returns the number in a node's `FORMAT` file.
pub(crate) fn storage_format(cluster: &TestCluster, node: usize) -> u16 {
    let text = fs::read_to_string(cluster.path(&format!("n{}/rocksdb/FORMAT", node + 1)));
    text.expect("failed to read the file").trim().parse().expect("expected a number")
}

/// Asserts that the output of a successful command contains `expected`.
#[track_caller]
pub(crate) fn assert_prints(command: CliCommand, expected: &str) {
    let output = command.run().expect_code(0);
    assert!(output.text().contains(expected), "no {expected:?} in\n{output}");
}

fn roster(cluster: &TestCluster, members: usize) -> Roster {
    let member = |node: usize| {
        let name = format!("n{}", node + 1);
        let Role::Node(id) = cluster.credentials(&name).identity().role else { panic!("{name} is not a node") };
        Member { id, name, zone: String::new(), weight: 1, address: cluster.address(node).into() }
    };
    Roster::new((0..members).map(member).collect()).expect("the members are distinct")
}

fn spec(cluster: &TestCluster, members: usize) -> ClusterSpec {
    let parameters = RingParameters { partitions: 2, replicas: 3, hash_seed: 1 };
    let id = cluster.credentials("ops").cluster();
    ClusterSpec::initial(id, roster(cluster, members), parameters, [7; 16]).expect("the spec is valid")
}

/// Starts the first `members` of three nodes as a cluster at level 2.
pub(crate) fn start_at_previous_level(members: usize) -> TestCluster {
    launch_at(V2, TestCluster::prepare(ClusterOptions::SMALL), members)
}

/// Starts the first `members` nodes of a prepared cluster at `level`.
pub(crate) fn launch_at(level: FormatLevel, mut cluster: TestCluster, members: usize) -> TestCluster {
    let spec = spec(&cluster, members);
    for node in 0..members {
        cluster.start_node(node);
        call(&cluster, node, async |admin| admin.create(&spec, level).await).expect("failed to create the cluster");
    }
    cluster.wait_ready(&(0..members).collect::<Vec<_>>());
    cluster
}

fn stop(cluster: &mut TestCluster, node: usize) {
    cluster.nodes[node].signal(Signal::TERM);
    assert!(cluster.nodes[node].wait().success());
}

/// Returns the addresses of the control port and the shard port of n1.
fn ports(cluster: &TestCluster) -> [SocketAddr; 2] {
    let control = cluster.address(0);
    [control, (control.ip(), control.port() + 1).into()]
}

/// Connects as `identity` with the protocol versions from 8 to `version_max`.
pub(crate) async fn connect(
    cluster: &TestCluster,
    identity: &str,
    to: SocketAddr,
    version_max: u8,
) -> Result<RawConnection, String> {
    let credentials = cluster.credentials(identity);
    let hello = Hello { version_min: 8, version_max, ..hello_for(&credentials) };
    RawConnection::connect_with_hello(&credentials, to, &hello).await
}

pub(crate) async fn request(connection: &mut RawConnection, frame: Frame) -> Result<Frame, String> {
    connection.send(&frame).await;
    connection.next().await
}

#[test]
fn new_cluster_starts_at_the_highest_level() {
    let mut cluster = TestCluster::start(ClusterOptions { nodes: 1, partitions: 2, ..ClusterOptions::SMALL });
    assert_eq!(storage_format(&cluster, 0), 11);
    assert_prints(admin(&cluster, "status --verbose"), "\nformat level: 3 (quorate 0.4)\n");
    assert_prints(admin(&cluster, "cluster enable-formats"), "format level 3 was already enabled on 1 member\n");
    assert!(cluster.http(0).get("/console").expect(200).to_string().contains("format level: 3"));

    stop(&mut cluster, 0);
    fs::remove_file(cluster.path("n1/rocksdb/FORMAT")).unwrap();
    cluster.start_node(0);
    assert_eq!(storage_format(&cluster, 0), 11);
}

#[test]
fn node_does_not_join_a_cluster_at_level_1() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    cluster.start_node(0);
    let spec = spec(&cluster, 1);
    let layout = Layout::initial(&spec.roster, spec.parameters).unwrap();
    let record = ClusterMetadata::initial(&spec.roster, layout).unwrap().to_record_at(V1);
    let metadata = ClusterMetadata::from_record(&record).unwrap();
    let created = call(&cluster, 0, async |admin| admin.create(&spec, V1).await);
    let joined = call(&cluster, 0, async |admin| admin.join(&spec, &metadata).await);
    for error in [created, joined].map(Result::unwrap_err) {
        assert!(error.contains("run quorate 0.3 on all nodes"), "{error}");
    }
    assert_eq!(storage_format(&cluster, 0), 9);
    cluster.create_with_nodes(1, &[]).expect_code(0);
}

#[test]
fn command_names_the_principals_whose_backups_lack_the_dynamodb_grant() {
    let cluster = start_at_previous_level(1);
    for grant in ["backup read table:* bucket:*", "shop admin table:*"] {
        admin(&cluster, &format!("access grant {grant}")).run().expect_code(0);
    }
    let enable = |flags| admin(&cluster, &format!("cluster enable-formats{flags}")).run().expect_code(0);
    enable("").expect_stderr(&["quorate access grant 'backup' read 'dynamodb:*'"]);
    assert_eq!(enable(" --json").json()["need_dynamodb_grant"], json!(["backup"]));
    admin(&cluster, "access grant backup read dynamodb:*").run().expect_code(0);
    assert_eq!(enable(" --json").json()["need_dynamodb_grant"], json!([]));
}

#[test]
fn command_names_each_member_that_is_down_and_changes_nothing() {
    let mut cluster = start_at_previous_level(3);
    admin(&cluster, "cluster enable-formats --admin app").run().expect_code(8);
    (1..3).for_each(|node| stop(&mut cluster, node));
    let output = admin(&cluster, "cluster enable-formats --timeout 2s").run();
    output.expect_code(1).expect_stderr(&["nothing was changed", "\n  n2: ", "\n  n3: "]);
    assert_eq!(storage_format(&cluster, 0), 10);
}

#[test]
fn interrupted_command_is_reported_completed_and_audited() {
    let cluster = start_at_previous_level(3);
    assert_prints(admin(&cluster, "status"), "format level: 2 (quorate 0.3); once no rollback is needed, run");
    send_phase(&cluster, 1, FormatPhase::Prepare(V3));
    assert_prints(admin(&cluster, "status"), "format level: 2 (quorate 0.3); level 3 is only prepared");
    for changed in [true, false] {
        let summary = admin(&cluster, "cluster enable-formats --json").run().expect_code(0).json();
        let members = ["n1", "n2", "n3"];
        assert_eq!(
            summary,
            json!({ "format_level": 3, "changed": changed, "members": members, "need_dynamodb_grant": [] })
        );
    }
    assert_eq!(admin(&cluster, "status --json").run().json()["format_level"], 3);
    for node in 0..3 {
        assert_eq!(storage_format(&cluster, node), 11);
        assert!(!cluster.nodes[node].log().contains("link down"));
    }
    wait_for("the audit log has the command", || {
        let text = admin(&cluster, "audit").run().text();
        if text.contains("n1,n2,n3  cluster.enable_formats  enable level 3  ok") { Ok(()) } else { Err(text) }
    });
}

#[test]
fn i22_failure_to_raise_the_format_file_enables_no_member() {
    let cluster = start_at_previous_level(2);
    fs::create_dir(cluster.path("n2/rocksdb/FORMAT.new")).unwrap();
    admin(&cluster, "cluster enable-formats").run().expect_code(1).expect_stderr(&["was interrupted", "\n  n2: "]);
    assert!(!cluster.nodes[1].log().contains("format level raised"));
    assert_eq!(call(&cluster, 0, async |admin| admin.metadata().await).unwrap().formats().enabled(), V2);
}

#[test]
fn i22_older_node_is_disconnected_and_unprepared_node_gets_no_data_session() {
    let mut cluster = start_at_previous_level(2);
    stop(&mut cluster, 1);
    let runtime = runtime();
    let open = ports(&cluster).map(|port| runtime.block_on(connect(&cluster, "n2", port, 8)).unwrap());
    send_phase(&cluster, 0, FormatPhase::Prepare(V3));
    for connection in open {
        assert!(runtime.block_on(connection.closed()).contains(TOO_OLD));
    }
    let ping = |port, version_max| {
        runtime.block_on(async {
            request(&mut connect(&cluster, "n2", port, version_max).await?, frame(Kind::Ping, 1, Bytes::new())).await
        })
    };
    let [control, shard] = ports(&cluster);
    assert!(ping(control, 8).unwrap_err().contains(TOO_OLD) && ping(shard, 8).unwrap_err().contains(TOO_OLD));
    assert_eq!(ping(control, 9).unwrap().kind(), Some(Kind::Pong));
    assert!(ping(shard, 9).unwrap_err().contains("may not know the cluster's format level"));
}

#[test]
fn member_with_a_disk_from_before_enabling_adopts_the_level() {
    let mut cluster = start_at_previous_level(2);
    stop(&mut cluster, 1);
    shell("cp -a n2 copy", &cluster.path("")).expect_code(0);
    cluster.start_node(1);
    admin(&cluster, "cluster enable-formats").run().expect_code(0);
    stop(&mut cluster, 1);
    shell("rm -r n2 && mv copy n2", &cluster.path("")).expect_code(0);
    cluster.start_node(1);
    cluster.wait_connected(&[0, 1]);
    assert_eq!(storage_format(&cluster, 1), 11);
}

#[test]
fn added_node_takes_the_level_of_the_cluster_and_an_older_plan_is_refused() {
    let mut cluster = start_at_previous_level(1);
    (1..3).for_each(|node| cluster.start_node(node));
    change(&cluster, &["--add", &format!("n2={}", cluster.address(1))]);
    assert_eq!(storage_format(&cluster, 1), 10);

    let before = call(&cluster, 0, async |admin| admin.metadata().await).unwrap();
    let layout = before.layout();
    let plan = before.next(before.registry().clone().with_roster(layout.id(), &roster(&cluster, 3)), layout.clone());
    admin(&cluster, "cluster enable-formats").run().expect_code(0);
    let refused = call(&cluster, 0, async |admin| admin.change_metadata(layout.id(), &plan.unwrap()).await);
    assert!(refused.unwrap_err().contains("predates format level 3"));

    change(&cluster, &["--add", &format!("n3={}", cluster.address(2))]);
    assert_eq!(storage_format(&cluster, 2), 11);
}

#[test]
fn older_client_gets_old_encodings_and_loses_only_the_scan_of_all_tables() {
    let cluster = start_at_previous_level(1);
    let runtime = runtime();
    let [control, shard] = ports(&cluster);
    let scan = |table: &'static str| {
        let partition = PartitionId::new(0);
        let request = ScanRequest { partition, limit: 1, table: table.into(), after: Bytes::new(), use_quorum: true };
        frame(Kind::Scan, 1, request.to_body())
    };
    let mut shard = runtime.block_on(connect(&cluster, "ops", shard, 8)).unwrap();
    assert_eq!(runtime.block_on(request(&mut shard, scan(""))).unwrap().kind(), Some(Kind::ScanReply));
    admin(&cluster, "cluster enable-formats").run().expect_code(0);
    runtime.block_on(async {
        assert!(shard.expect_failure(&scan("")).await.message.contains("upgrade it to quorate 0.4"));
        assert_eq!(request(&mut shard, scan("t")).await.unwrap().kind(), Some(Kind::ScanReply));

        let mut control = connect(&cluster, "ops", control, 8).await.unwrap();
        let status = request(&mut control, frame(Kind::Status, 1, Bytes::new())).await.unwrap();
        let formats = NodeStatus::decode(&status.body).unwrap().formats;
        assert_eq!([formats.supported, formats.cluster.prepared()], [V2; 2]);
        let metadata = request(&mut control, frame(Kind::Metadata, 1, Bytes::new())).await.unwrap().body;
        assert_eq!(ClusterMetadata::from_record(&metadata).unwrap().formats().prepared(), V2);
    });
}

#[test]
#[ignore = "system"]
fn table_rules_need_level_3_and_survive_a_client_of_release_0_3() {
    let cluster = start_at_previous_level(1);
    let run = |line| admin(&cluster, line).run();
    run("table create t").expect_code(0);
    run("put k v --table t~2").expect_code(0);
    let changes = ["table set t --quorum strict", "cluster set table_quorum=strict", "cluster set implicit_tables=on"];
    for line in changes {
        run(line).expect_stderr(&["needs format level 3", "quorate cluster enable-formats"]);
    }
    run("cluster enable-formats").expect_code(0);
    wait_for("the names are reserved", || {
        let tables = call(&cluster, 0, async |admin| admin.tables().await)?;
        if tables.needs_reservation() { Err(format!("{tables:?}")) } else { Ok(()) }
    });
    for line in changes {
        run(line).expect_code(0);
    }
    runtime().block_on(async {
        let mut old = connect(&cluster, "ops", cluster.address(0), 8).await.unwrap();
        let mut ask = async |kind, body| request(&mut old, frame(kind, 1, body)).await.unwrap().body;
        // Like release 0.3, this refuses any appended field.
        let tables: Tables = decode_control(&ask(Kind::Tables, Bytes::new()).await, "tables").unwrap();
        let metadata = ClusterMetadata::from_record(&ask(Kind::Metadata, Bytes::new()).await).unwrap();
        assert!(metadata.settings().is_empty() && *metadata.tables() == tables, "{metadata:?}");
        let settings = Some(TableSettings { versions: Some(2), ..TableSettings::default() });
        let change = TableChange { name: "t".to_owned(), expected: tables.entry("t").map(|it| it.stamp), settings };
        decode_control::<Tables>(&ask(Kind::ChangeTable, encode_control(&change)).await, "tables").unwrap();
    });
    assert_prints(admin(&cluster, "table set t --ttl 1h"), "quorum strict, ttl 1h, versions 2");
    run("put k v --table t~4").expect_stderr(&["use the name t,"]);
    run("put other v --table t~2").expect_code(0);
}
