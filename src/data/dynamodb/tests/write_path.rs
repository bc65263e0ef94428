//! The write path under concurrency and faults.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join, join_all};
use quorate_protocol::types::{Address, DYNAMODB_CATALOG_TABLE};
use quorate_protocol::wire::FailureCode;
use serde_json::{Value as Json, json};

use super::items::{batch_of_puts, cluster, get, key, key_request, put_request, sized_item};
use super::{
    ADMIN, Fault, LATENCY, RequestKind, StoreRequest, TestCluster, TestRequester, create_index_request, failure, with,
};
use crate::envelope::Envelope;
use crate::value::{Item, Value};
use crate::{Error, ErrorKind, InjectedBug, Operation, ResponseQuota, Session, StorageQuota};

const SECOND: Duration = Duration::from_secs(1);

pub(super) fn increment() -> Json {
    let update = json!({"UpdateExpression": "ADD n :n", "ExpressionAttributeValues": {":n": {"N": "1"}}});
    with(with(key_request("a"), &update), &json!({"ReturnValues": "UPDATED_NEW"}))
}

pub(super) fn create_request() -> Json {
    with(put_request(&key("a")), &json!({"ConditionExpression": "attribute_not_exists(pk)"}))
}

pub(super) fn counter(item: &Json) -> usize {
    item["n"]["N"].as_str().map_or(0, |number| number.parse().unwrap())
}

pub(super) fn address(cluster: &TestCluster) -> Address {
    let table = cluster.definition("things");
    let key = Item::from([("pk".to_owned(), Value::String("a".to_owned()))]);
    table.key_schema.encode_key(&key).unwrap().address(table.storage())
}

fn cluster_with(bug: Option<InjectedBug>) -> TestCluster {
    let cluster = cluster();
    cluster.inject_bug(bug);
    cluster
}

/// Returns a cluster whose first node has a lease, so that requests reach the queue in the order in which they start.
fn warm_cluster() -> TestCluster {
    let cluster = cluster();
    get(&cluster, "a");
    cluster.take_requests();
    cluster
}

/// Lets `hook` decide the fate of each write, given the number of earlier ones.
fn on_write(cluster: &TestCluster, mut hook: impl FnMut(usize, &StoreRequest) -> Option<Fault> + Send + 'static) {
    let mut numbers = 0..usize::MAX;
    cluster.set_hook(move |request| {
        (request.kind == RequestKind::Write).then(|| hook(numbers.next().unwrap(), request)).flatten()
    });
}

/// Applies `fault` to the next write, and fails all later ones, so that its outcome stays unknown.
fn leave_unknown(cluster: &TestCluster, fault: Fault) {
    on_write(cluster, move |number, _| Some(if number == 0 { fault } else { Fault::Fail(FailureCode::NotApplied) }));
}

pub(super) fn count_writes(cluster: &TestCluster) -> usize {
    cluster.take_requests().iter().filter(|request| request.kind == RequestKind::Write).count()
}

/// Starts the requests on the first node in this order, and returns the kinds of their errors.
fn run_together<const N: usize>(cluster: &TestCluster, requests: [(&str, Json); N]) -> Vec<Option<ErrorKind>> {
    cluster.run(join_all(requests.map(|(operation, body)| cluster.nodes[0].call(operation, body).map(failure))))
}

#[test]
fn sixteen_writers_on_three_nodes_each_get_a_sum_of_their_own() {
    for (bug, is_correct) in [(None, true), (Some(InjectedBug::WriteWithoutRevision), false)] {
        let cluster = cluster_with(bug);
        let writer = async |index: usize| {
            let mut sums = Vec::new();
            for _ in 0..20 {
                let response = cluster.nodes[index % 3].call("UpdateItem", increment()).await.unwrap();
                sums.push(counter(&response["Attributes"]));
            }
            sums
        };
        let mut sums = cluster.run(join_all((0..16).map(writer))).concat();
        sums.sort_unstable();
        assert_eq!(sums.into_iter().eq(1..=320), is_correct);
    }
}

