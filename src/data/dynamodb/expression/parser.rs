//! The parts of the recursive-descent parser that all kinds of expression share.
//!
//! AWS reports a syntax error anywhere in an expression before it looks at the meaning. So a syntax error or an
//! exceeded limit ends parsing at once, whereas [`Parser::reject`] only records a fault. Parsing then goes on with an
//! arbitrary node, and [`Parser::finish`] fails, so that such a tree is never used.

use std::sync::Arc;

use super::OPERATORS_MAX;
use super::lexer::{Token, TokenKind, tokenize};
use super::path::{Name, Path, Step};
use super::reserved_words::is_reserved;
use super::substitutions::Substitutions;
use crate::value::{DEPTH_MAX, Value};

/// Maximum length of an expression in bytes, as at AWS.
const EXPRESSION_BYTES_MAX: usize = 4096;

/// The functions of conditions.
const CONDITION_FUNCTIONS: [&str; 6] =
    ["attribute_exists", "attribute_not_exists", "attribute_type", "begins_with", "contains", "size"];
/// The functions of updates.
pub(super) const UPDATE_FUNCTIONS: [&str; 2] = ["if_not_exists", "list_append"];

/// A syntax tree, or the reason why the expression is invalid.
pub(super) type Parsed<T> = Result<T, String>;

/// The checks of an expression that is syntactically valid, in the order in which AWS reports their failures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Check {
    Function,
    ReservedWord,
    Clause,
    Path,
    Placeholder,
    Overlap,
    OperandCount,
    Operand,
}

/// A cursor in the tokens of one expression.
pub(super) struct Parser<'a> {
    text: &'a str,
    tokens: Vec<Token<'a>>,
    /// The index of the next token.
    position: usize,
    substitutions: &'a mut Substitutions,
    operators: usize,
    /// The number of groups in parentheses that enclose the next token.
    groups: usize,
    /// The first failure of the earliest check that has failed.
    fault: Option<(Check, String)>,
}

impl<'a> Parser<'a> {
    pub(super) fn new(text: &'a str, substitutions: &'a mut Substitutions) -> Parsed<Self> {
        if text.is_empty() {
            return Err("The expression can not be empty;".to_owned());
        }
        if text.len() > EXPRESSION_BYTES_MAX {
            let size = text.len();
            return Err(format!("Expression size has exceeded the maximum allowed size; expression size: {size}"));
        }
        Ok(Self { text, tokens: tokenize(text), position: 0, substitutions, operators: 0, groups: 0, fault: None })
    }

    /// Fails if tokens are left, or if a fault was recorded.
    pub(super) fn finish(self) -> Parsed<()> {
        if !self.is_at_end() {
            return Err(self.syntax_error());
        }
        self.fault.map_or(Ok(()), |(_, reason)| Err(reason))
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.position == self.tokens.len()
    }

