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

/// The properties of a backup that the cluster's status shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct BackupQuality {
    /// Whether the backup shows one instant.
    pub is_snapshot: bool,
    /// Whether the backup lacks items that the cluster could not read.
    pub is_incomplete: bool,
    /// Whether the backup was later found to be corrupt. Its recorded time is then that of the discovery.
    pub is_corrupt: bool,
}

/// A request to record that a backup was completed and verified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordBackupRequest {
    /// The name of the repository.
    pub repository: String,
    /// The backup's ID.
    pub id: String,
    /// The backup's properties.
    pub quality: BackupQuality,
    /// The time since the backup began. The sender's wall clock is not used.
    pub age: Duration,
}

impl RecordBackupRequest {
    /// Creates a request. The end of a long repository name is replaced by a hash, which keeps names distinct.
    #[must_use]
    pub fn new(repository: &str, id: &str, quality: BackupQuality, age: Duration) -> Self {
        let mut repository = repository.to_owned();
        if repository.len() > REPOSITORY_BYTES_MAX {
            let suffix = format!("...{:016x}", xxh3_64(repository.as_bytes()));
            repository.truncate(repository.floor_char_boundary(REPOSITORY_BYTES_MAX - suffix.len()));
            repository.push_str(&suffix);
        }
        Self { repository, id: id.to_owned(), quality, age }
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
    /// The backup's ID.
    pub id: String,
    /// The backup's properties.
    pub quality: BackupQuality,
    /// The instant of the snapshot, or else the time at which the backup began.
    pub started: WallTime,
    /// The milliseconds since `started`, by the node's clock.
    pub age_ms: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(repository: &str) -> RecordBackupRequest {
        RecordBackupRequest::new(repository, "id", BackupQuality::default(), Duration::ZERO)
    }

    #[test]
    fn long_repository_names_become_valid_and_stay_distinct() {
        let request = |end| sample(&("\u{e9}".repeat(200) + end));
        assert_eq!(request("a").validate(), Ok(()));
        assert_ne!(request("a"), request("b"));
    }

    #[test]
    fn empty_long_and_unprintable_names_are_rejected() {
        let long = "x".repeat(REPOSITORY_BYTES_MAX + 1);
        for name in ["", "a\nb", "\u{9b}2J", &long] {
            for (repository, id) in [(name, "id"), ("/backups", name)] {
                let request = RecordBackupRequest { repository: repository.into(), id: id.into(), ..sample("") };
                assert_eq!(request.validate().unwrap_err().code, FailureCode::BadInput);
            }
        }
    }
}
