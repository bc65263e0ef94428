//! Members that are gone: by themselves, or given up by an administrator, with what only they had.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::ring::{ClusterMetadata, LayoutId, LayoutNode, MemberRegistry, Removal, RemovedBy, Roster};
use quorate_protocol::types::{Address, Durability, NodeId};
use quorate_protocol::wire::{Kind, PutRequest};

use super::anti_entropy::{corrupt_record, locate, shard};
use super::cluster::{TestCluster, TestDisk, address, put_request, values};
use super::hinted_handoff::{hint_count, run_handoff, sloppy_put};
use super::node_join::delete_without_learner;
use super::purge::{delete, delete_request};
use super::rebalance::{apply_layout, change_layout, finish_rebalance, joint_phase_exchanges, owners, three_owners_of};

/// Everybody knows that these are gone.
fn remove_nodes(cluster: &mut TestCluster, nodes: &[u16], word: &RemovedBy) {
    mark_gone(cluster, nodes, &Removal { by: word.clone(), accept_loss: false });
}

pub(super) fn mark_gone(cluster: &mut TestCluster, nodes: &[u16], gone: &Removal) {
    let newest = cluster.views.iter().max_by_key(|view| view.layout.id()).unwrap().clone();
    let gone = |at: &u16| (NodeId::new(u128::from(*at) + 1), gone.clone());
    let without = |registry: MemberRegistry, at| {
        let (node, gone) = gone(at);
        registry.with_removal(node, gone)
    };
    let registry = nodes.iter().fold(newest.registry.clone(), without);
    let metadata = ClusterMetadata::new(registry, newest.layout.clone()).unwrap();
    for at in 0..cluster.nodes.len() {
        cluster.views[at] = Arc::new(cluster.views[at].with_metadata(&metadata));
        let (now, view, node) = (cluster.now, cluster.views[at].clone(), &mut cluster.nodes[at]);
        if let Some(shard) = &mut node.shard {
            shard.set_view(now, view, &mut node.disk);
            cluster.run_turn(at);
        }
    }
}

fn deleted_and_moved_without_n3() -> (TestCluster, Address) {
    let mut cluster = three_owners_of(4);
    let k = address("k");
    let first = cluster.put(0, &put_request(&k, 1, "deleted", &Bytes::new())).unwrap_put();
    cluster.crash(2);
    cluster.put(0, &delete_request(&k, 2, &first.token)).unwrap_put();
    change_layout(&mut cluster, &[0, 1, 3]);
    finish_rebalance(&mut cluster);
    (cluster, k)
}

/// A node that is away keeps deletes from being forgotten, until an administrator says that it never comes back. Then
/// nobody asks it anything any more, and no later roster makes it a member again.
#[test]
fn rule_11_gone_is_for_ever() {
    let (mut cluster, k) = deleted_and_moved_without_n3();
    assert!(!cluster.try_purge() && !cluster.stored_item(0, &k).is_empty(), "its tombstone waits for who is away");
    remove_nodes(&mut cluster, &[2], &RemovedBy::Admin("ann".to_owned()));
    cluster.purge();
    assert!([0, 1, 3].iter().all(|at| cluster.stored_item(*at, &k).is_empty()), "{:?}", cluster.stored_item(0, &k));

    let (view, third) = (cluster.views[0].clone(), NodeId::new(3));
    let later = Roster::new(view.registry.all_members().cloned().collect()).unwrap();
    let registry = view.registry.clone().with_roster(LayoutId::new(99, 1), &later);
    assert!(registry.removal(third).is_some() && registry.members().all(|member| member.id != third));
    assert!(view.others().all(|peer| view.node_of(peer) != Some(third)));
}

/// Two of three owners have burned down. Nothing moves before an administrator accepts what only they had as lost, and
/// that may be said later than that they are gone.
#[test]
fn loss_that_is_accepted_later_lets_partitions_move() {
    let mut cluster = three_owners_of(5);
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    run_handoff(&mut cluster);
    (1..3).for_each(|at| cluster.crash(at));
    let gone = |accept_loss| Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss };
    mark_gone(&mut cluster, &[1, 2], &gone(false));
    change_layout(&mut cluster, &[0, 3, 4]);
    (0..5).for_each(|_| run_handoff(&mut cluster));
    assert!(!shard(&cluster, 0).moves().is_empty());
    mark_gone(&mut cluster, &[1, 2], &gone(true));
    finish_rebalance(&mut cluster);
    assert_eq!(owners(&cluster, 0, locate(&cluster, &k).0), [0, 3, 4]);
    assert_eq!(values(&cluster.get(3, &k, 2).unwrap_get()), ["v"]);
}

