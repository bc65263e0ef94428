//! The background jobs that measure the tables that have a storage quota.
//!
//! The first live member adds up the usage of all partitions, which their Merkle trees keep in memory. If a partition
//! has more tables than it tracks by name, that member scans it for the others. It also scans for DynamoDB tables with
//! their indexes, which share one name there. A standby measures only the tables whose measurements have
//! stopped arriving. If two nodes both measure, the later result wins.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_dynamodb::tables::{TableName, read_definition};
use quorate_frontend::{Backend, ClientIdentity, NodeItemStore, RetryPolicy, ShardClient, StorageMeter};
use quorate_model::jobs::{Claim, JobKey, JobKind, JobOwners, JobRunner, JobSet, JobSpec, ScheduleRef, Slice};
use quorate_model::registers::SpawningStore;
use quorate_pki::Role;
use quorate_protocol::merkle::Usage;
use quorate_protocol::types::{DYNAMODB_TOTAL_TABLE, PartitionId, TableOwner};
use quorate_protocol::wire::{RANGE_ITEMS_MAX, ScanRequest, UsageRequest};
use tokio::time::sleep;

use super::{QuotaControl, RECORD_BYTES_MIN, ROUND_INTERVAL};

/// The number of partitions whose usage is requested concurrently.
const USAGE_CONCURRENCY: usize = 64;
/// The time limit of each request.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after the sums, which ends in the next round.
const PAUSE: Duration = Duration::from_millis(500);

const SUMS: JobKind = JobKind::new("table_quota", 100);
const SCAN: JobKind = JobKind { is_serial: true, ..JobKind::new("table_quota_scan", 10) };

/// Measures the tables for which this node is responsible, until it stops.
pub(crate) async fn run_measurements(backend: Arc<dyn Backend>, quotas: Arc<QuotaControl>, store: NodeItemStore) {
    let jobs = TableJobs {
        store,
        shards: ShardClient::new(backend.clone(), RetryPolicy::FailFast, TableOwner::Node),
        client: ClientIdentity::Principal(Role::Node(backend.node())),
        backend: backend.clone(),
        quotas,
    };
    let runner = JobRunner::new(1);
    runner.schedule().insert(JobSpec::new(&SUMS, "", 0, JobOwners::Members, Task::Sums), backend.instant());
    loop {
        sleep(ROUND_INTERVAL).await;
        backend.record_job_ages(runner.schedule().success_ages(backend.instant()));
        runner.spawn_workers(&jobs);
    }
}

/// Returns the bytes that count toward a quota. Deleting items must free space before their tombstones are purged.
const fn counted_bytes(usage: Usage) -> u64 {
    let tombstones = usage.items.saturating_sub(usage.live_items);
    if usage.live_items == 0 { 0 } else { usage.bytes.saturating_sub(tombstones.saturating_mul(RECORD_BYTES_MIN)) }
}

#[derive(Clone)]
struct TableJobs {
    backend: Arc<dyn Backend>,
    quotas: Arc<QuotaControl>,
    store: NodeItemStore,
    shards: Arc<ShardClient>,
    client: ClientIdentity,
}

enum Task {
    Sums,
    Scan(Box<TableScan>),
}

impl JobSet for TableJobs {
    type Task = Task;
    type Error = String;

    fn store(&self) -> &impl SpawningStore {
        &self.store
    }

    fn rank(&self, owners: JobOwners) -> Option<usize> {
        self.backend.job_rank(owners)
    }

    async fn step(&self, claim: &mut Claim<Task>, schedule: &ScheduleRef<Task>) -> Result<Slice<String>, String> {
        let Task::Scan(scan) = &mut claim.task else { return Ok(self.add_up(claim.is_standby, schedule).await) };
        let slice = scan.advance(self).await;
        Ok(Slice { reading: self.backend.instant().since(claim.started), ..slice })
    }

    fn report(&self, key: &JobKey, error: &String) {
        tracing::debug!(table = key.subject, %error, "failed to measure a table; will retry");
    }
}

