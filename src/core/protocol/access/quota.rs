//! Storage quotas of tables and buckets, and rate quotas of principals. `src/docs/operate/quotas.md` is the guide for
//! operators.
//!
//! [`Quotas`] converge like grants: each subject has one timestamped entry, and a removal stays as an entry without a
//! limit. They are part of the [`AccessPolicy`](super::AccessPolicy), but have their own section in the cluster
//! metadata.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::grant::{Principal, ResourceKind, ResourcePattern};
use crate::formats::GatedFix;
use crate::types::{Address, Hlc, WallTime};
use crate::wire::encode_control;

/// Maximum number of quotas in effect. Each has three metric series, and members exchange its usage every second.
const QUOTAS_MAX: usize = 1_024;
/// Maximum number of subjects that have or had a quota. They add at most 2.3 MiB to the cluster metadata.
const SUBJECTS_MAX: usize = 8_192;

/// An invalid quota or change of quotas. Nothing was changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum QuotaError {
    /// The subject has an unknown type or an invalid name.
    #[error(
        "invalid subject; use table:NAME, bucket:NAME, bucket:PREFIX*, dynamodb:NAME or principal:NAME; only buckets \
         have patterns, and folders and internal tables cannot have a quota"
    )]
    Subject,
    /// A rate quota is zero.
    #[error("a rate quota must be at least 1 request per second; to block a principal, revoke its grants")]
    ZeroRate,
    /// Too many quotas would be in effect.
    #[error("a cluster can have at most {QUOTAS_MAX} quotas; nothing was changed; remove unused ones")]
    TooManyQuotas,
    /// Too many subjects would have an entry.
    #[error("at most {SUBJECTS_MAX} names can ever have had a quota; nothing was changed; reuse one of those names")]
    TooManySubjects,
}

/// The table, buckets or principal that a quota limits. The text form is `table:NAME`, for example.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum QuotaSubject {
    /// A table, with a limit in bytes.
    Table(String),
    /// A bucket, with a limit in bytes.
    Bucket(String),
    /// The buckets whose names have this prefix, with a limit in bytes for their sum. A bucket is left out if it has a
    /// quota of its own, or if a longer pattern matches it. The text form is `bucket:PREFIX*`.
    BucketPattern(String),
    /// The DynamoDB table that has this name at the time, with a limit in bytes.
    DynamoDb(String),
    /// A principal, with a limit in requests per second.
    Principal(String),
}

impl QuotaSubject {
    /// Returns whether the limit is in requests per second instead of bytes.
    #[must_use]
    pub const fn is_rate(&self) -> bool {
        matches!(self, Self::Principal(_))
    }

    /// Returns the fix without whose formats a policy cannot have this subject, if there is one.
    pub(super) const fn required_fix(&self) -> Option<GatedFix> {
        if matches!(self, Self::BucketPattern(_)) { Some(GatedFix::SharedCluster) } else { None }
    }

    /// Returns the unit of the limit, as JSON output and the audit log name it.
    #[must_use]
    pub const fn unit(&self) -> &'static str {
        if self.is_rate() { "requests_per_second" } else { "bytes" }
    }
}

impl fmt::Display for QuotaSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Table(name) => write!(f, "table:{name}"),
            Self::Bucket(name) => write!(f, "bucket:{name}"),
            Self::BucketPattern(prefix) => write!(f, "bucket:{prefix}*"),
            Self::DynamoDb(name) => write!(f, "dynamodb:{name}"),
            Self::Principal(name) => write!(f, "principal:{name}"),
        }
    }
}

impl FromStr for QuotaSubject {
    type Err = QuotaError;

    fn from_str(text: &str) -> Result<Self, QuotaError> {
        if let Some(name) = text.strip_prefix("principal:") {
            let is_valid = name.parse::<Principal>().is_ok_and(|principal| !principal.is_wildcard());
            return is_valid.then(|| Self::Principal(name.to_owned())).ok_or(QuotaError::Subject);
        }
        match text.parse::<ResourcePattern>() {
            Ok(ResourcePattern { kind: ResourceKind::Table, name, is_prefix: false }) => Ok(Self::Table(name)),
            Ok(ResourcePattern { kind: ResourceKind::Bucket, name, is_prefix: false }) => Ok(Self::Bucket(name)),
            Ok(ResourcePattern { kind: ResourceKind::Bucket, name, is_prefix: true }) => Ok(Self::BucketPattern(name)),
            Ok(ResourcePattern { kind: ResourceKind::DynamoDb, name, is_prefix: false }) => Ok(Self::DynamoDb(name)),
            _ => Err(QuotaError::Subject),
        }
    }
}

