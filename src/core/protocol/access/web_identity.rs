//! The issuers of OIDC tokens, and the trust rules that map their subjects to principals.
//!
//! Both are [`Credential`]s, so they never change, and their revocation is permanent. The keys of an issuer are
//! replaced by adding an entry for the same URL and revoking the older ones. After concurrent replacements, the entry
//! that was created last applies. A rule names its issuer by URL, and has no effect while that has no entry.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::credential::{AccessSecret, Credential, Verifier};
use super::grant::Principal;
use super::policy::AccessPolicy;
use crate::types::WallTime;

/// The start of the ID of an issuer. The ID of an access key cannot have a colon.
pub(super) const ISSUER_ID_PREFIX: &str = "issuer:";
/// The start of the ID of a trust rule.
pub(super) const TRUST_ID_PREFIX: &str = "trust:";
/// Maximum length in bytes of an issuer, an audience or a subject. It is the limit of OIDC for subjects.
pub const CLAIM_BYTES_MAX: usize = 255;
/// The characters that separate the parts of a subject, at Kubernetes, GitHub, GitLab and SPIFFE.
const SEPARATORS: [char; 2] = [':', '/'];
/// The start of the subject of every Kubernetes service account.
const ALL_SERVICE_ACCOUNTS: &str = "system:serviceaccount:";

/// An invalid issuer, audience or subject. Nothing was changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ClaimError {
    /// The text is empty, too long, or has a character that is probably there by mistake.
    #[error("use 1 to {CLAIM_BYTES_MAX} bytes without control characters, and without spaces at either end")]
    Text,
    /// A subject has a wildcard that could match the subjects of another organization or namespace.
    #[error(
        "a subject can have * only at its end, directly after the second or a later : or /, and must name an owner or \
         a namespace, as in repo:acme/* or system:serviceaccount:data:*"
    )]
    Wildcard,
}

/// The value of the claim `iss`, `aud` or `sub` of a token. Values are compared byte by byte.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct ClaimText(String);

impl ClaimText {
    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for ClaimText {
    type Error = ClaimError;

    fn try_from(text: String) -> Result<Self, ClaimError> {
        let is_valid =
            (1..=CLAIM_BYTES_MAX).contains(&text.len()) && text.trim() == text && !text.contains(char::is_control);
        if is_valid { Ok(Self(text)) } else { Err(ClaimError::Text) }
    }
}

impl FromStr for ClaimText {
    type Err = ClaimError;

    fn from_str(text: &str) -> Result<Self, ClaimError> {
        text.to_owned().try_into()
    }
}

impl fmt::Display for ClaimText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// One subject, or with a trailing `*`, all subjects of an owner or a namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "ClaimText")]
pub struct SubjectPattern(ClaimText);

impl SubjectPattern {
    fn matches(&self, subject: &ClaimText) -> bool {
        match self.0.0.strip_suffix('*') {
            Some(prefix) => subject.0.starts_with(prefix),
            None => self.0 == *subject,
        }
    }
}

impl TryFrom<ClaimText> for SubjectPattern {
    type Error = ClaimError;

    fn try_from(text: ClaimText) -> Result<Self, ClaimError> {
        let is_valid = match text.0.split_once('*') {
            None => true,
            // Empty parts do not count, or `spiffe://*` would pass.
            Some((prefix, "")) => {
                let parts = prefix.split(SEPARATORS).filter(|part| !part.is_empty()).count();
                prefix.ends_with(SEPARATORS) && parts >= 2 && prefix != ALL_SERVICE_ACCOUNTS
            }
            Some(_) => false,
        };
        if is_valid { Ok(Self(text)) } else { Err(ClaimError::Wildcard) }
    }
}

impl FromStr for SubjectPattern {
    type Err = ClaimError;

    fn from_str(text: &str) -> Result<Self, ClaimError> {
        text.parse::<ClaimText>()?.try_into()
    }
}

impl fmt::Display for SubjectPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// An OIDC provider whose tokens nodes can verify.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Issuer {
    /// The claim `iss` of its tokens. Nodes never connect to it.
    pub url: ClaimText,
    /// The source of its public keys.
    pub keys: KeySource,
}

/// The source of an issuer's public keys.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum KeySource {
    /// A JSON Web Key Set.
    Stored(String),
    /// The only address from which nodes fetch the key set.
    Fetched {
        /// An HTTPS URL.
        url: String,
        /// The certificates, in PEM format, that replace the system's roots.
        authorities: Option<String>,
    },
}

/// A summary for listings and the audit log.
impl fmt::Display for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stored(_) => f.write_str("stored"),
            Self::Fetched { url, authorities: None } => f.write_str(url),
            Self::Fetched { url, authorities: Some(_) } => write!(f, "{url} (own CA)"),
        }
    }
}

/// The web identities that may start sessions of a principal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TrustRule {
    /// The URL of the [`Issuer`].
    pub issuer: ClaimText,
    /// A value that the claim `aud` must have or contain.
    pub audience: ClaimText,
    /// The subjects.
    pub subject: SubjectPattern,
}

/// The claims of a token whose signature and lifetime are verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebIdentity {
    /// The claim `iss`.
    pub issuer: ClaimText,
    /// The values of the claim `aud`.
    pub audiences: Vec<String>,
    /// The claim `sub`.
    pub subject: ClaimText,
}

