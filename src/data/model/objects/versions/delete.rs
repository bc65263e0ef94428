//! Deleting versions by their IDs, which is the only way to destroy data in a versioned bucket.
//!
//! A *batch* removes up to [`REMOVALS_MAX`] versions of one object with one write of its head. Its caller deletes them
//! one by one if the cluster has not enabled that, if the batch keeps losing races, or if a record is undecodable.
//! The attempts of one request may thus take different ways, so a repeat cancels the writes that it has not used.

use std::collections::BTreeSet;

use futures_util::future::{join, join_all, try_join_all};
use quorate_protocol::formats::GatedFix;
use quorate_protocol::register::{Change, Condition, Revision};
use quorate_protocol::types::Instant;
use quorate_protocol::wire::WritePurpose;

use super::VersionId;
use super::head::{Head, PendingChange, REMOVALS_MAX};
use super::injected_bug::{VersionBug, has_bug};
use super::rows::{RowReader, VersionReader, row_address};
use crate::objects::commit::{Deletion, ObjectCondition};
use crate::objects::error::ObjectError;
use crate::objects::invocation::{Invocation, Target, TargetWrite};
use crate::objects::names::ObjectPath;
use crate::objects::read::manifest_address;
use crate::objects::record::FormatError;
use crate::objects::store::{CAS_ATTEMPTS_MAX, ObjectStore, StoreError, revision_of, write_error};
use crate::registers::RegisterStore;

/// The number of races that a batch may lose. It works longer than a single delete, so it may never beat a busy writer.
const BATCH_ATTEMPTS_MAX: usize = 8;

/// One version of a batch.
#[derive(Debug, Clone, Copy)]
pub struct VersionDelete {
    /// The ID of the version or marker.
    pub id: VersionId,
    /// The invocation with which the caller would delete this version alone.
    pub invocation: Option<Invocation>,
}

