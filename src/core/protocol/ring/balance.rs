//! Changes an assignment of partitions so that every node has its fair share, with the fewest moves.
//!
//! Zones may forbid a direct handover, so partitions are reassigned in chains:
//!
//! ```text
//!   n1 has one too many --p7--> n2 has enough --p3--> n4 has one too few
//! ```
//!
//! This is the successive shortest path algorithm for minimum-cost flows, with partitions as edges. A step costs one
//! move if the joining node did not own the partition before, and refunds one if the leaving node did not. As long as
//! every step lies on a cheapest path, no other assignment with these shares costs less. Ties favor pairs of nodes that
//! share few partitions.
//!
//! The algorithm uses only integers and breaks remaining ties by index, so the result is the same on every machine.

use super::share::FairShare;

/// A constraint on the nodes that may own a partition together.
pub(super) trait PlacementRule {
    /// Returns whether `joining` may be added to the `owners` of `partition` when `leaving` is removed from them.
    fn allows(&self, partition: usize, owners: &[u16], leaving: Option<u16>, joining: u16) -> bool;
}

/// A minimum-cost flow solver that gives each node its fair share of partitions with the fewest moves.
pub(super) struct Balancer<R> {
    rule: R,
    shares: Vec<FairShare>,
    /// The number of owners per partition.
    replicas: usize,
    /// Each partition's owners in the old layout. Assigning the partition to one of them moves no data.
    previous_owners: Vec<Vec<u16>>,
    owners: Vec<Vec<u16>>,
    /// The partitions of each node, in ascending order.
    partitions_by_node: Vec<Vec<u32>>,
    /// The number of partitions that each pair of nodes shares, as a row-major square matrix.
    pairs: Vec<u32>,
    /// The number of reassignments applied so far.
    steps: usize,
    /// The last node in the current chain of partition reassignments, which has received a partition and may have to
    /// pass one on.
    forwarding_node: Option<usize>,
    /// The number of partitions that the balancer currently aims to give each node. The target is first the most that
    /// the node may own, so that every replica finds an owner, and then the fewest that it must own.
    goals: Vec<u32>,
    /// For each node, the lowest cost of shedding one partition through a chain of reassignments that ends at an
    /// underloaded node. Costs only increase, so a stale value is a lower bound.
    distances: Vec<u64>,
}

/// A planner step that assigns one replica of a partition to a node, optionally taking it from another node.
#[derive(Debug, Clone, Copy)]
struct Reassignment {
    partition: usize,
    leaving: Option<u16>,
    joining: u16,
}

/// The cost that the partition balancer charges for copying one replica to a new node. Each reassignment also costs 1,
/// so among chains that copy equally many replicas, the shortest wins.
const MOVE_COST: u64 = 1 << 32;
/// The infinite rebalancing cost. It marks a node that cannot shed a partition, because no chain of reassignments leads
/// to an underloaded node.
const UNREACHABLE: u64 = u64::MAX / 2;
/// Maximum number of partitions that the balancer considers for one reassignment, each with up to `NODES_COMPARED_MAX`
/// candidate recipients. More candidates would do little to even out how many partitions any two nodes have in common.
const PARTITIONS_COMPARED_MAX: usize = 64;
const NODES_COMPARED_MAX: usize = 8;

fn number_of(node: usize) -> u16 {
    u16::try_from(node).expect("there are at most 4,096 nodes")
}

impl<R: PlacementRule> Balancer<R> {
    /// Creates a balancer. `before` lists each partition's previous owners, and `kept` lists those that `rule` allows
    /// to stay.
    pub(super) fn new(
        rule: R,
        shares: Vec<FairShare>,
        replicas: usize,
        before: Vec<Vec<u16>>,
        kept: Vec<Vec<u16>>,
    ) -> Self {
        let nodes = shares.len();
        let mut new = Self {
            rule,
            replicas,
            previous_owners: before,
            owners: vec![Vec::new(); kept.len()],
            partitions_by_node: vec![Vec::new(); nodes],
            pairs: vec![0; nodes * nodes],
            steps: 0,
            forwarding_node: None,
            goals: Vec::new(),
            distances: Vec::new(),
            shares,
        };
        for (partition, owners) in kept.into_iter().enumerate() {
            for joining in owners {
                new.apply(Reassignment { partition, leaving: None, joining });
            }
        }
        new
    }

