//! The policy of a form upload: the signed document that limits its time, its fields and the size of its file.

use std::ops::RangeInclusive;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_protocol::types::WallTime;
use serde_json::Value;

use crate::error::{S3Result, s3_error};
use crate::query::{Query, parse_iso_time};

/// A parsed policy.
pub(super) struct FormPolicy {
    pub(super) expiration: WallTime,
    /// The sizes of the file that every `content-length-range` allows.
    pub(super) file_bytes: RangeInclusive<u64>,
    conditions: Vec<FieldCondition>,
}

/// The value or the prefix that a field must have.
struct FieldCondition {
    /// The name in lower case, without `$`.
    field: String,
    operand: String,
    is_prefix: bool,
}

#[derive(serde::Deserialize)]
struct PolicyDocument {
    expiration: String,
    conditions: Vec<Value>,
}

impl FormPolicy {
    /// Parses the form field `policy`. The error is the reason for the client.
    pub(super) fn parse(encoded: &str) -> Result<Self, String> {
        let json = STANDARD.decode(encoded).map_err(|error| format!("invalid base64 encoding: {error}"))?;
        let json = str::from_utf8(&json).map_err(|error| format!("invalid UTF-8 encoding: {error}"))?;
        // serde would also read a list as the fields in their order.
        if json.trim_start().starts_with('[') {
            return Err("expected a JSON object".to_owned());
        }
        let PolicyDocument { expiration, conditions } =
            serde_json::from_str(json).map_err(|error| format!("invalid JSON: {error}"))?;
        let expiration = parse_iso_time(&expiration)
            .ok_or_else(|| format!("invalid expiration format: {expiration}; use 2026-11-02T08:00:00Z"))?;
        let expiration = WallTime::from_millis((expiration.unix_timestamp_nanos() / 1_000_000).try_into().unwrap_or(0));
        let mut policy = Self { expiration, file_bytes: 0..=u64::MAX, conditions: Vec::new() };
        for condition in &conditions {
            policy.add(condition).ok_or_else(|| format!("invalid condition format: {condition}"))?;
        }
        Ok(policy)
    }

    /// Adds `{"FIELD": VALUE}` or `[OPERATOR, A, B]`. Returns `None` if the condition is invalid.
    fn add(&mut self, condition: &Value) -> Option<()> {
        if let Some(object) = condition.as_object().filter(|object| object.len() == 1) {
            let (field, value) = object.iter().next()?;
            self.conditions.push(FieldCondition::equals(field, value.as_str()?));
            return Some(());
        }
        let [operator, first, second] = condition.as_array()?.as_slice() else { return None };
        let equals = || Some(FieldCondition::equals(first.as_str()?, second.as_str()?));
        match operator.as_str()?.to_ascii_lowercase().as_str() {
            "eq" => self.conditions.push(equals()?),
            "starts-with" => self.conditions.push(FieldCondition { is_prefix: true, ..equals()? }),
            "content-length-range" => {
                let (min, max) = first.as_u64().zip(second.as_u64()).filter(|(min, max)| min <= max)?;
                self.file_bytes = min.max(*self.file_bytes.start())..=max.min(*self.file_bytes.end());
            }
            _ => return None,
        }
        Some(())
    }

    /// Checks that the fields satisfy every condition, and that every field has a condition.
    pub(super) fn check_fields(&self, fields: &Query) -> S3Result<()> {
        if let Some(FieldCondition { field, operand, is_prefix }) =
            self.conditions.iter().find(|condition| !condition.holds(fields))
        {
            let operator = if *is_prefix { "starts-with" } else { "eq" };
            let condition = format!("[\"{operator}\", \"${field}\", {operand:?}]");
            return Err(s3_error!(AccessDenied, "Invalid according to Policy: Policy Condition failed: {condition}"));
        }
        match fields.iter().find(|(name, _)| self.conditions.iter().all(|condition| condition.field != *name)) {
            Some((name, _)) => Err(s3_error!(AccessDenied, "Invalid according to Policy: Extra input fields: {name}")),
            None => Ok(()),
        }
    }
}

impl FieldCondition {
    fn equals(field: &str, operand: &str) -> Self {
        let field = field.strip_prefix('$').unwrap_or(field).to_ascii_lowercase();
        Self { field, operand: operand.to_owned(), is_prefix: false }
    }

    fn holds(&self, fields: &Query) -> bool {
        let actual = fields.get(&self.field).unwrap_or_default();
        match (self.is_prefix, self.field.as_str()) {
            (false, _) => actual == self.operand,
            // Browsers use the last entry of a list, so `image/png,text/html` must not pass as an image.
            (true, "content-type") => actual.split(',').all(|entry| entry.trim().starts_with(&self.operand)),
            (true, _) => actual.starts_with(&self.operand),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(conditions: &str) -> Result<FormPolicy, String> {
        let json = format!(r#"{{"expiration":"2030-01-01T00:00:00.5+01:00","conditions":[{conditions}]}}"#);
        FormPolicy::parse(&STANDARD.encode(json))
    }

    #[test]
    fn every_condition_applies_and_every_field_needs_one() {
        let ranges = r#"["content-length-range",2,9],["content-length-range",0,5]"#;
        let policy = parse(&format!(r#"{{"Key":"a"}},["Starts-With","$Content-Type","image/"],{ranges}"#)).unwrap();
        assert_eq!(policy.file_bytes, 2..=5);
        let check = |fields: &str| policy.check_fields(&Query::parse(fields).unwrap());
        let valid = "key=a&content-type=image/png";
        check(valid).unwrap();
        for (old, new) in [("=a", "=ab"), ("key=a", ""), ("png", "png,text/html"), ("png", "png&acl=private")] {
            check(&valid.replace(old, new)).expect_err(new);
        }
    }

    #[test]
    fn invalid_condition_is_refused_instead_of_skipped() {
        let objects = ["1", "{}", r#"{"a":1}"#, r#"{"a":"","b":""}"#];
        let lists = [r#"["eq","$a"]"#, r#"["ne","$a",""]"#, r#"["content-length-range",2,1]"#];
        assert!(objects.into_iter().chain(lists).all(|condition| parse(condition).is_err()));
    }
}