#[test]
fn put_that_is_repeated_after_a_conflict_keeps_all_attributes() {
    let cluster = warm_cluster();
    cluster.fail_next(RequestKind::Write, Fault::DelayRequest(SECOND));
    let item = sized_item("a", 20);
    let put = cluster.nodes[0].call("PutItem", with(put_request(&item), &json!({"ReturnValues": "ALL_OLD"})));
    let (put, other) = cluster.run(join(put, cluster.nodes[1].call("UpdateItem", increment())));
    assert_eq!((counter(&put.unwrap()["Attributes"]), failure(other)), (1, None));
    assert_eq!(get(&cluster, "a"), item);
}

#[test]
fn write_that_changes_nothing_is_answered_from_the_read() {
    let cluster = warm_cluster();
    cluster.call("DeleteItem", key_request("a")).unwrap();
    assert_eq!(count_writes(&cluster), 0);
    // The item is absent again afterward, but its revision must rise.
    assert_eq!(run_together(&cluster, [("PutItem", create_request()), ("DeleteItem", key_request("a"))]), [None; 2]);
    assert_eq!(count_writes(&cluster), 1);
    for writes in [1, 0] {
        cluster.call("PutItem", put_request(&key("a"))).unwrap();
        assert_eq!(count_writes(&cluster), writes);
    }
}

#[test]
fn unknown_outcome_is_resolved_and_the_update_counts_once() {
    for (fault, bug, sum) in [
        (Fault::LoseReply, None, 1),
        (Fault::ApplyLate(SECOND), None, 1),
        (Fault::Fail(FailureCode::QuorumNotMet), None, 1),
        (Fault::LoseReply, Some(InjectedBug::EvaluateAfterUnknownOutcome), 2),
    ] {
        let cluster = cluster_with(bug);
        on_write(&cluster, move |number, _| match number {
            0 => Some(fault),
            1 if bug.is_none() => Some(Fault::LoseReply),
            _ => None,
        });
        assert_eq!(counter(&cluster.call("UpdateItem", increment()).unwrap()["Attributes"]), sum);
        cluster.advance(2 * SECOND);
        assert_eq!(counter(&get(&cluster, "a")), sum, "{fault:?}");
    }
}

#[test]
fn outcome_that_stays_unknown_is_a_500_at_the_deadline() {
    let cluster = cluster();
    leave_unknown(&cluster, Fault::LoseReply);
    let started = cluster.elapsed();
    assert_eq!(failure(cluster.call("UpdateItem", increment())), Some(ErrorKind::InternalServerError));
    assert!((10 * SECOND..=10 * SECOND + 2 * LATENCY).contains(&cluster.elapsed().saturating_sub(started)));
    assert_eq!(counter(&get(&cluster, "a")), 1);

    cluster.nodes[0].database.inject_bug(InjectedBug::ReportUnknownAsUnavailable);
    leave_unknown(&cluster, Fault::LoseReply);
    assert_eq!(failure(cluster.call("UpdateItem", increment())), Some(ErrorKind::ServiceUnavailable));
}

#[test]
fn delayed_write_does_not_take_effect_after_a_create_and_a_delete() {
    for bug in [None, Some(InjectedBug::AbsentHasNoRevision)] {
        let cluster = cluster_with(bug);
        leave_unknown(&cluster, Fault::ApplyLate(20 * SECOND));
        assert_eq!(failure(cluster.call("UpdateItem", increment())), Some(ErrorKind::InternalServerError));
        cluster.heal();
        cluster.call("PutItem", create_request()).unwrap();
        cluster.call("DeleteItem", key_request("a")).unwrap();
        cluster.advance(20 * SECOND);
        assert_eq!(get(&cluster, "a").is_null(), bug.is_none());
    }
}

