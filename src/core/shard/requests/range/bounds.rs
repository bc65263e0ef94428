//! Validates a range request, and translates its bounds and limits into a read of storage keys.

use bytes::Bytes;
use quorate_protocol::replica::{ITEM_KEY_BYTES_MAX, ItemKey, KeyRange, RANGE_ROWS_MAX, RangeContents};
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{Address, Grouping, PartitionId, WallTime, end_of_prefix};
use quorate_protocol::wire::{Failure, FailureCode, RANGE_BYTES_MAX, RANGE_ITEMS_MAX, RangeRequest};

const _: () = assert!(RANGE_ROWS_MAX >= RANGE_ITEMS_MAX as usize, "a storage page must fit the largest client page");

/// Validates the limits and bounds of a range request.
pub(super) fn validate_range(request: &RangeRequest) -> Result<(), Failure> {
    let invalid = |message: String| Err(Failure::new(FailureCode::BadInput, message));
    if request.limit == 0 || request.limit > RANGE_ITEMS_MAX {
        return invalid(format!("invalid page limit {}; use 1 to {RANGE_ITEMS_MAX} items", request.limit));
    }
    if request.bytes > RANGE_BYTES_MAX {
        return invalid(format!("page size of {} bytes is too large; the limit is {RANGE_BYTES_MAX}", request.bytes));
    }
    if request.reverse && request.grouping.is_some() {
        return invalid("a reverse range with a delimiter is not supported; read in ascending order".to_owned());
    }
    let is_by_key = request.grouping.as_ref().map(|grouping| *grouping == Grouping::BY_KEY);
    if is_by_key.is_some_and(|is_by_key| is_by_key != request.stripe_from.is_some()) {
        return invalid("invalid grouping; group a stripe by key, and the items of a key by a delimiter".to_owned());
    }
    if let Some(from) = &request.stripe_from {
        if request.first.table().stripes().is_none() || request.reverse || request.after_first {
            return invalid("invalid stripe range; read an ordered table in ascending order".to_owned());
        }
        if from.len().max(request.until.len()) > ITEM_KEY_BYTES_MAX {
            return invalid(format!(
                "a bound of the stripe range is too long; the limit is {ITEM_KEY_BYTES_MAX} bytes"
            ));
        }
    }
    if !request.until.is_empty() && *request.lower_bound() > request.until {
        return invalid("invalid range: the lower bound is greater than the upper bound".to_owned());
    }
    Ok(())
}

/// Converts a request into a read of a half-open range of storage keys.
pub(super) fn key_range(
    request: &RangeRequest,
    partition: PartitionId,
    hash: KeyHash,
    now: WallTime,
) -> Result<KeyRange, Failure> {
    let (from, until) = storage_bounds(request, hash)?;
    Ok(KeyRange {
        partition,
        from,
        until,
        reverse: request.reverse,
        limit: usize::from(request.limit),
        bytes: request.bytes as usize,
        contents: if request.without_values { RangeContents::Headers } else { RangeContents::Records },
        uses_index: false,
        grouping: request.grouping.clone(),
        now,
    })
}

fn storage_bounds(request: &RangeRequest, hash: KeyHash) -> Result<(Bytes, Bytes), Failure> {
    let first = &request.first;
    if let Some(from) = &request.stripe_from {
        let prefix = ItemKey::stripe_prefix(first.table(), hash);
        let at = |position: &[u8]| Bytes::from([prefix.as_slice(), position].concat());
        return Ok((at(from), if request.until.is_empty() { end_of_prefix(&prefix) } else { at(&request.until) }));
    }
    let from = ItemKey::new(first, hash);
    // Appending a zero byte gives the next possible key, which makes the lower bound exclusive.
    let from =
        if request.after_first { [from.as_bytes().as_ref(), &[0]].concat().into() } else { from.as_bytes().clone() };
    let until = if request.until.is_empty() {
        ItemKey::upper_bound(first, hash)
    } else {
        let last = Address::new(first.table().as_bytes().clone(), first.key().clone(), request.until.clone());
        let last = last.map_err(|error| Failure::new(FailureCode::TooLarge, error.to_string()))?;
        ItemKey::new(&last, hash).as_bytes().clone()
    };
    Ok((from, until))
}