    /// Assigns all missing replicas, gives every node its fair share, and returns the owners of each partition.
    pub(super) fn solve(mut self) -> Vec<Vec<u16>> {
        self.set_goals(|share| share.max);
        for partition in 0..self.owners.len() {
            while self.owners[partition].len() < self.replicas {
                let step = self.cheapest(|balance| balance.fill_step(partition));
                self.apply(step);
            }
        }
        while let Some(node) = self.most_overloaded() {
            let step = self.cheapest(|balance| balance.handover_step(node));
            self.apply(step);
        }
        self.set_goals(|share| share.min);
        while self.forwarding_node.is_some() || (0..self.shares.len()).any(|node| self.is_below_goal(node)) {
            let step = self.cheapest(|balance| match balance.forwarding_node {
                Some(node) if balance.can_keep(node) => Some(None),
                Some(node) => balance.handover_step(node).map(Some),
                None => balance.handover_step(balance.nearest_donor()?).map(Some),
            });
            if let Some(step) = step {
                self.apply(step);
            }
            self.forwarding_node = step.map(|step| usize::from(step.joining));
        }
        self.owners
    }

    fn is_below_goal(&self, node: usize) -> bool {
        self.load(node) < self.goals[node]
    }

    /// Returns whether `node` may keep the partition that the balancer just assigned to it. It may if it is below its
    /// target partition count, or if it is cheapest for another node to give up a partition instead.
    fn can_keep(&self, node: usize) -> bool {
        self.is_below_goal(node) || self.distances[node] == self.swap_distance(node, self.nearest_donor())
    }

    /// Returns the remaining rebalancing cost from `node` if it keeps an incoming partition and `donor` gives one up
    /// instead.
    fn swap_distance(&self, node: usize, donor: Option<usize>) -> u64 {
        match donor {
            Some(donor) if self.load(node) < self.shares[node].max => (self.distances[donor] + 1).min(UNREACHABLE),
            _ => UNREACHABLE,
        }
    }

    /// Returns the node that can give up a partition at the lowest rebalancing cost, among those that own more than
    /// their minimum number of partitions.
    fn nearest_donor(&self) -> Option<usize> {
        let can_give = |node: &usize| self.load(*node) > self.shares[*node].min;
        (0..self.shares.len()).filter(can_give).min_by_key(|node| self.distances[*node])
    }

    /// Returns the node that is furthest above the number of partitions that it may own, or `None` if no node owns too
    /// many.
    fn most_overloaded(&self) -> Option<usize> {
        let beyond = |node: &usize| self.load(*node).saturating_sub(self.shares[*node].max);
        (0..self.shares.len()).max_by_key(beyond).filter(|node| beyond(node) > 0)
    }

    /// Returns the number of partitions assigned to `node`. A partition that the node has just received is not counted
    /// while the balancer may still make the node give one up.
    fn load(&self, node: usize) -> u32 {
        let owned = u32::try_from(self.partitions_by_node[node].len()).expect("there are at most 65,536 partitions");
        owned - u32::from(self.forwarding_node == Some(node))
    }

    fn set_goals(&mut self, goal: impl Fn(&FairShare) -> u32) {
        self.goals = self.shares.iter().map(goal).collect();
        self.compute_distances();
    }

    /// Returns the partition reassignment that `find` selects. If `find` selects none, refreshes the cached rebalancing
    /// costs and tries again.
    fn cheapest<T>(&mut self, find: impl Fn(&Self) -> Option<T>) -> T {
        if let Some(step) = find(self) {
            return step;
        }
        self.compute_distances();
        find(self).expect("fair shares are feasible, so a chain leads to every node below its goal")
    }

