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
//!
//! In a versioned bucket, step 3 adds a delete marker. The following steps then [scan](VersionScan) the versions of the
//! page's objects, and check the rules in the same way before they delete.
//!
//! Each delete has a deadline that counts from the start of step 2. A request that ends a rule waits it out.
//!
//! # Limitations
//!
//! The abort of an upload takes effect with its GC record, whose write has no deadline.

use std::ops::Range;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::{Address, Instant, WallTime, end_of_prefix};
use quorate_protocol::wire::{GetReply, RangeRequest, WritePurpose};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::config::BucketGeneration;
use crate::objects::error::ObjectError;
use crate::objects::invocation::TargetWrite;
use crate::objects::manifest::Manifest;
use crate::objects::names::{BucketName, ObjectName, ObjectPath};
use crate::objects::record;
use crate::objects::store::{ObjectStore, StoreError, revision_of, with_sort_key, write_error};
use crate::objects::upload::{FIRST_NAME, Upload, first_manifest_address};
use crate::objects::versions::enabling::UNVERSIONED_WRITE_TIMEOUT;
use crate::objects::versions::expiry::VersionScan;
use crate::objects::versions::head::Head;
use crate::objects::versions::injected_bug::{VersionBug, has_bug};
use crate::objects::versions::{ObjectVersion, VersionId, Versioning};
use crate::registers::RegisterStore;

const DAY_MS: u64 = 24 * 3_600_000;
/// The number of items that a step reads. It amortizes the reads of the rules.
const STEP_ITEMS: u16 = 128;
/// The maximum number of objects from which a step deletes. They are handled concurrently.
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
    /// The time at which objects are deleted. In a versioned bucket, that adds a delete marker.
    pub expiration: Option<Expiration>,
    /// The age in days at which multipart uploads are aborted.
    pub abort_upload_days: Option<u32>,
    /// The expiration of noncurrent versions.
    pub noncurrent: Option<NoncurrentExpiration>,
    /// Whether a delete marker without any older version is removed, if the rule says so.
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
    /// Returns whether this rule is enabled, and none of `rules` is the same apart from its name and its XML form.
    pub(super) fn is_ended_by(&self, rules: &[Self]) -> bool {
        let is_same = |rule: &Self| {
            let Self { has_filter, has_and, .. } = *self;
            rule.prefix == self.prefix && Self { id: self.id.clone(), has_filter, has_and, ..rule.clone() } == *self
        };
        self.is_enabled && !rules.iter().any(is_same)
    }

    /// Returns whether the filter covers a version with this manifest, or else a marker.
    fn matches(&self, name: &ObjectName, manifest: Option<&Manifest>) -> bool {
        let size = manifest.map_or(0, |manifest| manifest.size);
        let tag = |key| manifest?.labels.tags.get(key);
        name.as_str().starts_with(&self.prefix)
            && self.larger_than.is_none_or(|bound| size > bound)
            && self.smaller_than.is_none_or(|bound| size < bound)
            && self.tags.iter().all(|(key, value)| tag(key) == Some(value))
    }

    /// Returns whether the rule expires a current version.
    fn expires(&self, name: &ObjectName, version: &ObjectVersion, now: WallTime) -> bool {
        self.matches(name, version.manifest.as_ref())
            && self.expiration.is_some_and(|expiration| expiration.is_due(version.write_time.wall_time(), now))
    }

    /// Returns whether the rule removes a current version that has no older ones. As in Amazon S3, an expiration
    /// removes a marker that is as old as the objects that it deletes.
    pub(in crate::objects) fn expires_marker(&self, name: &ObjectName, version: &ObjectVersion, now: WallTime) -> bool {
        version.is_marker()
            && (self.removes_delete_markers == Some(true) && self.matches(name, None)
                || self.expires(name, version, now))
    }

    /// Returns whether the rule deletes a version that has been noncurrent `since` then, and has this many `newer`
    /// noncurrent versions.
    pub(in crate::objects) fn expires_noncurrent(
        &self,
        name: &ObjectName,
        version: &ObjectVersion,
        since: WallTime,
        newer: u32,
        now: WallTime,
    ) -> bool {
        let Some(NoncurrentExpiration { days, newer_versions }) = self.noncurrent else { return false };
        self.matches(name, version.manifest.as_ref())
            && days.or(newer_versions).is_some()
            && days.is_none_or(|days| Expiration::Days(days).is_due(since, now))
            && newer_versions.is_none_or(|retained| newer >= retained)
    }

    /// Returns whether the rule may delete any version or marker of an object.
    fn needs_scan(&self, name: &ObjectName, head: &Head, now: WallTime) -> bool {
        let may_have_noncurrent = head.pending.is_some() || head.edits > 0;
        self.noncurrent.is_some() && may_have_noncurrent && name.as_str().starts_with(&self.prefix)
            || head.current.as_ref().is_some_and(|current| self.expires_marker(name, current, now))
    }

    fn aborts(&self, upload: &Upload, now: WallTime) -> bool {
        let is_due = |days| Expiration::Days(days).is_due(WallTime::from_millis(upload.created), now);
        upload.multipart.is_some()
            && upload.name.starts_with(&self.prefix)
            && self.abort_upload_days.is_some_and(is_due)
    }

    /// Returns the sort keys of the upload records and manifests that may be due.
    fn ranges(&self, versioning: Versioning, now: WallTime) -> impl Iterator<Item = Range<Bytes>> {
        let uploads = self.abort_upload_days.map(|_| Bytes::new()..FIRST_NAME.into());
        let covers_versions = self.noncurrent.is_some() || self.removes_delete_markers == Some(true);
        let covers_objects = self.expiration.is_some_and(|expiration| expiration.is_due(WallTime::default(), now));
        let manifests = (covers_objects || covers_versions && versioning == Versioning::Enabled).then(|| {
            let end = if self.prefix.is_empty() { END.into() } else { end_of_prefix(self.prefix.as_bytes()) };
            Bytes::copy_from_slice(self.prefix.as_bytes().max(FIRST_NAME))..end
        });
        uploads.into_iter().chain(manifests)
    }
}

