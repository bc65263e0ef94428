//! Escapes control characters in values that are shown on a terminal or a web page.
//!
//! Stored values are untrusted. Unescaped, a value could move the cursor, overwrite earlier lines, set the window
//! title, or make the terminal send input to the shell.

use std::fmt::Write as _;

/// Converts a value to text, escaping control characters and invalid UTF-8 in the form `\x1b` or `\u{202e}`.
#[must_use]
pub fn escape_bytes(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                c if is_printable(c) => out.push(c),
                c if c.is_ascii() => push_hex_escape(&mut out, u32::from(c)),
                c => out.extend(c.escape_unicode()),
            }
        }
        chunk.invalid().iter().for_each(|byte| push_hex_escape(&mut out, u32::from(*byte)));
    }
    out
}

fn push_hex_escape(out: &mut String, byte: u32) {
    write!(out, "\\x{byte:02x}").expect("writing to a String cannot fail");
}

/// Returns whether a terminal displays `c` without side effects. Bidirectional controls are excluded because they can
/// disguise text by reordering it.
fn is_printable(c: char) -> bool {
    let is_bidi_control =
        matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    matches!(c, '\n' | '\t') || !(c.is_control() || is_bidi_control)
}

#[cfg(test)]
mod tests {
    use super::*;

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
