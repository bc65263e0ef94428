//! Tests of data directories that were rolled back (by a restored backup, a power loss or a volume snapshot) or cloned.
//! Such a directory looks intact but may lack acknowledged writes.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_protocol::formats::FormatLevel;
use quorate_protocol::types::Durability;
use quorate_storage::{Store, StoreOptions};

use crate::rebalance::{change, cluster_command};
use crate::support::acknowledged::{Acknowledged, TABLE, assert_all_readable};
use crate::support::{ClusterOptions, HttpClient, Process, Signal, TestCluster, item_path, path_string};
use crate::{poll, wait_for};

/// Part of the line that a node logs when a peer reports that its disk was rolled back.
const ROLLBACK_LOG: &str = "rolled back to an older copy; this node does not count toward read quorums";

/// Part of the line that a node logs when it detects at startup that its data directory is a copy.
const COPIED_DIRECTORY_LOG: &str = "the data directory may be an older copy";

/// Writes items with W = 3 and records them in `acked`.
fn write(http: &HttpClient, keys: std::ops::Range<usize>, acked: &mut Acknowledged) {
    keys.for_each(|key| write_one(http, key, 3, acked));
}

/// Writes an item, retrying with the same write ID until `copies` owners acknowledge it. A node that was just paused or
/// restarted may not acknowledge the first attempt.
fn write_one(http: &HttpClient, key: usize, copies: usize, acked: &mut Acknowledged) {
    let (key, value) = (format!("key {key}"), format!("value {key} by {}", http.address));
    let target = format!("{}?quorum=strict&w={copies}", item_path(TABLE, &key));
    let mut id = None;
    wait_for("all copies are acknowledged", || {
        let headers: Vec<(&str, &str)> = id.iter().map(|id: &String| ("quorate-write-id", id.as_str())).collect();
        let response = http.try_request("PUT", &target, &headers, value.as_bytes())?;
        if response.status == 200 {
            return Ok(());
        }
        id = id.take().or_else(|| response.header("quorate-write-id").map(str::to_owned));
        Err(response.to_string())
    });
    acked.insert(key, value);
}

/// Copies a directory recursively. File locks held on the source do not apply to the copy.
pub(crate) fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("failed to create the target directory");
    for entry in fs::read_dir(from).expect("failed to list the source directory") {
        let entry = entry.expect("failed to read a directory entry");
        let target = to.join(entry.file_name());
        match entry.file_type().expect("failed to read the file type").is_dir() {
            true => copy(&entry.path(), &target),
            false => drop(fs::copy(entry.path(), target).expect("failed to copy the file")),
        }
    }
}

/// Simulates a volume snapshot by copying a node's data directory while its process is paused.
fn snapshot(cluster: &mut TestCluster, node: usize, from: &str, to: &str) {
    cluster.nodes[node].signal(Signal::STOP);
    copy(&cluster.path(from), &cluster.path(to));
    cluster.nodes[node].signal(Signal::CONT);
}

/// Restores n3 from `n3.old` and asserts that the rollback is detected and repaired. If it went undetected, n3 and a
/// replica that missed a write could form a read quorum that returns "not found".
fn assert_detected_and_repaired(cluster: &mut TestCluster, acked: &Acknowledged) {
    cluster.kill_and_wipe(2);
    copy(&cluster.path("n3.old"), &cluster.path("n3"));
    cluster.start_node(2);
    cluster.nodes[2].wait_for_log(COPIED_DIRECTORY_LOG);
    cluster.wait_for_status(2, "n3 is verified again", |status| status["node"]["unverified"] == false);
    cluster.wait_all_ready();
    // n3 has recovered the writes that it acknowledged after the snapshot, so another node can fail.
    cluster.nodes[0].kill();
    for node in [1, 2] {
        assert_all_readable(&cluster.http(node), acked);
    }
    cluster.start_node(0);
    cluster.wait_all_ready();
    // The repair is persistent: the next start reports no rollback.
    cluster.kill_and_restart(2);
    cluster.wait_all_ready();
    assert!(!cluster.nodes[2].log().contains("older copy"), "{}", cluster.nodes[2].log());
    assert_all_readable(&cluster.http(2), acked);
}