/// All owners of a partition have burned down, and nobody was left who could have given it to others: it took no writes
/// any more, for ever.
#[test]
fn partition_begins_anew_when_all_of_its_owners_are_lost_and_that_is_accepted() {
    for nodes in [4, 6] {
        let mut cluster = three_owners_of(nodes);
        let k = address("k");
        (0..3).for_each(|at| cluster.crash(at));
        mark_gone(&mut cluster, &[0, 1, 2], &Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss: true });
        let left: Vec<u16> = (3..nodes).collect();
        change_layout(&mut cluster, &left);
        finish_rebalance(&mut cluster);
        assert_eq!(
            owners(&cluster, 3, locate(&cluster, &k).0),
            left.iter().map(|at| u128::from(*at)).collect::<Vec<_>>()
        );
        cluster.put(3, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    }
}

/// Who is cut off from the owners, and knows only of some that have left, does not begin anew beside them.
#[test]
fn partition_is_not_begun_anew_before_all_members_have_told_who_owns_it() {
    let mut cluster = three_owners_of(7);
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    cluster.crash(6);
    change_layout(&mut cluster, &[3, 4, 5]);
    finish_rebalance(&mut cluster);
    remove_nodes(&mut cluster, &[0, 1, 2], &RemovedBy::Itself);
    (0..3).for_each(|at| cluster.crash(at));
    // Its questions are lost, whoever is up.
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

/// Nobody had told it that others own the partition, and those whom it knows have left: it asked in vain for ever.
#[test]
fn who_was_never_told_finds_the_owners_after_all_of_those_that_it_knows_have_left() {
    let mut cluster = three_owners_of(7);
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    cluster.crash(6);
    change_layout(&mut cluster, &[3, 4, 5]);
    finish_rebalance(&mut cluster);
    remove_nodes(&mut cluster, &[0, 1, 2], &RemovedBy::Itself);
    (0..3).for_each(|at| cluster.crash(at));
    cluster.boot(6, false);
    run_handoff(&mut cluster);
    assert_eq!(values(&cluster.get(6, &k, 2).unwrap_get()), ["v"]);
}

/// A member keeps a hint for a node that was to become an owner, and burned down before it did. The owners go on
/// without that node, and nobody tells the member: its hint would have waited for ever.
#[test]
fn hint_for_one_that_never_became_an_owner_goes_to_those_who_are() {
    let mut cluster = three_owners_of(6);
    let k = address("k");
    let partition = locate(&cluster, &k).0;
    // Until the last moment of its move.
    cluster.drop_filter = joint_phase_exchanges(&cluster);
    change_layout(&mut cluster, &[0, 3, 4]);
    for _ in 0..100 {
        if owners(&cluster, 0, partition) != [0, 1, 2] {
            break;
        }
        cluster.advance(Duration::from_millis(100));
        cluster.deliver_all();
    }
    assert_eq!(owners(&cluster, 0, partition), [0, 1, 2, 3, 4]);
    cluster.crash(3);
    cluster.drop_filter = Box::new(|_| false);
    cluster.put(0, &PutRequest { w: 3, ..sloppy_put(&k, 1, "v", &Bytes::new()) }).unwrap_put();
    assert_eq!(cluster.nodes[5].disk.hints().len(), 1);
    remove_nodes(&mut cluster, &[3], &RemovedBy::Admin("ann".to_owned()));
    change_layout(&mut cluster, &[0, 1, 2]);
    (0..3).for_each(|_| run_handoff(&mut cluster));
    assert_eq!(hint_count(&cluster), 0);
    assert!((0..3).all(|at| !cluster.stored_item(at, &k).is_empty()));
}

/// An owner whose disk may lack something waits to be compared with all others. One that is gone never comes.
#[test]
fn doubt_does_not_wait_for_who_is_gone() {
    let mut cluster = three_owners_of(4);
    cluster.put(0, &put_request(&address("k"), 1, "v", &Bytes::new())).unwrap_put();
    cluster.crash(2);
    cluster.crash(1);
    cluster.boot(1, true);
    run_handoff(&mut cluster);
    assert!(shard(&cluster, 1).is_unverified());
    mark_gone(&mut cluster, &[2], &Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss: true });
    run_handoff(&mut cluster);
    assert!(!shard(&cluster, 1).is_unverified());
}

