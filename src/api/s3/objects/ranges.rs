//! Resolves the `Range` header or `partNumber` parameter of a read to a byte range.
//!
//! A malformed header or one with several ranges selects the entire object, as RFC 9110 allows and as AWS does.

use std::ops::Range;

use axum::http::HeaderMap;
use axum::http::header::{CONTENT_RANGE, IF_RANGE, RANGE};
use quorate_model::objects::{Extent, ObjectInfo};

use crate::error::{S3Result, s3_error};
use crate::request::header_text;
use crate::response::set_header;

/// The byte range of an object that a GET or HEAD request selects.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ObjectRange {
    pub(super) bytes: Range<u64>,
    /// The `Content-Range` header for a partial response.
    pub(super) content_range: Option<String>,
    /// The number of parts of a multipart object, if the request selected a part by number.
    pub(super) parts_count: Option<i32>,
}

impl ObjectRange {
    /// Resolves the requested range or part number against an object. Without either, selects the entire object.
    pub(super) fn resolve(
        part: Option<i32>,
        headers: &HeaderMap,
        info: &ObjectInfo,
        parts: Option<&[Extent]>,
    ) -> S3Result<Self> {
        match (header_text(headers, RANGE), part) {
            (Some(_), Some(_)) => {
                Err(s3_error!(InvalidRequest, "Cannot specify both Range header and partNumber query parameter"))
            }
            (None, Some(number)) => Self::from_part(number, info.size, parts),
            (Some(range), None) if if_range_matches(headers, info) => Self::from_header(range, info.size),
            (_, None) => Ok(Self::entire(info.size)),
        }
    }

    const fn entire(size: u64) -> Self {
        Self { bytes: 0..size, content_range: None, parts_count: None }
    }

    fn from_header(header: &str, size: u64) -> S3Result<Self> {
        let Some(bytes) = parse_range(header, size) else { return Ok(Self::entire(size)) };
        if bytes.is_empty() {
            let error = s3_error!(InvalidRange, "The requested range is not satisfiable");
            let mut error = error.detail("ActualObjectSize", size).detail("RangeRequested", header);
            set_header(error.headers.get_or_insert_default(), CONTENT_RANGE, format!("bytes */{size}"));
            return Err(error);
        }
        Ok(Self { content_range: content_range(&bytes, size), bytes, parts_count: None })
    }

    /// Selects a part by its 1-based position in the object, regardless of its upload part number. An object that was
    /// not uploaded in parts counts as one part.
    fn from_part(number: i32, size: u64, parts: Option<&[Extent]>) -> S3Result<Self> {
        let sizes = parts.map_or_else(|| vec![size], |parts| parts.iter().map(|part| part.size).collect());
        let before = usize::try_from(number).ok().and_then(|number| number.checked_sub(1));
        let found = before.and_then(|before| Some((sizes.get(..before)?.iter().sum::<u64>(), sizes.get(before)?)));
        let (start, length) = found.ok_or_else(|| {
            let error = s3_error!(InvalidPartNumber, "The requested partnumber is not satisfiable");
            error.detail("ActualPartCount", sizes.len()).detail("PartNumberRequested", number)
        })?;
        let bytes = start..start + length;
        let parts = parts.and_then(|parts| i32::try_from(parts.len()).ok());
        Ok(Self { content_range: content_range(&bytes, size), bytes, parts_count: parts })
    }
}

/// Returns the bytes that a `Range` header selects, which are empty if it is not satisfiable. Returns `None` if the
/// header must be ignored.
fn parse_range(header: &str, size: u64) -> Option<Range<u64>> {
    let (_, range) = header.split_once('=').filter(|(unit, _)| unit.eq_ignore_ascii_case("bytes"))?;
    let number = |digits: &str| {
        (!digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()))
            .then(|| digits.parse().unwrap_or(u64::MAX))
    };
    match range.trim().split_once('-')? {
        // A suffix of an empty object is satisfiable, but `Content-Range` cannot express it.
        ("", length) => {
            number(length).filter(|length| size > 0 || *length == 0).map(|length| size.saturating_sub(length)..size)
        }
        (first, "") => Some(number(first)?..size),
        (first, last) => {
            let first = number(first)?;
            let last = number(last)?;
            (first <= last).then(|| first..last.saturating_add(1).min(size))
        }
    }
}

/// Formats a `Content-Range` header. Returns `None` for an empty range, which HTTP cannot express.
fn content_range(bytes: &Range<u64>, size: u64) -> Option<String> {
    let last = bytes.end.checked_sub(1).filter(|_| !bytes.is_empty())?;
    Some(format!("bytes {}-{last}/{size}", bytes.start))
}

