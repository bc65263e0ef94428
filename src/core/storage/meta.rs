//! The `meta` column family, which holds the state that a node needs before it contacts any peer.
//!
//! ```text
//!   identity        format u8 | disk u128 | node u128 | cluster u128
//!   generation      u64, the latest boot generation
//!   kernel-boot     the kernel's boot ID during the latest boot
//!   durability      the durability setting during the latest boot
//!   dir-identity    the directory's file system identity
//!   chunk-dir       the ID, stamp, inodes and configured path of the chunk directory
//!   clean           empty; present from a clean close until the next open
//!   corrupt         the column families with corrupt files, one per line
//!   09 | partition  the backup of a replica configuration (see `hints`)
//! ```
//!
//! The server stores further opaque records here: the cluster spec, the cluster metadata, the verification state, the
//! disk epochs of this node and its peers, the purge epoch, the revoked serial numbers, the reset secret, and the mark
//! of a leaving node that has closed its feed logs.
//!
//! Every write is fsynced before it returns, regardless of the durability setting, because these records are rarely
//! written and must not be lost. For the same reason, they have a backup (see `meta_backup`).

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::formats::FormatLevel;
use quorate_protocol::types::{BootGeneration, ClusterId, DiskId, NodeId};
use rocksdb::ErrorKind;

use crate::column_family::CfName;
use crate::database::{Database, DiskFailure};
use crate::open::recovery_advice;
use crate::{format_file, meta_backup};

/// An error from reading or writing a record of the node's local metadata.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum MetaError {
    /// The write may or may not have reached the disk. The node commits nothing more until it is restarted.
    #[error("failed to write metadata record `{record}`: {message}; check the disk and restart this node")]
    Failed { record: &'static str, message: String },
    /// RocksDB failed to read the node metadata record. No state has changed.
    #[error("cannot read metadata record `{record}`: {message}")]
    Unreadable { record: &'static str, message: String },
    /// This build cannot decode the node metadata record. No state has changed.
    #[error("invalid metadata record `{record}` of length {found}; it is corrupt or a newer quorate wrote it")]
    Malformed { record: &'static str, found: usize },
}

/// The ID of a data directory, with the node and the cluster that it belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskIdentity {
    /// The directory's ID. A copy of the directory has the same ID.
    pub disk: DiskId,
    /// The node that owns the directory.
    pub node: NodeId,
    /// The cluster whose data the directory holds.
    pub cluster: ClusterId,
}

/// Typed access to the `meta` column family, which holds the node's identity and cluster metadata.
#[derive(Debug, Clone, Copy)]
pub struct MetaStore<'store> {
    database: &'store Database,
}

/// An owned handle for writing node metadata records from another thread. It keeps the database open.
#[derive(Debug)]
pub struct MetaWriter {
    database: Arc<Database>,
    supported_level: FormatLevel,
}

impl MetaWriter {
    pub(crate) fn new(database: Arc<Database>, supported_level: FormatLevel) -> Self {
        Self { database, supported_level }
    }

    /// Durably marks the data directory as unreadable for releases below `level`. The mark is never lowered.
    pub fn raise_format(&self, level: FormatLevel) -> Result<(), MetaError> {
        format_file::raise(self.database.db().path(), level, self.supported_level)
            .map_err(|error| MetaError::Failed { record: "FORMAT", message: error.to_string() })
    }

