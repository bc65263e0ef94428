//! The task that moves audit entries from the queue to the table.

use std::time::Duration;

use bytes::Bytes;
use quorate_frontend::NodeItemStore;
use quorate_model::item_store::{ItemStore as _, QuorumOptions};
use quorate_protocol::types::{Address, Expiry, Strictness};
use quorate_protocol::wire::{Failure, FailureCode, WriteMode};
use quorate_report::audit::address;
use tokio::time::{Instant, sleep};

use super::{AuditEntry, Auditor};

/// The lifetime of an entry: a year, and time to review it.
const RETENTION: Duration = Duration::from_hours(400 * 24);
/// One copy suffices, so that an entry survives a restart even without a quorum. The write still goes to all owners.
const QUORUM: QuorumOptions = QuorumOptions { r: 0, w: 1, strictness: Strictness::Sloppy };
/// The delay after a write that failed despite the retries of [`NodeItemStore`].
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The longest time by which queued entries delay a shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Writes queued entries in order until the node stops.
pub(crate) async fn run(auditor: &Auditor, store: NodeItemStore) {
    let log = &auditor.log;
    let mut sequence = 0;
    loop {
        let oldest = log.lock().queue.front().cloned();
        let Some(entry) = oldest else {
            log.appended.notified().await;
            continue;
        };
        sequence += 1;
        if let Err(error) = write(&store, address(entry.time, auditor.local.disk_epoch, sequence), &entry).await {
            tracing::warn!(%error, "cannot store an audit entry; it remains only in this log");
            log.lock().dropped += 1;
        }
        log.lock().queue.pop_front();
    }
}

/// Writes an entry, retrying for as long as that can succeed. A retry at worst adds an identical sibling.
async fn write(store: &NodeItemStore, address: Address, entry: &AuditEntry) -> Result<(), Failure> {
    let value = Bytes::from(serde_json::to_vec(entry).expect("an audit entry is serializable"));
    let expiry = Expiry::relative(RETENTION).expect("the retention is a valid TTL");
    loop {
        let id = store.new_write_id();
        let put = QUORUM.put((address.clone(), id), WriteMode::Put, (value.clone(), expiry), Bytes::new());
        let Err(error) = store.put(put).await else { return Ok(()) };
        if matches!(error.code, FailureCode::BadInput | FailureCode::TooLarge | FailureCode::TooManySiblings) {
            return Err(error);
        }
        tracing::debug!(%error, "failed to store an audit entry; will retry");
        sleep(RETRY_DELAY).await;
    }
}

/// Gives the writer a moment to empty the queue before the shards stop.
pub(crate) async fn flush(auditor: &Auditor) {
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    while auditor.log.stats().queued > 0 && auditor.cluster.is_admitted() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
    if let entries @ 1.. = auditor.log.stats().queued {
        tracing::warn!(entries, "stopping before all audit entries were stored; they remain only in this log");
    }
}
