//! Formats the progress of a rebalance: a summary line, then one line per pending move or required action.

use std::time::Duration;

use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::types::limits::ABSENT_AFTER;
use quorate_protocol::types::{NodeId, plural};

use super::{ChangeProgress, NonMemberReason, PendingTransfer};
use crate::findings::{removal_advice, with_stop_check};
use crate::label::{label_of, labels_of};
use crate::member_report::ALIVE_TO_PEERS;
use crate::{data_loss, units};

/// The maximum number of unfinished partition transfers that `cluster progress` lists individually.
const LISTED_PARTITIONS_MAX: usize = 8;

impl ChangeProgress {
    /// Builds the output of `cluster progress`. `throughput` has the bytes and the time since polling began.
    #[must_use]
    pub fn to_text(&self, metadata: &ClusterMetadata, throughput: Option<(u64, Duration)>) -> String {
        let layout = metadata.layout();
        let by = if layout.author().is_empty() { String::new() } else { format!(" by {}", layout.author()) };
        let summary = format!("layout {}{by}: {}", layout.id(), self.summary(metadata, throughput));
        [vec![summary], self.move_lines(metadata), self.member_lines(metadata)].concat().join("\n") + "\n"
    }

    /// Describes the unfinished transfers and the members that leave.
    #[must_use]
    pub fn move_lines(&self, metadata: &ClusterMetadata) -> Vec<String> {
        let transfers = if self.is_done() { Vec::new() } else { self.transfer_lines(metadata) };
        [transfers, self.departure_lines(metadata)].concat()
    }

    /// Returns advice about each member that does not respond or has not joined.
    #[must_use]
    pub fn member_lines(&self, metadata: &ClusterMetadata) -> Vec<String> {
        let unresponsive = self.unresponsive.iter().map(|node| self.unresponsive_line(metadata, *node));
        unresponsive
            .chain(self.non_members.iter().map(|(node, reason)| non_member_line(metadata, *node, *reason)))
            .collect()
    }

