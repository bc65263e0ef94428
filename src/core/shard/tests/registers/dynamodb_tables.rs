//! The rules that apply only to the internal tables of the DynamoDB API.

use quorate_protocol::types::DYNAMODB_CATALOG_TABLE;
use quorate_protocol::types::limits::DYNAMODB_VALUE_BYTES_MAX;
use quorate_protocol::view::View;

use super::*;

/// Returns three nodes whose views `change` has modified.
fn scenario(change: impl Fn(&mut View)) -> Scenario {
    let mut cluster = three_synced_nodes(Durability::Os);
    for at in 0..3 {
        cluster.crash(at);
        change(Arc::make_mut(&mut cluster.views[at]));
        cluster.boot(at, false);
    }
    Scenario::new(cluster)
}

/// Sends a write to node 0, and returns the code of its failure, if any.
fn failure(scenario: &mut Scenario, table: &str, change: Change) -> Option<FailureCode> {
    scenario.k = table_address(table, "k");
    let request = scenario.request(Condition::None, change);
    let id = scenario.send(0, &request);
    match scenario.finish(id, &ALL).unwrap() {
        Response::Update(_) => None,
        other => Some(other.unwrap_failure().code),
    }
}

fn put(bytes: usize) -> Change {
    Change::put(vec![7; bytes])
}

#[test]
fn largest_value_is_replicated_whatever_the_configured_limit() {
    let mut scenario = scenario(|view| view.value_bytes_max = 1);
    let items = TableName::of_dynamodb(1);
    assert_eq!(failure(&mut scenario, "t.cas", put(2)), Some(FailureCode::TooLarge));
    assert_eq!(failure(&mut scenario, items.as_str(), put(DYNAMODB_VALUE_BYTES_MAX + 1)), Some(FailureCode::TooLarge));
    assert_eq!(failure(&mut scenario, items.as_str(), put(DYNAMODB_VALUE_BYTES_MAX)), None);
    assert_eq!(values(&scenario.read(2, &[1, 2]).unwrap().unwrap_get())[0].len(), DYNAMODB_VALUE_BYTES_MAX);
}

#[test]
fn full_disks_accept_catalog_writes_and_deletes_of_items() {
    let items = TableName::of_dynamodb(1);
    for level in [DiskLevel::Reserve, DiskLevel::Emergency] {
        let mut scenario = scenario(|_| {});
        assert_eq!(failure(&mut scenario, items.as_str(), put(1)), None);
        for node in &mut scenario.cluster.nodes {
            node.shard.as_mut().unwrap().set_disk_level(level, DiskSpace::default());
        }
        assert_eq!(failure(&mut scenario, items.as_str(), put(1)), Some(FailureCode::DiskFull));
        assert_eq!(failure(&mut scenario, items.as_str(), Change::Delete), None);
        assert_eq!(failure(&mut scenario, DYNAMODB_CATALOG_TABLE, put(20_000)), None);
    }
}
