//! Tests of disk corruption. They overwrite parts of the items, recent-writes logs or hints in a stopped node's
//! database.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_protocol::replica::{HintId, ItemKey, KeyKind};
use quorate_protocol::types::NodeId;
use rocksdb::{ColumnFamilyDescriptor, DB, IteratorMode, Options};

use crate::findings::{CORRUPT_DATABASE, wait_for_agreement};
use crate::rebalance::{REBALANCE_TIMEOUT, change, wait_until_done};
use crate::resource_faults::{load_shim, set_rule};
use crate::support::{ClusterOptions, HttpClient, Signal, TestCluster, item_path};
use crate::watch::Watcher;
use crate::{assert_contains, poll, poll_slowly, wait_for, wait_for_slowly, wait_for_within};

const ITEMS: usize = 400;
/// The size above which an SST file is assumed to hold items. A partition's file has about 25 KiB; the files of `meta`
/// and of empty partitions are far smaller.
const FILE_BYTES_MIN: u64 = 12_000;
/// The number of SST files, and of blob files, to corrupt.
const CORRUPT_FILES: usize = 8;

fn value(key: usize) -> Vec<u8> {
    // Every eighth value is large enough for a blob file.
    let length = if key.is_multiple_of(8) { 8000 } else { 3800 };
    // The bytes depend on the key and compress poorly.
    (0..length).map(|at| u8::try_from((at * at * (key + 7) / 13) % 251).expect("the remainder is below 251")).collect()
}

/// Asserts that reads through every node return the original value of every item.
fn assert_intact(cluster: &TestCluster) {
    cluster.http_clients().iter().for_each(assert_intact_via);
}

/// Asserts that reads through one node return the original value of every item.
fn assert_intact_via(http: &HttpClient) {
    for key in 0..ITEMS {
        let response = http.get(&item_path("sst", &key.to_string())).expect(200);
        assert!(response.body == value(key), "item {key} at {}: {} bytes", http.address, response.body.len());
        assert_eq!(response.header("quorate-versions"), Some("1"), "item {key} at {}", http.address);
    }
}

#[test]
#[ignore = "system"]
fn corrupt_sst_files_are_never_served_and_are_salvaged_without_a_restart() {
    let mut cluster = TestCluster::start(ClusterOptions::DEFAULT_RING);
    for key in 0..ITEMS {
        cluster
            .http(key % 3)
            .put(&format!("{}?w=3", item_path("sst", &key.to_string())), None, &value(key))
            .expect(200);
    }
    cluster.nodes[1].stop_cleanly();
    let files = fs::read_dir(cluster.path("n2/rocksdb"))
        .expect("failed to list the database files")
        .map(|entry| entry.expect("failed to read a directory entry"));
    let mut files: Vec<(u64, PathBuf)> =
        files.map(|entry| (entry.metadata().map_or(0, |metadata| metadata.len()), entry.path())).collect();
    let blobs = files.iter().filter(|(_, path)| path.extension().is_some_and(|end| end == "blob"));
    let blobs: Vec<_> = blobs.cloned().collect();
    assert!(!blobs.is_empty(), "{files:?}");
    files.retain(|(bytes, path)| *bytes > FILE_BYTES_MIN && path.extension().is_some_and(|end| end == "sst"));
    files.sort();
    let corrupted: Vec<_> = files.into_iter().rev().take(CORRUPT_FILES).collect();
    assert_eq!(corrupted.len(), CORRUPT_FILES, "{corrupted:?}");
    for (bytes, path) in corrupted.iter().chain(blobs.iter().take(CORRUPT_FILES)) {
        let mut content = fs::read(path).expect("failed to read the SST file");
        let middle = usize::try_from(bytes / 2).expect("the file size fits in usize");
        content[middle..middle + 100].fill(0xA5);
        fs::write(path, content).expect("failed to write the file");
    }

    // The node returns correct values, because the other replicas have the items that it cannot read.
    cluster.start_node(1);
    cluster.wait_all_ready();
    assert_intact(&cluster);
    for http in [cluster.http(0), cluster.http(2)] {
        assert_eq!(http.metric("quorate_corrupt_column_families").to_bits(), 0.0_f64.to_bits(), "corruption spread");
    }
    // The node keeps running and accepts writes.
    for key in 0..20 {
        cluster.http(1).put(&item_path("sst", &format!("after {key}")), None, b"after").expect(200);
    }
    cluster.assert_running(&[0, 1, 2]);

    wait_until_salvaged(&cluster, 1);
    assert_intact(&cluster);

    // After the repair, n2 has all items again, so the cluster tolerates the loss of another node.
    cluster.wait_for_status(1, "n2 is verified again", |status| status["node"]["unverified"] == false);
    cluster.wait_all_ready();
    cluster.nodes[0].kill();
    for http in [cluster.http(1), cluster.http(2)] {
        assert_intact_via(&http);
    }
}

