//! The entrance of a port: who connects is greeted, finds a place, and is served.
//!
//! ```text
//!   first packet --greeting: TLS, belief, hello--> a place of its own kind --> served until the session ends
//!        \-- many are being greeted: come back with a token, which shows that the address is yours, and not too often
//! ```

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use quorate_pki::Identity;
use quorate_protocol::wire::Hello;
use quorate_transport::{Policy, Purpose, Purses, Session, SessionError, Tally, Terms, accept};
use tokio::time::Instant;

use super::handshakes::{Greeting, Greetings, Reception};
use super::rejection_log::Refusals;
use super::sessions::{SessionPlace, SessionPlaces};
use crate::cluster::authorize::RosterPolicy;

/// Who receives the sessions of a port.
pub(crate) trait Host: Clone + Send + Sync + 'static {
    /// What this node says first.
    fn hello(&self) -> Hello;

    /// Serves a session, and says why it ended.
    fn serve(self, session: Session) -> impl Future<Output = SessionError> + Send;
}

/// What all entrances of a node go by. Clones are the same.
#[derive(Debug, Clone)]
pub(crate) struct HouseRules {
    pub(crate) policy: RosterPolicy,
    pub(crate) tally: Arc<Tally>,
    /// For what the lanes of clients hold.
    pub(crate) purses: Purses,
    /// What the log has to tell.
    pub(crate) refusals: Refusals,
}

/// Where connections to a port come in.
#[derive(Debug)]
pub(crate) struct Entrance {
    endpoint: quinn::Endpoint,
    purpose: Purpose,
    rules: HouseRules,
    places: SessionPlaces,
}

impl Entrance {
    /// Of an endpoint that accepts.
    pub(crate) fn new(endpoint: quinn::Endpoint, purpose: Purpose, rules: HouseRules) -> Self {
        Self { endpoint, purpose, rules, places: SessionPlaces::default() }
    }

    /// Takes connections until the endpoint closes; each is one task.
    pub(crate) async fn receive(self, host: impl Host) {
        let greetings = Greetings::default();
        let entrance = Arc::new(self);
        while let Some(incoming) = entrance.endpoint.accept().await {
            let (from, checked) = (incoming.remote_address().ip(), incoming.remote_address_validated());
            match greetings.receive(from, checked, Instant::now()) {
                Reception::Greeted => {
                    tokio::spawn(entrance.clone().attend(incoming, greetings.begin(), host.clone()));
                }
                Reception::Challenged => {
                    entrance.rules.tally.count_challenged();
                    if let Err(error) = incoming.retry() {
                        tracing::debug!(%error, "an address that was not checked cannot be");
                    }
                }
                Reception::PassedOver => {
                    entrance.rules.tally.count_refused();
                    incoming.ignore();
                }
            }
        }
    }

    /// One connection, from its first packet to its end.
    async fn attend(self: Arc<Self>, incoming: quinn::Incoming, mut greeting: Greeting, host: impl Host) {
        let remote = incoming.remote_address().to_string();
        let guest = Guest { entrance: &self, place: OnceLock::new() };
        let (hello, terms) = (host.hello(), Terms::new(self.purpose));
        let greeted = tokio::select! {
            greeted = accept(incoming, &hello, &guest, terms, &self.rules.tally) => greeted,
            () = greeting.makes_way() => {
                self.rules.tally.count_refused();
                Err(SessionError::MadeWay)
            }
        };
        drop(greeting);
        match greeted {
            Ok(session) => {
                let peer = session.peer().clone();
                let error = host.serve(guest.endow(session)).await;
                tracing::debug!(?peer, %error, "session ended");
                if error.is_malformed() {
                    self.rules.refusals.note(format!("{peer:?}"), &error);
                }
            }
            Err(error) => self.rules.refusals.note(remote, &error),
        }
    }
}

/// The node's policy toward one connection: whoever is welcome takes a place, and has it until the guest is gone.
struct Guest<'a> {
    entrance: &'a Entrance,
    place: OnceLock<SessionPlace>,
}

impl Guest<'_> {
    /// A session with what its peer may have of this node's memory.
    fn endow(&self, session: Session) -> Session {
        if session.peer().node().is_some() {
            // A member's lanes are bounded by its own queues; what clients leave lying must not cost it any.
            return session;
        }
        let session = session.paid_from(&self.entrance.rules.purses);
        if self.place.get().is_some_and(SessionPlace::is_wide) { session.widened() } else { session }
    }
}

impl Policy for Guest<'_> {
    fn believe(&self, identity: &Identity) -> Result<(), String> {
        self.entrance.rules.policy.believe(identity)
    }

    fn welcome(&self, identity: &Identity, hello: &Hello, from: SocketAddr) -> Result<(), String> {
        self.entrance.rules.policy.welcome(identity, hello, from)?;
        let place = self.entrance.places.take(&identity.role)?;
        self.place.set(place).expect("a connection is greeted once");
        Ok(())
    }
}
