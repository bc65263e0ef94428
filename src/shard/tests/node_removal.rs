//! Members that are gone: by themselves, or given up by an administrator, with what only they had.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::ring::{Charter, Gone, LayoutId, Register, Roster, Seat, Word};
use quorate_protocol::types::{Address, Durability, NodeId};
use quorate_protocol::wire::{Kind, PutRequest};

use super::anti_entropy::{place, rot, shard};
use super::cluster::{Cluster, Disk, address, put_of, values};
use super::hinted_handoff::{hints, quieten, sloppy};
use super::node_join::reap_behind_guest;
use super::reaping::{delete, delete_of};
use super::rebalance::{hear, owners, settle, three_of, want};

/// Everybody knows that these are gone.
fn part_with(cluster: &mut Cluster, nodes: &[u16], word: &Word) {
    give_up(cluster, nodes, &Gone { word: word.clone(), accept_loss: false });
}

fn give_up(cluster: &mut Cluster, nodes: &[u16], gone: &Gone) {
    let newest = cluster.view.iter().max_by_key(|view| view.layout.id()).unwrap().clone();
    let gone = |at: &u16| (NodeId::new(u128::from(*at) + 1), gone.clone());
    let without = |register: Register, at| {
        let (node, gone) = gone(at);
        register.without(node, gone)
    };
    let register = nodes.iter().fold(newest.register.clone(), without);
    let charter = Charter::new(register, newest.layout.clone()).unwrap();
    for at in 0..cluster.nodes.len() {
        cluster.view[at] = Arc::new(cluster.view[at].following(&charter));
        let (now, view, node) = (cluster.now, cluster.view[at].clone(), &mut cluster.nodes[at]);
        if let Some(shard) = &mut node.shard {
            shard.adopt_view(now, view, &mut node.disk);
            cluster.turn(at);
        }
    }
}

fn deleted_and_moved_without_n3() -> (Cluster, Address) {
    let mut cluster = three_of(4);
    let k = address("k");
    let first = cluster.put(0, &put_of(&k, 1, "deleted", &Bytes::new())).put();
    cluster.crash(2);
    cluster.put(0, &delete_of(&k, 2, &first.token)).put();
    want(&mut cluster, &[0, 1, 3]);
    settle(&mut cluster);
    (cluster, k)
}

/// A node that is away keeps deletes from being forgotten, until an administrator says that it never comes back. Then
/// nobody asks it anything any more, and no later roster makes it a member again.
#[test]
fn rule_11_gone_is_for_ever() {
    let (mut cluster, k) = deleted_and_moved_without_n3();
    quieten(&mut cluster);
    assert!(!cluster.copy(0, &k).is_empty(), "its tombstone waits for who is away");
    part_with(&mut cluster, &[2], &Word::Admin("ann".to_owned()));
    (0..3).for_each(|_| quieten(&mut cluster));
    assert!([0, 1, 3].iter().all(|at| cluster.copy(*at, &k).is_empty()), "{:?}", cluster.copy(0, &k));

    let (view, third) = (cluster.view[0].clone(), NodeId::new(3));
    let later = Roster::new(view.register.everybody().cloned().collect()).unwrap();
    let register = view.register.clone().with(LayoutId::new(99, 1), &later);
    assert!(register.gone(third).is_some() && register.members().all(|member| member.id != third));
    assert!(view.others().all(|peer| view.node_of(peer) != Some(third)));
}

/// Two of three owners have burned down. Nothing moves before an administrator accepts what only they had as lost, and
/// that may be said later than that they are gone.
#[test]
fn loss_that_is_accepted_later_lets_partitions_move() {
    let mut cluster = three_of(5);
    let k = address("k");
    cluster.put(0, &put_of(&k, 1, "v", &Bytes::new())).put();
    quieten(&mut cluster);
    (1..3).for_each(|at| cluster.crash(at));
    let gone = |accept_loss| Gone { word: Word::Admin("ann".to_owned()), accept_loss };
    give_up(&mut cluster, &[1, 2], &gone(false));
    want(&mut cluster, &[0, 3, 4]);
    (0..5).for_each(|_| quieten(&mut cluster));
    assert!(!shard(&cluster, 0).moves().is_empty());
    give_up(&mut cluster, &[1, 2], &gone(true));
    settle(&mut cluster);
    assert_eq!(owners(&cluster, 0, place(&cluster, &k).0), [0, 3, 4]);
    assert_eq!(values(&cluster.get(3, &k, 2).got()), ["v"]);
}