#[test]
fn restored_owner_gets_a_delete_without_an_owner_that_is_gone() {
    let (mut cluster, k) = (three_owners_of(4), address("k"));
    cluster.put(0, &put_request(&k, 1, "deleted", &Bytes::new())).unwrap_put();
    let backup = cluster.nodes[1].disk.clone();
    delete(&mut cluster, 0, &k, 2);
    run_handoff(&mut cluster);
    (1..3).for_each(|at| cluster.crash(at));
    mark_gone(&mut cluster, &[2], &Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss: true });
    cluster.nodes[1].disk = backup;
    cluster.boot(1, true);
    assert!(cluster.stored_item(0, &k).is_deleted() && !cluster.stored_item(1, &k).is_deleted());
    run_handoff(&mut cluster);
    assert!(cluster.stored_item(1, &k).is_deleted() && !shard(&cluster, 1).is_unverified());
}

/// Seed 5400000560: it stayed unreadable, and held up each stage of the move that replaces the owner.
#[test]
fn rotten_copy_is_restored_without_an_owner_that_is_gone() {
    let mut cluster = three_owners_of(4);
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    run_handoff(&mut cluster);
    cluster.crash(2);
    remove_nodes(&mut cluster, &[2], &RemovedBy::Admin("ann".to_owned()));
    corrupt_record(&mut cluster, 1, &k);
    drop(cluster.get(1, &k, 2));
    cluster.deliver_all();
    assert_eq!(values(&cluster.get(1, &k, 2).unwrap_get()), ["v"]);
}

/// The first three owned everything. While the third was off the next three took over, the first two left, and an item
/// was written.
fn rebalanced_without_n3() -> TestCluster {
    let mut cluster = three_owners_of(6);
    cluster.crash(2);
    change_layout(&mut cluster, &[3, 4, 5]);
    finish_rebalance(&mut cluster);
    remove_nodes(&mut cluster, &[0, 1], &RemovedBy::Itself);
    (0..2).for_each(|at| cluster.crash(at));
    cluster.put(3, &put_request(&address("k"), 1, "v", &Bytes::new())).unwrap_put();
    // Until nobody tries to tell it any more.
    run_handoff(&mut cluster);
    cluster
}

#[test]
fn last_of_its_crew_does_not_take_itself_for_all_that_there_is() {
    let mut cluster = rebalanced_without_n3();
    let (k, layout_node) = (address("k"), LayoutNode { node: NodeId::new(3), zone: String::new(), weight: 1 });
    let alone = cluster.views[3].layout.next(vec![layout_node], Vec::new(), "ann").unwrap();
    apply_layout(&mut cluster, 2, &alone);
    cluster.drop_filter = Box::new(|packet| packet.from == 2 || packet.to == 2);
    cluster.boot(2, false);
    run_handoff(&mut cluster);
    assert_eq!(owners(&cluster, 2, locate(&cluster, &k).0), [0, 1, 2], "alone it would say that there is no item");
    assert_eq!(shard(&cluster, 2).moves()[0].waits_for, [4, 5, 6].map(NodeId::new));
    cluster.drop_filter = Box::new(|_| false);
    (3..6).for_each(|at| apply_layout(&mut cluster, at, &alone));
    finish_rebalance(&mut cluster);
    assert_eq!(values(&cluster.get(2, &k, 1).unwrap_get()), ["v"]);
}

/// All whom it would be compared with have left, and the others are at rest: nobody told it anything.
#[test]
fn owner_that_was_away_learns_that_it_is_none_when_its_fellows_have_left() {
    let mut cluster = rebalanced_without_n3();
    cluster.boot(2, false);
    finish_rebalance(&mut cluster);
    assert!(cluster.nodes[2].disk.partitions.is_empty());
}

