//! The errors of S3 requests, and the conversion of object store errors to them.

mod code;

use std::fmt::{self, Display};

use axum::http::{HeaderMap, StatusCode};
use quorate_frontend::request_record::{self, Outcome};
use quorate_model::objects::{LabelError, NameError, ObjectCondition, ObjectError, ObjectName, TagError};
use quorate_protocol::wire::{Failure, FailureCause, FailureCode};

pub(crate) use self::code::S3ErrorCode;

pub(crate) type S3Result<T> = Result<T, S3Error>;

/// The contents of an error response.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{}: {message}", .code.as_str())]
pub(crate) struct S3Error {
    pub(crate) code: S3ErrorCode,
    pub(crate) status: StatusCode,
    pub(crate) message: String,
    /// Whether values were inserted into the message, which may be from the request.
    pub(crate) is_formatted: bool,
    /// The names and texts of additional elements.
    pub(crate) details: Vec<(&'static str, String)>,
    pub(crate) headers: Option<Box<HeaderMap>>,
}

impl S3Error {
    /// Creates an error with the usual status of `code`.
    pub(crate) const fn with_message(code: S3ErrorCode, message: String) -> Self {
        Self { code, status: code.status(), message, is_formatted: false, details: Vec::new(), headers: None }
    }

    /// Implements [`s3_error`].
    pub(crate) fn format(code: S3ErrorCode, message: fmt::Arguments<'_>) -> Self {
        Self { is_formatted: message.as_str().is_none(), ..Self::with_message(code, message.to_string()) }
    }

    /// Adds an element to the error's document.
    pub(crate) fn detail(mut self, name: &'static str, value: impl Display) -> Self {
        self.details.push((name, value.to_string()));
        self
    }

