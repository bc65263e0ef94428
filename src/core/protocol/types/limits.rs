//! The limits that clients, peers and operators can reach. Error messages quote the limit that was exceeded.

/// The maximum length of a table name in bytes.
pub const TABLE_BYTES_MAX: usize = 64;
/// The maximum number of stripes of an ordered table. Every page of a scan reads all of them.
pub const STRIPES_MAX: u16 = 256;
/// The maximum length of a key in bytes. It is small because keys appear in every index block and message.
pub const KEY_BYTES_MAX: usize = 1024;
/// The maximum length of a sort key in bytes.
pub const SORT_KEY_BYTES_MAX: usize = 1024;
/// The default limit on the size of a value in bytes.
pub const VALUE_BYTES_MAX_DEFAULT: usize = 1024 * 1024;
/// The highest configurable limit on the size of a value in bytes.
pub const VALUE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The size in bytes up to which the tables of the DynamoDB API accept a value, whatever the configured limit is.
pub const DYNAMODB_VALUE_BYTES_MAX: usize = 2 * 1024 * 1024;
/// The maximum size of an object's chunk: 1 MiB of data, and a trailer with the object's name of up to 1 KiB.
pub const CHUNK_VALUE_BYTES_MAX: usize = VALUE_BYTES_MAX_DEFAULT + 2 * 1024;
/// The maximum number of siblings that client puts may accumulate in one item.
pub const VERSIONS_MAX: usize = 64;
/// The maximum total value size in bytes that client puts may accumulate in one item.
pub const ITEM_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The maximum total value size in bytes of an imported item: as much as three owners can have accepted independently.
pub const IMPORTED_ITEM_BYTES_MAX: usize = 3 * ITEM_BYTES_MAX;
/// The sibling count at which an item is counted in a warning metric. Puts still succeed.
pub const VERSIONS_WARN: usize = 16;
/// The version vector size at which an item is counted in a warning metric.
pub const VECTOR_ENTRIES_WARN: usize = 64;
/// Version vectors up to this size are not pruned, because pruning costs every owner a write.
pub const VECTOR_ENTRIES_KEPT: usize = 6;
/// Size of a version vector from which an item rejects writes that would add an entry. The gap to
/// [`VECTOR_ENTRIES_MAX`] is for merges of concurrent writes, which cannot be rejected.
pub const VECTOR_ENTRIES_WRITABLE: usize = 1024;
/// The maximum number of entries in a decoded version vector.
pub const VECTOR_ENTRIES_MAX: usize = 4096;
/// The maximum number of retried writes that an item remembers for deduplication. That many add 14 KiB to the stored
/// item.
pub const RECEIPTS_MAX: usize = 256;
/// The maximum number of versions in a decoded item. It exceeds [`VERSIONS_MAX`] because merges can add siblings beyond
/// that limit.
pub const MERGED_VERSIONS_MAX: usize = 4096;
/// The maximum frame size in bytes, checked before allocating. It fits the merge of several maximum-size copies of an
/// item.
pub const FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The maximum size in bytes of the record that a merge may store. It fits an import on each of the most owners.
pub const MERGED_RECORD_BYTES_MAX: usize = 384 * 1024 * 1024;
/// The limit that replaces [`FRAME_BYTES_MAX`] for a node's data frames. It fits any stored record at the end of a
/// transfer page.
pub const DATA_FRAME_BYTES_MAX: usize = MERGED_RECORD_BYTES_MAX + 16 * 1024 * 1024;
/// The maximum size in bytes of a frame from a client. It fits the largest value, address and context.
pub const CLIENT_FRAME_BYTES_MAX: usize = VALUE_BYTES_MAX + 128 * 1024;
/// The maximum size in bytes of a client's control frame. It fits
/// 65,536 partitions with 5 owners each and a list of 1,000 members.
pub const CONTROL_FRAME_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The maximum replication factor N.
pub const REPLICAS_MAX: usize = 7;
/// The maximum number of partitions, given that a partition ID is a `u16`.
pub const PARTITIONS_MAX: usize = 65_536;
/// The maximum number of nodes in a cluster.
pub const NODES_MAX: usize = 4096;
/// The size in bytes above which values are sent on a separate QUIC stream, so that they do not delay small requests.
pub const BULK_FRAME_BYTES: usize = 64 * 1024;
/// The maximum time budget of a request in milliseconds.
pub const BUDGET_MS_MAX: u32 = 60_000;
/// The maximum TTL of a value: ten years, including leap days.
pub const TTL_MAX: std::time::Duration = std::time::Duration::from_secs(3_653 * 24 * 3_600);
/// The maximum tolerated clock skew. A node whose clock differs from most members' by more does not timestamp
/// last-writer-wins writes.
pub const HLC_AHEAD_MAX: std::time::Duration = std::time::Duration::from_secs(300);

const _: () = assert!(VALUE_BYTES_MAX_DEFAULT <= VALUE_BYTES_MAX);
const _: () = assert!(DYNAMODB_VALUE_BYTES_MAX <= VALUE_BYTES_MAX);
const _: () = assert!(VALUE_BYTES_MAX < ITEM_BYTES_MAX);
const _: () = assert!(IMPORTED_ITEM_BYTES_MAX < FRAME_BYTES_MAX);
const _: () = assert!(REPLICAS_MAX * IMPORTED_ITEM_BYTES_MAX < MERGED_RECORD_BYTES_MAX);
const _: () = assert!(VERSIONS_WARN < VERSIONS_MAX);
const _: () = assert!(VECTOR_ENTRIES_KEPT < VECTOR_ENTRIES_WARN);
const _: () = assert!(VECTOR_ENTRIES_MAX * 24 < 128 * 1024 - KEY_BYTES_MAX - SORT_KEY_BYTES_MAX);
/// Time after which a partition move stops waiting for an unreachable owner, provided that the other owners suffice.
pub const ABSENT_AFTER: std::time::Duration = std::time::Duration::from_secs(60);
