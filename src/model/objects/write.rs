//! Writing objects.
//!
//! ```text
//!   small      read the manifest that is there -> note what it leaves -> put the new one in its place
//!   larger     a record of the upload -> chunks, four at a time -> the same -> the record is still there? it goes
//! ```
//!
//! A reader sees the old object or the new one: the manifest is one item, and no chunk is ever written over.

use std::io;

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_protocol::types::{Address, WriteId};
use quorate_protocol::wire::GetReply;

use super::chunking::{Chunks, Source};
use super::error::ObjectError;
use super::extent::{CHUNK_BYTES, OBJECT_BYTES_MAX, Piece, chunk_at};
use super::gc_record::{Cause, Garbage, garbage_at};
use super::manifest::{Content, Labels, MANIFEST_BYTES_MAX, Manifest, SEAL_ROOM, Seal};
use super::names::{BucketName, ObjectName};
use super::read::{Info, manifest_at, names_upload};
use super::store::{Failed, Objects};
use super::upload::{Upload, upload_at};
use crate::item_store::Items;

/// Chunks of one upload on their way at once: enough to keep all owners busy, and 8 MiB at most with their frames.
const AT_ONCE: usize = 4;
/// Chunks that a new record allows. Then as many again, ..
const RESERVED_FIRST: u32 = 16;
/// .. up to so many at a time: 1 GiB.
const RESERVED_MORE_MAX: u32 = 1024;
/// A writer says that it is there at least this often, milliseconds: long before it is taken for one that is gone, and
/// before a request of it could have been forgotten on its way.
const TOUCHED_MS: u64 = 600_000;

/// Times that a manifest is written at most when too many write its name at once. An item takes 64 versions, so as many
/// come through each time; a door has 1,024 connections.
const ROUNDS_MAX: usize = 16;

/// Chunks that are deleted at once.
const DELETES_AT_ONCE: usize = 8;

/// The right to write chunks: a record that says how many there may be.
pub(super) struct Claim {
    pub(super) at: Address,
    pub(super) reserved: u32,
    pub(super) touched: u64,
}

impl<I: Items> Objects<I> {
    /// Stores an object, in the place of one that has the name. `seal` is asked once all bytes have come: it names
    /// them, or says that they are not what was announced; then nothing changes.
    pub async fn put<S: Into<Seal>>(
        &self,
        (bucket, name): (&BucketName, &ObjectName),
        mut labels: Labels,
        source: impl Source,
        seal: impl FnOnce() -> io::Result<S> + Send,
    ) -> Result<Info, Failed<I>> {
        labels.check()?;
        self.find_bucket(bucket).await?;
        let mut chunks = Chunks::new(source);
        let first = chunks.next().await.map_err(ObjectError::Source)?.unwrap_or_default();
        if first.len() < MANIFEST_BYTES_MAX {
            let (size, content) = (first.len() as u64, Content::Inline(first.to_vec()));
            let manifest = Manifest { size, etag: String::new(), labels: labels.clone(), content };
            if manifest.encode().len() + SEAL_ROOM <= MANIFEST_BYTES_MAX {
                let Seal { etag, headers } = seal().map_err(ObjectError::Source)?.into();
                labels.headers.extend(headers);
                let manifest = Manifest { etag, labels, ..manifest };
                self.name(bucket, name, &manifest).await?;
                return Ok(Info::of(name, manifest, self.items.now()));
            }
        }
        let (id, now) = (self.items.draw(), self.items.now().as_millis());
        let reserved = if first.len() < CHUNK_BYTES { 1 } else { RESERVED_FIRST };
        let upload = Upload {
            name: name.to_string(),
            id,
            began: now,
            touched: now,
            reserved,
            in_parts: None,
            mark: String::new(),
        };
        let at = upload_at(bucket, name, id);
        self.write(at.clone(), upload.encode(), Bytes::new()).await?;
        let mut claim = Claim { at, reserved, touched: now };
        let record = |reserved, touched| Upload { touched, reserved, ..upload.clone() }.encode();
        let size = self.write_piece(id, first, chunks, &mut claim, &record).await?;
        let Seal { etag, headers } = seal().map_err(ObjectError::Source)?.into();
        labels.headers.extend(headers);
        self.touch(&mut claim, &record).await?;
        let manifest = Manifest { size, etag, labels, content: Content::Piece(id) };
        self.name(bucket, name, &manifest).await?;
        self.finish(claim.at).await?;
        Ok(Info::of(name, manifest, self.items.now()))
    }

    /// Deletes an object. False when there was none.
    pub async fn delete(&self, bucket: &BucketName, name: &ObjectName) -> Result<bool, Failed<I>> {
        let at = manifest_at(bucket, name);
        let found = self.read(at.clone()).await?;
        if found.versions.is_empty() {
            self.find_bucket(bucket).await?;
            return Ok(false);
        }
        self.note_replaced(bucket, name, &found, None).await?;
        self.remove(at, found.token).await?;
        Ok(true)
    }

