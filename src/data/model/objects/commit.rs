//! Replacing and deleting manifests, with or without a condition.
//!
//! Every change of an object is one compare-and-set loop:
//!
//! 1. Read the manifest, and evaluate the [`ObjectCondition`].
//! 2. Check that the new manifest's upload record still exists. Meanwhile, write a GC record for the old manifest's
//!    chunks. If they are from a multipart upload, delete its upload record. That is harmless if step 3 never follows.
//! 3. Write the manifest if it still has the revision from step 1. Otherwise, start again.
//!
//! Steps 1 and 2 may overlap the last writes of the content. They must not start before the whole body has arrived: a
//! put that finishes after step 1 supersedes this one, and the grace period of the old chunks starts in step 2.
//!
//! No write can thus come between a condition and its change. [Object GC](super::gc_record) relies on this order.
//! The write of step 3 also [recognizes other attempts](super::invocation) of the request.

use std::future::ready;

use futures_util::future::{OptionFuture, join};
use quorate_protocol::register::{Change, Condition, Revision};
use quorate_protocol::types::{Expiry, Hlc, WallTime};
use quorate_protocol::version::Version;
use quorate_protocol::wire::GetReply;

use super::error::ObjectError;
use super::extent::Extent;
use super::gc_record::{GcCause, GcRecord};
use super::invocation::{Target, TargetWrite};
use super::manifest::{Manifest, ManifestContent, ObjectLabels};
use super::names::{BucketName, ObjectName};
use super::read::manifest_address;
use super::store::{CAS_ATTEMPTS_MAX, ObjectStore, StoreError, if_unchanged};
use super::upload::upload_address;
use crate::registers::{RecentDeletes, RegisterStore};

/// The state that an object must have for a put, completion or delete to apply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ObjectCondition {
    /// Any state.
    None,
    /// The object does not exist, as with `If-None-Match: *`.
    Absent,
    /// The object does not exist, and has had none of these deletes.
    AbsentSince(RecentDeletes),
    /// The object exists, as with `If-Match: *`.
    Present,
    /// The object exists and has this ETag.
    ETag(String),
    /// The object exists and has this ETag and these labels, so that rewriting it undoes no other write.
    Unchanged(String, Box<ObjectLabels>),
}

/// The way in which a change of a manifest succeeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CommitOutcome {
    /// The manifest was written or deleted, with this revision.
    Written(Revision),
    /// An attempt of the same request wrote this revision. Its manifest may reference another upload.
    WrittenEarlier(Revision),
    /// The object to delete did not exist.
    AlreadyAbsent,
    /// An unconditional change lost a race with an unconditional put. It counts as applied immediately before that put,
    /// where no request could have observed it. Racing puts would otherwise need a quadratic number of attempts.
    Superseded,
}

impl CommitOutcome {
    /// Returns the modification time that reads report, or `now` if no manifest was written.
    pub(super) fn modified(self, now: WallTime) -> WallTime {
        match self {
            Self::Written(revision) | Self::WrittenEarlier(revision) => Hlc::from_bits(revision.as_u64()).wall_time(),
            Self::AlreadyAbsent | Self::Superseded => now,
        }
    }
}

/// A requested change of an object.
struct Commit<'a> {
    bucket: &'a BucketName,
    name: &'a ObjectName,
    condition: &'a ObjectCondition,
    /// The new manifest, or `None` for a delete.
    new: Option<&'a Manifest>,
    /// The write that stores `new`.
    change: Change,
}

impl ObjectCondition {
    fn check<E: std::error::Error>(
        &self,
        (bucket, name): (&BucketName, &ObjectName),
        current: Option<&Manifest>,
    ) -> Result<(), ObjectError<E>> {
        match (self, current) {
            (Self::None, _) | (Self::Absent | Self::AbsentSince(_), None) | (Self::Present, Some(_)) => Ok(()),
            (Self::ETag(etag), Some(current)) if *etag == current.etag => Ok(()),
            (Self::Unchanged(etag, labels), Some(current)) if *etag == current.etag && **labels == current.labels => {
                Ok(())
            }
            (_, None) => Err(ObjectError::NoSuchObject(bucket.clone(), name.clone())),
            (_, Some(_)) => Err(ObjectError::ConditionFailed(self.clone())),
        }
    }

