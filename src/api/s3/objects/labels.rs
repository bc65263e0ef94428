//! Conversion between HTTP headers and the headers and metadata that are stored with an object.

use std::borrow::Cow;

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_model::objects::ObjectLabels;

use crate::checksum::checksum_name;
use crate::error::{S3Result, s3_error, to_s3_error};
use crate::request::header_text;

/// Request headers that are stored with an object and returned when it is read.
pub(crate) const STORED_HEADERS: [&str; 6] =
    ["cache-control", "content-disposition", "content-encoding", "content-language", "content-type", "expires"];
/// The classes whose objects are readable at once. They ask for no more than `STANDARD`, and are all stored like it.
pub(crate) const STORAGE_CLASSES: [&str; 6] =
    ["STANDARD", "REDUCED_REDUNDANCY", "STANDARD_IA", "ONEZONE_IA", "INTELLIGENT_TIERING", "GLACIER_IR"];
/// The header name prefix of user-defined object metadata.
const METADATA_PREFIX: &str = "x-amz-meta-";
/// The content type of objects that were uploaded without one.
const DEFAULT_CONTENT_TYPE: &str = "binary/octet-stream";
/// The `Content-Encoding` value that describes the upload's framing and is not stored with the object.
const AWS_CHUNKED: &str = "aws-chunked";

/// Extracts the user metadata and the headers to store with an object from the request headers.
pub(crate) fn parse_labels(headers: &HeaderMap) -> S3Result<ObjectLabels> {
    let mut labels = ObjectLabels::default();
    for (name, value) in headers {
        let name = name.as_str();
        let metadata = name.strip_prefix(METADATA_PREFIX);
        if metadata.is_none() && !STORED_HEADERS.contains(&name) {
            continue;
        }
        let text = std::str::from_utf8(value.as_bytes());
        let text = text.map_err(|_| s3_error!(InvalidArgument, "the value of header {name} is not valid UTF-8"))?;
        if let Some(metadata) = metadata {
            labels.metadata.insert(metadata.to_owned(), text.to_owned());
            continue;
        }
        let stored = if name == "content-encoding" { without_aws_chunked(text) } else { text.to_owned() };
        if !stored.is_empty() {
            labels.headers.insert(name.to_owned(), stored);
        }
    }
    set_storage_class(&mut labels, headers);
    labels.validate().map_err(|error| to_s3_error(error.into()))?;
    Ok(labels)
}

/// Gives an object the storage class in the request headers, or else `STANDARD`.
pub(super) fn set_storage_class(labels: &mut ObjectLabels, headers: &HeaderMap) {
    match header_text(headers, ObjectLabels::STORAGE_CLASS)
        .map(str::to_ascii_uppercase)
        .filter(|class| class != "STANDARD")
    {
        Some(class) => labels.headers.insert(ObjectLabels::STORAGE_CLASS.to_owned(), class),
        None => labels.headers.remove(ObjectLabels::STORAGE_CLASS),
    };
}

/// Removes [`AWS_CHUNKED`] from a list of codings, and keeps the others as they were written.
fn without_aws_chunked(codings: &str) -> String {
    let others: Vec<_> = codings.split(',').filter(|coding| !coding.trim().eq_ignore_ascii_case(AWS_CHUNKED)).collect();
    others.join(",").trim_matches([' ', '\t', ',']).to_owned()
}

/// Returns an object's stored headers and metadata as response headers. Omits its checksum.
pub(super) fn response_headers(labels: &ObjectLabels) -> HeaderMap {
    let stored = labels.headers.iter().filter(|(name, _)| checksum_name(name).is_none());
    let stored = stored.map(|(name, value)| (name.clone(), Cow::from(value)));
    let metadata =
        labels.metadata.iter().map(|(name, value)| (format!("{METADATA_PREFIX}{name}"), encode_metadata_value(value)));
    // Skip entries that are not valid HTTP headers, which a non-S3 client may have stored.
    let header = |(name, value): (String, Cow<'_, str>)| {
        Some((HeaderName::try_from(name).ok()?, HeaderValue::from_bytes(value.as_bytes()).ok()?))
    };
    let mut headers: HeaderMap = metadata.filter_map(header).collect();
    if let missing @ 1.. = labels.metadata.len() - headers.len() {
        headers.insert("x-amz-missing-meta", missing.into());
    }
    headers.extend(stored.filter_map(header));
    headers.entry(CONTENT_TYPE).or_insert(HeaderValue::from_static(DEFAULT_CONTENT_TYPE));
    headers
}

/// Encodes a non-ASCII metadata value as an RFC 2047 encoded word, as AWS does. ASCII values are unchanged.
fn encode_metadata_value(value: &str) -> Cow<'_, str> {
    if value.is_ascii() { value.into() } else { format!("=?UTF-8?B?{}?=", STANDARD.encode(value)).into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_omit_aws_chunked_and_convert_to_response_headers() {
        let headers = [("content-encoding", "gzip, aws-chunked"), ("x-amz-meta-who", "Tom"), ("host", "x")];
        let headers = headers.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        let labels = parse_labels(&headers.into_iter().collect()).unwrap();
        assert_eq!(labels.headers, [("content-encoding".to_owned(), "gzip".to_owned())].into());
        assert_eq!(labels.metadata, [("who".to_owned(), "Tom".to_owned())].into());
        assert_eq!(response_headers(&labels).len(), 3);
        assert_eq!((&*encode_metadata_value("Tom"), &*encode_metadata_value("\u{e4}")), ("Tom", "=?UTF-8?B?w6Q=?="));
        let checksum = ("x-amz-checksum-crc32".to_owned(), "NhCmhg==".to_owned());
        let labels = ObjectLabels { headers: [checksum].into(), ..ObjectLabels::default() };
        assert_eq!(response_headers(&labels).keys().collect::<Vec<_>>(), [CONTENT_TYPE]);
    }

    #[test]
    fn other_codings_are_stored_as_they_were_written() {
        for sent in ["br, gzip", "aws-chunked, br, gzip", "br,AWS-Chunked, gzip", "br, gzip,aws-chunked"] {
            assert_eq!(without_aws_chunked(sent), "br, gzip");
        }
        assert_eq!(without_aws_chunked("aws-chunked, aws-chunked,"), "");
    }

    #[test]
    fn metadata_that_cannot_be_a_header_is_counted() {
        let metadata = [("a b", "1"), ("c", "\n"), ("d", "1")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        let headers = response_headers(&ObjectLabels { metadata: metadata.into(), ..ObjectLabels::default() });
        assert_eq!(headers["x-amz-missing-meta"], "2");
    }
}
