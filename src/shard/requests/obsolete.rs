//! What of a read is obsolete.
//!
//! The copies of a read are of different times, and one owner may have heard of the end of what another still had. So
//! where they differ this node looks at its own copy and clock once more before it answers.

use quorate_protocol::version::{Context, Dot, Siblings, Version};
use quorate_protocol::wire::{Failure, FailureCode};

use super::operation::{Operation, Purpose, Reading, Role};
use crate::env::Broken;
use crate::local::{Copies, LocalCopy, has_lost_a_write, twins_of_replaced};

/// Whether a read passes over the copies of owners in doubt, this node's too. What only these have may have been
/// deleted and reaped since, and nothing tells but a clock that counts: a stand-in has none, and that of an owner in
/// doubt may be as old as its copy. No acknowledged write is missed for it, since R others are heard (rule 4). A write
/// has to replace such copies even so.
pub(super) fn shows_only_what_counts(copies: &Copies<'_>, operation: &Operation) -> bool {
    let shows = operation.reading.as_ref().is_some_and(|reading| reading.purpose == Purpose::Answer);
    let has_no_clock = operation.role == Role::StandIn || copies.doubts(operation.partition);
    shows && has_no_clock && !copies.ground.breaks(Broken::ShowUnjudged)
}

/// Whether a read heard of a version that this replica's clock covers and that some copy does not know: it is obsolete,
/// or that copy is behind. Or of one whose write was replaced under another dot.
pub(super) fn is_to_be_judged(copies: &Copies<'_>, operation: &Operation, reading: &Reading) -> bool {
    let state = copies.held.partitions.get(&operation.partition).filter(|_| operation.role == Role::Owner);
    let Some(state) = state.filter(|_| reading.judged_to != reading.get.changes()) else { return false };
    let (own, merged) = (reading.get.copy_of(operation.me), reading.get.merged());
    let known = |dot: Dot| match copies.ground.breaks(Broken::TrustEarlyCopies) {
        true => own.is_none_or(|own| own.knows(dot)),
        false => reading.get.is_known_to_all(dot),
    };
    let obsolete = |version: &Version| state.clock_of(&operation.key).covers_up_to(version.dot) && !known(version.dot);
    let first = copies.ground.first_policy(operation.address.table());
    // What is here has no twins that this replica knows of, so only what others have besides is looked up.
    let twins = || twins_of_replaced((state, &operation.key), first, merged, &Context::default());
    let keeps_twins = copies.ground.breaks(Broken::KeepTwins);
    let has_twins = || !keeps_twins && own.is_none_or(|own| !own.is_alike(merged)) && !twins().is_empty();
    merged.versions().iter().any(obsolete) || has_twins()
}

/// Why a read that has to be judged is not answered here. Without this node's copy a version that some owner lacks may
/// be one that it has yet to get, or one that is deleted and reaped: another owner can tell.
pub(super) fn cannot_judge(copies: &Copies<'_>, copy: &LocalCopy) -> Option<Failure> {
    let why = copy.as_ref().err().filter(|_| !copies.ground.breaks(Broken::ShowBesideUnreadable))?;
    let text = format!(
        "the copies of this item differ, and this node cannot read its own to tell what of them was deleted: {why}; \
         ask again, through another node"
    );
    Some(Failure::new(FailureCode::Unreadable, text))
}

/// Takes out of a read what this node's copy and clock show to be obsolete. Returns that copy when it has changed since
/// the read heard of it.
pub(super) fn retire_obsolete(copies: &Copies<'_>, operation: &mut Operation, copy: LocalCopy) -> Option<Siblings> {
    let reading = operation.reading.as_mut()?;
    reading.judged_to = reading.get.changes();
    let (Ok(copy), Some(state)) = (copy, copies.state_for(operation.partition, &operation.key)) else { return None };
    let item = copy.map(|held| held.item).unwrap_or_default();
    let clock = state.clock_of(&operation.key);
    if !has_lost_a_write(clock, &item, reading.get.merged()) {
        reading.get.retire(|dot| clock.covers_up_to(dot) && !item.knows(dot));
    }
    let first = copies.ground.first_policy(operation.address.table());
    let twins = twins_of_replaced((state, &operation.key), first, reading.get.merged(), &Context::default());
    if !copies.ground.breaks(Broken::KeepTwins) && !twins.is_empty() {
        reading.get.retire_twins(&twins);
    }
    (reading.get.copy_of(operation.me) != Some(&item)).then_some(item)
}
