//! A row: the cells of one key, in columns and families.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use quorate_model::item_store::QuorumOptions;
use quorate_model::row::{Cell, CellSelection, ColumnFamily, RowBuilder, RowStore, Timestamp};
use quorate_protocol::types::{Address, AddressError, Strictness};
use quorate_protocol::wire::Cursor;

use crate::client::Client;
use crate::error::ClientError;
use crate::item_store::ClientItemStore;
use crate::versions::WriteResult;

/// Columns of a page when nothing is said.
const DEFAULT_COLUMNS: usize = 1_000;

/// A row: a key whose items are cells.
///
/// ```no_run
/// # async fn example(client: &quorate_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use quorate_client::{CellSelection, ColumnFamily};
///
/// let sensor = client.row("sensors".into(), "roof".into())?;
/// let (about, heat) = (ColumnFamily::new("about", 1)?, ColumnFamily::new("heat", 3)?);
/// sensor.put(&about, "place", "north side").send().await?;
/// sensor.put(&heat, "celsius", "21.5").send().await?;
///
/// // The last three of each column of the family.
/// let page = sensor.cells(CellSelection::Family("heat".into())).versions(3).send().await?;
/// for cell in page.cells {
///     println!("{:?} at {}: {:?}", cell.column.name, cell.time, cell.value);
/// }
/// # Ok(())
/// # }
/// ```
///
/// Each cell is written by itself; for what has to change together there is [`Client::record`].
#[derive(Clone)]
pub struct Row {
    client: Client,
    /// The key, with an empty sort key.
    first: Address,
}

impl Client {
    /// A key as a row: columns in families, each with its newest versions.
    ///
    /// # Errors
    /// No table has this name, or no item this key.
    pub fn row(&self, table: Bytes, key: Bytes) -> Result<Row, AddressError> {
        Ok(Row { client: self.clone(), first: Address::new(table, key, Bytes::new())? })
    }
}

impl Row {
    /// Writes a cell. The family says how many versions of the column are kept, and for how long.
    pub fn put(&self, family: &ColumnFamily, column: impl Into<Bytes>, value: impl Into<Bytes>) -> CellPut<'_> {
        let (family, column, value) = (family.clone(), column.into(), value.into());
        let (options, timeout) = (self.client.0.quorum_options(), self.client.0.timeouts.request);
        CellPut { row: self, family, column, value, time: None, options, timeout }
    }

    /// How many versions of a column the table has a family keep that names no number.
    pub async fn default_versions(&self) -> Result<u16, ClientError> {
        Ok(self.client.tables().settings(self.first.table()).await?.versions.unwrap_or(1))
    }

    /// Reads cells, by default the newest of each column.
    pub fn cells(&self, selection: CellSelection) -> Cells<'_> {
        let (options, timeout) = (self.client.0.quorum_options(), self.client.0.timeouts.request);
        Cells { row: self, selection, versions: 1, columns: DEFAULT_COLUMNS, after: None, options, timeout }
    }

    /// Deletes cells, with all their versions, and says how many there were. Those that are written meanwhile stay.
    pub async fn delete(&self, selection: &CellSelection) -> Result<usize, ClientError> {
        self.store(self.client.0.quorum_options(), self.client.0.timeouts.request).delete(selection).await
    }

    fn store(&self, options: QuorumOptions, timeout: Duration) -> RowStore<ClientItemStore> {
        RowStore { items: ClientItemStore::new(&self.client.0, timeout), row: self.first.clone(), quorum: options }
    }
}

/// A cell that is not written yet.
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
    /// The cell's time, in place of that of its writing: for families of more than one version. A cell of the same time
    /// is replaced.
    pub const fn time(mut self, time: Timestamp) -> Self {
        self.time = Some(time);
        self
    }

    /// How many copies must be stored, 1 to N.
    pub const fn w(mut self, copies: u8) -> Self {
        self.options.w = copies;
        self
    }

    /// Only copies on owners count.
    pub const fn strict(mut self) -> Self {
        self.options.strictness = Strictness::Strict;
        self
    }

    /// Time for each request with its retries: a column of several versions is read before it is written.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Writes the cell. In a family of more than one version the column is read before, and what is beyond its newest
    /// versions deleted behind.
    pub async fn send(self) -> Result<WriteResult, ClientError> {
        let Self { row, family, column, value, time, options, timeout } = self;
        let (write_id, now) = (row.client.next_write_id(), SystemTime::now().into());
        let written = row.store(options, timeout).put((&family, column), (time, now), value, write_id).await;
        written.map(WriteResult::from_reply)
    }
}

/// Cells that are not read yet.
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

/// Some cells of a row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CellsPage {
    /// By family and column, the newest first.
    pub cells: Vec<Cell>,
    /// Where the next column begins; none at the end.
    pub next: Option<Cursor>,
}

impl Cells<'_> {
    /// The newest so many of each column. 1 when nothing is said.
    pub const fn versions(mut self, newest: u16) -> Self {
        self.versions = newest;
        self
    }

    /// At most so many columns; 1,000 when nothing is said. A page of more than 4 MiB ends earlier.
    pub const fn limit(mut self, columns: usize) -> Self {
        self.columns = columns;
        self
    }

    /// Goes on where an earlier page ended.
    pub fn after(mut self, cursor: &Cursor) -> Self {
        self.after = Some(cursor.clone());
        self
    }

    /// How many replicas must agree, 1 to N.
    pub const fn r(mut self, replicas: u8) -> Self {
        self.options.r = replicas;
        self
    }

    /// Cells that replicas differ in are read strictly.
    pub const fn strict(mut self) -> Self {
        self.options.strictness = Strictness::Strict;
        self
    }

    /// Time for each request with its retries; a wide row takes several.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Reads the cells.
    pub async fn send(self) -> Result<CellsPage, ClientError> {
        let Self { row, selection, versions, columns, after, options, timeout } = self;
        let page = RowBuilder::new(versions, columns);
        let (cells, next) = row.store(options, timeout).read(&selection, page, after.as_ref()).await?;
        Ok(CellsPage { cells, next })
    }
}
