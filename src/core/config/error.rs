//! Errors in a configuration file or its environment overrides.

use std::io;
use std::path::{Path, PathBuf};

use quorate_protocol::types::{excerpt, shorten};

/// Maximum length of a reason. A parser may quote a whole value in it.
const REASON_BYTES_MAX: usize = 512;

/// An error in reading, validating or writing a configuration. Nothing was started, and the user must fix the cause
/// before retrying. Its message repeats only a bounded part of each input.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages document the fields")]
pub enum ConfigError {
    /// The configuration file does not exist.
    #[error("configuration file {} does not exist; check the path or create the file", path_excerpt(.0))]
    Missing(PathBuf),
    /// The configuration file exists but cannot be read.
    #[error("cannot read {}: {source}", path_excerpt(path))]
    Unreadable { path: PathBuf, source: io::Error },
    /// The configuration file cannot be written.
    #[error("cannot write {}: {source}", path_excerpt(path))]
    Unwritable { path: PathBuf, source: io::Error },
    /// The configuration file is too large, or is not valid UTF-8 or TOML.
    #[error("{}:{line}: {}", path_excerpt(path), short_reason(reason))]
    Syntax { path: PathBuf, line: usize, reason: String },
    /// The configuration file has an unknown field, usually because of a typo.
    #[error("{}:{line}: unknown field {:?}{}; {hint}", path_excerpt(path), excerpt(field), in_section(section))]
    UnknownField {
        path: PathBuf,
        line: usize,
        /// The section that contains the field, such as `http.data`. Empty at the top level.
        section: String,
        field: String,
        /// The most similar field name, or the list of valid names.
        hint: String,
    },
    /// A required field is missing.
    #[error("{}: the field \"{field}\" is missing; add the line {example}{}", path_excerpt(path), section_hint(field))]
    MissingField { path: PathBuf, field: &'static str, example: &'static str },
    /// A value in the file has the wrong type, is out of range or conflicts with another setting.
    #[error("{}:{line}: {} = {}: {}", path_excerpt(path), excerpt(field), excerpt(found), short_reason(reason))]
    Value { path: PathBuf, line: usize, field: String, found: String, reason: String },
    /// An environment variable has the wrong type, is out of range or conflicts with another setting.
    #[error("environment: {variable} = {}: {}", excerpt(found), short_reason(reason))]
    Variable { variable: String, found: String, reason: String },
    /// The host name of a `listen` setting does not resolve. Unlike the other errors, this one may be temporary.
    #[error(transparent)]
    Unresolved(Box<Self>),
    /// A `QUORATE_*` environment variable matches no setting.
    #[error("environment: unknown variable {}; {hint}", excerpt(variable))]
    UnknownVariable { variable: String, hint: String },
    /// A required field is not in the environment, and there is no configuration file.
    #[error("environment: {variable} is not set; set it, such as {variable}={example}, or name a configuration file")]
    MissingVariable { variable: String, example: &'static str },
    /// `storage.memory` is not set, and its default cannot be read from `/proc`.
    #[error("cannot detect the available memory: {0}; set storage.memory or QUORATE_STORAGE_MEMORY, such as 4GiB")]
    UnknownMemory(String),
}

fn path_excerpt(path: &Path) -> String {
    excerpt(path.display())
}

fn short_reason(reason: &str) -> String {
    shorten(reason.to_owned(), REASON_BYTES_MAX)
}

fn in_section(section: &str) -> String {
    if section.is_empty() { String::new() } else { format!(" in [{section}]") }
}

fn section_hint(field: &str) -> String {
    field.rsplit_once('.').map_or_default(|(section, _)| format!(" under [{section}]"))
}
