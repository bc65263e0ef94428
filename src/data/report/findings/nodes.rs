//! Findings about single nodes and the links between them.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::types::{NodeId, plural};
use quorate_protocol::wire::{ChunkUsage, NodeComponent, NodeFault, NodeStatus, PeerStatus};

use super::{CONNECT_GRACE, Finding, FindingKind, Observation, Severity, StopRemedy};
use crate::member_report::ALIVE_TO_PEERS;
use crate::member_status::{MemberStatus, full_chunk_dir};
use crate::units;

/// The time without a finished read or write from which a chunk directory is reported. Its node then stops writing.
const CHUNK_STALL_MIN: Duration = Duration::from_secs(5);
/// The time for which an I/O error in a chunk directory is reported.
const CHUNK_ERROR_AGE_MAX: Duration = Duration::from_mins(10);
/// The offset beyond which a clock is reported. It leaves time to act before [`HLC_AHEAD_MAX`] makes the node unready.
const CLOCK_SKEW_WARNING: Duration = Duration::from_mins(1);
/// The time for which a member must have been down before its removal is mentioned. It exceeds a reboot, a rollout and
/// the replacement of a disk.
const REMOVAL_ADVICE_AFTER: Duration = Duration::from_hours(1);
/// Maximum number of findings about the peers of one node. A network partition would cause one for each pair of nodes.
const PEER_FINDINGS_MAX: usize = 4;

/// This restart needs no stop check, because a node with an empty data directory is part of no quorum.
const SET_SEEDS: &str = "if it has lost its disk, set `seeds` in its configuration and restart it, so that it rejoins";
const AWAIT_REJOIN: &str = "if it has lost its disk, wait until it rejoins through its seeds; its /readyz says why not";
const ADD_AGAIN: &str = "otherwise `quorate cluster progress` prints the command that adds it again";
const COMPARE_MEMBERS: &str = "keep all data directories, and run `quorate status` with all members in the profile";
/// This restart needs no stop check either, because a node with other ring parameters has no link to a member.
const FORGED_SEED_REMEDIES: &[&str] =
    &["delete that seed from `seeds` on all nodes; then start only the rejoined node again, with its data directory \
     moved aside; keep the data of all others"];
const SHARD_PORT_REMEDIES: &[&str] = &[
    "unless a node has just started, open both UDP ports; `quorate status --verbose` lists all that must be reachable",
];

/// Returns the last resort for a member that has been down for a long time. Until then, there is none.
pub(crate) fn removal_advice(name: &str, down_for: Option<Duration>) -> Option<String> {
    down_for.filter(|time| *time >= REMOVAL_ADVICE_AFTER).map(|_| {
        format!(
            "only if it will never return, run `quorate cluster change --remove {name} --dead`; this cannot be undone"
        )
    })
}

pub(super) fn check(observation: &Observation<'_>, found: &mut Vec<Finding>) {
    let alive = observation.alive_to_peers();
    // A member whose link to the observer is broken cannot respond, but is not down if it is alive to the others.
    let own = observation.responding().find(|(_, status)| Some(status.node) == observation.observer);
    let cut_off = own.iter().flat_map(|(_, status)| &status.peers).filter(|peer| !peer.connected);
    let cut_off: BTreeSet<NodeId> = cut_off.map(|peer| peer.node).filter(|node| alive.contains(node)).collect();
    let down = observation.members.iter().filter(|member| observation.serving(member).is_none());
    let down: BTreeSet<NodeId> = down.filter_map(|member| member.node).filter(|node| !cut_off.contains(node)).collect();
    // The links of an unhealthy node time out, although the network works.
    let down = &down | &observation.unhealthy();
    let mut pairs = BTreeSet::new();
    let is_planned = |node: NodeId| observation.planned.is_some_and(|planned| planned.layout.nodes().contains(&node));
    for member in observation.members {
        let is_outsider = observation.is_outsider(member);
        let is_member = observation.cluster.is_some() && !is_outsider;
        let about_member = match (&member.status, observation.serving(member)) {
            _ if !is_member && member.node.is_some_and(is_planned) => Vec::new(),
            (Ok(status), _) if status.cluster.is_none() && !is_member => vec![waiting(observation, member, status)],
            _ if is_outsider => {
                let summary = format!("the profile lists {}, which is no longer a member's address", member.address);
                vec![Finding::new(FindingKind::StaleProfile, summary)]
            }
            (_, Some(status)) if status.health.is_unhealthy() => own_problems(status),
            (_, Some(status)) => [own_problems(status), peer_problems(status, &down, &mut pairs)].concat(),
            (Ok(status), None) => vec![not_serving(observation, member, status)],
            (Err(_), None) if member.node.is_some_and(|node| cut_off.contains(&node)) => Vec::new(),
            (Err(reason), None) => vec![not_responding(observation, member, reason, &alive)],
        };
        found.extend(about_member.into_iter().map(|finding| finding.about(member)));
    }
    if let Some((roster, _)) = observation.cluster {
        let listed: Vec<_> =
            roster.members().iter().filter(|member| observation.profile.contains(&member.address)).collect();
        // Another address may be a name for several members, or lead to one through a tunnel.
        if let [only] = listed[..]
            && observation.profile.len() == 1
            && roster.members().len() > 1
        {
            let summary = format!("the profile lists only {} of {} members", only.name, roster.members().len());
            found.push(Finding::new(FindingKind::StaleProfile, summary));
        }
    }
}

