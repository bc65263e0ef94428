//! The on-disk state of a replica: storage keys, the recent-writes log and the interface to the storage engine (Dynamo
//! 4.5).

mod actors;
mod copy;
mod damage;
mod digest_index;
mod feed_row;
mod file_job;
mod file_row;
pub mod inspection;
mod key;
mod listing;
mod page;
mod recent_writes;
mod storage;

pub use actors::DotIssuer;
pub use copy::{UnreadableCopy, decode_verified, decode_verified_row, verified_header};
pub use damage::{Damage, Placeholder};
pub use digest_index::{DigestCodec, DigestKey, DigestRange, MapCursor, RowCursor, ScrubPage, ScrubRange};
pub use feed_row::{
    FeedEntry, FeedRange, FeedRow, FeedRowHeader, FeedRowId, FeedSeek, FeedState, FeedWrites, StoredFeedRow,
};
pub use file_job::{
    ChunkDir, FileCheck, FileFindings, FileJob, FileOutcome, FileTask, MemoryChunkDir, UnverifiedValues,
};
pub use file_row::{ChunkFile, FileName, FileRow};
pub(crate) use key::address_at_position;
pub use key::{
    DueIndex, HintId, HintKind, ITEM_KEY_BYTES_MAX, ItemKey, KeyKind, TRANSFER_COMPLETE, TRANSFER_UNVERIFIED,
    hint_prefix, is_in_hints_family, replica_config_key, sort_key_suffix, stripe_position,
};
pub use listing::{
    KeysCursor, Listing, ListingStep, PartitionFilter, ScanEntry, ScanOrder, ScanPosition, overlapping_read_quorum,
    scan_quorum,
};
pub use page::{PageBuilder, PageStep, RangePage, RangeRow};
pub use recent_writes::{RETRY_WINDOW_MS, RecentWrites, RecentWritesLogs, log_entry_key, log_entry_sequence};
pub use storage::{
    Batch, HEADER_THRESHOLD_BYTES, HintPage, HintRange, ItemPage, ItemRange, KeyRange, Lookup, Mutation,
    PartitionImage, PinId, PinnedRead, RANGE_ROWS_MAX, RangeContents, ReadError, ReadId, RecordDigest, ReplacedRecord,
    ScanMode, ScanPage, ScanRange, Storage,
};

#[cfg(test)]
mod tests;
