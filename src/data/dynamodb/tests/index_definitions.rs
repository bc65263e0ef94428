//! Tests of the parameters that define indexes, and of their descriptions.

use std::slice;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_protocol::wire::FailureCode;
use serde_json::{Value as Json, json};

use super::catalog::{entry, store_copy, store_entry};
use super::tables::{arn, assert_invalid, capacity, describe};
use super::{ADMIN, Fault, TestCluster, create_table_request, with};
use crate::ErrorKind;
use crate::indexes::{IndexDefinition, IndexStatus};
use crate::sweeper::Sweeper;
use crate::tables::catalog::{CatalogEntry, DROPPED_IDS_MAX};
use crate::tables::{TableDefinition, TableId, begin_restore, finish_restore};

/// Returns an index whose `keys` are one-letter names, with a slash before those of the sort key.
fn index(name: &str, keys: &str) -> Json {
    let (partition, sort) = keys.split_once('/').unwrap_or((keys, ""));
    let roles = partition.chars().map(|key| (key, "HASH")).chain(sort.chars().map(|key| (key, "RANGE")));
    let schema: Json = roles.map(|(key, role)| json!({"AttributeName": key, "KeyType": role})).collect();
    json!({"IndexName": name, "KeySchema": schema, "Projection": {"ProjectionType": "KEYS_ONLY"}})
}

fn attributes(names: &str) -> Json {
    names.chars().map(|name| json!({"AttributeName": name, "AttributeType": "S"})).collect()
}

fn projection(kind: &str, names: usize) -> Json {
    let names: Json = (0..names).map(|number| format!("{number:255}")).collect();
    json!({"Projection": {"ProjectionType": kind, "NonKeyAttributes": names}})
}

/// Returns a `CreateTable` request for a table with the key `p/s` that defines the attributes `defined`.
fn table(defined: &str, global: &[Json], local: &[Json]) -> Json {
    let list = |indexes: &[Json]| (!indexes.is_empty()).then(|| indexes.to_vec());
    let indexes = json!({
        "AttributeDefinitions": attributes(defined),
        "GlobalSecondaryIndexes": list(global),
        "LocalSecondaryIndexes": list(local),
    });
    with(create_table_request("things", ("p", "S"), Some(("s", "S"))), &indexes)
}

fn many(count: usize, template: &Json) -> Vec<Json> {
    (0..count).map(|number| with(template.clone(), &json!({"IndexName": format!("index{number}")}))).collect()
}

fn updates(updates: &Json) -> Json {
    json!({"TableName": "things", "AttributeDefinitions": attributes("ab"), "GlobalSecondaryIndexUpdates": updates})
}

fn cluster_with_indexes() -> TestCluster {
    let cluster = TestCluster::new();
    cluster.call("CreateTable", table("psa", &[index("global", "a")], &[index("local", "p/a")])).unwrap();
    cluster
}

#[test]
fn description_repeats_the_indexes_of_a_new_table() {
    let cluster = TestCluster::new();
    let extras = json!({
        "Projection": {"ProjectionType": "INCLUDE", "NonKeyAttributes": ["z", "y"]},
        "OnDemandThroughput": {"MaxReadRequestUnits": 7},
    });
    let global = with(index("global", "abcd/efgp"), &extras);
    let local = with(index("local", "p/a"), &json!({"Projection": {"ProjectionType": "ALL"}}));
    let reply =
        cluster.call("CreateTable", table("gfedcbasp", slice::from_ref(&global), slice::from_ref(&local))).unwrap();
    assert_eq!(reply["TableDescription"]["GlobalSecondaryIndexes"][0]["IndexStatus"], "CREATING");

    let described = describe(&cluster);
    let common = |name| json!({"IndexArn": arn("things") + "/index/" + name, "ItemCount": 0, "IndexSizeBytes": 0});
    let state = json!({
        "IndexStatus": "ACTIVE",
        "ProvisionedThroughput": with(capacity(0, 0), &json!({"NumberOfDecreasesToday": 0})),
        "WarmThroughput": {"ReadUnitsPerSecond": 12_000, "WriteUnitsPerSecond": 4_000, "Status": "ACTIVE"},
    });
    assert_eq!(described["GlobalSecondaryIndexes"], json!([with(with(global, &common("global")), &state)]));
    assert_eq!(described["LocalSecondaryIndexes"], json!([with(local, &common("local"))]));
    assert_eq!(described["AttributeDefinitions"], attributes("psabcdefg"));
}