/// Waits until a node has salvaged all partitions that it knows to be corrupt.
pub(crate) fn wait_until_salvaged(cluster: &TestCluster, node: usize) {
    wait_for_slowly("the corrupt partitions are salvaged", || {
        let corrupt = cluster.http(node).metric("quorate_corrupt_column_families");
        let log = cluster.nodes[node].log();
        if corrupt == 0.0 && log.contains("salvaged a corrupt partition") { Ok(()) } else { Err(log) }
    });
    assert!(cluster.path(&format!("n{}/quarantine", node + 1)).is_dir(), "the corrupt files must be quarantined");
}

/// The number of items under one key, which fill the largest SST file with about 50 blocks.
const ROWS: usize = 100;

fn row_path(row: usize) -> String {
    format!("{}/{row:03}", item_path("log", "one"))
}

fn row_value(row: usize) -> Vec<u8> {
    value(row)[..2000].to_vec()
}

/// Starts three of four nodes, and writes the rows to all of them.
fn cluster_with_rows() -> TestCluster {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 4, partitions: 8, ..ClusterOptions::SMALL });
    cluster.launch_first(3, &[]);
    write_rows(&cluster);
    cluster
}

pub(crate) fn write_rows(cluster: &TestCluster) {
    for row in 0..ROWS {
        cluster.http(0).put(&format!("{}?w=3", row_path(row)), None, &row_value(row)).expect(200);
    }
}

/// Returns the contents and the path of the largest SST file of a stopped node.
fn largest_table(cluster: &TestCluster, node: &str) -> (Vec<u8>, PathBuf) {
    let files = tables(cluster, node).into_iter().map(|path| (fs::read(&path).expect("failed to read a file"), path));
    files.max_by_key(|(content, _)| content.len()).expect("the node has no SST file")
}

/// Flips a bit at `percent` of the largest SST file of a stopped node.
pub(crate) fn flip_bit(cluster: &TestCluster, node: &str, percent: usize) {
    let (mut content, path) = largest_table(cluster, node);
    let at = (content.len() - 1) * percent / 100;
    content[at] ^= 1;
    fs::write(path, content).expect("failed to write the file");
}

/// Waits until `replicas` owners can read every row.
pub(crate) fn wait_for_rows(http: &HttpClient, replicas: usize) {
    for row in 0..ROWS {
        poll("the row is readable", || http.get(&format!("{}?quorum=strict&r={replicas}", row_path(row))))
            .until(|response| response.status == 200 && response.body == row_value(row));
    }
}

/// Regression test: after the restart, the node distrusted all of its partitions.
#[test]
#[ignore = "system"]
fn flipped_bit_and_a_restart_cost_no_quorum_while_another_node_is_down() {
    let mut cluster = cluster_with_rows();
    cluster.nodes[2].kill();
    cluster.nodes[0].stop_cleanly();
    flip_bit(&cluster, "n1", 40);
    cluster.start_node(0);
    wait_for_rows(&cluster.http(0), 2);
    cluster.nodes[0].stop_cleanly();
    cluster.start_node(0);
    wait_for_rows(&cluster.http(1), 2);
    for key in 0..32 {
        wait_for("an unrelated linearizable item is readable", || {
            cluster.http(1).get(&item_path("names.cas", &key.to_string())).check_status(404)
        });
    }
}

