//! Lists the multipart uploads of a bucket in pages, ordered by name and then by start time, as in Amazon S3.
//!
//! Upload records are stored by truncated name and random ID. A page therefore collects the smallest entries of a scan,
//! which ends when no later record can be among them. It skips the rest of a common prefix.
//!
//! # Limitations
//!
//! A page reads all uploads of each name that it lists, because their records are not ordered by start time.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::wire::{RANGE_ITEMS_MAX, RangeRequest};

use super::names::{BucketName, ObjectName, ObjectPath};
use super::store::{ObjectStore, StoreError, with_sort_key};
use super::upload::{ChecksumMode, NAME_BYTES, Upload, first_manifest_address, upload_address, upload_key_prefix};
use crate::registers::RegisterStore;

/// The filter and pagination options for listing multipart uploads.
#[derive(Debug, Clone, Copy, Default)]
pub struct UploadListOptions<'a> {
    /// The prefix that listed names must have.
    pub prefix: &'a str,
    /// The delimiter that groups names into common prefixes, or empty for no grouping.
    pub delimiter: &'a str,
    /// The name or common prefix after which the page starts.
    pub after_name: &'a str,
    /// The upload of `after_name` after which the page starts. If it has ended, all uploads of that name are listed.
    pub after_upload: Option<u128>,
    /// The maximum number of uploads and common prefixes together.
    pub limit: usize,
}

/// A multipart upload in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedUpload {
    /// The upload's ID.
    pub id: u128,
    /// The start time of the upload, in milliseconds since the Unix epoch.
    pub created: u64,
    /// The kind of checksum that the object will have.
    pub checksum: Option<ChecksumMode>,
    /// The storage class that the object will have.
    pub storage_class: String,
}

/// One page of the multipart uploads of a bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UploadListing {
    /// The object names, each with an upload, and the common prefixes, which have none.
    pub entries: Vec<(String, Option<ListedUpload>)>,
    /// Whether more entries follow.
    pub is_truncated: bool,
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Returns one page of the multipart uploads in progress in a bucket.
    pub async fn list_uploads(
        &self,
        bucket: &BucketName,
        options: UploadListOptions<'_>,
    ) -> Result<UploadListing, StoreError<I>> {
        self.find_bucket(bucket).await?;
        let UploadListOptions { prefix, delimiter, after_name, after_upload, limit } = options;
        let mut after = (after_name.to_owned(), Some((u64::MAX, u128::MAX)));
        if let (Ok(name), Some(id)) = (ObjectName::new(after_name), after_upload) {
            let found = self.read(upload_address(ObjectPath::new(bucket, &name), id)).await?;
            after.1 = Upload::of(&found)?.map(|upload| (upload.created, id));
        }
        // UTF-8 never contains 0xFF, and a zero byte follows the name.
        let key_after = |name: &str, byte: u8| [upload_key_prefix(name), vec![byte]].concat();
        let mut next = Some(upload_key_prefix(prefix.max(after_name)).into());
        let mut until = key_after(prefix, 0xFF);
        let mut smallest = BTreeMap::new();
        // The marker's own record and the one that shows a next page do not count.
        let mut rows = u16::try_from(limit).unwrap_or(u16::MAX).saturating_add(2);
        while let Some(from) = next.filter(|from: &Bytes| *from < until) {
            let range = RangeRequest::from(with_sort_key(&first_manifest_address(bucket), from)?);
            let range = RangeRequest { until: until.clone().into(), limit: rows.min(RANGE_ITEMS_MAX), ..range };
            rows = rows.saturating_mul(2);
            let (items, rest) = self.read_page(range).await?;
            next = rest;
            for (_, found) in items {
                let upload = Upload::of(&found)?;
                let Some(Upload { name, id, created, checksum, multipart: Some(labels), .. }) = upload else {
                    continue;
                };
                let Some(suffix) = name.strip_prefix(prefix) else { continue };
                let storage_class = labels.storage_class().to_owned();
                let (position, entry) = match suffix.split_once(delimiter).filter(|_| !delimiter.is_empty()) {
                    Some((group, _)) => ((format!("{prefix}{group}{delimiter}"), None), None),
                    None => ((name, Some((created, id))), Some(ListedUpload { id, created, checksum, storage_class })),
                };
                // A truncated prefix is also the start of other names.
                if entry.is_none() && position.0.len() <= NAME_BYTES {
                    next = next.map(|next| next.max(key_after(&position.0, 0xFF).into()));
                }
                if position > after {
                    smallest.insert(position, entry);
                }
            }
            while smallest.len() > limit.saturating_add(1) {
                smallest.pop_last();
            }
            if let Some((name, _)) = smallest.keys().nth(limit) {
                until = key_after(name, 1);
            }
        }
        let is_truncated = smallest.len() > limit;
        let entries = smallest.into_iter().take(limit).map(|((name, _), entry)| (name, entry)).collect();
        Ok(UploadListing { entries, is_truncated })
    }
}
