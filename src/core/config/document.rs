//! A TOML file, with source positions for errors.
//!
//! serde reports an error as a byte range and describes the expected value in Rust terms. `ConfigDocument` converts
//! this to what the user sees in an editor: the line number, the full field name (such as `http.data.listen`) and the
//! offending text.

use std::fs::File;
use std::io::{self, Read};
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};

use quorate_pki::text;
use serde::de::DeserializeOwned;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::environment::EnvOverrides;
use crate::field::variable_name;
use crate::suggest::nearest;

use crate::error::ConfigError;

/// Maximum size of a configuration file. Real files are a few kilobytes, but a wrong path could name a disk image.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// The path and text of a configuration file, together with its overrides from environment variables.
///
/// A span is a byte range. The overrides are parsed as a second TOML text that is padded with whitespace to the length
/// of the file. Spans past the end of the file therefore belong to the environment, and each value's span identifies
/// its source.
#[derive(Debug, Clone, Default)]
pub(crate) struct ConfigDocument {
    /// The path of the file. Empty if all settings come from the environment.
    path: PathBuf,
    text: String,
    env_text: String,
    variables: Vec<(Range<usize>, String)>,
}

impl ConfigDocument {
    /// Reads a text file of at most [`FILE_BYTES_MAX`] bytes, without parsing it.
    pub(crate) fn read(path: &Path) -> Result<Self, ConfigError> {
        let unreadable = |source: io::Error| match source.kind() {
            io::ErrorKind::NotFound => ConfigError::Missing(path.to_owned()),
            _ => ConfigError::Unreadable { path: path.to_owned(), source },
        };
        let mut bytes = Vec::new();
        let file = File::open(path).map_err(unreadable)?;
        let read = file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(unreadable)?;
        let syntax_error =
            |reason: &str| ConfigError::Syntax { path: path.to_owned(), line: 1, reason: reason.to_owned() };
        if u64::try_from(read).map_or(true, |read| read > FILE_BYTES_MAX) {
            return Err(syntax_error(
                "the file is larger than 1 MiB, the limit for a configuration file; check the path",
            ));
        }
        let text = text::decode(&bytes).map_err(|error| syntax_error(&error.to_string()))?;
        Ok(Self::new(path, text.into_owned()))
    }

    /// Wraps the `text` of a configuration file for parsing. `path` is used in errors and to resolve relative paths.
    pub(crate) fn new(path: &Path, text: String) -> Self {
        Self { path: path.to_owned(), text, env_text: String::new(), variables: Vec::new() }
    }

    /// Adds overrides from environment variables to the document.
    pub(crate) fn with_environment(mut self, environment: EnvOverrides) -> Self {
        // Shift by one extra byte so that an error at the end of the file is attributed to the file.
        let shift = self.text.len() + 1;
        self.env_text = " ".repeat(shift) + &environment.text;
        let shift_span = |(span, variable): (Range<usize>, String)| (span.start + shift..span.end + shift, variable);
        self.variables = environment.spans.into_iter().map(shift_span).collect();
        self
    }

    /// Resolves `path` relative to the directory of the configuration file.
    pub(crate) fn resolve(&self, path: &str) -> PathBuf {
        self.path.parent().unwrap_or(Path::new("")).join(path)
    }

    /// Deserializes the file, without the environment overrides.
    pub(crate) fn parse<T: DeserializeOwned>(&self) -> Result<T, ConfigError> {
        let table = DeTable::parse(&self.text).map_err(|e| ConfigError::Syntax {
            path: self.path.clone(),
            line: self.line(e.span().unwrap_or(0..0).start),
            reason: e.message().replace('\n', ", "),
        })?;
        toml::from_str(&self.text).map_err(|e| self.convert_serde_error(table.get_ref(), &e))
    }

    /// Deserializes the environment overrides.
    pub(crate) fn parse_environment<T: DeserializeOwned>(&self) -> Result<T, ConfigError> {
        toml::from_str(&self.env_text).map_err(|error| {
            let span = error.span().unwrap_or(0..0);
            self.reject(span, simplify_serde_message(error.message()))
        })
    }

    /// Returns an error for the value at `span`, naming either its line in the file or its environment variable.
    pub(crate) fn reject(&self, span: Range<usize>, reason: impl Into<String>) -> ConfigError {
        if let Some((_, variable)) = self.variables.iter().find(|(range, _)| range.contains(&span.start)) {
            let variable = variable.clone();
            let found = self.snippet(&span);
            return ConfigError::Variable { variable, found, reason: reason.into() };
        }
        let names = DeTable::parse(&self.text).ok().and_then(|table| key_path_at(table.get_ref(), &span));
        ConfigError::Value {
            path: self.path.clone(),
            line: self.line(span.start),
            field: names.unwrap_or_default().join("."),
            found: self.snippet(&span),
            reason: reason.into(),
        }
    }

