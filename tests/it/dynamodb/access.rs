//! Grants, quotas and the audit log of the DynamoDB API, and the native routes to its internal tables.

use bytes::Bytes;
use quorate_client::wall_clock_now;
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::replica::ItemKey;
use quorate_protocol::types::{Address, Consistency, DYNAMODB_CATALOG_TABLE, DYNAMODB_TOTAL_TABLE, WriteId};
use quorate_protocol::wire::{
    Body as _, FailureCode, Frame, GetRequest, InspectRequest, Kind, RangeRequest, ScanReply, UpdateRequest,
};
use serde_json::{Value as Json, json};

use crate::access::{Connection, DENIED, ONE_NODE, add_carol, as_carol, partitions, scan};
use crate::access_web::{access, http_client};
use crate::audit::wait_for_last_lines;
use crate::support::backup::Repository;
use crate::support::dynamodb::{DynamoDbClient, DynamoDbError, STREAM_OPERATIONS};
use crate::support::{ClusterOptions, TestCluster, frame};
use crate::{wait_for, wait_for_slowly};

/// The operations that name no table.
const OPEN_OPERATIONS: [&str; 3] = ["DescribeEndpoints", "DescribeLimits", "ListTables"];

/// Starts one node, and returns the client of a principal that may do everything.
fn start() -> (TestCluster, DynamoDbClient) {
    let (cluster, mut clients) = TestCluster::start_with_dynamodb(ONE_NODE);
    (cluster, clients.remove(0))
}

fn arn(table: &str) -> String {
    format!("arn:aws:dynamodb:us-east-1:000000000000:table/{table}")
}

fn key(id: &str) -> Json {
    json!({ "id": { "S": id } })
}

/// Puts an item with a string of `bytes` bytes.
fn put(client: &DynamoDbClient, table: &str, id: &str, bytes: usize) -> Result<Json, DynamoDbError> {
    let item = json!({ "id": { "S": id }, "text": { "S": "x".repeat(bytes) } });
    client.call("PutItem", json!({ "TableName": table, "Item": item }))
}

fn count(client: &DynamoDbClient, table: &str) -> Json {
    client.call("Scan", json!({ "TableName": table })).expect("failed to scan")["Count"].take()
}

/// Returns the operations that are not refused by name. A new one fails the tests until [`request`] knows it.
fn supported_operations() -> Vec<&'static str> {
    let source = include_str!("../../../src/data/dynamodb/operations.rs");
    let list = source.split_once("\n    supported {\n").and_then(|(_, rest)| rest.split_once('}')).expect("a list").0;
    list.split(',').filter_map(|path| Some(path.split_once("::")?.1)).collect()
}

/// Returns the level that an operation needs, and a request of it for `table`, which is a name or an ARN.
fn request(operation: &str, table: &str) -> (&'static str, Json) {
    let resource = if table.starts_with("arn:") { table.to_owned() } else { arn(table) };
    let (level, mut request) = match operation {
        "BatchGetItem" => return ("read", json!({ "RequestItems": { table: { "Keys": [key("k")] } } })),
        "BatchWriteItem" => {
            return ("write", json!({ "RequestItems": { table: [{ "DeleteRequest": { "Key": key("k") } }] } }));
        }
        "TransactGetItems" | "TransactWriteItems" => {
            let (level, action) = if operation == "TransactGetItems" { ("read", "Get") } else { ("write", "Delete") };
            return (level, json!({ "TransactItems": [{ action: { "TableName": table, "Key": key("k") } }] }));
        }
        "ListTagsOfResource" => return ("read", json!({ "ResourceArn": resource })),
        "TagResource" => return ("admin", json!({ "ResourceArn": resource, "Tags": [{ "Key": "a", "Value": "b" }] })),
        "UntagResource" => return ("admin", json!({ "ResourceArn": resource, "TagKeys": ["a"] })),
        "GetItem" => ("read", json!({ "Key": key("k") })),
        "Query" => (
            "read",
            json!({ "KeyConditionExpression": "id = :k", "ExpressionAttributeValues": { ":k": { "S": "k" } } }),
        ),
        "Scan"
        | "DescribeTable"
        | "DescribeTimeToLive"
        | "DescribeContinuousBackups"
        | "DescribeKinesisStreamingDestination" => ("read", json!({})),
        "PutItem" => ("write", json!({ "Item": key("new") })),
        "UpdateItem" | "DeleteItem" => ("write", json!({ "Key": key("k") })),
        "CreateTable" => (
            "admin",
            json!({
                "KeySchema": [{ "AttributeName": "id", "KeyType": "HASH" }],
                "AttributeDefinitions": [{ "AttributeName": "id", "AttributeType": "S" }],
                "BillingMode": "PAY_PER_REQUEST",
            }),
        ),
        "DeleteTable" => ("admin", json!({})),
        "UpdateTable" => ("admin", json!({ "DeletionProtectionEnabled": false })),
        "UpdateTimeToLive" => {
            ("admin", json!({ "TimeToLiveSpecification": { "Enabled": false, "AttributeName": "t" } }))
        }
        "UpdateContinuousBackups" => {
            ("admin", json!({ "PointInTimeRecoverySpecification": { "PointInTimeRecoveryEnabled": false } }))
        }
        _ => panic!("add a request of {operation}"),
    };
    request["TableName"] = json!(table);
    (level, request)
}

