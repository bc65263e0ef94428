//! Renders the plan of a cluster change, without contacting any node.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use anyhow::ensure;
use quorate_pki::Credentials;
use quorate_protocol::ring::{ClusterMetadata, Layout};
use quorate_protocol::types::{NodeId, PartitionId, plural};
use quorate_protocol::wire::{ChunkUsage, CopyRole, NodeStatus};
use quorate_report::findings::{Observation, findings};
use quorate_report::member_report::MemberReport;

use super::super::output::Colors;
use super::super::status::{expires_in, findings_text};
use super::super::text_table::{TableCell, TableColumn, TextTable};
use super::super::{output, units};
use super::data_loss;
use super::label::{label_of, labels_of};

const COLUMNS: [TableColumn; 6] = [
    TableColumn::text("NODE", 0),
    TableColumn::number("WEIGHT", 4),
    TableColumn::number("PARTITIONS", 0),
    TableColumn::number("INCOMING", 1),
    TableColumn::number("OUTGOING", 2),
    TableColumn::text("DISK AFTER", 3),
];

/// The assumed transfer rate of a serving node in bytes per second, used to estimate the duration of a rebalance.
/// `cluster progress --watch` measures the actual rate.
const ESTIMATED_TRANSFER_RATE: u64 = 20 << 20;

/// The effect of a planned rebalance on one node's partition count and stored bytes.
struct NodeImpact {
    before: usize,
    after: usize,
    incoming: usize,
    bytes: u64,
    incoming_bytes: u64,
}

impl NodeImpact {
    fn new(node: NodeId, current: &Layout, next: &Layout, sizes: &BTreeMap<PartitionId, u64>) -> Self {
        let size = |partition: &PartitionId| sizes.get(partition).copied().unwrap_or_default();
        let owned: Vec<PartitionId> = next.owned_by(node).collect();
        let new: Vec<PartitionId> = owned.iter().copied().filter(|at| !current.is_owner(*at, node)).collect();
        Self {
            before: current.owned_by(node).count(),
            after: owned.len(),
            incoming: new.len(),
            bytes: owned.iter().map(size).sum(),
            incoming_bytes: new.iter().map(size).sum(),
        }
    }
}

/// Describes the partition moves that a membership change would cause, using the sizes that members reported. Fails if
/// a node lacks the disk space.
pub(super) fn render_plan(
    current: &ClusterMetadata,
    next: &ClusterMetadata,
    reports: &BTreeMap<NodeId, MemberReport>,
    findings: &str,
) -> anyhow::Result<String> {
    let mut members = next.roster().members().to_vec();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    let mut sizes: BTreeMap<PartitionId, u64> = BTreeMap::new();
    for copy in reports.values().filter_map(|reports| reports.moves.as_ref()).flat_map(|moves| &moves.copies) {
        let size = sizes.entry(copy.partition).or_default();
        *size = copy.bytes.max(*size);
    }
    let before = current.layout();
    let after = next.layout();
    let mut rows = Vec::new();
    let mut moved = 0;
    let mut moved_bytes = 0;
    let mut max_bytes = 0;
    for member in &members {
        let impact = NodeImpact::new(member.id, before, after, &sizes);
        let status = reports.get(&member.id).and_then(|reports| reports.status.as_ref());
        if let Some(status) = status {
            check_disk_space(&member.name, status, impact.incoming_bytes, chunk_part(impact.incoming_bytes, reports))?;
        }
        moved += impact.incoming;
        moved_bytes += impact.incoming_bytes;
        max_bytes = max_bytes.max(impact.incoming_bytes);
        let label = match current.registry().member(member.id) {
            None => format!("{} (new)", member.name),
            Some(_) if after.leaving().contains(&member.id) => format!("{} (leaving)", member.name),
            Some(_) if after.is_out(member.id) => format!("{} (out)", member.name),
            Some(_) => member.name.clone(),
        };
        let outgoing = impact.before + impact.incoming - impact.after;
        let number = |count: usize| if count == 0 { TableCell::none() } else { TableCell::new(count.to_string()) };
        let free = status.map(|status| format!(" used of {}", units::bytes(capacity(status))));
        rows.push(vec![
            TableCell::new(label),
            TableCell::new(member.weight.to_string()),
            TableCell::new(format!("{} -> {}", impact.before, impact.after)),
            number(impact.incoming),
            number(outgoing),
            TableCell::new(units::bytes(impact.bytes) + &free.unwrap_or_default()),
        ]);
    }
    let (lines, _) = TextTable::new(&COLUMNS, rows).render(output::terminal_width(), Colors::for_stdout());
    let mut text = format!("layout {} -> {}\n{}\n", before.id(), after.id(), lines.join("\n"));
    let time = Duration::from_secs(max_bytes / ESTIMATED_TRANSFER_RATE + 1);
    writeln!(
        text,
        "replicas to move: {moved} of {} ({}), about {} at {}/s per node",
        after.parameters().partitions as usize * after.replica_set_size(),
        units::bytes(moved_bytes),
        units::age(time),
        units::bytes(ESTIMATED_TRANSFER_RATE)
    )?;
    writeln!(text, "{}", verified_copies(before, next, reports))?;
    if before.parameters() != after.parameters() {
        let [old, new] = [before, after].map(|layout| layout.parameters().replicas);
        let [spare_before, spare_after] = [before, after].map(|layout| (layout.replica_set_size() - 1) / 2);
        writeln!(text, "replication factor: {old} -> {new}; node failures survived: {spare_before} -> {spare_after}")?;
    }
    // The warnings come last, next to the request for confirmation.
    text.push_str(findings);
    text.push_str(&warnings(current, next, reports));
    Ok(text)
}

