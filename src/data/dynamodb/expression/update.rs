//! Updates.
//!
//! ```text
//! update  = (SET (path = value), .. | REMOVE path, .. | ADD (path :value), .. | DELETE (path :value), ..)+
//! value   = operand | operand + operand | operand - operand | ( value )
//! operand = path | :value | if_not_exists ( path, operand ) | list_append ( operand, operand ) | ( operand )
//! ```
//!
//! All actions read the old item, and every list index refers to the old list. So an update first computes the new
//! value of each path, and then writes all of them into a copy of the item. The paths do not overlap, so each new value
//! is a separate part of the result, and the first step can stop as soon as their sum exceeds the limit of an item.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::parser::{Check, Parsed, Parser};
use super::path::{Path, PathTree};
use crate::Error;
use crate::key::KeySchema;
use crate::value::{DEPTH_MAX, ITEM_BYTES_MAX, Image, Item, Value, item_size};

const CLAUSES: [&str; 4] = ["SET", "REMOVE", "ADD", "DELETE"];

/// The actions of an `UpdateItem` request. The default has none.
#[derive(Debug, Default)]
pub struct Update {
    actions: Vec<(Path, Action)>,
    /// The paths of `actions`.
    targets: PathTree,
}

/// The change to one path.
#[derive(Debug)]
pub(super) enum Action {
    Set(Operand),
    SetSum(Operand, Operand),
    SetDifference(Operand, Operand),
    Remove,
    Add(Arc<Value>),
    Delete(Arc<Value>),
    /// The legacy `ADD`, which also appends to a list.
    LegacyAdd(Arc<Value>),
    /// The legacy `DELETE` of members of a set.
    LegacyDelete(Arc<Value>),
}

/// A source of a value in a `SET` action.
#[derive(Debug)]
pub(super) enum Operand {
    Path(Path),
    Value(Arc<Value>),
    IfNotExists(Path, Box<Operand>),
    ListAppend(Box<[Operand; 2]>),
}

