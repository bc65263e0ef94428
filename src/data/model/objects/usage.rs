//! The bytes that count toward the storage quota of a bucket.

use quorate_protocol::types::Address;

use super::manifest::{Manifest, ObjectLabels};
use super::store::{ObjectStore, StoreError};
use super::upload::is_upload_key;
use crate::registers::RegisterStore;

/// The approximate size of a manifest without its name, labels and content.
const MANIFEST_BYTES_MIN: usize = 128;

/// Returns the bytes that an object or a multipart upload of `size` bytes counts. That is at least the size of its
/// manifest, or a bucket could hold any number of empty objects.
#[must_use]
pub fn quota_bytes(name: &str, labels: &ObjectLabels, size: u64) -> u64 {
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

impl<I: RegisterStore> ObjectStore<I> {
    /// Returns the total size of the stored parts of a multipart upload. A part that was sent twice counts twice.
    pub async fn part_bytes(&self, upload: u128) -> Result<u64, StoreError<I>> {
        let parts = self.part_attempts(upload).await?.into_iter().filter_map(|(_, part)| part.completed);
        Ok(parts.fold(0, |sum, part| sum.saturating_add(part.size)))
    }
}
