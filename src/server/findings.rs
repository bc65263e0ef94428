//! The cluster's findings, for the metric `quorate_findings` and the log.
//!
//! The first reachable member polls all members and derives the findings. The others fetch its counts, which have a
//! bounded size, so a round takes a number of requests that is linear in the number of members. A status lists all
//! peers and partitions of its node, so the pause between rounds grows with the cluster too. A scrape only reads the
//! result of the latest round.
//!
//! The member that polls also passes the reports to its [`Healer`]. A member that is down can neither store nor audit
//! a decision, so it polls only for itself, and the next member takes over.
//!
//! A node fetches only from members with lower IDs, so a result cannot circulate after its author has stopped.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use quorate_http::MemberQuery;
use quorate_protocol::membership::MemberState;
use quorate_protocol::ring::HealingInput;
use quorate_protocol::types::NodeId;
use quorate_protocol::view::View;
use quorate_protocol::wire::{Failure, FailureCode, NodeMoves, NodeStatus, WireError, decode_control, encode_control};
use quorate_report::findings::{
    CONNECT_GRACE, Finding, FindingKind, Observation, Placement, Severity, findings, healing_input,
};
use quorate_report::member_report::MemberReport;
use quorate_report::member_status::MemberStatus;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::cluster::healer::Healer;
use crate::cluster::member_queries;
use crate::cluster::rpc::ControlCommand;
use crate::health::STALL_MIN;
use crate::state::NodeShared;

/// The pause between rounds is the sum of these: 3 s for a small cluster, and 26 s for 100 nodes with 4,096 partitions.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_PER_MEMBER: Duration = Duration::from_millis(200);
const PAUSE_PER_PARTITION: Duration = Duration::from_millis(1);
/// The number of members that a node asks for their result in one round. If they all fail, the node has none: polling
/// instead would make every member poll every other.
const SOURCES_MAX: usize = 3;
/// The time after which a finding that persists is logged again.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_hours(24);

/// The findings of one kind and severity.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct FindingCount {
    pub(crate) first: Finding,
    pub(crate) count: u32,
}

/// The result of the latest round.
#[derive(Debug, Default)]
pub(crate) struct FindingsCache {
    counts: Mutex<Option<Vec<FindingCount>>>,
    /// Whether this node has polled, and found itself down.
    is_down: AtomicBool,
}

impl FindingsCache {
    pub(crate) fn get(&self) -> Option<Vec<FindingCount>> {
        self.counts.lock().clone()
    }
}

/// Returns the body of a `FindingsReply`. Fails if this node must not be the one that polls for the others.
pub(crate) fn reply(shared: &NodeShared) -> Result<Bytes, Failure> {
    // A disk that hangs during a commit ends this node's rounds.
    let is_down = shared.findings.is_down.load(Ordering::Relaxed) || shared.health.state().disk_failed_for.is_some();
    match shared.findings.get() {
        Some(counts) if !is_down => Ok(encode_reply(&counts)),
        _ => Err(Failure::new(
            FailureCode::Unreadable,
            "this node is down or has no recent findings; ask another member",
        )),
    }
}

/// Encodes each [`FindingCount`] separately.
fn encode_reply(counts: &[FindingCount]) -> Bytes {
    encode_control(&counts.iter().map(|count| encode_control(count).to_vec()).collect::<Vec<_>>())
}

/// Decodes a `FindingsReply`. Skips the kinds that only a later release knows, whose own nodes report them.
fn decode_reply(body: &[u8]) -> Result<Vec<FindingCount>, WireError> {
    let counts: Vec<Vec<u8>> = decode_control(body, "findings")?;
    Ok(counts.iter().filter_map(|count| decode_control(count, "finding").ok()).collect())
}

