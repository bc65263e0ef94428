//! Tests of I35 (rows keep their files): staging, unlinking, repairs and scrubs of chunk files.

use quorate_protocol::replica::{FileName, FileRow, FileTask};

use super::*;

fn chunk(key: &str) -> Address {
    table_address(CHUNKS_TABLE, key)
}

fn value(id: u128) -> String {
    format!("{id:02000}")
}

fn put(address: &Address, id: u128) -> PutRequest {
    put_request(address, id, &value(id), &Bytes::new())
}

fn file_counts(cluster: &TestCluster) -> Vec<usize> {
    cluster.nodes.iter().map(|node| node.disk.files.files.len()).collect()
}

/// Returns the values that a node has for an item, all of which must be in files.
fn values_in_files(cluster: &mut TestCluster, at: usize, address: &Address) -> Vec<Bytes> {
    let (partition, key) = locate(cluster, address);
    let disk = &mut cluster.nodes[at].disk;
    let row = FileRow::decode(&key, &disk.items[&(partition, key.clone())]).expect("the item has a file row");
    let item = Siblings::decode(&row.read(&mut disk.files, partition).unwrap()).unwrap();
    let live = item.versions().iter().filter(|version| !version.tombstone);
    let values: Vec<Bytes> = live.map(|version| version.value.clone()).collect();
    assert_eq!(row.files().count(), values.len());
    values
}

fn release_file_jobs(cluster: &mut TestCluster, at: usize) {
    cluster.nodes[at].disk.hold_file_jobs = false;
    cluster.run_turn(at);
    cluster.deliver_all();
}

fn scrub(cluster: &mut TestCluster, at: usize) {
    cluster.nodes[at].shard.as_mut().unwrap().scrub(cluster.now);
    run_exchanges(cluster);
}

fn flip_bits(cluster: &mut TestCluster, at: usize) {
    for contents in cluster.nodes[at].disk.files.files.values_mut() {
        *contents = [b"x", &contents[1..]].concat().into();
    }
}

#[test]
fn only_large_chunks_get_files_and_inline_copies_are_equal() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    cluster.put(0, &put(&table_address("t", "k"), 1)).unwrap_put();
    cluster.put(0, &put_request(&chunk("small"), 2, "v", &Bytes::new())).unwrap_put();
    // This node stores the chunk without a file.
    cluster.nodes[2].shard.as_mut().unwrap().env.config.chunk_files.tables = crate::FileTables::None;
    let k = chunk("k");
    cluster.put(0, &put(&k, 3)).unwrap_put();
    assert_eq!(file_counts(&cluster), [1, 1, 0]);
    let partition = locate(&cluster, &k).0;
    assert_eq!(shard(&cluster, 0).tree(partition), shard(&cluster, 2).tree(partition));
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 3).unwrap_get()), [value(3)]);
    }
    assert!((0..3).all(|at| shard(&cluster, at).counters().write_backs == 0));
}

#[test]
fn i35_file_is_unlinked_only_after_the_delete_is_fsynced() {
    for durability in [Durability::Sync, Durability::Os] {
        let mut cluster = three_synced_nodes(durability);
        cluster.put(0, &put(&chunk("k"), 1)).unwrap_put();
        cluster.nodes[2].hold_fsync = true;
        cluster.put(0, &blind_delete_request(&chunk("k"), 2)).unwrap_put();
        assert_eq!(file_counts(&cluster), [0, 0, 1]);
        cluster.fsync(2);
        assert_eq!(file_counts(&cluster), [0, 0, 0]);
    }
}

#[test]
fn delete_reads_no_file_and_succeeds_if_all_are_lost() {
    for is_slow in [false, true] {
        let mut cluster = three_synced_nodes(Durability::Sync);
        cluster.put(0, &put(&chunk("k"), 1)).unwrap_put();
        for node in &mut cluster.nodes {
            node.disk.files.files.clear();
            node.disk.slow = is_slow;
        }
        let id = cluster.send_put(1, &blind_delete_request(&chunk("k"), 2));
        for at in (0..3).cycle().take(12) {
            cluster.deliver_all();
            cluster.complete_disk_reads(at);
        }
        cluster.wait_response(id).unwrap_put();
        assert!((0..3).all(|at| cluster.stored_item(at, &chunk("k")).is_deleted()));
        assert!((0..3).all(|at| shard(&cluster, at).counters().chunk_file_reads == 0));
    }
}

