//! Conditions and filters.
//!
//! ```text
//! condition   = conjunction (OR conjunction)*
//! conjunction = factor (AND factor)*
//! factor      = NOT factor | ( condition ) | function ( operand, .. ) | comparison
//! comparison  = operand (comparator operand | BETWEEN operand AND operand | IN ( operand, .. ))
//! operand     = path | :value | size ( operand ) | ( operand )
//! ```
//!
//! The type of a `:value` is checked during parsing. An attribute that is missing or has an unsuitable type is never an
//! error: it makes a function or a comparison false, except for `<>`.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use quorate_protocol::types::excerpt;

use super::parser::{Check, Parsed, Parser, UPDATE_FUNCTIONS};
use super::path::Path;
use crate::Error;
use crate::value::{Image, Item, Number, Value};

/// Maximum number of operands on the right of `IN`, as at AWS.
const IN_OPERANDS_MAX: usize = 100;
/// The [work](Condition::work) at which a page pauses. A condition that needs more for an empty item is refused.
pub(crate) const WORK_BYTES_MAX: usize = 32 << 20;
/// The types that have an order.
pub(super) const ORDERED_TYPES: &[&str] = &["S", "N", "B"];
const ALL_TYPES: [&str; 10] = ["B", "NULL", "SS", "BOOL", "L", "BS", "N", "NS", "S", "M"];
/// The tokens that can follow the first operand of a comparison.
const COMPARISON_OPERATORS: &[&str] = &["=", "<>", "<", "<=", ">", ">=", "BETWEEN", "IN"];

/// The condition of a write, or the filter of a query or a scan.
#[derive(Debug)]
pub struct Condition {
    predicate: Predicate,
    /// The name of the parameter in the error of [`Self::check_query_filter`].
    filter_name: &'static str,
    cost: Cost,
}

/// The work of one evaluation. It leaves out comparisons with an attribute, which stop at the end of the shorter
/// operand.
#[derive(Debug, Default)]
struct Cost {
    /// The size of the `:value`s that are searched or compared, whatever the item contains.
    constant_bytes: usize,
    /// The number of functions that may read the whole item.
    passes: usize,
}

/// A node of the syntax tree that is true or false.
#[derive(Debug)]
pub(super) enum Predicate {
    And(Vec<Predicate>),
    Or(Vec<Predicate>),
    Not(Box<Predicate>),
    Compare(Comparator, Box<[Operand; 2]>),
    /// The subject, the lower bound and the upper bound.
    Between(Box<[Operand; 3]>),
    In(Box<Operand>, Vec<Operand>),
    Exists(Path),
    NotExists(Path),
    HasType(Box<[Operand; 2]>),
    BeginsWith(Box<[Operand; 2]>),
    Contains(Box<[Operand; 2]>),
}

/// An operator that compares two operands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Comparator {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

/// A node of the syntax tree that may have a value.
#[derive(Debug)]
pub(super) enum Operand {
    Path(Path),
    Value(Arc<Value>),
    Size(Box<Operand>),
}

impl Condition {
    pub(super) fn new(predicate: Predicate, filter_name: &'static str) -> Result<Self, Error> {
        let mut cost = Cost::default();
        predicate.add_cost(&mut cost);
        if cost.constant_bytes > WORK_BYTES_MAX {
            let limit = WORK_BYTES_MAX >> 20;
            return Err(Error::not_supported(&format!("A condition that searches more than {limit} MB of values")));
        }
        Ok(Self { predicate, filter_name, cost })
    }

    /// Returns whether the condition holds. An absent item is an empty one.
    #[must_use]
    pub fn holds(&self, item: &Item) -> bool {
        self.predicate.holds(item)
    }

    /// Like [`Self::holds`], but decodes only the attributes that the condition names.
    #[must_use]
    pub fn holds_for(&self, image: &Image) -> bool {
        let names = BTreeSet::from_iter(self.attributes());
        self.holds(&image.select(|name| names.contains(name)))
    }