/// Regression test: the node was unready for all partitions, because it could not verify one.
#[test]
#[ignore = "system"]
fn corrupt_footer_leaves_the_node_ready_while_another_node_is_down() {
    let mut cluster = cluster_with_rows();
    cluster.nodes[2].kill();
    cluster.nodes[0].stop_cleanly();
    flip_bit(&cluster, "n1", 100);
    cluster.start_node(0);
    cluster.wait_ready(&[0]);
    cluster.start_node(2);
    wait_for_rows(&cluster.http(0), 3);
}

/// Regression test: `accept-loss` succeeded, but the partition then reported a majority loss and stayed unavailable.
#[test]
#[ignore = "system"]
fn one_accept_loss_ends_unnamed_damage_on_two_owners() {
    let mut cluster = cluster_with_rows();
    (0..2).for_each(|node| cluster.nodes[node].stop_cleanly());
    for (node, name) in ["n1", "n2"].into_iter().enumerate() {
        flip_bit(&cluster, name, 100);
        cluster.start_node(node);
    }
    wait_for_within(REBALANCE_TIMEOUT, "the loss is listed", || {
        std::thread::sleep(Duration::from_secs(1));
        let text = cluster.as_admin("cluster losses").text();
        if text.contains("keys are unreadable") { Ok(()) } else { Err(text) }
    });
    cluster.as_admin("cluster accept-loss --yes").expect_code(0);
    cluster.as_admin("cluster losses").expect_code(0);
    cluster.http(0).get(&item_path("names.cas", "one")).expect(404);
    for node in 0..3 {
        assert_eq!(cluster.status(node)["node"]["unverified"], false);
    }
    wait_for_rows(&cluster.http(0), 3);
}

/// Regression test: the replay of the write-ahead log opened the table files, so every start failed.
#[test]
#[ignore = "system"]
fn node_starts_after_a_crash_although_a_table_file_has_bad_sectors() {
    let mut cluster = cluster_with_rows();
    load_shim(&mut cluster);
    cluster.nodes[0].stop_cleanly();
    let (_, table) = largest_table(&cluster, "n1");
    cluster.start_node(0);
    cluster.wait_ready(&[0]);
    cluster.nodes[0].kill();
    set_rule(&cluster, 0, Some(&format!("fail read rocksdb/{}", table.file_name().unwrap().display())));
    cluster.start_node(0);
    cluster.wait_ready(&[0]);
    wait_until_salvaged(&cluster, 0);
    wait_for_rows(&cluster.http(0), 3);
}

#[test]
#[ignore = "system"]
fn flipped_bit_does_not_block_the_replacement_of_its_node() {
    let mut cluster = cluster_with_rows();
    cluster.nodes[0].stop_cleanly();
    flip_bit(&cluster, "n1", 40);
    cluster.start_node(0);
    cluster.wait_ready(&[0, 1, 2]);
    // The node now differs from the others in the items that it cannot read.
    for row in 0..ROWS {
        cluster.http(1).put(&row_path(row), None, &row_value(row)).expect(200);
    }
    cluster.start_node(3);
    change(&cluster, &["--add", &format!("n4={}", cluster.address(3)), "--remove", "n1"]);
    wait_until_done(&cluster);
    wait_for_rows(&cluster.http(3), 3);
}

#[test]
#[ignore = "system"]
fn different_flipped_bits_on_two_nodes_are_both_repaired() {
    let mut cluster = cluster_with_rows();
    (0..2).for_each(|node| cluster.nodes[node].stop_cleanly());
    flip_bit(&cluster, "n1", 20);
    flip_bit(&cluster, "n2", 50);
    (0..2).for_each(|node| cluster.start_node(node));
    wait_for_rows(&cluster.http(2), 3);
    (0..2).for_each(|node| wait_until_salvaged(&cluster, node));
    cluster.nodes[2].kill();
    wait_for_rows(&cluster.http(0), 2);
}

#[test]
#[ignore = "system"]
fn corrupt_database_is_reported_until_it_is_salvaged() {
    let mut cluster = cluster_with_rows();
    cluster.nodes[1].stop_cleanly();
    flip_bit(&cluster, "n2", 40);
    // A file in place of the quarantine directory makes every copy of the partition fail.
    let obstacle = cluster.path("n2/quarantine");
    fs::write(&obstacle, "").expect("failed to write the file");
    cluster.start_node(1);
    wait_for_rows(&cluster.http(1), 3);
    // The reads have repaired their rows, so the finding names no partition until the shard has examined the file.
    wait_for_slowly("the finding names the partition", || {
        let status = wait_for_agreement(&cluster, "client.toml", &[0], CORRUPT_DATABASE);
        if status.contains("n2 has corrupt or unreadable data in 1 partition") { Ok(()) } else { Err(status) }
    });
    fs::remove_file(obstacle).expect("failed to remove the file");
    wait_until_salvaged(&cluster, 1);
}