/// All owners of a partition have burned down, and nobody was left who could have given it to others: it took no writes
/// any more, for ever.
#[test]
fn partition_begins_anew_when_all_of_its_owners_are_lost_and_that_is_accepted() {
    for nodes in [4, 6] {
        let mut cluster = three_of(nodes);
        let k = address("k");
        (0..3).for_each(|at| cluster.crash(at));
        give_up(&mut cluster, &[0, 1, 2], &Gone { word: Word::Admin("ann".to_owned()), accept_loss: true });
        let left: Vec<u16> = (3..nodes).collect();
        want(&mut cluster, &left);
        settle(&mut cluster);
        assert_eq!(
            owners(&cluster, 3, place(&cluster, &k).0),
            left.iter().map(|at| u128::from(*at)).collect::<Vec<_>>()
        );
        cluster.put(3, &put_of(&k, 1, "v", &Bytes::new())).put();
    }
}

/// Who is cut off from the owners, and knows only of some that have left, does not begin anew beside them.
#[test]
fn partition_is_not_begun_anew_before_all_members_have_told_who_owns_it() {
    let mut cluster = three_of(7);
    let k = address("k");
    cluster.put(0, &put_of(&k, 1, "v", &Bytes::new())).put();
    cluster.crash(6);
    want(&mut cluster, &[3, 4, 5]);
    settle(&mut cluster);
    part_with(&mut cluster, &[0, 1, 2], &Word::Itself);
    (0..3).for_each(|at| cluster.crash(at));
    // Its questions are lost, whoever is up.
    cluster.lose = Box::new(|flight| flight.frame.kind() == Some(Kind::Hold));
    cluster.boot(6, false);
    want(&mut cluster, &[6]);
    quieten(&mut cluster);
    assert_eq!(owners(&cluster, 3, place(&cluster, &k).0), [3, 4, 5]);
    cluster.lose = Box::new(|_| false);
    settle(&mut cluster);
    assert_eq!(owners(&cluster, 6, place(&cluster, &k).0), [6]);
    assert_eq!(values(&cluster.get(6, &k, 1).got()), ["v"]);
}

/// Nobody had told it that others own the partition, and those whom it knows have left: it asked in vain for ever.
#[test]
fn who_was_never_told_finds_the_owners_after_all_of_those_that_it_knows_have_left() {
    let mut cluster = three_of(7);
    let k = address("k");
    cluster.put(0, &put_of(&k, 1, "v", &Bytes::new())).put();
    cluster.crash(6);
    want(&mut cluster, &[3, 4, 5]);
    settle(&mut cluster);
    part_with(&mut cluster, &[0, 1, 2], &Word::Itself);
    (0..3).for_each(|at| cluster.crash(at));
    cluster.boot(6, false);
    quieten(&mut cluster);
    assert_eq!(values(&cluster.get(6, &k, 2).got()), ["v"]);
}

/// A member keeps a hint for a node that was to become an owner, and burned down before it did. The owners go on
/// without that node, and nobody tells the member: its hint would have waited for ever.
#[test]
fn hint_for_one_that_never_became_an_owner_goes_to_those_who_are() {
    let mut cluster = three_of(6);
    let k = address("k");
    let partition = place(&cluster, &k).0;
    // Until the last moment of its move.
    cluster.lose = Box::new(|flight| flight.frame.kind() == Some(Kind::Log));
    want(&mut cluster, &[0, 3, 4]);
    for _ in 0..100 {
        if owners(&cluster, 0, partition) != [0, 1, 2] {
            break;
        }
        cluster.pass(Duration::from_millis(100));
        cluster.settle();
    }
    assert_eq!(owners(&cluster, 0, partition), [0, 1, 2, 3, 4]);
    cluster.crash(3);
    cluster.lose = Box::new(|_| false);
    cluster.put(0, &PutRequest { w: 3, ..sloppy(&k, 1, "v", &Bytes::new()) }).put();
    assert_eq!(cluster.nodes[5].disk.hints().len(), 1);
    part_with(&mut cluster, &[3], &Word::Admin("ann".to_owned()));
    want(&mut cluster, &[0, 1, 2]);
    (0..3).for_each(|_| quieten(&mut cluster));
    assert_eq!(hints(&cluster), 0);
    assert!((0..3).all(|at| !cluster.copy(at, &k).is_empty()));
}

