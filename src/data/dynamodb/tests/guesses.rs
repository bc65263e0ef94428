//! Tests of the writes that start from a guess although they have a stream, an index or a transaction.
//!
//! The table `things` has the key `pk`, and may have a stream, or the index `by-g` on the attribute `g`.

use std::time::Duration;

use futures_util::future::{join, join3};
use quorate_model::item_store::{Attempt, ItemStore as _};
use quorate_protocol::formats::{ClusterFormats, FormatLevel};
use quorate_protocol::types::DYNAMODB_CATALOG_TABLE;
use quorate_protocol::wire::FailureCode;
use serde_json::{Value as Json, json};

use super::RequestKind::{Get, Range, Write};
use super::items::{get, key, key_request, put_request};
use super::write_path::{address, create_request};
use super::{
    ADMIN, Fault, RequestKind, TestCluster, TestRequester, create_index_request, create_table_request, failure, with,
};
use crate::{ErrorKind, InjectedBug, Invocation, REQUEST_TIMEOUT};

const SECOND: Duration = Duration::from_secs(1);

fn cluster_of(table: &Json) -> TestCluster {
    let cluster = TestCluster::new();
    cluster.state().formats = ClusterFormats::at(FormatLevel::LATEST);
    cluster.nodes.iter().for_each(|node| node.database.set_stream_limits(Duration::from_hours(1), 1));
    cluster.call("CreateTable", with(create_table_request("things", ("pk", "S"), None), table)).unwrap();
    cluster
}

fn with_stream() -> TestCluster {
    cluster_of(&json!({"StreamSpecification": {"StreamEnabled": true, "StreamViewType": "NEW_AND_OLD_IMAGES"}}))
}

fn with_index() -> TestCluster {
    let update = create_index_request("things", "by-g", ("g", "S"));
    let attributes = ["pk", "g"].map(|name| json!({"AttributeName": name, "AttributeType": "S"}));
    let index = &update["GlobalSecondaryIndexUpdates"][0]["Create"];
    cluster_of(&json!({"AttributeDefinitions": attributes, "GlobalSecondaryIndexes": [index]}))
}

/// Returns the item `a` with the index key `g`.
fn thing(g: &str) -> Json {
    with(key("a"), &json!({"g": {"S": g}}))
}

fn put(cluster: &TestCluster, item: &Json) {
    cluster.call("PutItem", put_request(item)).unwrap();
}

/// Makes the nodes guess the items as they are now, whatever happens to them later.
fn copy_items(cluster: &TestCluster) {
    let mut state = cluster.state();
    state.guesses = Some(state.items.clone());
}

/// Makes the nodes guess `item`, as a proposal that is not chosen.
fn propose(cluster: &TestCluster, item: &Json) {
    cluster.advance(SECOND);
    let chosen = cluster.state().items.clone();
    // The first node must not remember the end of a stream that is about to be undone.
    cluster.call_at(1, "PutItem", put_request(item)).unwrap();
    cluster.advance(SECOND);
    copy_items(cluster);
    cluster.state().items = chosen;
}

/// Runs a request from current guesses, and returns the kinds of its requests to the store, apart from the catalog.
fn requests_of(cluster: &TestCluster, operation: &str, request: Json) -> Vec<RequestKind> {
    copy_items(cluster);
    cluster.take_requests();
    cluster.call(operation, request).unwrap();
    let requests = cluster.take_requests().into_iter().filter(|request| request.table != DYNAMODB_CATALOG_TABLE);
    let kinds = requests.map(|request| request.kind).collect();
    cluster.advance(SECOND / 20);
    kinds
}

fn query(g: &str) -> Json {
    let condition = json!({"KeyConditionExpression": "g = :g", "ExpressionAttributeValues": {":g": {"S": g}}});
    with(json!({"TableName": "things", "IndexName": "by-g"}), &condition)
}

fn listed(cluster: &TestCluster, g: &str) -> Json {
    cluster.call("Query", query(g)).unwrap()["Items"].take()
}

/// Returns the number of entries that are not retired.
fn count_entries(cluster: &TestCluster) -> usize {
    let entries = cluster.addresses(&cluster.definition("things").indexes[0].id);
    let state = cluster.state();
    entries.iter().filter(|entry| state.get(entry).versions[0].lifetime.expires_at.time().is_none()).count()
}

