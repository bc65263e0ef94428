//! The names and values that the placeholders of a request stand for.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::lexer::is_word_char;
use super::{Names, Values};
use crate::Error;
use crate::value::{NAME_BYTES_MAX, UniqueMap, Value};

/// Maximum length in bytes of a placeholder, with its `#` or `:`, as at AWS.
const PLACEHOLDER_BYTES_MAX: usize = 255;
/// Maximum total size of the placeholders and of their names and values, as at AWS.
const SUBSTITUTION_BYTES_MAX: usize = 2 << 20;

const NAMES: &str = "ExpressionAttributeNames";
const VALUES: &str = "ExpressionAttributeValues";

/// The validated `ExpressionAttributeNames` and `ExpressionAttributeValues` of a request.
pub(super) struct Substitutions {
    pub(super) names: Placeholders<String>,
    pub(super) values: Placeholders<Value>,
}

/// The placeholders of one kind, with a record of those that an expression has used.
pub(super) struct Placeholders<T>(BTreeMap<String, Substitution<T>>);

struct Substitution<T> {
    shared: Arc<T>,
    is_used: bool,
}

impl Substitutions {
    pub(super) fn new(names: Option<Names>, values: Option<Values>) -> Result<Self, Error> {
        let mut bytes = 0;
        if let Some(UniqueMap(names)) = &names {
            check_not_empty(NAMES, names.len())?;
            for (placeholder, name) in names {
                check_placeholder(NAMES, '#', placeholder)?;
                check_name(placeholder, name)?;
                bytes += placeholder.len() + name.len();
            }
        }
        if let Some(UniqueMap(values)) = &values {
            check_not_empty(VALUES, values.len())?;
            for (placeholder, value) in values {
                check_placeholder(VALUES, ':', placeholder)?;
                bytes += placeholder.len() + value.size();
            }
        }
        if bytes > SUBSTITUTION_BYTES_MAX {
            return Err(Error::validation(format!("Combined size of {NAMES} and {VALUES} exceeds max size")));
        }
        Ok(Self { names: Placeholders::new(names), values: Placeholders::new(values) })
    }

    pub(super) fn check_all_used(&self) -> Result<(), Error> {
        for (parameter, unused) in [(NAMES, self.names.unused()), (VALUES, self.values.unused())] {
            if !unused.is_empty() {
                let keys = unused.join(", ");
                let message = format!("Value provided in {parameter} unused in expressions: keys: {{{keys}}}");
                return Err(Error::validation(message));
            }
        }
        Ok(())
    }
}

impl<T> Placeholders<T> {
    fn new(map: Option<UniqueMap<String, T>>) -> Self {
        let mut placeholders = BTreeMap::new();
        for (placeholder, substitute) in map.map_or_default(|map| map.0) {
            placeholders.insert(placeholder, Substitution { shared: Arc::new(substitute), is_used: false });
        }
        Self(placeholders)
    }

    /// Returns the substitute of a placeholder, and marks it as used.
    pub(super) fn resolve(&mut self, placeholder: &str) -> Option<Arc<T>> {
        let substitution = self.0.get_mut(placeholder)?;
        substitution.is_used = true;
        Some(Arc::clone(&substitution.shared))
    }

    fn unused(&self) -> Vec<&str> {
        self.0.iter().filter(|(_, substitution)| !substitution.is_used).map(|(key, _)| key.as_str()).collect()
    }
}

fn check_not_empty(parameter: &str, entries: usize) -> Result<(), Error> {
    if entries == 0 {
        return Err(Error::validation(format!("{parameter} must not be empty")));
    }
    Ok(())
}

fn check_placeholder(parameter: &str, prefix: char, placeholder: &str) -> Result<(), Error> {
    let reason = match placeholder.strip_prefix(prefix) {
        _ if placeholder.len() > PLACEHOLDER_BYTES_MAX => {
            format!("The expression attribute map contains a key that is too long; size of key: {}", placeholder.len())
        }
        Some(word) if !word.is_empty() && word.chars().all(is_word_char) => return Ok(()),
        _ => format!("Syntax error; key: \"{placeholder}\""),
    };
    Err(Error::validation(format!("{parameter} contains invalid key: {reason}")))
}

fn check_name(placeholder: &str, name: &str) -> Result<(), Error> {
    let reason = match name.len() {
        0 => "Empty attribute name",
        1..=NAME_BYTES_MAX => return Ok(()),
        _ => "Attribute name is too large, must be less than 65536 bytes",
    };
    Err(Error::validation(format!("{NAMES} contains invalid value: {reason} for key {placeholder}")))
}
