//! Estimates whether the restored data fits the storage quotas.
//!
//! A saved quota can be too small for the saved data, because releases count bytes differently. The restore stores it
//! last, so only the applications would notice.

use std::cell::Cell;
use std::collections::BTreeMap;

use quorate_model::objects::{BUCKET_BYTES_MIN, ObjectLabels, ObjectSnapshot, manifest_bytes, object_at};
use quorate_protocol::access::{QuotaSubject, Quotas};
use quorate_protocol::types::TableName;

use super::{Collection, RestorePlan, RestoreTarget};
use crate::error::Result;
use crate::manifest::ItemCounts;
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
    /// The table, the bucket or the pattern of buckets.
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

/// Returns the size of saved items if each of their values takes `overhead` more bytes.
const fn with_overhead(counts: ItemCounts, overhead: u64) -> u64 {
    counts.bytes.saturating_add(counts.values.saturating_mul(overhead))
}

const fn is_tight(usage: u64, limit: u64) -> bool {
    usage > limit / 100 * WARNING_PERCENT
}

impl Collection {
    /// Returns the subject and the limit of the one quota toward which the collection counts.
    fn quota(&self, quotas: &Quotas) -> Option<(QuotaSubject, u64)> {
        let find = |subject: QuotaSubject| quotas.limit(&subject).map(|limit| (subject, limit));
        match self {
            Self::Table(table) => find(QuotaSubject::Table(table.as_str().to_owned())),
            Self::Bucket(bucket) => find(QuotaSubject::Bucket(bucket.to_string())).or_else(|| {
                let name = bucket.as_str();
                let mut prefixes = (0..=name.len()).rev().filter_map(|length| name.get(..length));
                prefixes.find_map(|prefix| find(QuotaSubject::BucketPattern(prefix.to_owned())))
            }),
            Self::DynamoDb(name) => find(QuotaSubject::DynamoDb(name.to_string())),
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
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (collection, RestoreTarget { counts, .. }) in &self.targets {
            if let Some(quota) = collection.quota(&quotas) {
                groups.entry(quota).or_default().push((collection, *counts));
            }
        }
        let mut candidates = Vec::new();
        let mut estimates = BTreeMap::new();
        for ((subject, limit), members) in groups {
            let measured = statuses.iter().find(|status| status.subject == subject).and_then(|status| status.usage);
            let existing = measured.unwrap_or_default();
            let is_pattern = matches!(subject, QuotaSubject::BucketPattern(_));
            let floor = if is_pattern { BUCKET_BYTES_MIN } else { 0 };
            let upper_bounds = members.iter().map(|(_, counts)| with_overhead(*counts, ENTRY_OVERHEAD_MAX).max(floor));
            if is_tight(upper_bounds.fold(existing, u64::saturating_add), limit) {
                let unknown = members.iter().filter(|(collection, _)| !matches!(collection, Collection::Table(_)));
                estimates.extend(unknown.map(|&(collection, _)| (collection.clone(), Cell::new(0))));
                // The items that the cluster has may all differ from the saved ones, unless those are deleted. A
                // pattern can also match buckets that are not restored.
                let usage = if self.options.delete_others && !is_pattern { 0 } else { existing };
                candidates.push((TightQuota { subject, limit, usage }, floor, members));
            }
        }
        if !estimates.is_empty() {
            self.estimate_usage(&estimates).await?;
        }
        let tight = candidates.into_iter().filter_map(|(quota, floor, members)| {
            let restored = members.into_iter().map(|(collection, counts)| match collection {
                Collection::Table(table) => with_overhead(counts, record_bytes(table)),
                _ => estimates.get(collection).map_or(0, Cell::get).max(floor),
            });
            let usage = restored.fold(quota.usage, u64::saturating_add);
            is_tight(usage, quota.limit).then_some(TightQuota { usage, ..quota })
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

#[cfg(test)]
mod tests {
    use quorate_model::objects::BucketName;
    use quorate_protocol::types::WallTime;

    use super::*;

    #[test]
    fn restored_bucket_has_its_own_quota_or_that_of_the_longest_pattern() {
        let set = |subject: &str| Quotas::default().change(&subject.parse().unwrap(), Some(1), WallTime::default());
        let subjects = ["bucket:*", "bucket:data*", "bucket:data-1"];
        let quotas = subjects.map(set).into_iter().fold(Quotas::default(), Quotas::join);
        let subject = |name: &str| Collection::Bucket(BucketName::new(name).unwrap()).quota(&quotas).unwrap().0;
        assert_eq!(["logs", "data", "data-1"].map(|name| subject(name).to_string()), subjects);
    }
}