/// Returns the invocation with which a batch of these versions writes the head.
pub(super) fn batch_invocation(deletes: &[VersionDelete]) -> Option<Invocation> {
    let scope: Vec<_> = deletes.iter().flat_map(|delete| delete.id.0.to_be_bytes()).collect();
    Some(deletes.first()?.invocation?.scoped(&scope))
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Destroys one version or marker, if `condition` holds for the current version. If it was the current one, the
    /// next older takes its place. This works on a full disk.
    ///
    /// A malformed head counts as the current version with the ID `null`.
    pub async fn delete_version(
        &self,
        path: ObjectPath<'_>,
        id: VersionId,
        condition: &ObjectCondition,
    ) -> Result<Deletion, StoreError<I>> {
        let result = self.delete_version_if(path, id, None, |head| condition.check(path, head.manifest()));
        let result = result.await;
        if matches!(result, Ok(Deletion::Absent) | Err(ObjectError::NoSuchObject(..))) {
            self.find_bucket(path.bucket).await?;
        }
        result
    }

    /// Destroys many versions or markers of one object in a bucket that exists. Returns `None` for each one that the
    /// caller must still pass to [`Self::delete_version`].
    ///
    /// A repeated attempt may report [`Deletion::Removed`] for a marker, and for a version that never existed.
    ///
    /// # Panics
    /// Panics if there are more than [`REMOVALS_MAX`].
    pub async fn delete_versions(
        &self,
        path: ObjectPath<'_>,
        deletes: &[VersionDelete],
    ) -> Result<Vec<Option<Deletion>>, StoreError<I>> {
        let ids: Vec<_> = deletes.iter().map(|delete| delete.id).collect();
        let invocation = batch_invocation(deletes);
        let batch = self.clone().with_invocation(invocation);
        let mut deletions: Vec<_> = match batch.delete_batch(path, &ids, None, |_| Ok(())).await? {
            Some(deletions) => deletions.into_iter().map(Some).collect(),
            None if self.resolve_delete(path, invocation).await? => vec![Some(Deletion::Removed); ids.len()],
            None => self.skip_absent(path, &ids).await?,
        };
        let mut resolves = Vec::new();
        for (delete, deletion) in deletes.iter().zip(&mut deletions) {
            let Some(deletion) = deletion else { continue };
            resolves.push(async move {
                if self.resolve_delete(path, delete.invocation).await? && *deletion == Deletion::Absent {
                    *deletion = Deletion::Removed;
                }
                Ok::<_, StoreError<I>>(())
            });
        }
        try_join_all(resolves).await?;
        Ok(deletions)
    }

    /// Keeps the other attempts of a delete from applying. Returns whether one has been applied.
    pub(super) async fn resolve_delete(
        &self,
        path: ObjectPath<'_>,
        invocation: Option<Invocation>,
    ) -> Result<bool, StoreError<I>> {
        let store = self.with_purpose(WritePurpose::FreeSpace).with_invocation(invocation);
        Ok(store.target(manifest_address(path)).resolve().await?.is_some())
    }

    /// Returns [`Deletion::Absent`] for each version that does not exist, so that a retry passes those at once.
    pub(super) async fn skip_absent(
        &self,
        path: ObjectPath<'_>,
        ids: &[VersionId],
    ) -> Result<Vec<Option<Deletion>>, StoreError<I>> {
        let found = self.read(manifest_address(path)).await?;
        let Ok(head) = Head::of(&found) else { return Ok(vec![None; ids.len()]) };
        let versions = join_all(ids.iter().map(|id| self.find_version(path, &head, *id))).await;
        let mut deletions = Vec::new();
        for version in versions {
            deletions.push(match version {
                Ok(None) => Some(Deletion::Absent),
                Ok(Some(_)) | Err(ObjectError::UndecodableVersion(..)) => None,
                Err(error) => return Err(error),
            });
        }
        if !deletions.contains(&None) {
            // An earlier attempt may have stopped after its commit.
            self.finish_removal(path, &head, revision_of(&found)?).await?;
        }
        Ok(deletions)
    }

    /// Like [`Self::delete_version_if`], for a batch. Returns `None` if the versions must be deleted one by one.
    pub(super) async fn delete_batch(
        &self,
        path: ObjectPath<'_>,
        ids: &[VersionId],
        deadline: Option<Instant>,
        check: impl Fn(&Head) -> Result<(), StoreError<I>> + Send + Sync,
    ) -> Result<Option<Vec<Deletion>>, StoreError<I>> {
        assert!(ids.len() <= REMOVALS_MAX, "the caller splits a longer list");
        if !self.items.enables(GatedFix::BatchedRemovals) {
            return Ok(None);
        }
        match self.delete_all_if(path, ids, deadline, &check).await {
            Err(ObjectError::Contended | ObjectError::UndecodableHead(_) | ObjectError::UndecodableVersion(..)) => {
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Destroys one version or marker, unless `check` fails for the head or `deadline` has passed.
    pub(in crate::objects) async fn delete_version_if(
        &self,
        path: ObjectPath<'_>,
        id: VersionId,
        deadline: Option<Instant>,
        check: impl Fn(&Head) -> Result<(), StoreError<I>> + Send + Sync,
    ) -> Result<Deletion, StoreError<I>> {
        Ok(self.delete_all_if(path, &[id], deadline, &check).await?[0])
    }

    /// Destroys versions with one write of the head, and returns a result for each.
    async fn delete_all_if(
        &self,
        path: ObjectPath<'_>,
        ids: &[VersionId],
        deadline: Option<Instant>,
        check: &(dyn Fn(&Head) -> Result<(), StoreError<I>> + Sync),
    ) -> Result<Vec<Deletion>, StoreError<I>> {
        let mut store = self.with_purpose(WritePurpose::FreeSpace);
        if has_bug(VersionBug::DeleteNeedsSpace) {
            store = self.clone();
        }
        let mut target = store.target(manifest_address(path));
        let result = store.try_delete_all(&mut target, path, ids, deadline, check).await;
        let ends_without_write = match &result {
            Ok(deletions) => deletions.iter().all(|deletion| *deletion == Deletion::Absent),
            Err(error) => matches!(error, ObjectError::ConditionFailed(_) | ObjectError::NoSuchObject(..)),
        };
        if ends_without_write && target.resolve().await?.is_some() {
            Ok(vec![Deletion::Removed; ids.len()])
        } else {
            result
        }
    }

    async fn try_delete_all(
        &self,
        target: &mut Target<'_, I>,
        path: ObjectPath<'_>,
        ids: &[VersionId],
        deadline: Option<Instant>,
        check: &(dyn Fn(&Head) -> Result<(), StoreError<I>> + Sync),
    ) -> Result<Vec<Deletion>, StoreError<I>> {
        let address = manifest_address(path);
        let (_turn, mut found) = self.take_turn(address.clone(), None).await?;
        for _ in 0..if ids.len() > 1 { BATCH_ATTEMPTS_MAX } else { CAS_ATTEMPTS_MAX } {
            let revision = revision_of(&found)?;
            let (head, is_undecodable) = match Head::of(&found) {
                Err(FormatError::Malformed { .. }) if ids == [VersionId::NULL] => (Head::default(), true),
                head => (head.map_err(ObjectError::UndecodableHead)?, false),
            };
            check(&head)?;
            // With more steps in sequence than a put, a delete would lose every race on a busy object.
            let release = self.release_versions(path, &head, ids);
            let (is_settled, released) = join(self.settle(path, &head, revision), release).await;
            if !is_settled? {
                found = self.read(address.clone()).await?;
                continue;
            }
            let deletions = if is_undecodable { vec![Deletion::Removed] } else { released? };
            let existing = ids.iter().zip(&deletions).filter(|(_, deletion)| **deletion != Deletion::Absent);
            let removed: BTreeSet<_> = existing.map(|(id, _)| *id).collect();
            let Some(removal) = PendingChange::removal(removed) else {
                // An earlier attempt may have stopped after its commit.
                self.finish_removal(path, &head, revision).await?;
                return Ok(deletions);
            };
            if has_bug(VersionBug::DeleteBypassesHead) && head.current_id() != Some(ids[0]) {
                return self.delete_register(row_address(path, ids[0])).await.map(|()| deletions);
            }
            let new = self.head_after(path, head, (!is_undecodable).then_some(removal)).await?;
            let change = if new.is_versioned { new.rewrite() } else { Change::Delete };
            match target.write_by(deadline, Condition::Revision(revision), change).await.map_err(write_error)? {
                TargetWrite::ConditionFailed(current) => found = current,
                TargetWrite::Applied(revision) => {
                    // The versions are deleted even if this fails. The next writer settles.
                    drop(self.finish_removal(path, &new, revision).await);
                    return Ok(deletions);
                }
                TargetWrite::AppliedEarlier(_) => return Ok(deletions),
                TargetWrite::Canceled => break,
            }
        }
        Err(ObjectError::Contended)
    }

    /// Returns the head that replaces the settled `head` to commit `removal` (V4). Without a removal, the old head was
    /// malformed, and only the rows remain.
    async fn head_after(
        &self,
        path: ObjectPath<'_>,
        head: Head,
        removal: Option<PendingChange>,
    ) -> Result<Head, StoreError<I>> {
        let former = head.current_id();
        let mut new = Head { pending: removal, edits: head.edits.wrapping_add(1), ..head };
        if new.pending.is_none() || former.is_some_and(|id| new.pending_for(id).is_some()) {
            let mut remaining = Head { pending: new.pending.clone(), ..Head::default() };
            if has_bug(VersionBug::PromoteRemovedVersion) {
                remaining.pending = None;
            }
            let removed = remaining.pending.as_ref().map_or(0, |removal| removal.ids().len());
            let rows = RowReader::of_one_object(self, path.bucket).passing(removed);
            new.current = VersionReader::new(rows, path.name, remaining, former).next().await?;
            if has_bug(VersionBug::PromotionRemovesRow) {
                new.pending = new.current_id().map(PendingChange::Remove).or(new.pending);
            }
        }
        // A put into an unversioned bucket must not find a versioned head.
        new.is_versioned |= new.current.is_some();
        Ok(new)
    }

    /// Schedules garbage collection for the chunks of versions (V6), and returns the result of deleting each.
    async fn release_versions(
        &self,
        path: ObjectPath<'_>,
        head: &Head,
        ids: &[VersionId],
    ) -> Result<Vec<Deletion>, StoreError<I>> {
        let release = |id: VersionId| async move {
            let manifest = match self.find_version(path, head, id).await {
                Ok(None) => return Ok(Deletion::Absent),
                Ok(Some(version)) => version.manifest,
                // The chunks of an undecodable version are unknown, so they outlive it.
                Err(ObjectError::UndecodableVersion(..)) => return Ok(Deletion::Removed),
                Err(error) => return Err(error),
            };
            let Some(manifest) = manifest else { return Ok(Deletion::Marker(id)) };
            if has_bug(VersionBug::ReleaseOneRemoval) && id != ids[0] {
                return Ok(Deletion::Removed);
            }
            self.release_chunks(path, &manifest, id).await.map(|()| Deletion::Removed)
        };
        try_join_all(ids.iter().copied().map(release)).await
    }

    /// Settles a pending removal, and then deletes the head if it has no version. Does nothing if the head no longer
    /// has this revision.
    pub(in crate::objects) async fn finish_removal(
        &self,
        path: ObjectPath<'_>,
        head: &Head,
        revision: Revision,
    ) -> Result<(), StoreError<I>> {
        if !head.is_versioned || matches!(head.pending, Some(PendingChange::Write(_))) {
            return Ok(());
        }
        if !self.settle(path, head, revision).await? {
            return Ok(());
        }
        let change = match &head.pending {
            _ if head.current.is_none() => Change::Delete,
            // With only one of the rows, the head spares its next writer the other reads, and older clients decode it.
            Some(PendingChange::RemoveMany(ids)) => {
                Head { pending: Some(PendingChange::Remove(ids[0])), ..head.clone() }.rewrite()
            }
            _ => return Ok(()),
        };
        let store = self.with_purpose(WritePurpose::FreeSpace);
        store.write_if(manifest_address(path), Condition::Revision(revision), change).await.map(drop)
    }
}
