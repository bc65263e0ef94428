//! Tests of the sweeper: purges, TTL, backfills, checks, and the sharing of its time.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use quorate_model::item_store::ItemStore as _;
use quorate_protocol::types::{Address, DYNAMODB_CATALOG_TABLE, DYNAMODB_TRANSACTIONS_TABLE, WallTime};
use quorate_protocol::wire::FailureCode;
use serde_json::{Value as Json, json};

use super::{Fault, RequestKind, StoreRequest, TestCluster, TestStore, create_index_request, failure};
use crate::envelope::{Attempt, EntryName, Envelope, Intent, Pending};
use crate::indexes::IndexStatus;
use crate::streams::StreamStatus;
use crate::sweeper::{Counts, Findings, SweepStatus, Sweeper, read_status, state_address, verify};
use crate::tables::catalog::catalog_address;
use crate::tables::{TableDefinition, TableId, begin_restore, finish_restore};
use crate::value::tests::item;
use crate::{ErrorKind, InjectedBug};

/// A sweeper of all partitions, with the sums of its stats.
struct Runner<'a> {
    cluster: &'a TestCluster,
    sweeper: Sweeper<TestStore>,
    purged_items: u64,
    errors: Vec<String>,
}

impl<'a> Runner<'a> {
    fn new(cluster: &'a TestCluster, node: usize) -> Self {
        let node = &cluster.nodes[node];
        let sweeper = Sweeper::new(node.database.clone(), &node.store).without_write_wait();
        Self { cluster, sweeper, purged_items: 0, errors: Vec::new() }
    }

    /// Runs rounds as a node does until `is_done` holds, for at most `seconds`. Returns whether it holds.
    async fn rounds(&mut self, seconds: u64, is_done: impl Fn() -> bool) -> bool {
        let end = self.cluster.elapsed() + Duration::from_secs(seconds);
        while self.cluster.elapsed() < end && !is_done() {
            let stats = self.sweeper.run_round().await;
            self.purged_items += stats.purged_items;
            self.errors.extend(stats.error.map(|error| error.message));
            self.cluster.sleep(Sweeper::<TestStore>::INTERVAL).await;
        }
        is_done()
    }

    fn run(&mut self, seconds: u64) {
        self.cluster.run(self.rounds(seconds, || false));
    }

    /// Returns whether the internal table `id` has `count` items within `seconds`.
    fn reaches(&mut self, id: &TableId, count: usize, seconds: u64) -> bool {
        let cluster = self.cluster;
        cluster.run(self.rounds(seconds, || cluster.addresses(id).len() == count))
    }
}

fn create(cluster: &TestCluster, name: &str) -> TableDefinition {
    cluster.create_table(name, ("k", "S"), None);
    cluster.definition(name)
}

fn ttl_request(name: &str, enabled: bool, attribute: &str) -> Json {
    json!({"TableName": name, "TimeToLiveSpecification": {"Enabled": enabled, "AttributeName": attribute}})
}

fn create_with_ttl(cluster: &TestCluster, name: &str) -> TableDefinition {
    create(cluster, name);
    cluster.call("UpdateTimeToLive", ttl_request(name, true, "t")).unwrap();
    cluster.definition(name)
}

/// Adds an index on `t` to the table `things`, and returns its ID.
fn add_index(cluster: &TestCluster) -> TableId {
    cluster.call("UpdateTable", create_index_request("things", "by-t", ("t", "N"))).unwrap();
    cluster.definition("things").indexes.pop().unwrap().id
}

fn is_active(cluster: &TestCluster) -> bool {
    cluster.definition("things").indexes.iter().all(|index| index.status == IndexStatus::Active)
}

/// Returns the number that is `offset` seconds from now.
fn time(cluster: &TestCluster, offset: i64) -> Json {
    json!({"N": (cluster.nodes[0].store.now().as_millis() / 1_000).strict_add_signed(offset).to_string()})
}

/// Stores an item with the attribute `t`, without a request.
fn put(cluster: &TestCluster, table: &TableDefinition, key: impl std::fmt::Display, t: &Json) -> Address {
    let item = item(&json!({"k": {"S": key.to_string()}, "t": t}));
    let address = table.key_schema.encode_item_key(&item).unwrap().address(table.storage());
    cluster.state().put(address.clone(), Envelope::of_image(table.version, item).encode());
    address
}