#[test]
fn sibling_that_survives_a_delete_keeps_its_file() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    let k = chunk("k");
    let first = cluster.put(0, &put(&k, 1)).unwrap_put();
    cluster.put(1, &put(&k, 2)).unwrap_put();
    cluster.put(2, &delete_request(&k, 3, &first.token)).unwrap_put();
    assert_eq!(file_counts(&cluster), [1, 1, 1]);
    for at in 0..3 {
        assert_eq!(values_in_files(&mut cluster, at, &k), [value(2)]);
        assert_eq!(shard(&cluster, at).counters().chunk_files_written, 2);
    }
}

#[test]
fn retry_and_purge_of_its_receipt_write_no_second_file() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    let k = chunk("k");
    cluster.put(0, &put(&k, 1)).unwrap_put();
    cluster.repeat(1, &put(&k, 1)).unwrap_put();
    cluster.purge();
    for at in 0..3 {
        assert_eq!(values_in_files(&mut cluster, at, &k), [value(1)]);
        assert_eq!(shard(&cluster, at).counters().chunk_files_written, 1);
    }
}

#[test]
fn delete_that_overtakes_staging_is_not_undone() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    cluster.nodes[2].disk.hold_file_jobs = true;
    cluster.put(0, &put(&chunk("k"), 1)).unwrap_put();
    cluster.put(0, &blind_delete_request(&chunk("k"), 2)).unwrap_put();
    release_file_jobs(&mut cluster, 2);
    assert_eq!(shard(&cluster, 2).counters().chunk_files_written, 1);
    assert_eq!(cluster.stored_item(2, &chunk("k")), cluster.stored_item(0, &chunk("k")));
    assert_eq!(file_counts(&cluster), [0, 0, 0]);
}

#[test]
fn writes_beyond_the_staging_limit_wait_until_their_deadline() {
    for (delay_ms, written) in [(0, 3), (5_000, 1)] {
        let mut cluster = three_synced_nodes(Durability::Sync);
        cluster.nodes[2].disk.hold_file_jobs = true;
        for id in 1..=3 {
            cluster.put(0, &put(&chunk(&id.to_string()), id)).unwrap_put();
        }
        let writes = cluster.nodes[2].disk.file_jobs.iter().filter(|(_, job)| matches!(job.task, FileTask::Write(..)));
        assert_eq!(writes.count(), 1);
        cluster.drop_filter = Box::new(|_| true);
        cluster.advance(Duration::from_millis(delay_ms));
        release_file_jobs(&mut cluster, 2);
        assert_eq!(shard(&cluster, 2).counters().chunk_files_written, written);
        assert_eq!(file_counts(&cluster)[2], if delay_ms == 0 { 3 } else { 0 });
    }
}

#[test]
fn coordinator_whose_disk_stalls_forwards_its_puts_and_catches_up() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    cluster.nodes[0].disk.hold_file_jobs = true;
    cluster.budget_ms = 10_000;
    // One value is being written when the disk stalls, and one is waiting.
    let requests = [1, 2].map(|id| cluster.send_put(0, &put(&chunk(&id.to_string()), id)));
    cluster.advance(Duration::from_secs(6));
    for request in requests {
        cluster.wait_response(request).unwrap_put();
    }
    cluster.put(0, &put(&chunk("3"), 3)).unwrap_put();
    assert_eq!(file_counts(&cluster), [0, 3, 3]);
    release_file_jobs(&mut cluster, 0);
    run_exchanges(&mut cluster);
    assert_eq!(file_counts(&cluster), [3, 3, 3]);
}

