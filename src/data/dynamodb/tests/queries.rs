//! Tests of `Query` and `Scan`. The table `things` has the keys `p` and `s`.

use std::collections::BTreeSet;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join;
use quorate_protocol::types::Address;
use quorate_protocol::wire::FailureCode;
use serde_json::{Value as Json, json};

use super::{Fault, LATENCY, RequestKind, TestCluster, all_pages, with};
use crate::envelope::Envelope;
use crate::tables::TableDefinition;
use crate::value::tests::item;
use crate::{Error, ErrorKind};

/// A cluster with one table, whose items are stored without requests.
struct Things {
    cluster: TestCluster,
    table: TableDefinition,
}

impl Things {
    fn new(sort_type: Option<&str>) -> Self {
        let cluster = TestCluster::new();
        cluster.create_table("things", ("p", "S"), sort_type.map(|kind| ("s", kind)));
        Self { table: cluster.definition("things"), cluster }
    }

    /// Like [`Self::numbered`], with an attribute `x` of `bytes` bytes in each item.
    fn padded(count: usize, bytes: usize) -> Self {
        let things = Self::new(Some("N"));
        let padding = json!({"x": {"S": "a".repeat(bytes)}});
        (0..count).for_each(|number| things.put(&with(key("a", number), &padding)));
        things
    }

    /// Creates a table with the items `0..count` under the partition key `a`.
    fn numbered(count: usize) -> Self {
        let things = Self::new(Some("N"));
        (0..count).for_each(|number| things.put(&key("a", number)));
        things
    }

    fn address(&self, image: &Json) -> Address {
        self.table.key_schema.encode_item_key(&item(image)).unwrap().address(self.table.storage())
    }

    fn put(&self, image: &Json) {
        let envelope = Envelope::of_image(self.table.version, item(image));
        self.cluster.state().put(self.address(image), envelope.encode());
    }

    fn delete(&self, key: &Json) {
        self.put(key);
        self.cluster.state().delete(self.address(key));
    }

    /// Sends a request. A query is for the partition key `a` unless it says otherwise.
    fn read(&self, operation: &str, parameters: &Json) -> Result<Json, Error> {
        let mut request = parameters.clone();
        request["TableName"] = "things".into();
        if operation == "Query"
            && ["KeyConditionExpression", "KeyConditions"].iter().all(|parameter| request.get(parameter).is_none())
        {
            request["KeyConditionExpression"] = "p = :p".into();
            request["ExpressionAttributeValues"][":p"] = json!({"S": "a"});
        }
        self.cluster.call(operation, request)
    }

    fn pages(&self, operation: &str, parameters: Json) -> Vec<Json> {
        all_pages(parameters, |parameters| self.read(operation, parameters))
    }

    fn items(&self, operation: &str, parameters: Json) -> Vec<Json> {
        items_of(&self.pages(operation, parameters))
    }

    /// Returns the numbers of gets, range reads and listings in the table since the last call.
    fn take_costs(&self) -> [usize; 3] {
        let mut requests = self.cluster.take_requests();
        requests.retain(|request| request.table == self.table.storage().as_bytes());
        [RequestKind::Get, RequestKind::Range, RequestKind::Scan]
            .map(|kind| requests.iter().filter(|request| request.kind == kind).count())
    }

    /// Delays every reply from the table.
    fn slow_down(&self, delay: Duration) {
        let table = self.table.storage().as_bytes().clone();
        self.cluster.set_hook(move |request| (request.table == table).then_some(Fault::DelayReply(delay)));
    }
}

fn key(partition: &str, number: usize) -> Json {
    json!({"p": {"S": partition}, "s": {"N": number.to_string()}})
}

fn items_of(pages: &[Json]) -> Vec<Json> {
    pages.iter().flat_map(|page| page["Items"].as_array().unwrap().clone()).collect()
}

fn counts(pages: &[Json]) -> Vec<u64> {
    pages.iter().map(|page| page["Count"].as_u64().unwrap()).collect()
}

