//! Bucket and object names. They follow the rules of Amazon S3, so that every tool can access every object.

use std::fmt;

use bytes::Bytes;
use quorate_protocol::types::{excerpt, limits::SORT_KEY_BYTES_MAX};

/// The valid lengths of a bucket name in bytes.
pub(super) const BUCKET_BYTES: std::ops::RangeInclusive<usize> = 3..=63;
/// The maximum length of an object name in bytes. The name must fit in a sort key.
const NAME_BYTES_MAX: usize = SORT_KEY_BYTES_MAX;

/// The error for an invalid bucket or object name. Nothing changed, and a retry cannot succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The bucket name violates the S3 naming rules.
    #[error(
        "invalid bucket name {0:?}: use 3 to 63 characters from a-z 0-9 . - and begin and end with a letter or \
         digit; consecutive dots and IP addresses are not allowed"
    )]
    InvalidBucket(String),
    /// The object name is empty.
    #[error("the object name is empty; use 1 to {NAME_BYTES_MAX} bytes")]
    Empty,
    /// The object name is too long. Holds its length in bytes.
    #[error("the object name has {0} bytes; the limit is {NAME_BYTES_MAX}")]
    TooLong(usize),
    /// The object name contains a zero byte, which is reserved as a terminator in sort keys.
    #[error("the object name cannot contain a zero byte")]
    NulByte,
}

/// A bucket name that satisfies the S3 naming rules.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BucketName(String);

/// The name of an object within its bucket: 1 to 1,024 bytes of UTF-8. Slashes matter only as delimiters in listings.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectName(String);

/// The bucket and the name that together identify an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObjectPath<'a> {
    /// The bucket that holds the object.
    pub bucket: &'a BucketName,
    /// The name of the object within that bucket.
    pub name: &'a ObjectName,
}

impl<'a> ObjectPath<'a> {
    /// Returns the path of the object `name` in `bucket`.
    #[must_use]
    pub const fn new(bucket: &'a BucketName, name: &'a ObjectName) -> Self {
        Self { bucket, name }
    }
}

impl BucketName {
    /// Validates a bucket name.
    ///
    /// # Errors
    /// Returns [`NameError::InvalidBucket`] if the name violates the S3 naming rules.
    pub fn new(name: &str) -> Result<Self, NameError> {
        let allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-');
        let is_end = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_alphanumeric);
        let bytes = name.as_bytes();
        let fits = BUCKET_BYTES.contains(&bytes.len()) && bytes.iter().all(|byte| allowed(*byte));
        let is_address = name.parse::<core::net::Ipv4Addr>().is_ok();
        if fits && is_end(bytes.first()) && is_end(bytes.last()) && !name.contains("..") && !is_address {
            return Ok(Self(name.to_owned()));
        }
        Err(NameError::InvalidBucket(excerpt(name)))
    }

    /// Returns the bucket name as a string slice.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub(super) fn to_key(&self) -> Bytes {
        Bytes::copy_from_slice(self.0.as_bytes())
    }
}

impl ObjectName {
    /// Validates an object name.
    ///
    /// # Errors
    /// Fails if the name is empty, is longer than 1,024 bytes or contains a zero byte.
    pub fn new(name: &str) -> Result<Self, NameError> {
        match name.len() {
            0 => Err(NameError::Empty),
            1..=NAME_BYTES_MAX if name.contains('\0') => Err(NameError::NulByte),
            1..=NAME_BYTES_MAX => Ok(Self(name.to_owned())),
            long => Err(NameError::TooLong(long)),
        }
    }

    /// Returns the object name as a string slice.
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
    fn names_follow_the_s3_rules() {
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
        assert!(ObjectName::new(&"\u{fc}".repeat(512)).is_ok(), "the limit is in bytes, not characters");
    }
}
