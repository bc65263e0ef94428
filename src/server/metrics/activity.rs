//! The last 15 minutes of a node's client requests, which the web console charts. They are kept only in memory.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_dynamodb::Database;
use quorate_protocol::wire::{
    ClientInterface, DynamoDbCounts, FailureCode, NodeActivity, RequestCounts, RequestSample, SAMPLE_INTERVAL,
    SAMPLES_MAX,
};

use super::measurements::Measurements;
use crate::clock::Clock;
use crate::state::disks::{Disks, file_system_id};
use crate::state::inboxes::ShardInboxes;

/// The samples of a node's request counts.
#[derive(Debug)]
pub(crate) struct ActivityLog {
    /// The QUIC requests that were rejected before they reached a shard.
    rejected: Mutex<RequestCounts>,
    /// The samples, newest first.
    samples: Mutex<VecDeque<RequestSample>>,
    file_system: Option<String>,
    dynamodb: OnceLock<Arc<Database>>,
}

impl ActivityLog {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self {
            rejected: Mutex::default(),
            samples: Mutex::default(),
            file_system: file_system_id(data_dir),
            dynamodb: OnceLock::new(),
        }
    }

    /// Includes the counters of the node's DynamoDB API in the samples.
    pub(crate) fn watch(&self, database: &Arc<Database>) {
        self.dynamodb.get_or_init(|| database.clone());
    }

    fn dynamodb_counts(&self) -> DynamoDbCounts {
        let Some(stats) = self.dynamodb.get().map(|database| &database.stats) else { return DynamoDbCounts::default() };
        DynamoDbCounts {
            commits: stats.transactions_committed.get(),
            conflicts: stats.transactions_conflicted.get(),
            stream_reads: stats.stream_reads.get(),
            stream_lag_millis: stats.stream_lag_millis.get(),
        }
    }

    /// Counts a client's QUIC request that was rejected before it reached a shard.
    pub(crate) fn record_rejected(&self, code: FailureCode) {
        self.rejected.lock().record(ClientInterface::Quic, code.into());
    }

    /// Returns the node's reply to an `Activity` request.
    pub(crate) fn report(&self, disks: &Disks) -> NodeActivity {
        let samples = self.samples.lock().iter().copied().collect();
        NodeActivity { samples, disk_used: disks.data.last().used, file_system: self.file_system.clone() }
    }

    /// Adds the requests of the last `elapsed`. Intervals that the node missed get empty samples, so that the position
    /// of each sample still gives its age.
    fn push(&self, elapsed: Duration, counts: RequestCounts, dynamodb: DynamoDbCounts) {
        let intervals = (elapsed + SAMPLE_INTERVAL / 2).as_millis() / SAMPLE_INTERVAL.as_millis();
        let mut samples = self.samples.lock();
        (1..intervals).take(SAMPLES_MAX).for_each(|_| samples.push_front(RequestSample::default()));
        let duration_ms = u32::try_from(elapsed.as_millis()).unwrap_or(u32::MAX);
        samples.push_front(RequestSample { duration_ms, counts, dynamodb });
        samples.truncate(SAMPLES_MAX);
    }
}

/// Samples the counts of the shards and of the HTTP listeners until the node stops.
pub(crate) async fn run(measurements: Arc<Measurements>, inboxes: ShardInboxes, clock: Clock) {
    let mut sampled_at = clock.instant();
    let mut sampled = RequestCounts::default();
    let mut sampled_dynamodb = DynamoDbCounts::default();
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let now = clock.instant();
        let mut total = measurements.http.client_requests();
        total.merge(&measurements.activity.rejected.lock());
        inboxes.cached_reports().for_each(|(_, report)| total.merge(&report.client_requests));
        let dynamodb = measurements.activity.dynamodb_counts();
        let added = dynamodb.combine(sampled_dynamodb, u64::saturating_sub);
        measurements.activity.push(now.since(sampled_at), total.since(&sampled), added);
        sampled_at = now;
        sampled = total;
        sampled_dynamodb = dynamodb;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_leaves_a_gap_and_old_samples_are_dropped() {
        let log = ActivityLog::new(Path::new("."));
        let durations = || log.samples.lock().iter().map(|sample| sample.duration_ms).collect::<Vec<_>>();
        for millis in [5_001, 6_000, 14_900] {
            log.push(Duration::from_millis(millis), RequestCounts::default(), DynamoDbCounts::default());
        }
        assert_eq!(durations(), [14_900, 0, 0, 6_000, 5_001]);
        log.push(Duration::from_secs(1 << 40), RequestCounts::default(), DynamoDbCounts::default());
        assert_eq!(durations()[1..], [0; SAMPLES_MAX - 1]);
    }
}
