//! Selection of a working member among a list of addresses.
//!
//! A node that completes the handshake may still be of no use: it may have lost its disk, or never reply. An address
//! therefore counts only once it has answered a request. The IP addresses of a name are tried one by one, because
//! they may lead to different nodes.
//!
//! A member that is unhealthy or cut off is the last choice. Its view may be old, as when it has not learned that it is
//! out, and it cannot store or pass on a change.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::ring::Layout;
use quorate_protocol::types::HostPort;
use quorate_protocol::wire::{NodeStatus, ViewReply};
use quorate_transport::{ATTEMPT_STAGGER, first_success, resolve};

use crate::admin::AdminClient;
use crate::clock::ClockReading;
use crate::dialer::Dialer;
use crate::error::ClientError;

/// Time to wait for one address before also trying the next.
const SEED_STAGGER: Duration = Duration::from_millis(250);
/// The time for which the reply of an impaired member is held back, so that the next three addresses are tried.
const IMPAIRED_DELAY: Duration = SEED_STAGGER.saturating_mul(4);
/// The number of peers from which a member that reaches none is probably cut off, and not the last one that runs.
const ISOLATION_PEERS_MIN: usize = 3;

/// The cluster's members and partition layout, with the connection over which the client fetched them.
pub(crate) struct FetchedView {
    pub(crate) admin: AdminClient,
    pub(crate) view: ViewReply,
    pub(crate) layout: Layout,
    pub(crate) clock: ClockReading,
}

/// Fetches the view of the first member that provides it. `timeout` limits each lookup, connection attempt and request.
pub(crate) async fn fetch_first_view(
    dialer: &Arc<Dialer>,
    addresses: Vec<HostPort>,
    timeout: Duration,
) -> Result<FetchedView, ClientError> {
    let has_choice = match addresses.as_slice() {
        [] => return Err(ClientError::NoNodes),
        [only] => only.ip().is_none(),
        _ => true,
    };
    let try_ip = move |at: SocketAddr| async move {
        let admin = AdminClient::connect_with(dialer.clone(), at.into(), None, timeout).await?;
        let ((view, layout), clock) = tokio::try_join!(admin.ring(), ClockReading::fetch(&admin))?;
        if has_choice && is_impaired(&clock.status) {
            tokio::time::sleep(IMPAIRED_DELAY).await;
        }
        Ok(FetchedView { admin, view, layout, clock })
    };
    let try_seed = move |seed: HostPort| async move {
        let resolved = resolve(&seed, timeout).await.map_err(|error| error.to_string())?;
        first_success(resolved, ATTEMPT_STAGGER, try_ip).await.map_err(|errors| describe(&seed, errors))
    };
    first_success(addresses, SEED_STAGGER, try_seed).await.map_err(|tried| ClientError::Unreachable { tried })
}

fn is_impaired(status: &NodeStatus) -> bool {
    let is_isolated = status.peers.len() >= ISOLATION_PEERS_MIN && status.peers.iter().all(|peer| !peer.connected);
    is_isolated || status.health.is_unhealthy()
}

/// Describes the failures at the IP addresses of `seed`, without repeating `seed`, which `Unreachable` prints.
fn describe(seed: &HostPort, errors: Vec<(SocketAddr, ClientError)>) -> String {
    let reasons = errors.into_iter().map(|(at, error)| {
        let reason = match error {
            ClientError::Session { source, .. } => source.to_string(),
            ClientError::Rejected { failure, .. } => failure.to_string(),
            error => error.to_string(),
        };
        if seed.ip().is_some() { reason } else { format!("at {at}: {reason}") }
    });
    reasons.collect::<Vec<_>>().join("; ")
}
