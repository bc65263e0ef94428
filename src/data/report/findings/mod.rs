//! The findings of a cluster: the one list behind `quorate status`, the web console, the metric `quorate_findings`,
//! the log, and the plans of `cluster create` and `cluster change`.
//!
//! [`findings`] is a pure function of the layout and the members' reports. It needs nothing that only an administrator
//! may read, so every observer that gets the same reports arrives at the same list.
//!
//! A new kind of finding needs a row in `kinds.rs`, a check that adds it, a row in the runbook
//! (`src/docs/operate/runbook.md`), and a case in `tests/it/findings.rs`. Commands in the texts are in backticks. A
//! remedy that stops, empties or removes a node goes through `Finding::with_stop`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_protocol::ring::{Layout, Roster};
use quorate_protocol::types::{HostPort, NodeId, QuorumSize};
use quorate_protocol::view::View;
use quorate_protocol::wire::{NodeStatus, ViewReply};
use serde::{Deserialize, Serialize};

use crate::cell::TextStyle;
use crate::member_report::MemberReport;
use crate::member_status::MemberStatus;

mod healing;
mod kinds;
mod maintenance;
mod nodes;
mod partitions;
mod performance;
mod rejected_peers;
mod settings;
mod stops;

pub use healing::healing_input;
pub use kinds::{Advice, FindingKind};
pub use maintenance::{backup_finding, expiring_credentials};
pub(crate) use nodes::removal_advice;
pub use partitions::{ZoneLoss, zone_losses};
pub(crate) use stops::with_stop_check;
pub use stops::{StopRemedy, stop_obstacles};

/// The time in which a node that has started or joined normally connects to all running members.
pub const CONNECT_GRACE: Duration = Duration::from_secs(10);
/// Maximum number of summaries in a [`FindingGroup`]. A lost zone causes a finding for each of its nodes.
const GROUP_SUMMARIES_MAX: usize = 8;

/// The urgency of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// A fact that needs no action.
    Info,
    /// A risk that can wait for working hours.
    Warning,
    /// A serious problem, which harms users now or soon. It fails `quorate status --check`.
    Critical,
}

impl Severity {
    /// Returns the name in text output and metric labels.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Info => "info",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }

    /// Returns the color of a finding with this severity.
    #[must_use]
    pub const fn style(self) -> TextStyle {
        match self {
            Self::Info => TextStyle::Dim,
            Self::Warning => TextStyle::Warn,
            Self::Critical => TextStyle::Bad,
        }
    }
}

/// A statement about the cluster or one of its nodes, as in `quorate status --json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The stable name of what was found.
    pub kind: FindingKind,
    /// The urgency.
    pub severity: Severity,
    /// The name of the node that the finding is about, or `None` if it is about the whole cluster.
    pub node: Option<String>,
    /// The condition, with its names and numbers.
    pub summary: String,
    /// The effect on users.
    pub effect: String,
    /// The steps that end the condition, the safest first.
    pub remedies: Vec<String>,
    /// The remedy that awaits the stop check. It is `None` in the result of [`findings`].
    #[serde(skip)]
    pub stop: Option<StopRemedy>,
}

impl Finding {
    /// Creates a finding with the severity, effect and remedies of its kind.
    fn new(kind: FindingKind, summary: impl Into<String>) -> Self {
        let Advice { severity, effect, remedies, .. } = kind.advice();
        let remedies = remedies.iter().copied().map(str::to_owned).collect();
        Self { kind, severity, node: None, summary: summary.into(), effect: effect.to_owned(), remedies, stop: None }
    }

    fn about(self, member: &MemberStatus) -> Self {
        Self { node: member.name.clone(), ..self }
    }

    /// Adds a remedy that stops, empties or removes `node`, after those that the finding has so far.
    fn with_stop(self, node: NodeId, text: String) -> Self {
        Self { stop: Some(StopRemedy { node, position: self.remedies.len(), text }), ..self }
    }

    fn with_remedies(self, remedies: &[&str]) -> Self {
        Self { remedies: remedies.iter().copied().map(str::to_owned).collect(), ..self }
    }
}

/// A layout with the default quorums of the requests that it serves.
#[derive(Debug, Clone, Copy)]
pub struct Placement<'a> {
    /// The assignment of partitions to nodes.
    pub layout: &'a Layout,
    /// The default R.
    pub read_quorum: u8,
    /// The default W.
    pub write_quorum: u8,
}

impl<'a> Placement<'a> {
    /// Returns the placement that a node works with.
    #[must_use]
    pub const fn of_view(view: &'a View) -> Self {
        Self { layout: &view.layout, read_quorum: view.read_quorum, write_quorum: view.write_quorum }
    }

    /// Returns the number of `owners` that a default quorum of this size needs.
    fn required(&self, quorum: u8, owners: usize) -> usize {
        QuorumSize::configured(quorum, self.layout.parameters().replicas).of(owners)
    }

    /// Returns `layout` with the quorums that a node has reported.
    #[must_use]
    pub const fn of_reply(view: &ViewReply, layout: &'a Layout) -> Self {
        Self { layout, read_quorum: view.read_quorum, write_quorum: view.write_quorum }
    }
}

