//! Limits on request headers and connections.

use std::time::Duration;

pub use quorate_config::memory_plan::CONNECTIONS_MAX;
use quorate_protocol::types::limits::{KEY_BYTES_MAX, SORT_KEY_BYTES_MAX, TABLE_BYTES_MAX, VECTOR_ENTRIES_MAX};

/// The maximum size of a request's target and headers together, in bytes.
///
/// A client must be able to send back any context that it received. A context takes 60 bytes plus 24 for each of up to
/// 4,096 version vector entries, which is about 128 KiB in base64. Typical contexts take a few hundred bytes.
pub const HEADER_BYTES_MAX: usize = 144 * 1024;

const CONTEXT_CHARACTERS_MAX: usize = (64 + VECTOR_ENTRIES_MAX * 24).div_ceil(3) * 4;
const PATH_CHARACTERS_MAX: usize = 3 * (TABLE_BYTES_MAX + KEY_BYTES_MAX + SORT_KEY_BYTES_MAX) + 16;
const OTHER_CHARACTERS_MIN: usize = 8 * 1024;
const _: () = assert!(CONTEXT_CHARACTERS_MAX + PATH_CHARACTERS_MAX + OTHER_CHARACTERS_MIN <= HEADER_BYTES_MAX);

/// The maximum size of a connection's buffer, and thus of the headers that hyper parses, in bytes. Headers above
/// [`HEADER_BYTES_MAX`] get a 431 with an explanation. Above this limit, hyper sends a 431 without a body.
pub(crate) const BUFFER_BYTES_MAX: usize = 192 * 1024;
const _: () = assert!(HEADER_BYTES_MAX < BUFFER_BYTES_MAX);

/// The maximum number of headers in a request. A browser sends about twenty.
pub(crate) const HEADERS_MAX: usize = 100;

/// The time limits for each phase of an HTTP connection. A client that exceeds one is disconnected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HttpTimeouts {
    /// The time from the start of a connection to the end of its first request's headers. A preceding TLS handshake has
    /// a separate limit of the same length.
    pub first_request: Duration,
    /// The time from when the server starts waiting for a request to the end of its headers. Also the idle timeout.
    pub header: Duration,
    /// The time that a request body may take in addition to its transfer time at the minimum accepted rate.
    pub body: Duration,
    /// The longest time that a client may go without reading any of a pending response.
    pub write_stall: Duration,
    /// The time that requests in progress have to finish after shutdown begins.
    pub shutdown: Duration,
}

impl Default for HttpTimeouts {
    fn default() -> Self {
        Self {
            // A client connects in order to send a request, which takes a second or two even across the world.
            first_request: Duration::from_secs(10),
            // Clients that idle for longer reconnect. This also bounds how long a Slowloris attack holds a permit.
            header: Duration::from_secs(30),
            // A slower connection is broken or abandoned. With this value, 1 MiB may take 26 s in total.
            body: Duration::from_secs(10),
            // A reader reopens its TCP window in steps of about 100 KiB, so this allows for 3 KB/s.
            write_stall: Duration::from_secs(60),
            // Less than the 15 s that most supervisors wait before they kill a process.
            shutdown: Duration::from_secs(10),
        }
    }
}
