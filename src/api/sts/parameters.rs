//! The parameters of a request, from its query and its form-encoded body.
//!
//! An operation takes those that it understands, and the rest is refused by name. Ignoring one, such as `PolicyArns`,
//! could give a session more than its caller asked for.

use std::collections::BTreeMap;

use crate::error::{ErrorCode, StsError};

/// The maximum number of parameters. AWS allows 50 tags, each of which has up to three.
const PARAMETERS_MAX: usize = 200;
/// The maximum length of a name that an error repeats. A longer one may be a token that was sent in the wrong place.
const NAME_BYTES_MAX: usize = 40;

/// The decoded parameters that have not been taken yet.
pub(crate) struct Parameters(BTreeMap<String, String>);

/// Decodes a query or a body.
pub(crate) fn decode(encoded: &[u8]) -> Result<Vec<(String, String)>, StsError> {
    let pairs: Vec<_> = form_urlencoded::parse(encoded).into_owned().take(PARAMETERS_MAX + 1).collect();
    if pairs.len() > PARAMETERS_MAX {
        return Err(ErrorCode::Validation.with(format!("the request has more than {PARAMETERS_MAX} parameters")));
    }
    // The decoder replaces invalid UTF-8, which would change the keys that a policy names.
    match pairs.iter().find(|(_, value)| value.contains(char::REPLACEMENT_CHARACTER)) {
        Some((name, _)) => Err(ErrorCode::Validation.with(format!("{} must be UTF-8 text", shown(name)))),
        None => Ok(pairs),
    }
}

/// Returns a name from the request in the form in which an error may show it.
pub(crate) fn shown(name: &str) -> &str {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
    if is_plain && (1..=NAME_BYTES_MAX).contains(&name.len()) { name } else { "(invalid name)" }
}

impl Parameters {
    pub(crate) fn new(pairs: impl IntoIterator<Item = (String, String)>) -> Result<Self, StsError> {
        let mut parameters = BTreeMap::new();
        for (name, value) in pairs {
            if parameters.contains_key(&name) {
                let message = format!("the parameter {} is repeated; specify it once", shown(&name));
                return Err(ErrorCode::Validation.with(message));
            }
            parameters.insert(name, value);
        }
        Ok(Self(parameters))
    }

    pub(crate) fn take(&mut self, name: &str) -> Option<String> {
        self.0.remove(name)
    }

    /// Drops the members of the list `name`, and the empty value with which SDKs send an empty list.
    pub(crate) fn ignore_list(&mut self, name: &str) {
        self.0.retain(|other, _| !other.strip_prefix(name).is_some_and(|rest| rest.starts_with(".member.")));
        self.ignore_empty(name);
    }

    pub(crate) fn ignore_empty(&mut self, name: &str) {
        self.0.retain(|other, value| other != name || !value.is_empty());
    }

    /// Fails if a parameter has not been taken.
    pub(crate) fn finish(self, operation: &str) -> Result<(), StsError> {
        let Some(name) = self.0.keys().next() else { return Ok(()) };
        let remedy = match name.split('.').next() {
            Some("PolicyArns") => "there are no managed policies, so send the document in Policy",
            Some("SerialNumber" | "TokenCode") => "MFA is not supported, so omit it",
            _ => "omit it",
        };
        let message = format!("the parameter {} is not supported in {operation}; {remedy}", shown(name));
        Err(ErrorCode::Validation.with(message))
    }
}
