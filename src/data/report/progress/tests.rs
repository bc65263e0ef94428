//! Tests of the state and text of `cluster progress`.

use std::time::Duration;

use quorate_protocol::ring::{
    DownCause, Layout, LayoutNode, MemberRegistry, OutNode, Removal, RemovedBy, RingParameters, Roster,
};
use quorate_protocol::wire::{CopyRole, NodeStatus, PartitionCopy};

use super::*;
use crate::test_util;

/// Returns the metadata of a three-node cluster to which a fourth node was added.
fn grown() -> ClusterMetadata {
    let first = test_util::metadata();
    let layout_node = |id: u128| LayoutNode { node: NodeId::new(id), zone: String::new(), weight: 1 };
    let layout = first.layout().next((1..5).map(layout_node).collect(), Vec::new(), "ann").unwrap();
    let roster = Roster::sample(1..5);
    first.next(MemberRegistry::default().with_roster(layout.id(), &roster), layout).unwrap()
}

/// Returns the reports of members that own exactly the partitions that `layout` assigns to them.
fn reports_for(layout: &Layout, nodes: impl Iterator<Item = u128>) -> BTreeMap<NodeId, MemberReport> {
    nodes.map(NodeId::new).map(|node| (node, test_util::report(layout, node))).collect()
}

fn learner(partition: PartitionId, bytes: u64) -> PartitionCopy {
    PartitionCopy { bytes, role: CopyRole::Learner, is_moving: true, ..test_util::owned_copy(partition) }
}

#[test]
fn progress_runs_from_no_replicas_moved_to_all() {
    let metadata = grown();
    let started = ChangeProgress::new(&metadata, &reports_for(metadata.previous_layout().unwrap(), 1..5));
    assert_eq!((started.copies, started.moved(), started.bytes, started.bytes_transferred), (3, 0, 300, 0));
    assert!(!started.is_done() && started.draining == 3);
    assert!(started.to_text(&metadata, None).contains("by ann: 0 of 3 replicas moved, 0 in progress, 3 waiting"));
    let done = ChangeProgress::new(&metadata, &reports_for(metadata.layout(), 1..5));
    assert!(done.is_done() && done.moved() == 3 && done.bytes_transferred == 300);
    assert_eq!(done.to_json(&metadata)["done"], true);
}

#[test]
fn out_node_is_rebuilt_once_no_partition_can_count_on_it() {
    let metadata = grown();
    let before = metadata.layout();
    let out = NodeId::new(4);
    let layout = test_util::with_last_node_out(before, OutNode::new(0, 3, DownCause::Disk));
    assert!(rebuilt_nodes(&layout, &reports_for(before, 1..4)).is_empty(), "the moves have not begun");

    let mut reports = reports_for(&layout, 1..4);
    // The node still has its copies, as with a hung disk.
    reports.extend(reports_for(before, 4..5));
    assert_eq!(rebuilt_nodes(&layout, &reports), [out].into());
    let healed = metadata.next(metadata.registry().clone(), layout.clone()).unwrap();
    assert!(ChangeProgress::new(&healed, &reports).is_done());

    reports.values_mut().flat_map(|report| &mut report.moves).for_each(|moves| moves.copies[0].is_moving = true);
    for (owners, is_rebuilt) in [([1, 2, 4], false), ([1, 2, 3], true)] {
        let mut status = NodeStatus::sample();
        status.health.replicas.moving_sets.insert(PartitionId::new(0), vec![owners.map(NodeId::new).to_vec()]);
        reports.get_mut(&NodeId::new(1)).unwrap().status = Some(status);
        assert_eq!(rebuilt_nodes(&layout, &reports).contains(&out), is_rebuilt);
    }
}

