//! Tests of secondary indexes. The table `things` has the keys `p` and `s`, and these indexes:
//!
//! | Name | Kind | Partition key | Sort key | Projection |
//! |---|---|---|---|---|
//! | `whole` | Global | `g` | `r` (binary) | All |
//! | `multi` | Global | `a`, `b` (number) | `c`, `d` (number) | `x` |
//! | `local` | Local | `p` | `l` | Keys only |

use std::collections::BTreeSet;
use std::ops::Deref;
use std::pin::pin;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::FutureExt as _;
use futures_util::future::{Either, join, join_all, select};
use quorate_protocol::types::{Address, DYNAMODB_CATALOG_TABLE, TableName};
use quorate_protocol::version::Version;
use quorate_protocol::wire::FailureCode;
use serde_json::{Value as Json, json};

use super::{
    ADMIN, Fault, LATENCY, RequestKind, StoreRequest, TestCluster, TestStore, all_pages, create_table_request, with,
};
use crate::envelope::{Attempt, Content, Envelope, Intent, Pending};
use crate::indexes::{self, EntryCheck, IndexDefinition, IndexStatus};
use crate::tables::catalog::{self, CatalogEntry};
use crate::tables::{LeasedTable, TableDefinition};
use crate::value::tests::item;
use crate::{Error, ErrorKind, InjectedBug, REQUEST_TIMEOUT};

const SECOND: Duration = Duration::from_secs(1);

struct Things {
    cluster: TestCluster,
    table: TableDefinition,
}

fn text(value: &str) -> Json {
    json!({"S": value})
}

fn number(value: i64) -> Json {
    json!({"N": value.to_string()})
}

fn binary(value: &[u8]) -> Json {
    json!({"B": STANDARD.encode(value)})
}

fn key(id: i64) -> Json {
    json!({"p": text("p"), "s": number(id)})
}

/// Returns an item that has the sort key `r` under the partition key `g` of the index `whole`.
fn thing(id: i64, r: &[u8]) -> Json {
    with(key(id), &json!({"g": text("g"), "r": binary(r)}))
}

fn put(item: &Json) -> Json {
    json!({"TableName": "things", "Item": item})
}

/// Returns a read of the index `whole`, unless `parameters` say otherwise. A query is for the partition key `g`.
fn read(operation: &str, parameters: &Json) -> Json {
    let mut request = with(json!({"TableName": "things", "IndexName": "whole"}), parameters);
    if operation == "Query"
        && ["KeyConditionExpression", "KeyConditions"].iter().all(|parameter| request.get(parameter).is_none())
    {
        request["KeyConditionExpression"] = "g = :g".into();
        request["ExpressionAttributeValues"][":g"] = text("g");
    }
    request
}

fn is_background_write(request: &StoreRequest) -> bool {
    request.kind == RequestKind::Write && !request.is_for_caller
}

fn ids(pages: &[Json]) -> Vec<i64> {
    let items = pages.iter().flat_map(|page| page["Items"].as_array().unwrap());
    items.map(|item| item["s"]["N"].as_str().unwrap().parse().unwrap()).collect()
}

impl Deref for Things {
    type Target = TestCluster;

    fn deref(&self) -> &TestCluster {
        &self.cluster
    }
}

impl Things {
    fn new() -> Self {
        let index = |name: &str, partition: &[&str], sort: &[&str], projection: Json| {
            let keys = partition.iter().map(|name| (name, "HASH")).chain(sort.iter().map(|name| (name, "RANGE")));
            let schema: Vec<_> = keys.map(|(name, role)| json!({"AttributeName": name, "KeyType": role})).collect();
            json!({"IndexName": name, "KeySchema": schema, "Projection": projection})
        };
        let mut request = create_table_request("things", ("p", "S"), Some(("s", "N")));
        let types = [("g", "S"), ("r", "B"), ("a", "S"), ("b", "N"), ("c", "S"), ("d", "N"), ("l", "S")];
        let attributes = types.map(|(name, kind)| json!({"AttributeName": name, "AttributeType": kind}));
        request["AttributeDefinitions"].as_array_mut().unwrap().extend(attributes);
        request["GlobalSecondaryIndexes"] = json!([
            index("whole", &["g"], &["r"], json!({"ProjectionType": "ALL"})),
            index("multi", &["a", "b"], &["c", "d"], json!({"ProjectionType": "INCLUDE", "NonKeyAttributes": ["x"]})),
        ]);
        request["LocalSecondaryIndexes"] =
            json!([index("local", &["p"], &["l"], json!({"ProjectionType": "KEYS_ONLY"}))]);
        let cluster = TestCluster::new();
        cluster.call("CreateTable", request).unwrap();
        Self { table: cluster.definition("things"), cluster }
    }

    fn with_bug(bug: Option<InjectedBug>) -> Self {
        let things = Self::new();
        things.inject_bug(bug);
        things
    }

    /// Returns the index `whole`.
    fn index(&self) -> &IndexDefinition {
        self.table.indexes.iter().find(|index| index.name == "whole").unwrap()
    }

    fn address(&self, id: i64) -> Address {
        self.table.key_schema.encode_key(&item(&key(id))).unwrap().address(self.table.storage())
    }

    fn put(&self, item: &Json) {
        self.call("PutItem", put(item)).unwrap();
    }

    fn read(&self, operation: &str, parameters: &Json) -> Result<Json, Error> {
        self.call(operation, read(operation, parameters))
    }

    fn pages(&self, operation: &str, parameters: Json) -> Vec<Json> {
        all_pages(parameters, |parameters| self.read(operation, parameters))
    }

    /// Returns the items of the index `whole`.
    fn listed(&self) -> Vec<i64> {
        ids(&self.pages("Query", json!({})))
    }

