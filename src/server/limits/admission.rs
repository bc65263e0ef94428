//! Admission control: limits the number and total size of the requests in flight on a node.
//!
//! ```text
//!   frame --permit--> inbox, other shards, state machine, fsync --reply queued on its stream--> permit released
//!      \-- no permit: "overloaded" reply with a retry delay; the request has no effect
//! ```
//!
//! A permit charges a request and its frame bytes to both the requester and the node, until the reply is queued or
//! discarded. Across all its sessions, a client may use at most as much as remains free
//! ([`client_quota`](quorate_transport::client_quota)). The limit for members is twice as high, so clients are rejected
//! first and writes admitted on other nodes can still replicate.
//!
//! Large uploads always have more chunks than fit, so chunks wait in a FIFO queue. If they were rejected and retried in
//! random order, some uploads would starve.
//!
//! Large copies from members pile up behind a slow disk, because their coordinators need only the other owners. They
//! take at most half of the clients' bytes, and then only the members' additional ones.
//!
//! Polls of feed logs wait for seconds and do no work meanwhile. They have their own limit, which is shared in the same
//! way, so that watches and other requests cannot displace each other.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use quorate_frontend::{ClientIdentity, RateLimitedLog};
use quorate_pki::Role;
use quorate_protocol::types::limits::{BULK_FRAME_BYTES, KEY_BYTES_MAX};
use quorate_protocol::types::plural;
use quorate_protocol::wire::{Failure, Kind};
use quorate_transport::client_quota::{ClientUsage, within_fair_share};
use tokio::time::{Instant, sleep};

/// Maximum number of client requests in flight on a whole node. Each shard has the same limit for its own requests.
pub(crate) const NODE_REQUESTS_MAX: usize = 16_384;
/// The factor by which the limits on in-flight requests from other cluster members exceed those for clients.
const MEMBER_LIMIT_FACTOR: usize = 2;
/// Maximum number of polls of feed logs that a node holds for clients. The same limit applies to those that members
/// forward. One client's share is enough for 200 watches of a cluster of 160 shards.
const NODE_POLLS_MAX: usize = 65_536;
const _: () = assert!(2 * NODE_POLLS_MAX <= quorate_shard::FEED_POLLS_MAX, "one shard may receive all polls");
/// An upper bound on the size of a valid poll, most of which is its prefix.
const POLL_BYTES_MAX: usize = KEY_BYTES_MAX + 256;
/// The retry delay suggested for a rejected poll. Polls end much more slowly than other requests.
const POLL_RETRY_AFTER: Duration = Duration::from_secs(1);
/// The retry delay suggested to a rejected client. Requests in flight typically finish within milliseconds.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The time for which a client's large requests wait in the admission queue without progress. The timeout restarts
/// whenever one of them is admitted.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval at which the first request in the admission queue checks for capacity. Writing one chunk of an object
/// takes longer than this.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The node-wide limiter of requests in flight. Clones share the same counters.
#[derive(Debug, Clone)]
pub(crate) struct Admission {
    /// Maximum total size of client requests in flight. The last admitted frame may exceed it.
    bytes_max: usize,
    node: Arc<InFlightUsage>,
    by_role: ClientUsage<InFlightUsage>,
    /// The in-flight requests and bytes of each HTTP client that has no client or administrator certificate.
    http_clients: ClientUsage<InFlightUsage, ClientIdentity>,
    rejected: Arc<AtomicU64>,
    polls: Arc<NodePolls>,
    /// The large copies that count toward the limit for members, but not toward `node`.
    excess_copies: Arc<InFlightUsage>,
}

/// The polls of feed logs that a node holds.
#[derive(Debug, Default)]
struct NodePolls {
    of_clients: Arc<InFlightUsage>,
    of_members: Arc<InFlightUsage>,
    rejected: AtomicU64,
    rejection_log: RateLimitedLog,
}

/// The number and total size of the requests in flight, for one requester or for the node.
#[derive(Debug, Default)]
struct InFlightUsage {
    requests: AtomicUsize,
    bytes: AtomicUsize,
    /// The polls of feed logs, which count toward neither `requests` nor `bytes`.
    polls: AtomicUsize,
    /// A fair mutex that serves as the FIFO admission queue for large requests: the request at the front holds the
    /// lock. The guarded value is the time at which a queued request was last admitted.
    queue: tokio::sync::Mutex<Option<Instant>>,
}

