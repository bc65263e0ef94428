//! Buckets of objects: opaque, of any size up to 5 TiB, and seldom changed.
//!
//! ```text
//!   table                     key            sort key              value
//!   quorate.buckets           all            bucket                when it was made
//!   quorate.objects           bucket         name                  manifest: size, ETag, labels, where the bytes are
//!                             bucket         00 name 00 upload     an upload under way
//!   quorate.object-chunks     piece number                         1 MiB
//!   quorate.object-parts      upload         part piece            a part that has come; without sort key, the chosen
//!   quorate.object-garbage    bucket         due upload            chunks that may be garbage then
//! ```
//!
//! A reader sees the old object or the new one, never a mixture. Chunks that nobody names go, and an acknowledged
//! object keeps its own ([`gc_record`]).
//!
//! *Caveats.* All names of a bucket lie in one partition: a bucket is as fast as three nodes are, its bytes as all. Of
//! two objects that are put under one name at the same moment the later one is shown, by the clocks of the nodes; the
//! next write or delete covers both.

mod chunking;
mod error;
mod extent;
mod gc;
pub mod gc_record;
mod listing;
mod manifest;
mod multipart;
mod names;
mod read;
mod record;
mod store;
mod upload;
mod write;

pub use chunking::ByteSource;
pub use error::ObjectError;
pub use extent::{CHUNK_BYTES, Extent, OBJECT_BYTES_MAX};
pub use gc::{GcCursor, GcStats};
pub use listing::{ListOptions, ObjectListing};
pub use manifest::{HEADER_BYTES_MAX, LabelError, METADATA_BYTES_MAX, ObjectDigest, ObjectLabels, PARTS_MAX};
pub use multipart::{PART_BYTES_MIN, PartSelection};
pub use names::{BucketName, NameError, ObjectName};
pub use read::{Object, ObjectInfo};
pub use record::FormatError;
pub use store::{ListedBucket, ObjectStore};
pub use upload::{ListedPart, Upload, UploadedPart, first_manifest_address};

#[cfg(test)]
mod tests;