    fn apply(&mut self, Reassignment { partition, leaving, joining }: Reassignment) {
        let nodes = self.shares.len();
        let number = u32::try_from(partition).expect("there are at most 65,536 partitions");
        let owners = &mut self.owners[partition];
        if let Some(leaving) = leaving {
            owners.retain(|node| *node != leaving);
            self.partitions_by_node[usize::from(leaving)].retain(|owned| *owned != number);
        }
        for other in owners.iter().map(|node| usize::from(*node)) {
            if let Some(leaving) = leaving.map(usize::from) {
                self.pairs[leaving * nodes + other] -= 1;
                self.pairs[other * nodes + leaving] -= 1;
            }
            self.pairs[usize::from(joining) * nodes + other] += 1;
            self.pairs[other * nodes + usize::from(joining)] += 1;
        }
        owners.push(joining);
        self.steps += 1;
        let owned = &mut self.partitions_by_node[usize::from(joining)];
        owned.insert(owned.partition_point(|other| *other < number), number);
    }

    /// Returns the rebalancing cost of the replica reassignment `step`, and a refund. The refund is the cost of one
    /// replica move if the node that gives up the partition did not own it in the old layout, and zero otherwise.
    fn cost(&self, step: Reassignment) -> (u64, u64) {
        let price = |node: u16| if self.previous_owners[step.partition].contains(&node) { 0 } else { MOVE_COST };
        (1 + price(step.joining), step.leaving.map_or(0, price))
    }

    fn allows(&self, Reassignment { partition, leaving, joining }: Reassignment) -> bool {
        let owners = &self.owners[partition];
        !owners.contains(&joining) && self.rule.allows(partition, owners, leaving, joining)
    }

    /// Returns whether the balancer may assign another partition to `node`. A cached cost of 0 marks a node as
    /// underloaded, but may be stale, so the node's partition count is then checked again.
    fn can_accept(&self, node: usize) -> bool {
        self.distances[node] > 0 || self.is_below_goal(node)
    }

    /// Returns a reassignment that adds a missing owner to `partition` at the lowest rebalancing cost.
    fn fill_step(&self, partition: usize) -> Option<Reassignment> {
        let steps =
            (0..self.shares.len()).map(|node| Reassignment { partition, leaving: None, joining: number_of(node) });
        let steps: Vec<Reassignment> = steps.filter(|step| self.allows(*step)).collect();
        let path_cost = |step: &Reassignment| self.cost(*step).0 + self.distances[usize::from(step.joining)];
        let least = steps.iter().map(path_cost).min().filter(|path_cost| *path_cost < UNREACHABLE)?;
        let cheapest = steps.into_iter().filter(|step| path_cost(step) == least);
        cheapest.filter(|step| self.can_accept(usize::from(step.joining))).min_by_key(|step| self.preference(*step))
    }

    /// Returns a reassignment that passes one partition of `node` to another node at the lowest rebalancing cost.
    fn handover_step(&self, node: usize) -> Option<Reassignment> {
        let distance = Some(self.distances[node]).filter(|distance| *distance < UNREACHABLE)?;
        // A step to a more distant node cannot be on a cheapest path, for any partition.
        let is_near = |other: &usize| self.distances[*other] < distance + MOVE_COST && self.can_accept(*other);
        let mut near: Vec<usize> = (0..self.shares.len()).filter(is_near).collect();
        near.sort_by_key(|other| (self.fullness(*other), *other));
        let best_of = |partition: usize| {
            let steps = near.iter().map(|other| Reassignment {
                partition,
                leaving: Some(number_of(node)),
                joining: number_of(*other),
            });
            let cheapest = steps.filter(|step| {
                let (cost, refund) = self.cost(*step);
                distance + refund == cost + self.distances[usize::from(step.joining)] && self.allows(*step)
            });
            cheapest.take(NODES_COMPARED_MAX).map(|step| (self.preference(step), step)).min_by_key(|(rank, _)| *rank)
        };
        let steps = self.sample_partitions(node).filter_map(best_of).take(PARTITIONS_COMPARED_MAX);
        steps.min_by_key(|(rank, _)| *rank).map(|(_, step)| step)
    }

    /// Returns the partitions of `node` in strided order, because adjacent partitions tend to have similar owners.
    fn sample_partitions(&self, node: usize) -> impl Iterator<Item = usize> {
        let owned = &self.partitions_by_node[node];
        let gap = owned.len() / PARTITIONS_COMPARED_MAX + 1;
        let starts = (0..gap).map(move |start| (start + self.steps) % gap);
        starts.flat_map(move |start| owned.iter().skip(start).step_by(gap)).map(|partition| *partition as usize)
    }

