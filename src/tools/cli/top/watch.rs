//! Polls the nodes for `top` and keeps a short history of their rates.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use quorate_client::{AdminClient, Client, ClientError};
use quorate_protocol::types::ClusterId;
use quorate_protocol::wire::{NodeStatsReply, NodeStatus};
use tokio::task::JoinSet;

use super::rates::NodeRates;
use crate::member_status::MemberStatus;
use crate::text_table::TableCell;

/// The number of samples kept per node: one minute at the default interval.
pub(super) const SAMPLES_MAX: usize = 60;

/// Polls the status and stats of every member for `quorate top`.
pub(super) struct ClusterMonitor {
    client: Client,
    pub(super) cluster: ClusterSamples,
}

/// The latest status and rate history of every node in a cluster.
pub(super) struct ClusterSamples {
    pub(super) id: ClusterId,
    pub(super) nodes: Vec<NodeSamples>,
}

/// The latest status and rate history of one node in `quorate top`.
pub(super) struct NodeSamples {
    pub(super) member: MemberStatus,
    /// The rates between the last two polls, or `None` unless the node responded to both.
    pub(super) rates: Option<NodeRates>,
    /// The node's request rates and latencies in recent polling intervals, oldest first.
    pub(super) history: VecDeque<Option<NodeRates>>,
    session: Option<AdminClient>,
    last_counts: Option<(NodeStatsReply, Instant)>,
}

/// The status and stats that a polled node returned, or an error message.
type PollResult = Result<(NodeStatus, NodeStatsReply), String>;

impl ClusterMonitor {
    /// Creates a monitor for the members of the client's cluster, without polling them.
    pub(super) fn new(client: &Client) -> Self {
        let view = client.view();
        let mut members: Vec<_> = view.roster.members().to_vec();
        members.sort_by(|a, b| (&a.name, &a.address).cmp(&(&b.name, &b.address)));
        let new_node = |member: quorate_protocol::ring::Member| NodeSamples {
            member: MemberStatus {
                name: Some(member.name),
                node: Some(member.id),
                address: member.address,
                zone: member.zone,
                status: Err("not polled yet".to_owned()),
            },
            rates: None,
            history: VecDeque::new(),
            session: None,
            last_counts: None,
        };
        let cluster = ClusterSamples { id: view.cluster, nodes: members.into_iter().map(new_node).collect() };
        Self { client: client.clone(), cluster }
    }

    /// Polls all nodes concurrently. A node that exceeds `timeout` is recorded as unresponsive.
    pub(super) async fn poll(&mut self, timeout: Duration) {
        let roster = self.client.view().roster;
        let mut tasks = JoinSet::new();
        for (index, node) in self.cluster.nodes.iter_mut().enumerate() {
            let Some(id) = node.member.node else { continue };
            if let Some(member) = roster.member(id) {
                node.member.address.clone_from(&member.address);
            }
            let client = self.client.clone();
            let session = node.session.take();
            tasks.spawn(async move {
                let request = tokio::time::timeout(timeout, async move {
                    let session = match session {
                        Some(session) => session,
                        None => client.admin(id).await?,
                    };
                    let status = session.status().await?;
                    let counts = session.stats().await?;
                    Ok::<_, ClientError>((session, status, counts))
                });
                let result = match request.await {
                    Ok(Ok((session, status, counts))) => (Some(session), Ok((status, counts))),
                    Ok(Err(error)) => (None, Err(error.to_string())),
                    Err(_) => (None, Err(format!("no response within {} ms", timeout.as_millis()))),
                };
                (index, result)
            });
        }
        for (index, (session, response)) in tasks.join_all().await {
            if let Some(node) = self.cluster.nodes.get_mut(index) {
                node.session = session;
                node.record(response, Instant::now());
            }
        }
    }
}

impl ClusterSamples {
    /// Returns the number of nodes that responded to the last poll.
    pub(super) fn responding(&self) -> usize {
        self.nodes.iter().filter(|node| node.member.status.is_ok()).count()
    }

    /// Returns the table cell that shows a node's state, based on the node's own status and on what its peers report
    /// about it.
    pub(super) fn state_of(&self, node: &NodeSamples) -> TableCell {
        node.member.state(self.nodes.iter().map(|node| &node.member))
    }
}

impl NodeSamples {
    fn record(&mut self, response: PollResult, now: Instant) {
        let counts = match response {
            Ok((status, counts)) => {
                self.member.status = Ok(status);
                Some((counts, now))
            }
            Err(reason) => {
                self.member.status = Err(reason);
                None
            }
        };
        let both = self.last_counts.as_ref().zip(counts.as_ref());
        self.rates =
            both.map(|((before, then), (after, now))| NodeRates::between(before, after, now.duration_since(*then)));
        if self.last_counts.is_some() || !self.history.is_empty() {
            self.history.push_back(self.rates.clone());
        }
        if self.history.len() > SAMPLES_MAX {
            self.history.pop_front();
        }
        self.last_counts = counts;
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::top::rates::OperationRates;
    use quorate_report::test_util::{member, status};

    pub(in crate::top) fn rates(requests: u32, p99_ms: u64) -> NodeRates {
        let started = f64::from(requests);
        let p99 = Some(Duration::from_millis(p99_ms));
        let gets = OperationRates { started, failed: 0.0, p50: Some(Duration::from_micros(310)), p99 };
        NodeRates { gets, puts: OperationRates::default(), in_flight: 2, queued: Some(4) }
    }

    /// Builds a test node with the given history of request rates. A node without any sample is unresponsive.
    pub(in crate::top) fn node_samples(number: u128, history: Vec<Option<NodeRates>>) -> NodeSamples {
        let status = history.iter().any(Option::is_some).then(status).ok_or_else(|| "timed out".to_owned());
        let rates = history.last().cloned().flatten();
        let member = member(number, status);
        NodeSamples { member, rates, history: history.into(), session: None, last_counts: None }
    }

    #[test]
    fn failed_poll_leaves_a_gap_until_two_polls_succeed() {
        let mut node = node_samples(1, Vec::new());
        let started = Instant::now();
        let responses =
            |second: u64| (Ok((status(), NodeStatsReply::default())), started + Duration::from_secs(second));
        let mut record = |response: PollResult, at| {
            node.record(response, at);
            node.history.iter().map(Option::is_some).collect::<Vec<_>>()
        };
        let (response, at) = responses(0);
        assert_eq!(record(response, at), [false; 0], "a rate needs two snapshots");
        let (response, at) = responses(1);
        assert_eq!(record(response, at), [true]);
        assert_eq!(record(Err("no".to_owned()), started + Duration::from_secs(2)), [true, false]);
        let (response, at) = responses(3);
        assert_eq!(record(response, at), [true, false, false]);
        let (response, at) = responses(4);
        assert_eq!(record(response, at), [true, false, false, true]);
        for second in 5..200 {
            let (response, at) = responses(second);
            record(response, at);
        }
        assert_eq!(node.history.len(), SAMPLES_MAX);
    }
}
