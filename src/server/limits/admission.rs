//! Admission: how many requests, and bytes of them, a node takes in before it says "slower".
//!
//! ```text
//!   frame --permit--> inbox, other shards, machine, fsync --answer handed to its lane--> permit freed
//!      \-- no permit: answered "overloaded", with when to ask again; the frame is dropped, nothing was begun
//! ```
//!
//! A permit counts a request, and the bytes of its frame, against its asker's name and against the node, from the
//! moment that it was read until its answer was handed over or nobody is there to take it. A client's name has no more
//! under way than it leaves free, however many sessions it has ([`accounts`](quorate_transport::client_quota)). Clients
//! are refused first: members may have twice as much under way, so that writes which were admitted elsewhere still find
//! their replicas here.
//!
//! Whoever stores large objects has more chunks than there is room for. They wait for their turn: were they refused,
//! and asked again in no order, some uploads would get nothing for as long as others go on.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use quorate_http::ClientIdentity;
use quorate_pki::Role;
use quorate_protocol::wire::Failure;
use quorate_transport::client_quota::{ClientUsage, within_fair_share};
use tokio::time::{Instant, sleep};

/// Requests of a node at once, of clients: as many as one of its shards carries out.
pub(crate) const NODE_REQUESTS_MAX: usize = 16_384;
/// Bytes of their frames: 128 of the usual largest values. A frame that is taken may be the one that goes beyond.
pub(crate) const NODE_REQUEST_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Members may have so many times as much.
const MEMBER_LIMIT_FACTOR: usize = 2;
/// Bytes of answers that all clients of a node leave unread together (`transport::memory_budget`).
pub(crate) const REPLY_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Bytes of frames that they have begun to send and not finished: as many as of those that are whole.
pub(crate) const PARTIAL_FRAME_BYTES_MAX: usize = NODE_REQUEST_BYTES_MAX;
/// When to ask again: what is under way takes some milliseconds each.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// Those who wait for their turn give up when none of them found room for so long.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);
/// Whoever is the next one looks for room so often: a chunk is under way for longer.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// What a node has taken in. Clones are the same account.
#[derive(Debug, Clone, Default)]
pub(crate) struct Admission {
    node: Arc<InFlightUsage>,
    by_role: ClientUsage<InFlightUsage>,
    /// Those who come over HTTP without a certificate.
    http_clients: ClientUsage<InFlightUsage, ClientIdentity>,
    rejected: Arc<AtomicU64>,
}

/// Requests and their bytes.
#[derive(Debug, Default)]
struct InFlightUsage {
    requests: AtomicUsize,
    bytes: AtomicUsize,
    /// Whoever waits holds it while it is the next one. When one found room last.
    queue: tokio::sync::Mutex<Option<Instant>>,
}

/// Whose requests they are.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Requester {
    /// A client's or an administrator's.
    Client(Role),
    /// Somebody's without a certificate, over HTTP.
    HttpClient(ClientIdentity),
    /// A member's. Its lanes are bounded by its own queues, and what it sends was admitted there.
    Member,
}

/// The part of one asker.
#[derive(Debug)]
pub(crate) struct RequesterAdmission {
    admission: Admission,
    own: Arc<InFlightUsage>,
    requester: Requester,
}

/// A request that was admitted, until its answer is handed over.
#[derive(Debug)]
pub(crate) struct AdmissionPermit {
    node: Arc<InFlightUsage>,
    own: Arc<InFlightUsage>,
    bytes: usize,
}

impl Admission {
    /// For a session with this peer.
    pub(crate) fn for_role(&self, role: &Role) -> RequesterAdmission {
        let requester = match role {
            Role::Node(_) => Requester::Member,
            Role::Client(_) | Role::Admin(_) => Requester::Client(role.clone()),
        };
        RequesterAdmission { admission: self.clone(), own: self.by_role.get_or_create(role), requester }
    }

