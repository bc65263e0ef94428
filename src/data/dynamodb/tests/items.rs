//! The parameters, results and errors of the operations on items.

use std::fmt::Display;

use serde_json::{Value as Json, json};

use super::{ACCOUNT, LATENCY, REGION, TestCluster, with};
use crate::ErrorKind;

pub(super) fn cluster() -> TestCluster {
    let cluster = TestCluster::new();
    cluster.create_table("things", ("pk", "S"), None);
    cluster
}

pub(super) fn key(name: impl Display) -> Json {
    json!({"pk": {"S": format!("{name}")}})
}

/// Returns an item that takes `bytes` bytes by AWS's formula.
pub(super) fn sized_item(name: impl Display, bytes: usize) -> Json {
    let name = format!("{name}");
    with(key(&name), &json!({"pad": {"S": "x".repeat(bytes - "pkpad".len() - name.len())}}))
}

pub(super) fn put_request(item: &Json) -> Json {
    json!({"TableName": "things", "Item": item})
}

pub(super) fn key_request(name: impl Display) -> Json {
    json!({"TableName": "things", "Key": key(name)})
}

pub(super) fn batch_of_puts(count: usize) -> Json {
    let puts: Vec<_> = (0..count).map(|name| json!({"PutRequest": {"Item": key(name)}})).collect();
    json!({"RequestItems": {"things": puts}})
}

/// Returns the item with this key, or null.
pub(super) fn get(cluster: &TestCluster, name: impl Display) -> Json {
    cluster.call("GetItem", key_request(name)).unwrap()["Item"].take()
}

#[test]
fn writes_return_the_attributes_that_were_asked_for() {
    let cluster = cluster();
    let old = with(key("a"), &json!({"n": {"N": "1"}, "gone": {"BOOL": true}, "kept": {"NULL": true}}));
    let new = with(key("a"), &json!({"n": {"N": "2"}, "kept": {"NULL": true}}));
    let created = with(key("a"), &json!({"n": {"N": "1"}}));
    let actions = json!({"UpdateExpression": "ADD n :n REMOVE gone", "ExpressionAttributeValues": {":n": {"N": "1"}}});
    let update = with(key_request("a"), &actions);
    let null = Json::Null;
    for (operation, request, mode, if_present, if_absent) in [
        ("PutItem", &put_request(&new), "NONE", &null, &null),
        ("PutItem", &put_request(&new), "ALL_OLD", &old, &null),
        ("DeleteItem", &key_request("a"), "ALL_OLD", &old, &null),
        ("UpdateItem", &update, "NONE", &null, &null),
        ("UpdateItem", &update, "ALL_OLD", &old, &null),
        ("UpdateItem", &update, "ALL_NEW", &new, &created),
        ("UpdateItem", &update, "UPDATED_OLD", &json!({"n": {"N": "1"}, "gone": {"BOOL": true}}), &null),
        ("UpdateItem", &update, "UPDATED_NEW", &json!({"n": {"N": "2"}}), &json!({"n": {"N": "1"}})),
        ("UpdateItem", &key_request("a"), "ALL_NEW", &old, &key("a")),
    ] {
        let request = with(request.clone(), &json!({"ReturnValues": mode, "ReturnItemCollectionMetrics": "SIZE"}));
        for (setup, body, expected) in
            [("PutItem", put_request(&old), if_present), ("DeleteItem", key_request("a"), if_absent)]
        {
            cluster.call(setup, body).unwrap();
            let expected = if expected.is_null() { json!({}) } else { json!({"Attributes": expected}) };
            assert_eq!(cluster.call(operation, request.clone()).unwrap(), expected, "{request} after {setup}");
        }
    }
}

