//! Tests of layout changes. An independent minimum-cost flow solver checks that the number of moves is minimal.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::super::layout_record::LayoutRecord;
use super::super::tests::parameters;
use super::super::{Member, Roster};
use super::*;
use crate::ring::{Layout, replan_with_replicas};
use crate::types::NodeId;

/// A node's ID, weight and zone. Zone 0 means no zone.
type Node = (u16, u32, u8);

fn to_layout_nodes(nodes: &[Node]) -> Vec<LayoutNode> {
    let layout_node = |&(id, weight, zone): &Node| LayoutNode {
        node: NodeId::new(u128::from(id)),
        zone: if zone == 0 { String::new() } else { format!("z{zone}") },
        weight,
    };
    let mut layout_nodes: Vec<LayoutNode> = nodes.iter().map(layout_node).collect();
    layout_nodes.sort();
    layout_nodes
}

fn initial_layout(nodes: &[Node], bits: u32, replicas: u8) -> Layout {
    let member = |(at, layout_node): (u16, LayoutNode)| Member {
        id: layout_node.node,
        name: format!("n{at}"),
        zone: layout_node.zone,
        weight: layout_node.weight,
        address: ([127, 0, 0, 1], 7000 + at).into(),
    };
    let roster = Roster::new((0..).zip(to_layout_nodes(nodes)).map(member).collect()).unwrap();
    Layout::initial(&roster, parameters(bits, replicas)).unwrap()
}

fn change(now: &Layout, nodes: &[Node]) -> Layout {
    now.next(to_layout_nodes(nodes), Vec::new(), "").unwrap()
}

fn change_replicas(now: &Layout, nodes: &[Node], replicas: u8) -> Layout {
    let mut record = LayoutRecord::from_record(&now.to_record()).unwrap();
    record.nodes = to_layout_nodes(nodes);
    record.owners = replan_with_replicas(now, &record.nodes, replicas);
    record.parameters.replicas = replicas;
    record.validate().unwrap();
    Layout::from(record)
}

/// Returns whether no zone with a spare node has two copies of a partition fewer than another zone.
fn is_even(layout: &Layout) -> bool {
    let zones = zones_of(layout.layout_nodes());
    layout.partitions().all(|partition| {
        let owners = layout.owner_indices(partition);
        let copies = |zone: &usize| owners.iter().filter(|at| zones[usize::from(**at)] == *zone).count();
        let most = zones.iter().map(copies).max().unwrap();
        (0..).zip(&zones).all(|(at, zone)| owners.contains(&at) || copies(zone) + 1 >= most)
    })
}

fn moves(before: &Layout, after: &Layout) -> usize {
    let moved = |at| after.owners(at).filter(|owner| !before.is_owner(at, *owner)).count();
    after.partitions().map(moved).sum()
}

fn zone_size(zones: &[usize], zone: usize) -> usize {
    zones.iter().filter(|other| **other == zone).count()
}

fn zone_count(layout_nodes: &[LayoutNode]) -> usize {
    zones_of(layout_nodes).into_iter().collect::<BTreeSet<_>>().len()
}

/// The nodes and the replication factor after a change.
type Change = (Vec<Node>, u8);

/// Generates the nodes and the replication factor, at first and after each change.
fn changes() -> impl Strategy<Value = (Vec<Node>, Vec<Change>, u8)> {
    let nodes = |least| {
        prop::collection::btree_map(0_u16..14, (1_u32..6, 0_u8..4), least..12)
            .prop_map(|nodes| nodes.into_iter().map(|(id, (weight, zone))| (id, weight, zone)).collect::<Vec<_>>())
    };
    (nodes(4), prop::collection::vec((nodes(1), 1_u8..8), 1..4), 1_u8..8)
}

