//! The Security Token Service (STS), which starts [sessions](quorate_frontend::access) for the AWS SDKs.
//!
//! It has no listener of its own. [`StsService::router`] takes its requests from those of the S3 and DynamoDB
//! listeners, so that one `AWS_ENDPOINT_URL` serves all of an SDK's clients. There are no roles: a session has the
//! principal of its parent, and can only narrow that principal's grants.
//!
//! | Module | Step |
//! |---|---|
//! | `service` | Recognize a request, verify its signature, and record it. |
//! | `parameters` | Decode the parameters, and refuse those that are unknown or repeated. |
//! | `operations` | Run `GetCallerIdentity`, `AssumeRole` or `AssumeRoleWithWebIdentity`. |
//! | `web_token`, `key_set` | Verify an OIDC token with the keys of its issuer. |
//! | `key_cache`, `key_fetch` | Keep those keys, and fetch them from the URL that an administrator has stored. |
//! | `error`, `xml` | Encode the response. |
//!
//! `src/docs/operate/sessions.md` is the guide for operators.

mod error;
mod key_cache;
mod key_fetch;
mod key_set;
mod operations;
mod parameters;
mod service;
#[cfg(test)]
mod tests;
mod web_token;
mod xml;

pub use key_fetch::validate_source;
pub use key_set::{KeySet, KeySetError};
pub use service::StsService;