#[test]
fn failed_condition_changes_nothing_and_returns_the_item_on_request() {
    let cluster = cluster();
    let item = sized_item("a", 10);
    cluster.call("PutItem", put_request(&item)).unwrap();
    let requests =
        [("PutItem", put_request(&key("a"))), ("UpdateItem", key_request("a")), ("DeleteItem", key_request("a"))];
    for (operation, request) in requests {
        for condition in
            [json!({"ConditionExpression": "attribute_not_exists(pk)"}), json!({"Expected": {"pk": {"Exists": false}}})]
        {
            for (mode, expected) in [("NONE", &Json::Null), ("ALL_OLD", &item)] {
                let request = with(request.clone(), &json!({"ReturnValuesOnConditionCheckFailure": mode}));
                let error = cluster.call(operation, with(request, &condition)).unwrap_err();
                assert_eq!(error.kind, ErrorKind::ConditionalCheckFailed);
                assert_eq!(json!(error.item), *expected);
            }
        }
    }
    assert_eq!(get(&cluster, "a"), item);
    // The condition of an update sees an absent item without its key.
    let request = with(key_request("b"), &json!({"ConditionExpression": "attribute_exists(pk)"}));
    assert_eq!(cluster.call("UpdateItem", request).unwrap_err().kind, ErrorKind::ConditionalCheckFailed);
}

#[test]
fn nested_path_can_be_removed_from_an_absent_item() {
    let request = with(key_request("a"), &json!({"UpdateExpression": "REMOVE m.x, l[0]", "ReturnValues": "ALL_NEW"}));
    assert_eq!(cluster().call("UpdateItem", request).unwrap(), json!({}));
}

#[test]
fn capacity_follows_the_larger_image_and_ignores_the_projection() {
    let cluster = cluster();
    let batch_get = json!({"RequestItems": {"things": {"Keys": [key("a"), key("b")], "ConsistentRead": true}}});
    for (operation, request, units) in [
        ("PutItem", put_request(&sized_item("a", 4_097)), 5.0),
        ("GetItem", with(key_request("a"), &json!({"ProjectionExpression": "pk"})), 1.0),
        ("GetItem", with(key_request("a"), &json!({"ConsistentRead": true})), 2.0),
        ("GetItem", key_request("b"), 0.5),
        ("BatchGetItem", batch_get, 3.0),
        ("PutItem", put_request(&sized_item("a", 2_048)), 5.0),
        ("UpdateItem", key_request("a"), 2.0),
        ("DeleteItem", key_request("a"), 2.0),
        ("DeleteItem", key_request("a"), 1.0),
        ("BatchWriteItem", batch_of_puts(3), 3.0),
    ] {
        let response = cluster.call(operation, with(request, &json!({"ReturnConsumedCapacity": "TOTAL"}))).unwrap();
        let expected = json!({"TableName": "things", "CapacityUnits": units});
        let expected = if operation.starts_with("Batch") { json!([expected]) } else { expected };
        assert_eq!(response["ConsumedCapacity"], expected, "{operation}");
    }
}

