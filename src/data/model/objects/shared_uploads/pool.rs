//! The shared uploads of one process, from which its puts take their extents.
//!
//! A bucket has at most one *open* shared upload. The put that finds it missing or nearly used up writes the next one.
//! No other put waits for that: it takes one of the last extents, or else writes an upload record of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use quorate_protocol::types::{Address, WallTime};

use super::extent_id;
use crate::objects::gc_record::GcGracePeriods;
use crate::objects::names::BucketName;
use crate::objects::store::{ObjectStore, StoreError};
use crate::objects::upload::{Upload, shared_upload_address};
use crate::objects::versions::injected_bug::{VersionBug, has_bug};
use crate::registers::RegisterStore;

/// The extents of a bucket's first shared upload. After a crash, object GC reads one chunk for each.
const EXTENTS_MIN: u32 = 8;
/// The extents of a shared upload of a busy bucket. Its record then adds under 1% to the rows of the puts.
const EXTENTS_MAX: u32 = 256;
/// The extents of a shared upload, as a multiple of those that puts have taken from the previous one.
const GROWTH_FACTOR: u32 = 8;
/// The most shared uploads of a process, which take about 2 MiB. Further puts write their own records.
const UPLOADS_MAX: usize = 4096;
/// The number of shared uploads that are deleted concurrently.
const RELEASE_CONCURRENCY: usize = 8;

/// The shared uploads that a process has written, and has not released yet.
#[derive(Debug, Default)]
pub(crate) struct SharedUploads(Mutex<Pool>);

#[derive(Debug, Default)]
struct Pool {
    open: BTreeMap<BucketName, Arc<SharedUpload>>,
    /// The buckets whose next shared upload is being written.
    opening: BTreeSet<BucketName>,
    /// The shared uploads that give out no more extents.
    closed: Vec<Arc<SharedUpload>>,
}

/// A stored shared upload, and the use of its extents.
#[derive(Debug)]
struct SharedUpload {
    address: Address,
    record: Upload,
    /// The times in milliseconds at which puts may take extents. Object GC goes by the wall clock, so this does too.
    open_period: Range<u64>,
    /// The number of extents that puts have taken. It changes only under the lock of the pool.
    taken: AtomicU32,
    /// The number of those extents that were committed or have a GC record.
    finished: AtomicU32,
    /// Whether a put has found the record or the bucket deleted.
    is_closed: AtomicBool,
}

/// The extent of one put. Dropping it without [`Self::finish`] leaves its shared upload to object GC.
#[derive(Debug)]
pub(in crate::objects) struct SharedExtent {
    upload: Arc<SharedUpload>,
    index: u32,
}

/// The right to write the next shared upload of a bucket. It ends when this is dropped.
struct Opening<'a> {
    uploads: &'a SharedUploads,
    bucket: &'a BucketName,
}

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        self.uploads.0.lock().opening.remove(self.bucket);
    }
}

/// Returns the time for which a shared upload stays open: ten minutes by default. Its puts then begin long before
/// object GC finds it idle. Even if a wrong clock makes that early, they begin before the last search.
fn open_ms(grace: &GcGracePeriods) -> u64 {
    grace.idle_writer_ms.min(grace.in_flight_ms) / 6
}

impl SharedUpload {
    fn extents_left(&self, now: WallTime) -> u32 {
        if !self.open_period.contains(&now.as_millis()) || self.is_closed.load(Ordering::Relaxed) {
            return 0;
        }
        self.record.reserved - self.taken.load(Ordering::Relaxed)
    }

    fn take(self: &Arc<Self>) -> SharedExtent {
        SharedExtent { upload: self.clone(), index: self.taken.fetch_add(1, Ordering::Relaxed) }
    }
}

impl SharedExtent {
    pub(in crate::objects) fn id(&self) -> u128 {
        extent_id(self.upload.record.id, self.index)
    }

    /// Returns the record of the shared upload.
    pub(in crate::objects) fn record(&self) -> &Upload {
        &self.upload.record
    }

    pub(in crate::objects) fn record_address(&self) -> &Address {
        &self.upload.address
    }

    /// Makes later puts use another shared upload.
    pub(in crate::objects) fn close_upload(&self) {
        self.upload.is_closed.store(true, Ordering::Relaxed);
    }

    /// Reports that the extent was committed, or has a GC record.
    pub(in crate::objects) fn finish(self) {
        self.upload.finished.fetch_add(1, Ordering::Relaxed);
    }
}

impl Pool {
    /// Removes the shared uploads that no put uses or will use. Returns the addresses of those that U3 releases.
    fn remove_ended(&mut self, now: WallTime) -> Vec<Address> {
        self.closed
            .extend(self.open.extract_if(.., |_, upload| upload.extents_left(now) == 0).map(|(_, upload)| upload));
        if has_bug(VersionBug::ReleaseUnfinishedPuts) {
            return self.closed.drain(..).map(|upload| upload.address.clone()).collect();
        }
        // `get_mut` synchronizes with the drop of each extent, so the counts are final.
        let ended = self.closed.extract_if(.., |upload| Arc::get_mut(upload).is_some());
        let finished =
            ended.filter(|upload| upload.finished.load(Ordering::Relaxed) == upload.taken.load(Ordering::Relaxed));
        finished.map(|upload| upload.address.clone()).collect()
    }
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Returns an unused extent of a shared upload of `bucket`, or `None` if the put must write its own record.
    pub(in crate::objects) async fn take_shared_extent(
        &self,
        bucket: &BucketName,
    ) -> Result<Option<SharedExtent>, StoreError<I>> {
        let uploads = &self.items.session().shared_uploads;
        let taken = {
            let pool = &mut *uploads.0.lock();
            let now = self.items.now();
            let is_full = pool.open.len() + pool.opening.len() + pool.closed.len() >= UPLOADS_MAX;
            let open = pool.open.get(bucket);
            let is_low = open.is_none_or(|open| open.extents_left(now) <= open.record.reserved / 4);
            if !is_low || is_full || !pool.opening.insert(bucket.clone()) {
                return Ok(open.filter(|open| open.extents_left(now) > 0).map(SharedUpload::take));
            }
            open.map_or(0, |open| open.taken.load(Ordering::Relaxed))
        };
        let _opening = Opening { uploads, bucket };
        let record =
            self.new_upload("", self.items.random_id(), (GROWTH_FACTOR * taken).clamp(EXTENTS_MIN, EXTENTS_MAX));
        let address = shared_upload_address(bucket, record.id);
        Box::pin(self.create_register(address.clone(), record.encode())).await?;
        let upload = Arc::new(SharedUpload {
            address,
            open_period: record.created..record.created.saturating_add(open_ms(&self.grace)),
            record,
            taken: AtomicU32::new(0),
            finished: AtomicU32::new(0),
            is_closed: AtomicBool::new(false),
        });
        let mut pool = uploads.0.lock();
        let extent = upload.take();
        let previous = pool.open.insert(bucket.clone(), upload);
        pool.closed.extend(previous);
        Ok(Some(extent))
    }

    /// Deletes the shared uploads of this process that have ended. Object GC finds any for which that fails.
    pub async fn release_shared_uploads(&self) {
        let ended = self.items.session().shared_uploads.0.lock().remove_ended(self.items.now());
        let release = |address| async move { drop(self.delete_register(address).await) };
        stream::iter(ended).for_each_concurrent(RELEASE_CONCURRENCY, release).await;
    }
}
