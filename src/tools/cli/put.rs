//! `quorate put`: writes an item.

use std::fs::File;
use std::io::{self, Read};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use clap::Args;
use quorate_client::{Context, Put};
use quorate_protocol::types::limits::VALUE_BYTES_MAX;
use quorate_protocol::types::{Expiry, WriteId};

use super::address::AddressArgs;
use super::connection::Connector;
use super::exit_code::{CommandOutcome, UsageError};
use super::output;
use super::register::{ConditionArgs, keep_unknown, report_failure, warn_if_unprinted};
use super::request::{RequestArgs, replica_count_parser};
use super::touch::ExpiryArgs;

/// Write an item.
///
/// Without --context, the value replaces the versions that a quorum read returns. With the context from
/// `quorate get --print-context`, it replaces exactly the versions that the get returned. Concurrent writes are kept as
/// siblings, unless the table uses last writer wins. Two writes without --context or --sibling may replace each other.
///
/// Without --ttl or --expires-at, the value has the table's TTL. It does not inherit the previous value's.
///
/// In a table whose name ends in .cas, writes are applied in order and can have a condition. The exit code is 6 if the
/// condition fails, and 5 if the outcome is unknown; see `quorate resolve`.
#[derive(Debug, Args)]
pub(crate) struct PutArgs {
    #[command(flatten)]
    address: AddressArgs,
    /// Value to write, - to read standard input, or @FILE to read a file.
    #[arg(value_name = "VALUE|-|@FILE", allow_hyphen_values = true)]
    value: String,
    #[command(flatten)]
    expiry: ExpiryArgs,
    /// Add the value as a sibling instead of replacing the existing values.
    #[arg(long, conflicts_with = "context")]
    sibling: bool,
    #[command(flatten)]
    condition: ConditionArgs,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    request: RequestArgs,
}

/// The arguments that item writes share: context, write quorum and write ID.
#[derive(Debug, Args)]
pub(super) struct WriteArgs {
    /// Causal context from an earlier request. Only the versions that it covers are replaced.
    #[arg(long, value_name = "TOKEN", allow_hyphen_values = true)]
    context: Option<Context>,
    /// Write quorum (W), 1 to 7. Default: from the profile, then from the cluster.
    #[arg(short, value_name = "REPLICAS", value_parser = replica_count_parser())]
    pub(super) w: Option<u8>,
    /// Write ID, 32 hexadecimal digits. Reuse it to safely retry a write whose outcome is unknown. For a .cas table, it
    /// must start with the current time, like a version 7 UUID.
    #[arg(long, value_name = "ID")]
    pub(super) write_id: Option<WriteId>,
    /// Print the resulting causal context to standard error, for use with --context in a later write.
    #[arg(long)]
    print_context: bool,
}

impl WriteArgs {
    /// Applies the command-line options to a write request: causal context, write quorum, write ID, and strict or
    /// sloppy quorum.
    pub(super) fn apply<'a>(&self, mut put: Put<'a>, strict: bool) -> Put<'a> {
        if let Some(context) = &self.context {
            put = put.context(context);
        }
        if let Some(w) = self.w {
            put = put.w(w);
        }
        if let Some(id) = self.write_id {
            put = put.write_id(id);
        }
        if strict { put.strict() } else { put }
    }

    /// Prints the causal context returned by a write to standard error if `--print-context` was given.
    pub(super) fn report_context(&self, context: &Context) {
        if self.print_context {
            output::print_stderr_whole(&output::context_line(context));
        }
    }
}

/// Runs `quorate put`.
///
/// # Errors
/// Fails if the value cannot be read or the write fails. A quorum error reports which replicas stored the value.
pub(crate) fn run(args: &PutArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let address = args.address.validate()?;
    let value = read_value(&args.value)?;
    let written = connector.with_client(args.request.timeout, async |client| {
        let put = client.put(address.clone(), value).condition(args.condition.to_condition());
        let put = if let Some(ttl) = args.expiry.to_ttl() { put.expiry(ttl) } else { put };
        let put = args.write.apply(if args.sibling { put.sibling() } else { put }, args.request.strict);
        Ok((put.send().await.map_err(|error| report_failure(error, args.request.json))?, client.view().roster))
    });
    let (written, roster) = written.map_err(|error| keep_unknown(error, &address, args.write.write_id))?;
    if args.request.json {
        warn_if_unprinted(output::print_json(&output::write_result_json(&written, &roster)));
    } else {
        warn_if_unprinted(output::print(output::write_result_text("stored", &written, &roster).as_bytes()));
    }
    args.write.report_context(&written.context);
    Ok(CommandOutcome::Success)
}

/// Parses a TTL for clap and checks its range.
pub(super) fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = quorate_config::parse_duration(text)
        .map_err(|error| format!("{error}; expected a duration such as 90s, 1h or 30d"))?;
    Expiry::relative(ttl).map_err(|error| error.to_string()).map(|_| ttl)
}

/// Resolves a value argument: `-` reads standard input, `@FILE` reads a file, and anything else is the value itself.
fn read_value(argument: &str) -> anyhow::Result<Bytes> {
    if argument == "-" {
        return read_bounded(io::stdin().lock(), "standard input");
    }
    match argument.strip_prefix('@') {
        Some(path) => {
            let file = File::open(path).with_context(|| {
                format!("cannot read {path}; to store a value that starts with @, pass it on standard input with -")
            })?;
            read_bounded(file, path)
        }
        None => Ok(Bytes::copy_from_slice(argument.as_bytes())),
    }
}

fn read_bounded(source: impl Read, name: &str) -> anyhow::Result<Bytes> {
    let mut value = Vec::new();
    let limit = u64::try_from(VALUE_BYTES_MAX).unwrap_or(u64::MAX);
    source.take(limit.saturating_add(1)).read_to_end(&mut value).with_context(|| format!("cannot read {name}"))?;
    if value.len() > VALUE_BYTES_MAX {
        return Err(UsageError(format!(
            "{name} exceeds the maximum value size of {VALUE_BYTES_MAX} bytes; split it over several sort keys or \
             store it as an object through the S3 API"
        ))
        .into());
    }
    Ok(value.into())
}