fn put_many(cluster: &TestCluster, table: &TableDefinition, count: usize, offset: i64) {
    let t = time(cluster, offset);
    (0..count).for_each(|key| drop(put(cluster, table, format!("{offset} {key}"), &t)));
}

/// Stores an item that has an intent of a transaction without a record.
fn hold(cluster: &TestCluster, table: &TableDefinition) {
    let address = put(cluster, table, "held", &time(cluster, 1_000));
    let envelope = cluster.envelope(&address).unwrap();
    let intent = Intent { attempt: Attempt { record: Bytes::from_static(b"r"), id: 1 }, change: None };
    cluster.state().put(address, Envelope { pending: Some(Pending::Intent(intent)), ..envelope }.encode());
}

fn fail_transaction_records(cluster: &TestCluster) {
    cluster.fail_if(Fault::Fail(FailureCode::Unreadable), |request| request.table == DYNAMODB_TRANSACTIONS_TABLE);
}

fn exists(cluster: &TestCluster, address: &Address) -> bool {
    !cluster.state().get(address).versions.is_empty()
}

fn status(cluster: &TestCluster) -> SweepStatus {
    cluster.run(read_status(&cluster.nodes[0].store, &cluster.definition("things"))).unwrap()
}

fn count_gets(requests: &[StoreRequest], table: &[u8]) -> usize {
    requests.iter().filter(|request| request.kind == RequestKind::Get && request.table == table).count()
}

#[test]
fn purge_deletes_late_writes_and_the_saved_state_and_spares_the_new_table() {
    let cluster = TestCluster::new();
    let old = create_with_ttl(&cluster, "things");
    let mut runner = Runner::new(&cluster, 1);
    runner.run(1);
    assert!(exists(&cluster, &state_address(&old.name, &old.id)));
    assert_eq!(cluster.definition("things"), old);
    assert_eq!(cluster.call("ListTables", json!({})).unwrap()["TableNames"], json!(["things"]));

    cluster.call("DeleteTable", json!({"TableName": "things"})).unwrap();
    let new = create(&cluster, "things");
    put_many(&cluster, &old, 300, 0);
    put_many(&cluster, &new, 300, 0);
    runner.run(11);
    assert_eq!(runner.purged_items, 0);
    assert!(runner.reaches(&old.id, 0, 3));
    runner.run(40);
    put_many(&cluster, &old, 1, 1);
    runner.run(20);
    assert_eq!(runner.purged_items, 301);
    assert_eq!([&old, &new].map(|table| cluster.addresses(&table.id).len()), [0, 300]);
    assert!(!exists(&cluster, &state_address(&old.name, &old.id)));
    assert_eq!(cluster.run(runner.sweeper.run_round()).purges_pending, 0);
    assert_eq!(runner.errors, [""; 0]);
}

#[test]
fn purge_outlasts_failures_and_a_new_sweeper_waits_again() {
    let cluster = TestCluster::new();
    let table = create(&cluster, "things");
    put_many(&cluster, &table, 1, 0);
    cluster.call("DeleteTable", json!({"TableName": "things"})).unwrap();
    cluster.set_hook(|request| (request.table != DYNAMODB_CATALOG_TABLE).then_some(Fault::Fail(FailureCode::TimedOut)));
    let mut runner = Runner::new(&cluster, 0);
    runner.run(100);
    assert!(runner.errors.iter().any(|error| error.contains("purge the deleted data of table things")));

    cluster.heal();
    runner = Runner::new(&cluster, 1);
    runner.run(55);
    assert!(runner.purged_items == 1 && exists(&cluster, &catalog_address(&table.name)));
    // A round that cannot list the catalog does not restart the delay.
    cluster.set_hook(|_| Some(Fault::Fail(FailureCode::TimedOut)));
    runner.run(2);
    cluster.heal();
    runner.run(8);
    assert!(!exists(&cluster, &catalog_address(&table.name)));
}

