//! Leaving the cluster, for H11 (removal needs a drain or consent).
//!
//! 1. The layout lists the node as leaving, and its shards hand over all data.
//! 2. If watches are reading its feed logs, the node stores a marker and closes the logs. It can then no longer stay.
//!    It delays its removal, because the other members would disconnect it, and the watches would count the logs as
//!    lost.
//! 3. It records its own permanent removal, and sends that to the members until one confirms it. Then it stops.

use core::time::Duration;
use std::sync::Arc;

use bytes::Bytes;

use super::{
    Control, ControlEvent, ControlOutput, ControlRecord, ControlRecords, ControlReport, ShardUpdate, StopReason, others,
};
use crate::ring::{ClusterMetadata, Removal, RemovedBy};
use crate::types::{Instant, NodeId, Now};

/// The interval at which a leaving node checks whether it still holds data, or repeats its removal.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for which a leaving node lets watches read its closed feed logs before it announces its departure.
const FEED_DRAIN_TIME_MAX: Duration = Duration::from_secs(60);

/// The progress of a node in leaving the cluster.
#[derive(Debug)]
pub(super) struct Departure {
    checked_at: Instant,
    /// The time at which the node closed its feed logs, or at which this process found the marker.
    feed_closed_at: Option<Instant>,
    /// Whether another member has the node's removal.
    is_confirmed: bool,
}

impl Departure {
    pub(super) fn new(now: Instant, records: &ControlRecords) -> Self {
        let feed_closed_at = records.contains_key(&ControlRecord::FeedClosed).then_some(now);
        Self { checked_at: Instant::default(), feed_closed_at, is_confirmed: false }
    }

    pub(super) const fn confirm(&mut self) {
        self.is_confirmed = true;
    }
}

impl Control {
    /// Runs the timers of a departure. Returns whether its next step needs the reports of the shards.
    pub(super) fn poll_departure(&mut self, now: Now) -> bool {
        let Some(metadata) = self.metadata().filter(|metadata| self.is_leaving(metadata)) else { return false };
        if now.instant.since(self.departure.checked_at) < CHECK_INTERVAL {
            return false;
        }
        self.departure.checked_at = now.instant;
        if metadata.registry().removal(self.config.me).is_some() {
            self.send_metadata_to_all();
            if self.departure.is_confirmed {
                self.stop(StopReason::Left);
            }
            return false;
        }
        if let Some(closed_at) = self.departure.feed_closed_at {
            // This is repeated, because the shards of a restarted node do not know it.
            self.tell_shards(ShardUpdate::CloseFeed);
            if now.instant.since(closed_at) >= self.config.hooks.feed_drain_time(FEED_DRAIN_TIME_MAX) {
                self.merge_and_send(now, &with_own_removal(&metadata, self.config.me));
                return false;
            }
        }
        true
    }

    /// Closes the feed logs or removes this node, if it is leaving and `reports` allow that.
    pub(super) fn continue_departure(&mut self, now: Now, reports: &[ControlReport]) {
        let Some(metadata) = self.metadata().filter(|metadata| self.is_leaving(metadata)) else { return };
        let is_feed_closed = self.departure.feed_closed_at.is_some();
        let is_drained = is_feed_closed || reports.iter().all(|report| report.has_left);
        if !is_drained || metadata.registry().removal(self.config.me).is_some() {
            return;
        }
        if reports.iter().all(|report| !report.has_feed_readers) {
            self.merge_and_send(now, &with_own_removal(&metadata, self.config.me));
        } else if !is_feed_closed {
            self.persist(ControlRecord::FeedClosed, Bytes::new());
            self.departure.feed_closed_at = Some(now.instant);
            self.emit(ControlOutput::Log(ControlEvent::FeedClosed));
            self.tell_shards(ShardUpdate::CloseFeed);
        }
    }

    /// Returns `metadata`, with this node's removal if it cancels a departure after the feed logs were closed. Watches
    /// have been told that this node acknowledges nothing more.
    pub(super) fn keep_departure(&self, metadata: ClusterMetadata) -> ClusterMetadata {
        if self.departure.feed_closed_at.is_some() && !metadata.layout().leaving().contains(&self.config.me) {
            return with_own_removal(&metadata, self.config.me);
        }
        metadata
    }

    /// Stops a process that has started with its removal by `by` in `metadata`.
    pub(super) fn stop_after_removal(&mut self, by: RemovedBy, metadata: Arc<ClusterMetadata>) {
        // A removed seed can forge this removal, in order to have the rest of its metadata delivered.
        let is_confirmed = |member: &NodeId| self.snapshot.quarantine.check(Some(*member)).is_ok();
        let recipients = match by {
            RemovedBy::Itself => others(&metadata, self.config.me).filter(is_confirmed).collect(),
            RemovedBy::Admin(_) => Vec::new(),
        };
        self.stop(StopReason::Removed { by, metadata, recipients });
    }

    fn is_leaving(&self, metadata: &ClusterMetadata) -> bool {
        // A later layout omits a node that has removed itself, which may still be waiting for its confirmation.
        let removal = metadata.registry().removal(self.config.me);
        metadata.layout().leaving().contains(&self.config.me)
            || self.departure.feed_closed_at.is_some()
            || removal.is_some_and(|removal| removal.by == RemovedBy::Itself)
    }
}

/// Returns `metadata` with the record that the node `me` has left the cluster.
fn with_own_removal(metadata: &ClusterMetadata, me: NodeId) -> ClusterMetadata {
    let registry = metadata.registry().clone().with_removal(me, Removal { by: RemovedBy::Itself, accept_loss: false });
    metadata.clone().join(metadata.next(registry, metadata.layout().clone()).expect("the layout is unchanged"))
}
