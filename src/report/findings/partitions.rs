//! Findings about the layout: the partitions that lack a quorum now, and the failures that would leave some without.
//!
//! An owner counts toward a quorum only for the coordinators that reach it. A partition is unavailable if it lacks a
//! quorum for every coordinator.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_protocol::ring::is_too_coarse;
use quorate_protocol::types::{NodeId, plural};
use quorate_protocol::wire::{NodeStatus, PeerStatus};

use super::{CONNECT_GRACE, Finding, FindingKind, Observation, Placement};

/// Maximum number of unreachable members that a finding names.
const PEER_NAMES_MAX: usize = 4;
/// The names of the entries of [`MissingQuorums`].
const QUORUM_NAMES: [&str; 3] = ["no read quorum", "no write quorum", "no majority"];

/// Whether a partition lacks a read quorum, a write quorum and a majority.
type MissingQuorums = [bool; 3];

pub(super) fn check(observation: &Observation<'_>, found: &mut Vec<Finding>) {
    let current = observation.cluster.map(|(_, placement)| placement);
    if let Some(placement) = current {
        check_quorums(observation, placement, found);
    }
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

fn is_admitted(status: &NodeStatus) -> bool {
    status.purge.as_ref().is_none_or(|purge| purge.admitted)
}

/// Returns the state of each partition for a coordinator that cannot reach the members in `cut`.
fn partition_states(
    observation: &Observation<'_>,
    placement: Placement<'_>,
    cut: &BTreeSet<NodeId>,
) -> Vec<PartitionState> {
    let layout = placement.layout;
    let mut states = vec![PartitionState::default(); layout.partitions().count()];
    // A member that only this observer fails to reach is taken to serve what the layout assigns to it.
    let mut assumed = &observation.alive_to_peers() - cut;
    for (member, status) in observation.responding() {
        let Some(moves) = observation.reports.get(&status.node).and_then(|report| report.moves.as_ref()) else {
            continue;
        };
        assumed.remove(&status.node);
        if observation.serving(member).is_none() || !is_admitted(status) {
            continue;
        }
        let is_reached = !cut.contains(&status.node);
        for copy in &moves.copies {
            let Some(state) = states.get_mut(copy.partition.as_index()) else { continue };
            let count = |set: &mut Available| {
                set.readers += usize::from(is_reached && !copy.unverified);
                set.writers += usize::from(is_reached && status.disk_level != "emergency");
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

/// Returns the quorums that each partition lacks for a coordinator that cannot reach the members in `cut`.
fn missing_quorums(
    observation: &Observation<'_>,
    placement: Placement<'_>,
    cut: &BTreeSet<NodeId>,
) -> Vec<MissingQuorums> {
    let size = placement.layout.replica_set_size();
    let missing = |state: PartitionState| {
        let lacks = |is_short: fn(Available, &Quorums) -> bool| {
            is_short(state.current, &Quorums::new(placement, state.moving_from.unwrap_or(size)))
                || state.is_joining && is_short(state.pending, &Quorums::new(placement, size))
        };
        [
            lacks(|set, quorums| set.readers < quorums.read),
            lacks(|set, quorums| set.writers < quorums.write),
            lacks(|set, quorums| set.readers < quorums.majority),
        ]
    };
    partition_states(observation, placement, cut).into_iter().map(missing).collect()
}

/// Reports the partitions that no member can serve, and the members whose broken links cost them a quorum.
fn check_quorums(observation: &Observation<'_>, placement: Placement<'_>, found: &mut Vec<Finding>) {
    let serving = observation.members.iter().filter(|member| !observation.is_outsider(member));
    let serving: Vec<_> = serving.filter_map(|member| Some((member, observation.serving(member)?))).collect();
    let responding: BTreeSet<NodeId> = observation.responding().map(|(_, status)| status.node).collect();
    let silent = &observation.alive_to_peers() - &responding;
    // The links from and to a node that has just started or joined are expected to be missing.
    let is_settled =
        |status: &NodeStatus| status.health.member_for.unwrap_or(Duration::from_secs(status.uptime_s)) >= CONNECT_GRACE;
    let settled = serving.iter().filter(|(_, status)| is_settled(status)).map(|(_, status)| status.node);
    let settled: BTreeSet<NodeId> = settled.chain(silent.iter().copied()).collect();

    let with_all_links = missing_quorums(observation, placement, &BTreeSet::new());
    // The links of a member that only the observer fails to reach are unknown, and taken to work.
    let mut for_all = (!silent.is_empty()).then(|| with_all_links.clone());
    for (member, status) in serving.into_iter().filter(|(_, status)| is_admitted(status)) {
        let is_cut = |peer: &&PeerStatus| {
            (!peer.connected || peer.liveness == "unreachable") && is_settled(status) && settled.contains(&peer.node)
        };
        let cut: Vec<_> = status.peers.iter().filter(is_cut).collect();
        let missing = match cut.is_empty() {
            true => with_all_links.clone(),
            false => missing_quorums(observation, placement, &cut.iter().map(|peer| peer.node).collect()),
        };
        let lost = missing.iter().zip(&with_all_links).filter(|(own, best)| own != best).count();
        if lost > 0 {
            found.push(isolated(status, &cut, lost, missing.len()).about(member));
        }
        let common = for_all.get_or_insert_with(|| missing.clone());
        for (common, own) in common.iter_mut().flatten().zip(missing.iter().flatten()) {
            *common &= *own;
        }
    }
    found.extend(no_quorum(&for_all.unwrap_or(with_all_links)));
}

fn isolated(status: &NodeStatus, cut: &[&PeerStatus], lost: usize, total: usize) -> Finding {
    let peers = match cut.len() {
        ..=PEER_NAMES_MAX => cut.iter().map(|peer| peer.name.as_str()).collect::<Vec<_>>().join(", "),
        count => plural(count, "member"),
    };
    let total = plural(total, "partition");
    let summary = format!("{} lacks a quorum in {lost} of {total}, because it cannot reach {peers}", status.name);
    Finding::new(FindingKind::NodeIsolated, summary)
}

/// Counts the partitions whose available owners are too few for reads, writes or linearizable items.
fn no_quorum(states: &[MissingQuorums]) -> Option<Finding> {
    let count = |quorum: usize| states.iter().filter(|missing| missing[quorum]).count();
    let lacking = QUORUM_NAMES.into_iter().enumerate().map(|(quorum, what)| (what, count(quorum)));
    let mut by_count = BTreeMap::<usize, Vec<&str>>::new();
    for (what, partitions) in lacking.filter(|(_, partitions)| *partitions > 0) {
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
