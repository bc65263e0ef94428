//! Error responses of the HTTP API.
//!
//! ```json
//! {"error": {"code": "quorum_not_met", "message": "write quorum not met: ..",
//!            "retryable": true, "stored": {"nodes": ["n1"], "primaries": 1, "fallbacks": 0, "fsynced": 1},
//!            "write_id": "00f1.."}}
//! ```
//!
//! `retryable` indicates whether the same request may succeed later or on another node. A write must be retried with
//! the same write ID, which the error includes if the write may take effect. `stored` is present if some nodes stored a
//! write even though it failed.

use axum::http::header::{ALLOW, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use quorate_frontend::request_record;
use quorate_model::registers::{WriteError, describe_outcome, outcome_name};
use quorate_protocol::register::{Outcome, Revision};
use quorate_protocol::types::{WriteId, shorten};
use quorate_protocol::version::CausalContext;
use quorate_protocol::view::View;
use quorate_protocol::wire::{Failure, FailureCause, FailureCode, GetReply, StoredCopy};
use schemars::JsonSchema;
use serde::Serialize;

use crate::reply::VersionsJson;
use crate::response::{StoredJson, WRITE_ID, encode_json, header_value, json, set_context_header};
use crate::routes::Route;

/// The machine-readable code of an API error: a shard's `FailureCode`, or a code specific to HTTP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorCode {
    /// A failure that the node reported, or an equivalent one that the HTTP layer detected first.
    Failed(FailureCode),
    /// The item does not exist.
    NotFound,
    /// The state of a linearizable item does not allow the request.
    ConditionFailed,
    /// A first attempt was not executed because of the time in its write ID.
    WriteIdOutOfRange,
    /// Changes that follow the cursor of a watch may be lost.
    CursorExpired,
    /// The path or query differs from the one that the client says it has sent.
    TargetRewritten,
    /// No route matches the path.
    NoSuchPath,
    /// The route does not support the method. Holds the value of the `Allow` header.
    NoSuchMethod(&'static str),
    /// The bearer token is missing or wrong. Holds the `WWW-Authenticate` challenge.
    NotAuthenticated(&'static str),
    /// The request headers exceed their size limit.
    HeadersTooLarge,
    /// The body did not arrive in time.
    BodyTimedOut,
    /// The node is not ready to serve requests.
    NotReady,
    /// The node's reply to the HTTP layer was malformed.
    Internal,
}

impl ErrorCode {
    /// The error codes that only the HTTP layer produces.
    const HTTP_ONLY: [Self; 12] = [
        Self::CursorExpired,
        Self::TargetRewritten,
        Self::NotFound,
        Self::ConditionFailed,
        Self::WriteIdOutOfRange,
        Self::NoSuchPath,
        Self::NoSuchMethod(""),
        Self::NotAuthenticated(""),
        Self::HeadersTooLarge,
        Self::BodyTimedOut,
        Self::NotReady,
        Self::Internal,
    ];

    /// Returns the names of all error codes.
    fn names() -> Vec<&'static str> {
        FailureCode::ALL.into_iter().map(Self::Failed).chain(Self::HTTP_ONLY).map(Self::as_str).collect()
    }

    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Failed(code) => code.as_str(),
            Self::NotFound => "not_found",
            Self::ConditionFailed => "condition_failed",
            Self::WriteIdOutOfRange => "write_id_out_of_range",
            Self::CursorExpired => "cursor_expired",
            Self::TargetRewritten => "target_rewritten",
            Self::NoSuchPath => "no_such_path",
            Self::NoSuchMethod(_) => "no_such_method",
            Self::NotAuthenticated(_) => "not_authenticated",
            Self::HeadersTooLarge => "headers_too_large",
            Self::BodyTimedOut => "body_timed_out",
            Self::NotReady => "not_ready",
            Self::Internal => "internal",
        }
    }

    const fn is_retryable(self) -> bool {
        match self {
            Self::Failed(code) => code.is_retryable(),
            _ => matches!(self, Self::BodyTimedOut | Self::NotReady | Self::Internal),
        }
    }

    pub(crate) const fn status(self) -> StatusCode {
        match self {
            Self::Failed(FailureCode::BadInput | FailureCode::Unsupported) | Self::TargetRewritten => {
                StatusCode::BAD_REQUEST
            }
            Self::Failed(FailureCode::TooLarge | FailureCode::TooManySiblings) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Failed(FailureCode::NotAllowed) => StatusCode::FORBIDDEN,
            Self::Failed(FailureCode::Overloaded) => StatusCode::TOO_MANY_REQUESTS,
            Self::Failed(FailureCode::TimedOut | FailureCode::OutcomeUnknown) => StatusCode::GATEWAY_TIMEOUT,
            Self::Failed(FailureCode::Conflict) | Self::WriteIdOutOfRange => StatusCode::CONFLICT,
            Self::Failed(FailureCode::DiskFull) => StatusCode::INSUFFICIENT_STORAGE,
            Self::Failed(
                FailureCode::QuorumNotMet
                | FailureCode::Stale
                | FailureCode::NotApplied
                | FailureCode::Uninitialized
                | FailureCode::Unreadable
                | FailureCode::Stopping,
            )
            | Self::NotReady => StatusCode::SERVICE_UNAVAILABLE,
            Self::NotFound | Self::NoSuchPath => StatusCode::NOT_FOUND,
            Self::CursorExpired => StatusCode::GONE,
            Self::ConditionFailed => StatusCode::PRECONDITION_FAILED,
            Self::NoSuchMethod(_) => StatusCode::METHOD_NOT_ALLOWED,
            Self::NotAuthenticated(_) => StatusCode::UNAUTHORIZED,
            Self::HeadersTooLarge => StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            Self::BodyTimedOut => StatusCode::REQUEST_TIMEOUT,
            Self::Internal => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

/// The minimum `Retry-After` of a 429 response, in seconds. One is enough because queues drain in milliseconds.
const RETRY_AFTER_SECONDS_MIN: u32 = 1;

/// The maximum length of a message. Half of it holds the longest list of valid names, with the remedy after it.
const MESSAGE_BYTES_MAX: usize = 1_200;

/// Returns a message for a client, without its middle if it is too long. Any message can quote the request.
pub(crate) fn bounded(message: impl std::fmt::Display) -> String {
    shorten(message.to_string(), MESSAGE_BYTES_MAX)
}

/// The error of a failed API request, which converts into an HTTP response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct ApiError {
    pub(crate) code: ErrorCode,
    pub(crate) message: String,
    /// The optional parts of the error, boxed to keep `Result` small, since most errors have none.
    details: Box<ApiErrorDetails>,
}

/// Optional information that an HTTP error gives the client for its next step: the nodes that stored a failed write,
/// the write's ID, a causal context and a retry delay.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct ApiErrorDetails {
    stored: Vec<StoredCopy>,
    write_id: Option<WriteId>,
    next_write_id: Option<WriteId>,
    token: Bytes,
    retry_after_ms: u32,
    no_effect: bool,
    cause: FailureCause,
}

