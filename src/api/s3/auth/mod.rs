//! Authentication and authorization of S3 requests.
//!
//! A denial does not reveal whether a bucket, object or upload exists, unless anyone may list the bucket. The bucket's
//! configuration is consulted only for a read whose sender has no grant, and for a request without TLS. Public access
//! replaces the grants, but not the session policy.

mod aws_chunked;
mod form;
mod form_policy;
mod payload;
mod presigned_v2;
mod public;
mod required_access;
mod signature;
#[cfg(test)]
mod tests;
pub(super) mod tls;

use std::sync::Arc;

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use quorate_frontend::access::{Access, S3Actions, Signer};
use quorate_frontend::audit::{Action, AuditOutcome, PendingActions};
use quorate_frontend::{ClientIdentity, HttpPeer};
use quorate_model::objects::BucketName;
use quorate_protocol::access::Resource;
use quorate_protocol::wire::{Failure, FailureCode};

pub(super) use self::aws_chunked::{Trailers, decoder_bytes_max};
pub(super) use self::form::verify_form;
use self::public::PublicAccess;
use self::required_access::RequiredAccess;
pub(super) use self::required_access::object_access;
pub(super) use self::signature::{copy_query_headers, join_repeated_headers, verify_request};
use crate::address::S3Address;
use crate::buckets::audit_action;
use crate::encryption;
use crate::error::{S3Error, S3ErrorCode, S3Result, s3_error};
use crate::objects::{CopySource, open};
use crate::operations::{AccessRule, Operation};
use crate::query::Query;
use crate::request::S3Request;
use crate::state::S3Shared;
use crate::transfer::budget::DownloadQuota;
use crate::transfer::storage_quota::quota_error;

/// Returns the error for an anonymous request that needs a signature.
pub(super) fn unsigned() -> S3Error {
    s3_error!(AccessDenied, "the request must be signed by a key with access; create one with `quorate access key add`")
}

/// The sender of an S3 request, and the access that the request needs.
#[derive(Debug, Clone)]
pub(super) struct S3Caller {
    shared: Arc<S3Shared>,
    source: ClientIdentity,
    /// `None` for an anonymous request.
    signed: Option<Arc<SignedAccess>>,
    /// The permission that takes the place of the grants, if the sender lacks them.
    public: Option<PublicAccess>,
}

/// The sender of a signed request, and the access that the request needs.
#[derive(Debug)]
struct SignedAccess {
    signer: Signer,
    required: RequiredAccess,
}

impl S3Caller {
    /// Returns the sender of a request, if it may run `operation` on `address`. `signer` is from a verified signature.
    pub(super) async fn authorize_request(
        shared: &Arc<S3Shared>,
        peer: &HttpPeer,
        signer: Option<Signer>,
        headers: &HeaderMap,
        operation: &Operation,
        address: &S3Address,
        query: &Query,
    ) -> S3Result<Self> {
        let mut caller = Self { shared: shared.clone(), source: peer.identity().clone(), signed: None, public: None };
        let mut may_read = false;
        if let Some(signer) = signer {
            signer.identify(peer);
            // The holders of presigned links and forms must not keep out the owner of the key.
            let is_owner = headers.contains_key("authorization");
            peer.admit_connection((signer.principal(), is_owner)).map_err(quota_error)?;
            let required = RequiredAccess::of(operation, address, query, headers)?;
            let Access { resource, actions, .. } = required.target();
            may_read =
                operation.access == AccessRule::ReadOrPublic && signer.may_read(&*shared.backend, resource, actions);
            caller.signed = Some(Arc::new(SignedAccess { signer, required }));
        }
        if operation.access == AccessRule::ReadOrPublic && !may_read {
            caller.public = match PublicAccess::find(shared, operation, address, query).await {
                // Grants are checked without a quorum, so a principal still learns which one it lacks.
                Err(_) if !caller.is_anonymous() => None,
                found => found?,
            };
        }
        caller.authorize().await.inspect_err(|_| caller.record_denial(operation, address))?;
        Ok(caller)
    }

    /// Counts the request toward the rate quota of its principal.
    pub(super) fn admit(&self) -> S3Result<()> {
        let Some(signer) = self.signer() else { return Ok(()) };
        self.shared.backend.admit_request(signer.principal()).map_err(quota_error)
    }

    fn signer(&self) -> Option<&Signer> {
        self.signed.as_ref().map(|signed| &signed.signer)
    }

    /// Checks that the credential and the grants or the public access are still valid. Transfers repeat this for every
    /// piece of data, so that a revocation also ends the transfers in progress.
    pub(super) async fn authorize(&self) -> S3Result<()> {
        self.signer().map(|signer| signer.renew(&*self.shared.backend)).transpose()?;
        let Some(public) = &self.public else { return self.check_grants() };
        self.check_session()?;
        public.renew(&self.shared).await
    }

    fn check_grants(&self) -> S3Result<()> {
        let required = &self.signed.as_ref().ok_or_else(unsigned)?.required;
        match required.target() {
            // The handler of `ListBuckets` checks the grants on each bucket.
            Access { resource: Resource::Everything, .. } => self.check_session(),
            target => std::iter::once(target).chain(required.source()).try_for_each(|access| self.require(access)),
        }
    }

    /// Checks the session policy of a request that needs no grant.
    fn check_session(&self) -> S3Result<()> {
        let Some(SignedAccess { signer, required }) = self.signed.as_deref() else { return Ok(()) };
        let Access { resource, actions, .. } = required.target();
        let result = signer.check_session(&*self.shared.backend, resource, actions);
        result.map_err(|failure| refusal(S3ErrorCode::AccessDenied, failure))
    }

