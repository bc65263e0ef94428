//! Ties the chunk directory to its data directory.
//!
//! Anti-entropy compares rows, so it would not notice a chunk directory that is unmounted, emptied or outdated. The
//! file `identity` in the directory and the record `chunk-dir` in the database therefore share two random numbers:
//!
//! - The *ID* never changes. A directory with another ID, or with none, is refused. One flipped bit is corrected.
//! - The *stamp* changes whenever the store is opened or closed. If the stamps differ, the two directories are from
//!   different times. If the inodes of the file or of the data directory differ from the recorded ones, one of the two
//!   is a copy. In both cases, every row must have its file.
//!
//! The file is locked with flock(2), because a cloned data directory has the same ID.

use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use quorate_protocol::types::plural;

use super::files::{QUARANTINE_PREFIX, is_dropped_name};
use crate::bit_errors::differ_in_one_bit;
use crate::column_family::CfName;
use crate::dir_identity::file_identity;
use crate::directory::{DIRECTORY_MODE, is_empty, sync_dir_entry};
use crate::live_files::if_found;
use crate::meta::{self, MetaError, MetaStore};
use crate::options::StoreOptions;

const DEFAULT_DIRECTORY: &str = "chunks";
const IDENTITY_FILE: &str = "identity";
/// The entries that `mkfs` and the server's health check create in a chunk directory.
const OTHER_ENTRIES: [&str; 2] = ["lost+found", "disk-probe"];
/// The length of the ID and of the stamp, in hexadecimal digits.
const DIGITS: usize = 16;
const LOST_DISK: &str = "if the files are lost and `quorate cluster can-stop` succeeds for this node, empty both the \
    data directory and the chunk directory, and the node restores them from the other replicas";

/// An error from opening the chunk directory. No row and no chunk file has changed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum ChunkDirError {
    /// The directory cannot be read or written.
    #[error("cannot use the chunk directory {}: {source}; check its disk, permissions and free space", path.display())]
    Unusable { path: PathBuf, source: io::Error },
    /// The configured directory does not exist. It is not created, because its disk may be unmounted.
    #[error(
        "the chunk directory {} does not exist; mount its disk, create it, or correct storage.chunk_dir", path.display()
    )]
    Missing { path: PathBuf },
    /// The directory has no identity, but the node has used one before.
    #[error(
        "the chunk directory {} is empty or lacks its file `identity`, but this node has kept its chunk files in {}; \
         mount that disk, or move those files here; {LOST_DISK}", path.display(), previous.display()
    )]
    Empty { path: PathBuf, previous: PathBuf },
    /// The directory has the identity of another data directory.
    #[error(
        "the chunk directory {} belongs to another data directory; correct storage.chunk_dir or data_dir; if you have \
         emptied the data directory, empty the chunk directory too", path.display()
    )]
    Foreign { path: PathBuf },
    /// The directory has no identity, and holds unrelated files.
    #[error(
        "the chunk directory {} is not empty, and lacks the file `identity`; use a new subdirectory", path.display()
    )]
    NotEmpty { path: PathBuf },
    /// Another process has locked the directory. A retry is safe once it has exited.
    #[error(
        "the chunk directory {} is in use by another process; give each node its own storage.chunk_dir", path.display()
    )]
    InUse { path: PathBuf },
    /// Rows name files that the directory lacks.
    #[error(
        "the chunk directory {} lacks {}, such as {}; it is an incomplete copy, or is not from the same time as the \
         data directory; complete or restore it; {LOST_DISK}",
        path.display(), plural(count, "file"), example.display()
    )]
    Incomplete { path: PathBuf, count: u64, example: PathBuf },
    /// The directory's record in the database cannot be read or written.
    #[error(transparent)]
    Meta(#[from] MetaError),
}

/// Returns the path of the chunk directory, given the settings `data_dir` and `storage.chunk_dir`.
#[must_use]
pub fn chunk_dir_path(data_dir: &Path, configured: Option<&Path>) -> PathBuf {
    configured.map_or_else(|| data_dir.join(DEFAULT_DIRECTORY), Path::to_owned)
}

/// The relation of a chunk directory to the rows of the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// The database has never had a chunk directory, so no row names a file.
    New,
    /// The directory is the one that the previous process left.
    Resumed,
    /// The directory may lack files that rows name.
    Replaced,
}

/// The files that rows name, but that the chunk directory lacks.
#[derive(Debug, Default)]
pub(super) struct MissingFiles {
    pub(super) count: u64,
    pub(super) example: Option<PathBuf>,
}

/// The record of the chunk directory in the database. It is stored as `id \n fingerprints \n configured path`.
#[derive(Debug)]
struct Record {
    id: Vec<u8>,
    /// The stamp with the inodes of both directories, or empty if the first stamp has not been written yet. While the
    /// stamp changes, there are two of them, separated by a comma.
    fingerprints: Vec<u8>,
    configured: Option<PathBuf>,
}