    /// Returns the entries of the index `whole` that are not retired, once the background work has ended.
    fn entries(&self) -> Vec<Address> {
        self.advance(SECOND);
        let is_lasting = |version: &Version| version.lifetime.expires_at.time().is_none();
        let mut entries = self.addresses(&self.index().id);
        entries.retain(|entry| self.state().get(entry).versions.iter().any(is_lasting));
        entries
    }

    /// Applies `fault` to the requests of one node and kind in one internal table.
    fn set_fault(&self, node: usize, kind: RequestKind, table: &TableName, fault: Fault) {
        let table = table.as_bytes().clone();
        self.fail_if(fault, move |request| request.node == node && request.kind == kind && request.table == table);
    }

    /// Leaves an entry behind, as a writer does that crashes before it writes its item.
    fn put_only_entry(&self, item: &Json) {
        self.set_fault(0, RequestKind::Write, self.table.storage(), Fault::Fail(FailureCode::NotApplied));
        self.call("PutItem", put(item)).unwrap_err();
        self.heal();
    }

    /// Returns the ranges, the gets and the writes in each of `tables` that `work` causes.
    fn cost(&self, tables: [&TableName; 2], work: impl FnOnce()) -> [[usize; 3]; 2] {
        self.advance(3 * SECOND);
        self.take_requests();
        work();
        self.advance(SECOND);
        let requests = self.take_requests();
        tables.map(|table| {
            [RequestKind::Range, RequestKind::Get, RequestKind::Write].map(|kind| {
                requests.iter().filter(|request| request.kind == kind && request.table == table.as_bytes()).count()
            })
        })
    }

    /// Changes the definition without waiting for the leases.
    async fn edit(&self, edit: impl Fn(&mut TableDefinition) + Send + Sync) {
        let mut edit = |entry: &mut CatalogEntry| {
            edit(entry.table.as_mut().unwrap());
            Ok(())
        };
        catalog::update(&self.nodes[2].store, &self.table.name, &mut edit).await.unwrap();
    }

    fn lease(&self) -> LeasedTable<TestStore> {
        self.run(self.nodes[0].session(&ADMIN).table(&self.table.name)).unwrap()
    }

    fn check_entry(&self, entry: &Address) -> EntryCheck {
        let reply = self.state().get(entry);
        self.run(indexes::check_entry(&self.lease(), self.index(), entry, &reply)).unwrap()
    }
}

/// A condition on a key and an operand.
type Holds = fn(&[u8], &[u8]) -> bool;

#[test]
fn key_conditions_select_and_order_also_keys_that_are_cut() {
    let long = |last: u8| [&[7; 1_010][..], &[last]].concat();
    let mut values: Vec<Vec<u8>> =
        [&[0][..], &[0, 0], &[0, 1], &[1], &[1, 0xff], &[1, 0xff, 5], &[2], &[0x80], &[0xff]].map(Vec::from).into();
    values.extend([vec![7; 998], vec![7; 999], long(1), long(2), long(3), vec![0x80], vec![0x80]]);
    let things = Things::new();
    (0..).zip(&values).for_each(|(id, value)| things.put(&thing(id, value)));
    let conditions: [(&str, Holds); 7] = [
        ("r = :v", |r, v| r == v),
        ("r < :v", |r, v| r < v),
        ("r <= :v", |r, v| r <= v),
        ("r > :v", |r, v| r > v),
        ("r >= :v", |r, v| r >= v),
        ("r BETWEEN :v AND :v", |r, v| r == v),
        ("begins_with(r, :v)", <[u8]>::starts_with),
    ];
    for (condition, holds) in conditions {
        for operand in [vec![0], vec![1, 0xff], vec![7; 998], vec![7; 1_005], long(2), vec![0x80], vec![0xff]] {
            let query = json!({
                "KeyConditionExpression": format!("g = :g AND {condition}"),
                "ExpressionAttributeValues": {":g": text("g"), ":v": binary(&operand)},
            });
            let mut found = ids(&things.pages("Query", query.clone()));
            let kept = |id: &i64| values[usize::try_from(*id).unwrap()].iter().take(1_000).collect::<Vec<_>>();
            assert!(found.is_sorted_by_key(kept), "{condition}");
            assert_eq!(ids(&things.pages("Query", with(query.clone(), &json!({"Limit": 1})))), found, "{condition}");
            found.reverse();
            let backward = with(query, &json!({"Limit": 1, "ScanIndexForward": false}));
            assert_eq!(ids(&things.pages("Query", backward)), found);
            found.sort_unstable();
            let expected: Vec<_> = (0..).zip(&values).filter(|(_, r)| holds(r, &operand)).map(|(id, _)| id).collect();
            assert_eq!(found, expected, "{condition} for {} bytes", operand.len());
        }
    }
}

#[test]
fn cursors_and_segments_cover_items_whose_keys_are_digested() {
    let things = Things::new();
    let long = |id: i64| text(&format!("{}{}", "k".repeat(2_000), id % 5));
    for id in 0..20 {
        things.put(&json!({"p": long(id), "s": number(id), "g": long(id), "r": binary(b"r"), "x": text("x")}));
    }
    things.put(&key(20));
    let query = json!({"KeyConditionExpression": "g = :g", "ExpressionAttributeValues": {":g": long(1)}, "Limit": 1});
    let pages = things.pages("Query", query);
    assert_eq!(BTreeSet::from_iter(ids(&pages)), BTreeSet::from([1, 6, 11, 16]));
    assert_eq!(with(pages[0]["LastEvaluatedKey"].clone(), &json!({"x": text("x")})), pages[0]["Items"][0]);
    let segment = |segment| ids(&things.pages("Scan", json!({"Segment": segment, "TotalSegments": 3, "Limit": 3})));
    let mut found: Vec<_> = (0..3).flat_map(segment).collect();
    found.sort_unstable();
    assert_eq!(found, (0..20).collect::<Vec<_>>());
}

