//! Errors that prevent or abort a benchmark run.

use std::fmt;

use hyper::StatusCode;
use quorate_client::ClientError;
use quorate_protocol::types::AddressError;

/// An error that prevented or aborted a benchmark run. Data that was already written stays in the cluster.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages explain the fields")]
pub enum LoadError {
    /// The benchmark settings are inconsistent or out of range. No request was sent.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// A key could not be loaded before the run, despite retries. Fix the cluster and start the run again.
    #[error("key {key} could not be {verb} while preparing the benchmark: {source}")]
    Prepare {
        key: u64,
        /// The verb that describes the failed key access in the error message: `written` or `read`.
        verb: &'static str,
        source: StoreError,
    },
    /// The table or bucket could not be created or inspected. No key was written.
    #[error("cannot create or inspect {table}: {source}")]
    Table { table: String, source: StoreError },
    /// Verification is on, but an existing key has a value that was not written with `--verify`. Nothing was written.
    #[error("cannot verify key {key}: its value was not written with --verify; omit --keep to reload the keys")]
    ForeignValue { key: u64 },
    /// A local resource of the load generator failed, such as a pipe, timer or task.
    #[error("I/O error in the load generator: {description}: {source}")]
    Io { description: String, source: std::io::Error },
    /// A worker process of the load generator failed, so the run is incomplete.
    #[error("the benchmark was aborted because client process {index} {description}{}", format_stderr(.stderr))]
    Process {
        /// Index of the worker process, starting at 1. The parent process has index 0.
        index: u16,
        description: String,
        stderr: String,
    },
}

/// An invalid benchmark setting. The message names the field, its limit and the remedy. No request was sent.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages explain the fields")]
pub enum SettingsError {
    /// The table name is invalid.
    #[error("table: {0}")]
    Table(#[from] AddressError),
    /// A setting is out of range or conflicts with another setting.
    #[error("{field}: {reason}")]
    Field { field: &'static str, reason: String },
}

/// The longest error code of a server that a report keeps.
const CODE_CHARS_MAX: usize = 60;
/// The longest error message of a server that is displayed.
const MESSAGE_CHARS_MAX: usize = 400;

/// The failure of one request. A failed write may still take effect.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages explain the fields")]
pub enum StoreError {
    /// A request of the Rust client failed.
    #[error(transparent)]
    Native(Box<ClientError>),
    /// The condition of a write to a `.cas` table did not hold.
    #[error("the condition of the write failed")]
    ConditionFailed,
    /// The server returned an error.
    #[error("{code}: {message}")]
    Refused { code: String, message: String },
    /// No connection to an endpoint worked.
    #[error("cannot reach {0}")]
    Unreachable(String),
    /// The request timed out.
    #[error("no response from {0} within the timeout")]
    NoResponse(String),
    /// The response is not one of this API.
    #[error("invalid response: {0}")]
    Malformed(String),
}

impl From<ClientError> for StoreError {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::ConditionFailed(_) => Self::ConditionFailed,
            error => Self::Native(Box::new(error)),
        }
    }
}

impl StoreError {
    /// Creates the error for a response with the given status, and the code and message in its body.
    pub(crate) fn refused(status: StatusCode, code: Option<&str>, message: Option<&str>) -> Self {
        let cut = |text: &str, max| text.chars().filter(|char| !char.is_control()).take(max).collect();
        Self::Refused {
            code: code.map_or_else(|| format!("http_{}", status.as_u16()), |code| cut(code, CODE_CHARS_MAX)),
            message: cut(message.unwrap_or("check that the endpoint serves this API"), MESSAGE_CHARS_MAX),
        }
    }

    pub(crate) fn malformed(reason: impl fmt::Display) -> Self {
        Self::Malformed(reason.to_string())
    }

    /// Returns the name under which reports count the error.
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Native(error) => client_error_name(error),
            Self::ConditionFailed => "condition_failed",
            Self::Refused { code, .. } => code,
            Self::Unreachable(_) => "unreachable",
            Self::NoResponse(_) => "no_response",
            Self::Malformed(_) => "malformed",
        }
    }
}

fn client_error_name(error: &ClientError) -> &'static str {
    match error {
        ClientError::Rejected { failure, .. } | ClientError::Local(failure) => failure.code.as_str(),
        ClientError::ConditionFailed(_) => "condition_failed",
        ClientError::OutcomeUnknown { .. } | ClientError::Unconfirmed { .. } => "outcome_unknown",
        ClientError::TableKind(_) => "bad_input",
        ClientError::NoResponse { .. } => "no_response",
        ClientError::Corrupt { .. } => "corrupt",
        ClientError::Malformed { .. } => "malformed",
        ClientError::TooLarge { .. } => "too_large",
        ClientError::Tls(_)
        | ClientError::Bind(_)
        | ClientError::NoNodes
        | ClientError::Unreachable { .. }
        | ClientError::Session { .. }
        | ClientError::Layout { .. }
        | ClientError::Metadata { .. }
        | ClientError::Out(_)
        | ClientError::NoSuchNode(_) => "unreachable",
        ClientError::Cursor(_) => "cursor",
        ClientError::Record(_) | ClientError::Cell(_) => "model",
        ClientError::Expiry(_) => "expiry",
    }
}

impl SettingsError {
    pub(crate) fn field(field: &'static str, reason: impl Into<String>) -> Self {
        Self::Field { field, reason: reason.into() }
    }
}

impl LoadError {
    /// Creates the error for a key that could not be written or read before the run.
    pub(crate) fn prepare(key: u64, verb: &'static str, source: StoreError) -> Self {
        Self::Prepare { key, verb, source }
    }

    /// Creates the error for a worker task that panicked or was canceled.
    pub(crate) fn panicked(source: tokio::task::JoinError) -> Self {
        Self::Io {
            description: "a task of the load generator failed".to_owned(),
            source: std::io::Error::other(source),
        }
    }
}

fn format_stderr(stderr: &str) -> String {
    match stderr.trim() {
        "" => "; stderr was empty".to_owned(),
        text => format!("; stderr: {text}"),
    }
}