#[test]
fn write_that_timed_out_or_was_dropped_in_the_queue_never_takes_effect() {
    let cluster = warm_cluster();
    cluster.fail_next(RequestKind::Get, Fault::DelayReply(8 * SECOND));
    assert_eq!(failure(cluster.call("UpdateItem", increment())), Some(ErrorKind::ServiceUnavailable));

    get(&cluster, "a");
    let mut dropped = Box::pin(cluster.nodes[0].call("UpdateItem", increment()));
    assert!((&mut dropped).now_or_never().is_none());
    cluster.advance(LATENCY);
    drop(dropped);
    cluster.advance(20 * SECOND);
    assert_eq!(count_writes(&cluster), 0);
}

#[test]
fn failed_condition_counts_only_if_its_batch_commits() {
    use ErrorKind::{ConditionalCheckFailed, InternalServerError, ServiceUnavailable};
    for (code, expected) in [
        (None, [None, Some(ConditionalCheckFailed)]),
        (Some(FailureCode::NotApplied), [Some(ServiceUnavailable); 2]),
        (Some(FailureCode::TimedOut), [Some(InternalServerError); 2]),
    ] {
        let cluster = warm_cluster();
        on_write(&cluster, move |_, _| code.map(Fault::Fail));
        assert_eq!(run_together(&cluster, [("PutItem", create_request()), ("PutItem", create_request())]), expected);
    }
}

/// A quota and a full disk refuse puts, but not deletes.
#[test]
fn refused_value_fails_only_its_own_write() {
    for code in [FailureCode::TooLarge, FailureCode::DiskFull] {
        let cluster = warm_cluster();
        cluster.call("PutItem", put_request(&key("a"))).unwrap();
        on_write(&cluster, move |_, request| (request.value_bytes > 100).then_some(Fault::Fail(code)));
        let large = put_request(&sized_item("a", 200));
        let requests = [("DeleteItem", key_request("a")), ("PutItem", large), ("UpdateItem", increment())];
        assert_eq!(run_together(&cluster, requests), [None, Some(code.into()), None]);

        on_write(&cluster, move |_, request| (request.value_bytes > 0).then_some(Fault::Fail(code)));
        cluster.call("DeleteItem", key_request("a")).unwrap();
        assert_eq!(get(&cluster, "a"), Json::Null);
    }
}

#[test]
fn write_does_not_inherit_the_quota_of_an_earlier_caller() {
    for kind in [RequestKind::Get, RequestKind::Write] {
        let cluster = warm_cluster();
        cluster.fail_if(Fault::Fail(FailureCode::Overloaded), move |request| {
            request.is_for_caller && request.kind == kind
        });
        let node = &cluster.nodes[0];
        let other = Session { store: node.store.clone(), ..node.session(&ADMIN) };
        let body = increment().to_string();
        let (first, second) =
            cluster.run(join(node.call("UpdateItem", increment()), other.call(Operation::UpdateItem, body.as_bytes())));
        assert_eq!((failure(first), failure(second)), (Some(ErrorKind::Throttling), None));
    }
}

/// The second and third write share a batch, whose read fails when only the third has time left.
#[test]
fn write_does_not_inherit_the_deadline_of_an_earlier_caller() {
    let cluster = warm_cluster();
    let table = address(&cluster).table().as_bytes().clone();
    let mut faults = [Fault::DelayReply(6 * SECOND), Fault::TimeOut(3 * SECOND)].into_iter();
    cluster.set_hook(move |request| {
        (request.kind == RequestKind::Get && request.table == table).then(|| faults.next()).flatten()
    });
    let write_at =
        |seconds| cluster.after(seconds * SECOND, cluster.nodes[0].call("UpdateItem", increment()).map(failure));
    assert_eq!(cluster.run(join_all([0, 1, 5].map(write_at))), [None, Some(ErrorKind::ServiceUnavailable), None]);
    assert_eq!(counter(&get(&cluster, "a")), 2);
}