#[test]
#[ignore = "system"]
fn rolled_back_disk_is_detected_and_repaired_before_it_counts() {
    let mut cluster = TestCluster::start(ClusterOptions::DURABLE);
    let mut acked = Acknowledged::new();
    write(&cluster.http(0), 0..20, &mut acked);
    snapshot(&mut cluster, 2, "n3", "n3.old");
    cluster.wait_all_ready();

    // First case: the snapshot was taken during the node's most recent process.
    let mut keys = 20..;
    advance_disk_epoch_of_n3(&cluster, || {
        write_one(&cluster.http(0), keys.next().expect("the range is unbounded"), 3, &mut acked);
    });
    assert_detected_and_repaired(&mut cluster, &acked);

    // Second case: the snapshot is from an earlier process, and the directory has been rolled back once before.
    fs::remove_dir_all(cluster.path("n3.old")).expect("failed to remove the snapshot");
    snapshot(&mut cluster, 2, "n3", "n3.old");
    cluster.wait_all_ready();
    cluster.kill_and_restart(2);
    cluster.wait_all_ready();
    write(&cluster.http(1), 1000..1040, &mut acked);
    assert_detected_and_repaired(&mut cluster, &acked);
}

#[test]
fn second_process_on_a_cloned_disk_is_rejected_with_a_reason() {
    let mut cluster = TestCluster::start(ClusterOptions::DURABLE);
    let mut acked = Acknowledged::new();
    write(&cluster.http(0), 0..20, &mut acked);
    // Both processes start from the same state, so they have the same boot generation.
    cluster.nodes[1].stop_cleanly();
    copy(&cluster.path("n2"), &cluster.path("clone"));
    cluster.start_node(1);
    cluster.wait_all_ready();

    let (http, control) = (cluster.ports.http(1).to_string(), cluster.ports.control(1).to_string());
    let config = cluster.config(1).replace("data_dir = \"n2\"", "data_dir = \"clone\"");
    let config = config.replace(&http, &cluster.ports.http(5).to_string());
    let config = config.replace(&control, &cluster.ports.control(5).to_string());
    cluster.write("clone.toml", config);
    let directory = cluster.path("");
    let arguments = ["server", "--config", &path_string(&cluster.path("clone.toml"))];
    let mut clone = Process::new(arguments, &directory, &cluster.path("clone.log"));
    clone.start();
    clone.wait_for_log(" listening on ");
    let http_client = cluster.http(5);
    let generation = |status: &serde_json::Value| status["node"]["generation"].as_u64();
    wait_for("the clone reports why both peers rejected it", || {
        let status = http_client.try_request("GET", "/v1/cluster/status", &[], &[])?;
        let text = status.to_string();
        let rejected = text.matches("another process of node").count();
        if rejected == 2 { Ok(()) } else { Err(text) }
    });
    let status = http_client.get("/v1/cluster/status").json();
    assert_eq!(generation(&status), generation(&cluster.status(1)), "the boot generations must be equal");
    // The clone detects that its directory was copied, so it does not trust its data.
    http_client.get("/readyz").expect_error(503, "not_ready", &["restored data directory"]);
    // No member sends the purge epoch to the clone, so it serves no requests.
    let target = item_path(TABLE, "key 0");
    poll("the clone stops waiting for the members' access policies", || http_client.get(&target).to_string())
        .until(|text| !text.contains("just started"));
    http_client.put(&target, None, b"x").expect_error(503, "unreadable", &["purge epoch"]);
    http_client.get(&target).expect_error(503, "unreadable", &["purge epoch"]);
    // The original process and the other nodes are unaffected.
    write(&cluster.http(1), 100..140, &mut acked);
    cluster.wait_all_ready();

    // Without the original, the peers may accept the clone. It has missed writes, so it must be unverified.
    cluster.nodes[1].kill();
    poll("the clone has logged that it may lack writes", || clone.log())
        .until(|log| log.contains(COPIED_DIRECTORY_LOG));
    drop(clone);
    cluster.start_node(1);
    cluster.wait_all_ready();
    for http_client in cluster.http_clients() {
        assert_all_readable(&http_client, &acked);
    }
}

/// Kills n1 and writes items that only n2 and n3 acknowledge.
fn write_without_n1(cluster: &mut TestCluster, keys: std::ops::Range<usize>, acked: &mut Acknowledged) {
    cluster.nodes[0].kill();
    keys.for_each(|key| write_one(&cluster.http(2), key, 2, acked));
}

