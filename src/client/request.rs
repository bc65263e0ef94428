//! Builders for get, put and delete requests.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_model::expiry::{Ttl, request_expiry};
use quorate_model::item_store::Attempt;
use quorate_protocol::register::{Change, Condition, Revision};
use quorate_protocol::types::limits::CLIENT_FRAME_BYTES_MAX;
use quorate_protocol::types::{Address, Consistency, Expiry, ExpiryError, Hlc, Strictness, WallTime, WriteId};
use quorate_protocol::wire::{
    Body, Failure, FailureCode, GetReply, GetRequest, HEADER_BYTES, Kind, PutReply, PutRequest, WriteMode,
};

use crate::connection::RequestKind;
use crate::error::ClientError;
use crate::retry::{RetryableFailure, RetryingRequest};
use crate::shared::ClientInner;
use crate::versions::{Context, Versions, WriteResult};
use crate::{ClientItemStore, register};

/// A builder for a read of one item.
#[must_use = "a request does nothing until it is sent"]
pub struct Get<'a> {
    shared: &'a Arc<ClientInner>,
    request: GetRequest,
    /// A requested feature that `.cas` tables do not support. The client's default quorums do not count.
    ordinary_feature: Option<&'static str>,
    timeout: Duration,
}

impl<'a> Get<'a> {
    pub(crate) fn new(shared: &'a Arc<ClientInner>, address: Address) -> Self {
        let request = shared.quorums.options().get(address);
        Self { shared, request, ordinary_feature: None, timeout: shared.timeouts.request }
    }

    /// Sets the number of replicas that must respond (R), from 1 to N.
    pub const fn r(mut self, replicas: u8) -> Self {
        self.request.consistency.required = replicas;
        self.ordinary_feature = Some("read quorums");
        self
    }

    /// Counts only owners toward the read quorum. If their copies differ, the merged result is stored on a write quorum
    /// before the reply, so strict reads are monotonic.
    pub const fn strict(mut self) -> Self {
        self.request.consistency.strictness = Strictness::Strict;
        self
    }

    /// Lets fallback nodes count toward the read quorum. The read can miss writes and deletes that only unreachable
    /// owners have.
    pub const fn sloppy(mut self) -> Self {
        self.request.consistency.strictness = Strictness::Sloppy;
        self.ordinary_feature = Some("sloppy quorums");
        self
    }

    /// Sets the timeout for the request, including retries.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sends the read and returns the item's live values and causal context.
    pub async fn send(self) -> Result<Versions, ClientError> {
        let Self { shared, request, ordinary_feature, timeout } = self;
        if let Some(feature) = ordinary_feature {
            request.address.table().require_ordinary(feature)?;
        }
        read(shared, &request, timeout).await.map(Versions::from)
    }
}

/// Sends a read, with retries.
pub(crate) async fn read(
    shared: &Arc<ClientInner>,
    request: &GetRequest,
    timeout: Duration,
) -> Result<GetReply, ClientError> {
    let decode = |body| verify_checksums(GetReply::decode(body)?, &request.address);
    RetryingRequest::new(shared, &request.address, Kind::Get, None, timeout).run(request, Kind::GetReply, decode).await
}

/// Returns the reply if every version in it has a valid end-to-end checksum.
fn verify_checksums(reply: GetReply, address: &Address) -> Result<GetReply, RetryableFailure> {
    match reply.versions.iter().find(|version| !version.has_valid_checksum(address)) {
        Some(corrupt) => Err(RetryableFailure::Corrupt(corrupt.dot)),
        None => Ok(reply),
    }
}

/// A builder for a write or a delete of one item.
#[must_use = "a request does nothing until it is sent"]
pub struct Put<'a> {
    shared: &'a Arc<ClientInner>,
    address: Address,
    mode: WriteMode,
    value: Bytes,
    token: Bytes,
    condition: Condition,
    consistency: Consistency,
    /// A requested feature that `.cas` tables do not support. The client's default quorums do not count.
    ordinary_feature: Option<&'static str>,
    write_id: Option<WriteId>,
    attempt: Attempt,
    ttl: Option<Ttl>,
    /// Whether `ttl` is the expiry of an earlier read.
    keeps_expiry: bool,
    preserved_time: Option<Hlc>,
    revision_floor: Option<Revision>,
    /// Whether the item may be in a `.cas` table of a data model.
    by_model: bool,
    timeout: Duration,
}

impl<'a> Put<'a> {
    pub(crate) fn new(shared: &'a Arc<ClientInner>, address: Address, mode: WriteMode, value: Bytes) -> Self {
        let quorums = shared.quorums;
        Self {
            shared,
            address,
            mode,
            value,
            token: Bytes::new(),
            condition: Condition::None,
            consistency: Consistency { required: quorums.write.unwrap_or(0), strictness: quorums.strictness },
            ordinary_feature: None,
            write_id: None,
            attempt: Attempt::First,
            ttl: None,
            keeps_expiry: false,
            preserved_time: None,
            revision_floor: None,
            by_model: false,
            timeout: shared.timeouts.request,
        }
    }

