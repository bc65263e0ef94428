//! Names of buckets and objects: what Amazon's S3 allows, so that every tool can reach what any other has stored.

use std::fmt;

use bytes::Bytes;
use quorate_protocol::types::limits::SORT_KEY_BYTES_MAX;

/// Shortest and longest name of a bucket, bytes.
const BUCKET_BYTES: std::ops::RangeInclusive<usize> = 3..=63;
/// Longest name of an object, bytes: it is a sort key.
const NAME_BYTES_MAX: usize = SORT_KEY_BYTES_MAX;

/// Whose fault: the caller's. Nothing changed; the same request never succeeds.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The name of a bucket that cannot be one.
    #[error(
        "{0:?} cannot be a bucket: use 3 to 63 of a-z 0-9 . - that begin and end with a letter or digit, without two \
         dots in a row, and no IP address"
    )]
    InvalidBucket(String),
    /// An object without a name.
    #[error("the object has no name; it needs 1 to {NAME_BYTES_MAX} bytes")]
    Empty,
    /// An object's name over the limit.
    #[error("the object's name has {0} bytes; the limit is {NAME_BYTES_MAX}")]
    TooLong(usize),
    /// A zero byte: names end with it where something follows them.
    #[error("the object's name has a zero byte; leave it out")]
    NulByte,
}

/// A bucket's name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BucketName(String);

/// An object's name in its bucket: text of 1 to 1,024 bytes. Slashes mean nothing here, only to those who list.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectName(String);

impl BucketName {
    /// Checks the name.
    ///
    /// # Errors
    /// It cannot be one.
    pub fn new(name: &str) -> Result<Self, NameError> {
        let allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-');
        let is_end = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_alphanumeric);
        let bytes = name.as_bytes();
        let fits = BUCKET_BYTES.contains(&bytes.len()) && bytes.iter().all(|byte| allowed(*byte));
        let is_address = name.parse::<core::net::Ipv4Addr>().is_ok();
        if fits && is_end(bytes.first()) && is_end(bytes.last()) && !name.contains("..") && !is_address {
            return Ok(Self(name.to_owned()));
        }
        Err(NameError::InvalidBucket(name.chars().take(*BUCKET_BYTES.end() + 1).collect()))
    }

    /// The name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub(super) fn to_key(&self) -> Bytes {
        Bytes::copy_from_slice(self.0.as_bytes())
    }
}

impl ObjectName {
    /// Checks the name.
    ///
    /// # Errors
    /// What is wrong with it, and the limit.
    pub fn new(name: &str) -> Result<Self, NameError> {
        match name.len() {
            0 => Err(NameError::Empty),
            1..=NAME_BYTES_MAX if name.contains('\0') => Err(NameError::NulByte),
            1..=NAME_BYTES_MAX => Ok(Self(name.to_owned())),
            long => Err(NameError::TooLong(long)),
        }
    }

    /// The name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub(super) fn to_sort_key(&self) -> Bytes {
        Bytes::copy_from_slice(self.0.as_bytes())
    }
}

impl fmt::Debug for BucketName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for BucketName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_those_of_amazon() {
        for good in ["abc", "my.bucket-1", "0a0", &"a".repeat(63)] {
            assert_eq!(BucketName::new(good).map(|name| name.to_string()), Ok(good.to_owned()));
        }
        let long = "a".repeat(64);
        for bad in ["", "ab", "Abc", "a_b", "-ab", "ab.", "a..b", "10.0.0.1", "b\u{fc}cher", &long] {
            assert!(matches!(BucketName::new(bad), Err(NameError::InvalidBucket(_))), "{bad}");
        }
        assert_eq!(ObjectName::new(""), Err(NameError::Empty));
        assert_eq!(ObjectName::new("a\0b"), Err(NameError::NulByte));
        assert_eq!(ObjectName::new(&"a".repeat(1025)), Err(NameError::TooLong(1025)));
        assert!(ObjectName::new(&"\u{fc}".repeat(512)).is_ok(), "bytes count, not letters");
    }
}
