//! Bucket policies, which can only let anyone read objects, list them, or query the bucket's region.
//!
//! A policy with anything else is refused whole. Ignoring a `Deny` or a condition would publish too much.

use std::collections::BTreeSet;
use std::fmt;

use axum::http::header::CONTENT_TYPE;
use axum::response::Response;
use quorate_model::objects::{BucketName, ListingCondition, ListingParameter, ObjectName, PublicReadPolicy};
use serde::de::{Deserialize, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::{Value, json};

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
/// The start of a policy variable, such as `${aws:username}`.
const VARIABLE: &str = "${";

pub(crate) async fn put(request: &S3Request) -> S3Result<Response> {
    let bucket = request.bucket();
    let document = request.read_document(&request.checksums()).await?;
    let policy = parse(bucket, document).map_err(|reason| {
        s3_error!(
            MalformedPolicy,
            "{reason}; a policy can only allow the principal * to use s3:GetObject on arn:aws:s3:::{bucket}/PREFIX*, \
             and s3:ListBucket or s3:GetBucketLocation on arn:aws:s3:::{bucket}"
        )
    })?;
    try_configure(request, &policy, |config| {
        if config.public_access_block.is_some_and(|block| block.block_public_policy) {
            return Err(super::access_block::blocked("BlockPublicPolicy", "a public policy"));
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

/// Handles `GetBucketPolicyStatus`. Every supported policy is public.
pub(crate) async fn status(request: &S3Request) -> S3Result<Response> {
    read_policy(request).await?;
    Ok(XmlWriter::without_namespace("PolicyStatus").value("IsPublic", &true).respond())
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
    let invalid = |error| format!("invalid JSON: {error}");
    let root: Value = serde_json::from_str(&document).map_err(invalid)?;
    check_keys(&root, &["Version", "Id", "Statement"])?;
    require(&root, "Version", |version| version.is_null() || version == "2012-10-17" || version == "2008-10-17")?;
    let mut policy = PublicReadPolicy::default();
    let statements = require(&root, "Statement", |all| elements(all).iter().all(Value::is_object))?;
    for (number, statement) in (1..).zip(elements(statements)) {
        add_statement(&mut policy, bucket, statement).map_err(|reason| match statement["Sid"].as_str() {
            Some(id) if !id.is_empty() => format!("statement {number} ({id}): {reason}"),
            _ => format!("statement {number}: {reason}"),
        })?;
    }
    // `Value` keeps the last of two equal keys, but a person or another program may read the first.
    serde_json::from_str::<UniqueKeys>(&document).map_err(invalid)?;
    Ok(PublicReadPolicy { document, ..policy })
}

/// Adds the access that `statement` gives to `policy`.
fn add_statement(policy: &mut PublicReadPolicy, bucket: &BucketName, statement: &Value) -> Result<(), String> {
    require(statement, "Effect", |effect| effect == "Allow")?;
    check_keys(statement, &["Sid", "Effect", "Principal", "Action", "Resource", "Condition"])?;
    require(statement, "Principal", |principal| {
        principal == "*" || check_keys(principal, &["AWS"]).is_ok() && texts(&principal["AWS"]) == Some(vec!["*"])
    })?;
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
    let conditions = parse_conditions(&statement["Condition"])?;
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

/// Parses the `Condition` of a statement, which can only restrict the parameters of a listing.
fn parse_conditions(block: &Value) -> Result<Vec<ListingCondition>, String> {
    let mut conditions = Vec::new();
    if block.is_null() {
        return Ok(conditions);
    }
    for (operator, keys) in block.as_object().ok_or_else(|| unsupported("Condition", block))? {
        let refusal = || format!("the Condition {operator} {keys} is not supported");
        let has_wildcards = match operator.as_str() {
            "StringEquals" => false,
            "StringLike" => true,
            _ => return Err(refusal()),
        };
        for (key, values) in keys.as_object().filter(|keys| !keys.is_empty()).ok_or_else(refusal)? {
            let parameter = match key.to_ascii_lowercase().as_str() {
                "s3:prefix" => ListingParameter::Prefix,
                "s3:delimiter" => ListingParameter::Delimiter,
                _ => return Err(refusal()),
            };
            let is_valid = |value: &&str| if has_wildcards { is_pattern(value) } else { !value.contains(VARIABLE) };
            let values = texts(values).filter(|values| values.iter().all(is_valid)).ok_or_else(refusal)?;
            let values = values.into_iter().map(str::to_owned).collect();
            conditions.push(ListingCondition { parameter, values, has_wildcards });
        }
    }
    Ok(conditions)
}

/// Returns whether `*` is the only special character in a pattern.
fn is_pattern(text: &str) -> bool {
    !text.contains('?') && !text.contains(VARIABLE)
}

/// Checks that `object` is an object without keys other than `known`.
fn check_keys(object: &Value, known: &[&str]) -> Result<(), String> {
    let mut keys = object.as_object().ok_or("expected a JSON object")?.keys();
    keys.find(|key| !known.contains(&key.as_str())).map_or(Ok(()), |key| Err(format!("{key} is not supported")))
}

/// Returns a member of an object if it is supported. A missing member counts as null.
fn require<'a>(object: &'a Value, key: &str, is_supported: impl Fn(&Value) -> bool) -> Result<&'a Value, String> {
    let value = &object[key];
    if is_supported(value) { Ok(value) } else { Err(unsupported(key, value)) }
}

fn unsupported(key: &str, value: &Value) -> String {
    if value.is_null() { format!("{key} is missing") } else { format!("{key} {value} is not supported") }
}

/// Returns the elements of a list. Any other value, including an empty list, is its own single element.
fn elements(value: &Value) -> &[Value] {
    value.as_array().filter(|list| !list.is_empty()).map_or(std::slice::from_ref(value), Vec::as_slice)
}

/// Returns the [`elements`] of a value if all of them are strings.
fn texts(value: &Value) -> Option<Vec<&str>> {
    elements(value).iter().map(Value::as_str).collect()
}

/// A JSON value of strings, lists and objects, in which no object repeats a key.
struct UniqueKeys;

impl<'de> Deserialize<'de> for UniqueKeys {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self)
    }
}

impl<'de> Visitor<'de> for UniqueKeys {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string, a list or an object")
    }

    fn visit_str<E>(self, _: &str) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self, A::Error> {
        while list.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Self, A::Error> {
        let mut keys = BTreeSet::new();
        while let Some((key, _)) = object.next_entry::<String, Self>()? {
            if let Some(key) = keys.replace(key) {
                return Err(A::Error::custom(format!("{key} is repeated")));
            }
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: &str = r#"{"Version":"2012-10-17","Statement":{"Effect":"Allow","Principal":{"AWS":["*"]},
        "Action":"s3:GetObject","Resource":["arn:aws:s3:::abc/p/*","arn:aws:s3:::abc/one"]}}"#;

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
            (r#""Allow""#, r#""Deny","Sid":"Tls""#, r#"statement 1 (Tls): Effect "Deny""#),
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
