//! Estimates whether the restored data fits the storage quotas.
//!
//! A saved quota can be too small for the saved data, because releases count bytes differently. The restore stores it
//! last, so only the applications would notice.

use std::cell::Cell;
use std::collections::BTreeMap;

use quorate_model::objects::{ObjectLabels, ObjectSnapshot, manifest_bytes, object_at};
use quorate_protocol::access::{QuotaSubject, Quotas};
use quorate_protocol::types::TableName;

use super::{Collection, RestorePlan, RestoreTarget};
use crate::error::Result;
use crate::segment::{EntryData, IndexEntry};

/// The approximate size of an item's record without its address and value.
const RECORD_BYTES: u64 = 100;
/// The approximate size of the consensus state that the record of a linearizable item adds.
const REGISTER_BYTES: u64 = 85;
/// An upper bound of what one entry adds to its size in a backup: an object's labels, or the entries of 25 indexes.
const ENTRY_OVERHEAD_MAX: u64 = 128 << 10;
/// The share of a quota from which the plan warns. The margin covers the error of the estimate.
const WARNING_PERCENT: u64 = 90;

/// A storage quota that the restored data would exceed, or nearly so.
#[derive(Debug, Clone)]
pub struct TightQuota {
    /// The table or bucket.
    pub subject: QuotaSubject,
    /// The quota in bytes.
    pub limit: u64,
    /// The estimated usage after the restore, in bytes.
    pub usage: u64,
}

/// Returns the bytes that a value in `table` takes in addition to itself and its key.
pub(super) fn record_bytes(table: &TableName) -> u64 {
    RECORD_BYTES + table.as_bytes().len() as u64 + if table.is_linearizable() { REGISTER_BYTES } else { 0 }
}

const fn is_tight(usage: u64, limit: u64) -> bool {
    usage > limit / 100 * WARNING_PERCENT
}

impl Collection {
    fn quota_subject(&self) -> QuotaSubject {
        match self {
            Self::Table(table) => QuotaSubject::Table(table.as_str().to_owned()),
            Self::Bucket(bucket) => QuotaSubject::Bucket(bucket.to_string()),
            Self::DynamoDb(name) => QuotaSubject::DynamoDb(name.to_string()),
        }
    }
}

impl RestorePlan<'_> {
    /// Finds the tight quotas, among the cluster's and those that the restore adds.
    pub(super) async fn check_quotas(&mut self) -> Result<()> {
        let cluster = self.cluster;
        let read = async || {
            let session = cluster.client.policy_session().await?;
            Ok((session.policy().quotas().clone(), session.quota_usage().await?))
        };
        let (current, statuses) = match cluster.retry(read).await {
            // Only an administrator can read the quotas. The nodes still refuse what does not fit.
            Err(error) if error.is_access_denied() => return Ok(()),
            found => found?,
        };
        let quotas = Quotas::join(current, self.access_additions.quotas().clone());
        let mut candidates = Vec::new();
        let mut estimates = BTreeMap::new();
        for (collection, RestoreTarget { counts, .. }) in &self.targets {
            let subject = collection.quota_subject();
            let Some(limit) = quotas.limit(&subject) else { continue };
            let measured = statuses.iter().find(|status| status.subject == subject).and_then(|status| status.usage);
            let existing = measured.unwrap_or_default();
            let upper_bound = counts.bytes.saturating_add(counts.values.saturating_mul(ENTRY_OVERHEAD_MAX));
            if let Collection::Table(table) = collection {
                let usage = counts.bytes.saturating_add(counts.values.saturating_mul(record_bytes(table)));
                candidates.push((collection, limit, existing, usage));
            } else if is_tight(upper_bound.saturating_add(existing), limit) {
                estimates.insert(collection.clone(), Cell::new(0));
                candidates.push((collection, limit, existing, 0));
            }
        }
        if !estimates.is_empty() {
            self.estimate_usage(&estimates).await?;
        }
        let tight = candidates.into_iter().filter_map(|(collection, limit, existing, usage)| {
            let restored = estimates.get(collection).map_or(usage, Cell::get);
            // The items that the cluster has may all differ from the saved ones, unless those are deleted.
            let usage = if self.options.delete_others { restored } else { restored.saturating_add(existing) };
            is_tight(usage, limit).then(|| TightQuota { subject: collection.quota_subject(), limit, usage })
        });
        self.tight_quotas = tight.collect();
        Ok(())
    }

    /// Adds up the usage of these buckets and DynamoDB tables. It depends on labels and attributes, so this reads the
    /// data files.
    async fn estimate_usage(&self, estimates: &BTreeMap<Collection, Cell<u64>>) -> Result<()> {
        let sum_of = |entry: &IndexEntry| match self.dynamodb.get(entry.address.table()) {
            Some(restore) => estimates.get(&restore.collection()),
            None => estimates.get(&Collection::of(&self.destination(entry)?.0)),
        };
        self.for_each_segment(async |directory, segment| {
            let _memory = self.cluster.copied_items.reserve(segment.bytes).await;
            let index = segment.read_index(directory).await?;
            if index.clone().flatten().all(|(_, entry)| sum_of(&entry).is_none()) {
                return Ok(());
            }
            for (entry, data) in index.zip(segment.read_data(directory).await?) {
                let (_, entry) = entry?;
                let (_, data) = data?;
                if let Some(sum) = sum_of(&entry) {
                    sum.set(sum.get().saturating_add(self.usage_of(&entry, data)));
                }
            }
            Ok(())
        })
        .await
    }

    fn usage_of(&self, entry: &IndexEntry, data: EntryData) -> u64 {
        if let Some(restore) = self.dynamodb.get(entry.address.table()) {
            return restore.usage_of(entry, data);
        }
        let labels = match data {
            EntryData::Object { properties, .. } => ObjectSnapshot::from(properties).labels,
            EntryData::Marker { .. } => ObjectLabels::default(),
            _ => return 0,
        };
        object_at(&entry.address).map_or(0, |(_, name)| manifest_bytes(name.as_str(), &labels).max(entry.size))
    }
}
