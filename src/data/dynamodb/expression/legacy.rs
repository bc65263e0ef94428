//! The parameters that preceded expressions. They become the same syntax trees.
//!
//! An attribute name in these parameters is never a path: `a.b` is a top-level attribute with a dot in its name.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_protocol::types::excerpt;
use serde::Deserialize;

use super::condition::{Comparator, ORDERED_TYPES, Operand, Predicate};
use super::path::Path;
use super::update::{self, Action};
use super::{Condition, Expressions, KeyCondition, OPERATORS_MAX, Parameters, Projection, Update};
use crate::Error;
use crate::value::{NAME_BYTES_MAX, UniqueMap, Value};

/// Maximum number of attributes in `AttributesToGet` or `AttributeUpdates`, and of values in all conditions of one
/// parameter. AWS documents no limit; this is twice as many as fit into an expression.
const ENTRIES_MAX: usize = 4096;

/// The values of `ComparisonOperator`, in the order of AWS's message.
#[rustfmt::skip]
const OPERATORS: [&str; 13] = [
    "IN", "NULL", "BETWEEN", "LT", "NOT_CONTAINS", "EQ", "GT", "NOT_NULL", "NE", "LE", "BEGINS_WITH", "GE", "CONTAINS",
];

/// The operator between legacy conditions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum ConditionalOperator {
    /// All conditions must hold. This is the default.
    And,
    /// One condition must hold.
    Or,
}

/// An entry of `KeyConditions`, `QueryFilter` or `ScanFilter`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct LegacyCondition {
    comparison_operator: Option<String>,
    attribute_value_list: Option<Vec<Value>>,
}

/// An entry of `Expected`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct Expected {
    comparison_operator: Option<String>,
    attribute_value_list: Option<Vec<Value>>,
    value: Option<Value>,
    exists: Option<bool>,
}

/// An entry of `AttributeUpdates`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct AttributeUpdate {
    action: Option<AttributeAction>,
    value: Option<Value>,
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum AttributeAction {
    Add,
    Delete,
    Put,
}

/// Takes the legacy parameters out of `parameters`, and converts them.
pub(super) fn convert(parameters: &mut Parameters) -> Result<Expressions, Error> {
    let projection = parameters.attributes_to_get.take().map(convert_projection).transpose()?;
    let update = parameters.attribute_updates.take().map(convert_update).transpose()?;
    let (name, predicates) = if let Some(UniqueMap(expected)) = parameters.expected.take() {
        check_count("Expected", "conditions", expected.len(), OPERATORS_MAX)?;
        let mut conditions = Vec::new();
        for (attribute, expected) in expected {
            let condition = expected.into_condition(&attribute)?;
            conditions.push((attribute, condition));
        }
        ("Expected", convert_conditions("Expected", conditions)?)
    } else if let Some(filter) = parameters.query_filter.take() {
        ("QueryFilter", convert_filter("QueryFilter", filter)?)
    } else if let Some(filter) = parameters.scan_filter.take() {
        ("ScanFilter", convert_filter("ScanFilter", filter)?)
    } else {
        ("", Vec::new())
    };
    let predicate = match (parameters.conditional_operator, predicates.len()) {
        (None, 0) => None,
        (Some(_), 0) => return Err(Error::validation("ConditionalOperator cannot be used without Filter or Expected")),
        (Some(_), 1) => {
            let message = "ConditionalOperator can only be used when Filter or Expected has two or more elements";
            return Err(Error::validation(message));
        }
        (Some(ConditionalOperator::Or), _) => Some(Predicate::Or(predicates)),
        (Some(ConditionalOperator::And) | None, _) => Some(Predicate::And(predicates)),
    };
    let condition = predicate.map(|predicate| Condition::new(predicate, name)).transpose()?;
    let key_condition = parameters.key_conditions.take().map(convert_key_conditions).transpose()?;
    Ok(Expressions { condition, key_condition, projection, update })
}

fn check_count(parameter: &str, entries: &str, count: usize, limit: usize) -> Result<(), Error> {
    if count > limit {
        return Err(Error::not_supported(&format!("{parameter} with more than {limit} {entries}")));
    }
    Ok(())
}

fn top_level(attribute: String) -> Result<Path, Error> {
    match attribute.len() {
        0 => Err(Error::invalid_parameter("Empty attribute name")),
        1..=NAME_BYTES_MAX => Ok(Path { attribute: Arc::new(attribute), steps: Vec::new() }),
        _ => Err(Error::invalid_parameter("Attribute name is too large, must be less than 65536 bytes")),
    }
}

