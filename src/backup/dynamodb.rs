//! The tables of the DynamoDB API in a manifest.
//!
//! Their items are ordinary entries, under the name of the internal table that stores them. The definitions are read
//! from the catalog before and after the items are copied. Only a table that has the same ID both times is complete,
//! because the purge of a deleted table may have run during the copy.
//!
//! Items are read at different times, so index entries, intents and stream logs would not match them, and are left out.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate_dynamodb::envelope::Envelope;
use quorate_dynamodb::tables::TableDefinition;
use serde::{Deserialize, Serialize};

use crate::error::BackupError;
use crate::manifest::ItemCounts;

/// The maximum total size of the definitions with their tags and indexes. It keeps the manifest within the size of a
/// file, and leaves 1.6 KiB for each of the most tables that a cluster can have.
const DEFINITIONS_BYTES_MAX: usize = 16 << 20;

/// Reduces a stored item to its image, and returns whether it has one.
///
/// The change in an intent is lost even if its transaction has committed, because that is not acknowledged before the
/// intent is gone. An envelope that cannot be decoded stays as it is, so that a restore reports it.
pub(crate) fn keep_image(stored: &mut Bytes) -> bool {
    let Ok(envelope) = Envelope::decode(stored) else { return true };
    if envelope.pending.is_none() && envelope.content.entries.is_empty() {
        return !envelope.is_empty();
    }
    let version = envelope.definition_version;
    envelope.into_image().map(|image| *stored = Envelope::of_image(version, image).encode()).is_some()
}

/// The DynamoDB tables of a backup, by the names of their internal tables.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct DynamoDbTables(pub(crate) BTreeMap<String, DynamoDbSummary>);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DynamoDbSummary {
    /// `None` if the table was deleted during the backup. Its entries are then verified, but never restored.
    definition: Option<SavedDefinition>,
    pub(crate) counts: ItemCounts,
}

/// A definition, which is stored in base64.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
struct SavedDefinition(TableDefinition);

impl TryFrom<String> for SavedDefinition {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let bytes = STANDARD.decode(text).map_err(|error| error.to_string())?;
        TableDefinition::decode(&bytes).map(Self).map_err(|error| error.message)
    }
}

impl From<SavedDefinition> for String {
    fn from(saved: SavedDefinition) -> Self {
        STANDARD.encode(saved.0.encode())
    }
}

impl DynamoDbTables {
    /// Selects the tables whose items a backup copies.
    pub(crate) fn new(tables: Vec<TableDefinition>) -> Self {
        let summary =
            |table| DynamoDbSummary { definition: Some(SavedDefinition(table)), counts: ItemCounts::default() };
        Self(tables.into_iter().map(|table| (table.storage().as_str().to_owned(), summary(table))).collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the tables that can be restored.
    pub(crate) fn saved(&self) -> impl Iterator<Item = (&TableDefinition, ItemCounts)> {
        self.0.values().filter_map(|table| Some((&table.definition.as_ref()?.0, table.counts)))
    }

    /// Returns whether the internal table `storage` belongs to a table that was deleted during the backup.
    pub(crate) fn is_omitted(&self, storage: &str) -> bool {
        self.0.get(storage).is_some_and(|table| table.definition.is_none())
    }

    /// Returns whether each table is listed under its own ID, and has a name of its own.
    pub(crate) fn is_consistent(&self) -> bool {
        let mut names = BTreeSet::new();
        self.0.iter().all(|(storage, table)| match &table.definition {
            Some(SavedDefinition(table)) => table.storage().as_str() == storage && names.insert(&table.name),
            None => storage.starts_with("quorate.ddb."),
        })
    }

    /// Replaces the definitions by those that the catalog has after the copy. Returns warnings about what is omitted.
    pub(crate) fn confirm(&mut self, current: Vec<TableDefinition>) -> Vec<String> {
        let mut current = Self::new(current).0;
        let mut warnings = Vec::new();
        self.0.retain(|storage, table| {
            let definition = current.remove(storage).and_then(|table| table.definition);
            let previous = std::mem::replace(&mut table.definition, definition);
            if let (Some(SavedDefinition(previous)), None) = (previous, &table.definition) {
                warnings
                    .push(format!("DynamoDB table {} is left out, because it was deleted meanwhile", previous.name));
            }
            table.definition.is_some() || table.counts != ItemCounts::default()
        });
        warnings
    }

    /// Fails if the definitions do not fit into a manifest.
    pub(crate) fn check_size(&self) -> Result<(), BackupError> {
        check_sizes(&self.saved().map(|(table, _)| (table.encode().len(), table.name.as_str())).collect::<Vec<_>>())
    }
}

/// Checks the sizes of the definitions, each of which comes with the name of its table.
fn check_sizes(sizes: &[(usize, &str)]) -> Result<(), BackupError> {
    let total: usize = sizes.iter().map(|(bytes, _)| bytes).sum();
    match sizes.iter().max() {
        Some((bytes, name)) if total > DEFINITIONS_BYTES_MAX => Err(BackupError::Refused(format!(
            "cannot back up the DynamoDB tables: their definitions have {total} bytes; the limit is \
             {DEFINITIONS_BYTES_MAX}; delete unused tables, indexes or tags, starting with table {name} ({bytes} bytes)"
        ))),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_dynamodb::envelope::{Attempt, Cause, Content, EntryName, Event, Intent, Pending};
    use quorate_dynamodb::value::{Item, Value};
    use quorate_protocol::types::WallTime;

    use super::*;

    #[test]
    fn definitions_over_the_limit_fail_the_backup_and_name_the_largest() {
        assert!(check_sizes(&[(DEFINITIONS_BYTES_MAX - 1, "large"), (1, "small")]).is_ok());
        let error = check_sizes(&[(DEFINITIONS_BYTES_MAX - 1, "large"), (2, "small")]).unwrap_err();
        assert!(error.to_string().contains("starting with table large"), "{error}");
    }

    #[test]
    fn only_the_image_of_an_envelope_is_saved() {
        let item = |text: &str| Item::from([("id".to_owned(), Value::String(text.to_owned()))]);
        let entries = vec![EntryName { index: 1, nonce: 2 }];
        let indexed = |text| Content { image: Some(Arc::new(item(text))), entries: entries.clone() };
        let attempt = Attempt { record: "r".into(), id: 3 };
        let intent = Pending::Intent(Intent { attempt, change: Some(indexed("later")) });
        let old_image = Some(Arc::new(item("earlier")));
        let event = Event { id: 4, stream: 5, slot: 6, time: WallTime::from_millis(7), cause: Cause::User, old_image };
        for pending in [None, Some(intent), Some(Pending::Event(event))] {
            let saved = |content| {
                let mut stored = Envelope { definition_version: 8, content, pending: pending.clone() }.encode();
                keep_image(&mut stored).then_some(stored)
            };
            assert_eq!(saved(indexed("now")), Some(Envelope::of_image(8, item("now")).encode()));
            assert_eq!(saved(Content::default()), None);
        }
    }
}
