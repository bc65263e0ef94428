//! Which bytes of an object a read asks for, and how that is told.
//!
//! *Caveats.* A header `Range` that is none is answered with 400, where Amazon passes over it and sends the whole
//! object. `s3s` reads it behind the gate and before the operation, and offers no way in between. Most clients sign it,
//! so it cannot be taken out before.

use std::fmt::Display;
use std::ops::Range;

use axum::http::header::IF_RANGE;
use axum::http::{HeaderMap, StatusCode};
use quorate_model::objects::{Info, Piece};
use s3s::{S3ErrorCode, S3Result, dto, s3_error};

use super::error_xml;
use super::handler::signed;

/// Some bytes of an object.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Excerpt {
    pub(super) bytes: Range<u64>,
    /// Where they lie, when they were asked for by that.
    pub(super) place: Option<String>,
    /// How many parts the object came in, when one of them was asked for.
    pub(super) parts: Option<i32>,
}

impl Excerpt {
    /// What a read with these headers asks for, by a range or by the number of a part, of an object and its parts.
    pub(super) fn of(
        asked: (Option<dto::Range>, Option<i32>),
        headers: &HeaderMap,
        (info, parts): (&Info, Option<&[Piece]>),
    ) -> S3Result<Self> {
        match asked {
            (Some(_), Some(_)) => {
                Err(s3_error!(InvalidRequest, "Cannot specify both Range header and partNumber query parameter"))
            }
            (None, Some(number)) => Self::of_part(number, info.size, parts),
            (Some(range), None) if goes_on(headers, info) => Self::of_range(range, info.size),
            (_, None) => Ok(Self { bytes: 0..info.size, place: None, parts: None }),
        }
    }

    fn of_range(range: dto::Range, size: u64) -> S3Result<Self> {
        // `s3s` finds the last bytes of an empty object, which has none.
        let bytes = range.check(size).ok().filter(|bytes| !bytes.is_empty()).ok_or_else(|| {
            let asked = range.to_header_string();
            let about: [(_, &dyn Display); 2] = [("ActualObjectSize", &size), ("RangeRequested", &asked)];
            error_xml::error(S3ErrorCode::InvalidRange, "The requested range is not satisfiable", &about)
        })?;
        Ok(Self { place: place_of(&bytes, size), bytes, parts: None })
    }

    /// Parts are counted as they lie in the object, whatever numbers they came with. What came whole is one.
    fn of_part(number: i32, size: u64, parts: Option<&[Piece]>) -> S3Result<Self> {
        let sizes = parts.map_or_else(|| vec![size], |parts| parts.iter().map(|part| part.size).collect());
        let before = usize::try_from(number).ok().and_then(|number| number.checked_sub(1));
        let found = before.and_then(|before| Some((sizes.get(..before)?.iter().sum::<u64>(), sizes.get(before)?)));
        let (begin, length) = found.ok_or_else(|| {
            let about: [(_, &dyn Display); 2] = [("ActualPartCount", &sizes.len()), ("PartNumberRequested", &number)];
            let code = S3ErrorCode::Custom("InvalidPartNumber".into());
            let mut error = error_xml::error(code, "The requested partnumber is not satisfiable", &about);
            error.set_status_code(StatusCode::RANGE_NOT_SATISFIABLE);
            error
        })?;
        let bytes = begin..begin + length;
        let parts = parts.and_then(|parts| i32::try_from(parts.len()).ok());
        Ok(Self { place: place_of(&bytes, size), bytes, parts })
    }

    pub(super) fn length(&self) -> Option<i64> {
        signed(self.bytes.end - self.bytes.start)
    }
}

/// Where some bytes lie in an object of this size, as HTTP says it. It has no words for none.
fn place_of(bytes: &Range<u64>, size: u64) -> Option<String> {
    let last = bytes.end.checked_sub(1).filter(|_| !bytes.is_empty())?;
    Some(format!("bytes {}-{last}/{size}", bytes.start))
}

