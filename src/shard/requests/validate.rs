//! Why a put is refused: for its table, its context, or what it would make of its item.

use quorate_protocol::types::Address;
use quorate_protocol::types::limits::{ITEM_BYTES_MAX, VERSIONS_MAX};
use quorate_protocol::version::{CausalContext, ConflictPolicy, Siblings};
use quorate_protocol::wire::{Failure, FailureCode, Header, PutRequest};

/// The tables of data models are written by these alone. Whoever passed a request on has seen to it.
pub(super) fn validate_table(address: &Address, header: &Header) -> Result<(), Failure> {
    let table = address.table();
    if !table.is_model_table() || header.is_model_write() || header.forwarded() {
        return Ok(());
    }
    let message = format!(
        "the table {table:?} belongs to the buckets of objects, and a plain write could lose some; use \
         `quorate object`, or another table; an export of it is restored by `quorate import --objects`"
    );
    Err(Failure::new(FailureCode::BadInput, message))
}

/// The context of a write names its client's last write by one dot, seen without the siblings beside it. Replacing it
/// puts an entry into the vector that covers the earlier dots of its actor too, so whoever does that must hold, or know
/// replaced, what those are: a coordinator that found the write nowhere would drop a sibling that nobody has seen.
pub(super) fn validate_context(
    item: &Siblings,
    context: &CausalContext,
    policy: ConflictPolicy,
) -> Result<(), Failure> {
    match context.own {
        Some(own_dot) if policy == ConflictPolicy::Siblings && !item.knows(own_dot) => {
            let message = format!(
                "the write replaces {own_dot}, its client's last one, and no replica that has that one could be read; \
                 nothing was written; ask again, or read the item and write with the context of that read"
            );
            Err(Failure::new(FailureCode::QuorumNotMet, message))
        }
        _ => Ok(()),
    }
}

/// Limits bind new client puts only; a merge never refuses.
pub(super) fn validate_item_limits(
    item: &Siblings,
    context: &CausalContext,
    request: &PutRequest,
    policy: ConflictPolicy,
) -> Result<(), Failure> {
    if policy == ConflictPolicy::LastWriterWins {
        return Ok(());
    }
    let surviving = item.versions().iter().filter(|version| !context.covers(version.dot));
    let (count, bytes) = surviving.fold((0, 0), |(count, bytes), version| (count + 1, bytes + version.value.len()));
    if count >= VERSIONS_MAX {
        let message = format!(
            "the item has {count} concurrent versions; the limit is {VERSIONS_MAX}: read it, merge them, and write the \
             result with the context of that read"
        );
        return Err(Failure::new(FailureCode::TooLarge, message));
    }
    let bytes = bytes + request.value.len();
    if bytes > ITEM_BYTES_MAX {
        let message = format!(
            "the item's {} versions would have {bytes} bytes; the limit is {ITEM_BYTES_MAX}: read it, merge them, and \
             write the result with the context of that read",
            count + 1
        );
        return Err(Failure::new(FailureCode::TooLarge, message));
    }
    Ok(())
}
