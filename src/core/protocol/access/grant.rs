//! The parts of a grant (principal, resource pattern and level), and the resources that requests use.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::formats::GatedFix;
use crate::types::{DYNAMODB_TOTAL_TABLE, TableClass, TableGrant, TableName, TableOwner};

/// The principal that stands for all principals, and the suffix that makes a pattern match by prefix.
pub(super) const WILDCARD: &str = "*";
/// The pattern of [`Resource::Metrics`].
const METRICS: &str = "metrics";
/// Maximum length in bytes of a name in a grant. It is the limit for table names and for names in certificates.
const NAME_BYTES_MAX: usize = 64;
/// Minimum length in bytes of the name of a DynamoDB table, as at AWS. A prefix may be shorter.
const DYNAMODB_NAME_BYTES_MIN: usize = 3;
/// Maximum length in bytes of the name of a DynamoDB table, as at AWS.
const DYNAMODB_NAME_BYTES_MAX: usize = 255;
/// Maximum length in bytes of a folder, which leaves half of the longest key for the names in it.
const FOLDER_BYTES_MAX: usize = 512;

/// An invalid principal, resource pattern or level. Nothing was changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum GrantSyntaxError {
    /// The principal is not a valid name.
    #[error("invalid principal; use 1 to {NAME_BYTES_MAX} characters from a-z 0-9 . _ -, or * for all principals")]
    Principal,
    /// The pattern has an unknown type or an invalid name.
    #[error(
        "invalid resource; use table:NAME or bucket:NAME, where NAME has 1 to {NAME_BYTES_MAX} characters from \
         a-z 0-9 . - (in tables also _ and a valid ~STRIPES) and may end in *, or dynamodb:NAME, or metrics"
    )]
    Resource,
    /// The pattern has an invalid name of a DynamoDB table.
    #[error(
        "invalid resource; use dynamodb:NAME, where NAME has {DYNAMODB_NAME_BYTES_MIN} to {DYNAMODB_NAME_BYTES_MAX} \
         characters from A-Z a-z 0-9 . _ -, or dynamodb:PREFIX*"
    )]
    DynamoDbName,
    /// The pattern has an invalid folder.
    #[error(
        "invalid folder; use bucket:NAME/FOLDER/*, with the whole name of one bucket, and a folder of at most \
         {FOLDER_BYTES_MAX} bytes that ends in / and has no *, policy variable or control character"
    )]
    Folder,
    /// The pattern matches only internal tables.
    #[error(
        "the internal tables quorate.* cannot be granted; for objects, use bucket:NAME or bucket:*, and for the \
         DynamoDB API, dynamodb:NAME or dynamodb:*"
    )]
    InternalTable,
    /// The level is unknown.
    #[error("invalid access level; use read, write or admin")]
    Level,
}

named_enum! {
    /// The extent of a grant. Each level includes the lower ones.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    pub enum AccessLevel {
        /// Reading, listing and inspecting.
        Read = "read",
        /// Writing and deleting.
        Write = "write",
        /// Changing a table's settings, dropping it, and restoring items with their original write times. Changing a
        /// bucket's configuration, and restoring objects. Creating, changing and deleting a DynamoDB table.
        Admin = "admin",
    }
}

impl fmt::Display for AccessLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for AccessLevel {
    type Err = GrantSyntaxError;

    fn from_str(text: &str) -> Result<Self, GrantSyntaxError> {
        Self::ALL.into_iter().find(|level| level.as_str() == text).ok_or(GrantSyntaxError::Level)
    }
}

/// The name under which a client holds grants, or `*` for all authenticated clients.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Principal(Arc<str>);

impl Principal {
    /// Returns the principal `*`.
    #[must_use]
    pub fn wildcard() -> Self {
        Self(WILDCARD.into())
    }

    /// Returns whether this is the principal `*`.
    #[must_use]
    pub fn is_wildcard(&self) -> bool {
        *self.0 == *WILDCARD
    }

