//! Cross-origin resource sharing: the rules of a bucket, preflight requests, and the headers of other responses.

use std::sync::Arc;

use axum::http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, VARY,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use axum::response::Response;
use quorate_model::objects::{BucketConfig, BucketName, CorsRule};

use super::{cached_config, configure, not_configured, read_config};
use crate::error::{S3Result, s3_error};
use crate::request::{S3Request, header_text};
use crate::response::{self, set_header};
use crate::state::S3Shared;
use crate::xml::{XmlElement, XmlFields, malformed};
use crate::xml_writer::XmlWriter;

const RULES_MAX: usize = BucketConfig::CORS_RULES_MAX;
const VALUES_MAX: usize = BucketConfig::CORS_VALUES_MAX;
/// The maximum number of headers in a preflight request, each of which is compared with the rules.
const REQUESTED_HEADERS_MAX: usize = 128;
const METHODS: [&str; 5] = ["GET", "PUT", "HEAD", "POST", "DELETE"];

pub(crate) async fn put(request: &S3Request) -> S3Result<Response> {
    let rules = parse_rules(request.xml("CORSConfiguration").await?)?;
    configure(request, format!("rules={}", rules.len()), |config| config.cors.clone_from(&rules)).await
}

pub(crate) async fn delete(request: &S3Request) -> S3Result<Response> {
    configure(request, "none", |config| config.cors.clear()).await
}

pub(crate) async fn get(request: &S3Request) -> S3Result<Response> {
    let rules = read_config(request).await?.cors;
    if rules.is_empty() {
        return Err(not_configured(request, "NoSuchCORSConfiguration", "The CORS configuration does not exist"));
    }
    let mut xml = XmlWriter::without_namespace("CORSConfiguration");
    for rule in rules {
        xml.open("CORSRule").repeated("AllowedHeader", &rule.headers).repeated("AllowedMethod", &rule.methods);
        xml.repeated("AllowedOrigin", &rule.origins).repeated("ExposeHeader", &rule.expose_headers);
        xml.optional("ID", rule.id).optional("MaxAgeSeconds", rule.max_age_seconds).close();
    }
    Ok(xml.respond())
}

fn parse_rules(document: XmlElement) -> S3Result<Vec<CorsRule>> {
    let rules = document.fields(|document| Ok(document.all("CORSRule")))?;
    let rules = rules.into_iter().map(|rule| rule.fields(parse_rule)).collect::<S3Result<Vec<_>>>()?;
    let values = rules.iter().flat_map(|rule| [&rule.origins, &rule.methods, &rule.headers, &rule.expose_headers]);
    if !(1..=RULES_MAX).contains(&rules.len()) || values.flatten().count() > VALUES_MAX {
        return Err(malformed(format!("specify 1 to {RULES_MAX} rules with at most {VALUES_MAX} values in total")));
    }
    Ok(rules)
}

fn parse_rule(fields: &mut XmlFields) -> S3Result<CorsRule> {
    let mut list = |name| fields.all(name).into_iter().map(XmlElement::value).collect::<S3Result<Vec<String>>>();
    let origins = list("AllowedOrigin")?;
    let methods = list("AllowedMethod")?;
    let headers = list("AllowedHeader")?;
    let expose_headers = list("ExposeHeader")?;
    if origins.is_empty() || methods.is_empty() {
        return Err(malformed("a CORSRule needs an AllowedOrigin and an AllowedMethod"));
    }
    if let Some(method) = methods.iter().find(|method| !METHODS.contains(&method.as_str())) {
        return Err(s3_error!(
            InvalidRequest,
            "Found unsupported HTTP method in CORS config. Unsupported method is {method}"
        ));
    }
    if let Some(pattern) = origins.iter().chain(&headers).find(|pattern| pattern.matches('*').count() > 1) {
        return Err(s3_error!(InvalidRequest, "the origin or header {pattern:?} cannot have more than one wildcard"));
    }
    if let Some(name) = expose_headers.iter().find(|name| name.contains('*') || name.parse::<HeaderName>().is_err()) {
        return Err(s3_error!(InvalidRequest, "invalid ExposeHeader {name:?}; use a header name without a wildcard"));
    }
    let max_age = fields.value::<i32>("MaxAgeSeconds")?.map(u32::try_from).transpose();
    let max_age_seconds = max_age.map_err(|_| malformed("MaxAgeSeconds cannot be negative"))?;
    Ok(CorsRule { id: fields.text("ID")?, origins, methods, headers, expose_headers, max_age_seconds })
}

