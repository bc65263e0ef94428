//! Tests of the positions in a feed log: across restarts, after trimming, and after data loss.

use quorate_protocol::purge::DiskOrigin;
use quorate_protocol::replica::{FeedRow, FeedRowHeader, FeedRowId};
use quorate_protocol::wire::LogTime;

use super::*;

fn status(cluster: &mut TestCluster, position: LogPosition) -> LogStatus {
    poll(cluster, 0, LogStart::After(position)).status
}

fn stored_bytes(cluster: &TestCluster) -> u64 {
    cluster.nodes[0].disk.feed.iter().map(|(id, row)| (id.to_key().len() + row.len()) as u64).sum()
}

/// Reads the log of node 0 to its end, and returns the number of entries in each reply.
fn read_all(cluster: &mut TestCluster, mut start: LogStart) -> Vec<usize> {
    let mut pages = Vec::new();
    while start != end(cluster, 0) {
        let reply = poll(cluster, 0, start);
        assert_eq!(reply.status, LogStatus::Open);
        assert!(reply.to_body().len() < 100 * 1024);
        pages.push(reply.entries.len());
        start = LogStart::After(reply.position);
    }
    pages
}

#[test]
fn positions_and_clock_continue_after_a_restart() {
    let mut cluster = one_node();
    cluster.jump_time(HOUR);
    let positions = fill(&mut cluster, 0..150);
    cluster.crash(0);
    cluster.jump_time(HOUR);
    cluster.now.wall_time = WallTime::from_millis(cluster.now.wall_time.as_millis() + 1_000_000);
    cluster.boot(0, false);
    let last = fill(&mut cluster, 150..151)[0];
    assert_eq!((last.sequence, last.boot == positions[0].boot), (positions[149].sequence + 1, false));
    assert_eq!(read_all(&mut cluster, LogStart::Beginning), [64, 64, 23]);
    assert_eq!(read_all(&mut cluster, LogStart::After(positions[149])), [1]);
    assert_eq!(poll(&mut cluster, 0, LogStart::End).now, LogTime::default().after(HOUR));
    let stats = shard(&cluster, 0).feed_stats(cluster.now);
    assert_eq!((stats.bytes, stats.retained), (stored_bytes(&cluster), HOUR));
}

#[test]
fn large_turn_is_split_into_rows() {
    let mut cluster = one_node();
    let node = &mut cluster.nodes[0];
    for id in 1..=200_u64 {
        let body = put_request(&address(&format!("{id:01000}")), id.into(), "v", &Bytes::new()).to_body();
        let source = Source::new(SourceId::new(u64::MAX), cluster.now.instant);
        let frame = Frame::new(Header::new(Kind::Put, id, 500, cluster.views[0].layout.id()), body);
        node.shard.as_mut().unwrap().handle_request(cluster.now, source, frame.into(), &mut node.disk);
    }
    cluster.run_turn(0);
    assert_eq!(read_all(&mut cluster, LogStart::Beginning), [64, 64, 64, 8]);
}

#[test]
fn position_that_a_rolled_back_disk_has_reused_is_lost() {
    let mut cluster = one_node();
    let backup = cluster.nodes[0].disk.clone();
    let old = fill(&mut cluster, 0..2);
    cluster.nodes[0].disk = backup;
    cluster.restart(0);
    let new = fill(&mut cluster, 0..1)[0];
    assert_eq!(new.sequence, old[0].sequence);
    assert_eq!(
        [old[0], old[1], new].map(|position| status(&mut cluster, position)),
        [LogStatus::Lost, LogStatus::Lost, LogStatus::Open]
    );
    assert_eq!(counters(&cluster, 0).feed_polls_lost, 2);
}

