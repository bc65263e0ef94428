//! Certificate files that change under a running node.
//!
//! They are read again every few seconds and compared by content, which also finds a directory that was exchanged as a
//! whole; a SIGHUP does it at once. Certificate and key are two files, so what has just changed is looked at once more
//! before it counts. What cannot be used changes nothing: the node goes on with what it has, says why, once, and shows
//! it as a metric until the files are good again.

use std::io::Read;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use quorate_pki::{CertTime, CredentialFiles, Credentials, CredentialsError, ReloadableCredentials};
use tokio::sync::Notify;
use xxhash_rust::xxh3::Xxh3;

/// Between two looks at the files.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Bytes of a file that are compared: more than any certificate has.
const COMPARED_BYTES_MAX: u64 = 1024 * 1024;

/// How renewals went, for metrics, and how to ask for one.
#[derive(Debug, Default)]
pub(crate) struct CertReloadHandle {
    trigger: Notify,
    reloads: AtomicU64,
    failing: AtomicBool,
}

impl CertReloadHandle {
    /// Has the files read now.
    pub(crate) fn trigger(&self) {
        self.trigger.notify_one();
    }

    /// How often newer credentials were taken.
    pub(crate) fn reloads(&self) -> u64 {
        self.reloads.load(Ordering::Relaxed)
    }

    /// Whether the files hold something that cannot be used.
    pub(crate) fn is_failing(&self) -> bool {
        self.failing.load(Ordering::Relaxed)
    }
}

/// What looking at the files came to.
#[derive(Debug)]
enum CertPollResult {
    /// They are what is in use.
    Unchanged,
    /// They have just changed: looked at once more before they count.
    Changing,
    /// They can be used.
    New(Credentials),
    /// They cannot be used, and why.
    Invalid(CredentialsError),
}

/// Whoever looks at the files.
#[derive(Debug)]
pub(crate) struct CertReloader {
    files: CredentialFiles,
    /// What is in use.
    active_hash: u64,
    /// What was there at the last look.
    last_hash: u64,
    /// Why what is there is not used, as it was told last.
    last_error: Option<String>,
}

impl CertReloader {
    /// The first credentials.
    pub(crate) fn load(files: CredentialFiles, now: CertTime) -> Result<(Self, Credentials), CredentialsError> {
        // Before they are read: a change in between is then found by the next look.
        let hash = hash_files(&files);
        let credentials = Credentials::load_at(&files, now)?;
        Ok((Self { files, active_hash: hash, last_hash: hash, last_error: None }, credentials))
    }

    /// Looks for as long as the node runs.
    pub(crate) async fn run(mut self, current: ReloadableCredentials, handle: std::sync::Arc<CertReloadHandle>) {
        loop {
            let forced = tokio::time::timeout(POLL_INTERVAL, handle.trigger.notified()).await.is_ok();
            // Files may be on a network, and the node's control thread must not wait for one.
            let task = tokio::task::spawn_blocking(move || {
                let result = self.poll(forced, CertTime::now());
                (self, result)
            });
            let Ok((reloader, result)) = task.await else { return };
            self = reloader;
            self.apply(result, forced, &current, &handle);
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
                    tracing::info!("the certificate files are what is in use already");
                }
                None
            }
            CertPollResult::New(credentials) => {
                let not_after = credentials.not_after();
                match current.reload(credentials) {
                    Ok(()) => {
                        self.active_hash = self.last_hash;
                        handle.reloads.fetch_add(1, Ordering::Relaxed);
                        tracing::info!(%not_after, "renewed the certificate; new connections use it from now on");
                        None
                    }
                    Err(error) => Some(error.to_string()),
                }
            }
            CertPollResult::Invalid(error) => Some(error.to_string()),
        };
        handle.failing.store(failure.is_some(), Ordering::Relaxed);
        if let Some(reason) = failure.as_ref().filter(|reason| forced || Some(*reason) != self.last_error.as_ref()) {
            tracing::error!(%reason, "the new certificate files cannot be used; the node goes on with the old ones");
        }
        self.last_error = failure;
    }
}

/// A name for what the files hold. A file that cannot be read counts as empty: reading it for use will say why.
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