    /// Returns the result of a change with this condition that `write` has decided.
    fn outcome<E: std::error::Error>(
        &self,
        write: &TargetWrite,
        new: Option<&Manifest>,
    ) -> Result<CommitOutcome, ObjectError<E>> {
        match write {
            TargetWrite::Applied(revision) => Ok(CommitOutcome::Written(*revision)),
            TargetWrite::AppliedEarlier(revision) => Ok(CommitOutcome::WrittenEarlier(*revision)),
            // The other attempt may have failed, as a copy does whose source is missing.
            TargetWrite::Canceled if *self == Self::None && new.is_some() => Err(ObjectError::Contended),
            TargetWrite::Canceled if *self == Self::None => Ok(CommitOutcome::Superseded),
            TargetWrite::Canceled | TargetWrite::ConditionFailed(_) => Err(ObjectError::ConditionFailed(self.clone())),
        }
    }
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Deletes an object if `condition` holds. Returns `false` if it did not exist.
    pub async fn delete(
        &self,
        bucket: &BucketName,
        name: &ObjectName,
        condition: &ObjectCondition,
    ) -> Result<bool, StoreError<I>> {
        let outcome = self.commit((bucket, name), condition, None, None).await;
        if matches!(outcome, Ok(CommitOutcome::AlreadyAbsent) | Err(ObjectError::NoSuchObject(..))) {
            self.find_bucket(bucket).await?;
        }
        if outcome? != CommitOutcome::AlreadyAbsent {
            return Ok(true);
        }
        // The tombstone stops a restore that has yet to reach the object.
        self.write_if(manifest_address(bucket, name), Condition::Absent, Change::Delete).await.map(|_| false)
    }

    /// Returns whether the object exists and `condition` holds for it.
    pub async fn would_delete(
        &self,
        bucket: &BucketName,
        name: &ObjectName,
        condition: &ObjectCondition,
    ) -> Result<bool, StoreError<I>> {
        Ok(match Manifest::of(&self.read(manifest_address(bucket, name)).await?) {
            Ok(None) => false,
            Ok(Some(manifest)) => condition.check::<I::Error>((bucket, name), Some(&manifest)).is_ok(),
            Err(_) => matches!(condition, ObjectCondition::None | ObjectCondition::Present),
        })
    }

    /// Ends a request that has failed before it could change an object, so that no late attempt changes it.
    /// Returns whether an earlier attempt has done so.
    pub async fn cancel(&self, bucket: &BucketName, name: &ObjectName) -> Result<bool, StoreError<I>> {
        Ok(self.target(manifest_address(bucket, name)).resolve().await?.is_some())
    }

    /// Replaces an object's manifest with `new`, or deletes it, if `condition` holds.
    ///
    /// Fails with `NoSuchUpload` if the upload of `new` was abandoned or is already committed.
    pub(super) async fn commit(
        &self,
        (bucket, name): (&BucketName, &ObjectName),
        condition: &ObjectCondition,
        new: Option<&Manifest>,
        preserved_time: Option<Hlc>,
    ) -> Result<CommitOutcome, StoreError<I>> {
        self.commit_after(ready(Ok(())), None, (bucket, name), condition, new, preserved_time).await
    }

    /// Like [`Self::commit`], but runs the first steps while `content` stores the chunks or the part list of `new`.
    ///
    /// `known` is the result of step 1, if the caller has already read the manifest.
    pub(super) async fn commit_after(
        &self,
        content: impl Future<Output = Result<(), StoreError<I>>> + Send,
        known: Option<GetReply>,
        (bucket, name): (&BucketName, &ObjectName),
        condition: &ObjectCondition,
        new: Option<&Manifest>,
        preserved_time: Option<Hlc>,
    ) -> Result<CommitOutcome, StoreError<I>> {
        let mut target = self.target(manifest_address(bucket, name));
        let change = new.map_or(Change::Delete, |new| Change::Put {
            value: new.encode(),
            expires_at: Expiry::NEVER,
            preserved_time,
        });
        let commit = Commit { bucket, name, condition, new, change };
        let result = self.try_commit(&mut target, content, known, commit).await;
        let ends_without_write = match &result {
            Ok(outcome) => matches!(outcome, CommitOutcome::AlreadyAbsent | CommitOutcome::Superseded),
            // This condition is not the client's. The next attempt reads the object again, and may succeed.
            Err(_) if matches!(condition, ObjectCondition::Unchanged(..)) => false,
            Err(error) => matches!(error, ObjectError::ConditionFailed(_) | ObjectError::NoSuchObject(..)),
        };
        if ends_without_write && let Some(revision) = target.resolve().await? {
            return Ok(CommitOutcome::WrittenEarlier(revision));
        }
        result
    }