/// Describes a node that has no cluster, and is not known to be a member of one.
fn waiting(observation: &Observation<'_>, member: &MemberStatus, status: &NodeStatus) -> Finding {
    let summary = format!("{} ({}) has not joined a cluster", status.name, member.address);
    let mut finding = Finding::new(FindingKind::NodeWaiting, summary);
    if observation.cluster.is_none() {
        finding.remedies.insert(0, rejoin_advice(status).to_owned());
        // A second cluster would take the place of one that is only out of reach.
        let is_new = |member: &MemberStatus| member.status.as_ref().is_ok_and(|status| !status.health.has_seeds);
        finding.remedies.push(match observation.members.iter().all(is_new) {
            true => "only if there is no cluster yet, run `quorate cluster create NAME=ADDR ...`".to_owned(),
            false => "for the first start of a new cluster, follow src/docs/operate/install.md".to_owned(),
        });
    }
    finding
}

const fn rejoin_advice(status: &NodeStatus) -> &'static str {
    if status.health.has_seeds { AWAIT_REJOIN } else { SET_SEEDS }
}

/// Describes a member that responds, but with an empty data directory or with other ring parameters.
fn not_serving(observation: &Observation<'_>, member: &MemberStatus, status: &NodeStatus) -> Finding {
    let finding = |problem: &str, remedies: &[&str]| {
        let summary = format!("{} ({}) {problem}", member.label(), member.address);
        Finding::new(FindingKind::NodeDown, summary).with_remedies(remedies)
    };
    if status.cluster.is_none() {
        return finding("has an empty data directory", &[rejoin_advice(status), ADD_AGAIN]);
    }
    let report = observation.reports.get(&status.node);
    if let Some(seed) = report.and_then(|report| report.rejoin_source) {
        let row = observation.members.iter().find(|other| other.node == Some(seed));
        let seed = row.map_or_else(|| format!("node {seed}"), |row| format!("{} ({})", row.label(), row.address));
        let problem = format!("has rejoined through {seed}, whose ring parameters are forged or of another cluster");
        return finding(&problem, FORGED_SEED_REMEDIES);
    }
    if report.zip(observation.cluster).is_some_and(|(report, (_, ours))| report.has_conflicting_parameters(ours.layout))
    {
        return finding("has another partition count, so that of one side is forged", &[COMPARE_MEMBERS]);
    }
    finding("belongs to another cluster", &["check that it was started with the right data directory", ADD_AGAIN])
}

fn not_responding(
    observation: &Observation<'_>,
    member: &MemberStatus,
    reason: &str,
    alive: &BTreeSet<NodeId>,
) -> Finding {
    let name = member.label();
    let subject = format!("{name} ({}) is not responding", member.address);
    if member.node.is_some_and(|node| alive.contains(&node)) {
        return Finding::new(FindingKind::NodeDown, format!("{subject}: {reason}; {name} {ALIVE_TO_PEERS}"));
    }
    let down_for = member.down_for(observation.members);
    let since = down_for.map_or_default(|time| format!(" (down for {})", units::age(time)));
    // A peer may know more than the observer, such as that the member's certificate is refused.
    let witness = observation.responding().find_map(|(_, status)| {
        let peer = status.peers.iter().find(|peer| Some(peer.node) == member.node && !peer.connected)?;
        Some((status, peer))
    });
    // Errors that differ only in their time limits say the same.
    let words = |error: &str| error.replace(|c: char| c.is_ascii_digit(), "");
    let witness = witness.filter(|(_, peer)| peer.error.as_deref().is_some_and(|error| words(error) != words(reason)));
    let witness = witness.map_or_default(|(status, peer)| format!("; {}", cannot_reach(status, peer)));
    let finding = Finding::new(FindingKind::NodeDown, format!("{subject}{since}: {reason}{witness}"));
    match member.node.zip(removal_advice(&name, down_for)) {
        Some((node, removal)) => finding.with_stop(node, removal),
        None => finding,
    }
}

