//! Tests of partition moves: no write is lost, no deleted value is resurrected, and every move completes.

use quorate_protocol::ring::{DownCause, HealingState, OutNode, ReplicaRole, replan};
use quorate_protocol::wire::PageRequest;

use super::*;

/// An unverified learner needs a majority of the new replica set, which it lacks while n3 is down.
#[test]
fn move_lists_a_down_owner_only_if_it_cannot_continue_without_it() {
    for is_unverified in [false, true] {
        let mut cluster = three_owners_of(4);
        cluster.crash(2);
        change_layout(&mut cluster, &[0, 2, 3]);
        if is_unverified {
            cluster.crash(3);
            cluster.boot(3, true);
        }
        run_handoff(&mut cluster);
        let moves = shard(&cluster, 3).moves();
        assert!(!moves.is_empty());
        assert!(moves.iter().all(|status| status.waits_for.contains(&NodeId::new(3)) == is_unverified), "{moves:?}");
        (0..4).for_each(|_| run_exchanges(&mut cluster));
        assert_eq!(shard(&cluster, 3).moves().is_empty(), !is_unverified);
    }
}

#[test]
fn move_transfers_all_items_and_drops_old_copy() {
    let mut cluster = three_owners_of(4);
    let keys: Vec<_> = (0..40).map(|at| address(&format!("k{at}"))).collect();
    for (id, key) in (1..).zip(&keys) {
        cluster.put(0, &put_request(key, id, "v", &Bytes::new())).unwrap_put();
    }
    rebalance_to(&mut cluster, &[0, 1, 3]);
    for key in &keys {
        let (partition, _) = locate(&cluster, key);
        assert_eq!(owners(&cluster, 3, partition), [0, 1, 3]);
        assert_eq!(cluster.stored_item(3, key), cluster.stored_item(0, key));
        assert_eq!(values(&cluster.get(2, key, 2).unwrap_get()), ["v"], "the former owner must forward requests");
    }
    assert!(cluster.nodes[2].disk.partitions.is_empty(), "n3 must have dropped its partitions");
    assert!(shard(&cluster, 3).counters().transfer_received_items >= 40, "the items must arrive by partition transfer");
}

/// I10 (failures never weaken quorums): without a new layout, an unreachable node keeps its partitions indefinitely.
#[test]
fn i10_unreachable_node_keeps_its_partitions() {
    let mut cluster = three_owners_of(4);
    let before: Vec<_> = (0..8).map(|at| shard(&cluster, 0).replica_config(PartitionId::new(at)).clone()).collect();
    cluster.crash(2);
    cluster.run_steps(40, Duration::from_secs(60));
    for at in [0, 1, 3] {
        let after: Vec<_> = (0..8).map(|of| shard(&cluster, at).replica_config(PartitionId::new(of)).clone()).collect();
        assert!(after == before && shard(&cluster, at).moves().is_empty(), "at n{}", at + 1);
    }
}

#[test]
fn move_completes_with_one_owner_unreachable() {
    let mut cluster = three_owners_of(4);
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    cluster.crash(2);
    rebalance_to(&mut cluster, &[0, 1, 3]);
    assert_eq!(owners(&cluster, 0, locate(&cluster, &k).0), [0, 1, 3]);
    assert_eq!(cluster.stored_item(3, &k), cluster.stored_item(0, &k));
    // After its restart, n3 learns of the move and drops its partitions.
    cluster.boot(2, false);
    finish_rebalance(&mut cluster);
    assert!(cluster.nodes[2].disk.partitions.is_empty());
    assert_eq!(values(&cluster.get(2, &k, 2).unwrap_get()), ["v"]);
}

/// Regression test. A node is added while a member stays down. Processes that had never connected to that member did
/// not proceed without it, and the member never replied to the new node's epoch check.
#[test]
fn move_does_not_wait_for_an_out_node_whose_links_are_up() {
    let mut cluster = three_owners_of(4);
    cluster.drop_filter = Box::new(|packet| packet.from == 2 || packet.to == 2);
    let before = cluster.views[0].layout.clone();
    let nodes = [1, 2, 4].map(|id| LayoutNode { node: NodeId::new(id), zone: String::new(), weight: 1 });
    let mut healing = HealingState::default();
    healing.out.insert(NodeId::new(3), OutNode::new(0, 8, DownCause::Disk));
    let layout = before.next_automatic(nodes.to_vec(), replan(&before, &nodes), healing).unwrap();
    for at in [0, 1, 3] {
        apply_layout(&mut cluster, at, &layout);
    }
    finish_rebalance(&mut cluster);
    assert!(layout.partitions().all(|partition| owners(&cluster, 3, partition) == [0, 1, 3]));
}

