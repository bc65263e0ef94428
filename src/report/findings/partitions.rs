//! Findings about the layout: the partitions that lack a quorum now, and the failures that would leave some without.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::ring::is_too_coarse;
use quorate_protocol::types::{NodeId, plural};

use super::{Finding, FindingKind, Observation, Placement};

pub(super) fn check(observation: &Observation<'_>, found: &mut Vec<Finding>) {
    let current = observation.cluster.map(|(_, placement)| placement);
    found.extend(current.and_then(|placement| missing_quorums(observation, placement)));
    if let Some(placement) = observation.planned.or(current) {
        check_tolerance(placement, found);
        check_size(placement, found);
    }
}

/// The numbers of owners that reads, writes and linearizable items need in one replica set.
struct Quorums {
    read: usize,
    write: usize,
    majority: usize,
}

impl Quorums {
    fn new(placement: Placement<'_>, owners: usize) -> Self {
        Self {
            read: usize::from(placement.read_quorum).min(owners),
            write: usize::from(placement.write_quorum).min(owners),
            majority: owners / 2 + 1,
        }
    }
}

/// The owners in one replica set that count toward its quorums.
#[derive(Debug, Clone, Copy, Default)]
struct Available {
    readers: usize,
    writers: usize,
}

/// The state of one partition, as far as its replicas have reported it.
#[derive(Debug, Clone, Default)]
struct PartitionState {
    current: Available,
    /// The owners in the newest layout, which count too once one of them is joining.
    pending: Available,
    is_joining: bool,
    /// The size of the current replica set while the partition moves, which can differ from that in the layout.
    moving_from: Option<usize>,
}

fn partition_states(observation: &Observation<'_>, placement: Placement<'_>) -> Vec<PartitionState> {
    let layout = placement.layout;
    let mut states = vec![PartitionState::default(); layout.partitions().count()];
    // A member that only this observer fails to reach is taken to serve what the layout assigns to it.
    let mut assumed = observation.alive_to_peers();
    for (member, status) in observation.responding() {
        let Some(moves) = observation.reports.get(&status.node).and_then(|report| report.moves.as_ref()) else {
            continue;
        };
        assumed.remove(&status.node);
        if observation.serving(member).is_none() || status.purge.as_ref().is_some_and(|purge| !purge.admitted) {
            continue;
        }
        for copy in &moves.copies {
            let Some(state) = states.get_mut(copy.partition.as_index()) else { continue };
            let count = |set: &mut Available| {
                set.readers += usize::from(!copy.unverified);
                set.writers += usize::from(status.disk_level != "emergency");
            };
            if copy.role == "owner" {
                count(&mut state.current);
            }
            if matches!(&*copy.role, "owner" | "joining") && layout.is_owner(copy.partition, status.node) {
                count(&mut state.pending);
            }
            state.is_joining |= copy.role == "joining";
            if copy.role == "owner" && copy.is_moving {
                state.moving_from = status.health.moving_replica_set_size.map(usize::from).or(state.moving_from);
            }
        }
    }
    for (partition, state) in layout.partitions().zip(&mut states) {
        let owners = layout.owners(partition).filter(|node| assumed.contains(node)).count();
        for set in [&mut state.current, &mut state.pending] {
            set.readers += owners;
            set.writers += owners;
        }
    }
    states
}

/// Counts the partitions whose available owners are too few for reads, writes or linearizable items.
fn missing_quorums(observation: &Observation<'_>, placement: Placement<'_>) -> Option<Finding> {
    let states = partition_states(observation, placement);
    let size = placement.layout.replica_set_size();
    let count = |lacks: fn(Available, &Quorums) -> bool| {
        let is_affected = |state: &&PartitionState| {
            lacks(state.current, &Quorums::new(placement, state.moving_from.unwrap_or(size)))
                || state.is_joining && lacks(state.pending, &Quorums::new(placement, size))
        };
        states.iter().filter(is_affected).count()
    };
    let lacking = [
        ("no read quorum", count(|set, quorums| set.readers < quorums.read)),
        ("no write quorum", count(|set, quorums| set.writers < quorums.write)),
        ("no majority", count(|set, quorums| set.readers < quorums.majority)),
    ];
    let mut by_count = BTreeMap::<usize, Vec<&str>>::new();
    for (what, partitions) in lacking.into_iter().filter(|(_, partitions)| *partitions > 0) {
        by_count.entry(partitions).or_default().push(what);
    }
    let total = plural(states.len(), "partition");
    let parts = by_count.iter().rev().map(|(partitions, what)| format!("{partitions} of {total}: {}", what.join(", ")));
    let parts: Vec<_> = parts.collect();
    (!parts.is_empty())
        .then(|| Finding::new(FindingKind::NoQuorum, format!("data is unavailable in {}", parts.join("; "))))
}

