//! Copies an object with all its versions.
//!
//! The head is read once, before the rows (V5). The noncurrent versions follow in pages, each of which is compared with
//! a window of the base's entries. Memory thus does not depend on the number of versions.

use std::cmp::Reverse;
use std::pin::pin;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::ClientItemStore;
use quorate_model::objects::{Object, ObjectError, ObjectPath, ObjectVersion, VersionId};
use quorate_protocol::version::Version;
use xxhash_rust::xxh3::xxh3_64;

use super::fetch::{FetchedEntry, FetchedItem, PendingEntry, SINGLE_READS_MAX, split_unreadable};
use super::source::Source;
use super::writer::Uploader;
use crate::error::{BackupError, Result};
use crate::repository::{FileKind, FileRef};
use crate::segment::{BLOB_BYTES, Blobs, EntryData, EntryRole, INLINE_OBJECT_BYTES_MAX, IndexEntry, append};

/// The number of times that a backup reads an object's head. An attempt fails only if the current version is destroyed
/// and the copy stalls for so long that its chunks are collected.
const OBJECT_ATTEMPTS_MAX: usize = 10;
/// The size of the window of the base's entries. Every backup reads the rows of an object with more versions.
pub(super) const WINDOW_ENTRIES_MAX: usize = 1024;
/// The maximum number of versions in a page. A reader gets them, and the next one, with four range reads.
const PAGE_VERSIONS_MAX: usize = 339;
/// The size that a version counts at least toward the size of its page. Its metadata is about as large at most.
const VERSION_BYTES_MIN: u64 = 16 << 10;

/// The noncurrent versions of an object.
pub(super) struct History {
    pub(super) head: Version,
    pub(super) current: VersionId,
    pub(super) first_page: VersionPage,
}

/// Consecutive noncurrent versions, the newest first.
pub(super) struct VersionPage {
    /// Each version with its new entry, or `None` if the base's entry is still valid.
    pub(super) versions: Vec<(VersionId, Option<Result<FetchedEntry>>)>,
    /// The first version of the next page, if there is one, or the reason why the older versions are unknown.
    pub(super) next: Result<Option<VersionId>>,
}

/// The state of a noncurrent version, compared with the base.
enum VersionState {
    Unchanged,
    Changed(Box<ObjectVersion>),
    Unreadable(BackupError),
}

/// The reader of one object. It uploads the blobs of large versions as it goes.
#[derive(Clone, Copy)]
pub(super) struct ObjectFetcher<'a> {
    pub(super) source: &'a Source<'a>,
    pub(super) uploader: &'a Uploader<'a>,
    pub(super) pending: &'a PendingEntry,
    pub(super) object: ObjectPath<'a>,
}

fn hash_of(version: &ObjectVersion) -> [u8; 8] {
    let mut record = Vec::new();
    append(&mut record, version);
    xxh3_64(&record).to_be_bytes()
}

