//! Which bytes of an object a read asks for, and how that is told.
//!
//! *Caveats.* A header `Range` that is none is answered with 400, where Amazon passes over it and sends the whole
//! object. `s3s` reads it behind the gate and before the operation, and offers no way in between. Most clients sign it,
//! so it cannot be taken out before.

use std::fmt::Display;
use std::ops::Range;

use axum::http::header::IF_RANGE;
use axum::http::{HeaderMap, StatusCode};
use quorate_model::objects::{Extent, ObjectInfo};
use s3s::{S3ErrorCode, S3Result, dto, s3_error};

use super::error_xml;
use super::handler::to_i64;

/// Some bytes of an object.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ObjectRange {
    pub(super) bytes: Range<u64>,
    /// Where they lie, when they were asked for by that.
    pub(super) content_range: Option<String>,
    /// How many parts the object came in, when one of them was asked for.
    pub(super) parts_count: Option<i32>,
}

impl ObjectRange {
    /// What a read with these headers asks for, by a range or by the number of a part, of an object and its parts.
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
        // `s3s` finds the last bytes of an empty object, which has none.
        let bytes = range.check(size).ok().filter(|bytes| !bytes.is_empty()).ok_or_else(|| {
            let requested = range.to_header_string();
            let details: [(_, &dyn Display); 2] = [("ActualObjectSize", &size), ("RangeRequested", &requested)];
            error_xml::error(S3ErrorCode::InvalidRange, "The requested range is not satisfiable", &details)
        })?;
        Ok(Self { content_range: content_range(&bytes, size), bytes, parts_count: None })
    }

    /// Parts are counted as they lie in the object, whatever numbers they came with. What came whole is one.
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

/// Where some bytes lie in an object of this size, as HTTP says it. It has no words for none.
fn content_range(bytes: &Range<u64>, size: u64) -> Option<String> {
    let last = bytes.end.checked_sub(1).filter(|_| !bytes.is_empty())?;
    Some(format!("bytes {}-{last}/{size}", bytes.start))
}

/// Whether the object is the one that somebody has a part of, who wants the rest. Only its ETag says so: two may have
/// been written within the second that a date names.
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

    /// Bytes and place of what is asked for by a range.
    fn ranged(range: &str, headers: &HeaderMap, size: u64) -> S3Result<(Range<u64>, Option<String>)> {
        let requested = (Some(dto::Range::parse(range).unwrap()), None);
        ObjectRange::resolve(requested, headers, (&info(size), None))
            .map(|resolved| (resolved.bytes, resolved.content_range))
    }

    #[test]
    fn range_of_an_empty_object_is_refused_whatever_it_is() {
        let none = HeaderMap::new();
        for range in ["bytes=-5", "bytes=-0", "bytes=0-", "bytes=0-0"] {
            assert_eq!(ranged(range, &none, 0).unwrap_err().code(), &S3ErrorCode::InvalidRange, "{range}");
        }
        assert_eq!(ranged("bytes=-5", &none, 3).unwrap(), (0..3, Some("bytes 0-2/3".to_owned())));
        let full = ObjectRange { bytes: 0..0, content_range: None, parts_count: None };
        assert_eq!(ObjectRange::resolve((None, None), &none, (&info(0), None)).unwrap(), full);
    }

    /// A download that was resumed after the object had been replaced was half of the one and half of the other.
    #[test]
    fn whoever_wants_the_rest_of_another_object_gets_this_one_whole() {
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
    fn part_is_found_by_its_number_and_an_object_that_came_whole_is_one() {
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
