//! Lifecycle rules, which delete old objects and abort old multipart uploads, as in Amazon S3.
//!
//! A pass over a bucket consists of short steps. Each step does the following:
//!
//! 1. Read one page of the manifests or upload records that the rules cover.
//! 2. If any of them is due, check that the bucket and its rules are unchanged.
//! 3. Delete each due manifest on the condition of the revision from step 1, without a retry.
//!
//! This order upholds I21 (lifecycle rules spare later writes). A change of an object's tags is such a write. Any
//! number of passes may run concurrently.

use std::ops::Range;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_protocol::register::Change;
use quorate_protocol::types::{Address, WallTime, end_of_prefix};
use quorate_protocol::wire::{GetReply, RangeRequest};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use crate::objects::manifest::Manifest;
use crate::objects::names::{BucketName, ObjectName};
use crate::objects::record;
use crate::objects::store::{ObjectStore, StoreError, if_unchanged, with_sort_key};
use crate::objects::upload::{FIRST_NAME, Upload, first_manifest_address};
use crate::registers::RegisterStore;

const DAY_MS: u64 = 24 * 3_600_000;
/// The number of items that a step reads. It amortizes the reads of the rules.
const STEP_ITEMS: u16 = 128;
/// The maximum number of deletes of a step. They run concurrently, and can still apply after their rule was removed.
const STEP_DELETES_MAX: usize = 32;
/// The number of tries of a step after which its failing items are left to the next day's pass.
const STEP_TRIES_MAX: u32 = 3;
/// A sort key above every object name, because UTF-8 never contains 0xFF.
const END: &[u8] = &[0xFF];

/// A rule that deletes objects or aborts multipart uploads.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
// The backups of 0.4.0 lack some fields.
#[serde(default)]
pub struct LifecycleRule {
    /// The name of the rule.
    pub id: String,
    /// Whether the rule applies.
    pub is_enabled: bool,
    /// The prefix of the names to which the rule applies.
    pub prefix: String,
    /// Whether the prefix was given in a `Filter` element. S3 tools expect to read a rule back in the same form.
    pub has_filter: bool,
    /// Whether the conditions of the filter were given in an `And` element, which several conditions always are.
    pub has_and: bool,
    /// The keys and values of the tags that an object must all have.
    pub tags: Vec<(String, String)>,
    /// The size in bytes that an object must exceed.
    pub larger_than: Option<u64>,
    /// The size in bytes that an object must stay below.
    pub smaller_than: Option<u64>,
    /// The time at which objects are deleted.
    pub expiration: Option<Expiration>,
    /// The age in days at which multipart uploads are aborted.
    pub abort_upload_days: Option<u32>,
    /// The expiration of noncurrent versions. It has no effect, because a bucket has none.
    pub noncurrent: Option<NoncurrentExpiration>,
    /// Whether expired delete markers are removed, if the rule says so. It has no effect, because a bucket has none.
    pub removes_delete_markers: Option<bool>,
}

/// The conditions under which a lifecycle rule deletes a noncurrent version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NoncurrentExpiration {
    /// The number of days for which the version must have been noncurrent.
    pub days: Option<u32>,
    /// The number of newer noncurrent versions that must exist.
    pub newer_versions: Option<u32>,
}

/// The time at which a lifecycle rule deletes an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expiration {
    /// The first midnight UTC after the object is this many days old.
    Days(u32),
    /// This midnight UTC. The rule also deletes objects that are written later.
    Date(WallTime),
}

impl Expiration {
    fn is_due(self, written: WallTime, now: WallTime) -> bool {
        match self {
            Self::Days(days) => day(now) > day(written) + u64::from(days),
            Self::Date(date) => now >= date,
        }
    }
}

const fn day(time: WallTime) -> u64 {
    time.as_millis() / DAY_MS
}

impl LifecycleRule {
    fn expires(&self, name: &ObjectName, manifest: &Manifest, written: WallTime, now: WallTime) -> bool {
        name.as_str().starts_with(&self.prefix)
            && self.larger_than.is_none_or(|bound| manifest.size > bound)
            && self.smaller_than.is_none_or(|bound| manifest.size < bound)
            && self.tags.iter().all(|(key, value)| manifest.labels.tags.get(key) == Some(value))
            && self.expiration.is_some_and(|expiration| expiration.is_due(written, now))
    }

    fn aborts(&self, upload: &Upload, now: WallTime) -> bool {
        let is_due = |days| Expiration::Days(days).is_due(WallTime::from_millis(upload.created), now);
        upload.multipart.is_some()
            && upload.name.starts_with(&self.prefix)
            && self.abort_upload_days.is_some_and(is_due)
    }

    /// Returns the sort keys of the upload records and manifests that may be due.
    fn ranges(&self, now: WallTime) -> impl Iterator<Item = Range<Bytes>> {
        let uploads = self.abort_upload_days.map(|_| Bytes::new()..FIRST_NAME.into());
        let manifests = self.expiration.filter(|expiration| expiration.is_due(WallTime::default(), now)).map(|_| {
            let end = if self.prefix.is_empty() { END.into() } else { end_of_prefix(self.prefix.as_bytes()) };
            Bytes::copy_from_slice(self.prefix.as_bytes().max(FIRST_NAME))..end
        });
        uploads.into_iter().chain(manifests)
    }
}

