//! Authentication and authorization of S3 requests.
//!
//! A denial does not reveal whether a bucket, object or upload exists, unless anyone may list the bucket. The bucket's
//! configuration is consulted only for a read whose sender has no grant.

mod aws_chunked;
mod form;
mod form_policy;
mod payload;
mod presigned_v2;
mod public;
mod signature;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use quorate_frontend::audit::{Action, AuditOutcome, PendingActions};
use quorate_frontend::sigv4::SignatureError;
use quorate_frontend::{ClientIdentity, HttpPeer};
use quorate_model::objects::{BucketAcl, BucketName};
use quorate_pki::Role;
use quorate_protocol::access::{AccessLevel, Resource};
use quorate_protocol::wire::{Failure, FailureCode};

pub(super) use self::aws_chunked::{Trailers, decoder_bytes_max};
pub(super) use self::form::verify_form;
use self::public::PublicAccess;
pub(super) use self::signature::{copy_query_headers, join_repeated_headers, verify_request};
use crate::address::S3Address;
use crate::buckets::acl::canned_acl;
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
    /// The access key ID and the principal, or `None` for an anonymous request.
    signer: Option<(String, Role)>,
    grants: Vec<(BucketName, AccessLevel)>,
    /// The permission that takes the place of `grants`, if the sender lacks them.
    public: Option<PublicAccess>,
}

impl S3Caller {
    /// Returns the sender of a request, if it may run `operation` on `address`. `signer` is from a verified signature.
    pub(super) async fn authorize_request(
        shared: &Arc<S3Shared>,
        peer: &HttpPeer,
        signer: Option<(String, Role)>,
        headers: &HeaderMap,
        operation: &Operation,
        address: &S3Address,
        query: &Query,
    ) -> S3Result<Self> {
        let mut caller =
            Self { shared: shared.clone(), source: peer.identity().clone(), signer, grants: Vec::new(), public: None };
        if let Some((_, principal)) = &caller.signer {
            peer.set_authenticated(principal);
            // The holders of presigned links and forms must not keep out the owner of the key.
            let is_owner = headers.contains_key("authorization");
            peer.admit_connection((principal, is_owner)).map_err(quota_error)?;
            caller.grants = required_grants(operation, address, headers)?;
        }
        if let (AccessRule::ReadOrPublic, Some(bucket)) = (operation.access, &address.bucket)
            && !caller.may_read(bucket)
        {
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
        let Some((_, principal)) = &self.signer else { return Ok(()) };
        self.shared.backend.admit_request(principal).map_err(quota_error)
    }

    /// Checks that the access key and the grants or the public access are still valid. Transfers repeat this for every
    /// piece of data, so that a revocation also ends the transfers in progress.
    pub(super) async fn authorize(&self) -> S3Result<()> {
        if let Some((key_id, _)) = &self.signer {
            self.shared.backend.access_key(key_id).map_err(SignatureError::AccessKey)?;
        }
        if let Some(public) = &self.public {
            return public.renew(&self.shared).await;
        }
        self.check_grants()
    }

    fn check_grants(&self) -> S3Result<()> {
        let (_, principal) = self.signer.as_ref().ok_or_else(unsigned)?;
        self.grants.iter().try_for_each(|(bucket, level)| {
            let result = self.shared.backend.authorize(principal, Resource::bucket(bucket.as_str()), *level);
            result.map_err(|failure| refusal(S3ErrorCode::AccessDenied, failure))
        })
    }

    /// Fails unless the sender has `admin` on `bucket`, which it needs in order to do `action`.
    pub(super) fn require_admin(&self, bucket: &BucketName, action: &str) -> S3Result<()> {
        let (_, principal) = self.signer.as_ref().ok_or_else(unsigned)?;
        let result = self.shared.backend.authorize(principal, Resource::bucket(bucket.as_str()), AccessLevel::Admin);
        result.map_err(|failure| {
            let error = refusal(S3ErrorCode::AccessDenied, failure);
            S3Error { message: format!("cannot {action}: {}", error.message), ..error }
        })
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
        self.signer.is_none()
    }

    /// Returns the ID of the access key that signed the request.
    pub(super) fn key_id(&self) -> Option<&str> {
        self.signer.as_ref().map(|(key_id, _)| key_id.as_str())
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

    /// Returns whether the principal may read `bucket`, without counting a denial.
    pub(super) fn may_read(&self, bucket: &BucketName) -> bool {
        let Some((_, principal)) = &self.signer else { return false };
        self.shared.backend.may_read(principal, Resource::bucket(bucket.as_str()))
    }

    /// Starts an administrative action of this sender, for the audit log.
    pub(super) fn start_action(&self, name: &'static str, bucket: &str) -> PendingActions {
        let (_, principal) = self.signer.as_ref().expect("anonymous requests can only read");
        let actions = vec![Action::new(name, bucket)];
        PendingActions::start(self.shared.backend.clone(), principal, self.source.to_string(), actions)
    }

    /// Registers a download with the node's transfer budget.
    pub(super) fn start_download(&self) -> DownloadQuota {
        self.shared.transfers.start_download(self.identity())
    }

    /// Returns the identity toward whose quotas the request counts.
    pub(super) fn identity(&self) -> ClientIdentity {
        self.signer.as_ref().map_or(ClientIdentity::Anonymous, |(_, role)| ClientIdentity::Principal(role.clone()))
    }
}

/// Returns the grants that a signed request needs.
fn required_grants(
    operation: &Operation,
    address: &S3Address,
    headers: &HeaderMap,
) -> S3Result<Vec<(BucketName, AccessLevel)>> {
    let publishes = operation.name == "CreateBucket" && canned_acl(headers)? == Some(BucketAcl::PublicRead);
    let level = match operation.access {
        AccessRule::Read | AccessRule::ReadOrPublic | AccessRule::Filtered => AccessLevel::Read,
        AccessRule::Write if !publishes => AccessLevel::Write,
        AccessRule::Write | AccessRule::Admin => AccessLevel::Admin,
    };
    let mut grants: Vec<_> = address.bucket.iter().map(|bucket| (bucket.clone(), level)).collect();
    if operation.is_copy() {
        grants.push((CopySource::parse(headers)?.bucket, AccessLevel::Read));
    }
    Ok(grants)
}

/// Converts a denial into an error with `code`. If the node does not know the policy yet, the client can retry instead.
fn refusal(code: S3ErrorCode, failure: Failure) -> S3Error {
    let code = if failure.code == FailureCode::NotAllowed { code } else { S3ErrorCode::ServiceUnavailable };
    S3Error::with_message(code, failure.message)
}