/// The value of an [`Operand`], before anything is copied.
enum Source<'a> {
    Value(&'a Value),
    /// The lists to concatenate.
    Lists(Vec<&'a [Value]>),
}

/// The bytes that the new values of an update may still take.
struct SizeBudget(usize);

impl Update {
    /// Creates an update, or describes two paths that overlap.
    pub(super) fn new(actions: Vec<(Path, Action)>) -> Result<Self, String> {
        let targets = PathTree::new(&actions.iter().map(|(path, _)| path).collect::<Vec<_>>())?;
        Ok(Self { actions, targets })
    }

    /// Refuses an update of a key attribute.
    pub fn check_key(&self, schema: &KeySchema) -> Result<(), Error> {
        match self.actions.iter().find(|(path, _)| schema.contains(&path.attribute)) {
            Some((path, _)) => Err(Error::invalid_parameter(format_args!(
                "Cannot update attribute {}. This attribute is part of the key",
                path.attribute
            ))),
            None => Ok(()),
        }
    }

    /// Returns whether the update creates an absent item. It does unless it has actions and all of them remove
    /// attributes or members of sets.
    #[must_use]
    pub fn creates_item(&self) -> bool {
        let takes_away =
            |action: &Action| matches!(action, Action::Remove | Action::Delete(_) | Action::LegacyDelete(_));
        self.actions.is_empty() || !self.actions.iter().all(|(_, action)| takes_away(action))
    }

    /// Returns whether the update changes the top-level attribute `name`, or a part of it.
    pub(crate) fn has_target_in(&self, name: &str) -> bool {
        self.actions.iter().any(|(path, _)| *path.attribute == *name)
    }

    /// Returns the new item, within the limits of size and depth. For an absent item, `old` is its key.
    pub fn apply(&self, old: &Item) -> Result<Item, Error> {
        let mut budget = SizeBudget(ITEM_BYTES_MAX);
        let mut values = Vec::with_capacity(self.actions.len());
        for (path, action) in &self.actions {
            let value = action.evaluate(path, old, &mut budget)?;
            if value.as_ref().is_some_and(|value| path.steps.len() + value.depth() > DEPTH_MAX) {
                return Err(Error::validation("Nesting Levels have exceeded supported limits"));
            }
            values.push(value);
        }
        let mut new = old.clone();
        write_map(&self.targets, &mut new, &mut values)?;
        SizeBudget(ITEM_BYTES_MAX).charge(item_size(&new))?;
        Ok(new)
    }

    /// Like [`Self::apply`], but decodes only the attributes that the update names, and copies the bytes of the others.
    pub fn apply_to(&self, image: &Image) -> Result<Image, Error> {
        let old = self.named_attributes(image);
        let new = image.splice(&old, &self.apply(&old)?);
        SizeBudget(ITEM_BYTES_MAX).charge(new.size())?;
        Ok(new)
    }

    /// Decodes the top-level attributes that the update reads or writes.
    pub(crate) fn named_attributes(&self, image: &Image) -> Item {
        let mut names = BTreeSet::new();
        for (path, action) in &self.actions {
            names.insert(path.attribute.as_str());
            match action {
                Action::Set(operand) => operand.add_attributes(&mut names),
                Action::SetSum(left, right) | Action::SetDifference(left, right) => {
                    left.add_attributes(&mut names);
                    right.add_attributes(&mut names);
                }
                Action::Remove
                | Action::Add(_)
                | Action::Delete(_)
                | Action::LegacyAdd(_)
                | Action::LegacyDelete(_) => {}
            }
        }
        image.select(|name| names.contains(name))
    }

    /// Returns the values at the updated paths: `UPDATED_OLD` for the old item, and `UPDATED_NEW` for the new one.
    ///
    /// As at AWS, an index is taken literally in the new item too. An element that was set beyond the end of a list is
    /// left out, and an element that moved into the place of a removed one is included.
    #[must_use]
    pub fn updated(&self, item: &Item) -> Item {
        self.targets.project(item)
    }
}

impl Action {
    /// Returns the new value at `path`, or `None` if there is to be none.
    fn evaluate(&self, path: &Path, old: &Item, budget: &mut SizeBudget) -> Result<Option<Value>, Error> {
        let mismatch = || match self {
            Self::LegacyAdd(_) | Self::LegacyDelete(_) => Error::validation("Type mismatch for attribute to update"),
            _ => incorrect_type(),
        };
        let number = |operand: &Operand| match operand.evaluate(old)? {
            Source::Value(Value::Number(number)) => Ok(*number),
            _ => Err(incorrect_type()),
        };
        let value = match self {
            Self::Set(operand) => return budget.copy(operand.evaluate(old)?).map(Some),
            Self::SetSum(left, right) => Value::Number(number(left)?.checked_add(number(right)?)?),
            Self::SetDifference(left, right) => Value::Number(number(left)?.checked_sub(number(right)?)?),
            Self::Remove => return Ok(None),
            Self::Add(added) | Self::LegacyAdd(added) => match (path.get(old), &**added) {
                (None, added) => return budget.copy(Source::Value(added)).map(Some),
                (Some(Value::List(old)), Value::List(new)) => {
                    return budget.copy(Source::Lists(vec![old, new])).map(Some);
                }
                (Some(Value::Number(old)), Value::Number(new)) => Value::Number(old.checked_add(*new)?),
                (Some(Value::StringSet(old)), Value::StringSet(new)) => Value::StringSet(old | new),
                (Some(Value::NumberSet(old)), Value::NumberSet(new)) => Value::NumberSet(old | new),
                (Some(Value::BinarySet(old)), Value::BinarySet(new)) => Value::BinarySet(old | new),
                _ => return Err(mismatch()),
            },
            Self::Delete(members) | Self::LegacyDelete(members) => {
                let rest = match (path.get(old), &**members) {
                    (None, _) => None,
                    (Some(Value::StringSet(old)), Value::StringSet(gone)) => subtract(old, gone).map(Value::StringSet),
                    (Some(Value::NumberSet(old)), Value::NumberSet(gone)) => subtract(old, gone).map(Value::NumberSet),
                    (Some(Value::BinarySet(old)), Value::BinarySet(gone)) => subtract(old, gone).map(Value::BinarySet),
                    _ => return Err(mismatch()),
                };
                return Ok(rest);
            }
        };
        budget.charge(value.size())?;
        Ok(Some(value))
    }
}

/// Returns the difference of two sets, unless it is empty.
fn subtract<T: Ord + Clone>(set: &BTreeSet<T>, members: &BTreeSet<T>) -> Option<BTreeSet<T>> {
    Some(set - members).filter(|rest| !rest.is_empty())
}

impl Operand {
    fn evaluate<'a>(&'a self, old: &'a Item) -> Result<Source<'a>, Error> {
        match self {
            Self::Path(path) => path.get(old).map(Source::Value).ok_or_else(|| {
                Error::validation("The provided expression refers to an attribute that does not exist in the item")
            }),
            Self::Value(value) => Ok(Source::Value(value)),
            Self::IfNotExists(path, default) => match path.get(old) {
                Some(value) => Ok(Source::Value(value)),
                None => default.evaluate(old),
            },
            Self::ListAppend(pair) => {
                let mut lists = Vec::new();
                for operand in &**pair {
                    match operand.evaluate(old)? {
                        Source::Value(Value::List(list)) => lists.push(&list[..]),
                        Source::Lists(nested) => lists.extend(nested),
                        Source::Value(_) => return Err(incorrect_type()),
                    }
                }
                Ok(Source::Lists(lists))
            }
        }
    }

    /// Adds the top-level attributes that the operand reads.
    fn add_attributes<'a>(&'a self, names: &mut BTreeSet<&'a str>) {
        if let Self::Path(path) | Self::IfNotExists(path, _) = self {
            names.insert(&path.attribute);
        }
        match self {
            Self::IfNotExists(_, default) => default.add_attributes(names),
            Self::ListAppend(pair) => pair.iter().for_each(|operand| operand.add_attributes(names)),
            Self::Path(_) | Self::Value(_) => {}
        }
    }

    /// Returns the type, unless it depends on the item.
    fn type_name(&self) -> Option<&'static str> {
        match self {
            Self::Path(_) | Self::IfNotExists(..) => None,
            Self::Value(value) => Some(value.type_name()),
            Self::ListAppend(_) => Some("L"),
        }
    }
}

