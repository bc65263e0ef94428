//! Key conditions: conditions that select one partition key and a range of sort keys.

use std::sync::Arc;

use super::condition::{Comparator, Operand, Predicate};
use super::path::Name;
use crate::Error;
use crate::key::{KeyAttribute, KeySchema};
use crate::value::Value;

const NESTED_OPERATION: &str = "KeyConditionExpressions cannot contain nested operations";

/// The key condition of a query: at most one condition on each attribute.
#[derive(Debug)]
pub struct KeyCondition(Vec<Term>);

/// An attribute with its condition.
type Term = (Name, Comparison<Arc<Value>>);

/// A condition on the sort key.
pub type SortCondition = Comparison<Value>;

/// A condition on one key attribute, with operands of type `V`.
#[derive(Debug, PartialEq, Eq)]
pub enum Comparison<V> {
    /// `key = v`.
    Equal(V),
    /// `key < v`.
    Less(V),
    /// `key <= v`.
    LessOrEqual(V),
    /// `key > v`.
    Greater(V),
    /// `key >= v`.
    GreaterOrEqual(V),
    /// `key BETWEEN low AND high`. The bounds have one type and are in order.
    Between(V, V),
    /// `begins_with(key, v)`, with a string or binary value.
    BeginsWith(V),
}

impl KeyCondition {
    /// Converts a condition, unless it has a form that a key condition cannot have.
    pub(super) fn new(predicate: &Predicate) -> Result<Self, Error> {
        let mut condition = Self(Vec::new());
        condition.add(predicate)?;
        Ok(condition)
    }

    fn add(&mut self, predicate: &Predicate) -> Result<(), Error> {
        let (key, comparison) = match predicate {
            Predicate::And(factors) => return factors.iter().try_for_each(|factor| self.add(factor)),
            Predicate::Compare(comparator, pair) => compare(*comparator, pair)?,
            Predicate::Between(operands) => {
                let [key, low, high] = &**operands;
                (first_operand("BETWEEN", key)?, Comparison::Between(value(low)?, value(high)?))
            }
            Predicate::BeginsWith(pair) => {
                (first_operand("begins_with", &pair[0])?, Comparison::BeginsWith(value(&pair[1])?))
            }
            Predicate::Or(_) => return Err(invalid_operator("OR")),
            Predicate::Not(_) => return Err(invalid_operator("NOT")),
            Predicate::In(..) => return Err(invalid_operator("IN")),
            Predicate::Exists(_) => return Err(invalid_operator("attribute_exists")),
            Predicate::NotExists(_) => return Err(invalid_operator("attribute_not_exists")),
            Predicate::HasType(_) => return Err(invalid_operator("attribute_type")),
            Predicate::Contains(_) => return Err(invalid_operator("contains")),
        };
        let name = match key {
            Operand::Path(path) if path.steps.is_empty() => &path.attribute,
            Operand::Path(_) => {
                return Err(invalid("KeyConditionExpressions cannot have conditions on nested attributes"));
            }
            Operand::Value(_) => return Err(invalid_condition("No key attribute specified")),
            Operand::Size(_) => return Err(invalid(NESTED_OPERATION)),
        };
        if self.0.iter().any(|(other, _)| other == name) {
            return Err(invalid("KeyConditionExpressions must only contain one condition per key"));
        }
        self.0.push((Arc::clone(name), comparison));
        Ok(())
    }

    /// Returns the partition key and the condition on the sort key.
    ///
    /// The types and lengths of the operands are left to `KeySchema::encode_partition` and `KeySchema::encode_sort`.
    pub fn resolve(self, schema: &KeySchema) -> Result<(Value, Option<SortCondition>), Error> {
        let (mut equal, sort) =
            self.resolve_attributes(std::slice::from_ref(&schema.partition), schema.sort.as_slice())?;
        Ok((equal.pop().expect("the partition key has a condition"), sort))
    }

    /// Resolves the condition against a key whose halves may have several attributes.
    ///
    /// Returns the values of the partition key and of the leading attributes of the sort key, and the condition on the
    /// next attribute.
    pub(crate) fn resolve_attributes(
        self,
        partition: &[KeyAttribute],
        sort: &[KeyAttribute],
    ) -> Result<(Vec<Value>, Option<SortCondition>), Error> {
        let mut terms = self.0;
        let given = terms.len();
        let attributes = partition.len() + sort.len();
        if given > attributes {
            return Err(Error::validation(format!(
                "The number of query conditions ({given}) exceeds the number of key attributes defined in the schema \
                 ({attributes})"
            )));
        }
        if partition.len() > 1 || sort.len() > 1 {
            check_equalities(&terms, partition, sort)?;
        }
        let mut take = |attribute: &KeyAttribute| match terms.iter().position(|(name, _)| **name == attribute.name) {
            Some(position) => Ok(terms.swap_remove(position).1.into_owned()),
            None => Err(Error::validation(format!("Query condition missed key schema element: {}", attribute.name))),
        };
        let (leading, last) = match sort.get(..given.saturating_sub(partition.len())).and_then(<[_]>::split_last) {
            Some((last, leading)) => (leading, Some(last)),
            None => (&[][..], None),
        };
        let mut equal = Vec::new();
        for attribute in partition.iter().chain(leading) {
            let Comparison::Equal(value) = take(attribute)? else {
                return Err(Error::validation("Query key condition not supported"));
            };
            equal.push(value);
        }
        Ok((equal, last.map(take).transpose()?))
    }
}

