//! Bucket policies, which can let anyone read objects, list them or query the bucket's region, and can demand TLS.
//!
//! A policy with anything else is refused whole. Ignoring a `Deny` or a condition would publish too much. Readers of a
//! stored policy rely on that, and take every `Deny` for a TLS statement.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use axum::http::header::CONTENT_TYPE;
use axum::response::Response;
use quorate_frontend::access::policy_document::{
    StringOperator, VARIABLE, check_keys, elements, is_anyone, parse_conditions, parse_statements, require, unsupported,
};
use quorate_model::objects::{BucketName, ObjectName, PublicReadPolicy};
use quorate_protocol::formats::GatedFix;
use serde_json::{Value, json};

use super::access_block::{blocked, check_cluster_setting};
use super::{configure, not_configured, read_config, try_configure};
use crate::error::{S3Result, s3_error};
use crate::request::S3Request;
use crate::response::set_header;
use crate::xml_writer::XmlWriter;

/// The maximum size of a policy, as in Amazon S3.
const POLICY_BYTES_MAX: usize = 20 << 10;
const GET_OBJECT: &str = "s3:GetObject";
const GET_OBJECT_VERSION: &str = "s3:GetObjectVersion";
const LIST_BUCKET: &str = "s3:ListBucket";
const GET_BUCKET_LOCATION: &str = "s3:GetBucketLocation";
const ACTIONS: [&str; 4] = [GET_OBJECT, GET_OBJECT_VERSION, LIST_BUCKET, GET_BUCKET_LOCATION];
/// The minimum TLS versions that a statement can demand. The listeners accept only the highest.
const TLS_VERSIONS: RangeInclusive<f64> = 1.0..=1.3;

pub(crate) async fn put(request: &S3Request) -> S3Result<Response> {
    let bucket = request.bucket();
    let document = request.read_document(&request.checksums()).await?;
    let policy = parse(bucket, document).map_err(|reason| {
        s3_error!(
            MalformedPolicy,
            "{reason}; a policy can only allow the principal * to use s3:GetObject on arn:aws:s3:::{bucket}/PREFIX*, \
             and s3:ListBucket or s3:GetBucketLocation on arn:aws:s3:::{bucket}; it can only deny the principal * to \
             use s3:* if aws:SecureTransport is false, or if s3:TlsVersion is less than a version up to 1.3"
        )
    })?;
    if policy.requires_tls() && !request.shared.formats().enables(GatedFix::SharedCluster) {
        return Err(s3_error!(
            MalformedPolicy,
            "a statement that demands TLS needs format level {}; nothing was changed; upgrade all nodes, and run \
             `quorate cluster enable-formats`",
            GatedFix::SharedCluster.level()
        ));
    }
    try_configure(request, &policy, |config| {
        if policy.is_public() {
            check_cluster_setting(&request.shared, "a public policy")?;
            if config.public_access_block.is_some_and(|block| block.block_public_policy) {
                return Err(blocked("BlockPublicPolicy", "a public policy"));
            }
        }
        config.policy = Some(policy.clone());
        Ok(())
    })
    .await
}

pub(crate) async fn delete(request: &S3Request) -> S3Result<Response> {
    configure(request, "none", |config| config.policy = None).await
}

pub(crate) async fn get(request: &S3Request) -> S3Result<Response> {
    let mut response = Response::new(read_policy(request).await?.document.into());
    set_header(response.headers_mut(), CONTENT_TYPE, "application/json");
    Ok(response)
}

/// Handles `GetBucketPolicyStatus`. It describes the policy, even while that is suspended.
pub(crate) async fn status(request: &S3Request) -> S3Result<Response> {
    let is_public = read_policy(request).await?.is_public();
    Ok(XmlWriter::without_namespace("PolicyStatus").value("IsPublic", &is_public).respond())
}

async fn read_policy(request: &S3Request) -> S3Result<PublicReadPolicy> {
    let policy = read_config(request).await?.policy;
    policy.ok_or_else(|| not_configured(request, "NoSuchBucketPolicy", "The bucket policy does not exist"))
}

