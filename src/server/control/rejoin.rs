//! Rejoining with an empty data directory: the node fetches the cluster spec and metadata from its seeds.
//!
//! A seed answers only a member, and only if no other process of that member is connected to it. The node then joins
//! exactly as after an administrator's `Join`, so safety does not depend on the seed being up to date:
//!
//! - The node learns each partition's owners from its peers, and marks every partition that it turns out to own as
//!   lost: I4 (unknown is not absent) and I17 (votes are durable).
//! - It takes no part in replication until it has learned the purge epoch: I8 (deletes are permanent).
//! - The spec is stored last. After a crash, the node either starts over or resumes as an unverified member.
//!
//! The seed itself may be a removed node, so the node stays in [quarantine] until a majority of the members answers.
//!
//! A node rejoins only if some member remembers a disk epoch of it. Otherwise it has never joined, and an
//! administrator's `Create` may be about to arrive. Joining first would mark the partitions of a new cluster as lost,
//! and one without a second owner could never be verified.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::types::{HostPort, NodeId};
use quorate_protocol::wire::{ClusterSpec, Kind, RejoinReply, decode_control, encode_control};
use quorate_storage::MetaError;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::ControlPlane;
use super::epoch::persist_records;
use crate::cluster::bootstrap::{Bootstrap, SOURCES_RECORD};
use crate::cluster::command::ControlCommand;
use crate::cluster::context::ControlContext;
use crate::cluster::seeds::dial_seed;
use crate::error::NodeError;
use crate::state::quarantine::{self, Confirmation, Source, Sources};
use crate::status::readiness::Readiness;

/// The pause between attempts. Each one costs every seed a handshake.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for connecting to a seed. A seed that is down delays the rejoin by this much.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for a seed's reply, which may have several megabytes.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of other members asked per attempt if no seed remembers this node's disk. Without a limit, all nodes of a
/// large cluster would dial each other every second while it is being created.
const OTHER_MEMBERS_MAX: usize = 8;

/// One member's answer to a `Rejoin` request.
struct SeedState {
    source: Source,
    address: HostPort,
    spec: ClusterSpec,
    /// Whether the member remembers an earlier disk of this node.
    remembers_disk: bool,
    metadata: ClusterMetadata,
}

impl ControlPlane {
    /// Encodes the reply to the `Rejoin` request of `member`, or returns `None` if this node has no cluster either.
    pub(super) fn rejoin_reply(&self, member: NodeId) -> Option<Bytes> {
        // A node adopts only the replies that remember its disk, so this keeps it from adopting unconfirmed state.
        let remembers_disk = self.epochs.remembers_disk_of(member) && !self.cluster.quarantine().is_active();
        let metadata = self.cluster.metadata()?.to_record();
        Some(encode_control(&RejoinReply { spec: self.spec.clone()?, remembers_disk, metadata }))
    }

    /// Makes `member` a source if its metadata confirms the present ones. Fails if it rejects one.
    pub(super) async fn confirm_sources(&mut self, confirmation: Confirmation) -> Result<(), NodeError> {
        let Confirmation { source, metadata: theirs, remembers_disk } = confirmation;
        let member = source.node;
        let Some(ours) = self.cluster.metadata() else { return Ok(()) };
        if self.cluster.quarantine().check(Some(member)).is_ok()
            || !ours.registry().is_member(member)
            || !theirs.layout().parameters().is_same_ring(ours.layout().parameters())
        {
            return Ok(());
        }
        let mut sources = self.cluster.quarantine().sources();
        let mut known = sources.iter().map(|(&node, &issued)| Source { node, issued });
        if let Some(seed) = known.find(|seed| seed.is_rejected_by(&theirs)) {
            return Err(NodeError::RemovedSource { seed: seed.node, member: ours.roster().name_of(member) });
        }
        // The member may have missed the addition of a source, and can still learn of it from the others.
        if !sources.keys().all(|source| theirs.registry().is_member(*source)) {
            return Ok(());
        }
        sources.insert(member, source.issued);
        // A member that is quarantined itself only repeats what the same sources have told it.
        if remembers_disk {
            sources = quarantine::unless_majority(sources, &ClusterMetadata::clone(&ours).join(theirs.clone()));
        }
        self.set_sources(sources).await?;
        Ok(self.merge_metadata(theirs).await?)
    }

    /// Persists and applies the sources of the quarantine.
    pub(crate) async fn set_sources(&self, sources: Sources) -> Result<(), MetaError> {
        let Some(store) = &self.store else { return Ok(()) };
        persist_records(store, vec![(SOURCES_RECORD, encode_control(&sources))]).await?;
        if sources.is_empty() {
            tracing::info!("the quarantine after the rejoin has ended");
        }
        self.cluster.quarantine().set_sources(sources);
        Ok(())
    }
}

