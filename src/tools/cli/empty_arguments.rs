//! Refuses empty arguments, which usually come from an unset shell variable.
//!
//! An empty prefix, bound, sort key or context would otherwise mean the same as none, and so select more or other data
//! than intended. The check covers every argument of every command, including those from environment variables.

use std::ffi::OsStr;

use clap::parser::ValueSource;
use clap::{ArgMatches, Command};

use super::exit_code::UsageError;

/// The arguments that may be empty, as the command and the ID of the argument.
const MAY_BE_EMPTY: [(&str, &str); 6] = [
    // These are data.
    ("quorate put", "value"),
    ("quorate set add", "value"),
    ("quorate set remove", "value"),
    // These go to another program.
    ("quorate lock", "command"),
    ("quorate sim", "arguments"),
    // The prefix precedes the columns, so it cannot be omitted.
    ("quorate row scan", "key"),
];

/// Fails if the command line or the environment has given an argument of the selected command an empty value.
pub(super) fn reject(command: &Command, matches: &ArgMatches) -> Result<(), UsageError> {
    reject_below(command.get_name(), command, matches)
}

fn reject_below(path: &str, command: &Command, matches: &ArgMatches) -> Result<(), UsageError> {
    for argument in command.get_arguments() {
        let id = argument.get_id().as_str();
        let has_empty_value = matches.try_get_raw(id).ok().flatten().is_some_and(|mut all| all.any(OsStr::is_empty));
        if !has_empty_value || MAY_BE_EMPTY.contains(&(path, id)) {
            continue;
        }
        let (name, verb) = match (matches.value_source(id), argument.get_env(), argument.get_long()) {
            (Some(ValueSource::DefaultValue), ..) => continue,
            (Some(ValueSource::EnvVariable), Some(variable), _) => (variable.display().to_string(), "unset"),
            (.., Some(long)) => (format!("--{long}"), "omit"),
            _ => (argument.get_value_names().and_then(<[_]>::first).map_or(id, |name| name).to_uppercase(), "omit"),
        };
        let alternative = if argument.is_required_set() { String::new() } else { format!(", or {verb} it") };
        return Err(UsageError(format!(
            "{name} is empty, perhaps from an unset variable; give it a value{alternative}"
        )));
    }
    let Some((name, matches)) = matches.subcommand() else { return Ok(()) };
    let subcommand = command.find_subcommand(name).expect("clap has matched this subcommand");
    reject_below(&format!("{path} {name}"), subcommand, matches)
}

#[cfg(test)]
mod tests {
    use clap::Arg;

    use super::*;

    /// Returns a copy of a command tree in which every value is a string, and arguments do not depend on each other.
    /// Only [`reject`] can then refuse an empty value.
    fn without_rules(command: &Command) -> Command {
        let copy = |argument: &Arg| {
            let long = argument.get_long().map(|long| &*long.to_owned().leak());
            let copy = Arg::new(argument.get_id().clone()).short(argument.get_short());
            long.into_iter().fold(copy, Arg::long)
        };
        let arguments = command.get_arguments().filter(|argument| argument.get_action().takes_values());
        Command::new(&*command.get_name().to_owned().leak())
            .args(arguments.map(copy))
            .subcommands(command.get_subcommands().map(without_rules))
    }

    /// Returns a command line for each argument at or below `command`, in which only that argument is empty.
    fn command_lines(command: &Command, path: &[String]) -> Vec<Vec<String>> {
        let path = [path, &[command.get_name().to_owned()]].concat();
        let mut lines = Vec::new();
        let mut positionals = path.clone();
        for argument in command.get_arguments() {
            match (argument.get_long(), argument.get_short()) {
                (Some(long), _) => lines.push([&path[..], &[format!("--{long}"), String::new()]].concat()),
                (None, Some(short)) => lines.push([&path[..], &[format!("-{short}"), String::new()]].concat()),
                (None, None) => {
                    lines.push([&positionals[..], &[String::new()]].concat());
                    positionals.push("x".to_owned());
                }
            }
        }
        lines.extend(command.get_subcommands().flat_map(|subcommand| command_lines(subcommand, &path)));
        lines
    }

    #[test]
    fn every_argument_of_every_command_refuses_an_empty_value_unless_listed() {
        let mut command = without_rules(&crate::command());
        let lines = command_lines(&command, &[]);
        assert!(lines.len() > 500, "{} arguments", lines.len());
        let mut accepted = Vec::new();
        for line in lines {
            let matches = command.try_get_matches_from_mut(&line).unwrap_or_else(|error| panic!("{line:?}: {error}"));
            if reject(&command, &matches).is_ok() {
                accepted.push(line.join(" "));
            }
        }
        accepted.sort();
        let expected = ["lock x ", "put x ", "row scan ", "set add x ", "set remove x ", "sim "];
        assert_eq!(accepted, expected.map(|line| format!("quorate {line}")));
    }
}
