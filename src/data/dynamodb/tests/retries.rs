//! The recognition of retried writes.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_model::item_store::Attempt::{self, First, Repeat};
use quorate_model::item_store::ItemStore as _;
use quorate_protocol::types::WallTime;
use quorate_protocol::wire::FailureCode;
use serde_json::{Value as Json, json};

use super::items::{cluster, get, key, key_request, put_request, sized_item};
use super::write_path::{address, count_writes, counter, create_request, increment};
use super::{ADMIN, Fault, RequestKind, TestCluster, TestRequester, with};
use crate::envelope::Envelope;
use crate::tables::TableName;
use crate::{Error, ErrorKind, InjectedBug, Invocation, Receipts, StorageQuota, sweeper};

/// A quota that admits any growth of up to 1,000 bytes.
struct SmallWritesOnly;

impl StorageQuota for SmallWritesOnly {
    fn admit(&self, bytes: u64) -> Result<(), Error> {
        if bytes <= 1_000 { Ok(()) } else { Err(Error::validation("the quota is used up")) }
    }
}

/// A quota that has no room for more overhead.
struct NoRoom;

impl StorageQuota for NoRoom {
    fn admit(&self, _: u64) -> Result<(), Error> {
        Ok(())
    }

    fn require_room(&self) -> Result<(), Error> {
        Err(Error::new(ErrorKind::Throttling, "no room"))
    }
}

/// Returns a caller that may do everything, with the invocation of its request.
fn sdk(id: usize, attempt: Attempt, signed_at: WallTime) -> TestRequester {
    TestRequester { invocation: Some(Invocation::new(&[&id.to_be_bytes()], signed_at, attempt)), ..ADMIN }
}

fn now(cluster: &TestCluster) -> WallTime {
    cluster.nodes[0].store.now()
}

/// Sends an attempt of the request `id`. First attempts go to the first node, and repeats to the second.
fn send(cluster: &TestCluster, id: usize, attempt: Attempt, operation: &str, body: Json) -> Result<Json, Error> {
    let node = &cluster.nodes[usize::from(attempt == Repeat)];
    cluster.run(node.call_as(&sdk(id, attempt, now(cluster)), operation, body))
}

/// Adds to the counter through the last node, in batches of `width` writes.
fn add_others(cluster: &TestCluster, batches: usize, width: usize) {
    for batch in 0..batches {
        let callers: Vec<_> =
            (0..width).map(|caller| sdk(1_000 + batch * width + caller, First, now(cluster))).collect();
        let calls = callers.iter().map(|caller| cluster.nodes[2].call_as(caller, "UpdateItem", increment()));
        assert!(cluster.run(join_all(calls)).iter().all(Result::is_ok));
    }
}

fn stored(cluster: &TestCluster) -> Option<Envelope> {
    cluster.envelope(&address(cluster))
}

#[test]
fn i40_either_attempt_gets_the_answer_of_the_other_after_many_writes_or_a_delete() {
    for (early, late) in [(First, Repeat), (Repeat, First), (First, First)] {
        for (batches, is_deleted) in [(0, false), (140, false), (0, true), (70, true)] {
            let cluster = cluster();
            let signed_at = now(&cluster);
            let answer = cluster.call_as(&sdk(1, early, signed_at), "UpdateItem", increment());
            cluster.advance(Duration::from_mins(5));
            add_others(&cluster, batches, 1);
            if is_deleted {
                cluster.call("DeleteItem", key_request("a")).unwrap();
                assert_eq!(stored(&cluster), None);
                cluster.call("PutItem", create_request()).unwrap();
            }
            let before = get(&cluster, "a");
            let replayed = cluster.run(cluster.nodes[1].call_as(&sdk(1, late, signed_at), "UpdateItem", increment()));
            assert_eq!((replayed, get(&cluster, "a")), (answer, before), "{late:?} after {batches}, {is_deleted}");
        }
    }
}

#[test]
fn i40_late_first_attempt_is_refused_if_its_receipt_is_beyond_the_search() {
    let cluster = cluster();
    let signed_at = now(&cluster);
    cluster.call_as(&sdk(1, Repeat, signed_at), "UpdateItem", increment()).unwrap();
    // The receipts of these deletes hold over 8 MiB of old values. Their client's clock is ahead.
    let ahead = WallTime::from_millis(signed_at.as_millis() + 600_000);
    for id in 1_000..1_150 {
        cluster.call("PutItem", put_request(&sized_item("a", 60_000))).unwrap();
        let delete = with(key_request("a"), &json!({"ReturnValues": "ALL_OLD"}));
        cluster.call_as(&sdk(id, First, ahead), "DeleteItem", delete).unwrap();
    }
    cluster.advance(Duration::from_secs(5));
    let late = cluster.call_as(&sdk(1, First, signed_at), "UpdateItem", increment());
    assert_eq!(
        (late.map_err(|error| error.kind), get(&cluster, "a")),
        (Err(ErrorKind::ServiceUnavailable), Json::Null)
    );

    let only =
        TestRequester { invocation: sdk(2, First, signed_at).invocation.map(Invocation::without_retries), ..ADMIN };
    for caller in [only, sdk(3, Repeat, signed_at), sdk(4, First, now(&cluster))] {
        cluster.call_as(&caller, "UpdateItem", increment()).unwrap();
    }
    assert_eq!(counter(&get(&cluster, "a")), 3);
}