/// Returns whether the `If-Range` header is absent or equals the object's ETag. Dates never match, because an object
/// can be replaced within one second.
fn if_range_matches(headers: &HeaderMap, info: &ObjectInfo) -> bool {
    headers.get(IF_RANGE).is_none_or(|validator| validator.as_bytes() == format!("\"{}\"", info.etag).as_bytes())
}

#[cfg(test)]
mod tests {
    use quorate_model::objects::ObjectLabels;
    use quorate_protocol::types::WallTime;

    use super::*;

    fn info(size: u64) -> ObjectInfo {
        let name = "a".to_owned();
        let etag = "e".to_owned();
        let modified = WallTime::from_millis(0);
        ObjectInfo { name, version: None, size, etag, modified, labels: ObjectLabels::default() }
    }

    /// Resolves a `Range` header to a byte range and a `Content-Range` value.
    fn ranged(range: &str, headers: &HeaderMap, size: u64) -> S3Result<(Range<u64>, Option<String>)> {
        let mut headers = headers.clone();
        headers.insert(RANGE, range.parse().unwrap());
        ObjectRange::resolve(None, &headers, &info(size), None).map(|resolved| (resolved.bytes, resolved.content_range))
    }

    #[test]
    fn range_is_clamped_rejected_or_ignored_as_in_rfc_9110() {
        let none = HeaderMap::new();
        for range in ["bytes=-5", "Bytes=0-", "bytes=0-99999999999999999999999"] {
            assert_eq!(ranged(range, &none, 3).unwrap(), (0..3, Some("bytes 0-2/3".to_owned())), "{range}");
        }
        for (range, size) in [("bytes=-0", 3), ("bytes=3-", 3), ("bytes=4-9", 3), ("bytes=0-0", 0)] {
            let error = ranged(range, &none, size).expect_err(range);
            assert_eq!(error.headers.unwrap()[CONTENT_RANGE], format!("bytes */{size}"));
        }
        for range in ["bytes=2-1", "bytes=0-0,2-2", "lines=1-2", "bytes=+1-2", "bytes=-", "1-2"] {
            assert_eq!(ranged(range, &none, 3).unwrap(), (0..3, None), "{range}");
        }
        assert_eq!(ranged("bytes=-5", &none, 0).unwrap(), (0..0, None));
    }

    /// Regression test: a download that resumed after the object was replaced mixed the bytes of both objects.
    #[test]
    fn if_range_mismatch_returns_the_entire_object() {
        let requested = |validator: &'static str| {
            let headers = [(IF_RANGE, validator.parse().unwrap())].into_iter().collect();
            ranged("bytes=5-", &headers, 9).unwrap()
        };
        assert_eq!(requested("\"e\""), (5..9, Some("bytes 5-8/9".to_owned())));
        for other in ["\"f\"", "W/\"e\"", "e", "Thu, 01 Jan 1970 00:00:00 GMT"] {
            assert_eq!(requested(other), (0..9, None), "{other}");
        }
    }

    #[test]
    fn part_number_selects_the_byte_range_of_that_part() {
        let parts = [Extent { id: 1, size: 5 }, Extent { id: 2, size: 3 }];
        let requested = |number, parts| ObjectRange::resolve(Some(number), &HeaderMap::new(), &info(8), parts);
        let part = |bytes, content_range: &str, parts| ObjectRange {
            bytes,
            content_range: Some(content_range.to_owned()),
            parts_count: parts,
        };
        assert_eq!(requested(1, None).unwrap(), part(0..8, "bytes 0-7/8", None));
        assert_eq!(requested(1, Some(&parts[..])).unwrap(), part(0..5, "bytes 0-4/8", Some(2)));
        assert_eq!(requested(2, Some(&parts[..])).unwrap(), part(5..8, "bytes 5-7/8", Some(2)));
        for (number, parts) in [(2, None), (3, Some(&parts[..])), (0, None), (-1, None)] {
            let error = requested(number, parts).unwrap_err();
            assert_eq!(error.code.as_str(), "InvalidPartNumber");
            assert_eq!(error.status, 416);
        }
        let both = [(RANGE, "bytes=-1".parse().unwrap())].into_iter().collect();
        assert!(ObjectRange::resolve(Some(1), &both, &info(8), None).is_err());
        let empty = ObjectRange { bytes: 0..0, content_range: None, parts_count: None };
        assert_eq!(ObjectRange::resolve(Some(1), &HeaderMap::new(), &info(0), None).unwrap(), empty);
    }
}
