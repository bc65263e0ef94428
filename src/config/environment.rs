//! Overrides from environment variables. For example, `QUORATE_STORAGE_BLOCK_CACHE` sets `storage.block_cache`.
//!
//! Values are converted to TOML and parsed by the same code as the file, so they have the same types, limits and
//! errors. Strings need no quotes, and lists are comma-separated.
//!
//! A typo must not silently leave a field at its default, so an unknown variable that resembles a known one is an
//! error. Other unknown variables are reported and ignored: Kubernetes, for example, sets `QUORATE_PORT` for a service
//! named quorate.

use std::ffi::OsString;
use std::fmt::Write as _;
use std::ops::Range;

use crate::error::ConfigError;
use crate::field::{FieldKind, FieldSpec, SectionSpec, VARIABLE_PREFIX};
use crate::suggest::nearest;

/// The environment variable that holds the path of the client profile.
pub const PROFILE_VARIABLE: &str = "QUORATE_PROFILE";

/// `QUORATE_*` variables that are not server settings: the client profile and the Makefile's cache paths.
const NON_FIELD_VARIABLES: [&str; 3] = [PROFILE_VARIABLE, "QUORATE_CACHE", "QUORATE_CACHE_USED"];

/// Configuration overrides from environment variables, rendered as TOML.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct EnvOverrides {
    pub(crate) text: String,
    /// The byte range of each override in `text`, with the name of its variable.
    pub(crate) spans: Vec<(Range<usize>, String)>,
    /// Names of `QUORATE_*` variables that match no configuration field.
    pub(crate) ignored: Vec<String>,
}

impl EnvOverrides {
    /// Collects the environment variables that override a field of `sections`.
    pub(crate) fn from_variables(
        sections: &[SectionSpec],
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Self, ConfigError> {
        let fields: Vec<FieldSpec> = sections.iter().flat_map(|section| section.fields).copied().collect();
        let mut found = Vec::new();
        let mut environment = Self::default();
        for (name, value) in variables {
            let Some(name) = name.to_str().filter(|name| name.starts_with(VARIABLE_PREFIX)) else { continue };
            let Some(at) = fields.iter().position(|field| field.variable() == name) else {
                environment.handle_unknown_variable(name, &fields)?;
                continue;
            };
            let value = value.into_string().map_err(|_| ConfigError::Variable {
                variable: name.to_owned(),
                found: "..".to_owned(),
                reason: "the value is not valid UTF-8".to_owned(),
            })?;
            found.push((at, value));
        }
        // Sort into declaration order so that each section header is written only once.
        found.sort();
        environment.ignored.sort();
        let mut current_section = "";
        for (at, value) in found {
            environment.write(&fields[at], &value, &mut current_section);
        }
        Ok(environment)
    }

    fn handle_unknown_variable(&mut self, name: &str, fields: &[FieldSpec]) -> Result<(), ConfigError> {
        if NON_FIELD_VARIABLES.contains(&name) {
            return Ok(());
        }
        let short = |name: &str| name.trim_start_matches(VARIABLE_PREFIX).to_lowercase();
        let known: Vec<String> = fields.iter().map(|field| short(&field.variable())).collect();
        if let Some(near) = nearest(&short(name), known.iter().map(String::as_str)) {
            let near = format!("{VARIABLE_PREFIX}{}", near.to_uppercase());
            return Err(ConfigError::UnknownVariable { variable: name.to_owned(), near });
        }
        self.ignored.push(name.to_owned());
        Ok(())
    }

    fn write(&mut self, field: &FieldSpec, value: &str, current_section: &mut &'static str) {
        if *current_section != field.section {
            writeln!(self.text, "[{}]", field.section).expect("writing to a String cannot fail");
            *current_section = field.section;
        }
        let start = self.text.len();
        writeln!(self.text, "{} = {}", field.name, toml_literal(field.kind, value))
            .expect("writing to a String cannot fail");
        self.spans.push((start..self.text.len(), field.variable()));
    }
}

/// Formats an environment variable's value as a TOML literal. A value that does not parse as `kind` becomes a string,
/// so that the field's own parser reports the error.
fn toml_literal(kind: FieldKind, value: &str) -> String {
    let text = |value: &str| toml::Value::String(value.to_owned()).to_string();
    match kind {
        FieldKind::Number | FieldKind::Bytes => {
            value.parse::<i64>().map_or_else(|_| text(value), |number| number.to_string())
        }
        FieldKind::Text | FieldKind::Time => text(value),
        FieldKind::List => {
            let items = value.split(',').map(str::trim).filter(|item| !item.is_empty()).map(text);
            format!("[{}]", items.collect::<Vec<_>>().join(", "))
        }
    }
}