    /// Makes the write fail on a `.cas` table, with an error that names `feature`.
    pub(crate) const fn require_ordinary(mut self, feature: &'static str) -> Self {
        self.ordinary_feature = Some(feature);
        self
    }

    /// Sets the causal context from an earlier read or write. The write replaces exactly the versions that the context
    /// covers, and becomes a sibling of any others.
    ///
    /// In a `.cas` table, the context is a revision, and this is the same as [`Put::if_revision`].
    pub fn context(mut self, context: &Context) -> Self {
        self.token = context.as_token().clone();
        if !context.is_none() {
            self.mode = if self.mode.is_delete() { WriteMode::Delete } else { WriteMode::Put };
        }
        self
    }

    /// Applies the write only if `condition` holds. The table's name must end in `.cas`.
    pub const fn condition(mut self, condition: Condition) -> Self {
        self.condition = condition;
        self
    }

    /// Applies the write only if the item has no value. The table's name must end in `.cas`.
    pub const fn if_absent(self) -> Self {
        self.condition(Condition::Absent)
    }

    /// Applies the write only if the item has a value. The table's name must end in `.cas`.
    pub const fn if_present(self) -> Self {
        self.condition(Condition::Present)
    }

    /// Applies the write only if the item still has this revision. The table's name must end in `.cas`.
    pub const fn if_revision(self, revision: Revision) -> Self {
        self.condition(Condition::Revision(revision))
    }

    /// Adds the value as a sibling of the existing versions instead of replacing them, for a reader to merge later.
    ///
    /// Clears the context. A delete remains a delete.
    pub fn sibling(mut self) -> Self {
        self.token = Bytes::new();
        if !self.mode.is_delete() {
            self.mode = WriteMode::Put;
        }
        self.require_ordinary("siblings")
    }

    /// Sets the number of replicas that must acknowledge the write (W), from 1 to N.
    pub const fn w(mut self, copies: u8) -> Self {
        self.consistency.required = copies;
        self.require_ordinary("write quorums")
    }

    /// Counts only owners toward the write quorum.
    pub const fn strict(mut self) -> Self {
        self.consistency.strictness = Strictness::Strict;
        self
    }

    /// Lets hints on fallback nodes count toward the write quorum.
    pub const fn sloppy(mut self) -> Self {
        self.consistency.strictness = Strictness::Sloppy;
        self.require_ordinary("sloppy quorums")
    }

    /// Sets the ID that deduplicates retries. All requests with the same ID count as a single write.
    ///
    /// The request is treated as a possible retry. The coordinator reads from a quorum first, and stores the ID in the
    /// item so that other attempts have no effect.
    ///
    /// For a `.cas` table, the ID must start with the current time, like a `UUIDv7` or the result of
    /// [`Client::next_write_id`](crate::Client::next_write_id).
    pub const fn write_id(mut self, write_id: WriteId) -> Self {
        self.write_id = Some(write_id);
        self.attempt = Attempt::Repeat;
        self
    }

    /// Sets a write ID that the caller guarantees has never been sent. The write then skips deduplication, which costs
    /// a quorum read and a marker stored in the item. Retries must use [`Put::write_id`].
    ///
    /// Only for Quorate's bulk loaders. If the ID was sent before, a delayed attempt can overwrite a later write.
    #[doc(hidden)]
    pub const fn unused_write_id(mut self, write_id: WriteId) -> Self {
        self.write_id = Some(write_id);
        self.attempt = Attempt::First;
        self
    }

    /// Sets the value's time to live, from 1 ms to ten years, measured by the coordinator's clock.
    ///
    /// Reads do not return expired values. A later put does not inherit the TTL; see [`Put::keep_expiry`].
    pub const fn ttl(self, ttl: Duration) -> Self {
        self.expiry(Ttl::For(ttl))
    }

    /// Keeps the expiry of the values in `read`, for a write that is derived from them: see [`Versions::expires_at`].
    /// A permanent item stays permanent, and an absent one gets the table's default TTL.
    ///
    /// If the write also has the context of `read`, it does not undo a concurrent touch.
    pub fn keep_expiry(mut self, read: &Versions) -> Self {
        self.ttl = (!read.is_absent()).then(|| read.expires_at().map_or(Ttl::Forever, Ttl::Until));
        self.keeps_expiry = !read.is_absent();
        self
    }

    /// Sets the value's expiry in any of the forms of [`Put::ttl`], [`Put::expires_at`] and [`Put::no_expiry`].
    pub const fn expiry(mut self, ttl: Ttl) -> Self {
        self.ttl = Some(ttl);
        self.keeps_expiry = false;
        self
    }

    /// Sets an absolute expiry time.
    pub const fn expires_at(self, end: WallTime) -> Self {
        self.expiry(Ttl::Until(end))
    }

