//! The rules of the DynamoDB API for signatures, which [`quorate_frontend::sigv4`] verifies.

use axum::http::HeaderMap;
use quorate_frontend::sigv4::{AwsService, Signature, SignatureError, single_header};
use quorate_protocol::types::WallTime;

use crate::error::{Rejection, RequestError};

const INVALID_HEADER_LIST: &str = "SignedHeaders must be sorted, in lower case, and list no header twice";

/// Parses the signature of a request, and makes the checks that need neither the secret nor the body.
pub(crate) fn parse_signature(headers: &HeaderMap, now: WallTime) -> Result<Signature<'_>, RequestError> {
    let signature = Signature::from_headers(AwsService::DynamoDb, headers)?;
    signature.validate(now)?;
    let incomplete = |message: &str| Err(Rejection::IncompleteSignature.with(message));
    let names = signature.signed_headers();
    if !names.is_sorted() || names.iter().any(|name| name.bytes().any(|byte| byte.is_ascii_uppercase())) {
        return incomplete(INVALID_HEADER_LIST);
    }
    if !names.iter().all(|name| headers.contains_key(*name)) {
        return incomplete("SignedHeaders lists a header that the request lacks; a proxy may have removed it");
    }
    for required in ["host", "x-amz-target"] {
        single_header(headers, required)?;
        if !names.contains(&required) {
            return incomplete(&format!("'{required}' must be a 'SignedHeader' in the AWS Authorization."));
        }
    }
    Ok(signature)
}

impl From<SignatureError> for RequestError {
    fn from(error: SignatureError) -> Self {
        let rejection = match error {
            SignatureError::InvalidHeaderList => return Rejection::IncompleteSignature.with(INVALID_HEADER_LIST),
            SignatureError::MissingAuthorization => Rejection::MissingToken,
            SignatureError::WrongService(_)
            | SignatureError::InvalidScopeDate
            | SignatureError::WrongScopeDate
            | SignatureError::TooOld { .. }
            | SignatureError::TooNew { .. }
            | SignatureError::Mismatch => Rejection::InvalidSignature,
            _ => Rejection::IncompleteSignature,
        };
        rejection.with(error.to_string())
    }
}
