//! The DynamoDB API over HTTP, and its background task.
//!
//! `quorate-dynamodb` runs the operations. This crate receives their requests, and connects them to the node. `service`
//! takes a request through these steps:
//!
//! 1. Check the method, the path and the headers, and find the operation.
//! 2. Check the date and the key ID of the signature (`signature`), before any of the body is read.
//! 3. Read the body. It counts toward the quota of the client's address, because a key ID is not a secret.
//! 4. Verify the signature. From here on, the request counts toward the quotas of its principal (`memory`).
//! 5. Run the operation, which checks the grants on its tables (`requester`).
//!
//! `sweeper` runs the background task: backfills, TTL, checks and purges.
//!
//! # Limitations
//!
//! Without TLS, an eavesdropper can repeat a signed request for 15 minutes.

mod cors;
mod error;
mod memory;
mod requester;
mod service;
mod signature;
mod state;
mod stats;
mod sweeper;

pub use state::{DynamoDbShared, start_operation};
pub use stats::{DynamoDbStats, OperationStats};

#[cfg(test)]
mod tests;
