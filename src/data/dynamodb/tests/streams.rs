//! Tests of streams: records, iterators, publishing under faults, trimming and the life cycle.

use std::collections::BTreeSet;
use std::ops::Deref;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join, join_all};
use quorate_model::item_store::ItemStore as _;
use quorate_protocol::types::{Address, DYNAMODB_CATALOG_TABLE};
use quorate_protocol::wire::{FailureCode, WritePurpose};
use serde_json::{Value as Json, json};

use super::write_path::limited_requester;
use super::{
    ADMIN, Fault, LATENCY, RequestKind, TestCluster, TestRequester, TestStore, create_index_request,
    create_table_request, failure,
};
use crate::streams::{CutCause, PassStart, begin_pass, end_pass, maintain, trim};
use crate::sweeper::Sweeper;
use crate::tables::{LeasedTable, TableName};
use crate::{Error, ErrorKind, InjectedBug};

const BOTH: &str = "NEW_AND_OLD_IMAGES";
const RETENTION: Duration = Duration::from_secs(60);

/// A cluster with the table `things`, whose stream has one shard unless a test asks for more.
struct Fixture {
    cluster: TestCluster,
    arn: Json,
}

fn specification(view: Option<&str>) -> Json {
    json!({"StreamEnabled": view.is_some(), "StreamViewType": view})
}

fn create(cluster: &TestCluster, name: &str, view: &str) -> Json {
    let mut request = create_table_request(name, ("k", "S"), None);
    request["StreamSpecification"] = specification(Some(view));
    cluster.call("CreateTable", request).unwrap()["TableDescription"]["LatestStreamArn"].take()
}

fn key(k: impl std::fmt::Display) -> Json {
    json!({"TableName": "things", "Key": {"k": {"S": k.to_string()}}})
}

fn name() -> TableName {
    "things".parse().unwrap()
}

/// Returns an update that increments `n`.
fn increment(k: impl std::fmt::Display) -> Json {
    let mut request = key(k);
    request["AttributeUpdates"] = json!({"n": {"Action": "ADD", "Value": {"N": "1"}}});
    request
}

/// Returns the new value of `n` in each record.
fn counts(records: &[Json]) -> Vec<u64> {
    records.iter().map(|record| record["dynamodb"]["NewImage"]["n"]["N"].as_str().unwrap().parse().unwrap()).collect()
}

fn kind<T: std::fmt::Debug>(result: Result<T, Error>) -> ErrorKind {
    result.unwrap_err().kind
}

impl Deref for Fixture {
    type Target = TestCluster;

    fn deref(&self) -> &TestCluster {
        &self.cluster
    }
}

impl Fixture {
    fn new() -> Self {
        Self::with(BOTH, 1, RETENTION)
    }

    fn with(view: &str, shards: u8, retention: Duration) -> Self {
        let cluster = TestCluster::new();
        for node in &cluster.nodes {
            node.database.set_stream_limits(retention, shards);
        }
        Self { arn: create(&cluster, "things", view), cluster }
    }

    fn increment(&self, node: usize, k: impl std::fmt::Display) -> Result<Json, Error> {
        self.call_at(node, "UpdateItem", increment(k))
    }

    /// Increments the item `a` through the first node, `count` times in a row.
    fn count_to(&self, count: usize) {
        (0..count).for_each(|_| drop(self.increment(0, "a").unwrap()));
    }

    /// Increments the items `0..count` concurrently through the first node.
    fn increment_at_once(&self, count: usize) {
        let writes = (0..count).map(|k| self.nodes[0].call("UpdateItem", increment(k)));
        assert!(self.run(join_all(writes)).iter().all(Result::is_ok));
    }

    fn set_stream(&self, view: Option<&str>) -> Result<Json, Error> {
        let request = json!({"TableName": "things", "StreamSpecification": specification(view)});
        self.call("UpdateTable", request).map(|mut reply| reply["TableDescription"].take())
    }

    fn describe(&self) -> Result<Json, Error> {
        self.call("DescribeStream", json!({"StreamArn": self.arn}))
            .map(|mut response| response["StreamDescription"].take())
    }

    fn iterator_at(&self, shard: usize, kind: &str, number: &Json) -> Result<Json, Error> {
        let shard = &self.describe()?["Shards"][shard]["ShardId"];
        let request =
            json!({"StreamArn": self.arn, "ShardId": shard, "ShardIteratorType": kind, "SequenceNumber": number});
        self.call("GetShardIterator", request).map(|mut reply| reply["ShardIterator"].take())
    }

    fn iterator(&self, kind: &str) -> Json {
        self.iterator_at(0, kind, &Json::Null).unwrap()
    }

    /// Reads a page through the last node, and advances `iterator`.
    fn page(&self, iterator: &mut Json, limit: u64) -> Result<Vec<Json>, Error> {
        let request = json!({"ShardIterator": iterator, "Limit": limit});
        let mut reply = self.call_at(2, "GetRecords", request)?;
        *iterator = reply["NextShardIterator"].take();
        Ok(reply["Records"].as_array().unwrap().clone())
    }

    fn records(&self) -> Vec<Json> {
        self.page(&mut self.iterator("TRIM_HORIZON"), 1_000).unwrap()
    }

    /// Returns the number of live items in the internal table of the latest stream.
    fn stored_items(&self) -> usize {
        self.addresses(&self.definition("things").streams.last().unwrap().id).len()
    }

    fn sweeper(&self) -> Sweeper<TestStore> {
        let node = &self.nodes[1];
        Sweeper::new(node.database.clone(), &node.store).without_write_wait()
    }

    async fn rounds(&self, mut sweeper: Sweeper<TestStore>, seconds: u64) {
        for _ in 0..4 * seconds {
            sweeper.run_round().await;
            self.sleep(Duration::from_millis(250)).await;
        }
    }

    fn sweep(&self, seconds: u64) {
        self.run(self.rounds(self.sweeper(), seconds));
    }

    /// Fails every request of the first node from its `step`th on, as if it had crashed.
    fn crash_at(&self, step: usize) {
        let mut steps = 0..;
        self.fail_if(Fault::Fail(FailureCode::Stopping), move |request| {
            request.node == 0 && steps.next() >= Some(step)
        });
    }

