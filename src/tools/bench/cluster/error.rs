//! Errors of a local benchmark cluster.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_config::ConfigError;
use quorate_pki::{AuthorityError, CredentialsError};
use quorate_protocol::ring::{LayoutError, RosterError};
use quorate_protocol::types::AddressError;

/// An error while starting or controlling a local benchmark cluster. A failed start stops all of its processes.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages explain the fields")]
pub enum LocalClusterError {
    /// A server or a thread has misbehaved, which indicates a bug.
    #[error("{0}")]
    Internal(String),
    /// No block of consecutive ports is free.
    #[error(
        "cannot find 100 consecutive free ports between 20000 and 32000 on 127.0.0.1; stop the processes that use \
         them (see `ss -lun`)"
    )]
    NoFreePorts,
    /// An I/O operation on a file or directory failed.
    #[error("cannot access {}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    /// The operating system failed to provide random bytes.
    #[error("cannot get random bytes from the operating system: {0}")]
    Entropy(getrandom::Error),
    /// The certificates could not be issued.
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    /// The issued certificates could not be loaded as credentials.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The client profile could not be written.
    #[error(transparent)]
    Profile(#[from] ConfigError),
    /// The list of cluster members is invalid.
    #[error(transparent)]
    Roster(#[from] RosterError),
    /// The partitions could not be assigned to the nodes.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// The table name or key of the write that probes the cluster's readiness is invalid. This indicates a bug.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The server executable could not be started.
    #[error("cannot start {}: {source}", program.display())]
    Start { program: PathBuf, source: io::Error },
    /// A server process exited unexpectedly.
    #[error("node {node} exited unexpectedly ({status}); log: {log}")]
    Exited { node: String, status: String, log: String },
    /// The cluster was not ready within the startup timeout.
    #[error("the local cluster was not ready within {} s: {last}; {log}", within.as_secs())]
    NotServing { within: Duration, last: String, log: String },
    /// The cluster has no node with the given name.
    #[error("there is no node {node:?} in the local cluster; its nodes are {known}")]
    UnknownNode { node: String, known: String },
    /// The node's current state does not allow the requested action.
    #[error("cannot {action} {node}: {state}")]
    InvalidState { node: String, action: &'static str, state: &'static str },
    /// A signal could not be sent to a server process.
    #[error("cannot send a signal to node {node}: {source}")]
    Signal { node: String, source: io::Error },
}

impl LocalClusterError {
    pub(super) fn file(path: impl AsRef<Path>, source: io::Error) -> Self {
        Self::File { path: path.as_ref().to_owned(), source }
    }
}
