//! `TransactWriteItems` and `TransactGetItems`.

use std::cell::Cell;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join, join_all, select};
use quorate_model::item_store::ItemStore as _;
use quorate_protocol::access::AccessLevel;
use quorate_protocol::types::{Address, DYNAMODB_CATALOG_TABLE, DYNAMODB_TRANSACTIONS_TABLE, PartitionId};
use quorate_protocol::wire::FailureCode;
use serde_json::{Value as Json, json};

use super::write_path::limited_requester;
use super::{ADMIN, Fault, RequestKind, StoreRequest, TestCluster, TestRequester, create_index_request, failure, with};
use crate::envelope::Envelope;
use crate::transactions::Recovery;
use crate::{Error, ErrorKind};

const WRITE: &str = "TransactWriteItems";
const OUTAGE: Fault = Fault::Fail(FailureCode::NotApplied);

/// Returns a cluster with the tables `even` and `odd`, which hold the accounts of such numbers.
fn bank() -> TestCluster {
    let cluster = TestCluster::new();
    for table in ["even", "odd"] {
        cluster.create_table(table, ("id", "S"), None);
    }
    cluster
}

fn key(account: usize) -> Json {
    json!({"TableName": (["even", "odd"][account % 2]), "Key": {"id": {"S": account.to_string()}}})
}

fn add(account: usize, amount: i64) -> Json {
    let values = json!({":n": {"N": amount.to_string()}});
    with(key(account), &json!({"UpdateExpression": "ADD balance :n", "ExpressionAttributeValues": values}))
}

fn put(account: usize, bytes: usize) -> Json {
    let item = with(key(account)["Key"].clone(), &json!({"data": {"S": "x".repeat(bytes)}}));
    json!({"Put": {"TableName": key(account)["TableName"], "Item": item}})
}

fn check(account: usize, condition: &str) -> Json {
    let parameters = json!({"ConditionExpression": condition, "ReturnValuesOnConditionCheckFailure": "ALL_OLD"});
    json!({"ConditionCheck": with(key(account), &parameters)})
}

fn actions(actions: impl IntoIterator<Item = Json>) -> Json {
    json!({"TransactItems": actions.into_iter().collect::<Vec<_>>()})
}

fn transfer(from: usize, to: usize) -> Json {
    actions([json!({"Update": add(from, -1)}), json!({"Update": add(to, 1)})])
}

fn transfer_with_token() -> Json {
    with(transfer(0, 1), &json!({"ClientRequestToken": "token"}))
}

fn gets(count: usize) -> Json {
    actions((0..count).map(|account| json!({"Get": key(account)})))
}

fn balance(response: &Json) -> i64 {
    response["Item"]["balance"]["N"].as_str().map_or(0, |number| number.parse().unwrap())
}

fn codes(error: &Error) -> Vec<&str> {
    error.reasons.iter().map(|reason| reason.code).collect()
}

fn is_record(request: &StoreRequest) -> bool {
    request.table == DYNAMODB_TRANSACTIONS_TABLE
}

impl TestCluster {
    /// Reads the accounts 0 and 1 through the second node.
    fn balances(&self) -> [i64; 2] {
        [0, 1].map(|account| balance(&self.call_at(1, "GetItem", key(account)).unwrap()))
    }

    fn values_where(&self, is_wanted: impl Fn(&Address) -> bool) -> Vec<bytes::Bytes> {
        let state = self.state();
        let addresses = state.items.keys().filter(|address| is_wanted(address));
        addresses.filter_map(|address| Some(state.get(address).versions.pop()?.value)).collect()
    }

    fn record_count(&self) -> usize {
        self.values_where(|address| address.table().as_str() == DYNAMODB_TRANSACTIONS_TABLE).len()
    }

    /// Returns the number of requests of this kind for records since the last call.
    fn take_record_requests(&self, kind: RequestKind) -> usize {
        self.take_requests().iter().filter(|request| request.kind == kind && is_record(request)).count()
    }

    fn intent_count(&self) -> usize {
        let values = self.values_where(|address| address.table().dynamodb_id().is_some());
        values.iter().filter(|value| Envelope::decode(value).is_ok_and(|envelope| envelope.pending.is_some())).count()
    }

    /// Applies `fault` to the first node's write with this number, and `then` to all its later writes. A transfer
    /// writes its record (0), two intents, the commit (3), two items and the record again (6).
    fn fail_write(&self, number: usize, fault: Fault, then: Option<Fault>) {
        let mut numbers = 0..;
        self.set_hook(move |request| {
            let current = (request.node == 0 && request.kind == RequestKind::Write).then(|| numbers.next())??;
            if current == number { Some(fault) } else { then.filter(|_| current > number) }
        });
    }

    /// Refuses every later write of a value, as a node with a full disk does.
    fn fill_disks(&self) {
        self.set_hook(|request| (request.value_bytes > 0).then_some(Fault::Fail(FailureCode::DiskFull)));
    }

    /// Gives each later request a random delay, which is longer for writes than for reads.
    fn vary_latency(&self) {
        let mut random = 1_u64;
        self.set_hook(move |request| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let micros = (random >> 54) * if request.kind == RequestKind::Write { 4 } else { 1 };
            Some(Fault::DelayRequest(Duration::from_micros(micros)))
        });
    }

    /// Runs a pass of the recovery on the third node, once all commits are old enough.
    fn recover(&self) -> Result<u64, Error> {
        self.advance(Duration::from_secs(6));
        let node = &self.nodes[2];
        let partitions: Vec<_> = (0..16).map(PartitionId::new).collect();
        self.run(Recovery::default().run_round(&node.database, &node.store, &partitions))
    }
}

