//! `quorate row`: reads and writes Bigtable-style rows of timestamped cells.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use clap::builder::RangedU64ValueParser;
use clap::{Args, Subcommand};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::{
    Cell, CellSelection, CellsPage, Client, Column, ColumnFamily, Cursor, Row, ScanRow, Timestamp, WriteResult,
};
use quorate_model::json;
use quorate_protocol::types::{TableName, plural};
use serde_json::json;

use super::address::{DEFAULT_TABLE, parse_table_name};
use super::connection::Connector;
use super::exit_code::{CommandOutcome, UsageError};
use super::output;
use super::put::parse_ttl;
use super::request::{RequestArgs, replica_count_parser};
use super::scan::BoundsArgs;
use super::timestamp;

/// The number of columns that `quorate row put` writes concurrently, which is the size of a batch.
const COLUMN_CONCURRENCY: usize = 100;

/// Read and write wide-column rows.
///
/// A row is identified by its key and a column by FAMILY:COLUMN. Each column keeps its newest versions. A family is
/// created by the first write to it. Cells are written independently; use `quorate record` for fields that must change
/// atomically.
#[derive(Debug, Subcommand)]
pub(crate) enum RowCommand {
    /// Write cells of a row.
    Put(RowPutArgs),
    /// Print cells of a row.
    ///
    /// Each line has the column, timestamp and value, separated by tabs and sorted by family and column. The exit code
    /// is 4 if no cell matches.
    Get(RowGetArgs),
    /// Print cells of the rows with a key prefix or in a range of keys.
    ///
    /// Each line has the key, column, timestamp and value. The rows of an ordered table (see `quorate table create
    /// --help`) are sorted by key. Those of any other table are in hash order, which is stable, and all of its keys are
    /// scanned. Rows without matching cells are skipped. The exit code is 4 if no cell matches.
    Scan(RowScanArgs),
    /// Delete cells of a row with all their versions.
    Delete(RowDeleteArgs),
}

/// The arguments that identify a row: key and table.
#[derive(Debug, Args)]
struct RowKeyArgs {
    /// Key of the row, 1 to 1024 bytes.
    #[arg(value_name = "ROW", allow_hyphen_values = true)]
    key: String,
    /// Table of the row.
    #[arg(long, default_value = DEFAULT_TABLE, value_name = "TABLE", value_parser = parse_table_name)]
    table: TableName,
}

/// The arguments of `quorate row put`.
#[derive(Debug, Args)]
pub(crate) struct RowPutArgs {
    #[command(flatten)]
    row: RowKeyArgs,
    /// Cells to write.
    #[arg(value_name = "FAMILY:COLUMN=VALUE", required = true)]
    cells: Vec<String>,
    /// Number of versions to keep per column; older ones are deleted. Default: the table's setting, or 1.
    #[arg(long, value_name = "N")]
    versions: Option<u16>,
    /// Time to live of the cells, such as 90s, 1h or 30d. Default: the table's TTL.
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    ttl: Option<Duration>,
    /// Timestamp of the cells, such as 2026-11-25T10:00:04Z, or microseconds since 1970. Default: now.
    #[arg(long, value_name = "TIME", value_parser = parse_timestamp)]
    time: Option<Timestamp>,
    /// Write quorum (W), 1 to 7. Default: from the profile, then from the cluster.
    #[arg(short, value_name = "REPLICAS", value_parser = replica_count_parser())]
    w: Option<u8>,
    #[command(flatten)]
    request: RequestArgs,
}

/// The arguments that select the columns and versions to read from a row.
#[derive(Debug, Args)]
struct CellSelectionArgs {
    /// Family or column to read. Default: all.
    #[arg(value_name = "FAMILY[:COLUMN]")]
    columns: Option<String>,
    /// Treat COLUMN as a prefix of column names.
    #[arg(long, requires = "columns")]
    prefix: bool,
    /// Number of versions to read per column, newest first.
    #[arg(long, default_value = "1", value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    versions: u16,
    /// Print each cell's expiry time, or "never", before its value. JSON output does not need this flag.
    #[arg(long)]
    print_expiry: bool,
    /// Read quorum (R), 1 to 7. Default: from the profile, then from the cluster.
    #[arg(short, value_name = "REPLICAS", value_parser = replica_count_parser())]
    r: Option<u8>,
    #[command(flatten)]
    request: RequestArgs,
}

/// The arguments of `quorate row get`.
#[derive(Debug, Args)]
pub(crate) struct RowGetArgs {
    #[command(flatten)]
    row: RowKeyArgs,
    #[command(flatten)]
    select: CellSelectionArgs,
    /// Maximum number of columns.
    #[arg(long, default_value = "1000", value_name = "N")]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    limit: usize,
    /// Continue from the cursor of an earlier page of the same selection.
    #[arg(long, value_name = "CURSOR", allow_hyphen_values = true)]
    after: Option<Cursor>,
}

