//! This node as the items that data models stand on: for its own doors and its housekeeping.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_http::Visitor;
use quorate_model::item_store::{Items, leave_out_damaged};
use quorate_pki::Role;
use quorate_protocol::types::{Address, WallTime};
use quorate_protocol::wire::{
    Body, Failure, FailureCode, GetReply, GetRequest, Kind, PutReply, PutRequest, RangeReply, RangeRequest, WireError,
    decode_control,
};
use tokio::time::Instant;

use crate::entropy::random;
use crate::state::NodeShared;

/// Time for each request of a model with its retries, as for those of the Rust client: there are many to an object.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Time for one attempt: what is asked while an owner dies is asked again of the others.
const ATTEMPT: Duration = Duration::from_secs(10);
/// Between two attempts, unless the shard says when to come back.
const PAUSE: Duration = Duration::from_millis(50);
/// A wish to be left alone for longer is not granted.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Requests that are larger wait for their turn: chunks of objects, of which there are always more.
const SMALL_BYTES: usize = 64 * 1024;

/// The items of the cluster as this node reaches them, for somebody.
#[derive(Debug, Clone)]
pub(crate) struct NodeItems {
    shared: Arc<NodeShared>,
    who: Visitor,
}

impl NodeItems {
    /// For whoever came to a door.
    pub(crate) const fn of(shared: Arc<NodeShared>, who: Visitor) -> Self {
        Self { shared, who }
    }

    /// For what the node does by itself.
    pub(crate) fn of_node(shared: Arc<NodeShared>) -> Self {
        let who = Visitor::Certified(Role::Node(shared.node));
        Self::of(shared, who)
    }

    /// Asks until there is an answer that can be read, or no time is left. A write is the same write each time.
    async fn ask<T>(
        &self,
        (question, expected): (Kind, Kind),
        body: Bytes,
        read: impl Fn(Bytes) -> Result<T, WireError> + Send + Sync,
    ) -> Result<T, Failure> {
        let asker = self.shared.admission.of_visitor(&self.who);
        // However many are before it, it has all its time from then on.
        let mut ticket = match body.len() {
            ..=SMALL_BYTES => None,
            large => Some(asker.admit_in_turn(large).await?),
        };
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let answer = match ticket.take().map_or_else(|| asker.admit(body.len()), Ok) {
                Ok(ticket) => self.shared.ask_as_model(ticket, (question, body.clone()), left.min(ATTEMPT)).await,
                Err(failure) => Err(failure),
            };
            let failure = match answer {
                Ok(frame) if frame.kind() == Some(expected) => match read(frame.body) {
                    Ok(answer) => return Ok(answer),
                    Err(error) => senseless(&error),
                },
                Ok(frame) => decode_control(&frame.body, "error").unwrap_or_else(|error| senseless(&error)),
                Err(failure) => failure,
            };
            let pause = Duration::from_millis(u64::from(failure.retry_after_ms)).clamp(PAUSE, PAUSE_MAX);
            let may_help = failure.code.is_retryable() && failure.code != FailureCode::Stopping;
            if !may_help || Instant::now() + pause >= deadline {
                return Err(failure);
            }
            tokio::time::sleep(pause).await;
        }
    }
}

impl Items for NodeItems {
    type Error = Failure;

    async fn get(&self, request: GetRequest) -> Result<GetReply, Failure> {
        let body = request.to_body();
        let read = |body| {
            let reply = GetReply::decode(body)?;
            if is_intact(&reply, &request.address) { Ok(reply) } else { Err(DAMAGED) }
        };
        self.ask((Kind::Get, Kind::GetReply), body, read).await
    }

    async fn put(&self, request: PutRequest) -> Result<PutReply, Failure> {
        self.ask((Kind::Put, Kind::PutReply), laid_out(request), PutReply::decode).await
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeReply, Failure> {
        let body = request.to_body();
        let mut reply = self.ask((Kind::Range, Kind::RangeReply), body, RangeReply::decode).await?;
        leave_out_damaged(&request, &mut reply);
        Ok(reply)
    }

    fn is_crowded(failure: &Failure) -> bool {
        failure.code == FailureCode::TooLarge
    }

    fn replicas(&self) -> u8 {
        // Without a cluster every request fails anyway.
        self.shared.view().map_or(1, |view| view.layout.parameters().replicas)
    }

    fn now(&self) -> WallTime {
        self.shared.clock.now().wall
    }

    fn draw(&self) -> u128 {
        u128::from_be_bytes(random())
    }
}

/// A write as a shard takes it.
fn laid_out(request: PutRequest) -> Bytes {
    let body = request.to_body();
    // A chunk of an object would be there twice until the answer.
    drop(request);
    body
}

/// A version does not match its checksum.
const DAMAGED: WireError = WireError::Field { what: "checksum of a version", found: 0 };

fn is_intact(reply: &GetReply, address: &Address) -> bool {
    reply.versions.iter().all(|version| version.is_intact(address))
}

/// Another owner may answer better, so it is asked again.
fn senseless(error: &WireError) -> Failure {
    tracing::error!(%error, "an answer within this node makes no sense");
    Failure::new(FailureCode::Unreadable, format!("the answer was damaged on its way ({error}); ask again"))
}

#[cfg(test)]
mod tests {
    use quorate_model::item_store::Terms;
    use quorate_protocol::types::{Expiry, Strictness, WriteId};
    use quorate_protocol::wire::Want;

    use super::*;

    #[test]
    fn value_is_there_once_while_its_write_waits_for_an_answer() {
        let value = Bytes::from(vec![7; 1000]);
        let at = Address::new("table".into(), "key".into(), Bytes::new()).unwrap();
        let terms = Terms { r: 2, w: 2, strictness: Strictness::Strict };
        let body =
            laid_out(terms.put((at, WriteId::new(1)), Want::Value, (value.clone(), Expiry::NEVER), Bytes::new()));
        assert!(value.is_unique());
        assert_eq!(PutRequest::decode(body).unwrap().value, value);
    }
}
