//! Touches: puts that change the expiry of an item's live versions and nothing else.
//!
//! After a strict pre-read, the coordinator sets the expiry of each live version, with a timestamp by which replicas
//! merge the expiry. The version keeps its dot and its own timestamp, so a write that replaces it does so with or
//! without the touch: I8 (deletes are permanent). `src/docs/internals/deletes.md` lists the rules.
//!
//! A repeat that finds no value replicates a receipt before it says so, or another attempt could change a later value.
//! It writes no tombstone, which would win over a concurrent put in a last-writer-wins table.
//!
//! # Limitations
//!
//! A touch changes only the versions that its coordinator has read, and those that have kept an earlier expiry. An
//! attempt that is delayed on its way is stamped when it arrives, and can win over a later touch.

use quorate_protocol::formats::GatedFix;
use quorate_protocol::types::{Expiry, WallTime};
use quorate_protocol::version::{CausalContext, Dot, Receipt, Siblings, Version};
use quorate_protocol::wire::{Failure, FailureCode, PutRequest};

use super::operation::Operation;
use super::write::{add_receipt, resolve_expiry};
use crate::env::InjectedBug;
use crate::local::{ShardContext, StoredItem};

/// Runs the checks that are specific to a touch.
pub(super) fn validate_touch(request: &PutRequest) -> Result<(), Failure> {
    let has_extras = !request.value.is_empty() || !request.token.is_empty() || request.preserved_time.is_some();
    if has_extras || request.consistency.is_sloppy() || request.expires_at == Expiry::NEVER {
        let message = "invalid touch; send a strict quorum and an expiry, and no value, context or write time";
        return Err(Failure::new(FailureCode::BadInput, message));
    }
    Ok(())
}

/// Returns the reply to a touch of an absent item.
pub(super) fn no_value() -> Failure {
    Failure::new(FailureCode::Conflict, "cannot change the expiry: the item has no value")
}

/// Sets the expiry of the live versions of `item`, and returns the dot of one of them.
///
/// If there is none, a repeat returns [`Receipt::NO_VERSION`], and a first attempt fails without changing `item`.
pub(super) fn apply_touch(
    cx: &mut ShardContext<'_>,
    operation: &Operation,
    arrival: WallTime,
    existing: Option<&StoredItem>,
    item: &mut Siblings,
) -> Result<Dot, Failure> {
    let put = operation.request.put();
    let clock = cx.expiry_time();
    let requested = resolve_expiry(cx, &put.request, arrival);
    // Every owner must get the touch before the purge horizon passes either the old expiry or the new one.
    let cut = cx.env().purge.cut.wall_time();
    let mut now = clock.max(cut);
    let mut expires_at = requested.at_least(cut);
    if cx.env().has_bug(InjectedBug::TouchBelowCut) {
        now = clock;
    }
    if cx.env().has_bug(InjectedBug::ExpiryBelowCut) {
        expires_at = requested;
    }
    let touched = match cx.env().view.formats.enables(GatedFix::LastTouch) {
        true => item.touch(now, arrival.max(cut), expires_at),
        false => item.touch_by_count(now, expires_at),
    };
    let mut needs_receipt = put.is_repeat && cx.env().view.formats.enables(GatedFix::LastTouch);
    if cx.env().has_bug(InjectedBug::AbsentTouchWithoutReceipt) {
        needs_receipt = false;
    }
    let mut dot = touched.or(needs_receipt.then_some(Receipt::NO_VERSION)).ok_or_else(no_value)?;
    if cx.env().has_bug(InjectedBug::TouchMintsDot) {
        for original in item.visible(now).live {
            let hlc = item.hlc().tick(cut);
            item.replace(hlc, |version| version.dot == original.dot);
            dot = cx.mint(operation.item_ref(), existing, item);
            let policy = cx.env().initial_policy(operation.address.table());
            item.put(&CausalContext::default(), Version { dot, hlc, ..original }, policy);
        }
    }
    add_receipt(cx, put, dot, put.fingerprint(), item);
    Ok(dot)
}
