//! `quorate keys`: which keys a table has.

use clap::Args;
use quorate_client::KeysCursor;
use quorate_protocol::types::TableName;

use super::address::{DEFAULT_TABLE, parse_table_name};
use super::connection::Connector;
use super::exit_code::CommandOutcome;
use super::output;

/// List the keys of a table, each on a line.
///
/// They come in the order of their hashes: the same each time, and no other. Exit code 4 when there is none. Keys that
/// are written meanwhile may be listed or not.
#[derive(Debug, Args)]
pub(crate) struct KeysArgs {
    /// Which table.
    #[arg(long, default_value = DEFAULT_TABLE, value_name = "TABLE", value_parser = parse_table_name)]
    table: TableName,
    /// Only keys that begin with this. All of the table's are listed for it.
    #[arg(long, default_value = "", value_name = "KEY", hide_default_value = true, allow_hyphen_values = true)]
    prefix: String,
    /// At most so many.
    #[arg(long, default_value = "1000", value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Go on behind an earlier list.
    #[arg(long, value_name = "CURSOR", allow_hyphen_values = true)]
    after: Option<KeysCursor>,
    /// Print each as JSON, in base64: for keys that are not text.
    #[arg(long)]
    json: bool,
}

/// Runs the subcommand.
///
/// # Errors
/// The client's.
pub(crate) fn run(args: &KeysArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let limit = usize::try_from(args.limit).unwrap_or(usize::MAX);
    let page = connector.with_client(None, async |client| {
        Ok(client.keys_with_prefix(&args.table, args.prefix.as_bytes(), args.after.as_ref(), limit).await?)
    })?;
    output::print_lines(page.keys.iter(), args.json.then_some("key"))?;
    if let Some(next) = &page.next {
        output::print_stderr(&format!("there is more: --after {next}"));
    }
    Ok(if page.keys.is_empty() && page.next.is_none() { CommandOutcome::NotFound } else { CommandOutcome::Success })
}
