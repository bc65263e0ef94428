//! The startup checks of a data directory, and the boot generation.
//!
//! Each boot gets a higher generation than all earlier ones, and persists it before sending it to any peer. Peers use
//! it to distinguish two processes with the same node ID. A boot also determines how the previous process ended, which
//! decides what may have been lost:
//!
//! ```text
//!   clean shutdown                     nothing
//!   crash, kernel kept running         nothing, because the log was in the page cache
//!   crash, kernel restarted            unsynced writes; with `sync` durability, no acknowledged write
//!   failed fsync                       unsynced writes; with `sync` durability, no acknowledged write
//!   the directory is a copy            all writes after the copy was taken
//!   the write-ahead log is corrupt     all writes after the corrupt record (see `sync_watermark`)
//! ```
//!
//! The durability setting is stored with the kernel's boot ID, because the next process may be configured differently.
//! `quorate_protocol::epoch` decides from these facts whether the node is unverified.

use std::fs;
use std::path::PathBuf;

use quorate_protocol::types::{BootGeneration, ClusterId, DiskId, Durability, NodeId};

use crate::database::Database;
use crate::meta;
use crate::meta::{DiskIdentity, MetaError, MetaStore};

/// The state in which this process found its data directory, including how the previous process ended.
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BootInfo {
    /// The number of times that a server has opened the data directory, including this time. It is already persisted.
    pub generation: BootGeneration,
    /// The ID of the data directory.
    pub disk: DiskId,
    /// Whether the previous process closed the store cleanly. Also true for a fresh directory.
    pub clean: bool,
    /// Whether the operating system has kept running since the previous process started. False if that is unknown.
    pub same_kernel_boot: bool,
    /// Whether an fsync failed in the previous process.
    pub unsynced: bool,
    /// Whether the data directory may have been rolled back to an older state. This is the case if the directory is a
    /// copy, or if recovery of the write-ahead log stopped before the last position known to be fsynced.
    pub moved: bool,
    /// The durability setting of the previous process.
    pub previous_durability: Durability,
}

/// An error from claiming a data directory at startup. The directory is unchanged unless the disk failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum BootError {
    /// The directory belongs to a different node than the one in the certificate.
    #[error(
        "data directory {} belongs to node {found}, but this is node {expected}; use the certificate of {found}, \
         or configure a different directory", path.display()
    )]
    ForeignNode { path: PathBuf, found: NodeId, expected: NodeId },
    /// The directory belongs to a different cluster than the one in the certificate.
    #[error(
        "data directory {} belongs to cluster {found}, but this node's certificate is for cluster {expected}; use \
         the matching certificates, or configure a different directory", path.display()
    )]
    ForeignCluster { path: PathBuf, found: ClusterId, expected: ClusterId },
    /// A startup record in the `meta` column family could not be read or written.
    #[error("cannot access the startup records in {}: {source}", path.display())]
    Meta { path: PathBuf, source: MetaError },
    /// The data directory's file metadata could not be read, or the marker file left by a failed fsync could not be
    /// removed.
    #[error("cannot access the files in {}: {message}", path.display())]
    Directory { path: PathBuf, message: String },
}

/// The inputs to the startup checks of a data directory: the node's identity and the markers found on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BootParams {
    pub(crate) node: NodeId,
    pub(crate) cluster: ClusterId,
    /// The ID to assign if the directory has none yet.
    pub(crate) fresh_disk: DiskId,
    /// Whether the clean-shutdown marker existed when the store was opened.
    pub(crate) clean: bool,
    /// Whether the marker of a failed fsync exists.
    pub(crate) unsynced: bool,
    /// The durability setting of this process.
    pub(crate) durability: Durability,
    /// The directory's current file system identity, from `dir_identity`.
    pub(crate) dir_identity: Vec<u8>,
}

/// Checks that the data directory belongs to this node and cluster, and durably increments its boot counter.
pub(crate) fn start(
    database: &Database,
    path: &std::path::Path,
    params: BootParams,
) -> Result<(BootInfo, BootState), BootError> {
    let meta = MetaStore::new(database);
    let failed = |source| BootError::Meta { path: path.to_owned(), source };
    let found = meta.identity().map_err(failed)?;
    let identity = match found {
        None => DiskIdentity { disk: params.fresh_disk, node: params.node, cluster: params.cluster },
        Some(found) if found.node != params.node => {
            return Err(BootError::ForeignNode { path: path.to_owned(), found: found.node, expected: params.node });
        }
        Some(found) if found.cluster != params.cluster => {
            let found = found.cluster;
            let expected = params.cluster;
            return Err(BootError::ForeignCluster { path: path.to_owned(), found, expected });
        }
        Some(found) => found,
    };
    let last = meta.generation().map_err(failed)?.map_or(0, BootGeneration::as_u64);
    // Only a corrupt record can hold the maximum generation.
    let exhausted = MetaError::Malformed { record: meta::GENERATION, found: size_of::<u64>() };
    let generation = last.checked_add(1).ok_or_else(|| failed(exhausted))?;
    let boot_id = kernel_boot_id().into_bytes();
    let same_kernel_boot =
        !boot_id.is_empty() && meta.record(meta::KERNEL_BOOT).map_err(failed)? == Some(boot_id.clone().into());
    // The record is missing until the first boot has finished.
    let moved = meta
        .record(meta::DIR_IDENTITY)
        .map_err(failed)?
        .is_some_and(|stored_identity| stored_identity != params.dir_identity);
    let previous_durability = parse_durability(meta.record(meta::DURABILITY).map_err(failed)?.as_deref());
    meta.apply(&[
        (meta::GENERATION, Some(generation.to_be_bytes().to_vec())),
        (meta::IDENTITY, Some(meta::encode_identity(identity))),
    ])
    .map_err(failed)?;
    let boot_state = BootState([
        (meta::KERNEL_BOOT, Some(boot_id)),
        (meta::DURABILITY, Some(params.durability.as_str().as_bytes().to_vec())),
        (meta::DIR_IDENTITY, Some(params.dir_identity)),
    ]);
    let boot = BootInfo {
        generation: BootGeneration::new(generation),
        disk: identity.disk,
        clean: found.is_none() || params.clean,
        same_kernel_boot,
        unsynced: params.unsynced,
        moved,
        previous_durability,
    };
    Ok((boot, boot_state))
}

/// The metadata that a process stores at startup so that the next one can detect a power loss or a copied data
/// directory.
///
/// It overwrites the previous process's metadata, so write it only after any possible data loss that the old metadata
/// reveals is durably recorded.
#[derive(Debug)]
pub(crate) struct BootState([meta::MetaChange; 3]);

impl BootState {
    pub(crate) fn persist(&self, database: &Database, path: &std::path::Path) -> Result<(), BootError> {
        MetaStore::new(database).apply(&self.0).map_err(|source| BootError::Meta { path: path.to_owned(), source })
    }
}

/// Decodes a stored durability setting. A missing or invalid record yields the weakest setting, `Os`.
fn parse_durability(record: Option<&[u8]>) -> Durability {
    let matches_record = |durability: &Durability| record == Some(durability.as_str().as_bytes());
    [Durability::Sync, Durability::Interval].into_iter().find(matches_record).unwrap_or(Durability::Os)
}

/// Returns the kernel's boot ID, or an empty string if it cannot be read.
fn kernel_boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").map_or_default(|id| id.trim().to_owned())
}
