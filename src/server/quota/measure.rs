//! Measurement of the tables and buckets that have a storage quota.
//!
//! The first reachable member adds up the usage of all partitions, which their Merkle trees keep in memory. If a
//! partition has more tables than it tracks by name, that member scans it for the others. It also scans for
//! DynamoDB tables with their indexes, which share one name there. The first reachable owner of a bucket's
//! manifests lists the bucket. If two nodes both measure, the later result wins.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join;
use futures_util::{StreamExt as _, stream};
use quorate_dynamodb::tables::{TableName, read_definition};
use quorate_frontend::{ClientIdentity, NodeItemStore, RetryPolicy, ShardClient, StorageMeter, spawn};
use quorate_model::objects::{BucketName, ListOptions, ObjectError, ObjectStore, first_manifest_address, quota_bytes};
use quorate_pki::Role;
use quorate_protocol::merkle::Usage;
use quorate_protocol::ring::{KeyHash, partition_of};
use quorate_protocol::types::{DYNAMODB_TOTAL_TABLE, NodeId, PartitionId, TableOwner};
use quorate_protocol::wire::{Failure, RANGE_ITEMS_MAX, ScanRequest, UsageRequest};
use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::{RECORD_BYTES_MIN, ROUND_INTERVAL};
use crate::state::NodeShared;

/// The number of partitions whose usage is requested concurrently.
const USAGE_CONCURRENCY: usize = 64;
/// The time limit of each request.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a page of a listing, as a multiple of its duration. Listings thus take about 10% of the time.
const PAUSE_FACTOR: u32 = 9;

/// Measures the tables and buckets for which this node is responsible, until it stops.
pub(crate) async fn run_measurements(shared: Arc<NodeShared>) {
    join(run_tables(&shared), run_buckets(&shared)).await;
}

/// Returns whether this node is the first reachable one of `candidates`.
pub(crate) fn is_responsible(shared: &NodeShared, mut candidates: impl Iterator<Item = NodeId>) -> bool {
    let links = shared.links();
    let is_reachable =
        |node: &NodeId| *node == shared.node || links.get(node).is_some_and(quorate_transport::Link::is_up);
    candidates.find(is_reachable) == Some(shared.node)
}

/// Returns the bytes that count toward a quota. Deleting items must free space before their tombstones are purged.
const fn counted_bytes(usage: Usage) -> u64 {
    let tombstones = usage.items.saturating_sub(usage.live_items);
    if usage.live_items == 0 { 0 } else { usage.bytes.saturating_sub(tombstones.saturating_mul(RECORD_BYTES_MIN)) }
}