/// Returns the paths of a stopped node's SST files.
fn tables(cluster: &TestCluster, node: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(cluster.path(&format!("{node}/rocksdb"))).expect("failed to list the database files");
    let files = files.map(|entry| entry.expect("failed to read a directory entry").path());
    files.filter(|path| path.extension().is_some_and(|end| end == "sst")).collect()
}

/// Returns the offsets of all occurrences of `bytes` in `content`, in ascending order.
fn find_offsets(content: &[u8], bytes: &[u8]) -> Vec<usize> {
    content.windows(bytes.len()).enumerate().filter(|(_, window)| *window == bytes).map(|(at, _)| at).collect()
}

/// Returns a deterministic write ID for `key`, which tests can search for on disk.
fn write_id(key: usize) -> [u8; 16] {
    let mut id = [0xc5; 16];
    for (at, byte) in id.iter_mut().enumerate() {
        *byte = u8::try_from((key * 31 + at * 77 + key * at * 13) % 251).expect("the remainder is below 251");
    }
    id
}

fn put_with_write_id(http: &HttpClient, target: &str, key: usize) {
    let id = format!("{:032x}", u128::from_be_bytes(write_id(key)));
    let written = http.request("PUT", target, &[("quorate-write-id", id.as_str())], &value(key));
    written.expect(200);
}

/// Regression test: a node with a corrupt recent-writes log failed its first start with a disk error. Only a second
/// start, such as systemd's restart, succeeded, because the first had recorded the corruption.
#[test]
#[ignore = "system"]
fn node_with_a_corrupt_recent_writes_log_starts_on_the_first_attempt() {
    let mut cluster = TestCluster::start(ClusterOptions::DEFAULT_RING);
    let items = 0..200;
    for key in items.clone() {
        put_with_write_id(&cluster.http(key % 3), &format!("{}?w=3", item_path("sst", &key.to_string())), key);
    }
    cluster.nodes[1].stop_cleanly();
    // A write ID occurs in its item record and again in the recent-writes log, which sorts after all items.
    let mut corrupted = 0;
    for path in tables(&cluster, "n2") {
        // Limit the count: each salvage can take seconds on a busy disk.
        if corrupted == 12 {
            break;
        }
        let mut content = fs::read(&path).expect("failed to read the SST file");
        let last = items.clone().filter_map(|key| match find_offsets(&content, &write_id(key)).as_slice() {
            [_, .., last] => Some(*last),
            _ => None,
        });
        if let Some(at) = last.max() {
            content[at..at + 8].fill(0xA5);
            fs::write(path, content).expect("failed to write the file");
            corrupted += 1;
        }
    }
    assert!(corrupted > 10, "too few recent-writes logs found: {corrupted}");

    cluster.start_node(1);
    cluster.wait_all_ready();
    cluster.assert_running(&[0, 1, 2]);
    wait_until_salvaged(&cluster, 1);
    for http in cluster.http_clients() {
        for key in items.clone() {
            let response = http.get(&item_path("sst", &key.to_string())).expect(200);
            assert!(response.body == value(key), "item {key} at {}", http.address);
        }
    }
}

/// The kind of corruption to apply to a stopped node's hints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HintCorruption {
    /// One hint record has a flipped bit, and another targets an unknown node.
    Records,
    /// A block of the SST file is unreadable.
    Block,
}

/// Opens the database of a stopped node. Also returns the names of its column families.
pub(crate) fn open_database(path: &Path) -> (DB, Vec<String>) {
    let mut options = Options::default();
    // Match the option that the node uses.
    options.set_track_and_verify_wals_in_manifest(true);
    let names = DB::list_cf(&options, path).expect("failed to list the column families");
    let families = names.iter().map(|name| ColumnFamilyDescriptor::new(name, Options::default()));
    let db = DB::open_cf_descriptors(&options, path, families).expect("failed to open the database");
    (db, names)
}

