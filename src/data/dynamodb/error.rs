//! The errors of the API, with AWS's types and status codes.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;

use quorate_model::item_store::TimedItemStore;
use quorate_model::registers::WriteError;
use quorate_protocol::register::Revision;
use quorate_protocol::types::{excerpt, shorten};
use quorate_protocol::wire::FailureCode;
use serde::Serialize;

use crate::CancellationReason;
use crate::value::Image;

/// The maximum length of a message. Applications read the codes of up to 100 canceled actions from one.
const MESSAGE_BYTES_MAX: usize = 2_560;

/// Returns a message for a client, without its middle if it is too long. Any message can quote the request.
#[must_use]
pub fn bounded_message(message: &str) -> String {
    shorten(message.to_owned(), MESSAGE_BYTES_MAX)
}

/// The type of an [`Error`]. Only [`Self::InternalServerError`] leaves the outcome of a write to one item open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ErrorKind {
    /// The request is invalid or not supported.
    Validation,
    /// The body is not JSON of the operation's shape.
    Serialization,
    /// The operation does not exist.
    UnknownOperation,
    /// The principal lacks a grant.
    AccessDenied,
    /// The table does not exist.
    ResourceNotFound,
    /// The table does not exist, in the operations on backups.
    TableNotFound,
    /// The table already exists, or is in a state that forbids the request.
    ResourceInUse,
    /// There are too many tables, or too many dropped IDs of one name. A full storage quota is [`Self::Validation`].
    LimitExceeded,
    /// The condition of a write does not hold.
    ConditionalCheckFailed,
    /// A transaction holds the item. A retry is safe.
    TransactionConflict,
    /// A transaction was not applied, for the reasons in [`Error::reasons`].
    TransactionCanceled,
    /// An earlier request with the same token is still running. A retry is safe.
    TransactionInProgress,
    /// An earlier request has used the token with other parameters.
    IdempotentParameterMismatch,
    /// The shard iterator is more than 15 minutes old.
    ExpiredIterator,
    /// The position in a stream is before its oldest record.
    TrimmedDataAccess,
    /// The node is overloaded, or the principal has used up its rate or its share of memory. A retry is safe.
    Throttling,
    /// Too few owners replied, or a write did not get its turn in time. A retry is safe.
    ServiceUnavailable,
    /// A disk is too full for the write. AWS has no such error. SDKs do not retry its status, 507.
    InsufficientStorage,
    /// A write may have been applied or may still be, or stored data cannot be decoded.
    InternalServerError,
}

impl ErrorKind {
    /// Returns the name by which SDKs know the error, such as `ValidationException`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Validation => "ValidationException",
            Self::Serialization => "SerializationException",
            Self::UnknownOperation => "UnknownOperationException",
            Self::AccessDenied => "AccessDeniedException",
            Self::ResourceNotFound => "ResourceNotFoundException",
            Self::TableNotFound => "TableNotFoundException",
            Self::ResourceInUse => "ResourceInUseException",
            Self::LimitExceeded => "LimitExceededException",
            Self::ConditionalCheckFailed => "ConditionalCheckFailedException",
            Self::TransactionConflict => "TransactionConflictException",
            Self::TransactionCanceled => "TransactionCanceledException",
            Self::TransactionInProgress => "TransactionInProgressException",
            Self::IdempotentParameterMismatch => "IdempotentParameterMismatchException",
            Self::ExpiredIterator => "ExpiredIteratorException",
            Self::TrimmedDataAccess => "TrimmedDataAccessException",
            Self::Throttling => "ThrottlingException",
            Self::ServiceUnavailable => "ServiceUnavailable",
            Self::InsufficientStorage => "InsufficientStorage",
            Self::InternalServerError => "InternalServerError",
        }
    }

    /// Returns the HTTP status.
    #[must_use]
    pub const fn status(self) -> u16 {
        match self {
            Self::InternalServerError => 500,
            Self::ServiceUnavailable => 503,
            Self::InsufficientStorage => 507,
            _ => 400,
        }
    }

    /// Returns the name of the message in the body, as AWS's API model spells it.
    const fn message_field(self) -> &'static str {
        match self {
            Self::TransactionCanceled | Self::TransactionInProgress | Self::IdempotentParameterMismatch => "Message",
            _ => "message",
        }
    }

    /// Returns the part of `__type` that precedes the name.
    const fn namespace(self) -> &'static str {
        match self {
            Self::Validation => "com.amazon.coral.validate",
            Self::Serialization | Self::UnknownOperation | Self::AccessDenied => "com.amazon.coral.service",
            Self::Throttling => "com.amazon.coral.availability",
            _ => "com.amazonaws.dynamodb.v20120810",
        }
    }
}

