//! Tests of I8 (deletes are permanent) with restored and emptied data directories.

use quorate_protocol::purge::{PurgeBug, QUIET_EPOCHS};

use super::purge::{is_resurrected, with_value};
use super::*;

#[test]
fn disk_fence_stops_a_backup_from_before_the_purge() {
    for bug in [None, Some(PurgeBug::AdmitStaleDisk)] {
        let (mut cluster, k, _) = with_value();
        let backup = cluster.nodes[2].disk.clone();
        delete(&mut cluster, 0, &k, 2);
        cluster.purge();
        cluster.purge_bug = bug;
        cluster.swap_disk(2, backup);
        assert_eq!(cluster.try_purge(), bug.is_some());
        assert_eq!(cluster.nodes[2].stale_disk.is_some(), bug.is_none());
        assert_eq!(is_resurrected(&mut cluster, &k), bug.is_some());
    }
}

#[test]
fn two_old_backups_serve_nothing_while_the_current_owner_is_down() {
    let (mut cluster, k, _) = with_value();
    let backups = [1, 2].map(|at| (at, cluster.nodes[at].disk.clone()));
    delete(&mut cluster, 0, &k, 2);
    cluster.purge();
    (0..3).for_each(|at| cluster.crash(at));
    for (at, backup) in backups {
        cluster.swap_disk(at, backup);
    }
    run_exchanges(&mut cluster);
    sloppy_get(&mut cluster, 1, &k).unwrap_failure();
    cluster.boot(0, false);
    assert!(!cluster.try_purge());
    for at in [1, 2] {
        assert!(cluster.nodes[at].stale_disk.is_some());
        cluster.swap_disk(at, TestDisk::default());
    }
    cluster.purge();
    assert_nothing_stored(&cluster);
}

/// A volume snapshot looks like the directory that the last process left, and no gossip has contradicted it yet.
#[test]
fn undetected_old_snapshot_cannot_pass_a_deleted_value_on() {
    let (mut cluster, k, _) = with_value();
    let snapshot = cluster.nodes[2].disk.clone();
    delete(&mut cluster, 0, &k, 2);
    cluster.purge();
    (cluster.nodes[2].disk, cluster.nodes[2].drops_gossip) = (snapshot, true);
    cluster.restart(2);
    assert!(matches!(cluster.get(2, &k, 2), Response::Failed(_)));
    assert!(!is_resurrected(&mut cluster, &k));
}

#[test]
fn backup_from_the_previous_epoch_is_merged() {
    let (mut cluster, k, _) = with_value();
    let backup = cluster.nodes[2].disk.clone();
    delete(&mut cluster, 0, &k, 2);
    assert!(cluster.next_epoch());
    cluster.swap_disk(2, backup);
    assert_values(&mut cluster, &k, &[]);
    cluster.purge();
    assert!(!shard(&cluster, 2).is_unverified());
    assert_nothing_stored(&cluster);
}

#[test]
fn admission_keeps_an_empty_disk_from_accepting_a_late_frame() {
    for bug in [None, Some(PurgeBug::SkipAdmission)] {
        let (mut cluster, k, late) = with_value();
        delete(&mut cluster, 0, &k, 2);
        cluster.purge();
        (cluster.purge_bug, cluster.nodes[2].drops_gossip) = (bug, true);
        cluster.swap_disk(2, TestDisk::bootstrapped(&cluster.views[2]));
        cluster.deliver(late);
        cluster.nodes[2].drops_gossip = false;
        assert!(cluster.next_epoch());
        assert_eq!(is_resurrected(&mut cluster, &k), bug.is_some());
    }
}

/// In every epoch, an owner gets the tombstone, reports, and is restored to its state at the start of that epoch.
#[test]
fn quiet_period_restarts_whenever_an_owner_loses_the_tombstone() {
    for bug in [None, Some(PurgeBug::IgnoreDisturbances)] {
        let (mut cluster, k, _) = with_value();
        cluster.purge_bug = bug;
        (0..3).for_each(|at| cluster.restart(at));
        let mut backup = cluster.nodes[2].disk.clone();
        delete(&mut cluster, 0, &k, 2);
        for _ in 0..=QUIET_EPOCHS {
            assert!(cluster.next_epoch());
            cluster.swap_disk(2, backup);
            backup = cluster.nodes[2].disk.clone();
        }
        isolate(&mut cluster, 2);
        cluster.jump_time(Duration::ZERO);
        assert_eq!(is_resurrected(&mut cluster, &k), bug.is_some());
    }
}
