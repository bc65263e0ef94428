//! Lists the objects of a bucket in name order.
//!
//! Names that contain the delimiter after the prefix are grouped into a common prefix, as in S3: `photos/` for
//! `photos/1.jpg` and `photos/2.jpg`. The replicas return only the first item of each group and seek past the rest, so
//! the cost does not depend on the number of objects in it. If that item turns out to be deleted or undecodable, the
//! listing searches the rest of its group with ordinary range reads.
//!
//! A listing asks only for the start of each manifest, so that the bytes of inline objects stay on their owners.
//!
//! Deleted objects do not shorten a page, because many clients take a short page for the last one. A page that takes
//! longer than [`PAGE_TIME_MAX`] fails instead, and the owners' cache of tombstone runs lets its retry get further.
//! No cache helps with delete markers, so a page that has passed one ends early at that time, and may be empty.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, stream};
use quorate_protocol::types::limits::SORT_KEY_BYTES_MAX;
use quorate_protocol::types::{Address, Grouping, Instant, end_of_prefix};
use quorate_protocol::version::Version;
use quorate_protocol::wire::{Failure, FailureCode, GetReply, RANGE_ITEMS_MAX, RangeReply, RangeRequest};

use super::manifest::ObjectSummary;
use super::names::{BucketName, ObjectName};
use super::read::ObjectInfo;
use super::record::FormatError;
use super::store::{ObjectStore, StoreError, store_error, successor, with_sort_key};
use super::upload::{FIRST_NAME, first_manifest_address};
use super::versions::head::{Head, HeadStart};
use super::versions::injected_bug::{VersionBug, has_bug};
use crate::item_store::{QuorumOptions, REREADS_MAX};
use crate::registers::RegisterStore;

/// The time after which a page fails. AWS's SDKs wait 30 seconds or more for a response.
const PAGE_TIME_MAX: Duration = Duration::from_secs(20);
/// The memory for labels at which a page ends. Only a page whose objects average over 4 KiB of labels reaches it.
pub(super) const LABEL_BUDGET_BYTES: usize = 4 << 20;
/// The length of the start of a manifest that a listing asks for at first. It has room for the usual labels.
const MANIFEST_START_BYTES: u16 = 512;
/// The end of a marker after which a page continues within a group. Any other marker in a group omits that group.
const WITHIN_GROUP: &str = "[quorate:continue]";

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
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectListing<T = ObjectInfo> {
    /// The objects, in name order.
    pub objects: Vec<T>,
    /// The prefixes shared by groups of objects, each including the delimiter.
    pub common_prefixes: Vec<String>,
    /// The names that were skipped because their manifests cannot be decoded.
    pub undecodable: Vec<String>,
    /// The marker of the next page, or `None` on the last page. It may be greater than the page's last entry.
    pub next: Option<String>,
}

impl<T> Default for ObjectListing<T> {
    fn default() -> Self {
        Self { objects: Vec::new(), common_prefixes: Vec::new(), undecodable: Vec::new(), next: None }
    }
}

/// The part of a head that a listing returns.
pub(super) trait ListedEntry: Sized + Send {
    /// The length to which heads may be cut at first.
    const START_BYTES: Option<u16>;

    /// Decodes a head. Returns `None` if the listing omits it.
    fn decode(sort: &[u8], item: &Version) -> Result<Option<Self>, FormatError>;

    fn name(&self) -> &str;

    /// Estimates the memory that the entry's labels occupy.
    fn memory_bytes(&self) -> usize;
}

impl ListedEntry for ObjectInfo {
    const START_BYTES: Option<u16> = Some(MANIFEST_START_BYTES);

    fn decode(sort: &[u8], item: &Version) -> Result<Option<Self>, FormatError> {
        let name = decode_name(sort)?;
        let start = if may_be_cut(item) { HeadStart::decode(item) } else { None };
        let Some(HeadStart { id: version, object }) = start else {
            let Head { current, is_versioned, .. } = Head::decode(item)?;
            return Ok(current.and_then(|current| Self::of(&name, current, is_versioned)));
        };
        let Some(ObjectSummary { size, etag, labels }) = object else { return Ok(None) };
        Ok(Some(Self { name: name.to_string(), version, size, etag, modified: item.write_time().wall_time(), labels }))
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn memory_bytes(&self) -> usize {
        self.labels.memory_bytes()
    }
}

/// The number and total size of objects, with their noncurrent versions. Replication, delete markers and uploads in
/// progress are not included.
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

