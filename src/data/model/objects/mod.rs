//! Buckets of opaque, rarely modified objects of up to 5 TiB.
//!
//! ```text
//!   table                        key           sort key           value
//!   quorate.buckets~16.cas       bucket                           creation time, whether it keeps versions
//!   quorate.bucket-config.cas    all           bucket             public access, CORS rules, lifecycle rules
//!   quorate.objects.cas          bucket        name               head, with the manifest: size, ETag, labels, content
//!                                bucket        00 name 00 upload  an upload in progress
//!                                bucket        00 00 upload       a shared upload, which covers many puts
//!   quorate.object-versions.cas  bucket        name 00 ID         a noncurrent version
//!   quorate.object-parts.cas     upload        part extent        an uploaded part
//!                                upload        0 hash             the list of parts in the completed object
//!   quorate.object-chunks        extent index                     up to 1 MiB of data
//!   quorate.object-garbage       bucket        due ID             GC record: chunks that may be garbage when due
//!                                00 upload                        read lease: a download still needs the chunks
//!                                01 item hash  revision           GC tombstone record: no client made this delete
//!                                _deleted      bucket             a deleted bucket that may have garbage left
//! ```
//!
//! The operations on one object are linearizable, and writes can have an [`ObjectCondition`]. Unreferenced chunks are
//! eventually deleted, but a visible object keeps its chunks ([`gc_record`]).
//!
//! # Undecodable records
//!
//! A record that is malformed or has a newer format affects only its own object or upload. Listings and object GC
//! report and skip it. GC keeps every chunk that it may reference, and only a request that names the object can replace
//! or delete a manifest of a newer format. The chunks of an undecodable manifest are unknown, so they outlive it.
//!
//! # Limitations
//!
//! - All names of a bucket are in one partition, so its owners limit the bucket's request rate. Chunks are spread over
//!   all nodes.
//! - Deleting a bucket is not atomic with puts into it.

mod buckets;
mod chunking;
mod commit;
mod error;
mod extent;
#[doc(hidden)]
pub mod fuzzing;
mod gc;
pub mod gc_record;
mod invocation;
mod jobs;
mod known_items;
mod listing;
mod lost_items;
mod manifest;
mod multipart;
mod names;
mod read;
mod read_lease;
mod record;
mod restore;
mod shared_uploads;
mod store;
mod tags;
mod upload;
mod upload_listing;
mod usage;
mod versions;
mod write;

pub use buckets::config::{BucketConfig, BucketGeneration, CorsRule, InertSetting};
pub use buckets::lifecycle::{Expiration, LifecycleCursor, LifecycleRule, LifecycleStats, NoncurrentExpiration};
pub use buckets::public_access::{
    BucketAcl, ListingCondition, ListingParameter, ObjectOwnership, PublicAccessBlock, PublicRead, PublicReadPolicy,
    matches_wildcards,
};
pub use buckets::{BucketListOptions, ListedBucket};
pub use chunking::ByteSource;
pub use commit::{Deletion, ObjectCondition};
pub use error::ObjectError;
pub use extent::{CHUNK_BYTES, ChunkSlice, Extent, OBJECT_BYTES_MAX};
pub use gc::{GcCursor, GcStats};
pub use invocation::{EarlierAttempt, Invocation};
pub use jobs::{ObjectJobEvent, ObjectJobHost, ObjectJobs};
pub use known_items::{UnknownItem, require_known};
pub use listing::{BucketUsage, ListOptions, ObjectListing};
pub use lost_items::{AffectedObject, AffectedObjects};
pub use manifest::{
    HEADER_BYTES_MAX, LabelError, METADATA_BYTES_MAX, ObjectDigest, ObjectLabels, ObjectSummary, PARTS_MAX,
};
pub use multipart::{PART_BYTES_MIN, PartListing, PartSelection};
pub use names::{BucketName, NameError, ObjectName, ObjectPath};
pub use read::{Object, ObjectInfo, manifest_address, object_at};
pub use record::FormatError;
pub use restore::ObjectSnapshot;
pub(crate) use shared_uploads::SharedUploads;
pub use store::ObjectStore;
pub use tags::{TagError, validate_tag};
pub use upload::{ChecksumMode, ChecksumType, ListedPart, Upload, first_manifest_address};
pub use upload_listing::{ListedUpload, UploadListOptions, UploadListing};
pub use usage::{BUCKET_BYTES_MIN, MANIFEST_BYTES_MIN, added_bytes, manifest_bytes};
pub use versions::conditional_delete::ConditionalDelete;
pub use versions::delete::VersionDelete;
pub use versions::head::REMOVALS_MAX;
pub use versions::injected_bug::VersionBug;
pub use versions::listing::{ListedVersion, VersionListing};
pub use versions::reservation::{Announcement, EarlyResponse};
pub use versions::rows::{VersionReader, parse_row_key, rows_without_head};
pub(crate) use versions::turns::WriteTurns;
pub use versions::{ObjectVersion, VersionId, VersionIdError, Versioning};

#[cfg(test)]
mod tests;
