//! Tests of owners that are declared dead while other owners are unverified.

use super::*;

fn forced_removal() -> Removal {
    Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss: false }
}

#[test]
fn restored_owner_and_move_wait_until_a_dead_owners_loss_is_accepted() {
    for restored_after_removal in [false, true] {
        let (mut cluster, k) = (three_owners_of(4), address("k"));
        let backup = cluster.nodes[0].disk.clone();
        // With n4 down too, there is no hint, and only n1 and n2 have the write.
        (2..4).for_each(|at| cluster.crash(at));
        cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
        (0..2).for_each(|at| cluster.crash(at));
        (2..4).for_each(|at| cluster.boot(at, false));
        if restored_after_removal {
            mark_removed(&mut cluster, &[1], &forced_removal());
        }
        cluster.swap_disk(0, backup);
        run_handoff(&mut cluster);
        mark_removed(&mut cluster, &[1], &forced_removal());
        change_layout(&mut cluster, &[0, 2, 3]);
        (0..3).for_each(|_| run_handoff(&mut cluster));
        cluster.get(2, &k, 2).unwrap_failure();
        assert_eq!(owners(&cluster, 2, locate(&cluster, &k).0), [0, 1, 2]);

        mark_removed(&mut cluster, &[1], &Removal { accept_loss: true, ..forced_removal() });
        finish_rebalance(&mut cluster);
        assert!(values(&cluster.get(3, &k, 3).unwrap_get()).is_empty());
    }
}

#[test]
fn five_owners_with_one_dead_verify_one_restored_disk_but_not_two() {
    for restored in [1, 2] {
        let mut cluster = TestCluster::new(5, 5, Durability::Os);
        cluster.crash(4);
        mark_removed(&mut cluster, &[4], &forced_removal());
        (0..restored).for_each(|at| cluster.swap_disk(at, cluster.nodes[at].disk.clone()));
        (0..3).for_each(|_| run_handoff(&mut cluster));
        assert!((0..restored).all(|at| shard(&cluster, at).is_unverified() == (restored == 2)), "{restored} restored");
    }
}

/// Regression test for seed 1798489564524. A layout that was planned concurrently with a removal lists the dead node.
/// Partitions moved to it, and a single restored disk then blocked them until `--accept-loss`.
#[test]
fn partition_keeps_its_owners_while_the_layout_assigns_it_to_a_dead_node() {
    let (mut cluster, k) = (three_owners_of(5), address("k"));
    let (backup, partition) = (cluster.nodes[0].disk.clone(), locate(&cluster, &k).0);
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    cluster.crash(4);
    mark_removed(&mut cluster, &[4], &forced_removal());
    change_layout(&mut cluster, &[0, 1, 4]);
    (0..3).for_each(|_| run_handoff(&mut cluster));
    assert_eq!(owners(&cluster, 1, partition), [0, 1, 2]);

    cluster.swap_disk(0, backup);
    rebalance_to(&mut cluster, &[0, 1, 3]);
    assert_eq!(values(&cluster.get(3, &k, 3).unwrap_get()), ["v"]);
}
