//! The replicated set of grants, credentials and revoked certificates.
//!
//! A change is itself a small policy, and [`AccessPolicy::join`] applies it. Members converge in any order:
//!
//! - Each pair of principal and pattern has one timestamped entry. A change gets a later timestamp than the entry that
//!   it replaces, so clocks only order concurrent changes. On a tie, the entry that allows less wins.
//! - A credential never changes, and its revocation is permanent. So is that of a certificate.
//!
//! Revocations stay in the policy, so that a node that was down cannot bring back what they revoked.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::credential::{AccessKey, AccessKeyError, AccessSecret, Credential, SigningCredential, TokenHash, Verifier};
use super::grant::{AccessLevel, Principal, ResourcePattern};
use super::quota::Quotas;
use super::revoked_certificates::{IssueTime, RevokedCertificates};
use crate::formats::{FormatLevel, GatedFix};
use crate::types::{Hlc, WallTime};
use crate::wire::{WireError, decode_control, encode_control};

/// The encoded size up to which a policy accepts additions: about 25,000 grants or 12,000 credentials. The cluster
/// metadata must fit in a control frame of four times this size.
const POLICY_BYTES_MAX: usize = 1024 * 1024;

/// The error for an addition to a policy that has reached its size limit. Nothing was changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the access policy would exceed its limit of {POLICY_BYTES_MAX} bytes; nothing was changed; revoke unused keys \
     and expired tokens, and use patterns that end in *"
)]
pub struct PolicyFull;

/// The grants and credentials of a cluster, including revoked ones. The default policy allows nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AccessPolicy {
    grants: BTreeMap<(Principal, ResourcePattern), GrantEntry>,
    /// The credentials by ID. `None` is a revocation.
    credentials: BTreeMap<Arc<str>, Option<Credential>>,
    certificates: RevokedCertificates,
    /// Encoded separately, as a section of the cluster metadata.
    #[serde(skip)]
    quotas: Quotas,
}

/// The latest change of one grant. The greater of two entries wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct GrantEntry {
    stamp: Hlc,
    /// `None` is a revocation.
    level: Reverse<Option<AccessLevel>>,
}

impl AccessPolicy {
    /// Returns a change that sets the level of `principal` on each pattern, or revokes the grants if `level` is `None`.
    #[must_use]
    pub fn grant_change(
        &self,
        principal: &Principal,
        patterns: &[ResourcePattern],
        level: Option<AccessLevel>,
        now: WallTime,
    ) -> Self {
        let entries = patterns.iter().map(|pattern| {
            let key = (principal.clone(), pattern.clone());
            let stamp = self.grants.get(&key).map_or(Hlc::ZERO, |entry| entry.stamp).tick(now);
            (key, GrantEntry { stamp, level: Reverse(level) })
        });
        Self { grants: entries.collect(), ..Self::default() }
    }

    /// Returns a change that grants `admin` on all resources. It has the earliest timestamp, so it never overrides an
    /// administrator's change.
    #[must_use]
    pub fn full_access(principal: &Principal) -> Self {
        Self::default().grant_change(
            principal,
            &ResourcePattern::EVERYTHING,
            Some(AccessLevel::Admin),
            WallTime::default(),
        )
    }

    /// Returns a change that adds a bearer token.
    #[must_use]
    pub fn new_token(principal: Principal, hash: TokenHash, created: WallTime, expires: Option<WallTime>) -> Self {
        Self::single(hash.id(), Some(Credential { principal, created, verifier: Verifier::Token { hash, expires } }))
    }

    /// Returns a change that adds an S3 access key that never expires.
    #[must_use]
    pub fn new_access_key(principal: Principal, id: String, secret: AccessSecret, created: WallTime) -> Self {
        Self::single(id, Some(Credential { principal, created, verifier: Verifier::Key(secret) }))
    }

    /// Returns a change that adds a credential of any type.
    #[must_use]
    pub fn new_credential(id: String, credential: Credential) -> Self {
        Self::single(id, Some(credential))
    }

    /// Returns a change that revokes a credential, and erases everything but its ID.
    #[must_use]
    pub fn credential_revocation(id: String) -> Self {
        Self::single(id, None)
    }

    /// Returns a change that revokes the certificates of `identity` that were issued before `cutoff`.
    #[must_use]
    pub fn certificate_revocation(identity: String, cutoff: IssueTime) -> Self {
        let mut change = Self::default();
        change.certificates.insert(identity, cutoff);
        change
    }

