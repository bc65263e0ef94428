//! Verification of AWS's signatures, for S3, DynamoDB and STS: version 4, and version 2 in URLs and forms.
//!
//! 1. A constructor of [`Signature`] parses the signature of a header, a URL or a form.
//! 2. [`Verifier::verify`] makes every check that does not depend on where the signature was found.
//! 3. [`ChunkVerifier`] checks the chunks and the trailers of a body that has signatures of its own.
//!
//! Each API decides which headers must be signed, and maps [`SignatureError`] to its own codes. Signatures are compared
//! in constant time, and no error quotes one, whether received or expected.

mod canonical;
mod chunks;
#[cfg(test)]
mod tests;
mod verifier;

use std::borrow::Cow;
use std::time::{Duration, SystemTime};

use axum::http::HeaderMap;
use axum::http::header::DATE;
use quorate_protocol::types::WallTime;
use quorate_protocol::wire::Failure;

pub use self::canonical::{SignedRequest, url_decode_bytes};
pub use self::chunks::ChunkVerifier;
pub use self::verifier::{SignedContent, SigningKey, Verifier};

/// The name of the only supported algorithm of version 4.
pub const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// The parameters that make up the signature of a presigned URL.
pub const PRESIGNED_PARAMETERS: [&str; 6] =
    ["X-Amz-Algorithm", "X-Amz-Credential", "X-Amz-Date", "X-Amz-Expires", "X-Amz-Signature", "X-Amz-SignedHeaders"];
/// The header or form field with the session token of temporary credentials.
pub const SESSION_TOKEN: &str = "x-amz-security-token";
/// The largest difference between the date of a signature and the node's clock, as at AWS.
const SKEW_MAX: Duration = Duration::from_secs(15 * 60);
/// Maximum validity of a presigned URL or form of version 4 in seconds: seven days, as at AWS.
const PRESIGNED_SECONDS_MAX: u64 = 7 * 24 * 60 * 60;
/// Maximum length of a credential in bytes: the longest key ID, and a scope with a long name for its region.
const CREDENTIAL_BYTES_MAX: usize = 256;
/// The maximum number of signed headers, which is more than the listener accepts.
const SIGNED_HEADERS_MAX: usize = 1024;

/// The API that receives a signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AwsService {
    /// The S3 API.
    S3,
    /// The DynamoDB API.
    DynamoDb,
    /// The Security Token Service.
    Sts,
}

impl AwsService {
    const fn name(self) -> &'static str {
        match self {
            Self::S3 => "s3",
            Self::DynamoDb => "dynamodb",
            Self::Sts => "sts",
        }
    }
}

/// The reason for which a signature is refused. Nothing was changed. Only [`Self::AccessKey`] can be retryable.
///
/// The messages that start with a capital letter are those of AWS. SDKs recognize clock skew by their words.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum SignatureError {
    #[error("Request is missing Authentication Token")]
    MissingAuthorization,
    #[error("the header {0} must occur once, and be ASCII")]
    AmbiguousHeader(&'static str),
    #[error("the {0} must use the algorithm {ALGORITHM}")]
    UnsupportedAlgorithm(&'static str),
    #[error("the Authorization header has an unknown or repeated parameter")]
    UnknownParameter,
    #[error("Authorization header requires '{0}' parameter.")]
    MissingParameter(&'static str),
    #[error("the presigned URL has no {0} parameter")]
    MissingQueryParameter(&'static str),
    #[error("X-Amz-Expires must be at most {PRESIGNED_SECONDS_MAX} seconds")]
    InvalidLifetime,
    #[error("X-Amz-Signature must be 64 hexadecimal digits in lower case")]
    InvalidHex,
    #[error("SignedHeaders must list at most {SIGNED_HEADERS_MAX} names, each once")]
    InvalidHeaderList,
    #[error("Credential must be KEY/DATE/REGION/{}/aws4_request, in at most {CREDENTIAL_BYTES_MAX} bytes", .0.name())]
    InvalidCredential(AwsService),
    #[error("Credential should be scoped to correct service: '{}'.", .0.name())]
    WrongService(AwsService),
    #[error("Authorization header requires existence of a 'X-Amz-Date' header.")]
    MissingDate,
    #[error("X-Amz-Date must be in ISO-8601 'basic format', YYYYMMDDTHHMMSSZ")]
    InvalidDate,
    #[error("the date in the credential scope must have the form YYYYMMDD")]
    InvalidScopeDate,
    #[error("Date in Credential scope does not match X-Amz-Date")]
    WrongScopeDate,
    #[error(
        "Signature expired: {} is now earlier than {} ({} - 15 min.)",
        format_date(*.signed_at), format_date(*.now - SKEW_MAX), format_date(*.now)
    )]
    TooOld { signed_at: SystemTime, now: SystemTime },
    #[error(
        "Signature not yet current: {} is still later than {} ({} + 15 min.)",
        format_date(*.signed_at), format_date(*.now + SKEW_MAX), format_date(*.now)
    )]
    TooNew { signed_at: SystemTime, now: SystemTime },
    #[error("Request has expired")]
    Expired,
    #[error(
        "the session token (X-Amz-Security-Token) is malformed, was revoked, or belongs to another access key or \
         cluster; start a new session, or unset AWS_SESSION_TOKEN to use a permanent key"
    )]
    SessionToken,
    #[error("The provided token has expired; start a new session")]
    ExpiredSession,
    #[error(transparent)]
    AccessKey(Failure),
    #[error(
        "The request signature we calculated does not match the signature you provided. Check your secret key, and \
         that no proxy changes the path, the query or a signed header, such as Host or Accept-Encoding."
    )]
    Mismatch,
}

