//! The bytes that count toward the storage quota of a bucket, or of a pattern of buckets.

use futures_util::future::try_join_all;
use quorate_protocol::access::Overhead;
use quorate_protocol::types::{Address, Instant};
use quorate_protocol::wire::RANGE_ITEMS_MAX;

use super::buckets::BucketListOptions;
use super::error::ObjectError;
use super::listing::{BucketUsage, ListOptions};
use super::manifest::ObjectLabels;
use super::names::BucketName;
use super::store::{ObjectStore, StoreError};
use super::upload::{Upload, is_upload_key};
use super::versions::rows::first_row_address;
use super::versions::{VersionId, Versioning, head};
use crate::registers::RegisterStore;

/// The approximate size of the record of a manifest, without its name, labels and content. A delete marker counts
/// as this much, plus its name.
pub const MANIFEST_BYTES_MIN: usize = Overhead::RECORD_BYTES + 128;
/// The approximate size of the record of a part, with its address and checksums.
const PART_RECORD_BYTES: usize = Overhead::RECORD_BYTES + 200;
/// The number of uploads whose parts a step reads concurrently. Each can have 10,000.
const STEP_UPLOADS_MAX: usize = 8;
/// The bytes that a bucket counts at least toward the quota of a pattern. Otherwise a pattern could have any number of
/// empty buckets, each with its background jobs.
pub const BUCKET_BYTES_MIN: u64 = 128 * 1024;
/// The number of buckets that a step lists. Each stripe of the bucket records may have to supply that many.
pub(super) const STEP_BUCKETS_MAX: usize = 256;

/// Returns the bytes that a version or an upload counts at least. Otherwise a bucket could hold any number of empty
/// objects.
#[must_use]
pub fn manifest_bytes(name: &str, labels: &ObjectLabels) -> u64 {
    let pairs = labels.headers.iter().chain(&labels.metadata).chain(&labels.tags);
    let label_bytes: usize = pairs.map(|(name, value)| name.len() + value.len()).sum();
    (MANIFEST_BYTES_MIN + name.len() + label_bytes) as u64
}

/// Returns the bytes that a bucket gains if `value` is stored at `address` in the table of manifests. The bytes of a
/// multipart object already count as parts.
#[must_use]
pub fn added_bytes(address: &Address, value: &[u8]) -> u64 {
    if is_upload_key(address.sort()) { 0 } else { head::added_bytes(value) }
}

/// The space that the parts of one multipart upload take.
struct PartUsage {
    /// The size of the completed attempts. A part that was sent twice counts twice.
    bytes: u64,
    /// The size of the records.
    overhead: u64,
}

impl PartUsage {
    async fn read<I: RegisterStore>(objects: &ObjectStore<I>, upload: u128) -> Result<Self, StoreError<I>> {
        let attempts = objects.part_attempts(upload).await?;
        // Each completion that has failed its condition has left a list of parts.
        let lists = objects.part_lists(upload).await?;
        let lists = lists.iter().flat_map(|(_, list)| &list.versions).map(|list| PART_RECORD_BYTES + list.value.len());
        let overhead = (attempts.len() * PART_RECORD_BYTES + lists.sum::<usize>()) as u64;
        let parts = attempts.into_iter().filter_map(|(_, part)| part.completed);
        Ok(Self { bytes: parts.fold(0_u64, |sum, part| sum.saturating_add(part.size)), overhead })
    }
}

/// An unfinished measurement of a bucket.
#[derive(Debug)]
pub(super) struct UsagePass {
    pub(super) started: Instant,
    pub(super) usage: BucketUsage,
    pub(super) quota_bytes: u64,
    /// The bytes that the objects and uploads take beyond `quota_bytes`.
    pub(super) overhead: u64,
    counts_uploads: bool,
    /// Whether the bucket may have noncurrent versions, once that is known.
    has_versions: Option<bool>,
    /// The markers of the next page of objects, if there is one.
    after: Option<(String, Option<VersionId>)>,
    /// The multipart uploads whose parts have yet to be counted.
    uploads: Vec<Upload>,
}

impl UsagePass {
    pub(super) fn new(started: Instant, counts_uploads: bool) -> Self {
        let after = Some((String::new(), None));
        let usage = BucketUsage::default();
        Self {
            started,
            usage,
            quota_bytes: 0,
            overhead: 0,
            counts_uploads,
            has_versions: None,
            after,
            uploads: Vec::new(),
        }
    }

    /// Counts a version or a multipart upload of `size` bytes.
    fn add(&mut self, name: &str, labels: &ObjectLabels, size: u64) {
        let manifest = manifest_bytes(name, labels);
        self.quota_bytes = self.quota_bytes.saturating_add(size.max(manifest));
        self.overhead += size.min(manifest);
    }

