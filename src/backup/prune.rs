//! Removes old backups and the files that only they need.
//!
//! Manifests are deleted first, so an interruption leaves only unreferenced files, which the next run deletes.
//!
//! # Concurrent backups
//!
//! There is no lock. A running backup uses only the files of its *parent*, and files whose backup ID is above the
//! parent's and not above its own. It uploads a marker that names the parent, and then checks that the parent is still
//! the newest backup. `prune` reads the markers between two equal listings of the backups. Either it sees the marker,
//! or the parent is the newest backup in those listings or a later one. It keeps the files for both cases.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::wall_clock_now;
use quorate_model::json::format_time;
use quorate_protocol::types::WallTime;

use crate::PARTITION_CONCURRENCY;
use crate::error::{BackupError, Defect, Defects, Result};
use crate::manifest::{BackupManifest, ItemCounts};
use crate::memory::MemoryBudget;
use crate::progress::Progress;
use crate::repository::{BackupId, FileState, MANIFESTS, MARKERS, Marker, PartitionDirectory, Repository};
use crate::verify::{PartitionCheck, VerifyDepth, verify_manifests};

const DAY_MS: u64 = 86_400_000;
/// The time after which a backup that has not renewed its marker counts as abandoned.
const MARKER_LIFETIME: Duration = Duration::from_millis(7 * DAY_MS);
/// The number of concurrent deletes per partition.
const DELETE_CONCURRENCY: usize = 8;

/// The backups to keep of each cluster. A backup stays if any rule selects it, or if there is no rule.
///
/// Periods are in UTC, weeks start on Monday, and only periods that have a backup count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Retention {
    /// The number of most recent backups.
    pub last: usize,
    /// The number of days whose last backup is kept.
    pub daily: usize,
    /// The number of weeks whose last backup is kept.
    pub weekly: usize,
    /// The number of months whose last backup is kept.
    pub monthly: usize,
}

impl Retention {
    /// Returns the backups to keep, given those of one cluster with their start times, newest first.
    fn select(self, backups: &[(BackupId, WallTime)]) -> BTreeSet<BackupId> {
        fn newest_of_each<P: Ord>(
            backups: &[(BackupId, WallTime)],
            period: impl Fn(WallTime) -> P,
        ) -> impl Iterator<Item = BackupId> {
            let mut seen = BTreeSet::new();
            backups.iter().filter(move |(_, started)| seen.insert(period(*started))).map(|(id, _)| *id)
        }
        let day = |time: WallTime| time.as_millis() / DAY_MS;
        let month = |time| format_time(time).chars().take("YYYY-MM".len()).collect::<String>();
        let last = if self == Self::default() { usize::MAX } else { self.last };
        (backups.iter().map(|(id, _)| *id).take(last))
            .chain(newest_of_each(backups, day).take(self.daily))
            // The Unix epoch was a Thursday.
            .chain(newest_of_each(backups, |time| (day(time) + 3) / 7).take(self.weekly))
            .chain(newest_of_each(backups, month).take(self.monthly))
            .collect()
    }
}

/// The files that a prune has deleted, or would delete.
#[derive(Debug, Default)]
pub struct SweepStats {
    /// The number of files.
    pub files: u64,
    /// The total size of the files in bytes.
    pub bytes: u64,
    /// The unusable files of the remaining backups. Nothing is deleted in their partitions.
    pub defects: Defects,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SweepMode {
    Count,
    Delete,
}

/// The decision which backups of a repository stay.
#[derive(Debug)]
pub struct PrunePlan<'a> {
    repository: &'a Repository,
    kept: Vec<BackupManifest>,
    removed: Vec<BackupId>,
    /// The backups that may still be running.
    unfinished: BTreeMap<BackupId, Marker>,
    stale_markers: Vec<BackupId>,
}