impl ApiError {
    pub(crate) fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), details: Box::default() }
    }

    /// Creates an error with one of the failure codes that shards also use.
    pub(crate) fn failed(code: FailureCode, message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Failed(code), message)
    }

    /// Returns the error for a method that `route` does not support. `resource` names the route in the message.
    pub(crate) fn no_such_method(route: Route, resource: &str) -> Self {
        Self::new(
            ErrorCode::NoSuchMethod(route.methods()),
            format!("method not allowed; {resource} supports {}", route.methods()),
        )
    }

    /// Returns the error for a missing item. A non-empty causal context in `token` means that it once existed.
    pub(crate) fn not_found(token: Bytes) -> Self {
        let message =
            if token.is_empty() || CausalContext::is_empty_token(&token) || Revision::from_token(&token).is_some() {
                "the item does not exist"
            } else {
                "the item was deleted; to write it again, pass the context from this response"
            };
        let mut error = Self::new(ErrorCode::NotFound, message);
        error.details.token = token;
        error
    }

    /// Returns the error for a first attempt that has to start again with the ID `next`.
    pub(crate) fn write_id_out_of_range(reason: &str, next: WriteId) -> Self {
        let message = format!("{reason}; nothing was written; send the write again as attempt 2 with the ID {next}");
        let mut error = Self::new(ErrorCode::WriteIdOutOfRange, message);
        error.details.next_write_id = Some(next);
        error.details.no_effect = true;
        error
    }

    /// Converts the error of a write to a linearizable item that is known never to apply. Errors that mean that the
    /// owners were unavailable get the code `not_applied`.
    pub(crate) fn into_not_applied(self) -> Self {
        if !matches!(self.code.status(), StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT) {
            return self;
        }
        let message = format!("the write was not applied and can be sent again: {self}");
        Self { code: ErrorCode::Failed(FailureCode::NotApplied), message, ..self }
    }

    /// Converts the error of a request that has already changed items. Most codes promise that nothing was written, so
    /// they become `outcome_unknown`. `done` describes the changes, as in "deleted 3 items".
    pub(crate) fn after_changes(self, done: &str) -> Self {
        let code = match self.code {
            ErrorCode::Failed(code) if code.may_have_applied() => code,
            _ => FailureCode::OutcomeUnknown,
        };
        let mut error = Self::failed(code, format!("the request {done} and then failed; repeat it to finish: {self}"));
        error.details.retry_after_ms = self.details.retry_after_ms;
        error
    }

    /// Converts the error of a write to a linearizable item.
    pub(crate) fn from_write_error(error: WriteError<Failure>) -> Self {
        match error {
            WriteError::NotApplied(failure) => {
                let mut error = Self::from(failure).into_not_applied();
                error.details.no_effect = true;
                error
            }
            WriteError::OutcomeUnknown { write_id, mut cause, no_effect } => {
                if cause.code != FailureCode::OutcomeUnknown {
                    let summary =
                        if no_effect { "this request had no effect" } else { "the outcome of the write is unknown" };
                    cause.code = FailureCode::OutcomeUnknown;
                    cause.message = format!(
                        "{summary}: {cause}; repeat it with the same write ID, or send POST ?resolve={write_id}"
                    );
                }
                let mut error = Self::from(cause).with_write_id(write_id);
                error.details.no_effect = no_effect;
                error
            }
        }
    }

    /// Attaches the ID of the failed write to the error.
    pub(crate) fn with_write_id(mut self, write_id: WriteId) -> Self {
        self.details.write_id = Some(write_id);
        self
    }

    /// Returns the JSON form of the error without its optional details.
    fn to_basic_json(&self) -> ErrorJson {
        ErrorJson {
            code: self.code.as_str(),
            message: bounded(&self.message),
            retryable: self.code.is_retryable(),
            stored: None,
            write_id: None,
            next_write_id: None,
            retry_after_ms: None,
            no_effect: None,
            outcome: None,
            current: None,
        }
    }

    /// Encodes the error as a JSON body, for a response that is written directly to the socket.
    pub(crate) fn to_body(&self) -> Bytes {
        encode_json(&ErrorBody { error: self.to_basic_json() })
    }

    /// Returns the JSON form of the error. `view` supplies the names of the nodes that stored copies.
    pub(crate) fn to_json(&self, view: Option<&View>) -> ErrorJson {
        let ApiErrorDetails { stored, write_id, next_write_id, retry_after_ms, no_effect, .. } = &*self.details;
        ErrorJson {
            stored: (!stored.is_empty()).then(|| StoredJson::new(stored, view)),
            write_id: write_id.map(|id| id.to_string()),
            next_write_id: next_write_id.map(|id| id.to_string()),
            retry_after_ms: (*retry_after_ms > 0).then_some(*retry_after_ms),
            no_effect: no_effect.then_some(true),
            ..self.to_basic_json()
        }
    }

    /// Adds the error to the record of the current request.
    pub(crate) fn record(&self) {
        let outcome = match self.details.cause {
            FailureCause::StorageQuota => request_record::Outcome::OverQuota,
            _ => self.code.status().into(),
        };
        request_record::update(|record| record.set_error(outcome, self.code.as_str(), &self.message));
    }

    /// Converts the error into an HTTP response with the headers that its code requires.
    pub(crate) fn into_response(self, view: Option<&View>) -> Response {
        self.record();
        let error = self.to_json(view);
        let write_id = error.write_id.clone();
        let mut response = json(self.code.status(), &ErrorBody { error });
        let ApiErrorDetails { token, retry_after_ms, .. } = *self.details;
        let headers = response.headers_mut();
        if let Some(write_id) = write_id {
            headers.insert(WRITE_ID, header_value(write_id));
        }
        set_context_header(headers, &token);
        match self.code {
            ErrorCode::Failed(FailureCode::Overloaded) => {
                headers.insert(RETRY_AFTER, retry_after_ms.div_ceil(1_000).max(RETRY_AFTER_SECONDS_MIN).into());
            }
            ErrorCode::NoSuchMethod(allow) => {
                headers.insert(ALLOW, HeaderValue::from_static(allow));
            }
            ErrorCode::NotAuthenticated(challenge) => {
                headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
            }
            _ => {}
        }
        response
    }
}