    /// Increments an item through the first node, which fails after it has made `writes` writes.
    fn abandon(&self, k: &str, writes: usize) {
        let mut done = 0;
        self.set_hook(move |request| {
            done += usize::from(request.kind == RequestKind::Write);
            (done > writes).then_some(Fault::Fail(FailureCode::Stopping))
        });
        self.increment(0, k).unwrap();
        self.heal();
    }

    /// Refuses all values outside the catalog. With `has_reserve`, accepts those that free space.
    fn fill_disks(&self, has_reserve: bool) {
        self.set_hook(move |request| {
            let is_exempt =
                request.table == DYNAMODB_CATALOG_TABLE || has_reserve && request.purpose == WritePurpose::FreeSpace;
            (request.value_bytes > 0 && !is_exempt).then_some(Fault::Fail(FailureCode::DiskFull))
        });
    }

    /// Returns the number of requests to the store since the last call, apart from those to the catalog.
    fn requests(&self) -> usize {
        self.take_requests().iter().filter(|request| request.table != DYNAMODB_CATALOG_TABLE).count()
    }
}

#[test]
fn records_have_the_images_of_their_view_type() {
    for (view, has_old, has_new) in
        [(BOTH, true, true), ("OLD_IMAGE", true, false), ("NEW_IMAGE", false, true), ("KEYS_ONLY", false, false)]
    {
        let fixture = Fixture::with(view, 1, RETENTION);
        let image = |n: &str| json!({"k": {"S": "a"}, "n": {"N": n}});
        fixture.increment(0, "a").unwrap();
        fixture.increment(1, "a").unwrap();
        // Writes that change nothing have no record.
        fixture.call("PutItem", json!({"TableName": "things", "Item": image("2")})).unwrap();
        for _ in 0..2 {
            fixture.call("DeleteItem", key("a")).unwrap();
        }
        let records = fixture.records();
        let changes = [("INSERT", None, Some("1")), ("MODIFY", Some("1"), Some("2")), ("REMOVE", Some("2"), None)];
        assert_eq!(records.len(), changes.len());
        for (slot, (record, (name, old, new))) in records.iter().zip(changes).enumerate() {
            let mut change = json!({
                "ApproximateCreationDateTime": fixture.nodes[0].store.now().as_millis() / 1_000,
                "Keys": {"k": {"S": "a"}},
                "SequenceNumber": format!("1{slot:015}99900"),
                "StreamViewType": view,
            });
            let mut bytes = 2;
            for (field, n) in [("OldImage", old.filter(|_| has_old)), ("NewImage", new.filter(|_| has_new))] {
                if let Some(n) = n {
                    change[field] = image(n);
                    bytes += 5;
                }
            }
            change["SizeBytes"] = bytes.into();
            let expected = json!({
                "eventID": record["eventID"].as_str().filter(|id| id.len() == 32), "eventName": name,
                "eventVersion": "1.1", "eventSource": "aws:dynamodb", "awsRegion": "us-east-1", "dynamodb": change,
            });
            assert_eq!(*record, expected);
        }
        assert_eq!(fixture.nodes[0].database.stats.stream_records.get(), 2);
        assert_eq!(fixture.nodes[2].database.stats.stream_reads.get(), 1);
    }
}

#[test]
fn expiry_is_recorded_as_a_deletion_by_the_service() {
    let fixture = Fixture::new();
    let ttl = json!({"TableName": "things", "TimeToLiveSpecification": {"Enabled": true, "AttributeName": "t"}});
    fixture.call("UpdateTimeToLive", ttl).unwrap();
    let past = (fixture.nodes[0].store.now().as_millis() / 1_000 - 1).to_string();
    let put = json!({"TableName": "things", "Item": {"k": {"S": "a"}, "t": {"N": past}}});
    fixture.call("PutItem", put).unwrap();
    fixture.sweep(3);
    let identities: Vec<_> = fixture.records().iter().map(|record| record["userIdentity"].clone()).collect();
    assert_eq!(identities, [Json::Null, json!({"Type": "Service", "PrincipalId": "dynamodb.amazonaws.com"})]);
}

#[test]
fn iterators_and_limits_address_each_record_of_a_shared_slot() {
    let fixture = Fixture::new();
    let start = fixture.describe().unwrap()["Shards"][0]["SequenceNumberRange"]["StartingSequenceNumber"].take();
    fixture.increment_at_once(7);
    assert!(fixture.stored_items() <= 2);
    let mut latest = fixture.iterator("LATEST");
    fixture.increment(1, "last").unwrap();
    let records = fixture.records();
    assert_eq!(records.len(), 8);
    assert_eq!(fixture.page(&mut latest, 10).unwrap(), records[7..]);
    let from = |kind, number: &Json| fixture.page(&mut fixture.iterator_at(0, kind, number).unwrap(), 10).unwrap();
    assert_eq!(from("AFTER_SEQUENCE_NUMBER", &start), records);
    for (index, record) in records.iter().enumerate() {
        let number = &record["dynamodb"]["SequenceNumber"];
        assert_eq!(from("AT_SEQUENCE_NUMBER", number), records[index..]);
        assert_eq!(from("AFTER_SEQUENCE_NUMBER", number), records[index + 1..]);
    }
    let mut iterator = fixture.iterator("TRIM_HORIZON");
    for expected in records.chunks(3) {
        assert_eq!(fixture.page(&mut iterator, 3).unwrap(), expected);
    }
    // An empty shard costs one range read, and a read of the trim point.
    fixture.requests();
    assert!(fixture.page(&mut iterator, 3).unwrap().is_empty());
    assert_eq!(fixture.take_requests().len(), 2);
}

#[test]
fn page_ends_at_one_megabyte_or_at_the_memory_quota() {
    let fixture = Fixture::new();
    for letter in ["a", "b", "c"] {
        let item = json!({"k": {"S": "a"}, "v": {"S": letter.repeat(300_000)}});
        fixture.call("PutItem", json!({"TableName": "things", "Item": item})).unwrap();
    }
    let mut iterator = fixture.iterator("TRIM_HORIZON");
    let limited = |bytes| {
        let reply = fixture.call_as(&limited_requester(bytes), "GetRecords", json!({"ShardIterator": iterator}));
        reply.map(|reply| reply["Records"].as_array().unwrap().len()).map_err(|error| error.kind)
    };
    assert_eq!([100_000, 500_000].map(limited), [Err(ErrorKind::Throttling), Ok(1)]);
    assert_eq!([(); 3].map(|()| fixture.page(&mut iterator, 10).unwrap().len()), [2, 1, 0]);
}