/// The day, region and service for which the key of a version 4 signature is derived, and the time of that signature.
#[derive(Clone, Copy)]
struct Scope<'a> {
    /// The key ID and `text`, separated by a slash.
    credential: &'a str,
    text: &'a str,
    day: &'a str,
    service: &'a str,
    /// The value of `X-Amz-Date`.
    date: &'a str,
    /// The time for which a presigned URL or form is valid, or `None` for an `Authorization` header.
    lifetime: Option<Duration>,
}

/// The signature of a request, which is well formed but not yet verified. It is not `Debug`, so it cannot be logged.
pub struct Signature<'a> {
    service: AwsService,
    key_id: &'a str,
    /// `None` in version 2, which signs with the secret itself.
    scope: Option<Scope<'a>>,
    /// The time that a policy or a version 2 URL states as its end.
    expires: Option<SystemTime>,
    /// Distinct names, in the order in which they were sent.
    signed_headers: Vec<&'a str>,
    /// The signature, in hexadecimal digits or, in version 2, in base64.
    encoded: &'a str,
}

impl<'a> Signature<'a> {
    /// Parses a credential of the form `KEY/DATE/REGION/SERVICE/aws4_request`. The region can have any name.
    fn version4(
        service: AwsService,
        credential: &'a str,
        date: &'a str,
        lifetime: Option<Duration>,
        encoded: &'a str,
    ) -> Result<Self, SignatureError> {
        let (key_id, text) = credential.split_once('/').unwrap_or_default();
        let mut parts = text.split('/');
        match [(); 5].map(|()| parts.next()) {
            [Some(day), _, Some(name), Some("aws4_request"), None] if credential.len() <= CREDENTIAL_BYTES_MAX => {
                let scope = Some(Scope { credential, text, day, service: name, date, lifetime });
                Ok(Self { service, key_id, scope, expires: None, signed_headers: Vec::new(), encoded })
            }
            _ => Err(SignatureError::InvalidCredential(service)),
        }
    }

    /// Returns the version 2 signature of a URL or a form that is valid until `expires`.
    #[must_use]
    pub fn version2(key_id: &'a str, encoded: &'a str, expires: WallTime) -> Self {
        let expires = Some(to_system_time(expires));
        Self { service: AwsService::S3, key_id, scope: None, expires, signed_headers: Vec::new(), encoded }
    }

    /// Parses the version 4 signature of a form. The holder of a signing key chooses `expires`, so the form also has
    /// the lifetime of the longest presigned URL.
    pub fn from_form(
        credential: &'a str,
        date: &'a str,
        hex: &'a str,
        expires: WallTime,
    ) -> Result<Self, SignatureError> {
        let lifetime = Some(Duration::from_secs(PRESIGNED_SECONDS_MAX));
        let signature = Self::version4(AwsService::S3, credential, date, lifetime, hex)?;
        Ok(Self { expires: Some(to_system_time(expires)), ..signature })
    }

    /// Parses the signature in the `Authorization` header.
    pub fn from_headers(service: AwsService, headers: &'a HeaderMap) -> Result<Self, SignatureError> {
        let authorization = single_header(headers, "authorization")?.ok_or(SignatureError::MissingAuthorization)?;
        let Some((ALGORITHM, parameters)) = authorization.split_once(' ') else {
            return Err(SignatureError::UnsupportedAlgorithm("Authorization header"));
        };
        let mut values = [("Credential", None), ("SignedHeaders", None), ("Signature", None)];
        for parameter in parameters.split([',', ' ', '\t']).filter(|parameter| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').unwrap_or_default();
            let Some((_, slot @ None)) = values.iter_mut().find(|(known, _)| *known == name) else {
                return Err(SignatureError::UnknownParameter);
            };
            *slot = Some(value);
        }
        let [credential, names, hex] = values.map(|(name, value)| value.ok_or(SignatureError::MissingParameter(name)));
        let signed_headers = parse_header_list(names?)?;
        let date = single_header(headers, "x-amz-date")?.ok_or(SignatureError::MissingDate)?;
        Ok(Self { signed_headers, ..Self::version4(service, credential?, date, None, hex?)? })
    }

