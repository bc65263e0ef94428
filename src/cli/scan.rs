//! `quorate keys`: lists the keys of a table.

use clap::Args;
use quorate_client::KeysCursor;
use quorate_protocol::types::TableName;

use super::address::{DEFAULT_TABLE, parse_table_name};
use super::connection::Connector;
use super::exit_code::CommandOutcome;
use super::output;

/// List the keys of a table.
///
/// Prints one key per line in hash order, which is stable but not alphabetical. Keys that are written concurrently may
/// be missing. The exit code is 4 if there are no keys.
#[derive(Debug, Args)]
pub(crate) struct KeysArgs {
    /// Table to list.
    #[arg(long, default_value = DEFAULT_TABLE, value_name = "TABLE", value_parser = parse_table_name)]
    table: TableName,
    /// List only keys with this prefix. The entire table is still scanned.
    #[arg(long, default_value = "", value_name = "KEY", hide_default_value = true, allow_hyphen_values = true)]
    prefix: String,
    /// Maximum number of keys.
    #[arg(long, default_value = "1000", value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Continue from the cursor of an earlier listing.
    #[arg(long, value_name = "CURSOR", allow_hyphen_values = true)]
    after: Option<KeysCursor>,
    /// Print each key as base64 in a JSON line, for binary keys.
    #[arg(long)]
    json: bool,
}

/// Runs `quorate keys`.
///
/// # Errors
/// Fails if the cluster is unreachable or the scan fails.
pub(crate) fn run(args: &KeysArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let limit = usize::try_from(args.limit).unwrap_or(usize::MAX);
    let page = connector.with_client(None, async |client| {
        Ok(client.keys_with_prefix(&args.table, args.prefix.as_bytes(), args.after.as_ref(), limit).await?)
    })?;
    output::print_lines(page.keys.iter(), args.json.then_some("key"))?;
    if let Some(next) = &page.next {
        output::print_stderr(&format!("more results: continue with --after {next}"));
    }
    Ok(if page.keys.is_empty() && page.next.is_none() { CommandOutcome::NotFound } else { CommandOutcome::Success })
}
