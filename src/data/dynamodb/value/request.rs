//! The serde deserializer for the body of a request.
//!
//! It leaves numbers and escapes to `serde_json`, but differs from that crate's deserializer in these ways:
//!
//! - Errors keep their cause and their path, so that each gets AWS's type and names the parameter.
//! - A struct must be an object, and a member that is `null` is absent.
//! - The memory of the decoded request has a limit.

use std::borrow::Cow;
use std::fmt::{self, Display};

use quorate_protocol::types::excerpt;
use serde::de::value::{BorrowedStrDeserializer, StrDeserializer};
use serde::de::{self, DeserializeOwned, DeserializeSeed, Expected, Unexpected, Visitor};

use super::json::duplicate_key;
use super::{DEPTH_MAX, Value};
use crate::{Error, ErrorKind};

/// Maximum depth of the document, which bounds the stack. Each level of a value takes two, and the request a few more.
const JSON_DEPTH_MAX: usize = 2 * DEPTH_MAX + 16;

/// Maximum memory of the collections in a decoded request. Any one item fits, and so does a batch of 16 MiB unless it
/// consists of hundreds of thousands of tiny maps, lists or sets.
const MEMORY_BYTES_MAX: usize = 256 * 1024 * 1024;
/// The estimated memory of one element or member.
const ENTRY_MEMORY_BYTES: usize = size_of::<Value>();
/// The estimated memory of the first allocation of a list or a set, and of a map.
const ARRAY_MEMORY_BYTES: usize = 4 * ENTRY_MEMORY_BYTES;
const MAP_MEMORY_BYTES: usize = 16 * ENTRY_MEMORY_BYTES;

/// Decodes the body of a request.
///
/// Invalid JSON and a value of the wrong JSON type are a `SerializationException`. A parameter that is unknown,
/// missing, repeated or refused by its type's `Deserialize` is a `ValidationException`.
pub fn decode_request<T: DeserializeOwned>(body: &[u8]) -> Result<T, Error> {
    decode(body).map_err(Error::from)
}

/// Decodes the body of a write to one item, for which AWS words the errors about invalid values differently.
pub(crate) fn decode_write_request<T: DeserializeOwned>(body: &[u8]) -> Result<T, Error> {
    decode(body).map_err(|error| match &*error.cause {
        Cause::Invalid(message) if message.starts_with("One or more parameter values were invalid") => {
            Error::validation(format!("1 validation error detected: {message}"))
        }
        _ => error.into(),
    })
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, DecodeError> {
    let mut parser = Parser::new(body)?;
    let request = T::deserialize(&mut parser)?;
    match parser.peek() {
        None => Ok(request),
        Some(_) => Err(parser.syntax_error("the end of the body")),
    }
}

/// A failure to decode, and its place in the request.
#[derive(Debug, thiserror::Error)]
#[error("{cause:?}")]
struct DecodeError {
    cause: Box<Cause>,
    /// The steps from the failure up to the request.
    steps: Vec<Step>,
}

#[derive(Debug)]
enum Cause {
    Malformed(String),
    Invalid(String),
    Missing,
    Unknown(String),
    Constraint { value: String, rule: String },
}

#[derive(Debug)]
enum Step {
    Field(String),
    Key(String),
    /// A position in a list, counted from 1.
    Position(usize),
}

impl Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Field(name) => {
                let (initial, rest) = name.split_at_checked(1).unwrap_or(("", name));
                write!(f, "{}{rest}", initial.to_ascii_lowercase())
            }
            Self::Key(key) => write!(f, "{key}.member"),
            Self::Position(position) => write!(f, "{position}.member"),
        }
    }
}

impl DecodeError {
    fn new(cause: Cause) -> Self {
        Self { cause: Box::new(cause), steps: Vec::new() }
    }

    fn within(mut self, step: Step) -> Self {
        self.steps.push(step);
        self
    }
}

impl de::Error for DecodeError {
    fn custom<T: Display>(message: T) -> Self {
        Self::new(Cause::Invalid(message.to_string()))
    }

    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        match found {
            Unexpected::Unit => Self::new(Cause::Missing),
            _ => Self::new(Cause::Malformed(format!("expected {expected}, found {}", excerpt(found)))),
        }
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::invalid_type(found, expected)
    }

    fn unknown_variant(variant: &str, expected: &'static [&'static str]) -> Self {
        let rule = format!("satisfy enum value set: [{}]", expected.join(", "));
        Self::new(Cause::Constraint { value: excerpt(variant), rule })
    }

    fn unknown_field(field: &str, _expected: &'static [&'static str]) -> Self {
        Self::new(Cause::Unknown(excerpt(field)))
    }

    fn missing_field(field: &'static str) -> Self {
        Self::new(Cause::Missing).within(Step::Field(field.to_owned()))
    }

    fn duplicate_field(field: &'static str) -> Self {
        duplicate_key(&field)
    }
}

