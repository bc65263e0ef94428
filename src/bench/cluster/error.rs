//! Why there is no local cluster, or why it did not do as it was told.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_config::ConfigError;
use quorate_pki::{AuthorityError, CredentialsError};
use quorate_protocol::ring::{LayoutError, RosterError};
use quorate_protocol::types::AddressError;

/// Why there is no local cluster, or why something could not be done to it. What was started is ended.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of an error says what its fields are")]
pub enum LocalClusterError {
    /// Options out of their bounds. Whose fault: the caller's.
    #[error("{0}")]
    Options(String),
    /// All blocks of ports are taken.
    #[error("no hundred ports in a row are free among 20000 to 32000 of 127.0.0.1; end what uses them (`ss -lun`)")]
    NoFreePorts,
    /// A file or directory.
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    /// The system gives no random bytes.
    #[error("no entropy for names and keys: {0}")]
    Entropy(String),
    /// Certificates cannot be made.
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    /// The certificates, once made.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The profile cannot be written.
    #[error(transparent)]
    Profile(#[from] ConfigError),
    /// The nodes make no roster.
    #[error(transparent)]
    Roster(#[from] RosterError),
    /// The roster makes no layout.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// The first item's address: a mistake of ours.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The program cannot be run.
    #[error("{} cannot be started: {source}", program.display())]
    Start { program: PathBuf, source: io::Error },
    /// A node has ended by itself.
    #[error("{node} has ended by itself ({how}); it said: {log}")]
    Exited { node: String, how: String, log: String },
    /// The nodes did not become a cluster in time.
    #[error("the local cluster did not serve within {} s: {last}; {log}", within.as_secs())]
    NotServing { within: Duration, last: String, log: String },
    /// A node that there is not.
    #[error("there is no node {node:?} in the local cluster; its nodes are {known}")]
    UnknownNode { node: String, known: String },
    /// Something that its state does not allow. Whose fault: the caller's.
    #[error("{node} cannot be {what}: {state}")]
    InvalidState { node: String, what: &'static str, state: &'static str },
    /// A signal that did not go out.
    #[error("{node} cannot be signalled: {source}")]
    Signal { node: String, source: io::Error },
}

impl LocalClusterError {
    pub(super) fn file(path: impl AsRef<Path>, source: io::Error) -> Self {
        Self::File { path: path.as_ref().to_owned(), source }
    }
}