/// Regression test: the former learner finished its transfer, only to drop the copy.
#[test]
fn canceled_move_copies_nothing_more() {
    let mut cluster = three_owners_of(4);
    for id in 1..=40 {
        cluster.put(0, &put_request(&address(&format!("k{id}")), id, "v", &Bytes::new())).unwrap_put();
    }
    cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::PageReply));
    change_layout(&mut cluster, &[0, 1, 3]);
    cluster.step(Duration::from_millis(10));
    assert!(!cluster.nodes[3].disk.partitions.is_empty());

    cluster.drop_filter = Box::new(|_| false);
    rebalance_to(&mut cluster, &[0, 1, 2]);
    let counters = shard(&cluster, 3).counters();
    assert_eq!((counters.transfer_received_items, counters.exchange_items_fetched), (0, 0));
    assert!(cluster.nodes[3].disk.partitions.is_empty());
}

#[test]
fn node_is_added_while_a_member_is_down() {
    let mut cluster = three_owners_of(4);
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    cluster.crash(2);
    for at in [3, 0] {
        cluster.crash(at);
        cluster.boot(at, at == 3);
    }
    rebalance_to(&mut cluster, &[0, 1, 3]);
    run_handoff(&mut cluster);
    assert_eq!(owners(&cluster, 0, locate(&cluster, &k).0), [0, 1, 3]);
    assert!(cluster.stored_item(3, &k) == cluster.stored_item(0, &k) && !shard(&cluster, 3).is_unverified());
}

/// The new layout contains a node that is down and a new node, which stays unverified until the two have connected. If
/// that replica set became pending, strict reads would get only one of two required replies from it until the first
/// node returned.
#[test]
fn move_waits_if_pending_set_would_lack_read_quorum() {
    let mut cluster = three_owners_of(4);
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    cluster.crash(2);
    cluster.crash(3);
    cluster.boot(3, true);
    change_layout(&mut cluster, &[0, 2, 3]);
    (0..5).for_each(|_| run_handoff(&mut cluster));
    assert_eq!(values(&cluster.get(0, &k, 2).unwrap_get()), ["v"]);
    cluster.boot(2, false);
    finish_rebalance(&mut cluster);
    assert_eq!(owners(&cluster, 0, locate(&cluster, &k).0), [0, 2, 3]);
    assert_eq!(values(&cluster.get(0, &k, 2).unwrap_get()), ["v"]);
}

#[test]
fn two_joining_owners_do_not_wait_for_each_other() {
    let mut cluster = three_owners_of(5);
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    rebalance_to(&mut cluster, &[0, 3, 4]);
    assert_eq!(owners(&cluster, 4, locate(&cluster, &k).0), [0, 3, 4]);
    assert!([3, 4].iter().all(|at| cluster.stored_item(*at, &k) == cluster.stored_item(0, &k)));
}

/// Two administrators change the layout concurrently. All nodes converge on the layout with the greater ID.
#[test]
fn concurrent_layout_changes_converge() {
    let mut cluster = three_owners_of(5);
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    let layout_node = |at: &u128| LayoutNode { node: NodeId::new(*at + 1), zone: String::new(), weight: 1 };
    let of = |owners: [u128; 3], admin: &str| {
        cluster.views[0].layout.next(owners.iter().map(layout_node).collect(), Vec::new(), admin).unwrap()
    };
    let (a, b) = (of([0, 1, 3], "ann"), of([1, 2, 4], "bob"));
    for at in [0, 1, 3] {
        apply_layout(&mut cluster, at, &a);
    }
    for at in [2, 4] {
        apply_layout(&mut cluster, at, &b);
    }
    cluster.run_steps(20, Duration::from_millis(250));
    let newest = if a.id() > b.id() { a } else { b };
    (0..5).for_each(|at| apply_layout(&mut cluster, at, &newest));
    finish_rebalance(&mut cluster);
    let wanted: Vec<u128> = newest.nodes().iter().map(|node| node.as_u128() - 1).collect();
    assert_eq!(owners(&cluster, 1, locate(&cluster, &k).0), wanted);
    for at in 0..5 {
        assert_eq!(values(&cluster.get(at, &k, 2).unwrap_get()), ["v"], "at n{}", at + 1);
        assert_eq!(cluster.nodes[at].disk.partitions.is_empty(), !wanted.contains(&(at as u128)));
    }
}

