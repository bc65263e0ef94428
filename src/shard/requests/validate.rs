//! Why a put is refused: for its table, its context, or what it would make of its item.

use quorate_protocol::types::Address;
use quorate_protocol::types::limits::{ITEM_BYTES_MAX, VERSIONS_MAX};
use quorate_protocol::version::{ConflictPolicy, Context, Siblings};
use quorate_protocol::wire::{Failure, FailureCode, Header, PutRequest};

/// The tables of data models are written by these alone. Whoever passed a request on has seen to it.
pub(super) fn check_table(address: &Address, header: &Header) -> Result<(), Failure> {
    let table = address.table();
    if !table.is_of_model() || header.is_by_model() || header.forwarded() {
        return Ok(());
    }
    let text = format!(
        "the table {table:?} belongs to the buckets of objects, and a plain write could lose some; use \
         `quorate object`, or another table; an export of it is restored by `quorate import --objects`"
    );
    Err(Failure::new(FailureCode::BadInput, text))
}

/// The context of a write names its client's last write by one dot, seen without the siblings beside it. Replacing it
/// puts an entry into the vector that covers the earlier dots of its actor too, so whoever does that must hold, or know
/// replaced, what those are: a coordinator that found the write nowhere would drop a sibling that nobody has seen.
pub(super) fn refuse_unfounded(item: &Siblings, context: &Context, policy: ConflictPolicy) -> Result<(), Failure> {
    match context.own {
        Some(own) if policy == ConflictPolicy::Siblings && !item.knows(own) => {
            let text = format!(
                "the write replaces {own}, its client's last one, and no replica that has that one could be read; \
                 nothing was written; ask again, or read the item and write with the context of that read"
            );
            Err(Failure::new(FailureCode::QuorumNotMet, text))
        }
        _ => Ok(()),
    }
}

/// Limits bind new client puts only; a merge never refuses.
pub(super) fn check_growth(
    item: &Siblings,
    context: &Context,
    request: &PutRequest,
    policy: ConflictPolicy,
) -> Result<(), Failure> {
    if policy == ConflictPolicy::LastWriterWins {
        return Ok(());
    }
    let kept = item.versions().iter().filter(|version| !context.covers(version.dot));
    let (count, bytes) = kept.fold((0, 0), |(count, bytes), version| (count + 1, bytes + version.value.len()));
    if count >= VERSIONS_MAX {
        let text = format!(
            "the item has {count} concurrent versions; the limit is {VERSIONS_MAX}: read it, merge them, and write the \
             result with the context of that read"
        );
        return Err(Failure::new(FailureCode::TooLarge, text));
    }
    let bytes = bytes + request.value.len();
    if bytes > ITEM_BYTES_MAX {
        let text = format!(
            "the item's {} versions would have {bytes} bytes; the limit is {ITEM_BYTES_MAX}: read it, merge them, and \
             write the result with the context of that read",
            count + 1
        );
        return Err(Failure::new(FailureCode::TooLarge, text));
    }
    Ok(())
}
