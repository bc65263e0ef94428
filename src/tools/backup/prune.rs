//! Removes old backups and the files that only they need.
//!
//! Manifests are deleted first, so an interruption leaves only unreferenced files, which the next run deletes.
//!
//! # Concurrent commands
//!
//! A command uploads its marker, and then checks that the manifests or markers on which it relies still exist. `prune`
//! deletes manifests and markers, and then reads the markers again before it deletes any other file. One of the two
//! therefore sees the other.
//!
//! A running backup uses only the files of its *parent*, and files whose backup ID is above the parent's and not above
//! its own. After uploading its marker, it checks that the parent is still the newest backup. `prune` reads the markers
//! between two equal listings of the backups. Either it sees the marker, or the parent is the newest backup in those
//! listings or a later one. It keeps the files for both cases.
//!
//! # Intact backups
//!
//! Incomplete backups do not count toward the retention. To find them without reading the whole repository, `prune`
//! reads those files of a backup that are newer than the backups that it displaces. The older files are shared with
//! those backups, so the one that stays is intact if they were.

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
use crate::repository::{
    BackupId, FileRef, FileState, MarkerKind, OwnerState, PartitionDirectory, Repository, StoredMarker, manifest_path,
};
use crate::verify::{PartitionCheck, VerifyDepth, verify_manifests};

const DAY_MS: u64 = 86_400_000;
/// The number of concurrent deletes per partition.
const DELETE_CONCURRENCY: usize = 8;

/// The backups to keep of each cluster. A backup stays if any rule selects it, or if there is no rule.
///
/// Periods are in UTC, weeks start on Monday, and only periods that have a backup count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Retention {
    /// The number of most recent backups.
    pub last: usize,
    /// The age up to which all backups are kept. It counts back from the newest one, or from now if that is earlier.
    pub within: Option<Duration>,
    /// The number of days whose last backup is kept.
    pub daily: usize,
    /// The number of weeks whose last backup is kept.
    pub weekly: usize,
    /// The number of months whose last backup is kept.
    pub monthly: usize,
}

impl Retention {
    /// Returns the backups to keep, given those of one cluster with their start times, newest first.
    fn select(self, backups: &[(BackupId, WallTime)], now: WallTime) -> BTreeSet<BackupId> {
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
        // Neither a stopped schedule nor one wrong clock may make all other backups look old.
        let end = backups.first().map_or(now, |(_, newest)| now.min(*newest));
        let age = |time: WallTime| Duration::from_millis(end.as_millis().saturating_sub(time.as_millis()));
        let recent = backups.iter().filter(|(_, started)| self.within.is_some_and(|within| age(*started) <= within));
        (backups.iter().take(last).chain(recent).map(|(id, _)| *id))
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
    /// The unusable files of the remaining backups. Files that those may refer to are not deleted.
    pub defects: Defects,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SweepMode {
    Count,
    Delete,
}

/// The names of the manifests and the markers at one moment.
#[derive(Debug)]
struct Snapshot {
    names: Vec<BackupId>,
    markers: Vec<StoredMarker>,
    /// The paths of the markers that protect nothing.
    stale_markers: Vec<String>,
}

impl Snapshot {
    async fn read(repository: &Repository) -> Result<Self> {
        loop {
            let names = repository.manifest_names().await?;
            let files = repository.markers().await?.require_readable()?;
            if repository.manifest_names().await? == names {
                return Ok(Self { names, markers: files.authentic, stale_markers: files.invalid });
            }
        }
    }

    fn retain_markers(&mut self, is_needed: impl Fn(&StoredMarker) -> bool) {
        self.stale_markers.extend(self.markers.extract_if(.., |marker| !is_needed(marker)).map(|marker| marker.path()));
    }

    /// Returns whether the owner of a marker may use unreferenced files that backup `id` wrote.
    fn protects(&self, id: BackupId) -> bool {
        self.markers.iter().any(|marker| {
            let is_uploading = marker.kind == MarkerKind::Backup && marker.content.parent < Some(id) && id <= marker.id;
            // The manifest was deleted just after the owner had read it. It can refer to any file up to its own ID.
            is_uploading || marker.content.backups().any(|read| id <= read && self.names.binary_search(&read).is_err())
        })
    }
}

/// The decision which backups of a repository stay.
#[derive(Debug)]
pub struct PrunePlan<'a> {
    repository: &'a Repository,
    snapshot: Snapshot,
    kept: Vec<BackupManifest>,
    removed: Vec<BackupId>,
    /// The unusable manifests, which stay with all files up to their own ID until they are removed by name.
    unusable: Defects,
}

impl<'a> PrunePlan<'a> {
    /// Plans to remove the backups in `remove`, and those of the others that `retention` does not select and no other
    /// command needs.
    ///
    /// # Errors
    /// Fails if `remove` names a backup that is unknown, in use or the last intact one, or if another manifest belongs
    /// to a different repository.
    pub async fn new(
        repository: &'a Repository,
        retention: Retention,
        remove: &[BackupId],
        progress: &Progress,
    ) -> Result<Self> {
        let mut plan = Self::keeping_all(repository, remove).await?;
        plan.expire_markers(OwnerState::Interrupted, progress).await;
        let newest = plan.kept.last().map(|manifest| manifest.id);
        let markers = plan.snapshot.markers.iter();
        let in_use: BTreeMap<_, _> =
            markers.flat_map(|marker| marker.content.backups().map(|id| (id, marker.path()))).collect();
        let describe = |path| format!("a running or resumable command needs it; if there is none, delete {path}");
        for id in remove {
            let reason = match in_use.get(id) {
                _ if !plan.snapshot.names.contains(id) => "it does not exist; see `quorate backup list`".to_owned(),
                _ if newest == Some(*id) => "the next backup builds on it; create that backup first".to_owned(),
                Some(path) => describe(path),
                None => continue,
            };
            return Err(BackupError::Refused(format!("cannot remove backup {id}: {reason}")));
        }
        let mut keep = plan.select_intact(retention, remove, progress).await?;
        for (id, path) in &in_use {
            if keep.insert(*id) && plan.snapshot.names.contains(id) {
                progress.warn(format!("backup {id} is kept, because {}", describe(path)));
            }
        }
        let expired = plan.kept.extract_if(.., |manifest| !keep.contains(&manifest.id)).map(|manifest| manifest.id);
        plan.removed = expired.chain(remove.iter().copied()).collect::<BTreeSet<_>>().into_iter().collect();
        Ok(plan)
    }

