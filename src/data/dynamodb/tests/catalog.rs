//! Tests of the catalog: its format and limits, leases, restores and purges.

use std::time::Duration;

use futures_util::future::{join, join_all};
use quorate_model::item_store::ItemStore as _;
use quorate_protocol::wire::FailureCode;
use serde_json::{Value as Json, json};

use super::items::cluster;
use super::write_path::address;
use super::{ADMIN, Fault, LATENCY, RequestKind, TestCluster, TestNode, TestRequester, create_table_request, failure};
use crate::tables::catalog::{CatalogEntry, DROPPED_IDS_MAX, NAMES_MAX, catalog_address, read};
use crate::tables::{
    CACHE_MAX, TableDefinition, TableId, TableName, abort_restore, begin_restore, finish_restore, list_definitions,
};
use crate::{Error, ErrorKind, InjectedBug};

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn name(name: &str) -> TableName {
    name.parse().unwrap()
}

fn things() -> Json {
    json!({"TableName": "things"})
}

fn create_request() -> Json {
    create_table_request("things", ("pk", "S"), None)
}

/// Returns the definition with which `node` would serve a request for an item.
async fn used(node: &TestNode) -> Result<TableDefinition, Error> {
    Ok((**node.session(&ADMIN).table(&name("things")).await?.definition()).clone())
}

pub(super) fn entry(cluster: &TestCluster) -> CatalogEntry {
    CatalogEntry::from_reply(&name("things"), &cluster.state().get(&catalog_address(&name("things")))).unwrap()
}

pub(super) fn store_entry(cluster: &TestCluster, table: &str, entry: &CatalogEntry) {
    cluster.state().put(catalog_address(&name(table)), entry.encode());
}

/// Adds a table like `template` to the catalog, without a request.
pub(super) fn store_copy(cluster: &TestCluster, template: &TableDefinition, copy: &str) -> TableName {
    let table = Some(TableDefinition { name: name(copy), ..template.clone() });
    store_entry(cluster, copy, &CatalogEntry { table, ..CatalogEntry::default() });
    name(copy)
}

#[test]
fn stored_entry_keeps_its_format() {
    let golden: &[&[u8]] = &[
        b"\x01\x01\x06things",
        &[0xaa; 16],
        // The version, the status and the time of creation.
        b"\x07\x01\xe8\x07",
        b"\x02pk\x00\x01\x02sk\x01",
        b"\x01\x03idx",
        &[0xcc; 16],
        // The kind, the status, the key, the projection and the throughput of the index.
        b"\x00\x00\x01\x01a\x02\x01\x01b\x01\x02\x01\x01c\x01\x01\x02\x00\x00\x03\x04",
        b"\x01",
        &[0xdd; 16],
        // The view, the status, the creation, the shards and the iterator key of the stream, its closing and its seals.
        b"\x02\x03\x64\x02",
        &[0xee; 16],
        b"\x01\x65\x02\x08\x09",
        b"\x01\x03ttl",
        // The capacity, the maximums, the warm throughput, the time of the last switch to on-demand and the class.
        b"\x01\x05\x06\x00\x01\x09\x0a\x0b\x01\xd0\x0f\x01\x01",
        b"\x01\x01\x01k\x01v",
        // The origin of the restore.
        b"\x01\x03b/t",
        b"\x01",
        &[0xbb; 16],
        // No orphaned streams.
        b"\x00",
    ];
    let golden = golden.concat();
    let cluster = TestCluster::new();
    cluster.state().put(catalog_address(&name("things")), golden.clone());
    let decoded = entry(&cluster);
    assert_eq!(decoded.encode(), golden);
    let table = decoded.table.unwrap();
    assert_eq!(
        serde_json::to_value(&table).unwrap(),
        json!({
            "name": "things", "id": ([0xaa; 16]), "version": 7, "status": "Restoring", "created_at": 1_000,
            "restored_from": "b/t",
            "key_schema": {"partition": {"name": "pk", "kind": "B"}, "sort": {"name": "sk", "kind": "N"}},
            "indexes": [{
                "name": "idx", "id": ([0xcc; 16]), "kind": "Global", "status": "Creating",
                "partition": [{"name": "a", "kind": "S"}], "sort": [{"name": "b", "kind": "N"}],
                "projection": {"Include": ["c"]},
                "throughput": {"provisioned": [1, 2], "on_demand_max": [null, null], "warm": [3, 4]},
            }],
            "streams": [{
                "id": ([0xdd; 16]), "view": "NEW_AND_OLD_IMAGES", "status": "DISABLED", "created_at": 100, "shards": 2,
                "iterator_key": ([0xee; 16]), "closed_at": 101, "seals": [8, 9],
            }],
            "ttl_attribute": "ttl",
            "settings": {
                "throughput": {"provisioned": [5, 6], "on_demand_max": [null, 9], "warm": [10, 11]},
                "on_demand_since": 2_000,
                "class": "STANDARD_INFREQUENT_ACCESS", "deletion_protection": true,
            },
            "tags": {"k": "v"},
        })
    );
    assert_eq!(decoded.dropped, [TableId::from([0xbb; 16])]);

    let saved = table.encode();
    assert_eq!(saved, [b"\x01", &golden[2..golden.len() - 18]].concat());
    assert_eq!(TableDefinition::decode(&saved), Ok(table));
    let truncated = (0..saved.len()).map(|length| saved[..length].to_vec());
    for bytes in truncated.chain([[&saved[..], b"\0"].concat(), [b"\x02", &saved[1..]].concat()]) {
        assert_eq!(TableDefinition::decode(&bytes).unwrap_err().kind, ErrorKind::InternalServerError);
    }
}

