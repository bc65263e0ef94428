//! What of a read is obsolete.
//!
//! The copies of a read are of different times, and one owner may have heard of the end of what another still had. So
//! where they differ this node looks at its own copy and clock once more before it answers.

use quorate_protocol::version::{CausalContext, Dot, Siblings, Version};
use quorate_protocol::wire::{Failure, FailureCode};

use super::operation::{CoordinatorRole, Operation, ReadPurpose, ReadState};
use crate::env::InjectedBug;
use crate::local::{LocalCopy, ShardContext, duplicates_of_replaced, has_lost_a_write};

/// Whether a read passes over the copies of owners in doubt, this node's too. What only these have may have been
/// deleted and reaped since, and nothing tells but a clock that counts: a stand-in has none, and that of an owner in
/// doubt may be as old as its copy. No acknowledged write is missed for it, since R others are heard (rule 4). A write
/// has to replace such copies even so.
pub(super) fn shows_only_what_counts(cx: &ShardContext<'_>, operation: &Operation) -> bool {
    let shows = operation.read.as_ref().is_some_and(|read| read.purpose == ReadPurpose::ClientRead);
    let has_no_clock = operation.role == CoordinatorRole::Fallback || cx.is_unverified(operation.partition);
    shows && has_no_clock && !cx.env.has_bug(InjectedBug::ShowUnjudged)
}

/// Whether a read heard of a version that this replica's clock covers and that some copy does not know: it is obsolete,
/// or that copy is behind. Or of one whose write was replaced under another dot.
pub(super) fn is_to_be_judged(cx: &ShardContext<'_>, operation: &Operation, read: &ReadState) -> bool {
    let state = cx.local.partitions.get(&operation.partition).filter(|_| operation.role == CoordinatorRole::Owner);
    let Some(state) = state.filter(|_| read.checked_changes != read.quorum.revision()) else { return false };
    let (own, merged) = (read.quorum.copy_of(operation.local_slot), read.quorum.merged());
    let known = |dot: Dot| match cx.env.has_bug(InjectedBug::TrustEarlyCopies) {
        true => own.is_none_or(|own| own.knows(dot)),
        false => read.quorum.is_known_to_all(dot),
    };
    let obsolete = |version: &Version| state.clock_of(&operation.key).covers_up_to(version.dot) && !known(version.dot);
    let initial_policy = cx.env.initial_policy(operation.address.table());
    // What is here has no twins that this replica knows of, so only what others have besides is looked up.
    let duplicates =
        || duplicates_of_replaced((state, &operation.key), initial_policy, merged, &CausalContext::default());
    let keeps_duplicates = cx.env.has_bug(InjectedBug::KeepTwins);
    let has_duplicates =
        || !keeps_duplicates && own.is_none_or(|own| !own.same_metadata(merged)) && !duplicates().is_empty();
    merged.versions().iter().any(obsolete) || has_duplicates()
}

/// Why a read that has to be judged is not answered here. Without this node's copy a version that some owner lacks may
/// be one that it has yet to get, or one that is deleted and reaped: another owner can tell.
pub(super) fn cannot_judge(cx: &ShardContext<'_>, local: &LocalCopy) -> Option<Failure> {
    let reason = local.as_ref().err().filter(|_| !cx.env.has_bug(InjectedBug::ShowBesideUnreadable))?;
    let message = format!(
        "the copies of this item differ, and this node cannot read its own to tell what of them was deleted: {reason}; \
         ask again, through another node"
    );
    Some(Failure::new(FailureCode::Unreadable, message))
}

/// Takes out of a read what this node's copy and clock show to be obsolete. Returns that copy when it has changed since
/// the read heard of it.
pub(super) fn retire_obsolete(cx: &ShardContext<'_>, operation: &mut Operation, local: LocalCopy) -> Option<Siblings> {
    let read = operation.read.as_mut()?;
    read.checked_changes = read.quorum.revision();
    let (Ok(local), Some(state)) = (local, cx.state_for(operation.partition, &operation.key)) else { return None };
    let item = local.map(|stored| stored.item).unwrap_or_default();
    let clock = state.clock_of(&operation.key);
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