impl TryFrom<String> for QuotaSubject {
    type Error = QuotaError;

    fn try_from(text: String) -> Result<Self, QuotaError> {
        text.parse()
    }
}

impl From<QuotaSubject> for String {
    fn from(subject: QuotaSubject) -> Self {
        subject.to_string()
    }
}

/// The quotas of a cluster, including removed ones.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Quotas(BTreeMap<QuotaSubject, QuotaEntry>);

/// The latest change of one quota. The greater of two entries wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct QuotaEntry {
    stamp: Hlc,
    /// `None` is a removal.
    limit: Option<u64>,
}

impl Quotas {
    /// Returns a change that sets the quota of `subject`, or removes it if `limit` is `None`.
    #[must_use]
    pub fn change(&self, subject: &QuotaSubject, limit: Option<u64>, now: WallTime) -> Self {
        let stamp = self.0.get(subject).map_or(Hlc::ZERO, |entry| entry.stamp).tick(now);
        Self([(subject.clone(), QuotaEntry { stamp, limit })].into())
    }

    /// Iterates over all entries. The limit of a removed quota is `None`.
    pub fn entries(&self) -> impl Iterator<Item = (&QuotaSubject, Option<u64>)> {
        self.0.iter().map(|(subject, entry)| (subject, entry.limit))
    }

    /// Iterates over the quotas in effect.
    pub fn limits(&self) -> impl Iterator<Item = (&QuotaSubject, u64)> {
        self.entries().filter_map(|(subject, limit)| Some((subject, limit?)))
    }

    /// Returns the limit of `subject`, if it has one.
    #[must_use]
    pub fn limit(&self, subject: &QuotaSubject) -> Option<u64> {
        self.0.get(subject)?.limit
    }

    /// Returns whether `subject` has or had a quota.
    #[must_use]
    pub fn has_entry(&self, subject: &QuotaSubject) -> bool {
        self.0.contains_key(subject)
    }

    /// Returns whether there are no entries, not even removals.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Checks an administrator's change. Merges between members are not checked.
    ///
    /// # Errors
    /// Fails if a rate is zero, or if the change adds too much. An existing quota can always be changed or removed.
    pub fn validate(&self, change: &Self) -> Result<(), QuotaError> {
        let next = self.clone().join(change.clone());
        if change.limits().any(|(subject, limit)| subject.is_rate() && limit == 0) {
            Err(QuotaError::ZeroRate)
        } else if next.limits().count() > self.limits().count().max(QUOTAS_MAX) {
            Err(QuotaError::TooManyQuotas)
        } else if next.0.len() > self.0.len().max(SUBJECTS_MAX) {
            Err(QuotaError::TooManySubjects)
        } else {
            Ok(())
        }
    }

    /// Merges two sets of quotas.
    #[must_use]
    pub fn join(mut self, other: Self) -> Self {
        for (subject, theirs) in other.0 {
            self.0.entry(subject).and_modify(|ours| *ours = theirs.max(*ours)).or_insert(theirs);
        }
        self
    }

    /// Returns a hash of the entries, or 0 if there are none.
    pub(crate) fn digest(&self) -> u64 {
        if self.is_empty() { 0 } else { xxh3_64(&encode_control(self)) }
    }
}

/// Bytes that requests cause in a table or bucket beyond those that count toward its storage quota, by their lifetime.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overhead {
    /// Bytes that the next measurement includes, if they are still there.
    Unmeasured,
    /// Data that may await its deletion by a background job: the chunks of an upload, a new index or a deleted table.
    Garbage,
    /// The receipts by which the retries of an SDK are recognized.
    Receipts,
    /// Records that stay until tombstones are purged.
    Tombstones,
}