impl From<DecodeError> for Error {
    fn from(DecodeError { cause, steps }: DecodeError) -> Self {
        let path = excerpt(steps.iter().rev().map(Step::to_string).collect::<Vec<_>>().join("."));
        let place = if path.is_empty() { String::new() } else { format!(" at '{path}'") };
        match *cause {
            Cause::Malformed(detail) => Self::new(ErrorKind::Serialization, format!("Invalid JSON{place}: {detail}")),
            Cause::Missing if steps.is_empty() => Self::new(ErrorKind::Serialization, "The body must be an object"),
            Cause::Missing => Self::missing(&path),
            Cause::Unknown(name) => Self::not_supported(&format!("The parameter {name}{place}")),
            Cause::Constraint { value, rule } => Self::constraint(value, &path, rule),
            Cause::Invalid(message) => match steps.as_slice() {
                [.., Step::Key(key), Step::Field(field)] if field == "ExpressionAttributeValues" => {
                    Self::validation(format!("{field} contains invalid value: {message} for key {key}"))
                }
                _ => Self::validation(message),
            },
        }
    }
}

/// The position in a body, and the limits that remain.
struct Parser<'de> {
    rest: &'de str,
    body_bytes: usize,
    levels_left: usize,
    memory_left: usize,
}

impl<'de> Parser<'de> {
    fn new(body: &'de [u8]) -> Result<Self, DecodeError> {
        let rest = str::from_utf8(body).map_err(|error| DecodeError::new(Cause::Malformed(error.to_string())))?;
        Ok(Self { rest, body_bytes: body.len(), levels_left: JSON_DEPTH_MAX, memory_left: MEMORY_BYTES_MAX })
    }

    fn syntax_error(&self, expected: &str) -> DecodeError {
        let offset = self.body_bytes - self.rest.len();
        DecodeError::new(Cause::Malformed(format!("expected {expected} at byte {offset}")))
    }

    /// Skips whitespace, and returns the next byte.
    fn peek(&mut self) -> Option<u8> {
        self.rest = self.rest.trim_start_matches([' ', '\t', '\n', '\r']);
        self.rest.bytes().next()
    }

    /// Consumes `token` if it is next.
    fn accept(&mut self, token: &str) -> bool {
        self.peek();
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    fn require(&mut self, token: &str) -> Result<(), DecodeError> {
        if self.accept(token) { Ok(()) } else { Err(self.syntax_error(&format!("`{token}`"))) }
    }

    fn charge(&mut self, bytes: usize) -> Result<(), DecodeError> {
        self.memory_left = self.memory_left.checked_sub(bytes).ok_or_else(|| {
            DecodeError::new(Cause::Invalid("The request has too many nested values; send smaller batches".to_owned()))
        })?;
        Ok(())
    }

    fn string(&mut self) -> Result<Cow<'de, str>, DecodeError> {
        if self.peek() != Some(b'"') {
            return Err(self.syntax_error("a string"));
        }
        // Most strings have no escapes, so they end at the next quote.
        if let Some((text, rest)) = self.rest[1..].split_once('"')
            // Unlike `any`, this is vectorized.
            && text.bytes().fold(0, |found, byte| found | u8::from(byte == b'\\' || byte < b' ')) == 0
        {
            self.rest = rest;
            return Ok(Cow::Borrowed(text));
        }
        self.token("a valid string").map(Cow::Owned)
    }

    /// Decodes the next string or number with `serde_json`.
    fn token<T: DeserializeOwned>(&mut self, expected: &str) -> Result<T, DecodeError> {
        let mut tokens = serde_json::Deserializer::from_str(self.rest).into_iter();
        let token = tokens.next().and_then(Result::ok).ok_or_else(|| self.syntax_error(expected))?;
        self.rest = &self.rest[tokens.byte_offset()..];
        Ok(token)
    }

    /// Consumes the start of an array or an object.
    fn open(&mut self, shape: Shape) -> Result<Entries<'_, 'de>, DecodeError> {
        self.levels_left = self.levels_left.checked_sub(1).ok_or_else(|| self.syntax_error("less nesting"))?;
        self.require(if shape == Shape::Array { "[" } else { "{" })?;
        Ok(Entries { parser: self, shape, count: 0, key: Cow::Borrowed("") })
    }