#[test]
fn bad_iterators_and_parameters_get_the_errors_of_aws() {
    use ErrorKind::{AccessDenied, ExpiredIterator, ResourceNotFound, Validation};
    let fixture = Fixture::with(BOTH, 2, RETENTION);
    create(&fixture, "others", BOTH);
    let iterator = fixture.iterator("LATEST");
    let text = iterator.as_str().unwrap();
    let read = |text: String| fixture.page(&mut text.into(), 1);
    for at in "things|".len()..text.len() {
        let mut forged = text.to_owned();
        forged.replace_range(at..=at, if &text[at..=at] == "A" { "B" } else { "A" });
        assert!(matches!(kind(read(forged)), Validation | ResourceNotFound), "{at}");
    }
    for (text, expected) in [
        (String::new(), Validation),
        (text.repeat(100), Validation),
        (text.replace("things|", "others|"), ResourceNotFound),
        (text.replace("things|", "absent|"), ResourceNotFound),
    ] {
        assert_eq!(kind(read(text)), expected);
    }
    assert_eq!([0, 1_001].map(|limit| kind(fixture.page(&mut iterator.clone(), limit))), [Validation; 2]);
    assert_eq!(fixture.call("ListStreams", json!({"Limit": 101})).unwrap_err().kind, Validation);
    for (kind_name, number) in [
        ("AT_SEQUENCE_NUMBER", Json::Null),
        ("LATEST", json!("100000000000000000000")),
        // A number of the other shard, one beyond the end, and one that is none.
        ("AT_SEQUENCE_NUMBER", json!("100000000000000000001")),
        ("AT_SEQUENCE_NUMBER", json!("100000000000000100100")),
        ("AT_SEQUENCE_NUMBER", json!("x".repeat(21))),
    ] {
        assert_eq!(kind(fixture.iterator_at(0, kind_name, &number)), Validation, "{number}");
    }
    let refusal = fixture.iterator_at(0, "AT_TIMESTAMP", &Json::Null).unwrap_err();
    assert_eq!(refusal.to_string(), "The ShardIteratorType AT_TIMESTAMP is not supported by Quorate");
    let arn = fixture.arn.as_str().unwrap();
    for (arn, expected) in [
        (format!("{arn}0"), ResourceNotFound),
        (arn.replace("123456789012", "210987654321"), AccessDenied),
        (arn.replace("/stream/", "/index/"), Validation),
    ] {
        assert_eq!(kind(fixture.call("DescribeStream", json!({"StreamArn": arn}))), expected);
    }

    let outsider = TestRequester { prefix: "others", ..ADMIN };
    let call = |operation, request| fixture.call_as(&outsider, operation, request);
    let unknown_shard = json!({"StreamArn": arn, "ShardId": "s".repeat(28), "ShardIteratorType": "LATEST"});
    assert_eq!(kind(fixture.call("GetShardIterator", unknown_shard.clone())), ResourceNotFound);
    fixture.take_requests();
    for (operation, request) in [
        ("GetRecords", json!({"ShardIterator": iterator})),
        ("GetShardIterator", unknown_shard),
        ("DescribeStream", json!({"StreamArn": arn})),
        ("ListStreams", json!({"TableName": "things"})),
    ] {
        assert_eq!(kind(call(operation, request)), AccessDenied);
    }
    assert!(fixture.take_requests().is_empty());
    assert_eq!(call("ListStreams", json!({})).unwrap()["Streams"].as_array().unwrap().len(), 1);

    fixture.advance(Duration::from_mins(14));
    let mut renewed = iterator.clone();
    fixture.page(&mut renewed, 1).unwrap();
    fixture.advance(Duration::from_mins(2));
    assert_eq!(kind(read(text.to_owned())), ExpiredIterator);
    fixture.page(&mut renewed, 1).unwrap();
}

#[test]
fn streams_and_shards_are_listed_in_pages() {
    let fixture = Fixture::with(BOTH, 16, RETENTION);
    let other = create(&fixture, "others", BOTH);
    fixture.set_stream(None).unwrap();
    let second = fixture.set_stream(Some("KEYS_ONLY")).unwrap()["LatestStreamArn"].take();
    let mut cursor = Json::Null;
    for (arn, has_more) in [(&other, true), (&fixture.arn, true), (&second, false)] {
        let mut page = fixture.call("ListStreams", json!({"Limit": 1, "ExclusiveStartStreamArn": cursor})).unwrap();
        cursor = page["LastEvaluatedStreamArn"].take();
        assert_eq!((&page["Streams"][0]["StreamArn"], !cursor.is_null()), (arn, has_more));
    }
    assert_eq!(kind(fixture.call("ListStreams", json!({"TableName": "absent"}))), ErrorKind::ResourceNotFound);
    let all = fixture.describe().unwrap()["Shards"].take();
    for expected in all.as_array().unwrap().chunks(8) {
        let request = json!({"StreamArn": fixture.arn, "Limit": 8, "ExclusiveStartShardId": cursor});
        let mut page = fixture.call("DescribeStream", request).unwrap()["StreamDescription"].take();
        cursor = page["LastEvaluatedShardId"].take();
        assert_eq!(page["Shards"], json!(expected));
    }
    assert!(cursor.is_null());
    let children =
        json!({"StreamArn": fixture.arn, "ShardFilter": {"Type": "CHILD_SHARDS", "ShardId": all[0]["ShardId"]}});
    assert_eq!(fixture.call("DescribeStream", children).unwrap()["StreamDescription"]["Shards"], json!([]));
}

