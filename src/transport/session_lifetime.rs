//! How long a session may last: a day, no longer than the certificate behind it, and no longer than it is believed.
//!
//! A handshake is looked at once, and QUIC has no second one. So without an end a session would outlive its
//! certificate, a revocation, or the removal of an authority, for as long as both processes run. The end is the same on
//! both sides:
//!
//! ```text
//!   began                         renews (asking side)       ends
//!     |-----------------------------------|----------------------|   min(24 h, the peer's notAfter)
//!                                         \-- a successor is greeted, new frames take it, the old one is seen out
//! ```
//!
//! When this process's credentials change, every session's peer is judged again by the new ones.

use std::time::Duration;

use quorate_pki::{CertTime, CredentialsWatch};
use tokio::time::{Instant, sleep_until};

use crate::session::Peer;
use crate::session_error::SessionError;

pub use crate::settings::SESSION_AGE_MAX;

/// The asking side begins a successor after this many hundredths of what a session may last, and some more ..
const RENEW_PERCENT: u32 = 80;
/// .. of up to this many, so that a cluster's sessions are not all renewed at once.
const RENEW_SPREAD_PERCENT: u32 = 10;
/// A session that may not last longer than this is not worth a successor: the certificate is about to end.
const RENEW_MIN: Duration = Duration::from_secs(1);

/// Which end of its session this is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionSide {
    /// It was connected to.
    Server,
    /// It connected.
    Client,
}

/// The bounds of one session.
#[derive(Debug)]
pub(crate) struct SessionLifetime {
    side: SessionSide,
    peer: Peer,
    /// When it ends, and whether that is the certificate's end.
    expires_at: Instant,
    limited_by_cert: bool,
    duration: Duration,
    reloads: Option<CredentialsWatch>,
}

impl SessionLifetime {
    /// Of a session that begins now.
    pub(crate) fn start(peer: &Peer, side: SessionSide, reloads: Option<CredentialsWatch>) -> Self {
        let (duration, limited_by_cert) = max_duration(peer.not_after(), CertTime::now());
        Self { side, peer: peer.clone(), expires_at: Instant::now() + duration, limited_by_cert, duration, reloads }
    }

    /// When the asking side is to begin a successor. `jitter` is a random number.
    pub(crate) fn renew_at(&self, jitter: u64) -> Instant {
        let spread = u32::try_from(jitter % u64::from(RENEW_SPREAD_PERCENT * 10)).unwrap_or(0);
        let renew_after = self.duration / 1_000 * (RENEW_PERCENT * 10 + spread);
        match self.duration > RENEW_MIN {
            true => self.expires_at - self.duration + renew_after,
            false => self.expires_at,
        }
    }

    /// Returns why the session is over, once it is.
    pub(crate) async fn wait_expired(mut self) -> SessionError {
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
                    // Nobody renews any more: the process is ending.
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
            SessionSide::Server => credentials.verify_client(self.peer.chain(), CertTime::now()),
            SessionSide::Client => credentials.verify_node(self.peer.chain(), CertTime::now()),
        };
        verified.map(drop).map_err(SessionError::Peer)
    }
}

/// How long a session may last from now on, and whether it is the certificate that ends it.
fn max_duration(not_after: CertTime, now: CertTime) -> (Duration, bool) {
    // The last second is still valid.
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