/// Describes how many intact replicas the partitions have, for the preview of a membership change. A replica does not
/// count if it may have lost writes, or if its node is unresponsive or declared dead.
fn verified_copies(layout: &Layout, next: &ClusterMetadata, reports: &BTreeMap<NodeId, MemberReport>) -> String {
    let count = |partition| {
        let alive = reports
            .iter()
            .filter(|(node, report)| next.registry().removal(**node).is_none() && report.is_same_cluster(layout));
        alive
            .filter_map(|(_, report)| report.copy(partition))
            .filter(|copy| copy.role == CopyRole::Owner && !copy.unverified)
            .count()
    };
    let replicas = layout.replica_set_size();
    let short: Vec<usize> = layout.partitions().map(count).filter(|count| *count < replicas).collect();
    match short.iter().min() {
        None => format!("verified replicas: {replicas} of {replicas} in every partition"),
        Some(fewest) => {
            let partitions = plural(short.len(), "partition");
            format!("verified replicas: fewer than {replicas} in {partitions} (minimum {fewest})")
        }
    }
}

/// Returns the current names of the members that a change declares dead.
pub(super) fn newly_dead(current: &ClusterMetadata, next: &ClusterMetadata) -> Vec<String> {
    let dead = data_loss::dead_members(next.registry()).filter(|(node, _)| current.registry().removal(*node).is_none());
    dead.map(|(node, _)| label_of(current.registry(), node)).collect()
}

/// Formats the findings of the planned layout, together with those of the nodes as they are now.
pub(super) fn render_findings(observation: Observation<'_>, credentials: &Credentials) -> String {
    let found = findings(&Observation { own_certificate_expires_in: Some(expires_in(credentials)), ..observation });
    findings_text(&found, output::terminal_width(), Colors::for_stdout())
}

