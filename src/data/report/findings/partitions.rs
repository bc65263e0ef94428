//! Findings about the layout: the partitions that lack a quorum now, and the failures that would leave some without.
//!
//! An owner counts toward a quorum only for the coordinators that reach it. A partition is unavailable if it lacks a
//! quorum for every coordinator.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_protocol::replica::scan_quorum;
use quorate_protocol::ring::{Layout, is_too_coarse};
use quorate_protocol::types::{NodeId, PartitionId, plural};
use quorate_protocol::wire::{CopyRole, NodeStatus, PeerStatus};
use serde::Serialize;

use super::{CONNECT_GRACE, Finding, FindingKind, Observation, Placement};

/// Maximum number of unreachable members that a finding names.
const PEER_NAMES_MAX: usize = 4;
/// Maximum number of zones that a finding lists. `quorate status --json` has all of them.
const ZONE_NAMES_MAX: usize = 8;
/// The names of the entries of [`MissingQuorums`].
const QUORUM_NAMES: [&str; 3] = ["no read quorum", "no write quorum", "no majority"];

/// Whether a partition lacks a read quorum, a write quorum and a majority.
type MissingQuorums = [bool; 3];

pub(super) fn check(observation: &Observation<'_>, found: &mut Vec<Finding>) {
    if let Some((_, placement)) = observation.cluster {
        check_quorums(observation, placement, found);
    }
    if let Some(placement) = observation.placement() {
        check_tolerance(observation, placement, found);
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
            read: placement.required(placement.read_quorum, owners),
            write: placement.required(placement.write_quorum, owners),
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

/// Returns the size of the current replica set of a partition that a member reports as moving.
fn current_set_size(status: &NodeStatus, partition: PartitionId) -> Option<usize> {
    status.health.replicas.moving_sets.get(&partition)?.first().map(Vec::len)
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
        if observation.serving(member).is_none() || !status.is_admitted() || status.health.is_unhealthy() {
            continue;
        }
        let is_reached = !cut.contains(&status.node);
        for copy in &moves.copies {
            let Some(state) = states.get_mut(copy.partition.as_index()) else { continue };
            let count = |set: &mut Available| {
                set.readers += usize::from(is_reached && !copy.unverified);
                set.writers += usize::from(is_reached && status.disk_level != "emergency");
            };
            if copy.role == CopyRole::Owner {
                count(&mut state.current);
            }
            if matches!(copy.role, CopyRole::Owner | CopyRole::Joining) && layout.is_owner(copy.partition, status.node)
            {
                count(&mut state.pending);
            }
            state.is_joining |= copy.role == CopyRole::Joining;
            if copy.role == CopyRole::Owner && copy.is_moving {
                state.moving_from = current_set_size(status, copy.partition).or(state.moving_from);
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
    for (member, status) in
        serving.into_iter().filter(|(_, status)| status.is_admitted() && !status.health.is_unhealthy())
    {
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

/// The effect of losing one zone while all other nodes are healthy, as in `quorate status --json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ZoneLoss {
    /// The name of the zone.
    pub name: String,
    /// Whether every partition would keep its read quorum, its write quorum and a majority.
    pub can_be_lost: bool,
    /// The number of partitions that would lack one of them.
    pub partitions_without_quorum: usize,
}

/// The known owners in one replica set of a partition, and the size of that set.
#[derive(Debug, Default)]
struct OwnerSet {
    owners: Vec<NodeId>,
    size: usize,
}

/// Returns the current owners of the partitions that are moving. A plan is assessed by its result, so it has none.
fn moving_owners(observation: &Observation<'_>, placement: Placement<'_>) -> BTreeMap<PartitionId, OwnerSet> {
    let mut moving = BTreeMap::<_, OwnerSet>::new();
    for (member, status) in observation.responding().filter(|_| observation.planned.is_none()) {
        let report = observation.serving(member).and_then(|_| observation.reports.get(&status.node));
        let copies = report.and_then(|report| report.moves.as_ref()).into_iter().flat_map(|moves| &moves.copies);
        for copy in copies.filter(|copy| copy.role == CopyRole::Owner && copy.is_moving) {
            let set = moving.entry(copy.partition).or_default();
            set.owners.push(status.node);
            let size = current_set_size(status, copy.partition).unwrap_or(placement.layout.replica_set_size());
            set.size = set.size.max(size);
        }
    }
    moving
}

/// Returns the zone of each node in the layout that has one.
fn layout_zones(layout: &Layout) -> BTreeMap<NodeId, &str> {
    let placed = layout.layout_nodes().iter().filter(|node| !node.zone.is_empty());
    placed.map(|node| (node.node, node.zone.as_str())).collect()
}

/// Counts the owners in each zone.
fn owners_by_zone<'a>(
    owners: impl Iterator<Item = NodeId>,
    zones: &BTreeMap<NodeId, &'a str>,
) -> BTreeMap<&'a str, usize> {
    let mut counts = BTreeMap::new();
    for zone in owners.filter_map(|node| zones.get(&node)) {
        *counts.entry(*zone).or_default() += 1;
    }
    counts
}

/// Returns the effect of losing each zone, in the order of their names. A partition that is moving needs quorums of
/// both its current and its future owners.
#[must_use]
pub fn zone_losses(observation: &Observation<'_>) -> Vec<ZoneLoss> {
    zone_losses_with(observation, spare_owners)
}

/// Returns the effect of losing each zone, given the number of owners that a replica set of each size can lose.
fn zone_losses_with(observation: &Observation<'_>, spare_of: fn(Placement<'_>, usize) -> usize) -> Vec<ZoneLoss> {
    let Some(placement) = observation.placement() else { return Vec::new() };
    let layout = placement.layout;
    let moving = moving_owners(observation, placement);
    let mut zones = layout_zones(layout);
    // The layout has no zones for the members that are being drained.
    let members = observation.cluster.iter().flat_map(|(roster, _)| roster.members());
    for member in members.filter(|member| observation.planned.is_none() && !member.zone.is_empty()) {
        zones.entry(member.id).or_insert(member.zone.as_str());
    }
    let mut unavailable: BTreeMap<&str, usize> = zones.values().map(|zone| (*zone, 0)).collect();
    for partition in layout.partitions() {
        let future = OwnerSet { owners: layout.owners(partition).collect(), size: layout.replica_set_size() };
        let mut needed = BTreeSet::new();
        for set in moving.get(&partition).into_iter().chain([&future]) {
            let spare = spare_of(placement, set.size);
            let counts = owners_by_zone(set.owners.iter().copied(), &zones);
            needed.extend(counts.into_iter().filter(|(_, owners)| *owners > spare).map(|(zone, _)| zone));
        }
        for zone in needed {
            *unavailable.entry(zone).or_default() += 1;
        }
    }
    let loss = |(name, partitions): (&str, usize)| ZoneLoss {
        name: name.to_owned(),
        can_be_lost: partitions == 0,
        partitions_without_quorum: partitions,
    };
    unavailable.into_iter().map(loss).collect()
}

/// Returns the number of owners that a replica set of `size` can lose without losing a quorum.
fn spare_owners(placement: Placement<'_>, size: usize) -> usize {
    let Quorums { read, write, majority } = Quorums::new(placement, size);
    size.saturating_sub(read.max(write).max(majority))
}

/// Reports the failures of nodes and zones through which every partition keeps all of its quorums.
fn check_tolerance(observation: &Observation<'_>, placement: Placement<'_>, found: &mut Vec<Finding>) {
    let layout = placement.layout;
    let size = layout.replica_set_size();
    let spare = spare_owners(placement, size);
    if spare == 0 {
        let summary = format!(
            "the layout does not survive the loss of a node or zone: each partition has {} and needs {size}",
            plural(size, "replica")
        );
        return found.push(Finding::new(FindingKind::NodeFailureNotSurvived, summary));
    }
    let when = if moving_owners(observation, placement).is_empty() { "" } else { "after rebalancing, " };
    let mut about_zones = describe_zones(layout, spare);
    let scans = scan_quorum(layout.parameters().replicas, placement.read_quorum, placement.write_quorum);
    let scans = placement.required(scans, size);
    if scans > size - spare {
        about_zones = format!("{about_zones}; but scans, watches and backups need {scans} of {size} owners");
    }
    let condition = if observation
        .members
        .iter()
        .all(|member| member.status.is_ok() || member.node.is_some_and(|node| layout.is_out(node)))
    {
        ""
    } else {
        "once all nodes are up, "
    };
    let summary =
        format!("{when}{condition}the layout survives the loss of any {}{about_zones}", plural(spare, "node"));
    found.push(Finding::new(FindingKind::FailureTolerance, summary));
    let losses = zone_losses(observation);
    // An operator who names a single zone knows that it holds everything.
    if losses.len() == 1 && layout.layout_nodes().iter().all(|node| !node.zone.is_empty()) {
        return;
    }
    let total = plural(layout.parameters().partitions, "partition");
    for ZoneLoss { name, partitions_without_quorum: lost, .. } in losses.into_iter().filter(|zone| !zone.can_be_lost) {
        let surviving = describe_surviving_requests(observation, placement, &name);
        let summary = format!("the loss of zone {name} would leave {lost} of {total} without a quorum; {surviving}");
        found.push(Finding::new(FindingKind::ZoneFailureNotSurvived, summary));
    }
}

/// Names the requests that every partition still serves without `zone`.
fn describe_surviving_requests(observation: &Observation<'_>, placement: Placement<'_>, zone: &str) -> String {
    let survives =
        |spare_of| zone_losses_with(observation, spare_of).iter().any(|loss| loss.name == zone && loss.can_be_lost);
    let other_nodes = placement.layout.layout_nodes().iter().filter(|node| node.zone != zone).count();
    let requests = [
        ("gets of ordinary tables", survives(|placement, size| size - Quorums::new(placement, size).read)),
        ("sloppy puts", other_nodes >= Quorums::new(placement, placement.layout.replica_set_size()).write),
        (
            "strict puts",
            survives(|placement, size| {
                // A put without a context begins with a read.
                let Quorums { read, write, .. } = Quorums::new(placement, size);
                size - read.max(write)
            }),
        ),
        ("`.cas` requests", survives(|placement, size| size.saturating_sub(Quorums::new(placement, size).majority))),
    ];
    let names: Vec<_> = requests.into_iter().filter_map(|(name, survives)| survives.then_some(name)).collect();
    match names.as_slice() {
        [] => "no request with the default quorums survives".to_owned(),
        [only] => format!("only {only} survive"),
        [others @ .., last] => format!("only {} and {last} survive", others.join(", ")),
    }
}

/// Returns the end of the sentence about the failures that `layout` survives, given `spare` owners per partition.
fn describe_zones(layout: &Layout, spare: usize) -> String {
    let zones = layout_zones(layout);
    let unzoned = layout.layout_nodes().len() - zones.len();
    let names: BTreeSet<&str> = zones.values().copied().collect();
    let mut spare_zones = spare.min(names.len());
    let mut needed = BTreeSet::new();
    for partition in layout.partitions() {
        let owners = owners_by_zone(layout.owners(partition), &zones);
        needed.extend(owners.iter().filter(|(_, owners)| **owners > spare).map(|(zone, _)| *zone));
        let mut owners: Vec<usize> = owners.into_values().collect();
        owners.sort_unstable();
        // The zones with the most owners are the worst to lose.
        let is_survived = |lost: &usize| owners.iter().rev().take(*lost).sum::<usize>() <= spare;
        spare_zones = (1..=spare_zones).take_while(is_survived).count();
    }
    let list = |names: &BTreeSet<&str>, separator: &str| {
        let shown: Vec<_> = names.iter().copied().take(ZONE_NAMES_MAX).collect();
        shown.join(separator) + if shown.len() < names.len() { ", ..." } else { "" }
    };
    let optional = &names - &needed;
    let text = match names.first() {
        None => return "; no zones are set".to_owned(),
        Some(zone) if names.len() == 1 && unzoned == 0 => format!(", but not of zone {zone}, which has all nodes"),
        Some(_) if needed.is_empty() => format!(" or any {} ({})", plural(spare_zones, "zone"), list(&names, ", ")),
        Some(_) if optional.is_empty() => format!(", but not of zone {}", list(&needed, " or ")),
        Some(_) => format!(" or of zone {}, but not of zone {}", list(&optional, " or "), list(&needed, " or ")),
    };
    if unzoned == 0 { text } else { format!("{text}; no zone is set for {}", plural(unzoned, "node")) }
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
