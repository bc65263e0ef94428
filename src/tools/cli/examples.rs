//! Examples for `--help` and the man pages.
//!
//! They are in `examples.txt`, apart from the argument definitions, so that tests can check that every subcommand has
//! one and that every example parses. An example is a command line, followed by a description in a shell comment on
//! the same line or the next.

use clap::Command;

/// Returns the command line and the description of each example.
pub(super) fn all() -> impl Iterator<Item = (&'static str, &'static str)> {
    let mut parts = include_str!("examples.txt").split(['\n', '#']).map(str::trim).filter(|part| !part.is_empty());
    std::iter::from_fn(move || parts.next().zip(parts.next()))
}

/// Adds each example to the long help of the subcommand that it runs.
pub(super) fn attach(command: Command) -> Command {
    all().fold(command, |command, (line, description)| {
        let words: Vec<&str> = line.split(' ').skip(1).collect();
        attach_to(command, &words, &format!("\n  {line}\n      {description}"))
    })
}

fn attach_to(command: Command, words: &[&str], example: &str) -> Command {
    if let [name, rest @ ..] = words
        && command.find_subcommand(name).is_some()
    {
        return command.mut_subcommand(name, |inner| attach_to(inner, rest, example));
    }
    let earlier = command.get_after_long_help().map_or_else(|| "Examples:".to_owned(), ToString::to_string);
    command.after_long_help(earlier + example)
}
