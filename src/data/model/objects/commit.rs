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
//! A put under a [shared upload](super::shared_uploads) is the exception: its step 1 precedes the body. It is not
//! superseded by a change since that read, and checks the shared upload's record only for later revisions.
//!
//! No write can thus come between a condition and its change. [Object GC](super::gc_record) relies on this order.
//! The write of step 3 also [recognizes other attempts](super::invocation) of the request.
//!
//! Step 2 also reads the bucket's record. If the bucket or the object is [versioned](super::versions), the commit
//! continues in a loop whose step 2 settles the head instead of releasing chunks.

use std::future::ready;

use futures_util::future::{OptionFuture, join, join3};
use quorate_protocol::register::{Change, Condition, Revision};
use quorate_protocol::types::{Address, Expiry, Hlc, Instant, WallTime};
use quorate_protocol::version::Version;
use quorate_protocol::wire::GetReply;

use super::buckets::config::BucketGeneration;
use super::buckets::{BucketRecord, UNMARKED_PERIOD};
use super::error::ObjectError;
use super::extent::Extent;
use super::gc_record::{GcCause, GcRecord, VersionSearch};
use super::invocation::{Target, TargetWrite};
use super::manifest::{Manifest, ManifestContent, ObjectLabels};
use super::names::ObjectPath;
use super::read::manifest_address;
use super::store::{CAS_ATTEMPTS_MAX, ObjectStore, StoreError, revision_of};
use super::upload::upload_address;
use super::versions::head::Head;
use super::versions::injected_bug::{VersionBug, has_bug};
use super::versions::reservation::Reservation;
use super::versions::{ObjectVersion, VersionId, Versioning};
use crate::registers::{RecentDeletes, RegisterStore};

/// The state that the current version of an object must have for a put, completion or delete to apply. A delete marker
/// counts as absent.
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

/// The effect of a delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Deletion {
    /// The object or version did not exist.
    Absent,
    /// The object or version was destroyed.
    Removed,
    /// This delete marker was added, or was destroyed by a delete of its ID.
    Marker(VersionId),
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

/// The identity that a version has in a backup.
#[derive(Debug, Clone, Copy)]
pub(super) struct Original {
    pub(super) write_time: Hlc,
    /// The ID, if the version keeps it. The condition of the commit then applies to the version with this ID.
    pub(super) id: Option<VersionId>,
}

/// The facts on which the commit of a put under a shared upload relies.
#[derive(Debug, Clone, Copy)]
pub(super) struct SharedBasis<'a> {
    /// The address of the shared upload's record.
    pub(super) record: &'a Address,
    /// The revision that the head had before the put sent its first chunk.
    pub(super) revision: Revision,
}

/// A requested change of an object, and what its attempts have learned.
pub(super) struct Commit<'a> {
    path: ObjectPath<'a>,
    condition: &'a ObjectCondition,
    /// The new manifest, or `None` for a delete.
    new: Option<&'a Manifest>,
    original: Option<Original>,
    /// The ID that a slow put has [reserved](super::versions::reservation).
    reserved_id: Option<VersionId>,
    /// The bucket's record at its latest read.
    record: Option<BucketRecord>,
    /// The start of that read, if it has followed a read of the head.
    record_read_at: Instant,
    /// Whether the bucket had an unmarked record after the head existed. A delete of the bucket then finds the head.
    has_confirmed_bucket: bool,
    shared: Option<SharedBasis<'a>>,
    /// The start of the latest read by a put under a shared upload, if it has found the bucket's record unmarked.
    unmarked_at: Option<Instant>,
    is_versioned: bool,
}

/// The result of a [`Commit`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Committed {
    pub(super) outcome: CommitOutcome,
    /// The ID of the new version or marker, if the commit was versioned.
    pub(super) version: Option<VersionId>,
    /// The record with which the caller must [keep the bucket](ObjectStore::keep_bucket), if it must.
    pub(super) unconfirmed_bucket: Option<BucketRecord>,
}