fn call(client: &DynamoDbClient, operation: &str, table: &str) -> Result<Json, DynamoDbError> {
    client.call(operation, request(operation, table).1)
}

#[track_caller]
fn assert_denied(result: Result<Json, DynamoDbError>, grant: &str) {
    let error = result.expect_err(grant);
    assert!(error.status == 400 && error.name == "AccessDeniedException", "{grant}: {error:?}");
    assert!(error.message.ends_with(&format!("quorate access grant {grant}")), "{grant}: {error:?}");
}

#[test]
#[ignore = "system"]
fn every_operation_needs_its_level_on_its_table_by_name_and_by_arn() {
    let (cluster, owner) = start();
    for table in ["Payroll", "payroll-read", "payroll-write"] {
        owner.create_table(table);
        put(&owner, table, "k", 1).unwrap();
    }
    access(&cluster, "grant eve read dynamodb:payroll-r*");
    access(&cluster, "grant eve write dynamodb:payroll-write");
    let eve = cluster.dynamodb_clients("eve", "admin table:* bucket:* dynamodb:payroll dynamodb:Payrol").remove(0);
    let operations = supported_operations();
    assert!(operations.contains(&"PutItem"), "{operations:?}");
    let is_on_table = |operation: &&str| !OPEN_OPERATIONS.contains(operation) && !STREAM_OPERATIONS.contains(operation);
    for operation in operations.into_iter().filter(is_on_table) {
        let granted: [(_, &[_]); 4] =
            [("Payroll", &[]), ("Absent", &[]), ("payroll-read", &["read"]), ("payroll-write", &["read", "write"])];
        for (table, levels) in granted {
            for given in [table.to_owned(), arn(table)] {
                let (level, request) = request(operation, &given);
                match eve.call(operation, request) {
                    result if levels.contains(&level) => assert!(result.is_ok(), "{operation} {given}: {result:?}"),
                    result => assert_denied(result, &format!("eve {level} dynamodb:{table}")),
                }
            }
        }
    }
    assert_eq!([count(&owner, "Payroll"), count(&owner, "payroll-read")], [1, 1]);

    // A page must not reveal a hidden name as its cursor either.
    let list = |request| eve.call("ListTables", request).unwrap();
    assert_eq!(list(json!({})), json!({ "TableNames": ["payroll-read", "payroll-write"] }));
    let first = json!({ "TableNames": ["payroll-read"], "LastEvaluatedTableName": "payroll-read" });
    assert_eq!(list(json!({ "Limit": 1 })), first);

    let before = count(&owner, "payroll-write");
    let write = json!([{ "PutRequest": { "Item": key("batch") } }]);
    let writes = json!({ "RequestItems": { "payroll-write": write, "zoo": write } });
    assert_denied(eve.call("BatchWriteItem", writes), "eve write dynamodb:zoo");
    assert_eq!(count(&owner, "payroll-write"), before);
    let puts = ["payroll-write", "zoo"].map(|table| json!({ "Put": { "TableName": table, "Item": key("both") } }));
    assert_denied(eve.call("TransactWriteItems", json!({ "TransactItems": puts })), "eve write dynamodb:zoo");
    assert_eq!(count(&owner, "payroll-write"), before);
    let reads = json!({ "RequestItems": { "payroll-read": { "Keys": [key("k")] }, "zoo": { "Keys": [key("k")] } } });
    assert_denied(eve.call("BatchGetItem", reads), "eve read dynamodb:zoo");

    // The node still has a lease on the definition.
    call(&eve, "GetItem", "payroll-write").unwrap();
    access(&cluster, "revoke eve dynamodb:payroll-write");
    assert_denied(call(&eve, "GetItem", "payroll-write"), "eve read dynamodb:payroll-write");
}

