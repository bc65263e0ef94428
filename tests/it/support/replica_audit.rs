//! What each replica really holds: every owner's copy of every item, read one by one, as another node reads it.
//!
//! A client sees merges of several copies only, by design, so the auditor speaks as a node: it lists every partition
//! at each of its owners, and asks each owner for its copy of whatever any of them listed. It has the certificate of
//! another member, and says that member's own boot generation and disk, for a second process of a node would be
//! refused. It goes to the real ports, so no weather is in its way.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::AdminClient;
use quorate_protocol::replica::ItemKey;
use quorate_protocol::ring::{Layout, LayoutId};
use quorate_protocol::types::{NodeId, PartitionId};
use quorate_protocol::version::Siblings;
use quorate_protocol::wire::{
    Body, Frame, Header, Hello, Kind, ReadReply, ReadRequest, ReadResult, ScanReply, ScanRequest,
};
use tokio::runtime::Runtime;

use super::proxied_cluster::{NAMES, ProxiedCluster};
use super::raw_frames::{RawConnection, UNFENCED};

/// Keys of a page, and reads under way at once: far below what a lane holds.
const PAGE_SIZE: u16 = 512;
/// Differences that a report shows.
const REPORTED_DIFFERENCES_MAX: usize = 12;
/// For one answer of a node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// A shard's limits on a frame's budget do not matter here.
const BUDGET_MS: u32 = 5_000;

/// What the owners hold, item by item.
#[derive(Debug, Default)]
pub(crate) struct AuditReport {
    /// Items that any owner has.
    pub(crate) items: usize,
    /// Items whose copies differ, with what each owner has.
    pub(crate) differences: Vec<String>,
}

impl AuditReport {
    /// Fails with a sample when any item's copies differ.
    pub(crate) fn check_converged(&self) -> Result<usize, String> {
        if self.differences.is_empty() {
            return Ok(self.items);
        }
        let mut text = format!("copies of {} of {} items differ:\n", self.differences.len(), self.items);
        for line in self.differences.iter().take(REPORTED_DIFFERENCES_MAX) {
            writeln!(text, "  {line}").expect("text is written to memory");
        }
        Err(text)
    }
}

/// Reads all copies of all items. An error is one of the way there, and worth another attempt.
pub(crate) fn audit(cluster: &ProxiedCluster, runtime: &Runtime) -> Result<AuditReport, String> {
    runtime.block_on(async {
        let session = connect_all(cluster).await?;
        session.run().await
    })
}

/// A connection to each node, by its place in [`NAMES`].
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
        let control = AdminClient::connect(&app, cluster.real_address(node), RESPONSE_TIMEOUT).await.map_err(failed)?;
        owners.insert(control.node().ok_or("a control port is a node's")?, node);
        if layout.is_none() {
            layout = Some(control.ring().await.map_err(failed)?.1);
        }
        hellos.push(control.hello().clone());
        control.close().await;
    }
    let mut connections = Vec::new();
    for (node, name) in NAMES.iter().enumerate() {
        let other = (node + 1) % NAMES.len();
        let credentials = cluster.credentials(NAMES[other]);
        let connected =
            RawConnection::connect_with_hello(&credentials, cluster.real_shard_address(node), &hellos[other]).await;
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

    fn layout_id(&self) -> LayoutId {
        self.layout.id()
    }

    /// All item keys that an owner lists.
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
            let mut body = Vec::with_capacity(request.body_bytes());
            request.encode(&mut body);
            let frames = vec![self.frame(Kind::Scan, 1, body)];
            let response =
                self.request_all(owner, frames, Kind::ScanReply).await?.pop().ok_or("a scan has one answer")?;
            let page = ScanReply::decode(response).map_err(|error| error.to_string())?;
            keys.extend(page.keys.iter().cloned());
            match page.keys.last() {
                Some(last) if page.more => after = last.clone(),
                _ => return Ok(keys),
            }
        }
    }

    /// An owner's copies of these items.
    async fn read_copies(&self, owner: usize, keys: &[Bytes]) -> Result<Vec<ReplicaCopy>, String> {
        let mut copies = Vec::with_capacity(keys.len());
        for page in keys.chunks(usize::from(PAGE_SIZE)) {
            let mut frames = Vec::with_capacity(page.len());
            for (correlation, key) in (0..).zip(page) {
                let parts = ItemKey::from_bytes(key.clone()).and_then(|key| key.parts());
                let (_, address) =
                    parts.ok_or_else(|| format!("{} lists a key that is none: {key:?}", NAMES[owner]))?;
                let mut body = Vec::new();
                ReadRequest { address, dots: Vec::new() }.encode(&mut body);
                frames.push(self.frame(Kind::Read, correlation, body));
            }
            for response in self.request_all(owner, frames, Kind::ReadReply).await? {
                copies.push(ReplicaCopy::from_reply(&ReadReply::decode(response).map_err(|error| error.to_string())?)?);
            }
        }
        Ok(copies)
    }

    fn frame(&self, kind: Kind, correlation: u64, body: Vec<u8>) -> Frame {
        Frame::new(Header::new(kind, correlation, BUDGET_MS, self.layout_id()).with_purge_epoch(UNFENCED), body.into())
    }

    /// Asks all of it at once; the answers' bodies in the order of the questions, whose correlations count from the
    /// first one's.
    async fn request_all(&self, owner: usize, frames: Vec<Frame>, kind: Kind) -> Result<Vec<Bytes>, String> {
        let mut conn = self.connections[owner].lock().await;
        let name = NAMES[owner];
        let mut bytes = Vec::new();
        for frame in &frames {
            bytes.extend_from_slice(&frame.to_bytes());
        }
        conn.send_raw(&bytes).await;
        let mut responses = BTreeMap::new();
        while responses.len() < frames.len() {
            let next = tokio::time::timeout(RESPONSE_TIMEOUT, conn.next()).await;
            let frame =
                next.map_err(|_| format!("{name} does not answer"))?.map_err(|error| format!("{name}: {error}"))?;
            if frame.kind() != Some(kind) {
                return Err(format!("{name} answers {frame:?}"));
            }
            responses.insert(frame.header.correlation, frame.body);
        }
        Ok(responses.into_values().collect())
    }
}

/// One owner's copy.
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
            ReadResult::Unreadable | ReadResult::Corrupt => Self::Unreadable,
            ReadResult::Header(_) | ReadResult::Partial(_) => return Err("the whole item was asked for".to_owned()),
        })
    }
}

impl std::fmt::Display for ReplicaCopy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Found(item) => {
                let dots: Vec<_> = item.versions().iter().map(|version| version.dot.to_string()).collect();
                write!(f, "has [{}] over {} entries", dots.join(" "), item.vector().len())
            }
            Self::Absent => f.write_str("has nothing"),
            Self::Unreadable => f.write_str("cannot read it"),
        }
    }
}