/// Returns the old and the new image of each record in the stream.
fn changes(cluster: &TestCluster) -> Vec<[Json; 2]> {
    let arn = cluster.call("DescribeTable", json!({"TableName": "things"})).unwrap()["Table"]["LatestStreamArn"].take();
    let stream = cluster.call("DescribeStream", json!({"StreamArn": arn})).unwrap();
    let shard = &stream["StreamDescription"]["Shards"][0]["ShardId"];
    let start = json!({"StreamArn": arn, "ShardId": shard, "ShardIteratorType": "TRIM_HORIZON"});
    let page = cluster.call("GetRecords", cluster.call("GetShardIterator", start).unwrap()).unwrap();
    let images = |record: &Json| ["OldImage", "NewImage"].map(|name| record["dynamodb"][name].clone());
    page["Records"].as_array().unwrap().iter().map(images).collect()
}

/// A write takes one round, and one more if its item is new or cold. These are six rounds and four.
#[test]
fn write_with_a_stream_stores_its_item_a_slot_and_the_cleared_item_without_a_read() {
    let cluster = with_stream();
    // The node learns where the log ends.
    put(&cluster, &key("b"));
    for g in ["new", "hot"] {
        assert_eq!(requests_of(&cluster, "PutItem", put_request(&thing(g))), [Write; 3], "{g}");
    }
}

#[test]
fn append_reads_the_log_at_once_if_it_guesses_two_conflicts() {
    for (slots, append) in [(0, &[Write][..]), (1, &[Write, Write]), (2, &[Range, Write]), (5, &[Range, Write])] {
        let cluster = with_stream();
        put(&cluster, &key("b"));
        for number in 0..slots {
            cluster.call_at(1, "PutItem", put_request(&key(number))).unwrap();
        }
        let expected = [&[Write][..], append, &[Write]].concat();
        assert_eq!(requests_of(&cluster, "PutItem", put_request(&thing("x"))), expected, "behind {slots} slots");
        assert_eq!(changes(&cluster).len(), slots + 2);
    }
}

#[test]
fn i31_guessed_slots_that_are_never_chosen_leave_no_gap() {
    let cluster = with_stream();
    put(&cluster, &key("b"));
    let chosen = cluster.state().items.clone();
    for name in ["c", "d"] {
        cluster.call_at(1, "PutItem", put_request(&key(name))).unwrap();
    }
    copy_items(&cluster);
    cluster.state().items = chosen;
    put(&cluster, &key("a"));
    assert_eq!(changes(&cluster), ["b", "a"].map(|name| [Json::Null, key(name)]));
}

#[test]
fn write_with_an_index_reads_its_item_only_below_format_level_5() {
    for (level, reads) in [(FormatLevel::LATEST, 0), (FormatLevel::OLDEST, 1)] {
        let cluster = with_index();
        cluster.state().formats = ClusterFormats::at(level);
        let same_key = with(thing("x"), &json!({"other": {"S": "attribute"}}));
        // The request does not wait for the write that retires the old entry of a changed key.
        for (item, writes) in [(thing("x"), 2), (same_key, 1), (thing("y"), 2)] {
            let expected = [vec![Get; reads], vec![Write; writes]].concat();
            assert_eq!(requests_of(&cluster, "PutItem", put_request(&item)), expected, "{item}");
        }
    }
}

/// The first node's lease has no index yet, but its guess names the definition that has one.
#[test]
fn guess_that_reveals_an_index_is_dropped_below_format_level_5() {
    let cluster = cluster_of(&json!({}));
    cluster.state().formats = ClusterFormats::at(FormatLevel::OLDEST);
    get(&cluster, "a");
    let update = cluster.nodes[2].call("UpdateTable", create_index_request("things", "by-g", ("g", "S")));
    let writes = cluster.after(SECOND / 50, async {
        cluster.nodes[1].call("PutItem", put_request(&thing("x"))).await.unwrap();
        copy_items(&cluster);
        cluster.take_requests();
        cluster.nodes[0].call("PutItem", put_request(&thing("y"))).await.unwrap();
        cluster.take_requests()
    });
    let (updated, requests) = cluster.run(join(update, writes));
    updated.unwrap();
    let first = requests.iter().find(|request| request.table != DYNAMODB_CATALOG_TABLE).unwrap();
    assert_eq!(first.kind, Get);
}

