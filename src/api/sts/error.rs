//! The errors of STS, with the codes on which SDKs act. No request changes anything, so every retry is safe.

use axum::http::StatusCode;
use quorate_frontend::request_record::Outcome;
use quorate_frontend::sigv4::SignatureError;
use quorate_protocol::wire::{Failure, FailureCode, RequestId};

use crate::xml::Elements;

/// The maximum length of a message in characters. It can quote a part of the request.
const MESSAGE_CHARS_MAX: usize = 1024;

/// The type of an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorCode {
    AccessDenied,
    /// The session that has signed the request has expired.
    ExpiredSession,
    /// The web identity token has expired.
    ExpiredWebToken,
    /// The keys of the issuer cannot be fetched. SDKs retry.
    IdpCommunication,
    IncompleteSignature,
    InvalidAction,
    /// The access key or the session token is invalid.
    InvalidClientTokenId,
    InvalidIdentityToken,
    MalformedPolicyDocument,
    MissingAuthenticationToken,
    PackedPolicyTooLarge,
    ServiceUnavailable,
    SignatureDoesNotMatch,
    Throttling,
    Validation,
}

impl ErrorCode {
    /// Returns an error of this type.
    pub(crate) fn with(self, message: impl Into<String>) -> StsError {
        StsError { code: self, message: message.into().chars().take(MESSAGE_CHARS_MAX).collect() }
    }

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::AccessDenied => "AccessDenied",
            Self::ExpiredSession => "ExpiredToken",
            Self::ExpiredWebToken => "ExpiredTokenException",
            Self::IdpCommunication => "IDPCommunicationError",
            Self::IncompleteSignature => "IncompleteSignature",
            Self::InvalidAction => "InvalidAction",
            Self::InvalidClientTokenId => "InvalidClientTokenId",
            Self::InvalidIdentityToken => "InvalidIdentityToken",
            Self::MalformedPolicyDocument => "MalformedPolicyDocument",
            Self::MissingAuthenticationToken => "MissingAuthenticationToken",
            Self::PackedPolicyTooLarge => "PackedPolicyTooLarge",
            Self::ServiceUnavailable => "ServiceUnavailable",
            Self::SignatureDoesNotMatch => "SignatureDoesNotMatch",
            Self::Throttling => "Throttling",
            Self::Validation => "ValidationError",
        }
    }

    pub(crate) const fn status(self) -> StatusCode {
        match self {
            Self::AccessDenied
            | Self::ExpiredSession
            | Self::InvalidClientTokenId
            | Self::MissingAuthenticationToken
            | Self::SignatureDoesNotMatch => StatusCode::FORBIDDEN,
            Self::ServiceUnavailable => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::BAD_REQUEST,
        }
    }

    /// Classifies the request. The message of an error that is not `Invalid` is logged.
    pub(crate) fn outcome(self) -> Outcome {
        match self {
            Self::ExpiredWebToken | Self::InvalidIdentityToken => Outcome::Denied,
            Self::IdpCommunication | Self::Throttling => Outcome::Failed,
            _ => self.status().into(),
        }
    }
}

/// A failed request. Its message never has a token, a secret, or a claim that was not verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StsError {
    pub(crate) code: ErrorCode,
    pub(crate) message: String,
}

impl StsError {
    pub(crate) fn to_xml(&self, id: RequestId) -> String {
        let side = if self.code.status().is_server_error() { "Receiver" } else { "Sender" };
        let error =
            Elements::default().text("Type", side).text("Code", self.code.name()).text("Message", &self.message);
        Elements::default().group("Error", &error).text("RequestId", &id.to_string()).into_document("ErrorResponse")
    }
}

impl From<Failure> for StsError {
    fn from(failure: Failure) -> Self {
        let code = match failure.code {
            FailureCode::NotAllowed => ErrorCode::AccessDenied,
            FailureCode::Overloaded => ErrorCode::Throttling,
            FailureCode::BadInput | FailureCode::TooLarge => ErrorCode::Validation,
            _ => ErrorCode::ServiceUnavailable,
        };
        code.with(failure.message)
    }
}

impl From<SignatureError> for StsError {
    fn from(error: SignatureError) -> Self {
        let code = match error {
            SignatureError::AccessKey(failure) if failure.code != FailureCode::NotAllowed => return failure.into(),
            SignatureError::AccessKey(_) | SignatureError::SessionToken => ErrorCode::InvalidClientTokenId,
            SignatureError::ExpiredSession => ErrorCode::ExpiredSession,
            SignatureError::MissingAuthorization => ErrorCode::MissingAuthenticationToken,
            SignatureError::WrongService(_)
            | SignatureError::InvalidScopeDate
            | SignatureError::WrongScopeDate
            | SignatureError::TooOld { .. }
            | SignatureError::TooNew { .. }
            | SignatureError::Mismatch => ErrorCode::SignatureDoesNotMatch,
            _ => ErrorCode::IncompleteSignature,
        };
        code.with(error.to_string())
    }
}