#[test]
fn attempts_in_one_batch_count_once() {
    let cluster = cluster();
    let callers = [(1, Repeat), (2, First), (1, First)].map(|(id, attempt)| sdk(id, attempt, now(&cluster)));
    get(&cluster, "a");
    cluster.take_requests();
    let calls = callers.iter().map(|caller| cluster.nodes[0].call_as(caller, "UpdateItem", increment()));
    let sums: Vec<_> =
        cluster.run(join_all(calls)).into_iter().map(|response| counter(&response.unwrap()["Attributes"])).collect();
    assert_eq!((sums, count_writes(&cluster)), (vec![1, 2, 1], 1));
}

#[test]
fn retried_delete_returns_the_old_item_and_spares_a_new_one() {
    for bug in [None, Some(InjectedBug::DeleteDropsReceipts)] {
        let cluster = cluster();
        if let Some(bug) = bug {
            cluster.nodes[1].database.inject_bug(bug);
        }
        let old = sized_item("a", 5_000);
        let options = json!({"ConditionExpression": "attribute_exists(pk)", "ReturnValues": "ALL_OLD"});
        let delete = |attempt| send(&cluster, 1, attempt, "DeleteItem", with(key_request("a"), &options));
        cluster.call("PutItem", put_request(&old)).unwrap();
        assert_eq!((delete(First), stored(&cluster)), (Ok(json!({"Attributes": old})), None));
        assert_eq!(delete(Repeat) == Ok(json!({"Attributes": old})), bug.is_none());
        cluster.call("PutItem", create_request()).unwrap();
        assert_eq!(delete(Repeat).is_ok(), bug.is_none());
        assert_eq!(get(&cluster, "a"), key("a"));
    }
}

#[test]
fn repeat_without_an_effect_keeps_a_late_first_attempt_from_having_one() {
    let text = put_request(&with(key("a"), &json!({"n": {"S": "not a number"}})));
    for bug in [None, Some(InjectedBug::RepeatWithoutReceipt)] {
        for (operation, request) in [("PutItem", create_request()), ("UpdateItem", increment())] {
            let cluster = cluster();
            cluster.inject_bug(bug);
            cluster.call("PutItem", text.clone()).unwrap();
            let error = send(&cluster, 1, Repeat, operation, request.clone()).unwrap_err();
            cluster.call("DeleteItem", key_request("a")).unwrap();
            assert_eq!(send(&cluster, 1, First, operation, request) == Err(error), bug.is_none());
            assert_eq!(get(&cluster, "a").is_null(), bug.is_none());
        }
    }
}

#[test]
fn large_answer_is_rebuilt_from_the_item_and_is_never_wrong() {
    let cluster = cluster();
    cluster.call("PutItem", put_request(&sized_item("a", 5_000))).unwrap();
    let request = with(increment(), &json!({"ReturnValues": "ALL_NEW"}));
    let update = |attempt| send(&cluster, 1, attempt, "UpdateItem", request.clone());
    let answer = update(First).unwrap();
    assert!(stored(&cluster).unwrap().receipts.bytes() < 40);
    add_others(&cluster, 1, 1);
    assert_eq!((update(Repeat), counter(&get(&cluster, "a"))), (Ok(answer), 2));
    cluster.call("PutItem", put_request(&sized_item("a", 6_000))).unwrap();
    assert!(update(Repeat).unwrap_err().message.contains("was applied, and is not applied again"));
    assert_eq!(get(&cluster, "a"), sized_item("a", 6_000));
}

#[test]
fn delete_with_an_invocation_succeeds_on_a_full_disk() {
    let cluster = cluster();
    send(&cluster, 1, First, "PutItem", create_request()).unwrap();
    cluster.set_hook(|request| (request.value_bytes > 0).then_some(Fault::Fail(FailureCode::DiskFull)));
    send(&cluster, 2, First, "DeleteItem", key_request("a")).unwrap();
    assert_eq!((stored(&cluster), cluster.nodes[0].database.stats.unprotected_writes.get()), (None, 2));
}

