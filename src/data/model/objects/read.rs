//! Reading objects.
//!
//! Chunks are immutable, so reading one replica is enough; a majority is read only if that replica lacks the chunk. All
//! bytes of a read belong to the same manifest.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::FuturesOrdered;
use futures_util::{Stream, StreamExt as _, stream};
use quorate_protocol::types::{Address, Consistency, Hlc, OBJECTS_TABLE, WallTime};
use quorate_protocol::wire::GetRequest;

use super::buckets::config::BucketGeneration;
use super::error::ObjectError;
use super::extent::{CHUNK_BYTES, ChunkSlice, Extent, chunk_address, slices};
use super::gc_record::VersionSearch;
use super::manifest::{Manifest, ManifestContent, ObjectLabels, PartList};
use super::names::{BucketName, ObjectName, ObjectPath};
use super::read_lease::CHECKS_PER_GRACE_PERIOD;
use super::restore::ObjectSnapshot;
use super::shared_uploads::trailer;
use super::store::{ObjectStore, StoreError};
use super::upload::part_list_address;
use super::versions::head::Head;
use super::versions::injected_bug::{VersionBug, has_bug};
use super::versions::{ObjectVersion, VersionId};
use crate::chunk_window::LARGE_CHUNK_BYTES;
use crate::registers::RegisterStore;

/// The most chunks that one download holds. They fill 2.5 Gbit/s at a latency of 100 ms.
const DOWNLOAD_CHUNKS_MAX: usize = 32;

/// Describes a stored object to readers: its name, size, ETag, modification time, HTTP headers and user metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectInfo {
    /// The object's name within its bucket.
    pub name: String,
    /// The ID of the version, or `None` if the object has had no versioned write.
    pub version: Option<VersionId>,
    /// The size of the object in bytes.
    pub size: u64,
    /// The entity tag, which changes whenever the content does.
    pub etag: String,
    /// The time at which the object was written.
    pub modified: WallTime,
    /// The HTTP headers, user metadata and tags stored with the object.
    pub labels: ObjectLabels,
}

/// A handle for reading one version of an object, even if the object is replaced in the meantime.
#[derive(Debug, Clone)]
pub struct Object<I> {
    objects: ObjectStore<I>,
    bucket: BucketName,
    name: ObjectName,
    info: ObjectInfo,
    write_time: Hlc,
    generation: Option<BucketGeneration>,
    data: ObjectData,
    /// The time at which the reader last checked whether this version still exists.
    checked_at: WallTime,
}

/// The source from which an open object is read: bytes that were stored with its metadata, or the locations of its
/// chunks.
#[derive(Debug, Clone)]
enum ObjectData {
    Inline(Bytes),
    Extents { upload: u128, content_id: u128, parts: Arc<PartList> },
}

/// Returns the address of the item that stores an object's metadata and the location of its bytes.
#[must_use]
pub fn manifest_address(path: ObjectPath<'_>) -> Address {
    Address::new(OBJECTS_TABLE.into(), path.bucket.to_key(), path.name.to_sort_key())
        .expect("both names are already validated")
}

/// Returns the bucket and name of the object whose manifest is at `address`, or `None` for any other item.
#[must_use]
pub fn object_at(address: &Address) -> Option<(BucketName, ObjectName)> {
    if address.table().as_str() != OBJECTS_TABLE {
        return None;
    }
    // The sort key of an upload record contains a zero byte, so it is not a valid name.
    let bucket = str::from_utf8(address.key()).ok()?;
    let name = str::from_utf8(address.sort()).ok()?;
    BucketName::new(bucket).ok().zip(ObjectName::new(name).ok())
}

impl ObjectInfo {
    pub(super) fn new(name: &ObjectName, version: Option<VersionId>, manifest: Manifest, modified: WallTime) -> Self {
        let Manifest { size, etag, labels, .. } = manifest;
        Self { name: name.to_string(), version, size, etag, modified, labels }
    }

