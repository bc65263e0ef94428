//! Writes one entry of a backup to the cluster.

use quorate_client::{ClientError, Context, Put, RegisterOutcome, RestoreRun, Revision, Value};
use quorate_protocol::types::limits::TTL_MAX;
use quorate_protocol::types::{Address, Hlc, WallTime};
use quorate_protocol::wire::FailureCode;

use super::{ExistingPolicy, RestorePlan, RestoreTarget};
use crate::error::Result;
use crate::repository::PartitionDirectory;
use crate::segment::{EntryData, IndexEntry, StoredValue};

/// The result of restoring one entry. `RestoreStats` describes the cases.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EntryOutcome {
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
            data @ (EntryData::Object { .. } | EntryData::Marker { .. } | EntryData::Empty) => {
                Box::pin(self.write_object(data)).await?
            }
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
            let found = Box::pin(cluster.read(self.address)).await?.without_deleted_attributes();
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

    fn put(&self, value: &StoredValue, time: Hlc) -> Put<'_> {
        let put = self.plan.cluster.client.put(self.address.clone(), value.bytes.clone()).strict().preserve_time(time);
        let Some(end) = value.expires_at else { return put.no_expiry() };
        // Only a wrong clock in the source cluster produces an expiry beyond the limit.
        let limit = self.plan.cluster.client.now().as_millis().saturating_add(TTL_MAX.as_secs() * 1000);
        put.expires_at(end.min(WallTime::from_millis(limit)))
    }

    /// Calls [`RestoreRun::write_time`], and counts the times that it replaces.
    pub(super) fn write_time(&self, saved: Hlc, previous: Hlc) -> Hlc {
        self.plan.stats.borrow_mut().adjusted_times += u64::from(self.plan.run.is_future(saved));
        self.plan.run.write_time(saved, previous)
    }
}
