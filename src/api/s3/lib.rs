//! The S3 API: buckets and objects for tools that use the Amazon S3 protocol.
//!
//! A request either means what it means at AWS, or is refused with the name of what is not supported. It passes through
//! these modules, which `service` calls in order:
//!
//! | Module | Step |
//! |---|---|
//! | `address`, `query` | Parse the host name, the path and the query string. |
//! | `auth` | Verify the signature, and check the grants. |
//! | `operations`, `options` | Select the operation, and ignore or refuse the headers and parameters that it lacks. |
//! | `encryption` | Check a request for server-side encryption against the node's setting. |
//! | `transfer` | Reserve memory for the bodies. |
//! | `buckets`, `objects`, `lists`, `multipart` | Run the operation on `quorate_model::objects`. |
//! | `keep_alive` | Begin the response early if a copy takes long. |
//!
//! `tasks` holds object GC and the other background tasks. They share [`S3Shared`] with the requests.
//!
//! # Limitations
//!
//! Object lock and per-object permissions are not supported. `src/docs/guide/s3.md` lists all differences from Amazon
//! S3.

mod address;
mod auth;
mod buckets;
mod checksum;
mod encryption;
mod error;
mod error_xml;
mod keep_alive;
mod lists;
mod multipart;
mod objects;
mod operations;
mod options;
mod query;
mod request;
mod response;
mod service;
mod state;
mod stats;
mod tasks;
mod transfer;
mod xml;
mod xml_writer;

pub use state::S3Shared;
pub use stats::ObjectStats;

#[cfg(test)]
mod tests;
