//! Snapshots, which show all tables and buckets of the cluster at one instant.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_model::snapshot::{PinnedItem, SnapshotReader};
use quorate_protocol::replica::Listing;
use quorate_protocol::types::{Address, NodeId, PartitionId};
use quorate_protocol::wire::{Kind, PinAction, SnapshotClass, SnapshotRequest, decode_control};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::client::Client;
use crate::connection::reply_body;
use crate::error::ClientError;
use crate::item_store::ClientItemStore;
use crate::scan::Scan;
use crate::shared::ClientInner;
use crate::watch::wait_for_route;

/// The interval at which pins are renewed. A pin that has been idle for three of them yields to a new snapshot.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// The time for which [`Snapshot::release`] waits for the holders.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(250);
/// The longest wait for a read of a pin on a link that delivers. A repeated read would queue behind the first reply.
const READ_TIME_MAX: Duration = Duration::from_mins(1);

/// A snapshot of the cluster, whose pins are renewed until this is dropped.
pub struct Snapshot {
    client: Client,
    reader: Arc<SnapshotReader>,
    renewal: JoinHandle<()>,
}

impl Client {
    /// Makes one attempt to take a snapshot, which needs read access to all tables and buckets. Each value of `attempt`
    /// selects another coordinator, the nearest first.
    ///
    /// # Errors
    /// Fails with `QuorumNotMet` if some partition lacks a quorum of holders. A retry is safe.
    pub async fn take_snapshot(&self, class: SnapshotClass, attempt: usize) -> Result<Snapshot, ClientError> {
        let partition = PartitionId::new(0);
        let mut members: Vec<_> = self.read_member_clocks().await?.iter().map(|reading| reading.status.node).collect();
        let map = self.0.map();
        members.sort_by_cached_key(|member| {
            let preference = map.node(*member).and_then(|node| Some(node.connection(partition)?.preference()));
            (map.out.contains(*member), preference.is_none(), preference, *member)
        });
        let coordinator = members[attempt % members.len()];
        let body = call(&self.0, coordinator, partition, &SnapshotRequest::Take(class)).await?;
        let reader = decode_control(&body, "snapshot")
            .and_then(|snapshot| SnapshotReader::new(snapshot, self.scan_order(), self.now()))
            .map_err(|source| ClientError::Malformed { node: coordinator.to_string(), source })?;
        let reader = Arc::new(reader);
        let renewed = reader.clone();
        let store = self.model_store();
        let renewal = tokio::spawn(async move { renewed.keep_alive(&store, RENEWAL_INTERVAL).await });
        Ok(Snapshot { client: self.clone(), reader, renewal })
    }
}

impl Snapshot {
    /// Returns the reader, which describes the snapshot.
    #[must_use]
    pub fn reader(&self) -> &SnapshotReader {
        &self.reader
    }

    /// Returns a store on which data models read the snapshot. It refuses writes.
    #[must_use]
    pub fn store(&self) -> ClientItemStore {
        self.client.model_store().at(self.reader.clone())
    }

    /// Returns a cursor over the items of all tables in one partition.
    #[must_use]
    pub fn scan_partition(&self, partition: PartitionId) -> Scan {
        Scan::of_store(self.store(), Listing::of_partition(self.client.0.map().ring(), partition, None))
    }

    /// Reads items of one partition, each with the hash that a scan has listed for it, if any. Does not retry.
    pub async fn read(&self, items: &[(&Address, Option<u64>)]) -> Result<Vec<PinnedItem>, ClientError> {
        self.reader.read(&self.store(), items).await
    }

    /// Ends the pins, which would otherwise last for another minute.
    pub async fn release(&self) {
        tokio::time::timeout(RELEASE_TIMEOUT, self.reader.release(&self.store())).await.unwrap_or_default();
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        self.renewal.abort();
    }
}

/// Sends a request once to the shard of `node` that has `partition`, and returns the body of the reply.
pub(crate) async fn call(
    shared: &Arc<ClientInner>,
    node: NodeId,
    partition: PartitionId,
    request: &SnapshotRequest,
) -> Result<Bytes, ClientError> {
    let timeout = shared.timeouts.request;
    let route = wait_for_route(shared, Kind::Snapshot, node, partition, timeout).await?;
    let is_read = matches!(request, SnapshotRequest::Pin { action: PinAction::Scan { .. } | PinAction::Read(_), .. });
    let deadline = Instant::now() + if is_read { timeout.max(READ_TIME_MAX) } else { timeout };
    let reply = route.connection.call(Kind::Snapshot, shared.map().layout_id(), request, timeout, deadline);
    let node = || route.node.name.clone();
    let frame = reply.await.map_err(|error| ClientError::of_call(Kind::Snapshot, node(), timeout, error))?;
    let is_scan = matches!(request, SnapshotRequest::Pin { action: PinAction::Scan { .. }, .. });
    let expected = if is_scan { Kind::ScanReply } else { Kind::SnapshotReply };
    reply_body(frame, expected).map_err(|source| ClientError::Malformed { node: node(), source })
}
