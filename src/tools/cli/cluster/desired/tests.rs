//! Tests of the metadata that membership changes produce.

use quorate_protocol::ring::RingParameters;
use quorate_protocol::types::ClusterId;
use quorate_protocol::wire::ClusterSpec;

use super::*;

fn named<T>(name: &str, value: T) -> NameValue<T> {
    NameValue { name: name.to_owned(), value }
}

fn address(port: u16) -> HostPort {
    ([127, 0, 0, 1], port).into()
}

fn cluster(nodes: u16) -> ClusterMetadata {
    let member = |id| Member { weight: 100, address: address(id), ..Member::sample(id) };
    let roster = Roster::new((1..=nodes).map(member).collect()).unwrap();
    let parameters = RingParameters { partitions: 64, replicas: 3, hash_seed: 1 };
    ClusterMetadata::initial(&roster, Layout::initial(&roster, parameters).unwrap()).unwrap()
}

/// Returns the state of a node that has not joined a cluster.
fn waiting(id: u128) -> NodeState {
    NodeState { node: NodeId::new(id), name: "x".to_owned(), spec: None }
}

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// Returns a change that removes the named members with `--dead`.
fn dead(names_of_dead: &[&str]) -> DesiredChange {
    DesiredChange { remove: names(names_of_dead), dead: true, ..DesiredChange::default() }
}

fn grown() -> ClusterMetadata {
    let desired = DesiredChange { add: vec![named("n4", address(4))], ..DesiredChange::default() };
    desired.apply(&cluster(3), &[waiting(4)], "ann").unwrap().unwrap()
}

#[test]
fn add_assigns_an_equal_share_and_is_idempotent() {
    let after = grown();
    assert_eq!((after.roster().members().len(), after.layout().id().major()), (4, 2));
    assert_eq!(after.layout().owned_by(NodeId::new(4)).count(), 48);
    let again = DesiredChange { add: vec![named("n4", address(4))], ..DesiredChange::default() };
    assert_eq!(again.apply(&after, &[waiting(4)], "ann").unwrap(), None);
}

#[test]
fn layout_id_does_not_depend_on_the_author() {
    let desired = DesiredChange { add: vec![named("n4", address(4))], ..DesiredChange::default() };
    let other = desired.apply(&cluster(3), &[waiting(4)], "bob").unwrap().unwrap();
    assert_eq!(other.layout().id(), grown().layout().id());
}

#[test]
fn remove_is_idempotent_and_removed_member_cannot_rejoin() {
    let current = grown();
    let remove = DesiredChange { remove: vec!["n2".to_owned()], ..DesiredChange::default() };
    let after = remove.apply(&current, &[], "ann").unwrap().unwrap();
    assert_eq!(after.layout().leaving(), [NodeId::new(2)]);
    assert_eq!(after.layout().owned_by(NodeId::new(2)).count(), 0);
    assert_eq!(remove.apply(&after, &[], "ann").unwrap(), None);
    let removal = Removal { by: RemovedBy::Itself, accept_loss: false };
    let left =
        after.next(after.registry().clone().with_removal(NodeId::new(2), removal), after.layout().clone()).unwrap();
    assert_eq!(remove.apply(&left, &[], "ann").unwrap(), None);
    let back = DesiredChange { add: vec![named("n2", address(2))], ..DesiredChange::default() };
    let error = back.apply(&left, &[waiting(2)], "ann").unwrap_err().to_string();
    assert!(error.contains("needs a new certificate"), "{error}");
}

#[test]
fn invalid_change_is_rejected_with_a_reason() {
    let current = cluster(4);
    let all = DesiredChange { remove: names(&["n1", "n2", "n3", "n4"]), ..DesiredChange::default() };
    let both = DesiredChange { add: vec![named("n5", address(5))], ..dead(&["n5"]) };
    let taken = DesiredChange { add: vec![named("n2", address(9))], ..DesiredChange::default() };
    let unknown = DesiredChange { weights: vec![named("n9", 3)], ..DesiredChange::default() };
    for (desired, words) in [
        (&all, "cannot remove all nodes"),
        (&both, "cannot both add and remove n5"),
        (&taken, "a member named n2 already exists"),
        (&unknown, "unknown member n9; the members are n1, n2, n3, n4"),
    ] {
        let error = desired.apply(&current, &[waiting(5)], "ann").unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
    }
}

