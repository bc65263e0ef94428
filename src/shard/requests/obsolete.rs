//! Keeps a get from returning versions that were deleted and reaped: I8 (deletes are permanent).
//!
//! The replies to a read are snapshots taken at different times. One owner may return a value, while another has
//! already seen its delete and reaped the tombstone. No tombstone is left to override the value, so a plain merge would
//! bring it back.
//!
//! The replies alone do not distinguish this case from an owner that has yet to receive a new write, but the partition
//! clock does. A version is *obsolete* if the coordinator's clock covers its dot while the coordinator's copy of the
//! item does not know that dot. So when the replies differ in such a version, the coordinator reads its local copy
//! again, compares it with the clock at that moment, and drops the obsolete versions before it replies.
//!
//! The same check drops duplicate dots. If two coordinators gave one write two dots and one of them has been replaced,
//! the other must not be returned either: I3 (retries are idempotent).

use quorate_protocol::version::{CausalContext, Dot, Siblings, Version};
use quorate_protocol::wire::{Failure, FailureCode};

use super::operation::{CoordinatorRole, Operation, ReadPurpose, ReadState};
use crate::env::InjectedBug;
use crate::local::{LocalCopy, ShardContext, duplicates_of_replaced, has_lost_a_write};

/// Returns whether the read must ignore the copies of unverified owners, including the local copy.
///
/// A version that only an unverified owner has may since have been deleted and reaped. Detecting that takes a
/// trustworthy partition clock. A fallback coordinator has no clock, and the clock of an unverified coordinator may be
/// as old as its data, so a get on either one ignores such copies. It cannot miss an acknowledged write as a result,
/// because it still needs R other replies: I4 (unknown is not absent).
///
/// A read before a write always uses these copies, because the write has to replace their versions too.
pub(super) fn ignores_unverified_replies(cx: &ShardContext<'_>, operation: &Operation) -> bool {
    let is_client_read = operation.read.as_ref().is_some_and(|read| read.purpose == ReadPurpose::ClientRead);
    let lacks_trusted_clock = operation.role == CoordinatorRole::Fallback || cx.is_unverified(operation.partition);
    is_client_read && lacks_trusted_clock && !cx.env.has_bug(InjectedBug::ShowUnjudged)
}

/// Returns whether the local copy must be read again before the get can reply.
///
/// That is the case if the merged item contains either of the following:
///
/// - A version that the local partition clock covers but that some reply does not know. Either the version is obsolete
///   or that replica is behind.
/// - A version whose write was replaced under another dot.
///
/// Returns `false` if the coordinator is a fallback, or if no reply has arrived since the last check.
pub(super) fn needs_obsolete_check(cx: &ShardContext<'_>, operation: &Operation, read: &ReadState) -> bool {
    let state = cx.local.partitions.get(&operation.partition).filter(|_| operation.role == CoordinatorRole::Owner);
    let Some(state) = state.filter(|_| read.checked_revision != read.quorum.revision()) else { return false };
    let (own, merged) = (read.quorum.copy_of(operation.local_slot), read.quorum.merged());
    let known = |dot: Dot| match cx.env.has_bug(InjectedBug::TrustEarlyCopies) {
        true => own.is_none_or(|own| own.knows(dot)),
        false => read.quorum.is_known_to_all(dot),
    };
    let obsolete = |version: &Version| state.clock_of(&operation.key).covers_up_to(version.dot) && !known(version.dot);
    let initial_policy = cx.env.initial_policy(operation.address.table());
    // Known duplicate dots have already been removed from the local copy, so search the change log only if the merged
    // item differs from that copy.
    let duplicates =
        || duplicates_of_replaced((state, &operation.key), initial_policy, merged, &CausalContext::default());
    let keeps_duplicates = cx.env.has_bug(InjectedBug::KeepTwins);
    let has_duplicates =
        || !keeps_duplicates && own.is_none_or(|own| !own.same_metadata(merged)) && !duplicates().is_empty();
    merged.versions().iter().any(obsolete) || has_duplicates()
}

/// Returns the failure to send to the client if the obsolete check cannot run because the local copy is unreadable.
///
/// Without the local copy, a version that some owner lacks could be either a write that has not reached that owner yet
/// or a value that was deleted and reaped. Another owner can decide, so the client should retry there.
pub(super) fn unreadable_copy_failure(cx: &ShardContext<'_>, local: &LocalCopy) -> Option<Failure> {
    let reason = local.as_ref().err().filter(|_| !cx.env.has_bug(InjectedBug::ShowBesideUnreadable))?;
    let message = format!(
        "the copies of this item differ, and this node cannot read its own to tell what of them was deleted: {reason}; \
         ask again, through another node"
    );
    Some(Failure::new(FailureCode::Unreadable, message))
}

/// Removes obsolete versions and replaced duplicate dots from the read's replies.
///
/// Returns the local copy if it differs from the local reply that the read quorum holds.
pub(super) fn retire_obsolete(cx: &ShardContext<'_>, operation: &mut Operation, local: LocalCopy) -> Option<Siblings> {
    let read = operation.read.as_mut()?;
    read.checked_revision = read.quorum.revision();
    let (Ok(local), Some(state)) = (local, cx.state_for(operation.partition, &operation.key)) else { return None };
    let item = local.map(|stored| stored.item).unwrap_or_default();
    let clock = state.clock_of(&operation.key);
    // If this replica has lost a write, its clock covers a dot that its copy does not know. That version looks obsolete
    // but is still live.
    if !has_lost_a_write(clock, &item, read.quorum.merged()) {
        read.quorum.retire(|dot| clock.covers_up_to(dot) && !item.knows(dot));
    }
    let initial_policy = cx.env.initial_policy(operation.address.table());
    let duplicates = duplicates_of_replaced(
        (state, &operation.key),
        initial_policy,
        read.quorum.merged(),
        &CausalContext::default(),
    );
    if !cx.env.has_bug(InjectedBug::KeepTwins) && !duplicates.is_empty() {
        read.quorum.retire_duplicates(&duplicates);
    }
    (read.quorum.copy_of(operation.local_slot) != Some(&item)).then_some(item)
}
