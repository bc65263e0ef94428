//! This node as the items that data models stand on: for its own doors and its housekeeping.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_http::ClientIdentity;
use quorate_model::item_store::{Attempt, ItemStore, drop_corrupt_items};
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
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Between two attempts, unless the shard says when to come back.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
/// A wish to be left alone for longer is not granted.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);
/// Requests that are larger wait for their turn: chunks of objects, of which there are always more.
const SMALL_REQUEST_BYTES: usize = 64 * 1024;

/// The items of the cluster as this node reaches them, for somebody.
#[derive(Debug, Clone)]
pub(crate) struct NodeItemStore {
    shared: Arc<NodeShared>,
    client: ClientIdentity,
}

impl NodeItemStore {
    /// For whoever came to a door.
    pub(crate) const fn for_client(shared: Arc<NodeShared>, client: ClientIdentity) -> Self {
        Self { shared, client }
    }

    /// For what the node does by itself.
    pub(crate) fn for_node(shared: Arc<NodeShared>) -> Self {
        let client = ClientIdentity::Certificate(Role::Node(shared.node));
        Self::for_client(shared, client)
    }

    /// Asks until there is an answer that can be read, or no time is left. A write is the same write each time.
    async fn call<T>(
        &self,
        (kind, expected): (Kind, Kind),
        body: Bytes,
        decode: impl Fn(Bytes) -> Result<T, WireError> + Send + Sync,
    ) -> Result<T, Failure> {
        let admission = self.shared.admission.for_http_client(&self.client);
        // However many are before it, it has all its time from then on.
        let mut permit = match body.len() {
            ..=SMALL_REQUEST_BYTES => None,
            large => Some(admission.admit_queued(large).await?),
        };
        let deadline = Instant::now() + TIMEOUT;
        let mut next_attempt = Attempt::First;
        let retry = if kind == Kind::Put { Attempt::Repeat } else { Attempt::First };
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let reply = match permit.take().map_or_else(|| admission.admit(body.len()), Ok) {
                Ok(permit) => {
                    let attempt = std::mem::replace(&mut next_attempt, retry);
                    self.shared
                        .call_as_model(permit, (kind, body.clone()), attempt, remaining.min(ATTEMPT_TIMEOUT))
                        .await
                }
                Err(failure) => Err(failure),
            };
            let failure = match reply {
                Ok(frame) if frame.kind() == Some(expected) => match decode(frame.body) {
                    Ok(reply) => return Ok(reply),
                    Err(error) => malformed_reply(&error),
                },
                Ok(frame) => decode_control(&frame.body, "error").unwrap_or_else(|error| malformed_reply(&error)),
                Err(failure) => failure,
            };
            let delay =
                Duration::from_millis(u64::from(failure.retry_after_ms)).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
            let is_retryable = failure.code.is_retryable() && failure.code != FailureCode::Stopping;
            if !is_retryable || Instant::now() + delay >= deadline {
                return Err(failure);
            }
            tokio::time::sleep(delay).await;
        }
    }
}

impl ItemStore for NodeItemStore {
    type Error = Failure;

    async fn get(&self, request: GetRequest) -> Result<GetReply, Failure> {
        let body = request.to_body();
        let decode = |body| {
            let reply = GetReply::decode(body)?;
            if is_intact(&reply, &request.address) { Ok(reply) } else { Err(CHECKSUM_MISMATCH) }
        };
        self.call((Kind::Get, Kind::GetReply), body, decode).await
    }

    async fn put(&self, request: PutRequest) -> Result<PutReply, Failure> {
        self.call((Kind::Put, Kind::PutReply), encode_put(request), PutReply::decode).await
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeReply, Failure> {
        let body = request.to_body();
        let mut reply = self.call((Kind::Range, Kind::RangeReply), body, RangeReply::decode).await?;
        drop_corrupt_items(&request, &mut reply);
        Ok(reply)
    }

    fn is_too_many_siblings(failure: &Failure) -> bool {
        failure.code == FailureCode::TooManySiblings
    }

    fn replicas(&self) -> u8 {
        // Without a cluster every request fails anyway.
        self.shared.view().map_or(1, |view| view.layout.parameters().replicas)
    }

    fn now(&self) -> WallTime {
        // Other nodes collect uploads and chunks by the times that this node records.
        self.shared.peer_clocks.corrected_wall_time(self.shared.clock.now())
    }

    fn random_id(&self) -> u128 {
        u128::from_be_bytes(random())
    }
}

/// A write as a shard takes it.
fn encode_put(request: PutRequest) -> Bytes {
    let body = request.to_body();
    // A chunk of an object would be there twice until the answer.
    drop(request);
    body
}

/// A version does not match its checksum.
const CHECKSUM_MISMATCH: WireError = WireError::Field { what: "checksum of a version", found: 0 };

fn is_intact(reply: &GetReply, address: &Address) -> bool {
    reply.versions.iter().all(|version| version.has_valid_checksum(address))
}

/// Another owner may answer better, so it is asked again.
fn malformed_reply(error: &WireError) -> Failure {
    tracing::error!(%error, "an answer within this node makes no sense");
    Failure::new(FailureCode::Unreadable, format!("the answer was damaged on its way ({error}); ask again"))
}

#[cfg(test)]
mod tests {
    use quorate_model::item_store::QuorumOptions;
    use quorate_protocol::types::{Expiry, Strictness, WriteId};
    use quorate_protocol::wire::WriteMode;

    use super::*;

    #[test]
    fn value_is_there_once_while_its_write_waits_for_an_answer() {
        let value = Bytes::from(vec![7; 1000]);
        let address = Address::new("table".into(), "key".into(), Bytes::new()).unwrap();
        let quorum = QuorumOptions { r: 2, w: 2, strictness: Strictness::Strict };
        let body = encode_put(quorum.put(
            (address, WriteId::new(1)),
            WriteMode::Put,
            (value.clone(), Expiry::NEVER),
            Bytes::new(),
        ));
        assert!(value.is_unique());
        assert_eq!(PutRequest::decode(body).unwrap().value, value);
    }
}
