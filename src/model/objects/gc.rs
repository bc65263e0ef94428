//! Sweeping: chunks that no manifest names any more go, when that is sure ([`garbage`](super::gc_record)).
//!
//! Anybody may sweep at any time, also two at once: whatever is done twice is done once.

use bytes::Bytes;
use quorate_protocol::types::{Address, WallTime};
use quorate_protocol::version::Context;
use quorate_protocol::wire::RangeRequest;

use super::error::ObjectError;
use super::gc_record::{Cause, Garbage, Patience, Trace, Verdict, garbage_at};
use super::names::{BucketName, ObjectName};
use super::read::{manifest_at, names_upload};
use super::store::{Failed, Objects, misplaced, newest};
use super::upload::{FIRST_PART, Upload, in_parts, part_at, upload_at};
use crate::item_store::Items;

/// What a sweep did.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Swept {
    /// Chunks that were deleted.
    pub chunks: u64,
    /// Uploads that were taken for abandoned.
    pub abandoned: u64,
    /// Notes that stay for another time.
    pub waiting: u64,
}

impl<I: Items> Objects<I> {
    /// All buckets, those included that were deleted and have left something.
    pub async fn buckets_to_sweep(&self) -> Result<Vec<BucketName>, Failed<I>> {
        Ok(self.all_buckets().await?.into_iter().map(|(bucket, _)| bucket.name).collect())
    }

    /// Sweeps a bucket. What could not be looked at stays for the next time; the first such error is returned at the
    /// end.
    pub async fn sweep(&self, bucket: &BucketName) -> Result<Swept, Failed<I>> {
        let (mut swept, mut error) = (Swept::default(), None);
        for (at, token, upload) in self.all_uploads(bucket).await? {
            match self.look_after(bucket, (at, token), &upload).await {
                Ok(abandoned) => swept.abandoned += u64::from(abandoned),
                Err(failed) => error = error.or(Some(failed)),
            }
        }
        let mut next = Some(Bytes::new());
        while let Some(from) = next {
            let until = garbage_at(bucket, WallTime::from_millis(self.items.now().as_millis() + 1), 0);
            let first = Address::new(until.table().as_bytes().clone(), until.key().clone(), from);
            let first = first.map_err(|_| misplaced("note of garbage"))?;
            let range = RangeRequest { until: until.sort().clone(), ..RangeRequest::from(first) };
            let (notes, rest) = self.page(range).await?;
            for (sort, found) in notes {
                let at = Address::new(until.table().as_bytes().clone(), until.key().clone(), sort);
                let (Ok(at), Some(version)) = (at, newest(&found.versions)) else { continue };
                match self.take_up(bucket, at, found.token, &Garbage::decode(&version.value)?).await {
                    Ok(Some(chunks)) => swept.chunks += chunks,
                    Ok(None) => swept.waiting += 1,
                    Err(failed) => error = error.or(Some(failed)),
                }
            }
            next = rest;
        }
        error.map_or(Ok(swept), Err)
    }

    /// Ends what a bucket was that is deleted, or brings it back when somebody has put an object into it meanwhile.
    pub async fn sweep_deleted(&self) -> Result<(), Failed<I>> {
        for (bucket, deleted) in self.all_buckets().await? {
            if deleted && self.has_objects(&bucket.name).await? {
                self.set_deleted(&bucket.name, false).await?;
            } else if deleted
                && self.all_uploads(&bucket.name).await?.is_empty()
                && !self.has_notes(&bucket.name).await?
            {
                self.forget_bucket(&bucket.name).await?;
            }
        }
        Ok(())
    }

    async fn has_notes(&self, bucket: &BucketName) -> Result<bool, Failed<I>> {
        let (first, mut next) = (garbage_at(bucket, WallTime::from_millis(0), 0), Some(Bytes::new()));
        while let Some(from) = next {
            let first = Address::new(first.table().as_bytes().clone(), first.key().clone(), from);
            let first = first.map_err(|_| misplaced("note of garbage"))?;
            let (notes, rest) = self.page(RangeRequest { limit: 1, ..RangeRequest::from(first) }).await?;
            if !notes.is_empty() {
                return Ok(true);
            }
            next = rest;
        }
        Ok(false)
    }