    /// Describes a stored version, unless it is a marker.
    pub(super) fn of(name: &ObjectName, version: ObjectVersion, is_versioned: bool) -> Option<Self> {
        Some(Self::new(name, is_versioned.then_some(version.id), version.manifest?, version.write_time.wall_time()))
    }
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Opens the current version of an object for reading. Fails if the bucket or the object does not exist.
    pub async fn open(&self, path: ObjectPath<'_>) -> Result<Object<I>, StoreError<I>> {
        self.open_version(path, None).await
    }

    /// Opens the version `id` of an object for reading, or else the current one.
    pub async fn open_version(&self, path: ObjectPath<'_>, id: Option<VersionId>) -> Result<Object<I>, StoreError<I>> {
        if has_bug(VersionBug::RowBeforeHead)
            && let Some(id) = id
            && self.find_version(path, &Head::default(), id).await?.is_none()
            && Head::of(&self.read(manifest_address(path)).await?)?.versions().all(|version| version.id != id)
        {
            return Err(ObjectError::NoSuchVersion(path.name.clone(), id));
        }
        loop {
            let head = Head::of(&self.read(manifest_address(path)).await?)?;
            let is_versioned = head.is_versioned;
            let version = match id {
                Some(id) => self.find_version(path, &head, id).await?,
                None => head.current,
            };
            let Some(version) = version else { return Err(self.missing_version(path, id).await) };
            match self.open_found(path, version).await {
                Err(ObjectError::Replaced) => {}
                Ok(mut object) if !is_versioned => {
                    object.info.version = None;
                    return Ok(object);
                }
                opened => return opened,
            }
        }
    }

    /// Returns the error for an object that lacks the version `id`, or else has none.
    pub(super) async fn missing_version(&self, path: ObjectPath<'_>, id: Option<VersionId>) -> StoreError<I> {
        match (self.find_bucket(path.bucket).await, id) {
            (Err(error), _) => error,
            (Ok(_), Some(id)) => ObjectError::NoSuchVersion(path.name.clone(), id),
            (Ok(_), None) => ObjectError::NoSuchObject(path.bucket.clone(), path.name.clone()),
        }
    }

    /// Opens a version that a [`VersionReader`](super::VersionReader) has returned. Fails with
    /// [`ObjectError::Replaced`] if it has been collected.
    pub async fn open_found(
        &self,
        path: ObjectPath<'_>,
        ObjectVersion { id, write_time, manifest }: ObjectVersion,
    ) -> Result<Object<I>, StoreError<I>> {
        let manifest = manifest.ok_or(ObjectError::DeleteMarker { id, modified: write_time.wall_time() })?;
        let data = match manifest.content {
            ManifestContent::Inline(ref data) => ObjectData::Inline(data.clone()),
            ManifestContent::Extent(upload) => {
                let parts = PartList { extents: vec![Extent { id: upload, size: manifest.size }], checksums: vec![] };
                ObjectData::Extents { upload, content_id: upload, parts: parts.into() }
            }
            ManifestContent::Multipart { upload, list_hash } => {
                let list = self.read(part_list_address(upload, list_hash)).await?;
                let Some(list) = list.versions.first() else {
                    if self.is_referenced(path, Some(id), upload).await? {
                        return Err(ObjectError::Incomplete { found: 0, expected: 1 });
                    }
                    return Err(ObjectError::Replaced);
                };
                // A snapshot can have a completion that later fails. The upload may then be completed with other parts.
                let content_id = upload ^ list_hash;
                ObjectData::Extents { upload, content_id, parts: PartList::decode(&list.value, manifest.size)?.into() }
            }
        };
        Ok(Object {
            objects: self.clone(),
            bucket: path.bucket.clone(),
            name: path.name.clone(),
            generation: manifest.generation,
            info: ObjectInfo::new(path.name, Some(id), manifest, write_time.wall_time()),
            write_time,
            data,
            checked_at: self.items.now(),
        })
    }

    /// Returns whether the version with this [`ObjectInfo::version`] still uses the chunks that `upload` wrote.
    async fn is_referenced(
        &self,
        path: ObjectPath<'_>,
        id: Option<VersionId>,
        upload: u128,
    ) -> Result<bool, StoreError<I>> {
        let head = Head::of(&self.read(manifest_address(path)).await?)?;
        let search = VersionSearch::Only(id.unwrap_or(VersionId::NULL));
        Ok(self.find_reference(path, head, upload, search).await?.is_some())
    }