impl<'a> Commit<'a> {
    pub(super) fn new(
        path: ObjectPath<'a>,
        condition: &'a ObjectCondition,
        new: Option<&'a Manifest>,
        original: Option<Original>,
    ) -> Self {
        let is_versioned = original.is_some_and(|original| original.id.is_some());
        let record_read_at = Instant::default();
        Self {
            path,
            condition,
            new,
            original,
            reserved_id: None,
            record: None,
            record_read_at,
            has_confirmed_bucket: false,
            shared: None,
            unmarked_at: None,
            is_versioned,
        }
    }

    /// Supplies the bucket's record, which a put needs before it can create an object without a read.
    pub(super) fn with_record(mut self, record: BucketRecord) -> Self {
        self.learn(record);
        self
    }

    /// States that a shared upload covers the new manifest's extent, if `shared` is given.
    pub(super) const fn with_shared(mut self, shared: Option<SharedBasis<'a>>) -> Self {
        self.shared = shared;
        self
    }

    /// Fails a put under a shared upload whose bucket was deleted, as that delete would have aborted its own upload.
    fn check_bucket<E: std::error::Error>(
        &mut self,
        found: Option<(BucketRecord, BucketGeneration)>,
    ) -> Result<(), ObjectError<E>> {
        if self.shared.is_none() {
            return Ok(());
        }
        let (record, generation) = found.ok_or(ObjectError::NoSuchUpload)?;
        if self.new.and_then(|new| new.generation) != Some(generation) {
            return Err(ObjectError::NoSuchUpload);
        }
        self.unmarked_at = (!record.is_marked).then_some(self.record_read_at);
        Ok(())
    }

    /// Returns the record with which the caller must keep the bucket, unless every delete finds the head of `now`.
    fn unconfirmed_bucket(&self, now: Instant) -> Option<BucketRecord> {
        if self.has_confirmed_bucket || self.unmarked_at.is_some_and(|read_at| now.since(read_at) <= UNMARKED_PERIOD) {
            return None;
        }
        self.record
    }

    fn learn(&mut self, record: BucketRecord) {
        self.record = Some(record);
        self.is_versioned |= record.versioning == Versioning::Enabled;
    }

    fn kept_id(&self) -> Option<VersionId> {
        self.original?.id
    }

    /// Returns the ID of the new version, unless that is the revision of the commit.
    fn fixed_id(&self) -> Option<VersionId> {
        self.kept_id().or(self.reserved_id)
    }

    /// Returns the write that replaces `head`, which must be settled.
    fn change(&self, mut head: Head) -> Change {
        if let Some(id) = self.reserved_id {
            return head.add_reserved(id, self.new);
        }
        let preserved_time = self.original.map(|original| original.write_time);
        match (self.original, self.new) {
            (Some(Original { write_time, id: Some(id) }), new) => {
                head.is_versioned = true;
                head.set(ObjectVersion { id, write_time, manifest: new.cloned() });
                head.rewrite()
            }
            // By an old time, the former version would long have been noncurrent, and be due for lifecycle rules.
            (_, new) if self.is_versioned => {
                let preserved_time = preserved_time.filter(|_| head.current.is_none());
                head.add(new, preserved_time)
            }
            (_, Some(new)) => Change::Put { value: new.encode(), expires_at: Expiry::NEVER, preserved_time },
            (_, None) => Change::Delete,
        }
    }
}

impl ObjectCondition {
    pub(super) fn check<E: std::error::Error>(
        &self,
        path: ObjectPath<'_>,
        current: Option<&Manifest>,
    ) -> Result<(), ObjectError<E>> {
        match (self, current) {
            (Self::None, _) | (Self::Absent | Self::AbsentSince(_), None) | (Self::Present, Some(_)) => Ok(()),
            (Self::ETag(etag), Some(current)) if *etag == current.etag => Ok(()),
            (Self::Unchanged(etag, labels), Some(current)) if *etag == current.etag && **labels == current.labels => {
                Ok(())
            }
            (_, None) => Err(ObjectError::NoSuchObject(path.bucket.clone(), path.name.clone())),
            (_, Some(_)) => Err(ObjectError::ConditionFailed(self.clone())),
        }
    }

