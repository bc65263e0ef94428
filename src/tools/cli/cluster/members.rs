//! Concurrent admin requests to all members. [`OutNodes`] decides which of them are not waited for.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use futures_util::future::join_all;
use quorate_client::{AdminClient, ClientError, ClientOptions, OutNodes};
use quorate_pki::Credentials;
use quorate_protocol::ring::{ClusterMetadata, Member};
use quorate_protocol::types::{NodeId, plural};
use quorate_report::member_report::MemberReport;

use super::admin::dial_any;
use super::label::labels_of;

/// The last line of the refusal of a command that needs every member.
pub(super) const ALL_MEMBERS_REMEDY: &str = "start or repair each member that is down or out; if one will never \
    return, see src/docs/operate/runbook.md#replacing-a-dead-node";

/// The cluster metadata of the member that a command has contacted, and the means to connect to the others.
pub(crate) struct Members {
    pub(crate) metadata: ClusterMetadata,
    pub(crate) out: OutNodes,
    pub(super) credentials: Arc<Credentials>,
    timeout: Duration,
}

impl Members {
    /// Asks the `contacted` member for the metadata, and for the out nodes that it reaches.
    pub(crate) async fn fetch(contacted: &AdminClient, timeout: Duration) -> Result<Self, ClientError> {
        // The view brings the revocations. The holder of a member's revoked key must not receive the cluster's secrets.
        let (metadata, status, _) = tokio::try_join!(contacted.metadata(), contacted.status(), contacted.view())?;
        let out = OutNodes::new(metadata.layout(), [&status]);
        Ok(Self { metadata, out, credentials: contacted.credentials(), timeout })
    }

    /// Fetches the members from the first node in `options` that is one. Also returns the connection to that node.
    pub(crate) async fn discover(options: &ClientOptions) -> anyhow::Result<(Self, AdminClient)> {
        let contacted = dial_any(options).await?;
        Ok((Self::fetch(&contacted, options.timeouts.request).await?, contacted))
    }

    /// Connects to `member` to read its reports.
    pub(super) async fn connect(&self, member: &Member) -> Result<AdminClient, ClientError> {
        self.out.dial(member.id, AdminClient::connect_member(&self.credentials, member, self.timeout)).await
    }

    /// Connects to `member` for requests that need its disk.
    pub(crate) async fn connect_for_change(&self, member: &Member) -> Result<AdminClient, ClientError> {
        self.out.require_healthy(self.connect(member).await?).await
    }

    /// Asks all members for their status and the state of their replicas. The report of one that fails is empty.
    pub(super) async fn query_all(&self, contacted: &AdminClient) -> BTreeMap<NodeId, MemberReport> {
        self.query(contacted, self.metadata.registry().members()).await
    }

    /// Like [`Self::query_all`], for the given `nodes`.
    ///
    /// The `contacted` member is asked over its open connection, because it may be behind a port mapping.
    pub(super) async fn query(
        &self,
        contacted: &AdminClient,
        nodes: impl Iterator<Item = &Member>,
    ) -> BTreeMap<NodeId, MemberReport> {
        let request = &async |member: &Member| {
            if contacted.hello().node == Some(member.id) {
                return fetch_report(contacted).await.ok();
            }
            let control = self.connect(member).await.ok()?;
            let report = fetch_report(&control).await.ok();
            control.close().await;
            report
        };
        let reports = nodes.map(|member| async move { (member.id, request(member).await.unwrap_or_default()) });
        join_all(reports).await.into_iter().collect()
    }

    /// Sends `desired` directly to every member, which is faster than gossip. A member applies the change only if it
    /// still has the layout of `self.metadata`. Returns the metadata that each member has afterward.
    pub(super) async fn broadcast(&self, desired: &ClusterMetadata) -> BTreeMap<NodeId, Option<ClusterMetadata>> {
        let request = &async |member: &Member| {
            let control = self.connect_for_change(member).await.ok()?;
            let metadata = match control.change_metadata(self.metadata.layout().id(), desired).await {
                Ok(metadata) => Some(metadata),
                Err(_) => control.metadata().await.ok(),
            };
            control.close().await;
            metadata
        };
        let replies = desired.registry().members().map(|member| async move { (member.id, request(member).await) });
        join_all(replies).await.into_iter().collect()
    }
}