    /// Counts a page of objects or versions, and returns the markers of the next. A failure counts nothing.
    async fn count_page<I: RegisterStore>(
        &mut self,
        objects: &ObjectStore<I>,
        bucket: &BucketName,
        options: &ListOptions,
        after_version: Option<VersionId>,
    ) -> Result<Option<(String, Option<VersionId>)>, StoreError<I>> {
        let has_versions = match self.has_versions {
            Some(known) => known,
            // A put that outlives a versioned bucket leaves a versioned object in the next bucket of that name.
            None => {
                objects.versioning(bucket).await? == Versioning::Enabled
                    || objects.has_items(first_row_address(bucket)).await?
            }
        };
        self.has_versions = Some(has_versions);
        let page = match has_versions {
            true => objects.list_versions(bucket, options, after_version).await?,
            false => objects.list(bucket, options).await?.into(),
        };
        // In the other order, an upload that completes in between would count twice, and fail writes for good.
        if page.next.is_none() && self.counts_uploads {
            self.uploads = objects.uploads(bucket).await?;
        }
        for version in &page.versions {
            match &version.object {
                Some(object) => self.add(&version.name, &object.labels, object.size),
                None => self.add(&version.name, &ObjectLabels::default(), 0),
            }
        }
        self.usage += page.usage();
        Ok(page.next)
    }

    /// Counts a page of objects or the parts of some uploads, and returns whether that was the last step.
    pub(super) async fn advance<I: RegisterStore>(
        &mut self,
        objects: &ObjectStore<I>,
        bucket: &BucketName,
    ) -> Result<bool, StoreError<I>> {
        if let Some((after, after_version)) = self.after.clone() {
            let options = ListOptions { after, limit: RANGE_ITEMS_MAX.into(), ..ListOptions::default() };
            self.after = self.count_page(objects, bucket, &options, after_version).await?;
        } else {
            let first = self.uploads.len().saturating_sub(STEP_UPLOADS_MAX);
            let reads: Vec<_> =
                self.uploads[first..].iter().map(|upload| PartUsage::read(objects, upload.id)).collect();
            let usages = try_join_all(reads).await?;
            for (upload, parts) in self.uploads.split_off(first).into_iter().zip(usages) {
                self.overhead += parts.overhead;
                self.add(&upload.name, &upload.multipart.unwrap_or_default(), parts.bytes);
            }
        }
        Ok(self.after.is_none() && self.uploads.is_empty())
    }
}

/// An unfinished measurement of the buckets of a pattern, one after the other.
///
/// The pass starts before it lists any bucket. The writes that it misses, including those that create a bucket, have
/// therefore ended after its start, and stay pending in the meters. A bucket that cannot be read is never left out.
#[derive(Debug)]
pub(super) struct PatternPass {
    pub(super) started: Instant,
    pub(super) quota_bytes: u64,
    /// The sum of [`UsagePass::overhead`].
    pub(super) overhead: u64,
    /// The name after which the next page of buckets starts, if there is one.
    after: Option<String>,
    /// The listed buckets that have yet to be counted.
    buckets: Vec<BucketName>,
    /// The measurement of the last of `buckets`.
    current: Option<UsagePass>,
}

impl PatternPass {
    pub(super) const fn new(started: Instant) -> Self {
        Self { started, quota_bytes: 0, overhead: 0, after: Some(String::new()), buckets: Vec::new(), current: None }
    }

    /// Lists a page of the buckets that have `prefix` and satisfy `is_counted`, or takes a step in one of them. Returns
    /// whether that was the last step. A step that fails can be repeated.
    pub(super) async fn advance<I: RegisterStore>(
        &mut self,
        objects: &ObjectStore<I>,
        prefix: &str,
        is_counted: impl Fn(&BucketName) -> bool + Send + Sync,
    ) -> Result<bool, StoreError<I>> {
        if let Some(bucket) = self.buckets.last() {
            let started = self.started;
            let pass = self.current.get_or_insert_with(|| UsagePass::new(started, true));
            let result = pass.advance(objects, bucket).await;
            match result {
                Ok(false) => return Ok(false),
                Ok(true) => {
                    self.quota_bytes = self.quota_bytes.saturating_add(pass.quota_bytes.max(BUCKET_BYTES_MIN));
                    self.overhead = self.overhead.saturating_add(pass.overhead);
                }
                Err(ObjectError::NoSuchBucket(_)) => {}
                Err(error) => return Err(error),
            }
            self.current = None;
            self.buckets.pop();
        } else if let Some(after) = self.after.clone() {
            let options = BucketListOptions { prefix, after: &after, limit: STEP_BUCKETS_MAX };
            let page = objects.list_buckets(options, is_counted).await?;
            self.after = page.get(STEP_BUCKETS_MAX - 1).map(|last| last.name.to_string());
            self.buckets = page.into_iter().map(|bucket| bucket.name).collect();
        }
        Ok(self.after.is_none() && self.buckets.is_empty())
    }
}
