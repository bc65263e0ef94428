//! The write path, and the operations on single items and batches.
//!
//! | Module | Contents |
//! |---|---|
//! | `write` | The write path, which every put, update and delete takes |
//! | `draft` | The effect of a write on an item, as a pure function |
//! | `read` | `GetItem` and `BatchGetItem` |
//! | `single` | `PutItem`, `UpdateItem` and `DeleteItem` |
//! | `batch` | `BatchWriteItem` |
//! | `options` | The parameters that select the contents of a response |

mod batch;
mod draft;
mod options;
mod read;
mod single;
mod write;

pub(crate) use batch::BatchWriteItem;
use bytes::Bytes;
use quorate_protocol::types::Address;
pub(crate) use read::{BatchGetItem, GetItem};
pub(crate) use single::{DeleteItem, PutItem, UpdateItem};
pub use write::REQUEST_TIMEOUT;

use crate::envelope::Envelope;
use crate::tables::TableDefinition;
use crate::{Error, ErrorKind, Session, Store};

/// Decodes the envelope at `address`. The error names the item's key, which the caller of a scan cannot know.
pub(crate) fn decode_envelope(table: &TableDefinition, address: &Address, bytes: &Bytes) -> Result<Envelope, Error> {
    Envelope::decode(bytes).map_err(|error| {
        let key = table.key_schema.decode(address).and_then(|key| serde_json::to_string(&key).ok());
        let key = key.unwrap_or_else(|| format!("that is stored as {}", address.key().escape_ascii()));
        let remedy = format!("to remove it, send an unconditional DeleteItem to {} with the key {key}", table.name);
        Error::new(error.kind, format!("{error}; {remedy}"))
    })
}

/// Fails if a batch names an item twice.
fn require_distinct<'a>(addresses: impl Iterator<Item = &'a Address>) -> Result<(), Error> {
    let mut addresses: Vec<_> = addresses.collect();
    addresses.sort_unstable();
    match addresses.is_sorted_by(|a, b| a < b) {
        true => Ok(()),
        false => Err(Error::validation("Provided list of item keys contains duplicates")),
    }
}

impl<S: Store> Session<'_, S> {
    /// Returns the version of `table`'s current definition, from the catalog if the cached one is older than `version`.
    /// Fails if the table was deleted, even if another one has taken its name.
    pub(crate) async fn current_version(&self, table: &TableDefinition, version: u64) -> Result<u64, Error> {
        let current = self.lease_of_version(&table.name, version).await?.definition;
        match current.storage() == table.storage() {
            true => Ok(current.version),
            false => Err(Error::new(ErrorKind::ResourceNotFound, "Requested resource not found")),
        }
    }
}
