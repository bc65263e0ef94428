//! What people and programs see: standard output in one piece, colours, times, JSON.

use std::io::{self, IsTerminal as _, Write as _};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate_client::{Versions, WriteResult};
pub(super) use quorate_model::json::format_time;
use quorate_protocol::ring::Roster;
use serde_json::{Value as Json, json};

use super::escape;

/// How a word is set apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TextStyle {
    Bold,
    Dim,
    Good,
    /// Somebody should look.
    Warn,
    /// Somebody must act.
    Bad,
}

/// Whether colours are wanted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Colors(bool);

impl Colors {
    /// Text without colours.
    #[cfg(test)]
    pub(super) const NONE: Self = Self(false);
    /// Text with colours.
    #[cfg(test)]
    pub(super) const ALL: Self = Self(true);

    /// On a terminal, unless `NO_COLOR` says no.
    pub(super) fn for_stdout() -> Self {
        let enabled = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        Self(enabled && io::stdout().is_terminal())
    }

    pub(super) fn paint(self, style: TextStyle, text: &str) -> String {
        if !self.0 {
            return text.to_owned();
        }
        let code = match style {
            TextStyle::Bold => "1",
            TextStyle::Dim => "2",
            TextStyle::Good => "32",
            TextStyle::Warn => "33",
            TextStyle::Bad => "31",
        };
        format!("\x1b[{code}m{text}\x1b[0m")
    }
}

/// Colours a text, when standard output is a terminal that wants colours.
pub(super) fn paint(style: TextStyle, text: &str) -> String {
    Colors::for_stdout().paint(style, text)
}

/// Columns of the terminal that standard output is; none when it is something else.
pub(super) fn terminal_width() -> Option<usize> {
    if !io::stdout().is_terminal() {
        return None;
    }
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok()?;
    // A terminal that does not know its size says zero.
    Some(usize::from(size.ws_col)).filter(|columns| *columns > 0)
}

/// Prints each on a line: as JSON in base64 under a name, or escaped for people, or as they are for a program.
pub(super) fn print_lines<'a>(all: impl Iterator<Item = &'a Bytes>, json_name: Option<&str>) -> anyhow::Result<()> {
    let is_terminal = io::stdout().is_terminal();
    let mut text = Vec::new();
    for bytes in all {
        match json_name {
            Some(name) => text.extend(json!({ name: STANDARD.encode(bytes) }).to_string().into_bytes()),
            None if is_terminal => text.extend(escape::escape_bytes(bytes).into_bytes()),
            None => text.extend_from_slice(bytes),
        }
        text.push(b'\n');
    }
    print(&text)
}

/// Writes what was asked for.
pub(super) fn print(bytes: &[u8]) -> anyhow::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(bytes)?;
    Ok(out.flush()?)
}

/// Writes JSON and a newline.
pub(super) fn print_json(json: &Json) -> anyhow::Result<()> {
    print(format!("{json}\n").as_bytes())
}

/// Says something beside the output.
pub(super) fn print_stderr(text: &str) {
    // Nobody is there to be told that nobody is there.
    writeln!(io::stderr(), "{text}").unwrap_or_default();
}

pub(super) fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// An item as the HTTP door shows it.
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
    json!({ "context": context, "versions": values.collect::<Vec<_>>() })
}

/// What became of a write, as the HTTP door shows it.
pub(super) fn write_result_json(written: &WriteResult, roster: &Roster) -> Json {
    let stored = &written.stored;
    json!({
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
    })
}

/// What became of a write, for people.
pub(super) fn write_result_text(verb: &str, written: &WriteResult, roster: &Roster) -> String {
    let stored = &written.stored;
    let nodes: Vec<String> = stored.copies.iter().map(|copy| roster.name_of(copy.node)).collect();
    let fallbacks = match stored.fallbacks() {
        0 => String::new(),
        count => format!(", {count} of them fallbacks"),
    };
    let siblings_note = match written.versions {
        0 | 1 => String::new(),
        count => format!("; the item has {count} versions now, `quorate get` shows them"),
    };
    format!("{verb} on {} ({} fsynced{fallbacks}){siblings_note}\n", nodes.join(", "), stored.fsynced())
}