/// The writes are the row of the archive and the tombstone.
#[test]
fn receipts_are_archived_only_after_a_read() {
    let cluster = cluster_of(&json!({}));
    let invocation = Invocation::new(&[b"id".as_slice()], cluster.nodes[0].store.now(), Attempt::First);
    let sdk = TestRequester { invocation: Some(invocation), ..ADMIN };
    cluster.call_as(&sdk, "PutItem", put_request(&key("a"))).unwrap();
    assert_eq!(requests_of(&cluster, "DeleteItem", key_request("a")), [Get, Write, Write]);
}

/// The writes are the record, two intents, the commit, two installs, and the end of the record.
#[test]
fn transaction_reads_none_of_its_items() {
    let cluster = cluster_of(&json!({}));
    for g in ["new", "hot"] {
        let puts = ["a", "b"].map(|pk| json!({"Put": put_request(&with(thing(g), &key(pk)))}));
        assert_eq!(requests_of(&cluster, "TransactWriteItems", json!({"TransactItems": puts})), [Write; 7], "{g}");
    }
}

#[test]
fn i31_wrong_guess_appears_in_no_record_and_no_response() {
    let cluster = with_stream();
    put(&cluster, &thing("first"));
    propose(&cluster, &thing("unchosen"));
    // The guess is ahead of the item at first, and then stale. Even a put of the guessed image is a change.
    for [old, new] in [["first", "unchosen"], ["unchosen", "last"]] {
        let request = with(put_request(&thing(new)), &json!({"ReturnValues": "ALL_OLD"}));
        assert_eq!(cluster.call("PutItem", request).unwrap()["Attributes"], thing(old));
    }
    let images = [Json::Null, thing("first"), thing("unchosen"), thing("last")];
    assert_eq!(changes(&cluster), images.array_windows().cloned().collect::<Vec<[Json; 2]>>());
}

#[test]
fn i31_event_of_a_guess_is_not_published() {
    let cluster = with_stream();
    put(&cluster, &thing("first"));
    // The proposal keeps its event, because the log refuses the record.
    cluster.fail_in(&cluster.definition("things").streams[0].id, Write, Fault::Fail(FailureCode::DiskFull));
    propose(&cluster, &thing("unchosen"));
    cluster.heal();
    put(&cluster, &thing("last"));
    assert_eq!(changes(&cluster), [[Json::Null, thing("first")], [thing("first"), thing("last")]]);
}

#[test]
fn i27_wrong_guess_decides_no_condition_of_a_transaction() {
    let cluster = cluster_of(&json!({}));
    put(&cluster, &thing("chosen"));
    propose(&cluster, &thing("unchosen"));
    let put_if = |g: &str| {
        let check = json!({
            "TableName": "things",
            "Key": key("a"),
            "ConditionExpression": "g = :g",
            "ExpressionAttributeValues": {":g": {"S": g}},
            "ReturnValuesOnConditionCheckFailure": "ALL_OLD",
        });
        let actions = json!([{"ConditionCheck": check}, {"Put": put_request(&key("b"))}]);
        cluster.call("TransactWriteItems", json!({"TransactItems": actions}))
    };
    // The first condition holds only for the guess, and the second for neither.
    for g in ["unchosen", "neither"] {
        let error: Json = serde_json::from_slice(&put_if(g).unwrap_err().to_json()).unwrap();
        assert_eq!(error["CancellationReasons"][0]["Item"], thing("chosen"), "{error}");
        assert_eq!(get(&cluster, "b"), Json::Null);
    }
    put_if("chosen").unwrap();
    assert_eq!(get(&cluster, "b"), key("b"));
}

#[test]
fn i30_wrong_guess_neither_keeps_its_own_entry_nor_removes_that_of_the_item() {
    let cluster = with_index();
    put(&cluster, &thing("x"));
    propose(&cluster, &thing("y"));
    // The first put would keep the entry of the guess, and the second seems to change the key.
    for (number, g) in ["y", "x", "x"].into_iter().enumerate() {
        let item = with(thing(g), &json!({"n": {"N": number.to_string()}}));
        put(&cluster, &item);
        cluster.advance(SECOND);
        assert_eq!(listed(&cluster, g), json!([item]));
        assert_eq!(count_entries(&cluster), 1);
    }
}