#[test]
fn all_kinds_of_actions_apply_across_tables() {
    let cluster = bank();
    cluster.call(WRITE, actions([put(2, 1), put(3, 1)])).unwrap();
    let all = [put(0, 1500), json!({"Update": add(1, 5)}), json!({"Delete": key(2)}), check(3, "attribute_exists(id)")];
    let response = cluster.call(WRITE, with(actions(all), &json!({"ReturnConsumedCapacity": "TOTAL"}))).unwrap();
    let capacity = |table, kind: &str, units| json!({"TableName": table, "CapacityUnits": units, kind: units});
    let expected = [capacity("even", "WriteCapacityUnits", 6.0), capacity("odd", "WriteCapacityUnits", 4.0)];
    assert_eq!(response, json!({"ConsumedCapacity": expected}));
    assert_eq!(cluster.intent_count(), 0);

    let projected = |account| json!({"Get": with(key(account), &json!({"ProjectionExpression": "balance"}))});
    let request = actions([json!({"Get": key(3)}), json!({"Get": key(2)}), projected(1), projected(0)]);
    let response = cluster.call("TransactGetItems", with(request, &json!({"ReturnConsumedCapacity": "TOTAL"})));
    let expected = json!({
        "Responses": [{"Item": put(3, 1)["Put"]["Item"]}, {}, {"Item": {"balance": {"N": "5"}}}, {}],
        "ConsumedCapacity": [capacity("odd", "ReadCapacityUnits", 4.0), capacity("even", "ReadCapacityUnits", 4.0)],
    });
    assert_eq!(response.unwrap(), expected);
    assert_eq!(cluster.record_count(), 0);
    assert_eq!(cluster.nodes[0].database.stats.transactions_committed.get(), 2);
}

#[test]
fn transaction_of_n_items_costs_n_gets_and_2n_plus_3_writes() {
    let cluster = bank();
    let count = |kind| {
        let requests = cluster.state().requests.clone();
        requests.iter().filter(|request| request.kind == kind && !request.table.ends_with(b"catalog.cas")).count()
    };
    for n in [1, 100] {
        cluster.take_requests();
        let request = with(actions((0..n).map(|id| put(id, n))), &json!({"ClientRequestToken": n.to_string()}));
        cluster.call(WRITE, request).unwrap();
        cluster.advance(Duration::from_secs(1));
        assert_eq!([count(RequestKind::Get), count(RequestKind::Write)], [n, 2 * n + 3]);
        cluster.take_requests();
        cluster.call("TransactGetItems", gets(n)).unwrap();
        assert_eq!([count(RequestKind::Get), count(RequestKind::Write)], [2 * n, 0]);
    }
    cluster.call(WRITE, actions([put(0, 20_000)])).unwrap();
    cluster.take_requests();
    cluster.call(WRITE, actions([json!({"Delete": key(0)})])).unwrap();
    assert_eq!(count(RequestKind::Get), 2, "a large envelope is not kept in memory");
}

#[test]
fn cancellation_has_a_reason_for_each_action_and_leaves_nothing() {
    let cluster = bank();
    cluster.call(WRITE, actions([put(1, 1), put(2, 1)])).unwrap();
    let invalid = with(add(2, 1), &json!({"UpdateExpression": "SET a = absent + :n"}));
    let request = actions([put(0, 1), check(1, "attribute_not_exists(id)"), json!({"Update": invalid})]);
    let error = cluster.call(WRITE, request).unwrap_err();
    let item = &put(1, 1)["Put"]["Item"];
    let message = "The provided expression refers to an attribute that does not exist in the item";
    let expected = json!({
        "__type": "com.amazonaws.dynamodb.v20120810#TransactionCanceledException",
        "Message": "Transaction cancelled, please refer cancellation reasons for specific reasons \
                    [None, ConditionalCheckFailed, ValidationError]",
        "CancellationReasons": [
            {"Code": "None"},
            {"Code": "ConditionalCheckFailed", "Message": "The conditional request failed", "Item": item},
            {"Code": "ValidationError", "Message": message},
        ],
    });
    assert_eq!(serde_json::from_slice::<Json>(&error.to_json()).unwrap(), expected);
    assert_eq!([cluster.intent_count(), cluster.record_count()], [0, 0]);
    assert_eq!(cluster.call("GetItem", key(0)).unwrap(), json!({}));
    assert_eq!(cluster.nodes[0].database.stats.transactions_canceled.get(), 1);
}

