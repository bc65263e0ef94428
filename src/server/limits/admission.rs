//! Admission: how many requests, and bytes of them, a node takes in before it says "slower".
//!
//! ```text
//!   frame --ticket--> inbox, other shards, machine, fsync --answer handed to its lane--> ticket torn
//!      \-- no ticket: answered "overloaded", with when to ask again; the frame is dropped, nothing was begun
//! ```
//!
//! A ticket counts a request, and the bytes of its frame, against its asker's name and against the node, from the
//! moment that it was read until its answer was handed over or nobody is there to take it. A client's name has no more
//! under way than it leaves free, however many sessions it has ([`accounts`](quorate_transport::client_quota)). Clients are
//! refused first: members may have twice as much under way, so that writes which were admitted elsewhere still find
//! their replicas here.
//!
//! Whoever stores large objects has more chunks than there is room for. They wait for their turn: were they refused,
//! and asked again in no order, some uploads would get nothing for as long as others go on.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use quorate_http::Visitor;
use quorate_pki::Role;
use quorate_protocol::wire::Failure;
use quorate_transport::client_quota::{Accounts, leaves_room};
use tokio::time::{Instant, sleep};

/// Requests of a node at once, of clients: as many as one of its shards carries out.
pub(crate) const NODE_REQUESTS_MAX: usize = 16_384;
/// Bytes of their frames: 128 of the usual largest values. A frame that is taken may be the one that goes beyond.
pub(crate) const NODE_REQUEST_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Members may have so many times as much.
const MEMBERS_TIMES: usize = 2;
/// Bytes of answers that all clients of a node leave unread together (`transport::purse`).
pub(crate) const ANSWER_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Bytes of frames that they have begun to send and not finished: as many as of those that are whole.
pub(crate) const BEGUN_BYTES_MAX: usize = NODE_REQUEST_BYTES_MAX;
/// When to ask again: what is under way takes some milliseconds each.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// Those who wait for their turn give up when none of them found room for so long.
const TURN_WITHIN: Duration = Duration::from_secs(30);
/// Whoever is the next one looks for room so often: a chunk is under way for longer.
const LOOK_AGAIN: Duration = Duration::from_millis(5);

/// What a node has taken in. Clones are the same account.
#[derive(Debug, Clone, Default)]
pub(crate) struct Admission {
    node: Arc<Account>,
    names: Accounts<Account>,
    /// Those who come over HTTP without a certificate.
    visitors: Accounts<Account, Visitor>,
    refused: Arc<AtomicU64>,
}

/// Requests and their bytes.
#[derive(Debug, Default)]
struct Account {
    requests: AtomicUsize,
    bytes: AtomicUsize,
    /// Whoever waits holds it while it is the next one. When one found room last.
    turn: tokio::sync::Mutex<Option<Instant>>,
}

/// Whose requests they are.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Asker {
    /// A client's or an administrator's.
    Client(Role),
    /// Somebody's without a certificate, over HTTP.
    Visitor(Visitor),
    /// A member's. Its lanes are bounded by its own queues, and what it sends was admitted there.
    Member,
}

/// The part of one asker.
#[derive(Debug)]
pub(crate) struct AskerAdmission {
    all: Admission,
    own: Arc<Account>,
    asker: Asker,
}

/// A request that was admitted, until its answer is handed over.
#[derive(Debug)]
pub(crate) struct Ticket {
    node: Arc<Account>,
    own: Arc<Account>,
    bytes: usize,
}

impl Admission {
    /// For a session with this peer.
    pub(crate) fn of(&self, who: &Role) -> AskerAdmission {
        let asker = match who {
            Role::Node(_) => Asker::Member,
            Role::Client(_) | Role::Admin(_) => Asker::Client(who.clone()),
        };
        AskerAdmission { all: self.clone(), own: self.names.of(who), asker }
    }

