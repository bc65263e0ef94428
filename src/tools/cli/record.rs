//! `quorate record`: reads and updates items that consist of named attributes.

use clap::{Args, Subcommand};
use quorate_client::{AttributeValue, Attributes, Record, WriteResult};
use serde::Serialize;

use super::address::AddressArgs;
use super::connection::Connector;
use super::exit_code::CommandOutcome;
use super::request::{RequestArgs, replica_count_parser};
use super::touch::ExpiryArgs;
use super::{escape, output};

/// Read and update records of named attributes.
///
/// Concurrent updates to different attributes are merged, even across a network partition. If two updates change the
/// same attribute, the later one wins. In a last-writer-wins table, only one of two concurrent updates is kept.
#[derive(Debug, Subcommand)]
pub(crate) enum RecordCommand {
    /// Print a record as NAME=VALUE or NAME:=JSON lines.
    ///
    /// The exit code is 4 if the record does not exist. --json also shows the expiry time.
    Get(RecordGetArgs),
    /// Replace a record, removing all attributes that are not given.
    ///
    /// Without --ttl or --expires-at, the record has the table's TTL.
    Put(RecordSetArgs),
    /// Set attributes, and keep the others and the expiry.
    Set(RecordSetArgs),
    /// Remove attributes, and keep the others and the expiry.
    Unset(RecordUnsetArgs),
}

/// The arguments of `quorate record get`.
#[derive(Debug, Args)]
pub(crate) struct RecordGetArgs {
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
pub(crate) struct RecordSetArgs {
    #[command(flatten)]
    address: AddressArgs,
    /// Attributes to write: NAME=VALUE for a string, or NAME:=JSON for any JSON value.
    #[arg(value_name = "NAME=VALUE", required = true, value_parser = parse_attribute)]
    attributes: Vec<(String, AttributeValue)>,
    #[command(flatten)]
    change: RecordWriteArgs,
}

/// The arguments of `quorate record unset`.
#[derive(Debug, Args)]
pub(crate) struct RecordUnsetArgs {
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
    #[command(flatten)]
    expiry: ExpiryArgs,
    /// Write quorum (W), 1 to 7. Default: from the profile, then from the cluster.
    #[arg(short, value_name = "REPLICAS", value_parser = replica_count_parser())]
    w: Option<u8>,
    #[command(flatten)]
    request: RequestArgs,
}

/// The output of `quorate record get --json`. Building a `serde_json::Value` instead would round numbers.
#[derive(Serialize)]
struct RecordJson {
    attributes: Attributes,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
}

/// Runs `quorate record`.
pub(crate) fn run(command: &RecordCommand, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    match command {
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
        let record = RecordJson { expires_at: attributes.expires_at().map(output::format_time), attributes };
        output::print_data(format!("{}\n", serde_json::to_string(&record)?).as_bytes())?;
    } else {
        let lines: String = attributes.iter().map(|(name, value)| format_attribute(name, value)).collect();
        output::print_data(lines.as_bytes())?;
    }
    Ok(CommandOutcome::Success)
}

/// Formats an attribute as the line `NAME=TEXT` if that is unambiguous, and otherwise as `NAME:=JSON`.
fn format_attribute(name: &str, value: &AttributeValue) -> String {
    let is_plain = |text: &str| escape::quote_field(text.as_bytes()) == text.as_bytes();
    let name = if is_plain(name) && !name.contains('=') { name.to_owned() } else { escape::quote(name.as_bytes()) };
    match value.parse::<String>() {
        Ok(text) if !name.ends_with(':') && is_plain(&text) && !text.contains(char::is_control) => {
            format!("{name}={text}\n")
        }
        // In JSON, these three characters can only be spacing.
        _ => {
            format!("{name}:={}\n", escape::escape_output(value.as_json().replace(['\t', '\n', '\r'], " ").as_bytes()))
        }
    }
}

/// Parses `NAME=TEXT` or `NAME:=JSON`, the syntax of `HTTPie`.
fn parse_attribute(text: &str) -> Result<(String, AttributeValue), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE for a string, or NAME:=JSON")?;
    Ok(match name.strip_suffix(':') {
        Some(name) => (name.to_owned(), AttributeValue::from_json(value).map_err(|error| error.to_string())?),
        None => (name.to_owned(), value.into()),
    })
}

fn set(args: &RecordSetArgs, connector: &Connector, replace: bool) -> anyhow::Result<CommandOutcome> {
    update(&args.address, &args.change, connector, |record| {
        let record = if replace { record.replace_all() } else { record };
        args.attributes.iter().fold(record, |record, (name, value)| record.set(name, value.clone()))
    })
}

fn update(
    address: &AddressArgs,
    args: &RecordWriteArgs,
    connector: &Connector,
    build: impl Fn(Record<'_>) -> Record<'_>,
) -> anyhow::Result<CommandOutcome> {
    let address = address.validate()?;
    let (written, roster) = connector.with_client(args.request.timeout, async |client| {
        let record = build(client.record(address));
        let record = if let Some(w) = args.w { record.w(w) } else { record };
        let record = if let Some(ttl) = args.expiry.to_ttl() { record.ttl(ttl) } else { record };
        let record = if args.request.strict { record.strict() } else { record };
        Ok((record.send().await?, client.view().roster))
    })?;
    // Reads merge the siblings of a record, so report a single version.
    let written = WriteResult { versions: 1, ..written };
    match args.request.json {
        true => output::print_json(&output::write_result_json(&written, &roster))?,
        false => output::print(output::write_result_text("stored", &written, &roster).as_bytes())?,
    }
    Ok(CommandOutcome::Success)
}