#[test]
fn key_with_several_attributes_is_queried_from_the_left() {
    let things = Things::new();
    let rows = [("a", 1, "c", -1), ("a", 1, "c", 2), ("a", 1, "c", 10), ("a", 1, "cc", 0), ("a", 2, "c", 0)];
    for (id, (a, b, c, d)) in (0..).zip(rows) {
        things.put(&with(key(id), &json!({"a": text(a), "b": number(b), "c": text(c), "d": number(d)})));
    }
    things.put(&with(key(9), &json!({"a": text("a"), "b": number(1), "c": text("c")})));
    let query = |condition: &str| {
        let values = [(":a", text("a")), (":c", text("c")), (":1", number(1))];
        let values: Json = values.into_iter().filter(|(name, _)| condition.contains(name)).collect();
        let query = json!({"KeyConditionExpression": condition, "ExpressionAttributeValues": values});
        with(query, &json!({"IndexName": "multi", "Limit": 2}))
    };
    for (rest, expected) in [
        ("", &[0, 1, 2, 3][..]),
        ("AND c = :c", &[0, 1, 2]),
        ("AND c > :c", &[3]),
        ("AND begins_with(c, :c)", &[0, 1, 2, 3]),
        ("AND d > :1 AND c = :c", &[1, 2]),
        ("AND c = :c AND d < :1", &[0]),
    ] {
        assert_eq!(ids(&things.pages("Query", query(&format!("a = :a AND b = :1 {rest}")))), expected, "{rest}");
    }
    for (condition, message) in [
        ("a = :a AND b > :1", "HASH key attributes b must have equality conditions"),
        ("a = :a AND b = :1 AND d = :1", "RANGE key attributes c must have equality conditions"),
        ("a = :a AND b = :1 AND c > :c AND d = :1", "because a condition is present on key attribute d"),
        ("a = :a AND b = :1 AND c = :c AND x = :1", "missed key schema element: d"),
        ("a = :a AND b = :a", "does not match schema type"),
        ("a = :a AND b = :1 AND c = :c AND d > :c", "does not match schema type"),
    ] {
        let error = things.read("Query", &query(condition)).unwrap_err();
        assert!(error.message.contains(message), "{condition}: {error}");
    }
    let is = |value| json!({"ComparisonOperator": "EQ", "AttributeValueList": [value]});
    let conditions = json!({"a": is(text("a")), "b": is(number(1)), "c": is(text("c")), "d": is(number(2))});
    assert_eq!(ids(&things.pages("Query", json!({"IndexName": "multi", "KeyConditions": conditions}))), [1]);
}

/// Returns an item that is in all indexes, and has the attributes `x` and `y`.
fn listed_everywhere() -> Json {
    let keys = json!({"a": text("a"), "b": number(1), "c": text("c"), "d": number(1), "l": text("l")});
    with(with(thing(1, b"r"), &keys), &json!({"x": text("x"), "y": text("y")}))
}

#[test]
fn index_shows_its_projection_and_only_a_local_one_fetches_more() {
    let things = Things::new();
    things.put(&listed_everywhere());
    let local = json!({"IndexName": "local", "ConsistentRead": true});
    for (parameters, expected) in [
        (json!({}), "abcdglprsxy"),
        (json!({"IndexName": "multi"}), "abcdpsx"),
        (json!({"IndexName": "multi", "ProjectionExpression": "x", "FilterExpression": "a <> c"}), "x"),
        (json!({"IndexName": "multi", "FilterExpression": "attribute_exists(y)"}), ""),
        (local.clone(), "lps"),
        (with(local.clone(), &json!({"Select": "ALL_ATTRIBUTES"})), "abcdglprsxy"),
        (with(local, &json!({"AttributesToGet": ["l", "y"]})), "ly"),
    ] {
        let page = things.read("Scan", &parameters).unwrap();
        let names: BTreeSet<_> =
            page["Items"][0].as_object().into_iter().flatten().map(|attribute| attribute.0.as_str()).collect();
        assert_eq!((String::from_iter(names).as_str(), &page["ScannedCount"]), (expected, &json!(1)), "{parameters}");
    }
}

#[test]
fn invalid_reads_of_an_index_get_the_errors_of_aws() {
    let things = Things::new();
    let query = |index: &str, condition: &str, more: Json| {
        let values = [(":v", text("g")), (":r", binary(b"r"))];
        let values: Json = values.into_iter().filter(|(name, _)| condition.contains(name)).collect();
        let query = json!({"KeyConditionExpression": condition, "ExpressionAttributeValues": values});
        with(with(query, &more), &json!({"IndexName": index}))
    };
    let start = |key: Json| json!({"ExclusiveStartKey": key});
    for (operation, parameters, message) in [
        ("Scan", json!({"IndexName": "other"}), "The table does not have the specified index: other"),
        ("Query", json!({"ConsistentRead": true}), "Consistent reads are not supported on global secondary indexes"),
        ("Scan", json!({"IndexName": "multi", "Select": "ALL_ATTRIBUTES"}), "its projection type is not ALL"),
        ("Scan", json!({"IndexName": "multi", "ProjectionExpression": "z.a, x, y"}), "multi does not project [y, z]"),
        ("Query", query("local", "p = :v", json!({"FilterExpression": "y = s"})), "more filter attributes: [y]"),
        ("Query", json!({"FilterExpression": "p = r"}), "Primary key attribute: r"),
        ("Query", query("whole", "p = :v", json!({})), "Query condition missed key schema element: g"),
        ("Query", start(key(1)), "The provided starting key is invalid"),
        ("Scan", start(listed_everywhere()), "The provided starting key is invalid"),
        ("Query", start(with(thing(1, b"r"), &json!({"g": text("h")}))), "based on provided conditions"),
        ("Query", query("whole", "g = :v AND r > :r", start(thing(1, b"r"))), "does not match the range key predicate"),
    ] {
        let error = things.read(operation, &parameters).unwrap_err();
        assert!(error.kind == ErrorKind::Validation && error.message.ends_with(message), "{parameters}: {error}");
    }
}