#[test]
fn missing_or_corrupt_row_is_never_skipped() {
    for is_missing in [true, false] {
        let mut cluster = one_node();
        let positions = fill(&mut cluster, 0..6);
        cluster.restart(0);
        let id = FeedRowId { shard: 0, sequence: positions[2].sequence };
        let rows = &mut cluster.nodes[0].disk.feed;
        let row = rows.remove(&id).unwrap();
        rows.extend((!is_missing).then(|| (id, row.slice(1..))));
        let reply = poll(&mut cluster, 0, LogStart::Beginning);
        assert_eq!((reply.entries.len(), reply.position), (2, positions[1]));
        let reply = poll(&mut cluster, 0, LogStart::After(reply.position));
        assert_eq!((reply.status, reply.entries.len(), reply.position), (LogStatus::Lost, 0, positions[5]));
    }
}

/// Rewrites the newest row as if a node with two shards had written it.
fn change_shard_count(cluster: &mut TestCluster) {
    let rows = &mut cluster.nodes[0].disk.feed;
    let (id, row) = rows.pop_last().unwrap();
    let header = FeedRowHeader { shards: 2, ..*FeedRow::decode((id, row)).unwrap().header() };
    rows.insert(id, FeedRow::new(header, &[]).record().clone());
}

#[test]
fn log_that_may_be_incomplete_is_reset() {
    type Cause = fn(&mut TestCluster);
    let causes: [(&str, Cause); 8] = [
        ("lost at the start", |cluster| cluster.boot(0, true)),
        ("lost later", |cluster| cluster.set_verification(0, Verification::Lost)),
        ("power loss", |cluster| {
            cluster.start(0, Verification::Resumed, DiskOrigin::Resumed);
            cluster.set_verification(0, Verification::Unsynced);
        }),
        ("accepted loss", |cluster| {
            cluster.accept_loss = true;
            cluster.restart(0);
            cluster.accept_loss = false;
        }),
        ("turned off", |cluster| {
            let bytes_max = std::mem::take(&mut cluster.feed.bytes_max);
            cluster.restart(0);
            fill(cluster, 9..10);
            assert_eq!(poll(cluster, 0, LogStart::Beginning).status, LogStatus::Off);
            assert!(cluster.nodes[0].disk.feed.is_empty());
            cluster.feed.bytes_max = bytes_max;
            cluster.restart(0);
        }),
        ("other shard count", |cluster| {
            change_shard_count(cluster);
            cluster.restart(0);
        }),
        ("log of a former shard", |cluster| {
            cluster.nodes[0].disk.feed.insert(FeedRowId { shard: 3, sequence: 0 }, Bytes::new());
            cluster.restart(0);
        }),
        ("corrupt newest row", |cluster| {
            cluster.nodes[0].disk.feed.last_entry().unwrap().get_mut().truncate(40);
            cluster.restart(0);
        }),
    ];
    for (cause, lose) in causes {
        let mut cluster = one_node();
        let positions = fill(&mut cluster, 0..2);
        lose(&mut cluster);
        cluster.run_turn(0);
        assert_eq!(cluster.nodes[0].disk.feed.len(), 1, "{cause}");
        // The reset outlasts the verdict.
        cluster.restart(0);
        for start in positions.into_iter().map(LogStart::After).chain([LogStart::Beginning]) {
            let reply = poll(&mut cluster, 0, start);
            assert_eq!(
                (reply.status, status(&mut cluster, reply.position)),
                (LogStatus::Lost, LogStatus::Open),
                "{cause}"
            );
        }
    }
}

#[test]
fn node_stays_unverified_until_its_reset_is_durable() {
    let mut cluster = TestCluster::new(2, 1, Durability::Sync);
    rebalance_to(&mut cluster, &[1]);
    assert_eq!(shard(&cluster, 0).local_partition_count(), 0);
    let parked = park(&mut cluster, 0, "");
    cluster.nodes[0].hold_fsync = true;
    cluster.set_verification(0, Verification::Lost);
    cluster.run_turn(0);
    assert!(shard(&cluster, 0).is_unverified());
    assert!(cluster.wait_response(parked).unwrap_failure().code.is_retryable());
    cluster.fsync(0);
    assert!(!shard(&cluster, 0).is_unverified());
}

