//! Writes one object, version or delete marker of a backup to the cluster.
//!
//! A versioned bucket gets each version that it lacks under its saved ID, and loses none. If the object has a newer
//! version than the backup, the saved state can only become current as another version, or as another marker.
//!
//! # Passes
//!
//! All current versions are restored first, and a noncurrent one is only ever written below a newer one. Readers and
//! lifecycle rules thus never see an outdated version as the current one, and a version has been noncurrent no longer,
//! and has no more successors, than in the backup.
//!
//! A noncurrent version can still find its object without any version: the backup may lack the current one, or a
//! lifecycle rule may have removed a marker that was alone. The object then gets a *substitute marker*, and a last
//! pass writes the saved markers again.

use std::io;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use futures_util::stream;
use quorate_client::ClientItemStore;
use quorate_model::objects::{
    BucketName, CHUNK_BYTES, ObjectCondition, ObjectError, ObjectName, ObjectPath, ObjectSnapshot, ObjectStore,
    ObjectVersion, VersionId, Versioning, object_at,
};
use quorate_protocol::types::Hlc;
use tokio::sync::mpsc;

use super::ExistingPolicy;
use super::write::{EntryOutcome, EntryWriter};
use crate::error::{BackupError, Result};
use crate::segment::{EntryData, EntryRole};
use crate::verify::invalid_manifest;

/// One traversal of a backup's entries.
#[derive(Debug, Clone, Copy)]
pub(super) enum RestorePass {
    /// The items, the objects and the current versions.
    Current,
    Noncurrent,
    /// The current markers, once more.
    Markers,
}

impl RestorePass {
    pub(super) const fn includes(self, role: EntryRole) -> bool {
        matches!(
            (self, role),
            (Self::Current, EntryRole::Whole)
                | (Self::Current | Self::Markers, EntryRole::Current(_))
                | (Self::Noncurrent, EntryRole::Noncurrent(_))
        )
    }
}

/// The writer of one saved version. An unversioned object is the version `null`.
struct ObjectWriter<'a> {
    writer: &'a EntryWriter<'a>,
    objects: ObjectStore<ClientItemStore>,
    bucket: BucketName,
    name: ObjectName,
    existing: ExistingPolicy,
    id: VersionId,
    write_time: Hlc,
    /// The properties and the inline bytes, which a marker lacks.
    content: Option<(ObjectSnapshot, Bytes)>,
}

/// The content of a version in the cluster, compared with the saved one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Likeness {
    /// Both are markers, or all properties but the write time are equal.
    Equal,
    OtherTags,
    /// The version cannot be opened.
    Unknown,
    Different,
}

impl EntryWriter<'_> {
    pub(super) async fn write_object(&self, data: EntryData) -> Result<EntryOutcome> {
        let writer = ObjectWriter::new(self, data)?;
        let mut may_exist = self.target.existing > 0;
        let attempt = async || match (self.target.versioning, self.entry.role) {
            (Versioning::Enabled, EntryRole::Noncurrent(_)) => writer.write_noncurrent().await,
            (Versioning::Enabled, _) => writer.write_current().await,
            (Versioning::Disabled, EntryRole::Noncurrent(_)) => Ok(EntryOutcome::Skipped),
            (Versioning::Disabled, _) => writer.write_unversioned(std::mem::replace(&mut may_exist, true)).await,
        };
        writer.retry(attempt).await
    }

    /// Writes a current marker that has given way to a substitute. The first pass has counted its outcome.
    pub(super) async fn rewrite_marker(&self, data: EntryData) -> Result<()> {
        if self.target.versioning == Versioning::Enabled && matches!(data, EntryData::Marker { .. }) {
            let writer = ObjectWriter::new(self, data)?;
            writer.retry(async || writer.write_noncurrent().await).await?;
        }
        Ok(())
    }

    /// Sends the bytes of the object, or the error of a blob. Returns `None` if the receiver has failed.
    async fn send_content(&self, inline: Bytes, sender: mpsc::Sender<io::Result<Bytes>>) -> Option<()> {
        sender.send(Ok(inline)).await.ok()?;
        for file in self.entry.blob_files() {
            let blob = match self.directory.read(file).await {
                Ok(blob) => blob,
                Err(error) => return sender.send(Err(io::Error::other(error))).await.ok(),
            };
            for chunk in blob.chunks(CHUNK_BYTES) {
                self.plan.cluster.throttle(chunk.len() as u64).await;
                sender.send(Ok(blob.slice_ref(chunk))).await.ok()?;
                self.plan.cluster.progress.advance(chunk.len() as u64);
            }
        }
        Some(())
    }
}

