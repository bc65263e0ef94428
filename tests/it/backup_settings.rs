//! Restores of cluster settings, of the TTL and the streams of DynamoDB tables, and into quotas.

use serde_json::{Value as Json, json};

use crate::support::backup::{Repository, Site, assert_same, random_bytes};
use crate::support::http::item_path;
use crate::support::{ClusterOptions, TestCluster};
use crate::wait_for_slowly;

fn settings(site: &Site) -> Vec<Json> {
    let all = site.run("cluster settings --json").json();
    let names = "read_quorum write_quorum value_bytes_max purge_after table_quorum implicit_tables backup_interval \
                 heal_after";
    names.split(' ').map(|name| json!([name, all[name]["value"]])).collect()
}

#[test]
#[ignore = "system"]
fn exact_restore_stores_weaker_settings_after_values_that_exceed_them() {
    let [source, target] = [(); 2].map(|()| Site::start(3, 2));
    let repository = Repository::local();
    source.run("table create carts");
    source.run("cluster set value_bytes_max=2MiB");
    source.cluster.http(0).put(&item_path("carts", "large"), None, &random_bytes(1, (1 << 20) + 1)).expect(200);
    let allowed = "--allow-stale-reads --allow-oversized-values --allow-repeated-writes";
    source.run(&format!(
        "cluster set read_quorum=1 write_quorum=3 value_bytes_max=1KiB purge_after=30m table_quorum=sloppy \
         implicit_tables=off backup_interval=1d heal_after=never {allowed}"
    ));
    source.create(&repository);

    target.run("cluster set table_quorum=strict");
    let plan = target.backup(&repository, "restore latest --dry-run").run().expect_code(0);
    plan.expect_stderr(&["purge_after=30m is not restored without --exact-bucket-config"]);
    let restore = target.backup(&repository, "restore latest --exact-bucket-config --yes").run().expect_code(0);
    assert!(
        !restore.stderr.contains("warning: the setting") && restore.stderr.contains("setting heal_after=never"),
        "{restore}"
    );
    assert_eq!(settings(&target), settings(&source));
    assert_same(&target.contents(), &source.contents());

    let mut smaller = TestCluster::prepare(ClusterOptions { nodes: 1, partitions: 2, ..ClusterOptions::SMALL });
    smaller.launch_with(&["--replicas", "1"]);
    let restore = repository.command("restore latest --exact-bucket-config --yes");
    let restore = restore.env("QUORATE_PROFILE", smaller.path("admin.toml")).run().expect_code(0);
    restore.expect_stderr(&["write_quorum=3 is not restored", "another replication factor"]);
}

/// Starts a cluster with a DynamoDB table that has an index, a TTL, a stream and 200 items.
fn start_with_orders() -> Site {
    let site = Site::small_with_dynamodb();
    site.run("access grant app admin dynamodb:*");
    let key = |name: &str| json!([{ "AttributeName": name, "KeyType": "HASH" }]);
    let attributes = ["id", "state"].map(|name| json!({ "AttributeName": name, "AttributeType": "S" }));
    let index = json!({ "IndexName": "ByState", "KeySchema": key("state"), "Projection": { "ProjectionType": "ALL" } });
    let table = json!({
        "TableName": "Orders",
        "KeySchema": key("id"),
        "AttributeDefinitions": attributes,
        "GlobalSecondaryIndexes": [index],
        "StreamSpecification": { "StreamEnabled": true, "StreamViewType": "KEYS_ONLY" },
        "BillingMode": "PAY_PER_REQUEST",
    });
    let client = site.dynamodb();
    client.call("CreateTable", table).expect("failed to create the table");
    let ttl = json!({ "TableName": "Orders", "TimeToLiveSpecification": { "Enabled": true, "AttributeName": "end" } });
    client.call("UpdateTimeToLive", ttl).expect("failed to set the TTL");
    for id in 0..200 {
        let item = json!({ "id": { "S": format!("order-{id}") }, "state": { "S": "open" } });
        client.call("PutItem", json!({ "TableName": "Orders", "Item": item })).expect("failed to put the item");
    }
    site
}

