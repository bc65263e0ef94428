//! Output helpers for all commands: standard streams, colors, timestamps and JSON.
//!
//! Commands write to the standard streams only through this module, which escapes all control characters but newlines
//! and tabs. No caller needs to know which part of its text came from a user. The only exception is stored data that
//! goes to a file or pipe ([`DataWriter`]).
//!
//! A line break in a user's text must not start a line. Listings therefore go through [`join_fields`], and errors
//! through [`print_error`]. Every line on standard error is shortened, because it may quote a huge input.
//!
//! The program's own escape sequences begin with [`ESCAPE_TOKEN`], which [`render`] replaces after it has escaped the
//! text.

use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate_client::{Context, Revision, Versions, WriteResult};
pub(super) use quorate_model::json::format_time;
use quorate_protocol::ring::Roster;
use quorate_protocol::types::plural;
pub(super) use quorate_report::cell::TextStyle;
use quorate_server::log_queue::{self, LinePriority};
use rustix::fs::{FileType, fdatasync, fstat};
use serde_json::{Value as Json, json};

pub(super) use super::diagnostic::error_text;
use super::{diagnostic, escape};

/// The placeholder for the escape character. It is random and never printed, so a user's text cannot contain it.
static ESCAPE_TOKEN: LazyLock<String> = LazyLock::new(|| {
    format!("<{:016x}>", getrandom::u64().expect("the OS random number generator is available after boot"))
});

/// Returns text that [`render`] turns into the ANSI control sequence with these parameters and final letter.
pub(super) fn control_sequence(code: &str) -> String {
    format!("{}[{code}", *ESCAPE_TOKEN)
}

/// Returns `text` as it may be shown. Its only escape sequences are those from [`control_sequence`].
pub(super) fn render(text: &[u8]) -> String {
    escape::escape_output(text).replace(ESCAPE_TOKEN.as_str(), "\x1b")
}

/// Returns whether a standard stream is a terminal. Unit tests must not depend on the terminal that runs them.
pub(super) fn is_terminal(stream: &impl IsTerminal) -> bool {
    !cfg!(test) && stream.is_terminal()
}

/// A standard stream. In unit tests it writes through a macro instead, because the test runner captures only those.
struct StandardStream<W>(W);

impl<W: Write> Write for StandardStream<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if cfg!(test) {
            eprint!("{}", String::from_utf8_lossy(bytes));
            return Ok(bytes.len());
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Standard output for stored data. A file or pipe receives the exact bytes, and a terminal escaped text.
pub(super) struct DataWriter {
    is_terminal: bool,
}

impl DataWriter {
    pub(super) fn new() -> Self {
        Self { is_terminal: is_terminal(&io::stdout()) }
    }
}

impl Write for DataWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.is_terminal {
            true => StandardStream(io::stdout()).write_all(render(bytes).as_bytes()).map(|()| bytes.len()),
            false => StandardStream(io::stdout()).write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stdout().flush()
    }
}

/// A setting that enables or disables ANSI colors in the output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Colors(bool);

impl Colors {
    /// Colors are disabled.
    #[cfg(test)]
    pub(super) const NONE: Self = Self(false);
    /// Colors are enabled.
    #[cfg(test)]
    pub(super) const ALL: Self = Self(true);

    /// Enables colors if standard output is a terminal and `NO_COLOR` is unset or empty.
    pub(super) fn for_stdout() -> Self {
        let enabled = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        Self(enabled && is_terminal(&io::stdout()))
    }

    pub(super) fn paint(self, style: TextStyle, text: &str) -> String {
        if !self.0 {
            return text.to_owned();
        }
        let code = match style {
            TextStyle::Bold => "1m",
            TextStyle::Dim => "2m",
            TextStyle::Good => "32m",
            TextStyle::Warn => "33m",
            TextStyle::Bad => "31m",
        };
        control_sequence(code) + text + &control_sequence("0m")
    }
}

/// Applies `style` to `text` if colors are enabled for standard output.
pub(super) fn paint(style: TextStyle, text: &str) -> String {
    Colors::for_stdout().paint(style, text)
}

/// Returns the terminal width in columns, or `None` if standard output is not a terminal.
pub(super) fn terminal_width() -> Option<usize> {
    if !is_terminal(&io::stdout()) {
        return None;
    }
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok()?;
    // A terminal of unknown size reports zero.
    Some(usize::from(size.ws_col)).filter(|columns| *columns > 0)
}

/// Returns one line of tab-separated fields, in which no field can look like several.
pub(super) fn join_fields<'a>(fields: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut line = fields.into_iter().map(escape::quote_field).collect::<Vec<_>>().join(&b'\t');
    line.push(b'\n');
    line
}

/// Prints one value per line. With `json_name`, each line is a JSON object with the value as base64 in that field.
pub(super) fn print_lines<'a>(all: impl Iterator<Item = &'a Bytes>, json_name: Option<&str>) -> anyhow::Result<()> {
    let mut text = Vec::new();
    for bytes in all {
        match json_name {
            Some(name) => text.extend(format!("{}\n", json!({ name: STANDARD.encode(bytes) })).into_bytes()),
            None => text.extend(join_fields([&bytes[..]])),
        }
    }
    print_data(&text)
}

