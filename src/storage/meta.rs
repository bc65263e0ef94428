//! The `meta` column family: what a node must know before it may speak to anyone.
//!
//! ```text
//!   identity      format u8 | disk u128 | node u128 | cluster u128
//!   generation    u64, the number of the last boot
//!   kernel-boot   the kernel's boot id during it
//!   durability    what the node did during it before it acknowledged a write
//!   place         where the directory lay
//!   clean         empty; there after a clean close until the next open
//!   damaged       names of column families that need a rebuild, one a line
//!   rebuilt       those that had one which nobody has taken note of: name, items kept, gaps
//!   verification, lives, members-lives, reset-secret    the control thread's own: `server::node`, `protocol::epoch`
//!   purge-epoch   opaque: the record of `protocol::purge`
//!   access-keys   opaque: who may use the S3 door
//!   creation      opaque: how the cluster was created
//!   charter       opaque: who is a member, and who is to own what, `server::node::bootstrap`
//! ```
//!
//! Every write is on the disk when it returns, whatever durability the node has: these records are few, and each one
//! is a promise.

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::types::{BootGeneration, ClusterId, DiskId, NodeId};
use rocksdb::{WriteBatch, WriteOptions};

use crate::column_family::CfName;
use crate::database::{Database, DiskFailure};

/// A record could not be read or written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of an error says what its fields are")]
pub enum MetaError {
    /// The write is not on the disk, or may be; the node commits nothing more until it is restarted.
    #[error("the disk failed while {record} was written: {message}; see to the disk and restart this node")]
    Failed { record: &'static str, message: String },
    /// The record cannot be read. Nothing changed.
    #[error("{record} cannot be read: {message}")]
    Unreadable { record: &'static str, message: String },
    /// The record is not what this version writes. Nothing changed.
    #[error("{record} has {found} bytes that are no such record; the disk is damaged or a newer quorate wrote it")]
    Malformed { record: &'static str, found: usize },
}

/// Whose data directory this is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskIdentity {
    /// The directory's own name; a copy of it has the same.
    pub disk: DiskId,
    /// The node that it belongs to.
    pub node: NodeId,
    /// The cluster whose data is in it.
    pub cluster: ClusterId,
}

/// Typed access to the `meta` column family.
#[derive(Debug, Clone, Copy)]
pub struct MetaStore<'store> {
    database: &'store Database,
}

/// Keeps opaque records from another thread than the store's. The database stays open for as long as there is one.
#[derive(Debug)]
pub struct MetaWriter(Arc<Database>);

impl MetaWriter {
    pub(crate) fn new(database: Arc<Database>) -> Self {
        Self(database)
    }

    /// Keeps all of the records or none, with one fsync.
    ///
    /// # Panics
    /// As [`MetaStore::put_record`].
    pub fn put_records(self, records: Vec<(&'static str, Bytes)>) -> Result<(), MetaError> {
        let changes: Vec<MetaChange> = records.into_iter().map(|(name, value)| opaque_change(name, &value)).collect();
        MetaStore::new(&self.0).apply(&changes)
    }
}

/// A change to an opaque record.
fn opaque_change(name: &'static str, value: &[u8]) -> MetaChange {
    assert!(name.starts_with(|first: char| first.is_ascii_lowercase()), "a record's name begins with a letter");
    (name, Some(value.to_vec()))
}

/// One change to `meta`: a record's name, and what it gets (`None` deletes it).
pub(crate) type MetaChange = (&'static str, Option<Vec<u8>>);

impl<'store> MetaStore<'store> {
    pub(crate) fn new(database: &'store Database) -> Self {
        Self { database }
    }

    /// Whose data directory this is; `None` before the first boot.
    pub fn identity(&self) -> Result<Option<DiskIdentity>, MetaError> {
        let Some(record) = self.record(IDENTITY)? else {
            return Ok(None);
        };
        match parse_identity(&record) {
            Some(identity) => Ok(Some(identity)),
            None => Err(MetaError::Malformed { record: IDENTITY, found: record.len() }),
        }
    }

    /// The last boot's number; `None` before the first.
    pub fn generation(&self) -> Result<Option<BootGeneration>, MetaError> {
        let Some(record) = self.record(GENERATION)? else {
            return Ok(None);
        };
        match <[u8; 8]>::try_from(record.as_ref()) {
            Ok(bytes) => Ok(Some(BootGeneration::new(u64::from_be_bytes(bytes)))),
            Err(_) => Err(MetaError::Malformed { record: GENERATION, found: record.len() }),
        }
    }

    /// How the cluster was created, as it was put.
    pub fn cluster_spec(&self) -> Result<Option<Bytes>, MetaError> {
        self.record(CLUSTER_SPEC)
    }

    /// Keeps how the cluster was created.
    pub fn put_cluster_spec(&self, spec: &[u8]) -> Result<(), MetaError> {
        self.put_record(CLUSTER_SPEC, spec)
    }

    /// An opaque record of the control thread's, by its name in lower case.
    pub fn record(&self, name: &'static str) -> Result<Option<Bytes>, MetaError> {
        let unreadable = |message| MetaError::Unreadable { record: name, message };
        let handle = self.database.cf_handle(CfName::Meta).ok_or_else(|| unreadable(MISSING_CF_MESSAGE.to_owned()))?;
        let found = self.database.db().get_pinned_cf(&handle, name);
        let found = found.map_err(|error| unreadable(error.into_string()))?;
        Ok(found.map(|value| Bytes::copy_from_slice(&value)))
    }

    /// Keeps an opaque record.
    ///
    /// # Panics
    /// When the name does not begin with a letter a to z: the kinds are control characters.
    pub fn put_record(&self, name: &'static str, value: &[u8]) -> Result<(), MetaError> {
        self.apply(&[opaque_change(name, value)])
    }

    /// Writes all of the changes or none, and syncs.
    pub(crate) fn apply(self, changes: &[MetaChange]) -> Result<(), MetaError> {
        let Some((record, _)) = changes.first() else {
            return Ok(());
        };
        self.write(changes).map_err(|DiskFailure(message)| MetaError::Failed { record, message })
    }

    fn write(self, changes: &[MetaChange]) -> Result<(), DiskFailure> {
        let missing_cf = || DiskFailure(MISSING_CF_MESSAGE.to_owned());
        let handle = self.database.cf_handle(CfName::Meta).ok_or_else(missing_cf)?;
        let family = self.database.family(CfName::Meta).ok_or_else(missing_cf)?;
        let mut batch = WriteBatch::default();
        for (name, value) in changes {
            match value {
                Some(value) => batch.put_cf(&handle, name, value),
                None => batch.delete_cf(&handle, name),
            }
        }
        self.database.write(batch, &WriteOptions::default())?;
        family.mark_dirty(self.database.tick());
        self.database.sync().map(|_| ())
    }
}

/// The bytes of an identity record.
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
pub(crate) const DIR_IDENTITY: &str = "place";
/// A value of [`DIR_IDENTITY`] that matches no directory, so that the next boot treats this one as a restored copy.
pub(crate) const ROLLED_BACK: &[u8] = b"rolled back";
pub(crate) const CLEAN: &str = "clean";
pub(crate) const CORRUPT_FAMILIES: &str = "damaged";
pub(crate) const REBUILT: &str = "rebuilt";
const CLUSTER_SPEC: &str = "creation";
const IDENTITY_FORMAT: u8 = 1;
const MISSING_CF_MESSAGE: &str = "the meta column family is gone";