    /// Reads a slice of a chunk. If the chunk is missing or has the wrong length, the inner `Err` holds the length
    /// found.
    async fn read_slice(&self, slice: &ChunkSlice) -> Result<Result<Bytes, usize>, StoreError<I>> {
        let address = chunk_address(slice.extent, slice.number);
        let is_intact = |bytes: &[u8]| {
            bytes.len() == slice.chunk_len
                || trailer::split(bytes, slice.extent).is_ok_and(|(data, _)| data.len() == slice.chunk_len)
        };
        let extract = |bytes: &Bytes| is_intact(bytes).then(|| bytes.slice(slice.bytes.clone()));
        let any = GetRequest { address: address.clone(), consistency: Consistency::sloppy(1) };
        // Treat a failed read like a missing copy, because other replicas may have the chunk.
        if let Ok(found) = self.items.get(any).await
            && let Some(bytes) = found.versions.iter().find_map(|version| extract(&version.value))
        {
            return Ok(Ok(bytes));
        }
        let found = self.read(address).await?;
        let lengths = found.versions.iter().map(|version| version.value.len()).max();
        Ok(found.versions.iter().find_map(|version| extract(&version.value)).ok_or(lengths.unwrap_or_default()))
    }
}

impl<I: RegisterStore> Object<I> {
    /// Returns the generation of the bucket into which the object was put, if the object records it.
    pub const fn bucket_generation(&self) -> Option<BucketGeneration> {
        self.generation
    }

    /// Returns the object's name, size, ETag and other properties.
    #[must_use]
    pub const fn info(&self) -> &ObjectInfo {
        &self.info
    }

    /// Returns the parts of the object in order, or `None` if it was not a multipart upload.
    #[must_use]
    pub fn parts(&self) -> Option<&[Extent]> {
        match &self.data {
            // A single-part upload has one extent, whose ID is the upload ID.
            ObjectData::Extents { upload, parts, .. } if parts.extents.iter().all(|extent| extent.id != *upload) => {
                Some(&parts.extents)
            }
            ObjectData::Extents { .. } | ObjectData::Inline(_) => None,
        }
    }

    /// Returns the checksum of each part if the object has a composite checksum, and otherwise nothing.
    #[must_use]
    pub fn part_checksums(&self) -> &[String] {
        match &self.data {
            ObjectData::Extents { parts, .. } => &parts.checksums,
            ObjectData::Inline(_) => &[],
        }
    }

    /// Returns an ID of the object's bytes, or `None` if they are stored inline. Equal IDs imply equal bytes.
    #[must_use]
    pub const fn content_id(&self) -> Option<u128> {
        match self.data {
            ObjectData::Extents { content_id, .. } => Some(content_id),
            ObjectData::Inline(_) => None,
        }
    }

    /// Returns the description from which [`ObjectStore::restore_object`] recreates the object.
    #[must_use]
    pub fn snapshot(&self) -> ObjectSnapshot {
        let ObjectInfo { size, etag, labels, .. } = self.info.clone();
        let part_sizes = self.parts().unwrap_or_default().iter().map(|part| part.size).collect();
        let part_checksums = self.part_checksums().to_vec();
        ObjectSnapshot { size, etag, write_time: self.write_time, labels, part_sizes, part_checksums }
    }

