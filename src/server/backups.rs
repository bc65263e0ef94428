//! The last verified backup of each repository, for status reports and metrics.
//!
//! The table `quorate.backups` has one item per repository. The node that receives a `RecordBackup` request writes the
//! item, and every node reads the table periodically. A node without a quorum keeps what it read last.
//!
//! Only newer backups in other repositories retire a repository, never the passing of time. The newest item therefore
//! stays, and the alert keeps firing on a cluster whose backups have stopped.

use std::cmp::Reverse;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_frontend::NodeItemStore;
use quorate_model::item_store::{ItemStore as _, QuorumOptions, read_page};
use quorate_protocol::types::{Address, BACKUPS_TABLE, Expiry, WallTime};
use quorate_protocol::wire::{
    BackupQuality, BackupStatus, Failure, FailureCode, RangeRequest, RecordBackupRequest, WriteMode,
};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::state::cluster::ClusterState;

/// The key of all items. The sort key is the name of the repository.
const KEY: &str = "latest";
/// Maximum number of repositories, each of which is a time series on every node.
const REPOSITORIES_MAX: usize = 16;
/// The time by which a repository may lag the newest backup before it is retired. It allows for a weekly schedule.
const RETIRE_AFTER: Duration = Duration::from_hours(14 * 24);
const REFRESH_INTERVAL: Duration = Duration::from_mins(1);
/// The delay between attempts until the table has been read once.
const STARTUP_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Time limit of a refresh or a request. It is below a client's default, so that the client learns the cause.
const TIMEOUT: Duration = Duration::from_secs(4);

/// An item of the table.
#[derive(Debug, Serialize, Deserialize)]
struct BackupItem {
    repository: String,
    id: String,
    quality: BackupQuality,
    started: WallTime,
    /// The context of the read. A delete with it does not remove a backup that was recorded meanwhile.
    #[serde(skip)]
    token: Bytes,
}

/// A node's copy of the table.
#[derive(Debug, Default)]
pub(crate) struct BackupCache {
    items: Mutex<Option<Vec<BackupItem>>>,
    /// Serializes refreshes, so that a slow one cannot replace the result of a later one.
    refreshing: tokio::sync::Mutex<()>,
}

impl BackupCache {
    /// Returns the last backup of each repository, newest first, or `None` if the table has not been read yet.
    pub(crate) fn status(&self, now: WallTime) -> Option<Vec<BackupStatus>> {
        let status = |item: &BackupItem| BackupStatus {
            repository: item.repository.clone(),
            id: item.id.clone(),
            quality: item.quality,
            started: item.started,
            age_ms: now.as_millis().saturating_sub(item.started.as_millis()),
        };
        Some(self.items.lock().as_ref()?.iter().map(status).collect())
    }

    /// Refreshes the node's cache until the node stops.
    pub(crate) async fn run(&self, store: NodeItemStore) {
        let mut delay = STARTUP_RETRY_DELAY;
        loop {
            match with_timeout(self.refresh(&store)).await {
                Ok(_) => delay = REFRESH_INTERVAL,
                Err(error) => tracing::debug!(%error, "failed to read the times of the last backups; will retry"),
            }
            sleep(delay).await;
        }
    }

    /// Stores a backup as the last one of its repository, refreshes the cache and deletes retired repositories.
    pub(crate) async fn record(
        &self,
        cluster: &ClusterState,
        store: &NodeItemStore,
        request: RecordBackupRequest,
    ) -> Result<(), Failure> {
        request.validate()?;
        cluster.require_view()?;
        let RecordBackupRequest { repository, id, quality, age } = request;
        let item = BackupItem { repository, id, quality, started: subtract(store.now(), age), token: Bytes::new() };
        let value = serde_json::to_vec(&item).expect("a backup item is serializable");
        with_timeout(async {
            write(store, item, WriteMode::Replace, value.into()).await?;
            for retired in self.refresh(store).await? {
                write(store, retired, WriteMode::Delete, Bytes::new()).await?;
            }
            Ok(())
        })
        .await
    }