#[test]
#[ignore = "system"]
fn ttl_and_stream_stay_off_until_an_exact_restore_resumes() {
    let source = start_with_orders();
    let repository = Repository::local();
    source.create(&repository);
    let target = Site::small_with_dynamodb();
    let call = |operation, request| target.dynamodb().call(operation, request).unwrap();
    let ttl = || call("DescribeTimeToLive", json!({ "TableName": "Orders" }))["TimeToLiveDescription"].take();
    let stream = || call("DescribeTable", json!({ "TableName": "Orders" }))["Table"]["LatestStreamArn"].take();
    target.restore(&repository, "latest");
    assert_eq!((&ttl()["TimeToLiveStatus"], stream()), (&json!("DISABLED"), Json::Null));

    for _ in 0..2 {
        target.restore(&repository, "latest --dynamodb-table Orders --resume --exact-bucket-config");
        assert_eq!(ttl()["AttributeName"], "end");
        let described = call("DescribeStream", json!({ "StreamArn": stream() }))["StreamDescription"].take();
        assert_eq!([&described["StreamStatus"], &described["StreamViewType"]], ["ENABLED", "KEYS_ONLY"]);
        assert_eq!(call("ListStreams", json!({}))["Streams"].as_array().unwrap().len(), 1);
        assert_eq!(call("Scan", json!({ "TableName": "Orders", "IndexName": "ByState" }))["Count"], 200);
    }
}

/// The estimates must be within the margin of the warning of what the nodes measure afterward.
#[test]
#[ignore = "system"]
fn plan_names_each_quota_that_the_restored_data_exceeds() {
    let source = start_with_orders();
    let repository = Repository::local();
    source.fill("carts", 0..200, 0);
    source.fill("locks.cas", 0..200, 0);
    source.fill("roomy", 0..200, 0);
    source.put_object("icons/large", &random_bytes(0, 20_000));
    let note = "n".repeat(300);
    for number in 0..100 {
        source.s3.request_with("PUT", &format!("/icons/{number}"), Some(("x-amz-meta-note", &note)), b"x").expect(200);
    }
    // The keys and values alone fit each of these quotas.
    for quota in [
        "table:carts 60KiB",
        "table:locks.cas 80KiB",
        "table:roomy 1MiB",
        "bucket:icons 70KiB",
        "dynamodb:Orders 30KiB",
    ] {
        source.run(&format!("quota set {quota}"));
    }
    source.create(&repository);

    let target = Site::small_with_dynamodb();
    let plan = target.backup(&repository, "restore latest --dry-run --json").run().expect_code(0);
    let plan = plan.expect_stderr(&["warning: bucket:icons will have", "`quorate quota set bucket:icons SIZE`"]).json();
    let tight = plan["tight_quotas"].as_array().unwrap();
    let subjects: Vec<_> = tight.iter().map(|quota| &quota["subject"]).collect();
    assert_eq!(subjects, ["table:carts", "table:locks.cas", "bucket:icons", "dynamodb:Orders"]);
    target.restore(&repository, "latest --exact-bucket-config");
    for quota in tight {
        let measured = wait_for_slowly("the usage is measured", || {
            let list = target.run("quota list --json").text();
            let mut statuses = list.lines().map(|line| serde_json::from_str::<Json>(line).unwrap());
            let status = statuses.find(|status| status["subject"] == quota["subject"]);
            status.and_then(|status| status["usage"].as_f64()).filter(|usage| *usage > 0.0).ok_or_else(|| list.clone())
        });
        let ratio = quota["estimated_usage"].as_f64().unwrap() / measured;
        assert!((0.9..1.25).contains(&ratio), "{quota}, but {measured} are measured");
    }
}
