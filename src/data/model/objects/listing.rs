//! Lists the objects of a bucket in name order.
//!
//! Names that contain the delimiter after the prefix are grouped into a common prefix, as in S3: `photos/` for
//! `photos/1.jpg` and `photos/2.jpg`. The replicas return only the first item of each group and seek past the rest, so
//! the cost does not depend on the number of objects in it. If that item turns out to be deleted or undecodable, the
//! listing searches the rest of its group with ordinary range reads.
//!
//! Such a read continues through the next groups that need a search, so deleted groups cost about as much as their
//! markers do without a delimiter. If the reads mostly return the later objects of large groups, the listing instead
//! reads the starts of several groups concurrently.
//!
//! A listing asks only for the start of each manifest, so that the bytes of inline objects stay on their owners.
//!
//! Deleted objects do not shorten a page, because many clients take a short page for the last one. A page that takes
//! longer than [`PAGE_TIME_MAX`] fails instead, and the owners' cache of tombstone runs lets its retry get further.
//! No cache helps with delete markers, so a page that has passed one ends early at that time, and may be empty.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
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
/// The maximum number of concurrent range reads of a search. Together, they are no larger than one full read.
const SEARCH_READS_MAX: u16 = 32;
/// The least number of items that a read of a search asks for. If it passes half as many per group without needing
/// them, a read for each group is cheaper.
const SEARCH_ITEMS_MIN: u16 = 32;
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

impl ListOptions {
    /// Makes a marker within a group omit that group. A client that may see only the groups could otherwise search for
    /// the names in one. Its pages must use [`ObjectListing::without_deleted_name`].
    pub fn start_between_groups(&mut self) {
        let rest = self.after.strip_prefix(&self.prefix).unwrap_or_default();
        if !self.delimiter.is_empty()
            && let Some(at) = rest.find(&self.delimiter)
        {
            self.after.truncate(self.prefix.len() + at + self.delimiter.len());
        }
    }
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
            search_reads: 1,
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
    /// The number of concurrent range reads in the next round of a search.
    search_reads: u16,
    /// The length to which manifests may be cut. It grows whenever that cuts off some labels.
    start_bytes: Option<u16>,
    /// The marker with which the page ends at the deadline, once it has passed a delete marker.
    early_end: Option<String>,
    page: ObjectListing<T>,
}

/// A sort key with its item. A disputed item is `None` until its get has ended.
type ReadItem<I> = (Bytes, Option<Result<GetReply, StoreError<I>>>);

/// A name, or a group of names, that is an entry of the listing if it has an object.
struct Candidate<I: RegisterStore> {
    /// The common prefix, if the candidate is a group.
    group: Option<Bytes>,
    /// The items that have been read and not yet examined.
    items: VecDeque<ReadItem<I>>,
    /// The sort keys of the group that have yet to be read.
    unread: Option<Range<Bytes>>,
}

impl<I: RegisterStore> Candidate<I> {
    /// Returns whether the latest item that was read is known to be an object, so that no further one is needed.
    fn ends_with_object<T: ListedEntry>(&self) -> bool {
        let Some((sort, Some(Ok(found)))) = self.items.back() else { return false };
        found.versions.first().is_some_and(|version| matches!(T::decode(sort, version), Ok(Some(_))))
    }
}

