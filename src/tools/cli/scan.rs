//! `quorate keys` and `quorate scan`, and the bounds and the paging that `quorate row scan` shares with them.

use bytes::Bytes;
use clap::Args;
use quorate_client::{Client, KeysCursor, SCAN_LIMIT_MAX, ScanError, ScanPage, TableItem, TableScanRequest};
use quorate_model::scan::TableScan;
use quorate_protocol::types::{Address, TableName};

use super::address::{DEFAULT_TABLE, from_base64, invalid_base64, parse_table_name};
use super::connection::Connector;
use super::exit_code::{CommandOutcome, UsageError};
use super::range::format_values;
use super::request::{RequestArgs, replica_count_parser};
use super::tables::warn_about_similar_names;
use super::{jsonl, output};

/// List the keys of a table.
///
/// Prints one key per line. The keys of an ordered table (see `quorate table create --help`) are sorted by their bytes.
/// Those of any other table are in hash order, which is stable but not alphabetical. Keys that are written concurrently
/// may be missing. The exit code is 4 if there are no keys.
///
/// A key with a tab or a line break is quoted as in Bash, also in a pipe. Use --json to process arbitrary keys.
#[derive(Debug, Args)]
pub(crate) struct KeysArgs {
    /// List only keys with this prefix. Unless the table is ordered, all of its keys are still scanned.
    #[arg(long, default_value = "", value_name = "KEY", hide_default_value = true, allow_hyphen_values = true)]
    prefix: String,
    #[command(flatten)]
    bounds: BoundsArgs,
    /// Print each key as base64 in a JSON line, for binary keys.
    #[arg(long)]
    json: bool,
}

/// Read the items of a table with their values.
///
/// Prints one line per value: the key, the sort key and the value, separated by tabs. For a table whose name ends in
/// .cas, the revision precedes the value. JSON lines have the format of `quorate import`.
///
/// A field with a tab or a line break is quoted as in Bash, also in a pipe. Use --json to process arbitrary data.
///
/// The keys are in the order of `quorate keys`, and the items of a key in sort-key order. A scan is not a snapshot. The
/// exit code is 3 if an item has siblings, and 4 if there are no items. If there are more results, the cursor for
/// --after is printed to standard error.
#[derive(Debug, Args)]
pub(crate) struct ScanArgs {
    /// Read only keys with this prefix. Unless the table is ordered, all of its keys are still scanned.
    #[arg(long, default_value = "", value_name = "KEY", hide_default_value = true, allow_hyphen_values = true)]
    prefix: String,
    #[command(flatten)]
    bounds: BoundsArgs,
    /// Read quorum (R), 1 to 7. Default: from the profile, then from the cluster.
    #[arg(short, value_name = "REPLICAS", value_parser = replica_count_parser())]
    r: Option<u8>,
    #[command(flatten)]
    request: RequestArgs,
}

/// The arguments that select a part of a table, apart from the prefix of its keys.
#[derive(Debug, Args)]
pub(super) struct BoundsArgs {
    /// Table to scan.
    #[arg(long, default_value = DEFAULT_TABLE, value_name = "TABLE", value_parser = parse_table_name)]
    pub(super) table: TableName,
    /// Lower bound of the keys (inclusive). Needs an ordered table.
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    from: Option<String>,
    /// Upper bound of the keys (exclusive). Needs an ordered table.
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    until: Option<String>,
    /// Decode the prefix of the keys, --from and --until from base64, for binary keys.
    #[arg(long)]
    base64: bool,
    /// Maximum number of keys, items or rows.
    #[arg(long, default_value = "1000", value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Continue from the cursor of an earlier scan with the same bounds.
    #[arg(long, value_name = "CURSOR", allow_hyphen_values = true)]
    after: Option<KeysCursor>,
}

impl BoundsArgs {
    /// Decodes and checks the bounds. Returns a reader for the keys that start with `prefix`.
    pub(super) fn validate(&self, prefix: &str) -> Result<PageReader, UsageError> {
        if self.base64 && prefix.is_empty() && self.from.is_none() && self.until.is_none() {
            let remedy = "it decodes only a prefix, --from or --until; for binary results, use --json";
            return Err(UsageError::for_argument("--base64", &remedy));
        }
        let bytes = |argument: &str, text: &str| match self.base64 {
            true => from_base64(text).ok_or_else(|| invalid_base64(argument, text)),
            false => Ok(Bytes::from(text.to_owned())),
        };
        let scan = TableScan {
            prefix: bytes("the prefix", prefix)?,
            from: self.from.as_deref().map(|from| bytes("--from", from)).transpose()?,
            until: self.until.as_deref().map(|until| bytes("--until", until)).transpose()?,
            after: self.after.clone(),
            ..TableScan::new(self.table.clone())
        };
        scan.validate().map_err(|error| match error {
            ScanError::NotOrdered(_) => {
                UsageError(format!("{error}; `quorate table create {}` creates it", self.table.ordered_example()))
            }
            _ => UsageError(error.to_string()),
        })?;
        Ok(PageReader { scan, limit: self.limit, count: 0, is_finished: false, r: None, is_strict: false })
    }
}

