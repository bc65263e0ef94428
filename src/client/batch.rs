//! Many requests side by side, each with its own answer.

use futures_util::{StreamExt, stream};

use crate::error::ClientError;
use crate::request::{Get, Put};
use crate::versions::{Versions, WriteResult};

/// Requests under way at once: what one client may reasonably ask of a cluster in one breath, and what a node's HTTP
/// door takes in one body.
const CONCURRENCY_MAX: usize = 100;

/// Reads and writes that are not sent yet.
///
/// ```no_run
/// # async fn example(client: &quorate_client::Client, cart: quorate_protocol::types::Address,
/// #     order: quorate_protocol::types::Address) {
/// let done = client.batch().with(client.get(cart).r(2)).with(client.put(order, "bread")).send().await;
/// assert_eq!(done.len(), 2);
/// # }
/// ```
#[must_use = "requests do nothing until they are sent"]
#[derive(Default)]
pub struct Batch<'a>(Vec<BatchRequest<'a>>);

/// One of them.
#[must_use = "a request does nothing until it is sent"]
pub enum BatchRequest<'a> {
    /// A read.
    Get(Get<'a>),
    /// A write or a delete.
    Put(Put<'a>),
}

/// What one of them was answered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BatchResponse {
    /// What was read.
    Read(Versions),
    /// What became of a write or a delete.
    Write(WriteResult),
}

impl<'a> Batch<'a> {
    /// Adds a request with all that it says of itself: context, quorum, timeout.
    pub fn with(mut self, request: impl Into<BatchRequest<'a>>) -> Self {
        self.0.push(request.into());
        self
    }

    /// Sends all of them to their owners, 100 at once, and returns their answers in the order of the requests. Each
    /// succeeds or fails by itself: two of one item race as if two clients had sent them.
    pub async fn send(self) -> Vec<Result<BatchResponse, ClientError>> {
        stream::iter(self.0).map(BatchRequest::send).buffered(CONCURRENCY_MAX).collect().await
    }
}

impl BatchRequest<'_> {
    async fn send(self) -> Result<BatchResponse, ClientError> {
        match self {
            Self::Get(get) => get.send().await.map(BatchResponse::Read),
            Self::Put(put) => put.send().await.map(BatchResponse::Write),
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
