//! Requests that are put together step by step and then sent.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::types::limits::CLIENT_FRAME_BYTES_MAX;
use quorate_protocol::types::{Address, Expiry, ExpiryError, Strictness, WallTime, WriteId};
use quorate_protocol::version::{Version, checksum};
use quorate_protocol::wire::{Body, GetReply, GetRequest, HEADER_BYTES, Kind, PutReply, PutRequest, Want};

use crate::clock::wall_now;
use crate::connection::Asked;
use crate::error::ClientError;
use crate::retry::{Errand, Message, Useless};
use crate::shared::Shared;
use crate::versions::{Context, Value, Versions, Written};

/// A read that is not sent yet.
#[must_use = "a request does nothing until it is sent"]
pub struct Get<'a> {
    shared: &'a Arc<Shared>,
    request: GetRequest,
    timeout: Duration,
}

impl<'a> Get<'a> {
    pub(crate) fn new(shared: &'a Arc<Shared>, address: Address) -> Self {
        let quorums = shared.quorums;
        let request = GetRequest { address, r: quorums.read.unwrap_or(0), strictness: quorums.strictness };
        Self { shared, request, timeout: shared.timeouts.request }
    }

    /// How many replicas must answer, 1 to N.
    pub const fn r(mut self, replicas: u8) -> Self {
        self.request.r = replicas;
        self
    }

    /// Only owners' answers count, and what they differ in is stored on a write quorum before the answer: reads never
    /// go back in time.
    pub const fn strict(mut self) -> Self {
        self.request.strictness = Strictness::Strict;
        self
    }

    /// Stand-ins' answers count: while owners are away, writes and deletes that only they have may be missed.
    pub const fn sloppy(mut self) -> Self {
        self.request.strictness = Strictness::Sloppy;
        self
    }

    /// Time for the request with its retries.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Reads the item.
    pub async fn send(self) -> Result<Versions, ClientError> {
        let Self { shared, request, timeout } = self;
        let errand = Errand::new(shared, &request.address, Kind::Get, None, timeout);
        let message = Message {
            body: &request,
            reply: Kind::GetReply,
            read: |body: Bytes| take(GetReply::decode(body)?, &request.address),
        };
        errand.run(message).await
    }
}

/// Takes versions that are checked, or have no values to be checked.
pub(crate) fn take_unchecked(reply: GetReply) -> Versions {
    let value = |Version { dot, hlc, write_id, value, expires_at, .. }| Value {
        bytes: value,
        dot,
        write_id,
        written_at: hlc.wall(),
        hlc,
        expires_at: expires_at.moment(),
    };
    Versions { context: Context::from_token(reply.token), values: reply.versions.into_iter().map(value).collect() }
}

/// Checks every version end to end.
pub(crate) fn take(reply: GetReply, address: &Address) -> Result<Versions, Useless> {
    checked(reply, address).map(take_unchecked)
}

/// The reply, when every version is what was once written.
pub(crate) fn checked(reply: GetReply, address: &Address) -> Result<GetReply, Useless> {
    match reply.versions.iter().find(|version| !version.is_intact(address)) {
        Some(damaged) => Err(Useless::Corrupt(damaged.dot)),
        None => Ok(reply),
    }
}

/// A write or a delete that is not sent yet.
#[must_use = "a request does nothing until it is sent"]
pub struct Put<'a> {
    shared: &'a Arc<Shared>,
    address: Address,
    want: Want,
    value: Bytes,
    token: Bytes,
    w: u8,
    strictness: Strictness,
    write_id: Option<WriteId>,
    by_model: bool,
    lives: Lives,
    timeout: Duration,
}

/// How long a value is to live.
#[derive(Debug, Clone, Copy)]
enum Lives {
    /// As its table says: for ever, unless that has a time of its own.
    AsItsTable,
    /// For so long from the moment on that it is sent.
    For(Duration),
    /// The value ends at this moment.
    Until(WallTime),
    /// For ever, also where its table has a time of its own.
    ForEver,
}

impl Lives {
    fn expiry(self) -> Result<Expiry, ExpiryError> {
        match self {
            Self::AsItsTable => Ok(Expiry::NEVER),
            Self::For(ttl) => Expiry::after(ttl, wall_now()),
            Self::Until(end) => Expiry::until(end, wall_now()),
            Self::ForEver => Ok(Expiry::NEVER_AT_ALL),
        }
    }
}

