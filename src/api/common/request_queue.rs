//! The queue in which requests for linearizable data wait while their client has too many running.
//!
//! A shard's fair queue does not protect S3, DynamoDB and `.cas` requests over HTTP. It starts thousands of them, and
//! sees only their single steps, whose refusal would waste the earlier ones. Without this queue, every connection would
//! run its request at once, and all would slow down until their clients gave up.
//!
//! Each client has a number of *request slots*. Further requests wait in order of arrival, for a time that their API
//! chooses, so a burst is not rejected. Once a request has waited for [`WaitLimits::overload`], the client sends
//! more than the node can serve. Its new requests then wait only briefly, until its queue is empty. Like the fair
//! queue, this follows CoDel as adapted to servers (Maurer, "Fail at Scale").
//!
//! # Limitations
//!
//! - A request that waits for a failed node keeps its slot for up to [`WaitLimits::slot`]. A client with hundreds of
//!   those cannot be told from one that overloads the node.
//! - Clients do not share their slots, so the requests of many busy ones still slow each other down.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::OptionFuture;
use quorate_protocol::wire::Failure;
use quorate_transport::client_quota::ClientUsage;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{sleep, timeout};

use crate::{Backend, ClientIdentity, HttpPeer};

/// The slots of a client for each shard. Far fewer requests keep a shard busy, unless its peers are distant.
const SHARD_SLOTS: usize = 256;
/// The further slots for each millisecond of the round trip to the farthest peer. They allow a shard 8,000 requests of
/// two rounds per second.
const SHARD_SLOTS_PER_MILLISECOND: u128 = 16;
/// The retry delay that a rejected client is given.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The times after which a [`RequestQueue`] stops waiting for something.
#[derive(Debug, Clone, Copy)]
struct WaitLimits {
    /// The wait of a request from which its client counts as overloading the node.
    overload: Duration,
    /// The longest wait of the requests that such a client sends. It is not zero, because a refusal costs CPU time too,
    /// and a client without backoff sends its next request as soon as it has the error.
    when_overloaded: Duration,
    /// The time after which a request runs on without its slot, so that long requests do not block the others.
    slot: Duration,
}

const WAIT_LIMITS: WaitLimits = WaitLimits {
    overload: Duration::from_secs(1),
    when_overloaded: Duration::from_millis(500),
    slot: Duration::from_secs(2),
};

/// The running and the waiting requests of one API.
#[derive(Debug)]
pub struct RequestQueue {
    backend: Arc<dyn Backend>,
    clients: ClientUsage<ClientSlots, ClientIdentity>,
    limits: WaitLimits,
}

/// The slots of a client that has running requests.
#[derive(Debug)]
struct ClientSlots {
    slots: Semaphore,
    /// The number of slots, whether free or not. It starts with those of one shard, because counting more takes time.
    granted: AtomicUsize,
    /// Whether a request has waited for [`WaitLimits::overload`] since the queue was last empty.
    is_overloaded: AtomicBool,
}

impl Default for ClientSlots {
    fn default() -> Self {
        Self {
            slots: Semaphore::new(SHARD_SLOTS),
            granted: AtomicUsize::new(SHARD_SLOTS),
            is_overloaded: AtomicBool::new(false),
        }
    }
}

impl RequestQueue {
    /// Creates an empty queue.
    pub fn new(backend: Arc<dyn Backend>) -> Self {
        Self { backend, clients: ClientUsage::default(), limits: WAIT_LIMITS }
    }

