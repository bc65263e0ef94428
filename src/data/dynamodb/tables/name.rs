//! The names of tables, and their ARNs.

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

use quorate_protocol::types::excerpt;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::Error;
use crate::error::Violations;

/// Maximum length of a name, as at AWS.
const NAME_BYTES_MAX: usize = 255;
/// Maximum length of an ARN, as at AWS.
const ARN_BYTES_MAX: usize = 1024;

/// The validated name of a table.
///
/// A request may give an ARN instead. Names are compared and displayed without it, but are serialized as they were
/// given, because AWS's responses repeat the ARN.
#[derive(Debug, Clone)]
pub struct TableName {
    given: String,
    /// The position of the name in `given`, which is 0 unless that is an ARN.
    start: usize,
}

/// The fields of an ARN that say where its table is.
pub(crate) struct Location<'a> {
    pub(crate) partition: &'a str,
    pub(crate) region: &'a str,
    pub(crate) account: &'a str,
}

impl TableName {
    /// Returns the name alone.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.given[self.start..]
    }

    /// Returns the name or the ARN, whichever the request had.
    #[must_use]
    pub fn as_given(&self) -> &str {
        &self.given
    }

    /// Returns the partition, region and account of the table, if it was given as an ARN.
    pub(crate) fn location(&self) -> Option<Location<'_>> {
        split_arn(&self.given).map(|(location, _)| location)
    }

    /// Returns the name as if no ARN had been given.
    pub(crate) fn without_arn(&self) -> Self {
        Self { given: self.as_str().to_owned(), start: 0 }
    }

    /// Parses the ARN of a table.
    pub(crate) fn from_arn(arn: String) -> Result<Self, Error> {
        let name = split_arn(&arn).map(|(_, name)| name).filter(|name| arn.len() <= ARN_BYTES_MAX && is_valid(name));
        match name.map(|name| arn.len() - name.len()) {
            Some(start) => Ok(Self { given: arn, start }),
            None => Err(Error::validation(format!(
                "Invalid TableArn: Invalid ResourceArn provided as input {}",
                excerpt(arn)
            ))),
        }
    }

    /// Parses a name that is not an ARN. Errors call the parameter `path`.
    pub(super) fn from_name(name: String, path: &str) -> Result<Self, Error> {
        let mut violations = Violations::default();
        check_name(&mut violations, &name, path);
        violations.finish()?;
        Ok(Self { given: name, start: 0 })
    }
}

/// Checks the name of a table or an index.
pub(crate) fn check_name(violations: &mut Violations, name: &str, path: &str) {
    if !name.bytes().all(is_name_byte) {
        violations.add(name, path, "satisfy regular expression pattern: [a-zA-Z0-9_.-]+");
    }
    // AWS first checks the minimum that also applies to an ARN, so an empty name gets the bound 1.
    violations.check_text(name, path, if name.is_empty() { 1 } else { 3 }..=NAME_BYTES_MAX);
}

fn is_valid(name: &str) -> bool {
    (3..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_name_byte)
}

const fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'-')
}

fn split_arn(arn: &str) -> Option<(Location<'_>, &str)> {
    let (partition, rest) = arn.strip_prefix("arn:")?.split_once(':')?;
    let (region, rest) = rest.strip_prefix("dynamodb:")?.split_once(':')?;
    let (account, rest) = rest.split_once(':')?;
    Some((Location { partition, region, account }, rest.strip_prefix("table/")?))
}

/// Parses a name, but not an ARN, which only a node can check.
impl FromStr for TableName {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        Self::from_name(name.to_owned(), "tableName")
    }
}

impl<'de> Deserialize<'de> for TableName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let given = String::deserialize(deserializer)?;
        let parsed =
            if given.starts_with("arn:") { Self::from_arn(given) } else { Self::from_name(given, "tableName") };
        parsed.map_err(de::Error::custom)
    }
}

impl Serialize for TableName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.given)
    }
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl PartialEq for TableName {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl Eq for TableName {}

impl Ord for TableName {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_str().cmp(other.as_str())
    }
}

impl PartialOrd for TableName {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
