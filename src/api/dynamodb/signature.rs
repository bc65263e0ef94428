//! The rules of the DynamoDB API for signatures, which [`quorate_frontend::sigv4`] verifies.

use axum::http::HeaderMap;
use quorate_dynamodb::{Invocation, Operation};
use quorate_frontend::sigv4::{AwsService, Signature, SignatureError, Verifier, single_header};
use quorate_model::item_store::Attempt;
use quorate_protocol::access::AccessLevel;
use quorate_protocol::wire::FailureCode;

use crate::error::{Rejection, RequestError};

const INVALID_HEADER_LIST: &str = "SignedHeaders must be sorted, in lower case, and list no header twice";

/// Parses the signature of a request, and makes the checks that do not need the body.
pub(crate) fn parse_signature<'a>(headers: &'a HeaderMap, verifier: &Verifier) -> Result<Signature<'a>, RequestError> {
    let signature = Signature::from_headers(AwsService::DynamoDb, headers)?;
    verifier.validate(&signature, headers)?;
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

/// Identifies a write by the headers with which the AWS SDKs describe their retries. `payload` is the body's digest.
///
/// An ID that returns with another stored credential, operation or body belongs to another request.
pub(crate) fn parse_invocation(
    headers: &HeaderMap,
    signature: &Signature<'_>,
    credential_id: &str,
    operation: Operation,
    payload: &str,
) -> Option<Invocation> {
    if operation.level() != AccessLevel::Write {
        return None;
    }
    let id = headers.get("amz-sdk-invocation-id").filter(|id| !id.is_empty())?;
    let retry = headers.get("amz-sdk-request").and_then(|value| value.to_str().ok()).unwrap_or_default();
    let has_field = |wanted| retry.split(';').any(|field| field.trim() == wanted);
    let attempt = if has_field("attempt=1") { Attempt::First } else { Attempt::Repeat };
    let parts = [credential_id.as_bytes(), id.as_bytes(), operation.name().as_bytes(), payload.as_bytes()];
    let invocation = Invocation::new(&parts, signature.signed_at()?, attempt);
    Some(if has_field("max=1") { invocation.without_retries() } else { invocation })
}

impl From<SignatureError> for RequestError {
    fn from(error: SignatureError) -> Self {
        let rejection = match error {
            SignatureError::InvalidHeaderList => return Rejection::IncompleteSignature.with(INVALID_HEADER_LIST),
            SignatureError::AccessKey(failure) if failure.code == FailureCode::NotAllowed => {
                let message = format!("The security token included in the request is invalid: {failure}");
                return Rejection::UnrecognizedClient.with(message);
            }
            SignatureError::AccessKey(failure) => return failure.into(),
            SignatureError::SessionToken => Rejection::UnrecognizedClient,
            SignatureError::ExpiredSession => Rejection::ExpiredToken,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_with_another_key_operation_or_body_is_another_request() {
        let parse = |key: &str, id: &str, operation, payload| {
            let scope = format!("{key}/20250720/us-east-1/dynamodb/aws4_request");
            let hex = "0".repeat(64);
            let authorization = format!("AWS4-HMAC-SHA256 Credential={scope}, SignedHeaders=host, Signature={hex}");
            let mut headers = HeaderMap::new();
            headers.insert("authorization", authorization.parse().unwrap());
            headers.insert("x-amz-date", "20250720T082640Z".parse().unwrap());
            headers.insert("amz-sdk-invocation-id", id.parse().unwrap());
            let signature = Signature::from_headers(AwsService::DynamoDb, &headers).unwrap();
            parse_invocation(&headers, &signature, key, operation, payload)
        };
        let request = parse("KEY", "id", Operation::PutItem, "body");
        assert!(request.is_some() && request == parse("KEY", "id", Operation::PutItem, "body"));
        assert_ne!(request, parse("OTHER", "id", Operation::PutItem, "body"));
        assert_ne!(request, parse("KEY", "id", Operation::UpdateItem, "body"));
        assert_ne!(request, parse("KEY", "id", Operation::PutItem, "other"));
        assert_eq!(parse("KEY", "", Operation::PutItem, "body"), None);
    }
}
