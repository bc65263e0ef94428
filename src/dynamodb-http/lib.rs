//! The DynamoDB API over HTTP.