#[test]
fn write_that_spans_a_move_gets_one_dot() {
    let mut cluster = three_owners_of(4);
    let k = address("k");
    cluster.budget_ms = 60_000;
    cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Merge));
    let write = cluster.send_put(0, &put_request(&k, 1, "v", &Bytes::new()).strict(3));
    cluster.deliver_all();
    let dot = cluster.stored_item(0, &k).versions()[0].dot;
    cluster.drop_filter = Box::new(|_| false);
    rebalance_to(&mut cluster, &[0, 1, 3]);
    assert_eq!(cluster.wait_response(write).unwrap_put().dot, dot);
    for at in [0, 1, 3] {
        let dots: Vec<_> = cluster.stored_item(at, &k).versions().iter().map(|version| version.dot).collect();
        assert_eq!(dots, [dot], "at n{}", at + 1);
    }
}

/// The move completes while an old owner is down. A write that only this owner has is not guaranteed to survive, but it
/// should not be discarded either.
#[test]
fn returning_owner_hands_over_unique_writes_before_leaving() {
    for bug in [None, Some(InjectedBug::DropBeforeLastExchange)] {
        let mut cluster = three_owners_of(4);
        let k = address("k");
        cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Merge));
        cluster.put(2, &put_request(&k, 1, "v", &Bytes::new()).strict(1)).unwrap_put();
        cluster.crash(2);
        cluster.drop_filter = Box::new(|_| false);
        rebalance_to(&mut cluster, &[0, 1, 3]);
        assert!(cluster.stored_item(3, &k).is_empty(), "only n3 may have the write");
        cluster.boot(2, false);
        if let Some(bug) = bug {
            cluster.shard_mut(2).inject_bug(bug);
        }
        finish_rebalance(&mut cluster);
        assert!(cluster.nodes[2].disk.partitions.is_empty(), "n3 must have dropped its partitions");
        for at in [0, 1, 3] {
            assert_eq!(cluster.stored_item(at, &k).is_empty(), bug.is_some(), "at n{}", at + 1);
        }
    }
}

/// All owners have purged the item and would reject a late copy of it. A node that becomes an owner afterward must
/// reject it too.
#[test]
fn new_owner_rejects_value_purged_before_it_joined() {
    let mut cluster = three_owners_of(4);
    let k = address("k");
    let first = cluster.put(0, &put_request(&k, 1, "deleted", &Bytes::new())).unwrap_put();
    let (record, epoch) = (cluster.stored_item(0, &k).to_record(), cluster.purge_state().epoch);
    cluster.put(0, &delete_request(&k, 2, &first.token)).unwrap_put();
    cluster.purge();
    assert!((0..3).all(|at| cluster.stored_item(at, &k).is_empty()), "the item must be purged");
    rebalance_to(&mut cluster, &[0, 1, 3]);
    let mut body = Vec::new();
    MergeRequest { address: k.clone(), record }.encode(&mut body);
    let name = shard(&cluster, 3).replica_config(locate(&cluster, &k).0).id();
    let frame = Frame::new(Header::new(Kind::Merge, 5, 500, name).with_purge_epoch(epoch), body.into());
    cluster.deliver(Packet { from: 0, to: 3, frame });
    cluster.deliver_all();
    assert!(cluster.stored_item(3, &k).is_deleted(), "{:?}", cluster.stored_item(3, &k));
}