/// The sender of a request, which determines the admission limits that apply.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Requester {
    /// A client or administrator, identified by its certificate.
    Client(Role),
    /// An HTTP client without a client or administrator certificate.
    HttpClient(ClientIdentity),
    /// Another cluster member. That member has already applied admission control to the requests that it sends, and its
    /// queues limit how much it can send.
    Member,
}

/// A handle that admits requests against the quota of one client or member.
#[derive(Debug)]
pub(crate) struct RequesterAdmission {
    admission: Admission,
    own: Arc<InFlightUsage>,
    requester: Requester,
}

/// A guard that counts one request toward the node's limits on in-flight requests and bytes until it is dropped.
#[derive(Debug)]
pub(crate) struct AdmissionPermit {
    node: Arc<InFlightUsage>,
    own: Arc<InFlightUsage>,
    charge: Charge,
}

/// The part of an [`InFlightUsage`] that one permit holds.
#[derive(Debug, Clone, Copy)]
enum Charge {
    Request { bytes: usize },
    Poll,
}

/// The identity of a client or member, which is unique for as long as one of its permits exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RequesterId(usize);

impl RequesterId {
    /// The shards of this node, which need no permit. No permit has this address.
    pub(crate) const THIS_NODE: Self = Self(0);

    pub(crate) const fn as_usize(self) -> usize {
        self.0
    }
}

impl AdmissionPermit {
    pub(crate) fn requester(&self) -> RequesterId {
        RequesterId(Arc::as_ptr(&self.own).addr())
    }
}

impl Admission {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            node: Arc::default(),
            by_role: ClientUsage::default(),
            http_clients: ClientUsage::default(),
            rejected: Arc::default(),
            polls: Arc::default(),
            excess_copies: Arc::default(),
        }
    }

    /// Returns the admission handle for a QUIC peer with the given certificate role.
    pub(crate) fn for_role(&self, role: &Role) -> RequesterAdmission {
        let requester = match role {
            Role::Node(_) => Requester::Member,
            Role::Client(_) | Role::Admin(_) => Requester::Client(role.clone()),
        };
        RequesterAdmission { admission: self.clone(), own: self.by_role.get_or_create(role), requester }
    }

    /// Returns the handle that admits an HTTP client's requests against its quota. A principal has one quota across
    /// HTTP and QUIC. A caller with a node certificate is limited like a client, because its HTTP requests have not
    /// passed another node's admission control.
    pub(crate) fn for_http_client(&self, client: &ClientIdentity) -> RequesterAdmission {
        let (own, requester) = match client {
            ClientIdentity::Principal(role @ (Role::Client(_) | Role::Admin(_))) => return self.for_role(role),
            ClientIdentity::Principal(Role::Node(_))
            | ClientIdentity::Address(_)
            | ClientIdentity::UnixUser(_)
            | ClientIdentity::Anonymous => {
                (self.http_clients.get_or_create(client), Requester::HttpClient(client.clone()))
            }
        };
        RequesterAdmission { admission: self.clone(), own, requester }
    }

    /// Returns the total number of requests that admission control has rejected.
    pub(crate) fn rejected(&self) -> u64 {
        self.rejected.load(Ordering::Relaxed)
    }

    /// Counts an admitted request that was rejected before it started.
    pub(crate) fn record_rejection(&self) {
        self.rejected.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the total number of polls that exceeded their sender's share of [`NODE_POLLS_MAX`].
    pub(crate) fn rejected_polls(&self) -> u64 {
        self.polls.rejected.load(Ordering::Relaxed)
    }

    /// Returns the total size in bytes of the requests in flight.
    pub(crate) fn bytes(&self) -> usize {
        self.node.bytes.load(Ordering::Relaxed) + self.excess_copies.bytes.load(Ordering::Relaxed)
    }
}

impl RequesterAdmission {
    /// Acquires the permit for a request of any kind, without waiting. Fails like [`Self::admit`].
    pub(crate) fn admit_kind(&self, kind: Option<Kind>, bytes: usize) -> Result<AdmissionPermit, Failure> {
        if kind == Some(Kind::Merge) && bytes > BULK_FRAME_BYTES {
            return self.admit_copy(bytes);
        }
        // A larger frame is no valid poll, and its size must count.
        if kind == Some(Kind::Changes) && bytes <= POLL_BYTES_MAX { self.admit_poll() } else { self.admit(bytes) }
    }

