//! The operations on the tags of a table.

use std::collections::BTreeMap;
use std::iter;

use quorate_protocol::access::AccessLevel;
use serde::{Deserialize, Deserializer, Serialize, de};
use serde_json::{Value as Json, json};

use super::{TableDefinition, TableName, catalog};
use crate::error::Violations;
use crate::operations::Request;
use crate::{Error, Session, Store};

/// Maximum number of tags of a table, as at AWS.
const TAGS_MAX: usize = 50;
/// Maximum size of the keys and values of all tags of a table, as at AWS.
const TAG_BYTES_MAX: usize = 10 * 1024;
/// Maximum number of characters of a key, as at AWS.
const KEY_LENGTH_MAX: usize = 128;
/// Maximum number of characters of a value, as at AWS.
const VALUE_LENGTH_MAX: usize = 256;
/// The characters that a tag can have in addition to letters, digits and spaces, as at AWS.
const PUNCTUATION: &str = "+-=._:/@";

type Tags = BTreeMap<String, String>;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(super) struct Tag {
    key: String,
    value: String,
}

fn too_many_tags() -> Error {
    Error::invalid_parameter(format!("A table can have at most {TAGS_MAX} tags, with {TAG_BYTES_MAX} bytes in all"))
}

fn check_size(tags: &Tags) -> Result<(), Error> {
    let bytes: usize = tags.iter().map(|(key, value)| key.len() + value.len()).sum();
    if tags.len() > TAGS_MAX || bytes > TAG_BYTES_MAX { Err(too_many_tags()) } else { Ok(()) }
}

/// Validates the `Tags` of a request.
pub(super) fn parse_tags(list: Vec<Tag>) -> Result<Tags, Error> {
    if list.len() > TAGS_MAX {
        return Err(too_many_tags());
    }
    let mut tags = Tags::new();
    for (position, Tag { key, value }) in (1..).zip(list) {
        let mut violations = Violations::default();
        violations.check_text(&key, &format!("tags.{position}.member.key"), 1..=KEY_LENGTH_MAX);
        violations.check_text(&value, &format!("tags.{position}.member.value"), 0..=VALUE_LENGTH_MAX);
        violations.finish()?;
        if key.get(..4).is_some_and(|prefix| prefix.eq_ignore_ascii_case("aws:")) {
            return Err(Error::invalid_parameter("Tag Key cannot be prefixed with aws:"));
        }
        let is_allowed =
            |c: char| c.is_alphanumeric() || (c.is_whitespace() && !c.is_control()) || PUNCTUATION.contains(c);
        if let Some(invalid) = key.chars().chain(value.chars()).find(|c| !is_allowed(*c)) {
            let detail = format!("A tag cannot contain {invalid:?}; use letters, digits, spaces and {PUNCTUATION}");
            return Err(Error::invalid_parameter(detail));
        }
        if tags.insert(key, value).is_some() {
            return Err(Error::invalid_parameter("Duplicate Tag Keys provided as input"));
        }
    }
    check_size(&tags)?;
    Ok(tags)
}

fn deserialize_arn<'de, D: Deserializer<'de>>(deserializer: D) -> Result<TableName, D::Error> {
    TableName::from_arn(String::deserialize(deserializer)?).map_err(de::Error::custom)
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct TagResource {
    #[serde(deserialize_with = "deserialize_arn")]
    resource_arn: TableName,
    tags: Vec<Tag>,
}

impl Request for TagResource {
    type Response = ();
    const LEVEL: AccessLevel = AccessLevel::Admin;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        iter::once(&self.resource_arn)
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<(), Error> {
        let tags = parse_tags(self.tags)?;
        if tags.is_empty() {
            return Err(Error::validation("At least one Tag needs to be provided as Input."));
        }
        let mut add = |table: &mut TableDefinition| {
            table.tags.extend(tags.clone());
            check_size(&table.tags)
        };
        catalog::alter_table(session, &self.resource_arn, &mut add).await?;
        Ok(())
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct UntagResource {
    #[serde(deserialize_with = "deserialize_arn")]
    resource_arn: TableName,
    tag_keys: Vec<String>,
}

impl Request for UntagResource {
    type Response = ();
    const LEVEL: AccessLevel = AccessLevel::Admin;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        iter::once(&self.resource_arn)
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<(), Error> {
        match self.tag_keys.len() {
            0 => return Err(Error::validation("At least one Tag Key needs to be provided as Input.")),
            1..=TAGS_MAX => {}
            _ => return Err(too_many_tags()),
        }
        let mut violations = Violations::default();
        for (position, key) in (1..).zip(&self.tag_keys) {
            violations.check_text(key, &format!("tagKeys.{position}.member"), 1..=KEY_LENGTH_MAX);
        }
        violations.finish()?;
        let mut remove = |table: &mut TableDefinition| {
            table.tags.retain(|key, _| !self.tag_keys.contains(key));
            Ok(())
        };
        catalog::alter_table(session, &self.resource_arn, &mut remove).await?;
        Ok(())
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct ListTagsOfResource {
    #[serde(deserialize_with = "deserialize_arn")]
    resource_arn: TableName,
    next_token: Option<String>,
}

impl Request for ListTagsOfResource {
    type Response = Json;
    const LEVEL: AccessLevel = AccessLevel::Read;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        iter::once(&self.resource_arn)
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<Json, Error> {
        if self.next_token.is_some_and(|token| !token.is_empty()) {
            return Err(Error::validation("Invalid NextToken: all tags fit in one page"));
        }
        let table = session.read_table(&self.resource_arn).await?;
        let tags: Vec<_> = table.tags.into_iter().map(|(key, value)| Tag { key, value }).collect();
        Ok(json!({"Tags": tags}))
    }
}