    /// Returns the name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<&Principal> for Arc<str> {
    fn from(principal: &Principal) -> Self {
        principal.0.clone()
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for Principal {
    type Err = GrantSyntaxError;

    fn from_str(text: &str) -> Result<Self, GrantSyntaxError> {
        if text == WILDCARD || is_name(text) { Ok(Self(text.into())) } else { Err(GrantSyntaxError::Principal) }
    }
}

impl TryFrom<String> for Principal {
    type Error = GrantSyntaxError;

    fn try_from(text: String) -> Result<Self, GrantSyntaxError> {
        text.parse()
    }
}

fn is_name(text: &str) -> bool {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-');
    (1..=NAME_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_allowed)
}

/// Returns whether `text` is the name of a DynamoDB table, or the start of one followed by `*`.
fn is_dynamodb_pattern(text: &str) -> bool {
    let (name, length_min) = text.strip_suffix(WILDCARD).map_or((text, DYNAMODB_NAME_BYTES_MIN), |prefix| (prefix, 0));
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    (length_min..=DYNAMODB_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}

/// Returns whether `text` is the name of a bucket, followed by `/` and any number of folders, and then by `*`.
///
/// A folder ends in `/`, because `raw*` would also match `raw-private`. Characters that mean more in the policies of
/// other systems are refused, so that they cannot be mistaken for wildcards.
fn is_folder_pattern(text: &str) -> bool {
    let Some((bucket, folder)) = text.strip_suffix(WILDCARD).and_then(|path| path.split_once('/')) else {
        return false;
    };
    let is_plain = !folder.contains(|c: char| c == '*' || c.is_control()) && !folder.contains("${");
    let is_whole = folder.is_empty() || folder.ends_with('/');
    is_name(bucket) && !bucket.contains('_') && folder.len() <= FOLDER_BYTES_MAX && is_plain && is_whole
}

/// The type of resource that a pattern matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ResourceKind {
    Table,
    Bucket,
    DynamoDb,
    Metrics,
    /// The objects whose keys have a prefix. The name is `BUCKET/PREFIX`.
    Folder,
}

/// The resources of a grant: `table:NAME`, `bucket:NAME` or `dynamodb:NAME`, where a trailing `*` matches any suffix,
/// or `bucket:NAME/FOLDER/*`, or `metrics`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ResourcePattern {
    pub(super) kind: ResourceKind,
    pub(crate) name: String,
    pub(super) is_prefix: bool,
}

impl ResourcePattern {
    /// The patterns `table:*`, `bucket:*` and `dynamodb:*`.
    pub const EVERYTHING: [Self; 3] =
        [Self::all(ResourceKind::Table), Self::all(ResourceKind::Bucket), Self::all(ResourceKind::DynamoDb)];

    const fn all(kind: ResourceKind) -> Self {
        Self { kind, name: String::new(), is_prefix: true }
    }

    /// Returns the fix without whose formats a policy cannot have this pattern, if there is one.
    pub(super) const fn required_fix(&self) -> Option<GatedFix> {
        match self.kind {
            ResourceKind::Table | ResourceKind::Bucket | ResourceKind::DynamoDb => None,
            ResourceKind::Metrics => Some(GatedFix::MetricsGrant),
            ResourceKind::Folder => Some(GatedFix::SharedCluster),
        }
    }

    /// Returns the bucket and the prefix of the keys, if the pattern is that of a folder.
    pub(super) fn folder(&self) -> Option<(&str, &str)> {
        if self.kind == ResourceKind::Folder { self.name.split_once('/') } else { None }
    }

    /// Returns whether some resource matches both patterns.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.covers(other) || other.covers(self)
    }

    fn covers(&self, other: &Self) -> bool {
        let matches = |name: &str| self.name == name || self.is_prefix && name.starts_with(&self.name);
        match other.folder() {
            Some((bucket, _)) if self.kind == ResourceKind::Bucket => matches(bucket),
            _ => self.kind == other.kind && matches(&other.name),
        }
    }
}

