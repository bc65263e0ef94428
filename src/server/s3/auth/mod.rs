//! Authentication and authorization of S3 requests.
//!
//! Grants are checked before anything is read, so a denial does not reveal whether a bucket, object or upload exists.

mod aws_chunked;
mod form;
mod presigned_v2;
mod signature;

use std::sync::Arc;

use quorate_http::{ClientIdentity, HttpPeer};
use quorate_model::objects::BucketName;
use quorate_pki::Role;
use quorate_protocol::access::{AccessLevel, AccessSecret, Resource};
use quorate_protocol::wire::{Failure, FailureCode};
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error};

pub(super) use self::aws_chunked::decoder_bytes_max;
pub(super) use self::form::verify_form;
pub(super) use self::signature::{SignatureVerifier, VerifiedRequest, copy_query_headers, join_repeated_headers};
use super::address::S3Address;
use super::objects::{COPY_SOURCE, CopySource};
use super::operations::{AccessRule, Operation};
use crate::audit::{Action, AuditOutcome, PendingActions};
use crate::limits::transfers::DownloadQuota;
use crate::state::NodeShared;

/// Returns the error for an anonymous request that needs a signature.
pub(super) fn unsigned() -> S3Error {
    s3_error!(AccessDenied, "the request must be signed; create an access key with `quorate access key add`")
}

/// The sender of an S3 request with a valid signature, and the grants that the request needs.
#[derive(Debug, Clone)]
pub(super) struct S3Caller {
    shared: Arc<NodeShared>,
    source: ClientIdentity,
    key_id: String,
    principal: Role,
    grants: Vec<(BucketName, AccessLevel)>,
}

impl S3Caller {
    /// Returns the sender of a request, if it may run `operation` on `address`.
    pub(super) fn authorize_request(
        shared: &Arc<NodeShared>,
        peer: &HttpPeer,
        request: &VerifiedRequest,
        operation: &Operation,
        address: &S3Address,
    ) -> S3Result<Self> {
        let key_id = request.key_id.clone().ok_or_else(unsigned)?;
        let (principal, _) = find_key(shared, &key_id)?;
        peer.set_authenticated();
        let level = match operation.access {
            AccessRule::Read | AccessRule::Filtered => AccessLevel::Read,
            AccessRule::Write => AccessLevel::Write,
        };
        let mut grants: Vec<_> = address.bucket.iter().map(|bucket| (bucket.clone(), level)).collect();
        if request.headers.contains_key(COPY_SOURCE) {
            grants.push((CopySource::parse(&request.headers)?.bucket, AccessLevel::Read));
        }
        let caller = Self { shared: shared.clone(), source: peer.identity().clone(), key_id, principal, grants };
        caller.authorize().inspect_err(|_| {
            let action = match operation.name {
                "CreateBucket" => "bucket.create",
                "DeleteBucket" => "bucket.delete",
                _ => return,
            };
            let bucket = address.bucket.as_ref().map_or("", BucketName::as_str);
            caller.start_action(action, bucket).finish(AuditOutcome::Denied, None);
        })?;
        Ok(caller)
    }

    /// Checks the access key and the grants against the current policy. Transfers repeat this for every piece of data,
    /// so that a revocation also ends the transfers in progress.
    pub(super) fn authorize(&self) -> S3Result<()> {
        find_key(&self.shared, &self.key_id)?;
        self.grants.iter().try_for_each(|(bucket, level)| {
            let result = self.shared.access.authorize(&self.principal, Resource::bucket(bucket.as_str()), *level);
            result.map_err(|failure| refusal(S3ErrorCode::AccessDenied, failure))
        })
    }

    /// Returns whether the principal may read `bucket`, without counting a denial.
    pub(super) fn may_read(&self, bucket: &BucketName) -> bool {
        self.shared.access.allows(&self.principal, Resource::bucket(bucket.as_str()), AccessLevel::Read)
    }

    /// Starts an administrative action of this sender, for the audit log.
    pub(super) fn start_action(&self, name: &'static str, bucket: &str) -> PendingActions {
        PendingActions::start(&self.shared, &self.principal, self.source.to_string(), vec![Action::new(name, bucket)])
    }

    /// Registers a download with the node's transfer budget.
    pub(super) fn start_download(&self) -> DownloadQuota {
        self.shared.transfers.start_download(self.identity())
    }

    /// Returns the identity toward whose quotas the request counts.
    pub(super) fn identity(&self) -> ClientIdentity {
        ClientIdentity::Principal(self.principal.clone())
    }
}

/// Returns the principal and the secret of an access key.
fn find_key(shared: &NodeShared, key_id: &str) -> S3Result<(Role, AccessSecret)> {
    shared.access.access_key(key_id).map_err(|failure| refusal(S3ErrorCode::InvalidAccessKeyId, failure))
}

/// Converts a denial into an error with `code`. If the node does not know the policy yet, the client can retry instead.
fn refusal(code: S3ErrorCode, failure: Failure) -> S3Error {
    let code = if failure.code == FailureCode::NotAllowed { code } else { S3ErrorCode::ServiceUnavailable };
    S3Error::with_message(code, failure.message)
}