    /// Returns the result of a change with this condition that `write` has decided.
    fn outcome<E: std::error::Error>(
        &self,
        write: &TargetWrite,
        commit: &Commit<'_>,
    ) -> Result<CommitOutcome, ObjectError<E>> {
        match write {
            TargetWrite::Applied(revision) => Ok(CommitOutcome::Written(*revision)),
            TargetWrite::AppliedEarlier(revision) => Ok(CommitOutcome::WrittenEarlier(*revision)),
            // The other attempt may have failed, as a copy does whose source is missing.
            TargetWrite::Canceled if *self == Self::None && (commit.new.is_some() || commit.is_versioned) => {
                Err(ObjectError::Contended)
            }
            // The other attempt may have succeeded without a write, before versioning was enabled.
            TargetWrite::Canceled if *self == Self::Absent && commit.new.is_none() => Err(ObjectError::Contended),
            TargetWrite::Canceled if *self == Self::None => Ok(CommitOutcome::Superseded),
            TargetWrite::Canceled | TargetWrite::ConditionFailed(_) => Err(ObjectError::ConditionFailed(self.clone())),
        }
    }
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Deletes an object if `condition` holds. In a versioned bucket, this adds a delete marker and destroys nothing.
    pub async fn delete(&self, path: ObjectPath<'_>, condition: &ObjectCondition) -> Result<Deletion, StoreError<I>> {
        let committed = self.commit(Commit::new(path, condition, None, None)).await;
        if matches!(committed, Err(ObjectError::NoSuchObject(..))) {
            self.find_bucket(path.bucket).await?;
        }
        let committed @ Committed { outcome, version, .. } = committed?;
        if let Some(marker) = version {
            self.keep_bucket(path, committed).await?;
            return Ok(Deletion::Marker(marker));
        }
        if outcome != CommitOutcome::AlreadyAbsent {
            return Ok(Deletion::Removed);
        }
        // The tombstone stops a restore that has yet to reach the object.
        let tombstone = self.write_if(manifest_address(path), Condition::Absent, Change::Delete).await;
        tombstone.map(|_| Deletion::Absent)
    }

    /// Returns whether the version `id` exists, or else a current version that is not a marker, and `condition` holds.
    pub async fn would_delete(
        &self,
        path: ObjectPath<'_>,
        id: Option<VersionId>,
        condition: &ObjectCondition,
    ) -> Result<bool, StoreError<I>> {
        let Ok(head) = Head::of(&self.read(manifest_address(path)).await?) else {
            return Ok(matches!(condition, ObjectCondition::None | ObjectCondition::Present));
        };
        if condition.check::<I::Error>(path, head.manifest()).is_err() {
            return Ok(false);
        }
        let Some(id) = id else { return Ok(head.manifest().is_some()) };
        match self.find_version(path, &head, id).await {
            Err(ObjectError::UndecodableVersion(..)) => Ok(true),
            found => Ok(found?.is_some()),
        }
    }

    /// Replaces an object's manifest with a new one, or deletes it, if the condition holds.
    ///
    /// Fails with `NoSuchUpload` if the upload of the new manifest was abandoned or is already committed.
    pub(super) async fn commit(&self, commit: Commit<'_>) -> Result<Committed, StoreError<I>> {
        self.commit_after(ready(Ok(())), None, commit).await
    }

    /// Like [`Self::commit`], but runs the first steps while `content` stores the chunks or the part list.
    ///
    /// `known` is the result of step 1, if the caller has already read the manifest.
    pub(super) async fn commit_after(
        &self,
        content: impl Future<Output = Result<(), StoreError<I>>> + Send,
        known: Option<GetReply>,
        mut commit: Commit<'_>,
    ) -> Result<Committed, StoreError<I>> {
        commit.reserved_id = self.reservation.as_deref().and_then(Reservation::finish);
        commit.is_versioned |= commit.reserved_id.is_some();
        let mut target = self.target(manifest_address(commit.path));
        // Later versions must get greater IDs, whatever the clocks.
        target.revision_floor = commit.fixed_id().filter(|id| *id != VersionId::NULL).map(VersionId::revision);
        let mut result = self.try_commit(&mut target, content, known, &mut commit).await;
        let ends_without_write = match &result {
            Ok(outcome) => matches!(outcome, CommitOutcome::AlreadyAbsent | CommitOutcome::Superseded),
            // This condition is not the client's. The next attempt reads the object again, and may succeed.
            Err(_) if matches!(commit.condition, ObjectCondition::Unchanged(..)) => false,
            Err(error) => matches!(
                error,
                ObjectError::ConditionFailed(_) | ObjectError::NoSuchObject(..) | ObjectError::NoSuchBucket(_)
            ),
        };
        if ends_without_write && let Some(revision) = target.resolve().await? {
            result = Ok(CommitOutcome::WrittenEarlier(revision));
        }
        let outcome = result?;
        let version = match outcome {
            CommitOutcome::Written(revision) | CommitOutcome::WrittenEarlier(revision) if commit.is_versioned => {
                commit.fixed_id().or(Some(VersionId::of_commit(revision)))
            }
            _ => None,
        };
        Ok(Committed { outcome, version, unconfirmed_bucket: commit.unconfirmed_bucket(self.items.instant()) })
    }

