//! The rows of noncurrent versions: their addresses, reading them, and settling a pending change.
//!
//! ```text
//!   table                         key      sort key                                          value
//!   quorate.object-versions.cas   bucket   name | 00 | inverted ID                           a version or a marker
//!                                          982 bytes of name | FF | hash | 00 | inverted ID  the same, for a long name
//! ```
//!
//! The rows of one object are adjacent, and the newest comes first.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use bytes::Bytes;
use futures_util::future::{OptionFuture, join, try_join_all};
use quorate_protocol::register::{Change, Condition, Revision};
use quorate_protocol::replica::ItemKey;
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::limits::SORT_KEY_BYTES_MAX;
use quorate_protocol::types::{Address, OBJECTS_TABLE, VERSIONS_TABLE};
use quorate_protocol::version::Version;
use quorate_protocol::wire::{GetReply, RANGE_ITEMS_MAX, RangeRequest, ScanRequest};

use super::head::{Head, PendingChange};
use super::injected_bug::{VersionBug, has_bug};
use super::{ObjectVersion, VersionId};
use crate::item_store::ScanStore;
use crate::objects::error::ObjectError;
use crate::objects::gc_record::VersionSearch;
use crate::objects::manifest::{MANIFEST_BYTES_MAX, Manifest};
use crate::objects::names::{BucketName, ObjectName, ObjectPath};
use crate::objects::read::{manifest_address, object_at};
use crate::objects::record::{self, FormatError};
use crate::objects::store::{ObjectStore, StoreError, if_unchanged, successor, with_sort_key};
use crate::registers::RegisterStore;

const ROW: &str = "object version";
/// The maximum size of a row in bytes: a manifest, with its ID and time.
const ROW_BYTES_MAX: usize = MANIFEST_BYTES_MAX + 64;
/// The maximum length of the part of a sort key that precedes the zero byte and the ID.
const STEM_BYTES_MAX: usize = SORT_KEY_BYTES_MAX - 1 - size_of::<u64>();
/// The length to which a longer name is shortened, to make room for its hash.
const SHORTENED_NAME_BYTES: usize = STEM_BYTES_MAX - 1 - SHA256_OUTPUT_LEN;
/// The byte between a shortened name and its hash. UTF-8 never contains it.
const SHORTENED: u8 = 0xFF;
/// The number of rows that a reader asks for at first. Most searches end among the newest.
const PAGE_ROWS_MIN: u16 = 4;
/// The number up to which that grows with each page. It bounds the memory of a reader.
const PAGE_ROWS_MAX: u16 = 256;
/// The number of unneeded rows at the end of a page from which a reader reads the next objects separately.
const SKIPPED_ROWS_MIN: usize = 8;
/// The maximum number of those concurrent reads. They share the rows of one page.
const CONCURRENT_READS_MAX: usize = 16;

/// Returns the part of the sort key that all rows of an object share.
fn stem(name: &ObjectName) -> Vec<u8> {
    let name = name.as_str().as_bytes();
    if name.len() <= STEM_BYTES_MAX {
        return name.to_vec();
    }
    // With a hash that is not cryptographic, a writer could choose a name that shares the rows of another.
    [&name[..SHORTENED_NAME_BYTES], &[SHORTENED], digest(&SHA256, name).as_ref()].concat()
}

fn row_key(stem: &[u8], id: VersionId) -> Bytes {
    [stem, &[0], &(!id.0).to_be_bytes()].concat().into()
}

/// Returns a sort key between the rows of an object and those of the next.
fn end_of_rows(stem: &[u8]) -> Bytes {
    [stem, &[1]].concat().into()
}

/// Returns the object name and the version ID in the sort key of a row. A shortened name ends in `...`.
#[must_use]
pub fn parse_row_key(sort: &[u8]) -> Option<(String, VersionId)> {
    let ([stem @ .., 0], id) = sort.split_last_chunk()? else { return None };
    let name = match stem.iter().position(|byte| *byte == SHORTENED) {
        Some(end) => format!("{}...", String::from_utf8_lossy(stem.get(..end)?)),
        None => String::from_utf8_lossy(stem).into_owned(),
    };
    Some((name, VersionId(!u64::from_be_bytes(*id))))
}

/// Returns the lowest address of a row in a bucket.
pub(in crate::objects) fn first_row_address(bucket: &BucketName) -> Address {
    Address::new(VERSIONS_TABLE.into(), bucket.to_key(), Bytes::new()).expect("a bucket name is a valid key")
}

