//! Checks that replicas have converged by reading every owner's copy of every item.
//!
//! Clients see only merged results, so the audit connects as a node. It scans each partition on all its owners, then
//! reads every listed item from each owner. It uses another member's certificate, boot generation and disk ID, because
//! a second process of that member would be rejected. It connects to the real ports, so proxy faults do not affect it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::AdminClient;
use quorate_protocol::replica::ItemKey;
use quorate_protocol::ring::Layout;
use quorate_protocol::types::{NodeId, PartitionId};
use quorate_protocol::version::Siblings;
use quorate_protocol::wire::{
    Body, Frame, Header, Hello, Kind, ReadReply, ReadRequest, ReadResult, ScanReply, ScanRequest,
};
use tokio::runtime::Runtime;

use super::proxied_cluster::{NAMES, ProxiedCluster};
use super::raw_frames::{RawConnection, UNFENCED};

/// The number of keys per scan page and of concurrent reads, well below the capacity of a stream.
const PAGE_SIZE: u16 = 512;
/// The maximum number of differing items listed in an error.
const REPORTED_DIFFERENCES_MAX: usize = 12;
/// The time to wait for one reply from a node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time budget of each request. The audit does not depend on the limits that a shard applies to it.
const BUDGET_MS: u32 = 5_000;

/// The result of comparing all replicas item by item.
#[derive(Debug, Default)]
pub(crate) struct AuditReport {
    /// The number of items stored by at least one owner.
    pub(crate) items: usize,
    /// One line per item whose copies differ, describing each owner's copy.
    pub(crate) differences: Vec<String>,
}

impl AuditReport {
    /// Returns the number of items if all replicas agree, or an error with a sample of the differences.
    pub(crate) fn check_converged(&self) -> Result<usize, String> {
        if self.differences.is_empty() {
            return Ok(self.items);
        }
        let mut text = format!("copies of {} of {} items differ:\n", self.differences.len(), self.items);
        for line in self.differences.iter().take(REPORTED_DIFFERENCES_MAX) {
            writeln!(text, "  {line}").expect("writing to a String cannot fail");
        }
        Err(text)
    }
}

/// Reads and compares all copies of all items. An error means that a request failed, and the audit can be retried.
pub(crate) fn audit(cluster: &ProxiedCluster, runtime: &Runtime) -> Result<AuditReport, String> {
    runtime.block_on(async { connect_all(cluster).await?.run().await })
}

/// The layout and connections used by one replica audit. Connections are indexed like [`NAMES`].
struct AuditSession {
    layout: Layout,
    owners: BTreeMap<NodeId, usize>,
    connections: Vec<tokio::sync::Mutex<RawConnection>>,
}

async fn connect_all(cluster: &ProxiedCluster) -> Result<AuditSession, String> {
    let app = cluster.credentials("app");
    let (mut hellos, mut owners, mut layout): (Vec<Hello>, _, _) = (Vec::new(), BTreeMap::new(), None);
    for (node, name) in NAMES.iter().enumerate() {
        let failed = |error: quorate_client::ClientError| format!("{name}: {error}");
        let control =
            AdminClient::connect(&app, cluster.ports.control(node), RESPONSE_TIMEOUT).await.map_err(failed)?;
        owners.insert(control.node().ok_or("the peer has no node ID")?, node);
        if layout.is_none() {
            layout = Some(control.ring().await.map_err(failed)?.1);
        }
        hellos.push(super::hello_to_peers(control.hello()));
        control.close().await;
    }
    let mut connections = Vec::new();
    for (node, name) in NAMES.iter().enumerate() {
        let other = (node + 1) % NAMES.len();
        let credentials = cluster.credentials(NAMES[other]);
        let connected =
            RawConnection::connect_with_hello(&credentials, cluster.shard_address(node), &hellos[other]).await;
        connections.push(connected.map_err(|error| format!("{name}: {error}"))?.into());
    }
    Ok(AuditSession { layout: layout.ok_or("there are no nodes")?, owners, connections })
}

impl AuditSession {
    async fn run(&self) -> Result<AuditReport, String> {
        let mut audit = AuditReport::default();
        for partition in self.layout.partitions() {
            let owners: Vec<usize> =
                self.layout.owners(partition).filter_map(|id| self.owners.get(&id).copied()).collect();
            let mut keys = BTreeSet::new();
            for owner in &owners {
                keys.extend(self.list_keys(*owner, partition).await?);
            }
            let keys: Vec<Bytes> = keys.into_iter().collect();
            let mut copies = Vec::new();
            for owner in &owners {
                copies.push(self.read_copies(*owner, &keys).await?);
            }
            audit.items += keys.len();
            for (at, key) in keys.iter().enumerate() {
                let item_copies: Vec<&ReplicaCopy> = copies.iter().filter_map(|of_owner| of_owner.get(at)).collect();
                if item_copies.windows(2).any(|pair| pair[0] != pair[1]) {
                    let formatted: Vec<_> = owners
                        .iter()
                        .zip(&item_copies)
                        .map(|(owner, copy)| format!("{} {copy}", NAMES[*owner]))
                        .collect();
                    let address = ItemKey::from_bytes(key.clone()).and_then(|key| key.parts()).map(|(_, at)| at);
                    audit.differences.push(format!("{partition} {address:?}: {}", formatted.join(", ")));
                }
            }
        }
        Ok(audit)
    }

