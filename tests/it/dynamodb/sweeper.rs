//! The work of the sweeper on real processes, and `quorate dynamodb verify`.

use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::json;

use super::create_index;
use crate::support::{ClusterOptions, TestCluster};
use crate::{poll_slowly, wait_for_slowly};

#[test]
#[ignore = "system"]
fn index_is_built_online_and_expired_items_leave_it() {
    let (cluster, clients) = TestCluster::start_with_dynamodb(ClusterOptions::SMALL);
    let call = |operation, request| clients[0].call(operation, request).unwrap();
    clients[1].create_table("things");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    for (id, expires) in [now - 60, now - 60, now + 3_600].into_iter().enumerate() {
        let item = json!({ "id": { "S": id.to_string() }, "expires": { "N": expires.to_string() } });
        call("PutItem", json!({ "TableName": "things", "Item": item }));
    }
    create_index(&clients[0], "things", "by-expiry", "expires", "N");
    let wait_for_count = |count: u32| {
        wait_for_slowly(&format!("the index has {count} items"), || {
            let page = clients[2].call("Scan", json!({ "TableName": "things", "IndexName": "by-expiry" }));
            if page.as_ref().is_ok_and(|page| page["Count"] == count) { Ok(()) } else { Err(format!("{page:?}")) }
        });
    };
    wait_for_count(3);
    let ttl = json!({ "Enabled": true, "AttributeName": "expires" });
    call("UpdateTimeToLive", json!({ "TableName": "things", "TimeToLiveSpecification": ttl }));
    wait_for_count(1);
    poll_slowly("the expired items are counted", || cluster.total("quorate_dynamodb_expired_items_total"))
        .until(|count| *count > 0.0);

    let verify = |line: &str| cluster.quorate().args(["dynamodb", "verify"]).args(line.split(' ')).run();
    let report = verify("things --admin ops --json").expect_code(0).json();
    assert_eq!([&report["items"], &report["indexes"][0]["items"], &report["missing_entries"]], [1, 1, 0]);
    verify("things").expect_code(0).expect_stdout(&["index by-expiry: 1 item, "]);
    verify("missing --admin ops").expect_code(4).expect_stderr(&["table missing does not exist"]);
    cluster.access("revoke app dynamodb:*").expect_code(0);
    wait_for_slowly("the client is denied", || verify("things").check_code(8));
}