proptest! {
    #[test]
    fn a_plan_moves_the_fewest_copies((initial_nodes, changes, replicas) in changes()) {
        let mut now = initial_layout(&initial_nodes, 3, replicas);
        for (nodes, replicas) in changes {
            let next = change_replicas(&now, &nodes, replicas);
            prop_assert_eq!(moves(&now, &next), flow::fewest_moves(&now, &next));
            now = next;
        }
    }

    #[test]
    fn planning_twice_moves_nothing((initial_nodes, changes, replicas) in changes(), bits in 0_u32..7) {
        let mut now = initial_layout(&initial_nodes, bits, replicas);
        for (nodes, replicas) in changes {
            now = change_replicas(&now, &nodes, replicas);
            let again = change(&now, &nodes);
            for at in now.partitions() {
                prop_assert_eq!(now.owner_indices(at), again.owner_indices(at));
            }
        }
    }

    #[test]
    fn copies_per_zone_differ_by_at_most_one((initial_nodes, changes, replicas) in changes(), bits in 0_u32..7) {
        let mut now = initial_layout(&initial_nodes, bits, replicas);
        prop_assert!(is_even(&now));
        for (nodes, replicas) in changes {
            now = change_replicas(&now, &nodes, replicas);
            // A replica set has N owners, or all nodes if there are fewer.
            prop_assert_eq!(now.replica_set_size(), nodes.len().min(usize::from(replicas)));
            prop_assert!(is_even(&now));
        }
    }

    #[test]
    fn load_follows_weight(
        initial_nodes in prop::collection::vec(1_u32..5, 3..9),
        weights in prop::collection::vec(1_u32..5, 3..12),
    ) {
        let node = |(id, weight): (u16, &u32)| (id, *weight, 0);
        let now = initial_layout(&(0..).zip(&initial_nodes).map(node).collect::<Vec<_>>(), 8, 3);
        let next = change(&now, &(1..).zip(&weights).map(node).collect::<Vec<_>>());
        let total: u32 = weights.iter().sum();
        // Skip cases in which a heavy node's share is capped because it cannot own a partition twice.
        prop_assume!(weights.iter().all(|weight| 3 * weight <= total));
        for (node, weight) in next.nodes().iter().zip(weights) {
            let owned = u32::try_from(next.owned_by(*node).count()).unwrap();
            let fair = 256 * 3 * weight;
            prop_assert!((fair / total..=fair.div_ceil(total)).contains(&owned), "{owned} of {fair}/{total}");
            let firsts = next.partitions().filter(|at| next.owners(*at).next() == Some(*node)).count();
            prop_assert!((owned as usize / 3..=owned.div_ceil(3) as usize).contains(&firsts), "{firsts} of {owned}");
        }
    }
}

#[test]
fn replicas_of_a_removed_node_spread_evenly_over_the_rest() {
    let nodes: Vec<Node> = (0..10).map(|id| (id, 1, 0)).collect();
    let now = change(&change(&initial_layout(&nodes[..3], 10, 3), &nodes[..7]), &nodes);
    let next = change(&now, &nodes[1..]);
    for node in next.nodes() {
        let taken = next.owned_by(*node).filter(|at| !now.is_owner(*at, *node)).count();
        // Nine nodes take over 307 or 308 replicas.
        assert!((33..=36).contains(&taken), "{node} takes {taken}");
    }
}

#[test]
fn all_node_pairs_share_a_similar_number_of_partitions() {
    let nodes: Vec<Node> = (0..10).map(|id| (id, 1, 0)).collect();
    let mut now = initial_layout(&nodes[..3], 10, 3);
    for count in [4, 5, 10] {
        now = change(&now, &nodes[..count]);
        let fair = 1024 * 3 / count * 2 / (count - 1);
        for (at, a) in now.nodes().iter().enumerate() {
            for b in &now.nodes()[..at] {
                let shared = now.owned_by(*a).filter(|at| now.is_owner(*at, *b)).count();
                assert!((fair * 3 / 4..=fair * 4 / 3).contains(&shared), "{count} nodes: {shared}, not {fair}");
            }
        }
    }
}

#[test]
fn a_cluster_grows_from_one_node_to_three_copies_and_back() {
    let nodes = [(1, 1, 0), (2, 1, 0), (3, 1, 0), (4, 1, 0)];
    let three = initial_layout(&nodes[..3], 6, 3);
    let one = change(&three, &nodes[..1]);
    assert_eq!((one.replica_set_size(), moves(&three, &one)), (1, 0));
    let two = change(&one, &nodes[..2]);
    assert_eq!((two.replica_set_size(), moves(&one, &two)), (2, 64));
    let three = change(&two, &nodes[..3]);
    assert_eq!((three.replica_set_size(), moves(&two, &three)), (3, 64));
    let four = change(&three, &nodes);
    assert_eq!((four.replica_set_size(), moves(&three, &four)), (3, 48));
}

/// Returns `count` equal nodes, which take turns in `zones` zones.
fn equal_nodes(count: u8, zones: u8) -> Vec<Node> {
    (0..count).map(|id| (id.into(), 1, id.checked_rem(zones).map_or(0, |zone| zone + 1))).collect()
}

#[test]
fn unchanged_nodes_repair_three_of_five_copies_in_one_zone() {
    let nodes = equal_nodes(7, 3);
    let mut record = LayoutRecord::from_record(&initial_layout(&nodes, 6, 5).to_record()).unwrap();
    record.owners[..5].copy_from_slice(&[0, 3, 6, 1, 2]);
    let uneven = Layout::from(record);
    assert!(!is_even(&uneven));
    assert!(is_even(&change(&uneven, &nodes)));
}

#[test]
fn omitting_any_node_moves_little_more_than_its_copies() {
    for (count, zones) in (4..=12).flat_map(|count| [(count, 0), (count + 2, 3)]) {
        let now = initial_layout(&equal_nodes(count, zones), 6, 3);
        for (at, dead) in now.nodes().iter().enumerate() {
            let mut nodes = equal_nodes(count, zones);
            nodes.remove(at);
            let moved = moves(&now, &change(&now, &nodes));
            assert!(moved * 5 <= now.owned_by(*dead).count() * 6, "{count} nodes, {zones} zones: {moved} moves");
        }
    }
}