#[test]
fn invalid_indexes_create_no_table() {
    let cluster = TestCluster::new();
    let one = || index("one", "a");
    let global = |changes: Json| table("psa", &[with(one(), &changes)], &[]);
    let keys = |keys| table("psabcde", &[index("one", keys)], &[]);
    let local = |keys| table("psab", &[], &[index("one", keys)]);
    let provisioned = json!({"BillingMode": "PROVISIONED", "ProvisionedThroughput": capacity(1, 1)});
    let mut misordered = keys("a/bc");
    misordered["GlobalSecondaryIndexes"][0]["KeySchema"][2]["KeyType"] = "HASH".into();
    let long_key = global(json!({})).to_string().replace("\"a\"", &format!("\"{}\"", "\u{e9}".repeat(128)));
    let cases = [
        (with(table("ps", &[], &[]), &json!({"GlobalSecondaryIndexes": []})), "GlobalSecondaryIndexes is empty"),
        (with(table("ps", &[], &[]), &json!({"LocalSecondaryIndexes": []})), "LocalSecondaryIndexes is empty"),
        (table("psa", &many(21, &one()), &[]), "per-table limit of 20"),
        (table("psa", &[], &many(6, &index("", "p/a"))), "per-table limit of 5"),
        (table("psa", &[one()], &[index("one", "p/a")]), "Duplicate index name: one"),
        (table("psa", &many(6, &with(one(), &projection("INCLUDE", 17))), &[]), "exceeds limit of 100"),
        (table("psaz", &[one()], &[]), "not used. AttributeDefinitions: [p, s, a, z], keys used: [p, s, a]"),
        (table("psaa", &[one()], &[]), "two attributes with the same name"),
        (table("ps", &[one()], &[]), "Keys: [a], AttributeDefinitions: [p, s]"),
        (global(json!({"IndexName": "a b"})), "'globalSecondaryIndexes.1.member.indexName' failed"),
        (global(json!({"Projection": null})), "Value null at 'globalSecondaryIndexes.1.member.projection'"),
        (global(json!({"Projection": {}})), "Unknown ProjectionType: null"),
        (global(json!({"Projection": {"ProjectionType": "INCLUDE"}})), "NonKeyAttributes is not specified"),
        (global(json!({"Projection": {"ProjectionType": "INCLUDE", "NonKeyAttributes": ["x", "x"]}})), "Duplicate"),
        (global(projection("INCLUDE", 0)), "greater than or equal to 1"),
        (global(projection("INCLUDE", 21)), "less than or equal to 20"),
        (global(projection("ALL", 1)), "ALL, but NonKeyAttributes is specified"),
        (global(json!({"ProvisionedThroughput": capacity(1, 1)})), "should not be specified for index: one"),
        (global(json!({"OnDemandThroughput": {"MaxReadRequestUnits": -1}})), "for index one is outside"),
        (global(json!({"WarmThroughput": {"ReadUnitsPerSecond": 1}})), "for index one is lower than initial"),
        (with(global(json!({})), &provisioned), "must be specified for index: one"),
        (long_key.parse().unwrap(), "more than 255 bytes"),
        (keys(""), "greater than or equal to 1"),
        (keys("/a"), "first KeySchemaElement is not a HASH"),
        (keys("abcde"), "at most 4 HASH and 4 RANGE"),
        (keys("p/abcde"), "at most 4 HASH and 4 RANGE"),
        (keys("a/ba"), "have the same name"),
        (misordered, "must precede"),
        (local("p"), "does not have a range key for index: one"),
        (local("a/b"), "index hash key: a, table hash key: p"),
        (local("p/ab"), "less than or equal to 2"),
        (with(local("p/a"), &json!({"KeySchema": index("", "p")["KeySchema"]})), "Table KeySchema does not have a"),
    ];
    for (request, message) in cases {
        assert_invalid(&cluster, "CreateTable", &request, message);
    }
    assert_eq!(entry(&cluster), CatalogEntry::default());
}