    /// Returns the value of a required field, or an error that suggests adding the line `example`.
    pub(crate) fn require<T>(
        &self,
        value: Option<T>,
        field: &'static str,
        example: &'static str,
    ) -> Result<T, ConfigError> {
        value.ok_or_else(|| {
            if self.path.as_os_str().is_empty() {
                let example = example.split_once(" = ").map_or(example, |(_, value)| value);
                return ConfigError::MissingVariable { variable: variable_name(field), example };
            }
            ConfigError::MissingField { path: self.path.clone(), field, example }
        })
    }

    /// Returns the integer value of a field, or `default` if it is unset. Fails if the value is outside `limits`.
    pub(crate) fn int_in_range<T: TryFrom<i64> + PartialOrd + std::fmt::Display>(
        &self,
        value: Option<&Spanned<i64>>,
        default: T,
        limits: RangeInclusive<T>,
    ) -> Result<T, ConfigError> {
        let Some(value) = value else { return Ok(default) };
        match T::try_from(*value.get_ref()) {
            Ok(number) if limits.contains(&number) => Ok(number),
            _ => Err(self.reject(value.span(), format!("must be between {} and {}", limits.start(), limits.end()))),
        }
    }

    /// Converts a deserialization error to a [`ConfigError`] that names the line and the field.
    fn convert_serde_error(&self, table: &DeTable<'_>, error: &toml::de::Error) -> ConfigError {
        let span = error.span().unwrap_or(0..0);
        let message = error.message();
        if let Some(rest) = message.strip_prefix("unknown field ") {
            let names = key_path_at(table, &span).unwrap_or_default();
            let (field, known) = parse_backticked(rest);
            let section = names.split_last().map_or_default(|(_, section)| section.join("."));
            return ConfigError::UnknownField {
                path: self.path.clone(),
                line: self.line(span.start),
                section,
                hint: field_hint(&field, &known),
                field,
            };
        }
        self.reject(span, simplify_serde_message(message))
    }

    /// Returns the 1-based line number of a byte offset.
    fn line(&self, offset: usize) -> usize {
        self.text.bytes().take(offset).filter(|b| *b == b'\n').count() + 1
    }

    /// Returns the first line of the text at `span`, for use in an error message.
    fn snippet(&self, span: &Range<usize>) -> String {
        let source = if span.start > self.text.len() { &self.env_text } else { &self.text };
        let text = source.get(span.clone()).unwrap_or_default();
        let mut found = text.lines().next().unwrap_or_default().to_owned();
        if found.len() < text.trim_end().len() {
            found.push_str(" ..");
        }
        found
    }
}

/// Returns the TOML keys that lead to `span`, outermost first.
fn key_path_at(table: &DeTable<'_>, span: &Range<usize>) -> Option<Vec<String>> {
    let covers = |outer: Range<usize>| outer.start <= span.start && span.end <= outer.end;
    for (key, value) in table {
        // The span of a section covers only its header, so search its fields first.
        let inside = match value.get_ref() {
            DeValue::Table(inner) => key_path_at(inner, span),
            _ => None,
        };
        let name = || key.get_ref().to_string();
        if let Some(mut names) = inside {
            names.insert(0, name());
            return Some(names);
        }
        if covers(key.span()) || covers(value.span()) {
            return Some(vec![name()]);
        }
    }
    None
}

/// Extracts the backtick-quoted names from serde's "unknown field" message: the unknown field and the valid ones.
fn parse_backticked(text: &str) -> (String, Vec<String>) {
    let mut words = text.split('`').skip(1).step_by(2).map(str::to_owned);
    (words.next().unwrap_or_default(), words.collect())
}

fn field_hint(field: &str, known: &[String]) -> String {
    match nearest(field, known.iter().map(String::as_str)) {
        Some(word) => format!("did you mean \"{word}\"?"),
        None => format!("expected one of {}", known.join(", ")),
    }
}

/// Replaces Rust type names in a serde error message with TOML terms.
fn simplify_serde_message(message: &str) -> String {
    if let Some((found, _)) = message.split_once(", expected struct ") {
        return format!("{found}, expected a section");
    }
    message
        .replace("expected a boolean", "expected true or false")
        .replace("expected i64", "expected an integer")
        .replace("expected a sequence", "expected a list [..]")
}