#[test]
fn invalid_or_forbidden_request_writes_nothing() {
    let cluster = bank();
    let second = |action| actions([put(0, 1), action]);
    let keyed = |id| second(json!({"Delete": with(key(1), &json!({"Key": id}))}));
    let item = |item| second(json!({"Put": {"TableName": "odd", "Item": item}}));
    let token = |token: String| with(transfer(0, 1), &json!({"ClientRequestToken": token}));
    let mismatch = "reasons [None, ValidationError]";
    let cases = [
        (WRITE, actions([]), "Value '[]' at 'transactItems' failed to satisfy constraint"),
        (WRITE, actions((0..101).map(|id| put(id, 1))), "less than or equal to 100"),
        (WRITE, actions((0..11).map(|id| put(id, 400_000))), "cannot exceed 4MB"),
        (WRITE, second(check(0, "attribute_exists(id)")), "multiple operations on one item"),
        (WRITE, second(json!({})), "can only contain one of"),
        (WRITE, second(with(put(1, 1), &json!({"Delete": key(3)}))), "can only contain one of"),
        (WRITE, second(json!({"Update": key(1)})), "transactItems.2.member.update.updateExpression"),
        (WRITE, second(json!({"ConditionCheck": key(1)})), "conditionCheck.conditionExpression"),
        (WRITE, second(json!({"Delete": with(key(1), &json!({"ReturnValues": "ALL_OLD"}))})), "not supported"),
        (WRITE, second(json!({"Delete": with(key(1), &json!({"TableName": "absent"}))})), "resource not found"),
        (WRITE, second(check(1, "a =")), "Invalid ConditionExpression"),
        (WRITE, keyed(json!({"id": {"S": ""}})), "cannot contain an empty string"),
        (WRITE, keyed(json!({})), mismatch),
        (WRITE, item(json!({"id": {"N": "1"}})), mismatch),
        (WRITE, item(json!({"a": {"N": "1"}})), mismatch),
        (WRITE, token(String::new()), "at 'clientRequestToken'"),
        (WRITE, token("t".repeat(37)), "less than or equal to 36"),
        ("TransactGetItems", gets(0), "greater than or equal to 1"),
        ("TransactGetItems", gets(101), "less than or equal to 100"),
        ("TransactGetItems", actions([0, 0].map(|id| json!({"Get": key(id)}))), "multiple operations on one item"),
        ("TransactGetItems", actions([json!({"Get": {"TableName": "odd", "Key": {}}})]), "[ValidationError]"),
        (WRITE, actions([0, 1].map(|_| json!({"Put": {"TableName": "odd", "Item": {}}}))), "[ValidationError, None]"),
    ];
    cluster.take_requests();
    for (operation, request, expected) in cases {
        let error = cluster.call(operation, request).unwrap_err();
        assert!(error.message.contains(expected), "{expected}: {error}");
    }
    assert!(cluster.take_requests().iter().all(|request| request.kind == RequestKind::Get));
    for (prefix, level, operation, request) in [
        ("even", AccessLevel::Admin, WRITE, second(check(1, "attribute_exists(id)"))),
        ("even", AccessLevel::Admin, "TransactGetItems", gets(2)),
        ("", AccessLevel::Read, WRITE, actions([check(1, "attribute_exists(id)")])),
    ] {
        let result = cluster.call_as(&TestRequester { prefix, level, ..ADMIN }, operation, request);
        assert_eq!(result.unwrap_err().kind, ErrorKind::AccessDenied);
    }
    assert!(cluster.take_requests().is_empty());
}

#[test]
fn indexes_have_their_capacity_item_collections_and_cancellation_reasons() {
    let cluster = bank();
    let mut table = super::create_table_request("indexed", ("id", "S"), Some(("n", "N")));
    let attribute = "Missing the key";
    let definition = json!({"AttributeName": attribute, "AttributeType": "S"});
    table["AttributeDefinitions"].as_array_mut().unwrap().push(definition);
    table["LocalSecondaryIndexes"] = json!([{
        "IndexName": "local",
        "KeySchema": [table["KeySchema"][0], {"AttributeName": attribute, "KeyType": "RANGE"}],
        "Projection": {"ProjectionType": "ALL"},
    }]);
    cluster.call("CreateTable", table).unwrap();
    let indexed = |n: &str, value: Json| {
        let item = json!({"id": {"S": "a"}, "n": {"N": n}, attribute: value});
        json!({"Put": {"TableName": "indexed", "Item": item}})
    };
    let unchanged = json!({"TableName": "indexed", "Key": {"id": {"S": "b"}, "n": {"N": "1"}}});
    let unchanged =
        json!({"ConditionCheck": with(unchanged, &json!({"ConditionExpression": "attribute_not_exists(n)"}))});
    let request = actions([indexed("1", json!({"S": "x"})), indexed("2", json!({"S": "y"})), unchanged, put(0, 1)]);
    let options = json!({"ReturnConsumedCapacity": "INDEXES", "ReturnItemCollectionMetrics": "SIZE"});
    let response = cluster.call(WRITE, with(request, &options)).unwrap();
    let collection = json!({"ItemCollectionKey": {"id": {"S": "a"}}, "SizeEstimateRangeGB": [0.0, 1.0]});
    assert_eq!(response["ItemCollectionMetrics"], json!({"indexed": [collection]}));
    let consumed = &response["ConsumedCapacity"][0];
    let shares = [consumed, &consumed["Table"], &consumed["LocalSecondaryIndexes"]["local"]];
    assert_eq!(shares.map(|share| share["CapacityUnits"].to_string()), ["8.0", "6.0", "2.0"]);

    // The message of the second error repeats the name of the attribute, which must not affect its kind.
    for (value, kind) in
        [(json!({"N": "1"}), ErrorKind::TransactionCanceled), (json!({"S": ""}), ErrorKind::Validation)]
    {
        assert_eq!(cluster.call(WRITE, actions([indexed("3", value)])).unwrap_err().kind, kind);
    }
}