#[test]
fn invalid_index_key_is_refused_unless_the_item_already_had_it() {
    let things = Things::new();
    let update = |name: &str, value: &Json| {
        let updates = json!({name: {"Value": value}});
        things.call("UpdateItem", json!({"TableName": "things", "Key": key(1), "AttributeUpdates": updates}))
    };
    for (name, value, message) in [
        ("g", json!({"NULL": true}), "Type mismatch for Index Key g Expected: S Actual: NULL IndexName: whole"),
        ("l", text(""), "cannot contain an empty string value."),
        ("r", binary(b""), "cannot contain an empty binary value."),
        ("r", binary(&[1; 1_025]), "Index Key r Actual Size: 1025 bytes Max Size: 1024 bytes IndexName: whole"),
        ("g", text(&"g".repeat(2_049)), "Actual Size: 2049 bytes Max Size: 2048 bytes"),
    ] {
        let invalid = with(thing(1, b"r"), &json!({name: value}));
        for result in [things.call("PutItem", put(&invalid)), update(name, &value)] {
            assert!(result.as_ref().is_err_and(|error| error.message.contains(message)), "{result:?}");
        }
        things.state().put(things.address(1), Envelope::of_image(1, item(&invalid)).encode());
        update("x", &text("x")).unwrap();
        assert_eq!(things.listed().is_empty(), name != "l", "{name}");
        things.state().delete(things.address(1));
    }
}

#[test]
fn write_touches_an_index_only_if_its_key_changes() {
    let things = Things::new();
    let tables = [things.table.storage(), things.index().id.storage()];
    let other = json!({"x": text("x"), "l": text("l")});
    for (item, index_writes) in
        [(thing(1, b"a"), 1), (with(thing(1, b"a"), &other), 0), (thing(1, b"b"), 2), (thing(1, b"a"), 2), (key(1), 1)]
    {
        assert_eq!(things.cost(tables, || things.put(&item)), [[0, 1, 1], [0, 0, index_writes]], "{item}");
        assert_eq!(things.listed().len(), usize::from(item.get("g").is_some()));
        assert_eq!(things.entries().len(), things.listed().len());
    }
}

#[test]
fn query_costs_one_range_and_one_get_for_each_result() {
    let things = Things::new();
    (0..100).for_each(|id| things.put(&thing(id, b"r")));
    let tables = [things.table.storage(), things.index().id.storage()];
    for (limit, results) in [(1, 1), (40, 40), (5_000, 100)] {
        let query = || assert_eq!(things.read("Query", &json!({"Limit": limit})).unwrap()["Count"], results);
        assert_eq!(things.cost(tables, query), [[0, results, 0], [1, 0, 0]]);
    }
}

#[test]
fn query_gets_no_item_that_had_moved_away_before_it_began() {
    let things = Things::new();
    (0..101).for_each(|id| things.put(&thing(id, &[u8::from(id == 100)])));
    (0..100).for_each(|id| things.put(&thing(id, b"z")));
    let query = || assert_eq!(ids(&[things.read("Query", &json!({"Limit": 1})).unwrap()]), [100]);
    assert_eq!(things.cost([things.table.storage(), things.index().id.storage()], query)[0], [0, 1, 0]);
}

#[test]
fn query_behind_ten_thousand_deleted_entries_doubles_its_ranges() {
    let things = Things::new();
    let first = things.index().key_of(&item(&thing(0, b"a"))).unwrap();
    let address = things.address(0);
    for nonce in 0..10_000 {
        things.state().delete(first.entry_address(things.index(), &address, nonce));
    }
    things.put(&thing(1, b"z"));
    let query = || assert_eq!(ids(&[things.read("Query", &json!({"Limit": 1})).unwrap()]), [1]);
    assert_eq!(things.cost([things.table.storage(), things.index().id.storage()], query), [[0, 1, 0], [19, 0, 0]]);
}

/// Each item has the intent of another attempt, which has ended without removing it.
#[test]
fn reads_of_many_items_with_intents_take_few_rounds() {
    let things = Things::new();
    for id in 0..100 {
        things.put(&thing(id, b"r"));
        let stored = things.envelope(&things.address(id)).unwrap();
        let attempt = Attempt { record: id.to_string().into(), id: id.unsigned_abs().into() };
        let pending = Some(Pending::Intent(Intent { attempt, change: Some(Content::default()) }));
        things.state().put(things.address(id), Envelope { pending, ..stored }.encode());
    }
    things.advance(3 * SECOND);
    let values = json!({":p": text("p")});
    let query = json!({"TableName": "things", "KeyConditionExpression": "p = :p", "ExpressionAttributeValues": values});
    let keys: Vec<_> = (0..100).map(key).collect();
    for (operation, request, items) in [
        ("Query", query, "/Items"),
        ("Scan", json!({"TableName": "things"}), "/Items"),
        ("Query", read("Query", &json!({})), "/Items"),
        ("Scan", read("Scan", &json!({})), "/Items"),
        ("BatchGetItem", json!({"RequestItems": {"things": {"Keys": keys}}}), "/Responses/things"),
    ] {
        let start = things.elapsed();
        let response = things.call(operation, request.clone()).unwrap();
        assert_eq!(response.pointer(items).unwrap().as_array().unwrap().len(), 100, "{request}");
        assert!(things.elapsed() <= start + 60 * 2 * LATENCY, "more than 60 rounds: {request}");
    }
}