/// The knowledge of one observer, from which [`findings`] are derived.
#[derive(Debug, Clone, Copy)]
pub struct Observation<'a> {
    /// The nodes that the observer has queried.
    pub members: &'a [MemberStatus],
    /// The replicas and ring parameters that the nodes have reported.
    pub reports: &'a BTreeMap<NodeId, MemberReport>,
    /// The members and their layout, or `None` if no node has returned them.
    pub cluster: Option<(&'a Roster, Placement<'a>)>,
    /// The result of a planned change, which is then assessed in place of the present layout.
    pub planned: Option<Placement<'a>>,
    /// The observer, if it is a member.
    pub observer: Option<NodeId>,
    /// The time until the observer's own certificate expires, if the observer is a command.
    pub own_certificate_expires_in: Option<Duration>,
    /// The names of the [`expiring_credentials`], if the observer is an administrator.
    pub credential_names: &'a [String],
    /// The addresses in the observer's profile, if it is `quorate status`.
    pub profile: &'a [HostPort],
}

impl<'a> Observation<'a> {
    /// Creates an observation of nodes whose cluster is unknown.
    #[must_use]
    pub const fn new(members: &'a [MemberStatus], reports: &'a BTreeMap<NodeId, MemberReport>) -> Self {
        Self {
            members,
            reports,
            cluster: None,
            planned: None,
            observer: None,
            own_certificate_expires_in: None,
            credential_names: &[],
            profile: &[],
        }
    }

    /// Returns the planned placement, or else the present one.
    fn placement(&self) -> Option<Placement<'a>> {
        self.planned.or(self.cluster.map(|(_, placement)| placement))
    }

    /// Returns the nodes that responded, with their reports.
    fn responding(&self) -> impl Iterator<Item = (&'a MemberStatus, &'a NodeStatus)> + use<'a> {
        self.members.iter().filter_map(|member| Some((member, member.status.as_ref().ok()?)))
    }

    /// Returns whether the cluster is known, and `member` is not in it.
    fn is_outsider(&self, member: &MemberStatus) -> bool {
        self.cluster.is_some_and(|(roster, _)| member.node.and_then(|node| roster.member(node)).is_none())
    }

    /// Returns the report of a node that responds as a member of this cluster.
    fn serving(&self, member: &'a MemberStatus) -> Option<&'a NodeStatus> {
        let theirs = self.reports.get(&member.node?).and_then(|report| report.parameters);
        let is_foreign =
            self.cluster.zip(theirs).is_some_and(|((_, ours), theirs)| !ours.layout.parameters().is_same_ring(theirs));
        member.status.as_ref().ok().filter(|status| status.cluster.is_some() && !is_foreign)
    }

    /// Returns the nodes that respond, but report that they cannot serve.
    fn unhealthy(&self) -> BTreeSet<NodeId> {
        self.responding().filter(|(_, status)| status.health.is_unhealthy()).map(|(_, status)| status.node).collect()
    }

    /// Returns the members that some responding node is connected to and considers alive.
    fn alive_to_peers(&self) -> BTreeSet<NodeId> {
        let peers = self.responding().flat_map(|(_, status)| &status.peers);
        peers.filter(|peer| peer.connected && peer.liveness == "alive").map(|peer| peer.node).collect()
    }
}

/// Returns the findings of a cluster, the most severe first.
#[must_use]
pub fn findings(observation: &Observation<'_>) -> Vec<Finding> {
    let mut found = Vec::new();
    partitions::check(observation, &mut found);
    nodes::check(observation, &mut found);
    rejected_peers::check(observation, &mut found);
    healing::check(observation, &mut found);
    performance::check(observation, &mut found);
    maintenance::check(observation, &mut found);
    settings::check(observation, &mut found);
    found.sort_by_cached_key(|finding| (Reverse(finding.severity), finding.kind, finding.node.clone()));
    stops::resolve(observation, &mut found);
    found
}

/// Consecutive findings that differ only in their summaries, so that their advice is shown once.
#[derive(Debug)]
pub struct FindingGroup<'a> {
    /// The finding whose kind, severity, effect and remedies all the others share.
    pub first: &'a Finding,
    /// The first summaries, followed by the number of those that are left out.
    pub summaries: Vec<String>,
}

/// Groups findings for display.
#[must_use]
pub fn groups(findings: &[Finding]) -> Vec<FindingGroup<'_>> {
    let is_alike = |a: &Finding, b: &Finding| {
        a.kind == b.kind && a.severity == b.severity && a.effect == b.effect && a.remedies == b.remedies
    };
    let groups = findings.chunk_by(is_alike).map(|alike| {
        let mut summaries: Vec<_> =
            alike.iter().take(GROUP_SUMMARIES_MAX).map(|finding| finding.summary.clone()).collect();
        if let omitted @ 1.. = alike.len() - summaries.len() {
            summaries.push(format!("and {omitted} more; `quorate status --json` lists all"));
        }
        FindingGroup { first: &alike[0], summaries }
    });
    groups.collect()
}

#[cfg(test)]
mod tests;