    /// Writes a piece, chunk by chunk. Returns its size.
    pub(super) async fn write_piece<S: Source>(
        &self,
        piece: u128,
        first: Bytes,
        mut chunks: Chunks<S>,
        claim: &mut Claim,
        record: &(impl Fn(u32, u64) -> Bytes + Sync),
    ) -> Result<u64, Failed<I>> {
        let mut under_way = FuturesUnordered::new();
        let (mut next, mut number, mut size) = (Some(first).filter(|first| !first.is_empty()), 0, 0_u64);
        while let Some(chunk) = next {
            size += chunk.len() as u64;
            if size > OBJECT_BYTES_MAX {
                return Err(ObjectError::TooLarge);
            }
            if number == claim.reserved {
                claim.reserved += claim.reserved.clamp(RESERVED_FIRST, RESERVED_MORE_MAX);
                self.renew(claim, record).await?;
            }
            self.touch(claim, record).await?;
            while under_way.len() >= AT_ONCE {
                under_way.next().await.transpose()?;
            }
            under_way.push(self.write(chunk_at(piece, number), chunk, Bytes::new()));
            number += 1;
            // Those that are under way go on while the next one comes.
            next = loop {
                tokio::select! {
                    // In one order, so that the simulated world sees the same each time.
                    biased;
                    Some(written) = under_way.next() => drop(written?),
                    chunk = chunks.next() => break chunk.map_err(ObjectError::Source)?,
                }
            };
        }
        while let Some(written) = under_way.next().await {
            written?;
        }
        Ok(size)
    }

    /// Says that the writer is there, when that was long ago.
    pub(super) async fn touch(
        &self,
        claim: &mut Claim,
        record: &(impl Fn(u32, u64) -> Bytes + Sync),
    ) -> Result<(), Failed<I>> {
        match self.items.now().as_millis().abs_diff(claim.touched) {
            0..TOUCHED_MS => Ok(()),
            _ => self.renew(claim, record).await,
        }
    }

    /// Writes the claim's record anew, unless somebody has taken the writer for gone.
    async fn renew(&self, claim: &mut Claim, record: &(impl Fn(u32, u64) -> Bytes + Sync)) -> Result<(), Failed<I>> {
        let found = self.read(claim.at.clone()).await?;
        if found.versions.is_empty() {
            return Err(ObjectError::GivenUp);
        }
        claim.touched = self.items.now().as_millis();
        self.write(claim.at.clone(), record(claim.reserved, claim.touched), found.token).await.map(drop)
    }

    /// Puts a manifest in the place of what has its name. Returns by which write, unless the same upload had been named
    /// before.
    pub(super) async fn name(
        &self,
        bucket: &BucketName,
        name: &ObjectName,
        manifest: &Manifest,
    ) -> Result<Option<WriteId>, Failed<I>> {
        let (at, value) = (manifest_at(bucket, name), manifest.encode());
        let mut round = 0;
        loop {
            round += 1;
            let found = self.read(at.clone()).await?;
            self.note_replaced(bucket, name, &found, manifest.upload()).await?;
            let was_named = manifest.upload().map_or(Ok(false), |upload| names_upload(&found.versions, upload))?;
            match self.write(at.clone(), value.clone(), found.token).await {
                Err(ObjectError::Items(error)) if round < ROUNDS_MAX && I::is_crowded(&error) => {}
                written => return Ok(Some(written?.write_id).filter(|_| !was_named)),
            }
        }
    }

    /// The manifest of an upload is written. Had its record gone before that, its chunks might go, too.
    pub(super) async fn finish(&self, upload: Address) -> Result<(), Failed<I>> {
        let found = self.read(upload.clone()).await?;
        if found.versions.is_empty() {
            return Err(ObjectError::GivenUp);
        }
        // The object is there. A record that stays is looked at by the sweeper, which finds that, too.
        self.remove(upload, found.token).await.or(Ok(()))
    }

    /// Notes what is left of the objects that are about to be replaced.
    async fn note_replaced(
        &self,
        bucket: &BucketName,
        name: &ObjectName,
        found: &GetReply,
        by: Option<u128>,
    ) -> Result<(), Failed<I>> {
        for version in &found.versions {
            let manifest = Manifest::decode(&version.value)?;
            let Some(upload) = manifest.upload().filter(|upload| Some(*upload) != by) else { continue };
            let in_parts = matches!(manifest.content, Content::Parts(_) | Content::Listed { .. });
            let chunks = if in_parts { 0 } else { Piece { id: upload, size: manifest.size }.chunks() };
            let since = self.items.now().as_millis();
            let cause = Cause::Replaced;
            self.note(bucket, &Garbage { name: name.to_string(), upload, cause, chunks, in_parts, since }).await?;
        }
        Ok(())
    }

    pub(super) async fn delete_piece(&self, piece: u128, chunks: u32) -> Result<u64, Failed<I>> {
        let deleted = stream::iter(0..chunks).map(|number| self.remove(chunk_at(piece, number), Bytes::new()));
        deleted.buffer_unordered(DELETES_AT_ONCE).try_fold(0, async |count, ()| Ok(count + 1)).await
    }

    /// Notes that chunks may be garbage.
    pub(super) async fn note(&self, bucket: &BucketName, garbage: &Garbage) -> Result<(), Failed<I>> {
        let at = garbage_at(bucket, garbage.first_due(&self.patience), garbage.upload);
        self.write(at, garbage.encode(), Bytes::new()).await.map(drop)
    }
}