/// Writes until n3 has renewed its disk epoch and n2 has stored that, which it does with its own next renewal.
fn advance_disk_epoch_of_n3(cluster: &TestCluster, mut write: impl FnMut()) {
    for node in [2, 1] {
        let renewals = || cluster.http(node).metric("quorate_disk_epoch_updates_total");
        let before = renewals();
        wait_for("the node renews its disk epoch", || {
            write();
            if renewals() > before { Ok(()) } else { Err(format!("n{} has {before} renewals", node + 1)) }
        });
    }
}

/// Replaces the RocksDB files of `node` with those of the snapshot `to`. The directory itself stays in place, as after
/// a power loss or a restored volume snapshot, so nothing on the disk reveals the rollback.
fn roll_back(cluster: &TestCluster, node: &str, to: &str) {
    let (database, older) = (cluster.path(node).join("rocksdb"), cluster.path(to).join("rocksdb"));
    for entry in fs::read_dir(&database).expect("failed to list the database files") {
        fs::remove_file(entry.expect("failed to read a directory entry").path())
            .expect("failed to remove a database file");
    }
    copy(&older, &database);
}

/// Counts the acknowledged items for which a strict read through one node returns 404. Failed reads are not counted.
fn count_missing(http: &HttpClient, acked: &Acknowledged) -> usize {
    let read = |key: &String| http.get(&format!("{}?quorum=strict&r=2&timeout_ms=500", item_path(TABLE, key)));
    acked.keys().map(read).filter(|response| response.status == 404).count()
}

/// Asserts that strict reads through n1 and n3 fail instead of returning "not found" while n2, the only node with the
/// writes, is down. Then starts n2 and asserts that the writes are readable.
fn assert_no_false_misses_until_n2_returns(cluster: &mut TestCluster, acked: &Acknowledged) {
    cluster.start_node(0);
    cluster.start_node(2);
    cluster.wait_connected(&[0, 2]);
    for node in [0, 2] {
        let http = cluster.http(node);
        let missing = count_missing(&http, acked);
        assert_eq!(
            missing,
            0,
            "some of {} acknowledged writes were reported as not found by {}",
            acked.len(),
            http.address
        );
        let key = acked.keys().next().expect("at least one write was acknowledged");
        let rejected = http.get(&format!("{}?quorum=strict&r=2&timeout_ms=500", item_path(TABLE, key)));
        rejected.expect_error(503, "quorum_not_met", &["of 2 replies"]);
    }
    cluster.start_node(1);
    cluster.wait_all_ready();
    for http in cluster.http_clients() {
        assert_all_readable(&http, acked);
    }
}

/// Returns a stopped cluster and acknowledged writes that only n2 has: n1 missed them, and n3 was restored from an
/// earlier snapshot.
fn all_down_and_n3_restored() -> (TestCluster, Acknowledged) {
    let mut cluster = TestCluster::start(ClusterOptions::DURABLE);
    write(&cluster.http(0), 0..5, &mut Acknowledged::new());
    snapshot(&mut cluster, 2, "n3", "n3.old");
    cluster.wait_all_ready();
    let mut acked = Acknowledged::new();
    write_without_n1(&mut cluster, 100..120, &mut acked);
    cluster.nodes[2].kill();
    cluster.nodes[1].kill();
    fs::remove_dir_all(cluster.path("n3")).expect("failed to remove the data directory");
    copy(&cluster.path("n3.old"), &cluster.path("n3"));
    (cluster, acked)
}

#[test]
#[ignore = "system"]
fn restored_disk_hides_no_writes_while_the_current_replica_is_down() {
    let (mut cluster, acked) = all_down_and_n3_restored();
    assert_no_false_misses_until_n2_returns(&mut cluster, &acked);
}

#[test]
#[ignore = "system"]
fn removing_a_dead_owner_while_another_is_unverified_needs_accept_loss() {
    let (mut cluster, _) = all_down_and_n3_restored();
    cluster.start_node(0);
    cluster.start_node(2);
    cluster.wait_ready(&[0]);
    let remove = ["change", "--remove", "n2", "--dead", "--timeout", "2s"];
    wait_for("the shard of n1 has reported that it is verified", || {
        let error = cluster_command(&cluster, &remove).expect_code(1).expect_stderr(&["--accept-loss"]).stderr;
        if error.contains("dead members (n2) and unverified or empty members (n3)") { Ok(()) } else { Err(error) }
    });
    let accept = [&remove[..], &["--accept-loss"]].concat();
    let plan = cluster_command(&cluster, &accept).expect_code(0).text();
    assert!(plan.contains("n2 will be declared dead and permanently removed"), "{plan}");
    assert!(plan.contains("partitions (minimum 1)") && !plan.contains("in every partition"), "{plan}");
    change(&cluster, &accept[1..]);
    cluster.wait_ready(&[0, 2]);
}

