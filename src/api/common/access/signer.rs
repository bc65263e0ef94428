//! The sender of a signed request, and the decision about its access.

use std::sync::Arc;

use quorate_pki::Role;
use quorate_protocol::access::{AccessLevel, Resource, SigningCredential};
use quorate_protocol::wire::Failure;

use super::actions::S3Actions;
use super::session::Session;
use crate::sigv4::SignatureError;
use crate::{Authenticator, Authorizer, HttpPeer, request_record};

/// The access that a request, or a part of it, needs.
#[derive(Debug, Clone, Copy)]
pub struct Access<'a> {
    /// The data.
    pub resource: Resource<'a>,
    /// The level that a grant must give.
    pub level: AccessLevel,
    /// The actions that a session policy must allow.
    pub actions: S3Actions,
}

impl<'a> Access<'a> {
    /// Returns an access without actions, which a session policy allows only on a [`Resource::BucketPart`].
    #[must_use]
    pub const fn new(resource: Resource<'a>, level: AccessLevel) -> Self {
        Self { resource, level, actions: S3Actions::NONE }
    }
}

/// The principal of a verified signature, with the session that narrows its grants, if there is one.
#[derive(Debug, Clone)]
pub struct Signer {
    principal: Role,
    credential_id: Arc<str>,
    session: Option<Arc<Session>>,
}

impl Signer {
    /// Creates the signer that has used `credential` itself, or a `session` of it.
    pub(crate) fn new(credential: &SigningCredential, session: Option<Arc<Session>>) -> Self {
        Self { principal: Role::Client((&credential.principal).into()), credential_id: credential.id.clone(), session }
    }

    /// Returns the principal, for quotas and logs. Sessions count as their principal, so new ones evade no quota.
    #[must_use]
    pub const fn principal(&self) -> &Role {
        &self.principal
    }

    /// Returns the ID of the stored credential, which for a session is that of its parent. It stays the same if an SDK
    /// renews its session between two attempts of a request.
    #[must_use]
    pub fn credential_id(&self) -> &str {
        &self.credential_id
    }

    /// Returns the session.
    #[must_use]
    pub fn session(&self) -> Option<&Session> {
        self.session.as_deref()
    }

    /// Records this signer as the sender of the current request of `peer`.
    pub fn identify(&self, peer: &HttpPeer) {
        peer.set_authenticated(&self.principal);
        if let Some(session) = &self.session {
            request_record::update(|record| record.session = Some(session.origin().clone()));
        }
    }

    /// Fails if the credential has been revoked or has expired since the signature was verified. The expiry of a
    /// session does not count, so that a long transfer can finish.
    pub fn renew(&self, backend: &dyn Authenticator) -> Result<(), SignatureError> {
        match &self.session {
            Some(session) => session.check_keys(backend),
            None => backend.access_key(&self.credential_id).map(drop).map_err(SignatureError::AccessKey),
        }
    }

    /// Checks that the session policy and a current grant both allow `access`. A denial is counted and logged.
    pub fn authorize(&self, backend: &dyn Authorizer, access: Access<'_>) -> Result<(), Failure> {
        self.check_session(backend, access.resource, access.actions)?;
        backend.authorize(&self.principal, access.resource, access.level)
    }

    /// Like [`Self::authorize`] for the level `read`, but does not count a denial.
    #[must_use]
    pub fn may_read(&self, backend: &dyn Authorizer, resource: Resource<'_>, actions: S3Actions) -> bool {
        let policy = self.session().and_then(Session::policy);
        policy.is_none_or(|policy| policy.allows(actions, resource)) && backend.may_read(&self.principal, resource)
    }

    /// Checks only the session policy, for a request that needs no grant.
    pub fn check_session(
        &self,
        backend: &dyn Authorizer,
        resource: Resource<'_>,
        actions: S3Actions,
    ) -> Result<(), Failure> {
        let policy = self.session().and_then(Session::policy);
        let Some(policy) = policy.filter(|policy| !policy.allows(actions, resource)) else { return Ok(()) };
        let denied = match policy.missing(actions, resource) {
            S3Actions::NONE => "this request".to_owned(),
            missing => missing.to_string(),
        };
        let place = match resource {
            Resource::Object { bucket, .. } => format!(" on this key of bucket {bucket}"),
            Resource::Listing { bucket, .. } => format!(" with this prefix and delimiter on bucket {bucket}"),
            Resource::Bucket(bucket) | Resource::BucketPart(bucket) => format!(" on bucket {bucket}"),
            Resource::Everything => String::new(),
            Resource::Table(_) | Resource::DynamoDb(_) | Resource::Metrics => ", because it reaches only S3".to_owned(),
        };
        Err(backend.deny(format!("the session policy does not allow {denied}{place}; start a session that does")))
    }
}