    /// Adds the error to the record of the current request.
    pub(crate) fn record(&self) {
        let outcome = if self.code == S3ErrorCode::QuotaExceeded { Outcome::OverQuota } else { self.status.into() };
        // A client needs no grant to be denied, and must not choose the reason that operators read.
        let reason = if outcome == Outcome::Denied && self.is_formatted { "" } else { &self.message };
        request_record::update(|record| record.set_error(outcome, self.code.as_str(), reason));
    }
}

/// Creates an [`S3Error`] from the name of its code, and the arguments of `format!`.
macro_rules! s3_error {
    ($code:ident, $($message:tt)+) => {
        $crate::error::S3Error::format($crate::error::S3ErrorCode::$code, format_args!($($message)+))
    };
}
pub(crate) use s3_error;

/// Converts an object store error to the corresponding S3 error code and message.
pub(super) fn to_s3_error(error: ObjectError<Failure>) -> S3Error {
    use S3ErrorCode as Code;
    let text = error.to_string();
    let code = match error {
        ObjectError::NoSuchBucket(name) => {
            return s3_error!(NoSuchBucket, "The specified bucket does not exist").detail("BucketName", name);
        }
        ObjectError::BucketExists(name) => {
            let text = "Your previous request to create the named bucket succeeded and you already own it.";
            return s3_error!(BucketAlreadyOwnedByYou, "{text}").detail("BucketName", name);
        }
        ObjectError::BucketNotEmpty(name) => {
            return s3_error!(BucketNotEmpty, "The bucket you tried to delete is not empty").detail("BucketName", name);
        }
        ObjectError::NoSuchObject(_, name) => return no_such_key(&name),
        ObjectError::NoSuchVersion(name, id) => {
            let error = s3_error!(NoSuchVersion, "The specified version does not exist.");
            return error.detail("Key", name.as_str()).detail("VersionId", id);
        }
        ObjectError::PartTooSmall { number, found, min } => {
            let error =
                s3_error!(EntityTooSmall, "Your proposed upload is smaller than the minimum allowed object size.");
            return error.detail("ProposedSize", found).detail("MinSizeAllowed", min).detail("PartNumber", number);
        }
        ObjectError::ConditionFailed(ObjectCondition::Absent) => return precondition_failed("If-None-Match"),
        ObjectError::ConditionFailed(_) => return precondition_failed("If-Match"),
        ObjectError::BucketHasNewerObject(_) | ObjectError::BucketHasUnlistedVersions(_) => Code::BucketNotEmpty,
        ObjectError::DeleteMarker { .. } => Code::NoSuchKey,
        ObjectError::Contended => Code::SlowDown,
        ObjectError::Name(NameError::InvalidBucket(_)) => Code::InvalidBucketName,
        ObjectError::Name(NameError::TooLong(_)) => Code::KeyTooLongError,
        ObjectError::Name(_) | ObjectError::InvalidSnapshot(_) => Code::InvalidArgument,
        ObjectError::Labels(LabelError::Tags(TagError::TooMany(_))) => {
            return s3_error!(BadRequest, "Object tags cannot be greater than 10");
        }
        ObjectError::Labels(LabelError::Tags(TagError::ReservedKey)) => {
            return s3_error!(InvalidTag, "Your TagKey cannot be prefixed with aws:");
        }
        ObjectError::Labels(LabelError::Tags(_)) => Code::InvalidTag,
        ObjectError::Labels(LabelError::Headers(_) | LabelError::Entries(_)) => Code::RequestHeaderSectionTooLarge,
        ObjectError::Labels(LabelError::Metadata(_)) => Code::MetadataTooLarge,
        ObjectError::NoSuchUpload | ObjectError::UploadAbandoned => Code::NoSuchUpload,
        ObjectError::NoSuchPart(_) => Code::InvalidPart,
        ObjectError::InvalidPartOrder => Code::InvalidPartOrder,
        ObjectError::ConfigTooLarge(_) => Code::InvalidRequest,
        ObjectError::TooLarge => Code::EntityTooLarge,
        ObjectError::Source(source) => return body_error(source),
        ObjectError::Replaced | ObjectError::Incomplete { .. } => Code::ServiceUnavailable,
        ObjectError::Record(_)
        | ObjectError::UndecodableHead(_)
        | ObjectError::UndecodableVersion(..)
        | ObjectError::OtherVersion(_)
        | ObjectError::OutcomeUnknown(_) => Code::InternalError,
        ObjectError::Store(failure) if failure.cause == FailureCause::StorageQuota => Code::QuotaExceeded,
        ObjectError::Store(failure) => match failure.code {
            FailureCode::Overloaded | FailureCode::TooManySiblings => Code::SlowDown,
            FailureCode::BadInput | FailureCode::Conflict => Code::InvalidRequest,
            FailureCode::TooLarge => Code::EntityTooLarge,
            FailureCode::NotAllowed => Code::AccessDenied,
            // SDKs would retry a 503.
            FailureCode::DiskFull => Code::InsufficientStorage,
            _ => Code::ServiceUnavailable,
        },
    };
    S3Error::with_message(code, text)
}

/// Converts the error of a body stream or of its verification.
pub(super) fn body_error(error: std::io::Error) -> S3Error {
    error.downcast().unwrap_or_else(|error| S3Error::with_message(S3ErrorCode::IncompleteBody, error.to_string()))
}

/// Returns an `InvalidArgument` error that names the header or parameter and its value.
pub(super) fn invalid_argument(name: &str, value: impl Display, message: &str) -> S3Error {
    s3_error!(InvalidArgument, "{message}").detail("ArgumentName", name).detail("ArgumentValue", value)
}

/// Returns a converter like [`to_s3_error`] that includes the upload ID in `NoSuchUpload` errors.
pub(super) fn to_upload_error(id: &str) -> impl Fn(ObjectError<Failure>) -> S3Error {
    move |error| match error {
        ObjectError::NoSuchUpload => no_such_upload(id),
        error => to_s3_error(error),
    }
}

pub(super) fn no_such_key(name: &ObjectName) -> S3Error {
    s3_error!(NoSuchKey, "The specified key does not exist.").detail("Key", name.as_str())
}

pub(super) fn no_such_upload(id: &str) -> S3Error {
    let text = "The specified upload does not exist. The upload ID may be invalid, or the upload may have been aborted \
                or completed.";
    s3_error!(NoSuchUpload, "{text}").detail("UploadId", id)
}

/// Returns a `PreconditionFailed` error that names the failed conditional header.
pub(super) fn precondition_failed(condition: &str) -> S3Error {
    let text = "At least one of the pre-conditions you specified did not hold";
    s3_error!(PreconditionFailed, "{text}").detail("Condition", condition)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_outcome_returns_500_whatever_its_cause() {
        for code in [FailureCode::OutcomeUnknown, FailureCode::Overloaded, FailureCode::Conflict] {
            let error = to_s3_error(ObjectError::OutcomeUnknown(Box::new(Failure::new(code, "no reply"))));
            assert_eq!(error.status, 500);
        }
    }
}
