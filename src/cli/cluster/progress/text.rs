//! Formats the progress of a rebalance: a summary line, then one line per pending move or required action.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::types::NodeId;
use quorate_shard::ABSENT_AFTER;

use super::super::super::units;
use super::super::data_loss;
use super::super::label::{label_of, labels_of};
use super::state::{ChangeProgress, NonMemberReason, PendingTransfer};

/// The maximum number of pending transfers that are listed individually.
const LISTED_PARTITIONS_MAX: usize = 8;

/// Rebalance measurements that need repeated polling: throughput and the duration of outages.
#[derive(Debug, Default)]
pub(super) struct ProgressTrend {
    /// The bytes transferred and the time elapsed since polling started.
    pub(super) throughput: Option<(u64, Duration)>,
    /// The time for which each unresponsive member has not responded.
    pub(super) unresponsive: BTreeMap<NodeId, Duration>,
}

impl ChangeProgress {
    pub(super) fn to_text(&self, metadata: &ClusterMetadata, trend: &ProgressTrend) -> String {
        let mut lines = vec![self.summary(metadata, trend.throughput)];
        if !self.is_done() {
            lines.extend(self.transfer_lines(metadata));
        }
        lines.extend(self.departure_lines(metadata));
        lines.extend(
            self.unresponsive.iter().map(|node| self.unresponsive_line(metadata, *node, trend.unresponsive.get(node))),
        );
        lines.extend(self.non_members.iter().map(|(node, reason)| non_member_line(metadata, *node, *reason)));
        lines.join("\n") + "\n"
    }

    fn summary(&self, metadata: &ClusterMetadata, throughput: Option<(u64, Duration)>) -> String {
        let layout = metadata.layout();
        let by = if layout.author().is_empty() { String::new() } else { format!(" by {}", layout.author()) };
        let mut parts = vec![format!("layout {}{by}: ", layout.id())];
        if self.is_done() {
            parts.push("every copy is where it should be".to_owned());
            return parts.concat();
        }
        let started = self.pending.iter().filter(|pending| pending.started).count();
        parts.push(match self.copies {
            0 => "not done yet".to_owned(),
            copies => format!(
                "{} of {copies} copies moved, {started} under way, {} wait; {} of {}",
                self.moved(),
                self.pending.len() - started,
                units::bytes(self.bytes_transferred),
                units::bytes(self.bytes)
            ),
        });
        if let Some((bytes, time)) = throughput.filter(|(bytes, _)| *bytes > 0) {
            let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX).max(1);
            let rate = (bytes.saturating_mul(1_000) / millis).max(1);
            let left = Duration::from_secs((self.bytes - self.bytes_transferred) / rate);
            parts.push(format!(", {}/s, about {} left", units::bytes(rate), units::age(left)));
        }
        if layout.is_paused() {
            parts.push("; paused: `quorate cluster resume` goes on".to_owned());
        }
        parts.concat()
    }

    /// Returns lines that describe the pending transfers and what blocks them.
    fn transfer_lines(&self, metadata: &ClusterMetadata) -> Vec<String> {
        let (registry, layout) = (metadata.registry(), metadata.layout());
        let gone = layout.nodes().iter().filter(|node| registry.removal(**node).is_some());
        let mut lines: Vec<String> = gone
            .map(|node| {
                format!(
                    "{} is gone, and the layout still gives it partitions; `quorate cluster change` plans it anew",
                    label_of(registry, *node)
                )
            })
            .collect();
        if self.awaiting_loss_approval > 0 {
            let mut dead: Vec<String> =
                data_loss::awaiting_loss_approval(registry).map(|node| label_of(registry, node)).collect();
            dead.sort_unstable();
            lines.push(format!(
                "{} partitions wait: half of their copies or more are unverified or were given up ({}), and what only \
                 those had is lost; to accept that: `quorate cluster change --remove {} --dead --accept-loss`",
                self.awaiting_loss_approval,
                dead.join(" and "),
                dead.join(" --remove ")
            ));
        }
        for PendingTransfer { partition, to, started, waits_for } in self.pending.iter().take(LISTED_PARTITIONS_MAX) {
            let state = if *started { "copying" } else { "waits" };
            let waiting_for = match waits_for.is_empty() {
                true => String::new(),
                false => format!("; {} to come", labels_of(registry, waits_for.iter().copied())),
            };
            lines.push(format!("{partition} -> {}   {state}{waiting_for}", label_of(registry, *to)));
        }
        if self.pending.len() > LISTED_PARTITIONS_MAX {
            lines.push(format!("and {} more", self.pending.len() - LISTED_PARTITIONS_MAX));
        }
        if self.unsettled > 0 {
            lines.push(format!("{} partitions: their owners have yet to agree, or to answer", self.unsettled));
        }
        if self.draining > 0 {
            lines.push(format!("{} copies are given back by nodes that do not own them any more", self.draining));
        }
        lines
    }

    /// Returns one line for each member that is leaving or has left.
    fn departure_lines(&self, metadata: &ClusterMetadata) -> Vec<String> {
        let registry = metadata.registry();
        let leaving = self.leaving.iter().map(|leaving| {
            let remaining = match self.unresponsive.contains(&leaving.node) {
                true => "and does not say what it still has".to_owned(),
                false => format!("and has {} copies and {} hints to give away", leaving.copies, leaving.hints),
            };
            format!("{} is leaving, {remaining}", label_of(registry, leaving.node))
        });
        let left = self
            .left
            .iter()
            .map(|node| format!("{} holds nothing any more and has left; stop it", label_of(registry, *node)));
        leaving.chain(left).collect()
    }

    fn unresponsive_line(&self, metadata: &ClusterMetadata, node: NodeId, since: Option<&Duration>) -> String {
        let name = label_of(metadata.registry(), node);
        let since = since.filter(|since| since.as_secs() > 0);
        let when = match since.map(|since| ABSENT_AFTER.saturating_sub(*since)) {
            None => " after a minute".to_owned(),
            Some(left) if left.as_secs() > 0 => format!(" in about {}", units::age(left)),
            Some(_) => String::new(),
        };
        let since = since.map(|since| format!(" since {}", units::age(*since))).unwrap_or_default();
        let waits = match self.is_done() {
            true => String::new(),
            false => format!(": what waits for it goes on without it{when}, where others have it"),
        };
        format!(
            "{name} does not answer{since}{waits}; is it lost for good: `quorate cluster change --remove {name} --dead`"
        )
    }
}

/// Returns instructions for a node in the roster that responds but has not joined this cluster.
fn non_member_line(metadata: &ClusterMetadata, node: NodeId, reason: NonMemberReason) -> String {
    let (name, layout) = (label_of(metadata.registry(), node), metadata.layout().id());
    let address = metadata.registry().member(node).map(|member| member.address.to_string()).unwrap_or_default();
    let reason = match reason {
        NonMemberReason::NotJoined => "has an empty disk, and waits; it joins",
        NonMemberReason::OtherCluster => {
            "belongs to another cluster; stop it, empty its data directory, start it again, and it joins"
        }
    };
    format!("{name} {reason} with `quorate cluster change --add {name}={address} --commit {layout}`")
}