#[test]
fn fault_at_any_step_of_a_write_leaves_each_change_once() {
    let late = Fault::ApplyLate(Duration::from_millis(30));
    let faults = [None, Some(Fault::LoseReply), Some(late), Some(Fault::Fail(FailureCode::Overloaded))];
    let is_once = |bug, fault: Option<Fault>, step| {
        let fixture = Fixture::new();
        fixture.inject_bug(bug);
        fixture.increment(0, "a").unwrap();
        fixture.increment(1, "a").unwrap();
        let mut steps = 0..;
        match fault {
            Some(fault) => fixture.set_hook(move |_| (steps.next() == Some(step)).then_some(fault)),
            None => fixture.crash_at(step),
        }
        let result = fixture.increment(0, "a");
        fixture.heal();
        let published = fixture.records().len();
        fixture.advance(Duration::from_secs(1));
        fixture.increment(1, "a").unwrap();
        let item = fixture.call("GetItem", key("a")).unwrap();
        let n: u64 = item["Item"]["n"]["N"].as_str().unwrap().parse().unwrap();
        let is_truthful = match result {
            Ok(_) => n == 4 && (published == 3 || fault.is_none()),
            Err(error) => error.kind == ErrorKind::InternalServerError || n == 3,
        };
        is_truthful && counts(&fixture.records()) == (1..=n).collect::<Vec<_>>()
    };
    for (fault, step) in faults.into_iter().flat_map(|fault| (0..8).map(move |step| (fault, step))) {
        assert!(is_once(None, fault, step), "{fault:?} at step {step}");
    }
    for bug in [InjectedBug::NoSearch, InjectedBug::ConflictCountsAsPublished, InjectedBug::WriteOverEvent] {
        assert!(!(0..8).all(|step| is_once(Some(bug), None, step)), "{bug:?}");
    }
}

#[test]
fn write_that_stalls_while_a_stream_is_enabled_succeeds_and_is_in_it_unless_overwritten() {
    let stall = Duration::from_secs(2);
    for (fault, is_overwritten, expected) in
        [(Fault::DelayRequest(stall), false, 1), (Fault::DelayReply(stall), true, 2)]
    {
        let mut fixture = Fixture::new();
        fixture.set_stream(None).unwrap();
        fixture.fail_next(RequestKind::Write, fault);
        let (result, mut reply) = fixture.run(join(fixture.nodes[1].call("UpdateItem", increment("a")), async {
            fixture.sleep(20 * LATENCY).await;
            let request = json!({"TableName": "things", "StreamSpecification": specification(Some(BOTH))});
            let reply = fixture.nodes[0].call("UpdateTable", request).await.unwrap();
            if is_overwritten {
                fixture.nodes[2].call("UpdateItem", increment("a")).await.unwrap();
            }
            reply
        }));
        result.unwrap();
        fixture.arn = reply["TableDescription"]["LatestStreamArn"].take();
        assert_eq!(counts(&fixture.records()), [expected]);
    }
}

#[test]
fn writes_of_a_hot_item_share_an_event_of_bounded_size() {
    for (padding, count, batches) in [(0, 300, 2), (30_000, 12, 3)] {
        let fixture = Fixture::new();
        let image = |n: usize| json!({"k": {"S": "a"}, "n": {"N": n.to_string()}, "pad": {"S": "x".repeat(padding)}});
        fixture.call("PutItem", json!({"TableName": "things", "Item": image(0)})).unwrap();
        // The item is absent in the middle of a batch.
        let images: Vec<_> = (0..=count).map(|n| if n == 2 { Json::Null } else { image(n) }).collect();
        let calls = images[1..].iter().map(|image| match image {
            Json::Null => fixture.nodes[0].call("DeleteItem", key("a")),
            _ => fixture.nodes[0].call("PutItem", json!({"TableName": "things", "Item": image})),
        });
        // Unlike `join_all`, this polls many futures in order.
        let mut calls: Vec<_> = calls.map(Box::pin).collect();
        assert!(calls.iter_mut().all(|call| call.now_or_never().is_none()));
        assert!(fixture.run(join_all(calls)).iter().all(Result::is_ok));
        let records = fixture.records();
        let changes: Vec<_> =
            records[1..].iter().map(|record| ["OldImage", "NewImage"].map(|name| &record["dynamodb"][name])).collect();
        assert!(changes.into_iter().eq(images.windows(2).map(|pair| [&pair[0], &pair[1]])));
        let ids: BTreeSet<_> = records.iter().map(|record| record["eventID"].to_string()).collect();
        assert_eq!(ids.len(), count + 1);
        assert_eq!(fixture.stored_items(), 1 + batches, "with {padding} bytes");
    }
}

#[test]
fn reader_publishes_an_abandoned_event() {
    let fixture = Fixture::new();
    fixture.abandon("a", 1);
    fixture.advance(Duration::from_secs(1));
    assert!(fixture.records().is_empty());
    fixture.call("GetItem", key("a")).unwrap();
    fixture.advance(Duration::from_secs(1));
    assert_eq!(counts(&fixture.records()), [1]);
}

#[test]
fn search_for_an_old_event_resumes_and_delays_no_other_write() {
    let fixture = Fixture::new();
    fixture.abandon("old", 1);
    let log = fixture.definition("things").streams[0].id.storage().as_bytes().clone();
    for slot in 0..6_000_u64 {
        let address = Address::new(log.clone(), vec![0].into(), slot.to_be_bytes().to_vec().into());
        fixture.state().put(address.unwrap(), vec![1, 0]);
    }
    // No request gets further than nine of the twelve pages.
    for is_done in [false, true] {
        let mut pages = 0;
        fixture.set_hook(move |request| {
            pages += usize::from(request.kind == RequestKind::Range);
            (pages > 10).then_some(Fault::Fail(FailureCode::TimedOut))
        });
        let began = fixture.elapsed();
        let other = async { fixture.nodes[1].call("UpdateItem", increment("new")).await.map(|_| fixture.elapsed()) };
        let (old, other) = fixture.run(join(fixture.nodes[1].call("UpdateItem", increment("old")), other));
        assert_eq!(failure(old), (!is_done).then_some(ErrorKind::ServiceUnavailable));
        assert!(other.unwrap() < began + Duration::from_millis(20));
    }
}

#[test]
fn busy_nodes_share_slots_and_none_starves() {
    let fixture = Fixture::new();
    let writer = async |k: usize| {
        for _ in 0..20 {
            let began = fixture.elapsed();
            // The last node has one writer, and the others have thirty each.
            fixture.nodes[k / 30].call("UpdateItem", increment(k)).await.unwrap();
            assert!(fixture.elapsed() < began + Duration::from_millis(100));
        }
    };
    fixture.run(join_all((0..61).map(writer)));
    assert!(fixture.requests() < 61 * 20 * 7 / 2);
    let mut iterator = fixture.iterator("TRIM_HORIZON");
    let records = [(); 2].map(|()| fixture.page(&mut iterator, 1_000).unwrap()).concat();
    for k in 0..61 {
        let own: Vec<_> =
            records.iter().filter(|record| record["dynamodb"]["Keys"] == key(k)["Key"]).cloned().collect();
        assert_eq!(counts(&own), (1..=20).collect::<Vec<_>>());
    }
}