    /// Makes the next page start after the last entry, because the marker of a page that has ended early can be the
    /// name of a deleted object. Returns `None` if such a page has no entry.
    #[must_use]
    pub fn without_deleted_name(mut self) -> Option<Self> {
        if self.next.is_some() {
            self.next = Some(last_entry(&self)?);
        }
        Some(self)
    }
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Returns one page of a bucket's objects, in name order. A limit of zero yields an empty last page.
    pub async fn list(&self, bucket: &BucketName, options: &ListOptions) -> Result<ObjectListing, StoreError<I>> {
        self.find_bucket(bucket).await?;
        self.list_entries(bucket, options).await
    }

    /// Returns one page of the heads of a bucket.
    pub(super) async fn list_entries<T: ListedEntry>(
        &self,
        bucket: &BucketName,
        options: &ListOptions,
    ) -> Result<ObjectListing<T>, StoreError<I>> {
        let mut reader = ListingReader {
            objects: self,
            first: first_manifest_address(bucket),
            grouping: Grouping::new(options.prefix.len(), options.delimiter.clone().into()),
            deadline: self.items.instant().after(PAGE_TIME_MAX),
            spare_items: 0,
            start_bytes: T::START_BYTES,
            early_end: None,
            page: ObjectListing::default(),
        };
        if options.limit > 0 && options.prefix.len() <= SORT_KEY_BYTES_MAX {
            reader.page.next = match reader.fill_page(options).await {
                Err(_) if reader.early_end.is_some() && self.items.instant() >= reader.deadline => reader.early_end,
                next => next?,
            };
        }
        Ok(reader.page)
    }
}

/// The state of reading one page of a listing.
struct ListingReader<'a, I, T> {
    objects: &'a ObjectStore<I>,
    /// The lowest address of a manifest in the bucket.
    first: Address,
    grouping: Option<Grouping>,
    deadline: Instant,
    /// The number of items that a range asks for beyond those that the page needs. Deleted items count toward its limit
    /// if they need a get, so every further range asks for more.
    spare_items: u16,
    /// The length to which manifests may be cut. It grows whenever that cuts off some labels.
    start_bytes: Option<u16>,
    /// The marker with which the page ends at the deadline, once it has passed a delete marker.
    early_end: Option<String>,
    page: ObjectListing<T>,
}

/// The results of the gets for one range reply.
type Gets<'a, I> = BoxStream<'a, Result<GetReply, StoreError<I>>>;

impl<'a, I: RegisterStore, T: ListedEntry> ListingReader<'a, I, T> {
    /// Adds entries to the page, and returns the marker of the next page.
    async fn fill_page(&mut self, options: &ListOptions) -> Result<Option<String>, StoreError<I>> {
        let mut from = self.start_of(&options.after);
        let mut wanted = options.limit;
        let mut label_bytes = 0;
        while let Some(range) = self.range(options.prefix.as_bytes(), from.as_deref())? {
            // One more entry than fits shows that there is a next page.
            let limit = u16::try_from(wanted).unwrap_or(u16::MAX).saturating_add(1);
            let reply = self.read(RangeRequest { limit, grouping: self.grouping.clone(), ..range }).await?;
            from = successor(&reply.last_sort_key);
            let mut gets = self.get_disputed(&reply);
            for (sort, item) in reply.items {
                let mut object = self.resolve(&sort, item, &mut gets).await?;
                let group = self.group_of(&sort);
                if let Some(group) = &group {
                    if has_bug(VersionBug::ListPrefixOfMarkers) && object.is_none() {
                        self.page.common_prefixes.push(String::from_utf8_lossy(group).into_owned());
                    }
                    if object.is_none() {
                        object = self.search(group, sort).await?;
                    }
                    if reply.last_sort_key.starts_with(group) {
                        from = Some(end_of_prefix(group));
                    }
                }
                let Some(object) = object else { continue };
                let ObjectListing { objects, common_prefixes, .. } = &mut self.page;
                if wanted == 0 || label_bytes >= LABEL_BUDGET_BYTES {
                    return Ok(last_entry(&self.page));
                }
                wanted -= 1;
                if let Some(group) = group {
                    common_prefixes.push(String::from_utf8_lossy(&group).into_owned());
                } else {
                    label_bytes += object.memory_bytes();
                    objects.push(object);
                }
                if self.early_end.is_some() {
                    self.early_end = last_entry(&self.page);
                }
            }
            if reply.end {
                break;
            }
        }
        Ok(None)
    }

    /// Searches the group with the prefix `group` for an object after the sort key `after`.
    async fn search(&mut self, group: &[u8], mut after: Bytes) -> Result<Option<T>, StoreError<I>> {
        while let Some(range) = self.range(group, successor(&after).as_deref())? {
            let reply = self.read(range).await?;
            let mut gets = self.get_disputed(&reply);
            for (sort, item) in reply.items {
                if let Some(object) = self.resolve(&sort, item, &mut gets).await? {
                    return Ok(Some(object));
                }
            }
            if reply.end {
                break;
            }
            after = reply.last_sort_key;
        }
        Ok(None)
    }

