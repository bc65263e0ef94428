//! `quorate range`: reads the items of one key in sort-key order.

use clap::Args;
use quorate_client::{Cursor, Page, RangeItem, Versions};
use quorate_protocol::types::{Address, TableName};
use quorate_protocol::wire::RANGE_ITEMS_MAX;

use super::address::{from_base64, parse_table_name};
use super::connection::Connector;
use super::exit_code::{CommandOutcome, UsageError};
use super::request::{RequestArgs, replica_count_parser};
use super::{jsonl, output};

/// Read the items of a key in sort-key order.
///
/// Prints one line per value: the sort key, a tab and the value. The exit code is 3 if an item has siblings, and 4 if
/// the range is empty. If there are more results, the cursor for --after is printed to standard error.
///
/// For a table whose name ends in .cas, each line has the sort key, the revision and the value.
#[derive(Debug, Args)]
pub(crate) struct RangeArgs {
    /// Key of the items, 1 to 1024 bytes.
    #[arg(value_name = "KEY", allow_hyphen_values = true)]
    key: String,
    /// Table of the items.
    #[arg(long, default_value = super::address::DEFAULT_TABLE, value_name = "TABLE", value_parser = parse_table_name)]
    table: TableName,
    /// Read only sort keys with this prefix.
    #[arg(long, value_name = "SORT", conflicts_with_all = ["from", "until"], allow_hyphen_values = true)]
    prefix: Option<String>,
    /// Lower bound of the sort keys (inclusive).
    #[arg(long, value_name = "SORT", allow_hyphen_values = true)]
    from: Option<String>,
    /// Upper bound of the sort keys (exclusive).
    #[arg(long, value_name = "SORT", allow_hyphen_values = true)]
    until: Option<String>,
    /// Decode KEY, --prefix, --from and --until from base64, for binary keys.
    #[arg(long)]
    base64: bool,
    /// Read in descending order.
    #[arg(long)]
    reverse: bool,
    /// Maximum number of items.
    #[arg(long, default_value = "100", value_name = "N", value_parser = limit_parser())]
    limit: u16,
    /// Continue from the cursor of an earlier page of the same range.
    #[arg(long, value_name = "CURSOR", allow_hyphen_values = true)]
    after: Option<Cursor>,
    /// Read quorum (R), 1 to 7. Default: from the profile, then from the cluster.
    #[arg(short, value_name = "REPLICAS", value_parser = replica_count_parser())]
    r: Option<u8>,
    #[command(flatten)]
    request: RequestArgs,
}

fn limit_parser() -> clap::builder::RangedI64ValueParser<u16> {
    clap::value_parser!(u16).range(1..=i64::from(RANGE_ITEMS_MAX))
}

/// Runs `quorate range`.
pub(crate) fn run(args: &RangeArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let first = args.address(args.prefix.as_ref().or(args.from.as_ref()))?;
    let until = args.until.as_ref().map(|until| args.address(Some(until))).transpose()?;
    let page = connector.with_client(args.request.timeout, async |client| {
        let mut after = args.after.clone();
        let mut found = Page { items: Vec::new(), next: None };
        // A short or empty page does not mean that the range has ended.
        loop {
            let remaining = usize::from(args.limit) - found.items.len();
            let range = client.range(first.clone()).limit(u16::try_from(remaining).unwrap_or(args.limit));
            let range = if args.prefix.is_some() { range.prefix() } else { range };
            let range = if let Some(until) = &until { range.until(until.sort().clone()) } else { range };
            let range = if args.reverse { range.reverse() } else { range };
            let range = if let Some(cursor) = &after { range.after(cursor) } else { range };
            let range = if let Some(r) = args.r { range.r(r) } else { range };
            let range = if args.request.strict { range.strict() } else { range };
            let page = range.send().await?;
            found.items.extend(page.items);
            found.next = page.next;
            if found.next.is_none() || found.items.len() >= usize::from(args.limit) {
                return Ok(found);
            }
            after.clone_from(&found.next);
        }
    });
    let Page { items, next } = page?;
    let text = match args.request.json {
        true => items.iter().map(|item| args.item_json(item)).collect::<anyhow::Result<String>>()?.into_bytes(),
        false => items.iter().flat_map(|item| format_values(&[&item.sort], &item.versions)).collect(),
    };
    output::print_data(&text)?;
    if let Some(next) = next {
        output::print_cursor(next);
    }
    Ok(match items.iter().map(|item| item.versions.values.len()).max() {
        None => CommandOutcome::NotFound,
        Some(1) => CommandOutcome::Success,
        Some(_) => CommandOutcome::Siblings,
    })
}

impl RangeArgs {
    /// Returns the address with the requested table and key and the given sort key.
    fn address(&self, sort: Option<&String>) -> Result<Address, UsageError> {
        let bytes = |text: &str| match self.base64 {
            true => from_base64(text)
                .ok_or_else(|| UsageError(format!("{text:?} is not valid base64; encode it or omit --base64"))),
            false => Ok(text.to_owned().into()),
        };
        let key = bytes(&self.key)?;
        let sort = bytes(sort.map_or("", String::as_str))?;
        Address::new(self.table.as_bytes().clone(), key, sort).map_err(|error| UsageError(error.to_string()))
    }

    /// Encodes an item in the JSON lines format of `quorate export`.
    fn item_json(&self, item: &RangeItem) -> anyhow::Result<String> {
        let key = self.address(None)?;
        let address = Address::new(key.table().as_bytes().clone(), key.key().clone(), item.sort.clone())?;
        Ok(jsonl::encode_lines_with_revision(&address, &item.versions, item.versions.revision())?)
    }
}

/// Formats one line per value of an item, with the fields `names`, any revision, and the value.
pub(super) fn format_values(names: &[&[u8]], versions: &Versions) -> Vec<u8> {
    let revision = versions.revision().map(|revision| revision.to_string());
    let prefix = names.iter().copied().chain(revision.as_deref().map(str::as_bytes));
    versions.values.iter().flat_map(|value| output::join_fields(prefix.clone().chain([&value.bytes[..]]))).collect()
}