#[test]
fn idle_sweeper_sends_nothing_without_tables_and_little_with_them() {
    let cluster = TestCluster::new();
    let mut runner = Runner::new(&cluster, 0);
    runner.run(30);
    assert!(cluster.take_requests().iter().all(|request| request.kind == RequestKind::LocalScan));

    (0..20).for_each(|number| drop(create(&cluster, &format!("table{number}"))));
    runner.run(400);
    cluster.take_requests();
    runner.run(300);
    let gets = count_gets(&cluster.take_requests(), DYNAMODB_CATALOG_TABLE.as_bytes());
    assert!(gets <= 20, "{gets}");
}

#[test]
fn sweeper_whose_copy_of_the_catalog_is_unverified_asks_the_other_owners() {
    let cluster = TestCluster::new();
    let table = create_with_ttl(&cluster, "things");
    put_many(&cluster, &table, 1, -1);
    cluster.fail_all(RequestKind::LocalScan, Fault::Fail(FailureCode::Unreadable));
    assert!(Runner::new(&cluster, 0).reaches(&table.id, 0, 1));
}

#[test]
fn ttl_is_enabled_and_disabled_with_the_errors_of_aws() {
    let cluster = TestCluster::new();
    create(&cluster, "things");
    let enabled = json!({"TimeToLiveStatus": "ENABLED", "AttributeName": "t"});
    let disabled = json!({"TimeToLiveStatus": "DISABLED"});
    let other = "TimeToLive is active on a different AttributeName: current AttributeName is t";
    for (enable, attribute, error, description) in [
        (false, "t", Some("TimeToLive is already disabled"), &disabled),
        (true, "t", None, &enabled),
        (true, "t", Some("TimeToLive is already enabled"), &enabled),
        (true, "u", Some(other), &enabled),
        (false, "u", Some(other), &enabled),
        (false, "t", None, &disabled),
    ] {
        let request = ttl_request("things", enable, attribute);
        let reply = json!({"TimeToLiveSpecification": request["TimeToLiveSpecification"]});
        let expected = error.map_or(Ok(reply), |error| Err(crate::Error::validation(error)));
        assert_eq!(cluster.call("UpdateTimeToLive", request), expected);
        let described = cluster.call("DescribeTimeToLive", json!({"TableName": "things"})).unwrap();
        assert_eq!(described["TimeToLiveDescription"], *description);
    }
    let missing = cluster.call("UpdateTimeToLive", ttl_request("missing", true, "t"));
    assert_eq!(missing.unwrap_err().kind, ErrorKind::ResourceNotFound);
}

#[test]
fn only_a_number_of_seconds_in_the_last_five_years_expires() {
    const YEAR: i64 = 365 * 24 * 3_600;
    let cluster = TestCluster::new();
    let table = create_with_ttl(&cluster, "things");
    let past = time(&cluster, -10)["N"].as_str().unwrap().to_owned();
    let cases = [
        (time(&cluster, -1), true),
        (time(&cluster, 2), true),
        (time(&cluster, -4 * YEAR), true),
        (json!({"N": format!("{past}.5")}), true),
        (time(&cluster, 10), false),
        (time(&cluster, -6 * YEAR), false),
        (json!({"N": format!("{past}000")}), false),
        (json!({"N": format!("-{past}")}), false),
        (json!({"N": "0"}), false),
        (json!({"N": "9e125"}), false),
        (json!({"S": past}), false),
        (json!({"NS": [past]}), false),
        (json!({"L": [{"N": past}]}), false),
        (json!({"NULL": true}), false),
    ];
    let stored: Vec<_> = cases.iter().enumerate().map(|(key, (t, _))| put(&cluster, &table, key, t)).collect();
    Runner::new(&cluster, 1).run(4);
    for ((t, is_deleted), address) in cases.iter().zip(&stored) {
        assert_eq!(exists(&cluster, address), !is_deleted, "{t}");
    }
    assert_eq!(cluster.nodes[1].database.stats.expired_items.get(), 4);
}

#[test]
fn expiry_follows_the_agreed_time_and_stops_without_one() {
    let cluster = TestCluster::new();
    let table = create_with_ttl(&cluster, "things");
    put_many(&cluster, &table, 1, -100);
    put_many(&cluster, &table, 1, -10);
    let agreed = Arc::new(Mutex::new(None));
    let clock = agreed.clone();
    let mut runner = Runner::new(&cluster, 0);
    runner.sweeper = runner.sweeper.with_clock(move || *clock.lock().unwrap());
    let earlier = WallTime::from_millis(cluster.nodes[0].store.now().as_millis() - 50_000);
    let age = || cluster.nodes[0].database.stats.sweep_age_millis.get();
    assert!(!runner.reaches(&table.id, 1, 10) && age() > 9_000);
    *agreed.lock().unwrap() = Some(earlier);
    runner.run(10);
    assert!(cluster.addresses(&table.id).len() == 1 && age() < 1_500);
}

