//! Bucket policies. The only supported statement lets anyone read the objects with a given key or prefix.

use std::collections::BTreeSet;
use std::fmt;

use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::Response;
use quorate_model::objects::{BucketName, PublicReadPolicy};
use serde::de::{Deserialize, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

use super::{configure, not_configured, read_config};
use crate::error::{S3Result, s3_error};
use crate::request::S3Request;
use crate::response::{self, set_header};
use crate::xml_writer::XmlWriter;

/// The maximum size of a policy, as in Amazon S3.
const POLICY_BYTES_MAX: usize = 20 << 10;

pub(crate) async fn put(request: &S3Request) -> S3Result<Response> {
    let bucket = request.bucket();
    let document = request.read_document(&request.checksums()).await?;
    let policy = parse(bucket, document).map_err(|reason| {
        s3_error!(
            MalformedPolicy,
            "{reason}; a policy can only allow s3:GetObject on arn:aws:s3:::{bucket}/PREFIX* to the principal *"
        )
    })?;
    configure(request, "bucket.policy", &policy, |config| config.policy = Some(policy.clone())).await?;
    Ok(response::empty(StatusCode::NO_CONTENT))
}

pub(crate) async fn delete(request: &S3Request) -> S3Result<Response> {
    configure(request, "bucket.policy", "none", |config| config.policy = None).await?;
    Ok(response::empty(StatusCode::NO_CONTENT))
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

fn parse(bucket: &BucketName, document: Vec<u8>) -> Result<PublicReadPolicy, String> {
    if document.len() > POLICY_BYTES_MAX {
        return Err(format!("the policy has {} bytes, but the limit is {POLICY_BYTES_MAX}", document.len()));
    }
    let document = String::from_utf8(document).map_err(|_| "the policy is not valid UTF-8")?;
    let invalid = |error| format!("invalid JSON: {error}");
    let policy: Value = serde_json::from_str(&document).map_err(invalid)?;
    check_keys(&policy, &["Version", "Id", "Statement"])?;
    require(&policy, "Version", |version| version.is_null() || version == "2012-10-17" || version == "2008-10-17")?;
    let mut patterns = Vec::new();
    let arn = format!("arn:aws:s3:::{bucket}/");
    for statement in elements(require(&policy, "Statement", |all| elements(all).iter().all(Value::is_object))?) {
        check_keys(statement, &["Sid", "Effect", "Principal", "Action", "Resource"])?;
        require(statement, "Effect", |effect| effect == "Allow")?;
        require(statement, "Principal", |principal| {
            principal == "*" || check_keys(principal, &["AWS"]).is_ok() && is_only(&principal["AWS"], "*")
        })?;
        require(statement, "Action", |action| is_only(action, "s3:GetObject"))?;
        for resource in elements(&statement["Resource"]) {
            let pattern = resource.as_str().and_then(|resource| resource.strip_prefix(&arn)).filter(|pattern| {
                let literal = pattern.strip_suffix('*').unwrap_or(pattern);
                !pattern.is_empty() && !literal.contains(['*', '?']) && !literal.contains("${")
            });
            patterns.push(pattern.ok_or_else(|| unsupported("Resource", resource))?.to_owned());
        }
    }
    // `Value` keeps the last of two equal keys, but a person or another program may read the first.
    serde_json::from_str::<UniqueKeys>(&document).map_err(invalid)?;
    Ok(PublicReadPolicy { document, patterns })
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

fn is_only(list: &Value, expected: &str) -> bool {
    elements(list).iter().all(|element| element.as_str().is_some_and(|text| text.eq_ignore_ascii_case(expected)))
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
    fn policy_covers_its_prefixes_and_exact_keys() {
        let policy = parse_text(POLICY).unwrap();
        assert_eq!(["p/a", "one", "p", "P/a", "one2"].map(|key| policy.allows(key)), [true, true, false, false, false]);
    }

    #[test]
    fn every_other_policy_is_refused_by_name() {
        for (old, new, expected) in [
            ("Allow", "Deny", "Deny"),
            (r#""Effect""#, r#""Effect":"Deny","\u0045ffect""#, "Effect is repeated"),
            (r#""Effect""#, r#""Condition":{},"Effect""#, "Condition"),
            ("Effect", "Sid", "Effect is missing"),
            ("Resource", "NotResource", "NotResource"),
            (r#"["*"]"#, "[]", "Principal"),
            (r#"["*"]"#, r#""123""#, "Principal"),
            (r#"["*"]"#, r#""*","Service":"x""#, "Service"),
            (r#""s3:GetObject""#, r#"["s3:GetObject","s3:PutObject"]"#, "PutObject"),
            ("abc/p", "abcd/p", "abcd"),
            ("p/*", "*.jpg", "*.jpg"),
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
