//! `quorate record`: items with named attributes.

use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_client::{Record, Written};
use serde_json::json;

use super::address::AddressArgs;
use super::connection::Contact;
use super::exit_code::{Outcome, UsageError};
use super::output;
use super::put::ttl;
use super::request::{RequestArgs, replicas};

/// Keep named attributes in an item, each changed by itself.
///
/// Two who change different attributes at the same moment both succeed, even on nodes that cannot reach each other. Of
/// two changes of one attribute the later stays.
/// In a table where the last write wins only one of two such changes stays.
#[derive(Debug, Args)]
pub(crate) struct RecordArgs {
    #[command(subcommand)]
    command: RecordCommand,
}

#[derive(Debug, Subcommand)]
enum RecordCommand {
    /// Print the attributes, NAME=VALUE on a line; exit code 4 when there is no such record.
    ///
    /// When the record is over that was given a time goes to standard error.
    Get(GetArgs),
    /// Write a record as a whole: what is not named is gone.
    Put(SetArgs),
    /// Give attributes a value, and leave the others as they are.
    Set(SetArgs),
    /// Take attributes away, and leave the others as they are.
    Unset(UnsetArgs),
}

#[derive(Debug, Args)]
struct GetArgs {
    #[command(flatten)]
    address: AddressArgs,
    /// Replicas that must answer, 1 to 7. Default: the profile's, else the cluster's.
    #[arg(short, value_name = "REPLICAS", value_parser = replicas())]
    r: Option<u8>,
    #[command(flatten)]
    request: RequestArgs,
}

#[derive(Debug, Args)]
struct SetArgs {
    #[command(flatten)]
    address: AddressArgs,
    /// Attributes with their values.
    #[arg(value_name = "NAME=VALUE", required = true)]
    attributes: Vec<String>,
    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Debug, Args)]
struct UnsetArgs {
    #[command(flatten)]
    address: AddressArgs,
    /// Names of attributes.
    #[arg(value_name = "NAME", required = true)]
    names: Vec<String>,
    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Debug, Args)]
struct ChangeArgs {
    /// The record is over after this time, such as 90s, 1h or 30d. Without it it lives as its table says,
    /// whatever it had before.
    #[arg(long, value_name = "TIME", value_parser = ttl)]
    ttl: Option<Duration>,
    /// Copies that must be stored, 1 to 7. Default: the profile's, else the cluster's.
    #[arg(short, value_name = "COPIES", value_parser = replicas())]
    w: Option<u8>,
    #[command(flatten)]
    request: RequestArgs,
}

/// Runs the subcommand.
///
/// # Errors
/// The client's; an attribute without a value.
pub(crate) fn run(args: &RecordArgs, contact: &Contact) -> anyhow::Result<Outcome> {
    match &args.command {
        RecordCommand::Get(args) => get(args, contact),
        RecordCommand::Put(args) => set(args, contact, true),
        RecordCommand::Set(args) => set(args, contact, false),
        RecordCommand::Unset(args) => {
            change(&args.address, &args.change, contact, |record| args.names.iter().fold(record, Record::remove))
        }
    }
}

fn get(args: &GetArgs, contact: &Contact) -> anyhow::Result<Outcome> {
    let address = args.address.check()?;
    let shown = format!("{address:?}");
    let read = contact.with_client(args.request.timeout, async |client| {
        let record = client.record(address);
        let record = if let Some(r) = args.r { record.r(r) } else { record };
        Ok(if args.request.strict { record.strict() } else { record }.get().await?)
    });
    let Some(attributes) = read? else {
        output::note(&format!("{shown} is absent"));
        return Ok(Outcome::Absent);
    };
    if args.request.json {
        let mut shown = json!({ "attributes": attributes.to_json() });
        if let Some(end) = attributes.expires_at() {
            shown["expires_at"] = output::time(end).into();
        }
        output::print_json(&shown)?;
    } else {
        let lines: Vec<_> = attributes.iter().map(|(name, value)| [name.as_bytes(), b"=", value].concat()).collect();
        output::print_lines(lines.into_iter().map(Into::into).collect::<Vec<_>>().iter(), None)?;
        if let Some(end) = attributes.expires_at() {
            output::note(&format!("expires: {}", output::time(end)));
        }
    }
    Ok(Outcome::Done)
}

fn set(args: &SetArgs, contact: &Contact, is_whole: bool) -> anyhow::Result<Outcome> {
    let split = |text: &'_ String| {
        let (name, value) = text.split_once('=').ok_or_else(|| format!("{text:?} has no value; write NAME=VALUE"))?;
        Ok((name.to_owned(), value.to_owned()))
    };
    let attributes = args.attributes.iter().map(split).collect::<Result<Vec<_>, _>>().map_err(UsageError)?;
    change(&args.address, &args.change, contact, |record| {
        let record = if is_whole { record.whole() } else { record };
        attributes.iter().fold(record, |record, (name, value)| record.set(name, value.clone()))
    })
}

fn change(
    address: &AddressArgs,
    args: &ChangeArgs,
    contact: &Contact,
    how: impl Fn(Record<'_>) -> Record<'_>,
) -> anyhow::Result<Outcome> {
    let address = address.check()?;
    let written = contact.with_client(args.request.timeout, async |client| {
        let record = how(client.record(address));
        let record = if let Some(w) = args.w { record.w(w) } else { record };
        let record = if let Some(ttl) = args.ttl { record.ttl(ttl) } else { record };
        let record = if args.request.strict { record.strict() } else { record };
        Ok((record.send().await?, client.view().roster))
    });
    let (written, roster) = written?;
    // Whoever reads the record sees one, however many versions its item has.
    let written = Written { versions: 1, ..written };
    match args.request.json {
        true => output::print_json(&output::written_json(&written, &roster))?,
        false => output::print(output::written_text("stored", &written, &roster).as_bytes())?,
    }
    Ok(Outcome::Done)
}
