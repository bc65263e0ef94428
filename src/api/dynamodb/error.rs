//! The errors of a request: those of its operation, and those of HTTP and signatures.

use axum::http::StatusCode;
use quorate_dynamodb::{Error, ErrorKind, bounded_message};
use quorate_frontend::request_record::Outcome;
use quorate_protocol::wire::{Failure, FailureCause, FailureCode};

/// A failed request.
#[derive(Debug)]
pub(crate) enum RequestError {
    /// The request was rejected before its operation ran, so nothing was changed. The string is the message.
    Rejected(Rejection, String),
    /// An error of a type that the operations also return.
    Operation(Error),
}

/// The error types that are common to AWS's services.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// The request has no `Authorization` header.
    MissingToken,
    /// The signature is malformed, or covers too little.
    IncompleteSignature,
    /// The signature is wrong, or its date or scope is. SDKs correct their clock offset on this error.
    InvalidSignature,
    /// The access key does not exist, or the session token is invalid.
    UnrecognizedClient,
    /// The session has expired.
    ExpiredToken,
    /// The method, the path or the content type is not that of the API.
    NotFound,
    /// The body exceeds its limit.
    TooLarge,
    /// The body arrived too slowly.
    Timeout,
    /// The body ended early, or its chunked encoding is invalid.
    Aborted,
}

impl Rejection {
    const fn name_and_status(self) -> (&'static str, StatusCode) {
        match self {
            Self::MissingToken => ("MissingAuthenticationTokenException", StatusCode::BAD_REQUEST),
            Self::IncompleteSignature => ("IncompleteSignatureException", StatusCode::BAD_REQUEST),
            Self::InvalidSignature => ("InvalidSignatureException", StatusCode::BAD_REQUEST),
            Self::UnrecognizedClient => ("UnrecognizedClientException", StatusCode::BAD_REQUEST),
            Self::ExpiredToken => ("ExpiredTokenException", StatusCode::BAD_REQUEST),
            Self::NotFound => ("UnknownOperationException", StatusCode::NOT_FOUND),
            Self::TooLarge => ("RequestEntityTooLargeException", StatusCode::PAYLOAD_TOO_LARGE),
            Self::Timeout => ("RequestTimeoutException", StatusCode::REQUEST_TIMEOUT),
            Self::Aborted => ("RequestAbortedException", StatusCode::BAD_REQUEST),
        }
    }

    /// Returns an error of this type.
    pub(crate) fn with(self, message: impl Into<String>) -> RequestError {
        RequestError::Rejected(self, message.into())
    }
}

impl RequestError {
    /// Returns the name by which SDKs know the error.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Rejected(rejection, _) => rejection.name_and_status().0,
            Self::Operation(error) => error.kind.name(),
        }
    }

    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::Rejected(rejection, _) => rejection.name_and_status().1,
            Self::Operation(error) => StatusCode::from_u16(error.kind.status()).expect("the status is valid"),
        }
    }

    /// Returns the body of the response.
    pub(crate) fn to_json(&self) -> Vec<u8> {
        match self {
            Self::Rejected(_, message) => {
                let name = format!("com.amazon.coral.service#{}", self.name());
                serde_json::json!({ "__type": name, "message": bounded_message(message) }).to_string().into_bytes()
            }
            Self::Operation(error) => error.to_json(),
        }
    }

    pub(crate) fn message(&self) -> &str {
        match self {
            Self::Rejected(_, message) => message,
            Self::Operation(error) => &error.message,
        }
    }

    /// Classifies the request. The status cannot do that, because most errors have status 400.
    pub(crate) fn outcome(&self) -> Outcome {
        let error = match self {
            Self::Rejected(
                Rejection::MissingToken
                | Rejection::InvalidSignature
                | Rejection::UnrecognizedClient
                | Rejection::ExpiredToken,
                _,
            ) => {
                return Outcome::Denied;
            }
            Self::Rejected(..) => return Outcome::Invalid,
            Self::Operation(error) => error,
        };
        match error.kind {
            _ if error.is_over_quota => Outcome::OverQuota,
            ErrorKind::ConditionalCheckFailed
            | ErrorKind::TransactionCanceled
            | ErrorKind::TransactionConflict
            | ErrorKind::TransactionInProgress
            | ErrorKind::ResourceNotFound
            | ErrorKind::ResourceInUse => Outcome::Served,
            ErrorKind::AccessDenied => Outcome::Denied,
            ErrorKind::Throttling | ErrorKind::ServiceUnavailable | ErrorKind::InternalServerError => Outcome::Failed,
            _ => Outcome::Invalid,
        }
    }
}

impl From<Error> for RequestError {
    fn from(error: Error) -> Self {
        Self::Operation(error)
    }
}

impl From<Failure> for RequestError {
    fn from(failure: Failure) -> Self {
        Self::Operation(from_failure(failure))
    }
}

/// Converts the failure of one of the node's checks, which change nothing.
pub(crate) fn from_failure(failure: Failure) -> Error {
    let kind = match failure.code {
        FailureCode::NotAllowed => ErrorKind::AccessDenied,
        FailureCode::Overloaded => ErrorKind::Throttling,
        code if code.is_retryable() => ErrorKind::ServiceUnavailable,
        _ => ErrorKind::Validation,
    };
    Error { is_over_quota: failure.cause == FailureCause::StorageQuota, ..Error::new(kind, failure.message) }
}
