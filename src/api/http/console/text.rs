//! Display of untrusted bytes as labels, values and shell arguments. The templates escape markup afterward.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_model::scan::TableScan;
use quorate_protocol::types::Address;
use quorate_report::escape::escape_bytes;
use serde::de::IgnoredAny;

/// The number of characters of a key or value that a heading or a table cell shows.
const LABEL_CHARS_MAX: usize = 100;
/// The number of bytes per line of a hex dump. Such a line fits a phone.
const HEX_LINE_BYTES: usize = 8;

/// Formats bytes as one short line, with control characters escaped.
pub(super) fn label(bytes: &[u8]) -> String {
    // A character has at most four bytes.
    let start = bytes.get(..4 * (LABEL_CHARS_MAX + 1)).unwrap_or(bytes);
    let mut text = escape_bytes(start).replace('\n', "\\n").replace('\t', "\\t");
    if let Some((end, _)) = text.char_indices().nth(LABEL_CHARS_MAX) {
        text.replace_range(end.., "\u{2026}");
    }
    text
}

/// The start of a value as JSON, text or a hex dump.
pub(super) struct Preview {
    pub(super) format: &'static str,
    pub(super) text: String,
    pub(super) is_truncated: bool,
}

impl Preview {
    /// Formats about `limit` bytes of output, before escaping.
    pub(super) fn new(value: &[u8], limit: usize) -> Self {
        let Some(text) = str::from_utf8(value).ok().filter(|text| !text.contains('\0')) else {
            let start = value.get(..limit / HEX_LINE_BYTES).unwrap_or(value);
            return Self { format: "hex", text: hex_dump(start), is_truncated: start.len() < value.len() };
        };
        if let Some(json) = indent_json(text, limit) {
            return Self { format: "JSON", text: escape_bytes(json.as_bytes()), is_truncated: false };
        }
        let (start, rest) = value.split_at(text.floor_char_boundary(limit));
        Self { format: "text", text: escape_bytes(start), is_truncated: !rest.is_empty() }
    }
}

fn hex_dump(bytes: &[u8]) -> String {
    let lines = bytes.chunks(HEX_LINE_BYTES).map(|line| {
        let hex: Vec<_> = line.iter().map(|byte| format!("{byte:02x}")).collect();
        let ascii: String =
            line.iter().map(|byte| if byte.is_ascii_graphic() { char::from(*byte) } else { '.' }).collect();
        format!("{:1$} {ascii}", hex.join(" "), 3 * HEX_LINE_BYTES)
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Indents a JSON object or array if the result fits `limit`. Decoding it instead would sort keys and round numbers.
fn indent_json(text: &str, limit: usize) -> Option<String> {
    if text.len() > limit || !text.starts_with(['{', '[']) || serde_json::from_str::<IgnoredAny>(text).is_err() {
        return None;
    }
    let mut out = String::new();
    let mut depth = 0;
    let mut in_string = false;
    let mut is_escaped = false;
    for c in text.chars() {
        if in_string {
            (in_string, is_escaped) = (is_escaped || c != '"', !is_escaped && c == '\\');
        } else if c.is_ascii_whitespace() {
            continue;
        } else {
            let follows_opening = out.ends_with(['{', '[']);
            let is_closing = matches!(c, '}' | ']');
            depth = depth + usize::from(follows_opening) - usize::from(is_closing);
            if follows_opening != is_closing || out.ends_with(',') {
                out.extend(["\n", &"  ".repeat(depth)]);
            } else if out.ends_with(':') {
                out.push(' ');
            }
            in_string = c == '"';
        }
        out.push(c);
        if out.len() > limit {
            return None;
        }
    }
    Some(out)
}

/// Returns whether `bytes` can be a shell argument in single quotes.
///
/// Shells disagree about quotes and backslashes within quotes, and control characters do not survive copying. Keys with
/// such characters are therefore passed in base64.
fn is_quotable(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| matches!(byte, b' '..=b'~') && !b"'\\!".contains(byte))
}

fn argument(bytes: &[u8], is_plain: bool) -> String {
    if is_plain { format!("'{}'", String::from_utf8_lossy(bytes)) } else { STANDARD.encode(bytes) }
}

/// Returns the `quorate` command line that applies `command` to the table and the bounds of `scan`.
pub(super) fn scan_command(command: &str, scan: &TableScan) -> String {
    let prefix = Some(&scan.prefix).filter(|prefix| !prefix.is_empty());
    let bounds = [("prefix", prefix), ("from", scan.from.as_ref()), ("until", scan.until.as_ref())];
    let bounds = bounds.iter().filter_map(|(name, bound)| Some((name, (*bound)?)));
    let is_plain = bounds.clone().all(|(_, bound)| is_quotable(bound));
    let mut words = vec![format!("quorate {command} --table={}", scan.table.as_str())];
    words.extend(bounds.map(|(name, bound)| format!("--{name}={}", argument(bound, is_plain))));
    words.extend((!is_plain).then(|| "--base64".to_owned()));
    words.join(" ")
}

/// Returns the `quorate` command line that applies `command` to an item.
pub(super) fn item_command(command: &str, address: &Address) -> String {
    let is_plain = is_quotable(address.key()) && is_quotable(address.sort());
    let quote = |bytes: &[u8]| argument(bytes, is_plain);
    let sort = if address.sort().is_empty() { String::new() } else { format!(" --sort={}", quote(address.sort())) };
    let flag = match is_plain {
        false => " --base64",
        true if address.key().starts_with(b"-") => " --",
        true => "",
    };
    format!("quorate {command} --table={}{sort}{flag} {}", address.table().as_str(), quote(address.key()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_indented_without_changing_its_contents() {
        let json = Preview::new(br#"{"b":[1.10, {}],"a":"\"{ ,\\"}"#, 100).text;
        assert_eq!(json, "{\n  \"b\": [\n    1.10,\n    {}\n  ],\n  \"a\": \"\\\"{ ,\\\\\"\n}");
        let nested = "[".repeat(40) + &"]".repeat(40);
        assert_eq!(Preview::new(nested.as_bytes(), 100).text, nested);
    }

    #[test]
    fn large_values_are_truncated_at_a_character() {
        let preview = Preview::new("a\u{fc}".as_bytes(), 2);
        assert_eq!((preview.text.as_str(), preview.is_truncated), ("a", true));
        assert_eq!(Preview::new(&[0xff; 100], 64).text, "ff ff ff ff ff ff ff ff  ........");
        assert_eq!(label("\u{1f35e}".repeat(200).as_bytes()), "\u{1f35e}".repeat(LABEL_CHARS_MAX) + "\u{2026}");
    }
}
