//! `quorate get`: reads an item.

use std::io::{self, IsTerminal as _};

use clap::Args;
use quorate_client::{Value, Versions};

use super::address::AddressArgs;
use super::connection::Contact;
use super::exit_code::Outcome;
use super::output::{Paint, paint};
use super::request::{RequestArgs, replicas};
use super::{escape, output};

/// Read an item.
///
/// One version is printed as it is; several, concurrent ones are printed one after the other, each under a line with
/// its dot and time, and the exit code is 3. The exit code of an absent item is 4. The context goes to standard error:
/// a put with it replaces what was shown and nothing else, not even what somebody writes where there was nothing. So
/// does the time at which a value is over that was put with --ttl.
/// On a terminal control characters are shown escaped; a file or a pipe gets every byte as it is.
#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    address: AddressArgs,
    /// Replicas that must answer, 1 to 7. Default: the profile's, else the cluster's.
    #[arg(short, value_name = "REPLICAS", value_parser = replicas())]
    r: Option<u8>,
    #[command(flatten)]
    request: RequestArgs,
}

/// Runs the subcommand.
///
/// # Errors
/// The client's.
pub(crate) fn run(args: &GetArgs, contact: &Contact) -> anyhow::Result<Outcome> {
    let address = args.address.check()?;
    let shown = format!("{address:?}");
    let read = contact.with_client(args.request.timeout, async |client| {
        let get = client.get(address);
        let get = if let Some(r) = args.r { get.r(r) } else { get };
        let get = if args.request.strict { get.strict() } else { get };
        Ok(get.send().await?)
    });
    let read = read?;
    if args.request.json {
        output::print_json(&output::versions_json(&read))?;
    } else {
        if !read.is_absent() {
            let for_people = io::stdout().is_terminal();
            output::print(&text(&read.values, for_people))?;
            if for_people && read.values.iter().any(|value| !escape::is_plain(&value.bytes)) {
                output::note(
                    "control characters are shown escaped; `quorate get .. > FILE` gives the bytes as they are",
                );
            }
        }
        note(&read, &shown);
    }
    Ok(match read.values.len() {
        0 => Outcome::Absent,
        1 => Outcome::Done,
        _ => Outcome::Siblings,
    })
}

/// What stands on standard error.
fn note(read: &Versions, address: &str) {
    match (read.values.len(), read.context.has_seen_nothing()) {
        (0, true) => output::note(&format!("{address} is absent")),
        (0, false) => output::note(&format!("{address} is deleted, or its time is over")),
        (1, _) => {
            if let Some(end) = read.single().and_then(|only| only.expires_at) {
                output::note(&format!("expires: {}", output::time(end)));
            }
        }
        (count, _) => output::note(&format!(
            "{address} has {count} concurrent versions; merge them and `quorate put` the result with --context"
        )),
    }
    if !read.context.is_none() {
        output::note(&format!("context: {}", read.context));
    }
}

/// The only version as it is; several under a line each. Nothing is added to a value that a program reads, and nothing
/// in one that a person reads reaches the terminal as an order.
fn text(values: &[Value], for_people: bool) -> Vec<u8> {
    let mut out = Vec::new();
    let count = values.len();
    for (at, value) in values.iter().enumerate() {
        if count > 1 {
            let written = output::time(value.written_at);
            let end = value.expires_at.map(|end| format!(", expires {}", output::time(end))).unwrap_or_default();
            let head = format!("--- version {} of {count}, dot {}, written {written}{end}", at + 1, value.dot);
            out.extend_from_slice(paint(Paint::Bold, &head).as_bytes());
            out.push(b'\n');
        }
        match for_people {
            true => out.extend_from_slice(escape::escaped(&value.bytes).as_bytes()),
            false => out.extend_from_slice(&value.bytes),
        }
        let is_complete = value.bytes.last() == Some(&b'\n');
        if (count > 1 || for_people) && !is_complete {
            out.push(b'\n');
        }
    }
    out
}

#[cfg(test)]
mod tests;