    /// For a request over HTTP. A certificate is one name, however it comes, and a node's is no member's there: what it
    /// asks was admitted nowhere.
    pub(crate) fn of_visitor(&self, who: &Visitor) -> AskerAdmission {
        let (own, asker) = match who {
            Visitor::Certified(role @ (Role::Client(_) | Role::Admin(_))) => return self.of(role),
            Visitor::Certified(Role::Node(_)) | Visitor::Address(_) | Visitor::User(_) => {
                (self.visitors.of(who), Asker::Visitor(who.clone()))
            }
        };
        AskerAdmission { all: self.clone(), own, asker }
    }

    /// Requests that were refused.
    pub(crate) fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Bytes of requests that are admitted and not answered.
    pub(crate) fn bytes(&self) -> usize {
        self.node.bytes.load(Ordering::Relaxed)
    }
}

impl AskerAdmission {
    /// A ticket for a request of so many bytes.
    ///
    /// # Errors
    /// What there is too much of, and when to ask again.
    pub(crate) fn admit(&self, bytes: usize) -> Result<Ticket, Failure> {
        let (own, all) = (self.own.held(), self.all.node.held());
        let is_admitted = match self.asker {
            Asker::Client(_) | Asker::Visitor(_) => {
                leaves_room(own.0, all.0, NODE_REQUESTS_MAX) && leaves_room(own.1, all.1, NODE_REQUEST_BYTES_MAX)
            }
            Asker::Member => {
                all.0 < MEMBERS_TIMES * NODE_REQUESTS_MAX && all.1 < MEMBERS_TIMES * NODE_REQUEST_BYTES_MAX
            }
        };
        if !is_admitted {
            self.all.refused.fetch_add(1, Ordering::Relaxed);
            return Err(Failure::overloaded(self.explain(own, all), RETRY_AFTER));
        }
        self.own.add(bytes);
        self.all.node.add(bytes);
        Ok(Ticket { node: self.all.node.clone(), own: self.own.clone(), bytes })
    }

    /// The same for a large request, which waits until there is room for all of it. Those of one asker come in the
    /// order in which they asked, and small ones find room beside them.
    ///
    /// # Errors
    /// There was none for a long time.
    pub(crate) async fn admit_in_turn(&self, bytes: usize) -> Result<Ticket, Failure> {
        let asked = Instant::now();
        let mut last = self.own.turn.lock().await;
        let until = last.map_or(asked, |last| last.max(asked)) + TURN_WITHIN;
        while !self.has_room_for(bytes) && Instant::now() < until {
            sleep(LOOK_AGAIN).await;
        }
        let ticket = self.admit(bytes)?;
        *last = Some(Instant::now());
        Ok(ticket)
    }

    /// Whether a large write leaves room to the next request: here, and in its shard, which has it as value and as
    /// record.
    fn has_room_for(&self, bytes: usize) -> bool {
        let (own, all) = (self.own.held(), self.all.node.held());
        leaves_room(own.0 + 1, all.0 + 1, NODE_REQUESTS_MAX)
            && leaves_room(2 * (own.1 + bytes), all.1 + bytes, NODE_REQUEST_BYTES_MAX)
    }

    /// Why a request was refused while so many requests and bytes were under way.
    fn explain(&self, own: (usize, usize), all: (usize, usize)) -> String {
        let whose = match &self.asker {
            Asker::Client(who) => who.to_string(),
            Asker::Visitor(who) => who.to_string(),
            Asker::Member => {
                let (requests, bytes) = (MEMBERS_TIMES * NODE_REQUESTS_MAX, MEMBERS_TIMES * NODE_REQUEST_BYTES_MAX);
                return format!(
                    "{} requests with {} bytes are under way on this node; the limits for members are {requests} and \
                     {bytes}; ask again, slower",
                    all.0, all.1
                );
            }
        };
        format!(
            "{} requests with {} bytes are under way on this node, {} with {} bytes of {whose}; the limits are \
             {NODE_REQUESTS_MAX} and {NODE_REQUEST_BYTES_MAX}, and nobody may have more than is left; ask again, \
             slower",
            all.0, all.1, own.0, own.1
        )
    }
}

