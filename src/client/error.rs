//! What a client is told when a request did not succeed.

use std::net::SocketAddr;
use std::time::Duration;

use quorate_model::records::RecordError;
use quorate_model::row::CellError;
use quorate_pki::TlsError;
use quorate_protocol::ring::{LayoutError, MetadataError};
use quorate_protocol::types::limits::VALUE_BYTES_MAX;
use quorate_protocol::types::{ExpiryError, WriteId};
use quorate_protocol::version::Dot;
use quorate_protocol::wire::{CursorError, Failure, FailureCode, WireError};
use quorate_transport::{BindError, SessionError};

/// Why a request did not succeed. The client has already retried what may be retried.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of an error says what its fields are")]
pub enum ClientError {
    /// No TLS can be made of the credentials. Nothing was sent. Whose fault: the caller's.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// No UDP port to send from. Nothing was sent. Whose fault: this machine's.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// [`ClientOptions::nodes`](crate::ClientOptions::nodes) is empty. Nothing was sent. Whose fault: the caller's.
    #[error("there is no node to connect to; name the control address of at least one")]
    NoNodes,
    /// None of the given nodes told the view of its cluster. Nothing changed; retry when one of them runs.
    #[error("no node answers: {}", format_attempts(.tried))]
    Unreachable { tried: Vec<(SocketAddr, String)> },
    /// One node could not be reached, or not be believed. Nothing was sent.
    #[error("cannot reach {address}: {source}")]
    Session { address: SocketAddr, source: SessionError },
    /// The view does not bear out the layout that it names. Whose fault: the node's; its program may be newer.
    #[error("the node at {address} has a layout that this program cannot follow: {source}")]
    Layout { address: SocketAddr, source: LayoutError },
    /// What the node says of the cluster cannot be followed. Whose fault: the node's; its program may be newer.
    #[error("the node at {address} has a charter that this program cannot follow: {source}")]
    Metadata { address: SocketAddr, source: MetadataError },
    /// A node refused the request, or did not get as far as was asked. For a write, `failure.stored` says which copies
    /// exist all the same; a retry with the same write id drives the same write on.
    #[error("{node}: {failure}")]
    Rejected { node: String, failure: Failure },
    /// No answer in time, whoever was asked. A write may have happened: retry with the same write id.
    #[error(
        "no answer to {what} within {} ms, in {attempts} attempts: {last}{}",
        timeout.as_millis(),
        retry_advice(*write_id)
    )]
    NoResponse {
        what: &'static str,
        timeout: Duration,
        /// How often it was sent.
        attempts: u32,
        last: String,
        write_id: Option<WriteId>,
    },
    /// What came is not what was once written: damaged on the way or on a disk. Every owner that could be asked was.
    #[error("{node} answered a damaged version ({dot}): its checksum does not match; other owners gave none better")]
    Corrupt { node: String, dot: Dot },
    /// The answer makes no sense. Whose fault: the node's; its program may be another version.
    #[error("{node} sent an answer that cannot be understood: {source}")]
    Malformed { node: String, source: WireError },
    /// The cursor of another range. Nothing was sent. Whose fault: the caller's.
    #[error(transparent)]
    Cursor(#[from] CursorError),
    /// A record cannot be read or updated.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// Something cannot be a cell's. Nothing was sent. Whose fault: the caller's.
    #[error(transparent)]
    Cell(#[from] CellError),
    /// A value cannot live for so long, or so short. Nothing was sent. Whose fault: the caller's.
    #[error(transparent)]
    Expiry(#[from] ExpiryError),
    /// The request is larger than any node takes. Nothing was sent. Whose fault: the caller's.
    #[error(
        "the request has {found} bytes of value and context; the limit is {limit}, and a value may have at most \
         {VALUE_BYTES_MAX}; split it over several sort keys"
    )]
    TooLarge { found: usize, limit: usize },
    /// The roster has no such node. Nothing was sent. Whose fault: the caller's.
    #[error("{0} is no member of the cluster")]
    NoSuchNode(String),
}

impl ClientError {
    /// The code of a node's refusal.
    #[must_use]
    pub const fn code(&self) -> Option<FailureCode> {
        match self {
            Self::Rejected { failure, .. } => Some(failure.code),
            _ => None,
        }
    }

    /// Whether fewer replicas answered than were asked for: the cluster could be reached, but not enough of it.
    #[must_use]
    pub const fn is_quorum_not_met(&self) -> bool {
        matches!(self.code(), Some(FailureCode::QuorumNotMet | FailureCode::TimedOut))
    }
}

fn format_attempts(tried: &[(SocketAddr, String)]) -> String {
    let lines: Vec<String> = tried.iter().map(|(address, reason)| format!("{address}: {reason}")).collect();
    lines.join("; ")
}

fn retry_advice(write_id: Option<WriteId>) -> String {
    write_id.map_or_else(String::new, |id| format!("; the write may still surface; retry it with write id {id}"))
}
