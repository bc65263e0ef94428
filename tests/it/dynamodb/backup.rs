//! Backups and restores of DynamoDB tables.

use quorate_protocol::types::{Address, TableName};
use serde_json::{Value as Json, json};

use crate::support::backup::{Repository, Site, assert_counts};
use crate::support::dynamodb::DynamoDbClient;
use crate::support::{ClusterOptions, TestCluster, runtime};
use crate::wait_for;

fn start(partitions: u32) -> (Site, DynamoDbClient) {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 1, ..ClusterOptions::SMALL });
    cluster.enable_dynamodb();
    let site = Site::launch(cluster, partitions);
    let client = site.cluster.dynamodb_clients("app", "admin dynamodb:*").remove(0);
    (site, client)
}

fn put(client: &DynamoDbClient, table: &str, item: &Json) {
    client.call("PutItem", json!({ "TableName": table, "Item": item })).expect("failed to put the item");
}

/// Creates a table with the items `0`, `1` and so on.
fn fill(client: &DynamoDbClient, table: &str, items: u32) {
    client.create_table(table);
    (0..items).for_each(|id| put(client, table, &json!({ "id": { "S": id.to_string() } })));
}

/// Returns the sorted items of a table, or the name of the error.
fn scan(client: &DynamoDbClient, table: &str) -> Result<Vec<String>, String> {
    scan_with(client, json!({ "TableName": table }))
}

fn scan_with(client: &DynamoDbClient, request: Json) -> Result<Vec<String>, String> {
    let page = client.call("Scan", request).map_err(|error| error.name)?;
    let mut items: Vec<_> = page["Items"].as_array().expect("a scan has items").iter().map(Json::to_string).collect();
    items.sort();
    Ok(items)
}

fn describe(client: &DynamoDbClient, table: &str) -> Json {
    client.call("DescribeTable", json!({ "TableName": table })).expect("the table exists")["Table"].take()
}

fn delete_table(client: &DynamoDbClient, table: &str) {
    client.call("DeleteTable", json!({ "TableName": table })).expect("failed to delete the table");
}

