//! Logging of hints that cannot be delivered to their target. The shard limits the number of entries.

use quorate_protocol::view::View;
use quorate_shard::{OrphanHint, OrphanReason};

/// Logs an undeliverable hint with its target node, partition and key hash. The key itself is never logged.
pub(crate) fn log(view: &View, orphan: &OrphanHint) {
    let OrphanHint { target: home, partition, hash, reason } = orphan;
    let home = view.roster.name_of(*home);
    let hash = format!("{:016x}", hash.to_bits());
    match reason {
        OrphanReason::Corrupt => tracing::error!(
            home,
            %partition,
            hash,
            "a hint is damaged: it is kept aside, and its home gets the write from the other owners"
        ),
        OrphanReason::TargetNotOwner => {
            tracing::warn!(home, %partition, hash, "a hint's home is no member: the owners of its partition get it");
        }
    }
}
