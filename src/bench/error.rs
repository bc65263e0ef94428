//! Why a run could not be made, or not be trusted to have been one.

use quorate_client::ClientError;
use quorate_protocol::types::AddressError;

/// Why a run was not made. What was written to the cluster before it stays there.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of an error says what its fields are")]
pub enum LoadError {
    /// Settings that contradict each other or are out of bounds. Nothing was sent. Whose fault: the caller's.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// A key could not be loaded before the run, however often it was tried. Mend the cluster and begin again.
    #[error("key {key} could not be {verb} before the run: {source}")]
    Prepare {
        key: u64,
        /// `written` or `read`.
        verb: &'static str,
        source: Box<ClientError>,
    },
    /// Values are to be checked, and a key that is kept has one that no checked run wrote. Nothing was written.
    #[error("key {key} has a value that no run with --verify wrote; load the keys anew, without --keep")]
    ForeignValue { key: u64 },
    /// This machine could not do what the generator needs of it. Whose fault: the machine's.
    #[error("{what}: {source}")]
    Io { what: String, source: std::io::Error },
    /// One of the other processes of the generator failed, so the run is incomplete.
    #[error("client process {index} {what}{}", format_stderr(.stderr))]
    Process {
        /// Which, from 1; the first is 0.
        index: u16,
        what: String,
        stderr: String,
    },
}

/// What is wrong with settings: field, limit and way out. Nothing was sent. Whose fault: the caller's.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of an error says what its fields are")]
pub enum SettingsError {
    /// The table cannot have this name.
    #[error("table: {0}")]
    Table(#[from] AddressError),
    /// A field is out of its bounds, or does not go with another.
    #[error("{field}: {reason}")]
    Field { field: &'static str, reason: String },
}

impl SettingsError {
    pub(crate) fn field(field: &'static str, reason: impl Into<String>) -> Self {
        Self::Field { field, reason: reason.into() }
    }
}

impl LoadError {
    /// A key could not be written or read.
    pub(crate) fn prepare(key: u64, verb: &'static str, source: ClientError) -> Self {
        Self::Prepare { key, verb, source: Box::new(source) }
    }

    /// A worker's task was lost.
    pub(crate) fn panicked(source: tokio::task::JoinError) -> Self {
        Self::Io { what: "a worker of the generator ended".to_owned(), source: std::io::Error::other(source) }
    }
}

fn format_stderr(stderr: &str) -> String {
    match stderr.trim() {
        "" => "; it said nothing".to_owned(),
        text => format!("; it said: {text}"),
    }
}