impl<'a> ObjectWriter<'a> {
    fn new(writer: &'a EntryWriter<'a>, data: EntryData) -> Result<Self> {
        let invalid = || invalid_manifest(writer.plan.manifest.id);
        let (bucket, name) = object_at(writer.address).ok_or_else(invalid)?;
        let (saved_time, content) = match data {
            EntryData::Object { properties, inline } => {
                let snapshot = ObjectSnapshot::from(properties);
                (snapshot.write_time, Some((snapshot, inline)))
            }
            EntryData::Marker { write_time } => (write_time, None),
            EntryData::Siblings(_) | EntryData::Register { .. } | EntryData::Empty => return Err(invalid().into()),
        };
        Ok(Self {
            writer,
            objects: writer.plan.cluster.client.objects(),
            bucket,
            name,
            existing: writer.plan.options.existing,
            id: writer.entry.role.version(),
            write_time: writer.write_time(saved_time, Hlc::ZERO),
            content,
        })
    }

    const fn object(&self) -> ObjectPath<'_> {
        ObjectPath::new(&self.bucket, &self.name)
    }

    async fn retry(&self, attempt: impl AsyncFnMut() -> Result<EntryOutcome>) -> Result<EntryOutcome> {
        match Box::pin(self.writer.plan.cluster.retry(attempt)).await {
            // Deleting the bucket also aborts the uploads into it.
            Err(BackupError::Object(
                ObjectError::NoSuchBucket(_) | ObjectError::NoSuchUpload | ObjectError::UploadAbandoned,
            )) if !self.existing.replaces() && self.objects.bucket_generation(&self.bucket).await?.is_none() => {
                Ok(EntryOutcome::Concurrent)
            }
            // Only a delete by ID may destroy a version, so a replacing restore fails with that remedy.
            Err(BackupError::Object(ObjectError::UndecodableHead(_))) if !self.existing.replaces() => {
                Ok(EntryOutcome::Skipped)
            }
            outcome => outcome,
        }
    }

    /// Writes the current version to a bucket without versioning, in which a marker means that the backup lacks it.
    async fn write_unversioned(&self, may_exist: bool) -> Result<EntryOutcome> {
        let plan = self.writer.plan;
        let Some((saved, _)) = &self.content else {
            if plan.options.delete_others {
                plan.delete(self.writer.address).await?;
            }
            return Ok(EntryOutcome::Skipped);
        };
        // `Replace` writes an object even if it looks unchanged, because the cluster may have lost its chunks.
        if may_exist && self.existing != ExistingPolicy::Replace {
            let snapshot = ObjectSnapshot { write_time: self.write_time, ..saved.clone() };
            match self.objects.open(self.object()).await {
                Ok(found) if found.snapshot() == snapshot => return Ok(EntryOutcome::Unchanged),
                Ok(_) if !self.existing.replaces() => return Ok(EntryOutcome::Skipped),
                Ok(_)
                | Err(ObjectError::NoSuchObject(..) | ObjectError::DeleteMarker { .. } | ObjectError::Record(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.make_current(None).await
    }

    /// Writes the saved current version to a versioned bucket.
    async fn write_current(&self) -> Result<EntryOutcome> {
        let current = match self.objects.read_version(self.object(), None).await? {
            Some(current) if current.id() >= self.id => current,
            Some(current) if !current.is_marker() && !self.existing.replaces() => return Ok(EntryOutcome::Skipped),
            _ => return self.make_current(Some(self.id)).await,
        };
        let in_history = self.write_in_history(current.id()).await?;
        if current.id() == self.id && in_history != EntryOutcome::Skipped {
            return Ok(in_history);
        }
        let on_top = match self.compare(&current).await? {
            // This is the result of an earlier restore, or as good as one.
            Likeness::Equal if self.existing == ExistingPolicy::Replace && !current.is_marker() => {
                self.store(Some(current.id()), current.write_time(), &ObjectCondition::None).await?
            }
            Likeness::Equal => EntryOutcome::Unchanged,
            _ if current.is_marker() || self.existing.replaces() => self.make_current(None).await?,
            _ => EntryOutcome::Skipped,
        };
        Ok(if in_history == EntryOutcome::Restored && on_top != EntryOutcome::Concurrent { in_history } else { on_top })
    }

    async fn write_noncurrent(&self) -> Result<EntryOutcome> {
        let current = match self.objects.read_version(self.object(), None).await? {
            Some(current) => current.id(),
            None => self.add_substitute_marker().await?,
        };
        self.write_in_history(current).await
    }

    /// Adds a marker to an object without versions, and returns the ID of its current version.
    async fn add_substitute_marker(&self) -> Result<VersionId> {
        let mut has_added = self.writer.plan.has_substitute_markers.lock().await;
        if self.objects.read_version(self.object(), None).await?.is_none() {
            *has_added = true;
            match self.objects.delete(self.object(), &ObjectCondition::Absent).await {
                Ok(_) | Err(ObjectError::ConditionFailed(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(self.objects.read_version(self.object(), None).await?.ok_or(ObjectError::Contended)?.id())
    }

    /// Adds or repairs the version with the saved ID. This does not change which version is the `current` one.
    async fn write_in_history(&self, current: VersionId) -> Result<EntryOutcome> {
        let likeness = match self.objects.read_version(self.object(), Some(self.id)).await {
            // The object of an unversioned bucket has no place among the versions that the cluster has.
            Ok(None) if self.id > current || self.writer.target.saved_versioning == Versioning::Disabled => {
                return Ok(EntryOutcome::Skipped);
            }
            Ok(None) => {
                return match self.store(Some(self.id), self.write_time, &ObjectCondition::Present).await? {
                    EntryOutcome::Concurrent => Err(ObjectError::Contended.into()),
                    outcome => Ok(outcome),
                };
            }
            // Any write can have had the ID `null`.
            Ok(Some(found)) if self.id == VersionId::NULL && found.write_time() != self.write_time => {
                Likeness::Different
            }
            Ok(Some(found)) => self.compare(&found).await?,
            Err(ObjectError::UndecodableVersion(..)) => Likeness::Unknown,
            Err(error) => return Err(error.into()),
        };
        match likeness {
            Likeness::Equal if self.existing != ExistingPolicy::Replace || self.content.is_none() => {
                Ok(EntryOutcome::Unchanged)
            }
            Likeness::Equal | Likeness::OtherTags | Likeness::Unknown if self.existing.replaces() => {
                self.store(Some(self.id), self.write_time, &ObjectCondition::None).await
            }
            _ => Ok(EntryOutcome::Skipped),
        }
    }

    async fn compare(&self, version: &ObjectVersion) -> Result<Likeness> {
        let Some((saved, _)) = self.content.as_ref().filter(|_| !version.is_marker()) else {
            let are_markers = self.content.is_none() && version.is_marker();
            return Ok(if are_markers { Likeness::Equal } else { Likeness::Different });
        };
        let mut found = match self.objects.open_found(self.object(), version.clone()).await {
            Ok(found) => ObjectSnapshot { write_time: saved.write_time, ..found.snapshot() },
            Err(ObjectError::Incomplete { .. } | ObjectError::Record(_)) => return Ok(Likeness::Unknown),
            Err(ObjectError::Replaced) => return Err(ObjectError::Contended.into()),
            Err(error) => return Err(error.into()),
        };
        if found == *saved {
            return Ok(Likeness::Equal);
        }
        found.labels.tags.clone_from(&saved.labels.tags);
        Ok(if found == *saved { Likeness::OtherTags } else { Likeness::Different })
    }

    /// Writes the version under `id`, or else as a new one. Unless the restore replaces, it loses to clients.
    async fn make_current(&self, id: Option<VersionId>) -> Result<EntryOutcome> {
        if self.existing.replaces() {
            let condition = if id.is_some() { ObjectCondition::Absent } else { ObjectCondition::None };
            return self.store(id, self.write_time, &condition).await;
        }
        let plan = self.writer.plan;
        let deletes = plan.run.deletes();
        let outcome = self.store(id, self.write_time, &ObjectCondition::AbsentSince(deletes)).await?;
        // If `purge_after` was lowered, the revision of an object that never existed can look like a delete.
        if outcome == EntryOutcome::Concurrent
            && let Some(revision) = self.objects.recent_delete(self.writer.address, deletes).await?
            && plan.cluster.client.is_purged(revision).await?
        {
            return self.store(id, self.write_time, &ObjectCondition::Absent).await;
        }
        Ok(outcome)
    }

    /// Writes the saved version or marker. The outcome is `Concurrent` if `condition` fails.
    async fn store(&self, id: Option<VersionId>, write_time: Hlc, condition: &ObjectCondition) -> Result<EntryOutcome> {
        let writer = self.writer;
        let stored = match (&self.content, id) {
            (Some((saved, inline)), _) => {
                let _slot =
                    OptionFuture::from(writer.entry.blobs.as_ref().map(|_| writer.plan.cluster.reserve_object())).await;
                let snapshot = ObjectSnapshot { write_time, ..saved.clone() };
                let (sender, mut receiver) = mpsc::channel(1);
                let source = stream::poll_fn(move |cx| receiver.poll_recv(cx));
                let store = Box::pin(self.objects.restore_object(self.object(), id, condition, &snapshot, source));
                tokio::join!(store, writer.send_content(inline.clone(), sender)).0
            }
            (None, Some(id)) => Box::pin(self.objects.restore_marker(self.object(), id, condition, write_time)).await,
            (None, None) => Box::pin(self.objects.delete(self.object(), condition)).await.map(drop),
        };
        match stored {
            Ok(()) => Ok(EntryOutcome::Restored),
            Err(ObjectError::ConditionFailed(_)) => Ok(EntryOutcome::Concurrent),
            Err(error) => Err(error.into()),
        }
    }
}