    fn admit_copy(&self, bytes: usize) -> Result<AdmissionPermit, Failure> {
        let Admission { node, excess_copies, .. } = &self.admission;
        let limit = self.admission.bytes_max;
        if node.bytes.load(Ordering::Relaxed) + bytes <= limit / 2 {
            return self.admit(bytes);
        }
        if excess_copies.bytes.load(Ordering::Relaxed) < limit && self.admission.bytes() < MEMBER_LIMIT_FACTOR * limit {
            return Ok(self.permit(excess_copies, Charge::Request { bytes }));
        }
        self.admission.record_rejection();
        let text = format!("node overloaded: the limit of {limit} bytes for waiting copies is reached; retry later");
        Err(Failure::overloaded(text, RETRY_AFTER))
    }

    fn admit_poll(&self) -> Result<AdmissionPermit, Failure> {
        let polls = &self.admission.polls;
        let node = if self.requester == Requester::Member { &polls.of_members } else { &polls.of_clients };
        let own = self.own.polls.load(Ordering::Relaxed);
        let total = node.polls.load(Ordering::Relaxed);
        if within_fair_share(own, total, NODE_POLLS_MAX) {
            return Ok(self.permit(node, Charge::Poll));
        }
        let name = match &self.requester {
            Requester::Client(client) => client.to_string(),
            Requester::HttpClient(client) => client.to_string(),
            Requester::Member => "the forwarding member".to_owned(),
        };
        let text = format!(
            "too many watches: this node holds {total} polls of feed logs, including {own} from {name}; the limit is \
             {NODE_POLLS_MAX}, and a sender may use at most as many as remain free; a watch takes one poll per shard \
             of the cluster; close some watches, or spread them over more nodes"
        );
        polls.rejected.fetch_add(1, Ordering::Relaxed);
        if let Some(count) = polls.rejection_log.record() {
            tracing::warn!(count, latest = text, "rejected polls of feed logs");
        }
        Err(Failure::overloaded(text, POLL_RETRY_AFTER))
    }

    fn permit(&self, node: &Arc<InFlightUsage>, charge: Charge) -> AdmissionPermit {
        self.own.add(charge);
        node.add(charge);
        AdmissionPermit { node: node.clone(), own: self.own.clone(), charge }
    }

    /// Acquires a permit for a request of `bytes` bytes, without waiting.
    ///
    /// # Errors
    ///
    /// Returns an `Overloaded` failure with the usage, the limits and a retry delay.
    pub(crate) fn admit(&self, bytes: usize) -> Result<AdmissionPermit, Failure> {
        let own = self.own.load();
        let total = self.admission.node.load();
        let is_admitted = match self.requester {
            Requester::Client(_) | Requester::HttpClient(_) => {
                within_fair_share(own.0, total.0, NODE_REQUESTS_MAX)
                    && within_fair_share(own.1, total.1, self.admission.bytes_max)
            }
            Requester::Member => {
                // One oversized copy can exceed the whole limit, and must not block the members' reads and votes.
                let copies = self.admission.excess_copies.bytes.load(Ordering::Relaxed).min(self.admission.bytes_max);
                total.0 < MEMBER_LIMIT_FACTOR * NODE_REQUESTS_MAX
                    && total.1 + copies < MEMBER_LIMIT_FACTOR * self.admission.bytes_max
            }
        };
        if !is_admitted {
            self.admission.rejected.fetch_add(1, Ordering::Relaxed);
            return Err(Failure::overloaded(self.rejection_message(own, total), RETRY_AFTER));
        }
        Ok(self.permit(&self.admission.node, Charge::Request { bytes }))
    }

    /// Waits until a large request fits entirely, then acquires its permit. Each requester's large requests are
    /// admitted in FIFO order and leave capacity for small ones.
    ///
    /// # Errors
    ///
    /// Returns an `Overloaded` failure if there is still no capacity after [`QUEUE_TIMEOUT`] without progress.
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

