//! Checks that the files of backups exist and are intact. No cluster is needed.

use std::collections::BTreeSet;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::PARTITION_CONCURRENCY;
use crate::error::{BackupError, Defect, Defects, FileDefect, Result};
use crate::manifest::{BackupManifest, ItemCounts};
use crate::memory::MemoryBudget;
use crate::progress::Progress;
use crate::repository::{BackupId, FileRef, FileState, Inventory, MarkerGuard, MarkerKind, Repository, manifest_path};
use crate::segment::{BLOB_BYTES, IndexEntry, Segment};

/// The amount of a backup that a verification reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VerifyDepth {
    /// Check that every file exists with the right size. Only suspect files and those that refer to others are read.
    Files,
    /// Also authenticate and decode every file, and compare the number of items and the size of each object.
    Data,
}

/// Selects the files of a backup that a check reads, in addition to suspect files and those that refer to others.
pub(crate) type ReadFilter<'a> = &'a dyn Fn(BackupId, &FileRef) -> bool;

/// Verifies one backup or all of them, and returns their manifests and the unusable files. Shared data is read once.
///
/// # Errors
/// Fails if the repository cannot be accessed, or if a backup has data that this version cannot restore.
pub async fn verify(
    repository: &Repository,
    backup: Option<BackupId>,
    depth: VerifyDepth,
    progress: &Progress,
) -> Result<(Vec<BackupManifest>, Defects)> {
    let names = match backup {
        Some(id) => vec![id],
        None => repository.manifest_names().await?,
    };
    let marker = MarkerGuard::for_reader(repository, MarkerKind::Verify, names.clone(), progress).await;
    let check = async {
        let mut defects = Defects::default();
        let manifests = match backup {
            Some(id) => Vec::from_iter(repository.manifest(id, &mut defects).await?),
            None => repository.listed_manifests(&names, &mut defects).await?,
        };
        let reads = |_, _: &FileRef| depth == VerifyDepth::Data;
        defects.merge(&verify_manifests(repository, &manifests, depth, &reads, progress).await?);
        Ok((manifests, defects))
    };
    let result = check.await;
    marker.release().await;
    result
}

/// Checks the files of backups. At `VerifyDepth::Data`, it also reads all indexes and compares the counts.
pub(crate) async fn verify_manifests(
    repository: &Repository,
    manifests: &[BackupManifest],
    depth: VerifyDepth,
    reads: ReadFilter<'_>,
    progress: &Progress,
) -> Result<Defects> {
    progress.set_total(manifests.iter().map(BackupManifest::total).sum::<ItemCounts>().bytes);
    let mut partitions = BTreeSet::new();
    for manifest in manifests {
        manifest.require_supported()?;
        partitions.extend(
            manifest.partitions.iter().enumerate().filter_map(|(at, file)| file.and(Some((manifest.source, at)))),
        );
        if !manifest.dynamodb_tables.is_empty() {
            partitions.insert((manifest.source, manifest.definitions_directory()));
        }
    }
    let memory = &MemoryBudget::new();
    let checks = stream::iter(partitions).map(async |(source, partition)| {
        let directory = repository.partition(source, partition);
        PartitionCheck { inventory: &directory.list().await?, depth, reads, memory, progress }.backups(manifests).await
    });
    let mut checks = checks.buffer_unordered(PARTITION_CONCURRENCY);
    let mut defects = Defects::default();
    let mut totals = vec![ItemCounts::default(); manifests.len()];
    while let Some((found, counts)) = checks.try_next().await? {
        defects.merge(&found);
        totals.iter_mut().zip(counts).for_each(|(total, counts)| *total += counts);
    }
    let incomplete = defects.backups();
    for (manifest, total) in manifests.iter().zip(totals) {
        if depth == VerifyDepth::Data && total != manifest.total() && !incomplete.contains(&manifest.id) {
            defects.insert(manifest.id, invalid_manifest(manifest.id));
        }
    }
    Ok(defects)
}

/// Returns the defect of a manifest that has invalid names, or whose counts differ from its intact files.
pub(crate) fn invalid_manifest(id: BackupId) -> FileDefect {
    FileDefect { path: manifest_path(id), defect: Defect::Corrupt }
}

/// A traversal of the files that backups need from one partition. It marks them in the inventory.
pub(crate) struct PartitionCheck<'a> {
    pub(crate) inventory: &'a Inventory<'a>,
    pub(crate) depth: VerifyDepth,
    pub(crate) reads: ReadFilter<'a>,
    /// The budget for the files that are being decoded, before and after decompression.
    pub(crate) memory: &'a MemoryBudget,
    pub(crate) progress: &'a Progress,
}

