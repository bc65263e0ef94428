//! The files of a repository or of a DynamoDB export, in a directory or on an S3 server.
//!
//! A server, or a proxy in front of it, can give a wrong answer. [`Storage`] therefore acts on no failure and on no
//! absence that it has seen only once:
//!
//! - Every failed call is made a second time, including one that reports a missing file or a lack of space.
//! - A failure that AWS's SDKs would retry is retried for ten minutes. Every call is safe to repeat.
//! - A listing that shows whether a name exists is made twice, and has the names of both.
//!
//! The retries of `object_store` are off. They miss some of these failures, and they reuse the first signature.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, iter};

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::aws::AmazonS3;
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _};
use quorate_pki::files::{self, FileAccess};
use tokio::time::{Instant, sleep};

use crate::repository::{blocking, random_bytes};

mod http_client;
mod location;
mod retry;
mod s3_config;
mod s3_response;

pub use http_client::http_client;
pub use location::Location;
use retry::{FailureKind, RETRY_TIMEOUT, Retries};
use s3_config::{S3Config, SET_KEYS};
use s3_response::S3Failure;

/// The time after which the user learns why a call is being retried.
const WARNING_DELAY: Duration = Duration::from_secs(10);

/// A function that shows a warning to the user.
pub type WarningSink = fn(&str);

/// The error of a call to a [`Storage`], after all retries. A write or a delete may have taken effect.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {path}: {reason}")]
pub struct StorageError {
    action: &'static str,
    path: String,
    reason: String,
    kind: FailureKind,
}

impl StorageError {
    pub(crate) fn new(location: &Location, action: &'static str, path: &str, reason: &impl ToString) -> Self {
        Self { action, path: format!("{location}/{path}"), reason: reason.to_string(), kind: FailureKind::Permanent }
    }

    /// Returns whether the disk is full or a quota is used up.
    pub(crate) fn is_full(&self) -> bool {
        self.kind == FailureKind::Full
    }

    /// Returns whether the storage was available, and has refused the call.
    pub(crate) fn is_refusal(&self) -> bool {
        self.kind == FailureKind::Permanent
    }
}

/// The content of a file, or the reason why it was not downloaded.
#[derive(Debug)]
pub enum FileContent {
    /// The whole file.
    Bytes(Bytes),
    /// The file does not exist.
    Missing,
    /// The file exceeds the caller's limit.
    TooLarge,
}

/// The files at a [`Location`]. Paths are relative to it.
#[derive(Debug, Clone)]
pub struct Storage {
    location: Location,
    store: Arc<dyn ObjectStore>,
    bucket: Option<Bucket>,
    warn: WarningSink,
}

/// The parts of a [`Storage`] that only S3 has.
#[derive(Debug, Clone)]
struct Bucket {
    /// The client without the prefix, which lists one page at a time.
    client: AmazonS3,
    prefix: Path,
    has_responded: Arc<AtomicBool>,
    uses_role: bool,
}

impl Bucket {
    /// Classifies and describes the error of one request.
    fn explain(&self, error: &object_store::Error) -> (FailureKind, String) {
        let has_responded = self.has_responded.load(Ordering::Relaxed);
        let advise = |reason: String, remedy: &str| match self.uses_role {
            true => format!("{reason}; unless this machine has a role with access, {SET_KEYS}"),
            false => format!("{reason}; {remedy}"),
        };
        match causes(error).find_map(|cause| cause.downcast_ref::<S3Failure>()) {
            Some(response) if response.is_denial() => {
                let remedy =
                    "check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and the permissions of the key";
                (response.kind(), advise(response.to_string(), remedy))
            }
            Some(response) if response.is_redirect() => (
                response.kind(),
                format!("{response}; redirects are not followed; check AWS_REGION and AWS_ENDPOINT_URL"),
            ),
            Some(response @ S3Failure::NoListing) if !has_responded => (FailureKind::Unreachable, response.to_string()),
            Some(response) => (response.kind(), response.to_string()),
            // The bucket has a name that is no valid path.
            None if causes(error).any(<dyn Error>::is::<object_store::path::Error>) => {
                (FailureKind::Permanent, describe(error))
            }
            // The connection has failed, the response is malformed, or the role's credentials are not available.
            None if has_responded => (FailureKind::Transient, describe(error)),
            None => (FailureKind::Unreachable, advise(describe(error), "check AWS_ENDPOINT_URL and AWS_CA_BUNDLE")),
        }
    }
}

