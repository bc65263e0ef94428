//! The cluster page: the findings of `quorate status`, the ring and the figures of `quorate cluster progress`.

use std::time::Duration;

use quorate_protocol::types::plural;
use quorate_protocol::wire::NodeStatus;
use quorate_report::cell::{TableCell, TextStyle};
use quorate_report::findings::{FindingKind, Severity, backup_finding};
use quorate_report::member_status::{COLUMNS, MemberStatus, member_row};
use quorate_report::progress::ChangeProgress;
use quorate_report::status_lines::{format_line, horizon_line, last_backups, waiting_fixes_line};
use quorate_report::units;

use super::page::{Cell, Element, Page, Panel, Tile};
use super::ring::{Ring, node_cell};
use super::snapshot::Snapshot;
use super::{activity, capacity};

pub(super) fn page(snapshot: &Snapshot) -> Page {
    let Some((view, metadata)) = &snapshot.cluster else {
        return Page::new("Cluster", "Waiting for a cluster", "", &[findings(snapshot)]);
    };
    let progress = ChangeProgress::new(metadata, &snapshot.reports);
    // Without a layout change, a partition is unsettled only because none of its owners responds.
    let is_rebalancing = !progress.is_done() && (metadata.previous_layout().is_some() || progress.copies > 0);
    let mut moves = Vec::new();
    if is_rebalancing {
        moves.push(Element::Progress(progress.moved(), progress.copies.max(1)));
        moves.push(Element::finding(TextStyle::Bold, &progress.summary(metadata, None)));
        let lines = [progress.move_lines(metadata), progress.member_lines(metadata)].concat();
        moves.extend(lines.iter().map(|line| Element::note(line)));
    }
    let rows = snapshot.members.iter().filter_map(|member| {
        let mut row = Cell::row(member_row(member, &snapshot.members));
        row[0] = node_cell(&view.roster, member.node?);
        row[2] = row[2].clone().with_class("badge");
        Some(row)
    });
    let mut nodes = vec![Element::table(&COLUMNS, rows)];
    let lines = [format_line, waiting_fixes_line, horizon_line].into_iter().filter_map(|line| line(&snapshot.members));
    nodes.extend(lines.map(|(_, text)| Element::note(&text)));
    let panels = [
        findings(snapshot),
        Panel::new("", vec![Element::Tiles(tiles(snapshot))]).with_class("bare"),
        activity::panel(&snapshot.members, &snapshot.activity),
        Panel::new("Ring", vec![Element::Ring(Ring::new(metadata.layout(), &view.roster, &progress))])
            .with_class("side"),
        Panel::new("Nodes", nodes).with_class("primary"),
        Panel::new(if metadata.layout().is_automatic() { "Healing" } else { "Rebalancing" }, moves)
            .with_class("primary moves"),
    ];
    let replicas = view.layout.parameters().replicas;
    let r = view.read_quorum;
    let w = view.write_quorum;
    let subtitle = format!("{}, r={r} w={w}, layout {}", plural(replicas, "replica"), view.layout.id());
    Page::new("Cluster", "Cluster", &subtitle, &panels).with_verdict(verdict(snapshot))
}

/// Sums up the findings, not all of which may fit on the first screen.
fn verdict(snapshot: &Snapshot) -> TableCell {
    let count = |severity| snapshot.findings().iter().filter(|finding| finding.severity == severity).count();
    let critical = plural(count(Severity::Critical), "critical finding");
    let warnings = plural(count(Severity::Warning), "warning");
    match (count(Severity::Critical), count(Severity::Warning)) {
        (0, 0) => TableCell::styled("Healthy", TextStyle::Good),
        (0, _) => TableCell::styled(warnings, TextStyle::Warn),
        (_, 0) => TableCell::styled(critical, TextStyle::Bad),
        (_, _) => TableCell::styled(format!("{critical}, {warnings}"), TextStyle::Bad),
    }
}

fn findings(snapshot: &Snapshot) -> Panel {
    let mut elements = Element::findings(snapshot.findings());
    if snapshot.findings().iter().all(|finding| finding.severity == Severity::Info) {
        elements.insert(0, Element::finding(TextStyle::Good, "Every node responds, and none reports a problem."));
    }
    Panel::new("", elements).with_class("bare findings")
}

fn tiles(snapshot: &Snapshot) -> Vec<Tile> {
    let members = &snapshot.members;
    let statuses: Vec<_> = members.iter().filter_map(|member| member.status.as_ref().ok()).collect();
    let sum = |field: fn(&NodeStatus) -> u64| statuses.iter().copied().map(field).fold(0, u64::saturating_add);
    let hints = sum(|status| status.hints.saturating_add(status.key_hints));
    let stored = units::bytes(sum(|status| status.stored_bytes));
    let [disks, fullest] = capacity::tiles(members, &snapshot.activity);
    vec![
        nodes_tile(members),
        disks,
        fullest,
        Tile::new("Stored", Cell::new(stored), &format!("{} waiting", plural(hints, "hint"))),
        backup_tile(members),
    ]
}