#[test]
fn item_that_is_renewed_after_the_sweeper_read_it_survives() {
    for delay in 0..40 {
        let cluster = TestCluster::new();
        let table = create_with_ttl(&cluster, "things");
        let address = put(&cluster, &table, "a", &time(&cluster, -1));
        let request = json!({"TableName": "things", "Item": {"k": {"S": "a"}, "t": time(&cluster, 100)}});
        let renew = cluster.after(Duration::from_millis(delay), cluster.nodes[0].call("PutItem", request));
        cluster.run(join(Runner::new(&cluster, 1).rounds(1, || false), renew)).1.unwrap();
        assert!(exists(&cluster, &address), "{delay}");
    }
}

#[test]
fn expiry_of_a_thousand_items_a_second_keeps_up_with_slow_writes() {
    let cluster = TestCluster::new();
    let table = create_with_ttl(&cluster, "things");
    put_many(&cluster, &table, 2_000, -1);
    cluster.fail_all(RequestKind::Write, Fault::DelayReply(Duration::from_millis(60)));
    assert!(Runner::new(&cluster, 0).reaches(&table.id, 0, 2));
}

#[test]
fn reads_that_change_nothing_take_two_percent_of_the_time_of_all_tables() {
    let cluster = TestCluster::new();
    let tables = ["one", "two", "three"].map(|name| create_with_ttl(&cluster, name));
    for table in &tables {
        put_many(&cluster, table, 40, 10_000);
    }
    cluster.fail_all(RequestKind::Scan, Fault::DelayReply(Duration::from_millis(30)));
    let mut runner = Runner::new(&cluster, 0);
    runner.run(10);
    cluster.take_requests();
    runner.run(200);
    // A pass takes at least four rounds of listings, so 2% of 200 seconds suffice for at most 32. Checks add two each.
    let requests = cluster.take_requests();
    let passes = tables.each_ref().map(|table| count_gets(&requests, table.storage().as_bytes()) / 40);
    assert!(passes.iter().all(|passes| (5..=13).contains(passes)), "{passes:?}");
}

#[test]
fn unavailable_table_and_corrupt_or_failing_items_do_not_stop_other_work() {
    let cluster = TestCluster::new();
    let broken: Vec<_> = (0..3).map(|number| create_with_ttl(&cluster, &format!("broken{number}"))).collect();
    let table = create_with_ttl(&cluster, "things");
    put_many(&cluster, &table, 300, -1);
    let corrupt = put(&cluster, &table, "corrupt", &time(&cluster, -1));
    cluster.state().put(corrupt, "garbage");
    // The record of this intent cannot be read.
    hold(&cluster, &table);
    let storage = table.storage().as_bytes().clone();
    cluster.set_hook(move |request| match &request.table {
        table if *table == storage || table == DYNAMODB_CATALOG_TABLE => None,
        table if broken.iter().any(|definition| definition.storage().as_bytes() == table) => {
            Some(Fault::TimeOut(Duration::from_secs(4)))
        }
        _ => Some(Fault::Fail(FailureCode::Unreadable)),
    });
    let mut runner = Runner::new(&cluster, 0);
    assert!(runner.reaches(&table.id, 2, 3));
    runner.run(3);
    assert!(runner.errors.iter().any(|error| error.contains("failed to sweep table things")), "{:?}", runner.errors);
    let stats = &cluster.nodes[0].database.stats;
    assert!(stats.sweep_failures.get() > 0 && stats.sweep_age_millis.get() > 3_000);
}

