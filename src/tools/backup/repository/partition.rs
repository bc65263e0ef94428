//! The directory that holds the files of one partition, for all backups of one cluster.
//!
//! No file refers to one in another directory. Every operation therefore lists and checks one partition at a time, and
//! never needs a list of the whole repository in memory.
//!
//! A command that finds a corrupt or unreadable file flags it as *suspect*, with an empty file `NAME.suspect`. Later
//! commands read a suspect file before they rely on it. The flag decides nothing else, so it needs no authentication,
//! and a file that was replaced from a copy is usable again.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::OnceCell;

use super::{BackupId, DATA, Repository, corrupt};
use crate::error::{BackupError, Defect, FileDefect, Result};
use crate::segment::PartitionManifest;
use crate::storage::{Location, StorageError};

const SUSPECT_SUFFIX: &str = ".suspect";

/// The type of a file's content, which is also its extension.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum FileKind {
    Partition,
    Index,
    Data,
    Blob,
}

impl FileKind {
    const ALL: [Self; 4] = [Self::Partition, Self::Index, Self::Data, Self::Blob];

    const fn extension(self) -> &'static str {
        match self {
            Self::Partition => "partition",
            Self::Index => "index",
            Self::Data => "data",
            Self::Blob => "blob",
        }
    }
}

/// The name and the size of a file in a partition's directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct FileRef {
    /// The backup that wrote the file. Later backups may share it.
    pub(crate) backup: BackupId,
    /// The position among the files that this backup wrote to the directory.
    pub(crate) number: u32,
    pub(crate) kind: FileKind,
    /// The size in the repository, in bytes.
    pub(crate) size: u32,
}

impl FileRef {
    fn name(&self) -> String {
        format!("{}-{}.{}", self.backup, self.number, self.kind.extension())
    }

    /// Parses a file name. Returns `None` for a file of another program, which is neither read nor deleted.
    fn parse(name: &str, size: u64) -> Option<Self> {
        let (stem, extension) = name.split_once('.')?;
        let (backup, number) = stem.rsplit_once('-')?;
        let kind = FileKind::ALL.into_iter().find(|kind| kind.extension() == extension)?;
        let size = size.try_into().unwrap_or(u32::MAX);
        Some(Self { backup: backup.parse().ok()?, number: number.parse().ok()?, kind, size })
            .filter(|file| file.name() == name)
    }
}

/// The knowledge that the current operation has gained about a listed file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileState {
    /// No backup that was examined needs the file.
    Unreferenced,
    /// A backup needs the file, which has not been read.
    Referenced,
    Intact,
    Corrupt,
    Unreadable,
}

/// An entry of an [`Inventory`]. It takes 12 bytes, because a partition with a large bucket has millions of files.
#[derive(Debug)]
struct ListedFile {
    number: u32,
    kind: FileKind,
    size: u32,
    state: Cell<FileState>,
}

/// The files of each backup, sorted by number and kind.
type ListedFiles = BTreeMap<BackupId, Vec<ListedFile>>;

/// A listing of a partition's directory.
#[derive(Debug)]
pub(crate) struct Inventory<'a> {
    pub(crate) directory: &'a PartitionDirectory<'a>,
    files: ListedFiles,
    /// The files that are flagged as suspect, with a size of 0.
    suspects: BTreeSet<FileRef>,
    /// Another listing, which is made once the first lacks a file.
    second: OnceCell<(ListedFiles, BTreeSet<FileRef>)>,
}

impl Inventory<'_> {
    pub(crate) fn is_suspect(&self, file: &FileRef) -> bool {
        let flag = FileRef { size: 0, ..*file };
        self.suspects.contains(&flag) || self.second.get().is_some_and(|(_, suspects)| suspects.contains(&flag))
    }

    /// Passes on the result of reading a listed file. If the file was not found after all, it is flagged.
    pub(crate) async fn confirm_read<T>(&self, file: &FileRef, result: Result<T>) -> Result<T> {
        let Err(BackupError::File(FileDefect { path, defect: Defect::Missing })) = result else { return result };
        self.directory.flag(file).await;
        Err(FileDefect { path, defect: Defect::Unreadable }.into())
    }

    /// Marks a file as needed and returns its state. Fails if two listings lack the file or show another size.
    pub(crate) async fn require(&self, file: &FileRef) -> Result<&Cell<FileState>> {
        if let Ok(state) = self.mark(&self.files, file) {
            return Ok(state);
        }
        let list = || async { self.directory.list().await.map(|second| (second.files, second.suspects)) };
        self.mark(&Box::pin(self.second.get_or_try_init(list)).await?.0, file)
    }

    fn mark<'a>(&self, listing: &'a ListedFiles, file: &FileRef) -> Result<&'a Cell<FileState>> {
        let unusable = |defect| Err(FileDefect { path: self.directory.path(file), defect }.into());
        let files = listing.get(&file.backup).map_or(&[][..], Vec::as_slice);
        let found = files.binary_search_by_key(&(file.number, file.kind), |listed| (listed.number, listed.kind));
        let Some(listed) = found.ok().and_then(|at| files.get(at)) else { return unusable(Defect::Missing) };
        if listed.state.get() == FileState::Unreferenced {
            listed.state.set(FileState::Referenced);
        }
        match listed.size == file.size {
            true => Ok(&listed.state),
            false => unusable(Defect::WrongSize { found: listed.size, expected: file.size }),
        }
    }

    /// Iterates over the files in the order of their backups and numbers.
    pub(crate) fn files(&self) -> impl DoubleEndedIterator<Item = (FileRef, FileState)> {
        self.files.iter().flat_map(|(&backup, files)| {
            files.iter().map(move |file| {
                (FileRef { backup, number: file.number, kind: file.kind, size: file.size }, file.state.get())
            })
        })
    }
}