#[test]
#[ignore = "system"]
fn restored_disk_hides_no_writes_after_isolated_restarts() {
    let (mut cluster, acked) = all_down_and_n3_restored();
    for _ in 0..2 {
        cluster.start_node(2);
        cluster.nodes[2].kill();
    }
    assert_no_false_misses_until_n2_returns(&mut cluster, &acked);
}

/// Inverts the bits of `mask` in a write that only n2 and n3 have, in the log of n3. Then starts n1 and n3.
fn restart_with_corrupt_log(mask: u8) -> (TestCluster, Acknowledged) {
    let mut cluster = TestCluster::start(ClusterOptions::DURABLE);
    let mut acked = Acknowledged::new();
    write_without_n1(&mut cluster, 100..103, &mut acked);
    cluster.nodes[2].kill();
    cluster.nodes[1].kill();
    let files = fs::read_dir(cluster.path("n3/rocksdb")).expect("failed to list the files").flatten();
    let logs = files.map(|entry| entry.path()).filter(|file| file.extension().is_some_and(|end| end == "log"));
    let log = logs.max().expect("the node has a log");
    let mut bytes = fs::read(&log).expect("failed to read the log");
    let offset = bytes.windows(9).position(|window| window == b"value 100").expect("the write is in the log");
    bytes[offset] ^= mask;
    fs::write(log, bytes).expect("failed to write the log");
    cluster.start_node(0);
    cluster.start_node(2);
    (cluster, acked)
}

#[test]
#[ignore = "system"]
fn flipped_bit_in_the_write_ahead_log_costs_no_quorum() {
    let (cluster, acked) = restart_with_corrupt_log(1);
    cluster.wait_ready(&[0, 2]);
    assert_all_readable(&cluster.http(2), &acked);
}

#[test]
#[ignore = "system"]
fn corrupt_write_ahead_log_leaves_the_node_unverified() {
    let (mut cluster, acked) = restart_with_corrupt_log(u8::MAX);
    cluster.wait_ready(&[0]);
    let http = cluster.http(2);
    http.get("/readyz").expect_error(503, "not_ready", &["may have lost acknowledged writes"]);
    assert_eq!(count_missing(&http, &acked), 0);
    cluster.nodes[2].wait_for_log("the write-ahead log is corrupt");
    cluster.start_node(1);
    cluster.wait_all_ready();
    assert_all_readable(&http, &acked);
}

/// The directory shows no sign of the rollback. Only n2 can detect it, and must do so however often n3 has restarted in
/// the meantime.
#[test]
#[ignore = "system"]
fn volume_rollback_is_detected_after_isolated_restarts() {
    let mut cluster = TestCluster::start(ClusterOptions::DURABLE);
    let mut acked = Acknowledged::new();
    write(&cluster.http(0), 0..5, &mut acked);
    snapshot(&mut cluster, 2, "n3", "n3.old");
    cluster.wait_all_ready();
    write_without_n1(&mut cluster, 100..120, &mut acked);
    let mut keys = 120..;
    advance_disk_epoch_of_n3(&cluster, || {
        write_one(&cluster.http(2), keys.next().expect("the range is unbounded"), 2, &mut acked);
    });
    cluster.nodes[2].kill();
    cluster.nodes[1].kill();
    roll_back(&cluster, "n3", "n3.old");
    for _ in 0..2 {
        cluster.start_node(2);
        cluster.nodes[2].kill();
    }
    cluster.start_node(1);
    cluster.start_node(2);
    cluster.nodes[2].wait_for_log(ROLLBACK_LOG);
    cluster.start_node(0);
    cluster.wait_all_ready();
    // n3 has recovered all writes that it had acknowledged, so they are readable without n2.
    cluster.nodes[1].kill();
    assert_all_readable(&cluster.http(2), &acked);
}