/// A write without a stream takes two requests.
#[test]
fn write_with_a_stream_takes_at_most_eight_requests() {
    for (nodes, pause) in [(1, 0), (3, 0), (3, 10_000)] {
        let fixture = Fixture::with(BOTH, 16, RETENTION);
        fixture.take_requests();
        for k in 0..300 {
            fixture.increment(k % nodes, k).unwrap();
            fixture.advance(Duration::from_millis(pause));
        }
        let requests = fixture.take_requests().len();
        assert!(requests <= 300 * 8, "{requests} requests through {nodes} nodes");
    }
}

#[test]
fn one_read_of_the_trim_points_serves_the_writes_to_all_shards() {
    let fixture = Fixture::with(BOTH, 16, RETENTION);
    fixture.increment_at_once(10);
    fixture.advance(Duration::from_secs(1));
    fixture.take_requests();
    for k in 0..10 {
        fixture.increment(0, k).unwrap();
    }
    let reads = fixture.take_requests().iter().filter(|request| request.table == DYNAMODB_CATALOG_TABLE).count();
    assert_eq!(reads, 2, "the definition and the trim points");
}

#[test]
fn old_records_are_trimmed_only_by_an_agreed_clock() {
    let fixture = Fixture::new();
    fixture.count_to(3);
    let mut early = fixture.iterator("TRIM_HORIZON");
    let mut current = fixture.iterator("LATEST");
    let number = fixture.records()[2]["dynamodb"]["SequenceNumber"].take();
    fixture.sweep(50);
    assert_eq!(counts(&fixture.records()), [1, 2, 3]);
    fixture.run(fixture.rounds(fixture.sweeper().with_clock(|| None), 100));
    assert_eq!(counts(&fixture.records()), [1, 2, 3]);
    fixture.increment(0, "a").unwrap();
    fixture.sweep(3);
    assert_eq!(counts(&fixture.records()), [4]);
    assert_eq!(counts(&fixture.page(&mut current, 1).unwrap()), [4]);
    assert_eq!(kind(fixture.page(&mut early, 1)), ErrorKind::TrimmedDataAccess);
    assert_eq!(kind(fixture.iterator_at(0, "AT_SEQUENCE_NUMBER", &number)), ErrorKind::TrimmedDataAccess);
    // An idle log keeps only an empty slot and the marks.
    fixture.sweep(65);
    assert_eq!((fixture.records(), fixture.stored_items()), (Vec::new(), 2));
}

/// Regression test: the range listed the last slot, its get found it trimmed, and the empty page passed for the end.
#[test]
fn read_that_a_trim_overtakes_reports_trimmed_data() {
    let fixture = Fixture::new();
    fixture.increment(0, "a").unwrap();
    let request = json!({"ShardIterator": fixture.iterator("TRIM_HORIZON")});
    fixture.state().are_owners_divided = true;
    fixture
        .fail_if(Fault::DelayReply(3 * RETENTION), |request| request.node == 2 && request.kind == RequestKind::Range);
    let trim = async {
        fixture.sleep(Duration::from_secs(1)).await;
        fixture.state().are_owners_divided = false;
        fixture.rounds(fixture.sweeper(), 130).await;
    };
    let (page, ()) = fixture.run(join(fixture.nodes[2].call("GetRecords", request), trim));
    assert_eq!(kind(page), ErrorKind::TrimmedDataAccess);
}

#[test]
fn checkpoint_stays_valid_if_no_later_record_was_trimmed() {
    let fixture = Fixture::new();
    fixture.increment_at_once(7);
    let records = fixture.records();
    fixture.sweep(130);
    assert!(fixture.records().is_empty());
    fixture.increment(0, 0).unwrap();
    let after = |at: usize| fixture.iterator_at(0, "AFTER_SEQUENCE_NUMBER", &records[at]["dynamodb"]["SequenceNumber"]);
    assert_eq!(kind(after(5)), ErrorKind::TrimmedDataAccess);
    assert_eq!(counts(&fixture.page(&mut after(6).unwrap(), 10).unwrap()), [2]);
}

#[test]
fn corrupt_slot_can_be_skipped_and_stops_neither_writes_nor_trimming() {
    let fixture = Fixture::new();
    fixture.increment(0, "a").unwrap();
    fixture.abandon("a", 1);
    let stream = fixture.definition("things").streams[0].id.storage().as_bytes().clone();
    for (key, sort) in [(vec![0], 1_u64.to_be_bytes().to_vec()), (b"marks".to_vec(), Vec::new())] {
        fixture.state().put(Address::new(stream.clone(), key.into(), sort.into()).unwrap(), vec![0xff]);
    }
    fixture.increment(1, "a").unwrap();
    let mut iterator = fixture.iterator("TRIM_HORIZON");
    assert_eq!(counts(&fixture.page(&mut iterator, 10).unwrap()), [1]);
    let error = fixture.page(&mut iterator, 10).unwrap_err().to_string();
    let mut iterator = fixture.iterator_at(0, "AFTER_SEQUENCE_NUMBER", &error.rsplit(' ').next().into()).unwrap();
    assert_eq!(counts(&fixture.page(&mut iterator, 10).unwrap()), [2, 3]);
    fixture.sweep(65);
    assert!(fixture.records().is_empty());
}

#[test]
fn pass_that_left_an_event_behind_does_not_count() {
    let fixture = Fixture::new();
    fixture.abandon("a", 2);
    fixture.fail_in(&fixture.definition("things").id, RequestKind::Write, Fault::Fail(FailureCode::DiskFull));
    fixture.sweep(70);
    assert_eq!(counts(&fixture.records()), [1]);
}

#[test]
fn pass_that_outlasts_the_retention_is_not_held_to_the_budget_of_reads() {
    let fixture = Fixture::with(BOTH, 1, Duration::from_secs(10));
    fixture.increment_at_once(1_500);
    // Within the budget, most slices would be more than 12 seconds apart.
    fixture.fail_all(RequestKind::Scan, Fault::DelayReply(Duration::from_millis(250)));
    fixture.sweep(30);
    assert!(fixture.records().is_empty());
}