    /// Returns whether admitting a large write would leave capacity for another request. The requester's bytes count
    /// twice, because the shard holds both the value and its encoded record.
    fn has_capacity_for(&self, bytes: usize) -> bool {
        let own = self.own.load();
        let total = self.admission.node.load();
        within_fair_share(own.0 + 1, total.0 + 1, NODE_REQUESTS_MAX)
            && within_fair_share(2 * (own.1 + bytes), total.1 + bytes, self.admission.bytes_max)
    }

    /// Formats the overload error from the `(requests, bytes)` usage of the requester and of the node.
    fn rejection_message(&self, own: (usize, usize), total: (usize, usize)) -> String {
        let name = match &self.requester {
            Requester::Client(client) => client.to_string(),
            Requester::HttpClient(client) => client.to_string(),
            Requester::Member => {
                let requests = MEMBER_LIMIT_FACTOR * NODE_REQUESTS_MAX;
                let bytes = MEMBER_LIMIT_FACTOR * self.admission.bytes_max;
                return format!(
                    "node overloaded: {} ({} bytes) in flight; the limits for members are {requests} requests and \
                     {bytes} bytes; retry with backoff",
                    plural(total.0, "request"),
                    total.1
                );
            }
        };
        format!(
            "node overloaded: {} ({} bytes) in flight, including {} ({} bytes) from {name}; the limits are \
             {NODE_REQUESTS_MAX} requests and {} bytes, and a client may use at most as much \
             as remains free; retry with backoff",
            plural(total.0, "request"),
            total.1,
            own.0,
            own.1,
            self.admission.bytes_max
        )
    }
}

impl InFlightUsage {
    /// Returns the number of requests in flight and their total size in bytes.
    fn load(&self) -> (usize, usize) {
        (self.requests.load(Ordering::Relaxed), self.bytes.load(Ordering::Relaxed))
    }