async fn run_tables(shared: &Arc<NodeShared>) {
    let shards = ShardClient::new(shared.clone(), RetryPolicy::FailFast, TableOwner::Node);
    let client = ClientIdentity::Principal(Role::Node(shared.node));
    let scanner = Arc::new(TableScanner { shards: shards.clone(), client: client.clone(), turn: Mutex::new(()) });
    let mut scans = BTreeMap::<String, JoinHandle<()>>::new();
    loop {
        sleep(ROUND_INTERVAL).await;
        let meters = shared.quotas.meters();
        let Some(view) = shared.view().filter(|_| !meters.tables.is_empty() || !meters.dynamodb.is_empty()) else {
            continue;
        };
        if !is_responsible(shared, view.roster.members().iter().map(|member| member.id)) {
            continue;
        }
        let started = Instant::now();
        let requests: Vec<_> = view.layout.partitions().map(|partition| UsageRequest { partition }).collect();
        let fetch = async |request: &UsageRequest| (request.partition, shards.usage(&client, request, TIMEOUT).await);
        let replies: Vec<_> = requests.iter().map(fetch).collect();
        let mut replies = stream::iter(replies).buffer_unordered(USAGE_CONCURRENCY);
        let mut sums: BTreeMap<_, _> = meters.tables.keys().map(|name| (name, TableSum::default())).collect();
        let mut dynamodb = TableSum::default();
        while let Some((partition, reply)) = replies.next().await {
            match reply.as_ref().map(|usage| (usage.tables().get(DYNAMODB_TOTAL_TABLE.as_bytes()), usage.other())) {
                Ok((total, other)) => {
                    dynamodb.untracked.extend((total.unwrap_or(&other).live_items > 0).then_some(partition));
                }
                Err(_) => dynamodb.add(None),
            }
            for (name, sum) in &mut sums {
                match reply.as_ref().map(|usage| (usage.tables().get(name.as_bytes()), usage.other())) {
                    Ok((Some(usage), _)) if needs_scan(*usage, &meters.tables[*name], requests.len()) => {
                        sum.untracked.push(partition);
                    }
                    Ok((Some(usage), _)) => sum.add(Some(counted_bytes(*usage))),
                    Ok((None, other)) => sum.untracked.extend((other.live_items > 0).then_some(partition)),
                    Err(_) => sum.add(None),
                }
            }
        }
        scans.retain(|_, task| !task.is_finished());
        for ((name, sum), meter) in sums.into_iter().zip(meters.tables.values()) {
            if sum.untracked.is_empty() {
                sum.record(meter, started);
            } else if !scans.contains_key(name) {
                let scanner = scanner.clone();
                let table = name.clone();
                let meter = meter.clone();
                let task = tokio::spawn(async move { scanner.complete(sum, &[&table]).await.record(&meter, started) });
                scans.insert(name.clone(), task);
            }
        }
        for (name, meter) in &meters.dynamodb {
            let Ok(table) = name.parse::<TableName>() else { continue };
            // No native table has a colon in its name.
            scans.entry(format!("dynamodb:{name}")).or_insert_with(|| {
                let store = shared.item_store();
                let scanner = scanner.clone();
                let sum = dynamodb.clone();
                let meter = meter.clone();
                spawn(async move {
                    // The name is looked up each time, because it gets a new ID when its table is created again.
                    match paced(&scanner.turn, read_definition(&store, &table)).await {
                        Ok(Some(definition)) => {
                            let tables: Vec<_> = definition.quota_ids().map(|id| id.storage().as_str()).collect();
                            scanner.complete(sum, &tables).await.record(&meter, started);
                        }
                        Ok(None) => meter.record(0, started),
                        Err(error) => tracing::debug!(%table, %error, "failed to measure a DynamoDB table; will retry"),
                    }
                })
            });
        }
    }
}

/// Returns whether tombstones, which [`counted_bytes`] subtracts only in part, may take up much of the quota of a table
/// that has `usage` in one of `partitions`. A scan counts none of them.
fn needs_scan(usage: Usage, meter: &StorageMeter, partitions: usize) -> bool {
    usage.items / 2 > usage.live_items
        && counted_bytes(usage).saturating_mul(partitions as u64) > meter.status(Instant::now()).limit / 2
}

/// The usage of one table, added up over the partitions.
#[derive(Clone, Default)]
struct TableSum {
    bytes: u64,
    /// Whether a partition has failed to report.
    is_incomplete: bool,
    /// The partitions that may have items of the table without tracking it by name.
    untracked: Vec<PartitionId>,
}

impl TableSum {
    fn add(&mut self, bytes: Option<u64>) {
        self.is_incomplete |= bytes.is_none();
        self.bytes = self.bytes.saturating_add(bytes.unwrap_or_default());
    }

    fn record(&self, meter: &StorageMeter, started: Instant) {
        // An incomplete sum is only a lower bound.
        if !self.is_incomplete || self.bytes > meter.status(started).usage.unwrap_or_default() {
            meter.record(self.bytes, started);
        }
    }
}

/// The scans for tables that partitions do not track by name.
struct TableScanner {
    shards: Arc<ShardClient>,
    client: ClientIdentity,
    turn: Mutex<()>,
}

impl TableScanner {
    /// Adds the items that `tables` have in the untracked partitions of `sum`.
    async fn complete(&self, mut sum: TableSum, tables: &[&str]) -> TableSum {
        for partition in std::mem::take(&mut sum.untracked) {
            for table in tables {
                sum.add(self.scan(partition, table).await.ok());
            }
        }
        sum
    }