/// The progress of the lifecycle pass over one bucket.
///
/// Objects become due only at midnight UTC, so a new pass starts once per day, and whenever the rules change.
#[derive(Debug, Clone, Default)]
pub struct LifecycleCursor {
    /// A hash of the bucket's generation and of the rules that the pass applies.
    rules_hash: u128,
    /// The day on which the pass started.
    day: u64,
    /// The sort key at which the pass continues, or `None` if it is finished.
    position: Option<Bytes>,
    /// The number of tries of the current step in which an item failed.
    tries: u32,
}

impl LifecycleCursor {
    /// Returns whether the latest pass has no steps left.
    #[must_use]
    pub const fn is_finished(&self) -> bool {
        self.position.is_none()
    }
}

/// The work done by lifecycle rules.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LifecycleStats {
    /// The number of objects deleted.
    pub expired: u64,
    /// The number of multipart uploads aborted.
    pub aborted: u64,
}

/// An item that a rule has selected for deletion.
enum DueItem {
    Object(ObjectName, Manifest),
    Upload(Upload),
}

impl DueItem {
    /// Evaluates the rules for an item. No rule applies to an item that cannot be decoded.
    fn select(rules: &[LifecycleRule], sort: &[u8], found: &GetReply, now: WallTime) -> Option<Self> {
        if sort < FIRST_NAME {
            let upload = Upload::of(found).ok()??;
            return rules.iter().any(|rule| rule.aborts(&upload, now)).then_some(Self::Upload(upload));
        }
        let name = ObjectName::new(str::from_utf8(sort).ok()?).ok()?;
        let version = found.versions.first()?;
        let manifest = Manifest::decode(&version.value).ok()?;
        let written = version.write_time().wall_time();
        let is_due = rules.iter().any(|rule| rule.expires(&name, &manifest, written, now));
        is_due.then_some(Self::Object(name, manifest))
    }
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Runs the next step of a bucket's lifecycle pass, if there is one. After an error, the next call repeats it.
    ///
    /// The caller must have checked its clock, because a fast one deletes objects early.
    pub async fn lifecycle_step(
        &self,
        bucket: &BucketName,
        cursor: &mut LifecycleCursor,
    ) -> Result<LifecycleStats, StoreError<I>> {
        let now = self.items.now();
        let mut stats = LifecycleStats::default();
        let enabled = self.enabled_rules(bucket).await?;
        let rules = enabled.as_ref().map_or(&[][..], |(_, rules)| rules);
        let rules_hash = xxh3_128(&record::encode(&enabled));
        if cursor.rules_hash != rules_hash || cursor.is_finished() && cursor.day != day(now) {
            *cursor = LifecycleCursor { rules_hash, day: day(now), position: Some(Bytes::new()), tries: 0 };
        }
        let Some(range) = cursor.position.as_ref().and_then(|position| next_range(rules, position, now)) else {
            cursor.position = None;
            return Ok(stats);
        };
        let first = with_sort_key(&first_manifest_address(bucket), range.start)?;
        let request = RangeRequest { until: range.end.clone(), limit: STEP_ITEMS, ..RangeRequest::from(first.clone()) };
        let mut skipped = Vec::new();
        let (items, mut rest) = self.read_page_skipping(request, Some(&mut skipped)).await?;
        let mut deletes = Vec::new();
        for (sort, found) in items {
            if deletes.len() == STEP_DELETES_MAX {
                rest = Some(sort);
                break;
            }
            if let Some(item) = DueItem::select(rules, &sort, &found, now) {
                deletes.push(self.delete_due(bucket, item, with_sort_key(&first, sort)?, found));
            }
        }
        if !deletes.is_empty() && self.enabled_rules(bucket).await? != enabled {
            return Ok(stats);
        }
        let mut failure = skipped.pop().map(|(_, error)| error);
        for deleted in join_all(deletes).await {
            match deleted {
                Ok(LifecycleStats { expired, aborted }) => {
                    stats.expired += expired;
                    stats.aborted += aborted;
                }
                Err(error) => failure = Some(error),
            }
        }
        cursor.tries += 1;
        if let Some(error) = failure
            && cursor.tries < STEP_TRIES_MAX
        {
            return Err(error);
        }
        cursor.tries = 0;
        cursor.position = Some(rest.unwrap_or(range.end));
        Ok(stats)
    }

    async fn delete_due(
        &self,
        bucket: &BucketName,
        item: DueItem,
        address: Address,
        found: GetReply,
    ) -> Result<LifecycleStats, StoreError<I>> {
        match item {
            DueItem::Object(name, manifest) => {
                self.release_chunks(bucket, &name, &manifest).await?;
                let deleted = self.write_if(address, if_unchanged(&found)?, Change::Delete).await?;
                Ok(LifecycleStats { expired: deleted.is_ok().into(), aborted: 0 })
            }
            DueItem::Upload(upload) => {
                self.abandon(bucket, &upload, address, &found).await?;
                Ok(LifecycleStats { expired: 0, aborted: 1 })
            }
        }
    }
}

/// Returns the first range of sort keys from `position` on that a rule covers.
fn next_range(rules: &[LifecycleRule], position: &Bytes, now: WallTime) -> Option<Range<Bytes>> {
    let remaining =
        rules.iter().flat_map(|rule| rule.ranges(now)).map(|range| range.start.max(position.clone())..range.end);
    remaining.filter(|range| !range.is_empty()).min_by(|one, other| one.start.cmp(&other.start))
}