/// Applies [`HintCorruption::Records`] through the RocksDB API and returns the total number of hints.
fn corrupt_hint_records(path: &Path) -> usize {
    let (db, _) = open_database(path);
    let hints = db.cf_handle("hints").expect("every node has a hints column family");
    let rows = db.iterator_cf(&hints, IteratorMode::From(&[KeyKind::Hint as u8], rocksdb::Direction::Forward));
    let rows: Vec<_> = rows.map(|row| row.expect("failed to read a hint")).collect();
    let [(corrupted, record), (orphan, kept), ..] = rows.as_slice() else { panic!("fewer than two hints: {rows:?}") };
    let mut corrupt = record.to_vec();
    *corrupt.last_mut().expect("a record is not empty") ^= 1;
    db.put_cf(&hints, corrupted, corrupt).expect("failed to write the hint");
    let key = ItemKey::from_hint_bytes(orphan.to_vec().into()).expect("invalid hint key");
    let (id, of) = key.hint_parts().expect("invalid hint key");
    db.delete_cf(&hints, orphan).expect("failed to delete the hint");
    db.put_cf(&hints, of.hint_key(HintId { target: NodeId::new(999), ..id }).as_bytes(), kept)
        .expect("failed to write the hint");
    db.flush_cf(&hints).expect("failed to flush the hints");
    rows.len()
}

/// Returns the SST files of a column family.
fn table_files(path: &Path, family: &str) -> Vec<PathBuf> {
    let db =
        DB::open_cf_for_read_only(&Options::default(), path, [family], false).expect("failed to open the database");
    let files = db.live_files().expect("failed to list the SST files").into_iter();
    let files = files.filter(|file| file.column_family_name == family);
    files.map(|file| path.join(file.name.trim_start_matches('/'))).collect()
}

/// Checks that the cluster recovers from corrupt hints. Regression test: an undeliverable hint blocked the purge of its
/// partition's tombstones on all nodes forever, and an unreadable hint made every start of the node fail.
fn check_undeliverable_hint(corruption: HintCorruption) {
    const ITEMS: usize = 60;
    let mut cluster = TestCluster::prepare(ClusterOptions::FIVE_NODES);
    cluster.set_purge_after("3s");
    cluster.launch();
    cluster.nodes[3].kill();
    cluster.nodes[4].kill();
    for key in 0..ITEMS {
        put_with_write_id(&cluster.http(key % 3), &item_path("kept", &key.to_string()), key);
    }
    let pending = |node: usize| cluster.http(node).metric("quorate_hints_pending{kind=\"record\"}");
    let fallback = (0..3).max_by(|a, b| pending(*a).total_cmp(&pending(*b))).expect("the range is not empty");
    let kept = pending(fallback);
    assert!(kept >= 2.0, "n{} has too few hints: {kept}", fallback + 1);
    cluster.nodes[fallback].stop_cleanly();
    let data = cluster.path(&format!("n{}/rocksdb", fallback + 1));
    match corruption {
        HintCorruption::Records => assert!(corrupt_hint_records(&data) >= 2),
        HintCorruption::Block => {
            let id = |text: &serde_json::Value| {
                let id = u128::from_str_radix(text.as_str().expect("a node ID is a string"), 16)
                    .expect("a node ID is hexadecimal");
                [&[KeyKind::Hint as u8][..], &id.to_be_bytes()].concat()
            };
            let status = cluster.status((fallback + 1) % 3);
            let target_ids: Vec<_> =
                status["nodes"].as_array().expect("nodes is an array").iter().map(|node| id(&node["id"])).collect();
            let mut corrupted = 0;
            for path in table_files(&data, "hints") {
                let mut content = fs::read(&path).expect("failed to read the SST file");
                let hint = target_ids.iter().find_map(|target_id| find_offsets(&content, target_id).first().copied());
                if let Some(at) = hint {
                    content[at + 20..at + 28].fill(0xA5);
                    fs::write(path, content).expect("failed to write the file");
                    corrupted += 1;
                }
            }
            assert!(corrupted > 0, "no SST file contains a hint");
        }
    }
    cluster.start_node(fallback);
    cluster.start_node(3);
    cluster.start_node(4);
    cluster.wait_all_ready();
    poll_slowly("no hints are pending", || cluster.total("quorate_hints_pending")).until(|pending| *pending == 0.0);
    let orphaned = cluster.http(fallback).metric("quorate_hints_orphaned_total");
    let log = cluster.nodes[fallback].log();
    match corruption {
        HintCorruption::Records => {
            assert!((orphaned - 2.0).abs() < 0.1, "{orphaned}\n{log}");
            assert_contains(&log, &["quarantined a corrupt hint", "a hint's target no longer owns"]);
        }
        HintCorruption::Block => assert!(log.contains("rebuilt a corrupt column family"), "{log}"),
    }
    // All hinted writes are readable from all owners, including the hint targets.
    wait_for("all three copies of every item agree", || {
        for key in 0..ITEMS {
            let response = cluster
                .http(3)
                .get(&format!("{}?quorum=strict&r=3&timeout_ms=2000", item_path("kept", &key.to_string())));
            if response.status != 200 || response.body != value(key) {
                return Err(format!("{key}: {response}"));
            }
        }
        Ok(())
    });
    // Tombstones are purged in every partition.
    let before = cluster.total("quorate_tombstones_purged_total");
    for key in 0..ITEMS {
        cluster.http(key % 5).request("DELETE", &item_path("kept", &key.to_string()), &[], &[]).expect(200);
    }
    wait_for_slowly("every tombstone is purged by its three owners", || {
        let purged = cluster.total("quorate_tombstones_purged_total") - before;
        if purged >= 3.0 * ITEMS as f64 { Ok(()) } else { Err(format!("{purged} of {}", 3 * ITEMS)) }
    });
}

