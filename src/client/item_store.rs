//! The client as the items that data models stand on.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_model::item_store::{Items, TimedItems, leave_out_damaged};
use quorate_protocol::types::WallTime;
use quorate_protocol::wire::{FailureCode, GetReply, GetRequest, Kind, PutReply, PutRequest, RangeReply, RangeRequest};
use tokio::time::{Instant, sleep};

use crate::clock::wall_now;
use crate::error::ClientError;
use crate::request::{checked, write};
use crate::retry::{Errand, Message, back_off};
use crate::shared::Shared;

/// Time for each request for objects with its retries. An object has many, and one that fails costs all that came
/// before it; so there is time for a node to restart.
const OBJECTS_TIMEOUT: Duration = Duration::from_secs(30);

/// The items of the cluster as a client reaches them.
#[derive(Clone)]
pub struct ClientItems {
    shared: Arc<Shared>,
    /// As in [`Put::as_model`](crate::Put::as_model).
    by_model: bool,
    /// Time for each request with its retries ..
    each: Duration,
    /// .. and for all of them.
    until: Option<Instant>,
}

impl ClientItems {
    /// With so much time for each request.
    pub(crate) fn new(shared: &Arc<Shared>, each: Duration) -> Self {
        Self { shared: shared.clone(), by_model: false, each, until: None }
    }

    /// With so much time for all requests together.
    pub(crate) fn for_all(shared: &Arc<Shared>, time: Duration) -> Self {
        Self { until: Some(Instant::now() + time), ..Self::new(shared, time) }
    }

    /// With the tables that belong to objects.
    pub(crate) fn of_objects(shared: &Arc<Shared>) -> Self {
        Self { by_model: true, ..Self::new(shared, OBJECTS_TIMEOUT) }
    }

    fn left(&self) -> Duration {
        let until = self.until.map(|until| until.saturating_duration_since(Instant::now()));
        until.map_or(self.each, |left| left.min(self.each))
    }
}

impl Items for ClientItems {
    type Error = ClientError;

    async fn get(&self, request: GetRequest) -> Result<GetReply, ClientError> {
        let errand = Errand::new(&self.shared, &request.address, Kind::Get, None, self.left());
        let message = Message {
            body: &request,
            reply: Kind::GetReply,
            read: |body: Bytes| checked(GetReply::decode(body)?, &request.address),
        };
        errand.run(message).await
    }

    /// Writes an item, and writes it again until the time is over, as long as that may help: what a model has read and
    /// put together for it would be lost.
    async fn put(&self, request: PutRequest) -> Result<PutReply, ClientError> {
        let deadline = Instant::now() + self.left();
        let mut rounds = 0;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let error = match write(&self.shared, &request, self.by_model, left).await {
                Ok(written) => return Ok(written),
                Err(error) => error,
            };
            rounds += 1;
            let hint = match &error {
                ClientError::Refused { failure, .. } if failure.code.is_retryable() => failure.retry_after_ms,
                _ => return Err(error),
            };
            let wait = back_off(rounds, Duration::from_millis(hint.into()));
            if Instant::now() + wait >= deadline {
                return Err(error);
            }
            sleep(wait).await;
        }
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeReply, ClientError> {
        let errand = Errand::new(&self.shared, &request.first, Kind::Range, None, self.left());
        let message =
            Message { body: &request, reply: Kind::RangeReply, read: |body: Bytes| Ok(RangeReply::decode(body)?) };
        let mut reply = errand.run(message).await?;
        leave_out_damaged(&request, &mut reply);
        Ok(reply)
    }

    fn is_crowded(error: &ClientError) -> bool {
        error.code() == Some(FailureCode::TooLarge)
    }

    fn replicas(&self) -> u8 {
        self.shared.map().view.parameters.replicas
    }

    fn now(&self) -> WallTime {
        wall_now()
    }

    fn draw(&self) -> u128 {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).expect("a kernel that has booted has entropy");
        u128::from_be_bytes(bytes)
    }
}

impl TimedItems for ClientItems {
    fn within(&self, time: Duration) -> Self {
        Self { each: time.min(self.each), ..self.clone() }
    }

    fn is_out_of_reach(error: &ClientError) -> bool {
        match error {
            ClientError::Refused { failure, .. } => failure.code.is_retryable(),
            ClientError::Unanswered { .. } => true,
            _ => false,
        }
    }
}