impl<'a> Put<'a> {
    pub(crate) fn new(shared: &'a Arc<Shared>, address: Address, want: Want, value: Bytes) -> Self {
        let quorums = shared.quorums;
        Self {
            shared,
            address,
            want,
            value,
            token: Bytes::new(),
            w: quorums.write.unwrap_or(0),
            strictness: quorums.strictness,
            write_id: None,
            by_model: false,
            lives: Lives::AsItsTable,
            timeout: shared.timeouts.request,
        }
    }

    /// What was read before: the write replaces exactly that, and stands beside what came since.
    pub fn context(mut self, context: &Context) -> Self {
        self.token = context.as_token().clone();
        if !context.is_none() {
            self.want = if self.want.is_delete() { Want::Delete } else { Want::Value };
        }
        self
    }

    /// Replaces nothing: the value stands beside what is there, as a sibling, for somebody who merges them. A delete
    /// stays one.
    pub fn beside(mut self) -> Self {
        self.token = Bytes::new();
        if !self.want.is_delete() {
            self.want = Want::Value;
        }
        self
    }

    /// How many copies must be stored, 1 to N.
    pub const fn w(mut self, copies: u8) -> Self {
        self.w = copies;
        self
    }

    /// Only copies on owners count.
    pub const fn strict(mut self) -> Self {
        self.strictness = Strictness::Strict;
        self
    }

    /// Copies on stand-ins count.
    pub const fn sloppy(mut self) -> Self {
        self.strictness = Strictness::Sloppy;
        self
    }

    /// The write's name: the same as in an attempt before this one, to make both one write. A new one when not given.
    pub const fn write_id(mut self, write_id: WriteId) -> Self {
        self.write_id = Some(write_id);
        self
    }

    /// Writes also to the tables of buckets and objects. For who restores what an export has of them, and nobody else:
    /// a record that is changed by itself may cost an object.
    pub const fn as_model(mut self) -> Self {
        self.by_model = true;
        self
    }

    /// The value is over after this time, 1 ms to ten years, counted from the sending by this machine's clock: no
    /// read shows it from then on. Whoever replaces it says anew how long that lives.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.lives = Lives::For(ttl);
        self
    }

    /// The value is over at this moment: what a read has said of one that is written again ([`Value::expires_at`]).
    pub const fn expires_at(mut self, end: WallTime) -> Self {
        self.lives = Lives::Until(end);
        self
    }

    /// The value lives until it is replaced or deleted, also where its table gives values a time.
    pub const fn for_ever(mut self) -> Self {
        self.lives = Lives::ForEver;
        self
    }

    /// Time for the request with its retries.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Writes the item.
    pub async fn send(self) -> Result<Written, ClientError> {
        let (shared, timeout, by_model) = (self.shared, self.timeout, self.by_model);
        write(shared, &self.into_request()?, by_model, timeout).await.map(Written::of)
    }

    fn into_request(self) -> Result<PutRequest, ExpiryError> {
        let expires_at = self.lives.expiry()?;
        let write_id = self.write_id.unwrap_or_else(|| self.shared.next_write_id());
        Ok(PutRequest {
            checksum: checksum(&self.address, write_id, self.want.is_delete(), &self.value),
            address: self.address,
            write_id,
            want: self.want,
            w: self.w,
            strictness: self.strictness,
            token: self.token,
            value: self.value,
            expires_at,
        })
    }
}

/// Carries a write out. `by_model` as in [`Put::as_model`].
pub(crate) async fn write(
    shared: &Arc<Shared>,
    request: &PutRequest,
    by_model: bool,
    timeout: Duration,
) -> Result<PutReply, ClientError> {
    let (found, limit) = (HEADER_BYTES + request.body_bytes(), CLIENT_FRAME_BYTES_MAX);
    if found > limit {
        return Err(ClientError::TooLarge { found, limit });
    }
    let asked = Asked { kind: Kind::Put, by_model };
    let errand = Errand::new(shared, &request.address, asked, Some(request.write_id), timeout);
    let message = Message { body: request, reply: Kind::PutReply, read: |body: Bytes| Ok(PutReply::decode(body)?) };
    errand.run(message).await
}