/// Includes `begins_with` of `01ff`, and bounds of the maximum length, which have no longer successor.
#[test]
fn key_conditions_select_exactly_their_binary_keys_in_both_directions() {
    type Holds = fn(&[u8], &[u8]) -> bool;
    let longest = |first, rest| [vec![first], vec![rest; 1023]].concat();
    let mut keys = vec![vec![0], vec![0, 0], vec![1, 0xff], vec![1, 0xff, 5], vec![2], vec![0x80], vec![0xff]];
    keys.extend([longest(0, 0), longest(1, 0xff), longest(2, 7), vec![0xff; 1023], longest(0xff, 0xff)]);
    keys.sort();
    let binary = |key: &[u8]| json!({"B": STANDARD.encode(key)});
    let image = |key: &Vec<u8>| json!({"p": {"S": "a"}, "s": binary(key)});
    let things = Things::new(Some("B"));
    for key in &keys {
        things.put(&image(key));
    }
    things.put(&json!({"p": {"S": "a\0"}, "s": binary(&[1])}));
    let conditions: [(_, Holds); 7] = [
        ("s = :v", |key, bound| key == bound),
        ("s < :v", |key, bound| key < bound),
        ("s <= :v", |key, bound| key <= bound),
        ("s > :v", |key, bound| key > bound),
        ("s >= :v", |key, bound| key >= bound),
        ("s BETWEEN :v AND :v", |key, bound| key == bound),
        ("begins_with(s, :v)", <[u8]>::starts_with),
    ];
    for ((condition, holds), bound) in
        conditions.iter().flat_map(|condition| keys.iter().map(move |bound| (condition, bound)))
    {
        let mut expected: Vec<_> = keys.iter().filter(|key| holds(key, bound)).map(image).collect();
        for is_forward in [true, false] {
            let request = json!({
                "KeyConditionExpression": format!("p = :p AND {condition}"),
                "ExpressionAttributeValues": {":p": {"S": "a"}, ":v": binary(bound)},
                "ScanIndexForward": is_forward,
                "Limit": 1,
            });
            assert_eq!(things.items("Query", request), expected, "{condition} {bound:x?} {is_forward}");
            expected.reverse();
        }
    }
    assert_eq!(things.items("Scan", json!({"Limit": 1})).len(), keys.len() + 1);
}

#[test]
fn number_keys_are_ordered_by_their_exact_values() {
    let numbers = ["-100", "-2.5", "0", "0.001", "9", "10", "9007199254740992", "9007199254740993"];
    let images = numbers.map(|number| json!({"p": {"S": "a"}, "s": {"N": number}}));
    let things = Things::new(Some("N"));
    for image in &images {
        things.put(image);
    }
    let request = json!({"KeyConditions": {
        "p": {"ComparisonOperator": "EQ", "AttributeValueList": [{"S": "a"}]},
        "s": {"ComparisonOperator": "BETWEEN", "AttributeValueList": [{"N": "-2.50"}, {"N": "9007199254740992"}]},
    }});
    assert_eq!(things.items("Query", request), images[1..7]);
}

/// Each reread finds a change just below the previous one.
#[test]
fn writes_during_a_page_cause_few_rereads() {
    let things = Things::numbered(2_000);
    things.read("PutItem", &json!({"Item": key("a", 2_000)})).unwrap();
    let writer = async {
        for number in (1_900..2_000).rev() {
            things.put(&json!({"p": {"S": "a"}, "s": {"N": number.to_string()}, "is_new": {"BOOL": true}}));
            things.cluster.sleep(Duration::from_millis(50)).await;
        }
    };
    things.slow_down(Duration::from_millis(50));
    let values = json!({":p": {"S": "a"}});
    let request =
        json!({"TableName": "things", "KeyConditionExpression": "p = :p", "ExpressionAttributeValues": values});
    let (page, ()) = things.cluster.run(join(things.cluster.nodes[0].call("Query", request), writer));
    assert_eq!(page.unwrap()["Count"], 2_001);
    let [_, ranges, _] = things.take_costs();
    assert!(ranges <= 20, "{ranges} range reads");
}

