//! Bounds on the input that a message repeats.

use std::fmt::Display;

/// The maximum length of an [`excerpt`]. It fits most names, and several excerpts fit in one message.
const EXCERPT_BYTES_MAX: usize = 256;

/// The replacement for the omitted middle of a text.
const ELLIPSIS: &str = "...";

/// Formats one input for a message, so that a huge input does not cause a huge message.
#[must_use]
pub fn excerpt(input: impl Display) -> String {
    shorten(input.to_string(), EXCERPT_BYTES_MAX)
}

/// Replaces the middle of `text` with three dots if it is longer than `bytes_max`, which must leave room for them.
///
/// The end is kept because a message that quotes its input gives the position or the remedy there.
#[must_use]
pub fn shorten(text: String, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text;
    }
    let kept = bytes_max.saturating_sub(ELLIPSIS.len()) / 2;
    let start = &text[..text.floor_char_boundary(kept)];
    let end = &text[text.ceil_char_boundary(text.len() - kept)..];
    [start, ELLIPSIS, end].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_text_loses_its_middle_at_character_boundaries() {
        assert_eq!(shorten("0123456789".to_owned(), 10), "0123456789");
        assert_eq!(shorten("0123456789".to_owned(), 9), "012...789");
        assert_eq!(shorten("\u{fc}".repeat(10), 9), "\u{fc}...\u{fc}");
        assert!(excerpt("x".repeat(1 << 20)).len() <= EXCERPT_BYTES_MAX);
    }
}