impl ObjectFetcher<'_> {
    /// Copies the current version, and the first page of the others.
    pub(super) async fn fetch(&self) -> Result<FetchedItem> {
        for _ in 0..OBJECT_ATTEMPTS_MAX {
            let read = self.source.read_patiently(async |source| self.read_head(source).await);
            let (head, current, role) = match split_unreadable(read.await)? {
                Ok(Some(found)) => found,
                other => return Ok(other.map(|_| None).into()),
            };
            let entry = split_unreadable(self.copy_version(&current, role, self.pending.hash).await)?;
            if matches!(entry, Ok(None)) {
                continue;
            }
            if role == EntryRole::Whole {
                return Ok(entry.into());
            }
            let first_page = self.fetch_page(&head, current.id(), INLINE_OBJECT_BYTES_MAX).await?;
            return Ok(FetchedItem {
                entry,
                history: Some(History { head, current: current.id(), first_page }.into()),
            });
        }
        Ok(Err(ObjectError::Replaced.into()).into())
    }

    /// Returns the head with its current version and the role of that, or `None` if the object has no version.
    async fn read_head(&self, source: &Source<'_>) -> Result<Option<(Version, ObjectVersion, EntryRole)>> {
        let Some(head) = source.read(self.pending).await?.versions.pop() else { return Ok(None) };
        let decode = async || {
            let mut versions = source.objects.versions_of(self.object, &head).map_err(ObjectError::Record)?;
            let Some(current) = versions.next().await? else { return Ok(None) };
            let role = if versions.is_versioned() { EntryRole::Current(current.id()) } else { EntryRole::Whole };
            Ok(Some((head.clone(), current, role)))
        };
        source.retry_item(decode).await
    }

    /// Copies the next versions that are older than `below`, until their entries have `bytes`.
    pub(super) async fn fetch_page(&self, head: &Version, below: VersionId, bytes: u64) -> Result<VersionPage> {
        let list = async |source: &Source<'_>, cause: Option<&BackupError>| {
            self.list_page(source, head, below, bytes, cause).await
        };
        let listed = match split_unreadable(self.source.read_item(async |source| list(source, None).await).await)? {
            Ok(listed) => Ok(listed),
            // A lost row fails the range read of its neighbors too.
            Err(cause) => {
                split_unreadable(self.source.retry_item(async || list(self.source, Some(&cause)).await).await)?
            }
        };
        let (versions, next) = match listed {
            Ok(listed) => listed,
            Err(error) => return Ok(VersionPage { versions: Vec::new(), next: Err(error) }),
        };
        let copy = async |(id, state)| -> Result<_> {
            let entry = match state {
                VersionState::Unchanged => None,
                VersionState::Changed(version) => Some(split_unreadable(self.copy_noncurrent(&version).await)?),
                VersionState::Unreadable(error) => Some(Err(error)),
            };
            Ok((id, entry))
        };
        let versions = stream::iter(versions).map(copy).buffered(SINGLE_READS_MAX).try_collect().await?;
        Ok(VersionPage { versions, next: Ok(next) })
    }

    /// Returns the versions of a page, and the first of the next one. If the page has failed because of `cause`, this
    /// finds the rows that cannot be read.
    async fn list_page(
        &self,
        source: &Source<'_>,
        head: &Version,
        below: VersionId,
        mut bytes: u64,
        cause: Option<&BackupError>,
    ) -> Result<(Vec<(VersionId, VersionState)>, Option<VersionId>)> {
        let mut reader = source.objects.versions_of(self.object, head).map_err(ObjectError::Record)?;
        reader.continue_below(below);
        if cause.is_some() {
            reader.isolate_unreadable();
        }
        let window = &self.pending.older;
        let window_end = window.get(WINDOW_ENTRIES_MAX - 1).map(|last| last.entry.role);
        let mut versions = Vec::new();
        loop {
            let (id, state) = match reader.next().await {
                Ok(None) => return Ok((versions, None)),
                Ok(Some(version)) => (version.id(), self.compare(version)),
                Err(error @ ObjectError::UndecodableVersion(id, _)) => {
                    let error = cause.map_or_else(|| error.into(), |cause| BackupError::Refused(cause.to_string()));
                    (id, VersionState::Unreadable(error))
                }
                Err(error) => return Err(error.into()),
            };
            let is_beyond_window = window_end.is_some_and(|end| EntryRole::Noncurrent(Reverse(id)) > end);
            if is_beyond_window || bytes == 0 || versions.len() == PAGE_VERSIONS_MAX {
                return Ok((versions, Some(id)));
            }
            if let VersionState::Changed(version) = &state {
                bytes = bytes.saturating_sub(version.size().clamp(VERSION_BYTES_MIN, INLINE_OBJECT_BYTES_MAX));
            }
            source.cluster.throttle(0).await;
            versions.push((id, state));
        }
    }

    fn compare(&self, version: ObjectVersion) -> VersionState {
        let window = &self.pending.older;
        let found = window.binary_search_by_key(&EntryRole::Noncurrent(Reverse(version.id())), |old| old.entry.role);
        match found.map(|at| &window[at]) {
            Ok(old) if old.is_reusable && old.entry.hash == Some(hash_of(&version)) => VersionState::Unchanged,
            _ => VersionState::Changed(version.into()),
        }
    }

    /// Returns `None` if the version has been deleted since it was listed.
    async fn copy_noncurrent(&self, version: &ObjectVersion) -> Result<FetchedEntry> {
        let id = version.id();
        let entry = self.copy_version(version, EntryRole::Noncurrent(Reverse(id)), Some(hash_of(version))).await?;
        let find = async |source: &Source<'_>| Ok(source.objects.read_version(self.object, Some(id)).await?);
        // A restore can give a version new chunks.
        if entry.is_none() && self.source.read_item(find).await?.is_some() {
            return Err(BackupError::Unreadable(Box::new(ObjectError::Replaced.into())));
        }
        Ok(entry)
    }

    /// Returns `None` if the chunks of the version have been collected.
    async fn copy_version(
        &self,
        version: &ObjectVersion,
        role: EntryRole,
        hash: Option<[u8; 8]>,
    ) -> Result<FetchedEntry> {
        let address = self.pending.address.clone();
        let entry = IndexEntry { address, role, hash, values: 1, size: version.size(), blobs: None };
        if version.is_marker() {
            return Ok(Some((entry, EntryData::Marker { write_time: version.write_time() })));
        }
        let copy = async |source: &Source<'_>| {
            let open = source.retry_item(async || Ok(source.objects.open_found(self.object, version.clone()).await?));
            match async { ObjectFetcher { source, ..*self }.copy_content(open.await?).await }.await {
                Err(BackupError::Object(ObjectError::Replaced)) => Ok(None),
                copied => copied.map(Some),
            }
        };
        let copied = Box::pin(self.source.read_patiently(copy)).await?;
        Ok(copied.map(|(blobs, data)| (IndexEntry { blobs, ..entry }, data)))
    }

    async fn copy_content(&self, object: Object<ClientItemStore>) -> Result<(Option<Blobs>, EntryData)> {
        let size = object.info().size;
        let properties = object.snapshot().into();
        let Some(content_id) = object.content_id().filter(|_| size > INLINE_OBJECT_BYTES_MAX) else {
            return Ok((None, EntryData::Object { properties, inline: self.read_blob(&object, 0).await?.into() }));
        };
        // A version keeps its blobs when it becomes noncurrent, or current again.
        let old_entries = self.pending.previous.iter().chain(&self.pending.older);
        let old = old_entries.filter_map(|old| old.entry.blobs.as_ref()).find(|blobs| blobs.content_id == content_id);
        let files = match old {
            Some(blobs) => {
                self.source.cluster.progress.advance(size);
                blobs.files.clone()
            }
            None => self.copy_blobs(object).await?,
        };
        Ok((Some(Blobs { content_id, files }), EntryData::Object { properties, inline: Bytes::new() }))
    }

    async fn copy_blobs(&self, object: Object<ClientItemStore>) -> Result<Vec<FileRef>> {
        let _slot = self.source.cluster.reserve_object().await;
        let mut files = Vec::new();
        for start in (0..object.info().size).step_by(BLOB_BYTES) {
            files.push(self.uploader.upload(FileKind::Blob, self.read_blob(&object, start).await?).await?);
        }
        Ok(files)
    }

    /// Reads up to [`BLOB_BYTES`] of an object.
    async fn read_blob(&self, object: &Object<ClientItemStore>, start: u64) -> Result<Vec<u8>> {
        let end = object.info().size.min(start + BLOB_BYTES as u64);
        let mut blob = Vec::with_capacity(usize::try_from(end - start).unwrap_or(BLOB_BYTES));
        let read_rest = async || {
            let mut chunks = pin!(object.clone().read(start + blob.len() as u64..end));
            while let Some(chunk) = chunks.try_next().await? {
                blob.extend_from_slice(&chunk);
                self.source.cluster.progress.advance(chunk.len() as u64);
                self.source.cluster.throttle(chunk.len() as u64).await;
            }
            Ok(())
        };
        self.source.retry_item(read_rest).await.map(|()| blob)
    }
}