#[test]
fn query_of_a_table_without_a_sort_key_has_no_cursor() {
    let things = Things::new(None);
    let key = json!({"p": {"S": "a"}});
    things.put(&key);
    assert_eq!(counts(&things.pages("Query", json!({"Limit": 1}))), [1]);
    assert_eq!(counts(&things.pages("Scan", json!({"Limit": 1}))), [1, 0]);
    assert_eq!(things.read("Query", &json!({"ExclusiveStartKey": key})).unwrap_err().kind, ErrorKind::Validation);
}

#[test]
fn limit_and_capacity_count_items_before_the_filter_and_the_projection() {
    let things = Things::new(Some("N"));
    for number in 0..4 {
        let more = json!({"odd": {"BOOL": number % 2 == 1}, "padding": {"S": "x".repeat(3_000)}});
        things.put(&with(key("a", number), &more));
    }
    let legacy_filter = json!({"odd": {"ComparisonOperator": "EQ", "AttributeValueList": [{"BOOL": true}]}});
    let key_conditions = json!({"p": {"ComparisonOperator": "EQ", "AttributeValueList": [{"S": "a"}]}});
    let modern = json!({
        "FilterExpression": "odd = :odd",
        "ProjectionExpression": "#s",
        "ExpressionAttributeNames": {"#s": "s"},
        "ExpressionAttributeValues": {":odd": {"BOOL": true}},
    });
    for (operation, mut request) in [
        ("Query", modern.clone()),
        ("Scan", modern),
        ("Query", json!({"KeyConditions": key_conditions, "QueryFilter": legacy_filter, "AttributesToGet": ["s"]})),
        ("Scan", json!({"ScanFilter": legacy_filter, "AttributesToGet": ["s"], "Select": "SPECIFIC_ATTRIBUTES"})),
    ] {
        request["Limit"] = 3.into();
        request["ReturnConsumedCapacity"] = "TOTAL".into();
        let expected = json!({
            "Items": [{"s": {"N": "1"}}],
            "Count": 1,
            "ScannedCount": 3,
            "LastEvaluatedKey": key("a", 2),
            "ConsumedCapacity": {"TableName": "things", "CapacityUnits": 1.5},
        });
        assert_eq!(things.read(operation, &request).unwrap(), expected, "{request}");
        let request = json!({"Select": "COUNT", "ConsistentRead": true, "ReturnConsumedCapacity": "TOTAL"});
        let page = things.read(operation, &request).unwrap();
        assert_eq!((page.get("Items"), page["Count"].as_u64()), (None, Some(4)));
        assert_eq!(page["ConsumedCapacity"]["CapacityUnits"].as_f64(), Some(3.0));
    }
}