    /// Consumes the next value if it is a scalar, and otherwise only identifies it.
    fn next_token(&mut self) -> Result<Token<'de>, DecodeError> {
        match self.peek() {
            Some(b'{') => Ok(Token::Object),
            Some(b'[') => Ok(Token::Array),
            Some(b'"') => self.string().map(Token::String),
            Some(b'-' | b'0'..=b'9') => {
                let number = self.token::<serde_json::Number>("a valid number")?;
                number
                    .as_i64()
                    .map(Token::Integer)
                    .ok_or_else(|| de::Error::invalid_type(Unexpected::Other(&number.to_string()), &"an integer"))
            }
            _ if self.accept("true") => Ok(Token::Bool(true)),
            _ if self.accept("false") => Ok(Token::Bool(false)),
            _ if self.accept("null") => Ok(Token::Null),
            _ => Err(self.syntax_error("a value")),
        }
    }

    /// Returns the error for a next value that has the wrong type.
    fn type_error(&mut self, expected: &dyn Expected) -> DecodeError {
        let token = match self.next_token() {
            Ok(token) => token,
            Err(error) => return error,
        };
        let found = match &token {
            Token::Null => Unexpected::Unit,
            Token::Bool(flag) => Unexpected::Bool(*flag),
            Token::Integer(integer) => Unexpected::Signed(*integer),
            Token::String(text) => Unexpected::Str(text),
            Token::Array => Unexpected::Seq,
            Token::Object => Unexpected::Map,
        };
        de::Error::invalid_type(found, expected)
    }

    fn visit_object<V: Visitor<'de>>(&mut self, shape: Shape, visitor: V) -> Result<V::Value, DecodeError> {
        if self.peek() != Some(b'{') {
            return Err(self.type_error(&visitor));
        }
        let value = visitor.visit_map(self.open(shape)?)?;
        self.close("}").map(|()| value)
    }

    fn close(&mut self, bracket: &str) -> Result<(), DecodeError> {
        self.levels_left += 1;
        self.require(bracket)
    }
}

/// The start of a JSON value. No parameter of the API has a fraction, so every number must be an `i64`.
enum Token<'de> {
    Null,
    Bool(bool),
    Integer(i64),
    String(Cow<'de, str>),
    Array,
    Object,
}

impl<'de> de::Deserializer<'de> for &mut Parser<'de> {
    type Error = DecodeError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match self.next_token()? {
            Token::Null => visitor.visit_unit(),
            Token::Bool(flag) => visitor.visit_bool(flag),
            Token::Integer(integer) => visitor.visit_i64(integer),
            Token::String(Cow::Borrowed(text)) => visitor.visit_borrowed_str(text),
            Token::String(Cow::Owned(text)) => visitor.visit_string(text),
            Token::Array => self.deserialize_seq(visitor),
            Token::Object => self.visit_object(Shape::Map, visitor),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        if self.peek() != Some(b'[') {
            return Err(self.type_error(&visitor));
        }
        let value = visitor.visit_seq(self.open(Shape::Array)?)?;
        self.close("]").map(|()| value)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        self.visit_object(Shape::Map, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        self.visit_object(Shape::Struct, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        if self.peek() != Some(b'"') {
            return Err(self.type_error(&"a string"));
        }
        visitor.visit_enum(StrDeserializer::new(&self.string()?))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        if self.accept("null") { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        visitor.visit_newtype_struct(self)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct tuple tuple_struct
        identifier ignored_any
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Shape {
    Array,
    /// An object whose keys are data.
    Map,
    /// An object whose keys are the names of parameters.
    Struct,
}

/// The elements of an open array, or the members of an open object.
struct Entries<'a, 'de> {
    parser: &'a mut Parser<'de>,
    shape: Shape,
    count: usize,
    /// The key of the current member.
    key: Cow<'de, str>,
}

impl Entries<'_, '_> {
    /// Moves to the next value. Returns `false` at the closing bracket.
    fn advance(&mut self) -> Result<bool, DecodeError> {
        while !matches!(self.parser.peek(), Some(b']' | b'}')) {
            match (self.count, self.shape) {
                (0, Shape::Array) => self.parser.charge(ARRAY_MEMORY_BYTES)?,
                (0, Shape::Map) => self.parser.charge(MAP_MEMORY_BYTES)?,
                (0, Shape::Struct) => {}
                _ => self.parser.require(",")?,
            }
            self.parser.charge(ENTRY_MEMORY_BYTES)?;
            self.count += 1;
            if self.shape != Shape::Array {
                self.key = self.parser.string()?;
                self.parser.require(":")?;
            }
            if self.shape != Shape::Struct || !self.parser.accept("null") {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Adds the current entry to the path of `error`.
    fn locate(&self, error: DecodeError) -> DecodeError {
        error.within(match self.shape {
            Shape::Array => Step::Position(self.count),
            Shape::Map => Step::Key(excerpt(&self.key)),
            Shape::Struct => Step::Field(excerpt(&self.key)),
        })
    }
}

impl<'de> de::SeqAccess<'de> for Entries<'_, 'de> {
    type Error = DecodeError;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, DecodeError> {
        if self.advance()? { de::MapAccess::next_value_seed(self, seed).map(Some) } else { Ok(None) }
    }
}

impl<'de> de::MapAccess<'de> for Entries<'_, 'de> {
    type Error = DecodeError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, DecodeError> {
        if !self.advance()? {
            return Ok(None);
        }
        match &self.key {
            Cow::Borrowed(key) => seed.deserialize(BorrowedStrDeserializer::new(key)).map(Some),
            Cow::Owned(key) => seed.deserialize(StrDeserializer::new(key)).map(Some),
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, DecodeError> {
        seed.deserialize(&mut *self.parser).map_err(|error| self.locate(error))
    }
}