    /// Writes all `records` atomically, with one fsync.
    ///
    /// # Panics
    /// Panics if a name does not start with a lowercase ASCII letter.
    pub fn put_records(self, records: Vec<(&'static str, Bytes)>) -> Result<(), MetaError> {
        let changes: Vec<MetaChange> = records.into_iter().map(|(name, value)| opaque_change(name, &value)).collect();
        MetaStore::new(&self.database).apply(&changes)
    }
}

/// Returns a write to the `meta` column family that sets `name` to `value`, which the storage layer does not interpret.
fn opaque_change(name: &'static str, value: &[u8]) -> MetaChange {
    assert!(name.starts_with(|first: char| first.is_ascii_lowercase()), "record name must start with a-z");
    (name, Some(value.to_vec()))
}

/// One change to the `meta` column family: a record name and its new value, or `None` to delete it.
pub(crate) type MetaChange = (&'static str, Option<Vec<u8>>);

impl<'store> MetaStore<'store> {
    pub(crate) fn new(database: &'store Database) -> Self {
        Self { database }
    }

    /// Returns the directory's disk, node and cluster IDs, or `None` before the first boot.
    pub fn identity(&self) -> Result<Option<DiskIdentity>, MetaError> {
        self.parsed(IDENTITY, parse_identity)
    }

    /// Returns the number of times that a server has booted from this data directory, or `None` before the first boot.
    pub fn generation(&self) -> Result<Option<BootGeneration>, MetaError> {
        self.parsed(GENERATION, |record| record.try_into().ok().map(u64::from_be_bytes).map(BootGeneration::new))
    }

    fn parsed<T>(self, name: &'static str, parse: impl Fn(&[u8]) -> Option<T>) -> Result<Option<T>, MetaError> {
        let Some(record) = self.record(name)? else { return Ok(None) };
        parse(&record).map(Some).ok_or(MetaError::Malformed { record: name, found: record.len() })
    }

    /// Returns the opaque metadata record `name`, or `None` if it does not exist.
    pub fn record(&self, name: &'static str) -> Result<Option<Bytes>, MetaError> {
        if let Some(records) = self.database.meta_cache.records() {
            return Ok(records.get(name.as_bytes()).cloned());
        }
        let unreadable = |message| MetaError::Unreadable { record: name, message };
        let handle = self.database.cf_handle(CfName::Meta).ok_or_else(|| unreadable(MISSING_CF_MESSAGE.to_owned()))?;
        let found = self.database.db().get_pinned_cf(&handle, name);
        let found = found.map_err(|error| match error.kind() {
            ErrorKind::Corruption => unreadable(format!("{error}; {}", recovery_advice(self.database.db().path()))),
            _ => unreadable(error.into_string()),
        })?;
        Ok(found.map(|value| Bytes::copy_from_slice(&value)))
    }

    /// Durably stores a named piece of node metadata, which the storage layer does not interpret.
    ///
    /// # Panics
    /// Panics if `name` does not start with a lowercase ASCII letter. This keeps names distinct from other storage
    /// keys, whose first byte is a control character that identifies the row type.
    pub fn put_record(&self, name: &'static str, value: &[u8]) -> Result<(), MetaError> {
        self.apply(&[opaque_change(name, value)])
    }

    /// Applies all `changes` atomically and fsyncs them.
    pub(crate) fn apply(self, changes: &[MetaChange]) -> Result<(), MetaError> {
        let Some((record, _)) = changes.first() else {
            return Ok(());
        };
        self.write(changes).map_err(|DiskFailure(message)| MetaError::Failed { record, message })
    }

    fn write(self, changes: &[MetaChange]) -> Result<(), DiskFailure> {
        let gate = self.database.swap_gate.begin_backed_up_write();
        self.database.commit(|| meta_backup::write(self.database, changes))?;
        drop(gate);
        self.database.sync().map(|_| ())
    }
}

/// Encodes a data directory's disk, node and cluster IDs for storage in the `meta` column family.
pub(crate) fn encode_identity(identity: DiskIdentity) -> Vec<u8> {
    let mut out = vec![IDENTITY_FORMAT];
    for id in [identity.disk.as_u128(), identity.node.as_u128(), identity.cluster.as_u128()] {
        out.extend_from_slice(&id.to_be_bytes());
    }
    out
}

fn parse_identity(record: &[u8]) -> Option<DiskIdentity> {
    let (format, rest) = record.split_first()?;
    let (disk, rest) = rest.split_first_chunk::<16>()?;
    let (node, rest) = rest.split_first_chunk::<16>()?;
    let cluster = <[u8; 16]>::try_from(rest).ok()?;
    (*format == IDENTITY_FORMAT).then(|| DiskIdentity {
        disk: DiskId::new(u128::from_be_bytes(*disk)),
        node: NodeId::new(u128::from_be_bytes(*node)),
        cluster: ClusterId::new(u128::from_be_bytes(cluster)),
    })
}

pub(crate) const IDENTITY: &str = "identity";
pub(crate) const GENERATION: &str = "generation";
pub(crate) const KERNEL_BOOT: &str = "kernel-boot";
pub(crate) const DURABILITY: &str = "durability";
pub(crate) const DIR_IDENTITY: &str = "dir-identity";
/// A placeholder that is stored under [`DIR_IDENTITY`] when fsynced writes may have been lost. It matches no real
/// directory, so the next boot treats the data directory as a restored copy.
pub(crate) const ROLLED_BACK: &[u8] = b"rolled back";
pub(crate) const CHUNK_DIR: &str = "chunk-dir";
pub(crate) const CLEAN: &str = "clean";
pub(crate) const CORRUPT_FAMILIES: &str = "corrupt";
const IDENTITY_FORMAT: u8 = 1;
pub(crate) const MISSING_CF_MESSAGE: &str = "the meta column family is missing";
