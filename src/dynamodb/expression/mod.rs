//! The expression language, and the legacy parameters that preceded it.
#![allow(missing_docs)]

use serde::Deserialize;

use crate::Error;
use crate::key::KeySchema;
use crate::value::{Item, UniqueMap, Value};

pub type Names = UniqueMap<String, String>;
pub type Values = UniqueMap<String, Value>;

/// All expression and legacy parameters of one request. An operation fills in those that it has.
#[derive(Debug, Default)]
pub struct Parameters {
    pub names: Option<Names>,
    pub values: Option<Values>,
    pub condition_expression: Option<String>,
    pub filter_expression: Option<String>,
    pub key_condition_expression: Option<String>,
    pub projection_expression: Option<String>,
    pub update_expression: Option<String>,
    pub attributes_to_get: Option<Vec<String>>,
    pub attribute_updates: Option<UniqueMap<String, AttributeUpdate>>,
    pub conditional_operator: Option<ConditionalOperator>,
    pub expected: Option<UniqueMap<String, Expected>>,
    pub key_conditions: Option<UniqueMap<String, LegacyCondition>>,
    pub query_filter: Option<UniqueMap<String, LegacyCondition>>,
    pub scan_filter: Option<UniqueMap<String, LegacyCondition>>,
}

#[derive(Debug, Deserialize)]
pub struct AttributeUpdate;
#[derive(Debug, Deserialize)]
pub struct ConditionalOperator;
#[derive(Debug, Deserialize)]
pub struct Expected;
#[derive(Debug, Deserialize)]
pub struct LegacyCondition;

impl Parameters {
    /// Parses everything, and makes every check that needs no table: syntax, limits, mixing, unused substitutions.
    pub fn parse(self) -> Result<Expressions, Error> {
        todo!()
    }
}

#[derive(Debug, Default)]
pub struct Expressions {
    /// The condition of a write, or the filter of a query or a scan.
    pub condition: Option<Condition>,
    pub key_condition: Option<KeyCondition>,
    pub projection: Option<Projection>,
    pub update: Option<Update>,
}

#[derive(Debug)]
pub struct Condition;
impl Condition {
    /// An absent item is an empty one.
    pub fn evaluate(&self, _item: &Item) -> Result<bool, Error> {
        todo!()
    }
    /// Refuses the filter of a query if it names a key attribute.
    pub fn check_query_filter(&self, _schema: &KeySchema) -> Result<(), Error> {
        todo!()
    }
}

#[derive(Debug)]
pub struct KeyCondition;
impl KeyCondition {
    /// Matches the condition to the key attributes. The operands' types and lengths are checked by `KeySchema::encode_*`.
    pub fn resolve(self, _schema: &KeySchema) -> Result<(Value, Option<SortCondition>), Error> {
        todo!()
    }
}

#[derive(Debug)]
pub enum SortCondition {
    Equal(Value),
    Less(Value),
    LessOrEqual(Value),
    Greater(Value),
    GreaterOrEqual(Value),
    Between(Value, Value),
    BeginsWith(Value),
}

#[derive(Debug)]
pub struct Projection;
impl Projection {
    pub fn apply(&self, _item: &Item) -> Item {
        todo!()
    }
}

#[derive(Debug)]
pub struct Update;
impl Update {
    /// Refuses an update of a key attribute.
    pub fn check_key(&self, _schema: &KeySchema) -> Result<(), Error> {
        todo!()
    }
    /// Returns the new item, within the limits of size and depth. For an absent item, `old` is its key.
    pub fn apply(&self, _old: &Item) -> Result<Item, Error> {
        todo!()
    }
    /// Returns the attributes for `UPDATED_OLD` and `UPDATED_NEW`.
    pub fn updated_old(&self, _old: &Item) -> Item {
        todo!()
    }
    pub fn updated_new(&self, _old: &Item, _new: &Item) -> Item {
        todo!()
    }
}
