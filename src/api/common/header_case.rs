//! The conventional spelling of standard header names, for clients that compare names case-sensitively.
//!
//! hyper writes names in lower case, or all of them in title case, which misspells `ETag` and changes the keys that
//! clients derive from `x-amz-meta-*`. It also follows a map of spellings in a response's extensions. That type is
//! private, and hyper creates one only for a request that it parses, so this module has it parse one.

use std::cell::Cell;
use std::convert::Infallible;
use std::io::Cursor;

use axum::body::Body;
use axum::http::Extensions;
use axum::response::Response;
use futures_util::FutureExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;

#[rustfmt::skip]
const NAMES: [&str; 24] = [
    "Accept-Ranges", "Access-Control-Allow-Credentials", "Access-Control-Allow-Headers", "Access-Control-Allow-Methods",
    "Access-Control-Allow-Origin", "Access-Control-Expose-Headers", "Access-Control-Max-Age", "Allow", "Cache-Control",
    "Connection", "Content-Disposition", "Content-Encoding", "Content-Language", "Content-Length", "Content-Range",
    "Content-Type", "Date", "ETag", "Expires", "Last-Modified", "Location", "Retry-After", "Transfer-Encoding", "Vary",
];

thread_local! {
    /// One map per thread, because each clone changes the reference count of its buffer.
    static SPELLINGS: Extensions = parse_spellings();
}

/// Makes the listener send the standard header names of `response` as the HTTP specifications spell them.
pub fn use_standard_header_case(response: &mut Response) {
    response.extensions_mut().extend(SPELLINGS.with(Extensions::clone));
}

fn parse_spellings() -> Extensions {
    let line = |name| format!("{name}: {}\r\n", if name == "Transfer-Encoding" { "chunked" } else { "0" });
    let request = format!("GET / HTTP/1.1\r\n{}\r\n", NAMES.map(line).concat());
    let parsed = Cell::new(None);
    let service = service_fn(|request: hyper::Request<Incoming>| {
        parsed.set(Some(request.into_parts().0.extensions));
        std::future::pending::<Result<Response<Body>, Infallible>>()
    });
    let io = TokioIo::new(Cursor::new(request.into_bytes()));
    let mut builder = http1::Builder::new();
    builder.preserve_header_case(true).header_read_timeout(None);
    drop(tokio::task::unconstrained(builder.serve_connection(io, service)).now_or_never());
    parsed.take().expect("hyper parses a request from memory in one poll")
}