    /// Returns the revoked certificates.
    #[must_use]
    pub const fn revoked_certificates(&self) -> &RevokedCertificates {
        &self.certificates
    }

    fn single(id: String, credential: Option<Credential>) -> Self {
        Self { credentials: [(id.into(), credential)].into(), ..Self::default() }
    }

    /// Returns the policy with `quotas` merged in.
    #[must_use]
    pub fn with_quotas(self, quotas: Quotas) -> Self {
        Self { quotas: self.quotas.join(quotas), ..self }
    }

    /// Returns the storage quotas and rate quotas.
    #[must_use]
    pub const fn quotas(&self) -> &Quotas {
        &self.quotas
    }

    /// Iterates over all grant entries. The level of a revoked grant is `None`.
    pub fn grant_entries(&self) -> impl Iterator<Item = (&Principal, &ResourcePattern, Option<AccessLevel>)> {
        self.grants.iter().map(|((principal, pattern), entry)| (principal, pattern, entry.level.0))
    }

    /// Iterates over the grants in effect, ordered by principal and pattern.
    pub fn grants(&self) -> impl Iterator<Item = (&Principal, &ResourcePattern, AccessLevel)> {
        self.grant_entries().filter_map(|(principal, pattern, level)| Some((principal, pattern, level?)))
    }

    /// Returns the lowest format level at which this policy can be decoded. Revoked grants count too.
    #[must_use]
    pub fn format_level(&self) -> FormatLevel {
        let grants = self.grants.keys().filter_map(|(_, pattern)| pattern.required_fix());
        let credentials = self.credentials().filter_map(|(_, credential)| credential.required_fix());
        let quotas = self.quotas.entries().filter_map(|(subject, _)| subject.required_fix());
        grants.chain(credentials).chain(quotas).map(GatedFix::level).max().unwrap_or(FormatLevel::OLDEST)
    }

    /// Returns the level of the grant with exactly this principal and pattern.
    #[must_use]
    pub fn level(&self, principal: &Principal, pattern: &ResourcePattern) -> Option<AccessLevel> {
        self.grants.get(&(principal.clone(), pattern.clone()))?.level.0
    }

    /// Iterates over all credential IDs. A revoked credential is `None`.
    pub fn credential_entries(&self) -> impl Iterator<Item = (&str, Option<&Credential>)> {
        self.credentials.iter().map(|(id, credential)| (&**id, credential.as_ref()))
    }

    /// Iterates over the credentials that have not been revoked, with their IDs.
    pub fn credentials(&self) -> impl Iterator<Item = (&str, &Credential)> {
        self.credential_entries().filter_map(|(id, credential)| Some((id, credential?)))
    }

    /// Returns the credential with this ID, unless it is unknown or revoked.
    #[must_use]
    pub fn credential(&self, id: &str) -> Option<&Credential> {
        self.credentials.get(id)?.as_ref()
    }

    /// Returns the principal of a bearer token, unless the token is unknown, revoked or expired.
    #[must_use]
    pub fn token(&self, presented: &TokenHash, now: WallTime) -> Option<&Principal> {
        let credential = self.credentials.get(presented.id().as_str())?.as_ref()?;
        // The comparison need not take constant time, because knowing a hash does not help to find its token.
        let is_match = matches!(&credential.verifier, Verifier::Token { hash, .. } if hash == presented);
        (is_match && credential.is_valid_at(now)).then_some(&credential.principal)
    }

