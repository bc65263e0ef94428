//! Markers: the files with which running commands protect backups from `prune`.
//!
//! A command uploads its marker before it relies on a backup, renews it while it runs, and deletes it at the end.
//! `prune` explains why that suffices.
//!
//! A command that crashed leaves its marker behind. On the same machine, the process ID shows that it has ended.
//! Otherwise the marker expires, but only if two independent measures of its age agree: the storage's own file times,
//! and the authenticated time of renewal against the local clock.
//!
//! A reader may be unable to write to the repository. In a directory, it then holds a shared lock on `config.json`,
//! under which no backup is removed. S3 has no equivalent, so there the reader warns that it is unprotected.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::time::Duration;

use quorate_client::wall_clock_now;
use quorate_protocol::types::WallTime;
use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;

use super::{BackupId, CONFIG, MARKERS, Repository, blocking};
use crate::error::{BackupError, Defect, FileDefect, Result};
use crate::progress::Progress;
use crate::storage::Location;

const RENEWAL_INTERVAL: Duration = Duration::from_mins(5);
/// The time without a renewal after which a command counts as ended.
const RUNNING_LIFETIME: Duration = Duration::from_hours(3);
/// The time for which an interrupted backup or restore can count on being resumable.
const RESUMABLE_LIFETIME: Duration = Duration::from_hours(7 * 24);
/// The time for which a reader tries to upload its marker. A degraded S3 server can serve reads and fail all writes.
const READER_UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// The kind of command that owns a marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MarkerKind {
    Backup,
    Restore,
    Verify,
}

impl MarkerKind {
    const ALL: [Self; 3] = [Self::Backup, Self::Restore, Self::Verify];

    const fn suffix(self) -> &'static str {
        match self {
            Self::Backup => "",
            Self::Restore => ".restore",
            Self::Verify => ".verify",
        }
    }

    fn path(self, id: BackupId) -> String {
        format!("{MARKERS}/{id}{}", self.suffix())
    }
}

/// The content of a marker.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Marker {
    /// The newest finished backup at the time when this backup started.
    pub(crate) parent: Option<BackupId>,
    /// The backups that a restore or a verification reads.
    reads: Vec<BackupId>,
    renewed: Option<WallTime>,
    process: Option<ProcessId>,
}

impl Marker {
    /// Iterates over the backups that must stay.
    pub(crate) fn backups(&self) -> impl Iterator<Item = BackupId> {
        self.reads.iter().copied().chain(self.parent)
    }
}

/// A process, identified across machines and containers.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct ProcessId {
    /// The boot ID of the kernel and the PID namespace.
    namespace: String,
    pid: i32,
}

impl ProcessId {
    fn current() -> Option<Self> {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        let namespace = format!("{} {}", boot.trim(), fs::read_link("/proc/self/ns/pid").ok()?.display());
        Some(Self { namespace, pid: std::process::id().try_into().ok()? })
    }

    /// Returns whether the process has certainly ended.
    fn has_ended(&self) -> bool {
        Self::current().is_some_and(|current| current.namespace == self.namespace)
            && Pid::from_raw(self.pid.max(0)).is_some_and(|pid| test_kill_process(pid) == Err(rustix::io::Errno::SRCH))
    }
}

/// An authentic marker in the repository.
#[derive(Debug)]
pub(crate) struct StoredMarker {
    pub(crate) id: BackupId,
    pub(crate) kind: MarkerKind,
    pub(crate) content: Marker,
    /// The time of the last upload, by the clock of the storage.
    modified: WallTime,
}

/// The state of the command that owns a marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OwnerState {
    Running,
    Interrupted,
    Abandoned,
}

impl StoredMarker {
    pub(crate) fn path(&self) -> String {
        self.kind.path(self.id)
    }

    /// Returns the state of the owner. Without the time of the storage, the marker does not age.
    pub(crate) fn state(&self, local_now: WallTime, storage_now: Option<WallTime>) -> OwnerState {
        // A time in the future counts too, or the marker of a machine whose clock was ahead would stay for years.
        let by_content = local_now.as_millis().abs_diff(self.content.renewed.unwrap_or(self.id.time()).as_millis());
        let by_storage = storage_now.map_or(0, |now| now.as_millis().saturating_sub(self.modified.as_millis()));
        let age = Duration::from_millis(by_content.min(by_storage));
        if age > RESUMABLE_LIFETIME {
            OwnerState::Abandoned
        } else if age > RUNNING_LIFETIME || self.content.process.as_ref().is_some_and(ProcessId::has_ended) {
            OwnerState::Interrupted
        } else {
            OwnerState::Running
        }
    }
}

