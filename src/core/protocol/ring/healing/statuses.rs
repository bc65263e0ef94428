//! The input of healing, as it follows from the status reports of the members.

use core::time::Duration;

use super::{DiskUsage, HealingInput, HealingReport};
use crate::ring::{Layout, Roster};
use crate::types::WallTime;
use crate::wire::{CopyRole, NodeMoves, NodeStatus};

impl HealingInput {
    /// Returns the input for the members in `roster` that have `reported` as members, or `None` if none has.
    #[must_use]
    pub fn from_statuses(
        roster: &Roster,
        layout: &Layout,
        write_quorum: u8,
        reported: &[(&NodeStatus, &NodeMoves)],
    ) -> Option<Self> {
        let statuses = || reported.iter().map(|(status, _)| *status);
        let stored: u128 = statuses().map(|status| u128::from(status.stored_bytes)).sum();
        let chunks: u128 =
            statuses().flat_map(|status| &status.health.chunks).map(|chunks| u128::from(chunks.bytes)).sum();
        let percent = |part: u128| u64::try_from((part * 100).div_ceil(stored.max(1)).min(100)).unwrap_or(100);
        let report = |status: &NodeStatus, moves: &NodeMoves| {
            let health = &status.health;
            let can_serve = status.is_admitted() && !health.is_unhealthy() && !health.replicas.is_stopping;
            let copies = moves.copies.iter().filter(|copy| copy.role != CopyRole::NotOwner);
            let sets = health.replicas.moving_sets.iter();
            // A node with an empty disk is verified once it has copied the partitions that it still owns.
            let started_ms = health.reported_at_ms.saturating_sub(status.uptime_s.saturating_mul(1_000));
            let out = layout.healing().out.get(&status.node);
            let has_new_disk = status.generation.as_u64() == 1 && out.is_some_and(|out| out.since_ms < started_ms);
            HealingReport {
                layout: moves.layout,
                down_for: health.down_for.iter().copied().collect(),
                failed_shard_links: health.failed_shard_links.iter().copied().collect(),
                disk_failed_for: health.disk_failed_for,
                serving_for: if can_serve { health.member_for } else { None },
                is_moving: copies.clone().any(|copy| copy.is_moving),
                current_sets: sets.filter_map(|(partition, sets)| Some((*partition, sets.first()?.clone()))).collect(),
                has_lost_data: has_new_disk || status.unverified || copies.clone().any(|copy| copy.unverified),
                copies: copies.map(|copy| (copy.partition, copy.bytes)).collect(),
                disks: disks(status, percent(stored.saturating_sub(chunks)), percent(chunks)).unwrap_or_default(),
                purge: status.purge.as_ref().map_or_default(|purge| purge.status.clone()),
            }
        };
        // While a change of the setting spreads, the most cautious value applies. A failed disk cannot store it.
        let has_disk = |status: &&NodeStatus| status.health.disk_failed_for.is_none();
        let is_any_working = statuses().any(|status| has_disk(&status));
        let heal_after = statuses()
            .filter(|status| has_disk(status) || !is_any_working)
            .try_fold(Duration::ZERO, |longest, status| Some(longest.max(status.settings.effective?.heal_after()?)));
        let mut times: Vec<_> = statuses().map(|status| status.health.reported_at_ms).collect();
        times.sort_unstable();
        Some(Self {
            layout: layout.clone(),
            members: roster.members().to_vec(),
            reports: reported.iter().map(|(status, moves)| (status.node, report(status, moves))).collect(),
            heal_after,
            write_quorum,
            now: WallTime::from_millis(*times.get(times.len() / 2)?),
        })
    }
}

/// Returns a node's file systems, given the percentages of the cluster's bytes that are in databases and chunk files.
fn disks(status: &NodeStatus, data_percent: u64, chunk_percent: u64) -> Option<Vec<DiskUsage>> {
    let chunks = status.health.chunks.as_ref()?;
    let is_separate = chunks.separate_file_system.is_some();
    let data = DiskUsage {
        used: status.health.disk_used?,
        free: status.disk_free,
        reserve: status.disk_reserve,
        share_percent: if is_separate { data_percent } else { 100 },
    };
    // A file system can also be full for lack of inodes.
    let free = if chunks.is_full { 0 } else { chunks.free };
    Some(vec![data, DiskUsage { used: chunks.used, free, reserve: chunks.reserve, share_percent: chunk_percent }])
}