impl<'a> PrunePlan<'a> {
    /// Plans to remove the backups in `remove`, and those of the others that `retention` does not select.
    ///
    /// # Errors
    /// Fails if `remove` names an unknown backup or one that others build on, if another manifest is unusable, or if
    /// `retention` would remove a backup and keep an incomplete one.
    pub async fn new(repository: &'a Repository, retention: Retention, remove: &[BackupId]) -> Result<Self> {
        let (mut plan, backups) = Self::read_markers(repository).await?;
        let parents = plan.unfinished.values().filter_map(|marker| marker.parent);
        let mut keep: BTreeSet<_> = parents.chain(backups.last().copied()).collect();
        if let Some(id) = remove.iter().find(|id| keep.contains(id) || !backups.contains(id)) {
            let reason = match backups.contains(id) {
                true if backups.last() == Some(id) => "the next backup builds on it; create that backup first",
                true => "an unfinished backup builds on it; if none is running, delete the files in started/",
                false => "it does not exist; see `quorate backup list`",
            };
            return Err(BackupError::Refused(format!("cannot remove backup {id}: {reason}")));
        }
        let mut defects = Defects::default();
        for id in backups.iter().filter(|id| !remove.contains(id)) {
            plan.kept.extend(repository.manifest(*id, &mut defects).await?);
        }
        if !defects.is_empty() {
            return Err(BackupError::Refused(format!(
                "cannot tell which files are needed, so nothing was deleted:\n{defects}remove the backups with --remove"
            )));
        }
        // The backups of a new, empty cluster must not displace those of the cluster that it replaces.
        let mut clusters = BTreeMap::<_, Vec<_>>::new();
        for manifest in plan.kept.iter().rev() {
            clusters.entry(manifest.source).or_default().push((manifest.id, manifest.started));
        }
        keep.extend(clusters.values().flat_map(|backups| retention.select(backups)));
        plan.kept.retain(|manifest| keep.contains(&manifest.id));
        plan.removed = backups.into_iter().filter(|id| !keep.contains(id)).collect();
        // The backups that have aged out may be the only intact ones.
        if plan.removed.iter().any(|id| !remove.contains(id)) {
            let defects = verify_manifests(repository, &plan.kept, VerifyDepth::Files, &Progress::default()).await?;
            if !defects.is_empty() {
                return Err(BackupError::Refused(format!(
                    "backups that would be kept are incomplete, so nothing was deleted:\n{defects}replace these files \
                     from a copy; or create a new backup, and give up the incomplete ones with --remove"
                )));
            }
        }
        Ok(plan)
    }

    /// Returns a plan that has only markers, and the backups that were finished while they were read.
    async fn read_markers(repository: &'a Repository) -> Result<(Self, Vec<BackupId>)> {
        loop {
            let backups = repository.backups().await?;
            let (mut unfinished, mut stale_markers) = (BTreeMap::new(), Vec::new());
            for (id, renewed) in repository.list_ids(MARKERS).await? {
                let age = Duration::from_millis(wall_clock_now().as_millis().saturating_sub(renewed.as_millis()));
                if backups.contains(&id) || age > MARKER_LIFETIME {
                    stale_markers.push(id);
                    continue;
                }
                match repository.read_json(MARKERS, id).await {
                    Err(BackupError::File(file)) if file.defect == Defect::Missing => {}
                    Err(BackupError::File(file)) => {
                        return Err(BackupError::Refused(format!("{file}; delete it unless that backup is running")));
                    }
                    marker => drop(unfinished.insert(id, marker?)),
                }
            }
            if repository.backups().await? == backups {
                return Ok((
                    Self { repository, kept: Vec::new(), removed: Vec::new(), unfinished, stale_markers },
                    backups,
                ));
            }
        }
    }

    /// Returns the backups that stay, oldest first.
    #[must_use]
    pub fn kept(&self) -> Vec<BackupId> {
        self.kept.iter().map(|manifest| manifest.id).collect()
    }

    /// Returns the backups to remove, oldest first.
    #[must_use]
    pub fn removed(&self) -> &[BackupId] {
        &self.removed
    }

