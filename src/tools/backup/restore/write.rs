//! Writes one entry of a backup to the cluster.

use std::io;

use bytes::Bytes;
use futures_util::stream;
use quorate_client::{ClientError, Context, Put, RegisterOutcome, RestoreRun, Revision, Value};
use quorate_model::objects::{CHUNK_BYTES, ObjectCondition, ObjectError, ObjectSnapshot, object_at};
use quorate_protocol::types::limits::TTL_MAX;
use quorate_protocol::types::{Address, Hlc, WallTime};
use quorate_protocol::wire::FailureCode;
use tokio::sync::mpsc;

use super::{ExistingPolicy, RestorePlan, RestoreTarget};
use crate::error::{BackupError, Result};
use crate::repository::PartitionDirectory;
use crate::segment::{EntryData, IndexEntry, StoredValue};
use crate::verify::invalid_manifest;

/// The result of restoring one entry. `RestoreStats` describes the cases.
enum EntryOutcome {
    Restored,
    Unchanged,
    Skipped,
    /// Skipped because of a write or a delete during the restore.
    Concurrent,
    /// Skipped because the item is a lock.
    Locked,
    Expired,
}

pub(super) struct EntryWriter<'a> {
    pub(super) plan: &'a RestorePlan<'a>,
    pub(super) directory: &'a PartitionDirectory<'a>,
    pub(super) target: &'a RestoreTarget,
    /// The address in the cluster, which may differ from that of `entry`.
    pub(super) address: &'a Address,
    pub(super) entry: &'a IndexEntry,
}

