//! The tables of the DynamoDB API in a manifest.
//!
//! Their items are ordinary entries, under the name of the internal table that stores them. Only the images are saved:
//! a restore rebuilds the indexes, and streams are left out. A backup of live data reads the catalog before and after
//! the items. Only a table that has the same ID both times is complete, because a purge may have run in between.
//!
//! Clients can make the definitions far larger than a manifest may be, so each backup writes them to files of its own.

use std::collections::{BTreeMap, BTreeSet};

use quorate_dynamodb::tables::{TableDefinition, TableName};
use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::manifest::ItemCounts;
use crate::repository::{BackupId, FileKind, FileRef, PartitionDirectory};
use crate::segment::append;

/// The size from which a file of definitions is full.
const FILE_BYTES: usize = 256 << 10;

/// The DynamoDB tables of a backup, by the names of their internal tables.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct DynamoDbTables(pub(crate) BTreeMap<String, DynamoDbSummary>);

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct DynamoDbSummary {
    /// `None` if the table was deleted during a backup of live data. Its entries are then verified, but never restored.
    definition: Option<SavedDefinition>,
    pub(crate) counts: ItemCounts,
}

/// The reference to a definition.
#[derive(Debug, Serialize, Deserialize)]
struct SavedDefinition {
    name: TableName,
    file: FileRef,
}

/// The tables whose definitions are in one file, by the names of their internal tables.
#[derive(Debug, Default)]
pub(crate) struct DefinitionFile<'a>(BTreeMap<&'a str, (&'a TableName, ItemCounts)>);

impl DefinitionFile<'_> {
    pub(crate) fn names(&self) -> impl Iterator<Item = &TableName> {
        self.0.values().map(|(name, _)| *name)
    }

    /// Reads the definitions. The file is corrupt unless it has exactly these tables.
    pub(crate) async fn read(
        &self,
        directory: &PartitionDirectory<'_>,
        file: &FileRef,
    ) -> Result<Vec<(TableDefinition, ItemCounts)>> {
        self.decode(&directory.read(file).await?).ok_or_else(|| directory.corrupt(file))
    }

    fn decode(&self, mut content: &[u8]) -> Option<Vec<(TableDefinition, ItemCounts)>> {
        let mut tables = Vec::new();
        for (storage, (name, counts)) in &self.0 {
            let (encoded, rest) = postcard::take_from_bytes::<&[u8]>(content).ok()?;
            let table = TableDefinition::decode(encoded).ok();
            tables.push((table.filter(|table| table.storage().as_str() == *storage && table.name == **name)?, *counts));
            content = rest;
        }
        content.is_empty().then_some(tables)
    }
}

impl DynamoDbTables {
    /// Selects the tables whose items a backup copies. They have no definitions until [`Self::save`].
    pub(crate) fn new(tables: &[TableDefinition]) -> Self {
        Self(tables.iter().map(|table| (table.storage().as_str().to_owned(), DynamoDbSummary::default())).collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the tables that can be restored.
    pub(crate) fn saved(&self) -> impl Iterator<Item = (&TableName, ItemCounts)> {
        self.0.values().filter_map(|table| Some((&table.definition.as_ref()?.name, table.counts)))
    }

    /// Returns the files that hold the definitions.
    pub(crate) fn files(&self) -> BTreeMap<FileRef, DefinitionFile<'_>> {
        let mut files = BTreeMap::<_, DefinitionFile<'_>>::new();
        for (storage, table) in &self.0 {
            if let Some(SavedDefinition { name, file }) = &table.definition {
                files.entry(*file).or_default().0.insert(storage, (name, table.counts));
            }
        }
        files
    }

    /// Returns whether the internal table `storage` belongs to a table that was deleted during the backup.
    pub(crate) fn is_omitted(&self, storage: &str) -> bool {
        self.0.get(storage).is_some_and(|table| table.definition.is_none())
    }

    /// Returns whether each table is listed under an ID, and has a name of its own.
    pub(crate) fn is_consistent(&self) -> bool {
        let mut names = BTreeSet::new();
        self.0.keys().all(|storage| storage.starts_with("quorate.ddb."))
            && self.saved().all(|(name, _)| names.insert(name))
    }

    /// Uploads the definitions that the selected tables have after the copy. The other tables are omitted.
    pub(crate) async fn save(
        &mut self,
        directory: &PartitionDirectory<'_>,
        backup: BackupId,
        mut current: Vec<TableDefinition>,
    ) -> Result<()> {
        current.retain(|table| self.0.contains_key(table.storage().as_str()));
        current.sort_unstable_by(|a, b| a.storage().as_str().cmp(b.storage().as_str()));
        let mut current = current.into_iter().peekable();
        let mut number = 0;
        while current.peek().is_some() {
            let mut content = Vec::new();
            let mut tables = Vec::new();
            while let Some(table) = current.next_if(|_| content.len() < FILE_BYTES) {
                append(&mut content, &table.encode());
                tables.push(table);
            }
            let file = directory.write(backup, number, FileKind::Blob, content).await?;
            number += 1;
            for table in tables {
                let summary = self.0.entry(table.storage().as_str().to_owned()).or_default();
                summary.definition = Some(SavedDefinition { name: table.name, file });
            }
        }
        self.0.retain(|_, table| table.definition.is_some() || table.counts != ItemCounts::default());
        Ok(())
    }
}