/// Counts the members that respond. Names the others, or their zone if they are all of it, and the longest outage.
fn nodes_tile(members: &[MemberStatus]) -> Tile {
    let down: Vec<_> = members.iter().filter(|member| member.status.is_err()).collect();
    let count = format!("{} of {}", members.len() - down.len(), members.len());
    let Some(first) = down.first() else {
        return Tile::new("Nodes", TableCell::styled(count, TextStyle::Good), "responding");
    };
    let is_zone = members.iter().all(|member| (member.zone == first.zone) == member.status.is_err());
    let names = match is_zone && down.len() > 1 && !first.zone.is_empty() {
        true => format!("zone {}", first.zone),
        false => activity::name_list(&down.iter().map(|member| member.label()).collect::<Vec<_>>()),
    };
    let detail = match down.iter().filter_map(|member| member.down_for(members)).max().map(units::age) {
        Some(time) if down.len() > 1 => format!("{names} down for up to {time}"),
        Some(time) => format!("{names} down for {time}"),
        None => format!("{names} not responding"),
    };
    Tile::new("Nodes", TableCell::styled(count, TextStyle::Bad), &detail)
}

/// Shows the repository whose last backup is the newest, and counts the others that are late.
fn backup_tile(members: &[MemberStatus]) -> Tile {
    const NAME: &str = "Last verified backup";
    let Some(backups) = last_backups(members) else { return Tile::new(NAME, Cell::new("unknown"), "not read yet") };
    let Some(newest) = backups.first() else { return Tile::new(NAME, Cell::new("none"), "see quorate backup --help") };
    if let corrupt @ 1.. = backups.iter().filter(|backup| backup.corrupt).count() {
        let detail = format!("in {corrupt} of {}", plural(backups.len(), "repository"));
        return Tile::new(NAME, TableCell::styled("corrupt", TextStyle::Bad), &detail);
    }
    let findings = backups.iter().filter_map(|backup| backup_finding(backup, members));
    let late = findings.filter(|finding| finding.kind == FindingKind::BackupStale).count();
    let (style, detail) = match (late, newest.flaws()) {
        (0, None) => (TextStyle::Good, format!("in {}", newest.repository)),
        (0, Some(flaws)) => (TextStyle::Warn, format!("{flaws}, in {}", newest.repository)),
        _ => (TextStyle::Warn, format!("{late} of {} overdue; see quorate status", backups.len())),
    };
    Tile::new(
        NAME,
        TableCell::styled(format!("{} old", units::age(Duration::from_millis(newest.age_ms))), style),
        &detail,
    )
}

#[cfg(test)]
mod tests {
    use quorate_protocol::ring::{ClusterMetadata, Layout, Member, RingParameters, Roster};
    use quorate_protocol::types::{ClusterId, NodeId};
    use quorate_protocol::view::View;
    use quorate_protocol::wire::{ClusterSpec, CopyRole, NodeMoves, PartitionCopy};
    use quorate_report::member_report::MemberReport;
    use quorate_report::test_util::{member, status};

    use super::*;
    use crate::console::node;
    use crate::console::page::Document;

    /// The worst case: seven replicas, all of which are being copied.
    #[test]
    fn pages_of_4096_moving_partitions_are_under_500_kib() {
        let listed = |n: u16| Member {
            id: NodeId::new(n.into()),
            name: format!("n{n}"),
            zone: String::new(),
            weight: 1,
            address: ([127, 0, 0, 1], n).into(),
        };
        let roster = Roster::new((1..=8).map(listed).collect()).unwrap();
        let parameters = RingParameters { partitions: 4_096, replicas: 7, hash_seed: 1 };
        let layout = Layout::initial(&roster, parameters).unwrap();
        let mut snapshot = Snapshot::default();
        for n in 1..=8 {
            let id = NodeId::new(n);
            let copies = layout.owned_by(id).map(|partition| PartitionCopy {
                partition,
                bytes: 1,
                role: CopyRole::Learner,
                unverified: false,
                is_moving: true,
                waits_for: vec![id],
            });
            let moves = Some(NodeMoves { layout: layout.id(), copies: copies.collect() });
            snapshot.reports.insert(
                id,
                MemberReport { status: Some(status()), moves, parameters: Some(parameters), rejoin_source: None },
            );
            snapshot.details.entry(id).or_default();
            snapshot.members.push(member(n, Ok(status())));
        }
        let metadata = ClusterMetadata::initial(&roster, layout.clone()).unwrap();
        let spec = ClusterSpec::initial(ClusterId::new(1), roster, parameters, [0; 16]).unwrap();
        snapshot.cluster = Some((View::from_layout(NodeId::new(1), &spec, layout, (4, 4)).into(), metadata.into()));
        for (page, needle) in [(page(&snapshot), "0 of 28672"), (node::page(&snapshot, "n1").unwrap(), "learner")] {
            let [node, user, time] = ["n1", "", ""].map(str::to_owned);
            let html = Document { page, node, user, has_session: false, time }.to_string();
            assert!(html.contains(needle) && html.len() < 500 * 1024, "{needle}: {} bytes", html.len());
        }
    }
}