#[test]
fn resumed_disk_is_not_served_until_it_is_confirmed() {
    let mut cluster = three_nodes();
    let position = fill(&mut cluster, 0..1)[0];
    cluster.start(0, Verification::Resumed, DiskOrigin::Resumed);
    let request = request(&cluster, 0, LogStart::After(position));
    assert!(ask(&mut cluster, 0, &request).unwrap_failure().code.is_retryable());
    cluster.set_verification(0, Verification::Verified);
    assert_eq!(status(&mut cluster, position), LogStatus::Open);
}

#[test]
fn fresh_disk_is_served_but_covers_no_loss_until_it_is_confirmed() {
    for (verdict, expected) in [(Verification::Verified, LogStatus::Open), (Verification::Lost, LogStatus::Lost)] {
        let mut cluster = three_nodes();
        cluster.nodes[0].disk = TestDisk::bootstrapped(&cluster.views[0]);
        cluster.feed.is_new_disk = true;
        cluster.start(0, Verification::Fresh, DiskOrigin::Bootstrap);
        cluster.advance(HOUR);
        let reply = poll(&mut cluster, 0, LogStart::Beginning);
        assert_eq!((reply.status, reply.complete_until), (LogStatus::Open, LogTime::default()));
        cluster.set_verification(0, verdict);
        cluster.run_turn(0);
        let reply = poll(&mut cluster, 0, LogStart::After(reply.position));
        assert_eq!((reply.status, reply.complete_until), (expected, LogTime::default().after(HOUR)));
    }
}

#[test]
fn position_stays_valid_until_the_next_row_exceeds_the_retention() {
    for restarts in [false, true] {
        let mut cluster = one_node();
        let mut positions = fill(&mut cluster, 0..3);
        cluster.jump_time(20 * HOUR);
        positions.extend(fill(&mut cluster, 3..5));
        if restarts {
            cluster.restart(0);
        }
        cluster.jump_time(23 * HOUR);
        assert_eq!(status(&mut cluster, positions[2]), LogStatus::Open);
        let trim_at = cluster.now.instant.after(HOUR);
        assert!(cluster.shard_mut(0).next_deadline().is_some_and(|at| at <= trim_at));
        cluster.jump_time(1_000 * HOUR);
        assert_eq!(cluster.nodes[0].disk.feed.len(), 1, "an idle log shrinks to its newest row");
        assert_eq!([3, 4].map(|at| status(&mut cluster, positions[at])), [LogStatus::Lost, LogStatus::Open]);
        assert_eq!(poll(&mut cluster, 0, LogStart::Beginning).status, LogStatus::Lost);
        assert_eq!(counters(&cluster, 0).feed_rows_trimmed_early, 0);
    }
}

#[test]
fn full_log_loses_only_its_oldest_rows() {
    const BYTES_MAX: u64 = 128 * 1024;
    let mut cluster = one_node();
    cluster.feed.bytes_max = BYTES_MAX;
    cluster.restart(0);
    let parked = park(&mut cluster, 0, "other");
    let mut positions = fill(&mut cluster, 0..150);
    cluster.jump_time(Duration::from_secs(10));
    assert_eq!(take_reply(&mut cluster, parked).status, LogStatus::Open, "a parked poll has passed the trimmed rows");
    cluster.restart(0);
    for number in 150..200 {
        positions.extend(fill(&mut cluster, number..number + 1));
        cluster.advance(Duration::ZERO);
        assert!((BYTES_MAX * 9 / 10..=BYTES_MAX).contains(&stored_bytes(&cluster)), "{}", stored_bytes(&cluster));
    }
    assert_eq!([70, 100].map(|at| status(&mut cluster, positions[at])), [LogStatus::Lost, LogStatus::Open]);
    assert!(counters(&cluster, 0).feed_rows_trimmed_early >= 45);
}

#[test]
fn log_shrinks_to_its_tail_on_a_nearly_full_disk() {
    let mut cluster = one_node();
    let positions = fill(&mut cluster, 0..1_100);
    cluster.shard_mut(0).set_disk_level(DiskLevel::Reserve, DiskSpace::default());
    cluster.jump_time(Duration::ZERO);
    assert!(stored_bytes(&cluster) <= 1 << 20);
    assert_eq!([0, 1_000].map(|at| status(&mut cluster, positions[at])), [LogStatus::Lost, LogStatus::Open]);
}
