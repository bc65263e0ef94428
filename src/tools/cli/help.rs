//! The top-level `--help`, which lists the commands in groups.
//!
//! clap puts all subcommands under one heading, so the list is rendered here and passed to clap as a help template.

use std::fmt::Write as _;

use clap::Command;

/// The groups into which `quorate --help` sorts the commands, in display order. Each has a heading and command names.
const GROUPS: [(&str, &[&str]); 3] = [
    (
        "Data commands",
        &[
            "get", "put", "delete", "touch", "add", "resolve", "range", "keys", "scan", "set", "record", "row", "lock",
            "watch", "import", "export",
        ],
    ),
    (
        "Cluster commands",
        &[
            "dev", "server", "status", "top", "trace", "key", "cluster", "table", "dynamodb", "compact", "backup",
            "access", "quota", "audit", "cert", "config",
        ],
    ),
    ("Tools", &["probe", "bench", "sim", "completions", "man", "openapi"]),
];

/// Replaces the flat command list in the help of `root` with one list per group.
pub(super) fn group_commands(root: Command) -> Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or_default();
    let mut list = String::new();
    for (heading, names) in GROUPS {
        writeln!(list, "\n{header}{heading}:{header:#}").expect("writing to a String cannot fail");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let name = command.get_name();
            let summary = command.get_about().unwrap_or_default();
            writeln!(list, "  {literal}{name:width$}{literal:#}  {summary}").expect("writing to a String cannot fail");
        }
    }
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n{list}\n{header}Options:{header:#}\n{{options}}\n\n\
         Run `quorate <COMMAND> --help` for details and examples.{{after-help}}"
    );
    root.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let root = command();
        let mut defined: Vec<&str> = root.get_subcommands().map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        defined.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, defined);
    }

    #[test]
    fn help_lists_each_group_within_80_columns() {
        let help = command().render_help().to_string();
        for (heading, names) in GROUPS {
            let section = help.split("\n\n").find(|section| section.starts_with(heading)).unwrap();
            let listed: Vec<&str> = section.lines().skip(1).filter_map(|line| line.split_whitespace().next()).collect();
            assert_eq!(listed, names);
            assert!(section.lines().all(|line| line.len() <= 80), "{section}");
        }
    }

    /// Also detects the doc comment of a flattened argument struct leaking into a command's summary.
    #[test]
    fn every_summary_starts_with_an_imperative() {
        let root = command();
        let mut pending: Vec<&Command> = root.get_subcommands().collect();
        while let Some(command) = pending.pop() {
            pending.extend(command.get_subcommands().filter(|command| !command.is_hide_set()));
            let summary = command.get_about().unwrap().to_string();
            let verb = summary.split([' ', ',']).next().unwrap();
            let is_imperative = !verb.ends_with('s') && !["A", "An", "The"].contains(&verb);
            assert!(is_imperative, "{}: {summary}", command.get_name());
        }
    }
}