/// The reason that a web identity gets no session. A retry fails too, until the trust rules change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TrustError {
    /// No rule of the issuer has one of the token's audiences.
    #[error("no trust rule has the audience of the token; request a token for that of `quorate access trust list`")]
    Audience,
    /// No rule has the subject, or none of those that do has the requested principal.
    #[error("no trust rule maps the subject to this role; an administrator can run `quorate access trust add`")]
    Subject,
    /// The request names no principal, and the rules have several.
    #[error("trust rules map the subject to several principals; choose one with RoleArn")]
    Ambiguous,
}

fn issuer_id_prefix(url: &ClaimText) -> String {
    format!("{ISSUER_ID_PREFIX}{:016x}:", xxh3_64(url.0.as_bytes()))
}

impl AccessPolicy {
    /// Iterates over the entries of the issuer with this URL, from the newest to the oldest.
    fn issuer_entries<'a>(&'a self, url: &ClaimText) -> impl Iterator<Item = (&'a str, &'a Issuer)> {
        let entries = self.credentials_from(&issuer_id_prefix(url)).rev();
        entries.filter_map(move |(id, credential)| match &credential.verifier {
            Verifier::Issuer(issuer) if issuer.url == *url => Some((id, issuer)),
            _ => None,
        })
    }

    /// Returns the issuer with this URL, and the ID of its entry, which changes with its [`KeySource`].
    #[must_use]
    pub fn issuer(&self, url: &ClaimText) -> Option<(&str, &Issuer)> {
        self.issuer_entries(url).next()
    }

    /// Returns whether the policy has or had an issuer with this URL.
    #[must_use]
    pub fn has_issuer_entry(&self, url: &ClaimText) -> bool {
        let prefix = issuer_id_prefix(url);
        self.credential_entries().any(|(id, _)| id.starts_with(&prefix))
    }

    /// Returns the ID of a rule of `principal` that equals `rule`.
    #[must_use]
    pub fn trust_rule_id(&self, principal: &Principal, rule: &TrustRule) -> Option<&str> {
        let mut rules = self.trust_rules();
        rules.find(|(_, credential, other)| credential.principal == *principal && *other == rule).map(|(id, ..)| id)
    }

    /// Iterates over the trust rules in the order of their IDs.
    pub fn trust_rules(&self) -> impl Iterator<Item = (&str, &Credential, &TrustRule)> {
        self.credentials_from(TRUST_ID_PREFIX).filter_map(|(id, credential)| match &credential.verifier {
            Verifier::Trust { rule, .. } => Some((id, credential, rule)),
            _ => None,
        })
    }

    /// Returns the ID of the rule that lets `identity` start a session, of `principal` if one is named, and the rule.
    ///
    /// Of several rules, it is always the same one, because its ID is part of the identity of an SDK's retries.
    pub fn find_trust_rule(
        &self,
        identity: &WebIdentity,
        principal: Option<&str>,
    ) -> Result<(&str, &TrustRule), TrustError> {
        let mut rules = self
            .trust_rules()
            .filter(|(.., rule)| rule.issuer == identity.issuer && identity.audiences.contains(&rule.audience.0))
            .peekable();
        rules.peek().ok_or(TrustError::Audience)?;
        let mut rules = rules.filter(|(_, credential, rule)| {
            rule.subject.matches(&identity.subject)
                && principal.is_none_or(|name| credential.principal.as_str() == name)
        });
        let (id, first, rule) = rules.next().ok_or(TrustError::Subject)?;
        match rules.all(|(_, other, _)| other.principal == first.principal) {
            true => Ok((id, rule)),
            false => Err(TrustError::Ambiguous),
        }
    }

    /// Returns a change that adds an issuer, or replaces its keys and keeps its sessions. `nonce` is random.
    #[must_use]
    pub fn issuer_change(&self, issuer: Issuer, created: WallTime, nonce: u32) -> Self {
        let id = format!("{}{:012x}{nonce:08x}", issuer_id_prefix(&issuer.url), created.as_millis());
        let replaced = revocations(self.issuer_entries(&issuer.url).map(|(id, _)| id));
        let credential = Credential { principal: Principal::wildcard(), created, verifier: Verifier::Issuer(issuer) };
        replaced.join(Self::new_credential(id, credential))
    }

    /// Returns a change that revokes an issuer and its trust rules. It is empty if the policy has neither.
    #[must_use]
    pub fn issuer_revocation(&self, url: &ClaimText) -> Self {
        let rules = self.trust_rules().filter(|(.., rule)| rule.issuer == *url).map(|(id, ..)| id);
        revocations(self.issuer_entries(url).map(|(id, _)| id).chain(rules))
    }

    /// Returns a change that adds a trust rule. `nonce` and `secret` are random.
    #[must_use]
    pub fn new_trust_rule(
        principal: Principal,
        rule: TrustRule,
        secret: AccessSecret,
        created: WallTime,
        nonce: u64,
    ) -> Self {
        let credential = Credential { principal, created, verifier: Verifier::Trust { rule, secret } };
        Self::new_credential(format!("{TRUST_ID_PREFIX}{nonce:016x}"), credential)
    }
}

fn revocations<'a>(ids: impl Iterator<Item = &'a str>) -> AccessPolicy {
    ids.map(|id| AccessPolicy::credential_revocation(id.to_owned())).fold(AccessPolicy::default(), AccessPolicy::join)
}
