//! The list of tables with their sizes, for `/v1/tables`, the console and `quorate table list`.
//!
//! Each partition keeps the usage of about a thousand tables in memory. If it has more, its digest index is scanned for
//! the others, so a tenant who writes to thousands of names hides no table. The scan seeks past the tables that are
//! already counted, and past the rest of a large one. Its cost thus follows the number of tables, not of items.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_dynamodb::sweeper::read_status;
use quorate_dynamodb::tables::{TableDefinition, list_definitions};
use quorate_frontend::{Backend, ClientIdentity, NodeItemStore, ShardClient};
use quorate_model::objects::ObjectStore;
use quorate_pki::Role;
use quorate_protocol::access::Resource;
use quorate_protocol::merkle::{PartitionUsage, Usage};
use quorate_protocol::replica::ItemKey;
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{Address, PartitionId, TableName, counted_name, plural};
use quorate_protocol::wire::{
    Failure, LISTED_BUCKETS_MAX, ListedTable, NodeDetails, RANGE_ITEMS_MAX, ScanRequest, TableListing, UsageRequest,
};
use quorate_report::tables::bucket_usage;
use tokio::time::{Instant, sleep_until, timeout_at};

/// The number of partitions whose usage is requested concurrently.
const USAGE_CONCURRENCY: usize = 256;
/// The number of concurrent scans, and of concurrent reads of the sizes of DynamoDB tables.
const READ_CONCURRENCY: usize = 16;
/// The number of items of one table in one partition from which the scan seeks to the next table.
const COUNTED_ITEMS_MAX: u64 = 10_000;
/// The delay after a failed page of a scan.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The number of tables in a list. That keeps a reply below 4 MiB; the largest tables are kept.
const LISTED_MAX: usize = 40_000;

/// A request for the tables that one principal may read.
pub struct TableLister<'a> {
    /// The node.
    pub backend: &'a dyn Backend,
    /// The client of the node's shards.
    pub shards: &'a Arc<ShardClient>,
    /// The principal, against whose quota the requests count.
    pub principal: &'a Role,
    /// The time limit of each request.
    pub timeout: Duration,
    /// The time after which the list is returned with whatever it has.
    pub deadline: Instant,
}