#[test]
#[ignore = "system"]
fn corrupt_or_orphaned_hint_does_not_block_purging() {
    check_undeliverable_hint(HintCorruption::Records);
}

#[test]
#[ignore = "system"]
fn corrupt_hint_block_prevents_neither_startup_nor_purging() {
    check_undeliverable_hint(HintCorruption::Block);
}

#[test]
#[ignore = "system"]
fn running_node_replaces_corrupt_hints_and_feed_logs_under_a_watch() {
    let mut cluster = TestCluster::start(ClusterOptions { partitions: 4, ..ClusterOptions::DURABLE });
    let mut watcher = Watcher::start(&cluster, "client.toml", "kept");
    let write = |cluster: &TestCluster, keys: std::ops::Range<usize>| {
        for key in keys {
            cluster.http(0).put(&item_path("kept", &format!("{key:03}").repeat(100)), None, b"value").expect(200);
        }
    };
    watcher.stop(Signal::TERM);
    cluster.nodes[2].stop_cleanly();
    write(&cluster, 0..100);
    cluster.http(0).wait_for_metric("quorate_hints_pending", |hints| hints >= 50.0);
    cluster.nodes[0].stop_cleanly();
    let files = ["hints", "feed"].map(|family| table_files(&cluster.path("n1/rocksdb"), family)).concat();
    cluster.start_node(0);
    cluster.wait_ready(&[0]);
    write(&cluster, 100..110);
    for path in files {
        let file = fs::File::options().write(true).open(path).expect("failed to open the SST file");
        let middle = file.metadata().expect("failed to read the size").len() / 2;
        (0..middle).step_by(100).for_each(|at| file.write_all_at(&[0xA5; 8], at).expect("failed to write the file"));
    }
    // The watch reads the old rows, and the return of n3 those of the hints.
    cluster.start_node(2);
    watcher.resume();
    cluster.nodes[0].wait_for_log("discarded the feed logs");
    cluster.nodes[0].wait_for_log("gave up the unreadable hints");
    write(&cluster, 110..120);
    assert_eq!(watcher.wait_for_mirror(&cluster, "client.toml"), 120);
    wait_for_slowly("no hint or damage is left", || {
        let left =
            ["quorate_hints_pending", "quorate_corrupt_column_families"].map(|metric| cluster.http(0).metric(metric));
        if left.iter().sum::<f64>() == 0.0 { Ok(()) } else { Err(format!("{left:?}")) }
    });
    cluster.assert_running(&[0, 1, 2]);
}