#[test]
fn batch_on_a_large_item_takes_few_writes_at_a_time() {
    for (bytes, writes) in [(409_000, 3), (100, 1)] {
        let cluster = warm_cluster();
        cluster.call("PutItem", put_request(&sized_item("a", bytes))).unwrap();
        cluster.take_requests();
        assert_eq!(run_together(&cluster, [(); 30].map(|()| ("UpdateItem", increment()))), [None; 30]);
        assert_eq!((count_writes(&cluster), counter(&get(&cluster, "a"))), (writes, 30));
    }
}

#[test]
fn batch_with_costly_conditions_takes_few_writes_at_a_time() {
    let cluster = warm_cluster();
    let mut request = increment();
    request["ConditionExpression"] = ["NOT contains(:large, pk)"; 100].join(" OR ").into();
    request["ExpressionAttributeValues"][":large"] = json!({"S": "x".repeat(25_000)});
    assert_eq!(run_together(&cluster, [(); 6].map(|()| ("UpdateItem", request.clone()))), [None; 6]);
    assert_eq!(count_writes(&cluster), 3);
}

#[test]
fn undecodable_item_is_a_500_until_a_plain_delete_removes_it() {
    let cluster = cluster();
    let address = address(&cluster);
    cluster.state().put(address, "garbage");
    for (operation, request) in [
        ("GetItem", key_request("a")),
        ("BatchGetItem", json!({"RequestItems": {"things": {"Keys": [key("a")]}}})),
        ("Scan", json!({"TableName": "things"})),
        ("PutItem", put_request(&key("a"))),
        ("UpdateItem", increment()),
        ("DeleteItem", with(key_request("a"), &json!({"ReturnValues": "ALL_OLD"}))),
        ("DeleteItem", with(key_request("a"), &json!({"ConditionExpression": "attribute_not_exists(n)"}))),
    ] {
        let error = cluster.call(operation, request).unwrap_err();
        assert_eq!(error.kind, ErrorKind::InternalServerError);
        assert!(error.message.ends_with(&format!("DeleteItem to things with the key {}", key("a"))), "{error}");
    }
    cluster.call("DeleteItem", key_request("a")).unwrap();
    assert_eq!(get(&cluster, "a"), Json::Null);
}

#[test]
fn envelope_of_a_newer_definition_forces_a_read_of_the_catalog() {
    for (operation, request) in [("GetItem", key_request("a")), ("UpdateItem", increment())] {
        let cluster = warm_cluster();
        let address = address(&cluster);
        let image = Item::from([("pk".to_owned(), Value::String("a".to_owned()))]);
        cluster.state().put(address.clone(), Envelope::of_image(99, image).encode());
        cluster.take_requests();
        cluster.call(operation, request).unwrap();
        let others = cluster.take_requests().into_iter().filter(|request| request.table != address.table().as_bytes());
        assert_eq!(others.count(), 1, "{operation}");
    }
}

#[test]
fn write_that_outlasts_its_lease_adds_the_entry_of_a_new_index() {
    // The node's requests after the write fail for a moment, or until after the answer.
    for (bug, failures, entries) in
        [(None, 0, 1), (None, 3, 1), (None, 20, 1), (Some(InjectedBug::NoCheckAfterWrite), 0, 0)]
    {
        let cluster = cluster_with(bug);
        let outage = std::iter::repeat_n(Fault::Fail(FailureCode::QuorumNotMet), failures);
        let mut faults = std::iter::once(Fault::DelayRequest(2 * SECOND)).chain(outage);
        let mut has_written = false;
        cluster.set_hook(move |request| {
            has_written |= request.kind == RequestKind::Write;
            if has_written && request.node == 0 { faults.next() } else { None }
        });
        let add_index = cluster.nodes[1].call("UpdateTable", create_index_request("things", "index", ("n", "N")));
        let (written, added) =
            cluster.run(join(cluster.nodes[0].call("UpdateItem", increment()), cluster.after(20 * LATENCY, add_index)));
        assert_eq!((failure(written), failure(added)), (None, None));
        assert_eq!(cluster.nodes[0].database.stats.unsettled_writes.get(), u64::from(failures == 20));
        if failures == 20 {
            cluster.advance(20 * SECOND);
        }
        assert_eq!(cluster.envelope(&address(&cluster)).unwrap().content.entries.len(), entries);
        // Count tombstones too, so that an entry that was written and deleted again does not pass.
        let index = cluster.definition("things").indexes[0].id.storage().clone();
        assert_eq!(cluster.state().items.keys().filter(|address| *address.table() == index).count(), entries);
    }
}