impl SizeBudget {
    fn charge(&mut self, bytes: usize) -> Result<(), Error> {
        let exceeded = || Error::validation("Item size to update has exceeded the maximum allowed size");
        self.0 = self.0.checked_sub(bytes).ok_or_else(exceeded)?;
        Ok(())
    }

    /// Charges for a value, and only then copies it.
    fn copy(&mut self, source: Source<'_>) -> Result<Value, Error> {
        match source {
            Source::Value(value) => self.charge(value.size()).map(|()| value.clone()),
            Source::Lists(lists) => {
                // An element takes one byte more than its value.
                lists.iter().copied().flatten().try_for_each(|element| self.charge(element.size() + 1))?;
                Ok(Value::List(lists.concat()))
            }
        }
    }
}

/// Moves `values`, which are in the order of the actions, to their paths.
fn write_map(targets: &PathTree, map: &mut Item, values: &mut [Option<Value>]) -> Result<(), Error> {
    for (name, child) in &targets.names {
        if !child.is_leaf() {
            write_nested(child, map.get_mut(name.as_str()).ok_or_else(invalid_path)?, values)?;
        } else if let Some(value) = values[child.position].take() {
            map.insert(name.to_string(), value);
        } else {
            map.remove(name.as_str());
        }
    }
    Ok(())
}

fn write_list(targets: &PathTree, list: &mut Vec<Value>, values: &mut [Option<Value>]) -> Result<(), Error> {
    let mut removed = Vec::new();
    let mut appended = Vec::new();
    for (index, child) in &targets.indexes {
        if !child.is_leaf() {
            write_nested(child, list.get_mut(*index).ok_or_else(invalid_path)?, values)?;
            continue;
        }
        match (list.get_mut(*index), values[child.position].take()) {
            (Some(element), Some(value)) => *element = value,
            (Some(_), None) => removed.push(*index),
            (None, value) => appended.extend(value),
        }
    }
    let mut indexes = 0..list.len();
    list.retain(|_| indexes.next().is_some_and(|index| removed.binary_search(&index).is_err()));
    list.append(&mut appended);
    Ok(())
}

fn write_nested(targets: &PathTree, parent: &mut Value, values: &mut [Option<Value>]) -> Result<(), Error> {
    match parent {
        Value::Map(map) if targets.indexes.is_empty() => write_map(targets, map, values),
        Value::List(list) if targets.names.is_empty() => write_list(targets, list, values),
        _ => Err(invalid_path()),
    }
}

fn invalid_path() -> Error {
    Error::validation("The document path provided in the update expression is invalid for update")
}

fn incorrect_type() -> Error {
    Error::validation("An operand in the update expression has an incorrect data type")
}

