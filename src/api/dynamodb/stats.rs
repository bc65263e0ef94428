//! The counters of requests and purges. All names are static, so clients cannot create labels.

use std::collections::BTreeMap;

use quorate_dynamodb::Stats;
use quorate_protocol::types::{Histogram, Seconds};

/// A snapshot of the counters of the DynamoDB API since the node started.
#[derive(Debug, Clone, Default)]
pub struct DynamoDbStats {
    /// The work on indexes, TTL, transactions and streams.
    pub database: Stats,
    /// The requests, by the name of their operation.
    pub operations: BTreeMap<&'static str, OperationStats>,
    /// The number of responses with a status of 500 or above.
    pub server_errors: u64,
    /// The bytes that are charged to authenticated requests and their responses.
    pub memory_bytes: u64,
    /// The number of items of deleted tables that this node has deleted.
    pub purged_items: u64,
}

/// The requests for one operation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OperationStats {
    /// The number of requests by outcome, which is `ok`, `disconnected` or the name of an error.
    pub outcomes: BTreeMap<&'static str, u64>,
    /// The times from the request headers to the response.
    pub times: Histogram<Seconds>,
}