#[test]
fn invalid_requests_get_the_errors_of_aws() {
    let things = Things::numbered(1);
    let both = [
        (json!({"Limit": 0}), "Member must have value greater than or equal to 1"),
        (json!({"Select": "SOME"}), "[SPECIFIC_ATTRIBUTES, COUNT, ALL_ATTRIBUTES, ALL_PROJECTED_ATTRIBUTES]"),
        (json!({"Select": "SPECIFIC_ATTRIBUTES"}), "Must specify the AttributesToGet or ProjectionExpression"),
        (json!({"Select": "COUNT", "ProjectionExpression": "a"}), "when choosing to get only the Count"),
        (json!({"Select": "ALL_ATTRIBUTES", "ProjectionExpression": "a"}), "Cannot specify the ProjectionExpression"),
        (json!({"Select": "ALL_PROJECTED_ATTRIBUTES"}), "only when Querying using an IndexName"),
        (json!({"IndexName": "by-name"}), "The table does not have the specified index: by-name"),
        (json!({"IndexName": "?"}), "2 validation errors detected"),
        (json!({"Select": "SOME", "ReturnConsumedCapacity": "SOME"}), "2 validation errors detected"),
        (json!({"FilterExpression": "attribute_exists(s[0])"}), "Key attributes must be scalars"),
        (json!({"Unknown": 1}), "Unknown"),
        (json!({"ExclusiveStartKey": {}}), "The provided starting key is invalid"),
        (json!({"ExclusiveStartKey": {"p": {"S": "a"}, "s": {"S": "1"}}}), "The provided starting key is invalid"),
    ];
    let above = |value: Json, start: Json| {
        let values = json!({":p": {"S": "a"}, ":v": value});
        json!({
            "KeyConditionExpression": "p = :p AND s > :v",
            "ExpressionAttributeValues": values,
            "ExclusiveStartKey": start,
        })
    };
    let other_segment = json!({"Segment": 0, "TotalSegments": 1_000_000, "ExclusiveStartKey": key("a", 0)});
    let one = [
        ("Query", json!({"KeyConditionExpression": null}), "Either the KeyConditions or KeyConditionExpression"),
        ("Query", json!({"ExclusiveStartKey": key("b", 1)}), "outside query boundaries"),
        ("Query", above(json!({"N": "1"}), key("a", 1)), "does not match the range key predicate"),
        ("Query", above(json!({"S": "1"}), Json::Null), "Condition parameter type does not match schema type"),
        ("Query", json!({"FilterExpression": "attribute_exists(s)"}), "non-primary key attributes"),
        ("GetItem", json!({"Key": key("a", 0), "ProjectionExpression": "p.x"}), "Key attributes must be scalars"),
        ("Scan", json!({"Segment": 0}), "The TotalSegments parameter is required"),
        ("Scan", json!({"TotalSegments": 1}), "The Segment parameter is required"),
        ("Scan", json!({"Segment": 5, "TotalSegments": 5}), "must be less than parameter TotalSegments"),
        ("Scan", json!({"Segment": -1, "TotalSegments": 5}), "greater than or equal to 0"),
        ("Scan", json!({"Segment": 0, "TotalSegments": 1_000_001}), "less than or equal to 1000000"),
        ("Scan", other_segment, "correct Segment"),
    ];
    let both = both
        .into_iter()
        .flat_map(|(request, text)| ["Query", "Scan"].map(|operation| (operation, request.clone(), text)));
    for (operation, request, text) in both.chain(one) {
        let error = things.read(operation, &request).unwrap_err();
        assert!(error.kind == ErrorKind::Validation && error.message.contains(text), "{operation} {request}: {error}");
    }
    assert_eq!(things.take_costs(), [0; 3]);
}

#[test]
fn large_items_end_a_page_at_one_megabyte_and_are_not_read_ahead() {
    let things = Things::padded(7, 400_000);
    for (operation, gets) in [("Query", 0), ("Scan", 1)] {
        assert_eq!(counts(&things.pages(operation, json!({"Select": "COUNT"}))), [3, 3, 1]);
        assert_eq!(things.take_costs()[..2], [7 * gets, 3 - 3 * gets]);
        things.read(operation, &json!({"Limit": 1, "Select": "COUNT"})).unwrap();
        assert_eq!(things.take_costs()[..2], [gets, 1 - gets]);
    }
}

#[test]
fn disputed_items_of_a_query_are_read_concurrently_until_the_page_is_full() {
    let things = Things::padded(60, 100_000);
    things.delete(&key("a", 1));
    things.cluster.state().are_owners_divided = true;
    let start = things.cluster.elapsed();
    assert_eq!(things.read("Query", &json!({"Select": "COUNT"})).unwrap()["LastEvaluatedKey"], key("a", 11));
    assert!(things.cluster.elapsed() <= start + 8 * LATENCY);
    assert!(things.take_costs()[0] <= 32);
    let request = json!({"Select": "COUNT", "ScanIndexForward": false});
    assert_eq!(counts(&things.pages("Query", request)), [11, 11, 11, 11, 11, 4]);
}