    async fn try_commit(
        &self,
        target: &mut Target<'_, I>,
        content: impl Future<Output = Result<(), StoreError<I>>> + Send,
        known: Option<GetReply>,
        commit: &mut Commit<'_>,
    ) -> Result<CommitOutcome, StoreError<I>> {
        let may_create = matches!(commit.condition, ObjectCondition::None | ObjectCondition::Absent);
        let known = if may_create && commit.new.is_some_and(|new| new.upload().is_none()) {
            // Creating an inline object involves no chunks, so it needs no read.
            match target.write_if(Condition::Absent, commit.change(Head::default())).await? {
                TargetWrite::ConditionFailed(current) => Some(current),
                decided => return commit.condition.outcome(&decided, commit),
            }
        } else {
            known
        };
        let mut precedes_body = known.is_some() && commit.shared.is_some();
        let first_steps = async {
            let mut found = match known {
                Some(found) => found,
                None => self.read(manifest_address(commit.path)).await?,
            };
            if has_bug(VersionBug::HeadReadOverlapsChunk)
                && let Some(shared) = &mut commit.shared
            {
                found = self.read(manifest_address(commit.path)).await?;
                shared.revision = revision_of(&found)?;
            }
            let outcome = self.prepare_commit(commit, &found, write_time(&found)).await?;
            Ok::<_, StoreError<I>>((found, outcome))
        };
        let (stored, prepared) = join(content, first_steps).await;
        let (mut found, mut outcome) = stored.and(prepared)?;
        let mut first_seen = write_time(&found);
        for _ in 0..CAS_ATTEMPTS_MAX {
            if commit.is_versioned {
                return Box::pin(self.commit_version(target, commit, found)).await;
            }
            if let Some(outcome) = outcome {
                return Ok(outcome);
            }
            let change = commit.change(Head::default());
            match self.write_unversioned(target, commit.path.bucket, commit.record_read_at, &found, change).await? {
                Some(TargetWrite::ConditionFailed(current)) => found = current,
                Some(decided) => return commit.condition.outcome(&decided, commit),
                None => commit.is_versioned = true,
            }
            if std::mem::take(&mut precedes_body) {
                first_seen = write_time(&found);
            }
            outcome = self.prepare_commit(commit, &found, first_seen).await?;
        }
        outcome.ok_or(ObjectError::Contended)
    }