/// The files that have the name of a marker.
#[derive(Debug, Default)]
pub(crate) struct MarkerFiles {
    pub(crate) authentic: Vec<StoredMarker>,
    /// The paths of those that are not markers of this repository.
    pub(crate) invalid: Vec<String>,
    /// The paths of those that are listed, but cannot be read.
    unreadable: Vec<String>,
}

impl MarkerFiles {
    /// Fails unless it is known what all markers protect.
    pub(crate) fn require_readable(self) -> Result<Self> {
        let Some(path) = self.unreadable.first() else { return Ok(self) };
        Err(BackupError::Refused(format!(
            "cannot tell which files a running command needs: {path} {}; try again, or delete that file if no command \
             is running",
            Defect::Unreadable
        )))
    }
}

impl Repository {
    /// Reads all markers.
    pub(crate) async fn markers(&self) -> Result<MarkerFiles> {
        let mut files = MarkerFiles::default();
        let mut not_found = Vec::new();
        for (name, file) in self.storage.list(MARKERS).await? {
            let parse = |kind: MarkerKind| Some((kind, name.strip_suffix(kind.suffix())?.parse().ok()?));
            let Some((kind, id)) = MarkerKind::ALL.into_iter().find_map(parse) else { continue };
            match self.read_json(kind.path(id)).await {
                Err(BackupError::File(file)) if matches!(file.defect, Defect::Missing | Defect::Unreadable) => {
                    not_found.push(name);
                }
                Err(BackupError::File(file)) => files.invalid.push(file.path),
                content => {
                    files.authentic.push(StoredMarker { id, kind, content: content?, modified: modified(&file) });
                }
            }
        }
        if !not_found.is_empty() {
            let listed = self.storage.list(MARKERS).await?;
            not_found.retain(|name| listed.contains_key(name));
            files.unreadable = not_found.iter().map(|name| format!("{MARKERS}/{name}")).collect();
        }
        Ok(files)
    }

    /// Returns the backups that running or interrupted restores read.
    pub async fn restored_backups(&self) -> Result<BTreeSet<BackupId>> {
        let markers = self.markers().await?.authentic;
        let restores = markers.iter().filter(|marker| marker.kind == MarkerKind::Restore);
        Ok(restores.flat_map(|marker| marker.content.backups()).collect())
    }

    /// Returns the time by the clock of the storage. It writes an empty file, for which even a full disk has room.
    pub(crate) async fn storage_time(&self) -> Result<WallTime> {
        let path = format!("{MARKERS}/{}.clock", BackupId::generate(wall_clock_now(), None));
        self.upload(&path, Vec::new()).await?;
        let file = self.storage.metadata(&path).await;
        self.delete(&path).await?;
        Ok(modified(&file?.ok_or(FileDefect { path, defect: Defect::Missing })?))
    }

    /// Keeps readers without a marker from starting until the result is dropped. Fails if one is running.
    pub(crate) async fn exclude_unmarked_readers(&self) -> Result<Option<File>> {
        let Location::Directory(root) = self.location() else { return Ok(None) };
        let path = root.join(CONFIG);
        blocking(move || {
            // NFS grants an exclusive lock only on a file that is open for writing.
            let file = File::options().read(true).write(true).open(&path).or_else(|_| File::open(&path));
            let Ok(file) = file else { return Ok(None) };
            // The shared lock waits for another prune, but not for a reader.
            drop(file.lock_shared().and_then(|()| file.unlock()));
            match file.try_lock() {
                Ok(()) => Ok(Some(file)),
                // Without support for locks, no reader has one either.
                Err(TryLockError::Error(_)) => Ok(None),
                Err(TryLockError::WouldBlock) => Err(BackupError::Refused(format!(
                    "a running restore or verification has locked {}, so nothing was deleted; try again later",
                    path.display()
                ))),
            }
        })
        .await
    }

    async fn write_marker(&self, path: &str, marker: &Marker) -> Result<()> {
        let marker = Marker { renewed: Some(wall_clock_now()), process: ProcessId::current(), ..marker.clone() };
        self.write_json(path.to_owned(), &marker).await
    }
}

fn modified(file: &object_store::ObjectMeta) -> WallTime {
    WallTime::from_millis(file.last_modified.timestamp_millis().try_into().unwrap_or(0))
}

/// The marker of this process, which a task renews. Dropping the guard leaves the marker, as a crash does.
#[derive(Debug)]
pub struct MarkerGuard {
    repository: Repository,
    path: String,
    renewal: JoinHandle<()>,
    /// The lock of a reader that could not write its marker.
    lock: Option<File>,
}

