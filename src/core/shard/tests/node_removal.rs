//! Tests of removed members: nodes that drained and left, and nodes that an administrator declared dead, possibly with
//! data loss.

use quorate_protocol::ring::{DownCause, HealingState, OutNode, OutStage, replan};
use quorate_protocol::ring::{LayoutId, Roster};

use super::node_join::delete_without_learner;
use super::*;

/// Marks `nodes` as removed in every node's view, without accepting data loss.
fn remove_nodes(cluster: &mut TestCluster, nodes: &[u16], by: &RemovedBy) {
    mark_removed(cluster, nodes, &Removal { by: by.clone(), accept_loss: false });
}

fn deleted_and_moved_without_n3() -> (TestCluster, Address) {
    let mut cluster = three_owners_of(4);
    let k = address("k");
    let first = cluster.put(0, &put_request(&k, 1, "deleted", &Bytes::new())).unwrap_put();
    cluster.crash(2);
    cluster.put(0, &delete_request(&k, 2, &first.token)).unwrap_put();
    rebalance_to(&mut cluster, &[0, 1, 3]);
    (cluster, k)
}

/// I11 (removal is permanent). A node that is down blocks purging until an administrator removes it. After that, it is
/// no longer a peer of any node, and no later roster makes it a member again.
#[test]
fn i11_removal_is_permanent() {
    let (mut cluster, k) = deleted_and_moved_without_n3();
    assert!(
        !cluster.try_purge() && !cluster.stored_item(0, &k).is_empty(),
        "the tombstone must be kept while a member is down"
    );
    remove_nodes(&mut cluster, &[2], &RemovedBy::Admin("ann".to_owned()));
    cluster.purge();
    assert!([0, 1, 3].iter().all(|at| cluster.stored_item(*at, &k).is_empty()), "{:?}", cluster.stored_item(0, &k));

    let (view, third) = (cluster.views[0].clone(), NodeId::new(3));
    let later = Roster::new(view.registry.all_members().cloned().collect()).unwrap();
    let registry = view.registry.clone().with_roster(LayoutId::new(99, 1), &later);
    assert!(registry.removal(third).is_some() && registry.members().all(|member| member.id != third));
    assert!(view.others().all(|peer| view.node_of(peer) != Some(third)));
}

/// Two of three owners are permanently lost. No partition moves until an administrator accepts the possible data loss,
/// which can be done after the removal.
#[test]
fn accepting_loss_after_removal_lets_partitions_move() {
    let mut cluster = three_owners_of(5);
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    run_handoff(&mut cluster);
    (1..3).for_each(|at| cluster.crash(at));
    let removal = |accept_loss| Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss };
    mark_removed(&mut cluster, &[1, 2], &removal(false));
    change_layout(&mut cluster, &[0, 3, 4]);
    (0..5).for_each(|_| run_handoff(&mut cluster));
    assert!(!shard(&cluster, 0).moves().is_empty());
    mark_removed(&mut cluster, &[1, 2], &removal(true));
    finish_rebalance(&mut cluster);
    assert_eq!(owners(&cluster, 0, locate(&cluster, &k).0), [0, 3, 4]);
    assert_eq!(values(&cluster.get(3, &k, 2).unwrap_get()), ["v"]);
}

/// Regression test: when all owners of a partition were permanently lost, no node could hand it over, so it never
/// accepted writes again.
#[test]
fn partition_is_recreated_after_accepted_loss_of_all_owners() {
    for nodes in [4, 6] {
        let mut cluster = three_owners_of(nodes);
        let k = address("k");
        (0..3).for_each(|at| cluster.crash(at));
        mark_removed(&mut cluster, &[0, 1, 2], &Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss: true });
        let left: Vec<u16> = (3..nodes).collect();
        rebalance_to(&mut cluster, &left);
        assert_eq!(
            owners(&cluster, 3, locate(&cluster, &k).0),
            left.iter().map(|at| u128::from(*at)).collect::<Vec<_>>()
        );
        cluster.put(3, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    }
}