#[test]
#[ignore = "system"]
fn all_types_and_long_keys_survive_a_new_cluster_and_a_new_name() {
    let (source, client) = start(2);
    let repository = Repository::local();
    let index = json!({
        "IndexName": "BySort",
        "KeySchema": [{ "AttributeName": "s", "KeyType": "HASH" }],
        "Projection": { "ProjectionType": "ALL" },
    });
    let table = json!({
        "TableName": "Orders",
        "GlobalSecondaryIndexes": [index],
        "StreamSpecification": { "StreamEnabled": true, "StreamViewType": "NEW_AND_OLD_IMAGES" },
        "KeySchema": [{ "AttributeName": "p", "KeyType": "HASH" }, { "AttributeName": "s", "KeyType": "RANGE" }],
        "AttributeDefinitions":
            [{ "AttributeName": "p", "AttributeType": "S" }, { "AttributeName": "s", "AttributeType": "N" }],
        "BillingMode": "PAY_PER_REQUEST",
        "DeletionProtectionEnabled": true,
    });
    client.call("CreateTable", table).unwrap();
    let ttl = json!({ "Enabled": true, "AttributeName": "expiry" });
    client.call("UpdateTimeToLive", json!({ "TableName": "Orders", "TimeToLiveSpecification": ttl })).unwrap();
    let key = |length: usize, sort: &str| json!({ "p": { "S": "k".repeat(length) }, "s": { "N": sort } });
    let mut item = key(2048, "-1.5");
    item["all"] = json!({ "L": [
        { "S": "" }, { "N": "9".repeat(38) }, { "B": "AP8=" }, { "BOOL": false }, { "NULL": true },
        { "M": { "a": { "SS": ["x", "y"] }, "b": { "NS": ["1", "2"] }, "c": { "BS": ["AA=="] } } },
    ]});
    for item in [&item, &key(2048, "2"), &key(1024, "0"), &key(1, "0")] {
        put(&client, "Orders", item);
    }
    fill(&client, "Empty", 0);
    fill(&client, "Deleted", 3);
    delete_table(&client, "Deleted");
    source.run("put native v");
    assert_counts(&source.create(&repository), &[("dynamodb_tables", 2), ("dynamodb_items", 4), ("changed", 5)]);
    client.call("DeleteItem", json!({ "TableName": "Orders", "Key": key(1, "0") })).unwrap();
    put(&client, "Orders", &key(1, "1"));
    assert_counts(&source.create(&repository), &[("items", 1), ("dynamodb_items", 4), ("changed", 1), ("deleted", 1)]);
    repository.run("prune --keep-last 1");
    repository.run("verify --read-data");
    let export = source.run("export").expect_stderr(&["exported 1 item", "omits DynamoDB tables"]);
    assert!(!export.text().contains("quorate.ddb"));
    let expected = scan(&client, "Orders");

    let (target, restored) = start(4);
    let restore = target.backup(&repository, "restore latest --yes --json").run().expect_code(0);
    let restore = restore.expect_stderr(&["Orders is rebuilding its indexes", "has no TTL", "has no stream"]);
    assert_counts(&restore.json(), &[("restored", 5)]);
    let scan_index = || scan_with(&restored, json!({ "TableName": "Orders", "IndexName": "BySort" }));
    assert_eq!(Ok(wait_for("the index is rebuilt", scan_index)), expected);
    assert_eq!(describe(&restored, "Orders").get("LatestStreamArn"), None);
    assert_eq!(scan(&restored, "Orders"), expected);
    assert_eq!(scan(&restored, "Empty"), Ok(Vec::new()));
    assert_eq!(restored.call("ListTables", json!({})).unwrap()["TableNames"], json!(["Empty", "Orders"]));
    let found = restored.call("GetItem", json!({ "TableName": "Orders", "Key": key(2048, "-1.5") }));
    assert_eq!(found, Ok(json!({ "Item": item })));
    assert_eq!(describe(&restored, "Orders")["DeletionProtectionEnabled"], true);

    for options in ["--dynamodb-table Orders", "--dynamodb-table Orders --resume", "--existing replace"] {
        let restore = source.backup(&repository, &format!("restore latest {options} --yes"));
        restore.run().expect_code(1).expect_stderr(&["nothing was changed", "already exists"]);
    }
    assert_counts(&source.restore(&repository, "latest --existing skip"), &[("unchanged", 1), ("skipped", 4)]);
    assert_counts(&source.restore(&repository, "latest --table default --as other"), &[("restored", 1)]);
    assert_counts(&source.restore(&repository, "latest --dynamodb-table Orders --as Copy"), &[("restored", 4)]);
    put(&client, "Orders", &key(1, "2"));
    assert_eq!(scan(&client, "Copy"), expected);

    // Without `dynamodb:*`, a principal can neither save nor restore these tables.
    source.cluster.access("revoke app dynamodb:*").expect_code(0);
    for line in ["create", "restore latest --dynamodb-table Orders --as Denied --yes"] {
        let command = repository.command(line).env("QUORATE_PROFILE", source.cluster.path("client.toml"));
        let output = command.run().expect_stderr(&["dynamodb:*"]);
        assert_ne!(output.code, Some(0));
    }
}

#[test]
#[ignore = "system"]
fn table_deleted_during_a_backup_is_saved_and_an_unfinished_restore_is_not() {
    let (site, client) = start(1);
    let store = Site::small();
    let repository = store.host_repository("r");
    for table in ["Kept", "Deleted", "Replaced"] {
        fill(&client, table, 2);
    }
    let mut backup = repository.proxied(site.backup(&repository, "create"));
    assert!(backup.run_until(0, |request| request.uploads(".data")));
    delete_table(&client, "Deleted");
    delete_table(&client, "Replaced");
    fill(&client, "Replaced", 1);
    backup.expect_code(0);
    repository.run("verify --read-data");
    assert_counts(&repository.run("list --json").json()[0], &[("dynamodb_tables", 3), ("dynamodb_items", 6)]);
    let first = repository.ids().remove(0);

    // The restore is killed after it has created the table.
    delete_table(&client, "Kept");
    let mut restore = repository.proxied(site.backup(&repository, "restore latest --dynamodb-table Kept --yes"));
    assert!(restore.run_until(0, |request| request.downloads(".data")));
    drop(restore);
    assert_eq!(describe(&client, "Kept")["TableStatus"], "CREATING");
    assert_eq!(scan(&client, "Kept"), Err("ResourceNotFoundException".to_owned()));
    site.backup(&repository, "create").run().expect_code(0).expect_stderr(&["Kept is left out"]);
    let refused = |options: &str, reason: &str| {
        site.backup(&repository, &format!("restore {options} --yes")).run().expect_code(1).expect_stderr(&[reason]);
    };
    refused(&format!("{first} --dynamodb-table Kept"), "continue with --resume");
    refused("latest --dynamodb-table Replaced --as Kept --resume", "the interrupted restore is of backup");
    refused(&format!("{first} --dynamodb-table Replaced --as Kept --resume"), "from another backup or table");
    assert_counts(&site.restore(&repository, &format!("{first} --dynamodb-table Kept --resume")), &[("restored", 2)]);
    assert_eq!(scan(&client, "Kept").map(|items| items.len()), Ok(2));
    assert_eq!(scan(&client, "Replaced").map(|items| items.len()), Ok(1));

    // A delete during the restore wins, as for any other data.
    let line = format!("restore {first} --dynamodb-table Kept --as Gone --yes");
    let mut restore = repository.proxied(site.backup(&repository, &line));
    assert!(restore.run_until(0, |request| request.downloads(".data")));
    delete_table(&client, "Gone");
    restore.expect_code(0);
    assert_eq!(scan(&client, "Gone"), Err("ResourceNotFoundException".to_owned()));
}