    /// Runs the `operation` of a request once `client` has a free slot. It waits for at most `wait_max`.
    ///
    /// If the operation reads a body from `sender`, it gives up its slot rather than wait for that.
    ///
    /// # Errors
    /// Fails with `Overloaded` if the request has waited too long. The operation was then never polled.
    pub async fn run<F: Future>(
        &self,
        client: &ClientIdentity,
        sender: Option<&HttpPeer>,
        wait_max: Duration,
        mut operation: Pin<&mut F>,
    ) -> Result<F::Output, Failure> {
        let slots = self.clients.get_or_create(client);
        let slot = if let Ok(slot) = slots.slots.try_acquire() {
            slots.is_overloaded.store(false, Ordering::Relaxed);
            slot
        } else {
            Box::pin(self.wait(&slots, wait_max)).await.ok_or_else(|| self.reject(client))?
        };
        let slow_body = OptionFuture::from(sender.map(|sender| sender.activity.slow_body()));
        tokio::select! {
            biased;
            output = &mut operation => return Ok(output),
            () = sleep(self.limits.slot) => {}
            Some(()) = slow_body => {}
        }
        drop(slot);
        Ok(operation.await)
    }

    /// Waits for a slot, but not for longer than `wait_max`.
    async fn wait<'a>(&self, client: &'a ClientSlots, wait_max: Duration) -> Option<SemaphorePermit<'a>> {
        if client.granted.load(Ordering::Relaxed) == SHARD_SLOTS {
            self.grant_slots(client);
        }
        let WaitLimits { overload, when_overloaded, .. } = self.limits;
        let mut slot = pin!(async { client.slots.acquire().await.expect("the semaphore is never closed") });
        if client.is_overloaded.load(Ordering::Relaxed) {
            return timeout(when_overloaded.min(wait_max), slot).await.ok();
        }
        // A request with a short time limit can expire in a queue that is still healthy.
        if wait_max < overload {
            return timeout(wait_max, slot).await.ok();
        }
        if let Ok(slot) = timeout(overload, &mut slot).await {
            return Some(slot);
        }
        // The distance to the peers may have been unknown, or smaller, when the client first waited.
        self.grant_slots(client);
        client.is_overloaded.store(true, Ordering::Relaxed);
        timeout(wait_max.saturating_sub(overload), slot).await.ok()
    }

    fn grant_slots(&self, client: &ClientSlots) {
        let count = self.slot_count();
        client.slots.add_permits(count.saturating_sub(client.granted.fetch_max(count, Ordering::Relaxed)));
    }

    /// Returns the number of slots that a client may use.
    fn slot_count(&self) -> usize {
        let for_distance = self.backend.round_trip_max().as_millis() * SHARD_SLOTS_PER_MILLISECOND;
        self.backend.shard_count() * (SHARD_SLOTS + usize::from(u16::try_from(for_distance).unwrap_or(u16::MAX)))
    }

    fn reject(&self, client: &ClientIdentity) -> Failure {
        self.backend.counters().rejected().fetch_add(1, Ordering::Relaxed);
        let text = format!(
            "node overloaded: the request waited too long behind the others of {client}, and was not started; retry \
             with backoff, or send fewer requests at once"
        );
        Failure::overloaded(text, RETRY_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use futures_util::future::{LocalBoxFuture, join_all};
    use quorate_protocol::wire::FailureCode;
    use tokio::sync::watch;

    use super::*;
    use crate::fake_node::FakeBackend;

    const NEVER: Duration = Duration::from_hours(1);
    const BUSY: ClientIdentity = ClientIdentity::UnixUser(1);

    type Request<'a> = LocalBoxFuture<'a, Result<(), FailureCode>>;

    /// A queue whose operations run until the test lets them finish.
    struct Fixture {
        queue: RequestQueue,
        peer: HttpPeer,
        started: watch::Sender<usize>,
        may_finish: watch::Sender<bool>,
    }

    impl Fixture {
        fn new(limits: WaitLimits) -> Self {
            let queue = RequestQueue { limits, ..RequestQueue::new(Arc::new(FakeBackend::new())) };
            let peer = HttpPeer { identity: BUSY, address: None, activity: Arc::default(), draining: Arc::default() };
            Self { queue, peer, started: watch::Sender::new(0), may_finish: watch::Sender::new(false) }
        }

        /// Sends a request, and polls it once.
        fn send(&self, client: ClientIdentity, wait_max: Duration) -> Request<'_> {
            let operation = async {
                self.started.send_modify(|count| *count += 1);
                self.may_finish.subscribe().wait_for(|may_finish| *may_finish).await.unwrap();
            };
            let request = async move {
                self.queue
                    .run(&client, Some(&self.peer), wait_max, pin!(operation))
                    .await
                    .map_err(|failure| failure.code)
            };
            let mut request = tokio::task::unconstrained(request).boxed_local();
            assert_eq!((&mut request).now_or_never(), None);
            request
        }

        fn send_many(&self, count: usize) -> Vec<Request<'_>> {
            (0..count).map(|_| self.send(BUSY, NEVER)).collect()
        }

        fn started(&self) -> usize {
            *self.started.borrow()
        }

        /// Polls `requests` until all of them have started.
        async fn start_all(&self, requests: Vec<Request<'_>>) {
            let count = requests.len();
            let mut started = self.started.subscribe();
            tokio::select! {
                results = join_all(requests) => panic!("{results:?}"),
                _ = started.wait_for(|started| *started == count) => {}
            }
        }
    }

    #[tokio::test]
    async fn standing_queue_rejects_new_requests_but_not_its_burst_or_another_client() {
        let limits =
            WaitLimits { overload: Duration::from_millis(1), when_overloaded: Duration::from_millis(1), slot: NEVER };
        let fixture = Fixture::new(limits);
        let mut requests = fixture.send_many(3 * SHARD_SLOTS);
        assert_eq!(fixture.started(), SHARD_SLOTS);
        let slots = fixture.queue.clients.get_or_create(&BUSY);
        while !slots.is_overloaded.load(Ordering::Relaxed) {
            tokio::task::yield_now().await;
            assert_eq!(requests.last_mut().unwrap().now_or_never(), None);
        }
        assert_eq!(fixture.send(BUSY, NEVER).await, Err(FailureCode::Overloaded));
        assert_eq!(fixture.queue.backend.counters().rejected().load(Ordering::Relaxed), 1);
        requests.push(fixture.send(ClientIdentity::UnixUser(2), NEVER));
        assert_eq!(fixture.started(), SHARD_SLOTS + 1);

        fixture.may_finish.send_replace(true);
        assert!(join_all(requests).await.iter().all(Result::is_ok));
        assert_eq!(fixture.started(), 3 * SHARD_SLOTS + 1, "the rejected request must have no effect");

        fixture.may_finish.send_replace(false);
        let _running = fixture.send(BUSY, NEVER);
        assert!(!slots.is_overloaded.load(Ordering::Relaxed), "an empty queue ends the overload");
    }

    #[tokio::test]
    async fn request_of_a_burst_is_rejected_after_its_longest_wait() {
        let fixture =
            Fixture::new(WaitLimits { overload: Duration::from_millis(1), when_overloaded: NEVER, slot: NEVER });
        let _running = fixture.send_many(SHARD_SLOTS);
        assert_eq!(fixture.send(BUSY, Duration::from_millis(10)).await, Err(FailureCode::Overloaded));
    }

    #[tokio::test]
    async fn long_requests_give_up_their_slots() {
        let fixture =
            Fixture::new(WaitLimits { overload: NEVER, when_overloaded: NEVER, slot: Duration::from_millis(1) });
        fixture.start_all(fixture.send_many(2 * SHARD_SLOTS)).await;
    }

    #[tokio::test]
    async fn requests_that_wait_for_their_bodies_give_up_their_slots() {
        let fixture = Fixture::new(WaitLimits { overload: NEVER, when_overloaded: NEVER, slot: NEVER });
        fixture.peer.activity.set_waiting_for_body(true);
        fixture.start_all(fixture.send_many(2 * SHARD_SLOTS)).await;
    }
}