    /// Streams a byte range of the object. The range is clamped to the object's size.
    pub fn read(self, range: Range<u64>) -> impl Stream<Item = Result<Bytes, StoreError<I>>> + Send + 'static {
        let range = range.start.min(self.info.size)..range.end.min(self.info.size);
        let (inline, extents) = match &self.data {
            ObjectData::Inline(bytes) => {
                let offset = |offset: u64| usize::try_from(offset).unwrap_or(usize::MAX).min(bytes.len());
                let bytes = bytes.slice(offset(range.start)..offset(range.end).max(offset(range.start)));
                (Some(bytes).filter(|bytes| !bytes.is_empty()), Vec::new())
            }
            ObjectData::Extents { parts, .. } => (None, parts.extents.clone()),
        };
        let state = (self, slices(extents, range).peekable(), FuturesOrdered::new());
        let chunks = stream::unfold(state, |(mut reader, mut slices, mut reads)| async {
            while let Some(slice) = slices.next_if(|_| reader.may_fetch(0, reads.len())) {
                reads.push_back(reader.clone().fetch(slice));
            }
            let chunk: Result<Bytes, StoreError<I>> = reads.next().await?;
            if chunk.is_ok() {
                reader.retain_chunks().await;
            }
            Some((chunk, (reader, slices, reads)))
        });
        stream::iter(inline.map(Ok)).chain(Box::pin(chunks.fuse()))
    }

    /// Returns the first chunk slice of a byte range, or `None` if the range is empty or the object is stored inline.
    ///
    /// A reader that schedules its own reads uses this, [`Self::may_fetch`], [`Self::fetch`] and
    /// [`Self::retain_chunks`].
    #[must_use]
    pub fn first_slice(&self, range: Range<u64>) -> Option<ChunkSlice> {
        let ObjectData::Extents { parts, .. } = &self.data else { return None };
        slices(parts.extents.iter().copied(), range).next()
    }

    const fn path(&self) -> ObjectPath<'_> {
        ObjectPath::new(&self.bucket, &self.name)
    }

    /// Renews the read lease if a check is due and finds that this version was replaced or deleted.
    pub async fn retain_chunks(&mut self) {
        let ObjectData::Extents { upload, .. } = self.data else { return };
        let elapsed = self.objects.items.now().as_millis().abs_diff(self.checked_at.as_millis());
        if elapsed < self.objects.grace.readers_ms / CHECKS_PER_GRACE_PERIOD {
            return;
        }
        // A failure must not end a download whose chunks are still readable. The next check tries again.
        if matches!(self.objects.is_referenced(self.path(), self.info.version, upload).await, Ok(false)) {
            drop(self.objects.renew_read_lease(upload).await);
        }
        self.checked_at = self.objects.items.now();
    }

    /// Returns whether a reader should fetch another chunk, if it has `buffered` chunks and is `fetching` others.
    ///
    /// All downloads of a node or client share a window that follows rate times latency. It limits only reading ahead.
    #[must_use]
    pub fn may_fetch(&self, buffered: usize, fetching: usize) -> bool {
        let items = &self.objects.items;
        let window = &items.session().chunk_windows.reads;
        buffered + fetching < DOWNLOAD_CHUNKS_MAX.min(window.size() / CHUNK_BYTES)
            && (fetching == 0 || window.has_room(CHUNK_BYTES, items.instant()))
    }

    /// Reads a slice of this object. The read counts for [`Self::may_fetch`] from this call on.
    pub fn fetch(self, slice: ChunkSlice) -> impl Future<Output = Result<Bytes, StoreError<I>>> + Send + 'static {
        let items = self.objects.items.clone();
        let window = &items.session().chunk_windows.reads;
        let permit = (slice.chunk_len >= LARGE_CHUNK_BYTES).then(|| window.force(slice.chunk_len, items.instant()));
        async move {
            let bytes = self.read_existing(slice).await?;
            if let Some(permit) = permit {
                permit.complete(items.instant());
            }
            Ok(bytes)
        }
    }

    /// Reads a slice, or fails with the reason why its chunk is missing.
    async fn read_existing(self, slice: ChunkSlice) -> Result<Bytes, StoreError<I>> {
        let missing = match self.objects.read_slice(&slice).await? {
            Ok(bytes) => return Ok(bytes),
            Err(found) => found,
        };
        match self.data {
            ObjectData::Extents { upload, .. }
                if !self.objects.is_referenced(self.path(), self.info.version, upload).await? =>
            {
                Err(ObjectError::Replaced)
            }
            _ => Err(ObjectError::Incomplete { found: missing, expected: slice.chunk_len }),
        }
    }
}
