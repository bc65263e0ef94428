//! The writes of the object store that a full disk accepts.

use quorate_protocol::types::{Expiry, OBJECTS_TABLE};

use super::*;
use crate::{DiskLevel, DiskSpace};

/// Sends a write to node 0, and returns the code of its failure, if any.
fn failure(scenario: &mut Scenario, condition: Condition, change: Change) -> Option<FailureCode> {
    let request = scenario.request(condition, change);
    let id = scenario.send(0, &request);
    match scenario.finish(id, &ALL).unwrap() {
        Response::Update(_) => None,
        other => Some(other.unwrap_failure().code),
    }
}

/// Regression test: a client could fill the reserve by adding tags to its objects.
#[test]
fn full_disks_accept_only_rewrites_that_do_not_enlarge_a_manifest() {
    for level in [DiskLevel::Reserve, DiskLevel::Emergency] {
        let mut scenario = Scenario::new(three_nodes(Durability::Os));
        scenario.k = table_address(OBJECTS_TABLE, "k");
        assert_eq!(failure(&mut scenario, Condition::None, Change::put(vec![7; 10])), None);
        let found = scenario.read(0, &ALL).unwrap().unwrap_get();
        for node in &mut scenario.cluster.nodes {
            node.shard.as_mut().unwrap().set_disk_level(level, DiskSpace::default());
        }
        let unchanged = Condition::Revision(found.revision().unwrap());
        let preserved_time = Some(found.versions[0].write_time());
        for (bytes, expected) in [(11, Some(FailureCode::DiskFull)), (10, None)] {
            let change = Change::Put { value: vec![7; bytes].into(), expires_at: Expiry::NEVER, preserved_time };
            assert_eq!(failure(&mut scenario, unchanged, change), expected, "{bytes} bytes at {level:?}");
        }
    }
}