#[test]
fn corrupt_entry_fails_its_table_and_backups_but_not_the_listing() {
    let cluster = cluster();
    // An entry under another name would give that name's grants the items of the table.
    store_entry(&cluster, "alias", &entry(&cluster));
    cluster.state().put(catalog_address(&name("garbage")), "garbage");
    for table in ["alias", "garbage"] {
        let error = cluster.call("Scan", json!({"TableName": table})).unwrap_err();
        assert_eq!(error.kind, ErrorKind::InternalServerError);
    }
    assert_eq!(cluster.call("ListTables", json!({})).unwrap(), json!({"TableNames": ["things"]}));
    assert!(cluster.run(list_definitions(&cluster.nodes[0].store)).is_err());
}

#[test]
fn table_in_use_is_refreshed_ahead_with_the_store_of_the_node() {
    let cluster = cluster();
    cluster.run(used(&cluster.nodes[1])).unwrap();
    cluster.take_requests();
    for _ in 0..100 {
        cluster.advance(millis(10));
        let asked = cluster.elapsed();
        cluster.run(join_all([0; 3].map(|_| used(&cluster.nodes[1]))));
        assert_eq!(cluster.elapsed(), asked);
    }
    cluster.advance(Duration::from_secs(10));
    let reads = cluster.take_requests();
    assert!(reads.len() == 6 && reads.iter().all(|read| !read.is_for_caller), "{reads:?}");
}

#[test]
fn requests_share_one_refresh_and_its_failure() {
    let cluster = cluster();
    cluster.run(used(&cluster.nodes[1])).unwrap();
    for fault in [Fault::Fail(FailureCode::QuorumNotMet), Fault::DelayReply(Duration::from_secs(1))] {
        cluster.advance(millis(250));
        cluster.take_requests();
        cluster.fail_next(RequestKind::Get, fault);
        let results = cluster.run(join_all([0; 20].map(|_| used(&cluster.nodes[1]))));
        assert!(results.iter().all(|result| result.is_ok() == matches!(fault, Fault::DelayReply(_))), "{results:?}");
        assert!(matches!(&cluster.take_requests()[..], [read] if !read.is_for_caller));
    }
    // The slow read served the requests that waited for it, but its lease was over when it returned.
    cluster.run(used(&cluster.nodes[1])).unwrap();
    assert_eq!(cluster.take_requests().len(), 1);
}

#[test]
fn absence_is_not_cached_and_is_read_with_the_store_of_the_caller() {
    let cluster = TestCluster::new();
    assert_eq!(cluster.run(used(&cluster.nodes[1])).unwrap_err().kind, ErrorKind::ResourceNotFound);
    assert!(matches!(&cluster.take_requests()[..], [read] if read.is_for_caller && read.node == 1));
    cluster.call("CreateTable", create_request()).unwrap();
    assert!(cluster.run(used(&cluster.nodes[1])).is_ok() && cluster.elapsed() < millis(100));
}

#[test]
fn newer_version_forces_a_refresh_before_the_lease_ends() {
    let cluster = cluster();
    let session = cluster.nodes[1].session(&ADMIN);
    let mut lease = cluster.run(session.table(&name("things"))).unwrap();
    let newer = TableDefinition { version: 2, ..cluster.definition("things") };
    store_entry(&cluster, "things", &CatalogEntry { table: Some(newer), ..CatalogEntry::default() });
    for (wanted, found) in [(1, 1), (2, 2), (9, 2)] {
        cluster.run(lease.renew(wanted)).unwrap();
        assert_eq!(lease.definition().version, found);
    }
    assert!(!lease.has_ended(session.store.instant()) && lease.has_ended(session.store.instant().after(millis(250))));
}

