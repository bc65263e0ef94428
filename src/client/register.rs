//! Counters, and the results of writes to linearizable items.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use quorate_model::expiry::{Ttl, request_expiry};
use quorate_model::registers;
use quorate_protocol::register::{Change, Condition, Outcome, Revision};
use quorate_protocol::types::{Address, WriteId};
use quorate_protocol::wire::{Decision, UpdateRequest};

use crate::shared::ClientInner;
use crate::{ClientError, ClientItemStore, Versions};

/// A write to a linearizable item that the owners have decided not to apply.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct ConditionFailure {
    /// The reason why the write was not applied.
    pub outcome: Outcome,
    /// The revision against which the write was evaluated.
    pub revision: Revision,
    /// The item's current value and revision. They can be newer than `revision` if the write was retried.
    pub current: Versions,
}

impl fmt::Display for ConditionFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = registers::describe_outcome(self.outcome);
        let state = if self.current.is_absent() { "is absent" } else { "exists" };
        let revision = self.current.revision().unwrap_or(self.revision);
        write!(f, "{reason}, so nothing was changed; the item {state} at revision {revision}")
    }
}

/// The result of an applied addition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddResult {
    /// The counter's value immediately after this addition.
    pub sum: i64,
    /// The counter's revision immediately after this addition.
    pub revision: Revision,
    /// The ID of the write.
    pub write_id: WriteId,
}

/// A builder for an atomic addition to a counter in a `.cas` table.
#[must_use = "a request does nothing until it is sent"]
pub struct Add<'a> {
    shared: &'a Arc<ClientInner>,
    address: Address,
    delta: i64,
    min: i64,
    max: i64,
    condition: Condition,
    ttl: Option<Ttl>,
    write_id: Option<WriteId>,
    timeout: Duration,
}

impl<'a> Add<'a> {
    pub(crate) fn new(shared: &'a Arc<ClientInner>, address: Address, delta: i64) -> Self {
        let condition = Condition::None;
        let timeout = shared.timeouts.request;
        Self { shared, address, delta, min: i64::MIN, max: i64::MAX, condition, ttl: None, write_id: None, timeout }
    }

    /// Applies the addition only if the sum is at least `min`.
    pub const fn min(mut self, min: i64) -> Self {
        self.min = min;
        self
    }

    /// Applies the addition only if the sum is at most `max`.
    pub const fn max(mut self, max: i64) -> Self {
        self.max = max;
        self
    }

    /// Applies the addition only if `condition` holds.
    pub const fn condition(mut self, condition: Condition) -> Self {
        self.condition = condition;
        self
    }

    /// Sets the time to live of the counter if this addition creates it. An existing counter keeps its expiry.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(Ttl::For(ttl));
        self
    }

    /// Sets the ID that deduplicates retries. See [`Put::write_id`](crate::Put::write_id).
    pub const fn write_id(mut self, write_id: WriteId) -> Self {
        self.write_id = Some(write_id);
        self
    }

    /// Sets the timeout for the request, including retries.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sends the addition and returns the sum.
    ///
    /// # Errors
    /// Fails with [`ClientError::ConditionFailed`] if the value is not a number or the sum is out of bounds. The
    /// addition may have been applied only if the error is [`ClientError::OutcomeUnknown`].
    pub async fn send(self) -> Result<AddResult, ClientError> {
        self.address.table().require_linearizable()?;
        let change = Change::Add {
            delta: self.delta,
            bounds: self.min..=self.max,
            expires_at: request_expiry(self.ttl, || self.shared.clock.now())?,
        };
        let store = ClientItemStore::with_total_timeout(self.shared, self.timeout);
        let Decision { outcome, revision, write_id, .. } =
            apply(&store, self.address, self.write_id, self.condition, change, None).await?;
        let Outcome::Added(sum) = outcome else { unreachable!("the reply was checked against the request") };
        Ok(AddResult { sum, revision, write_id })
    }
}

/// Writes a linearizable item, and turns every outcome but an applied write into an error.
pub(crate) async fn apply(
    store: &ClientItemStore,
    address: Address,
    write_id: Option<WriteId>,
    condition: Condition,
    change: Change,
    revision_floor: Option<Revision>,
) -> Result<Decision, ClientError> {
    let decision = match write_id {
        Some(id) => {
            let request = UpdateRequest { revision_floor, ..UpdateRequest::new(address, id, condition, change) };
            registers::write_with_id(store, &request).await?
        }
        None => registers::write_above(store, address, condition, change, revision_floor).await?,
    };
    let Decision { outcome, revision, current: Some(current), .. } = decision else { return Ok(decision) };
    let failure = ConditionFailure { outcome, revision, current: Versions::from(current) };
    Err(ClientError::ConditionFailed(Box::new(failure)))
}
