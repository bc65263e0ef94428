//! Discovery of members whose addresses have changed.
//!
//! Addresses are part of the cluster metadata, which gossip spreads. Gossip needs control links in both directions, so
//! this module exchanges the metadata where they are missing:
//!
//! - A member that this node reaches, but that has not connected back, may not know this node's address.
//! - A member that this node does not reach may have moved. This node then contacts its seeds, and accepts any other
//!   member there. If it reaches no member at all, it also tries the addresses that the members had when it
//!   started, because they may have swapped them.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures_util::future::{join, join_all};
use quorate_pki::ExpectedNode;
use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::types::HostPort;
use quorate_protocol::wire::Kind;
use quorate_transport::session::HANDSHAKE_TIMEOUT;
use quorate_transport::{
    AuthPolicy as _, ConnectionPurpose, LOOKUP_TIMEOUT, Link, Peer, RpcClient, SessionError, SessionOptions, connect,
    resolve, try_each,
};

use super::command::ControlCommand;
use super::context::ControlContext;
use crate::state::cluster::ClusterState;

/// The pause between attempts while a link is missing or a name does not resolve.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between lookups otherwise, so that a broken resolver is reported before a link depends on it.
const RECHECK_INTERVAL: Duration = Duration::from_secs(15);
/// Maximum number of former member addresses that are tried. One that answers is enough.
const FORMER_ADDRESSES_MAX: usize = 16;

/// Returns the members' addresses. Must be called before the node announces its address, which replaces its former one.
pub(crate) fn former_addresses(cluster: &ClusterState) -> Vec<HostPort> {
    let view = cluster.view();
    let members = view.iter().flat_map(|view| view.roster.members());
    members.map(|member| member.address.clone()).take(FORMER_ADDRESSES_MAX).collect()
}

/// Sends this node's address to the members that have not connected back, until the node stops.
pub(crate) async fn send_addresses(cx: ControlContext) {
    loop {
        tokio::time::sleep(RETRY_INTERVAL).await;
        for member in cx.peers.links().values().filter_map(Link::peer) {
            send_address_unless_connected(&cx, &member);
        }
    }
}

/// Sends the cluster metadata over the link to `member`, unless that process has connected to this node.
pub(crate) fn send_address_unless_connected(cx: &ControlContext, member: &Peer) {
    if let Some(node) = member.node()
        && !cx.accept_policy.authorizer.is_connected(node, member.hello().process_id())
    {
        cx.peers.send_metadata(node);
    }
}

/// Opens a control session with any node of the cluster at `seed`.
pub(crate) async fn dial_seed(
    cx: &ControlContext,
    seed: &HostPort,
    timeout: Duration,
) -> Result<RpcClient, SessionError> {
    let config = cx.client_config(ExpectedNode::AnyNode);
    let hello = cx.peers.hello();
    let options = SessionOptions { purpose: ConnectionPurpose::Control, handshake_timeout: timeout };
    let addresses = resolve(seed, LOOKUP_TIMEOUT).await?;
    let session = try_each(addresses, |at| connect(&cx.endpoint, config.clone(), at, None, &hello, options)).await?;
    let opened = tokio::time::timeout(timeout, RpcClient::open(session, cx.accept_policy.stats.clone())).await;
    let (client, driver) = opened.unwrap_or(Err(SessionError::Unreachable(timeout)))?;
    quorate_frontend::spawn(async { drop(driver.await) });
    Ok(client)
}

/// Looks up the configured names periodically, and contacts the seeds whenever a control link is down.
pub(crate) async fn search(cx: ControlContext, former: Vec<HostPort>) {
    let config = &cx.local.config;
    let mut all_resolved = false;
    let mut resolved_at = Instant::now();
    loop {
        tokio::time::sleep(RETRY_INTERVAL).await;
        let links = cx.peers.links();
        let connected: Vec<_> = links.values().filter_map(Link::peer).map(|peer| peer.address()).collect();
        let is_complete = connected.len() == links.len();
        if is_complete && all_resolved && resolved_at.elapsed() < RECHECK_INTERVAL {
            continue;
        }
        let former = if connected.is_empty() { former.as_slice() } else { &[] };
        let own = resolve(&config.advertise, LOOKUP_TIMEOUT);
        let seeds: Vec<_> = config.seeds.iter().chain(former).map(|seed| resolve(seed, LOOKUP_TIMEOUT)).collect();
        let (own, seeds) = join(own, join_all(seeds)).await;
        let configured = seeds.iter().take(config.seeds.len()).chain([&own]);
        let errors: BTreeSet<_> =
            configured.filter_map(|resolved| Some(resolved.as_ref().err()?.to_string())).collect();
        all_resolved = errors.is_empty();
        resolved_at = Instant::now();
        cx.peers.set_resolve_errors(errors.into_iter().collect());
        if is_complete {
            continue;
        }
        // One name can stand for many nodes, so each of its addresses is a separate seed.
        let mut seeds: BTreeSet<_> = seeds.into_iter().flatten().flatten().collect();
        for known in own.iter().flatten().chain(&connected).chain([&config.listen]) {
            seeds.remove(known);
        }
        let results = join_all(seeds.iter().map(|seed| exchange_metadata(&cx, *seed))).await;
        for (seed, result) in seeds.iter().zip(results) {
            if let Err(error) = result {
                tracing::debug!(%seed, %error, "failed to exchange the cluster metadata with a seed");
            }
        }
    }
}

async fn exchange_metadata(
    cx: &ControlContext,
    seed: SocketAddr,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let client = dial_seed(cx, &seed.into(), HANDSHAKE_TIMEOUT).await?;
    let (Some(node), Some(ours)) = (client.peer().node(), cx.cluster.metadata()) else { return Ok(()) };
    // A node certificate alone gives no right to read or change the metadata, and only members have links.
    if cx.peers.links().get(&node).ok_or("the seed is not a member")?.is_up() {
        return Ok(());
    }
    cx.cluster.snapshot().quarantine.check(Some(node))?;
    // The metadata of a clone would list the member at the clone's address.
    cx.accept_policy.authorizer.authorize_hello(client.peer().identity(), client.peer().hello(), seed)?;
    let reply = client.call(Kind::Metadata, ours.to_record().into(), HANDSHAKE_TIMEOUT).await?;
    let theirs = ClusterMetadata::from_record(&reply.body)?;
    cx.enforce_policy_of(&theirs);
    Ok(cx.commands.try_send(ControlCommand::Metadata(Box::new(theirs), None))?)
}