    /// Returns the text of the token at `index`, which is empty beyond the end.
    fn text_at(&self, index: usize) -> &'a str {
        self.tokens.get(index).map_or("", |token| token.text)
    }

    pub(super) fn is_at(&self, symbol: &str) -> bool {
        self.text_at(self.position).eq_ignore_ascii_case(symbol)
    }

    /// Consumes the next token if it is this keyword or punctuation.
    pub(super) fn accept(&mut self, symbol: &str) -> bool {
        let is_next = self.is_at(symbol);
        self.position += usize::from(is_next);
        is_next
    }

    pub(super) fn expect(&mut self, symbol: &str) -> Parsed<()> {
        if self.accept(symbol) { Ok(()) } else { Err(self.syntax_error()) }
    }

    /// Like [`Self::accept`], but counts the token toward the limit on operators.
    pub(super) fn accept_operator(&mut self, symbol: &str) -> Parsed<bool> {
        let is_next = self.accept(symbol);
        if is_next {
            self.count_operator()?;
        }
        Ok(is_next)
    }

    fn count_operator(&mut self) -> Parsed<()> {
        self.operators += 1;
        if self.operators > OPERATORS_MAX { Err(too_many_operators()) } else { Ok(()) }
    }

    fn accept_kind(&mut self, kind: TokenKind) -> Option<&'a str> {
        let text = self.tokens.get(self.position).filter(|token| token.kind == kind)?.text;
        self.position += 1;
        Some(text)
    }

    /// Describes the next token as unexpected, and quotes it with the tokens before and after it.
    pub(super) fn syntax_error(&self) -> String {
        let token = self.tokens.get(self.position).map_or("<EOF>", |token| token.text);
        let first = self.tokens.get(self.position.saturating_sub(1));
        let last = self.tokens.get(self.position + 1).or(self.tokens.last());
        let near =
            first.zip(last).map_or(self.text, |(first, last)| &self.text[first.start..last.start + last.text.len()]);
        format!("Syntax error; token: \"{token}\", near: \"{near}\"")
    }

    /// Records a fault for [`Self::finish`].
    pub(super) fn reject(&mut self, check: Check, reason: String) {
        if self.fault.as_ref().is_none_or(|(recorded, _)| check < *recorded) {
            self.fault = Some((check, reason));
        }
    }

    /// Rejects an operand whose type is known and is not among the `allowed` ones.
    pub(super) fn check_type(&mut self, operator: &str, type_name: Option<&str>, allowed: &[&str]) {
        if let Some(type_name) = type_name.filter(|type_name| !allowed.contains(type_name)) {
            let reason = format!(
                "Incorrect operand type for operator or function; operator or function: {operator}, operand type: \
                 {type_name}"
            );
            self.reject(Check::Operand, reason);
        }
    }

    pub(super) fn reject_non_path(&mut self, function: &str) {
        let reason = format!("Operator or function requires a document path; operator or function: {function}");
        self.reject(Check::Operand, reason);
    }

    pub(super) fn reject_repeated_operand(&mut self, operator: &str, path: &Path) {
        let reason = format!(
            "The first operand must be distinct from the remaining operands for this operator or function; operator: \
             {operator}, first operand: {path}"
        );
        self.reject(Check::Operand, reason);
    }

    pub(super) fn reject_operand_count(&mut self, function: &str, count: usize) {
        let reason = format!(
            "Incorrect number of operands for operator or function; operator or function: {function}, number of \
             operands: {count}"
        );
        self.reject(Check::OperandCount, reason);
    }

    /// Rejects a function that does not exist, or is not allowed at this `place`.
    pub(super) fn reject_function(&mut self, function: &str, place: &str) {
        let reason = match CONDITION_FUNCTIONS.contains(&function) || UPDATE_FUNCTIONS.contains(&function) {
            true => format!("The function is not allowed {place}; function: {function}"),
            false => format!("Invalid function name; function: {function}"),
        };
        self.reject(Check::Function, reason);
    }

    /// Returns the index of the parenthesis that closes the one at `open`.
    fn closing(&self, open: usize) -> Option<usize> {
        let mut depth = 0_usize;
        for (index, token) in self.tokens.iter().enumerate().skip(open) {
            match token.text {
                "(" => depth += 1,
                ")" if depth == 1 => return Some(index),
                ")" => depth = depth.checked_sub(1)?,
                _ => {}
            }
        }
        None
    }

    /// Returns whether the group or function call that starts here is followed by one of these `operators`.
    pub(super) fn is_left_operand_of(&self, operators: &[&str]) -> bool {
        let next = self.closing(self.position).map_or("", |close| self.text_at(close + 1));
        operators.iter().any(|operator| operator.eq_ignore_ascii_case(next))
    }

    /// Parses `( inner )`.
    pub(super) fn group<T>(&mut self, inner: fn(&mut Self) -> Parsed<T>) -> Parsed<T> {
        self.open_group()?;
        let tree = inner(self)?;
        self.groups -= 1;
        self.expect(")")?;
        Ok(tree)
    }

    fn open_group(&mut self) -> Parsed<()> {
        let Some(close) = self.closing(self.position) else {
            self.position = self.tokens.len();
            return Err(self.syntax_error());
        };
        if self.text_at(self.position + 1) == "(" && self.closing(self.position + 1) == Some(close - 1) {
            return Err("The expression has redundant parentheses;".to_owned());
        }
        // Each group but the innermost needs an operator of its own. That operator may follow the inner groups, so
        // counting operators alone would not bound the recursion.
        if self.groups > OPERATORS_MAX {
            return Err(too_many_operators());
        }
        self.groups += 1;
        self.expect("(")
    }

    pub(super) fn is_at_function(&self) -> bool {
        let is_identifier = self.tokens.get(self.position).is_some_and(|token| token.kind == TokenKind::Identifier);
        is_identifier && self.text_at(self.position + 1) == "("
    }

    /// Consumes the name of a function.
    pub(super) fn function_name(&mut self) -> Parsed<&'a str> {
        self.count_operator()?;
        self.accept_kind(TokenKind::Identifier).ok_or_else(|| self.syntax_error())
    }

    /// Parses `( operand (, operand)* )`.
    pub(super) fn operands<T>(&mut self, operand: fn(&mut Self) -> Parsed<T>) -> Parsed<Vec<T>> {
        self.expect("(")?;
        let mut operands = Vec::new();
        while operands.is_empty() || self.accept(",") {
            operands.push(operand(self)?);
        }
        self.expect(")")?;
        Ok(operands)
    }

    /// Consumes the next token if it is a `:value`.
    pub(super) fn value(&mut self) -> Option<Arc<Value>> {
        let placeholder = self.accept_kind(TokenKind::ValuePlaceholder)?;
        Some(self.substitutions.values.resolve(placeholder).unwrap_or_else(|| {
            let reason = format!(
                "An expression attribute value used in expression is not defined; attribute value: {placeholder}"
            );
            self.reject(Check::Placeholder, reason);
            Arc::new(Value::Null)
        }))
    }

    /// Parses `name (. name | [ index ])*`.
    pub(super) fn path(&mut self) -> Parsed<Path> {
        let attribute = self.name()?;
        let mut steps = Vec::new();
        loop {
            if self.accept(".") {
                steps.push(Step::Name(self.name()?));
            } else if self.accept("[") {
                steps.push(Step::Index(self.index()?));
                self.expect("]")?;
            } else {
                break;
            }
        }
        let levels = steps.len() + 1;
        if levels > DEPTH_MAX {
            return Err(format!("The document path has too many nesting levels; nesting levels: {levels}"));
        }
        Ok(Path { attribute, steps })
    }

    fn name(&mut self) -> Parsed<Name> {
        if let Some(placeholder) = self.accept_kind(TokenKind::NamePlaceholder) {
            return Ok(self.substitutions.names.resolve(placeholder).unwrap_or_else(|| {
                let reason = format!(
                    "An expression attribute name used in the document path is not defined; attribute name: \
                     {placeholder}"
                );
                self.reject(Check::Placeholder, reason);
                Name::default()
            }));
        }
        let name = self.accept_kind(TokenKind::Identifier).ok_or_else(|| self.syntax_error())?;
        if is_reserved(name) {
            self.reject(Check::ReservedWord, format!("Attribute name is a reserved keyword; reserved keyword: {name}"));
        }
        Ok(Arc::new(name.to_owned()))
    }

    fn index(&mut self) -> Parsed<usize> {
        let digits = self.accept_kind(TokenKind::Integer).ok_or_else(|| self.syntax_error())?;
        Ok(digits.parse::<u32>().ok().and_then(|index| index.try_into().ok()).unwrap_or_else(|| {
            self.reject(Check::Path, format!("List index is not within the allowable range; index: [{digits}]"));
            0
        }))
    }
}

fn too_many_operators() -> String {
    format!("The expression contains too many operators; operator count: {}", OPERATORS_MAX + 1)
}