#[test]
fn stored_items_count_toward_4_mb_and_the_memory_of_the_response() {
    let cluster = bank();
    for account in 0..11 {
        cluster.call(WRITE, actions([put(account, 400_000)])).unwrap();
    }
    let failing = |count| actions((0..count).map(|id| check(id, "attribute_not_exists(id)")));
    let updates = actions((0..11).map(|id| json!({"Update": add(id, 1)})));
    for (operation, request) in [(WRITE, updates), (WRITE, failing(11)), ("TransactGetItems", gets(11))] {
        assert!(cluster.call(operation, request).unwrap_err().message.contains("cannot exceed 4MB"));
    }
    for (operation, request) in [(WRITE, failing(2)), ("TransactGetItems", gets(2))] {
        let result = cluster.call_as(&limited_requester(500_000), operation, request);
        assert_eq!(result.unwrap_err().kind, ErrorKind::Throttling);
    }
    cluster.advance(Duration::from_secs(1));
    assert_eq!([cluster.intent_count(), cluster.record_count()], [0, 0]);
    assert_eq!(cluster.balances(), [0, 0]);
}

#[test]
fn overload_of_one_item_is_a_reason_only_next_to_other_failures() {
    let cluster = bank();
    let odd = cluster.definition("odd").storage().as_bytes().clone();
    cluster.set_hook(move |request| (request.table == odd).then_some(Fault::Fail(FailureCode::Overloaded)));
    assert_eq!(cluster.call(WRITE, transfer(0, 1)).unwrap_err().kind, ErrorKind::Throttling);
    let error = cluster.call(WRITE, actions([check(0, "attribute_exists(id)"), put(1, 1)])).unwrap_err();
    assert_eq!(codes(&error), ["ConditionalCheckFailed", "ThrottlingError"]);
}

#[test]
fn one_principal_cannot_use_up_the_transactions_of_a_node() {
    let cluster = bank();
    let node = &cluster.nodes[0];
    // Each transaction waits for its record, and then fails.
    cluster.fail_if(OUTAGE, is_record);
    let large = actions((0..100).map(|id| json!({"Delete": key(2 * id)})));
    let other = TestRequester { prefix: "even", level: AccessLevel::Write, ..ADMIN };
    for _ in 0..2 {
        cluster.call("GetItem", key(0)).unwrap();
        let flood = join_all((0..170).map(|_| node.call(WRITE, large.clone())));
        let (flood, other) = cluster.run(join(flood, node.call_as(&other, WRITE, large.clone())));
        let admitted = flood.into_iter().filter(|result| result.as_ref().unwrap_err().kind != ErrorKind::Throttling);
        assert!((81..=82).contains(&admitted.count()));
        assert_eq!(other.unwrap_err().kind, ErrorKind::ServiceUnavailable);
    }
}

#[test]
fn token_applies_once_for_each_principal_and_only_to_the_same_parameters() {
    let cluster = bank();
    let request =
        |action| with(actions([action]), &json!({"ClientRequestToken": "t", "ReturnConsumedCapacity": "TOTAL"}));
    let guarded = with(add(0, 1), &json!({"ConditionExpression": "attribute_exists(id)"}));
    let update = request(json!({"Update": guarded}));
    assert_eq!(cluster.call(WRITE, update.clone()).unwrap_err().kind, ErrorKind::TransactionCanceled);
    cluster.call("UpdateItem", add(0, 10)).unwrap();
    assert_eq!(cluster.call(WRITE, update.clone()).unwrap()["ConsumedCapacity"][0]["WriteCapacityUnits"], 2.0);

    let reordered = br#"{"TransactItems": [{"Update": {"UpdateExpression": "ADD balance :n", "TableName": "even",
        "Key": {"id": {"S": "\u0030"}}, "ExpressionAttributeValues": {":n": {"N": "1.0"}},
        "ConditionExpression": "attribute_exists(id)"}}],
        "ReturnConsumedCapacity": "TOTAL", "ClientRequestToken": "t"}"#;
    let response =
        cluster.run(cluster.nodes[1].session(&super::ADMIN).call(crate::Operation::TransactWriteItems, reordered));
    let response: Json = serde_json::from_slice(&response.unwrap()).unwrap();
    assert_eq!(response["ConsumedCapacity"][0]["ReadCapacityUnits"], 2.0);
    for change in [
        json!({"TableName": "odd"}),
        json!({"Key": key(2)["Key"]}),
        json!({"ConditionExpression": null}),
        json!({"UpdateExpression": "ADD cash :n"}),
        json!({"ExpressionAttributeValues": {":n": {"N": "2"}}}),
        json!({"ReturnValuesOnConditionCheckFailure": "ALL_OLD"}),
    ] {
        let error = cluster.call(WRITE, request(json!({"Update": with(guarded.clone(), &change)}))).unwrap_err();
        assert_eq!(error.kind, ErrorKind::IdempotentParameterMismatch);
    }
    assert_eq!(cluster.balances(), [11, 0]);
    let other = TestRequester { prefix: "even", level: AccessLevel::Write, ..ADMIN };
    cluster.call_as(&other, WRITE, update).unwrap();
    assert_eq!(cluster.balances(), [12, 0]);
}