#[test]
fn updates_change_indexes_or_are_refused_whole() {
    use ErrorKind::{LimitExceeded, ResourceNotFound, Validation};
    let cluster = cluster_with_indexes();
    let create = |name, keys| json!({"Create": index(name, keys)});
    let delete = |name: &str| json!({"Delete": {"IndexName": name}});
    let provision =
        |name: &str, units| json!({"Update": {"IndexName": name, "ProvisionedThroughput": capacity(units, units)}});
    let retyped = json!({"AttributeDefinitions": [{"AttributeName": "a", "AttributeType": "N"}]});
    let provisioned = json!({"BillingMode": "PROVISIONED", "ProvisionedThroughput": capacity(1, 1)});
    let on_demand = json!({"BillingMode": "PAY_PER_REQUEST"});
    let units = "/GlobalSecondaryIndexes/0/ProvisionedThroughput/ReadCapacityUnits";
    let steps = [
        (updates(&json!([create("local", "a")])), Err((Validation, "already exists"))),
        (updates(&json!([create("new", "c")])), Err((Validation, "not defined in AttributeDefinitions"))),
        (with(updates(&json!([create("new", "a")])), &retyped), Err((Validation, "already defined with type S"))),
        (updates(&json!([create("new", "b"), delete("global")])), Err((LimitExceeded, "Only 1 online index"))),
        (updates(&json!([delete("local")])), Err((ResourceNotFound, "Index local"))),
        (updates(&json!([provision("new", 1)])), Err((ResourceNotFound, "Index new"))),
        (updates(&json!([provision("global", 1), delete("global")])), Err((Validation, "Only one global"))),
        (updates(&json!([{"Update": {"IndexName": "global"}}])), Err((Validation, "must not be null"))),
        (updates(&json!([provision("global", 1)])), Err((Validation, "should not be specified"))),
        (with(updates(&json!([])), &provisioned), Err((Validation, "must be specified for index: global"))),
        (with(updates(&json!([provision("global", 2)])), &provisioned), Ok((units, json!(2)))),
        (updates(&json!([provision("global", 2)])), Err((Validation, "index global will not change"))),
        (updates(&json!([provision("global", 3)])), Ok((units, json!(3)))),
        (updates(&json!([create("new", "b")])), Err((Validation, "must be specified for index: new"))),
        (with(updates(&json!([])), &on_demand), Ok((units, json!(0)))),
        (updates(&json!([create("new", "b")])), Ok(("/GlobalSecondaryIndexes/1/Backfilling", json!(true)))),
        (updates(&json!([delete("global")])), Ok(("/GlobalSecondaryIndexes/0/IndexStatus", json!("CREATING")))),
        (updates(&json!([delete("new")])), Ok(("/AttributeDefinitions", attributes("psa")))),
    ];
    for (request, expected) in steps {
        let before = entry(&cluster);
        let result = cluster.call("UpdateTable", request.clone());
        match expected {
            Ok((pointer, value)) => assert_eq!(describe(&cluster).pointer(pointer), Some(&value), "{result:?}"),
            Err((kind, message)) => {
                let error = result.expect_err(&request.to_string());
                assert!(error.kind == kind && error.message.contains(message), "{request}: {error:?}");
                assert_eq!(entry(&cluster), before);
            }
        }
    }
    assert_eq!(describe(&cluster).get("GlobalSecondaryIndexes"), None);
}

#[test]
fn deleted_indexes_are_dropped_within_the_limit() {
    let cluster = TestCluster::new();
    cluster.call("CreateTable", table("psa", &many(20, &index("", "a")), &[])).unwrap();
    let update =
        |update: Json| cluster.call("UpdateTable", updates(&json!([update]))).map(drop).map_err(|error| error.kind);
    let delete = |name: &str| update(json!({"Delete": {"IndexName": name}}));
    assert_eq!(update(json!({"Create": index("new", "b")})), Err(ErrorKind::LimitExceeded));
    let first = cluster.definition("things").indexes.remove(0).id;
    delete("index0").unwrap();
    update(json!({"Create": index("index0", "a")})).unwrap();
    assert_eq!(entry(&cluster).dropped, [first]);

    let dropped = vec![TableId::from([1; 16]); DROPPED_IDS_MAX];
    store_entry(&cluster, "things", &CatalogEntry { dropped, ..entry(&cluster) });
    assert_eq!(delete("index1"), Err(ErrorKind::LimitExceeded));
    let table = cluster.definition("things");
    cluster.call("DeleteTable", json!({"TableName": "things"})).unwrap();
    let dropped = entry(&cluster).dropped;
    assert!(dropped.contains(&table.id) && table.indexes.iter().all(|index| dropped.contains(&index.id)));
}

