//! Errors of the baseline measurement.

use std::sync::atomic::{AtomicBool, Ordering};

use quorate_pki::{AuthorityError, CredentialsError, TlsError};
use quorate_protocol::types::AddressError;
use quorate_storage::{CommitError, OpenError};
use quorate_transport::{BindError, SessionError};

use crate::cluster::LocalClusterError;

/// An error while measuring the baseline cost of QUIC and RocksDB. Temporary files are removed.
#[derive(Debug, thiserror::Error)]
pub enum BaselineError {
    /// The caller canceled the measurement.
    #[error("the baseline measurement was canceled")]
    Stopped,
    /// The measurement plan is empty or has a parameter out of range.
    #[error("{0}")]
    Plan(String),
    /// The temporary directory for the store could not be created.
    #[error(transparent)]
    Directory(Box<LocalClusterError>),
    /// The certificates could not be issued.
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    /// The issued certificates could not be loaded as credentials.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The TLS configuration could not be built from the certificates.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A UDP socket could not be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The handshake between the echo client and server failed.
    #[error("the handshake of the QUIC echo benchmark failed: {0}")]
    Session(#[from] SessionError),
    /// The QUIC echo benchmark stalled or received an unexpected reply. This indicates a bug.
    #[error("the QUIC echo benchmark failed: {0}")]
    Echo(String),
    /// A generated item address is invalid. This indicates a bug.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The RocksDB store could not be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A write batch could not be committed.
    #[error(transparent)]
    Commit(#[from] CommitError),
    /// An item that was just written could not be read.
    #[error("a read of the storage benchmark failed: {0}")]
    Read(String),
    /// A tokio runtime could not be created.
    #[error("cannot create an async runtime: {0}")]
    Runtime(std::io::Error),
    /// A thread could not be started.
    #[error("cannot start a thread: {0}")]
    Thread(std::io::Error),
}

impl From<LocalClusterError> for BaselineError {
    fn from(error: LocalClusterError) -> Self {
        Self::Directory(Box::new(error))
    }
}

pub(super) fn check_not_stopped(stop: &AtomicBool) -> Result<(), BaselineError> {
    if stop.load(Ordering::Relaxed) { Err(BaselineError::Stopped) } else { Ok(()) }
}