#[test]
fn failure_of_an_entry_that_only_the_guess_needs_does_not_fail_the_write() {
    let cluster = with_index();
    copy_items(&cluster);
    put(&cluster, &thing("x"));
    cluster.fail_in(&cluster.definition("things").indexes[0].id, Write, Fault::Fail(FailureCode::DiskFull));
    let create = with(create_request(), &json!({"Item": thing("y")}));
    assert_eq!(failure(cluster.call("PutItem", create)), Some(ErrorKind::ConditionalCheckFailed));
}

/// A query finds the entry of a write whose guess is a proposal. That proposal is chosen before the write arrives.
#[test]
fn i30_entry_whose_basis_is_ahead_of_its_item_is_kept() {
    for bug in [None, Some(InjectedBug::GuessedBasisNotFenced)] {
        let cluster = with_index();
        cluster.inject_bug(bug);
        put(&cluster, &with(key("a"), &json!({"n": {"N": "1"}})));
        propose(&cluster, &key("a"));
        let address = address(&cluster);
        cluster.fail_in(&cluster.definition("things").id, Write, Fault::DelayRequest(2 * SECOND));
        let write = cluster.nodes[1].call("PutItem", put_request(&thing("x")));
        let read = cluster.after(SECOND / 2, cluster.nodes[2].call("Query", query("x")));
        let choose = cluster.after(SECOND, async {
            let mut state = cluster.state();
            let proposal = state.guesses.as_ref().unwrap()[&address].clone();
            state.items.insert(address.clone(), proposal);
        });
        let (written, page, ()) = cluster.run(join3(write, read, choose));
        written.unwrap();
        assert_eq!(page.unwrap()["Count"], 0);
        assert_eq!(listed(&cluster, "x") == json!([thing("x")]), bug.is_none());
    }
}

/// Regression test: one fence produced the tombstone that a slow writer had guessed. That writer then succeeded, and
/// named an entry that was deleted.
#[test]
fn i30_fence_below_the_basis_of_an_entry_is_repeated() {
    let cluster = with_index();
    let address = address(&cluster);
    cluster.state().delete(address.clone());
    let chosen = cluster.state().items.clone();
    cluster.state().delete(address);
    copy_items(&cluster);
    cluster.state().items = chosen;
    // The tombstones are ahead of this clock, so each write adds one to the revision. It also makes entries look old.
    cluster.state().coordinator_lag_ms = 90_000;
    let index = cluster.definition("things").indexes[0].id.clone();
    let table = cluster.definition("things").storage().as_bytes().clone();
    cluster.fail_if(Fault::DelayRequest(2 * SECOND), move |request| {
        request.node == 1 && request.kind == Write && request.table == table
    });
    let write = cluster.nodes[1].call("PutItem", put_request(&thing("x")));
    let read = cluster.after(SECOND / 2, async {
        let page = cluster.nodes[2].call("Query", query("x")).await.unwrap();
        assert_eq!(page["Count"], 0);
        cluster.sleep(SECOND / 2).await;
        assert!(cluster.addresses(&index).is_empty(), "the query deletes the first entry");
    });
    cluster.run(join(write, read)).0.unwrap();
    assert_eq!(listed(&cluster, "x"), json!([thing("x")]));
}

#[test]
fn entry_of_a_guess_that_is_never_chosen_is_removed_after_a_fence() {
    let cluster = with_index();
    put(&cluster, &thing("x"));
    propose(&cluster, &thing("y"));
    cluster.fail_in(&cluster.definition("things").id, Write, Fault::Fail(FailureCode::NotApplied));
    cluster.call("PutItem", put_request(&thing("z"))).unwrap_err();
    cluster.heal();
    for entries in [2, 1] {
        assert_eq!(listed(&cluster, "z"), json!([]));
        cluster.advance(REQUEST_TIMEOUT);
        assert_eq!(count_entries(&cluster), entries);
    }
}
