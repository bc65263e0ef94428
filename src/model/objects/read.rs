//! Reading objects.
//!
//! A chunk is never changed, so one copy of it is enough; only where that is missing a majority is asked. What is read
//! belongs to one manifest from the first byte to the last.

use std::ops::Range;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use quorate_protocol::types::{Address, Strictness, WallTime};
use quorate_protocol::wire::GetRequest;

use super::error::ObjectError;
use super::extent::{Piece, Slice, chunk_at, slices};
use super::manifest::{Content, Labels, Manifest, decode_pieces};
use super::names::{BucketName, ObjectName};
use super::store::{Failed, Objects, newest};
use super::upload::{OBJECTS, list_at};
use crate::item_store::Items;

/// Chunks that are read ahead of whoever takes them.
const AHEAD: usize = 4;

/// What is known of an object beside its bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Info {
    /// Its name.
    pub name: String,
    /// The size of the object, bytes.
    pub size: u64,
    /// A name for its content: another content has another one.
    pub etag: String,
    /// When it was written.
    pub modified: WallTime,
    /// What its writer said of it.
    pub labels: Labels,
}

/// An object that was found: what is read of it is of this one, also when another takes its place meanwhile.
#[derive(Debug, Clone)]
pub struct Object<I> {
    objects: Objects<I>,
    bucket: BucketName,
    name: ObjectName,
    info: Info,
    bytes: Place,
}

#[derive(Debug, Clone)]
enum Place {
    Here(Bytes),
    Pieces { upload: u128, pieces: Vec<Piece> },
}

/// Where an object's manifest lies.
pub(super) fn manifest_at(bucket: &BucketName, name: &ObjectName) -> Address {
    Address::new(OBJECTS.into(), bucket.to_key(), name.to_sort()).expect("both names were checked")
}

impl Info {
    pub(super) fn of(name: &impl ToString, manifest: Manifest, modified: WallTime) -> Self {
        let Manifest { size, etag, labels, .. } = manifest;
        Self { name: name.to_string(), size, etag, modified, labels }
    }
}

impl<I: Items> Objects<I> {
    /// Finds an object.
    pub async fn open(&self, bucket: &BucketName, name: &ObjectName) -> Result<Object<I>, Failed<I>> {
        loop {
            let found = self.read(manifest_at(bucket, name)).await?;
            let Some(version) = newest(&found.versions) else {
                self.find_bucket(bucket).await?;
                return Err(ObjectError::NoSuchObject(bucket.clone(), name.clone()));
            };
            let manifest = Manifest::decode(&version.value)?;
            let bytes = match &manifest.content {
                Content::Inline(bytes) => Place::Here(bytes.clone().into()),
                Content::Piece(upload) => {
                    Place::Pieces { upload: *upload, pieces: vec![Piece { id: *upload, size: manifest.size }] }
                }
                Content::Parts(upload) | Content::Listed { upload, .. } => {
                    let list = self.read(list_at(*upload, manifest.list())).await?;
                    let Some(list) = newest(&list.versions) else {
                        if self.names(bucket, name, *upload).await? {
                            return Err(ObjectError::Incomplete { found: 0, expected: 1 });
                        }
                        // Replaced and cleaned up between the two reads: what is there now has its list.
                        continue;
                    };
                    Place::Pieces { upload: *upload, pieces: decode_pieces(&list.value, manifest.size)? }
                }
            };
            let info = Info::of(name, manifest, version.hlc.wall());
            return Ok(Object { objects: self.clone(), bucket: bucket.clone(), name: name.clone(), info, bytes });
        }
    }

    /// Whether an object still has the bytes of this upload.
    async fn names(&self, bucket: &BucketName, name: &ObjectName, upload: u128) -> Result<bool, Failed<I>> {
        let found = self.read(manifest_at(bucket, name)).await?;
        Ok(names_upload(&found.versions, upload)?)
    }

    /// A slice of a chunk; none when there is no such chunk.
    async fn slice(&self, slice: &Slice) -> Result<Result<Bytes, usize>, Failed<I>> {
        let address = chunk_at(slice.piece, slice.number);
        let taken = |bytes: &Bytes| (bytes.len() == slice.whole).then(|| bytes.slice(slice.bytes.clone()));
        let any = GetRequest { address: address.clone(), r: 1, strictness: Strictness::Sloppy };
        // A copy that cannot be read is as good as none: others may have one.
        if let Ok(found) = self.items.get(any).await
            && let Some(bytes) = found.versions.iter().find_map(|version| taken(&version.value))
        {
            return Ok(Ok(bytes));
        }
        let found = self.read(address).await?;
        let lengths = found.versions.iter().map(|version| version.value.len()).max();
        Ok(found.versions.iter().find_map(|version| taken(&version.value)).ok_or(lengths.unwrap_or_default()))
    }
}

/// Whether one of these manifests names an upload.
pub(super) fn names_upload(
    versions: &[quorate_protocol::version::Version],
    upload: u128,
) -> Result<bool, super::record::FormatError> {
    for version in versions {
        if Manifest::decode(&version.value)?.upload() == Some(upload) {
            return Ok(true);
        }
    }
    Ok(false)
}

impl<I: Items> Object<I> {
    /// What is known of it.
    #[must_use]
    pub const fn info(&self) -> &Info {
        &self.info
    }

    /// The parts that it came in, in order; none when it came whole.
    #[must_use]
    pub fn parts(&self) -> Option<&[Piece]> {
        match &self.bytes {
            // What came whole is one piece, which has the upload's number.
            Place::Pieces { upload, pieces } if pieces.iter().all(|piece| piece.id != *upload) => Some(pieces),
            Place::Pieces { .. } | Place::Here(_) => None,
        }
    }

    /// Some of its bytes, in order. What lies beyond its end is left out.
    pub fn read(self, range: Range<u64>) -> impl Stream<Item = Result<Bytes, Failed<I>>> + Send + 'static {
        let range = range.start.min(self.info.size)..range.end.min(self.info.size);
        let (here, pieces) = match &self.bytes {
            Place::Here(bytes) => {
                let at = |at: u64| usize::try_from(at).unwrap_or(usize::MAX).min(bytes.len());
                let bytes = bytes.slice(at(range.start)..at(range.end).max(at(range.start)));
                (Some(bytes).filter(|bytes| !bytes.is_empty()), Vec::new())
            }
            Place::Pieces { pieces, .. } => (None, pieces.clone()),
        };
        let chunks = stream::iter(slices(pieces, range)).map(move |slice| {
            let object = self.clone();
            async move { object.fetch(slice).await }
        });
        stream::iter(here.map(Ok)).chain(chunks.buffered(AHEAD))
    }

    async fn fetch(self, slice: Slice) -> Result<Bytes, Failed<I>> {
        let missing = match self.objects.slice(&slice).await? {
            Ok(bytes) => return Ok(bytes),
            Err(found) => found,
        };
        match self.bytes {
            Place::Pieces { upload, .. } if !self.objects.names(&self.bucket, &self.name, upload).await? => {
                Err(ObjectError::Replaced)
            }
            _ => Err(ObjectError::Incomplete { found: missing, expected: slice.whole }),
        }
    }
}