    /// Deletes the files that no finished or running backup needs, including those of resumable ones.
    pub(crate) async fn reclaim(repository: &'a Repository) -> Result<SweepStats> {
        let progress = Progress::default();
        let mut plan = Self::keeping_all(repository, &[]).await?;
        plan.expire_markers(OwnerState::Running, &progress).await;
        plan.execute(&progress).await
    }

    /// Reads the repository. Defects of the manifests in `ignored` do not count.
    async fn keeping_all(repository: &'a Repository, ignored: &[BackupId]) -> Result<Self> {
        let (mut snapshot, kept, unusable) = loop {
            let snapshot = Snapshot::read(repository).await?;
            let mut kept = Vec::new();
            let mut unusable = Defects::default();
            for id in &snapshot.names {
                let defects = if ignored.contains(id) { &mut Defects::default() } else { &mut unusable };
                kept.extend(repository.listed_manifests(&[*id], defects).await?);
            }
            // Another prune may have deleted a manifest whose reader is not in the snapshot.
            if repository.manifest_names().await? == snapshot.names {
                break (snapshot, kept, unusable);
            }
        };
        // With the `config.json` of another repository, every backup would look like garbage.
        if unusable.files().any(|(_, defect, _)| defect == Defect::Foreign) {
            return Err(BackupError::Refused(format!(
                "cannot tell which files are needed, so nothing was deleted:\n{unusable}remove these backups with \
                 --remove, or move them to the repository that they belong to"
            )));
        }
        snapshot
            .retain_markers(|marker| marker.kind != MarkerKind::Backup || kept.iter().all(|done| done.id != marker.id));
        Ok(Self { repository, snapshot, kept, removed: Vec::new(), unusable })
    }

    /// Drops the markers of commands that have ended, except those of interrupted restores. Backups in the state
    /// `resumable` keep theirs until a later backup has finished.
    async fn expire_markers(&mut self, resumable: OwnerState, progress: &Progress) {
        if self.snapshot.markers.is_empty() {
            return;
        }
        let storage_time = self.repository.storage_time().await;
        let storage_time = storage_time.inspect_err(|error| progress.warn(format!("no marker expires: {error}"))).ok();
        let newest = self.kept.last().map(|manifest| manifest.id);
        self.snapshot.retain_markers(|marker| match (marker.kind, marker.state(wall_clock_now(), storage_time)) {
            (_, OwnerState::Running) | (MarkerKind::Restore, OwnerState::Interrupted) => true,
            // A parent above the newest backup has a manifest that cannot be read at present.
            (MarkerKind::Backup, state) => state == resumable && marker.content.parent >= newest,
            _ => false,
        });
    }

