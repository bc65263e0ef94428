//! Batches of deletes by ID whose entries have conditions.
//!
//! A condition applies to the version that is current after the earlier entries. The batch evaluates all of them on one
//! head, and removes the versions that have passed with one [write](super::delete), unless that head has changed.
//!
//! The receipt of that write does not list the versions. A repeat that finds it therefore reports the entries whose
//! versions are gone as deleted, and the others as failed.

use futures_util::future::{join_all, try_join_all};

use super::VersionId;
use super::delete::{VersionDelete, batch_invocation};
use super::head::Head;
use super::rows::{RowReader, VersionReader};
use crate::objects::commit::{Deletion, ObjectCondition};
use crate::objects::error::ObjectError;
use crate::objects::names::ObjectPath;
use crate::objects::read::manifest_address;
use crate::objects::store::{ObjectStore, StoreError};
use crate::registers::RegisterStore;

/// One version of a batch, with the condition of its delete.
#[derive(Debug, Clone)]
pub struct ConditionalDelete {
    /// The version to delete.
    pub version: VersionDelete,
    /// The state that the current version must have.
    pub condition: ObjectCondition,
}

/// The result of one entry of a batch, or `None` if the caller must still apply it alone.
type EntryResult<I> = Option<Result<Deletion, StoreError<I>>>;

impl<I: RegisterStore> ObjectStore<I> {
    /// Like [`Self::delete_versions`], but an entry fails if its condition does not hold after the earlier ones.
    pub async fn delete_versions_if(
        &self,
        path: ObjectPath<'_>,
        deletes: &[ConditionalDelete],
    ) -> Result<Vec<EntryResult<I>>, StoreError<I>> {
        let versions: Vec<_> = deletes.iter().map(|delete| delete.version).collect();
        if deletes.iter().all(|delete| delete.condition == ObjectCondition::None) {
            let deletions = self.delete_versions(path, &versions).await?;
            return Ok(deletions.into_iter().map(|deletion| deletion.map(Ok)).collect());
        }
        let invocation = batch_invocation(&versions);
        let batch = self.clone().with_invocation(invocation);
        let mut results = match batch.delete_matching(path, deletes).await {
            Err(ObjectError::UndecodableHead(_) | ObjectError::UndecodableVersion(..)) => undecided::<I>(deletes),
            results => results?,
        };
        if self.resolve_delete(path, invocation).await? {
            results = self.infer_results(path, deletes).await?;
        }
        // Another attempt may have deleted a version alone, and changed what the conditions have found.
        let mut resolves = Vec::new();
        for (version, result) in versions.iter().zip(&mut results) {
            let Some(result) = result else { continue };
            resolves.push(async move {
                if self.resolve_delete(path, version.invocation).await? {
                    *result = Ok(Deletion::Removed);
                }
                Ok::<_, StoreError<I>>(())
            });
        }
        try_join_all(resolves).await?;
        Ok(results)
    }

    /// Returns whether a batch may destroy any version. One that cannot would only add overhead to its bucket.
    pub async fn would_delete_any(
        &self,
        path: ObjectPath<'_>,
        deletes: &[ConditionalDelete],
    ) -> Result<bool, StoreError<I>> {
        let Ok(head) = Head::of(&self.read(manifest_address(path)).await?) else { return Ok(true) };
        let mut reads = Vec::new();
        for ConditionalDelete { version, condition } in deletes {
            if condition.check::<I::Error>(path, head.manifest()).is_ok() {
                reads.push(self.find_version(path, &head, version.id));
            }
        }
        let versions = join_all(reads).await;
        for version in versions {
            match version {
                Ok(None) => {}
                Ok(Some(_)) | Err(ObjectError::UndecodableVersion(..)) => return Ok(true),
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }

    /// Evaluates the conditions in order, and destroys the versions of those that hold.
    async fn delete_matching(
        &self,
        path: ObjectPath<'_>,
        deletes: &[ConditionalDelete],
    ) -> Result<Vec<EntryResult<I>>, StoreError<I>> {
        let head = Head::of(&self.read(manifest_address(path)).await?).map_err(ObjectError::UndecodableHead)?;
        let rows = RowReader::of_one_object(self, path.bucket).passing(deletes.len());
        let mut older = VersionReader::new(rows, path.name, head.clone(), head.current_id());
        let mut current = head.current.clone();
        let mut ids: Vec<VersionId> = Vec::new();
        let mut checks = Vec::new();
        for ConditionalDelete { version, condition } in deletes {
            while current.as_ref().is_some_and(|current| ids.contains(&current.id)) {
                current = older.next().await?;
            }
            let manifest = current.as_ref().and_then(|current| current.manifest.as_ref());
            let checked = condition.check::<I::Error>(path, manifest);
            ids.extend(checked.is_ok().then_some(version.id));
            checks.push(checked);
        }
        let ensure_unchanged = |latest: &Head| -> Result<(), StoreError<I>> {
            if latest.edits == head.edits && latest.current == head.current {
                Ok(())
            } else {
                Err(ObjectError::Contended)
            }
        };
        let deletions = if ids.is_empty() {
            Some(Vec::new())
        } else {
            self.delete_batch(path, &ids, None, ensure_unchanged).await?
        };
        let Some(deletions) = deletions else { return Ok(undecided::<I>(deletes)) };
        let mut deletions = deletions.into_iter();
        let mut next_deletion = || deletions.next().expect("each ID has a result");
        Ok(checks.into_iter().map(|checked| Some(checked.map(|()| next_deletion()))).collect())
    }

    /// Returns the results of a batch that some attempt of the request has applied.
    async fn infer_results(
        &self,
        path: ObjectPath<'_>,
        deletes: &[ConditionalDelete],
    ) -> Result<Vec<EntryResult<I>>, StoreError<I>> {
        let ids: Vec<_> = deletes.iter().map(|delete| delete.version.id).collect();
        let absent = self.skip_absent(path, &ids).await?;
        let mut results = Vec::new();
        for (ConditionalDelete { condition, .. }, absent) in deletes.iter().zip(absent) {
            results.push(Some(match absent.is_some() || *condition == ObjectCondition::None {
                true => Ok(Deletion::Removed),
                false => Err(ObjectError::ConditionFailed(condition.clone())),
            }));
        }
        Ok(results)
    }
}

/// Returns the results that leave all `deletes` to the caller.
fn undecided<I: RegisterStore>(deletes: &[ConditionalDelete]) -> Vec<EntryResult<I>> {
    deletes.iter().map(|_| None).collect()
}
