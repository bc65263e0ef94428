//! The rounds in which the members are polled, for healing and for the findings in the metrics and the log.
//!
//! The first reachable member polls all members and derives the findings. The others fetch its counts, which have a
//! bounded size, so a round takes a number of requests that is linear in the number of members. A status lists all
//! peers and partitions of its node, so the pause between rounds grows with the cluster too. A scrape only reads the
//! result of the latest round.
//!
//! The result of each round also goes to the control thread, which decides on healing. [`PollPlan`] says who polls.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use quorate_http::MemberQuery;
use quorate_protocol::control::{PollOutcome, PollPlan, PollRound};
use quorate_protocol::membership::MemberState;
use quorate_protocol::ring::HealingInput;
use quorate_protocol::types::NodeId;
use quorate_protocol::view::View;
use quorate_protocol::wire::{NodeMoves, NodeStatus, decode_control};
use quorate_report::findings::{
    CONNECT_GRACE, Finding, FindingKind, Observation, Placement, Severity, findings, healing_input,
};
use quorate_report::member_report::MemberReport;
use quorate_report::member_status::MemberStatus;

use crate::cluster::command::ControlCommand;
use crate::cluster::context::ControlContext;
use crate::peers::membership::Gossip;
use crate::status::findings::{FindingCount, PAUSE_MIN, decode_reply, pause};
use crate::status::handles::NodeHandles;
use crate::status::member_queries;

/// The time after which a finding that persists is logged again.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_hours(24);

/// Refreshes and logs the findings until the node stops.
pub(crate) async fn run(handles: Arc<NodeHandles>, cx: ControlContext) {
    let mut log = FindingLog::default();
    loop {
        tokio::time::sleep(handles.cluster.view().map_or(PAUSE_MIN, |view| pause(&view))).await;
        let (counts, outcome) = if let Some(view) = handles.cluster.view() {
            fetch_or_poll(&handles, &view).await
        } else {
            let own = [MemberStatus::of_reporter(handles.status(), handles.local.config.advertise.clone())];
            (Some(count(findings(&Observation::new(&own, &BTreeMap::new())))), PollOutcome::Failed)
        };
        for FindingCount { first, count } in counts.iter().flat_map(|counts| log.select(counts, Instant::now())) {
            let Finding { kind, severity, summary, effect, remedies, .. } = first;
            let remedy = remedies.first().map(String::as_str);
            tracing::warn!(kind = kind.as_str(), severity = severity.as_str(), count, %effect, remedy, "{summary}");
        }
        handles.findings.set(handles.local.id, counts, &outcome);
        let down = handles.peers.gossip().into_iter().flat_map(Gossip::down_for).map(|(node, _)| node).collect();
        // The rounds go on while the control thread waits for its disk, and it then decides nothing anyway.
        let round = PollRound { ended_at: handles.local.clock.instant(), down, outcome };
        drop(cx.commands.try_send(ControlCommand::Poll(round)));
    }
}

async fn fetch_or_poll(handles: &Arc<NodeHandles>, view: &Arc<View>) -> (Option<Vec<FindingCount>>, PollOutcome) {
    let is_alive =
        |node| handles.peers.gossip().and_then(|gossip| gossip.member_state(node)) == Some(MemberState::Alive);
    let is_starting = handles.readiness.connecting_for(handles.local.clock.instant()) < CONNECT_GRACE;
    let plan = PollPlan::new(view, &handles.peers.connected(), is_starting, is_alive);
    for node in plan.sources {
        let reply = member_queries::send(handles, node, MemberQuery::Findings).await;
        match reply.and_then(|reply| decode_reply(&reply.body).map_err(|error| error.to_string())) {
            Ok(counts) => return (Some(counts), PollOutcome::Delegated),
            Err(error) => tracing::debug!(member = %node, %error, "failed to fetch the findings"),
        }
    }
    let polled = if plan.may_poll { poll(handles, view.clone()).await } else { None };
    let Some((found, input)) = polled else { return (None, PollOutcome::Failed) };
    (Some(count(found)), input.map_or(PollOutcome::Failed, |input| PollOutcome::Polled(Box::new(input))))
}