#[test]
fn page_ends_by_the_size_of_what_the_index_projects() {
    let things = Things::new();
    let large = json!({"x": text(&"x".repeat(100_000)), "y": text(&"y".repeat(290_000))});
    (0..25).for_each(|id| things.put(&with(with(listed_everywhere(), &key(id)), &large)));
    for (index, counts) in [("local", &[25][..]), ("multi", &[11, 11, 3])] {
        let pages = things.pages("Scan", json!({"IndexName": index, "Select": "COUNT"}));
        assert_eq!(pages.iter().map(|page| page["Count"].clone()).collect::<Vec<_>>(), counts);
    }
}

#[test]
fn large_item_is_not_fetched_while_its_summary_is_current() {
    let things = Things::new();
    let large = |x| with(listed_everywhere(), &json!({"x": text(x), "y": text(&"y".repeat(100_000))}));
    // A range reads the item's revision, and a get its value.
    let cost = |x| {
        let scan = || assert_eq!(things.read("Scan", &json!({"IndexName": "multi"})).unwrap()["Items"][0]["x"]["S"], x);
        things.cost([things.table.storage(); 2], scan)[0]
    };
    // The writer fails to store the summary.
    let index = things.table.indexes.iter().find(|index| index.name.as_str() == "multi").unwrap();
    things.set_fault(0, RequestKind::Get, index.id.storage(), Fault::Fail(FailureCode::NotApplied));
    things.put(&large("old"));
    things.advance(SECOND);
    things.heal();
    assert_eq!([cost("old"), cost("old")], [[0, 1, 0], [1, 0, 0]], "a reader adds the summary");
    things.put(&large("new"));
    assert_eq!(cost("new"), [1, 0, 0], "a writer replaces it");
    let whole = things.read("Scan", &json!({"IndexName": "local", "Select": "ALL_ATTRIBUTES"})).unwrap();
    assert!(whole["Items"][0] == large("new"));
    things.put(&listed_everywhere());
    assert_eq!([cost("x"), cost("x")], [[1, 1, 0], [0, 1, 0]], "a stale one is not shown, and is dropped");
}

#[test]
fn dead_entries_neither_show_nor_shorten_a_page_and_are_removed() {
    for operation in ["Query", "Scan"] {
        let things = Things::new();
        // The deletes of this node are lost.
        things.fail_if(Fault::Fail(FailureCode::NotApplied), is_background_write);
        for r in [b"a", b"z", b"b", b"z"] {
            (0..20).for_each(|id| things.put(&thing(id, r)));
        }
        for id in 3..20 {
            things.call("DeleteItem", json!({"TableName": "things", "Key": key(id)})).unwrap();
        }
        things.advance(REQUEST_TIMEOUT);
        assert_eq!(things.entries().len(), 80);
        let pages = things.pages(operation, json!({"Limit": 2}));
        assert_eq!(pages.iter().map(|page| page["Count"].clone()).collect::<Vec<_>>(), [2, 1]);
        assert_eq!(BTreeSet::from_iter(ids(&pages)), BTreeSet::from([0, 1, 2]));
        things.advance(REQUEST_TIMEOUT);
        things.heal();
        // One page starts only some of the fences.
        for _ in 0..3 {
            things.pages(operation, json!({}));
            things.advance(SECOND);
        }
        assert_eq!(things.entries().len(), 3, "{operation}");
    }
}

#[test]
fn page_that_outlasts_retired_entries_fails() {
    let things = Things::new();
    things.set_fault(0, RequestKind::Range, things.index().id.storage(), Fault::DelayRequest(REQUEST_TIMEOUT));
    assert_eq!(things.read("Query", &json!({})).unwrap_err().kind, ErrorKind::ServiceUnavailable);
}

/// Item 3 moves after the entries were listed, and before either they or the items are read.
#[test]
fn i30_item_that_moves_during_a_page_is_shown_once_at_its_new_place() {
    let is_in_order = |bug, delays_entries, target: u8, (operation, parameters): &(&str, Json)| {
        let things = Things::with_bug(bug);
        let mut keys: Vec<_> = (10..90).step_by(10).zip(0..).collect();
        for (r, id) in &keys {
            things.put(&thing(*id, &[*r]));
        }
        things.advance(3 * SECOND);
        things.state().are_owners_divided = true;
        let delayed = if delays_entries { things.index().id.storage() } else { things.table.storage() };
        things.set_fault(0, RequestKind::Get, delayed, Fault::DelayRequest(SECOND / 2));
        let [reader, writer, _] = &things.nodes;
        let change = things.after(SECOND / 4, writer.call("PutItem", put(&thing(3, &[target]))));
        let (page, changed) = things.run(join(reader.call(operation, read(operation, parameters)), change));
        changed.unwrap();
        keys[3].0 = target;
        keys.sort_unstable();
        keys.retain(|(r, _)| *r > 7 || parameters.get("KeyConditionExpression").is_none());
        if parameters["ScanIndexForward"] == false {
            keys.reverse();
        }
        keys.truncate(parameters["Limit"].as_u64().unwrap_or(8).try_into().unwrap());
        ids(&[page.unwrap()]).iter().eq(keys.iter().map(|(_, id)| id))
    };
    let values = json!({":g": text("g"), ":r": binary(&[7])});
    let reads = [
        ("Query", json!({})),
        ("Query", json!({"Limit": 5})),
        ("Query", json!({"Limit": 5, "ScanIndexForward": false})),
        ("Query", json!({"KeyConditionExpression": "g = :g AND r > :r", "ExpressionAttributeValues": values})),
        ("Scan", json!({"Limit": 8})),
    ];
    for (delays_entries, bug) in [(true, InjectedBug::NoRetiredEntry), (false, InjectedBug::SkipMovedItem)] {
        for read in &reads {
            for target in [5, 45, 95] {
                assert!(is_in_order(None, delays_entries, target, read), "{read:?} {delays_entries} {target}");
            }
            assert!(!is_in_order(Some(bug), delays_entries, 45, read), "{read:?} {bug:?}");
        }
    }
}