#[test]
fn small_backfill_ends_within_a_second_and_skips_keys_of_the_wrong_type() {
    let cluster = TestCluster::new();
    let table = create(&cluster, "things");
    put_many(&cluster, &table, 200, 0);
    put(&cluster, &table, "text", &json!({"S": "x"}));
    let mut runner = Runner::new(&cluster, 1);
    runner.run(100);
    let index = add_index(&cluster);
    runner.run(1);
    assert!(is_active(&cluster));
    assert_eq!(cluster.addresses(&index).len(), 200);
    runner.run(1);
    let stats = &cluster.nodes[1].database.stats;
    assert_eq!([&stats.backfilled_items, &stats.backfills_pending].map(crate::Counter::get), [201, 0]);
}

/// Returns whether a write under the last lease without an index is in that index once it is active.
fn is_last_write_indexed(bug: Option<InjectedBug>) -> bool {
    let cluster = TestCluster::new();
    create(&cluster, "things");
    bug.inspect(|bug| cluster.nodes[1].database.inject_bug(*bug));
    let request = |key: &str| json!({"TableName": "things", "Item": {"k": {"S": key}, "t": {"N": "1"}}});
    cluster.call_at(2, "PutItem", request("first")).unwrap();
    let sweep = async {
        cluster.sleep(Duration::from_millis(10)).await;
        Runner::new(&cluster, 1).rounds(1, || false).await
    };
    let write = cluster.after(Duration::from_millis(120), cluster.nodes[2].call("PutItem", request("last")));
    let add_index = cluster.nodes[0].call("UpdateTable", create_index_request("things", "by-t", ("t", "N")));
    let (added, (_, written)) = cluster.run(join(add_index, join(sweep, write)));
    assert_eq!((failure(added), failure(written)), (None, None));
    assert!(is_active(&cluster));
    cluster.addresses(&cluster.definition("things").indexes[0].id).len() == 2
}

#[test]
fn backfill_waits_until_no_node_writes_under_the_old_definition() {
    assert!(is_last_write_indexed(None));
    assert!(!is_last_write_indexed(Some(InjectedBug::NoWaitForLeases)));
}

/// Returns whether the active index has each stored item, after a write whose node has stopped was `delay` on its way.
fn is_late_write_indexed(delay: Duration, bug: Option<InjectedBug>) -> bool {
    let cluster = TestCluster::new();
    let table = create(&cluster, "things");
    bug.inspect(|bug| cluster.nodes.iter().for_each(|node| node.database.inject_bug(*bug)));
    cluster.state().refuses_overdue_writes = true;
    let mut is_stopped = false;
    cluster.set_hook(move |request| match request.kind {
        _ if request.node != 2 => None,
        _ if is_stopped => Some(Fault::TimeOut(Duration::from_secs(100))),
        RequestKind::Write => {
            is_stopped = true;
            Some(Fault::ApplyLate(delay))
        }
        _ => None,
    });
    let request = json!({"TableName": "things", "Item": {"k": {"S": "late"}, "t": {"N": "1"}}});
    let add_index = cluster.nodes[0].call("UpdateTable", create_index_request("things", "by-t", ("t", "N")));
    let node = &cluster.nodes[1];
    let mut runner = Runner { sweeper: Sweeper::new(node.database.clone(), &node.store), ..Runner::new(&cluster, 1) };
    let sweep = cluster.after(Duration::from_millis(10), async {
        add_index.await.unwrap();
        runner.rounds(20, || false).await
    });
    drop(cluster.run(join(cluster.nodes[2].call("PutItem", request), sweep)));
    assert!(is_active(&cluster));
    cluster.addresses(&cluster.definition("things").indexes[0].id).len() == cluster.addresses(&table.id).len()
}

#[test]
fn i51_backfill_outlasts_a_late_write_whose_writer_cannot_complete_it() {
    for (seconds, bug) in [(9, InjectedBug::NoWaitForWrites), (15, InjectedBug::WriteWithoutDeadline)] {
        assert!(is_late_write_indexed(Duration::from_secs(seconds), None));
        assert!(!is_late_write_indexed(Duration::from_secs(seconds), Some(bug)));
    }
}

