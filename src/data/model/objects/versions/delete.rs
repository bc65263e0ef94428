//! Deleting one version by its ID, which is the only way to destroy data in a versioned bucket.

use futures_util::future::join;
use quorate_protocol::register::{Change, Condition, Revision};
use quorate_protocol::types::Instant;
use quorate_protocol::wire::WritePurpose;

use super::head::{Head, PendingChange};
use super::injected_bug::{VersionBug, has_bug};
use super::rows::{RowReader, VersionReader, row_address};
use super::{ObjectVersion, VersionId};
use crate::objects::commit::{Deletion, ObjectCondition};
use crate::objects::error::ObjectError;
use crate::objects::invocation::{Target, TargetWrite};
use crate::objects::names::ObjectPath;
use crate::objects::read::manifest_address;
use crate::objects::record::FormatError;
use crate::objects::store::{CAS_ATTEMPTS_MAX, ObjectStore, StoreError, revision_of, write_error};
use crate::registers::RegisterStore;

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

    /// Destroys one version or marker, unless `check` fails for the head or `deadline` has passed.
    pub(in crate::objects) async fn delete_version_if(
        &self,
        path: ObjectPath<'_>,
        id: VersionId,
        deadline: Option<Instant>,
        check: impl Fn(&Head) -> Result<(), StoreError<I>> + Send + Sync,
    ) -> Result<Deletion, StoreError<I>> {
        let mut store = self.with_purpose(WritePurpose::FreeSpace);
        if has_bug(VersionBug::DeleteNeedsSpace) {
            store = self.clone();
        }
        let mut target = store.target(manifest_address(path));
        let result = store.try_delete_version(&mut target, path, id, deadline, &check).await;
        let ends_without_write = matches!(
            result,
            Ok(Deletion::Absent) | Err(ObjectError::ConditionFailed(_) | ObjectError::NoSuchObject(..))
        );
        if ends_without_write && target.resolve().await?.is_some() { Ok(Deletion::Removed) } else { result }
    }

    async fn try_delete_version(
        &self,
        target: &mut Target<'_, I>,
        path: ObjectPath<'_>,
        id: VersionId,
        deadline: Option<Instant>,
        check: &(impl Fn(&Head) -> Result<(), StoreError<I>> + Sync),
    ) -> Result<Deletion, StoreError<I>> {
        let address = manifest_address(path);
        let (_turn, mut found) = self.take_turn(address.clone(), None).await?;
        for _ in 0..CAS_ATTEMPTS_MAX {
            let revision = revision_of(&found)?;
            let (head, is_undecodable) = match Head::of(&found) {
                Err(FormatError::Malformed { .. }) if id == VersionId::NULL => (Head::default(), true),
                head => (head.map_err(ObjectError::UndecodableHead)?, false),
            };
            check(&head)?;
            // With more steps in sequence than a put, a delete would lose every race on a busy object.
            let release = self.release_version(path, &head, id);
            let (is_settled, released) = join(self.settle(path, &head, revision), release).await;
            if !is_settled? {
                found = self.read(address.clone()).await?;
                continue;
            }
            let version = match released {
                _ if is_undecodable => None,
                Ok(None) => {
                    // An earlier attempt may have stopped after its commit.
                    self.finish_removal(path, &head, revision).await?;
                    return Ok(Deletion::Absent);
                }
                // The chunks of an undecodable version are unknown, so they outlive it.
                Err(ObjectError::UndecodableVersion(..)) => None,
                version => version?,
            };
            if has_bug(VersionBug::DeleteBypassesHead) && head.current_id() != Some(id) {
                return self.delete_register(row_address(path, id)).await.map(|()| Deletion::Removed);
            }
            let current = if is_undecodable || head.current_id() == Some(id) {
                let rows = RowReader::of_one_object(self, path.bucket);
                VersionReader::new(rows, path.name, Head::default(), head.current_id()).next().await?
            } else {
                head.current
            };
            // A put into an unversioned bucket must not find a versioned head.
            let is_versioned = head.is_versioned || current.is_some();
            let pending = (!is_undecodable).then_some(PendingChange::Remove(id));
            let mut new = Head { is_versioned, current, pending, edits: head.edits.wrapping_add(1) };
            if has_bug(VersionBug::PromotionRemovesRow) && new.current_id() < Some(id) {
                new.pending = new.current_id().map(PendingChange::Remove).or(new.pending);
            }
            let change = if is_versioned { new.rewrite() } else { Change::Delete };
            let is_marker = version.is_some_and(|version| version.is_marker());
            let deletion = if is_marker { Deletion::Marker(id) } else { Deletion::Removed };
            match target.write_by(deadline, Condition::Revision(revision), change).await.map_err(write_error)? {
                TargetWrite::ConditionFailed(current) => found = current,
                TargetWrite::Applied(revision) => {
                    // The version is deleted even if this fails. The next writer settles.
                    drop(self.finish_removal(path, &new, revision).await);
                    return Ok(deletion);
                }
                TargetWrite::AppliedEarlier(_) => return Ok(deletion),
                TargetWrite::Canceled => break,
            }
        }
        Err(ObjectError::Contended)
    }

    /// Returns the version `id`, after it has scheduled garbage collection for its chunks (V6).
    async fn release_version(
        &self,
        path: ObjectPath<'_>,
        head: &Head,
        id: VersionId,
    ) -> Result<Option<ObjectVersion>, StoreError<I>> {
        let version = self.find_version(path, head, id).await?;
        if let Some(manifest) = version.as_ref().and_then(|version| version.manifest.as_ref()) {
            self.release_chunks(path, manifest, id).await?;
        }
        Ok(version)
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
        if self.settle(path, head, revision).await? && head.current.is_none() {
            let address = manifest_address(path);
            drop(self.write_if(address, Condition::Revision(revision), Change::Delete).await?);
        }
        Ok(())
    }
}
