//! The `If-Match` and `If-None-Match` headers of writes.

use axum::http::HeaderMap;
use axum::http::header::{IF_MATCH, IF_NONE_MATCH};
use quorate_model::objects::ObjectCondition;
use s3s::{S3Result, s3_error};

/// The operations that evaluate [`write_condition`]. All other writes reject its headers.
pub(super) const CONDITIONAL_WRITES: [&str; 4] = ["PutObject", "CopyObject", "CompleteMultipartUpload", "DeleteObject"];

/// Parses the condition of a write. Like Amazon S3, accepts either one `If-Match` value or `If-None-Match: *`.
pub(super) fn write_condition(headers: &HeaderMap) -> S3Result<ObjectCondition> {
    let values = |name| headers.get_all(name).iter().collect::<Vec<_>>();
    match (values(IF_MATCH).as_slice(), values(IF_NONE_MATCH).as_slice()) {
        ([], []) => Ok(ObjectCondition::None),
        ([], [any]) if *any == "*" => Ok(ObjectCondition::Absent),
        ([etag], []) => etag_condition(etag.to_str().unwrap_or_default()),
        _ => Err(s3_error!(
            NotImplemented,
            "a write supports either one If-Match header or If-None-Match: *; nothing was changed"
        )),
    }
}

/// Parses `*` or one strong ETag, whose quotes are optional.
pub(super) fn etag_condition(text: &str) -> S3Result<ObjectCondition> {
    match text.strip_prefix('"').and_then(|text| text.strip_suffix('"')).unwrap_or(text) {
        "*" => Ok(ObjectCondition::Present),
        etag if etag.is_empty() || etag.contains(['"', ',']) => {
            Err(s3_error!(InvalidArgument, "invalid condition; specify one strong ETag or *"))
        }
        etag => Ok(ObjectCondition::ETag(etag.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderName;

    use super::*;

    fn parse(headers: &[(HeaderName, &str)]) -> Option<ObjectCondition> {
        write_condition(&headers.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect()).ok()
    }

    #[test]
    fn condition_is_parsed_or_rejected_but_never_ignored() {
        assert_eq!(parse(&[]), Some(ObjectCondition::None));
        assert_eq!(parse(&[(IF_NONE_MATCH, "*")]), Some(ObjectCondition::Absent));
        assert_eq!(parse(&[(IF_MATCH, "*")]), Some(ObjectCondition::Present));
        for etag in ["a-2", "\"a-2\""] {
            assert_eq!(parse(&[(IF_MATCH, etag)]), Some(ObjectCondition::ETag("a-2".to_owned())));
            assert_eq!(parse(&[(IF_NONE_MATCH, etag)]), None);
        }
        for invalid in ["", "\"", "W/\"a\"", "\"a\", \"b\"", "a,b", "\u{e4}"] {
            assert_eq!(parse(&[(IF_MATCH, invalid)]), None, "{invalid}");
        }
        assert_eq!(parse(&[(IF_MATCH, "a"), (IF_MATCH, "b")]), None);
        assert_eq!(parse(&[(IF_MATCH, "a"), (IF_NONE_MATCH, "*")]), None);
    }
}
