//! A boot: a process takes over a data directory.
//!
//! Each boot gets a number above all earlier ones, on the disk before anybody hears it: peers tell two processes with
//! one node id apart by it. And each boot learns how the one before it ended, because what may be missing depends on
//! that:
//!
//! ```text
//!   stopped clean                        nothing
//!   killed, the kernel stayed up         nothing: the log was with the operating system
//!   ended by an fsync that failed        the same
//!   killed, the kernel restarted too     what was not synced; with `sync` nothing that was acknowledged
//!   the directory lies elsewhere now     whatever was written after the copy was made
//!   the write-ahead log is damaged       whatever was written after the damage (see `sync_watermark`)
//! ```
//!
//! What the ended process did before it acknowledged a write is kept beside the kernel's boot id: the configuration of
//! this one may say something else. What follows from all that, `protocol::epoch` decides.

use std::fs;
use std::path::PathBuf;

use quorate_protocol::types::{BootGeneration, ClusterId, DiskId, Durability, NodeId};

use crate::database::Database;
use crate::meta;
use crate::meta::{DiskIdentity, MetaError, MetaStore};

/// How this process comes to its data directory.
#[expect(clippy::struct_excessive_bools, reason = "things to find out, each of which may be so or not")]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BootInfo {
    /// This boot's number, on the disk.
    pub generation: BootGeneration,
    /// The directory's name.
    pub disk: DiskId,
    /// The directory had no identity before: a new node, or a known one that lost its disk.
    pub fresh: bool,
    /// The boot before closed the store. True for a fresh directory: nothing is missing from it.
    pub clean: bool,
    /// The operating system has been up since the boot before. False when that cannot be found out.
    pub same_kernel_boot: bool,
    /// An fsync has failed during the boot before.
    pub unsynced: bool,
    /// The directory may be an older state of itself: it is a copy, or recovery did not reach the sync watermark.
    pub moved: bool,
    /// The durability that the node had during the boot before.
    pub previous_durability: Durability,
}

/// The data directory is not this node's to use. Nothing in it changed, unless it says that the disk failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of an error says what its fields are")]
pub enum BootError {
    /// The configuration or the certificate belongs to another node than the directory.
    #[error(
        "{} belongs to node {found}, and this is node {expected}; start it with the certificate of {found}, or give \
         {expected} a directory of its own", path.display()
    )]
    ForeignNode { path: PathBuf, found: NodeId, expected: NodeId },
    /// The data is another cluster's.
    #[error(
        "{} has data of cluster {found}, and this node's certificate is of cluster {expected}; use that cluster's \
         certificates, or give this node a directory of its own", path.display()
    )]
    ForeignCluster { path: PathBuf, found: ClusterId, expected: ClusterId },
    /// A record of the boot could not be read or written.
    #[error("the boot records in {} are out of reach: {source}", path.display())]
    Meta { path: PathBuf, source: MetaError },
    /// The file system does not say where the directory is, or keeps a file that is to go.
    #[error("the files of {} are out of reach: {message}", path.display())]
    Directory { path: PathBuf, message: String },
}

/// Who wants the directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BootParams {
    pub(crate) node: NodeId,
    pub(crate) cluster: ClusterId,
    /// The name that the directory gets when it has none.
    pub(crate) fresh_disk: DiskId,
    /// The clean marker was there when the store was opened.
    pub(crate) clean: bool,
    /// An fsync has failed.
    pub(crate) unsynced: bool,
    /// What it will do before it acknowledges a write.
    pub(crate) durability: Durability,
    /// Where the directory is.
    pub(crate) dir_identity: Vec<u8>,
}

/// Checks whose directory it is, and counts the boot.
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
            let (found, expected) = (found.cluster, params.cluster);
            return Err(BootError::ForeignCluster { path: path.to_owned(), found, expected });
        }
        Some(found) => found,
    };
    let last = meta.generation().map_err(failed)?.map_or(0, BootGeneration::as_u64);
    // Only a damaged record is so high; nothing above it is left.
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
        fresh: found.is_none(),
        clean: found.is_none() || params.clean,
        same_kernel_boot,
        unsynced: params.unsynced,
        moved,
        previous_durability,
    };
    Ok((boot, boot_state))
}

/// What the next boot judges this one by. It takes the place of what this one has judged by, and so may be written only
/// when that judgement is on the disk.
#[derive(Debug)]
pub(crate) struct BootState([meta::MetaChange; 3]);

impl BootState {
    pub(crate) fn persist(&self, database: &Database, path: &std::path::Path) -> Result<(), BootError> {
        MetaStore::new(database).apply(&self.0).map_err(|source| BootError::Meta { path: path.to_owned(), source })
    }
}

/// The durability of a record. One that is not there, or says something else, promises the least.
fn parse_durability(record: Option<&[u8]>) -> Durability {
    let matches_record = |durability: &Durability| record == Some(durability.as_str().as_bytes());
    [Durability::Sync, Durability::Interval].into_iter().find(matches_record).unwrap_or(Durability::Os)
}

/// The kernel's id of its own boot; empty when there is none to read.
fn kernel_boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").map(|id| id.trim().to_owned()).unwrap_or_default()
}