    /// Fails unless the sender has `access`, which the head of the request does not show.
    pub(super) fn require(&self, access: Access<'_>) -> S3Result<()> {
        let result = self.signer().ok_or_else(unsigned)?.authorize(&*self.shared.backend, access);
        result.map_err(|failure| refusal(S3ErrorCode::AccessDenied, failure))
    }

    /// Fails unless the sender may also use `actions` on the target of the request.
    pub(super) fn require_actions(&self, actions: impl Into<S3Actions>) -> S3Result<()> {
        let target = self.signed.as_ref().ok_or_else(unsigned)?.required.target();
        self.require(Access { actions: actions.into(), ..target })
    }

    /// Like [`Self::require`], with an error that names the `purpose` for which the request needs more than usual.
    pub(super) fn require_for(&self, access: Access<'_>, purpose: &str) -> S3Result<()> {
        let result = self.require(access);
        result.map_err(|error| S3Error { message: format!("cannot {purpose}: {}", error.message), ..error })
    }

    /// Returns the source of a copy, as it was authorized.
    pub(super) fn copy_source(&self) -> Option<&CopySource> {
        self.signed.as_ref()?.required.source.as_ref()
    }

    /// Filters the options of a request, and refuses those that this node or this sender cannot use.
    pub(super) fn filter_options(
        &self,
        operation: &Operation,
        query: &mut Query,
        headers: &mut HeaderMap,
    ) -> S3Result<()> {
        let result =
            operation.filter_options(query, headers).and_then(|()| encryption::check_header(&self.shared, headers));
        // A link could otherwise serve any public object as a web page.
        if self.has_public_access()
            && let Some((name, _)) = query.iter().find(|(name, _)| name.starts_with("response-"))
        {
            return Err(s3_error!(InvalidRequest, "{name} needs a grant on the bucket; presign a URL with such a key"));
        }
        if !self.is_anonymous() {
            return result;
        }
        result.map_err(|mut error| {
            // Status 501 would count as a server error.
            error.status = StatusCode::BAD_REQUEST;
            error
        })
    }

    /// Runs the handler of an operation, and withholds what the sender may not see.
    pub(super) async fn run(&self, request: &S3Request) -> S3Result<Response> {
        let operation = request.operation;
        let Some(public) = &self.public else { return (operation.handler)(request).await };
        Box::pin(async {
            // A caller that may only list the bucket learns whether the key exists, but not the result of a condition.
            let result = match public.covers(request) {
                true => (operation.handler)(request).await,
                false => open(request).await.and_then(|_| self.check_grants()).and_then(|()| Err(unsigned())),
            };
            public.filter(request, result).await
        })
        .await
    }

    /// Returns whether the request is allowed only because it is public.
    pub(super) const fn has_public_access(&self) -> bool {
        self.public.is_some()
    }

    pub(super) const fn is_anonymous(&self) -> bool {
        self.signed.is_none()
    }

    /// Returns the ID of the access key that signed the request, or of the parent of its session.
    pub(super) fn credential_id(&self) -> Option<&str> {
        self.signer().map(Signer::credential_id)
    }

    /// Records a denied operation in the audit log, if it is administrative and signed.
    fn record_denial(&self, operation: &Operation, address: &S3Address) {
        let action = match operation.name {
            "CreateBucket" => "bucket.create",
            "DeleteBucket" => "bucket.delete",
            _ if operation.access == AccessRule::Admin => audit_action(operation.subresource),
            _ => return,
        };
        if let Some(bucket) = address.bucket.as_ref().filter(|_| !self.is_anonymous()) {
            self.start_action(action, bucket.as_str()).finish(AuditOutcome::Denied, None);
        }
    }

    /// Returns whether the sender may read `resource` with `actions`, without counting a denial.
    pub(super) fn may_read(&self, resource: Resource<'_>, actions: S3Actions) -> bool {
        self.signer().is_some_and(|signer| signer.may_read(&*self.shared.backend, resource, actions))
    }

    /// Returns whether the sender may use some part of `bucket`, and may therefore learn that it exists.
    pub(super) fn may_see(&self, bucket: &BucketName) -> bool {
        self.may_read(Resource::BucketPart(bucket.as_str()), S3Actions::NONE)
    }

    /// Starts an administrative action of this sender, for the audit log.
    pub(super) fn start_action(&self, name: &'static str, bucket: &str) -> PendingActions {
        let principal = self.signer().expect("anonymous requests can only read").principal();
        let actions = vec![Action::new(name, bucket)];
        PendingActions::start(self.shared.backend.clone(), principal, self.source.to_string(), actions)
    }

    /// Registers a download with the node's transfer budget.
    pub(super) fn start_download(&self) -> DownloadQuota {
        self.shared.transfers.start_download(self.identity())
    }

    /// Returns the identity toward whose quotas the request counts.
    pub(super) fn identity(&self) -> ClientIdentity {
        self.signer().map_or(ClientIdentity::Anonymous, |signer| ClientIdentity::Principal(signer.principal().clone()))
    }
}

/// Converts a denial into an error with `code`. If the node does not know the policy yet, the client can retry instead.
fn refusal(code: S3ErrorCode, failure: Failure) -> S3Error {
    let code = if failure.code == FailureCode::NotAllowed { code } else { S3ErrorCode::ServiceUnavailable };
    S3Error::with_message(code, failure.message)
}
