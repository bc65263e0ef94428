//! The node's implementation of [`ItemStore`], used by its APIs and background tasks.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_http::ClientIdentity;
use quorate_model::item_store::{Attempt, ItemStore, drop_corrupt_items};
use quorate_model::registers::{OpenAttempts, RegisterSession, RegisterStore, WriteError};
use quorate_pki::Role;
use quorate_protocol::types::{self, Address, WallTime};
use quorate_protocol::wire::{
    Body, Failure, FailureCode, GetReply, GetRequest, Kind, PutReply, PutRequest, RangeReply, RangeRequest,
    UpdateReply, UpdateRequest, WireError, decode_control,
};
use tokio::time::Instant;

use crate::entropy::random;
use crate::limits::transfers::BufferUse;
use crate::state::NodeShared;

/// Time limit of one item request including retries, as in the Rust client. It is generous because a single object
/// takes many requests.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit of one attempt, so that a request to a failed owner can be retried on the other owners.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum delay before a failed item request is retried. The shard that rejected it can ask for a longer one.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
/// Maximum delay before a failed item request is retried, even if the shard that rejected it asks for a longer one.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);
/// Requests above this size, mainly object chunks, queue for admission instead of being rejected under load.
const SMALL_REQUEST_BYTES: usize = 64 * 1024;
/// The longest wait for connections to the other members after startup. Earlier writes would become hints.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// An [`ItemStore`] that sends requests to this node's shards on behalf of one client.
#[derive(Debug, Clone)]
pub(crate) struct NodeItemStore {
    shared: Arc<NodeShared>,
    client: ClientIdentity,
}

impl NodeItemStore {
    /// Creates a store whose requests count against the quota of `client`.
    pub(crate) const fn for_client(shared: Arc<NodeShared>, client: ClientIdentity) -> Self {
        Self { shared, client }
    }

    /// Creates a store for the node's own background tasks.
    pub(crate) fn for_node(shared: Arc<NodeShared>) -> Self {
        let client = ClientIdentity::Principal(Role::Node(shared.node));
        Self::for_client(shared, client)
    }

    /// Like [`Self::for_node`], but first waits until the node is a member and has had time to reach the others.
    pub(crate) async fn for_node_when_connected(shared: Arc<NodeShared>) -> Self {
        while shared.view().is_none() || !shared.is_admitted() {
            tokio::time::sleep(CONNECT_POLL_INTERVAL).await;
        }
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        while shared.status().peers.iter().any(|peer| !peer.connected) && Instant::now() < deadline {
            tokio::time::sleep(CONNECT_POLL_INTERVAL).await;
        }
        Self::for_node(shared)
    }