#[test]
#[ignore = "system"]
fn definitions_are_in_files_of_their_own_that_are_verified_and_pruned() {
    let (site, client) = start(1);
    let repository = Repository::local();
    let tags: Vec<_> = (10..48).map(|key| json!({ "Key": key.to_string(), "Value": "v".repeat(256) })).collect();
    let arn = |client: &DynamoDbClient, table: &str| describe(client, table)["TableArn"].take();
    for table in (0..30).map(|number| format!("Table{number}")) {
        fill(&client, &table, 1);
        client.call("TagResource", json!({ "ResourceArn": arn(&client, &table), "Tags": tags })).unwrap();
    }
    site.run("put native v");
    site.create(&repository);
    site.create(&repository);
    assert_eq!(repository.files(".blob").len(), 4);
    repository.run("prune --keep-last 1");
    let files = repository.files(".blob");
    assert_eq!(files.len(), 2);
    site.restore(&repository, "latest --dynamodb-table Table7 --as Copy");
    let list_tags = |table| client.call("ListTagsOfResource", json!({ "ResourceArn": arn(&client, table) })).unwrap();
    assert_eq!(list_tags("Copy"), list_tags("Table7"));

    let last = repository.path(files.iter().max().unwrap());
    std::fs::write(&last, vec![0; std::fs::read(&last).unwrap().len()]).unwrap();
    repository.command("verify --read-data").run().expect_code(1);
    let (target, restored) = start(1);
    let restore = |options: &str| target.backup(&repository, &format!("restore latest --yes{options}")).run();
    restore("").expect_code(1).expect_stderr(&["nothing was restored", "is corrupt"]);
    restore(" --table default --as other").expect_code(0);
    restore(" --partial").expect_code(1);
    let names = restored.call("ListTables", json!({})).unwrap()["TableNames"].take();
    let names = names.as_array().unwrap();
    assert!((1..30).contains(&names.len()), "{names:?}");
    assert!(names.iter().all(|name| scan(&restored, name.as_str().unwrap()).unwrap().len() == 1));
}

#[test]
#[ignore = "system"]
fn invalid_entries_are_never_restored() {
    let (site, client) = start(1);
    let repository = Repository::local();
    fill(&client, "Things", 1);
    let id = describe(&client, "Things")["TableId"].as_str().unwrap().replace('-', "");
    let storage = TableName::of_dynamodb(u128::from_str_radix(&id, 16).unwrap());
    let address = |key: &'static str| Address::new(storage.as_bytes().clone(), key.into(), "".into()).unwrap();
    let runtime = runtime();
    let admin = site.cluster.client(&runtime);
    for (name, junk) in [("Misplaced", None), ("Undecodable", Some("junk"))] {
        runtime.block_on(async {
            let envelope = admin.get(address("0")).send().await.unwrap().values.remove(0).bytes;
            admin.put(address("1"), junk.map_or(envelope, Into::into)).allow_model_table().send().await.unwrap();
        });
        site.create(&repository);
        let line = format!("restore latest --dynamodb-table Things --as {name} --yes");
        site.backup(&repository, &line).run().expect_code(1).expect_stderr(&["is corrupt", "stays CREATING"]);
        assert_eq!(describe(&client, name)["TableStatus"], "CREATING");
        site.backup(&repository, &format!("{line} --resume --partial")).run().expect_code(1);
        assert_eq!(scan(&client, name), Ok(vec![json!({ "id": { "S": "0" } }).to_string()]));
    }
}
