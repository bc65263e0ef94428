//! Access control: principals, grants, credentials, and the access that each request needs.
//!
//! A client certificate, a bearer token and an S3 access key each resolve to a [`Principal`]. A grant gives a principal
//! an [`AccessLevel`] on the tables, buckets or folders that a [`ResourcePattern`] matches. The highest matching grant
//! applies, and a request without one is denied. Administrator certificates need no grants.
//!
//! The [`AccessPolicy`] holds all grants, tokens and keys, and is replicated as part of the cluster metadata. Nodes
//! check requests against a [`GrantIndex`] of it. `src/docs/operate/access-control.md` is the guide for operators.

mod credential;
mod grant;
mod index;
mod policy;
mod quota;
mod request;
mod revoked_certificates;
mod web_identity;

pub use credential::{
    AccessKey, AccessKeyError, AccessSecret, Credential, CredentialKind, SigningCredential, TokenHash, Verifier,
};
pub use grant::{AccessLevel, GrantSyntaxError, Principal, Resource, ResourcePattern};
pub use index::GrantIndex;
pub use policy::{AccessPolicy, PolicyFull};
pub use quota::{Overhead, OverheadStatus, QuotaError, QuotaStatus, QuotaSubject, Quotas};
pub use request::TableOperation;
pub use revoked_certificates::{IssueTime, RevokedCertificates};
pub use web_identity::{
    CLAIM_BYTES_MAX, ClaimError, ClaimText, Issuer, KeySource, SubjectPattern, TrustError, TrustRule, WebIdentity,
};

#[cfg(test)]
mod tests;