/// Returns the top-level folder of `key`, which may be empty, and a policy document that publishes it in addition to
/// what `current` does.
pub(super) fn extend<'a>(
    bucket: &BucketName,
    current: Option<&PublicReadPolicy>,
    key: &'a ObjectName,
) -> (&'a str, Value) {
    let folder = key.as_str().find('/').map_or("", |slash| &key.as_str()[..=slash]);
    let prefix = folder.split(['*', '?']).next().unwrap_or_default();
    let prefix = prefix.split(VARIABLE).next().unwrap_or_default();
    let resource = format!("arn:aws:s3:::{bucket}/{prefix}*");
    let current = current.and_then(|policy| serde_json::from_str::<Value>(&policy.document).ok());
    let mut statements = current.map_or_default(|root| elements(&root["Statement"]).to_vec());
    statements.push(json!({"Effect": "Allow", "Principal": "*", "Action": GET_OBJECT, "Resource": resource}));
    (prefix, json!({"Version": "2012-10-17", "Statement": statements}))
}

fn parse(bucket: &BucketName, document: Vec<u8>) -> Result<PublicReadPolicy, String> {
    if document.len() > POLICY_BYTES_MAX {
        return Err(format!("the policy has {} bytes, but the limit is {POLICY_BYTES_MAX}", document.len()));
    }
    let document = String::from_utf8(document).map_err(|_| "the policy is not valid UTF-8")?;
    let mut policy = PublicReadPolicy::default();
    parse_statements(&document, |statement| add_statement(&mut policy, bucket, statement))?;
    Ok(PublicReadPolicy { document, ..policy })
}

/// Adds the access that `statement` gives to `policy`.
fn add_statement(policy: &mut PublicReadPolicy, bucket: &BucketName, statement: &Value) -> Result<(), String> {
    let effect = require(statement, "Effect", |effect| effect == "Allow" || effect == "Deny")?;
    check_keys(statement, &["Sid", "Effect", "Principal", "Action", "Resource", "Condition"])?;
    require(statement, "Principal", is_anyone)?;
    if effect == "Deny" {
        return check_tls_statement(bucket, statement).map_err(|reason| format!("in a Deny, {reason}"));
    }
    let mut actions = BTreeSet::new();
    for action in elements(&statement["Action"]) {
        let known =
            ACTIONS.into_iter().find(|known| action.as_str().is_some_and(|name| name.eq_ignore_ascii_case(known)));
        actions.insert(known.ok_or_else(|| unsupported("Action", action))?);
    }
    let arn = format!("arn:aws:s3:::{bucket}");
    let mut names_bucket = false;
    let mut patterns = Vec::new();
    for resource in elements(&statement["Resource"]) {
        match resource.as_str().and_then(|resource| resource.strip_prefix(&arn)) {
            Some("") => names_bucket = true,
            Some(path) if path.len() > 1 && path.starts_with('/') && is_pattern(path) => {
                patterns.push(path[1..].into());
            }
            _ => return Err(unsupported("Resource", resource)),
        }
    }
    let conditions = parse_conditions(&statement["Condition"], |value, operator| {
        let is_valid = match operator {
            StringOperator::Like => is_pattern(value),
            StringOperator::Equals => !value.contains(VARIABLE),
        };
        is_valid.then(|| value.to_owned())
    })?;
    for &action in &actions {
        if action != LIST_BUCKET && !conditions.is_empty() {
            return Err(format!("a Condition is not supported for {action}"));
        }
        match action {
            GET_OBJECT if !patterns.is_empty() => policy.patterns.extend_from_slice(&patterns),
            // Many published policies name both actions. Only current versions become public.
            GET_OBJECT_VERSION if actions.contains(GET_OBJECT) => {}
            GET_OBJECT_VERSION => return Err(format!("{action} is not supported without {GET_OBJECT}")),
            LIST_BUCKET if names_bucket => policy.listings.push(conditions.clone()),
            GET_BUCKET_LOCATION if names_bucket => policy.allows_location = true,
            _ => return Err(format!("{action} does not apply to any Resource")),
        }
    }
    Ok(())
}

