//! Tests of what is said of a change under way.

use quorate_protocol::ring::{Gone, Layout, Member, Parameters, Register, Roster, Seat, Word};
use quorate_protocol::types::BootGeneration;
use quorate_protocol::wire::{NodeMoves, NodeStatus, PartitionCopy};

use super::*;
use crate::cli::cluster::members::Told;

fn member(id: u16) -> Member {
    Member {
        id: NodeId::new(id.into()),
        name: format!("n{id}"),
        zone: String::new(),
        weight: 1,
        address: ([127, 0, 0, 1], id).into(),
    }
}

/// Three nodes.
fn cluster() -> Charter {
    let roster = Roster::new((1..4).map(member).collect()).unwrap();
    let parameters = Parameters { partitions: 4, replicas: 3, hash_seed: 1 };
    Charter::first(&roster, Layout::first(&roster, parameters).unwrap()).unwrap()
}

/// A fourth was added to them.
fn grown() -> Charter {
    let first = cluster();
    let seat = |id: u128| Seat { node: NodeId::new(id), zone: String::new(), weight: 1 };
    let layout = first.layout().next((1..5).map(seat).collect(), Vec::new(), "ann").unwrap();
    let roster = Roster::new((1..5).map(member).collect()).unwrap();
    first.next(Register::default().with(layout.id(), &roster), layout).unwrap()
}

/// What members say who own what a layout gives them.
fn told_by(layout: &Layout, nodes: impl Iterator<Item = u128>) -> BTreeMap<NodeId, Told> {
    let copy = |partition| PartitionCopy {
        partition,
        bytes: 100,
        part: "owner".to_owned(),
        moves: false,
        waits_for: Vec::new(),
    };
    let told = |id: u128| {
        let copies = layout.owned_by(NodeId::new(id)).map(copy).collect();
        let moves = Some(NodeMoves { layout: layout.id(), copies });
        (NodeId::new(id), Told { status: None, moves, parameters: Some(layout.parameters()) })
    };
    nodes.map(told).collect()
}

#[test]
fn change_begins_with_nothing_moved_and_ends_with_every_copy_in_its_place() {
    let charter = grown();
    let begun = ChangeProgress::of(&charter, &told_by(charter.before().unwrap(), 1..5));
    assert_eq!((begun.copies, begun.moved(), begun.bytes, begun.bytes_there), (3, 0, 300, 0));
    assert!(!begun.is_done() && begun.given_back == 3);
    assert!(begun.to_text(&charter, &Trend::default()).contains("by ann: 0 of 3 copies moved, 0 under way, 3 wait"));
    let done = ChangeProgress::of(&charter, &told_by(charter.layout(), 1..5));
    assert!(done.is_done() && done.moved() == 3 && done.bytes_there == 300);
    assert_eq!(done.to_json(&charter)["done"], true);
}

#[test]
fn who_is_waited_for_and_who_is_silent_have_names() {
    let charter = grown();
    let mut told = told_by(charter.before().unwrap(), 1..5);
    let to = charter.layout().owned_by(NodeId::new(4)).next().unwrap();
    told.get_mut(&NodeId::new(4)).unwrap().moves.as_mut().unwrap().copies.push(PartitionCopy {
        partition: to,
        bytes: 40,
        part: "guest".to_owned(),
        moves: true,
        waits_for: vec![NodeId::new(2)],
    });
    told.insert(NodeId::new(3), Told::default());
    let progress = ChangeProgress::of(&charter, &told);
    assert_eq!(progress.bytes_there, 40);
    let trend = Trend { pace: Some((100, Duration::from_secs(1))), ..Trend::default() };
    let text = progress.to_text(&charter, &trend);
    assert!(text.contains(&format!("{to} -> n4   copying; n2 to come")), "{text}");
    assert!(text.contains("n3 does not answer") && text.contains("--remove n3 --dead"), "{text}");
    assert!(text.contains("100 B/s, about 2s left"), "{text}");
}

/// The same owners in another layout.
fn paused(charter: &Charter, pause: bool) -> Charter {
    let layout = charter.layout().with_pause(pause, "ann").unwrap();
    charter.next(charter.register().clone(), layout).unwrap()
}