/// The progress of a command that reads pages until it has `--limit` entries. Each page can be printed as it arrives.
pub(super) struct PageReader {
    /// The bounds, and the cursor of the next page.
    scan: TableScan,
    limit: u32,
    count: u32,
    is_finished: bool,
    r: Option<u8>,
    is_strict: bool,
}

impl PageReader {
    pub(super) fn with_quorum(self, r: Option<u8>, request: &RequestArgs) -> Self {
        Self { r, is_strict: request.strict, ..self }
    }

    /// Returns the request for the next page, or `None` at the limit or at the end of the table.
    pub(super) fn next_request<'a>(&self, client: &'a Client) -> Option<TableScanRequest<'a>> {
        let remaining = self.limit.saturating_sub(self.count);
        (!self.is_finished && remaining > 0).then(|| self.request(client, remaining))
    }

    /// Returns a request for the rest of `key`, if the last page has ended within it.
    pub(super) fn rest_of_key<'a>(&self, client: &'a Client, key: &Bytes) -> Option<TableScanRequest<'a>> {
        let cursor = self.scan.after.as_ref()?;
        (cursor.versions_returned().is_some() && cursor.last().key() == key).then(|| self.request(client, 1))
    }

    fn request<'a>(&self, client: &'a Client, limit: u32) -> TableScanRequest<'a> {
        let TableScan { table, prefix, from, until, after, .. } = &self.scan;
        let limit = u16::try_from(limit).unwrap_or(u16::MAX).min(SCAN_LIMIT_MAX);
        let request = client.scan_table(table).prefix(prefix.clone()).limit(limit);
        let request = if let Some(from) = from { request.from(from.clone()) } else { request };
        let request = if let Some(until) = until { request.until(until.clone()) } else { request };
        let request = if let Some(after) = after { request.after(after) } else { request };
        let request = if let Some(r) = self.r { request.r(r) } else { request };
        if self.is_strict { request.strict() } else { request }
    }

    /// Continues after `page`, and returns its entries, which count toward the limit.
    pub(super) fn advance<T>(&mut self, page: ScanPage<T>) -> Vec<T> {
        self.count = self.count.saturating_add(u32::try_from(page.entries.len()).unwrap_or(u32::MAX));
        self.skip_to(page.next);
        page.entries
    }

    /// Continues at `next`, or ends the scan if that is `None`.
    pub(super) fn skip_to(&mut self, next: Option<KeysCursor>) {
        self.is_finished = next.is_none();
        self.scan.after = next;
    }

    /// Prints the cursor if there are more results, and returns whether anything was found.
    pub(super) async fn finish(self, client: &Client) -> CommandOutcome {
        if let Some(next) = &self.scan.after {
            output::print_cursor(next);
        }
        if self.count > 0 {
            return CommandOutcome::Success;
        }
        // The result stands even if the hint is unavailable.
        if let Ok(all) = client.tables().all().await {
            warn_about_similar_names(&self.scan.table, all.iter().map(|(name, ..)| name));
        }
        CommandOutcome::NotFound
    }
}

/// Runs `quorate keys`.
pub(crate) fn keys(args: &KeysArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let mut reader = args.bounds.validate(&args.prefix)?;
    connector.with_client(None, async move |client| {
        while let Some(request) = reader.next_request(client) {
            output::print_lines(reader.advance(request.keys().await?).iter(), args.json.then_some("key"))?;
        }
        Ok(reader.finish(client).await)
    })
}

/// Runs `quorate scan`.
pub(crate) fn items(args: &ScanArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let mut reader = args.bounds.validate(&args.prefix)?.with_quorum(args.r, &args.request);
    connector.with_client(args.request.timeout, async move |client| {
        let mut has_siblings = false;
        while let Some(request) = reader.next_request(client) {
            let mut text = Vec::new();
            for TableItem { key, sort, versions } in reader.advance(request.items().await?) {
                has_siblings |= versions.values.len() > 1;
                if args.request.json {
                    let address = Address::new(args.bounds.table.as_bytes().clone(), key, sort)?;
                    text.extend(jsonl::encode_lines_with_revision(&address, &versions, versions.revision())?.bytes());
                } else {
                    text.extend(format_values(&[&key, &sort], &versions));
                }
            }
            output::print_data(&text)?;
        }
        let outcome = reader.finish(client).await;
        Ok(if has_siblings { CommandOutcome::Siblings } else { outcome })
    })
}