/// Regression test: such a move needs the reports of all members, and waited forever for one that was written off.
#[test]
fn move_after_an_accepted_loss_needs_no_member_that_is_written_off() {
    let mut cluster = three_owners_of(6);
    cluster.crash_all(&[1, 2, 5]);
    mark_removed(&mut cluster, &[1, 2], &Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss: true });
    change_layout(&mut cluster, &[0, 3, 4]);
    let set_stage = |cluster: &mut TestCluster, stage| {
        let before = cluster.views[0].layout.clone();
        let mut healing = HealingState::default();
        healing.out.insert(NodeId::new(6), OutNode { stage, ..OutNode::new(0, 0, DownCause::Unreachable) });
        let nodes = before.layout_nodes();
        let layout = before.next_automatic(nodes.to_vec(), replan(&before, nodes), healing).unwrap();
        (0..6).for_each(|at| apply_layout(cluster, at, &layout));
    };
    set_stage(&mut cluster, OutStage::Excused);
    run_exchanges(&mut cluster);
    assert!(!shard(&cluster, 3).moves().is_empty());
    set_stage(&mut cluster, OutStage::WrittenOff);
    finish_rebalance(&mut cluster);
    assert_eq!(owners(&cluster, 3, PartitionId::new(0)), [0, 3, 4]);
}

/// A node that cannot reach the current owners and knows only removed ones must not create a second, empty instance of
/// the partition.
#[test]
fn partition_is_not_recreated_until_all_members_report_its_owners() {
    let mut cluster = three_owners_of(7);
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    cluster.crash(6);
    rebalance_to(&mut cluster, &[3, 4, 5]);
    remove_nodes(&mut cluster, &[0, 1, 2], &RemovedBy::Itself);
    (0..3).for_each(|at| cluster.crash(at));
    // Drop all replica configuration requests, even between running nodes.
    cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::ReplicaConfig));
    cluster.boot(6, false);
    change_layout(&mut cluster, &[6]);
    run_handoff(&mut cluster);
    assert_eq!(owners(&cluster, 3, locate(&cluster, &k).0), [3, 4, 5]);
    cluster.drop_filter = Box::new(|_| false);
    finish_rebalance(&mut cluster);
    assert_eq!(owners(&cluster, 6, locate(&cluster, &k).0), [6]);
    assert_eq!(values(&cluster.get(6, &k, 1).unwrap_get()), ["v"]);
}

/// Regression test: a node that had missed a move kept sending requests to the former owners, all of which had left the
/// cluster.
#[test]
fn stale_node_finds_new_owners_after_all_known_owners_left() {
    let mut cluster = three_owners_of(7);
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    cluster.crash(6);
    rebalance_to(&mut cluster, &[3, 4, 5]);
    remove_nodes(&mut cluster, &[0, 1, 2], &RemovedBy::Itself);
    (0..3).for_each(|at| cluster.crash(at));
    cluster.boot(6, false);
    run_handoff(&mut cluster);
    assert_eq!(values(&cluster.get(6, &k, 2).unwrap_get()), ["v"]);
}

/// A fallback has a hint for a joining owner that is permanently lost before its promotion. The owners drop that node
/// without notifying the fallback, whose hint must not wait forever.
#[test]
fn hint_for_removed_joining_owner_is_redirected_to_owners() {
    let mut cluster = three_owners_of(6);
    let k = address("k");
    let partition = locate(&cluster, &k).0;
    // Stall the move just before the promotion.
    cluster.drop_filter = joint_phase_exchanges(&cluster);
    change_layout(&mut cluster, &[0, 3, 4]);
    // The dropped exchanges of other partitions may have to time out first.
    for _ in 0..600 {
        if owners(&cluster, 0, partition) != [0, 1, 2] {
            break;
        }
        cluster.step(Duration::from_millis(100));
    }
    assert_eq!(owners(&cluster, 0, partition), [0, 1, 2, 3, 4]);
    cluster.crash(3);
    cluster.drop_filter = Box::new(|_| false);
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new()).sloppy(3)).unwrap_put();
    assert_eq!(cluster.nodes[5].disk.hints().len(), 1);
    remove_nodes(&mut cluster, &[3], &RemovedBy::Admin("ann".to_owned()));
    change_layout(&mut cluster, &[0, 1, 2]);
    (0..3).for_each(|_| run_handoff(&mut cluster));
    assert_eq!(hint_count(&cluster), 0);
    assert!((0..3).all(|at| !cluster.stored_item(at, &k).is_empty()));
}

/// An unverified owner needs an exchange with every other owner, but an exchange with a removed owner can never happen.
#[test]
fn verification_does_not_wait_for_removed_owner() {
    let mut cluster = three_owners_of(4);
    cluster.put(0, &put_request(&address("k"), 1, "v", &Bytes::new())).unwrap_put();
    cluster.crash(2);
    cluster.crash(1);
    cluster.boot(1, true);
    run_handoff(&mut cluster);
    assert!(shard(&cluster, 1).is_unverified());
    mark_removed(&mut cluster, &[2], &Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss: true });
    run_handoff(&mut cluster);
    assert!(!shard(&cluster, 1).is_unverified());
}