    /// For a request over HTTP. A certificate is one name, however it comes, and a node's is no member's there: what it
    /// asks was admitted nowhere.
    pub(crate) fn for_http_client(&self, client: &ClientIdentity) -> RequesterAdmission {
        let (own, requester) = match client {
            ClientIdentity::Certificate(role @ (Role::Client(_) | Role::Admin(_))) => return self.for_role(role),
            ClientIdentity::Certificate(Role::Node(_)) | ClientIdentity::Address(_) | ClientIdentity::UnixUser(_) => {
                (self.http_clients.get_or_create(client), Requester::HttpClient(client.clone()))
            }
        };
        RequesterAdmission { admission: self.clone(), own, requester }
    }

    /// Requests that were refused.
    pub(crate) fn rejected(&self) -> u64 {
        self.rejected.load(Ordering::Relaxed)
    }

    /// Bytes of requests that are admitted and not answered.
    pub(crate) fn bytes(&self) -> usize {
        self.node.bytes.load(Ordering::Relaxed)
    }
}

impl RequesterAdmission {
    /// A permit for a request of so many bytes.
    ///
    /// # Errors
    /// What there is too much of, and when to ask again.
    pub(crate) fn admit(&self, bytes: usize) -> Result<AdmissionPermit, Failure> {
        let (own, total) = (self.own.load(), self.admission.node.load());
        let is_admitted = match self.requester {
            Requester::Client(_) | Requester::HttpClient(_) => {
                within_fair_share(own.0, total.0, NODE_REQUESTS_MAX)
                    && within_fair_share(own.1, total.1, NODE_REQUEST_BYTES_MAX)
            }
            Requester::Member => {
                total.0 < MEMBER_LIMIT_FACTOR * NODE_REQUESTS_MAX
                    && total.1 < MEMBER_LIMIT_FACTOR * NODE_REQUEST_BYTES_MAX
            }
        };
        if !is_admitted {
            self.admission.rejected.fetch_add(1, Ordering::Relaxed);
            return Err(Failure::overloaded(self.rejection_message(own, total), RETRY_AFTER));
        }
        self.own.add(bytes);
        self.admission.node.add(bytes);
        Ok(AdmissionPermit { node: self.admission.node.clone(), own: self.own.clone(), bytes })
    }

    /// The same for a large request, which waits until there is room for all of it. Those of one asker come in the
    /// order in which they asked, and small ones find room beside them.
    ///
    /// # Errors
    /// There was none for a long time.
    pub(crate) async fn admit_queued(&self, bytes: usize) -> Result<AdmissionPermit, Failure> {
        let enqueued = Instant::now();
        let mut last = self.own.queue.lock().await;
        let deadline = last.map_or(enqueued, |last| last.max(enqueued)) + QUEUE_TIMEOUT;
        while !self.has_capacity_for(bytes) && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        let permit = self.admit(bytes)?;
        *last = Some(Instant::now());
        Ok(permit)
    }

    /// Whether a large write leaves room to the next request: here, and in its shard, which has it as value and as
    /// record.
    fn has_capacity_for(&self, bytes: usize) -> bool {
        let (own, total) = (self.own.load(), self.admission.node.load());
        within_fair_share(own.0 + 1, total.0 + 1, NODE_REQUESTS_MAX)
            && within_fair_share(2 * (own.1 + bytes), total.1 + bytes, NODE_REQUEST_BYTES_MAX)
    }

    /// Why a request was refused while so many requests and bytes were under way.
    fn rejection_message(&self, own: (usize, usize), total: (usize, usize)) -> String {
        let name = match &self.requester {
            Requester::Client(client) => client.to_string(),
            Requester::HttpClient(client) => client.to_string(),
            Requester::Member => {
                let (requests, bytes) =
                    (MEMBER_LIMIT_FACTOR * NODE_REQUESTS_MAX, MEMBER_LIMIT_FACTOR * NODE_REQUEST_BYTES_MAX);
                return format!(
                    "{} requests with {} bytes are under way on this node; the limits for members are {requests} and \
                     {bytes}; ask again, slower",
                    total.0, total.1
                );
            }
        };
        format!(
            "{} requests with {} bytes are under way on this node, {} with {} bytes of {name}; the limits are \
             {NODE_REQUESTS_MAX} and {NODE_REQUEST_BYTES_MAX}, and nobody may have more than is left; ask again, \
             slower",
            total.0, total.1, own.0, own.1
        )
    }
}

