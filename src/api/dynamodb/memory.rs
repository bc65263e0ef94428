//! The memory of authenticated requests, which counts toward the quota of their principal.
//!
//! A request is charged for its decoded form before it is decoded, for each item that it reads, and for its response.
//! The charge for the response begins before it is encoded, and lasts until it is sent. These are estimates, because
//! the allocator keeps no account per request.
//!
//! The fair share of a principal has three exceptions. Each principal can use [`RESERVED_BYTES`], even while a request
//! of another overdraws the budget. One request at a time may read beyond its principal's share. A request keeps
//! its charges while it asks for more, so several requests could otherwise block each other, and a large one could
//! block itself. A response outlasts its request, so it may exceed the share only while the budget is otherwise nearly
//! idle. It is then no longer idle for any other, until that response is sent.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use quorate_dynamodb::{Error, ResponseQuota};
use quorate_frontend::{ClientIdentity, HttpMemoryBudget, MemoryCharge, StoreAccounting};
use quorate_protocol::wire::{Failure, GetReply};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::from_failure;

/// The memory that a principal can use beyond its fair share. It fits a write of the largest item, or a page.
const RESERVED_BYTES: usize = 8 << 20;
/// The ratio of the budget to the most that other requests may hold while a response exceeds its principal's share.
const IDLE_DIVISOR: usize = 8;
/// The bytes by which a response may exceed its reservation, so that small ones need none. The connection limit bounds
/// their total.
const RESPONSE_SLACK_BYTES: usize = 32 << 10;
/// The number of forms in which data is in memory at once: as JSON, decoded, and as it is stored.
const COPIES: usize = 3;
/// The estimate for each JSON object or element: half of the memory for a `Value` and its name in a growing collection.
const ELEMENT_BYTES: usize = 96;
/// The extra estimate for each JSON object whose first member is an object. A map attribute has two of them, and takes
/// at least one node of a `BTreeMap`.
const NESTING_BYTES: usize = 320;

/// The memory of all authenticated requests. Clones share their state.
#[derive(Debug, Clone)]
pub(crate) struct RequestBudget {
    shares: HttpMemoryBudget,
    /// The largest estimate for one request, and the largest response. Without a limit, 16 MiB of nested maps would
    /// take a gigabyte.
    request_bytes_max: usize,
    /// The permit of the one request whose reads may exceed the share of its principal.
    overdraft: Arc<Semaphore>,
}

impl RequestBudget {
    /// Creates a budget that may exceed `shares` by one request.
    pub(crate) fn new(shares: HttpMemoryBudget, request_bytes_max: usize) -> Self {
        Self { shares, request_bytes_max, overdraft: Arc::new(Semaphore::new(1)) }
    }

    /// Returns the bytes that are charged to all requests.
    pub(crate) fn used(&self) -> usize {
        self.shares.used()
    }

    /// Charges `client` if it stays within [`RESERVED_BYTES`], or has not used up its share.
    fn charge(&self, client: &ClientIdentity, bytes: usize) -> Result<MemoryCharge, Failure> {
        // The reserves of many principals must not add up without a limit.
        let is_reserved = |own, all: usize| {
            own + bytes < RESERVED_BYTES
                && all.checked_sub(self.request_bytes_max).is_none_or(|rest| rest < self.shares.limit())
        };
        self.shares.try_charge_if(client, bytes, is_reserved).map_or_else(|| self.shares.charge(client, bytes), Ok)
    }
}

/// The reservations of a request that has not ended.
#[derive(Debug)]
struct Reservations {
    charge: MemoryCharge,
    /// The part of `charge` that is reserved for the response.
    response_bytes: usize,
    overdraft: Option<OwnedSemaphorePermit>,
}

/// The charges of one request.
///
/// The task that serves an item's queue can keep the store of a request that has ended. Reads through that store are
/// then not charged.
#[derive(Debug)]
pub(crate) struct RequestMemory {
    budget: RequestBudget,
    client: ClientIdentity,
    reservations: Mutex<Option<Reservations>>,
}

/// The guard that releases the charges of a request when the request ends, even if the client has disconnected.
#[derive(Debug)]
pub(crate) struct RequestMemoryGuard(Arc<RequestMemory>);