/// Returns the warnings about the change itself, such as that it cannot be undone.
fn warnings(current: &ClusterMetadata, next: &ClusterMetadata, reports: &BTreeMap<NodeId, MemberReport>) -> String {
    let mut text = String::new();
    let mut add = |line: String| text.extend([line, "\n".to_owned()]);
    for (node, _) in
        reports.iter().filter(|(node, report)| report.moves.is_none() && next.registry().removal(**node).is_none())
    {
        add(format!(
            "warning: {} is not responding, so its replicas and disk space were not checked",
            label_of(next.registry(), *node)
        ));
    }
    let [old, new] = [current, next].map(|metadata| metadata.layout().parameters().replicas);
    let majority = old / 2 + 1;
    if new / 2 >= majority {
        add(format!(
            "warning: an application's explicit r={majority}&w={majority} no longer overlaps, and strict tables refuse \
             it; first remove such quorums, since the defaults follow by themselves"
        ));
    } else if new < old {
        add(format!("warning: requests with an explicit r or w above {new} will be refused"));
    }
    let can_heal = |layout: &Layout| (3..layout.nodes().len()).contains(&layout.parameters().replicas.into());
    if can_heal(current.layout()) && !can_heal(next.layout()) {
        add("warning: a dead node's copies will not be rebuilt; that needs 3 or more replicas and a spare node"
            .to_owned());
    }
    for name in newly_dead(current, next) {
        add(format!("warning: {name} will be declared dead and permanently removed; this cannot be undone"));
    }
    let was_member = |node: &NodeId| current.registry().removal(*node).is_none();
    for (node, _) in data_loss::dead_members(next.registry()).filter(|(node, _)| was_member(node)) {
        // Only the member itself can report what it stores.
        let Some(status) = reports.get(&node).and_then(|reports| reports.status.as_ref()) else { continue };
        add(format!(
            "warning: {} is still responding and stores {} and {}; omit --dead to drain it first",
            label_of(next.registry(), node),
            plural(status.partitions, "partition"),
            plural(status.hints, "hint")
        ));
    }
    let was_accepted = |node: &NodeId| current.registry().removal(*node).is_some_and(|removal| removal.accept_loss);
    let accepted =
        data_loss::dead_members(next.registry()).filter(|(node, removal)| removal.accept_loss && !was_accepted(node));
    let accepted: Vec<NodeId> = accepted.map(|(node, _)| node).collect();
    if !accepted.is_empty() {
        add(format!(
            "warning: this accepts the loss of writes that were stored only on {}",
            labels_of(next.registry(), accepted)
        ));
    }
    text
}

/// Returns the usage of a node's chunk directory, if it has a file system of its own.
fn separate_chunk_dir(status: &NodeStatus) -> Option<&ChunkUsage> {
    status.health.chunks.as_ref().filter(|chunks| chunks.separate_file_system.is_some())
}

/// Returns the size of a node's items and the free space of its file systems.
fn capacity(status: &NodeStatus) -> u64 {
    let free = status.disk_free.saturating_add(separate_chunk_dir(status).map_or(0, |chunks| chunks.free));
    free.saturating_add(status.stored_bytes)
}

/// Estimates the part of `bytes` that is in chunk files, from their share of all stored data.
fn chunk_part(bytes: u64, reports: &BTreeMap<NodeId, MemberReport>) -> u64 {
    let statuses = || reports.values().filter_map(|report| report.status.as_ref());
    let stored: u128 = statuses().map(|status| u128::from(status.stored_bytes)).sum();
    let chunks: u128 = statuses().flat_map(|status| &status.health.chunks).map(|chunks| u128::from(chunks.bytes)).sum();
    let part = u128::from(bytes).saturating_mul(chunks).checked_div(stored).unwrap_or(0);
    u64::try_from(part).map_or(bytes, |part| part.min(bytes))
}

/// Checks that a node has room for `bytes`, of which `chunk_bytes` are in chunk files.
fn check_disk_space(name: &str, status: &NodeStatus, bytes: u64, chunk_bytes: u64) -> anyhow::Result<()> {
    let available = status.disk_free.saturating_sub(status.disk_reserve);
    let demands = match separate_chunk_dir(status) {
        None => vec![("", available, bytes)],
        Some(chunks) => vec![
            ("", available, bytes - chunk_bytes),
            (" for chunk files", chunks.free.saturating_sub(chunks.reserve), chunk_bytes),
        ],
    };
    for (purpose, available, needed) in demands {
        ensure!(
            needed <= available,
            "not enough disk space on {name}{purpose}: {} available, {} needed; nothing was changed; give it a larger \
             disk or a smaller --weight",
            units::bytes(available),
            units::bytes(needed)
        );
    }
    Ok(())
}
