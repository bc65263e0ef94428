//! Overrides from environment variables. For example, `QUORATE_STORAGE_BLOCK_CACHE` sets `storage.block_cache`.
//!
//! Values are converted to TOML and parsed by the same code as the file, so they have the same types, limits and
//! errors. Strings need no quotes, and lists are comma-separated.
//!
//! A typo must not silently leave a field at its default, so an unknown `QUORATE_*` variable is an error. The exception
//! is the service links that Kubernetes sets for every Service whose name starts with `quorate`.

use std::ffi::OsString;
use std::fmt::Write as _;
use std::ops::Range;

use crate::error::ConfigError;
use crate::field::{FieldKind, FieldSpec, SectionSpec, VARIABLE_PREFIX, variable_name};
use crate::suggest::nearest;

/// The environment variable that holds the path of the client profile.
pub const PROFILE_VARIABLE: &str = "QUORATE_PROFILE";

/// `QUORATE_*` variables that belong to other commands, the build or the tests.
const NON_FIELD_VARIABLES: [&str; 10] = [
    PROFILE_VARIABLE,
    "QUORATE_BACKUP_KEY_FILE",
    "QUORATE_BACKUP_REPOSITORY",
    "QUORATE_USE_AWS_ROLE",
    "QUORATE_FENCE",
    "QUORATE_CACHE",
    "QUORATE_CACHE_USED",
    "QUORATE_COMMIT",
    "QUORATE_FUZZ_ROUNDS",
    "QUORATE_FUZZ_SEED",
];

/// Configuration overrides from environment variables, rendered as TOML.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct EnvOverrides {
    pub(crate) text: String,
    /// The byte range of each override in `text`, with the name of its variable.
    pub(crate) spans: Vec<(Range<usize>, String)>,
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
                if NON_FIELD_VARIABLES.contains(&name) || is_service_link(name, &value.to_string_lossy()) {
                    continue;
                }
                return Err(unknown_variable(name, &fields));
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
        let mut current_section = "";
        for (at, value) in found {
            environment.write(&fields[at], &value, &mut current_section);
        }
        Ok(environment)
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

/// Returns whether a variable has one of the forms in which Kubernetes announces a Service to the pods of its
/// namespace. The value distinguishes `QUORATE_PORT=tcp://10.96.0.1:7443` from a mistaken `QUORATE_PORT=7400`.
fn is_service_link(name: &str, value: &str) -> bool {
    let words: Vec<&str> = name.split('_').collect();
    match words[..] {
        [.., "SERVICE", "HOST"]
        | [.., "PORT", _, "TCP" | "UDP" | "SCTP"]
        | [.., "PORT", _, "TCP" | "UDP" | "SCTP", "PROTO" | "PORT" | "ADDR"] => true,
        [.., "PORT"] if matches!(value.split_once("://"), Some(("tcp" | "udp" | "sctp", _))) => true,
        _ => words.windows(2).any(|pair| pair == ["SERVICE", "PORT"]),
    }
}

fn unknown_variable(name: &str, fields: &[FieldSpec]) -> ConfigError {
    let short = |name: &str| name.trim_start_matches(VARIABLE_PREFIX).to_lowercase();
    let known: Vec<String> = fields.iter().map(|field| short(&field.variable())).collect();
    let hint = match nearest(&short(name), known.iter().map(String::as_str)) {
        Some(near) => format!("did you mean {}?", variable_name(near)),
        None => "unset it; `quorate config reference` lists the settings".to_owned(),
    };
    ConfigError::UnknownVariable { variable: name.to_owned(), hint }
}

/// Formats an environment variable's value as a TOML literal. A value that does not parse as `kind` becomes a string,
/// so that the field's own parser reports the error.
fn toml_literal(kind: FieldKind, value: &str) -> String {
    let text = |value: &str| toml::Value::String(value.to_owned()).to_string();
    match kind {
        FieldKind::Number | FieldKind::Bytes => {
            value.parse::<i64>().map_or_else(|_| text(value), |number| number.to_string())
        }
        FieldKind::Flag if matches!(value, "true" | "false") => value.to_owned(),
        FieldKind::Flag | FieldKind::Text | FieldKind::Time => text(value),
        FieldKind::List => {
            let items = value.split(',').map(str::trim).filter(|item| !item.is_empty()).map(text);
            format!("[{}]", items.collect::<Vec<_>>().join(", "))
        }
    }
}
