//! A replica: one node's live copy of one partition (Dynamo 4.5).
//!
//! It reads, merges and writes; it keeps the partition clock and the change log in the same batch as the items that
//! they describe; and it says honestly when it cannot read what it holds.

mod change_log;
mod clock;
mod copy;
mod key;
mod listing;
mod page;
mod partition;
mod storage;

pub use change_log::{Change, ChangeLog, ChangeSet, LOG_BYTES_MAX, RETRY_WINDOW_MS, change_key, change_sequence};
pub use clock::PartitionClock;
pub use copy::{Unreadable, intact_head, open_copy, open_row};
pub use key::{
    FILLED_UNSURE, FILLED_WHOLE, ITEM_KEY_BYTES_MAX, ItemKey, KeyKind, hint_prefix, holding_key, lies_with_hints,
    sort_key_behind,
};
pub use listing::{KeysCursor, Listable, Listing};
pub use page::{RangePage, RangeRow};
pub use partition::Partition;
pub use storage::{
    Batch, Digest, HEAD_ABOVE_BYTES, HintPage, HintRange, ItemPage, ItemRange, KeyRange, Lookup, Mutation,
    PartitionImage, RANGE_ROWS_MAX, ReadError, ReadId, ScanPage, ScanRange, Storage,
};

#[cfg(test)]
mod tests;
