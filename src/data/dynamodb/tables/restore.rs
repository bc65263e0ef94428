//! The access to the catalog that backups need. These functions check no grants; the store's nodes do.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::catalog::{self, CatalogEntry, READS_MAX};
use super::{TableDefinition, TableId, TableName, TableStatus};
use crate::indexes::{IndexDefinition, IndexStatus};
use crate::streams::StreamStatus;
use crate::{Error, ErrorKind, Store};

/// Returns the definitions of all tables, including those that are being restored, in the order of their names.
pub async fn list_definitions<S: Store>(store: &S) -> Result<Vec<TableDefinition>, Error> {
    let names = catalog::list_names(store, None).await?;
    let reads = stream::iter(names).map(|name| async move { read_definition(store, &name).await });
    let tables: Vec<_> = reads.buffered(READS_MAX).try_collect().await?;
    Ok(tables.into_iter().flatten().collect())
}

/// Returns the names that may have a table, in order.
pub async fn list_table_names<S: Store>(store: &S) -> Result<Vec<TableName>, Error> {
    Ok(catalog::list_names(store, None).await?.into_iter().collect())
}

/// Returns the current definition of a table, which may be one that is being restored.
pub async fn read_definition<S: Store>(store: &S, name: &TableName) -> Result<Option<TableDefinition>, Error> {
    Ok(catalog::read(store, name).await?.table)
}

/// Creates an empty table like `saved`, with a new ID and the status [`TableStatus::Restoring`].
///
/// Its indexes are backfilled once it is active. As at AWS, it has no stream and no TTL, unless
/// [`restore_ttl_and_stream`] adds them.
///
/// The caller writes the items to its [storage](TableDefinition::storage), and then calls [`finish_restore`] or
/// [`abort_restore`]. Fails with [`ErrorKind::ResourceInUse`] if a table has this name.
pub async fn begin_restore<S: Store>(
    store: &S,
    saved: &TableDefinition,
    name: &TableName,
    origin: &str,
) -> Result<TableDefinition, Error> {
    let new_id = || TableId::new(store.random_id());
    let rebuilt =
        |index: &IndexDefinition| IndexDefinition { id: new_id(), status: IndexStatus::Creating, ..index.clone() };
    let table = TableDefinition {
        name: name.without_arn(),
        id: new_id(),
        version: 1,
        status: TableStatus::Restoring,
        created_at: store.now(),
        indexes: saved.indexes.iter().map(rebuilt).collect(),
        streams: Vec::new(),
        ttl_attribute: None,
        restored_from: Some(origin.to_owned()),
        ..saved.clone()
    };
    catalog::create(store, table, None, &|_| false).await
}

impl TableDefinition {
    /// Returns whether [`finish_restore`] has made the only change so far, so that no write has an older definition.
    pub(crate) const fn is_fresh_from_restore(&self) -> bool {
        self.restored_from.is_some() && self.version == 2
    }
}

/// Gives table `name` the TTL and the stream of `saved` unless it has its own, if it was restored from `origin`.
///
/// The table must have all of its items. The new stream starts empty. The call may be repeated.
pub async fn restore_ttl_and_stream<S: Store>(
    store: &S,
    saved: &TableDefinition,
    name: &TableName,
    origin: &str,
) -> Result<(), Error> {
    catalog::update(store, name, &mut |entry: &mut CatalogEntry| {
        let Some(table) = entry.table.as_mut().filter(|table| table.restored_from.as_deref() == Some(origin)) else {
            return Ok(());
        };
        if table.ttl_attribute.is_none() {
            table.ttl_attribute.clone_from(&saved.ttl_attribute);
        }
        if let (Some(stream), None) = (saved.open_stream(), table.open_stream()) {
            // Nodes have leases only on an active table. The sweeper waits them out.
            let status =
                if table.status == TableStatus::Active { StreamStatus::Enabling } else { StreamStatus::Enabled };
            let dropped = table.add_stream(stream.view, status, stream.shards(), store);
            entry.dropped.extend(dropped);
        }
        Ok(())
    })
    .await
}

/// Makes the table that [`begin_restore`] returned active. It may be repeated.
///
/// Fails with [`ErrorKind::ResourceNotFound`] if the table was deleted meanwhile.
pub async fn finish_restore<S: Store>(store: &S, restored: &TableDefinition) -> Result<(), Error> {
    let mut exists = false;
    // No node has a lease on a table that is being restored.
    catalog::update(store, &restored.name, &mut |entry: &mut CatalogEntry| {
        exists = edit_restored(entry, &restored.id, |entry| {
            entry.table.iter_mut().for_each(|table| table.status = TableStatus::Active);
        });
        Ok(())
    })
    .await?;
    let message = format!("table {} was deleted while it was being restored", restored.name);
    exists.then_some(()).ok_or_else(|| Error::new(ErrorKind::ResourceNotFound, message))
}

/// Deletes the table that [`begin_restore`] returned, unless its restore was finished.
pub async fn abort_restore<S: Store>(store: &S, restored: &TableDefinition) -> Result<(), Error> {
    catalog::update(store, &restored.name, &mut |entry: &mut CatalogEntry| {
        edit_restored(entry, &restored.id, |entry| drop(entry.drop_table()));
        Ok(())
    })
    .await
}

/// Runs `edit` if the table with this ID is still being restored, and returns whether that table exists.
///
/// If the table does not exist, its ID is dropped again, because the restore may have written items after the end of
/// its purge.
fn edit_restored(entry: &mut CatalogEntry, id: &TableId, edit: fn(&mut CatalogEntry)) -> bool {
    let status = entry.table.as_ref().filter(|table| table.id == *id).map(|table| table.status);
    match status {
        Some(TableStatus::Restoring) => edit(entry),
        None if !entry.dropped.contains(id) => entry.dropped.push(id.clone()),
        Some(TableStatus::Active) | None => {}
    }
    status.is_some()
}
