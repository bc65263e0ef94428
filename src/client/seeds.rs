//! Selection of a working member among a list of addresses.
//!
//! A node that completes the handshake may still be of no use: it may have lost its disk, or never reply. An address
//! therefore counts only once it has answered a request. The IP addresses of a name are tried one by one, because
//! they may lead to different nodes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::types::HostPort;
use quorate_transport::{ATTEMPT_STAGGER, first_success, resolve};

use crate::admin::AdminClient;
use crate::dialer::Dialer;
use crate::error::ClientError;

/// The addresses to try, and the time limits for each.
pub(crate) struct Seeds {
    pub(crate) addresses: Vec<HostPort>,
    /// The time to wait for one address before also trying the next.
    pub(crate) stagger: Duration,
    /// The limit for each lookup, connection attempt and request.
    pub(crate) timeout: Duration,
}

impl Seeds {
    /// Returns the result of `request` at the first node where it succeeds. It may run on several nodes.
    pub(crate) async fn first_reply<T, F: Future<Output = Result<T, ClientError>>>(
        self,
        dialer: &Arc<Dialer>,
        request: impl Fn(AdminClient) -> F,
    ) -> Result<T, ClientError> {
        if self.addresses.is_empty() {
            return Err(ClientError::NoNodes);
        }
        let timeout = self.timeout;
        let request = &request;
        let try_ip = move |at: SocketAddr| async move {
            request(AdminClient::connect_with(dialer.clone(), at.into(), None, timeout).await?).await
        };
        let try_seed = move |seed: HostPort| async move {
            let resolved = resolve(&seed, timeout).await.map_err(|error| error.to_string())?;
            first_success(resolved, ATTEMPT_STAGGER, try_ip).await.map_err(|errors| describe(&seed, errors))
        };
        first_success(self.addresses, self.stagger, try_seed).await.map_err(|tried| ClientError::Unreachable { tried })
    }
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
