//! The certificates that the access policy revokes, by identity and time of issue.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::types::NodeId;

/// The time at which a certificate was issued, in microseconds since the Unix epoch, so that it orders a certificate
/// and its immediate renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(from = "u64")]
pub struct IssueTime(u64);

impl IssueTime {
    /// The latest time, in the year 4253. It fits in the seven bytes that a serial number has for it.
    const MICROS_MAX: u64 = (1 << 56) - 1;

    /// Returns the microseconds since the Unix epoch.
    #[must_use]
    pub const fn as_micros(self) -> u64 {
        self.0
    }

    /// Returns the next microsecond.
    #[must_use]
    pub fn next(self) -> Self {
        Self::from(self.0 + 1)
    }
}

impl From<u64> for IssueTime {
    fn from(micros: u64) -> Self {
        Self(micros.min(Self::MICROS_MAX))
    }
}

/// The revoked identities, as SPIFFE URIs. Each has a time, and its certificates that were issued earlier are revoked.
/// A merge keeps the later time, so the set of revoked certificates only grows.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RevokedCertificates(BTreeMap<String, IssueTime>);

impl RevokedCertificates {
    /// Returns whether the certificate that was issued to `node` at this time is revoked.
    #[must_use]
    pub fn revokes_node(&self, node: NodeId, issued: IssueTime) -> bool {
        let path = format!("/node/{node}");
        self.iter().any(|(identity, cutoff)| issued < cutoff && identity.ends_with(&path))
    }

    /// Revokes the certificates of `identity` that were issued before `cutoff`.
    pub fn insert(&mut self, identity: String, cutoff: IssueTime) {
        self.0.entry(identity).and_modify(|ours| *ours = cutoff.max(*ours)).or_insert(cutoff);
    }

    /// Iterates over the identities and their times.
    pub fn iter(&self) -> impl Iterator<Item = (&str, IssueTime)> {
        self.0.iter().map(|(identity, cutoff)| (identity.as_str(), *cutoff))
    }

    /// Returns whether no certificate is revoked.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
