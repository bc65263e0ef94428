//! A TOML file, and errors that point into it.
//!
//! serde knows the place of a mistake as a range of bytes and says what it expected in Rust's words. `ConfigDocument`
//! turns both into what a person sees in an editor: line, field (with its sections, `http.data.mode`), the text that
//! stands there.

use std::fs::File;
use std::io::{self, Read};
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::environment::EnvOverrides;
use crate::suggest::nearest;

pub use crate::error::ConfigError;

/// 1 MiB: a configuration is a page; a wrong path may be a disk image.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// At most this many characters of a value go into an error.
const FOUND_CHARACTERS_MAX: usize = 64;

/// The text of a file with its name, and what the environment says over it.
///
/// A place is a range of bytes. Those after the file's end are in the environment's text, which is parsed behind as
/// much white space as the file is long: so a value carries its origin with it, whichever of the two it came from.
#[derive(Debug, Clone)]
pub(crate) struct ConfigDocument {
    path: PathBuf,
    text: String,
    env_text: String,
    variables: Vec<(Range<usize>, String)>,
}

impl ConfigDocument {
    /// Reads a file.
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
            return Err(syntax_error("the file has more than 1 MiB, so it is no configuration; check the path"));
        }
        let text = String::from_utf8(bytes).map_err(|_| syntax_error("the file is not UTF-8 text; check the path"))?;
        Ok(Self::new(path, text))
    }

    /// A text that did not come from the disk, under this name.
    pub(crate) fn new(path: &Path, text: String) -> Self {
        Self { path: path.to_owned(), text, env_text: String::new(), variables: Vec::new() }
    }

    /// The same, with the environment over it.
    pub(crate) fn with_environment(mut self, environment: EnvOverrides) -> Self {
        // One byte more than the file has: an error at the file's very end is the file's.
        let shift = self.text.len() + 1;
        self.env_text = " ".repeat(shift) + &environment.text;
        let shift_span = |(span, variable): (Range<usize>, String)| (span.start + shift..span.end + shift, variable);
        self.variables = environment.spans.into_iter().map(shift_span).collect();
        self
    }

    /// The path as seen from the file's directory.
    pub(crate) fn resolve(&self, path: &str) -> PathBuf {
        self.path.parent().unwrap_or(Path::new("")).join(path)
    }

    /// Reads the document as a `T`.
    pub(crate) fn parse<T: DeserializeOwned>(&self) -> Result<T, ConfigError> {
        let table = DeTable::parse(&self.text).map_err(|e| ConfigError::Syntax {
            path: self.path.clone(),
            line: self.line(e.span().unwrap_or(0..0).start),
            reason: e.message().replace('\n', ", "),
        })?;
        toml::from_str(&self.text).map_err(|e| self.convert_serde_error(table.get_ref(), &e))
    }

    /// Reads what the environment says as a `T`.
    pub(crate) fn parse_environment<T: DeserializeOwned>(&self) -> Result<T, ConfigError> {
        toml::from_str(&self.env_text).map_err(|error| {
            let span = error.span().unwrap_or(0..0);
            self.reject(span, simplify_serde_message(error.message()))
        })
    }

    /// An error about the value at this place.
    pub(crate) fn reject(&self, span: Range<usize>, reason: impl Into<String>) -> ConfigError {
        if let Some((_, variable)) = self.variables.iter().find(|(range, _)| range.contains(&span.start)) {
            let (variable, found) = (variable.clone(), self.snippet(&span));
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

    /// The value, or an error that says which line to add.
    pub(crate) fn require<T>(
        &self,
        value: Option<T>,
        field: &'static str,
        example: &'static str,
    ) -> Result<T, ConfigError> {
        value.ok_or_else(|| ConfigError::MissingField { path: self.path.clone(), field, example })
    }

    /// A number within its limits, or its default.
    pub(crate) fn int_in_range<T: TryFrom<i64> + PartialOrd + std::fmt::Display>(
        &self,
        value: Option<&Spanned<i64>>,
        default: T,
        limits: RangeInclusive<T>,
    ) -> Result<T, ConfigError> {
        let Some(value) = value else { return Ok(default) };
        match T::try_from(*value.get_ref()) {
            Ok(number) if limits.contains(&number) => Ok(number),
            _ => Err(self.reject(value.span(), format!("use {} to {}", limits.start(), limits.end()))),
        }
    }

    /// Words serde's error.
    fn convert_serde_error(&self, table: &DeTable<'_>, error: &toml::de::Error) -> ConfigError {
        let span = error.span().unwrap_or(0..0);
        let message = error.message();
        let names = key_path_at(table, &span).unwrap_or_default();
        if let Some(rest) = message.strip_prefix("unknown field ") {
            let (field, known) = parse_backticked(rest);
            let section = names.split_last().map(|(_, section)| section.join(".")).unwrap_or_default();
            return ConfigError::UnknownField {
                path: self.path.clone(),
                line: self.line(span.start),
                section,
                hint: field_hint(&field, &known),
                field,
            };
        }
        ConfigError::Value {
            path: self.path.clone(),
            line: self.line(span.start),
            field: names.join("."),
            found: self.snippet(&span),
            reason: simplify_serde_message(message),
        }
    }

    /// The line of a byte, from 1.
    fn line(&self, offset: usize) -> usize {
        self.text.bytes().take(offset).filter(|b| *b == b'\n').count() + 1
    }

    /// The text of a place, as far as it fits on a line.
    fn snippet(&self, span: &Range<usize>) -> String {
        let source = if span.start > self.text.len() { &self.env_text } else { &self.text };
        let text = source.get(span.clone()).unwrap_or_default();
        let mut found: String = text.lines().next().unwrap_or_default().chars().take(FOUND_CHARACTERS_MAX).collect();
        if found.len() < text.trim_end().len() {
            found.push_str(" ..");
        }
        found
    }
}

/// The names that lead to a place, outermost first.
fn key_path_at(table: &DeTable<'_>, span: &Range<usize>) -> Option<Vec<String>> {
    let covers = |outer: Range<usize>| outer.start <= span.start && span.end <= outer.end;
    for (key, value) in table {
        // A section's own range is its header only, so its fields are looked for first.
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

/// The words in back-quotes: the found one, then the known ones.
fn parse_backticked(text: &str) -> (String, Vec<String>) {
    let mut words = text.split('`').skip(1).step_by(2).map(str::to_owned);
    (words.next().unwrap_or_default(), words.collect())
}

fn field_hint(field: &str, known: &[String]) -> String {
    match nearest(field, known.iter().map(String::as_str)) {
        Some(word) => format!("did you mean \"{word}\"?"),
        None => format!("the fields here are {}", known.join(", ")),
    }
}

/// Rust's names of types, as people call them.
fn simplify_serde_message(message: &str) -> String {
    if let Some((found, _)) = message.split_once(", expected struct ") {
        return format!("{found}, expected a section with fields of its own");
    }
    message.replace("expected i64", "expected a whole number").replace("expected a sequence", "expected a list [..]")
}
