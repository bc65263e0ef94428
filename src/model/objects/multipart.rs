//! Objects that come in parts: begun, sent part by part and in any order, and finished at once.
//!
//! Each attempt of a part has chunks of its own, so two at once cannot mix. What is finished is a list of parts,
//! written before the manifest that names it. Attempts that it leaves out stay as long as the object: nobody can know
//! that no other list has them, whose manifest is still on its way.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use quorate_protocol::types::{Address, WriteId};
use quorate_protocol::wire::{RANGE_ITEMS_MAX, RangeRequest};
use xxhash_rust::xxh3::xxh3_128;

use super::chunking::{Chunks, Source};
use super::error::ObjectError;
use super::extent::{OBJECT_BYTES_MAX, Piece};
use super::gc_record::{Cause, Garbage};
use super::manifest::{Content, Labels, Manifest, PARTS_MAX, Seal, encode_pieces};
use super::names::{BucketName, ObjectName};
use super::read::{Info, manifest_at, names_upload};
use super::store::{Failed, Objects, misplaced, newest};
use super::upload::{
    FIRST_NAME, FIRST_PART, ListedPart, OBJECTS, Part, Upload, WholePart, in_parts, list_at, part_at, part_of,
    upload_at,
};
use super::write::Claim;
use crate::item_store::Items;

/// Least bytes of every part but the last, as at Amazon.
pub const PART_BYTES_MIN: u64 = 5 << 20;
/// Chunks that the record of a new part allows: most parts have 5 to 64 MiB.
const RESERVED: u32 = 64;
/// The record of an upload is written again after this part of the time that it may rest: ten minutes.
const TOUCHED_PART: u64 = 1000;

/// A part that is to belong to the object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chosen {
    /// The number of the part in its upload.
    pub number: u16,
    /// The ETag that it was acknowledged with; the newest attempt when none.
    pub etag: Option<String>,
}

impl<I: Items> Objects<I> {
    /// Begins an object that comes in parts. Returns the number by which the upload is known; `mark` is for who wants
    /// to find it again.
    pub async fn begin(
        &self,
        (bucket, name): (&BucketName, &ObjectName),
        labels: Labels,
        mark: &str,
    ) -> Result<u128, Failed<I>> {
        labels.check()?;
        self.find_bucket(bucket).await?;
        let (id, now) = (self.items.draw(), self.items.now().as_millis());
        let (name_text, mark) = (name.to_string(), mark.to_owned());
        let upload =
            Upload { name: name_text, id, began: now, touched: now, reserved: 0, in_parts: Some(labels), mark };
        self.write(upload_at(bucket, name, id), upload.encode(), Bytes::new()).await?;
        Ok(id)
    }

    /// An upload that is under way.
    pub async fn find_upload(&self, bucket: &BucketName, name: &ObjectName, id: u128) -> Result<Upload, Failed<I>> {
        let found = self.read(upload_at(bucket, name, id)).await?;
        let version = newest(&found.versions).ok_or(ObjectError::NoSuchUpload)?;
        let upload = Upload::decode(&version.value)?;
        if upload.in_parts.is_some() { Ok(upload) } else { Err(ObjectError::NoSuchUpload) }
    }

    /// Stores a part. `etag` as for [`put`](Objects::put).
    pub async fn put_part<S: Into<Seal>>(
        &self,
        (bucket, name, upload): (&BucketName, &ObjectName, u128),
        number: u16,
        source: impl Source,
        etag: impl FnOnce() -> io::Result<S> + Send,
    ) -> Result<WholePart, Failed<I>> {
        if !(1..=PARTS_MAX).contains(&number) {
            return Err(ObjectError::PartOrder);
        }
        self.find_upload(bucket, name, upload).await?;
        let mut chunks = Chunks::new(source);
        let first = chunks.next().await.map_err(ObjectError::Source)?.unwrap_or_default();
        let (piece, now) = (self.items.draw(), self.items.now().as_millis());
        let record = |reserved, touched| Part { reserved, touched, whole: None, sums: BTreeMap::new() }.encode();
        let at = part_at(upload, number, piece);
        self.write(at.clone(), record(RESERVED, now), Bytes::new()).await?;
        let mut claim = Claim { at, reserved: RESERVED, touched: now };
        let size = self.write_piece(piece, first, chunks, &mut claim, &record).await?;
        let Seal { etag, headers: sums } = etag().map_err(ObjectError::Source)?.into();
        let whole = WholePart { size, etag };
        let found = self.read(claim.at.clone()).await?;
        if found.versions.is_empty() {
            return Err(ObjectError::NoSuchUpload);
        }
        let reserved = Piece { id: piece, size }.chunks();
        let part = Part { reserved, touched: self.items.now().as_millis(), whole: Some(whole.clone()), sums };
        self.write(claim.at, part.encode(), found.token).await?;
        // So that the upload does not rest, and is there yet.
        self.refresh(&upload_at(bucket, name, upload)).await?;
        Ok(whole)
    }