    /// Returns the bytes that the condition may search for an item of this size.
    ///
    /// That can be far more than the item has. `contains(:large, a)` reads all of `:large`, however small the item is,
    /// and a condition can repeat `contains(a, :v)` 150 times.
    #[must_use]
    pub const fn work(&self, item_bytes: usize) -> usize {
        self.cost.constant_bytes + self.cost.passes * item_bytes
    }

    /// Returns the top-level attribute of each path, in order.
    pub(crate) fn attributes(&self) -> Vec<&str> {
        self.paths().into_iter().map(|path| path.attribute.as_str()).collect()
    }

    pub(super) fn paths(&self) -> Vec<&Path> {
        let mut paths = Vec::new();
        self.predicate.add_paths(&mut paths);
        paths
    }

    /// Refuses the filter of a query if it names a key attribute.
    pub fn check_query_filter(&self, is_key: &dyn Fn(&str) -> bool) -> Result<(), Error> {
        match self.attributes().into_iter().find(|name| is_key(name)) {
            Some(name) => Err(Error::validation(format!(
                "{} can only contain non-primary key attributes: Primary key attribute: {name}",
                self.filter_name
            ))),
            None => Ok(()),
        }
    }
}

impl Predicate {
    fn holds(&self, item: &Item) -> bool {
        let test = |[left, right]: &[Operand; 2], function: fn(&Value, &Value) -> bool| {
            left.evaluate(item).zip(right.evaluate(item)).is_some_and(|(left, right)| function(&left, &right))
        };
        match self {
            Self::And(terms) => terms.iter().all(|term| term.holds(item)),
            Self::Or(terms) => terms.iter().any(|term| term.holds(item)),
            Self::Not(term) => !term.holds(item),
            Self::Compare(comparator, operands) => comparator.holds(&operands[0], &operands[1], item),
            Self::Between(operands) => {
                let [subject, low, high] = &**operands;
                Comparator::LessOrEqual.holds(low, subject, item) && Comparator::LessOrEqual.holds(subject, high, item)
            }
            Self::In(subject, candidates) => subject.evaluate(item).is_some_and(|subject| {
                candidates.iter().any(|candidate| candidate.evaluate(item).is_some_and(|value| value == subject))
            }),
            Self::Exists(path) => path.get(item).is_some(),
            Self::NotExists(path) => path.get(item).is_none(),
            Self::HasType(operands) => test(operands, has_type),
            Self::BeginsWith(operands) => test(operands, begins_with),
            Self::Contains(operands) => test(operands, contains),
        }
    }

    fn add_cost(&self, cost: &mut Cost) {
        let (first, others) = match self {
            Self::And(terms) | Self::Or(terms) => return terms.iter().for_each(|term| term.add_cost(cost)),
            Self::Not(term) => return term.add_cost(cost),
            Self::Compare(_, pair) | Self::BeginsWith(pair) | Self::Contains(pair) | Self::HasType(pair) => {
                (&pair[0], &pair[1..])
            }
            Self::Between(operands) => (&operands[0], &operands[1..]),
            Self::In(subject, candidates) => (&**subject, &candidates[..]),
            Self::Exists(_) | Self::NotExists(_) => return,
        };
        cost.passes += others.iter().chain([first]).filter(|operand| matches!(operand, Operand::Size(_))).count();
        match first {
            // Measuring a value takes time too, so stop measuring once the limit is exceeded.
            Operand::Value(value) if cost.constant_bytes <= WORK_BYTES_MAX => {
                cost.constant_bytes += others.len() * value.size();
            }
            _ => cost.passes += usize::from(matches!(self, Self::Contains(_))),
        }
    }

    /// Appends the paths that the predicate reads.
    fn add_paths<'a>(&'a self, paths: &mut Vec<&'a Path>) {
        let operands: &[Operand] = match self {
            Self::And(terms) | Self::Or(terms) => return terms.iter().for_each(|term| term.add_paths(paths)),
            Self::Not(term) => return term.add_paths(paths),
            Self::Exists(path) | Self::NotExists(path) => return paths.push(path),
            Self::Compare(_, pair) | Self::HasType(pair) | Self::BeginsWith(pair) | Self::Contains(pair) => &pair[..],
            Self::Between(operands) => &operands[..],
            Self::In(subject, others) => {
                paths.extend(subject.path());
                others
            }
        };
        paths.extend(operands.iter().filter_map(Operand::path));
    }
}