#[test]
fn hint_for_former_owner_is_redirected_to_current_owners() {
    let KeyFixture { mut cluster, k, owners: before, .. } = five_nodes();
    let lost = before[2];
    cluster.crash(lost);
    cluster.put(before[0], &put_request(&k, 1, "v", &Bytes::new()).sloppy(3)).unwrap_put();
    assert_eq!(hint_count(&cluster), 1);
    let left: Vec<u16> = (0..5).filter(|at| usize::from(*at) != lost).collect();
    rebalance_to(&mut cluster, &left);
    run_handoff(&mut cluster);
    assert_eq!(hint_count(&cluster), 0);
    for at in owners(&cluster, before[0], locate(&cluster, &k).0) {
        let at = usize::try_from(at).unwrap();
        assert!(at != lost && cluster.stored_item(at, &k) == cluster.stored_item(before[0], &k), "at n{}", at + 1);
    }
}

/// A node that loses its disk also loses its replica configurations.
#[test]
fn owner_with_lost_disk_relearns_ownership_and_is_unverified_until_synced() {
    let mut cluster = three_owners_of(4);
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    cluster.crash(1);
    cluster.nodes[1].disk = TestDisk::default();
    cluster.drop_filter = Box::new(|packet| {
        packet.frame.kind() == Some(Kind::PageReply) || packet.frame.kind() == Some(Kind::CompareReply)
    });
    cluster.boot(1, true);
    run_handoff(&mut cluster);
    let (partition, _) = locate(&cluster, &k);
    assert_eq!(owners(&cluster, 1, partition), [0, 1, 2]);
    assert!(shard(&cluster, 1).is_unverified());
    cluster.crash(0);
    let failed = cluster.get(2, &k, 2).unwrap_failure();
    assert!(failed.message.contains("unverified"), "{}", failed.message);
    cluster.boot(0, false);
    cluster.drop_filter = Box::new(|_| false);
    run_handoff(&mut cluster);
    run_handoff(&mut cluster);
    assert!(!shard(&cluster, 1).is_unverified() && cluster.stored_item(1, &k) == cluster.stored_item(0, &k));
    assert!(shard(&cluster, 1).moves().iter().all(|of| of.role != ReplicaRole::Learner));
}

/// Regression test for seed 5100010160. A node with a new disk learned that it owned a partition only after the disk
/// had been verified. After a restart, the disk passed the epoch check and the partition counted toward R, although it
/// lacked a write that only one other owner still had.
#[test]
fn i4_lost_partition_stays_unverified_across_restarts_until_synced() {
    let mut cluster = three_owners_of(4);
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    cluster.crash(1);
    cluster.nodes[1].disk = TestDisk::default();
    cluster.boot(1, false);
    cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::CompareReply));
    run_handoff(&mut cluster);
    assert_eq!(owners(&cluster, 1, locate(&cluster, &k).0), [0, 1, 2]);
    for _ in 0..2 {
        assert!(shard(&cluster, 1).is_unverified());
        cluster.crash(1);
        cluster.boot(1, true);
        cluster.set_verification(1, Verification::Verified);
        run_handoff(&mut cluster);
    }
    cluster.drop_filter = Box::new(|_| false);
    run_handoff(&mut cluster);
    assert!(!shard(&cluster, 1).is_unverified());
    cluster.restart(1);
    assert!(!shard(&cluster, 1).is_unverified(), "the verified state must survive a restart");
    assert_eq!(cluster.stored_item(1, &k), cluster.stored_item(0, &k));
}

/// Regression test: a partition transfer that had no source yet ended and marked the partition as complete, overwriting
/// an unverified mark that was waiting for its fsync.
#[test]
fn i4_end_of_transfer_keeps_pending_unverified_mark() {
    let mut cluster = three_owners_of(4);
    cluster.crash(1);
    (cluster.nodes[1].disk, cluster.nodes[1].hold_fsync) = (TestDisk::default(), true);
    cluster.boot(1, false);
    run_handoff(&mut cluster);
    cluster.restart(1);
    let partition = PartitionId::new(0);
    assert_eq!(owners(&cluster, 1, partition), [0, 1, 2]);
    assert!(shard(&cluster, 1).local.readiness().is_unverified(partition));
}

