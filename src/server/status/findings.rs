//! The result of the latest round of findings, which `control::findings` refreshes.

use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_protocol::control::{PollOutcome, Poller};
use quorate_protocol::types::NodeId;
use quorate_protocol::view::View;
use quorate_protocol::wire::{Failure, FailureCode, WireError, decode_control, encode_control};
use quorate_report::findings::{Finding, FindingKind};
use serde::{Deserialize, Serialize};

use crate::health::{STALL_MIN, SharedHealth};
use crate::state::cluster::ClusterState;

/// The pause between rounds is the sum of these: 3 s for a small cluster, and 26 s for 100 nodes with 4,096 partitions.
pub(crate) const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_PER_MEMBER: Duration = Duration::from_millis(200);
const PAUSE_PER_PARTITION: Duration = Duration::from_millis(1);

/// The findings of one kind and severity.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct FindingCount {
    pub(crate) first: Finding,
    pub(crate) count: u32,
}

/// The result of the latest round.
#[derive(Debug, Default)]
pub(crate) struct FindingsCache {
    counts: Mutex<Option<Vec<FindingCount>>>,
    poller: Mutex<Poller>,
}

impl FindingsCache {
    pub(crate) fn get(&self) -> Option<Vec<FindingCount>> {
        self.counts.lock().clone()
    }

    /// Records the end of a round of the node `me`.
    pub(crate) fn set(&self, me: NodeId, counts: Option<Vec<FindingCount>>, outcome: &PollOutcome) {
        *self.counts.lock() = counts;
        self.poller.lock().record(me, outcome);
    }

    /// Returns the body of a `FindingsReply`. Fails if this node must not be the one that polls for the others.
    pub(crate) fn reply(&self, health: &SharedHealth) -> Result<Bytes, Failure> {
        let has_failed_disk = health.state().disk_failed_for.is_some();
        let is_offered = self.poller.lock().offers_result(has_failed_disk);
        match self.get() {
            Some(counts) if is_offered => Ok(encode_reply(&counts)),
            _ => Err(Failure::new(
                FailureCode::Unreadable,
                "this node is down or has no recent findings; ask another member",
            )),
        }
    }

    /// Returns whether most members are known to have no write stall, while this node's has lasted for `duration`.
    pub(crate) fn is_write_stall_local(&self, cluster: &ClusterState, duration: Duration) -> bool {
        let Some((view, counts)) = cluster.view().zip(self.get()) else { return false };
        let stalled =
            counts.iter().find(|count| count.first.kind == FindingKind::WriteStall).map_or(0, |count| count.count);
        // Fetched findings can be two rounds old, and would then lack the stalls that began together with this one.
        duration > STALL_MIN + 2 * pause(&view) && 2 * u64::from(stalled) < view.counted_members().count() as u64
    }
}

/// Encodes each [`FindingCount`] separately.
pub(crate) fn encode_reply(counts: &[FindingCount]) -> Bytes {
    encode_control(&counts.iter().map(|count| encode_control(count).to_vec()).collect::<Vec<_>>())
}

/// Decodes a `FindingsReply`. Skips the kinds that only a later release knows, whose own nodes report them.
pub(crate) fn decode_reply(body: &[u8]) -> Result<Vec<FindingCount>, WireError> {
    let counts: Vec<Vec<u8>> = decode_control(body, "findings")?;
    Ok(counts.iter().filter_map(|count| decode_control(count, "finding").ok()).collect())
}

pub(crate) fn pause(view: &View) -> Duration {
    let members = u32::try_from(view.roster.members().len()).unwrap_or(u32::MAX);
    PAUSE_MIN + PAUSE_PER_MEMBER * members + PAUSE_PER_PARTITION * view.layout.parameters().partitions
}