pub(in crate::objects) fn row_address(path: ObjectPath<'_>, id: VersionId) -> Address {
    with_sort_key(&first_row_address(path.bucket), row_key(&stem(path.name), id))
        .expect("the name was shortened to fit")
}

/// Decodes and validates the row of the version `id`.
pub(in crate::objects) fn decode_row(id: VersionId, value: &[u8]) -> Result<ObjectVersion, FormatError> {
    let version: ObjectVersion = record::decode(ROW, value, ROW_BYTES_MAX)?;
    if version.id == id && version.manifest.as_ref().is_none_or(Manifest::is_valid) {
        return Ok(version);
    }
    Err(FormatError::Malformed { what: ROW })
}

/// Returns those `rows` of one bucket for which a scan lists no head. If such a row exists both before and after the
/// call, its head was lost.
pub async fn rows_without_head<S: ScanStore>(store: &S, rows: &[Address]) -> Result<Vec<Address>, S::Error> {
    let mut by_stem: BTreeMap<&[u8], Vec<&Address>> = BTreeMap::new();
    for row in rows {
        if let Some(([stem @ .., 0], _)) = row.sort().split_last_chunk::<{ size_of::<u64>() }>() {
            by_stem.entry(stem).or_default().push(row);
        }
    }
    let (Some(row), Some(lowest)) = (rows.first(), by_stem.keys().next()) else { return Ok(Vec::new()) };
    // A name can be lower than the stems that precede its shortened one, so the scan starts at their common prefix.
    let mut before: Vec<u8> = lowest.iter().copied().take(SHORTENED_NAME_BYTES).collect();
    if let Some(last) = before.pop() {
        before.extend([last.saturating_sub(1), u8::MAX]);
    }
    let cursor = Address::new(OBJECTS_TABLE.into(), row.key().clone(), before.into()).expect("the prefix fits");
    let order = store.scan_order()?;
    let mut request = ScanRequest {
        partition: order.partition(&cursor),
        limit: RANGE_ITEMS_MAX,
        table: OBJECTS_TABLE.into(),
        after: ItemKey::new(&cursor, KeyHash::of(&cursor, order.hash_seed)).as_bytes().clone(),
        use_quorum: true,
    };
    let mut has_more = true;
    while has_more {
        let page = store.scan(request.clone()).await?;
        has_more = page.more;
        for item in page.items {
            request.after = item.key.clone();
            let Some((_, head)) = ItemKey::parse(&item.key) else { continue };
            if head.key() != row.key() || by_stem.keys().next_back().is_none_or(|highest| head.sort()[..] > **highest) {
                has_more = false;
                break;
            }
            if item.live
                && let Some((_, name)) = object_at(&head)
            {
                by_stem.remove(stem(&name).as_slice());
            }
        }
    }
    Ok(by_stem.into_values().flatten().cloned().collect())
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Returns the version or marker `id` of an object, or else the current one, if it exists.
    pub async fn read_version(
        &self,
        path: ObjectPath<'_>,
        id: Option<VersionId>,
    ) -> Result<Option<ObjectVersion>, StoreError<I>> {
        let head = Head::of(&self.read(manifest_address(path)).await?).map_err(ObjectError::UndecodableHead)?;
        match id {
            Some(id) => self.find_version(path, &head, id).await,
            None => Ok(head.current),
        }
    }

    /// Returns the version `id` of the object whose head was just read.
    pub(in crate::objects) async fn find_version(
        &self,
        path: ObjectPath<'_>,
        head: &Head,
        id: VersionId,
    ) -> Result<Option<ObjectVersion>, StoreError<I>> {
        if head.current_id() == Some(id) {
            return Ok(head.current.clone());
        }
        if let Some(pending) = head.pending_for(id) {
            return Ok(pending.version().cloned());
        }
        if !head.may_have_rows() {
            return Ok(None);
        }
        let address = row_address(path, id);
        let found = self.read(address.clone()).await?;
        found.versions.first().map(|row| self.decode_reporting(&address, id, row)).transpose()
    }

    /// Returns the version that uses the chunks of `upload`, of the object whose head was just read.
    pub(in crate::objects) async fn find_reference(
        &self,
        path: ObjectPath<'_>,
        head: Head,
        upload: u128,
        search: VersionSearch,
    ) -> Result<Option<ObjectVersion>, StoreError<I>> {
        if let Some(version) = head.versions().find(|version| version.references(upload)) {
            return Ok(Some(version.clone()));
        }
        let id = match search {
            VersionSearch::Only(id) => id,
            VersionSearch::Since(floor) => {
                let mut versions =
                    VersionReader::new(RowReader::of_one_object(self, path.bucket), path.name, head.clone(), None);
                while let Some(version) = versions.next().await?.filter(|version| version.id >= floor) {
                    if version.references(upload) {
                        return Ok(Some(version));
                    }
                }
                VersionId::NULL
            }
        };
        Ok(self.find_version(path, &head, id).await?.filter(|found| found.references(upload)))
    }

    fn decode_reporting(
        &self,
        address: &Address,
        id: VersionId,
        row: &Version,
    ) -> Result<ObjectVersion, StoreError<I>> {
        decode_row(id, &row.value).map_err(|error| {
            self.items.report_undecodable(address, &error);
            ObjectError::UndecodableVersion(id, error)
        })
    }

    /// Applies the pending change of a head with this revision to its rows (V2). Returns `false` if the caller must
    /// read the head again.
    pub(in crate::objects) async fn settle(
        &self,
        path: ObjectPath<'_>,
        head: &Head,
        revision: Revision,
    ) -> Result<bool, StoreError<I>> {
        let Some(pending) = &head.pending else { return Ok(true) };
        if has_bug(VersionBug::NoSettle) {
            return Ok(true);
        }
        // Settling changes no version, so the outcome of the caller's request stays known.
        self.apply_pending(path, pending, revision).await.map_err(|error| match error {
            ObjectError::OutcomeUnknown(cause) => ObjectError::Store(cause),
            error => error,
        })
    }

    async fn apply_pending(
        &self,
        path: ObjectPath<'_>,
        pending: &PendingChange,
        revision: Revision,
    ) -> Result<bool, StoreError<I>> {
        let mut ids = pending.ids();
        if has_bug(VersionBug::SettleOneRemoval) {
            ids = &ids[..1];
        }
        let value = pending.version().map(record::encode);
        let is_settled = |row: &GetReply| row.versions.first().map(|stored| &stored.value) == value.as_ref();
        let addresses: Vec<_> = ids.iter().map(|id| row_address(path, *id)).collect();
        let rows = try_join_all(addresses.iter().map(|address| self.read(address.clone()))).await?;
        let unsettled: Vec<_> = addresses.into_iter().zip(rows).filter(|(_, row)| !is_settled(row)).collect();
        if unsettled.is_empty() {
            return Ok(true);
        }
        // A leftover upload record would let a repeated completion give a second version the same chunks. Until now,
        // the completion found the upload in the head.
        let multipart = pending.version().and_then(|version| version.manifest.as_ref()?.multipart_upload());
        let mut end_upload = multipart.map(|upload| self.end_upload(path, upload));
        if has_bug(VersionBug::KeepUploadOfRow) {
            end_upload = None;
        }
        // A row may differ because a later change was settled. If the head is unchanged, it does not.
        let (head, ended) = join(self.read(manifest_address(path)), OptionFuture::from(end_upload)).await;
        ended.transpose()?;
        let change = value.clone().map_or(Change::Delete, Change::put);
        let mut is_unchanged = head?.revision() == Some(revision);
        if has_bug(VersionBug::NoSecondHeadRead) {
            is_unchanged = true;
        }
        if !is_unchanged {
            return Ok(false);
        }
        let mut writes = Vec::new();
        for (address, row) in unsettled {
            let mut condition = if_unchanged(&row)?;
            if has_bug(VersionBug::SettleAnyRevision) {
                condition = Condition::None;
            }
            writes.push(self.write_if(address, condition, change.clone()));
        }
        let written = try_join_all(writes).await?;
        Ok(written.into_iter().filter_map(Result::err).all(|current| is_settled(&current)))
    }

    /// Returns a reader of all versions of an object, given the item of its head. It reads no head, so with the head
    /// from a snapshot, it returns the versions of that instant.
    pub fn versions_of(&self, path: ObjectPath<'_>, head: &Version) -> Result<VersionReader<'_, I>, FormatError> {
        Ok(VersionReader::new(RowReader::of_one_object(self, path.bucket), path.name, Head::decode(head)?, None))
    }
}

/// The rows of a range of sort keys.
#[derive(Debug, Default)]
struct RowPage {
    sorts: Range<Bytes>,
    /// All rows in `sorts`. One that cannot be read has no value.
    rows: VecDeque<(Bytes, Option<Version>)>,
}

/// A buffered reader of the rows of a bucket. It must not be older than the heads for which it is used (V5).
///
/// A page continues through the rows of the next objects. If it ends among rows that belong to none of them, such as
/// those of a large common prefix, the reader instead reads the starts of several objects concurrently.
#[derive(Debug)]
pub(super) struct RowReader<'a, I> {
    store: &'a ObjectStore<I>,
    first: Address,
    /// The sort keys of the rows of each object that shares the reader, in order.
    objects: Vec<Range<Bytes>>,
    /// Whether a row that cannot be read fails only itself, instead of its page.
    isolates_unreadable: bool,
    page_rows: u16,
    page: RowPage,
    /// The unused pages of the latest concurrent reads.
    prefetched: Vec<RowPage>,
}