    /// Runs the steps between reading an unversioned manifest as `found` and replacing it, or finds that the commit is
    /// versioned. Returns an outcome if no write is needed. `first_seen` is the [`write_time`] of the first read.
    async fn prepare_commit(
        &self,
        commit: &mut Commit<'_>,
        found: &GetReply,
        first_seen: Option<Hlc>,
    ) -> Result<Option<CommitOutcome>, StoreError<I>> {
        let Commit { path, condition, new, .. } = *commit;
        let address = manifest_address(path);
        let head = self.skip_undecodable(&address, Head::of(found)).unwrap_or_default();
        commit.is_versioned |= head.is_versioned;
        if has_bug(VersionBug::IgnoreVersionedHead) && commit.record.is_some() {
            commit.is_versioned = commit.record.is_some_and(|record| record.versioning == Versioning::Enabled);
        }
        commit.has_confirmed_bucket = false;
        if commit.is_versioned {
            if commit.shared.is_some() {
                commit.record_read_at = self.items.instant();
                commit.check_bucket(self.bucket_record(path.bucket).await?)?;
            }
            return Ok(None);
        }
        self.check_not_deleted(commit, found, &head).await?;
        let upload = new.and_then(Manifest::upload);
        // The parts of a superseded completion could not be discarded, because another one may still commit them.
        let may_be_superseded = *condition == ObjectCondition::None && !new.is_some_and(Manifest::is_multipart);
        let exists = !found.versions.is_empty();
        match head.manifest() {
            // An undecodable manifest exists, but matches no ETag.
            None if exists && matches!(condition, ObjectCondition::None | ObjectCondition::Present) => {}
            None if exists => return Err(ObjectError::ConditionFailed(condition.clone())),
            Some(old) if upload.is_some() && old.upload() == upload => return Err(ObjectError::NoSuchUpload),
            Some(old) if may_be_superseded && old.is_unconditional && write_time(found) != first_seen => {
                return Ok(Some(CommitOutcome::Superseded));
            }
            old => condition.check(path, old)?,
        }
        let release = head.manifest().map(|old| self.release_chunks(path, old, VersionId::NULL));
        commit.record_read_at = self.items.instant();
        let (checked, released, record) =
            join3(self.check_upload(commit, found), OptionFuture::from(release), self.bucket_record(path.bucket)).await;
        checked?;
        released.transpose()?;
        let is_absent = new.is_none() && !exists;
        let record = record?;
        commit.check_bucket(record)?;
        match record {
            Some(_) if has_bug(VersionBug::IgnoreBucketFlag) => {}
            Some((record, _)) => {
                commit.learn(record);
                commit.has_confirmed_bucket = exists && !commit.is_versioned && !record.is_marked;
            }
            None if is_absent || new.is_some_and(Manifest::is_multipart) => {
                return Err(ObjectError::NoSuchBucket(path.bucket.clone()));
            }
            None => {}
        }
        Ok(is_absent.then_some(CommitOutcome::AlreadyAbsent))
    }

    /// Adds a version or a marker to the head that was read as `known` (V3).
    async fn commit_version(
        &self,
        target: &mut Target<'_, I>,
        commit: &Commit<'_>,
        known: GetReply,
    ) -> Result<CommitOutcome, StoreError<I>> {
        let Commit { path, condition, new, .. } = *commit;
        let address = manifest_address(path);
        let (_turn, mut found) = self.take_turn(address.clone(), Some(known)).await?;
        for _ in 0..CAS_ATTEMPTS_MAX {
            let head = Head::of(&found).map_err(ObjectError::UndecodableHead)?;
            let revision = revision_of(&found)?;
            if new.and_then(Manifest::upload).is_some_and(|upload| head.versions().any(|old| old.references(upload))) {
                return Err(ObjectError::NoSuchUpload);
            }
            if let Some(id) = commit.kept_id() {
                self.check_position(commit, &found, &head, id).await?;
                self.release_restored(commit, &head, id).await?;
            } else {
                self.check_not_deleted(commit, &found, &head).await?;
                // A completion whose version is in a row is a repeat, even if its condition no longer holds.
                if let Err(failed) = condition.check(path, head.manifest()) {
                    return self.check_upload(commit, &found).await.and(Err(failed));
                }
                if commit.reserved_id.is_some_and(|id| !head.admits_reserved(id, condition)) {
                    return Err(ObjectError::Contended);
                }
            }
            let (checked, settled) = join(self.check_upload(commit, &found), self.settle(path, &head, revision)).await;
            checked?;
            if !settled? {
                found = self.read(address.clone()).await?;
                continue;
            }
            match target.write_if(Condition::Revision(revision), commit.change(head)).await? {
                TargetWrite::ConditionFailed(_) if has_bug(VersionBug::SupersedeVersionedPut) => {
                    return Ok(CommitOutcome::Superseded);
                }
                TargetWrite::ConditionFailed(current) => found = current,
                decided => return condition.outcome(&decided, commit),
            }
        }
        Err(ObjectError::Contended)
    }

    /// Fails if the restored version `id` would become the current one, and the condition does not allow that.
    async fn check_position(
        &self,
        commit: &Commit<'_>,
        found: &GetReply,
        head: &Head,
        id: VersionId,
    ) -> Result<(), StoreError<I>> {
        match commit.condition {
            _ if Some(id) <= head.current_id() => Ok(()),
            ObjectCondition::None | ObjectCondition::Absent => Ok(()),
            ObjectCondition::AbsentSince(_) if head.manifest().is_none() => {
                self.check_not_deleted(commit, found, head).await
            }
            condition => Err(ObjectError::ConditionFailed(condition.clone())),
        }
    }

