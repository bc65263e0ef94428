//! How large the head of a request may be, and how many connections and listeners a door has.

use quorate_protocol::types::limits::{KEY_BYTES_MAX, SORT_KEY_BYTES_MAX, TABLE_BYTES_MAX, VECTOR_ENTRIES_MAX};

/// Bytes of a request's target and headers together. A context has 60 bytes and 24 for each of up to 4,096 entries of
/// its vector, in base64 about 128 KiB: a client must always be able to hand back what it was given. Ordinary contexts
/// have a few hundred bytes.
pub const HEADER_BYTES_MAX: usize = 144 * 1024;

const CONTEXT_CHARACTERS_MAX: usize = (64 + VECTOR_ENTRIES_MAX * 24).div_ceil(3) * 4;
const PATH_CHARACTERS_MAX: usize = 3 * (TABLE_BYTES_MAX + KEY_BYTES_MAX + SORT_KEY_BYTES_MAX) + 16;
const OTHER_CHARACTERS_MIN: usize = 8 * 1024;
const _: () = assert!(CONTEXT_CHARACTERS_MAX + PATH_CHARACTERS_MAX + OTHER_CHARACTERS_MIN <= HEADER_BYTES_MAX);

/// Bytes of a connection's buffer, and of headers that hyper parses at all. Past [`HEADER_BYTES_MAX`] the door answers
/// with a text about what it found, past this with one that is the same for all ([`crate::bare`]).
pub(crate) const BUFFER_BYTES_MAX: usize = 192 * 1024;
const _: () = assert!(HEADER_BYTES_MAX < BUFFER_BYTES_MAX);

/// Headers of a request: a browser sends twenty.
pub(crate) const HEADERS_MAX: usize = 100;

/// Connections of one listener at once, where the process may open enough files ([`ListenerConfig::connections_max`]).
/// Health and metrics have a listener of their own wherever data is served to more than one machine's users.
///
/// [`ListenerConfig::connections_max`]: crate::ListenerConfig::connections_max
pub const CONNECTIONS_MAX: usize = 1024;

/// Listeners of a door: that of `[http] listen`, and one where data is served if that is elsewhere.
/// And that of the S3 door.
pub const LISTENERS_MAX: usize = 3;
