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
pub use copy::{UnreadableCopy, decode_verified, decode_verified_row, verified_header};
pub use key::{
    ITEM_KEY_BYTES_MAX, ItemKey, KeyKind, TRANSFER_COMPLETE, TRANSFER_UNVERIFIED, hint_prefix, is_in_hints_family,
    replica_config_key, sort_key_suffix,
};
pub use listing::{KeysCursor, Listing, ListingStep};
pub use page::{RangePage, RangeRow};
pub use partition::Partition;
pub use storage::{
    Batch, HEADER_THRESHOLD_BYTES, HintPage, HintRange, ItemPage, ItemRange, KeyRange, Lookup, Mutation,
    PartitionImage, RANGE_ROWS_MAX, ReadError, ReadId, RecordDigest, ScanPage, ScanRange, Storage,
};

#[cfg(test)]
mod tests;