#[test]
fn rule_4_an_old_disk_is_not_believed_because_the_owners_that_it_knows_have_left() {
    let mut cluster = three_owners_of(5);
    let backup = cluster.nodes[2].disk.clone();
    change_layout(&mut cluster, &[2, 3, 4]);
    finish_rebalance(&mut cluster);
    cluster.put(3, &put_request(&address("k"), 1, "v", &Bytes::new())).unwrap_put();
    (0..3).for_each(|at| cluster.crash(at));
    cluster.nodes[2].disk = backup;
    cluster.boot(2, true);
    remove_nodes(&mut cluster, &[0, 1], &RemovedBy::Itself);
    assert!(shard(&cluster, 2).is_unverified());
    run_handoff(&mut cluster);
    assert!(!shard(&cluster, 2).is_unverified() && !cluster.stored_item(2, &address("k")).is_empty());
}

/// It waited for their pages, and was compared with nobody meanwhile.
#[test]
fn new_disk_is_not_filled_for_ever_by_owners_that_are_gone() {
    let mut cluster = three_owners_of(5);
    (0..3).for_each(|at| cluster.crash(at));
    cluster.boot(0, true);
    assert!(!shard(&cluster, 0).local.transfer_cursors.is_empty());
    mark_gone(&mut cluster, &[1, 2], &Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss: true });
    run_handoff(&mut cluster);
    assert!(shard(&cluster, 0).local.transfer_cursors.is_empty());
}

/// `--accept-loss` ended the doubt of the disk, and not that of the partitions which it had forgotten.
#[test]
fn only_owner_with_a_new_disk_counts_again_when_the_loss_is_accepted() {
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
    cluster.crash(3);
    cluster.boot(3, false);
    let partitions = cluster.views[3].layout.partitions();
    assert!(partitions.into_iter().all(|partition| !owners(&cluster, 3, partition).contains(&3)));
    run_handoff(&mut cluster);
    assert!(cluster.nodes[3].disk.partitions.is_empty());
}

#[test]
fn node_just_added_does_not_say_that_it_is_gone() {
    let mut cluster = three_owners_of(4);
    assert!(shard(&cluster, 3).local_partition_count() == 0 && !shard(&cluster, 3).has_left());
    let layout = &cluster.views[3].layout;
    let without = layout.next(layout.layout_nodes().to_vec(), vec![NodeId::new(4)], "ann").unwrap();
    apply_layout(&mut cluster, 3, &without);
    run_handoff(&mut cluster);
    assert!(shard(&cluster, 3).has_left(), "only who is told to leave does");
}

#[test]
fn deleted_value_on_an_owner_that_was_away_and_is_leaving_stays_deleted() {
    let (mut cluster, k) = deleted_and_moved_without_n3();
    cluster.drop_filter = Box::new(|packet| packet.from == 2 && packet.frame.kind() == Some(Kind::Compare));
    cluster.boot(2, false);
    run_handoff(&mut cluster);
    assert!(
        !cluster.stored_item(2, &k).is_deleted() && !cluster.stored_item(0, &k).is_empty(),
        "the tombstone waits for the value"
    );
    cluster.drop_filter = Box::new(|_| false);
    (0..4).for_each(|_| run_handoff(&mut cluster));
    cluster.purge();
    assert!((0..4).all(|at| cluster.stored_item(at, &k).is_empty()));
}

/// It waited for a majority of owners of whom most never come back.
#[test]
fn learner_gets_a_delete_from_the_last_owner() {
    let (mut cluster, k) = (three_owners_of(4), address("k"));
    cluster.put(0, &put_request(&k, 1, "deleted", &Bytes::new())).unwrap_put();
    delete_without_learner(&mut cluster, &k);
    (1..3).for_each(|at| cluster.crash(at));
    change_layout(&mut cluster, &[0, 3]);
    mark_gone(&mut cluster, &[1, 2], &Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss: true });
    cluster.drop_filter = Box::new(|_| false);
    finish_rebalance(&mut cluster);
    cluster.purge();
    assert!([0, 3].iter().all(|at| cluster.stored_item(*at, &k).is_empty()));
}