impl PartitionCheck<'_> {
    /// Returns the unusable files and, for each backup, the counts of the entries that were read.
    pub(crate) async fn backups(&self, manifests: &[BackupManifest]) -> Result<(Defects, Vec<ItemCounts>)> {
        let directory = self.inventory.directory;
        let mut defects = Defects::default();
        let mut counts = vec![ItemCounts::default(); manifests.len()];
        for (manifest, counts) in manifests.iter().zip(&mut counts) {
            if (manifest.source, manifest.definitions_directory()) == (directory.source, directory.partition) {
                for (file, tables) in manifest.dynamodb_tables.files() {
                    let decode = async || tables.read(directory, &file).await.map(drop);
                    defects.absorb(manifest.id, self.file(manifest.id, &file, decode).await)?;
                }
            }
            let Some(file) = manifest.partition(directory.source, directory.partition) else { continue };
            let read = async {
                self.inventory.require(&file).await?;
                directory.read_manifest(&file).await
            };
            for segment in defects.absorb(manifest.id, read.await)?.unwrap_or_default().segments {
                let decode = async || {
                    let _memory = self.memory.reserve(segment.bytes.saturating_add(segment.data.size.into())).await;
                    segment.read_data(directory).await?.try_for_each(|entry| entry.map(drop))
                };
                defects.absorb(manifest.id, self.file(manifest.id, &segment.data, decode).await)?;
                let found = self.index(manifest.id, &segment, &mut defects).await;
                *counts += defects.absorb(manifest.id, found)?.unwrap_or_default();
                self.progress.advance(segment.current_bytes);
            }
        }
        Ok((defects, counts))
    }

    async fn index(&self, backup: BackupId, segment: &Segment, defects: &mut Defects) -> Result<ItemCounts> {
        let mut counts = ItemCounts::default();
        self.inventory.require(&segment.index).await?;
        if segment.has_blobs || self.depth == VerifyDepth::Data || self.must_read(backup, &segment.index) {
            for entry in segment.read_index(self.inventory.directory).await? {
                let (_, entry) = entry?;
                entry.require_supported(backup)?;
                if entry.blobs.is_some() && entry.blob_files().len() as u64 != entry.size.div_ceil(BLOB_BYTES as u64) {
                    return Err(self.inventory.directory.corrupt(&segment.index));
                }
                counts += entry.counts();
                self.blobs(backup, &entry, defects).await?;
            }
        }
        Ok(counts)
    }

    async fn blobs(&self, backup: BackupId, entry: &IndexEntry, defects: &mut Defects) -> Result<()> {
        let directory = self.inventory.directory;
        let mut remaining = entry.size;
        for file in entry.blob_files() {
            let expected = remaining.min(BLOB_BYTES as u64);
            let decode = async || {
                let _memory = self.memory.reserve(expected + u64::from(file.size)).await;
                if directory.read(file).await?.len() as u64 == expected { Ok(()) } else { Err(directory.corrupt(file)) }
            };
            defects.absorb(backup, self.file(backup, file, decode).await)?;
            remaining -= expected;
            self.progress.advance(expected);
        }
        Ok(())
    }

    fn must_read(&self, backup: BackupId, file: &FileRef) -> bool {
        self.inventory.is_suspect(file) || (self.reads)(backup, file)
    }

    /// Checks a file that refers to no other. `decode` runs at most once per file.
    async fn file(&self, backup: BackupId, file: &FileRef, decode: impl AsyncFnOnce() -> Result<()>) -> Result<()> {
        let state = self.inventory.require(file).await?;
        if state.get() == FileState::Referenced && self.must_read(backup, file) {
            state.set(match self.inventory.confirm_read(file, decode().await).await {
                Err(BackupError::File(FileDefect { defect: Defect::Unreadable, .. })) => FileState::Unreadable,
                Err(BackupError::File(_)) => FileState::Corrupt,
                other => other.map(|()| FileState::Intact)?,
            });
        }
        let defect = match state.get() {
            FileState::Corrupt => Defect::Corrupt,
            FileState::Unreadable => Defect::Unreadable,
            _ => return Ok(()),
        };
        Err(FileDefect { path: self.inventory.directory.path(file), defect }.into())
    }
}