impl Record {
    fn load(meta: MetaStore<'_>) -> Result<Option<Self>, MetaError> {
        let Some(record) = meta.record(meta::CHUNK_DIR)? else { return Ok(None) };
        let fields: Vec<_> = record.splitn(3, |byte| *byte == b'\n').collect();
        let [id, fingerprints, path] = fields[..] else {
            return Err(MetaError::Malformed { record: meta::CHUNK_DIR, found: record.len() });
        };
        let configured = (!path.is_empty()).then(|| std::ffi::OsStr::from_bytes(path).into());
        Ok(Some(Self { id: id.to_vec(), fingerprints: fingerprints.to_vec(), configured }))
    }

    fn store(&self, meta: MetaStore<'_>) -> Result<(), MetaError> {
        let path = self.configured.as_deref().map_or_default(|path| path.as_os_str().as_bytes());
        meta.put_record(meta::CHUNK_DIR, &[&self.id[..], &self.fingerprints, path].join(&b'\n'))
    }

    fn has_fingerprint(&self, fingerprint: &[u8]) -> bool {
        self.fingerprints.split(|byte| *byte == b',').any(|recorded| recorded == fingerprint)
    }
}

/// A chunk directory that belongs to the open database, and that this process has locked.
#[derive(Debug)]
pub(super) struct ChunkDirectory {
    path: PathBuf,
    configured: Option<PathBuf>,
    id: Vec<u8>,
    /// The locked identity file.
    file: File,
    inode: String,
    /// The file system identity of the data directory.
    data_identity: Vec<u8>,
}

impl Drop for ChunkDirectory {
    fn drop(&mut self) {
        // See `DataDirectory`.
        drop(self.file.unlock());
    }
}

