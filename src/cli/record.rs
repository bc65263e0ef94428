//! `quorate record`: reads and updates items that consist of named attributes.

use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_client::{Record, WriteResult};
use serde_json::json;

use super::address::AddressArgs;
use super::connection::Connector;
use super::exit_code::{CommandOutcome, UsageError};
use super::output;
use super::put::parse_ttl;
use super::request::{RequestArgs, replica_count_parser};

/// Read and update records of named attributes.
///
/// Concurrent updates to different attributes are merged, even across a network partition. If two updates change the
/// same attribute, the later one wins. In a last-writer-wins table, only one of two concurrent updates is kept.
#[derive(Debug, Args)]
pub(crate) struct RecordArgs {
    #[command(subcommand)]
    command: RecordCommand,
}

/// The subcommands of `quorate record`.
#[derive(Debug, Subcommand)]
enum RecordCommand {
    /// Print a record as NAME=VALUE lines.
    ///
    /// The exit code is 4 if the record does not exist. --json also shows the expiry time.
    Get(RecordGetArgs),
    /// Replace a record, removing all attributes that are not given.
    Put(RecordSetArgs),
    /// Set attributes and keep the others.
    Set(RecordSetArgs),
    /// Remove attributes and keep the others.
    Unset(RecordUnsetArgs),
}

/// The arguments of `quorate record get`.
#[derive(Debug, Args)]
struct RecordGetArgs {
    #[command(flatten)]
    address: AddressArgs,
    /// Read quorum (R), 1 to 7. Default: from the profile, then from the cluster.
    #[arg(short, value_name = "REPLICAS", value_parser = replica_count_parser())]
    r: Option<u8>,
    #[command(flatten)]
    request: RequestArgs,
}

/// The arguments of `quorate record put` and `quorate record set`.
#[derive(Debug, Args)]
struct RecordSetArgs {
    #[command(flatten)]
    address: AddressArgs,
    /// Attributes to write.
    #[arg(value_name = "NAME=VALUE", required = true)]
    attributes: Vec<String>,
    #[command(flatten)]
    change: RecordWriteArgs,
}

/// The arguments of `quorate record unset`.
#[derive(Debug, Args)]
struct RecordUnsetArgs {
    #[command(flatten)]
    address: AddressArgs,
    /// Names of the attributes to remove.
    #[arg(value_name = "NAME", required = true)]
    names: Vec<String>,
    #[command(flatten)]
    change: RecordWriteArgs,
}

/// The arguments that record updates share: TTL, write quorum and request options.
#[derive(Debug, Args)]
struct RecordWriteArgs {
    /// Time to live of the record, such as 90s, 1h or 30d. The previous TTL is not inherited. Default: the table's TTL.
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    ttl: Option<Duration>,
    /// Write quorum (W), 1 to 7. Default: from the profile, then from the cluster.
    #[arg(short, value_name = "REPLICAS", value_parser = replica_count_parser())]
    w: Option<u8>,
    #[command(flatten)]
    request: RequestArgs,
}

/// Runs `quorate record`.
///
/// # Errors
/// Fails if an attribute is not in the form `NAME=VALUE` or the request fails.
pub(crate) fn run(args: &RecordArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    match &args.command {
        RecordCommand::Get(args) => get(args, connector),
        RecordCommand::Put(args) => set(args, connector, true),
        RecordCommand::Set(args) => set(args, connector, false),
        RecordCommand::Unset(args) => {
            update(&args.address, &args.change, connector, |record| args.names.iter().fold(record, Record::remove))
        }
    }
}

fn get(args: &RecordGetArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let address = args.address.validate()?;
    let output = format!("{address:?}");
    let read = connector.with_client(args.request.timeout, async |client| {
        let record = client.record(address);
        let record = if let Some(r) = args.r { record.r(r) } else { record };
        Ok(if args.request.strict { record.strict() } else { record }.get().await?)
    });
    let Some(attributes) = read? else {
        output::print_stderr(&format!("{output} not found"));
        return Ok(CommandOutcome::NotFound);
    };
    if args.request.json {
        let mut output = json!({ "attributes": attributes.to_json() });
        if let Some(expiry) = attributes.expires_at() {
            output["expires_at"] = output::format_time(expiry).into();
        }
        output::print_json(&output)?;
    } else {
        let lines: Vec<_> = attributes.iter().map(|(name, value)| [name.as_bytes(), b"=", value].concat()).collect();
        output::print_lines(lines.into_iter().map(Into::into).collect::<Vec<_>>().iter(), None)?;
    }
    Ok(CommandOutcome::Success)
}

fn set(args: &RecordSetArgs, connector: &Connector, replace: bool) -> anyhow::Result<CommandOutcome> {
    let split = |text: &'_ String| {
        let (name, value) =
            text.split_once('=').ok_or_else(|| format!("invalid attribute {text:?}; expected NAME=VALUE"))?;
        Ok((name.to_owned(), value.to_owned()))
    };
    let attributes = args.attributes.iter().map(split).collect::<Result<Vec<_>, _>>().map_err(UsageError)?;
    update(&args.address, &args.change, connector, |record| {
        let record = if replace { record.replace_all() } else { record };
        attributes.iter().fold(record, |record, (name, value)| record.set(name, value.clone()))
    })
}

fn update(
    address: &AddressArgs,
    args: &RecordWriteArgs,
    connector: &Connector,
    build: impl Fn(Record<'_>) -> Record<'_>,
) -> anyhow::Result<CommandOutcome> {
    let address = address.validate()?;
    let written = connector.with_client(args.request.timeout, async |client| {
        let record = build(client.record(address));
        let record = if let Some(w) = args.w { record.w(w) } else { record };
        let record = if let Some(ttl) = args.ttl { record.ttl(ttl) } else { record };
        let record = if args.request.strict { record.strict() } else { record };
        Ok((record.send().await?, client.view().roster))
    });
    let (written, roster) = written?;
    // Reads merge the siblings of a record, so report a single version.
    let written = WriteResult { versions: 1, ..written };
    match args.request.json {
        true => output::print_json(&output::write_result_json(&written, &roster))?,
        false => output::print(output::write_result_text("stored", &written, &roster).as_bytes())?,
    }
    Ok(CommandOutcome::Success)
}
