//! The recent fsync time and packet loss of a node, from which the findings `slow_disk` and `lossy_link` follow.
//!
//! Quorums hide one slow node from most requests, so these faults rarely appear in a trace. A figure is the lower one
//! of the last two intervals, which keeps a single stall or burst from being reported.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{NodePerformance, SAMPLE_INTERVAL};
use quorate_storage::SharedStats;
use quorate_transport::TransportStats;

use super::measurements::Measurements;

/// The number of packets that a link must lose in an interval for its rate to mean anything.
const LOST_PACKETS_MIN: u64 = 4;

/// The counters from which the figures of an interval are derived.
#[derive(Default)]
struct Totals {
    fsyncs: u64,
    fsync_seconds: f64,
    /// The sent and the lost packets of the open connections to each member.
    packets: BTreeMap<NodeId, [u64; 2]>,
}

impl Totals {
    fn since(&self, earlier: &Self) -> NodePerformance {
        let fsyncs = self.fsyncs.saturating_sub(earlier.fsyncs);
        let fsync_time = Duration::try_from_secs_f64((self.fsync_seconds - earlier.fsync_seconds) / fsyncs as f64).ok();
        let loss = |(node, [sent, lost]): (&NodeId, &[u64; 2])| {
            let [sent_before, lost_before] = earlier.packets.get(node)?;
            let lost = lost.checked_sub(*lost_before).filter(|lost| *lost >= LOST_PACKETS_MIN)?;
            let percent = (100 * lost).checked_div(sent.checked_sub(*sent_before)?)?;
            Some((*node, u8::try_from(percent.min(100)).ok()?))
        };
        NodePerformance { fsync_time, packet_loss: self.packets.iter().filter_map(loss).collect() }
    }
}

/// Updates the figures until the node stops.
pub(crate) async fn run(
    measurements: Arc<Measurements>,
    storage_stats: Arc<SharedStats>,
    transport: Arc<TransportStats>,
) {
    let mut totals = Totals::default();
    let mut previous = NodePerformance::default();
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let fsyncs = storage_stats.snapshot().fsync_times;
        let now = Totals { fsyncs: fsyncs.count(), fsync_seconds: fsyncs.sum(), packets: transport.packets_by_node() };
        let latest = now.since(&totals);
        let lasting = |(node, percent): &(NodeId, u8)| {
            previous
                .packet_loss
                .iter()
                .find(|(other, _)| other == node)
                .map(|(_, before)| (*node, *percent.min(before)))
        };
        let packet_loss = latest.packet_loss.iter().filter_map(lasting).collect();
        let fsync_time = latest.fsync_time.min(previous.fsync_time);
        *measurements.performance.lock() = NodePerformance { fsync_time, packet_loss };
        totals = now;
        previous = latest;
    }
}
