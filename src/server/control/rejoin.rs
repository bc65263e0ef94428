//! The requests of a node that has no control links: it has an empty data directory, is quarantined, or was removed.
//!
//! `quorate_protocol::control` decides whom such a node asks, and what follows from the answers.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use quorate_protocol::control::{SeedState, further_addresses};
use quorate_protocol::ring::{ClusterMetadata, Member};
use quorate_protocol::types::{HostPort, NodeId};
use quorate_protocol::wire::{Kind, decode_control, encode_control};
use tokio::sync::oneshot;

use crate::cluster::command::ControlCommand;
use crate::cluster::context::ControlContext;
use crate::cluster::revocation::source_of;
use crate::cluster::seeds::dial_seed;
use crate::status::readiness::Readiness;

/// The pause between attempts. Each one costs every seed a handshake.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for connecting to a seed. A seed that is down delays the rejoin by this much.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for a seed's reply, which may have several megabytes.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

type RequestError = Box<dyn std::error::Error + Send + Sync>;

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
    if cx.cluster.snapshot().quarantine.is_active() {
        let sources = cx.cluster.snapshot().quarantine.sources().clone();
        tracing::info!(
            ?sources,
            "quarantined until a majority of the members has confirmed the sources of the rejoin; in a cluster of two \
             members, run `quorate cluster accept-loss`"
        );
    }
    while cx.cluster.snapshot().quarantine.is_active() {
        request_confirmations(&cx).await;
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Passes the answers of the members that are not yet sources to the control thread, each as soon as it arrives.
async fn request_confirmations(cx: &ControlContext) {
    let addresses = cx.cluster.snapshot().unconfirmed_addresses(&cx.local.config.seeds);
    let mut queries: FuturesUnordered<_> = addresses.iter().map(|address| query(cx, address)).collect();
    while let Some(result) = queries.next().await {
        match result {
            // The request is repeated if the queue is full.
            Ok(state) => drop(cx.commands.try_send(ControlCommand::ConfirmSources(Box::new(state)))),
            Err(error) => tracing::debug!(%error, "failed to ask a member to confirm the rejoin"),
        }
    }
}

async fn try_rejoin(cx: &ControlContext, attempt: usize) -> Result<(), String> {
    let (mut states, errors) = query_all(cx, &cx.local.config.seeds).await;
    if states.is_empty() {
        return Err(errors.join("; "));
    }
    states.extend(query_all(cx, &further_addresses(cx.local.id, &states, attempt)).await.0);
    let (reply_tx, reply_rx) = oneshot::channel();
    let stopping = "this node is shutting down";
    cx.commands.send(ControlCommand::Rejoin(states, reply_tx)).await.map_err(|_| stopping)?;
    reply_rx.await.map_err(|_| stopping)?.map_err(|failure| failure.message)
}

/// Asks all `addresses` concurrently. Returns the answers and the errors.
async fn query_all(cx: &ControlContext, addresses: &[HostPort]) -> (Vec<SeedState>, Vec<String>) {
    let mut states = Vec::new();
    let mut errors = Vec::new();
    for (address, result) in addresses.iter().zip(join_all(addresses.iter().map(|address| query(cx, address))).await) {
        match result {
            Ok(state) => states.push(state),
            Err(error) => errors.push(format!("{address}: {error}")),
        }
    }
    (states, errors)
}

async fn query(cx: &ControlContext, address: &HostPort) -> Result<SeedState, RequestError> {
    let rpc = dial_seed(cx, address, CONNECT_TIMEOUT).await?;
    let sources = encode_control(cx.cluster.snapshot().quarantine.sources());
    let frame = rpc.call(Kind::Rejoin, sources, REPLY_TIMEOUT).await?;
    if frame.kind() != Some(Kind::RejoinReply) {
        return Err(format!("unexpected reply of kind {}", frame.header.kind).into());
    }
    let source = source_of(rpc.peer()).ok_or("the seed is not a node")?;
    Ok(SeedState::new(source, address.clone(), decode_control(&frame.body, "rejoin reply")?)?)
}

/// Sends the metadata with this node's own removal to `recipients`, once. A member that has it refuses the connection.
pub(super) async fn offer_removal(cx: &ControlContext, metadata: &ClusterMetadata, recipients: &[NodeId]) {
    let offer = async |member: &Member| -> Result<(), RequestError> {
        let rpc = dial_seed(cx, &member.address, CONNECT_TIMEOUT).await?;
        if rpc.peer().node() != Some(member.id) {
            return Err("another node has the member's address".into());
        }
        rpc.call(Kind::Metadata, metadata.to_record().into(), CONNECT_TIMEOUT).await?;
        Ok(())
    };
    let recipients = metadata.registry().members().filter(|member| recipients.contains(&member.id));
    for error in join_all(recipients.map(offer)).await.into_iter().filter_map(Result::err) {
        tracing::debug!(%error, "failed to send this node's removal to a member");
    }
}