#[test]
fn request_that_overlaps_the_replacement_of_its_table_belongs_to_the_old_one() {
    for (operation, kind, expected) in
        [("UpdateItem", RequestKind::Write, None), ("GetItem", RequestKind::Get, Some(ErrorKind::ResourceNotFound))]
    {
        let cluster = warm_cluster();
        cluster.fail_next(kind, Fault::DelayRequest(5 * SECOND));
        let replace = async {
            cluster.sleep(SECOND).await;
            let node = &cluster.nodes[1];
            node.call("DeleteTable", json!({"TableName": "things"})).await.unwrap();
            node.call("CreateTable", super::create_table_request("things", ("pk", "S"), None)).await.unwrap();
        };
        let (result, ()) = cluster.run(join(cluster.nodes[0].call(operation, key_request("a")), replace));
        assert_eq!(failure(result), expected);
        assert_eq!(get(&cluster, "a"), Json::Null);
    }
}

#[test]
fn batch_write_retries_and_never_claims_that_nothing_happened() {
    use ErrorKind::{InsufficientStorage, InternalServerError, Throttling};
    use FailureCode::{DiskFull, NotApplied, Overloaded, TimedOut};
    for (failing, code, expected, applied) in [
        (1..9, Overloaded, None, 3),
        (0..9, NotApplied, None, 3),
        (0..usize::MAX, Overloaded, Some(Throttling), 0),
        (0..usize::MAX, DiskFull, Some(InsufficientStorage), 0),
        (0..usize::MAX, TimedOut, Some(InternalServerError), 0),
        (1..usize::MAX, TimedOut, Some(InternalServerError), 1),
        (1..usize::MAX, Overloaded, None, 1),
        (0..1, DiskFull, None, 2),
    ] {
        let cluster = cluster();
        on_write(&cluster, move |number, _| failing.contains(&number).then_some(Fault::Fail(code)));
        assert_eq!(failure(cluster.call("BatchWriteItem", batch_of_puts(3))), expected, "{code:?}");
        cluster.heal();
        cluster.advance(20 * SECOND);
        assert_eq!((0..3).filter(|name| !get(&cluster, name).is_null()).count(), applied, "{code:?}");
    }
}

#[test]
fn batch_that_fits_only_in_part_returns_the_rest_and_its_repeat_the_cause() {
    let cluster = cluster();
    on_write(&cluster, |number, _| (number > 0).then_some(Fault::Fail(FailureCode::DiskFull)));
    let rest = json!({"things": [{"PutRequest": {"Item": key(1)}}, {"PutRequest": {"Item": key(2)}}]});
    assert_eq!(cluster.call("BatchWriteItem", batch_of_puts(3)).unwrap()["UnprocessedItems"], rest);
    assert_eq!(failure(cluster.call("BatchWriteItem", batch_of_puts(3))), Some(ErrorKind::InsufficientStorage));
}

#[test]
fn unprocessed_put_if_absent_is_returned_as_such() {
    let cluster = cluster();
    on_write(&cluster, |number, _| (number > 0).then_some(Fault::Fail(FailureCode::DiskFull)));
    let puts = [0, 1].map(|name| json!({"QuoratePutIfAbsent": {"Item": key(name)}}));
    let response = cluster.call("BatchWriteItem", json!({"RequestItems": {"things": puts}})).unwrap();
    assert_eq!(response["UnprocessedItems"], json!({"things": [puts[1]]}));
}

