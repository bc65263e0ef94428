//! Session lifetimes. A session ends after 24 hours, or when the peer's certificate expires or is no longer trusted.
//!
//! Certificates are checked only in the handshake, and QUIC has no renegotiation. Without a limit, a session could
//! outlive an expiry, a revocation or a CA rotation indefinitely. Both sides enforce the limit:
//!
//! ```text
//!   start                         renewal (connecting side)     end
//!     |-----------------------------------|----------------------|   min(24 h, the peer's notAfter)
//!                                         \-- new frames use a replacement session while the old one drains
//! ```
//!
//! When the local credentials are reloaded, every session verifies its peer again.

use std::time::Duration;

use quinn::Side;
use quorate_pki::{CertTime, CredentialsWatch};
use tokio::time::{Instant, sleep_until};

use crate::session::Peer;
use crate::session_error::SessionError;

pub use crate::settings::SESSION_AGE_MAX;

/// Percentage of a QUIC connection's lifetime after which the connecting side opens a replacement, before jitter.
const RENEW_PERCENT: u32 = 80;
/// Maximum random delay in replacing a QUIC connection, as a percentage of its lifetime, so that a cluster's
/// connections are not all replaced simultaneously.
const RENEW_SPREAD_PERCENT: u32 = 10;
/// The lifetime that a QUIC connection must exceed to be replaced ahead of its expiry. A lifetime this short means that
/// the peer's certificate is about to expire.
const RENEW_MIN: Duration = Duration::from_secs(1);

/// The state for ending a QUIC connection when it gets too old, or when the peer's certificate expires or is no longer
/// trusted after a credential reload.
#[derive(Debug)]
pub(crate) struct SessionLifetime {
    side: Side,
    peer: Peer,
    /// The time at which the QUIC connection must close. `limited_by_cert` is set if that is when the peer's
    /// certificate expires.
    expires_at: Instant,
    limited_by_cert: bool,
    duration: Duration,
    reloads: Option<CredentialsWatch>,
}

impl SessionLifetime {
    /// Starts tracking when a new QUIC connection must close because of its age or the peer's certificate.
    pub(crate) fn start(peer: &Peer, side: Side, reloads: Option<CredentialsWatch>) -> Self {
        let (duration, limited_by_cert) = max_duration(peer.not_after(), CertTime::now());
        Self { side, peer: peer.clone(), expires_at: Instant::now() + duration, limited_by_cert, duration, reloads }
    }

    /// Returns the time at which the connecting side should replace the expiring QUIC connection. `jitter` is a random
    /// number.
    pub(crate) fn renew_at(&self, jitter: u64) -> Instant {
        let spread = u32::try_from(jitter % u64::from(RENEW_SPREAD_PERCENT * 10)).unwrap_or(0);
        let renew_after = self.duration / 1_000 * (RENEW_PERCENT * 10 + spread);
        match self.duration > RENEW_MIN {
            true => self.expires_at - self.duration + renew_after,
            false => self.expires_at,
        }
    }

    /// Waits until the QUIC connection's lifetime ends or the peer's certificate is no longer trusted, and returns the
    /// reason.
    pub(crate) async fn wait_expired(mut self) -> SessionError {
        // The handshake may have used credentials that were replaced before this session subscribed to reloads.
        if let Err(error) = self.reverify_peer() {
            return error;
        }
        loop {
            let reloaded = async {
                match &mut self.reloads {
                    Some(reloads) => reloads.changed().await.is_ok(),
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = sleep_until(self.expires_at) => return self.expiry_error(),
                reloaded = reloaded => match reloaded {
                    true => if let Err(error) = self.reverify_peer() {
                        return error;
                    },
                    // The sender was dropped, which means that the process is shutting down.
                    false => self.reloads = None,
                },
            }
        }
    }

    fn expiry_error(&self) -> SessionError {
        match self.limited_by_cert {
            true => SessionError::CertificateExpired(self.peer.not_after()),
            false => SessionError::MaxAgeReached,
        }
    }

    fn reverify_peer(&mut self) -> Result<(), SessionError> {
        let Some(reloads) = &mut self.reloads else { return Ok(()) };
        let credentials = reloads.borrow_and_update().clone();
        let verified = match self.side {
            Side::Server => credentials.verify_client(self.peer.chain(), CertTime::now()),
            Side::Client => credentials.verify_node(self.peer.chain(), CertTime::now()),
        };
        verified.map(drop).map_err(SessionError::Peer)
    }
}

/// Returns how long a QUIC connection opened at `now` may last, and whether the expiry of the peer's certificate sets
/// that limit.
fn max_duration(not_after: CertTime, now: CertTime) -> (Duration, bool) {
    // `not_after` is inclusive.
    let remaining = Duration::from_secs((not_after.as_unix() + 1).saturating_sub(now.as_unix()));
    (remaining.min(SESSION_AGE_MAX), remaining < SESSION_AGE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_lasts_a_day_or_as_long_as_its_certificate() {
        let now = CertTime::from_unix(1_000_000);
        assert_eq!(max_duration(now.after(SESSION_AGE_MAX * 3), now), (SESSION_AGE_MAX, false));
        assert_eq!(max_duration(now.after(Duration::from_secs(60)), now), (Duration::from_secs(61), true));
        assert_eq!(max_duration(now, now), (Duration::from_secs(1), true));
        assert_eq!(max_duration(now.before(Duration::from_secs(5)), now), (Duration::ZERO, true));
    }
}
