//! The status of a member, combining its own report with its peers' failure detectors.

use std::time::Duration;

use quorate_protocol::ring::Member;
use quorate_protocol::types::{HostPort, NodeId};
use quorate_protocol::wire::{ChunkUsage, NodeStatus};

use crate::cell::{TableCell, TableColumn, TextStyle};
use crate::units;

/// The time without a completed anti-entropy repair after which a node's status shows a warning. Replicas normally run
/// anti-entropy about every ten seconds, or every five minutes if they have a huge, busy key.
const REPAIR_AGE_WARNING: Duration = Duration::from_secs(10 * 60);
/// The time without a completed anti-entropy repair after which an alert in `grafana/alerts.yml` fires.
const REPAIR_AGE_CRITICAL: Duration = Duration::from_secs(6 * 3600);

/// The identity and reported status of a cluster member, or of a node that has not joined yet.
#[derive(Debug, Clone)]
pub struct MemberStatus {
    /// The node's name, if it is known.
    pub name: Option<String>,
    /// The node's ID, if it is known.
    pub node: Option<NodeId>,
    /// The address of the control port.
    pub address: HostPort,
    /// The failure zone, which may be empty.
    pub zone: String,
    /// The node's status report, or the error from requesting it.
    pub status: Result<NodeStatus, String>,
}

/// The gossip failure detector's verdict on a cluster member, ordered from worst to best: unreachable, suspect or
/// alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberLiveness {
    /// The suspicion has timed out.
    Unreachable,
    /// A probe has failed.
    Suspect,
    /// The member answers probes.
    Alive,
}

impl MemberLiveness {
    fn parse(name: &str) -> Option<Self> {
        match name {
            "unreachable" => Some(Self::Unreachable),
            "suspect" => Some(Self::Suspect),
            "alive" => Some(Self::Alive),
            _ => None,
        }
    }

    /// Returns the name of the verdict.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::Suspect => "suspect",
            Self::Alive => "alive",
        }
    }
}

impl MemberStatus {
    /// Creates the status of a node on the member list.
    #[must_use]
    pub fn of_member(member: &Member, status: Result<NodeStatus, String>) -> Self {
        let Member { id, name, zone, address, .. } = member.clone();
        Self { name: Some(name), node: Some(id), address, zone, status }
    }

    /// Creates the status of a node that is known only from its own report.
    #[must_use]
    pub fn of_reporter(status: NodeStatus, address: HostPort) -> Self {
        Self {
            name: Some(status.name.clone()),
            node: Some(status.node),
            address,
            zone: String::new(),
            status: Ok(status),
        }
    }

    /// Returns the time for which the failure detectors of the other nodes have not seen this member alive.
    #[must_use]
    pub fn down_for(&self, all: &[Self]) -> Option<Duration> {
        down_for(all.iter().filter_map(|other| other.status.as_ref().ok()), self.node?)
    }

    /// Returns the name, or `?` if it is unknown.
    #[must_use]
    pub fn label(&self) -> String {
        self.name.clone().unwrap_or_else(|| "?".to_owned())
    }