#[test]
fn backfill_repeats_failed_pages_and_is_resumed_by_another_node() {
    let cluster = TestCluster::new();
    let table = create(&cluster, "things");
    put_many(&cluster, &table, 1_000, 0);
    let index = add_index(&cluster);
    let mut writes = 0;
    cluster.set_hook(move |request| {
        writes += u32::from(request.kind == RequestKind::Write);
        match request.kind {
            RequestKind::Write if writes == 100 => Some(Fault::Fail(FailureCode::DiskFull)),
            RequestKind::Write => Some(Fault::DelayReply(Duration::from_millis(500))),
            _ => None,
        }
    });
    Runner::new(&cluster, 1).run(8);
    cluster.advance(Duration::from_secs(2));
    let progress = status(&cluster).backfill.unwrap();
    assert!(!is_active(&cluster) && (1..100).contains(&progress.percent), "{progress:?}");
    assert_eq!(cluster.nodes[1].database.stats.backfills_pending.get(), 1);

    cluster.heal();
    Runner::new(&cluster, 2).run(1);
    assert!(is_active(&cluster) && status(&cluster).backfill.is_none());
    assert_eq!(cluster.nodes[2].database.stats.backfilled_items.get(), 1_000 - progress.items);
    assert_eq!(cluster.addresses(&index).len(), 1_000);
}

#[test]
fn backfill_waits_only_for_intents_that_are_older_than_the_index() {
    for is_older in [true, false] {
        let cluster = TestCluster::new();
        let table = create(&cluster, "things");
        let index = add_index(&cluster);
        hold(&cluster, &table);
        if !is_older {
            let address = cluster.addresses(&table.id).remove(0);
            let mut envelope = cluster.envelope(&address).unwrap();
            envelope.content.entries.push(EntryName { index: index.as_u128(), nonce: 1 });
            cluster.state().put(address, envelope.encode());
        }
        fail_transaction_records(&cluster);
        let mut runner = Runner::new(&cluster, 1);
        runner.run(5);
        assert_eq!(is_active(&cluster), !is_older);
        cluster.heal();
        runner.run(6);
        assert!(is_active(&cluster));
    }
}

/// Creates a table with `items` items, and a stream that needs one complete pass to become disabled.
fn create_with_closed_stream(cluster: &TestCluster, items: usize) -> TableDefinition {
    put_many(cluster, &create(cluster, "things"), items, 0);
    for stream in [json!({"StreamEnabled": true, "StreamViewType": "KEYS_ONLY"}), json!({"StreamEnabled": false})] {
        cluster.call("UpdateTable", json!({"TableName": "things", "StreamSpecification": stream})).unwrap();
    }
    cluster.definition("things")
}

fn is_sealed(cluster: &TestCluster) -> bool {
    cluster.definition("things").streams[0].status == StreamStatus::Disabled
}

#[test]
fn failing_item_without_an_event_does_not_hold_up_streams() {
    let cluster = TestCluster::new();
    hold(&cluster, &create_with_closed_stream(&cluster, 10));
    fail_transaction_records(&cluster);
    Runner::new(&cluster, 1).run(10);
    assert!(is_sealed(&cluster));
}

#[test]
fn pass_that_another_node_finishes_counts_for_streams() {
    let cluster = TestCluster::new();
    let table = create_with_closed_stream(&cluster, 1_500);
    // One slice past the middle takes so long that its cursor is saved, and the sweeper is dropped during it.
    let storage = table.storage().as_bytes().clone();
    let mut gets = 0..;
    cluster.fail_if(Fault::DelayReply(Duration::from_secs(61)), move |request| {
        request.kind == RequestKind::Get && request.table == storage && gets.next() == Some(900)
    });
    Runner::new(&cluster, 1).run(5);
    cluster.advance(Duration::from_secs(62));
    assert!(!is_sealed(&cluster));
    cluster.heal();
    cluster.take_requests();
    Runner::new(&cluster, 2).run(2);
    let gets = count_gets(&cluster.take_requests(), table.storage().as_bytes());
    assert!(is_sealed(&cluster) && gets < 750, "{gets}");
}

#[test]
fn restored_table_is_backfilled_once_its_items_are_in() {
    let cluster = TestCluster::new();
    create(&cluster, "things");
    add_index(&cluster);
    let store = &cluster.nodes[0].store;
    let saved = cluster.definition("things");
    let copy = cluster.run(begin_restore(store, &saved, &"copy".parse().unwrap(), "backup")).unwrap();
    let mut runner = Runner::new(&cluster, 1);
    runner.run(3);
    put_many(&cluster, &copy, 10, 0);
    cluster.run(finish_restore(store, &copy)).unwrap();
    assert!(runner.reaches(&copy.indexes[0].id, 10, 2));
    runner.run(1);
    assert_eq!(cluster.definition("copy").indexes[0].status, IndexStatus::Active);
}

