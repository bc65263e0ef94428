//! The query string of an S3 request.

use std::str::FromStr;

use quorate_frontend::sigv4::url_decode_bytes;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::error::{S3Result, invalid_argument, s3_error};

/// The maximum number of parameters. A presigned URL has one for each metadata entry, and about ten others.
const PARAMETERS_MAX: usize = 256;

/// Decoded query parameters with distinct names.
#[derive(Debug, Default)]
pub(super) struct Query(Vec<(String, String)>);

impl Query {
    /// Parses a query string. Refuses repeated names and invalid UTF-8, which a signer could interpret differently.
    pub(super) fn parse(text: &str) -> S3Result<Self> {
        let mut query = Self::default();
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            query.insert(url_decode(name)?, url_decode(value)?)?;
        }
        Ok(query)
    }

    pub(super) fn insert(&mut self, name: String, value: String) -> S3Result<()> {
        if self.contains(&name) {
            return Err(s3_error!(InvalidArgument, "the parameter {name} is repeated; specify it once"));
        }
        if self.0.len() == PARAMETERS_MAX {
            return Err(s3_error!(InvalidArgument, "the request has more than {PARAMETERS_MAX} parameters"));
        }
        self.0.push((name, value));
        Ok(())
    }

    /// Removes the parameters whose names satisfy `predicate`.
    pub(super) fn remove_if(&mut self, predicate: impl Fn(&str) -> bool) {
        self.0.retain(|(name, _)| !predicate(name));
    }

    /// Returns whether a parameter is present, with or without a value.
    pub(super) fn contains(&self, wanted: &str) -> bool {
        self.sent(wanted).is_some()
    }

    /// Returns the value of a parameter, even if it is empty.
    pub(super) fn sent(&self, wanted: &str) -> Option<&str> {
        self.iter().find(|(name, _)| *name == wanted).map(|(_, value)| value)
    }

    /// Returns the value of a parameter, or `None` if it is absent or empty. Clients send empty values for defaults,
    /// and `options` refuses those that would widen a request.
    pub(super) fn get(&self, wanted: &str) -> Option<&str> {
        self.sent(wanted).filter(|value| !value.is_empty())
    }

    /// Parses the value of an optional integer parameter.
    pub(super) fn integer<T: FromStr>(&self, name: &str) -> S3Result<Option<T>> {
        self.get(name).map(|text| parse_integer(name, text)).transpose()
    }

    pub(super) fn as_slice(&self) -> &[(String, String)] {
        &self.0
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }
}

/// Parses the value of the integer parameter or header `name`.
pub(super) fn parse_integer<T: FromStr>(name: &str, text: &str) -> S3Result<T> {
    text.parse()
        .map_err(|_| invalid_argument(name, text, &format!("Provided {name} not an integer or within integer range")))
}

/// Parses an ISO 8601 time. The parser for RFC 3339 alone would accept any character in place of the `T`.
pub(super) fn parse_iso_time(text: &str) -> Option<OffsetDateTime> {
    OffsetDateTime::parse(text, &Rfc3339).ok().filter(|_| text.contains('T'))
}

/// Decodes a path, a copy source or a part of a query. As at AWS, `+` is a space in all of them.
pub(super) fn url_decode(text: &str) -> S3Result<String> {
    String::from_utf8(url_decode_bytes(text)).map_err(|_| s3_error!(InvalidURI, "the URL must decode to valid UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ambiguous_or_oversized_query_is_rejected() {
        let query = Query::parse("uploads&prefix=a+b%2B&marker=&&max-keys=1e3").unwrap();
        assert_eq!((query.contains("uploads"), query.get("prefix"), query.get("marker")), (true, Some("a b+"), None));
        query.integer::<i32>("max-keys").unwrap_err();
        let many: Vec<_> = (0..=PARAMETERS_MAX).map(|number| number.to_string()).collect();
        for invalid in ["a=1&%61=2", "a=%FF", &many.join("&")] {
            Query::parse(invalid).expect_err(invalid);
        }
    }
}
