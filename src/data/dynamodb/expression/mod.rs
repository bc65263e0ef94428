//! The expression language, and the legacy parameters that preceded it.
//!
//! [`Parameters::parse`] turns the parameters of a request into syntax trees, and makes every check that needs no
//! table. The trees contain no placeholders: a name or value is shared by all its uses. Evaluation is a pure function
//! of an item. Each operator takes time that is linear in the size of its operands, and the limits on operators and on
//! the depth of paths bound all recursion, including that of `Drop`.
//!
//! Errors have AWS's wording, and a request with several faults usually gets the error that AWS reports first.

mod condition;
mod key_condition;
mod legacy;
mod lexer;
mod parser;
mod path;
mod projection;
mod reserved_words;
mod substitutions;
#[cfg(test)]
mod tests;
mod update;

pub use self::condition::Condition;
pub(crate) use self::condition::WORK_BYTES_MAX;
pub use self::key_condition::{Comparison, KeyCondition, SortCondition};
pub use self::legacy::{AttributeUpdate, ConditionalOperator, Expected, LegacyCondition};
use self::parser::{Parsed, Parser};
pub use self::projection::Projection;
use self::substitutions::Substitutions;
pub use self::update::Update;
use crate::Error;
use crate::tables::TableDefinition;
use crate::value::{UniqueMap, Value};

/// Maximum number of operators and functions in an expression, as at AWS.
const OPERATORS_MAX: usize = 300;

/// The parameter `ExpressionAttributeNames`.
pub type Names = UniqueMap<String, String>;
/// The parameter `ExpressionAttributeValues`.
pub type Values = UniqueMap<String, Value>;

/// All expression and legacy parameters of one request. An operation fills in those that it has.
#[derive(Debug, Default)]
pub struct Parameters {
    /// `ExpressionAttributeNames`.
    pub names: Option<Names>,
    /// `ExpressionAttributeValues`.
    pub values: Option<Values>,
    /// The condition of a write.
    pub condition_expression: Option<String>,
    /// The filter of a query or a scan.
    pub filter_expression: Option<String>,
    /// The keys that a query reads.
    pub key_condition_expression: Option<String>,
    /// The paths that a read returns.
    pub projection_expression: Option<String>,
    /// The actions of an update.
    pub update_expression: Option<String>,
    /// The legacy form of `projection_expression`.
    pub attributes_to_get: Option<Vec<String>>,
    /// The legacy form of `update_expression`.
    pub attribute_updates: Option<UniqueMap<String, AttributeUpdate>>,
    /// The operator between the entries of `expected`, `query_filter` or `scan_filter`.
    pub conditional_operator: Option<ConditionalOperator>,
    /// The legacy form of `condition_expression`.
    pub expected: Option<UniqueMap<String, Expected>>,
    /// The legacy form of `key_condition_expression`.
    pub key_conditions: Option<UniqueMap<String, LegacyCondition>>,
    /// The legacy form of `filter_expression` in a query.
    pub query_filter: Option<UniqueMap<String, LegacyCondition>>,
    /// The legacy form of `filter_expression` in a scan.
    pub scan_filter: Option<UniqueMap<String, LegacyCondition>>,
}

/// The parsed [`Parameters`].
#[derive(Debug, Default)]
pub struct Expressions {
    /// The condition of a write, or the filter of a query or a scan.
    pub condition: Option<Condition>,
    /// The keys that a query reads.
    pub key_condition: Option<KeyCondition>,
    /// The paths that a read returns.
    pub projection: Option<Projection>,
    /// The actions of an update.
    pub update: Option<Update>,
}

