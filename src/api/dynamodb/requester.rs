//! The grants of the principal that signed a request, and the audit entry of a request that changes a table.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use quorate_dynamodb::tables::TableName;
use quorate_dynamodb::{
    Error, ErrorKind, Invocation, Operation, Requester, ResponseQuota, StorageQuota, StorageQuotas,
};
use quorate_frontend::access::{Access, S3Actions, Signer};
use quorate_frontend::audit::{Action, AuditOutcome, PendingActions};
use quorate_frontend::request_record::ResourceAccess;
use quorate_frontend::{Backend, ClientIdentity, QuotaMeters, StorageMeter, request_record};
use quorate_protocol::access::{AccessLevel, Overhead, Resource};

use crate::error::from_failure;

/// The sender of a request whose signature is verified.
pub(crate) struct SignedRequester<'a> {
    pub(crate) backend: &'a Arc<dyn Backend>,
    pub(crate) signer: &'a Signer,
    pub(crate) source: &'a ClientIdentity,
    pub(crate) operation: Operation,
    /// The `Host` of the request.
    pub(crate) endpoint: &'a str,
    pub(crate) response_quota: Arc<dyn ResponseQuota>,
    pub(crate) invocation: Option<Invocation>,
    /// The audit entry. It starts with the authorization, which is the first step that knows the table.
    pub(crate) action: OnceLock<PendingActions>,
    /// Whether the authorization failed. The error may not show that, because a node without a majority returns a
    /// retryable error instead.
    pub(crate) is_denied: AtomicBool,
}

impl SignedRequester<'_> {
    /// Records the outcome of an administrative request. If the requester is dropped instead, the outcome is unknown.
    pub(crate) fn finish(self, error: Option<&Error>) {
        let Some(action) = self.action.into_inner() else { return };
        match error.map(|error| error.kind) {
            None => action.finish(AuditOutcome::Ok, None),
            Some(kind) if kind == ErrorKind::AccessDenied || self.is_denied.into_inner() => {
                action.finish(AuditOutcome::Denied, None);
            }
            Some(kind @ ErrorKind::InternalServerError) => action.finish(AuditOutcome::Unknown, Some(kind.name())),
            Some(kind) => action.finish(AuditOutcome::Failed, Some(kind.name())),
        }
    }

    fn start_action(&self, table: &TableName) -> PendingActions {
        let action = match self.operation {
            Operation::CreateTable => Action::new("dynamodb.create", table.as_str()),
            Operation::DeleteTable => Action::new("dynamodb.delete", table.as_str()),
            operation => Action::new("dynamodb.change", format!("{} {}", table.as_str(), operation.name())),
        };
        PendingActions::start(self.backend.clone(), self.signer.principal(), self.source.to_string(), vec![action])
    }
}

impl Requester for SignedRequester<'_> {
    fn authorize(&self, table: &TableName, level: AccessLevel) -> Result<(), Error> {
        if level == AccessLevel::Admin {
            self.action.get_or_init(|| self.start_action(table));
        }
        let result = self.signer.authorize(&**self.backend, Access::new(Resource::DynamoDb(table.as_str()), level));
        request_record::update(|record| record.add_resource(table.as_str().as_bytes(), ResourceAccess::of(&result)));
        result.inspect_err(|_| self.is_denied.store(true, Ordering::Relaxed)).map_err(from_failure)
    }

    fn may_read(&self, table: &TableName) -> bool {
        self.signer.may_read(&**self.backend, Resource::DynamoDb(table.as_str()), S3Actions::NONE)
    }

    fn may_read_all(&self) -> bool {
        self.signer.may_read(&**self.backend, Resource::ALL_DYNAMODB, S3Actions::NONE)
    }

    fn endpoint(&self) -> &str {
        self.endpoint
    }

    fn principal(&self) -> String {
        self.signer.principal().to_string()
    }

    fn response_quota(&self) -> Option<Arc<dyn ResponseQuota>> {
        Some(self.response_quota.clone())
    }

    fn invocation(&self) -> Option<Invocation> {
        self.invocation
    }

    fn storage_quota(&self, table: &TableName) -> Option<Arc<dyn StorageQuota>> {
        Some(Arc::new(MeteredQuota(self.backend.dynamodb_meter(table.as_str())?)))
    }
}

/// The storage quota of a table, as this node's meter enforces it.
struct MeteredQuota(Arc<StorageMeter>);

impl StorageQuota for MeteredQuota {
    fn admit(&self, bytes: u64) -> Result<(), Error> {
        self.0.admit(bytes).map_err(from_failure)
    }

    fn require_room(&self) -> Result<(), Error> {
        self.0.require_room(0).map_err(from_failure)
    }

    fn add_overhead(&self, kind: Overhead, bytes: u64) {
        self.0.add_overhead(kind, bytes);
    }

    fn admit_index(&self) -> Result<(), Error> {
        let bytes = self.0.usage_with_pending();
        self.0.admit(0).and_then(|()| self.0.require_room(bytes)).map_err(from_failure)?;
        self.0.add_overhead(Overhead::Garbage, bytes);
        Ok(())
    }

    fn add_deleted_table(&self) {
        self.0.add_overhead(Overhead::Garbage, self.0.usage_with_pending());
    }
}

/// The meters of a node. The reference is weak, because the node keeps the `Database` that has it.
#[derive(Debug)]
pub(crate) struct NodeQuotas(pub(crate) Weak<dyn QuotaMeters>);

impl StorageQuotas for NodeQuotas {
    fn get(&self, table: &TableName) -> Option<Arc<dyn StorageQuota>> {
        Some(Arc::new(MeteredQuota(self.0.upgrade()?.dynamodb_meter(table.as_str())?)))
    }
}