impl<E: Into<Failure>> From<E> for ApiError {
    fn from(error: E) -> Self {
        let failure = error.into();
        let code = match failure.cause {
            FailureCause::MalformedReply => ErrorCode::Internal,
            _ => ErrorCode::Failed(failure.code),
        };
        let mut error = Self::new(code, failure.message);
        error.details.cause = failure.cause;
        error.details.stored = failure.stored;
        error.details.retry_after_ms = failure.retry_after_ms;
        error
    }
}

/// Returns the error for a malformed request.
pub(crate) fn bad_input(message: impl std::fmt::Display) -> ApiError {
    ApiError::failed(FailureCode::BadInput, message.to_string())
}

/// The JSON body of an error response.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Error")]
pub(crate) struct ErrorBody {
    pub(crate) error: ErrorJson,
}

/// The code, message and retry information of a failed request.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "ErrorDetail")]
pub(crate) struct ErrorJson {
    #[schemars(extend("enum" = ErrorCode::names()))]
    code: &'static str,
    message: String,
    /// Whether the same request may succeed later or on another node. Retry a write with the same write ID.
    retryable: bool,
    /// The copies that were stored even though the write failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    stored: Option<StoredJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    write_id: Option<String>,
    /// The ID with which to send the write again, as attempt 2, after a `write_id_out_of_range` error.
    #[serde(skip_serializing_if = "Option::is_none")]
    next_write_id: Option<String>,
    /// The time to wait before retrying, in milliseconds. More precise than the `Retry-After` header.
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_ms: Option<u32>,
    /// True if this request did not apply its write to a .cas table, and never will. An `outcome_unknown` then refers
    /// only to other requests with the same write ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    no_effect: Option<bool>,
    /// The cause of a `condition_failed` error: `condition_failed`, `not_a_number`, `out_of_bounds` or `canceled`.
    #[serde(skip_serializing_if = "Option::is_none")]
    outcome: Option<&'static str>,
    /// The item's current revision and value, in a `condition_failed` error.
    #[serde(skip_serializing_if = "Option::is_none")]
    current: Option<VersionsJson>,
}

impl ErrorJson {
    /// Describes a request that the state of a linearizable item did not allow.
    pub(crate) fn condition_failed(outcome: Outcome, current: &GetReply) -> Self {
        let message = format!("{}, so nothing was changed", describe_outcome(outcome));
        Self {
            outcome: Some(outcome_name(outcome)),
            current: Some(VersionsJson::new(&current.token, &current.versions)),
            ..ApiError::new(ErrorCode::ConditionFailed, message).to_basic_json()
        }
    }
}
