//! Overload protection: admission of requests, limits on handshakes and sessions, and rate limits.

pub(crate) mod accept;
pub(crate) mod admission;
pub(crate) mod control_rate;
pub(crate) mod handshakes;
pub(crate) mod rejection_log;
pub(crate) mod sessions;
pub(crate) mod token_bucket;