/// The arguments of `quorate row scan`.
#[derive(Debug, Args)]
pub(crate) struct RowScanArgs {
    /// Prefix of the row keys, or '' for all rows.
    #[arg(value_name = "PREFIX", default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    key: String,
    #[command(flatten)]
    bounds: BoundsArgs,
    #[command(flatten)]
    select: CellSelectionArgs,
}

/// The arguments of `quorate row delete`.
#[derive(Debug, Args)]
pub(crate) struct RowDeleteArgs {
    #[command(flatten)]
    row: RowKeyArgs,
    /// Family or column to delete.
    #[arg(value_name = "FAMILY[:COLUMN]", required_unless_present = "all")]
    columns: Option<String>,
    /// Delete the entire row.
    #[arg(long, conflicts_with = "columns")]
    all: bool,
}

/// Runs `quorate row`.
pub(crate) fn run(command: &RowCommand, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    match command {
        RowCommand::Put(args) => put(args, connector),
        RowCommand::Get(args) => get(args, connector),
        RowCommand::Scan(args) => scan(args, connector),
        RowCommand::Delete(args) => delete(args, connector),
    }
}

impl RowKeyArgs {
    fn to_row(&self, client: &Client) -> Result<Row, UsageError> {
        let row = client.row(self.table.as_bytes().clone(), self.key.clone().into());
        row.map_err(|error| UsageError(error.to_string()))
    }
}

impl CellSelectionArgs {
    fn selection(&self) -> Result<CellSelection, UsageError> {
        match parse_selection(self.columns.as_deref(), self.prefix) {
            CellSelection::Family(_) if self.prefix => {
                Err(UsageError::for_argument("--prefix", &"it applies only to a column; pass FAMILY:COLUMN"))
            }
            selection => Ok(selection),
        }
    }

    async fn read(&self, row: &Row, limit: usize, after: Option<&Cursor>) -> anyhow::Result<CellsPage> {
        let cells = row.cells(self.selection()?).versions(self.versions).limit(limit);
        let cells = if let Some(after) = after { cells.after(after) } else { cells };
        let cells = if let Some(r) = self.r { cells.r(r) } else { cells };
        let cells = if let Some(timeout) = self.request.timeout { cells.timeout(timeout) } else { cells };
        Ok(if self.request.strict { cells.strict() } else { cells }.send().await?)
    }
}

/// Parses microseconds since 1970, or an RFC 3339 time.
fn parse_timestamp(text: &str) -> Result<Timestamp, String> {
    if let Ok(micros) = text.parse() {
        return Ok(Timestamp::from_micros(micros));
    }
    let since = timestamp::parse(text).map_err(|error| format!("{error}, or microseconds since 1970"))?;
    Ok(Timestamp::from_micros(u64::try_from(since.as_micros()).expect("a year has four digits")))
}

/// Parses `FAMILY` or `FAMILY:COLUMN` into a cell selection. `None` selects the entire row.
fn parse_selection(columns: Option<&str>, is_prefix: bool) -> CellSelection {
    let column = |(family, name): (&str, &str)| Column { family: family.to_owned(), name: name.to_owned().into() };
    match (columns, columns.and_then(|text| text.split_once(':')).map(column)) {
        (None, _) => CellSelection::Row,
        (Some(family), None) => CellSelection::Family(family.to_owned()),
        (Some(_), Some(column)) if is_prefix => CellSelection::Columns(column),
        (Some(_), Some(column)) => CellSelection::Column(column),
    }
}

/// The value of one cell of `quorate row put`, and the cell's position among the arguments.
struct CellArgument<'a> {
    position: usize,
    value: &'a str,
}

fn put(args: &RowPutArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let mut columns = BTreeMap::<(&str, &str), Vec<CellArgument<'_>>>::new();
    for (position, text) in args.cells.iter().enumerate() {
        let parts = text.split_once('=').and_then(|(name, value)| Some((name.split_once(':')?, value)));
        let Some(((family, column), value)) = parts else {
            return Err(UsageError(format!("invalid cell {text:?}; expected FAMILY:COLUMN=VALUE")).into());
        };
        // Validate the family before sending any request.
        ColumnFamily::new(family, args.versions.unwrap_or(1)).map_err(|error| UsageError(error.to_string()))?;
        columns.entry((family, column)).or_default().push(CellArgument { position, value });
    }
    let (written, roster) = connector.with_client(args.request.timeout, async |client| {
        let row = args.row.to_row(client)?;
        let versions = match args.versions {
            Some(versions) => versions,
            None => row.default_versions().await?,
        };
        let writes =
            columns.iter().map(|(&(family, column), cells)| put_column(args, &row, family, versions, column, cells));
        let written: Vec<_> = stream::iter(writes).buffer_unordered(COLUMN_CONCURRENCY).try_collect().await?;
        Ok((written.into_iter().flatten().collect::<BTreeMap<_, _>>(), client.view().roster))
    })?;
    for written in written.into_values() {
        // Reads return only the latest sibling of a cell, so report a single version.
        let written = WriteResult { versions: 1, ..written };
        match args.request.json {
            true => output::print_json(&output::write_result_json(&written, &roster))?,
            false => output::print(output::write_result_text("stored", &written, &roster).as_bytes())?,
        }
    }
    Ok(CommandOutcome::Success)
}