#[test]
fn invalid_requests_write_nothing() {
    let cluster = cluster();
    cluster.create_table("others", ("pk", "S"), None);
    let put = |more| with(put_request(&key("a")), &more);
    let first = json!({"PutRequest": {"Item": key("a")}});
    let writes = |second| json!({"RequestItems": {"things": [first, second]}});
    let keys = |count| json!({"Keys": (0..count).map(key).collect::<Vec<_>>()});
    let reads = |tables| json!({"RequestItems": tables});
    let puts = |count| batch_of_puts(count)["RequestItems"]["things"].take();
    let projections = json!({
        "things": with(keys(1), &json!({"AttributesToGet": ["pk"]})),
        "others": with(keys(1), &json!({"ProjectionExpression": "pk"})),
    });
    let stored = cluster.state().items.len();
    for (operation, request, expected) in [
        ("PutItem", json!({"TableName": "things"}), "Value null at 'item'"),
        ("PutItem", put(json!({"ReturnValues": "x", "ReturnConsumedCapacity": "x"})), "2 validation errors"),
        ("PutItem", put(json!({"ReturnItemCollectionMetrics": "x"})), "[SIZE, NONE]"),
        ("PutItem", put(json!({"ReturnValuesOnConditionCheckFailure": "ALL_NEW"})), "[ALL_OLD, NONE]"),
        ("PutItem", put(json!({"ReturnValues": "ALL_NEW"})), "can only be ALL_OLD or NONE"),
        ("PutItem", put(json!({"UpdateExpression": "REMOVE a"})), "UpdateExpression is not supported"),
        ("PutItem", put(json!({"TableName": "missing", "ConditionExpression": "("})), "Invalid ConditionExpression"),
        ("PutItem", put_request(&sized_item("a", 409_601)), "Item size has exceeded"),
        ("DeleteItem", with(key_request("a"), &json!({"ReturnValues": "UPDATED_OLD"})), "can only be ALL_OLD"),
        ("UpdateItem", with(key_request("a"), &json!({"UpdateExpression": "REMOVE pk"})), "part of the key"),
        ("GetItem", json!({"TableName": "things", "Key": sized_item("a", 10)}), "does not match the schema"),
        ("BatchWriteItem", reads(json!({})), "requestItems parameter is required"),
        ("BatchWriteItem", batch_of_puts(0), "Map value must satisfy constraint"),
        ("BatchWriteItem", batch_of_puts(26), "less than or equal to 25"),
        ("BatchWriteItem", reads(json!({"things": puts(13), "others": puts(13)})), "Too many items"),
        ("BatchWriteItem", writes(json!({})), "exactly one of"),
        ("BatchWriteItem", writes(json!({"DeleteRequest": {"Key": key("a")}})), "contains duplicates"),
        ("BatchWriteItem", writes(json!({"DeleteRequest": {"Key": {}}})), "does not match the schema"),
        ("BatchGetItem", reads(json!({})), "requestItems parameter is required"),
        ("BatchGetItem", reads(json!({"things": keys(0)})), "greater than or equal to 1"),
        ("BatchGetItem", reads(json!({"things": keys(101)})), "less than or equal to 100"),
        ("BatchGetItem", reads(json!({"things": keys(51), "others": keys(50)})), "Too many items"),
        ("BatchGetItem", reads(json!({"things": {"Keys": [key(1), key(2), key(1)]}})), "contains duplicates"),
        ("BatchGetItem", reads(projections), "Can not use both"),
    ] {
        let error = cluster.call(operation, request).unwrap_err();
        assert!(error.kind == ErrorKind::Validation && error.message.contains(expected), "{expected}: {error:?}");
    }
    let error = cluster.call("BatchWriteItem", reads(json!({"things": puts(1), "unknown": puts(1)}))).unwrap_err();
    assert_eq!(error.kind, ErrorKind::ResourceNotFound);
    assert_eq!(cluster.state().items.len(), stored);
}

#[test]
fn batches_span_tables_and_repeat_an_arn() {
    let cluster = cluster();
    cluster.create_table("others", ("pk", "S"), None);
    cluster.call("PutItem", put_request(&key("old"))).unwrap();
    let arn = format!("arn:aws:dynamodb:{REGION}:{ACCOUNT}:table/others");
    let writes = json!({
        "things": [{"DeleteRequest": {"Key": key("old")}}],
        &arn: [{"PutRequest": {"Item": sized_item("old", 9)}}],
    });
    let response = cluster.call("BatchWriteItem", json!({"RequestItems": writes})).unwrap();
    assert_eq!(response, json!({"UnprocessedItems": {}}));
    let reads = json!({"things": {"Keys": [key("old")]}, &arn: {"Keys": [key("old")], "AttributesToGet": ["pad"]}});
    let expected = json!({"Responses": {"things": [], &arn: [{"pad": {"S": "x"}}]}, "UnprocessedKeys": {}});
    assert_eq!(cluster.call("BatchGetItem", json!({"RequestItems": reads})).unwrap(), expected);
}