#[test]
fn text_names_blocking_and_unresponsive_members() {
    let metadata = grown();
    let mut reports = reports_for(metadata.previous_layout().unwrap(), 1..5);
    let to = metadata.layout().owned_by(NodeId::new(4)).next().unwrap();
    let copy = PartitionCopy { waits_for: vec![NodeId::new(2)], ..learner(to, 40) };
    reports.get_mut(&NodeId::new(4)).unwrap().moves.as_mut().unwrap().copies.push(copy);
    reports.insert(NodeId::new(3), MemberReport::default());
    let progress = ChangeProgress::new(&metadata, &reports);
    assert_eq!(progress.bytes_transferred, 40);
    let text = progress.to_text(&metadata, Some((100, Duration::from_secs(1))));
    assert!(text.contains(&format!("{to} -> n4   copying; waiting for n2")), "{text}");
    assert!(text.contains("n3 is not responding") && !text.contains("--dead"), "{text}");
    assert!(text.contains("100 B/s, about 2s left"), "{text}");
}

/// Returns metadata whose next layout has the same owners and the given pause state.
fn paused(metadata: &ClusterMetadata, pause: bool) -> ClusterMetadata {
    let layout = metadata.layout().with_pause(pause, "ann").unwrap();
    metadata.next(metadata.registry().clone(), layout).unwrap()
}

/// Returns the reports during a rebalance: the previous owners still own their partitions, and the new ones are
/// learners.
fn reports_during_transfer(
    before: &Layout,
    metadata: &ClusterMetadata,
    nodes: impl Iterator<Item = u128>,
) -> BTreeMap<NodeId, MemberReport> {
    let layout = metadata.layout();
    let mut reports = reports_for(before, nodes);
    for (node, reports) in &mut reports {
        let moves = reports.moves.as_mut().unwrap();
        moves.layout = layout.id();
        let is_same = |partition| before.owners(partition).eq(layout.owners(partition));
        moves.copies.iter_mut().for_each(|copy| copy.is_moving = !is_same(copy.partition));
        let new = layout.owned_by(*node).filter(|partition| !before.is_owner(*partition, *node));
        moves.copies.extend(new.map(|partition| learner(partition, 10)));
    }
    reports
}

fn text(metadata: &ClusterMetadata, reports: &BTreeMap<NodeId, MemberReport>) -> String {
    ChangeProgress::new(metadata, reports).to_text(metadata, None)
}

/// Regression test: the exit code reported completion while three replicas were missing.
#[test]
fn paused_or_resumed_change_is_incomplete_until_replicas_arrive() {
    let metadata = grown();
    let suspended = paused(&metadata, true);
    for later in [paused(&suspended, false), suspended] {
        let mut reports = reports_during_transfer(metadata.previous_layout().unwrap(), &later, 1..5);
        let progress = ChangeProgress::new(&later, &reports);
        assert_eq!((progress.copies, progress.moved(), progress.is_done()), (3, 0, false));
        // The change is also incomplete if the new owner does not respond.
        reports.insert(NodeId::new(4), MemberReport::default());
        assert!(!ChangeProgress::new(&later, &reports).is_done(), "{}", text(&later, &reports));
        assert!(ChangeProgress::new(&later, &reports_for(later.layout(), 1..5)).is_done());
    }
}

#[test]
fn unresponsive_owner_does_not_block_settled_partitions() {
    let metadata = grown();
    let mut reports = reports_for(metadata.layout(), 1..5);
    reports.insert(NodeId::new(4), MemberReport::default());
    assert!(ChangeProgress::new(&metadata, &reports).is_done());
    let text = text(&metadata, &reports);
    assert!(text.contains("all replicas are in place\nn4 is not responding; start it again\n"), "{text}");
}

fn status(node: NodeId, hints: u64) -> NodeStatus {
    NodeStatus { node, partitions: 0, hints, ..NodeStatus::sample() }
}