impl fmt::Display for ResourcePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            ResourceKind::Table => "table",
            ResourceKind::Bucket | ResourceKind::Folder => "bucket",
            ResourceKind::DynamoDb => "dynamodb",
            ResourceKind::Metrics => return f.write_str(METRICS),
        };
        write!(f, "{kind}:{}{}", self.name, if self.is_prefix { WILDCARD } else { "" })
    }
}

impl FromStr for ResourcePattern {
    type Err = GrantSyntaxError;

    fn from_str(text: &str) -> Result<Self, GrantSyntaxError> {
        let (kind, pattern) = match text.split_once(':') {
            Some(("table", name)) if TableOwner::of(name.as_bytes()) != TableOwner::Application => {
                return Err(GrantSyntaxError::InternalTable);
            }
            Some(("table", name)) => (ResourceKind::Table, name),
            Some(("bucket", path)) if is_folder_pattern(path) => (ResourceKind::Folder, path),
            Some(("bucket", path)) if path.contains('/') => return Err(GrantSyntaxError::Folder),
            Some(("bucket", name)) if !name.contains('_') => (ResourceKind::Bucket, name),
            Some(("dynamodb", name)) if is_dynamodb_pattern(name) => (ResourceKind::DynamoDb, name),
            Some(("dynamodb", _)) => return Err(GrantSyntaxError::DynamoDbName),
            None if text == METRICS => return Ok(Self::all(ResourceKind::Metrics)),
            _ => return Err(GrantSyntaxError::Resource),
        };
        let name = pattern.strip_suffix(WILDCARD).unwrap_or(pattern);
        let is_valid = match kind {
            ResourceKind::Table if name == pattern => TableName::new(name.to_owned().into()).is_ok(),
            ResourceKind::Table if name.contains('~') => TableName::is_start_of_ordered_name(name),
            ResourceKind::Table | ResourceKind::Bucket => pattern == WILDCARD || is_name(name),
            ResourceKind::DynamoDb | ResourceKind::Metrics | ResourceKind::Folder => true,
        };
        if !is_valid {
            return Err(GrantSyntaxError::Resource);
        }
        Ok(Self { kind, name: name.to_owned(), is_prefix: name != pattern })
    }
}

impl TryFrom<String> for ResourcePattern {
    type Error = GrantSyntaxError;

    fn try_from(text: String) -> Result<Self, GrantSyntaxError> {
        text.parse()
    }
}

impl From<ResourcePattern> for String {
    fn from(pattern: ResourcePattern) -> Self {
        pattern.to_string()
    }
}