/// An owner whose disk may lack something waits to be compared with all others. One that is gone never comes.
#[test]
fn doubt_does_not_wait_for_who_is_gone() {
    let mut cluster = three_of(4);
    cluster.put(0, &put_of(&address("k"), 1, "v", &Bytes::new())).put();
    cluster.crash(2);
    cluster.crash(1);
    cluster.boot(1, true);
    quieten(&mut cluster);
    assert!(shard(&cluster, 1).is_unverified());
    part_with(&mut cluster, &[2], &Word::Admin("ann".to_owned()));
    quieten(&mut cluster);
    assert!(!shard(&cluster, 1).is_unverified());
}

/// Seeds 9310050541 and 9310067448: no exchange counted before all owners were asked about what one of them had
/// refused, so neither a doubt ended, nor the move that replaces the one that is gone.
#[test]
fn what_was_refused_is_dropped_without_an_owner_that_is_gone() {
    let (mut cluster, k) = (three_of(4), address("k"));
    cluster.put(0, &put_of(&k, 1, "deleted", &Bytes::new())).put();
    let backup = cluster.nodes[1].disk.clone();
    delete(&mut cluster, 0, &k, 2);
    quieten(&mut cluster);
    (1..3).for_each(|at| cluster.crash(at));
    part_with(&mut cluster, &[2], &Word::Admin("ann".to_owned()));
    cluster.nodes[1].disk = backup;
    cluster.boot(1, true);
    assert!(cluster.copy(0, &k).is_empty() && !cluster.copy(1, &k).is_dead());
    quieten(&mut cluster);
    assert!(cluster.copy(1, &k).is_empty() && !shard(&cluster, 1).is_unverified());
}

/// Seed 5400000560: it stayed unreadable, and held up each stage of the move that replaces the owner.
#[test]
fn rotten_copy_is_restored_without_an_owner_that_is_gone() {
    let mut cluster = three_of(4);
    let k = address("k");
    cluster.put(0, &put_of(&k, 1, "v", &Bytes::new())).put();
    quieten(&mut cluster);
    cluster.crash(2);
    part_with(&mut cluster, &[2], &Word::Admin("ann".to_owned()));
    rot(&mut cluster, 1, &k);
    drop(cluster.get(1, &k, 2));
    cluster.settle();
    assert_eq!(values(&cluster.get(1, &k, 2).got()), ["v"]);
}

/// The first three owned everything. While the third was off the next three took over, the first two left, and an item
/// was written.
fn moved_on_without_the_third() -> Cluster {
    let mut cluster = three_of(6);
    cluster.crash(2);
    want(&mut cluster, &[3, 4, 5]);
    settle(&mut cluster);
    part_with(&mut cluster, &[0, 1], &Word::Itself);
    (0..2).for_each(|at| cluster.crash(at));
    cluster.put(3, &put_of(&address("k"), 1, "v", &Bytes::new())).put();
    // Until nobody tries to tell it any more.
    quieten(&mut cluster);
    cluster
}

#[test]
fn last_of_its_crew_does_not_take_itself_for_all_that_there_is() {
    let mut cluster = moved_on_without_the_third();
    let (k, seat) = (address("k"), Seat { node: NodeId::new(3), zone: String::new(), weight: 1 });
    let alone = cluster.view[3].layout.next(vec![seat], Vec::new(), "ann").unwrap();
    hear(&mut cluster, 2, &alone);
    cluster.lose = Box::new(|flight| flight.from == 2 || flight.to == 2);
    cluster.boot(2, false);
    quieten(&mut cluster);
    assert_eq!(owners(&cluster, 2, place(&cluster, &k).0), [0, 1, 2], "alone it would say that there is no item");
    assert_eq!(shard(&cluster, 2).moves()[0].waits_for, [4, 5, 6].map(NodeId::new));
    cluster.lose = Box::new(|_| false);
    (3..6).for_each(|at| hear(&mut cluster, at, &alone));
    settle(&mut cluster);
    assert_eq!(values(&cluster.get(2, &k, 1).got()), ["v"]);
}

/// All whom it would be compared with have left, and the others are at rest: nobody told it anything.
#[test]
fn owner_that_was_away_learns_that_it_is_none_when_its_fellows_have_left() {
    let mut cluster = moved_on_without_the_third();
    cluster.boot(2, false);
    settle(&mut cluster);
    assert!(cluster.nodes[2].disk.partitions.is_empty());
}