    /// Iterates over the credentials in effect whose IDs start with `prefix`, which is ASCII.
    pub(super) fn credentials_from<'a>(
        &'a self,
        prefix: &str,
    ) -> impl DoubleEndedIterator<Item = (&'a str, &'a Credential)> + use<'a> {
        let end = format!("{prefix}{}", char::MAX);
        let entries = self.credentials.range::<str, _>((Bound::Included(prefix), Bound::Excluded(end.as_str())));
        entries.filter_map(|(id, credential)| Some((&**id, credential.as_ref()?)))
    }

    /// Returns an S3 access key, unless it is unknown, revoked or expired.
    #[must_use]
    pub fn access_key(&self, id: &str, now: WallTime) -> Option<SigningCredential> {
        self.signing_credential(id, now, Credential::secret)
    }

    /// Returns an access key or a trust rule, unless its sessions have ended because it or its issuer is not in effect.
    #[must_use]
    pub fn session_parent(&self, id: &str, now: WallTime) -> Option<SigningCredential> {
        self.signing_credential(id, now, |credential| match &credential.verifier {
            Verifier::Trust { rule, secret } => self.issuer(&rule.issuer).is_some().then_some(secret),
            _ => credential.secret(),
        })
    }

    fn signing_credential<'a>(
        &'a self,
        id: &str,
        now: WallTime,
        secret: impl FnOnce(&'a Credential) -> Option<&'a AccessSecret>,
    ) -> Option<SigningCredential> {
        let (id, credential) = self.credentials.get_key_value(id)?;
        let credential = credential.as_ref().filter(|credential| credential.is_valid_at(now))?;
        let secret = secret(credential)?.clone();
        let principal = credential.principal.clone();
        Some(SigningCredential { id: id.clone(), principal, secret, expires: credential.expires() })
    }

    /// Returns the credential if `principal` has exactly this key, and `None` if the key's ID is unused.
    ///
    /// # Errors
    /// Fails if the ID is or was that of another key, or if the key has expired.
    pub fn find_key(
        &self,
        principal: &Principal,
        key: &AccessKey,
        now: WallTime,
    ) -> Result<Option<&Credential>, AccessKeyError> {
        match self.credentials.get(key.id()) {
            None => Ok(None),
            Some(None) => Err(AccessKeyError::Revoked),
            Some(Some(stored)) if stored.principal != *principal => {
                Err(AccessKeyError::OtherPrincipal(stored.principal.clone()))
            }
            Some(Some(stored)) if stored.secret() != Some(key.secret()) => Err(AccessKeyError::OtherSecret),
            Some(Some(stored)) if !stored.is_valid_at(now) => Err(AccessKeyError::Expired),
            Some(Some(stored)) => Ok(Some(stored)),
        }
    }

    /// Checks an administrator's change against the size limit. Merges between members are not checked.
    ///
    /// # Errors
    /// Fails only if the change adds a grant or a credential, so access can always be reduced.
    pub fn check_capacity(&self, change: &Self) -> Result<(), PolicyFull> {
        let adds = change.grants.iter().any(|(key, entry)| entry.level.0.is_some() && !self.grants.contains_key(key))
            || change.credentials().any(|(id, _)| !self.credentials.contains_key(id));
        let is_full = adds && self.clone().join(change.clone()).to_record().len() > POLICY_BYTES_MAX;
        if is_full { Err(PolicyFull) } else { Ok(()) }
    }

    /// Merges two policies.
    #[must_use]
    pub fn join(mut self, other: Self) -> Self {
        for (key, theirs) in other.grants {
            self.grants.entry(key).and_modify(|ours| *ours = theirs.max(*ours)).or_insert(theirs);
        }
        for (id, theirs) in other.credentials {
            if self.credentials.get(&id).is_none_or(|ours| theirs < *ours) {
                self.credentials.insert(id, theirs);
            }
        }
        for (identity, cutoff) in other.certificates.iter() {
            self.certificates.insert(identity.to_owned(), cutoff);
        }
        self.with_quotas(other.quotas)
    }

    /// Returns whether this policy has every entry of `change`, or an entry that supersedes it.
    #[must_use]
    pub fn includes(&self, change: &Self) -> bool {
        self.clone().join(change.clone()) == *self
    }

    /// Returns whether the policy has no entries, not even revocations.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.grants.is_empty() && self.credentials.is_empty() && self.certificates.is_empty() && self.quotas.is_empty()
    }

    /// Returns a hash of the policy, or 0 if it has no entries.
    pub(crate) fn digest(&self) -> u64 {
        if self.is_empty() { 0 } else { xxh3_64(&self.to_record()) }
    }

    /// Encodes the body of a `ChangeAccess` request: the grants and credentials, and the revoked certificates.
    #[must_use]
    pub fn to_record(&self) -> Bytes {
        encode_control(self)
    }

    /// Decodes the result of [`Self::to_record`].
    ///
    /// # Errors
    /// Fails if the record is malformed.
    pub fn from_record(record: &[u8]) -> Result<Self, WireError> {
        decode_control(record, "access policy")
    }
}