/// The directory of one partition of one source cluster.
#[derive(Debug)]
pub(crate) struct PartitionDirectory<'a> {
    pub(crate) repository: &'a Repository,
    /// See `BackupManifest::source`.
    pub(crate) source: u64,
    pub(crate) partition: usize,
}

impl Repository {
    pub(crate) const fn partition(&self, source: u64, partition: usize) -> PartitionDirectory<'_> {
        PartitionDirectory { repository: self, source, partition }
    }

    /// Lists the directories of all partitions, including those that no backup uses any more.
    pub(crate) async fn partitions(&self) -> Result<Vec<PartitionDirectory<'_>>> {
        let mut all = Vec::new();
        for name in self.storage.entries(DATA).await?.directories {
            let Ok(source) = u64::from_str_radix(&name, 16) else { continue };
            let partitions = self.storage.entries(&format!("{DATA}/{name}")).await?.directories;
            all.extend(partitions.iter().filter_map(|name| Some(self.partition(source, name.parse().ok()?))));
        }
        Ok(all)
    }
}

impl PartitionDirectory<'_> {
    fn prefix(&self) -> String {
        format!("{DATA}/{:016x}/{}", self.source, self.partition)
    }

    pub(crate) fn path(&self, file: &FileRef) -> String {
        format!("{}/{}", self.prefix(), file.name())
    }

    /// Returns the error for a file whose content is invalid.
    pub(crate) fn corrupt(&self, file: &FileRef) -> BackupError {
        corrupt(self.path(file))
    }

    pub(crate) async fn list(&self) -> Result<Inventory<'_>> {
        let mut files = BTreeMap::<_, Vec<_>>::new();
        let mut suspects = BTreeSet::new();
        let add = |name: &str, listed: &object_store::ObjectMeta| {
            suspects.extend(name.strip_suffix(SUSPECT_SUFFIX).and_then(|name| FileRef::parse(name, 0)));
            if let Some(FileRef { backup, number, kind, size }) = FileRef::parse(name, listed.size) {
                let state = Cell::new(FileState::Unreferenced);
                files.entry(backup).or_default().push(ListedFile { number, kind, size, state });
            }
        };
        self.repository.storage.list_once(&self.prefix(), add).await?;
        for files in files.values_mut() {
            files.sort_unstable_by_key(|file| (file.number, file.kind));
        }
        Ok(Inventory { directory: self, files, suspects, second: OnceCell::new() })
    }

    /// Reads a file, and flags it if it is corrupt or unreadable.
    pub(crate) async fn read(&self, file: &FileRef) -> Result<Bytes> {
        let result = self.repository.decode(self.path(file)).await;
        if matches!(result, Err(BackupError::File(FileDefect { defect: Defect::Corrupt | Defect::Unreadable, .. }))) {
            self.flag(file).await;
        }
        Ok(result?.content.into())
    }

    async fn flag(&self, file: &FileRef) {
        // If the repository is read-only, the file is found again by the scrub.
        drop(self.repository.upload(&self.flag_path(file), Vec::new()).await);
    }

    pub(crate) fn flag_path(&self, file: &FileRef) -> String {
        self.path(file) + SUSPECT_SUFFIX
    }

    pub(crate) async fn read_manifest(&self, file: &FileRef) -> Result<PartitionManifest> {
        postcard::from_bytes(&self.read(file).await?).map_err(|_| self.corrupt(file))
    }

    pub(crate) async fn write(
        &self,
        backup: BackupId,
        number: u32,
        kind: FileKind,
        content: Vec<u8>,
    ) -> Result<FileRef> {
        let file = FileRef { backup, number, kind, size: 0 };
        Ok(FileRef { size: self.repository.write(self.path(&file), None, content).await?, ..file })
    }

    /// Lists the temporary files of uploads to a local directory, which a killed backup leaves behind. `object_store`
    /// names them `NAME#N` and hides them from its listings.
    pub(crate) fn partial_uploads(&self) -> Result<Vec<(BackupId, PathBuf)>> {
        let Location::Directory(root) = self.repository.location() else { return Ok(Vec::new()) };
        let list = || -> io::Result<_> {
            let mut found = Vec::new();
            for entry in fs::read_dir(root.join(self.prefix()))? {
                let entry = entry?;
                let file = entry.file_name().to_str().and_then(|name| FileRef::parse(name.split_once('#')?.0, 0));
                found.extend(file.map(|file| (file.backup, entry.path())));
            }
            Ok(found)
        };
        Ok(list().map_err(|error| StorageError::new(self.repository.location(), "list", &self.prefix(), &error))?)
    }

    pub(crate) fn delete_partial_upload(&self, path: &Path) -> Result<()> {
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(StorageError::new(self.repository.location(), "clean", &self.prefix(), &error).into())
            }
            _ => Ok(()),
        }
    }
}