    /// Returns the most pessimistic verdict that the failure detector of any other node reports for this member, or
    /// `None` if no node reports one.
    ///
    /// Nodes that see fewer live peers than this member are ignored: an isolated node reports all as unreachable.
    #[must_use]
    pub fn liveness<'a>(&self, all: impl IntoIterator<Item = &'a Self>) -> Option<MemberLiveness> {
        let node = self.node?;
        let own = self.status.as_ref().map_or(0, live_peers);
        let others = all.into_iter().filter_map(|other| other.status.as_ref().ok());
        let peers = others.filter(|status| live_peers(status) >= own).flat_map(|status| &status.peers);
        peers.filter(|peer| peer.node == node).filter_map(|peer| MemberLiveness::parse(&peer.liveness)).min()
    }

    /// Formats a member's condition for the STATE column of the status table, such as `alive, disk full`.
    #[must_use]
    pub fn state<'a>(&self, all: impl IntoIterator<Item = &'a Self> + Clone) -> TableCell {
        let peer_view = self.liveness(all.clone());
        let Ok(status) = &self.status else {
            return match peer_view {
                // Its peers still reach the member, which suggests a fault between it and this client.
                Some(liveness @ (MemberLiveness::Alive | MemberLiveness::Suspect)) => {
                    TableCell::styled(format!("no response ({} to peers)", liveness.as_str()), TextStyle::Bad)
                }
                Some(MemberLiveness::Unreachable) => TableCell::styled("unreachable", TextStyle::Bad),
                None => TableCell::styled("no response", TextStyle::Bad),
            };
        };
        if status.cluster.is_none() {
            return TableCell::styled("waiting", TextStyle::Warn);
        }
        let (mut text, mut style) = match peer_view {
            None | Some(MemberLiveness::Alive) => ("alive".to_owned(), TextStyle::Good),
            Some(MemberLiveness::Suspect) => ("suspect".to_owned(), TextStyle::Warn),
            Some(MemberLiveness::Unreachable) => {
                // If the network is split in halves, no side is the one that has failed.
                let mut others = all.into_iter().filter_map(|other| other.status.as_ref().ok());
                let is_outnumbered = others.any(|other| live_peers(other) > live_peers(status));
                ((if is_outnumbered { "unreachable" } else { "alive, cut off" }).to_owned(), TextStyle::Bad)
            }
        };
        let mut append = |suffix: &str, severity: TextStyle| {
            text = format!("{text}, {suffix}");
            style = if style == TextStyle::Bad { style } else { severity };
        };
        if status.health.is_unhealthy() {
            append("unhealthy", TextStyle::Bad);
        }
        if status.unverified {
            append("unverified", TextStyle::Warn);
        }
        if status.health.replicas.has_lost_items() {
            append("lost items", TextStyle::Bad);
        }
        if status.majority_loss_partitions > 0 {
            append("majority loss", TextStyle::Bad);
        }
        match &*status.disk_level {
            "" | "normal" => {}
            "reserve" => append("disk nearly full", TextStyle::Warn),
            _ => append("disk full", TextStyle::Bad),
        }
        if full_chunk_dir(status).is_some() {
            append("chunk directory full", TextStyle::Warn);
        }
        TableCell::styled(text, style)
    }

    /// Builds a table cell from the member's status report, or a placeholder if the member did not respond.
    #[must_use]
    pub fn status_cell(&self, cell: impl FnOnce(&NodeStatus) -> TableCell) -> TableCell {
        self.status.as_ref().map_or_else(|_| TableCell::none(), cell)
    }
}

fn live_peers(status: &NodeStatus) -> usize {
    status.peers.iter().filter(|peer| peer.liveness == "alive").count()
}

/// Returns the longest time for which any of the nodes has not seen `node` alive. It is a lower bound if all of them
/// have restarted since.
pub(crate) fn down_for<'a>(reports: impl Iterator<Item = &'a NodeStatus>, node: NodeId) -> Option<Duration> {
    let times = reports.flat_map(|status| &status.health.down_for);
    times.filter(|(peer, _)| *peer == node).map(|(_, time)| *time).max()
}

/// The columns of the status table. A narrow terminal drops the columns with the highest numbers first.
pub const COLUMNS: [TableColumn; 15] = [
    TableColumn::text("NODE", 0),
    TableColumn::text("ZONE", 4),
    TableColumn::text("STATE", 0),
    TableColumn::number("PARTITIONS", 3),
    TableColumn::number("STORED", 1),
    TableColumn::number("LIVE", 6),
    TableColumn::number("OBSOLETE", 3),
    TableColumn::number("HINTS", 2),
    TableColumn::number("REPAIR AGE", 1),
    TableColumn::number("UPTIME", 6),
    TableColumn::number("PEERS", 5),
    TableColumn::text("VERSION", 7),
    TableColumn::text("DURABILITY", 8),
    TableColumn::number("SHARDS", 9),
    TableColumn::text("ADDRESS", 10),
];

