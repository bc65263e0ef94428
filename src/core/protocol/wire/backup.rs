//! Control messages about verified backups.

use core::time::Duration;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{Failure, FailureCode};
use crate::types::WallTime;

/// Maximum length of a repository's name, which becomes a metric label. With the ID, it fits into an audit entry.
const REPOSITORY_BYTES_MAX: usize = 160;
/// Maximum length of a backup ID, enough for a time and a random part.
const ID_BYTES_MAX: usize = 64;
/// The end of the ID under which a backup is recorded again once it is known to be corrupt.
const CORRUPT_SUFFIX: &str = " (corrupt)";
/// The end of the ID of a snapshot.
const SNAPSHOT_SUFFIX: &str = " (snapshot)";
/// The end of the ID of a backup that lacks unreadable items. It follows [`SNAPSHOT_SUFFIX`].
const INCOMPLETE_SUFFIX: &str = " (incomplete)";

/// The properties of a backup that the cluster's status shows. They are recorded as suffixes of its ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupQuality {
    /// Whether the backup shows one instant.
    pub is_snapshot: bool,
    /// Whether the backup lacks items that the cluster could not read.
    pub is_incomplete: bool,
}

impl BackupQuality {
    /// Returns the ID under which the backup `id` is recorded.
    #[must_use]
    pub fn label(self, id: &str) -> String {
        let snapshot = if self.is_snapshot { SNAPSHOT_SUFFIX } else { "" };
        [id, snapshot, if self.is_incomplete { INCOMPLETE_SUFFIX } else { "" }].concat()
    }
}

/// A request to record that a backup was completed and verified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordBackupRequest {
    /// The name of the repository.
    pub repository: String,
    /// The backup's ID.
    pub id: String,
    /// The time since the backup began. The sender's wall clock is not used.
    pub age: Duration,
}

impl RecordBackupRequest {
    /// Creates a request. The end of a long repository name is replaced by a hash, which keeps names distinct.
    #[must_use]
    pub fn new(repository: &str, id: &str, age: Duration) -> Self {
        let mut repository = repository.to_owned();
        if repository.len() > REPOSITORY_BYTES_MAX {
            let suffix = format!("...{:016x}", xxh3_64(repository.as_bytes()));
            repository.truncate(repository.floor_char_boundary(REPOSITORY_BYTES_MAX - suffix.len()));
            repository.push_str(&suffix);
        }
        Self { repository, id: id.to_owned(), age }
    }

    /// Checks that the names are safe to store and to print.
    ///
    /// # Errors
    /// Fails if a name is empty, is too long or contains a control character.
    pub fn validate(&self) -> Result<(), Failure> {
        let names = [("repository name", &self.repository, REPOSITORY_BYTES_MAX), ("ID", &self.id, ID_BYTES_MAX)];
        for (what, name, limit) in names {
            if !(1..=limit).contains(&name.len()) || name.contains(char::is_control) {
                let text = format!("invalid backup {what}; use 1 to {limit} bytes without control characters");
                return Err(Failure::new(FailureCode::BadInput, text));
            }
        }
        Ok(())
    }
}

/// The last verified backup in one repository, as known to a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupStatus {
    /// The name of the repository.
    pub repository: String,
    /// The backup's ID, with suffixes.
    pub id: String,
    /// The instant of the snapshot, or else the time at which the backup began.
    pub started: WallTime,
    /// The milliseconds since `started`, by the node's clock.
    pub age_ms: u64,
}

impl BackupStatus {
    /// Returns the backup's own ID, without the suffixes of its record.
    #[must_use]
    pub fn backup_id(&self) -> &str {
        let suffixes = [CORRUPT_SUFFIX, INCOMPLETE_SUFFIX, SNAPSHOT_SUFFIX];
        suffixes.iter().fold(&self.id, |id, suffix| id.strip_suffix(suffix).unwrap_or(id))
    }

    /// Returns the properties of the backup.
    #[must_use]
    pub fn quality(&self) -> BackupQuality {
        BackupQuality {
            is_snapshot: self.id.contains(SNAPSHOT_SUFFIX),
            is_incomplete: self.id.contains(INCOMPLETE_SUFFIX),
        }
    }

    /// Returns the ID to record for this repository if this backup turns out to be corrupt.
    #[must_use]
    pub fn id_if_corrupt(&self) -> String {
        format!("{}{CORRUPT_SUFFIX}", self.backup_id())
    }

    /// Returns whether the backup was found to be corrupt. `started` is then the time of that discovery.
    #[must_use]
    pub fn is_corrupt(&self) -> bool {
        self.id.ends_with(CORRUPT_SUFFIX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_repository_names_become_valid_and_stay_distinct() {
        let request = |end| RecordBackupRequest::new(&("\u{e9}".repeat(200) + end), "id", Duration::ZERO);
        assert_eq!(request("a").validate(), Ok(()));
        assert_ne!(request("a"), request("b"));
    }

    #[test]
    fn empty_long_and_unprintable_names_are_rejected() {
        let long = "x".repeat(REPOSITORY_BYTES_MAX + 1);
        for name in ["", "a\nb", "\u{9b}2J", &long] {
            for (repository, id) in [(name, "id"), ("/backups", name)] {
                let request = RecordBackupRequest { repository: repository.into(), id: id.into(), age: Duration::ZERO };
                assert_eq!(request.validate().unwrap_err().code, FailureCode::BadInput);
            }
        }
    }
}
