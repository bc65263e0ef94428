//! The errors of the API, with AWS's types and status codes.

use quorate_model::item_store::TimedItemStore;
use quorate_model::registers::WriteError;
use quorate_protocol::wire::FailureCode;

use crate::value::Item;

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
    /// The table already exists, or is in a state that forbids the request.
    ResourceInUse,
    /// A quota would be exceeded.
    LimitExceeded,
    /// The condition of a write does not hold.
    ConditionalCheckFailed,
    /// The node is overloaded, or the principal has used up its rate. A retry is safe.
    Throttling,
    /// Too few owners replied. A retry is safe.
    ServiceUnavailable,
    /// A write may have been applied or may still be, or stored data cannot be decoded.
    InternalServerError,
}

impl ErrorKind {
    /// Returns the name by which SDKs know the error, such as `ValidationException`.
    #[must_use]
    pub fn name(self) -> &'static str {
        todo!()
    }

    /// Returns the HTTP status.
    #[must_use]
    pub fn status(self) -> u16 {
        todo!()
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
    pub item: Option<Item>,
}

impl Error {
    /// Creates an error without an item.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), item: None }
    }

    /// Creates a `ValidationException`.
    pub fn validation(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Validation, message)
    }

    /// Creates the `ValidationException` that AWS gives for most invalid values.
    pub(crate) fn invalid_parameter(detail: impl std::fmt::Display) -> Self {
        Self::validation(format!("One or more parameter values were invalid: {detail}"))
    }

    /// Refuses a parameter or an operation that AWS has and Quorate lacks.
    pub(crate) fn not_supported(name: &str) -> Self {
        Self::validation(format!("{name} is not supported by Quorate"))
    }

    /// Converts the failure of a read, or of a write that was not applied.
    pub fn from_store<S: TimedItemStore>(error: &S::Error) -> Self {
        let kind = match S::failure_code(error) {
            Some(FailureCode::Overloaded) => ErrorKind::Throttling,
            _ => ErrorKind::ServiceUnavailable,
        };
        Self::new(kind, error.to_string())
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
        todo!()
    }
}
