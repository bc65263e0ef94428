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
use quorate_transport::client_quota::Accounts;
use quorate_transport::{Gate, Handler, LaneSender, Peer, failure_frame};
use tokio::time::Instant;

use super::token_bucket::{Allowance, Leaves};

/// Questions of one session: `quorate top` asks twice a second.
const SESSION: Allowance = Allowance { a_second: 50, at_once: 100 };
/// Of all sessions with one name: half, so that there is something left for others.
const NAME: Allowance = Allowance { a_second: 1_000, at_once: 2_000 };
/// Of all clients: some hundredths of a core, and a thousand programs that start at once.
const CLIENTS: Allowance = Allowance { a_second: 2_000, at_once: 4_000 };
/// Of all administrators, whom no client keeps from finding out what goes on.
const ADMINISTRATORS: Allowance = Allowance { a_second: 1_000, at_once: 2_000 };

/// How long a session is not read that asked too much. To refuse a batch of a thousand takes a millisecond.
const PAUSE: Duration = Duration::from_secs(1);

/// The leaves of a whole node.
#[derive(Debug, Default)]
struct Shared {
    clients: Leaves,
    administrators: Leaves,
    names: Accounts<Leaves>,
}

/// The pace of a whole node. Clones are the same one.
#[derive(Debug, Clone, Default)]
pub(crate) struct Pace(Arc<Shared>);

impl Pace {
    /// Puts itself before the handler of a session with somebody. The gate is the one that the session is served with.
    pub(crate) fn before<H: Handler>(&self, handler: H, gate: Gate, who: &Role) -> Paced<H> {
        Paced { handler, gate, session: Leaves::default(), name: self.0.names.of(who), node: self.0.clone() }
    }
}

/// A handler that is asked at a bounded pace.
pub(crate) struct Paced<H> {
    handler: H,
    gate: Gate,
    session: Leaves,
    name: Arc<Leaves>,
    node: Arc<Shared>,
}

impl<H> Paced<H> {
    fn take_leave(&self, who: &Role) -> Result<(), Failure> {
        let (all, kind, of_kind) = match who {
            Role::Node(_) => return Ok(()),
            Role::Client(_) => (&self.node.clients, "all clients together", CLIENTS),
            Role::Admin(_) => (&self.node.administrators, "all administrators together", ADMINISTRATORS),
        };
        let now = Instant::now();
        let (whose, Allowance { a_second, .. }) = if !self.session.take(now, SESSION) {
            ("this connection".to_owned(), SESSION)
        } else if !self.name.take(now, NAME) {
            (format!("all connections of {who}"), NAME)
        } else if !all.take(now, of_kind) {
            (kind.to_owned(), of_kind)
        } else {
            return Ok(());
        };
        self.pause();
        let text = format!("{whose} may ask this node's control port {a_second} times a second; ask again, slower");
        Err(Failure::overloaded(text, PAUSE))
    }

    /// Reads nothing more for a while. What was read already is refused, which costs little.
    fn pause(&self) {
        if self.gate.is_open() {
            self.gate.shut();
            let gate = self.gate.clone();
            tokio::spawn(async move {
                tokio::time::sleep(PAUSE).await;
                gate.open();
            });
        }
    }
}

impl<H: Handler> Handler for Paced<H> {
    fn admits(&self, peer: &Peer, lane: &LaneSender, correlation: u64) -> bool {
        let Err(failure) = self.take_leave(&peer.identity().role) else { return true };
        if let Err(error) = lane.try_send(failure_frame(correlation, &failure)) {
            tracing::trace!(%error, "the asker does not take its refusal");
        }
        false
    }

    fn on_frame(&self, peer: &Peer, lane: &LaneSender, frame: Frame) {
        self.handler.on_frame(peer, lane, frame);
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
        let pace = Pace::default();
        let asks = |who: &Role, times: u32| {
            let paced = pace.before(|_: &Peer, _: &LaneSender, _: Frame| {}, Gate::new(), who);
            (0..times).filter(|_| paced.take_leave(who).is_ok()).count()
        };
        let (app, other) = (Role::client("app").unwrap(), Role::client("other").unwrap());
        // Its account lasts as long as it has a connection.
        let _first = pace.0.names.of(&app);
        let greedy: usize = (0..100).map(|_| asks(&app, 100)).sum();
        assert!((2_000..4_000).contains(&greedy), "{greedy} questions of one name were answered at once");
        assert_eq!(asks(&other, 50), 50);
        assert_eq!(asks(&Role::admin("ops").unwrap(), 50), 50);
    }
}