/// What members say of a change from one layout to another: the owners of before still own, those to come copy.
fn on_the_way(before: &Layout, charter: &Charter, nodes: impl Iterator<Item = u128>) -> BTreeMap<NodeId, Told> {
    let layout = charter.layout();
    let mut told = told_by(before, nodes);
    for (node, told) in &mut told {
        let moves = told.moves.as_mut().unwrap();
        moves.layout = layout.id();
        let is_same = |partition| before.owners(partition).eq(layout.owners(partition));
        moves.copies.iter_mut().for_each(|copy| copy.moves = !is_same(copy.partition));
        let new = layout.owned_by(*node).filter(|partition| !before.is_owner(*partition, *node));
        moves.copies.extend(new.map(|partition| PartitionCopy {
            partition,
            bytes: 10,
            part: "guest".to_owned(),
            moves: true,
            waits_for: Vec::new(),
        }));
    }
    told
}

fn text(charter: &Charter, told: &BTreeMap<NodeId, Told>) -> String {
    ChangeProgress::of(charter, told).to_text(charter, &Trend::default())
}

/// Three copies were missing, and the exit code said that all was done.
#[test]
fn change_that_was_paused_and_resumed_is_not_done_before_its_copies_are_there() {
    let charter = grown();
    let halted = paused(&charter, true);
    for later in [paused(&halted, false), halted] {
        let told = on_the_way(charter.before().unwrap(), &later, 1..5);
        let progress = ChangeProgress::of(&later, &told);
        assert_eq!((progress.copies, progress.moved(), progress.is_done()), (3, 0, false));
        // Nor when nobody can say whether the new owner has its copies.
        let mut told = told;
        told.insert(NodeId::new(4), Told::default());
        assert!(!ChangeProgress::of(&later, &told).is_done(), "{}", text(&later, &told));
        assert!(ChangeProgress::of(&later, &told_by(later.layout(), 1..5)).is_done());
    }
}

#[test]
fn silent_owner_has_its_copies_when_the_others_say_that_nothing_moves() {
    let charter = grown();
    let mut told = told_by(charter.layout(), 1..5);
    told.insert(NodeId::new(4), Told::default());
    assert!(ChangeProgress::of(&charter, &told).is_done());
    let text = text(&charter, &told);
    assert!(text.contains("every copy is where it should be\nn4 does not answer; is it lost"), "{text}");
}

fn status(node: NodeId, hints: u64) -> NodeStatus {
    NodeStatus {
        node,
        name: String::new(),
        version: String::new(),
        cluster: None,
        layout: None,
        role: "member".to_owned(),
        partitions: 0,
        partitions_total: 0,
        shards: 1,
        durability: String::new(),
        unverified: false,
        room: String::new(),
        disk_free: 0,
        disk_reserve: 0,
        stored_bytes: 0,
        hints,
        hint_bytes: 0,
        in_sync_ms: None,
        never_in_sync: 0,
        clock_error_ms: 0,
        uptime_s: 0,
        generation: BootGeneration::new(1),
        peers: Vec::new(),
    }
}

/// Whoever stopped its machine then lost the hints that only it had.
#[test]
fn member_that_is_to_go_is_waited_for_until_it_has_left() {
    let (now, gone) = (grown(), NodeId::new(4));
    let seats = now.layout().seats()[..3].to_vec();
    let layout = now.layout().next(seats, vec![gone], "ann").unwrap();
    let charter = now.next(now.register().clone(), layout).unwrap();
    let mut told = told_by(charter.layout(), 1..5);
    told.get_mut(&gone).unwrap().status = Some(status(gone, 7));
    assert!(!ChangeProgress::of(&charter, &told).is_done());
    let said = text(&charter, &told);
    assert!(said.contains("n4 is leaving, and has 0 copies and 7 hints to give away"), "{said}");
    told.insert(gone, Told::default());
    assert!(!ChangeProgress::of(&charter, &told).is_done());
    let said = text(&charter, &told);
    assert!(said.contains("n4 is leaving, and does not say what it still has"), "{said}");
    let word = Gone { word: Word::Itself, accept_loss: false };
    let charter = charter.next(charter.register().clone().without(gone, word), charter.layout().clone()).unwrap();
    told.remove(&gone);
    assert!(ChangeProgress::of(&charter, &told).is_done());
    let said = text(&charter, &told);
    assert!(said.ends_with("n4 holds nothing any more and has left; stop it\n"), "{said}");
}

