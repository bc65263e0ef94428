//! Batches of concurrent requests, each with its own result.

use futures_util::{StreamExt, stream};

use crate::error::ClientError;
use crate::register::{Add, AddResult};
use crate::request::{Get, Put};
use crate::touch::Touch;
use crate::versions::{Versions, WriteResult};

/// Maximum number of requests of one batch in flight. Bounds the load that a batch causes, and matches the batch size
/// limit of the HTTP API.
const CONCURRENCY_MAX: usize = 100;

/// A builder for a batch of reads and writes that run concurrently. A batch is not atomic.
///
/// ```no_run
/// # async fn example(client: &quorate_client::Client, cart: quorate_protocol::types::Address,
/// #     order: quorate_protocol::types::Address) {
/// let results = client.batch().with(client.get(cart).r(2)).with(client.put(order, "bread")).send().await;
/// assert_eq!(results.len(), 2);
/// # }
/// ```
#[must_use = "requests do nothing until they are sent"]
#[derive(Default)]
pub struct Batch<'a>(Vec<BatchRequest<'a>>);

/// A read, write or delete that a [`Batch`] sends concurrently with other client requests.
#[must_use = "a request does nothing until it is sent"]
pub enum BatchRequest<'a> {
    /// A request to read one item.
    Get(Get<'a>),
    /// A request to write or delete one item.
    Put(Put<'a>),
    /// A request to add to a counter.
    Add(Add<'a>),
    /// A request to change the expiry of one item.
    Touch(Touch<'a>),
}

/// The result of one successful read, write or delete in a [`Batch`] of concurrent client requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BatchResponse {
    /// The result of a read.
    Read(Versions),
    /// The result of a write or a delete.
    Write(WriteResult),
    /// The result of an addition.
    Add(AddResult),
    /// The number of values whose expiry a touch has changed.
    Touch(u16),
}

impl<'a> Batch<'a> {
    /// Adds a request to the batch. The request keeps its own context, quorum and timeout.
    pub fn with(mut self, request: impl Into<BatchRequest<'a>>) -> Self {
        self.0.push(request.into());
        self
    }

    /// Sends the requests, up to 100 concurrently, and returns their results in request order.
    ///
    /// Each request succeeds or fails independently. Two requests for the same item race as if two clients had sent
    /// them.
    pub async fn send(self) -> Vec<Result<BatchResponse, ClientError>> {
        stream::iter(self.0).map(BatchRequest::send).buffered(CONCURRENCY_MAX).collect().await
    }
}

impl BatchRequest<'_> {
    async fn send(self) -> Result<BatchResponse, ClientError> {
        match self {
            Self::Get(get) => get.send().await.map(BatchResponse::Read),
            Self::Put(put) => put.send().await.map(BatchResponse::Write),
            Self::Add(add) => Box::pin(add.send()).await.map(BatchResponse::Add),
            Self::Touch(touch) => Box::pin(touch.send()).await.map(BatchResponse::Touch),
        }
    }
}

impl<'a> Extend<BatchRequest<'a>> for Batch<'a> {
    fn extend<T: IntoIterator<Item = BatchRequest<'a>>>(&mut self, requests: T) {
        self.0.extend(requests);
    }
}

impl<'a> From<Get<'a>> for BatchRequest<'a> {
    fn from(get: Get<'a>) -> Self {
        Self::Get(get)
    }
}

impl<'a> From<Put<'a>> for BatchRequest<'a> {
    fn from(put: Put<'a>) -> Self {
        Self::Put(put)
    }
}

impl<'a> From<Add<'a>> for BatchRequest<'a> {
    fn from(add: Add<'a>) -> Self {
        Self::Add(add)
    }
}

impl<'a> From<Touch<'a>> for BatchRequest<'a> {
    fn from(touch: Touch<'a>) -> Self {
        Self::Touch(touch)
    }
}