impl InFlightUsage {
    /// Requests, and their bytes.
    fn load(&self) -> (usize, usize) {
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

impl Drop for AdmissionPermit {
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

    /// Takes permits for requests of so many bytes until there is none, and says why there is none.
    fn fill(requester: &RequesterAdmission, bytes: usize) -> (Vec<AdmissionPermit>, Failure) {
        let mut permits = Vec::new();
        loop {
            match requester.admit(bytes) {
                Ok(permit) => permits.push(permit),
                Err(failure) => return (permits, failure),
            }
        }
    }

    #[test]
    fn client_is_bounded_by_its_name_however_many_sessions_it_has() {
        let admission = Admission::default();
        let mut permits = Vec::new();
        for _ in 0..5 {
            // A session that has ended leaves its requests behind.
            permits.extend(fill(&admission.for_role(&client("app")), 100).0);
        }
        assert_eq!(permits.len(), NODE_REQUESTS_MAX / 2);
        let failure = admission.for_role(&client("app")).admit(100).unwrap_err();
        assert_eq!((failure.code, failure.retry_after_ms), (FailureCode::Overloaded, 100));
        assert!(failure.message.contains("8192 with 819200 bytes of client app"), "{failure}");
        assert!(admission.for_role(&client("other")).admit(100).is_ok());
        assert!(admission.for_http_client(&ClientIdentity::UnixUser(1)).admit(100).is_ok());
        assert!(
            admission.for_http_client(&ClientIdentity::Certificate(client("app"))).admit(100).is_err(),
            "the same name over HTTP"
        );
        drop(permits);
        let (permits, _) = fill(&admission.for_role(&client("app")), MIB);
        assert_eq!(permits.len(), NODE_REQUEST_BYTES_MAX / MIB / 2);
        assert!(admission.for_http_client(&ClientIdentity::UnixUser(1)).admit(MIB).is_ok());
        drop(permits);
        assert_eq!((admission.bytes(), admission.rejected()), (0, 8));
    }

    #[test]
    fn clients_are_refused_before_members() {
        let admission = Admission::default();
        let member = admission.for_role(&Role::Node(NodeId::new(1)));
        let mut permits: Vec<AdmissionPermit> =
            (0..NODE_REQUEST_BYTES_MAX / MIB).map(|_| member.admit(MIB).unwrap()).collect();
        let failure = admission.for_role(&client("app")).admit(1).unwrap_err();
        assert!(failure.message.contains("0 with 0 bytes of client app"), "{failure}");
        let (more, failure) = fill(&member, MIB);
        assert_eq!(more.len(), permits.len());
        assert!(failure.message.contains("the limits for members"), "{failure}");
        permits.extend(more);
    }

    /// More than 16 uploads at a time, of four chunks each, had some that got nothing for 30 s and failed.
    #[tokio::test]
    async fn large_requests_of_one_asker_come_in_turn_and_leave_room_to_small_ones() {
        let admission = Admission::default();
        let (requester, admitted) = (admission.for_http_client(&ClientIdentity::UnixUser(1)), Mutex::new(Vec::new()));
        let count = 3 * NODE_REQUEST_BYTES_MAX / MIB;
        join_all((0..count).map(async |number| {
            let permit = requester.admit_queued(MIB).await.unwrap();
            admitted.lock().unwrap().push(number);
            assert!(requester.admit(100).is_ok(), "a small one");
            sleep(POLL_INTERVAL).await;
            drop(permit);
        }))
        .await;
        assert_eq!(admitted.into_inner().unwrap(), (0..count).collect::<Vec<_>>());
        assert_eq!((admission.bytes(), admission.rejected()), (0, 0));
    }
}
