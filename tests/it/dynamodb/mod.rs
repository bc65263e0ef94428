//! The DynamoDB API on real processes.

mod access;
mod applications;
mod backup;
mod bad_requests;
mod clients;
mod sweeper;
mod transfer;

use serde_json::{Value as Json, json};

use crate::support::dynamodb::{DynamoDbClient, DynamoDbError};
use crate::support::{ClusterOptions, TestCluster};
use crate::{poll, wait_for_slowly};

fn item(id: u32) -> Json {
    json!({ "id": { "S": id.to_string() }, "price": { "N": "1.5" } })
}

fn put(client: &DynamoDbClient, table: &str, id: u32) -> Result<Json, DynamoDbError> {
    client.call("PutItem", json!({ "TableName": table, "Item": item(id) }))
}

fn get(client: &DynamoDbClient, table: &str, id: u32) -> Result<Json, DynamoDbError> {
    client.call("GetItem", json!({ "TableName": table, "Key": { "id": item(id)["id"] } }))
}

/// Adds a global index whose key is `attribute` of the type `kind`.
fn create_index(client: &DynamoDbClient, table: &str, name: &str, attribute: &str, kind: &str) {
    let index = json!({
        "IndexName": name,
        "KeySchema": [{ "AttributeName": attribute, "KeyType": "HASH" }],
        "Projection": { "ProjectionType": "ALL" },
    });
    let request = json!({
        "TableName": table,
        "AttributeDefinitions": [{ "AttributeName": attribute, "AttributeType": kind }],
        "GlobalSecondaryIndexUpdates": [{ "Create": index }],
    });
    client.call("UpdateTable", request).expect("failed to create the index");
}

#[test]
fn item_written_through_one_node_is_read_through_another() {
    let (cluster, clients) = TestCluster::start_with_dynamodb(ClusterOptions::SMALL);
    assert_eq!(clients[0].http.get("/").expect(200).body, b"healthy\n");
    clients[0].create_table("things");
    put(&clients[1], "things", 0).unwrap();
    assert_eq!(get(&clients[2], "things", 0), Ok(json!({ "Item": item(0) })));
    assert_eq!(get(&clients[2], "things", 1), Ok(json!({})));
    assert!(cluster.http(2).metric("quorate_dynamodb_requests_total{operation=\"GetItem\",outcome=\"ok\"}") > 1.0);
}

/// A write asks for a guess of its item, and the lack of one is no fault.
#[test]
fn writes_of_new_and_existing_items_log_no_error() {
    let (cluster, clients) = TestCluster::start_with_dynamodb(ClusterOptions::SMALL);
    clients[0].create_table("things");
    for client in &clients {
        put(client, "things", 0).unwrap();
        client.call("DeleteItem", json!({ "TableName": "things", "Key": { "id": item(0)["id"] } })).unwrap();
    }
    put(&clients[0], "things", 0).unwrap();
    for node in &cluster.nodes {
        assert_eq!(node.log().lines().find(|line| line.contains("ERROR")), None);
    }
}

#[test]
#[ignore = "system"]
fn sixteen_writers_of_one_counter_through_three_nodes_see_no_error() {
    let (_cluster, clients) = TestCluster::start_with_dynamodb(ClusterOptions::SMALL);
    clients[0].create_table("things");
    let request = json!({
        "TableName": "things",
        "Key": { "id": { "S": "counter" } },
        "UpdateExpression": "ADD n :one",
        "ExpressionAttributeValues": { ":one": { "N": "1" } },
        "ReturnValues": "UPDATED_NEW",
    });
    let increment = |client: &DynamoDbClient| -> u32 {
        client.call("UpdateItem", request.clone()).unwrap()["Attributes"]["n"]["N"].as_str().unwrap().parse().unwrap()
    };
    let mut sums: Vec<_> = std::thread::scope(|scope| {
        let clients = clients.iter().cycle().take(16);
        let writers: Vec<_> = clients.map(|client| scope.spawn(move || [client; 25].map(increment))).collect();
        writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect()
    });
    sums.sort_unstable();
    assert_eq!(sums, (1..=400).collect::<Vec<_>>());
}

/// The client does not retry, so the nodes must.
#[test]
#[ignore = "system"]
fn one_killed_node_causes_no_error_and_two_cause_a_503() {
    let (mut cluster, clients) = TestCluster::start_with_dynamodb(ClusterOptions::SMALL);
    clients[0].create_table("things");
    cluster.nodes[0].kill();
    for id in 0..8 {
        put(&clients[1], "things", id).unwrap();
        assert_eq!(get(&clients[2], "things", id), Ok(json!({ "Item": item(id) })));
    }
    cluster.nodes[1].kill();
    assert_eq!(get(&clients[2], "things", 0).unwrap_err().status, 503);
    assert!(cluster.http(2).metric("quorate_dynamodb_server_errors_total") > 0.0);
    poll("the health check fails", || clients[2].http.get("/")).until(|response| response.status == 503);
}

#[test]
#[ignore = "system"]
fn nodes_without_a_listener_purge_deleted_tables() {
    // With this many names, it is certain enough that the first node is not the first owner of all.
    const TABLES: u32 = 16;
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    let address = cluster.dynamodb_address(0);
    cluster.nodes[0].set_env("QUORATE_DYNAMODB_LISTEN", address.to_string());
    cluster.nodes[0].set_env("QUORATE_DYNAMODB_TLS", "off");
    cluster.launch();
    cluster.access("grant app admin dynamodb:*").expect_code(0);
    let client = DynamoDbClient::new(address, &cluster.access("key add app --json").expect_code(0).json());
    for table in (0..TABLES).map(|number| format!("table-{number}")) {
        client.create_table(&table);
        put(&client, &table, 0).unwrap();
        client.call("DeleteTable", json!({ "TableName": table })).unwrap();
    }
    wait_for_slowly("all items are purged, some by the other nodes", || {
        let purged = [0, 1, 2].map(|node| cluster.http(node).metric("quorate_dynamodb_purged_items_total"));
        let is_done = purged.iter().sum::<f64>() >= f64::from(TABLES) && purged[1] + purged[2] > 0.0;
        if is_done { Ok(()) } else { Err(format!("{purged:?}")) }
    });
}
