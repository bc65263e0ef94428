//! The conditional headers of reads, copies and writes.

use axum::http::HeaderMap;
use axum::http::header::{IF_MATCH, IF_NONE_MATCH};
use quorate_model::objects::{ObjectCondition, ObjectInfo};
use quorate_protocol::types::WallTime;
use time::macros::format_description;
use time::{OffsetDateTime, PrimitiveDateTime};

use crate::error::{S3Result, invalid_argument, precondition_failed, s3_error};
use crate::request::header_text;
use crate::response::to_timestamp;

/// The result of the conditions of a read, with the name of the header that decided it.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ReadCondition {
    Satisfied,
    NotModified(&'static str),
    Failed(&'static str),
}

/// The names of the four conditional headers.
struct ConditionHeaders {
    matches: &'static str,
    none_match: &'static str,
    modified_since: &'static str,
    unmodified_since: &'static str,
}

const READ: ConditionHeaders = ConditionHeaders {
    matches: "If-Match",
    none_match: "If-None-Match",
    modified_since: "If-Modified-Since",
    unmodified_since: "If-Unmodified-Since",
};
const COPY: ConditionHeaders = ConditionHeaders {
    matches: "x-amz-copy-source-If-Match",
    none_match: "x-amz-copy-source-If-None-Match",
    modified_since: "x-amz-copy-source-If-Modified-Since",
    unmodified_since: "x-amz-copy-source-If-Unmodified-Since",
};

impl ConditionHeaders {
    /// Evaluates the conditions in the order of RFC 9110, section 13.2.2. The RFC requires ignoring an invalid date.
    fn evaluate(&self, headers: &HeaderMap, info: &ObjectInfo) -> ReadCondition {
        // HTTP dates have a resolution of one second.
        let modified = || to_timestamp(WallTime::from_millis(info.modified.as_millis() / 1000 * 1000));
        let is_newer = |name| Some(parse_date(header_text(headers, name)?)? < modified());
        // `weak_prefix` is removed from each ETag in the list, which makes the comparison weak unless it is empty.
        let matches = |name, weak_prefix| {
            let list = String::from_utf8_lossy(headers.get(name).filter(|list| !list.is_empty())?.as_bytes());
            let mut etags = list.split(',').map(str::trim).map(|etag| etag.strip_prefix(weak_prefix).unwrap_or(etag));
            Some(list == "*" || etags.any(|etag| unquote(etag) == info.etag))
        };
        match (matches(self.matches, ""), is_newer(self.unmodified_since)) {
            (Some(false), _) => return ReadCondition::Failed(self.matches),
            (None, Some(true)) => return ReadCondition::Failed(self.unmodified_since),
            _ => {}
        }
        match (matches(self.none_match, "W/"), is_newer(self.modified_since)) {
            (Some(true), _) => ReadCondition::NotModified(self.none_match),
            (None, Some(false)) => ReadCondition::NotModified(self.modified_since),
            _ => ReadCondition::Satisfied,
        }
    }
}

/// Parses an HTTP date. `httpdate` knows the obsolete formats, but refuses wrong weekdays and the years before 1970.
fn parse_date(text: &str) -> Option<OffsetDateTime> {
    let format =
        format_description!("[weekday repr:short], [day] [month repr:short] [year] [hour]:[minute]:[second] GMT");
    match PrimitiveDateTime::parse(text, format) {
        Ok(date) => Some(date.assume_utc()),
        Err(_) => httpdate::parse_http_date(text).ok().map(OffsetDateTime::from),
    }
}

/// Removes the quotes of an ETag, which S3 clients often omit.
fn unquote(etag: &str) -> &str {
    etag.strip_prefix('"').and_then(|etag| etag.strip_suffix('"')).unwrap_or(etag)
}

/// Evaluates the conditional headers of a GET or HEAD request.
pub(super) fn evaluate_read(headers: &HeaderMap, info: &ObjectInfo) -> ReadCondition {
    READ.evaluate(headers, info)
}

/// Checks the conditions on the source of a copy. An invalid date is an error, because a copy is a write.
pub(super) fn check_copy_source(headers: &HeaderMap, info: &ObjectInfo) -> S3Result<()> {
    for name in [COPY.modified_since, COPY.unmodified_since] {
        if let Some(text) = header_text(headers, name).filter(|text| parse_date(text).is_none()) {
            let message = format!("invalid date in {name}; use the format Mon, 02 Nov 2026 08:00:00 GMT");
            return Err(invalid_argument(name, text, &message));
        }
    }
    match COPY.evaluate(headers, info) {
        ReadCondition::Satisfied => Ok(()),
        ReadCondition::NotModified(header) | ReadCondition::Failed(header) => Err(precondition_failed(header)),
    }
}

/// Parses the condition of a write. Like Amazon S3, accepts either one `If-Match` value or `If-None-Match: *`.
pub(crate) fn write_condition(headers: &HeaderMap) -> S3Result<ObjectCondition> {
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
    match unquote(text) {
        "*" => Ok(ObjectCondition::Present),
        etag if etag.is_empty() || etag.contains(['"', ',']) => {
            Err(s3_error!(InvalidArgument, "invalid If-Match or ETag condition; specify one strong ETag or *"))
        }
        etag => Ok(ObjectCondition::ETag(etag.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderName;

    use super::*;

    fn parse(headers: &[(HeaderName, &str)]) -> Option<ObjectCondition> {
        let value = |text: &str| text.as_bytes().try_into().unwrap();
        write_condition(&headers.iter().map(|(name, text)| (name.clone(), value(text))).collect()).ok()
    }

    #[test]
    fn read_conditions_follow_rfc_9110() {
        use ReadCondition::{Failed, NotModified, Satisfied};
        let name = "a".to_owned();
        let etag = "e".to_owned();
        let labels = quorate_model::objects::ObjectLabels::default();
        let info = ObjectInfo { name, version: None, size: 1, etag, modified: WallTime::from_millis(5_500), labels };
        let before = "Thu, 01 Jan 1970 00:00:04 GMT";
        let same = "Thu Jan  1 00:00:05 1970";
        let cases: [(&[_], _); _] = [
            (&[("if-match", "\"d\", \"e\""), ("if-unmodified-since", before)], Satisfied),
            (&[("if-match", "W/\"e\"")], Failed("If-Match")),
            (&[("if-match", "f"), ("if-none-match", "e")], Failed("If-Match")),
            (&[("if-none-match", "\"d\",W/\"e\"")], NotModified("If-None-Match")),
            (&[("if-none-match", "*")], NotModified("If-None-Match")),
            (&[("if-none-match", "f"), ("if-modified-since", same)], Satisfied),
            (&[("if-modified-since", same)], NotModified("If-Modified-Since")),
            (&[("if-modified-since", before), ("if-unmodified-since", same)], Satisfied),
            (&[("if-unmodified-since", before)], Failed("If-Unmodified-Since")),
            (&[("if-modified-since", "0"), ("if-unmodified-since", "0")], Satisfied),
        ];
        for (headers, expected) in cases {
            let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
            assert_eq!(evaluate_read(&headers, &info), expected, "{headers:?}");
        }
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
