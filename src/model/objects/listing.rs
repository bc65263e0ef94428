//! Lists the objects of a bucket in name order.
//!
//! Names that contain the delimiter after the prefix are grouped into a common prefix, as in S3: `photos/` for
//! `photos/1.jpg` and `photos/2.jpg`. The listing then seeks past the group, so its cost does not depend on the number
//! of objects in it.

use bytes::Bytes;
use quorate_protocol::types::Address;
use quorate_protocol::types::limits::SORT_KEY_BYTES_MAX;
use quorate_protocol::wire::{RANGE_ITEMS_MAX, RangeRequest};

use super::error::ObjectError;
use super::manifest::Manifest;
use super::names::BucketName;
use super::read::ObjectInfo;
use super::store::{ObjectStore, StoreError, malformed, successor};
use super::upload::{FIRST_NAME, OBJECTS_TABLE};
use crate::registers::RegisterStore;

/// The filter and pagination options for listing the objects of a bucket.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ListOptions {
    /// The prefix that listed names must have.
    pub prefix: String,
    /// The delimiter that groups names into common prefixes, or empty for no grouping.
    pub delimiter: String,
    /// The start position: [`ObjectListing::next`] of the previous page, or the result of [`ListOptions::start_after`].
    pub from: Bytes,
    /// The maximum number of objects and common prefixes together.
    pub limit: usize,
}

/// One page of results from listing the objects in a bucket, with the position at which to continue.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ObjectListing {
    /// The objects, in name order.
    pub objects: Vec<ObjectInfo>,
    /// The prefixes shared by groups of objects, each including the delimiter.
    pub common_prefixes: Vec<String>,
    /// The start position of the next page, or `None` on the last page.
    pub next: Option<Bytes>,
}

impl ListOptions {
    /// Returns the listing position just after `name`. If `name` is a common prefix, skips all names under it.
    #[must_use]
    pub fn start_after(&self, name: &str) -> Bytes {
        match self.common_prefix(name) {
            Some(group) if group == name => prefix_end(group),
            _ => successor(name.as_bytes()).expect("UTF-8 never contains 0xFF"),
        }
    }

    /// Returns the common prefix under which `name` is listed, if any.
    fn common_prefix<'a>(&self, name: &'a str) -> Option<&'a str> {
        let rest = name.strip_prefix(&self.prefix).filter(|_| !self.delimiter.is_empty())?;
        let end = rest.find(&self.delimiter)? + self.delimiter.len();
        name.get(..self.prefix.len() + end)
    }
}

/// Returns the first sort key above all names with this prefix. The increment cannot overflow, because UTF-8 never
/// contains 0xFF.
fn prefix_end(prefix: &str) -> Bytes {
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        *last = last.saturating_add(1);
    }
    end.into()
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Returns one page of a bucket's objects, in name order.
    pub async fn list(&self, bucket: &BucketName, options: &ListOptions) -> Result<ObjectListing, StoreError<I>> {
        self.find_bucket(bucket).await?;
        let start = options.from.as_ref().max(options.prefix.as_bytes()).max(FIRST_NAME);
        let until = if options.prefix.is_empty() { Bytes::new() } else { prefix_end(&options.prefix) };
        let (mut page, mut next) = (ObjectListing::default(), Some(Bytes::copy_from_slice(start)));
        let is_full = |page: &ObjectListing| page.objects.len() + page.common_prefixes.len() >= options.limit;
        while let Some(from) = next.take() {
            if !until.is_empty() && from >= until {
                break;
            }
            if is_full(&page) {
                page.next = Some(from);
                break;
            }
            let wanted = options.limit - page.objects.len() - page.common_prefixes.len();
            // With a delimiter, most of the items read may be skipped, so read fewer.
            let limit = if options.delimiter.is_empty() { wanted } else { wanted.min(DELIMITED_PAGE_ITEMS) };
            let Some(first) = start_address(bucket, &from) else { return Err(malformed(OBJECT_NAME)) };
            let range = RangeRequest {
                until: until.clone(),
                limit: u16::try_from(limit).unwrap_or(RANGE_ITEMS_MAX).clamp(1, RANGE_ITEMS_MAX),
                ..RangeRequest::from(first)
            };
            let (items, rest) = self.read_page(range).await?;
            next = rest;
            for (sort, found) in items {
                if is_full(&page) {
                    next = Some(sort);
                    break;
                }
                let (Ok(name), Some(version)) = (std::str::from_utf8(&sort), found.versions.first()) else {
                    return Err(ObjectError::Record(super::record::FormatError::Malformed { what: OBJECT_NAME }));
                };
                if let Some(group) = options.common_prefix(name) {
                    page.common_prefixes.push(group.to_owned());
                    next = Some(prefix_end(group));
                    break;
                }
                page.objects.push(ObjectInfo::new(
                    &name,
                    Manifest::decode(&version.value)?,
                    version.write_time().wall_time(),
                ));
            }
        }
        Ok(page)
    }
}

/// The maximum number of items per range read in a listing with a delimiter.
const DELIMITED_PAGE_ITEMS: usize = 100;
const OBJECT_NAME: &str = "object name";

/// Returns the first valid address at or after the position `from`, which may be too long for a sort key.
fn start_address(bucket: &BucketName, from: &Bytes) -> Option<Address> {
    let from = if from.len() > SORT_KEY_BYTES_MAX { successor(from)? } else { from.clone() };
    Address::new(OBJECTS_TABLE.into(), bucket.to_key(), from).ok()
}