impl Parameters {
    /// Parses everything, and makes every check that needs no table: syntax, limits, mixing, unused substitutions.
    pub fn parse(mut self) -> Result<Expressions, Error> {
        self.check_combination()?;
        let legacy = legacy::convert(&mut self)?;
        let mut substitutions = Substitutions::new(self.names, self.values)?;
        let shared = &mut substitutions;
        let update = parse("UpdateExpression", self.update_expression, shared, update::parse)?;
        let condition = parse("ConditionExpression", self.condition_expression, shared, condition::parse)?;
        let keys = parse("KeyConditionExpression", self.key_condition_expression, shared, condition::parse)?;
        let filter = parse("FilterExpression", self.filter_expression, shared, condition::parse)?;
        let projection = parse("ProjectionExpression", self.projection_expression, shared, projection::parse)?;
        substitutions.check_all_used()?;
        let condition =
            condition.or(filter).map(|predicate| Condition::new(predicate, "Filter Expression")).transpose()?;
        Ok(Expressions {
            condition: condition.or(legacy.condition),
            key_condition: keys.as_ref().map(KeyCondition::new).transpose()?.or(legacy.key_condition),
            projection: projection.or(legacy.projection),
            update: update.or(legacy.update),
        })
    }

    /// Refuses legacy parameters together with expressions, and substitutions without an expression to use them.
    fn check_combination(&self) -> Result<(), Error> {
        let expressions = present(&[
            ("ProjectionExpression", self.projection_expression.is_some()),
            ("UpdateExpression", self.update_expression.is_some()),
            ("ConditionExpression", self.condition_expression.is_some()),
            ("FilterExpression", self.filter_expression.is_some()),
            ("KeyConditionExpression", self.key_condition_expression.is_some()),
        ]);
        let legacy = present(&[
            ("AttributesToGet", self.attributes_to_get.is_some()),
            ("AttributeUpdates", self.attribute_updates.is_some()),
            ("Expected", self.expected.is_some()),
            ("QueryFilter", self.query_filter.is_some()),
            ("ScanFilter", self.scan_filter.is_some()),
            ("ConditionalOperator", self.conditional_operator.is_some()),
            // `KeyConditions` may accompany the expressions that AWS introduced before `KeyConditionExpression`.
            ("KeyConditions", self.key_conditions.is_some() && self.key_condition_expression.is_some()),
        ]);
        if !expressions.is_empty() && !legacy.is_empty() {
            return Err(Error::validation(format!(
                "Can not use both expression and non-expression parameters in the same request: Non-expression \
                 parameters: {{{}}} Expression parameters: {{{}}}",
                legacy.join(", "),
                expressions.join(", ")
            )));
        }
        if self.names.is_some() && expressions.is_empty() {
            return Err(Error::validation("ExpressionAttributeNames can only be specified when using expressions"));
        }
        if self.values.is_some() && matches!(expressions[..], [] | ["ProjectionExpression"]) {
            return Err(Error::validation("ExpressionAttributeValues can only be specified when using expressions"));
        }
        Ok(())
    }
}

/// Refuses a read with a path into a key attribute of the table or of an index, as AWS does.
pub(crate) fn check_key_paths(
    table: &TableDefinition,
    projection: Option<&Projection>,
    filter: Option<&Condition>,
) -> Result<(), Error> {
    let filtered = filter.into_iter().flat_map(Condition::paths).filter(|path| !path.steps.is_empty());
    let projected = projection.into_iter().flat_map(Projection::nested_attributes);
    let mut nested = projected.chain(filtered.map(|path| path.attribute.as_str()));
    let Some(name) = nested.find(|name| table.key_attributes().any(|key| key.name == *name)) else { return Ok(()) };
    let kind = if table.key_schema.contains(name) { "Key" } else { "IndexKey" };
    Err(Error::validation(format!(
        "Key attributes must be scalars; list random access '[]' and map lookup '.' are not allowed: {kind}: {name}"
    )))
}

/// Returns the names of the parameters that are present.
fn present(parameters: &[(&'static str, bool)]) -> Vec<&'static str> {
    parameters.iter().filter_map(|(name, is_present)| is_present.then_some(*name)).collect()
}

/// Parses the whole of `text`, if the request has this parameter.
fn parse<T>(
    parameter: &str,
    text: Option<String>,
    substitutions: &mut Substitutions,
    grammar: fn(&mut Parser<'_>) -> Parsed<T>,
) -> Result<Option<T>, Error> {
    let parse_text = |text: String| -> Parsed<T> {
        let mut parser = Parser::new(&text, substitutions)?;
        let tree = grammar(&mut parser)?;
        parser.finish()?;
        Ok(tree)
    };
    text.map(parse_text).transpose().map_err(|reason| Error::validation(format!("Invalid {parameter}: {reason}")))
}