/// Formats a member's status with one cell for each of [`COLUMNS`].
#[must_use]
pub fn member_row(member: &MemberStatus, all: &[MemberStatus]) -> Vec<TableCell> {
    let zone = if member.zone.is_empty() { TableCell::none() } else { TableCell::new(member.zone.clone()) };
    let mut state = member.state(all);
    if let Some(time) = member.down_for(all).filter(|_| member.status.is_err()) {
        state.text = format!("{} for {}", state.text, units::age(time));
    }
    vec![
        TableCell::new(member.label()),
        zone,
        state,
        member.status_cell(|status| TableCell::new(format!("{}/{}", status.partitions, status.partitions_total))),
        member.status_cell(|status| TableCell::new(units::bytes(status.stored_bytes))),
        member.status_cell(|status| TableCell::new(units::bytes(status.live_bytes))),
        member.status_cell(|status| TableCell::new(units::bytes(status.obsolete_bytes))),
        member.status_cell(hints_cell),
        member.status_cell(repair_age_cell),
        member.status_cell(|status| TableCell::new(units::age(Duration::from_secs(status.uptime_s)))),
        member.status_cell(peers_cell),
        member.status_cell(|status| TableCell::new(status.version.clone())),
        member.status_cell(|status| TableCell::new(status.durability.clone())),
        member.status_cell(|status| TableCell::new(status.shards.to_string())),
        TableCell::new(member.address.to_string()),
    ]
}

/// Formats the status table's REPAIR AGE cell: the time since anti-entropy last brought all of a node's partitions in
/// sync with the other replicas.
#[must_use]
pub fn repair_age_cell(status: &NodeStatus) -> TableCell {
    let Some(age) = status.repair_age_ms.map(Duration::from_millis) else {
        return match status.unrepaired_partitions {
            0 => TableCell::none(),
            partitions => TableCell::styled(format!("{partitions} unrepaired"), TextStyle::Warn),
        };
    };
    let style = match age {
        age if age >= REPAIR_AGE_CRITICAL => TextStyle::Bad,
        age if age >= REPAIR_AGE_WARNING => TextStyle::Warn,
        _ => TextStyle::Good,
    };
    TableCell::styled(units::age(age), style)
}

/// Formats the status table's HINTS cell: the number and size of a node's hints, and the number of its key hints.
#[must_use]
pub fn hints_cell(status: &NodeStatus) -> TableCell {
    let records = format!("{} ({})", units::count(status.hints as f64), units::bytes(status.hint_bytes));
    let keys =
        format!("{} {}", units::count(status.key_hints as f64), if status.key_hints == 1 { "key" } else { "keys" });
    match (status.hints, status.key_hints) {
        (0, 0) => TableCell::new("0"),
        (_, 0) => TableCell::styled(records, TextStyle::Warn),
        (0, _) => TableCell::styled(keys, TextStyle::Warn),
        _ => TableCell::styled(format!("{records} + {keys}"), TextStyle::Warn),
    }
}

/// Formats the status table's PEERS cell: how many of its peers a node is connected to, and how many it has.
#[must_use]
pub fn peers_cell(status: &NodeStatus) -> TableCell {
    // The connection to a killed peer stays open for longer than the failure detector needs.
    let connected = status.peers.iter().filter(|peer| peer.connected && peer.liveness != "unreachable").count();
    let text = format!("{connected}/{}", status.peers.len());
    match status.peers.len() - connected {
        0 => TableCell::new(text),
        _ if connected == 0 => TableCell::styled(text, TextStyle::Bad),
        _ => TableCell::styled(text, TextStyle::Warn),
    }
}