    /// Reads the table into the cache, and returns the items of retired repositories.
    async fn refresh(&self, store: &NodeItemStore) -> Result<Vec<BackupItem>, Failure> {
        let _guard = self.refreshing.lock().await;
        let mut items = read_table(store).await?;
        let retired = split_off_retired(&mut items, store.now());
        *self.items.lock() = Some(items);
        Ok(retired)
    }
}

/// Sorts `items` newest first, and removes and returns those of retired repositories.
fn split_off_retired(items: &mut Vec<BackupItem>, now: WallTime) -> Vec<BackupItem> {
    items.sort_by_key(|item| Reverse(item.started));
    // An item that a wrong clock dated in the future must not retire the others.
    let cutoff = subtract(items.first().map_or(now, |newest| newest.started.min(now)), RETIRE_AFTER);
    items.split_off(items.partition_point(|item| item.started >= cutoff).min(REPOSITORIES_MAX))
}

async fn read_table(store: &NodeItemStore) -> Result<Vec<BackupItem>, Failure> {
    let consistency = QuorumOptions::MAJORITY.read();
    let mut items = Vec::new();
    let mut cursor = Some(Bytes::new());
    while let Some(sort) = cursor {
        let request = RangeRequest { after_first: true, consistency, ..RangeRequest::from(address(sort)?) };
        let page = read_page(store, request).await?;
        for (_, reply) in page.items {
            let siblings = reply.versions.iter().map(|version| serde_json::from_slice(&version.value));
            let siblings: Vec<BackupItem> = siblings.collect::<Result<_, _>>().map_err(invalid_item)?;
            let newest = siblings.into_iter().max_by_key(|item| item.started);
            items.extend(newest.map(|item| BackupItem { token: reply.token, ..item }));
        }
        cursor = page.last_key;
    }
    Ok(items)
}

async fn write(store: &NodeItemStore, item: BackupItem, mode: WriteMode, value: Bytes) -> Result<(), Failure> {
    let target = (address(item.repository.into())?, store.new_write_id());
    store.put(QuorumOptions::MAJORITY.put(target, mode, (value, Expiry::NEVER), item.token)).await.map(drop)
}

fn address(repository: Bytes) -> Result<Address, Failure> {
    Address::new(BACKUPS_TABLE.into(), KEY.into(), repository).map_err(invalid_item)
}

fn invalid_item(error: impl std::fmt::Display) -> Failure {
    Failure::new(FailureCode::Unreadable, format!("invalid item in table {BACKUPS_TABLE}: {error}"))
}

fn subtract(time: WallTime, duration: Duration) -> WallTime {
    WallTime::from_millis(time.as_millis().saturating_sub(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)))
}

async fn with_timeout<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    timeout(TIMEOUT, work).await.map_err(|_| {
        let text = format!(
            "table {BACKUPS_TABLE} had no quorum for {TIMEOUT:?}; run `quorate status` to find unreachable nodes or \
             full disks"
        );
        Failure::new(FailureCode::TimedOut, text)
    })?
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the days of the retired repositories, given the day of each repository's last backup.
    fn retired(days: impl IntoIterator<Item = u64>, today: u64) -> Vec<String> {
        let time = |day: u64| WallTime::from_millis(day * 86_400_000);
        let item = |day: u64| BackupItem {
            quality: BackupQuality::default(),
            repository: day.to_string(),
            id: String::new(),
            started: time(day),
            token: Bytes::new(),
        };
        let retired = split_off_retired(&mut days.into_iter().map(item).collect(), time(today));
        retired.into_iter().map(|item| item.repository).collect()
    }

    #[test]
    fn only_newer_backups_retire_a_repository() {
        assert_eq!(retired([85, 100, 86], 100), ["85"]);
        assert_eq!(retired([85, 100, 86], 5_000), ["85"]);
    }

    #[test]
    fn backup_dated_in_the_future_retires_no_current_repository() {
        assert!(retired([99, 5_000], 100).is_empty());
    }

    #[test]
    fn oldest_repository_is_retired_beyond_the_limit() {
        assert_eq!(retired([99].into_iter().chain([100; REPOSITORIES_MAX]), 100), ["99"]);
    }
}