impl RequestMemory {
    /// Charges `client` for decoding and running the request with this body.
    pub(crate) fn reserve(
        budget: &RequestBudget,
        client: &ClientIdentity,
        body: &[u8],
    ) -> Result<RequestMemoryGuard, Error> {
        let bytes = decoded_size(body);
        if bytes > budget.request_bytes_max {
            return Err(Error::validation(format!(
                "the request has too many values: decoding them would take about {} MiB, but the limit is {} MiB; send \
                 smaller batches",
                bytes >> 20,
                budget.request_bytes_max >> 20
            )));
        }
        let charge = budget.charge(client, bytes).map_err(from_failure)?;
        let reservations = Mutex::new(Some(Reservations { charge, response_bytes: 0, overdraft: None }));
        Ok(RequestMemoryGuard(Arc::new(Self { budget: budget.clone(), client: client.clone(), reservations })))
    }

    fn lock(&self) -> MutexGuard<'_, Option<Reservations>> {
        self.reservations.lock()
    }

    fn charge_read(&self, client: &ClientIdentity, bytes: usize) -> Result<(), Failure> {
        let mut reservations = self.lock();
        let Some(Reservations { charge, overdraft, .. }) = reservations.as_mut() else { return Ok(()) };
        if overdraft.is_none() {
            let failure = match self.budget.charge(client, bytes) {
                Ok(added) => {
                    charge.merge(added);
                    return Ok(());
                }
                Err(failure) => failure,
            };
            *overdraft = Some(self.budget.overdraft.clone().try_acquire_owned().map_err(|_| failure)?);
        }
        charge.merge(self.budget.shares.charge_without_limit(client, bytes));
        Ok(())
    }
}

impl StoreAccounting for RequestMemory {
    fn charge_reply(&self, client: &ClientIdentity, reply: &GetReply) -> Result<(), Failure> {
        let bytes: usize = reply.versions.iter().map(|version| version.value.len()).sum();
        if bytes == 0 { Ok(()) } else { self.charge_read(client, COPIES * bytes) }
    }
}

impl ResponseQuota for RequestMemory {
    fn reserve(&self, bytes: usize) -> Result<(), Error> {
        let RequestBudget { shares, request_bytes_max, .. } = &self.budget;
        if bytes > *request_bytes_max {
            return Err(Error::validation(format!(
                "the response would exceed this node's limit of {} MiB of JSON; request fewer items or attributes at \
                 once, or raise storage.memory",
                request_bytes_max >> 20
            )));
        }
        if bytes > RESPONSE_SLACK_BYTES
            && let Some(held) = self.lock().as_mut()
            && bytes > held.response_bytes + RESPONSE_SLACK_BYTES
        {
            let added = bytes - held.response_bytes;
            let is_idle = |_, all: usize| all.saturating_sub(held.charge.bytes()) <= shares.limit() / IDLE_DIVISOR;
            if let Some(charge) = shares.try_charge_if(&self.client, added, is_idle) {
                held.charge.merge(charge);
            } else if held.charge.bytes() < RESERVED_BYTES {
                held.charge.merge(self.budget.charge(&self.client, added).map_err(from_failure)?);
            } else {
                // In a small pool, the request's own reads can fill its share, and would do so on every retry.
                let read_bytes = held.charge.bytes() - held.response_bytes;
                shares.extend(&self.client, &mut held.charge, added, read_bytes).map_err(from_failure)?;
            }
            held.response_bytes = bytes;
        }
        Ok(())
    }

    fn release_reads(&self, bytes: usize) {
        if let Some(held) = self.lock().as_mut() {
            let left = held.charge.bytes().saturating_sub(COPIES * bytes).max(held.response_bytes);
            held.charge.shrink(left);
        }
    }
}

impl RequestMemoryGuard {
    /// Returns the quota for the request's response.
    pub(crate) fn response_quota(&self) -> Arc<dyn ResponseQuota> {
        self.0.clone()
    }

    /// Returns the accounting for the request's store.
    pub(crate) fn accounting(&self) -> Arc<dyn StoreAccounting> {
        self.0.clone()
    }

