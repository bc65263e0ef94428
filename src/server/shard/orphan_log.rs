//! Logging of hints that cannot be delivered to their target. The shard limits the number of entries.

use quorate_protocol::view::View;
use quorate_shard::{OrphanHint, OrphanReason};

/// Logs an undeliverable hint with its target node, partition and key hash. The key itself is never logged.
pub(crate) fn log(view: &View, orphan: &OrphanHint) {
    let OrphanHint { target: target_node, partition, hash, reason } = orphan;
    let target_node = view.roster.name_of(*target_node);
    let hash = format!("{:016x}", hash.to_bits());
    match reason {
        OrphanReason::Corrupt => tracing::error!(
            target_node,
            %partition,
            hash,
            "quarantined a corrupt hint; its target will receive the write from the other owners"
        ),
        OrphanReason::TargetNotOwner => {
            tracing::warn!(
                target_node,
                %partition,
                hash,
                "a hint's target no longer owns the partition; redirecting the hint to the current owners"
            );
        }
    }
}