impl<'a, I: RegisterStore> RowReader<'a, I> {
    pub(super) fn of_one_object(store: &'a ObjectStore<I>, bucket: &BucketName) -> Self {
        Self {
            store,
            first: first_row_address(bucket),
            objects: Vec::new(),
            isolates_unreadable: false,
            page_rows: PAGE_ROWS_MIN,
            page: RowPage::default(),
            prefetched: Vec::new(),
        }
    }

    /// Creates a reader with which these objects share their range reads.
    pub(super) fn of_many_objects<'n>(
        store: &'a ObjectStore<I>,
        bucket: &BucketName,
        names: impl Iterator<Item = &'n ObjectName>,
    ) -> Self {
        let mut objects: Vec<_> =
            names.map(stem).map(|stem| row_key(&stem, VersionId(u64::MAX))..end_of_rows(&stem)).collect();
        objects.sort_by(|one, other| one.start.cmp(&other.start));
        Self { objects, ..Self::of_one_object(store, bucket) }
    }

    /// Makes the first page large enough to pass `rows` rows.
    pub(super) fn passing(self, rows: usize) -> Self {
        let page_rows = u16::try_from(rows + 1).unwrap_or(u16::MAX).clamp(PAGE_ROWS_MIN, PAGE_ROWS_MAX);
        Self { page_rows, ..self }
    }

    /// Returns the first row whose sort key is at least `from` and below `until`.
    async fn seek(
        &mut self,
        mut from: Bytes,
        until: &Bytes,
    ) -> Result<Option<(Bytes, Option<Version>)>, StoreError<I>> {
        while from < until {
            if !self.page.sorts.contains(&from) {
                self.page = self.next_page(from.clone()..until.clone()).await?;
            }
            while self.page.rows.front().is_some_and(|(sort, _)| *sort < from) {
                self.page.rows.pop_front();
            }
            self.page.sorts.start = from;
            if let Some((sort, row)) = self.page.rows.front() {
                return Ok((sort < until).then(|| (sort.clone(), row.clone())));
            }
            from = self.page.sorts.end.clone();
        }
        Ok(None)
    }

    /// Returns a page that has the start of `wanted`, which is the rest of one object.
    async fn next_page(&mut self, wanted: Range<Bytes>) -> Result<RowPage, StoreError<I>> {
        if let Some(index) = self.prefetched.iter().position(|page| page.sorts.contains(&wanted.start)) {
            return Ok(self.prefetched.swap_remove(index));
        }
        let ranges = self.next_ranges(wanted);
        let shares = u16::try_from(ranges.len()).expect("a reader has few concurrent reads");
        let limit = (self.page_rows / shares).max(PAGE_ROWS_MIN);
        let reads: Vec<_> = ranges.into_iter().map(|sorts| self.read(sorts, limit)).collect();
        let mut pages = try_join_all(reads).await?;
        self.page_rows = (4 * self.page_rows).min(PAGE_ROWS_MAX);
        let page = pages.remove(0);
        if !pages.is_empty() {
            self.prefetched = pages;
        }
        Ok(page)
    }

    /// Returns the ranges to read for `wanted`. Each covers one object, and the last continues through the others.
    fn next_ranges(&self, wanted: Range<Bytes>) -> Vec<Range<Bytes>> {
        let later = &self.objects[self.objects.partition_point(|object| object.start < wanted.end)..];
        let mut ranges = vec![wanted];
        if self.page.rows.len() >= SKIPPED_ROWS_MIN {
            ranges.extend(later.iter().take(CONCURRENT_READS_MAX - 1).cloned());
        }
        if let Some((range, object)) = ranges.last_mut().zip(later.last()) {
            range.end = object.end.clone();
        }
        ranges
    }

    async fn read(&self, sorts: Range<Bytes>, limit: u16) -> Result<RowPage, StoreError<I>> {
        let first = with_sort_key(&self.first, sorts.start.clone())?;
        let range = RangeRequest { until: sorts.end.clone(), limit, ..RangeRequest::from(first) };
        let mut skipped = Vec::new();
        let (rows, rest) =
            self.store.read_page_skipping(range, self.isolates_unreadable.then_some(&mut skipped)).await?;
        let rows = rows.into_iter().filter_map(|(sort, mut found)| Some((sort, Some(found.versions.pop()?))));
        let mut rows: Vec<_> =
            rows.chain(skipped.into_iter().map(|(address, _)| (address.sort().clone(), None))).collect();
        rows.sort_by(|one, other| one.0.cmp(&other.0));
        Ok(RowPage { sorts: sorts.start..rest.unwrap_or(sorts.end), rows: rows.into() })
    }

    /// Returns the newest row of an object whose ID is less than `below`, if that is given.
    async fn newest(
        &mut self,
        stem: &[u8],
        below: Option<VersionId>,
    ) -> Result<Option<(VersionId, Option<Version>)>, StoreError<I>> {
        let Some(highest) = below.map_or(Some(u64::MAX), |below| below.0.checked_sub(1)) else { return Ok(None) };
        let mut from = row_key(stem, VersionId(highest));
        let until = end_of_rows(stem);
        while let Some((sort, row)) = self.seek(from, &until).await? {
            if let Some((_, id)) = parse_row_key(&sort).filter(|(_, id)| row_key(stem, *id) == sort) {
                return Ok(Some((id, row)));
            }
            let error = FormatError::Malformed { what: "sort key" };
            self.store.items.report_undecodable(&with_sort_key(&self.first, sort.clone())?, &error);
            from = successor(&sort).ok_or(error)?;
        }
        Ok(None)
    }
}

