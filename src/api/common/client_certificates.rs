//! The client certificates that are in use, so that their expiry can be reported. A node has no other way to know them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_pki::{CertTime, Role};
use quorate_transport::session_lifetime::SESSION_AGE_MAX;

/// Maximum number of identities, each of which adds to every status report. The certificates that expire first stay.
const IDENTITIES_MAX: usize = 256;
/// The time after which an identity is forgotten. It exceeds the life of a connection and the period of a daily job.
const RETENTION: Duration = SESSION_AGE_MAX.saturating_add(Duration::from_hours(2));

/// The latest handshake of one identity.
#[derive(Debug, Clone, Copy)]
pub struct ClientHandshake {
    /// The expiry time of the certificate.
    pub not_after: CertTime,
    /// The time of the handshake.
    pub at: Instant,
}

/// The latest handshake of each client and administrator, on any port of a node.
#[derive(Debug, Default)]
pub struct ClientCertificates(Mutex<BTreeMap<Role, ClientHandshake>>);

impl ClientCertificates {
    /// Records a completed handshake, unless it is that of a node.
    pub fn record(&self, role: &Role, not_after: CertTime, now: Instant) {
        if matches!(role, Role::Node(_)) {
            return;
        }
        let mut latest = self.0.lock();
        latest.insert(role.clone(), ClientHandshake { not_after, at: now });
        if latest.len() > IDENTITIES_MAX {
            let evicted = latest.iter().max_by_key(|(_, seen)| (now >= seen.at + RETENTION, seen.not_after));
            if let Some(role) = evicted.map(|(role, _)| role.clone()) {
                latest.remove(&role);
            }
        }
    }

    /// Returns the identities that have connected recently.
    #[must_use]
    pub fn recent(&self, now: Instant) -> Vec<(Role, ClientHandshake)> {
        let latest = self.0.lock();
        latest.iter().filter(|(_, seen)| now < seen.at + RETENTION).map(|(role, seen)| (role.clone(), *seen)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_are_replaced_bounded_and_forgotten() {
        let certificates = ClientCertificates::default();
        let record = |name: i64, not_after, now| {
            certificates.record(&Role::Client(name.to_string().into()), CertTime::from_unix(not_after), now);
        };
        let expiries =
            |now| certificates.recent(now).iter().map(|(_, seen)| seen.not_after.as_unix()).collect::<Vec<_>>();
        let start = Instant::now();
        record(0, 1, start);
        record(0, 2, start);
        assert_eq!(expiries(start), [2]);
        (1..1_000).rev().for_each(|name| record(name, name + 2, start));
        assert_eq!(expiries(start).len(), IDENTITIES_MAX);
        assert_eq!(expiries(start).into_iter().max(), Some(257));
        record(1_000, 5_000, start + RETENTION);
        assert_eq!(expiries(start + RETENTION), [5_000]);
    }
}