/// Tries to rejoin through the configured seeds, if there are any, until the node is a member by any means. Then asks
/// the members for confirmation for as long as the node is quarantined.
pub(crate) async fn run(cx: ControlContext, readiness: Arc<Readiness>) {
    let mut attempt = 0;
    while cx.cluster.view().is_none() && !cx.local.config.seeds.is_empty() {
        match try_rejoin(&cx, attempt).await {
            Ok(()) => {
                tracing::info!("rejoined the cluster with an empty data directory");
                break;
            }
            Err(error) if cx.cluster.view().is_none() && readiness.set_rejoin_error(&error) => {
                tracing::info!(error, "cannot rejoin through the seeds, which is normal for a new node; retrying");
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        attempt += 1;
    }
    if cx.cluster.quarantine().is_active() {
        let sources = cx.cluster.quarantine().sources();
        tracing::info!(
            ?sources,
            "quarantined until a majority of the members has confirmed the sources of the rejoin; in a cluster of two \
             members, run `quorate cluster accept-loss`"
        );
    }
    while cx.cluster.quarantine().is_active() {
        request_confirmations(&cx).await;
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Passes the metadata of the members that are not yet sources to the control thread, each as soon as it arrives.
async fn request_confirmations(cx: &ControlContext) {
    let Some(view) = cx.cluster.view() else { return };
    let sources = cx.cluster.quarantine().sources();
    let pending: Vec<_> =
        view.registry.members().filter(|member| member.id != view.me && !sources.contains_key(&member.id)).collect();
    if pending.is_empty() {
        return;
    }
    // A member may have moved to the address of a seed.
    let seeds =
        cx.local.config.seeds.iter().filter(|seed| view.roster.members().iter().all(|member| member.address != **seed));
    let addresses = pending.iter().map(|member| &member.address).chain(seeds);
    let mut queries: FuturesUnordered<_> = addresses.map(|address| query(cx, address)).collect();
    while let Some(result) = queries.next().await {
        match result {
            // The request is repeated if the queue is full.
            Ok(SeedState { source, metadata, remembers_disk, .. }) => {
                let confirmation = Confirmation { source, metadata, remembers_disk };
                drop(cx.commands.try_send(ControlCommand::ConfirmSources(confirmation.into())));
            }
            Err(error) => tracing::debug!(%error, "failed to ask a member to confirm the rejoin"),
        }
    }
}

async fn try_rejoin(cx: &ControlContext, attempt: usize) -> Result<(), String> {
    let (mut states, errors) = query_all(cx, cx.local.config.seeds.iter()).await;
    let roster = states.first().ok_or_else(|| errors.join("; "))?.metadata.roster();
    if !states.iter().any(|state| state.remembers_disk) {
        let batch = roster.members().chunks(OTHER_MEMBERS_MAX).cycle().nth(attempt).unwrap_or_default();
        let others: Vec<_> =
            batch.iter().filter(|member| member.id != cx.local.id).map(|member| &member.address).collect();
        states.extend(query_all(cx, others.into_iter()).await.0);
    }
    let bootstrap = Box::new(combine(cx.local.id, &states)?);
    let (reply_tx, reply_rx) = oneshot::channel();
    let stopping = "this node is shutting down";
    cx.commands.send(ControlCommand::Create(bootstrap, reply_tx)).await.map_err(|_| stopping)?;
    reply_rx.await.map_err(|_| stopping)?.map(drop).map_err(|failure| failure.message)
}

/// Merges the members' answers into the state with which `me` rejoins, or returns why it must not.
fn combine(me: NodeId, states: &[SeedState]) -> Result<Bootstrap, String> {
    // A node certificate alone must not suffice to add grants or members. An answer that disowns the real members
    // achieves only that the node keeps waiting.
    let accepts = |metadata: &ClusterMetadata, source: Source| {
        metadata.registry().is_member(source.node) && !source.is_rejected_by(metadata)
    };
    let is_member = |state: &&SeedState| states.iter().all(|other| accepts(&other.metadata, state.source));
    let (members, others): (Vec<_>, Vec<_>) = states.iter().partition(is_member);
    if members.is_empty() {
        let addresses: Vec<_> = others.iter().map(|state| state.address.to_string()).collect();
        return Err(format!(
            "{} belong to different clusters or disagree about the members; correct `seeds`",
            addresses.join(", ")
        ));
    }
    let base = members.iter().find(|state| state.remembers_disk);
    let base = base.ok_or("no reachable member remembers an earlier disk of this node")?;
    // Clusters under one CA have the same ID, but each has its own random hash seed.
    if let Some(other) = states.iter().find(|state| !state.spec.parameters.is_same_ring(base.spec.parameters)) {
        return Err(format!(
            "{} and {} belong to different clusters, or one has forged its ring parameters; delete any node that is \
             not a member from `seeds`",
            base.address, other.address
        ));
    }
    if let Some(removal) = members.iter().find_map(|state| state.metadata.registry().removal(me)) {
        return Err(format!("this node is no longer a member: {}; give it a new certificate", removal.by));
    }
    let adopted = members.iter().filter(|state| state.remembers_disk);
    let metadata = adopted.clone().fold(base.metadata.clone(), |merged, state| merged.join(state.metadata.clone()));
    let mut sources = Sources::new();
    // Two addresses can present different certificates of one node.
    for Source { node, issued } in adopted.map(|state| state.source) {
        sources.entry(node).and_modify(|earliest| *earliest = issued.min(*earliest)).or_insert(issued);
    }
    let sources = quarantine::unless_majority(sources, &metadata);
    let mut bootstrap = Bootstrap::joining(&base.spec, metadata);
    bootstrap.sources = sources;
    Ok(bootstrap)
}

/// Asks all `addresses` concurrently. Returns the answers and the errors.
async fn query_all(cx: &ControlContext, addresses: impl Iterator<Item = &HostPort>) -> (Vec<SeedState>, Vec<String>) {
    let mut tasks = JoinSet::new();
    for address in addresses {
        let cx = cx.clone();
        let address = address.clone();
        tasks.spawn(async move { query(&cx, &address).await.map_err(|error| format!("{address}: {error}")) });
    }
    let mut states = Vec::new();
    let mut errors = Vec::new();
    for result in tasks.join_all().await {
        match result {
            Ok(state) => states.push(state),
            Err(error) => errors.push(error),
        }
    }
    // A stable order keeps the same errors from being logged again.
    errors.sort();
    (states, errors)
}

async fn query(cx: &ControlContext, address: &HostPort) -> Result<SeedState, Box<dyn std::error::Error + Send + Sync>> {
    let rpc = dial_seed(cx, address, CONNECT_TIMEOUT).await?;
    let frame = rpc.call(Kind::Rejoin, encode_control(&cx.cluster.quarantine().sources()), REPLY_TIMEOUT).await?;
    if frame.kind() != Some(Kind::RejoinReply) {
        return Err(format!("unexpected reply of kind {}", frame.header.kind).into());
    }
    let RejoinReply { spec, remembers_disk, metadata } = decode_control(&frame.body, "rejoin reply")?;
    let source = Source::of(rpc.peer()).ok_or("the seed is not a node")?;
    Ok(SeedState {
        source,
        address: address.clone(),
        spec,
        remembers_disk,
        metadata: ClusterMetadata::from_record(&metadata)?,
    })
}

#[cfg(test)]
mod tests {
    use quorate_protocol::access::AccessPolicy;
    use quorate_protocol::purge::DiskOrigin;
    use quorate_protocol::ring::{Layout, Removal, RemovedBy, RingParameters, Roster};
    use quorate_protocol::types::ClusterId;

    use super::*;

    const ME: NodeId = NodeId::new(1);
    const SEED: NodeId = NodeId::new(2);

    fn seed(hash_seed: u64, remembers_disk: bool) -> SeedState {
        let address: HostPort = "n1:7400".parse().unwrap();
        let roster = Roster::sample([1, 2]);
        let parameters = RingParameters { partitions: 4, replicas: 3, hash_seed };
        let metadata = ClusterMetadata::initial(&roster, Layout::initial(&roster, parameters).unwrap()).unwrap();
        let spec = ClusterSpec::initial(ClusterId::new(1), roster, parameters, [7; 16]).unwrap();
        let source = Source { node: SEED, issued: 5.into() };
        SeedState { source, address, spec, remembers_disk, metadata }
    }

    #[test]
    fn one_member_must_remember_the_disk() {
        assert!(combine(ME, &[seed(1, false)]).unwrap_err().contains("earlier disk"));
        assert_eq!(combine(ME, &[seed(1, false), seed(1, true)]).unwrap().disk_origin(), DiskOrigin::Replaced);
    }

    /// The seed claims that it and this node are the only members, but there are three replicas.
    #[test]
    fn short_member_list_does_not_make_one_seed_a_majority() {
        assert_eq!(combine(ME, &[seed(1, true)]).unwrap().sources, [(SEED, 5.into())].into());
    }

    #[test]
    fn seed_with_a_revoked_certificate_is_not_adopted() {
        let identity = quorate_pki::Identity { cluster: ClusterId::new(1), role: quorate_pki::Role::Node(SEED) };
        let revocation = AccessPolicy::certificate_revocation(identity.to_string(), 6.into());
        let mut renewed = seed(1, true);
        renewed.source.issued = 6.into();
        renewed.metadata = renewed.metadata.with_access(revocation);
        assert_eq!(combine(ME, &[seed(1, true), renewed]).unwrap().sources, [(SEED, 6.into())].into());
    }

    #[test]
    fn seeds_of_different_clusters_are_rejected() {
        assert!(combine(ME, &[seed(1, true), seed(2, false)]).unwrap_err().contains("different clusters"));
    }

    #[test]
    fn stale_seed_does_not_hide_a_removal() {
        let mut current = seed(1, false);
        let removal = Removal { by: RemovedBy::Itself, accept_loss: false };
        let registry = current.metadata.registry().clone().with_removal(ME, removal);
        current.metadata = current.metadata.next(registry, current.metadata.layout().clone()).unwrap();
        assert!(combine(ME, &[seed(1, true), current]).unwrap_err().contains("no longer a member"));
    }
}