impl TableJobs {
    /// Records the usage of the tables that all partitions track by name, and starts scans for the others.
    async fn add_up(&self, is_standby: bool, schedule: &ScheduleRef<Task>) -> Slice<String> {
        let started = Instant::now();
        let meters = self.quotas.meters();
        let is_due = |(_, meter): &(&String, &Arc<StorageMeter>)| !is_standby || meter.is_overdue(started);
        let mut sums: Vec<_> = meters.tables.iter().filter(is_due).map(|meter| (meter, TableSum::default())).collect();
        let dynamodb_meters: Vec<_> = meters.dynamodb.iter().filter(is_due).collect();
        let mut slice = Slice::after(PAUSE);
        if sums.is_empty() && dynamodb_meters.is_empty() {
            return slice;
        }
        let Some(view) = self.backend.view() else { return slice };
        let requests: Vec<_> = view.layout.partitions().map(|partition| UsageRequest { partition }).collect();
        let TableJobs { shards, client, .. } = self;
        let fetch = async |request: &UsageRequest| (request.partition, shards.usage(client, request, TIMEOUT).await);
        let replies: Vec<_> = requests.iter().map(fetch).collect();
        let mut replies = stream::iter(replies).buffer_unordered(USAGE_CONCURRENCY);
        let mut dynamodb = TableSum::default();
        while let Some((partition, reply)) = replies.next().await {
            match reply.as_ref().map(|usage| (usage.tables().get(DYNAMODB_TOTAL_TABLE.as_bytes()), usage.other())) {
                Ok((total, other)) => {
                    dynamodb.untracked.extend((total.unwrap_or(&other).live_items > 0).then_some(partition));
                }
                Err(_) => dynamodb.add(None),
            }
            for ((name, _), sum) in &mut sums {
                let tracked = reply.as_ref().ok().and_then(|usage| usage.tables().get(name.as_bytes()));
                sum.stored = sum.stored.saturating_add(tracked.map_or(0, |usage| usage.bytes));
                match reply.as_ref().map(|usage| (usage.tables().get(name.as_bytes()), usage.other())) {
                    Ok((Some(usage), _)) if needs_scan(*usage, &meters.tables[*name], requests.len()) => {
                        sum.untracked.push(partition);
                    }
                    Ok((Some(usage), _)) => sum.add(Some(counted_bytes(*usage))),
                    Ok((None, other)) => sum.untracked.extend((other.live_items > 0).then_some(partition)),
                    Err(_) => sum.add(None),
                }
            }
            slice.note(reply.map_err(|failure| failure.message));
        }
        let start_scan = |name: &str, meter: &Arc<StorageMeter>, sum, dynamodb: Option<TableName>| {
            let id = dynamodb.is_some().into();
            let tables = vec![Bytes::copy_from_slice(name.as_bytes())];
            let scan =
                TableScan { meter: meter.clone(), started, sum, dynamodb, tables, table: 0, after: Bytes::new() };
            let job = JobSpec::new(&SCAN, name, id, JobOwners::ThisNode, Task::Scan(Box::new(scan)));
            schedule.with(|schedule| schedule.insert(job, self.backend.instant()));
        };
        for ((name, meter), sum) in sums {
            if sum.untracked.is_empty() {
                sum.record(meter, started);
            } else {
                start_scan(name, meter, sum, None);
            }
        }
        for (name, meter) in dynamodb_meters {
            let Ok(table) = name.parse() else { continue };
            start_scan(name, meter, dynamodb.clone(), Some(table));
        }
        slice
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
    /// The size of all records, including tombstones, in the partitions that track the table by name.
    stored: u64,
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
            meter.record(self.bytes, self.stored.saturating_sub(self.bytes), started);
        }
    }
}

/// The job that adds the live items of a table in the untracked partitions of its sum, and then ends.
struct TableScan {
    meter: Arc<StorageMeter>,
    started: Instant,
    sum: TableSum,
    /// The DynamoDB table whose internal tables have yet to replace `tables`. It gets a new ID if it is created again.
    dynamodb: Option<TableName>,
    tables: Vec<Bytes>,
    /// The index of the table that is being listed in the last untracked partition.
    table: usize,
    after: Bytes,
}

impl TableScan {
    /// Lists the next page.
    async fn advance(&mut self, jobs: &TableJobs) -> Slice<String> {
        if let Some(name) = self.dynamodb.take() {
            match read_definition(&jobs.store, &name).await {
                Ok(Some(table)) => self.tables = table.quota_ids().map(|id| id.storage().as_bytes().clone()).collect(),
                Ok(None) => self.sum = TableSum::default(),
                Err(error) => return Slice { warning: Some(error.to_string()), ..Slice::LAST },
            }
        }
        let Some((&partition, table)) = self.sum.untracked.last().zip(self.tables.get(self.table).cloned()) else {
            self.sum.record(&self.meter, self.started);
            return Slice::LAST;
        };
        let after = std::mem::take(&mut self.after);
        let request = ScanRequest { partition, limit: RANGE_ITEMS_MAX, table, after, use_quorum: true };
        let mut slice = Slice::after(Duration::ZERO);
        let page = slice.note(jobs.shards.scan(&jobs.client, &request, TIMEOUT).await.map_err(|error| error.message));
        self.sum.add(page.as_ref().map(|page| {
            page.items.iter().filter(|item| item.live).map(|item| u64::from(item.bytes) + item.key.len() as u64).sum()
        }));
        if let Some(last) = page.filter(|page| page.more).and_then(|mut page| page.items.pop()) {
            self.after = last.key;
        } else if self.table + 1 < self.tables.len() {
            self.table += 1;
        } else {
            self.table = 0;
            self.sum.untracked.pop();
        }
        slice
    }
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