    /// Ends the record of an upload whose writer is gone. Whether it did.
    async fn look_after(
        &self,
        bucket: &BucketName,
        record: (Address, Bytes),
        upload: &Upload,
    ) -> Result<bool, Failed<I>> {
        let silent = self.items.now().as_millis().saturating_sub(upload.touched);
        let Patience { resting_ms, silent_ms, .. } = self.patience;
        let patience = if upload.in_parts.is_some() { resting_ms } else { silent_ms };
        if silent < patience {
            return Ok(false);
        }
        self.abandon(bucket, upload, record).await?;
        Ok(true)
    }

    /// Carries out what follows from a note. How many chunks went; none when it stays.
    async fn take_up(
        &self,
        bucket: &BucketName,
        at: Address,
        token: Bytes,
        garbage: &Garbage,
    ) -> Result<Option<u64>, Failed<I>> {
        let trace = self.trace(bucket, garbage).await?;
        let collected = match garbage.judge(trace, self.items.now(), &self.patience) {
            Verdict::Collect if end_upload(self, bucket, garbage).await? => Some(0),
            Verdict::Collect => Some(self.collect(garbage).await?),
            Verdict::Spare => Some(0),
            Verdict::Wait(until) => {
                // The later note first: one of the two is always there.
                self.write(garbage_at(bucket, until, garbage.upload), garbage.encode(), Bytes::new()).await?;
                None
            }
        };
        self.remove(at, token).await?;
        Ok(collected)
    }

    /// What there is of an upload.
    async fn trace(&self, bucket: &BucketName, garbage: &Garbage) -> Result<Trace, Failed<I>> {
        let name = ObjectName::new(&garbage.name)?;
        let named = |versions: &[_]| match names_upload(versions, garbage.upload)? {
            true => Ok(Trace::Named),
            false => Ok(Trace::None),
        };
        if garbage.cause == Cause::Replaced {
            return named(&self.read(manifest_at(bucket, &name)).await?.versions);
        }
        let record = self.read(upload_at(bucket, &name, garbage.upload)).await?;
        if !record.versions.is_empty() {
            return Ok(Trace::UnderWay);
        }
        // Nothing may be known of it: its tombstone is reaped. Only then is no older hint left that could bring the
        // manifest, and only all owners can say that none of them has it.
        if !Context::is_token_of_nothing(&record.token) {
            return Ok(Trace::Ending);
        }
        named(&self.read_from(manifest_at(bucket, &name), self.items.replicas()).await?.versions)
    }

    /// Deletes the chunks, and what lists them.
    async fn collect(&self, garbage: &Garbage) -> Result<u64, Failed<I>> {
        let upload = garbage.upload;
        let mut chunks = self.delete_piece(upload, garbage.chunks).await?;
        if garbage.in_parts {
            for ((number, piece), part) in self.attempts(upload).await? {
                chunks += self.delete_piece(piece, part.reserved).await?;
                self.remove(part_at(upload, number, piece), Bytes::new()).await?;
            }
            let mut next = Some(Bytes::new());
            while let Some(from) = next {
                let range = RangeRequest::from(in_parts(upload, from));
                let (lists, rest) = self.page(RangeRequest { until: FIRST_PART.into(), ..range }).await?;
                for (sort, found) in lists {
                    self.remove(in_parts(upload, sort), found.token).await?;
                }
                next = rest;
            }
        }
        Ok(chunks)
    }
}

/// An upload in parts whose record has outlived its object could be finished again while its chunks go. It is given
/// up, and goes that way. Whether it was such a one.
async fn end_upload<I: Items>(objects: &Objects<I>, bucket: &BucketName, garbage: &Garbage) -> Result<bool, Failed<I>> {
    if garbage.cause != Cause::Replaced || !garbage.in_parts {
        return Ok(false);
    }
    match objects.abort(bucket, &ObjectName::new(&garbage.name)?, garbage.upload).await {
        Err(ObjectError::NoSuchUpload) => Ok(false),
        aborted => aborted.map(|()| true),
    }
}