#[test]
#[ignore = "system"]
fn every_stream_operation_needs_the_read_grant_on_each_call() {
    let (cluster, owner) = start();
    owner.create_table("payroll");
    let stream = json!({ "StreamEnabled": true, "StreamViewType": "NEW_IMAGE" });
    let table = owner.call("UpdateTable", json!({ "TableName": "payroll", "StreamSpecification": stream })).unwrap();
    let arn = &table["TableDescription"]["LatestStreamArn"];
    let eve = cluster.dynamodb_clients("eve", "read dynamodb:payroll").remove(0);
    let describe = json!({ "StreamArn": arn });
    let described = eve.call("DescribeStream", describe.clone()).unwrap();
    let shard = &described["StreamDescription"]["Shards"][0]["ShardId"];
    let open = json!({ "StreamArn": arn, "ShardId": shard, "ShardIteratorType": "TRIM_HORIZON" });
    let read = eve.call("GetShardIterator", open.clone()).unwrap();
    let requests = STREAM_OPERATIONS.into_iter().zip([describe, read, open, json!({ "TableName": "payroll" })]);
    for (operation, request) in requests.clone() {
        eve.call(operation, request).expect(operation);
    }
    assert_eq!(eve.call("ListStreams", json!({})).unwrap()["Streams"][0]["StreamArn"], *arn);

    access(&cluster, "grant eve read dynamodb:other");
    access(&cluster, "revoke eve dynamodb:payroll");
    for (operation, request) in requests {
        assert_denied(eve.call(operation, request), "eve read dynamodb:payroll");
    }
    assert_eq!(eve.call("ListStreams", json!({})).unwrap(), json!({ "Streams": [] }));
}

/// Returns the keys of all items of the DynamoDB API, each with a scan of all tables that resumes after it.
fn stored_items(cluster: &TestCluster) -> Vec<(Address, Frame)> {
    let mut ops = Connection::to_shard(cluster, "ops", 0);
    let mut items = Vec::new();
    for partition in partitions(cluster) {
        let page = ops.call(&scan(partition, "", Bytes::new(), true)).expect("an administrator may scan");
        for item in ScanReply::decode(page).expect("invalid reply").items {
            items.push((ItemKey::parse(&item.key).expect("invalid key").1, scan(partition, "", item.key, true)));
        }
    }
    items.retain(|(address, _)| address.table().as_str().starts_with("quorate.ddb"));
    items
}

fn update(address: &Address, change: Change) -> Frame {
    let write_id = WriteId::generate(wall_clock_now(), 1);
    frame(Kind::Update, 1, UpdateRequest::new(address.clone(), write_id, Condition::None, change).to_body())
}