#[test]
fn batch_get_stops_at_16_mib_and_returns_the_rest_as_a_request() {
    let cluster = cluster();
    for name in 0..42 {
        cluster.call("PutItem", put_request(&sized_item(name, 409_600))).unwrap();
    }
    let options =
        json!({"ConsistentRead": true, "ProjectionExpression": "#k", "ExpressionAttributeNames": {"#k": "pk"}});
    let keys: Vec<_> = (0..100).map(key).collect();
    let request_items = |keys: &[Json]| json!({"things": with(json!({"Keys": keys}), &options)});
    let started = cluster.elapsed();
    let first = cluster.call("BatchGetItem", json!({"RequestItems": request_items(&keys)})).unwrap();
    assert_eq!(first, json!({"Responses": {"things": keys[..40]}, "UnprocessedKeys": request_items(&keys[40..])}));
    let round_trips = cluster.elapsed().saturating_sub(started).as_micros() / (2 * LATENCY).as_micros();
    assert!((3..=4).contains(&round_trips), "16 keys are read at a time, but there were {round_trips} round trips");
    let second = cluster.call("BatchGetItem", json!({"RequestItems": first["UnprocessedKeys"]})).unwrap();
    assert_eq!(second, json!({"Responses": {"things": keys[40..42]}, "UnprocessedKeys": {}}));
}

#[test]
fn empty_parameter_is_refused_instead_of_being_ignored() {
    let cluster = cluster();
    let item = sized_item("a", 10);
    cluster.call("PutItem", put_request(&item)).unwrap();
    let table = || json!({"TableName": "things"});
    let delete = |more| json!({"TransactItems": [{"Delete": with(key_request("a"), &more)}]});
    for (operation, request, empty) in [
        ("PutItem", put_request(&key("a")), json!({"ConditionExpression": ""})),
        ("PutItem", put_request(&key("a")), json!({"Expected": {"pk": {}}})),
        ("DeleteItem", key_request("a"), json!({"ConditionExpression": " "})),
        ("DeleteItem", key_request("a"), json!({"ReturnValues": ""})),
        ("DeleteItem", table(), json!({"Key": {}})),
        ("UpdateItem", key_request("b"), json!({"UpdateExpression": ""})),
        ("GetItem", key_request("a"), json!({"ProjectionExpression": ""})),
        ("GetItem", key_request("a"), json!({"AttributesToGet": []})),
        ("Query", table(), json!({"KeyConditionExpression": ""})),
        ("Query", table(), json!({"KeyConditions": {}})),
        ("Scan", table(), json!({"FilterExpression": ""})),
        ("Scan", table(), json!({"IndexName": ""})),
        ("Scan", table(), json!({"Select": ""})),
        ("Scan", table(), json!({"ExclusiveStartKey": {}})),
        ("TransactWriteItems", json!({}), delete(json!({"ConditionExpression": ""}))),
        ("TransactWriteItems", delete(json!({})), json!({"ClientRequestToken": ""})),
        ("ListTables", json!({}), json!({"ExclusiveStartTableName": ""})),
        ("ListStreams", json!({}), json!({"TableName": ""})),
        ("ListStreams", json!({}), json!({"ExclusiveStartStreamArn": ""})),
    ] {
        let result = cluster.call(operation, with(request, &empty));
        assert_eq!(super::failure(result), Some(ErrorKind::Validation), "{operation} {empty}");
    }
    assert_eq!(cluster.call("Scan", table()).unwrap()["Items"], json!([item]));
}

#[test]
fn error_quotes_a_bounded_part_of_its_input() {
    let cluster = cluster();
    let huge = "x".repeat(60_000);
    let names: serde_json::Map<_, _> = (0..1_000).map(|number| (format!("#name{number}"), json!("a"))).collect();
    for (more, cause) in [
        (json!({&huge: 1}), "is not supported"),
        (json!({"AttributesToGet": [&huge, &huge]}), "Duplicate"),
        (json!({"ProjectionExpression": "a", "ExpressionAttributeNames": names}), "unused"),
        (json!({"ProjectionExpression": "a", "ExpressionAttributeNames": {&huge: "a"}}), "ExpressionAttributeNames"),
    ] {
        let body = cluster.call("GetItem", with(key_request("a"), &more)).unwrap_err().to_json();
        let body = String::from_utf8(body).unwrap();
        assert!(body.len() < 3_000 && body.contains(cause), "{cause}: {body}");
    }
    let body = crate::Error::validation(format!("cause {huge} remedy")).to_json();
    assert!(body.len() < 3_000 && body.ends_with(br#"x remedy"}"#));
}