/// Writes the cells of one column in order, so that the last is the newest. Returns their positions and results.
async fn put_column(
    args: &RowPutArgs,
    row: &Row,
    family: &str,
    versions: u16,
    column: &str,
    cells: &[CellArgument<'_>],
) -> anyhow::Result<Vec<(usize, WriteResult)>> {
    let family = ColumnFamily::new(family, versions).map_err(|error| UsageError(error.to_string()))?;
    let family = if let Some(ttl) = args.ttl { family.with_ttl(ttl) } else { family };
    let mut written = Vec::new();
    for cell in cells {
        let put = row.put(&family, column.to_owned(), cell.value.to_owned());
        let put = if let Some(time) = args.time { put.time(time) } else { put };
        let put = if let Some(w) = args.w { put.w(w) } else { put };
        let put = if args.request.strict { put.strict() } else { put };
        written.push((cell.position, put.send().await?));
    }
    Ok(written)
}

fn get(args: &RowGetArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let CellsPage { cells, next } = connector.with_client(args.select.request.timeout, async |client| {
        args.select.read(&args.row.to_row(client)?, args.limit, args.after.as_ref()).await
    })?;
    let next = next.map(|next| next.to_string());
    if args.select.request.json {
        output::print_json(&json!({ "cells": cells.iter().map(Cell::to_json).collect::<Vec<_>>(), "next": next }))?;
    } else {
        print_cells(cells.iter().map(|cell| (None, cell)), args.select.print_expiry)?;
        if let Some(next) = next {
            output::print_cursor(next);
        }
    }
    Ok(if cells.is_empty() { CommandOutcome::NotFound } else { CommandOutcome::Success })
}

fn scan(args: &RowScanArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let RowScanArgs { key: prefix, bounds, select } = args;
    bounds.table.require_ordinary("rows")?;
    let mut reader = bounds.validate(prefix)?.with_quorum(select.r, &select.request);
    let selection = select.selection()?;
    let versions = select.versions;
    connector.with_client(select.request.timeout, async move |client| {
        while let Some(request) = reader.next_request(client) {
            let mut rows = reader.advance(request.rows(&selection, versions).await?);
            // A row counts once toward the limit, and is one line of JSON, even if it spans pages.
            while let Some(last) = rows.last_mut()
                && let Some(request) = reader.rest_of_key(client, &last.key)
            {
                let page = request.rows(&selection, versions).await?;
                if page.entries.iter().any(|row| row.key != last.key) {
                    break;
                }
                last.cells.extend(page.entries.into_iter().flat_map(|row| row.cells));
                reader.skip_to(page.next);
            }
            print_rows(&rows, select)?;
        }
        Ok(reader.finish(client).await)
    })
}

fn print_rows(rows: &[ScanRow], select: &CellSelectionArgs) -> anyhow::Result<()> {
    if !select.request.json {
        let cells = rows.iter().flat_map(|row| row.cells.iter().map(move |cell| (Some(&row.key), cell)));
        return print_cells(cells, select.print_expiry);
    }
    rows.iter().try_for_each(|ScanRow { key, cells }| {
        let cells: Vec<_> = cells.iter().map(Cell::to_json).collect();
        output::print_json(&json!({ "key": json::to_json(key), "cells": cells }))
    })
}

fn delete(args: &RowDeleteArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let deleted = connector.with_client(None, async |client| {
        Ok(args.row.to_row(client)?.delete(&parse_selection(args.columns.as_deref(), false)).await?)
    })?;
    output::print(format!("deleted {}\n", plural(deleted, "cell")).as_bytes())?;
    Ok(CommandOutcome::Success)
}

/// Prints one tab-separated line per cell: row key (if given), column, timestamp, expiry (if requested) and value.
fn print_cells<'a>(
    cells: impl Iterator<Item = (Option<&'a Bytes>, &'a Cell)>,
    with_expiry: bool,
) -> anyhow::Result<()> {
    let line = |(key, cell): (Option<&Bytes>, &Cell)| {
        let column = [cell.column.family.as_bytes(), b":", &cell.column.name].concat();
        let time = cell.time.to_string();
        let expiry = with_expiry.then(|| cell.expires_at.map_or_else(|| "never".to_owned(), output::format_time));
        let fields = key.map(Bytes::as_ref).into_iter().chain([&column[..], time.as_bytes()]);
        output::join_fields(fields.chain(expiry.as_deref().map(str::as_bytes)).chain([&cell.value[..]]))
    };
    output::print_data(&cells.flat_map(line).collect::<Vec<_>>())
}