    /// Replaces the charges with one for `response`, which lasts until it is sent. That charge is never refused,
    /// because a write that was applied must not be answered with `ThrottlingException`.
    pub(crate) fn into_response(self, mut response: Vec<u8>) -> Bytes {
        if response.capacity() > RESPONSE_SLACK_BYTES {
            response.shrink_to_fit();
        }
        let bytes = response.capacity();
        let held = self.0.lock().take().map(|held| held.charge).filter(|charge| charge.bytes() >= bytes);
        let mut charge = held.unwrap_or_else(|| self.0.budget.shares.charge_without_limit(&self.0.client, bytes));
        charge.shrink(bytes);
        charge.attach(response.into())
    }
}

impl Drop for RequestMemoryGuard {
    fn drop(&mut self) {
        self.0.lock().take();
    }
}

/// Estimates the memory that a request with this body needs, from its length and its punctuation outside of strings.
fn decoded_size(body: &[u8]) -> usize {
    let mut size = COPIES * body.len();
    let mut previous = [0; 2];
    let mut rest = body.iter();
    while let Some(&byte) = rest.next() {
        match byte {
            b'"' => {
                while rest.find(|byte| matches!(byte, b'"' | b'\\')) == Some(&b'\\') {
                    rest.next();
                }
                continue;
            }
            b'{' if previous == *b"{:" => size += ELEMENT_BYTES + NESTING_BYTES,
            b'{' | b',' => size += ELEMENT_BYTES,
            b':' | b'[' | b'}' => {}
            _ => continue,
        }
        previous = [previous[1], byte];
    }
    size
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET_BYTES: usize = 256 << 20;

    fn budget(bytes: usize) -> RequestBudget {
        RequestBudget::new(HttpMemoryBudget::new(bytes, Arc::default()), 384 << 20)
    }

    #[test]
    fn reserves_of_many_principals_are_bounded() {
        let budget = budget(BUDGET_BYTES);
        let _held: Vec<_> = (0..1000).map(|user| budget.charge(&ClientIdentity::UnixUser(user), 4 << 20)).collect();
        assert_eq!(budget.used(), BUDGET_BYTES + budget.request_bytes_max);
    }

    #[test]
    fn estimate_counts_structure_but_not_the_contents_of_strings() {
        for (body, elements, nestings) in [
            (r#"{"S":"{\"a\":{,\\"}"#, 1, 0),
            (r#"{"L":[{"N":"1"},{"N":"2"}]}"#, 4, 0),
            (r#"{"M" : { "a":{"N":"1"},"b":{"N":"1"}}}"#, 5, 2),
            (r#"{"S":"unterminated\"#, 1, 0),
        ] {
            let expected = COPIES * body.len() + elements * ELEMENT_BYTES + nestings * NESTING_BYTES;
            assert_eq!(decoded_size(body.as_bytes()), expected, "{body}");
        }
    }

    #[test]
    fn one_request_at_a_time_reads_beyond_its_share() {
        let budget = budget(RESERVED_BYTES);
        let client = ClientIdentity::UnixUser(1);
        let [first, second] = [(); 2].map(|()| RequestMemory::reserve(&budget, &client, b"{}").unwrap());
        second.0.charge_read(&client, 2 * RESERVED_BYTES).unwrap();
        for _ in 0..2 {
            first.0.charge_read(&client, RESERVED_BYTES).unwrap();
            second.0.charge_read(&client, 1).unwrap_err();
        }
        drop(first);
        second.0.charge_read(&client, 1).unwrap();
        drop(second);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn principal_keeps_its_reserve_while_another_has_overdrawn_the_budget() {
        let budget = budget(BUDGET_BYTES);
        let [greedy, modest] = [1, 2].map(ClientIdentity::UnixUser);
        let _unread_responses = budget.shares.charge_without_limit(&greedy, 2 * BUDGET_BYTES);
        budget.charge(&greedy, 1).unwrap_err();
        let _first = budget.charge(&modest, RESERVED_BYTES / 2).unwrap();
        budget.charge(&modest, RESERVED_BYTES / 4).unwrap();
        budget.charge(&modest, RESERVED_BYTES / 2 + 1).unwrap_err();
    }

    #[test]
    fn unread_responses_of_concurrent_requests_stay_within_the_share() {
        let budget = budget(2 * RESERVED_BYTES);
        let client = ClientIdentity::UnixUser(1);
        let [first, second] = [(); 2].map(|()| RequestMemory::reserve(&budget, &client, b"{}").unwrap());
        for _ in 0..2 {
            first.response_quota().reserve(RESERVED_BYTES).unwrap();
        }
        let unread = first.into_response(vec![0; RESERVED_BYTES]);
        second.response_quota().reserve(RESPONSE_SLACK_BYTES).unwrap();
        second.response_quota().reserve(RESERVED_BYTES).unwrap_err();
        drop(unread);
        second.response_quota().reserve(RESERVED_BYTES).unwrap();
    }

    /// Returns the budget of a node with the least memory.
    fn small_budget() -> RequestBudget {
        let mut plan = quorate_config::memory_plan::MemoryPlan::largest();
        for pool in &mut plan.pools {
            pool.bytes = 64 << 20;
            pool.reserved_bytes = 0;
        }
        let memory = quorate_frontend::NodeMemory::new(plan);
        let shares = memory.budget(quorate_frontend::BufferKind::DynamoDbRequests, Arc::default());
        RequestBudget::new(shares, 56 << 20)
    }

    /// Regression test: a response that outgrew the share of its principal was throttled on every retry.
    #[test]
    fn largest_response_fits_an_idle_node_and_a_larger_one_is_invalid() {
        for budget in [small_budget(), budget(BUDGET_BYTES)] {
            let guard = RequestMemory::reserve(&budget, &ClientIdentity::UnixUser(1), b"{}").unwrap();
            for bytes in (0..=budget.request_bytes_max).step_by(1 << 20) {
                guard.0.charge_read(&guard.0.client, 64 << 10).unwrap();
                guard.response_quota().reserve(bytes).unwrap();
            }
            let error = guard.response_quota().reserve(budget.request_bytes_max + 1).unwrap_err();
            assert_eq!(error.kind, quorate_dynamodb::ErrorKind::Validation);
        }
    }

    #[test]
    fn one_response_at_a_time_exceeds_its_share_until_it_is_sent() {
        let budget = small_budget();
        let [first, second] =
            [1, 2].map(|user| RequestMemory::reserve(&budget, &ClientIdentity::UnixUser(user), b"{}").unwrap());
        first.response_quota().reserve(40 << 20).unwrap();
        first.response_quota().reserve(50 << 20).unwrap();
        let unread = first.into_response(vec![0; 50 << 20]);
        second.response_quota().reserve(20 << 20).unwrap();
        let error = second.response_quota().reserve(50 << 20).unwrap_err();
        assert_eq!(error.kind, quorate_dynamodb::ErrorKind::Throttling);
        drop(unread);
        second.response_quota().reserve(50 << 20).unwrap();
    }

    #[test]
    fn own_reads_do_not_block_a_response_in_a_small_pool() {
        let budget = small_budget();
        let _other = budget.shares.charge_without_limit(&ClientIdentity::UnixUser(2), 16 << 20);
        let client = ClientIdentity::UnixUser(1);
        let guard = RequestMemory::reserve(&budget, &client, b"{}").unwrap();
        guard.0.charge_read(&client, 40 << 20).unwrap();
        guard.response_quota().reserve(24 << 20).unwrap();
        guard.response_quota().reserve(25 << 20).unwrap_err();
    }

    #[test]
    fn response_is_charged_beyond_the_quota_until_it_is_dropped() {
        let budget = budget(100);
        let client = ClientIdentity::UnixUser(1);
        let guard = RequestMemory::reserve(&budget, &client, b"{}").unwrap();
        let kept_by_a_queue = guard.accounting();
        let response = guard.into_response(vec![0; RESERVED_BYTES]);
        assert_eq!(budget.used(), RESERVED_BYTES);
        let error = RequestMemory::reserve(&budget, &client, b"{}").unwrap_err();
        assert_eq!(error.kind, quorate_dynamodb::ErrorKind::Throttling);
        drop(response);
        assert_eq!(budget.used(), 0);
        drop(kept_by_a_queue);
    }
}