    /// The parts that have arrived, by number; of several attempts the last one.
    pub async fn parts(
        &self,
        bucket: &BucketName,
        name: &ObjectName,
        upload: u128,
    ) -> Result<Vec<ListedPart>, Failed<I>> {
        self.find_upload(bucket, name, upload).await?;
        let mut newest = BTreeMap::new();
        for part in self.attempts(upload).await?.into_iter().filter_map(whole) {
            let other = newest.get(&part.number).map(|other: &ListedPart| (other.at, other.piece.id));
            if other.is_none_or(|other| other < (part.at, part.piece.id)) {
                newest.insert(part.number, part);
            }
        }
        Ok(newest.into_values().collect())
    }

    /// Makes the object of its parts. `etag` names the whole by what it consists of, or refuses it. Whoever does not
    /// know whether it was done may do it again.
    pub async fn complete(
        &self,
        (bucket, name, upload): (&BucketName, &ObjectName, u128),
        chosen: &[Chosen],
        etag: impl FnOnce(&[ListedPart]) -> io::Result<String> + Send,
    ) -> Result<Info, Failed<I>> {
        let record = match self.find_upload(bucket, name, upload).await {
            Err(ObjectError::NoSuchUpload) => None,
            found => Some(found?),
        };
        let attempts: Vec<ListedPart> = self.attempts(upload).await?.into_iter().filter_map(whole).collect();
        let parts = choose(&attempts, chosen)
            .map_err(|error| if record.is_some() { error } else { ObjectError::NoSuchUpload })?;
        let pieces: Vec<Piece> = parts.iter().map(|part| part.piece).collect();
        let size: u64 = pieces.iter().map(|piece| piece.size).sum();
        if size > OBJECT_BYTES_MAX {
            return Err(ObjectError::TooLarge);
        }
        let etag = etag(&parts).map_err(ObjectError::Source)?;
        let listed = encode_pieces(&pieces);
        let list = xxh3_128(&listed);
        let content = Content::Listed { upload, list };
        let Some(record) = record else { return self.completed((bucket, name, upload), &etag).await };
        let at = list_at(upload, Some(list));
        let found = self.read(at.clone()).await?;
        self.write(at, listed, found.token).await?;
        let labels = record.in_parts.unwrap_or_default();
        let at = upload_at(bucket, name, upload);
        match self.refresh(&at).await {
            // Somebody did the same, and is done.
            Err(ObjectError::NoSuchUpload) => return self.completed((bucket, name, upload), &etag).await,
            refreshed => refreshed?,
        }
        let manifest = Manifest { size, etag, labels, content };
        let own = self.name(bucket, name, &manifest).await?;
        match self.finish(at).await {
            Err(ObjectError::GivenUp) if self.is_named_by_another((bucket, name, upload), own).await? => {}
            finished => finished?,
        }
        Ok(Info::of(name, manifest, self.items.now()))
    }

    /// The object that an upload became, when it was finished already with the same content.
    async fn completed(
        &self,
        (bucket, name, upload): (&BucketName, &ObjectName, u128),
        etag: &str,
    ) -> Result<Info, Failed<I>> {
        let found = self.read(manifest_at(bucket, name)).await?;
        for version in &found.versions {
            let manifest = Manifest::decode(&version.value)?;
            if manifest.upload() == Some(upload) && manifest.etag == etag {
                return Ok(Info::of(name, manifest, version.hlc.wall()));
            }
        }
        Err(ObjectError::NoSuchUpload)
    }

    /// Whether somebody else has named an upload, too, and may have ended its record. `own` is the write that named it
    /// here, unless another one had done so before.
    async fn is_named_by_another(
        &self,
        (bucket, name, upload): (&BucketName, &ObjectName, u128),
        own: Option<WriteId>,
    ) -> Result<bool, Failed<I>> {
        let Some(own) = own else { return Ok(true) };
        let mut versions = self.read(manifest_at(bucket, name)).await?.versions;
        versions.retain(|version| version.write_id != own);
        Ok(names_upload(&versions, upload)?)
    }

    /// Gives an upload up. Its parts go later: somebody may be finishing it at this moment.
    pub async fn abort(&self, bucket: &BucketName, name: &ObjectName, upload: u128) -> Result<(), Failed<I>> {
        let record = self.find_upload(bucket, name, upload).await?;
        self.abandon(bucket, &record, (upload_at(bucket, name, upload), Bytes::new())).await
    }

    /// Ends an upload's record as far as the token has seen it, and notes its chunks.
    pub(super) async fn abandon(
        &self,
        bucket: &BucketName,
        upload: &Upload,
        (at, token): (Address, Bytes),
    ) -> Result<(), Failed<I>> {
        let garbage = Garbage {
            name: upload.name.clone(),
            upload: upload.id,
            cause: Cause::Abandoned,
            chunks: upload.reserved,
            in_parts: upload.in_parts.is_some(),
            since: self.items.now().as_millis(),
        };
        self.note(bucket, &garbage).await?;
        self.remove(at, token).await
    }

