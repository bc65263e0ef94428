//! Rows: the cells of one key, grouped into columns and families.

use std::time::Duration;

use bytes::Bytes;
use quorate_model::item_store::QuorumOptions;
use quorate_model::row::{Cell, CellSelection, CellWrite, ColumnFamily, RowBuilder, RowStore, Timestamp};
use quorate_protocol::types::{Address, AddressError, Strictness};
use quorate_protocol::wire::Cursor;

use crate::client::Client;
use crate::error::ClientError;
use crate::item_store::ClientItemStore;
use crate::versions::WriteResult;

/// Default maximum number of columns per page.
const DEFAULT_COLUMNS: usize = 1_000;

/// A handle to a Bigtable-style row: a key whose items are timestamped cells.
///
/// ```no_run
/// # async fn example(client: &quorate_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use quorate_client::{CellSelection, ColumnFamily};
///
/// let sensor = client.row("sensors".into(), "roof".into())?;
/// let about = ColumnFamily::new("about", 1)?;
/// let heat = ColumnFamily::new("heat", 3)?;
/// sensor.put(&about, "place", "north side").send().await?;
/// sensor.put(&heat, "celsius", "21.5").send().await?;
///
/// // Read the three newest versions of each column in the family.
/// let page = sensor.cells(CellSelection::Family("heat".into())).versions(3).send().await?;
/// for cell in page.cells {
///     println!("{:?} at {}: {:?}", cell.column.name, cell.time, cell.value);
/// }
/// # Ok(())
/// # }
/// ```
///
/// Each cell is written independently. Use [`Client::record`] for fields that must change together.
#[derive(Clone)]
pub struct Row {
    client: Client,
    /// The row's address, with an empty sort key.
    first: Address,
}

impl Client {
    /// Returns a handle to the row stored under one key. A row has versioned columns, grouped into families.
    ///
    /// # Errors
    /// Fails if the table name or the key is invalid.
    pub fn row(&self, table: Bytes, key: Bytes) -> Result<Row, AddressError> {
        Ok(Row { client: self.clone(), first: Address::new(table, key, Bytes::new())? })
    }
}

impl Row {
    /// Returns a builder that writes a cell. `family` determines how many versions of the column are kept, and their
    /// TTL.
    pub fn put(&self, family: &ColumnFamily, column: impl Into<Bytes>, value: impl Into<Bytes>) -> CellPut<'_> {
        let family = family.clone();
        let column = column.into();
        let value = value.into();
        let options = self.client.0.quorums.options();
        let timeout = self.client.0.timeouts.request;
        CellPut { row: self, family, column, value, time: None, options, timeout }
    }

    /// Returns the table's default for the number of versions kept per column.
    pub async fn default_versions(&self) -> Result<u16, ClientError> {
        Ok(self.client.tables().settings(self.first.table()).await?.versions.unwrap_or(1))
    }

    /// Returns a builder that reads the selected cells, by default the newest of each column.
    pub fn cells(&self, selection: CellSelection) -> Cells<'_> {
        let options = self.client.0.quorums.options();
        let timeout = self.client.0.timeouts.request;
        Cells { row: self, selection, versions: 1, columns: DEFAULT_COLUMNS, after: None, options, timeout }
    }

    /// Deletes all versions of the selected cells and returns the number deleted. Cells written concurrently are kept.
    pub async fn delete(&self, selection: &CellSelection) -> Result<usize, ClientError> {
        self.store(self.client.0.quorums.options(), self.client.0.timeouts.request)?.delete(selection).await
    }

    fn store(&self, options: QuorumOptions, timeout: Duration) -> Result<RowStore<ClientItemStore>, ClientError> {
        self.first.table().require_ordinary("rows")?;
        Ok(RowStore { items: ClientItemStore::new(&self.client.0, timeout), row: self.first.clone(), quorum: options })
    }
}

/// A builder for a write of one cell of a row.
#[must_use = "a request does nothing until it is sent"]
pub struct CellPut<'a> {
    row: &'a Row,
    family: ColumnFamily,
    column: Bytes,
    value: Bytes,
    time: Option<Timestamp>,
    options: QuorumOptions,
    timeout: Duration,
}

impl CellPut<'_> {
    /// Sets the cell's timestamp, which defaults to the current time. Replaces any cell with the same timestamp.
    ///
    /// Only applies to families that keep more than one version.
    pub const fn time(mut self, time: Timestamp) -> Self {
        self.time = Some(time);
        self
    }

    /// Sets the number of replicas that must acknowledge the write (W), from 1 to N.
    pub const fn w(mut self, copies: u8) -> Self {
        self.options.w = copies;
        self
    }

    /// Counts only owners toward the write quorum.
    pub const fn strict(mut self) -> Self {
        self.options.strictness = Strictness::Strict;
        self
    }

    /// Sets the timeout for each underlying request, including retries. A multi-version column needs a read before the
    /// write.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Writes the cell. In a multi-version family, first reads the column and afterwards deletes the excess old
    /// versions.
    pub async fn send(self) -> Result<WriteResult, ClientError> {
        let Self { row, family, column, value, time, options, timeout } = self;
        let cell = CellWrite { family: &family, column, time, value };
        let written = row.store(options, timeout)?.put(cell, &mut row.client.next_write_id()).await;
        written.map(WriteResult::from_reply)
    }
}

/// A builder for a read of selected cells from a wide-column row.
#[must_use = "a request does nothing until it is sent"]
pub struct Cells<'a> {
    row: &'a Row,
    selection: CellSelection,
    versions: u16,
    columns: usize,
    after: Option<Cursor>,
    options: QuorumOptions,
    timeout: Duration,
}

/// One page of results from reading a wide-column row, with the cursor at which to continue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CellsPage {
    /// The cells, sorted by family and column, with the newest version first.
    pub cells: Vec<Cell>,
    /// The cursor for the next page, or `None` if this is the last page.
    pub next: Option<Cursor>,
}

impl Cells<'_> {
    /// Sets the number of newest versions to return per column. Defaults to 1.
    pub const fn versions(mut self, newest: u16) -> Self {
        self.versions = newest;
        self
    }

    /// Sets the maximum number of columns per page. Defaults to 1,000. A page also ends once it exceeds 4 MiB.
    pub const fn limit(mut self, columns: usize) -> Self {
        self.columns = columns;
        self
    }

    /// Continues after the cursor of an earlier page.
    pub fn after(mut self, cursor: &Cursor) -> Self {
        self.after = Some(cursor.clone());
        self
    }

    /// Sets the number of replicas that must respond (R), from 1 to N.
    pub const fn r(mut self, replicas: u8) -> Self {
        self.options.r = replicas;
        self
    }

    /// Uses strict quorums, which do not count fallback nodes, to reread cells on which the replicas differ.
    pub const fn strict(mut self) -> Self {
        self.options.strictness = Strictness::Strict;
        self
    }

    /// Sets the timeout for each underlying request, including retries. A wide row needs several requests.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Reads one page of cells.
    pub async fn send(self) -> Result<CellsPage, ClientError> {
        let Self { row, selection, versions, columns, after, options, timeout } = self;
        let page = RowBuilder::new(versions, columns);
        let (cells, next) = row.store(options, timeout)?.read(&selection, page, after.as_ref()).await?;
        Ok(CellsPage { cells, next })
    }
}