pub(super) fn parse(parser: &mut Parser<'_>) -> Parsed<Update> {
    let mut actions = Vec::new();
    let mut clauses = Vec::new();
    while clauses.is_empty() || !parser.is_at_end() {
        let clause = CLAUSES.into_iter().find(|clause| parser.accept(clause)).ok_or_else(|| parser.syntax_error())?;
        if clauses.contains(&clause) {
            let reason = format!("The \"{clause}\" section can only be used once in an update expression;");
            parser.reject(Check::Clause, reason);
        }
        clauses.push(clause);
        actions.push(parse_action(parser, clause)?);
        while parser.accept(",") {
            actions.push(parse_action(parser, clause)?);
        }
    }
    Ok(Update::new(actions).unwrap_or_else(|clash| {
        parser.reject(Check::Overlap, clash);
        Update::default()
    }))
}

fn parse_action(parser: &mut Parser<'_>, clause: &str) -> Parsed<(Path, Action)> {
    let path = parser.path()?;
    let action = match clause {
        "SET" => {
            parser.expect("=")?;
            parse_value(parser)?
        }
        "REMOVE" => Action::Remove,
        _ => {
            let value = parser.value().ok_or_else(|| parser.syntax_error())?;
            check_add_or_delete(parser, clause, &value);
            if clause == "ADD" { Action::Add(value) } else { Action::Delete(value) }
        }
    };
    Ok((path, action))
}

fn check_add_or_delete(parser: &mut Parser<'_>, clause: &str, value: &Value) {
    let type_name = match value {
        Value::StringSet(_) | Value::NumberSet(_) | Value::BinarySet(_) => return,
        Value::Number(_) if clause == "ADD" => return,
        Value::Number(_) => "NUMBER",
        Value::String(_) => "STRING",
        Value::Binary(_) => "Binary",
        Value::List(_) => "LIST",
        Value::Map(_) => "MAP",
        Value::Bool(_) | Value::Null => value.type_name(),
    };
    let reason = format!(
        "Incorrect operand type for operator or function; operator: {clause}, operand type: {type_name}, typeSet: \
         ALLOWED_FOR_ADD_OPERAND"
    );
    parser.reject(Check::Operand, reason);
}

fn parse_value(parser: &mut Parser<'_>) -> Parsed<Action> {
    if parser.is_at("(") && !parser.is_left_operand_of(&["+", "-"]) {
        return parser.group(parse_value);
    }
    let left = parse_operand(parser)?;
    for (symbol, action) in [("+", Action::SetSum as fn(_, _) -> _), ("-", Action::SetDifference)] {
        if parser.accept_operator(symbol)? {
            let right = parse_operand(parser)?;
            parser.check_type(symbol, left.type_name(), &["N"]);
            parser.check_type(symbol, right.type_name(), &["N"]);
            return Ok(action(left, right));
        }
    }
    Ok(Action::Set(left))
}

fn parse_operand(parser: &mut Parser<'_>) -> Parsed<Operand> {
    if parser.is_at("(") {
        parser.group(parse_operand)
    } else if parser.is_at_function() {
        let name = parser.function_name()?;
        parser.operands(parse_operand).map(|operands| function(parser, name, operands))
    } else if let Some(value) = parser.value() {
        Ok(Operand::Value(value))
    } else {
        parser.path().map(Operand::Path)
    }
}

fn function(parser: &mut Parser<'_>, name: &str, operands: Vec<Operand>) -> Operand {
    match (name, <[Operand; 2]>::try_from(operands)) {
        ("if_not_exists", Ok([Operand::Path(path), Operand::Path(default)])) if path == default => {
            parser.reject_repeated_operand(name, &path);
        }
        ("if_not_exists", Ok([Operand::Path(path), default])) => return Operand::IfNotExists(path, Box::new(default)),
        ("if_not_exists", Ok(_)) => parser.reject_non_path(name),
        ("list_append", Ok(pair)) if pair.iter().any(|operand| matches!(operand, Operand::ListAppend(_))) => {
            parser.reject_function(name, "to be used this way in an expression");
        }
        ("list_append", Ok(pair)) => {
            for operand in &pair {
                parser.check_type(name, operand.type_name(), &["L"]);
            }
            return Operand::ListAppend(Box::new(pair));
        }
        ("if_not_exists" | "list_append", Err(operands)) => parser.reject_operand_count(name, operands.len()),
        _ => parser.reject_function(name, "in an update expression"),
    }
    Operand::Value(Arc::new(Value::Null))
}
