//! Paged scans of a table's keys, items or rows. Keys are in byte order if the table is ordered, and otherwise in hash
//! order, which is arbitrary but the same for all clients.

use std::time::Duration;

use bytes::Bytes;
use quorate_model::row::CellSelection;
use quorate_model::scan::{SCAN_LIMIT_MAX, ScanItem, ScanPage, ScanRow, TableScan};
use quorate_protocol::replica::KeysCursor;
use quorate_protocol::types::{Strictness, TableName};

use crate::client::Client;
use crate::error::ClientError;
use crate::item_store::ClientItemStore;
use crate::versions::Versions;

/// One page of results from listing the keys of a table, with the cursor at which to continue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeysPage {
    /// The keys in the page, without duplicates.
    pub keys: Vec<Bytes>,
    /// The cursor for the next page, or `None` if this is the last page.
    pub next: Option<KeysCursor>,
}

/// An item that a scan of a table has read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableItem {
    /// The item's key.
    pub key: Bytes,
    /// The item's sort key.
    pub sort: Bytes,
    /// The item's values and context, as a get would return them. Contains at least one value.
    pub versions: Versions,
}

/// A builder for a read of one page of a table. The page may be short or empty without being the last.
///
/// ```no_run
/// # async fn example(client: &quorate_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let pages = quorate_protocol::types::TableName::new("pages~16".into())?;
/// let mut scan = client.scan_table(&pages).prefix("org.debian.");
/// loop {
///     let page = scan.items().await?;
///     for item in page.entries {
///         println!("{:?}: {:?}", item.key, item.versions.values);
///     }
///     let Some(next) = page.next else { break };
///     scan = scan.after(&next);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use = "a request does nothing until it is sent"]
pub struct TableScanRequest<'a> {
    client: &'a Client,
    scan: TableScan,
    /// Whether R was set for this request, which `.cas` tables do not support.
    has_own_quorum: bool,
    timeout: Duration,
}

impl Client {
    /// Returns a builder that reads a page of the keys, items or rows of `table`, by default the first 100.
    pub fn scan_table(&self, table: &TableName) -> TableScanRequest<'_> {
        let scan = TableScan { consistency: self.0.quorums.options().read(), ..TableScan::new(table.clone()) };
        TableScanRequest { client: self, scan, has_own_quorum: false, timeout: self.0.timeouts.request }
    }

    /// Lists up to `limit` keys of a table, starting after the cursor `after` or at the beginning. Keys written during
    /// the listing may or may not be included.
    ///
    /// # Errors
    /// Fails if too few owners of a partition respond, in which case the call can be retried, or if the cursor belongs
    /// to another table.
    pub async fn keys(
        &self,
        table: &TableName,
        after: Option<&KeysCursor>,
        limit: usize,
    ) -> Result<KeysPage, ClientError> {
        self.keys_with_prefix(table, &[], after, limit).await
    }

    /// Lists the keys of a table that start with `prefix`, with the pagination of [`Client::keys`].
    ///
    /// Unless the table is ordered, this scans all of it. Only matching keys are checked for live values.
    ///
    /// # Errors
    /// See [`Client::keys`].
    pub async fn keys_with_prefix(
        &self,
        table: &TableName,
        prefix: &[u8],
        after: Option<&KeysCursor>,
        limit: usize,
    ) -> Result<KeysPage, ClientError> {
        let mut request = self.scan_table(table).prefix(Bytes::copy_from_slice(prefix));
        request.scan.after = after.cloned();
        let mut keys = Vec::new();
        loop {
            request.scan.limit = u16::try_from(limit - keys.len()).unwrap_or(u16::MAX).min(SCAN_LIMIT_MAX);
            let ScanPage { entries, next } = request.keys().await?;
            keys.extend(entries);
            if next.is_none() || keys.len() == limit {
                return Ok(KeysPage { keys, next });
            }
            request.scan.after = next;
        }
    }
}

impl TableScanRequest<'_> {
    /// Restricts the scan to keys that start with `prefix`. Unless the table is ordered, all of it is still listed.
    pub fn prefix(mut self, prefix: impl Into<Bytes>) -> Self {
        self.scan.prefix = prefix.into();
        self
    }

    /// Sets the inclusive lower bound of the keys. Needs an ordered table.
    pub fn from(mut self, key: impl Into<Bytes>) -> Self {
        self.scan.from = Some(key.into());
        self
    }

    /// Sets the exclusive upper bound of the keys. Needs an ordered table.
    pub fn until(mut self, key: impl Into<Bytes>) -> Self {
        self.scan.until = Some(key.into());
        self
    }

    /// Continues after the cursor of an earlier page of the same scan.
    pub fn after(mut self, cursor: &KeysCursor) -> Self {
        self.scan.after = Some(cursor.clone());
        self
    }

    /// Sets the maximum number of keys, items or rows per page, from 1 to 1,000.
    pub const fn limit(mut self, entries: u16) -> Self {
        self.scan.limit = entries;
        self
    }

    /// Sets the size of the keys and values at which a page ends, up to 4 MiB. Defaults to 1 MiB.
    pub const fn bytes(mut self, bytes: u32) -> Self {
        self.scan.bytes = bytes;
        self
    }

    /// Sets the number of replicas that must respond (R), from 1 to N.
    pub const fn r(mut self, replicas: u8) -> Self {
        self.scan.consistency.required = replicas;
        self.has_own_quorum = true;
        self
    }

    /// Uses strict quorums, which do not count fallback nodes, to reread items on which the replicas differ.
    pub const fn strict(mut self) -> Self {
        self.scan.consistency.strictness = Strictness::Strict;
        self
    }

    /// Sets the timeout for each underlying request, including retries.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Reads a page of the keys that have an item with a value.
    pub async fn keys(&self) -> Result<ScanPage<Bytes>, ClientError> {
        self.scan.keys(&self.store()?).await
    }

    /// Reads a page of items with their values.
    pub async fn items(&self) -> Result<ScanPage<TableItem>, ClientError> {
        let ScanPage { entries, next } = self.scan.items(&self.store()?).await?;
        let convert = |ScanItem { address, item }| TableItem {
            key: address.key().clone(),
            sort: address.sort().clone(),
            versions: Versions::from(item),
        };
        Ok(ScanPage { entries: entries.into_iter().map(convert).collect(), next })
    }

    /// Reads a page of the rows that have a selected cell, with the newest `versions` cells of each selected column.
    pub async fn rows(&self, selection: &CellSelection, versions: u16) -> Result<ScanPage<ScanRow>, ClientError> {
        self.scan.rows(&self.store()?, selection, versions).await
    }

    fn store(&self) -> Result<ClientItemStore, ClientError> {
        if self.has_own_quorum {
            self.scan.table.require_ordinary("read quorums")?;
        }
        Ok(ClientItemStore::new(&self.client.0, self.timeout))
    }
}
