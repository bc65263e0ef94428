//! Reloads a client's certificate, key and CAs when their files change.
//!
//! Connections are then replaced without interruption, as between nodes. If the new files are invalid or belong to
//! another identity, the client logs a warning and keeps its credentials.

use std::error::Error;
use std::sync::Weak;
use std::time::Duration;

use quorate_pki::{CertTime, CredentialFiles, Credentials};

use crate::dialer::Dialer;

/// The interval at which the files are read. It is below the default request timeout, so that a request outlasts a
/// revocation that immediately follows a renewal.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which changed files must stay the same. A bundle of CAs is valid even if it is only half written.
const SETTLE_TIME: Duration = Duration::from_millis(100);

/// An error from reading the files or from installing the credentials.
type ReloadError = Box<dyn Error + Send + Sync>;

/// Polls the files from which `loaded` was read, until the client is closed or dropped.
pub(crate) async fn run(dialer: Weak<Dialer>, mut loaded: Credentials) {
    let Some(files) = loaded.files().cloned() else { return };
    let mut is_failing = false;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let changed = load_changed(&files, &loaded).await;
        let Some(dialer) = dialer.upgrade().filter(|dialer| !dialer.is_closed()) else { return };
        let result = changed.and_then(|changed| {
            if let Some(credentials) = changed {
                dialer.credentials.reload(credentials.clone())?;
                tracing::info!(not_after = %credentials.not_after(), "reloaded the certificate files");
                loaded = credentials;
            }
            Ok(())
        });
        if !is_failing && let Err(error) = &result {
            tracing::warn!(%error, "failed to reload the certificate files; keeping the current credentials");
        }
        is_failing = result.is_err();
    }
}

/// Returns the credentials in `files` if they differ from `loaded` and have stopped changing.
async fn load_changed(files: &CredentialFiles, loaded: &Credentials) -> Result<Option<Credentials>, ReloadError> {
    let first = load(files.clone()).await?;
    if first.is_equivalent(loaded) {
        return Ok(None);
    }
    tokio::time::sleep(SETTLE_TIME).await;
    Ok(load(files.clone()).await?.is_equivalent(&first).then_some(first))
}

async fn load(files: CredentialFiles) -> Result<Credentials, ReloadError> {
    // The files may be on a network file system, which must not block the application's runtime.
    Ok(tokio::task::spawn_blocking(move || Credentials::load_at(&files, CertTime::now())).await??)
}