    async fn try_commit(
        &self,
        target: &mut Target<'_, I>,
        content: impl Future<Output = Result<(), StoreError<I>>> + Send,
        known: Option<GetReply>,
        Commit { bucket, name, condition, new, change }: Commit<'_>,
    ) -> Result<CommitOutcome, StoreError<I>> {
        let may_create = matches!(condition, ObjectCondition::None | ObjectCondition::Absent);
        let known = if may_create && new.is_some_and(|new| new.upload().is_none()) {
            // Creating an inline object involves no chunks, so it needs no read.
            match target.write_if(Condition::Absent, change.clone()).await? {
                TargetWrite::ConditionFailed(current) => Some(current),
                decided => return condition.outcome(&decided, new),
            }
        } else {
            known
        };
        let first_steps = async {
            let found = match known {
                Some(found) => found,
                None => self.read(manifest_address(bucket, name)).await?,
            };
            let outcome = self.prepare_commit((bucket, name), condition, new, &found, write_time(&found)).await?;
            Ok::<_, StoreError<I>>((found, outcome))
        };
        let (stored, prepared) = join(content, first_steps).await;
        let (mut found, mut outcome) = stored.and(prepared)?;
        let first_seen = write_time(&found);
        for _ in 0..CAS_ATTEMPTS_MAX {
            if let Some(outcome) = outcome {
                return Ok(outcome);
            }
            match target.write_if(if_unchanged(&found)?, change.clone()).await? {
                TargetWrite::ConditionFailed(current) => found = current,
                decided => return condition.outcome(&decided, new),
            }
            outcome = self.prepare_commit((bucket, name), condition, new, &found, first_seen).await?;
        }
        outcome.ok_or(ObjectError::Contended)
    }

    /// Runs the steps between reading the manifest as `found` and replacing it. Returns an outcome if no write is
    /// needed. `first_seen` is the [`write_time`] of the commit's first read.
    async fn prepare_commit(
        &self,
        (bucket, name): (&BucketName, &ObjectName),
        condition: &ObjectCondition,
        new: Option<&Manifest>,
        found: &GetReply,
        first_seen: Option<Hlc>,
    ) -> Result<Option<CommitOutcome>, StoreError<I>> {
        let upload = new.and_then(Manifest::upload);
        // The parts of a superseded completion could not be discarded, because another one may still commit them.
        let may_be_superseded = *condition == ObjectCondition::None && !new.is_some_and(Manifest::is_multipart);
        let address = manifest_address(bucket, name);
        if let ObjectCondition::AbsentSince(deletes) = condition
            && Box::pin(self.recent_delete_of(&address, found, *deletes)).await?.is_some()
        {
            return Err(ObjectError::ConditionFailed(condition.clone()));
        }
        let old = self.skip_undecodable(&address, Manifest::of(found)).flatten();
        let exists = !found.versions.is_empty();
        match &old {
            // An undecodable manifest exists, but matches no ETag.
            None if exists && matches!(condition, ObjectCondition::None | ObjectCondition::Present) => {}
            None if exists => return Err(ObjectError::ConditionFailed(condition.clone())),
            Some(old) if upload.is_some() && old.upload() == upload => return Err(ObjectError::NoSuchUpload),
            Some(old) if may_be_superseded && old.is_unconditional && write_time(found) != first_seen => {
                return Ok(Some(CommitOutcome::Superseded));
            }
            old => condition.check((bucket, name), old.as_ref())?,
        }
        let record = OptionFuture::from(upload.map(|upload| self.read(upload_address(bucket, name, upload))));
        let released = OptionFuture::from(old.as_ref().map(|old| self.release_chunks(bucket, name, old)));
        let (record, released) = join(record, released).await;
        if record.transpose()?.is_some_and(|record| record.versions.is_empty()) {
            return Err(ObjectError::NoSuchUpload);
        }
        released.transpose()?;
        Ok((new.is_none() && !exists).then_some(CommitOutcome::AlreadyAbsent))
    }

    /// Schedules garbage collection for the chunks of a manifest that is about to be replaced, or will never be
    /// written.
    pub(super) async fn release_chunks(
        &self,
        bucket: &BucketName,
        name: &ObjectName,
        manifest: &Manifest,
    ) -> Result<(), StoreError<I>> {
        let (upload, chunks) = match manifest.content {
            ManifestContent::Inline(_) => return Ok(()),
            ManifestContent::Extent(id) => (id, Extent { id, size: manifest.size }.chunks()),
            ManifestContent::Multipart { upload, .. } => {
                // The completion may have left its upload record, which would allow a second completion.
                self.delete_register(upload_address(bucket, name, upload)).await?;
                (upload, 0)
            }
        };
        let cause = GcCause::Replaced;
        let multipart = manifest.is_multipart();
        let created = self.items.now().as_millis();
        let record = GcRecord { name: name.to_string(), upload, cause, chunks, multipart, created };
        self.schedule_gc(bucket, &record, record.first_due(&self.grace)).await
    }
}

/// Returns the time at which the object that a read has found was written.
///
/// Unlike the revision, it stays the same when tags change or object GC bumps the revision. A restore can move it
/// backward, or keep it, which only costs a commit another attempt.
fn write_time(found: &GetReply) -> Option<Hlc> {
    found.versions.first().map(Version::write_time)
}
