//! Session policies: the subset of AWS's policy language that catalogs such as Polaris and Unity Catalog generate.
//!
//! A policy has `Allow` and `Deny` statements with S3 actions and resources. An `Allow` can also restrict the prefix
//! and the delimiter of listings. A document with anything else is refused whole, so that no `Deny` is ignored. Only a
//! statement about services that Quorate lacks is dropped.
//!
//! A policy is consulted in addition to the grants, so it can only narrow them. It allows nothing outside S3.

use quorate_model::objects::{ListingCondition, ListingParameter, matches_wildcards};
use quorate_protocol::access::Resource;
use serde_json::Value;

use super::actions::{S3Action, S3Actions};
use super::policy_document::{
    StringOperator, VARIABLE, check_keys, elements, is_anyone, parse_conditions, parse_statements, require, unsupported,
};

/// The character that stands for any text in a parsed pattern, in which `*` is an ordinary character.
const WILDCARD: char = '\0';

/// A parsed session policy. Without statements, it allows nothing.
#[derive(Debug)]
pub struct SessionPolicy {
    allows: Vec<Statement>,
    denies: Vec<Statement>,
}

#[derive(Debug)]
struct Statement {
    actions: S3Actions,
    /// The patterns of `BUCKET` or `BUCKET/KEY`, with [`WILDCARD`]s.
    resources: Vec<String>,
    /// The conditions that a listing must all meet. Their values have [`WILDCARD`]s.
    conditions: Vec<ListingCondition>,
}

impl SessionPolicy {
    /// The maximum size of a document in bytes. It is AWS's limit, and keeps a token within the 4 KiB of proxies.
    pub const BYTES_MAX: usize = 2048;

    /// Parses a document.
    ///
    /// # Errors
    /// Returns the reason, with the name of the part that is not supported.
    pub fn parse(document: &str) -> Result<Self, String> {
        if document.len() > Self::BYTES_MAX {
            return Err(format!("the policy has {} bytes, but the limit is {}", document.len(), Self::BYTES_MAX));
        }
        let mut policy = Self { allows: Vec::new(), denies: Vec::new() };
        parse_statements(document, |statement| policy.add(statement))?;
        Ok(policy)
    }

    fn add(&mut self, statement: &Value) -> Result<(), String> {
        check_keys(statement, &["Sid", "Effect", "Principal", "Action", "Resource", "Condition"])?;
        let is_allow = require(statement, "Effect", |effect| effect == "Allow" || effect == "Deny")? == "Allow";
        require(statement, "Principal", |principal| principal.is_null() || is_anyone(principal))?;
        let mut actions = S3Actions::NONE;
        for action in elements(&statement["Action"]) {
            match action.as_str().and_then(parse_action).ok_or_else(|| unsupported("Action", action))? {
                ActionPattern::S3(matching) => actions = actions | matching,
                ActionPattern::DynamoDb if is_allow => {
                    return Err(format!("Action {action} is not supported: a session with a policy reaches only S3"));
                }
                ActionPattern::DynamoDb | ActionPattern::OtherService => {}
            }
        }
        if actions == S3Actions::NONE {
            return Ok(());
        }
        let resources = match &statement["Resource"] {
            Value::Null if is_allow => Vec::new(),
            Value::Array(list) if is_allow && list.is_empty() => Vec::new(),
            resources => parse_resources(resources)?,
        };
        let conditions = parse_conditions(&statement["Condition"], parse_pattern)?;
        if !is_allow && !conditions.is_empty() {
            return Err("a Condition is not supported in a Deny".to_owned());
        }
        if !is_allow && resources.is_empty() {
            return Err(format!("the Deny has no Resource of S3 in {}", statement["Resource"]));
        }
        let statements = if is_allow { &mut self.allows } else { &mut self.denies };
        statements.push(Statement { actions, resources, conditions });
        Ok(())
    }

    /// Returns whether the policy allows all of `actions` on `resource`.
    ///
    /// [`Resource::Everything`] stands for the service, as in `ListBuckets`. A request without actions is allowed only
    /// on a [`Resource::BucketPart`], and only if some statement can allow something in that bucket.
    #[must_use]
    pub fn allows(&self, actions: S3Actions, resource: Resource<'_>) -> bool {
        match resource {
            Resource::BucketPart(bucket) if actions == S3Actions::NONE => {
                self.allows.iter().flat_map(|allow| &allow.resources).any(|pattern| may_match_in(pattern, bucket))
            }
            _ => actions != S3Actions::NONE && self.missing(actions, resource) == S3Actions::NONE,
        }
    }