    /// Sends a request and decodes the reply, retrying transient failures until [`TIMEOUT`]. Retries of a write keep
    /// the same write ID.
    async fn call<T>(
        &self,
        (kind, expected): (Kind, Kind),
        body: Bytes,
        attempts: &mut OpenAttempts,
        decode: impl Fn(Bytes) -> Result<T, WireError> + Send + Sync,
    ) -> Result<T, Failure> {
        let admission = self.shared.admission.for_http_client(&self.client);
        let _slot = admission.anonymous_slot().await?;
        // Time in the admission queue does not count against the deadline.
        let mut permit = match body.len() {
            ..=SMALL_REQUEST_BYTES => None,
            large => Some(admission.admit_queued(large).await?),
        };
        let deadline = Instant::now() + TIMEOUT;

        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let failure = match permit.take().map_or_else(|| admission.admit(body.len()), Ok) {
                Ok(permit) => {
                    let attempt = if kind.is_write() { attempts.start() } else { Attempt::First };
                    let timeout = remaining.min(ATTEMPT_TIMEOUT);
                    let rejection =
                        match self.shared.call_as_model(permit, (kind, body.clone()), attempt, timeout).await {
                            Ok(frame) if frame.kind() == Some(expected) => match decode(frame.body) {
                                Ok(reply) => return Ok(reply),
                                Err(error) => Err(error),
                            },
                            Ok(frame) => decode_control::<Failure>(&frame.body, "error"),
                            Err(failure) => Ok(failure),
                        };
                    if let (Kind::Update, Ok(failure)) = (kind, &rejection) {
                        attempts.record_failure(failure.code);
                    }
                    rejection.unwrap_or_else(|error| malformed_reply(&error))
                }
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
        self.call((Kind::Get, Kind::GetReply), body, &mut OpenAttempts::new(Attempt::First), decode).await
    }

    async fn put(&self, request: PutRequest) -> Result<PutReply, Failure> {
        self.call(
            (Kind::Put, Kind::PutReply),
            encode_put(request),
            &mut OpenAttempts::new(Attempt::First),
            PutReply::decode,
        )
        .await
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeReply, Failure> {
        let body = request.to_body();
        let mut reply = self
            .call((Kind::Range, Kind::RangeReply), body, &mut OpenAttempts::new(Attempt::First), RangeReply::decode)
            .await?;
        drop_corrupt_items(&request, &mut reply);
        Ok(reply)
    }

    fn report_undecodable(&self, address: &Address, error: &dyn std::error::Error) {
        self.shared.objects.record_undecodable(address, error);
    }

    fn replicas(&self) -> u8 {
        // Without a cluster every request fails anyway.
        self.shared.view().map_or(1, |view| view.layout.parameters().replicas)
    }

    fn now(&self) -> WallTime {
        // Other nodes collect uploads and chunks by the times that this node records.
        self.shared.peer_clocks.corrected_wall_time(self.shared.clock.now())
    }

    fn instant(&self) -> types::Instant {
        self.shared.clock.instant()
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    fn random_id(&self) -> u128 {
        u128::from_be_bytes(random())
    }
}

impl RegisterStore for NodeItemStore {
    async fn send_update(&self, request: &UpdateRequest, attempt: Attempt) -> Result<UpdateReply, WriteError<Failure>> {
        let (mut attempts, decode) = (OpenAttempts::new(attempt), |body| UpdateReply::decode_for(request, body));
        let reply = self.call((Kind::Update, Kind::UpdateReply), request.to_body(), &mut attempts, decode).await;
        reply.map_err(|failure| attempts.classify(request.write_id, Some(failure.code), failure))
    }

    fn session(&self) -> &RegisterSession {
        &self.shared.register_session
    }

    fn try_reserve_write(&self, bytes: usize) -> Option<impl Send> {
        self.shared.transfers.try_reserve(&self.client, bytes, BufferUse::Concurrency)
    }

    fn local_error(failure: Failure) -> Failure {
        failure
    }
}

/// Encodes a put request and drops it, so that a large value is not in memory twice until the reply arrives.
fn encode_put(request: PutRequest) -> Bytes {
    let body = request.to_body();
    // Otherwise, an object chunk would be in memory twice until the reply arrives.
    drop(request);
    body
}

/// The error for a reply in which a version fails its checksum.
const CHECKSUM_MISMATCH: WireError = WireError::Field { what: "version checksum", found: 0 };

fn is_intact(reply: &GetReply, address: &Address) -> bool {
    reply.versions.iter().all(|version| version.has_valid_checksum(address))
}

/// Logs a malformed reply and returns a retryable failure, because another owner may have an intact copy.
fn malformed_reply(error: &WireError) -> Failure {
    tracing::error!(%error, "received a malformed reply from a local shard");
    Failure::new(FailureCode::Unreadable, format!("the reply was corrupted in transit ({error}); retry the request"))
}

#[cfg(test)]
mod tests {
    use quorate_model::item_store::QuorumOptions;
    use quorate_protocol::types::{Expiry, Strictness, WriteId};
    use quorate_protocol::wire::WriteMode;

    use super::*;

    #[test]
    fn encoding_a_put_releases_the_original_value() {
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