/// Puts a chunk through the first node, whose last write took `local`, while the disks of the others take `remote`.
/// Returns the number of nodes that forwarded it.
fn forwards_of_put(cluster: &mut TestCluster, id: u128, local: Duration, remote: Duration) -> u64 {
    let forwards = |cluster: &TestCluster| {
        cluster.nodes.iter().flat_map(|node| &node.shard).map(|shard| shard.counters().forwarded_to_owner).sum::<u64>()
    };
    let before = forwards(cluster);
    for (node, time) in cluster.nodes.iter_mut().zip([local, remote, remote]) {
        if let Some(shard) = &mut node.shard {
            shard.record_file_write(cluster.now, time, &mut node.disk);
        }
    }
    let request = cluster.send_put(0, &put(&chunk(&id.to_string()), id));
    cluster.step(remote);
    cluster.wait_response(request).unwrap_put();
    forwards(cluster) - before
}

#[test]
fn chunks_are_forwarded_only_while_a_quorum_of_others_is_faster() {
    let cluster = &mut three_synced_nodes(Durability::Sync);
    let [fast, slow] = [1, 100].map(Duration::from_millis);
    assert_eq!(forwards_of_put(cluster, 1, fast, fast), 0);
    assert_eq!(forwards_of_put(cluster, 2, slow, fast), 1);
    assert_eq!(forwards_of_put(cluster, 3, fast, slow), 0);
    assert!((4..20).all(|id| forwards_of_put(cluster, id, slow, slow) == 0));
    assert_eq!([20, 21].map(|id| forwards_of_put(cluster, id, slow, fast)), [0, 1]);
    cluster.crash(2);
    assert_eq!(forwards_of_put(cluster, 22, slow, fast), 0);
    assert_eq!(file_counts(cluster), [22, 22, 21]);
}

#[test]
fn put_leaves_a_disk_that_becomes_slow_during_its_staging() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    cluster.nodes[0].disk.hold_file_jobs = true;
    cluster.budget_ms = 10_000;
    cluster.put(0, &put(&chunk("k"), 1)).unwrap_put();
    release_file_jobs(&mut cluster, 0);
    assert_eq!(file_counts(&cluster), [1, 1, 1]);
}

#[test]
fn delete_that_waits_behind_a_failing_read_still_succeeds() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    cluster.put(0, &put(&chunk("k"), 1)).unwrap_put();
    cluster.nodes[2].disk.files.is_failing = true;
    cluster.nodes[2].disk.hold_file_jobs = true;
    cluster.send_get(2, &chunk("k"), 1);
    cluster.put(0, &blind_delete_request(&chunk("k"), 2)).unwrap_put();
    release_file_jobs(&mut cluster, 2);
    assert!(cluster.stored_item(2, &chunk("k")).is_deleted());
}

#[test]
fn i5_staging_rejects_a_value_that_was_corrupted_in_transit() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    cluster.send_put(0, &put(&chunk("k"), 1));
    for packet in cluster.network.iter_mut().filter(|packet| packet.to == 2 && packet.frame.kind() == Some(Kind::Merge))
    {
        let body = [&packet.frame.body[..packet.frame.body.len() - 1], b"x"].concat();
        packet.frame = Frame::new(packet.frame.header, body.into());
    }
    cluster.deliver_all();
    assert_eq!(file_counts(&cluster), [1, 1, 0]);
    assert!(cluster.stored_item(2, &chunk("k")).is_empty());
}

#[test]
fn coordinator_that_cannot_stage_forwards_the_put() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    cluster.nodes[0].disk.files.is_failing = true;
    cluster.put(0, &put(&chunk("k"), 1)).unwrap_put();
    assert_eq!(file_counts(&cluster), [0, 1, 1]);
    cluster.nodes[0].disk.files.is_failing = false;
    run_exchanges(&mut cluster);
    assert_eq!(values_in_files(&mut cluster, 0, &chunk("k")), [value(1)]);
}

#[test]
fn read_of_a_missing_or_corrupt_file_repairs_it() {
    for is_missing in [true, false] {
        let mut cluster = three_synced_nodes(Durability::Sync);
        let k = chunk("k");
        cluster.put(0, &put(&k, 1)).unwrap_put();
        flip_bits(&mut cluster, 1);
        cluster.nodes[1].disk.files.files.retain(|_, _| !is_missing);
        assert_eq!(values(&cluster.get(1, &k, 1).unwrap_get()), [value(1)]);
        assert_eq!(values_in_files(&mut cluster, 1, &k), [value(1)]);
        assert_eq!(file_counts(&cluster), [1, 1, 1]);
        let partition = locate(&cluster, &k).0;
        assert_eq!(shard(&cluster, 1).tree(partition), shard(&cluster, 0).tree(partition), "no rebuild is needed");
    }
}