#[test]
fn small_table_is_counted_within_a_minute_and_again_when_it_has_changed() {
    let cluster = TestCluster::new();
    let table = create(&cluster, "things");
    put(&cluster, &table, "a", &json!({"S": "xyz"}));
    // A state that cannot be decoded is replaced.
    cluster.state().put(state_address(&table.name, &table.id), "garbage");
    let mut runner = Runner::new(&cluster, 1);
    runner.run(62);
    assert_eq!(status(&cluster).counts(&table.id), Counts { items: 1, bytes: 6 });
    put_many(&cluster, &table, 4, 0);
    runner.run(200);
    assert_eq!(status(&cluster).counts(&table.id).items, 5);

    // Neither the same counts nor a restart cause another check soon, but a new index does.
    runner = Runner::new(&cluster, 2);
    cluster.take_requests();
    runner.run(70);
    assert_eq!(count_gets(&cluster.take_requests(), table.storage().as_bytes()), 0);
    let index = add_index(&cluster);
    runner.run(63);
    assert_eq!(status(&cluster).counts(&index).items, 4);
}

#[test]
fn verify_writes_missing_entries_and_deletes_dead_ones() {
    let cluster = TestCluster::new();
    let table = create(&cluster, "things");
    put_many(&cluster, &table, 200, 0);
    let index = add_index(&cluster);
    Runner::new(&cluster, 1).run(1);
    let run = || cluster.run(verify(&cluster.nodes[0].store, &table.name, &mut |_| ())).unwrap();
    let clean = run();
    assert_eq!((clean.findings, clean.table.items), (Findings::default(), 200));
    assert_eq!(clean.indexes, [("by-t".to_owned(), Some(clean.table))]);

    let lost = cluster.addresses(&index).pop().unwrap();
    cluster.state().delete(lost);
    // This item does not even name an entry.
    put(&cluster, &table, "new", &time(&cluster, 0));
    let entries = cluster.addresses(&index).len();
    let found = run();
    assert_eq!(found.findings, Findings { missing_entries: 2, ..Findings::default() });
    assert_eq!(cluster.addresses(&index).len(), entries + 2);

    put(&cluster, &table, "new", &json!({"S": "not indexed"}));
    cluster.state().put(Address::new(table.storage().as_bytes().clone(), "x".into(), Bytes::new()).unwrap(), "garbage");
    let found = run();
    assert_eq!(found.findings, Findings { dead_entries: 1, undecodable_items: 1, ..Findings::default() });
    assert!(found.error.unwrap().message.contains(r#"{"k":{"S":"x"}}"#));
}

#[test]
fn second_owner_takes_over_only_if_the_first_makes_no_progress() {
    for (work, is_first_working) in [("ttl", true), ("ttl", false), ("backfill", false), ("purge", false)] {
        let cluster = TestCluster::new();
        let table = if work == "ttl" { create_with_ttl(&cluster, "things") } else { create(&cluster, "things") };
        put_many(&cluster, &table, 1, -1);
        let (id, count) = match work {
            "backfill" => (add_index(&cluster), 1),
            _ => (table.id.clone(), 0),
        };
        if work == "purge" {
            cluster.call("DeleteTable", json!({"TableName": "things"})).unwrap();
        }
        cluster.fail_if(Fault::Fail(FailureCode::TimedOut), move |request| request.node == 1 && !is_first_working);
        let sweeper = |rank| Runner::new(&cluster, rank + 1).sweeper.with_speed(20).with_rank(move |_| Some(rank));
        let [mut first, mut second] = [0, 1].map(sweeper);
        let mut taken_over = Vec::new();
        while cluster.elapsed() < Duration::from_secs(18) {
            cluster.run(first.run_round());
            taken_over.extend(cluster.run(second.run_round()).taken_over);
            cluster.advance(Sweeper::<TestStore>::INTERVAL);
        }
        assert_eq!((cluster.addresses(&id).len(), taken_over.is_empty()), (count, is_first_working), "{work}");
    }
}

#[test]
fn stalled_backfill_is_taken_over_although_the_sweep_of_its_table_goes_on() {
    let cluster = TestCluster::new();
    put_many(&cluster, &create_with_ttl(&cluster, "things"), 1, 1_000);
    let index = add_index(&cluster).storage().as_bytes().clone();
    cluster.fail_if(Fault::Fail(FailureCode::TimedOut), move |request| request.node == 1 && request.table == index);
    let [mut first, mut second] = [0, 1].map(|rank| {
        let runner = Runner::new(&cluster, rank + 1);
        Runner { sweeper: runner.sweeper.with_speed(20).with_rank(move |_| Some(rank)), ..runner }
    });
    cluster.run(join(first.rounds(20, || false), second.rounds(20, || false)));
    assert!(is_active(&cluster));
}

/// Makes the gets of `table` so slow that a few slices use up a budget of reads.
fn slow_down(cluster: &TestCluster, table: &TableDefinition) {
    cluster.fail_in(&table.id, RequestKind::Get, Fault::DelayReply(Duration::from_millis(60)));
}

#[test]
fn expiry_runs_at_full_speed_in_a_table_that_is_mostly_live() {
    let cluster = TestCluster::new();
    let table = create_with_ttl(&cluster, "things");
    put_many(&cluster, &table, 1_250, 10_000);
    put_many(&cluster, &table, 250, -1);
    slow_down(&cluster, &table);
    Runner::new(&cluster, 0).run(10);
    assert_eq!(cluster.addresses(&table.id).len(), 1_250);
}

#[test]
fn check_of_a_large_table_does_not_delay_expiry() {
    let cluster = TestCluster::new();
    let large = create(&cluster, "large");
    slow_down(&cluster, &large);
    let table = create_with_ttl(&cluster, "things");
    let mut runner = Runner::new(&cluster, 0);
    runner.run(59);
    put_many(&cluster, &large, 1_200, 0);
    runner.run(4);
    for _ in 0..3 {
        put_many(&cluster, &table, 1, -1);
        assert!(runner.reaches(&table.id, 0, 2));
    }
}

#[test]
fn tables_with_only_a_stream_are_swept_rarely_and_do_not_delay_expiry() {
    for count in [1, 20] {
        let cluster = TestCluster::new();
        for number in 0..count {
            let mut request = super::create_table_request(&format!("stream{number}"), ("k", "S"), None);
            request["StreamSpecification"] = json!({"StreamEnabled": true, "StreamViewType": "KEYS_ONLY"});
            cluster.call("CreateTable", request).unwrap();
            put_many(&cluster, &cluster.definition(&format!("stream{number}")), 1, 0);
        }
        let table = create_with_ttl(&cluster, "things");
        let storage = table.storage().as_bytes().clone();
        cluster.fail_if(Fault::DelayReply(Duration::from_millis(40)), move |request| {
            request.kind == RequestKind::Get && request.table.starts_with(b"quorate.ddb.") && request.table != storage
        });
        let mut runner = Runner::new(&cluster, 0);
        cluster.take_requests();
        runner.run(45);
        if count == 1 {
            assert_eq!(count_gets(&cluster.take_requests(), cluster.definition("stream0").storage().as_bytes()), 2);
        }
        for _ in 0..3 {
            put_many(&cluster, &table, 1, -1);
            assert!(runner.reaches(&table.id, 0, 2));
        }
    }
}

#[test]
fn unreadable_item_is_kept_and_stops_neither_expiry_nor_purge() {
    let cluster = TestCluster::new();
    let table = create_with_ttl(&cluster, "things");
    put_many(&cluster, &table, 200, -10);
    put_many(&cluster, &table, 200, 100_000);
    let unreadable = put(&cluster, &table, "unreadable", &time(&cluster, -10));
    cluster.state().unreadable = Some(unreadable.clone());
    let mut runner = Runner::new(&cluster, 1);
    assert!(runner.reaches(&table.id, 201, 30));
    cluster.call("DeleteTable", json!({"TableName": "things"})).unwrap();
    runner.run(90);
    assert_eq!(cluster.addresses(&table.id), [unreadable]);
    cluster.state().unreadable = None;
    assert!(runner.reaches(&table.id, 0, 30));
}