#[test]
fn restored_owner_receives_delete_despite_removed_owner() {
    let (mut cluster, k) = (three_owners_of(4), address("k"));
    cluster.put(0, &put_request(&k, 1, "deleted", &Bytes::new())).unwrap_put();
    let backup = cluster.nodes[1].disk.clone();
    delete(&mut cluster, 0, &k, 2);
    run_handoff(&mut cluster);
    (1..3).for_each(|at| cluster.crash(at));
    mark_removed(&mut cluster, &[2], &Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss: true });
    cluster.nodes[1].disk = backup;
    cluster.boot(1, true);
    assert!(cluster.stored_item(0, &k).is_deleted() && !cluster.stored_item(1, &k).is_deleted());
    run_handoff(&mut cluster);
    assert!(cluster.stored_item(1, &k).is_deleted() && !shard(&cluster, 1).is_unverified());
}

/// Regression test for seed 5400000560: the corrupt copy stayed unreadable and delayed every stage of the move that
/// replaced the removed owner.
#[test]
fn corrupt_copy_is_repaired_despite_removed_owner() {
    let mut cluster = three_owners_of(4);
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    run_handoff(&mut cluster);
    cluster.crash(2);
    remove_nodes(&mut cluster, &[2], &RemovedBy::Admin("ann".to_owned()));
    let location = locate(&cluster, &k);
    cluster.nodes[1].disk.bad_blocks.insert(location);
    drop(cluster.get(1, &k, 2));
    cluster.deliver_all();
    assert_eq!(values(&cluster.get(1, &k, 2).unwrap_get()), ["v"]);
}

/// Returns a cluster in which n3 is down and has missed three events: all partitions moved from n1-n3 to n4-n6, n1 and
/// n2 left, and an item was written.
fn rebalanced_without_n3() -> TestCluster {
    let mut cluster = three_owners_of(6);
    cluster.crash(2);
    rebalance_to(&mut cluster, &[3, 4, 5]);
    remove_nodes(&mut cluster, &[0, 1], &RemovedBy::Itself);
    (0..2).for_each(|at| cluster.crash(at));
    cluster.put(3, &put_request(&address("k"), 1, "v", &Bytes::new())).unwrap_put();
    // Run until the other nodes stop trying to notify n3.
    run_handoff(&mut cluster);
    cluster
}

#[test]
fn last_node_of_stale_replica_set_does_not_promote_itself() {
    let mut cluster = rebalanced_without_n3();
    let (k, layout_node) = (address("k"), LayoutNode { node: NodeId::new(3), zone: String::new(), weight: 1 });
    let alone = cluster.views[3].layout.next(vec![layout_node], Vec::new(), "ann").unwrap();
    apply_layout(&mut cluster, 2, &alone);
    cluster.drop_filter = Box::new(|packet| packet.from == 2 || packet.to == 2);
    cluster.boot(2, false);
    run_handoff(&mut cluster);
    assert_eq!(
        owners(&cluster, 2, locate(&cluster, &k).0),
        [0, 1, 2],
        "n3 lacks the item and must not become the only owner"
    );
    assert_eq!(shard(&cluster, 2).moves()[0].waits_for, [4, 5, 6].map(NodeId::new));
    cluster.drop_filter = Box::new(|_| false);
    (3..6).for_each(|at| apply_layout(&mut cluster, at, &alone));
    finish_rebalance(&mut cluster);
    assert_eq!(values(&cluster.get(2, &k, 1).unwrap_get()), ["v"]);
}

/// Regression test: all exchange partners of the returning node had left and the new owners were idle, so it never
/// learned of the move.
#[test]
fn returning_owner_learns_of_move_after_its_partners_left() {
    let mut cluster = rebalanced_without_n3();
    cluster.boot(2, false);
    finish_rebalance(&mut cluster);
    assert!(cluster.nodes[2].disk.partitions.is_empty());
}