/// Checks that a `Deny` refuses all actions on the bucket or on all of its objects, and only to requests without TLS.
fn check_tls_statement(bucket: &BucketName, statement: &Value) -> Result<(), String> {
    let is_all = |action: &Value| action.as_str().is_some_and(|name| name.eq_ignore_ascii_case("s3:*"));
    require(statement, "Action", |actions| elements(actions).iter().all(is_all))?;
    let arn = format!("arn:aws:s3:::{bucket}");
    for resource in elements(&statement["Resource"]) {
        if !matches!(resource.as_str().and_then(|resource| resource.strip_prefix(&arn)), Some("" | "/*")) {
            return Err(unsupported("Resource", resource));
        }
    }
    let block = &statement["Condition"];
    let operators = block.as_object().filter(|operators| !operators.is_empty());
    for (operator, keys) in operators.ok_or_else(|| unsupported("Condition", block))? {
        let is_tls = |(key, values): (&String, &Value)| {
            elements(values).iter().all(|value| is_tls_condition(operator, key, value))
        };
        if !keys.as_object().is_some_and(|keys| !keys.is_empty() && keys.iter().all(is_tls)) {
            return Err(format!("the Condition {operator} {keys} is not supported"));
        }
    }
    Ok(())
}

/// Returns whether a condition describes a missing or outdated TLS, and thus never holds on a listener with TLS.
fn is_tls_condition(operator: &str, key: &str, value: &Value) -> bool {
    // Booleans and numbers may be quoted.
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    match (operator, key.to_ascii_lowercase().as_str()) {
        ("Bool", "aws:securetransport") => text.eq_ignore_ascii_case("false"),
        ("NumericLessThan", "s3:tlsversion") => text.parse::<f64>().is_ok_and(|least| TLS_VERSIONS.contains(&least)),
        _ => false,
    }
}