    fn add(&self, charge: Charge) {
        match charge {
            Charge::Request { bytes } => {
                self.requests.fetch_add(1, Ordering::Relaxed);
                self.bytes.fetch_add(bytes, Ordering::Relaxed);
            }
            Charge::Poll => {
                self.polls.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    fn remove(&self, charge: Charge) {
        match charge {
            Charge::Request { bytes } => {
                self.requests.fetch_sub(1, Ordering::Relaxed);
                self.bytes.fetch_sub(bytes, Ordering::Relaxed);
            }
            Charge::Poll => {
                self.polls.fetch_sub(1, Ordering::Relaxed);
            }
        }
    }
}

impl Drop for AdmissionPermit {
    fn drop(&mut self) {
        self.own.remove(self.charge);
        self.node.remove(self.charge);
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
    const NODE_REQUEST_BYTES_MAX: usize = 128 * MIB;

    fn client(name: &str) -> Role {
        Role::client(name).unwrap()
    }

    /// Admits requests of `bytes` bytes until one is rejected. Returns the permits and the rejection.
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
    fn client_quota_is_shared_by_all_its_sessions() {
        let admission = Admission::new(NODE_REQUEST_BYTES_MAX);
        let mut permits = Vec::new();
        for _ in 0..5 {
            // Requests still count after their session ends.
            permits.extend(fill(&admission.for_role(&client("app")), 100).0);
        }
        assert_eq!(permits.len(), NODE_REQUESTS_MAX / 2);
        let failure = admission.for_role(&client("app")).admit(100).unwrap_err();
        assert_eq!((failure.code, failure.retry_after_ms), (FailureCode::Overloaded, 100));
        assert!(failure.message.contains("8192 (819200 bytes) from client app"), "{failure}");
        assert!(admission.for_role(&client("other")).admit(100).is_ok());
        assert!(admission.for_http_client(&ClientIdentity::UnixUser(1)).admit(100).is_ok());
        assert!(
            admission.for_http_client(&ClientIdentity::Principal(client("app"))).admit(100).is_err(),
            "the same quota must apply over HTTP"
        );
        drop(permits);
        let (permits, _) = fill(&admission.for_role(&client("app")), MIB);
        assert_eq!(permits.len(), NODE_REQUEST_BYTES_MAX / MIB / 2);
        assert!(admission.for_http_client(&ClientIdentity::UnixUser(1)).admit(MIB).is_ok());
        drop(permits);
        assert_eq!((admission.bytes(), admission.rejected()), (0, 8));
    }

    #[test]
    fn polls_have_their_own_share_and_displace_no_request() {
        let admission = Admission::new(NODE_REQUEST_BYTES_MAX);
        let poll = |role: &Role| admission.for_role(role).admit_kind(Some(Kind::Changes), 100);
        let member = Role::Node(NodeId::new(1));
        let polls = [&client("app"), &member].map(|role| std::iter::from_fn(|| poll(role).ok()).collect::<Vec<_>>());
        assert_eq!(polls.each_ref().map(Vec::len), [NODE_POLLS_MAX / 2; 2]);
        assert_eq!((admission.bytes(), admission.rejected(), admission.rejected_polls()), (0, 0, 2));
        let failure = poll(&client("app")).unwrap_err();
        assert!(failure.message.contains("32768 from client app; the limit is 65536"), "{failure}");
        assert!(poll(&client("other")).is_ok() && poll(&Role::Node(NodeId::new(2))).is_ok());

        let (requests, _) = fill(&admission.for_role(&client("app")), 100);
        assert_eq!(requests.len(), NODE_REQUESTS_MAX / 2);
        drop(polls);
        assert!(poll(&client("app")).is_ok());
        assert!(admission.for_role(&client("app")).admit_kind(Some(Kind::Changes), MIB).is_err());
    }

    #[test]
    fn clients_are_rejected_before_members() {
        let admission = Admission::new(NODE_REQUEST_BYTES_MAX);
        let member = admission.for_role(&Role::Node(NodeId::new(1)));
        let mut permits: Vec<AdmissionPermit> =
            (0..NODE_REQUEST_BYTES_MAX / MIB).map(|_| member.admit(MIB).unwrap()).collect();
        let failure = admission.for_role(&client("app")).admit(1).unwrap_err();
        assert!(failure.message.contains("0 (0 bytes) from client app"), "{failure}");
        let (more, failure) = fill(&member, MIB);
        assert_eq!(more.len(), permits.len());
        assert!(failure.message.contains("the limits for members"), "{failure}");
        permits.extend(more);
    }

    #[test]
    fn copies_behind_a_slow_disk_leave_room_for_uploads_and_votes() {
        let admission = Admission::new(NODE_REQUEST_BYTES_MAX);
        let member = admission.for_role(&Role::Node(NodeId::new(1)));
        let copies: Vec<_> = std::iter::from_fn(|| member.admit_kind(Some(Kind::Merge), MIB).ok()).collect();
        assert_eq!(copies.len() * MIB, NODE_REQUEST_BYTES_MAX / 2 * 3);
        assert!(admission.for_role(&client("app")).has_capacity_for(MIB));
        member.admit_kind(Some(Kind::Accept), 100).unwrap();
        drop(copies);
        assert_eq!(admission.bytes(), 0);
    }

    #[test]
    fn oversized_copy_leaves_room_for_votes_on_a_small_node() {
        let admission = Admission::new(16 * MIB);
        let member = admission.for_role(&Role::Node(NodeId::new(1)));
        let _copy = member.admit_kind(Some(Kind::Merge), 80 * MIB).unwrap();
        member.admit_kind(Some(Kind::Accept), 100).unwrap();
        member.admit_kind(Some(Kind::Merge), 80 * MIB).unwrap_err();
    }

    /// Regression test: with over 16 concurrent uploads of four chunks each, some starved for 30 s and failed.
    #[tokio::test]
    async fn large_requests_queue_in_order_without_blocking_small_ones() {
        let admission = Admission::new(NODE_REQUEST_BYTES_MAX);
        let requester = admission.for_http_client(&ClientIdentity::UnixUser(1));
        let admitted = Mutex::new(Vec::new());
        let count = 3 * NODE_REQUEST_BYTES_MAX / MIB;
        join_all((0..count).map(async |number| {
            let permit = requester.admit_queued(MIB).await.unwrap();
            admitted.lock().unwrap().push(number);
            assert!(requester.admit(100).is_ok(), "a small request must still be admitted");
            sleep(POLL_INTERVAL).await;
            drop(permit);
        }))
        .await;
        assert_eq!(admitted.into_inner().unwrap(), (0..count).collect::<Vec<_>>());
        assert_eq!((admission.bytes(), admission.rejected()), (0, 0));
    }
}
