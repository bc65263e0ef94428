//! Escapes control characters in values that are shown on a terminal or a web page.
//!
//! Stored values are untrusted. Unescaped, a value could move the cursor, overwrite earlier lines, set the window
//! title, or make the terminal send input to the shell.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Converts a value to text, escaping control characters and invalid UTF-8 in the form `\x1b` or `\u{202e}`.
#[must_use]
pub fn escape_bytes(bytes: &[u8]) -> String {
    escape(bytes, |out, c| match c.is_ascii() {
        true => push_hex_escape(out, u32::from(c)),
        false => out.extend(c.escape_unicode()),
    })
}

/// Escapes the complete output of a command or a log like [`escape_bytes`]. JSON keeps its meaning, because the
/// characters that its strings may contain unescaped get the form `\u202e`.
#[must_use]
pub fn escape_output(bytes: &[u8]) -> String {
    escape(bytes, |out, c| match c < ' ' {
        true => push_hex_escape(out, u32::from(c)),
        false => write!(out, "\\u{:04x}", u32::from(c)).expect("writing to a String cannot fail"),
    })
}

/// Escapes text like [`escape_output`], and also its newlines and tabs, so that it stays within one line and column.
#[must_use]
pub fn escape_line(bytes: &[u8]) -> String {
    escape_output(bytes).replace('\n', "\\n").replace('\t', "\\t")
}

/// Returns a key or a value as one field of a tab-separated line.
///
/// A field with a tab or a line break is quoted as in Bash: `$'a\nb'`. So is one that starts with `$'`, which makes the
/// result unambiguous. Any other field keeps its exact bytes.
#[must_use]
pub fn quote_field(bytes: &[u8]) -> Cow<'_, [u8]> {
    let is_separator = |c: char| matches!(c, '\t'..='\r' | '\x1c'..='\x1e' | '\u{85}' | '\u{2028}' | '\u{2029}');
    if bytes.starts_with(b"$'") || bytes.utf8_chunks().any(|chunk| chunk.valid().contains(is_separator)) {
        return quote(bytes).into_bytes().into();
    }
    bytes.into()
}

/// Quotes any bytes in the form of [`quote_field`].
#[must_use]
pub fn quote(bytes: &[u8]) -> String {
    let mut inner = Vec::with_capacity(bytes.len());
    for byte in bytes {
        match byte {
            b'\\' => inner.extend(br"\\"),
            // `xargs` would end the word at a quote, even after a backslash.
            b'\'' => inner.extend(br"\x27"),
            _ => inner.push(*byte),
        }
    }
    format!("$'{}'", escape_line(&inner))
}

fn escape(bytes: &[u8], push_escape: impl Fn(&mut String, char)) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if is_printable(c) { out.push(c) } else { push_escape(&mut out, c) }
        }
        chunk.invalid().iter().for_each(|byte| push_hex_escape(&mut out, u32::from(*byte)));
    }
    out
}

fn push_hex_escape(out: &mut String, byte: u32) {
    write!(out, "\\x{byte:02x}").expect("writing to a String cannot fail");
}

/// Returns whether a terminal displays `c` without side effects. Bidirectional controls are excluded because they can
/// disguise text by reordering it, and Unicode's separators because some programs start a line at them.
fn is_printable(c: char) -> bool {
    let is_bidi_control =
        matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    matches!(c, '\n' | '\t') || !(c.is_control() || is_bidi_control || matches!(c, '\u{2028}' | '\u{2029}'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_json_is_printable_and_keeps_its_meaning() {
        let json = serde_json::json!({ "k\u{7f}": "\\\u{9b}2J\x1b[2J\r\u{202e}" });
        let escaped = escape_output(json.to_string().as_bytes());
        assert!(escaped.chars().all(is_printable), "{escaped:?}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&escaped).unwrap(), json);
    }

    #[test]
    fn only_fields_with_a_separator_or_the_quote_prefix_are_quoted() {
        for plain in [&b""[..], br#"{"a": "b\n"}"#, b"it's \xff\x00\x1b"] {
            assert_eq!(quote_field(plain), plain);
        }
        for (field, expected) in [
            (&b"a\nb\tc\r"[..], r"$'a\nb\tc\x0d'"),
            (b"\\n'\n\xff", r"$'\\n\x27\n\xff'"),
            (br"$'a\nb'", r"$'$\x27a\\nb\x27'"),
            ("a\u{2028}".as_bytes(), r"$'a\u2028'"),
        ] {
            assert_eq!(quote_field(field), expected.as_bytes());
        }
    }

    #[test]
    fn control_characters_are_escaped_and_text_is_unchanged() {
        for plain in ["bread\n", "\ta \\ b", "gr\u{fc}n \u{1f35e}", ""] {
            assert_eq!(escape_bytes(plain.as_bytes()), plain);
        }
        for (value, expected) in [
            (&b"\x1b]0;title\x07"[..], "\\x1b]0;title\\x07"),
            (b"over\rwritten\x7f", "over\\x0dwritten\\x7f"),
            (b"\xff\xfe", "\\xff\\xfe"),
            ("\u{9b}2J".as_bytes(), "\\u{9b}2J"),
            ("a\u{202e}b".as_bytes(), "a\\u{202e}b"),
        ] {
            assert_eq!(escape_bytes(value), expected);
        }
    }
}