impl Account {
    /// Requests, and their bytes.
    fn held(&self) -> (usize, usize) {
        (self.requests.load(Ordering::Relaxed), self.bytes.load(Ordering::Relaxed))
    }

    fn add(&self, bytes: usize) {
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    fn remove(&self, bytes: usize) {
        self.requests.fetch_sub(1, Ordering::Relaxed);
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.own.remove(self.bytes);
        self.node.remove(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use futures_util::future::join_all;
    use quorate_protocol::types::NodeId;
    use quorate_protocol::wire::FailureCode;

    use super::*;

    const MIB: usize = 1024 * 1024;

    fn client(name: &str) -> Role {
        Role::client(name).unwrap()
    }

    /// Takes tickets for requests of so many bytes until there is none, and says why there is none.
    fn fill(asker: &AskerAdmission, bytes: usize) -> (Vec<Ticket>, Failure) {
        let mut tickets = Vec::new();
        loop {
            match asker.admit(bytes) {
                Ok(ticket) => tickets.push(ticket),
                Err(failure) => return (tickets, failure),
            }
        }
    }

    #[test]
    fn client_is_bounded_by_its_name_however_many_sessions_it_has() {
        let admission = Admission::default();
        let mut tickets = Vec::new();
        for _ in 0..5 {
            // A session that has ended leaves its requests behind.
            tickets.extend(fill(&admission.of(&client("app")), 100).0);
        }
        assert_eq!(tickets.len(), NODE_REQUESTS_MAX / 2);
        let failure = admission.of(&client("app")).admit(100).unwrap_err();
        assert_eq!((failure.code, failure.retry_after_ms), (FailureCode::Overloaded, 100));
        assert!(failure.message.contains("8192 with 819200 bytes of client app"), "{failure}");
        assert!(admission.of(&client("other")).admit(100).is_ok());
        assert!(admission.of_visitor(&Visitor::User(1)).admit(100).is_ok());
        assert!(
            admission.of_visitor(&Visitor::Certified(client("app"))).admit(100).is_err(),
            "the same name over HTTP"
        );
        drop(tickets);
        let (tickets, _) = fill(&admission.of(&client("app")), MIB);
        assert_eq!(tickets.len(), NODE_REQUEST_BYTES_MAX / MIB / 2);
        assert!(admission.of_visitor(&Visitor::User(1)).admit(MIB).is_ok());
        drop(tickets);
        assert_eq!((admission.bytes(), admission.refused()), (0, 8));
    }

    #[test]
    fn clients_are_refused_before_members() {
        let admission = Admission::default();
        let member = admission.of(&Role::Node(NodeId::new(1)));
        let mut tickets: Vec<Ticket> = (0..NODE_REQUEST_BYTES_MAX / MIB).map(|_| member.admit(MIB).unwrap()).collect();
        let failure = admission.of(&client("app")).admit(1).unwrap_err();
        assert!(failure.message.contains("0 with 0 bytes of client app"), "{failure}");
        let (more, failure) = fill(&member, MIB);
        assert_eq!(more.len(), tickets.len());
        assert!(failure.message.contains("the limits for members"), "{failure}");
        tickets.extend(more);
    }

    /// More than 16 uploads at a time, of four chunks each, had some that got nothing for 30 s and failed.
    #[tokio::test]
    async fn large_requests_of_one_asker_come_in_turn_and_leave_room_to_small_ones() {
        let admission = Admission::default();
        let (asker, admitted) = (admission.of_visitor(&Visitor::User(1)), Mutex::new(Vec::new()));
        let count = 3 * NODE_REQUEST_BYTES_MAX / MIB;
        join_all((0..count).map(async |number| {
            let ticket = asker.admit_in_turn(MIB).await.unwrap();
            admitted.lock().unwrap().push(number);
            assert!(asker.admit(100).is_ok(), "a small one");
            sleep(LOOK_AGAIN).await;
            drop(ticket);
        }))
        .await;
        assert_eq!(admitted.into_inner().unwrap(), (0..count).collect::<Vec<_>>());
        assert_eq!((admission.bytes(), admission.refused()), (0, 0));
    }
}