/// Returns whether `*` is the only special character in a pattern.
fn is_pattern(text: &str) -> bool {
    !text.contains('?') && !text.contains(VARIABLE)
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: &str = r#"{"Version":"2012-10-17","Statement":{"Effect":"Allow","Principal":{"AWS":["*"]},
        "Action":"s3:GetObject","Resource":["arn:aws:s3:::abc/p/*","arn:aws:s3:::abc/one"]}}"#;

    const PLAIN: &str = r#"{"Bool":{"aws:SecureTransport":"false"}}"#;
    const TLS_POLICY: &str = r#"{"Statement":[{"Effect":"Deny","Principal":"*","Action":"s3:*",
        "Resource":["arn:aws:s3:::abc","arn:aws:s3:::abc/*"],"Condition":{"Bool":{"aws:SecureTransport":"false"}}}]}"#;

    fn parse_text(text: &str) -> Result<PublicReadPolicy, String> {
        parse(&BucketName::new("abc").unwrap(), text.into())
    }

    #[test]
    fn generated_documents_give_the_intended_access() {
        let bucket = BucketName::new("abc").unwrap();
        let download = PublicReadPolicy::download(&bucket);
        assert_eq!(parse_text(&download.document), Ok(download));
        for (key, pattern) in [("a.png", "*"), ("img/2027/a.png", "img/*"), ("a?${b}/\"", "a*")] {
            let (_, document) = extend(&bucket, parse_text(POLICY).ok().as_ref(), &ObjectName::new(key).unwrap());
            assert_eq!(parse_text(&document.to_string()).unwrap().patterns, ["p/*", "one", pattern]);
        }
    }

    #[test]
    fn usual_spellings_of_a_tls_statement_demand_tls_and_publish_nothing() {
        for (old, new) in [
            (r#""false""#, r#"["False"]"#),
            (r#""false""#, "false"),
            (r#""*""#, r#"{"AWS":"*"}"#),
            (r#""s3:*""#, r#"["s3:*"]"#),
            (r#""arn:aws:s3:::abc","#, ""),
            (r#","arn:aws:s3:::abc/*""#, ""),
            (PLAIN, r#"{"NumericLessThan":{"s3:TlsVersion":1.2}}"#),
            (PLAIN, r#"{"NumericLessThan":{"s3:tlsversion":["1.3"]}}"#),
            (PLAIN, r#"{"Bool":{"aws:SecureTransport":false},"NumericLessThan":{"s3:TlsVersion":1.3}}"#),
        ] {
            assert!(TLS_POLICY.contains(old), "{old}");
            let policy = parse_text(&TLS_POLICY.replace(old, new)).expect(new);
            assert!(policy.requires_tls() && !policy.is_public(), "{new}");
        }
        assert!(!parse_text(POLICY).unwrap().requires_tls());
    }

    #[test]
    fn deny_that_is_no_tls_statement_is_refused_by_name() {
        for (old, new, expected) in [
            (r#""*""#, r#"{"AWS":"123"}"#, "Principal"),
            ("s3:*", "s3:PutObject", "s3:PutObject"),
            ("Action", "NotAction", "NotAction"),
            ("abc/*", "abc/private/*", "abc/private/*"),
            ("abc/*", "abcd/*", "abcd"),
            ("false", "true", "SecureTransport"),
            (r#""false""#, "[false,true]", "SecureTransport"),
            (r#""false""#, "[]", "SecureTransport"),
            (r#""false""#, r#""false","aws:ViaAWSService":"false""#, "ViaAWSService"),
            (r#""Bool""#, r#""NotIpAddress":{"aws:SourceIp":"10.0.0.0/8"},"Bool""#, "NotIpAddress"),
            (r#""Bool""#, r#""Bool":{"aws:SecureTransport":true},"Bool""#, "Bool is repeated"),
            (PLAIN, r#"{"NumericLessThan":{"s3:TlsVersion":1.4}}"#, "TlsVersion"),
            (PLAIN, r#"{"NumericLessThan":{"s3:TlsVersion":"NaN"}}"#, "TlsVersion"),
            (PLAIN, r#"{"NumericLessThanEquals":{"s3:TlsVersion":1.3}}"#, "NumericLessThanEquals"),
            (PLAIN, r#"{"Bool":{}}"#, "Condition"),
            (PLAIN, "{}", "Condition"),
            (PLAIN, "null", "Condition is missing"),
        ] {
            let error = parse_text(&TLS_POLICY.replace(old, new)).expect_err(new);
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn listing_with_another_condition_is_refused() {
        for condition in [
            r#"{"StringNotLike":{"s3:prefix":"a"}}"#,
            r#"{"StringLike":{"s3:prefix":"a","aws:Referer":"b"}}"#,
            r#"{"StringLike":{"s3:prefix":["a","?"]}}"#,
            r#"{"StringEquals":{"s3:prefix":"${aws:username}/"}}"#,
            r#"{"StringEquals":{"s3:prefix":[]}}"#,
            r#"{"StringEquals":{}}"#,
            "[]",
        ] {
            let listing = format!(r#""s3:ListBucket","Condition":{condition}"#);
            let error = parse_text(&POLICY.replace(r#""s3:GetObject""#, &listing).replace("/one", "")).unwrap_err();
            assert!(error.contains("statement 1") && error.contains("Condition"), "{error}");
        }
    }

    #[test]
    fn every_other_policy_is_refused_by_name() {
        for (old, new, expected) in [
            (r#""Allow""#, r#""Deny","Sid":"Tls""#, "statement 1 (Tls): in a Deny, Action"),
            ("Allow", "deny", r#"Effect "deny""#),
            (r#""Effect""#, r#""Effect":"Deny","\u0045ffect""#, "Effect is repeated"),
            (r#""Effect""#, r#""Condition":{"StringLike":{"s3:prefix":"p/"}},"Effect""#, "Condition"),
            ("Effect", "Sid", "Effect is missing"),
            ("Resource", "NotResource", "NotResource"),
            (r#"["*"]"#, "[]", "Principal"),
            (r#"["*"]"#, r#""123""#, "Principal"),
            (r#"["*"]"#, r#""*","Service":"x""#, "Service"),
            (r#""s3:GetObject""#, r#"["s3:GetObject","s3:PutObject"]"#, "PutObject"),
            ("abc/p", "abcd/p", "abcd"),
            ("abc/p/*", "abc*", "abc*"),
            ("GetObject", "Get*", "Get*"),
            ("GetObject", "ListBucket", "does not apply"),
            ("GetObject", "GetObjectVersion", "without s3:GetObject"),
            ("p/*", "?/*", "?/*"),
            ("p/*", "${aws:userid}/*", "userid"),
            ("2012", "2030", "Version"),
            ("}}", "}}x", "invalid JSON"),
            (POLICY, r#"{"Statement":[]}"#, "Statement"),
            (POLICY, &"[".repeat(POLICY_BYTES_MAX), "invalid JSON"),
            ("one", &"a".repeat(POLICY_BYTES_MAX), "limit"),
        ] {
            let error = parse_text(&POLICY.replace(old, new)).expect_err(new);
            assert!(error.contains(expected), "{error}");
        }
    }
}
