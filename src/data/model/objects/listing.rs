//! Lists the objects of a bucket in name order.
//!
//! Names that contain the delimiter after the prefix are grouped into a common prefix, as in S3: `photos/` for
//! `photos/1.jpg` and `photos/2.jpg`. The replicas return only the first item of each group and seek past the rest, so
//! the cost does not depend on the number of objects in it. If that item turns out to be deleted or undecodable, the
//! listing searches the rest of its group with ordinary range reads.
//!
//! Deleted objects leave tombstones that a listing has to read. A page therefore ends after [`ROW_BUDGET`], even if it
//! is still empty.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_protocol::replica::RANGE_ROWS_MAX;
use quorate_protocol::types::limits::SORT_KEY_BYTES_MAX;
use quorate_protocol::types::{Address, Grouping, end_of_prefix};
use quorate_protocol::version::Version;
use quorate_protocol::wire::{GetReply, RANGE_ITEMS_MAX, RangeReply, RangeRequest};

use super::manifest::Manifest;
use super::names::{BucketName, ObjectName};
use super::read::ObjectInfo;
use super::record::FormatError;
use super::store::{ObjectStore, StoreError, store_error, successor, with_sort_key};
use super::upload::{FIRST_NAME, first_manifest_address};
use crate::registers::RegisterStore;

/// The number of rows after which a page ends, which take a fraction of a second to read. Each range read is charged
/// the most rows that it can visit.
const ROW_BUDGET: usize = 32 * RANGE_ROWS_MAX;
/// The number of rows charged for a point read, which takes about as long.
const POINT_READ_ROWS: usize = 128;
/// The memory for labels at which a page ends. Only a page whose objects average over 4 KiB of labels reaches it.
const LABEL_BUDGET_BYTES: usize = 4 << 20;
/// The suffix of a marker that continues within a group, which a plain name would skip. No listed entry can be mistaken
/// for such a marker, because entries end at their first delimiter.
const RESUME_SUFFIX: &str = "[quorate:resume]";
/// The number of pages that [`ObjectStore::list_nonempty`] reads at most, which takes a few seconds.
const EMPTY_PAGES_MAX: usize = 16;

/// The filter and pagination options for listing the objects of a bucket.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ListOptions {
    /// The prefix that listed names must have.
    pub prefix: String,
    /// The delimiter that groups names into common prefixes, or empty for no grouping.
    pub delimiter: String,
    /// The name after which the page starts, or [`ObjectListing::next`] of the previous page. A common prefix that is
    /// not greater than the name is omitted, as in S3.
    pub after: String,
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
    /// The names that were skipped because their manifests cannot be decoded.
    pub undecodable: Vec<String>,
    /// The marker of the next page, or `None` on the last page. Any page can be short or empty.
    pub next: Option<String>,
}

/// The number and total size of objects. Replication and uploads in progress are not included.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BucketUsage {
    /// The number of objects.
    pub objects: u64,
    /// The sum of their sizes in bytes.
    pub bytes: u64,
}

impl std::ops::AddAssign for BucketUsage {
    fn add_assign(&mut self, other: Self) {
        self.objects += other.objects;
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

impl ObjectListing {
    /// Returns the number and total size of the objects on this page.
    #[must_use]
    pub fn usage(&self) -> BucketUsage {
        BucketUsage { objects: self.objects.len() as u64, bytes: self.objects.iter().map(|info| info.size).sum() }
    }
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Returns one page of a bucket's objects, in name order. A limit of zero yields an empty last page.
    pub async fn list(&self, bucket: &BucketName, options: &ListOptions) -> Result<ObjectListing, StoreError<I>> {
        self.find_bucket(bucket).await?;
        let mut reader = ListingReader {
            objects: self,
            first: first_manifest_address(bucket),
            grouping: Grouping::new(options.prefix.len(), options.delimiter.clone().into()),
            rows: 0,
            page: ObjectListing::default(),
        };
        if options.limit > 0 && options.prefix.len() <= SORT_KEY_BYTES_MAX {
            reader.page.next = reader.fill_page(options).await?;
        }
        Ok(reader.page)
    }

    /// Like [`Self::list`], but skips a limited number of empty pages, for clients that continue from the last entry.
    pub async fn list_nonempty(
        &self,
        bucket: &BucketName,
        mut options: ListOptions,
    ) -> Result<ObjectListing, StoreError<I>> {
        for _ in 1..EMPTY_PAGES_MAX {
            let page = self.list(bucket, &options).await?;
            match page.next {
                Some(next) if page.objects.is_empty() && page.common_prefixes.is_empty() => options.after = next,
                _ => return Ok(page),
            }
        }
        self.list(bucket, &options).await
    }
}

/// The state of reading one page of a listing.
struct ListingReader<'a, I> {
    objects: &'a ObjectStore<I>,
    /// The lowest address of a manifest in the bucket.
    first: Address,
    grouping: Option<Grouping>,
    /// The rows charged to [`ROW_BUDGET`] so far.
    rows: usize,
    page: ObjectListing,
}

/// The first object of a group, if any, or the next page's marker if the row budget ran out before the search ended.
type GroupSearch = ControlFlow<String, Option<ObjectInfo>>;

impl<I: RegisterStore> ListingReader<'_, I> {
    /// Adds entries to the page, and returns the marker of the next page.
    async fn fill_page(&mut self, options: &ListOptions) -> Result<Option<String>, StoreError<I>> {
        let (mut from, mut wanted, mut label_bytes) = (self.start_of(&options.after), options.limit, 0);
        while let Some(range) = self.range(options.prefix.as_bytes(), from.as_deref())? {
            // One more entry than fits shows that there is a next page.
            let limit = u16::try_from(wanted).unwrap_or(u16::MAX).saturating_add(1).min(RANGE_ITEMS_MAX);
            let reply = self.read(RangeRequest { limit, grouping: self.grouping.clone(), ..range }).await?;
            let mut last = reply.last_sort_key;
            let mut suffix = if self.group_of(&last).is_some() { RESUME_SUFFIX } else { "" };
            from = successor(&last);
            for (sort, item) in reply.items {
                let (mut object, group) = (self.resolve(&sort, item).await?, self.group_of(&sort));
                if let Some(group) = &group {
                    if object.is_none() {
                        match self.search(group, sort).await? {
                            ControlFlow::Continue(found) => object = found,
                            ControlFlow::Break(marker) => return Ok(Some(marker)),
                        }
                    }
                    if last.starts_with(group) {
                        (last, suffix, from) = (group.clone(), "", Some(end_of_prefix(group)));
                    }
                }
                let Some(object) = object else { continue };
                let ObjectListing { objects, common_prefixes, .. } = &mut self.page;
                if wanted == 0 || label_bytes >= LABEL_BUDGET_BYTES {
                    return Ok(objects.last().map(|object| &object.name).max(common_prefixes.last()).cloned());
                }
                wanted -= 1;
                if let Some(group) = group {
                    common_prefixes.push(String::from_utf8_lossy(&group).into_owned());
                } else {
                    label_bytes += object.labels.memory_bytes();
                    objects.push(object);
                }
            }
            if reply.end {
                break;
            }
            if self.rows >= ROW_BUDGET
                && let Ok(name) = str::from_utf8(&last)
            {
                return Ok(Some(format!("{name}{suffix}")));
            }
        }
        Ok(None)
    }