#[test]
fn read_that_predates_corruption_does_not_clear_the_finding_of_a_scrub() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    cluster.put(0, &put(&chunk("k"), 1)).unwrap_put();
    cluster.nodes[1].disk.hold_file_jobs = true;
    cluster.send_get(1, &chunk("k"), 1);
    let disk = &mut cluster.nodes[1].disk;
    let (id, read) = disk.file_jobs.pop_front().unwrap();
    let outcome = read.run(&mut disk.files);
    disk.hold_file_jobs = false;
    flip_bits(&mut cluster, 1);
    scrub(&mut cluster, 1);
    let node = &mut cluster.nodes[1];
    node.shard.as_mut().unwrap().handle_file_job(cluster.now, id, outcome, &mut node.disk);
    cluster.run_steps(40, Duration::from_secs(1));
    let files = &cluster.nodes[1].disk.files.files;
    assert_eq!(files.len(), 1);
    assert!(files.values().all(|contents| contents[0] != b'x'), "the corrupt file was not replaced");
}

/// A loss of records gives the partition new actors, and delays purging and moves.
#[test]
fn repair_counts_as_a_loss_of_records_only_if_it_changes_the_item() {
    for (is_only_copy, losses) in [(false, 0), (true, 1)] {
        let mut cluster = three_synced_nodes(Durability::Sync);
        let k = chunk("k");
        cluster.put(0, &put(&k, 1)).unwrap_put();
        if is_only_copy {
            flip_bits(&mut cluster, 0);
            flip_bits(&mut cluster, 2);
        }
        flip_bits(&mut cluster, 1);
        let before = shard(&cluster, 1).counters().purge_disturbances;
        scrub(&mut cluster, 1);
        assert_eq!(file_counts(&cluster), [1, 1, 1]);
        accept_losses(&mut cluster);
        let counters = shard(&cluster, 1).counters();
        assert_eq!(counters.corrupt_items_repaired, 1);
        assert_eq!((counters.purge_disturbances - before).min(1), losses);
    }
}

#[test]
fn one_equal_copy_repairs_a_corrupt_file_without_a_loss() {
    for is_down in [true, false] {
        let mut cluster = three_synced_nodes(Durability::Sync);
        cluster.put(0, &put(&chunk("k"), 1)).unwrap_put();
        flip_bits(&mut cluster, 1);
        match is_down {
            true => cluster.crash(0),
            false => flip_bits(&mut cluster, 0),
        }
        scrub(&mut cluster, 1);
        assert_eq!(values_in_files(&mut cluster, 1, &chunk("k")), [value(1)]);
        assert_eq!(shard(&cluster, 1).counters().lossy_repairs, 0);
    }
}

#[test]
fn repair_without_an_equal_copy_waits_for_the_owner_that_is_down() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    drop_merges_to(&mut cluster, 0);
    cluster.put(1, &put(&chunk("k"), 1)).unwrap_put();
    flip_bits(&mut cluster, 1);
    cluster.crash(2);
    heal_network(&mut cluster);
    scrub(&mut cluster, 1);
    let counters = shard(&cluster, 1).counters();
    assert_eq!((counters.chunk_files_corrupt, counters.corrupt_items_repaired), (1, 0));
    cluster.boot(2, false);
    run_exchanges(&mut cluster);
    assert_eq!(values_in_files(&mut cluster, 1, &chunk("k")), [value(1)]);
}

#[test]
fn daily_scrubs_find_missing_files_at_once_and_corrupt_ones_within_a_month() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    for id in 1..=32 {
        cluster.put(0, &put(&chunk(&id.to_string()), id)).unwrap_put();
    }
    cluster.nodes[0].disk.files.files.clear();
    flip_bits(&mut cluster, 1);
    // A repair would read the other node's files.
    cluster.crash(2);
    cluster.set_peer_up(0, 1, false);
    let corrupt = |cluster: &TestCluster, at| shard(cluster, at).counters().chunk_files_corrupt;
    for hour in 1..=30 * 24 {
        cluster.jump_time(Duration::from_hours(1));
        assert!(hour != 24 || corrupt(&cluster, 0) == 32 && corrupt(&cluster, 1) < 4);
    }
    assert_eq!(corrupt(&cluster, 1), 32);
}

