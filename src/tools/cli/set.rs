//! `quorate set`: reads and updates a sorted set of values under one key.

use clap::builder::RangedU64ValueParser;
use clap::{Args, Subcommand};
use quorate_client::{Cursor, Put, ValueSet};
use quorate_protocol::types::TableName;

use super::address::{DEFAULT_TABLE, parse_table_name};
use super::connection::Connector;
use super::exit_code::{CommandOutcome, UsageError};
use super::output;
use super::put::WriteArgs;
use super::request::RequestArgs;

/// Read and update sorted sets.
///
/// A set holds distinct values under one key, in sorted order. Values that are added concurrently are all kept.
#[derive(Debug, Subcommand)]
pub(crate) enum SetCommand {
    /// Add a value to a set, if it is not already present.
    Add(SetUpdateArgs),
    /// Remove a value from a set, if it is present.
    Remove(SetUpdateArgs),
    /// List the values of a set, one per line.
    ///
    /// The exit code is 4 if the set is empty.
    List(SetListArgs),
}

/// The arguments that identify a set: key and table.
#[derive(Debug, Args)]
struct SetKeyArgs {
    /// Key of the set, 1 to 1024 bytes.
    #[arg(value_name = "KEY", allow_hyphen_values = true)]
    key: String,
    /// Table of the set.
    #[arg(long, default_value = DEFAULT_TABLE, value_name = "TABLE", value_parser = parse_table_name)]
    table: TableName,
}

/// The arguments of `quorate set add` and `quorate set remove`.
#[derive(Debug, Args)]
pub(crate) struct SetUpdateArgs {
    #[command(flatten)]
    key: SetKeyArgs,
    /// Value to add or remove.
    #[arg(value_name = "VALUE", allow_hyphen_values = true)]
    value: String,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    request: RequestArgs,
}

/// The arguments of `quorate set list`.
#[derive(Debug, Args)]
pub(crate) struct SetListArgs {
    #[command(flatten)]
    key: SetKeyArgs,
    /// Maximum number of values.
    #[arg(long, default_value = "1000", value_name = "N")]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    limit: usize,
    /// Continue from the cursor of an earlier listing.
    #[arg(long, value_name = "CURSOR", allow_hyphen_values = true)]
    after: Option<Cursor>,
    /// Print each value as base64 in a JSON line, for binary values.
    #[arg(long)]
    json: bool,
}

/// Runs `quorate set`.
pub(crate) fn run(command: &SetCommand, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    match command {
        SetCommand::Add(args) => change(args, connector, "added", ValueSet::add),
        SetCommand::Remove(args) => change(args, connector, "removed", ValueSet::remove),
        SetCommand::List(args) => list(args, connector),
    }
}

impl SetKeyArgs {
    fn to_set(&self, client: &quorate_client::Client) -> Result<ValueSet, UsageError> {
        let values = client.values(self.table.as_bytes().clone(), self.key.clone().into());
        values.map_err(|error| UsageError(error.to_string()))
    }
}

fn change(
    args: &SetUpdateArgs,
    connector: &Connector,
    verb: &str,
    put: impl for<'a> Fn(&'a ValueSet, String) -> Put<'a>,
) -> anyhow::Result<CommandOutcome> {
    let (written, roster) = connector.with_client(args.request.timeout, async |client| {
        let values = args.key.to_set(client)?;
        let put = args.write.apply(put(&values, args.value.clone()), args.request.strict);
        Ok((put.send().await?, client.view().roster))
    })?;
    if args.request.json {
        output::print_json(&output::write_result_json(&written, &roster))?;
    } else {
        output::print(output::write_result_text(verb, &written, &roster).as_bytes())?;
    }
    args.write.report_context(&written.context);
    Ok(CommandOutcome::Success)
}

fn list(args: &SetListArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let (found, more) = connector.with_client(None, async |client| {
        let values = args.key.to_set(client)?;
        let mut found = Vec::new();
        let mut next = match &args.after {
            Some(cursor) => values.match_after(cursor).await?,
            None => values.first_match().await?,
        };
        while let Some(value) = next.take_if(|_| found.len() < args.limit) {
            found.push((value.value().clone(), value.cursor().clone()));
            next = values.next_match(value).await?;
        }
        Ok((found, next.is_some()))
    })?;
    output::print_lines(found.iter().map(|(value, _)| value), args.json.then_some("value"))?;
    if let Some((_, last)) = found.last().filter(|_| more) {
        output::print_cursor(last);
    }
    Ok(if found.is_empty() { CommandOutcome::NotFound } else { CommandOutcome::Success })
}