impl From<FailureCode> for ErrorKind {
    /// Converts the code of a request that had no effect. SDKs retry the result only if waiting can help.
    fn from(code: FailureCode) -> Self {
        match code {
            FailureCode::BadInput | FailureCode::TooLarge | FailureCode::TooManySiblings | FailureCode::Unsupported => {
                Self::Validation
            }
            FailureCode::NotAllowed => Self::AccessDenied,
            FailureCode::Overloaded => Self::Throttling,
            FailureCode::DiskFull => Self::InsufficientStorage,
            FailureCode::QuorumNotMet
            | FailureCode::TimedOut
            | FailureCode::Stale
            | FailureCode::Uninitialized
            | FailureCode::Unreadable
            | FailureCode::Stopping
            | FailureCode::NotApplied => Self::ServiceUnavailable,
            // The node generates the write IDs, so a conflict between them is not the client's fault.
            FailureCode::Conflict | FailureCode::OutcomeUnknown => Self::InternalServerError,
        }
    }
}

/// A failed request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The type of the error.
    pub kind: ErrorKind,
    /// The message, in AWS's words where applications may depend on them.
    pub message: String,
    /// The item on which a condition failed, if the request asked for it.
    pub item: Option<Image>,
    /// The reason of each action of a canceled transaction.
    pub reasons: Box<[CancellationReason]>,
    /// Whether a key attribute is missing or has the wrong type. That cancels a transaction instead of refusing it.
    pub is_key_mismatch: bool,
    /// Whether a storage quota has refused the write.
    pub is_over_quota: bool,
    /// The revision at which a pending transaction holds the item, if that is the cause.
    pub held_at: Option<Revision>,
}

impl Error {
    /// Creates an error without an item.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            item: None,
            reasons: Box::default(),
            is_key_mismatch: false,
            is_over_quota: false,
            held_at: None,
        }
    }

    /// Creates a `ValidationException`.
    pub fn validation(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Validation, message)
    }

    /// Creates the `ValidationException` that AWS gives for most invalid values.
    pub(crate) fn invalid_parameter(detail: impl Display) -> Self {
        Self::validation(format!("One or more parameter values were invalid: {detail}"))
    }

    /// Sets [`Self::is_key_mismatch`].
    pub(crate) fn into_key_mismatch(self) -> Self {
        Self { is_key_mismatch: true, ..self }
    }

    /// Creates the error for one violated constraint of AWS's API model, as [`Violations::add`] describes it.
    pub(crate) fn constraint(value: impl Display, path: &str, rule: impl Display) -> Self {
        Violations(vec![describe_violation(Some(&value), path, &rule)]).into_error()
    }

    /// Creates the error for a required parameter that is absent. `path` is like `tableName`.
    pub(crate) fn missing(path: &str) -> Self {
        Violations(vec![describe_violation(None, path, &"not be null")]).into_error()
    }

    /// Refuses a parameter or an operation that AWS has and Quorate lacks.
    pub(crate) fn not_supported(name: &str) -> Self {
        let remedy = match name {
            "PointInTimeRecoveryEnabled" => {
                "; schedule backups with `quorate backup run`, whose restore loses the writes since the last backup"
            }
            "An enabled SSESpecification" => "; remove it, and encrypt the volumes of the nodes",
            "RestoreTableToPointInTime" => "; use `quorate backup restore --before`",
            "ExportTableToPointInTime" => "; use `quorate backup restore --before` and `quorate dynamodb export`",
            _ => "",
        };
        Self::validation(format!("{name} is not supported by Quorate{remedy}"))
    }

    /// Creates the error for an item that a pending transaction holds.
    pub(crate) fn transaction_conflict() -> Self {
        Self::new(ErrorKind::TransactionConflict, "Transaction is ongoing for the item")
    }

    /// Converts the failure of a read, or of a write that was not applied.
    pub fn from_store<S: TimedItemStore>(error: &S::Error) -> Self {
        Self::new(S::failure_code(error).map_or(ErrorKind::ServiceUnavailable, ErrorKind::from), error.to_string())
    }

    /// Converts the failure of a write.
    pub(crate) fn from_write<S: TimedItemStore>(error: &WriteError<S::Error>) -> Self {
        match error {
            WriteError::NotApplied(cause) => Self::from_store::<S>(cause),
            WriteError::OutcomeUnknown { .. } => Self::new(ErrorKind::InternalServerError, error.to_string()),
        }
    }

    /// Returns the body of the response, with AWS's `__type`.
    #[must_use]
    pub fn to_json(&self) -> Vec<u8> {
        #[derive(Serialize)]
        struct Body<'a> {
            #[serde(rename = "__type")]
            kind: String,
            #[serde(flatten)]
            message: BTreeMap<&'a str, String>,
            #[serde(rename = "Item", skip_serializing_if = "Option::is_none")]
            item: Option<&'a Image>,
            #[serde(rename = "CancellationReasons", skip_serializing_if = "<[_]>::is_empty")]
            reasons: &'a [CancellationReason],
        }
        let kind = format!("{}#{}", self.kind.namespace(), self.kind.name());
        let message = BTreeMap::from([(self.kind.message_field(), bounded_message(&self.message))]);
        serde_json::to_vec(&Body { kind, message, item: self.item.as_ref(), reasons: &self.reasons })
            .expect("strings and items can always be serialized")
    }
}