#[test]
fn scan_returns_an_item_whose_listed_delete_is_not_chosen() {
    let things = Things::numbered(2);
    things.delete(&key("a", 0));
    things.cluster.state().are_owners_divided = true;
    assert_eq!(things.items("Scan", json!({})), [key("a", 1)]);
}

#[test]
fn deleted_items_do_not_shorten_a_page() {
    let things = Things::numbered(503);
    (0..500).for_each(|number| things.delete(&key("a", number)));
    let without_image = Envelope { definition_version: things.table.version, ..Envelope::default() };
    things.cluster.state().put(things.address(&key("a", 0)), without_image.encode());
    for operation in ["Query", "Scan"] {
        assert_eq!(counts(&things.pages(operation, json!({"Limit": 2}))), [2, 1]);
        let [_, ranges, listings] = things.take_costs();
        assert!(ranges < 15 && listings < 60, "{ranges} range reads, {listings} listings");
    }
}

/// The test store lists every tombstone, as disagreeing owners would, so a scan gets each of them.
#[test]
fn page_behind_ten_thousand_deleted_items_takes_few_rounds() {
    let things = Things::new(Some("N"));
    for number in 0..10_000 {
        things.cluster.state().delete(things.address(&key("a", number)));
    }
    things.put(&key("a", 10_000));
    for (operation, rounds) in [("Query", 25), ("Scan", 400)] {
        let start = things.cluster.elapsed();
        assert_eq!(things.read(operation, &json!({"Limit": 1})).unwrap()["Items"], json!([key("a", 10_000)]));
        assert!(things.cluster.elapsed() <= start + 2 * LATENCY * rounds, "{operation}");
    }
}

#[test]
fn slow_page_does_not_end_among_deleted_items() {
    for are_owners_divided in [false, true] {
        let things = Things::numbered(100);
        (1..99).for_each(|number| things.delete(&key("a", number)));
        things.cluster.state().are_owners_divided = are_owners_divided;
        things.slow_down(Duration::from_millis(500));
        for operation in ["Query", "Scan"] {
            let page = things.read(operation, &json!({"Limit": 2})).unwrap();
            assert_eq!(items_of(&[page]), [key("a", 0), key("a", 99)], "{operation}");
        }
    }
}

#[test]
fn scan_of_too_many_live_items_ends_before_its_request_times_out() {
    let things = Things::numbered(1_300);
    things.slow_down(Duration::from_millis(210));
    let page = things.read("Scan", &json!({"Select": "COUNT"})).unwrap();
    assert!(page["Count"].as_u64() >= Some(1_000) && page["LastEvaluatedKey"].is_object(), "{page}");
}

#[test]
fn segments_divide_a_table_and_are_stable_while_their_pages_are_deleted() {
    for total in [1, 3, 16, 50] {
        let things = Things::new(Some("N"));
        let keys: Vec<_> = (0..120).map(|number| key(&format!("key-{}", number / 2), number)).collect();
        for key in &keys {
            things.put(key);
        }
        let mut unseen: BTreeSet<_> = keys.iter().map(Json::to_string).collect();
        for segment in 0..total {
            let mut request = json!({"Segment": segment, "TotalSegments": total, "Limit": 3});
            let expected = things.items("Scan", request.clone());
            assert!(expected.len() <= 4 * keys.len() / total + 6, "segment {segment} of {total} is too large");
            for expected in expected.chunks(3) {
                let page = things.read("Scan", &request).unwrap();
                assert_eq!(page["Items"], json!(expected));
                for key in expected {
                    assert!(unseen.remove(&key.to_string()));
                    things.cluster.state().items.remove(&things.address(key));
                }
                request["ExclusiveStartKey"] = page["LastEvaluatedKey"].clone();
            }
        }
        assert_eq!(unseen, BTreeSet::new());
    }
}

