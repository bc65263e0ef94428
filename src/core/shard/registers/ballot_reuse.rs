//! The limits on a proposer's reuse of its ballot.
//!
//! A write that skips `Prepare` may leave no trace on the other owners. A read must therefore ask the proposer, or
//! rewrite the item if that is gone, unless these limits rule out such a write: I24 (reads settle writes). See "Final
//! proposals" in `src/docs/internals/linearizability.md`.

use quorate_protocol::register::{Ballot, ProposalKind, RegisterState};
use quorate_protocol::types::{TableClass, TableName};
use quorate_protocol::version::Siblings;

use crate::env::{InjectedBug, ShardEnv};

/// Returns whether the proposer of `item` may make another proposal under the same ballot.
///
/// The successor of an open proposal must reach all owners, or be gone for good, before any of them takes that proposal
/// for final or purges it.
pub(super) fn allows_successor(env: &ShardEnv, item: &Siblings) -> bool {
    let Some(proposal) = item.proposal_summary() else { return false };
    let mut is_recent = env.recent_cuts.front().is_none_or(|cut| proposal.purge_at >= *cut);
    if env.has_bug(InjectedBug::ReuseOldBallot) {
        is_recent = true;
    }
    if env.has_bug(InjectedBug::ReuseSealedBallot) {
        return is_recent;
    }
    match proposal.kind {
        ProposalKind::Open | ProposalKind::Recurring => is_recent,
        ProposalKind::Sealed => false,
    }
}

/// Returns the kind of the proposal that replaces `base` with `state`.
///
/// Any choice is safe. Sealing spares the reads a rewrite, and costs the next write a `Prepare`, so it suits a proposal
/// that is probably the item's last.
pub(super) fn next_kind(table: &TableName, ballot: Ballot, base: &Siblings, state: &RegisterState) -> ProposalKind {
    let Some(previous) = base.proposal_summary() else {
        // Most items are written once.
        return if TableClass::of(table.as_bytes()).expects_second_write() {
            ProposalKind::Open
        } else {
            ProposalKind::Sealed
        };
    };
    let is_same_ballot = base.proposal_id().ballot == ballot;
    let kind = if !state.is_changed() && !is_same_ballot {
        ProposalKind::Sealed
    } else if previous.kind == ProposalKind::Recurring || base.is_deleted() && !state.is_absent() {
        ProposalKind::Recurring
    } else if state.is_absent() {
        ProposalKind::Sealed
    } else {
        ProposalKind::Open
    };
    if is_same_ballot { kind.max(previous.kind) } else { kind }
}