fn convert_projection(attributes: Vec<String>) -> Result<Projection, Error> {
    if attributes.is_empty() {
        return Err(Error::constraint("[]", "attributesToGet", "have length greater than or equal to 1"));
    }
    check_count("AttributesToGet", "attributes", attributes.len(), ENTRIES_MAX)?;
    let paths = attributes.into_iter().map(top_level).collect::<Result<Vec<_>, _>>()?;
    let mut seen = BTreeSet::new();
    if let Some(path) = paths.iter().find(|path| !seen.insert(path.attribute.as_str())) {
        return Err(Error::invalid_parameter(format_args!("Duplicate value in attribute name: {}", path.attribute)));
    }
    Projection::new(&paths).map_err(Error::validation)
}

fn convert_update(UniqueMap(updates): UniqueMap<String, AttributeUpdate>) -> Result<Update, Error> {
    check_count("AttributeUpdates", "attributes", updates.len(), ENTRIES_MAX)?;
    let mut actions = Vec::new();
    for (attribute, update) in updates {
        actions.push((top_level(attribute)?, update.into_action()?));
    }
    Update::new(actions).map_err(Error::validation)
}

impl AttributeUpdate {
    fn into_action(self) -> Result<Action, Error> {
        let action = self.action.unwrap_or(AttributeAction::Put);
        let Some(value) = self.value.map(Arc::new) else {
            return match action {
                AttributeAction::Delete => Ok(Action::Remove),
                _ => {
                    Err(Error::invalid_parameter("Only DELETE action is allowed when no attribute value is specified"))
                }
            };
        };
        let refused = match (action, value.type_name()) {
            (AttributeAction::Put, _) => return Ok(Action::Set(update::Operand::Value(value))),
            (AttributeAction::Add, "N" | "L" | "SS" | "NS" | "BS") => return Ok(Action::LegacyAdd(value)),
            (AttributeAction::Delete, "SS" | "NS" | "BS") => return Ok(Action::LegacyDelete(value)),
            (AttributeAction::Add, _) => "ADD action",
            (AttributeAction::Delete, _) => "DELETE action with value",
        };
        Err(Error::invalid_parameter(format_args!("{refused} is not supported for the type {}", value.type_name())))
    }
}

impl Expected {
    fn into_condition(self, attribute: &str) -> Result<LegacyCondition, Error> {
        let condition = |operator: &str, attribute_value_list| {
            Ok(LegacyCondition { comparison_operator: Some(operator.to_owned()), attribute_value_list })
        };
        let operator = self.comparison_operator.as_deref();
        let reason = match (operator, self.exists, self.value, self.attribute_value_list) {
            (_, _, Some(_), Some(_)) => "Value and AttributeValueList cannot be used together",
            (Some(_), Some(_), ..) => "Exists and ComparisonOperator cannot be used together",
            (Some(operator), None, None, None) if !matches!(operator, "NULL" | "NOT_NULL") => {
                &format!("Value or AttributeValueList must be used with ComparisonOperator: {}", excerpt(operator))
            }
            (Some(operator), None, value, list) => return condition(operator, value.map(|value| vec![value]).or(list)),
            (None, _, None, Some(_)) => "AttributeValueList can only be used with a ComparisonOperator",
            (None, Some(false), None, None) => return condition("NULL", None),
            (None, Some(false), Some(_), None) => "Value cannot be used when Exists is false",
            (None, _, Some(value), None) => return condition("EQ", Some(vec![value])),
            (None, Some(true), None, None) => "Value must be provided when Exists is true",
            (None, None, None, None) => "Value must be provided when Exists is null",
        };
        Err(Error::invalid_parameter(format_args!("{reason} for Attribute: {}", excerpt(attribute))))
    }
}

fn convert_key_conditions(conditions: UniqueMap<String, LegacyCondition>) -> Result<KeyCondition, Error> {
    let predicates = convert_filter("KeyConditions", conditions)?;
    // The key of an index can have eight attributes. The number is checked against the key later.
    if !(1..=8).contains(&predicates.len()) {
        return Err(Error::validation("Conditions can be of length 1 or 2 only"));
    }
    // Each predicate compares a different top-level attribute with values, so only its operator can be wrong.
    KeyCondition::new(&Predicate::And(predicates))
        .map_err(|_| Error::validation("Attempted conditional constraint is not an indexable operation"))
}