#[test]
fn records_expire_after_5_seconds_never_and_10_minutes() {
    for (crash, expected) in [(3, Some(5)), (4, None), (7, Some(600))] {
        let cluster = bank();
        cluster.fail_write(crash, OUTAGE, Some(OUTAGE));
        let started = cluster.nodes[0].store.now().as_millis();
        drop(cluster.call(WRITE, transfer_with_token()));
        cluster.advance(Duration::from_secs(1));
        let state = cluster.state();
        let address =
            state.items.keys().find(|address| address.table().as_str() == DYNAMODB_TRANSACTIONS_TABLE).unwrap();
        let expiry = state.get(address).versions[0].lifetime.expires_at.time();
        assert_eq!(expiry.map(|time| (time.as_millis() - started) / 1_000), expected);
    }
}

/// The test store never expires a record, as if the clock of its coordinator were far ahead.
#[test]
fn crash_after_any_write_is_atomic_and_blocks_an_item_for_under_6_seconds() {
    for crash in 0..=6 {
        let cluster = bank();
        cluster.fail_write(crash, Fault::LoseReply, Some(OUTAGE));
        let result = cluster.call(WRITE, transfer(0, 1));
        let moved = i64::from(crash >= 3);
        assert!(result.is_err() || crash >= 5, "{crash}");
        assert!(
            moved == 0 || result.is_ok() || result.is_err_and(|error| error.kind == ErrorKind::InternalServerError)
        );
        let started = cluster.elapsed();
        assert_eq!(cluster.balances(), [-moved, moved], "{crash}");
        let snapshot = cluster.call_at(1, "TransactGetItems", gets(2)).unwrap();
        assert_eq!([0, 1].map(|index| balance(&snapshot["Responses"][index])), [-moved, moved], "{crash}");
        for account in [0, 1] {
            cluster.call_at(1, "UpdateItem", add(account, 10)).unwrap();
        }
        assert!(cluster.elapsed() < started + Duration::from_secs(6), "{crash}");
        assert_eq!(cluster.balances(), [10 - moved, 10 + moved], "{crash}");
    }
}

#[test]
fn repeat_after_a_crash_at_any_write_applies_once_and_installs_everything() {
    for crash in 0..=6 {
        let cluster = bank();
        cluster.fail_write(crash, Fault::LoseReply, Some(OUTAGE));
        drop(cluster.call(WRITE, transfer_with_token()));
        let repeat = || cluster.call_at(1, WRITE, transfer_with_token());
        if crash < 3 {
            assert_eq!(repeat().unwrap_err().kind, ErrorKind::TransactionInProgress);
            cluster.advance(Duration::from_secs(5));
        }
        repeat().unwrap();
        assert_eq!(cluster.intent_count(), 0, "{crash}");
        assert_eq!(cluster.balances(), [-1, 1], "{crash}");
    }
}

#[test]
fn repeat_of_a_committed_transaction_never_claims_that_it_was_not_applied() {
    let stall: fn(&TestCluster) = |cluster| {
        cluster.fail_if(Fault::TimeOut(Duration::from_secs(4)), |request| request.table.starts_with(b"quorate.ddb."));
    };
    let lose_replies: fn(&TestCluster) = |cluster| cluster.fail_if(Fault::LoseReply, is_record);
    for (crash, setback, expected) in [
        (4, stall, Some(ErrorKind::InternalServerError)),
        (4, lose_replies, Some(ErrorKind::InternalServerError)),
        (4, TestCluster::fill_disks, Some(ErrorKind::InternalServerError)),
        (7, TestCluster::fill_disks, None),
    ] {
        let cluster = bank();
        cluster.fail_write(crash, Fault::LoseReply, Some(OUTAGE));
        drop(cluster.call(WRITE, transfer_with_token()));
        cluster.advance(Duration::from_secs(1));
        setback(&cluster);
        let result = cluster.call_at(1, WRITE, transfer_with_token());
        assert_eq!(failure(result), expected, "{crash}");
    }
    let cluster = bank();
    cluster.fill_disks();
    assert_eq!(cluster.call(WRITE, transfer_with_token()).unwrap_err().kind, ErrorKind::InsufficientStorage);
}

#[test]
fn repeat_succeeds_although_a_newer_index_rejects_its_put() {
    for (kind, bytes, refusal) in [("N", 1, ErrorKind::TransactionCanceled), ("S", 0, ErrorKind::Validation)] {
        let cluster = bank();
        let send =
            |token: &str| cluster.call(WRITE, with(actions([put(0, bytes)]), &json!({"ClientRequestToken": token})));
        send("first").unwrap();
        cluster.call("UpdateTable", create_index_request("even", "index", ("data", kind))).unwrap();
        cluster.advance(Duration::from_secs(1));
        send("first").unwrap();
        assert_eq!(send("second").unwrap_err().kind, refusal);
    }
}

#[test]
fn single_fault_at_any_write_gets_a_definite_answer() {
    let late = Fault::ApplyLate(Duration::from_millis(500));
    for (number, fault) in (0..=6).flat_map(|number| [Fault::LoseReply, late, OUTAGE].map(|fault| (number, fault))) {
        let cluster = bank();
        cluster.fail_write(number, fault, None);
        let result = cluster.call(WRITE, transfer_with_token());
        let moved = i64::from(result.is_ok());
        assert!(result.err().is_none_or(|error| error.kind == ErrorKind::ServiceUnavailable), "{number} {fault:?}");
        assert!(moved == 1 || number <= 3 && fault != Fault::LoseReply, "{number} {fault:?}");
        cluster.advance(Duration::from_secs(1));
        assert_eq!(cluster.intent_count(), 0, "{number} {fault:?}");
        assert_eq!(cluster.balances(), [-moved, moved], "{number} {fault:?}");
        cluster.call(WRITE, transfer_with_token()).unwrap();
        assert_eq!(cluster.balances(), [-1, 1], "{number} {fault:?}");
    }
}

