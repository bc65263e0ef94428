//! The writes to internal tables that a full disk accepts.

use quorate_protocol::types::{OBJECTS_TABLE, VERSIONS_TABLE};
use quorate_protocol::wire::WritePurpose;

use super::*;

/// Sends a write to node 0, and returns the code of its failure, if any.
fn failure(scenario: &mut Scenario, condition: Condition, change: Change) -> Option<FailureCode> {
    let request = scenario.request(condition, change);
    failure_of(scenario, &request)
}

fn failure_of(scenario: &mut Scenario, request: &UpdateRequest) -> Option<FailureCode> {
    let id = scenario.send(0, request);
    match scenario.finish(id, &ALL).unwrap() {
        Response::Update(_) => None,
        other => Some(other.unwrap_failure().code),
    }
}

/// Regression test: a client could fill the reserve by adding tags to its objects.
#[test]
fn full_disks_accept_only_rewrites_of_a_manifest_that_free_space() {
    for level in [DiskLevel::Reserve, DiskLevel::Emergency] {
        let mut scenario = Scenario::new(three_synced_nodes(Durability::Os));
        scenario.k = table_address(OBJECTS_TABLE, "k");
        assert_eq!(failure(&mut scenario, Condition::None, Change::put(vec![7; 10])), None);
        let found = scenario.read(0, &ALL).unwrap().unwrap_get();
        for node in &mut scenario.cluster.nodes {
            node.shard.as_mut().unwrap().set_disk_level(level, DiskSpace::default());
        }
        let unchanged = Condition::Revision(found.revision().unwrap());
        let preserved_time = Some(found.versions[0].write_time());
        let change = Change::Put { value: vec![7; 10].into(), expires_at: Expiry::NEVER, preserved_time };
        for (purpose, expected) in [(WritePurpose::Store, Some(FailureCode::DiskFull)), (WritePurpose::FreeSpace, None)]
        {
            let request = UpdateRequest { purpose, ..scenario.request(unchanged, change.clone()) };
            assert_eq!(failure_of(&mut scenario, &request), expected, "{purpose:?} at {level:?}");
        }
    }
}

#[test]
fn write_that_frees_space_may_use_all_but_an_eighth_of_the_reserve() {
    use FailureCode::{BadInput, DiskFull};
    let internal = TableName::of_dynamodb(1);
    for (table, free, purpose, bytes, expected) in [
        (internal.as_str(), 101, WritePurpose::Store, 1, Some(DiskFull)),
        (internal.as_str(), 101, WritePurpose::FreeSpace, 10_000, None),
        (internal.as_str(), 100, WritePurpose::FreeSpace, 10_000, Some(DiskFull)),
        (internal.as_str(), 100, WritePurpose::FreeSpace, 100, None),
        // Regression test: a delete by ID could not move a version between its head and its row.
        (OBJECTS_TABLE, 0, WritePurpose::FreeSpace, 10_000, None),
        (VERSIONS_TABLE, 0, WritePurpose::FreeSpace, 10_000, None),
        ("t.cas", 101, WritePurpose::FreeSpace, 1, Some(BadInput)),
    ] {
        let mut scenario = Scenario::new(three_synced_nodes(Durability::Os));
        scenario.k = table_address(table, "k");
        for node in &mut scenario.cluster.nodes {
            node.shard.as_mut().unwrap().set_disk_level(DiskLevel::Emergency, DiskSpace { free, reserve: 800 });
        }
        let request = UpdateRequest { purpose, ..scenario.request(Condition::None, Change::put(vec![7; bytes])) };
        assert_eq!(failure_of(&mut scenario, &request), expected, "{purpose:?} of {bytes} bytes with {free} free");
    }
}

/// Regression test: an owner with space forwarded the write to the first owner, and never tried itself.
#[test]
fn write_is_refused_only_if_all_owners_are_full() {
    for (full, expected) in [(2, None), (3, Some(FailureCode::DiskFull))] {
        let mut scenario = Scenario::new(three_synced_nodes(Durability::Os));
        let owners = ranked_owners(&scenario.cluster, &scenario.k);
        for &owner in &owners[..full] {
            let shard = scenario.cluster.nodes[owner].shard.as_mut().unwrap();
            shard.set_disk_level(DiskLevel::Reserve, DiskSpace::default());
        }
        for &at in &owners {
            let body = scenario.request(Condition::None, Change::put(vec![7])).to_body();
            let id = scenario.cluster.send_with_header(at, Kind::Update, body.into(), Header::as_unrouted);
            let response = scenario.finish(id, &ALL).unwrap();
            let failure = (!matches!(response, Response::Update(_))).then(|| response.unwrap_failure().code);
            assert_eq!(failure, expected, "through node {at} of {owners:?}");
        }
    }
}