    /// Returns those of `actions` that the policy does not allow on `resource`.
    pub(super) fn missing(&self, actions: S3Actions, resource: Resource<'_>) -> S3Actions {
        let object;
        let path = match resource {
            Resource::Object { bucket, key } => {
                object = [bucket, "/", key].concat();
                &object
            }
            Resource::Bucket(bucket) | Resource::BucketPart(bucket) | Resource::Listing { bucket, .. } => bucket,
            Resource::Everything => "",
            Resource::Table(_) | Resource::DynamoDb(_) | Resource::Metrics => return actions,
        };
        let covered = |statements: &[Statement]| {
            let applying = statements.iter().filter(|statement| statement.applies(actions, resource, path));
            applying.fold(S3Actions::NONE, |all, statement| all | statement.actions)
        };
        actions.without(covered(&self.allows).without(covered(&self.denies)))
    }
}

impl Statement {
    fn applies(&self, actions: S3Actions, resource: Resource<'_>, path: &str) -> bool {
        let is_met = |condition: &ListingCondition| match (resource, condition.parameter) {
            (Resource::Listing { prefix: text, .. }, ListingParameter::Prefix)
            | (Resource::Listing { delimiter: text, .. }, ListingParameter::Delimiter) => {
                matches_any(&condition.values, text)
            }
            // `HeadBucket` reveals less than any listing.
            (Resource::BucketPart(_), _) => actions == S3Action::ListBucket.into(),
            _ => false,
        };
        self.actions.intersects(actions) && matches_any(&self.resources, path) && self.conditions.iter().all(is_met)
    }
}

fn matches_any(patterns: &[String], text: &str) -> bool {
    patterns.iter().any(|pattern| matches_wildcards(pattern, WILDCARD, text))
}

/// Returns whether a pattern can match `bucket` or a key in it.
fn may_match_in(pattern: &str, bucket: &str) -> bool {
    let end = pattern.find([WILDCARD, '/']).unwrap_or(pattern.len());
    let (start, rest) = pattern.split_at(end);
    if rest.starts_with(WILDCARD) { bucket.starts_with(start) } else { bucket == start }
}

/// An element of `Action`.
enum ActionPattern {
    /// One or more actions of S3.
    S3(S3Actions),
    DynamoDb,
    OtherService,
}

fn parse_action(text: &str) -> Option<ActionPattern> {
    let (service, name) = if text == "*" { ("s3", text) } else { text.split_once(':')? };
    match service.to_ascii_lowercase().as_str() {
        "s3" => Some(S3Actions::matching(name)).filter(|actions| *actions != S3Actions::NONE).map(ActionPattern::S3),
        "dynamodb" => Some(ActionPattern::DynamoDb),
        other => is_service_name(other).then_some(ActionPattern::OtherService),
    }
}

fn is_service_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}

/// Returns the patterns of the resources that belong to S3.
fn parse_resources(resources: &Value) -> Result<Vec<String>, String> {
    let mut patterns = Vec::new();
    for resource in elements(resources) {
        let refusal = || unsupported("Resource", resource);
        let mut parts = resource.as_str().ok_or_else(refusal)?.splitn(6, ':');
        match [(); 6].map(|()| parts.next()) {
            [Some(path @ "*"), None, ..]
            | [Some("arn"), Some(_), Some("s3"), Some("" | "*"), Some("" | "*"), Some(path)]
                if !path.is_empty() =>
            {
                patterns.push(parse_pattern(path, StringOperator::Like).ok_or_else(refusal)?);
            }
            [Some("arn"), Some(_), Some(service), .., Some(_)] if service != "s3" && is_service_name(service) => {}
            _ => return Err(refusal()),
        }
    }
    Ok(patterns)
}

/// Replaces the wildcards by [`WILDCARD`], and the escapes `${*}`, `${?}` and `${$}` by their characters. Returns
/// `None` if the text has a policy variable or the wildcard `?`.
fn parse_pattern(text: &str, operator: StringOperator) -> Option<String> {
    let mut pattern = String::with_capacity(text.len());
    for (index, piece) in text.split(VARIABLE).enumerate() {
        let plain = match piece.split_at_checked(2) {
            _ if index == 0 => piece,
            Some((escape @ ("*}" | "?}" | "$}"), rest)) => {
                pattern.extend(escape.chars().next());
                rest
            }
            _ => return None,
        };
        match operator {
            _ if plain.contains(WILDCARD) => return None,
            StringOperator::Like if plain.contains('?') => return None,
            StringOperator::Like => pattern.push_str(&plain.replace('*', WILDCARD.encode_utf8(&mut [0]))),
            StringOperator::Equals => pattern.push_str(plain),
        }
    }
    Some(pattern)
}
