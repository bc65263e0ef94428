//! Tests of what an administrator may want.

use quorate_protocol::ring::Parameters;
use quorate_protocol::types::ClusterId;
use quorate_protocol::wire::Creation;

use super::*;

fn named<T>(name: &str, value: T) -> Named<T> {
    Named { name: name.to_owned(), value }
}

fn address(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

fn cluster(nodes: u16) -> Charter {
    let member = |id: u16| Member {
        id: NodeId::new(id.into()),
        name: format!("n{id}"),
        zone: String::new(),
        weight: 100,
        address: address(id),
    };
    let roster = Roster::new((1..=nodes).map(member).collect()).unwrap();
    let parameters = Parameters { partitions: 64, replicas: 3, hash_seed: 1 };
    Charter::first(&roster, Layout::first(&roster, parameters).unwrap()).unwrap()
}

/// A node that waits for a cluster.
fn waiting(id: u128) -> NodeState {
    NodeState { node: NodeId::new(id), name: "x".to_owned(), creation: None }
}

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// Members that burned down.
fn dead(names_of_dead: &[&str]) -> Wish {
    Wish { remove: names(names_of_dead), dead: true, ..Wish::default() }
}

fn grown() -> Charter {
    let wish = Wish { add: vec![named("n4", address(4))], ..Wish::default() };
    wish.follow(&cluster(3), &[waiting(4)], "ann").unwrap().unwrap()
}

#[test]
fn node_that_is_added_gets_its_share_and_typing_it_again_changes_nothing() {
    let after = grown();
    assert_eq!((after.roster().members().len(), after.layout().id().number()), (4, 2));
    assert_eq!(after.layout().owned_by(NodeId::new(4)).count(), 48);
    let again = Wish { add: vec![named("n4", address(4))], ..Wish::default() };
    assert_eq!(again.follow(&after, &[waiting(4)], "ann").unwrap(), None);
}

#[test]
fn plan_has_the_same_name_whoever_makes_it() {
    let wish = Wish { add: vec![named("n4", address(4))], ..Wish::default() };
    let other = wish.follow(&cluster(3), &[waiting(4)], "bob").unwrap().unwrap();
    assert_eq!(other.layout().id(), grown().layout().id());
}

#[test]
fn member_that_is_removed_leaves_and_one_that_is_gone_is_removed_already() {
    let now = grown();
    let remove = Wish { remove: vec!["n2".to_owned()], ..Wish::default() };
    let after = remove.follow(&now, &[], "ann").unwrap().unwrap();
    assert_eq!(after.layout().leaving(), [NodeId::new(2)]);
    assert_eq!(after.layout().owned_by(NodeId::new(2)).count(), 0);
    assert_eq!(remove.follow(&after, &[], "ann").unwrap(), None);
    let gone = Gone { word: Word::Itself, accept_loss: false };
    let left = after.next(after.register().clone().without(NodeId::new(2), gone), after.layout().clone()).unwrap();
    assert_eq!(remove.follow(&left, &[], "ann").unwrap(), None);
    let back = Wish { add: vec![named("n2", address(2))], ..Wish::default() };
    let error = back.follow(&left, &[waiting(2)], "ann").unwrap_err().to_string();
    assert!(error.contains("needs a new certificate"), "{error}");
}

#[test]
fn change_that_cannot_be_says_why_and_the_way_out() {
    let now = cluster(4);
    let all = Wish { remove: names(&["n1", "n2", "n3", "n4"]), ..Wish::default() };
    let both = Wish { add: vec![named("n5", address(5))], ..dead(&["n5"]) };
    let taken = Wish { add: vec![named("n2", address(9))], ..Wish::default() };
    let unknown = Wish { weights: vec![named("n9", 3)], ..Wish::default() };
    for (wish, words) in [
        (&all, "nobody would be left"),
        (&both, "n5 is to be added and removed"),
        (&taken, "another member n2"),
        (&unknown, "no member n9; the members are n1 n2 n3 n4"),
    ] {
        let error = wish.follow(&now, &[waiting(5)], "ann").unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
    }
}

#[test]
fn address_alone_moves_no_data() {
    let now = cluster(3);
    let wish = Wish { addresses: vec![named("n2", address(77))], ..Wish::default() };
    let after = wish.follow(&now, &[], "ann").unwrap().unwrap();
    assert_eq!(after.roster().member(NodeId::new(2)).unwrap().address, address(77));
    let owners = |charter: &Charter| {
        charter.layout().partitions().map(|at| charter.layout().owner_indices(at).to_vec()).collect::<Vec<_>>()
    };
    assert_eq!(owners(&after), owners(&now));
}

#[test]
fn change_is_paused_goes_on_and_is_undone() {
    let now = grown();
    let halted = paused(&now, true, "ann").unwrap().unwrap();
    assert!(halted.layout().is_paused() && paused(&halted, true, "ann").unwrap().is_none());
    let undone_again = undone(&now, "ann").unwrap();
    assert_eq!(undone_again.layout().owned_by(NodeId::new(4)).count(), 0);
    assert!(undone(&cluster(3), "ann").is_err());
}

/// The layout before a pause has the same owners, and no pause: going back to it let the change go on that somebody had
/// just stopped.
#[test]
fn undo_after_a_pause_is_refused_and_does_not_end_it() {
    let halted = paused(&grown(), true, "ann").unwrap().unwrap();
    let error = undone(&halted, "ann").unwrap_err().to_string();
    assert!(error.contains("nothing was changed") && error.contains("quorate cluster change"), "{error}");
    let resumed = paused(&halted, false, "ann").unwrap().unwrap();
    assert!(undone(&resumed, "ann").is_err());
}

#[test]
fn change_and_undo_on_a_paused_cluster_leave_it_paused() {
    let halted = paused(&cluster(3), true, "ann").unwrap().unwrap();
    let add = Wish { add: vec![named("n4", address(4))], ..Wish::default() };
    let after = add.follow(&halted, &[waiting(4)], "ann").unwrap().unwrap();
    assert!(after.layout().is_paused() && after.layout().owned_by(NodeId::new(4)).count() == 48);
    assert_eq!(after.layout().parent(), halted.layout().id());
    let back = undone(&after, "ann").unwrap();
    assert!(back.layout().is_paused() && back.layout().owned_by(NodeId::new(4)).count() == 0);
}

/// One authority, and `cluster create n2=..` typed by mistake: the node was "added", and never came.
#[test]
fn node_of_another_cluster_is_refused_before_anything_changes() {
    let now = cluster(3);
    let creation = |hash_seed| {
        let parameters = Parameters { hash_seed, ..now.layout().parameters() };
        Creation::first(ClusterId::new(7), now.roster(), parameters, [1; 16]).unwrap()
    };
    let add = Wish { add: vec![named("n4", address(4))], ..Wish::default() };
    let elsewhere = NodeState { creation: Some(creation(2)), ..waiting(4) };
    let error = add.follow(&now, &[elsewhere], "ann").unwrap_err().to_string();
    assert!(error.contains("belongs to another cluster") && error.contains("empty its data directory"), "{error}");
    let ours = NodeState { creation: Some(creation(1)), ..waiting(4) };
    assert!(add.follow(&now, &[ours], "ann").unwrap().is_some());
}

#[test]
fn member_that_is_added_again_keeps_its_zone_and_weight() {
    let special = Wish { zones: vec![named("n3", "b".to_owned())], weights: vec![named("n3", 300)], ..Wish::default() };
    let now = special.follow(&cluster(4), &[], "ann").unwrap().unwrap();
    let away = Wish { remove: names(&["n3"]), ..Wish::default() }.follow(&now, &[], "ann").unwrap().unwrap();
    let back = Wish { add: vec![named("n3", address(3))], ..Wish::default() };
    let again = back.follow(&away, &[waiting(3)], "ann").unwrap().unwrap();
    assert_eq!(again.layout().seats(), now.layout().seats());
    // What was undone does not come back in this way.
    let first = undone(&now, "ann").unwrap();
    assert_eq!((first.layout().seats(), first.roster()), (cluster(4).layout().seats(), cluster(4).roster()));
}

#[test]
fn new_node_may_have_the_address_of_a_dead_one() {
    let replace = Wish { add: vec![named("n5", address(3))], ..dead(&["n3"]) };
    let after = replace.follow(&cluster(3), &[waiting(5)], "ann").unwrap().unwrap();
    assert_eq!(after.roster().member(NodeId::new(5)).unwrap().address, address(3));
    assert!(after.roster().member(NodeId::new(3)).is_none());
    assert_eq!(replace.follow(&after, &[waiting(5)], "ann").unwrap(), None);
}

/// Two of three burned down, one after the other: without this the cluster stood still for good.
#[test]
fn loss_of_members_that_are_gone_is_accepted_later() {
    let first = dead(&["n1"]).follow(&cluster(4), &[], "ann").unwrap().unwrap();
    let second = dead(&["n2"]).follow(&first, &[], "bob").unwrap().unwrap();
    assert_eq!(dead(&["n1", "n2"]).follow(&second, &[], "ann").unwrap(), None);
    let accept = Wish { accept_loss: true, ..dead(&["n1", "n2"]) };
    let accepted = accept.follow(&second, &[], "cat").unwrap().unwrap();
    for (node, name) in [(1, "ann"), (2, "bob")] {
        let gone = Gone { word: Word::Admin(name.to_owned()), accept_loss: true };
        assert_eq!(accepted.register().gone(NodeId::new(node)), Some(&gone));
    }
    // No layout of its own: nothing moves for it, and the one before is still known.
    assert_eq!((accepted.layout(), accepted.before()), (second.layout(), second.before()));
    assert_eq!(accept.follow(&accepted, &[], "cat").unwrap(), None);
}

#[test]
fn loss_is_refused_while_the_owners_of_before_still_are_owners() {
    let now = cluster(3);
    let replace = Wish { add: vec![named("n4", address(4))], ..dead(&["n1"]) };
    let first = replace.follow(&now, &[waiting(4)], "ann").unwrap().unwrap();
    data_loss::refuse(&now, first.register(), &BTreeSet::new()).unwrap();
    let second = dead(&["n2"]).follow(&first, &[], "ann").unwrap().unwrap();
    // n4 copies: the owners are n1, n2 and n3, of which one is left.
    let error = data_loss::refuse(&first, second.register(), &BTreeSet::new()).unwrap_err().to_string();
    assert!(error.contains("(n1 and n2) held 2 of the 3 copies of 64 partitions"), "{error}");
    assert!(error.contains("--accept-loss"), "{error}");
    data_loss::refuse(&first, second.register(), &first.layout().partitions().collect()).unwrap();
    let accepted = Wish { accept_loss: true, ..dead(&["n2"]) }.follow(&first, &[], "ann").unwrap().unwrap();
    data_loss::refuse(&first, accepted.register(), &BTreeSet::new()).unwrap();
}