    /// Returns all item keys that one owner stores in a partition.
    async fn list_keys(&self, owner: usize, partition: PartitionId) -> Result<Vec<Bytes>, String> {
        let (mut keys, mut after) = (Vec::new(), Bytes::new());
        loop {
            let request = ScanRequest {
                partition,
                limit: PAGE_SIZE,
                table: Bytes::new(),
                after: after.clone(),
                use_quorum: false,
            };
            let frames = vec![self.frame(Kind::Scan, 1, request.to_body())];
            let response =
                self.request_all(owner, frames, Kind::ScanReply).await?.pop().ok_or("no reply to the scan")?;
            let page = ScanReply::decode(response).map_err(|error| error.to_string())?;
            keys.extend(page.items.iter().map(|item| item.key.clone()));
            match page.items.last() {
                Some(last) if page.more => after = last.key.clone(),
                _ => return Ok(keys),
            }
        }
    }

    /// Returns one owner's copies of the given items.
    async fn read_copies(&self, owner: usize, keys: &[Bytes]) -> Result<Vec<ReplicaCopy>, String> {
        let mut copies = Vec::with_capacity(keys.len());
        for page in keys.chunks(usize::from(PAGE_SIZE)) {
            let mut frames = Vec::with_capacity(page.len());
            for (correlation, key) in (0..).zip(page) {
                let parts = ItemKey::from_bytes(key.clone()).and_then(|key| key.parts());
                let (_, address) =
                    parts.ok_or_else(|| format!("{} listed an invalid item key: {key:?}", NAMES[owner]))?;
                frames.push(self.frame(Kind::Read, correlation, ReadRequest { address, dots: Vec::new() }.to_body()));
            }
            for response in self.request_all(owner, frames, Kind::ReadReply).await? {
                copies.push(ReplicaCopy::from_reply(&ReadReply::decode(response).map_err(|error| error.to_string())?)?);
            }
        }
        Ok(copies)
    }

    fn frame(&self, kind: Kind, correlation: u64, body: Bytes) -> Frame {
        Frame::new(Header::new(kind, correlation, BUDGET_MS, self.layout.id()).with_purge_epoch(UNFENCED), body)
    }

    /// Pipelines `frames` to one owner and returns the reply bodies, ordered by correlation ID.
    async fn request_all(&self, owner: usize, frames: Vec<Frame>, kind: Kind) -> Result<Vec<Bytes>, String> {
        let mut conn = self.connections[owner].lock().await;
        let name = NAMES[owner];
        conn.send_raw(&frames.iter().flat_map(Frame::to_bytes).collect::<Vec<_>>()).await;
        let mut responses = BTreeMap::new();
        while responses.len() < frames.len() {
            let next = tokio::time::timeout(RESPONSE_TIMEOUT, conn.next()).await;
            let frame =
                next.map_err(|_| format!("{name} did not reply"))?.map_err(|error| format!("{name}: {error}"))?;
            if frame.kind() != Some(kind) {
                return Err(format!("unexpected reply from {name}: {frame:?}"));
            }
            responses.insert(frame.header.correlation, frame.body);
        }
        Ok(responses.into_values().collect())
    }
}

/// The state of an item on one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ReplicaCopy {
    Found(Siblings),
    Absent,
    Unreadable,
}

impl ReplicaCopy {
    fn from_reply(reply: &ReadReply) -> Result<Self, String> {
        Ok(match &reply.result {
            ReadResult::Found(record) => Self::Found(Siblings::decode(record).map_err(|error| error.to_string())?),
            ReadResult::Absent => Self::Absent,
            ReadResult::Unreadable | ReadResult::Corrupt | ReadResult::Lost(_) => Self::Unreadable,
            ReadResult::Header(_) | ReadResult::Partial(_) => return Err("expected a complete item".to_owned()),
        })
    }
}

impl std::fmt::Display for ReplicaCopy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Found(item) => {
                let dots: Vec<_> = item.versions().iter().map(|version| version.dot.to_string()).collect();
                write!(f, "has [{}] and a version vector of length {}", dots.join(" "), item.vector().len())
            }
            Self::Absent => f.write_str("has no copy"),
            Self::Unreadable => f.write_str("has an unreadable copy"),
        }
    }
}
