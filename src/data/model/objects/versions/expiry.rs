//! Applies [lifecycle rules](crate::objects::LifecycleRule) to the noncurrent versions and markers of one object.
//!
//! A scan walks from the newest version to the oldest in short steps. Whether a version is due depends on its tags and
//! on the newer versions, so each delete requires that the head has had no edits but the scan's own. Puts and the
//! tags of the current version are not edits: they leave a due version due, and must not keep the rules from an object
//! that is written all the time.

use quorate_protocol::types::{Instant, WallTime};

use super::VersionId;
use super::enabling::UNVERSIONED_WRITE_TIMEOUT;
use super::head::{Head, REMOVALS_MAX};
use super::injected_bug::{VersionBug, has_bug};
use super::rows::{RowReader, VersionReader};
use crate::objects::buckets::lifecycle::LifecycleRule;
use crate::objects::commit::Deletion;
use crate::objects::error::ObjectError;
use crate::objects::names::{BucketName, ObjectName, ObjectPath};
use crate::objects::read::manifest_address;
use crate::objects::store::{ObjectStore, StoreError, revision_of};
use crate::registers::RegisterStore;

/// The number of versions of one object that a step reads.
const STEP_VERSIONS_MAX: usize = 256;
/// The number of versions that the concurrent scans of a step delete together.
const STEP_DELETES_MAX: usize = 256;

/// The unfinished scan of one object.
#[derive(Debug, Clone)]
pub(in crate::objects) struct VersionScan {
    name: ObjectName,
    /// `None` if the scan starts at the current version.
    position: Option<ScanPosition>,
    /// The number of steps that have failed since the latest delete.
    pub(in crate::objects) failures: u32,
}

#[derive(Debug, Clone, Copy)]
struct ScanPosition {
    /// The [`Head::edits`] for which the other fields hold.
    edits: u64,
    /// The ID of the latest version that the scan has read.
    below: VersionId,
    /// The write time of that version, at which the next older one became noncurrent.
    successor_time: WallTime,
    /// The number of noncurrent versions that the scan has kept.
    kept: u32,
    /// The version that was current at the start, as long as all older ones were due.
    remaining: Option<VersionId>,
}

/// The versions that one step has selected.
pub(in crate::objects) struct DueVersions {
    edits: u64,
    noncurrent: Vec<VersionId>,
    /// The current marker, if it is due once `noncurrent` are deleted.
    marker: Option<VersionId>,
    /// The position of the next step, if there is one.
    next: Option<ScanPosition>,
}

impl DueVersions {
    pub(in crate::objects) const fn is_empty(&self) -> bool {
        self.noncurrent.is_empty() && self.marker.is_none()
    }

    /// Fails unless the versions `ids` are still due. The head then has had no edits beyond the count `edits`.
    fn check<E: std::error::Error>(&self, head: &Head, edits: u64, ids: &[VersionId]) -> Result<(), ObjectError<E>> {
        if has_bug(VersionBug::ExpireAfterEdit) {
            return Ok(());
        }
        let spares_current = head.current_id().is_none_or(|id| !ids.contains(&id) || self.marker == Some(id));
        if head.edits == edits && spares_current { Ok(()) } else { Err(ObjectError::Contended) }
    }
}

impl VersionScan {
    pub(in crate::objects) const fn new(name: ObjectName) -> Self {
        Self { name, position: None, failures: 0 }
    }