#[test]
fn cache_is_bounded_and_makes_room_once_leases_end() {
    let cluster = cluster();
    let template = cluster.definition("things");
    let names: Vec<_> =
        (0..=CACHE_MAX).map(|number| store_copy(&cluster, &template, &format!("table{number}"))).collect();
    let session = cluster.nodes[0].session(&ADMIN);
    assert!(cluster.run(join_all(names.iter().map(|name| session.table(name)))).iter().all(Result::is_ok));
    assert_eq!(session.database.leases.len(), CACHE_MAX);
    cluster.advance(millis(250));
    cluster.run(used(&cluster.nodes[0])).unwrap();
    assert_eq!(session.database.leases.len(), 1);
}

/// Returns whether another node serves an old definition after the reply to `then`. That request follows `first`, whose
/// outcome is unknown.
fn is_stale_after(first: Option<(&str, &Json)>, then: (&str, &Json), bug: Option<InjectedBug>) -> bool {
    let cluster = cluster();
    cluster.inject_bug(bug);
    cluster.run(used(&cluster.nodes[1])).unwrap();
    cluster.fail_next(RequestKind::Write, if first.is_some() { Fault::LoseReply } else { Fault::DelayReply(LATENCY) });
    let first = async {
        if let Some((operation, request)) = first {
            let error = cluster.nodes[2].call(operation, request.clone()).await.unwrap_err();
            assert_eq!(error.kind, ErrorKind::InternalServerError);
        }
    };
    let then = async {
        // The first request has made its change by now, but is not answered yet.
        cluster.sleep(millis(10)).await;
        drop(cluster.nodes[0].call(then.0, then.1.clone()).await);
        used(&cluster.nodes[1]).await.ok() != entry(&cluster).table
    };
    cluster.run(join(first, then)).1
}

#[test]
fn no_node_serves_the_old_definition_after_a_change_or_its_retry_is_answered() {
    let delete = ("DeleteTable", &things());
    let update = ("UpdateTable", &json!({"TableName": "things", "DeletionProtectionEnabled": true}));
    let create = ("CreateTable", &create_request());
    for (first, then) in
        [(None, delete), (None, update), (Some(delete), delete), (Some(update), update), (Some(delete), create)]
    {
        assert!(!is_stale_after(first, then, None), "{first:?} {then:?}");
        for bug in [InjectedBug::SkipLeaseWait, InjectedBug::KeepLease] {
            assert!(is_stale_after(first, then, Some(bug)), "{first:?} {then:?} {bug:?}");
        }
    }
}

#[test]
fn one_of_concurrent_creations_wins_and_concurrent_changes_all_apply() {
    let cluster = TestCluster::new();
    let results = cluster.run(join_all(cluster.nodes.iter().map(|node| node.call("CreateTable", create_request()))));
    let errors: Vec<_> = results.iter().filter_map(|result| Some(result.as_ref().err()?.kind)).collect();
    assert_eq!(errors, [ErrorKind::ResourceInUse; 2]);
    let arn = &results.iter().flatten().next().unwrap()["TableDescription"]["TableArn"];
    let tag = |key: usize| json!({"ResourceArn": arn, "Tags": [{"Key": key.to_string(), "Value": ""}]});
    let results = cluster.run(join_all((0..9).map(|key| cluster.nodes[key % 3].call("TagResource", tag(key)))));
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_eq!(cluster.definition("things").version, 10);
}

#[test]
fn table_that_is_created_again_has_none_of_the_old_items() {
    for is_buggy in [false, true] {
        let cluster = cluster();
        cluster.inject_bug(is_buggy.then_some(InjectedBug::ReuseTableId));
        let address = address(&cluster);
        cluster.state().put(address, "value");
        cluster.call("DeleteTable", things()).unwrap();
        cluster.call("CreateTable", create_request()).unwrap();
        assert_eq!(cluster.addresses(&cluster.definition("things").id).len(), usize::from(is_buggy));
    }
}

#[test]
fn creation_does_not_use_the_quota_that_refreshes_need() {
    let cluster = TestCluster::new();
    cluster.call("CreateTable", create_request()).unwrap();
    assert!(cluster.take_requests().iter().all(|request| request.is_for_caller));
}