#[test]
fn narrow_segment_takes_one_listing_and_reads_no_other_items() {
    let things = Things::new(Some("N"));
    (0..100).for_each(|number| things.put(&key(&number.to_string(), number)));
    for segment in [0, 123_456, 999_999] {
        assert_eq!(counts(&things.pages("Scan", json!({"Segment": segment, "TotalSegments": 1_000_000}))), [0]);
        assert_eq!(things.take_costs(), [0, 0, 1]);
    }
}

#[test]
fn scan_of_a_small_table_lists_several_partitions_at_a_time_and_no_other_table() {
    let things = Things::numbered(10);
    for number in 0..100 {
        let address = Address::new("other.cas".into(), number.to_string().into(), "".into()).unwrap();
        things.cluster.state().put(address, "value");
    }
    let start = things.cluster.elapsed();
    assert_eq!(counts(&things.pages("Scan", json!({}))), [10]);
    assert_eq!(things.take_costs(), [10, 0, 16]);
    assert!(things.cluster.elapsed() <= start + 2 * 8 * LATENCY);
}

#[test]
fn failed_read_fails_the_page_instead_of_shortening_it() {
    let things = Things::numbered(3);
    things.read("Scan", &json!({})).unwrap();
    for (operation, kind) in [("Query", RequestKind::Range), ("Scan", RequestKind::Scan), ("Scan", RequestKind::Get)] {
        things.cluster.fail_next(kind, Fault::Fail(FailureCode::QuorumNotMet));
        assert_eq!(things.read(operation, &json!({})).unwrap_err().kind, ErrorKind::ServiceUnavailable);
    }
    things.cluster.state().put(things.address(&key("a", 1)), "not an envelope");
    for operation in ["Query", "Scan"] {
        assert_eq!(things.read(operation, &json!({})).unwrap_err().kind, ErrorKind::InternalServerError);
    }
}

#[test]
fn page_fails_if_its_table_is_deleted_while_it_is_read() {
    let things = Things::numbered(3);
    things.slow_down(Duration::from_secs(1));
    let [reader, admin, _] = &things.cluster.nodes;
    let delete =
        things.cluster.after(Duration::from_millis(100), admin.call("DeleteTable", json!({"TableName": "things"})));
    let scan = reader.call("Scan", json!({"TableName": "things"}));
    let (page, _) = things.cluster.run(join(scan, delete));
    assert_eq!(page.unwrap_err().kind, ErrorKind::ResourceNotFound);
}

#[test]
fn expensive_filter_pauses_a_page_instead_of_shortening_it() {
    let things = Things::numbered(40);
    let large = json!({":v": {"S": "a".repeat(1 << 20)}});
    things.read("Query", &json!({})).unwrap();
    let filters = ["contains(x, :v)", "contains(:v, x)", "NOT :v IN (x, y) OR x = y"];
    let times = filters.map(|filter| {
        let start = things.cluster.elapsed();
        let page = things.read("Query", &json!({"FilterExpression": filter, "ExpressionAttributeValues": large}));
        assert_eq!(page.unwrap()["ScannedCount"], 40, "{filter}");
        things.cluster.elapsed().saturating_sub(start)
    });
    assert!(times[0] < times[1] && times[1] < times[2], "{times:?}");
}

#[test]
fn filter_that_searches_each_item_many_times_pauses_the_page() {
    let things = Things::padded(4, 200_000);
    things.read("Query", &json!({})).unwrap();
    for (term, count, pauses) in [("contains(x, y)", 10, 0), ("contains(x, y)", 100, 1), ("size(y) = z", 100, 1)] {
        let start = things.cluster.elapsed();
        let page = things.read("Query", &json!({"FilterExpression": vec![term; count].join(" OR ")})).unwrap();
        assert_eq!(page["ScannedCount"], 4);
        assert_eq!(things.cluster.elapsed(), start + (2 + pauses) * LATENCY, "{count} times {term}");
    }
}
