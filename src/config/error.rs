//! What is wrong with a file, or with the environment over it.

use std::io;
use std::path::PathBuf;

/// What is wrong with a file. Nothing was started or changed; whose fault: whoever wrote it.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of an error says what its fields are")]
pub enum ConfigError {
    /// There is no such file.
    #[error("there is no file {}; check the path, or write the file", .0.display())]
    Missing(PathBuf),
    /// It is there, and cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    /// It cannot be written.
    #[error("cannot write {}: {source}", path.display())]
    Unwritable { path: PathBuf, source: io::Error },
    /// Not TOML, or not text.
    #[error("{}:{line}: {reason}", path.display())]
    Syntax { path: PathBuf, line: usize, reason: String },
    /// A field that does not exist, as a rule a slip.
    #[error("{}:{line}: unknown field \"{field}\"{}; {hint}", path.display(), in_section(section))]
    UnknownField {
        path: PathBuf,
        line: usize,
        /// Where it stands, such as `http.data`; empty at the top.
        section: String,
        field: String,
        /// The near name, or all names.
        hint: String,
    },
    /// A field that has no default.
    #[error("{}: the field \"{field}\" is missing; add the line {example}{}", path.display(), section_hint(field))]
    MissingField { path: PathBuf, field: &'static str, example: &'static str },
    /// A value of the wrong type or outside its limits, or one that contradicts another.
    #[error("{}:{line}: {field} = {found}: {reason}", path.display())]
    Value { path: PathBuf, line: usize, field: String, found: String, reason: String },
    /// The same of a value that an environment variable gave.
    #[error("environment: {variable} = {found}: {reason}")]
    Variable { variable: String, found: String, reason: String },
    /// An environment variable that is named nearly like one of ours.
    #[error("environment: unknown variable {variable}; did you mean {near}?")]
    UnknownVariable { variable: String, near: String },
}

fn in_section(section: &str) -> String {
    if section.is_empty() { String::new() } else { format!(" in [{section}]") }
}

fn section_hint(field: &str) -> String {
    field.rsplit_once('.').map(|(section, _)| format!(" under [{section}]")).unwrap_or_default()
}