#[test]
fn rule_4_an_old_disk_is_not_believed_because_the_owners_that_it_knows_have_left() {
    let mut cluster = three_of(5);
    let backup = cluster.nodes[2].disk.clone();
    want(&mut cluster, &[2, 3, 4]);
    settle(&mut cluster);
    cluster.put(3, &put_of(&address("k"), 1, "v", &Bytes::new())).put();
    (0..3).for_each(|at| cluster.crash(at));
    cluster.nodes[2].disk = backup;
    cluster.boot(2, true);
    part_with(&mut cluster, &[0, 1], &Word::Itself);
    assert!(shard(&cluster, 2).is_unverified());
    quieten(&mut cluster);
    assert!(!shard(&cluster, 2).is_unverified() && !cluster.copy(2, &address("k")).is_empty());
}

/// It waited for their pages, and was compared with nobody meanwhile.
#[test]
fn new_disk_is_not_filled_for_ever_by_owners_that_are_gone() {
    let mut cluster = three_of(5);
    (0..3).for_each(|at| cluster.crash(at));
    cluster.boot(0, true);
    assert!(!shard(&cluster, 0).held.unfilled.is_empty());
    give_up(&mut cluster, &[1, 2], &Gone { word: Word::Admin("ann".to_owned()), accept_loss: true });
    quieten(&mut cluster);
    assert!(shard(&cluster, 0).held.unfilled.is_empty());
}

/// `--accept-loss` ended the doubt of the disk, and not that of the partitions which it had forgotten.
#[test]
fn only_owner_with_a_new_disk_counts_again_when_the_loss_is_accepted() {
    let mut cluster = Cluster::new(2, 1, Durability::Os);
    cluster.nodes[0].disk = Disk::default();
    for (accept_loss, is_doubted) in [(false, true), (true, false), (false, false)] {
        cluster.crash(0);
        cluster.accept_loss = accept_loss;
        cluster.boot(0, false);
        quieten(&mut cluster);
        assert_eq!(shard(&cluster, 0).is_unverified(), is_doubted, "accepted: {accept_loss}");
    }
}

#[test]
fn node_that_left_and_restarts_owns_nothing() {
    let mut cluster = three_of(4);
    cluster.crash(3);
    cluster.boot(3, false);
    let partitions = cluster.view[3].layout.partitions();
    assert!(partitions.into_iter().all(|partition| !owners(&cluster, 3, partition).contains(&3)));
    quieten(&mut cluster);
    assert!(cluster.nodes[3].disk.partitions.is_empty());
}

#[test]
fn node_just_added_does_not_say_that_it_is_gone() {
    let mut cluster = three_of(4);
    assert!(shard(&cluster, 3).held_partitions() == 0 && !shard(&cluster, 3).has_left());
    let layout = &cluster.view[3].layout;
    let without = layout.next(layout.seats().to_vec(), vec![NodeId::new(4)], "ann").unwrap();
    hear(&mut cluster, 3, &without);
    quieten(&mut cluster);
    assert!(shard(&cluster, 3).has_left(), "only who is told to leave does");
}

#[test]
fn deleted_value_on_an_owner_that_was_away_and_is_leaving_stays_deleted() {
    let (mut cluster, k) = deleted_and_moved_without_n3();
    cluster.lose = Box::new(|flight| flight.from == 2 && flight.frame.kind() == Some(Kind::Compare));
    cluster.boot(2, false);
    quieten(&mut cluster);
    assert!(!cluster.copy(2, &k).is_dead() && !cluster.copy(0, &k).is_empty(), "the tombstone waits for the value");
    cluster.lose = Box::new(|_| false);
    (0..4).for_each(|_| quieten(&mut cluster));
    assert!((0..4).all(|at| cluster.copy(at, &k).is_empty()));
}

/// It waited for a majority of owners of whom most never come back.
#[test]
fn guest_drops_a_reaped_value_by_the_word_of_the_last_owner() {
    let (mut cluster, k) = (three_of(4), address("k"));
    cluster.put(0, &put_of(&k, 1, "deleted", &Bytes::new())).put();
    reap_behind_guest(&mut cluster, &k);
    (1..3).for_each(|at| cluster.crash(at));
    want(&mut cluster, &[0, 3]);
    give_up(&mut cluster, &[1, 2], &Gone { word: Word::Admin("ann".to_owned()), accept_loss: true });
    cluster.lose = Box::new(|_| false);
    settle(&mut cluster);
    assert!([0, 3].iter().all(|at| cluster.copy(*at, &k).is_empty()));
}
