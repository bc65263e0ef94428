//! TLS for the listeners of the AWS-compatible APIs. Client certificates are not required, because requests are signed.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::server::ListenerTls;
use quorate_pki::tls::{no_client_auth_server_config, public_server_config};
use quorate_pki::{CertTime, ReloadableCredentials, TlsError};
use tokio::sync::watch;

use crate::TlsSource;

/// The interval at which a listener's own certificate and key are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The state of a listener's own certificate.
#[derive(Debug, Clone, Copy)]
pub struct CertificateStatus {
    /// The expiry time of the certificate that is being served.
    pub not_after: Option<CertTime>,
    /// Whether the files hang, or have changed and fail to load.
    pub is_reload_failing: bool,
}

/// Returns a TLS configuration that follows certificate renewals, or `None` if TLS is off. Requires a Tokio runtime.
///
/// `api` names the listener in the log. If the listener has its own certificate, `status_tx` receives its state.
pub fn tls_source(
    api: &'static str,
    listen: SocketAddr,
    mode: &ListenerTls,
    credentials: &ReloadableCredentials,
    status_tx: watch::Sender<Option<CertificateStatus>>,
) -> Result<Option<TlsSource>, TlsError> {
    if mode.exposes_plain_http(listen) {
        tracing::warn!(%listen, "serving the {api} API without TLS; the network can read and replay requests");
    }
    match mode {
        ListenerTls::Off => Ok(None),
        ListenerTls::Node => {
            let (tls_tx, tls) = watch::channel(Arc::new(no_client_auth_server_config(&credentials.current())?));
            let mut renewals = credentials.subscribe();
            crate::spawn_transient(async move {
                while renewals.changed().await.is_ok() {
                    let credentials = renewals.borrow_and_update().clone();
                    publish(api, &tls_tx, no_client_auth_server_config(&credentials));
                }
            });
            Ok(Some(tls))
        }
        ListenerTls::Files { certificate, key } => {
            // Read before loading, so that the first poll detects a change in between.
            let mut loaded_from = read_files(certificate, key);
            let (initial, mut not_after) = public_server_config(certificate, key)?;
            status_tx.send_replace(Some(CertificateStatus { not_after, is_reload_failing: false }));
            let (tls_tx, tls) = watch::channel(Arc::new(initial));
            let paths = (certificate.clone(), key.clone());
            crate::spawn_transient(async move {
                let mut is_reload_failing = false;
                while !tls_tx.is_closed() {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    let (certificate, key) = paths.clone();
                    // The files may be on a network file system, which must not block the caller's runtime.
                    let mut task = tokio::task::spawn_blocking(move || {
                        (read_files(&certificate, &key), public_server_config(&certificate, &key))
                    });
                    let polled = if let Ok(polled) = tokio::time::timeout(POLL_INTERVAL, &mut task).await {
                        polled
                    } else {
                        status_tx.send_replace(Some(CertificateStatus { not_after, is_reload_failing: true }));
                        tracing::error!("the {api} certificate files do not respond; keeping the current certificate");
                        task.await
                    };
                    let Ok((found, loaded)) = polled else { return };
                    // A load can fail for a passing reason, such as a lack of descriptors.
                    if found != loaded_from || is_reload_failing && loaded.is_ok() {
                        is_reload_failing = loaded.is_err();
                        not_after = loaded.as_ref().map_or(not_after, |(_, renewed)| *renewed);
                        publish(api, &tls_tx, loaded.map(|(config, _)| config));
                        loaded_from = found;
                    }
                    status_tx.send_replace(Some(CertificateStatus { not_after, is_reload_failing }));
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
fn publish(
    api: &str,
    tls_tx: &watch::Sender<Arc<rustls::ServerConfig>>,
    result: Result<rustls::ServerConfig, TlsError>,
) {
    match result {
        Ok(config) => drop(tls_tx.send_replace(Arc::new(config))),
        Err(error) => tracing::error!(%error, "failed to reload the {api} certificate; keeping the current one"),
    }
}