#[test]
fn i4_old_disk_stays_unverified_when_its_known_owners_left() {
    let mut cluster = three_owners_of(5);
    let backup = cluster.nodes[2].disk.clone();
    rebalance_to(&mut cluster, &[2, 3, 4]);
    cluster.put(3, &put_request(&address("k"), 1, "v", &Bytes::new())).unwrap_put();
    (0..3).for_each(|at| cluster.crash(at));
    cluster.nodes[2].disk = backup;
    cluster.boot(2, true);
    remove_nodes(&mut cluster, &[0, 1], &RemovedBy::Itself);
    assert!(shard(&cluster, 2).is_unverified());
    run_handoff(&mut cluster);
    assert!(!shard(&cluster, 2).is_unverified() && !cluster.stored_item(2, &address("k")).is_empty());
}

/// Regression test: the node waited forever for transfer pages from removed owners and ran no exchanges in the
/// meantime.
#[test]
fn partition_transfer_from_removed_owners_is_abandoned() {
    let mut cluster = three_owners_of(5);
    (0..3).for_each(|at| cluster.crash(at));
    cluster.boot(0, true);
    assert!(shard(&cluster, 0).local.readiness().has_transfers());
    mark_removed(&mut cluster, &[1, 2], &Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss: true });
    run_handoff(&mut cluster);
    assert!(!shard(&cluster, 0).local.readiness().has_transfers());
}

/// Regression test: `--accept-loss` cleared the unverified state of the disk, but not that of the partitions missing
/// from it.
#[test]
fn sole_owner_with_new_disk_is_verified_once_loss_is_accepted() {
    let mut cluster = TestCluster::new(2, 1, Durability::Os);
    cluster.nodes[0].disk = TestDisk::default();
    for (accept_loss, is_unverified) in [(false, true), (true, false), (false, false)] {
        cluster.crash(0);
        cluster.accept_loss = accept_loss;
        cluster.boot(0, false);
        run_handoff(&mut cluster);
        assert_eq!(shard(&cluster, 0).is_unverified(), is_unverified, "accepted: {accept_loss}");
    }
}

#[test]
fn node_that_left_and_restarts_owns_nothing() {
    let mut cluster = three_owners_of(4);
    cluster.restart(3);
    let partitions = cluster.views[3].layout.partitions();
    assert!(partitions.into_iter().all(|partition| !owners(&cluster, 3, partition).contains(&3)));
    run_handoff(&mut cluster);
    assert!(cluster.nodes[3].disk.partitions.is_empty());
}

#[test]
fn new_node_without_partitions_does_not_report_having_left() {
    let mut cluster = three_owners_of(4);
    assert!(shard(&cluster, 3).local_partition_count() == 0 && !shard(&cluster, 3).has_left());
    let layout = &cluster.views[3].layout;
    let without = layout.next(layout.layout_nodes().to_vec(), vec![NodeId::new(4)], "ann").unwrap();
    apply_layout(&mut cluster, 3, &without);
    run_handoff(&mut cluster);
    assert!(shard(&cluster, 3).has_left(), "the node must leave once the layout lists it as leaving");
}

#[test]
fn leaving_owner_that_missed_delete_does_not_resurrect_value() {
    let (mut cluster, k) = deleted_and_moved_without_n3();
    cluster.drop_filter = Box::new(|packet| packet.from == 2 && packet.frame.kind() == Some(Kind::Compare));
    cluster.boot(2, false);
    run_handoff(&mut cluster);
    assert!(
        !cluster.stored_item(2, &k).is_deleted() && !cluster.stored_item(0, &k).is_empty(),
        "the tombstone must be kept while n3 still has the value"
    );
    cluster.drop_filter = Box::new(|_| false);
    (0..4).for_each(|_| run_handoff(&mut cluster));
    cluster.purge();
    assert!((0..4).all(|at| cluster.stored_item(at, &k).is_empty()));
}

/// Regression test: the learner waited for a majority of the owners, although most of them had been removed.
#[test]
fn learner_gets_a_delete_from_the_last_owner() {
    let (mut cluster, k) = (three_owners_of(4), address("k"));
    cluster.put(0, &put_request(&k, 1, "deleted", &Bytes::new())).unwrap_put();
    delete_without_learner(&mut cluster, &k);
    (1..3).for_each(|at| cluster.crash(at));
    change_layout(&mut cluster, &[0, 3]);
    mark_removed(&mut cluster, &[1, 2], &Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss: true });
    cluster.drop_filter = Box::new(|_| false);
    finish_rebalance(&mut cluster);
    cluster.purge();
    assert!([0, 3].iter().all(|at| cluster.stored_item(*at, &k).is_empty()));
}
