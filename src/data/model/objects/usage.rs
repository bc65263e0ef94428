//! The bytes that count toward the storage quota of a bucket.

use quorate_protocol::access::Overhead;
use quorate_protocol::types::{Address, Instant};
use quorate_protocol::wire::RANGE_ITEMS_MAX;

use super::listing::{BucketUsage, ListOptions};
use super::manifest::{Manifest, ObjectLabels};
use super::names::BucketName;
use super::store::{ObjectStore, StoreError};
use super::upload::{Upload, is_upload_key};
use crate::registers::RegisterStore;

/// The approximate size of the record of a manifest, without its name, labels and content.
const MANIFEST_BYTES_MIN: usize = Overhead::RECORD_BYTES + 128;
/// The approximate size of the record of a part, with its address and checksums.
const PART_RECORD_BYTES: usize = Overhead::RECORD_BYTES + 200;

/// Returns the bytes that a bucket gains if `value` is stored at `address` in the table of manifests. The bytes of a
/// multipart object already count as parts.
#[must_use]
pub fn added_bytes(address: &Address, value: &[u8]) -> u64 {
    let manifest = Manifest::decode(value).ok().filter(|_| !is_upload_key(address.sort()));
    manifest.filter(|manifest| !manifest.is_multipart()).map_or(0, |manifest| manifest.size)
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
    /// The marker of the next page of objects, if there is one.
    after: Option<String>,
    /// The multipart uploads whose parts have yet to be counted.
    uploads: Vec<Upload>,
}

impl UsagePass {
    pub(super) fn new(started: Instant, counts_uploads: bool) -> Self {
        let after = Some(String::new());
        let usage = BucketUsage::default();
        Self { started, usage, quota_bytes: 0, overhead: 0, counts_uploads, after, uploads: Vec::new() }
    }

    /// Counts an object or a multipart upload of `size` bytes. It counts at least as much as its manifest, or a bucket
    /// could hold any number of empty objects.
    fn add(&mut self, name: &str, labels: &ObjectLabels, size: u64) {
        let pairs = labels.headers.iter().chain(&labels.metadata).chain(&labels.tags);
        let label_bytes: usize = pairs.map(|(name, value)| name.len() + value.len()).sum();
        let manifest = (MANIFEST_BYTES_MIN + name.len() + label_bytes) as u64;
        self.quota_bytes = self.quota_bytes.saturating_add(size.max(manifest));
        self.overhead += size.min(manifest);
    }

    /// Counts a page of objects or the parts of one upload, and returns whether that was the last step.
    pub(super) async fn advance<I: RegisterStore>(
        &mut self,
        objects: &ObjectStore<I>,
        bucket: &BucketName,
    ) -> Result<bool, StoreError<I>> {
        if let Some(after) = self.after.clone() {
            let options = ListOptions { after, limit: RANGE_ITEMS_MAX.into(), ..ListOptions::default() };
            let page = objects.list(bucket, &options).await?;
            // In the other order, an upload that completes in between would count twice, and fail writes for good.
            if page.next.is_none() && self.counts_uploads {
                self.uploads = objects.uploads(bucket).await?;
            }
            for object in &page.objects {
                self.add(&object.name, &object.labels, object.size);
            }
            self.usage += page.usage();
            self.after = page.next;
        } else if let Some(upload) = self.uploads.last().cloned() {
            let attempts = objects.part_attempts(upload.id).await?;
            // Each completion that has failed its condition has left a list of parts.
            let lists = objects.part_lists(upload.id).await?;
            let lists =
                lists.iter().flat_map(|(_, list)| &list.versions).map(|list| PART_RECORD_BYTES + list.value.len());
            self.overhead += (attempts.len() * PART_RECORD_BYTES + lists.sum::<usize>()) as u64;
            // A part that was sent twice counts twice.
            let parts = attempts.into_iter().filter_map(|(_, part)| part.completed);
            let size = parts.fold(0_u64, |sum, part| sum.saturating_add(part.size));
            self.add(&upload.name, &upload.multipart.unwrap_or_default(), size);
            self.uploads.pop();
        }
        Ok(self.after.is_none() && self.uploads.is_empty())
    }
}
