//! Errors that prevent or abort a benchmark run.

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
        source: Box<ClientError>,
    },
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

impl SettingsError {
    pub(crate) fn field(field: &'static str, reason: impl Into<String>) -> Self {
        Self::Field { field, reason: reason.into() }
    }
}

impl LoadError {
    /// Creates the error for a key that could not be written or read before the run.
    pub(crate) fn prepare(key: u64, verb: &'static str, source: ClientError) -> Self {
        Self::Prepare { key, verb, source: Box::new(source) }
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
