//! The S3 door's TLS: everybody may come in, for what they send is signed.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::server::{S3Config, S3Tls};
use quorate_http::TlsSource;
use quorate_pki::tls::{open_server_config, public_server_config};
use quorate_pki::{CurrentCredentials, TlsError};
use tokio::sync::watch;

/// How often the files of a public pair are looked at.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// Where the door listens, if it does, and its TLS. Must be called on a runtime.
pub(crate) fn listener(
    config: Option<&S3Config>,
    credentials: &CurrentCredentials,
) -> Result<Option<(SocketAddr, Option<TlsSource>)>, TlsError> {
    config.map(|config| Ok((config.listen, tls(&config.tls, credentials)?))).transpose()
}

/// The configuration for new connections, which follows the certificate as it is renewed. None without TLS. Must be
/// called on a runtime.
fn tls(wanted: &S3Tls, credentials: &CurrentCredentials) -> Result<Option<TlsSource>, TlsError> {
    match wanted {
        S3Tls::Off => Ok(None),
        S3Tls::Node => {
            let (renewed, tls) = watch::channel(Arc::new(open_server_config(&credentials.now())?));
            let mut renewals = credentials.renewals();
            tokio::spawn(async move {
                while renewals.changed().await.is_ok() {
                    let credentials = renewals.borrow_and_update().clone();
                    keep(&renewed, open_server_config(&credentials));
                }
            });
            Ok(Some(tls))
        }
        S3Tls::Files { certificate, key } => {
            let (renewed, tls) = watch::channel(Arc::new(public_server_config(certificate, key)?));
            let (certificate, key) = (certificate.clone(), key.clone());
            tokio::spawn(async move {
                let mut seen = contents(&certificate, &key);
                while !renewed.is_closed() {
                    tokio::time::sleep(LOOK_EVERY).await;
                    let found = contents(&certificate, &key);
                    if found != seen {
                        keep(&renewed, public_server_config(&certificate, &key));
                        seen = found;
                    }
                }
            });
            Ok(Some(tls))
        }
    }
}

fn contents(certificate: &Path, key: &Path) -> (Option<Vec<u8>>, Option<Vec<u8>>) {
    (std::fs::read(certificate).ok(), std::fs::read(key).ok())
}

/// Takes a new configuration; one that cannot be made leaves the old one.
fn keep(renewed: &watch::Sender<Arc<rustls::ServerConfig>>, made: Result<rustls::ServerConfig, TlsError>) {
    match made {
        Ok(config) => drop(renewed.send_replace(Arc::new(config))),
        Err(error) => tracing::error!(%error, "the S3 door goes on with the certificate that it had"),
    }
}