impl TableLister<'_> {
    /// Returns the native and the internal tables. Fails only if the node has no cluster.
    pub async fn native(&self) -> Result<TableListing, Failure> {
        let view = self.backend.view().ok_or_else(Failure::uninitialized)?;
        let client = &ClientIdentity::Principal(self.principal.clone());
        let partitions: Vec<_> = view.layout.partitions().collect();
        let mut listing =
            TableListing { missing_partitions: view.layout.parameters().partitions, ..Default::default() };
        let mut tables = BTreeMap::<TableName, Usage>::new();
        let mut overflowed = Vec::new();
        let fetch = |partition| async move {
            (partition, self.shards.usage(client, &UsageRequest { partition }, self.timeout).await)
        };
        let replies = stream::iter(partitions).map(fetch).buffer_unordered(USAGE_CONCURRENCY);
        let mut replies = pin!(replies.take_until(sleep_until(self.deadline)));
        while let Some((partition, reply)) = replies.next().await {
            let Ok(usage) = reply else { continue };
            listing.missing_partitions -= 1;
            usage.tables().iter().for_each(|(name, usage)| *tables.entry(name.clone()).or_default() += *usage);
            if usage.other().live_items > 0 {
                overflowed.push((partition, usage));
            }
        }
        let scans = stream::iter(overflowed).map(|(partition, usage)| self.scan(client, partition, usage));
        let mut scans = pin!(scans.buffer_unordered(READ_CONCURRENCY));
        while let Some((found, rest)) = scans.next().await {
            for (name, usage) in found {
                *tables.entry(name).or_default() += usage;
            }
            listing.other += rest;
        }
        tables.retain(|name, _| self.backend.may_read(self.principal, Resource::table(name)));
        let mut tables: Vec<_> = tables.into_iter().collect();
        if tables.len() > LISTED_MAX {
            tables.sort_by_key(|(_, usage)| std::cmp::Reverse(usage.live_items));
            listing.other += tables.drain(LISTED_MAX..).map(|(_, usage)| usage).sum();
            tables.sort_by(|a, b| a.0.cmp(&b.0));
        }
        let listed = |(name, usage): (TableName, _)| ListedTable { name: name.as_str().to_owned(), usage: Some(usage) };
        listing.tables = tables.into_iter().map(listed).collect();
        if listing.missing_partitions > 0 {
            let missing = plural(listing.missing_partitions, "partition");
            listing.warnings.push(format!("the list lacks the items of {missing} that no owner reported"));
        }
        if listing.other.live_items > 0 {
            listing.warnings.push("there are too many tables to count all items, so figures may be too low".to_owned());
        }
        if !self.backend.may_read(self.principal, Resource::Everything) {
            listing.other = Usage::default();
        }
        Ok(listing)
    }

    /// Returns the usage of the tables that `tracked` lacks, and the usage that is still not attributed to any.
    async fn scan(
        &self,
        client: &ClientIdentity,
        partition: PartitionId,
        tracked: PartitionUsage,
    ) -> (BTreeMap<TableName, Usage>, Usage) {
        let mut found = BTreeMap::<TableName, Usage>::new();
        let mut request = ScanRequest {
            partition,
            limit: RANGE_ITEMS_MAX,
            table: Bytes::new(),
            after: Bytes::new(),
            use_quorum: true,
        };
        let mut has_skipped = false;
        while let Ok(page) = timeout_at(self.deadline, self.shards.scan(client, &request, self.timeout)).await {
            let Ok(page) = page else {
                if timeout_at(self.deadline, tokio::time::sleep(RETRY_DELAY)).await.is_err() {
                    break;
                }
                continue;
            };
            for item in &page.items {
                let name = counted_name(ItemKey::table_of(&item.key));
                if !tracked.tables().contains_key(name)
                    && let Ok(name) = TableName::new(Bytes::copy_from_slice(name))
                {
                    let bytes = u64::from(item.bytes) + item.key.len() as u64;
                    *found.entry(name).or_default() += Usage { items: 1, live_items: item.live.into(), bytes };
                }
            }
            if !page.more && !has_skipped {
                return (found, Usage::default());
            }
            let Some(last) = page.items.last().filter(|_| page.more) else { break };
            let table = ItemKey::table_of(&last.key);
            let is_large = found.get(counted_name(table)).is_some_and(|usage| usage.items >= COUNTED_ITEMS_MAX);
            let may_seek = is_large || tracked.tables().contains_key(counted_name(table));
            has_skipped |= is_large;
            request.after = may_seek.then(|| end_of_table(table)).flatten().unwrap_or_else(|| last.key.clone());
        }
        let attributed: Usage = found.values().copied().sum();
        let live_items = tracked.other().live_items.saturating_sub(attributed.live_items);
        (found, Usage { items: live_items, live_items, bytes: tracked.other().bytes.saturating_sub(attributed.bytes) })
    }

    /// Like [`Self::native`], but adds the tables of the DynamoDB API, and the buckets with the sizes that the members
    /// report in their `details`.
    pub async fn all(&self, details: &[NodeDetails]) -> Result<TableListing, Failure> {
        let (listing, dynamodb, buckets) = tokio::join!(
            self.native(),
            timeout_at(self.deadline, self.dynamodb()),
            timeout_at(self.deadline, self.buckets(details))
        );
        let mut listing = listing?;
        match dynamodb.unwrap_or_else(|_| Err("timed out".to_owned())) {
            Ok(tables) => listing.dynamodb = tables,
            Err(error) => listing.warnings.push(format!("the list lacks the DynamoDB tables: {error}")),
        }
        match buckets.unwrap_or_else(|_| Err("timed out".to_owned())) {
            Ok(buckets) => listing.buckets = buckets,
            Err(error) => listing.warnings.push(format!("the list lacks the buckets: {error}")),
        }
        if listing.buckets.len() > LISTED_BUCKETS_MAX {
            listing.buckets.truncate(LISTED_BUCKETS_MAX);
            listing.warnings.push(format!("the list has only the first {LISTED_BUCKETS_MAX} buckets"));
        }
        Ok(listing)
    }

    fn store(&self) -> NodeItemStore {
        NodeItemStore::new(self.shards.clone(), ClientIdentity::Principal(self.principal.clone()), self.timeout)
    }

    async fn buckets(&self, details: &[NodeDetails]) -> Result<Vec<ListedTable>, String> {
        let buckets = ObjectStore::new(self.store()).buckets().await.map_err(|error| error.to_string())?;
        let names = buckets.iter().map(|bucket| bucket.name.as_str());
        let readable = names.filter(|name| self.backend.may_read(self.principal, Resource::Bucket(name)));
        Ok(readable.map(|name| ListedTable { name: name.to_owned(), usage: bucket_usage(details, name) }).collect())
    }

    async fn dynamodb(&self) -> Result<Vec<ListedTable>, String> {
        let store = &self.store();
        let mut tables = list_definitions(store).await.map_err(|error| error.message)?;
        tables.retain(|table| self.backend.may_read(self.principal, Resource::DynamoDb(table.name.as_str())));
        let describe = |table: TableDefinition| async move {
            let status = read_status(store, &table).await.ok().filter(|status| status.is_counted(&table.id));
            let counts = status.map(|status| status.counts(&table.id));
            let usage =
                counts.map(|counts| Usage { items: counts.items, live_items: counts.items, bytes: counts.bytes });
            ListedTable { name: table.name.as_str().to_owned(), usage }
        };
        Ok(stream::iter(tables).map(describe).buffered(READ_CONCURRENCY).collect().await)
    }
}

/// Returns the cursor of a scan that is past all items of `table`.
fn end_of_table(table: &[u8]) -> Option<Bytes> {
    let address = Address::new(Bytes::copy_from_slice(table), Bytes::from_static(&[u8::MAX]), Bytes::new()).ok()?;
    Some(ItemKey::new(&address, KeyHash::from_bits(u64::MAX)).as_bytes().clone())
}