#[test]
fn limits_refuse_a_creation_but_never_a_deletion() {
    let cluster = cluster();
    let dropped = |count| vec![TableId::from([1; 16]); count];
    store_entry(&cluster, "things", &CatalogEntry { dropped: dropped(DROPPED_IDS_MAX - 1), ..entry(&cluster) });
    cluster.call("DeleteTable", things()).unwrap();
    assert_eq!(cluster.call("CreateTable", create_request()).unwrap_err().kind, ErrorKind::LimitExceeded);

    let mut request = create_table_request("streamed", ("pk", "S"), None);
    request["StreamSpecification"] = json!({"StreamEnabled": true, "StreamViewType": "KEYS_ONLY"});
    cluster.call("CreateTable", request).unwrap();
    let model = cluster.definition("streamed");
    for text in (1..NAMES_MAX).map(|number| format!("table{number}")) {
        store_copy(&cluster, &model, &text);
        if text == format!("table{}", NAMES_MAX / 2) {
            // One tenant has used up its share, and another has not.
            for (prefix, expected) in [("table", Some(ErrorKind::LimitExceeded)), ("table9999", None)] {
                let request = create_table_request("table9999", ("pk", "S"), None);
                let tenant = TestRequester { prefix, ..ADMIN };
                assert_eq!(failure(cluster.call_as(&tenant, "CreateTable", request)), expected);
            }
        }
    }
    // A deleted table does not count, and its stream cannot keep its name in the catalog.
    cluster.call("DeleteTable", json!({"TableName": "streamed"})).unwrap();
    let create = |name| cluster.call("CreateTable", create_table_request(name, ("pk", "S"), None));
    create("last").unwrap();
    assert_eq!(cluster.run(read(&cluster.nodes[0].store, &name("streamed"))).unwrap().orphaned_streams, []);
    assert_eq!(create("streamed").unwrap_err().kind, ErrorKind::LimitExceeded);

    // The limit also holds for an estimate, give or take its error.
    for text in (0..NAMES_MAX / 20).map(|number| format!("extra{number}")) {
        store_copy(&cluster, &model, &text);
    }
    fail_scans(&cluster, 8, Fault::TimeOut(millis(5_000)));
    assert_eq!(create("streamed").unwrap_err().kind, ErrorKind::LimitExceeded);
}

/// Applies `fault` to the first `count` of the 16 partitions in the next listing.
fn fail_scans(cluster: &TestCluster, count: usize, fault: Fault) {
    let mut faults = std::iter::repeat_n(fault, count);
    cluster.set_hook(move |request| if request.kind == RequestKind::Scan { faults.next() } else { None });
}

#[test]
fn create_needs_half_of_the_partitions_and_listing_needs_all() {
    for (count, fault, is_created, seconds) in [
        (8, Fault::Fail(FailureCode::QuorumNotMet), true, 0),
        (1, Fault::TimeOut(millis(5_000)), true, 1),
        (9, Fault::DelayReply(millis(3_000)), true, 3),
        (9, Fault::Fail(FailureCode::Overloaded), false, 0),
    ] {
        let cluster = TestCluster::new();
        fail_scans(&cluster, count, fault);
        let result = cluster.call("CreateTable", create_request());
        assert_eq!((result.is_ok(), cluster.elapsed().as_secs()), (is_created, seconds), "{count} of {fault:?}");
        fail_scans(&cluster, 1, Fault::Fail(FailureCode::QuorumNotMet));
        cluster.call("ListTables", json!({})).unwrap_err();
    }
}

#[test]
fn restored_table_serves_requests_only_when_finished() {
    let cluster = TestCluster::new();
    let mut request = create_table_request("saved", ("pk", "S"), None);
    request["DeletionProtectionEnabled"] = true.into();
    cluster.call("CreateTable", request).unwrap();
    let saved = cluster.definition("saved");
    let store = &cluster.nodes[2].store;
    let begin = |table| cluster.run(begin_restore(store, &saved, &name(table), "origin"));
    assert_eq!(begin("saved").unwrap_err().kind, ErrorKind::ResourceInUse);

    let deleted = begin("things").unwrap();
    assert!(deleted.id != saved.id && deleted.key_schema == saved.key_schema);
    assert_eq!(cluster.call("DescribeTable", things()).unwrap()["Table"]["TableStatus"], "CREATING");
    assert_eq!(cluster.call("Scan", things()).unwrap_err().kind, ErrorKind::ResourceNotFound);
    let update = json!({"TableName": "things", "TableClass": "STANDARD"});
    assert_eq!(cluster.call("UpdateTable", update).unwrap_err().kind, ErrorKind::ResourceInUse);
    cluster.call("DeleteTable", things()).unwrap();

    // The purge ends, the name is used again, and the first restore must not finish the second.
    store_entry(&cluster, "things", &CatalogEntry::default());
    let aborted = begin("things").unwrap();
    assert_eq!(cluster.run(finish_restore(store, &deleted)).unwrap_err().kind, ErrorKind::ResourceNotFound);
    cluster.run(abort_restore(store, &aborted)).unwrap();
    assert_eq!(entry(&cluster), CatalogEntry { dropped: vec![deleted.id, aborted.id], ..CatalogEntry::default() });

    let restored = begin("things").unwrap();
    cluster.run(finish_restore(store, &restored)).unwrap();
    cluster.run(abort_restore(store, &restored)).unwrap();
    let active = cluster.run(used(&cluster.nodes[0])).unwrap();
    assert_eq!(active.id, restored.id);
    assert_eq!(cluster.run(list_definitions(store)).unwrap(), [saved, active]);
}
