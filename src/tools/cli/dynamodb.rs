//! `quorate dynamodb`: maintains the tables of the DynamoDB API.

use std::fmt::Write as _;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use quorate_dynamodb::ErrorKind;
use quorate_dynamodb::sweeper::{self, Counts, Findings, Verification};
use quorate_dynamodb::tables::TableName;
use quorate_protocol::types::{self, DYNAMODB_CATALOG_TABLE, plural};
use serde_json::json;

use super::cluster::MemberArgs;
use super::connection::{Connector, block_on, with_client};
use super::exit_code::CommandOutcome;
use super::progress_bar::ProgressReporter;
use super::{escape, output, units};

mod export;
mod export_files;
mod import;
mod table_client;
mod trim_stream;

pub(crate) use table_client::ErrorResponse;

/// Maintain the tables of the DynamoDB API.
#[derive(Debug, Subcommand)]
pub(crate) enum DynamoDbCommand {
    Import(import::ImportArgs),
    Export(export::ExportArgs),
    Verify(VerifyArgs),
    TrimStream(trim_stream::TrimStreamArgs),
}

/// Compare a table with its indexes, repair them, and count their items.
///
/// Reads every item and every index entry, writes the entries that are missing, and deletes those that interrupted
/// writes left behind. The nodes do the same once a day, but slowly. The table stays in use.
///
/// Requires an administrator certificate or an admin grant on dynamodb:*. The exit code is 1 if an entry was missing or
/// an item cannot be decoded, 4 if the table does not exist, and 5 if some items could not be checked.
#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    /// Name of the DynamoDB table.
    #[arg(value_name = "TABLE")]
    name: TableName,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    member: MemberArgs,
}

/// Runs `quorate dynamodb`.
pub(crate) fn run(command: DynamoDbCommand, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    match command {
        DynamoDbCommand::Import(args) => block_on(import::run(args)),
        DynamoDbCommand::Export(args) => block_on(export::run(args)),
        DynamoDbCommand::Verify(args) => verify(args, connector),
        DynamoDbCommand::TrimStream(args) => trim_stream::run(args, connector),
    }
}

fn verify(args: VerifyArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let VerifyArgs { name, json, member } = args;
    let options = member.resolve_any_role(connector)?;
    let result = block_on(with_client(options, async |client| {
        // Without this check, a missing grant would show only at the first repair.
        client.tables().check_admin(&types::TableName::new(DYNAMODB_CATALOG_TABLE.into())?).await?;
        let mut reporter = ProgressReporter::new("checked", "percent", 100, 0);
        let result =
            sweeper::verify(&client.model_store(), &name, &mut |done| reporter.update(done, String::new)).await;
        reporter.finish();
        Ok(result)
    }))?;
    let verification = match result {
        Err(error) if error.kind == ErrorKind::ResourceNotFound => {
            output::print_stderr(&format!("error: DynamoDB table {name} does not exist, or is being restored"));
            return Ok(CommandOutcome::NotFound);
        }
        Err(error) if error.kind == ErrorKind::ServiceUnavailable => {
            output::print_stderr(&format!("error: failed to verify table {name}: {error}"));
            return Ok(CommandOutcome::Unconfirmed);
        }
        result => result.with_context(|| format!("failed to verify table {name}"))?,
    };
    if json {
        output::print_json(&to_json(&name, &verification))?;
    } else {
        output::print(to_text(&name, &verification).as_bytes())?;
    }
    if let Some(error) = &verification.error {
        output::print_stderr(&format!("error: {}", escape::escape_line(error.message.as_bytes())));
    }
    Ok(match verification.findings {
        Findings { missing_entries: 1.., .. } | Findings { undecodable_items: 1.., .. } => CommandOutcome::Failed,
        Findings { unchecked: 1.., .. } => CommandOutcome::Unconfirmed,
        _ => CommandOutcome::Success,
    })
}

fn to_json(name: &TableName, verification: &Verification) -> serde_json::Value {
    let Verification { table, indexes, findings, .. } = verification;
    let indexes = indexes.iter().map(|(name, counts)| {
        let items = counts.map(|counts| counts.items);
        json!({"name": name, "items": items, "bytes": counts.map(|counts| counts.bytes)})
    });
    json!({
        "table": name,
        "items": table.items,
        "bytes": table.bytes,
        "indexes": indexes.collect::<Vec<_>>(),
        "missing_entries": findings.missing_entries,
        "dead_entries": findings.dead_entries,
        "undecodable_items": findings.undecodable_items,
        "unchecked": findings.unchecked,
    })
}

fn to_text(name: &TableName, verification: &Verification) -> String {
    let Verification { table, indexes, findings, .. } = verification;
    let describe = |counts: Counts| format!("{}, {}", plural(counts.items, "item"), units::bytes(counts.bytes));
    let mut text = format!("table {name}: {}\n", describe(*table));
    for (name, counts) in indexes {
        let contents = counts.map_or_else(|| "not checked, because it is being backfilled".to_owned(), describe);
        writeln!(text, "index {name}: {contents}").expect("a string accepts all text");
    }
    let lines = [
        ("missing index entries, now written", findings.missing_entries),
        ("leftover index entries, now deleted", findings.dead_entries),
        ("items that cannot be decoded", findings.undecodable_items),
        ("items and entries that could not be checked", findings.unchecked),
    ];
    for (label, count) in lines.into_iter().filter(|(_, count)| *count > 0) {
        writeln!(text, "{label}: {count}").expect("a string accepts all text");
    }
    if *findings == Findings::default() {
        text.push_str("no problems found\n");
    }
    text
}