    /// Counts the files that [`Self::execute`] would delete.
    pub async fn dry_run(&self, progress: &Progress) -> Result<SweepStats> {
        self.sweep(SweepMode::Count, progress).await
    }

    /// Removes the backups, and deletes all files that no other backup needs.
    pub async fn execute(&self, progress: &Progress) -> Result<SweepStats> {
        for (directory, ids) in [(MARKERS, &self.stale_markers), (MANIFESTS, &self.removed)] {
            for id in ids {
                self.repository.delete(&format!("{directory}/{id}")).await?;
            }
        }
        self.sweep(SweepMode::Delete, progress).await
    }

    /// Returns whether no running or future backup can start to use the unreferenced files that backup `id` wrote.
    fn is_over(&self, id: BackupId) -> bool {
        self.kept.last().is_some_and(|newest| id <= newest.id)
            && !self.unfinished.range(id..).any(|(_, marker)| marker.parent < Some(id))
    }

    async fn sweep(&self, mode: SweepMode, progress: &Progress) -> Result<SweepStats> {
        progress.set_total(self.kept.iter().map(BackupManifest::total).sum::<ItemCounts>().bytes);
        let directories = self.repository.partitions().await?;
        let sweeps = stream::iter(&directories).map(|directory| self.sweep_partition(directory, mode, progress));
        let (mut sweeps, mut total) = (sweeps.buffer_unordered(PARTITION_CONCURRENCY), SweepStats::default());
        while let Some(stats) = sweeps.try_next().await? {
            total.files += stats.files;
            total.bytes += stats.bytes;
            total.defects.merge(&stats.defects);
        }
        Ok(total)
    }

    async fn sweep_partition(
        &self,
        directory: &PartitionDirectory<'_>,
        mode: SweepMode,
        progress: &Progress,
    ) -> Result<SweepStats> {
        let (inventory, memory) = (&directory.list().await?, &MemoryBudget::new());
        let (defects, _) =
            PartitionCheck { inventory, depth: VerifyDepth::Files, memory, progress }.backups(&self.kept).await?;
        // An unusable file hides the files that it refers to, and the operator may have another copy of it.
        if !defects.is_empty() {
            return Ok(SweepStats { defects, ..SweepStats::default() });
        }
        let garbage = || {
            let unreferenced = inventory.files().filter(|(_, state)| *state == FileState::Unreferenced);
            unreferenced.map(|(file, _)| file).filter(|file| self.is_over(file.backup))
        };
        if mode == SweepMode::Delete {
            let delete = async |file| self.repository.delete(&directory.path(&file)).await;
            stream::iter(garbage()).map(Ok).try_for_each_concurrent(DELETE_CONCURRENCY, delete).await?;
            directory.delete_partial_uploads(|id| self.is_over(id))?;
        }
        Ok(SweepStats { files: garbage().count() as u64, bytes: garbage().map(|it| u64::from(it.size)).sum(), defects })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_keeps_the_last_backup_of_each_period_that_has_one() {
        // Backups at midnight and noon from Thursday, January 1, to Tuesday, February 3, and one on February 10.
        let times = (0..68).chain([80]).rev().map(|half_days| WallTime::from_millis(half_days * DAY_MS / 2));
        let backups: Vec<_> = times.map(|time| (BackupId::generate(time, None), time)).collect();
        let kept = |retention: Retention| -> Vec<String> {
            retention.select(&backups).iter().map(|id| id.to_string()[4..11].to_owned()).collect()
        };
        let none = Retention::default();
        assert_eq!(kept(none).len(), backups.len());
        assert_eq!(kept(Retention { last: 3, ..none }), ["0203T00", "0203T12", "0210T00"]);
        assert_eq!(kept(Retention { daily: 3, ..none }), ["0202T12", "0203T12", "0210T00"]);
        assert_eq!(kept(Retention { weekly: 4, ..none }), ["0125T12", "0201T12", "0203T12", "0210T00"]);
        assert_eq!(kept(Retention { last: 2, monthly: 9, ..none }), ["0131T12", "0203T12", "0210T00"]);
    }
}