#[test]
fn receipts_of_a_hot_item_cost_few_requests_and_go_away() {
    let cluster = cluster();
    cluster.take_requests();
    add_others(&cluster, 100, 10);
    let requests = cluster.take_requests();
    let count = |kind| requests.iter().filter(|request| request.kind == kind).count();
    assert!(count(RequestKind::Write) <= 105 && count(RequestKind::Range) == 0);
    assert!(requests.iter().all(|request| request.value_bytes < 5_000));

    let node = &cluster.nodes[0];
    let name: TableName = "things".parse().unwrap();
    for is_expired in [false, true] {
        cluster.advance(Duration::from_mins(16));
        cluster.run(sweeper::verify(&node.store, &name, &mut |_| {})).unwrap();
        assert_eq!(stored(&cluster).unwrap().receipts == Receipts::default(), is_expired);
    }
}

#[test]
fn repeat_of_a_batch_skips_the_writes_that_were_applied() {
    let cluster = cluster();
    let batch = json!({"RequestItems": {"things": [
        {"PutRequest": {"Item": key("a")}},
        {"DeleteRequest": {"Key": key("b")}},
    ]}});
    cluster.call("PutItem", put_request(&key("b"))).unwrap();
    send(&cluster, 1, First, "BatchWriteItem", batch.clone()).unwrap();
    cluster.call("DeleteItem", key_request("a")).unwrap();
    cluster.call("PutItem", put_request(&key("b"))).unwrap();
    assert_eq!(send(&cluster, 1, Repeat, "BatchWriteItem", batch), Ok(json!({"UnprocessedItems": {}})));
    assert_eq!([get(&cluster, "a"), get(&cluster, "b")], [Json::Null, key("b")]);
}

#[test]
fn batch_that_exceeds_a_quota_in_part_gets_the_same_answer_again() {
    let cluster = cluster();
    let puts = [key("a"), sized_item("b", 5_000)].map(|item| json!({"PutRequest": {"Item": item}}));
    for attempt in [First, Repeat] {
        let caller = TestRequester { storage_quota: Some(Arc::new(SmallWritesOnly)), ..sdk(1, attempt, now(&cluster)) };
        let response = cluster.call_as(&caller, "BatchWriteItem", json!({"RequestItems": {"things": puts}}));
        assert_eq!(response, Ok(json!({"UnprocessedItems": {"things": [puts[1]]}})));
    }
}

#[test]
fn table_without_room_for_overhead_only_answers_retries_and_deletes_items() {
    let cluster = cluster();
    let call = |id, operation, request| {
        let caller = TestRequester { storage_quota: Some(Arc::new(NoRoom)), ..sdk(id, Repeat, now(&cluster)) };
        cluster.call_as(&caller, operation, request)
    };
    let transaction = |token| json!({"ClientRequestToken": token, "TransactItems": [{"Delete": key_request("b")}]});
    cluster.call("TransactWriteItems", transaction("old")).unwrap();
    let answer = send(&cluster, 1, First, "UpdateItem", increment());
    cluster.take_requests();
    let failing = with(key_request("a"), &json!({"ConditionExpression": "attribute_exists(nothing)"}));
    for (operation, request) in [
        ("UpdateItem", increment()),
        ("DeleteItem", failing),
        ("DeleteItem", key_request("absent")),
        ("TransactWriteItems", transaction("new")),
    ] {
        assert_eq!(call(2, operation, request).unwrap_err().kind, ErrorKind::Throttling, "{operation}");
    }
    assert_eq!(count_writes(&cluster), 0);
    assert_eq!(call(1, "UpdateItem", increment()), answer);
    call(3, "TransactWriteItems", transaction("old")).unwrap();
    call(4, "DeleteItem", key_request("a")).unwrap();
    assert_eq!(get(&cluster, "a"), Json::Null);
}

#[test]
fn table_with_a_quota_archives_no_large_deleted_item() {
    let cluster = cluster();
    cluster.call("PutItem", put_request(&sized_item("a", 5_000))).unwrap();
    cluster.take_requests();
    let caller = TestRequester { storage_quota: Some(Arc::new(SmallWritesOnly)), ..sdk(1, First, now(&cluster)) };
    let request = with(key_request("a"), &json!({"ReturnValues": "ALL_OLD"}));
    cluster.call_as(&caller, "DeleteItem", request).unwrap();
    assert!(cluster.take_requests().iter().all(|request| request.value_bytes < 100));
}

#[test]
fn transaction_keeps_the_receipts_of_its_item() {
    for action in [json!({"Delete": key_request("a")}), json!({"Put": put_request(&key("a"))})] {
        let cluster = cluster();
        let answer = send(&cluster, 1, First, "UpdateItem", increment());
        cluster.call("TransactWriteItems", json!({"TransactItems": [action]})).unwrap();
        assert_eq!(send(&cluster, 1, Repeat, "UpdateItem", increment()), answer);
        assert_eq!(counter(&get(&cluster, "a")), 0);
    }
}
