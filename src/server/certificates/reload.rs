//! Reloads the certificate files while the node runs.
//!
//! The files are polled every two seconds and compared by content, which also detects a swapped directory. The
//! certificate and key are separate files, so a change must be stable for two polls before it is loaded. SIGHUP forces
//! an immediate reload.
//!
//! If the new files are invalid, the node keeps its current credentials, logs the error once, and reports it in a
//! metric until the files are fixed.

use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use quorate_pki::{CertTime, CredentialFiles, Credentials, CredentialsError, ReloadableCredentials};
use tokio::sync::Notify;
use xxhash_rust::xxh3::Xxh3;

use super::Certificates;
use crate::audit::{Action, AuditOutcome, Auditor};

/// The interval between polls of the certificate files.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The time after which a poll that hangs counts as a failed reload.
const READ_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum number of bytes hashed per file to detect a change, far more than any certificate needs.
const COMPARED_BYTES_MAX: u64 = 1024 * 1024;

/// A handle for triggering certificate reloads and reading their status.
#[derive(Debug, Default)]
pub(crate) struct CertReloadHandle {
    trigger: Notify,
    reloads: AtomicU64,
    failing: AtomicBool,
}

impl CertReloadHandle {
    /// Requests an immediate reload of the certificate files.
    pub(crate) fn trigger(&self) {
        self.trigger.notify_one();
    }

    /// Returns the number of successful certificate reloads.
    pub(crate) fn reloads(&self) -> u64 {
        self.reloads.load(Ordering::Relaxed)
    }

    /// Returns whether the certificate files on disk currently fail to load.
    pub(crate) fn is_failing(&self) -> bool {
        self.failing.load(Ordering::Relaxed)
    }
}

/// The result of checking the certificate files for changes.
#[derive(Debug)]
enum CertPollResult {
    /// The certificate files match the credentials in use.
    Unchanged,
    /// The certificate files changed since the previous poll and may still be being written.
    Changing,
    /// The certificate files contain new, valid credentials.
    New(Credentials),
    /// The certificate files changed but cannot be loaded.
    Invalid(CredentialsError),
}

/// The task that polls the certificate files and installs renewed credentials.
#[derive(Debug)]
pub(crate) struct CertReloader {
    files: CredentialFiles,
    /// The hash of the files from which the credentials in use were loaded.
    active_hash: u64,
    /// The hash of the files at the latest poll.
    last_hash: u64,
    /// The latest reload error, kept to avoid logging it repeatedly.
    last_error: Option<String>,
}

impl CertReloader {
    /// Loads the initial credentials and creates a reloader for their files.
    pub(crate) fn load(files: CredentialFiles, now: CertTime) -> Result<(Self, Credentials), CredentialsError> {
        // Hash before loading, so that the next poll detects a change in between.
        let hash = hash_files(&files);
        let credentials = Credentials::load_at(&files, now)?;
        Ok((Self { files, active_hash: hash, last_hash: hash, last_error: None }, credentials))
    }

    /// Polls the certificate files until the node stops.
    pub(crate) async fn run(mut self, certificates: Arc<Certificates>, auditor: Arc<Auditor>, name: String) {
        let handle = &certificates.reload;
        loop {
            let forced = tokio::time::timeout(POLL_INTERVAL, handle.trigger.notified()).await.is_ok();
            // The files may be on a network file system, which must not block the control thread.
            let mut task = tokio::task::spawn_blocking(move || {
                let result = self.poll(forced, CertTime::now());
                (self, result)
            });
            let polled = if let Ok(polled) = tokio::time::timeout(READ_TIMEOUT, &mut task).await {
                polled
            } else {
                handle.failing.store(true, Ordering::Relaxed);
                tracing::error!("the certificate files do not respond; keeping the current credentials");
                task.await
            };
            let Ok((reloader, result)) = polled else { return };
            self = reloader;
            let reloads = handle.reloads();
            let was_failing = handle.is_failing();
            self.apply(result, forced, &certificates.credentials, handle);
            if handle.reloads() > reloads || handle.is_failing() && !was_failing {
                let outcome = if handle.is_failing() { AuditOutcome::Failed } else { AuditOutcome::Ok };
                auditor.record_local(Action::new("certificates.reload", &name), outcome);
            }
        }
    }

    fn poll(&mut self, forced: bool, now: CertTime) -> CertPollResult {
        let hash = hash_files(&self.files);
        let is_stable = hash == std::mem::replace(&mut self.last_hash, hash);
        if hash == self.active_hash {
            return CertPollResult::Unchanged;
        }
        if !is_stable && !forced {
            return CertPollResult::Changing;
        }
        match Credentials::load_at(&self.files, now) {
            Ok(credentials) => CertPollResult::New(credentials),
            Err(error) => CertPollResult::Invalid(error),
        }
    }

    fn apply(
        &mut self,
        result: CertPollResult,
        forced: bool,
        current: &ReloadableCredentials,
        handle: &CertReloadHandle,
    ) {
        let failure = match result {
            CertPollResult::Changing => return,
            CertPollResult::Unchanged => {
                if forced {
                    tracing::info!("the certificate files are unchanged");
                }
                None
            }
            CertPollResult::New(credentials) => {
                let not_after = credentials.not_after();
                match current.reload(credentials) {
                    Ok(()) => {
                        self.active_hash = self.last_hash;
                        handle.reloads.fetch_add(1, Ordering::Relaxed);
                        tracing::info!(%not_after, "reloaded the certificate; new connections will use it");
                        None
                    }
                    Err(error) => Some(error.to_string()),
                }
            }
            CertPollResult::Invalid(error) => Some(error.to_string()),
        };
        handle.failing.store(failure.is_some(), Ordering::Relaxed);
        if let Some(reason) = failure.as_ref().filter(|reason| forced || Some(*reason) != self.last_error.as_ref()) {
            tracing::error!(%reason, "failed to reload the certificate files; keeping the current credentials");
        }
        self.last_error = failure;
    }
}

/// Hashes the contents of the credential files. An unreadable file counts as empty, since loading it reports the error.
fn hash_files(files: &CredentialFiles) -> u64 {
    let mut hash = Xxh3::new();
    for path in [&files.certificate, &files.key, &files.ca].into_iter().chain(&files.crl) {
        let bytes = read_file(path).unwrap_or_default();
        hash.update(&u64::try_from(bytes.len()).unwrap_or(u64::MAX).to_be_bytes());
        hash.update(&bytes);
    }
    hash.digest()
}

fn read_file(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(COMPARED_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests;
