//! The error type of the client.

use std::time::Duration;

use quorate_model::records::RecordError;
use quorate_model::registers::WriteError;
use quorate_model::row::CellError;
use quorate_model::scan::ScanError;
use quorate_pki::TlsError;
use quorate_protocol::ring::{LayoutError, MetadataError};
use quorate_protocol::types::limits::VALUE_BYTES_MAX;
use quorate_protocol::types::{ExpiryError, HostPort, TableKindError, WriteId, excerpt, plural};
use quorate_protocol::version::Dot;
use quorate_protocol::wire::{CursorError, Failure, FailureCode, Kind, WireError};
use quorate_transport::{BindError, CallError, SessionError};

use crate::ConditionFailure;
use crate::admin::request_name;

/// An error from a client request. The client has already retried any retryable failure.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum ClientError {
    /// The credentials cannot be used for TLS. Nothing was sent.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The client could not bind a local UDP socket. Nothing was sent.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// [`ClientOptions::nodes`](crate::ClientOptions::nodes) is empty. Nothing was sent.
    #[error("no nodes to connect to; specify the control address of at least one node")]
    NoNodes,
    /// None of the seed nodes returned the cluster's member list. Nothing changed; retry when one of the nodes is
    /// running.
    #[error("cannot connect to any node: {}", format_attempts(.tried))]
    Unreachable { tried: Vec<(HostPort, String)> },
    /// A node could not be reached or authenticated. Nothing was sent.
    #[error("cannot reach {address}: {source}")]
    Session { address: HostPort, source: SessionError },
    /// A node's partition layout does not match the cluster description that it sent. The node may be running a newer
    /// version.
    #[error("the node at {address} has an invalid or unsupported partition layout: {source}")]
    Layout { address: HostPort, source: LayoutError },
    /// A node's cluster metadata cannot be decoded. The node may be running a newer version.
    #[error("the node at {address} has invalid or unsupported cluster metadata: {source}")]
    Metadata { address: HostPort, source: MetadataError },
    /// A node rejected the request or could not complete it.
    ///
    /// For a write, `failure.stored` lists the copies that were stored anyway. A retry with the same write ID continues
    /// the same write.
    #[error("{node}: {failure}")]
    Rejected { node: String, failure: Failure },
    /// No node responded before the timeout. A write may have been applied; retry it with the same write ID.
    #[error(
        "no response to {what} within {} ms after {}: {last}{}",
        timeout.as_millis(),
        plural(.attempts, "attempt"),
        retry_advice(*write_id)
    )]
    NoResponse {
        what: &'static str,
        timeout: Duration,
        /// The number of times that the request was sent.
        attempts: u32,
        last: String,
        write_id: Option<WriteId>,
    },
    /// A node was sent an administrative change and has not answered. The change may have been applied or may still be.
    /// `check` says how to find out.
    #[error("the outcome of {what} is unknown, because {address} has not answered ({cause}); {check}")]
    Unconfirmed { what: &'static str, address: HostPort, cause: String, check: &'static str },
    /// A write to a `.cas` table was not applied because of the item's state.
    #[error(transparent)]
    ConditionFailed(Box<ConditionFailure>),
    /// A write to a `.cas` table may have been applied or may still be. After any other error, the call has
    /// had no effect, although an earlier call with the same write ID may have.
    ///
    /// Repeat the write with this ID, or pass the ID to [`Client::resolve`](crate::Client::resolve).
    #[error("the outcome of write {write_id} is unknown: {cause}{}", resolve_advice(cause))]
    OutcomeUnknown { write_id: WriteId, cause: Box<Self> },
    /// The request needs the other kind of table. Nothing was sent.
    #[error(transparent)]
    TableKind(#[from] TableKindError),
    /// The client itself gave up on the request.
    #[error(transparent)]
    Local(Failure),
    /// A value was corrupted in transit or on disk, and no reachable owner returned an intact copy.
    #[error("{node} returned a corrupt version ({dot}): checksum mismatch; no other owner returned an intact copy")]
    Corrupt { node: String, dot: Dot },
    /// A node's response cannot be decoded. The node may be running a different version.
    #[error("{node} sent a malformed response: {source}")]
    Malformed { node: String, source: WireError },
    /// The pagination cursor belongs to a different range or table. Nothing was sent.
    #[error(transparent)]
    Cursor(#[from] CursorError),
    /// An item cannot be decoded or updated as a map of named attributes.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// An argument of an operation on a wide-column row is invalid. Nothing was sent.
    #[error(transparent)]
    Cell(#[from] CellError),
    /// The TTL or expiry time is out of range. Nothing was sent.
    #[error(transparent)]
    Expiry(#[from] ExpiryError),
    /// The request exceeds the maximum frame size. Nothing was sent.
    #[error(
        "request too large: {found} bytes including value and context; the limit is {limit} bytes per request and \
         {VALUE_BYTES_MAX} per value; split the value across several sort keys"
    )]
    TooLarge { found: usize, limit: usize },
    /// A member that is out was not waited for. Nothing was sent.
    #[error("it is out, and {0}")]
    Out(String),
    /// No cluster member has the given name or ID. Nothing was sent.
    #[error("{} is not a member of the cluster", excerpt(.0.escape_debug()))]
    NoSuchNode(String),
}

impl ClientError {
    /// Converts the error of a request that was sent once, to `node`.
    pub(crate) fn of_call(kind: Kind, node: String, timeout: Duration, error: CallError) -> Self {
        match error {
            CallError::Rejected(failure) => Self::Rejected { node, failure },
            CallError::Malformed(source) => Self::Malformed { node, source },
            error => {
                let last = format!("{node}: {error}");
                Self::NoResponse { what: request_name(kind), timeout, attempts: 1, last, write_id: None }
            }
        }
    }

    /// Returns the failure code if a node rejected the request.
    #[must_use]
    pub const fn code(&self) -> Option<FailureCode> {
        match self {
            Self::Rejected { failure, .. } | Self::Local(failure) => Some(failure.code),
            Self::OutcomeUnknown { .. } | Self::Unconfirmed { .. } => Some(FailureCode::OutcomeUnknown),
            _ => None,
        }
    }

    /// Returns whether the request was denied because the client lacks a grant or an administrator certificate.
    pub const fn is_access_denied(&self) -> bool {
        matches!(self.code(), Some(FailureCode::NotAllowed))
    }

    /// Returns whether a coordinator was reached but too few replicas responded in time to meet the quorum.
    #[must_use]
    pub const fn is_quorum_not_met(&self) -> bool {
        matches!(self.code(), Some(FailureCode::QuorumNotMet | FailureCode::TimedOut))
    }
}

impl From<WriteError<Self>> for ClientError {
    fn from(error: WriteError<Self>) -> Self {
        match error {
            WriteError::NotApplied(error) => error,
            WriteError::OutcomeUnknown { write_id, cause, .. } => {
                Self::OutcomeUnknown { write_id, cause: Box::new(cause) }
            }
        }
    }
}

impl From<ScanError> for ClientError {
    fn from(error: ScanError) -> Self {
        match error {
            ScanError::CursorOfOtherTable(_) | ScanError::CursorOutside => Self::Cursor(CursorError::Outside),
            ScanError::TableKind(error) => error.into(),
            ScanError::Cell(error) => error.into(),
            error => Self::Local(error.into()),
        }
    }
}

fn format_attempts(tried: &[(HostPort, String)]) -> String {
    let lines: Vec<String> = tried.iter().map(|(address, reason)| format!("{address}: {reason}")).collect();
    lines.join("; ")
}

fn retry_advice(write_id: Option<WriteId>) -> String {
    write_id.map_or_else(String::new, |id| format!("; the write may still be applied; retry it with write ID {id}"))
}

/// Returns the remedy for an unknown outcome, unless a node has reported that it cannot determine the outcome either.
fn resolve_advice(cause: &ClientError) -> &'static str {
    if cause.code() == Some(FailureCode::OutcomeUnknown) {
        ""
    } else {
        "; repeat the write with that ID, or resolve it"
    }
}