    /// Searches the group with the prefix `group` for an object after the sort key `after`.
    async fn search(&mut self, group: &[u8], mut after: Bytes) -> Result<GroupSearch, StoreError<I>> {
        while let Some(range) = self.range(group, successor(&after).as_deref())? {
            if self.rows >= ROW_BUDGET
                && let Ok(name) = str::from_utf8(&after)
            {
                return Ok(ControlFlow::Break(format!("{name}{RESUME_SUFFIX}")));
            }
            let reply = self.read(range).await?;
            for (sort, item) in reply.items {
                if let Some(object) = self.resolve(&sort, item).await? {
                    return Ok(ControlFlow::Continue(Some(object)));
                }
            }
            if reply.end {
                break;
            }
            after = reply.last_sort_key;
        }
        Ok(ControlFlow::Continue(None))
    }

    fn group_of(&self, sort: &Bytes) -> Option<Bytes> {
        Some(sort.slice_ref(self.grouping.as_ref()?.prefix_of(sort)?))
    }

    /// Returns the first sort key of the page that follows `marker`.
    fn start_of(&self, marker: &str) -> Option<Bytes> {
        let group_of = |name: &str| self.group_of(&name.to_owned().into());
        if let Some(name) = marker.strip_suffix(RESUME_SUFFIX).filter(|name| group_of(name).is_some()) {
            return successor(name.as_bytes());
        }
        let group = group_of(marker).filter(|group| group.len() <= SORT_KEY_BYTES_MAX);
        group.map_or_else(|| successor(marker.as_bytes()), |group| Some(end_of_prefix(&group)))
    }

    /// Returns the range of the names that have `prefix` and are not below `from`, or `None` if there can be none.
    fn range(&self, prefix: &[u8], from: Option<&[u8]>) -> Result<Option<RangeRequest>, FormatError> {
        let from = from.map(|from| from.max(prefix).max(FIRST_NAME));
        let Some(from) = from.filter(|from| from.starts_with(prefix)) else { return Ok(None) };
        let first = with_sort_key(&self.first, Bytes::copy_from_slice(from))?;
        let consistency = self.objects.quorum().read();
        Ok(Some(RangeRequest { until: end_of_prefix(prefix), consistency, ..RangeRequest::from(first) }))
    }

    async fn read(&mut self, range: RangeRequest) -> Result<RangeReply, StoreError<I>> {
        self.rows += RANGE_ROWS_MAX;
        self.objects.items.range(range).await.map_err(store_error)
    }

    /// Returns the object for an item of a range reply, or `None` if it is deleted or undecodable.
    async fn resolve(&mut self, sort: &Bytes, item: Option<GetReply>) -> Result<Option<ObjectInfo>, StoreError<I>> {
        let address = with_sort_key(&self.first, sort.clone())?;
        let found = if let Some(found) = item {
            found
        } else {
            self.rows += POINT_READ_ROWS;
            self.objects.read(address.clone()).await?
        };
        let Some(version) = found.versions.first() else { return Ok(None) };
        let object = self.objects.skip_undecodable(&address, decode_object(sort, version));
        if object.is_none() {
            self.page.undecodable.push(String::from_utf8_lossy(sort).into_owned());
        }
        Ok(object)
    }
}

/// Decodes the name and the manifest of an object.
pub(super) fn decode_object(sort: &[u8], version: &Version) -> Result<ObjectInfo, FormatError> {
    let name = str::from_utf8(sort).ok().and_then(|name| ObjectName::new(name).ok());
    let name = name.ok_or(FormatError::Malformed { what: "object name" })?;
    Ok(ObjectInfo::new(&name, Manifest::decode(&version.value)?, version.write_time().wall_time()))
}