/// Reports the failures of nodes and zones through which every partition keeps all of its quorums.
fn check_tolerance(placement: Placement<'_>, found: &mut Vec<Finding>) {
    let layout = placement.layout;
    let size = layout.replica_set_size();
    let Quorums { read, write, majority } = Quorums::new(placement, size);
    let spare = size.saturating_sub(read.max(write).max(majority));
    if spare == 0 {
        let summary = format!(
            "the layout does not survive the loss of a node or zone: each partition has {} and needs {size}",
            plural(size, "replica")
        );
        return found.push(Finding::new(FindingKind::NodeFailureNotSurvived, summary));
    }
    let placed = layout.layout_nodes().iter().filter(|node| !node.zone.is_empty());
    let zones: BTreeMap<NodeId, &str> = placed.map(|node| (node.node, node.zone.as_str())).collect();
    let unzoned = layout.layout_nodes().len() - zones.len();
    let names: BTreeSet<&str> = zones.values().copied().collect();
    let mut spare_zones = spare;
    let mut unavailable = BTreeMap::<&str, usize>::new();
    for partition in layout.partitions() {
        let mut owners = BTreeMap::<&str, usize>::new();
        for zone in layout.owners(partition).filter_map(|node| zones.get(&node).copied()) {
            *owners.entry(zone).or_default() += 1;
        }
        for (zone, _) in owners.iter().filter(|(_, owners)| **owners > spare) {
            *unavailable.entry(*zone).or_default() += 1;
        }
        let mut owners: Vec<usize> = owners.into_values().collect();
        owners.sort_unstable();
        // The zones with the most owners are the worst to lose.
        let is_survived = |lost: &usize| owners.iter().rev().take(*lost).sum::<usize>() <= spare;
        spare_zones = (1..=spare_zones).take_while(is_survived).count();
    }
    let about_zones = match names.first() {
        None => "; no zones are set".to_owned(),
        // An operator who names a single zone knows that it holds everything.
        Some(zone) if names.len() == 1 && unzoned == 0 => {
            unavailable.clear();
            format!(", but not of zone {zone}, which has all nodes")
        }
        Some(_) if spare_zones == 0 => ", but not of every zone".to_owned(),
        Some(_) if unzoned > 0 => {
            format!(" or any {}; no zone is set for {}", plural(spare_zones, "zone"), plural(unzoned, "node"))
        }
        Some(_) => format!(" or any {}", plural(spare_zones, "zone")),
    };
    let summary = format!("the layout survives the loss of any {}{about_zones}", plural(spare, "node"));
    found.push(Finding::new(FindingKind::FailureTolerance, summary));
    let total = plural(layout.parameters().partitions, "partition");
    for (zone, partitions) in unavailable {
        let summary = format!("the loss of zone {zone} would leave {partitions} of {total} without a quorum");
        found.push(Finding::new(FindingKind::ZoneFailureNotSurvived, summary));
    }
}

fn check_size(Placement { layout, .. }: Placement<'_>, found: &mut Vec<Finding>) {
    let parameters = layout.parameters();
    let replicas = layout.replica_set_size();
    if replicas < usize::from(parameters.replicas) {
        let summary = format!("each partition has only {replicas} of {} replicas", parameters.replicas);
        found.push(Finding::new(FindingKind::TooFewNodes, summary));
    }
    let nodes = layout.nodes().len();
    if is_too_coarse(parameters.partitions, parameters.replicas, nodes) {
        let partitions = plural(parameters.partitions, "partition");
        let summary = format!("{partitions} cannot be balanced by weight over {}", plural(nodes, "node"));
        found.push(Finding::new(FindingKind::TooFewPartitions, summary));
    }
    if layout.is_paused() {
        found.push(Finding::new(FindingKind::RebalancePaused, "rebalancing is paused"));
    }
}