#[test]
fn partitions_that_lost_most_of_their_owners_name_the_way_out() {
    let admin = |accept_loss| Gone { word: Word::Admin("ann".to_owned()), accept_loss };
    let replaced = |now: &Charter, dead: u128, new: u16| {
        let register = now.register().clone().without(NodeId::new(dead), admin(false));
        let here = now.layout().seats().iter().filter(|seat| seat.node != NodeId::new(dead)).cloned();
        let seat = Seat { node: NodeId::new(new.into()), zone: String::new(), weight: 1 };
        let layout = now.layout().next(here.chain([seat]).collect(), Vec::new(), "ann").unwrap();
        let register = register.with(layout.id(), &Roster::new(vec![member(new)]).unwrap());
        now.next(register, layout).unwrap()
    };
    let first = cluster();
    let one = replaced(&first, 1, 4);
    let said = text(&one, &on_the_way(first.layout(), &one, 2..5));
    assert!(!said.contains("--accept-loss"), "{said}");
    // The second one dies while the first is being replaced; and it may have been paused meanwhile.
    for then in [replaced(&one, 2, 5), paused(&replaced(&one, 2, 5), true)] {
        let said = text(&then, &on_the_way(first.layout(), &then, 3..6));
        assert!(said.contains("4 partitions wait"), "{said}");
        assert!(said.contains("`quorate cluster change --remove n1 --remove n2 --dead --accept-loss`"), "{said}");
        let accepted = [1, 2].map(NodeId::new).into_iter();
        let register = accepted.fold(then.register().clone(), |all, node| all.without(node, admin(true)));
        let accepted = then.clone().join(then.next(register, then.layout().clone()).unwrap());
        assert_eq!(ChangeProgress::of(&accepted, &on_the_way(first.layout(), &accepted, 3..6)).mourning, 0);
    }
}

/// It answered that it owns all of its own partitions, and was taken for one that has its copies.
#[test]
fn node_of_another_cluster_has_no_copies_and_one_that_waits_is_told_how_to_join() {
    let charter = grown();
    let mut told = told_by(charter.layout(), 1..5);
    let elsewhere = Parameters { hash_seed: 2, ..charter.layout().parameters() };
    for (parameters, words) in [(Some(elsewhere), "n4 belongs to another cluster"), (None, "n4 has an empty disk")] {
        told.get_mut(&NodeId::new(4)).unwrap().parameters = parameters;
        let progress = ChangeProgress::of(&charter, &told);
        assert!(!progress.is_done() && progress.pending.len() == 3);
        let said = text(&charter, &told);
        let way = format!("cluster change --add n4=127.0.0.1:4 --commit {}", charter.layout().id());
        assert!(said.contains(words) && said.contains(&way), "{said}");
    }
}

#[test]
fn who_watches_sees_for_how_long_a_silent_member_is_waited_for() {
    let charter = grown();
    let mut told = on_the_way(charter.before().unwrap(), &charter, 1..5);
    told.insert(NodeId::new(3), Told::default());
    let progress = ChangeProgress::of(&charter, &told);
    for (seconds, words) in [
        (0, "n3 does not answer: what waits for it goes on without it after a minute,"),
        (40, "n3 does not answer since 40s: what waits for it goes on without it in about 20s,"),
        (90, "n3 does not answer since 1m: what waits for it goes on without it,"),
    ] {
        let silent = BTreeMap::from([(NodeId::new(3), Duration::from_secs(seconds))]);
        let said = progress.to_text(&charter, &Trend { pace: None, silent });
        assert!(said.contains(words), "{said}");
    }
}