fn cannot_reach(status: &NodeStatus, peer: &PeerStatus) -> String {
    let reason = peer.error.as_deref().unwrap_or("not connected yet");
    match status.health.failed_shard_links.contains(&peer.node) {
        // The control address works, and the reason names the one that does not.
        true => format!("{} cannot reach {}: {reason}", status.name, peer.name),
        false => format!("{} cannot reach {} ({}): {reason}", status.name, peer.name, peer.address),
    }
}

/// Returns the problems that a member has with its peers, except those that are `down` and so have their own finding.
/// `pairs` has the pairs of nodes that are already reported, because both ends usually see the same problem.
fn peer_problems(status: &NodeStatus, down: &BTreeSet<NodeId>, pairs: &mut BTreeSet<[NodeId; 2]>) -> Vec<Finding> {
    let name = &status.name;
    let problems = status.peers.iter().filter(|peer| !down.contains(&peer.node)).filter_map(|peer| {
        let PeerStatus { name: other, address, liveness, .. } = peer;
        if !peer.connected && status.health.failed_shard_links.contains(&peer.node) {
            // The two directions use different ports, so each is reported.
            let finding = Finding::new(FindingKind::LinkDown, cannot_reach(status, peer));
            let restart = format!("or set `shards` on {other} to the number of its open shard ports, and restart it");
            return Some(finding.with_remedies(SHARD_PORT_REMEDIES).with_stop(peer.node, restart));
        }
        let finding = if !peer.connected {
            Finding::new(FindingKind::LinkDown, cannot_reach(status, peer))
        } else if matches!(liveness.as_str(), "" | "alive") {
            let difference = peer.error.as_ref()?;
            Finding::new(
                FindingKind::MetadataMismatch,
                format!("{name} disagrees with {other} ({address}): {difference}"),
            )
        } else {
            // The failure detector can consider a peer suspect or unreachable while its connection is still open.
            Finding::new(FindingKind::LinkDown, format!("{name} reports {other} ({address}) as {liveness}"))
        };
        pairs.insert([status.node.min(peer.node), status.node.max(peer.node)]).then_some(finding)
    });
    problems.take(PEER_FINDINGS_MAX).collect()
}

fn fault_finding(name: &str, fault: &NodeFault) -> Finding {
    let summary = format!("on {name}, {} for {}", fault.description, units::age(fault.duration));
    match fault.component {
        NodeComponent::DataDisk => Finding::new(FindingKind::NodeUnhealthy, summary),
        NodeComponent::Descriptors => Finding::new(FindingKind::NodeUnhealthy, summary).with_remedies(&[
            "raise the limit with `prlimit --pid PID --nofile=N`, and check `sysctl fs.file-nr`; it needs no restart",
        ]),
        NodeComponent::Threads => Finding::new(FindingKind::NodeUnhealthy, summary)
            .with_remedies(&["check the host's CPU and memory; if the stall lasts, the node's supervisor restarts it"]),
        NodeComponent::Compactions => Finding::new(FindingKind::WriteStall, summary),
        NodeComponent::ChunkDisk => {
            Finding { severity: Severity::Critical, ..Finding::new(FindingKind::ChunkDirFailing, summary) }
        }
        NodeComponent::DatabaseReads => {
            Finding::new(FindingKind::DatabaseReadErrors, format!("the data disk of {name} has had recent read errors"))
        }
    }
}

fn chunk_disk_problem(chunks: &ChunkUsage) -> Option<String> {
    if chunks.stalled_for >= CHUNK_STALL_MIN {
        return Some(format!("has not responded for {}", units::age(chunks.stalled_for)));
    }
    let age = chunks.last_error_age.filter(|age| *age < CHUNK_ERROR_AGE_MAX)?;
    Some(format!("had an I/O error or a corrupt file {} ago", units::age(age)))
}

