//! The status of a member for `status` and `top`, combining its own report with its peers' failure detectors.

use std::time::Duration;

use quorate_protocol::types::{HostPort, NodeId};
use quorate_protocol::wire::NodeStatus;

use super::output::TextStyle;
use super::text_table::TableCell;
use super::units;

/// The time without a completed anti-entropy repair after which a node's status shows a warning. Replicas normally run
/// anti-entropy about every ten seconds.
const REPAIR_AGE_WARNING: Duration = Duration::from_secs(2 * 60);
/// The time without a completed anti-entropy repair after which an alert in `grafana/alerts.yml` fires.
const REPAIR_AGE_CRITICAL: Duration = Duration::from_secs(6 * 3600);

/// The identity and reported status of a cluster member, or of a node that has not joined yet.
#[derive(Debug)]
pub(super) struct MemberStatus {
    pub(super) name: Option<String>,
    pub(super) node: Option<NodeId>,
    pub(super) address: HostPort,
    pub(super) zone: String,
    /// The node's status report, or the error from requesting it.
    pub(super) status: Result<NodeStatus, String>,
}

/// The gossip failure detector's verdict on a cluster member, ordered from worst to best: unreachable, suspect or
/// alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MemberLiveness {
    Unreachable,
    Suspect,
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

    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::Suspect => "suspect",
            Self::Alive => "alive",
        }
    }
}

impl MemberStatus {
    pub(super) fn label(&self) -> String {
        self.name.clone().unwrap_or_else(|| "?".to_owned())
    }

    /// Returns the most pessimistic verdict that the failure detector of any other node reports for this member, or
    /// `None` if no node reports one.
    pub(super) fn liveness<'a>(&self, all: impl IntoIterator<Item = &'a Self>) -> Option<MemberLiveness> {
        let node = self.node?;
        let peers = all.into_iter().filter_map(|other| other.status.as_ref().ok()).flat_map(|status| &status.peers);
        peers.filter(|peer| peer.node == node).filter_map(|peer| MemberLiveness::parse(&peer.liveness)).min()
    }

    /// Formats a member's condition for the STATE column of the status table, such as `alive, disk full`.
    pub(super) fn state<'a>(&self, all: impl IntoIterator<Item = &'a Self>) -> TableCell {
        let peer_view = self.liveness(all);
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
            Some(MemberLiveness::Unreachable) => ("unreachable".to_owned(), TextStyle::Bad),
        };
        let mut append = |suffix: &str, severity: TextStyle| {
            text = format!("{text}, {suffix}");
            style = if style == TextStyle::Bad { style } else { severity };
        };
        if status.unverified {
            append("unverified", TextStyle::Warn);
        }
        match &*status.disk_level {
            "" | "normal" => {}
            "reserve" => append("disk nearly full", TextStyle::Warn),
            _ => append("disk full", TextStyle::Bad),
        }
        TableCell::styled(text, style)
    }

    /// Builds a table cell from the member's status report, or a placeholder if the member did not respond.
    pub(super) fn status_cell(&self, cell: impl FnOnce(&NodeStatus) -> TableCell) -> TableCell {
        self.status.as_ref().map_or_else(|_| TableCell::none(), cell)
    }
}

/// Formats the status table's REPAIR AGE cell: the time since anti-entropy last brought all of a node's partitions in
/// sync with the other replicas.
pub(super) fn repair_age_cell(status: &NodeStatus) -> TableCell {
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
pub(super) fn hints_cell(status: &NodeStatus) -> TableCell {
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
pub(super) fn peers_cell(status: &NodeStatus) -> TableCell {
    let connected = status.peers.iter().filter(|peer| peer.connected).count();
    let text = format!("{connected}/{}", status.peers.len());
    match status.peers.len() - connected {
        0 => TableCell::new(text),
        _ if connected == 0 => TableCell::styled(text, TextStyle::Bad),
        _ => TableCell::styled(text, TextStyle::Warn),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use quorate_protocol::types::{BootGeneration, ClusterId};
    use quorate_protocol::wire::PeerStatus;

    use super::*;

    /// Returns the status report of a healthy node.
    pub(in crate::cli) fn status() -> NodeStatus {
        NodeStatus {
            node: NodeId::new(1),
            name: "n1".to_owned(),
            version: "0.1.0".to_owned(),
            cluster: Some(ClusterId::new(7)),
            layout: None,
            role: "member".to_owned(),
            partitions: 64,
            partitions_total: 64,
            shards: 1,
            durability: "sync".to_owned(),
            unverified: false,
            disk_level: "normal".to_owned(),
            disk_free: 1 << 40,
            disk_reserve: 1 << 30,
            stored_bytes: 1_288_490_189,
            live_bytes: 1 << 30,
            obsolete_bytes: 3 << 20,
            hints: 0,
            hint_bytes: 0,
            key_hints: 0,
            repair_age_ms: Some(6_000),
            unrepaired_partitions: 0,
            clock_skew_ms: 0,
            uptime_s: 7_200,
            resolve_errors: Vec::new(),
            s3_plain_http: false,
            backups: None,
            purge: None,
            generation: BootGeneration::new(1),
            peers: Vec::new(),
        }
    }

    pub(in crate::cli) fn peer(node: u128, liveness: &str) -> PeerStatus {
        PeerStatus {
            node: NodeId::new(node),
            name: format!("n{node}"),
            address: ([127, 0, 0, 1], 1).into(),
            connected: liveness == "alive",
            error: None,
            liveness: liveness.to_owned(),
        }
    }

    pub(in crate::cli) fn member(node: u128, status: Result<NodeStatus, String>) -> MemberStatus {
        let (name, address) = (Some(format!("n{node}")), ([127, 0, 0, 1], 1).into());
        MemberStatus { name, node: Some(NodeId::new(node)), address, zone: String::new(), status }
    }

    #[test]
    fn state_combines_own_report_with_liveness_from_peers() {
        let plain = status();
        let of = |peer_view: &[&str], own: Result<NodeStatus, String>| {
            let observers = peer_view.iter().map(|name| {
                let status = NodeStatus { peers: vec![peer(1, name)], ..plain.clone() };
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
    fn repair_age_and_hints_are_colored_by_severity() {
        let of = |repair_age_ms, unrepaired_partitions| {
            let cell = repair_age_cell(&NodeStatus { repair_age_ms, unrepaired_partitions, ..status() });
            (cell.text, cell.style)
        };
        assert_eq!(of(Some(9_000), 0), ("9s".to_owned(), Some(TextStyle::Good)));
        assert_eq!(of(Some(180_000), 0), ("3m".to_owned(), Some(TextStyle::Warn)));
        assert_eq!(of(Some(7 * 3_600_000), 0), ("7h".to_owned(), Some(TextStyle::Bad)));
        assert_eq!(of(None, 5), ("5 unrepaired".to_owned(), Some(TextStyle::Warn)));
        let keys = hints_cell(&NodeStatus { key_hints: 12, ..status() });
        assert_eq!((keys.text.as_str(), keys.style), ("12 keys", Some(TextStyle::Warn)));
        let kept = hints_cell(&NodeStatus { hints: 1_234, hint_bytes: 5_000, ..status() });
        assert_eq!((&*kept.text, kept.style), ("1.2k (4.9 KiB)", Some(TextStyle::Warn)));
    }
}