impl Comparator {
    const SYMBOLS: [(&str, Self); 6] = [
        ("=", Self::Equal),
        ("<>", Self::NotEqual),
        ("<", Self::Less),
        ("<=", Self::LessOrEqual),
        (">", Self::Greater),
        (">=", Self::GreaterOrEqual),
    ];

    fn holds(self, left: &Operand, right: &Operand, item: &Item) -> bool {
        let Some((left, right)) = left.evaluate(item).zip(right.evaluate(item)) else { return self == Self::NotEqual };
        match self {
            Self::Equal => left == right,
            Self::NotEqual => left != right,
            Self::Less => left.compare(&right).is_some_and(Ordering::is_lt),
            Self::LessOrEqual => left.compare(&right).is_some_and(Ordering::is_le),
            Self::Greater => left.compare(&right).is_some_and(Ordering::is_gt),
            Self::GreaterOrEqual => left.compare(&right).is_some_and(Ordering::is_ge),
        }
    }
}

impl Operand {
    fn evaluate<'a>(&'a self, item: &'a Item) -> Option<Cow<'a, Value>> {
        match self {
            Self::Path(path) => path.get(item).map(Cow::Borrowed),
            Self::Value(value) => Some(Cow::Borrowed(value)),
            Self::Size(operand) => size(&*operand.evaluate(item)?).map(Cow::Owned),
        }
    }

    /// Returns the path that the operand reads.
    fn path(&self) -> Option<&Path> {
        match self {
            Self::Path(path) => Some(path),
            Self::Value(_) => None,
            Self::Size(operand) => operand.path(),
        }
    }

    /// Returns the type, unless it depends on the item.
    fn type_name(&self) -> Option<&'static str> {
        match self {
            Self::Path(_) => None,
            Self::Value(value) => Some(value.type_name()),
            Self::Size(_) => Some("N"),
        }
    }

    /// Returns whether both operands are written alike.
    fn is_same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Path(left), Self::Path(right)) => left == right,
            (Self::Value(left), Self::Value(right)) => Arc::ptr_eq(left, right),
            (Self::Size(left), Self::Size(right)) => left.is_same(right),
            _ => false,
        }
    }
}

fn size(value: &Value) -> Option<Value> {
    let size = match value {
        // AWS counts UTF-16 code units, not characters or bytes.
        Value::String(string) => string.encode_utf16().count(),
        Value::Binary(bytes) => bytes.len(),
        Value::List(list) => list.len(),
        Value::Map(map) => map.len(),
        Value::StringSet(set) => set.len(),
        Value::NumberSet(set) => set.len(),
        Value::BinarySet(set) => set.len(),
        Value::Number(_) | Value::Bool(_) | Value::Null => return None,
    };
    Some(Value::Number(Number::from(u64::try_from(size).ok()?)))
}

fn has_type(value: &Value, type_name: &Value) -> bool {
    matches!(type_name, Value::String(name) if name == value.type_name())
}

fn begins_with(value: &Value, prefix: &Value) -> bool {
    match (value, prefix) {
        (Value::String(string), Value::String(prefix)) => string.starts_with(prefix),
        (Value::Binary(bytes), Value::Binary(prefix)) => bytes.starts_with(prefix),
        _ => false,
    }
}

fn contains(whole: &Value, part: &Value) -> bool {
    match (whole, part) {
        (Value::String(whole), Value::String(part)) => whole.contains(part),
        (Value::Binary(whole), Value::Binary(part)) => {
            part.len() <= whole.len() && latin1(whole).contains(&latin1(part))
        }
        (Value::StringSet(set), Value::String(member)) => set.contains(member),
        (Value::NumberSet(set), Value::Number(member)) => set.contains(member),
        (Value::BinarySet(set), Value::Binary(member)) => set.contains(member),
        (Value::List(list), element) => list.contains(element),
        _ => false,
    }
}

