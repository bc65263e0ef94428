//! Buckets of opaque, rarely modified objects of up to 5 TiB.
//!
//! ```text
//!   table                    key             sort key            value
//!   quorate.buckets          all             bucket              creation time
//!   quorate.objects          bucket          name                manifest: size, ETag, labels, location of the bytes
//!                            bucket          00 name 00 upload   an upload in progress
//!   quorate.object-chunks    extent index                        up to 1 MiB of data
//!   quorate.object-parts     upload          part extent         an uploaded part
//!                            upload                              the list of parts in the completed object
//!   quorate.object-garbage   bucket          due upload          GC record: chunks that may be garbage when due
//!                            00 upload                           read lease: a download still needs the chunks
//! ```
//!
//! A reader sees either the old or the new object, never a mixture. Unreferenced chunks are eventually deleted, but an
//! acknowledged object keeps its chunks ([`gc_record`]).
//!
//! # Limitations
//!
//! - All names of a bucket are in one partition, so its owners limit the bucket's request rate. Chunks are spread over
//!   all nodes.
//! - Of two concurrent puts to one name, reads return the later one according to the nodes' clocks. The next write or
//!   delete replaces both.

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
mod read_lease;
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
