//! `quorate get`: reads an item.

use std::io;

use clap::Args;
use quorate_client::{Value, Versions};

use super::address::AddressArgs;
use super::connection::Connector;
use super::exit_code::CommandOutcome;
use super::output::{TextStyle, paint};
use super::request::{RequestArgs, replica_count_parser};
use super::{escape, output};

/// Read an item.
///
/// Prints the value and nothing else. On a terminal, control characters are escaped; a file or pipe receives the exact
/// bytes. The exit code is 4 if the item does not exist.
///
/// If the item has siblings (concurrent versions), each is printed as one line under a header with its dot and write
/// time, and quoted as in `quorate scan`. The context is printed to standard error, and the exit code is 3.
///
/// For a read-modify-write, use --print-context and pass the context to `quorate put --context`. The put then replaces
/// only the versions that were read and keeps concurrent writes, even if the item did not exist. --json shows the
/// context, the write times and the expiry times.
///
/// For a table whose name ends in .cas, the revision is printed to standard error, even if the item does not exist.
/// Pass it to `quorate put --if-revision`.
#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    address: AddressArgs,
    /// Read quorum (R), 1 to 7. Default: from the profile, then from the cluster.
    #[arg(short, value_name = "REPLICAS", value_parser = replica_count_parser())]
    r: Option<u8>,
    /// Print the causal context to standard error, for use with --context in a later write.
    #[arg(long)]
    print_context: bool,
    #[command(flatten)]
    request: RequestArgs,
}

/// Runs `quorate get`.
pub(crate) fn run(args: &GetArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let address = args.address.validate()?;
    let label = format!("{address:?}");
    let read = connector.with_client(args.request.timeout, async |client| {
        let get = client.get(address);
        let get = if let Some(r) = args.r { get.r(r) } else { get };
        let get = if args.request.strict { get.strict() } else { get };
        Ok(get.send().await?)
    })?;
    if args.request.json {
        output::print_json(&output::versions_json(&read))?;
        if args.print_context {
            output::print_stderr_whole(&output::context_line(&read.context));
        }
    } else {
        output::print_data(&format_values(&read.values, output::is_terminal(&io::stdout())))?;
        for line in diagnostics(args, &read, &label) {
            output::print_stderr_whole(&line);
        }
    }
    Ok(match read.values.len() {
        0 => CommandOutcome::NotFound,
        1 => CommandOutcome::Success,
        _ => CommandOutcome::Siblings,
    })
}

/// Returns the lines that `quorate get` prints to standard error: a notice about a missing item or siblings, the
/// revision and the causal context. An ordinary item with one value produces no lines without `--print-context`.
fn diagnostics(args: &GetArgs, read: &Versions, address: &str) -> Vec<String> {
    let notice = match (read.values.len(), read.context.has_seen_nothing() || read.revision().is_some()) {
        (0, true) => Some(format!("{address} not found")),
        (0, false) => Some(format!("{address} not found (deleted or expired)")),
        (1, _) => None,
        (count, _) => Some(format!(
            "{address} has {count} siblings; merge them and write the result with `quorate put --context`"
        )),
    };
    let with_context = (args.print_context || read.values.len() > 1) && !read.context.is_none();
    let revision = read.revision().map(|revision| format!("revision: {revision}"));
    notice.into_iter().chain(revision).chain(with_context.then(|| output::context_line(&read.context))).collect()
}

/// Formats a single value alone, or each sibling under a header. A single value is passed to a file or pipe unchanged.
/// For a terminal, control characters are escaped.
fn format_values(values: &[Value], is_terminal: bool) -> Vec<u8> {
    match values {
        [value] if is_terminal => {
            let text = escape::escape_bytes(&value.bytes);
            if text.ends_with('\n') { text } else { text + "\n" }.into_bytes()
        }
        [value] => value.bytes.to_vec(),
        siblings => (1..).zip(siblings).flat_map(|(at, value)| format_sibling(value, at, siblings.len())).collect(),
    }
}

/// Formats a header and one line for the value, which therefore cannot look like a further sibling.
fn format_sibling(value: &Value, number: usize, count: usize) -> Vec<u8> {
    let written = output::format_time(value.written_at);
    let expiry = value.expires_at.map_or_default(|expiry| format!(", expires {}", output::format_time(expiry)));
    let header = format!("--- version {number} of {count}, dot {}, written {written}{expiry}", value.dot);
    [paint(TextStyle::Bold, &header).as_bytes(), b"\n", &output::join_fields([&value.bytes[..]])].concat()
}

#[cfg(test)]
mod tests;
