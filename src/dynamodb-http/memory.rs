//! The memory of authenticated requests, which counts toward the quota of their principal.
//!
//! A request is charged for its decoded form before it is decoded, for each item that it reads, and for its response
//! until that is sent. The first two are estimates, because the allocator keeps no account per request.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use quorate_dynamodb::Error;
use quorate_frontend::{ClientIdentity, HttpMemoryBudget, MemoryCharge, StoreAccounting};
use quorate_protocol::wire::{Failure, GetReply};

use crate::error::refusal;

/// The memory budget of all authenticated requests, in bytes. One principal can run a few of the largest batches.
pub(crate) const BUDGET_BYTES: usize = 256 << 20;
/// The largest estimate for one request. It admits 16 MiB of numbers, but not of nested maps, which take a gigabyte.
const REQUEST_BYTES_MAX: usize = 256 << 20;
/// The number of forms in which data is in memory at once: as JSON, decoded, and as it is stored.
const COPIES: usize = 3;
/// The allowance for each JSON object or element: half of the room for a `Value` and its name in a growing collection.
const ELEMENT_BYTES: usize = 96;
/// The allowance for each JSON object that starts with another one. A map attribute has two of them, and takes at least
/// one node of a `BTreeMap`.
const NESTING_BYTES: usize = 320;

/// The charges of one request.
///
/// The task that serves an item's queue can keep the store of a request that has ended. Its reads are then not charged.
#[derive(Debug)]
pub(crate) struct RequestMemory {
    budget: HttpMemoryBudget,
    charge: Mutex<Option<MemoryCharge>>,
}

/// The guard that releases the charges of a request when the request ends, even if the client has disconnected.
#[derive(Debug)]
pub(crate) struct RequestMemoryGuard(Arc<RequestMemory>);

impl RequestMemory {
    /// Charges `client` for decoding and running the request with this body.
    pub(crate) fn reserve(
        budget: &HttpMemoryBudget,
        client: &ClientIdentity,
        body: &[u8],
    ) -> Result<RequestMemoryGuard, Error> {
        let bytes = decoded_size(body);
        if bytes > REQUEST_BYTES_MAX {
            return Err(Error::validation(format!(
                "the request has too many values: decoding them would take about {} MiB, but the limit is {} MiB; send \
                 smaller batches",
                bytes >> 20,
                REQUEST_BYTES_MAX >> 20
            )));
        }
        let charge = budget.charge(client, bytes).map_err(refusal)?;
        Ok(RequestMemoryGuard(Arc::new(Self { budget: budget.clone(), charge: Mutex::new(Some(charge)) })))
    }

    fn lock(&self) -> MutexGuard<'_, Option<MemoryCharge>> {
        self.charge.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl StoreAccounting for RequestMemory {
    fn charge_reply(&self, client: &ClientIdentity, reply: &GetReply) -> Result<(), Failure> {
        let bytes: usize = reply.versions.iter().map(|version| version.value.len()).sum();
        if let Some(charge) = self.lock().as_mut().filter(|_| bytes > 0) {
            charge.merge(self.budget.charge(client, COPIES * bytes)?);
        }
        Ok(())
    }
}

impl RequestMemoryGuard {
    /// Returns the accounting for the request's store.
    pub(crate) fn accounting(&self) -> Arc<dyn StoreAccounting> {
        self.0.clone()
    }

    /// Replaces the charges with one for `response`, which lasts until it is sent. That charge may exceed the quota,
    /// because a write that was applied must not be answered with `ThrottlingException`.
    pub(crate) fn into_response(self, client: &ClientIdentity, response: Vec<u8>) -> Bytes {
        let bytes = response.capacity();
        let held = self.0.lock().take().filter(|charge| charge.bytes() >= bytes);
        let charge = held.or_else(|| self.0.budget.try_charge_within(client, bytes, usize::MAX));
        let mut charge = charge.expect("a charge without a limit succeeds");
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
    fn response_is_charged_beyond_the_quota_until_it_is_dropped() {
        let budget = HttpMemoryBudget::new(100, Arc::default());
        let client = ClientIdentity::UnixUser(1);
        let guard = RequestMemory::reserve(&budget, &client, b"{}").unwrap();
        let kept_by_a_queue = guard.accounting();
        let response = guard.into_response(&client, vec![0; 1_000]);
        assert_eq!(budget.used(), 1_000);
        let error = RequestMemory::reserve(&budget, &client, b"{}").unwrap_err();
        assert_eq!(error.kind, quorate_dynamodb::ErrorKind::Throttling);
        drop(response);
        assert_eq!(budget.used(), 0);
        drop(kept_by_a_queue);
    }
}
