//! Findings about the peers that have a node certificate, but that the members reject.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use quorate_protocol::types::{NodeId, plural};
use quorate_protocol::wire::RejectionReason;

use super::{Finding, FindingKind, Observation, Severity};

/// Maximum number of findings about single peers. One more counts the rest.
const FINDINGS_MAX: usize = 16;
/// Maximum number of addresses, and of members for each address, that a finding names.
const NAMED_MAX: usize = 4;

/// The reports of all members about one node and one reason.
#[derive(Default)]
struct MergedPeer<'a> {
    /// The rejected addresses, each with the names of the members that reject it.
    rejected: BTreeMap<SocketAddr, BTreeSet<&'a str>>,
    accepted: BTreeSet<SocketAddr>,
}

pub(super) fn check(observation: &Observation<'_>, found: &mut Vec<Finding>) {
    let mut peers: BTreeMap<(RejectionReason, NodeId), MergedPeer<'_>> = BTreeMap::new();
    let mut unlisted = 0;
    for status in observation.members.iter().filter_map(|member| observation.serving(member)) {
        unlisted += u64::from(status.health.unlisted_rejections);
        for peer in &status.health.rejected_peers {
            let merged = peers.entry((peer.reason, peer.node)).or_default();
            merged.accepted.extend(peer.accepted);
            for address in &peer.addresses {
                merged.rejected.entry(*address).or_default().insert(&status.name);
            }
        }
    }
    let listed = peers.iter().take(FINDINGS_MAX);
    found.extend(listed.map(|(&(reason, node), peer)| describe(observation, reason, node, peer)));
    if peers.len() > FINDINGS_MAX || unlisted > 0 {
        let omitted = plural(peers.len().saturating_sub(FINDINGS_MAX), "more rejected peer");
        let summary =
            format!("the members report {omitted}, and had no room to record {}", plural(unlisted, "attempt"));
        found.push(warning(summary, "stop the peers that are listed, so that the others appear"));
    }
}

/// The remedies need no stop check, because a peer that is rejected is part of no quorum.
fn describe(observation: &Observation<'_>, reason: RejectionReason, node: NodeId, peer: &MergedPeer<'_>) -> Finding {
    let member = observation.cluster.and_then(|(roster, _)| roster.member(node));
    let name = member.map_or_else(|| format!("node {node}"), |member| member.name.clone());
    let source = |(address, members): (&SocketAddr, &BTreeSet<&str>)| {
        format!("{address} (rejected by {})", list(members.iter().map(ToString::to_string)))
    };
    let at = list(peer.rejected.iter().map(source));
    let warn = |problem: &str, remedy: &str| warning(format!("{name} at {at} {problem}"), remedy);
    let finding = match reason {
        RejectionReason::Clone => {
            let mut summary = format!("a second process has the certificate of {name}, at {at}");
            if !peer.accepted.is_empty() {
                summary.push_str("; the one last accepted is at ");
                summary.push_str(&list(peer.accepted.iter().map(ToString::to_string)));
            }
            Finding::new(FindingKind::PeerRejected, summary)
        }
        RejectionReason::Removed => warn(
            "was removed, but is still running",
            "run `systemctl disable --now quorate` there; to reuse it, give it a new certificate and an empty disk",
        ),
        RejectionReason::Revoked => warn(
            "has a revoked certificate",
            "if that host is the member, run `quorate cert renew NAME` and install the files; otherwise stop it",
        ),
        RejectionReason::OtherCluster => warn(
            "has the ring parameters of another cluster",
            "keep all data directories; check the `data_dir` and `seeds` of that host, and its members' addresses",
        ),
        RejectionReason::NotMember => warn(
            "has joined, but is not known as a member",
            "if it was being added, repeat `quorate cluster change --add`; otherwise stop it",
        ),
        RejectionReason::Version => warn(
            "has no protocol version in common with the members",
            "install the members' release there; see src/docs/operate/versions.md",
        ),
        RejectionReason::Protocol => warn(
            "sends invalid handshakes or opens too many connections",
            "find out what runs there; if the key has leaked, run `quorate access cert revoke`",
        ),
    };
    Finding { node: member.map(|member| member.name.clone()), ..finding }
}

fn warning(summary: String, remedy: &str) -> Finding {
    let effect = "the peer takes no part in the cluster".to_owned();
    let finding = Finding::new(FindingKind::PeerRejected, summary).with_remedies(&[remedy]);
    Finding { severity: Severity::Warning, effect, ..finding }
}

/// Joins the first items, and counts the others.
fn list(items: impl ExactSizeIterator<Item = String>) -> String {
    let omitted = items.len().saturating_sub(NAMED_MAX);
    let named = items.take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    if omitted == 0 { named } else { format!("{named} and {omitted} more") }
}
