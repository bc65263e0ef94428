//! The S3 API: buckets and objects for tools that use the Amazon S3 protocol.
//!
//! ```text
//!   HTTP listener -> service (memory and size limits) -> s3s (signature, XML) -> auth (permissions, features)
//!                 -> operations -> buckets | objects | multipart | lists -> quorate_model::objects
//! ```
//!
//! The `s3s` crate parses requests and verifies signatures. Either `s3s` or `auth` rejects an unsupported feature with
//! status 501 and names the feature. The object model is in `quorate_model::objects` and is shared with the Rust
//! client.
//!
//! `s3s` logs every rejected request as an error, and those lines can contain valid signatures. Its log output is
//! therefore always discarded.
//!
//! # Limitations
//!
//! Buckets are addressed by path, not by host name. Versioning and per-object permissions are not supported.
//!
//! # Modules
//!
//! | Module | Contents |
//! |---|---|
//! | `service` | The adapter between HTTP and `s3s`, with memory limits |
//! | `tls` | TLS without client certificates, because requests are signed |
//! | `auth` | Authorization, and rejection of unsupported features |
//! | `signature`, `presigned_v2` | Additional signature checks, and presigned URLs with signature version 2 |
//! | `operations`, `handler` | The supported operations, and their common setup and name validation |
//! | `buckets`, `objects`, `lists` | Bucket operations, single-object operations and object listings |
//! | `multipart`, `complete_multipart` | Multipart uploads, and validation of size and checksums on completion |
//! | `ranges`, `conditions` | Byte range requests, and the conditions of writes |
//! | `aws_chunked`, `checksum` | Limits on chunked bodies, and verification of body checksums |
//! | `error`, `error_xml` | Conversion to S3 errors, and their XML bodies |

mod auth;
mod aws_chunked;
mod buckets;
mod checksum;
mod complete_multipart;
mod conditions;
mod error;
mod error_xml;
mod handler;
mod lists;
mod multipart;
mod objects;
mod operations;
mod presigned_v2;
mod ranges;
mod service;
mod signature;
mod tls;

pub(crate) use error_xml::encode_error;
pub(crate) use service::router;
pub(crate) use tls::listener;
