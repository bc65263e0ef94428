//! Credentials that can be reloaded while the process runs.
//!
//! A process can outlive its certificate, and the CA must be replaceable without downtime. New connections therefore
//! use the current credentials, and existing sessions subscribe to changes:
//!
//! ```text
//!   file change, SIGHUP -> load and validate -> same identity? -> swap -> verify existing sessions again
//!                                 |                   |
//!                                 +-------------------+--> on failure: keep the old credentials, report the error
//! ```

use std::sync::Arc;

use tokio::sync::watch;

use crate::credentials::Credentials;
use crate::identity::Identity;
use crate::revocation::RevocationSet;

/// A watch channel that holds the current credentials and signals each reload.
pub type CredentialsWatch = watch::Receiver<Arc<Credentials>>;

/// A process's TLS credentials, replaceable at runtime. Clones share the same credentials.
#[derive(Debug, Clone)]
pub struct ReloadableCredentials(Arc<watch::Sender<Arc<Credentials>>>);

/// The error returned when reloaded credentials have a different identity. The old credentials remain in use.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "cannot reload the certificate: it belongs to {found}, but this process runs as {current}; restore the files \
     of {current}, because a running process cannot change its identity"
)]
pub struct IdentityChanged {
    /// The identity of the running process.
    pub current: Identity,
    /// The identity in the new certificate.
    pub found: Identity,
}

impl ReloadableCredentials {
    /// Wraps the initial credentials.
    #[must_use]
    pub fn new(credentials: Credentials) -> Self {
        Self(Arc::new(watch::Sender::new(Arc::new(credentials))))
    }

    /// Returns the current credentials.
    #[must_use]
    pub fn current(&self) -> Arc<Credentials> {
        self.0.borrow().clone()
    }

    /// Returns a receiver that is notified whenever the credentials are reloaded.
    #[must_use]
    pub fn subscribe(&self) -> CredentialsWatch {
        self.0.subscribe()
    }

    /// Replaces the credentials and notifies subscribers. Certificates that were revoked stay revoked.
    ///
    /// # Errors
    /// Returns [`IdentityChanged`] if the new certificate has a different identity.
    pub fn reload(&self, credentials: Credentials) -> Result<(), IdentityChanged> {
        let current = self.current().identity().clone();
        if *credentials.identity() != current {
            return Err(IdentityChanged { current, found: credentials.identity().clone() });
        }
        self.0.send_modify(move |current| *current = Arc::new(credentials.with_revoked(current.revoked())));
        Ok(())
    }

    /// Rejects the certificates in `revoked` from now on, and notifies subscribers if that is a change.
    pub fn revoke(&self, revoked: &RevocationSet) {
        self.0.send_if_modified(|current| {
            let next = Arc::new(current.with_revoked(revoked));
            std::mem::replace(current, next).revoked() != current.revoked()
        });
    }
}