async fn poll(handles: &NodeHandles, view: Arc<View>) -> Option<(Vec<Finding>, Option<HealingInput>)> {
    let replies = join_all(view.roster.members().iter().map(|member| poll_member(handles, member.id))).await;
    let mut members = Vec::new();
    let mut reports = BTreeMap::new();
    for (member, reply) in view.roster.members().iter().zip(replies) {
        let status = reply.map(|(status, moves)| {
            reports.insert(member.id, MemberReport { moves: Some(moves), ..MemberReport::default() });
            status
        });
        members.push(MemberStatus::of_member(member, status));
    }
    // The findings about healing can need a plan.
    let derived = tokio::task::spawn_blocking(move || {
        let cluster = Some((&view.roster, Placement::of_view(&view)));
        let observation = Observation { cluster, observer: Some(view.me), ..Observation::new(&members, &reports) };
        (findings(&observation), healing_input(&observation))
    });
    derived.await.ok()
}

async fn poll_member(handles: &NodeHandles, node: NodeId) -> Result<(NodeStatus, NodeMoves), String> {
    let status = member_queries::send(handles, node, MemberQuery::Status).await?;
    let moves = member_queries::send(handles, node, MemberQuery::Moves).await?;
    let status = NodeStatus::decode(&status.body).map_err(|error| error.to_string())?;
    Ok((status, decode_control(&moves.body, "moves").map_err(|error| error.to_string())?))
}

fn count(findings: Vec<Finding>) -> Vec<FindingCount> {
    let mut counts = BTreeMap::new();
    for first in findings {
        counts.entry((first.kind, first.severity)).or_insert(FindingCount { first, count: 0 }).count += 1;
    }
    counts.into_values().collect()
}

/// The filter that passes each serious or expiring finding to the log when it is new, grows, or is a day old.
///
/// A finding must last two rounds, so that a brief interruption logs nothing.
#[derive(Debug, Default)]
struct FindingLog(BTreeMap<(FindingKind, Severity), Option<LogEntry>>);

/// The time at which a finding was last logged, with its count.
#[derive(Debug, Clone, Copy)]
struct LogEntry {
    at: Instant,
    count: u32,
}

impl FindingLog {
    fn select<'a>(&mut self, counts: &'a [FindingCount], now: Instant) -> Vec<&'a FindingCount> {
        use FindingKind::{
            CaExpiring, ClientCertificateExpiring, CredentialsExpiring, DynamoDbCertificateExpiring,
            NodeCertificateExpiring, S3CertificateExpiring,
        };
        let previous = std::mem::take(&mut self.0);
        let mut selected = Vec::new();
        for found in counts {
            let Finding { kind, severity, .. } = found.first;
            if severity < Severity::Critical
                && !matches!(
                    kind,
                    CaExpiring
                        | NodeCertificateExpiring
                        | S3CertificateExpiring
                        | DynamoDbCertificateExpiring
                        | ClientCertificateExpiring
                        | CredentialsExpiring
                )
            {
                continue;
            }
            let entry = match previous.get(&(kind, severity)) {
                None => None,
                Some(Some(entry)) if found.count <= entry.count && now < entry.at + LOG_REPEAT_INTERVAL => Some(*entry),
                Some(_) => {
                    selected.push(found);
                    Some(LogEntry { at: now, count: found.count })
                }
            };
            self.0.insert((kind, severity), entry);
        }
        selected
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::findings::encode_reply;

    fn found(kind: FindingKind, severity: Severity, count: u32) -> FindingCount {
        let first = Finding {
            kind,
            severity,
            node: None,
            summary: String::new(),
            effect: String::new(),
            remedies: vec![],
            stop: None,
        };
        FindingCount { first, count }
    }

    #[test]
    fn finding_of_an_unknown_kind_hides_no_other() {
        let counts = [FindingKind::NodeDown, FindingKind::DataLoss].map(|kind| found(kind, Severity::Critical, 1));
        let mut body = encode_reply(&counts).to_vec();
        let at = body.windows(9).position(|name| name == b"node_down").unwrap();
        body[at] = b'x';
        let kinds: Vec<_> = decode_reply(&body).unwrap().iter().map(|count| count.first.kind).collect();
        assert_eq!(kinds, [FindingKind::DataLoss]);
    }

    #[test]
    fn finding_is_logged_in_its_second_round_when_it_grows_and_daily() {
        let mut log = FindingLog::default();
        let start = Instant::now();
        let logged = [(0, 1), (0, 1), (1, 1), (1, 2), (24, 2), (25, 2)].map(|(hours, count)| {
            let counts = [
                found(FindingKind::NodeDown, Severity::Critical, count),
                found(FindingKind::LinkDown, Severity::Warning, 1),
            ];
            log.select(&counts, start + Duration::from_hours(hours)).len()
        });
        assert_eq!(logged, [0, 1, 0, 1, 0, 1]);
    }
}
