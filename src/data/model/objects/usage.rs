//! The bytes that count toward the storage quota of a bucket.

use quorate_protocol::types::{Address, Instant};
use quorate_protocol::wire::RANGE_ITEMS_MAX;

use super::listing::{BucketUsage, ListOptions};
use super::manifest::{Manifest, ObjectLabels};
use super::names::BucketName;
use super::store::{ObjectStore, StoreError};
use super::upload::{Upload, is_upload_key};
use crate::registers::RegisterStore;

/// The approximate size of a manifest without its name, labels and content.
const MANIFEST_BYTES_MIN: usize = 128;

/// Returns the bytes that an object or a multipart upload of `size` bytes counts. That is at least the size of its
/// manifest, or a bucket could hold any number of empty objects.
fn quota_bytes(name: &str, labels: &ObjectLabels, size: u64) -> u64 {
    let pairs = labels.headers.iter().chain(&labels.metadata).chain(&labels.tags);
    let label_bytes: usize = pairs.map(|(name, value)| name.len() + value.len()).sum();
    size.max((MANIFEST_BYTES_MIN + name.len() + label_bytes) as u64)
}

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
    counts_uploads: bool,
    /// The marker of the next page of objects, if there is one.
    after: Option<String>,
    /// The multipart uploads whose parts have yet to be counted.
    uploads: Vec<Upload>,
}

impl UsagePass {
    pub(super) fn new(started: Instant, counts_uploads: bool) -> Self {
        let after = Some(String::new());
        Self { started, usage: BucketUsage::default(), quota_bytes: 0, counts_uploads, after, uploads: Vec::new() }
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
            let sizes = page.objects.iter().map(|object| quota_bytes(&object.name, &object.labels, object.size));
            self.quota_bytes = sizes.fold(self.quota_bytes, u64::saturating_add);
            self.usage += page.usage();
            self.after = page.next;
        } else if let Some(upload) = self.uploads.last() {
            // A part that was sent twice counts twice.
            let parts = objects.part_attempts(upload.id).await?.into_iter().filter_map(|(_, part)| part.completed);
            let size = parts.fold(0_u64, |sum, part| sum.saturating_add(part.size));
            let bytes = quota_bytes(&upload.name, &upload.multipart.clone().unwrap_or_default(), size);
            self.quota_bytes = self.quota_bytes.saturating_add(bytes);
            self.uploads.pop();
        }
        Ok(self.after.is_none() && self.uploads.is_empty())
    }
}