#[test]
fn each_of_successive_deaths_has_four_senders_and_few_moves() {
    for (count, bits) in [(30, 6), (30, 8), (100, 8)] {
        for zones in [0, 3, 5] {
            let mut nodes = equal_nodes(count, zones);
            let mut now = initial_layout(&nodes, bits, 3);
            for death in 0..usize::from(count / 4) {
                let dead = NodeId::new(nodes.remove(death * 7 % nodes.len()).0.into());
                // A transfer starts at the owner that the partition's number selects (`sources_of` in the shard).
                let sender =
                    |at| now.owners(at).chain(now.owners(at)).skip(at.as_index() % 3).find(|owner| *owner != dead);
                let senders = now.owned_by(dead).map(sender).collect::<BTreeSet<_>>().len();
                let next = change(&now, &nodes);
                let moved = moves(&now, &next);
                let missing = now.owned_by(dead).count();
                assert!(
                    senders >= 4 && moved * 5 <= missing * 6,
                    "{count} nodes, {zones} zones, death {death}: {senders} senders, {moved} moves for {missing} copies"
                );
                now = next;
            }
        }
    }
}

/// A reference solver for the fewest moves: a textbook minimum-cost flow from partitions through zones to nodes,
/// augmented one unit at a time.
mod flow {
    use super::*;

    struct Edge {
        to: usize,
        capacity: u32,
        cost: i64,
    }

    /// A flow network in which each edge is followed by its reverse edge.
    #[derive(Default)]
    struct Network {
        edges: Vec<Edge>,
        from: Vec<usize>,
        vertices: usize,
    }

    impl Network {
        fn vertex(&mut self) -> usize {
            self.vertices += 1;
            self.vertices - 1
        }

        fn edge(&mut self, from: usize, to: usize, capacity: usize, cost: i64) {
            self.edges.push(Edge { to, capacity: u32::try_from(capacity).unwrap(), cost });
            self.edges.push(Edge { to: from, capacity: 0, cost: -cost });
            self.from.extend([from, to]);
        }

        /// Returns the cost of a minimum-cost maximum flow from `source` to `sink`.
        fn cost(&mut self, source: usize, sink: usize) -> i64 {
            let mut total = 0;
            loop {
                let mut found: Vec<Option<(i64, usize)>> = vec![None; self.vertices];
                found[source] = Some((0, usize::MAX));
                let mut has_changed = true;
                while has_changed {
                    has_changed = false;
                    for (at, edge) in self.edges.iter().enumerate().filter(|(_, edge)| edge.capacity > 0) {
                        let Some((cost, _)) = found[self.from[at]] else { continue };
                        if found[edge.to].is_none_or(|(known, _)| cost + edge.cost < known) {
                            found[edge.to] = Some((cost + edge.cost, at));
                            has_changed = true;
                        }
                    }
                }
                let Some((cost, _)) = found[sink] else { return total };
                total += cost;
                let mut at = sink;
                while at != source {
                    let (_, edge) = found[at].unwrap();
                    self.edges[edge].capacity -= 1;
                    self.edges[edge ^ 1].capacity += 1;
                    at = self.from[edge];
                }
            }
        }
    }

    /// A reward that outweighs all moves together, so that minimum shares are filled first.
    const NEEDED: i64 = -1_000_000;

    pub(super) fn fewest_moves(now: &Layout, next: &Layout) -> usize {
        let layout_nodes = next.layout_nodes();
        let zones = zones_of(layout_nodes);
        let size = next.replica_set_size();
        let filled = |level: usize| (0..zones.len()).map(|zone| zone_size(&zones, zone).min(level)).sum::<usize>();
        let level = (0..=size).rfind(|level| filled(*level) <= size).unwrap();
        let zone_count = zone_count(layout_nodes);
        let shares = shares(layout_nodes, &zones, now.parameters().partitions, size);
        let mut network = Network::default();
        let (source, sink) = (network.vertex(), network.vertex());
        let nodes: Vec<usize> = layout_nodes.iter().map(|_| network.vertex()).collect();
        let mut needed = 0;
        for (node, share) in nodes.iter().zip(&shares) {
            network.edge(*node, sink, share.min as usize, NEEDED);
            network.edge(*node, sink, (share.max - share.min) as usize, 0);
            needed += i64::from(share.min);
        }
        for partition in now.partitions() {
            let (all, doubles) = (network.vertex(), network.vertex());
            network.edge(source, all, size, 0);
            network.edge(all, doubles, size - filled(level), 0);
            let in_zones: Vec<usize> = (0..zone_count).map(|_| network.vertex()).collect();
            for (zone, vertex) in in_zones.iter().enumerate() {
                network.edge(all, *vertex, zone_size(&zones, zone).min(level), 0);
                network.edge(doubles, *vertex, 1, 0);
            }
            for (at, layout_node) in layout_nodes.iter().enumerate() {
                let cost = i64::from(!now.is_owner(partition, layout_node.node));
                network.edge(in_zones[zones[at]], nodes[at], 1, cost);
            }
        }
        let cost = network.cost(source, sink) - needed * NEEDED;
        usize::try_from(cost).expect("every node has its minimum share")
    }
}
