//! Limits on request headers, connections and listeners.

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

/// The maximum number of open connections per listener, if the process may open enough files
/// ([`ListenerConfig::connections_max`]). Health and metrics have a separate listener whenever data is served to other
/// machines.
///
/// [`ListenerConfig::connections_max`]: crate::ListenerConfig::connections_max
pub const CONNECTIONS_MAX: usize = 1024;

/// The maximum number of listeners of a node: `http.listen`, the TLS listener, the Unix socket and the S3 listener.
pub const LISTENERS_MAX: usize = 4;