/// Returns the usage of a node's chunk directory if it is full, unless that follows from a full data directory.
pub(crate) fn full_chunk_dir(status: &NodeStatus) -> Option<&ChunkUsage> {
    let chunks = status.health.chunks.as_ref()?;
    (chunks.is_full && (chunks.separate_file_system.is_some() || status.disk_level == "normal")).then_some(chunks)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_util::{member, peer, status};

    #[test]
    fn state_combines_own_report_with_liveness_from_peers() {
        let plain = status();
        let of = |peer_view: &[&str], own: Result<NodeStatus, String>| {
            let observers = peer_view.iter().map(|name| {
                let status = NodeStatus { peers: vec![peer(1, name), peer(3, "alive")], ..plain.clone() };
                member(2, Ok(status))
            });
            let all: Vec<MemberStatus> = std::iter::once(member(1, own)).chain(observers).collect();
            let cell = all[0].state(&all);
            (cell.text, cell.style.unwrap())
        };
        let unresponsive = || Err("no response".to_owned());
        assert_eq!(of(&["alive"], Ok(plain.clone())), ("alive".to_owned(), TextStyle::Good));
        assert_eq!(of(&["alive", "suspect"], Ok(plain.clone())), ("suspect".to_owned(), TextStyle::Warn));
        assert_eq!(of(&["unreachable"], unresponsive()), ("unreachable".to_owned(), TextStyle::Bad));
        assert_eq!(of(&["alive"], unresponsive()), ("no response (alive to peers)".to_owned(), TextStyle::Bad));
        assert_eq!(of(&[], unresponsive()), ("no response".to_owned(), TextStyle::Bad));
        let unhealthy = NodeStatus { unverified: true, disk_level: "emergency".to_owned(), ..plain.clone() };
        assert_eq!(of(&["alive"], Ok(unhealthy)), ("alive, unverified, disk full".to_owned(), TextStyle::Bad));
        let nearly = NodeStatus { disk_level: "reserve".to_owned(), ..plain.clone() };
        assert_eq!(of(&["alive"], Ok(nearly)), ("alive, disk nearly full".to_owned(), TextStyle::Warn));
        let waiting = NodeStatus { cluster: None, ..plain.clone() };
        assert_eq!(of(&[], Ok(waiting)), ("waiting".to_owned(), TextStyle::Warn));
    }

    #[test]
    fn only_the_smaller_side_of_a_network_partition_is_unreachable() {
        let states = |count| {
            let report = |node| {
                let verdict = |other| peer(other, if (node > 2) == (other > 2) { "alive" } else { "unreachable" });
                let peers = (1..=count).filter(|other| *other != node).map(verdict).collect();
                member(node, Ok(NodeStatus { peers, ..status() }))
            };
            let all: Vec<_> = (1..=count).map(report).collect();
            all.iter().map(|member| member.state(&all).text).collect::<Vec<_>>()
        };
        assert_eq!(states(3), ["alive", "alive", "unreachable"]);
        assert_eq!(states(4), ["alive, cut off"; 4]);
        assert_eq!(states(5), ["unreachable", "unreachable", "alive", "alive", "alive"]);
    }

    #[test]
    fn repair_age_and_hints_are_colored_by_severity() {
        let of = |repair_age_ms, unrepaired_partitions| {
            let cell = repair_age_cell(&NodeStatus { repair_age_ms, unrepaired_partitions, ..status() });
            (cell.text, cell.style)
        };
        assert_eq!(of(Some(9_000), 0), ("9s".to_owned(), Some(TextStyle::Good)));
        assert_eq!(of(Some(660_000), 0), ("11m".to_owned(), Some(TextStyle::Warn)));
        assert_eq!(of(Some(7 * 3_600_000), 0), ("7h".to_owned(), Some(TextStyle::Bad)));
        assert_eq!(of(None, 5), ("5 unrepaired".to_owned(), Some(TextStyle::Warn)));
        let keys = hints_cell(&NodeStatus { key_hints: 12, ..status() });
        assert_eq!((keys.text.as_str(), keys.style), ("12 keys", Some(TextStyle::Warn)));
        let kept = hints_cell(&NodeStatus { hints: 1_234, hint_bytes: 5_000, ..status() });
        assert_eq!((&*kept.text, kept.style), ("1.2k (4.9 KiB)", Some(TextStyle::Warn)));
    }
}