/// Returns a node's report. None of the requests waits for its disk.
pub(super) async fn fetch_report(control: &AdminClient) -> Result<MemberReport, ClientError> {
    let status = control.status().await?;
    let parameters = if status.cluster.is_some() { Some(control.view().await?.parameters) } else { None };
    Ok(MemberReport { status: Some(status), moves: control.moves().await.ok(), parameters, rejoin_source: None })
}

/// Describes how far a new partition assignment has propagated, as in `committed on 3 of 4 members, pending on n2`.
/// Fails if a concurrent change superseded the assignment.
pub(super) fn propagation_summary(
    desired: &ClusterMetadata,
    responses: &BTreeMap<NodeId, Option<ClusterMetadata>>,
) -> anyhow::Result<String> {
    let layout = desired.layout();
    if responses.values().all(Option::is_none) {
        return Ok("committed and spreads by gossip; no member is reachable at its advertised address".to_owned());
    }
    let is_same_cluster =
        |metadata: &&ClusterMetadata| metadata.layout().parameters().is_same_ring(layout.parameters());
    let newest = responses
        .values()
        .flatten()
        .filter(is_same_cluster)
        .map(ClusterMetadata::layout)
        .max_by_key(|layout| layout.id());
    if let Some(newest) = newest {
        ensure!(
            newest.id() <= layout.id() || newest.is_child_of(layout.id()),
            "layout {} was superseded by {} from {}; plan the change again",
            layout.id(),
            newest.id(),
            newest.author()
        );
    }
    let is_up_to_date = |metadata: &Option<ClusterMetadata>| {
        metadata.as_ref().filter(is_same_cluster).is_some_and(|metadata| metadata.layout().id() >= layout.id())
    };
    let missing: Vec<NodeId> =
        responses.iter().filter(|(_, metadata)| !is_up_to_date(metadata)).map(|(node, _)| *node).collect();
    let text = format!("committed on {} of {}", responses.len() - missing.len(), plural(responses.len(), "member"));
    Ok(match missing.is_empty() {
        true => text,
        false => format!("{text}, pending on {}", labels_of(desired.registry(), missing)),
    })
}

#[cfg(test)]
mod tests {
    use quorate_report::test_util;

    use super::*;
    use crate::cluster::tests::with_weight;

    fn responses_from(metadata: [Option<&ClusterMetadata>; 3]) -> BTreeMap<NodeId, Option<ClusterMetadata>> {
        (1..).map(NodeId::new).zip(metadata.map(Option::<&ClusterMetadata>::cloned)).collect()
    }

    #[test]
    fn summary_counts_the_members_that_have_the_change() {
        let current = test_util::metadata();
        let desired = with_weight(&current, 2, "ann");
        let all = responses_from([Some(&desired), Some(&desired), Some(&desired)]);
        assert_eq!(propagation_summary(&desired, &all).unwrap(), "committed on 3 of 3 members");
        let some = responses_from([Some(&desired), Some(&current), None]);
        assert_eq!(propagation_summary(&desired, &some).unwrap(), "committed on 1 of 3 members, pending on n2 and n3");
        let later = with_weight(&desired, 3, "bob");
        assert!(
            propagation_summary(&desired, &responses_from([Some(&desired), Some(&later), None]))
                .unwrap()
                .contains("2 of 3")
        );
    }

    #[test]
    fn superseded_layout_error_names_the_winner_and_its_author() {
        let current = test_util::metadata();
        let a = with_weight(&current, 2, "ann");
        let b = with_weight(&current, 3, "bob");
        let (lost, won) = if a.layout().id() < b.layout().id() { (a, b) } else { (b, a) };
        let both = responses_from([Some(&lost), Some(&won), None]);
        let error = propagation_summary(&lost, &both).unwrap_err().to_string();
        assert!(
            error.contains(&format!("superseded by {} from {}", won.layout().id(), won.layout().author())),
            "{error}"
        );
        assert_eq!(propagation_summary(&won, &both).unwrap(), "committed on 1 of 3 members, pending on n1 and n3");
    }
}
