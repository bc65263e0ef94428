//! Object GC of a shared upload that its node has not released.
//!
//! The collector reads the first chunk of each extent, and abandons the unreferenced extents like uploads. It searches
//! again after `in_flight_ms`, for the chunks that arrive late.

use futures_util::{StreamExt as _, stream};
use quorate_protocol::types::Address;
use quorate_protocol::wire::GetReply;

use super::{extent_id, trailer};
use crate::objects::extent::chunk_address;
use crate::objects::gc::{GcAction, RECORD_CONCURRENCY};
use crate::objects::gc_record::{GcRecord, VersionSearch};
use crate::objects::names::{BucketName, ObjectName, ObjectPath};
use crate::objects::read::manifest_address;
use crate::objects::store::{ObjectStore, StoreError};
use crate::objects::upload::{Upload, shared_upload_address};
use crate::objects::versions::head::Head;
use crate::objects::versions::injected_bug::{VersionBug, has_bug};
use crate::registers::RegisterStore;

impl<I: RegisterStore> ObjectStore<I> {
    /// Abandons a shared upload, whose record was read as `found` (U4).
    pub(in crate::objects) async fn abandon_shared(
        &self,
        bucket: &BucketName,
        upload: &Upload,
        address: Address,
        found: &GetReply,
    ) -> Result<(), StoreError<I>> {
        if has_bug(VersionBug::SharedUploadWithoutGcRecord) {
            self.delete_register(address).await?;
            return self.abandon_extents(bucket, upload.id, upload.reserved).await.map(drop);
        }
        if has_bug(VersionBug::SharedUploadDeletedLast) {
            let has_garbage = self.abandon_extents(bucket, upload.id, upload.reserved).await?;
            if has_garbage {
                return Ok(());
            }
        }
        self.abandon(bucket, upload, address, found).await
    }

    /// Handles the GC record of a shared upload.
    pub(in crate::objects) async fn decide_shared(
        &self,
        bucket: &BucketName,
        gc_record: &GcRecord,
    ) -> Result<GcAction, StoreError<I>> {
        let address = shared_upload_address(bucket, gc_record.upload);
        let found = self.read(address.clone()).await?;
        if let Some(upload) = Upload::of(&found)? {
            // A new GC record takes the place of this one.
            self.abandon_shared(bucket, &upload, address, &found).await?;
            return Ok(GcAction::Keep);
        }
        let last_due = gc_record.last_due(&self.grace);
        let is_last = last_due <= self.items.expiry_time();
        self.abandon_extents(bucket, gc_record.upload, gc_record.chunks).await?;
        Ok(if is_last { GcAction::Keep } else { GcAction::Wait(last_due) })
    }

    /// Abandons the unreferenced extents of a shared upload, and returns whether there were any. The failure of one
    /// extent is returned after the others have been handled.
    async fn abandon_extents(&self, bucket: &BucketName, upload: u128, extents: u32) -> Result<bool, StoreError<I>> {
        let checks = stream::iter(0..extents).map(|index| self.abandon_extent(bucket, extent_id(upload, index)));
        let mut checks = checks.buffered(RECORD_CONCURRENCY);
        let mut result = Ok(false);
        while let Some(checked) = checks.next().await {
            result = result.and_then(|has_garbage| Ok(has_garbage | checked?));
        }
        result
    }

    /// Abandons an extent if it has a first chunk and no reference (U5). Returns whether it has done so.
    async fn abandon_extent(&self, bucket: &BucketName, extent: u128) -> Result<bool, StoreError<I>> {
        let upload = match self.read(chunk_address(extent, 0)).await?.versions.first() {
            Some(chunk) => trailer::split(&chunk.value, extent)?.1,
            None => return Ok(false),
        };
        let name = ObjectName::new(&upload.name)?;
        let path = ObjectPath::new(bucket, &name);
        let head = Head::of(&self.read(manifest_address(path)).await?)?;
        // The write that later replaces this version has a GC record of its own.
        if self.find_reference(path, head, extent, VersionSearch::Since(upload.version_floor)).await?.is_some() {
            return Ok(false);
        }
        if has_bug(VersionBug::SharedExtentWithoutFence) {
            return self.delete_extent(extent, upload.reserved).await.map(|_| true);
        }
        self.schedule_abandoned(bucket, &upload).await.map(|()| true)
    }
}