    /// Returns the number of partitions that `node` owns divided by the most that it may own, as a fixed-point number
    /// with 32 fractional bits.
    fn fullness(&self, node: usize) -> u64 {
        (u64::from(self.load(node)) << 32) / u64::from(self.shares[node].max.max(1))
    }

    /// Returns a rank that breaks ties between equally cheap partition reassignments; lower is better. It first favors
    /// a recipient that owns too few partitions. It then favors evening out the number of partitions that any two nodes
    /// have in common.
    fn preference(&self, step: Reassignment) -> (bool, i64) {
        let joining = usize::from(step.joining);
        (self.load(joining) >= self.shares[joining].min, self.unevenness(step))
    }

    /// Scores how much a reassignment concentrates partitions on the same groups of nodes; lower is better.
    ///
    /// The score is the new owner's overlap with the partition's other owners, minus the old owner's. Overlap is the
    /// weighted number of partitions that two nodes have in common. If it is equal everywhere, a failed node's load
    /// spreads over the entire cluster.
    fn unevenness(&self, step: Reassignment) -> i64 {
        let nodes = self.shares.len();
        let others = self.owners[step.partition].iter().filter(|node| Some(**node) != step.leaving);
        let shared = |a: u16, b: u16| {
            let fair = u64::from(self.shares[usize::from(a)].max) * u64::from(self.shares[usize::from(b)].max);
            let pairs = u64::from(self.pairs[usize::from(a) * nodes + usize::from(b)]);
            i64::try_from((pairs << 32) / fair.max(1)).unwrap_or(i64::MAX >> 8)
        };
        others
            .map(|other| shared(step.joining, *other) - step.leaving.map_or(0, |leaving| shared(leaving, *other)))
            .sum()
    }

    /// Recomputes each node's lowest cost of passing on a partition, working backward from the nodes below their target
    /// load.
    fn compute_distances(&mut self) {
        let below = |node: usize| if self.is_below_goal(node) { 0 } else { UNREACHABLE };
        self.distances = (0..self.shares.len()).map(below).collect();
        loop {
            let mut nearest: Vec<u16> = (0..=u16::MAX).take(self.shares.len()).collect();
            nearest.sort_by_key(|node| self.distances[usize::from(*node)]);
            let mut has_changed = false;
            for partition in 0..self.owners.len() {
                for slot in 0..self.owners[partition].len() {
                    let leaving = self.owners[partition][slot];
                    let distance = self.distance_via(partition, leaving, &nearest);
                    if distance < self.distances[usize::from(leaving)] {
                        self.distances[usize::from(leaving)] = distance;
                        has_changed = true;
                    }
                }
            }
            let donor = self.nearest_donor();
            for node in 0..self.shares.len() {
                let swap = self.swap_distance(node, donor);
                if swap < self.distances[node] {
                    self.distances[node] = swap;
                    has_changed = true;
                }
            }
            if !has_changed {
                return;
            }
        }
    }

    /// Returns the cost of the cheapest chain of reassignments that starts with node `leaving` giving up `partition`.
    /// `nearest` lists all nodes in ascending order of their cost to shed a partition.
    fn distance_via(&self, partition: usize, leaving: u16, nearest: &[u16]) -> u64 {
        let step = |joining: u16| Reassignment { partition, leaving: Some(leaving), joining };
        let path_cost = |joining: u16| {
            let (cost, refund) = self.cost(step(joining));
            match self.distances[usize::from(joining)] {
                UNREACHABLE => UNREACHABLE,
                distance => (cost + distance).saturating_sub(refund),
            }
        };
        let known = self.distances[usize::from(leaving)];
        let allowed = |joining: &u16| self.allows(step(*joining));
        let back = self.previous_owners[partition].iter().copied().filter(allowed).map(path_cost).min();
        // A step to any node but a previous owner costs the same, so the nearest allowed node is the cheapest.
        let on = nearest.iter().copied().take_while(|joining| path_cost(*joining) < known).find(allowed).map(path_cost);
        back.into_iter().chain(on).min().unwrap_or(UNREACHABLE)
    }
}