/// A quota that counts the bytes that it admits.
#[derive(Default)]
struct Meter(AtomicU64);

impl StorageQuota for Meter {
    fn admit(&self, bytes: u64) -> Result<(), Error> {
        self.0.fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }
}

#[test]
fn write_that_is_repeated_after_a_conflict_counts_once_toward_the_quota() {
    let cluster = warm_cluster();
    cluster.fail_next(RequestKind::Write, Fault::DelayRequest(SECOND));
    let meter = Arc::new(Meter::default());
    let requester = TestRequester { storage_quota: Some(meter.clone()), ..ADMIN };
    let put = cluster.nodes[0].call_as(&requester, "PutItem", put_request(&sized_item("a", 10_000)));
    let (put, other) = cluster.run(join(put, cluster.nodes[1].call("UpdateItem", increment())));
    assert_eq!((failure(put), failure(other), count_writes(&cluster)), (None, None, 3));
    assert!((10_000..11_000).contains(&meter.0.load(Ordering::Relaxed)));
}

#[test]
fn index_entries_count_toward_the_quota_but_stream_records_do_not() {
    let cluster = warm_cluster();
    let admitted_kilobytes = |operation, request| {
        let meter = Arc::new(Meter::default());
        let requester = TestRequester { storage_quota: Some(meter.clone()), ..ADMIN };
        cluster.call_as(&requester, operation, request).unwrap();
        meter.0.load(Ordering::Relaxed) / 1_000
    };
    let put = |text: &str| {
        admitted_kilobytes("PutItem", put_request(&with(key("a"), &json!({"pad": {"S": text.repeat(2_000)}}))))
    };
    let update_table = |change| cluster.call("UpdateTable", with(json!({"TableName": "things"}), &change)).unwrap();
    update_table(create_index_request("things", "by-pad", ("pad", "S")));
    assert_eq!([put("x"), put("y")], [4, 0]);
    update_table(json!({"StreamSpecification": {"StreamEnabled": true, "StreamViewType": "NEW_AND_OLD_IMAGES"}}));
    assert_eq!([put("y"), put("z"), admitted_kilobytes("DeleteItem", key_request("a"))], [0, 0, 0]);
}

#[test]
fn batch_waits_for_a_slow_catalog_only_a_few_times() {
    let cluster = cluster();
    let names: Vec<_> = (0..25).map(|number| format!("table{number}")).collect();
    for name in &names {
        cluster.create_table(name, ("pk", "S"), None);
    }
    cluster.set_hook(|request| (request.table == DYNAMODB_CATALOG_TABLE).then_some(Fault::DelayReply(SECOND)));
    let in_each_table = |request: Json| names.iter().map(|name| (name, request.clone())).collect::<Json>();
    let absent: Vec<_> = (0..100).map(|number| key(number.to_string())).collect();
    for (operation, tables, catalog_reads) in [
        ("BatchGetItem", json!({"things": {"Keys": absent}}), 2),
        ("BatchGetItem", in_each_table(json!({"Keys": [key("a")]})), 4),
        // The leases take two rounds. They have ended by then, and so are renewed before and after the writes.
        ("BatchWriteItem", in_each_table(json!([{"PutRequest": {"Item": key("a")}}])), 4),
    ] {
        let started = cluster.elapsed();
        cluster.call(operation, json!({"RequestItems": tables})).unwrap();
        assert_eq!(cluster.elapsed().saturating_sub(started).as_secs(), catalog_reads, "{operation}");
    }
}

struct ResponseLimit(usize);

impl ResponseQuota for ResponseLimit {
    fn reserve(&self, bytes: usize) -> Result<(), Error> {
        if bytes <= self.0 { Ok(()) } else { Err(Error::new(ErrorKind::Throttling, "no memory")) }
    }
}

/// Returns a caller that may do everything, and whose responses may take this many bytes.
pub(super) fn limited_requester(bytes: usize) -> TestRequester {
    TestRequester { response_quota: Some(Arc::new(ResponseLimit(bytes))), ..ADMIN }
}