/// H1 (configurations must match). A replica whose configuration differs from the request's applies nothing and does
/// not count toward the quorum, because its copy may never take part in another exchange.
#[test]
fn replica_with_different_config_does_not_count_toward_quorum() {
    for bug in [None, Some(InjectedBug::IgnoreConfigMismatch)] {
        let mut cluster = three_owners_of(4);
        let k = address("k");
        let old = cluster.views[0].clone();
        cluster.crash(0);
        rebalance_to(&mut cluster, &[1, 2, 3]);
        // n1 restarts with its old view and receives no replica configurations.
        cluster.views[0] = old;
        cluster.drop_filter =
            Box::new(|packet| matches!(packet.frame.kind(), Some(Kind::ReplicaConfig | Kind::ReplicaConfigReply)));
        cluster.boot(0, false);
        for (at, bug) in (1..3).zip(bug.into_iter().cycle()) {
            cluster.shard_mut(at).inject_bug(bug);
        }
        let write = cluster.send_put(0, &put_request(&k, 1, "v", &Bytes::new()));
        cluster.deliver_all();
        cluster.step(Duration::from_secs(5));
        if bug.is_some() {
            cluster.wait_response(write).unwrap_put();
            continue;
        }
        let failed = cluster.wait_response(write).unwrap_failure();
        assert!(failed.message.contains("1 of 2 copies"), "{}", failed.message);
        assert!((1..4).all(|at| cluster.stored_item(at, &k).is_empty()));
    }
}

/// Two of three owners silently lose a value during a move.
#[test]
fn value_on_only_one_current_owner_does_not_block_move() {
    let mut cluster = three_owners_of(5);
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    let location = locate(&cluster, &k);
    cluster.drop_filter = joint_phase_exchanges(&cluster);
    change_layout(&mut cluster, &[2, 3, 4]);
    while owners(&cluster, 2, location.0) != [0, 1, 2, 3, 4] {
        cluster.step(Duration::from_millis(100));
    }
    for at in [0, 1] {
        cluster.crash(at);
        assert!(cluster.nodes[at].disk.items.remove(&location).is_some(), "the record must exist before it is lost");
        cluster.boot(at, false);
    }
    cluster.drop_filter = Box::new(|_| false);
    finish_rebalance(&mut cluster);
    assert_eq!(owners(&cluster, 2, location.0), [2, 3, 4]);
    assert_eq!(values(&cluster.get(3, &k, 2).unwrap_get()), ["v"]);
}

/// A fallback becomes an owner while it still has a hint for another owner. The undelivered hint may be older than a
/// delete, so the node must not purge the tombstone.
#[test]
fn i8_owner_with_undelivered_hint_does_not_purge() {
    for bug in [None, Some(InjectedBug::ReportUndrained)] {
        let KeyFixture { mut cluster, k, owners: before, fallbacks } = five_nodes();
        let (target, fallback) = (before[2], fallbacks[0]);
        cluster.crash(target);
        cluster.put(before[0], &put_request(&k, 1, "old", &Bytes::new()).sloppy(3)).unwrap_put();
        assert_eq!(cluster.nodes[fallback].disk.hints().len(), 1);
        // Block the delivery of the hint.
        let (from, to) = (fallback, target);
        cluster.drop_filter =
            Box::new(move |packet| packet.frame.kind() == Some(Kind::Merge) && (packet.from, packet.to) == (from, to));
        cluster.boot(target, false);
        rebalance_to(&mut cluster, &[before[0], target, fallback].map(|at| u16::try_from(at).unwrap()));
        assert_eq!(owners(&cluster, fallback, locate(&cluster, &k).0).len(), 3);
        let seen = cluster.get(before[0], &k, 2).unwrap_get().token;
        cluster.put(before[0], &delete_request(&k, 2, &seen)).unwrap_put();
        if let Some(bug) = bug {
            cluster.shard_mut(fallback).inject_bug(bug);
        }
        assert_eq!(cluster.try_purge(), bug.is_some());
        assert_eq!(cluster.stored_item(fallback, &k).is_empty(), bug.is_some());
        cluster.drop_filter = Box::new(|_| false);
        cluster.purge();
        run_handoff(&mut cluster);
        assert_eq!((cluster.stored_item(fallback, &k).is_empty(), hint_count(&cluster)), (bug.is_none(), 0));
    }
}