impl EntryWriter<'_> {
    fn is_live(&self, value: &StoredValue) -> bool {
        value.expires_at.is_none_or(|end| end > self.plan.cluster.client.now())
    }

    /// Returns whether a value in the cluster is the saved one, or the result of restoring it.
    fn matches(&self, saved: &StoredValue, value: &Value) -> bool {
        let has_same_times = (saved.write_time, saved.expires_at) == (value.hlc, value.expires_at);
        saved.bytes == value.bytes && (has_same_times || self.plan.run.is_future(saved.write_time))
    }

    pub(super) async fn write(&self, data: EntryData) -> Result<()> {
        self.plan.cluster.throttle(self.entry.inline_bytes()).await;
        let existing_bytes = self.plan.existing_sizes.borrow().upper_bound(self.address);
        let _memory = self.plan.cluster.existing_items.reserve(existing_bytes).await;
        // The rare paths are boxed, so that the future of an ordinary item stays small.
        let outcome = match data {
            EntryData::Siblings(values) => self.write_siblings(values).await?,
            EntryData::Register { revision, value } => {
                Box::pin(self.write_register(Revision::new(revision), value)).await?
            }
            EntryData::Object { properties, inline } => Box::pin(self.write_object(properties.into(), inline)).await?,
        };
        if matches!(outcome, EntryOutcome::Expired) && self.entry.values > 0 {
            Box::pin(self.roll_back_expired()).await?;
        }
        let is_streamed = matches!(outcome, EntryOutcome::Restored);
        self.plan.cluster.progress.advance(if is_streamed {
            self.entry.inline_bytes()
        } else {
            self.entry.counts().bytes
        });
        let stats = &mut *self.plan.stats.borrow_mut();
        stats.concurrent += u64::from(matches!(outcome, EntryOutcome::Concurrent));
        stats.locks += u64::from(matches!(outcome, EntryOutcome::Locked));
        *match outcome {
            EntryOutcome::Restored => &mut stats.restored,
            EntryOutcome::Unchanged => &mut stats.unchanged,
            EntryOutcome::Skipped | EntryOutcome::Concurrent | EntryOutcome::Locked => &mut stats.skipped,
            EntryOutcome::Expired => &mut stats.expired,
        } += self.entry.counts().items;
        Ok(())
    }

    /// Deletes the cluster's item in a rollback, once its values in the backup have expired. `delete_others` would
    /// keep it, because the index has no expiry times.
    async fn roll_back_expired(&self) -> Result<()> {
        let RestorePlan { cluster, options, .. } = self.plan;
        if options.delete_others && options.existing.replaces() && !cluster.read(self.address).await?.is_absent() {
            self.plan.delete(self.address).await?;
        }
        Ok(())
    }

    async fn write_siblings(&self, mut values: Vec<StoredValue>) -> Result<EntryOutcome> {
        let cluster = self.plan.cluster;
        let existing = self.plan.options.existing;
        values.retain(|value| self.is_live(value));
        if values.is_empty() {
            return Ok(EntryOutcome::Expired);
        }
        let mut context = Context::none();
        if self.target.has_records || existing != ExistingPolicy::Refuse {
            let found = Box::pin(cluster.read(self.address)).await?;
            let is_found = |value: &StoredValue| found.values.iter().any(|version| self.matches(value, version));
            let is_subset = found.values.iter().all(|version| values.iter().any(|value| self.matches(value, version)));
            if is_subset && values.iter().all(is_found) {
                return Ok(EntryOutcome::Unchanged);
            } else if found.is_absent() || existing.replaces() {
                context = found.context;
            } else if is_subset {
                // An interrupted restore has written some of the siblings.
                values.retain(|value| !is_found(value));
            } else {
                return Ok(EntryOutcome::Skipped);
            }
        }
        let mut time = Hlc::ZERO;
        for value in &values {
            time = self.write_time(value.write_time, time);
            let unique = cluster.client.next_write_id();
            let id = if existing.replaces() { unique } else { self.plan.run.write_id(unique) };
            let mut is_first = true;
            let attempt = async || {
                // All siblings have the same context, so they do not replace each other.
                let put = self.put(value, time).sibling().context(&context);
                let put = if std::mem::take(&mut is_first) { put.unused_write_id(id) } else { put.write_id(id) };
                match put.send().await {
                    Err(error) if !existing.replaces() && error.code() == Some(FailureCode::Conflict) => Ok(false),
                    result => Ok(result.map(|_| true)?),
                }
            };
            if !cluster.retry(attempt).await? {
                return Ok(EntryOutcome::Concurrent);
            }
        }
        Ok(EntryOutcome::Restored)
    }

    /// Writes a linearizable item. Without a live value, it only raises the revision of an absent item.
    async fn write_register(&self, revision: Revision, value: Option<StoredValue>) -> Result<EntryOutcome> {
        let RestorePlan { cluster, options, run, .. } = self.plan;
        let Some(value) = value.filter(|value| self.is_live(value)) else {
            let raise = async || match cluster
                .client
                .delete(self.address.clone())
                .if_absent()
                .above_revision(revision)
                .send()
                .await
            {
                Ok(_) | Err(ClientError::ConditionFailed(_)) => Ok(EntryOutcome::Expired),
                Err(error) => Err(error.into()),
            };
            return cluster.retry(raise).await;
        };
        let time = self.write_time(value.write_time, Hlc::ZERO);
        let put = || self.put(&value, time).above_revision(revision);
        let attempt = async || match options.existing.replaces() {
            true => Ok(RestoreRun::replace_register(cluster.client, self.address, put).await?),
            false => Ok(run.create_register(cluster.client, self.address, put).await?),
        };
        Ok(match cluster.retry(attempt).await? {
            RegisterOutcome::Written => EntryOutcome::Restored,
            RegisterOutcome::Exists(found) if found.single().is_some_and(|version| self.matches(&value, version)) => {
                EntryOutcome::Unchanged
            }
            RegisterOutcome::Exists(_) => EntryOutcome::Skipped,
            RegisterOutcome::Deleted => EntryOutcome::Concurrent,
            RegisterOutcome::Locked => EntryOutcome::Locked,
        })
    }

    async fn write_object(&self, saved: ObjectSnapshot, inline: Bytes) -> Result<EntryOutcome> {
        let cluster = self.plan.cluster;
        let existing = self.plan.options.existing;
        let (bucket, name) = object_at(self.address).ok_or_else(|| invalid_manifest(self.plan.manifest.id))?;
        let snapshot = ObjectSnapshot { write_time: self.write_time(saved.write_time, Hlc::ZERO), ..saved };
        let objects = cluster.client.objects();
        let deletes = self.plan.run.deletes();
        let store = async |condition: ObjectCondition| {
            let _slot = if self.entry.blobs.is_some() { Some(cluster.reserve_object().await) } else { None };
            let (sender, mut receiver) = mpsc::channel(1);
            let source = stream::poll_fn(move |cx| receiver.poll_recv(cx));
            let store = objects.restore_object((&bucket, &name), None, &condition, &snapshot, source);
            tokio::join!(store, self.send_content(inline.clone(), sender)).0
        };
        let mut is_retry = false;
        let attempt = async || {
            let may_exist = std::mem::replace(&mut is_retry, true) || self.target.existing > 0;
            // `Replace` writes an object even if it looks unchanged, because the cluster may have lost its chunks.
            if may_exist && existing != ExistingPolicy::Replace {
                match objects.open(&bucket, &name).await {
                    Ok(found) if found.snapshot() == snapshot => return Ok(EntryOutcome::Unchanged),
                    Ok(_) if !existing.replaces() => return Ok(EntryOutcome::Skipped),
                    Ok(_) | Err(ObjectError::NoSuchObject(..) | ObjectError::Record(_)) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            let condition =
                if existing.replaces() { ObjectCondition::None } else { ObjectCondition::AbsentSince(deletes) };
            let mut stored = Box::pin(store(condition)).await;
            // If `purge_after` was lowered, the revision of an object that never existed can look like a delete.
            if matches!(stored, Err(ObjectError::ConditionFailed(_)))
                && let Some(revision) = objects.recent_delete(self.address, deletes).await?
                && cluster.client.is_purged(revision).await?
            {
                stored = Box::pin(store(ObjectCondition::Absent)).await;
            }
            match stored {
                Err(ObjectError::ConditionFailed(_)) => Ok(EntryOutcome::Concurrent),
                stored => stored.map(|()| EntryOutcome::Restored).map_err(BackupError::from),
            }
        };
        match Box::pin(cluster.retry(attempt)).await {
            // Deleting the bucket also aborts the uploads into it.
            Err(BackupError::Object(
                ObjectError::NoSuchBucket(_) | ObjectError::NoSuchUpload | ObjectError::UploadAbandoned,
            )) if !existing.replaces() && objects.bucket_generation(&bucket).await?.is_none() => {
                Ok(EntryOutcome::Concurrent)
            }
            outcome => outcome,
        }
    }

    /// Sends the bytes of the object, or the error of a blob. Returns `None` if the receiver has failed.
    async fn send_content(&self, inline: Bytes, sender: mpsc::Sender<io::Result<Bytes>>) -> Option<()> {
        sender.send(Ok(inline)).await.ok()?;
        for file in self.entry.blob_files() {
            let blob = match self.directory.read(file).await {
                Ok(blob) => blob,
                Err(error) => return sender.send(Err(io::Error::other(error))).await.ok(),
            };
            for chunk in blob.chunks(CHUNK_BYTES) {
                self.plan.cluster.throttle(chunk.len() as u64).await;
                sender.send(Ok(blob.slice_ref(chunk))).await.ok()?;
                self.plan.cluster.progress.advance(chunk.len() as u64);
            }
        }
        Some(())
    }

    fn put(&self, value: &StoredValue, time: Hlc) -> Put<'_> {
        let put = self.plan.cluster.client.put(self.address.clone(), value.bytes.clone()).strict().preserve_time(time);
        let Some(end) = value.expires_at else { return put.no_expiry() };
        // Only a wrong clock in the source cluster produces an expiry beyond the limit.
        let limit = self.plan.cluster.client.now().as_millis().saturating_add(TTL_MAX.as_secs() * 1000);
        put.expires_at(end.min(WallTime::from_millis(limit)))
    }

    /// Calls [`RestoreRun::write_time`], and counts the times that it replaces.
    fn write_time(&self, saved: Hlc, previous: Hlc) -> Hlc {
        self.plan.stats.borrow_mut().adjusted_times += u64::from(self.plan.run.is_future(saved));
        self.plan.run.write_time(saved, previous)
    }
}
