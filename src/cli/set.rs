//! `quorate values`: a key with many values.

use clap::{Args, Subcommand};
use quorate_client::{Cursor, Put, ValueSet};
use quorate_protocol::types::TableName;

use super::address::{DEFAULT_TABLE, parse_table_name};
use super::connection::Connector;
use super::exit_code::{CommandOutcome, UsageError};
use super::output;
use super::put::WriteArgs;
use super::request::RequestArgs;

/// Keep many values under one key: a sorted set.
///
/// Each value is there once, and they come in their order. Two that are added at the same moment are both there.
#[derive(Debug, Args)]
pub(crate) struct ValuesArgs {
    #[command(subcommand)]
    command: ValuesCommand,
}

#[derive(Debug, Subcommand)]
enum ValuesCommand {
    /// Add a value; one that is there stays as it is.
    Add(ValuesChangeArgs),
    /// Remove a value, if it is there.
    Remove(ValuesChangeArgs),
    /// List the values, each on a line; exit code 4 when there is none.
    List(ValuesListArgs),
}

#[derive(Debug, Args)]
struct SetKeyArgs {
    /// Key that has the values, 1 to 1024 bytes.
    #[arg(value_name = "KEY", allow_hyphen_values = true)]
    key: String,
    /// Its table.
    #[arg(long, default_value = DEFAULT_TABLE, value_name = "TABLE", value_parser = parse_table_name)]
    table: TableName,
}

#[derive(Debug, Args)]
struct ValuesChangeArgs {
    #[command(flatten)]
    key: SetKeyArgs,
    /// The value.
    #[arg(value_name = "VALUE", allow_hyphen_values = true)]
    value: String,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    request: RequestArgs,
}

#[derive(Debug, Args)]
struct ValuesListArgs {
    #[command(flatten)]
    key: SetKeyArgs,
    /// At most so many.
    #[arg(long, default_value = "1000", value_name = "N")]
    limit: usize,
    /// Go on behind an earlier list.
    #[arg(long, value_name = "CURSOR", allow_hyphen_values = true)]
    after: Option<Cursor>,
    /// Print each as JSON, in base64: for values that are not text.
    #[arg(long)]
    json: bool,
}

/// Runs the subcommand.
///
/// # Errors
/// The client's; a key that cannot be one.
pub(crate) fn run(args: &ValuesArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    match &args.command {
        ValuesCommand::Add(args) => change(args, connector, "added", ValueSet::add),
        ValuesCommand::Remove(args) => change(args, connector, "removed", ValueSet::remove),
        ValuesCommand::List(args) => list(args, connector),
    }
}

impl SetKeyArgs {
    fn to_set(&self, client: &quorate_client::Client) -> Result<ValueSet, UsageError> {
        let values = client.values(self.table.as_bytes().clone(), self.key.clone().into());
        values.map_err(|error| UsageError(error.to_string()))
    }
}

fn change(
    args: &ValuesChangeArgs,
    connector: &Connector,
    verb: &str,
    put: impl for<'a> Fn(&'a ValueSet, String) -> Put<'a>,
) -> anyhow::Result<CommandOutcome> {
    let written = connector.with_client(args.request.timeout, async |client| {
        let values = args.key.to_set(client)?;
        let put = args.write.apply(put(&values, args.value.clone()), args.request.strict);
        Ok((put.send().await?, client.view().roster))
    });
    let (written, roster) = written?;
    match args.request.json {
        true => output::print_json(&output::write_result_json(&written, &roster))?,
        false => output::print(output::write_result_text(verb, &written, &roster).as_bytes())?,
    }
    Ok(CommandOutcome::Success)
}

fn list(args: &ValuesListArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let found = connector.with_client(None, async |client| {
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
    });
    let (found, more) = found?;
    output::print_lines(found.iter().map(|(value, _)| value), args.json.then_some("value"))?;
    if let Some((_, last)) = found.last().filter(|_| more) {
        output::print_stderr(&format!("there is more: --after {last}"));
    }
    Ok(if found.is_empty() { CommandOutcome::NotFound } else { CommandOutcome::Success })
}
