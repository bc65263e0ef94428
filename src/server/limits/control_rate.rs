//! Rate limits on the control port, so that status requests cannot delay failure detection.
//!
//! The control thread builds status, stats and view replies, and also replies to the members' probes. An unthrottled
//! client could therefore make the node appear unreachable. Each request from a client or administrator takes a token
//! from three buckets: one per session, one per certificate name and one per role.
//!
//! If a bucket is empty, the request is rejected with a retry delay, and the session is not read for one second.
//!
//! Unauthorized frames also take tokens, because rejecting them costs as much. Members are exempt, since they are on
//! the roster and the protocol depends on their requests.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_frontend::spawn;
use quorate_pki::Role;
use quorate_protocol::wire::{Failure, Frame};
use quorate_transport::client_quota::ClientUsage;
use quorate_transport::{FrameSender, Peer, ReadGate, RequestHandler, failure_frame};
use tokio::time::Instant;

use super::token_bucket::{Rate, TokenBucket};

/// The rate of status and administration requests allowed per connection. For comparison, `quorate top` sends two
/// requests per second.
const SESSION_RATE: Rate = Rate { per_second: 50, burst: 100 };
/// The rate of status and administration requests allowed per certificate name. It is half of the limit for all clients
/// together, so that one client cannot starve the others.
const IDENTITY_RATE: Rate = Rate { per_second: 1_000, burst: 2_000 };
/// The rate of status and administration requests allowed for all clients together. Serving this rate costs a few
/// percent of a core. The burst lets a thousand programs start simultaneously.
const CLIENTS_RATE: Rate = Rate { per_second: 2_000, burst: 4_000 };
/// The control request rate allowed for all administrators together. Clients cannot use up this separate limit.
const ADMINS_RATE: Rate = Rate { per_second: 1_000, burst: 2_000 };

/// The time for which the node stops reading from a connection that exceeded its rate limit. Rejecting the requests is
/// not enough, because that still costs about 1 ms per thousand requests.
const PAUSE: Duration = Duration::from_secs(1);

/// The token buckets that limit the rate of status and administration requests across all connections to a node.
#[derive(Debug, Default)]
struct NodeBuckets {
    clients: TokenBucket,
    administrators: TokenBucket,
    by_role: ClientUsage<TokenBucket>,
}

/// The node-wide rate limiter for status and administration requests. Clones share the same token buckets.
#[derive(Debug, Clone, Default)]
pub(crate) struct RateLimiter(Arc<NodeBuckets>);

impl RateLimiter {
    /// Adds rate limiting to a connection's request handler. `gate` must be the one that pauses reading from that same
    /// connection.
    pub(crate) fn wrap<H: RequestHandler>(&self, handler: H, gate: ReadGate, role: &Role) -> RateLimitedHandler<H> {
        RateLimitedHandler {
            handler,
            gate,
            session: TokenBucket::default(),
            identity: self.0.by_role.get_or_create(role),
            node: self.0.clone(),
        }
    }
}

/// A request handler wrapper that rejects control requests above the rate limits.
pub(crate) struct RateLimitedHandler<H> {
    handler: H,
    gate: ReadGate,
    session: TokenBucket,
    identity: Arc<TokenBucket>,
    node: Arc<NodeBuckets>,
}

impl<H> RateLimitedHandler<H> {
    fn try_acquire(&self, role: &Role) -> Result<(), Failure> {
        let (bucket, kind, rate) = match role {
            Role::Node(_) => return Ok(()),
            Role::Client(_) => (&self.node.clients, "all clients together", CLIENTS_RATE),
            Role::Admin(_) => (&self.node.administrators, "all administrators together", ADMINS_RATE),
        };
        let now = Instant::now();
        let (scope, Rate { per_second, .. }) = if !self.session.try_acquire(now, SESSION_RATE) {
            ("this connection".to_owned(), SESSION_RATE)
        } else if !self.identity.try_acquire(now, IDENTITY_RATE) {
            (format!("all connections of {role}"), IDENTITY_RATE)
        } else if !bucket.try_acquire(now, rate) {
            (kind.to_owned(), rate)
        } else {
            return Ok(());
        };
        self.pause();
        let text = format!(
            "control port rate limit exceeded: {scope} may send {per_second} requests per second; retry with backoff"
        );
        Err(Failure::overloaded(text, PAUSE))
    }

    /// Stops reading from a rate-limited connection for [`PAUSE`]. Frames that were already read are cheap to reject.
    fn pause(&self) {
        if self.gate.is_open() {
            self.gate.close();
            let gate = self.gate.clone();
            spawn(async move {
                tokio::time::sleep(PAUSE).await;
                gate.open();
            });
        }
    }
}

impl<H: RequestHandler> RequestHandler for RateLimitedHandler<H> {
    fn admit(&self, peer: &Peer, sender: &FrameSender, correlation: u64) -> bool {
        let Err(failure) = self.try_acquire(&peer.identity().role) else { return true };
        if let Err(error) = sender.try_send(failure_frame(correlation, &failure)) {
            tracing::trace!(%error, "failed to send a rate limit error");
        }
        false
    }

    fn on_frame(&self, peer: &Peer, sender: &FrameSender, frame: Frame) {
        self.handler.on_frame(peer, sender, frame);
    }

    fn on_denied(&self, peer: &Peer, frame: &Frame) {
        self.handler.on_denied(peer, frame);
    }

    fn on_datagram(&self, peer: &Peer, datagram: Bytes) {
        self.handler.on_datagram(peer, datagram);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: one busy client caused three out of five key rotations by an administrator to be rejected.
    #[tokio::test]
    async fn greedy_client_does_not_starve_admins_or_other_clients() {
        let limiter = RateLimiter::default();
        let count_admitted = |role: &Role, times: u32| {
            let handler = limiter.wrap(|_: &Peer, _: &FrameSender, _: Frame| {}, ReadGate::default(), role);
            (0..times).filter(|_| handler.try_acquire(role).is_ok()).count()
        };
        let app = Role::client("app").unwrap();
        let other = Role::client("other").unwrap();
        // A name's token bucket exists only while it has a connection, so keep one reference alive.
        let _first = limiter.0.by_role.get_or_create(&app);
        let greedy: usize = (0..100).map(|_| count_admitted(&app, 100)).sum();
        assert!((2_000..4_000).contains(&greedy), "admitted a burst of {greedy} requests from one client");
        assert_eq!(count_admitted(&other, 50), 50);
        assert_eq!(count_admitted(&Role::admin("ops").unwrap(), 50), 50);
    }
}
