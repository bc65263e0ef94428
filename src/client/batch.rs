//! Many requests side by side, each with its own answer.

use futures_util::{StreamExt, stream};

use crate::error::ClientError;
use crate::request::{Get, Put};
use crate::versions::{Versions, Written};

/// Requests under way at once: what one client may reasonably ask of a cluster in one breath, and what a node's HTTP
/// door takes in one body.
const AT_ONCE_MAX: usize = 100;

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
pub struct Batch<'a>(Vec<Request<'a>>);

/// One of them.
#[must_use = "a request does nothing until it is sent"]
pub enum Request<'a> {
    /// A read.
    Get(Get<'a>),
    /// A write or a delete.
    Put(Put<'a>),
}

/// What one of them was answered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// What was read.
    Read(Versions),
    /// What became of a write or a delete.
    Written(Written),
}

impl<'a> Batch<'a> {
    /// Adds a request with all that it says of itself: context, quorum, timeout.
    pub fn with(mut self, request: impl Into<Request<'a>>) -> Self {
        self.0.push(request.into());
        self
    }

    /// Sends all of them to their owners, 100 at once, and returns their answers in the order of the requests. Each
    /// succeeds or fails by itself: two of one item race as if two clients had sent them.
    pub async fn send(self) -> Vec<Result<Answer, ClientError>> {
        stream::iter(self.0).map(Request::send).buffered(AT_ONCE_MAX).collect().await
    }
}

impl Request<'_> {
    async fn send(self) -> Result<Answer, ClientError> {
        match self {
            Self::Get(get) => get.send().await.map(Answer::Read),
            Self::Put(put) => put.send().await.map(Answer::Written),
        }
    }
}

impl<'a> Extend<Request<'a>> for Batch<'a> {
    fn extend<T: IntoIterator<Item = Request<'a>>>(&mut self, requests: T) {
        self.0.extend(requests);
    }
}

impl<'a> From<Get<'a>> for Request<'a> {
    fn from(get: Get<'a>) -> Self {
        Self::Get(get)
    }
}

impl<'a> From<Put<'a>> for Request<'a> {
    fn from(put: Put<'a>) -> Self {
        Self::Put(put)
    }
}
