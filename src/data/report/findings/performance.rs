//! Findings about slow disks, lossy links and uneven partitions, which cost time and not availability.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Finding, FindingKind, Observation};
use crate::units;

/// The fsync time from which a disk is slow if it also takes [`SLOW_FACTOR`] times as long as the fastest other one.
const FSYNC_SLOW: Duration = Duration::from_millis(25);
const SLOW_FACTOR: u32 = 5;
/// The fsync time from which a disk is slow even if all are.
const FSYNC_VERY_SLOW: Duration = Duration::from_millis(250);
/// The percentage of lost packets from which a link is lossy. Congestion control alone causes less.
const LOSS_PERCENT_MIN: u8 = 3;
/// A partition is skewed if it is larger than this, and than [`SKEW_FACTOR`] times the median.
const SKEW_BYTES_MIN: u64 = 1 << 30;
const SKEW_FACTOR: u64 = 4;

pub(super) fn check(observation: &Observation<'_>, found: &mut Vec<Finding>) {
    let fastest = observation.responding().filter_map(|(_, status)| status.health.performance.fsync_time).min();
    for (member, status) in observation.responding().filter(|(_, status)| !status.health.is_unhealthy()) {
        let name = &status.name;
        let performance = &status.health.performance;
        if let Some((time, fastest)) = performance.fsync_time.zip(fastest)
            && (time >= FSYNC_VERY_SLOW || time >= FSYNC_SLOW.max(fastest.saturating_mul(SLOW_FACTOR)))
        {
            let [time, fastest] = [time, fastest].map(units::latency);
            let summary = format!("an fsync takes {time} on {name}, and {fastest} on the fastest node");
            found.push(Finding::new(FindingKind::SlowDisk, summary).about(member));
        }
        let lossy = performance.packet_loss.iter().filter(|(_, percent)| *percent >= LOSS_PERCENT_MIN);
        let links: Vec<_> = lossy
            .filter_map(|(node, percent)| {
                let peer = status.peers.iter().find(|peer| peer.node == *node && peer.connected)?;
                Some(format!("{percent}% of its packets to {}", peer.name))
            })
            .collect();
        if !links.is_empty() {
            found
                .push(Finding::new(FindingKind::LossyLink, format!("{name} loses {}", links.join(", "))).about(member));
        }
    }
    found.extend(partition_skew(observation));
}

/// Names no table, because findings are shown without credentials.
fn partition_skew(observation: &Observation<'_>) -> Option<Finding> {
    let mut sizes = BTreeMap::new();
    for copy in observation.reports.values().filter_map(|report| report.moves.as_ref()).flat_map(|moves| &moves.copies)
    {
        let size = sizes.entry(copy.partition).or_insert(0);
        *size = copy.bytes.max(*size);
    }
    let mut sizes: Vec<_> = sizes.into_iter().map(|(partition, bytes)| (bytes, partition)).collect();
    sizes.sort_unstable();
    let (largest, partition) = *sizes.last()?;
    let (median, _) = sizes[(sizes.len() - 1) / 2];
    (largest > SKEW_BYTES_MIN.max(median.saturating_mul(SKEW_FACTOR))).then(|| {
        let [largest, median] = [largest, median].map(units::bytes);
        Finding::new(
            FindingKind::PartitionSkew,
            format!("partition {partition} has {largest}, and the median {median}"),
        )
    })
}