#[test]
fn i30_pages_are_complete_while_all_items_keep_moving() {
    let things = Things::new();
    (0..8).for_each(|id| things.put(&thing(id, b"r")));
    things.state().are_owners_divided = true;
    let [reader, writer, _] = &things.nodes;
    let beat = async |id: u8| {
        for beat in 0..=u8::MAX {
            writer.call("PutItem", put(&thing(id.into(), &[beat.wrapping_mul(97) ^ id]))).await.unwrap();
        }
    };
    let reads = async {
        for operation in ["Query", "Scan", "Query", "Scan"] {
            let page = reader.call(operation, read(operation, &json!({"Limit": 9}))).await.unwrap();
            assert_eq!((&page["Count"], BTreeSet::from_iter(ids(std::slice::from_ref(&page))).len()), (&json!(8), 8));
        }
    };
    let first =
        things.run(select(pin!(reads), join_all((0..8).map(beat))).map(|first| matches!(first, Either::Left(_))));
    assert!(first, "the reads must end before the writes");
}

/// The reader begins while the first item has no intent yet, and one of its requests stalls until after the commit.
/// The cases also differ in whether the items exist, whether two installs stall, and whether a clock is slow.
#[test]
fn i27_page_shows_no_later_item_of_a_transaction_without_an_earlier_one() {
    let is_atomic = |bug, (operation, request): &(&str, Json), case: usize| {
        let things = Things::with_bug(bug);
        let stalls_installs = case & 1 == 0;
        things.state().coordinator_lag_ms = if case & 4 == 0 { 0 } else { 10_000 };
        if case & 2 == 0 {
            (1..=3).for_each(|id: u8| things.put(&thing(id.into(), &[id])));
            things.advance(3 * SECOND);
        }
        let table = things.table.storage().as_bytes().clone();
        let mut reads = 0;
        let mut item_requests = 0;
        things.set_hook(move |request| {
            if request.node == 0 {
                reads += 1;
                return (reads == 1 + case / 8).then_some(Fault::DelayRequest(SECOND / 4));
            }
            item_requests += usize::from(request.table == table);
            let delay = match item_requests {
                1 => SECOND / 10,
                7 | 9 if stalls_installs => SECOND,
                _ => return None,
            };
            (request.table == table).then_some(Fault::DelayRequest(delay))
        });
        let [reader, writer, _] = &things.nodes;
        let puts =
            [1, 2, 3].map(|id: u8| json!({"Put": put(&with(thing(id.into(), &[id]), &json!({"x": text("x")})))}));
        let page = things.after(SECOND / 20, reader.call(operation, request.clone()));
        let (page, _) = things.run(join(page, writer.call("TransactWriteItems", json!({"TransactItems": puts}))));
        matches!(page.unwrap()["Items"].as_array().unwrap().iter().filter_map(|item| item.get("x")).count(), 0 | 3)
    };
    let values = json!({":p": text("p")});
    let query = json!({"TableName": "things", "KeyConditionExpression": "p = :p", "ExpressionAttributeValues": values});
    for read in [
        ("Query", with(query.clone(), &json!({"Limit": 3, "ScanIndexForward": false}))),
        ("Query", query),
        ("Scan", json!({"TableName": "things"})),
        ("Query", read("Query", &json!({}))),
        ("Scan", read("Scan", &json!({}))),
    ] {
        let mut cases = 0..8 * if read.0 == "Scan" { 24 } else { 6 };
        assert_eq!(cases.clone().find(|case| !is_atomic(None, &read, *case)), None, "{read:?}");
        assert!(cases.any(|case| !is_atomic(Some(InjectedBug::NoPageReread), &read, case)), "{read:?}");
    }
}

/// The writer's item arrives long after its entry, and a query looks at the entry in between.
#[test]
fn stalled_writer_never_names_a_deleted_entry() {
    for (bug, exists, query_at) in [None, Some(InjectedBug::NoFence)]
        .into_iter()
        .flat_map(|bug| [(bug, false, 1), (bug, true, 1), (bug, false, 11), (bug, true, 11)])
    {
        let things = Things::with_bug(bug);
        if exists {
            things.put(&key(1));
        }
        things.set_fault(1, RequestKind::Write, things.table.storage(), Fault::DelayRequest(12 * SECOND));
        let query = things.after(query_at * SECOND, things.nodes[0].call("Query", read("Query", &json!({}))));
        let (written, page) = things.run(join(things.nodes[1].call("PutItem", put(&thing(1, b"r"))), query));
        assert_eq!(page.unwrap()["Count"], 0);
        assert_eq!(written.is_ok(), query_at == 1 || bug.is_some(), "only an old entry's writer is fenced");
        assert_eq!(things.listed().len() == usize::from(written.is_ok()), bug.is_none());
        assert_eq!(things.entries().len(), things.listed().len());
    }
}

#[test]
fn changed_revision_of_an_absent_item_does_not_prove_an_entry_dead() {
    for bug in [None, Some(InjectedBug::AbsentNotFenced)] {
        let things = Things::with_bug(bug);
        things.put_only_entry(&thing(1, b"r"));
        things.state().delete(things.address(1));
        assert_eq!(matches!(things.check_entry(&things.entries()[0]), EntryCheck::Undecided), bug.is_none());
    }
}

