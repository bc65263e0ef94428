//! Tests of the format level of this release. `upgrade.rs` tests the step from the previous one.

use std::fs;

use quorate_client::{AdminClient, ClientError};
use quorate_pki::Role;
use quorate_protocol::formats::{ClusterFormats, FormatLevel, FormatPhase};
use quorate_protocol::ring::{ClusterMetadata, Layout, Member, RingParameters, Roster};
use quorate_protocol::wire::ClusterSpec;

use crate::DEADLINE;
use crate::support::{CliCommand, ClusterOptions, TestCluster, runtime};

/// The reason that a node of this release is given for the next level.
const TOO_OLD: &str = "the node is too old for format level 6; upgrade it";
/// The environment variable whose value 1 limits a debug build to the format level of the previous release.
pub(crate) const OLDEST_LEVEL_VARIABLE: &str = "TEST_QUORATE_OLDEST_LEVEL";

pub(crate) fn call<T>(
    cluster: &TestCluster,
    node: usize,
    request: impl AsyncFnOnce(&AdminClient) -> Result<T, ClientError>,
) -> Result<T, String> {
    let credentials = cluster.credentials("ops");
    runtime()
        .block_on(async { request(&AdminClient::connect(&credentials, cluster.address(node), DEADLINE).await?).await })
        .map_err(|error| error.to_string())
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

pub(crate) fn member(cluster: &TestCluster, node: usize) -> Member {
    let name = format!("n{}", node + 1);
    let Role::Node(id) = cluster.credentials(&name).identity().role else { panic!("{name} is not a node") };
    Member { id, name, zone: String::new(), weight: 1, address: cluster.address(node).into() }
}

pub(crate) fn roster(cluster: &TestCluster, members: usize) -> Roster {
    Roster::new((0..members).map(|node| member(cluster, node)).collect()).expect("the members are distinct")
}

pub(crate) fn spec(cluster: &TestCluster, members: usize) -> ClusterSpec {
    let parameters = RingParameters { partitions: 2, replicas: 3, hash_seed: 1 };
    let id = cluster.credentials("ops").cluster();
    ClusterSpec::initial(id, roster(cluster, members), parameters, [7; 16]).expect("the spec is valid")
}

#[test]
fn new_cluster_starts_at_the_highest_level() {
    let mut cluster = TestCluster::start(ClusterOptions { nodes: 1, partitions: 2, ..ClusterOptions::SMALL });
    assert_eq!(storage_format(&cluster, 0), 13);
    assert_prints(cluster.admin("status --verbose"), "\nformat level: 5\n");
    assert_prints(cluster.admin("cluster enable-formats"), "format level 5 was already enabled on 1 member\n");
    assert_eq!(cluster.as_admin("status --json").json()["waiting_fixes"], serde_json::json!([]));
    assert!(cluster.http(0).get("/console").expect(200).to_string().contains("format level: 5"));

    cluster.nodes[0].stop_cleanly();
    fs::remove_file(cluster.path("n1/rocksdb/FORMAT")).unwrap();
    cluster.start_node(0);
    assert_eq!(storage_format(&cluster, 0), 13);
}

#[test]
fn node_refuses_a_level_that_it_does_not_support() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    cluster.start_node(0);
    let spec = spec(&cluster, 1);
    let layout = Layout::initial(&spec.roster, spec.parameters).unwrap();
    let metadata = ClusterMetadata::initial(&spec.roster, layout).unwrap();
    let metadata = metadata.with_formats(ClusterFormats::at(FormatLevel::NEXT));
    let mut results = vec![
        call(&cluster, 0, async |admin| admin.create(&spec, FormatLevel::NEXT).await.map(drop)),
        call(&cluster, 0, async |admin| admin.join(&spec, &metadata).await.map(drop)),
    ];
    call(&cluster, 0, async |admin| admin.create(&spec, FormatLevel::LATEST).await).unwrap();
    results.extend([
        call(&cluster, 0, async |admin| admin.enable_formats(FormatPhase::Prepare(FormatLevel::NEXT)).await.map(drop)),
        call(&cluster, 0, async |admin| admin.change_metadata(spec.layout, &metadata).await.map(drop)),
    ]);
    for error in results.into_iter().map(Result::unwrap_err) {
        assert!(error.contains(TOO_OLD), "{error}");
    }
    assert_eq!(storage_format(&cluster, 0), 13);
}

#[test]
fn only_a_debug_build_plays_the_previous_release() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 1, partitions: 2, ..ClusterOptions::SMALL });
    cluster.nodes[0].set_env(OLDEST_LEVEL_VARIABLE, "1");
    cluster.launch();
    let summary = cluster.admin("cluster enable-formats --json").env(OLDEST_LEVEL_VARIABLE, "1").run().expect_code(0);
    assert_eq!(summary.json()["format_level"], if cfg!(debug_assertions) { 4 } else { 5 });
}