/// The rules that a pass applies, and the bucket that has them.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct EnabledRules {
    pub(super) generation: BucketGeneration,
    pub(super) versioning: Versioning,
    pub(super) rules: Vec<LifecycleRule>,
}

impl EnabledRules {
    /// Returns the first range of sort keys from `position` on that a rule covers.
    fn next_range(&self, position: &Bytes, now: WallTime) -> Option<Range<Bytes>> {
        let ranges = self.rules.iter().flat_map(|rule| rule.ranges(self.versioning, now));
        let remaining = ranges.map(|range| range.start.max(position.clone())..range.end);
        remaining.filter(|range| !range.is_empty()).min_by(|one, other| one.start.cmp(&other.start))
    }
}

/// The progress of the lifecycle pass over one bucket.
///
/// Objects become due only at midnight UTC, so a new pass starts once per day, and whenever the rules change.
#[derive(Debug, Clone, Default)]
pub struct LifecycleCursor {
    /// A hash of the [`EnabledRules`] that the pass applies.
    rules_hash: u128,
    /// The day on which the pass started.
    day: u64,
    /// The sort key at which the pass continues, or `None` if it is finished.
    position: Option<Bytes>,
    /// The number of tries of the current step in which an item failed.
    tries: u32,
    /// The objects of the latest page whose versions have yet to be scanned.
    scans: Vec<VersionScan>,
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
    /// The number of objects, versions and markers deleted.
    pub expired: u64,
    /// The number of multipart uploads aborted.
    pub aborted: u64,
}

/// An item that a rule has selected for deletion.
enum DueItem {
    Object(ObjectName, Box<Head>),
    Upload(Upload),
}

impl DueItem {
    /// Evaluates the rules for an item, and adds the scan of its versions to `scans` if it needs one. No rule applies
    /// to an item that cannot be decoded.
    fn select(
        rules: &[LifecycleRule],
        sort: &[u8],
        found: &GetReply,
        now: WallTime,
        scans: &mut Vec<VersionScan>,
    ) -> Option<Self> {
        if sort < FIRST_NAME {
            let upload = Upload::of(found).ok()??;
            return rules.iter().any(|rule| rule.aborts(&upload, now)).then_some(Self::Upload(upload));
        }
        let name = ObjectName::new(str::from_utf8(sort).ok()?).ok()?;
        let head = Head::decode(found.versions.first()?).ok()?;
        if head.current.is_none() || rules.iter().any(|rule| rule.needs_scan(&name, &head, now)) {
            scans.push(VersionScan::new(name.clone()));
        }
        let current = head.current.as_ref().filter(|current| !current.is_marker())?;
        let is_due = rules.iter().any(|rule| rule.expires(&name, current, now));
        is_due.then(|| Self::Object(name, head.into()))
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
        let now = self.items.expiry_time();
        let enabled = self.enabled_rules(bucket).await?;
        let rules_hash = xxh3_128(&record::encode(&enabled));
        if cursor.rules_hash != rules_hash || cursor.is_finished() && cursor.day != day(now) {
            let position = Some(Bytes::new());
            *cursor = LifecycleCursor { rules_hash, day: day(now), position, ..LifecycleCursor::default() };
        }
        if let Some(enabled) = &enabled {
            if !cursor.scans.is_empty() {
                return self.scan_versions(bucket, enabled, &mut cursor.scans).await;
            }
            if let Some(range) = cursor.position.as_ref().and_then(|position| enabled.next_range(position, now)) {
                return self.expire_page(bucket, enabled, range, cursor).await;
            }
        }
        cursor.position = None;
        Ok(LifecycleStats::default())
    }