impl Storage {
    /// Prepares the access to a location, without any request. A directory must exist.
    ///
    /// # Errors
    /// Fails if the `AWS_*` variables are invalid, or name no credentials that may be used with their endpoint.
    pub fn connect(location: Location, warn: WarningSink) -> Result<Self, StorageError> {
        let failure = |reason: Box<dyn Error + Send + Sync>| StorageError::new(&location, "open", "", &reason);
        let (name, prefix) = match &location {
            Location::Directory(path) => {
                let store = LocalFileSystem::new_with_prefix(path).map_err(|error| failure(error.into()))?;
                return Ok(Self { location, store: Arc::new(store.with_fsync(true)), bucket: None, warn });
            }
            Location::S3 { bucket, prefix } => (bucket, prefix.clone()),
        };
        let config = S3Config::from_variables(std::env::vars_os()).map_err(|reason| failure(reason.into()))?;
        let uses_role = config.uses_role();
        let has_responded = Arc::<AtomicBool>::default();
        let client = config.connect(name, has_responded.clone()).map_err(|error| failure(error.into()))?;
        let store = Arc::new(PrefixStore::new(client.clone(), prefix.clone()));
        Ok(Self { location, store, bucket: Some(Bucket { client, prefix, has_responded, uses_role }), warn })
    }

    pub(crate) fn in_memory() -> Self {
        let location = Location::S3 { bucket: String::new(), prefix: Path::default() };
        Self { location, store: Arc::new(InMemory::new()), bucket: None, warn: |_| {} }
    }

    /// Returns the place where the files are stored.
    #[must_use]
    pub const fn location(&self) -> &Location {
        &self.location
    }

    pub(crate) fn warn(&self, warning: &str) {
        (self.warn)(warning);
    }

    /// Downloads a file of at most `bytes_max`.
    pub async fn read(&self, path: &str, bytes_max: u64) -> Result<FileContent, StorageError> {
        let file = &self.parse(path)?;
        let attempt = || async move {
            let found = self.store.get(file).await?;
            if found.meta.size > bytes_max {
                return Ok(FileContent::TooLarge);
            }
            found.bytes().await.map(FileContent::Bytes)
        };
        Ok(if_found(self.retry("read", path, attempt).await)?.unwrap_or(FileContent::Missing))
    }

    /// Downloads a part of a file.
    pub async fn read_range(&self, path: &str, range: Range<u64>) -> Result<Bytes, StorageError> {
        let file = &self.parse(path)?;
        self.retry("read", path, || self.store.get_range(file, range.clone())).await
    }

    /// Returns the size and the time of a file, or `None` if it does not exist.
    pub async fn metadata(&self, path: &str) -> Result<Option<ObjectMeta>, StorageError> {
        let file = &self.parse(path)?;
        if_found(self.retry("read", path, || self.store.head(file)).await)
    }

    /// Creates or replaces a file atomically and durably. `access` applies in a directory.
    pub async fn write(&self, path: &str, content: Vec<u8>, access: FileAccess) -> Result<(), StorageError> {
        let file = &self.parse(path)?;
        let content = &Bytes::from(content);
        let attempt = || async move {
            let Location::Directory(root) = &self.location else {
                return self.store.put(file, content.clone().into()).await.map(drop);
            };
            // `LocalFileSystem` would leave the mode to the umask. Its listings skip names that end in `#` and digits.
            let temp = root.join(format!("{file}#{}", u64::from_be_bytes(random_bytes())));
            let target = root.join(file.as_ref());
            let content = content.clone();
            let written = blocking(move || {
                target.parent().map_or(Ok(()), |parent| files::create_directories(parent, access))?;
                files::replace_via(&temp, &target, &content, access)
            });
            written.await.map_err(|error| object_store::Error::Generic { store: "directory", source: error.into() })
        };
        self.retry("write", path, attempt).await
    }

    /// Deletes a file if it exists.
    pub async fn delete(&self, path: &str) -> Result<(), StorageError> {
        let file = &self.parse(path)?;
        if_found(self.retry("delete", path, || self.store.delete(file)).await).map(drop)
    }

    /// Returns the files below `directory` that either of two listings shows, by their relative paths.
    pub async fn list(&self, directory: &str) -> Result<BTreeMap<String, ObjectMeta>, StorageError> {
        let mut files = BTreeMap::new();
        for _ in 0..2 {
            self.list_once(directory, |name, file| drop(files.insert(name.to_owned(), file.clone()))).await?;
        }
        Ok(files)
    }