/// Whether the object is the one that somebody has a part of, who wants the rest. Only its ETag says so: two may have
/// been written within the second that a date names.
fn goes_on(headers: &HeaderMap, info: &Info) -> bool {
    headers.get(IF_RANGE).is_none_or(|has| has.as_bytes() == format!("\"{}\"", info.etag).as_bytes())
}

#[cfg(test)]
mod tests {
    use quorate_model::objects::Labels;
    use quorate_protocol::types::WallTime;

    use super::*;

    fn info(size: u64) -> Info {
        let (name, etag) = ("a".to_owned(), "e".to_owned());
        Info { name, size, etag, modified: WallTime::from_millis(0), labels: Labels::default() }
    }

    /// Bytes and place of what is asked for by a range.
    fn ranged(range: &str, headers: &HeaderMap, size: u64) -> S3Result<(Range<u64>, Option<String>)> {
        let asked = (Some(dto::Range::parse(range).unwrap()), None);
        Excerpt::of(asked, headers, (&info(size), None)).map(|excerpt| (excerpt.bytes, excerpt.place))
    }

    #[test]
    fn range_of_an_empty_object_is_refused_whatever_it_is() {
        let none = HeaderMap::new();
        for range in ["bytes=-5", "bytes=-0", "bytes=0-", "bytes=0-0"] {
            assert_eq!(ranged(range, &none, 0).unwrap_err().code(), &S3ErrorCode::InvalidRange, "{range}");
        }
        assert_eq!(ranged("bytes=-5", &none, 3).unwrap(), (0..3, Some("bytes 0-2/3".to_owned())));
        let whole = Excerpt { bytes: 0..0, place: None, parts: None };
        assert_eq!(Excerpt::of((None, None), &none, (&info(0), None)).unwrap(), whole);
    }

    /// A download that was resumed after the object had been replaced was half of the one and half of the other.
    #[test]
    fn whoever_wants_the_rest_of_another_object_gets_this_one_whole() {
        let asked = |has: &'static str| {
            let headers = [(IF_RANGE, has.parse().unwrap())].into_iter().collect();
            ranged("bytes=5-", &headers, 9).unwrap()
        };
        assert_eq!(asked("\"e\""), (5..9, Some("bytes 5-8/9".to_owned())));
        for other in ["\"f\"", "W/\"e\"", "e", "Thu, 01 Jan 1970 00:00:00 GMT"] {
            assert_eq!(asked(other), (0..9, None), "{other}");
        }
    }

    #[test]
    fn part_is_found_by_its_number_and_an_object_that_came_whole_is_one() {
        let parts = [Piece { id: 1, size: 5 }, Piece { id: 2, size: 3 }];
        let asked = |number, parts| Excerpt::of((None, Some(number)), &HeaderMap::new(), (&info(8), parts));
        let part = |bytes, place: &str, parts| Excerpt { bytes, place: Some(place.to_owned()), parts };
        assert_eq!(asked(1, None).unwrap(), part(0..8, "bytes 0-7/8", None));
        assert_eq!(asked(1, Some(&parts[..])).unwrap(), part(0..5, "bytes 0-4/8", Some(2)));
        assert_eq!(asked(2, Some(&parts[..])).unwrap(), part(5..8, "bytes 5-7/8", Some(2)));
        for (number, parts) in [(2, None), (3, Some(&parts[..])), (0, None), (-1, None)] {
            let error = asked(number, parts).unwrap_err();
            assert_eq!(error.code().as_str(), "InvalidPartNumber");
            assert_eq!(error.status_code(), Some(StatusCode::RANGE_NOT_SATISFIABLE));
        }
        let both = (Some(dto::Range::Suffix { length: 1 }), Some(1));
        assert!(Excerpt::of(both, &HeaderMap::new(), (&info(8), None)).is_err());
        let empty = Excerpt { bytes: 0..0, place: None, parts: None };
        assert_eq!(Excerpt::of((None, Some(1)), &HeaderMap::new(), (&info(0), None)).unwrap(), empty);
    }
}