#[test]
fn items_of_an_unfinished_transaction_can_be_deleted_on_a_full_disk() {
    for (crash, expected) in [(3, 10), (4, 9)] {
        let cluster = bank();
        cluster.call("UpdateItem", add(0, 10)).unwrap();
        cluster.fail_write(crash, OUTAGE, Some(OUTAGE));
        cluster.call(WRITE, transfer(0, 1)).unwrap_err();
        cluster.fill_disks();
        assert_eq!(cluster.call("UpdateItem", add(0, 1)).unwrap_err().kind, ErrorKind::InsufficientStorage);
        let unchanged = cluster.call("UpdateItem", add(0, 0));
        assert_eq!(unchanged.is_ok(), expected == 10, "only a stored image answers a write that changes nothing");
        let deleted = cluster.call("DeleteItem", with(key(0), &json!({"ReturnValues": "ALL_OLD"}))).unwrap();
        assert_eq!(deleted["Attributes"]["balance"]["N"], expected.to_string());
        cluster.heal();
        cluster.recover().unwrap();
        assert_eq!(cluster.balances(), [0, 10 - expected]);
    }
}

#[test]
fn disconnect_at_any_time_finishes_or_aborts_at_once() {
    let mut outcomes = std::collections::BTreeSet::new();
    for millis in 0..16 {
        let cluster = bank();
        let call = Box::pin(cluster.nodes[0].call(WRITE, transfer(0, 1)));
        drop(cluster.run(select(call, Box::pin(cluster.sleep(Duration::from_millis(millis))))));
        cluster.advance(Duration::from_millis(20));
        assert_eq!([cluster.intent_count(), cluster.record_count()], [0, 0], "{millis}");
        outcomes.insert(cluster.balances());
    }
    assert_eq!(outcomes, [[-1, 1], [0, 0]].into());
}

#[test]
fn slow_commit_fails_once_another_node_has_aborted_it() {
    let cluster = bank();
    cluster.fail_write(3, Fault::DelayRequest(Duration::from_secs(6)), None);
    let others = async {
        cluster.sleep(Duration::from_millis(100)).await;
        let error = cluster.nodes[1].call(WRITE, transfer(2, 1)).await.unwrap_err();
        assert_eq!(codes(&error), ["None", "TransactionConflict"]);
        cluster.nodes[1].call("UpdateItem", add(1, 10)).await.unwrap();
    };
    let (result, ()) = cluster.run(join(cluster.nodes[0].call(WRITE, transfer(0, 1)), others));
    assert_eq!(result.unwrap_err().kind, ErrorKind::ServiceUnavailable);
    assert_eq!(cluster.balances(), [0, 10]);
    assert_eq!(cluster.nodes[1].database.stats.transactions_conflicted.get(), 1);
}

#[test]
fn retry_after_a_conflict_replaces_its_own_record_whose_abort_has_failed() {
    let cluster = bank();
    let mut numbers = [0.., 0.., 0..];
    cluster.set_hook(move |request| {
        let number =
            (is_record(request) && request.kind == RequestKind::Write).then(|| numbers[request.node].next())?;
        [OUTAGE, Fault::DelayRequest(Duration::from_millis(200))]
            .get(request.node)
            .copied()
            .filter(|_| number == Some(1))
    });
    let second = cluster.after(Duration::from_millis(100), cluster.nodes[0].call(WRITE, transfer_with_token()));
    let results = cluster.run(join(cluster.nodes[1].call(WRITE, transfer(0, 1)), second));
    assert_eq!(results, (Ok(json!({})), Ok(json!({}))));
    assert_eq!(cluster.balances(), [-2, 2]);
}

#[test]
fn condition_check_holds_its_item_until_the_commit() {
    let cluster = bank();
    cluster.fail_write(3, Fault::DelayRequest(Duration::from_secs(1)), None);
    let request = actions([check(0, "attribute_not_exists(id)"), json!({"Update": add(1, 1)})]);
    let other = async {
        cluster.sleep(Duration::from_millis(100)).await;
        cluster.nodes[1].call("UpdateItem", add(0, 1)).await.unwrap();
        balance(&cluster.nodes[1].call("GetItem", key(1)).await.unwrap())
    };
    assert_eq!(cluster.run(join(cluster.nodes[0].call(WRITE, request), other)), (Ok(json!({})), 1));
}

#[test]
fn change_of_a_table_before_the_commit_repeats_or_fails_the_attempt() {
    let index = create_index_request("odd", "index", ("balance", "N"));
    for (operation, change, record_writes, moved) in [
        ("UpdateTable", json!({"DeletionProtectionEnabled": true}), 3, 1),
        ("UpdateTable", index, 5, 1),
        ("DeleteTable", json!({}), 2, 0),
    ] {
        let cluster = bank();
        cluster.fail_write(1, Fault::DelayRequest(Duration::from_secs(1)), None);
        let change = cluster.nodes[1].call(operation, with(change, &json!({"TableName": "odd"})));
        let change = cluster.after(Duration::from_millis(100), change);
        let (result, changed) = cluster.run(join(cluster.nodes[0].call(WRITE, transfer(0, 1)), change));
        changed.unwrap();
        assert_eq!(failure(result), (moved == 0).then_some(ErrorKind::ResourceNotFound));
        assert_eq!(balance(&cluster.call("GetItem", key(0)).unwrap()), -moved);
        assert_eq!(cluster.take_record_requests(RequestKind::Write), record_writes);
    }
}