    /// Calls `visit` for each file below `directory`, with its relative path. The caller must confirm an absence.
    pub(crate) async fn list_once(
        &self,
        directory: &str,
        mut visit: impl FnMut(&str, &ObjectMeta),
    ) -> Result<(), StorageError> {
        let path = self.parse(directory)?;
        let full: Path = self.bucket.iter().flat_map(|bucket| bucket.prefix.parts()).chain(path.parts()).collect();
        let prefix = &format!("{full}/");
        let mut add = |file: &ObjectMeta| file.location.as_ref().strip_prefix(prefix).map(|name| visit(name, file));
        let Some(Bucket { client, .. }) = &self.bucket else {
            let mut files = self.store.list(Some(&path));
            while let Some(file) = files.try_next().await.map_err(|error| self.failure("list", directory, &error))? {
                add(&file);
            }
            return Ok(());
        };
        // A listing can have thousands of pages, so each is retried by itself.
        let mut options = PaginatedListOptions::default();
        loop {
            let page = self.retry("list", directory, || client.list_paginated(Some(prefix), options.clone())).await?;
            for file in &page.result.objects {
                add(file);
            }
            options.page_token = page.page_token.filter(|token| !token.is_empty());
            if options.page_token.is_none() {
                return Ok(());
            }
        }
    }

    /// Returns the files and the directories in `directory` that either of two listings shows.
    pub async fn entries(&self, directory: &str) -> Result<DirectoryEntries, StorageError> {
        let path = &self.parse(directory)?;
        let name = |path: &Path| path.filename().map(str::to_owned);
        let mut entries = DirectoryEntries::default();
        for _ in 0..2 {
            let found = self.retry("list", directory, || self.store.list_with_delimiter(Some(path))).await?;
            entries.files.extend(found.objects.iter().filter_map(|file| name(&file.location)));
            entries.directories.extend(found.common_prefixes.iter().filter_map(name));
        }
        Ok(entries)
    }

    fn parse(&self, path: &str) -> Result<Path, StorageError> {
        Path::parse(path).map_err(|error| StorageError::new(&self.location, "use", path, &error))
    }

    /// Runs `attempt` until it succeeds, or until [`Retries`] accepts its failure.
    async fn retry<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        action: &'static str,
        path: &str,
        attempt: impl Fn() -> F,
    ) -> Result<T, StorageError> {
        let started = Instant::now();
        let mut retries = Retries::default();
        let mut has_warned = false;
        loop {
            let error = match attempt().await {
                Ok(result) => return Ok(result),
                Err(error) => self.failure(action, path, &error),
            };
            let Some(delay) = retries.next_delay(error.kind, started.elapsed()) else { return Err(error) };
            if error.kind == FailureKind::Transient && started.elapsed() >= WARNING_DELAY && !has_warned {
                has_warned = true;
                self.warn(&format!("retrying for up to {}: {error}", humantime::format_duration(RETRY_TIMEOUT)));
            }
            sleep(delay).await;
        }
    }

    fn failure(&self, action: &'static str, path: &str, error: &object_store::Error) -> StorageError {
        let (kind, reason) = match &self.bucket {
            Some(bucket) => bucket.explain(error),
            None => (local_failure_kind(error), describe(error)),
        };
        StorageError { kind, ..StorageError::new(&self.location, action, path, &reason) }
    }
}

fn local_failure_kind(error: &object_store::Error) -> FailureKind {
    match causes(error).find_map(|cause| cause.downcast_ref::<io::Error>()).map(io::Error::kind) {
        _ if matches!(error, object_store::Error::NotFound { .. }) => FailureKind::NotFound,
        Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => FailureKind::Full,
        _ => FailureKind::Permanent,
    }
}

fn causes(error: &object_store::Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    iter::successors(Some(error as &(dyn Error + 'static)), |&cause| cause.source())
}

/// Formats an error with its innermost cause, which the HTTP client leaves out of its own message.
fn describe(error: &object_store::Error) -> String {
    let text = error.to_string();
    let innermost = causes(error).last().map_or_default(ToString::to_string);
    if text.ends_with(&innermost) { text } else { format!("{text}: {innermost}") }
}

/// The names in one directory.
#[derive(Debug, Default)]
pub struct DirectoryEntries {
    /// The names of the files.
    pub files: BTreeSet<String>,
    /// The names of the subdirectories.
    pub directories: BTreeSet<String>,
}

fn if_found<T>(result: Result<T, StorageError>) -> Result<Option<T>, StorageError> {
    match result {
        Err(error) if error.kind == FailureKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
