//! Tests of I14 (digests match records), and of the pacing of scrubs across restarts.

use quorate_protocol::replica::DigestCodec;

use super::*;

/// Returns the partition and key of an item's row in the digest index.
pub(super) fn locate_row(cluster: &TestCluster, address: &Address) -> (PartitionId, Bytes) {
    let (partition, key) = locate(cluster, address);
    (partition, DigestCodec::default().encode(partition, &ListedItem::absent(key)).key)
}

fn scrub(cluster: &mut TestCluster, at: usize) {
    cluster.nodes[at].shard.as_mut().unwrap().scrub(cluster.now);
}

#[test]
fn i14_scrub_restores_a_lost_record_or_index_row() {
    for lost in [0..1, 1..2, 0..2] {
        let mut cluster = three_synced_nodes(Durability::Os);
        let k = address("k");
        put(&mut cluster, 0, &k, 1, "v");
        let rows = [locate(&cluster, &k), locate_row(&cluster, &k)];
        for row in &rows[lost.clone()] {
            cluster.nodes[1].disk.items.remove(row).unwrap();
        }
        let disturbances = shard(&cluster, 1).counters().purge_disturbances;
        scrub(&mut cluster, 1);
        run_exchanges(&mut cluster);
        assert_eq!(shard(&cluster, 1).counters().purge_disturbances, disturbances + 1, "{lost:?}");
        assert!(rows.iter().all(|row| cluster.nodes[1].disk.items[row] == cluster.nodes[0].disk.items[row]));
        assert_converged(&cluster, &[k]);
    }
}

/// n2 lists an item that it cannot supply. Its exchange with n3, which lacks the item, must not count as a repair.
#[test]
fn i14_exchange_detects_an_index_row_without_a_record() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    drop_merges_to(&mut cluster, 2);
    put(&mut cluster, 0, &k, 1, "v");
    cluster.crash(0);
    heal_network(&mut cluster);
    let record = locate(&cluster, &k);
    cluster.nodes[1].disk.items.remove(&record).unwrap();
    run_exchanges(&mut cluster);
    assert_eq!(shard(&cluster, 1).counters().corruptions_detected, 1);
    cluster.boot(0, false);
    run_exchanges(&mut cluster);
    assert_converged(&cluster, &[k]);
}

#[test]
fn i14_exchange_fetches_a_record_whose_index_row_is_lost() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    drop_merges_to(&mut cluster, 2);
    put(&mut cluster, 0, &k, 2, "w");
    cluster.crash(0);
    let row = locate_row(&cluster, &k);
    cluster.nodes[1].disk.items.remove(&row).unwrap();
    // Only the stale node starts exchanges.
    cluster.drop_filter = Box::new(|packet| packet.from == 1 && packet.frame.kind() == Some(Kind::Compare));
    run_exchanges(&mut cluster);
    assert_eq!(cluster.stored_item(2, &k), cluster.stored_item(1, &k));
}

#[test]
fn i4_read_errors_under_a_readable_index_prevent_verification() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    cluster.crash(2);
    put(&mut cluster, 0, &k, 2, "w");
    let (_, key) = locate(&cluster, &k);
    (0..2).for_each(|at| cluster.nodes[at].disk.failing_keys.push(key.clone()));
    cluster.boot(2, true);
    run_exchanges(&mut cluster);
    assert!(shard(&cluster, 2).is_unverified());
    (0..2).for_each(|at| cluster.nodes[at].disk.failing_keys.clear());
    (0..2).for_each(|_| run_exchanges(&mut cluster));
    assert!(!shard(&cluster, 2).is_unverified());
}

#[test]
fn scrub_keeps_the_index_row_of_a_concurrent_write() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    let row = locate_row(&cluster, &k);
    cluster.nodes[1].disk.items.remove(&row).unwrap();
    cluster.nodes[1].disk.hold_scrub_pages = true;
    scrub(&mut cluster, 1);
    for _ in 0..=row.0.as_u16() {
        cluster.advance(Duration::from_millis(250));
        let (id, page) = cluster.nodes[1].disk.scrub_pages.pop().unwrap();
        if !page.mismatches.is_empty() {
            put(&mut cluster, 0, &k, 2, "w");
        }
        let node = &mut cluster.nodes[1];
        node.shard.as_mut().unwrap().handle_scrub(cluster.now, id, Ok(page), &mut node.disk);
        cluster.run_turn(1);
    }
    cluster.advance(Duration::from_millis(1));
    assert_eq!(shard(&cluster, 1).counters().corruptions_detected, 1);
    assert_eq!(cluster.nodes[1].disk.items[&row], cluster.nodes[0].disk.items[&row]);
}

/// No process lives long enough to read the entire partition.
#[test]
fn scrub_finishes_within_a_day_of_frequent_crashes() {
    let (mut cluster, value) = (TestCluster::new(1, 1, Durability::Os), "v".repeat(1 << 13));
    for id in 1..=640 {
        put(&mut cluster, 0, &Address::new("t".into(), "wide".into(), id.to_string().into()).unwrap(), id, &value);
    }
    for step in 0..24 * 12 {
        if step % 4 == 0 {
            cluster.restart(0);
            (0..20).for_each(|_| cluster.advance(Duration::from_millis(10)));
        }
        cluster.advance(Duration::from_secs(300));
    }
    assert!(shard(&cluster, 0).oldest_scrub_age(cluster.now) < Duration::from_secs(12 * 3_600));
    assert_eq!(cluster.nodes[0].disk.scrubbed_bytes / (640 << 13), 1, "each record must be read once");
}