#[test]
fn recovery_ends_a_committed_record_whatever_became_of_its_items() {
    let setbacks: [fn(&TestCluster); 5] = [
        |_| {},
        |cluster| drop(cluster.call_at(1, "DeleteTable", json!({"TableName": "odd"})).unwrap()),
        |cluster| {
            cluster.call_at(1, "DeleteTable", json!({"TableName": "odd"})).unwrap();
            cluster.call_at(1, "CreateTable", super::create_table_request("odd", ("id", "S"), None)).unwrap();
        },
        |cluster| {
            let table = cluster.definition("odd").storage().as_bytes().clone();
            cluster.state().put(Address::new(table, "1".into(), "".into()).unwrap(), "corrupt");
        },
        |cluster| {
            cluster.fail_all(RequestKind::Write, Fault::Fail(FailureCode::DiskFull));
            assert_eq!(cluster.recover().unwrap_err().kind, ErrorKind::InsufficientStorage);
            assert_eq!(cluster.balances(), [-1, 1]);
            cluster.heal();
        },
    ];
    for setback in setbacks {
        let cluster = bank();
        cluster.fail_write(4, OUTAGE, Some(OUTAGE));
        assert_eq!(cluster.call(WRITE, transfer(0, 1)).unwrap_err().kind, ErrorKind::InternalServerError);
        setback(&cluster);
        assert_eq!(cluster.recover(), Ok(1));
        assert_eq!(cluster.record_count(), 0);
        assert_eq!(balance(&cluster.call("GetItem", key(0)).unwrap()), -1);
        assert_eq!(cluster.nodes[2].database.stats.transactions_recovered.get(), 1);
    }
}

#[test]
fn recovery_reads_the_definition_of_a_deleted_table_once() {
    let cluster = bank();
    // The installs follow the record, twenty intents and the commit.
    cluster.fail_write(22, OUTAGE, Some(OUTAGE));
    cluster.call(WRITE, actions((0..20).map(|account| json!({"Update": add(account, 1)})))).unwrap_err();
    cluster.call_at(1, "DeleteTable", json!({"TableName": "odd"})).unwrap();
    cluster.take_requests();
    assert_eq!(cluster.recover(), Ok(1));
    let requests = cluster.take_requests();
    let reads = requests.iter().filter(|request| request.node == 2 && request.table == DYNAMODB_CATALOG_TABLE);
    assert_eq!(reads.count(), 2);
}

/// Each read of the catalog outlasts the lease that it gives.
#[test]
fn snapshot_reads_each_definition_once_before_and_once_after_its_items() {
    let cluster = bank();
    cluster.fail_if(Fault::DelayReply(Duration::from_secs(1)), |request| request.table == DYNAMODB_CATALOG_TABLE);
    cluster.take_requests();
    cluster.call_at(1, "TransactGetItems", gets(20)).unwrap();
    assert_eq!(cluster.take_requests().iter().filter(|request| request.table == DYNAMODB_CATALOG_TABLE).count(), 4);
}

#[test]
fn recovery_passes_finished_records_slowly_and_without_messages() {
    let cluster = bank();
    cluster.call(WRITE, transfer_with_token()).unwrap();
    cluster.advance(Duration::from_secs(1));
    let done = cluster.values_where(|address| address.table().as_str() == DYNAMODB_TRANSACTIONS_TABLE).remove(0);
    for number in 0..600_u32 {
        // One key puts all records into one partition, which then takes several pages.
        let address = Address::new(DYNAMODB_TRANSACTIONS_TABLE.into(), "k".into(), number.to_string().into());
        cluster.state().put(address.unwrap(), done.clone());
    }
    cluster.take_requests();
    let node = &cluster.nodes[2];
    let partitions: Vec<_> = (0..16).map(PartitionId::new).collect();
    let mut recovery = Recovery::default();
    for pages in [17, 0, 0, 0, 17] {
        assert_eq!(cluster.run(recovery.run_round(&node.database, &node.store, &partitions)), Ok(0));
        let kinds: Vec<_> = cluster.take_requests().iter().map(|request| request.kind).collect();
        assert_eq!(kinds, vec![RequestKind::LocalScan; pages]);
        cluster.advance(Duration::from_millis(900));
    }
}