    /// Deletes the due items of the first page of `range`.
    async fn expire_page(
        &self,
        bucket: &BucketName,
        enabled: &EnabledRules,
        range: Range<Bytes>,
        cursor: &mut LifecycleCursor,
    ) -> Result<LifecycleStats, StoreError<I>> {
        let now = self.items.expiry_time();
        let mut stats = LifecycleStats::default();
        let first = with_sort_key(&first_manifest_address(bucket), range.start)?;
        let request = RangeRequest { until: range.end.clone(), limit: STEP_ITEMS, ..RangeRequest::from(first.clone()) };
        let mut skipped = Vec::new();
        let (items, mut rest) = self.read_page_skipping(request, Some(&mut skipped)).await?;
        // The bucket and its rules are read again before the deletes begin.
        let deadline = self.items.instant().after(UNVERSIONED_WRITE_TIMEOUT);
        let mut deletes = Vec::new();
        let mut scans = Vec::new();
        for (sort, found) in items {
            if deletes.len() == STEP_DELETES_MAX {
                rest = Some(sort);
                break;
            }
            if let Some(item) = DueItem::select(&enabled.rules, &sort, &found, now, &mut scans) {
                let address = with_sort_key(&first, sort)?;
                deletes.push(self.delete_due(bucket, enabled.versioning, deadline, item, address, found));
            }
        }
        if !deletes.is_empty() && self.enabled_rules(bucket).await?.as_ref() != Some(enabled) {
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
        cursor.scans = scans;
        Ok(stats)
    }

    /// Expires an object or aborts an upload. An object is not deleted after `deadline`.
    async fn delete_due(
        &self,
        bucket: &BucketName,
        versioning: Versioning,
        deadline: Instant,
        item: DueItem,
        address: Address,
        found: GetReply,
    ) -> Result<LifecycleStats, StoreError<I>> {
        let (name, head) = match item {
            DueItem::Object(name, head) => (name, head),
            DueItem::Upload(upload) => {
                self.abandon(bucket, &upload, address, &found).await?;
                return Ok(LifecycleStats { expired: 0, aborted: 1 });
            }
        };
        let revision = revision_of(&found)?;
        let unchanged = Condition::Revision(revision);
        if has_bug(VersionBug::ExpireWithoutSettling) {
            return self.write_if(address, unchanged, head.add(None, None)).await.map(|_| LifecycleStats::default());
        }
        let written = if head.is_versioned || versioning == Versioning::Enabled {
            // The marker is the first step toward freeing the space of the version.
            let store = self.with_purpose(WritePurpose::FreeSpace);
            if !store.settle(ObjectPath::new(bucket, &name), &head, revision).await? {
                return Ok(LifecycleStats::default());
            }
            store.target(address).write_by(Some(deadline), unchanged, head.add(None, None)).await
        } else {
            if let Some(manifest) = head.manifest() {
                self.release_chunks(ObjectPath::new(bucket, &name), manifest, VersionId::NULL).await?;
            }
            self.target(address).write_by(Some(deadline), unchanged, Change::Delete).await
        };
        let is_deleted = matches!(written.map_err(write_error)?, TargetWrite::Applied(_));
        Ok(LifecycleStats { expired: is_deleted.into(), aborted: 0 })
    }

    /// Runs one step of each of the last `scans`, and removes those that have ended.
    async fn scan_versions(
        &self,
        bucket: &BucketName,
        enabled: &EnabledRules,
        scans: &mut Vec<VersionScan>,
    ) -> Result<LifecycleStats, StoreError<I>> {
        let mut stats = LifecycleStats::default();
        let first = scans.len().saturating_sub(STEP_DELETES_MAX);
        let step = &scans[first..];
        let selected = join_all(step.iter().map(|scan| scan.select(self, bucket, &enabled.rules, step.len()))).await;
        let has_deletes = selected.iter().flatten().any(|due| !due.is_empty());
        let deadline = self.items.instant().after(UNVERSIONED_WRITE_TIMEOUT);
        if has_deletes && self.enabled_rules(bucket).await?.as_ref() != Some(enabled) {
            return Ok(stats);
        }
        let steps = scans.split_off(first).into_iter().zip(selected).map(|(mut scan, due)| async move {
            let mut deleted = 0;
            let has_more = async { scan.delete(self, bucket, due?, deadline, &mut deleted).await }.await;
            (scan, deleted, has_more)
        });
        let mut failure = None;
        for (mut scan, deleted, has_more) in join_all(steps).await {
            stats.expired += deleted;
            match has_more {
                Ok(has_more) => scans.extend(has_more.then_some(scan)),
                Err(error) => {
                    scan.restart();
                    if scan.failures < STEP_TRIES_MAX {
                        scans.push(scan);
                        // Contention is no reason to pause. It is usually another pass, which finishes the object.
                        failure = failure.or(Some(error).filter(|error| !matches!(error, ObjectError::Contended)));
                    }
                }
            }
        }
        failure.map_or(Ok(stats), Err)
    }
}
