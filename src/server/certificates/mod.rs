//! The certificates of the node, of its listeners and of its clients.

use std::sync::Arc;

use quorate_frontend::{CertificateStatus, ClientCertificates};
use quorate_pki::ReloadableCredentials;
use tokio::sync::watch;

use self::reload::CertReloadHandle;

pub(crate) mod reload;

/// The state of the certificates, for the status.
#[derive(Debug)]
pub(crate) struct Certificates {
    /// The node's credentials in use.
    pub(crate) credentials: ReloadableCredentials,
    /// The trigger and the status of certificate reloads.
    pub(crate) reload: Arc<CertReloadHandle>,
    /// The state of `s3.certificate`, if the node has one.
    pub(crate) s3: watch::Sender<Option<CertificateStatus>>,
    /// The state of `dynamodb.certificate`, if the node has one.
    pub(crate) dynamodb: watch::Sender<Option<CertificateStatus>>,
    /// The certificates with which clients have connected.
    pub(crate) clients: Arc<ClientCertificates>,
}

impl Certificates {
    pub(crate) fn new(credentials: ReloadableCredentials) -> Self {
        Self {
            credentials,
            reload: Arc::default(),
            s3: watch::Sender::new(None),
            dynamodb: watch::Sender::new(None),
            clients: Arc::default(),
        }
    }
}