#[test]
fn interrupted_trimming_resumes_even_on_a_full_disk() {
    let fixture = Fixture::new();
    fixture.count_to(600);
    fixture.sweep(3);
    fixture.advance(RETENTION);
    let node = &fixture.nodes[0];
    // No attempt gets further than 400 deletes.
    for _ in 0..3 {
        let mut writes = 0;
        fixture.set_hook(move |request| {
            writes += usize::from(request.kind == RequestKind::Write);
            let is_refused = request.value_bytes > 0 && request.table != DYNAMODB_CATALOG_TABLE;
            (is_refused || writes > 400).then_some(Fault::Fail(FailureCode::DiskFull))
        });
        drop(fixture.run(maintain(&node.database, &node.store, &name(), Some(node.store.now()))));
    }
    assert_eq!(fixture.stored_items(), 2);
}

#[test]
fn delete_without_a_reserve_names_the_stream_and_succeeds_once_it_is_disabled() {
    let fixture = Fixture::new();
    fixture.increment(0, "settled").unwrap();
    fixture.abandon("unpublished", 1);
    fixture.fill_disks(false);
    let refusal = |k: &str| {
        let error = fixture.call("DeleteItem", key(k)).unwrap_err();
        assert_eq!(error.kind, ErrorKind::InsufficientStorage, "{error}");
        error.message
    };
    assert!(refusal("settled").contains("disable the stream"));
    assert!(!fixture.increment(0, "settled").unwrap_err().message.contains("disable the stream"));
    fixture.set_stream(None).unwrap();
    fixture.advance(Duration::from_secs(1));
    fixture.call("DeleteItem", key("settled")).unwrap();
    assert_eq!(fixture.call("GetItem", key("settled")).unwrap().get("Item"), None);
    assert!(refusal("unpublished").contains("retry once that has ended"));
    fixture.sweep(3);
    fixture.call("DeleteItem", key("unpublished")).unwrap();
    assert_eq!(kind(fixture.describe()), ErrorKind::ResourceNotFound);
    assert_eq!(fixture.nodes[1].database.stats.stream_cuts.get(), 1);
}

#[test]
fn every_delete_works_on_a_full_disk_and_has_its_record() {
    let fixture = Fixture::new();
    for k in ["single", "batch", "transaction", "expired"] {
        fixture.increment(0, k).unwrap();
    }
    fixture.abandon("unpublished", 1);
    fixture.call("UpdateTable", create_index_request("things", "by-n", ("n", "N"))).unwrap();
    let expiry = json!({"Value": {"N": (fixture.nodes[0].store.now().as_millis() / 1_000 - 1).to_string()}});
    let request = json!({"TableName": "things", "Key": key("expired")["Key"], "AttributeUpdates": {"ttl": expiry}});
    fixture.call("UpdateItem", request).unwrap();
    let mut iterator = fixture.iterator("LATEST");
    fixture.fill_disks(true);

    // The update must not get into the reserve through the batch of the delete.
    let node = &fixture.nodes[0];
    let updates = join_all(
        (0..20).map(|delay| fixture.after(delay * LATENCY, node.call("UpdateItem", increment("single")).map(kind))),
    );
    let (removal, errors) = fixture.run(join(node.call("DeleteItem", key("single")), updates));
    assert_eq!((removal.map(drop), errors), (Ok(()), vec![ErrorKind::InsufficientStorage; 20]));
    let deletes = ["batch", "unpublished"].map(|k| json!({"DeleteRequest": {"Key": key(k)["Key"]}}));
    fixture.call("BatchWriteItem", json!({"RequestItems": {"things": deletes}})).unwrap();
    fixture.call("TransactWriteItems", json!({"TransactItems": [{"Delete": key("transaction")}]})).unwrap();
    let ttl = json!({"Enabled": true, "AttributeName": "ttl"});
    fixture.call("UpdateTimeToLive", json!({"TableName": "things", "TimeToLiveSpecification": ttl})).unwrap();
    fixture.sweep(3);
    assert_eq!(fixture.call("Scan", json!({"TableName": "things"})).unwrap()["Count"], 0);
    let records = fixture.page(&mut iterator, 10).unwrap();
    assert_eq!((records.len(), records.iter().filter(|record| record["eventName"] == "REMOVE").count()), (6, 5));
}

#[test]
fn i31_cut_keeps_the_newest_records_and_repeats_none() {
    for (bug, repeats) in [(None, 0), (Some(InjectedBug::CutWithoutPass), 1)] {
        let fixture = Fixture::new();
        fixture.inject_bug(bug);
        let node = &fixture.nodes[1];
        node.database.stream_sizes.set_limit(|_| 2_000);
        // The record is in the log, but its event is still in the item.
        fixture.abandon("published", 2);
        fixture.count_to(100);
        let mut early = fixture.iterator("TRIM_HORIZON");
        let end = fixture.elapsed() + RETENTION / 10;
        while fixture.elapsed() < end {
            fixture.advance(fixture.run(maintain(&node.database, &node.store, &name(), None)).unwrap());
        }
        assert_eq!(kind(fixture.page(&mut early, 1)), ErrorKind::TrimmedDataAccess);
        let kept = counts(&fixture.records());
        assert!((10..20).contains(&kept.len()) && kept.ends_with(&[100]), "{kept:?}");
        assert_eq!(node.database.stream_sizes.take_cuts(), [(name(), CutCause::SizeLimit)].into());
        fixture.increment(0, "published").unwrap();
        assert_eq!(fixture.records().len(), kept.len() + 1 + repeats);
    }
}

#[test]
fn full_disks_cut_open_and_closed_streams_to_a_megabyte() {
    for has_reserve in [true, false] {
        for request in [None, Some("UpdateTable"), Some("DeleteTable")] {
            let fixture = Fixture::with("NEW_IMAGE", 1, RETENTION);
            fixture.nodes[1].database.stream_sizes.set_limit(|_| u64::MAX);
            for n in 1..=9 {
                let item = json!({"k": {"S": "a"}, "n": {"N": n.to_string()}, "v": {"S": "v".repeat(300_000)}});
                fixture.call("PutItem", json!({"TableName": "things", "Item": item})).unwrap();
            }
            fixture.sweep(3);
            assert_eq!(fixture.nodes[1].database.stats.stream_cuts.get(), 0);
            fixture.fill_disks(has_reserve);
            match request {
                Some("UpdateTable") => drop(fixture.set_stream(None).unwrap()),
                Some(operation) => drop(fixture.call(operation, json!({"TableName": "things"})).unwrap()),
                None => {}
            }
            fixture.sweep(10);
            if request == Some("DeleteTable") && !has_reserve {
                assert_eq!(kind(fixture.describe()), ErrorKind::ResourceNotFound);
            } else {
                assert_eq!(counts(&fixture.records()), [7, 8, 9], "{request:?}, {has_reserve}");
            }
        }
    }
}

