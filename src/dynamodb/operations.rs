//! The list of operations, and the steps that they share: decoding, authorization and encoding.

use quorate_protocol::access::AccessLevel;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::tables::TableName;
use crate::{Error, Session, Store};

/// The parameters of one operation. Implementations refuse unknown fields.
pub(crate) trait Request: DeserializeOwned + Send {
    /// The body of a successful response.
    type Response: Serialize;

    /// The level that the caller needs on each of [`Self::tables`].
    const LEVEL: AccessLevel;

    /// Returns every table that the request names. All are authorized before it runs.
    fn tables(&self) -> impl Iterator<Item = &TableName>;

    /// Validates and runs the request.
    fn run<S: Store>(self, session: &Session<'_, S>) -> impl Future<Output = Result<Self::Response, Error>> + Send;
}

/// An operation of the API, which may be one that is refused by name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {}

impl Operation {
    /// All operations. The position of each is `operation as usize`.
    pub const ALL: &[Self] = &[];

    /// Parses the `X-Amz-Target` header, such as `DynamoDB_20120810.PutItem`.
    pub fn from_target(_target: &str) -> Result<Self, Error> {
        todo!()
    }

    /// Returns AWS's name, such as `PutItem`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {}
    }

    /// Returns the level that the operation needs on its tables. Those that need `Admin` are audited.
    #[must_use]
    pub const fn level(self) -> AccessLevel {
        match self {}
    }
}

impl<S: Store> Session<'_, S> {
    /// Runs the request with the JSON document `body`, and returns that of the response.
    pub async fn call(&self, operation: Operation, _body: &[u8]) -> Result<Vec<u8>, Error> {
        match operation {}
    }
}
