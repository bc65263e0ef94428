//! The pace of questions on the control port: nobody who asks how a node is keeps it from saying that it lives.
//!
//! Status, counts and views are put together on the control thread, which also answers the members' probes: a client
//! that asks without end would have the node called unreachable. So clients and administrators have leaves to ask,
//! which come back with time: those of a session, those of its certificate's name, and those of all of its kind.
//!
//! ```text
//!   a leave is there     the question is looked at
//!   none is              it is refused, with when to ask again, and the session is not read for a second
//! ```
//!
//! A frame that its sender may not send needs one too: to refuse it costs as much. Members ask as they like: they have
//! the roster's word, and what they ask is part of the protocol.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_pki::Role;
use quorate_protocol::wire::{Failure, Frame};
use quorate_transport::client_quota::ClientUsage;
use quorate_transport::{FrameSender, Peer, ReadGate, RequestHandler, failure_frame};
use tokio::time::Instant;

use super::token_bucket::{Rate, TokenBucket};

/// Questions of one session: `quorate top` asks twice a second.
const SESSION_RATE: Rate = Rate { per_second: 50, burst: 100 };
/// Of all sessions with one name: half, so that there is something left for others.
const IDENTITY_RATE: Rate = Rate { per_second: 1_000, burst: 2_000 };
/// Of all clients: some hundredths of a core, and a thousand programs that start at once.
const CLIENTS_RATE: Rate = Rate { per_second: 2_000, burst: 4_000 };
/// Of all administrators, whom no client keeps from finding out what goes on.
const ADMINS_RATE: Rate = Rate { per_second: 1_000, burst: 2_000 };

/// How long a session is not read that asked too much. To refuse a batch of a thousand takes a millisecond.
const PAUSE: Duration = Duration::from_secs(1);

/// The leaves of a whole node.
#[derive(Debug, Default)]
struct NodeBuckets {
    clients: TokenBucket,
    administrators: TokenBucket,
    by_role: ClientUsage<TokenBucket>,
}

/// The pace of a whole node. Clones are the same one.
#[derive(Debug, Clone, Default)]
pub(crate) struct RateLimiter(Arc<NodeBuckets>);

impl RateLimiter {
    /// Puts itself before the handler of a session with somebody. The gate is the one that the session is served with.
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

/// A handler that is asked at a bounded pace.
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
        let text = format!("{scope} may ask this node's control port {per_second} times a second; ask again, slower");
        Err(Failure::overloaded(text, PAUSE))
    }

    /// Reads nothing more for a while. What was read already is refused, which costs little.
    fn pause(&self) {
        if self.gate.is_open() {
            self.gate.close();
            let gate = self.gate.clone();
            tokio::spawn(async move {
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
            tracing::trace!(%error, "the asker does not take its refusal");
        }
        false
    }

    fn on_frame(&self, peer: &Peer, sender: &FrameSender, frame: Frame) {
        self.handler.on_frame(peer, sender, frame);
    }

    fn on_datagram(&self, peer: &Peer, datagram: Bytes) {
        self.handler.on_datagram(peer, datagram);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One certificate had an administrator's rotation of keys refused, three times out of five.
    #[tokio::test]
    async fn name_that_asks_all_it_may_leaves_administrators_and_other_clients_theirs() {
        let limiter = RateLimiter::default();
        let count_admitted = |role: &Role, times: u32| {
            let handler = limiter.wrap(|_: &Peer, _: &FrameSender, _: Frame| {}, ReadGate::new(), role);
            (0..times).filter(|_| handler.try_acquire(role).is_ok()).count()
        };
        let (app, other) = (Role::client("app").unwrap(), Role::client("other").unwrap());
        // Its account lasts as long as it has a connection.
        let _first = limiter.0.by_role.get_or_create(&app);
        let greedy: usize = (0..100).map(|_| count_admitted(&app, 100)).sum();
        assert!((2_000..4_000).contains(&greedy), "{greedy} questions of one name were answered at once");
        assert_eq!(count_admitted(&other, 50), 50);
        assert_eq!(count_admitted(&Role::admin("ops").unwrap(), 50), 50);
    }
}