#[test]
#[ignore = "system"]
fn native_routes_read_internal_tables_only_with_a_grant_on_all_and_never_write_them() {
    let (cluster, owner) = start();
    add_carol(&cluster);
    access(&cluster, "grant carol admin table:* table:quorate* bucket:* dynamodb:Payroll dynamodb:quorate*");
    let repository = Repository::local();
    let backup = || {
        let command = repository.command("create").env("QUORATE_PROFILE", cluster.path("carol.toml"));
        command.run()
    };
    backup().expect_code(0);
    owner.create_table("Payroll");
    put(&owner, "Payroll", "secret", 1).unwrap();
    backup().expect_code(DENIED).expect_stderr(&["quorate access grant carol read 'dynamodb:*'"]);
    as_carol(&cluster, "export").expect_code(DENIED);

    let items = stored_items(&cluster);
    assert_eq!(items.len(), 2);
    let mut quic = Connection::to_shard(&cluster, "carol", 0);
    let http = http_client(&cluster, "carol");
    let reads = |address: &Address| {
        [
            frame(Kind::Get, 1, GetRequest { address: address.clone(), consistency: Consistency::strict(0) }.to_body()),
            frame(Kind::Range, 1, RangeRequest::from(address.clone()).to_body()),
            frame(Kind::Inspect, 1, InspectRequest { address: address.clone() }.to_body()),
            scan(partitions(&cluster)[0], address.table().as_str(), Bytes::new(), true),
        ]
    };
    for (address, resumed_scan) in &items {
        for read in reads(address).iter().chain([resumed_scan]) {
            assert!(quic.expect_denied(read).ends_with("carol read 'dynamodb:*'"));
        }
        let table = address.table().as_str();
        for route in ["kv/{}/secret", "range/{}/secret", "values/{}/secret", "keys/{}", "tables/{}"] {
            http.get(&format!("/v1/{}", route.replace("{}", table))).expect(403);
        }
        http.get(&format!("/console/table?table={table}")).expect(403);
        http.get(&format!("/console/item?table={table}&key=secret")).expect(403);
        let batch = json!([{ "get": { "table": table, "key": "secret" } }]).to_string();
        assert_eq!(http.request("POST", "/v1/batch", &[], batch.as_bytes()).json()[0]["error"]["code"], "not_allowed");
    }
    let listings =
        || [as_carol(&cluster, "table list --internal").expect_code(0).text(), http.get("/v1/tables").to_string()];
    assert!(listings().iter().all(|listing| !listing.contains("quorate.ddb")));

    access(&cluster, "grant carol write dynamodb:*");
    backup().expect_code(0);
    for (address, _) in &items {
        for read in reads(address) {
            assert!(quic.call(&read).is_ok(), "{read:?}");
        }
        assert!(quic.expect_denied(&update(address, Change::Delete)).ends_with("carol admin 'dynamodb:*'"));
    }
    for listing in listings().into_iter().chain([cluster.http(0).get("/metrics").to_string()]) {
        assert!(listing.contains(DYNAMODB_TOTAL_TABLE), "{listing}");
        assert_eq!(listing.matches("quorate.ddb").count(), listing.matches(DYNAMODB_TOTAL_TABLE).count(), "{listing}");
    }

    access(&cluster, "grant carol admin dynamodb:*");
    for (address, _) in &items {
        let table = address.table().as_str();
        let key = address.key().escape_ascii();
        for method in ["PUT", "DELETE"] {
            let response = http.request(method, &format!("/v1/kv/{table}/{key}"), &[], b"");
            response.expect_error(400, "bad_input", &["reserved for the DynamoDB API"]);
        }
        for line in [
            "put KEY v --table TABLE",
            "delete KEY --table TABLE",
            "table set TABLE --ttl 1s",
            "table drop TABLE --yes",
        ] {
            let output = as_carol(&cluster, &line.replace("TABLE", table).replace("KEY", &key.to_string()));
            assert!(output.code != Some(0) && output.to_string().contains(table), "{output}");
        }
    }
    assert_eq!(count(&owner, "Payroll"), 1);
    // A value under this name would make every backup fail.
    let total = Address::new(DYNAMODB_TOTAL_TABLE.into(), "k".into(), Bytes::new()).unwrap();
    assert_eq!(quic.call(&update(&total, Change::put("v"))).unwrap_err().code, FailureCode::BadInput);
}

#[test]
#[ignore = "system"]
fn changes_of_tables_are_audited_with_their_outcomes() {
    let (cluster, owner) = start();
    let eve = cluster.dynamodb_clients("eve", "write dynamodb:*").remove(0);
    let table = "T".repeat(255);
    for operation in ["CreateTable", "CreateTable", "PutItem", "UpdateTable", "TagResource", "UntagResource"] {
        drop(call(&owner, operation, &table));
    }
    call(&eve, "DeleteTable", &arn(&table)).unwrap_err();
    call(&owner, "DeleteTable", &table).unwrap();
    let catalog = Address::new(DYNAMODB_CATALOG_TABLE.into(), "Restored".into(), Bytes::new()).unwrap();
    add_carol(&cluster);
    Connection::to_shard(&cluster, "carol", 0).expect_denied(&update(&catalog, Change::Delete));
    Connection::to_shard(&cluster, "ops", 0).call(&update(&catalog, Change::put("definition"))).unwrap();
    let expected = [
        "app..dynamodb.create  {}  ok",
        "app..dynamodb.create  {}  failed (ResourceInUseException)",
        "app..dynamodb.change  {} UpdateTable  ok",
        "app..dynamodb.change  {} TagResource  ok",
        "app..dynamodb.change  {} UntagResource  ok",
        "eve..dynamodb.delete  {}  denied",
        "app..dynamodb.delete  {}  ok",
        "carol..dynamodb.write_catalog  Restored  denied",
        "ops..dynamodb.write_catalog  Restored  ok",
    ]
    .map(|line| line.replace("{}", &table));
    wait_for_last_lines(&cluster, &expected.each_ref().map(String::as_str));
}