/// Refreshes and logs the findings until the node stops.
pub(crate) async fn run(shared: Arc<NodeShared>, commands: mpsc::Sender<ControlCommand>) {
    let mut healer = Healer::new(commands);
    let mut log = FindingLog::default();
    healer.restart_wait(shared.clock.instant());
    loop {
        let wake_at = Instant::now() + shared.view().map_or(PAUSE_MIN, |view| pause(&view));
        tokio::time::sleep_until(wake_at.into()).await;
        let was_suspended = wake_at.elapsed() > CONNECT_GRACE;
        if was_suspended || is_cut_off(&shared) {
            healer.restart_wait(shared.clock.instant());
        }
        let counts = match shared.view() {
            Some(view) if is_connecting(&shared, &view) => None,
            Some(view) => fetch_or_poll(&shared, &view, &mut healer).await,
            None => {
                let own = [MemberStatus::of_reporter(shared.status(), shared.config.advertise.clone())];
                Some(count(findings(&Observation::new(&own, &BTreeMap::new()))))
            }
        };
        for FindingCount { first, count } in counts.iter().flat_map(|counts| log.select(counts, Instant::now())) {
            let Finding { kind, severity, summary, effect, remedies, .. } = first;
            let remedy = remedies.first().map(String::as_str);
            tracing::warn!(kind = kind.as_str(), severity = severity.as_str(), count, %effect, remedy, "{summary}");
        }
        *shared.findings.counts.lock() = counts;
    }
}

/// Returns whether most members are known to have no write stall, while this node's has lasted for `duration`.
pub(crate) fn is_write_stall_local(shared: &NodeShared, duration: Duration) -> bool {
    let Some((view, counts)) = shared.view().zip(shared.findings.get()) else { return false };
    let stalled =
        counts.iter().find(|count| count.first.kind == FindingKind::WriteStall).map_or(0, |count| count.count);
    // Fetched findings can be two rounds old, and would then lack the stalls that began together with this one.
    duration > STALL_MIN + 2 * pause(&view) && 2 * u64::from(stalled) < view.counted_members().count() as u64
}

/// Returns whether the node has just started and still lacks links, so that it would take running members for down.
fn is_connecting(shared: &NodeShared, view: &View) -> bool {
    let up = shared.links().values().filter(|link| link.is_up()).count();
    up + 1 < view.counted_members().count() && shared.readiness.connecting_for(shared.clock.instant()) < CONNECT_GRACE
}

/// Returns whether this node is not a member yet, or does not reach half of the members.
fn is_cut_off(shared: &NodeShared) -> bool {
    let Some((view, gossip)) = shared.view().zip(shared.gossip()) else { return true };
    let down = gossip.down_for();
    2 * view.counted_members().filter(|node| down.iter().any(|(down, _)| down == node)).count()
        >= view.counted_members().count()
}

fn pause(view: &View) -> Duration {
    let members = u32::try_from(view.roster.members().len()).unwrap_or(u32::MAX);
    PAUSE_MIN + PAUSE_PER_MEMBER * members + PAUSE_PER_PARTITION * view.layout.parameters().partitions
}

async fn fetch_or_poll(shared: &Arc<NodeShared>, view: &Arc<View>, healer: &mut Healer) -> Option<Vec<FindingCount>> {
    let sources = sources(shared);
    for node in &sources {
        let reply = member_queries::send(shared, *node, MemberQuery::Findings).await;
        match reply.and_then(|reply| decode_reply(&reply.body).map_err(|error| error.to_string())) {
            Ok(counts) => {
                healer.interrupt();
                shared.findings.is_down.store(false, Ordering::Relaxed);
                return Some(counts);
            }
            Err(error) => tracing::debug!(member = %node, %error, "failed to fetch the findings"),
        }
    }
    if sources.len() == SOURCES_MAX {
        return None;
    }
    let (found, input) = poll(shared, view.clone()).await?;
    if let Some(input) = input {
        shared.findings.is_down.store(input.down_cause(shared.node).is_some(), Ordering::Relaxed);
        healer.step(shared, input).await;
    }
    Some(count(found))
}

/// Returns the first reachable members that precede this node.
fn sources(shared: &NodeShared) -> Vec<NodeId> {
    let is_alive = |node| shared.gossip().and_then(|gossip| gossip.member_state(node)) == Some(MemberState::Alive);
    let links = shared.links();
    let usable = links.range(..shared.node).filter(|(node, link)| link.is_up() && is_alive(**node));
    usable.map(|(node, _)| *node).take(SOURCES_MAX).collect()
}

async fn poll(shared: &NodeShared, view: Arc<View>) -> Option<(Vec<Finding>, Option<HealingInput>)> {
    let replies = join_all(view.roster.members().iter().map(|member| poll_member(shared, member.id))).await;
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

async fn poll_member(shared: &NodeShared, node: NodeId) -> Result<(NodeStatus, NodeMoves), String> {
    let status = member_queries::send(shared, node, MemberQuery::Status).await?;
    let moves = member_queries::send(shared, node, MemberQuery::Moves).await?;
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