#[test]
fn request_without_memory_for_its_response_is_refused_and_changes_nothing() {
    let cluster = cluster();
    for name in ["a", "b"] {
        let item = with(key(name), &json!({"x": {"L": vec![json!({"N": "1e125"}); 10]}}));
        cluster.call("PutItem", put_request(&item)).unwrap();
    }
    let before = cluster.call("GetItem", key_request("a")).unwrap();
    let call = |bytes, operation, body| cluster.call_as(&limited_requester(bytes), operation, body);
    let old = json!({"ReturnValues": "ALL_OLD"});
    let batch = json!({"RequestItems": {"things": {"Keys": [key("a"), key("b")]}}});
    let query = json!({"KeyConditionExpression": "pk = :a", "ExpressionAttributeValues": {":a": key("a")["pk"]}});
    for (bytes, operation, request) in [
        (1_000, "UpdateItem", with(increment(), &json!({"ReturnValues": "ALL_NEW"}))),
        (1_000, "PutItem", with(put_request(&key("a")), &old)),
        (1_000, "DeleteItem", with(key_request("a"), &old)),
        (1_000, "PutItem", with(create_request(), &json!({"ReturnValuesOnConditionCheckFailure": "ALL_OLD"}))),
        (1_000, "GetItem", key_request("a")),
        (1_000, "BatchGetItem", batch.clone()),
        (1_000, "Query", with(query, &json!({"TableName": "things"}))),
        (10, "ListTables", json!({})),
        (2_000, "Scan", json!({"TableName": "things"})),
    ] {
        assert_eq!(failure(call(bytes, operation, request)), Some(ErrorKind::Throttling), "{operation}");
        assert_eq!(call(2_000, "GetItem", key_request("a")).unwrap(), before, "{operation}");
    }
    assert_eq!(call(2_000, "BatchGetItem", batch).unwrap()["UnprocessedKeys"]["things"]["Keys"], json!([key("b")]));
    call(1_000, "UpdateItem", increment()).unwrap();
}

#[test]
fn write_reads_its_item_only_if_its_guess_leads_to_no_write() {
    use RequestKind::{Get, Write};
    let cluster = warm_cluster();
    let run = |operation, request| {
        cluster.take_requests();
        let error = failure(cluster.call(operation, request));
        let requests = cluster.take_requests().into_iter().filter(|request| request.table != DYNAMODB_CATALOG_TABLE);
        (error, requests.map(|request| request.kind).collect::<Vec<_>>())
    };
    cluster.state().guesses = Some([].into());
    assert_eq!(run("UpdateItem", increment()), (None, vec![Write]));
    // From here on, the guess that the item is absent is outdated.
    assert_eq!(run("UpdateItem", increment()), (None, vec![Write, Write]));
    assert_eq!(counter(&get(&cluster, "a")), 2);
    assert_eq!(run("PutItem", create_request()), (Some(ErrorKind::ConditionalCheckFailed), vec![Write]));
    let if_present = with(increment(), &json!({"ConditionExpression": "attribute_exists(pk)"}));
    assert_eq!(run("UpdateItem", if_present), (None, vec![Get, Write]));
    assert_eq!(run("DeleteItem", key_request("a")), (None, vec![Get, Write]));
}

#[test]
fn scan_of_a_small_table_skips_the_empty_partitions() {
    let cluster = warm_cluster();
    cluster.state().finds_empty_partitions = true;
    for count in 0..20 {
        cluster.take_requests();
        let page = cluster.call("Scan", json!({"TableName": "things"})).unwrap();
        assert_eq!(page["Count"], count);
        let listings = cluster.take_requests().iter().filter(|request| request.kind == RequestKind::Scan).count();
        assert!(count > 2 || listings <= 7 + count, "{listings} listings for {count} items");
        cluster.call("PutItem", put_request(&key(count.to_string()))).unwrap();
    }
}