#[test]
fn scrub_removes_orphans_but_not_staged_files_or_those_of_a_corrupt_row() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    cluster.put(0, &put(&chunk("corrupt"), 1)).unwrap_put();
    let location = locate(&cluster, &chunk("corrupt"));
    cluster.nodes[2].disk.items.get_mut(&location).unwrap().truncate(50);
    let orphan = (location.0, FileName { position: 7, writer: 7, counter: 7 });
    cluster.nodes[2].disk.files.files.insert(orphan, "orphan".into());
    cluster.nodes[2].disk.hold_file_jobs = true;
    cluster.put(0, &put(&chunk("staged"), 2)).unwrap_put();
    let disk = &mut cluster.nodes[2].disk;
    let (_, job) = disk.file_jobs.pop_front().unwrap();
    job.run(&mut disk.files);
    disk.hold_file_jobs = false;
    cluster.drop_filter = Box::new(|_| true);
    scrub(&mut cluster, 2);
    assert!(!cluster.nodes[2].disk.files.files.contains_key(&orphan));
    assert_eq!(file_counts(&cluster), [2, 2, 2]);
}

#[test]
fn exchange_and_transfer_store_files() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    drop_merges_to(&mut cluster, 2);
    for id in 1..=20 {
        cluster.put(0, &put(&chunk(&id.to_string()), id)).unwrap_put();
    }
    heal_network(&mut cluster);
    run_exchanges(&mut cluster);
    cluster.swap_disk(1, TestDisk::bootstrapped(&cluster.views[1]));
    run_exchanges(&mut cluster);
    assert_eq!(shard(&cluster, 1).counters().transfer_received_items, 20);
    assert_eq!(file_counts(&cluster), [20, 20, 20]);
    assert_eq!(values_in_files(&mut cluster, 1, &chunk("7")), [value(7)]);
}

#[test]
fn move_waits_for_staging_and_leaves_no_files_behind() {
    let mut cluster = three_owners_of(4);
    cluster.put(0, &put(&chunk("k"), 1)).unwrap_put();
    cluster.nodes[3].disk.hold_file_jobs = true;
    change_layout(&mut cluster, &[0, 1, 3]);
    run_exchanges(&mut cluster);
    assert_eq!(file_counts(&cluster), [1, 1, 1, 0]);
    release_file_jobs(&mut cluster, 3);
    finish_rebalance(&mut cluster);
    assert_eq!(file_counts(&cluster), [1, 1, 0, 1]);
}

#[test]
fn full_chunk_directory_refuses_only_new_files() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    cluster.put(0, &put(&chunk("old"), 1)).unwrap_put();
    for (at, level) in [(1, DiskLevel::Reserve), (2, DiskLevel::Emergency)] {
        cluster.shard_mut(at).set_chunk_dir_level(level, DiskSpace::default());
    }
    cluster.put(0, &put(&chunk("merged"), 2)).unwrap_put();
    assert_eq!(file_counts(&cluster), [2, 2, 1]);
    assert!(cluster.stored_item(2, &chunk("merged")).is_empty());
    let everywhere = put(&chunk("merged"), 2).strict(3);
    let failure = cluster.repeat(0, &everywhere).unwrap_failure();
    assert!(failure.code == FailureCode::QuorumNotMet && failure.message.contains("chunk directory"), "{failure:?}");
    cluster.shard_mut(0).set_chunk_dir_level(DiskLevel::Reserve, DiskSpace::default());
    let failure = cluster.put(0, &put(&chunk("new"), 3)).unwrap_failure();
    assert!(failure.code == FailureCode::DiskFull && failure.message.contains("chunk directory"), "{failure:?}");
    for request in [put(&table_address("t", "k"), 4), blind_delete_request(&chunk("old"), 5)] {
        cluster.put(2, &request.strict(3)).unwrap_put();
    }
    assert_eq!(file_counts(&cluster), [1, 1, 0]);
}