    /// Parses the signature of a presigned URL from its decoded parameters, whose names must be distinct.
    pub fn from_query(service: AwsService, query: &'a [(String, String)]) -> Result<Self, SignatureError> {
        let mut values = [""; PRESIGNED_PARAMETERS.len()];
        for (slot, wanted) in values.iter_mut().zip(PRESIGNED_PARAMETERS) {
            let found = query.iter().find(|(name, value)| name == wanted && !value.is_empty());
            *slot = &found.ok_or(SignatureError::MissingQueryParameter(wanted))?.1;
        }
        let [algorithm, credential, date, seconds, hex, names] = values;
        let Ok(seconds @ ..=PRESIGNED_SECONDS_MAX) = seconds.parse() else {
            return Err(SignatureError::InvalidLifetime);
        };
        if algorithm != ALGORITHM {
            return Err(SignatureError::UnsupportedAlgorithm("presigned URL"));
        }
        // A URL's uploads are limited by the text of its signature, which must therefore have only one spelling.
        if !is_hex_digest(hex) {
            return Err(SignatureError::InvalidHex);
        }
        let signed_headers = parse_header_list(names)?;
        Ok(Self {
            signed_headers,
            ..Self::version4(service, credential, date, Some(Duration::from_secs(seconds)), hex)?
        })
    }

    /// Returns the time of the signature by its client's clock, unless the date is invalid.
    #[must_use]
    pub fn signed_at(&self) -> Option<WallTime> {
        let elapsed = parse_date(self.scope?.date)?.duration_since(SystemTime::UNIX_EPOCH).ok()?;
        elapsed.as_millis().try_into().ok().map(WallTime::from_millis)
    }

    /// Returns the names of the headers that the signature claims to cover.
    #[must_use]
    pub fn signed_headers(&self) -> &[&'a str] {
        &self.signed_headers
    }

    /// Returns whether the signature is that of a URL or a form.
    #[must_use]
    pub const fn is_presigned(&self) -> bool {
        !matches!(self.scope, Some(Scope { lifetime: None, .. }))
    }
}

/// Splits `SignedHeaders`. A name that is listed many times would make the node hash a large header as often.
fn parse_header_list(list: &str) -> Result<Vec<&str>, SignatureError> {
    let mut names = Vec::with_capacity(16);
    names.extend(list.split(';').take(SIGNED_HEADERS_MAX + 1));
    let is_valid = names.len() <= SIGNED_HEADERS_MAX && sorted(&names).is_sorted_by(|a, b| a < b);
    if is_valid { Ok(names) } else { Err(SignatureError::InvalidHeaderList) }
}

/// Sorts the names of headers, unless the client has done so.
fn sorted<'a, 'b>(names: &'a [&'b str]) -> Cow<'a, [&'b str]> {
    let mut names = Cow::from(names);
    if !names.is_sorted() {
        names.to_mut().sort_unstable();
    }
    names
}

/// Returns the value of a header that must not be repeated, because a proxy and the node might use different
/// occurrences.
pub fn single_header<'a>(headers: &'a HeaderMap, name: &'static str) -> Result<Option<&'a str>, SignatureError> {
    let mut values = headers.get_all(name).iter();
    match (values.next().map(|value| value.to_str()), values.next()) {
        (None, _) => Ok(None),
        (Some(Ok(value)), None) => Ok(Some(value)),
        _ => Err(SignatureError::AmbiguousHeader(name)),
    }
}

/// Sets the `Date` header of a response to `now`. SDKs adjust the dates of their signatures to this header, and hyper
/// would take it from the uncorrected clock.
pub fn set_response_date(headers: &mut HeaderMap, now: WallTime) {
    let date = httpdate::fmt_http_date(to_system_time(now));
    headers.insert(DATE, date.try_into().expect("a date is ASCII"));
}

/// Converts the node's time, up to the start of the year 9999. The date formatters panic after that year.
fn to_system_time(now: WallTime) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(now.as_millis().min(253_370_764_800_000))
}

/// Parses a time of the form `20150830T123600Z`.
fn parse_date(text: &str) -> Option<SystemTime> {
    let &[y1, y2, y3, y4, m1, m2, d1, d2, b'T', h1, h2, i1, i2, s1, s2, b'Z'] = text.as_bytes() else { return None };
    let extended = [y1, y2, y3, y4, b'-', m1, m2, b'-', d1, d2, b'T', h1, h2, b':', i1, i2, b':', s1, s2, b'Z'];
    humantime::parse_rfc3339(str::from_utf8(&extended).ok()?).ok()
}

/// Formats a time like `X-Amz-Date`.
#[must_use]
pub fn format_date(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string().replace(['-', ':'], "")
}

/// Returns the SHA-256 digest of `bytes` in the form in which it is signed.
#[must_use]
pub fn hex_digest(bytes: &[u8]) -> String {
    hex::encode(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes))
}

/// Returns whether `text` has the form of a [`hex_digest`].
#[must_use]
pub fn is_hex_digest(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
}