    /// Returns the backups that `retention` selects among all backups or among the intact ones, and the protected ones.
    async fn select_intact(
        &self,
        retention: Retention,
        remove: &[BackupId],
        progress: &Progress,
    ) -> Result<BTreeSet<BackupId>> {
        // The backups of a new, empty cluster must not displace those of the cluster that it replaces.
        let mut clusters = BTreeMap::<_, Vec<_>>::new();
        for manifest in self.kept.iter().rev() {
            clusters.entry(manifest.source).or_default().push(manifest);
        }
        let mut incomplete = BTreeSet::new();
        loop {
            let mut keep = BTreeSet::new();
            // The oldest intact backup that each kept one displaces.
            let mut displaced = BTreeMap::new();
            let mut reasons = BTreeMap::new();
            for manifests in clusters.values() {
                let backups: Vec<_> = manifests.iter().map(|manifest| (manifest.id, manifest.started)).collect();
                let mut selected = select_in_cluster(retention, &backups, remove, &incomplete)?;
                let remaining: Vec<_> =
                    manifests.iter().copied().filter(|manifest| !remove.contains(&manifest.id)).collect();
                let intact: Vec<_> =
                    remaining.iter().copied().filter(|manifest| !incomplete.contains(&manifest.id)).collect();
                for (id, reason) in [protected(&remaining, &selected), protected(&intact, &selected)].concat() {
                    if selected.insert(id) {
                        reasons.insert(id, reason);
                    }
                }
                let mut successor = None;
                for (id, _) in backups.iter().filter(|(id, _)| !incomplete.contains(id)) {
                    if selected.contains(id) {
                        successor = Some(*id);
                    } else {
                        displaced.extend(successor.map(|successor| (successor, *id)));
                    }
                }
                keep.extend(selected);
            }
            let reads = |id, file: &FileRef| displaced.get(&id).is_some_and(|oldest| file.backup > *oldest);
            let defects = match keep.len() == self.kept.len() && incomplete.is_empty() {
                true => Defects::default(),
                false => verify_manifests(self.repository, &self.kept, VerifyDepth::Files, &reads, progress).await?,
            };
            if defects.backups().is_subset(&incomplete) {
                for (id, reason) in reasons {
                    progress.warn(format!("backup {id} is kept, because {reason}"));
                }
                return Ok(keep);
            }
            incomplete.extend(defects.backups());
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
        let repository = self.repository;
        if !self.removed.is_empty() {
            let _lock = repository.exclude_unmarked_readers().await?;
            // Planning takes a while, and a restore that has started since must remain resumable.
            let markers = repository.markers().await?.require_readable()?.authentic;
            let new = markers.iter().filter(|marker| !self.snapshot.stale_markers.contains(&marker.path()));
            if let Some(id) = new.flat_map(|marker| marker.content.backups()).find(|id| self.removed.contains(id)) {
                return Err(BackupError::Refused(format!(
                    "a command has started to read backup {id}, so nothing was deleted; run `prune` again"
                )));
            }
            for id in &self.removed {
                repository.delete(&manifest_path(*id)).await?;
            }
        }
        for path in &self.snapshot.stale_markers {
            repository.delete(path).await?;
        }
        Self::keeping_all(repository, &[]).await?.sweep(SweepMode::Delete, progress).await
    }

    async fn sweep(&self, mode: SweepMode, progress: &Progress) -> Result<SweepStats> {
        progress.set_total(self.kept.iter().map(BackupManifest::total).sum::<ItemCounts>().bytes);
        let directories = self.repository.partitions().await?;
        let sweeps = stream::iter(&directories).map(|directory| self.sweep_partition(directory, mode, progress));
        let mut sweeps = sweeps.buffer_unordered(PARTITION_CONCURRENCY);
        let mut total = SweepStats::default();
        total.defects.merge(&self.unusable);
        let mut failure = None;
        while let Some(result) = sweeps.next().await {
            let stats = match result {
                Ok(stats) => stats,
                Err(error) => {
                    failure.get_or_insert(error);
                    continue;
                }
            };
            total.files += stats.files;
            total.bytes += stats.bytes;
            total.defects.merge(&stats.defects);
        }
        failure.map_or(Ok(total), Err)
    }

    async fn sweep_partition(
        &self,
        directory: &PartitionDirectory<'_>,
        mode: SweepMode,
        progress: &Progress,
    ) -> Result<SweepStats> {
        let inventory = &directory.list().await?;
        let partial_uploads = directory.partial_uploads()?;
        let memory = &MemoryBudget::new();
        let check = PartitionCheck { inventory, depth: VerifyDepth::Files, reads: &|_, _| false, memory, progress };
        let (defects, _) = check.backups(&self.kept).await?;
        let unreferenced =
            || inventory.files().filter(|(_, state)| *state == FileState::Unreferenced).map(|entry| entry.0);
        let writers = unreferenced().map(|file| file.backup).chain(partial_uploads.iter().map(|(id, _)| *id));
        let mut over = self.without_users(writers.collect(), mode).await?;
        // An unusable file hides the files that it refers to, and the operator may have another copy of it.
        let newest_incomplete = defects.backups().pop_last();
        over.retain(|id| Some(*id) > newest_incomplete);
        let garbage = || unreferenced().filter(|file| over.contains(&file.backup));
        if mode == SweepMode::Delete {
            let delete = async |file| {
                if inventory.is_suspect(&file) {
                    self.repository.delete(&directory.flag_path(&file)).await?;
                }
                self.repository.delete(&directory.path(&file)).await
            };
            stream::iter(garbage()).map(Ok).try_for_each_concurrent(DELETE_CONCURRENCY, delete).await?;
            for (_, path) in partial_uploads.iter().filter(|(id, _)| over.contains(id)) {
                directory.delete_partial_upload(path)?;
            }
        }
        Ok(SweepStats {
            files: garbage().count() as u64,
            bytes: garbage().map(|file| u64::from(file.size)).sum(),
            defects,
        })
    }

    /// Returns those of `writers` whose unreferenced files no command can use. The files must have been listed before.
    async fn without_users(&self, mut writers: BTreeSet<BackupId>, mode: SweepMode) -> Result<BTreeSet<BackupId>> {
        // An unusable manifest can refer to the files of any earlier backup.
        let newest_unusable = self.unusable.backups().pop_last();
        writers.retain(|id| !self.snapshot.protects(*id) && Some(*id) > newest_unusable);
        let newest = self.kept.last().map(|manifest| manifest.id);
        // A later ID belongs to a failed backup, or to one that has started since the snapshot.
        if mode == SweepMode::Delete && writers.last().copied() > newest {
            let current = Snapshot::read(self.repository).await?;
            writers.retain(|id| Some(*id) <= newest || current.names == self.snapshot.names && !current.protects(*id));
        }
        Ok(writers)
    }
}

/// Returns the backups that stay in addition to `selected` and the reasons, given those of one cluster, newest first.
fn protected(backups: &[&BackupManifest], selected: &BTreeSet<BackupId>) -> Vec<(BackupId, &'static str)> {
    let snapshot = backups.iter().find(|backup| backup.snapshot.is_some());
    // Once a loss has been accepted, the newest backup lacks nothing, although the item may not be restored yet.
    let needed: BTreeSet<_> =
        backups.iter().filter(|backup| selected.contains(&backup.id)).flat_map(|backup| &backup.missing.kept).collect();
    let last_copies = backups.iter().filter(|backup| needed.contains(&backup.id));
    (snapshot.map(|backup| (backup.id, "it is the newest snapshot")).into_iter())
        .chain(last_copies.map(|backup| (backup.id, "it is the last one with an item that later backups lack")))
        .collect()
}

/// Returns the backups to keep, given those of one cluster with their start times, newest first.
fn select_in_cluster(
    retention: Retention,
    backups: &[(BackupId, WallTime)],
    remove: &[BackupId],
    incomplete: &BTreeSet<BackupId>,
) -> Result<BTreeSet<BackupId>> {
    let remaining: Vec<_> = backups.iter().copied().filter(|(id, _)| !remove.contains(id)).collect();
    let intact: Vec<_> = remaining.iter().copied().filter(|(id, _)| !incomplete.contains(id)).collect();
    let now = wall_clock_now();
    if !intact.is_empty() || remaining.is_empty() {
        return Ok(&retention.select(&remaining, now) | &retention.select(&intact, now));
    }
    match backups.iter().find(|(id, _)| !incomplete.contains(id)) {
        Some((id, _)) => Err(BackupError::Refused(format!(
            "cannot remove backup {id}: the other backups of its cluster are incomplete; create a new backup first"
        ))),
        // Each of them may have data that the others have lost.
        None => Ok(Retention::default().select(&remaining, now)),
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
        let kept_on = |day: u64, retention: Retention| -> Vec<String> {
            let selected = retention.select(&backups, WallTime::from_millis(day * DAY_MS));
            selected.iter().map(|id| id.to_string()[4..11].to_owned()).collect()
        };
        let kept = |retention| kept_on(1_000, retention);
        let none = Retention::default();
        assert_eq!(kept(none).len(), backups.len());
        assert_eq!(kept(Retention { last: 3, ..none }), ["0203T00", "0203T12", "0210T00"]);
        assert_eq!(kept(Retention { daily: 3, ..none }), ["0202T12", "0203T12", "0210T00"]);
        assert_eq!(kept(Retention { weekly: 4, ..none }), ["0125T12", "0201T12", "0203T12", "0210T00"]);
        assert_eq!(kept(Retention { last: 2, monthly: 9, ..none }), ["0131T12", "0203T12", "0210T00"]);
        let within = |days: u64| Retention { within: Some(Duration::from_hours(24 * days)), ..none };
        assert_eq!(kept(within(7)), ["0203T00", "0203T12", "0210T00"]);
        // On February 4, the newest backup is dated in the future.
        assert_eq!(kept_on(34, within(1)), ["0203T00", "0203T12", "0210T00"]);
    }
}
