//! Checks that can reject a put because of its context or the size of the resulting item.
//!
//! All of them run before the coordinator writes anything. The checks on the value, checksum, expiry time and token are
//! in `write::validate_put`.

use quorate_protocol::types::limits::{
    IMPORTED_ITEM_BYTES_MAX, ITEM_BYTES_MAX, REPLICAS_MAX, VECTOR_ENTRIES_WRITABLE, VERSIONS_MAX,
};
use quorate_protocol::types::plural;
use quorate_protocol::version::{CausalContext, ConflictPolicy, Siblings, Version};
use quorate_protocol::wire::{Failure, FailureCode, PutRequest};

/// Rejects a put that is meant to replace the client's previous write, if the coordinator could not find that write.
///
/// A client that has not seen the siblings of its previous write names that write by a single dot, `context.own`.
/// Replacing the write adds the dot to the item's version vector. The vector then also covers all earlier dots of the
/// same actor, which could discard a sibling that no client has seen. The put is safe if `item` already knows the dot,
/// because the coordinator then holds those earlier versions or knows that they were replaced.
///
/// Last-writer-wins tables keep no siblings and are exempt.
pub(super) fn validate_context(
    item: &Siblings,
    context: &CausalContext,
    policy: ConflictPolicy,
) -> Result<(), Failure> {
    match context.own {
        Some(own_dot) if policy == ConflictPolicy::Siblings && !item.knows(own_dot) => {
            let message = format!(
                "cannot replace the client's previous write ({own_dot}): no replica that has it could be read; \
                 nothing was written; retry, or read the item and write with the context of that read"
            );
            Err(Failure::new(FailureCode::QuorumNotMet, message))
        }
        _ => Ok(()),
    }
}

/// Rejects a put to an item whose version vector is about to become too large to decode.
///
/// Purging also prunes old version vector entries, so this happens only if it has been stalled for a long time.
pub(super) fn validate_vector_size(item: &Siblings) -> Result<(), Failure> {
    let entries = item.vector().len();
    if entries < VECTOR_ENTRIES_WRITABLE {
        return Ok(());
    }
    let message = format!(
        "cannot write the item: its version vector has {entries} entries (limit: {VECTOR_ENTRIES_WRITABLE}); \
         entries are pruned when the purge horizon advances; run `quorate status` to see what is \
         blocking it"
    );
    Err(Failure::new(FailureCode::TooLarge, message))
}

/// Rejects a put that would leave the item with more than `VERSIONS_MAX` versions or `ITEM_BYTES_MAX` value bytes.
///
/// These limits apply only to new puts. A merge between replicas never enforces them, because replicas must converge.
/// Last-writer-wins tables keep no siblings and are exempt.
pub(super) fn validate_item_limits(
    item: &Siblings,
    is_replaced: impl Fn(&Version) -> bool,
    request: &PutRequest,
    policy: ConflictPolicy,
) -> Result<(), Failure> {
    if policy == ConflictPolicy::LastWriterWins {
        return Ok(());
    }
    let surviving = item.versions().iter().filter(|version| !is_replaced(version));
    let (count, bytes) = surviving.fold((0, 0), |(count, bytes), version| (count + 1, bytes + version.value.len()));
    // An import has to restore all siblings that the owners have accepted independently of each other.
    let (limit, bytes_max) = match request.preserved_time {
        Some(_) => (VERSIONS_MAX * REPLICAS_MAX, IMPORTED_ITEM_BYTES_MAX),
        None => (VERSIONS_MAX, ITEM_BYTES_MAX),
    };
    if count >= limit {
        let message = format!(
            "the item has {count} siblings; the limit is {limit}; read the item, merge the siblings and write the \
             result with the context of that read"
        );
        return Err(Failure::new(FailureCode::TooManySiblings, message));
    }
    let bytes = bytes + request.value.len();
    if bytes > bytes_max {
        let message = format!(
            "the item would have {bytes} bytes in {}; the limit is {bytes_max} bytes; read the item, merge the \
             siblings and write the result with the context of that read",
            plural(count + 1, "sibling")
        );
        return Err(Failure::new(FailureCode::TooManySiblings, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_protocol::types::Hlc;

    use super::*;
    use crate::tests::cluster::{address, put_request};

    #[test]
    fn import_may_restore_more_bytes_than_a_put_may_build_up() {
        let value = vec![0; ITEM_BYTES_MAX + 1].into();
        let put = PutRequest { value, ..put_request(&address("k"), 1, "", &Bytes::new()) };
        let import = PutRequest { preserved_time: Some(Hlc::from_bits(1)), ..put.clone() };
        let is_valid =
            |put| validate_item_limits(&Siblings::default(), |_| false, put, ConflictPolicy::Siblings).is_ok();
        assert_eq!([&put, &import].map(is_valid), [false, true]);
    }
}