/// Regression test: completion was reported too early, and stopping the leaving node then lost its hints.
#[test]
fn change_is_incomplete_until_the_leaving_member_has_left() {
    let (current, removed) = (grown(), NodeId::new(4));
    let layout_nodes = current.layout().layout_nodes()[..3].to_vec();
    let layout = current.layout().next(layout_nodes, vec![removed], "ann").unwrap();
    let metadata = current.next(current.registry().clone(), layout).unwrap();
    let mut reports = reports_for(metadata.layout(), 1..5);
    reports.get_mut(&removed).unwrap().status = Some(status(removed, 7));
    assert!(!ChangeProgress::new(&metadata, &reports).is_done());
    let output = text(&metadata, &reports);
    assert!(output.contains("n4 is leaving: 0 replicas and 7 hints left to hand off"), "{output}");
    reports.insert(removed, MemberReport::default());
    assert!(!ChangeProgress::new(&metadata, &reports).is_done());
    let output = text(&metadata, &reports);
    assert!(output.contains("n4 is leaving: remaining data unknown"), "{output}");
    let departure = Removal { by: RemovedBy::Itself, accept_loss: false };
    let metadata =
        metadata.next(metadata.registry().clone().with_removal(removed, departure), metadata.layout().clone()).unwrap();
    reports.remove(&removed);
    assert!(ChangeProgress::new(&metadata, &reports).is_done());
    let output = text(&metadata, &reports);
    assert!(output.ends_with("n4 has drained and left the cluster; it exits automatically\n"), "{output}");
}

#[test]
fn text_suggests_accept_loss_if_most_owners_are_dead() {
    let admin = |accept_loss| Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss };
    let replaced = |current: &ClusterMetadata, dead: u128, new: u16| {
        let registry = current.registry().clone().with_removal(NodeId::new(dead), admin(false));
        let remaining =
            current.layout().layout_nodes().iter().filter(|layout_node| layout_node.node != NodeId::new(dead)).cloned();
        let layout_node = LayoutNode { node: NodeId::new(new.into()), zone: String::new(), weight: 1 };
        let layout = current.layout().next(remaining.chain([layout_node]).collect(), Vec::new(), "ann").unwrap();
        let registry = registry.with_roster(layout.id(), &Roster::sample([new]));
        current.next(registry, layout).unwrap()
    };
    let first = test_util::metadata();
    let one = replaced(&first, 1, 4);
    let output = text(&one, &reports_during_transfer(first.layout(), &one, 2..5));
    assert!(!output.contains("--accept-loss"), "{output}");
    // A second node dies while the first is being replaced, with and without a later pause.
    for then in [replaced(&one, 2, 5), paused(&replaced(&one, 2, 5), true)] {
        let output = text(&then, &reports_during_transfer(first.layout(), &then, 3..6));
        assert!(output.contains("4 partitions blocked"), "{output}");
        assert!(output.contains("`quorate cluster change --remove n1 --remove n2 --dead --accept-loss`"), "{output}");
        let accepted = [1, 2].map(NodeId::new).into_iter();
        let registry = accepted.fold(then.registry().clone(), |all, node| all.with_removal(node, admin(true)));
        let accepted = then.clone().join(then.next(registry, then.layout().clone()).unwrap());
        let reports = reports_during_transfer(first.layout(), &accepted, 3..6);
        assert_eq!(ChangeProgress::new(&accepted, &reports).awaiting_loss_approval, 0);
    }
}

/// Regression test: a node of another cluster reported its own partitions, which were counted as transferred.
#[test]
fn foreign_or_empty_node_is_pending_with_join_instructions() {
    let metadata = grown();
    let mut reports = reports_for(metadata.layout(), 1..5);
    let elsewhere = RingParameters { hash_seed: 2, ..metadata.layout().parameters() };
    for (parameters, words) in
        [(Some(elsewhere), "n4 belongs to another cluster"), (None, "n4 has an empty data directory")]
    {
        reports.get_mut(&NodeId::new(4)).unwrap().parameters = parameters;
        let progress = ChangeProgress::new(&metadata, &reports);
        assert!(!progress.is_done() && progress.pending.len() == 3);
        let output = text(&metadata, &reports);
        let remedy = format!("cluster change --add n4=127.0.0.1:7004 --commit {}", metadata.layout().id());
        assert!(output.contains(words) && output.contains(&remedy), "{output}");
    }
}

