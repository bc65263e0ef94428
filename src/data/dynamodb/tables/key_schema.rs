//! The parameters `KeySchema` and `AttributeDefinitions`, which describe the keys of tables and indexes.

use quorate_protocol::types::excerpt;
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};

use super::TableDefinition;
use crate::Error;
use crate::error::Violations;
use crate::key::{KeyAttribute, KeySchema, KeyType};

/// Maximum length of the name of a key attribute or a projected attribute, as at AWS. It counts characters for the key
/// of a table, and bytes for an index.
pub(super) const ATTRIBUTE_NAME_LENGTH_MAX: usize = 255;
/// Maximum number of elements of `AttributeDefinitions` or `KeySchema`. No table at AWS can use more attributes.
const ATTRIBUTES_MAX: usize = 200;
/// Maximum number of attributes in the partition key of a global index, and in its sort key, as at AWS.
pub(super) const KEY_PARTS_MAX: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum KeyRole {
    Hash,
    Range,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(super) struct AttributeDefinition {
    attribute_name: String,
    attribute_type: KeyType,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(super) struct KeySchemaElement {
    attribute_name: String,
    key_type: KeyRole,
}

fn invalid(detail: &str) -> Error {
    Error::validation(format!("Invalid KeySchema: {detail}"))
}

fn join<'a>(names: impl Iterator<Item = &'a String>) -> String {
    excerpt(names.map(String::as_str).collect::<Vec<_>>().join(", "))
}

/// Checks the constraints of AWS's model on the `KeySchema` at `path`, which may have `length_max` elements.
pub(super) fn check_keys(violations: &mut Violations, keys: &[KeySchemaElement], path: &str, length_max: usize) {
    let format = |key: &KeySchemaElement| {
        let role = if key.key_type == KeyRole::Hash { "HASH" } else { "RANGE" };
        format!("KeySchemaElement(attributeName={}, keyType={role})", excerpt(&key.attribute_name))
    };
    let list = keys.iter().take(ATTRIBUTES_MAX).map(format).collect::<Vec<_>>().join(", ");
    violations.check_length(format_args!("[{list}]"), path, keys.len(), 1..=length_max);
    for (position, key) in (1..=length_max).zip(keys) {
        let path = format!("{path}.{position}.member.attributeName");
        violations.check_text(&key.attribute_name, &path, 1..=ATTRIBUTE_NAME_LENGTH_MAX);
    }
}

/// Checks the constraints of AWS's model on the `KeySchema` and the `AttributeDefinitions` of a table.
pub(super) fn check_constraints(
    keys: Option<&[KeySchemaElement]>,
    attributes: &[AttributeDefinition],
) -> Result<(), Error> {
    if keys.unwrap_or_default().len().max(attributes.len()) > ATTRIBUTES_MAX {
        return Err(Error::invalid_parameter(format!("A table cannot define more than {ATTRIBUTES_MAX} attributes")));
    }
    let mut violations = Violations::default();
    if let Some(keys) = keys {
        check_keys(&mut violations, keys, "keySchema", 2);
    }
    for (position, attribute) in (1..).zip(attributes) {
        let path = format!("attributeDefinitions.{position}.member.attributeName");
        violations.check_text(&attribute.attribute_name, &path, 1..=ATTRIBUTE_NAME_LENGTH_MAX);
    }
    violations.finish()
}

/// Joins the one or two elements of the `KeySchema` of a table with their definitions.
pub(super) fn parse(keys: &[KeySchemaElement], attributes: &[AttributeDefinition]) -> Result<KeySchema, Error> {
    if attributes.len() < keys.len() {
        return Err(invalid("Some index key attribute have no definition"));
    }
    let (mut partition, mut sort) = parse_parts(keys, attributes, 1)?;
    Ok(KeySchema { partition: partition.pop().expect("every key has a partition key"), sort: sort.pop() })
}

/// Returns the attributes of the partition key and those of the sort key, of which each may have `parts_max`.
pub(super) fn parse_parts(
    keys: &[KeySchemaElement],
    attributes: &[AttributeDefinition],
    parts_max: usize,
) -> Result<(Vec<KeyAttribute>, Vec<KeyAttribute>), Error> {
    let (partition, sort) = keys.split_at(keys.iter().take_while(|key| key.key_type == KeyRole::Hash).count());
    if partition.is_empty() {
        return Err(invalid("The first KeySchemaElement is not a HASH key type"));
    }
    if keys.iter().any(|key| keys.iter().filter(|other| other.attribute_name == key.attribute_name).count() > 1) {
        return Err(Error::validation(
            "Both the Hash Key and the Range Key element in the KeySchema have the same name",
        ));
    }
    if sort.iter().any(|key| key.key_type == KeyRole::Hash) {
        return Err(invalid("All HASH key attributes must precede the RANGE key attributes"));
    }
    if partition.len().max(sort.len()) > parts_max {
        return Err(match parts_max {
            1 => invalid("The second KeySchemaElement is not a RANGE key type"),
            _ => invalid(&format!("A key can have at most {parts_max} HASH and {parts_max} RANGE attributes")),
        });
    }
    let define = |key: &KeySchemaElement| {
        let mut found = attributes.iter().filter(|attribute| attribute.attribute_name == key.attribute_name);
        match (found.next(), found.next()) {
            (Some(attribute), None) => {
                Ok(KeyAttribute { name: attribute.attribute_name.clone(), kind: attribute.attribute_type })
            }
            (Some(_), Some(_)) => Err(Error::validation("Cannot have two attributes with the same name")),
            (None, _) => Err(Error::invalid_parameter(format!(
                "Some index key attributes are not defined in AttributeDefinitions. Keys: [{}], \
                 AttributeDefinitions: [{}]",
                join(keys.iter().map(|key| &key.attribute_name)),
                join(attributes.iter().map(|attribute| &attribute.attribute_name))
            ))),
        }
    };
    Ok((partition.iter().map(define).collect::<Result<_, _>>()?, sort.iter().map(define).collect::<Result<_, _>>()?))
}

/// Refuses definitions of attributes that are in no key of a new table.
pub(super) fn check_all_used(table: &TableDefinition, attributes: &[AttributeDefinition]) -> Result<(), Error> {
    if attributes.len() == table.key_attributes().count() {
        return Ok(());
    }
    Err(match table.indexes.is_empty() {
        true => Error::invalid_parameter(
            "Number of attributes in KeySchema does not exactly match number of attributes defined in \
             AttributeDefinitions",
        ),
        false => Error::invalid_parameter(format!(
            "Some AttributeDefinitions are not used. AttributeDefinitions: [{}], keys used: [{}]",
            join(attributes.iter().map(|attribute| &attribute.attribute_name)),
            join(table.key_attributes().map(|attribute| &attribute.name))
        )),
    })
}

/// Returns the `KeySchema` in the description of a table, an index or a stream.
pub(crate) fn describe(partition: &[KeyAttribute], sort: &[KeyAttribute]) -> Json {
    let keys = partition.iter().map(|key| (key, KeyRole::Hash)).chain(sort.iter().map(|key| (key, KeyRole::Range)));
    keys.map(|(key, role)| json!({"AttributeName": key.name, "KeyType": role})).collect()
}