impl Overhead {
    /// The size of a tombstone with one receipt, without its address.
    pub const RECORD_BYTES: usize = 200;

    /// Estimates the size of the record at `address` without its value, which is also that of its tombstone.
    #[must_use]
    pub fn record_bytes(address: &Address) -> usize {
        Self::RECORD_BYTES + address.table().as_bytes().len() + address.key().len() + address.sort().len()
    }
}

/// The [`Overhead`] of a table or bucket, as one node reports it to the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct OverheadStatus {
    /// The bytes that the latest measurement has found in addition to the usage.
    pub measured: u64,
    /// The [`Overhead::Garbage`] of the recent requests to this node.
    pub local_garbage: u64,
    /// The receipts and tombstones that the requests to this node and its jobs have left.
    pub local_records: u64,
}

/// A quota and its usage, as one node knows them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaStatus {
    /// The table, buckets or principal.
    pub subject: QuotaSubject,
    /// The limit, in the unit of the subject.
    pub limit: u64,
    /// The stored bytes, or the requests per second to all nodes including refused ones. `None` until it is measured.
    pub usage: Option<u64>,
    /// The overhead, if the subject is a table or bucket.
    pub overhead: OverheadStatus,
    /// The time since the measurement of the stored bytes began.
    pub age: Duration,
    /// The thousandths of a request per second that the principal sends to this node.
    pub local_demand: u64,
    /// The number of requests that this node has refused.
    pub rejections: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(quotas: &Quotas, subject: &str, limit: Option<u64>) -> Quotas {
        quotas.change(&subject.parse().unwrap(), limit, WallTime::from_millis(5))
    }

    #[test]
    fn subject_is_one_name_or_a_pattern_of_buckets() {
        for valid in ["table:a.cas", "bucket:photos", "bucket:a-*", "bucket:*", "dynamodb:Orders", "principal:shop"] {
            assert_eq!(valid.parse::<QuotaSubject>().unwrap().to_string(), valid);
        }
        for invalid in ["a", "table:", "table:a*", "principal:*", "principal:\x1b", "table:quorate.audit"] {
            assert_eq!(invalid.parse::<QuotaSubject>(), Err(QuotaError::Subject), "{invalid}");
        }
        for invalid in ["dynamodb:Orders*", "bucket:lake/*", "bucket:lake/raw/*", "bucket:*-logs", "bucket:a**"] {
            assert_eq!(invalid.parse::<QuotaSubject>(), Err(QuotaError::Subject), "{invalid}");
        }
    }

    #[test]
    fn pattern_needs_the_new_format_level_even_as_a_removal() {
        let level = |subject, limit| {
            crate::access::AccessPolicy::default().with_quotas(set(&Quotas::default(), subject, limit)).format_level()
        };
        let required = GatedFix::SharedCluster.level();
        assert_eq!([level("bucket:data-*", Some(1)), level("bucket:*", None)], [required; 2]);
        assert!(level("bucket:data", Some(1)) < required);
    }

    #[test]
    fn removal_wins_over_the_quota_that_it_saw_in_any_order() {
        let quota = set(&Quotas::default(), "table:a", Some(9));
        let removal = set(&quota, "table:a", None);
        assert_eq!(quota.clone().join(removal.clone()), removal);
        assert_eq!(removal.clone().join(quota), removal);
    }

    #[test]
    fn full_set_refuses_only_additions() {
        let fill = |count, limit| {
            let changes = (0..count).map(|number| set(&Quotas::default(), &format!("table:t{number}"), limit));
            changes.fold(Quotas::default(), Quotas::join)
        };
        for (full, error) in [
            (fill(QUOTAS_MAX, Some(1)), QuotaError::TooManyQuotas),
            (fill(SUBJECTS_MAX, None), QuotaError::TooManySubjects),
        ] {
            assert_eq!(full.validate(&set(&full, "table:new", Some(1))), Err(error));
            assert_eq!(full.validate(&set(&full, "table:t0", Some(2))), Ok(()));
            assert_eq!(full.validate(&set(&full, "table:t0", None)), Ok(()));
            assert_eq!(full.validate(&set(&full, "principal:shop", Some(0))), Err(QuotaError::ZeroRate));
        }
    }
}