#[test]
fn restored_table_has_new_empty_indexes_and_no_ttl() {
    let cluster = cluster_with_indexes();
    let saved = TableDefinition { ttl_attribute: Some("t".to_owned()), ..cluster.definition("things") };
    cluster.call("DeleteTable", json!({"TableName": "things"})).unwrap();
    let store = &cluster.nodes[0].store;
    let restored = cluster.run(begin_restore(store, &saved, &saved.name, "origin")).unwrap();
    cluster.run(finish_restore(store, &restored)).unwrap();
    for (old, new) in saved.indexes.iter().zip(&restored.indexes) {
        assert_ne!(old.id, new.id);
        assert_eq!(*new, IndexDefinition { id: new.id.clone(), status: IndexStatus::Creating, ..old.clone() });
    }
    assert_eq!((restored.indexes.len(), restored.ttl_attribute), (2, None));
    assert_eq!(describe(&cluster)["TableStatus"], "UPDATING");
}

#[test]
fn description_has_the_counts_of_the_sweeper_if_they_can_be_read() {
    let cluster = TestCluster::new();
    cluster.call("CreateTable", table("psab", &[index("global", "a")], &[index("local", "p/b")])).unwrap();
    for (sort, attribute) in [("1", "a"), ("2", "a"), ("3", "b")] {
        let item = json!({"p": {"S": "p"}, "s": {"S": sort}, attribute: {"S": "x"}});
        cluster.call("PutItem", json!({"TableName": "things", "Item": item})).unwrap();
    }
    let mut sweeper = Sweeper::new(cluster.nodes[0].database.clone(), &cluster.nodes[0].store).without_write_wait();
    while cluster.elapsed() < Duration::from_secs(120) {
        cluster.run(sweeper.run_round());
        cluster.advance(Duration::from_secs(1));
    }
    let counts = || {
        let table = describe(&cluster);
        let of = |description: &Json, size: &str| json!([description["ItemCount"], description[size]]);
        let index = |list: &str| of(&table[list][0], "IndexSizeBytes");
        json!([of(&table, "TableSizeBytes"), index("GlobalSecondaryIndexes"), index("LocalSecondaryIndexes")])
    };
    assert_eq!(counts(), json!([[3, 18], [2, 12], [1, 6]]));
    let mut faults = [None, Some(Fault::Fail(FailureCode::QuorumNotMet))].into_iter();
    cluster.set_hook(move |_| faults.next().flatten());
    assert_eq!(counts(), json!([[0, 0], [0, 0], [0, 0]]));
}

#[test]
fn stored_indexes_beyond_the_limits_are_corrupt() {
    let valid = cluster_with_indexes().definition("things");
    let index = &valid.indexes[0];
    let keyless = IndexDefinition { partition: Vec::new(), ..index.clone() };
    let wide = IndexDefinition { sort: vec![index.partition[0].clone(); 5], ..index.clone() };
    for indexes in [vec![keyless], vec![wide], vec![index.clone(); 26]] {
        TableDefinition::decode(&TableDefinition { indexes, ..valid.clone() }.encode()).unwrap_err();
    }
}

#[test]
fn large_definitions_take_more_room_in_the_cache() {
    const TABLES: usize = 1_600;
    let cluster = TestCluster::new();
    let indexes = many(5, &with(index("", "a"), &projection("INCLUDE", 20)));
    cluster.call("CreateTable", table("psa", &indexes, &[])).unwrap();
    let template = cluster.definition("things");
    let names: Vec<_> = (0..TABLES).map(|number| store_copy(&cluster, &template, &format!("table{number}"))).collect();
    let session = cluster.nodes[0].session(&ADMIN);
    assert!(cluster.run(join_all(names.iter().map(|name| session.table(name)))).iter().all(Result::is_ok));
    assert!((TABLES / 2..TABLES).contains(&session.database.leases.len()));
}

#[test]
fn deleted_index_is_shown_as_deleting_only_in_the_reply() {
    let cluster = cluster_with_indexes();
    let reply = cluster.call("UpdateTable", updates(&json!([{"Delete": {"IndexName": "global"}}]))).unwrap();
    let shown = &reply["TableDescription"]["GlobalSecondaryIndexes"][0];
    assert_eq!([&shown["IndexName"], &shown["IndexStatus"]], ["global", "DELETING"]);
    assert_eq!(describe(&cluster).get("GlobalSecondaryIndexes"), None);
}
