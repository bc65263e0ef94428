//! Values on a terminal: text as it is, and what would move the cursor, retitle the window or type for the user
//! escaped.
//!
//! A value is whatever somebody stored. Printed as it is, it could rewrite the lines above it, or have the terminal
//! answer with keystrokes that the shell takes.

use std::fmt::Write as _;

/// Whether a value is shown as it is.
pub(super) fn is_plain(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes).is_ok_and(|text| text.chars().all(is_printable))
}

/// The text of a value, with whatever is no text as `\x1b` or `\u{202e}`.
pub(super) fn escape_bytes(bytes: &[u8]) -> String {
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
    write!(out, "\\x{byte:02x}").expect("a string takes all that is written");
}

/// Whether a terminal shows it and does nothing else. The controls of writing direction make a text read as another
/// one.
fn is_printable(c: char) -> bool {
    let is_bidi_control = matches!(c, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    matches!(c, '\n' | '\t') || !(c.is_control() || is_bidi_control)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_to_the_terminal_are_shown_and_text_is_left_alone() {
        for plain in ["bread\n", "\ta \\ b", "gr\u{fc}n \u{1f35e}", ""] {
            assert!(is_plain(plain.as_bytes()));
            assert_eq!(escape_bytes(plain.as_bytes()), plain);
        }
        for (value, expected) in [
            (&b"\x1b]0;title\x07"[..], "\\x1b]0;title\\x07"),
            (b"over\rwritten\x7f", "over\\x0dwritten\\x7f"),
            (b"\xff\xfe", "\\xff\\xfe"),
            ("\u{9b}2J".as_bytes(), "\\u{9b}2J"),
            ("a\u{202e}b".as_bytes(), "a\\u{202e}b"),
        ] {
            assert!(!is_plain(value));
            assert_eq!(escape_bytes(value), expected);
        }
    }
}