impl ChunkDirectory {
    /// Opens and locks the directory, or claims an empty one. `find_missing` compares it with the rows.
    pub(super) fn open(
        options: &StoreOptions,
        data_identity: Vec<u8>,
        meta: MetaStore<'_>,
        find_missing: impl FnOnce(&Path, Origin) -> io::Result<MissingFiles>,
    ) -> Result<Self, ChunkDirError> {
        let configured = options.chunk_dir.clone();
        let path = chunk_dir_path(&options.path, configured.as_deref());
        let unusable = |source| ChunkDirError::Unusable { path: path.clone(), source };
        if !path.try_exists().map_err(unusable)? {
            if configured.is_some() {
                return Err(ChunkDirError::Missing { path });
            }
            DirBuilder::new().mode(DIRECTORY_MODE).create(&path).map_err(unusable)?;
        }
        let existing = match File::options().read(true).write(true).open(path.join(IDENTITY_FILE)) {
            Ok(file) => Some(lock(file, &path)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(unusable(error)),
        };
        let mut contents = Vec::new();
        if let Some(file) = &existing {
            file.take(2 * DIGITS as u64).read_to_end(&mut contents).map_err(unusable)?;
        }
        // A crash during the file's creation leaves it empty, or filled with zeros.
        contents.retain(|byte| *byte != 0);
        let record = Record::load(meta)?;
        let (id, stamp) = contents.split_at_checked(DIGITS).unwrap_or((&contents, &[]));
        if !id.is_empty() && record.as_ref().is_none_or(|record| record.id != id && !differ_in_one_bit(&record.id, id))
        {
            return Err(ChunkDirError::Foreign { path });
        }
        let inode = existing.as_ref().map(inode_of).transpose().map_err(unusable)?;
        let used = record.as_ref().filter(|record| !record.fingerprints.is_empty());
        let origin = match (used, &inode) {
            (None, _) => Origin::New,
            (Some(used), Some(inode)) if used.has_fingerprint(&fingerprint(stamp, inode, &data_identity)) => {
                Origin::Resumed
            }
            (Some(_), _) => Origin::Replaced,
        };
        let missing = find_missing(&path, origin).map_err(unusable)?;
        if options.accept_lost_chunks && used.is_some() {
            if existing.is_none() && has_unrelated_entries(&path).map_err(unusable)? {
                return Err(ChunkDirError::NotEmpty { path });
            }
            if missing.count > 0 {
                let path = path.display();
                tracing::error!(%path, files = missing.count, "--accept-loss: the chunk directory lacks files");
            }
        } else if let Some(used) = used.filter(|_| id.is_empty())
            // Even if no row names a file, an empty mount point must not receive the next ones.
            && (missing.count > 0 || configured.is_some() && used.configured == configured)
        {
            let previous = chunk_dir_path(&options.path, used.configured.as_deref());
            return Err(ChunkDirError::Empty { path, previous });
        } else if let Some(example) = missing.example {
            return Err(ChunkDirError::Incomplete { path, count: missing.count, example });
        } else if existing.is_none() && !is_empty(&path).map_err(unusable)? {
            return Err(ChunkDirError::NotEmpty { path });
        }
        let is_new = id.is_empty();
        let id = if let Some(record) = record {
            record.id
        } else {
            // After a crash, the next process must recognize the file that this one is about to write.
            let id = random_digits().map_err(unusable)?;
            Record { id: id.clone(), fingerprints: Vec::new(), configured: configured.clone() }.store(meta)?;
            id
        };
        let file = match existing {
            Some(file) => file,
            None => lock(File::create_new(path.join(IDENTITY_FILE)).map_err(unusable)?, &path)?,
        };
        if is_new {
            // The parent of a configured directory may be unreadable, or on a file system without fsync.
            match configured {
                Some(_) => File::open(&path).and_then(|directory| directory.sync_all()).map_err(unusable)?,
                None => sync_dir_entry(&path).map_err(unusable)?,
            }
        }
        // The root of a volume may belong to another user. The directories of the partitions are private in any case.
        if let Err(error) = fs::set_permissions(&path, Permissions::from_mode(DIRECTORY_MODE)) {
            tracing::debug!(%error, "cannot restrict the chunk directory to its owner");
        }
        let inode = inode_of(&file).map_err(unusable)?;
        let directory = Self { path, configured, id, file, inode, data_identity };
        match directory.renew_stamp(meta) {
            // A full copy-on-write file system cannot even overwrite a file, but the node must start to empty it.
            Err(ChunkDirError::Unusable { source, .. }) if is_full(&source) && !is_new => {}
            renewed => renewed?,
        }
        Ok(directory)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Durably gives the directory and the database a new common stamp.
    pub(super) fn renew_stamp(&self, meta: MetaStore<'_>) -> Result<(), ChunkDirError> {
        let unusable = |source| ChunkDirError::Unusable { path: self.path.clone(), source };
        let stamp = random_digits().map_err(unusable)?;
        // A crash between the writes to the file and to the database must not make the directory look outdated.
        let mut previous = [0; DIGITS];
        if self.file.read_exact_at(&mut previous, DIGITS as u64).is_ok() && previous.iter().all(u8::is_ascii_hexdigit) {
            self.record_stamps(meta, &[&previous[..], &stamp[..]])?;
        }
        let written = self.file.write_all_at(&[&self.id[..], &stamp, b"\n"].concat(), 0);
        written.and_then(|()| self.file.sync_all()).map_err(unusable)?;
        Ok(self.record_stamps(meta, &[&stamp[..]])?)
    }

    fn record_stamps(&self, meta: MetaStore<'_>, stamps: &[&[u8]]) -> Result<(), MetaError> {
        let all: Vec<_> = stamps.iter().map(|stamp| fingerprint(stamp, &self.inode, &self.data_identity)).collect();
        Record { id: self.id.clone(), fingerprints: all.join(&b','), configured: self.configured.clone() }.store(meta)
    }

    /// Describes the problem if the path no longer leads to the directory that was opened. An error may pass.
    pub(super) fn find_loss(&self) -> io::Result<Option<String>> {
        let reason = match if_found(fs::metadata(self.path.join(IDENTITY_FILE)))? {
            Some(metadata) if file_identity(&metadata) == self.inode => return Ok(None),
            Some(_) => "it was replaced",
            None => "its file `identity` is missing",
        };
        let path = self.path.display();
        Ok(Some(format!("the chunk directory {path} has disappeared ({reason}); mount its disk; {LOST_DISK}")))
    }
}

/// Returns whether `error` means that the file system lacks space or inodes.
pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn fingerprint(stamp: &[u8], inode: &str, data_identity: &[u8]) -> Vec<u8> {
    [stamp, inode.as_bytes(), data_identity].join(&b' ')
}

/// Returns whether a directory without an identity has entries that no chunk directory has.
fn has_unrelated_entries(path: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(path)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let is_partition =
            matches!(CfName::parse(&name), Some(CfName::Partition(_))) || name.starts_with(QUARANTINE_PREFIX);
        if !(is_partition || is_dropped_name(&name) || OTHER_ENTRIES.contains(&name.as_str())) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn lock(file: File, path: &Path) -> Result<File, ChunkDirError> {
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(ChunkDirError::InUse { path: path.to_owned() }),
        Err(TryLockError::Error(source)) => Err(ChunkDirError::Unusable { path: path.to_owned(), source }),
    }
}

fn inode_of(file: &File) -> io::Result<String> {
    Ok(file_identity(&file.metadata()?))
}

/// Returns a random number from the operating system.
pub(super) fn random() -> io::Result<u64> {
    getrandom::u64().map_err(|error| io::Error::other(error.to_string()))
}

fn random_digits() -> io::Result<Vec<u8>> {
    Ok(format!("{:0DIGITS$x}", random()?).into_bytes())
}
