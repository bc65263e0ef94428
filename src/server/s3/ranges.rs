//! Resolves the `Range` header or `partNumber` parameter of a read to a byte range.
//!
//! # Limitations
//!
//! A malformed `Range` header fails with status 400, whereas AWS ignores it and sends the entire object. `s3s` parses
//! the header between authorization and the operation, with no hook in between. It cannot be removed earlier, because
//! most clients sign it.

use std::fmt::Display;
use std::ops::Range;

use axum::http::header::IF_RANGE;
use axum::http::{HeaderMap, StatusCode};
use quorate_model::objects::{Extent, ObjectInfo};
use s3s::{S3ErrorCode, S3Result, dto, s3_error};

use super::error_xml;
use super::handler::to_i64;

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
        requested: (Option<dto::Range>, Option<i32>),
        headers: &HeaderMap,
        (info, parts): (&ObjectInfo, Option<&[Extent]>),
    ) -> S3Result<Self> {
        match requested {
            (Some(_), Some(_)) => {
                Err(s3_error!(InvalidRequest, "Cannot specify both Range header and partNumber query parameter"))
            }
            (None, Some(number)) => Self::from_part(number, info.size, parts),
            (Some(range), None) if if_range_matches(headers, info) => Self::from_range(range, info.size),
            (_, None) => Ok(Self { bytes: 0..info.size, content_range: None, parts_count: None }),
        }
    }

    fn from_range(range: dto::Range, size: u64) -> S3Result<Self> {
        // `s3s` accepts a suffix range on an empty object, although it is not satisfiable.
        let bytes = range.check(size).ok().filter(|bytes| !bytes.is_empty()).ok_or_else(|| {
            let requested = range.to_header_string();
            let details: [(_, &dyn Display); 2] = [("ActualObjectSize", &size), ("RangeRequested", &requested)];
            error_xml::error(S3ErrorCode::InvalidRange, "The requested range is not satisfiable", &details)
        })?;
        Ok(Self { content_range: content_range(&bytes, size), bytes, parts_count: None })
    }

    /// Selects a part by its 1-based position in the object, regardless of its upload part number. An object that was
    /// not uploaded in parts counts as one part.
    fn from_part(number: i32, size: u64, parts: Option<&[Extent]>) -> S3Result<Self> {
        let sizes = parts.map_or_else(|| vec![size], |parts| parts.iter().map(|part| part.size).collect());
        let before = usize::try_from(number).ok().and_then(|number| number.checked_sub(1));
        let found = before.and_then(|before| Some((sizes.get(..before)?.iter().sum::<u64>(), sizes.get(before)?)));
        let (start, length) = found.ok_or_else(|| {
            let details: [(_, &dyn Display); 2] = [("ActualPartCount", &sizes.len()), ("PartNumberRequested", &number)];
            let code = S3ErrorCode::Custom("InvalidPartNumber".into());
            let mut error = error_xml::error(code, "The requested partnumber is not satisfiable", &details);
            error.set_status_code(StatusCode::RANGE_NOT_SATISFIABLE);
            error
        })?;
        let bytes = start..start + length;
        let parts = parts.and_then(|parts| i32::try_from(parts.len()).ok());
        Ok(Self { content_range: content_range(&bytes, size), bytes, parts_count: parts })
    }

    pub(super) fn length(&self) -> Option<i64> {
        to_i64(self.bytes.end - self.bytes.start)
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
        let (name, etag) = ("a".to_owned(), "e".to_owned());
        ObjectInfo { name, size, etag, modified: WallTime::from_millis(0), labels: ObjectLabels::default() }
    }

    /// Resolves a `Range` header to a byte range and a `Content-Range` value.
    fn ranged(range: &str, headers: &HeaderMap, size: u64) -> S3Result<(Range<u64>, Option<String>)> {
        let requested = (Some(dto::Range::parse(range).unwrap()), None);
        ObjectRange::resolve(requested, headers, (&info(size), None))
            .map(|resolved| (resolved.bytes, resolved.content_range))
    }

    #[test]
    fn every_range_of_an_empty_object_is_rejected() {
        let none = HeaderMap::new();
        for range in ["bytes=-5", "bytes=-0", "bytes=0-", "bytes=0-0"] {
            assert_eq!(ranged(range, &none, 0).unwrap_err().code(), &S3ErrorCode::InvalidRange, "{range}");
        }
        assert_eq!(ranged("bytes=-5", &none, 3).unwrap(), (0..3, Some("bytes 0-2/3".to_owned())));
        let full = ObjectRange { bytes: 0..0, content_range: None, parts_count: None };
        assert_eq!(ObjectRange::resolve((None, None), &none, (&info(0), None)).unwrap(), full);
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
        let requested =
            |number, parts| ObjectRange::resolve((None, Some(number)), &HeaderMap::new(), (&info(8), parts));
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
            assert_eq!(error.code().as_str(), "InvalidPartNumber");
            assert_eq!(error.status_code(), Some(StatusCode::RANGE_NOT_SATISFIABLE));
        }
        let both = (Some(dto::Range::Suffix { length: 1 }), Some(1));
        assert!(ObjectRange::resolve(both, &HeaderMap::new(), (&info(8), None)).is_err());
        let empty = ObjectRange { bytes: 0..0, content_range: None, parts_count: None };
        assert_eq!(ObjectRange::resolve((None, Some(1)), &HeaderMap::new(), (&info(0), None)).unwrap(), empty);
    }
}