fn convert_filter(parameter: &str, filter: UniqueMap<String, LegacyCondition>) -> Result<Vec<Predicate>, Error> {
    check_count(parameter, "conditions", filter.0.len(), OPERATORS_MAX)?;
    convert_conditions(parameter, filter.0.into_iter().collect())
}

fn convert_conditions(parameter: &str, conditions: Vec<(String, LegacyCondition)>) -> Result<Vec<Predicate>, Error> {
    let lists = conditions.iter().filter_map(|(_, condition)| condition.attribute_value_list.as_ref());
    check_count(parameter, "values", lists.map(Vec::len).sum(), ENTRIES_MAX)?;
    let mut predicates = Vec::new();
    for (attribute, condition) in conditions {
        let path = top_level(attribute)?;
        let member = || {
            let (initial, rest) = parameter.split_at(1);
            format!("{}{rest}.{}.member.comparisonOperator", initial.to_lowercase(), excerpt(&path.attribute))
        };
        let operator = condition.comparison_operator.ok_or_else(|| Error::missing(&member()))?;
        if !OPERATORS.contains(&operator.as_str()) {
            let rule = format!("satisfy enum value set: [{}]", OPERATORS.join(", "));
            return Err(Error::constraint(operator, &member(), rule));
        }
        predicates.push(convert_condition(path, &operator, condition.attribute_value_list.unwrap_or_default())?);
    }
    Ok(predicates)
}

fn convert_condition(path: Path, operator: &str, values: Vec<Value>) -> Result<Predicate, Error> {
    let values: Vec<_> = values.into_iter().map(Arc::new).collect();
    let subject = Operand::Path(path.clone());
    let operand = |value: &Arc<Value>| Operand::Value(Arc::clone(value));
    let pair = |value| Box::new([Operand::Path(path.clone()), operand(value)]);
    let predicate = match (operator, &values[..]) {
        ("EQ", [value]) => Predicate::Compare(Comparator::Equal, pair(value)),
        ("NE", [value]) => Predicate::Compare(Comparator::NotEqual, pair(value)),
        ("LT", [value]) => Predicate::Compare(Comparator::Less, pair(value)),
        ("LE", [value]) => Predicate::Compare(Comparator::LessOrEqual, pair(value)),
        ("GT", [value]) => Predicate::Compare(Comparator::Greater, pair(value)),
        ("GE", [value]) => Predicate::Compare(Comparator::GreaterOrEqual, pair(value)),
        ("NULL", []) => Predicate::NotExists(path),
        ("NOT_NULL", []) => Predicate::Exists(path),
        ("BEGINS_WITH", [value]) => Predicate::BeginsWith(pair(value)),
        ("CONTAINS", [value]) => Predicate::Contains(pair(value)),
        // Unlike `NOT contains(..)`, this is false for a missing attribute.
        ("NOT_CONTAINS", [value]) => {
            Predicate::And(vec![Predicate::Not(Box::new(Predicate::Contains(pair(value)))), Predicate::Exists(path)])
        }
        ("IN", [_, ..]) => Predicate::In(Box::new(subject), values.iter().map(operand).collect()),
        ("BETWEEN", [low, high]) => Predicate::Between(Box::new([subject, operand(low), operand(high)])),
        _ => {
            let reason = format!("Invalid number of argument(s) for the {operator} ComparisonOperator");
            return Err(Error::invalid_parameter(reason));
        }
    };
    check_values(operator, &values)?;
    Ok(predicate)
}

fn check_values(operator: &str, values: &[Arc<Value>]) -> Result<(), Error> {
    let Some(type_name) = values.first().map(|value| value.type_name()) else { return Ok(()) };
    if values.iter().any(|value| value.type_name() != type_name) {
        return Err(Error::invalid_parameter("AttributeValues inside AttributeValueList must be of same type"));
    }
    let is_allowed = match operator {
        "EQ" | "NE" => true,
        "BEGINS_WITH" => matches!(type_name, "S" | "B"),
        "CONTAINS" | "NOT_CONTAINS" => matches!(type_name, "S" | "N" | "B" | "BOOL" | "NULL"),
        _ => ORDERED_TYPES.contains(&type_name),
    };
    if !is_allowed {
        let reason = format!("ComparisonOperator {operator} is not valid for {type_name} AttributeValue type");
        return Err(Error::invalid_parameter(reason));
    }
    if let ("BETWEEN", [low, high]) = (operator, values)
        && low.compare(high) == Some(Ordering::Greater)
    {
        let message =
            "The BETWEEN condition was provided a range where the lower bound is greater than the upper bound";
        return Err(Error::validation(message));
    }
    Ok(())
}
