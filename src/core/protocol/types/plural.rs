//! Pluralization of counts in messages.

use std::fmt::Display;

/// Formats a count and its noun: `1 item`, `2 items`, `0 copies`.
///
/// `noun` is singular, and its last word must have a regular English plural.
#[must_use]
pub fn plural(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    if count == "1" {
        return format!("1 {noun}");
    }
    match noun.strip_suffix('y') {
        Some(stem) if !stem.ends_with(['a', 'e', 'o', 'u']) => format!("{count} {stem}ies"),
        _ if ["s", "x", "tch", "sh"].iter().any(|ending| noun.ends_with(ending)) => format!("{count} {noun}es"),
        _ => format!("{count} {noun}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn noun_is_singular_only_for_a_count_of_one() {
        assert_eq!([0, 1, 11].map(|count| plural(count, "item")), ["0 items", "1 item", "11 items"]);
        let nouns = ["copy", "sort key", "process", "batch", "epoch"];
        assert_eq!(
            nouns.map(|noun| plural(2, noun)).join(", "),
            "2 copies, 2 sort keys, 2 processes, 2 batches, 2 epochs"
        );
    }
}