#[test]
fn text_shows_the_remaining_wait_and_advises_a_removal_only_late() {
    let metadata = grown();
    let mut reports = reports_during_transfer(metadata.previous_layout().unwrap(), &metadata, 1..5);
    reports.insert(NodeId::new(3), MemberReport::default());
    for (seconds, words) in [
        (0, "n3 is not responding; the current moves continue without it after a minute;"),
        (40, "n3 is not responding (for 40s); the current moves continue without it in about 20s;"),
        (90, "n3 is not responding (for 1m); the current moves continue without it;"),
        (7_200, "start it again; only if it will never return, run `quorate cluster change --remove n3 --dead`"),
    ] {
        let mut witness = status(NodeId::new(1), 0);
        witness.health.down_for = vec![(NodeId::new(3), Duration::from_secs(seconds))];
        reports.get_mut(&NodeId::new(1)).unwrap().status = Some(witness);
        let output = text(&metadata, &reports);
        assert_eq!(output.contains("--dead"), seconds == 7_200, "{output}");
        assert!(output.contains(words), "{output}");
    }
}

/// The former owners wait for the new one, which itself waits a minute for the owner that is down.
#[test]
fn copy_is_not_said_to_wait_for_itself() {
    let metadata = grown();
    let mut reports = reports_during_transfer(metadata.previous_layout().unwrap(), &metadata, 1..5);
    for copy in reports.values_mut().flat_map(|report| &mut report.moves.as_mut().unwrap().copies) {
        copy.waits_for.extend((copy.role == CopyRole::Owner).then_some(NodeId::new(4)));
    }
    reports.insert(NodeId::new(3), MemberReport::default());
    let output = text(&metadata, &reports);
    assert!(output.contains("-> n4   copying; waiting for n3") && !output.contains("waiting for n4"), "{output}");
}

/// Regression test: the text promised that moves would continue after a minute, whatever they were waiting for.
#[test]
fn text_promises_no_progress_without_a_required_member() {
    let metadata = grown();
    let before = metadata.previous_layout().unwrap();
    let partition = metadata.layout().owned_by(NodeId::new(4)).next().unwrap();
    // Each case has the node that is down, and the node for which the learner n4 waits. n2 is unverified.
    for (down, awaited, is_required) in [(3, 3, true), (3, 2, true), (4, 1, true), (3, 1, false)] {
        let mut reports = reports_during_transfer(before, &metadata, 1..5);
        for (node, report) in &mut reports {
            for copy in report.moves.as_mut().unwrap().copies.iter_mut().filter(|copy| copy.partition == partition) {
                copy.unverified = *node == NodeId::new(2);
                copy.waits_for.extend((copy.role == CopyRole::Learner).then_some(NodeId::new(awaited)));
            }
        }
        reports.insert(NodeId::new(down), MemberReport::default());
        let output = text(&metadata, &reports);
        assert_eq!(output.contains("cannot finish until it returns"), is_required, "{output}");
        assert_eq!(output.contains("continue without it"), !is_required, "{output}");
        assert_eq!(
            output.contains("waiting for n2 (unverified or part of a majority loss: n2)"),
            awaited == 2,
            "{output}"
        );
    }
}

#[test]
fn loss_check_finds_the_owners_of_a_displaced_layout() {
    let current = grown();
    let partition = current.layout().partitions().next().unwrap();
    let former = [8, 9].map(NodeId::new);
    let roster = Roster::sample(8..10);
    let dead = Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss: false };
    let registry = current.registry().clone().with_roster(current.layout().id(), &roster);
    let registry = registry.with_removal(former[0], dead.clone()).with_removal(former[1], dead);
    let mut reports = reports_for(current.layout(), 1..5);
    data_loss::check_data_loss(&current, &registry, &BTreeSet::new(), &reports).unwrap();
    let status = reports.get_mut(&NodeId::new(1)).unwrap().status.insert(crate::test_util::status());
    status.health.replicas.moving_sets.insert(partition, vec![vec![NodeId::new(1), former[0], former[1]]]);
    data_loss::check_data_loss(&current, &registry, &BTreeSet::new(), &reports).unwrap_err();
}