/// Returns the problems that a member reports about itself.
pub(super) fn own_problems(status: &NodeStatus) -> Vec<Finding> {
    let name = &status.name;
    let mut found: Vec<_> = status.health.faults.iter().map(|fault| fault_finding(name, fault)).collect();
    found.extend(data_problems(status));
    found.extend(clock_skew(status));
    let has_fault = |component| status.health.faults.iter().any(|fault| fault.component == component);
    // Without descriptors, every file appears to be unreadable.
    let can_open_files = !has_fault(NodeComponent::Descriptors);
    let mut add = |kind, summary: String| found.push(Finding::new(kind, summary));
    for error in &status.resolve_errors {
        add(FindingKind::ResolveFailure, format!("{name} {error}"));
    }
    if !matches!(&*status.disk_level, "" | "normal") {
        let free = units::bytes(status.disk_free);
        let reserve = units::bytes(status.disk_reserve);
        add(FindingKind::DiskFull, format!("the disk of {name} is nearly full ({free} free, {reserve} reserved)"));
    }
    if let Some(chunks) = full_chunk_dir(status) {
        let space = format!("{} free, {} reserved", units::bytes(chunks.free), units::bytes(chunks.reserve));
        let inodes = chunks.inodes.map(|inodes| format!("; {} inodes free, {} reserved", inodes.free, inodes.reserve));
        let inodes = inodes.unwrap_or_default();
        add(FindingKind::ChunkDirFull, format!("the chunk directory of {name} is nearly full ({space}{inodes})"));
    }
    if let Some(problem) = status.health.chunks.as_ref().and_then(chunk_disk_problem)
        && can_open_files
        && !has_fault(NodeComponent::ChunkDisk)
    {
        add(FindingKind::ChunkDirFailing, format!("the chunk directory of {name} {problem}"));
    }
    // A node that has just been added is admitted once it has connected.
    let is_new = status.health.member_for.is_some_and(|time| time < CONNECT_GRACE);
    if !is_new && status.purge.as_ref().is_some_and(|purge| !purge.admitted) {
        add(FindingKind::NodeNotAdmitted, format!("{name} has an empty, restored or outdated data directory"));
    }
    if status.health.has_stale_seeds {
        add(FindingKind::StaleSeeds, format!("no seed of {name} is the address of another member"));
    }
    if status.s3_plain_http {
        add(FindingKind::S3WithoutTls, format!("{name} serves the S3 API to other hosts without TLS"));
    }
    if status.health.dynamodb_plain_http {
        add(FindingKind::DynamoDbWithoutTls, format!("{name} serves the DynamoDB API to other hosts without TLS"));
    }
    if status.unverified {
        add(FindingKind::NodeUnverified, format!("{name} may be missing acknowledged writes"));
    }
    if let Some(derived) = status.health.derived_shards.filter(|derived| *derived > status.shards) {
        let first = status.settings.control_port;
        let shards = plural(status.shards, "shard");
        let ports = format!("UDP ports {first} to {}", first.saturating_add(derived));
        let summary =
            format!("{name} has {shards}, but after a disk replacement it would have {derived} and need {ports}");
        add(FindingKind::ShardCountNotSet, summary);
    }
    if status.health.certificate_reload_failing && can_open_files {
        add(FindingKind::CertificateReloadFailing, format!("{name} cannot reload its certificate files"));
    }
    found
}

fn clock_skew(status: &NodeStatus) -> Option<Finding> {
    let skew = Duration::from_millis(status.clock_skew_ms.unsigned_abs());
    if skew <= CLOCK_SKEW_WARNING {
        return None;
    }
    let direction = if status.clock_skew_ms > 0 { "ahead of" } else { "behind" };
    let summary = format!("the clock of {} is {} {direction} most members", status.name, units::age(skew));
    let severity = if skew > HLC_AHEAD_MAX { Severity::Critical } else { Severity::Warning };
    Some(Finding { severity, ..Finding::new(FindingKind::ClockSkew, summary) })
}

/// Returns the findings about the corrupt and lost data of a member.
fn data_problems(status: &NodeStatus) -> Vec<Finding> {
    let name = &status.name;
    let replicas = &status.health.replicas;
    let mut found = Vec::new();
    if !replicas.corrupt_partitions.is_empty() {
        let partitions = plural(replicas.corrupt_partitions.len(), "partition");
        let summary = format!("{name} has corrupt or unreadable data in {partitions}");
        found.push(Finding::new(FindingKind::DatabaseCorrupt, summary));
    } else if status.health.corrupt_column_families > 0 {
        found.push(Finding::new(FindingKind::DatabaseCorrupt, format!("the database of {name} has corrupt files")));
    }
    if replicas.has_lost_items() {
        let named = plural(replicas.lost_items, "item");
        let unnamed = format!("unnamed items in {}", plural(replicas.lost_partitions.len(), "partition"));
        let items = match (replicas.lost_items, replicas.lost_partitions.len()) {
            (_, 0) => named,
            (0, _) => unnamed,
            _ => format!("{named} and {unnamed}"),
        };
        let summary = format!("{name} cannot read {items}, and too few other copies remain for a repair");
        found.push(Finding::new(FindingKind::DataLoss, summary));
    }
    if status.majority_loss_partitions > 0 {
        let partitions = plural(status.majority_loss_partitions, "partition");
        let summary = format!("{name} and other owners have lost data, a majority in {partitions}");
        let text = format!("if the original disk of {name} still exists, stop the node and put that disk back");
        let stop = Some(StopRemedy { node: status.node, position: 0, text });
        found.push(Finding { stop, ..Finding::new(FindingKind::MajorityLoss, summary) });
    }
    found
}
