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
//! A node rejoins only if some member remembers a disk epoch of it. Otherwise it has never joined, and an
//! administrator's `Create` may be about to arrive. Joining first would mark the partitions of a new cluster as lost,
//! and one without a second owner could never be verified.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::types::{HostPort, NodeId};
use quorate_protocol::wire::{Kind, RejoinReply, decode_with_layout, encode_control};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::bootstrap::Bootstrap;
use super::control_thread::ControlPlane;
use crate::cluster::rpc::{ControlCommand, ControlContext};
use crate::cluster::seeds::dial_seed;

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
    node: NodeId,
    address: HostPort,
    reply: RejoinReply,
    metadata: ClusterMetadata,
}

impl ControlPlane {
    /// Encodes the reply to the `Rejoin` request of `member`, or returns `None` if this node has no cluster either.
    pub(super) fn rejoin_reply(&self, member: NodeId) -> Option<Bytes> {
        let reply = RejoinReply { spec: self.spec.clone()?, remembers_disk: self.epochs.remembers_disk_of(member) };
        Some([encode_control(&reply), self.shared.metadata()?.to_record().into()].concat().into())
    }
}

/// Tries to rejoin through the configured seeds, if there are any, until the node is a member by any means.
pub(super) async fn run(cx: ControlContext) {
    let mut attempt = 0;
    while cx.shared.view().is_none() && !cx.shared.config.seeds.is_empty() {
        match try_rejoin(&cx, attempt).await {
            Ok(()) => return tracing::info!("rejoined the cluster with an empty data directory"),
            Err(error) if cx.shared.view().is_none() && cx.shared.readiness.set_rejoin_error(&error) => {
                tracing::info!(error, "cannot rejoin through the seeds, which is normal for a new node; retrying");
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        attempt += 1;
    }
}

async fn try_rejoin(cx: &ControlContext, attempt: usize) -> Result<(), String> {
    let (mut states, errors) = query_all(cx, cx.shared.config.seeds.iter()).await;
    let roster = states.first().ok_or_else(|| errors.join("; "))?.metadata.roster();
    if !states.iter().any(|state| state.reply.remembers_disk) {
        let batch = roster.members().chunks(OTHER_MEMBERS_MAX).cycle().nth(attempt).unwrap_or_default();
        let others: Vec<_> = batch.iter().filter(|it| it.id != cx.shared.node).map(|it| &it.address).collect();
        states.extend(query_all(cx, others.into_iter()).await.0);
    }
    let bootstrap = Box::new(combine(cx.shared.node, &states)?);
    let (reply_tx, reply_rx) = oneshot::channel();
    let stopping = "this node is shutting down";
    cx.commands.send(ControlCommand::Create(bootstrap, reply_tx)).await.map_err(|_| stopping)?;
    reply_rx.await.map_err(|_| stopping)?.map(drop).map_err(|failure| failure.message)
}

/// Merges the members' answers into the state with which `me` rejoins, or returns why it must not.
fn combine(me: NodeId, states: &[SeedState]) -> Result<Bootstrap, String> {
    // A node certificate alone must not suffice to add grants or members. An answer that disowns the real members
    // achieves only that the node keeps waiting.
    let is_member = |state: &&SeedState| {
        let mut registries = states.iter().map(|other| other.metadata.registry());
        registries.all(|it| it.member(state.node).is_some() && it.removal(state.node).is_none())
    };
    let (members, others): (Vec<_>, Vec<_>) = states.iter().partition(is_member);
    if members.is_empty() {
        let addresses: Vec<_> = others.iter().map(|state| state.address.to_string()).collect();
        return Err(format!(
            "{} belong to different clusters or disagree about the members; correct `seeds`",
            addresses.join(", ")
        ));
    }
    let base = members.iter().find(|state| state.reply.remembers_disk);
    let base = base.ok_or("no reachable member remembers an earlier disk of this node")?;
    // Clusters under one CA have the same ID, but each has its own random hash seed.
    if let Some(other) = states.iter().find(|state| state.reply.spec.parameters != base.reply.spec.parameters) {
        return Err(format!("{} and {} belong to different clusters; correct `seeds`", base.address, other.address));
    }
    let metadata = members.iter().fold(base.metadata.clone(), |merged, state| merged.join(state.metadata.clone()));
    if let Some(removal) = metadata.registry().removal(me) {
        return Err(format!("this node is no longer a member: {}; give it a new certificate", removal.by));
    }
    Ok(Bootstrap::joining(&base.reply.spec, metadata))
}

/// Asks all `addresses` concurrently. Returns the answers and the errors.
async fn query_all(cx: &ControlContext, addresses: impl Iterator<Item = &HostPort>) -> (Vec<SeedState>, Vec<String>) {
    let mut tasks = JoinSet::new();
    for address in addresses {
        let (cx, address) = (cx.clone(), address.clone());
        tasks.spawn(async move { query(&cx, &address).await.map_err(|error| format!("{address}: {error}")) });
    }
    let (mut states, mut errors) = (Vec::new(), Vec::new());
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
    let frame = rpc.call(Kind::Rejoin, Bytes::new(), REPLY_TIMEOUT).await?;
    if frame.kind() != Some(Kind::RejoinReply) {
        return Err(format!("unexpected reply of kind {}", frame.header.kind).into());
    }
    let (reply, record) = decode_with_layout(&frame.body, "rejoin reply")?;
    let node = rpc.peer().node().ok_or("the seed is not a node")?;
    Ok(SeedState { node, address: address.clone(), reply, metadata: ClusterMetadata::from_record(record)? })
}

#[cfg(test)]
mod tests {
    use quorate_protocol::purge::DiskOrigin;
    use quorate_protocol::ring::{Layout, Member, Removal, RemovedBy, RingParameters, Roster};
    use quorate_protocol::types::ClusterId;
    use quorate_protocol::wire::ClusterSpec;

    use super::*;

    const ME: NodeId = NodeId::new(1);
    const SEED: NodeId = NodeId::new(2);

    fn seed(hash_seed: u64, remembers_disk: bool) -> SeedState {
        let address: HostPort = "n1:7400".parse().unwrap();
        let member = Member { id: ME, name: "n1".to_owned(), zone: String::new(), weight: 1, address: address.clone() };
        let other = Member { id: SEED, name: "n2".to_owned(), ..member.clone() };
        let roster = Roster::new(vec![member, other]).unwrap();
        let parameters = RingParameters { partitions: 4, replicas: 3, hash_seed };
        let metadata = ClusterMetadata::initial(&roster, Layout::initial(&roster, parameters).unwrap()).unwrap();
        let spec = ClusterSpec::initial(ClusterId::new(1), roster, parameters, [7; 16]).unwrap();
        SeedState { node: SEED, address, reply: RejoinReply { spec, remembers_disk }, metadata }
    }

    #[test]
    fn one_member_must_remember_the_disk() {
        assert!(combine(ME, &[seed(1, false)]).unwrap_err().contains("earlier disk"));
        assert_eq!(combine(ME, &[seed(1, false), seed(1, true)]).unwrap().disk_origin(), DiskOrigin::Replaced);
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
