//! Overload protection: admission of requests, limits on handshakes and sessions, and rate limits.
//!
//! | Module | Contents |
//! |---|---|
//! | `accept` | The accept loop of a port: handshake, session permit, then serving |
//! | `handshakes` | Limits on pending handshakes, whose peers are not yet authenticated |
//! | `sessions` | Limits on the sessions of a port and of each client |
//! | `admission` | Limits on the number and the bytes of requests in flight |
//! | `control_rate` | Rate limits on the control port, so that status requests cannot delay failure detection |
//! | `token_bucket` | A token bucket |
//! | `rejection_log` | Rate-limited logging of rejected and closed connections |

pub(crate) mod accept;
pub(crate) mod admission;
pub(crate) mod control_rate;
pub(crate) mod handshakes;
pub(crate) mod rejection_log;
pub(crate) mod sessions;
pub(crate) mod token_bucket;