/// H14 (quorums fit the replica set): a single-node cluster has three copies once it has three nodes, and loses no item
/// when it shrinks again.
#[test]
fn cluster_grows_from_one_node_to_three_and_back() {
    let mut cluster = three_nodes();
    let keys: Vec<_> = (0..20).map(|at| address(&format!("k{at}"))).collect();
    let mut id = 0;
    for nodes in [&[0][..], &[0, 1, 2], &[2], &[1, 2]] {
        rebalance_to(&mut cluster, nodes);
        for (at, key) in keys.iter().enumerate() {
            id += 1;
            let seen = if id > 20 { cluster.get(at % 3, key, 2).unwrap_get().token } else { Bytes::new() };
            cluster.put(at % 3, &put_request(key, id, &format!("v{id}"), &seen)).unwrap_put();
            for node in 0..3 {
                let is_owner = nodes.contains(&u16::try_from(node).unwrap());
                assert_eq!(!cluster.stored_item(node, key).is_empty(), is_owner, "{nodes:?}, n{}", node + 1);
            }
            assert_eq!(values(&cluster.get((at + 1) % 3, key, 2).unwrap_get()), [format!("v{id}")]);
        }
    }
}

/// A node that restarts while receiving a partition transfer resumes from its stored cursor.
#[test]
fn partition_transfer_resumes_after_restart() {
    let mut cluster = three_owners_of(4);
    let item = |sort: usize| {
        let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        Address::new(bytes("items"), bytes("k"), bytes(&format!("{sort:03}"))).unwrap()
    };
    let value = "v".repeat(9_000);
    for sort in 0..120 {
        cluster.put(0, &put_request(&item(sort), 1 + sort as u128, &value, &Bytes::new())).unwrap_put();
    }
    let pages = Rc::new(RefCell::new(Vec::new()));
    let requested = pages.clone();
    // Drop all frames after the second page.
    cluster.drop_filter = Box::new(move |packet| {
        let mut requested = requested.borrow_mut();
        if packet.frame.kind() == Some(Kind::Page) && packet.from == 3 {
            requested.push(PageRequest::decode(packet.frame.body.clone()).unwrap());
        }
        requested.iter().filter(|page| !page.after.is_empty()).count() > 1
    });
    change_layout(&mut cluster, &[0, 1, 3]);
    cluster.run_steps(20, Duration::from_millis(10));
    let after = pages.borrow().iter().map(|page| page.after.clone()).max().unwrap();
    assert!(!after.is_empty());
    cluster.crash(3);
    pages.borrow_mut().clear();
    let requested = pages.clone();
    cluster.drop_filter = Box::new(move |packet| {
        if packet.frame.kind() == Some(Kind::Page) && packet.from == 3 {
            requested.borrow_mut().push(PageRequest::decode(packet.frame.body.clone()).unwrap());
        }
        false
    });
    cluster.boot(3, false);
    finish_rebalance(&mut cluster);
    let partition = locate(&cluster, &item(0)).0;
    let first = pages.borrow().iter().find(|page| page.partition == partition).unwrap().after.clone();
    assert_eq!(first, after);
    assert!((0..120).all(|sort| cluster.stored_item(3, &item(sort)) == cluster.stored_item(0, &item(sort))));
    // The transfer is complete, so another restart requests no pages.
    cluster.crash(3);
    pages.borrow_mut().clear();
    cluster.boot(3, false);
    run_handoff(&mut cluster);
    assert!(pages.borrow().is_empty(), "{:?}", pages.borrow());
}

#[test]
fn ready_owner_that_restarts_before_its_promotion_stays_verified() {
    let mut cluster = three_owners_of(5);
    // Node 3 becomes ready, but the move waits for node 4.
    let is_joint_exchange = joint_phase_exchanges(&cluster);
    cluster.drop_filter = Box::new(move |packet| packet.from == 4 && is_joint_exchange(packet));
    change_layout(&mut cluster, &[0, 3, 4]);
    run_exchanges(&mut cluster);
    // After the restart, node 3 can neither catch up again nor be verified.
    cluster.drop_filter = Box::new(|packet| packet.from == 3 && packet.frame.kind() == Some(Kind::Compare));
    cluster.nodes[3].shard = None;
    cluster.boot(3, false);
    (0..2).for_each(|_| run_exchanges(&mut cluster));
    assert_eq!(owners(&cluster, 3, PartitionId::new(0)), [0, 3, 4]);
    assert!(!shard(&cluster, 3).is_unverified());
}