#[test]
fn eight_clients_on_four_accounts_make_progress_and_snapshots_keep_the_sum() {
    let cluster = bank();
    cluster.vary_latency();
    let end = cluster.elapsed() + Duration::from_secs(4);
    let counts = [(); 4].map(|()| Cell::new(0));
    let [committed, conflicts, snapshots, failed_reads] = &counts;
    let count = |counter: &Cell<u32>| counter.set(counter.get() + 1);
    let cluster = &cluster;
    let writer = |client: usize| async move {
        let node = &cluster.nodes[client % 3];
        while cluster.elapsed() < end {
            let [from, step, ..] = node.store.random_id().to_le_bytes().map(usize::from);
            let result = node.call(WRITE, transfer(from % 4, (from + 1 + step % 3) % 4)).await;
            count(if result.is_ok() { committed } else { conflicts });
        }
    };
    let reader = async {
        while cluster.elapsed() < end {
            let result = cluster.nodes[0].call("TransactGetItems", gets(4)).await;
            count(if result.is_ok() { snapshots } else { failed_reads });
            if let Ok(response) = result {
                assert_eq!(response["Responses"].as_array().unwrap().iter().map(balance).sum::<i64>(), 0);
            }
        }
    };
    cluster.run(join(join_all((0..8).map(writer)), reader));
    let [committed, conflicts, snapshots, failed_reads] = counts.map(Cell::into_inner);
    let figures = format!("{committed} commits, {conflicts} conflicts, {snapshots} snapshots, {failed_reads} failures");
    assert!(committed >= 200 && conflicts * 50 <= committed, "{figures}");
    assert!(snapshots >= 200 && failed_reads * 20 <= snapshots, "{figures}");
}

#[test]
fn neither_single_writes_nor_transactions_starve_on_a_hot_item() {
    let mut figures = Vec::new();
    for (has_stream, transactions) in [(false, 1), (false, 11), (true, 1), (true, 11)] {
        let cluster = &bank();
        if has_stream {
            let stream = json!({"StreamEnabled": true, "StreamViewType": "KEYS_ONLY"});
            cluster.call("UpdateTable", json!({"TableName": "even", "StreamSpecification": stream})).unwrap();
        }
        cluster.vary_latency();
        let end = cluster.elapsed() + Duration::from_secs(8);
        let client = |client: usize| async move {
            let mut counts = [0, 0];
            while cluster.elapsed() < end {
                let (operation, request) =
                    if client < transactions { (WRITE, transfer(0, client + 1)) } else { ("UpdateItem", add(0, -1)) };
                counts[usize::from(cluster.nodes[client % 3].call(operation, request).await.is_err())] += 1;
            }
            counts
        };
        let counts = cluster.run(join_all((0..12).map(client)));
        assert_eq!(cluster.balances()[0], -counts.iter().map(|[applied, _]| applied).sum::<i64>());
        figures.push(counts);
    }
    assert!(figures.iter().flatten().all(|[applied, failed]| *applied >= 8 && *failed == 0), "{figures:?}");
}

#[test]
fn many_clients_on_four_accounts_need_few_more_requests_per_commit_than_one() {
    let requests_per_commit = |clients: usize| {
        let cluster = &bank();
        cluster.vary_latency();
        cluster.take_requests();
        let end = cluster.elapsed() + Duration::from_secs(3);
        let client = |client: usize| async move {
            let node = &cluster.nodes[client % 3];
            let mut commits = 0;
            while cluster.elapsed() < end {
                let [from, step, ..] = node.store.random_id().to_le_bytes().map(usize::from);
                node.call(WRITE, transfer(from % 4, (from + 1 + step % 3) % 4)).await.unwrap();
                commits += 1;
            }
            commits
        };
        let commits: usize = cluster.run(join_all((0..clients).map(client))).into_iter().sum();
        cluster.take_requests().len() / commits
    };
    let [alone, few, many] = [1, 6, 60].map(requests_per_commit);
    assert!(many <= 3 * alone && many <= few + alone / 2, "{alone}, {few} and {many} requests per commit");
}

#[test]
fn writers_that_wait_for_a_slow_transaction_share_few_requests() {
    let requests_while_held = |can_wait: bool| {
        let cluster = bank();
        let mut numbers = 0..;
        cluster.set_hook(move |request| match request.kind {
            RequestKind::Wait if !can_wait => Some(Fault::Fail(FailureCode::Unsupported)),
            RequestKind::Write if request.node == 0 && numbers.next() == Some(3) => {
                Some(Fault::DelayRequest(Duration::from_secs(1)))
            }
            _ => None,
        });
        let node = &cluster.nodes[1];
        let writer = |writer: u64| {
            let call = if writer < 10 { node.call(WRITE, transfer(0, 1)) } else { node.call("UpdateItem", add(0, -1)) };
            cluster.after(Duration::from_millis(50 + writer), call)
        };
        let count = async {
            cluster.sleep(Duration::from_millis(400)).await;
            cluster.take_requests();
            cluster.sleep(Duration::from_millis(500)).await;
            cluster.take_record_requests(RequestKind::Get)
        };
        let writers = join(cluster.nodes[0].call(WRITE, transfer(0, 1)), join_all((0..40).map(writer)));
        let (_, count) = cluster.run(join(writers, count));
        assert_eq!(cluster.balances(), [-41, 11]);
        count
    };
    assert!(requests_while_held(true) <= 8);
    assert!(requests_while_held(false) > 8, "if its waits fail, the node polls");
}

#[test]
fn transaction_without_a_turn_is_throttled_and_frees_its_place() {
    let cluster = bank();
    cluster.fail_write(3, Fault::DelayRequest(Duration::from_millis(4_500)), None);
    let node = &cluster.nodes[0];
    let calls = [(0, transfer(0, 1)), (100, transfer(1, 2)), (200, transfer(3, 4))]
        .map(|(millis, request)| cluster.after(Duration::from_millis(millis), node.call(WRITE, request).map(failure)));
    assert_eq!(cluster.run(join_all(calls)), [None, Some(ErrorKind::Throttling), None]);
    cluster.call(WRITE, transfer(1, 2)).unwrap();
    assert_eq!(cluster.balances(), [-1, 0]);
}