#[test]
#[ignore = "system"]
fn storage_quota_refuses_only_growth_and_follows_the_name() {
    const BYTES: usize = 10 * 1024;
    let (cluster, clients) = TestCluster::start_with_dynamodb(ClusterOptions::SMALL);
    let client = &clients[1];
    let set_quota = |size| cluster.as_admin(&format!("quota set dynamodb:Orders {size}")).expect_code(0);
    let wait_for_items = |items: usize| {
        wait_for_slowly("the node knows the usage", || {
            let page = cluster.http(1).get("/metrics").to_string();
            let usage =
                page.lines().find_map(|line| line.strip_prefix("quorate_quota_usage{quota=\"dynamodb:Orders\"} "));
            let usage = usage.and_then(|usage| usage.parse::<usize>().ok());
            usage.filter(|usage| usage / BYTES == items).ok_or_else(|| format!("{usage:?}"))
        })
    };
    set_quota("35KiB");
    for table in ["Orders", "Others"] {
        client.create_table(table);
        (0..3).for_each(|id| drop(put(client, table, &id.to_string(), BYTES).unwrap()));
    }
    put(client, "Orders", "3", BYTES).unwrap_err();
    wait_for_items(3);
    let update = |expression: &str| {
        let names = json!({ "#t": "text" });
        let request = json!({
            "TableName": "Orders", "Key": key("0"), "UpdateExpression": expression, "ExpressionAttributeNames": names,
        });
        client.call("UpdateItem", request)
    };
    // The update is a small request that makes a large item.
    for error in [put(client, "Orders", "3", BYTES), update("SET second_text = #t")].map(Result::unwrap_err) {
        assert!(
            error.name == "ValidationException" && error.message.contains("quota set dynamodb:Orders"),
            "{error:?}"
        );
    }
    put(client, "Others", "3", BYTES).unwrap();
    let pages = ["app", "other"].map(|name| http_client(&cluster, name).get("/console/quotas").expect(200).to_string());
    assert_eq!(pages.map(|page| page.contains("dynamodb:Orders")), [true, false]);

    set_quota("1KiB");
    put(client, "Orders", "new", 1).unwrap_err();
    put(client, "Orders", "1", BYTES - 1).unwrap();
    update("REMOVE #t").unwrap();
    client.call("DeleteItem", json!({ "TableName": "Orders", "Key": key("1") })).unwrap();

    set_quota("25KiB");
    call(client, "DeleteTable", "Orders").unwrap();
    client.create_table("Orders");
    wait_for_items(0);
    for id in ["a", "b"] {
        wait_for("the new table has the whole quota", || {
            put(client, "Orders", id, BYTES).map_err(|error| error.message)
        });
    }
    wait_for_items(2);
    assert_eq!(put(client, "Orders", "c", BYTES).unwrap_err().name, "ValidationException");

    // The record of a delete is always admitted, and does not count.
    let stream = json!({ "StreamEnabled": true, "StreamViewType": "OLD_IMAGE" });
    client.call("UpdateTable", json!({ "TableName": "Orders", "StreamSpecification": stream })).unwrap();
    client.call("DeleteItem", json!({ "TableName": "Orders", "Key": key("a") })).unwrap();
    set_quota("1MiB");
    wait_for("the node knows the quota", || put(client, "Orders", "c", 3 * BYTES).map_err(|error| error.message));
    wait_for_items(4);
}

#[test]
#[ignore = "system"]
fn rate_quota_throttles_only_its_principal() {
    let (cluster, owner) = start();
    owner.create_table("Orders");
    let shop = cluster.dynamodb_clients("shop", "write dynamodb:Orders").remove(0);
    cluster.as_admin("quota set principal:shop 1").expect_code(0);
    let results: Vec<_> = (0..20).map(|id| put(&shop, "Orders", &id.to_string(), 1)).collect();
    let errors: Vec<_> = results.iter().filter_map(|result| result.as_ref().err()).collect();
    assert!(!errors.is_empty() && errors.iter().all(|error| error.name == "ThrottlingException"), "{errors:?}");
    (0..20).for_each(|_| assert_eq!(count(&owner, "Orders"), results.len() - errors.len()));
}