    fn group_of(&self, sort: &Bytes) -> Option<Bytes> {
        Some(sort.slice_ref(self.grouping.as_ref()?.prefix_of(sort)?))
    }

    /// Returns the first sort key of the page that follows `marker`.
    fn start_of(&self, marker: &str) -> Option<Bytes> {
        let group_of = |name: &str| self.group_of(&name.to_owned().into());
        if let Some(name) = marker.strip_suffix(WITHIN_GROUP).filter(|name| group_of(name).is_some()) {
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
        let consistency = QuorumOptions::MAJORITY.read();
        Ok(Some(RangeRequest { until: end_of_prefix(prefix), consistency, ..RangeRequest::from(first) }))
    }

    async fn read(&mut self, range: RangeRequest) -> Result<RangeReply, StoreError<I>> {
        if self.objects.items.instant() >= self.deadline {
            let message = format!(
                "failed to list a page in {} s, probably because of many deleted objects; a retry gets further",
                PAGE_TIME_MAX.as_secs()
            );
            return Err(store_error(I::local_error(Failure::new(FailureCode::TimedOut, message))));
        }
        let limit = range.limit.saturating_add(self.spare_items).min(RANGE_ITEMS_MAX);
        self.spare_items = (2 * self.spare_items + 1).min(RANGE_ITEMS_MAX);
        loop {
            let request = RangeRequest { limit, value_prefix: self.start_bytes, ..range.clone() };
            let reply = self.objects.items.range(request).await.map_err(store_error)?;
            let items = reply.items.iter().filter_map(|(_, item)| item.as_ref()?.versions.first());
            let mut cut = items.filter(|version| may_be_cut(version));
            if self.start_bytes.is_none() || cut.all(|version| HeadStart::decode(version).is_some()) {
                return Ok(reply);
            }
            self.start_bytes = self.start_bytes.and_then(|bytes| bytes.checked_mul(4));
        }
    }

    /// Gets the items that `reply` leaves to gets, in order and several at a time.
    fn get_disputed(&self, reply: &RangeReply) -> Gets<'a, I> {
        let objects = self.objects;
        let disputed = reply.items.iter().filter(|(_, item)| item.is_none());
        let addresses: Vec<_> = disputed.map(|(sort, _)| with_sort_key(&self.first, sort.clone())).collect();
        let gets = stream::iter(addresses).map(move |address| async move { objects.read(address?).await });
        gets.buffered(REREADS_MAX).boxed()
    }

    /// Returns the object for an item of a range reply, or `None` if it is deleted, omitted or undecodable.
    async fn resolve(
        &mut self,
        sort: &Bytes,
        item: Option<GetReply>,
        gets: &mut Gets<'a, I>,
    ) -> Result<Option<T>, StoreError<I>> {
        let address = with_sort_key(&self.first, sort.clone())?;
        let found = match item {
            Some(found) => found,
            None => gets.next().await.expect("every disputed item has a get")?,
        };
        let Some(version) = found.versions.first() else { return Ok(None) };
        let name = || String::from_utf8_lossy(sort).into_owned();
        match self.objects.skip_undecodable(&address, T::decode(sort, version)) {
            Some(Some(object)) => return Ok(Some(object)),
            Some(None) if self.group_of(sort).is_some() => self.early_end = Some(name() + WITHIN_GROUP),
            Some(None) => self.early_end = Some(name()),
            None => self.page.undecodable.push(name()),
        }
        Ok(None)
    }
}

fn last_entry<T: ListedEntry>(page: &ObjectListing<T>) -> Option<String> {
    page.objects.last().map(T::name).max(page.common_prefixes.last().map(String::as_str)).map(str::to_owned)
}

/// Returns whether a manifest has one of the lengths that a listing asks for.
fn may_be_cut(version: &Version) -> bool {
    version.value.len().is_power_of_two() && version.value.len() >= MANIFEST_START_BYTES.into()
}

/// Returns whether listings show a manifest even if it is malformed, because they read only its valid start.
pub(super) fn has_listed_start(version: &Version) -> bool {
    version.value.len() >= MANIFEST_START_BYTES.into() && HeadStart::decode(version).is_some()
}

pub(super) fn decode_name(sort: &[u8]) -> Result<ObjectName, FormatError> {
    let name = str::from_utf8(sort).ok().and_then(|name| ObjectName::new(name).ok());
    name.ok_or(FormatError::Malformed { what: "object name" })
}