/// The constraints of AWS's API model that a request violates. AWS reports all of them in one error.
#[derive(Debug, Default)]
pub(crate) struct Violations(Vec<String>);

impl Violations {
    /// Adds "Value '`value`' at '`path`' failed to satisfy constraint: Member must `rule`".
    pub(crate) fn add(&mut self, value: impl Display, path: &str, rule: impl Display) {
        self.0.push(describe_violation(Some(&value), path, &rule));
    }

    /// Returns the choice that `given` names, and adds a violation if there is none.
    pub(crate) fn choose<T: Copy>(&mut self, given: Option<&str>, path: &str, choices: &[(&str, T)]) -> Option<T> {
        let given = given?;
        let chosen = choices.iter().find(|(name, _)| *name == given);
        if chosen.is_none() {
            let names: Vec<_> = choices.iter().map(|(name, _)| *name).collect();
            self.add(given, path, format_args!("satisfy enum value set: [{}]", names.join(", ")));
        }
        chosen.map(|(_, choice)| *choice)
    }

    /// Checks the `length` of a string, a list or a map, which the message shows as `value`.
    pub(crate) fn check_length(
        &mut self,
        value: impl Display,
        path: &str,
        length: usize,
        bounds: RangeInclusive<usize>,
    ) {
        if length < *bounds.start() {
            self.add(value, path, format_args!("have length greater than or equal to {}", bounds.start()));
        } else if length > *bounds.end() {
            self.add(value, path, format_args!("have length less than or equal to {}", bounds.end()));
        }
    }

    /// Checks the number of characters of a string.
    pub(crate) fn check_text(&mut self, value: &str, path: &str, bounds: RangeInclusive<usize>) {
        self.check_length(value, path, value.chars().count(), bounds);
    }

    /// Checks an integer parameter.
    pub(crate) fn check_range(&mut self, value: i64, path: &str, bounds: RangeInclusive<i64>) {
        if value < *bounds.start() {
            self.add(value, path, format_args!("have value greater than or equal to {}", bounds.start()));
        } else if value > *bounds.end() {
            self.add(value, path, format_args!("have value less than or equal to {}", bounds.end()));
        }
    }

    /// Fails with "N validation errors detected: .." if any constraint was violated.
    pub(crate) fn finish(self) -> Result<(), Error> {
        if self.0.is_empty() { Ok(()) } else { Err(self.into_error()) }
    }

    fn into_error(self) -> Error {
        let plural = if self.0.len() == 1 { "" } else { "s" };
        Error::validation(format!("{} validation error{plural} detected: {}", self.0.len(), self.0.join("; ")))
    }
}

fn describe_violation(value: Option<&dyn Display>, path: &str, rule: &dyn Display) -> String {
    let value = value.map_or_else(|| "null".to_owned(), |value| format!("'{}'", excerpt(value)));
    format!("Value {value} at '{path}' failed to satisfy constraint: Member must {rule}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::Value;

    #[test]
    fn sdks_retry_exactly_the_failures_that_waiting_can_cure() {
        for code in FailureCode::ALL {
            let kind = ErrorKind::from(code);
            let is_retried = matches!(kind, ErrorKind::Throttling | ErrorKind::ServiceUnavailable);
            assert_eq!(is_retried, code.is_retryable() && code != FailureCode::DiskFull, "{code:?}");
        }
        assert_eq!(ErrorKind::from(FailureCode::DiskFull).status(), 507);
    }

    #[test]
    fn body_has_the_type_the_message_and_the_item() {
        let mut error = Error::new(ErrorKind::ConditionalCheckFailed, "no");
        error.item = Some(crate::value::Item::from([("a".to_owned(), Value::Null)]).into());
        let expected = serde_json::json!({
            "__type": "com.amazonaws.dynamodb.v20120810#ConditionalCheckFailedException",
            "message": "no",
            "Item": {"a": {"NULL": true}},
        });
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&error.to_json()).unwrap(), expected);
    }

    #[test]
    fn violations_are_counted_and_repeat_only_a_part_of_an_input() {
        let mut violations = Violations::default();
        violations.check_range(1, "segment", 1..=1);
        violations.check_range(0, "limit", 1..=100);
        violations.check_length("\u{20ac}".repeat(100_000), "tableName", 100_000, 3..=255);
        let message = violations.finish().unwrap_err().message;
        assert!(message.starts_with("2 validation errors detected: Value '0' at 'limit' failed to satisfy"));
        assert!(message.ends_with("Member must have length less than or equal to 255"));
        assert!(message.len() < 1_000);
    }
}