    /// Reads the next versions, and returns those that are due. `scans` is the number of scans in the step.
    pub(in crate::objects) async fn select<I: RegisterStore>(
        &self,
        store: &ObjectStore<I>,
        bucket: &BucketName,
        rules: &[LifecycleRule],
        scans: usize,
    ) -> Result<DueVersions, StoreError<I>> {
        let name = &self.name;
        let path = ObjectPath::new(bucket, name);
        let now = store.items.expiry_time();
        let found = store.read(manifest_address(path)).await?;
        let head = Head::of(&found)?;
        if self.position.is_none() {
            store.finish_removal(path, &head, revision_of(&found)?).await?;
        }
        let mut due = DueVersions { edits: head.edits, noncurrent: Vec::new(), marker: None, next: None };
        let Some(current) = head.current.clone() else { return Ok(due) };
        let successor_time = current.write_time.wall_time();
        let start =
            ScanPosition { edits: head.edits, below: current.id, successor_time, kept: 0, remaining: Some(current.id) };
        let mut position = self.position.unwrap_or(start);
        if position.edits != head.edits {
            return Err(ObjectError::Contended);
        }
        let mut versions =
            VersionReader::new(RowReader::of_one_object(store, bucket), name, head, Some(position.below));
        for _ in 0..STEP_VERSIONS_MAX {
            match versions.next().await {
                Ok(Some(version)) => {
                    let ScanPosition { successor_time, kept, .. } = position;
                    // A restore can put an earlier write above a later one.
                    let since = successor_time.max(version.write_time.wall_time());
                    if rules.iter().any(|rule| rule.expires_noncurrent(name, &version, since, kept, now)) {
                        due.noncurrent.push(version.id);
                    } else {
                        position.kept = kept.saturating_add(1);
                        position.remaining = None;
                    }
                    position.below = version.id;
                    position.successor_time = version.write_time.wall_time();
                }
                // No rule applies to it, and it is no substitute for an older version.
                Err(ObjectError::UndecodableVersion(id, _)) => {
                    position = ScanPosition { below: id, remaining: None, ..position }
                }
                Err(error) => return Err(error),
                Ok(None) => {
                    let is_alone = position.remaining == Some(current.id);
                    let is_due = is_alone && rules.iter().any(|rule| rule.expires_marker(name, &current, now));
                    due.marker = is_due.then_some(current.id);
                    return Ok(due);
                }
            }
            if due.noncurrent.len() >= (STEP_DELETES_MAX / scans).min(REMOVALS_MAX) {
                break;
            }
        }
        Ok(DueVersions { next: Some(position), ..due })
    }

    /// Deletes the versions that [`Self::select`] has returned, and adds their number to `deleted`. Returns whether the
    /// scan has more steps. No version is deleted after `deadline`.
    pub(in crate::objects) async fn delete<I: RegisterStore>(
        &mut self,
        store: &ObjectStore<I>,
        bucket: &BucketName,
        due: DueVersions,
        deadline: Instant,
        deleted: &mut u64,
    ) -> Result<bool, StoreError<I>> {
        let mut edits = due.edits;
        let path = ObjectPath::new(bucket, &self.name);
        let mut remaining = due.noncurrent.as_slice();
        let check = |head: &Head| due.check(head, due.edits, &due.noncurrent);
        if remaining.len() > 1
            && let Some(deletions) = store.delete_batch(path, remaining, Some(deadline), check).await?
        {
            if deletions.contains(&Deletion::Absent) {
                return Err(ObjectError::Contended);
            }
            edits = edits.wrapping_add(1);
            *deleted += deletions.len() as u64;
            self.failures = 0;
            remaining = &[];
        }
        for &id in remaining.iter().chain(&due.marker) {
            // On a slow link, the next step selects the remaining versions again, and gets a new deadline.
            if edits != due.edits && deadline.since(store.items.instant()) < UNVERSIONED_WRITE_TIMEOUT / 2 {
                self.position = self.position.map(|position| ScanPosition { edits, ..position });
                return Ok(true);
            }
            let check = |head: &Head| due.check(head, edits, &[id]);
            if store.delete_version_if(path, id, Some(deadline), check).await? == Deletion::Absent {
                return Err(ObjectError::Contended);
            }
            edits = edits.wrapping_add(1);
            *deleted += 1;
            self.failures = 0;
        }
        self.position = due.next.map(|next| ScanPosition { edits, ..next });
        Ok(self.position.is_some())
    }

    /// Records a failed step, after which the scan starts again at the current version.
    pub(in crate::objects) const fn restart(&mut self) {
        self.position = None;
        self.failures += 1;
    }
}