/// A reader of the versions of one object, from the newest to the oldest. Its memory does not depend on their number.
#[derive(Debug)]
pub struct VersionReader<'a, I> {
    pub(super) rows: RowReader<'a, I>,
    stem: Vec<u8>,
    head: Head,
    /// The ID of the latest result. The remaining versions have lower ones.
    below: Option<VersionId>,
}

impl<'a, I: RegisterStore> VersionReader<'a, I> {
    pub(super) fn new(rows: RowReader<'a, I>, name: &ObjectName, head: Head, below: Option<VersionId>) -> Self {
        Self { rows, stem: stem(name), head, below }
    }

    /// Returns whether the object has had a versioned write. If not, its only version has the ID `null`.
    #[must_use]
    pub const fn is_versioned(&self) -> bool {
        self.head.is_versioned
    }

    /// Makes the reader continue with the versions that are older than `id`.
    pub const fn continue_below(&mut self, id: VersionId) {
        self.below = Some(id);
    }

    /// Makes the reader treat a row that cannot be read as undecodable, so that it reaches the other versions.
    pub const fn isolate_unreadable(&mut self) {
        self.rows.isolates_unreadable = true;
    }

    /// Returns the next older version. The first is the current one.
    ///
    /// # Errors
    /// After [`ObjectError::UndecodableVersion`], the next call continues behind that version. After any other error,
    /// it tries again.
    pub async fn next(&mut self) -> Result<Option<ObjectVersion>, StoreError<I>> {
        if has_bug(VersionBug::IgnorePendingChange) {
            self.head.pending = None;
        }
        loop {
            let is_remaining = |id: VersionId| self.below.is_none_or(|below| id < below);
            if let Some(current) = self.head.current.as_ref().filter(|current| is_remaining(current.id)) {
                self.below = Some(current.id);
                return Ok(Some(current.clone()));
            }
            let written = self.head.pending.as_ref().and_then(PendingChange::version);
            let written = written.filter(|written| is_remaining(written.id));
            let row = if self.head.may_have_rows() { self.rows.newest(&self.stem, self.below).await? } else { None };
            if let Some(written) = written.filter(|written| row.as_ref().is_none_or(|(id, _)| *id <= written.id)) {
                self.below = Some(written.id);
                return Ok(Some(written.clone()));
            }
            let Some((id, row)) = row else { return Ok(None) };
            self.below = Some(id);
            if self.head.pending_for(id).is_some() {
                continue;
            }
            let row = row.ok_or(ObjectError::UndecodableVersion(id, FormatError::Malformed { what: ROW }))?;
            let address = with_sort_key(&self.rows.first, row_key(&self.stem, id))?;
            return self.rows.store.decode_reporting(&address, id, &row).map(Some);
        }
    }
}