#[test]
#[ignore = "system"]
fn power_loss_without_fsync_is_detected_after_switching_to_sync() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    write(&cluster.http(0), 0..5, &mut Acknowledged::new());
    // The snapshot represents the data that reached the disk before the power loss.
    snapshot(&mut cluster, 2, "n3", "n3.old");
    cluster.wait_all_ready();
    let mut acked = Acknowledged::new();
    write_without_n1(&mut cluster, 100..120, &mut acked);
    cluster.nodes[2].kill();
    cluster.nodes[1].kill();
    roll_back(&cluster, "n3", "n3.old");
    forget_kernel_boot(&cluster.path("n3"));
    let config = cluster.config(2).replace("durability = \"os\"", "durability = \"sync\"");
    cluster.write_config(2, config);
    assert_no_false_misses_until_n2_returns(&mut cluster, &acked);
}

/// Opens the data directory of a stopped node.
pub(crate) fn open_store(path: PathBuf, durability: Durability) -> Store {
    let options = StoreOptions {
        path,
        chunk_dir: None,
        accept_lost_chunks: false,
        supported_level: FormatLevel::LATEST,
        block_cache_bytes: 8 << 20,
        item_cache_bytes: 1 << 20,
        write_buffer_bytes: 16 << 20,
        durability,
        interval: Duration::from_secs(1),
        read_threads: 1,
        compaction_threads: 1,
        table_files_max: None,
    };
    Store::open(options).expect("failed to open the store")
}

/// Simulates a reboot of the machine by overwriting the kernel boot ID stored in a stopped node's data directory.
fn forget_kernel_boot(directory: &Path) {
    let store = open_store(directory.to_owned(), Durability::Os);
    store.meta().put_record("kernel-boot", b"another").expect("failed to write the kernel boot ID");
    store.close().expect("failed to close the store");
}

#[test]
#[ignore = "system"]
fn restarted_nodes_do_not_wait_for_a_dead_node() {
    let mut cluster = TestCluster::start(ClusterOptions::DURABLE);
    let mut acked = Acknowledged::new();
    write(&cluster.http(0), 0..20, &mut acked);
    cluster.nodes[1].kill();
    // Restart one node, after a clean shutdown and after a crash.
    cluster.nodes[2].stop_cleanly();
    cluster.start_node(2);
    cluster.wait_ready(&[0, 2]);
    assert_all_readable(&cluster.http(2), &acked);
    cluster.kill_and_restart(2);
    cluster.wait_ready(&[0, 2]);
    assert_all_readable(&cluster.http(0), &acked);
    // Restart both remaining nodes together.
    cluster.nodes[0].kill();
    cluster.nodes[2].kill();
    cluster.start_node(0);
    cluster.start_node(2);
    cluster.wait_ready(&[0, 2]);
    for node in [0, 2] {
        assert_all_readable(&cluster.http(node), &acked);
    }
}

/// The claims reach only n1 and n2. Then n2 loses them, usually within one disk epoch, and n1 stops as soon as n2 is
/// ready.
#[test]
#[ignore = "system"]
fn i17_name_is_not_won_twice_after_a_short_rollback() {
    let claim = |cluster: &TestCluster, node: usize, name: usize| {
        let path = format!("{}?timeout_ms=500", item_path("names.cas", &name.to_string()));
        cluster.http(node).request("PUT", &path, &[("if-none-match", "*")], b"mine").status
    };
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    cluster.nodes[2].kill();
    wait_for("n1 and n2 serve alone", || if claim(&cluster, 0, 0) == 412 { Ok(()) } else { Err(String::new()) });
    snapshot(&mut cluster, 1, "n2", "n2.old");
    let won: Vec<usize> = (1..20).filter(|name| claim(&cluster, 0, *name) == 200).collect();
    assert!(!won.is_empty());
    cluster.nodes[1].kill();
    roll_back(&cluster, "n2", "n2.old");
    cluster.start_node(1);
    // A rollback across an epoch is detected, and then n2 needs both other owners to recover.
    let is_detected = wait_for("n2 is ready or has detected the rollback", || {
        let is_detected = cluster.nodes[1].log().contains(ROLLBACK_LOG);
        let ready = cluster.http(1).try_request("GET", "/readyz", &[], &[])?;
        if is_detected || ready.status == 200 { Ok(is_detected) } else { Err(ready.to_string()) }
    });
    if !is_detected {
        cluster.nodes[0].kill();
    }
    cluster.start_node(2);
    for name in won {
        let status = wait_for("a claim is decided", || match claim(&cluster, 1, name) {
            status @ 500.. => Err(format!("status {status}")),
            status => Ok(status),
        });
        assert_eq!(status, 412, "name {name}");
    }
}