/// Regression test: the cut needed the space that it would free.
#[test]
fn event_that_waits_for_space_keeps_only_later_records_from_a_cut() {
    let fixture = Fixture::new();
    fixture.count_to(5);
    fixture.abandon("unpublished", 1);
    let mut oldest = fixture.iterator("TRIM_HORIZON");
    fixture.fill_disks(false);
    assert_eq!(fixture.run(trim(&fixture.nodes[1].store, &name(), |_| true)), Ok(1));
    assert_eq!(kind(fixture.page(&mut oldest, 1)), ErrorKind::TrimmedDataAccess);
    fixture.heal();
    fixture.sweep(3);
    assert_eq!(counts(&fixture.records()), [5, 1]);
}

/// The event is in the log, but a full disk refuses the write that would show it.
#[test]
fn i31_cut_on_a_full_disk_repeats_no_record() {
    let fixture = Fixture::new();
    fixture.increment(0, "a").unwrap();
    fixture.abandon("published", 2);
    fixture.increment(0, "a").unwrap();
    fixture.fill_disks(false);
    fixture.run(trim(&fixture.nodes[1].store, &name(), |_| true)).unwrap();
    fixture.heal();
    let mut latest = fixture.iterator("LATEST");
    fixture.increment(1, "published").unwrap();
    assert_eq!(counts(&fixture.page(&mut latest, 10).unwrap()), [2]);
}

#[test]
fn trim_drops_the_records_of_the_chosen_streams() {
    let mut fixture = Fixture::new();
    fixture.increment(0, "a").unwrap();
    let mut of_deleted = fixture.iterator("TRIM_HORIZON");
    fixture.call("DeleteTable", json!({"TableName": "things"})).unwrap();
    fixture.arn = create(&fixture, "things", BOTH);
    fixture.abandon("a", 2);
    let mut iterators = ["TRIM_HORIZON", "LATEST"].map(|kind| fixture.iterator(kind));
    fixture.fill_disks(true);
    assert_eq!(fixture.run(trim(&fixture.nodes[1].store, &name(), |stream| !stream.is_open())), Ok(1));
    assert_eq!((kind(fixture.page(&mut of_deleted, 1)), fixture.records().len()), (ErrorKind::TrimmedDataAccess, 1));
    assert_eq!(fixture.run(trim(&fixture.nodes[1].store, &name(), |_| true)), Ok(2));
    assert_eq!((kind(fixture.page(&mut iterators[0], 1)), fixture.stored_items()), (ErrorKind::TrimmedDataAccess, 1));
    fixture.heal();
    fixture.increment(0, "a").unwrap();
    assert_eq!(counts(&fixture.page(&mut iterators[1], 10).unwrap()), [2]);
}

#[test]
fn publisher_that_stalls_past_a_trim_adds_no_duplicate_and_loses_nothing() {
    // The request of the first node that is delayed: the write of its item, of its slot, or a read of the log.
    let is_once = |bug, (kind, skipped, is_abandoned)| {
        let fixture = Fixture::new();
        fixture.inject_bug(bug);
        fixture.increment(1, "b").unwrap();
        if is_abandoned {
            fixture.abandon("a", 1);
        }
        let mut seen = 0..;
        let stall = Fault::DelayRequest(Duration::from_secs(70));
        fixture
            .fail_if(stall, move |request| request.node == 0 && request.kind == kind && seen.next() == Some(skipped));
        let (operation, request) = if is_abandoned { ("GetItem", key("a")) } else { ("UpdateItem", increment("a")) };
        let stalled = fixture.nodes[0].call(operation, request);
        let others = async {
            fixture.sleep(Duration::from_secs(1)).await;
            fixture.nodes[1].call("UpdateItem", increment("b")).await.unwrap();
            fixture.rounds(fixture.sweeper(), 75).await;
        };
        drop(fixture.run(join(stalled, others)));
        // If the item was written in time, the sweeper has published its event, and that has been trimmed.
        let expected = usize::from(kind == RequestKind::Write && skipped == 0);
        fixture.records().len() == expected
    };
    let stalls = [(RequestKind::Write, 0, false), (RequestKind::Write, 1, false), (RequestKind::Range, 0, true)];
    for stall in stalls {
        assert!(is_once(None, stall), "{stall:?}");
    }
    for bug in [InjectedBug::NoTrimCheck, InjectedBug::NoRereadAfterTrim, InjectedBug::TrimCheckOnlyAtTheEnd] {
        assert!(!stalls.into_iter().all(|stall| is_once(Some(bug), stall)), "{bug:?}");
    }
}

#[test]
fn mark_counts_only_after_its_pass() {
    let fixture = Fixture::new();
    fixture.increment(0, "a").unwrap();
    let node = &fixture.nodes[0];
    let table = fixture.run(LeasedTable::open(&node.database, &node.store, &node.store, &name())).unwrap();
    let start = fixture.run(begin_pass(&table, Some(node.store.now()))).unwrap();
    fixture.advance(2 * RETENTION);
    for (start, records) in [(PassStart::default(), 1), (start, 0)] {
        fixture.run(end_pass(&table, start)).unwrap();
        fixture.run(maintain(&node.database, &node.store, &name(), Some(node.store.now()))).unwrap();
        assert_eq!(fixture.records().len(), records);
    }
}