/// Maps each byte to a character, because the standard library has a linear-time search only for strings.
fn latin1(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

pub(super) fn parse(parser: &mut Parser<'_>) -> Parsed<Predicate> {
    let mut alternatives = Vec::new();
    while alternatives.is_empty() || parser.accept_operator("OR")? {
        let mut factors = Vec::new();
        while factors.is_empty() || parser.accept_operator("AND")? {
            factors.push(parse_factor(parser)?);
        }
        alternatives.push(join(factors, Predicate::And));
    }
    Ok(join(alternatives, Predicate::Or))
}

fn join(terms: Vec<Predicate>, operator: fn(Vec<Predicate>) -> Predicate) -> Predicate {
    <[Predicate; 1]>::try_from(terms).map_or_else(operator, |[term]| term)
}

fn parse_factor(parser: &mut Parser<'_>) -> Parsed<Predicate> {
    if parser.accept_operator("NOT")? {
        Ok(Predicate::Not(Box::new(parse_factor(parser)?)))
    } else if parser.is_at("(") && !parser.is_left_operand_of(COMPARISON_OPERATORS) {
        parser.group(parse)
    } else if parser.is_at_function() && !parser.is_left_operand_of(COMPARISON_OPERATORS) {
        parse_function(parser)
    } else {
        parse_comparison(parser)
    }
}

fn parse_function(parser: &mut Parser<'_>) -> Parsed<Predicate> {
    let name = parser.function_name()?;
    let mut operands = parser.operands(parse_operand)?;
    let count = operands.len();
    match name {
        "attribute_exists" | "attribute_not_exists" => match operands.pop() {
            _ if count != 1 => parser.reject_operand_count(name, count),
            Some(Operand::Path(path)) if name == "attribute_exists" => return Ok(Predicate::Exists(path)),
            Some(Operand::Path(path)) => return Ok(Predicate::NotExists(path)),
            _ => parser.reject_non_path(name),
        },
        "attribute_type" | "begins_with" | "contains" => match <Box<[Operand; 2]>>::try_from(operands) {
            Ok(pair) => return Ok(binary_function(parser, name, pair)),
            Err(_) => parser.reject_operand_count(name, count),
        },
        _ => reject_function(parser, name),
    }
    Ok(Predicate::And(Vec::new()))
}

fn binary_function(parser: &mut Parser<'_>, name: &str, pair: Box<[Operand; 2]>) -> Predicate {
    check_distinct(parser, name, &pair[0], &pair[1..]);
    match name {
        "attribute_type" => {
            parser.check_type(name, pair[1].type_name().or(Some("{NS,SS,L,BS,N,M,B,BOOL,NULL,S}")), &["S"]);
            if let Operand::Value(value) = &pair[1]
                && let Value::String(given) = &**value
                && !ALL_TYPES.contains(&given.as_str())
            {
                let valid = ALL_TYPES.join(",");
                let reason =
                    format!("Invalid attribute type name found; type: {}, valid types: {{{valid}}}", excerpt(given));
                parser.reject(Check::Operand, reason);
            }
            Predicate::HasType(pair)
        }
        "begins_with" => {
            check_types(parser, name, &pair[..], &["S", "B"]);
            Predicate::BeginsWith(pair)
        }
        _ => Predicate::Contains(pair),
    }
}

fn parse_comparison(parser: &mut Parser<'_>) -> Parsed<Predicate> {
    let subject = parse_operand(parser)?;
    for (symbol, comparator) in Comparator::SYMBOLS {
        if parser.accept_operator(symbol)? {
            let pair = [subject, parse_operand(parser)?];
            check_distinct(parser, symbol, &pair[0], &pair[1..]);
            if !matches!(comparator, Comparator::Equal | Comparator::NotEqual) {
                check_types(parser, symbol, &pair, ORDERED_TYPES);
            }
            return Ok(Predicate::Compare(comparator, Box::new(pair)));
        }
    }
    if parser.accept_operator("BETWEEN")? {
        let low = parse_operand(parser)?;
        parser.expect("AND")?;
        let operands = [subject, low, parse_operand(parser)?];
        check_distinct(parser, "BETWEEN", &operands[0], &operands[1..]);
        check_types(parser, "BETWEEN", &operands, ORDERED_TYPES);
        if let [_, Operand::Value(low), Operand::Value(high)] = &operands {
            check_bounds(parser, low, high);
        }
        return Ok(Predicate::Between(Box::new(operands)));
    }
    if !parser.accept_operator("IN")? {
        return Err(parser.syntax_error());
    }
    let operands = parser.operands(parse_operand)?;
    if operands.len() > IN_OPERANDS_MAX {
        let count = operands.len();
        return Err(format!("The IN operator is provided with too many operands; number of operands: {count}"));
    }
    check_distinct(parser, "IN", &subject, &operands);
    // A repeated operand would compare the same two large values again.
    let mut candidates: Vec<Operand> = Vec::new();
    for operand in operands {
        if !candidates.iter().any(|candidate| candidate.is_same(&operand)) {
            candidates.push(operand);
        }
    }
    Ok(Predicate::In(Box::new(subject), candidates))
}

fn parse_operand(parser: &mut Parser<'_>) -> Parsed<Operand> {
    if parser.is_at("(") {
        parser.group(parse_operand)
    } else if parser.is_at_function() {
        let name = parser.function_name()?;
        parser.operands(parse_operand).map(|operands| function_operand(parser, name, operands))
    } else if let Some(value) = parser.value() {
        Ok(Operand::Value(value))
    } else {
        parser.path().map(Operand::Path)
    }
}

fn function_operand(parser: &mut Parser<'_>, name: &str, operands: Vec<Operand>) -> Operand {
    match <[Operand; 1]>::try_from(operands) {
        _ if name != "size" => reject_function(parser, name),
        Ok([operand]) => {
            parser.check_type(name, operand.type_name(), &["S", "B", "L", "M", "SS", "NS", "BS"]);
            // The size of a long string is computed once, not for every item of a scan.
            if let Operand::Value(value) = &operand
                && let Some(size) = size(value)
            {
                return Operand::Value(Arc::new(size));
            }
            return Operand::Size(Box::new(operand));
        }
        Err(operands) => parser.reject_operand_count(name, operands.len()),
    }
    Operand::Value(Arc::new(Value::Null))
}

fn reject_function(parser: &mut Parser<'_>, name: &str) {
    let is_for_updates = UPDATE_FUNCTIONS.contains(&name);
    let place = if is_for_updates { "in a condition expression" } else { "to be used this way in an expression" };
    parser.reject_function(name, place);
}

fn check_types(parser: &mut Parser<'_>, operator: &str, operands: &[Operand], allowed: &[&str]) {
    for operand in operands {
        parser.check_type(operator, operand.type_name(), allowed);
    }
}

fn check_distinct(parser: &mut Parser<'_>, operator: &str, first: &Operand, others: &[Operand]) {
    if let Operand::Path(path) = first
        && others.iter().any(|other| other.is_same(first))
    {
        parser.reject_repeated_operand(operator, path);
    }
}

fn check_bounds(parser: &mut Parser<'_>, low: &Value, high: &Value) {
    let requirement = match low.compare(high) {
        Some(Ordering::Less | Ordering::Equal) => return,
        Some(Ordering::Greater) => "upper bound to be greater than or equal to lower bound",
        None => "same data type for lower and upper bounds",
    };
    let reason = format!(
        "The BETWEEN operator requires {requirement}; lower bound operand: {}, upper bound operand: {}",
        describe_bound(low),
        describe_bound(high)
    );
    parser.reject(Check::Operand, reason);
}

fn describe_bound(value: &Value) -> String {
    let text = match value {
        Value::String(string) => excerpt(string),
        Value::Number(number) => number.to_string(),
        Value::Binary(bytes) => BASE64_STANDARD.encode(bytes.get(..255).unwrap_or(bytes)),
        _ => String::new(),
    };
    format!("AttributeValue: {{{}:{text}}}", value.type_name())
}