/// The data that a request reads or changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource<'a> {
    /// One table, which may be an internal one. The name has not necessarily been validated.
    Table(&'a [u8]),
    /// One whole bucket, with its configuration. No folder grant matches it.
    Bucket(&'a str),
    /// One key of a bucket.
    Object {
        /// The name of the bucket.
        bucket: &'a str,
        /// The key, which is never normalized.
        key: &'a str,
    },
    /// All keys of a bucket that have a prefix.
    Listing {
        /// The name of the bucket.
        bucket: &'a str,
        /// The prefix. Results are never filtered, so it must begin with a granted folder.
        prefix: &'a str,
        /// The delimiter, which only a session policy can restrict.
        delimiter: &'a str,
    },
    /// The facts that a client needs in order to use any part of a bucket, such as its existence and its region.
    BucketPart(&'a str),
    /// One table of the DynamoDB API, by the name that its clients use.
    DynamoDb(&'a str),
    /// All tables and buckets, as in a scan that names no table. Such a scan also needs [`Self::ALL_DYNAMODB`] once it
    /// reaches an item of the DynamoDB API.
    Everything,
    /// The metrics of all tables, buckets and quotas, with their names.
    Metrics,
}

impl<'a> Resource<'a> {
    /// All tables of the DynamoDB API, which only the pattern `dynamodb:*` matches.
    pub const ALL_DYNAMODB: Self = Self::Table(DYNAMODB_TOTAL_TABLE.as_bytes());

    /// Returns the resource for a table.
    pub fn table(name: &'a TableName) -> Self {
        Self::Table(name.as_bytes())
    }

    /// Returns the resource for a bucket.
    #[must_use]
    pub const fn bucket(name: &'a str) -> Self {
        Self::Bucket(name)
    }

    /// Returns the name of the bucket, if the resource is a bucket or in one.
    #[must_use]
    pub const fn bucket_name(self) -> Option<&'a str> {
        match self {
            Self::Bucket(bucket)
            | Self::BucketPart(bucket)
            | Self::Object { bucket, .. }
            | Self::Listing { bucket, .. } => Some(bucket),
            Self::Table(_) | Self::DynamoDb(_) | Self::Everything | Self::Metrics => None,
        }
    }

    /// Returns whether this is an internal table that only nodes write and only administrators read.
    #[must_use]
    pub fn is_node_table(self) -> bool {
        matches!(self, Self::Table(name) if TableClass::of(name).grant == TableGrant::None)
    }

    /// Returns the error message for a `principal` that lacks `level`. It depends only on the request, so it reveals
    /// nothing about the data.
    #[must_use]
    pub fn describe_denial(self, principal: &str, level: AccessLevel) -> String {
        // The message is logged, and the name may be arbitrary bytes from the network. It stays one word.
        let escape =
            |name: &[u8]| name.get(..NAME_BYTES_MAX).unwrap_or(name).escape_ascii().to_string().replace(' ', "\\x20");
        let (resource, patterns) = match self {
            Self::Table(name) => match (TableClass::of(name).grant, escape(name)) {
                (TableGrant::Table, name) => (format!("table {name}"), format!("table:{name}")),
                (TableGrant::AllBuckets, name) => (
                    format!("table {name}, which all buckets share (applications reach objects through S3)"),
                    "'bucket:*'".to_owned(),
                ),
                (TableGrant::AllDynamoDb, _) => (
                    "all DynamoDB tables (grants on single ones work only through the DynamoDB API)".to_owned(),
                    "'dynamodb:*'".to_owned(),
                ),
                (TableGrant::None, name) => {
                    return format!(
                        "{principal} has no {level} access to table {name}: it is internal; only nodes write it, and \
                         only administrator certificates can read it"
                    );
                }
            },
            Self::Bucket(name) | Self::BucketPart(name) => {
                let name = escape(name.as_bytes());
                (format!("bucket {name}"), format!("bucket:{name}"))
            }
            // Keys are never logged.
            Self::Object { bucket, .. } => {
                let name = escape(bucket.as_bytes());
                (format!("this key of bucket {name}"), format!("'bucket:{name}/FOLDER/*'"))
            }
            Self::Listing { bucket, .. } => {
                let name = escape(bucket.as_bytes());
                let resource = format!("this prefix of bucket {name}: it must begin with a granted folder and its /");
                (resource, format!("'bucket:{name}/FOLDER/*'"))
            }
            Self::DynamoDb(name) => {
                let name = name.as_bytes().get(..DYNAMODB_NAME_BYTES_MAX).unwrap_or(name.as_bytes()).escape_ascii();
                (format!("DynamoDB table {name}"), format!("dynamodb:{name}"))
            }
            Self::Metrics => ("all metrics".to_owned(), METRICS.to_owned()),
            Self::Everything => (
                "all tables and buckets, which a request without a table name needs".to_owned(),
                "'table:*' 'bucket:*'".to_owned(),
            ),
        };
        format!(
            "{principal} has no {level} access to {resource}; an administrator can run: quorate access grant \
             {principal} {level} {patterns}"
        )
    }
}