    /// Returns the totals of the rebalance as one line.
    #[must_use]
    pub fn summary(&self, metadata: &ClusterMetadata, throughput: Option<(u64, Duration)>) -> String {
        if self.is_done() {
            return "all replicas are in place".to_owned();
        }
        let started = self.pending.iter().filter(|pending| pending.started).count();
        let mut parts = vec![match self.copies {
            0 => "in progress".to_owned(),
            copies => format!(
                "{} of {} moved, {started} in progress, {} waiting; {} of {}",
                self.moved(),
                plural(copies, "replica"),
                self.pending.len() - started,
                units::bytes(self.bytes_transferred),
                units::bytes(self.bytes)
            ),
        }];
        if let Some((bytes, time)) = throughput.filter(|(bytes, _)| *bytes > 0) {
            let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX).max(1);
            let rate = (bytes.saturating_mul(1_000) / millis).max(1);
            let left = Duration::from_secs((self.bytes - self.bytes_transferred) / rate);
            parts.push(format!(", {}/s, about {} left", units::bytes(rate), units::age(left)));
        }
        if metadata.layout().is_paused() {
            parts.push("; paused, continue with `quorate cluster resume`".to_owned());
        }
        parts.concat()
    }

    /// Returns lines that describe the unfinished partition transfers of a rebalance and what blocks them.
    fn transfer_lines(&self, metadata: &ClusterMetadata) -> Vec<String> {
        let registry = metadata.registry();
        let layout = metadata.layout();
        let removed = layout.nodes().iter().filter(|node| registry.removal(**node).is_some());
        let mut lines: Vec<String> = removed
            .map(|node| {
                format!(
                    "{} was removed, but the layout still assigns it partitions; run `quorate cluster change` to \
                     plan a new layout",
                    label_of(registry, *node)
                )
            })
            .collect();
        if self.awaiting_loss_approval > 0 {
            let mut dead: Vec<String> =
                data_loss::awaiting_loss_approval(registry).map(|node| label_of(registry, node)).collect();
            dead.sort_unstable();
            lines.push(format!(
                "{} blocked: half or more of the replicas are unverified or dead ({}), and writes that \
                 only they stored are lost; to accept the loss, run `quorate cluster change --remove {} --dead \
                 --accept-loss`",
                plural(self.awaiting_loss_approval, "partition"),
                dead.join(" and "),
                dead.join(" --remove ")
            ));
        }
        for pending in self.pending.iter().take(LISTED_PARTITIONS_MAX) {
            let PendingTransfer { partition, to, started, waits_for, unverified } = pending;
            let state = if *started { "copying" } else { "pending" };
            let waiting_for = match waits_for.is_empty() {
                true => String::new(),
                false => format!("; waiting for {}", labels_of(registry, waits_for.iter().copied())),
            };
            let unverified = match unverified.is_empty() {
                true => String::new(),
                false => format!(
                    " (unverified or part of a majority loss: {})",
                    labels_of(registry, unverified.iter().copied())
                ),
            };
            lines.push(format!("{partition} -> {}   {state}{waiting_for}{unverified}", label_of(registry, *to)));
        }
        if self.pending.len() > LISTED_PARTITIONS_MAX {
            lines.push(format!("and {} more", self.pending.len() - LISTED_PARTITIONS_MAX));
        }
        if self.unsettled > 0 {
            lines.push(format!(
                "waiting for the owners of {} to respond or confirm the move",
                plural(self.unsettled, "partition")
            ));
        }
        if self.draining > 0 {
            lines.push(format!("{} left to drain from former owners", plural(self.draining, "replica")));
        }
        if self.pinned > 0 {
            lines.push(format!(
                "{} kept for a backup that is running, for ten minutes at most",
                plural(self.pinned, "replica")
            ));
        }
        lines
    }

    /// Returns one line for each member that is leaving or has left.
    fn departure_lines(&self, metadata: &ClusterMetadata) -> Vec<String> {
        let registry = metadata.registry();
        let leaving = self.leaving.iter().map(|leaving| {
            let remaining = match self.unresponsive.contains(&leaving.node) {
                true => "remaining data unknown".to_owned(),
                false => format!(
                    "{} and {} left to hand off",
                    plural(leaving.copies, "replica"),
                    plural(leaving.hints, "hint")
                ),
            };
            format!("{} is leaving: {remaining}", label_of(registry, leaving.node))
        });
        let left = self.left.iter().map(|node| {
            format!("{} has drained and left the cluster; it exits automatically", label_of(registry, *node))
        });
        leaving.chain(left).collect()
    }

    fn unresponsive_line(&self, metadata: &ClusterMetadata, node: NodeId) -> String {
        let name = label_of(metadata.registry(), node);
        if self.alive_to_peers.contains(&node) {
            return format!("{name} is not responding: it {ALIVE_TO_PEERS}");
        }
        let down_for = self.down_for.get(&node).copied();
        let since = down_for.filter(|since| since.as_secs() > 0);
        let when = match since.map(|since| ABSENT_AFTER.saturating_sub(since)) {
            _ if metadata.layout().is_out(node) => String::new(),
            None => " after a minute".to_owned(),
            Some(left) if left.as_secs() > 0 => format!(" in about {}", units::age(left)),
            Some(_) => String::new(),
        };
        let since = since.map_or_default(|since| format!(" (for {})", units::age(since)));
        let waits = match self.is_done() {
            true => String::new(),
            false if self.required.contains(&node) => "; the change cannot finish until it returns".to_owned(),
            false => format!("; the current moves continue without it{when}"),
        };
        let removal = removal_advice(&name, down_for).map(|advice| format!("; {}", with_stop_check(&advice, &name)));
        let removal = removal.unwrap_or_default();
        let out = if metadata.layout().is_out(node) { "out and " } else { "" };
        format!("{name} is {out}not responding{since}{waits}; start it again{removal}")
    }
}

/// Returns advice for the operator about a node that is on the member list and responds, but has not joined this
/// cluster.
fn non_member_line(metadata: &ClusterMetadata, node: NodeId, reason: NonMemberReason) -> String {
    let name = label_of(metadata.registry(), node);
    let layout = metadata.layout().id();
    let address = metadata.registry().member(node).map_or_default(|member| member.address.to_string());
    let reason = match reason {
        NonMemberReason::NotJoined => "has an empty data directory; unless it rejoins through its seeds, add it",
        NonMemberReason::ConflictingParameters => {
            return format!("{name} has other ring parameters; keep its data, and see `quorate status` for the cause");
        }
        NonMemberReason::OtherCluster => {
            "belongs to another cluster; only if that cluster can spare its data, which `quorate cluster can-stop` \
             checks there, restart it with an empty data directory, and add it"
        }
    };
    format!("{name} {reason} with `quorate cluster change --add {name}={address} --commit {layout}`")
}