/// Checks that a key with several attributes in one half has `=` on all attributes but the last one with a condition.
fn check_equalities(terms: &[Term], partition: &[KeyAttribute], sort: &[KeyAttribute]) -> Result<(), Error> {
    let term = |attribute: &KeyAttribute| terms.iter().find(|(name, _)| **name == attribute.name);
    let require = |role: &str, attributes: &[KeyAttribute], reason: &str| {
        let others = attributes.iter().filter(|attribute| !matches!(term(attribute), Some((_, Comparison::Equal(_)))));
        let names: Vec<_> = others.map(|attribute| attribute.name.as_str()).collect();
        match names.is_empty() {
            true => Ok(()),
            false => Err(Error::validation(format!(
                "{role} key attributes {} must have equality conditions specified in the query{reason}",
                names.join(", ")
            ))),
        }
    };
    require("HASH", partition, "")?;
    let Some(last) = sort.iter().rposition(|attribute| term(attribute).is_some()) else { return Ok(()) };
    require("RANGE", &sort[..last], &format!(" because a condition is present on key attribute {}", sort[last].name))
}

impl Comparison<Arc<Value>> {
    fn into_owned(self) -> SortCondition {
        let own = Arc::unwrap_or_clone;
        match self {
            Self::Equal(value) => Comparison::Equal(own(value)),
            Self::Less(value) => Comparison::Less(own(value)),
            Self::LessOrEqual(value) => Comparison::LessOrEqual(own(value)),
            Self::Greater(value) => Comparison::Greater(own(value)),
            Self::GreaterOrEqual(value) => Comparison::GreaterOrEqual(own(value)),
            Self::Between(low, high) => Comparison::Between(own(low), own(high)),
            Self::BeginsWith(value) => Comparison::BeginsWith(own(value)),
        }
    }
}

/// Returns the key and its condition. The key may be on either side.
fn compare(comparator: Comparator, pair: &[Operand; 2]) -> Result<(&Operand, Comparison<Arc<Value>>), Error> {
    let [left, right] = pair;
    let is_reversed = matches!(left, Operand::Value(_));
    let comparison: fn(_) -> _ = match (comparator, is_reversed) {
        (Comparator::Equal, _) => Comparison::Equal,
        (Comparator::NotEqual, _) => return Err(invalid_operator("<>")),
        (Comparator::Less, false) | (Comparator::Greater, true) => Comparison::Less,
        (Comparator::Greater, false) | (Comparator::Less, true) => Comparison::Greater,
        (Comparator::LessOrEqual, false) | (Comparator::GreaterOrEqual, true) => Comparison::LessOrEqual,
        (Comparator::GreaterOrEqual, false) | (Comparator::LessOrEqual, true) => Comparison::GreaterOrEqual,
    };
    Ok(if is_reversed { (right, comparison(value(left)?)) } else { (left, comparison(value(right)?)) })
}

fn first_operand<'a>(operator: &str, operand: &'a Operand) -> Result<&'a Operand, Error> {
    if matches!(operand, Operand::Value(_)) {
        return Err(invalid_condition(&format!(
            "{operator} operator must have the key attribute as its first operand"
        )));
    }
    Ok(operand)
}

fn value(operand: &Operand) -> Result<Arc<Value>, Error> {
    match operand {
        Operand::Value(value) => Ok(Arc::clone(value)),
        Operand::Path(_) => Err(invalid_condition("Multiple attribute names used in one condition")),
        Operand::Size(_) => Err(invalid(NESTED_OPERATION)),
    }
}

fn invalid(reason: &str) -> Error {
    Error::validation(format!("Invalid KeyConditionExpression: {reason}"))
}

fn invalid_condition(reason: &str) -> Error {
    invalid(&format!("Invalid condition in KeyConditionExpression: {reason}"))
}

fn invalid_operator(operator: &str) -> Error {
    Error::validation(format!("Invalid operator used in KeyConditionExpression: {operator}"))
}
