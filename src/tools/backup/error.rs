//! The errors of backup operations, and reports of unusable files.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use quorate_client::ClientError;
use quorate_model::objects::{ObjectError, UnknownItem};
use quorate_protocol::types::plural;

use crate::repository::{BackupId, FORMAT};
use crate::storage::StorageError;

pub(crate) type Result<T, E = BackupError> = std::result::Result<T, E>;

/// The error of a backup operation. No error harms a finished backup, and every operation can be run again.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum BackupError {
    /// The request does not fit the repository or the cluster. The message gives the remedy.
    #[error("{0}")]
    Refused(String),
    /// The repository was written by a newer version. Nothing was changed.
    #[error(
        "{path} has repository format {found}, but this version supports format {FORMAT}, so none of its backups can \
         be used; upgrade Quorate"
    )]
    UnsupportedFormat { path: String, found: u64 },
    /// The cluster has an item that the backup would omit without knowing what it is. No backup was committed.
    #[error("the backup would be incomplete: {0}")]
    UnknownItem(#[from] UnknownItem),
    /// A backup has data that only a newer version can have saved. Nothing was restored.
    #[error("backup {backup} has data in the internal table {table} that this version cannot restore; upgrade Quorate")]
    UnsupportedTable { backup: BackupId, table: String },
    /// The key is not the one with which the repository was created. Nothing was changed.
    #[error("the key does not match {path}, so none of the backups can be read; use the key file of this repository")]
    WrongKey { path: String },
    /// The directory or the S3 server failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// A file that the operation needs is unusable.
    #[error(transparent)]
    File(#[from] FileDefect),
    /// The cluster did not serve a request in any attempt.
    #[error("the cluster was unavailable for {}: {source}", humantime::format_duration(*waited))]
    Unavailable { waited: Duration, source: Box<Self> },
    /// The snapshot that a backup was reading has lost too many holders. The backup takes another.
    #[error("{0}")]
    SnapshotLost(Box<Self>),
    /// An item cannot be read although the cluster is available. The backup leaves it out.
    #[error("{0}")]
    Unreadable(Box<Self>),
    /// A request to the cluster failed.
    #[error("{0}")]
    Client(#[source] Box<ClientError>),
    /// An operation on an object or a bucket failed.
    #[error("{0}")]
    Object(#[source] ObjectError<ClientError>),
    /// A request for the catalog of DynamoDB tables failed.
    #[error(transparent)]
    DynamoDb(#[from] quorate_dynamodb::Error),
    /// One item or object could not be copied.
    #[error("cannot copy {name}: {source}")]
    Item { name: String, source: Box<Self> },
}

impl BackupError {
    /// Returns the source of a [`BackupError::Item`], and any other error as it is.
    #[must_use]
    pub fn without_item(&self) -> &Self {
        if let Self::Item { source, .. } = self { source } else { self }
    }

    /// Returns whether the cluster refused a request for lack of a grant.
    #[must_use]
    pub fn is_access_denied(&self) -> bool {
        match self.without_item() {
            Self::Client(error) => error.is_access_denied(),
            Self::DynamoDb(error) => error.kind == quorate_dynamodb::ErrorKind::AccessDenied,
            _ => false,
        }
    }

    /// Returns whether the repository had no space for a file.
    pub(crate) fn is_repository_full(&self) -> bool {
        matches!(self.without_item(), Self::Storage(error) if error.is_full())
    }

    /// Names the item that was being copied. An unusable file is reported by its own name instead.
    pub(crate) fn for_item(self, address: &quorate_client::Address) -> Self {
        let name = match quorate_model::objects::object_at(address) {
            _ if matches!(self, Self::File(_) | Self::SnapshotLost(_) | Self::Unreadable(_)) => return self,
            Some((bucket, name)) => format!("object {name:?} of bucket {bucket}"),
            None => format!("item {address:?}"),
        };
        Self::Item { name, source: Box::new(self) }
    }
}

impl From<ClientError> for BackupError {
    fn from(error: ClientError) -> Self {
        Self::Client(Box::new(error))
    }
}

impl From<ObjectError<ClientError>> for BackupError {
    fn from(error: ObjectError<ClientError>) -> Self {
        match error {
            ObjectError::Store(error) => Self::Client(error),
            // A restore passes the errors of its blob files through the object store.
            ObjectError::Source(error) => {
                error.downcast().unwrap_or_else(|error| Self::Object(ObjectError::Source(error)))
            }
            other => Self::Object(other),
        }
    }
}

/// The reason why a file of a repository is unusable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Defect {
    /// The file does not exist.
    #[error("is missing")]
    Missing,
    /// Listings show the file, but reads do not find it, or fail although those of other files succeed.
    #[error("is listed, but cannot be read")]
    Unreadable,
    /// The file was truncated or extended.
    #[error("has {found} bytes instead of {expected}")]
    WrongSize {
        /// The current size in bytes.
        found: u32,
        /// The size in bytes with which the file was written.
        expected: u32,
    },
    /// The file fails authentication or cannot be decoded.
    #[error("is corrupt")]
    Corrupt,
    /// The file was written with this key, but not for this repository.
    #[error("belongs to another repository")]
    Foreign,
}

/// An unusable file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{path} {defect}")]
pub struct FileDefect {
    /// The path within the repository.
    pub path: String,
    /// The reason why the file is unusable.
    pub defect: Defect,
}

/// The maximum number of files that a report names. A repository can have millions.
const REPORTED_FILES_MAX: usize = 1_000;

/// A report of unusable files and the backups that need them. It is displayed with one line per file.
#[derive(Debug, Default)]
pub struct Defects {
    files: BTreeMap<String, (Defect, BTreeSet<BackupId>)>,
    /// The backups that need an unusable file for which the report had no room.
    overflow: BTreeSet<BackupId>,
}

impl Defects {
    /// Returns whether no file was reported.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Iterates over the paths of the first 1,000 files, each with its defect and the backups that need it.
    pub fn files(&self) -> impl Iterator<Item = (&str, Defect, &BTreeSet<BackupId>)> {
        self.files.iter().map(|(path, (defect, backups))| (path.as_str(), *defect, backups))
    }

    /// Returns all backups that cannot be restored completely.
    #[must_use]
    pub fn backups(&self) -> BTreeSet<BackupId> {
        self.files.values().flat_map(|(_, backups)| backups).chain(&self.overflow).copied().collect()
    }

    pub(crate) fn insert(&mut self, backup: BackupId, FileDefect { path, defect }: FileDefect) {
        if self.files.len() < REPORTED_FILES_MAX || self.files.contains_key(&path) {
            self.files.entry(path).or_insert((defect, BTreeSet::new())).1.insert(backup);
        } else {
            self.overflow.insert(backup);
        }
    }

    /// Adds an unusable file to the report and returns `None`, so that the caller can go on with other files. All other
    /// results are passed through.
    pub(crate) fn absorb<T>(&mut self, backup: BackupId, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(BackupError::File(file)) => {
                self.insert(backup, file);
                Ok(None)
            }
            other => other.map(Some),
        }
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (path, defect, backups) in other.files() {
            for backup in backups {
                self.insert(*backup, FileDefect { path: path.to_owned(), defect });
            }
        }
        self.overflow.extend(&other.overflow);
    }
}

impl fmt::Display for Defects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |backups: &BTreeSet<BackupId>| {
            let ids: Vec<String> = backups.iter().map(BackupId::to_string).collect();
            format!("{}: {}", plural(ids.len(), "backup"), ids.join(", "))
        };
        for (path, defect, backups) in self.files() {
            writeln!(f, "  {path} {defect}; this affects {}", list(backups))?;
        }
        if !self.overflow.is_empty() {
            writeln!(f, "  further files are unusable; they affect {}", list(&self.overflow))?;
        }
        Ok(())
    }
}
