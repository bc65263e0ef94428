//! The text of errors, which stays short and keeps its lines whatever input it quotes.
//!
//! A message has its cause at the start and its remedy at the end, so shortening removes the middle.

use clap::error::{ContextKind, ContextValue};
use quorate_protocol::types::{excerpt, shorten};

use super::escape::escape_line;

/// Maximum length of a line. It fits the failures of several nodes and a remedy.
const LINE_BYTES_MAX: usize = 2048;
/// Maximum length of an error with a list. It fits an entry for each member of a large cluster.
const LIST_BYTES_MAX: usize = 16 * 1024;
/// The text between the heading of a list and its first entry.
const LIST_START: &str = ":\n  ";

/// Shortens each very long word, which is usually one quoted input, and then the line.
pub(super) fn shorten_line(line: &str) -> String {
    shorten(line.split(' ').map(excerpt).collect::<Vec<_>>().join(" "), LINE_BYTES_MAX)
}

fn single_line(text: &str) -> String {
    shorten_line(&escape_line(text.as_bytes()))
}

/// Formats an error and its sources, omitting any source that an outer message already includes.
///
/// The result is one line, unless the error has a heading and an indented list. All further lines are then indented, so
/// that none can look like another message.
pub(super) fn error_text(error: &anyhow::Error) -> String {
    let sources = error.chain().skip(1).map(ToString::to_string);
    let text = sources.fold(
        error.to_string(),
        |text, source| if text.contains(&source) { text } else { format!("{text}: {source}") },
    );
    let Some((heading, list)) = text.split_once(LIST_START) else { return single_line(&text) };
    let entries: Vec<_> = list.lines().map(|entry| single_line(entry.trim_start())).collect();
    shorten([single_line(heading), entries.join("\n  ")].join(LIST_START), LIST_BYTES_MAX)
}

/// Formats an error of clap, in which each quoted argument is an excerpt without line breaks.
pub(super) fn usage_text(mut error: clap::Error) -> String {
    let quote = |text: &str| excerpt(escape_line(text.as_bytes()));
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidValue, ContextKind::InvalidSubcommand] {
        if let Some(ContextValue::String(text)) = error.get(kind)
            && quote(text) != *text
        {
            error.insert(kind, ContextValue::String(quote(text)));
            // The tips repeat the argument.
            error.remove(ContextKind::Suggested);
        }
    }
    let text = error.to_string();
    // The message of a value's parser may quote the value again.
    match std::error::Error::source(&error).map(ToString::to_string) {
        Some(reason) => text.replace(&reason, &single_line(&reason)),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn error_keeps_its_cause_and_remedy_around_huge_input() {
        let word = "x".repeat(1 << 20);
        let text = error_text(&anyhow!("{word} is unknown; use another").context(format!("cannot read {word}")));
        assert!(text.len() < 600 && text.contains("x: x") && text.ends_with("x is unknown; use another"), "{text}");
        let text = error_text(&anyhow!("invalid name {}; use another", "x ".repeat(1 << 19)));
        assert!(text.len() <= LINE_BYTES_MAX, "{} bytes", text.len());
        assert!(text.starts_with("invalid name x") && text.ends_with("; use another"), "{text}");
    }

    #[test]
    fn only_a_list_has_further_lines_and_they_are_indented() {
        assert_eq!(error_text(&anyhow!("no member a\nerror: b\tc")), r"no member a\nerror: b\tc");
        assert_eq!(error_text(&anyhow!("down:\n  n1\n  n2\nstart them")), "down:\n  n1\n  n2\n  start them");
    }

    #[test]
    fn usage_error_quotes_each_argument_briefly_and_on_one_line() {
        for text in ["a\nforged".to_owned(), "a ".repeat(50_000)] {
            let flag = format!("--{text}");
            for arguments in [&[&*text][..], &["status", &flag], &["bench", "run", "--distribution", &text]] {
                let error = crate::command().try_get_matches_from([&["quorate"], arguments].concat()).unwrap_err();
                let message = usage_text(error);
                assert!(message.len() < 3000 && !message.contains("\nforged"), "{message:.4000}");
            }
        }
    }
}