    /// Uploads in parts that are under way, by the names of their objects.
    pub async fn uploads(&self, bucket: &BucketName) -> Result<Vec<Upload>, Failed<I>> {
        self.find_bucket(bucket).await?;
        let all = self.all_uploads(bucket).await?;
        Ok(all.into_iter().map(|(.., upload)| upload).filter(|upload| upload.in_parts.is_some()).collect())
    }

    /// Says that an upload does not rest, unless somebody has just done so: many parts may come at once.
    async fn refresh(&self, at: &Address) -> Result<(), Failed<I>> {
        let found = self.read(at.clone()).await?;
        let version = newest(&found.versions).ok_or(ObjectError::NoSuchUpload)?;
        let touched = self.items.now().as_millis();
        if touched.abs_diff(version.hlc.wall().as_millis()) < self.patience.resting_ms / TOUCHED_PART {
            return Ok(());
        }
        let upload = Upload { touched, ..Upload::decode(&version.value)? };
        match self.write(at.clone(), upload.encode(), found.token).await {
            Err(ObjectError::Items(error)) if I::is_crowded(&error) => Ok(()),
            written => written.map(drop),
        }
    }

    /// Every upload under way, where its record lies, and a token that has seen it.
    pub(super) async fn all_uploads(&self, bucket: &BucketName) -> Result<Vec<(Address, Bytes, Upload)>, Failed<I>> {
        let at = |sort: Bytes| {
            Address::new(OBJECTS.into(), bucket.to_key(), sort).map_err(|_| misplaced("record of an upload"))
        };
        let (mut all, mut next) = (Vec::new(), Some(Bytes::new()));
        while let Some(from) = next {
            let range = RangeRequest {
                until: Bytes::from_static(FIRST_NAME),
                limit: RANGE_ITEMS_MAX,
                ..RangeRequest::from(at(from)?)
            };
            let (items, rest) = self.page(range).await?;
            for (sort, found) in items {
                let Some(version) = newest(&found.versions) else { continue };
                // By the clock of a node: a writer's may be days behind, and it would be taken for one that is gone.
                let touched = version.hlc.wall().as_millis();
                let upload = Upload { touched, ..Upload::decode(&version.value)? };
                all.push((at(sort)?, found.token, upload));
            }
            next = rest;
        }
        Ok(all)
    }

    /// Every attempt of every part.
    pub(super) async fn attempts(&self, upload: u128) -> Result<Vec<((u16, u128), Part)>, Failed<I>> {
        let (mut attempts, mut next) = (Vec::new(), Some(Bytes::from_static(FIRST_PART)));
        while let Some(from) = next {
            let first = in_parts(upload, from);
            let (items, rest) = self.page(RangeRequest { limit: RANGE_ITEMS_MAX, ..RangeRequest::from(first) }).await?;
            for (sort, found) in items {
                let Some(version) = newest(&found.versions) else { continue };
                attempts.push((part_of(&sort).ok_or_else(|| misplaced(PART))?, Part::decode(&version.value)?));
            }
            next = rest;
        }
        Ok(attempts)
    }
}

fn whole(((number, piece), part): ((u16, u128), Part)) -> Option<ListedPart> {
    let WholePart { size, etag } = part.whole?;
    Some(ListedPart { number, piece: Piece { id: piece, size }, etag, at: part.touched, sums: part.sums })
}

/// The attempts that were chosen, in order.
fn choose<E: std::error::Error + 'static>(
    attempts: &[ListedPart],
    chosen: &[Chosen],
) -> Result<Vec<ListedPart>, ObjectError<E>> {
    if chosen.is_empty() || !chosen.is_sorted_by(|one, next| one.number < next.number) {
        return Err(ObjectError::PartOrder);
    }
    let find = |wanted: &Chosen| {
        let fits = |part: &&ListedPart| {
            part.number == wanted.number && wanted.etag.as_ref().is_none_or(|etag| *etag == part.etag)
        };
        let found = attempts.iter().filter(fits).max_by_key(|part| (part.at, part.piece.id));
        found.cloned().ok_or(ObjectError::NoSuchPart(wanted.number))
    };
    let parts = chosen.iter().map(find).collect::<Result<Vec<_>, _>>()?;
    let but_last = parts.split_last().map_or(&[][..], |(_, rest)| rest);
    match but_last.iter().find(|part| part.piece.size < PART_BYTES_MIN) {
        Some(ListedPart { number, piece, .. }) => {
            Err(ObjectError::PartSmall { number: *number, found: piece.size, least: PART_BYTES_MIN })
        }
        None => Ok(parts),
    }
}

const PART: &str = "record of a part";
