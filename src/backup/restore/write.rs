//! Writes one entry of a backup to the cluster.

use std::io;

use bytes::Bytes;
use futures_util::stream;
use quorate_client::{ClientError, Context, Put, Revision, Value, wall_clock_now};
use quorate_model::objects::{CHUNK_BYTES, ObjectCondition, ObjectError, ObjectSnapshot, object_at};
use quorate_protocol::types::limits::{HLC_AHEAD_MAX, TTL_MAX};
use quorate_protocol::types::{Address, Hlc, WallTime};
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

impl StoredValue {
    fn is_live(&self) -> bool {
        self.expires_at.is_none_or(|end| end > wall_clock_now())
    }

    /// Returns whether a value in the cluster is this one, or the result of restoring it.
    fn matches(&self, value: &Value) -> bool {
        let has_same_times = (self.write_time, self.expires_at) == (value.hlc, value.expires_at);
        self.bytes == value.bytes && (has_same_times || is_future(self.write_time))
    }
}

/// Returns whether nodes may refuse a write time. Half of their tolerance is left for the skew of the local clock.
fn is_future(time: Hlc) -> bool {
    time.ahead_of(wall_clock_now()) > HLC_AHEAD_MAX / 2
}

impl EntryWriter<'_> {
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
        *match outcome {
            EntryOutcome::Restored => &mut stats.restored,
            EntryOutcome::Unchanged => &mut stats.unchanged,
            EntryOutcome::Skipped => &mut stats.skipped,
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
        let (cluster, existing) = (self.plan.cluster, self.plan.options.existing);
        values.retain(StoredValue::is_live);
        if values.is_empty() {
            return Ok(EntryOutcome::Expired);
        }
        let mut context = Context::none();
        if self.target.has_records || existing != ExistingPolicy::Refuse {
            let found = Box::pin(cluster.read(self.address)).await?;
            let is_found = |value: &StoredValue| found.values.iter().any(|it| value.matches(it));
            let is_subset = found.values.iter().all(|it| values.iter().any(|value| value.matches(it)));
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
            let (id, mut is_first) = (cluster.client.next_write_id(), true);
            let attempt = async || {
                // All siblings have the same context, so they do not replace each other.
                let put = self.put(value, time).sibling().context(&context);
                Ok(if std::mem::take(&mut is_first) { put.unused_write_id(id) } else { put.write_id(id) }
                    .send()
                    .await?)
            };
            cluster.retry(attempt).await?;
        }
        Ok(EntryOutcome::Restored)
    }

    /// Writes a linearizable item. Without a live value, it only raises the revision of an absent item.
    async fn write_register(&self, revision: Revision, value: Option<StoredValue>) -> Result<EntryOutcome> {
        let value = value.filter(StoredValue::is_live).map(|it| (self.write_time(it.write_time, Hlc::ZERO), it));
        let attempt = async || {
            let write = match &value {
                Some((time, value)) if self.plan.options.existing.replaces() => self.put(value, *time),
                Some((time, value)) => self.put(value, *time).if_absent(),
                None => self.plan.cluster.client.delete(self.address.clone()).if_absent(),
            };
            match (write.above_revision(revision).send().await, &value) {
                (Ok(_) | Err(ClientError::ConditionFailed(_)), None) => Ok(EntryOutcome::Expired),
                (Ok(_), Some(_)) => Ok(EntryOutcome::Restored),
                (Err(ClientError::ConditionFailed(failure)), Some((_, value))) => {
                    let is_same = failure.current.single().is_some_and(|current| value.matches(current));
                    Ok(if is_same { EntryOutcome::Unchanged } else { EntryOutcome::Skipped })
                }
                (Err(error), _) => Err(error.into()),
            }
        };
        self.plan.cluster.retry(attempt).await
    }

    async fn write_object(&self, saved: ObjectSnapshot, inline: Bytes) -> Result<EntryOutcome> {
        let (cluster, existing) = (self.plan.cluster, self.plan.options.existing);
        let (bucket, name) = object_at(self.address).ok_or_else(|| invalid_manifest(self.plan.manifest.id))?;
        let snapshot = ObjectSnapshot { write_time: self.write_time(saved.write_time, Hlc::ZERO), ..saved };
        let condition = if existing.replaces() { ObjectCondition::None } else { ObjectCondition::Absent };
        let objects = cluster.client.objects();
        let mut may_exist = self.target.existing > 0;
        let attempt = async || {
            // `Replace` writes an object even if it looks unchanged, because the cluster may have lost its chunks.
            if std::mem::replace(&mut may_exist, true) && existing != ExistingPolicy::Replace {
                match objects.open(&bucket, &name).await {
                    Ok(found) if found.snapshot() == snapshot => return Ok(EntryOutcome::Unchanged),
                    Ok(_) if !existing.replaces() => return Ok(EntryOutcome::Skipped),
                    Ok(_) | Err(ObjectError::NoSuchObject(..) | ObjectError::Record(_)) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            let _slot = if self.entry.blobs.is_some() { Some(cluster.reserve_object().await) } else { None };
            let (sender, mut receiver) = mpsc::channel(1);
            let source = stream::poll_fn(move |cx| receiver.poll_recv(cx));
            let store = objects.restore_object((&bucket, &name), &condition, &snapshot, source);
            match tokio::join!(store, self.send_content(inline.clone(), sender)).0 {
                Err(ObjectError::ConditionFailed(_)) => Ok(EntryOutcome::Skipped),
                stored => stored.map(|()| EntryOutcome::Restored).map_err(BackupError::from),
            }
        };
        cluster.retry(attempt).await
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
        put.expires_at(end.min(WallTime::from_millis(wall_clock_now().as_millis() + TTL_MAX.as_secs() * 1000)))
    }

    /// Returns the write time with which a value is restored. One from a wrong clock is replaced by the current time,
    /// but stays above `previous`, the time of the next older sibling.
    fn write_time(&self, saved: Hlc, previous: Hlc) -> Hlc {
        if !is_future(saved) {
            return saved;
        }
        self.plan.stats.borrow_mut().adjusted_times += 1;
        previous.tick(wall_clock_now())
    }
}