#[test]
fn address_change_moves_no_data() {
    let current = cluster(3);
    let desired = DesiredChange { addresses: vec![named("n2", address(77))], ..DesiredChange::default() };
    let after = desired.apply(&current, &[], "ann").unwrap().unwrap();
    assert_eq!(after.roster().member(NodeId::new(2)).unwrap().address, address(77));
    let owners = |metadata: &ClusterMetadata| {
        metadata.layout().partitions().map(|at| metadata.layout().owner_indices(at).to_vec()).collect::<Vec<_>>()
    };
    assert_eq!(owners(&after), owners(&current));
}

#[test]
fn change_can_be_paused_or_undone() {
    let current = grown();
    let halted = set_paused(&current, true, "ann").unwrap().unwrap();
    assert!(halted.layout().is_paused() && set_paused(&halted, true, "ann").unwrap().is_none());
    let undone_again = undo(&current, "ann").unwrap();
    assert_eq!(undone_again.layout().owned_by(NodeId::new(4)).count(), 0);
    assert!(undo(&cluster(3), "ann").is_err());
}

/// Regression test: the layout before a pause has the same owners and is not paused, so reverting to it resumed the
/// rebalance.
#[test]
fn undo_after_pause_or_resume_is_rejected() {
    let halted = set_paused(&grown(), true, "ann").unwrap().unwrap();
    let error = undo(&halted, "ann").unwrap_err().to_string();
    assert!(error.contains("nothing was changed") && error.contains("quorate cluster change"), "{error}");
    let resumed = set_paused(&halted, false, "ann").unwrap().unwrap();
    assert!(undo(&resumed, "ann").is_err());
}

#[test]
fn change_and_undo_on_a_paused_cluster_leave_it_paused() {
    let halted = set_paused(&cluster(3), true, "ann").unwrap().unwrap();
    let add = DesiredChange { add: vec![named("n4", address(4))], ..DesiredChange::default() };
    let after = add.apply(&halted, &[waiting(4)], "ann").unwrap().unwrap();
    assert!(after.layout().is_paused() && after.layout().owned_by(NodeId::new(4)).count() == 48);
    assert!(after.layout().is_child_of(halted.layout().id()));
    let back = undo(&after, "ann").unwrap();
    assert!(back.layout().is_paused() && back.layout().owned_by(NodeId::new(4)).count() == 0);
}

/// Regression test: a node of another cluster with the same CA was reported as added, but never joined.
#[test]
fn adding_a_node_of_another_cluster_is_rejected() {
    let current = cluster(3);
    let spec = |hash_seed| {
        let parameters = RingParameters { hash_seed, ..current.layout().parameters() };
        ClusterSpec::initial(ClusterId::new(7), current.roster(), parameters, [1; 16]).unwrap()
    };
    let add = DesiredChange { add: vec![named("n4", address(4))], ..DesiredChange::default() };
    let elsewhere = NodeState { spec: Some(spec(2)), ..waiting(4) };
    let error = add.apply(&current, &[elsewhere], "ann").unwrap_err().to_string();
    assert!(error.contains("belongs to another cluster") && error.contains("empty its data directory"), "{error}");
    let ours = NodeState { spec: Some(spec(1)), ..waiting(4) };
    assert!(add.apply(&current, &[ours], "ann").unwrap().is_some());
}

#[test]
fn member_that_is_added_again_keeps_its_zone_and_weight() {
    let special = DesiredChange {
        zones: vec![named("n3", "b".to_owned())],
        weights: vec![named("n3", 300)],
        ..DesiredChange::default()
    };
    let current = special.apply(&cluster(4), &[], "ann").unwrap().unwrap();
    let away = DesiredChange { remove: names(&["n3"]), ..DesiredChange::default() }
        .apply(&current, &[], "ann")
        .unwrap()
        .unwrap();
    let back = DesiredChange { add: vec![named("n3", address(3))], ..DesiredChange::default() };
    let again = back.apply(&away, &[waiting(3)], "ann").unwrap().unwrap();
    assert_eq!(again.layout().layout_nodes(), current.layout().layout_nodes());
    // Undo also resets the roster, so adding the member again cannot restore the undone zone and weight.
    let first = undo(&current, "ann").unwrap();
    assert_eq!(
        (first.layout().layout_nodes(), first.roster()),
        (cluster(4).layout().layout_nodes(), cluster(4).roster())
    );
}

