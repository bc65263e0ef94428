//! Tests of layout changes. An independent minimum-cost flow solver checks that the number of moves is minimal.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::super::tests::parameters;
use super::super::{Member, Roster};
use super::*;
use crate::ring::Layout;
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

fn moves(before: &Layout, after: &Layout) -> usize {
    let moved = |at| after.owners(at).filter(|owner| !before.is_owner(at, *owner)).count();
    after.partitions().map(moved).sum()
}

fn zone_count(layout_nodes: &[LayoutNode]) -> usize {
    zones_of(layout_nodes).into_iter().collect::<BTreeSet<_>>().len()
}

/// Generates the initial nodes, the nodes after each change, and the replication factor.
fn changes() -> impl Strategy<Value = (Vec<Node>, Vec<Vec<Node>>, u8)> {
    let nodes = |least| {
        prop::collection::btree_map(0_u16..9, (1_u32..6, 0_u8..4), least..8)
            .prop_map(|nodes| nodes.into_iter().map(|(id, (weight, zone))| (id, weight, zone)).collect::<Vec<_>>())
    };
    (nodes(4), prop::collection::vec(nodes(1), 1..4), 1_u8..5)
}

proptest! {
    #[test]
    fn a_plan_moves_the_fewest_copies((initial_nodes, changes, replicas) in changes()) {
        let mut now = initial_layout(&initial_nodes, 4, replicas);
        for nodes in changes {
            let next = change(&now, &nodes);
            prop_assert_eq!(moves(&now, &next), flow::fewest_moves(&now, &to_layout_nodes(&nodes)));
            now = next;
        }
    }

    #[test]
    fn planning_twice_moves_nothing((initial_nodes, changes, replicas) in changes(), bits in 0_u32..8) {
        let mut now = initial_layout(&initial_nodes, bits, replicas);
        for nodes in changes {
            now = change(&now, &nodes);
            let again = change(&now, &nodes);
            for at in now.partitions() {
                prop_assert_eq!(now.owner_indices(at), again.owner_indices(at));
            }
        }
    }

    #[test]
    fn replicas_span_as_many_zones_as_possible((initial_nodes, changes, replicas) in changes(), bits in 0_u32..8) {
        let mut now = initial_layout(&initial_nodes, bits, replicas);
        for nodes in changes {
            now = change(&now, &nodes);
            let layout_nodes = to_layout_nodes(&nodes);
            let zones = zones_of(&layout_nodes);
            // A replica set has N owners, or all nodes if there are fewer.
            prop_assert_eq!(now.replica_set_size(), nodes.len().min(usize::from(replicas)));
            for at in now.partitions() {
                let used: BTreeSet<_> = now.owner_indices(at).iter().map(|at| zones[usize::from(*at)]).collect();
                prop_assert_eq!(used.len(), zone_count(&layout_nodes).min(now.replica_set_size()));
            }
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

    pub(super) fn fewest_moves(now: &Layout, layout_nodes: &[LayoutNode]) -> usize {
        let (zones, size) = (zones_of(layout_nodes), layout_nodes.len().min(usize::from(now.parameters().replicas)));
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
            network.edge(all, doubles, size.saturating_sub(zone_count), 0);
            let in_zones: Vec<usize> = (0..zone_count).map(|_| network.vertex()).collect();
            for zone in &in_zones {
                network.edge(all, *zone, 1, 0);
                network.edge(doubles, *zone, size, 0);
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
