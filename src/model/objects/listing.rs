//! Listing the objects of a bucket, in the order of their names.
//!
//! Names with a delimiter behind the prefix are shown as one: `photos/` for `photos/1.jpg` and `photos/2.jpg`. The
//! listing goes on behind all names of such a group, so a group costs one item, however many objects it has.

use bytes::Bytes;
use quorate_protocol::types::Address;
use quorate_protocol::wire::{RANGE_ITEMS_MAX, RangeRequest};

use super::error::ObjectError;
use super::manifest::Manifest;
use super::names::BucketName;
use super::read::ObjectInfo;
use super::store::{ObjectStore, StoreError, malformed, newest, successor};
use super::upload::{FIRST_NAME, OBJECTS_TABLE};
use crate::item_store::ItemStore;

/// What is asked of a bucket.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ListOptions {
    /// Only names that begin with this.
    pub prefix: String,
    /// Names that have this behind the prefix are shown as one; empty for none.
    pub delimiter: String,
    /// Where to begin: [`ObjectListing::next`] of the page before, or [`ListOptions::start_after`] a name.
    pub from: Bytes,
    /// At most so many names and groups.
    pub limit: usize,
}

/// A page of a bucket.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ObjectListing {
    /// Objects, by name.
    pub objects: Vec<ObjectInfo>,
    /// Groups of objects: what their names have in common, the delimiter included.
    pub common_prefixes: Vec<String>,
    /// Where the next page begins; none when there is nothing behind this one.
    pub next: Option<Bytes>,
}

impl ListOptions {
    /// Where the names behind this one begin; behind all of its group when it is what a group is shown as.
    #[must_use]
    pub fn start_after(&self, name: &str) -> Bytes {
        match self.common_prefix(name) {
            Some(group) if group == name => prefix_end(group),
            _ => successor(name.as_bytes()),
        }
    }

    /// The group that a name is shown in.
    fn common_prefix<'a>(&self, name: &'a str) -> Option<&'a str> {
        let rest = name.strip_prefix(&self.prefix).filter(|_| !self.delimiter.is_empty())?;
        let end = rest.find(&self.delimiter)? + self.delimiter.len();
        name.get(..self.prefix.len() + end)
    }
}

/// Behind all names that begin with this. No text ends with the highest byte.
fn prefix_end(prefix: &str) -> Bytes {
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        *last = last.saturating_add(1);
    }
    end.into()
}

impl<I: ItemStore> ObjectStore<I> {
    /// A page of a bucket's objects.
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
            // With groups most of what is read may be passed over.
            let limit = if options.delimiter.is_empty() { wanted } else { wanted.min(DELIMITED_PAGE_ITEMS) };
            // A name at its longest has nothing directly behind it but by its last byte.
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
                let (Ok(name), Some(version)) = (std::str::from_utf8(&sort), newest(&found.versions)) else {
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

/// Items that are read at once where groups are passed over.
const DELIMITED_PAGE_ITEMS: usize = 100;
const OBJECT_NAME: &str = "name of an object";

/// The first item from a sort key on; one that is too long for an item is cut, and then raised.
fn start_address(bucket: &BucketName, from: &Bytes) -> Option<Address> {
    use quorate_protocol::types::limits::SORT_KEY_BYTES_MAX;
    let from = match from.get(..SORT_KEY_BYTES_MAX) {
        Some(truncated) if from.len() > SORT_KEY_BYTES_MAX => {
            let mut truncated = truncated.to_vec();
            let last = truncated.last_mut()?;
            *last = last.saturating_add(1);
            truncated.into()
        }
        _ => from.clone(),
    };
    Address::new(OBJECTS_TABLE.into(), bucket.to_key(), from).ok()
}