#[test]
fn new_node_can_reuse_the_address_of_a_dead_member() {
    let replace = DesiredChange { add: vec![named("n5", address(3))], ..dead(&["n3"]) };
    let after = replace.apply(&cluster(3), &[waiting(5)], "ann").unwrap().unwrap();
    assert_eq!(after.roster().member(NodeId::new(5)).unwrap().address, address(3));
    assert!(after.roster().member(NodeId::new(3)).is_none());
    assert_eq!(replace.apply(&after, &[waiting(5)], "ann").unwrap(), None);
}

#[test]
fn empty_change_replans_a_layout_that_lists_a_removed_member() {
    let removed = dead(&["n4"]).apply(&cluster(4), &[], "ann").unwrap().unwrap();
    let paused = set_paused(&cluster(4), true, "bob").unwrap().unwrap();
    let merged = removed.join(set_paused(&paused, false, "bob").unwrap().unwrap());
    assert!(merged.layout().nodes().contains(&NodeId::new(4)));
    let replanned = DesiredChange::default().apply(&merged, &[], "ann").unwrap().unwrap();
    assert_eq!(replanned.layout().nodes(), [1, 2, 3].map(NodeId::new));
}

/// Two of three owners are lost one after the other. Unless the loss can be accepted later, the rebalance never ends.
#[test]
fn loss_can_be_accepted_after_the_members_were_removed() {
    let first = dead(&["n1"]).apply(&cluster(4), &[], "ann").unwrap().unwrap();
    let second = dead(&["n2"]).apply(&first, &[], "bob").unwrap().unwrap();
    assert_eq!(dead(&["n1", "n2"]).apply(&second, &[], "ann").unwrap(), None);
    let accept = DesiredChange { accept_loss: true, ..dead(&["n1", "n2"]) };
    let accepted = accept.apply(&second, &[], "cat").unwrap().unwrap();
    for (node, name) in [(1, "ann"), (2, "bob")] {
        let removal = Removal { by: RemovedBy::Admin(name.to_owned()), accept_loss: true };
        assert_eq!(accepted.registry().removal(NodeId::new(node)), Some(&removal));
    }
    // Accepting a loss creates no layout, so nothing moves and the previous layout is kept.
    assert_eq!((accepted.layout(), accepted.previous_layout()), (second.layout(), second.previous_layout()));
    assert_eq!(accept.apply(&accepted, &[], "cat").unwrap(), None);
}

#[test]
fn loss_check_uses_previous_owners_of_unsettled_partitions() {
    let current = cluster(3);
    let replace = DesiredChange { add: vec![named("n4", address(4))], ..dead(&["n1"]) };
    let first = replace.apply(&current, &[waiting(4)], "ann").unwrap().unwrap();
    data_loss::check_data_loss(&current, first.registry(), &BTreeSet::new(), &BTreeMap::new()).unwrap();
    let second = dead(&["n2"]).apply(&first, &[], "ann").unwrap().unwrap();
    // n4 is still copying, so the owners are n1, n2 and n3, and only n3 survives.
    let error = data_loss::check_data_loss(&first, second.registry(), &BTreeSet::new(), &BTreeMap::new())
        .unwrap_err()
        .to_string();
    assert!(error.contains("in 64 partitions: dead members (n1 and n2) held 2 of 3 replicas"), "{error}");
    assert!(error.contains("--accept-loss"), "{error}");
    data_loss::check_data_loss(&first, second.registry(), &first.layout().partitions().collect(), &BTreeMap::new())
        .unwrap();
    let accepted = DesiredChange { accept_loss: true, ..dead(&["n2"]) }.apply(&first, &[], "ann").unwrap().unwrap();
    data_loss::check_data_loss(&first, accepted.registry(), &BTreeSet::new(), &BTreeMap::new()).unwrap();
}