impl MarkerGuard {
    /// Protects a backup for a restore, which must read the manifest only afterward.
    pub async fn for_restore(repository: &Repository, backup: BackupId, progress: &Progress) -> Self {
        Self::for_reader(repository, MarkerKind::Restore, vec![backup], progress).await
    }

    pub(crate) async fn for_reader(
        repository: &Repository,
        kind: MarkerKind,
        reads: Vec<BackupId>,
        progress: &Progress,
    ) -> Self {
        let path = kind.path(BackupId::generate(wall_clock_now(), None));
        let marker = Marker { reads, ..Marker::default() };
        let written = tokio::time::timeout(READER_UPLOAD_TIMEOUT, repository.write_marker(&path, &marker)).await;
        let mut this = Self::renewing(repository, kind, path, marker);
        let reason = match written {
            Ok(Ok(())) => return this,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("timed out writing {}", this.path),
        };
        if let Location::Directory(root) = repository.location() {
            let path = root.join(CONFIG);
            this.lock = blocking(move || File::open(path).ok().filter(|file| file.lock_shared().is_ok())).await;
        }
        if this.lock.is_none() {
            progress.warn(format!(
                "`quorate backup prune` can delete what this command reads; suspend it until the command has ended, or \
                 allow writes to {MARKERS}/ ({reason})"
            ));
        }
        this
    }

    pub(crate) async fn for_backup(repository: &Repository, id: BackupId, parent: Option<BackupId>) -> Result<Self> {
        let path = MarkerKind::Backup.path(id);
        let marker = Marker { parent, ..Marker::default() };
        repository.write_marker(&path, &marker).await?;
        Ok(Self::renewing(repository, MarkerKind::Backup, path, marker))
    }

    fn renewing(repository: &Repository, kind: MarkerKind, path: String, marker: Marker) -> Self {
        let renewal = tokio::spawn(renew(repository.clone(), kind, path.clone(), marker));
        Self { repository: repository.clone(), path, renewal, lock: None }
    }

    /// Checks that the marker has existed without interruption.
    pub(crate) async fn require_held(&self) -> Result<()> {
        match self.repository.decode(self.path.clone()).await {
            Err(BackupError::File(file)) => Err(BackupError::Refused(format!(
                "{file}, so files of this backup may have been pruned; it was not committed; run the command again"
            ))),
            other => other.map(drop),
        }
    }

    /// Ends the protection. If the repository fails, the marker stays until it expires.
    pub async fn release(self) {
        self.renewal.abort();
        // The credentials may not allow deletes. The marker of a restore would then hold its backup for days.
        if self.repository.delete(&self.path).await.is_err() && self.path.ends_with(MarkerKind::Restore.suffix()) {
            drop(self.repository.write_marker(&self.path, &Marker::default()).await);
        }
    }
}

async fn renew(repository: Repository, kind: MarkerKind, path: String, marker: Marker) {
    loop {
        tokio::time::sleep(RENEWAL_INTERVAL).await;
        // A backup whose marker has expired may have lost files, and `require_held` must notice that.
        if kind != MarkerKind::Backup || repository.decode(path.clone()).await.is_ok() {
            // Many renewals can fail before the marker expires.
            drop(repository.write_marker(&path, &marker).await);
        }
    }
}

impl Drop for MarkerGuard {
    fn drop(&mut self) {
        self.renewal.abort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_expires_only_if_both_clocks_agree() {
        let day = |days: u64| WallTime::from_millis(days * 86_400_000);
        let content = Marker { renewed: Some(day(100)), process: ProcessId::current(), ..Marker::default() };
        let id = BackupId::generate(day(90), None);
        let marker = StoredMarker { id, kind: MarkerKind::Restore, content, modified: day(500) };
        for (local, storage, expected) in [
            (100, Some(500), OwnerState::Running),
            (999, Some(500), OwnerState::Running),
            (100, Some(999), OwnerState::Running),
            (999, None, OwnerState::Running),
            (101, Some(501), OwnerState::Interrupted),
            (999, Some(506), OwnerState::Interrupted),
            (108, Some(508), OwnerState::Abandoned),
            (1, Some(508), OwnerState::Abandoned),
        ] {
            assert_eq!(marker.state(day(local), storage.map(day)), expected, "{local} {storage:?}");
        }
    }

    #[test]
    fn missing_process_has_ended_only_in_this_namespace() {
        let missing = ProcessId { pid: i32::MAX, ..ProcessId::current().unwrap() };
        assert!(missing.has_ended());
        assert!(!ProcessId { namespace: "another machine".to_owned(), ..missing }.has_ended());
    }
}