#[test]
fn entry_that_only_an_intent_names_is_kept() {
    for bug in [None, Some(InjectedBug::IntentNonceNotNamed)] {
        let things = Things::with_bug(bug);
        things.put(&thing(1, b"r"));
        let stored = things.envelope(&things.address(1)).unwrap();
        let intent = Intent { attempt: Attempt { record: "r".into(), id: 1 }, change: Some(stored.content) };
        let envelope = Envelope { content: Content::default(), pending: Some(Pending::Intent(intent)), ..stored };
        things.state().put(things.address(1), envelope.encode());
        things.advance(REQUEST_TIMEOUT);
        assert_eq!(matches!(things.check_entry(&things.entries()[0]), EntryCheck::Undecided), bug.is_none());
    }
}

#[test]
fn acknowledged_write_is_listed_although_an_old_delete_arrives_late() {
    for bug in [None, Some(InjectedBug::EntryWithoutNonce), Some(InjectedBug::EntryAfterItem)] {
        let things = Things::with_bug(bug);
        things.fail_if(Fault::DelayRequest(SECOND / 2), is_background_write);
        for r in [b"a", b"b", b"a"] {
            things.put(&thing(1, r));
        }
        let at_once = things.listed();
        things.advance(SECOND);
        assert_eq!(at_once == [1] && things.listed() == [1], bug.is_none(), "{bug:?}");
    }
}

#[test]
fn failed_write_of_an_entry_reports_that_nothing_was_applied() {
    for (fault, kind) in [
        (Fault::LoseReply, ErrorKind::ServiceUnavailable),
        (Fault::ApplyLate(SECOND), ErrorKind::ServiceUnavailable),
        (Fault::Fail(FailureCode::OutcomeUnknown), ErrorKind::ServiceUnavailable),
        (Fault::Fail(FailureCode::Overloaded), ErrorKind::Throttling),
        (Fault::Fail(FailureCode::DiskFull), ErrorKind::InsufficientStorage),
    ] {
        let things = Things::new();
        things.set_fault(0, RequestKind::Write, things.index().id.storage(), fault);
        assert_eq!(things.call("PutItem", put(&listed_everywhere())).unwrap_err().kind, kind, "{fault:?}");
        things.advance(REQUEST_TIMEOUT);
        assert!(things.state().get(&things.address(1)).versions.is_empty());
        assert!(things.listed().is_empty());
    }
}

#[test]
fn concurrent_writers_and_refused_deletes_leave_no_dead_entries() {
    let things = Things::new();
    let mut deletes = 1..;
    things.fail_if(Fault::Fail(FailureCode::Overloaded), move |request| {
        is_background_write(request) && deletes.next() <= Some(50)
    });
    let writers = (0..3).zip(&things.nodes).flat_map(|(r, node)| {
        (0..20).map(move |id| async move {
            for round in 0..3 {
                node.call("PutItem", put(&thing(id, &[r, round]))).await.unwrap();
            }
        })
    });
    things.run(join_all(writers));
    assert_eq!(things.entries().len(), 20);
    assert_eq!(things.listed().len(), 20);
}

#[test]
fn corrupt_entry_or_item_fails_a_read_until_it_is_repaired() {
    let things = Things::new();
    things.put(&thing(1, b"r"));
    let address = things.address(1);
    let entry = things.entries().remove(0);
    let stored = things.run(things.lease().get(&address)).unwrap();
    let restore = || things.run(indexes::restore_entries(&things.lease(), &address, &stored)).unwrap();
    let error = || things.read("Query", &json!({})).unwrap_err().message;
    assert_eq!(restore(), 0);
    for repairer in ["reader", "check of the entry", "check of the item"] {
        things.state().put(entry.clone(), "corrupt");
        match repairer {
            "reader" => assert!(error().contains("run `quorate dynamodb verify things`")),
            "check of the entry" => assert!(matches!(things.check_entry(&entry), EntryCheck::Undecided)),
            _ => assert_eq!(restore(), 1),
        }
        things.advance(SECOND);
        assert_eq!(things.listed(), [1], "{repairer}");
    }
    let without_item = things.index().key_of(&item(&thing(2, b"r"))).unwrap();
    things.state().put(without_item.entry_address(things.index(), &things.address(2), 0), "corrupt");
    assert!(error().contains("cannot decode an entry"));
    assert_eq!(things.entries(), std::slice::from_ref(&entry));
    assert!(matches!(things.check_entry(&entry), EntryCheck::Live { bytes: 9 }));

    things.state().put(address.clone(), "corrupt");
    assert!(error().contains("send an unconditional DeleteItem"));
    assert!(matches!(things.check_entry(&entry), EntryCheck::Undecided));
    things.call("DeleteItem", json!({"TableName": "things", "Key": key(1)})).unwrap();
    things.advance(REQUEST_TIMEOUT);
    assert!(things.listed().is_empty() && things.entries().is_empty());
    assert_eq!(restore(), 0, "the item no longer names the entry");
}

#[test]
fn index_is_read_as_soon_as_it_is_active_and_not_once_it_is_replaced() {
    let things = Things::new();
    let set_status = |status| {
        things.run(things.edit(|table| table.indexes.iter_mut().for_each(|index| index.status = status)));
    };
    set_status(IndexStatus::Creating);
    things.put(&thing(1, b"r"));
    let error = things.read("Query", &json!({})).unwrap_err();
    assert_eq!(error.message, "Cannot read from backfilling global secondary index: whole");
    set_status(IndexStatus::Active);
    assert_eq!(things.listed(), [1]);

    things.set_fault(0, RequestKind::Range, things.index().id.storage(), Fault::DelayRequest(SECOND));
    let replace = things.edit(|table| table.indexes.iter_mut().for_each(|index| index.id = [7; 16].into()));
    let replace = things.after(10 * LATENCY, replace);
    let (page, ()) = things.run(join(things.nodes[0].call("Query", read("Query", &json!({}))), replace));
    assert_eq!(page.unwrap_err().message, "The table does not have the specified index: whole");
}