#[test]
fn closed_stream_ends_and_stays_readable_for_the_retention() {
    for is_deleted in [false, true] {
        let fixture = Fixture::with(BOTH, 2, RETENTION);
        let id = fixture.definition("things").streams[0].id.clone();
        fixture.increment(0, "a").unwrap();
        fixture.abandon("a", 1);
        if is_deleted {
            fixture.call("DeleteTable", json!({"TableName": "things"})).unwrap();
            create(&fixture, "things", BOTH);
        } else {
            let table = fixture.set_stream(None).unwrap();
            assert_eq!((&table["LatestStreamArn"], table.get("StreamSpecification")), (&fixture.arn, None));
        }
        assert_eq!(fixture.describe().unwrap()["StreamStatus"], "DISABLING");
        fixture.sweep(50);
        fixture.increment(0, "a").unwrap();
        let stream = fixture.describe().unwrap();
        assert_eq!(stream["StreamStatus"], "DISABLED");
        let mut records = Vec::new();
        for shard in 0..2 {
            let last = &stream["Shards"][shard]["SequenceNumberRange"]["EndingSequenceNumber"];
            for (kind, number) in [("TRIM_HORIZON", &Json::Null), ("LATEST", &Json::Null), ("AT_SEQUENCE_NUMBER", last)]
            {
                let mut iterator = fixture.iterator_at(shard, kind, number).unwrap();
                records.extend(fixture.page(&mut iterator, 10).unwrap());
                assert!(iterator.is_null());
            }
        }
        // The abandoned event of a deleted table is lost with its item. Its write was never acknowledged.
        assert_eq!(counts(&records), if is_deleted { vec![1] } else { vec![1, 2] });
        fixture.sweep(90);
        assert_eq!(kind(fixture.describe()), ErrorKind::ResourceNotFound);
        assert_eq!(fixture.addresses(&id), []);
    }
}

#[test]
fn pass_that_ends_a_stream_is_not_held_to_the_budget_of_reads() {
    let fixture = Fixture::new();
    fixture.increment_at_once(1_000);
    fixture.set_stream(None).unwrap();
    // Within the budget, the slices would be more than 12 seconds apart.
    fixture.fail_all(RequestKind::Scan, Fault::DelayReply(Duration::from_millis(250)));
    fixture.sweep(20);
    assert_eq!(fixture.describe().unwrap()["StreamStatus"], "DISABLED");
}

#[test]
fn late_publisher_appends_nothing_after_the_seal() {
    let fixture = Fixture::new();
    let mut writes = 0..;
    fixture.fail_if(Fault::DelayRequest(Duration::from_secs(3)), move |request| {
        request.node == 0 && request.kind == RequestKind::Write && writes.next() == Some(1)
    });
    let delete = async {
        fixture.sleep(Duration::from_millis(100)).await;
        fixture.nodes[1].call("DeleteTable", json!({"TableName": "things"})).await.unwrap();
        fixture.rounds(fixture.sweeper(), 5).await;
    };
    fixture.run(join(fixture.nodes[0].call("UpdateItem", increment("a")), delete)).0.unwrap();
    assert_eq!(fixture.nodes[0].database.stats.stream_records.get(), 0);
    assert_eq!(fixture.describe().unwrap()["StreamStatus"], "DISABLED");
}

#[test]
fn i51_new_stream_has_records_at_once_but_is_enabled_only_after_the_older_writes() {
    for (bug, early_status) in [(None, "ENABLING"), (Some(InjectedBug::NoWaitForWrites), "ENABLED")] {
        let mut fixture = Fixture::new();
        assert!(fixture.set_stream(Some(BOTH)).unwrap_err().message.contains("already has an enabled stream"));
        fixture.set_stream(None).unwrap();
        fixture.increment(1, "a").unwrap();
        let mut table = fixture.set_stream(Some("NEW_IMAGE")).unwrap();
        assert_eq!(table["StreamSpecification"], specification(Some("NEW_IMAGE")));
        fixture.arn = table["LatestStreamArn"].take();
        fixture.increment(1, "a").unwrap();
        assert_eq!(fixture.records().len(), 1);
        let node = &fixture.nodes[1];
        bug.inspect(|bug| node.database.inject_bug(*bug));
        // Each new sweeper starts the wait again.
        for (seconds, status) in [(11, early_status), (14, "ENABLED")] {
            fixture.run(fixture.rounds(Sweeper::new(node.database.clone(), &node.store), seconds));
            assert_eq!(fixture.describe().unwrap()["StreamStatus"], status);
        }
    }
}

/// The last node deletes an item under the new definition, and the second still has a lease on the old one.
#[test]
fn item_that_is_deleted_and_created_while_a_stream_changes_has_no_gap() {
    for (view, expected) in [(None, &["INSERT"][..]), (Some(BOTH), &["REMOVE", "INSERT"])] {
        let mut fixture = Fixture::new();
        if view.is_some() {
            fixture.set_stream(None).unwrap();
        }
        fixture.increment(1, "a").unwrap();
        let request = json!({"TableName": "things", "StreamSpecification": specification(view)});
        let (reply, ()) = fixture.run(join(fixture.nodes[0].call("UpdateTable", request), async {
            fixture.sleep(10 * LATENCY).await;
            fixture.nodes[2].call("DeleteItem", key("a")).await.unwrap();
            fixture.nodes[1].call("UpdateItem", increment("a")).await.unwrap();
        }));
        fixture.arn = reply.unwrap()["TableDescription"]["LatestStreamArn"].take();
        let names: Vec<_> = fixture.records().iter().map(|record| record["eventName"].clone()).collect();
        assert_eq!(names, expected);
    }
}

#[test]
fn name_keeps_eight_streams_of_its_table_and_eight_of_deleted_ones() {
    let fixture = Fixture::new();
    for _ in 0..10 {
        fixture.call("DeleteTable", json!({"TableName": "things"})).unwrap();
        create(&fixture, "things", BOTH);
    }
    for view in [None, Some(BOTH)].repeat(10) {
        fixture.set_stream(view).unwrap();
    }
    let listed = fixture.call("ListStreams", json!({"TableName": "things"})).unwrap();
    assert_eq!(listed["Streams"].as_array().unwrap().len(), 16);
    // Ten tables, two of their streams and three of the last table's.
    assert_eq!(super::catalog::entry(&fixture).dropped.len(), 15);
}

#[test]
fn slot_that_cannot_be_deleted_does_not_stop_trimming() {
    let fixture = Fixture::new();
    fixture.count_to(300);
    let stream = fixture.definition("things").streams[0].id.storage().as_bytes().clone();
    let slot =
        |number: u64| Address::new(stream.clone(), vec![0].into(), number.to_be_bytes().to_vec().into()).unwrap();
    let exists = |number| !fixture.state().get(&slot(number)).versions.is_empty();
    assert!(exists(290));
    fixture.state().unreadable = Some(slot(1));
    fixture.sweep(75);
    assert_eq!([1, 290].map(exists), [true, false]);
}
