//! The S3 door: buckets and objects for every tool that speaks Amazon's S3.
//!
//! ```text
//!   socket -> http::connection -> desk: memory, bounds -> s3s: signature, XML -> gate: who may, what is there
//!                                                             -> buckets | objects | parts | lists -> model::objects
//! ```
//!
//! The crate `s3s` reads requests and checks signatures; everything that this door does not have is answered with 501
//! by name, by it or by [`gate`]. What an object is, is in `model::objects`, the same for the Rust client.
//!
//! `s3s` logs every refusal as an error, and with it signatures that are right: its lines never reach the log.
//!
//! *Caveats.* Paths name buckets, host names do not. There are no versions, no rights on single objects, and no
//! conditions on writes: a node that answered them would have to agree with all others first.

mod auth;
mod aws_chunked;
mod buckets;
mod checksum;
mod complete_multipart;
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

pub(crate) use service::router;
pub(crate) use tls::listener;
