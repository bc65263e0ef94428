//! Tests of the `feed` column family: its creation, reads, trimming and corruption.

use std::ops::Range;

use quorate_protocol::replica::{FeedRange, FeedRowId, FeedSeek, FeedWrites, StoredFeedRow};

use super::*;
use crate::CommitError;
use crate::compactor::Compactor;
use crate::space::SpaceUsage;

const ROW_BYTES: usize = 1_000;

fn id(shard: u16, sequence: u64) -> FeedRowId {
    FeedRowId { shard, sequence }
}

fn rows(shard: u16, sequences: Range<u64>) -> Vec<StoredFeedRow> {
    sequences.map(|sequence| (id(shard, sequence), random_bytes(sequence, ROW_BYTES).into())).collect()
}

fn commit(store: &Store, feed: FeedWrites) -> Result<u64, CommitError> {
    store.shard_handle(callbacks().0).storage().commit(&Batch { feed, ..Batch::default() })
}

fn append(store: &Store, rows: Vec<StoredFeedRow>) {
    commit(store, FeedWrites { rows, ..FeedWrites::default() }).unwrap();
}

fn find(store: &Store, seek: FeedSeek) -> Option<FeedRowId> {
    store.shard_handle(callbacks().0).storage().load_feed_row(seek).unwrap().map(|(id, _)| id)
}

fn read(store: &Store, rows: Range<FeedRowId>, bytes: usize) -> Vec<StoredFeedRow> {
    let (callbacks, events) = callbacks();
    store.shard_handle(callbacks).storage().read_feed(ReadId::new(1), FeedRange { rows, bytes });
    match next_event(&events) {
        Event::Completed(ReadCompletion::Feed { result, .. }) => result.unwrap(),
        other => unreachable!("expected a page of a feed log, got {other:?}"),
    }
}

fn flushed_bytes(store: &Store) -> u64 {
    let family = store.database.family(CfName::Feed).unwrap();
    crate::flusher::flush(&store.database, &family, true);
    SpaceUsage::measure(&store.database, &family).files()
}

#[test]
fn feed_logs_are_deleted_when_the_node_leaves() {
    let (dir, store) = temp_store();
    let write = || commit(&store, FeedWrites { rows: rows(0, 0..1), ..FeedWrites::default() });
    let family = store.database.family(CfName::Feed).unwrap();
    family.clear_dirty();
    write().unwrap();
    assert!(family.unflushed_since().is_some(), "the row must not pin the write-ahead log");
    store.drop_feed().unwrap();
    assert_eq!(write(), Err(CommitError::FeedMissing));
    store.close().unwrap();
    assert_eq!(find(&open(dir.path(), Durability::Os), FeedSeek::AtOrAfter(id(0, 0))), None);
}

#[test]
fn rows_are_found_and_paged_after_a_crash() {
    let (dir, store) = temp_store();
    append(&store, [rows(1, 0..10), rows(2, 0..10)].concat());
    // A reset adds its row within the range that it deletes.
    commit(&store, FeedWrites { deleted: vec![id(2, 0)..id(3, 0)], deleted_bytes: 0, rows: rows(2, 3..4) }).unwrap();
    drop(store);
    let store = open(dir.path(), Durability::Os);
    assert_eq!(find(&store, FeedSeek::AtOrBefore(id(0, u64::MAX))), None, "the format record is no row");
    assert_eq!(find(&store, FeedSeek::AtOrBefore(id(1, u64::MAX))), Some(id(1, 9)));
    assert_eq!(find(&store, FeedSeek::AtOrAfter(id(2, 0))), Some(id(2, 3)));
    assert_eq!(find(&store, FeedSeek::AtOrAfter(id(2, 4))), None);
    assert_eq!(read(&store, id(1, 2)..id(1, 8), usize::MAX), rows(1, 2..8));
    assert_eq!(read(&store, id(1, 2)..id(1, 8), 3 * ROW_BYTES), rows(1, 2..5));
    assert_eq!(read(&store, id(1, 2)..id(1, 8), 0), rows(1, 2..4));
}

#[test]
fn compactor_frees_the_space_of_trimmed_rows() {
    let (_dir, store) = temp_store();
    append(&store, [rows(0, 0..1_000), rows(1, 0..10)].concat());
    let before = flushed_bytes(&store);
    let deleted_bytes = 990 * ROW_BYTES as u64;
    commit(&store, FeedWrites { deleted: vec![id(0, 0)..id(0, 990)], deleted_bytes, rows: Vec::new() }).unwrap();
    Compactor::new(Arc::clone(&store.database), Arc::default(), || u64::MAX).automatic_pass();
    assert!(flushed_bytes(&store) < before / 10);
    assert_eq!(read(&store, id(0, 0)..id(2, 0), usize::MAX), [rows(0, 990..1_000), rows(1, 0..10)].concat());
}

#[test]
fn corrupt_column_family_is_replaced_by_an_empty_one_without_a_restart() {
    let (dir, store) = temp_store();
    append(&store, rows(0, 0..200));
    flushed_bytes(&store);
    let files = store.database.db().live_files().unwrap();
    let file = files.iter().find(|file| file.column_family_name == "feed").unwrap();
    let file = store.database.db().path().join(file.name.trim_start_matches('/'));
    store.close().unwrap();
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[100 * ROW_BYTES] ^= 1;
    std::fs::write(&file, bytes).unwrap();

    let store = open(dir.path(), Durability::Os);
    let shard_handle = store.shard_handle(callbacks().0);
    let mut storage = shard_handle.storage();
    let batch = |rows| Batch { feed: FeedWrites { rows, ..FeedWrites::default() }, ..Batch::default() };
    storage.commit(&batch(rows(0, 200..201))).unwrap();
    let page = read(&store, id(0, 0)..id(0, 200), usize::MAX);
    assert!((50..100).contains(&page.len()) && rows(0, 0..200).starts_with(&page));
    let recorded = || store.meta().record(crate::meta::CORRUPT_FAMILIES).unwrap();
    wait_for("the column family is replaced", || recorded().is_some_and(|names| names.is_empty()));
    storage.commit(&batch(rows(0, 201..202))).unwrap();
    drop(storage);
    drop(shard_handle);
    drop(store);

    let store = open(dir.path(), Durability::Os);
    assert_eq!(find(&store, FeedSeek::AtOrAfter(id(0, 0))), Some(id(0, 201)));
}

#[test]
fn crash_before_the_replacement_of_a_corrupt_column_family_discards_the_logs() {
    let (dir, store) = temp_store();
    append(&store, rows(0, 0..1));
    store.close().unwrap();
    let tuning = crate::tuning::Tuning::new(&options(dir.path(), Durability::Os));
    let sync = Arc::new(crate::database::sync_wal);
    let path = dir.path().join("rocksdb");
    let database = crate::open::open_database(&path, FormatLevel::LATEST, &tuning, &[], sync, Arc::default()).unwrap();
    crate::MetaStore::new(&database).apply(&[(crate::meta::CORRUPT_FAMILIES, Some(b"feed\n".to_vec()))]).unwrap();
    drop(database);
    for expected in [None, Some(id(0, 0))] {
        let store = open(dir.path(), Durability::Os);
        assert_eq!(find(&store, FeedSeek::AtOrBefore(id(0, u64::MAX))), expected);
        append(&store, rows(0, 0..1));
    }
}