    /// Checks that a restore may write the version `id`, and releases the chunks of the one that it replaces.
    async fn release_restored(&self, commit: &Commit<'_>, head: &Head, id: VersionId) -> Result<(), StoreError<I>> {
        let Commit { path, condition, .. } = *commit;
        let old = match self.find_version(path, head, id).await {
            Ok(None) => return Ok(()),
            Ok(Some(old)) => old.manifest,
            Err(ObjectError::UndecodableVersion(..)) => None,
            Err(error) => return Err(error),
        };
        if *condition != ObjectCondition::None {
            return Err(ObjectError::ConditionFailed(condition.clone()));
        }
        let Some(old) = old else { return Ok(()) };
        self.release_chunks(path, &old, id).await
    }

    /// Fails if the condition is [`ObjectCondition::AbsentSince`], and the object has had such a delete.
    async fn check_not_deleted(&self, commit: &Commit<'_>, found: &GetReply, head: &Head) -> Result<(), StoreError<I>> {
        let ObjectCondition::AbsentSince(deletes) = *commit.condition else { return Ok(()) };
        let is_deleted = if let Some(id) = head.current_id() {
            deletes.contains(id.revision(), self.items.now())
        } else {
            let address = manifest_address(commit.path);
            Box::pin(self.recent_delete_of(&address, found, deletes)).await?.is_some()
        };
        if is_deleted { Err(ObjectError::ConditionFailed(commit.condition.clone())) } else { Ok(()) }
    }

    /// Fails with `NoSuchUpload` if the new manifest has chunks, and their upload record no longer exists. `found`
    /// is the head that the commit is about to replace.
    async fn check_upload(&self, commit: &Commit<'_>, found: &GetReply) -> Result<(), StoreError<I>> {
        let Some(upload) = commit.new.and_then(Manifest::upload) else { return Ok(()) };
        let address = match commit.shared {
            Some(_) if has_bug(VersionBug::RetryWithoutSharedUpload) => return Ok(()),
            // Object GC learns of the extent from its first chunk, so any fence follows this revision.
            Some(shared) if found.revision() == Some(shared.revision) => return Ok(()),
            Some(shared) => shared.record.clone(),
            None => upload_address(commit.path, upload),
        };
        let record = self.read(address).await?;
        if record.versions.is_empty() { Err(ObjectError::NoSuchUpload) } else { Ok(()) }
    }

    /// Schedules garbage collection for the chunks of a manifest that is about to be replaced, or will never be
    /// written. No version other than `id` can reference them.
    pub(super) async fn release_chunks(
        &self,
        path: ObjectPath<'_>,
        manifest: &Manifest,
        id: VersionId,
    ) -> Result<(), StoreError<I>> {
        let (upload, chunks) = match manifest.content {
            ManifestContent::Inline(_) => return Ok(()),
            ManifestContent::Extent(id) => (id, Extent { id, size: manifest.size }.chunks()),
            ManifestContent::Multipart { upload, .. } if has_bug(VersionBug::KeepUploadOfDeleted) => (upload, 0),
            ManifestContent::Multipart { upload, .. } => {
                // The completion may have left its upload record, which would allow a second completion.
                self.delete_register(upload_address(path, upload)).await?;
                (upload, 0)
            }
        };
        let cause = GcCause::Replaced;
        let multipart = manifest.is_multipart();
        let created = self.items.start_time().as_millis();
        let versions = VersionSearch::Only(id);
        let record = GcRecord { name: path.name.to_string(), upload, versions, cause, chunks, multipart, created };
        self.schedule_gc(path.bucket, &record, record.first_due(&self.grace)).await
    }
}

/// Returns the time at which the object that a read has found was written.
///
/// Unlike the revision, it stays the same when tags change or object GC bumps the revision. A restore can move it
/// backward, or keep it, which only costs a commit another attempt.
fn write_time(found: &GetReply) -> Option<Hlc> {
    found.versions.first().map(Version::write_time)
}