    /// Returns the bytes of the live items that a table has in one partition.
    async fn scan(&self, partition: PartitionId, table: &str) -> Result<u64, Failure> {
        let table = Bytes::copy_from_slice(table.as_bytes());
        let mut request =
            ScanRequest { partition, limit: RANGE_ITEMS_MAX, table, after: Bytes::new(), use_quorum: true };
        let mut bytes = 0;
        loop {
            let page = paced(&self.turn, self.shards.scan(&self.client, &request, TIMEOUT)).await?;
            let live = page.items.iter().filter(|item| item.live);
            bytes += live.map(|item| u64::from(item.bytes) + item.key.len() as u64).sum::<u64>();
            match page.items.last() {
                Some(last) if page.more => request.after = last.key.clone(),
                _ => return Ok(bytes),
            }
        }
    }
}

async fn run_buckets(shared: &Arc<NodeShared>) {
    let turn = Arc::new(Mutex::new(()));
    let mut running = BTreeMap::<String, JoinHandle<()>>::new();
    loop {
        sleep(ROUND_INTERVAL).await;
        running.retain(|_, task| !task.is_finished());
        let meters = shared.quotas.meters();
        let Some(view) = shared.view() else { continue };
        for (name, meter) in &meters.buckets {
            let Ok(bucket) = BucketName::new(name) else { continue };
            let hash = KeyHash::of(&first_manifest_address(&bucket), view.layout.parameters().hash_seed);
            let owners = view.layout.owners(partition_of(hash, view.layout.partition_bits()));
            if running.contains_key(name) || !is_responsible(shared, owners) {
                continue;
            }
            let objects = ObjectStore::new(shared.item_store());
            let meter = meter.clone();
            let turn = turn.clone();
            let task = tokio::spawn(async move {
                let started = Instant::now();
                match measure_bucket(&objects, &bucket, &turn).await {
                    Ok(bytes) => meter.record(bytes, started),
                    Err(ObjectError::NoSuchBucket(_)) => meter.record(0, started),
                    Err(error) => tracing::debug!(%bucket, %error, "failed to measure a bucket; will retry"),
                }
            });
            running.insert(name.clone(), task);
        }
    }
}

/// Returns the size of a bucket's objects and of the parts of its multipart uploads.
async fn measure_bucket(
    objects: &ObjectStore<NodeItemStore>,
    bucket: &BucketName,
    turn: &Mutex<()>,
) -> Result<u64, ObjectError<Failure>> {
    let mut bytes = 0_u64;
    let mut next = Some(String::new());
    while let Some(after) = next {
        let options = ListOptions { after, limit: RANGE_ITEMS_MAX.into(), ..ListOptions::default() };
        let page = paced(turn, objects.list(bucket, &options)).await?;
        let sizes = page.objects.iter().map(|object| quota_bytes(&object.name, &object.labels, object.size));
        bytes = sizes.fold(bytes, u64::saturating_add);
        next = page.next;
    }
    // In the other order, an upload that completes in between would count twice, and writes would fail for good.
    for upload in paced(turn, objects.uploads(bucket)).await? {
        let parts = paced(turn, objects.part_bytes(upload.id)).await?;
        bytes = bytes.saturating_add(quota_bytes(&upload.name, &upload.multipart.unwrap_or_default(), parts));
    }
    Ok(bytes)
}

/// Runs one step of a listing, and pauses. Listings take turns, so that a large one does not hold up the others.
async fn paced<T>(turn: &Mutex<()>, step: impl Future<Output = T>) -> T {
    let _turn = turn.lock().await;
    let started = Instant::now();
    let result = step.await;
    sleep((started.elapsed() * PAUSE_FACTOR).min(ROUND_INTERVAL)).await;
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tombstones_do_not_count() {
        assert_eq!(counted_bytes(Usage { items: 11, live_items: 1, bytes: 1_000 + 10 * RECORD_BYTES_MIN }), 1_000);
        assert_eq!(counted_bytes(Usage { items: 10, live_items: 0, bytes: 5_000 }), 0);
        let meter = StorageMeter::new("table:carts".parse().unwrap(), 1 << 20);
        let churned = |items| Usage { items, live_items: 1, bytes: items * 2 * RECORD_BYTES_MIN };
        assert_eq!([10, 1_000].map(|items| needs_scan(churned(items), &meter, 16)), [false, true]);
    }
}
