//! Why no floor was measured.

use std::sync::atomic::{AtomicBool, Ordering};

use quorate_pki::{AuthorityError, CredentialsError, TlsError};
use quorate_protocol::types::AddressError;
use quorate_storage::{CommitError, OpenError};
use quorate_transport::{BindError, SessionError};

use crate::cluster::LocalClusterError;

/// Why no floor was measured. Nothing is left behind.
#[derive(Debug, thiserror::Error)]
pub enum BaselineError {
    /// Somebody did not want to wait for the end.
    #[error("stopped before the end")]
    Stopped,
    /// A plan that measures nothing. Whose fault: the caller's.
    #[error("{0}")]
    Plan(String),
    /// The store's directory.
    #[error(transparent)]
    Directory(Box<LocalClusterError>),
    /// Certificates cannot be made.
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    /// The certificates, once made.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The certificates make no TLS configuration.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// No UDP port can be opened.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The two ends of the echo did not greet each other.
    #[error("the echo has no session: {0}")]
    Session(#[from] SessionError),
    /// The echo stood still, or answered something else. Should not be: report it.
    #[error("the echo failed: {0}")]
    Echo(String),
    /// An address of the measured items. A mistake of ours.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The store does not open.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The store does not take a batch.
    #[error(transparent)]
    Commit(#[from] CommitError),
    /// The store does not find what was just written.
    #[error("the store failed: {0}")]
    Read(String),
    /// A thread or a runtime.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
}

impl From<LocalClusterError> for BaselineError {
    fn from(error: LocalClusterError) -> Self {
        Self::Directory(Box::new(error))
    }
}

pub(super) fn check_not_stopped(stop: &AtomicBool) -> Result<(), BaselineError> {
    if stop.load(Ordering::Relaxed) { Err(BaselineError::Stopped) } else { Ok(()) }
}