/// Answers an `OPTIONS` request. A missing bucket gets the same response as one without a matching rule.
pub(crate) async fn preflight(shared: &Arc<S3Shared>, bucket: &BucketName, headers: &HeaderMap) -> S3Result<Response> {
    let bad_request = |message: &str| s3_error!(BadRequest, "{message}");
    let origin_and_method = header_text(headers, ORIGIN).zip(header_text(headers, ACCESS_CONTROL_REQUEST_METHOD));
    let (origin, method) =
        origin_and_method.ok_or_else(|| bad_request("OPTIONS needs Origin and Access-Control-Request-Method"))?;
    let names = header_text(headers, ACCESS_CONTROL_REQUEST_HEADERS).unwrap_or_default();
    let names: Vec<_> = names.split(',').map(str::trim).filter(|name| !name.is_empty()).collect();
    if names.len() > REQUESTED_HEADERS_MAX {
        return Err(bad_request(&format!("a preflight request can name at most {REQUESTED_HEADERS_MAX} headers")));
    }
    let cached = cached_config(shared, bucket).await?;
    let Some(rule) = cached.as_deref().and_then(|loaded| find_rule(&loaded.config.cors, origin, method, &names)) else {
        return Err(s3_error!(
            AccessForbidden,
            "no CORS rule of the bucket allows this origin, method and headers; add one with PutBucketCors"
        ));
    };
    let mut response = response::empty(StatusCode::OK);
    allow(rule, origin, response.headers_mut());
    if !names.is_empty() {
        set_header(response.headers_mut(), ACCESS_CONTROL_ALLOW_HEADERS, names.join(", "));
    }
    Ok(response)
}

/// A request with an `Origin` header, other than a preflight request.
pub(crate) struct CorsRequest {
    bucket: BucketName,
    origin: String,
    method: Method,
}

impl CorsRequest {
    pub(crate) fn new(bucket: &BucketName, method: &Method, headers: &HeaderMap) -> Option<Self> {
        Some(Self { origin: header_text(headers, ORIGIN)?.to_owned(), bucket: bucket.clone(), method: method.clone() })
    }

    /// Adds the headers of the matching rule to a response. If the rules cannot be read, it adds none, so the browser
    /// withholds the response. An error would misreport a write that has been applied.
    pub(crate) async fn add_headers(self, shared: &Arc<S3Shared>, headers: &mut HeaderMap) {
        let cached = cached_config(shared, &self.bucket).await.ok().flatten();
        if let Some(loaded) = cached.as_deref()
            && let Some(rule) = find_rule(&loaded.config.cors, &self.origin, self.method.as_str(), &[])
        {
            allow(rule, &self.origin, headers);
        }
    }
}

/// Adds `Vary` to a response. A cache could otherwise reuse a response without CORS headers for a script's request.
pub(crate) fn add_vary(headers: &mut HeaderMap) {
    headers.entry(VARY).or_insert(HeaderValue::from_static("Origin"));
}

fn find_rule<'a>(rules: &'a [CorsRule], origin: &str, method: &str, headers: &[&str]) -> Option<&'a CorsRule> {
    let any_matches = |patterns: &[String], text: &str| patterns.iter().any(|pattern| matches_pattern(pattern, text));
    rules.iter().find(|rule| {
        rule.methods.iter().any(|allowed| allowed == method)
            && any_matches(&rule.origins, origin)
            && headers.iter().all(|name| any_matches(&rule.headers, name))
    })
}

/// Returns whether `text` matches a pattern with at most one `*`, ignoring case.
fn matches_pattern(pattern: &str, text: &str) -> bool {
    let Some((prefix, suffix)) = pattern.split_once('*') else { return pattern.eq_ignore_ascii_case(text) };
    let Some((start, rest)) = text.split_at_checked(prefix.len()) else { return false };
    let end = rest.len().checked_sub(suffix.len()).and_then(|at| rest.get(at..));
    start.eq_ignore_ascii_case(prefix) && end.is_some_and(|end| end.eq_ignore_ascii_case(suffix))
}

fn allow(rule: &CorsRule, origin: &str, headers: &mut HeaderMap) {
    if rule.origins.iter().any(|pattern| pattern == "*") {
        set_header(headers, ACCESS_CONTROL_ALLOW_ORIGIN, "*");
    } else {
        set_header(headers, ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        set_header(headers, ACCESS_CONTROL_ALLOW_CREDENTIALS, "true");
    }
    set_header(headers, ACCESS_CONTROL_ALLOW_METHODS, rule.methods.join(", "));
    // A script cannot complete a multipart upload without the ETags of the parts.
    let others = rule.expose_headers.iter().filter(|name| !name.eq_ignore_ascii_case("etag"));
    set_header(headers, ACCESS_CONTROL_EXPOSE_HEADERS, others.fold("ETag".to_owned(), |all, name| all + ", " + name));
    if let Some(seconds) = rule.max_age_seconds {
        headers.insert(ACCESS_CONTROL_MAX_AGE, seconds.into());
    }
    set_header(headers, VARY, "Origin, Access-Control-Request-Headers, Access-Control-Request-Method");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_must_match_both_ends_without_overlap() {
        for (pattern, text, expected) in [
            ("https://*.a.test", "https://x.A.test", true),
            ("https://*.a.test", "https://x.a.test.evil", false),
            ("https://*.a.test", "http://x.a.test", false),
            ("https://a.test", "https://a.test:1", false),
            ("ab*ba", "aba", false),
            ("a*a", "\u{fc}\u{fc}", false),
            ("*", "null", true),
        ] {
            assert_eq!(matches_pattern(pattern, text), expected, "{pattern} {text}");
        }
    }
}