/// The slow refresh returns a newer definition than the cached one, but still from before the end of the backfill.
#[test]
fn active_index_is_read_while_an_earlier_refresh_is_slow() {
    let things = Things::new();
    let set_status = |status| {
        things.run(things.edit(|table| table.indexes.iter_mut().for_each(|index| index.status = status)));
    };
    things.put(&thing(1, b"r"));
    set_status(IndexStatus::Creating);
    things.advance(SECOND);
    let cached = things.lease().definition().version;
    things.run(things.edit(|table| table.indexes.reverse()));
    things.advance(160 * LATENCY);
    things.fail_next(RequestKind::Get, Fault::DelayReply(50 * LATENCY));
    assert_eq!(things.lease().definition().version, cached);
    things.advance(10 * LATENCY);
    set_status(IndexStatus::Active);
    assert_eq!(things.listed(), [1]);
}

#[test]
fn delete_on_a_full_disk_names_the_new_index_and_succeeds_once_it_is_deleted() {
    let things = Things::new();
    things.put(&thing(1, b"r"));
    // With another ID, the index lacks the item's entry.
    things.run(things.edit(|table| {
        let index = table.indexes.iter_mut().find(|index| index.name == "whole").unwrap();
        index.id = [7; 16].into();
        index.status = IndexStatus::Creating;
    }));
    things.advance(SECOND);
    things.fail_if(Fault::Fail(FailureCode::DiskFull), |request| {
        request.value_bytes > 0 && request.table != DYNAMODB_CATALOG_TABLE
    });
    let delete = || things.call("DeleteItem", json!({"TableName": "things", "Key": key(1)}));
    let error = delete().unwrap_err();
    assert!(error.kind == ErrorKind::InsufficientStorage && error.message.contains("new index whole"), "{error}");
    let updates = json!([{"Delete": {"IndexName": "whole"}}]);
    things.call("UpdateTable", json!({"TableName": "things", "GlobalSecondaryIndexUpdates": updates})).unwrap();
    things.advance(SECOND);
    delete().unwrap();
}

#[test]
fn consumed_capacity_follows_the_copies_that_aws_would_keep() {
    let things = Things::new();
    let units = |consumed: &Json| {
        let global = &consumed["GlobalSecondaryIndexes"];
        [consumed, &consumed["Table"], &global["whole"], &global["multi"], &consumed["LocalSecondaryIndexes"]["local"]]
            .map(|share| share.get("CapacityUnits").map_or("-".to_owned(), ToString::to_string))
            .join(" ")
    };
    let large = with(listed_everywhere(), &json!({"y": text(&"y".repeat(5_000))}));
    let moved = with(large.clone(), &json!({"l": text("m")}));
    let writes = json!([{"DeleteRequest": {"Key": key(1)}}, {"PutRequest": {"Item": thing(2, b"r")}}]);
    let batch = json!({"RequestItems": {"things": writes}});
    let fetch = json!({"IndexName": "local", "Select": "ALL_ATTRIBUTES", "ConsistentRead": true});
    for (operation, request, mode, expected) in [
        ("PutItem", put(&listed_everywhere()), "TOTAL", "4.0 - - - -"),
        ("PutItem", put(&large), "INDEXES", "10.0 5.0 5.0 - -"),
        ("PutItem", put(&moved), "INDEXES", "12.0 5.0 5.0 - 2.0"),
        ("Query", read("Query", &json!({})), "INDEXES", "1.0 0.0 1.0 - -"),
        ("Scan", read("Scan", &json!({"IndexName": "multi"})), "INDEXES", "0.5 0.0 - 0.5 -"),
        ("Scan", read("Scan", &fetch), "INDEXES", "3.0 2.0 - - 1.0"),
        ("BatchWriteItem", batch, "INDEXES", "14.0 6.0 6.0 1.0 1.0"),
    ] {
        let response = things.call(operation, with(request, &json!({"ReturnConsumedCapacity": mode}))).unwrap();
        let consumed = &response["ConsumedCapacity"];
        assert_eq!(units(consumed.get(0).unwrap_or(consumed)), expected, "{operation}");
    }
}

#[test]
fn only_tables_with_a_local_index_report_item_collections() {
    let things = Things::new();
    things.create_table("plain", ("p", "S"), Some(("s", "N")));
    let metrics = |operation, request| {
        let response = things.call(operation, with(request, &json!({"ReturnItemCollectionMetrics": "SIZE"})));
        response.unwrap()["ItemCollectionMetrics"].to_string()
    };
    let expected = r#"{"ItemCollectionKey":{"p":{"S":"p"}},"SizeEstimateRangeGB":[0.0,1.0]}"#;
    assert_eq!(metrics("PutItem", put(&key(1))), expected);
    assert_eq!(metrics("DeleteItem", json!({"TableName": "plain", "Key": key(1)})), "null");
    let writes = [1, 2].map(|id| json!({"PutRequest": {"Item": key(id)}}));
    let batch = json!({"RequestItems": {"things": writes, "plain": writes}});
    assert_eq!(metrics("BatchWriteItem", batch), format!(r#"{{"things":[{expected}]}}"#));
    assert_eq!(things.call("PutItem", put(&key(1))).unwrap(), json!({}));
}