/// Writes stored data to standard output with a [`DataWriter`], and flushes it.
pub(super) fn print_data(bytes: &[u8]) -> anyhow::Result<()> {
    let mut out = DataWriter::new();
    out.write_all(bytes)?;
    Ok(out.flush()?)
}

/// Writes text to standard output and flushes it. It is escaped even for a file or pipe, which may be shown later.
pub(super) fn print(text: &[u8]) -> anyhow::Result<()> {
    let mut out = StandardStream(io::stdout().lock());
    out.write_all(render(text).as_bytes())?;
    Ok(out.flush()?)
}

/// Writes text to the standard output of a process that runs nodes, without blocking or failing.
pub(super) fn print_queued(text: &str) {
    log_queue::write_stdout(render(text.as_bytes()).as_bytes());
}

/// Writes one line of JSON to standard output.
pub(super) fn print_json(json: &Json) -> anyhow::Result<()> {
    print(format!("{json}\n").as_bytes())
}

/// Writes a diagnostic to standard error, and shortens each of its lines.
pub(super) fn print_stderr(text: &str) {
    print_stderr_whole(&text.split('\n').map(diagnostic::shorten_line).collect::<Vec<_>>().join("\n"));
}

/// Writes an error and its sources to standard error.
pub(super) fn print_error(error: &anyhow::Error) {
    print_stderr(&format!("error: {}", error_text(error)));
}

/// Writes the cursor of the next page to standard error.
pub(super) fn print_cursor(cursor: impl Display) {
    print_stderr_whole(&format!("more results: continue with --after {cursor}"));
}

/// Writes a line to standard error without shortening it, because a later command needs its cursor or context.
pub(super) fn print_stderr_whole(text: &str) {
    // There is nowhere to report a failure of standard error.
    write_stderr(&format!("{text}\n")).unwrap_or_default();
}

/// Writes text to standard error without ending the line.
pub(super) fn write_stderr(text: &str) -> io::Result<()> {
    if log_queue::is_started() {
        log_queue::write_stderr(render(text.as_bytes()).as_bytes(), LinePriority::High);
        return Ok(());
    }
    StandardStream(io::stderr()).write_all(render(text.as_bytes()).as_bytes())
}

/// Makes the flushed output durable, if standard output is a file.
pub(super) fn sync_stdout() -> io::Result<()> {
    if FileType::from_raw_mode(fstat(io::stdout())?.st_mode) == FileType::RegularFile {
        fdatasync(io::stdout())?;
    }
    Ok(())
}

/// Formats a causal context as the line that `--print-context` writes to standard error.
pub(super) fn context_line(context: &Context) -> String {
    format!("context: {context}")
}

pub(super) fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Converts a read result to the JSON format of the HTTP API.
pub(super) fn versions_json(read: &Versions) -> Json {
    let values = read.values.iter().map(|value| {
        let mut entry = json!({
            "value": base64(&value.bytes),
            "dot": value.dot.to_string(),
            "written_at": format_time(value.written_at),
        });
        if let Some(expiry) = value.expires_at {
            entry["expires_at"] = format_time(expiry).into();
        }
        entry
    });
    let context = (!read.context.is_none()).then(|| read.context.to_string());
    with_revision(json!({ "context": context, "versions": values.collect::<Vec<_>>() }), read.revision())
}

/// Adds the revision of a linearizable item. It is a string, because it exceeds the precision of a JSON number.
fn with_revision(mut json: Json, revision: Option<Revision>) -> Json {
    if let Some(revision) = revision {
        json["revision"] = revision.to_string().into();
    }
    json
}

/// Converts a write result to the JSON format of the HTTP API.
pub(super) fn write_result_json(written: &WriteResult, roster: &Roster) -> Json {
    let stored = &written.stored;
    let json = json!({
        "context": written.context.to_string(),
        "dot": written.dot.to_string(),
        "write_id": written.write_id.to_string(),
        "versions": written.versions,
        "stored": {
            "nodes": stored.copies.iter().map(|copy| roster.name_of(copy.node)).collect::<Vec<_>>(),
            "primaries": stored.primaries(),
            "fallbacks": stored.fallbacks(),
            "fsynced": stored.fsynced(),
        },
    });
    with_revision(json, written.revision())
}

/// Formats a write result as a line such as `stored on n1, n2 (2 fsynced)`.
pub(super) fn write_result_text(verb: &str, written: &WriteResult, roster: &Roster) -> String {
    let stored = &written.stored;
    let nodes: Vec<String> = stored.copies.iter().map(|copy| roster.name_of(copy.node)).collect();
    let fallbacks = match stored.fallbacks() {
        0 => String::new(),
        count => format!(", {}", plural(count, "fallback")),
    };
    let note = match (written.revision(), written.versions) {
        (Some(revision), _) => format!(" at revision {revision}"),
        (None, 0 | 1) => String::new(),
        (None, count) => format!("; the item now has {count} siblings (see `quorate get`)"),
    };
    format!("{verb} on {} ({} fsynced{fallbacks}){note}\n", nodes.join(", "), stored.fsynced())
}