impl<I: RegisterStore, T: ListedEntry> ListingReader<'_, I, T> {
    /// Adds entries to the page, and returns the marker of the next page.
    async fn fill_page(&mut self, options: &ListOptions) -> Result<Option<String>, StoreError<I>> {
        let mut from = self.start_of(&options.after);
        let mut wanted = options.limit;
        let mut label_bytes = 0;
        while let Some(range) = self.range(options.prefix.as_bytes(), from.as_deref())? {
            // One more entry than fits shows that there is a next page.
            let limit = u16::try_from(wanted).unwrap_or(u16::MAX).saturating_add(1);
            let range = RangeRequest { limit, grouping: self.grouping.clone(), ..range };
            let reply = self.read(&[range]).await?.pop().expect("every range has a reply");
            let mut candidates: Vec<_> =
                reply.items.into_iter().map(|(sort, item)| self.candidate(sort, item)).collect();
            from = match candidates.last().and_then(|last| last.group.as_ref()) {
                Some(group) if reply.last_sort_key.starts_with(group) => Some(end_of_prefix(group)),
                _ => successor(&reply.last_sort_key),
            };
            for position in 0..candidates.len() {
                let object = self.search(&mut candidates[position..]).await?;
                let group = candidates[position].group.take();
                if has_bug(VersionBug::ListPrefixOfMarkers) && object.is_none() {
                    self.page.common_prefixes.extend(group.iter().map(|group| String::from_utf8_lossy(group).into()));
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

    fn candidate(&self, sort: Bytes, item: Option<GetReply>) -> Candidate<I> {
        let group = self.group_of(&sort);
        let unread = group.as_ref().and_then(|group| Some(successor(&sort)?..end_of_prefix(group)));
        let unread = unread.filter(|unread| !unread.is_empty());
        Candidate { group, items: [(sort, item.map(Ok))].into(), unread }
    }

    /// Returns the first object of the first candidate. The reads that this takes also serve the other candidates.
    async fn search(&mut self, candidates: &mut [Candidate<I>]) -> Result<Option<T>, StoreError<I>> {
        loop {
            let first = &mut candidates[0];
            if let Some((sort, Some(found))) = first.items.pop_front_if(|(_, item)| item.is_some()) {
                if let Some(object) = self.examine(&sort, &found?)? {
                    return Ok(Some(object));
                }
            } else if !first.items.is_empty() {
                Self::get_disputed(self.objects, &self.first, candidates).await;
            } else if first.unread.is_some() {
                self.read_groups(candidates).await?;
            } else {
                return Ok(None);
            }
        }
    }

    /// Reads further items of the groups that have no known object. Each concurrent read covers one group, except for
    /// the last, which continues through the remaining ones.
    async fn read_groups(&mut self, candidates: &mut [Candidate<I>]) -> Result<(), StoreError<I>> {
        let mut groups = Vec::new();
        for candidate in candidates {
            if let Some(unread) = candidate.unread.take().filter(|_| !candidate.ends_with_object::<T>()) {
                candidate.unread = Some(unread.clone());
                groups.push((unread, candidate));
            }
        }
        let count = u16::try_from(groups.len()).unwrap_or(u16::MAX);
        let reads = self.search_reads.min(count);
        let (alone, together) = groups.split_at_mut(usize::from(reads) - 1);
        let spans: Vec<_> = alone.chunks_mut(1).chain([together]).collect();
        let mut ranges = Vec::new();
        for span in &spans {
            let range = self.request(span[0].0.start.clone()..span[span.len() - 1].0.end.clone())?;
            ranges.push(RangeRequest { limit: range.limit.max(count).max(reads * SEARCH_ITEMS_MIN), ..range });
        }
        let replies = self.read(&ranges).await?;
        let mut reached_groups = 0;
        let mut unneeded_items = 0;
        for (span, reply) in spans.into_iter().zip(replies) {
            let next = successor(&reply.last_sort_key).filter(|_| !reply.end);
            unneeded_items += reply.items.len();
            let mut items = reply.items.into_iter().peekable();
            for (unread, candidate) in span {
                if next.as_ref().is_some_and(|next| *next <= unread.start) {
                    break;
                }
                reached_groups += 1;
                let mut has_object = false;
                while let Some((sort, item)) = items.next_if(|(sort, _)| *sort < unread.end) {
                    if sort >= unread.start && !has_object {
                        candidate.items.push_back((sort, item.map(Ok)));
                        has_object = candidate.ends_with_object::<T>();
                        unneeded_items -= 1;
                    }
                }
                candidate.unread = next.clone().map(|next| next..unread.end.clone()).filter(|rest| !rest.is_empty());
            }
        }
        self.search_reads = if unneeded_items >= reached_groups * usize::from(SEARCH_ITEMS_MIN / 2) {
            (4 * self.search_reads).min(SEARCH_READS_MAX)
        } else {
            self.search_reads.div_ceil(2)
        };
        Ok(())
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
        self.request(Bytes::copy_from_slice(from)..end_of_prefix(prefix)).map(Some)
    }

    fn request(&self, sorts: Range<Bytes>) -> Result<RangeRequest, FormatError> {
        let first = with_sort_key(&self.first, sorts.start)?;
        let consistency = QuorumOptions::MAJORITY.read();
        Ok(RangeRequest { until: sorts.end, consistency, ..RangeRequest::from(first) })
    }

    /// Reads ranges concurrently. Each gets an equal share of its limits.
    async fn read(&mut self, ranges: &[RangeRequest]) -> Result<Vec<RangeReply>, StoreError<I>> {
        if self.objects.items.instant() >= self.deadline {
            let message = format!(
                "failed to list a page in {} s, probably because of many deleted objects; a retry gets further",
                PAGE_TIME_MAX.as_secs()
            );
            return Err(store_error(I::local_error(Failure::new(FailureCode::TimedOut, message))));
        }
        let shares = u16::try_from(ranges.len()).expect("a search has few concurrent reads");
        let spare_items = self.spare_items;
        self.spare_items = (2 * spare_items + 1).min(RANGE_ITEMS_MAX);
        loop {
            let mut reads = Vec::new();
            for range in ranges {
                let limit = range.limit.saturating_add(spare_items).min(RANGE_ITEMS_MAX) / shares;
                let bytes = range.bytes / u32::from(shares);
                let request = RangeRequest { limit, bytes, value_prefix: self.start_bytes, ..range.clone() };
                reads.push(self.objects.items.range(request));
            }
            let replies = try_join_all(reads).await.map_err(store_error)?;
            let items = replies.iter().flat_map(|reply| &reply.items);
            let items = items.filter_map(|(_, item)| item.as_ref()?.versions.first());
            let mut cut = items.filter(|version| may_be_cut(version));
            if self.start_bytes.is_none() || cut.all(|version| HeadStart::decode(version).is_some()) {
                return Ok(replies);
            }
            self.start_bytes = self.start_bytes.and_then(|bytes| bytes.checked_mul(4));
        }
    }

    /// Gets the next disputed items concurrently. A failure counts only if the page needs its item.
    async fn get_disputed(objects: &ObjectStore<I>, first: &Address, candidates: &mut [Candidate<I>]) {
        let items = candidates.iter_mut().flat_map(|candidate| &mut candidate.items);
        let disputed: Vec<_> = items.filter(|(_, item)| item.is_none()).take(REREADS_MAX).collect();
        let mut gets = Vec::new();
        for (sort, item) in disputed {
            let get = async move { objects.read(with_sort_key(first, sort.clone())?).await };
            gets.push(async move { *item = Some(get.await) });
        }
        join_all(gets).await;
    }

    /// Returns the object of an item, or `None` if it is deleted, omitted or undecodable.
    fn examine(&mut self, sort: &Bytes, found: &GetReply) -> Result<Option<T>, FormatError> {
        let address = with_sort_key(&self.first, sort.clone())?;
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