    /// Gives a restored value its original write timestamp ([`crate::Value::hlc`]). Attribute maps, wide-column cells
    /// and objects use this timestamp to order writes.
    ///
    /// The time must not be zero or in the future. It has no effect on which versions the write replaces. The write
    /// needs `admin` access to the table.
    pub const fn preserve_time(mut self, time: Hlc) -> Self {
        self.preserved_time = Some(time);
        self
    }

    /// Gives the write, if it is applied, a revision above `revision`, so that fencing tokens keep rising after a
    /// restore. This includes the delete of an absent item.
    ///
    /// The table's name must end in `.cas`, and `revision` must not exceed [`Revision::FLOOR_MAX`]. The write needs
    /// `admin` access to the table.
    pub const fn above_revision(mut self, revision: Revision) -> Self {
        self.revision_floor = Some(revision);
        self
    }

    /// Keeps the value until it is replaced or deleted, even if the table has a default TTL.
    pub const fn no_expiry(self) -> Self {
        self.expiry(Ttl::Forever)
    }

    /// Sets the timeout for the request, including retries.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sends the write or delete and waits until a quorum has acknowledged it.
    ///
    /// # Errors
    /// In a `.cas` table, fails with [`ClientError::ConditionFailed`] if the condition does not hold. A failed write
    /// to such a table may have been applied only if the error is [`ClientError::OutcomeUnknown`].
    pub async fn send(self) -> Result<WriteResult, ClientError> {
        if self.address.table().is_linearizable() || self.condition != Condition::None || self.revision_floor.is_some()
        {
            // Boxed, so that the future of an ordinary write stays small.
            return Box::pin(self.send_conditional()).await;
        }
        self.address.table().require_directly_writable()?;
        let Self { shared, timeout, attempt, .. } = self;
        write(shared, &self.into_request()?, attempt, timeout).await.map(WriteResult::from_reply)
    }

    /// Permits a write to an internal `.cas` table, for a caller that keeps the rules of its data model.
    pub const fn allow_model_table(mut self) -> Self {
        self.by_model = true;
        self
    }

    async fn send_conditional(self) -> Result<WriteResult, ClientError> {
        self.address.table().require_linearizable()?;
        if let Some(feature) = self.ordinary_feature {
            self.address.table().require_ordinary(feature)?;
        }
        let is_delete = self.mode.is_delete();
        let invalid = |message| Err(ClientError::Local(Failure::new(FailureCode::BadInput, message)));
        let condition = match (Revision::from_token(&self.token), self.condition) {
            (Some(revision), Condition::None) => Condition::Revision(revision),
            (Some(_), _) => return invalid("cannot combine a context with a condition; omit one of them"),
            (None, condition) if self.token.is_empty() => condition,
            (None, _) => return invalid("the context is not from a .cas table; use one from a read of this item"),
        };
        let change = match request_expiry(self.ttl, || self.shared.clock.now())? {
            Expiry::NEVER if is_delete => Change::Delete,
            _ if is_delete => return invalid("a delete cannot have a TTL"),
            expires_at => Change::Put { value: self.value, expires_at, preserved_time: self.preserved_time },
        };
        let store = ClientItemStore::with_total_timeout(self.shared, self.timeout).by_model(self.by_model);
        let decision =
            register::apply(&store, self.address, self.write_id, condition, change, self.revision_floor).await?;
        Ok(WriteResult {
            dot: decision.dot,
            write_id: decision.write_id,
            versions: u16::from(!is_delete),
            context: Context::from_token(decision.revision.to_token()),
            stored: decision.stored(),
        })
    }

    fn into_request(self) -> Result<PutRequest, ExpiryError> {
        let expires_at = request_expiry(self.ttl, || self.shared.clock.now())?;
        let write_id = self.write_id.unwrap_or_else(|| self.shared.next_write_id());
        let request = PutRequest::new(self.address, write_id, self.mode, self.consistency, self.value);
        let Self { token, preserved_time, keeps_expiry, .. } = self;
        Ok(PutRequest { token, expires_at, preserved_time, keeps_expiry, ..request })
    }
}

pub(crate) fn check_size(request: &impl Body) -> Result<(), ClientError> {
    let found = HEADER_BYTES + request.body_bytes();
    let limit = CLIENT_FRAME_BYTES_MAX;
    if found > limit { Err(ClientError::TooLarge { found, limit }) } else { Ok(()) }
}

/// Sends a write, with retries.
pub(crate) async fn write(
    shared: &Arc<ClientInner>,
    request: &PutRequest,
    attempt: Attempt,
    timeout: Duration,
) -> Result<PutReply, ClientError> {
    check_size(request)?;
    let request_kind = RequestKind { attempt, keeps_expiry: request.keeps_expiry, ..Kind::Put.into() };
    let mut retrying = RetryingRequest::new(shared, &request.address, request_kind, Some(request.write_id), timeout);
    retrying.run(request, Kind::PutReply, |body| Ok(PutReply::decode(body)?)).await
}
