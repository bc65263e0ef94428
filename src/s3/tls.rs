//! TLS for the S3 listener. Client certificates are not required, because requests are signed.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::server::{S3Config, S3Tls};
use quorate_frontend::TlsSource;
use quorate_pki::tls::{no_client_auth_server_config, public_server_config};
use quorate_pki::{CertTime, ReloadableCredentials, TlsError};
use tokio::sync::watch;

/// The interval at which `s3.certificate` and `s3.key` are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The state of the certificate in `s3.certificate`.
#[derive(Debug, Clone, Copy)]
pub struct CertificateStatus {
    /// The expiry time of the certificate that is being served.
    pub not_after: Option<CertTime>,
    /// Whether the files have changed and fail to load.
    pub is_reload_failing: bool,
}

/// Returns a TLS configuration that follows certificate renewals, or `None` if TLS is off. Requires a Tokio runtime.
///
/// If the listener has its own certificate, `status_tx` receives its state.
pub fn tls_source(
    config: &S3Config,
    credentials: &ReloadableCredentials,
    status_tx: watch::Sender<Option<CertificateStatus>>,
) -> Result<Option<TlsSource>, TlsError> {
    if config.exposes_plain_http() {
        let listen = config.listen;
        tracing::warn!(%listen, "serving the S3 API without TLS; the network can read and replay requests");
    }
    match &config.tls {
        S3Tls::Off => Ok(None),
        S3Tls::Node => {
            let (tls_tx, tls) = watch::channel(Arc::new(no_client_auth_server_config(&credentials.current())?));
            let mut renewals = credentials.subscribe();
            tokio::spawn(async move {
                while renewals.changed().await.is_ok() {
                    let credentials = renewals.borrow_and_update().clone();
                    publish(&tls_tx, no_client_auth_server_config(&credentials));
                }
            });
            Ok(Some(tls))
        }
        S3Tls::Files { certificate, key } => {
            let (initial, mut not_after) = public_server_config(certificate, key)?;
            status_tx.send_replace(Some(CertificateStatus { not_after, is_reload_failing: false }));
            let (tls_tx, tls) = watch::channel(Arc::new(initial));
            let (certificate, key) = (certificate.clone(), key.clone());
            tokio::spawn(async move {
                let mut seen = read_files(&certificate, &key);
                while !tls_tx.is_closed() {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    let found = read_files(&certificate, &key);
                    if found != seen {
                        let loaded = public_server_config(&certificate, &key);
                        not_after = loaded.as_ref().map_or(not_after, |(_, renewed)| *renewed);
                        status_tx
                            .send_replace(Some(CertificateStatus { not_after, is_reload_failing: loaded.is_err() }));
                        publish(&tls_tx, loaded.map(|(config, _)| config));
                        seen = found;
                    }
                }
            });
            Ok(Some(tls))
        }
    }
}

fn read_files(certificate: &Path, key: &Path) -> (Option<Vec<u8>>, Option<Vec<u8>>) {
    (std::fs::read(certificate).ok(), std::fs::read(key).ok())
}

/// Installs a new TLS configuration, or logs the error and keeps the current one.
fn publish(tls_tx: &watch::Sender<Arc<rustls::ServerConfig>>, result: Result<rustls::ServerConfig, TlsError>) {
    match result {
        Ok(config) => drop(tls_tx.send_replace(Arc::new(config))),
        Err(error) => tracing::error!(%error, "failed to reload the S3 certificate; keeping the current one"),
    }
}
